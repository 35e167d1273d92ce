//! A producer. It spreads records over its partitions and runs one `BrokerSender` per leader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority, Task};
use wire::kafka::batch_builder::NewRecord;

use crate::accumulator::{ProducerIdentity, Template};
use crate::arrivals::Arrivals;
use crate::backlog::Backlog;
use crate::client::{ClientError, Cluster, PartitionLeader};
use crate::limits::{
    INTERRUPTED_GRACE, PRODUCE_REQUEST_BYTES_MAX, STOP_POLL_INTERVAL, UNACKNOWLEDGED_BYTES_MAX,
};
use crate::records::RecordSource;
use crate::send_stats::SendStats;
use crate::sender::{BrokerSender, ClockReading, ProducerState, SendSettings, SenderMetrics};
use crate::tally::{ArrivalSchedule, Goal, Tally};
use crate::threads::ThreadAssignment;
use crate::transaction::{ABORT, COMMIT, Outcome, Transaction, TransactionPlan};

/// Maximum records generated in open-loop mode before yielding to the thread's other tasks.
const RECORDS_PER_YIELD: u32 = 256;

/// Records produced per clock read in closed-loop mode. They all get the same start time.
const RECORDS_PER_CLOCK_READ: u64 = 16;

/// The producer's delivery guarantee.
#[derive(Clone, Debug)]
pub(crate) enum DeliveryGuarantee {
    /// No deduplication: a retried record may be written twice.
    None,
    /// Batches carry a producer ID and sequence numbers, so each record is written once.
    Idempotent,
    /// Idempotent, and the records of a transaction are committed or aborted together.
    Transactional(TransactionPlan),
}

/// A producer, which stays on one thread.
pub(crate) struct Producer {
    senders: Vec<Rc<BrokerSender>>,
    /// The sender index and slot of each partition, in round-robin order.
    routes: Vec<(usize, usize)>,
    tasks: Vec<Task<Result<SendStats, ClientError>>>,
    backlog: Rc<Backlog>,
    backlog_bytes_max: usize,
    tally: Rc<Tally>,
    /// The clock reading used for the records currently being produced.
    clock: Cell<ClockReading>,
    transaction: Option<Rc<Transaction>>,
    /// The error from ending a transaction, if that failed.
    transaction_error: RefCell<Option<ClientError>>,
}

/// The record count and duration at which a thread stops producing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StopCondition {
    pub(crate) records: u64,
    pub(crate) time_limit: Option<Duration>,
}

impl StopCondition {
    /// Returns the stop condition for one thread's part of `goal`.
    pub(crate) fn for_thread(goal: Goal, assignment: &ThreadAssignment) -> Self {
        Self {
            records: goal.records.map_or(u64::MAX, |records| assignment.portion_of(records)),
            time_limit: goal.seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        }
    }

    /// Returns whether the time limit has elapsed since `started`.
    pub(crate) fn is_expired(&self, started: Instant) -> bool {
        self.time_limit.is_some_and(|time_limit| started.elapsed() >= time_limit)
    }
}

