//! The consumers of one thread of `loadgen consume`.
//!
//! A consumer runs one [`reader`] per leader of its partitions. It has fixed partitions, or gets them from a
//! [`group`]. The thread's main task decides when all of them end, and pauses them to build a [`backlog`]. What
//! depends on other threads and workers goes through the counters of the [`Team`].

mod backlog;
mod early_members;
mod group;
mod reader;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{Instant, Priority};

use self::backlog::Backlog;
pub(crate) use self::early_members::{EarlyMembers, Memberships};
use self::reader::Consumer;
use crate::args::ConsumeArgs;
use crate::client::{ClientError, Cluster, ConnectConfig};
use crate::limits::{INTERRUPTED_GRACE, STOP_POLL_INTERVAL};
use crate::payload::WallClock;
use crate::tally::Tally;
use crate::team::{COUNTER_POLL_INTERVAL, Team};
use crate::threads::ThreadAssignment;
use crate::topic_set::TopicSet;

/// Name of the latency from a record's intended send time until a consumer reads it.
pub(crate) const END_TO_END: &str = "end_to_end";

/// The team's count of consumed records. It is kept only with `--records`.
const RECORDS: &str = "records";
/// The team's count of the times that a consumer reached the end of its partitions.
const FINISHED: &str = "finished";
/// The team's count of the times that a finished consumer had to join its group again.
const RESUMED: &str = "resumed";

/// The parameters of all threads.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) args: ConsumeArgs,
    pub(crate) connect_config: ConnectConfig,
    pub(crate) topics: TopicSet,
    pub(crate) memberships: Arc<Memberships>,
    pub(crate) team: Team,
    pub(crate) producers: Vec<Team>,
    pub(crate) clock: WallClock,
}

/// The counts of a thread beside its [`Tally`]. Only `warmup_records` and `joins` cover the warm-up.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConsumeStats {
    pub(crate) warmup_records: u64,
    pub(crate) batches: u64,
    pub(crate) fetches: u64,
    pub(crate) commits: u64,
    pub(crate) joins: u64,
    /// Records whose stamp lay in the future.
    pub(crate) early: u64,
    pub(crate) started: Option<Instant>,
    pub(crate) last_received: Option<Instant>,
    pub(crate) backlog_build: Option<Duration>,
    pub(crate) backlog_drain: Option<Duration>,
}

/// The state that the consumers of one thread share.
struct Shared {
    plan: Plan,
    cluster: Rc<Cluster>,
    tally: Rc<Tally>,
    started: Instant,
    /// The consumers of this thread, and of all threads and workers.
    own_consumers: u64,
    all_consumers: u64,
    /// The records that this thread has consumed, including those of the warm-up.
    consumed: Cell<u64>,
    stats: RefCell<ConsumeStats>,
    is_paused: Cell<bool>,
    has_ended: Cell<bool>,
    error: RefCell<Option<ClientError>>,
    /// Notified when `is_paused` or `has_ended` changes.
    changed: Notify,
}

