//! The idempotent producer state of one partition (KIP-98, KIP-360).
//!
//! A producer numbers its records per partition. For each producer id, the partition keeps the epoch and the
//! last five batches, and so can tell the next batch from a retry or a gap. The rules are those of Kafka 4.3,
//! and each was verified against a 4.3.1 broker (see [`ProducerState::check`]). A producer without state,
//! whether new or expired, may start at any sequence. The caller must ensure that it does not start after a
//! batch that was rejected.
//!
//! # Contract with the log
//! * Call `check`, assign the offsets and call [`ProducerState::record`] without yielding. The state reflects
//!   the log's *staged* end, so batches in flight are checked against those before them.
//! * A [`ProducerCheck::Duplicate`] may refer to a batch that is still in flight, so success must not be
//!   returned until its last offset is flushed. Kafka compares only sequences. Here, a batch from a different
//!   client must also have the same records ([`ContentCrc`]), so that records that were never stored are not
//!   acknowledged.
//! * Staged batches are never rolled back. They can fail only through a failed commit, which poisons the
//!   shard's commit log until restart. Recovery then restores a snapshot and replays the batches on disk.
//! * A log with one replica is never truncated, and has a single state as of its end. A replicated log has
//!   its state as of the high watermark, plus the batches above it (see `uncommitted`). New batches are
//!   checked against both, truncation drops uncommitted batches, and an advancing high watermark folds them
//!   into the state. The state is never rebuilt from batch headers.
//! * [`ProducerState::snapshot`] is the state at exactly one offset, the log end offset at that time. It must
//!   not take effect until everything below that offset is durable, or the retry of a lost batch would be
//!   acknowledged as a duplicate. [`ProducerState::restore`] requires the same offset, and the caller replays
//!   all later batches with `record`.
//!
//! # Memory
//! A partition without producers allocates nothing, and each producer takes about 120 bytes. A
//! [`ProducerBudget`] limits the total per node. A client that uses too much has its new producers rejected,
//! but no producer that might still retry is dropped (see [`ProducerExpiry`]). Expiry uses the broker's
//! clock. Kafka uses record timestamps, and so immediately expires a producer of old records.

mod active;
mod budget;
mod clients;
mod content;
mod expiry;
mod producer;
mod snapshot;
mod table;
mod uncommitted;

use std::fmt;
use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use wire::kafka::record_batch::BatchHeader;

use crate::corrupt::Corrupt;
use crate::options::Purpose;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

pub use active::ActiveProducer;
pub use budget::ProducerBudget;
pub(crate) use clients::ProducerClients;
pub use content::ContentCrc;
pub use expiry::ProducerExpiry;
pub use producer::BATCHES_RETAINED;
pub(crate) use snapshot::{SnapshotParts, is_continuation, parts};

use producer::{Producer, WrittenBatch};
use table::ProducerTable;
use uncommitted::UncommittedBatches;
pub(crate) use uncommitted::UncommittedRecord;

/// The validated producer fields of an idempotent batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
    /// The producer id. It is never negative.
    pub id: ProducerId,
    /// The producer epoch. It is never negative.
    pub epoch: ProducerEpoch,
    /// The sequence of the first record. It is [`Sequence::NONE`] for control batches and for batches that a
    /// coordinator writes on a producer's behalf.
    pub base_sequence: Sequence,
    /// The last offset minus the base offset. It is never negative.
    pub last_offset_delta: i32,
    /// The batch's maximum timestamp, as stored in the log.
    pub max_timestamp: Timestamp,
    /// The client that sent the batch.
    pub client: ClientKey,
    /// The CRC of the batch's records. It is stored with the batch, but [`ProducerState::check`] ignores it.
    pub content: ContentCrc,
}

/// A batch has a producer id, but a negative epoch or offset delta, or a sequence below -1
/// (`INVALID_RECORD`).
///
/// Kafka accepts a negative epoch and then skips all checks, but no client sends one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the batch has a producer id but no valid epoch and sequence")]
pub struct InvalidProducerBatch;

