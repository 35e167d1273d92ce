//! Batches of producers above the high watermark of a replicated log: a cut may take them yet.
//!
//! They are kept one by one, in order, and so is what they make of their producers: to judge a batch is one look, however many wait.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};

use super::producer::{Producer, WrittenBatch};
use super::table::{SLOT_BYTES, Table};
use super::{Content, ProducerBatch};
use crate::limits::BATCHES_ABOVE_MAX;
use crate::shares::Origin;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// A batch, its base offset, and when it came.
pub(super) type Noted = (ProducerBatch, Offset, Timestamp);

/// What the client of one is charged with: it may be its producer's only one, and lists grow by doubling.
pub(super) const BYTES_EACH: usize = 2 * (size_of::<Noted>() + SLOT_BYTES);

/// See the module.
#[derive(Default)]
pub(super) struct Above {
    batches: VecDeque<Noted>,
    /// Their producers as of the log's end, and how many each has here.
    at_end: BTreeMap<ProducerId, (Producer, usize)>,
}

/// One of them in a checkpoint.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct AboveRecord {
    id: i64,
    base_offset: i64,
    max_timestamp: i64,
    seen: i64,
    base_sequence: i32,
    last_offset_delta: i32,
    content: u32,
    epoch: i16,
}

impl Above {
    /// Adds the log's newest batch; `committed` are the producers as of the high watermark.
    pub(super) fn push(&mut self, noted: Noted, committed: Option<&Table>) {
        let (batch, base_offset, seen) = noted;
        assert!(!self.is_full() && self.batches.back().is_none_or(|(_, newest, _)| *newest < base_offset));
        let written = WrittenBatch::of(&batch, base_offset);
        let (known, count) = match self.at_end.remove(&batch.id) {
            Some((producer, count)) => (Some(producer), count),
            None => (committed.and_then(|table| table.get(batch.id)).cloned(), 0),
        };
        let goes_on = |mut producer: Producer| {
            producer.record(batch.epoch, written, seen);
            producer
        };
        let mut producer = known.map_or_else(|| Producer::new(batch.epoch, written, seen), goes_on);
        producer.origin = batch.origin;
        self.at_end.insert(batch.id, (producer, count + 1));
        self.batches.push_back(noted);
    }

    /// Takes the oldest away if all of it lies below an offset.
    pub(super) fn pop_below(&mut self, offset: Offset) -> Option<Noted> {
        let noted @ (batch, base_offset, _) = *self.batches.front()?;
        if WrittenBatch::of(&batch, base_offset).last_offset >= offset {
            return None;
        }
        self.batches.pop_front();
        if self.batches.len() < self.batches.capacity() / 4 {
            self.batches.shrink_to_fit();
        }
        let Some((_, count)) = self.at_end.get_mut(&batch.id) else {
            unreachable!("each batch has its producer")
        };
        *count -= 1;
        if *count == 0 {
            self.at_end.remove(&batch.id);
        }
        assert!(self.batches.is_empty() == self.at_end.is_empty());
        Some(noted)
    }

    /// A producer that has a batch here, as of the log's end.
    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.at_end.get(&id).map(|(producer, _)| producer)
    }

    /// How many of them a producer has.
    pub(super) fn count_of(&self, id: ProducerId) -> usize {
        self.at_end.get(&id).map_or(0, |(_, count)| *count)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.batches.len() >= BATCHES_ABOVE_MAX.count()
    }

    pub(super) fn into_batches(self) -> VecDeque<Noted> {
        self.batches
    }

    pub(super) fn records(&self) -> Vec<AboveRecord> {
        let record = |(batch, base_offset, seen): &Noted| AboveRecord {
            id: batch.id.0,
            base_offset: base_offset.0,
            max_timestamp: batch.max_timestamp.0,
            seen: seen.0,
            base_sequence: batch.base_sequence.0,
            last_offset_delta: batch.last_offset_delta,
            content: batch.content.0,
            epoch: batch.epoch.0,
        };
        self.batches.iter().map(record).collect()
    }
}

impl AboveRecord {
    /// `None` when it is no batch within these offsets.
    pub(super) fn noted(&self, within: Range<Offset>) -> Option<Noted> {
        let base_offset = Offset(self.base_offset);
        let last_offset = base_offset.checked_add(self.last_offset_delta.into())?;
        let batch = ProducerBatch {
            id: ProducerId(self.id),
            epoch: ProducerEpoch(self.epoch),
            base_sequence: Sequence(self.base_sequence),
            last_offset_delta: self.last_offset_delta,
            max_timestamp: Timestamp(self.max_timestamp),
            origin: Origin::UNKNOWN,
            content: Content(self.content),
        };
        let is_sane = self.id >= 0 && self.epoch >= 0 && batch.base_sequence >= Sequence::NONE;
        (is_sane && within.contains(&base_offset) && within.contains(&last_offset)).then_some((
            batch,
            base_offset,
            Timestamp(self.seen),
        ))
    }
}
