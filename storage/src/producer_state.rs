//! Idempotence state of one partition: what each producer wrote last (KIP-98, KIP-360).
//!
//! A producer numbers its records per partition. For each producer id the partition remembers the epoch and the last
//! five batches, and so tells a batch that continues from one that was seen before (a retry) and from one that leaves
//! a gap. The rules are those of Kafka 4.3, each tried on a 4.3.1 broker ([`ProducerState::check`]): a producer without state, be it
//! new or expired, may begin at any sequence. That it does not begin behind a batch that was refused is for the caller to see to.
//!
//! # Contract with the log
//! * `check`, then fix the offsets, then [`ProducerState::record`], without a pause in between: the state is that of
//!   the log's *staged* end, so that batches in flight are checked against those before them.
//! * A [`ProducerCheck::Duplicate`] names a batch that may still be in flight: the answer "success" must wait until
//!   its last offset is flushed. Kafka goes by the numbers alone; here the records of another client must be the same too
//!   ([`Content`]), or somebody is told that records are stored that are not.
//! * Staged batches are not rolled back. The only way for a staged batch to fail is a failed commit, which poisons
//!   the shard's ring: no produce is accepted until restart, and recovery restores a snapshot and replays the batches
//!   that are on disk.
//! * A log with one replica is never cut, and has one state, of its end. That of a replicated one is as of the high watermark, with the
//!   batches above beside it (`above`): a batch is judged by both, a cut drops the second, a rising watermark folds it into the first.
//!   Nothing is ever rebuilt from headers.
//! * [`ProducerState::snapshot`] is the state at exactly one offset, the log's end when it is taken. It must not
//!   become the truth before everything below that offset is durable: a sequence remembered without its records
//!   would turn the retry of a lost batch into a false success. [`ProducerState::restore`] demands the same offset,
//!   and the caller replays every batch from there on with `record`.
//!
//! # Memory
//! A partition without producers owns no heap. One producer costs about 120 bytes, however much it writes. They are bounded
//! for the shard, by a [`ProducerBudget`]: of a client that takes much of it new producers are refused, and none is forgotten that
//! may still send something again ([`ProducerExpiry`]). Time here is the broker's clock, not the records' timestamps as in Kafka,
//! where a producer of old records is expired at once.

mod above;
mod active;
mod budget;
mod content;
mod expiry;
mod producer;
mod snapshot;
mod table;

use std::fmt;
use std::rc::Rc;

use reactor::planted::{Planted, planted};
use wire::kafka::record_batch::BatchHeader;

use crate::corrupt::Corrupt;
use crate::options::Purpose;
use crate::shares::Origin;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

pub use active::ActiveProducer;
pub use budget::ProducerBudget;
pub use content::Content;
pub use expiry::ProducerExpiry;
pub use producer::BATCHES_KEPT;
pub(crate) use snapshot::{Parts, goes_on, parts};

use above::Above;
pub(crate) use above::AboveRecord;
use producer::{Producer, WrittenBatch};
use table::Table;

/// The fields of an idempotent batch that its producer set, checked for sense.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
    /// Who wrote it; not negative.
    pub id: ProducerId,
    /// In which incarnation; not negative.
    pub epoch: ProducerEpoch,
    /// Sequence of its first record; [`Sequence::NONE`] in a control batch, and in what a coordinator writes for a producer.
    pub base_sequence: Sequence,
    /// Offset of its last record less that of its first; not negative.
    pub last_offset_delta: i32,
    /// Its largest timestamp as it will lie in the log.
    pub max_timestamp: Timestamp,
    /// Who sent it.
    pub origin: Origin,
    /// What is in it: to be noted, not to be judged.
    pub content: Content,
}

/// A batch has a producer id but a negative epoch or length, or a sequence below −1 (Kafka: `INVALID_RECORD`; it lets a negative epoch
/// pass, which no client sends, for then nothing is checked).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidProducerBatch;

impl fmt::Display for InvalidProducerBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the batch has a producer id but no valid epoch and sequence")
    }
}

impl std::error::Error for InvalidProducerBatch {}

