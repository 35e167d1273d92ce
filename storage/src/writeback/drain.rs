//! Drains logs so that a checkpoint can reclaim ring files, by writing data back or carrying it forward.
//!
//! A checkpoint reclaims the older half of the full ring files. The data in them is written back, except that
//! a partial block is *carried forward* once: it is restaged as a new commit log entry. If it would be
//! carried again with nothing added, the partition is idle, and the block is instead written with padding.
//! The cost of carrying is therefore proportional to the number of active partitions,
//! not to the total.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;
use reactor::{Task, YieldBudget};

use super::scheduling::CheckpointGoal;
use super::scheduling::{dirty_logs, for_each};
use super::shared_sync::{SharedSync, retry_after_old_error};
use crate::commit_log::format::{ENTRY_BYTES, Entry, EntryKind};
use crate::commit_log::ring;
use crate::error::StorageError;
use crate::limits::{
    BLOCK, COMMIT_BYTES_MAX, IDLE_LOG_WRITES_MAX, LARGE_LOG_DIVISOR, LOGS_PER_ROUND, LOGS_PER_STEP,
    RECARRY_DIVISOR, WRITEBACK_TARGET_DIVISOR,
};
use crate::log_state::tail::{Chunk, Edges, LogPosition};
use crate::log_state::{Health, LogCell, LogCore};
use crate::shard_state::StoreInner;
use crate::types::{LeaderEpoch, Offset, Position};
use crate::writeback::{SyncPolicy, WritebackExtent, pending_files, write_back};

/// Drains one log, so that it needs no commit up to `reclaim_to`.
pub(crate) async fn drain_log(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    reclaim_to: u64,
    goal: CheckpointGoal,
    budget: &CarryBudget,
) -> Result<(), StorageError> {
    if !should_write(cell, goal, budget) {
        return Ok(());
    }
    write_back(inner, cell, goal.extent(), SyncPolicy::Immediate).await?;
    inner.commit.wait_large_append(cell).await;
    match carry_or_write(inner, cell, reclaim_to, budget) {
        DrainStep::Done => {}
        DrainStep::WriteIdle => {
            write_back(inner, cell, WritebackExtent::Everything, SyncPolicy::Immediate).await?;
            drop_evicted(inner, cell);
        }
        DrainStep::WriteAgain => {
            write_back(inner, cell, goal.extent(), SyncPolicy::Immediate).await?;
            inner.commit.wait_large_append(cell).await;
            carry(inner, cell, reclaim_to);
        }
    }
    Ok(())
}

/// Like [`drain_log`], for many logs in phases, so that each phase needs only one sync.
pub(crate) async fn drain_with_shared_sync(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    reclaim_to: u64,
    goal: CheckpointGoal,
    budget: &CarryBudget,
) -> Result<(), StorageError> {
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    let mut due = Vec::with_capacity(cells.len());
    for cell in cells {
        yield_budget.step().await;
        if should_write(cell, goal, budget) {
            due.push(Rc::clone(cell));
        }
    }
    let (written, mut result) = write_all(inner, due, goal.extent()).await;
    let (mut idle, mut unfinished) = (Vec::new(), Vec::new());
    for cell in written {
        yield_budget.step().await;
        inner.commit.wait_large_append(&cell).await;
        match carry_or_write(inner, &cell, reclaim_to, budget) {
            DrainStep::Done => {}
            DrainStep::WriteIdle => idle.push(cell),
            DrainStep::WriteAgain => unfinished.push(cell),
        }
    }
    let (idle, written) = write_all(inner, idle, WritebackExtent::Everything).await;
    result = result.and(written);
    for cell in idle {
        yield_budget.step().await;
        drop_evicted(inner, &cell);
    }
    let (unfinished, written) = write_all(inner, unfinished, goal.extent()).await;
    for cell in unfinished {
        yield_budget.step().await;
        inner.commit.wait_large_append(&cell).await;
        carry(inner, &cell, reclaim_to);
    }
    result.and(written)
}

/// Durably writes back the logs, and returns those that succeeded.
///
/// Writing the files of very many logs takes seconds, and producers must not stall for that long. The logs
/// are therefore written in rounds. Logs that have grown large are written between rounds, and half of the
/// ring space available to heavy appends is released to them round by round.
async fn write_all(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: WritebackExtent,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    let mut rounds = split_into_rounds(cells, extent).await;
    let count = rounds.len() as u64;
    if count == 1 {
        return write_round(inner, rounds.remove(0), extent).await;
    }
    let throttle = inner.commit.throttle_heavy();
    let (mut done, mut result) = (Vec::new(), Ok(()));
    for (round, cells) in (1..).zip(rounds) {
        throttle.release(round, 2 * count);
        let (written, outcome) = write_round(inner, cells, extent).await;
        done.extend(written);
        result = result.and(outcome);
        if result.is_ok() {
            result = write_large(inner).await;
        }
        if let Some(cause) = inner.commit.poisoned() {
            return (done, result.and(Err(StorageError::Poisoned(cause))));
        }
    }
    (done, result)
}

