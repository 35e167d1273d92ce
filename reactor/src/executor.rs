//! The single-threaded executor and its event loop.
//!
//! Each loop iteration does the following:
//!
//! 1. Drains wake-ups from other threads and fires expired timers.
//! 2. Polls latency tasks until their budget is used up, in the order chosen by the
//!    [`scheduler`](crate::scheduler).
//! 3. Polls background tasks within their budget, and at least one if any is runnable.
//! 4. Wakes the tasks that yielded.
//! 5. Returns part of the freed large allocations to the kernel ([`allocator`]).
//! 6. Sends pending notifications to other reactors.
//! 7. Calls the driver once to submit operations and reap completions, and sleeps there if no task is
//!    runnable.
//!
//! User code (futures, wakers and buffer destructors) never runs while reactor state is borrowed.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::ManuallyDrop;
use std::ptr;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::allocator;
use crate::driver::{Driver, DriverOptions, Wait};
use crate::limits::{BACKGROUND_BUDGET, LATENCY_BUDGET};
use crate::stats::Counters;
use crate::sys;
use crate::task::{Priority, Task, Tasks};
use crate::time::{self, Instant};
use crate::timer::Timers;
use crate::wake::{self, TaskId, WakeReason, WakeState};

/// The executor state of one thread.
pub(crate) struct Reactor {
    shared: &'static WakeState,
    tasks: RefCell<Tasks>,
    timers: RefCell<Timers>,
    driver: Driver,
    yield_deadline: Cell<Instant>,
    yielded: RefCell<Vec<Waker>>,
    remote: RefCell<Vec<TaskId>>,
    random: Cell<u64>,
    spin: Duration,
    /// When the previous iteration finished polling tasks. `slept` records whether the thread has slept since
    /// then.
    polled_until: Cell<Option<Instant>>,
    slept: Cell<bool>,
    pub(crate) counters: Counters,
}

thread_local! {
    static CURRENT: Cell<*const Reactor> = const { Cell::new(ptr::null()) };
}

/// Calls `f` with this thread's reactor, or with `None` if there is none.
pub(crate) fn try_with<T>(f: impl FnOnce(Option<&Reactor>) -> T) -> T {
    let current = CURRENT.get();
    // SAFETY: `EnterGuard` sets the pointer to a reactor that outlives the guard on this thread, and clears
    // it on drop.
    f(unsafe { current.as_ref() })
}

/// Calls `f` with this thread's reactor. Panics if there is none.
pub(crate) fn with<T>(f: impl FnOnce(&Reactor) -> T) -> T {
    try_with(|reactor| match reactor {
        Some(reactor) => f(reactor),
        None => panic!("must be called from a reactor thread"),
    })
}

/// Sets the thread's current reactor for the lifetime of the guard.
struct EnterGuard;

impl EnterGuard {
    fn new(reactor: &Rc<Reactor>) -> Self {
        assert!(CURRENT.get().is_null(), "a reactor is already running on this thread");
        CURRENT.set(Rc::as_ptr(reactor));
        Self
    }
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        CURRENT.set(ptr::null());
    }
}

/// Shuts the reactor down after the main future returns or panics. It drops all futures first and then drains
/// the driver.
struct ShutdownGuard<'a>(&'a Rc<Reactor>);

impl Drop for ShutdownGuard<'_> {
    fn drop(&mut self) {
        let _drain = DrainGuard(self.0); // runs even if a destructor panics
        // A panic may have interrupted a sleep. If another reactor claimed the notification, its message must
        // still be awaited.
        if let WakeReason::ByRing = self.0.shared.end_sleep() {
            self.0.driver.expect_notification();
        }
        let mut from = 0;
        loop {
            // Drop tasks one at a time, because a destructor may spawn, wake or cancel other tasks.
            let body = self.0.tasks.borrow_mut().take_any(&mut from);
            let Some(body) = body else { break };
            drop(body);
        }
    }
}

