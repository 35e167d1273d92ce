//! From memory to segment files, in the background.
//!
//! Only bytes that are durable in the ring are written, in whole aligned blocks, past the page cache, large batches from
//! where they lie in memory (`write_gather`). What is left of the last block stays in memory (and in the ring) and is
//! written, padded with zeros, only when no more bytes can come into the same write: at roll, at shutdown, and for a
//! partition that has gone quiet. Writing that block again later, longer, is safe for its old bytes: both versions hold
//! them, sector by sector.
//!
//! Crash order: data → sync of the file, or of all files at once (`shared_sync`) → `safe` moves → a checkpoint says so. A finished segment also gets its exact
//! length and its index files, before `safe` reaches its end. New names are noted, and synced by the checkpoint.

pub(crate) mod drain;
pub(crate) mod new_segments;
pub(crate) mod salvage;
pub(crate) mod shared_sync;
pub(crate) mod turns;
pub(crate) mod write_gather;

use std::io::ErrorKind;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use reactor::fs::NewFile;
use reactor::planted::{Planted, planted};
use reactor::{File, OpenOptions};

use crate::error::StorageError;
use crate::limits::{
    BLOCK, GATHER_STEP_BYTES, SEGMENT_AHEAD_BYTES, SEGMENT_AHEAD_FROM_BYTES, SEGMENT_AHEAD_ONE_IN,
    SEGMENT_WRITE_BESIDE_LIGHT_BYTES, SEGMENT_WRITE_BYTES, WALK_BYTES,
};
use crate::log_state::segment::Segment;
use crate::log_state::tail::Place;
use crate::log_state::{Health, LogCell, LogCore};
use crate::options::Direct;
use crate::segments::index_file;
use crate::shard_state::StoreInner;
use crate::shard_state::cold_segments::segment_path;
use crate::types::SegmentId;
use new_segments::NewSegments;
use shared_sync::{SharedSync, Written};
use write_gather::{Gather, Lying, WriteSource};

/// How far writeback goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extent {
    /// Whole blocks.
    Blocks,
    /// Also the partial last block, padded.
    Everything,
}

/// Whether what was written is made durable.
#[derive(Clone, Copy)]
pub(crate) enum Sync<'a> {
    Yes,
    /// By the caller, with others.
    With(&'a SharedSync),
    /// By a checkpoint, one day.
    No(&'a NewSegments),
}

impl Sync<'_> {
    fn is_wanted(self) -> bool {
        !matches!(self, Sync::No(_))
    }

    /// Files that were made before.
    fn made(&self) -> Option<&NewSegments> {
        match self {
            Sync::Yes => None,
            Sync::With(shared_sync) => Some(&shared_sync.new),
            Sync::No(new) => Some(new),
        }
    }
}

/// One segment's work.
#[derive(Clone, Copy, Debug)]
struct Job {
    segment_id: SegmentId,
    /// First byte to write; a block boundary.
    from: u64,
    /// First byte not to write.
    to: u64,
    /// Rolled and wholly durable: exact length, index files.
    finish: bool,
    is_new: bool,
    allocated: u64,
    ahead: bool,
}

/// Writes back what one log has. Holds the store's maintenance turn.
///
/// # Errors
/// [`StorageError::Gone`] when the store is being closed: what was not written stays in the ring.
pub(crate) async fn write_back(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    extent: Extent,
    sync: Sync<'_>,
) -> Result<(), StorageError> {
    // Before the files of thousands of new logs take the room: each is blocks, however few its bytes are.
    if inner.reserves_are_due() {
        Box::pin(inner.keep_reserves()).await;
    }
    let mut after: Option<SegmentId> = None;
    let due = {
        let core = cell.core.borrow();
        core.unhandled.saturating_sub(core.unflushed_bytes())
    };
    loop {
        inner.go_on()?;
        let (job, dir) = {
            let core = cell.core.borrow();
            if core.health != Health::Serving {
                break;
            }
            match next_job(&core, after, extent, sync) {
                Some(job) => (job, inner.log_dir(cell.id, &core.name)),
                None => break,
            }
        };
        if let Err(error) = run(inner, cell, &dir, job, sync).await {
            return failed(inner, cell, error).await;
        }
        // One that was shortened meanwhile has other work.
        if is_there(cell, job.segment_id, job.to) {
            after = Some(job.segment_id);
        }
    }
    if cell.core.borrow().health != Health::Serving {
        return salvage::finish(inner, cell).await;
    }
    let mut core = cell.core.borrow_mut();
    // What has come meanwhile has its turn later; some may have been deleted.
    let handled = due.min(core.unhandled.saturating_sub(core.unflushed_bytes()));
    core.unhandled -= handled;
    drop(core);
    if !sync.is_wanted() {
        inner.commit.note_unsynced(handled);
    }
    inner.commit.handled(handled);
    Ok(())
}

