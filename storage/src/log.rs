//! One partition's log, as the broker sees it.
//!
//! **Contract.** [`Log::stage`] fixes a batch's offsets and its place in the order of the log, and does not wait;
//! [`Log::durable`] waits until it is on disk. Batches of one log become durable in the order in which they were
//! staged, and if one fails none after it is ever acknowledged (the commit log is poisoned). Readers see nothing above
//! the flushed offset. `log start ≤ flushed ≤ log end`, always.
//!
//! Truncation, `DeleteRecords` and retention move the ends by entries of the commit log: answered when those are
//! durable; bytes are overwritten and files unlinked only after a checkpoint that knows of it.

pub(crate) mod core;

use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use reactor::planted::{Planted, planted};

use wire::kafka::record_batch::BatchHeader;

use crate::age_clock::AgeClock;
use crate::commit_log::DurableWith;
use crate::commit_log::admission::Weight;
use crate::commit_log::format::Entry;
use crate::ended_segments;
use crate::error::{ReadError, StageError, StorageError};
use crate::leader_epochs::EpochEnd;
use crate::limits::{FILES_KEPT, SEGMENT_ENDED_FROM_BYTES};
use crate::options::LogConfig;
use crate::producer_state::{ProducerBatch, ProducerCheck, ProducerExpiry};
use crate::reader::{Read, ReadPlace};
use crate::retention::Dropped;
use crate::shares::Origin;
use crate::store::StoreInner;
use crate::types::{LeaderEpoch, LogId, Offset, ProducerId, Timestamp};
use crate::watch::Watch;
use core::{Arriving, Health, LogCell, LogCore};

/// A batch to stage.
#[derive(Clone, Copy, Debug)]
pub struct Append<'a> {
    /// One whole batch whose CRC the caller has checked or made: the commit's is made from it, and a batch whose CRC does not
    /// hold makes its whole commit unreadable. Base offset and leader epoch are set in the log's copy.
    pub bytes: &'a Bytes,
    /// Its header as the log is to have it: with another clock and time than in `bytes` if the topic has others, and the checksum that
    /// follows ([`crc_with`](crate::crc_with)).
    pub header: &'a BatchHeader,
    /// Epoch of the leadership under which it is appended.
    pub epoch: LeaderEpoch,
    /// Who sent it.
    pub origin: Origin,
    /// Of whom it is.
    pub weight: Weight,
}

/// To wait until something staged is durable ([`Log::durable`]).
#[derive(Clone, Copy, Debug)]
pub struct Ticket(pub(crate) DurableWith);

/// A batch that has its place in the log.
#[derive(Clone, Copy, Debug)]
pub struct Staged {
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Offset of its last record.
    pub last_offset: Offset,
    /// Start of the log now.
    pub log_start: Offset,
    /// To wait for its durability.
    pub ticket: Ticket,
}

/// A partition's log. Cloning gives another handle of the same.
#[derive(Clone)]
pub struct Log {
    pub(crate) store: Rc<StoreInner>,
    pub(crate) cell: Rc<LogCell>,
    /// Who reads by this handle.
    pub(crate) reader: Origin,
}

impl Log {
    /// A handle by which a client reads: what takes long is done in its turns.
    #[must_use]
    pub fn on_behalf_of(&self, reader: Origin) -> Log {
        Log { reader, ..self.clone() }
    }

    /// Which log.
    pub fn id(&self) -> LogId {
        self.cell.id
    }

    /// `<topic>-<partition>`.
    pub fn name(&self) -> Rc<str> {
        Rc::clone(&self.cell.core.borrow().name)
    }

    /// The folder of its segments, which is made with the first one.
    pub fn folder(&self) -> PathBuf {
        self.store.log_dir(self.cell.id, &self.name())
    }

