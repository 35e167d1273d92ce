//! Tests of the reactor against the real kernel. Tests that affect the whole process are separate binaries.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[path = "../support/mod.rs"]
mod support;

mod backends;
mod basics;
mod dropped_futures;
mod edge_cases;
mod scheduling_groups;
