//! The threads that make the blocking calls of one reactor.
//!
//! Reactors share no workers, so a hung disk delays only the reactors that use it. Each [`JobClass`] has its own
//! pool, so that a commit never waits in a queue behind reads or writeback. Threads start on demand and exit when
//! they are idle. The queues hold at most one job per operation in flight.
//!
//! Unlike a [`BlockingThread`](crate::BlockingThread), a pool runs calls concurrently, and also runs those whose
//! future was dropped.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::Instant;

use super::Outcome;
use crate::driver::ops::OpId;
use crate::limits::{POOL_WORKERS_MAX, WORKER_IDLE_TIMEOUT, WORKER_STACK_BYTES};
use crate::sys;
use crate::wake::WakeState;

/// Selects the pool that runs a job.
#[derive(Clone, Copy)]
pub(super) enum JobClass {
    /// Durable writes, for which clients wait.
    Commit,
    /// All other changes to files and directories, and syncs.
    Write,
    Read,
    /// Work that must continue if the reactor's own disk hangs: populating memory, and reading other disks.
    OffDisk,
}

/// A blocking call, or two linked ones.
pub(super) struct Job {
    id: OpId,
    run: Box<dyn FnOnce() -> [Option<Outcome>; 2] + Send>,
}

impl Job {
    /// Creates a job whose call returns a count or a negative errno.
    pub(super) fn new(id: OpId, call: impl FnOnce() -> i32 + Send + 'static) -> Self {
        Self { id, run: Box::new(move || [Some(Outcome::new(id, call())), None]) }
    }

    /// Creates a job whose second call is canceled unless the first transfers all `bytes`. Both complete together.
    pub(super) fn linked(
        (first_id, first): (OpId, impl FnOnce() -> i32 + Send + 'static),
        bytes: i32,
        (second_id, second): (OpId, impl FnOnce() -> i32 + Send + 'static),
    ) -> Self {
        let run = move || {
            let transferred = first();
            let result = if transferred == bytes { second() } else { -libc::ECANCELED };
            [Some(Outcome::new(first_id, transferred)), Some(Outcome::new(second_id, result))]
        };
        Self { id: first_id, run: Box::new(run) }
    }
}

/// The worker pools of one reactor. Dropping this ends their threads.
pub(super) struct Workers(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    reactor: &'static WakeState,
    /// The affinity of the workers. If it is empty, they inherit that of the reactor.
    cpus: Vec<usize>,
}

#[derive(Default)]
struct State {
    pools: [Pool; JobClass::OffDisk as usize + 1],
    finished: Vec<Outcome>,
    is_closed: bool,
}

#[derive(Default)]
struct Pool {
    queue: VecDeque<Job>,
    /// The parked threads. The most recently used one is last and gets the next job, so that the others time out.
    idle: Vec<Thread>,
    threads: usize,
}

impl Workers {
    pub(super) fn new(reactor: &'static WakeState, cpus: Vec<usize>) -> Self {
        Self(Arc::new(Shared { state: Mutex::default(), reactor, cpus }))
    }

    /// Queues a job, and wakes or starts a thread for it.
    pub(super) fn submit(&self, class: JobClass, job: Job) {
        let mut state = self.0.lock();
        let pool = &mut state.pools[class as usize];
        pool.queue.push_back(job);
        if let Some(thread) = pool.idle.pop() {
            drop(state);
            thread.unpark();
        } else if pool.threads < POOL_WORKERS_MAX {
            pool.threads += 1;
            drop(state);
            self.start_thread(class);
        }
    }

    /// Starts a worker. If the process has reached its thread limit and the pool has no other worker, this runs
    /// the job on the calling thread, because a failed write would stop the shard for good.
    fn start_thread(&self, class: JobClass) {
        let shared = Arc::clone(&self.0);
        let builder = thread::Builder::new().name("io-worker".to_owned()).stack_size(WORKER_STACK_BYTES);
        if builder.spawn(move || shared.serve(class)).is_ok() {
            return;
        }
        let mut state = self.0.lock();
        let pool = &mut state.pools[class as usize];
        pool.threads -= 1;
        if pool.threads == 0
            && let Some(job) = pool.queue.pop_front()
        {
            state.finished.extend((job.run)().into_iter().flatten());
        }
    }

    /// Removes a job that has not started. Returns `false` if there is none with this ID.
    pub(super) fn withdraw(&self, id: OpId) -> bool {
        self.0.lock().pools.iter_mut().any(|pool| {
            pool.queue
                .iter()
                .position(|job| job.id == id)
                .and_then(|index| pool.queue.remove(index))
                .is_some()
        })
    }

    /// Moves the results of finished jobs to `outcomes`.
    pub(super) fn collect(&self, outcomes: &mut Vec<Outcome>) {
        outcomes.append(&mut self.0.lock().finished);
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.pools.iter().flat_map(|pool| &pool.idle).for_each(Thread::unpark);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The main loop of a worker.
    fn serve(&self, class: JobClass) {
        if !self.cpus.is_empty() {
            let cpus = sys::cpu_set(&self.cpus);
            // SAFETY: The pointer and size describe `cpus`. A failure only costs performance.
            unsafe { libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus) };
        }
        let this = thread::current();
        let mut outcomes = [None, None];
        loop {
            // The thread becomes idle before the reactor sees its result, so a follow-up job starts no new thread.
            let mut state = self.lock();
            let has_result = outcomes[0].is_some();
            state.finished.extend(outcomes.into_iter().flatten());
            if state.is_closed {
                return;
            }
            let pool = &mut state.pools[class as usize];
            let job = pool.queue.pop_front();
            if job.is_none() {
                pool.idle.push(this.clone());
            }
            drop(state);
            if has_result {
                self.reactor.notify_by_event();
            }
            outcomes = match job {
                Some(job) => (job.run)(),
                None if self.park(class, &this) => [None, None],
                None => return,
            };
        }
    }

    /// Sleeps until [`Workers::submit`] takes this thread from the idle list. Returns `false` if it must exit.
    fn park(&self, class: JobClass, this: &Thread) -> bool {
        let idle_since = Instant::now();
        loop {
            thread::park_timeout(WORKER_IDLE_TIMEOUT);
            let mut state = self.lock();
            let is_closed = state.is_closed;
            let pool = &mut state.pools[class as usize];
            let Some(index) = pool.idle.iter().position(|idle| idle.id() == this.id()) else { return true };
            if is_closed || pool.threads > 1 && idle_since.elapsed() >= WORKER_IDLE_TIMEOUT {
                pool.idle.remove(index);
                pool.threads -= 1;
                return false;
            }
        }
    }
}
