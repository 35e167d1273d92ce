//! The simulation state: machines, reactors, and the event queue that orders everything between them.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;

use super::clock::{self, WallClock};
use super::disk::Disk;
use super::links::Links;
use super::net::Net;
use super::random::Random;
use super::trace::Trace;
use super::{InjectedBug, Options};
use crate::alignment_of;
use crate::driver::Driver;
use crate::driver::ops::{OpId, OpResources};
use crate::executor::{self, Reactor};
use crate::file::AllocateMode;
use crate::knob::Knob;
use crate::limits::WRITE_PARTS_MAX;
use crate::task::Task;

/// The range of the base-2 logarithm of a late write's delay in microseconds. The delay is log-uniform from
/// 64 µs to 33 ms.
const LATE_WRITE_DELAY_US_LOG2: Range<u64> = 6..16;

/// An event scheduled in virtual time.
pub(crate) enum Event {
    /// An operation completes with a known result.
    Finish { reactor: u32, op: OpId, result: i32 },
    /// An operation is canceled.
    Cancel { reactor: u32, op: OpId },
    /// A write reaches the disk.
    Write { reactor: u32, op: OpId, handle: u32, position: u64, is_dsync: bool, then_sync: Option<OpId> },
    /// A file sync that covers the changes up to `up_to` completes.
    Sync { reactor: u32, op: OpId, handle: u32, up_to: u64 },
    /// A file system sync that covers the changes up to `up_to` completes.
    SyncFileSystem { reactor: u32, op: OpId, handle: u32, up_to: u64 },
    /// A read is served by the disk.
    Read { reactor: u32, op: OpId, handle: u32, position: u64, count: usize },
    /// Another file system call executes.
    Call { reactor: u32, op: OpId, call: Call },
    /// Delayed writes of a killed process become due on a machine's disk.
    LateWrites { machine: u32 },
    /// An additional reactor starts on a machine.
    Start { machine: u32, boot: u32, main: Main },
    /// A network event.
    Net(super::net::NetEvent),
    /// A no-op that makes virtual time advance to its timestamp.
    Tick,
}

/// A closure that creates the main future of a reactor.
pub(crate) type Main = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>>>;

/// A file system call other than a read, write or sync.
pub(crate) enum Call {
    Open { path: PathBuf, flags: i32 },
    MakeDir(PathBuf),
    Unlink { path: PathBuf, is_dir: bool },
    Rename { from: PathBuf, to: PathBuf },
    Status(PathBuf),
    Allocate { handle: u32, end: u64, mode: AllocateMode },
    WriteOut { handle: u32, range: Range<usize>, up_to: u64 },
}

/// A simulated machine with one disk.
pub(crate) struct Machine {
    pub(crate) id: u32,
    /// The boot count, incremented each time the machine's process stops.
    pub(crate) boot: Cell<u32>,
    pub(crate) disk: RefCell<Disk>,
    /// The number of blocking calls that remain before the power fails.
    pub(crate) calls_left: Cell<Option<u64>>,
    /// Whether the machine's process has requested its own termination.
    pub(crate) self_terminated: Cell<bool>,
    /// The machine's IP address. All machines without one share a loopback interface.
    pub(super) address: Cell<Option<IpAddr>>,
    /// Whether the machine is powered off. Only set for machines with an address.
    pub(super) is_off: Cell<bool>,
    /// Whether the machine's reactors are suspended.
    pub(super) is_paused: Cell<bool>,
    /// The extra latency of each disk operation.
    pub(super) disk_delay_ns: Cell<u64>,
    /// The extra latency of each sync.
    pub(super) sync_delay_ns: Cell<u64>,
    /// When the latest flush starts, if the disk flushes serially.
    pub(super) serial_flush_start_ns: Cell<Option<u64>>,
    /// The extra latency of the blocking syncs that their caller has not waited for yet.
    pub(super) blocked_ns: Cell<u64>,
    pub(super) wall_clock: Cell<WallClock>,
}

