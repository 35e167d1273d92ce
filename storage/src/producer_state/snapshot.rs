//! Producer state as bytes: an eight-byte prefix (magic, version), then numbers.
//!
//! ```text
//! at | producers | of each, by id: id less the one before | epoch | when it was last seen, less that of the one before
//!                  | sequence of the last record | batches; both 0 where its only one has no sequence
//!                  | of each batch, newest first: offsets between it and the one after, or `at` | offsets in it, less 1
//!                    | timestamp of the one after, or when the producer was seen, less its own | content, four bytes
//! ```
//! Each number is in the base-128 form of varints, those that may be negative zigzag-coded. Most producers take 25 to 60 bytes.
//!
//! A crowd is cut into parts, each of which is such a snapshot of some, with the number of bytes behind it (u32) after the prefix; ids
//! ascend from part to part. So nobody holds the core, or some MB of memory, for all of them. The prefix of the first part is version
//! 4, that of the others 5: programs that know no parts refuse both.
//!
//! Version 2 had no content and version 1 was an archive of rkyv; both are still read. The version lies outside of the archive, because an archive can be
//! read only by the types that wrote it.

use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;

use super::Content;
use super::producer::{BATCHES_KEPT, Earlier, Producer, WrittenBatch};
use super::table::{Chunk, Table};
use crate::corrupt::Corrupt;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// What the structure is called in errors.
const WHAT: &str = "producer state";

/// First bytes of every snapshot: what it is, and the version.
const PREFIX: [u8; 8] = *b"CLprod\x00\x03";
const PREFIX_FIRST: [u8; 8] = *b"CLprod\x00\x04";
const PREFIX_NEXT: [u8; 8] = *b"CLprod\x00\x05";
const PREFIX_V2: [u8; 8] = *b"CLprod\x00\x02";
const PREFIX_V1: [u8; 8] = *b"CLprod\x00\x01";
/// Where the numbers of a part begin.
const PARTS_FROM: usize = PREFIX.len() + size_of::<u32>();

fn corrupt(entry: usize, why: &'static str) -> Corrupt {
    Corrupt { what: WHAT, entry, why }
}

/// Producers as they were at `at`, the end of their log, in parts of about `most` bytes, each made when it is asked for.
pub(crate) struct Parts {
    chunks: std::vec::IntoIter<Chunk>,
    at: Offset,
    most: usize,
    prefix: [u8; 8],
}

impl Parts {
    pub(super) fn new(chunks: Vec<Chunk>, at: Offset, most: usize) -> Self {
        Self { chunks: chunks.into_iter(), at, most, prefix: PREFIX_FIRST }
    }
}

impl Iterator for Parts {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let (mut producers, mut count, mut before) = (Vec::new(), 0, Before::default());
        while producers.len() < self.most
            && let Some(chunk) = self.chunks.next()
        {
            for (id, producer) in chunk.iter() {
                put_producer(&mut producers, *id, producer, self.at, &mut before);
            }
            count += chunk.len();
        }
        if count == 0 {
            return None;
        }
        let mut numbers = Vec::new();
        put(&mut numbers, self.at.0 as u64);
        put(&mut numbers, count as u64);
        if self.prefix == PREFIX_FIRST && self.chunks.as_slice().is_empty() {
            return Some([&PREFIX[..], &numbers, &producers].concat());
        }
        let prefix = std::mem::replace(&mut self.prefix, PREFIX_NEXT);
        let length = (numbers.len() + producers.len()) as u32;
        Some([&prefix[..], &length.to_le_bytes(), &numbers, &producers].concat())
    }
}

/// Whether this is a part of a snapshot that follows another one.
pub(crate) fn goes_on(part: &[u8]) -> bool {
    part.starts_with(&PREFIX_NEXT)
}

/// The parts that lie one after another in `bytes`, one at least; what is none is the last of them, for [`decode`] to refuse.
pub(crate) fn parts(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut left = Some(bytes);
    std::iter::from_fn(move || {
        let bytes = left?;
        let is_part = bytes.starts_with(&PREFIX_FIRST) || goes_on(bytes);
        let length = bytes.get(PREFIX.len()..).and_then(<[u8]>::first_chunk).filter(|_| is_part);
        let end = length.map_or(bytes.len(), |length| PARTS_FROM + u32::from_le_bytes(*length) as usize);
        let (part, rest) = bytes.split_at_checked(end).unwrap_or((bytes, &[]));
        left = (!rest.is_empty()).then_some(rest);
        Some(part)
    })
}

