//! The state of one segment: its offset range, how much of it is in its file, and when to roll it.
//!
//! A segment is created in memory when a batch is staged, deterministically, so that commit log entries can
//! refer to its id and positions. Its file is created by the first writeback. A rolled segment is *finalized*
//! once its data, final length and index files are durable.
//!
//! Two positions track the file. Writes below `written`, a multiple of the block size, have completed, and
//! bytes below `synced` are durable. `synced` can be inside the block that starts at `written` if that block
//! was written with padding, which happens on roll, on shutdown and for idle partitions. Only `synced` is
//! checkpointed.
//!
//! A segment only grows while it is active, and afterwards only shrinks, by truncation. Bytes seen before an
//! await point are therefore either unchanged or gone after it.

use std::rc::Rc;

use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::record_batch::HEADER_LEN;

use super::batch_range::BatchRange;
use super::index_budget::IndexBudget;
use super::offset_index::{self, IndexedBatch};
use super::open_indexes::OpenIndexes;
use super::recent_writes::RecentWrites;
use super::tail::LogPosition;
use super::time_index;
use crate::limits::{BLOCK, SEGMENT_OPEN_MS_MIN, SEGMENT_ROLL_BYTES_MIN};
use crate::options::LogConfig;
use crate::types::{Offset, Position, SegmentId, Timestamp};

/// The in-memory state of one segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    /// The size of the segment, including staged batches.
    pub(crate) bytes: u64,
    /// The offset after the last batch.
    pub(crate) next_offset: Offset,
    /// The maximum timestamp of the first batch, from which `segment.ms` is measured. It is
    /// [`Timestamp::NONE`] if any batch has no timestamp.
    pub(crate) first_timestamp: Timestamp,
    /// The largest timestamp, and the last offset of the first batch that has it.
    pub(crate) max_timestamp: Option<(Timestamp, Offset)>,
    /// The broker time of the first append since the segment was created or recovered. A segment without
    /// record timestamps rolls by this time.
    pub(crate) opened_at: Timestamp,
    /// The broker time of the last append. A segment without record timestamps expires by this time, as
    /// Kafka's do by their modification time.
    pub(crate) modified_at: Timestamp,
    /// Writes below this position have completed. It is a multiple of the block size.
    pub(crate) written: u64,
    /// Bytes below this position are durable in the file.
    pub(crate) synced: u64,
    /// The bytes preallocated for the file.
    pub(crate) allocated: u64,
    pub(crate) recent_writes: RecentWrites,
    /// The in-memory indexes. They are dropped when the segment is finalized, and are then read from its
    /// index files.
    pub(crate) indexes: Option<Box<OpenIndexes>>,
}

/// A batch that is about to be appended to a segment, with the inputs of the roll decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentAppend {
    pub(crate) bytes: u64,
    pub(crate) last_offset: Offset,
    pub(crate) max_timestamp: Timestamp,
    /// The current broker time.
    pub(crate) now: Timestamp,
    /// The time to record as the segment's modification time.
    pub(crate) stamp: Timestamp,
    /// Whether this batch may trigger a time-based roll.
    pub(crate) allow_time_roll: bool,
}

impl Segment {
    pub(crate) fn new(id: SegmentId) -> Self {
        Self {
            id,
            bytes: 0,
            next_offset: id.offset(),
            first_timestamp: Timestamp::NONE,
            max_timestamp: None,
            opened_at: Timestamp::NONE,
            modified_at: Timestamp::NONE,
            written: 0,
            synced: 0,
            allocated: 0,
            recent_writes: RecentWrites::default(),
            indexes: None,
        }
    }

