//! The one way into a log, for a leader's batches and a follower's: producer check, room, offsets, copy.
//!
//! **Contract.** A batch is judged and staged in one poll, anew after each wait: nothing comes between the two. Batches of one log
//! become durable in the order in which they were staged, and if one fails none after it is ever acknowledged (the commit log is
//! poisoned). Of a batch that is refused the log has nothing.

use bytes::Bytes;
use reactor::planted::{Planted, planted};
use wire::kafka::record_batch::BatchHeader;

use crate::commit_log::admission::Promise;
use crate::commit_log::{DurableWith, Incoming};
use crate::error::{StageError, StorageError};
use crate::limits::FILES_KEPT;
use crate::log_state::transactions::Role;
use crate::log_state::{Arriving, Health, LogCore};
use crate::options::Purpose;
use crate::producer_state::{DuplicateBatch, ProducerBatch, ProducerCheck};
use crate::shard_state::handle::Log;
use crate::shares::Origin;
use crate::shares::Weight;
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// A batch to append.
#[derive(Clone, Copy, Debug)]
pub struct Append<'a> {
    /// One whole batch whose CRC the caller has checked or made: the commit's is made from it, and a batch whose CRC does not
    /// hold makes its whole commit unreadable. Base offset and leader epoch are set in the log's copy.
    pub bytes: &'a Bytes,
    /// Its header as the log is to have it: with another clock and time than in `bytes` if the topic has others, and the checksum that
    /// follows ([`crc_with`](crate::crc_with)).
    pub header: &'a BatchHeader,
    /// The header that its client sent, before it was perhaps compressed anew: by what is in that a retry is known.
    pub sent: &'a BatchHeader,
    /// What it is for.
    pub purpose: Purpose,
    /// Who sent it.
    pub origin: Origin,
    /// Whether that is somebody who sends much.
    pub weight: Weight,
}

impl<'a> Append<'a> {
    /// A batch of data as it was made, of nobody in particular, who sends little.
    pub fn new(bytes: &'a Bytes, header: &'a BatchHeader) -> Self {
        Self {
            bytes,
            header,
            sent: header,
            purpose: Purpose::Data,
            origin: Origin::UNKNOWN,
            weight: Weight::Light,
        }
    }
}

/// Who decides on a batch's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// This log: the batch is judged by what its producer wrote last, and gets the next offsets.
    Leader {
        /// Of the leadership under which it is appended.
        epoch: LeaderEpoch,
    },
    /// Another replica has: the batch is believed, and keeps the epoch in its header. Only of a replicated log.
    Follower {
        /// Its offset there, which must be the end of this log.
        base: Offset,
        /// Of the leadership under which it was fetched.
        epoch: LeaderEpoch,
    },
}

/// A batch that has its place in the log.
#[derive(Clone, Copy, Debug)]
pub struct Staged {
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Offset of its last record.
    pub last_offset: Offset,
    /// If the log had it already, and has taken nothing: the largest timestamp that it has there.
    pub repeated: Option<Timestamp>,
    /// To wait for its durability.
    pub ticket: Ticket,
}

/// To wait until a batch is durable ([`Log::durable`]).
#[derive(Clone, Copy, Debug)]
pub struct Ticket(Awaited);

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Commit(DurableWith),
    /// The last offset of the original, which may be on its way still.
    Original(Offset),
}

impl From<DuplicateBatch> for Staged {
    fn from(DuplicateBatch { base_offset, last_offset, timestamp, .. }: DuplicateBatch) -> Self {
        Self {
            base_offset,
            last_offset,
            repeated: Some(timestamp),
            ticket: Ticket(Awaited::Original(last_offset)),
        }
    }
}

impl Log {
    /// Appends a batch to the log, in memory, when there is room and it is its client's turn. Afterwards the log has a copy of its
    /// bytes, and the order is fixed; see [`Log::durable`].
    ///
    /// # Errors
    /// Any but [`StageError::Full`].
    pub async fn append(&self, append: Append<'_>, source: Source) -> Result<Staged, StageError> {
        self.append_if(append, source, || true).await
    }

