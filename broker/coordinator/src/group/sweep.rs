//! The expiration sweep: deletes expired offsets, offsets of deleted topics, and groups with no remaining
//! state. It also makes the queues of share groups follow their topics.
//!
//! A sweep scans groups and offsets in bounded steps, and each step waits until the tombstones of the
//! previous one are durable. Sweeps run every `offsets_sweep_interval_ms`, and also after a topic deletion,
//! at most once per [`limits::DELETED_TOPIC_SWEEP_INTERVAL_MS`]. Offsets with a commit in flight are left for
//! the next sweep.

use std::ops::Bound;
use std::sync::Arc;

use broker_config::group::{FUNCTION_GROUP_SUFFIX, REDRIVE_GROUP_SUFFIX};
use reactor::resource::ClientKey;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::{Str, Uuid};

use super::appends::{AppendResult, Completion};
use super::classic::{ClassicGroup, GroupState};
use super::consumer::{Catalog, GroupType};
use super::cursor::ScanCursor;
use super::effects::{Now, TimerKey};
use super::group_coordinator::GroupCoordinator;
use super::offsets::GroupOffsets;
use super::records::{OffsetKey, Record};
use crate::limits;

/// Provides the current set of topics. Offsets of any other topic are obsolete.
pub trait TopicSource {
    /// Returns whether the topic with this name and ID exists.
    fn topic_exists(&self, name: &str, id: &Uuid) -> bool;

    /// Returns a snapshot of the current topics.
    fn catalog(&self) -> Arc<dyn Catalog>;
}

/// The progress of the expiration sweep.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Sweep {
    /// The scan position, or `None` between sweeps.
    cursor: Option<ScanCursor>,
    /// Whether topics were deleted before this sweep began. It skips their offsets that are still in flight.
    covers_deleted_topics: bool,
    /// Whether topics were deleted after this sweep began, so that the next one must start soon.
    has_new_deleted_topics: bool,
    /// Whether the last step's tombstones are in flight. The next step waits for them.
    is_writing: bool,
    /// Whether an append of this sweep failed. The next sweep retries after a short delay.
    failed: bool,
    /// The start time of the sweep on the expiry clock.
    started_ms: i64,
    /// The monotonic start time of the sweep, or `None` before the first sweep.
    started_monotonic_ms: Option<i64>,
}

/// The work of one sweep step.
struct SweepStep {
    /// The number of groups and offsets that this step may still examine.
    budget: usize,
    records: Vec<Record>,
    /// The groups that `records` delete.
    dead: Vec<Str>,
}

impl<T> GroupCoordinator<T> {
    /// Schedules a sweep after [topics](TopicSource) were deleted. Offsets of a recreated topic, which has a
    /// new ID, are kept.
    pub fn on_topics_deleted(&mut self, now: Now) {
        self.fx.now = now;
        self.schedule_deleted_topic_sweep();
    }

    /// Schedules another sweep if a newly durable offset belongs to a deleted topic, because the last sweep
    /// may have skipped it.
    pub(super) fn recheck_deleted_topic(&mut self, topic: &Str, value: &OffsetCommitValue) {
        if self.sweep.covers_deleted_topics && is_topic_deleted(self.topics.as_deref(), topic, value) {
            self.schedule_deleted_topic_sweep();
        }
    }

    fn schedule_deleted_topic_sweep(&mut self) {
        self.sweep.has_new_deleted_topics = true;
        if self.sweep.cursor.is_none() {
            let delay_ms = self.deleted_topic_sweep_delay_ms();
            self.fx.set_timer_if_earlier(delay_ms, TimerKey::Sweep);
        }
    }

    /// Returns the delay until the next sweep for deleted topics may start.
    ///
    /// Offsets of deleted topics are never returned to clients, so the delay only postpones freeing memory.
    fn deleted_topic_sweep_delay_ms(&self) -> i64 {
        let next_ms = self
            .sweep
            .started_monotonic_ms
            .map(|started_ms| started_ms + limits::DELETED_TOPIC_SWEEP_INTERVAL_MS);
        next_ms.map_or(0, |next_ms| (next_ms - self.fx.now.monotonic_ms).max(0))
    }

