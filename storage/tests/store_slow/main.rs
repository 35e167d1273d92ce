//! The store's slow integration tests. `.ci/long storage` runs them in the optimized `sim` profile.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod commit_log;
mod full_disk;
mod model;
#[allow(dead_code, reason = "shared with the store's other tests")]
#[path = "../store/support.rs"]
mod support;