impl ProducerBatch {
    /// What `header` says about its producer, the content left out; `None` when it has none.
    pub fn of(header: &BatchHeader, origin: Origin) -> Result<Option<Self>, InvalidProducerBatch> {
        if !ProducerId(header.producer_id).is_some() {
            return Ok(None);
        }
        if header.producer_epoch < 0 || header.base_sequence < -1 || header.last_offset_delta < 0 {
            return Err(InvalidProducerBatch);
        }
        Ok(Some(Self {
            id: ProducerId(header.producer_id),
            epoch: ProducerEpoch(header.producer_epoch),
            base_sequence: if header.attributes.is_control() {
                Sequence::NONE
            } else {
                Sequence(header.base_sequence)
            },
            last_offset_delta: header.last_offset_delta,
            max_timestamp: Timestamp(header.max_timestamp),
            origin,
            content: Content::UNKNOWN,
        }))
    }

    /// The same with the content of the batch, which its client `sent` with this header.
    #[must_use]
    pub fn with_content(self, sent: &BatchHeader) -> Self {
        Self { content: Content::of(sent), ..self }
    }

    /// Whether its records are numbered. If not, only its epoch counts.
    pub fn has_sequence(&self) -> bool {
        self.base_sequence != Sequence::NONE
    }

    /// Sequence of the last record, if they have any.
    pub fn last_sequence(&self) -> Sequence {
        if self.has_sequence() {
            self.base_sequence.wrapping_add(self.last_offset_delta)
        } else {
            Sequence::NONE
        }
    }
}

/// Where a batch lies that a producer has sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DuplicateBatch {
    /// Offset of its first record: what the producer is answered.
    pub base_offset: Offset,
    /// Offset of its last record: what must be flushed before the answer.
    pub last_offset: Offset,
    /// Its largest timestamp. Kafka 4.3.1 answers it as the append time, whatever the topic's timestamp type.
    pub timestamp: Timestamp,
    /// What is in it.
    pub content: Content,
    /// Who wrote last with the producer's id; nobody can say of one that has not since a start.
    pub origin: Origin,
}

/// What the state says about a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerCheck {
    /// It continues, or begins: append it.
    Ok,
    /// It is one of the producer's last five: answer success, once that one is flushed.
    Duplicate(DuplicateBatch),
    /// One of the last five has its sequences and other records, and somebody else writes with the same id
    /// (`UNKNOWN_PRODUCER_ID`, upon which clients begin anew with another id or epoch).
    OtherRecords,
    /// It leaves a gap, or is older than the last five (Kafka: `OUT_OF_ORDER_SEQUENCE_NUMBER`).
    OutOfOrderSequence {
        /// The sequence that would continue.
        expected: Sequence,
    },
    /// A newer incarnation of the producer has written here (Kafka: `INVALID_PRODUCER_EPOCH`).
    InvalidProducerEpoch {
        /// The epoch of the newer incarnation.
        current: ProducerEpoch,
    },
    /// The producer is new here, and there is no memory for this client to recognise its retries (`POLICY_VIOLATION`, which
    /// clients give to their users with its text, without trying again).
    NoRoom,
}

/// The producers of one partition.
pub struct ProducerState {
    /// In a box: most partitions have none, and 100,000 of them pay 8 bytes each. Never an empty one.
    producers: Option<Box<Table>>,
    /// The same.
    above: Option<Box<Above>>,
    budget: Rc<ProducerBudget>,
}

impl ProducerState {
    /// No producer yet. Allocates nothing.
    pub fn new(budget: Rc<ProducerBudget>) -> Self {
        Self { producers: None, above: None, budget }
    }

    /// Judges a batch that a client sent, by the rules of Kafka in this order:
    ///
    /// 1. a producer without state here may begin at any sequence, also where there has never been a record: its topic may have been
    ///    made again, or its first batch refused for good, and many clients never number anew;
    /// 2. same epoch and exactly the sequences of one of the last five batches: a duplicate, if the content or the client is the same,
    ///    which the caller looks at ([`ProducerState::check_content`]);
    /// 3. an older epoch is refused, and nothing else of a batch without sequence;
    /// 4. a newer epoch begins at sequence 0, else it is out of order;
    /// 5. the same epoch continues right after its last sequence (0 after `i32::MAX`), else it is out of order.
    ///
    /// And one that Kafka does not have: nobody is taken whom there is no memory to remember.
    pub fn check(&self, batch: &ProducerBatch) -> ProducerCheck {
        if let Some(producer) = self.get(batch.id) {
            return producer.check(batch);
        }
        if self.budget.has_room(batch.origin) || batch.id.is_own() || planted(Planted::ProducersForgotten) {
            return ProducerCheck::Ok;
        }
        self.budget.refuse();
        ProducerCheck::NoRoom
    }

