//! The `io_uring` backend, with one ring per thread.
//!
//! The ring is set up with `SINGLE_ISSUER | DEFER_TASKRUN | COOP_TASKRUN | TASKRUN_FLAG`. Completions are
//! posted only during our own `io_uring_enter`, so one call per loop iteration submits, waits and reaps. The
//! ring must be created on the thread that uses it.
//!
//! **Queues.** A full submission queue is submitted immediately, and linked pairs are pushed atomically. The
//! kernel never drops completions (`NODROP`). It buffers any overflow and sets a flag, and the next enter
//! delivers it.

mod file;
mod fixed;
mod locked_memory;
mod mesh;
mod net;
mod path;
mod setup;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use io_uring::{IoUring, cqueue, opcode, squeue};

use crate::driver::fixed::{FixedBuffers, Region};
use crate::driver::notifications::Notifications;
use crate::driver::ops::{self, Op, OpId, OpResources, Ops};
use crate::driver::pipe::PipePool;
use crate::driver::recv_buffers::RecvBuffers;
use crate::driver::{DriverOptions, Wait};
use crate::late_writes::{self, LateWriteGuard};
use crate::limits::{LOCKED_DIRS_MAX, SHUTDOWN_DRAIN_TIMEOUT};
use crate::stats::Stats;
use crate::time;
use crate::wake::WakeState;
pub(crate) use setup::{divide_locked_memory, probe};

/// The `user_data` bit that marks completions that belong to no operation.
const SPECIAL: u64 = 1 << 63;
const IGNORED: u64 = SPECIAL;
const MESSAGE: u64 = SPECIAL | 1;
const EVENT: u64 = SPECIAL | 2;
/// Marks an undeliverable ring message. The low bits hold the target reactor's ID.
const MESSAGE_FAILED: u64 = SPECIAL | 1 << 32;

/// The `io_uring` driver of one reactor.
pub(crate) struct Driver {
    ring: RefCell<IoUring>,
    ops: RefCell<Ops>,
    /// Completions that have been reaped but not yet handled.
    completions: RefCell<Vec<cqueue::Entry>>,
    /// The total number of entries pushed. `pairs` holds the positions, in that count, of the second halves
    /// of unsubmitted linked pairs.
    pushed: Cell<u64>,
    pairs: RefCell<VecDeque<(u64, OpId)>>,
    notifications: Notifications,
    /// The destination of the pending eventfd read.
    event_count: Box<Cell<u64>>,
    event_armed: Cell<bool>,
    /// Additional flags for entering the ring while no disk operation is in flight.
    idle_flags: u32,
    recv_buffers: Rc<RecvBuffers>,
    pipes: PipePool,
    fixed: FixedBuffers,
    /// The write region, or `None` if registering it failed. Unset until that is attempted.
    registered: OnceCell<Option<Arc<Region>>>,
    /// The guards in the ring's registered file table, in table order. They are dropped after the ring.
    guards: RefCell<Vec<Arc<LateWriteGuard>>>,
    enters: Cell<u64>,
    queue_full: Cell<u64>,
    overflows: Cell<u64>,
}

impl Driver {
    /// Creates the ring on the calling thread.
    pub(crate) fn new(shared: &'static WakeState, options: &DriverOptions) -> io::Result<Self> {
        let (ring, recv_buffers) = setup::build(options.ring_entries)?;
        setup::restrict_workers(&ring, &options.worker_cpus);
        shared.set_ring_descriptor(ring.as_raw_fd());
        let driver = Self {
            idle_flags: setup::idle_flags(&ring),
            ring: RefCell::new(ring),
            ops: RefCell::new(Ops::default()),
            completions: RefCell::new(Vec::with_capacity(256)),
            pushed: Cell::new(0),
            pairs: RefCell::new(VecDeque::new()),
            notifications: Notifications::new(shared),
            event_count: Box::default(),
            event_armed: Cell::new(false),
            recv_buffers: Rc::new(recv_buffers),
            pipes: PipePool::default(),
            fixed: FixedBuffers::default(),
            registered: OnceCell::new(),
            guards: RefCell::default(),
            enters: Cell::new(0),
            queue_full: Cell::new(0),
            overflows: Cell::new(0),
        };
        driver.arm_event()?;
        for guard in late_writes::active_guards() {
            driver.register_guard(&guard)?;
        }
        Ok(driver)
    }

    /// Registers `guard`, so that its directory stays locked for as long as this ring has operations in
    /// flight.
    pub(crate) fn register_guard(&self, guard: &Arc<LateWriteGuard>) -> io::Result<()> {
        let (ring, mut guards) = (self.ring.borrow(), self.guards.borrow_mut());
        if guards.iter().any(|registered| Arc::ptr_eq(registered, guard)) {
            return Ok(());
        }
        if guards.is_empty() {
            ring.submitter().register_files_sparse(LOCKED_DIRS_MAX)?;
        }
        ring.submitter().register_files_update(guards.len() as u32, &[guard.descriptor()])?;
        guards.push(Arc::clone(guard));
        Ok(())
    }

