//! Handlers for authentication, user credentials and ACLs.

pub mod acls;
pub mod cluster_authorization;
pub mod sasl;
pub mod scram_credentials;
