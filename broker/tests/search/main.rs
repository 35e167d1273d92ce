//! Every order of events within small bounds, over the quorum and the rule of replication as they ship. A failure prints the shortest way
//! to it. The large spaces are ignored here, and run by `.ci/long search`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod breadth;
mod partition;
mod quorum;
mod weather;