impl ProducerBatch {
    /// Extracts the producer fields from `header`, leaving the content unknown. Returns `None` if the batch
    /// has no producer id.
    pub fn from_header(
        header: &BatchHeader,
        client: ClientKey,
    ) -> Result<Option<Self>, InvalidProducerBatch> {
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
            client,
            content: ContentCrc::UNKNOWN,
        }))
    }

    /// Sets the content CRC from the header that the client sent.
    #[must_use]
    pub fn with_content(self, client_header: &BatchHeader) -> Self {
        Self { content: ContentCrc::from_header(client_header), ..self }
    }

    /// Returns whether the batch has sequence numbers. If not, only its epoch is checked.
    pub fn has_sequence(&self) -> bool {
        self.base_sequence != Sequence::NONE
    }

    /// Returns the sequence of the last record, or [`Sequence::NONE`].
    pub fn last_sequence(&self) -> Sequence {
        if self.has_sequence() {
            self.base_sequence.wrapping_add(self.last_offset_delta)
        } else {
            Sequence::NONE
        }
    }
}

/// The original of a batch that a producer has retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DuplicateBatch {
    /// The offset of the first record, which is returned to the producer.
    pub base_offset: Offset,
    /// The offset of the last record, which must be flushed before responding.
    pub last_offset: Offset,
    /// The batch's maximum timestamp. Kafka 4.3.1 returns it as the log append time, regardless of the
    /// topic's timestamp type.
    pub timestamp: Timestamp,
    /// The CRC of the batch's records.
    pub content: ContentCrc,
    /// The client that last wrote with this producer id. It is unknown if the producer has not written since
    /// startup.
    pub client: ClientKey,
}

/// The result of checking a batch against the producer state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerCheck {
    /// The batch is the producer's first or next one, and should be appended.
    Ok,
    /// The batch repeats one of the producer's last five. Return success once the original is flushed.
    Duplicate(DuplicateBatch),
    /// One of the last five batches has the same sequences but different records, and came from another
    /// client with the same producer id. This maps to `UNKNOWN_PRODUCER_ID`, which makes clients restart with
    /// a new id or epoch.
    ConflictingRecords,
    /// The batch leaves a sequence gap, or is older than the last five (`OUT_OF_ORDER_SEQUENCE_NUMBER`).
    OutOfOrderSequence {
        /// The next expected sequence.
        expected: Sequence,
    },
    /// The producer has been fenced by a newer epoch (`INVALID_PRODUCER_EPOCH`).
    InvalidProducerEpoch {
        /// The producer's current epoch.
        current: ProducerEpoch,
    },
    /// The producer is new, and its client has exhausted its share of the producer state memory. This maps to
    /// `POLICY_VIOLATION`, which clients report with its message and do not retry.
    TooManyProducers,
}

impl ProducerCheck {
    /// Returns whether this result rejects a nontransactional batch only because it is ahead of the expected
    /// sequence. Sequences wrap, so being ahead by more than half of their range counts as being behind.
    pub(crate) fn is_sequence_gap(self, header: &BatchHeader) -> bool {
        let Self::OutOfOrderSequence { expected } = self else { return false };
        !header.attributes.is_transactional()
            && Sequence(header.base_sequence).wrapping_sub(expected.0).0 <= i32::MAX / 2
    }
}

/// The state of all producers of one partition.
pub struct ProducerState {
    /// The committed state, or `None` if it is empty. It is boxed so that a partition without producers pays
    /// only 8 bytes.
    producers: Option<Box<ProducerTable>>,
    /// The batches at or above the high watermark, or `None` if there are none.
    uncommitted: Option<Box<UncommittedBatches>>,
    budget: Rc<ProducerBudget>,
}

impl ProducerState {
    /// Creates an empty state without allocating.
    pub fn new(budget: Rc<ProducerBudget>) -> Self {
        Self { producers: None, uncommitted: None, budget }
    }

    /// Checks a client's batch using Kafka's rules, in this order:
    ///
    /// 1. A producer without state may start at any sequence, even in an empty log. Its topic may have been
    ///    recreated or its first batch rejected permanently, and many clients never reset their sequences.
    /// 2. A batch with the same epoch and sequences as one of the last five is a duplicate, provided that its
    ///    content or client is the same. [`ProducerState::check_content`] checks that condition.
    /// 3. An older epoch is rejected. This is the only check for a batch without a sequence.
    /// 4. A newer epoch must start at sequence 0.
    /// 5. The same epoch must continue right after its last sequence, wrapping to 0 after `i32::MAX`.
    ///
    /// Unlike Kafka, this also rejects a new producer if there is no memory for its state.
    pub fn check(&self, batch: &ProducerBatch) -> ProducerCheck {
        if let Some(producer) = self.get(batch.id) {
            return producer.check(batch);
        }
        if self.budget.has_capacity(batch.client)
            || batch.id.is_internal()
            || is_injected(InjectedBug::ProducerStateEvicted)
        {
            return ProducerCheck::Ok;
        }
        self.budget.count_rejection();
        ProducerCheck::TooManyProducers
    }

