//! Runs one seed: a sequence of incarnations on one machine. After each recovery, the store is compared with
//! the model.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Random, Simulation};
use reactor::{Priority, spawn};
use storage::limits::BLOCK;
use storage::types::{LogId, Offset};
use storage::{DirectIo, LogConfig, StorageError, Store, StoreOptions, StoreStats, reshard};

use crate::checks;
use crate::coverage::Coverage;
use crate::crash_point::CrashPointWatcher;
use crate::directories::{self, RemovalWatcher};
use crate::model::Model;
use crate::moves::{self, Moves};
use crate::obsolete_files;
use crate::plan::{CrashPoint, DiskFault, Exit, Incarnation, Plan, Remedy, log_config, pick_clock_skew_ms};
use crate::workload::{self, Controls, Shard};

/// Segment bytes that may remain after deleting all records on a full disk, because logs may be in the middle
/// of a truncation.
const REMAINING_SEGMENT_BYTES_MAX: u64 = 64 << 10;

/// The coverage and trace hash of a run.
pub(crate) struct Outcome {
    pub(crate) coverage: Coverage,
    pub(crate) hash: u64,
}

struct Run {
    simulation: Simulation,
    machine: MachineId,
    plan: Plan,
    has_moves: bool,
    model: Rc<RefCell<Model>>,
    coverage: Rc<RefCell<Coverage>>,
    random: Rc<Random>,
    previous_shards: Cell<u32>,
    /// Whether every shard completed recovery in the last incarnation.
    recovered: Cell<bool>,
    /// The random stream for directory checks.
    dir_random: Random,
    /// Whether startup failed, which is allowed on a faulty disk.
    startup_failed: Rc<Cell<bool>>,
    controls: Rc<Controls>,
    /// The random stream for idle periods.
    idle_random: Random,
    /// The random stream for wall clock errors.
    clock_random: Random,
    /// The random stream that decides whether another process keeps the disk full.
    neighbor_random: Random,
    /// The shard count for which checkpoint space has been reserved, or 0.
    shards_with_reserve: Cell<u32>,
    /// Whether this incarnation must start although another process keeps the disk full, because its
    /// checkpoint space is reserved.
    must_start: Cell<bool>,
    /// The number of incarnations that have ended.
    incarnations: Cell<usize>,
    /// The number of failed writebacks at the last power cut. The kernel may not have reported later ones yet.
    settled_writebacks: Cell<u64>,
}

/// The bit of a seed that selects a file system without `fallocate`.
pub(crate) const WITHOUT_FALLOCATE: u64 = 1 << 48;

/// Runs one seed. If an invariant is violated, prints the last events and panics.
pub(crate) fn run(seed: u64, injected_bug: Option<InjectedBug>) -> Outcome {
    let plan = Plan::new(seed);
    let simulation = Simulation::new(Options::new(seed));
    if let Some(bug) = injected_bug {
        simulation.inject_bug(bug);
    }
    let machine = simulation.machine(u64::MAX, plan.fua);
    simulation.set_fallocate(machine, seed & WITHOUT_FALLOCATE == 0);
    simulation.set_sector(machine, plan.sector);
    simulation.set_memory_pressure(machine, plan.memory_pressure);
    simulation.set_loses_new_blocks(machine, !Random::new(seed, "new blocks").one_in(4));
    let coverage = Rc::new(RefCell::new(Coverage::new(plan.options.clone(), plan.active_logs)));
    let run = Run {
        simulation,
        machine,
        model: Rc::new(RefCell::new(Model {
            has_live_records: seed & crate::compaction::WITH_LIVE_RECORDS != 0,
            ..Model::default()
        })),
        coverage,
        random: Rc::new(Random::new(seed, "workload")),
        plan,
        has_moves: seed & moves::WITH_MOVES != 0,
        previous_shards: Cell::new(0),
        recovered: Cell::new(false),
        dir_random: Random::new(seed, "intruders"),
        startup_failed: Rc::default(),
        controls: Rc::default(),
        idle_random: Random::new(seed, "rests"),
        clock_random: Random::new(seed, "clocks"),
        neighbor_random: Random::new(seed, "neighbours"),
        shards_with_reserve: Cell::new(0),
        must_start: Cell::new(false),
        incarnations: Cell::new(0),
        settled_writebacks: Cell::new(0),
    };
    run.create_logs();
    let guard = PrintOnPanic { simulation: &run.simulation, quiet: injected_bug.is_some() };
    for mut incarnation in run.plan.incarnations.clone() {
        if run.may_have_unreported_error() {
            incarnation.disk_fault = DiskFault::UnreportedError;
        }
        run.run_incarnation(&incarnation);
    }
    if run.may_have_unreported_error() {
        run.simulation.power_cut(machine);
    }
    let (disk_fault, crash_point) = (DiskFault::None, CrashPoint::Any);
    let last =
        Incarnation { shards: 1, duration_us: 0, exit: Exit::Close, early: false, disk_fault, crash_point };
    run.run_incarnation(&last);
    directories::check(&run.simulation, run.machine, &run.plan.options, &run.model.borrow());
    drop(guard);
    let (mut coverage, disk) = (run.coverage.borrow().clone(), run.simulation.disk_stats(machine));
    coverage.add("pages evicted", disk.evicted_pages);
    coverage.add("background writebacks", disk.background_writebacks);
    coverage.add("failed writebacks", disk.failed_writebacks);
    Outcome { coverage, hash: run.simulation.trace_hash() }
}

