//! The file operations of the [commit log bypass](crate::commit_log::bypass).
//!
//! Commits wait for a group, so it runs without the maintenance lock, and only extends files that exist. A
//! second task *prepares* a segment under that lock: it writes the log back, which creates the file and
//! finalizes its predecessors, and syncs the directories. Until then, batches go through the commit log.
//!
//! A group writes whole blocks, starting where the file's durable data ends. The partial block at the end of a
//! batch stays in the commit log, and is written with the next batch. A group thus rewrites acknowledged bytes
//! only in a block that writeback has padded, and then with the same content in every sector.

use std::io::ErrorKind;
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::scheduling::{for_each, lock_maintenance, sleep_unless_closed};
use super::write_gather::Gather;
use super::{
    Job, SyncPolicy, WritebackExtent, open, preallocate, read_block_prefix, salvage, write_back, write_source,
};
use crate::commit_log::bypass::{BypassLog, Run};
use crate::error::StorageError;
use crate::limits::{
    BLOCK, BYPASS_CATCH_UP_FACTOR, BYPASS_GATHER_BYTES, PREALLOCATE_BYTES_MAX, RETRY_INTERVAL,
};
use crate::log_state::tail::LogPosition;
use crate::log_state::{Health, LogCell};
use crate::shard_state::StoreInner;
use crate::shard_state::cold_segments::segment_path;
use crate::types::{LogId, SegmentId};

/// Writes groups until the commit log has stopped.
pub(crate) async fn write_groups(inner: Rc<StoreInner>) {
    while let Some(runs) = inner.commit.next_group().await {
        let write = async |run: &Run| {
            let _files = run.log.files.acquire(1).await;
            if let Err(error) = write_run(&inner, run).await {
                handle_error(&inner, run, &error);
            }
        };
        join_all(runs.iter().map(write)).await;
        inner.counters.bypassed_bytes.add(inner.commit.finish_group().await);
    }
}

/// Prepares segments on request until the commit log has stopped.
pub(crate) async fn prepare_segments(inner: Rc<StoreInner>) {
    while let Some(ids) = inner.commit.next_unprepared().await {
        if let Err(error) = prepare_all(&inner, ids).await {
            tracing::debug!(%error, "failed to prepare segments for the commit log bypass");
            sleep_unless_closed(&inner, RETRY_INTERVAL).await;
        }
    }
}

async fn prepare_all(
    inner: &Rc<StoreInner>,
    ids: impl IntoIterator<Item = LogId>,
) -> Result<(), StorageError> {
    let _lock = lock_maintenance(inner).await?;
    inner.check_not_closing()?;
    inner.commit.check_alive()?;
    let logs: Vec<_> =
        ids.into_iter().filter_map(|id| inner.commit.add_bypass_log(inner.logs.borrow().get(&id)?)).collect();
    let inner = Rc::clone(inner);
    for_each(logs.into_iter(), move |log| {
        let inner = Rc::clone(&inner);
        async move { prepare(&inner, &log).await.map(ControlFlow::Continue) }
    })
    .await
}

/// Prepares the first segment of a log that is not fully synced, if it has a block of flushed data.
async fn prepare(inner: &Rc<StoreInner>, log: &BypassLog) -> Result<(), StorageError> {
    let cell = &log.cell;
    write_back(inner, cell, WritebackExtent::Blocks, SyncPolicy::Immediate).await?;
    let synced_end = cell.core.borrow().unsynced_from();
    // A segment that was deleted without being written comes back after a crash, unless the deletion is
    // durable. A reference would then wrongly vouch for its file.
    let has_volatile_changes = inner.checkpoint_progress.durable() < inner.checkpoint_progress.required();
    if synced_end.position == 0 || has_volatile_changes || log.prepared.get() == Some(synced_end.segment) {
        return Ok(());
    }
    let log_dir = inner.log_dir(cell.id, &cell.core.borrow().name);
    for dir in [log_dir, inner.options.topics_dir()] {
        let is_unsynced = inner.unsynced_dirs.borrow().contains(dir.as_os_str());
        if is_unsynced && !is_injected(InjectedBug::BypassBeforeDirSync) {
            sync_dir(inner, &dir).await?;
        }
    }
    inner.commit.on_prepared(log, synced_end.segment);
    Ok(())
}

