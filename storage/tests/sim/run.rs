//! One run: a machine, its lives one after the other, and after each start the comparison of what is there with what must be.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::planted::Planted;
use reactor::sim::{Fault, MachineId, On, Options, Random, Simulation};
use reactor::{Priority, spawn};
use storage::limits::BLOCK;
use storage::types::{LogId, Offset};
use storage::{Direct, LogConfig, StorageError, Store, StoreOptions, StoreStats, place_anew};

use crate::checks;
use crate::folders::{self, Removal};
use crate::left_behind;
use crate::model::{Model, shard_of};
use crate::moment::Awaited;
use crate::plan::{End, Life, Moment, Plan, Remedy, Trouble, clock_wrong_by, log_config};
use crate::work::{self, Orders, Shard};

/// What every batch of runs must have seen, so that it was not idle.
pub(crate) const COUNTED: [&str; 34] = [
    "acknowledged",
    "duplicates",
    "reads",
    "truncated",
    "begun anew",
    "marked",
    "followed",
    "deleted and created again",
    "rolled",
    "passes of compaction",
    "records compacted away",
    "compactions without room",
    "refused for space",
    "resumed after full",
    "made room by deletion",
    "rests",
    "power cuts",
    "kills",
    "closes",
    "cuts in recovery",
    "shard changes",
    "ring wrapped",
    "checkpoints",
    "carried",
    "synced together",
    "blocks written in place",
    "made together",
    "poisoned",
    "commits replayed",
    "replays relieved",
    "refused to start",
    "wrong clocks",
    "ends at a checkpoint",
    "starts on a disk that others keep full",
];

/// Bytes of segments that may stay when everything was deleted on a full disk: of logs that are being truncated just then.
const LEFT_BEHIND_MAX: u64 = 64 << 10;

/// What a run has and saw.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) options: StoreOptions,
    pub(crate) active_logs: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Seen {
    pub(crate) fn new(options: StoreOptions, active_logs: u64) -> Self {
        Self { options, active_logs, counts: COUNTED.iter().map(|what| (*what, 0)).collect() }
    }

    /// Counts one of [`COUNTED`].
    pub(crate) fn add(&mut self, what: &'static str, count: u64) {
        *self.counts.get_mut(what).expect("it is counted") += count;
    }

    pub(crate) fn get(&self, what: &str) -> u64 {
        self.counts[what]
    }

    pub(crate) fn add_all(&mut self, other: &Seen) {
        for (what, count) in &other.counts {
            self.add(what, *count);
        }
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = COUNTED.iter().map(|what| format!("{what} {}", self.get(what))).collect();
        f.write_str(&all.join(", "))
    }
}

/// What a run gives.
pub(crate) struct Outcome {
    pub(crate) seen: Seen,
    pub(crate) hash: u64,
}

struct Run {
    simulation: Simulation,
    machine: MachineId,
    plan: Plan,
    model: Rc<RefCell<Model>>,
    seen: Rc<RefCell<Seen>>,
    random: Rc<Random>,
    shards_before: Cell<u32>,
    /// Every shard recovered in the last life.
    recovered: Cell<bool>,
    /// Draws what others try with the folders.
    folders: Random,
    /// A start was refused, as it may be on a disk that fails.
    refused: Rc<Cell<bool>>,
    orders: Rc<Orders>,
    /// Draws when a store is left alone.
    rests: Random,
    /// Draws by how much the machine's clock is wrong.
    clocks: Random,
    /// Draws whether others keep the disk full.
    neighbours: Random,
    /// So many shards have had space for their checkpoints.
    roomy: Cell<u32>,
    /// This life is one of so many shards, on a disk that others keep full: it must start all the same.
    must_start: Cell<bool>,
}

