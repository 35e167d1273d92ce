//! One shard's storage: its commit log, its logs, and what runs behind them.
//!
//! **Contract.** [`Store::open`] recovers, and when it returns everything acknowledged before is readable and new
//! appends can be staged. [`Store::close`] brings everything into segments and writes a checkpoint, so that the next
//! start has nothing to replay; dropping a store without it is a crash, by design the same to recovery as a kill.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use reactor::File;
use reactor::planted::{Planted, planted};
use reactor::sync::{Notify, Semaphore};

use crate::data_dir::age_clock::AgeClock;
use crate::deletion::Retired;
use crate::error::{StageError, StorageError};
use crate::fair_turns::FairTurns;
use crate::limits::{COLD_READS_MAX, LOGS_STEP, TIME_SEARCHES_SHORT_MAX};
use crate::log_state::{Health, Listed, LogCell, LogCore};
use crate::lost_segments;
use crate::options::{Catalog, CleanerConfig, LogSpec, Purpose, StoreOptions};
use crate::producer_state::ProducerExpiry;
use crate::recovery::Recovered;
use crate::recovery::RecoveryReport;
use crate::shard_state::cleaner::Cleaner;
use crate::shard_state::cold_segments::ColdSegments;
use crate::shard_state::ended_segments::EndedSegments;
use crate::shard_state::ended_watches::Sweeps;
use crate::shard_state::handle::Log;
use crate::shard_state::metrics::{Counters, StoreStats};
use crate::shard_state::recorded::Recorded;
use crate::shard_state::space::Space;
use crate::shard_state::unlinked::Unlinked;
use crate::shard_state::{StoreInner, SyncProbe};
use crate::shares::Origin;
use crate::shares::Weight;
use crate::types::{LogId, Timestamp};
use crate::writeback::turns::Goal;

/// One shard's storage. Cloning gives another handle of the same; the last one dropped ends it as a crash would.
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
        self.inner.growth.notify_one();
        self.inner.cleaner.news.notify_one();
        self.inner.unlinked.news.notify_one();
        self.inner.index_memory.wake();
        self.inner.closing.notify_all();
    }
}

impl Store {
    /// Recovers one shard's storage and starts it. The data folder is locked by the caller
    /// ([`DataDir`](crate::data_dir::DataDir)).
    ///
    /// # Errors
    /// Damage, an unknown log, a folder without direct I/O, or the system's.
    pub async fn open(
        options: StoreOptions,
        catalog: &Catalog,
    ) -> Result<(Store, RecoveryReport), StorageError> {
        let (recovered, report) = crate::recovery::recover(options, catalog).await?;
        if let Some(elsewhere) =
            recovered.options.commit_log_dir.as_ref().filter(|_| recovered.options.shard == 0)
        {
            crate::data_dir::owner::keep(&recovered.options.data_dir, elsewhere).await?;
        }
        let logs: Vec<Rc<LogCell>> = recovered.logs.values().cloned().collect();
        let lost = lost_segments::take_offline(&recovered.options, &logs).await;
        let leftovers = recovered.leftovers.clone();
        let file_system = crate::writeback::shared_sync::open(&recovered.options).await?;
        let inner = Self::assemble(recovered, file_system);
        let mut pace = reactor::Pace::every(LOGS_STEP);
        for cell in logs {
            let undrained = {
                let mut core = cell.core.borrow_mut();
                core.bytes.join(&inner.counters.stored_bytes);
                inner.space.add_log(&core.name);
                if core.config.compaction.is_some() {
                    core.date_by_records(inner.ages.now());
                }
                let unfinished = core.first_unfinished() + 1 < core.segments.len();
                core.changed || unfinished || core.unsafe_from() < core.end_at() || !core.doomed.is_empty()
            };
            if undrained {
                inner.list(&cell);
                inner.note_doomed(&cell);
            }
            pace.step().await;
        }
        inner.counters.offline_logs.set(lost.len() as u64);
        crate::maintenance::start(&inner, leftovers).await?;
        let watch = lost_segments::watch(Rc::clone(&inner), lost);
        let watch = reactor::spawn(reactor::Priority::Background, "lost-segments", watch);
        let reached = crate::recovery::reached::keep(Rc::clone(&inner));
        let reached = reactor::spawn(reactor::Priority::Background, "commit-log-reached", reached);
        let compaction = crate::compaction::run(Rc::clone(&inner));
        let compaction = reactor::spawn(reactor::Priority::Background, "compaction", compaction);
        let freeing = crate::freeing::run(Rc::clone(&inner));
        let freeing = reactor::spawn(reactor::Priority::Background, "freeing", freeing);
        inner.tasks.borrow_mut().extend([watch, reached, compaction, freeing]);
        Ok((Store { handle: Rc::new(Handle { inner }) }, report))
    }

