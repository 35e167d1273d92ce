//! Uploads the records of the partitions that a shard leads, applies retention to their objects, and trims their logs.
//!
//! Followers do none of this. They take their local start offset from the leader, like any log start offset.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use broker_bucket::{Aborted, EpochStart, Manifest, ObjectBuilder, ObjectEntry};
use broker_controller::commands::tiering::PointerChange;
use broker_ledger::Budget;
use broker_metadata::records::remote::RemotePointer;
use broker_metrics::discards::Reason;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Semaphore;
use storage::types::{Offset, Timestamp};
use wire::kafka::record_batch::Batches;

use super::leader::Leader;
use super::{Result, TieringError, bucket, claims, may_write};
use crate::Features;
use crate::limits::{TIERING_READ_BYTES, TIERING_STEPS_MAX};
use crate::queue::retention;
use crate::record_features::dedup;

/// The memory for the objects that a shard is uploading.
struct UploadBudget {
    memory: Semaphore,
    object_bytes: u64,
}

/// Checks the shard's tiered partitions in rounds. Each uploads at most one object per round.
pub(super) async fn run(features: Rc<Features>) {
    let context = &features.context;
    let (settings, metrics) = (&context.config.tiering, &context.shard.metrics);
    let memory_bytes = context.shard.ledger.limit(Budget::Uploads) as u64;
    let budget = UploadBudget {
        memory: Semaphore::new(memory_bytes),
        object_bytes: settings.object_bytes.min(memory_bytes),
    };
    let has_uploaded = Cell::new(false);
    loop {
        if !has_uploaded.take() {
            reactor::sleep(Duration::from_millis(settings.task_interval_ms)).await;
        }
        let [remote_bytes, backlog_bytes, stalled] = &<[Cell<u64>; 3]>::default();
        let (features, budget, has_uploaded) = (&features, &budget, &has_uploaded);
        let round = stream::iter(features.tiering.replicas()).for_each_concurrent(
            TIERING_STEPS_MAX,
            |replica| async move {
                reactor::yield_if_needed().await;
                let Some(leader) = Leader::begin(features, &replica) else { return };
                let partition = leader.partition;
                if !partition.is_behind_bucket() && leader.finish(leader.maintain(budget).await) == Some(true)
                {
                    has_uploaded.set(true);
                }
                stalled.update(|count| count + u64::from(replica.problem.borrow().is_some()));
                let pointer = partition.remote_pointer().unwrap_or_default();
                remote_bytes.update(|bytes| bytes + pointer.bytes);
                if !partition.config().remote_copy_disable {
                    backlog_bytes.update(|bytes| bytes + partition.log.bytes_from(Offset(pointer.end)));
                }
            },
        );
        round.await;
        for (gauge, total) in [
            (&metrics.tiered_bytes, remote_bytes),
            (&metrics.tiering_backlog_bytes, backlog_bytes),
            (&metrics.tiering_stalled, stalled),
        ] {
            gauge.change(gauge.get(), total.get());
        }
    }
}