impl Machine {
    pub(super) fn new(id: u32, disk: Disk) -> Self {
        Self {
            id,
            boot: Cell::new(0),
            disk: RefCell::new(disk),
            calls_left: Cell::new(None),
            self_terminated: Cell::new(false),
            address: Cell::new(None),
            is_off: Cell::new(false),
            is_paused: Cell::new(false),
            disk_delay_ns: Cell::new(0),
            sync_delay_ns: Cell::new(0),
            serial_flush_start_ns: Cell::new(None),
            blocked_ns: Cell::new(0),
            wall_clock: Cell::default(),
        }
    }

    /// Queues a sync that starts now, and returns its extra latency.
    pub(super) fn queue_sync(&self) -> u64 {
        let (now, delay) = (World::now_ns(), self.sync_delay_ns.get());
        let Some(latest) = self.serial_flush_start_ns.get() else { return delay };
        let start = if now < latest { latest } else { now.max(latest + delay) };
        self.serial_flush_start_ns.set(Some(start));
        start + delay - now
    }
}

pub(super) struct RunningReactor {
    pub(super) reactor: Rc<Reactor>,
    pub(super) machine: u32,
    pub(super) main: Task<()>,
}

struct ScheduledEvent {
    at_ns: u64,
    sequence: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at_ns, self.sequence).cmp(&(other.at_ns, other.sequence))
    }
}

/// The complete state of a simulation.
pub(crate) struct World {
    pub(super) options: Options,
    pub(super) machines: RefCell<Vec<Rc<Machine>>>,
    pub(super) reactors: RefCell<BTreeMap<u32, RunningReactor>>,
    next_key: Cell<u32>,
    events: RefCell<BinaryHeap<Reverse<ScheduledEvent>>>,
    next_event: Cell<u64>,
    pub(super) net: RefCell<Net>,
    pub(super) links: RefCell<Links>,
    pub(super) trace: Trace,
    pub(super) schedule: Random,
    pub(super) disk_random: Random,
    /// The stream for background writeback and eviction.
    kernel_random: Random,
    pub(super) net_random: Random,
    injected_bugs: RefCell<BTreeSet<InjectedBug>>,
    /// The drawn or overridden knob values, by name.
    knobs: RefCell<BTreeMap<&'static str, u64>>,
    /// How often each coverage mark has been reached.
    pub(crate) coverage: RefCell<BTreeMap<&'static str, u64>>,
    /// The factor by which disk latency is multiplied.
    pub(super) disk_slowdown: Cell<u64>,
}

impl World {
    pub(super) fn new(options: Options) -> Self {
        let seed = options.seed;
        Self {
            options,
            machines: RefCell::default(),
            reactors: RefCell::default(),
            next_key: Cell::new(1),
            events: RefCell::default(),
            next_event: Cell::new(0),
            net: RefCell::default(),
            links: RefCell::default(),
            trace: Trace::default(),
            schedule: Random::new(seed, "schedule"),
            disk_random: Random::new(seed, "disk"),
            kernel_random: Random::new(seed, "kernel"),
            net_random: Random::new(seed, "network"),
            injected_bugs: RefCell::default(),
            knobs: RefCell::default(),
            coverage: RefCell::default(),
            disk_slowdown: Cell::new(1),
        }
    }

    pub(crate) fn is_injected(&self, bug: InjectedBug) -> bool {
        self.injected_bugs.borrow().contains(&bug)
    }

    pub(super) fn inject_bug(&self, bug: InjectedBug) {
        self.injected_bugs.borrow_mut().insert(bug);
    }

    /// Returns the value of `knob` in this run.
    pub(crate) fn knob(&self, knob: &Knob) -> u64 {
        let draw = || knob.draw(self.options.seed);
        *self.knobs.borrow_mut().entry(knob.name()).or_insert_with(draw)
    }

    pub(super) fn set_knob(&self, knob: &Knob, value: u64) {
        self.knobs.borrow_mut().insert(knob.name(), value);
    }

    pub(super) fn now_ns() -> u64 {
        clock::now_ns().unwrap_or(clock::START_NS)
    }

    pub(super) fn allocate_key(&self) -> u32 {
        let key = self.next_key.get();
        self.next_key.set(key + 1);
        key
    }