struct PrintOnPanic<'a> {
    simulation: &'a Simulation,
    quiet: bool,
}

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.quiet {
            eprintln!("{}", self.simulation.last_events());
        }
    }
}

impl Run {
    fn create_logs(&self) {
        let mut model = self.model.borrow_mut();
        for number in 0..self.plan.active_logs + self.plan.idle_logs {
            let idempotent = self.random.one_in(2);
            let config = LogConfig {
                segment_ms: self.plan.segment_ms,
                ..log_config(&self.random, self.plan.compaction)
            };
            model.create(&format!("topic-{number}"), config, idempotent);
        }
    }

    /// Runs one incarnation: startup, recovery, workload and exit.
    fn run_incarnation(&self, incarnation: &Incarnation) {
        trace(|| format!("{incarnation:?}"));
        self.attempt_invalid_startup();
        self.set_clock();
        let started = reactor::now();
        let duration = Duration::from_micros(incarnation.duration_us);
        if self.shards_with_reserve.get() != incarnation.shards {
            self.shards_with_reserve.set(0);
        }
        self.must_start.set(false);
        self.inject_disk_fault(incarnation);
        let before = self.previous_shards.replace(incarnation.shards);
        if before != incarnation.shards {
            self.coverage.borrow_mut().add("shard changes", 1);
        }
        let planned_end = started + duration;
        let layout_done = self.lay_out(incarnation);
        let startup_deadline = started + Duration::from_secs(120);
        // Removing shard directories is the last step and is brief, so a crash has to be aimed at it.
        let removal = (incarnation.early && incarnation.shards < before)
            .then(|| RemovalWatcher::new(incarnation.shards, &self.dir_random));
        let until = if incarnation.early && removal.is_none() { planned_end } else { startup_deadline };
        self.startup_failed.set(false);
        let watcher = CrashPointWatcher::new(incarnation.crash_point, &self.simulation, self.machine);
        let ends_now = || incarnation.early && watcher.is_reached(&self.simulation, self.machine);
        self.simulation.run_until(until, || {
            let in_progress =
                |removal: &RemovalWatcher| removal.is_in_progress(&self.simulation, self.machine);
            layout_done.get()
                || self.startup_failed.get()
                || removal.as_ref().is_some_and(in_progress)
                || ends_now()
        });
        let laid_out = layout_done.get();
        assert!(
            laid_out || incarnation.early || self.startup_failed.get(),
            "shard layout timed out after two minutes"
        );
        let opened = Rc::new(Cell::new(0));
        let closed = Rc::new(Cell::new(0));
        let stop = Rc::new(Cell::new(false));
        if laid_out {
            self.start_shards(incarnation, &opened, &closed, &stop);
            let has_opened = || opened.get() == incarnation.shards || self.startup_failed.get();
            self.simulation.run_until(until, || has_opened() || ends_now());
            let recovered = opened.get() == incarnation.shards;
            self.recovered.set(recovered);
            if recovered && incarnation.disk_fault == DiskFault::None {
                self.shards_with_reserve.set(incarnation.shards);
            }
            let on_full = u64::from(recovered && self.must_start.get());
            self.coverage.borrow_mut().add("startups on a full disk", on_full);
            if recovered && incarnation.disk_fault == DiskFault::None && self.dir_random.one_in(8) {
                let options = self.plan.options.clone();
                self.run_task(move || async move { directories::check_exclusive(&options, true).await });
            }
            assert!(
                recovered || incarnation.early || self.startup_failed.get(),
                "recovery timed out after two minutes"
            );
            if incarnation.early {
                self.coverage.borrow_mut().add("crashes during recovery", u64::from(!recovered));
            }
            if recovered && incarnation.duration_us > 0 {
                let end = reactor::now() + duration;
                self.simulation.run_until(end, ends_now);
                self.recover_from_full_disk(incarnation);
                if incarnation.disk_fault == DiskFault::None && self.idle_random.one_in(6) {
                    self.idle();
                }
            }
        }
        let at_crash_point = watcher.wait(&self.simulation, self.machine);
        self.coverage.borrow_mut().add("crashes at a checkpoint", u64::from(at_crash_point));
        if self.startup_failed.get() {
            self.coverage.borrow_mut().add("failed startups", 1);
            self.exit(&Incarnation { exit: Exit::Kill, ..incarnation.clone() }, &closed, &stop);
        } else {
            self.exit(incarnation, &closed, &stop);
        }
    }

