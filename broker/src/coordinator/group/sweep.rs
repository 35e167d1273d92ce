//! The sweep: forgets positions that have expired or whose topic is gone, and groups with nothing left.
//!
//! It goes over groups and positions in steps, so that no step takes long; each waits until what the one before had to say is
//! durable. It begins again after `offsets_sweep_interval_ms`, or at once when a topic was deleted; those that are deleted soon after
//! wait for one another ([`limits::SWEEP_DELETED_MS`]). Positions with a newer one on its way to the log are left for the next time.

use std::ops::Bound;
use std::sync::Arc;

use storage::Origin;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::{Str, Uuid};

use super::appends::{After, AppendResult};
use super::classic::{ClassicGroup, GroupState};
use super::consumer::Catalog;
use super::effects::{Now, TimerKey};
use super::group_coordinator::GroupCoordinator;
use super::offsets::GroupOffsets;
use super::records::{OffsetKey, Record};
use super::walk::Walked;
use crate::coordinator::limits;

/// Which topics there are now. Whoever has a position of another one has it for nothing.
pub trait TopicsNow {
    /// Whether there is a topic of this id; without an id, one of this name.
    fn has(&self, name: &str, id: &Uuid) -> bool;

    /// All of them, as they are now.
    fn catalog(&self) -> Arc<dyn Catalog>;
}

/// How far the sweep is.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "any of them may hold beside any other")]
pub(super) struct Sweep {
    /// How far it is; none between sweeps.
    after: Option<Walked>,
    /// Topics had gone when it began. It has passed over positions of them that were on their way to the log.
    is_for_deleted: bool,
    /// Topics went since then; the next sweep begins soon.
    has_more_deleted: bool,
    /// What the last step had to say is on its way to the log; the next one waits for it.
    is_writing: bool,
    /// The log took not all that this sweep had to say: the next one has to say it again, after a while.
    failed: bool,
    /// The time when the sweep began, as it is believed.
    begun_ms: i64,
    /// The same by the monotonic clock; none before the first.
    begun_monotonic_ms: Option<i64>,
}

/// What is done in one go.
struct Step {
    /// Groups and positions that may still be looked at.
    left: usize,
    records: Vec<Record>,
    /// Groups that go with these records.
    dead: Vec<Str>,
}

impl<T> GroupCoordinator<T> {
    /// Some of the [topics](TopicsNow) are there no more: their positions are forgotten soon. Those committed for another topic of the
    /// same name, with another id, stay.
    pub fn topics_deleted(&mut self, now: Now) {
        self.fx.now = now;
        self.sweep_for_deleted();
    }

    /// A position is durable. If it was on its way when the sweep came by that looked for its topic, the next one looks again.
    pub(super) fn note_late_position(&mut self, topic: &Str, value: &OffsetCommitValue) {
        if self.sweep.is_for_deleted && is_gone(self.topics.as_deref(), topic, value) {
            self.sweep_for_deleted();
        }
    }

    fn sweep_for_deleted(&mut self) {
        self.sweep.has_more_deleted = true;
        if self.sweep.after.is_none() {
            let pause_ms = self.pause_for_deleted_ms();
            self.fx.within(pause_ms, TimerKey::Sweep);
        }
    }

    /// Until all positions may be gone over again because topics are deleted. Nobody is told a position of a topic that was, so
    /// that only memory waits for it.
    fn pause_for_deleted_ms(&self) -> i64 {
        let next_ms = self.sweep.begun_monotonic_ms.map(|begun_ms| begun_ms + limits::SWEEP_DELETED_MS);
        next_ms.map_or(0, |next_ms| (next_ms - self.fx.now.monotonic_ms).max(0))
    }

    /// One step; sets the timer for the next.
    pub(super) fn sweep_step(&mut self) {
        if self.sweep.is_writing {
            return self.fx.after(limits::SWEEP_AGAIN_MS, TimerKey::Sweep);
        }
        if self.sweep.after.is_none() {
            self.sweep.is_for_deleted = std::mem::take(&mut self.sweep.has_more_deleted);
            self.sweep.failed = false;
            self.sweep.begun_ms = self.fx.now.believed_ms;
            self.sweep.begun_monotonic_ms = Some(self.fx.now.monotonic_ms);
        }
        let mut step = Step { left: limits::SWEEP_OFFSETS_PER_STEP, records: Vec::new(), dead: Vec::new() };
        let mut after = self.sweep.after.take();
        for id in self.groups_from(after.as_ref()) {
            let begun = after.filter(|walked| walked.group == id).and_then(|walked| walked.position);
            step.left -= 1;
            let position = self.sweep_group(&id, begun, &mut step);
            after = Some(Walked { group: id, position, entry: None });
            if step.left == 0 {
                break;
            }
        }
        let Step { left, records, dead } = step;
        self.sweep.after = after.filter(|_| left == 0);
        if records.is_empty() {
            return self.rest();
        }
        self.sweep.is_writing = true;
        self.fx.append(Origin::UNKNOWN, records, After::Sweep { groups: dead });
    }

