//! Tracks which targets still need each forwarded message, as a state machine without I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_queue::{RangeMap, RangeSet};
use wire::kafka::Uuid;

use super::checkpoint::{Checkpoint, StoredTarget};
use crate::limits::FORWARD_CHECKPOINT_RANGES_MAX;

const ALL: Range<i64> = i64::MIN..i64::MAX;
/// The memory of one range of offsets.
const RANGE_BYTES: usize = 40;
/// The memory of a lane and its task, without its offsets.
const LANE_BYTES: usize = 2 << 10;

/// The place to which a lane leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The exchange, for messages that have not been routed yet.
    Exchange,
    /// No place yet, for unroutable dead letters that must be kept.
    Nowhere,
    /// The queue with this ID.
    Queue(Uuid),
    /// The topic with this ID, on behalf of all queues that name it in `x-source`.
    Topic(Uuid),
    /// The MQTT subscribers of the virtual host.
    Mqtt,
    /// The direct reply-to address in the routing key.
    Reply,
}

/// An amount of messages, in the units of length limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) messages: u64,
    pub(crate) body_bytes: u64,
}

/// The unfinished messages of one source. Each is in at least one lane.
#[derive(Default)]
pub(super) struct Lanes {
    by_target: BTreeMap<Target, Lane>,
    /// The lanes that have no task yet.
    unstarted: Vec<Target>,
    messages: RangeMap<Progress>,
    body_bytes: u64,
    /// The number of ranges in all lanes.
    lane_ranges: usize,
}

#[derive(Default)]
struct Lane {
    offsets: RangeSet,
    body_bytes: u64,
    /// Whether the target has failed or has been slow since the lane was last empty.
    is_stalled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    /// The number of lanes that have the message.
    lanes: u32,
    body_bytes: u32,
    /// Whether any target has stored the message.
    is_stored: bool,
}

impl Lanes {
    /// Adds new messages to the lane of the exchange.
    pub(super) fn push(&mut self, offsets: Range<i64>) {
        assert!(self.messages.first_within(offsets.clone()).is_none(), "a message is pushed once");
        self.messages.insert(offsets.clone(), Progress { lanes: 1, body_bytes: 0, is_stored: false });
        self.change(Target::Exchange, |lane| lane.offsets.insert(offsets, ()));
    }

    /// Adds a message that [`Self::remove`] has taken out of its last lane to the lanes of distinct targets.
    pub(super) fn assign(&mut self, offset: i64, targets: &[Target], body_bytes: u32) {
        assert!(
            !targets.is_empty() && self.messages.get(offset).is_none(),
            "a message has one set of targets"
        );
        let progress = Progress { lanes: targets.len() as u32, body_bytes, is_stored: false };
        self.messages.insert(offset..offset + 1, progress);
        self.body_bytes += u64::from(body_bytes);
        for &target in targets {
            self.change(target, |lane| {
                lane.offsets.insert(offset..offset + 1, ());
                lane.body_bytes += u64::from(body_bytes);
                lane.is_stalled |= target == Target::Nowhere;
            });
        }
    }

    /// Like [`Self::assign`], for a message that other targets have stored while the previous host waited for `targets`.
    pub(super) fn resume(&mut self, offset: i64, targets: &[Target], body_bytes: u32) {
        self.assign(offset, targets, body_bytes);
        let progress = Progress { lanes: targets.len() as u32, body_bytes, is_stored: true };
        self.messages.insert(offset..offset + 1, progress);
        for &target in targets {
            self.set_stalled(target);
        }
    }

