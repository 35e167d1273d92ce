//! Iterates over the records of a batch without retaining them. The broker does this for every batch that it
//! accepts.
//!
//! An uncompressed batch is parsed in place. A compressed batch is decompressed chunk by chunk and never held
//! in full (see [`compression`](super::compression)), so records may span chunks.
//!
//! The walk parses every field of every record. It checks that each record matches its declared size, that
//! the offset deltas are 0, 1, 2, ..., that the record count matches the header, and that no data follows.
//! Any consumer can read a batch that passes.

use super::compression::{Codec, Decompressor};
use super::record_batch::{BatchError, BatchHeader, HEADER_LEN, RecordFault};
use super::record_source::SliceSource;
use super::reserved_headers::{NAME_BYTES_MAX, ReservedHeaders};
use crate::limits::{HEADERS_PER_STEP_MAX, RECORD_WORK_BYTES};

/// The metadata of one record, without its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSummary {
    /// The record's offset delta, which in a produced batch is also its zero-based index.
    pub index: u32,
    /// The timestamp in milliseconds. With `LogAppendTime`, this is the batch's append time.
    pub timestamp: i64,
    /// The length of the key, or `None` for a null key.
    pub key_len: Option<usize>,
    /// The length of the value, or `None` for a tombstone.
    pub value_len: Option<usize>,
    /// The number of headers.
    pub header_count: u32,
    /// The reserved headers among them.
    pub reserved_headers: ReservedHeaders,
}

/// A visitor's decision on whether the walk continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Continue with the next record.
    Next,
    /// Stop without checking the remaining records.
    Stop,
}

/// The fields of a record that are collected while it is being parsed.
#[derive(Default)]
struct RecordFields {
    timestamp_delta: i64,
    offset_delta: i32,
    key_len: Option<usize>,
    value_len: Option<usize>,
    header_count: u32,
    reserved_headers: ReservedHeaders,
}

/// The offset and timestamp of a record found by a timestamp search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The offset in the log.
    pub offset: i64,
    /// The timestamp in milliseconds.
    pub timestamp: i64,
}

/// Calls `visit` for every record of `batch` and returns the decompressed size of the records.
///
/// `header` must have been parsed from `batch`. The records may decompress to at most `output_max` bytes.
/// `gaps` specifies whether offset gaps from compaction are allowed.
pub fn walk(
    batch: &[u8],
    header: &BatchHeader,
    output_max: usize,
    gaps: OffsetGaps,
    mut visit: impl FnMut(&RecordSummary) -> Step,
) -> Result<usize, BatchError> {
    let mut walk = RecordWalker::new(batch, header, output_max, gaps)?;
    loop {
        if let Some(bytes) = walk.advance(usize::MAX, &mut visit)? {
            return Ok(bytes);
        }
    }
}

/// Whether a batch may have gaps in its offsets. Stored batches may, but produced batches may not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetGaps {
    /// The deltas must be 0, 1, 2, ..., as producers must send them.
    Forbidden,
    /// The deltas only need to increase, as after compaction. Overflowing timestamps, which header-only
    /// validation lets through, saturate.
    Allowed,
}

/// An incremental [`walk`] that can pause anywhere, even inside a record. A small batch may decompress to
/// more than a reactor should process at once.
pub struct RecordWalker<'b> {
    header: BatchHeader,
    gaps: OffsetGaps,
    offset_delta_min: i32,
    count: u32,
    records: RecordInput<'b>,
    /// The state of a record that spans several chunks.
    partial: Option<PartialRecord>,
    /// The total size of the completed records.
    bytes: usize,
}

