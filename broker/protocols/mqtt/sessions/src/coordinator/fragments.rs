//! Stores a write of any size as a series of Kafka records, which a load applies entirely or not at all.
//!
//! The state has already changed when its journal is written, so the log must never reject a write for its size. A
//! write is the rkyv archive of a list of records, and each of its fragments is a batch. Integers are big-endian.
//!
//! ```text
//! key of a fragment:       version 7 | replay from 8 | kept from 8 | position in the write 4 | size of the write 4
//! key of an item:          version 6 | replay from 8 | kept from 8
//!   after a batch's first:    version 6
//! ```
//!
//! The version has 2 bytes. The value is the bytes of the write at that position, or of the item. Every batch thus
//! begins with the [`Starts`] that were current when it was written.

use bytes::{Buf, BufMut, Bytes};
use rkyv::util::AlignedVec;
use storage::types::Offset;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{Batch, BatchError, HEADER_LEN};
use wire::kafka::record_view::RecordViews;

use crate::limits::ITEM_BYTES;

/// The approximate size of an item's record without its value.
pub(super) const ITEM_RECORD_BYTES: usize = 12;

const ITEM_VERSION: u16 = 6;
const FRAGMENT_VERSION: u16 = 7;
const KEY_BYTES_MAX: usize = 26;

/// The offsets from which a log can be loaded. One that is below the log start offset stands for that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Starts {
    /// The start of the last committed snapshot.
    pub(super) replay_from: Offset,
    /// The start of the snapshot before it, or on a full disk of the same. Only items are kept below this offset.
    pub(super) kept_from: Offset,
}

/// A record of the log.
pub(crate) enum LogRecord {
    Fragment(Fragment),
    /// An item of this size, which a load skips.
    Item(usize),
}

/// A part of a write.
#[derive(Clone)]
pub(crate) struct Fragment {
    position: u32,
    write_bytes: u32,
    bytes: Bytes,
}

/// Reassembles writes from their fragments while the log is replayed.
#[derive(Default)]
pub(super) struct Assembler(AlignedVec);

impl Fragment {
    /// Splits a write into fragments of at most `bytes_max`.
    pub(super) fn split(write: &Bytes, bytes_max: usize) -> impl Iterator<Item = Self> {
        assert!(u32::try_from(write.len()).is_ok(), "an archive has 32-bit offsets");
        write.chunks(bytes_max).enumerate().map(move |(index, chunk)| Self {
            position: (index * bytes_max) as u32,
            write_bytes: write.len() as u32,
            bytes: write.slice_ref(chunk),
        })
    }

    pub(super) fn encode_batch(&self, starts: Starts, timestamp: i64) -> Result<Bytes, BatchError> {
        let mut key = starts.begin_key(FRAGMENT_VERSION);
        key.put_u32(self.position);
        key.put_u32(self.write_bytes);
        let buffer = Vec::with_capacity(HEADER_LEN + ITEM_BYTES + self.bytes.len());
        let mut builder = BatchBuilder::new_in(buffer, Codec::None);
        builder.push(&NewRecord { timestamp, key: Some(&key), value: Some(&self.bytes), headers: &[] });
        builder.build()
    }
}

impl LogRecord {
    /// Decodes a record, or returns `None` if it is malformed or has an unknown version.
    pub(super) fn decode(mut key: Bytes, bytes: Bytes) -> Option<Self> {
        match key.try_get_u16().ok()? {
            FRAGMENT_VERSION => {
                Starts::take(&mut key)?;
                let (position, write_bytes) = (key.try_get_u32().ok()?, key.try_get_u32().ok()?);
                Some(Self::Fragment(Fragment { position, write_bytes, bytes }))
            }
            ITEM_VERSION => Some(Self::Item(bytes.len())),
            _ => None,
        }
    }
}

