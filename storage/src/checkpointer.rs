//! Writing checkpoints, and what must be durable before and may be freed after.
//!
//! **Crash order of a checkpoint**: data → sync of each file, or of all together → sync of folders with new names → (carried blocks and
//! everything the records speak of are durable in the ring) → checkpoint → its sync → ring files reused → (of a compacted log: a commit
//! names the checkpoint) → unlink.
//!
//! What is done for each log before its record is written is in [`drain`](crate::writeback::drain).

use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::rc::Rc;

use reactor::planted::{Planted, planted};
use reactor::{Instant, Pace};

use crate::checkpoint::log_record::{self, LogRecord, Pieces};
use crate::checkpoint::{Frame, Kind, Summary, open_full};
use crate::commit_log::ring;
use crate::error::StorageError;
use crate::limits::{
    CHECKPOINT_FAILURES_MAX, CHECKPOINT_FRAME_BYTES, DOOMED_UNLINKED_MAX, LOGS_STEP,
    UNLINKS_BESIDE_APPENDS_MAX,
};
use crate::log_state::{Cutting, Health, Listed, LogCell, LogCore, Salvage};
use crate::producer_state::Parts;
use crate::segments::aborted_file;
use crate::shard_state::StoreInner;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::space::{Reserve, with_reserves};
use crate::types::{LogId, SegmentId};
use crate::writeback::drain::{Again, are_many, drain_log, drain_with_shared_sync};
use crate::writeback::salvage::SALVAGED_SEQUENCE;
use crate::writeback::turns::{Goal, for_each, listed, wants_writeback};

/// Writes a checkpoint. Holds the store's maintenance turn.
///
/// # Errors
/// [`StorageError::Poisoned`]: what has failed to become durable is in the ring, and only there may a later life believe it.
pub(crate) async fn checkpoint(inner: &Rc<StoreInner>, goal: Goal) -> Result<(), StorageError> {
    let heard = inner.heard_of_file_system.get();
    let written = write_one(inner, goal).await;
    if written.is_err() && !heard && inner.heard_of_file_system.get() && inner.commit.poisoned().is_none() {
        // It may have been told of what failed before this life: all was written again, and the next sync tells of this one.
        return write_one(inner, goal).await;
    }
    written
}

async fn write_one(inner: &Rc<StoreInner>, goal: Goal) -> Result<(), StorageError> {
    if let Some(cause) = inner.commit.poisoned() {
        return Err(StorageError::Poisoned(cause));
    }
    let durable = inner.commit.durable_sequence();
    let freed = match goal {
        Goal::Everything | Goal::Stop | Goal::Unlink => durable,
        Goal::Reclaim => {
            let closed = inner.commit.with_ring(ring::Ring::closed);
            match closed.get(closed.len().saturating_sub(1) / 2) {
                Some(oldest_half) => (*oldest_half).min(durable),
                None => return Ok(()),
            }
        }
    };
    let number = inner.recorded.begin();
    let cells = Rc::new(listed(inner).await);
    let shared = Rc::clone(inner);
    // Logs that could not be written back keep their commits in the ring: what the others have done counts, and what
    // was deleted makes room.
    let again = Rc::new(Again::new(inner));
    let drained = if goal == Goal::Unlink {
        Ok(())
    } else if are_many(inner, &cells, goal.extent()).await {
        drain_with_shared_sync(inner, &cells, freed, goal, &again).await
    } else {
        let each = Rc::clone(&cells);
        let each = (0..cells.len()).map(move |index| Rc::clone(&each[index]));
        let drain_one = move |cell| {
            let (inner, again) = (Rc::clone(&shared), Rc::clone(&again));
            async move { drain_log(&inner, &cell, freed, goal, &again).await.map(ControlFlow::Continue) }
        };
        for_each(each, drain_one).await
    };
    if drained.is_err() && inner.commit.poisoned().is_some() {
        return drained;
    }
    if goal != Goal::Unlink {
        inner.commit.set_synced();
    }
    let mut pace = Pace::every(LOGS_STEP);
    for cell in cells.iter() {
        aborted_file::write_due(inner, cell).await;
        pace.step().await;
    }
    if let Err(error) = sync_dirs(inner).await {
        // Nothing was synced in vain: there was no descriptor to do it with.
        if error.wants_descriptors() {
            return Err(error);
        }
        inner.commit.poison(&format!("names of segments are not durable: {error}"));
        return Err(error);
    }
    write_with_reserve(inner, &cells, freed).await?;
    inner.recorded.end(number);
    inner.counters.checkpoints.add(1);
    let cleaned = clean_up(inner, &cells).await;
    let_go(Rc::unwrap_or_clone(cells)).await;
    drained.and(cleaned)
}