/// The record bytes of a batch, either in place or from a decompressor.
pub(super) enum RecordInput<'b> {
    Slice(&'b [u8]),
    Stream(Decompressor<'b>),
}

impl RecordInput<'_> {
    /// Returns the bytes that are available without decompressing more.
    #[inline]
    pub(super) fn buffered(&self) -> &[u8] {
        match self {
            Self::Slice(rest) => rest,
            Self::Stream(stream) => stream.buffered(),
        }
    }

    /// Discards the first `count` buffered bytes.
    #[inline]
    pub(super) fn consume(&mut self, count: usize) {
        match self {
            Self::Slice(rest) => *rest = &rest[count..],
            Self::Stream(stream) => stream.consume(count),
        }
    }

    /// Runs one decompression step and deducts its extra work from `budget`. Returns `false` at the end of
    /// the input.
    pub(super) fn advance(&mut self, budget: &mut usize) -> Result<bool, BatchError> {
        let Self::Stream(stream) = self else { return Ok(false) };
        let has_more = stream.advance()?;
        stream.charge_work(budget);
        Ok(has_more)
    }
}

impl<'b> RecordWalker<'b> {
    /// Starts at the first record of `batch`. See [`walk`] for the parameters.
    pub fn new(
        batch: &'b [u8],
        header: &BatchHeader,
        output_max: usize,
        gaps: OffsetGaps,
    ) -> Result<Self, BatchError> {
        let records = batch
            .get(HEADER_LEN..header.size)
            .ok_or(BatchError::Truncated { size: header.size, available: batch.len() })?;
        let records = match header.codec()? {
            Codec::None => RecordInput::Slice(records),
            codec => RecordInput::Stream(Decompressor::new(codec, records, output_max)?),
        };
        Ok(Self { header: *header, gaps, offset_delta_min: 0, count: 0, records, partial: None, bytes: 0 })
    }

    /// Processes about `budget` decompressed bytes. Small records and input that yields little output are
    /// charged extra.
    ///
    /// Returns the total size of the records once the walk is complete, and `None` before that.
    pub fn advance(
        &mut self,
        budget: usize,
        visit: &mut impl FnMut(&RecordSummary) -> Step,
    ) -> Result<Option<usize>, BatchError> {
        let mut remaining = budget;
        while self.count < self.record_count() {
            if remaining == 0 {
                return Ok(None);
            }
            let Some((body, len)) = self.next(&mut remaining)? else { continue };
            self.bytes += len;
            if self.accept(&body, visit)? == Step::Stop {
                return Ok(Some(self.bytes));
            }
        }
        while self.records.buffered().is_empty() {
            if !self.records.advance(&mut remaining)? {
                return Ok(Some(self.bytes));
            }
            if remaining == 0 {
                return Ok(None);
            }
        }
        Err(BatchError::TrailingBytes)
    }

    /// Returns the number of bytes decompressed so far.
    pub(crate) fn decompressed_bytes(&self) -> usize {
        if let RecordInput::Stream(stream) = &self.records { stream.produced() } else { 0 }
    }

    /// Returns [`Decompressor::is_portable`] for a completed walk.
    pub(crate) fn is_portable(&self) -> bool {
        if let RecordInput::Stream(stream) = &self.records { stream.is_portable() } else { true }
    }

    fn record_count(&self) -> u32 {
        u32::try_from(self.header.record_count).unwrap_or(0)
    }

    fn fault(&self, fault: RecordFault) -> BatchError {
        BatchError::Record { index: self.count, fault }
    }

    /// Parses the next record and returns it with its size, charging `budget`.
    ///
    /// A fully buffered record is parsed at once, and any other field by field. Returns `None` if more input
    /// is needed or the budget ran out inside the record.
    fn next(&mut self, budget: &mut usize) -> Result<Option<(RecordFields, usize)>, BatchError> {
        let index = self.count;
        let to_error = |fault| BatchError::Record { index, fault };
        if self.partial.is_none() {
            let records = &mut self.records;
            if records.buffered().is_empty() && records.advance(budget)? && records.buffered().is_empty() {
                return Ok(None);
            }
            let mut source = SliceSource::new(records.buffered());
            if let Some(body) = try_parse_record(&mut source).map_err(to_error)? {
                let len = source.position();
                records.consume(len);
                *budget = budget.saturating_sub(len.max(RECORD_WORK_BYTES));
                return Ok(Some((body, len)));
            }
        }
        let partial = self.partial.get_or_insert_default();
        if !partial.advance(&mut self.records, budget, to_error)? {
            return Ok(None);
        }
        Ok(self.partial.take().map(|partial| (partial.body, partial.len)))
    }