impl Leader<'_> {
    /// Does whatever is due for the partition. Returns whether it uploaded an object.
    async fn maintain(&self, budget: &UploadBudget) -> Result<bool> {
        let (log, config) = (&self.partition.log, self.partition.config());
        bucket(self.context)?;
        if self.offer().is_some() {
            let text = "conflict: the log and the bucket have different records; choose with `corelane remote adopt --keep`";
            return Err(TieringError::Blocked(text.to_owned()));
        }
        if !may_write(self.features) || self.partition.check_established().is_err() {
            return Ok(false);
        }
        let local_start = log.start_offset().0;
        let pointer = self
            .partition
            .remote_pointer()
            .filter(|pointer| !pointer.is_empty() || pointer.end >= local_start);
        let Some(pointer) = pointer else {
            return self.propose(PointerChange::RaiseStart(local_start)).await.map(|()| false);
        };
        if pointer.end < local_start {
            return Err(TieringError::Blocked(format!(
                "offsets {} to {} are neither in the log nor in the bucket; delete the records before {local_start} to resume",
                pointer.end,
                local_start - 1
            )));
        }
        if self.has_diverged_from(&pointer) {
            return self.replace_diverged(&pointer).await.map(|()| false);
        }
        self.trim(&pointer).await?;
        log.load_segment_ages().await;
        if config.remote_copy_disable && pointer.manifest.is_empty() {
            // Without uploads, the local limits equal the total ones.
            let expiry_limit = if self.local_expired_end() > Offset::ZERO {
                self.expiry_limit().await
            } else {
                Offset::ZERO
            };
            let expired = self
                .retention_time()
                .and_then(|now| log.retention_start_with(now, log.retention_limit(), expiry_limit));
            if let Some(start) = expired.filter(|_| self.partition.config().remote_copy_disable) {
                self.propose(PointerChange::RaiseStart(start.0)).await?;
                self.count_expired(start.0 - pointer.start);
            }
            return Ok(false);
        }
        let is_due = !config.remote_copy_disable && self.is_upload_due(Offset(pointer.end), budget);
        let object = if is_due { self.upload(pointer.end, budget).await? } else { None };
        let has_object = object.is_some();
        self.commit(&pointer, object).await.map(|()| has_object)
    }

    fn count_expired(&self, offsets: i64) {
        self.context.shard.count_discards(Reason::Retention, self.partition.id.topic, offsets.max(0) as u64);
    }

    /// Returns the time against which records expire, or `None` while nothing may be deleted.
    fn retention_time(&self) -> Option<Timestamp> {
        let log = &self.partition.log;
        let is_allowed = self.context.config.store.retention && log.expiry_time().is_some() && !log.is_held();
        is_allowed.then(|| log.age_clock().now_for_records())
    }

    /// Returns the end of the local records that are beyond the retention and will not be uploaded.
    fn local_expired_end(&self) -> Offset {
        let (log, now) = (&self.partition.log, self.retention_time());
        now.filter(|_| self.partition.config().remote_copy_disable)
            .and_then(|now| log.retention_start(now, log.retention_limit()))
            .unwrap_or(Offset::ZERO)
    }

    /// Returns the offset from which queues keep records from expiring.
    async fn expiry_limit(&self) -> Offset {
        retention::expiry_limit(self.features, self.partition, self.local_expired_end()).await
    }

    /// Returns the first offset from which a replica rebuilds its pending timers and its deduplication window.
    fn needed_from(&self) -> i64 {
        self.partition.log.retention_limit().0.min(dedup::first_needed_offset(self.features, self.partition))
    }

    /// Deletes the local records that are below the log start offset, or claimed and beyond the local retention.
    async fn trim(&self, pointer: &RemotePointer) -> Result<()> {
        let (log, Some(now)) = (&self.partition.log, self.retention_time()) else { return Ok(()) };
        let claimed_end = if is_injected(InjectedBug::TrimsBeforeClaim) {
            pointer.end
        } else {
            self.context.shard.image().remote().claimed_end(&self.key)
        };
        // A follower that falls below the local start offset loses its producer state.
        let limit = claimed_end.min(self.needed_from()).min(self.partition.lowest_in_sync_end());
        let start =
            log.retention_start(now, Offset(limit)).unwrap_or(Offset::ZERO).max(self.partition.log_start());
        if start > log.start_offset() {
            assert!(
                start.0 <= claimed_end || start <= self.partition.log_start(),
                "a readable record leaves the log only once a claim covers its upload"
            );
            log.delete_records(start).await.map_err(TieringError::log)?;
            self.partition.notify_followers();
        }
        Ok(())
    }

    fn is_upload_due(&self, from: Offset, budget: &UploadBudget) -> bool {
        let log = &self.partition.log;
        from < log.last_stable_offset()
            && (from < log.active_segment_start()
                || log.bytes_from(from) >= budget.object_bytes
                || log.retention_start(log.age_clock().now_for_records(), Offset::MAX) > Some(from))
    }

    /// Uploads one object with stable records from `from` on. Returns `None` if there are none.
    async fn upload(
        &self,
        from: i64,
        budget: &UploadBudget,
    ) -> Result<Option<(ObjectEntry, Vec<EpochStart>)>> {
        let (log, stable) = (&self.partition.log, self.partition.log.last_stable_offset().0);
        let is_in_active = from >= log.active_segment_start().0;
        let bytes_max = if is_in_active { log.bytes_from(Offset(from)) } else { log.size_bytes() };
        let bytes_max = bytes_max.clamp(1, budget.object_bytes);
        let _memory = budget.memory.acquire(bytes_max).await;
        let (mut builder, mut lacks_timestamps) = (ObjectBuilder::new(from), false);
        while builder.end() < stable && builder.bytes() < bytes_max {
            let (offset, left) = (builder.end(), (bytes_max - builder.bytes()) as usize);
            if offset < log.start_offset().0 || !self.is_current() || !may_write(self.features) {
                return Ok(None);
            }
            let read = log.read_committed(Offset(offset), left.min(TIERING_READ_BYTES)).await;
            let (read, aborted) = read.map_err(|error| self.read_failed(&error))?;
            let bytes = read.into_bytes().await.map_err(TieringError::log)?;
            let mut whole_bytes = 0;
            for batch in Batches::new(bytes.clone()).map_while(Result::ok) {
                whole_bytes += batch.bytes.len();
                lacks_timestamps |= batch.header.max_timestamp < 0 && !batch.header.is_empty_batch();
            }
            // Copy the batches, so that a slow bucket pins no buffer of the commit log.
            builder.push(Bytes::copy_from_slice(&bytes[..whole_bytes]), stable).map_err(TieringError::log)?;
            if builder.end() == offset {
                return Err(TieringError::log(format!("offset {offset} is unreadable")));
            }
            for transaction in aborted {
                let (producer_id, first_offset) = (transaction.producer_id, transaction.first_offset);
                builder.add_aborted(Aborted {
                    producer_id,
                    first_offset,
                    marker_offset: transaction.marker_offset,
                });
            }
            reactor::yield_if_needed().await;
        }
        if builder.is_empty() {
            return Ok(None);
        }
        let object = builder.finish(self.new_object_key());
        let stored = bucket(self.context)?.put_object(&object).await;
        if !is_injected(InjectedBug::FailedUploadCounts) {
            stored?;
        }
        self.context.shard.metrics.tiering_uploaded_bytes.add(object.entry.bytes);
        let mut entry = object.entry;
        // As in a segment, records without a timestamp age from when they were written.
        if lacks_timestamps {
            entry.max_timestamp = entry.max_timestamp.max(reactor::wall_clock_ms());
        }
        Ok(Some((entry, object.epochs)))
    }

    /// Reports corruption to replication, which then lets an intact replica lead.
    fn read_failed(&self, error: &storage::ReadError) -> TieringError {
        if matches!(error, storage::ReadError::Storage(cause) if cause.is_corruption()) {
            self.partition.record_corruption();
        }
        TieringError::log(error)
    }

    /// Commits a manifest with the new object and without the expired ones, if that is a change.
    async fn commit(
        &self,
        before: &RemotePointer,
        object: Option<(ObjectEntry, Vec<EpochStart>)>,
    ) -> Result<()> {
        let (log, bucket) = (&self.partition.log, bucket(self.context)?);
        let limits = self.partition.config().total_retention();
        let end = object.as_ref().map_or(before.end, |(entry, _)| entry.end);
        let mut expiry = Expiry {
            limits,
            now: self.retention_time(),
            log_start: before.start,
            pinned_from: log.retention_limit().0,
            expiry_limit: i64::MAX,
            local_bytes: log.bytes_from(Offset(end)),
        };
        let retains_all = |expiry: &Expiry| {
            self.replica.oldest_object.borrow().as_ref().is_some_and(|(sequence, oldest)| {
                *sequence == before.sequence && !expiry.covers(oldest, before.bytes)
            })
        };
        if object.is_none() && before.manifest.is_empty() {
            return Ok(());
        }
        expiry.expiry_limit = if retains_all(&expiry) { 0 } else { self.expiry_limit().await.0 };
        if object.is_none() && retains_all(&expiry) {
            return Ok(());
        }
        let mut pointer = RemotePointer { end, ..before.clone() };
        let mut manifest =
            Manifest::load(&bucket, if before.is_empty() { "" } else { &before.manifest }).await?;
        if let Some((entry, epochs)) = object {
            assert!(
                entry.start == before.end && entry.end > entry.start,
                "an upload continues the records in the bucket"
            );
            manifest.push(entry, &epochs)?;
            pointer.last_epoch = log.epoch_at(Offset(end - 1)).map_or(-1, |epoch| epoch.0);
            pointer.needed_from = self.needed_from().max(log.start_offset().0).min(end);
        }
        let mut oldest = None;
        let is_expired = |entry: &ObjectEntry, remote_bytes| {
            oldest = Some(entry.clone());
            expiry.covers(entry, remote_bytes)
        };
        if manifest.drop_while(&bucket, is_expired).await? > 0 || end > before.end || before.is_empty() {
            let start = manifest.start().unwrap_or(end);
            pointer = self.store(manifest, pointer.starting_at(start)).await?;
            claims::check_same_bucket(self.context, &bucket).await?;
            self.propose(PointerChange::Commit(pointer.clone(), limits)).await?;
            self.count_expired(pointer.start - before.start);
        }
        self.replica.oldest_object.replace(oldest.map(|entry| (pointer.sequence, entry)));
        Ok(())
    }
}

/// Decides which objects of a partition are no longer retained.
struct Expiry {
    /// `retention.ms` and `retention.bytes`.
    limits: (Option<u64>, Option<u64>),
    /// The current time, or `None` while retention is suspended.
    now: Option<Timestamp>,
    log_start: i64,
    /// The offset of the oldest hidden record that may still be delivered.
    pinned_from: i64,
    /// The offset from which only the size limit applies.
    expiry_limit: i64,
    /// The size of the records that are not uploaded yet.
    local_bytes: u64,
}

impl Expiry {
    /// Returns whether `oldest` can be dropped from objects that take `remote_bytes` together.
    fn covers(&self, oldest: &ObjectEntry, remote_bytes: u64) -> bool {
        let (Some(now), (age_ms_max, bytes_max)) = (self.now, self.limits) else { return false };
        let is_old = oldest.end <= self.expiry_limit
            && age_ms_max.is_some_and(|max| now.saturating_ms_since(Timestamp(oldest.max_timestamp)) > max);
        let is_excess =
            bytes_max.is_some_and(|max| remote_bytes.saturating_sub(oldest.bytes) + self.local_bytes >= max);
        oldest.end <= self.log_start || (oldest.end <= self.pinned_from && (is_old || is_excess))
    }
}