    /// Appends a batch to the log, in memory; see [`Log::durable`].
    ///
    /// # Errors
    /// Nothing of it is taken then. On [`StageError::Full`] await [`Store::admit_to`](crate::Store::admit_to) with the
    /// batch's length and weight, and stage again in the same poll.
    pub fn stage(&self, append: Append<'_>) -> Result<Staged, StageError> {
        self.stage_as_sent(append, append.header)
    }

    /// The same with a batch that may have been compressed anew since its client sent it, with the header `sent`: by what is in that
    /// a retry is known.
    ///
    /// # Errors
    /// As for [`Self::stage`].
    pub fn stage_as_sent(&self, append: Append<'_>, sent: &BatchHeader) -> Result<Staged, StageError> {
        let header = append.header;
        if header.size != append.bytes.len() || header.last_offset_delta < 0 {
            return Err(StageError::Invalid);
        }
        let producer = ProducerBatch::of(header, append.origin).map_err(|_| StageError::Invalid)?;
        let producer = producer.map(|producer| producer.with_content(sent));
        match self.cell.core.borrow().health {
            Health::Serving => {}
            Health::Offline => return Err(StageError::Offline),
            Health::Gone => return Err(StageError::Gone),
        }
        let room = self.cell.core.borrow().config.room;
        self.store.commit.enter(&self.cell, append.bytes.len(), room, (append.origin, append.weight))?;
        let arriving = Arriving {
            bytes: append.bytes.len() as u64,
            last_offset_delta: header.last_offset_delta,
            max_timestamp: Timestamp(header.max_timestamp),
            epoch: append.epoch,
            producer,
            may_age: self.store.ended.has_room(),
        };
        let moment = self.store.ages.moment();
        if self.store.lacks_inodes(FILES_KEPT) {
            let file = self.cell.core.borrow().wanted_file(&arriving, moment);
            if file.is_some_and(|file| self.store.refuses_file(file, room)) {
                return Err(StageError::NoSpace);
            }
        }
        let (slot, log_start, handled) = {
            let mut core = self.cell.core.borrow_mut();
            let segments = core.segments.len();
            let is_overdue = !arriving.may_age
                && core.wanted_file(&Arriving { may_age: true, ..arriving }, moment).is_some();
            let slot = core.append(&arriving, moment).ok_or(StageError::Invalid)?;
            if core.segments.len() > segments {
                self.store.ended.add();
            } else if is_overdue && slot.at.position > 0 {
                self.store.ended.add_overdue(self.cell.id, slot.at.segment);
            }
            // The log start may have come to the end of the segment that has ended with this.
            let handled = if slot.at.position == 0 { core.doom_dead() } else { 0 };
            core.unhandled += arriving.bytes;
            (slot, core.start, handled)
        };
        let durable_with = self.store.commit.append(&self.cell, &slot, &append);
        self.store.list(&self.cell);
        if slot.at.position == 0 {
            self.store.commit.handled(handled);
            self.store.note_doomed(&self.cell);
        }
        if slot.at.position == 0 && slot.base_offset > Offset::ZERO {
            self.store.add_segment();
        }
        let last_offset = Offset(slot.next_offset.0 - 1);
        Ok(Staged { base_offset: slot.base_offset, last_offset, log_start, ticket: Ticket(durable_with) })
    }

    /// Whether a batch of many commits is coming in, for which the next one has to wait.
    pub fn is_coming_in(&self) -> bool {
        self.store.commit.is_staging(&self.cell)
    }

    /// Waits until the log has copied all bytes of what `ticket` stands for: at once, but for a batch of many commits. Until then the
    /// memory that they came in is in use.
    ///
    /// # Errors
    /// As for [`Self::durable`].
    pub async fn copied(&self, ticket: Ticket) -> Result<(), StorageError> {
        self.store.commit.staged_with(ticket.0).await.map(|_| ())
    }

    /// Waits until what `ticket` stands for, and everything staged before it, is on disk.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`]: it may or may not survive a restart; nothing may be acknowledged.
    pub async fn durable(&self, ticket: Ticket) -> Result<(), StorageError> {
        let sequence = self.store.commit.staged_with(ticket.0).await?;
        self.store.commit.durable(sequence).await
    }