    pub(super) fn schedule_at(&self, at_ns: u64, event: Event) {
        let sequence = self.next_event.get();
        self.next_event.set(sequence + 1);
        self.events.borrow_mut().push(Reverse(ScheduledEvent { at_ns, sequence, event }));
    }

    /// Schedules `event` within the next few microseconds.
    pub(crate) fn schedule_soon(&self, event: Event) {
        let delay = self.schedule.range(200..5_000);
        self.schedule_at(Self::now_ns() + delay, event);
    }

    /// Schedules `event` after `delay_ns` plus a random disk latency, which is usually tens of microseconds
    /// and occasionally milliseconds.
    pub(crate) fn schedule_after_disk_latency(&self, delay_ns: u64, event: Event) {
        let random = &self.disk_random;
        let us = match random.below(100) {
            0 => random.range(1_000..20_000),
            1..=10 => random.range(200..1_000),
            _ => random.range(15..200),
        };
        self.schedule_at(
            Self::now_ns() + delay_ns + us * 1_000 * self.disk_slowdown.get() + random.below(1_000),
            event,
        );
    }

    pub(super) fn machine(&self, id: u32) -> Rc<Machine> {
        self.machines.borrow()[id as usize].clone()
    }

    /// Returns the machine that has `address`.
    pub(super) fn owner_of(&self, address: IpAddr) -> Option<u32> {
        self.machines
            .borrow()
            .iter()
            .find(|machine| machine.address.get() == Some(address))
            .map(|machine| machine.id)
    }

    /// Returns `true` if any reactor is running on `machine`.
    pub(super) fn is_running(&self, machine: u32) -> bool {
        self.reactors.borrow().values().any(|node| node.machine == machine)
    }

    fn is_paused(&self, node: &RunningReactor) -> bool {
        self.machines.borrow()[node.machine as usize].is_paused.get()
    }

    fn reactor(&self, key: u32) -> Option<(Rc<Reactor>, Rc<Machine>)> {
        let nodes = self.reactors.borrow();
        let node = nodes.get(&key)?;
        let machine = self.machines.borrow()[node.machine as usize].clone();
        Some((node.reactor.clone(), machine))
    }

    /// Completes an operation of reactor `key`.
    pub(super) fn finish(&self, key: u32, op: OpId, result: i32) {
        if let Some((reactor, _)) = self.reactor(key) {
            self.trace.note("done", u64::from(key), result as u64);
            finish(&reactor, op, result);
        }
    }

    /// Runs one step: handles a due event, or else runs one iteration of a ready reactor, or else advances
    /// time. Returns `false` if no work or future events remain.
    pub(super) fn step(&self) -> bool {
        let now = Self::now_ns();
        if self.events.borrow().peek().is_some_and(|Reverse(first)| first.at_ns <= now) {
            let event = self.events.borrow_mut().pop();
            if let Some(Reverse(ScheduledEvent { event, .. })) = event {
                self.handle(event);
            }
            return true;
        }
        let now = crate::time::now();
        let ready: Vec<(u32, Rc<Reactor>)> = {
            let nodes = self.reactors.borrow();
            let ready = nodes.iter().filter(|(_, node)| !self.is_paused(node) && node.reactor.has_work(now));
            ready.map(|(key, node)| (*key, node.reactor.clone())).collect()
        };
        if !ready.is_empty() {
            let (key, reactor) = self.schedule.pick(&ready);
            self.trace.note("turn", u64::from(*key), 0);
            executor::run_iteration(reactor);
            return true;
        }
        let next_event = self.events.borrow().peek().map(|Reverse(first)| first.at_ns);
        let nodes = self.reactors.borrow();
        let timers = nodes
            .values()
            .filter(|node| !self.is_paused(node))
            .filter_map(|node| node.reactor.next_deadline());
        let next = timers.map(crate::Instant::as_ns).chain(next_event).min();
        if let Some(next) = next {
            clock::set(next.max(Self::now_ns()));
        }
        next.is_some()
    }

