//! The machines of a single-broker simulation: one for the broker, which is repeatedly started and stopped,
//! and one for the clients.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::BrokerConfig;
use broker_node::start::ShardRecovery;
use broker_node::start::simulated::{self, Broker};
use reactor::Instant;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Random, Simulation};
use storage::StoreStats;

use crate::checkers::bounds::BoundsChecker;
use crate::checkers::recovery::{self, StartupStats};
use crate::checkers::{Verdict, budgets, directories, ownership};
use crate::history::{Counts, Phase, Shared};
use crate::mover::Aim;
use crate::plan::{Plan, Termination, pick_clock_skew_ms, pick_memory_pressure, writeback_without_space};
use crate::workload;

/// Capacity of the broker's disk, except while a test fills it.
const DISK_BYTES: u64 = 4 << 30;
/// Time allowed for releasing all client resources after the clients have disconnected.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of simulator steps between two checks of the shards.
const STEPS_PER_CHECK: u64 = 64;
/// Virtual time allowed for removing the files of deleted topics, in seconds.
const DELETION_TIMEOUT_SECS: u32 = 20;
/// How long a run waits for a move that it wants to interrupt.
const AIM_TIMEOUT: Duration = Duration::from_millis(50);
/// Virtual time allowed for any operation that must complete.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The status that the broker process reports.
#[derive(Default)]
struct ProcessStatus {
    started: Option<Result<Vec<ShardRecovery>, String>>,
    stopped: bool,
}

pub(crate) struct Cluster {
    pub(crate) sim: Simulation,
    broker: MachineId,
    clients: MachineId,
    config: BrokerConfig,
    address: SocketAddr,
    process: Rc<RefCell<ProcessStatus>>,
    stop: Option<Sender<()>>,
    shards: u32,
    previous_shards: u32,
    started_at: Instant,
    read_bytes_at_start: u64,
    handover_bytes_at_start: u64,
    disk_slowdown: u32,
    steps: u64,
    bounds: BoundsChecker,
    /// Random source for the broker's clock skew.
    clocks: Random,
    /// The last sampled statistics of this incarnation's shards.
    stats: Vec<StoreStats>,
    pub(crate) shared: Shared,
}

impl Cluster {
    pub(crate) fn new(plan: &Plan) -> Self {
        let sim = Simulation::new(Options::new(plan.seed));
        let broker = sim.machine(DISK_BYTES, plan.fua);
        sim.set_loses_new_blocks(broker, true);
        sim.set_memory_pressure(broker, pick_memory_pressure(plan.seed));
        let clients = sim.machine(DISK_BYTES, None);
        let address: SocketAddr = ([127, 0, 0, 1], 9092).into();
        Self {
            sim,
            broker,
            clients,
            config: plan.config.clone(),
            address,
            process: Rc::default(),
            stop: None,
            shards: 0,
            previous_shards: 0,
            started_at: reactor::now(),
            read_bytes_at_start: 0,
            handover_bytes_at_start: 0,
            disk_slowdown: 1,
            steps: 0,
            bounds: BoundsChecker::default(),
            clocks: Random::new(plan.seed, "clocks"),
            stats: Vec::new(),
            shared: Shared::new(plan.seed, address),
        }
    }

    /// Starts the workload clients.
    pub(crate) fn start_clients(&self, plan: Plan) {
        let shared = self.shared.clone();
        self.sim.start(self.clients, move || async move {
            workload::start(&shared, &plan);
            std::future::pending::<()>().await;
        });
    }

    /// Reads and verifies all partitions, and returns their contents.
    pub(crate) fn read_all(&mut self) -> workload::reader::Contents {
        let (shared, slot) = (self.shared.clone(), Rc::new(RefCell::new(None)));
        let read = slot.clone();
        self.sim.start(self.clients, move || async move {
            let contents = workload::reader::read_all(&shared).await;
            *read.borrow_mut() = Some(contents);
        });
        self.run_until("all partitions to be read", || slot.borrow().is_some());
        slot.take().unwrap_or_default()
    }

