//! Black-box tests of the `corelane` binary. Each test starts its own brokers on free ports.
//!
//! The slower suites are separate targets, which `broker/Cargo.toml` lists and `.ci/long` runs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[path = "../support/mod.rs"]
mod support;

mod cli;
mod compaction;
mod cores;
mod corruption;
mod data_dirs;
mod disks;
mod failing_disk;
mod failover;
mod fleet;
mod half_messages;
mod health;
mod hosts;
mod kafka_setups;
mod key_index;
mod librdkafka;
mod listen;
mod loadgen;
mod loadgen_commands;
mod many_topics;
mod metrics;
mod old_formats;
mod protocol;
mod queues;
mod quotas;
mod shutdown;
mod streams_groups;
mod timers;
mod views;