/// Runs one seed. Panics when a promise is broken; the last events are printed then.
pub(crate) fn run(seed: u64, planted: Option<Planted>) -> Outcome {
    let plan = Plan::new(seed);
    let simulation = Simulation::new(Options::new(seed));
    if let Some(bug) = planted {
        simulation.plant(bug);
    }
    let machine = simulation.machine(u64::MAX, plan.fua);
    simulation.set_sector(machine, plan.sector);
    simulation.set_loses_new_blocks(machine, !Random::new(seed, "new blocks").one_in(4));
    let seen = Rc::new(RefCell::new(Seen::new(plan.options.clone(), plan.active_logs)));
    let run = Run {
        simulation,
        machine,
        model: Rc::new(RefCell::new(Model::default())),
        seen,
        random: Rc::new(Random::new(seed, "workload")),
        plan,
        shards_before: Cell::new(0),
        recovered: Cell::new(false),
        folders: Random::new(seed, "intruders"),
        refused: Rc::default(),
        orders: Rc::default(),
        rests: Random::new(seed, "rests"),
        clocks: Random::new(seed, "clocks"),
        neighbours: Random::new(seed, "neighbours"),
        roomy: Cell::new(0),
        must_start: Cell::new(false),
    };
    run.make_logs();
    let guard = PrintOnPanic { simulation: &run.simulation, quiet: planted.is_some() };
    for life in run.plan.lives.clone() {
        run.live(&life);
    }
    let (trouble, moment) = (Trouble::None, Moment::Any);
    let last = Life { shards: 1, length_us: 0, end: End::Close, early: false, trouble, moment };
    run.live(&last);
    folders::check(&run.simulation, run.machine, &run.plan.options, &run.model.borrow());
    drop(guard);
    let seen = run.seen.borrow().clone();
    Outcome { seen, hash: run.simulation.trace_hash() }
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
    fn make_logs(&self) {
        let mut model = self.model.borrow_mut();
        for number in 0..self.plan.active_logs + self.plan.idle_logs {
            let idempotent = self.random.one_in(2);
            let config =
                LogConfig { segment_ms: self.plan.segment_ms, ..log_config(&self.random, self.plan.tables) };
            model.create(&format!("topic-{number}"), config, idempotent);
        }
    }

    fn live(&self, life: &Life) {
        say(|| format!("{life:?}"));
        self.start_wrongly();
        self.set_clock();
        let begin = reactor::now();
        let length = Duration::from_micros(life.length_us);
        if self.roomy.get() != life.shards {
            self.roomy.set(0);
        }
        self.must_start.set(false);
        self.trouble(life);
        let before = self.shards_before.replace(life.shards);
        if before != life.shards {
            self.seen.borrow_mut().add("shard changes", 1);
        }
        let deadline = begin + length;
        let placed = self.lay_out(life);
        let patience = begin + Duration::from_secs(120);
        // A removal comes last and is short: a cut in the middle of one must be aimed at.
        let removal = (life.early && life.shards < before).then(|| Removal::new(life.shards, &self.folders));
        let until = if life.early && removal.is_none() { deadline } else { patience };
        self.refused.set(false);
        let awaited = Awaited::new(life.moment, &self.simulation, self.machine);
        let ends_now = || life.early && awaited.has_come(&self.simulation, self.machine);
        self.simulation.run_until(until, || {
            let under_way = |removal: &Removal| removal.is_under_way(&self.simulation, self.machine);
            placed.get() || self.refused.get() || removal.as_ref().is_some_and(under_way) || ends_now()
        });
        let laid_out = placed.get();
        assert!(laid_out || life.early || self.refused.get(), "the folder is not laid out after two minutes");
        let opened = Rc::new(Cell::new(0));
        let closed = Rc::new(Cell::new(0));
        let stop = Rc::new(Cell::new(false));
        if laid_out {
            self.start_shards(life, &opened, &closed, &stop);
            let has_opened = || opened.get() == life.shards || self.refused.get();
            self.simulation.run_until(until, || has_opened() || ends_now());
            let recovered = opened.get() == life.shards;
            self.recovered.set(recovered);
            if recovered && life.trouble == Trouble::None {
                self.roomy.set(life.shards);
            }
            let on_full = u64::from(recovered && self.must_start.get());
            self.seen.borrow_mut().add("starts on a disk that others keep full", on_full);
            if recovered && life.trouble == Trouble::None && self.folders.one_in(8) {
                let options = self.plan.options.clone();
                self.try_out(move || async move { folders::intrude(&options, true).await });
            }
            assert!(
                recovered || life.early || self.refused.get(),
                "recovery has not ended after two minutes"
            );
            if life.early {
                self.seen.borrow_mut().add("cuts in recovery", u64::from(!recovered));
            }
            if recovered && life.length_us > 0 {
                let end = reactor::now() + length;
                self.simulation.run_until(end, ends_now);
                self.after_trouble(life);
                if life.trouble == Trouble::None && self.rests.one_in(6) {
                    self.rest();
                }
            }
        }
        let at_moment = awaited.wait(&self.simulation, self.machine);
        self.seen.borrow_mut().add("ends at a checkpoint", u64::from(at_moment));
        if self.refused.get() {
            self.seen.borrow_mut().add("refused to start", 1);
            self.end(&Life { end: End::Kill, ..life.clone() }, &closed, &stop);
        } else {
            self.end(life, &closed, &stop);
        }
    }

    fn set_clock(&self) {
        let kept = self.plan.options.data_dir.join("clock");
        let is_new = !self.simulation.files(self.machine).iter().any(|(path, _)| Path::new(path) == kept);
        let wrong_by = clock_wrong_by(&self.clocks, is_new);
        say(|| format!("the clock is wrong by {wrong_by} ms"));
        self.simulation.set_wall_clock_wrong_by(wrong_by);
        self.seen.borrow_mut().add("wrong clocks", u64::from(wrong_by != 0));
    }

    /// Between two lives somebody may start something else in the same folders, or with other settings.
    fn start_wrongly(&self) {
        // Before a whole start the folders are nobody's yet.
        if !self.recovered.replace(false) {
            return;
        }
        let (options, catalog) = (self.plan.options.clone(), self.model.borrow().catalog());
        match self.folders.below(8) {
            0 => self.try_out(move || async move { folders::intrude(&options, false).await }),
            1 => self.try_out(move || async move { folders::start_elsewhere(&options, &catalog).await }),
            _ => return,
        }
        self.simulation.kill(self.machine);
    }

    /// Lets something come to its end on a reactor of its own.
    fn try_out<Fut: Future<Output = ()> + 'static>(&self, what: impl FnOnce() -> Fut + 'static) {
        let done = Rc::new(Cell::new(false));
        let ended = done.clone();
        self.simulation.start(self.machine, move || async move {
            what().await;
            ended.set(true);
        });
        let patience = reactor::now() + Duration::from_secs(120);
        assert!(self.simulation.run_until(patience, || done.get()), "no answer after two minutes");
    }

    /// What goes wrong with the disk in this life.
    fn trouble(&self, life: &Life) {
        self.orders.segments_fail.set(life.trouble == Trouble::SegmentFails);
        let after = self.random.range(5..400);
        let fault = |on, path: &str| Fault { on, path: path.into(), errno: 5, after, times: 1 };
        match life.trouble {
            Trouble::None => {}
            Trouble::RingFails => {
                let on = if self.random.one_in(2) { On::Write } else { On::Sync };
                self.simulation.fail(self.machine, fault(on, "ring-"));
            }
            Trouble::SegmentFails => {
                let on = if self.random.one_in(2) { On::Write } else { On::Sync };
                let after = self.random.below(20);
                let errno = self.plan.segment_errno;
                let fault = match self.plan.options.direct {
                    Direct::Required => Fault { after, errno, ..fault(on, "/topics/") },
                    // The sync of a first segment, not of its folder or its indexes.
                    Direct::Off => Fault { after, errno, ..fault(On::Sync, "0000.log") },
                };
                self.simulation.fail(self.machine, fault);
            }
            Trouble::Full if self.neighbours.one_in(2) => {
                self.simulation.set_neighbour(self.machine, true);
                self.must_start.set(self.roomy.get() == life.shards);
            }
            Trouble::Full => {
                let room = self.plan.options.free_bytes_min + self.random.range(0..400 << 10);
                self.simulation.set_capacity(self.machine, self.simulation.used(self.machine) + room);
            }
            Trouble::Slow => self.simulation.slow_disks(20),
        }
    }

    fn may_refuse(&self, life: &Life) -> bool {
        life.trouble != Trouble::None && !self.must_start.get()
    }

    /// After a full disk there is room again, and appends are taken without a restart.
    fn after_trouble(&self, life: &Life) {
        if life.trouble != Trouble::Full || life.early {
            return;
        }
        if self.plan.remedy == Remedy::Deletion {
            self.make_room_by_deletion();
        }
        self.simulation.set_capacity(self.machine, u64::MAX);
        self.simulation.set_neighbour(self.machine, false);
        if self.seen.borrow().get("refused for space") > 0 {
            let before = self.seen.borrow().get("acknowledged");
            let patience = reactor::now() + Duration::from_secs(20);
            let resumed =
                self.simulation.run_until(patience, || self.seen.borrow().get("acknowledged") > before + 3);
            assert!(resumed, "nothing is acknowledged 20 s after there is room again");
            self.seen.borrow_mut().add("resumed after full", 1);
        }
    }

    /// Nobody does anything for a while, but that all records may be deleted: what segments have left behind goes by itself.
    fn rest(&self) {
        let a_while = |ms| self.simulation.run_until(reactor::now() + Duration::from_millis(ms), || false);
        let deletes = self.rests.one_in(2);
        self.orders.rest.set(true);
        self.orders.delete.set(deletes);
        let (first, most) = (reactor::now(), left_behind::longest());
        let passes = || self.seen.borrow().get("passes of compaction");
        let (mut begun, mut passes_before) = (first, passes());
        loop {
            a_while(300);
            // The last segments of compacted logs end one after the other, and are replaced, while nobody does anything.
            if std::mem::replace(&mut passes_before, passes()) != passes() {
                assert!(first.elapsed() < Duration::from_secs(300), "compaction comes to no end");
                begun = reactor::now();
            }
            let files = self.simulation.files(self.machine);
            let left = left_behind::of_logs(&files, &self.model.borrow(), deletes);
            if left.is_empty() {
                break;
            }
            assert!(begun.elapsed() < most, "no log has these files any more, for {most:?}: {left:?}");
        }
        self.orders.delete.set(false);
        self.orders.rest.set(false);
        self.seen.borrow_mut().add("rests", 1);
        a_while(self.rests.range(20..60));
    }

    /// When all records are deleted, their files go although the disk is full, and appends are taken where that makes room.
    fn make_room_by_deletion(&self) {
        self.orders.delete.set(true);
        let acknowledged = || self.seen.borrow().get("acknowledged");
        let before = acknowledged();
        let patience = reactor::now() + Duration::from_secs(5);
        let resumed = self.simulation.run_until(patience, || acknowledged() > before + 3);
        self.orders.delete.set(false);
        let in_segments =
            |(path, _): &(String, u64)| path.contains("/topics/") && crate::has_extension(path, "log");
        // Nobody deletes in a log whose truncation the disk has refused.
        let model = self.model.borrow();
        let truncated = model.live.iter().filter(|(_, log)| log.truncating.is_some());
        let truncated: Vec<String> = truncated.map(|(id, _)| format!("-{id:016x}/")).collect();
        let deletes = |(path, _): &(String, u64)| !truncated.iter().any(|folder| path.contains(folder));
        let left = self.simulation.files(self.machine).into_iter().filter(in_segments).filter(deletes);
        let files: Vec<_> = left.collect();
        let left: u64 = files.iter().map(|(_, bytes)| bytes).sum();
        assert!(
            resumed || left < LEFT_BEHIND_MAX,
            "all is deleted, and {left} bytes of segments stay: {files:?}"
        );
        let refused = self.seen.borrow().get("refused for space") > 0;
        self.seen.borrow_mut().add("made room by deletion", u64::from(resumed && refused));
    }

    /// Lays the folder out for the life's number of shards, on a reactor of its own, as a broker does.
    fn lay_out(&self, life: &Life) -> Rc<Cell<bool>> {
        let done = Rc::new(Cell::new(false));
        let (placed, options) = (done.clone(), self.plan.options.clone());
        let (catalog, shards) = (self.model.borrow().catalog(), life.shards);
        let (may_refuse, refused) = (self.may_refuse(life), self.refused.clone());
        self.simulation.start(self.machine, move || async move {
            let placing = async {
                let dir = folders::take(&options).await?;
                let place = |id: LogId| shard_of(id.0, shards);
                place_anew(&dir, &options, &catalog, shards, place).await?;
                Ok::<_, StorageError>(dir)
            };
            match placing.await {
                Ok(dir) => {
                    placed.set(true);
                    // The folders are this broker's until the machine stops.
                    std::future::pending::<()>().await;
                    drop(dir);
                }
                Err(error) if may_refuse => refused.set(error.to_string().len() > 10),
                Err(error) => panic!("the folder is refused: {error}"),
            }
        });
        done
    }

    fn start_shards(
        &self,
        life: &Life,
        opened: &Rc<Cell<u32>>,
        closed: &Rc<Cell<u32>>,
        stop: &Rc<Cell<bool>>,
    ) {
        for index in 0..life.shards {
            let shared = (opened.clone(), closed.clone(), stop.clone());
            let (model, seen, random) = (self.model.clone(), self.seen.clone(), self.random.clone());
            let options = StoreOptions { shard: index, ..self.plan.options.clone() };
            let (shards, producers, times) = (life.shards, self.plan.producers, self.plan.times);
            let (length_us, tables) = (life.length_us, self.plan.tables);
            let orders = self.orders.clone();
            let (may_refuse, refused) = (self.may_refuse(life), self.refused.clone());
            self.simulation.start(self.machine, move || async move {
                let (opened, closed, stop) = shared;
                let catalog = model.borrow().catalog();
                let (store, report) = match Store::open(options.clone(), &catalog).await {
                    Ok(opened) => opened,
                    Err(error) if may_refuse => return refused.set(error.to_string().len() > 10),
                    Err(error) => panic!("shard {index} does not start: {error}"),
                };
                checks::bounds::recovery(&report, &options);
                seen.borrow_mut().add("commits replayed", report.commits);
                seen.borrow_mut().add("replays relieved", report.relieved);
                let shard = Shard { index, shards, store, model, random, seen, times, tables, orders };
                compare(&shard).await;
                shard.store.set_cleaner(tables.map(|tables| tables.cleaner));
                let nobody_comes = length_us == 0;
                while nobody_comes && shard.store.stats().leftovers > 0 {
                    reactor::sleep(Duration::from_millis(1)).await;
                }
                opened.set(opened.get() + 1);
                for _ in 0..if nobody_comes { 0 } else { producers } {
                    spawn(Priority::Latency, "produce", work::produce(shard.clone())).detach();
                }
                for _ in 0..2 {
                    spawn(Priority::Latency, "consume", work::consume(shard.clone())).detach();
                }
                if !nobody_comes {
                    spawn(Priority::Latency, "disturb", work::disturb(shard.clone())).detach();
                    for _ in 0..2 {
                        spawn(Priority::Latency, "replicate", crate::replica::replicate(shard.clone()))
                            .detach();
                    }
                    spawn(Priority::Latency, "make-room", work::make_room(shard.clone())).detach();
                }
                let mut stats = StoreStats::default();
                while !stop.get() {
                    reactor::sleep(Duration::from_millis(if shard.orders.rest.get() { 20 } else { 1 })).await;
                    take_counters(&shard, &mut stats);
                }
                close(&shard).await;
                closed.set(closed.get() + 1);
            });
        }
    }

    fn end(&self, life: &Life, closed: &Rc<Cell<u32>>, stop: &Rc<Cell<bool>>) {
        match life.end {
            End::PowerCut => {
                self.seen.borrow_mut().add("power cuts", 1);
                self.simulation.power_cut(self.machine);
            }
            End::Kill => {
                self.seen.borrow_mut().add("kills", 1);
                self.simulation.kill(self.machine);
            }
            End::Close => {
                self.seen.borrow_mut().add("closes", 1);
                stop.set(true);
                let patience = reactor::now() + Duration::from_secs(120);
                let all = || closed.get() == life.shards;
                assert!(self.simulation.run_until(patience, all), "not closed after two minutes");
                self.simulation.kill(self.machine);
            }
        }
        self.simulation.heal(self.machine);
        self.simulation.slow_disks(1);
        self.simulation.set_capacity(self.machine, u64::MAX);
        self.simulation.set_neighbour(self.machine, false);
        for log in self.model.borrow_mut().live.values_mut() {
            log.offline = false;
            if let Some(producer) = &mut log.idempotent {
                producer.busy = false;
            }
        }
    }
}

