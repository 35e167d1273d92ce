//! Delayed records and half messages.
//!
//! Such a record is stored in its partition as a [hidden record](wire::kafka::hidden). So is a *command* that
//! cancels, commits or rolls it back. When it is due, the leader appends a visible *copy*. The log is the only
//! durable state: a record is pending until a later entry of the same log delivers or cancels it, and every
//! failover keeps a prefix of that log.
//!
//! Every replica derives its timers by replaying the committed records (`replay`), and caches the result on disk
//! (`index`, `snapshot`). The leader also remembers the commands and copies that it has appended but not replayed
//! yet (`leader`), so that it never decides twice about a record. It asks the application about half messages
//! that stay undecided (`checks`), and eventually moves them to another topic (`parking`). It appends old
//! pending records again, so that they do not block retention (`relocation`).
//!
//! See `design/record-features.md` for the design and its reasons.

mod bitmaps;
mod check_batch;
mod check_schedule;
mod checks;
mod commands;
mod copy_space;
mod delivery;
mod index;
mod leader;
mod locations;
pub(crate) mod marking;
pub mod metrics;
mod moves;
mod parking;
mod read_ahead;
pub mod records;
mod relocation;
mod replay;
mod requests;
mod snapshot;
mod state;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::Topic;
use broker_metrics::timers::TimersByTopic;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Semaphore, Sender};
use reactor::{Priority, SchedulingGroup};
use storage::Watch;
use wire::kafka::ErrorCode;

use crate::Features;
use crate::limits;
use crate::record_features::log_cache::ReplayPosition;
use leader::Term;
pub(crate) use moves::{ReleasedTimers, adopt, release};
use replay::Files;
pub use requests::check_header;
use state::Timer;
pub use state::{Status, TimerState};

/// The timers of the replicas on one shard.
#[derive(Default)]
pub struct Timers {
    replicas: RefCell<BTreeMap<PartitionId, Rc<ReplicaTimers>>>,
    check_permits: checks::CheckPermits,
    /// The latest measurement for the metrics.
    gauges: RefCell<Arc<TimersByTopic>>,
    replay_permits: ReadPermits,
    delivery_permits: ReadPermits,
    parking_permits: ReadPermits,
}

/// Limits how many replicas of a shard hold records in memory for one purpose, since thousands can be busy at once.
struct ReadPermits(Semaphore);

impl Default for ReadPermits {
    fn default() -> Self {
        Self(Semaphore::new(limits::TIMER_READS_PER_SHARD_MAX))
    }
}

/// The timers of one replica.
pub struct ReplicaTimers {
    /// The replica.
    pub partition: Rc<Partition>,
    /// The hidden records, according to the log up to `position`.
    state: RefCell<TimerState>,
    position: Cell<ReplayPosition>,
    /// The earliest timers that are due, taken from the index. They stay here until their copies are replayed.
    due: RefCell<VecDeque<Timer>>,
    /// The due time of the earliest timer that is still in the index.
    next_due_ms: Cell<Option<i64>>,
    term: RefCell<Option<Term>>,
    /// Held from the check that a record is pending until the decision about it is in `term`.
    decision_lock: Semaphore,
    /// Whether the last attempt to write to the parking topic has failed.
    is_parking_stalled: Cell<bool>,
    /// The check-backs so far, while no task is writing any.
    check_history: Cell<Option<checks::History>>,
    relocation: relocation::RelocationRequest,
    /// Wakes the replay.
    watch: Watch,
    /// Set when the replica leaves the shard. The task then ends, and sends its state here.
    successor: RefCell<Option<Sender<ReleasedTimers>>>,
    /// Notified after each step of the replay, when the topic changes, and when the task ends.
    changed: Notify,
}

/// A summary of the timers of one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimerStats {
    /// The number of delayed records and committed half messages that are still to be delivered.
    pub pending: u64,
    /// The number of half messages without a decision.
    pub undecided: u64,
    /// How long the earliest timer has been due, in milliseconds.
    pub lag_ms: u64,
    /// The due time of the earliest timer, in milliseconds since the Unix epoch.
    pub next_due_ms: Option<i64>,
    /// The offset up to which the log has been replayed. The other fields describe the log below it.
    pub replayed_offset: i64,
}

impl Timers {
    /// Returns the timers of a replica on this shard, if its topic has delays enabled or its log has hidden records.
    pub fn get(&self, id: PartitionId) -> Option<Rc<ReplicaTimers>> {
        self.replicas.borrow().get(&id).cloned()
    }

    /// Returns the timers of all replicas on this shard that have any.
    pub fn all(&self) -> Vec<Rc<ReplicaTimers>> {
        self.replicas.borrow().values().cloned().collect()
    }
}

