//! Finds offsets by timestamp, for `ListOffsets`.
//!
//! A search selects a segment by its maximum timestamp, a batch by the time index, and a record by scanning
//! the batch. It considers only visible records: from the log start offset, even if that is inside a batch,
//! up to the caller's bound, which is capped at the flushed offset. It returns the first match, whatever the
//! order of timestamps. A segment's maximum timestamp covers everything *staged*, including deleted records,
//! so it is only an upper bound and is checked against the batches.
//!
//! A search may have to decompress a very large batch or scan a whole segment, so it yields regularly, and a
//! shard runs only one long search at a time. Permits are shared fairly between clients (see
//! [`fair_semaphore`](reactor::resource)). The cost of a search is unknown in advance, so among one
//! client's searches, those that have run the least go first. Dropping the future cancels the search.
//!
//! With `record.validation=header`, a topic accepts records without parsing them. Unparsable records with a
//! valid CRC are therefore not corruption. The search then trusts the header, and reports a record with the
//! batch's maximum timestamp.
//!
//! The data that a search reads and decompresses is not charged to any memory pool, and one request can start
//! a hundred searches. A search therefore holds no data while it waits, and restarts a batch that it had to
//! abandon. Only a few searches start at a time. Batches of several megabytes need the permit that produce
//! validation also uses, so a shard decompresses one of them at a time, and searches in ordinary batches do
//! not wait for that.

use std::rc::Rc;
use std::time::Duration;

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::{FairPermit, FairSemaphore};
use wire::kafka::record_batch::{BatchError, BatchHeader};
use wire::kafka::record_walk::{TimestampSearch, TimestampedOffset};

use crate::error::{ReadError, StorageError};
use crate::limits::{
    LARGE_DECOMPRESSION_BYTES, TIME_SEARCH_BYTES_MAX, TIME_SEARCH_LONG_BYTES, TIME_SEARCH_PREEMPT_BYTES,
    TIME_SEARCH_STEP_BYTES, TIME_SEARCH_TIME_SLICE,
};
use crate::log_state::segment::Segment;
use crate::log_state::tail::LogPosition;
use crate::log_state::{Health, LogCore};
use crate::segments::cold_indexes;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::handle::Log;
use crate::types::{LeaderEpoch, Offset, SegmentId, Timestamp};

/// A record found by a timestamp search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedRecord {
    /// The record's timestamp.
    pub timestamp: Timestamp,
    /// The record's offset.
    pub offset: Offset,
    /// The leader epoch of the record's batch.
    pub epoch: LeaderEpoch,
}

