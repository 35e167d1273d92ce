//! Rewrites batches for compaction, by removing some of their records or replacing them with an empty batch.
//!
//! Retained records keep their offset, timestamp, key, value and headers. The batch keeps its first and last
//! offset, its producer and its codec. A delete horizon (KIP-534) replaces the base timestamp, and the
//! timestamp deltas are then relative to it.

use super::compression::{Codec, Compressor};
use super::record_batch::{
    Attributes, BatchError, BatchHeader, HEADER_LEN, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP,
    TimestampType, set_crc,
};
use super::record_parts::{Part, RecordParts, RecordPrefix};
use super::record_source::{put_varint, put_varlong, varint_len};
use crate::limits::{REWRITE_BUFFER_BYTES, REWRITE_COMPRESSED_STEP_BYTES};

/// Returns an empty batch that covers the offsets from `base_offset` to `base_offset + last_offset_delta`. It
/// has no timestamp and no producer.
#[must_use]
pub fn empty_batch(base_offset: i64, last_offset_delta: i32, leader_epoch: i32) -> [u8; HEADER_LEN] {
    let header = BatchHeader {
        base_offset,
        size: HEADER_LEN,
        partition_leader_epoch: leader_epoch,
        crc: 0,
        attributes: Attributes::default(),
        last_offset_delta,
        base_timestamp: NO_TIMESTAMP,
        max_timestamp: NO_TIMESTAMP,
        producer_id: NO_PRODUCER_ID,
        producer_epoch: -1,
        base_sequence: NO_SEQUENCE,
        record_count: 0,
    };
    let mut bytes = header.to_bytes();
    set_crc(&mut bytes);
    bytes
}

/// Incrementally rewrites a batch with a subset of its records.
pub struct Rewriter<'b> {
    parts: RecordParts<'b>,
    codec: Codec,
    /// The header of the new batch, updated as records are retained.
    header: BatchHeader,
    old_base_timestamp: i64,
    /// Whether the current record is retained.
    is_retaining: bool,
    is_input_done: bool,
    /// The retained records. Without a codec, this is the new batch. With one, the records from
    /// `compressed_up_to` on still need to be compressed.
    uncompressed: Vec<u8>,
    compressed_up_to: usize,
    compressor: Option<Compressor>,
}

impl<'b> Rewriter<'b> {
    /// Starts rewriting `batch`, whose records may decompress to at most `output_max` bytes. The CRC is not
    /// checked.
    ///
    /// `horizon` is the delete horizon to set, in milliseconds. It must be within 2⁶³ of every retained
    /// timestamp. The new batch uses the codec's default level.
    pub fn new(
        batch: &'b [u8],
        header: &BatchHeader,
        output_max: usize,
        horizon: Option<i64>,
    ) -> Result<Self, BatchError> {
        let (parts, codec) = (RecordParts::new(batch, header, output_max)?, header.codec()?);
        let mut new = BatchHeader { record_count: 0, ..*header };
        if header.attributes.timestamp_type() == TimestampType::CreateTime {
            new.max_timestamp = NO_TIMESTAMP;
        }
        if let Some(horizon) = horizon {
            (new.attributes, new.base_timestamp) = (header.attributes.with_delete_horizon(), horizon);
        }
        let mut uncompressed = Vec::with_capacity(header.size);
        uncompressed.resize(HEADER_LEN, 0);
        Ok(Self {
            parts,
            codec,
            header: new,
            old_base_timestamp: header.base_timestamp,
            is_retaining: false,
            is_input_done: false,
            uncompressed,
            compressed_up_to: HEADER_LEN,
            compressor: None,
        })
    }

    /// Returns the decompressed bytes of the original records processed so far.
    #[must_use]
    pub fn processed_bytes(&self) -> usize {
        self.parts.processed_bytes()
    }

    /// Returns the current size of the new batch.
    #[must_use]
    pub fn written_bytes(&self) -> usize {
        let uncompressed_len = if self.codec == Codec::None { self.uncompressed.len() } else { 0 };
        self.compressor.as_ref().map_or(uncompressed_len, Compressor::written_bytes)
    }

