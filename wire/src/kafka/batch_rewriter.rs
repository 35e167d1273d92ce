//! A batch without some of its records, as compaction leaves it, and without any: a *hole*.
//!
//! What stays keeps its offset, timestamp, key, value and headers; the batch keeps its first and last offset, its producer and its codec.
//! A *delete horizon* (KIP-534) takes the place of the base timestamp, from which the records' timestamps count then.

use super::compression::{Codec, Compressor};
use super::record_batch::{
    Attributes, BatchError, BatchHeader, HEADER_LEN, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP,
    TimestampType, set_crc,
};
use super::record_parts::{Head, Part, RecordParts};
use super::record_source::{put_varint, put_varlong, varint_len};
use crate::limits::{REWRITE_COMPRESSED_STEP_BYTES, REWRITE_HELD_BYTES};

/// A batch without records that stands for the offsets from `base_offset` to `base_offset + last_offset_delta`. It has no time and no
/// producer.
#[must_use]
pub fn hole(base_offset: i64, last_offset_delta: i32, leader_epoch: i32) -> [u8; HEADER_LEN] {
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

/// Writes a batch anew, in steps.
pub struct Rewriter<'b> {
    parts: RecordParts<'b>,
    codec: Codec,
    /// Of the new batch, as far as it is.
    header: BatchHeader,
    old_base_timestamp: i64,
    /// Whether the record that has begun stays.
    copies: bool,
    is_read: bool,
    /// Records that stay. Without a codec it is the new batch; with one, those that are not compressed yet begin at `taken`.
    plain: Vec<u8>,
    taken: usize,
    compressor: Option<Compressor>,
}

impl<'b> Rewriter<'b> {
    /// At the first record of `batch`, whose records may decompress to `output_max` bytes. The CRC is not checked. It gets a `horizon`, in
    /// milliseconds, from which no timestamp of a record that stays may be 2⁶³ away; and its codec's default level.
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
        let mut plain = Vec::with_capacity(header.size);
        plain.resize(HEADER_LEN, 0);
        Ok(Self {
            parts,
            codec,
            header: new,
            old_base_timestamp: header.base_timestamp,
            copies: false,
            is_read: false,
            plain,
            taken: HEADER_LEN,
            compressor: None,
        })
    }

    /// Bytes of the old records that were gone through, decompressed.
    #[must_use]
    pub fn passed_bytes(&self) -> usize {
        self.parts.passed_bytes()
    }

    /// Bytes of the new batch so far.
    #[must_use]
    pub fn written_bytes(&self) -> usize {
        let uncompressed = if self.codec == Codec::None { self.plain.len() } else { 0 };
        self.compressor.as_ref().map_or(uncompressed, Compressor::written_bytes)
    }

    /// Goes on by about `most` bytes, or compresses a few; `stays` is asked once for each record, with its offset delta. In the end: the
    /// new batch and its header, both with the old CRC, which the caller computes at its own pace.
    pub fn go_on(
        &mut self,
        most: usize,
        mut stays: impl FnMut(i32) -> bool,
    ) -> Result<Option<(BatchHeader, Vec<u8>)>, BatchError> {
        if let Some(compressor) = &mut self.compressor
            && self.taken < self.plain.len()
        {
            let to = self.plain.len().min(self.taken + REWRITE_COMPRESSED_STEP_BYTES);
            compressor.write(&self.plain[self.taken..to])?;
            self.taken = to;
            return Ok(None);
        }
        if !self.is_read {
            self.read(most, &mut stays)?;
            return Ok(None);
        }
        let mut bytes = match self.compressor.take() {
            Some(compressor) => compressor.finish()?,
            None => std::mem::take(&mut self.plain),
        };
        self.header.size = bytes.len();
        bytes[..HEADER_LEN].copy_from_slice(&self.header.to_bytes());
        Ok(Some((self.header, bytes)))
    }

    fn read(&mut self, most: usize, stays: &mut impl FnMut(i32) -> bool) -> Result<(), BatchError> {
        if self.compressor.is_some() {
            self.plain.clear();
            self.taken = 0;
        }
        let Self { header, old_base_timestamp, copies, plain, .. } = self;
        self.is_read = self.parts.go_on(most, |part| match part {
            Part::Whole { head, bytes, .. } => {
                if stays(head.offset_delta) {
                    let new = count(header, *old_base_timestamp, head);
                    if new.timestamp_delta == head.timestamp_delta {
                        plain.extend_from_slice(bytes);
                    } else {
                        put_head(plain, new);
                        plain.extend_from_slice(&bytes[bytes.len() - head.rest_len..]);
                    }
                }
            }
            Part::Head(head) => {
                *copies = stays(head.offset_delta);
                if *copies {
                    put_head(plain, count(header, *old_base_timestamp, head));
                }
            }
            Part::Key(bytes) | Part::Rest(bytes) if *copies => plain.extend_from_slice(bytes),
            Part::Key(_) | Part::Rest(_) | Part::Value { .. } => {}
        })?;
        let begins = self.is_read || self.plain.len() >= REWRITE_HELD_BYTES;
        if self.codec != Codec::None && self.compressor.is_none() && begins {
            // A codec that knows how little comes needs little memory.
            let bytes = self.is_read.then_some((self.plain.len() - HEADER_LEN) as u64);
            self.compressor =
                Some(Compressor::of(self.codec, None, vec![0; HEADER_LEN], bytes)?.in_short_steps()?);
        }
        Ok(())
    }
}

/// Counts a record in the new header; answers its head as that batch has it.
fn count(header: &mut BatchHeader, old_base_timestamp: i64, head: Head) -> Head {
    header.record_count += 1;
    let timestamp = old_base_timestamp.saturating_add(head.timestamp_delta);
    // With the broker's time a record's own counts for nothing, but kafka-go shows it.
    if header.attributes.timestamp_type() == TimestampType::CreateTime {
        header.max_timestamp = header.max_timestamp.max(timestamp);
    }
    Head { timestamp_delta: timestamp.wrapping_sub(header.base_timestamp), ..head }
}

fn put_head(out: &mut Vec<u8>, head: Head) {
    let key_len = head.key_len.map_or(-1, |len| len as i64);
    let fields = [head.timestamp_delta, i64::from(head.offset_delta), key_len];
    put_varint(out, (1 + fields.map(varint_len).iter().sum::<usize>() + head.rest_len) as i32);
    out.push(head.attributes);
    for field in fields {
        put_varlong(out, field);
    }
}
