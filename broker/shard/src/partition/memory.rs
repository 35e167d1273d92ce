//! The state that a partition of a memory topic has in addition to its log.

use std::cell::Cell;

use storage::Log;

use super::Partition;

pub(super) struct MemoryState {
    /// The offset at which the memory log was opened, or 0 for a durable log.
    first_offset: i64,
    /// Whether the partition rejects clients, because it may have been recreated on another node.
    pub(super) may_be_replaced: Cell<bool>,
}

impl MemoryState {
    /// Creates the state for a log that has just been opened and fenced.
    pub(super) fn new(log: &Log) -> Self {
        let first_offset = if log.is_in_memory() { log.start_offset().0 } else { 0 };
        Self { first_offset, may_be_replaced: Cell::new(false) }
    }
}

impl Partition {
    /// Returns the offset at which a memory partition started after its last restart or move. It is 0 for a durable
    /// partition.
    pub fn recreated_at(&self) -> i64 {
        self.memory.first_offset
    }

    /// Returns whether this is a memory partition that was restarted or moved after it had reached `offset`.
    pub fn was_recreated_after(&self, offset: i64) -> bool {
        (0..self.memory.first_offset).contains(&offset)
    }

    /// Makes a memory partition reject clients while its node is cut off from the cluster. This has no effect on a
    /// durable partition.
    pub fn set_node_isolated(&self, is_isolated: bool) {
        if self.log.is_in_memory() {
            self.memory.may_be_replaced.set(is_isolated);
            self.log.wake_watchers();
        }
    }
}