    /// Starts an additional client. Returns a flag that is set when it finishes.
    pub(crate) fn start_client(&self, client: impl Future<Output = ()> + 'static) -> Rc<Cell<bool>> {
        let is_done = Rc::new(Cell::new(false));
        let done = is_done.clone();
        self.sim.start(self.clients, move || async move {
            client.await;
            done.set(true);
        });
        is_done
    }

    /// Starts a new incarnation of the broker. It does not run until the simulation is stepped.
    pub(crate) fn start_broker(&mut self, shards: u32) {
        let is_new = !self.sim.files(self.broker).iter().any(|(path, _)| path == "/data/clock");
        let skew_ms = pick_clock_skew_ms(&self.clocks, is_new);
        self.sim.set_wall_clock_skew(skew_ms);
        self.count("skewed clocks", u64::from(skew_ms != 0));
        let (stop, stopping): (Sender<()>, Receiver<()>) = async_channel::bounded(1);
        self.process = Rc::default();
        self.stop = Some(stop);
        if self.shards != 0 && self.shards != shards {
            self.count("core-count changes", 1);
        }
        (self.previous_shards, self.shards) = (self.shards, shards);
        self.shared.incarnations.set(self.shared.incarnations.get() + 1);
        self.started_at = reactor::now();
        self.read_bytes_at_start = self.sim.disk_stats(self.broker).read_bytes;
        let handovers =
            self.sim.files(self.broker).into_iter().filter(|(path, _)| path.contains("/handover-"));
        self.handover_bytes_at_start = handovers.map(|(_, bytes)| bytes).sum();
        self.stats.clear();
        let (process, config, address) = (self.process.clone(), self.config.clone(), self.address);
        self.sim.start(self.broker, move || async move {
            match Broker::start(config, address, shards).await {
                Ok(broker) => {
                    process.borrow_mut().started = Some(Ok(broker.recovered().to_vec()));
                    let _ = stopping.recv().await;
                    broker.stop().await;
                    process.borrow_mut().stopped = true;
                }
                Err(error) => {
                    process.borrow_mut().started = Some(Err(error.to_string()));
                    // Any tasks that were already started exit by themselves.
                    std::future::pending::<()>().await;
                }
            }
        });
    }

    /// Returns the result of startup, or `None` while it is in progress.
    fn started(&self) -> Option<Result<Vec<ShardRecovery>, String>> {
        self.process.borrow().started.clone()
    }

    /// Returns whether the broker went down on its own, because the power failed or it exited.
    fn is_down(&self) -> bool {
        self.sim.power_has_failed(self.broker) || self.sim.has_self_terminated(self.broker)
    }

    /// Like [`Self::wait_until_started`], but returns `false` if the broker goes down first.
    pub(crate) fn wait_until_started_or_down(&mut self) -> bool {
        while self.process.borrow().started.is_none() {
            if self.is_down() {
                return false;
            }
            self.step();
            if self.started_at.elapsed() > TIMEOUT {
                self.fail(&format!("the broker did not start within {TIMEOUT:?}"));
            }
        }
        // A startup that fails because of a power failure is not an error.
        let is_up = !self.is_down();
        if is_up {
            self.wait_until_started();
        }
        is_up
    }

    /// Waits until clients can connect, and checks the cost of recovery.
    pub(crate) fn wait_until_started(&mut self) {
        let process = self.process.clone();
        self.run_until("the broker to start", || process.borrow().started.is_some());
        match self.started() {
            Some(Ok(recovered)) => {
                let replayed = recovered.iter().map(|shard| shard.report.commits).sum();
                self.count("commits replayed", replayed);
                let shards = u64::from(self.shards.max(self.previous_shards));
                let start = StartupStats {
                    duration: self.started_at.elapsed(),
                    read_bytes: self.sim.disk_stats(self.broker).read_bytes - self.read_bytes_at_start,
                    commit_log_bytes: shards * self.config.store.commit_log_bytes,
                    handover_bytes: shards * self.handover_bytes_at_start,
                    disk_slowdown: self.disk_slowdown,
                };
                self.record_verdict(recovery::check_bounded(start));
            }
            Some(Err(reason)) => self.fail(&format!("the broker failed to start: {reason}")),
            None => {}
        }
    }