    fn set_clock(&self) {
        let clock_file = self.plan.options.data_dir.join("clock");
        let is_new =
            !self.simulation.files(self.machine).iter().any(|(path, _)| Path::new(path) == clock_file);
        let skew_ms = pick_clock_skew_ms(&self.clock_random, is_new);
        trace(|| format!("wall clock skew: {skew_ms} ms"));
        self.simulation.set_wall_clock_skew(skew_ms);
        self.coverage.borrow_mut().add("clock skews", u64::from(skew_ms != 0));
    }

    /// Between two incarnations, sometimes attempts a misconfigured startup on the same directories.
    fn attempt_invalid_startup(&self) {
        // The directories have no owner until a startup has completed.
        if !self.recovered.replace(false) {
            return;
        }
        let (options, catalog) = (self.plan.options.clone(), self.model.borrow().catalog());
        match self.dir_random.below(8) {
            0 => self.run_task(move || async move { directories::check_exclusive(&options, false).await }),
            1 => self.run_task(move || async move {
                directories::check_foreign_commit_log_rejected(&options, &catalog).await;
            }),
            _ => return,
        }
        self.simulation.kill(self.machine);
    }

    /// Runs `task` to completion on a new reactor.
    fn run_task<Fut: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> Fut + 'static) {
        let done = Rc::new(Cell::new(false));
        let ended = done.clone();
        self.simulation.start(self.machine, move || async move {
            task().await;
            ended.set(true);
        });
        let deadline = reactor::now() + Duration::from_secs(120);
        assert!(self.simulation.run_until(deadline, || done.get()), "task timed out after two minutes");
    }

    /// Injects the incarnation's disk fault.
    fn inject_disk_fault(&self, incarnation: &Incarnation) {
        let segment_faults = [DiskFault::SegmentFails, DiskFault::WritebackFails, DiskFault::UnreportedError];
        self.controls.segments_fail.set(segment_faults.contains(&incarnation.disk_fault));
        let after = self.random.range(5..400);
        let fault = |on, path: &str| Fault { on, path: path.into(), errno: 5, after, times: 1 };
        match incarnation.disk_fault {
            DiskFault::None | DiskFault::UnreportedError => {}
            DiskFault::WritebackFails => {
                let (after, errno) = (self.random.below(10), self.plan.segment_errno);
                self.simulation
                    .fail(self.machine, Fault { after, errno, ..fault(FaultOp::Writeback, "/topics/") });
            }
            DiskFault::CommitLogFails => {
                let on = if self.random.one_in(2) { FaultOp::Write } else { FaultOp::Sync };
                self.simulation.fail(self.machine, fault(on, "ring-"));
            }
            DiskFault::HandoverFails => {
                let on = *self.random.pick(&[FaultOp::Write, FaultOp::Sync, FaultOp::Sync]);
                let (after, errno) = (self.random.below(12), self.plan.segment_errno);
                let times = *self.random.pick(&[1, u64::MAX]);
                self.simulation.fail(self.machine, Fault { after, errno, times, ..fault(on, "handover-") });
                if self.random.one_in(4) {
                    self.simulation
                        .fail(self.machine, Fault { after: 0, ..fault(FaultOp::Unlink, "handover-") });
                }
            }
            DiskFault::SegmentFails => {
                let on = if self.random.one_in(2) { FaultOp::Write } else { FaultOp::Sync };
                let after = self.random.below(20);
                let errno = self.plan.segment_errno;
                let fault = match self.plan.options.direct {
                    DirectIo::Required => Fault { after, errno, ..fault(on, "/topics/") },
                    // Fail the sync of a first segment, but not of its directory or indexes.
                    DirectIo::Off => Fault { after, errno, ..fault(FaultOp::Sync, "0000.log") },
                };
                self.simulation.fail(self.machine, fault);
            }
            DiskFault::Full if self.neighbor_random.one_in(2) => {
                self.simulation.set_noisy_neighbor(self.machine, true);
                self.must_start.set(self.shards_with_reserve.get() == incarnation.shards);
            }
            DiskFault::Full => {
                let free_bytes = self.plan.options.free_bytes_min + self.random.range(0..400 << 10);
                self.simulation.set_capacity(self.machine, self.simulation.used(self.machine) + free_bytes);
            }
            DiskFault::Slow => self.simulation.slow_disks(20),
        }
    }

    fn may_have_unreported_error(&self) -> bool {
        self.simulation.disk_stats(self.machine).failed_writebacks > self.settled_writebacks.get()
    }

    /// Returns the store options of the current incarnation.
    fn options(&self) -> StoreOptions {
        let modes = self.plan.segment_writes;
        StoreOptions {
            segment_writes: modes[self.incarnations.get() % modes.len()],
            ..self.plan.options.clone()
        }
    }

    fn may_fail_startup(&self, incarnation: &Incarnation) -> bool {
        incarnation.disk_fault != DiskFault::None && !self.must_start.get()
    }

    /// Frees space after a full disk, and checks that appends resume without a restart.
    fn recover_from_full_disk(&self, incarnation: &Incarnation) {
        if incarnation.disk_fault != DiskFault::Full || incarnation.early {
            return;
        }
        if self.plan.remedy == Remedy::Deletion {
            self.free_space_by_deletion();
        }
        self.simulation.set_capacity(self.machine, u64::MAX);
        self.simulation.set_noisy_neighbor(self.machine, false);
        if self.coverage.borrow().get("rejected for lack of space") > 0 {
            let before = self.coverage.borrow().get("acknowledged");
            let deadline = reactor::now() + Duration::from_secs(20);
            let resumed = self
                .simulation
                .run_until(deadline, || self.coverage.borrow().get("acknowledged") > before + 3);
            assert!(resumed, "no append was acknowledged within 20 s after space was freed");
            self.coverage.borrow_mut().add("resumed after full disk", 1);
        }
    }

    /// Pauses the workload, optionally deleting all records, and checks that obsolete segment files are
    /// removed in the background.
    fn idle(&self) {
        let run_for_ms = |ms| self.simulation.run_until(reactor::now() + Duration::from_millis(ms), || false);
        let deletes = self.idle_random.one_in(2);
        self.controls.paused.set(true);
        self.controls.delete_all.set(deletes);
        let (idle_since, max_lifetime) = (reactor::now(), obsolete_files::max_lifetime());
        let passes = || self.coverage.borrow().get("compaction passes");
        let (mut last_activity, mut passes_before) = (idle_since, passes());
        loop {
            run_for_ms(300);
            // Compacted logs keep rolling and replacing their last segments while idle, which restarts the
            // timer.
            if std::mem::replace(&mut passes_before, passes()) != passes() {
                assert!(idle_since.elapsed() < Duration::from_secs(300), "compaction did not finish");
                last_activity = reactor::now();
            }
            let files = self.simulation.files(self.machine);
            let obsolete = obsolete_files::find(&files, &self.model.borrow(), deletes);
            if obsolete.is_empty() {
                break;
            }
            assert!(
                last_activity.elapsed() < max_lifetime,
                "obsolete files still exist after {max_lifetime:?}: {obsolete:?}"
            );
        }
        self.controls.delete_all.set(false);
        self.controls.paused.set(false);
        self.coverage.borrow_mut().add("idle periods", 1);
        run_for_ms(self.idle_random.range(20..60));
    }

    /// Deletes all records, and checks that their files are removed despite the full disk or that appends
    /// resume.
    fn free_space_by_deletion(&self) {
        self.controls.delete_all.set(true);
        let acknowledged = || self.coverage.borrow().get("acknowledged");
        let before = acknowledged();
        let deadline = reactor::now() + Duration::from_secs(5);
        let resumed = self.simulation.run_until(deadline, || acknowledged() > before + 3);
        self.controls.delete_all.set(false);
        let is_segment =
            |(path, _): &(String, u64)| path.contains("/topics/") && crate::has_extension(path, "log");
        // Records are not deleted from a log whose truncation failed on the full disk.
        let model = self.model.borrow();
        let truncated = model.live.iter().filter(|(_, log)| log.truncating.is_some());
        let truncated: Vec<String> = truncated.map(|(id, _)| format!("-{id:016x}/")).collect();
        let is_deletable = |(path, _): &(String, u64)| !truncated.iter().any(|dir| path.contains(dir));
        let remaining =
            self.simulation.files(self.machine).into_iter().filter(is_segment).filter(is_deletable);
        let files: Vec<_> = remaining.collect();
        let remaining_bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
        assert!(
            resumed || remaining_bytes < REMAINING_SEGMENT_BYTES_MAX,
            "all records are deleted, but {remaining_bytes} bytes of segments remain: {files:?}"
        );
        let was_rejected = self.coverage.borrow().get("rejected for lack of space") > 0;
        self.coverage.borrow_mut().add("space freed by deletion", u64::from(resumed && was_rejected));
    }

    /// Lays out the data directory for the incarnation's shard count on a new reactor, as a broker does. The
    /// returned flag is set on success.
    fn lay_out(&self, incarnation: &Incarnation) -> Rc<Cell<bool>> {
        let done = Rc::new(Cell::new(false));
        let (layout_done, options) = (done.clone(), self.options());
        let (catalog, shards) = (self.model.borrow().catalog(), incarnation.shards);
        let placement = self.model.borrow().placement(shards);
        self.model.borrow_mut().holders = placement.clone();
        let (may_fail_startup, startup_failed) =
            (self.may_fail_startup(incarnation), self.startup_failed.clone());
        self.simulation.start(self.machine, move || async move {
            let layout = async {
                let dir = directories::lock(&options).await?;
                reshard(&dir, &options, &catalog, shards, |id: LogId| placement[&id.0]).await?;
                Ok::<_, StorageError>(dir)
            };
            match layout.await {
                Ok(dir) => {
                    layout_done.set(true);
                    // Keep the directories locked until the machine stops.
                    std::future::pending::<()>().await;
                    drop(dir);
                }
                Err(error) if may_fail_startup => startup_failed.set(error.to_string().len() > 10),
                Err(error) => panic!("shard layout failed: {error}"),
            }
        });
        done
    }

    fn start_shards(
        &self,
        incarnation: &Incarnation,
        opened: &Rc<Cell<u32>>,
        closed: &Rc<Cell<u32>>,
        stop: &Rc<Cell<bool>>,
    ) {
        let is_healthy = matches!(incarnation.disk_fault, DiskFault::None | DiskFault::Slow);
        let moves = self.has_moves.then(|| Moves::new(&self.model.borrow(), incarnation.shards, is_healthy));
        for index in 0..incarnation.shards {
            let shared = (opened.clone(), closed.clone(), stop.clone());
            let (model, coverage, random) = (self.model.clone(), self.coverage.clone(), self.random.clone());
            let options = StoreOptions { shard: index, ..self.options() };
            let (shards, producers, timestamps) =
                (incarnation.shards, self.plan.producers, self.plan.timestamps);
            let (duration_us, compaction) = (incarnation.duration_us, self.plan.compaction);
            let (controls, moves) = (self.controls.clone(), moves.clone());
            let (may_fail_startup, startup_failed) =
                (self.may_fail_startup(incarnation), self.startup_failed.clone());
            self.simulation.start(self.machine, move || async move {
                let (opened, closed, stop) = shared;
                let catalog = model.borrow().catalog();
                let (store, report) = match Store::open(options.clone(), &catalog).await {
                    Ok(opened) => opened,
                    Err(error) if may_fail_startup => {
                        return startup_failed.set(error.to_string().len() > 10);
                    }
                    Err(error) => panic!("shard {index} failed to start: {error}"),
                };
                checks::bounds::recovery(&report, &options);
                coverage.borrow_mut().add_recovery(&report);
                let shard = Shard {
                    index,
                    shards,
                    store,
                    model,
                    random,
                    coverage,
                    timestamps,
                    compaction,
                    controls,
                    moves,
                };
                if let Some(moves) = &shard.moves
                    && let Err(error) = moves::exchange_logs(&shard, moves, &catalog).await
                {
                    assert!(may_fail_startup, "shard {index} failed to claim its logs: {error}");
                    return startup_failed.set(true);
                }
                check_recovered_shard(&shard).await;
                shard.store.set_cleaner(compaction.map(|compaction| compaction.cleaner));
                let is_final = duration_us == 0;
                while is_final && shard.store.stats().leftovers > 0 {
                    reactor::sleep(Duration::from_millis(1)).await;
                }
                opened.set(opened.get() + 1);
                spawn_workload(&shard, if is_final { 0 } else { producers }, is_final);
                let mut stats = StoreStats::default();
                while !stop.get() {
                    reactor::sleep(Duration::from_millis(if shard.controls.paused.get() { 20 } else { 1 }))
                        .await;
                    update_coverage(&shard, &mut stats);
                }
                close(&shard).await;
                closed.set(closed.get() + 1);
            });
        }
    }

    fn exit(&self, incarnation: &Incarnation, closed: &Rc<Cell<u32>>, stop: &Rc<Cell<bool>>) {
        match incarnation.exit {
            Exit::PowerCut => {
                self.coverage.borrow_mut().add("power cuts", 1);
                self.simulation.power_cut(self.machine);
                self.settled_writebacks.set(self.simulation.disk_stats(self.machine).failed_writebacks);
            }
            Exit::Kill => {
                self.coverage.borrow_mut().add("kills", 1);
                self.simulation.kill(self.machine);
            }
            Exit::Close => {
                self.coverage.borrow_mut().add("closes", 1);
                stop.set(true);
                let deadline = reactor::now() + Duration::from_secs(120);
                let all = || closed.get() == incarnation.shards;
                assert!(self.simulation.run_until(deadline, all), "close timed out after two minutes");
                self.simulation.kill(self.machine);
            }
        }
        self.incarnations.update(|count| count + 1);
        self.simulation.heal(self.machine);
        self.simulation.slow_disks(1);
        self.simulation.set_capacity(self.machine, u64::MAX);
        self.simulation.set_noisy_neighbor(self.machine, false);
        for log in self.model.borrow_mut().live.values_mut() {
            log.offline = false;
            if let Some(producer) = &mut log.idempotent {
                producer.busy = false;
            }
        }
    }
}

