//! One partition's log, as the broker sees it.
//!
//! **Contract.** [`Log::append`] fixes a batch's offsets and its place in the order of the log; [`Log::durable`] waits until it is on
//! disk ([`append`](crate::append)). Readers see nothing at or above the high watermark: with one replica that is the flushed offset,
//! else the owner moves it. `log start ≤ high watermark ≤ flushed ≤ log end`, always.
//!
//! Truncation, `DeleteRecords` and retention move the ends by entries of the commit log: answered when those are
//! durable; files are unlinked only after a checkpoint that knows of it.

pub(crate) mod core;

use std::path::PathBuf;
use std::rc::Rc;

use reactor::planted::{Planted, planted};

use crate::age_clock::AgeClock;
use crate::commit_log::format::{Entry, EntryKind};
use crate::ended_segments;
use crate::error::{ReadError, StorageError};
use crate::leader_epochs::EpochEnd;
use crate::limits::{FILES_KEPT, SEGMENT_ENDED_FROM_BYTES};
use crate::options::LogConfig;
use crate::producer_state::ProducerExpiry;
use crate::reader::{Read, ReadPlace};
use crate::retention::Dropped;
use crate::shares::Origin;
use crate::store::StoreInner;
use crate::types::{LeaderEpoch, LogId, Offset, ProducerId, Timestamp};
use crate::watch::Watch;
use core::{Health, LogCell, LogCore};

/// How far a handle reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sight {
    Committed,
    Flushed,
}

/// A partition's log. Cloning gives another handle of the same.
#[derive(Clone)]
pub struct Log {
    pub(crate) store: Rc<StoreInner>,
    pub(crate) cell: Rc<LogCell>,
    /// Who reads by this handle.
    pub(crate) reader: Origin,
    pub(crate) sight: Sight,
}

impl Log {
    /// A handle by which a client reads: what takes long is done in its turns.
    #[must_use]
    pub fn on_behalf_of(&self, reader: Origin) -> Log {
        Log { reader, ..self.clone() }
    }

