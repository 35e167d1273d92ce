//! Writes checkpoints, then reclaims ring files and deletes segments that are no longer needed.
//!
//! A checkpoint holds one *checkpoint record* per log: its segments, offsets, producers and other state. Once
//! the checkpoint is durable, recovery no longer needs the oldest commits, and their files can be reused.
//!
//! For crash safety, a checkpoint proceeds in this order:
//!
//! 1. Write segment data, and sync each file or the whole file system. A log's partial last block may instead
//!    be *carried*, that is, staged in the commit log again.
//! 2. Sync the directories that have new entries.
//! 3. Wait until the carried blocks, and every change that the checkpoint records reflect, are durable in the
//!    commit log.
//! 4. Write and sync the checkpoint.
//! 5. Reuse ring files.
//! 6. For a compacted log, wait until the header of a durable commit names (*advertises*) this checkpoint.
//!    From then on, recovery refuses to fall back to an older one.
//! 7. Unlink deleted segments, and the [handover files](crate::handover) that no shard needs any more.
//!
//! The per-log work of the first step is in [`drain`](crate::writeback::drain), and the file format is in
//! [`checkpoint`](crate::checkpoint). The [crate documentation](crate#terms) defines the other terms.

use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, YieldBudget};

use crate::checkpoint::log_record::{self, LogRecord, SplitRecord};
use crate::checkpoint::{CheckpointKind, Frame, RingSummary, open_full};
use crate::commit_log::ring;
use crate::error::StorageError;
use crate::limits::{
    CHECKPOINT_FAILURES_MAX, CHECKPOINT_FRAME_BYTES, LOGS_PER_STEP, UNLINK_TIME_UNDER_LOAD_MAX,
    UNLINKS_PER_CHECKPOINT_MAX,
};
use crate::log_state::tail::SALVAGED_SEQUENCE;
use crate::log_state::{DirtyListState, Health, LogCell, LogCore, Salvage, TruncationState};
use crate::producer_state::SnapshotParts;
use crate::segments::aborted_file;
use crate::shard_state::StoreInner;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::space::{Reserve, with_reserves};
use crate::types::{LogId, SegmentId};
use crate::writeback::drain::{CarryBudget, drain_log, drain_with_shared_sync, should_share_sync};
use crate::writeback::scheduling::{CheckpointGoal, dirty_logs, for_each, needs_writeback};
use crate::writeback::shared_sync::retry_after_old_error;

/// Writes a checkpoint. The caller must hold the maintenance lock.
///
/// # Errors
/// [`StorageError::Poisoned`] if the commit log has failed. Data that failed to become durable may then be
/// recovered only from the commit log. I/O errors are passed on.
#[inline(never)]
pub(crate) fn checkpoint(
    inner: &Rc<StoreInner>,
    goal: CheckpointGoal,
) -> LocalBoxFuture<'_, Result<(), StorageError>> {
    Box::pin(retry_after_old_error(inner, move || try_checkpoint(inner, goal)))
}

