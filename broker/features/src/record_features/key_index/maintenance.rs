//! Merges the runs of a key index, drops those of deleted records, and writes its snapshots.
//!
//! This is a task of its own, so that a long merge does not keep new records out of the index. A run is synced only
//! when a snapshot is about to list it, because most small runs are merged before that.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::sync::Permit;

use super::contents::Contents;
use super::run::{MergeError, Run};
use super::{FILES, KeyIndex};
use crate::Features;
use crate::limits;

/// The shortest time between two snapshots.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The time after which a snapshot is written even if only the buffer has changed.
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The disk space that must be free for a snapshot.
const SNAPSHOT_BYTES: u64 = 512 << 10;
/// The pause after a merge has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The parts of the contents by which a snapshot is compared with the current state.
#[derive(PartialEq, Eq)]
struct Summary {
    runs: BTreeSet<u64>,
    /// The size of the indexed log, in units of [`limits::KEY_INDEX_SNAPSHOT_AFTER_BYTES`].
    log_size: u64,
}

impl Summary {
    fn of(contents: &Contents) -> Self {
        Self {
            runs: contents.runs.iter().map(|run| run.id).collect(),
            log_size: contents.log_bytes / limits::KEY_INDEX_SNAPSHOT_AFTER_BYTES.get(),
        }
    }
}

/// The state that only the maintenance task uses.
struct Maintenance<'a> {
    index: &'a KeyIndex,
    features: &'a Features,
    /// The last snapshot, or `None` if it is unusable.
    stored: Option<Summary>,
    stored_offset: i64,
    next_merge: Instant,
    next_snapshot: Instant,
    snapshot_deadline: Instant,
}

impl KeyIndex {
    /// Returns a future that maintains the index while the indexer runs. The contents must have just been loaded
    /// or, with `is_adopted`, have come from another shard. No snapshot is known to match those.
    pub(super) fn maintain(
        self: Rc<Self>,
        features: Rc<Features>,
        is_adopted: bool,
    ) -> impl Future<Output = ()> {
        let position = self.contents.borrow().position;
        let is_usable = !is_adopted && self.fault.borrow().is_none() && position.is_in(&self.partition.log);
        let stored = is_usable.then(|| Summary::of(&self.contents.borrow()));
        async move {
            let now = reactor::now();
            let mut maintenance = Maintenance {
                index: &self,
                features: &features,
                stored,
                stored_offset: position.offset,
                next_merge: now,
                next_snapshot: now,
                snapshot_deadline: now + SNAPSHOT_INTERVAL_MAX,
            };
            while self.is_running.get() {
                let pause = maintenance.step().await - reactor::now();
                if pause.is_zero() {
                    reactor::yield_now().await;
                } else {
                    let _ = reactor::timeout(pause, self.needs_maintenance.notified()).await;
                }
            }
        }
    }
}

