//! Copies the partitions of one shard into a backup, up to the cut.
//!
//! Batches are stored as they are, with hidden records, markers and aborted or open transactions. The records below
//! the cut are committed, so the replica need not remain the leader.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_bucket::{Bucket, Manifest, ObjectBuilder, ObjectEntry};
use broker_metadata::records::remote::RemotePointer;
use broker_metadata::topic_name;
use broker_server::context::Context;
use broker_shard::PartitionId;
use bytes::Bytes;
use storage::types::Offset;
use wire::kafka::Uuid;
use wire::kafka::record_batch::{BatchHeader, Batches};

use super::cut::CutPartition;
use crate::admin;
use crate::error::{Result, failed};
use crate::format::{self, BackupId, BatchId, Index, StoredPartition, StoredTier};
use crate::job::{self, Job, Progress};
use crate::limits::{PAGE_ITEMS, READ_BYTES, RETRY_DELAY};

struct Uploader {
    context: Rc<Context>,
    job: Rc<Job>,
    bucket: Bucket,
    backup: BackupId,
}

/// Uploads the job's partitions, and returns the keys of the pages that list them.
pub(crate) async fn run(context: Rc<Context>, job: Rc<Job>) -> Result<Vec<String>> {
    let backup =
        BackupId { cluster: context.shard.image().cluster_id().to_string(), id: job.operation.backup_id };
    let cut = job.cut.take();
    let uploader = Uploader { bucket: admin::open_bucket(&context, None)?, context, job, backup };
    // If the base cannot be read, everything is uploaded again.
    let base = uploader.load_base(&cut).await.unwrap_or_default();
    let mut cut: Vec<_> = cut.into_iter().collect();
    // Coordinators trim their logs all the time, so those are released first.
    cut.sort_by_key(|(_, partition)| !topic_name::is_internal(&partition.stored.topic));
    for (_, CutPartition { log, pointer, .. }) in &cut {
        uploader.job.advance(Progress::expected(
            log.size_bytes() + pointer.as_ref().map_or(0, |pointer| pointer.bytes),
        ));
    }
    let (uploader, base) = (&uploader, &base);
    let logs = cut.iter().map(|(id, partition)| async move {
        let stored = uploader.copy_local(partition, base.get(id)).await;
        Ok(uploader.unless_deleted(partition, stored).await?.map(|stored| (id, partition, stored)))
    });
    let copied = job::run_all(logs).await?;
    // The tier can take hours, and needs no local records. Its objects stay for as long as a backup is running.
    uploader.job.check(&uploader.context)?;
    uploader.context.shard.store.set_held(false);
    let tiers = copied.into_iter().flatten().map(|(id, partition, stored)| async move {
        let Some(pointer) = &partition.pointer else { return Ok(Some(stored)) };
        let tier = uploader.copy_tier(pointer, base.get(id).and_then(|base| base.tier.as_ref())).await;
        let stored = tier.map(|tier| StoredPartition { tier: Some(tier), ..stored }).map_err(|error| {
            failed(format!("{error}. If `corelane remote check` confirms a loss, trim or delete the topic."))
        });
        uploader.unless_deleted(partition, stored).await
    });
    let (stored, mut pages): (Vec<_>, _) =
        (job::run_all(tiers).await?.into_iter().flatten().collect(), Vec::new());
    for page in stored.chunks(PAGE_ITEMS) {
        pages.push(uploader.backup.write_page(&uploader.bucket, page).await?);
    }
    Ok(pages)
}

impl Uploader {
    /// Returns the entries that the previous backup has for these partitions.
    async fn load_base(
        &self,
        cut: &BTreeMap<PartitionId, CutPartition>,
    ) -> Result<BTreeMap<PartitionId, StoredPartition>> {
        let (key, mut base) = (self.context.shard.image().backups().base.clone(), BTreeMap::new());
        let Some(key) = key.filter(|_| !cut.is_empty()) else { return Ok(base) };
        for page in Index::read(&self.bucket, &key).await?.partitions {
            let page = StoredPartition::read_page(&self.bucket, &page).await?.into_iter();
            let page = page
                .map(|stored| (PartitionId { topic: Uuid(stored.topic_id), index: stored.index }, stored));
            base.extend(page.filter(|(id, _)| cut.contains_key(id)));
        }
        Ok(base)
    }

