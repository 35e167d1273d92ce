//! Decides which acknowledged records `durability=async` may lose, from the offsets that each crash found unsynced.
//!
//! A record may be lost only if its sole replica dropped it, if two replicas did, or if one did and a timed election
//! followed. A clean stop is not a crash, so it excuses nothing.

use std::ops::Range;

use broker_node::start::simulated::shards;
use broker_shard::PartitionId;
use storage::types::{LeaderEpoch, LogId};

use super::faults::address;
use super::inspect;

/// The end of a replica's log, which a crash may drop.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Tail {
    partition: PartitionId,
    log: LogId,
    marker_epoch: Option<LeaderEpoch>,
    is_sole_replica: bool,
    /// Whether the replica can never sync the tail, which counts as a crash.
    pub(super) is_poisoned: bool,
    pub(super) high_watermark: i64,
    pub(super) unsynced: Range<i64>,
}

/// The tails that crashes may have dropped.
#[derive(Default, Debug)]
pub(super) struct Crashes(Vec<Tail>);

/// Returns the tails of the asynchronous topics and queues on a running node.
pub(super) fn tails(node: usize) -> Vec<Tail> {
    let mut tails = Vec::new();
    let newest = inspect::newest_image();
    let id = newest.as_ref().and_then(|image| inspect::node_at(image, address(node)));
    for shard in shards() {
        let image = shard.image();
        if image.registrations().is_some() && id != Some(image.local_node()) {
            continue;
        }
        for replica in shard.partitions() {
            let log = &replica.log;
            // A follower sends receipts before it learns of the setting.
            let is_async = newest.as_ref().is_some_and(|newest| {
                newest.topic_by_id(&replica.id.topic).is_some_and(|topic| newest.is_async(topic))
            });
            let Some((_, partition)) = image.partition_of(log.id()).filter(|_| is_async) else { continue };
            tails.push(Tail {
                partition: replica.id,
                log: log.id(),
                marker_epoch: log.latest_marked_epoch(),
                is_sole_replica: partition.replicas.iter().all(|it| it.is_adding || it.log == log.id()),
                is_poisoned: shard.store.is_poisoned(),
                high_watermark: log.high_watermark().0,
                unsynced: log.flushed_offset().0..log.end_offset().0,
            });
        }
    }
    tails
}

impl Crashes {
    pub(super) fn record(&mut self, tails: impl IntoIterator<Item = Tail>) {
        for tail in tails {
            if !tail.unsynced.is_empty() && !self.0.contains(&tail) {
                tracing::info!(?tail, "a crash may drop records");
                self.0.push(tail);
            }
        }
    }

    /// Returns whether a crash found `offset` unsynced.
    pub(super) fn has_hit(&self, partition: PartitionId, offset: i64) -> bool {
        self.containing(partition, offset).next().is_some()
    }

    /// Returns whether the record that was acknowledged at `offset` with `acks=all` may be lost.
    pub(super) fn may_lose(&self, partition: PartitionId, offset: i64) -> bool {
        let unproven_epoch = || {
            let image = inspect::newest_image()?;
            Some(image.topic_by_id(&partition.topic)?.partition(partition.index)?.unproven_epoch)
        };
        self.containing(partition, offset).any(|tail| {
            tail.is_sole_replica
                || self.containing(partition, offset).any(|other| other.log != tail.log)
                || unproven_epoch() > tail.marker_epoch.or(Some(LeaderEpoch::NONE))
        })
    }

    /// Returns an upper bound on the number of records that a partition may have lost.
    pub(super) fn losses_max(&self, partition: PartitionId) -> usize {
        let tails = self.0.iter().filter(|tail| tail.partition == partition);
        tails
            .flat_map(|tail| tail.unsynced.clone())
            .filter(|offset| self.may_lose(partition, *offset))
            .count()
    }

    fn containing(&self, partition: PartitionId, offset: i64) -> impl Iterator<Item = &Tail> {
        self.0.iter().filter(move |tail| tail.partition == partition && tail.unsynced.contains(&offset))
    }
}
