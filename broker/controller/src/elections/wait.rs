//! Measures how long elections have waited, for `leader.election.wait.ms`.
//!
//! Every node measures this from the images that it applies, so a new controller continues the waits of its
//! predecessor. There is no state per election: an election is as old as the image that bumped its leader epoch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broker_config::ids::NodeId;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::{Partition, Replica};
use reactor::Instant;

use crate::limits::ELECTION_WAIT_STEPS;

/// The ages of recent images and of the live nodes.
pub(super) struct WaitClock {
    limit: Duration,
    /// Samples of the image version during the last `limit`, oldest first.
    versions: VecDeque<(Instant, u64)>,
    /// The newest image version that is known to be older than `limit`.
    overdue_version: Option<u64>,
    /// The incarnation of each live node, and since when it has been live.
    live_since: BTreeMap<NodeId, (Option<u64>, Instant)>,
}

impl WaitClock {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, versions: VecDeque::new(), overdue_version: None, live_since: BTreeMap::new() }
    }

    /// Advances the clock. Call this at every tick and for every new image.
    pub(super) fn observe(&mut self, image: &MetadataImage) {
        let now = reactor::now();
        if self.versions.back().is_none_or(|(at, _)| now.since(*at) >= self.limit / ELECTION_WAIT_STEPS) {
            self.versions.push_back((now, image.version()));
        }
        while self.versions.front().is_some_and(|(at, _)| self.has_passed_since(*at)) {
            self.overdue_version = self.versions.pop_front().map(|(_, version)| version);
        }
        self.live_since.retain(|node, (incarnation, _)| {
            image.is_live(*node) && image.incarnation_of(*node) == *incarnation
        });
        for node in image.nodes().filter(|node| !node.is_fenced) {
            self.live_since.entry(node.id).or_insert((image.incarnation_of(node.id), now));
        }
    }

    /// Returns whether the partition's election has waited for the whole limit with a majority of its replicas up.
    pub(super) fn is_overdue(&self, image: &MetadataImage, partition: &Partition) -> bool {
        Some(partition.epoch_bump_version) <= self.overdue_version
            && partition.has_majority(|replica| self.has_been_live(image, replica))
    }

    /// Returns whether a replica is live, and its node has been for the whole limit.
    pub(super) fn has_been_live(&self, image: &MetadataImage, replica: &Replica) -> bool {
        image.is_replica_live(replica)
            && self.live_since.get(&replica.node).is_some_and(|(_, since)| self.has_passed_since(*since))
    }

    /// Returns whether the limit has passed since `start`.
    pub(super) fn has_passed_since(&self, start: Instant) -> bool {
        start.elapsed() >= self.limit
    }
}