    /// A handle that reads above the high watermark too, all that is flushed: for whoever copies the log, or takes over its state.
    #[must_use]
    pub fn with_uncommitted(&self) -> Log {
        Log { sight: Sight::Flushed, ..self.clone() }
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

    /// Whether a batch of many commits is coming in, for which the next one has to wait.
    pub fn is_coming_in(&self) -> bool {
        self.store.commit.is_staging(&self.cell)
    }

    /// Waits until the flushed offset is above `offset`, which is below the log's end.
    pub async fn flushed_above(&self, offset: Offset) -> Result<(), StorageError> {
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

    /// Everything below is on disk.
    pub fn flushed_offset(&self) -> Offset {
        self.cell.core.borrow().flushed
    }

    /// Everything below is committed and on disk here; readers see no more. After a start that of a replicated log may be lower.
    pub fn high_watermark(&self) -> Offset {
        self.cell.core.borrow().committed()
    }

    /// Whether the high watermark waits for its owner's word.
    pub fn is_replicated(&self) -> bool {
        self.cell.core.borrow().high_watermark.is_some()
    }

    /// Enough replicas have everything below `to`, where a batch ends. Nothing goes down by this, and nothing moves where there is one
    /// replica; what is beyond the log's end does not count.
    pub fn advance_high_watermark(&self, to: Offset) {
        if self.cell.core.borrow_mut().advance_high_watermark(to) {
            self.store.list(&self.cell);
            self.store.commit.notify([&self.cell]);
        }
    }

    /// Leaderships below `epoch` have ended: no batch of one is staged any more, also not one that waits for room now. Watches hear of it.
    /// It is not durable: whoever opens the log says so again.
    pub fn fence(&self, epoch: LeaderEpoch) {
        let before = std::mem::replace(&mut self.cell.core.borrow_mut().fence, epoch);
        assert!(before <= epoch, "epoch {epoch} after {before}");
        if before > LeaderEpoch::NONE {
            self.store.commit.notify([&self.cell]);
        }
    }

    /// The lower of what a reader wants and what this handle shows, the flushed offset apart.
    fn shown(&self, up_to: Offset) -> Offset {
        let is_bounded = self.sight == Sight::Committed && !planted(Planted::WatermarkIgnored);
        self.cell.core.borrow().high_watermark.filter(|_| is_bounded).map_or(up_to, |bound| bound.min(up_to))
    }

    /// Marks `watch` under `token` when the high watermark or the log start grows, and when the log is cut, fenced or goes. What came before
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
    /// high watermark, then as many as fit `max_bytes`; the last may be cut, as Kafka allows. Empty at the end.
    pub async fn read(&self, from: Offset, max_bytes: usize, up_to: Offset) -> Result<Read, ReadError> {
        crate::reader::read(self, from, max_bytes, self.shown(up_to)).await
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
        crate::time_search::first_at_or_after(self, timestamp, self.shown(up_to)).await
    }

    /// The first record below `up_to` with the largest timestamp (`ListOffsets` with −3, KIP-734).
    pub async fn max_timestamp(&self, up_to: Offset) -> Result<Option<TimestampedRecord>, ReadError> {
        crate::time_search::newest(self, self.shown(up_to)).await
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
        let (segment_id, bytes) = {
            let core = self.cell.core.borrow();
            (core.active().id, core.active().bytes)
        };
        if bytes >= SEGMENT_ENDED_FROM_BYTES.get() && !self.store.lacks_inodes(FILES_KEPT / 2) {
            ended_segments::end(&self.store, &self.cell, segment_id);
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
        self.not_being_cut().await;
        let is_noted = self.store.commit.has_room_for_note()?;
        let (entry, before, start) = {
            let core = self.cell.core.borrow();
            Self::check_there(core.health)?;
            let Some(before) = decide(&core) else {
                return Ok(Moved { start: core.start, deleted_bytes: 0 });
            };
            let end = core.flushed;
            if before > end || before < Offset::ZERO {
                return Err(StorageError::OffsetOutOfRange { start: core.start, end });
            }
            (Entry::note(EntryKind::LogStart, self.cell.id, core.end_at(), before), before, core.start)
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
            // Else it has begun anew since, lower down.
            let is_same_log = before <= core.start_staged && before <= core.flushed;
            let mut handled = if is_same_log { core.advance_start(before) } else { 0 };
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

    /// Ends the log at `to`, or at the start of the batch that holds it, and answers the new end when that is durable. Epochs that begin
    /// there or later are forgotten, also when no record goes. Appends are refused meanwhile; a full disk does not keep it.
    ///
    /// # Errors
    /// [`StorageError::OffsetOutOfRange`] below the log start, or inside the batch that holds it: then there is [`Self::begin_at`].
    pub async fn truncate(&self, to: Offset) -> Result<Offset, StorageError> {
        crate::truncate::truncate(self, to).await
    }

    /// Empties the log and lets it start at any offset, durably: for a replica that has nothing of its leader's log. Producers and epochs
    /// are forgotten, the newest mark is not.
    pub async fn begin_at(&self, start: Offset) -> Result<(), StorageError> {
        crate::truncate::begin_at(self, start).await
    }

    /// Writes that `epoch` begins at the log's end, without a record, and answers that offset when it is durable. A full disk does not
    /// keep it. `None`: the log has a newer epoch.
    pub async fn mark(&self, epoch: LeaderEpoch) -> Result<Option<Offset>, StorageError> {
        self.store.commit.whole(&self.cell).await;
        loop {
            self.not_being_cut().await;
            crate::truncate::room_for_note(self).await?;
            if self.cell.core.borrow().cutting.is_none() {
                break;
            }
        }
        let entry = {
            let mut core = self.cell.core.borrow_mut();
            self.check_alive(core.health)?;
            if epoch <= LeaderEpoch::NONE || !core.takes_epoch(epoch) {
                return Ok(None);
            }
            core.mark(epoch);
            Entry { epoch, ..Entry::note(EntryKind::Mark, self.cell.id, core.end_at(), core.end) }
        };
        let sequence = self.store.commit.note(&self.cell, &entry, &[]);
        self.store.list(&self.cell);
        self.store.commit.durable(sequence).await.map(|()| Some(entry.offset))
    }

    /// The highest epoch that [`Self::mark`] was ever given, whatever was cut since; durable when that call has returned.
    pub fn newest_mark(&self) -> Option<LeaderEpoch> {
        Some(self.cell.core.borrow().newest_mark).filter(|mark| *mark > LeaderEpoch::NONE)
    }

    pub(crate) async fn not_being_cut(&self) {
        while self.cell.core.borrow().cutting.is_some() {
            self.store.cut_ended.notified().await;
        }
    }

    /// Changes the settings; they hold from the next batch and the next look of retention on.
    pub fn set_config(&self, config: LogConfig) {
        let config = self.store.shared(config);
        let before = self.high_watermark();
        self.cell.core.borrow_mut().set_config(config);
        if self.high_watermark() > before {
            self.store.commit.notify([&self.cell]);
        }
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
