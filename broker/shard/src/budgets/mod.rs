//! Per-shard limits on the memory and CPU time that clients can consume, so that no client starves the others
//! (decision 0012).

pub mod connection_counts;
pub mod fetch_backoff;
pub mod frame_pool;
pub mod large_mutations;
pub mod large_responses;
pub mod log_rate_limiter;
pub mod memory;
pub mod network;
pub mod part_lists;
pub mod permit;
pub mod producer_rate;
pub mod requests;
pub mod response_budget;
pub mod validation_limiter;
