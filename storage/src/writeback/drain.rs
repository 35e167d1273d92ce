//! Bringing logs so far that a checkpoint can free ring files: writing back, carrying forward.
//!
//! A checkpoint frees the older half of the full ring files. What they hold is written back; a partial block is
//! carried forward as a new entry, once. If it would be carried again with nothing added, its partition is quiet:
//! the block is written padded instead and leaves memory. So carrying costs what is active, not what exists.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;
use reactor::{Pace, Task};

use super::shared_sync::SharedSync;
use super::turns::Goal;
use super::turns::{for_each, listed};
use crate::commit_log::format::{ENTRY_BYTES, Entry, EntryKind};
use crate::commit_log::ring;
use crate::error::StorageError;
use crate::limits::{
    BLOCK, CARRIED_AGAIN_ONE_IN, COMMIT_BYTES_MAX, LARGE_LOG_ONE_IN, LOGS_A_ROUND, LOGS_STEP,
    QUIET_WRITTEN_MAX, RELIEVE_TO_ONE_IN,
};
use crate::log_state::tail::Chunk;
use crate::log_state::{Health, LogCell, LogCore};
use crate::shard_state::StoreInner;
use crate::types::{LeaderEpoch, Offset, Position};
use crate::writeback::{Extent, Sync, files_due, write_back};

/// Brings one log so far that commits up to `freed` are not needed for it.
pub(crate) async fn drain_log(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    freed: u64,
    goal: Goal,
    again: &Again,
) -> Result<(), StorageError> {
    if !is_due(cell, goal, again) {
        return Ok(());
    }
    write_back(inner, cell, goal.extent(), Sync::Yes).await?;
    inner.commit.whole(cell).await;
    match next(inner, cell, freed, again) {
        Next::Done => {}
        Next::WriteQuiet => {
            write_back(inner, cell, Extent::Everything, Sync::Yes).await?;
            forget_safe(cell);
        }
        Next::WriteAgain => {
            write_back(inner, cell, goal.extent(), Sync::Yes).await?;
            inner.commit.whole(cell).await;
            carry(inner, cell, freed);
        }
    }
    Ok(())
}

/// The same for many logs, step by step: what they wrote becomes durable together.
pub(crate) async fn drain_with_shared_sync(
    inner: &Rc<StoreInner>,
    cells: &[Rc<LogCell>],
    freed: u64,
    goal: Goal,
    again: &Again,
) -> Result<(), StorageError> {
    let mut pace = Pace::every(LOGS_STEP);
    let mut due = Vec::with_capacity(cells.len());
    for cell in cells {
        pace.step().await;
        if is_due(cell, goal, again) {
            due.push(Rc::clone(cell));
        }
    }
    let (written, mut result) = write_all(inner, due, goal.extent()).await;
    let (mut quiet, mut unfinished) = (Vec::new(), Vec::new());
    for cell in written {
        pace.step().await;
        inner.commit.whole(&cell).await;
        match next(inner, &cell, freed, again) {
            Next::Done => {}
            Next::WriteQuiet => quiet.push(cell),
            Next::WriteAgain => unfinished.push(cell),
        }
    }
    let (quiet, written) = write_all(inner, quiet, Extent::Everything).await;
    result = result.and(written);
    for cell in quiet {
        pace.step().await;
        forget_safe(&cell);
    }
    let (unfinished, written) = write_all(inner, unfinished, goal.extent()).await;
    for cell in unfinished {
        pace.step().await;
        inner.commit.whole(&cell).await;
        carry(inner, &cell, freed);
    }
    result.and(written)
}

