//! The deterministic simulator. It runs reactors in virtual time, on simulated disks and a simulated network,
//! on one thread and from one seed.
//!
//! A [`Simulation`] has machines, each with a disk. Reactors started on a machine run the same code as on
//! `io_uring`. The test drives the simulation from outside: it steps, inspects state, cuts power and restarts
//! machines. Virtual time advances by a random cost for each poll, and jumps to the next event when nothing
//! is runnable.
//!
//! **Determinism.** Scheduling, disks and the network each draw from their own random stream. Every event
//! goes into a hash ([`Simulation::trace_hash`]), which must be the same for two runs of one seed. Simulated
//! code must therefore not depend on the system clock, system randomness or hash map iteration order.
//!
//! **Crashes.** A [power cut](Simulation::power_cut) loses all, some or none of the unsynced data, and tears
//! in-flight writes at sector boundaries. A [kill](Simulation::kill) ends the process but preserves what the
//! OS has cached.
//!
//! **Multiple nodes.** Machines with [addresses](Simulation::set_address) are connected by [`Link`]s. They
//! can be [paused](Simulation::pause), given [their own wall clock](Simulation::set_wall_clock), or given
//! [another disk](Simulation::put_disk).

pub(crate) mod calls;
pub(crate) mod clock;
pub(crate) mod disk;
mod driver;
mod links;
mod machines;
pub(crate) mod net;
mod random;
#[cfg(test)]
mod tests;
mod trace;
mod world;

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;

pub use calls::take_blocked_time;
pub use disk::{DiskStats, Fault, FaultOp};
pub(crate) use driver::Driver;
pub use links::Link;
pub use machines::DetachedDisk;
pub use random::Random;

pub use crate::injected_bugs::InjectedBug;

use crate::driver::file::OpenFile;
use crate::driver::net::Socket;
use crate::executor::{self, Reactor};
use crate::knob::Knob;
use crate::task::Priority;
use crate::time::{self, Instant};
use world::{Event, Machine, RunningReactor, StopReason, World};

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all randomness is derived.
    pub seed: u64,
    /// The maximum virtual time that one poll of a task takes, in nanoseconds.
    pub poll_ns_max: u64,
}

impl Options {
    /// Returns the default options for `seed`.
    pub fn new(seed: u64) -> Self {
        Self { seed, poll_ns_max: 8_000 }
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

pub(crate) fn current() -> Option<Rc<World>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Returns the true time in milliseconds since the Unix epoch, ignoring any clock skew.
pub fn true_wall_clock_ms() -> i64 {
    clock::true_time_ms(World::now_ns())
}

/// Returns the wall clock of the current reactor's machine, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms(now_ns: u64) -> i64 {
    let machine_clock =
        executor::try_with(|reactor| Some(reactor?.driver().simulated()?.machine.wall_clock.get()));
    machine_clock.unwrap_or_default().read_ms(now_ns)
}

/// Returns `true` if a simulation is running on this thread.
pub(crate) fn is_running() -> bool {
    clock::now_ns().is_some()
}

pub(crate) fn machine(id: u32) -> Option<Rc<Machine>> {
    current()?.machines.borrow().get(id as usize).cloned()
}

/// Returns the disk of the current simulated reactor, or that of the first machine when called outside a
/// reactor.
pub(crate) fn current_disk() -> Option<MachineDisk> {
    let world = current()?;
    let current_machine = executor::try_with(|reactor| Some(reactor?.driver().simulated()?.machine.clone()));
    let machine = current_machine.or_else(|| world.machines.borrow().first().cloned())?;
    Some(MachineDisk(machine))
}

/// A machine handle that dereferences to the machine's disk.
pub(crate) struct MachineDisk(Rc<Machine>);

impl std::ops::Deref for MachineDisk {
    type Target = RefCell<disk::Disk>;