impl Producer {
    /// Creates a sender for each leader of the assigned partitions and spawns its task.
    pub(crate) async fn open(
        cluster: &Rc<Cluster>,
        assignment: &ThreadAssignment,
        settings: SendSettings,
        guarantee: DeliveryGuarantee,
        metrics: SenderMetrics,
    ) -> Result<Self, ClientError> {
        let partitions = &assignment.partitions;
        let producer_state = init_producer(cluster, assignment, settings, guarantee).await?;
        let backlog = Rc::new(Backlog::default());
        let mut by_leader: BTreeMap<i32, Vec<PartitionLeader>> = BTreeMap::new();
        let mut routes = Vec::with_capacity(partitions.len());
        for partition in partitions {
            let group = by_leader.entry(partition.leader).or_default();
            routes.push((partition.leader, group.len()));
            group.push(*partition);
        }
        let leaders: Vec<i32> = by_leader.keys().copied().collect();
        let sender_index =
            |leader| leaders.iter().position(|candidate| *candidate == leader).unwrap_or_default();
        let routes = routes.into_iter().map(|(leader, slot)| (sender_index(leader), slot)).collect();
        let tally = metrics.tally.clone();
        let sender = |group| {
            BrokerSender::new(
                cluster.clone(),
                assignment.topic.clone(),
                group,
                settings,
                producer_state.clone(),
                backlog.clone(),
                metrics.clone(),
            )
        };
        let senders: Vec<Rc<BrokerSender>> = by_leader.into_values().map(sender).collect();
        let task = |sender: &Rc<BrokerSender>| {
            reactor::spawn(Priority::Latency, "send-batches", sender.clone().run())
        };
        let tasks = senders.iter().map(task).collect();
        // Allow enough backlog that every sender always has its next requests ready.
        let desired_bytes = senders.len() * (settings.in_flight + 2) * PRODUCE_REQUEST_BYTES_MAX;
        let backlog_bytes_max = desired_bytes.min(UNACKNOWLEDGED_BYTES_MAX);
        let clock = Cell::new(ClockReading::now());
        let (transaction, transaction_error) = (producer_state.transaction, RefCell::default());
        Ok(Self {
            senders,
            routes,
            tasks,
            backlog,
            backlog_bytes_max,
            tally,
            clock,
            transaction,
            transaction_error,
        })
    }

    /// Lowers the limit on unacknowledged bytes, so that many producers fit into memory.
    pub(crate) fn limit_backlog(&mut self, bytes_max: usize) {
        self.backlog_bytes_max = self.backlog_bytes_max.min(bytes_max);
    }

    /// Returns the partition at position `index` of the round-robin order.
    pub(crate) fn partition(&self, index: usize) -> i32 {
        let (sender, slot) = self.routes[index];
        self.senders[sender].partition(slot)
    }

    /// Returns the record number that the next record of the partition at `index` will get.
    pub(crate) fn next_number(&self, index: usize) -> u64 {
        let (sender, slot) = self.routes[index];
        self.senders[sender].next_number(slot)
    }

    /// Queues a record for the partition at `index`. `latency_start` is its intended send time.
    pub(crate) fn push(&self, index: usize, record: NewRecord<'_>, intended: Instant) {
        let (sender, slot) = self.routes[index];
        self.senders[sender].push(slot, record, intended, self.clock.get());
    }

    /// Chooses a partition index from the key hash, or round-robin from `round` if there is no key.
    pub(crate) fn partition_index(&self, key: Option<u64>, round: u64) -> usize {
        (key.unwrap_or(round) % self.routes.len() as u64) as usize
    }