impl Maintenance<'_> {
    /// Does at most one merge and one snapshot, and returns when the next step is due.
    async fn step(&mut self) -> Instant {
        let index = self.index;
        index.contents.borrow_mut().drop_runs_below(index.partition.log.start_offset().0);
        if self.merge_due().is_some_and(|due| due <= reactor::now())
            && let Some(_permit) = self.permit().await
        {
            self.merge().await;
        }
        index.update_usage(&self.features.context);
        if self.snapshot_due() <= reactor::now()
            && let Some(_permit) = self.permit().await
        {
            self.write_snapshot().await;
        }
        self.merge_due().into_iter().fold(self.snapshot_due(), Instant::min)
    }

    /// Waits for the shard's permit, unless the indexer stops first. A move must not wait for the merges of other replicas.
    async fn permit(&self) -> Option<Permit> {
        let stopped = async {
            while self.index.is_running.get() {
                self.index.needs_maintenance.notified().await;
            }
        };
        match select(pin!(stopped), pin!(self.features.key_indexes.maintaining.acquire(1))).await {
            Either::Left(_) => None,
            Either::Right((permit, _)) => Some(permit),
        }
    }

    fn merge_due(&self) -> Option<Instant> {
        let contents = self.index.contents.borrow();
        contents.next_merge(self.index.partition.log.start_offset().0).map(|_| self.next_merge)
    }

    fn snapshot_due(&self) -> Instant {
        let contents = self.index.contents.borrow();
        if self.stored.as_ref() != Some(&Summary::of(&contents)) {
            self.next_snapshot
        } else if contents.position.offset != self.stored_offset {
            self.snapshot_deadline
        } else {
            reactor::now() + SNAPSHOT_INTERVAL_MAX
        }
    }

    async fn merge(&mut self) {
        let (index, log) = (self.index, &self.index.partition.log);
        let (dir, id, log_start) = (log.dir(), reactor::random_u64(), log.start_offset().0);
        index.contents.borrow_mut().drop_runs_below(log_start);
        let Some(inputs) = index.contents.borrow().next_merge(log_start).map(<[Run]>::to_vec) else { return };
        let merged = if log.has_space_for_cache_file(inputs.iter().map(Run::file_bytes).sum()) {
            Run::merge(&dir, id, &inputs, log_start, || index.is_running.get()).await
        } else {
            Err(MergeError::Abandoned)
        };
        match merged {
            Ok(run) => return index.contents.borrow_mut().replace_runs(&inputs, run),
            Err(MergeError::Read(error)) => self.handle_read_error(&inputs[0], error),
            Err(MergeError::Abandoned) => {}
        }
        // The file may not exist. Any remainder is removed after the next snapshot.
        let _ = reactor::fs::remove_file(&FILES.run_path(&dir, id)).await;
        self.next_merge = reactor::now() + RETRY_DELAY;
    }

    /// Writes a snapshot, and removes the runs that are no longer needed.
    ///
    /// They are removed even if there is no space for the snapshot, because retention must be able to free a full
    /// disk. At worst, the next start then rebuilds the index.
    async fn write_snapshot(&mut self) {
        let (index, dir) = (self.index, self.index.partition.log.dir());
        let contents = index.contents.borrow().clone();
        let (summary, offset) = (Summary::of(&contents), contents.position.offset);
        let has_space = index.partition.log.has_space_for_cache_file(SNAPSHOT_BYTES);
        let is_written = has_space
            && self.sync_new_runs(&contents).await
            && FILES.write_snapshot(&dir, contents).await.is_ok();
        let is_used = |id| {
            summary.runs.contains(&id)
                || index.new_run.get() == Some(id)
                || index.contents.borrow().runs.iter().any(|run| run.id == id)
        };
        // After a failure, the next snapshot tries again.
        let _ = FILES.remove_unused_runs(&dir, is_used).await;
        if is_written {
            (self.stored, self.stored_offset) = (Some(summary), offset);
        }
        self.next_snapshot = reactor::now() + SNAPSHOT_INTERVAL_MIN;
        self.snapshot_deadline = reactor::now() + SNAPSHOT_INTERVAL_MAX;
    }

    /// Syncs the runs that the last snapshot does not list, and returns whether that succeeded.
    async fn sync_new_runs(&self, contents: &Contents) -> bool {
        let is_new = |run: &&Run| self.stored.as_ref().is_none_or(|stored| !stored.runs.contains(&run.id));
        for run in contents.runs.iter().filter(is_new) {
            if let Err(error) = run.sync(&self.index.partition.log.dir()).await {
                self.handle_read_error(run, error);
                return false;
            }
        }
        true
    }

    /// Reports an error, unless the index was rebuilt since `run` was taken from it.
    fn handle_read_error(&self, run: &Run, error: io::Error) {
        if self.index.contents.borrow().runs.contains(run) {
            self.index.handle_read_error(error);
        }
    }
}