    /// Returns the outcome of a copy, but ignores a failure if the topic has been deleted.
    async fn unless_deleted(
        &self,
        cut: &CutPartition,
        outcome: Result<StoredPartition>,
    ) -> Result<Option<StoredPartition>> {
        let error = match outcome {
            Ok(stored) => return Ok(Some(stored)),
            Err(error) => error,
        };
        let StoredPartition { topic, topic_id, index, .. } = &cut.stored;
        let exists = || self.context.shard.image().has_topic_id(&Uuid(*topic_id));
        if cut.log.is_gone() && exists() {
            // A shard deletes its logs before it adopts the metadata without them.
            reactor::sleep(RETRY_DELAY).await;
        }
        if exists() {
            Err(failed(format!("Cannot back up partition {topic}-{index}: {error}")))
        } else {
            Ok(None)
        }
    }

    async fn copy_local(
        &self,
        cut: &CutPartition,
        base: Option<&StoredPartition>,
    ) -> Result<StoredPartition> {
        let mut stored = cut.stored.clone();
        if stored.start < stored.end {
            self.copy_log(cut, base, &mut stored).await?;
        }
        // A job that was replaced must not weaken the hold of its successor.
        self.job.check(&self.context)?;
        cut.log.release_hold();
        Ok(stored)
    }

    async fn copy_log(
        &self,
        cut: &CutPartition,
        base: Option<&StoredPartition>,
        stored: &mut StoredPartition,
    ) -> Result {
        let mut manifest = self.reusable_objects(cut, base).await.unwrap_or_default();
        self.job.advance(Progress::done(manifest.bytes()));
        stored.last_batch = base.and_then(|base| base.last_batch);
        let mut next = manifest.end().unwrap_or(stored.start);
        while next < stored.end {
            let (mut builder, (object_bytes, _memory)) =
                (ObjectBuilder::new(next), job::reserve_transfer(&self.context));
            while next < stored.end && builder.bytes() < object_bytes as u64 {
                let (batches, last) = self.read(cut, next, READ_BYTES).await?;
                builder.push(batches, stored.end).map_err(failed)?;
                (next, stored.last_batch) = (last.next_offset(), Some(batch_id(&last)));
                assert_eq!(builder.end(), next, "an object has exactly the batches that were checked");
                reactor::yield_if_needed().await;
            }
            let object = builder.finish(self.backup.new_key("records")?);
            self.bucket.put_object(&object).await?;
            self.job.advance(Progress::added(object.entry.bytes));
            manifest.push(object.entry.clone(), &[])?;
        }
        assert!(manifest.end() >= Some(stored.end), "a backup has every record up to the cut");
        (stored.bytes, stored.manifest) = (manifest.bytes(), self.store(manifest).await?);
        Ok(())
    }

    /// Returns the objects of the previous backup with which the log still begins.
    async fn reusable_objects(&self, cut: &CutPartition, base: Option<&StoredPartition>) -> Option<Manifest> {
        let StoredPartition { start, end, .. } = cut.stored;
        let base = base
            .filter(|base| !cut.is_rewritten && (base.start..base.end).contains(&start) && base.end <= end)?;
        let read = cut.log.read(Offset(base.end - 1), 1, Offset(base.end)).await.ok()?;
        if batch_id(&BatchHeader::parse(&read.into_bytes().await.ok()?).ok()?) != base.last_batch? {
            return None;
        }
        let mut manifest = Manifest::load(&self.bucket, &base.manifest).await.ok()?;
        manifest.drop_while(&self.bucket, |oldest: &ObjectEntry, _| oldest.end <= start).await.ok()?;
        // A page of the manifest that cannot be read would fail every later backup.
        manifest.keys(&self.bucket).await.ok()?;
        // Otherwise, each backup would add a tiny object to a partition with little traffic.
        manifest.objects.pop_if(|last| base.end < end && last.bytes < READ_BYTES as u64);
        Some(manifest)
    }

