//! Streams the records of a stored batch in parts.
//!
//! This is for callers that need keys or copy records, but must not buffer a whole record or stall the core.
//! Values and headers are not parsed, because the batch was [validated](super::record_validation) when it was
//! produced.

use super::compression::{Codec, Decompressor};
use super::record_batch::{BatchError, BatchHeader, HEADER_LEN, RecordFault};
use super::record_source::SliceSource;
use super::record_walk::RecordInput;
use crate::limits::RECORD_WORK_BYTES;

/// The fields of a record that precede its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordPrefix {
    /// The record's attributes, which are currently unused.
    pub attributes: u8,
    /// The timestamp relative to the batch's base timestamp, in milliseconds.
    pub timestamp_delta: i64,
    /// The offset relative to the batch's base offset.
    pub offset_delta: i32,
    /// The length of the key, or `None` for a null key.
    pub key_len: Option<usize>,
    /// The length of the record from the start of the key.
    pub rest_len: usize,
}

/// A part of a record. A record is delivered either as `Whole`, or as the other variants in declaration
/// order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    /// A complete record. Most records are small enough to be delivered this way.
    Whole {
        /// The fields before the key.
        head: RecordPrefix,
        /// The encoded record. The key starts `head.rest_len` bytes before the end.
        bytes: &'a [u8],
        /// Whether the value is null.
        is_null: bool,
    },
    /// The fields before the key, delivered once.
    Head(RecordPrefix),
    /// The next non-empty chunk of the key.
    Key(&'a [u8]),
    /// The start of the value, delivered once after the key is complete.
    Value {
        /// Whether the value is null, which makes a keyed record a tombstone.
        is_null: bool,
    },
    /// The next encoded chunk after the key: the value's length, the value and the headers.
    Rest(&'a [u8]),
}

#[derive(Clone, Copy)]
enum ParseState {
    Head,
    Key { remaining: usize, rest: usize },
    Value { rest: usize },
    Rest { remaining: usize },
}

/// An incremental parser that delivers a batch's records as [`Part`]s.
pub struct RecordParts<'b> {
    records: RecordInput<'b>,
    next: ParseState,
    /// The number of records completed, out of `total`.
    count: u32,
    total: u32,
    /// The valid range for the next offset delta.
    deltas: std::ops::RangeInclusive<i64>,
    processed: usize,
}

impl<'b> RecordParts<'b> {
    /// Starts at the first record of `batch`, whose records may decompress to at most `output_max` bytes. The
    /// CRC is not checked.
    pub fn new(batch: &'b [u8], header: &BatchHeader, output_max: usize) -> Result<Self, BatchError> {
        let records = batch
            .get(HEADER_LEN..header.size)
            .ok_or(BatchError::Truncated { size: header.size, available: batch.len() })?;
        let records = match header.codec()? {
            Codec::None => RecordInput::Slice(records),
            codec => RecordInput::Stream(Decompressor::new(codec, records, output_max)?),
        };
        let total = u32::try_from(header.record_count).unwrap_or(0);
        let deltas = 0..=i64::from(header.last_offset_delta);
        Ok(Self { records, next: ParseState::Head, count: 0, total, deltas, processed: 0 })
    }

    /// Returns the decompressed record bytes processed so far.
    #[must_use]
    pub fn processed_bytes(&self) -> usize {
        self.processed
    }

