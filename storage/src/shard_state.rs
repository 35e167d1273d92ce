//! What all of a shard's storage shares: the state, without what is done with it.
//!
//! Writeback, checkpoints, readers and recovery are given this, or a [handle](handle) of one log, and know nothing of the public faces
//! above them, [`Store`](crate::Store) and the operations of a [`Log`](crate::Log).

pub(crate) mod cleaner;
pub(crate) mod cold_segments;
pub(crate) mod ended_segments;
pub(crate) mod ended_watches;
pub(crate) mod handle;
pub(crate) mod metrics;
pub(crate) mod recorded;
pub(crate) mod space;
pub(crate) mod unlinked;

use crate::checkpoint::{Slots, Summary};
use crate::commit_log::CommitLog;
use crate::data_dir::age_clock::AgeClock;
use crate::error::StorageError;
use crate::fair_turns::FairTurns;
use crate::limits::{DOOMED_KEPT_MS_MAX, FOLDER_NAME_KEPT};
use crate::log_state::index_budget::IndexBudget;
use crate::log_state::{Health, Listed, LogCell};
use crate::options::{LogConfig, StoreOptions};
use crate::producer_state::ProducerBudget;
use crate::types::LogId;
use cleaner::Cleaner;
use cold_segments::ColdSegments;
use ended_segments::EndedSegments;
use ended_watches::Sweeps;
use metrics::Counters;
use reactor::sync::{Notify, Semaphore};
use reactor::{File, Instant, SyncMethod, Task};
use recorded::Recorded;
use space::Space;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use unlinked::Unlinked;

/// What the store's handles, its logs and its tasks share.
pub(crate) struct StoreInner {
    pub(crate) options: StoreOptions,
    pub(crate) commit: CommitLog,
    pub(crate) probe: SyncProbe,
    pub(crate) logs: RefCell<BTreeMap<LogId, Rc<LogCell>>>,
    pub(crate) budget: Rc<ProducerBudget>,
    pub(crate) index_memory: Rc<IndexBudget>,
    /// Logs that a checkpoint must look at: changed, or with bytes that no segment holds safely.
    pub(crate) listed: RefCell<Vec<Rc<LogCell>>>,
    /// Logs with a folder that recovery knew nothing of.
    pub(crate) orphans: BTreeSet<LogId>,
    /// Settings of the log that was made or set last.
    pub(crate) last_config: RefCell<Rc<LogConfig>>,
    /// Deleted logs that the last checkpoint still names.
    pub(crate) removed: RefCell<Vec<LogId>>,
    /// Deleted logs that may have a folder again: writeback had them at hand.
    pub(crate) remade: RefCell<BTreeSet<LogId>>,
    pub(crate) slots: RefCell<Slots>,
    pub(crate) recorded: Recorded,
    pub(crate) cold: ColdSegments,
    pub(crate) cleaner: Cleaner,
    pub(crate) unlinked: Unlinked,
    pub(crate) sweeps: Sweeps,
    /// Turns of reads that look into segments.
    pub(crate) cold_reads: Rc<FairTurns>,
    /// Places of searches by time that have just begun.
    pub(crate) short_searches: Rc<FairTurns>,
    /// The turn of searches by time that take long.
    pub(crate) long_searches: Rc<FairTurns>,
    /// See [`Store::long_unpacking`].
    pub(crate) long_unpacking: Rc<FairTurns>,
    pub(crate) pressure: Rc<Notify>,
    /// Tells the task that makes ring files that the ring is used.
    pub(crate) growth: Notify,
    /// Tells tasks that pause that the store is closed.
    pub(crate) closing: Notify,
    /// Tells those who wait for a log that is being cut.
    pub(crate) cut_ended: Notify,
    /// Maintenance, growth, compaction, freeing, and the sweep after a start.
    pub(crate) tasks: RefCell<Vec<Task<()>>>,
    /// One at a time: writeback, checkpoint, deletion.
    pub(crate) maintenance: Semaphore,
    pub(crate) counters: Counters,
    /// What checkpoints say of the ring; `reclaimed` moves.
    pub(crate) summary: Cell<Summary>,
    /// Folders with new names that are not yet durable. Not as paths, which are compared part by part.
    pub(crate) unsynced_dirs: RefCell<BTreeSet<OsString>>,
    pub(crate) ended: EndedSegments,
    pub(crate) space: Space,
    /// By which everything gets old.
    pub(crate) ages: AgeClock,
    /// When files of segments that left their log are to be unlinked, if there are any.
    pub(crate) unlink_at: Cell<Option<Instant>>,
    /// The store is being closed, which waits for whoever writes or removes many files.
    pub(crate) hurries: Cell<bool>,
    /// The folder of segments, held open to sync its file system; `None` where that is no sync of every file.
    pub(crate) file_system: Option<File>,
    /// A sync through it has returned: from now on it tells only of what has failed since.
    pub(crate) heard_of_file_system: Cell<bool>,
    /// Whether the device takes writes from memory that is aligned to [`SECTOR`](crate::limits::SECTOR) only, as far as is known.
    pub(crate) writes_in_place: Cell<bool>,
    pub(crate) closed: Cell<bool>,
}

