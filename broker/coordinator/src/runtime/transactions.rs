//! Writes [transactional offsets](crate::group::txn_offsets) and their markers to the log.
//!
//! These batches do not affect snapshots, so they bypass the append queue. Operations for one producer are
//! serialized. Each runs in its own task, which continues even if the caller stops waiting.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::shard::Shard;
use broker_shard::transactions::{Marker, MarkerResult, ObservedTxnState, TxnProducer};
use bytes::Bytes;
use reactor::Priority;
use reactor::resource::FairSemaphore;
use reactor::sync::Notify;
use storage::Purpose;
use storage::types::{Offset, ProducerId};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{Batch, BatchError, NO_SEQUENCE};

use super::{GroupRuntime, OffsetCommitTask};
use crate::group::appends::client_error;
use crate::group::records::{self, SkippedRecords};
use crate::limits::{BATCH_BYTES_MAX, HEAVY_COMMIT_BYTES_MAX};
use crate::limits::{OFFSET_COMMIT_TIMEOUT, OFFSETS_PER_YIELD};
use crate::transaction::limits::PARK_TIMEOUT;
use crate::{Caller, Record, Reply, commit_record_bytes};

/// An error that makes clients retry.
const RETRIABLE_ERROR: ErrorCode = ErrorCode::CoordinatorLoadInProgress;

/// The maximum number of concurrent commits per producer. They run serially and hold memory, and clients send
/// one at a time.
const COMMITS_PER_PRODUCER_MAX: usize = 4;

/// Serializes and limits the operations of transactional producers.
pub(super) struct TxnWriters {
    busy: RefCell<BTreeSet<i64>>,
    freed: Notify,
    /// The number of commits in progress, by producer ID.
    commits: RefCell<BTreeMap<i64, usize>>,
    /// Limits the bytes of committed transactional offsets that are queued alongside plain commits.
    apply_permits: Rc<FairSemaphore>,
}

impl Default for TxnWriters {
    fn default() -> Self {
        let apply_permits = FairSemaphore::new(HEAVY_COMMIT_BYTES_MAX);
        Self { busy: RefCell::default(), freed: Notify::new(), commits: RefCell::default(), apply_permits }
    }
}

/// Counts one commit of a producer as in progress until dropped.
struct CommitGuard<'a>(&'a TxnWriters, i64);

impl TxnWriters {
    fn begin_commit(&self, producer_id: i64) -> Result<CommitGuard<'_>, ErrorCode> {
        let mut commits = self.commits.borrow_mut();
        *Some(commits.entry(producer_id).or_default())
            .filter(|count| **count < COMMITS_PER_PRODUCER_MAX)
            .ok_or(RETRIABLE_ERROR)? += 1;
        Ok(CommitGuard(self, producer_id))
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        let mut commits = self.0.commits.borrow_mut();
        let remaining = commits.remove(&self.1).filter(|count| *count > 1);
        commits.extend(remaining.map(|count| (self.1, count - 1)));
    }
}

impl GroupRuntime {
    /// Returns the ID of the offsets partition.
    pub fn partition_id(&self) -> PartitionId {
        self.partition.id
    }

