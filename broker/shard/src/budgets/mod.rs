//! Per-shard limits on the memory and CPU time that clients can consume, so that no client starves the
//! others.
//!
//! See `design/memory.md` for the design and its reasons.

pub mod connection_counts;
pub mod fetch_backoff;
pub mod log_rate_limiter;
pub mod memory;
pub mod network;
pub mod part_lists;
pub mod permit;
pub mod producer_rate;
pub mod requests;
pub mod validation_limiter;