/// No space is a state of the store, too few descriptors or too little memory one of the process; any other failure
/// takes the partition offline, which is handled then.
async fn failed(inner: &Rc<StoreInner>, cell: &Rc<LogCell>, error: StorageError) -> Result<(), StorageError> {
    if error.is_no_space() {
        inner.note_full(true);
        return Err(error);
    }
    if error.is_shortage() {
        return Err(error);
    }
    salvage::take_offline(inner, cell, &error).await
}

/// Files that writeback with a sync would write or sync, up to a count.
pub(crate) fn files_due(core: &LogCore, extent: Extent, most: usize) -> usize {
    if core.health != Health::Serving {
        return 0;
    }
    let mut after = None;
    for count in 0..most {
        match next_job(core, after, extent, Sync::Yes) {
            Some(job) => after = Some(job.segment_id),
            None => return count,
        }
    }
    most
}

/// The first file that writeback would make for a log.
pub(crate) fn new_segment(
    inner: &StoreInner,
    cell: &LogCell,
    extent: Extent,
    sync: Sync<'_>,
) -> Option<(SegmentId, NewFile)> {
    let core = cell.core.borrow();
    if core.health != Health::Serving {
        return None;
    }
    let mut after = None;
    loop {
        let job = next_job(&core, after, extent, sync)?;
        if job.is_new {
            let path = segment_path(&inner.log_dir(cell.id, &core.name), job.segment_id, "log");
            return Some((job.segment_id, NewFile { path, options: open_options(inner, &job) }));
        }
        after = Some(job.segment_id);
    }
}

/// The first segment after `after` that has something to write or sync.
fn next_job(core: &LogCore, after: Option<SegmentId>, extent: Extent, sync: Sync<'_>) -> Option<Job> {
    let active = core.active().id;
    let behind = after.map_or(0, |after| core.segments.partition_point(|segment| segment.id <= after));
    for segment in core.segments.range(behind.max(core.first_unfinished())..) {
        let is_done = if segment.id == active { segment.is_safe() } else { segment.is_finished() };
        if is_done {
            continue;
        }
        let flushed = core.flushed_bytes(segment);
        assert!(
            segment.written.max(segment.safe) <= flushed,
            "a file has what the ring has not made durable"
        );
        let finish = segment.id != active && flushed == segment.bytes && sync.is_wanted();
        let to = if finish || extent == Extent::Everything { flushed } else { flushed / BLOCK * BLOCK };
        let writes = to > segment.written.max(segment.safe);
        let syncs = sync.is_wanted() && segment.written > segment.safe;
        if writes || syncs || finish {
            return Some(Job {
                segment_id: segment.id,
                from: if segment.is_safe() { to } else { segment.written },
                to: to.max(segment.written),
                finish,
                is_new: segment.written == 0 && segment.safe == 0 && segment.allocated == 0,
                allocated: segment.allocated,
                ahead: segment.id == active && core.config.segment_bytes > 2 * SEGMENT_AHEAD_BYTES,
            });
        }
    }
    None
}

async fn run(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    dir: &Path,
    job: Job,
    sync: Sync<'_>,
) -> Result<(), StorageError> {
    let path = segment_path(dir, job.segment_id, "log");
    let file = open(inner, cell, dir, &path, job, sync).await?;
    allocate(inner, cell, &file, &job).await;
    if write_blocks(inner, cell, &file, &path, job).await?.is_break() {
        return Ok(());
    }
    if job.finish {
        file.set_len(job.to).await.map_err(StorageError::io("set the length of", &path))?;
        write_indexes(inner, cell, dir, job.segment_id, sync).await?;
    }
    match sync {
        Sync::No(_) => return Ok(()),
        Sync::With(shared_sync) => {
            let Job { segment_id, to, finish, .. } = job;
            shared_sync.add(Written { cell: Rc::clone(cell), segment_id, to, finish }, file);
            return Ok(());
        }
        Sync::Yes => {}
    }
    let synced = if planted(Planted::CheckpointBeforeData) { Ok(()) } else { file.sync_data().await };
    let mut core = cell.core.borrow_mut();
    let Some(segment) = core.segment_mut(job.segment_id) else { return Ok(()) };
    if let Err(error) = synced {
        // Its pages count as written now: another sync would say that all is well.
        if !planted(Planted::SyncedAgain) {
            segment.write_again();
        }
        return Err(StorageError::io("sync", path)(error));
    }
    segment.note_synced(job.to, job.finish);
    core.changed = true;
    Ok(())
}

