//! One partition's log, as the broker sees it. Its offsets are told by its [handle](crate::shard_state::handle); `append`, `truncate` and
//! `log_start` change it.
//!
//! **Contract.** [`Log::append`] fixes a batch's offsets and its place in the order of the log; [`Log::durable`] waits until it is on
//! disk ([`append`](crate::append)). Clients see nothing at or above the high watermark: with one replica that is the flushed offset,
//! else the owner moves it. `log start ≤ high watermark ≤ flushed ≤ log end`, always.
//!
//! Truncation, `DeleteRecords` and retention move the ends by entries of the commit log: answered when those are
//! durable; files are unlinked only after a checkpoint that knows of it.

use bytes::Bytes;
use wire::kafka::record_batch::BatchHeader;

use crate::commit_log::format::{Entry, EntryKind};
use crate::data_dir::age_clock::AgeClock;
use crate::error::{ReadError, StorageError};
use crate::limits::{FILES_KEPT, READ_PARTS_MAX, SEGMENT_ENDED_FROM_BYTES};
use crate::log_state::Health;
use crate::log_state::leader_epochs::EpochEnd;
use crate::log_state::watch::Watch;
use crate::options::LogConfig;
use crate::producer_state::{ActiveProducer, ProducerBatch, ProducerCheck, ProducerExpiry};
use crate::read::parts::{Read, ReadPlace};
use crate::read::time_search::TimestampedRecord;
use crate::retention::Dropped;
use crate::shard_state::ended_segments;
use crate::shard_state::handle::Log;
use crate::types::{LeaderEpoch, Offset, ProducerId, Timestamp};

impl Log {
    /// Whether a batch of many commits is coming in, for which the next one has to wait.
    pub fn is_coming_in(&self) -> bool {
        self.store.commit.is_staging(&self.cell)
    }

    /// Whether it is known what this producer wrote last.
    pub fn knows_producer(&self, id: ProducerId) -> bool {
        self.cell.core.borrow().producers.knows(id)
    }