impl Starts {
    /// Returns the offsets with which a batch was written, unless it is empty or malformed.
    pub(super) fn of(batch: &Batch) -> Option<Self> {
        let mut key = RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..]).next()?.ok()?.key?;
        match key.try_get_u16().ok()? {
            FRAGMENT_VERSION | ITEM_VERSION => Self::take(&mut key),
            _ => None,
        }
    }

    fn take(key: &mut impl Buf) -> Option<Self> {
        Some(Self {
            replay_from: Offset(key.try_get_i64().ok()?),
            kept_from: Offset(key.try_get_i64().ok()?),
        })
    }

    fn begin_key(self, version: u16) -> Vec<u8> {
        let mut key = Vec::with_capacity(KEY_BYTES_MAX);
        key.put_u16(version);
        key.put_i64(self.replay_from.0);
        key.put_i64(self.kept_from.0);
        key
    }
}

impl Assembler {
    /// Adds the next fragment of the log, and returns the write that it completes. A write is skipped if a failover has
    /// cut off its end, or if its start was trimmed.
    pub(super) fn push(&mut self, fragment: &Fragment) -> Option<AlignedVec> {
        if fragment.position == 0 {
            self.0.clear();
        }
        if fragment.position as usize != self.0.len() {
            return None;
        }
        self.0.extend_from_slice(&fragment.bytes);
        (self.0.len() == fragment.write_bytes as usize).then(|| std::mem::take(&mut self.0))
    }
}

/// Encodes a batch with one record for each item, or part of an item.
pub(super) fn encode_items(values: &[Bytes], starts: Starts, timestamp: i64) -> Result<Bytes, BatchError> {
    let bytes: usize = values.iter().map(|value| ITEM_RECORD_BYTES + value.len()).sum();
    let mut builder = BatchBuilder::new_in(Vec::with_capacity(HEADER_LEN + ITEM_BYTES + bytes), Codec::None);
    let mut key = starts.begin_key(ITEM_VERSION);
    for value in values {
        builder.push(&NewRecord { timestamp, key: Some(&key), value: Some(value), headers: &[] });
        key.truncate(size_of_val(&ITEM_VERSION));
    }
    builder.build()
}

pub(super) fn is_item(key: &[u8]) -> bool {
    key.starts_with(&ITEM_VERSION.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_batch_says_where_a_load_begins() {
        let (starts, value) = (Starts { replay_from: Offset(9), kept_from: Offset(4) }, Bytes::from("value"));
        let fragment = Fragment::split(&value, 3).last().unwrap();
        for batch in [fragment.encode_batch(starts, 0), encode_items(&[value.clone(), value], starts, 0)] {
            let batch = wire::kafka::record_batch::single_batch(&batch.unwrap()).unwrap();
            assert_eq!(Starts::of(&batch), Some(starts));
            for record in wire::kafka::record::Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap) {
                match LogRecord::decode(record.key.unwrap(), record.value.unwrap()).unwrap() {
                    LogRecord::Fragment(read) => assert_eq!((read.position, read.write_bytes), (3, 5)),
                    LogRecord::Item(bytes) => assert_eq!(bytes, 5),
                }
            }
        }
    }

    #[test]
    fn only_complete_writes_are_loaded() {
        let split = |text: &'static str| Fragment::split(&Bytes::from(text), 3).collect::<Vec<_>>();
        let log =
            [&split("trimmed")[1..], &split("complete"), &split("torn write")[..2], &split("ok")].concat();
        let mut assembler = Assembler::default();
        let loaded: Vec<_> =
            log.iter().filter_map(|fragment| Some(assembler.push(fragment)?.to_vec())).collect();
        assert_eq!(loaded, [&b"complete"[..], b"ok"]);
    }

    #[test]
    fn batches_keep_their_format() {
        let (starts, value) = (Starts { replay_from: Offset(9), kept_from: Offset(4) }, Bytes::from("value"));
        let fragment = Fragment::split(&value, 3).last().unwrap();
        let batches = [fragment.encode_batch(starts, 1), encode_items(&[value.clone(), value], starts, 1)];
        golden::assert_bytes!("batches", batches.map(Result::unwrap));
    }
}