    pub(crate) fn ops(&self) -> &RefCell<Ops> {
        &self.ops
    }

    pub(crate) fn pipes(&self) -> &PipePool {
        &self.pipes
    }

    pub(crate) fn recv_buffers(&self) -> &Rc<RecvBuffers> {
        &self.recv_buffers
    }

    /// Queues an operation, which is submitted at the end of the loop iteration.
    ///
    /// # Safety
    /// Every pointer and descriptor in `entry` must stay valid for as long as `resources` lives.
    pub(crate) unsafe fn start(&self, entry: squeue::Entry, resources: OpResources) -> Op {
        let id = self.ops.borrow_mut().insert(resources);
        let entry = entry.user_data(id.user_data());
        // SAFETY: The caller's guarantee applies, because the slot holds `resources` until the completion.
        if let Err(error) = unsafe { self.push(&[entry]) } {
            self.ops.borrow_mut().fail(id, &error);
        }
        Op::new(id)
    }

    /// Queues two linked operations for a single submission. The second runs only if the first transfers all
    /// `bytes`.
    ///
    /// The kernel posts one completion for the pair: that of the first operation if it fails, and that of the
    /// second otherwise.
    ///
    /// # Safety
    /// The same requirements as for [`Driver::start`] apply.
    pub(crate) unsafe fn start_pair(
        &self,
        first: (squeue::Entry, OpResources),
        bytes: i32,
        second: (squeue::Entry, OpResources),
    ) -> (Op, Op) {
        let (first_id, second_id) = {
            let mut ops = self.ops.borrow_mut();
            let ids = (ops.insert(first.1), ops.insert(second.1));
            ops.pair(ids.0, bytes, ids.1);
            ids
        };
        let flags = squeue::Flags::IO_LINK | squeue::Flags::SKIP_SUCCESS;
        let pair =
            [first.0.flags(flags).user_data(first_id.user_data()), second.0.user_data(second_id.user_data())];
        // Record the pair before pushing it, so that a submission during the push is detected.
        self.pairs.borrow_mut().push_back((self.pushed.get() + 1, second_id));
        // SAFETY: The caller's guarantee applies, because the slots hold the resources until the completions.
        if let Err(error) = unsafe { self.push(&pair) } {
            self.pairs.borrow_mut().pop_back();
            let mut ops = self.ops.borrow_mut();
            ops.fail(first_id, &error);
            ops.fail(second_id, &error);
        }
        (Op::new(first_id), Op::new(second_id))
    }

    /// Requests cancellation of an operation. The operation still posts a completion.
    pub(crate) fn cancel(&self, id: OpId) {
        let entry = opcode::AsyncCancel::new(id.user_data()).build().user_data(IGNORED);
        // SAFETY: The entry has no pointers. If the push fails, the operation completes by itself or at
        // shutdown.
        let _ = unsafe { self.push(&[entry]) };
    }

    /// Pushes adjacent entries onto the submission queue, submitting first if they do not fit.
    ///
    /// # Safety
    /// The entries' pointers and descriptors must stay valid until their completions.
    unsafe fn push(&self, entries: &[squeue::Entry]) -> io::Result<()> {
        let mut ring = self.ring.borrow_mut();
        loop {
            {
                let mut queue = ring.submission();
                // SAFETY: The caller guarantees that the entries stay valid.
                if unsafe { queue.push_multiple(entries) }.is_ok() {
                    self.pushed.set(self.pushed.get() + entries.len() as u64);
                    return Ok(());
                }
            }
            self.queue_full.set(self.queue_full.get() + 1);
            self.enter(&mut ring, Wait::No)?;
            self.reap_completions(&mut ring);
        }
    }

    /// Submits queued operations, sleeps as `wait` specifies, and handles completions.
    pub(crate) fn submit_and_reap(&self, wait: Wait) -> io::Result<()> {
        {
            let mut ring = self.ring.borrow_mut();
            let backlog = !self.completions.borrow().is_empty();
            let wait = if backlog { Wait::No } else { wait };
            let (queued, pending) = {
                let queue = ring.submission();
                if queue.cq_overflow() {
                    self.overflows.set(self.overflows.get() + 1);
                }
                (!queue.is_empty(), queue.taskrun() || queue.cq_overflow())
            };
            if queued || pending || !matches!(wait, Wait::No) {
                self.enter(&mut ring, wait)?;
            }
            self.reap_completions(&mut ring);
        }
        self.handle_completions();
        Ok(())
    }