    /// As [`Self::check`], with the whole of rule 2, for the batch that its client `sent` with this header.
    ///
    /// Clients are believed that they send their own batch again: some make it anew then, with the time of the new sending.
    pub fn check_content(&self, batch: &ProducerBatch, sent: &BatchHeader) -> ProducerCheck {
        match self.check(batch) {
            ProducerCheck::Duplicate(found)
                if found.origin.is_another_client(batch.origin)
                    && !found.content.may_be(Content::of(sent))
                    && !planted(Planted::RetriesBelieved) =>
            {
                ProducerCheck::OtherRecords
            }
            other => other,
        }
    }

    /// Notes a batch that was staged at `base_offset`, or is replayed from disk, at `now` by the broker's clock.
    ///
    /// For a new batch `check` must have answered [`ProducerCheck::Ok`]. A replayed batch is believed: it was
    /// checked when it was written. Offsets of one producer must ascend, which is asserted.
    pub fn record(&mut self, batch: &ProducerBatch, base_offset: Offset, now: Timestamp) {
        let written = WrittenBatch::of(batch, base_offset);
        if let Some(producer) = self.producers.as_mut().and_then(|producers| producers.get_mut(batch.id)) {
            // Its client may have another address since, or have been unknown since a start.
            // Who has no room takes over none of others: these would make as many again.
            let before = producer.origin;
            let is_own = || before.client() == batch.origin.client();
            if before != batch.origin
                && batch.has_sequence()
                && (is_own() || self.budget.has_room(batch.origin))
            {
                producer.origin = batch.origin;
                self.budget.forget(before);
                self.budget.remember(batch.origin, 1);
            }
            return producer.record(batch.epoch, written, now);
        }
        if planted(Planted::ProducersForgotten) && !self.budget.has_room(batch.origin) {
            self.clear();
        }
        let mut producer = Producer::new(batch.epoch, written, now);
        producer.origin = batch.origin;
        self.change(|producers, budget| {
            budget.remember(batch.origin, 1);
            producers.insert(batch.id, producer);
        });
    }

    /// As [`Self::record`], of a batch above the high watermark.
    pub(crate) fn record_above(&mut self, batch: &ProducerBatch, base_offset: Offset, now: Timestamp) {
        if planted(Planted::NothingAboveWatermark) {
            return self.record(batch, base_offset, now);
        }
        if self.above.as_ref().is_some_and(|above| above.is_full()) {
            self.commit_oldest(Offset::MAX);
        }
        self.budget.shares.take(batch.origin, above::BYTES_EACH);
        self.above.get_or_insert_default().push((*batch, base_offset, now), self.producers.as_deref());
    }

    /// Whether a leader may take another batch above the high watermark. Who has no memory left goes on with as many as a producer has
    /// on their way.
    pub(crate) fn has_room_above(&self, batch: &ProducerBatch, purpose: Purpose) -> bool {
        self.above.as_ref().is_none_or(|above| {
            let is_usual = purpose != Purpose::Data || above.count_of(batch.id) < BATCHES_KEPT;
            !above.is_full() && (is_usual || self.budget.has_room(batch.origin))
        })
    }

    /// For a new producer of a partition with several replicas, whom [`Self::check`] has refused.
    pub(crate) fn has_room_beside_followed(&self, batch: &ProducerBatch) -> bool {
        self.budget.has_room_beside_followed(batch.origin)
    }

    /// The batches below this offset are committed.
    pub(crate) fn commit_below(&mut self, high_watermark: Offset) {
        while self.commit_oldest(high_watermark) {}
    }