    /// Handles `TxnOffsetCommit` for a producer that is already verified for this partition.
    pub async fn commit_txn_offsets(
        self: &Rc<Self>,
        shard: Rc<Shard>,
        writer: TxnProducer,
        caller: Caller,
        task: OffsetCommitTask,
    ) -> Result<Reply, ErrorCode> {
        let (runtime, OffsetCommitTask { mut request, weight, keeps, .. }) = (Rc::clone(self), task);
        let _guard = self.txn_writers.begin_commit(writer.id)?;
        let _permit = self.acquire_commit_permit(weight, commit_record_bytes(&request), keeps).await;
        let commit = async move {
            let (partition, generation) = (&runtime.partition, runtime.load_generation.get());
            if !partition.is_verified(writer) {
                return Err(RETRIABLE_ERROR);
            }
            request.topics.retain(|topic| shard.image().topic_by_id(&topic.topic_id).is_some());
            let (response, pending) = runtime.with_coordinator(|coordinator, now| {
                coordinator.prepare_txn_offsets(writer.id, &caller, &request, now)
            })??;
            if pending.is_empty() {
                return Ok(Reply::OffsetCommit(response));
            }
            let staged = partition
                .append_internal(transactional_batch(writer, &pending), || {
                    runtime.check_generation(generation).is_ok() && partition.is_verified(writer)
                })
                .await;
            if staged.is_err() && runtime.check_generation(generation).is_ok() {
                runtime.coordinator.borrow_mut().release_txn_offsets(writer.id, pending.len());
            }
            runtime
                .wait_for_commit(Some(staged.map_err(|error| client_error(error.code()))?))
                .await
                .map_err(client_error)?;
            if runtime.check_generation(generation).is_ok() {
                runtime.coordinator.borrow_mut().supersede_txn_offsets(writer.id, &pending);
            }
            Ok(Reply::OffsetCommit(response))
        };
        reactor::timeout(self.disk_timeout(OFFSET_COMMIT_TIMEOUT), self.run_exclusive(writer, commit))
            .await
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    }

    /// Ends a transaction in this partition. On commit, its offsets are made visible before the marker is
    /// written.
    pub async fn write_marker(
        self: &Rc<Self>,
        marker: Marker,
        confirmed: Option<ObservedTxnState>,
    ) -> MarkerResult {
        let (runtime, producer_id) = (Rc::clone(self), marker.producer.id);
        let end = async move {
            let (partition, generation) = (&runtime.partition, runtime.load_generation.get());
            if let Err(unsure) = partition.check_marker(&marker, confirmed) {
                return Ok(unsure);
            }
            let pending_count =
                || runtime.with_coordinator(|coordinator, _| coordinator.txn_offset_count(producer_id));
            for skip in (0..if marker.is_commit { pending_count()? } else { 0 }).step_by(OFFSETS_PER_YIELD) {
                let (client_key, bytes) = runtime
                    .with_coordinator(|coordinator, _| coordinator.txn_apply_cost(producer_id, skip))?;
                let _permit = runtime.txn_writers.apply_permits.acquire_many(client_key, bytes).await;
                runtime.check_generation(generation)?;
                let written = runtime
                    .call(|coordinator, token, now| {
                        coordinator.apply_txn_offsets(producer_id, skip, token, now)
                    })
                    .await?;
                if written != Reply::TxnOffsetsApplied(Ok(())) {
                    return Err(RETRIABLE_ERROR);
                }
                reactor::yield_if_needed().await;
            }
            runtime.check_generation(generation)?;
            let marked = partition.write_marker(&marker, confirmed, Purpose::Coordination).await;
            while marked == MarkerResult::Committed && pending_count()? > 0 {
                runtime.coordinator.borrow_mut().release_txn_offsets(producer_id, OFFSETS_PER_YIELD);
                reactor::yield_if_needed().await;
            }
            runtime.coordinator.borrow_mut().count_marker();
            runtime.trim_if_due();
            Ok(marked)
        };
        self.run_exclusive(marker.producer, end)
            .await
            .unwrap_or_else(|code| MarkerResult::Failed(code.code()))
    }

