//! The compaction state of a log, and the swap of old segments for a compacted one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use reactor::Instant;

use super::LogCore;
use super::live_records::LiveRecords;
use super::segment::Segment;
use crate::types::{Generation, Offset, SegmentId, Timestamp};

/// The records that must stay in a log. A record that is not needed must never be needed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeededOffsets {
    /// The needed offsets below `end`, in ascending order.
    pub ranges: Vec<Range<i64>>,
    /// The offset from which all records are needed.
    pub end: i64,
}

impl NeededOffsets {
    /// Returns whether any record within `bounds` is needed.
    pub(crate) fn has_any(&self, bounds: Range<i64>) -> bool {
        let next = self.ranges.get(self.ranges.partition_point(|range| range.end <= bounds.start));
        bounds.end > self.end || next.is_some_and(|range| range.start < bounds.end)
    }

    /// Returns the number of offsets in `ranges` that are below `end`.
    pub(crate) fn count_below(&self, end: i64) -> i64 {
        self.ranges.iter().map(|range| (range.end.min(end) - range.start).max(0)).sum()
    }
}

/// The records that compaction by offset retains.
#[derive(Debug)]
pub(crate) enum Needed {
    Offsets(NeededOffsets),
    Live(LiveRecords),
}

impl Needed {
    /// Returns whether any record within `bounds` is needed.
    pub(crate) fn has_any(&self, bounds: Range<i64>) -> bool {
        match self {
            Self::Offsets(offsets) => offsets.has_any(bounds),
            Self::Live(live) => live.has_any(&bounds),
        }
    }
}

/// The progress of the cleaner with a log's [`LiveRecords`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleaningStatus {
    /// No segment is left that is worth rewriting.
    Done,
    /// The cleaner has segments to rewrite.
    InProgress,
    /// The cleaner is disabled, held by a backup or waiting after a failure, or the log has no live records set.
    Postponed,
}

/// The result of the last pass by offset since startup.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Thinned {
    /// The offset at which the pass ended.
    pub(crate) end: Offset,
    /// The number of records that it retained.
    pub(crate) records: i64,
}

/// The compaction state of a log that is or was compacted.
#[derive(Debug, Default)]
pub(crate) struct CleanerState {
    /// The offset up to which passes have run. With compaction by key, no key occurs twice below it.
    pub(crate) cleaned_up_to: Offset,
    /// The time from which all tombstones below `cleaned_up_to` may be removed.
    pub(crate) delete_horizon: Option<Timestamp>,
    /// The segments that a pass may be writing. Their files are created only after a checkpoint lists them.
    pub(crate) pending_outputs: Vec<SegmentId>,
    /// For a replicated log, the offset below which every replica has compacted.
    pub(crate) cleaned_on_all_replicas: Offset,
    /// The highest generation used by a pass since startup.
    pub(crate) generation: Generation,
    /// The number of segment swaps since startup.
    pub(crate) swaps: u64,
    pub(crate) backoff: Option<CompactionBackoff>,
    /// When a consumer last read the log.
    pub(crate) last_read_at: Option<Instant>,
    /// See [`Log::set_needed_offsets`](crate::Log::set_needed_offsets).
    pub(crate) needed: Option<Rc<Needed>>,
    /// The number of offsets that were live in each segment when it was last cleaned, by its base offset.
    pub(crate) retained_offsets: BTreeMap<Offset, u64>,
    pub(crate) thinned: Thinned,
}

/// The backoff after a failed pass. It ends at `until`, or as soon as the log start offset changes, since
/// deleting records is how corruption is removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionBackoff {
    pub(crate) until: Instant,
    pub(crate) start: Offset,
    /// Whether the failure had a cause other than a lack of space or file descriptors.
    pub(crate) is_uncleanable: bool,
}

impl LogCore {
    /// Returns the backoff that currently delays compaction, if any.
    pub(crate) fn compaction_backoff(&self) -> Option<CompactionBackoff> {
        let backoff = self.cleaner.as_ref()?.backoff?;
        (reactor::now() < backoff.until && backoff.start == self.start).then_some(backoff)
    }

    pub(crate) fn cleaner_mut(&mut self) -> &mut CleanerState {
        self.cleaner.get_or_insert_default()
    }

    pub(crate) fn cleaned_up_to(&self) -> Offset {
        self.cleaner.as_ref().map_or(Offset::ZERO, |cleaner| cleaner.cleaned_up_to)
    }

