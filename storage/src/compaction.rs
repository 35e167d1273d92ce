//! Log compaction: retains only the latest record of each key, and eventually removes tombstones.
//!
//! One task per shard finds the [eligible](eligibility) logs and runs a [pass] over each in turn. A
//! pass maps each key in the dirty range to its latest offset ([`key_map`]), then rewrites the segments up to
//! the end of that range, oldest first ([`filter`], [`output`]). Offsets are preserved. Fully removed batches
//! are replaced by an *empty batch* that spans their offsets, so logs never have gaps. A log without keys can
//! be compacted by offset instead ([`needed`]).
//!
//! For crash safety, a pass proceeds in this order:
//!
//! 1. A checkpoint lists the segments that the pass may create, so that recovery deletes their files.
//! 2. A new segment and its indexes are written and synced.
//! 3. The new segment replaces the old ones in memory, while no checkpoint is in progress.
//! 4. The next checkpoint syncs the directory and records the swap. Recovery uses the old segments before
//!    this point and the new one after it.
//! 5. The old files are unlinked.
//!
//! A deleted value never reappears. A tombstone is removed only in a later pass than the one that removed the
//! older records of its key, and no checkpoint records the later pass without the earlier one.
//!
//! Compaction touches only finalized segments: rolled segments whose files are complete and synced, and which
//! writeback and recovery no longer modify.

mod eligibility;
mod filter;
mod key_map;
mod keys;
mod needed;
mod output;
mod pass;
mod source;
mod sparse;
mod throttle;

use std::ops::Bound;
use std::rc::Rc;

use reactor::YieldBudget;

use crate::checkpointer::checkpoint_changes;
use crate::error::StorageError;
use crate::limits::{
    COMPACTION_BACKOFF_FACTOR, COMPACTION_BYTES_PER_ROUND, COMPACTION_LOGS_PER_ROUND, INODE_RESERVE,
    LOGS_PER_STEP, UNCLEANABLE_RETRY_INTERVAL,
};
use crate::log_state::cleaner_state::CompactionBackoff;
use crate::shard_state::handle::Log;
use crate::shard_state::{StoreInner, rolled_segments};
use crate::writeback::drain::write_rolled;
use crate::writeback::scheduling::lock_maintenance;
use eligibility::Eligibility;
use pass::Pass;

/// Runs the log cleaner until the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>) {
    let cleaner = &inner.cleaner;
    while !inner.is_closed() {
        let Some(config) =
            cleaner.config.get().filter(|_| !cleaner.logs.borrow().is_empty() && cleaner.has_config_lease())
        else {
            cleaner.wake.notified().await;
            continue;
        };
        let passes = inner.counters.compaction_passes.get();
        let mut due = find_eligible(&inner).await;
        while !due.is_empty() && !inner.is_closed() && inner.commit.poisoned().is_none() {
            let (mut logs, mut bytes) = (Vec::new(), 0);
            while logs.len() < COMPACTION_LOGS_PER_ROUND.count()
                && bytes < COMPACTION_BYTES_PER_ROUND
                && let Some((next, id)) = due.pop()
            {
                bytes += next.bytes;
                logs.extend(inner.logs.borrow().get(&id).map(|cell| Log::new(&inner, Rc::clone(cell))));
            }
            run_round(&inner, &logs).await;
        }
        if inner.counters.compaction_passes.get() == passes && !inner.is_closed() {
            let _ = reactor::timeout(config.backoff, cleaner.wake.notified()).await;
        }
    }
}

/// Returns the logs that are eligible for compaction, by priority. Also rolls active segments that are too
/// old to stay uncompacted.
async fn find_eligible(
    inner: &Rc<StoreInner>,
) -> std::collections::BinaryHeap<(Eligibility, crate::types::LogId)> {
    let mut due = std::collections::BinaryHeap::new();
    let mut last = Bound::Unbounded;
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    let (mut uncleanable, mut due_bytes) = (0, 0);
    while !inner.is_closed() {
        let next = inner.cleaner.logs.borrow().range((last, Bound::Unbounded)).next().copied();
        let Some(id) = next else { break };
        last = Bound::Excluded(id);
        let log = inner.logs.borrow().get(&id).map(|cell| Log::new(inner, Rc::clone(cell)));
        if let Some(log) =
            log.filter(|log| log.config().compaction.is_some() || log.cell.core.borrow().needed().is_some())
        {
            crate::retention::load_segment_mtimes(&log).await;
            roll_if_old(&log);
            let core = log.cell.core.borrow();
            uncleanable += u64::from(core.compaction_backoff().is_some_and(|backoff| backoff.is_uncleanable));
            if let Some(found) = eligibility::evaluate(&core, inner) {
                due_bytes += found.dirty_bytes;
                due.push((found, id));
            }
        } else {
            inner.cleaner.logs.borrow_mut().remove(&id);
        }
        yield_budget.step().await;
    }
    inner.counters.uncleanable_logs.set(uncleanable);
    inner.counters.compaction_due_bytes.set(due_bytes);
    due
}