    /// Like [`Self::check`], but also compares the content of a duplicate from a different client, using the
    /// header that the client sent.
    ///
    /// A duplicate from the same client is trusted, because some clients rebuild a batch with new timestamps
    /// when they retry.
    pub fn check_content(&self, batch: &ProducerBatch, client_header: &BatchHeader) -> ProducerCheck {
        match self.check(batch) {
            ProducerCheck::Duplicate(found)
                if found.client.is_different_client(batch.client)
                    && !found.content.may_match(ContentCrc::from_header(client_header))
                    && !is_injected(InjectedBug::DuplicateBySequenceOnly) =>
            {
                ProducerCheck::ConflictingRecords
            }
            other => other,
        }
    }

    /// Records a batch that was staged or replayed at `base_offset`, at broker time `now`.
    ///
    /// For a new batch, `check` must have returned [`ProducerCheck::Ok`] or a permitted gap. A replayed batch
    /// is trusted, since it was checked when it was first written.
    ///
    /// Panics if a producer's offsets do not ascend.
    pub fn record(&mut self, batch: &ProducerBatch, base_offset: Offset, now: Timestamp) {
        let written = WrittenBatch::new(batch, base_offset);
        if let Some(producer) = self.producers.as_mut().and_then(|producers| producers.get_mut(batch.id)) {
            // Move the charge to the current client, whose address may have changed or been unknown since
            // startup. A client at its limit cannot take over the producers of another, which could then
            // create as many again.
            let before = producer.client;
            let is_same_client = || before.client_buckets() == batch.client.client_buckets();
            if before != batch.client
                && batch.has_sequence()
                && (is_same_client() || self.budget.has_capacity(batch.client))
            {
                producer.client = batch.client;
                self.budget.release(before);
                self.budget.charge(batch.client, 1);
            }
            return producer.record(batch.epoch, written, now);
        }
        if is_injected(InjectedBug::ProducerStateEvicted) && !self.budget.has_capacity(batch.client) {
            self.clear();
        }
        let mut producer = Producer::new(batch.epoch, written, now);
        producer.client = batch.client;
        self.change(|producers, budget| {
            budget.charge(batch.client, 1);
            producers.insert(batch.id, producer);
        });
    }

    /// Like [`Self::record`], for a batch at or above the high watermark.
    pub(crate) fn record_uncommitted(&mut self, batch: &ProducerBatch, base_offset: Offset, now: Timestamp) {
        if is_injected(InjectedBug::ProducerStateCommittedEarly) {
            return self.record(batch, base_offset, now);
        }
        if self.uncommitted.as_ref().is_some_and(|above| above.is_full()) {
            self.commit_oldest(Offset::MAX);
        }
        self.budget.charge_bytes(batch.client, uncommitted::BYTES_PER_BATCH);
        self.uncommitted.get_or_insert_default().push((*batch, base_offset, now), self.producers.as_deref());
    }

    /// Returns whether the leader may accept another batch above the high watermark. A client at its memory
    /// limit still gets the usual five batches in flight per producer.
    pub(crate) fn can_add_uncommitted(&self, batch: &ProducerBatch, purpose: Purpose) -> bool {
        self.uncommitted.as_ref().is_none_or(|above| {
            let is_exempt = purpose != Purpose::Data || above.count_of(batch.id) < BATCHES_RETAINED;
            !above.is_full() && (is_exempt || self.budget.has_capacity(batch.client))
        })
    }

    /// Returns whether a replicated log may accept a new producer that [`Self::check`] has rejected for lack
    /// of memory, by not counting the state held as a follower.
    pub(crate) fn has_capacity_excluding_replicated(&self, batch: &ProducerBatch) -> bool {
        self.budget.has_capacity_excluding_replicated(batch.client)
    }

    /// Folds the batches below the new high watermark into the committed state.
    pub(crate) fn commit_below(&mut self, high_watermark: Offset) {
        while self.commit_oldest(high_watermark) {}
    }

