//! The public operations on a partition's log.
//!
//! Its offset accessors are in [`handle`](crate::shard_state::handle), and its mutations are implemented in
//! `append`, `truncate` and `log_start`.
//!
//! [`Log::append`] assigns a batch's offsets and fixes its order, and [`Log::wait_durable`] waits until it is
//! on disk (see [`append`](crate::append)). Clients see nothing at or above the high watermark. With one
//! replica it equals the flushed offset; otherwise the replication layer advances it. `log start ≤ high
//! watermark ≤ flushed ≤ log end` always holds.
//!
//! Truncation, `DeleteRecords` and retention are recorded as commit log entries, and return once those are
//! durable. Files are unlinked only after a checkpoint has recorded the change.
//!
//! The [crate documentation](crate#terms) defines flushed, sealed, tail cache and the other terms.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use wire::kafka::record_batch::BatchHeader;

use crate::commit_log::format::{Entry, EntryKind};
use crate::data_dir::age_clock::AgeClock;
use crate::error::{ReadError, StorageError};
use crate::limits::{INODE_RESERVE, READ_PARTS_MAX, SEGMENT_ROLL_BYTES_MIN};
use crate::log_state::Health;
use crate::log_state::leader_epochs::EpochEnd;
use crate::log_state::watch::Watch;
use crate::options::LogConfig;
use crate::producer_state::{ActiveProducer, ProducerBatch, ProducerCheck, ProducerExpiry};
use crate::read::parts::{LogRead, ReadPosition};
use crate::read::time_search::TimestampedRecord;
use crate::retention::RetentionOutcome;
use crate::shard_state::handle::Log;
use crate::shard_state::rolled_segments;
use crate::types::{LeaderEpoch, Offset, ProducerId, Timestamp};

impl Log {
    /// Returns whether a large batch is being staged for this log. The next append has to wait for it.
    pub fn is_staging_large_batch(&self) -> bool {
        self.store.commit.is_staging_large(&self.cell)
    }

    /// Returns whether the log has state for this producer.
    pub fn has_producer(&self, id: ProducerId) -> bool {
        self.cell.core.borrow().producers.contains(id)
    }

    /// Returns the last offset of this producer's latest staged batch, if the log has state for it.
    pub fn last_offset_of(&self, id: ProducerId) -> Option<Offset> {
        self.cell.core.borrow().producers.last_offset_of(id)
    }

    /// See [`Store::is_within_async_window`](crate::Store::is_within_async_window).
    pub fn is_within_async_window(&self) -> bool {
        self.store.commit.is_within_async_window()
    }

    /// Ends the delay of this log's [deferrable](crate::Append::is_deferrable) appends.
    pub fn expedite_commit(&self) {
        if self.flushed_offset() < self.end_offset() {
            self.store.commit.expedite();
        }
    }

    /// Returns whether `offset` is a flushed record that is not in the tail cache, so that reading it needs
    /// file I/O.
    pub fn is_in_files(&self, offset: Offset) -> bool {
        let core = self.cell.core.borrow();
        (core.start..core.flushed).contains(&offset) && core.tail.find_batch(offset).is_none()
    }

    /// Returns whether the log is replicated, that is, whether the caller must advance its high watermark.
    pub fn is_replicated(&self) -> bool {
        self.cell.core.borrow().high_watermark.is_some()
    }

    /// Advances the high watermark to `to`, which must be a batch boundary, capped at the log end offset.
    /// Does nothing if that would lower it or the log is not replicated.
    pub fn advance_high_watermark(&self, to: Offset) {
        if self.cell.core.borrow_mut().advance_high_watermark(to) {
            self.store.mark_dirty(&self.cell);
            self.store.commit.notify([&self.cell]);
        }
    }

    /// Fences all leader epochs below `epoch` and notifies watchers. No batch, truncation or marker of a
    /// fenced epoch is staged afterwards, even if it is already waiting.
    ///
    /// The fence is not durable, and must be set again after the log is reopened.
    pub fn fence(&self, epoch: LeaderEpoch) {
        let before = std::mem::replace(&mut self.cell.core.borrow_mut().fence, epoch);
        assert!(before <= epoch, "cannot fence at epoch {epoch}: already fenced at {before}");
        self.cell.core.borrow_mut().forget_needed();
        if before > LeaderEpoch::NONE {
            self.store.commit.notify([&self.cell]);
        } else if self.is_in_memory() {
            self.start_in_memory(epoch);
        }
    }

