//! Compaction: of each key only the last record stays, and of a key that was deleted, after a while, none. Decision 0021.
//!
//! One task of each shard looks for the logs that are [due](due), and makes a [pass](pass) over one after the other: it notes the last
//! offset of each key of what is new ([`key_map`]), and writes the segments up to there anew, oldest first ([`filter`], [`output`]).
//! Offsets stay as they are: where whole batches go, one without records stands for them, a *hole*. So logs are dense as ever.
//!
//! **Crash order.** A checkpoint names the segments that a pass may make, so that a start removes their files → one is written, with its
//! indexes, and synced → it takes the place of the old ones in memory, between two checkpoints → the next checkpoint syncs its name, and
//! says so → the old files are unlinked. Before that checkpoint a start finds the old ones, afterwards the new one.
//!
//! **No old value comes back.** A tombstone goes only in a later pass than the one that has removed all older records of its key, and a
//! checkpoint says both or only the first.
//!
//! It touches finished segments only, which writeback and recovery are through with.

mod due;
mod filter;
mod key_map;
mod keys;
mod output;
mod pass;
mod source;
mod work;

use std::ops::Bound;
use std::rc::Rc;

use reactor::Pace;

use crate::checkpointer::record_changes;
use crate::error::StorageError;
use crate::limits::{
    COMPACTION_BYTES_A_ROUND, COMPACTION_LOGS_A_ROUND, COMPACTION_WAITS_TIMES, FILES_KEPT, LOGS_STEP,
    UNCLEANABLE_TRIED_AFTER,
};
use crate::log_state::cleaning::PutOff;
use crate::shard_state::handle::Log;
use crate::shard_state::{StoreInner, ended_segments};
use crate::writeback::drain::write_ended;
use crate::writeback::turns::turn;
use due::Due;
use pass::Pass;

/// Compacts until the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>) {
    let cleaner = &inner.cleaner;
    while !inner.is_closed() {
        let Some(config) =
            cleaner.config.get().filter(|_| !cleaner.logs.borrow().is_empty() && cleaner.trusts_settings())
        else {
            cleaner.news.notified().await;
            continue;
        };
        let passes = inner.counters.compaction_passes.get();
        let mut due = look(&inner).await;
        while !due.is_empty() && !inner.is_closed() && inner.commit.poisoned().is_none() {
            let (mut some, mut bytes) = (Vec::new(), 0);
            while some.len() < COMPACTION_LOGS_A_ROUND.count()
                && bytes < COMPACTION_BYTES_A_ROUND
                && let Some((next, id)) = due.pop()
            {
                bytes += next.bytes;
                some.extend(inner.logs.borrow().get(&id).map(|cell| Log::of(&inner, Rc::clone(cell))));
            }
            round(&inner, &some).await;
        }
        if inner.counters.compaction_passes.get() == passes && !inner.is_closed() {
            let _ = reactor::timeout(config.backoff, cleaner.news.notified()).await;
        }
    }
}

/// The logs that are due. Segments that are too old to be left out end.
async fn look(inner: &Rc<StoreInner>) -> std::collections::BinaryHeap<(Due, crate::types::LogId)> {
    let mut due = std::collections::BinaryHeap::new();
    let (mut last, mut pace) = (Bound::Unbounded, Pace::every(LOGS_STEP));
    let (mut uncleanable, mut due_bytes) = (0, 0);
    while !inner.is_closed() {
        let next = inner.cleaner.logs.borrow().range((last, Bound::Unbounded)).next().copied();
        let Some(id) = next else { break };
        last = Bound::Excluded(id);
        let log = inner.logs.borrow().get(&id).map(|cell| Log::of(inner, Rc::clone(cell)));
        if let Some(log) = log.filter(|log| log.config().compaction.is_some()) {
            crate::retention::date_by_files(&log).await;
            end_old_segment(&log);
            let core = log.cell.core.borrow();
            uncleanable += u64::from(core.put_off().is_some_and(|put_off| put_off.is_uncleanable));
            if let Some(found) = due::of(&core, &inner.ages) {
                due_bytes += found.dirty_bytes;
                due.push((found, id));
            }
        } else {
            inner.cleaner.logs.borrow_mut().remove(&id);
        }
        pace.step().await;
    }
    inner.counters.uncleanable_logs.set(uncleanable);
    inner.counters.compaction_due_bytes.set(due_bytes);
    due
}

