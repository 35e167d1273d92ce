//! The fallback backend for hosts without `io_uring`: epoll for sockets, and worker threads for files.
//!
//! It behaves like a ring. Operations are queued during a loop iteration and started in order at its end. A socket
//! operation is a non-blocking call, which is repeated when epoll reports the socket as ready ([`net`]). A file
//! operation is a blocking call on a worker ([`mod@file`], [`workers`]).
//!
//! Workers take the place of the kernel: they use raw pointers and descriptors, which the operation's slot keeps
//! valid until the reactor has seen the completion.
//!
//! See `design/runtime.md` for the design and its reasons.

mod file;
mod net;
mod poller;
mod workers;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::driver::fixed::FixedBuffers;
use crate::driver::notifications::Notifications;
use crate::driver::ops::{self, Op, OpId, OpResources, Ops};
use crate::driver::pipe::PipePool;
use crate::driver::recv_buffers::RecvBuffers;
use crate::driver::{DriverOptions, Wait};
use crate::late_writes::{self, LateWriteGuard};
use crate::limits::SHUTDOWN_DRAIN_TIMEOUT;
use crate::stats::Stats;
use crate::time;
use crate::wake::WakeState;
use file::Read;
use net::{SocketOp, SocketState};
use poller::Poller;
pub(crate) use poller::Registration;
use workers::{Job, JobClass, Workers};

/// The epoll driver of one reactor.
pub(crate) struct Driver {
    poller: Rc<Poller>,
    workers: Workers,
    ops: RefCell<Ops>,
    /// The requests of the current loop iteration.
    submissions: RefCell<Vec<Submission>>,
    /// Results that have not been delivered to their operations yet.
    outcomes: RefCell<Vec<Outcome>>,
    /// The registered sockets, indexed by descriptor.
    sockets: RefCell<Vec<SocketState>>,
    notifications: Notifications,
    recv_buffers: Rc<RecvBuffers>,
    pipes: PipePool,
    fixed: FixedBuffers,
    /// Keeps directories locked for as long as a worker may write to them.
    guards: RefCell<Vec<Arc<LateWriteGuard>>>,
    polls: Cell<u64>,
}

/// A request that waits for the end of the loop iteration.
enum Submission {
    Socket(SocketOp),
    /// A read that is tried without blocking before it goes to a worker.
    CachedRead(JobClass, OpId, Read),
    Job(JobClass, Job),
    Cancel(OpId),
}

/// The result of an operation, which is a count or a negative errno, and its completion flags.
struct Outcome {
    id: OpId,
    result: i32,
    flags: u32,
}

impl Outcome {
    fn new(id: OpId, result: i32) -> Self {
        Self { id, result, flags: 0 }
    }
}

impl Driver {
    pub(crate) fn new(shared: &'static WakeState, options: &DriverOptions) -> io::Result<Self> {
        // A ring message to this reactor then fails, and its sender falls back to the eventfd.
        shared.set_ring_descriptor(-1);
        Ok(Self {
            poller: Rc::new(Poller::new(shared.event_descriptor())?),
            workers: Workers::new(shared, options.worker_cpus.clone()),
            ops: RefCell::default(),
            submissions: RefCell::default(),
            outcomes: RefCell::default(),
            sockets: RefCell::default(),
            notifications: Notifications::new(shared),
            recv_buffers: Rc::new(RecvBuffers::unregistered()?),
            pipes: PipePool::default(),
            fixed: FixedBuffers::default(),
            guards: RefCell::new(late_writes::active_guards()),
            polls: Cell::new(0),
        })
    }

