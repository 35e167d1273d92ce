//! The state of `durability=async` that the partitions of a shard share.

use std::cell::Cell;

use reactor::YieldBudget;
use reactor::sync::Notify;

use super::Shard;
use crate::{PartitionId, limits};

/// Holds back a shard's early acknowledgements until the node has written the marker file by which its next start
/// recognizes that records may have been lost.
#[derive(Default)]
pub struct EarlyAckGate {
    is_open: Cell<bool>,
    requested: Notify,
}

impl EarlyAckGate {
    /// Returns whether the gate is open, and requests that otherwise.
    pub fn try_pass(&self) -> bool {
        if !self.is_open.get() {
            self.requested.notify_one();
        }
        self.is_open.get()
    }

    /// Waits until an append has found the gate closed.
    pub async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Allows early acknowledgements for the rest of the process.
    pub fn open(&self) {
        self.is_open.set(true);
    }
}

impl Shard {
    /// Like [`Partition::settle_early_acks`] for many partitions. Returns whether all of their acknowledged records are
    /// visible.
    ///
    /// [`Partition::settle_early_acks`]: crate::partition::Partition::settle_early_acks
    pub async fn settle_early_acks(&self, ids: impl Iterator<Item = PartitionId>) -> bool {
        let (mut pending, mut yield_budget) = (Vec::new(), YieldBudget::every(limits::PARTITIONS_PER_YIELD));
        // All offsets are taken first. Under load, each partition would otherwise wait for a sync of its own.
        for id in ids {
            if let Some(partition) = self.partition_if_open(id)
                && partition.expected_end() > partition.log.high_watermark()
            {
                pending.push((partition.expected_end(), partition.invisible_acks(), partition));
            }
            yield_budget.step().await;
        }
        let mut is_visible = true;
        for (end, acks, partition) in pending {
            if let Some(acks) = acks {
                partition.wait_visible(acks).await;
            }
            is_visible &= partition.log.high_watermark() >= end;
            yield_budget.step().await;
        }
        is_visible
    }
}