/// Drains in-flight operations on drop and then releases the reactor ID.
///
/// If the driver has to be leaked, the ID is not released, because it may still use the ID's eventfd.
struct DrainGuard<'a>(&'a Rc<Reactor>);

impl Drop for DrainGuard<'_> {
    fn drop(&mut self) {
        // The kernel may still hold our buffers. Leak them rather than let it write to freed memory.
        let leaked = ManuallyDrop::new(Rc::clone(self.0));
        if self.0.driver.shut_down() {
            drop(ManuallyDrop::into_inner(leaked));
            self.0.shared.release();
        }
    }
}

/// Runs `main` and all tasks that it spawns on this thread.
pub(crate) fn run<F, Fut>(options: &DriverOptions, spin: Duration, main: F) -> io::Result<Fut::Output>
where
    F: FnOnce() -> Fut,
    Fut: Future + 'static,
{
    let shared = WakeState::acquire()?;
    let driver = match Driver::new(shared, options) {
        Ok(driver) => driver,
        Err(error) => {
            shared.release();
            return Err(error);
        }
    };
    let reactor = Rc::new(Reactor::new(shared, driver, spin, sys::random_seed()));
    let _memory = allocator::DeferredFreeGuard::new();
    let _current = EnterGuard::new(&reactor);
    let _shutdown = ShutdownGuard(&reactor);
    let task = crate::task::spawn(Priority::Latency, "main", main());
    reactor.run_until_finished(&task)
}

impl Reactor {
    fn new(shared: &'static WakeState, driver: Driver, spin: Duration, seed: u64) -> Self {
        Self {
            shared,
            tasks: RefCell::new(Tasks::new(shared)),
            timers: RefCell::new(Timers::default()),
            driver,
            yield_deadline: Cell::new(Instant::from_ns(0)),
            yielded: RefCell::new(Vec::new()),
            remote: RefCell::new(Vec::new()),
            random: Cell::new(seed | 1),
            spin,
            polled_until: Cell::new(None),
            slept: Cell::new(false),
            counters: Counters::default(),
        }
    }

    pub(crate) fn id(&self) -> u16 {
        self.shared.id()
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.driver
    }

    pub(crate) fn timers(&self) -> &RefCell<Timers> {
        &self.timers
    }

    pub(crate) fn tasks_live(&self) -> usize {
        self.tasks.borrow().live()
    }

    pub(crate) fn tasks(&self) -> &RefCell<Tasks> {
        &self.tasks
    }

    pub(crate) fn cancel(&self, id: TaskId) {
        let body = self.tasks.borrow_mut().cancel(id);
        drop(body);
    }

    pub(crate) fn wake_local(&self, id: TaskId) {
        self.tasks.borrow_mut().wake(id);
    }

    /// Records that `target` has new work. It is notified at the end of this iteration if it is asleep then.
    pub(crate) fn notify_later(&self, target: &'static WakeState) {
        self.counters.remote_wakes_sent.add(1);
        self.driver.notify_later(target);
    }

    /// Wakes `waker` so that its task runs after the next poll for I/O.
    pub(crate) fn wake_next_iteration(&self, waker: Waker) {
        self.yielded.borrow_mut().push(waker);
    }

    /// Returns whether the reactor busy-polls before it sleeps.
    pub(crate) fn spins(&self) -> bool {
        !self.spin.is_zero()
    }

    pub(crate) fn is_budget_exhausted(&self) -> bool {
        time::now() >= self.yield_deadline.get()
    }