    /// Returns `true` if completions are ready or the kernel has deferred work that will post some.
    pub(crate) fn has_completions(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        let pending = ring.submission().taskrun();
        pending || !ring.completion().is_empty()
    }

    fn enter(&self, ring: &mut IoUring, wait: Wait) -> io::Result<()> {
        self.enters.set(self.enters.get() + 1);
        let queued = ring.submission().len() as u32;
        let is_idle = !matches!(wait, Wait::No) && !self.ops.borrow().is_waiting_for_disk();
        let result = setup::enter(ring, queued, wait, if is_idle { self.idle_flags } else { 0 });
        let unsubmitted = ring.submission().len() as u64;
        self.check_pairs(self.pushed.get() - unsubmitted);
        match result {
            Ok(()) => Ok(()),
            Err(error) => match error.raw_os_error() {
                // These are transient: a timeout, a signal, memory pressure, or completions that must be
                // reaped first.
                Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Detects linked pairs that were split across submissions.
    ///
    /// If the kernel consumed only the first half of a pair because it was out of memory, the link is lost.
    /// The second half then runs independently, and its result must not be trusted.
    fn check_pairs(&self, submitted: u64) {
        let mut pairs = self.pairs.borrow_mut();
        while let Some(&(second, id)) = pairs.front() {
            if second > submitted {
                return;
            }
            if second == submitted {
                self.ops.borrow_mut().mark_link_broken(id);
            }
            pairs.pop_front();
        }
    }

    fn reap_completions(&self, ring: &mut IoUring) {
        self.completions.borrow_mut().extend(ring.completion());
    }

    fn handle_completions(&self) {
        let mut completions = self.completions.take();
        for entry in completions.drain(..) {
            let user_data = entry.user_data();
            if user_data & SPECIAL == 0 {
                self.complete(OpId::from_user_data(user_data), entry.result(), entry.flags());
            } else {
                self.complete_special(user_data, entry.result());
            }
        }
        let mut slot = self.completions.borrow_mut();
        if slot.is_empty() {
            *slot = completions; // reuse the allocation
        }
    }

    fn complete(&self, id: OpId, result: i32, flags: u32) {
        let implied = self.ops.borrow_mut().implied_completion(id, result);
        if let Some((partner, result)) = implied {
            self.complete_one(partner, result, 0);
        }
        self.complete_one(id, result, flags);
    }

    fn complete_one(&self, id: OpId, result: i32, flags: u32) {
        ops::deliver(&self.ops, &self.recv_buffers, id, result, flags, || self.cancel(id));
    }

    fn complete_special(&self, user_data: u64, result: i32) {
        match user_data {
            MESSAGE => self.notifications.notification_arrived(),
            EVENT => {
                self.event_armed.set(false);
                if result != -libc::ECANCELED {
                    let _ = self.arm_event();
                }
            }
            _ if user_data & MESSAGE_FAILED == MESSAGE_FAILED => mesh::message_failed(user_data as u16),
            _ => {}
        }
    }

    /// Cancels or waits for all in-flight operations.
    ///
    /// Returns `true` if the kernel no longer references our memory. If it returns `false`, the driver must
    /// be leaked.
    pub(crate) fn shut_down(&self) -> bool {
        self.notifications.begin_shut_down();
        let deadline = time::now() + SHUTDOWN_DRAIN_TIMEOUT;
        loop {
            let running = self.ops.borrow().cancellable();
            for id in running {
                self.cancel(id);
            }
            if self.event_armed.get() {
                let entry = opcode::AsyncCancel::new(EVENT).build().user_data(IGNORED);
                // SAFETY: the entry has no pointers.
                let _ = unsafe { self.push(&[entry]) };
            }
            let idle = self.ops.borrow().in_flight() == 0
                && !self.event_armed.get()
                && self.notifications.is_quiet();
            if idle {
                // Otherwise the directories stay open until the kernel has torn the ring down, which would
                // block an unmount.
                if !self.guards.borrow().is_empty() {
                    let _ = self.ring.borrow().submitter().unregister_files();
                }
                return true;
            }
            if time::now() >= deadline || self.submit_and_reap(Wait::For(Duration::from_millis(20))).is_err()
            {
                return false;
            }
        }
    }

    pub(crate) fn fill_stats(&self, stats: &mut Stats) {
        let ops = self.ops.borrow();
        stats.enters = self.enters.get();
        stats.operations = ops.started();
        stats.operations_in_flight = ops.in_flight();
        stats.notifications_sent = self.notifications.sent();
        stats.submit_queue_full = self.queue_full.get();
        stats.completion_queue_overflows = self.overflows.get();
        stats.receive_buffer_waits = self.recv_buffers.waits();
    }
}