    fn deref(&self) -> &Self::Target {
        &self.0.disk
    }
}

/// Terminates the current reactor's process before the next simulation step. Returns `false` outside a
/// simulation.
pub(crate) fn exit_process() -> bool {
    let machine = executor::try_with(|reactor| Some(reactor?.driver().simulated()?.machine.clone()));
    machine.is_some_and(|machine| {
        machine.self_terminated.set(true);
        true
    })
}

/// Advances virtual time by the cost of one poll.
pub(crate) fn charge_poll() {
    if let Some(world) = current() {
        let cost = 100 + world.schedule.below(world.options.poll_ns_max.max(1));
        clock::set(World::now_ns() + cost);
    }
}

/// Sends the next chunk of a simulated file range, or as much of it as the socket accepts without waiting.
pub(crate) async fn send_file(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    length: u64,
) -> io::Result<usize> {
    let count = length.min(64 << 10) as usize;
    let read = executor::with(|reactor| {
        reactor.driver().read(file, BytesMut::with_capacity(count), count, position)
    });
    let bytes = executor::completed_read(read.await)?;
    if bytes.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let send = executor::with(|reactor| reactor.driver().send_now(socket, bytes));
    match crate::sys::completion_result(send.await.result) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
        sent => sent,
    }
}

/// Starts another reactor on the current machine within the next few steps, unless the machine stops first.
/// The reactor exits when the future returned by `main` completes.
///
/// # Panics
/// Panics if called outside a simulated reactor.
pub fn spawn<F, Fut>(main: F)
where
    F: FnOnce() -> Fut + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let machine = executor::with(|reactor| reactor.driver().simulated().map(|driver| driver.machine.clone()));
    let (Some(world), Some(machine)) = (current(), machine) else {
        panic!("must be called from a simulated reactor")
    };
    let boot = machine.boot.get();
    world.schedule_soon(Event::Start { machine: machine.id, boot, main: Box::new(|| Box::pin(main())) });
}

/// Identifies a reactor in a simulation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReactorId(u32);

fn start<Fut>(world: &Rc<World>, machine: u32, main: impl FnOnce() -> Fut) -> u32
where
    Fut: Future<Output = ()> + 'static,
{
    let key = world.allocate_key();
    let host = world.machines.borrow()[machine as usize].clone();
    let driver = Driver::new(world.clone(), host, key);
    let seed = world.schedule.next();
    let reactor = Reactor::simulated(driver, seed);
    let main = executor::enter(&reactor, || crate::task::spawn(Priority::Latency, "main", main()));
    world.reactors.borrow_mut().insert(key, RunningReactor { reactor, machine, main });
    key
}

/// Identifies a machine in a simulation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MachineId(u32);

/// A simulation on the calling thread. Only one can run on a thread at a time.
pub struct Simulation {
    world: Rc<World>,
}

impl Simulation {
    /// Creates a simulation without any machines.
    ///
    /// # Panics
    /// Panics if a simulation is already running on this thread.
    pub fn new(options: Options) -> Self {
        clock::start();
        let world = Rc::new(World::new(options));
        CURRENT.set(Some(world.clone()));
        Self { world }
    }

    /// Adds a machine with an empty disk of `capacity` bytes. `fua` is whether the disk reports support for
    /// forced unit access, or `None` for unknown.
    pub fn machine(&self, capacity: u64, fua: Option<bool>) -> MachineId {
        let mut machines = self.world.machines.borrow_mut();
        let id = machines.len() as u32;
        machines.push(Rc::new(Machine::new(id, disk::Disk::new(capacity, fua))));
        MachineId(id)
    }

    /// Sets the alignment that direct writes to a machine's disk require. The default is 512 bytes.
    pub fn set_sector(&self, machine: MachineId, bytes: u64) {
        self.world.machine(machine.0).disk.borrow_mut().sector = bytes;
    }