/// See [`Log::offset_for_timestamp`].
pub(crate) async fn first_at_or_after(
    log: &Log,
    timestamp: Timestamp,
    up_to: Offset,
) -> Result<Option<TimestampedRecord>, ReadError> {
    let mut permit = SearchPermit::begin(log).await;
    let mut searched_to = Offset::ZERO;
    while let Some(segment_range) = next_candidate(log, searched_to, timestamp, up_to)? {
        match first_in(log, &segment_range, timestamp, &mut permit).await {
            Ok(None) => searched_to = segment_range.next_offset,
            Ok(found) => return Ok(found),
            // The segment was deleted, truncated or replaced by compaction in the meantime, so select again.
            Err(_) if is_gone(log, &segment_range) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// See [`Log::max_timestamp`].
pub(crate) async fn newest(log: &Log, up_to: Offset) -> Result<Option<TimestampedRecord>, ReadError> {
    let mut permit = SearchPermit::begin(log).await;
    let mut newest: Option<TimestampedRecord> = None;
    let mut tried = Vec::new();
    // This usually runs once, because no other segment's bound exceeds the result.
    while let Some(segment_range) = most_promising(log, up_to, newest, &tried)? {
        tried.push(segment_range.segment_id);
        match newest_in(log, &segment_range, &mut permit).await {
            Ok(found) => {
                let better = found.filter(|found| is_better(newest, found.timestamp, found.offset));
                newest = better.or(newest);
            }
            Err(_) if is_gone(log, &segment_range) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(newest.or_else(|| first_without_timestamp(log, up_to)))
}

/// Returns the first record. If no record has a timestamp, all of them count as having the largest, as in
/// Kafka.
fn first_without_timestamp(log: &Log, up_to: Offset) -> Option<TimestampedRecord> {
    let core = log.cell.core.borrow();
    let any = core.start < up_to.min(core.flushed);
    any.then(|| TimestampedRecord {
        timestamp: Timestamp::NONE,
        offset: core.start,
        epoch: core.epochs.epoch_at(core.start).unwrap_or(LeaderEpoch::NONE),
    })
}

/// Returns whether a record is newer than `newest`, or equally new and at a lower offset.
fn is_better(newest: Option<TimestampedRecord>, timestamp: Timestamp, offset: Offset) -> bool {
    newest.is_none_or(|newest| {
        newest.timestamp < timestamp || (newest.timestamp == timestamp && offset < newest.offset)
    })
}

fn is_gone(log: &Log, segment_range: &VisibleRange) -> bool {
    !log.cell
        .core
        .borrow()
        .contains_position(LogPosition { segment: segment_range.segment_id, position: segment_range.end })
}

/// The visible part of one segment.
struct VisibleRange {
    segment_id: SegmentId,
    /// The offset after the segment.
    next_offset: Offset,
    /// The position at which the visible bytes end.
    end: u64,
    /// The first visible offset.
    start: Offset,
    /// The offset at which visible records end.
    up_to: Offset,
}

impl VisibleRange {
    /// Returns `None` if no part of the segment is visible.
    fn new(core: &LogCore, segment: &Segment, up_to: Offset) -> Option<VisibleRange> {
        let up_to = up_to.min(core.flushed);
        let is_visible = segment.bytes > 0 && segment.id.offset() < up_to && core.start < segment.next_offset;
        let (segment_id, end) = (segment.id, core.flushed_bytes(segment));
        is_visible.then_some(VisibleRange {
            segment_id,
            next_offset: segment.next_offset,
            end,
            start: core.start,
            up_to,
        })
    }

    fn start_in_segment(&self) -> u32 {
        self.start.relative_to(self.segment_id.base).unwrap_or(0)
    }
}

/// Returns the first segment with offsets at or after `searched_to` that may have a record at or after
/// `timestamp`.
fn next_candidate(
    log: &Log,
    searched_to: Offset,
    timestamp: Timestamp,
    up_to: Offset,
) -> Result<Option<VisibleRange>, ReadError> {
    let core = log.cell.core.borrow();
    if core.health == Health::Gone {
        return Err(ReadError::Gone);
    }
    let from = core.segments.partition_point(|segment| segment.next_offset <= searched_to);
    let may_match =
        |segment: &&Segment| segment.max_timestamp.is_some_and(|(largest, _)| largest >= timestamp);
    Ok(core
        .segments
        .range(from..)
        .filter(may_match)
        .find_map(|segment| VisibleRange::new(&core, segment, up_to)))
}

/// Returns the untried segment with the largest maximum timestamp, if it could improve on `newest`.
fn most_promising(
    log: &Log,
    up_to: Offset,
    newest: Option<TimestampedRecord>,
    tried: &[SegmentId],
) -> Result<Option<VisibleRange>, ReadError> {
    let core = log.cell.core.borrow();
    if core.health == Health::Gone {
        return Err(ReadError::Gone);
    }
    let mut best: Option<(Timestamp, VisibleRange)> = None;
    for segment in &core.segments {
        let Some((largest, _)) = segment.max_timestamp else { continue };
        let could_improve = is_better(newest, largest, segment.id.offset().max(core.start))
            && best.as_ref().is_none_or(|(best, _)| *best < largest)
            && !tried.contains(&segment.id);
        if could_improve && let Some(segment_range) = VisibleRange::new(&core, segment, up_to) {
            best = Some((largest, segment_range));
        }
    }
    Ok(best.map(|(_, segment_range)| segment_range))
}

/// The positions at which scans of a segment can start.
struct ScanStarts {
    /// Everything before this position is older than the target time, or deleted.
    by_time: u64,
    by_start: u64,
    /// The position from which the time index may not cover the visible batches.
    unindexed: u64,
    /// The largest visible timestamp according to the index, and the last offset of its batch.
    largest: Option<(Timestamp, Offset)>,
}

/// Looks up the scan positions in a segment's indexes, loading them if the segment is finalized.
async fn scan_starts(
    log: &Log,
    segment_range: &VisibleRange,
    timestamp: Timestamp,
) -> Result<ScanStarts, StorageError> {
    let before = Timestamp(timestamp.0.saturating_sub(1));
    let start = segment_range.start_in_segment();
    let end = segment_range.up_to.relative_to(segment_range.segment_id.base).unwrap_or(u32::MAX);
    let lookup = |offsets: &crate::log_state::offset_index::OffsetIndex,
                  times: &crate::log_state::time_index::TimeIndex| {
        let by_start = offsets.floor(start).0;
        let by_time = times.floor(before).map_or(0, |entry| offsets.floor(entry.relative_offset).0);
        let largest = times.largest_below(end);
        let largest = largest
            .and_then(|at| Some((at.timestamp, segment_range.segment_id.base.absolute(at.relative_offset)?)));
        let unindexed = offsets.floor(end.saturating_sub(1)).0;
        ScanStarts { by_time: by_time.max(by_start), by_start, unindexed, largest }
    };
    {
        let core = log.cell.core.borrow();
        let segment = core.segment(segment_range.segment_id).ok_or(StorageError::Gone)?;
        if let Some(indexes) = &segment.indexes {
            return Ok(lookup(&indexes.offsets, &indexes.times));
        }
    }
    let indexes = cold_indexes::load(log, segment_range.segment_id).await?;
    Ok(lookup(&indexes.offsets, &indexes.times))
}

async fn first_in(
    log: &Log,
    segment_range: &VisibleRange,
    timestamp: Timestamp,
    permit: &mut SearchPermit<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let mut batches =
        Batches::new(log, segment_range, scan_starts(log, segment_range, timestamp).await?.by_time);
    while let Some((position, header)) = batches.next(permit).await? {
        if header.max_timestamp < timestamp.0 || header.last_offset() < segment_range.start.0 {
            continue;
        }
        let from =
            if is_injected(InjectedBug::TimeSearchSkipsBatch) { Offset::ZERO } else { segment_range.start };
        let query = RecordQuery { at_or_after: Some(timestamp), from };
        let found = permit.search(&mut batches.reader, position, &header, query).await?;
        if let Some(found) = found.filter(|found| found.offset >= segment_range.start.0) {
            return Ok((found.offset < segment_range.up_to.0).then(|| record(&header, found)));
        }
    }
    Ok(None)
}

/// Returns the first visible record of a segment that has the largest timestamp.
async fn newest_in(
    log: &Log,
    segment_range: &VisibleRange,
    permit: &mut SearchPermit<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let starts = scan_starts(log, segment_range, Timestamp::NONE).await?;
    let (mut newest, mut from) = (None, starts.by_start);
    if let Some((timestamp, offset)) = starts.largest.filter(|(_, offset)| *offset >= segment_range.start) {
        let indexed = batch_containing(log, segment_range, offset, permit).await?;
        let is_exact = |(_, header): &(u64, BatchHeader)| {
            header.max_timestamp == timestamp.0 && header.base_offset >= segment_range.start.0
        };
        if let Some(known) = indexed.filter(is_exact) {
            (newest, from) = (Some(known), starts.unindexed);
        }
    }
    if is_injected(InjectedBug::MaxTimestampIsStaged) && is_newest_staged(log, segment_range) {
        return Ok(None);
    }
    // The batch that contains the log start offset must be scanned. For the others, the header is enough.
    let mut at_start = None;
    let mut batches = Batches::new(log, segment_range, from);
    while let Some((position, header)) = batches.next(permit).await? {
        let so_far = newest.as_ref().map(|(_, newest): &(u64, BatchHeader)| newest.max_timestamp);
        let so_far = so_far.max(at_start.map(|found: TimestampedRecord| found.timestamp.0));
        if header.last_offset() < segment_range.start.0
            || so_far.is_some_and(|so_far| header.max_timestamp <= so_far)
        {
            continue;
        }
        if header.base_offset >= segment_range.start.0 {
            newest = Some((position, header));
        } else {
            at_start = newest_of_batch(&mut batches.reader, segment_range, position, &header, permit).await?;
        }
    }
    match newest {
        Some((position, header)) => {
            newest_of_batch(&mut batches.reader, segment_range, position, &header, permit).await
        }
        None => Ok(at_start),
    }
}

/// Returns whether the batch with the segment's largest timestamp is not visible yet. Used by an injected
/// bug.
fn is_newest_staged(log: &Log, segment_range: &VisibleRange) -> bool {
    let core = log.cell.core.borrow();
    let largest = core.segment(segment_range.segment_id).and_then(|segment| segment.max_timestamp);
    largest.is_some_and(|(_, offset)| offset >= segment_range.up_to)
}

async fn newest_of_batch(
    reader: &mut SegmentReader<'_>,
    segment_range: &VisibleRange,
    position: u64,
    header: &BatchHeader,
    permit: &mut SearchPermit<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let query = RecordQuery { at_or_after: None, from: segment_range.start };
    let found = permit.search(reader, position, header, query).await?;
    Ok(found.map(|found| record(header, found)))
}

/// Returns the position and header of the batch that contains `offset`.
async fn batch_containing(
    log: &Log,
    segment_range: &VisibleRange,
    offset: Offset,
    permit: &mut SearchPermit<'_>,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    let at = VisibleRange { start: offset, ..*segment_range };
    let mut batches =
        Batches::new(log, segment_range, scan_starts(log, &at, Timestamp::NONE).await?.by_start);
    while let Some((position, header)) = batches.next(permit).await? {
        if header.last_offset() >= offset.0 {
            return Ok(Some((position, header)));
        }
    }
    Ok(None)
}

/// A cursor over the visible batches of a segment.
struct Batches<'a> {
    reader: SegmentReader<'a>,
    position: u64,
    end: u64,
    up_to: Offset,
    expected: Option<i64>,
}

impl<'a> Batches<'a> {
    fn new(log: &'a Log, segment_range: &VisibleRange, position: u64) -> Self {
        let reader = SegmentReader::new(log, segment_range.segment_id, segment_range.end);
        Self { reader, position, end: segment_range.end, up_to: segment_range.up_to, expected: None }
    }

    /// Returns the position and header of the next batch. The batch is validated if it has not been since
    /// startup, which reads all of it.
    async fn next(
        &mut self,
        permit: &mut SearchPermit<'_>,
    ) -> Result<Option<(u64, BatchHeader)>, StorageError> {
        let position = self.position;
        if position >= self.end {
            return Ok(None);
        }
        let size = self.reader.next_header(position, self.expected).await?.size;
        permit.before_batch(&mut self.reader, size).await;
        let header = self.reader.validated_header(position, self.expected).await?;
        self.expected = Some(header.next_offset());
        self.position += header.size as u64;
        Ok((header.base_offset < self.up_to.0).then_some((position, header)))
    }
}

/// The criteria of a search for a record within a batch.
#[derive(Clone, Copy)]
struct RecordQuery {
    /// Find the first record at or after this time. If `None`, find the first record with the largest
    /// timestamp.
    at_or_after: Option<Timestamp>,
    /// Records below this offset are ignored.
    from: Offset,
}

impl RecordQuery {
    fn search<'b>(self, batch: &'b [u8], header: &BatchHeader) -> Result<TimestampSearch<'b>, BatchError> {
        let search = match self.at_or_after {
            Some(timestamp) => {
                TimestampSearch::at_or_after(batch, header, timestamp.0, TIME_SEARCH_BYTES_MAX)
            }
            None => TimestampSearch::largest(batch, header, TIME_SEARCH_BYTES_MAX),
        };
        Ok(search?.from_offset(self.from.0))
    }

    /// Derives the result from the header, for a batch whose records cannot be parsed.
    fn result_from_header(self, header: &BatchHeader) -> Option<TimestampedOffset> {
        let offset = header.base_offset.max(self.from.0);
        let is_visible = offset <= header.last_offset();
        is_visible.then_some(TimestampedOffset { offset, timestamp: header.max_timestamp })
    }
}

/// The kind of permit that a search currently needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// One of several permits for searches that have done little work.
    Short,
    /// The single permit for long searches.
    Long,
    /// The decompression permit, held while the search is in a batch of several megabytes.
    LargeBatch,
}

/// Tracks the work of one search, and holds the permit for its current stage.
struct SearchPermit<'a> {
    log: &'a Log,
    stage: Stage,
    /// The permit for `stage`, if it is held.
    held: Option<FairPermit>,
    /// The total time for which earlier permits were held.
    held_before: Duration,
    done_bytes: usize,
}

