//! The Kafka protocol front end.
#![forbid(unsafe_code)]

pub mod handlers;
pub mod limits;
pub mod net;