    /// Starts a reactor on a machine. The reactor exits when the future returned by `main` completes.
    pub fn start<F, Fut>(&self, machine: MachineId, main: F) -> ReactorId
    where
        F: FnOnce() -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        let host = self.world.machine(machine.0);
        host.self_terminated.set(false);
        if host.is_off.replace(false) {
            self.world.retransmit(|route| route.from == machine.0 || route.to == machine.0);
            self.world.probe(machine.0);
        }
        ReactorId(start(&self.world, machine.0, main))
    }

    /// Returns `true` if the reactor has exited or its machine has stopped.
    pub fn has_exited(&self, reactor: ReactorId) -> bool {
        self.world.reactors.borrow().get(&reactor.0).is_none_or(|node| node.main.is_finished())
    }

    /// Returns `true` if the machine's process has called [`process::exit_fatal`](crate::process::exit_fatal)
    /// and no new process has been started since.
    pub fn has_self_terminated(&self, machine: MachineId) -> bool {
        self.world.machine(machine.0).self_terminated.get()
    }

    /// Runs one step. Returns `false` if no work or future events remain.
    pub fn step(&self) -> bool {
        let has_more = self.world.step();
        self.world.reap();
        has_more
    }

    /// Steps until `done` returns `true`, the deadline passes or no events remain. Returns the last result of
    /// `done`.
    pub fn run_until(&self, deadline: Instant, mut done: impl FnMut() -> bool) -> bool {
        while !done() {
            if time::now() >= deadline || !self.step() {
                return done();
            }
        }
        true
    }

    /// Cuts a machine's power. Its reactors stop, and some or all unsynced data is lost.
    ///
    /// A machine with an address stays unreachable until a reactor is started on it. Its peers get no reset.
    pub fn power_cut(&self, machine: MachineId) {
        self.world.stop_machine(machine.0, StopReason::PowerCut);
    }

    /// Makes a machine's power fail after `calls` more [blocking](crate::blocking) calls.
    ///
    /// Later calls fail without effect. The test should check [`power_has_failed`](Self::power_has_failed)
    /// after each step and then cut the power.
    pub fn fail_power_after_calls(&self, machine: MachineId, calls: u64) {
        self.world.machine(machine.0).calls_left.set(Some(calls));
    }

    /// Returns `true` from when the calls allowed by [`fail_power_after_calls`](Self::fail_power_after_calls)
    /// are used up until the machine is stopped.
    pub fn power_has_failed(&self, machine: MachineId) -> bool {
        self.world.machine(machine.0).calls_left.get() == Some(0)
    }

    /// Kills a machine's process. Its reactors stop, but writes that reached the OS are preserved.
    pub fn kill(&self, machine: MachineId) {
        self.world.stop_machine(machine.0, StopReason::Kill);
    }

    /// Resets a random established connection, if there is one.
    pub fn reset_random_connection(&self) {
        let all = self.world.net.borrow().established();
        if !all.is_empty() {
            let id = *self.world.net_random.pick(&all);
            self.world.reset(id);
        }
    }

    /// Injects `bug` for the rest of the run.
    pub fn inject_bug(&self, bug: InjectedBug) {
        self.world.inject_bug(bug);
    }

    /// Offsets all wall clocks from the true time by `ms` milliseconds.
    pub fn set_wall_clock_skew(&self, ms: i64) {
        clock::set_global_skew(ms);
    }

    /// Overrides a knob for the rest of the run, regardless of the seed.
    pub fn set_knob(&self, knob: &Knob, value: u64) {
        self.world.set_knob(knob, value);
    }

    /// Multiplies the latency of all disks by `factor` from now on.
    pub fn slow_disks(&self, factor: u64) {
        self.world.disk_slowdown.set(factor.max(1));
    }

    fn disk<T>(&self, machine: MachineId, f: impl FnOnce(&mut disk::Disk) -> T) -> T {
        let machine = self.world.machine(machine.0);
        let mut disk = machine.disk.borrow_mut();
        f(&mut disk)
    }

    /// Adds a fault rule to a machine's disk.
    pub fn fail(&self, machine: MachineId, fault: Fault) {
        self.disk(machine, |disk| disk.faults.add(fault));
    }

    /// Removes all fault rules from a machine's disk.
    pub fn heal(&self, machine: MachineId) {
        self.disk(machine, |disk| disk.faults.clear());
    }

    /// Sets the capacity of a machine's disk in bytes.
    pub fn set_capacity(&self, machine: MachineId, capacity: u64) {
        self.disk(machine, |disk| disk.set_capacity(capacity));
    }

    /// Limits the number of inodes (files and directories) on a machine's disk.
    pub fn set_files_max(&self, machine: MachineId, limit: u64) {
        self.disk(machine, |disk| disk.files_max = limit);
    }

    /// Enables or disables a simulated noisy neighbor that consumes every block as soon as it is freed.
    pub fn set_noisy_neighbor(&self, machine: MachineId, enabled: bool) {
        self.disk(machine, |disk| disk.noisy_neighbor = enabled);
    }

    /// Sets whether a block stays lost if its first sync failed, even though later syncs of it succeed. File
    /// systems that track unwritten extents can behave this way.
    pub fn set_loses_new_blocks(&self, machine: MachineId, loses: bool) {
        self.disk(machine, |disk| disk.loses_new_blocks = loses);
    }

    /// Makes a machine's kernel write back and evict random pages, on average before one in `interval` disk
    /// operations. With `None`, the default, it does neither.
    pub fn set_memory_pressure(&self, machine: MachineId, interval: Option<u64>) {
        self.disk(machine, |disk| disk.memory_pressure = interval);
    }

    /// Evicts the clean pages within a byte range of a file. Does nothing if the file does not exist.
    pub fn evict(&self, machine: MachineId, path: &str, range: Range<usize>) {
        let _ = self.disk(machine, |disk| disk.node(path.as_ref()).map(|node| disk.evict(node, &range)));
    }

    /// Inverts a byte of a file on the device, which buffered reads do not see while its page is cached. Does nothing
    /// if the byte does not exist.
    pub fn corrupt(&self, machine: MachineId, path: &str, position: usize) {
        let _ = self.disk(machine, |disk| disk.node(path.as_ref()).map(|node| disk.corrupt(node, position)));
    }

    /// Sets whether the machine's file system supports `fallocate`, as it does by default.
    pub fn set_fallocate(&self, machine: MachineId, is_supported: bool) {
        self.disk(machine, |disk| disk.has_fallocate = is_supported);
    }

    /// Returns the bytes in use on a machine's disk.
    pub fn used(&self, machine: MachineId) -> u64 {
        self.disk(machine, |disk| disk.used())
    }

    /// Returns `true` if an open file whose path contains `part` has data that a power cut could lose.
    pub fn is_unsynced(&self, machine: MachineId, part: &str) -> bool {
        self.disk(machine, |disk| disk.is_unsynced(part))
    }

    /// Returns the counters of a machine's disk.
    pub fn disk_stats(&self, machine: MachineId) -> DiskStats {
        self.disk(machine, |disk| disk.stats)
    }

    /// Returns the path and length of every file on a machine's disk, sorted by path.
    pub fn files(&self, machine: MachineId) -> Vec<(String, u64)> {
        self.disk(machine, |disk| disk.files())
    }

    /// Returns the path of every directory on a machine's disk.
    pub fn dirs(&self, machine: MachineId) -> Vec<String> {
        self.disk(machine, |disk| disk.dirs())
    }

    /// Returns a hash of all events so far.
    pub fn trace_hash(&self) -> u64 {
        self.world.trace.hash()
    }

    /// Returns the number of events so far.
    pub fn events(&self) -> u64 {
        self.world.trace.count()
    }

    /// Records a test-defined event in the trace.
    pub fn note(&self, label: &'static str, subject: u64, detail: u64) {
        self.world.trace.note(label, subject, detail);
    }

    /// Returns the most recent events, for printing.
    pub fn last_events(&self) -> impl fmt::Display + '_ {
        &self.world.trace
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        self.world.shut_down();
        CURRENT.set(None);
        clock::stop();
    }
}
