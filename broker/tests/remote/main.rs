//! Black-box tests of tiered storage, links, cluster backups and namespaces.
//!
//! Each test starts its own brokers, and uses a temporary directory as its bucket. Slow tests are marked
//! `#[ignore]`, and `.ci/long` runs them.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[path = "../support/mod.rs"]
mod support;

mod backup;
mod backup_faults;
mod backup_transactions;
mod bucket;
mod functions;
mod harness;
mod http;
mod link_faults;
mod links;
mod memory_topics;
mod mqtt;
mod namespaces;
mod remote_reads;
mod tiering;
mod tiering_copies;
mod tiering_failover;