    /// Registers `watch` to be marked with `token` when the high watermark or log start offset advances, or
    /// when the log is truncated, fenced or deleted. The caller must check for earlier changes after
    /// registering.
    pub fn watch(&self, watch: &Watch, token: u32) {
        self.cell.watch(watch.watcher(token));
        self.expedite_commit();
        crate::shard_state::watch_sweep::on_watcher_added(&self.store);
    }

    /// Marks all watches, because records that are stored outside this log have become readable.
    pub fn wake_watchers(&self) {
        self.store.commit.notify([&self.cell]);
    }

    /// Incrementally removes dropped watches. An idle log otherwise keeps as many as it ever had at one time.
    pub async fn prune_watches(&self) {
        crate::log_state::notifier::prune_watchers(&self.cell).await;
    }

    /// Returns whether the log was deleted or released, or its store was closed.
    pub fn is_gone(&self) -> bool {
        self.cell.core.borrow().health == Health::Gone
    }

    /// Returns whether the log is offline because its files have failed.
    pub fn is_offline(&self) -> bool {
        self.cell.core.borrow().health == Health::Offline
    }

    /// Reads batches, starting with the one that contains `from`.
    ///
    /// Returns at least one whole batch if there is one below both `up_to` and the high watermark, and then
    /// as much as fits in `max_bytes`. The last batch may be partial, as Kafka allows. The result is empty at
    /// the end of the log.
    ///
    /// Leading empty batches left by compaction are skipped, unless one reaches the end of the readable
    /// range, because some clients do not advance past a response without records. Of several empty batches in
    /// a row, only the first is returned.
    pub async fn read(&self, from: Offset, max_bytes: usize, up_to: Offset) -> Result<LogRead, ReadError> {
        crate::read::reader::read(self, from, max_bytes, self.visible_limit(up_to)).await
    }

    /// Rereads part of an earlier read, for callers that send data late and do not want to keep it in memory.
    ///
    /// Returns up to `max_bytes` bytes, starting `skipped` bytes into the read at `at`. That read must have
    /// covered this range. The returned position equals `at`, but also records what has been validated, so pass it to
    /// the next call.
    ///
    /// # Errors
    /// [`ReadError::Gone`] if the log or segment has since been deleted, or compaction replaced the segment
    /// more than a minute ago.
    pub async fn reread(
        &self,
        at: ReadPosition,
        skipped: u64,
        max_bytes: usize,
    ) -> Result<LogRead, ReadError> {
        crate::read::reader::reread(self, at, skipped, max_bytes).await
    }

