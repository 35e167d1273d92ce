//! Certificate verification, keystores and HTTPS for the broker, the command-line client and loadgen.
//!
//! Every TLS connection in the project verifies its peer with a [`trust::TrustStore`], so the same rules
//! apply everywhere. This crate contains no cryptographic primitives.
#![forbid(unsafe_code)]

pub mod certificate;
pub mod explain;
pub mod https;
pub mod keystore;
pub mod limits;
pub mod trust;