async fn try_checkpoint(inner: &Rc<StoreInner>, goal: CheckpointGoal) -> Result<(), StorageError> {
    if let Some(cause) = inner.commit.poisoned() {
        return Err(StorageError::Poisoned(cause));
    }
    let durable = inner.commit.durable_sequence();
    // The sequence of the last commit that this checkpoint tries to make unnecessary.
    let reclaim_to = match goal {
        CheckpointGoal::Everything | CheckpointGoal::Shutdown | CheckpointGoal::Unlink => durable,
        CheckpointGoal::Reclaim => {
            // Reclaim the older half of the filled ring files, rounded up.
            let last_sequences = inner.commit.with_ring(ring::Ring::full_file_sequences);
            match last_sequences.get(last_sequences.len().saturating_sub(1) / 2) {
                Some(median) => (*median).min(durable),
                None => return Ok(()),
            }
        }
    };
    let number = inner.checkpoint_progress.begin();
    let handover_needs = inner.handovers.needs.borrow().len();
    let cells = Rc::new(dirty_logs(inner).await);
    let shared = Rc::clone(inner);
    // If a log cannot be written back, its commits are not reclaimed. The checkpoint still proceeds, to
    // record the progress of other logs and to free the space of deleted segments.
    let carry_budget = Rc::new(CarryBudget::new(inner));
    let drained = if goal == CheckpointGoal::Unlink {
        Ok(())
    } else if should_share_sync(inner, &cells, goal.extent()).await {
        drain_with_shared_sync(inner, &cells, reclaim_to, goal, &carry_budget).await
    } else {
        let owned = Rc::clone(&cells);
        let logs = (0..cells.len()).map(move |index| Rc::clone(&owned[index]));
        let drain_one = move |cell| {
            let (inner, carry_budget) = (Rc::clone(&shared), Rc::clone(&carry_budget));
            async move {
                drain_log(&inner, &cell, reclaim_to, goal, &carry_budget).await.map(ControlFlow::Continue)
            }
        };
        for_each(logs, drain_one).await
    };
    if drained.is_err() && inner.commit.poisoned().is_some() {
        return drained;
    }
    if goal != CheckpointGoal::Unlink {
        inner.commit.set_synced();
    }
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    for cell in cells.iter() {
        if let Some(_files) = inner.use_files(cell) {
            aborted_file::write_due(inner, cell).await;
        }
        yield_budget.step().await;
    }
    let covered_needs = inner.handovers.covered_needs(handover_needs);
    if let Err(error) = sync_dirs(inner).await {
        // Without a file descriptor no sync was attempted, so a retry is safe.
        if error.is_out_of_descriptors() {
            return Err(error);
        }
        inner.commit.poison(&format!("failed to sync segment directories: {error}"));
        return Err(error);
    }
    write_with_reserve(inner, &cells, reclaim_to).await?;
    inner.checkpoint_progress.end(number);
    inner.counters.checkpoints.add(1);
    let cleaned = clean_up(inner, &cells).await;
    drop_incrementally(Rc::unwrap_or_clone(cells)).await;
    // Without the handover files, recovery must not fall back to an older checkpoint.
    if covered_needs.contains(&true) && inner.commit.advertise_checkpoint().await? {
        inner.handovers.end_needs(covered_needs).await;
    }
    drained.and(cleaned)
}

/// Limits the number of segments that one checkpoint unlinks.
struct UnlinkBudget {
    remaining: usize,
    started: Instant,
}

impl UnlinkBudget {
    /// Counts one unlink. If unlinking takes long while producers need writeback, the remaining segments are
    /// left to the next checkpoint.
    fn count(&mut self, inner: &StoreInner) {
        let should_stop = self.started.elapsed() >= UNLINK_TIME_UNDER_LOAD_MAX && needs_writeback(inner);
        self.remaining = if should_stop && !inner.no_space() { 0 } else { self.remaining - 1 };
    }
}

/// Deletes the files that the checkpoint just written no longer needs.
async fn clean_up(inner: &Rc<StoreInner>, cells: &[Rc<LogCell>]) -> Result<(), StorageError> {
    let mut result = Ok(());
    let mut unlinks = UnlinkBudget { remaining: UNLINKS_PER_CHECKPOINT_MAX.count(), started: reactor::now() };
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    for cell in cells {
        yield_budget.step().await;
        let Some(_files) = inner.use_files(cell) else { continue };
        // A file that cannot be removed only wastes space. A later checkpoint retries.
        if let Err(error) = unlink_deleted_segments(inner, cell, &mut unlinks).await {
            tracing::warn!(%error, "failed to delete an old segment; will retry");
        }
        aborted_file::unlink_deleted(inner, cell).await;
        result = result.and(remove_unneeded_salvage(inner, cell).await);
    }
    inner.unlink_at.set(None);
    prune_dirty_list(inner).await;
    // The budget ran out with segments left to unlink, so schedule another checkpoint now.
    if unlinks.remaining == 0 && inner.unlink_at.get().is_some() {
        inner.unlink_at.set(Some(reactor::now()));
        inner.pressure.notify_one();
    }
    result
}

/// Drops a large list of logs, yielding periodically.
async fn drop_incrementally(cells: Vec<Rc<LogCell>>) {
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    for cell in cells {
        drop(cell);
        yield_budget.step().await;
    }
}

