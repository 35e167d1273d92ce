//! Reconciles a leader's log with a bucket that has other records, after an unclean election or an adoption.
//!
//! A log that ends below the bucket serves no clients until it continues at the bucket's end, so nothing is
//! acknowledged that would have to be discarded. Older records of it that differ from the bucket's are saved first.
//! A log that reaches the bucket's end is never changed: where the two differ, it is uploaded again. After an
//! adoption, any difference is left for an operator to decide.

use std::rc::Rc;

use broker_bucket::{Bucket, Manifest, ObjectBuilder, ObjectEntry};
use broker_controller::commands::tiering::PointerChange;
use broker_metadata::records::remote::{Offer, OfferState, RemotePointer};
use futures_util::{StreamExt as _, stream};
use storage::types::Offset;
use storage::{Append, AppendSource, LogConfig, Replicas};
use tracing::warn;
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::record_batch::{Batch, Batches};

use super::leader::Leader;
use super::{Result, TieringError, bucket};
use crate::Features;
use crate::limits::{TIERING_READ_BYTES, TIERING_RETRY_DELAY, TIERING_STEPS_MAX};

/// Reconciles the shard's leaders that are behind the bucket. They do not wait for a round of uploads.
pub(super) async fn run(features: Rc<Features>) {
    let features = &features;
    loop {
        let round = stream::iter(features.tiering.replicas()).for_each_concurrent(
            TIERING_STEPS_MAX,
            |replica| async move {
                reactor::yield_if_needed().await;
                if replica.partition.is_behind_bucket()
                    && let Some(leader) = Leader::begin(features, &replica)
                {
                    leader.finish(Box::pin(leader.reconcile()).await);
                }
            },
        );
        round.await;
        let _ = reactor::timeout(TIERING_RETRY_DELAY, features.tiering.needs_reconciling.notified()).await;
    }
}