/// Runs `clients`, which are this thread's part of `all_consumers`.
pub(crate) async fn run_thread(
    clients: Vec<ThreadAssignment>,
    all_consumers: usize,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<ConsumeStats, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let shared = Rc::new(Shared {
        plan,
        cluster,
        tally,
        started: reactor::now(),
        own_consumers: clients.len() as u64,
        all_consumers: all_consumers as u64,
        consumed: Cell::new(0),
        stats: RefCell::default(),
        is_paused: Cell::new(false),
        has_ended: Cell::new(false),
        error: RefCell::default(),
        changed: Notify::new(),
    });
    let (mut consumers, mut members) = (Vec::new(), Vec::new());
    for client in clients {
        let topic_number = client.thread / (all_consumers / shared.plan.topics.0.len());
        let consumer = Consumer::new(shared.clone(), topic_number);
        consumers.push(consumer.clone());
        if let Some(early) = shared.plan.memberships.get(&client.thread) {
            let member = group::member(&shared.plan.args, &client, &shared.cluster, &shared.tally);
            let member = group::run(consumer, member, early.clone());
            members.push(reactor::spawn(Priority::Latency, "group-consumer", member));
        } else if shared.plan.args.group.name.is_none() {
            let starts = &consumer.prepared().starts;
            let positions =
                client.partitions.iter().map(|leader| (leader.partition, starts[&leader.partition]));
            consumer.assign(positions.collect()).await?;
        }
    }
    let (started, produced_from) = shared.wait_for_producers().await;
    shared.supervise(produced_from).await;
    for consumer in consumers {
        consumer.finish().await;
    }
    let timeout =
        if shared.tally.is_stopping() { INTERRUPTED_GRACE } else { shared.plan.args.target.timeout() };
    let give_up_at = reactor::now() + timeout;
    for member in members {
        if shared.error.borrow().is_none()
            && reactor::timeout(give_up_at.since(reactor::now()), member).await.is_err()
        {
            // The member could not make its last commit or leave.
            shared.tally.count_error();
        }
    }
    let started = Some(shared.tally.counted_since(started));
    shared.error.take().map_or_else(|| Ok(ConsumeStats { started, ..*shared.stats.borrow() }), Err)
}

impl Shared {
    /// Waits until the run's producers have started. Returns since when there were records to read, and the time
    /// from which `--seconds` counts.
    async fn wait_for_producers(&self) -> (Instant, Instant) {
        let (mut idle_until, mut now) = (self.started, self.started);
        while !self.plan.producers.iter().all(Team::have_producers_started)
            && !self.has_ended.get()
            && !self.tally.is_stopping()
        {
            if self.consumed.get() == 0 {
                idle_until = now;
            }
            self.sleep(COUNTER_POLL_INTERVAL).await;
            now = reactor::now();
        }
        (idle_until, now)
    }

    /// Waits until the consumers should end, and ends them.
    async fn supervise(&self, started: Instant) {
        let args = &self.plan.args;
        let duration = args.seconds.map(Duration::from_secs_f64);
        let mut backlog = Backlog::new(self);
        while !self.has_ended.get() && !self.tally.is_stopping() && !self.has_enough() {
            let deadline = match &mut backlog {
                Some(backlog) => backlog.advance().map(|drained| drained + duration.unwrap_or_default()),
                None => duration.map(|duration| self.tally.counted_since(started) + duration),
            };
            let left = deadline.map_or(STOP_POLL_INTERVAL, |deadline| deadline.since(reactor::now()));
            if left.is_zero() {
                break;
            }
            self.sleep(left.min(STOP_POLL_INTERVAL)).await;
        }
        self.end();
    }

    /// Returns whether all threads together have consumed the requested records, or all that there were.
    fn has_enough(&self) -> bool {
        let Plan { args, team, .. } = &self.plan;
        match args.records {
            Some(records) => team.total(RECORDS) >= records,
            None => !args.is_endless() && team.total(FINISHED) >= self.all_consumers + team.total(RESUMED),
        }
    }

    /// Sleeps for `duration`, or until the consumers are paused, resumed or ended.
    async fn sleep(&self, duration: Duration) {
        if !self.has_ended.get() {
            // Every caller checks its own condition afterwards.
            let _ = reactor::timeout(duration, self.changed.notified()).await;
        }
    }

    /// Returns when the consumers have ended.
    async fn ended(&self) {
        while !self.has_ended.get() {
            self.changed.notified().await;
        }
    }

    fn end(&self) {
        self.has_ended.set(true);
        self.changed.notify_all();
    }

    fn fail(&self, error: ClientError) {
        self.error.borrow_mut().get_or_insert(error);
        self.end();
    }

    /// Updates the statistics, unless the warm-up is still running.
    fn count(&self, update: impl FnOnce(&mut ConsumeStats)) {
        if self.tally.is_counting() {
            update(&mut self.stats.borrow_mut());
        }
    }
}