    fn commit_oldest(&mut self, below: Offset) -> bool {
        let Some((batch, base_offset, last_seen)) =
            self.uncommitted.as_mut().and_then(|above| above.pop_below(below))
        else {
            return false;
        };
        self.uncommitted.take_if(|above| above.is_empty());
        self.budget.release_bytes(batch.client, uncommitted::BYTES_PER_BATCH);
        self.record(&batch, base_offset, last_seen);
        true
    }

    /// Removes and returns all uncommitted batches, oldest first.
    fn take_uncommitted(&mut self) -> Vec<uncommitted::UncommittedBatch> {
        let batches: Vec<_> =
            self.uncommitted.take().into_iter().flat_map(|above| above.into_batches()).collect();
        for (batch, ..) in &batches {
            self.budget.release_bytes(batch.client, uncommitted::BYTES_PER_BATCH);
        }
        batches
    }

    /// Returns the uncommitted batches for a checkpoint. The committed state is in [`Self::parts`].
    pub(crate) fn uncommitted_records(&self) -> Vec<UncommittedRecord> {
        self.uncommitted.as_ref().map_or_else(Vec::new, |above| above.records())
    }

    /// Restores the uncommitted batches of a log that ends at `end`. The committed state must be restored
    /// first.
    pub(crate) fn restore_uncommitted(
        &mut self,
        records: &[UncommittedRecord],
        end: Offset,
    ) -> Result<(), Corrupt> {
        let mut from = Offset::ZERO;
        for (entry, record) in records.iter().enumerate() {
            let follows = |(batch, base_offset, _): &uncommitted::UncommittedBatch| {
                self.get(batch.id).is_none_or(|known| known.newest.last_offset < *base_offset)
            };
            let Some((batch, base_offset, last_seen)) = record.to_batch(from..end).filter(follows) else {
                return Err(Corrupt {
                    structure: "batches above the high watermark",
                    entry,
                    reason: "batch is invalid or out of order",
                });
            };
            self.record_uncommitted(&batch, base_offset, last_seen);
            from = Offset(base_offset.0 + i64::from(batch.last_offset_delta) + 1);
        }
        Ok(())
    }

    /// Performs one step of expiring idle producers. Start with `from` set to 0. Returns the `from` for the
    /// next step, or `None` when done.
    pub fn expire(&mut self, expiry: &ProducerExpiry, from: usize) -> Option<usize> {
        self.expire_except(expiry, from, |_| false)
    }