/// What the numbers of a producer are less those of.
#[derive(Default)]
struct Before {
    id: i64,
    seen: i64,
}

fn put_producer(out: &mut Vec<u8>, id: ProducerId, producer: &Producer, at: Offset, before: &mut Before) {
    let newest = &producer.newest;
    assert!(newest.last_offset < at);
    put(out, (id.0 - before.id) as u64);
    put(out, producer.epoch.0 as u64);
    put_signed(out, producer.seen.0.wrapping_sub(before.seen));
    put(out, newest.last_sequence.0.max(0) as u64);
    put(out, producer.earlier().len() as u64 + u64::from(newest.has_sequence()));
    put(out, (at.0 - 1 - newest.last_offset.0) as u64);
    put(out, newest.last_offset_delta as u64);
    put_signed(out, producer.seen.0.wrapping_sub(newest.timestamp.0));
    out.extend(newest.content.0.to_be_bytes());
    for earlier in producer.earlier() {
        put(out, u64::from(earlier.gap));
        put(out, earlier.last_offset_delta as u64);
        put_signed(out, i64::from(earlier.newer_ms));
        out.extend(earlier.content.0.to_be_bytes());
    }
    *before = Before { id: id.0, seen: producer.seen.0 };
}

/// The producers of one part, or of a whole snapshot that is not cut. See [`super::ProducerState::restore`].
pub(super) fn decode(bytes: &[u8], at: Offset) -> Result<Table, Corrupt> {
    if let Some(archive) = bytes.strip_prefix(&PREFIX_V1) {
        return decode_v1(archive, at);
    }
    let (prefix, rest) = bytes.split_first_chunk().ok_or(corrupt(0, "unknown magic or version"))?;
    let (rest, has_contents) = match *prefix {
        PREFIX => (rest, true),
        PREFIX_V2 => (rest, false),
        PREFIX_FIRST | PREFIX_NEXT => {
            (bytes.get(PARTS_FROM..).ok_or(corrupt(0, "a part that is cut"))?, true)
        }
        _ => return Err(corrupt(0, "unknown magic or version")),
    };
    let mut numbers = Numbers { rest, has_contents };
    if numbers.take::<i64>() != Some(at.0) {
        return Err(corrupt(0, "of another offset"));
    }
    let count = numbers.take::<usize>().filter(|count| *count > 0).ok_or(corrupt(0, "no producers"))?;
    let mut producers = Table::default();
    let (mut id, mut seen) = (0_i64, 0_i64);
    for place in 0..count {
        let step: i64 = numbers.take().ok_or(corrupt(place, "no id"))?;
        id = id
            .checked_add(step)
            .filter(|_| step > 0 || place == 0)
            .ok_or(corrupt(place, "ids do not ascend"))?;
        let producer =
            decode_producer(&mut numbers, at, &mut seen).ok_or(corrupt(place, "no such producer"))?;
        producers.insert(ProducerId(id), producer);
    }
    if numbers.rest.is_empty() { Ok(producers) } else { Err(corrupt(count, "bytes are left")) }
}

/// `None` when the numbers do not fit together.
fn decode_producer(numbers: &mut Numbers<'_>, at: Offset, seen: &mut i64) -> Option<Producer> {
    let epoch: i16 = numbers.take()?;
    *seen = seen.wrapping_add(numbers.signed()?);
    let last_sequence = Sequence(numbers.take()?);
    let batches = numbers.take::<usize>().filter(|batches| *batches <= BATCHES_KEPT)?;
    let last_sequence = if batches == 0 { Sequence::NONE } else { last_sequence };
    let last_offset = (at.0 - 1).checked_sub(numbers.take()?).filter(|offset| *offset >= 0)?;
    let newest = WrittenBatch {
        last_offset: Offset(last_offset),
        last_offset_delta: numbers.take()?,
        timestamp: Timestamp(seen.wrapping_sub(numbers.signed()?)),
        last_sequence,
        content: numbers.content()?,
    };
    let mut producer = Producer::new(ProducerEpoch(epoch), newest, Timestamp(*seen));
    for _ in 1..batches {
        producer.push_earlier(Earlier {
            gap: numbers.take()?,
            last_offset_delta: numbers.take()?,
            newer_ms: numbers.signed()?.try_into().ok()?,
            content: numbers.content()?,
        });
    }
    let within = producer.batches().all(|batch| batch.base_offset() >= Offset::ZERO);
    within.then_some(producer)
}