    fn assemble(recovered: Recovered, file_system: Option<File>) -> Rc<StoreInner> {
        let space = Space::new(&recovered.options.claims);
        let ended = EndedSegments::new(&recovered.options.claims);
        Rc::new(StoreInner {
            unlinked: Unlinked::new(&recovered.options.topics_dir()),
            options: recovered.options,
            commit: recovered.commit,
            probe: recovered.probe,
            logs: RefCell::new(recovered.logs),
            budget: recovered.budget,
            index_memory: recovered.index_memory,
            listed: RefCell::default(),
            orphans: recovered.orphans,
            last_config: RefCell::default(),
            removed: RefCell::default(),
            remade: RefCell::default(),
            slots: RefCell::new(recovered.slots),
            recorded: Recorded::default(),
            heard_of_file_system: Cell::new(false),
            cold: ColdSegments::new(),
            cleaner: Cleaner::default(),
            sweeps: Sweeps::default(),
            cold_reads: FairTurns::new(COLD_READS_MAX),
            short_searches: FairTurns::new(TIME_SEARCHES_SHORT_MAX.count()),
            long_searches: FairTurns::new(1),
            long_unpacking: FairTurns::new(1),
            pressure: recovered.pressure,
            growth: Notify::new(),
            closing: Notify::new(),
            cut_ended: Notify::new(),
            tasks: RefCell::default(),
            maintenance: Semaphore::new(1),
            counters: Counters::default(),
            summary: Cell::new(recovered.summary),
            unsynced_dirs: RefCell::default(),
            ended,
            space,
            ages: recovered.ages,
            unlink_at: Cell::new(None),
            hurries: Cell::new(false),
            file_system,
            writes_in_place: Cell::new(true),
            closed: Cell::new(false),
        })
    }

    pub(crate) fn inner(&self) -> &Rc<StoreInner> {
        &self.handle.inner
    }

    fn handle_of(&self, cell: Rc<LogCell>) -> Log {
        Log::of(self.inner(), cell)
    }

    /// The log of `spec`: as recovered, or a new and empty one, which has no file. Its id must be durable in the
    /// metadata log already.
    ///
    /// # Errors
    /// [`StorageError::Gone`] when the store is closed; [`StorageError::Corrupt`] when there are segments of which
    /// neither checkpoint nor commit log knows.
    pub fn create_log(&self, spec: LogSpec) -> Result<Log, StorageError> {
        let inner = self.inner();
        if inner.is_closed() {
            return Err(StorageError::Gone);
        }
        let config = inner.shared(spec.config);
        let mut logs = inner.logs.borrow_mut();
        if inner.orphans.contains(&spec.id) && !logs.contains_key(&spec.id) {
            let dir = inner.log_dir(spec.id, &spec.name);
            let what = "it has segments, but neither a checkpoint nor the commit log knows of them";
            return Err(StorageError::corrupt(dir, what));
        }
        let cell = logs.entry(spec.id).or_insert_with(|| {
            let (budget, index_memory) = (Rc::clone(&inner.budget), Rc::clone(&inner.index_memory));
            let mut core = LogCore::new(&spec.name, Rc::clone(&config), budget, index_memory);
            core.bytes.join(&inner.counters.stored_bytes);
            core.listed = Listed::Never;
            LogCell::new(spec.id, core)
        });
        let cell = Rc::clone(cell);
        inner.cleaner.note(spec.id, &config);
        cell.core.borrow_mut().set_config(config);
        Ok(self.handle_of(cell))
    }