    /// Returns whether the segment must be rolled before `append`.
    ///
    /// This follows Kafka's `LogSegment.shouldRoll`, using batch timestamps if present and the broker's clock
    /// otherwise. Unlike in Kafka, timestamps trigger a roll only after a minimum time, and a full index only
    /// above a minimum size, because a segment costs three files and a client can trigger both for free.
    pub(crate) fn should_roll(&self, append: &SegmentAppend, config: &LogConfig) -> bool {
        if self.bytes == 0 {
            return false;
        }
        let open_ms = self.open_ms(append.now);
        let age = if self.first_timestamp > Timestamp::NONE {
            append.max_timestamp.saturating_ms_since(self.first_timestamp)
        } else {
            open_ms
        };
        let may_roll = open_ms >= SEGMENT_OPEN_MS_MIN.get() && append.allow_time_roll;
        let aged = age > config.segment_ms && (may_roll || is_injected(InjectedBug::TimestampsRollSegments));
        let full = self.bytes + append.bytes > config.segment_bytes;
        let unindexable =
            IndexedBatch::new(self.id.base, append.last_offset, Position(self.bytes), 0).is_none();
        let indexes_full = self.bytes >= SEGMENT_ROLL_BYTES_MIN.get()
            && self.indexes.as_ref().is_some_and(|indexes| {
                indexes.offsets.len() >= offset_index::capacity(config.segment_index_bytes).max(1)
                    || indexes.times.len() >= time_index::capacity(config.segment_index_bytes).max(1)
            });
        aged || full || unindexable || indexes_full
    }

    /// Returns whether a client request may roll the segment. That requires a minimum size, a minimum age, or
    /// a restart since the last append.
    pub(crate) fn may_roll_on_request(&self, now: Timestamp) -> bool {
        let old = self.opened_at == Timestamp::NONE || self.open_ms(now) >= SEGMENT_OPEN_MS_MIN.get();
        self.bytes > 0 && (old || self.bytes >= SEGMENT_ROLL_BYTES_MIN.get())
    }

    /// Returns the milliseconds since `opened_at`, as an absolute difference because the clock may be set
    /// back.
    fn open_ms(&self, now: Timestamp) -> u64 {
        if self.opened_at > Timestamp::NONE { now.0.abs_diff(self.opened_at.0) } else { 0 }
    }

    /// Returns whether the segment has a batch without a timestamp.
    pub(crate) fn lacks_timestamps(&self) -> bool {
        self.bytes > 0 && self.first_timestamp <= Timestamp::NONE
    }

    /// Returns the timestamp by which the segment expires, or `None` while the age of its batches without
    /// timestamps is unknown.
    pub(crate) fn retention_timestamp(&self) -> Option<Timestamp> {
        let largest = self.max_timestamp.map(|(largest, _)| largest);
        if !self.lacks_timestamps() {
            return largest;
        }
        (self.modified_at > Timestamp::NONE)
            .then(|| largest.map_or(self.modified_at, |largest| largest.max(self.modified_at)))
    }

    /// Returns the bytes that have not been written to the file.
    pub(crate) fn unwritten(&self) -> u64 {
        self.bytes.saturating_sub(self.written.max(self.synced))
    }

    /// Accounts for and indexes an appended batch.
    pub(crate) fn append(&mut self, append: &SegmentAppend, interval_bytes: u32, memory: &Rc<IndexBudget>) {
        let position = Position(self.bytes);
        let batch = IndexedBatch::new(self.id.base, append.last_offset, position, append.bytes as u32);
        // `should_roll` ensures that every batch after the first fits in the index.
        assert!(batch.is_some() || self.bytes == 0);
        if let Some(batch) = batch {
            let indexes = self.indexes.get_or_insert_with(|| Box::new(OpenIndexes::new(Rc::clone(memory))));
            indexes.append(batch, append.max_timestamp, interval_bytes);
        }
        if self.bytes == 0 || append.max_timestamp <= Timestamp::NONE {
            self.first_timestamp = append.max_timestamp;
        }
        if self.opened_at == Timestamp::NONE {
            self.opened_at = append.now;
        }
        self.modified_at = append.stamp;
        if append.max_timestamp > self.max_timestamp.map_or(Timestamp::NONE, |(timestamp, _)| timestamp) {
            self.max_timestamp = Some((append.max_timestamp, append.last_offset));
        }
        self.bytes += append.bytes;
        self.next_offset = Offset(append.last_offset.0 + 1);
        if append.bytes == HEADER_LEN as u64 {
            // Readers have to visit each empty batch.
            self.recent_writes.forget_below(self.bytes);
        }
    }