/// Spawns the workload of a shard. The final incarnation only reads.
fn spawn_workload(shard: &Shard, producers: u64, is_final: bool) {
    for _ in 0..producers {
        spawn(Priority::Latency, "produce", workload::produce(shard.clone())).detach();
    }
    for _ in 0..2 {
        spawn(Priority::Latency, "consume", workload::consume(shard.clone())).detach();
    }
    if is_final {
        return;
    }
    spawn(Priority::Latency, "maintenance", workload::run_maintenance(shard.clone())).detach();
    if shard.model.borrow().has_live_records {
        spawn(Priority::Latency, "release", crate::compaction::release_records(shard.clone())).detach();
    }
    for _ in 0..2 {
        spawn(Priority::Latency, "replicate", crate::replica::replicate(shard.clone())).detach();
    }
    spawn(Priority::Latency, "delete-all", workload::delete_all_on_request(shard.clone())).detach();
    if let Some(moves) = &shard.moves {
        moves::start(shard, moves);
    }
}

/// Prints a trace message if `SIM_VERBOSE` is set.
pub(crate) fn trace(message: impl FnOnce() -> String) {
    if std::env::var_os("SIM_VERBOSE").is_some() {
        eprintln!("{:>14.3} us  {}", reactor::now().as_ns() as f64 / 1e3 - 1e6, message());
    }
}

