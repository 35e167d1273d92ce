//! Client authentication by certificate, password or token.
//!
//! Each listener's requirements are described by a [`listener_security::ListenerSecurity`]. Work that takes
//! more than microseconds runs on the [`crypto_pool`]. Error messages in this module never contain secrets.
//!
//! See `design/security.md` for the design and its reasons.

pub mod access_keys;
pub mod certificates;
pub mod crypto_pool;
mod distinguished_name;
pub mod fingerprints;
mod java_regex;
pub mod jwks;
pub mod listener_security;
mod mapping_rules;
pub mod oauth;
pub mod plain;
pub mod schema_registry;
pub mod scope_claims;
pub mod tls_settings;