    /// Runs the simulation for `time`, or until the broker goes down. Returns whether it is still up.
    pub(crate) fn run_for(&mut self, time: Duration) -> bool {
        let deadline = reactor::now() + time;
        while reactor::now() < deadline && !self.is_down() {
            if !self.step() {
                break;
            }
        }
        !self.is_down()
    }

    /// Runs the simulation until a move has reached `aim`, if one does soon.
    pub(crate) fn run_into_move(&mut self, aim: &Aim) {
        let deadline = reactor::now() + AIM_TIMEOUT;
        while !aim.is_reached() && reactor::now() < deadline && !self.is_down() && self.step() {}
        self.run_for(aim.delay);
        aim.count();
    }

    fn run_until(&mut self, what: &str, done: impl Fn() -> bool) {
        let deadline = reactor::now() + TIMEOUT;
        while !done() && self.shared.history().violation.is_none() {
            if reactor::now() > deadline || !self.step() {
                self.fail(&format!("timed out after {TIMEOUT:?} waiting for {what}"));
            }
        }
        self.fail_on_violation();
    }

    /// Waits until all workload clients have finished.
    pub(crate) fn wait_for_clients(&mut self) {
        let clients = self.shared.clients.clone();
        self.run_until("all clients to finish", || clients.get() == 0);
    }

    /// Stops the disruptive clients, and waits until the shards have released all client resources.
    pub(crate) fn wait_until_resources_released(&mut self) {
        self.shared.set_phase(Phase::Over);
        let crowd = self.shared.disruptive_clients.clone();
        self.run_until("the disruptive clients to finish", || crowd.get() == 0);
        let disconnected_at = reactor::now();
        let check = || simulated::shards().iter().try_for_each(|shard| budgets::check_released(shard));
        while let Err(leak) = check() {
            if disconnected_at.elapsed() > RELEASE_TIMEOUT || !self.step() {
                self.fail(&format!(
                    "resources were still held {RELEASE_TIMEOUT:?} after all clients disconnected: {leak}"
                ));
            }
        }
    }