    fn handle(&self, event: Event) {
        if let Event::Write { reactor, .. }
        | Event::Sync { reactor, .. }
        | Event::SyncFileSystem { reactor, .. }
        | Event::Read { reactor, .. }
        | Event::Call { reactor, .. } = &event
            && let Some((_, machine)) = self.reactor(*reactor)
        {
            machine.disk.borrow_mut().run_kernel(&self.kernel_random);
        }
        match event {
            Event::Finish { reactor, op, result } => self.finish(reactor, op, result),
            Event::Cancel { reactor, op } => self.cancel(reactor, op),
            Event::Write { reactor, op, handle, position, is_dsync, then_sync } => {
                let pair = (op, then_sync);
                self.write(reactor, pair, handle, position, is_dsync);
            }
            Event::Sync { reactor, op, handle, up_to } => {
                if let Some((_, machine)) = self.reactor(reactor) {
                    let result = machine.disk.borrow_mut().sync(handle, up_to);
                    self.trace.note("sync", u64::from(handle), up_to);
                    self.finish(reactor, op, to_result_code(result.map(|()| 0)));
                }
            }
            Event::SyncFileSystem { reactor, op, handle, up_to } => {
                if let Some((_, machine)) = self.reactor(reactor) {
                    let result = machine.disk.borrow_mut().sync_all(handle, up_to);
                    self.trace.note("syncfs", u64::from(machine.id), up_to);
                    self.finish(reactor, op, to_result_code(result.map(|()| 0)));
                }
            }
            Event::Read { reactor, op, handle, position, count } => {
                self.read(reactor, op, handle, position, count);
            }
            Event::Call { reactor, op, call } => self.call(reactor, op, call),
            Event::Start { machine, boot, main } => {
                let current_boot = self.machines.borrow()[machine as usize].boot.get();
                if let Some(world) = super::current().filter(|_| current_boot == boot) {
                    super::start(&world, machine, main);
                }
            }
            Event::LateWrites { machine } => {
                let machine = self.machines.borrow()[machine as usize].clone();
                machine.disk.borrow_mut().apply_late_writes(Self::now_ns());
            }
            Event::Net(event) => self.net_event(event),
            Event::Tick => {}
        }
    }

    fn write(&self, key: u32, pair: (OpId, Option<OpId>), handle: u32, position: u64, is_dsync: bool) {
        let Some((reactor, machine)) = self.reactor(key) else { return };
        let Some(WritePayload { data, alignment }) = write_payload(&reactor, pair.0) else { return };
        self.trace.note("write", u64::from(handle), position + data.len() as u64);
        let mut disk = machine.disk.borrow_mut();
        let result = disk
            .write(handle, position, &data, alignment)
            .and_then(|change| if is_dsync { disk.sync_write(handle, change) } else { Ok(()) });
        let up_to = disk.last_sequence();
        drop(disk);
        match (pair.1, &result) {
            // The linked sync starts when the write has completed.
            (Some(op), Ok(())) => {
                let sync = Event::Sync { reactor: key, op, handle, up_to };
                self.schedule_after_disk_latency(machine.queue_sync(), sync);
            }
            (Some(op), Err(_)) => {
                self.schedule_soon(Event::Finish { reactor: key, op, result: -libc::ECANCELED });
            }
            (None, _) => {}
        }
        self.finish(key, pair.0, to_result_code(result.map(|()| data.len() as i32)));
    }

    fn read(&self, key: u32, op: OpId, handle: u32, position: u64, count: usize) {
        let Some((reactor, machine)) = self.reactor(key) else { return };
        let bytes = machine.disk.borrow_mut().read(handle, position, count);
        let result = bytes.map(|bytes| {
            let driver = reactor.driver();
            let mut ops = driver.ops().borrow_mut();
            if let Some(OpResources::Read(_, buffer)) = ops.resources_of(op) {
                for (slot, byte) in buffer.spare_capacity_mut().iter_mut().zip(&bytes) {
                    slot.write(*byte);
                }
            }
            bytes.len() as i32
        });
        self.finish(key, op, to_result_code(result));
    }

