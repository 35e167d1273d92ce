//! The state shared by all parts of a shard's storage.
//!
//! Writeback, checkpoints, reads and recovery work on this state or on the [handle] of one log. They
//! do not depend on the public API built on top of them, which is [`Store`](crate::Store) and the operations
//! of [`Log`](crate::Log).

pub(crate) mod checkpoint_progress;
pub(crate) mod cleaner;
pub(crate) mod cold_segments;
pub(crate) mod handle;
pub(crate) mod handovers;
mod holes;
pub(crate) mod memory_logs;
pub(crate) mod metrics;
pub(crate) mod read_ahead;
mod reader_positions;
pub(crate) mod removals;
pub(crate) mod rolled_segments;
pub(crate) mod scrubber;
pub(crate) mod space;
pub(crate) mod unlinked;
pub(crate) mod validation;
pub(crate) mod watch_sweep;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use reactor::resource::FairSemaphore;
use reactor::sync::{Notify, Semaphore};
use reactor::{File, Instant, SyncMethod, Task};

use crate::checkpoint::{CheckpointSlots, RingSummary};
use crate::commit_log::CommitLog;
use crate::data_dir::age_clock::AgeClock;
use crate::dir_listing::Orphans;
use crate::error::StorageError;
use crate::limits::{DELETE_DELAY_MS_MAX, DIR_NAME_PREFIX_BYTES_MAX};
use crate::log_state::index_budget::IndexBudget;
use crate::log_state::{DirtyListState, Health, LogCell};
use crate::options::{LogConfig, StoreOptions};
use crate::producer_state::ProducerBudget;
use crate::types::LogId;
use checkpoint_progress::CheckpointProgress;
use cleaner::Cleaner;
use cold_segments::ColdSegments;
use handovers::Handovers;
use memory_logs::MemoryLogs;
use metrics::Counters;
use removals::Removals;
use rolled_segments::RolledSegments;
use scrubber::Scrubber;
use space::Space;
use unlinked::UnlinkedFiles;
use watch_sweep::WatchSweep;

/// The state shared by a store's handles, logs and background tasks.
pub(crate) struct StoreInner {
    pub(crate) options: StoreOptions,
    pub(crate) commit: CommitLog,
    pub(crate) probe: SyncProbe,
    pub(crate) logs: RefCell<BTreeMap<LogId, Rc<LogCell>>>,
    /// The memory budget for producer state.
    pub(crate) budget: Rc<ProducerBudget>,
    pub(crate) index_memory: Rc<IndexBudget>,
    pub(crate) memory_logs: MemoryLogs,
    pub(crate) removals: Removals,
    /// The dirty list: the logs that have changed since the last checkpoint or have unsynced data.
    pub(crate) dirty_logs: RefCell<Vec<Rc<LogCell>>>,
    /// The logs that have a directory but were unknown to recovery.
    pub(crate) orphans: Orphans,
    /// The most recently used log configuration, kept for deduplication.
    pub(crate) last_config: RefCell<Rc<LogConfig>>,
    pub(crate) handovers: Handovers,
    /// Deleted or released logs that are still in the last checkpoint.
    pub(crate) removed: RefCell<Vec<LogId>>,
    /// Deleted logs whose directory concurrent writeback may have recreated.
    pub(crate) recreated_dirs: RefCell<BTreeSet<LogId>>,
    pub(crate) slots: RefCell<CheckpointSlots>,
    pub(crate) checkpoint_progress: CheckpointProgress,
    pub(crate) cold: ColdSegments,
    pub(crate) cleaner: Cleaner,
    pub(crate) scrubber: Scrubber,
    pub(crate) unlinked: UnlinkedFiles,
    pub(crate) watch_sweep: WatchSweep,
    /// Limits the reads that validate segment data.
    pub(crate) cold_reads: Rc<FairSemaphore>,
    /// Whether the disk was taken offline, after which reads do not wait for it.
    pub(crate) is_disk_offline: Cell<bool>,
    /// Notified when `is_disk_offline` is set.
    pub(crate) disk_went_offline: Notify,
    /// Limits the timestamp searches that have done little work so far.
    pub(crate) short_searches: Rc<FairSemaphore>,
    /// Allows one long timestamp search at a time.
    pub(crate) long_searches: Rc<FairSemaphore>,
    /// See [`Store::large_decompression`](crate::Store::large_decompression).
    pub(crate) large_decompression: Rc<FairSemaphore>,
    /// Wakes the maintenance task.
    pub(crate) pressure: Rc<Notify>,
    /// Wakes sleeping tasks when the store is closed.
    pub(crate) closing: Notify,
    /// Notified when any log's truncation finishes.
    pub(crate) truncation_done: Notify,
    /// The background tasks, which are awaited when the store is closed.
    pub(crate) tasks: RefCell<Vec<Task<()>>>,
    /// The maintenance lock, which serializes writeback, checkpoints and deletion.
    pub(crate) maintenance: Semaphore,
    /// Held while checkpoint files are preallocated or written, so that zeros never overwrite a frame. The maintenance
    /// lock does not suffice: a canceled checkpoint releases it while its writeback tasks, which preallocate, still run.
    pub(crate) checkpoint_files: Semaphore,
    /// The number of iterations of the maintenance loop, which runs at least once a second when it is idle.
    pub(crate) maintenance_rounds: Cell<u64>,
    /// Whether the last of those iterations failed.
    pub(crate) maintenance_failed: Cell<bool>,
    pub(crate) counters: Counters,
    /// The ring state that checkpoints record. Only `reclaimed` changes.
    pub(crate) summary: Cell<RingSummary>,
    /// The directories with unsynced entries. They are stored as strings because comparing paths by component
    /// is slower.
    pub(crate) unsynced_dirs: RefCell<BTreeSet<OsString>>,
    pub(crate) rolled: RolledSegments,
    pub(crate) space: Space,
    /// The clock used for retention and expiry.
    pub(crate) age_clock: AgeClock,
    /// The deadline for unlinking segments that are pending deletion, if there are any.
    pub(crate) unlink_at: Cell<Option<Instant>>,
    /// Whether a close is waiting for the maintenance lock. Long file operations then stop early.
    pub(crate) close_requested: Cell<bool>,
    /// The topics directory, held open for syncing its file system, or `None` if that would not sync every
    /// file.
    pub(crate) file_system: Option<File>,
    /// The disk's count of file errors when the latest file system sync started, or `None` before the first one.
    /// Later syncs report only failures that occurred after it.
    pub(crate) file_errors_at_sync: Cell<Option<u64>>,
    /// Whether the device is believed to accept direct writes that are aligned only to
    /// [`SECTOR`](crate::limits::SECTOR).
    pub(crate) zero_copy_writes: Cell<bool>,
    pub(crate) closed: Cell<bool>,
}