    /// Lets logs be compacted within these bounds; or none, as at first. A pass that is under way ends when there are none.
    pub fn set_cleaner(&self, config: Option<CleanerConfig>) {
        let cleaner = &self.inner().cleaner;
        if cleaner.config.replace(config) != config {
            cleaner.news.notify_one();
        }
    }

    /// For who may miss changes of its logs' settings: after this moment, unless it is moved, retention and compaction remove nothing.
    /// It is given by both clocks: others have vouched for the wall clock as it was, and it may jump.
    pub fn trust_settings_until(&self, until: (reactor::Instant, Timestamp)) {
        let cleaner = &self.inner().cleaner;
        let has_waited = !cleaner.trusts_settings();
        cleaner.trusted_until.set(Some(until));
        if has_waited {
            cleaner.news.notify_one();
        }
    }

    /// The log with this id.
    pub fn log(&self, id: LogId) -> Option<Log> {
        self.inner().logs.borrow().get(&id).cloned().map(|cell| self.handle_of(cell))
    }

    /// The ids of all logs.
    pub fn log_ids(&self) -> Vec<LogId> {
        self.inner().logs.borrow().keys().copied().collect()
    }

    /// Gives up a log whose deletion is durable in the metadata log: it is gone for everybody at once. Its files are the
    /// caller's to have removed, when there is time. `None`: there is no such log.
    pub fn retire_log(&self, id: LogId) -> Option<Retired> {
        crate::deletion::retire(self.inner(), id)
    }

    /// Gives up a log ([`Self::retire_log`]) and removes its files.
    ///
    /// # Errors
    /// The system's; [`StorageError::Gone`] when the store was closed meanwhile.
    pub async fn delete_log(&self, id: LogId) -> Result<(), StorageError> {
        match self.retire_log(id) {
            Some(retired) => Retired::remove_files(vec![retired]).await,
            None => Ok(()),
        }
    }

    /// Waits until an append of `bytes` can be staged, among those of its weight of whom nobody knows who sent them. Stage in the same
    /// poll.
    ///
    /// # Errors
    /// What [`Log::try_append`] would give, but never [`StageError::Full`].
    pub async fn admit(&self, bytes: usize, weight: Weight) -> Result<(), StageError> {
        self.inner().commit.admit(bytes, Purpose::Data, (Origin::UNKNOWN, weight), None).await
    }

    /// The same for a batch of this log, and of a client, who takes turns with others.
    ///
    /// # Errors
    /// There is no use in waiting.
    pub async fn admit_to(&self, log: &Log, bytes: usize, of: (Origin, Weight)) -> Result<(), StageError> {
        self.inner().commit.admit(bytes, Purpose::Data, of, Some(&log.cell)).await
    }

    /// What the next appends of a client count as, who by what he sends has this weight: heavy when his address has had its part of
    /// the room that is kept for light ones, and nothing has been freed since.
    pub fn weigh(&self, origin: Origin, weight: Weight) -> Weight {
        self.inner().commit.weigh(origin, weight)
    }

    /// Whether a batch of many commits is coming in, to whatever log.
    pub fn takes_large_batch(&self) -> bool {
        self.inner().commit.has_large()
    }

    /// Largest batch that the commit log takes, in bytes.
    pub fn append_bytes_max(&self) -> usize {
        self.inner().commit.append_max()
    }

    /// How commits are synced here.
    pub fn sync_probe(&self) -> SyncProbe {
        self.inner().probe
    }

    /// Waits until a commit is sealed or durable, unless one has been since this returned last. For one task: that which feeds replicas.
    pub async fn commits_moved(&self) {
        self.inner().commit.moved().await;
    }

