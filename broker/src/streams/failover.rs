//! Who asks for a leader in the middle of a failover waits for its end. Clients ask the moment their connection breaks; told of the dead leader,
//! or of none, they ask again only by a timer of theirs, which takes a hundred times as long as the election.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use reactor::Instant;

use super::Streams;
use crate::limits::FAILOVER_WAITED_FOR;
use crate::metadata::partition::Partition;
use crate::shard::PartitionId;

/// More images than so many in that time count for as long as the last of these.
const IMAGES_MAX: usize = 64;

/// The versions of the images that a shard has left lately, and when.
#[derive(Default)]
pub(super) struct Recent {
    left: RefCell<VecDeque<(u64, Instant)>>,
    newest: Cell<u64>,
}

impl Recent {
    pub(super) fn note(&self, version: u64) {
        let (before, mut left) = (self.newest.replace(version), self.left.borrow_mut());
        left.retain(|(_, at)| at.elapsed() < FAILOVER_WAITED_FOR);
        if before > 0 && left.len() < IMAGES_MAX {
            left.push_back((before, reactor::now()));
        }
    }

    fn has(&self, version: u64) -> bool {
        self.left
            .borrow()
            .iter()
            .find(|(_, at)| at.elapsed() < FAILOVER_WAITED_FOR)
            .is_some_and(|(left, _)| *left < version)
    }
}

impl Streams {
    /// Whether any partition may be [failing over](Self::is_failing_over).
    pub fn may_fail_over(&self) -> bool {
        self.cluster.just_lost().is_some() || self.recent.has(u64::MAX)
    }

    /// Whether a partition's leader has just gone, and the next is about to be there.
    pub fn is_failing_over(&self, partition: &Partition) -> bool {
        match partition.leading() {
            Some(leader) => !partition.is_alone() && self.cluster.just_lost() == Some(leader.node),
            None => self.recent.has(partition.closed_at),
        }
    }

    /// Until it is no more, or that has had its time.
    pub async fn failover(&self, id: PartitionId) {
        let goes_on = || {
            let image = self.shard.image();
            let partition = image.topic_by_id(&id.topic)?.partition(id.index)?;
            self.is_failing_over(partition).then(|| image.version())
        };
        let ends = async {
            while let Some(version) = goes_on() {
                // A node that was only called anew changes no image.
                let _ = reactor::timeout(FAILOVER_WAITED_FOR / 16, self.shard.image_since(version + 1)).await;
            }
        };
        let _ = reactor::timeout(FAILOVER_WAITED_FOR, ends).await;
    }
}
