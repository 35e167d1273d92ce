//! The encoding of producer snapshots: an 8-byte prefix (magic and kind), followed by varints.
//!
//! ```text
//! snapshot offset | producer count | producers, in ascending id order
//! producer: id delta | epoch | last seen time, as a delta to the previous producer
//!           | last sequence | batch count (both 0 if its only batch has no sequence)
//!           | batches, newest first
//! batch:    offset gap to the next batch, or to the snapshot offset | last offset delta
//!           | timestamp of the next batch, or the last seen time, minus its own
//!           | content CRC (4 bytes)
//! ```
//!
//! Numbers are base-128 varints, zigzag-encoded if they can be negative. Most producers take 25 to 60 bytes.
//!
//! A large state is split into parts, so that encoding it neither blocks the core nor takes megabytes of
//! memory. Each part is a snapshot of a range of ids, with its length (u32) after the prefix, and ids ascend
//! across parts. The prefix tells an unsplit snapshot, a first part and a later part apart.

use super::ContentCrc;
use super::producer::{BATCHES_RETAINED, EarlierBatch, Producer, WrittenBatch};
use super::table::{Chunk, ProducerTable};
use crate::corrupt::Corrupt;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// The name of this structure in errors.
const STRUCTURE: &str = "producer state";

/// The prefix of an unsplit snapshot.
const PREFIX: [u8; 8] = *b"CLprod\x00\x03";
const PREFIX_FIRST: [u8; 8] = *b"CLprod\x00\x04";
const PREFIX_NEXT: [u8; 8] = *b"CLprod\x00\x05";
/// The size of a part's prefix and length field.
const PART_HEADER_BYTES: usize = PREFIX.len() + size_of::<u32>();

fn corrupt(entry: usize, reason: &'static str) -> Corrupt {
    Corrupt { structure: STRUCTURE, entry, reason }
}

/// Lazily encodes the producers as of the log end offset `at`, in parts of about `max_bytes`.
pub(crate) struct SnapshotParts {
    chunks: std::vec::IntoIter<Chunk>,
    at: Offset,
    max_bytes: usize,
    prefix: [u8; 8],
}

impl SnapshotParts {
    pub(super) fn new(chunks: Vec<Chunk>, at: Offset, max_bytes: usize) -> Self {
        Self { chunks: chunks.into_iter(), at, max_bytes, prefix: PREFIX_FIRST }
    }
}

impl Iterator for SnapshotParts {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let (mut producers, mut count, mut previous) = (Vec::new(), 0, DeltaBase::default());
        while producers.len() < self.max_bytes
            && let Some(chunk) = self.chunks.next()
        {
            for (id, producer) in chunk.iter() {
                put_producer(&mut producers, *id, producer, self.at, &mut previous);
            }
            count += chunk.len();
        }
        if count == 0 {
            return None;
        }
        let mut numbers = Vec::new();
        put_varint(&mut numbers, self.at.0 as u64);
        put_varint(&mut numbers, count as u64);
        if self.prefix == PREFIX_FIRST && self.chunks.as_slice().is_empty() {
            return Some([&PREFIX[..], &numbers, &producers].concat());
        }
        let prefix = std::mem::replace(&mut self.prefix, PREFIX_NEXT);
        let length = (numbers.len() + producers.len()) as u32;
        Some([&prefix[..], &length.to_le_bytes(), &numbers, &producers].concat())
    }
}

/// Returns whether `part` continues a previous part of a snapshot.
pub(crate) fn is_continuation(part: &[u8]) -> bool {
    part.starts_with(&PREFIX_NEXT)
}

/// Splits concatenated snapshot parts, yielding at least one. Invalid trailing bytes are yielded as the last
/// part, for [`decode`] to reject.
pub(crate) fn parts(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut remaining = Some(bytes);
    std::iter::from_fn(move || {
        let bytes = remaining?;
        let is_part = bytes.starts_with(&PREFIX_FIRST) || is_continuation(bytes);
        let length = bytes.get(PREFIX.len()..).and_then(<[u8]>::first_chunk).filter(|_| is_part);
        let end =
            length.map_or(bytes.len(), |length| PART_HEADER_BYTES + u32::from_le_bytes(*length) as usize);
        let (part, rest) = bytes.split_at_checked(end).unwrap_or((bytes, &[]));
        remaining = (!rest.is_empty()).then_some(rest);
        Some(part)
    })
}

/// The values of the previous producer, against which the next one is delta-encoded.
#[derive(Default)]
struct DeltaBase {
    id: i64,
    last_seen: i64,
}