/// Segments that one checkpoint may still unlink.
struct Unlinks {
    left: usize,
    begun: Instant,
}

impl Unlinks {
    /// One is done. When they take long, and producers wait for writeback or soon will, the others are left to the next checkpoint.
    fn count(&mut self, inner: &StoreInner) {
        let gives_way = self.begun.elapsed() >= UNLINKS_BESIDE_APPENDS_MAX && wants_writeback(inner);
        self.left = if gives_way && !inner.no_space() { 0 } else { self.left - 1 };
    }
}

/// Removes what the checkpoint just written no longer needs.
async fn clean_up(inner: &Rc<StoreInner>, cells: &[Rc<LogCell>]) -> Result<(), StorageError> {
    let mut result = Ok(());
    let mut unlinks = Unlinks { left: DOOMED_UNLINKED_MAX.count(), begun: reactor::now() };
    let mut pace = Pace::every(LOGS_STEP);
    for cell in cells {
        pace.step().await;
        // A file that cannot be removed takes space and harms nobody; a later checkpoint tries again.
        if let Err(error) = unlink_doomed(inner, cell, &mut unlinks).await {
            tracing::warn!(%error, "an old segment stays");
        }
        aborted_file::unlink_doomed(inner, cell).await;
        result = result.and(forget_salvage(inner, cell).await);
    }
    inner.unlink_at.set(None);
    unlist(inner).await;
    // There were more than one checkpoint unlinks.
    if unlinks.left == 0 && inner.unlink_at.get().is_some() {
        inner.unlink_at.set(Some(reactor::now()));
        inner.pressure.notify_one();
    }
    result
}

/// Lets go of very many logs.
async fn let_go(cells: Vec<Rc<LogCell>>) {
    let mut pace = Pace::every(LOGS_STEP);
    for cell in cells {
        drop(cell);
        pace.step().await;
    }
}

/// Writes the checkpoint; on a full disk into the other slot or the reserve. One that fails otherwise is tried again, whole
/// and in the other slot, a few times.
///
/// What a failed sync has left in the cache counts as written: the same bytes over it may never come to the disk, whatever later
/// syncs say. So no checkpoint is written into that file any more.
async fn write_with_reserve(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    freed: u64,
) -> Result<(), StorageError> {
    let removed = std::mem::take(&mut *inner.removed.borrow_mut());
    let slot = inner.slots.borrow().next_slot();
    let is_full = inner.slots.borrow().next_kind() == Kind::Full;
    // The file of a full one that was tried last.
    let mut tried = is_full.then(|| slot.clone());
    let mut result = write(inner, cells, &removed, freed, None).await;
    if result.as_ref().is_err_and(StorageError::is_no_space) {
        inner.note_full(true);
        if is_failed_sync(&result) {
            doubt(inner, tried.as_deref()).await;
        }
        // Behind the last one there was no room. Now it is a full one, in space that has been its own.
        let again = async |reserve: Option<&Path>| {
            tried = Some(reserve.unwrap_or(&slot).to_path_buf());
            let written = write(inner, cells, &removed, freed, reserve).await;
            // A reserve that has failed goes anyway.
            if reserve.is_none() && is_failed_sync(&written) {
                give_up(inner, &slot).await;
            }
            written
        };
        result = with_reserves(&inner.options.shard_dir(), &[Reserve::Running], again).await;
        inner.forget_reserves();
    }
    let failures = &inner.counters.checkpoint_failures;
    match &result {
        Ok(()) => {
            failures.set(0);
            if std::mem::take(&mut inner.slots.borrow_mut().doubted) {
                let before = inner.slots.borrow().next_slot();
                give_up(inner, &before).await;
            }
        }
        Err(error) => {
            inner.removed.borrow_mut().extend(removed);
            if !error.is_no_space() && !error.is_shortage() {
                failures.set(failures.get() + 1);
                doubt(inner, tried.as_deref()).await;
            }
            if failures.get() == CHECKPOINT_FAILURES_MAX {
                inner.commit.poison(&format!("no checkpoint can be written: {error}"));
            }
        }
    }
    result
}

