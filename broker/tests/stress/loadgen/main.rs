//! Runs the load generator against real brokers. The first test builds it.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod commands;
