//! Makes all files written by a checkpoint durable with one sync of their file system, instead of one sync
//! per file.
//!
//! For crash safety, it proceeds in this order:
//!
//! 1. Open the file system handle before the first write.
//! 2. Write all files.
//! 3. Sync the file system, which also covers new files and directories.
//! 4. Sync one of the files, which flushes the device cache.
//! 5. Advance each segment's `synced` position to where it was written.
//!
//! Logs keep accepting appends meanwhile, and that data waits for the next writeback. Nothing is updated for
//! logs that were deleted or went offline, or for segments that were removed.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions, YieldBudget};

use super::new_segments::NewSegments;
use crate::error::StorageError;
use crate::limits::LOGS_PER_STEP;
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCell};
use crate::options::StoreOptions;
use crate::shard_state::StoreInner;
use crate::types::SegmentId;

/// Opens the topics directory for syncing its file system. Returns `None` if the file system does not support
/// that, or if shared syncs are disabled.
pub(crate) async fn open(options: &StoreOptions) -> Result<Option<File>, StorageError> {
    let dir = options.topics_dir();
    let is_supported = reactor::fs::can_sync_file_system(&dir);
    if options.shared_sync_files_min == usize::MAX || !is_supported.map_err(StorageError::io("stat", &dir))? {
        return Ok(None);
    }
    let directory = File::open(&dir, &OpenOptions::new().read(true)).await;
    directory.map(Some).map_err(StorageError::io("open", dir))
}

/// A set of written segments that are synced together.
#[derive(Default)]
pub(crate) struct SharedSync {
    written: RefCell<Vec<WrittenSegment>>,
    /// The most recently written file.
    last: RefCell<Option<File>>,
    /// The files that were created in advance and have not been written yet.
    pub(crate) new_segments: NewSegments,
}

/// A segment whose file has been written up to position `to`.
pub(crate) struct WrittenSegment {
    pub(crate) cell: Rc<LogCell>,
    pub(crate) segment_id: SegmentId,
    pub(crate) to: u64,
    /// Whether the segment ends at `to` and its index files have been written.
    pub(crate) finalize: bool,
}

impl SharedSync {
    /// Adds a segment whose writes have completed.
    pub(crate) fn add(&self, written: WrittenSegment, file: File) {
        self.written.borrow_mut().push(written);
        *self.last.borrow_mut() = Some(file);
    }

    /// Syncs all added segments and advances their `synced` positions. On error, none of the data counts as
    /// durable.
    pub(crate) async fn sync(&self, inner: &StoreInner) -> Result<(), StorageError> {
        let written = self.written.take();
        let Some(last) = self.last.take() else { return Ok(()) };
        // The sync also covers the directory entries created so far.
        let dirs = inner.unsynced_dirs.take();
        let reported_errors = inner.file_errors_at_sync.get();
        let synced = sync_file_system(inner, &last).await;
        if let Err(error) = &synced {
            inner.unsynced_dirs.borrow_mut().extend(dirs);
            if reported_errors == Some(file_errors(inner)) {
                handle_sync_error(inner, error);
            } else {
                // The failure may come from before this process started, or from a log that is already offline.
                tracing::warn!(%error, "file system sync failed; rewriting and retrying once");
            }
            reset_unsynced_writes(inner).await;
            return synced;
        }
        let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
        for WrittenSegment { cell, segment_id, to, finalize } in written {
            yield_budget.step().await;
            let mut core = cell.core.borrow_mut();
            if core.health != Health::Serving {
                continue;
            }
            let Some(segment) = core.segment_mut(segment_id) else { continue };
            segment.on_synced(to, finalize);
            core.changed = true;
        }
        synced
    }
}

/// Runs `write`, and once more if its file system sync may have reported a failure from before this process started,
/// or one that has already taken its log offline. The data is rewritten, and the next sync reports only on the new
/// writes.
pub(crate) async fn retry_after_old_error<F: Future<Output = Result<(), StorageError>>>(
    inner: &StoreInner,
    write: impl Fn() -> F,
) -> Result<(), StorageError> {
    let file_errors = inner.file_errors_at_sync.get();
    let written = write().await;
    let may_be_old = inner.file_errors_at_sync.get() != file_errors && inner.commit.poisoned().is_none();
    if written.is_err() && may_be_old { write().await } else { written }
}

/// Marks all unsynced data to be written again.
///
/// A failure is reported only once, and may concern anything written since the last sync. That includes files
/// outside this set, whose blocks were written back to relieve memory pressure.
async fn reset_unsynced_writes(inner: &StoreInner) {
    for cell in crate::writeback::scheduling::dirty_logs(inner).await {
        {
            let mut core = cell.core.borrow_mut();
            let first_unfinalized = core.first_unfinalized();
            core.segments.range_mut(first_unfinalized..).for_each(Segment::reset_written);
        }
        reactor::yield_if_needed().await;
    }
}

async fn sync_file_system(inner: &StoreInner, last: &File) -> Result<(), StorageError> {
    let Some(directory) = &inner.file_system else {
        unreachable!("shared syncs require a file system handle")
    };
    let dir = inner.options.topics_dir();
    if !is_injected(InjectedBug::DurableBeforeFileSystemSync) {
        let errors = file_errors(inner);
        let synced = reactor::fs::sync_file_system(directory).await;
        let synced = synced.map_err(StorageError::io("sync the file system of", &dir));
        if !synced.as_ref().is_err_and(StorageError::is_resource_exhausted) {
            inner.file_errors_at_sync.set(Some(errors));
        }
        synced?;
    }
    // XFS does not flush the device cache in a file system sync if its log is clean, as it is after in-place
    // writes. Syncing a file always does, and the flush covers the whole device.
    if !is_injected(InjectedBug::NoDeviceFlush) {
        last.sync_data().await.map_err(StorageError::io("sync a segment in", dir))?;
    }
    inner.counters.shared_syncs.add(1);
    Ok(())
}

fn file_errors(inner: &StoreInner) -> u64 {
    inner.options.claims.file_errors.load(Ordering::Relaxed)
}

/// Handles a failed file system sync.
///
/// The error does not identify the file and is reported only once, so no single log can be taken offline and
/// no later sync proves anything. The commit log is therefore poisoned; it still holds all the data for the
/// next start. Lack of disk space or memory is temporary, and the data is simply written again.
fn handle_sync_error(inner: &StoreInner, error: &StorageError) {
    if error.is_no_space() {
        inner.set_disk_full(true);
    } else if !error.is_resource_exhausted() {
        inner.commit.poison(&format!("failed to sync segments: {error}"));
    }
}