    /// Like [`Self::expire`], but keeps the producers for which `is_exempt` returns `true`.
    pub(crate) fn expire_except(
        &mut self,
        expiry: &ProducerExpiry,
        from: usize,
        is_exempt: impl Fn(ProducerId) -> bool,
    ) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let mut early = 0;
        let next = self.change(|producers, budget| {
            producers.retain_from(from, |id, producer| {
                let kept = id.is_internal() || expiry.retains(producer) || is_exempt(id);
                if !kept {
                    early += u64::from(!expiry.is_due(producer));
                    budget.release(producer.client);
                }
                kept
            })
        });
        self.budget.count_expired_early(early);
        next
    }

    /// Removes the batches at or above `log_end`, after a truncation.
    ///
    /// At or above the high watermark, this restores the exact state at that offset. Only an unclean election
    /// truncates below it. A producer with no remaining batch is then dropped, and may restart at any
    /// sequence; other producers continue after their last remaining batch. Older batches or epochs that the
    /// removed batches had displaced are not restored, so fewer retries are recognized, but no valid next
    /// batch is rejected.
    pub fn truncate(&mut self, log_end: Offset) {
        let above = self.take_uncommitted();
        let only_uncommitted = above.first().is_some_and(|(_, base_offset, _)| *base_offset <= log_end);
        for (batch, base_offset, last_seen) in above.into_iter().take_while(|(_, base, _)| *base < log_end) {
            self.record_uncommitted(&batch, base_offset, last_seen);
        }
        if self.is_empty() || only_uncommitted {
            return;
        }
        self.change(|producers, budget| {
            producers.retain(|_, producer| {
                let kept = producer.truncate(log_end);
                if !kept {
                    budget.release(producer.client);
                }
                kept
            });
        });
    }

    /// Removes all producers.
    pub fn clear(&mut self) {
        self.take_uncommitted();
        if let Some(producers) = self.producers.take() {
            self.budget.release_all(*producers);
        }
    }

    /// Returns the number of producers as of the high watermark.
    pub fn len(&self) -> usize {
        self.producers.as_ref().map_or(0, |producers| producers.len())
    }

    /// Returns whether there are no producers as of the high watermark.
    pub fn is_empty(&self) -> bool {
        self.producers.is_none()
    }

    /// Returns the heap memory used by the committed state.
    pub fn heap_bytes(&self) -> usize {
        self.producers.as_ref().map_or(0, |producers| producers.heap_bytes())
    }

    /// Encodes the state as of `at`, the log end offset. Returns `None` if there are no producers.
    ///
    /// Panics if a recorded batch is not below `at`.
    pub fn snapshot(&self, at: Offset) -> Option<Vec<u8>> {
        self.parts(at, usize::MAX).next()
    }

    /// Like [`Self::snapshot`], but in parts of about `max_bytes`. The parts are encoded lazily, and reflect
    /// the state at the time of this call.
    pub(crate) fn parts(&self, at: Offset, max_bytes: usize) -> SnapshotParts {
        SnapshotParts::new(
            self.producers.as_ref().map_or_else(Vec::new, |producers| producers.chunks()),
            at,
            max_bytes,
        )
    }

    /// Restores the state from a [`ProducerState::snapshot`] taken at `at`. The budget is charged but not
    /// enforced, since these producers were already accepted.
    ///
    /// The layout, version, offset and internal consistency are validated, and allocations are proportional
    /// to the input. A flipped bit inside a number may go undetected, so the enclosing file must have a
    /// checksum.
    pub fn restore(bytes: &[u8], at: Offset, budget: Rc<ProducerBudget>) -> Result<Self, Corrupt> {
        let mut state = Self::new(budget);
        for part in parts(bytes) {
            state.restore_part(part, at)?;
        }
        Ok(state)
    }

    /// Restores one of the [`parts`] of a snapshot. Parts must be passed in order.
    pub(crate) fn restore_part(&mut self, part: &[u8], at: Offset) -> Result<(), Corrupt> {
        let producers = snapshot::decode(part, at)?;
        let count = producers.len();
        let in_order = self.change(|table, budget| {
            let in_order = table.append(producers);
            if in_order {
                budget.charge(ClientKey::UNKNOWN, count);
            }
            in_order
        });
        let reason = "producer ids are not ascending across parts";
        if in_order { Ok(()) } else { Err(Corrupt { structure: "producer state", entry: 0, reason }) }
    }

    /// Merges one of the [`parts`] of another replica's snapshot, which may cover batches that this replica
    /// never had. Producers whose last batch is at or above `committed` are skipped, because replication
    /// delivers that batch.
    pub(crate) fn merge(
        &mut self,
        part: &[u8],
        at: Offset,
        committed: Offset,
        now: Timestamp,
    ) -> Result<(), Corrupt> {
        let theirs = snapshot::decode(part, at)?;
        self.change(|table, budget| {
            for (id, producer) in
                theirs.iter_after(None).filter(|(_, each)| each.newest.last_offset < committed)
            {
                // Expiry uses the local clock, not the leader's.
                let mut producer = producer.clone();
                producer.last_seen = now;
                match table.get_mut(*id) {
                    // Keep newer local state, unless it is only a marker of the same epoch.
                    Some(local)
                        if local.newest.last_offset > producer.newest.last_offset
                            && (local.newest.has_sequence() || local.epoch != producer.epoch) => {}
                    Some(local) => {
                        let client = local.client;
                        if local.newest.last_offset == producer.newest.last_offset {
                            producer.last_seen = local.last_seen;
                        }
                        *local = producer;
                        local.client = client;
                    }
                    None => {
                        budget.charge(ClientKey::UNKNOWN, 1);
                        table.insert(*id, producer);
                    }
                }
            }
        });
        Ok(())
    }

    /// Returns whether there is state for this producer.
    pub fn contains(&self, id: ProducerId) -> bool {
        self.get(id).is_some()
    }

    /// Returns the last offset of this producer's latest batch, if there is state for it.
    pub fn last_offset_of(&self, id: ProducerId) -> Option<Offset> {
        self.get(id).map(|producer| producer.newest.last_offset)
    }

    fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.uncommitted.as_ref().and_then(|above| above.get(id)).or_else(|| self.producers.as_ref()?.get(id))
    }

    /// Runs `change` on the table and updates the budget for the table's overhead. Every change to the number
    /// of producers goes through here. `change` must account for the producers themselves.
    fn change<R>(&mut self, change: impl FnOnce(&mut ProducerTable, &ProducerBudget) -> R) -> R {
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