fn put_producer(
    out: &mut Vec<u8>,
    id: ProducerId,
    producer: &Producer,
    at: Offset,
    previous: &mut DeltaBase,
) {
    let newest = &producer.newest;
    assert!(newest.last_offset < at);
    put_varint(out, (id.0 - previous.id) as u64);
    put_varint(out, producer.epoch.0 as u64);
    put_signed(out, producer.last_seen.0.wrapping_sub(previous.last_seen));
    put_varint(out, newest.last_sequence.0.max(0) as u64);
    put_varint(out, producer.earlier().len() as u64 + u64::from(newest.has_sequence()));
    put_varint(out, (at.0 - 1 - newest.last_offset.0) as u64);
    put_varint(out, newest.last_offset_delta as u64);
    put_signed(out, producer.last_seen.0.wrapping_sub(newest.timestamp.0));
    out.extend(newest.content.0.to_be_bytes());
    for earlier in producer.earlier() {
        put_varint(out, u64::from(earlier.gap));
        put_varint(out, earlier.last_offset_delta as u64);
        put_signed(out, i64::from(earlier.timestamp_delta_ms));
        out.extend(earlier.content.0.to_be_bytes());
    }
    *previous = DeltaBase { id: id.0, last_seen: producer.last_seen.0 };
}

/// Decodes one part, or an unsplit snapshot. See [`super::ProducerState::restore`].
pub(super) fn decode(bytes: &[u8], at: Offset) -> Result<ProducerTable, Corrupt> {
    let (prefix, rest) = bytes.split_first_chunk().ok_or(corrupt(0, "unknown prefix"))?;
    let rest = match *prefix {
        PREFIX => rest,
        PREFIX_FIRST | PREFIX_NEXT => {
            bytes.get(PART_HEADER_BYTES..).ok_or(corrupt(0, "part is truncated"))?
        }
        _ => return Err(corrupt(0, "unknown prefix")),
    };
    let mut numbers = VarintReader { rest };
    if numbers.take::<i64>() != Some(at.0) {
        return Err(corrupt(0, "snapshot was taken at another offset"));
    }
    let count =
        numbers.take::<usize>().filter(|count| *count > 0).ok_or(corrupt(0, "snapshot has no producers"))?;
    let mut producers = ProducerTable::default();
    let (mut id, mut last_seen) = (0_i64, 0_i64);
    for index in 0..count {
        let step: i64 = numbers.take().ok_or(corrupt(index, "missing producer id"))?;
        id = id
            .checked_add(step)
            .filter(|_| step > 0 || index == 0)
            .ok_or(corrupt(index, "producer ids are not ascending"))?;
        let producer = decode_producer(&mut numbers, at, &mut last_seen)
            .ok_or(corrupt(index, "invalid producer entry"))?;
        producers.insert(ProducerId(id), producer);
    }
    if numbers.rest.is_empty() { Ok(producers) } else { Err(corrupt(count, "trailing bytes")) }
}

/// Decodes one producer. Returns `None` if its values are missing or inconsistent.
fn decode_producer(numbers: &mut VarintReader<'_>, at: Offset, last_seen: &mut i64) -> Option<Producer> {
    let epoch: i16 = numbers.take()?;
    *last_seen = last_seen.wrapping_add(numbers.signed()?);
    let last_sequence = Sequence(numbers.take()?);
    let batches = numbers.take::<usize>().filter(|batches| *batches <= BATCHES_RETAINED)?;
    let last_sequence = if batches == 0 { Sequence::NONE } else { last_sequence };
    let last_offset = (at.0 - 1).checked_sub(numbers.take()?).filter(|offset| *offset >= 0)?;
    let newest = WrittenBatch {
        last_offset: Offset(last_offset),
        last_offset_delta: numbers.take()?,
        timestamp: Timestamp(last_seen.wrapping_sub(numbers.signed()?)),
        last_sequence,
        content: numbers.content()?,
    };
    let mut producer = Producer::new(ProducerEpoch(epoch), newest, Timestamp(*last_seen));
    for _ in 1..batches {
        producer.push_earlier(EarlierBatch {
            gap: numbers.take()?,
            last_offset_delta: numbers.take()?,
            timestamp_delta_ms: numbers.signed()?.try_into().ok()?,
            content: numbers.content()?,
        });
    }
    let within = producer.batches().all(|batch| batch.base_offset() >= Offset::ZERO);
    within.then_some(producer)
}

/// Appends an unsigned varint.
fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_signed(out: &mut Vec<u8>, number: i64) {
    put_varint(out, ((number << 1) ^ (number >> 63)) as u64);
}

/// A cursor over the varints of a snapshot.
struct VarintReader<'a> {
    rest: &'a [u8],
}

impl VarintReader<'_> {
    /// Reads an unsigned varint. Returns `None` if it is missing or does not fit in `T`.
    fn take<T: TryFrom<u64>>(&mut self) -> Option<T> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let (byte, rest) = self.rest.split_first()?;
            self.rest = rest;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                return None;
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return number.try_into().ok();
            }
        }
        None
    }

    fn signed(&mut self) -> Option<i64> {
        let number: u64 = self.take()?;
        Some((number >> 1) as i64 ^ -((number & 1) as i64))
    }

    fn content(&mut self) -> Option<ContentCrc> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(ContentCrc(u32::from_be_bytes(*bytes)))
    }
}
