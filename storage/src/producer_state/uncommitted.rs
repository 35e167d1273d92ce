//! The idempotent batches at or above the high watermark of a replicated log, which may still be truncated.
//!
//! The batches are kept in order, together with the resulting state of their producers, so checking a new
//! batch takes one lookup however many are pending.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use reactor::resource::ClientKey;
use rkyv::{Archive, Deserialize, Serialize};

use super::producer::{Producer, WrittenBatch};
use super::table::{ProducerTable, SLOT_BYTES};
use super::{ContentCrc, ProducerBatch};
use crate::limits::UNCOMMITTED_BATCHES_MAX;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// A batch, its base offset, and the broker time at which it was appended.
pub(super) type UncommittedBatch = (ProducerBatch, Offset, Timestamp);

/// The bytes charged to a client per uncommitted batch. It allows for a producer entry, and for collections
/// growing by doubling.
pub(super) const BYTES_PER_BATCH: usize = 2 * (size_of::<UncommittedBatch>() + SLOT_BYTES);

/// The uncommitted batches of one log, in offset order.
#[derive(Default)]
pub(super) struct UncommittedBatches {
    batches: VecDeque<UncommittedBatch>,
    /// The state of each of their producers as of the log end offset, and its number of uncommitted batches.
    at_end: BTreeMap<ProducerId, (Producer, usize)>,
}

/// The checkpoint form of an uncommitted batch.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct UncommittedRecord {
    id: i64,
    base_offset: i64,
    max_timestamp: i64,
    last_seen: i64,
    base_sequence: i32,
    last_offset_delta: i32,
    content: u32,
    epoch: i16,
}

impl UncommittedBatches {
    /// Adds the log's newest batch. `committed` is the state as of the high watermark.
    pub(super) fn push(&mut self, entry: UncommittedBatch, committed: Option<&ProducerTable>) {
        let (batch, base_offset, last_seen) = entry;
        assert!(!self.is_full() && self.batches.back().is_none_or(|(_, newest, _)| *newest < base_offset));
        let written = WrittenBatch::new(&batch, base_offset);
        let (known, count) = match self.at_end.remove(&batch.id) {
            Some((producer, count)) => (Some(producer), count),
            None => (committed.and_then(|table| table.get(batch.id)).cloned(), 0),
        };
        let advance = |mut producer: Producer| {
            producer.record(batch.epoch, written, last_seen);
            producer
        };
        let mut producer = known.map_or_else(|| Producer::new(batch.epoch, written, last_seen), advance);
        producer.client = batch.client;
        self.at_end.insert(batch.id, (producer, count + 1));
        self.batches.push_back(entry);
    }

    /// Removes and returns the oldest batch if it is entirely below `offset`.
    pub(super) fn pop_below(&mut self, offset: Offset) -> Option<UncommittedBatch> {
        let entry @ (batch, base_offset, _) = *self.batches.front()?;
        if WrittenBatch::new(&batch, base_offset).last_offset >= offset {
            return None;
        }
        self.batches.pop_front();
        if self.batches.len() < self.batches.capacity() / 4 {
            self.batches.shrink_to_fit();
        }
        let Some((_, count)) = self.at_end.get_mut(&batch.id) else {
            unreachable!("every uncommitted batch has a producer entry")
        };
        *count -= 1;
        if *count == 0 {
            self.at_end.remove(&batch.id);
        }
        assert!(self.batches.is_empty() == self.at_end.is_empty());
        Some(entry)
    }

    /// Returns the state of a producer as of the log end offset, if it has an uncommitted batch.
    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.at_end.get(&id).map(|(producer, _)| producer)
    }

    /// Returns the number of uncommitted batches of a producer.
    pub(super) fn count_of(&self, id: ProducerId) -> usize {
        self.at_end.get(&id).map_or(0, |(_, count)| *count)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.batches.len() >= UNCOMMITTED_BATCHES_MAX.count()
    }

    /// Returns the client of each batch, oldest first.
    pub(super) fn clients(&self) -> impl Iterator<Item = ClientKey> {
        self.batches.iter().map(|(batch, ..)| batch.client)
    }

    pub(super) fn into_batches(self) -> VecDeque<UncommittedBatch> {
        self.batches
    }

    pub(super) fn records(&self) -> Vec<UncommittedRecord> {
        let record = |(batch, base_offset, last_seen): &UncommittedBatch| UncommittedRecord {
            id: batch.id.0,
            base_offset: base_offset.0,
            max_timestamp: batch.max_timestamp.0,
            last_seen: last_seen.0,
            base_sequence: batch.base_sequence.0,
            last_offset_delta: batch.last_offset_delta,
            content: batch.content.0,
            epoch: batch.epoch.0,
        };
        self.batches.iter().map(record).collect()
    }
}

impl UncommittedRecord {
    /// Converts the record back to a batch. Returns `None` if it is invalid or not within the given offsets.
    pub(super) fn to_batch(self, within: Range<Offset>) -> Option<UncommittedBatch> {
        let base_offset = Offset(self.base_offset);
        let last_offset = base_offset.checked_add(self.last_offset_delta.into())?;
        let batch = ProducerBatch {
            id: ProducerId(self.id),
            epoch: ProducerEpoch(self.epoch),
            base_sequence: Sequence(self.base_sequence),
            last_offset_delta: self.last_offset_delta,
            max_timestamp: Timestamp(self.max_timestamp),
            client: ClientKey::UNKNOWN,
            content: ContentCrc(self.content),
        };
        let is_valid = self.id >= 0 && self.epoch >= 0 && batch.base_sequence >= Sequence::NONE;
        (is_valid && within.contains(&base_offset) && within.contains(&last_offset)).then_some((
            batch,
            base_offset,
            Timestamp(self.last_seen),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_its_format() {
        let record = UncommittedRecord {
            id: 1,
            base_offset: 2,
            max_timestamp: 3,
            last_seen: 4,
            base_sequence: 5,
            last_offset_delta: 6,
            content: 7,
            epoch: 8,
        };
        golden::assert_bytes!("uncommitted_batch", [golden::archive(&record)]);
    }
}