/// Splits the logs into one or more rounds, each with at most [`LOGS_PER_ROUND`] logs that have something to
/// write.
async fn split_into_rounds(cells: Vec<Rc<LogCell>>, extent: WritebackExtent) -> Vec<Vec<Rc<LogCell>>> {
    if cells.len() <= LOGS_PER_ROUND.count() {
        return vec![cells];
    }
    let (mut rounds, mut round, mut due) = (Vec::new(), Vec::new(), 0);
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    for cell in cells {
        yield_budget.step().await;
        let is_due = pending_files(&cell.core.borrow(), extent, 1) > 0;
        if is_due && due == LOGS_PER_ROUND.count() {
            rounds.push(std::mem::take(&mut round));
            due = 0;
        }
        due += usize::from(is_due);
        round.push(cell);
    }
    rounds.push(round);
    rounds
}

/// Writes back the logs that use a significant part of the dirty budget, if that budget is running low.
async fn write_large(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let budget = inner.options.dirty_bytes;
    if inner.commit.dirty() <= budget / WRITEBACK_TARGET_DIVISOR {
        return Ok(());
    }
    let (mut large, mut yield_budget) = (Vec::new(), YieldBudget::every(LOGS_PER_STEP));
    for cell in dirty_logs(inner).await {
        yield_budget.step().await;
        if cell.core.borrow().dirty_bytes > budget / LARGE_LOG_DIVISOR {
            large.push(cell);
        }
    }
    let (written, result) = write_round(inner, large, WritebackExtent::Blocks).await;
    for cell in written {
        yield_budget.step().await;
        drop_evicted(inner, &cell);
    }
    result
}

/// Durably writes back one round of logs, with a shared sync if there are many files. Returns the logs that
/// succeeded.
async fn write_round(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: WritebackExtent,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    if !should_share_sync(inner, &cells, extent).await {
        return write_concurrently(inner, cells, extent, None).await;
    }
    let shared_sync = Rc::new(SharedSync::default());
    let mut done = Vec::with_capacity(cells.len());
    let mut result = Ok(());
    let mut next_batch = Some(prepare(inner, &shared_sync, cells.into_iter(), extent));
    while let Some(preparing) = next_batch.take() {
        let (ready, rest) = preparing.await;
        // Create the files for the next logs while these are written.
        let has_more = rest.len() > 0 && inner.check_not_closing().is_ok();
        next_batch = has_more.then(|| prepare(inner, &shared_sync, rest, extent));
        let (written, outcome) = write_concurrently(inner, ready, extent, Some(&shared_sync)).await;
        done.extend(written);
        result = result.and(outcome);
    }
    match shared_sync.sync(inner).await {
        Ok(()) => (done, result),
        Err(error) => (Vec::new(), result.and(Err(error))),
    }
}

/// The logs whose files have been created, and the remaining logs.
type Prepared = (Vec<Rc<LogCell>>, std::vec::IntoIter<Rc<LogCell>>);

/// Spawns a task that creates the files for the next logs.
fn prepare(
    inner: &Rc<StoreInner>,
    shared_sync: &Rc<SharedSync>,
    mut cells: std::vec::IntoIter<Rc<LogCell>>,
    extent: WritebackExtent,
) -> Task<Prepared> {
    let (inner, shared_sync) = (Rc::clone(inner), Rc::clone(shared_sync));
    reactor::spawn(reactor::Priority::Background, "new-segments", async move {
        let ready = shared_sync
            .new_segments
            .prepare(&inner, &mut cells, extent, SyncPolicy::Shared(&shared_sync))
            .await;
        (ready, cells)
    })
}

/// Writes back the logs, a few at a time.
async fn write_concurrently(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: WritebackExtent,
    shared_sync: Option<&Rc<SharedSync>>,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    let done = Rc::new(RefCell::new(Vec::with_capacity(cells.len())));
    let shared = (Rc::clone(inner), shared_sync.cloned(), Rc::clone(&done));
    let written = for_each(cells.into_iter(), move |cell| {
        let (inner, shared_sync, done) = shared.clone();
        async move {
            let sync = shared_sync.as_deref().map_or(SyncPolicy::Immediate, SyncPolicy::Shared);
            write_back(&inner, &cell, extent, sync).await?;
            done.borrow_mut().push(cell);
            Ok(ControlFlow::Continue(()))
        }
    })
    .await;
    (done.take(), written)
}

