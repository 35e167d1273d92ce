//! Tests of the Kafka codec. The fuzz tests are separate binaries because they replace the global allocator.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[macro_use]
#[path = "../apis/mod.rs"]
mod apis;

mod golden;
mod golden_versions;
mod messages;
mod oracle;
mod records;
mod yielding;