/// Tells what happens, when `SIM_VERBOSE` is set.
pub(crate) fn say(what: impl FnOnce() -> String) {
    if std::env::var_os("SIM_VERBOSE").is_some() {
        eprintln!("{:>14.3} us  {}", reactor::now().as_ns() as f64 / 1e3 - 1e6, what());
    }
}

/// After a recovery: every log of the shard is as promised, and every batch in it is read and compared.
async fn compare(shard: &Shard) {
    let ids = shard.model.borrow().on_shard(shard.index, shard.shards);
    for id in ids {
        let spec = match shard.model.borrow().live.get(&id) {
            Some(log) => log.spec.clone(),
            None => continue,
        };
        let log = shard.store.create_log(spec).expect("the store is open");
        {
            let mut model = shard.model.borrow_mut();
            let Some(known) = model.live.get_mut(&id) else { continue };
            say(|| format!("log {id} is there from {} to {}", log.start_offset(), log.end_offset()));
            checks::lost::settle(known, log.start_offset().0, log.end_offset().0);
            assert_eq!(log.flushed_offset(), log.end_offset(), "log {id}: recovered and not flushed");
            checks::ends::check(known, &log);
            checks::duplicates::check(known);
            // What was in flight is decided now.
            known.start = log.start_offset().0;
            known.start_max = known.start;
            known.retaining = 0;
        }
        let (mut from, mut records) = (log.start_offset(), Vec::new());
        while from < log.flushed_offset() {
            let read = log.with_uncommitted().read(from, 100_000, Offset::MAX).await;
            let bytes = match read {
                Ok(read) => read.into_bytes().await.expect("files have what they promise"),
                Err(error) => panic!("log {id}: cannot be read at {from}: {error}"),
            };
            let mut model = shard.model.borrow_mut();
            let Some(known) = model.live.get_mut(&id) else { break };
            let next = if known.is_compacted() {
                let (next, read) = checks::tables::check(known, from.0, bytes, None);
                records.extend(read);
                if next == known.end() {
                    checks::tables::check_whole(known, known.start, &records);
                }
                next
            } else {
                checks::bytes::check(known, from.0, bytes)
            };
            assert!(next > from.0, "log {id}: nothing at {from} of {}", log.flushed_offset());
            checks::shown::note(known, next, log.flushed_offset().0);
            from = Offset(next);
        }
    }
}