    fn commit_oldest(&mut self, below: Offset) -> bool {
        let Some((batch, base_offset, seen)) = self.above.as_mut().and_then(|above| above.pop_below(below))
        else {
            return false;
        };
        self.above.take_if(|above| above.is_empty());
        self.budget.shares.give_back(batch.origin, above::BYTES_EACH);
        self.record(&batch, base_offset, seen);
        true
    }

    /// Takes all batches above the high watermark away, oldest first.
    fn take_above(&mut self) -> Vec<above::Noted> {
        let all: Vec<_> = self.above.take().into_iter().flat_map(|above| above.into_batches()).collect();
        for (batch, ..) in &all {
            self.budget.shares.give_back(batch.origin, above::BYTES_EACH);
        }
        all
    }

    /// The batches above the high watermark, for a checkpoint. The others are in [`Self::parts`].
    pub(crate) fn above(&self) -> Vec<AboveRecord> {
        self.above.as_ref().map_or_else(Vec::new, |above| above.records())
    }

    /// Takes those in again, after the others, for a log that ends at `end`.
    pub(crate) fn take_in_above(&mut self, records: &[AboveRecord], end: Offset) -> Result<(), Corrupt> {
        let mut from = Offset::ZERO;
        for (entry, record) in records.iter().enumerate() {
            let follows = |(batch, base_offset, _): &above::Noted| {
                self.get(batch.id).is_none_or(|known| known.newest.last_offset < *base_offset)
            };
            let Some((batch, base_offset, seen)) = record.noted(from..end).filter(follows) else {
                return Err(Corrupt {
                    what: "batches above the high watermark",
                    entry,
                    why: "out of its place",
                });
            };
            self.record_above(&batch, base_offset, seen);
            from = Offset(base_offset.0 + i64::from(batch.last_offset_delta) + 1);
        }
        Ok(())
    }

    /// Forgets some idle producers, as [`ProducerExpiry`] says. Begins at 0; answers where the next step does, `None` after the
    /// last.
    pub fn expire(&mut self, expiry: &ProducerExpiry, from: usize) -> Option<usize> {
        self.expire_but(expiry, from, |_| false)
    }