    /// Returns the batches from `position`, which must start a batch, to the end, if they are all
    /// [recent writes](super::recent_writes). None of them is empty.
    pub(crate) fn recent_batches(&self, position: u64, now: Instant) -> Option<BatchRange> {
        (self.recent_writes.start(now)?..self.bytes).contains(&position).then_some(BatchRange {
            from: position,
            to: self.bytes,
            next_offset: self.next_offset.0,
            starts_empty: false,
            ends_empty: false,
        })
    }

    /// Returns the position of the first byte that is not yet synced to the file.
    pub(crate) fn unsynced_from(&self) -> LogPosition {
        LogPosition { segment: self.id, position: self.synced }
    }

    /// Returns whether all bytes are durable in the file.
    pub(crate) fn is_synced(&self) -> bool {
        self.synced == self.bytes
    }

    /// Returns whether the segment is finalized: synced, with its final length and its index files. Being
    /// fully synced alone is not enough.
    pub(crate) fn is_finalized(&self) -> bool {
        self.is_synced() && self.indexes.is_none()
    }

    /// Truncates the segment to offset `to` at `position`, which must be before its end. It then has to be
    /// finalized again. If it was already finalized, `indexes` supplies the indexes from its files.
    pub(crate) fn truncate(&mut self, to: Offset, position: u64, indexes: impl FnOnce() -> OpenIndexes) {
        assert!(self.id.offset() < to && to < self.next_offset && 0 < position && position < self.bytes);
        (self.bytes, self.next_offset) = (position, to);
        self.synced = self.synced.min(position);
        self.written = self.written.min(position / BLOCK * BLOCK);
        let base = self.id.base;
        let indexes = self.indexes.get_or_insert_with(|| Box::new(indexes()));
        if let Some((timestamp, offset)) = self.max_timestamp
            && let Some(relative) = offset.relative_to(base)
        {
            indexes.times.observe(timestamp, relative);
        }
        indexes.truncate(to.relative_to(base).unwrap_or(u32::MAX), position);
        if self.max_timestamp.is_some_and(|(_, offset)| offset >= to) {
            // The index provides only an upper bound for the remaining batches.
            let remaining = indexes.times.largest();
            self.max_timestamp = remaining.map(|remaining| {
                (remaining.timestamp, Offset(base.0 + i64::from(remaining.relative_offset)))
            });
        }
        indexes.on_roll();
    }

    /// Records that writes up to `written` have completed. The segment may have been truncated since they
    /// started.
    pub(crate) fn advance_written(&mut self, written: u64) {
        let written = written.min(self.bytes / BLOCK * BLOCK);
        assert!(written.is_multiple_of(BLOCK) && written >= self.written);
        self.written = written;
    }

    /// Marks a rolled segment as finalized, once its data and index files are durable.
    pub(crate) fn finalize(&mut self) {
        assert!(self.is_synced());
        self.indexes = None;
        // A partial last block stays as written, since nothing follows it.
        self.written = self.bytes / BLOCK * BLOCK;
    }

    /// Discards all unsynced write progress after a failed sync, so that the data is written again.
    pub(crate) fn reset_written(&mut self) {
        self.written = self.synced / BLOCK * BLOCK;
    }

    /// Records a successful sync of the writes up to `to`. `finalizes` means that it also covered the length
    /// and index files of a segment that ends there. The segment may have been truncated in the meantime.
    pub(crate) fn on_synced(&mut self, to: u64, finalizes: bool) {
        self.advance_synced(to.min(self.bytes));
        if finalizes && to == self.bytes {
            self.finalize();
        }
    }