/// Writes the checkpoint, and handles a full disk or a failed checkpoint file.
///
/// A shard has two checkpoint files, called *slots*. If the disk is full, this retries as a full checkpoint
/// in the slot that is not in use, and then in the *reserve file*, a larger preallocated spare. After an I/O
/// error, the next call writes a full checkpoint to the slot that is not in use. The commit log is poisoned
/// after [`CHECKPOINT_FAILURES_MAX`] such errors in a row.
///
/// After a failed sync the kernel marks the cached pages clean, and rewritten bytes may never reach the disk
/// even if later syncs succeed. A file whose sync has failed is therefore never reused.
async fn write_with_reserve(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    reclaim_to: u64,
) -> Result<(), StorageError> {
    let _files = inner.checkpoint_files.acquire(1).await;
    let mut removed = std::mem::take(&mut *inner.removed.borrow_mut());
    // A released log may be back, and the previous checkpoint may already have its new record.
    removed.retain(|id| !inner.logs.borrow().contains_key(id));
    let slot = inner.slots.borrow().next_slot();
    let is_full_checkpoint = inner.slots.borrow().next_kind() == CheckpointKind::Full;
    // The file of the most recent attempt, or `None` if that was a delta in the current slot.
    let mut attempted_file = is_full_checkpoint.then(|| slot.clone());
    let mut result = write(inner, cells, &removed, reclaim_to, None).await;
    if result.as_ref().is_err_and(StorageError::is_no_space) {
        inner.set_disk_full(true);
        if is_failed_sync(&result) {
            retire_failed_file(inner, attempted_file.as_deref()).await;
        }
        // There was no space to append a delta. Retry as a full checkpoint, in preallocated space.
        let retry = async |reserve: Option<&Path>| {
            attempted_file = Some(reserve.unwrap_or(&slot).to_path_buf());
            let written = write(inner, cells, &removed, reclaim_to, reserve).await;
            // A reserve file that fails is removed by `with_reserves`.
            if reserve.is_none() && is_failed_sync(&written) {
                remove_failed_file(inner, &slot).await;
            }
            written
        };
        result = with_reserves(&inner.options.shard_dir(), &[Reserve::Running], retry).await;
        inner.invalidate_preallocation();
    }
    let failures = &inner.counters.checkpoint_failures;
    match &result {
        Ok(()) => {
            failures.set(0);
            if std::mem::take(&mut inner.slots.borrow_mut().file_failed) {
                // The new checkpoint is in the other slot, so the slot that failed is now the unused one.
                let failed_slot = inner.slots.borrow().next_slot();
                remove_failed_file(inner, &failed_slot).await;
            }
        }
        Err(error) => {
            inner.removed.borrow_mut().extend(removed);
            if !error.is_no_space() && !error.is_resource_exhausted() {
                failures.set(failures.get() + 1);
                retire_failed_file(inner, attempted_file.as_deref()).await;
            }
            if failures.get() == CHECKPOINT_FAILURES_MAX {
                inner.commit.poison(&format!("failed to write checkpoints repeatedly: {error}"));
            }
        }
    }
    result
}

/// Returns whether a sync failed. Some devices, such as thin-provisioned volumes, report lack of space only
/// on sync.
fn is_failed_sync(written: &Result<(), StorageError>) -> bool {
    matches!(written, Err(StorageError::Io { operation: "sync", .. }))
}

/// Ensures that a failed file is not written again. `failed_file` is the target of a failed full checkpoint,
/// or `None` if a delta failed in the current slot.
async fn retire_failed_file(inner: &StoreInner, failed_file: Option<&Path>) {
    match failed_file {
        Some(file) => remove_failed_file(inner, file).await,
        // The current slot holds the latest checkpoint, so it must stay until there is a newer one.
        None => inner.slots.borrow_mut().file_failed = true,
    }
}

/// Removes a failed checkpoint file, best effort. It is recreated later, and is preallocated once there is
/// space.
async fn remove_failed_file(inner: &StoreInner, file: &Path) {
    let _ = reactor::fs::remove_file(file).await;
    inner.invalidate_preallocation();
}

