//! Tests of the Kafka and AMQP codecs. The fuzz tests are separate binaries because they replace the global allocator.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[macro_use]
#[path = "../apis/mod.rs"]
mod apis;
#[path = "../amqp_frames/mod.rs"]
mod amqp_frames;

mod amqp;
mod golden;
mod golden_versions;
mod internal_topics;
mod messages;
mod oracle;
mod records;
mod yielding;
