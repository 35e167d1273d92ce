//! The processes that share a part: this one alone, or one per `--worker`.
//!
//! Every worker runs every part, and its threads are a slice of the threads of all workers. The workers agree
//! through named counters: each adds to its own copy, and [`crate::workers`] replicates the copies within a few
//! milliseconds. A worker's changes arrive in the order in which it made them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use reactor::Instant;

use crate::tally::{RecorderLink, StopFlag, Tally};

/// How often counters are replicated, and how often a waiting thread polls them.
pub(crate) const COUNTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The time that the news of a common start gets to reach all workers.
pub(crate) const START_MARGIN: Duration = Duration::from_millis(200);

const WORKERS_READY: &str = "workers ready";
const PRODUCERS_READY: &str = "producers ready";
const PRODUCERS_STARTED: &str = "producers started";

/// One worker's counters.
pub(crate) type Counters = BTreeMap<String, u64>;

/// This process's place among the workers, and the counters of one part. Clones share the counters.
#[derive(Clone, Debug)]
pub(crate) struct Team {
    /// This worker's number, counted from 0.
    pub(crate) index: usize,
    /// The number of workers; 1 without `--worker`.
    pub(crate) size: usize,
    part: usize,
    counters: Arc<Mutex<Vec<Counters>>>,
}

impl Team {
    pub(crate) fn new(index: usize, size: usize) -> Self {
        Self { index, size, part: 0, counters: Arc::new(Mutex::new(vec![Counters::new(); size])) }
    }

    /// Returns the same team with the counters of another part.
    pub(crate) fn of_part(&self, part: usize) -> Self {
        Self { part, ..self.clone() }
    }

    /// Returns `(thread index, thread count)` of this worker's threads, if `threads` are dealt to the workers.
    pub(crate) fn threads(&self, threads: usize) -> impl Iterator<Item = (usize, usize)> + use<> {
        (self.index..threads).step_by(self.size).map(move |thread| (thread, threads))
    }

    /// Adds to a counter. This takes a lock, so do not call it per record.
    pub(crate) fn add(&self, name: &str, amount: u64) {
        *self.lock()[self.index].entry(self.key(name)).or_default() += amount;
    }

    /// Returns the sum of a counter over all workers.
    pub(crate) fn total(&self, name: &str) -> u64 {
        self.values(name).iter().sum()
    }

    /// Blocks until a counter's total reaches `goal` or the run is stopping.
    pub(crate) fn wait_for(&self, name: &str, goal: usize, stop: &StopFlag) {
        while self.total(name) < goal as u64 && !stop.is_set() {
            thread::sleep(COUNTER_POLL_INTERVAL);
        }
    }

    /// Blocks until every worker has called this, and returns on all of them at one moment.
    pub(crate) fn meet(&self, link: &RecorderLink) {
        if self.size > 1 {
            self.arrive(WORKERS_READY, 1, link.started);
            self.wait_for(WORKERS_READY, self.size, &link.stop);
            link.block_until(self.departure(WORKERS_READY, link.started));
        }
    }

    /// Reports that `ready` of `all` producers are set up, and waits for the rest if there are other workers.
    /// Returns the moment at which they all start.
    pub(crate) async fn start_producers(&self, ready: usize, all: usize, tally: &Tally) -> Instant {
        if self.size == 1 {
            self.add(PRODUCERS_STARTED, 1);
            return reactor::now();
        }
        self.arrive(PRODUCERS_READY, ready, tally.load_started());
        while self.total(PRODUCERS_READY) < all as u64 && !tally.is_stopping() {
            reactor::sleep(COUNTER_POLL_INTERVAL).await;
        }
        let start = self.departure(PRODUCERS_READY, tally.load_started());
        tally.sleep_until(start).await;
        self.add(PRODUCERS_STARTED, 1);
        start.min(reactor::now())
    }

    pub(crate) fn have_producers_started(&self) -> bool {
        self.total(PRODUCERS_STARTED) > 0
    }

    /// Runs `step` on the first worker, and then on the others. A step that creates missing topics thus creates
    /// them once.
    pub(crate) fn first_then_others<T, E>(
        &self,
        name: &str,
        link: &RecorderLink,
        step: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        if self.index > 0 {
            self.wait_for(name, 1, &link.stop);
        }
        step().inspect(|_| self.add(name, 1))
    }

    /// Returns the counters of all parts that this worker has added to.
    pub(crate) fn own_counters(&self) -> Counters {
        self.lock()[self.index].clone()
    }

    /// Replaces the copy of another worker's counters.
    pub(crate) fn replicate(&self, worker: usize, counters: Counters) {
        if let Some(copy) = self.lock().get_mut(worker) {
            *copy = counters;
        }
    }

    /// Adds to a counter, and notes the time since `started`, which is the same moment on all workers.
    fn arrive(&self, name: &str, amount: usize, started: Instant) {
        let own = &mut self.lock()[self.index];
        own.insert(self.key(&format!("{name} at")), started.elapsed().as_nanos() as u64);
        *own.entry(self.key(name)).or_default() += amount as u64;
    }

    /// Returns the common start that follows the last arrival.
    fn departure(&self, name: &str, started: Instant) -> Instant {
        let last_ns = self.values(&format!("{name} at")).into_iter().max().unwrap_or(0);
        started + Duration::from_nanos(last_ns) + START_MARGIN
    }

    fn values(&self, name: &str) -> Vec<u64> {
        let key = self.key(name);
        self.lock().iter().filter_map(|counters| counters.get(&key).copied()).collect()
    }

    fn key(&self, name: &str) -> String {
        format!("{} {name}", self.part)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Counters>> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
