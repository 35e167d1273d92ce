//! Adds the committed records of a replica to its key index, on leaders and followers alike.
//!
//! The indexer never skips a record. If it cannot read the log or write a run, it waits, and lookups scan the rest of
//! the log.

use std::io;
use std::time::Duration;

use broker_ledger::Budget;
use broker_server::context::Context;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use reactor::YieldBudget;
use tracing::{debug, warn};
use wire::kafka::record_batch::Batch;

use super::contents::{Buffer, Contents};
use super::run::Run;
use super::{FILES, Key, KeyIndex};
use crate::Features;
use crate::limits;
use crate::record_features::log_cache::{self, ReplayPosition};

/// The size of one read of the log.
const READ_BYTES: usize = 512 << 10;
/// The time for which new records collect before an idle indexer reads them.
const LINGER: Duration = Duration::from_millis(5);
/// The pause after a failure to read the log or to write a run.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest sleep. It bounds how long an idle replica keeps a large buffer or the entries of compacted records.
const IDLE_SLEEP: Duration = Duration::from_secs(30);
/// The number of runs above which the indexer waits for pending merges.
const RUNS_MAX: usize = 128;
/// The number of entries that a replica may buffer however many replicas its shard has. They fill one page.
const BUFFERED_KEYS_MIN: usize = 511;
/// The size of the log that must have been compacted away before an index is rebuilt because of that.
const COMPACTED_BYTES_MIN: u64 = 1 << 20;

/// What the indexer does after a step.
enum Next {
    Continue,
    WaitForRecords,
    Retry,
}

impl KeyIndex {
    /// Restores the last snapshot, if there is one.
    pub(super) async fn load(&self, features: &Features) {
        let (log, _permit) = (&self.partition.log, features.key_indexes.indexing.acquire(1).await);
        let restore = async {
            let mut contents: Contents = FILES.read_snapshot(&log.dir()).await?.unwrap_or_default();
            contents.drop_runs_below(log.start_offset().0);
            for run in &contents.runs {
                run.check(&log.dir()).await?;
            }
            io::Result::Ok(contents)
        };
        let restored = restore.await.map(|contents| self.contents.replace(contents));
        self.fault.replace(restored.err());
    }

    /// Follows the log for as long as the index is enabled.
    pub(super) async fn follow_log(&self, features: &Features) {
        let context = &features.context;
        let mut maintained = None;
        while self.is_enabled() {
            self.rebuild_if_needed(context);
            self.update_usage(context);
            let next = self.step(features).await;
            self.update_usage(context);
            self.progress.notify_all();
            let state = {
                let contents = self.contents.borrow();
                let snapshots = contents.log_bytes / limits::KEY_INDEX_SNAPSHOT_AFTER_BYTES.get();
                (contents.runs.last().copied(), self.partition.log.start_offset().0, snapshots)
            };
            if maintained.replace(state) != Some(state) {
                self.needs_maintenance.notify_one();
            }
            match next {
                Next::Continue => reactor::yield_if_needed().await,
                Next::Retry => reactor::sleep(RETRY_DELAY).await,
                Next::WaitForRecords => {
                    let _ = reactor::timeout(IDLE_SLEEP, self.watch.grown()).await;
                    if self.is_enabled() {
                        reactor::sleep(LINGER).await;
                    }
                }
            }
        }
    }

    /// Discards the contents if they are unusable, or if most of them refer to records that compaction has removed.
    fn rebuild_if_needed(&self, context: &Context) {
        let (log, mut contents) = (&self.partition.log, self.contents.borrow_mut());
        let is_truncated = !contents.position.is_in(log);
        let cause = self
            .fault
            .take()
            .or_else(|| is_truncated.then(|| io::Error::other("committed records were truncated")));
        if let Some(cause) = cause {
            context.shard.metrics.key_index_rebuilds.add(1);
            if context.shard.log_limiter.allows() {
                warn!(partition = %log.name(), %cause, "rebuilding the key index from the log");
            }
        } else if log.config().compaction.is_some()
            && contents.log_bytes > 2 * log.size_bytes() + COMPACTED_BYTES_MIN
        {
            debug!(partition = %log.name(), "rebuilding the key index after compaction");
        } else {
            return;
        }
        *contents = Contents::default();
    }