    /// Waits until the flushed offset is above `offset`, which is below the log's end: for the answer to a duplicate.
    pub async fn flushed_above(&self, offset: Offset) -> Result<(), StorageError> {
        if planted(Planted::EarlyDuplicate) {
            return Ok(());
        }
        loop {
            {
                let core = self.cell.core.borrow();
                if core.flushed > offset {
                    return Ok(());
                }
                if core.end <= offset {
                    return Err(StorageError::OffsetOutOfRange { start: core.start, end: core.end });
                }
            }
            self.store.commit.whole(&self.cell).await;
            self.store.commit.durable(self.store.commit.staged()).await?;
            // What will never be staged is not waited for.
            self.store.commit.check_alive()?;
            if self.cell.core.borrow().health == Health::Gone {
                return Err(StorageError::Gone);
            }
        }
    }

    /// Judges an idempotent batch, which its client `sent` with this header, against what its producer wrote last; call it right before
    /// [`Log::stage`].
    pub fn check_producer(&self, batch: &ProducerBatch, sent: &BatchHeader) -> ProducerCheck {
        let core = self.cell.core.borrow();
        core.producers.check_content(batch, sent)
    }

    /// Whether it is known what this producer wrote last.
    pub fn knows_producer(&self, id: ProducerId) -> bool {
        self.cell.core.borrow().producers.knows(id)
    }

    /// First offset that can be read.
    pub fn start_offset(&self) -> Offset {
        self.cell.core.borrow().start
    }

    /// Whether there are records from this offset on, and the first of them is not in memory.
    pub fn is_in_files(&self, offset: Offset) -> bool {
        let core = self.cell.core.borrow();
        (core.start..core.flushed).contains(&offset) && core.tail.batch_of(offset).is_none()
    }

    /// Offset of the next batch to be staged.
    pub fn end_offset(&self) -> Offset {
        self.cell.core.borrow().end
    }

    /// Everything below is on disk; readers see no more.
    pub fn flushed_offset(&self) -> Offset {
        self.cell.core.borrow().flushed
    }

    /// Tells `watch` under `token` when the flushed offset or the log start grows, and when the log goes. What came before
    /// is the caller's to look at, afterwards.
    pub fn watch(&self, watch: &Watch, token: u32) {
        self.cell.watch(watch.watcher(token));
        crate::notifier::note_watcher(&self.store);
    }

    /// Forgets watches that have ended, in steps: a log that does not grow keeps as many as there ever were at a time.
    pub async fn forget_ended_watches(&self) {
        crate::notifier::forget_ended(&self.cell).await;
    }

    /// Whether the log was deleted or its store closed.
    pub fn is_gone(&self) -> bool {
        self.cell.core.borrow().health == Health::Gone
    }

    /// Whether the log's files have failed.
    pub fn is_offline(&self) -> bool {
        self.cell.core.borrow().health == Health::Offline
    }

    /// Batches from the one that holds `from` on: at least one whole batch if there is one below `up_to` and the
    /// flushed offset, then as many as fit `max_bytes`; the last may be cut, as Kafka allows. Empty at the end.
    pub async fn read(&self, from: Offset, max_bytes: usize, up_to: Offset) -> Result<Read, ReadError> {
        crate::reader::read(self, from, max_bytes, up_to).await
    }

    /// Bytes that were read before, from memory or from the file, wherever they are now: `max_bytes` of them, `skipped` behind the
    /// beginning of that read, which had them all. For those who send them late and do not keep them until then. Its place is the
    /// same and remembers what was looked at, for the next time.
    ///
    /// # Errors
    /// [`ReadError::Gone`] when the log or the segment has been deleted since.
    pub async fn read_again(&self, at: ReadPlace, skipped: u64, max_bytes: usize) -> Result<Read, ReadError> {
        crate::reader::read_again(self, at, skipped, max_bytes).await
    }