/// Appends a number.
fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_signed(out: &mut Vec<u8>, number: i64) {
    put(out, ((number << 1) ^ (number >> 63)) as u64);
}

/// Numbers that are read one after another.
struct Numbers<'a> {
    rest: &'a [u8],
    /// Since version 3.
    has_contents: bool,
}

impl Numbers<'_> {
    /// `None` when there is none, or none that fits the type.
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

    fn content(&mut self) -> Option<Content> {
        if !self.has_contents {
            return Some(Content::UNKNOWN);
        }
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(Content(u32::from_be_bytes(*bytes)))
    }
}

/// The types of version 1.
pub(super) mod v1 {
    #![allow(dead_code, reason = "only what is archived of them is read")]

    #[derive(rkyv::Archive)]
    #[cfg_attr(test, derive(rkyv::Serialize))]
    pub(in super::super) struct Snapshot {
        pub(in super::super) at: i64,
        pub(in super::super) producers: Vec<Producer>,
    }

    #[derive(rkyv::Archive)]
    #[cfg_attr(test, derive(rkyv::Serialize))]
    pub(in super::super) struct Producer {
        pub(in super::super) id: i64,
        pub(in super::super) epoch: i16,
        pub(in super::super) coordinator_epoch: i32,
        pub(in super::super) current_txn_first_offset: Option<i64>,
        pub(in super::super) seen_ms: i64,
        pub(in super::super) batches: Vec<Batch>,
    }

    #[derive(rkyv::Archive)]
    #[cfg_attr(test, derive(rkyv::Serialize))]
    pub(in super::super) struct Batch {
        pub(in super::super) last_sequence: i32,
        pub(in super::super) last_offset_delta: i32,
        pub(in super::super) last_offset: i64,
        pub(in super::super) timestamp_ms: i64,
    }
}

fn decode_v1(archive: &[u8], at: Offset) -> Result<Table, Corrupt> {
    // An archive is read in place and must be aligned; the caller's slice need not be.
    let mut aligned = AlignedVec::<16>::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    let snapshot = rkyv::access::<v1::ArchivedSnapshot, Failure>(&aligned)
        .map_err(|_: Failure| corrupt(0, "not a valid archive"))?;
    if snapshot.at.to_native() != at.0 {
        return Err(corrupt(0, "of another offset"));
    }
    let (mut producers, mut id_before) = (Table::default(), ProducerId::NONE);
    for (place, archived) in snapshot.producers.iter().enumerate() {
        let id = ProducerId(archived.id.to_native());
        if id <= id_before {
            return Err(corrupt(place, "ids do not ascend"));
        }
        id_before = id;
        if let Some(producer) = decode_producer_v1(archived, at).map_err(|why| corrupt(place, why))? {
            producers.insert(id, producer);
        }
    }
    Ok(producers)
}

/// `None`: it has written nothing.
fn decode_producer_v1(archived: &v1::ArchivedProducer, at: Offset) -> Result<Option<Producer>, &'static str> {
    let epoch = ProducerEpoch(archived.epoch.to_native());
    let seen = Timestamp(archived.seen_ms.to_native());
    if epoch <= ProducerEpoch::NONE {
        return Err("negative epoch");
    }
    let mut producer: Option<Producer> = None;
    for archived in archived.batches.iter() {
        let batch = WrittenBatch {
            last_offset: Offset(archived.last_offset.to_native()),
            timestamp: Timestamp(archived.timestamp_ms.to_native()),
            last_sequence: Sequence(archived.last_sequence.to_native()),
            last_offset_delta: archived.last_offset_delta.to_native(),
            content: Content::UNKNOWN,
        };
        if batch.last_sequence < Sequence::ZERO || batch.last_offset_delta < 0 {
            return Err("negative sequence");
        }
        if batch.last_offset >= at || batch.last_offset.0 < i64::from(batch.last_offset_delta) {
            return Err("batch outside of the log");
        }
        match &mut producer {
            None => producer = Some(Producer::new(epoch, batch, seen)),
            Some(known) if known.newest.last_offset < batch.base_offset() => known.record(epoch, batch, seen),
            Some(_) => return Err("offsets do not ascend"),
        }
    }
    Ok(producer)
}