/// Opens a segment's file; a new one is made, unless it was already.
async fn open(
    inner: &StoreInner,
    cell: &LogCell,
    dir: &Path,
    path: &Path,
    job: Job,
    sync: Sync<'_>,
) -> Result<File, StorageError> {
    let made = sync.made().filter(|_| job.is_new).and_then(|new| new.take(cell.id, job.segment_id));
    if job.is_new {
        // A name that is noted is of a folder that is there.
        if made.is_none() && !inner.unsynced_dirs.borrow().contains(dir.as_os_str()) {
            reactor::fs::create_dir_all(dir).await.map_err(StorageError::io("make folder", dir))?;
        }
        let mut unsynced = inner.unsynced_dirs.borrow_mut();
        unsynced.insert(dir.into());
        unsynced.insert(inner.options.topics_dir().into());
    }
    let file = match made {
        Some(file) if inner.options.direct == Direct::Required => return Ok(file),
        // It may have been there, from a first attempt.
        Some(file) => file,
        None => {
            let file = File::open(path, &open_options(inner, &job)).await;
            if job.is_new {
                inner.note_made_for(cell.id);
            }
            file.map_err(StorageError::io("open", path))?
        }
    };
    let safe = cell.core.borrow().segment(job.segment_id).map(|segment| segment.safe);
    let Some(safe) = safe else { return Ok(file) };
    let length = length_with(&file, path, safe).await?;
    if inner.options.direct == Direct::Off && job.from <= safe {
        cut_unsynced(&file, path, safe..length).await?;
    }
    Ok(file)
}

fn open_options(inner: &StoreInner, job: &Job) -> OpenOptions {
    let direct = inner.options.direct == Direct::Required;
    OpenOptions::new().read(true).write(true).create(job.is_new).direct(direct)
}

/// The length of a file. One that is shorter than what was synced into it has lost records.
pub(crate) async fn length_with(file: &File, path: &Path, safe: u64) -> Result<u64, StorageError> {
    let length = file.size().await.map_err(StorageError::io("look at", path))?;
    if length < safe {
        return Err(StorageError::corrupt(
            path,
            format!("it has {length} bytes, of which {safe} were synced"),
        ));
    }
    Ok(length)
}

/// Takes the blocks of its unsynced end from a file, before they are written through the page cache once more. A sync of them may
/// have failed, in this life or in the one before: then ext4 (Linux 6.18) syncs what is written there with success, and has zeros after
/// a power cut.
pub(crate) async fn cut_unsynced(file: &File, path: &Path, unsynced: Range<u64>) -> Result<(), StorageError> {
    let end = unsynced.start.next_multiple_of(BLOCK);
    if end >= unsynced.end || planted(Planted::FailedBlocksKept) {
        return Ok(());
    }
    file.set_len(end).await.map_err(StorageError::io("set the length of", path))
}

/// Reserves space ahead where much is written and there is much, best effort. No more than a part of what the segment has: nothing
/// may follow, and the space stays until it ends.
async fn allocate(inner: &StoreInner, cell: &Rc<LogCell>, file: &File, job: &Job) {
    let wanted = job.ahead && (job.to - job.from >= SEGMENT_AHEAD_FROM_BYTES || job.allocated > 0);
    // The page cache gathers writes by itself, and there an unsynced end is cut off.
    if !wanted || job.to <= job.allocated || inner.options.direct == Direct::Off {
        return;
    }
    let end = (job.to + SEGMENT_AHEAD_BYTES.min(job.to / SEGMENT_AHEAD_ONE_IN)).next_multiple_of(BLOCK);
    if !inner.has_space_for(&inner.options.topics_dir(), end - job.from + inner.commit.dirty()) {
        return;
    }
    if file.allocate(job.from, end - job.from).await.is_ok()
        && let Some(segment) = cell.core.borrow_mut().segment_mut(job.segment_id)
    {
        segment.allocated = end;
    }
}

