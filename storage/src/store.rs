//! The storage of one shard: its commit log, its logs and their background tasks.
//!
//! [`Store::open`] runs recovery. When it returns, everything that was acknowledged before is readable and
//! new appends can be staged. [`Store::close`] writes data back to segments and takes a checkpoint, so that
//! the next start has little or nothing to replay. Dropping a store without closing it is deliberately
//! equivalent to a crash.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use reactor::File;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::resource::FairSemaphore;
use reactor::sync::{Notify, Semaphore};

use crate::data_dir::age_clock::AgeClock;
use crate::deletion::DetachedLog;
use crate::error::{StageError, StorageError};
use crate::limits::{COLD_READS_MAX, LOGS_PER_STEP, TIME_SEARCHES_SHORT_MAX};
use crate::log_state::{DirtyListState, Health, LogCell, LogCore};
use crate::lost_segments;
use crate::options::{Catalog, CleanerConfig, LogSpec, Purpose, ScrubberConfig, StoreOptions};
use crate::producer_state::ProducerExpiry;
use crate::recovery::Recovered;
use crate::recovery::RecoveryReport;
use crate::shard_state::checkpoint_progress::CheckpointProgress;
use crate::shard_state::cleaner::Cleaner;
use crate::shard_state::cold_segments::ColdSegments;
use crate::shard_state::handle::Log;
use crate::shard_state::memory_logs::MemoryLogs;
use crate::shard_state::metrics::{Counters, StoreStats};
use crate::shard_state::removals::{Removal, Removals};
use crate::shard_state::rolled_segments::RolledSegments;
use crate::shard_state::scrubber::Scrubber;
use crate::shard_state::space::Space;
use crate::shard_state::unlinked::UnlinkedFiles;
use crate::shard_state::watch_sweep::WatchSweep;
use crate::shard_state::{StoreInner, SyncProbe};
use crate::types::Weight;
use crate::types::{LeaderEpoch, LogId, Offset, Timestamp};
use crate::writeback::bypass;
use crate::writeback::scheduling::CheckpointGoal;

/// A handle to one shard's storage. Clones refer to the same store, and dropping the last one stops it as a
/// crash would.
#[derive(Clone)]
pub struct Store {
    handle: Rc<Handle>,
}

struct Handle {
    inner: Rc<StoreInner>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.inner.closed.set(true);
        self.inner.commit.stop();
        self.inner.pressure.notify_one();
        self.inner.commit.growth().notify_one();
        self.inner.cleaner.wake.notify_one();
        self.inner.unlinked.wake.notify_one();
        self.inner.index_memory.wake();
        self.inner.closing.notify_all();
    }
}

/// A sample of a store's ability to take appends.
#[derive(Clone, Copy, Debug)]
pub struct WriteStatus {
    /// Whether appends are rejected because the disk is full or the commit log is poisoned.
    pub rejects_appends: bool,
    /// Whether the last writeback or checkpoint failed, or appends are rejected for lack of inodes or because the
    /// commit log cannot grow. All of these can be brief.
    pub is_failing: bool,
    /// Whether appends are waiting for writeback or for a checkpoint.
    pub has_blocked_appends: bool,
    /// A count that stops increasing if writeback hangs.
    pub progress: u64,
}