/// Nobody else would while nothing is appended.
fn end_old_segment(log: &Log) {
    let inner = &log.store;
    let old = due::old_active_segment(&log.cell.core.borrow(), &inner.ages, inner.no_space());
    match old {
        Some(old) if inner.ended.has_room() && !inner.lacks_inodes(FILES_KEPT) => {
            ended_segments::end(inner, &log.cell, old);
        }
        // Else those that come late in each look would never end.
        Some(old) => inner.ended.add_overdue(log.id(), old),
        None => {}
    }
}

/// A pass over each of these logs. They share the checkpoint that comes first.
async fn round(inner: &Rc<StoreInner>, logs: &[Log]) {
    let has_unfinished = |log: &Log| {
        let core = log.cell.core.borrow();
        core.first_unfinished() + 1 < core.segments.len()
    };
    if logs.iter().any(has_unfinished)
        && let Ok(_turn) = turn(inner).await
        && !inner.disk_is_full()
        && inner.commit.poisoned().is_none()
    {
        // What fails is writeback's to tell and to try again. Passes take the segments that are finished.
        let _ = write_ended(inner).await;
    }
    let mut passes = Vec::new();
    for log in logs {
        passes.extend(Pass::plan(log));
        reactor::give_way().await;
    }
    // So with checkpoints.
    if passes.is_empty() || record_changes(inner).await.is_err() {
        return;
    }
    let counters = &inner.counters;
    let done = || (counters.compaction_passes.get(), counters.compaction_removed_records.get());
    let (before, began, first) = (done(), reactor::now(), passes[0].log().name());
    for pass in passes {
        let (log, began) = (pass.log().clone(), reactor::now());
        match pass.run().await {
            Ok(()) => counters.compaction_passes.add(1),
            Err(error) => {
                put_off(&log, &error, began);
                if error.is_no_space() {
                    // Takes what it has written off the disk.
                    inner.cleaner.close_replaced(|_| true);
                    inner.recorded.note_change();
                    let _ = record_changes(inner).await;
                }
            }
        }
        reactor::give_way().await;
    }
    let (partitions, removed) = (done().0 - before.0, done().1 - before.1);
    if removed > 0 {
        let took_ms = began.elapsed().as_millis() as u64;
        tracing::info!(%first, partitions, removed, took_ms, "compaction has removed records");
    }
}

/// A pass has failed. Nothing is lost by that, and other logs go on.
fn put_off(log: &Log, error: &StorageError, began: reactor::Instant) {
    // The log has changed under it.
    if matches!(error, StorageError::Gone) {
        return;
    }
    let is_uncleanable = !error.is_no_space() && !error.is_shortage();
    let wait =
        if is_uncleanable { UNCLEANABLE_TRIED_AFTER } else { began.elapsed() * COMPACTION_WAITS_TIMES };
    let put_off = PutOff { until: reactor::now() + wait, start: log.start_offset(), is_uncleanable };
    let before = log.cell.core.borrow_mut().cleaning_mut().put_off.replace(put_off);
    let (partition, counters) = (log.name(), &log.store.counters);
    if is_uncleanable {
        counters.uncleanable_logs.set(counters.uncleanable_logs.get() + 1);
        tracing::error!(%partition, %error, "a partition cannot be compacted");
    } else {
        counters.compaction_waits.add(1);
        if before.is_none() {
            tracing::warn!(%partition, %error, "compaction waits for room");
        }
    }
}
