//! The append path for leaders and followers: producer validation, admission, offset assignment and staging.
//!
//! A batch is validated and staged in a single poll, and is validated again after every wait, so no other
//! change can come between the two. The batches of a log become durable in the order in which they were
//! staged. If one fails, the commit log is poisoned and no later batch is acknowledged. A rejected batch
//! leaves the log unchanged.

use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use wire::kafka::record_batch::BatchHeader;

use crate::commit_log::admission::AppendReservation;
use crate::commit_log::{BatchToStage, CommitTarget};
use crate::error::{StageError, StorageError};
use crate::limits::INODE_RESERVE;
use crate::log_state::transactions::TransactionRole;
use crate::log_state::{Health, IncomingBatch, LogCore};
use crate::options::Purpose;
use crate::producer_state::{DuplicateBatch, ProducerBatch, ProducerCheck};
use crate::shard_state::handle::Log;
use crate::types::Weight;
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// A record batch to append, with the attributes needed to admit it.
#[derive(Clone, Copy, Debug)]
pub struct Append<'a> {
    /// One complete batch whose CRC the caller has verified or computed.
    ///
    /// The commit's checksum is derived from the batch's CRC, so a wrong CRC makes the whole commit
    /// unreadable. The base offset and leader epoch are set in the log's copy.
    pub bytes: &'a Bytes,
    /// The header to store. If the topic overrides timestamps, it differs from the header in `bytes` in its
    /// timestamp type, timestamp and checksum (see [`crc_with_header`](crate::crc_with_header)).
    pub header: &'a BatchHeader,
    /// The header as the client sent it, before any recompression. It is used to recognize retries.
    pub client_header: &'a BatchHeader,
    /// Whether the batch is user data or coordinator state.
    pub purpose: Purpose,
    /// The client that sent the batch.
    pub client: ClientKey,
    /// The admission class, which depends on how much the client sends.
    pub weight: Weight,
    /// Whether to accept the batch if it [skips sequence numbers](Log::is_sequence_gap), because a crash may have
    /// lost its acknowledged predecessors. The caller must ensure that the client will not retry those.
    pub allows_sequence_gap: bool,
    /// Whether the caller expects to acknowledge the batch before it is durable. Its commit may then start a few
    /// milliseconds later, unless the log is [watched](Log::watch), a task waits for the commit, or
    /// [`Log::expedite_commit`] is called.
    pub is_deferrable: bool,
}

impl<'a> Append<'a> {
    /// Creates a light append of user data from an unknown client, with an unmodified header.
    pub fn new(bytes: &'a Bytes, header: &'a BatchHeader) -> Self {
        Self {
            bytes,
            header,
            client_header: header,
            purpose: Purpose::Data,
            client: ClientKey::UNKNOWN,
            weight: Weight::Light,
            allows_sequence_gap: false,
            is_deferrable: false,
        }
    }
}

/// Whether a batch is appended as the leader or as a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendSource {
    /// The batch is validated against its producer's state and is assigned the next offsets.
    Leader {
        /// The leader epoch under which the batch is appended.
        epoch: LeaderEpoch,
    },
    /// The leader has already assigned the offsets. The batch is not validated against producer state and
    /// keeps the epoch in its header. Only valid for a replicated log.
    Follower {
        /// The batch's base offset on the leader, which must equal this log's end offset.
        base: Offset,
        /// The leader epoch under which the batch was received.
        epoch: LeaderEpoch,
    },
}

/// A batch that has been assigned its offsets, but may not be durable yet.
#[derive(Clone, Copy, Debug)]
pub struct StagedAppend {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The offset of the last record.
    pub last_offset: Offset,
    /// The maximum timestamp of the original batch if this one was a duplicate, in which case nothing was
    /// appended.
    pub duplicate_timestamp: Option<Timestamp>,
    /// The ticket to pass to [`Log::wait_durable`].
    pub ticket: DurabilityTicket,
}

/// Identifies a staged batch for [`Log::wait_durable`].
#[derive(Clone, Copy, Debug)]
pub struct DurabilityTicket(WaitTarget);

#[derive(Clone, Copy, Debug)]
enum WaitTarget {
    Commit(CommitTarget),
    /// The last offset of the original of a duplicate. The original may not be durable yet.
    Original(Offset),
    /// The batch is in a memory log, and will never be written.
    Memory,
}

impl From<DuplicateBatch> for StagedAppend {
    fn from(DuplicateBatch { base_offset, last_offset, timestamp, .. }: DuplicateBatch) -> Self {
        Self {
            base_offset,
            last_offset,
            duplicate_timestamp: Some(timestamp),
            ticket: DurabilityTicket(WaitTarget::Original(last_offset)),
        }
    }
}

