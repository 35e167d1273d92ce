//! Protocol-independent broker services and partition replication.
#![forbid(unsafe_code)]

pub mod limits;
pub mod replication;