    /// Rewrites the pending offsets of transactions that began before `start`, within the same transactions,
    /// so that the log can be trimmed to `start`. Otherwise one open transaction would block trimming
    /// indefinitely.
    pub(super) async fn rewrite_open_transactions(
        &self,
        start: Offset,
        generation: u64,
    ) -> Result<(), ErrorCode> {
        let (log, mut after, mut last, mut bytes) = (&self.partition.log, None, None, 0);
        while let Some((id, open)) = log.next_open_transaction(after) {
            after = Some(id);
            let writer = TxnProducer { id: id.0, epoch: open.epoch.0 };
            // An offset that is superseded in the meantime has its successor either in this range or after
            // `start`.
            let newest = self.coordinator.borrow().last_txn_rank(id.0).filter(|_| open.first_offset < start);
            let mut ranks = newest.map_or(0..0, |newest| i64::MIN..newest.saturating_add(1));
            let is_open = || log.open_transaction(id) == Some(open);
            while is_open() {
                let chunk = self.coordinator.borrow().next_txn_offsets(id.0, &mut ranks);
                if chunk.is_empty() {
                    break;
                }
                match self
                    .partition
                    .append_internal(transactional_batch(writer, &chunk), || {
                        self.check_generation(generation).is_ok() && is_open()
                    })
                    .await
                {
                    Ok(staged) => last = Some(staged),
                    Err(error) if is_open() => return Err(error.code()),
                    // The transaction has ended. If it committed, its offsets were written before its marker.
                    Err(_) => {}
                }
                // Wait only once per full batch, because the log keeps growing in the meantime.
                bytes += chunk.iter().map(Record::pending_bytes).sum::<usize>();
                if bytes >= BATCH_BYTES_MAX {
                    bytes = 0;
                    self.wait_for_commit(last.take()).await?;
                }
                reactor::yield_if_needed().await;
            }
            reactor::yield_if_needed().await;
        }
        self.wait_for_commit(last).await?;
        self.check_generation(generation)
    }

    /// Decodes a batch during a load and returns its non-transactional records.
    ///
    /// Offsets of an open transaction are restored as pending. Those of a committed transaction are skipped,
    /// because they follow as plain records.
    pub(super) fn decode(&self, batch: &Batch) -> (Vec<Record>, Option<SkippedRecords>) {
        let header = &batch.header;
        if !header.attributes.is_transactional() {
            return records::decode_batch(batch);
        }
        let open = self.partition.log.open_transaction(ProducerId(header.producer_id));
        if open.is_none_or(|open| header.base_offset < open.first_offset.0) {
            self.coordinator.borrow_mut().count_marker();
            return (Vec::new(), None);
        }
        let (pending, skipped) = records::decode_batch(batch);
        self.coordinator.borrow_mut().restore_txn_offsets(header.producer_id, &pending);
        (Vec::new(), skipped)
    }

    /// Checks that the runtime is serving and has not been reloaded since `generation`.
    fn check_generation(&self, generation: u64) -> Result<(), ErrorCode> {
        self.check_serving().and(if self.load_generation.get() == generation {
            Ok(())
        } else {
            Err(RETRIABLE_ERROR)
        })
    }

    /// Runs `work` in its own task once no other operation is in progress for this producer.
    async fn run_exclusive<T: 'static>(
        self: &Rc<Self>,
        writer: TxnProducer,
        work: impl Future<Output = Result<T, ErrorCode>> + 'static,
    ) -> Result<T, ErrorCode> {
        let acquire = async {
            while !self.txn_writers.busy.borrow_mut().insert(writer.id) {
                self.txn_writers.freed.notified().await;
            }
        };
        reactor::timeout(PARK_TIMEOUT, acquire).await.map_err(|_| RETRIABLE_ERROR)?;
        let (runtime, work) = (Rc::clone(self), Box::pin(work));
        let work = async move {
            let done = work.await;
            runtime.txn_writers.busy.borrow_mut().remove(&writer.id);
            runtime.txn_writers.freed.notify_all();
            done
        };
        reactor::spawn(Priority::Latency, "group-transaction", work).await
    }
}

fn transactional_batch(writer: TxnProducer, pending: &[Record]) -> Result<Bytes, BatchError> {
    let producer = Producer { id: writer.id, epoch: writer.epoch, base_sequence: NO_SEQUENCE };
    let (mut builder, timestamp) =
        (BatchBuilder::new(Codec::None).producer(producer).transactional(), reactor::wall_clock_ms());
    for (key, value) in pending.iter().map(Record::encode) {
        builder.push(&NewRecord { timestamp, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    builder.build()
}