    /// The same, but for some.
    pub(crate) fn expire_but(
        &mut self,
        expiry: &ProducerExpiry,
        from: usize,
        stays: impl Fn(ProducerId) -> bool,
    ) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let mut early = 0;
        let next = self.change(|producers, budget| {
            producers.retain_from(from, |id, producer| {
                let kept = id.is_own() || expiry.keeps(producer) || stays(id);
                if !kept {
                    early += u64::from(!expiry.is_due(producer));
                    budget.forget(producer.origin);
                }
                kept
            })
        });
        self.budget.note_forgotten_early(early);
        next
    }

    /// The log was cut to end at `log_end`: forgets the batches at or above.
    ///
    /// At or above the high watermark the state is as it was there. Below, where only an unclean election cuts, a producer of which no
    /// batch is left is forgotten as a whole, and may begin anew at any sequence; one that
    /// keeps some continues after them. What was displaced from the last five, or from an older epoch, by the
    /// batches that are gone does not come back: the state then recognises fewer retries, but refuses no batch that
    /// continues.
    pub fn truncate(&mut self, log_end: Offset) {
        let above = self.take_above();
        let is_all_above = above.first().is_some_and(|(_, base_offset, _)| *base_offset <= log_end);
        for (batch, base_offset, seen) in above.into_iter().take_while(|(_, base, _)| *base < log_end) {
            self.record_above(&batch, base_offset, seen);
        }
        if self.is_empty() || is_all_above {
            return;
        }
        self.change(|producers, budget| {
            producers.retain(|_, producer| {
                let kept = producer.truncate(log_end);
                if !kept {
                    budget.forget(producer.origin);
                }
                kept
            });
        });
    }

    /// Forgets everything.
    pub fn clear(&mut self) {
        self.take_above();
        if let Some(producers) = self.producers.take() {
            self.budget.forget_all(*producers);
        }
    }

    /// Number of producers, as of the high watermark.
    pub fn len(&self) -> usize {
        self.producers.as_ref().map_or(0, |producers| producers.len())
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.producers.is_none()
    }

    /// Bytes on the heap.
    pub fn heap_bytes(&self) -> usize {
        self.producers.as_ref().map_or(0, |producers| producers.heap_bytes())
    }

    /// The state as bytes, at `at`, the log's end; `None` when there is no producer.
    ///
    /// Every batch noted must lie below `at`, which is asserted.
    pub fn snapshot(&self, at: Offset) -> Option<Vec<u8>> {
        self.parts(at, usize::MAX).next()
    }

    /// The same in parts of about `most` bytes, each made when it is asked for: of the state as it is now, whatever comes meanwhile.
    pub(crate) fn parts(&self, at: Offset, most: usize) -> Parts {
        Parts::new(self.producers.as_ref().map_or_else(Vec::new, |producers| producers.chunks()), at, most)
    }

    /// The state whose [`ProducerState::snapshot`] at `at` is `bytes`, whatever the budget says: these producers were taken.
    ///
    /// The bytes are checked whole: layout, version, the offset, and that what they say can have come from
    /// `record`. Fails without allocating more than the bytes justify. A flipped bit inside a number may pass, so
    /// the file around carries a checksum.
    pub fn restore(bytes: &[u8], at: Offset, budget: Rc<ProducerBudget>) -> Result<Self, Corrupt> {
        let mut state = Self::new(budget);
        for part in parts(bytes) {
            state.take_in(part, at)?;
        }
        Ok(state)
    }

    /// Takes in the producers of one of the [`parts`] of a snapshot, after those before it.
    pub(crate) fn take_in(&mut self, part: &[u8], at: Offset) -> Result<(), Corrupt> {
        let producers = snapshot::decode(part, at)?;
        let count = producers.len();
        let follow = self.change(|all, budget| {
            let follow = all.append(producers);
            if follow {
                budget.remember(Origin::UNKNOWN, count);
            }
            follow
        });
        let why = "producers do not follow those before";
        if follow { Ok(()) } else { Err(Corrupt { what: "producer state", entry: 0, why }) }
    }

    /// Takes in one of the [`parts`] of another replica's state, which knows batches that this one never had. Who has written at or above
    /// `committed` there is left out: that batch comes by itself.
    pub(crate) fn adopt(
        &mut self,
        part: &[u8],
        at: Offset,
        committed: Offset,
        now: Timestamp,
    ) -> Result<(), Corrupt> {
        let theirs = snapshot::decode(part, at)?;
        self.change(|all, budget| {
            for (id, producer) in theirs.behind(None).filter(|(_, each)| each.newest.last_offset < committed)
            {
                // The leader's clock is not the one by which it gets old here.
                let mut producer = producer.clone();
                producer.seen = now;
                match all.get_mut(*id) {
                    // Not if all that it knows of the epoch is a marker.
                    Some(own)
                        if own.newest.last_offset > producer.newest.last_offset
                            && (own.newest.has_sequence() || own.epoch != producer.epoch) => {}
                    Some(own) => {
                        let origin = own.origin;
                        if own.newest.last_offset == producer.newest.last_offset {
                            producer.seen = own.seen;
                        }
                        *own = producer;
                        own.origin = origin;
                    }
                    None => {
                        budget.remember(Origin::UNKNOWN, 1);
                        all.insert(*id, producer);
                    }
                }
            }
        });
        Ok(())
    }

    /// Whether this producer has a state.
    pub fn knows(&self, id: ProducerId) -> bool {
        self.get(id).is_some()
    }

    fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.above.as_ref().and_then(|above| above.get(id)).or_else(|| self.producers.as_ref()?.get(id))
    }

    /// Every change in the number of producers comes by here, so that the budget knows what they take beside their own bytes,
    /// which `change` tells it of.
    fn change<R>(&mut self, change: impl FnOnce(&mut Table, &ProducerBudget) -> R) -> R {
        let before = self.spare_bytes();
        let producers = self.producers.get_or_insert_default();
        let result = change(producers, &self.budget);
        if producers.len() == 0 {
            self.producers = None;
        }
        self.budget.resize(before, self.spare_bytes());
        result
    }

    fn spare_bytes(&self) -> usize {
        self.producers.as_ref().map_or(0, |producers| producers.spare_bytes())
    }
}

impl Drop for ProducerState {
    fn drop(&mut self) {
        self.clear();
    }
}

impl fmt::Debug for ProducerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerState").field("producers", &self.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
