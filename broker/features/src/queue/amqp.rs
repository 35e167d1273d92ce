//! The share-partitions of AMQP queues.
//!
//! They have no group coordinator: one exists for as long as the metadata has its queue. The owner stores their state
//! and deletes consumed records, as for any share group. The messaging layer sets their policy, reads the log for
//! them, expires their records and sends their dead letters.

use std::any::Any;
use std::cell::Ref;
use std::collections::BTreeSet;
use std::rc::Rc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_queue::{Horizon, Policy, Stamp, Tombstone};
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use reactor::sync::Notify;
use wire::kafka::{ErrorCode, Str};

use super::commands::check_memory;
use super::handle::Queue;
use super::journal::{Commit, now_ms};
use super::owner::Owner;
use crate::Features;

/// The state of one AMQP queue on one partition, for one leader epoch.
pub struct SharePartition(Rc<Queue>);

impl SharePartition {
    /// Returns the share-partition of a queue on a partition that this shard leads. If there is none, it is created
    /// at the log start offset or, with `skips_backlog`, at the end of the log, unless that would trim a protected topic.
    ///
    /// This waits for as long as the share coordinator is unavailable. The call is cancel-safe.
    ///
    /// # Errors
    /// - `NOT_LEADER_OR_FOLLOWER` if this shard does not lead the partition.
    /// - `GROUP_ID_NOT_FOUND` if the queue was deleted.
    /// - `COORDINATOR_NOT_AVAILABLE` if there is no memory for another queue.
    pub async fn open(
        features: &Rc<Features>,
        partition: PartitionId,
        definition: &QueueDefinition,
        skips_backlog: bool,
    ) -> Result<Self, ErrorCode> {
        let (owner, group) = (Owner::load(features, partition).await?, definition.group());
        let skips_backlog = skips_backlog && !owner.protects_unmatched(&features.context);
        if skips_backlog && owner.queue(&group).is_none() {
            owner.partition.settle_early_acks().await?;
            owner.journal.check_open()?;
        }
        if features.context.shard.image().messaging().queue_by_id(&definition.id).is_none() {
            return Err(ErrorCode::GroupIdNotFound);
        }
        if let Some(queue) = owner.queue(&group) {
            return Ok(Self(queue));
        }
        check_memory(features)?;
        let log = &owner.partition.log;
        let start = if skips_backlog { log.last_stable_offset() } else { owner.partition.log_start() };
        let machine = broker_queue::Queue::new(Stamp::default(), start.0, Policy::default());
        let queue = owner.insert(features, &group, machine);
        if skips_backlog {
            // Otherwise the next owner would choose a later offset.
            owner.journal.commit().wait().await?;
        }
        Ok(Self(queue))
    }

    /// Returns the partition.
    pub fn partition(&self) -> &Rc<Partition> {
        &self.0.partition
    }

    /// Returns the state machine. The result must be dropped before the next `await`.
    pub fn machine(&self) -> Ref<'_, broker_queue::Queue> {
        self.0.machine.borrow()
    }

    /// Changes the state machine, which is given the time of its clock. The change is written within 100 ms.
    pub fn update<T>(&self, change: impl FnOnce(&mut broker_queue::Queue, i64) -> T) -> T {
        self.0.update(|machine| change(machine, now_ms()))
    }

    /// Leaves state for the next user of the state machine, on this shard or after a move. A leader change drops it.
    pub fn leave_live_state(&self, state: impl Any + Send) {
        self.0.live_driver_state.set(Some(Box::new(state)));
    }

    /// Takes what [`Self::leave_live_state`] has left.
    pub fn take_live_state<T: Any>(&self) -> Option<Box<T>> {
        self.0.live_driver_state.take()?.downcast().ok()
    }

    /// Writes all changes so far without delay.
    pub fn commit(&self) -> Commit {
        self.0.journal.commit_changes()
    }

    /// Returns the part of the log that the queue may use, which ends at the last stable offset.
    pub fn horizon(&self) -> Horizon {
        self.0.horizon()
    }

    /// Returns the age of the oldest unfinished record, or 0 if there is none. This may read one batch.
    pub async fn oldest_age_ms(&self) -> u64 {
        self.0.oldest_age_ms().await
    }

    /// Finishes the records that were deleted from the log.
    pub fn follow_log_start(&self) {
        self.0.follow_log_start();
    }

    /// Returns the signal for a change of the state machine, of the log or of [`Self::is_closed`].
    pub fn changed(&self) -> &Notify {
        &self.0.changed
    }

    /// Returns whether the queue was deleted, or its owner is gone.
    pub fn is_closed(&self) -> bool {
        self.0.check_open().is_err()
    }

    /// Makes the owner check at once whether the queue was deleted.
    pub fn check_existence(&self) {
        self.0.journal.schedule_maintenance(now_ms());
    }
}

impl Owner {
    /// Returns whether every AMQP queue of the topic has its share-partition.
    pub(super) fn has_all_amqp_queues(&self, context: &Context) -> bool {
        self.amqp_groups(context).iter().all(|group| self.queue(group).is_some())
    }

    /// Removes the share-partitions of deleted AMQP queues.
    pub(super) fn remove_deleted_amqp_queues(&self, context: &Context) {
        let mut queues = self.queues();
        queues.retain(|queue| queue.driver.rules().follows_definition);
        // In outdated metadata, a new queue would look deleted.
        let is_outdated =
            context.replica_manager.as_ref().is_some_and(|manager| !manager.is_metadata_current());
        if queues.is_empty() || is_outdated {
            return;
        }
        let groups = self.amqp_groups(context);
        for queue in queues.iter().filter(|queue| !groups.contains(&queue.group)) {
            let tombstone = Tombstone { stamp: Stamp::default(), deleted_at_ms: reactor::wall_clock_ms() };
            self.remove(&queue.group, tombstone);
            self.journal.mark_changed();
        }
    }

    fn amqp_groups(&self, context: &Context) -> BTreeSet<Str> {
        let image = context.shard.image();
        let queues = image.messaging().queues_of_topic(&self.partition.id.topic);
        queues.filter(|queue| queue.kind != QueueType::Stream).map(|queue| queue.group()).collect()
    }
}
