//! Identifiers, configuration, cluster metadata and the pure Raft and ISR state machines of the broker.
#![forbid(unsafe_code)]

pub mod activity;
pub mod config;
pub mod health;
pub mod ids;
pub mod isr;
pub mod limits;
pub mod metadata;
pub mod metrics;
pub mod quorum;
pub mod quota_buckets;
pub mod session;