impl Log {
    /// Stages a batch, waiting for capacity and for the client's turn in the admission queue.
    ///
    /// When this returns, the log has a copy of the batch and its order is fixed. Use [`Log::wait_durable`]
    /// to wait until it is on disk.
    ///
    /// # Errors
    /// Any [`StageError`] except [`StageError::Full`].
    pub async fn append(&self, append: Append<'_>, source: AppendSource) -> Result<StagedAppend, StageError> {
        self.append_if(append, source, || true).await
    }

    /// Like [`Self::append`], but fails with [`StageError::TransactionMismatch`] unless
    /// `is_expected_transaction` returns `true` in the poll that stages the batch.
    pub async fn append_if(
        &self,
        append: Append<'_>,
        source: AppendSource,
        is_expected_transaction: impl Fn() -> bool,
    ) -> Result<StagedAppend, StageError> {
        let commit = &self.store.commit;
        let staged = loop {
            if !is_expected_transaction() {
                return Err(StageError::TransactionMismatch);
            }
            match self.try_append(append, source) {
                Err(StageError::Full) => {
                    commit
                        .admit(
                            append.bytes.len(),
                            append.purpose,
                            append.client,
                            append.weight,
                            Some(&self.cell),
                        )
                        .await?;
                }
                result => break result?,
            }
        };
        if let WaitTarget::Commit(target @ CommitTarget::Large(_)) = staged.ticket.0 {
            commit.wait_staged(target).await.map_err(|error| match error {
                StorageError::Gone => StageError::Gone,
                _ => StageError::Poisoned,
            })?;
        }
        Ok(staged)
    }

    /// Like [`Self::append`], but never waits. A batch that spans many commits is copied after the call
    /// returns, and its bytes are retained until then.
    ///
    /// # Errors
    /// Any [`StageError`]. [`StageError::Full`] is not returned in the poll in which
    /// [`Store::admit_to`](crate::Store::admit_to) has admitted the batch.
    pub fn try_append(&self, append: Append<'_>, source: AppendSource) -> Result<StagedAppend, StageError> {
        let header = append.header;
        if header.size != append.bytes.len() || header.last_offset_delta < 0 {
            return Err(StageError::Invalid);
        }
        let mut producer =
            ProducerBatch::from_header(header, append.client).map_err(|_| StageError::Invalid)?;
        let core = self.cell.core.borrow();
        let epoch = match source {
            AppendSource::Leader { epoch } | AppendSource::Follower { epoch, .. } if epoch < core.fence => {
                return Err(StageError::Fenced);
            }
            AppendSource::Leader { epoch } => epoch,
            AppendSource::Follower { .. } if core.high_watermark.is_none() => {
                return Err(StageError::Invalid);
            }
            AppendSource::Follower { base, .. } if base != core.end => {
                return Err(StageError::NotAtEnd { end: core.end });
            }
            AppendSource::Follower { .. } => LeaderEpoch(header.partition_leader_epoch),
        };
        if core.truncation.is_some() || !core.accepts_epoch(epoch) {
            return Err(StageError::Fenced);
        }
        if let (Some(batch), AppendSource::Leader { .. }) = (&mut producer, source) {
            if let Some(original) = check_producer(&core, batch, &append)? {
                return Ok(original.into());
            }
            *batch = batch.with_content(append.client_header);
        }
        match core.health {
            Health::Serving => drop(core),
            Health::Offline => return Err(StageError::Offline),
            Health::Leaving | Health::Gone => return Err(StageError::Gone),
        }
        let incoming = IncomingBatch {
            bytes: append.bytes.len() as u64,
            last_offset_delta: header.last_offset_delta,
            max_timestamp: Timestamp(header.max_timestamp),
            epoch,
            producer,
            transactional: TransactionRole::from_batch(header, append.bytes),
            is_flagged: header.attributes.is_flagged(),
            allow_time_roll: self.store.rolled.can_roll(),
        };
        if self.is_in_memory() {
            let slot = self.append_in_memory(&append, &incoming)?;
            return Ok(StagedAppend {
                base_offset: slot.base_offset,
                last_offset: Offset(slot.next_offset.0 - 1),
                duplicate_timestamp: None,
                ticket: DurabilityTicket(WaitTarget::Memory),
            });
        }
        self.stage(&append, &incoming)
    }