    /// Returns the next xorshift64* value. The generator is seeded by the kernel and is not cryptographically
    /// secure.
    pub(crate) fn random(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.random.set(x);
        x.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    fn run_until_finished<T>(&self, main: &Task<T>) -> io::Result<T> {
        loop {
            self.run_tasks();
            if main.is_finished() {
                return main.take_output().ok_or_else(|| io::Error::other("main task was canceled"));
            }
            self.release_freed_memory();
            self.poll_io()?;
        }
    }

    /// Runs the task-polling phase of a loop iteration.
    fn run_tasks(&self) {
        self.counters.turns.add(1);
        self.drain_remote_wakes();
        let start = time::now();
        if let Some(until) = self.polled_until.get() {
            if self.slept.replace(false) {
                self.counters.record_sleep(start.since(until));
            } else {
                self.counters.record_busy("ring", until, start);
            }
        }
        self.counters.refresh(start);
        self.yield_deadline.set(start + LATENCY_BUDGET);
        let start = self.fire_timers(start);
        let mut now = self.poll_queued(Priority::Latency, start, start + LATENCY_BUDGET);
        if self.tasks.borrow().has_queued(Priority::Background) {
            let end = now + BACKGROUND_BUDGET;
            self.yield_deadline.set(end);
            now = self.poll_queued(Priority::Background, now, end);
        }
        self.polled_until.set(Some(now));
        let mut yielded = self.yielded.take();
        for waker in yielded.drain(..) {
            waker.wake();
        }
        let mut slot = self.yielded.borrow_mut();
        if slot.is_empty() {
            *slot = yielded; // reuse the allocation
        }
    }

    fn release_freed_memory(&self) {
        let Some(start) = self.polled_until.get().filter(|_| allocator::has_deferred()) else { return };
        let end = allocator::release_deferred(start);
        self.counters.record_busy("memory", start, end);
        self.polled_until.set(Some(end));
    }

    fn drain_remote_wakes(&self) {
        let mut remote = self.remote.borrow_mut();
        self.shared.take_remote(&mut remote);
        if remote.is_empty() {
            return;
        }
        let mut tasks = self.tasks.borrow_mut();
        self.counters.remote_wakes_received.add(remote.len() as u64);
        for id in remote.drain(..) {
            tasks.wake(id);
        }
    }

    /// Wakes the tasks whose timers have expired. Returns the current time.
    fn fire_timers(&self, now: Instant) -> Instant {
        let mut fired = 0;
        loop {
            let due = self.timers.borrow_mut().take_due(now);
            let Some(waker) = due else { break };
            fired += 1;
            waker.wake();
        }
        if fired == 0 {
            return now;
        }
        self.counters.timers_fired.add(fired);
        let after = time::now();
        self.counters.record_busy("timers", now, after);
        after
    }

    /// Polls runnable tasks until none remain or `end` has passed, but at least one. Returns the current
    /// time.
    fn poll_queued(&self, priority: Priority, start: Instant, end: Instant) -> Instant {
        let mut now = start;
        loop {
            let next = self.tasks.borrow_mut().take_queued(priority, now);
            let Some(mut running) = next else { return now };
            let id = running.id;
            let waker = wake::waker(self.shared.id(), id);
            let ready = running.body.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
            #[cfg(feature = "simulator")]
            crate::sim::charge_poll();
            let (name, is_for_connection) = (running.name, running.is_for_connection);
            let finished = {
                let mut tasks = self.tasks.borrow_mut();
                tasks.flush_cpu_meter();
                if ready {
                    tasks.remove(id);
                    Some(running.body)
                } else {
                    tasks.put_back(running)
                }
            };
            drop(finished); // drop time counts toward the poll
            let before = now;
            now = time::now();
            self.counters.record_poll(name, before, now);
            let elapsed_ns = now.as_ns().saturating_sub(before.as_ns());
            self.counters.task_ns.add(elapsed_ns);
            self.counters.connection_task_ns.add(if is_for_connection { elapsed_ns } else { 0 });
            if now >= end {
                return now;
            }
        }
    }

    /// Runs the I/O phase of a loop iteration: submits operations, reaps completions, and sleeps if no task
    /// is runnable.
    fn poll_io(&self) -> io::Result<()> {
        self.driver.send_notifications();
        if self.is_runnable() {
            return self.driver.submit_and_reap(Wait::No);
        }
        if !self.spin.is_zero() && self.spin_for_work()? {
            return Ok(());
        }
        let timeout = self.timers.borrow_mut().next_deadline();
        let wait = match timeout {
            None => Wait::Forever,
            Some(deadline) => match deadline.since(time::now()) {
                Duration::ZERO => Wait::No,
                remaining => Wait::For(remaining),
            },
        };
        let result = if !matches!(wait, Wait::No) && self.shared.begin_sleep() {
            self.counters.sleeps.add(1);
            self.slept.set(true);
            self.driver.submit_and_reap(wait)
        } else {
            self.driver.submit_and_reap(Wait::No)
        };
        if let WakeReason::ByRing = self.shared.end_sleep() {
            self.driver.expect_notification();
        }
        result
    }

    fn is_runnable(&self) -> bool {
        let tasks = self.tasks.borrow();
        tasks.has_queued(Priority::Latency)
            || tasks.has_queued(Priority::Background)
            || allocator::has_deferred()
    }

    /// Busy-polls for the configured spin duration. Returns `true` if there is work to do.
    fn spin_for_work(&self) -> io::Result<bool> {
        self.driver.submit_and_reap(Wait::No)?;
        self.polled_until.set(None); // spinning counts as neither sleep nor a stall
        let start = time::now();
        let next = self.timers.borrow_mut().next_deadline();
        loop {
            if self.is_runnable() || self.shared.has_remote() || self.driver.has_completions() {
                self.driver.submit_and_reap(Wait::No)?;
                return Ok(true);
            }
            let now = time::now();
            if next.is_some_and(|deadline| deadline <= now) {
                return Ok(true);
            }
            if now.since(start) >= self.spin {
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }
}

/// Entry points through which the simulator drives reactors.
#[cfg(feature = "simulator")]
mod simulated {
    use super::{Driver, Duration, EnterGuard, Instant, Rc, Reactor, WakeState, io};
    use crate::driver::ops::{Completion, OpResources};
    use crate::sys::completion_result;
    use bytes::Bytes;

    impl Reactor {
        /// Creates a reactor whose event loop is driven by the simulator.
        pub(crate) fn simulated(driver: crate::sim::Driver, seed: u64) -> Rc<Self> {
            let Ok(shared) = WakeState::acquire() else { panic!("too many reactors in this process") };
            Rc::new(Self::new(shared, Driver::Sim(driver), Duration::ZERO, seed))
        }

        /// Returns `true` if a loop iteration at `now` would have work to do.
        pub(crate) fn has_work(&self, now: Instant) -> bool {
            self.is_runnable()
                || self.shared.has_remote()
                || self.next_deadline().is_some_and(|deadline| deadline <= now)
        }

        pub(crate) fn next_deadline(&self) -> Option<Instant> {
            self.timers.borrow_mut().next_deadline()
        }
    }

    /// Runs `f` with `reactor` as the thread's current reactor.
    pub(crate) fn enter<T>(reactor: &Rc<Reactor>, f: impl FnOnce() -> T) -> T {
        let _current = EnterGuard::new(reactor);
        f()
    }

    /// Runs one loop iteration of `reactor`.
    pub(crate) fn run_iteration(reactor: &Rc<Reactor>) {
        enter(reactor, || reactor.run_tasks());
    }

    /// Drops all tasks of `reactor` and releases its ID.
    pub(crate) fn shut_down(reactor: &Rc<Reactor>) {
        enter(reactor, || {
            let mut from = 0;
            loop {
                let body = reactor.tasks.borrow_mut().take_any(&mut from);
                let Some(body) = body else { break };
                drop(body);
            }
        });
        let mut discarded = Vec::new();
        reactor.shared.take_remote(&mut discarded);
        reactor.shared.release();
    }

    /// Returns the bytes of a completed read.
    pub(crate) fn completed_read(completion: Completion) -> io::Result<Bytes> {
        let count = completion_result(completion.result)?;
        let OpResources::Read(_, mut buffer) = completion.resources else {
            panic!("read completion must return its buffer")
        };
        // SAFETY: The simulator has initialized `count` bytes.
        unsafe { buffer.set_len(count) };
        Ok(buffer.freeze())
    }
}

#[cfg(feature = "simulator")]
pub(crate) use simulated::{completed_read, enter, run_iteration, shut_down};