    /// Reads about `budget` bytes or compresses one chunk. Calls `retain` once per record with its offset
    /// delta.
    ///
    /// Returns the new header and batch when finished. Both still have the old CRC, so that the caller can
    /// recompute it incrementally.
    pub fn advance(
        &mut self,
        budget: usize,
        mut retain: impl FnMut(i32) -> bool,
    ) -> Result<Option<(BatchHeader, Vec<u8>)>, BatchError> {
        if let Some(compressor) = &mut self.compressor
            && self.compressed_up_to < self.uncompressed.len()
        {
            let to = self.uncompressed.len().min(self.compressed_up_to + REWRITE_COMPRESSED_STEP_BYTES);
            compressor.write(&self.uncompressed[self.compressed_up_to..to])?;
            self.compressed_up_to = to;
            return Ok(None);
        }
        if !self.is_input_done {
            self.read(budget, &mut retain)?;
            return Ok(None);
        }
        let mut bytes = match self.compressor.take() {
            Some(compressor) => compressor.finish()?,
            None => std::mem::take(&mut self.uncompressed),
        };
        self.header.size = bytes.len();
        bytes[..HEADER_LEN].copy_from_slice(&self.header.to_bytes());
        Ok(Some((self.header, bytes)))
    }

    fn read(&mut self, budget: usize, retain: &mut impl FnMut(i32) -> bool) -> Result<(), BatchError> {
        if self.compressor.is_some() {
            self.uncompressed.clear();
            self.compressed_up_to = 0;
        }
        let Self { header, old_base_timestamp, is_retaining, uncompressed, .. } = self;
        self.is_input_done = self.parts.advance(budget, |part| match part {
            Part::Whole { head, bytes, .. } => {
                if retain(head.offset_delta) {
                    let new = add_record(header, *old_base_timestamp, head);
                    if new.timestamp_delta == head.timestamp_delta {
                        uncompressed.extend_from_slice(bytes);
                    } else {
                        put_prefix(uncompressed, new);
                        uncompressed.extend_from_slice(&bytes[bytes.len() - head.rest_len..]);
                    }
                }
            }
            Part::Head(head) => {
                *is_retaining = retain(head.offset_delta);
                if *is_retaining {
                    put_prefix(uncompressed, add_record(header, *old_base_timestamp, head));
                }
            }
            Part::Key(bytes) | Part::Rest(bytes) if *is_retaining => uncompressed.extend_from_slice(bytes),
            Part::Key(_) | Part::Rest(_) | Part::Value { .. } => {}
        })?;
        let should_start = self.is_input_done || self.uncompressed.len() >= REWRITE_BUFFER_BYTES;
        if self.codec != Codec::None && self.compressor.is_none() && should_start {
            // A codec that knows that its input is small allocates less memory.
            let bytes = self.is_input_done.then_some((self.uncompressed.len() - HEADER_LEN) as u64);
            self.compressor = Some(
                Compressor::with_input_size(self.codec, None, vec![0; HEADER_LEN], bytes)?
                    .with_short_steps()?,
            );
        }
        Ok(())
    }
}

/// Accounts for a retained record in the new header. Returns its prefix, rebased on the new base timestamp.
fn add_record(header: &mut BatchHeader, old_base_timestamp: i64, head: RecordPrefix) -> RecordPrefix {
    header.record_count += 1;
    let timestamp = old_base_timestamp.saturating_add(head.timestamp_delta);
    // With `LogAppendTime`, a record's own timestamp is meaningless, but it is preserved because kafka-go
    // exposes it.
    if header.attributes.timestamp_type() == TimestampType::CreateTime {
        header.max_timestamp = header.max_timestamp.max(timestamp);
    }
    RecordPrefix { timestamp_delta: timestamp.wrapping_sub(header.base_timestamp), ..head }
}

fn put_prefix(out: &mut Vec<u8>, head: RecordPrefix) {
    let key_len = head.key_len.map_or(-1, |len| len as i64);
    let fields = [head.timestamp_delta, i64::from(head.offset_delta), key_len];
    put_varint(out, (1 + fields.map(varint_len).iter().sum::<usize>() + head.rest_len) as i32);
    out.push(head.attributes);
    for field in fields {
        put_varlong(out, field);
    }
}
