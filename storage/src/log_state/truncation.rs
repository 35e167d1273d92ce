//! Applies a durable [truncation](crate::truncate) to a log's in-memory state.

use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::LogCore;
use super::leader_epochs::LeaderEpochs;
use super::offset_index::OffsetIndex;
use super::open_indexes::OpenIndexes;
use super::segment::Segment;
use super::tail::LogPosition;
use super::time_index::TimeIndex;
use crate::types::{Offset, SegmentBase, SegmentId};

impl LogCore {
    /// Truncates the log to `to`, which is either the log end offset or the base offset of the batch at `at`.
    /// Returns the dirty bytes that no longer need writeback.
    ///
    /// The affected segment is closed there, and the log continues in a segment of the next generation. If
    /// that segment was finalized, `loaded_indexes` holds its indexes; without them, reads scan it until it
    /// is finalized again.
    pub(crate) fn truncate(
        &mut self,
        to: Offset,
        at: LogPosition,
        loaded_indexes: Option<(OffsetIndex, TimeIndex)>,
    ) -> u64 {
        assert!(self.start_staged <= to && to <= self.end && self.flushed == self.end);
        self.epochs.truncate_end(to);
        self.changed = true;
        if to == self.end {
            return 0;
        }
        let next = self.next_generation(to);
        self.remove_segments_from(
            self.segments.partition_point(|segment| LogPosition { segment: segment.id, position: 0 } < at),
        );
        if at.position > 0 {
            let memory = Rc::clone(&self.index_memory);
            let segment = self.active_mut();
            assert!(segment.id == at.segment);
            let removed_bytes = segment.bytes - at.position;
            segment.truncate(to, at.position, || {
                let (offsets, times) = loaded_indexes.unwrap_or_default();
                OpenIndexes::from_files(offsets, times, memory)
            });
            self.bytes.remove(removed_bytes);
        }
        self.tail.truncate(at);
        self.producers.truncate(to);
        self.transactions.iter_mut().for_each(|transactions| transactions.truncate(to));
        self.truncate_cleaned(to);
        self.high_watermark = self.high_watermark.map(|before| before.min(to));
        self.continue_in(next, at.segment.base);
        self.trim_flagged();
        self.remove_segments_below_start()
    }

    /// Empties the log and restarts it at `start`, which may be above or below its current records. The
    /// latest marked epoch is kept.
    pub(crate) fn truncate_fully_and_start_at(&mut self, start: Offset) {
        assert!(start >= Offset::ZERO && self.flushed == self.end);
        let next = self.next_generation(start);
        self.remove_segments_from(0);
        self.tail.clear();
        self.epochs = LeaderEpochs::new();
        self.producers.clear();
        self.transactions.iter_mut().for_each(|transactions| transactions.truncate(Offset::ZERO));
        self.truncate_cleaned(Offset::ZERO);
        self.flagged = None;
        (self.start, self.start_staged) = (start, start);
        self.high_watermark = self.high_watermark.map(|_| start);
        self.continue_in(next, next.base);
        assert!(self.bytes.get() == 0);
    }

    /// Returns the id of the segment that follows a truncation. The active segment always has the latest
    /// truncation generation, because compaction never replaces it.
    fn next_generation(&self, base: Offset) -> SegmentId {
        let step = u32::from(!is_injected(InjectedBug::GenerationNotBumped));
        SegmentId::new(base.0, self.active().id.generation.0 + step)
    }

    /// Removes the segments from `index` onwards.
    fn remove_segments_from(&mut self, index: usize) {
        for removed in self.segments.drain(index..) {
            self.bytes.remove(removed.bytes);
            self.pending_deletion.push(removed.id);
        }
    }

    /// Continues the log in the new segment `next` after a truncation, and invalidates cached state for the
    /// segments from `changed` onwards.
    fn continue_in(&mut self, next: SegmentId, changed: SegmentBase) {
        assert!(self.segments.back().is_none_or(|last| last.id < next && last.next_offset == next.offset()));
        self.segments.push_back(Segment::new(next));
        for below in [&self.synced_below, &self.finalized_below] {
            below.set(below.get().min(changed));
        }
        self.checkpointed_below = self.checkpointed_below.min(changed);
        (self.end, self.flushed, self.flushed_position) = (next.offset(), next.offset(), self.end_position());
        self.changed = true;
        self.carried = false;
    }
}