fn take_counters(shard: &Shard, before: &mut StoreStats) {
    let stats = shard.store.stats();
    let mut seen = shard.seen.borrow_mut();
    let laps = |stats: &StoreStats| stats.commits.bytes / stats.ring_bytes.max(1);
    seen.add("ring wrapped", laps(&stats).saturating_sub(laps(before)));
    seen.add("checkpoints", stats.checkpoints - before.checkpoints);
    seen.add("records compacted away", stats.compaction_removed_records - before.compaction_removed_records);
    seen.add("passes of compaction", stats.compaction_passes - before.compaction_passes);
    seen.add("compactions without room", stats.compaction_waits - before.compaction_waits);
    let may_fail = shard.orders.segments_fail.get();
    assert!(stats.uncleanable_logs == 0 || may_fail, "a log cannot be compacted, and its disk is well");
    seen.add("carried", stats.carried - before.carried);
    seen.add("synced together", stats.shared_syncs - before.shared_syncs);
    let in_place = |stats: &StoreStats| (stats.writeback_bytes - stats.writeback_copied_bytes) / BLOCK;
    seen.add("blocks written in place", in_place(&stats) - in_place(before));
    seen.add("made together", stats.made_in_bulk - before.made_in_bulk);
    seen.add("poisoned", u64::from(stats.poisoned && !before.poisoned));
    *before = stats;
}

/// A clean end: everything staged is durable.
async fn close(shard: &Shard) {
    let ids = shard.model.borrow().on_shard(shard.index, shard.shards);
    if shard.store.close().await.is_err() {
        return;
    }
    let mut model = shard.model.borrow_mut();
    for id in ids {
        let Some(known) = model.live.get_mut(&id) else { continue };
        for batch in &mut known.batches {
            batch.acknowledged |= known.truncating.is_none() && !known.offline;
        }
    }
}
