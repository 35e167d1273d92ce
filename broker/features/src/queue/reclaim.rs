//! Frees the disk space behind the unfinished records of an AMQP queue.
//!
//! The log start offset cannot pass an unfinished record. The owner therefore sends the unfinished offsets to every
//! replica, whose cleaner removes the other records from closed segments. A record that a committed write has finished
//! is never delivered again, so a late or lost message only delays this. The replicas keep the offsets in memory, and
//! the owner sends them again periodically.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::messaging::queue::QueueStorage;
use broker_server::context::Context;
use broker_server::rpc;
use broker_shard::partition::Role;
use broker_shard::queues::{QueueRequest, UnfinishedOffsets};
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::NeededOffsets;
use storage::types::LeaderEpoch;

use super::backlogs::Cause;
use super::consumer_offsets;
use super::handle::Queue;
use super::journal::now_ms;
use super::owner::{Owner, spawn};
use crate::Features;

/// The shortest time between two rounds.
const INTERVAL_MS: i64 = 5_000;
/// How long a round waits for the replicas.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of ranges in a message. The records after the last one stay on disk.
const RANGES_MAX: usize = 16_384;

/// When an owner last sent the unfinished offsets.
#[derive(Default)]
pub(super) struct Reclaim {
    /// The monotonic time before which no further round starts.
    next_ms: Cell<i64>,
    /// Whether the log was pinned at the last check, but it was too early for a round.
    is_postponed: Cell<bool>,
}

impl Reclaim {
    pub(super) fn is_postponed(&self) -> bool {
        self.is_postponed.get()
    }
}

impl Owner {
    /// Starts a round if an unfinished record may keep finished ones on disk.
    pub(super) fn reclaim_space(self: &Rc<Self>, features: &Rc<Features>) {
        let queue = self.pinning_queue(&features.context);
        self.reclaim.is_postponed.set(queue.is_some() && now_ms() < self.reclaim.next_ms.get());
        if let Some(queue) = queue.filter(|_| !self.reclaim.is_postponed()) {
            self.reclaim.next_ms.set(i64::MAX);
            let (owner, features) = (Rc::clone(self), Rc::clone(features));
            spawn("queue-reclaim", async move {
                owner.send_unfinished(&features, &queue).await;
                owner.reclaim.next_ms.set(now_ms() + INTERVAL_MS);
            });
        }
    }

    /// Returns the AMQP queue that the topic belongs to, if no other queue reads the partition and the log has more
    /// than one segment.
    fn pinning_queue(&self, context: &Context) -> Option<Rc<Queue>> {
        let config = self.partition.config();
        // Pending timers and the message IDs of the deduplication window exist only in the log.
        let may_remove = config.retention_consumed && config.has_delete_policy() && !config.hides_records();
        if !may_remove || config.remote_storage || self.partition.log.segment_count() < 2 {
            return None;
        }
        let [queue] = <[_; 1]>::try_from(self.queues()).ok()?;
        let (image, topic) = (context.shard.image(), self.partition.id.topic);
        let is_only_queue = queue.driver.rules().follows_definition
            && image.messaging().queues_of_topic(&topic).all(|definition| {
                definition.storage == QueueStorage::Topic(topic) && definition.group() == queue.group
            });
        is_only_queue.then_some(queue)
    }

    async fn send_unfinished(&self, features: &Rc<Features>, queue: &Queue) {
        let (mut ranges, end) = queue.machine.borrow().unfinished_ranges(RANGES_MAX);
        // The next owner may still deliver a record until the write that finishes it is committed.
        if !has_gaps(&ranges, end)
            || self.journal.commit_changes().wait().await.is_err()
            || !self.is_current()
        {
            return;
        }
        // A follower learns the state of producers from their batches.
        let (context, end) = (&features.context, end.min(self.partition.lowest_in_sync_end()));
        let groups = consumer_offsets::below(features, self.partition.id, end).await;
        if !self.is_current() || self.pinning_queue(context).is_none() {
            return;
        }
        let end = self.released_end(features, Cause::Reclaimed, Vec::new(), groups.as_deref(), end);
        self.count_missed(context, groups.as_deref(), end);
        if is_injected(InjectedBug::ReclaimsUnfinishedRecord) {
            ranges.remove(0);
        }
        let offsets = UnfinishedOffsets {
            partition: self.partition.id.into(),
            leader_epoch: self.partition.leadership().epoch.0,
            ranges,
            end,
        };
        let (image, id) = (context.shard.image(), self.partition.id);
        let Some(partition) = image.topic_by_id(&id.topic).and_then(|topic| topic.partition(id.index)) else {
            return;
        };
        let request = |replica| (image.address_of(replica), QueueRequest::Reclaim(offsets.clone()));
        rpc::gather(context, partition.replicas.iter().map(request).collect(), CALL_TIMEOUT).await;
    }
}

/// Returns whether a finished record follows an unfinished one, given the `ranges` of those below `end`.
pub(super) fn has_gaps(ranges: &[Range<i64>], end: i64) -> bool {
    ranges.len() > 1 || ranges.first().is_some_and(|only| only.end < end)
}

/// Passes the unfinished offsets to the cleaner, if the local replica has the same records as their sender.
pub(super) fn serve(context: &Context, offsets: UnfinishedOffsets) {
    let Some(partition) = context.shard.partition(offsets.partition.into()) else { return };
    let (leadership, epoch) = (partition.leadership(), LeaderEpoch(offsets.leader_epoch));
    // A follower writes the marker of an epoch only after it has truncated its log to the leader's.
    let has_same_log = leadership.role == Role::Leader || partition.log.latest_marked_epoch() == Some(epoch);
    if leadership.epoch == epoch && has_same_log {
        partition.log.set_needed_offsets(NeededOffsets { ranges: offsets.ranges, end: offsets.end });
    }
}