    /// Returns the records to retain, if the log is compacted by offset.
    pub(crate) fn needed(&self) -> Option<&Rc<Needed>> {
        self.cleaner.as_ref()?.needed.as_ref().filter(|_| self.config.compaction.is_none())
    }

    /// Returns the live records, if they decide what the cleaner retains.
    pub(crate) fn live_records(&self) -> Option<&LiveRecords> {
        if let Needed::Live(live) = &**self.needed()? { Some(live) } else { None }
    }

    /// Ends compaction by offset.
    pub(crate) fn forget_needed(&mut self) {
        if let Some(cleaner) = &mut self.cleaner {
            cleaner.needed = None;
        }
    }

    /// See [`CleanerState::swaps`].
    pub(crate) fn swaps(&self) -> u64 {
        self.cleaner.as_ref().map_or(0, |cleaner| cleaner.swaps)
    }

    /// Returns the offset below which expired tombstones may be removed, because no replica has an older
    /// record of their keys.
    pub(crate) fn cleaned_on_all_replicas(&self) -> Offset {
        let reported = self.cleaner.as_ref().map_or(Offset::ZERO, |cleaner| cleaner.cleaned_on_all_replicas);
        self.cleaned_up_to().min(if self.high_watermark.is_some() { reported } else { Offset::MAX })
    }

    /// Returns a generation for a new pass that no file of the log has and no reader can still refer to.
    /// Returns `None` once the roughly one billion generations are used up.
    pub(crate) fn next_compaction_generation(&mut self) -> Option<Generation> {
        let ids = self.segments.iter().map(|segment| &segment.id).chain(&self.pending_deletion);
        let on_disk = ids.map(|id| id.generation).max().unwrap_or_default();
        let cleaner = self.cleaner_mut();
        let next = Generation(on_disk.max(cleaner.generation).max(Generation::COMPACTED).0 + 1);
        cleaner.generation = next.min(Generation::MAX);
        (next < Generation::MAX).then_some(next)
    }

    /// Estimates when unfinalized segments were opened from their record timestamps. The real times are
    /// unknown after recovery, and a restart must not delay compaction.
    pub(crate) fn estimate_open_times(&mut self, now: Timestamp) {
        let first = self.first_unfinalized();
        for segment in
            self.segments.range_mut(first..).filter(|segment| segment.first_timestamp > Timestamp::NONE)
        {
            segment.opened_at = segment.first_timestamp.min(now);
        }
    }

    /// Marks the log as not compacted from `from` onwards, after a truncation.
    pub(super) fn truncate_cleaned(&mut self, from: Offset) {
        if let Some(cleaner) = &mut self.cleaner {
            (cleaner.needed, cleaner.thinned, cleaner.retained_offsets) = Default::default();
            cleaner.cleaned_up_to = cleaner.cleaned_up_to.min(from);
            cleaner.cleaned_on_all_replicas = cleaner.cleaned_on_all_replicas.min(from);
        }
    }

    /// Replaces the segments that cover the offsets of `new`, a finalized segment, and marks them for
    /// deletion.
    pub(crate) fn replace_segments(&mut self, new: Segment) {
        let first = self.segment_index(new.id.offset());
        let end = self.segment_index(new.next_offset);
        assert!(first < end && end <= self.first_unfinalized() && new.is_finalized());
        // The first input segment may have been deleted because the log start offset advanced.
        assert!(
            self.segments[first].id.offset() == new.id.offset()
                || (first == 0 && new.id.offset() < self.start)
        );
        assert!(self.segments[end].id.offset() == new.next_offset && new.next_offset <= self.committed());
        assert!(self.truncation.is_none());
        let cleaner = self.cleaner_mut();
        let index = cleaner.pending_outputs.iter().position(|id| *id == new.id);
        let Some(index) = index else { unreachable!("compaction output is not listed in any checkpoint") };
        cleaner.pending_outputs.remove(index);
        cleaner.swaps += 1;
        // Otherwise, a reader could get an old value from memory and then miss its tombstone in the file.
        self.tail.drop_below(self.segments[end].id);
        self.checkpointed_below = self.checkpointed_below.min(new.id.base);
        self.bytes.add(new.bytes);
        let replaced = std::mem::replace(&mut self.segments[first], new);
        for old in std::iter::once(replaced).chain(self.segments.drain(first + 1..end)) {
            self.bytes.remove(old.bytes);
            self.pending_deletion.push(old.id);
        }
        self.changed = true;
    }
}