    /// Processes about `budget` decompressed bytes, charged as in a
    /// [`RecordWalker`](super::record_walk::RecordWalker). Returns `true` at the end of the batch.
    #[inline]
    pub fn advance(&mut self, budget: usize, mut visit: impl FnMut(Part<'_>)) -> Result<bool, BatchError> {
        let mut remaining = budget;
        while remaining > 0 {
            if self.count == self.total {
                if !self.records.buffered().is_empty() {
                    return Err(BatchError::TrailingBytes);
                }
                if !self.records.advance(&mut remaining)? {
                    return Ok(true);
                }
                continue;
            }
            match self.next_part(remaining, &mut visit) {
                Ok(bytes) => {
                    self.records.consume(bytes);
                    self.processed += bytes;
                    remaining = remaining.saturating_sub(bytes.max(RECORD_WORK_BYTES));
                }
                Err(RecordFault::Truncated) if self.records.advance(&mut remaining)? => {}
                Err(fault) => return Err(BatchError::Record { index: self.count, fault }),
            }
        }
        Ok(false)
    }

    /// Delivers the next part and returns the bytes consumed. If the input is truncated, the state is
    /// unchanged.
    #[inline]
    fn next_part(&mut self, budget: usize, visit: &mut impl FnMut(Part<'_>)) -> Result<usize, RecordFault> {
        let ready = self.records.buffered();
        let chunk = |remaining: usize| {
            ready.get(..remaining.min(budget).min(ready.len()).max(1)).ok_or(RecordFault::Truncated)
        };
        let key_state = |remaining, rest| {
            if remaining == 0 { ParseState::Value { rest } } else { ParseState::Key { remaining, rest } }
        };
        let (bytes, next) = match self.next {
            ParseState::Head => {
                let (head, bytes) = parse_prefix(ready)?;
                let delta = i64::from(head.offset_delta);
                if !self.deltas.contains(&delta) {
                    return Err(RecordFault::OffsetDelta);
                }
                self.deltas = delta + 1..=*self.deltas.end();
                let key_len = head.key_len.unwrap_or(0);
                let len = bytes + head.rest_len;
                if let Some(whole) = ready.get(..len).filter(|_| len <= budget) {
                    let is_null = is_value_null(&whole[bytes + key_len..], head.rest_len - key_len);
                    let is_null = is_null.map_err(|fault| {
                        if fault == RecordFault::Truncated { RecordFault::Size } else { fault }
                    })?;
                    visit(Part::Whole { head, bytes: whole, is_null });
                    self.count += 1;
                    return Ok(len);
                }
                visit(Part::Head(head));
                (bytes, key_state(key_len, head.rest_len - key_len))
            }
            ParseState::Key { remaining, rest } => {
                let chunk = chunk(remaining)?;
                visit(Part::Key(chunk));
                (chunk.len(), key_state(remaining - chunk.len(), rest))
            }
            ParseState::Value { rest } => {
                visit(Part::Value { is_null: is_value_null(ready, rest)? });
                (0, ParseState::Rest { remaining: rest })
            }
            ParseState::Rest { remaining } => {
                let chunk = chunk(remaining)?;
                visit(Part::Rest(chunk));
                let remaining = remaining - chunk.len();
                self.count += u32::from(remaining == 0);
                (chunk.len(), if remaining == 0 { ParseState::Head } else { ParseState::Rest { remaining } })
            }
        };
        self.next = next;
        Ok(bytes)
    }
}

/// Parses the prefix of the record at the start of `bytes`. Also returns its encoded length.
#[inline(always)]
#[allow(clippy::inline_always, reason = "returning the result took a sixth of a compaction pass")]
fn parse_prefix(bytes: &[u8]) -> Result<(RecordPrefix, usize), RecordFault> {
    let mut source = SliceSource::new(bytes);
    let size = usize::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
    let begin = source.position();
    let (attributes, timestamp_delta, offset_delta) = (source.byte()?, source.varlong()?, source.varint()?);
    let key_len = source.nullable_size()?;
    let rest_len = size.checked_sub(source.position() - begin).filter(|rest| *rest > key_len.unwrap_or(0));
    let rest_len = rest_len.ok_or(RecordFault::Size)?;
    Ok((RecordPrefix { attributes, timestamp_delta, offset_delta, key_len, rest_len }, source.position()))
}

/// Returns `true` if the value at the start of `bytes` is null. `remaining` is the rest of the record's
/// length.
#[inline]
fn is_value_null(bytes: &[u8], remaining: usize) -> Result<bool, RecordFault> {
    let mut source = SliceSource::new(bytes);
    let len = source.nullable_size()?;
    // At least the header count must follow the value.
    if source.position() + len.unwrap_or(0) >= remaining { Err(RecordFault::Size) } else { Ok(len.is_none()) }
}
