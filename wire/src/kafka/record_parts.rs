//! The records of a stored batch, part by part: for who wants their keys, or copies some of them, and may hold neither a whole record nor
//! the core for long.
//!
//! Nothing behind the length of a value is looked into: the batch was [validated](super::record_validation) when it came.

use super::compression::{Codec, Decompressor};
use super::record_batch::{BatchError, BatchHeader, HEADER_LEN, RecordFault};
use super::record_source::SliceSource;
use super::record_walk::Records;
use crate::limits::RECORD_WORK_BYTES;

/// What stands before a record's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Head {
    /// The record's own; none are defined.
    pub attributes: u8,
    /// Milliseconds from the batch's base timestamp.
    pub timestamp_delta: i64,
    /// From the batch's base offset.
    pub offset_delta: i32,
    /// Bytes of the key, `None` without one.
    pub key_len: Option<usize>,
    /// Bytes of the record from its key on.
    pub rest_len: usize,
}

/// A part of a record. Each record comes whole, or gives the others in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    /// All of a record that is short and at hand, as most are.
    Whole {
        /// Its head.
        head: Head,
        /// Its bytes, of which the last `head.rest_len` begin with the key.
        bytes: &'a [u8],
        /// There is no value.
        is_null: bool,
    },
    /// Once.
    Head(Head),
    /// The next bytes of the key; never none.
    Key(&'a [u8]),
    /// Once, when the key is whole.
    Value {
        /// There is no value: with a key that is a tombstone.
        is_null: bool,
    },
    /// The next bytes of what follows the key, as they are encoded: the value with its length, and the headers.
    Rest(&'a [u8]),
}

#[derive(Clone, Copy)]
enum Next {
    Head,
    Key { left: usize, rest: usize },
    Value { rest: usize },
    Rest { left: usize },
}

/// See the module.
pub struct RecordParts<'b> {
    records: Records<'b>,
    next: Next,
    /// Records that are whole, and how many there are.
    count: u32,
    total: u32,
    /// What the next offset delta may be.
    deltas: std::ops::RangeInclusive<i64>,
    passed: usize,
}

impl<'b> RecordParts<'b> {
    /// At the first record of `batch`, whose records may decompress to `output_max` bytes. The CRC is not checked.
    pub fn new(batch: &'b [u8], header: &BatchHeader, output_max: usize) -> Result<Self, BatchError> {
        let records = batch
            .get(HEADER_LEN..header.size)
            .ok_or(BatchError::Truncated { size: header.size, have: batch.len() })?;
        let records = match header.codec()? {
            Codec::None => Records::Slice(records),
            codec => Records::Stream(Decompressor::new(codec, records, output_max)?),
        };
        let total = u32::try_from(header.record_count).unwrap_or(0);
        let deltas = 0..=i64::from(header.last_offset_delta);
        Ok(Self { records, next: Next::Head, count: 0, total, deltas, passed: 0 })
    }

    /// Bytes of records that were gone through, decompressed.
    #[must_use]
    pub fn passed_bytes(&self) -> usize {
        self.passed
    }

    /// Goes on by about `most` bytes, decompressed, as a [`Walk`](super::record_walk::Walk) does; true when the batch is over.
    #[inline]
    pub fn go_on(&mut self, most: usize, mut visit: impl FnMut(Part<'_>)) -> Result<bool, BatchError> {
        let mut left = most;
        while left > 0 {
            if self.count == self.total {
                if !self.records.ready().is_empty() {
                    return Err(BatchError::TrailingBytes);
                }
                if !self.records.advance(&mut left)? {
                    return Ok(true);
                }
                continue;
            }
            match self.part(left, &mut visit) {
                Ok(bytes) => {
                    self.records.consume(bytes);
                    self.passed += bytes;
                    left = left.saturating_sub(bytes.max(RECORD_WORK_BYTES));
                }
                Err(RecordFault::Cut) if self.records.advance(&mut left)? => {}
                Err(fault) => return Err(BatchError::Record { index: self.count, fault }),
            }
        }
        Ok(false)
    }

    /// Tells the next part, and answers its bytes. One that is cut leaves all as it was.
    #[inline]
    fn part(&mut self, most: usize, visit: &mut impl FnMut(Part<'_>)) -> Result<usize, RecordFault> {
        let ready = self.records.ready();
        let piece = |left: usize| ready.get(..left.min(most).min(ready.len()).max(1)).ok_or(RecordFault::Cut);
        let key_on = |left, rest| if left == 0 { Next::Value { rest } } else { Next::Key { left, rest } };
        let (bytes, next) = match self.next {
            Next::Head => {
                let (head, bytes) = head(ready)?;
                let delta = i64::from(head.offset_delta);
                if !self.deltas.contains(&delta) {
                    return Err(RecordFault::OffsetDelta);
                }
                self.deltas = delta + 1..=*self.deltas.end();
                let key_len = head.key_len.unwrap_or(0);
                let len = bytes + head.rest_len;
                if let Some(whole) = ready.get(..len).filter(|_| len <= most) {
                    let is_null = is_null(&whole[bytes + key_len..], head.rest_len - key_len);
                    let is_null = is_null
                        .map_err(|fault| if fault == RecordFault::Cut { RecordFault::Size } else { fault })?;
                    visit(Part::Whole { head, bytes: whole, is_null });
                    self.count += 1;
                    return Ok(len);
                }
                visit(Part::Head(head));
                (bytes, key_on(key_len, head.rest_len - key_len))
            }
            Next::Key { left, rest } => {
                let piece = piece(left)?;
                visit(Part::Key(piece));
                (piece.len(), key_on(left - piece.len(), rest))
            }
            Next::Value { rest } => {
                visit(Part::Value { is_null: is_null(ready, rest)? });
                (0, Next::Rest { left: rest })
            }
            Next::Rest { left } => {
                let piece = piece(left)?;
                visit(Part::Rest(piece));
                let left = left - piece.len();
                self.count += u32::from(left == 0);
                (piece.len(), if left == 0 { Next::Head } else { Next::Rest { left } })
            }
        };
        self.next = next;
        Ok(bytes)
    }
}

/// The head of the record that `bytes` begin with, and its bytes.
#[inline(always)]
#[allow(clippy::inline_always, reason = "a sixth of a pass went into returning it")]
fn head(bytes: &[u8]) -> Result<(Head, usize), RecordFault> {
    let mut source = SliceSource::new(bytes);
    let size = usize::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
    let begin = source.position();
    let (attributes, timestamp_delta, offset_delta) = (source.byte()?, source.varlong()?, source.varint()?);
    let key_len = source.nullable_size()?;
    let rest_len = size.checked_sub(source.position() - begin).filter(|rest| *rest > key_len.unwrap_or(0));
    let rest_len = rest_len.ok_or(RecordFault::Size)?;
    Ok((Head { attributes, timestamp_delta, offset_delta, key_len, rest_len }, source.position()))
}

/// Whether the value that `bytes` begin with is null, where the record has so many left.
#[inline]
fn is_null(bytes: &[u8], left: usize) -> Result<bool, RecordFault> {
    let mut source = SliceSource::new(bytes);
    let len = source.nullable_size()?;
    // The number of headers follows.
    if source.position() + len.unwrap_or(0) >= left { Err(RecordFault::Size) } else { Ok(len.is_none()) }
}