impl<'a> SearchPermit<'a> {
    async fn begin(log: &'a Log) -> Self {
        let held = Some(log.store.short_searches.acquire(log.reader).await);
        Self { log, stage: Stage::Short, held, held_before: Duration::ZERO, done_bytes: 0 }
    }

    /// Accounts for a batch of `bytes` that is about to be read, and waits for a permit if necessary.
    async fn before_batch(&mut self, reader: &mut SegmentReader<'_>, bytes: usize) {
        self.done_bytes = self.done_bytes.saturating_add(bytes);
        self.enter(self.stage_at(bytes));
        if self.should_release() {
            self.release();
        }
        if !self.try_acquire() {
            self.wait(reader).await;
        }
        reactor::yield_if_needed().await;
    }

    fn stage_at(&self, batch_bytes: usize) -> Stage {
        if batch_bytes >= LARGE_DECOMPRESSION_BYTES {
            Stage::LargeBatch
        } else if self.done_bytes > TIME_SEARCH_LONG_BYTES {
            Stage::Long
        } else {
            Stage::Short
        }
    }

    fn enter(&mut self, stage: Stage) {
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.release();
        }
    }

    /// Searches the records of one batch.
    async fn search(
        &mut self,
        reader: &mut SegmentReader<'_>,
        position: u64,
        header: &BatchHeader,
        query: RecordQuery,
    ) -> Result<Option<TimestampedOffset>, StorageError> {
        let mut preempt_after_bytes = TIME_SEARCH_PREEMPT_BYTES;
        self.enter(self.stage_at(header.size));
        if !self.try_acquire() {
            self.wait(reader).await;
        }
        loop {
            let batch = reader.batch(position, header).await?;
            let Ok(mut search) = query.search(&batch, header) else {
                return Ok(query.result_from_header(header));
            };
            let mut done_bytes = 0;
            loop {
                match search.advance(TIME_SEARCH_STEP_BYTES) {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => {}
                    Err(_) => return Ok(query.result_from_header(header)),
                }
                done_bytes += TIME_SEARCH_STEP_BYTES;
                self.done_bytes = self.done_bytes.saturating_add(TIME_SEARCH_STEP_BYTES);
                self.enter(self.stage.max(self.stage_at(done_bytes)));
                let is_preempted = done_bytes >= preempt_after_bytes && self.should_release();
                if is_preempted || !self.try_acquire() {
                    break;
                }
                reactor::yield_if_needed().await;
            }
            drop(search);
            drop(batch);
            // Raise the threshold, so that a repeatedly preempted search still finishes the batch.
            preempt_after_bytes = preempt_after_bytes.max(2 * done_bytes);
            self.wait(reader).await;
        }
    }

    /// Returns whether the time slice is used up and other searches are waiting.
    fn should_release(&self) -> bool {
        self.held.as_ref().is_some_and(|permit| permit.should_release(TIME_SEARCH_TIME_SLICE))
    }

    fn release(&mut self) {
        self.held_before += self.held.take().map_or(Duration::ZERO, |permit| permit.held_for());
    }

    fn semaphore(&self) -> &'a Rc<FairSemaphore> {
        let store = &self.log.store;
        match self.stage {
            Stage::Short => &store.short_searches,
            Stage::Long => &store.long_searches,
            Stage::LargeBatch => &store.large_decompression,
        }
    }

    fn try_acquire(&mut self) -> bool {
        if self.held.is_none() {
            self.held = self.semaphore().try_acquire(self.log.reader);
        }
        self.held.is_some()
    }

    /// Waits for a permit, first dropping the reader's buffers and any permit held.
    async fn wait(&mut self, reader: &mut SegmentReader<'_>) {
        reader.release();
        self.release();
        self.held = Some(self.semaphore().reacquire(self.log.reader, self.held_before).await);
    }
}

fn record(header: &BatchHeader, found: TimestampedOffset) -> TimestampedRecord {
    TimestampedRecord {
        timestamp: Timestamp(found.timestamp),
        offset: Offset(found.offset),
        epoch: LeaderEpoch(header.partition_leader_epoch),
    }
}