    /// Returns the oldest partly forwarded messages, if there are any.
    pub(super) fn checkpoint(&self) -> Option<Checkpoint> {
        if self.is_empty() {
            return None;
        }
        let ranges_max = FORWARD_CHECKPOINT_RANGES_MAX.div_ceil(self.by_target.len());
        let (mut lanes, mut end) = (Vec::new(), i64::MAX);
        for (&target, lane) in &self.by_target {
            let Some(target) = StoredTarget::of(target) else { continue };
            let mut ranges = lane.offsets.within(ALL).map(|(offsets, ())| offsets);
            lanes.push((target, ranges.by_ref().take(ranges_max).collect()));
            end = ranges.next().map_or(end, |omitted| end.min(omitted.start));
        }
        let oldest = self.messages.within(i64::MIN..end).take(FORWARD_CHECKPOINT_RANGES_MAX);
        let stored: Vec<_> =
            oldest.filter(|(_, progress)| progress.is_stored).map(|(offsets, _)| offsets).collect();
        (!stored.is_empty()).then_some(Checkpoint { stored, lanes })
    }

    /// Removes a message from a lane, unless it was purged. Returns whether that was its last lane.
    pub(super) fn remove(&mut self, target: Target, offset: i64, is_stored: bool) -> bool {
        let Some(old) = self.messages.get(offset).filter(|_| self.contains(target, offset)) else {
            return false;
        };
        self.change(target, |lane| {
            lane.offsets.remove(offset..offset + 1);
            lane.body_bytes -= u64::from(old.body_bytes);
        });
        if old.lanes == 1 {
            self.messages.remove(offset..offset + 1);
            self.body_bytes -= u64::from(old.body_bytes);
        } else {
            let new = Progress { lanes: old.lanes - 1, is_stored: old.is_stored || is_stored, ..old };
            self.messages.insert(offset..offset + 1, new);
        }
        old.lanes == 1
    }

    /// Removes all messages, and returns their offsets.
    pub(super) fn clear(&mut self) -> Vec<Range<i64>> {
        self.by_target.values_mut().for_each(|lane| *lane = Lane::default());
        (self.body_bytes, self.lane_ranges) = (0, 0);
        std::mem::take(&mut self.messages).within(ALL).map(|(offsets, _)| offsets).collect()
    }

    /// Returns the new lanes. The caller must serve each until [`Self::begin_pass`] ends it.
    pub(super) fn take_unstarted(&mut self) -> Vec<Target> {
        std::mem::take(&mut self.unstarted)
    }

    /// Returns a range with all offsets of a lane. If the lane is empty, ends it and returns `None`.
    pub(super) fn begin_pass(&mut self, target: Target) -> Option<Range<i64>> {
        let last = self.by_target.get(&target)?.offsets.within(ALL).next_back();
        if last.is_none() {
            self.by_target.remove(&target);
        }
        last.map(|(offsets, ())| i64::MIN..offsets.end)
    }

    /// Returns the lowest offset of a lane within `bounds`.
    pub(super) fn first_within(&self, target: Target, bounds: Range<i64>) -> Option<i64> {
        Some(self.by_target.get(&target)?.offsets.first_within(bounds)?.0.start)
    }

    pub(super) fn first(&self, target: Target) -> Option<i64> {
        self.first_within(target, ALL)
    }

    pub(super) fn contains(&self, target: Target, offset: i64) -> bool {
        self.first_within(target, offset..offset + 1).is_some()
    }

    /// Returns whether any target has stored an unfinished message.
    pub(super) fn is_stored(&self, offset: i64) -> bool {
        self.messages.get(offset).is_some_and(|progress| progress.is_stored)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_target.is_empty()
    }

    pub(super) fn is_routing(&self) -> bool {
        self.by_target.contains_key(&Target::Exchange)
    }

    pub(super) fn has_routed_messages(&self) -> bool {
        self.messages.offset_count() > self.load(Target::Exchange).messages
    }

    pub(super) fn set_stalled(&mut self, target: Target) {
        self.change(target, |lane| lane.is_stalled = true);
    }

    pub(super) fn is_stalled(&self, target: Target) -> bool {
        self.by_target.get(&target).is_some_and(|lane| lane.is_stalled)
    }

    pub(super) fn are_all_stalled(&self) -> bool {
        self.by_target.values().all(|lane| lane.is_stalled || lane.offsets.is_empty())
    }

    pub(super) fn load(&self, target: Target) -> Load {
        let load = |lane: &Lane| Load { messages: lane.offsets.offset_count(), body_bytes: lane.body_bytes };
        self.by_target.get(&target).map(load).unwrap_or_default()
    }