    /// Runs one step of the sweep and schedules the next.
    pub(super) fn sweep_step(&mut self) {
        if self.sweep.is_writing {
            return self.fx.set_timer(limits::SWEEP_RETRY_MS, TimerKey::Sweep);
        }
        if self.sweep.cursor.is_none() {
            self.sweep.covers_deleted_topics = std::mem::take(&mut self.sweep.has_new_deleted_topics);
            self.sweep.failed = false;
            self.sweep.started_ms = self.fx.now.expiry_clock_ms;
            self.sweep.started_monotonic_ms = Some(self.fx.now.monotonic_ms);
        }
        let mut step =
            SweepStep { budget: limits::SWEEP_OFFSETS_PER_STEP, records: Vec::new(), dead: Vec::new() };
        let mut cursor = self.sweep.cursor.take();
        for id in self.groups_from(cursor.as_ref()) {
            let resumed = cursor.filter(|last| last.group == id);
            let topics = if resumed.is_none() { self.follow_topic_changes(&id) } else { 0 };
            step.budget = step.budget.saturating_sub(1 + topics);
            let resume = resumed.and_then(|last| last.partition);
            let position = self.sweep_group(&id, resume, &mut step);
            cursor = Some(ScanCursor { group: id, partition: position, entry: None });
            if step.budget == 0 {
                break;
            }
        }
        let SweepStep { budget, records, dead } = step;
        self.sweep.cursor = cursor.filter(|_| budget == 0);
        if records.is_empty() {
            return self.schedule_sweep();
        }
        self.sweep.is_writing = true;
        self.fx.append(ClientKey::UNKNOWN, records, Completion::Sweep { groups: dead });
    }

    /// Schedules the next step or the next sweep.
    fn schedule_sweep(&mut self) {
        let done = self.sweep.cursor.is_none();
        let delay_ms = if done && self.sweep.failed {
            limits::SWEEP_RETRY_MS
        } else if done && !self.sweep.has_new_deleted_topics {
            self.fx.policy.offsets_sweep_interval_ms
        } else if done {
            self.deleted_topic_sweep_delay_ms()
        } else {
            0
        };
        self.fx.set_timer_if_earlier(delay_ms, TimerKey::Sweep);
    }

    /// Completes the append of a sweep step. If it failed, the next sweep retries.
    pub(super) fn on_sweep_written(&mut self, result: AppendResult) {
        self.sweep.is_writing = false;
        if result.is_err() {
            self.sweep.has_new_deleted_topics |= self.sweep.covers_deleted_topics;
            self.sweep.failed = true;
        }
        self.schedule_sweep();
    }

    /// Returns the IDs of the groups from the cursor onward, up to the number that one step can examine.
    fn groups_from(&self, cursor: Option<&ScanCursor>) -> Vec<Str> {
        let from = cursor.map_or(Bound::Unbounded, |cursor| Bound::Included(&cursor.group));
        let range = self.groups.range::<Str, _>((from, Bound::Unbounded));
        range.take(limits::SWEEP_OFFSETS_PER_STEP).map(|(id, _)| id.clone()).collect()
    }