/// Checks every log of a recovered shard against the model, reading and comparing all of its batches.
async fn check_recovered_shard(shard: &Shard) {
    let ids = shard.model.borrow().on_shard(shard.index, shard.shards);
    for id in ids {
        let spec = match shard.model.borrow().live.get(&id) {
            Some(log) => log.spec.clone(),
            None => continue,
        };
        let log = shard.store.create_log(spec).expect("store should be open");
        {
            let mut model = shard.model.borrow_mut();
            let Some(model_log) = model.live.get_mut(&id) else { continue };
            trace(|| {
                format!("log {id} recovered with offsets {} to {}", log.start_offset(), log.end_offset())
            });
            checks::durability::check_recovered(model_log, log.start_offset().0, log.end_offset().0);
            assert_eq!(log.flushed_offset(), log.end_offset(), "log {id}: recovered records are not flushed");
            checks::offsets::check(model_log, &log);
            checks::duplicates::check(model_log);
            // Recovery has settled the outcome of deletions that were in flight.
            model_log.start = log.start_offset().0;
            model_log.start_max = model_log.start;
            model_log.retention_passes = 0;
        }
        let (mut from, mut records) = (log.start_offset(), Vec::new());
        while from < log.flushed_offset() {
            let read = log.with_uncommitted().read(from, 100_000, Offset::MAX).await;
            let bytes = match read {
                Ok(read) => read.into_bytes().await.expect("read segment file"),
                Err(error) => panic!("log {id}: read at {from} failed: {error}"),
            };
            let mut model = shard.model.borrow_mut();
            let Some(model_log) = model.live.get_mut(&id) else { break };
            let next = if model_log.is_compacted() {
                let (next, read) = checks::compaction::check(model_log, from.0, bytes, None);
                records.extend(read);
                if next == model_log.end() && model_log.released.is_none() {
                    checks::compaction::check_full_scan(model_log, model_log.start, &records);
                }
                next
            } else {
                checks::bytes::check(model_log, from.0, bytes)
            };
            assert!(
                next > from.0,
                "log {id}: empty read at {from}, below flushed offset {}",
                log.flushed_offset()
            );
            checks::visibility::record_read(model_log, next, log.flushed_offset().0);
            from = Offset(next);
        }
    }
}

