//! The broker as a library, so that tests can hold a shard.
#![forbid(unsafe_code)]

pub mod args;
pub mod auth;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod control;
pub mod coordinator;
pub mod handlers;
pub mod ids;
pub mod limits;
pub mod metadata;
pub mod metrics;
pub mod net;
pub mod quorum;
pub mod replication;
pub mod serve;
pub mod session;
pub mod shard;
pub mod start;
pub mod streams;
pub mod transport;