/// A device that has no space, a thin volume for one, says so only then.
fn is_failed_sync(written: &Result<(), StorageError>) -> bool {
    matches!(written, Err(StorageError::Io { doing: "sync", .. }))
}

/// Sees to it that a file which has failed is not written into again: that of a full checkpoint, or without one that of the newest.
async fn doubt(inner: &StoreInner, full: Option<&Path>) {
    match full {
        Some(file) => give_up(inner, file).await,
        // Until there is another it has the newest one.
        None => inner.slots.borrow_mut().doubted = true,
    }
}

/// Removes a file for checkpoints that has failed, if the disk still does that. A new one gets its name, and space when there is some.
async fn give_up(inner: &StoreInner, file: &Path) {
    let _ = reactor::fs::remove_file(file).await;
    inner.forget_reserves();
}

/// Removes the file of salvaged bytes when neither the checkpoint just written nor memory needs it any more.
async fn forget_salvage(inner: &Rc<StoreInner>, cell: &Rc<LogCell>) -> Result<(), StorageError> {
    let done = {
        let core = cell.core.borrow();
        let in_file = core.tail.needed(core.unsafe_from()) == Some(SALVAGED_SEQUENCE);
        core.salvage == Salvage::Restored && core.health == Health::Serving && !core.changed && !in_file
    };
    if done {
        crate::writeback::salvage::remove(&inner.options, cell.id).await?;
        cell.core.borrow_mut().salvage = Salvage::No;
        tracing::info!(log = &*cell.core.borrow().name, "salvaged records are in segments again");
    }
    Ok(())
}