/// Returns whether the logs have enough files to write for a shared sync.
pub(crate) async fn should_share_sync(
    inner: &StoreInner,
    cells: &[Rc<LogCell>],
    extent: WritebackExtent,
) -> bool {
    if inner.file_system.is_none() {
        return false;
    }
    let mut remaining = inner.options.shared_sync_files_min.max(1);
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    for cell in cells {
        yield_budget.step().await;
        remaining -= pending_files(&cell.core.borrow(), extent, remaining);
        if remaining == 0 {
            return true;
        }
    }
    false
}

/// Returns whether the checkpoint writes this log back. Only a shutdown skips logs, leaving them in the
/// commit log.
fn should_write(cell: &LogCell, goal: CheckpointGoal, budget: &CarryBudget) -> bool {
    let files = |max| pending_files(&cell.core.borrow(), goal.extent(), max);
    goal != CheckpointGoal::Shutdown || budget.may_write(files(budget.files_left.get() + 1))
}

/// The remaining work for a log after writeback.
enum DrainStep {
    Done,
    /// The log is idle, so write its partial block too.
    WriteIdle,
    /// Write the log back once more, then carry its partial block.
    WriteAgain,
}

/// Syncs the data that was written back without a sync, and releases its memory.
///
/// # Errors
/// As for [`write_back`].
pub(crate) async fn sync_written(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    let mut due = Vec::new();
    for cell in dirty_logs(inner).await {
        yield_budget.step().await;
        if cell.core.borrow().has_unsynced_writes() {
            due.push(cell);
        }
    }
    let (written, result) = write_all(inner, due, WritebackExtent::Blocks).await;
    // Reset even if some logs failed. Otherwise, retrying them would starve the writeback of other logs.
    inner.commit.set_synced();
    for cell in written {
        yield_budget.step().await;
        drop_evicted(inner, &cell);
    }
    result
}

/// Writes out rolled segments, so that no single checkpoint has to create very many files.
///
/// # Errors
/// As for [`write_back`].
pub(crate) async fn write_rolled(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    let mut due = Vec::new();
    for cell in dirty_logs(inner).await {
        yield_budget.step().await;
        let core = cell.core.borrow();
        if core.first_unfinalized() + 1 < core.segments.len() {
            due.push(Rc::clone(&cell));
        }
    }
    write_logs(inner, &due, WritebackExtent::Blocks).await
}

/// Durably writes back some logs. The caller must hold the maintenance lock.
///
/// # Errors
/// As for [`write_back`].
pub(crate) async fn write_logs(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    extent: WritebackExtent,
) -> Result<(), StorageError> {
    let write = || async {
        let (written, result) = write_all(inner, cells.to_vec(), extent).await;
        let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
        for cell in written {
            yield_budget.step().await;
            drop_evicted(inner, &cell);
        }
        result
    };
    retry_after_old_error(inner, write).await
}

/// Drops the copies of evicted data that the log's files now hold.
fn drop_evicted(inner: &StoreInner, cell: &LogCell) {
    let mut core = cell.core.borrow_mut();
    let synced_end = core.unsynced_from();
    core.tail.drop_evicted(inner.commit.evicted_sequence(), synced_end);
}

/// Carries the partial block of a log after writeback, or returns that more has to be written instead.
fn carry_or_write(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    reclaim_to: u64,
    budget: &CarryBudget,
) -> DrainStep {
    drop_evicted(inner, cell);
    // Blocks that were just carried may still be waiting for a slow disk, but already count against the ring.
    let headroom = (4 * COMMIT_BYTES_MAX as u64).min(inner.commit.with_ring(ring::Ring::total) / 8);
    let is_ring_low = inner.commit.unclaimed() < headroom;
    let idle = {
        let core = cell.core.borrow();
        let needed = core.tail.oldest_sequence_from(core.unsynced_from());
        if core.health != Health::Serving || needed.is_none_or(|needed| needed > reclaim_to) {
            return DrainStep::Done;
        }
        is_ring_low || (core.carried && !budget.may_carry(carry_bytes(&core)))
    };
    if idle {
        return DrainStep::WriteIdle;
    }
    match carry(inner, cell, reclaim_to) {
        CarryOutcome::Done => DrainStep::Done,
        // After that, only a partial block remains, since only one append can span `reclaim_to`.
        CarryOutcome::TooLarge => DrainStep::WriteAgain,
    }
}

