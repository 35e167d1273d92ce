//! What a log knows of its compaction, and the one change that this makes to it: segments give their place to another.

use reactor::Instant;

use super::LogCore;
use super::segment::Segment;
use crate::types::{Generation, Offset, SegmentId, Timestamp};

/// Of a log that is compacted, or was.
#[derive(Debug, Default)]
pub(crate) struct Cleaning {
    /// Below it no key is there twice.
    pub(crate) up_to: Offset,
    /// From then on all tombstones below may go.
    pub(crate) horizon: Option<Timestamp>,
    /// Segments that a pass may be writing. No file of one is made before a checkpoint says so.
    pub(crate) being_made: Vec<SegmentId>,
    /// Of a replicated log: every replica has cleaned below it.
    pub(crate) everywhere: Offset,
    /// The newest that a pass has had in this life.
    pub(crate) generation: Generation,
    /// Counts those that have taken the place of others in this life.
    pub(crate) swaps: u64,
    pub(crate) put_off: Option<PutOff>,
    /// By a consumer, last.
    pub(crate) read_at: Option<Instant>,
}

/// A pass has failed. The next waits for its time, or until the log starts elsewhere: that is how one gets rid of damage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutOff {
    pub(crate) until: Instant,
    pub(crate) start: Offset,
    /// It was no want of space or descriptors.
    pub(crate) is_uncleanable: bool,
}

impl LogCore {
    /// What keeps it from its next pass.
    pub(crate) fn put_off(&self) -> Option<PutOff> {
        let put_off = self.cleaning.as_ref()?.put_off?;
        (reactor::now() < put_off.until && put_off.start == self.start).then_some(put_off)
    }

    pub(crate) fn cleaning_mut(&mut self) -> &mut Cleaning {
        self.cleaning.get_or_insert_default()
    }

    pub(crate) fn cleaned_up_to(&self) -> Offset {
        self.cleaning.as_ref().map_or(Offset::ZERO, |cleaning| cleaning.up_to)
    }

    /// See [`Cleaning::swaps`].
    pub(crate) fn swaps(&self) -> u64 {
        self.cleaning.as_ref().map_or(0, |cleaning| cleaning.swaps)
    }

    /// Tombstones below may go when their time has come: no replica has an older record of their keys.
    pub(crate) fn cleaned_everywhere(&self) -> Offset {
        let told = self.cleaning.as_ref().map_or(Offset::ZERO, |cleaning| cleaning.everywhere);
        self.cleaned_up_to().min(if self.high_watermark.is_some() { told } else { Offset::MAX })
    }

    /// One that no file of the log has, and no reader remembers; none after a thousand million passes.
    pub(crate) fn generation_of_pass(&mut self) -> Option<Generation> {
        let names = self.segments.iter().map(|segment| &segment.id).chain(&self.doomed);
        let on_disk = names.map(|id| id.generation).max().unwrap_or_default();
        let cleaning = self.cleaning_mut();
        let next = Generation(on_disk.max(cleaning.generation).max(Generation::COMPACTED).0 + 1);
        cleaning.generation = next.min(Generation::MAX);
        (next < Generation::MAX).then_some(next)
    }

    /// At a start: nobody knows when the records of unfinished segments came, and a restart must not put their compaction off.
    pub(crate) fn date_by_records(&mut self, now: Timestamp) {
        let first = self.first_unfinished();
        for segment in
            self.segments.range_mut(first..).filter(|segment| segment.first_timestamp > Timestamp::NONE)
        {
            segment.opened = segment.first_timestamp.min(now);
        }
    }

    /// Records from here on are no longer those that were cleaned.
    pub(super) fn forget_cleaned(&mut self, from: Offset) {
        if let Some(cleaning) = &mut self.cleaning {
            cleaning.up_to = cleaning.up_to.min(from);
            cleaning.everywhere = cleaning.everywhere.min(from);
        }
    }

    /// A finished segment takes the place of those that have its offsets, which are doomed.
    pub(crate) fn swap(&mut self, new: Segment) {
        let first = self.segment_index(new.id.offset());
        let behind = self.segment_index(new.next_offset);
        assert!(first < behind && behind <= self.first_unfinished() && new.is_finished());
        // The first of them may have gone, with the log's start.
        assert!(
            self.segments[first].id.offset() == new.id.offset()
                || (first == 0 && new.id.offset() < self.start)
        );
        assert!(self.segments[behind].id.offset() == new.next_offset && new.next_offset <= self.committed());
        assert!(self.cutting.is_none());
        let cleaning = self.cleaning_mut();
        let named = cleaning.being_made.iter().position(|id| *id == new.id);
        let Some(named) = named else { unreachable!("a segment was made that no checkpoint names") };
        cleaning.being_made.remove(named);
        cleaning.swaps += 1;
        // Else a reader could get an old value from memory, and miss its tombstone in a file.
        self.tail.forget_below(self.segments[behind].id);
        self.recorded_below = self.recorded_below.min(new.id.base);
        self.bytes.add(new.bytes);
        let replaced = std::mem::replace(&mut self.segments[first], new);
        for old in std::iter::once(replaced).chain(self.segments.drain(first + 1..behind)) {
            self.bytes.remove(old.bytes);
            self.doomed.push(old.id);
        }
        self.changed = true;
    }
}