/// The sync method chosen for commits, and its latency at startup.
#[derive(Clone, Copy, Debug)]
pub struct SyncProbe {
    /// The method in use.
    pub method: SyncMethod,
    /// The median latency of a 4 KiB commit with this method, measured at startup.
    pub latency: Duration,
}

impl StoreInner {
    /// Records that a log's directory was created, so that it is removed again if the log has been deleted in
    /// the meantime.
    pub(crate) fn on_dir_created(&self, log: LogId) {
        if !self.logs.borrow().contains_key(&log) {
            self.recreated_dirs.borrow_mut().insert(log);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Caps the segment size for this disk, and returns a shared configuration. Logs configured consecutively
    /// with equal settings share one allocation.
    pub(crate) fn intern_config(&self, mut config: LogConfig) -> Rc<LogConfig> {
        config.segment_bytes = config.segment_bytes.min(self.space.segment_bytes_max());
        let mut last = self.last_config.borrow_mut();
        if **last != config {
            *last = Rc::new(config);
        }
        Rc::clone(&last)
    }

    /// Adds a log to the dirty list, so that the next checkpoint visits it. A memory log is never added.
    pub(crate) fn mark_dirty(&self, cell: &Rc<LogCell>) {
        let mut core = cell.core.borrow_mut();
        if core.is_in_memory {
            return;
        }
        let before = std::mem::replace(&mut core.dirty_list_state, DirtyListState::Listed);
        if before == DirtyListState::Listed {
            return;
        }
        self.dirty_logs.borrow_mut().push(Rc::clone(cell));
        if core.health == Health::Gone {
            return;
        }
        self.options.claims.add_dirty_log();
        if before == DirtyListState::NeverListed {
            self.space.add_log(&core.name);
            drop(core);
            self.claim_reserves();
        }
    }

    /// Schedules a checkpoint to unlink a log's segments that are pending deletion, if it has any.
    pub(crate) fn schedule_deletion(&self, cell: &Rc<LogCell>) {
        let nothing_pending = {
            let core = cell.core.borrow();
            core.pending_deletion.is_empty() || core.health == Health::Gone
        };
        if nothing_pending {
            return;
        }
        self.mark_dirty(cell);
        if self.unlink_at.get().is_none() {
            self.unlink_at.set(Some(reactor::now() + Duration::from_millis(DELETE_DELAY_MS_MAX.get())));
        }
    }

    /// Lets an operation on many files stop early. Call it between files.
    ///
    /// # Errors
    /// [`StorageError::Gone`] if the store is closing. The final checkpoint or the next start does the
    /// remaining work.
    pub(crate) fn check_not_closing(&self) -> Result<(), StorageError> {
        if self.close_requested.get() { Err(StorageError::Gone) } else { Ok(()) }
    }

    /// Returns the directory of a log's segments.
    pub(crate) fn log_dir(&self, id: LogId, name: &str) -> PathBuf {
        log_dir(&self.options, id, name)
    }
}

/// Returns the directory of a log's segments.
///
/// The log id in the name distinguishes a recreated topic from the deleted one. The longest Kafka topic names
/// are truncated to leave space for it, which is safe because the id alone is unique.
pub(crate) fn log_dir(options: &StoreOptions, id: LogId, name: &str) -> PathBuf {
    let boundaries = name
        .char_indices()
        .map(|(at, char)| at + char.len_utf8())
        .take_while(|end| *end <= DIR_NAME_PREFIX_BYTES_MAX);
    options.topics_dir().join(format!("{}-{:016x}", &name[..boundaries.last().unwrap_or(0)], id.0))
}