    fn call(&self, key: u32, op: OpId, call: Call) {
        let Some((reactor, machine)) = self.reactor(key) else { return };
        let mut disk = machine.disk.borrow_mut();
        let result = match call {
            Call::Open { path, flags } => disk.open(&path, flags).map(|handle| handle as i32),
            Call::MakeDir(path) => disk.make_dir(&path).map(|()| 0),
            Call::Unlink { path, is_dir } => disk.unlink(&path, is_dir).map(|()| 0),
            Call::Rename { from, to } => disk.rename(&from, &to).map(|()| 0),
            Call::Allocate { handle, end, mode } => disk.allocate(handle, end, mode).map(|()| 0),
            Call::WriteOut { handle, range, up_to } => disk.write_out(handle, &range, up_to).map(|()| 0),
            Call::Status(path) => disk.status(&path).map(|file| {
                if let Some(OpResources::Path(arguments)) =
                    reactor.driver().ops().borrow_mut().resources_of(op)
                {
                    let status = &mut arguments.status;
                    status.stx_mode = if file.is_none() { libc::S_IFDIR } else { libc::S_IFREG } as u16;
                    let (length, space) = file.unwrap_or_default();
                    status.stx_size = length;
                    status.stx_blocks = space.div_ceil(4096) * 8;
                    status.stx_ino = disk.node(&path).unwrap_or(0);
                    status.stx_mask = libc::STATX_DIOALIGN;
                    status.stx_dio_offset_align = 512;
                    let ms = machine.wall_clock.get().read_ms(Self::now_ns());
                    status.stx_mtime.tv_sec = ms / 1000;
                }
                0
            }),
        };
        drop(disk);
        self.finish(key, op, to_result_code(result));
    }

    fn cancel(&self, key: u32, op: OpId) {
        let Some((reactor, _)) = self.reactor(key) else { return };
        let waits_for_net = {
            let mut ops = reactor.driver().ops().borrow_mut();
            ops.resources_of(op).is_some_and(|resources| {
                resources.cancel_when_dropped() && !matches!(resources, OpResources::Read(..))
            })
        };
        if waits_for_net && self.net.borrow_mut().remove_pending(key, op) {
            self.finish(key, op, -libc::ECANCELED);
        }
    }

    /// Stops all reactors of a machine. Any part of their in-flight writes may have reached the disk.
    pub(super) fn stop_machine(&self, id: u32, reason: StopReason) {
        let machine = self.machines.borrow()[id as usize].clone();
        let stopped: Vec<u32> = {
            let nodes = self.reactors.borrow();
            nodes.iter().filter(|(_, node)| node.machine == id).map(|(key, _)| *key).collect()
        };
        self.resolve_in_flight_writes(&machine, &stopped, reason);
        // Invalidate the machine's file handles first, so that task destructors do not close them again.
        machine.boot.set(machine.boot.get() + 1);
        machine.calls_left.set(None);
        machine.is_paused.set(false);
        let powers_off = reason == StopReason::PowerCut && machine.address.get().is_some();
        machine.is_off.set(machine.is_off.get() || powers_off);
        match reason {
            StopReason::PowerCut => machine.disk.borrow_mut().power_cut(&self.disk_random),
            StopReason::Kill => machine.disk.borrow_mut().close_all(),
        }
        self.drop_connections(&stopped);
        if powers_off {
            self.discard_queued(id);
        }
        for key in stopped {
            let node = self.reactors.borrow_mut().remove(&key);
            if let Some(node) = node {
                drop(node.main);
                executor::shut_down(&node.reactor);
            }
        }
        self.trace.note("stopped", u64::from(id), u64::from(machine.boot.get()));
    }

