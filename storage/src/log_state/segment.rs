//! One segment of a log: its span, how much of it its file holds, and when the next one begins.
//!
//! A segment begins as a decision in memory: at stage time, deterministically, so that the commit log's entries can
//! name it and its positions. Its file comes with the first writeback. `written` and `safe` say how far the file is:
//! below `written` (a multiple of the block) writes have completed, below `safe` they are synced, and `safe` may lie
//! inside the block at `written` when that block was written padded (at roll, at shutdown, or for a partition that has
//! gone quiet). Only `safe` goes into the checkpoint.
//!
//! A segment only grows until it ends, and only shrinks afterwards, when its log is cut in it. So who looked at it before an await
//! finds the same bytes afterwards, or fewer.

use std::rc::Rc;

use reactor::planted::{Planted, planted};

use super::index_budget::IndexBudget;
use super::offset_index::{self, IndexedBatch};
use super::open_indexes::OpenIndexes;
use super::tail::Place;
use super::time_index;
use crate::limits::{BLOCK, SEGMENT_ENDED_FROM_BYTES, SEGMENT_OPEN_MS_MIN};
use crate::options::LogConfig;
use crate::types::{Offset, Position, SegmentId, Timestamp};

/// One segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    /// Bytes staged.
    pub(crate) bytes: u64,
    /// Offset after the last batch.
    pub(crate) next_offset: Offset,
    /// Largest timestamp of the first batch: from it `segment.ms` counts. None when any batch has none.
    pub(crate) first_timestamp: Timestamp,
    /// Largest timestamp and the last offset of the batch that brought it.
    pub(crate) largest: Option<(Timestamp, Offset)>,
    /// By the broker's clock: the first append since the segment began or was recovered, and the last. A segment
    /// with records that have no timestamps rolls by the one and ages by the other, as Kafka's do by their files' times.
    pub(crate) opened: Timestamp,
    pub(crate) touched: Timestamp,
    /// Writes below are complete; a multiple of the block.
    pub(crate) written: u64,
    /// Bytes below are durable in the file.
    pub(crate) safe: u64,
    /// Bytes of space reserved for the file.
    pub(crate) allocated: u64,
    /// Until the segment is finished: afterwards they are in files.
    pub(crate) indexes: Option<Box<OpenIndexes>>,
}

/// A batch about to be appended, as the rules of rolling see it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) bytes: u64,
    pub(crate) last_offset: Offset,
    pub(crate) max_timestamp: Timestamp,
    /// The broker's clock.
    pub(crate) now: Timestamp,
    /// What a batch without timestamps is dated with.
    pub(crate) to_date: Timestamp,
    /// It may end a segment for its age.
    pub(crate) may_age: bool,
}

impl Segment {
    pub(crate) fn new(id: SegmentId) -> Self {
        Self {
            id,
            bytes: 0,
            next_offset: id.offset(),
            first_timestamp: Timestamp::NONE,
            largest: None,
            opened: Timestamp::NONE,
            touched: Timestamp::NONE,
            written: 0,
            safe: 0,
            allocated: 0,
            indexes: None,
        }
    }

    /// Whether `arrival` must begin another segment; Kafka's conditions (`LogSegment.shouldRoll`), by the batches'
    /// timestamps where they have them, else by the broker's clock. A segment costs three files, and timestamps cost a
    /// client nothing: so by them, and by a small index, one ends only after some time or bytes.
    pub(crate) fn must_roll(&self, arrival: &Arrival, config: &LogConfig) -> bool {
        if self.bytes == 0 {
            return false;
        }
        let open_ms = self.open_ms(arrival.now);
        let age = if self.first_timestamp > Timestamp::NONE {
            arrival.max_timestamp.saturating_ms_since(self.first_timestamp)
        } else {
            open_ms
        };
        let open = open_ms >= SEGMENT_OPEN_MS_MIN.get() && arrival.may_age;
        let aged = age > config.segment_ms && (open || planted(Planted::TimestampsMakeSegments));
        let full = self.bytes + arrival.bytes > config.segment_bytes;
        let unindexable =
            IndexedBatch::new(self.id.base, arrival.last_offset, Position(self.bytes), 0).is_none();
        let indexes_full = self.bytes >= SEGMENT_ENDED_FROM_BYTES.get()
            && self.indexes.as_ref().is_some_and(|indexes| {
                indexes.offsets.len() >= offset_index::capacity(config.segment_index_bytes).max(1)
                    || indexes.times.len() >= time_index::capacity(config.segment_index_bytes).max(1)
            });
        aged || full || unindexable || indexes_full
    }