impl Store {
    /// Recovers and starts one shard's storage. The caller must hold the lock on the data directory
    /// ([`DataDir`](crate::data_dir::DataDir)).
    ///
    /// # Errors
    /// Fails on corruption, on a log unknown to `catalog`, if required direct I/O is unsupported, and on I/O
    /// errors.
    #[inline(never)]
    pub fn open(
        options: StoreOptions,
        catalog: &Catalog,
    ) -> LocalBoxFuture<'_, Result<(Store, RecoveryReport), StorageError>> {
        Box::pin(async move {
            let (recovered, report) = crate::recovery::recover(options, catalog).await?;
            if let Some(commit_log_dir) =
                recovered.options.commit_log_dir.as_ref().filter(|_| recovered.options.shard == 0)
            {
                crate::data_dir::owner::confirm(&recovered.options.data_dir, commit_log_dir).await?;
            }
            let logs: Vec<Rc<LogCell>> = recovered.logs.values().cloned().collect();
            let lost = lost_segments::take_offline(&recovered.options, &logs).await;
            let leftovers = recovered.leftovers.clone();
            let file_system = crate::writeback::shared_sync::open(&recovered.options).await?;
            let inner = Self::assemble(recovered, file_system);
            let mut yield_budget = reactor::YieldBudget::every(LOGS_PER_STEP);
            for cell in logs {
                let is_dirty = {
                    let mut core = cell.core.borrow_mut();
                    core.bytes.attach(&inner.counters.stored_bytes);
                    inner.space.add_log(&core.name);
                    if core.config.compaction.is_some() {
                        core.estimate_open_times(inner.age_clock.now());
                    }
                    let has_unfinalized = core.first_unfinalized() + 1 < core.segments.len();
                    core.changed
                        || has_unfinalized
                        || core.unsynced_from() < core.end_position()
                        || !core.pending_deletion.is_empty()
                };
                if is_dirty {
                    inner.mark_dirty(&cell);
                    inner.schedule_deletion(&cell);
                }
                yield_budget.step().await;
            }
            inner.counters.offline_logs.set(lost.len() as u64);
            crate::maintenance::start(&inner, leftovers).await?;
            let watch = lost_segments::watch(Rc::clone(&inner), lost);
            let watch = reactor::spawn(reactor::Priority::Background, "lost-segments", watch);
            let progress = crate::recovery::progress_file::run(Rc::clone(&inner));
            let progress = reactor::spawn(reactor::Priority::Background, "commit-log-progress", progress);
            let compaction = crate::compaction::run(Rc::clone(&inner));
            let compaction = reactor::spawn(reactor::Priority::Background, "compaction", compaction);
            let freeing = crate::incremental_free::run(Rc::clone(&inner));
            let freeing = reactor::spawn(reactor::Priority::Background, "incremental-free", freeing);
            inner.tasks.borrow_mut().extend([watch, progress, compaction, freeing]);
            if inner.options.bypass_bytes_min.is_some() {
                let groups = bypass::write_groups(Rc::clone(&inner));
                let groups = reactor::spawn(reactor::Priority::Latency, "bypass-groups", groups);
                let segments = bypass::prepare_segments(Rc::clone(&inner));
                let segments = reactor::spawn(reactor::Priority::Background, "bypass-segments", segments);
                inner.tasks.borrow_mut().extend([groups, segments]);
            }
            Ok((Store { handle: Rc::new(Handle { inner }) }, report))
        })
    }

    /// Returns a closed and poisoned store without logs, for a shard whose disk is unavailable. Its clock resumes
    /// from the data directory `clock_dir`.
    pub async fn offline(clock_dir: &Path, cause: &str) -> Store {
        let inner = Self::assemble(crate::recovery::offline::empty(clock_dir).await, None);
        inner.closed.set(true);
        inner.commit.poison(cause);
        Store { handle: Rc::new(Handle { inner }) }
    }

    fn assemble(recovered: Recovered, file_system: Option<File>) -> Rc<StoreInner> {
        let space = Space::new(&recovered.options.claims);
        let rolled = RolledSegments::new(&recovered.options.claims);
        Rc::new(StoreInner {
            unlinked: UnlinkedFiles::new(&recovered.options.topics_dir()),
            options: recovered.options,
            commit: recovered.commit,
            probe: recovered.probe,
            logs: RefCell::new(recovered.logs),
            budget: recovered.budget,
            index_memory: recovered.index_memory,
            memory_logs: MemoryLogs::default(),
            removals: Removals::default(),
            dirty_logs: RefCell::default(),
            orphans: recovered.orphans,
            handovers: recovered.handovers,
            last_config: RefCell::default(),
            removed: RefCell::default(),
            recreated_dirs: RefCell::default(),
            slots: RefCell::new(recovered.slots),
            checkpoint_progress: CheckpointProgress::default(),
            file_errors_at_sync: Cell::new(None),
            cold: ColdSegments::new(),
            cleaner: Cleaner::default(),
            scrubber: Scrubber::default(),
            watch_sweep: WatchSweep::default(),
            cold_reads: FairSemaphore::new(COLD_READS_MAX),
            is_disk_offline: Cell::new(false),
            disk_went_offline: Notify::new(),
            short_searches: FairSemaphore::new(TIME_SEARCHES_SHORT_MAX.count()),
            long_searches: FairSemaphore::new(1),
            large_decompression: FairSemaphore::new(1),
            pressure: recovered.pressure,
            closing: Notify::new(),
            truncation_done: Notify::new(),
            tasks: RefCell::default(),
            maintenance: Semaphore::new(1),
            checkpoint_files: Semaphore::new(1),
            counters: Counters::default(),
            summary: Cell::new(recovered.summary),
            unsynced_dirs: RefCell::default(),
            rolled,
            space,
            age_clock: recovered.age_clock,
            unlink_at: Cell::new(None),
            maintenance_rounds: Cell::new(0),
            maintenance_failed: Cell::new(false),
            close_requested: Cell::new(false),
            file_system,
            zero_copy_writes: Cell::new(true),
            closed: Cell::new(false),
        })
    }

    pub(crate) fn inner(&self) -> &Rc<StoreInner> {
        &self.handle.inner
    }

    fn log_handle(&self, cell: Rc<LogCell>) -> Log {
        Log::new(self.inner(), cell)
    }

    /// Returns the recovered log for `spec`, or creates an empty one, which has no files yet. The id must
    /// already be durable in the metadata log.
    ///
    /// # Errors
    /// * [`StorageError::Gone`] if the store is closed.
    /// * [`StorageError::Corrupt`] if the log has segments that are unknown to both the checkpoint and the
    ///   commit log.
    /// * [`StorageError::ForeignDirectory`] if the log is known to be on another shard.
    pub fn create_log(&self, spec: LogSpec) -> Result<Log, StorageError> {
        let inner = self.inner();
        if inner.is_closed() {
            return Err(StorageError::Gone);
        }
        let config = inner.intern_config(spec.config);
        let mut logs = inner.logs.borrow_mut();
        if inner.orphans.contains(spec.id) && !logs.contains_key(&spec.id) {
            let dir = inner.log_dir(spec.id, &spec.name);
            let reason = "it has segments that are unknown to both the checkpoint and the commit log";
            return Err(StorageError::corrupt(dir, reason));
        }
        if inner.handovers.elsewhere.borrow().contains(&spec.id) && !logs.contains_key(&spec.id) {
            let reason = "another shard has not handed over its log";
            return Err(StorageError::foreign_dir(inner.log_dir(spec.id, &spec.name), reason));
        }
        let cell = logs.entry(spec.id).or_insert_with(|| {
            let (budget, index_memory) = (Rc::clone(&inner.budget), Rc::clone(&inner.index_memory));
            let mut core = LogCore::new(&spec.name, Rc::clone(&config), budget, index_memory);
            core.is_in_memory = config.is_in_memory;
            if !core.is_in_memory {
                core.bytes.attach(&inner.counters.stored_bytes);
            }
            core.dirty_list_state = DirtyListState::NeverListed;
            LogCell::new(spec.id, core)
        });
        let cell = Rc::clone(cell);
        inner.cleaner.register(spec.id, &config);
        cell.core.borrow_mut().set_config(config);
        Ok(self.log_handle(cell))
    }

    /// Sets the log cleaner's configuration. `None`, the initial value, disables compaction and stops any
    /// pass in progress.
    pub fn set_cleaner(&self, config: Option<CleanerConfig>) {
        let cleaner = &self.inner().cleaner;
        if cleaner.config.replace(config) != config {
            cleaner.wake.notify_one();
        }
    }

    /// Sets the scrubber's configuration. `None`, the initial value, pauses it.
    pub fn set_scrubber(&self, config: Option<ScrubberConfig>) {
        crate::scrub::configure(self.inner(), config);
    }

    /// Returns the number of records that compaction and the limits of memory logs have removed from each log since
    /// the previous call.
    pub fn take_removals(&self) -> std::collections::BTreeMap<(LogId, Removal), u64> {
        self.inner().removals.0.take()
    }

    /// Waits until the scrubber finds corruption. Returns the log, and the offset that its log start offset must
    /// reach to remove the corruption. Only one task may call this.
    pub async fn next_corrupt_log(&self) -> (LogId, Offset) {
        let scrubber = &self.inner().scrubber;
        loop {
            let next = scrubber.unreported.borrow_mut().pop_first();
            let Some(log) = next else {
                scrubber.has_unreported.notified().await;
                continue;
            };
            if let Some(finding) = scrubber.findings.borrow().get(&log) {
                return (log, finding.below);
            }
        }
    }

    /// Waits until memory logs have used half of the offsets of their leader epoch, and returns them with that epoch.
    /// Every further append reports a log again until its epoch is bumped. Only one task may call this.
    pub async fn next_logs_low_on_offsets(&self) -> Vec<(LogId, LeaderEpoch)> {
        let logs = &self.inner().memory_logs;
        while logs.low_on_offsets.borrow().is_empty() {
            logs.became_low_on_offsets.notified().await;
        }
        logs.low_on_offsets.take().into_iter().collect()
    }

    /// Sets a lease on the logs' configuration, for a node that may miss configuration changes. After
    /// `until`, retention and compaction remove nothing until the lease is extended.
    ///
    /// The deadline is given on both the monotonic and the wall clock, because other nodes have confirmed the
    /// wall clock only as it was, and it may jump.
    pub fn set_config_lease(&self, until: (reactor::Instant, Timestamp)) {
        let cleaner = &self.inner().cleaner;
        let was_expired = !cleaner.has_config_lease();
        cleaner.config_lease.set(Some(until));
        if was_expired {
            cleaner.wake.notify_one();
        }
    }

    /// Returns the log with this id, if it exists.
    pub fn log(&self, id: LogId) -> Option<Log> {
        self.inner().logs.borrow().get(&id).cloned().map(|cell| self.log_handle(cell))
    }

    /// Returns whether the store has neither a log nor files with this id, so that [`Self::create_log`] would
    /// create an empty one.
    pub fn is_unused(&self, id: LogId) -> bool {
        let inner = self.inner();
        !inner.logs.borrow().contains_key(&id)
            && !inner.orphans.contains(id)
            && !inner.handovers.elsewhere.borrow().contains(&id)
    }

    /// Returns the ids of all logs.
    pub fn log_ids(&self) -> Vec<LogId> {
        self.inner().logs.borrow().keys().copied().collect()
    }

    /// Takes a log out of service immediately. Its deletion must already be durable in the metadata log. The
    /// caller removes its files later, through the returned value. Returns `None` if there is no such log.
    pub fn detach_log(&self, id: LogId) -> Option<DetachedLog> {
        self.inner().handovers.elsewhere.borrow_mut().remove(&id);
        crate::deletion::detach(self.inner(), id)
    }

    /// Detaches a log ([`Self::detach_log`]) and removes its files.
    ///
    /// # Errors
    /// Fails on I/O errors, and with [`StorageError::Gone`] if the store was closed in the meantime.
    pub async fn delete_log(&self, id: LogId) -> Result<(), StorageError> {
        match self.detach_log(id) {
            Some(detached) => DetachedLog::remove_files(vec![detached]).await,
            None => Ok(()),
        }
    }

    /// Waits until an append of `bytes` from an unknown client can be staged. The caller must stage it in the
    /// same poll.
    ///
    /// # Errors
    /// As for [`Log::try_append`], except for [`StageError::Full`].
    pub async fn admit(&self, bytes: usize, weight: Weight) -> Result<(), StageError> {
        self.inner().commit.admit(bytes, Purpose::Data, ClientKey::UNKNOWN, weight, None).await
    }

    /// Like [`Self::admit`], for an append to `log` from a known client, which is queued fairly with other
    /// clients.
    ///
    /// # Errors
    /// Fails if the append would be rejected regardless of waiting.
    pub async fn admit_to(
        &self,
        log: &Log,
        bytes: usize,
        client: ClientKey,
        weight: Weight,
    ) -> Result<(), StageError> {
        self.inner().commit.admit(bytes, Purpose::Data, client, weight, Some(&log.cell)).await
    }

    /// Returns whether a large batch is being staged for any log.
    pub fn is_staging_large_batch(&self) -> bool {
        self.inner().commit.has_large()
    }

    /// Returns the size of the largest batch that the commit log accepts.
    pub fn append_bytes_max(&self) -> usize {
        self.inner().commit.append_max()
    }

    /// Lets the commit log grow beyond its configured size, just enough to accept a batch of `bytes`. A follower
    /// needs this if its leader has a larger commit log. Does nothing if no commit log could hold the batch.
    pub fn raise_append_bytes_max(&self, bytes: usize) {
        let inner = self.inner();
        if let Some(commit_log_bytes) = inner.commit.raise_append_max(bytes, inner.options.ring_file_bytes) {
            tracing::warn!(
                batch_bytes = bytes,
                commit_log_bytes,
                "growing the commit log beyond commit.log.bytes to replicate a large batch"
            );
        }
    }

    /// Returns the sync method chosen for commits, and its measured latency.
    pub fn sync_probe(&self) -> SyncProbe {
        self.inner().probe
    }

    /// Waits until a commit has been sealed or become durable since the last call. Only one task, the one
    /// that replicates to followers, may call this.
    pub async fn wait_commit_progress(&self) {
        self.inner().commit.wait_progress().await;
    }

    /// Returns whether everything staged so far may be acknowledged before it is durable: the store is neither
    /// poisoned nor closing, and its pending commits are within
    /// [`ASYNC_WINDOW_BYTES_MAX`](crate::limits::ASYNC_WINDOW_BYTES_MAX) and
    /// [`ASYNC_WINDOW_AGE_MAX`](crate::limits::ASYNC_WINDOW_AGE_MAX).
    pub fn is_within_async_window(&self) -> bool {
        self.inner().commit.is_within_async_window()
    }

    /// Returns whether the commit log has failed, so that nothing is acknowledged until restart.
    pub fn is_poisoned(&self) -> bool {
        self.inner().commit.poisoned().is_some()
    }

    /// Returns the sequences of the commits that are staged but not durable, or `None` if the commit log has
    /// failed. Even an empty range ends at the latest commit.
    pub fn pending_commits(&self) -> Option<std::ops::RangeInclusive<u64>> {
        let commit = &self.inner().commit;
        (!self.is_poisoned()).then(|| commit.durable_sequence() + 1..=commit.staged_sequence())
    }

    /// Poisons the commit log because its disk has failed. Appends and reads that wait for the disk get an error.
    pub fn poison(&self, cause: &str) {
        let inner = self.inner();
        inner.commit.poison(cause);
        inner.is_disk_offline.set(true);
        inner.disk_went_offline.notify_all();
    }

    /// Returns whether a commit is waiting for the disk.
    pub fn has_commit_in_flight(&self) -> bool {
        self.inner().commit.has_in_flight()
    }

    /// Returns whether appends are rejected for lack of disk space.
    pub fn is_full(&self) -> bool {
        self.inner().no_space()
    }

    /// Returns the bytes of free space that the stores of this disk have promised to logs. Appends cannot use them.
    pub fn promised_bytes(&self) -> u64 {
        self.inner().space.total_promised_bytes()
    }

    /// Queries the free space if little is left, so that a burst of appends stops at the reserve.
    pub fn refresh_scarce_space(&self) {
        if self.inner().space.is_scarce.get() {
            // Housekeeping logs query failures.
            let _ = self.inner().refresh_space_if_stale();
        }
    }

    /// Returns whether appends are currently rejected or blocked.
    pub fn write_status(&self) -> WriteStatus {
        let inner = self.inner();
        WriteStatus {
            rejects_appends: self.is_full() || self.is_poisoned(),
            is_failing: inner.maintenance_failed.get()
                || inner.is_low_on_inodes()
                || inner.commit.has_rejected_recently(),
            has_blocked_appends: inner.commit.needs_capacity(),
            progress: inner.maintenance_rounds.get()
                + inner.counters.writeback_writes.get()
                + inner.counters.bulk_created_files.get(),
        }
    }

    /// Returns a snapshot of the store's counters and gauges.
    pub fn stats(&self) -> StoreStats {
        StoreStats::of(self.inner())
    }

    /// Returns the semaphore for decompressing a batch of several megabytes, whether for validation or for a
    /// timestamp search. Its holder may fill a zstd window of up to 128 MiB, so each shard has a single
    /// permit.
    pub fn large_decompression(&self) -> Rc<FairSemaphore> {
        Rc::clone(&self.inner().large_decompression)
    }

    /// Returns the clock used for retention and expiry.
    pub fn age_clock(&self) -> &AgeClock {
        &self.inner().age_clock
    }

    /// Starts an expiry pass for [`Log::expire_producers`](crate::Log::expire_producers), in which producers
    /// expire after being idle for `expiration_ms`. `steady` is how long the broker has been running without
    /// a clock jump.
    pub fn producer_expiry(&self, now: Timestamp, steady: Duration, expiration_ms: u64) -> ProducerExpiry {
        let inner = self.inner();
        let steady_ms = u64::try_from(steady.as_millis()).unwrap_or(u64::MAX);
        ProducerExpiry::new(&inner.budget, now, steady_ms, expiration_ms)
    }

    /// Returns the cause of the failure if the commit log is poisoned.
    pub fn poisoned(&self) -> Option<String> {
        self.inner().commit.poisoned().map(|cause| cause.to_string())
    }

    /// Writes all durable data to segments and takes a checkpoint.
    pub async fn checkpoint(&self) -> Result<(), StorageError> {
        crate::maintenance::checkpoint_now(self.inner()).await
    }

    /// Freezes the store's files for a backup.
    #[inline(never)]
    pub fn freeze(&self) -> LocalBoxFuture<'_, Result<crate::freeze::FrozenStore, StorageError>> {
        Box::pin(async move { crate::freeze::FrozenStore::new(self.inner()).await })
    }

    /// Rejects further appends, waits for the staged ones, writes data back to segments and takes a
    /// checkpoint.
    ///
    /// If that would involve very many files, some logs are left in the commit log for the next start to
    /// replay, which keeps shutdown fast. The store is unusable afterwards, even on error, in which case the
    /// next start replays the commit log.
    pub async fn close(&self) -> Result<(), StorageError> {
        self.shut_down(CheckpointGoal::Shutdown).await
    }

    /// Closes the store with nothing left in the commit log, however long that takes. Each log then consists
    /// of its checkpoint record and its segment files, plus a salvage file if it is offline.
    pub(crate) async fn drain(&self) -> Result<(), StorageError> {
        self.shut_down(if is_injected(InjectedBug::IncompleteDrain) {
            CheckpointGoal::Shutdown
        } else {
            CheckpointGoal::Everything
        })
        .await
    }

    #[inline(never)]
    fn shut_down(&self, goal: CheckpointGoal) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let inner = self.inner();
            let result = crate::maintenance::finish(inner, goal).await;
            inner.closed.set(true);
            inner.commit.stop();
            inner.pressure.notify_one();
            inner.commit.growth().notify_one();
            inner.cleaner.wake.notify_one();
            inner.unlinked.wake.notify_one();
            inner.index_memory.wake();
            inner.closing.notify_all();
            let cells: Vec<Rc<LogCell>> = inner.logs.borrow().values().cloned().collect();
            for cell in &cells {
                let health = &mut cell.core.borrow_mut().health;
                if matches!(*health, Health::Serving | Health::Leaving) {
                    *health = Health::Gone;
                }
            }
            inner.commit.notify(&cells);
            // No task may touch the data directory after this returns, since it may be removed. The logs are
            // marked as gone by now, so any task that holds a lock releases it.
            let tasks = std::mem::take(&mut *inner.tasks.borrow_mut());
            for task in tasks {
                task.await;
            }
            inner.commit.wait_stopped().await;
            if inner.options.shard == 0 {
                inner.age_clock.persist(&inner.options.data_dir, Duration::ZERO).await;
            }
            result
        })
    }
}