    fn accept(
        &mut self,
        body: &RecordFields,
        visit: &mut impl FnMut(&RecordSummary) -> Step,
    ) -> Result<Step, BatchError> {
        let delta = body.offset_delta;
        let expected = match self.gaps {
            OffsetGaps::Forbidden => delta == self.offset_delta_min,
            OffsetGaps::Allowed => delta >= self.offset_delta_min && delta <= self.header.last_offset_delta,
        };
        if !expected {
            return Err(self.fault(RecordFault::OffsetDelta));
        }
        let timestamp = match (self.header.record_timestamp(body.timestamp_delta), self.gaps) {
            (Some(timestamp), _) => timestamp,
            (None, OffsetGaps::Allowed) => self.header.base_timestamp.saturating_add(body.timestamp_delta),
            (None, OffsetGaps::Forbidden) => return Err(self.fault(RecordFault::Timestamp)),
        };
        let shape = RecordSummary {
            index: delta as u32,
            timestamp,
            key_len: body.key_len,
            value_len: body.value_len,
            header_count: body.header_count,
            reserved_headers: body.reserved_headers,
        };
        self.offset_delta_min = delta.saturating_add(1);
        self.count += 1;
        Ok(visit(&shape))
    }
}

fn size_of_record(size: i32) -> Result<usize, RecordFault> {
    usize::try_from(size).map_err(|_| RecordFault::NegativeSize)
}

/// Parses a length-prefixed record. Returns `None` if it is not fully buffered or has too many headers for
/// one step.
#[inline]
fn try_parse_record(source: &mut SliceSource<'_>) -> Result<Option<RecordFields>, RecordFault> {
    let record = source.varint().and_then(size_of_record).and_then(|size| source.take(size));
    let mut inner = match record {
        Ok(record) => SliceSource::new(record),
        Err(RecordFault::Truncated) => return Ok(None),
        Err(fault) => return Err(fault),
    };
    match parse_fields(&mut inner) {
        Ok(Some(_)) if inner.remaining() > 0 => Err(RecordFault::Size),
        // The whole record is present, so running out of bytes means that its size is wrong.
        Err(RecordFault::Truncated) => Err(RecordFault::Size),
        body => body,
    }
}

/// The next field to parse in a partial record.
#[derive(Clone, Copy)]
enum NextField {
    Size,
    UpToKey,
    Value,
    HeaderCount,
    HeaderKey,
    HeaderValue,
}

/// The state of a record that is parsed across several chunks or steps.
struct PartialRecord {
    next: NextField,
    /// The bytes of the previous field that still need to be skipped.
    skip: usize,
    /// The bytes of the record that have not been consumed yet.
    remaining: usize,
    /// The size of the record including its length prefix, once known.
    len: usize,
    remaining_headers: u32,
    body: RecordFields,
}

impl Default for PartialRecord {
    fn default() -> Self {
        Self {
            next: NextField::Size,
            skip: 0,
            remaining: usize::MAX,
            len: 0,
            remaining_headers: 0,
            body: RecordFields::default(),
        }
    }
}