    /// Does a bounded amount of work.
    async fn step(&self, features: &Features) -> Next {
        let log = &self.partition.log;
        {
            let buffer = &mut self.contents.borrow_mut().buffer;
            if buffer.offsets().is_some_and(|offsets| offsets.end <= log.start_offset().0) {
                *buffer = Buffer::default();
            }
        }
        let is_full = self.contents.borrow().buffer.len() >= buffered_keys_max(features);
        if !is_full && self.contents.borrow().position.offset >= log.high_watermark().0 {
            return Next::WaitForRecords;
        }
        let _permit = features.key_indexes.indexing.acquire(1).await;
        if is_full && !self.spill().await {
            return Next::Retry;
        }
        let (position, committed) = (self.contents.borrow().position, ReplayPosition::at_high_watermark(log));
        let from = position.offset.max(log.start_offset().0);
        if !position.is_in(log) || from > committed.offset {
            return Next::Continue;
        }
        if from == committed.offset {
            self.contents.borrow_mut().position = committed;
            return Next::Continue;
        }
        // A failure is logged by the partition.
        let batches = self.partition.read_raw(from, READ_BYTES).await.unwrap_or_default();
        let mut next = Next::Retry;
        for batch in batches.iter().take_while(|batch| batch.header.base_offset < committed.offset) {
            while !self.add_batch(batch, committed).await {
                if !self.spill().await {
                    return Next::Retry;
                }
            }
            next = Next::Continue;
            reactor::yield_if_needed().await;
        }
        next
    }

    /// Adds the records of a batch that are not indexed yet. Returns `false` if the buffer is full before its end.
    async fn add_batch(&self, batch: &Batch, committed: ReplayPosition) -> bool {
        let (header, from) = (&batch.header, self.contents.borrow().position.offset);
        // The batch has passed validation and its CRC is verified, so it is not malformed.
        if !header.attributes.is_control()
            && let Ok(decoded) = self.partition.decode(batch).await
        {
            let (keys_max, mut budget) =
                (limits::KEYS_PER_RUN.count(), YieldBudget::every(RECORDS_PER_YIELD));
            for record in decoded.records().flatten() {
                if record.offset >= from {
                    let Contents { buffer, position, .. } = &mut *self.contents.borrow_mut();
                    if !buffer.has_room_for(record.offset, keys_max) {
                        return false;
                    }
                    Key::for_each(header, &record, |key| buffer.push(key.hash(), record.offset));
                    *position = ReplayPosition { offset: record.offset + 1, ..committed };
                }
                budget.step().await;
            }
        }
        let mut contents = self.contents.borrow_mut();
        contents.position = ReplayPosition { offset: header.next_offset(), ..committed };
        contents.log_bytes += batch.bytes.len() as u64;
        true
    }

    /// Moves the buffer to a new run. Returns `false` if that is not possible now, as on a full disk.
    async fn spill(&self) -> bool {
        let (log, id) = (&self.partition.log, reactor::random_u64());
        if self.contents.borrow().runs.is_empty() && log_cache::create_dir(log).await.is_err() {
            return false;
        }
        let (offsets, entries) = {
            let contents = self.contents.borrow();
            let Some(offsets) = contents.buffer.offsets() else { return true };
            let waits_for_merges =
                contents.runs.len() > RUNS_MAX && contents.next_merge(log.start_offset().0).is_some();
            let run = Run { id, len: contents.buffer.len() as u64, first_offset: 0, end_offset: 0 };
            if waits_for_merges || !log.has_space_for_cache_file(run.file_bytes()) {
                return false;
            }
            (offsets, contents.buffer.sorted())
        };
        self.new_run.set(Some(id));
        let written = Run::write(&log.dir(), id, offsets, &entries).await;
        self.new_run.set(None);
        let Ok(run) = written else {
            let _ = reactor::fs::remove_file(&FILES.run_path(&log.dir(), id)).await;
            return false;
        };
        let mut contents = self.contents.borrow_mut();
        contents.buffer = Buffer::default();
        contents.runs.push(run);
        true
    }
}

/// Returns the number of entries at which a buffer is written. When the shard buffers too many, that is a replica's
/// equal share of the limit.
fn buffered_keys_max(features: &Features) -> usize {
    let (shard, run_keys) = (&features.key_indexes, limits::KEYS_PER_RUN.count());
    let pool = features.context.shard.ledger.pool(Budget::KeyIndex);
    if pool.has_room() {
        return run_keys;
    }
    let share = pool.limit() / limits::BUFFERED_KEY_BYTES / shard.replicas.borrow().len().max(1);
    share.max(BUFFERED_KEYS_MIN).min(run_keys)
}
