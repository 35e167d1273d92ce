//! Logins, users and their rights.

pub mod acls;
mod exchange;
pub mod login;
pub mod operators;
pub mod scram_credentials;