    /// Resolves the in-flight writes of stopped reactors.
    ///
    /// Each write may be applied, dropped or, on a power cut, torn. After a kill it may also complete later.
    fn resolve_in_flight_writes(&self, machine: &Machine, stopped: &[u32], reason: StopReason) {
        let mut late = Vec::new();
        let mut events = self.events.borrow_mut();
        let all = std::mem::take(&mut *events).into_sorted_vec();
        // `Reverse` sorts the latest event first.
        for Reverse(timed) in all.into_iter().rev() {
            let key = match &timed.event {
                Event::Write { reactor, .. }
                | Event::Sync { reactor, .. }
                | Event::SyncFileSystem { reactor, .. }
                | Event::Read { reactor, .. }
                | Event::Call { reactor, .. }
                | Event::Finish { reactor, .. }
                | Event::Cancel { reactor, .. } => *reactor,
                Event::Net(_) | Event::Start { .. } | Event::LateWrites { .. } | Event::Tick => 0,
            };
            if !stopped.contains(&key) {
                events.push(Reverse(timed));
                continue;
            }
            let Event::Write { op, handle, position, .. } = timed.event else { continue };
            let Some(running) = self.reactors.borrow().get(&key).map(|running| running.reactor.clone())
            else {
                continue;
            };
            let Some(WritePayload { data, .. }) = write_payload(&running, op) else { continue };
            let mut disk = machine.disk.borrow_mut();
            if reason == StopReason::Kill && self.disk_random.one_in(2) {
                let at_ns = Self::now_ns() + (1_000 << self.disk_random.range(LATE_WRITE_DELAY_US_LOG2));
                if self.disk_random.one_in(2) && disk.delay_write(handle, position, &data, at_ns) {
                    late.push(at_ns);
                }
                continue;
            }
            disk.write_torn(handle, position, &data);
        }
        drop(events);
        for at_ns in late {
            self.schedule_at(at_ns, Event::LateWrites { machine: machine.id });
        }
    }

    /// Removes the reactors whose main future has completed, and those of processes that terminated
    /// themselves.
    pub(super) fn reap(&self) {
        let is_exiting = |id: &u32| self.machines.borrow()[*id as usize].self_terminated.get();
        let ending = self.reactors.borrow().values().map(|node| node.machine).find(is_exiting);
        if let Some(id) = ending {
            self.stop_machine(id, StopReason::Kill);
        }
        let ended: Vec<u32> = {
            let nodes = self.reactors.borrow();
            nodes.iter().filter(|(_, node)| node.main.is_finished()).map(|(key, _)| *key).collect()
        };
        for key in ended {
            let node = self.reactors.borrow_mut().remove(&key);
            if let Some(node) = node {
                executor::shut_down(&node.reactor);
            }
        }
    }

    /// Drops all reactors and pending events at the end of the simulation.
    pub(super) fn shut_down(&self) {
        for id in 0..self.machines.borrow().len() {
            self.stop_machine(id as u32, StopReason::Kill);
        }
        self.events.borrow_mut().clear();
    }
}

/// The way in which a machine stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StopReason {
    PowerCut,
    Kill,
}

/// The current contents of an in-flight write, and the smallest memory alignment of its buffers.
struct WritePayload {
    data: Bytes,
    alignment: usize,
}

fn write_payload(reactor: &Reactor, op: OpId) -> Option<WritePayload> {
    match reactor.driver().ops().borrow_mut().resources_of(op) {
        Some(OpResources::Write(_, data)) => {
            Some(WritePayload { data: data.clone(), alignment: alignment_of(data) })
        }
        Some(OpResources::WriteParts(_, parts)) => {
            let parts = parts.list();
            let first = &parts[..parts.len().min(WRITE_PARTS_MAX)];
            let alignment = first.iter().map(|part| alignment_of(part)).min()?;
            Some(WritePayload { data: first.concat().into(), alignment })
        }
        _ => None,
    }
}

/// Completes an operation with `reactor` set as current, so that wakers run as if on its thread.
pub(super) fn finish(reactor: &Rc<Reactor>, op: OpId, result: i32) {
    executor::enter(reactor, || {
        if let Driver::Sim(driver) = reactor.driver()
            && driver.ops().borrow_mut().resources_of(op).is_some()
        {
            driver.complete(op, result);
        }
    });
}

fn to_result_code(result: io::Result<i32>) -> i32 {
    result.unwrap_or_else(|error| -error.raw_os_error().unwrap_or(libc::EIO))
}