/// Breaks off when the bytes have left the log.
async fn write_blocks(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    file: &File,
    path: &PathBuf,
    job: Job,
) -> Result<ControlFlow<()>, StorageError> {
    let mut from = job.from;
    while from < job.to {
        assert!(from.is_multiple_of(BLOCK), "a write begins inside a block, at {from}");
        let light = inner.options.commit_marks.are_light(reactor::now());
        let most = if light { SEGMENT_WRITE_BESIDE_LIGHT_BYTES } else { SEGMENT_WRITE_BYTES };
        let to = job.to.min(from + most as u64);
        let block = match start_in_file(cell, job.segment_id, from) {
            Some(length) => read_start(file, path, from, length).await?,
            None => Bytes::new(),
        };
        let (buffer, in_place) = (reactor::fixed_buffer().await, inner.writes_in_place.get());
        let to_fill = Gather::new(buffer, from, in_place);
        let Some(source) = gather(to_fill, cell, job.segment_id, from..to, &block).await else {
            // The segment went, or its bytes did: the log was deleted or cut, or its start moved.
            return if is_there(cell, job.segment_id, to) {
                Err(StorageError::corrupt(path, format!("bytes at {from} are not in memory")))
            } else {
                Ok(ControlFlow::Break(()))
            };
        };
        let length = (to - from).next_multiple_of(BLOCK);
        let written = match source.bytes {
            Lying::Contiguous(bytes) => file.write_at(bytes, from).await,
            Lying::Parts(parts) => match file.write_parts_at(parts, from).await {
                // A device with larger sectors: from now on everything is copied.
                Err(error) if error.kind() == ErrorKind::InvalidInput => {
                    inner.writes_in_place.set(false);
                    continue;
                }
                written => written,
            },
        };
        written.map_err(StorageError::io("write", path))?;
        let counters = &inner.counters;
        counters.writeback_writes.add(1);
        counters.writeback_bytes.add(length);
        counters.writeback_copied_bytes.add(source.copied);
        inner.look_at_space_again()?;
        if let Some(segment) = cell.core.borrow_mut().segment_mut(job.segment_id) {
            segment.advance_written(to / BLOCK * BLOCK);
        }
        from = to;
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Whether a log that serves has the bytes of a segment up to `to`.
fn is_there(cell: &LogCell, segment_id: SegmentId, to: u64) -> bool {
    let core = cell.core.borrow();
    core.health == Health::Serving && core.has_bytes(Place { segment: segment_id, position: to })
}

/// Bytes of the block at `from` that only the file may have: it was written padded before.
fn start_in_file(cell: &LogCell, segment_id: SegmentId, from: u64) -> Option<usize> {
    let core = cell.core.borrow();
    let segment: &Segment = core.segment(segment_id)?;
    (segment.written == from && segment.safe > from).then(|| (segment.safe - from) as usize)
}

async fn read_start(file: &File, path: &Path, from: u64, length: usize) -> Result<Bytes, StorageError> {
    let (read, block) = file.read_at(reactor::aligned(BLOCK as usize), BLOCK as usize, from).await;
    let read = read.map_err(StorageError::io("read", path))?;
    if read < length {
        return Err(StorageError::corrupt(path, format!("the block at {from} has {read} of {length} bytes")));
    }
    Ok(block.freeze().slice(..length))
}

/// A range for one write, padded with zeros; `None` when memory does not have all of it. Takes turns with others: of small
/// batches there are thousands in one.
async fn gather(
    mut gather: Gather,
    cell: &LogCell,
    segment_id: SegmentId,
    range: Range<u64>,
    start: &Bytes,
) -> Option<WriteSource> {
    let length = (range.end - range.start) as usize;
    gather.add(&start.slice(..start.len().min(length)));
    let parts = cell.core.borrow().memory(segment_id, gather.at(), range.end);
    let mut step_end = gather.at() + GATHER_STEP_BYTES;
    for part in &parts {
        gather.add(part);
        if gather.at() >= step_end && reactor::should_yield() {
            reactor::yield_now().await;
            step_end = gather.at() + GATHER_STEP_BYTES;
        }
    }
    (gather.at() == range.end).then(|| gather.finish())
}

/// Writes the index files of a segment that is complete, and syncs them unless that is done with others.
async fn write_indexes(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    dir: &Path,
    segment_id: SegmentId,
    sync: Sync<'_>,
) -> Result<(), StorageError> {
    let (offsets, times, are_lost) = {
        let core = cell.core.borrow();
        let Some(segment) = core.segment(segment_id) else { return Ok(()) };
        let indexes = segment.indexes.as_ref();
        let (offsets, times) =
            indexes.map(|indexes| (indexes.offsets.clone(), indexes.times.clone())).unwrap_or_default();
        let next = core.segments.get(core.segments.partition_point(|other| other.id <= segment_id));
        let was_cut = next.is_some_and(|next| next.id.generation != segment_id.generation);
        let are_lost = was_cut && offsets.entries().is_empty() && segment.bytes > WALK_BYTES as u64;
        (offsets, times, are_lost)
    };
    // The cut was replayed, and replay reads no indexes. Without files its first reader makes them again.
    let files = if are_lost {
        index_file::remove(dir, segment_id).await.map(|()| Vec::new())?
    } else {
        index_file::write(dir, segment_id, &offsets, &times).await?
    };
    if !matches!(sync, Sync::With(_)) {
        index_file::sync(dir, segment_id, files).await?;
    }
    inner.unsynced_dirs.borrow_mut().insert(dir.into());
    Ok(())
}