/// Rolls the active segment if it is too old. Otherwise, only an append would roll it.
fn roll_if_old(log: &Log) {
    let inner = &log.store;
    let old = eligibility::old_active_segment(&log.cell.core.borrow(), &inner.age_clock, inner.no_space());
    match old {
        Some(old) if inner.rolled.can_roll() && !inner.lacks_inodes(INODE_RESERVE) => {
            rolled_segments::roll(inner, &log.cell, old);
        }
        // Queue the segment. Otherwise, the logs that are checked last would never get to roll.
        Some(old) => inner.rolled.add_overdue(log.id(), old),
        None => {}
    }
}

/// Runs one pass over each of `logs`. The passes share their initial checkpoint.
async fn run_round(inner: &Rc<StoreInner>, logs: &[Log]) {
    let has_unfinalized = |log: &Log| {
        let core = log.cell.core.borrow();
        core.first_unfinalized() + 1 < core.segments.len()
    };
    if logs.iter().any(has_unfinalized)
        && let Ok(_lock) = lock_maintenance(inner).await
        && !inner.disk_is_full()
        && inner.commit.poisoned().is_none()
    {
        // Writeback reports and retries its own failures. The passes use whichever segments are finalized.
        let _ = write_rolled(inner).await;
    }
    let mut passes = Vec::new();
    for log in logs {
        passes.extend(Pass::plan(log));
        reactor::yield_if_needed().await;
    }
    // Checkpoint failures are also reported and retried elsewhere.
    if passes.is_empty() || checkpoint_changes(inner).await.is_err() {
        return;
    }
    let counters = &inner.counters;
    let passes_before = counters.compaction_passes.get();
    let removed_before = counters.compaction_removed_records.get();
    let started = reactor::now();
    let first = passes[0].log().name();
    for pass in passes {
        let (log, started) = (pass.log().clone(), reactor::now());
        match pass.run().await {
            Ok(()) => counters.compaction_passes.add(1),
            Err(error) => {
                back_off(&log, &error, started);
                if error.is_no_space() {
                    // Free the disk space used by the partial output.
                    inner.cleaner.close_replaced(|_| true);
                    inner.checkpoint_progress.require_checkpoint();
                    let _ = checkpoint_changes(inner).await;
                }
            }
        }
        reactor::yield_if_needed().await;
    }
    let partitions = counters.compaction_passes.get() - passes_before;
    let removed = counters.compaction_removed_records.get() - removed_before;
    if removed > 0 {
        let took_ms = started.elapsed().as_millis() as u64;
        tracing::info!(%first, partitions, removed, took_ms, "compaction removed records");
    }
}

/// Schedules the retry of a failed pass. No data is lost, and other logs are unaffected.
fn back_off(log: &Log, error: &StorageError, started: reactor::Instant) {
    // The log changed during the pass, which is not a failure.
    if matches!(error, StorageError::Gone) {
        return;
    }
    let is_uncleanable = !error.is_no_space() && !error.is_resource_exhausted();
    let wait = if is_uncleanable {
        UNCLEANABLE_RETRY_INTERVAL
    } else {
        started.elapsed() * COMPACTION_BACKOFF_FACTOR
    };
    let backoff =
        CompactionBackoff { until: reactor::now() + wait, start: log.start_offset(), is_uncleanable };
    let before = log.cell.core.borrow_mut().cleaner_mut().backoff.replace(backoff);
    let (partition, counters) = (log.name(), &log.store.counters);
    if is_uncleanable {
        counters.uncleanable_logs.set(counters.uncleanable_logs.get() + 1);
        tracing::error!(%partition, %error, "compaction failed; partition is uncleanable");
    } else {
        counters.compaction_waits.add(1);
        if before.is_none() {
            tracing::warn!(%partition, %error, "compaction postponed for lack of resources");
        }
    }
}