/// How commits are synced, and how long that took at start.
#[derive(Clone, Copy, Debug)]
pub struct SyncProbe {
    /// The method in use.
    pub method: SyncMethod,
    /// Median time of a 4 KiB commit with it, at start.
    pub latency: Duration,
}

impl StoreInner {
    /// A folder was made for a log, which may have been deleted meanwhile.
    pub(crate) fn note_made_for(&self, log: LogId) {
        if !self.logs.borrow().contains_key(&log) {
            self.remade.borrow_mut().insert(log);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Settings as logs keep them: those that are made or set one after the other with the same ones share them.
    pub(crate) fn shared(&self, mut config: LogConfig) -> Rc<LogConfig> {
        config.segment_bytes = config.segment_bytes.min(self.space.segment_bytes_max());
        let mut last = self.last_config.borrow_mut();
        if **last != config {
            *last = Rc::new(config);
        }
        Rc::clone(&last)
    }

    /// Puts a log on the list of those that the next checkpoint looks at.
    pub(crate) fn list(&self, cell: &Rc<LogCell>) {
        let mut core = cell.core.borrow_mut();
        let before = std::mem::replace(&mut core.listed, Listed::Yes);
        if before == Listed::Yes {
            return;
        }
        self.listed.borrow_mut().push(Rc::clone(cell));
        if core.health == Health::Gone {
            return;
        }
        self.options.claims.add_undrained();
        if before == Listed::Never {
            self.space.add_log(&core.name);
            drop(core);
            self.claim_reserves();
        }
    }

    /// Sees to it that a checkpoint comes for files that segments have left behind, if a log has such.
    pub(crate) fn note_doomed(&self, cell: &Rc<LogCell>) {
        let none = {
            let core = cell.core.borrow();
            core.doomed.is_empty() || core.health == Health::Gone
        };
        if none {
            return;
        }
        self.list(cell);
        if self.unlink_at.get().is_none() {
            self.unlink_at.set(Some(reactor::now() + Duration::from_millis(DOOMED_KEPT_MS_MAX.get())));
        }
    }

    /// Asked between files by whoever writes or removes many of them.
    ///
    /// # Errors
    /// [`StorageError::Gone`] when the store is being closed: its last checkpoint does the rest, or the next start.
    pub(crate) fn go_on(&self) -> Result<(), StorageError> {
        if self.hurries.get() { Err(StorageError::Gone) } else { Ok(()) }
    }

    /// Folder of a log's segments.
    pub(crate) fn log_dir(&self, id: LogId, name: &str) -> PathBuf {
        log_dir(&self.options, id, name)
    }
}

/// Folder of a log's segments: the log id in the name keeps a re-created topic apart from the deleted one. The longest
/// of Kafka's names leave no room for it and are cut; the id alone tells folders apart.
pub(crate) fn log_dir(options: &StoreOptions, id: LogId, name: &str) -> PathBuf {
    let kept =
        name.char_indices().map(|(at, char)| at + char.len_utf8()).take_while(|end| *end <= FOLDER_NAME_KEPT);
    options.topics_dir().join(format!("{}-{:016x}", &name[..kept.last().unwrap_or(0)], id.0))
}
