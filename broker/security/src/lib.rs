//! Authentication and the TLS transport.
#![forbid(unsafe_code)]

pub mod auth;
pub mod limits;
pub mod transport;