impl PartialRecord {
    /// Parses about `budget` bytes. Returns `true` once the record is complete.
    fn advance(
        &mut self,
        records: &mut RecordInput<'_>,
        budget: &mut usize,
        to_error: impl Fn(RecordFault) -> BatchError,
    ) -> Result<bool, BatchError> {
        while *budget > 0 {
            let available = records.buffered().len().min(self.remaining);
            let consumed = self.skip.min(available);
            if consumed > 0 {
                records.consume(consumed);
                self.skip -= consumed;
                self.remaining -= consumed;
                *budget = budget.saturating_sub(consumed);
                continue;
            }
            let mut source = SliceSource::new(&records.buffered()[..available]);
            let field =
                if self.skip > 0 { Err(RecordFault::Truncated) } else { self.parse_field(&mut source) };
            match field {
                Ok(is_last) => {
                    let consumed = source.position();
                    records.consume(consumed);
                    self.remaining -= consumed;
                    // Charge a fixed cost, because a field or its length is only a few bytes.
                    *budget = budget.saturating_sub(RECORD_WORK_BYTES);
                    if is_last {
                        return Ok(true);
                    }
                }
                Err(RecordFault::Truncated) if available == self.remaining => {
                    return Err(to_error(RecordFault::Size));
                }
                // Retry the field once more input is buffered.
                Err(RecordFault::Truncated) if records.advance(budget)? => {}
                Err(fault) => return Err(to_error(fault)),
            }
        }
        Ok(false)
    }

    /// Parses one field or its length. Returns `true` at the end of the record. A truncated field can be
    /// retried.
    fn parse_field(&mut self, source: &mut SliceSource<'_>) -> Result<bool, RecordFault> {
        self.next = match self.next {
            NextField::Size => {
                let size = size_of_record(source.varint()?)?;
                self.len = source.position() + size;
                self.remaining = self.len;
                NextField::UpToKey
            }
            NextField::UpToKey => {
                source.byte()?; // attributes (unused)
                self.body.timestamp_delta = source.varlong()?;
                self.body.offset_delta = source.varint()?;
                self.body.key_len = self.begin_skip(source)?;
                NextField::Value
            }
            NextField::Value => {
                self.body.value_len = self.begin_skip(source)?;
                NextField::HeaderCount
            }
            NextField::HeaderCount => {
                self.body.header_count =
                    u32::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
                self.remaining_headers = self.body.header_count;
                NextField::HeaderKey
            }
            NextField::HeaderKey if self.remaining_headers == 0 => {
                return if self.remaining > 0 { Err(RecordFault::Size) } else { Ok(true) };
            }
            NextField::HeaderKey => {
                let len = source.clone().nullable_size()?.ok_or(RecordFault::NullHeaderKey)?;
                if len <= NAME_BYTES_MAX {
                    source.varint()?;
                    let kind = ReservedHeaders::of(source.take(len)?);
                    self.body.reserved_headers = self.body.reserved_headers.union(kind);
                } else {
                    self.begin_skip(source)?;
                }
                NextField::HeaderValue
            }
            NextField::HeaderValue => {
                self.begin_skip(source)?;
                self.remaining_headers -= 1;
                NextField::HeaderKey
            }
        };
        Ok(false)
    }

    fn begin_skip(&mut self, source: &mut SliceSource<'_>) -> Result<Option<usize>, RecordFault> {
        let len = source.nullable_size()?;
        self.skip = len.unwrap_or(0);
        if self.skip > self.remaining - source.position() { Err(RecordFault::Size) } else { Ok(len) }
    }
}

/// Parses a record's fields from a source that ends with the record. Returns `None` if it has too many
/// headers for one step.
#[inline]
fn parse_fields(source: &mut SliceSource<'_>) -> Result<Option<RecordFields>, RecordFault> {
    source.byte()?; // attributes (unused)
    let timestamp_delta = source.varlong()?;
    let offset_delta = source.varint()?;
    let key_len = skip_nullable(source)?;
    let value_len = skip_nullable(source)?;
    let header_count = u32::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
    if header_count > HEADERS_PER_STEP_MAX {
        return Ok(None);
    }
    let mut reserved_headers = ReservedHeaders::NONE;
    for _ in 0..header_count {
        let len = source.nullable_size()?.ok_or(RecordFault::NullHeaderKey)?;
        reserved_headers = reserved_headers.union(ReservedHeaders::of(source.take(len)?));
        skip_nullable(source)?;
    }
    Ok(Some(RecordFields {
        timestamp_delta,
        offset_delta,
        key_len,
        value_len,
        header_count,
        reserved_headers,
    }))
}