    /// Whether nothing is acknowledged any more until the next start.
    pub fn is_poisoned(&self) -> bool {
        self.inner().commit.poisoned().is_some()
    }

    /// Whether appends are refused for want of space.
    pub fn is_full(&self) -> bool {
        self.inner().no_space()
    }

    /// State and counters.
    pub fn stats(&self) -> StoreStats {
        StoreStats::of(self.inner())
    }

    /// The turn to unpack megabytes of one batch, for a check or for a search. Whoever has it may fill a window of zstd, up to
    /// 128 MiB, so a shard has one.
    pub fn long_unpacking(&self) -> Rc<FairTurns> {
        Rc::clone(&self.inner().long_unpacking)
    }

    /// The clock by which everything in this data folder gets old.
    pub fn ages(&self) -> &AgeClock {
        &self.inner().ages
    }

    /// Begins a look for producers that may be forgotten ([`Log::expire_producers`](crate::Log::expire_producers)), by a clock that
    /// has not jumped for `steady`, in which this broker ran. Who was idle for `expiration_ms` goes.
    pub fn producer_expiry(&self, now: Timestamp, steady: Duration, expiration_ms: u64) -> ProducerExpiry {
        let inner = self.inner();
        let steady_ms = u64::try_from(steady.as_millis()).unwrap_or(u64::MAX);
        ProducerExpiry::new(&inner.budget, now, steady_ms, expiration_ms)
    }

    /// Why the commit log has failed, if it has.
    pub fn poisoned(&self) -> Option<String> {
        self.inner().commit.poisoned().map(|cause| cause.to_string())
    }

    /// Writes everything durable into segments and a checkpoint now.
    pub async fn checkpoint(&self) -> Result<(), StorageError> {
        crate::maintenance::checkpoint_now(self.inner()).await
    }

    /// Keeps its files as they are, for a backup.
    pub async fn hold_still(&self) -> Result<crate::still::Still, StorageError> {
        crate::still::Still::of(self.inner()).await
    }

    /// Takes nothing any more, waits for what is staged, brings everything into segments, writes a checkpoint. Where that would be
    /// very many files, some logs stay in the commit log, so that this does not take long, and the next start replays them. The
    /// store is unusable afterwards, also on an error; then the next start replays.
    pub async fn close(&self) -> Result<(), StorageError> {
        self.end(Goal::Stop).await
    }

    /// Closes the store with nothing left in the commit log, however long it takes: from then on a log is its checkpoint record and
    /// its segment files, but for one that is offline, which has a file of salvaged bytes.
    pub(crate) async fn drain(&self) -> Result<(), StorageError> {
        self.end(if planted(Planted::DrainedLikeAStop) { Goal::Stop } else { Goal::Everything }).await
    }

    async fn end(&self, goal: Goal) -> Result<(), StorageError> {
        let inner = self.inner();
        let result = crate::maintenance::finish(inner, goal).await;
        inner.closed.set(true);
        inner.commit.stop();
        inner.pressure.notify_one();
        inner.growth.notify_one();
        inner.cleaner.news.notify_one();
        inner.unlinked.news.notify_one();
        inner.index_memory.wake();
        inner.closing.notify_all();
        let cells: Vec<Rc<LogCell>> = inner.logs.borrow().values().cloned().collect();
        for cell in &cells {
            let health = &mut cell.core.borrow_mut().health;
            if *health == Health::Serving {
                *health = Health::Gone;
            }
        }
        inner.commit.notify(&cells);
        // None of them may touch a file of the folder when this returns: it may be removed. The logs are gone by now, so
        // that whoever held a turn gives it back.
        let tasks = std::mem::take(&mut *inner.tasks.borrow_mut());
        for task in tasks {
            task.await;
        }
        inner.commit.ended().await;
        if inner.options.shard == 0 {
            inner.ages.keep(&inner.options.data_dir, Duration::ZERO).await;
        }
        result
    }
}