    /// Reads batches from `from` on, and returns them with the header of the last whole one below the cut.
    async fn read(&self, cut: &CutPartition, from: i64, max_bytes: usize) -> Result<(Bytes, BatchHeader)> {
        let (log, StoredPartition { start, end, .. }) = (&cut.log, &cut.stored);
        let read = log.read(Offset(from), max_bytes, Offset(*end)).await.map_err(failed)?;
        let bytes = read.into_bytes().await.map_err(failed)?;
        self.job.check(&self.context)?;
        if log.high_watermark().0 < *end || log.epoch_at(Offset(end - 1)) != cut.last_epoch {
            return Err(failed("an unclean election has truncated the log"));
        }
        let (mut next, mut last) = (from, None);
        let headers = Batches::new(bytes.clone()).map_while(Result::ok).map(|batch| batch.header);
        for header in headers.take_while(|header| header.base_offset < *end) {
            // The checksum covers neither the offset nor the epoch. Only the first batch may begin below the log start.
            let is_next = header.base_offset == next || (next == *start && header.base_offset < next);
            let epoch = log.epoch_at(Offset(next)).filter(|_| !header.is_empty_batch());
            if !is_next
                || header.last_offset() < next
                || epoch.is_some_and(|epoch| epoch.0 != header.partition_leader_epoch)
            {
                return Err(failed(format!("the batch at offset {next} is corrupt or has been rewritten")));
            }
            (next, last) = (header.next_offset(), Some(header));
        }
        Ok((bytes, last.ok_or_else(|| failed(format!("there is no valid batch at offset {from}")))?))
    }

    /// Copies tiered objects within the bucket and verifies them, unless the previous backup has them.
    async fn copy_tier(&self, pointer: &RemotePointer, base: Option<&StoredTier>) -> Result<StoredTier> {
        let bucket = &self.bucket;
        let copied = async { Manifest::load(bucket, &base?.manifest).await.ok()?.entries(bucket).await.ok() };
        let identity = |object: &ObjectEntry| (object.start, object.end, object.bytes, object.footer_crc);
        let mut copied: BTreeMap<_, _> =
            copied.await.into_iter().flatten().map(|object| (identity(&object), object)).collect();
        let (source, mut manifest) = (Manifest::load(bucket, &pointer.manifest).await?, Manifest::default());
        for object in source.entries(bucket).await?.into_iter().filter(|object| object.end > pointer.start) {
            self.job.check(&self.context)?;
            let copy = if let Some(copy) = copied.remove(&identity(&object)) {
                self.job.advance(Progress::done(copy.bytes));
                copy
            } else {
                let copy = ObjectEntry { key: self.backup.new_key("records")?, ..object.clone() };
                bucket.copy(&object.key, &copy.key).await?;
                let _memory = job::reserve_transfer(&self.context);
                bucket.verify_object(&copy).await.map_err(|error| {
                    failed(format!("the copy of {} failed verification: {error}", object.key))
                })?;
                self.job.advance(Progress::added(copy.bytes));
                copy
            };
            manifest.push(copy, &[])?;
            reactor::yield_if_needed().await;
        }
        manifest.epochs = source.epochs;
        let RemotePointer { start, end, needed_from, last_epoch, .. } = *pointer;
        Ok(StoredTier {
            start,
            end,
            needed_from,
            last_epoch,
            bytes: manifest.bytes(),
            manifest: self.store(manifest).await?,
        })
    }

    async fn store(&self, mut manifest: Manifest) -> Result<String> {
        if manifest.is_empty() {
            return Ok(String::new());
        }
        Ok(manifest.store(&self.bucket, &self.backup.data_dir(), self.backup.id, format::random()?).await?)
    }
}

fn batch_id(header: &BatchHeader) -> BatchId {
    BatchId { base_offset: header.base_offset, leader_epoch: header.partition_leader_epoch, crc: header.crc }
}
