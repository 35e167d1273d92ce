//! Decides which records the readers of a partition need, and deletes the others if the topic has `retention.consumed`.
//!
//! A deletion that only a deposed leader has applied returns with a later election. In a cluster, the owner therefore
//! commits the offset first. Later owners repeat that deletion, and start no queue below it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use broker_metadata::version::RETENTION_QUERIES;
use broker_metadata::view::POP_QUEUE_PREFIX;
use broker_metrics::attention::SubjectKind;
use broker_metrics::discards::{Reason, Resource};
use broker_metrics::protocols::ClientProtocol;
use broker_server::context::Context;
use broker_server::rpc;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueRequest, QueueResponse};
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::backlogs::{self, Cause, Subscriber};
use super::consumer_offsets::{self, Position};
use super::journal::now_ms;
use super::owner::{Owner, spawn};
use crate::Features;
use crate::record_features::dedup;

/// The shortest time between the starts of two deletions. It is a little less than the interval of maintenance.
const DELETION_INTERVAL_MS: i64 = 900;

/// The progress of an owner's deletions.
#[derive(Default)]
pub(super) struct Deletions {
    /// The monotonic time before which no further deletion starts.
    next_ms: Cell<i64>,
    /// The offset below which the records that consumer groups have missed are counted.
    counted_end: Cell<i64>,
}

/// The first offsets that the queues of a partition need, according to their committed state.
#[derive(Default)]
pub(super) struct Needs {
    /// The lowest one among the queues that a user has declared. Their backlog has no bound.
    pub(super) declared: Option<i64>,
    /// The share groups and POP groups that clients have created.
    pub(super) subscribers: Vec<Subscriber>,
}

impl Owner {
    /// Returns what the queues need, or `None` while that is not known for all of them.
    pub(super) fn needs(&self, context: &Context) -> Option<Needs> {
        if !self.is_loaded() || !self.is_current() || !self.has_all_amqp_queues(context) {
            return None;
        }
        let mut needs = Needs::default();
        for queue in self.queues() {
            queue.refresh_config(context);
            let offset = queue.machine.borrow().committed_start_offset()?;
            let rules = queue.driver.rules();
            if rules.follows_definition || (rules.follows_group_config && !queue.config().has_backlog_limit) {
                needs.declared = Some(needs.declared.map_or(offset, |lowest| lowest.min(offset)));
            } else {
                let protocol = if queue.driver.pop().is_some() {
                    ClientProtocol::RocketMq
                } else {
                    ClientProtocol::Kafka
                };
                let group = queue.group.clone();
                needs.subscribers.push(Subscriber { kind: rules.subject_kind, protocol, group, offset });
            }
        }
        Some(needs)
    }

    /// Returns whether records are deleted once they are finished. A mirror follows the deletions of its source.
    pub(super) fn deletes_consumed(&self) -> bool {
        let config = self.partition.config();
        config.retention_consumed && config.has_delete_policy() && !config.is_mirror()
    }

    /// With `retention.consumed`, starts to advance the log start offset to the first record that is needed.
    pub(super) fn delete_consumed(self: &Rc<Self>, features: &Rc<Features>) {
        let (shard, started_ms) = (&features.context.shard, now_ms());
        if !self.deletes_consumed() {
            if self.deleted_end() > 0 {
                self.set_deleted_end(0);
                self.journal.mark_changed();
            }
            return;
        }
        if started_ms < self.deletions.next_ms.get()
            || shard.image().topic_by_id(&self.partition.id.topic).is_none_or(|topic| topic.internal)
        {
            return;
        }
        let consumed_end = self.consumed_end(features).map(|(end, _)| end);
        if consumed_end.is_none() {
            backlogs::forget(features, self.partition.id, Cause::Consumed);
            if !self.is_loaded() || self.deleted_end() <= self.partition.log_start_offset() {
                return;
            }
        }
        self.deletions.next_ms.set(i64::MAX);
        let (owner, features) = (Rc::clone(self), Rc::clone(features));
        spawn("queue-retention", async move {
            if let Some(end) = consumed_end {
                owner.decide_deletion(&features, end).await;
            }
            owner.apply_deletion(&features.context).await;
            owner.deletions.next_ms.set(started_ms + DELETION_INTERVAL_MS);
        });
    }

    /// Returns the offset, at most `end`, below which neither `subscribers` nor consumer groups may keep records.
    /// `groups` is the result of [`consumer_offsets::below`].
    pub(super) fn released_end(
        &self,
        features: &Rc<Features>,
        cause: Cause,
        mut subscribers: Vec<Subscriber>,
        groups: Option<&[Position]>,
        end: i64,
    ) -> i64 {
        subscribers.extend(groups.unwrap_or_default().iter().map(|position| Subscriber {
            kind: SubjectKind::Group,
            protocol: ClientProtocol::Kafka,
            group: position.group.clone().into(),
            offset: position.offset,
        }));
        // An unavailable coordinator may have a group that needs every record.
        let unknown = if groups.is_some() { i64::MAX } else { 0 };
        let needed = backlogs::first_needed(&subscribers).min(unknown);
        needed
            .max(backlogs::apply_bound(features, &self.partition, cause, &subscribers, needed..end))
            .min(end)
    }