/// Syncs a directory. As in a checkpoint, a failure poisons the commit log, because a retry proves nothing.
pub(crate) async fn sync_dir(inner: &StoreInner, dir: &Path) -> Result<(), StorageError> {
    let Err(error) = reactor::fs::sync_dir(dir).await else { return Ok(()) };
    let was_deleted = error.kind() == ErrorKind::NotFound;
    let error = StorageError::io("sync", dir)(error);
    if !was_deleted && !error.is_out_of_descriptors() {
        inner.commit.poison(&error.to_string());
    }
    Err(error)
}

/// Handles a failed run like failed writeback. The next writeback salvages the data of an offline log.
fn handle_error(inner: &StoreInner, run: &Run, error: &StorageError) {
    if let Some(segment) = run.log.cell.core.borrow_mut().segment_mut(run.end.segment) {
        segment.reset_written();
    }
    if error.is_no_space() {
        inner.set_disk_full(true);
    } else if !error.is_resource_exhausted() {
        salvage::mark_offline(inner, &run.log.cell, error);
    }
}

/// Returns the blocks to write for a run, and how many leading bytes of the first one are already synced.
fn plan(run: &Run) -> Option<(Job, usize)> {
    let core = run.log.cell.core.borrow();
    let segment = core.segment(run.end.segment).filter(|_| core.health == Health::Serving)?;
    let synced = segment.synced.max(run.log.synced_bytes(segment.id));
    let from = synced / BLOCK * BLOCK;
    // Earlier batches that await writeback come first. If there are many, several groups share that work.
    let to = run.end.position.min(synced + BLOCK + BYPASS_CATCH_UP_FACTOR * run.bytes) / BLOCK * BLOCK;
    let job = Job {
        segment_id: segment.id,
        from,
        to,
        finalize: false,
        is_new: false,
        allocated: segment.allocated,
        may_preallocate: segment.id == core.active().id
            && core.config.segment_bytes > 2 * PREALLOCATE_BYTES_MAX,
    };
    (to > from).then_some((job, (synced - from) as usize))
}

/// Writes and syncs the whole blocks of a run. The caller must hold [`BypassLog::files`].
async fn write_run(inner: &StoreInner, run: &Run) -> Result<(), StorageError> {
    let Some((job, prefix_bytes)) = plan(run) else { return Ok(()) };
    let cell = &run.log.cell;
    let dir = inner.log_dir(cell.id, &cell.core.borrow().name);
    let path = segment_path(&dir, job.segment_id, "log");
    let file = open(inner, cell, &dir, &path, job, SyncPolicy::Immediate).await?;
    preallocate(inner, cell, &file, &job).await;
    let at = |position| LogPosition { segment: job.segment_id, position };
    let mut prefix = match prefix_bytes {
        0 => Bytes::new(),
        bytes => read_block_prefix(inner, cell, &file, &path, at(job.from), bytes).await?,
    };
    let mut from = job.from;
    while from < job.to {
        let Some(gathered) = gather(inner, cell, job.segment_id, from..job.to, &prefix).await else {
            return Ok(());
        };
        let to = gathered.at();
        if write_source(inner, cell, &file, &path, gathered.finish(), at(from), to).await? {
            (from, prefix) = (to, Bytes::new());
        }
    }
    if !is_injected(InjectedBug::ReferenceBeforeData) {
        file.sync_data().await.map_err(StorageError::io("sync", &path))?;
    }
    inner.counters.bypass_syncs.add(1);
    inner.commit.on_run_synced(&run.log, at(job.to));
    Ok(())
}

/// Gathers as many leading blocks of `range` as one write can take. Returns `None` if the log was deleted.
async fn gather(
    inner: &StoreInner,
    cell: &LogCell,
    segment: SegmentId,
    range: Range<u64>,
    prefix: &Bytes,
) -> Option<Gather> {
    let mut gather = Gather::new(reactor::fixed_buffer().await, range.start, inner.zero_copy_writes.get());
    gather.add(prefix);
    while gather.at() < range.end && gather.copy_capacity() >= BYPASS_GATHER_BYTES {
        let to = range.end.min((gather.at() + BYPASS_GATHER_BYTES) / BLOCK * BLOCK);
        let parts = cell.core.borrow().cached_bytes(segment, gather.at(), to);
        for part in &parts {
            gather.add(part);
        }
        if gather.at() < to {
            return None;
        }
        reactor::yield_if_needed().await;
    }
    Some(gather)
}