/// Makes the names of new files and folders durable.
async fn sync_dirs(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let dirs = std::mem::take(&mut *inner.unsynced_dirs.borrow_mut());
    for dir in dirs.iter().map(std::path::Path::new).filter(|_| !planted(Planted::NoFolderSync)) {
        match reactor::fs::sync_dir(dir).await {
            // Deleted meanwhile.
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

/// Writes the records and frees the ring.
async fn write(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    removed: &[LogId],
    freed: u64,
    reserve: Option<&Path>,
) -> Result<(), StorageError> {
    let kind = inner.slots.borrow().next_kind();
    let (path, kind, writing) = inner.slots.borrow_mut().plan(kind);
    let mut writing = if let Some(writing) = writing {
        writing
    } else {
        let file = open_full(&path, reserve).await?;
        inner.slots.borrow().full_into(file, &path, reserve)
    };
    let new_segments = &inner.space.new_segments;
    let known_segments = if kind == Kind::Full { new_segments.get() } else { 0 };
    let all: Vec<Rc<LogCell>> = match kind {
        Kind::Full => all_logs(inner).await,
        Kind::Delta => Vec::new(),
    };
    let extent = match kind {
        Kind::Full => log_record::Extent::Whole,
        Kind::Delta => log_record::Extent::SinceLast,
    };
    // Somebody may have deleted a million of them.
    let mut removed = removed.chunks(CHECKPOINT_FRAME_BYTES.count().div_ceil(size_of::<LogId>()));
    let mut next_removed = || removed.next().unwrap_or_default().iter().map(|id| id.0).collect::<Vec<u64>>();
    let mut frame = Frame { removed: next_removed(), ..Frame::default() };
    loop {
        let removed = next_removed();
        if removed.is_empty() {
            break;
        }
        let full = std::mem::replace(&mut frame, Frame { removed, ..Frame::default() });
        writing.write(&full).await.map_err(StorageError::io("write", &path))?;
    }
    let (mut bytes, mut needed_min) = (0, u64::MAX);
    let of_delta = if kind == Kind::Delta { cells } else { &[] };
    for cell in all.iter().chain(of_delta) {
        if !planted(Planted::RecordBetweenPieces) {
            inner.commit.whole(cell).await;
        }
        for piece in record(inner, cell, kind, extent, &mut needed_min).into_iter().flatten() {
            if bytes >= CHECKPOINT_FRAME_BYTES.count() {
                let full = std::mem::take(&mut frame);
                writing.write(&full).await.map_err(StorageError::io("write", &path))?;
                bytes = 0;
            }
            bytes += piece.size_hint();
            frame.logs.push(piece);
            reactor::give_way().await;
        }
        reactor::give_way().await;
    }
    if planted(Planted::EarlyReuse) {
        inner.commit.reclaim_early(freed);
    }
    // What the records say must be in the ring before they can be believed.
    inner.commit.durable(inner.commit.staged()).await?;
    // Into a ring that was too full at the start its first commit has come by now.
    if inner.commit.durable_sequence() >= inner.summary.get().incarnation_from {
        writing.set_begun();
        inner.slots.borrow_mut().set_begun(true);
    }
    let reclaimed = freed.min(needed_min.saturating_sub(1)).max(inner.summary.get().reclaimed);
    let summary = Summary { reclaimed, ..inner.summary.get() };
    frame.summary = Some(summary);
    writing.write(&frame).await.map_err(StorageError::io("write", &path))?;
    writing.sync().await.map_err(StorageError::io("sync", &path))?;
    let_go(all).await;
    let sequence = inner.slots.borrow_mut().finished(writing);
    new_segments.set(new_segments.get() - known_segments);
    assert!(freed <= inner.commit.durable_sequence(), "the ring is freed of what is not durable");
    inner.summary.set(summary);
    inner.commit.reclaim(sequence, reclaimed);
    Ok(())
}

/// Every log there is, by id.
async fn all_logs(inner: &StoreInner) -> Vec<Rc<LogCell>> {
    let mut all: Vec<Rc<LogCell>> = Vec::with_capacity(inner.logs.borrow().len());
    loop {
        let before = all.len();
        {
            let logs = inner.logs.borrow();
            let from = all.last().map_or(Bound::Unbounded, |last| Bound::Excluded(last.id));
            let next = logs.range((from, Bound::Unbounded)).take(LOGS_STEP as usize);
            all.extend(next.map(|(_, cell)| Rc::clone(cell)));
        }
        if all.len() == before {
            return all;
        }
        reactor::give_way().await;
    }
}

/// The record of a log that has changed, or of any for a full checkpoint, in pieces that fit a frame.
fn record(
    inner: &StoreInner,
    cell: &LogCell,
    kind: Kind,
    extent: log_record::Extent,
    needed_min: &mut u64,
) -> Option<Pieces<Parts>> {
    if !planted(Planted::RecordBetweenPieces) {
        inner.commit.complete(cell);
    }
    let mut core = cell.core.borrow_mut();
    if core.health == Health::Gone || core.listed == Listed::Never {
        return None;
    }
    if core.salvage != Salvage::Written
        && let Some(needed) = core.tail.needed(core.unsafe_from())
    {
        *needed_min = needed.min(*needed_min);
    }
    // A cut that is on its way is the log's last entry, and not in its state yet.
    let lsn = match core.cutting {
        Some(Cutting::Staged(cut)) if !planted(Planted::RecordPassesCut) => {
            *needed_min = cut.sequence.min(*needed_min);
            cut
        }
        _ => inner.commit.lsn(),
    };
    if kind == Kind::Delta && !core.changed {
        return None;
    }
    core.changed = false;
    Some(LogRecord::pieces(cell.id, &mut core, lsn, extent, CHECKPOINT_FRAME_BYTES.count()))
}

/// Unlinks segments that the checkpoint just written knows to be out of their log, as many as are left to it. What is doomed since
/// then waits for the next.
async fn unlink_doomed(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    unlinks: &mut Unlinks,
) -> Result<(), StorageError> {
    let (doomed, dir) = {
        let core = cell.core.borrow();
        let count = core.doomed_recorded.min(unlinks.left);
        if count == 0 || core.health == Health::Gone {
            return Ok(());
        }
        (core.doomed[..count].to_vec(), inner.log_dir(cell.id, &core.name))
    };
    // The commit log cannot do a pass again: who goes on from an older checkpoint would have neither the old files nor the new one.
    let is_cleaned = cell.core.borrow().cleaning.is_some();
    if is_cleaned && !inner.commit.name_checkpoint().await? {
        return Ok(());
    }
    let (mut unlinked, mut were_there, mut result) = (0, false, Ok(()));
    while unlinked < doomed.len() && unlinks.left > 0 && inner.go_on().is_ok() {
        let segment_id = doomed[unlinked];
        assert!(cell.core.borrow().segment(segment_id).is_none(), "a segment's name was given twice");
        inner.cold.forget(cell.id, segment_id);
        result = unlink_segment(inner, &dir, segment_id).await.map(|was_there| were_there |= was_there);
        if result.is_err() {
            break;
        }
        unlinked += 1;
        unlinks.count(inner);
    }
    // Durably, before a checkpoint forgets them.
    if were_there {
        inner.unsynced_dirs.borrow_mut().insert(dir.into());
    } else if unlinked > 0 {
        // A killed process has removed them, or they never were. Then there may be no folder, and writeback believes that each name
        // that is noted is of one that is there.
        match reactor::fs::sync_dir(&dir).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("sync", &dir)(error));
            }
            _ => {}
        }
    }
    if unlinked > 0 {
        let mut core = cell.core.borrow_mut();
        core.doomed.drain(..unlinked);
        core.doomed_recorded -= unlinked;
        core.changed = true;
    }
    result
}