    /// Sweeps a group's offsets after `resume` until the step's budget is spent. Returns the last partition
    /// examined.
    fn sweep_group(
        &mut self,
        id: &Str,
        resume: Option<(Str, i32)>,
        step: &mut SweepStep,
    ) -> Option<(Str, i32)> {
        let group = self.groups.get(id).filter(|group| group.state() != GroupState::Dead)?;
        let now_ms = self.sweep.started_ms;
        let is_external = self.external.contains_key(id);
        // Data that was converted from format 2 has the positions of redrives under a prefix.
        let is_redrive = id.ends_with(REDRIVE_GROUP_SUFFIX) || id.starts_with("corelane-redrive.");
        let is_permanent = is_redrive || id.ends_with(FUNCTION_GROUP_SUFFIX);
        let retention_ms =
            if is_permanent || is_external { i64::MAX } else { self.fx.policy.offsets_retention_ms };
        let (topics, consumer_group) = (self.topics.as_deref(), self.consumer_groups.get(id));
        let should_delete = |topic: &Str, value: &OffsetCommitValue| {
            is_topic_deleted(topics, topic, value)
                || match consumer_group {
                    Some(consumer_group) => consumer_group.is_expired(topic, value, now_ms, retention_ms),
                    None => is_expired(group, topic, value, now_ms, retention_ms),
                }
        };
        let (offsets, records_before) = (self.offsets.group(id), step.records.len());
        let entries = offsets.into_iter().flat_map(|offsets| offsets.idle_offsets_after(resume.as_ref()));
        let mut last = None;
        for (topic, partition, committed) in entries.take(step.budget) {
            step.budget -= 1;
            last = Some((topic, partition));
            if committed.is_some_and(|value| should_delete(topic, value)) {
                let key = OffsetKey { group: id.clone(), topic: topic.clone(), partition };
                step.records.push(Record::Offset(key, None));
            }
        }
        let last = last.map(|(topic, partition)| (topic.clone(), partition));
        // Offsets deleted by earlier steps are no longer counted.
        let nothing_left = offsets.map_or(0, GroupOffsets::count) == step.records.len() - records_before;
        let is_empty = group.state() == GroupState::Empty && !self.consumer_groups.is_in_use(id);
        // Only a user deletes such a group, because its settings go with it.
        let is_configured = self.group_type(id) == Some(GroupType::Share)
            && topics.is_some_and(|topics| topics.catalog().has_share_settings(id));
        if nothing_left && is_empty && !is_external && !is_configured && !group.has_pending_members() {
            if let Some(group) = self.groups.get_mut(id) {
                group.transition_to(GroupState::Dead, self.fx.now.wall_ms);
            }
            step.records.extend(self.consumer_groups.tombstones(id));
            step.records.push(Record::Group(id.clone(), None));
            step.dead.push(id.clone());
        }
        last.or(resume)
    }
}

/// Returns whether the offset's topic has been deleted. Always `false` without a topic source.
fn is_topic_deleted(topics: Option<&dyn TopicSource>, topic: &Str, value: &OffsetCommitValue) -> bool {
    topics.is_some_and(|topics| !topics.topic_exists(topic, &value.topic_id))
}

/// Returns whether an offset of a classic group has expired, following Kafka's rules.
///
/// - In an empty group, retention counts from when the last member left.
/// - In an offset-only group, or a stable group that no longer subscribes to the topic, it counts from the
///   commit.
/// - In any other group, offsets do not expire.
///
/// An expire timestamp in the commit overrides the retention period. Unlike in Kafka, a commit to a
/// long-empty group, such as an offset reset, is retained for the full period.
fn is_expired<T>(
    group: &ClassicGroup<T>,
    topic: &str,
    value: &OffsetCommitValue,
    now_ms: i64,
    retention_ms: i64,
) -> bool {
    let is_consumer = group.knows_subscriptions();
    let since_ms = match (group.protocol_type(), group.state()) {
        (None, _) => value.commit_timestamp,
        (Some(_), GroupState::Empty) => group
            .state_since_ms()
            .map_or(value.commit_timestamp, |since_ms| since_ms.max(value.commit_timestamp)),
        (Some(_), GroupState::Stable) if is_consumer => value.commit_timestamp,
        (Some(_), _) => return false,
    };
    if group.is_subscribed_to(topic) {
        return false;
    }
    if value.expire_timestamp != -1 {
        return now_ms >= value.expire_timestamp;
    }
    now_ms.saturating_sub(since_ms) >= retention_ms
}