    /// Returns the messages in stalled lanes. It is too high only if they overlap while other messages are in transit.
    pub(super) fn stalled_load(&self) -> Load {
        let stalled = || self.by_target.values().filter(|lane| lane.is_stalled);
        Load {
            messages: self
                .messages
                .offset_count()
                .min(stalled().map(|lane| lane.offsets.offset_count()).sum()),
            body_bytes: self.body_bytes.min(stalled().map(|lane| lane.body_bytes).sum()),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        (self.messages.range_count() + self.lane_ranges) * RANGE_BYTES + self.by_target.len() * LANE_BYTES
    }

    fn change(&mut self, target: Target, change: impl FnOnce(&mut Lane)) {
        let lane = self.by_target.entry(target).or_insert_with(|| {
            self.unstarted.push(target);
            Lane::default()
        });
        self.lane_ranges -= lane.offsets.range_count();
        change(lane);
        self.lane_ranges += lane.offsets.range_count();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Target = Target::Queue(Uuid([1; 16]));
    const OFFLINE: Target = Target::Queue(Uuid([2; 16]));

    fn routed(count: i64) -> Lanes {
        let mut lanes = Lanes::default();
        lanes.push(0..count);
        for offset in 0..count {
            assert!(lanes.remove(Target::Exchange, offset, false));
            lanes.assign(offset, &[HEALTHY, OFFLINE], 10);
        }
        assert_eq!(lanes.take_unstarted(), [Target::Exchange, HEALTHY, OFFLINE]);
        assert_eq!(lanes.begin_pass(Target::Exchange), None);
        lanes
    }

    #[test]
    fn backlog_of_one_target_takes_constant_memory_and_finishes_with_that_target() {
        let mut lanes = routed(1_000);
        assert!((0..1_000).all(|offset| !lanes.remove(HEALTHY, offset, true)));
        assert_eq!(lanes.begin_pass(HEALTHY), None);
        assert_eq!(lanes.memory_bytes(), LANE_BYTES + 2 * RANGE_BYTES);
        assert!((0..1_000).all(|offset| lanes.is_stored(offset) && lanes.remove(OFFLINE, offset, true)));
        assert_eq!((lanes.begin_pass(OFFLINE), lanes.memory_bytes()), (None, 0));
    }

    #[test]
    fn only_stalled_messages_count_toward_limits_and_each_counts_once() {
        let mut lanes = routed(3);
        assert_eq!(lanes.stalled_load(), Load::default());
        for target in [OFFLINE, HEALTHY] {
            lanes.set_stalled(target);
            assert_eq!(lanes.stalled_load(), Load { messages: 3, body_bytes: 30 });
        }
    }

    #[test]
    fn truncated_checkpoint_omits_no_target_of_a_message() {
        let count = 2 * FORWARD_CHECKPOINT_RANGES_MAX as i64;
        let mut lanes = routed(count);
        let targets = |offset: i64| if offset % 2 == 0 { (HEALTHY, OFFLINE) } else { (OFFLINE, HEALTHY) };
        assert!((1..count).all(|offset| !lanes.remove(targets(offset).0, offset, true)));
        let mut checkpoint = lanes.checkpoint().unwrap();
        let stored = checkpoint.stored[0].clone();
        assert!(stored.start == 1 && stored.end < count);
        for offset in 0..count {
            let expected = stored.contains(&offset).then_some(targets(offset).1);
            assert_eq!(checkpoint.take_targets(offset).as_slice(), expected.as_slice());
        }
        assert!(checkpoint.stored.is_empty());
    }

    #[test]
    fn late_result_for_a_purged_message_is_ignored() {
        let mut lanes = routed(3);
        lanes.remove(HEALTHY, 0, true);
        assert_eq!(lanes.clear(), [0..1, 1..3]);
        assert!(!lanes.remove(OFFLINE, 0, true));
        lanes.assign(3, &[OFFLINE], 0);
        assert_eq!(lanes.take_unstarted(), [], "the lane still has its task");
    }
}