    /// Keeps the directory of `guard` locked until all operations of this driver have completed.
    #[allow(clippy::unnecessary_wraps)] // same signature as in the io_uring driver
    pub(crate) fn register_guard(&self, guard: &Arc<LateWriteGuard>) -> io::Result<()> {
        let mut guards = self.guards.borrow_mut();
        if !guards.iter().any(|registered| Arc::ptr_eq(registered, guard)) {
            guards.push(Arc::clone(guard));
        }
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

    pub(crate) fn notify_later(&self, target: &'static WakeState) {
        self.notifications.notify_later(target);
    }

    pub(crate) fn send_notifications(&self) {
        self.notifications.send(WakeState::notify_by_event);
    }

    pub(crate) fn expect_notification(&self) {
        self.notifications.expect_notification();
    }

    /// Queues an operation, which is submitted at the end of the loop iteration.
    fn start(&self, resources: OpResources, submission: impl FnOnce(OpId) -> Submission) -> Op {
        let id = self.ops.borrow_mut().insert(resources);
        self.submissions.borrow_mut().push(submission(id));
        Op::new(id)
    }

    /// Requests cancellation of an operation. It still completes, and a worker's running call is not interrupted.
    pub(crate) fn cancel(&self, id: OpId) {
        self.submissions.borrow_mut().push(Submission::Cancel(id));
    }

    fn finish(&self, id: OpId, result: i32) {
        self.outcomes.borrow_mut().push(Outcome::new(id, result));
    }

    /// Submits queued operations, sleeps as `wait` specifies, and handles completions.
    pub(crate) fn submit_and_reap(&self, wait: Wait) -> io::Result<()> {
        self.submit();
        // The executor has announced its sleep, so a worker that finishes after this check writes the eventfd.
        self.workers.collect(&mut self.outcomes.borrow_mut());
        let wait = if self.outcomes.borrow().is_empty() { wait } else { Wait::No };
        self.poll(wait)?;
        // Destructors and wakers may queue submissions, but add no outcomes.
        let mut outcomes = self.outcomes.take();
        for Outcome { id, result, flags } in outcomes.drain(..) {
            ops::deliver(&self.ops, &self.recv_buffers, id, result, flags, || self.cancel(id));
        }
        *self.outcomes.borrow_mut() = outcomes; // reuse the allocation
        Ok(())
    }

    fn submit(&self) {
        for submission in self.submissions.borrow_mut().drain(..) {
            match submission {
                Submission::Socket(operation) => self.submit_socket_op(operation),
                Submission::CachedRead(class, id, read) => match read.try_without_blocking() {
                    Some(count) => self.finish(id, count),
                    None => self.workers.submit(class, read.into_job(id)),
                },
                Submission::Job(class, job) => self.workers.submit(class, job),
                Submission::Cancel(id) => {
                    if self.withdraw(id) {
                        self.finish(id, -libc::ECANCELED);
                    }
                }
            }
        }
    }

    /// Removes an operation that waits for its socket or for a worker. Returns `false` if it no longer waits.
    fn withdraw(&self, id: OpId) -> bool {
        let mut ops = self.ops.borrow_mut();
        let Some(resources) = ops.resources_of(id) else { return false };
        match net::socket_of(resources) {
            Some(socket) => self
                .sockets
                .borrow_mut()
                .get_mut(socket.raw() as usize)
                .is_some_and(|state| state.withdraw(id)),
            None => self.workers.withdraw(id),
        }
    }

    /// Retries the operations of ready sockets, and collects the results of the workers.
    fn poll(&self, wait: Wait) -> io::Result<()> {
        self.polls.set(self.polls.get() + 1);
        self.poller.wait(wait, |descriptor, events| self.on_ready(descriptor, events))?;
        self.workers.collect(&mut self.outcomes.borrow_mut());
        Ok(())
    }

    /// Returns `true` if [`submit_and_reap`](Self::submit_and_reap) has a completion or an error to report.
    pub(crate) fn has_completions(&self) -> bool {
        self.poll(Wait::No).is_err() || !self.outcomes.borrow().is_empty()
    }

    /// Cancels or waits for all in-flight operations.
    ///
    /// Returns `true` if no worker references our memory anymore. If it returns `false`, the driver must be leaked.
    pub(crate) fn shut_down(&self) -> bool {
        self.notifications.begin_shut_down();
        let deadline = time::now() + SHUTDOWN_DRAIN_TIMEOUT;
        while self.ops.borrow().in_flight() > 0 || !self.notifications.is_quiet() {
            let running = self.ops.borrow().cancellable();
            for id in running {
                self.cancel(id);
            }
            // The wait is short, because an exiting reactor announces no sleep and so is not notified.
            if time::now() >= deadline || self.submit_and_reap(Wait::For(Duration::from_millis(1))).is_err() {
                return false;
            }
        }
        true
    }

    pub(crate) fn fill_stats(&self, stats: &mut Stats) {
        let ops = self.ops.borrow();
        stats.enters = self.polls.get();
        stats.operations = ops.started();
        stats.operations_in_flight = ops.in_flight();
        stats.notifications_sent = self.notifications.sent();
        stats.receive_buffer_waits = self.recv_buffers.waits();
    }
}

/// Converts the return value of the system call that was just made to a count or a negative errno.
fn result_of(returned: impl TryInto<i32>) -> i32 {
    match returned.try_into() {
        Ok(count) if count >= 0 => count,
        Ok(_) => error_result(&io::Error::last_os_error()),
        Err(_) => unreachable!("Linux transfers less than 2 GiB per call"),
    }
}

/// Converts an error to a negative errno.
fn error_result(error: &io::Error) -> i32 {
    -error.raw_os_error().unwrap_or(libc::EIO)
}