/// Starts the timers of this shard's replicas of a topic that need them. Call this whenever the topic changes.
pub(crate) async fn start_for_topic(features: &Rc<Features>, topic: &Topic) {
    for partition in &topic.partitions {
        let id = PartitionId { topic: topic.id, index: partition.index };
        if let Some(partition) =
            features.context.shard.partition_if_open(id).filter(|partition| needs_timers(partition))
        {
            ReplicaTimers::start(features, &partition).changed.notify_all();
        }
        reactor::yield_if_needed().await;
    }
}

/// Returns the time in milliseconds since the Unix epoch. A timer is due once this is greater than its due time.
fn now_ms() -> i64 {
    reactor::wall_clock_ms() + if is_injected(InjectedBug::EarlyTimer) { 200 } else { 0 }
}

fn needs_timers(partition: &Partition) -> bool {
    (partition.log.flagged_offsets().is_some() || partition.config().hides_records())
        && partition.leadership().role != Role::Removed
}

impl ReplicaTimers {
    /// Returns the timers of a replica, and starts their task if necessary.
    fn start(features: &Rc<Features>, partition: &Rc<Partition>) -> Rc<Self> {
        if let Some(running) = features.timers.get(partition.id)
            && Rc::ptr_eq(&running.partition, partition)
        {
            return running;
        }
        let timers = Rc::new(Self::new(partition));
        // A second task would change the files that the first one has passed on.
        if !partition.is_leaving() {
            timers.spawn(features, None);
        }
        timers
    }

    fn new(partition: &Rc<Partition>) -> Self {
        Self {
            partition: Rc::clone(partition),
            state: RefCell::default(),
            position: Cell::default(),
            due: RefCell::default(),
            next_due_ms: Cell::new(None),
            term: RefCell::new(None),
            decision_lock: Semaphore::new(1),
            is_parking_stalled: Cell::new(false),
            check_history: Cell::new(None),
            relocation: relocation::RelocationRequest::default(),
            watch: Watch::new(1),
            successor: RefCell::new(None),
            changed: Notify::new(),
        }
    }

    /// Starts the task. Without `files`, it loads the snapshot first.
    fn spawn(self: &Rc<Self>, features: &Rc<Features>, files: Option<Files>) {
        features.timers.replicas.borrow_mut().insert(self.partition.id, Rc::clone(self));
        let task = Rc::clone(self).run(Rc::clone(features), files);
        reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "timers", task).detach();
    }

    async fn run(self: Rc<Self>, features: Rc<Features>, files: Option<Files>) {
        let work = async {
            let (deliver, check_back) = (pin!(self.deliver(&features)), pin!(self.check_back(&features)));
            let (replay, park) =
                (pin!(self.replay(&features, files)), pin!(self.complete_parking(&features)));
            let (relocate, stop) =
                (pin!(self.relocate(&features)), Box::pin(features.context.stopping.wait()));
            let others = select(select(deliver, check_back), select(select(park, relocate), stop));
            match select(replay, others).await {
                Either::Left((files, _)) => Some(files),
                Either::Right(_) => None,
            }
        };
        let files = work.await;
        if let Some((successor, files)) = self.successor.take().zip(files) {
            let _ = successor.send(self.take_state(files));
        }
        self.changed.notify_all();
        let mut replicas = features.timers.replicas.borrow_mut();
        if replicas.get(&self.partition.id).is_some_and(|current| Rc::ptr_eq(current, &self)) {
            replicas.remove(&self.partition.id);
        }
    }

    /// Calls `inspect` with the state of the hidden records below [`TimerStats::replayed_offset`].
    pub fn with_state<T>(&self, inspect: impl FnOnce(&TimerState) -> T) -> T {
        inspect(&self.state.borrow())
    }

    /// Waits until the log is replayed up to `offset`, which takes as long as that offset is not committed. The
    /// caller should limit the wait.
    ///
    /// # Errors
    /// Fails with `NOT_LEADER_OR_FOLLOWER` if the replica is moving to another shard.
    pub async fn wait_replayed(&self, offset: i64) -> Result<(), ErrorCode> {
        while self.replayed_offset() < offset {
            if self.partition.is_leaving() {
                return Err(ErrorCode::NotLeaderOrFollower);
            }
            self.changed.notified().await;
        }
        Ok(())
    }

    /// Returns a summary of the timers.
    pub fn stats(&self) -> TimerStats {
        let due = self.due.borrow();
        let due_times = due.iter().map(|timer| timer.due_ms).chain(self.next_due_ms.get());
        let next_due_ms = due_times.filter(|due_ms| *due_ms != Timer::AT_ONCE).min();
        let state = self.state.borrow();
        TimerStats {
            pending: state.pending_count(),
            undecided: state.undecided_count(),
            lag_ms: next_due_ms.map_or(0, |due_ms| (reactor::wall_clock_ms() - due_ms).max(0) as u64),
            next_due_ms,
            replayed_offset: self.replayed_offset(),
        }
    }
}