    /// Whether there are records from this offset on, and the first of them is not in memory.
    pub fn is_in_files(&self, offset: Offset) -> bool {
        let core = self.cell.core.borrow();
        (core.start..core.flushed).contains(&offset) && core.tail.batch_of(offset).is_none()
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

    /// Leaderships below `epoch` have ended: nothing of one is staged any more, no batch, cut or mark, also not what waits now.
    /// Watches hear of it.
    /// It is not durable: whoever opens the log says so again.
    pub fn fence(&self, epoch: LeaderEpoch) {
        let before = std::mem::replace(&mut self.cell.core.borrow_mut().fence, epoch);
        assert!(before <= epoch, "epoch {epoch} after {before}");
        if before > LeaderEpoch::NONE {
            self.store.commit.notify([&self.cell]);
        }
    }

    /// Marks `watch` under `token` when the high watermark or the log start grows, and when the log is cut, fenced or goes. What came before
    /// is the caller's to look at, afterwards.
    pub fn watch(&self, watch: &Watch, token: u32) {
        self.cell.watch(watch.watcher(token));
        crate::shard_state::ended_watches::note_watcher(&self.store);
    }

    /// Forgets watches that have ended, in steps: a log that does not grow keeps as many as there ever were at a time.
    pub async fn forget_ended_watches(&self) {
        crate::log_state::notifier::forget_ended(&self.cell).await;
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
    /// high watermark, then as many as fit `max_bytes`; the last may be cut, as Kafka allows. Empty at the end. Holes that
    /// compaction has left there are passed over, but for one with which all ends: some clients do not go on behind an answer without records.
    pub async fn read(&self, from: Offset, max_bytes: usize, up_to: Offset) -> Result<Read, ReadError> {
        crate::read::reader::read(self, from, max_bytes, self.shown(up_to)).await
    }

    /// Bytes that were read before, from memory or from the file, wherever they are now: `max_bytes` of them, `skipped` behind the
    /// beginning of that read, which had them all. For those who send them late and do not keep them until then. Its place is the
    /// same and remembers what was looked at, for the next time.
    ///
    /// # Errors
    /// [`ReadError::Gone`] when the log or the segment has been deleted since, or compaction has replaced that a minute ago.
    pub async fn read_again(&self, at: ReadPlace, skipped: u64, max_bytes: usize) -> Result<Read, ReadError> {
        crate::read::reader::read_again(self, at, skipped, max_bytes).await
    }

    /// The first record below `up_to` with a timestamp of at least `timestamp` (`ListOffsets`).
    pub async fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        up_to: Offset,
    ) -> Result<Option<TimestampedRecord>, ReadError> {
        crate::read::time_search::first_at_or_after(self, timestamp, self.shown(up_to)).await
    }

    /// The first record below `up_to` with the largest timestamp (`ListOffsets` with −3, KIP-734).
    pub async fn max_timestamp(&self, up_to: Offset) -> Result<Option<TimestampedRecord>, ReadError> {
        crate::read::time_search::newest(self, self.shown(up_to)).await
    }

    /// Where an epoch ended (`OffsetForLeaderEpoch`).
    pub fn epoch_end(&self, epoch: LeaderEpoch) -> EpochEnd {
        let core = self.cell.core.borrow();
        core.epochs.end_of(epoch, core.end)
    }

    /// Each epoch that the log has, with the offset at which it begins; both ascend.
    pub fn epochs(&self) -> Vec<(LeaderEpoch, Offset)> {
        self.cell.core.borrow().epochs.entries().iter().map(|entry| (entry.epoch, entry.start)).collect()
    }

    /// Below it all batches are in commits that are durable or on their way to the disk.
    pub fn sealed_offset(&self) -> Offset {
        let core = self.cell.core.borrow();
        core.tail.sealed_offset().map_or(core.flushed, |sealed| sealed.max(core.flushed))
    }

    /// For a replica, whose disk works beside ours: whole batches from `from` on and below `up_to`, also those that are not durable yet,
    /// as they lie in their commits, and the offset behind them. None unless memory has a batch that begins there.
    pub fn sealed_batches(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Option<(Vec<Bytes>, Offset)> {
        let core = self.cell.core.borrow();
        let mut chunks = core.tail.from(core.tail.batch_of(from)?).peekable();
        chunks.peek().filter(|first| first.base_offset == from)?;
        let (mut parts, mut bytes, mut whole) = (Vec::new(), 0, None);
        for chunk in chunks.take_while(|chunk| chunk.next_offset <= up_to) {
            bytes += chunk.bytes.len();
            parts.push(chunk.bytes.clone());
            if chunk.edges.ends() {
                whole = Some((parts.len(), chunk.next_offset));
                if bytes >= max_bytes || parts.len() >= READ_PARTS_MAX.count() {
                    break;
                }
            }
        }
        let (count, next_offset) = whole?;
        parts.truncate(count);
        Some((parts, next_offset))
    }

    /// The epoch under which the record at `offset` was written.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.cell.core.borrow().epochs.epoch_at(offset)
    }

    /// Lets the next record begin a segment, so that all before it leaves the disk when the log start is moved there. Nothing happens
    /// where that is little, less than a megabyte while the disk has room, or inodes are short.
    pub async fn end_segment(&self) {
        self.store.commit.whole(&self.cell).await;
        let (segment_id, bytes) = {
            let core = self.cell.core.borrow();
            (core.active().id, core.active().bytes)
        };
        // The logs of all coordinators must fit into the reserve of a full disk.
        let least = SEGMENT_ENDED_FROM_BYTES.get().div_ceil(if self.store.no_space() { 16 } else { 1 });
        if bytes >= least && !self.store.lacks_inodes(FILES_KEPT / 2) {
            ended_segments::end(&self.store, &self.cell, segment_id);
        }
    }

    /// Ends the log at `to`, or at the start of the batch that holds it, and answers the new end when that is durable. Epochs that begin
    /// there or later are forgotten, also when no record goes. Appends are refused meanwhile; a full disk does not keep it.
    /// Below the high watermark it takes that along, and producers that wrote there may be forgotten: for an unclean election.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] when the leadership of `epoch`, under which it is asked, has ended; so for the next two.
    /// [`StorageError::OffsetOutOfRange`] below the log start, or inside the batch that holds it: then there is [`Self::begin_at`].
    pub async fn truncate(&self, to: Offset, epoch: LeaderEpoch) -> Result<Offset, StorageError> {
        crate::truncate::truncate(self, to, epoch).await
    }

    /// Empties the log and lets it start at any offset, durably: for a replica that has nothing of its leader's log. Producers and epochs
    /// are forgotten, the newest mark is not.
    pub async fn begin_at(&self, start: Offset, epoch: LeaderEpoch) -> Result<(), StorageError> {
        crate::truncate::begin_at(self, start, epoch).await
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
        self.check_serves(epoch)?;
        let entry = {
            let mut core = self.cell.core.borrow_mut();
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
        if reactor::planted::planted(reactor::planted::Planted::MarkCutAway) {
            return self.epochs().last().map(|(epoch, _)| *epoch);
        }
        Some(self.cell.core.borrow().newest_mark).filter(|mark| *mark > LeaderEpoch::NONE)
    }

    /// Changes the settings; they hold from the next batch and the next look of retention on.
    pub fn set_config(&self, config: LogConfig) {
        let config = self.store.shared(config);
        let before = self.high_watermark();
        self.store.cleaner.note(self.cell.id, &config);
        self.cell.core.borrow_mut().set_config(config);
        if self.high_watermark() > before {
            self.store.commit.notify([&self.cell]);
        }
    }

    /// Below it compaction has left no key twice. After a crash it may be lower, unless a checkpoint was written since.
    pub fn cleaned_up_to(&self) -> Offset {
        self.cell.core.borrow().cleaned_up_to()
    }

    /// When compaction is tried again, if it has failed for more than want of room.
    pub fn uncleanable_until(&self) -> Option<reactor::Instant> {
        let put_off = self.cell.core.borrow().put_off()?;
        put_off.is_uncleanable.then_some(put_off.until)
    }

    /// Every replica, a dead one too, has durably [cleaned](Self::cleaned_up_to) below this offset. A replicated log removes tombstones only
    /// there: else a replica that gets its records from another one could keep an old value for ever. Whoever opens the log says so again.
    pub fn set_cleaned_everywhere(&self, below: Offset) {
        self.cell.core.borrow_mut().cleaning_mut().everywhere = below;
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

    /// Whether a batch would be refused now for its sequence number.
    pub fn is_out_of_order(&self, header: &BatchHeader) -> bool {
        let Ok(Some(batch)) = ProducerBatch::of(header, crate::Origin::UNKNOWN) else { return false };
        matches!(self.cell.core.borrow().producers.check(&batch), ProducerCheck::OutOfOrderSequence { .. })
    }

    /// Some of them, ascending by id, behind the last that was told; none after the last.
    pub fn producers_behind(&self, id: Option<ProducerId>) -> Vec<ActiveProducer> {
        self.cell.core.borrow().producers.behind(id)
    }

    /// For a replica that was filled, and lacks the batches that were removed before: the producers as of the high watermark, in parts of about
    /// so many bytes, and the offset that they are counted from.
    pub fn producer_parts(&self, bytes: usize) -> (Offset, impl Iterator<Item = Vec<u8>> + use<>) {
        let core = self.cell.core.borrow();
        (core.end, core.producers.parts(core.end, bytes))
    }

    /// Takes one of those in, as far as it tells of batches below this log's high watermark. Only a [checkpoint](Self::note_changed) says so.
    ///
    /// # Errors
    /// It is none.
    pub fn adopt_producers(&self, part: &[u8], at: Offset) -> Result<(), StorageError> {
        let mut core = self.cell.core.borrow_mut();
        let committed = core.high_watermark.unwrap_or(core.end);
        let adopted = core.producers.adopt(part, at, committed, self.store.ages.to_date());
        drop(core);
        adopted.map_err(|fault| StorageError::corrupt(self.folder(), format!("from its leader: {fault}")))
    }

    /// The next checkpoint is to have all that memory knows of this log now.
    pub fn note_changed(&self) {
        self.cell.core.borrow_mut().changed = true;
        self.store.list(&self.cell);
        self.store.recorded.note_change();
    }

    /// Waits until that is durable. Those of a shard's logs share a checkpoint.
    pub async fn changes_recorded(&self) -> Result<(), StorageError> {
        crate::checkpointer::record_changes(&self.store).await
    }

    /// The clock by which this log and what is noted in it get old.
    pub fn ages(&self) -> &AgeClock {
        &self.store.ages
    }

    /// The time by which gets old what a broker has dated in this log; none while [nothing may](crate::Store::trust_settings_until). Where
    /// that is limited there are other brokers, and it may have been one of these.
    pub fn time_of_expiry(&self) -> Option<Timestamp> {
        let (cleaner, ages) = (&self.store.cleaner, &self.store.ages);
        let is_alone = cleaner.trusted_until.get().is_none();
        cleaner.trusts_settings().then(|| if is_alone { ages.now() } else { ages.now_for_records() })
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
                let core = &mut *self.cell.core.borrow_mut();
                let before = core.producers.len();
                let is_in_transaction =
                    |id| core.transactions.as_ref().is_some_and(|all| all.open(id).is_some());
                from = core.producers.expire_but(expiry, at, is_in_transaction);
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
}