    /// Returns whether the current transaction must end before the next record.
    fn transaction_is_full(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_due(self.clock.get().instant()))
    }

    /// Waits for all acknowledgements, then ends the transaction. Returns `false` on failure or if the run is
    /// stopping.
    async fn end_transaction(&self) -> bool {
        let Some(transaction) = &self.transaction else { return true };
        self.senders.iter().for_each(|sender| sender.flush());
        loop {
            match self.backlog.is_empty() {
                Some(true) => break,
                Some(false) if !self.tally.is_stopping() => {}
                _ => return false,
            }
            // The loop rechecks its condition after either a wakeup or a timeout.
            let _ = reactor::timeout(STOP_POLL_INTERVAL, self.backlog.changed()).await;
        }
        let requested_at = reactor::now();
        match transaction.end().await {
            Ok(outcome) => {
                record_transaction_end(&self.tally, outcome, requested_at);
                self.senders.iter().for_each(|sender| sender.complete_transaction(outcome));
                self.clock.set(ClockReading::now());
                true
            }
            Err(error) => {
                *self.transaction_error.borrow_mut() = Some(error);
                false
            }
        }
    }

    /// Waits until the backlog has capacity, and keeps sending batches whose linger time expires. Also ends
    /// the current transaction if it is full.
    ///
    /// Returns `false` if a sender has failed or the run is stopping.
    pub(crate) async fn wait_for_capacity(&self) -> bool {
        if self.transaction_is_full() && !self.end_transaction().await {
            return false;
        }
        loop {
            match self.backlog.is_below(self.backlog_bytes_max) {
                Some(true) => {
                    self.clock.set(ClockReading::now());
                    return true;
                }
                Some(false) if self.tally.is_stopping() => return false,
                Some(false) => {}
                None => return false,
            }
            let now = reactor::now();
            let wait = self
                .expire(now)
                .map_or(STOP_POLL_INTERVAL, |deadline| deadline.since(now).min(STOP_POLL_INTERVAL));
            // The loop rechecks its condition after either a wakeup or a timeout.
            let _ = reactor::timeout(wait, self.backlog.changed()).await;
        }
    }

    /// Releases batches whose linger time has elapsed and returns the next linger deadline.
    fn expire(&self, now: Instant) -> Option<Instant> {
        for sender in &self.senders {
            sender.expire(now);
        }
        self.senders.iter().filter_map(|sender| sender.next_deadline()).min()
    }

    /// Runs a closed loop that sends template batches round-robin, as fast as they are acknowledged. A final
    /// partial batch is built from individual records.
    pub(crate) async fn run_templates(
        &self,
        templates: &[Template],
        source: &RefCell<RecordSource>,
        stop: StopCondition,
    ) {
        let started = reactor::now();
        let (mut remaining, mut round) = (stop.records, 0_u64);
        while remaining > 0 && !stop.is_expired(started) && !self.tally.is_stopping() {
            if !self.wait_for_capacity().await {
                return;
            }
            let index = self.partition_index(None, round);
            let template = &templates[round as usize % templates.len()];
            let batch_records = u64::from(template.records());
            if remaining >= batch_records {
                let (sender, slot) = self.routes[index];
                self.senders[sender].push_template(slot, template);
                remaining -= batch_records;
            } else {
                let mut source = source.borrow_mut();
                for _ in 0..remaining {
                    source.advance();
                    self.push(index, source.record(), reactor::now());
                }
                remaining = 0;
            }
            round += 1;
            if reactor::should_yield() {
                reactor::yield_now().await;
            }
        }
    }

    /// Runs a closed loop that generates records individually, as fast as they are acknowledged. `write`
    /// receives the record's number and the current time, and must push the record.
    pub(crate) async fn run_closed_loop(
        &self,
        stop: StopCondition,
        mut write: impl FnMut(&Self, u64, Instant),
    ) {
        let started = reactor::now();
        let mut number = 0;
        while number < stop.records {
            if stop.is_expired(started) || self.tally.is_stopping() || !self.wait_for_capacity().await {
                return;
            }
            let (now, chunk_end) = (reactor::now(), stop.records.min(number + RECORDS_PER_CLOCK_READ));
            while number < chunk_end
                && self.backlog.is_below(self.backlog_bytes_max) == Some(true)
                && !self.transaction_is_full()
            {
                write(self, number, now);
                number += 1;
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Runs an open loop that produces one record per arrival. `write` receives the record's number and
    /// intended send time, and must push the record.
    pub(crate) async fn run_open_loop(
        &self,
        mut arrivals: Arrivals,
        stop: StopCondition,
        mut write: impl FnMut(&Self, u64, Instant),
    ) {
        // The end time is exclusive.
        let end =
            stop.time_limit.map(|time_limit| Instant::from_ns((arrivals.start() + time_limit).as_ns() - 1));
        let schedule = self.tally.start_schedule(ArrivalSchedule {
            arrivals: arrivals.clone(),
            remaining: stop.records,
            end,
        });
        let mut number = 0;
        let mut produce_due = |arrivals: &mut Arrivals| {
            self.clock.set(ClockReading::now());
            let now = reactor::now();
            let until = end.map_or(now, |end| end.min(now));
            for _ in 0..RECORDS_PER_YIELD {
                if number == stop.records {
                    return false;
                }
                if self.transaction_is_full() {
                    break;
                }
                let Some(intended) = arrivals.take(until) else { break };
                write(self, number, intended);
                number += 1;
            }
            number < stop.records && end.is_none_or(|end| now < end)
        };
        while produce_due(&mut arrivals) && self.wait_for_next(&arrivals, end).await {}
        let ended = reactor::now();
        if self.tally.is_stopping() {
            // The records that became due since the last turn would look like an overload.
            produce_due(&mut arrivals);
        }
        self.tally.end_schedule(schedule, ended);
    }

    /// Waits for backlog capacity, then until the next arrival, deadline or `end`. Returns `false` if
    /// producing should stop.
    async fn wait_for_next(&self, arrivals: &Arrivals, end: Option<Instant>) -> bool {
        if !self.wait_for_capacity().await {
            return false;
        }
        let Some(due) = arrivals.next_due() else { return false };
        let now = reactor::now();
        let next = self.expire(now).map_or(due, |deadline| deadline.min(due));
        let transaction = self.transaction.as_ref().and_then(|transaction| transaction.deadline());
        let next = transaction.map_or(next, |deadline| deadline.min(next));
        let next = end.map_or(next, |end| next.min(end));
        if next > now {
            self.tally.sleep_until(next).await;
        } else {
            reactor::yield_now().await;
        }
        !self.tally.is_stopping()
    }

    /// Flushes all records, waits for their acknowledgements and ends the open transaction, if any.
    pub(crate) async fn finish(self) -> Result<SendStats, ClientError> {
        self.senders.iter().for_each(|sender| sender.finish());
        let mut stats = SendStats::new();
        let mut all_acknowledged = true;
        for (mut task, sender) in self.tasks.into_iter().zip(&self.senders) {
            let done = match self.tally.unless_stopped(&mut task).await {
                Some(done) => Some(done),
                // The run was interrupted. In-flight requests get a grace period and are then abandoned.
                None => reactor::timeout(INTERRUPTED_GRACE, task).await.ok(),
            };
            all_acknowledged &= done.is_some();
            stats.add(done.unwrap_or_else(|| Ok(sender.take_stats()))?);
        }
        if let Some(error) = self.transaction_error.take() {
            return Err(error);
        }
        if let Some(transaction) = self.transaction.filter(|transaction| !transaction.is_empty()) {
            let requested_at = reactor::now();
            // Abort the transaction if the interruption left it incomplete.
            let outcome = if all_acknowledged {
                transaction.end().await?
            } else {
                transaction.end_as(Outcome::Aborted).await?
            };
            record_transaction_end(&self.tally, outcome, requested_at);
            stats.complete_transaction(outcome);
        }
        Ok(stats)
    }
}

fn record_transaction_end(tally: &Tally, outcome: Outcome, requested_at: Instant) {
    let name = if outcome == Outcome::Committed { COMMIT } else { ABORT };
    tally.record(name, requested_at.elapsed(), 1);
}

/// Obtains the producer ID and opens the transaction, as far as `guarantee` requires them.
async fn init_producer(
    cluster: &Cluster,
    assignment: &ThreadAssignment,
    settings: SendSettings,
    guarantee: DeliveryGuarantee,
) -> Result<ProducerState, ClientError> {
    match guarantee {
        DeliveryGuarantee::None => Ok(ProducerState::default()),
        DeliveryGuarantee::Idempotent => {
            let (id, epoch) = cluster.init_producer_id().await?;
            let identity = Some(ProducerIdentity { id, epoch, transactional: false });
            Ok(ProducerState { identity, transaction: None })
        }
        DeliveryGuarantee::Transactional(plan) => {
            let (access, topic) = (cluster.config(), &assignment.topic.name);
            let transaction =
                Transaction::open(access, settings.retry_timeout, topic, assignment.thread, plan).await?;
            let (id, epoch) = transaction.producer();
            let identity = Some(ProducerIdentity { id, epoch, transactional: true });
            Ok(ProducerState { identity, transaction: Some(transaction) })
        }
    }
}
