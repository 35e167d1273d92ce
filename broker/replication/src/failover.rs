//! Holds metadata requests until a failover in progress has finished.
//!
//! Clients refresh their metadata as soon as a connection breaks. If the response names the dead leader or
//! none, they retry only after their own backoff, which is a hundred times longer than the election.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use broker_metadata::partition::Partition;
use broker_shard::PartitionId;
use reactor::Instant;

use crate::ReplicaManager;
use crate::limits::FAILOVER_WAIT_TIMEOUT;

/// The maximum number of superseded images that are tracked. Further ones expire with the last tracked one.
const IMAGES_MAX: usize = 64;

/// The image versions that this shard has recently replaced, and when.
#[derive(Default)]
pub(crate) struct RecentImages {
    superseded: RefCell<VecDeque<(u64, Instant)>>,
    newest: Cell<u64>,
}

impl RecentImages {
    pub(crate) fn record(&self, version: u64) {
        let (before, mut superseded) = (self.newest.replace(version), self.superseded.borrow_mut());
        superseded.retain(|(_, at)| at.elapsed() < FAILOVER_WAIT_TIMEOUT);
        if before > 0 && superseded.len() < IMAGES_MAX {
            superseded.push_back((before, reactor::now()));
        }
    }

    /// Returns whether the shard used an image older than `version` within the failover window.
    fn is_recent(&self, version: u64) -> bool {
        self.superseded
            .borrow()
            .iter()
            .find(|(_, at)| at.elapsed() < FAILOVER_WAIT_TIMEOUT)
            .is_some_and(|(superseded, _)| *superseded < version)
    }
}

impl ReplicaManager {
    /// Returns whether any partition may be [failing over](Self::is_failing_over).
    pub fn may_fail_over(&self) -> bool {
        self.cluster.recently_disconnected().is_some() || self.recent_images.is_recent(u64::MAX)
    }

    /// Returns whether the partition has just lost its leader and is about to get a new one.
    pub fn is_failing_over(&self, partition: &Partition) -> bool {
        match partition.leader_replica() {
            Some(leader) => {
                !partition.is_unreplicated() && self.cluster.recently_disconnected() == Some(leader.node)
            }
            None => self.recent_images.is_recent(partition.epoch_bump_version),
        }
    }

    /// Waits until the partition's failover has finished or timed out.
    pub async fn wait_for_failover(&self, id: PartitionId) {
        let pending_version = || {
            let image = self.shard.image();
            let partition = image.topic_by_id(&id.topic)?.partition(id.index)?;
            self.is_failing_over(partition).then(|| image.version())
        };
        let finished = async {
            while let Some(version) = pending_version() {
                // Poll as well: reconnecting to a node ends the failover without a new image.
                let _ = reactor::timeout(FAILOVER_WAIT_TIMEOUT / 16, self.shard.wait_for_image(version + 1))
                    .await;
            }
        };
        let _ = reactor::timeout(FAILOVER_WAIT_TIMEOUT, finished).await;
    }
}