    /// Whether the wish of a client may end the segment: it was paid for, with bytes, with time or with a restart.
    pub(crate) fn may_end(&self, now: Timestamp) -> bool {
        let old = self.opened == Timestamp::NONE || self.open_ms(now) >= SEGMENT_OPEN_MS_MIN.get();
        self.bytes > 0 && (old || self.bytes >= SEGMENT_ENDED_FROM_BYTES.get())
    }

    /// Milliseconds by the broker's clock since the first append, or the first one after recovery. That clock may be set back.
    fn open_ms(&self, now: Timestamp) -> u64 {
        if self.opened > Timestamp::NONE { now.0.abs_diff(self.opened.0) } else { 0 }
    }

    /// Whether it has a batch without timestamps.
    pub(crate) fn has_undated(&self) -> bool {
        self.bytes > 0 && self.first_timestamp <= Timestamp::NONE
    }

    /// The time by which it gets old; none while that of its undated records is not known.
    pub(crate) fn newest(&self) -> Option<Timestamp> {
        let largest = self.largest.map(|(largest, _)| largest);
        if !self.has_undated() {
            return largest;
        }
        (self.touched > Timestamp::NONE)
            .then(|| largest.map_or(self.touched, |largest| largest.max(self.touched)))
    }

    /// Bytes that no write to the file has taken.
    pub(crate) fn unwritten(&self) -> u64 {
        self.bytes.saturating_sub(self.written.max(self.safe))
    }

    /// Counts and indexes a batch at the end.
    pub(crate) fn append(&mut self, arrival: &Arrival, interval_bytes: u32, memory: &Rc<IndexBudget>) {
        let position = Position(self.bytes);
        let batch = IndexedBatch::new(self.id.base, arrival.last_offset, position, arrival.bytes as u32);
        // A batch that opens a segment fits its index, and any other was asked about with `must_roll`.
        assert!(batch.is_some() || self.bytes == 0);
        if let Some(batch) = batch {
            let indexes = self.indexes.get_or_insert_with(|| Box::new(OpenIndexes::new(Rc::clone(memory))));
            indexes.append(batch, arrival.max_timestamp, interval_bytes);
        }
        if self.bytes == 0 || arrival.max_timestamp <= Timestamp::NONE {
            self.first_timestamp = arrival.max_timestamp;
        }
        if self.opened == Timestamp::NONE {
            self.opened = arrival.now;
        }
        self.touched = arrival.to_date;
        if arrival.max_timestamp > self.largest.map_or(Timestamp::NONE, |(timestamp, _)| timestamp) {
            self.largest = Some((arrival.max_timestamp, arrival.last_offset));
        }
        self.bytes += arrival.bytes;
        self.next_offset = Offset(arrival.last_offset.0 + 1);
    }

    /// Where the bytes begin that are only in the ring and in memory.
    pub(crate) fn unsafe_from(&self) -> Place {
        Place { segment: self.id, position: self.safe }
    }

    /// All bytes are durable in the file.
    pub(crate) fn is_safe(&self) -> bool {
        self.safe == self.bytes
    }