/// Limits how one checkpoint handles the partial blocks of idle logs.
///
/// When very many logs go idle together, writing each block to its own file and directory would take so long
/// that the ring would fill up. Carrying all of them forever would fill it too. Each checkpoint therefore
/// writes a limited number, and carries the rest again within a fraction of the ring.
pub(crate) struct CarryBudget {
    files_left: Cell<usize>,
    bytes_left: Cell<u64>,
}

impl CarryBudget {
    pub(crate) fn new(inner: &StoreInner) -> CarryBudget {
        let bytes = inner.commit.with_ring(ring::Ring::total) / RECARRY_DIVISOR;
        CarryBudget { files_left: Cell::new(IDLE_LOG_WRITES_MAX.count()), bytes_left: Cell::new(bytes) }
    }

    /// Takes `files` from the write budget. Returns `false` if they do not fit.
    fn may_write(&self, files: usize) -> bool {
        let left = self.files_left.get().checked_sub(files);
        self.files_left.set(left.unwrap_or(self.files_left.get()));
        left.is_some()
    }

    /// Returns whether an already carried block should be carried again instead of being written.
    fn may_carry(&self, bytes: u64) -> bool {
        if self.may_write(1) {
            return false;
        }
        match self.bytes_left.get().checked_sub(bytes) {
            Some(left) => {
                self.bytes_left.set(left);
                true
            }
            None => false,
        }
    }
}

/// Returns the approximate ring space needed to carry a log's partial block.
fn carry_bytes(core: &LogCore) -> u64 {
    let from = core.unsynced_from();
    ENTRY_BYTES as u64 + core.end_position().position.saturating_sub(from.position).min(BLOCK)
}

/// The result of trying to carry a partial block.
#[derive(PartialEq, Eq)]
enum CarryOutcome {
    Done,
    /// An append became durable during writeback, so there is more than a partial block left.
    TooLarge,
}

/// Restages the part of a log's partial block that is held by commits up to `reclaim_to`.
fn carry(inner: &Rc<StoreInner>, cell: &Rc<LogCell>, reclaim_to: u64) -> CarryOutcome {
    let mut core = cell.core.borrow_mut();
    // Carrying after a staged truncation would resurrect the truncated bytes. They keep their ring files
    // until the next checkpoint. A log that is being released gets no further entry.
    if core.truncation.is_some() || matches!(core.health, Health::Leaving | Health::Gone) {
        return CarryOutcome::Done;
    }
    let from = core.unsynced_from();
    let first = core.tail.index_of(from);
    // The fragments of an append keep their ring files until the whole append is durable.
    let flushed = core.segment(from.segment).map_or(0, |segment| core.flushed_bytes(segment));
    // Sequences are not ascending, because a carried block is newer than the chunks after it.
    let is_flushed = |chunk: &&Chunk| chunk.at.segment == from.segment && chunk.end() <= flushed;
    let old = core
        .tail
        .iter_from(first)
        .take_while(is_flushed)
        .filter(|chunk| core.tail.durable_sequence(chunk) <= reclaim_to);
    let Some(last) = old.last() else { return CarryOutcome::Done };
    let (end, is_cached) =
        (last.end(), last.edges != Edges::Raw && last.sequence > inner.commit.evicted_sequence());
    if end - from.position >= BLOCK {
        return CarryOutcome::TooLarge;
    }
    let bytes = Bytes::from(core.cached_bytes(from.segment, from.position, end).concat());
    assert!(bytes.len() as u64 == end - from.position);
    let entry = Entry {
        kind: EntryKind::Carry,
        log: cell.id,
        segment: from.segment,
        position: Position(from.position),
        offset: Offset::ZERO,
        batch_bytes: 0,
        fragment_start: 0,
        epoch: LeaderEpoch::NONE,
        length: bytes.len() as u32,
    };
    core.carried = true;
    core.changed = true;
    // Staging may seal the open commit, which borrows this log to add its chunks.
    drop(core);
    let sequence = inner.commit.stage_internal(cell, &entry, &bytes);
    inner.counters.carried_blocks.add(1);
    let tail = &mut cell.core.borrow_mut().tail;
    if is_cached {
        tail.mark_carried(LogPosition { position: end, ..from }, sequence);
    } else {
        tail.replace_with_carried(from, end, bytes, sequence);
    }
    CarryOutcome::Done
}