    /// The same if a transaction still `is_as_thought`, which is asked in the poll that stages the batch.
    pub async fn append_if(
        &self,
        append: Append<'_>,
        source: Source,
        is_as_thought: impl Fn() -> bool,
    ) -> Result<Staged, StageError> {
        let commit = &self.store.commit;
        let staged = loop {
            if !is_as_thought() {
                return Err(StageError::OtherTransaction);
            }
            match self.try_append(append, source) {
                Err(StageError::Full) => {
                    let of = (append.origin, append.weight);
                    commit.admit(append.bytes.len(), append.purpose, of, Some(&self.cell)).await?;
                }
                decided => break decided?,
            }
        };
        if let Awaited::Commit(with @ DurableWith::Large(_)) = staged.ticket.0 {
            commit.staged_with(with).await.map_err(|error| match error {
                StorageError::Gone => StageError::Gone,
                _ => StageError::Poisoned,
            })?;
        }
        Ok(staged)
    }

    /// The same for who does not wait. A batch of many commits is copied behind the call, which keeps its bytes for so long.
    ///
    /// # Errors
    /// Also [`StageError::Full`], but not in the poll in which [`Store::admit_to`](crate::Store::admit_to) has returned for it.
    pub fn try_append(&self, append: Append<'_>, source: Source) -> Result<Staged, StageError> {
        let header = append.header;
        if header.size != append.bytes.len() || header.last_offset_delta < 0 {
            return Err(StageError::Invalid);
        }
        let mut producer = ProducerBatch::of(header, append.origin).map_err(|_| StageError::Invalid)?;
        let core = self.cell.core.borrow();
        let epoch = match source {
            Source::Leader { epoch } | Source::Follower { epoch, .. } if epoch < core.fence => {
                return Err(StageError::Fenced);
            }
            Source::Leader { epoch } => epoch,
            Source::Follower { .. } if core.high_watermark.is_none() => return Err(StageError::Invalid),
            Source::Follower { base, .. } if base != core.end => {
                return Err(StageError::NotAtEnd { end: core.end });
            }
            Source::Follower { .. } => LeaderEpoch(header.partition_leader_epoch),
        };
        if core.cutting.is_some() || !core.takes_epoch(epoch) {
            return Err(StageError::Fenced);
        }
        if let (Some(batch), Source::Leader { .. }) = (&mut producer, source) {
            if let Some(original) = judge(&core, batch, &append)? {
                return Ok(original.into());
            }
            *batch = batch.with_content(append.sent);
        }
        match core.health {
            Health::Serving => drop(core),
            Health::Offline => return Err(StageError::Offline),
            Health::Gone => return Err(StageError::Gone),
        }
        let arriving = Arriving {
            bytes: append.bytes.len() as u64,
            last_offset_delta: header.last_offset_delta,
            max_timestamp: Timestamp(header.max_timestamp),
            epoch,
            producer,
            transactional: Role::of(header, append.bytes),
            may_age: self.store.ended.has_room(),
        };
        self.stage(&append, &arriving)
    }