/// Says whether there was a file.
async fn unlink_segment(inner: &StoreInner, dir: &Path, segment_id: SegmentId) -> Result<bool, StorageError> {
    let mut was_there = false;
    for extension in ["log", "index", "timeindex"] {
        let path = segment_path(dir, segment_id, extension);
        match crate::freeing::unlink(inner, &path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("remove", path)(error));
            }
            removed => was_there |= removed.is_ok(),
        }
    }
    Ok(was_there)
}

/// Whether a log has nothing left for a checkpoint.
fn is_drained(core: &LogCore) -> bool {
    let in_segments = core.unsafe_from() == core.end_at()
        && core.first_unfinished() + 1 == core.segments.len()
        && core.unhandled == 0;
    let is_kept = !core.changed && core.doomed.is_empty() && core.cutting.is_none();
    core.health == Health::Gone || (is_kept && (in_segments || core.salvage == Salvage::Written))
}

/// Takes the logs off the list that have nothing left for a checkpoint, and sees to it that one comes for files that the others
/// have left behind, whenever that was.
async fn unlist(inner: &StoreInner) {
    let mut pace = Pace::every(LOGS_STEP);
    let mut place = 0;
    loop {
        let next = inner.listed.borrow().get(place).cloned();
        let Some(cell) = next else { return };
        let drained = is_drained(&cell.core.borrow());
        cell.core.borrow_mut().listed = if drained { Listed::No } else { Listed::Yes };
        if drained {
            inner.listed.borrow_mut().swap_remove(place);
            // A deleted one needs no files since then.
            if cell.core.borrow().health != Health::Gone {
                inner.options.claims.remove_undrained();
            }
        } else {
            place += 1;
            inner.note_doomed(&cell);
        }
        pace.step().await;
    }
}

/// Waits until every change of a log that [only a checkpoint says](crate::shard_state::recorded) is durable. Whoever comes to his turn first writes the
/// checkpoint for all.
///
/// # Errors
/// It could not be written, or the store was closed: the log may be as before after a crash.
pub(crate) async fn record_changes(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let wanted = inner.recorded.wanted();
    while inner.recorded.durable() < wanted {
        let _turn = crate::writeback::turns::turn(inner).await?;
        if inner.recorded.durable() >= wanted {
            break;
        }
        let written = checkpoint(inner, Goal::Unlink).await;
        // It may be durable, and something else have failed.
        if inner.recorded.durable() < wanted {
            written?;
        }
    }
    Ok(())
}