    /// Returns the first record below `up_to` whose timestamp is at least `timestamp` (`ListOffsets`).
    #[inline(never)]
    pub fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        up_to: Offset,
    ) -> LocalBoxFuture<'_, Result<Option<TimestampedRecord>, ReadError>> {
        Box::pin(async move {
            crate::read::time_search::first_at_or_after(self, timestamp, self.visible_limit(up_to)).await
        })
    }

    /// Returns the first record below `up_to` that has the largest timestamp (`ListOffsets` with -3,
    /// KIP-734).
    #[inline(never)]
    pub fn max_timestamp(
        &self,
        up_to: Offset,
    ) -> LocalBoxFuture<'_, Result<Option<TimestampedRecord>, ReadError>> {
        Box::pin(async move { crate::read::time_search::newest(self, self.visible_limit(up_to)).await })
    }

    /// Returns the end offset of a leader epoch (`OffsetForLeaderEpoch`).
    pub fn epoch_end(&self, epoch: LeaderEpoch) -> EpochEnd {
        let core = self.cell.core.borrow();
        core.epochs.end_of(epoch, core.end)
    }

    /// Returns the log's leader epochs with their start offsets, in ascending order.
    pub fn epochs(&self) -> Vec<(LeaderEpoch, Offset)> {
        self.cell.core.borrow().epochs.entries().iter().map(|entry| (entry.epoch, entry.start)).collect()
    }

    /// Returns the offset below which all batches are in sealed commits, which are durable or about to be
    /// written.
    pub fn sealed_offset(&self) -> Offset {
        let core = self.cell.core.borrow();
        core.tail.sealed_offset().map_or(core.flushed, |sealed| sealed.max(core.flushed))
    }

    /// Returns whole batches from `from` up to `up_to`, and the offset after them, for replication.
    ///
    /// The batches are slices of commit buffers and may not be durable yet, so that followers can write in
    /// parallel with the leader. Returns `None` unless a batch that starts exactly at `from` is in memory.
    pub fn sealed_batches(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Option<(Vec<Bytes>, Offset)> {
        let core = self.cell.core.borrow();
        let mut chunks = core.tail.iter_from(core.tail.find_batch(from)?).peekable();
        chunks.peek().filter(|first| first.base_offset == from)?;
        let (mut parts, mut bytes, mut whole) = (Vec::new(), 0, None);
        for chunk in chunks.take_while(|chunk| chunk.next_offset <= up_to) {
            bytes += chunk.bytes.len();
            parts.push(chunk.bytes.clone());
            if chunk.edges.ends_batch() {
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

    /// Copies whole batches out of the open commit until they reach `max_bytes`, for replication. Returns them
    /// with the offset after them.
    ///
    /// Returns `None` unless the batch that starts at `from` is entirely in the open commit. A batch that spans
    /// commits becomes available only through [`Self::sealed_batches`].
    pub fn open_batches(&self, from: Offset, max_bytes: usize) -> Option<(Bytes, Offset)> {
        if from >= self.end_offset() || self.cell.core.borrow().truncation.is_some() {
            return None;
        }
        self.store.commit.open_batches(self.cell.id, from, max_bytes)
    }

    /// Returns the leader epoch under which the record at `offset` was written.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.cell.core.borrow().epochs.epoch_at(offset)
    }

    /// Rolls the active segment, so that its file can be deleted once the log start offset passes it.
    ///
    /// Does nothing if inodes are scarce or the segment is small: under 1 MiB, or less when disk space is
    /// low.
    pub async fn roll_segment(&self) {
        self.store.commit.wait_large_append(&self.cell).await;
        let (segment_id, bytes) = {
            let core = self.cell.core.borrow();
            (core.active().id, core.active().bytes)
        };
        // Use a lower threshold on a full disk, where all coordinator logs must fit in the reserve.
        let min_bytes = SEGMENT_ROLL_BYTES_MIN.get().div_ceil(if self.store.no_space() { 16 } else { 1 });
        if bytes >= min_bytes && !self.store.lacks_inodes(INODE_RESERVE / 2) {
            rolled_segments::roll(&self.store, &self.cell, segment_id);
        }
    }

    /// Durably truncates the log to `to`, or to the start of the batch that contains it, and returns the new
    /// log end offset.
    ///
    /// Leader epochs that start at or after that offset are removed, even if no record is. Appends are
    /// rejected in the meantime. Low disk space does not block the truncation. Truncating below the high
    /// watermark, as after an unclean election, lowers it and may drop the state of affected producers.
    ///
    /// # Errors
    /// * [`StorageError::Fenced`] if `epoch` has been fenced.
    /// * [`StorageError::OffsetOutOfRange`] if `to` is below the log start offset or inside the batch that
    ///   contains it. Use [`Self::truncate_fully_and_start_at`] in that case.
    #[inline(never)]
    pub fn truncate(
        &self,
        to: Offset,
        epoch: LeaderEpoch,
    ) -> LocalBoxFuture<'_, Result<Offset, StorageError>> {
        Box::pin(async move { crate::truncate::truncate(self, to, epoch).await })
    }

    /// Durably empties the log and restarts it at `start`, for a replica that shares no data with its leader.
    /// Producer state and leader epochs are cleared, but the latest marked epoch is kept.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] if `epoch` has been fenced.
    #[inline(never)]
    pub fn truncate_fully_and_start_at(
        &self,
        start: Offset,
        epoch: LeaderEpoch,
    ) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move { crate::truncate::truncate_fully_and_start_at(self, start, epoch).await })
    }

    /// Durably records that `epoch` starts at the log end offset, without writing a record, and returns that
    /// offset. Returns `None` if the log already has a newer epoch. Low disk space does not block the marker.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] if `epoch` has been fenced.
    pub async fn write_epoch_marker(&self, epoch: LeaderEpoch) -> Result<Option<Offset>, StorageError> {
        self.store.commit.wait_large_append(&self.cell).await;
        loop {
            self.wait_truncation_done().await;
            crate::truncate::wait_space_for_internal(self).await?;
            if self.cell.core.borrow().truncation.is_none() {
                break;
            }
        }
        self.check_writable(epoch)?;
        let entry = {
            let mut core = self.cell.core.borrow_mut();
            if epoch <= LeaderEpoch::NONE || !core.accepts_epoch(epoch) {
                return Ok(None);
            }
            core.mark_epoch(epoch);
            Entry {
                epoch,
                ..Entry::without_payload(EntryKind::EpochMarker, self.cell.id, core.end_position(), core.end)
            }
        };
        let sequence = self.store.commit.stage_internal(&self.cell, &entry, &[]);
        self.store.mark_dirty(&self.cell);
        self.store.commit.wait_durable(sequence).await.map(|()| Some(entry.offset))
    }

    /// Returns the highest epoch ever passed to [`Self::write_epoch_marker`], regardless of later
    /// truncations. It is durable once that call has returned.
    pub fn latest_marked_epoch(&self) -> Option<LeaderEpoch> {
        if reactor::injected_bugs::is_injected(reactor::injected_bugs::InjectedBug::EpochMarkerTruncated) {
            return self.epochs().last().map(|(epoch, _)| *epoch);
        }
        Some(self.cell.core.borrow().latest_marked_epoch).filter(|epoch| *epoch > LeaderEpoch::NONE)
    }

    /// Replaces the log's configuration. It applies from the next batch and the next retention check.
    pub fn set_config(&self, config: LogConfig) {
        let config = self.store.intern_config(config);
        let before = self.high_watermark();
        self.store.cleaner.register(self.cell.id, &config);
        self.cell.core.borrow_mut().set_config(config);
        if self.high_watermark() > before {
            self.store.commit.notify([&self.cell]);
        }
    }

    /// Returns the offset below which compaction has left no duplicate keys. A crash may lower it, unless a
    /// checkpoint has recorded it.
    pub fn cleaned_up_to(&self) -> Offset {
        self.cell.core.borrow().cleaned_up_to()
    }

    /// Returns when compaction will be retried, if it failed for a reason other than a lack of resources.
    pub fn uncleanable_until(&self) -> Option<reactor::Instant> {
        let backoff = self.cell.core.borrow().compaction_backoff()?;
        backoff.is_uncleanable.then_some(backoff.until)
    }

    /// Records that every replica, including offline ones, has durably [compacted](Self::cleaned_up_to) below
    /// this offset.
    ///
    /// A replicated log removes tombstones only below it. Otherwise, a replica that catches up from another
    /// could keep an old value forever. The offset is not durable, and must be set again after the log is
    /// reopened.
    pub fn set_cleaned_on_all_replicas(&self, below: Offset) {
        self.cell.core.borrow_mut().cleaner_mut().cleaned_on_all_replicas = below;
    }

    /// Returns the total size of the log's segments.
    pub fn size_bytes(&self) -> u64 {
        self.cell.core.borrow().bytes.get()
    }

    /// Estimates the size of the records from `offset` on, assuming that those of one segment are equally large.
    pub fn estimated_bytes_from(&self, offset: Offset) -> u64 {
        let core = self.cell.core.borrow();
        let earlier =
            core.segments.iter().take_while(|segment| segment.id.base.0 < offset.0).map(|segment| {
                let (base, end) = (segment.id.base.0, segment.next_offset.0);
                let share = (offset.0.min(end) - base) as f64 / (end - base).max(1) as f64;
                (segment.bytes as f64 * share) as u64
            });
        core.bytes.get().saturating_sub(earlier.sum())
    }

    /// Returns the number of segments, including the active one.
    pub fn segment_count(&self) -> usize {
        self.cell.core.borrow().segments.len()
    }

    /// Returns the number of producers with state in this log.
    pub fn producer_count(&self) -> usize {
        self.cell.core.borrow().producers.len()
    }

    /// Returns whether a batch would currently be rejected for an out-of-order sequence.
    pub fn is_out_of_order(&self, header: &BatchHeader) -> bool {
        matches!(self.check_producer(header), Some(ProducerCheck::OutOfOrderSequence { .. }))
    }

    /// Returns whether a nontransactional batch skips sequence numbers: it is ahead of its producer's next
    /// sequence, or starts a newer producer epoch above 0.
    pub fn is_sequence_gap(&self, header: &BatchHeader) -> bool {
        self.check_producer(header).is_some_and(|checked| checked.is_sequence_gap(header))
    }

    /// Returns whether the log has one of its producer's recent batches with the sequence numbers of `header`.
    pub fn is_duplicate(&self, header: &BatchHeader) -> bool {
        matches!(self.check_producer(header), Some(ProducerCheck::Duplicate(_)))
    }

    fn check_producer(&self, header: &BatchHeader) -> Option<ProducerCheck> {
        let batch = ProducerBatch::from_header(header, reactor::resource::ClientKey::UNKNOWN).ok()??;
        Some(self.cell.core.borrow().producers.check(&batch))
    }

    /// Returns one page of producers with ids greater than `id`, in ascending order. An empty page marks the
    /// end.
    pub fn producers_after(&self, id: Option<ProducerId>) -> Vec<ActiveProducer> {
        self.cell.core.borrow().producers.page_after(id)
    }

    /// Returns the log end offset and a producer snapshot as of the high watermark, encoded relative to that
    /// offset in parts of about `bytes` bytes. A rebuilt replica needs this because it never receives batches
    /// that were already removed.
    pub fn producer_parts(&self, bytes: usize) -> (Offset, impl Iterator<Item = Vec<u8>> + use<>) {
        let core = self.cell.core.borrow();
        (core.end, core.producers.parts(core.end, bytes))
    }

    /// Merges one part from the leader's [`Self::producer_parts`], for producers whose last batch is below
    /// this log's high watermark. Only a [checkpoint](Self::request_checkpoint) makes the result durable.
    ///
    /// # Errors
    /// Fails if the part is corrupt.
    pub fn merge_producers(&self, part: &[u8], at: Offset) -> Result<(), StorageError> {
        let mut core = self.cell.core.borrow_mut();
        let committed = core.high_watermark.unwrap_or(core.end);
        let merged = core.producers.merge(part, at, committed, self.store.age_clock.stamp());
        drop(core);
        merged.map_err(|error| {
            StorageError::corrupt(self.dir(), format!("producer snapshot from the leader: {error}"))
        })
    }

    /// Marks the log's current in-memory state for inclusion in the next checkpoint.
    pub fn request_checkpoint(&self) {
        self.cell.core.borrow_mut().changed = true;
        self.store.mark_dirty(&self.cell);
        self.store.checkpoint_progress.require_checkpoint();
    }

    /// Waits until all state marked by [`Self::request_checkpoint`] is durable. The logs of a shard share one
    /// checkpoint.
    pub async fn wait_checkpointed(&self) -> Result<(), StorageError> {
        crate::checkpointer::checkpoint_changes(&self.store).await
    }

    /// Returns the clock used for the retention of this log and the expiry of state stored in it.
    pub fn age_clock(&self) -> &AgeClock {
        &self.store.age_clock
    }

    /// Returns the time against which broker-written timestamps in this log expire, or `None` while [expiry
    /// is suspended](crate::Store::set_config_lease).
    ///
    /// If a lease is set, the node is part of a cluster, and another broker may have written the timestamps.
    pub fn expiry_time(&self) -> Option<Timestamp> {
        let (cleaner, clock) = (&self.store.cleaner, &self.store.age_clock);
        let is_standalone = cleaner.config_lease.get().is_none();
        cleaner.has_config_lease().then(|| if is_standalone { clock.now() } else { clock.now_for_records() })
    }

    /// Deletes the oldest segments according to `retention.ms` and `retention.bytes`.
    pub fn apply_retention(
        &self,
        now: Timestamp,
    ) -> LocalBoxFuture<'_, Result<RetentionOutcome, StorageError>> {
        self.apply_retention_with(now, Offset::MAX)
    }

    /// Like [`Self::apply_retention`], but only `retention.bytes` deletes records from `expiry_limit` on.
    #[inline(never)]
    pub fn apply_retention_with(
        &self,
        now: Timestamp,
        expiry_limit: Offset,
    ) -> LocalBoxFuture<'_, Result<RetentionOutcome, StorageError>> {
        Box::pin(async move { crate::retention::apply(self, now, expiry_limit).await })
    }

    /// Removes the state of idle producers, except those with an open transaction.
    pub async fn expire_producers(&self, expiry: &ProducerExpiry) {
        let mut from = Some(0);
        while let Some(at) = from {
            let expired = {
                let core = &mut *self.cell.core.borrow_mut();
                let before = core.producers.len();
                let is_in_transaction = |id| {
                    core.transactions.as_ref().is_some_and(|transactions| transactions.open(id).is_some())
                };
                from = core.producers.expire_except(expiry, at, is_in_transaction);
                let expired = before - core.producers.len();
                core.changed |= expired > 0;
                expired
            };
            if expired > 0 {
                self.store.mark_dirty(&self.cell);
            }
            reactor::yield_if_needed().await;
        }
    }
}