/// Adds the change in the store's statistics since `before` to the coverage counters.
fn update_coverage(shard: &Shard, before: &mut StoreStats) {
    let stats = shard.store.stats();
    let mut coverage = shard.coverage.borrow_mut();
    let laps = |stats: &StoreStats| stats.commits.bytes / stats.ring_bytes.max(1);
    coverage.add("commit log wraps", laps(&stats).saturating_sub(laps(before)));
    coverage.add("commits gathered", stats.gathered_commits - before.gathered_commits);
    coverage.add("commits overlapped", stats.overlapped_commits - before.overlapped_commits);
    coverage.add("checkpoints", stats.checkpoints - before.checkpoints);
    coverage
        .add("records compacted away", stats.compaction_removed_records - before.compaction_removed_records);
    coverage.add("compaction passes", stats.compaction_passes - before.compaction_passes);
    coverage.add("compactions without space", stats.compaction_waits - before.compaction_waits);
    let may_fail = shard.controls.segments_fail.get();
    assert!(stats.uncleanable_logs == 0 || may_fail, "a log is uncleanable although its disk is healthy");
    let bypassed_blocks = (stats.bypassed_bytes - before.bypassed_bytes) / BLOCK;
    coverage.add("blocks bypassed", bypassed_blocks);
    if coverage.options.bypass_bytes_min == Some(storage::limits::BYPASS_BYTES_MIN) {
        coverage.add("blocks bypassed for bandwidth", bypassed_blocks);
    }
    if stats.writeback_direct_bytes < stats.writeback_bytes {
        let direct_bytes = stats.writeback_direct_bytes - before.writeback_direct_bytes;
        coverage.add("direct blocks among buffered ones", direct_bytes / BLOCK);
    }
    coverage.add("blocks carried", stats.carried_blocks - before.carried_blocks);
    coverage.add("file system syncs", stats.shared_syncs - before.shared_syncs);
    let in_place = |stats: &StoreStats| (stats.writeback_bytes - stats.writeback_copied_bytes) / BLOCK;
    coverage.add("blocks written in place", in_place(&stats) - in_place(before));
    coverage.add("files created in bulk", stats.bulk_created_files - before.bulk_created_files);
    coverage.add("poisoned", u64::from(stats.poisoned && !before.poisoned));
    *before = stats;
}

/// Closes the store. After a clean close, all staged batches must be durable.
async fn close(shard: &Shard) {
    if let Some(moves) = &shard.moves {
        moves.stop().await;
    }
    let ids = shard.model.borrow().on_shard(shard.index, shard.shards);
    if shard.store.close().await.is_err() {
        return;
    }
    let mut model = shard.model.borrow_mut();
    for id in ids {
        let Some(model_log) = model.live.get_mut(&id) else { continue };
        for batch in &mut model_log.batches {
            batch.acknowledged |= model_log.truncating.is_none() && !model_log.offline;
        }
    }
}