    /// The next step, or the next sweep, begins after a while.
    fn rest(&mut self) {
        let done = self.sweep.after.is_none();
        let pause_ms = if done && self.sweep.failed {
            limits::SWEEP_AGAIN_MS
        } else if done && !self.sweep.has_more_deleted {
            self.fx.policy.offsets_sweep_interval_ms
        } else if done {
            self.pause_for_deleted_ms()
        } else {
            0
        };
        self.fx.within(pause_ms, TimerKey::Sweep);
    }

    /// What a step had to say is durable. If the log has refused it, the next sweep says it.
    pub(super) fn sweep_written(&mut self, result: AppendResult) {
        self.sweep.is_writing = false;
        if result.is_err() {
            self.sweep.has_more_deleted |= self.sweep.is_for_deleted;
            self.sweep.failed = true;
        }
        self.rest();
    }

    /// The group that the sweep is at, and the next ones in order; more than one step can look at are not listed.
    fn groups_from(&self, after: Option<&Walked>) -> Vec<Str> {
        let from = after.map_or(Bound::Unbounded, |walked| Bound::Included(&walked.group));
        let range = self.groups.range::<Str, _>((from, Bound::Unbounded));
        range.take(limits::SWEEP_OFFSETS_PER_STEP).map(|(id, _)| id.clone()).collect()
    }

    /// Looks at the group's positions behind `place`, as far as the step goes; gives the last of them.
    fn sweep_group(&mut self, id: &Str, place: Option<(Str, i32)>, step: &mut Step) -> Option<(Str, i32)> {
        let group = self.groups.get(id).filter(|group| group.state() != GroupState::Dead)?;
        let (now_ms, retention_ms) = (self.sweep.begun_ms, self.fx.policy.offsets_retention_ms);
        let (topics, consumers) = (self.topics.as_deref(), self.consumers.get(id));
        let forget = |topic: &Str, value: &OffsetCommitValue| {
            is_gone(topics, topic, value)
                || match consumers {
                    Some(consumers) => consumers.is_expired(topic, value, (now_ms, retention_ms)),
                    None => is_expired(group, topic, value, (now_ms, retention_ms)),
                }
        };
        let (offsets, said) = (self.offsets.group(id), step.records.len());
        let positions = offsets.into_iter().flat_map(|offsets| offsets.settled_behind(place.as_ref()));
        let mut last = None;
        for (topic, partition, settled) in positions.take(step.left) {
            step.left -= 1;
            last = Some((topic, partition));
            if settled.is_some_and(|value| forget(topic, value)) {
                let key = OffsetKey { group: id.clone(), topic: topic.clone(), partition };
                step.records.push(Record::Offset(key, None));
            }
        }
        let last = last.map(|(topic, partition)| (topic.clone(), partition));
        // What earlier steps have forgotten is not there any more.
        let nothing_left = offsets.map_or(0, GroupOffsets::count) == step.records.len() - said;
        let is_empty = group.state() == GroupState::Empty && !self.consumers.is_in_use(id);
        if nothing_left && is_empty && !group.has_pending_members() {
            if let Some(group) = self.groups.get_mut(id) {
                group.enter(GroupState::Dead, self.fx.now.wall_ms);
            }
            step.records.extend(self.consumers.tombstones(id));
            step.records.push(Record::Group(id.clone(), None));
            step.dead.push(id.clone());
        }
        last.or(place)
    }
}

/// Whether the topic of a position is no more. Where nobody knows which topics there are, none is.
fn is_gone(topics: Option<&dyn TopicsNow>, topic: &Str, value: &OffsetCommitValue) -> bool {
    topics.is_some_and(|topics| !topics.has(topic, &value.topic_id))
}

/// Kafka's rules: a group without members keeps its positions for a while after the last one left; one that only keeps
/// positions, and a stable group of consumers that no longer subscribes to the topic, for a while after the commit; other
/// groups for ever. An expiry of the commit's own comes first. One is kinder: what is committed for a group that has been
/// without members for long, such as by a tool that resets it, is kept as long as any other commit.
fn is_expired<T>(
    group: &ClassicGroup<T>,
    topic: &str,
    value: &OffsetCommitValue,
    (now_ms, retention_ms): (i64, i64),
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