    /// Records that the bytes up to `synced` are durable.
    pub(crate) fn advance_synced(&mut self, synced: u64) {
        assert!(synced <= self.bytes);
        self.synced = self.synced.max(synced);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENED: i64 = 5_000;
    const LATER: i64 = OPENED + SEGMENT_OPEN_MS_MIN.default_value() as i64;

    fn append(bytes: u64, last_offset: i64, timestamp: i64) -> SegmentAppend {
        SegmentAppend {
            allow_time_roll: true,
            bytes,
            last_offset: Offset(last_offset),
            max_timestamp: Timestamp(timestamp),
            now: Timestamp(LATER),
            stamp: Timestamp(LATER),
        }
    }

    #[test]
    fn truncation_during_finalization_requires_another_finalization() {
        let mut segment = Segment::new(SegmentId::new(0, 0));
        for offset in 0..3 {
            segment.append(&append(100, offset, 0), 0, &Rc::default());
        }
        segment.truncate(Offset(1), 100, || unreachable!("the segment has in-memory indexes"));
        segment.on_synced(300, true);
        assert!(segment.is_synced() && !segment.is_finalized(), "the file still has its old length");
        segment.on_synced(100, true);
        assert!(segment.is_finalized());
    }

    #[test]
    fn segment_rolls_by_size_time_and_offset_unless_empty() {
        let config = LogConfig { segment_bytes: 1000, segment_ms: 100, ..LogConfig::default() };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        assert!(!segment.should_roll(&append(5000, 0, 0), &config), "one batch always fits");
        segment.append(&SegmentAppend { now: Timestamp(OPENED), ..append(900, 0, 50) }, 4096, &Rc::default());
        assert!(!segment.should_roll(&append(100, 1, 150), &config));
        assert!(segment.should_roll(&append(101, 1, 150), &config), "size");
        assert!(segment.should_roll(&append(1, 1, 151), &config), "time");
        let soon = SegmentAppend { now: Timestamp(LATER - 1), ..append(1, 1, i64::MAX) };
        assert!(!segment.should_roll(&soon, &config), "timestamps alone must not trigger a roll");
        assert!(segment.should_roll(&append(1, 1 << 31, 60), &config), "offset");
    }

    #[test]
    fn segment_without_timestamps_rolls_by_broker_time() {
        let config = LogConfig { segment_ms: 20_000, ..LogConfig::default() };
        let at =
            |now: i64, last_offset: i64| SegmentAppend { now: Timestamp(now), ..append(10, last_offset, -1) };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        segment.append(&at(5_000, 0), 4096, &Rc::default());
        segment.append(&at(5_050, 1), 4096, &Rc::default());
        assert!(!segment.should_roll(&at(25_000, 2), &config));
        assert!(segment.should_roll(&at(25_001, 2), &config), "age is measured from the first append");
        let recovered = Segment { opened_at: Timestamp::NONE, ..segment };
        assert!(
            !recovered.should_roll(&at(90_000, 2), &config),
            "recovery resets the roll timer, as in Kafka"
        );
    }

    #[test]
    fn tiny_index_rolls_segment_only_above_minimum_size() {
        let config = LogConfig { segment_index_bytes: 4, index_interval_bytes: 0, ..LogConfig::default() };
        let mut segment = Segment::new(SegmentId::new(0, 0));
        let mut bytes = 0;
        for offset in 0.. {
            let next = append(100_000, offset, 50);
            if segment.should_roll(&next, &config) {
                break;
            }
            segment.append(&next, config.index_interval_bytes, &Rc::default());
            bytes += next.bytes;
        }
        assert!(
            (SEGMENT_ROLL_BYTES_MIN.get()..SEGMENT_ROLL_BYTES_MIN.get() + 100_000).contains(&bytes),
            "{bytes}"
        );
    }

    #[test]
    fn segment_struct_stays_small() {
        assert!(size_of::<Segment>() <= 128, "{}", size_of::<Segment>());
    }
}
