//! The share coordinator (KIP-932), which stores the state of queues in `__share_group_state`.
//!
//! The key is a data partition, and the value is opaque. The leader of the data partition, called the
//! *owner*, is its only writer (`broker/features/src/queue/state_log.rs`). `state` is the state machine, and
//! [`runtime`] runs it for one partition of the internal topic. See `design/coordinators.md`.
//!
//! # Protocol
//!
//! 1. `Open` commits the owner's leader epoch and a new random token, which fences all earlier owners. The epoch
//!    alone would not do that, because a partition with one replica keeps its epoch across a restart.
//! 2. The owner receives the state as of that record, in pages.
//! 3. `Write` is appended only with the current token and at the next position. It succeeds, also when it is
//!    repeated, once it is committed.
//!
//! No response needs a leadership check. A deposed coordinator commits nothing, and what it has committed is
//! loaded by its successor.

pub mod limits;
mod records;
pub mod replay;
pub mod runtime;
pub mod runtimes;
mod state;
#[cfg(test)]
mod tests;

use broker_shard::PartitionId;

/// Returns which of the `count` partitions of `__share_group_state` stores the state of a data partition. The
/// result is part of the data format.
pub fn partition_for(id: PartitionId, count: usize) -> i32 {
    // Topic IDs are random, so this spreads the topics as well as the partitions of each.
    let [a, b, c, d, ..] = id.topic.0;
    let hash = u64::from(u32::from_be_bytes([a, b, c, d])) + u64::from(id.index.unsigned_abs());
    (hash % count.max(1) as u64) as i32
}