/// Writes logs back, durably. Answers those of which all is as it should be.
///
/// The files of very many take seconds, and producers must not stand still for so long. So they are written in rounds; between these
/// what has grown large is written too, and heavy appends get their room in the ring round by round, half of what there is in all.
async fn write_all(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: Extent,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    let mut rounds = rounds(cells, extent).await;
    let count = rounds.len() as u64;
    if count == 1 {
        return write_round(inner, rounds.remove(0), extent).await;
    }
    let ration = inner.commit.ration();
    let (mut done, mut result) = (Vec::new(), Ok(()));
    for (round, cells) in (1..).zip(rounds) {
        ration.give(round, 2 * count);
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

/// The logs in parts, one at least, of which so many have something to write as one round takes.
async fn rounds(cells: Vec<Rc<LogCell>>, extent: Extent) -> Vec<Vec<Rc<LogCell>>> {
    if cells.len() <= LOGS_A_ROUND.count() {
        return vec![cells];
    }
    let (mut rounds, mut round, mut due) = (Vec::new(), Vec::new(), 0);
    let mut pace = Pace::every(LOGS_STEP);
    for cell in cells {
        pace.step().await;
        let is_due = files_due(&cell.core.borrow(), extent, 1) > 0;
        if is_due && due == LOGS_A_ROUND.count() {
            rounds.push(std::mem::take(&mut round));
            due = 0;
        }
        due += usize::from(is_due);
        round.push(cell);
    }
    rounds.push(round);
    rounds
}

/// Writes back the logs that take a notable part of the dirty budget, if that gets short.
async fn write_large(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let budget = inner.options.dirty_bytes;
    if inner.commit.dirty() <= budget / RELIEVE_TO_ONE_IN {
        return Ok(());
    }
    let (mut large, mut pace) = (Vec::new(), Pace::every(LOGS_STEP));
    for cell in listed(inner).await {
        pace.step().await;
        if cell.core.borrow().unhandled > budget / LARGE_LOG_ONE_IN {
            large.push(cell);
        }
    }
    let (written, result) = write_round(inner, large, Extent::Blocks).await;
    for cell in written {
        pace.step().await;
        forget_given_up(inner, &cell);
    }
    result
}

/// Writes logs back, durably, in one go: together if they are many. Answers as [`write_all`].
async fn write_round(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: Extent,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    if !are_many(inner, &cells, extent).await {
        return write_some(inner, cells, extent, None).await;
    }
    let shared_sync = Rc::new(SharedSync::default());
    let mut done = Vec::with_capacity(cells.len());
    let mut result = Ok(());
    let mut ahead = Some(prepare(inner, &shared_sync, cells.into_iter(), extent));
    while let Some(preparing) = ahead.take() {
        let (some, rest) = preparing.await;
        // While these are written, the files of the next are made.
        let goes_on = rest.len() > 0 && inner.go_on().is_ok();
        ahead = goes_on.then(|| prepare(inner, &shared_sync, rest, extent));
        let (written, outcome) = write_some(inner, some, extent, Some(&shared_sync)).await;
        done.extend(written);
        result = result.and(outcome);
    }
    match shared_sync.sync(inner).await {
        Ok(()) => (done, result),
        Err(error) => (Vec::new(), result.and(Err(error))),
    }
}

/// Logs whose files were made, and those still to come.
type Prepared = (Vec<Rc<LogCell>>, std::vec::IntoIter<Rc<LogCell>>);

/// Makes the files that the next logs need.
fn prepare(
    inner: &Rc<StoreInner>,
    shared_sync: &Rc<SharedSync>,
    mut cells: std::vec::IntoIter<Rc<LogCell>>,
    extent: Extent,
) -> Task<Prepared> {
    let (inner, shared_sync) = (Rc::clone(inner), Rc::clone(shared_sync));
    reactor::spawn(reactor::Priority::Background, "new-segments", async move {
        let some = shared_sync.new.prepare(&inner, &mut cells, extent, Sync::With(&shared_sync)).await;
        (some, cells)
    })
}

/// Writes logs back, a few at a time.
async fn write_some(
    inner: &Rc<StoreInner>,
    cells: Vec<Rc<LogCell>>,
    extent: Extent,
    shared_sync: Option<&Rc<SharedSync>>,
) -> (Vec<Rc<LogCell>>, Result<(), StorageError>) {
    let done = Rc::new(RefCell::new(Vec::with_capacity(cells.len())));
    let shared = (Rc::clone(inner), shared_sync.cloned(), Rc::clone(&done));
    let written = for_each(cells.into_iter(), move |cell| {
        let (inner, shared_sync, done) = shared.clone();
        async move {
            let sync = shared_sync.as_deref().map_or(Sync::Yes, Sync::With);
            write_back(&inner, &cell, extent, sync).await?;
            done.borrow_mut().push(cell);
            Ok(ControlFlow::Continue(()))
        }
    })
    .await;
    (done.take(), written)
}

/// Whether logs have so many files to write that these are made durable together.
pub(crate) async fn are_many(inner: &StoreInner, cells: &[Rc<LogCell>], extent: Extent) -> bool {
    if inner.file_system.is_none() {
        return false;
    }
    let mut left = inner.options.shared_sync_from.max(1);
    let mut pace = Pace::every(LOGS_STEP);
    for cell in cells {
        pace.step().await;
        left -= files_due(&cell.core.borrow(), extent, left);
        if left == 0 {
            return true;
        }
    }
    false
}

/// Whether a checkpoint writes a log back: all but those that a stop leaves in the ring.
fn is_due(cell: &LogCell, goal: Goal, again: &Again) -> bool {
    let files = |most| files_due(&cell.core.borrow(), goal.extent(), most);
    goal != Goal::Stop || again.may_write(files(again.written_left.get() + 1))
}

/// What is still to be done for a log that was written back.
enum Next {
    Done,
    /// All of it, for it is quiet.
    WriteQuiet,
    /// Once more, and then it is carried.
    WriteAgain,
}

/// Makes durable what was written back without a sync, and lets go of its memory.
///
/// # Errors
/// As [`write_back`].
pub(crate) async fn sync_written(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let mut pace = Pace::every(LOGS_STEP);
    let mut due = Vec::new();
    for cell in listed(inner).await {
        pace.step().await;
        if cell.core.borrow().waits_for_sync() {
            due.push(cell);
        }
    }
    let (written, result) = write_all(inner, due, Extent::Blocks).await;
    // Of those that failed it would be tried again and again, before others are written back.
    inner.commit.set_synced();
    for cell in written {
        pace.step().await;
        forget_given_up(inner, &cell);
    }
    result
}

/// Makes the files of segments that have ended, so that no checkpoint has to make very many.
///
/// # Errors
/// As [`write_back`].
pub(crate) async fn write_ended(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let mut pace = Pace::every(LOGS_STEP);
    let mut due = Vec::new();
    for cell in listed(inner).await {
        pace.step().await;
        let core = cell.core.borrow();
        if core.first_unfinished() + 1 < core.segments.len() {
            due.push(Rc::clone(&cell));
        }
    }
    let (written, result) = write_all(inner, due, Extent::Blocks).await;
    for cell in written {
        pace.step().await;
        forget_given_up(inner, &cell);
    }
    result
}

/// Copies of what files hold now.
fn forget_given_up(inner: &StoreInner, cell: &LogCell) {
    let mut core = cell.core.borrow_mut();
    let safe = core.unsafe_from();
    core.tail.forget_given_up(inner.commit.given_up(), safe);
}

/// Carries what is left of a log that was written back, unless that is to be written.
fn next(inner: &Rc<StoreInner>, cell: &Rc<LogCell>, freed: u64, again: &Again) -> Next {
    forget_given_up(inner, cell);
    // What was carried a moment ago is staged, and waits for a slow disk: it needs its room all the same.
    let enough = (4 * COMMIT_BYTES_MAX as u64).min(inner.commit.with_ring(ring::Ring::total) / 8);
    let tight = inner.commit.unclaimed() < enough;
    let quiet = {
        let core = cell.core.borrow();
        let needed = core.tail.needed(core.unsafe_from());
        if core.health != Health::Serving || needed.is_none_or(|needed| needed > freed) {
            return Next::Done;
        }
        tight || (core.carried && !again.may_carry(needed_bytes(&core)))
    };
    if quiet {
        return Next::WriteQuiet;
    }
    match carry(inner, cell, freed) {
        Carried::Done => Next::Done,
        // The next time it is a partial block: only one append can lie on both sides of `freed`.
        Carried::TooMuch => Next::WriteAgain,
    }
}

/// A quiet log's block leaves memory.
fn forget_safe(cell: &LogCell) {
    let mut core = cell.core.borrow_mut();
    let safe = core.unsafe_from();
    core.tail.forget_safe(safe);
}

/// What one checkpoint may carry forward once more. When very many logs fall quiet together, writing the block of each, in
/// a file and a folder of its own, would take so long that the ring fills up meanwhile; carrying them all for ever would
/// take the ring. So some are written at each checkpoint, and the rest is carried again, within a part of the ring.
pub(crate) struct Again {
    written_left: Cell<usize>,
    bytes_left: Cell<u64>,
}

impl Again {
    pub(crate) fn new(inner: &StoreInner) -> Again {
        let bytes = inner.commit.with_ring(ring::Ring::total) / CARRIED_AGAIN_ONE_IN;
        Again { written_left: Cell::new(QUIET_WRITTEN_MAX.count()), bytes_left: Cell::new(bytes) }
    }

    /// Whether so many more files may be written.
    fn may_write(&self, files: usize) -> bool {
        let left = self.written_left.get().checked_sub(files);
        self.written_left.set(left.unwrap_or(self.written_left.get()));
        left.is_some()
    }

    /// Whether the block of a log that was carried already is carried again; else it is written.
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

/// Bytes of a carried block in the ring, about.
fn needed_bytes(core: &LogCore) -> u64 {
    let from = core.unsafe_from();
    ENTRY_BYTES as u64 + core.end_at().position.saturating_sub(from.position).min(BLOCK)
}

/// Whether there is no more than a partial block to carry.
#[derive(PartialEq, Eq)]
enum Carried {
    Done,
    /// An append became whole on disk while blocks were written: it has further ones.
    TooMuch,
}

/// Stages the partial block of a log again, as far as commits up to `freed` hold it.
fn carry(inner: &Rc<StoreInner>, cell: &Rc<LogCell>, freed: u64) -> Carried {
    let mut core = cell.core.borrow_mut();
    // Behind a cut, bytes that it takes would come back. They keep their ring files until the next checkpoint.
    if core.cutting.is_some() {
        return Carried::Done;
    }
    let from = core.unsafe_from();
    let first = core.tail.index_of(from);
    // Pieces of an append that is not yet complete on disk keep their ring files until it is.
    let flushed = core.segment(from.segment).map_or(0, |segment| core.flushed_bytes(segment));
    // Carried blocks are newer than what follows them, so sequences do not ascend.
    let whole = |chunk: &&Chunk| chunk.at.segment == from.segment && chunk.end() <= flushed;
    let old = core.tail.from(first).take_while(whole).filter(|chunk| chunk.sequence <= freed);
    let Some(end) = old.last().map(Chunk::end) else { return Carried::Done };
    if end - from.position >= BLOCK {
        return Carried::TooMuch;
    }
    let bytes = Bytes::from(core.memory(from.segment, from.position, end).concat());
    assert!(bytes.len() as u64 == end - from.position);
    let entry = Entry {
        kind: EntryKind::Carry,
        log: cell.id,
        segment: from.segment,
        position: Position(from.position),
        offset: Offset::ZERO,
        total: 0,
        fragment_at: 0,
        epoch: LeaderEpoch::NONE,
        length: bytes.len() as u32,
    };
    core.carried = true;
    core.changed = true;
    // Staging may seal the open commit, which gives this log its slices.
    drop(core);
    let sequence = inner.commit.note(cell, &entry, &bytes);
    inner.counters.carried.add(1);
    cell.core.borrow_mut().tail.carried(from, end, bytes, sequence);
    Carried::Done
}