#[inline]
fn skip_nullable(source: &mut SliceSource<'_>) -> Result<Option<usize>, RecordFault> {
    let len = source.nullable_size()?;
    if let Some(len) = len {
        source.skip(len)?;
    }
    Ok(len)
}

/// Returns the first record of `batch` at or after `timestamp` (in milliseconds), for `ListOffsets`. Returns
/// `None` if all records are earlier.
pub fn find_timestamp(
    batch: &[u8],
    header: &BatchHeader,
    timestamp: i64,
    output_max: usize,
) -> Result<Option<TimestampedOffset>, BatchError> {
    TimestampSearch::at_or_after(batch, header, timestamp, output_max)?.finish()
}

/// Returns the first record with the largest timestamp in `batch`, for `ListOffsets` with timestamp -3
/// (KIP-734).
pub fn find_max_timestamp(
    batch: &[u8],
    header: &BatchHeader,
    output_max: usize,
) -> Result<Option<TimestampedOffset>, BatchError> {
    TimestampSearch::largest(batch, header, output_max)?.finish()
}

/// An incremental search of a batch by timestamp, built on a [`RecordWalker`].
pub struct TimestampSearch<'b> {
    walk: RecordWalker<'b>,
    /// The target timestamp, or `None` to find the largest.
    at_or_after: Option<i64>,
    /// Records below this offset are skipped.
    from: i64,
    found: Option<TimestampedOffset>,
}

impl<'b> TimestampSearch<'b> {
    /// Starts an incremental [`find_timestamp`].
    pub fn at_or_after(
        batch: &'b [u8],
        header: &BatchHeader,
        timestamp: i64,
        output_max: usize,
    ) -> Result<Self, BatchError> {
        let walk = RecordWalker::new(batch, header, output_max, OffsetGaps::Allowed)?;
        Ok(Self { walk, at_or_after: Some(timestamp), from: 0, found: None })
    }

    /// Starts an incremental [`find_max_timestamp`].
    pub fn largest(batch: &'b [u8], header: &BatchHeader, output_max: usize) -> Result<Self, BatchError> {
        let walk = RecordWalker::new(batch, header, output_max, OffsetGaps::Allowed)?;
        Ok(Self { walk, at_or_after: None, from: 0, found: None })
    }

    /// Restricts the search to offsets at or above `from`, because earlier records may have been deleted.
    #[must_use]
    pub fn from_offset(self, from: i64) -> Self {
        Self { from, ..self }
    }

    /// Searches about `budget` decompressed bytes. Returns `Some` with the result once the search is
    /// complete.
    pub fn advance(&mut self, budget: usize) -> Result<Option<Option<TimestampedOffset>>, BatchError> {
        let (header, target, from, found) = (self.walk.header, self.at_or_after, self.from, &mut self.found);
        let finished = self.walk.advance(budget, &mut |record| match target {
            _ if timestamped_offset(&header, record).offset < from => Step::Next,
            Some(timestamp) if record.timestamp >= timestamp => {
                *found = Some(timestamped_offset(&header, record));
                Step::Stop
            }
            Some(_) => Step::Next,
            None => {
                if found.is_none_or(|largest| record.timestamp > largest.timestamp) {
                    *found = Some(timestamped_offset(&header, record));
                }
                Step::Next
            }
        })?;
        Ok(finished.map(|_| self.found))
    }

    fn finish(mut self) -> Result<Option<TimestampedOffset>, BatchError> {
        loop {
            if let Some(found) = self.advance(usize::MAX)? {
                return Ok(found);
            }
        }
    }
}

fn timestamped_offset(header: &BatchHeader, record: &RecordSummary) -> TimestampedOffset {
    TimestampedOffset {
        offset: header.base_offset.saturating_add(i64::from(record.index)),
        timestamp: record.timestamp,
    }
}
