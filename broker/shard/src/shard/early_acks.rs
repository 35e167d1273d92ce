//! The state of `durability=async` that the partitions of a shard share (decision 0111).

use std::cell::Cell;
use std::collections::HashSet;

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
        if !self.is_open() {
            self.requested.notify_one();
        }
        self.is_open()
    }

    /// Returns whether the shard may have acknowledged records early.
    pub fn is_open(&self) -> bool {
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
    /// Waits until the records that these partitions or views have acknowledged are visible.
    /// Returns the partitions for which that does not happen within [`limits::VISIBILITY_TIMEOUT`].
    pub async fn settle_early_acks(&self, ids: impl Iterator<Item = PartitionId>) -> HashSet<PartitionId> {
        let (mut pending, mut timed_out) = (Vec::new(), HashSet::new());
        if !self.early_ack_gate.is_open() {
            return timed_out;
        }
        // All offsets are taken first. Under load, each partition would otherwise wait for a sync of its own.
        for id in ids {
            if let Some(Some(acks)) = self.query_partition(id, crate::partition::Partition::invisible_acks) {
                pending.extend(self.partition_or_source(id).map(|(partition, _)| (id, partition, acks)));
            }
            reactor::yield_if_needed().await;
        }
        let deadline = reactor::now() + self.disk_timeout(limits::VISIBILITY_TIMEOUT);
        for (id, partition, acks) in pending {
            if !partition.settles_within(acks, deadline.since(reactor::now())).await {
                timed_out.insert(id);
            }
            reactor::yield_if_needed().await;
        }
        timed_out
    }
}