    /// The first offset behind `damaged`, which cannot be read, that can; or the end of what is flushed.
    ///
    /// # Errors
    /// A [shortage](StorageError::is_shortage), which says nothing of the files.
    pub async fn next_readable(&self, damaged: Offset) -> Result<Offset, StorageError> {
        crate::damage::next_readable(self, damaged).await
    }

    /// The first record below `up_to` with a timestamp of at least `timestamp` (`ListOffsets`).
    pub async fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        up_to: Offset,
    ) -> Result<Option<TimestampedRecord>, ReadError> {
        crate::time_search::first_at_or_after(self, timestamp, up_to).await
    }

    /// The first record below `up_to` with the largest timestamp (`ListOffsets` with −3, KIP-734).
    pub async fn max_timestamp(&self, up_to: Offset) -> Result<Option<TimestampedRecord>, ReadError> {
        crate::time_search::newest(self, up_to).await
    }

    /// Where an epoch ended (`OffsetForLeaderEpoch`).
    pub fn epoch_end(&self, epoch: LeaderEpoch) -> EpochEnd {
        let core = self.cell.core.borrow();
        core.epochs.end_of(epoch, core.end)
    }

    /// The epoch under which the record at `offset` was written.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.cell.core.borrow().epochs.epoch_at(offset)
    }

    /// Lets the next record begin a segment, so that all before it leaves the disk when the log start is moved there. Nothing happens
    /// where that is little, less than a megabyte, or inodes are short.
    pub async fn end_segment(&self) {
        self.store.commit.whole(&self.cell).await;
        let (base, bytes) = {
            let core = self.cell.core.borrow();
            (core.active().base, core.active().bytes)
        };
        if bytes >= SEGMENT_ENDED_FROM_BYTES.get() && !self.store.lacks_inodes(FILES_KEPT / 2) {
            ended_segments::end(&self.store, &self.cell, base);
        }
    }

    /// Moves the log start up to `before` and answers the log start when that is durable (`DeleteRecords`). Also of a log that is
    /// offline: so it gets rid of segments that are lost.
    ///
    /// # Errors
    /// [`StorageError::OffsetOutOfRange`] above the flushed offset.
    pub async fn delete_records(&self, before: Offset) -> Result<Offset, StorageError> {
        let moved = self.move_start(|_| Some(before)).await?;
        let deleted = &self.store.counters.delete_records_deleted_bytes;
        deleted.add(moved.deleted_bytes);
        self.store.recorded.starts(&self.store).await?;
        Ok(moved.start)
    }

    /// The same up to where `decide` says.
    ///
    /// It is noted in the commit log, durably. When that has no room for it, the next checkpoint says so instead, which is what makes room:
    /// on a full disk, where logs cannot be written back, perhaps the only one that does. Who must know waits for it
    /// ([`Recorded::starts`](crate::recorded::Recorded::starts)).
    pub(crate) async fn move_start(
        &self,
        decide: impl FnOnce(&LogCore) -> Option<Offset>,
    ) -> Result<Moved, StorageError> {
        self.store.commit.whole(&self.cell).await;
        let is_noted = self.store.commit.has_room_for_note()?;
        let (entry, before, start) = {
            let core = self.cell.core.borrow();
            Self::check_there(core.health)?;
            let Some(before) = decide(&core) else {
                return Ok(Moved { start: core.start, deleted_bytes: 0 });
            };
            let end = core.truncating.map_or(core.flushed, |end| end.min(core.flushed));
            if before > end || before < Offset::ZERO {
                return Err(StorageError::OffsetOutOfRange { start: core.start, end });
            }
            (Entry::log_start(self.cell.id, core.end_at(), before), before, core.start)
        };
        if before <= start {
            return Ok(Moved { start, deleted_bytes: 0 });
        }
        {
            let mut core = self.cell.core.borrow_mut();
            core.changed = true;
            core.start_staged = core.start_staged.max(before);
        }
        if is_noted {
            let sequence = self.store.commit.note(&self.cell, &entry, &[]);
            self.store.list(&self.cell);
            self.store.commit.durable(sequence).await?;
        }
        let now = self.store.ages.now();
        let (moved, handled) = {
            let mut core = self.cell.core.borrow_mut();
            Self::check_there(core.health)?;
            let bytes = core.bytes.get();
            let mut handled = core.advance_start(before);
            if core.active().may_end(now) || core.health == Health::Offline {
                handled += core.leave_dead();
            }
            (Moved { start: core.start, deleted_bytes: bytes - core.bytes.get() }, handled)
        };
        self.store.commit.handled(handled);
        self.store.list(&self.cell);
        self.store.note_doomed(&self.cell);
        self.store.commit.notify([&self.cell]);
        if !is_noted {
            self.store.recorded.note_start();
        }
        Ok(moved)
    }

    /// Ends the log at `to`, or at the start of the batch that holds it; answers the new end. For replication.
    ///
    /// # Errors
    /// [`StorageError::OffsetOutOfRange`] below the log start, or inside the batch that holds it.
    ///
    /// The caller stages nothing meanwhile. Returns after a checkpoint: from then on the bytes may be overwritten.
    pub async fn truncate(&self, to: Offset) -> Result<Offset, StorageError> {
        crate::truncate::truncate(self, to).await
    }

    /// Changes the settings; they hold from the next batch and the next look of retention on.
    pub fn set_config(&self, config: LogConfig) {
        let config = self.store.shared(config);
        self.cell.core.borrow_mut().config = config;
    }

    /// The settings.
    pub fn config(&self) -> Rc<LogConfig> {
        Rc::clone(&self.cell.core.borrow().config)
    }

    /// Bytes of the log's segments.
    pub fn size_bytes(&self) -> u64 {
        self.cell.core.borrow().bytes.get()
    }

    /// Number of segments, the active one included.
    pub fn segment_count(&self) -> usize {
        self.cell.core.borrow().segments.len()
    }

    /// Number of producers remembered.
    pub fn producer_count(&self) -> usize {
        self.cell.core.borrow().producers.len()
    }

    /// The clock by which this log and what is noted in it get old.
    pub fn ages(&self) -> &AgeClock {
        &self.store.ages
    }

    /// Drops the oldest segments by `retention.ms` and `retention.bytes`.
    pub async fn apply_retention(&self, now: Timestamp) -> Result<Dropped, StorageError> {
        crate::retention::apply(self, now).await
    }

    /// Forgets idle producers.
    pub async fn expire_producers(&self, expiry: &ProducerExpiry) {
        let mut from = Some(0);
        while let Some(at) = from {
            let gone = {
                let mut core = self.cell.core.borrow_mut();
                let before = core.producers.len();
                from = core.producers.expire(expiry, at);
                let gone = before - core.producers.len();
                core.changed |= gone > 0;
                gone
            };
            if gone > 0 {
                self.store.list(&self.cell);
            }
            reactor::give_way().await;
        }
    }

    /// As [`Self::check_alive`], but a log may be offline.
    fn check_there(health: Health) -> Result<(), StorageError> {
        if health == Health::Gone { Err(StorageError::Gone) } else { Ok(()) }
    }

    pub(crate) fn check_alive(&self, health: Health) -> Result<(), StorageError> {
        match health {
            Health::Serving => Ok(()),
            Health::Offline => Err(StorageError::Offline(self.cell.id)),
            Health::Gone => Err(StorageError::Gone),
        }
    }
}

/// Where a log begins now, and how many bytes of segments have left it for that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moved {
    pub(crate) start: Offset,
    pub(crate) deleted_bytes: u64,
}

/// A record found by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedRecord {
    /// Its timestamp.
    pub timestamp: Timestamp,
    /// Its offset.
    pub offset: Offset,
    /// Leader epoch of its batch.
    pub epoch: LeaderEpoch,
}
