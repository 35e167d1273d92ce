//! Files that one checkpoint has written and makes durable together: one sync of their file system instead of one of each.
//!
//! Crash order: the file system is held open from before the first write → all files are written → the file system is
//! synced → one of the files is synced, which flushes the device → `safe` moves, of every file to where the file was written. The
//! names of new files and folders need no sync of their own then.
//!
//! Meanwhile logs go on: what they get is beyond what was written here and waits for the next time. A log that was
//! deleted or has failed, and a segment that is no more, keep what they had: nothing is said of them.

use std::cell::RefCell;
use std::rc::Rc;

use reactor::planted::{Planted, planted};
use reactor::{File, OpenOptions, Pace};

use super::new_segments::NewSegments;
use crate::error::StorageError;
use crate::limits::LOGS_STEP;
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCell};
use crate::options::StoreOptions;
use crate::shard_state::StoreInner;
use crate::types::SegmentId;

/// Opens the folder of segments, to sync its file system. `None`: this file system cannot be synced so, or never shall be.
pub(crate) async fn open(options: &StoreOptions) -> Result<Option<File>, StorageError> {
    let dir = options.topics_dir();
    let can = reactor::fs::can_sync_file_system(&dir);
    if options.shared_sync_from == usize::MAX || !can.map_err(StorageError::io("look at", &dir))? {
        return Ok(None);
    }
    let folder = File::open(&dir, &OpenOptions::new().read(true)).await;
    folder.map(Some).map_err(StorageError::io("open", dir))
}

/// What is to become durable together.
#[derive(Default)]
pub(crate) struct SharedSync {
    written: RefCell<Vec<Written>>,
    /// The file that was written last.
    last: RefCell<Option<File>>,
    /// Files that are not yet written.
    pub(crate) new: NewSegments,
}

/// A segment whose file has everything up to a position.
pub(crate) struct Written {
    pub(crate) cell: Rc<LogCell>,
    pub(crate) segment_id: SegmentId,
    pub(crate) to: u64,
    /// The segment has ended there, and its index files are written.
    pub(crate) finish: bool,
}

impl SharedSync {
    /// Adds a segment: its writes have completed.
    pub(crate) fn add(&self, written: Written, file: File) {
        self.written.borrow_mut().push(written);
        *self.last.borrow_mut() = Some(file);
    }

    /// Makes everything added durable, and moves `safe`. On an error nothing of it is believed.
    pub(crate) async fn sync(&self, inner: &StoreInner) -> Result<(), StorageError> {
        let written = self.written.take();
        let Some(last) = self.last.take() else { return Ok(()) };
        // Names that were made before become durable with everything else.
        let names = inner.unsynced_dirs.take();
        let is_first = !inner.heard_of_file_system.get();
        let synced = sync_file_system(inner, &last).await;
        if let Err(error) = &synced {
            inner.unsynced_dirs.borrow_mut().extend(names);
            if is_first {
                // It may be of an earlier life, or of another program.
                tracing::warn!(%error, "all is written and synced once more");
            } else {
                failed(inner, error);
            }
            write_again(inner).await;
            return synced;
        }
        let mut pace = Pace::every(LOGS_STEP);
        for Written { cell, segment_id, to, finish } in written {
            pace.step().await;
            let mut core = cell.core.borrow_mut();
            if core.health != Health::Serving {
                continue;
            }
            let Some(segment) = core.segment_mut(segment_id) else { continue };
            segment.note_synced(to, finish);
            core.changed = true;
        }
        synced
    }
}

/// What failed is told once, and may be anything that was written since the last sync: also files that were not added here, because only
/// whole blocks of them were written to relieve memory.
async fn write_again(inner: &StoreInner) {
    for cell in crate::writeback::turns::listed(inner).await {
        {
            let mut core = cell.core.borrow_mut();
            let unfinished = core.first_unfinished();
            core.segments.range_mut(unfinished..).for_each(Segment::write_again);
        }
        reactor::give_way().await;
    }
}

async fn sync_file_system(inner: &StoreInner, last: &File) -> Result<(), StorageError> {
    let Some(folder) = &inner.file_system else {
        unreachable!("files are put together only where it is there")
    };
    let dir = inner.options.topics_dir();
    if !planted(Planted::SafeBeforeFileSystemSync) {
        let synced = reactor::fs::sync_file_system(folder).await;
        let synced = synced.map_err(StorageError::io("sync the file system of", &dir));
        if !synced.as_ref().is_err_and(StorageError::is_shortage) {
            inner.heard_of_file_system.set(true);
        }
        synced?;
    }
    // XFS does not flush the device's cache in a sync of everything when its log is clean, as after writes in place. A sync of a
    // file always does, and a flush is of the whole device.
    if !planted(Planted::NoFlushOfDevice) {
        last.sync_data().await.map_err(StorageError::io("sync a segment in", dir))?;
    }
    inner.counters.shared_syncs.add(1);
    Ok(())
}

/// Which file has failed is not said, and said once only: no log can be taken offline for it, and no later sync would be proof.
/// So the shard takes nothing any more, as after a failed sync of the commit log, which has all of it for the next start.
/// No space and too little memory are states, which end: what was written is written once more.
fn failed(inner: &StoreInner, error: &StorageError) {
    if error.is_no_space() {
        inner.note_full(true);
    } else if !error.is_shortage() {
        inner.commit.poison(&format!("segments are not durable: {error}"));
    }
}
