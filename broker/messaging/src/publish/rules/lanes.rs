//! Tracks which records of a partition each session coordinator still needs, as a state machine without I/O.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::RULE_LANE_RANGES_MAX;

/// The lanes of a rule on one partition.
#[derive(Default)]
pub(in crate::publish) struct Lanes {
    /// The offset of the first record that has not been routed.
    pub(super) routed_end: i64,
    by_coordinator: BTreeMap<i32, Lane>,
}

#[derive(Default)]
struct Lane {
    /// Ascending ranges. A long lane also has the offsets between its records, which bounds its memory.
    offsets: VecDeque<Range<i64>>,
    /// Whether routing has stopped waiting for this lane.
    is_lagging: bool,
}

/// The progress beyond the stored position, for the next leader. Its layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(in crate::publish) struct Checkpoint {
    routed_end: i64,
    /// The coordinator and the first offset of each lane.
    starts: Vec<(i32, i64)>,
}

impl Lanes {
    /// Continues from the part of a checkpoint that lies within the `unfinished` offsets.
    pub(super) fn restore(checkpoint: Checkpoint, unfinished: &Range<i64>) -> Self {
        let routed_end = checkpoint.routed_end.min(unfinished.end).max(unfinished.start);
        let mut lanes = Self { routed_end, ..Self::default() };
        for (coordinator, start) in checkpoint.starts {
            let offsets = start.max(unfinished.start)..routed_end;
            if !offsets.is_empty() {
                lanes.push(coordinator, offsets);
            }
        }
        lanes
    }

    pub(in crate::publish) fn checkpoint(&self) -> Checkpoint {
        let start = |coordinator| Some((coordinator, self.next(coordinator, i64::MIN)?.start));
        Checkpoint { routed_end: self.routed_end, starts: self.coordinators().filter_map(start).collect() }
    }

    pub(in crate::publish) fn coordinators(&self) -> impl Iterator<Item = i32> {
        self.by_coordinator.keys().copied()
    }

    /// Appends offsets to a lane. Returns whether the lane is new, and so needs a task.
    pub(super) fn push(&mut self, coordinator: i32, offsets: Range<i64>) -> bool {
        let is_new = !self.by_coordinator.contains_key(&coordinator);
        let ranges = &mut self.by_coordinator.entry(coordinator).or_default().offsets;
        let is_full = ranges.len() >= RULE_LANE_RANGES_MAX;
        match ranges.back_mut() {
            Some(last) if is_full || last.end == offsets.start => last.end = offsets.end,
            _ => ranges.push_back(offsets),
        }
        is_new
    }

    /// Returns the first offsets of a lane at or after `from`.
    pub(super) fn next(&self, coordinator: i32, from: i64) -> Option<Range<i64>> {
        let ranges = &self.by_coordinator.get(&coordinator)?.offsets;
        let range = ranges.get(ranges.partition_point(|range| range.end <= from))?;
        Some(range.start.max(from)..range.end)
    }

    /// Removes the offsets below `end` from a lane.
    pub(super) fn advance(&mut self, coordinator: i32, end: i64) {
        let Some(Lane { offsets, .. }) = self.by_coordinator.get_mut(&coordinator) else { return };
        offsets.retain_mut(|range| {
            range.start = range.start.max(end);
            range.start < range.end
        });
    }

    /// Ends a lane if it is empty, and returns whether it was.
    pub(super) fn end_if_empty(&mut self, coordinator: i32) -> bool {
        self.next(coordinator, i64::MIN).is_none() && self.by_coordinator.remove(&coordinator).is_some()
    }

    /// Returns the offset below which all coordinators have their records.
    pub(super) fn position(&self) -> i64 {
        let starts = self.by_coordinator.values().filter_map(|lane| Some(lane.offsets.front()?.start));
        starts.fold(self.routed_end, i64::min)
    }

    pub(super) fn are_all_lagging(&self) -> bool {
        self.by_coordinator.values().all(|lane| lane.is_lagging)
    }

    pub(super) fn set_all_lagging(&mut self) {
        self.by_coordinator.values_mut().for_each(|lane| lane.is_lagging = true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Routes the odd offsets to the stalled coordinator 1, while coordinator 0 stores the even ones.
    fn stalled(count: i64) -> Lanes {
        let mut lanes = Lanes { routed_end: count, ..Lanes::default() };
        for offset in 0..count {
            lanes.push((offset % 2) as i32, offset..offset + 1);
            lanes.advance(0, offset + 1);
        }
        lanes
    }

    #[test]
    fn stalled_lane_keeps_all_its_records_in_bounded_memory() {
        let mut lanes = stalled(10_000);
        assert!(lanes.end_if_empty(0) && !lanes.end_if_empty(1));
        assert_eq!(lanes.by_coordinator[&1].offsets.len(), RULE_LANE_RANGES_MAX);
        assert!((1..10_000).step_by(2).all(|offset| lanes.next(1, offset).unwrap().start == offset));
        assert_eq!(lanes.position(), 1);
        lanes.advance(1, 9_001);
        assert_eq!(lanes.position(), 9_001);
    }

    #[test]
    fn checkpoint_repeats_only_the_stalled_lane_and_stays_within_the_log() {
        for (unfinished, routed_end, lane) in
            [(0..200, 100, Some(1..100)), (7..50, 50, Some(7..50)), (150..200, 150, None)]
        {
            let lanes = Lanes::restore(stalled(100).checkpoint(), &unfinished);
            assert_eq!((lanes.routed_end, lanes.next(0, 0), lanes.next(1, 0)), (routed_end, None, lane));
        }
    }

    #[test]
    fn checkpoint_keeps_its_format() {
        let checkpoint = Checkpoint { routed_end: 1, starts: vec![(2, 3)] };
        golden::assert_bytes!("rule_checkpoint", [golden::archive(&checkpoint)]);
    }
}