    /// Assigns offsets to a validated batch and copies it into the commit log, if there is capacity now.
    fn stage(&self, append: &Append<'_>, incoming: &IncomingBatch) -> Result<StagedAppend, StageError> {
        let Append { bytes, header, purpose, weight, .. } = *append;
        self.store.commit.try_admit(&self.cell, bytes.len(), purpose, weight)?;
        let reading = self.store.age_clock.reading();
        if self.store.lacks_inodes(INODE_RESERVE) {
            let file = self.cell.core.borrow().new_segment_needed(incoming, reading);
            if file.is_some_and(|file| self.store.rejects_new_file(file, purpose)) {
                return Err(StageError::NoSpace);
            }
        }
        let (slot, released) = {
            let mut core = self.cell.core.borrow_mut();
            let segments = core.segments.len();
            let is_overdue = !incoming.allow_time_roll
                && core
                    .new_segment_needed(&IncomingBatch { allow_time_roll: true, ..*incoming }, reading)
                    .is_some();
            let slot = core.append(incoming, reading).ok_or(StageError::Invalid)?;
            assert!(
                core.flushed <= slot.base_offset && slot.next_offset == core.end,
                "offsets must be contiguous"
            );
            if core.segments.len() > segments {
                self.store.rolled.add();
            } else if is_overdue && slot.at.position > 0 {
                self.store.rolled.add_overdue(self.cell.id, slot.at.segment);
            }
            // The segment that was just rolled may be entirely below the log start offset.
            let released = if slot.at.position == 0 { core.remove_segments_below_start() } else { 0 };
            core.dirty_bytes += incoming.bytes;
            (slot, released)
        };
        let is_deferrable = append.is_deferrable && self.cell.with_watchers(|watchers| watchers.count() == 0);
        let target = self.store.commit.append(
            &self.cell,
            &slot,
            BatchToStage { bytes, header, epoch: incoming.epoch, weight, is_deferrable },
        );
        self.store.mark_dirty(&self.cell);
        if slot.at.position == 0 {
            self.store.commit.release_dirty(released);
            self.store.schedule_deletion(&self.cell);
        }
        if slot.at.position == 0 && slot.base_offset > Offset::ZERO {
            self.store.add_segment();
        }
        let last_offset = Offset(slot.next_offset.0 - 1);
        Ok(StagedAppend {
            base_offset: slot.base_offset,
            last_offset,
            duplicate_timestamp: None,
            ticket: DurabilityTicket(WaitTarget::Commit(target)),
        })
    }

    /// Waits for admission like a heavy append of `bytes` and reserves the capacity. Use this before building
    /// an append that would otherwise block others while it waits.
    ///
    /// # Errors
    /// Fails if such an append would be rejected regardless of waiting.
    pub async fn reserve(
        &self,
        bytes: usize,
        purpose: Purpose,
        client: ClientKey,
    ) -> Result<AppendReservation, StageError> {
        self.store.commit.reserve(bytes, purpose, client).await
    }

    /// Waits until the batch identified by `ticket`, and everything staged before it, is on disk.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if the commit log has failed. The batch may or may not survive a restart,
    /// and must not be acknowledged.
    pub async fn wait_durable(&self, ticket: DurabilityTicket) -> Result<(), StorageError> {
        match ticket.0 {
            WaitTarget::Commit(target) => {
                self.store.commit.wait_durable(self.store.commit.wait_staged(target).await?).await
            }
            WaitTarget::Memory => Ok(()),
            WaitTarget::Original(_) if is_injected(InjectedBug::EarlyDuplicate) => Ok(()),
            WaitTarget::Original(last_offset) => self.wait_flushed_above(last_offset).await,
        }
    }
}

/// Validates a leader's batch against its producer's state. Returns the original batch if this one is a
/// duplicate.
fn check_producer(
    core: &LogCore,
    batch: &ProducerBatch,
    append: &Append<'_>,
) -> Result<Option<DuplicateBatch>, StageError> {
    if !batch.has_sequence() && append.purpose == Purpose::Data {
        return Err(StageError::Invalid);
    }
    let attributes = append.header.attributes;
    let is_replicated = core.config.replicas == crate::Replicas::Several;
    let checked = match core.producers.check_content(batch, append.client_header) {
        ProducerCheck::TooManyProducers
            if is_replicated && core.producers.has_capacity_excluding_replicated(batch) =>
        {
            ProducerCheck::Ok
        }
        // No state is stored for such a batch, so it needs no memory.
        ProducerCheck::TooManyProducers if attributes.is_transactional() && !batch.has_sequence() => {
            ProducerCheck::Ok
        }
        checked if append.allows_sequence_gap && checked.is_sequence_gap(append.header) => ProducerCheck::Ok,
        checked => checked,
    };
    let open = core
        .transactions
        .as_ref()
        .and_then(|transactions| transactions.open(batch.id))
        .filter(|_| !attributes.is_control());
    match checked {
        ProducerCheck::Ok
            if open.is_some_and(|open| !attributes.is_transactional() || open.epoch != batch.epoch) =>
        {
            Err(StageError::ConflictingTransaction)
        }
        ProducerCheck::Ok if core.producers.can_add_uncommitted(batch, append.purpose) => Ok(None),
        ProducerCheck::Ok => Err(StageError::TooManyUncommitted),
        ProducerCheck::Duplicate(original) => Ok(Some(original)),
        ProducerCheck::ConflictingRecords => Err(StageError::ConflictingRecords),
        ProducerCheck::OutOfOrderSequence { expected } => Err(StageError::OutOfOrderSequence { expected }),
        ProducerCheck::InvalidProducerEpoch { current } => Err(StageError::InvalidProducerEpoch { current }),
        ProducerCheck::TooManyProducers => Err(StageError::TooManyProducers),
    }
}