/// Removes a log's salvage file once neither the latest checkpoint nor the in-memory state needs it.
async fn remove_unneeded_salvage(inner: &Rc<StoreInner>, cell: &Rc<LogCell>) -> Result<(), StorageError> {
    let is_unneeded = {
        let core = cell.core.borrow();
        let has_unsynced_salvage =
            core.tail.oldest_sequence_from(core.unsynced_from()) == Some(SALVAGED_SEQUENCE);
        core.salvage == Salvage::Restored
            && core.health == Health::Serving
            && !core.changed
            && !has_unsynced_salvage
    };
    if is_unneeded {
        crate::writeback::salvage::remove(&inner.options, cell.id).await?;
        cell.core.borrow_mut().salvage = Salvage::Absent;
        tracing::info!(
            log = &*cell.core.borrow().name,
            "salvaged records have been written back to segments"
        );
    }
    Ok(())
}

/// Syncs the directories with new entries.
async fn sync_dirs(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let dirs = std::mem::take(&mut *inner.unsynced_dirs.borrow_mut());
    for dir in dirs.iter().map(std::path::Path::new).filter(|_| !is_injected(InjectedBug::NoDirSync)) {
        match reactor::fs::sync_dir(dir).await {
            // The directory was deleted in the meantime.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                inner.unsynced_dirs.borrow_mut().extend(dirs.iter().cloned());
                return Err(StorageError::io("sync", dir)(error));
            }
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Writes and syncs the checkpoint records, then reclaims ring files.
///
/// `cells` are the logs on the dirty list, and `removed` are the logs deleted since the last checkpoint. A
/// full checkpoint goes to `reserve` instead of its slot, if that is given.
async fn write(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    removed: &[LogId],
    reclaim_to: u64,
    reserve: Option<&Path>,
) -> Result<(), StorageError> {
    let kind = inner.slots.borrow().next_kind();
    let (path, kind, writer) = inner.slots.borrow_mut().plan(kind);
    let mut writer = if let Some(writer) = writer {
        writer
    } else {
        let file = open_full(&path, reserve).await?;
        inner.slots.borrow().full_writer(file, &path, reserve)
    };
    let new_segments = &inner.space.new_segments;
    let covered_segments = if kind == CheckpointKind::Full { new_segments.get() } else { 0 };
    let all: Vec<Rc<LogCell>> = match kind {
        CheckpointKind::Full => all_logs(inner).await,
        CheckpointKind::Delta => Vec::new(),
    };
    let scope = match kind {
        CheckpointKind::Full => log_record::RecordScope::Full,
        CheckpointKind::Delta => log_record::RecordScope::Delta,
    };
    // There may be millions of deleted logs, so their ids are split over several frames.
    let mut removed = removed.chunks(CHECKPOINT_FRAME_BYTES.count().div_ceil(size_of::<LogId>()));
    let mut next_removed = || removed.next().unwrap_or_default().iter().map(|id| id.0).collect::<Vec<u64>>();
    let mut frame = Frame { removed: next_removed(), ..Frame::default() };
    loop {
        let removed = next_removed();
        if removed.is_empty() {
            break;
        }
        let filled_frame = std::mem::replace(&mut frame, Frame { removed, ..Frame::default() });
        writer.write(&filled_frame).await.map_err(StorageError::io("write", &path))?;
    }
    let mut frame_bytes = 0;
    // The sequence of the oldest commit that some log still needs.
    let mut oldest_needed = u64::MAX;
    let changed = if kind == CheckpointKind::Delta { cells } else { &[] };
    for cell in all.iter().chain(changed) {
        if !is_injected(InjectedBug::CheckpointMidAppend) {
            inner.commit.wait_large_append(cell).await;
        }
        for piece in capture_record(inner, cell, kind, scope, &mut oldest_needed).into_iter().flatten() {
            if frame_bytes >= CHECKPOINT_FRAME_BYTES.count() {
                let filled_frame = std::mem::take(&mut frame);
                writer.write(&filled_frame).await.map_err(StorageError::io("write", &path))?;
                frame_bytes = 0;
            }
            frame_bytes += piece.size_hint();
            frame.logs.push(piece);
            reactor::yield_if_needed().await;
        }
        reactor::yield_if_needed().await;
    }
    if is_injected(InjectedBug::EarlyReuse) {
        inner.commit.reclaim_early(reclaim_to);
    }
    // Every change that the checkpoint records reflect must be durable in the commit log first.
    inner.commit.wait_durable(inner.commit.staged_sequence()).await?;
    // Recovery skips the first commit of the incarnation if the commit log is too full. One may have been
    // written since.
    if inner.commit.durable_sequence() >= inner.summary.get().incarnation_start {
        writer.set_ring_started();
        inner.slots.borrow_mut().set_ring_started(true);
    }
    // Stop before the oldest commit that is still needed, but never move backwards.
    let reclaimed = reclaim_to.min(oldest_needed.saturating_sub(1)).max(inner.summary.get().reclaimed);
    let summary = RingSummary { reclaimed, ..inner.summary.get() };
    (frame.summary, frame.released) = (Some(summary), inner.handovers.released.borrow().clone());
    frame.released.retain(|_, obsolete_to| *obsolete_to > reclaimed);
    writer.write(&frame).await.map_err(StorageError::io("write", &path))?;
    writer.sync().await.map_err(StorageError::io("sync", &path))?;
    drop_incrementally(all).await;
    let sequence = inner.slots.borrow_mut().complete(writer);
    new_segments.set(new_segments.get() - covered_segments);
    assert!(reclaim_to <= inner.commit.durable_sequence(), "cannot reclaim commits that are not durable");
    inner.summary.set(summary);
    inner.handovers.released.borrow_mut().retain(|_, obsolete_to| *obsolete_to > reclaimed);
    inner.commit.reclaim(sequence, reclaimed);
    Ok(())
}

/// Returns all logs in id order, yielding periodically.
async fn all_logs(inner: &StoreInner) -> Vec<Rc<LogCell>> {
    let mut all: Vec<Rc<LogCell>> = Vec::with_capacity(inner.logs.borrow().len());
    loop {
        let len_before = all.len();
        {
            let logs = inner.logs.borrow();
            let from = all.last().map_or(Bound::Unbounded, |last| Bound::Excluded(last.id));
            let next = logs.range((from, Bound::Unbounded)).take(LOGS_PER_STEP as usize);
            all.extend(next.map(|(_, cell)| Rc::clone(cell)));
        }
        if all.len() == len_before {
            return all;
        }
        reactor::yield_if_needed().await;
    }
}

/// Captures a log's checkpoint record, split to frame size, and lowers `oldest_needed` to the oldest commit
/// that the log needs. Returns `None` if this checkpoint does not include the log.
fn capture_record(
    inner: &StoreInner,
    cell: &LogCell,
    kind: CheckpointKind,
    scope: log_record::RecordScope,
    oldest_needed: &mut u64,
) -> Option<SplitRecord<SnapshotParts>> {
    if !is_injected(InjectedBug::CheckpointMidAppend) {
        inner.commit.flush_large_append(cell);
    }
    let mut core = cell.core.borrow_mut();
    if core.health == Health::Gone || core.dirty_list_state == DirtyListState::NeverListed {
        return None;
    }
    if core.salvage != Salvage::Written
        && let Some(needed) = core.tail.oldest_sequence_from(core.unsynced_from())
    {
        *oldest_needed = needed.min(*oldest_needed);
    }
    // A staged truncation is the log's last entry, but is not yet reflected in its state.
    let lsn = match core.truncation {
        Some(TruncationState::Staged(truncation)) if !is_injected(InjectedBug::CheckpointSkipsTruncation) => {
            *oldest_needed = truncation.sequence.min(*oldest_needed);
            truncation
        }
        _ => inner.commit.lsn(),
    };
    if kind == CheckpointKind::Delta && !core.changed {
        return None;
    }
    core.changed = false;
    Some(LogRecord::capture_split(cell.id, &mut core, lsn, scope, CHECKPOINT_FRAME_BYTES.count()))
}

/// Unlinks the segments that the latest checkpoint records as deleted, within the budget. Segments deleted
/// after that checkpoint wait for the next one.
async fn unlink_deleted_segments(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    unlinks: &mut UnlinkBudget,
) -> Result<(), StorageError> {
    let (pending, dir) = {
        let core = cell.core.borrow();
        let count = core.checkpointed_deletions.min(unlinks.remaining);
        if count == 0 || core.health == Health::Gone {
            return Ok(());
        }
        (core.pending_deletion[..count].to_vec(), inner.log_dir(cell.id, &core.name))
    };
    // Compaction cannot be replayed from the commit log. Recovery from an older checkpoint would find neither
    // the old segments nor the new one, so a commit must advertise this checkpoint first.
    let is_compacted = cell.core.borrow().cleaner.is_some();
    if is_compacted && !inner.commit.advertise_checkpoint().await? {
        return Ok(());
    }
    let (mut unlinked, mut any_existed, mut result) = (0, false, Ok(()));
    let is_interrupted =
        || inner.check_not_closing().is_err() || cell.core.borrow().health == Health::Leaving;
    while unlinked < pending.len() && unlinks.remaining > 0 && !is_interrupted() {
        let segment_id = pending[unlinked];
        assert!(cell.core.borrow().segment(segment_id).is_none(), "segment id was reused");
        inner.cold.evict(cell.id, segment_id);
        result = unlink_segment(inner, &dir, segment_id).await.map(|existed| any_existed |= existed);
        if result.is_err() {
            break;
        }
        unlinked += 1;
        unlinks.count(inner);
    }
    // The unlinks must be durable before a checkpoint drops these segments.
    if any_existed {
        inner.add_unsynced_dir(cell, &dir);
    } else if unlinked > 0 {
        // The files never existed, or a killed process already removed them. The directory may not exist
        // either, and writeback assumes that every entry in `unsynced_dirs` exists, so sync it here.
        match reactor::fs::sync_dir(&dir).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("sync", &dir)(error));
            }
            _ => {}
        }
    }
    if unlinked > 0 {
        let mut core = cell.core.borrow_mut();
        core.pending_deletion.drain(..unlinked);
        core.checkpointed_deletions -= unlinked;
        core.changed = true;
    }
    result
}