    /// Gives a batch that is judged its offsets, and the commit log its bytes, if there is room now.
    fn stage(&self, append: &Append<'_>, arriving: &Arriving) -> Result<Staged, StageError> {
        let Append { bytes, header, purpose, origin, weight, .. } = *append;
        self.store.commit.enter(&self.cell, bytes.len(), purpose, (origin, weight))?;
        let moment = self.store.ages.moment();
        if self.store.lacks_inodes(FILES_KEPT) {
            let file = self.cell.core.borrow().wanted_file(arriving, moment);
            if file.is_some_and(|file| self.store.refuses_file(file, purpose)) {
                return Err(StageError::NoSpace);
            }
        }
        let (slot, handled) = {
            let mut core = self.cell.core.borrow_mut();
            let segments = core.segments.len();
            let is_overdue = !arriving.may_age
                && core.wanted_file(&Arriving { may_age: true, ..*arriving }, moment).is_some();
            let slot = core.append(arriving, moment).ok_or(StageError::Invalid)?;
            assert!(
                core.flushed <= slot.base_offset && slot.next_offset == core.end,
                "offsets follow each other"
            );
            if core.segments.len() > segments {
                self.store.ended.add();
            } else if is_overdue && slot.at.position > 0 {
                self.store.ended.add_overdue(self.cell.id, slot.at.segment);
            }
            // The log start may have come to the end of the segment that has ended with this.
            let handled = if slot.at.position == 0 { core.doom_dead() } else { 0 };
            core.unhandled += arriving.bytes;
            (slot, handled)
        };
        let with = self.store.commit.append(
            &self.cell,
            &slot,
            Incoming { bytes, header, epoch: arriving.epoch, weight },
        );
        self.store.list(&self.cell);
        if slot.at.position == 0 {
            self.store.commit.handled(handled);
            self.store.note_doomed(&self.cell);
        }
        if slot.at.position == 0 && slot.base_offset > Offset::ZERO {
            self.store.add_segment();
        }
        let last_offset = Offset(slot.next_offset.0 - 1);
        Ok(Staged {
            base_offset: slot.base_offset,
            last_offset,
            repeated: None,
            ticket: Ticket(Awaited::Commit(with)),
        })
    }

    /// Waits as a heavy append of `bytes` does, and keeps its room: for one that is made afterwards, and that others will stand behind.
    ///
    /// # Errors
    /// There is no use in waiting.
    pub async fn promise(
        &self,
        bytes: usize,
        purpose: Purpose,
        origin: Origin,
    ) -> Result<Promise, StageError> {
        self.store.commit.promise(bytes, purpose, origin).await
    }

    /// Waits until the batch that `ticket` stands for, and everything staged before it, is on disk.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`]: it may or may not survive a restart; nothing may be acknowledged.
    pub async fn durable(&self, ticket: Ticket) -> Result<(), StorageError> {
        match ticket.0 {
            Awaited::Commit(with) => {
                self.store.commit.durable(self.store.commit.staged_with(with).await?).await
            }
            Awaited::Original(_) if planted(Planted::EarlyDuplicate) => Ok(()),
            Awaited::Original(last_offset) => self.flushed_above(last_offset).await,
        }
    }
}

/// Judges a leader's batch by what its producer wrote last; gives the original of one that is sent again.
fn judge(
    core: &LogCore,
    batch: &ProducerBatch,
    append: &Append<'_>,
) -> Result<Option<DuplicateBatch>, StageError> {
    if !batch.has_sequence() && append.purpose == Purpose::Data {
        return Err(StageError::Invalid);
    }
    let attributes = append.header.attributes;
    let is_replicated = core.config.replicas == crate::Replicas::Several;
    let checked = match core.producers.check_content(batch, append.sent) {
        ProducerCheck::NoRoom if is_replicated && core.producers.has_room_beside_followed(batch) => {
            ProducerCheck::Ok
        }
        // It is not remembered.
        ProducerCheck::NoRoom if attributes.is_transactional() && !batch.has_sequence() => ProducerCheck::Ok,
        checked => checked,
    };
    let open =
        core.transactions.as_ref().and_then(|all| all.open(batch.id)).filter(|_| !attributes.is_control());
    match checked {
        ProducerCheck::Ok
            if open.is_some_and(|open| !attributes.is_transactional() || open.epoch != batch.epoch) =>
        {
            Err(StageError::InsideTransaction)
        }
        ProducerCheck::Ok if core.producers.has_room_above(batch, append.purpose) => Ok(None),
        ProducerCheck::Ok => Err(StageError::Uncommitted),
        ProducerCheck::Duplicate(original) => Ok(Some(original)),
        ProducerCheck::OtherRecords => Err(StageError::OtherRecords),
        ProducerCheck::OutOfOrderSequence { expected } => Err(StageError::OutOfOrderSequence { expected }),
        ProducerCheck::InvalidProducerEpoch { current } => Err(StageError::InvalidProducerEpoch { current }),
        ProducerCheck::NoRoom => Err(StageError::ProducersFull),
    }
}
