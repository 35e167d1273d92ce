//! Stores a write of any size as a series of Kafka records, which a load applies entirely or not at all.
//!
//! The state has already changed when its journal is written, so the log must never reject a write for its size. A
//! write is the rkyv archive of a list of records, and each of its fragments is a batch. Integers are big-endian.
//!
//! ```text
//! key:   version 2 | position in the write 8 | size of the write 8
//! value: the bytes at that position
//! ```

use bytes::{Buf, Bytes};
use rkyv::util::AlignedVec;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchError, HEADER_LEN};

use crate::limits::ITEM_BYTES;

const VERSION: u16 = 2;

/// A part of a write.
#[derive(Clone)]
pub(crate) struct Fragment {
    position: u64,
    write_bytes: u64,
    bytes: Bytes,
}

/// Reassembles writes from their fragments while the log is replayed.
#[derive(Default)]
pub(super) struct Assembler(AlignedVec);

impl Fragment {
    /// Splits a write into fragments of at most `bytes_max`.
    pub(super) fn split(write: &Bytes, bytes_max: usize) -> impl Iterator<Item = Self> {
        write.chunks(bytes_max).enumerate().map(move |(index, chunk)| Self {
            position: (index * bytes_max) as u64,
            write_bytes: write.len() as u64,
            bytes: write.slice_ref(chunk),
        })
    }

    pub(super) fn encode_batch(&self, timestamp: i64) -> Result<Bytes, BatchError> {
        let key = [&VERSION.to_be_bytes()[..], &self.position.to_be_bytes(), &self.write_bytes.to_be_bytes()]
            .concat();
        let buffer = Vec::with_capacity(HEADER_LEN + ITEM_BYTES + self.bytes.len());
        let mut builder = BatchBuilder::new_in(buffer, Codec::None);
        builder.push(&NewRecord { timestamp, key: Some(&key), value: Some(&self.bytes), headers: &[] });
        builder.build()
    }

    /// Decodes a record, or returns `None` if it is malformed or has an unknown version.
    pub(super) fn decode(mut key: Bytes, bytes: Bytes) -> Option<Self> {
        key.try_get_u16().ok().filter(|version| *version == VERSION)?;
        Some(Self { position: key.try_get_u64().ok()?, write_bytes: key.try_get_u64().ok()?, bytes })
    }
}

impl Assembler {
    /// Adds the next fragment of the log, and returns the write that it completes. A write is skipped if a failover has
    /// cut off its end, or if its start was trimmed.
    pub(super) fn push(&mut self, fragment: &Fragment) -> Option<AlignedVec> {
        if fragment.position == 0 {
            self.0.clear();
        }
        if fragment.position != self.0.len() as u64 {
            return None;
        }
        self.0.extend_from_slice(&fragment.bytes);
        (self.0.len() as u64 == fragment.write_bytes).then(|| std::mem::take(&mut self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