    /// A segment that has ended has its index files too, and its exact length. One that was written whole before is not that far.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_safe() && self.indexes.is_none()
    }

    /// Ends it below an offset, at a position before its end. It is to be finished anew, with the `indexes` that are in its files if it
    /// was finished before.
    pub(crate) fn shorten(&mut self, to: Offset, position: u64, indexes: impl FnOnce() -> OpenIndexes) {
        assert!(self.id.offset() < to && to < self.next_offset && 0 < position && position < self.bytes);
        (self.bytes, self.next_offset) = (position, to);
        self.safe = self.safe.min(position);
        self.written = self.written.min(position / BLOCK * BLOCK);
        let base = self.id.base;
        let indexes = self.indexes.get_or_insert_with(|| Box::new(indexes()));
        if let Some((timestamp, offset)) = self.largest
            && let Some(relative) = offset.relative_to(base)
        {
            indexes.times.observe(timestamp, relative);
        }
        indexes.truncate(to.relative_to(base).unwrap_or(u32::MAX), position);
        if self.largest.is_some_and(|(_, offset)| offset >= to) {
            // As the index has it: a bound.
            let left = indexes.times.largest();
            self.largest =
                left.map(|left| (left.timestamp, Offset(base.0 + i64::from(left.relative_offset))));
        }
        indexes.end();
    }

    /// Notes that writes up to `written` are complete. It may have been shortened since they began.
    pub(crate) fn advance_written(&mut self, written: u64) {
        let written = written.min(self.bytes / BLOCK * BLOCK);
        assert!(written.is_multiple_of(BLOCK) && written >= self.written);
        self.written = written;
    }

    /// The segment has ended, and all of it and its index files are durable.
    pub(crate) fn finish(&mut self) {
        assert!(self.is_safe());
        self.indexes = None;
        // A partial last block stays as it was written; nothing is behind it.
        self.written = self.bytes / BLOCK * BLOCK;
    }

    /// A sync of what was written has failed: nothing of it is believed, all of it is written again.
    pub(crate) fn write_again(&mut self) {
        self.written = self.safe / BLOCK * BLOCK;
    }

    /// Notes that a sync has made durable what was written up to `to`; `finishes` if that was with the length and the indexes of a segment
    /// that ends there. It may have been shortened since.
    pub(crate) fn note_synced(&mut self, to: u64, finishes: bool) {
        self.advance_safe(to.min(self.bytes));
        if finishes && to == self.bytes {
            self.finish();
        }
    }

    /// Notes that bytes up to `safe` are durable.
    pub(crate) fn advance_safe(&mut self, safe: u64) {
        assert!(safe <= self.bytes);
        self.safe = self.safe.max(safe);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENED: i64 = 5_000;
    const LATER: i64 = OPENED + SEGMENT_OPEN_MS_MIN.usual() as i64;

    fn arrival(bytes: u64, last_offset: i64, timestamp: i64) -> Arrival {
        Arrival {
            may_age: true,
            bytes,
            last_offset: Offset(last_offset),
            max_timestamp: Timestamp(timestamp),
            now: Timestamp(LATER),
            to_date: Timestamp(LATER),
        }
    }

    #[test]
    fn a_segment_that_is_cut_while_it_is_being_finished_is_finished_once_more() {
        let mut segment = Segment::new(SegmentId::new(0, 0));
        for offset in 0..3 {
            segment.append(&arrival(100, offset, 0), 0, &Rc::default());
        }
        segment.shorten(Offset(1), 100, || unreachable!("it has its indexes"));
        segment.note_synced(300, true);
        assert!(segment.is_safe() && !segment.is_finished(), "its file has the length of before");
        segment.note_synced(100, true);
        assert!(segment.is_finished());
    }

    #[test]
    fn a_segment_rolls_by_size_time_and_offset_but_never_when_empty() {
        let config = LogConfig { segment_bytes: 1000, segment_ms: 100, ..LogConfig::default() };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        assert!(!segment.must_roll(&arrival(5000, 0, 0), &config), "one batch always fits");
        segment.append(&Arrival { now: Timestamp(OPENED), ..arrival(900, 0, 50) }, 4096, &Rc::default());
        assert!(!segment.must_roll(&arrival(100, 1, 150), &config));
        assert!(segment.must_roll(&arrival(101, 1, 150), &config), "size");
        assert!(segment.must_roll(&arrival(1, 1, 151), &config), "time");
        let soon = Arrival { now: Timestamp(LATER - 1), ..arrival(1, 1, i64::MAX) };
        assert!(!segment.must_roll(&soon, &config), "timestamps alone do not make segments");
        assert!(segment.must_roll(&arrival(1, 1 << 31, 60), &config), "offset");
    }

    #[test]
    fn a_segment_without_timestamps_rolls_by_the_brokers_clock() {
        let config = LogConfig { segment_ms: 20_000, ..LogConfig::default() };
        let at = |now: i64, last_offset: i64| Arrival { now: Timestamp(now), ..arrival(10, last_offset, -1) };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        segment.append(&at(5_000, 0), 4096, &Rc::default());
        segment.append(&at(5_050, 1), 4096, &Rc::default());
        assert!(!segment.must_roll(&at(25_000, 2), &config));
        assert!(segment.must_roll(&at(25_001, 2), &config), "counted from the first append");
        let recovered = Segment { opened: Timestamp::NONE, ..segment };
        assert!(
            !recovered.must_roll(&at(90_000, 2), &config),
            "a recovered segment begins anew, as in Kafka"
        );
    }

    #[test]
    fn a_tiny_index_ends_a_segment_only_when_it_has_bytes_enough() {
        let config = LogConfig { segment_index_bytes: 4, index_interval_bytes: 0, ..LogConfig::default() };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        let mut bytes = 0;
        for offset in 0.. {
            let next = arrival(100_000, offset, 50);
            if segment.must_roll(&next, &config) {
                break;
            }
            segment.append(&next, config.index_interval_bytes, &Rc::default());
            bytes += next.bytes;
        }
        assert!(
            (SEGMENT_ENDED_FROM_BYTES.get()..SEGMENT_ENDED_FROM_BYTES.get() + 100_000).contains(&bytes),
            "{bytes}"
        );
    }

    #[test]
    fn the_struct_of_a_segment_stays_small() {
        assert!(size_of::<Segment>() <= 128, "{}", size_of::<Segment>());
    }
}