/// Unlinks a segment and its indexes. Returns whether any of the files existed.
async fn unlink_segment(inner: &StoreInner, dir: &Path, segment_id: SegmentId) -> Result<bool, StorageError> {
    let mut existed = false;
    for extension in ["log", "index", "timeindex"] {
        let path = segment_path(dir, segment_id, extension);
        match crate::incremental_free::unlink(inner, &path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("remove", path)(error));
            }
            removed => existed |= removed.is_ok(),
        }
    }
    Ok(existed)
}

/// Returns whether a log has no work left for a checkpoint.
fn is_drained(core: &LogCore) -> bool {
    let in_segments = core.unsynced_from() == core.end_position()
        && core.first_unfinalized() + 1 == core.segments.len()
        && core.dirty_bytes == 0;
    let is_checkpointed = !core.changed && core.pending_deletion.is_empty() && core.truncation.is_none();
    core.health == Health::Gone || (is_checkpointed && (in_segments || core.salvage == Salvage::Written))
}

/// Removes drained logs from the dirty list, and schedules a checkpoint for any other log that has segments
/// pending deletion.
async fn prune_dirty_list(inner: &StoreInner) {
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    let mut index = 0;
    loop {
        let next = inner.dirty_logs.borrow().get(index).cloned();
        let Some(cell) = next else { return };
        let drained = is_drained(&cell.core.borrow());
        cell.core.borrow_mut().dirty_list_state =
            if drained { DirtyListState::Unlisted } else { DirtyListState::Listed };
        if drained {
            inner.dirty_logs.borrow_mut().swap_remove(index);
            // Each log on the dirty list counts towards the inodes set aside for new files (`DiskClaims`). A
            // deleted log was already subtracted by `deletion::detach`.
            if cell.core.borrow().health != Health::Gone {
                inner.options.claims.remove_dirty_log();
            }
        } else {
            index += 1;
            inner.schedule_deletion(&cell);
        }
        yield_budget.step().await;
    }
}

/// Waits until all changes that [only a checkpoint persists](crate::shard_state::checkpoint_progress) are
/// durable. The first caller to get the maintenance lock writes one checkpoint for all waiters.
///
/// # Errors
/// Fails if the checkpoint cannot be written or the store was closed. A crash may then undo the changes.
pub(crate) async fn checkpoint_changes(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let required = inner.checkpoint_progress.required();
    while inner.checkpoint_progress.durable() < required {
        let _lock = crate::writeback::scheduling::lock_maintenance(inner).await?;
        if inner.checkpoint_progress.durable() >= required {
            break;
        }
        // `Unlink` is the cheapest goal: it records the state of every changed log, without any writeback.
        let written = checkpoint(inner, CheckpointGoal::Unlink).await;
        // The checkpoint may be durable even though a later step failed.
        if inner.checkpoint_progress.durable() < required {
            written?;
        }
    }
    Ok(())
}