    /// Counts the records below `end` that consumer groups have not read. A queue counts its own.
    pub(super) fn count_missed(&self, context: &Context, groups: Option<&[Position]>, end: i64) {
        let counted_end = self.deletions.counted_end.get().max(self.partition.log_start_offset());
        self.deletions.counted_end.set(counted_end.max(end));
        let image = context.shard.image();
        let Some(topic) = image.topic_by_id(&self.partition.id.topic) else { return };
        for Position { group, offset } in groups.unwrap_or_default() {
            let missed = (end - counted_end.max(*offset)).max(0) as u64;
            context.shard.discards.count(Reason::BacklogLimit, Resource::group(group, &topic.name), missed);
        }
    }

    /// Returns the end of the records that the declared queues have finished, or else the fastest group, if that is above
    /// the log start offset. Also returns the groups that may need earlier records.
    fn consumed_end(&self, features: &Rc<Features>) -> Option<(i64, Vec<Subscriber>)> {
        let Needs { declared, mut subscribers } = self.needs(&features.context)?;
        if self.protects_unmatched(&features.context) {
            return None;
        }
        let end = declared.or(subscribers.iter().map(|subscriber| subscriber.offset).max())?;
        if is_injected(InjectedBug::RetentionFollowsFastestGroup) {
            subscribers.clear();
        }
        // A follower that falls below the log start offset loses its producer state.
        let end = end.min(self.partition.lowest_in_sync_end());
        // The message IDs of the deduplication window exist only in the log.
        let end = end.min(dedup::first_needed_offset(features, &self.partition));
        (end > self.partition.log_start_offset()).then_some((end, subscribers))
    }

    /// Returns whether the topic is protected and all its queues have filters, so that none may have received a record
    /// that all have finished. A new queue then starts at the oldest record, because it may end this state.
    pub(super) fn protects_unmatched(&self, context: &Context) -> bool {
        let (image, topic) = (context.shard.image(), self.partition.id.topic);
        if !image.protects_backlogs(&topic) {
            return false;
        }
        let filtered = image.messaging().queues_of_topic(&topic).filter(|it| it.settings.filter.is_some());
        let filtered: BTreeSet<_> = filtered.map(|definition| definition.group()).collect();
        // Each request of a POP consumer has its own filter.
        self.queues().iter().all(|queue| {
            queue.config().filter.is_some() || filtered.contains(&queue.group) || queue.driver.pop().is_some()
        })
    }

    /// Raises [`Self::deleted_end`] as far as the readers allow, up to `end`.
    async fn decide_deletion(&self, features: &Rc<Features>, end: i64) {
        if !self.has_all_groups(&features.context).await {
            return;
        }
        let groups = consumer_offsets::below(features, self.partition.id, end).await;
        // A queue may have been created or reset meanwhile.
        let Some((current_end, subscribers)) = self.consumed_end(features) else { return };
        let end = self.released_end(
            features,
            Cause::Consumed,
            subscribers,
            groups.as_deref(),
            end.min(current_end),
        );
        // Pending timers exist only in the log.
        features.timers.request_relocation(self.partition.id, end);
        let end = end.min(self.partition.log.retention_limit().0);
        let may_delete = self.deletes_consumed() && !self.partition.log.is_held();
        if may_delete && end > self.deleted_end().max(self.partition.log_start_offset()) {
            self.count_missed(&features.context, groups.as_deref(), end);
            self.set_deleted_end(end);
        }
    }

    async fn apply_deletion(&self, context: &Context) {
        let end = self.deleted_end();
        if end <= self.partition.log_start_offset() {
            return;
        }
        let is_replicated = context.replica_manager.is_some();
        if !is_replicated || self.journal.commit().wait().await.is_ok() {
            // Storage errors are logged, and the next run tries again.
            let _ = crate::tiering::delete_records(context, &self.partition, end).await;
        }
    }

    /// Returns whether every group of the topic has its queue on this partition. Their coordinators create the
    /// queues of an added partition independently, so its groups are compared with the groups of partition 0 before
    /// any of its records are deleted. A POP group may never get that queue, so [`consumer_offsets`] finds it instead.
    pub(super) async fn has_all_groups(&self, context: &Rc<Context>) -> bool {
        let first = PartitionId { index: 0, ..self.partition.id };
        if self.partition.id == first || self.partition.log_start_offset() > 0 {
            return true;
        }
        let response = rpc::call_leader(context, first, QueueRequest::Groups(first.into())).await;
        let Some(QueueResponse::Groups(Some(groups))) = response else { return false };
        let skips_pop = context.shard.with_image(|image| RETENTION_QUERIES.is_open(image));
        groups
            .iter()
            .all(|group| self.queue(group).is_some() || (skips_pop && group.starts_with(POP_QUEUE_PREFIX)))
    }
}