    fn step(&mut self) -> bool {
        let has_more = self.sim.step();
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_CHECK) {
            self.check_shards();
        }
        has_more
    }

    /// Checks the invariants on the shards' internal state, and updates the coverage counters.
    fn check_shards(&mut self) {
        let shards = simulated::shards();
        let verdict: Verdict = shards.iter().try_for_each(|shard| {
            budgets::check(&self.config, shard)?;
            self.bounds.check(shard)
        });
        if !shards.is_empty() {
            self.stats = shards.iter().map(|shard| shard.store.stats()).collect();
            let full = self.stats.iter().filter(|stats| stats.no_space).count() as u64;
            self.count("full-disk samples", full);
            let segments = shards.iter().flat_map(|shard| shard.partitions());
            let rolled = segments.filter(|partition| partition.log.segment_count() > 1).count() as u64;
            let logs = shards.iter().flat_map(|shard| shard.partitions());
            let advanced = logs.filter(|partition| partition.log_start_offset() > 0);
            let trimmed =
                advanced.filter(|partition| partition.log.name().starts_with("__consumer_offsets")).count();
            let mut history = self.shared.history_mut();
            for (what, now) in [("rolled partitions", rolled), ("offsets logs trimmed", trimmed as u64)] {
                let max = history.counts.0.entry(what).or_default();
                *max = now.max(*max);
            }
        }
        drop(shards);
        self.record_verdict(verdict.and_then(|()| ownership::check_single_owners()));
        self.fail_on_violation();
    }

    /// Waits until the directories of the partitions deleted in any incarnation have been removed, without
    /// any client activity.
    pub(crate) fn wait_for_deletions(&mut self) {
        let mut verdict = Ok(());
        for _ in 0..DELETION_TIMEOUT_SECS {
            let shards = simulated::shards();
            let live =
                shards.iter().flat_map(|shard| shard.partitions()).map(|partition| partition.log.id().0);
            verdict = directories::check_no_orphans(&self.sim.dirs(self.broker), &live.collect());
            drop(shards);
            if verdict.is_ok() {
                break;
            }
            self.run_for(Duration::from_secs(1));
        }
        self.record_verdict(verdict);
        self.fail_on_violation();
    }

    /// Terminates the current incarnation of the broker, and clears all disk faults.
    pub(crate) fn terminate(&mut self, how: Termination) {
        self.check_shards();
        let is_recovering = self.process.borrow().started.is_none();
        self.count("broker exits", u64::from(self.sim.has_self_terminated(self.broker)));
        match how {
            Termination::PowerCut | Termination::PowerCutInControlPlane => {
                self.sim.power_cut(self.broker);
                self.count("power cuts", 1);
                self.count("power cuts during recovery", u64::from(is_recovering));
            }
            Termination::Kill => {
                self.sim.kill(self.broker);
                self.count("kills", 1);
            }
            Termination::Stop => self.stop(),
        }
        self.sim.heal(self.broker);
        self.sim.set_capacity(self.broker, DISK_BYTES);
        self.slow_disk(1);
        self.count_stats();
    }

    fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.try_send(());
        }
        let deadline = reactor::now() + TIMEOUT;
        // The broker may also exit by itself, before or during the shutdown.
        while !self.process.borrow().stopped && !self.is_down() {
            if reactor::now() > deadline || !self.step() {
                self.fail(&format!("the broker did not stop within {TIMEOUT:?}"));
            }
        }
        // The process has exited, but the machine keeps running.
        self.sim.kill(self.broker);
        self.count("stops", 1);
    }

    fn count_stats(&mut self) {
        for stats in std::mem::take(&mut self.stats) {
            self.count("commit log wraps", stats.commits.bytes / stats.ring_bytes.max(1));
            self.count("checkpoints", stats.checkpoints);
            self.count("blocks carried forward", stats.carried_blocks);
            self.count("commit logs poisoned", u64::from(stats.poisoned));
        }
    }

    /// Schedules a power failure after the control plane has made `calls` file system calls.
    pub(crate) fn fail_power_after_calls(&self, calls: u64) {
        self.sim.fail_power_after_calls(self.broker, calls);
    }

    /// Reduces the disk's free space to `free_bytes`.
    pub(crate) fn fill_disk(&self, free_bytes: u64) {
        self.sim.set_capacity(self.broker, self.sim.used(self.broker) + free_bytes);
    }

    pub(crate) fn fail_writeback(&self) {
        self.sim.fail(self.broker, writeback_without_space());
    }

    pub(crate) fn restore_disk_capacity(&self) {
        self.sim.set_capacity(self.broker, DISK_BYTES);
    }

    pub(crate) fn slow_disk(&mut self, factor: u32) {
        self.disk_slowdown = factor;
        self.sim.slow_disks(u64::from(factor));
    }

    /// Lets `after` syncs succeed and then fails `times` syncs, for files whose path contains `path`.
    pub(crate) fn fail_syncs(&self, path: &str, after: u64, times: u64) {
        let fault = Fault { on: FaultOp::Sync, path: path.to_owned(), errno: 5, after, times };
        self.sim.fail(self.broker, fault);
    }

    fn record_verdict(&self, verdict: Verdict) {
        self.shared.history_mut().record_verdict(verdict);
    }

    pub(crate) fn count(&self, what: &'static str, count: u64) {
        self.shared.history_mut().counts.add(what, count);
    }

    pub(crate) fn counts(&self) -> Counts {
        let mut counts = self.shared.history().counts.clone();
        let disk = self.sim.disk_stats(self.broker);
        counts.add("writes to a full disk", disk.no_space);
        counts.add("failed operations", disk.failed);
        counts
    }

    pub(crate) fn fail_on_violation(&self) {
        let violation = self.shared.history().violation.clone();
        if let Some(reason) = violation {
            self.fail(&reason);
        }
    }

    fn fail(&self, reason: &str) -> ! {
        let seed = self.shared.seed;
        for shard in simulated::shards() {
            eprintln!(
                "shard {}: {:?}, {:?}",
                shard.index,
                shard.store.stats(),
                shard.request_budget.snapshot()
            );
        }
        panic!(
            "seed {seed}: {reason}\n\nlast events:\n{}\nto reproduce: SEED={seed} cargo test -p \
             broker --test sim one_seed\n",
            self.sim.last_events()
        );
    }
}