impl Leader<'_> {
    /// Returns whether the bucket's last record is from another leader epoch than the log's record at that offset.
    pub(super) fn has_diverged_from(&self, pointer: &RemotePointer) -> bool {
        let local_epoch = self.partition.log.epoch_at(Offset(pointer.end - 1));
        !pointer.is_empty() && local_epoch.is_some_and(|epoch| epoch.0 != pointer.last_epoch)
    }

    /// Drops the offsets from the bucket that the log has too, so that they are uploaded again.
    pub(super) async fn replace_diverged(&self, pointer: &RemotePointer) -> Result<()> {
        let cut = Box::pin(self.cut_at_local_start(pointer)).await?;
        let (partition, from, to) = (self.partition.log.name(), cut.end, pointer.end);
        self.propose(PointerChange::Commit(cut, self.partition.config().total_retention())).await?;
        self.context.shard.metrics.tiering_divergences.add(1);
        warn!(%partition, from, to, "replacing records in the bucket by those of an uncleanly elected leader");
        Ok(())
    }

    async fn reconcile(&self) -> Result<()> {
        let (log, offer, pointer) = (&self.partition.log, self.offer(), self.partition.remote_pointer());
        log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await.map_err(TieringError::log)?;
        match (offer, pointer) {
            (Some(offer), _) if offer.state != OfferState::Conflict => self.decide_offer(offer).await,
            (_, Some(pointer)) if log.end_offset().0 < pointer.end => self.catch_up(&pointer).await,
            _ => Ok(()),
        }
    }

    async fn decide_offer(&self, offer: Offer) -> Result<()> {
        let (log, offered) = (&self.partition.log, &offer.pointer);
        let (start, end) = (log.start_offset().0, log.end_offset().0);
        // The other copy has deleted the objects. Only an operator may give up their offsets.
        if offered.is_tombstone()
            && offer.state == OfferState::Compare
            && self.partition.log_start().0 < start
        {
            return self.propose(PointerChange::Conflict(offer)).await;
        }
        let accepted =
            RemotePointer { sequence: self.sequence, base_sequence: self.sequence, ..offered.clone() };
        let pointer = if offered.is_empty() && offered.end <= end {
            self.cut_at_local_start(offered).await?
        } else {
            // Accepting the pointer must neither leave a gap nor delete local records that the bucket lacks.
            let is_lossy = offered.end < start || start < end.min(offered.start);
            let difference = if is_lossy { Some(start) } else { self.first_difference(offered).await? };
            match (difference, offer.state) {
                (None, _) => accepted,
                (Some(_), OfferState::KeepLocal) => self.cut_at_local_start(offered).await?,
                (Some(from), OfferState::KeepBucket) if end < offered.end => {
                    self.save_records(from).await?;
                    accepted
                }
                _ => return self.propose(PointerChange::Conflict(offer)).await,
            }
        };
        // An append may have been waiting for buffer space. The next round compares again.
        if log.end_offset().0 != end {
            return Ok(());
        }
        self.propose(PointerChange::Accept(offer, pointer)).await
    }

    /// Restarts the log so that it ends where the bucket does. If this is interrupted, it starts over.
    async fn catch_up(&self, pointer: &RemotePointer) -> Result<()> {
        let (log, end) = (&self.partition.log, self.partition.log.end_offset().0);
        let is_prefix = log.epoch_at(Offset(end - 1)).is_some_and(|epoch| epoch.0 == pointer.last_epoch);
        if !is_prefix && let Some(from) = self.first_difference(pointer).await? {
            self.save_records(from).await?;
        }
        // Timers and deduplication are rebuilt from the local log, so it gets back the records that they need.
        let from = pointer.needed_from.max(pointer.start);
        let mut batches = self.read_remote(pointer, from).await?;
        let start = batches.first().map_or(pointer.end, |batch| batch.header.base_offset);
        if self.partition.remote_pointer().as_deref() != Some(pointer) {
            return Ok(());
        }
        log.truncate_fully_and_start_at(Offset(start), self.epoch).await.map_err(TieringError::log)?;
        while !batches.is_empty() {
            for batch in &batches {
                if batch.header.is_empty_batch() {
                    self.fill_gap(batch.header.next_offset(), pointer).await?;
                } else {
                    self.fill_gap(batch.header.base_offset, pointer).await?;
                    self.append_verbatim(batch).await?;
                }
                reactor::yield_if_needed().await;
            }
            batches = self.read_remote(pointer, log.end_offset().0).await?;
        }
        if self.context.shard.log_limiter.allows() {
            warn!(partition = %log.name(), from = end, to = pointer.end, "the leader was behind the bucket and continues at its end");
        }
        Ok(())
    }

    /// Extends the log to `offset` with empty batches, which objects omit.
    async fn fill_gap(&self, offset: i64, pointer: &RemotePointer) -> Result<()> {
        let log = &self.partition.log;
        while let end = log.end_offset()
            && end.0 < offset
        {
            let epoch = if offset == pointer.end {
                pointer.last_epoch
            } else {
                log.epoch_at(end).map_or(0, |epoch| epoch.0)
            };
            let delta = (offset - 1 - end.0).min(i64::from(i32::MAX - 1)) as i32;
            for batch in Batches::new(empty_batch(end.0, delta, epoch).to_vec().into()) {
                self.append_verbatim(&batch.map_err(TieringError::log)?).await?;
            }
        }
        Ok(())
    }

    async fn append_verbatim(&self, batch: &Batch) -> Result<()> {
        let log = &self.partition.log;
        let set_replicas = |replicas| {
            if self
                .context
                .shard
                .image()
                .partition_of(log.id())
                .is_some_and(|(_, partition)| partition.is_unreplicated())
            {
                log.set_config(LogConfig { replicas, ..LogConfig::clone(&log.config()) });
            }
        };
        // Only a replicated log accepts batches with their offsets and epochs.
        set_replicas(Replicas::Several);
        let source = AppendSource::Follower { base: Offset(batch.header.base_offset), epoch: self.epoch };
        let staged = log.append(Append::new(&batch.bytes, &batch.header), source).await;
        set_replicas(Replicas::One);
        staged.map(drop).map_err(TieringError::log)
    }

    /// Returns the first offset at which the log and the bucket have different batches, if there is one.
    ///
    /// This compares checksums, because two copies of a cluster write different records in the same leader epoch.
    async fn first_difference(&self, pointer: &RemotePointer) -> Result<Option<i64>> {
        let log = &self.partition.log;
        let mut low = log.start_offset().0.max(pointer.start);
        let mut high = log.end_offset().0.min(pointer.end) - 1;
        if low > high || !self.differs_at(pointer, high).await? {
            return Ok(None);
        }
        while low < high {
            let middle = low.midpoint(high);
            (low, high) =
                if self.differs_at(pointer, middle).await? { (low, middle) } else { (middle + 1, high) };
        }
        Ok(Some(low))
    }

    async fn differs_at(&self, pointer: &RemotePointer, offset: i64) -> Result<bool> {
        let summary = |batches: Vec<Batch>| {
            let header = batches.first()?.header;
            (header.base_offset <= offset && !header.is_empty_batch())
                .then_some((header.base_offset, header.crc))
        };
        Ok(summary(self.read_local(offset, 1).await?) != summary(self.read_remote(pointer, offset).await?))
    }

    /// Copies the log's batches from `from` on to a prefix that is never cleaned up, in the format of segment files.
    async fn save_records(&self, from: i64) -> Result<()> {
        let (log, mut offset) = (&self.partition.log, from);
        let prefix = format!("{}/diverged/{}", self.context.shard.image().cluster_id(), log.name());
        while offset < log.end_offset().0 {
            let batches = self.read_local(offset, TIERING_READ_BYTES).await?;
            let last =
                batches.last().ok_or_else(|| TieringError::log(format!("offset {offset} is unreadable")))?;
            let key = format!("{prefix}/{offset:020}-{:08x}.log", last.header.crc);
            let parts: Vec<&[u8]> = batches.iter().map(|batch| &batch.bytes[..]).collect();
            bucket(self.context)?.put(&key, parts.concat().into()).await?;
            offset = last.header.next_offset();
        }
        self.context.shard.metrics.tiering_divergences.add(1);
        warn!(partition = %log.name(), from, to = offset, %prefix, "saved local records whose offsets have other records in the bucket");
        Ok(())
    }

    /// Writes a manifest with the records of `pointer` that are below the local start offset.
    async fn cut_at_local_start(&self, pointer: &RemotePointer) -> Result<RemotePointer> {
        let (bucket, end) = (bucket(self.context)?, self.partition.log.start_offset().0);
        let mut kept = Manifest::default();
        let mut cut =
            RemotePointer { base_sequence: self.sequence, needed_from: end, ..RemotePointer::default() }
                .starting_at(end);
        if pointer.start < end && end <= pointer.end {
            let manifest = Manifest::load(&bucket, &pointer.manifest).await?;
            for entry in manifest.entries(&bucket).await?.into_iter().take_while(|entry| entry.start < end) {
                kept.push(
                    if entry.end <= end { entry } else { self.shorten(&bucket, &entry, end).await? },
                    &[],
                )?;
            }
            kept.epochs = manifest.epochs.into_iter().filter(|epoch| epoch.offset < end).collect();
            (cut.start, cut.last_epoch) = (pointer.start, kept.last_epoch().unwrap_or(-1));
        }
        self.store(kept, cut).await
    }

    /// Uploads a copy of an object that ends at `end`.
    async fn shorten(&self, bucket: &Bucket, entry: &ObjectEntry, end: i64) -> Result<ObjectEntry> {
        let (footer, mut builder) = (bucket.read_footer(entry).await?, ObjectBuilder::new(entry.start));
        for block in footer.blocks.chunks(1) {
            for bytes in bucket.read_blocks(&entry.key, block).await? {
                builder.push(bytes, end).map_err(TieringError::log)?;
            }
        }
        if builder.end() > end {
            return Err(TieringError::Blocked(format!(
                "the log starts inside a batch in the bucket; delete the records before {end} to resume"
            )));
        }
        builder.skip_to(end);
        footer.aborted.iter().for_each(|aborted| builder.add_aborted(*aborted));
        let object = builder.finish(self.new_object_key());
        bucket.put_object(&object).await?;
        Ok(ObjectEntry { max_timestamp: entry.max_timestamp, ..object.entry })
    }

    async fn read_local(&self, offset: i64, bytes_max: usize) -> Result<Vec<Batch>> {
        let log = self.partition.log.with_uncommitted();
        let read = log.read(Offset(offset), bytes_max, log.end_offset()).await.map_err(TieringError::log)?;
        Ok(Batches::new(read.into_bytes().await.map_err(TieringError::log)?).map_while(Result::ok).collect())
    }

    /// Returns the batches of one block from `offset` on, or none at the pointer's end. This bypasses the read path,
    /// which serves only the current pointer, and only below the local start offset.
    async fn read_remote(&self, pointer: &RemotePointer, offset: i64) -> Result<Vec<Batch>> {
        if offset >= pointer.end {
            return Ok(Vec::new());
        }
        let bucket = bucket(self.context)?;
        let missing = || TieringError::Blocked(format!("{} lacks offset {offset}", pointer.manifest));
        let manifest = Manifest::load(&bucket, &pointer.manifest).await?;
        let page = manifest.page(&bucket, manifest.pages.partition_point(|page| page.end <= offset)).await?;
        let entry = page.iter().find(|entry| offset < entry.end).ok_or_else(missing)?;
        let footer = bucket.read_footer(entry).await?;
        let block = footer.blocks.iter().find(|block| offset < block.end).ok_or_else(missing)?;
        let blocks = bucket.read_blocks(&entry.key, std::slice::from_ref(block)).await?;
        let batches = blocks.into_iter().flat_map(Batches::new).map_while(Result::ok);
        Ok(batches.filter(|batch| offset < batch.header.next_offset()).collect())
    }
}
