//! The state that the share consumers of a run have in common, and their start and end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority, Task};
use wire::kafka::Str;

use super::member::Member;
use super::processor::Processor;
use crate::client::{ClientError, Cluster, PartitionLeader, Topic};
use crate::limits::{INTERRUPTED_GRACE, METADATA_MAX_AGE, QUEUE_POLL_INTERVAL, RETRY_BACKOFF};
use crate::tally::Tally;

/// The settings of every consumer.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerSettings {
    pub(crate) group: Str,
    pub(crate) count: usize,
    pub(crate) max_records: i32,
    /// Whether `max_records` is a strict limit.
    pub(crate) is_record_limit: bool,
    pub(crate) max_wait_ms: i32,
    /// The time to process one record.
    pub(crate) process_time: Duration,
    /// How long a response may take in addition to `max_wait_ms`.
    pub(crate) timeout: Duration,
    /// How long to keep retrying after a retriable failure.
    pub(crate) retry_timeout: Duration,
}

/// The stage of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Consumers do not fetch until all of them have an assignment.
    Joining,
    Consuming,
    /// Consumers also acknowledge the records that they hold on purpose.
    EndingHolds,
    /// Consumers close their sessions and leave the group.
    Leaving,
}

/// All share consumers of a run.
pub(crate) struct Consumers {
    pub(crate) processor: RefCell<Processor>,
    pub(super) settings: ConsumerSettings,
    pub(super) cluster: Rc<Cluster>,
    pub(super) topic: Topic,
    pub(super) tally: Rc<Tally>,
    pub(super) phase: Cell<Phase>,
    /// The latest known leader of each partition, by partition index.
    pub(super) leaders: RefCell<Vec<PartitionLeader>>,
    /// Whether a request has failed since the last metadata refresh.
    needs_metadata: Cell<bool>,
    tasks: RefCell<Vec<Task<()>>>,
    /// The first error that ended a task.
    error: RefCell<Option<ClientError>>,
}

impl Consumers {
    /// Starts the consumers, and returns once all of them have an assignment.
    pub(crate) async fn join(
        cluster: Rc<Cluster>,
        topic: Topic,
        settings: ConsumerSettings,
        processor: Processor,
        tally: Rc<Tally>,
    ) -> Result<Rc<Self>, ClientError> {
        let consumers = Rc::new(Self {
            processor: RefCell::new(processor),
            leaders: RefCell::new(topic.partitions.clone()),
            settings,
            cluster,
            topic,
            tally,
            phase: Cell::new(Phase::Joining),
            needs_metadata: Cell::new(false),
            tasks: RefCell::default(),
            error: RefCell::default(),
        });
        let ConsumerSettings { group, count, timeout, retry_timeout, .. } = &consumers.settings;
        let members: Vec<_> = (0..*count).map(|_| Member::start(&consumers)).collect();
        let started = reactor::now();
        while !members.iter().all(|member| member.has_assignment()) && !consumers.tally.is_stopping() {
            consumers.check()?;
            if started.elapsed() > *timeout + *retry_timeout {
                let address = format!("the coordinator of group {group}");
                return Err(ClientError::Timeout {
                    address,
                    context: "a consumer has no assignment".to_owned(),
                });
            }
            reactor::sleep(QUEUE_POLL_INTERVAL).await;
        }
        consumers.phase.set(Phase::Consuming);
        consumers.spawn("follow-leaders", consumers.clone().follow_leaders(members));
        Ok(consumers)
    }

    /// Returns the error that has ended a task, if there is one.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Lets the consumers acknowledge the records that they hold on purpose.
    pub(crate) fn end_holds(&self) {
        self.phase.set(Phase::EndingHolds);
    }

    /// Closes the sessions and leaves the group. An unreachable broker delays this only briefly.
    pub(crate) async fn leave(&self) {
        self.phase.set(Phase::Leaving);
        let all_ended = async {
            for task in self.tasks.take() {
                task.await;
            }
        };
        let max_wait = Duration::from_millis(self.settings.max_wait_ms as u64);
        // The broker expires whatever is left.
        let _ = reactor::timeout(max_wait + INTERRUPTED_GRACE, all_ended).await;
    }

    /// Starts a task whose error ends the run.
    pub(super) fn spawn(
        self: &Rc<Self>,
        name: &'static str,
        work: impl Future<Output = Result<(), ClientError>> + 'static,
    ) {
        let consumers = self.clone();
        let task = reactor::spawn(Priority::Latency, name, async move {
            if let Err(error) = work.await {
                consumers.error.borrow_mut().get_or_insert(error);
            }
        });
        self.tasks.borrow_mut().push(task);
    }

    /// Waits before a retry, or returns `error` if it is fatal or has persisted since `failing_since` for too
    /// long.
    pub(super) async fn back_off(
        &self,
        error: ClientError,
        failing_since: &mut Option<Instant>,
    ) -> Result<(), ClientError> {
        self.tally.count_error();
        let since = failing_since.get_or_insert_with(reactor::now);
        if !error.is_retriable() || since.elapsed() >= self.settings.retry_timeout {
            return Err(error);
        }
        self.needs_metadata.set(true);
        reactor::sleep(RETRY_BACKOFF).await;
        Ok(())
    }

    /// Keeps the leaders current, and gives each member a session with each of them.
    async fn follow_leaders(self: Rc<Self>, members: Vec<Rc<Member>>) -> Result<(), ClientError> {
        let (mut brokers, mut failing_since) = (Vec::new(), None);
        while self.phase.get() != Phase::Leaving {
            for PartitionLeader { leader, .. } in self.leaders.borrow().iter() {
                if !brokers.contains(leader) {
                    brokers.push(*leader);
                    for member in &members {
                        member.start_session(*leader);
                    }
                }
            }
            let refreshed = reactor::now();
            while !self.needs_metadata.take() && refreshed.elapsed() < METADATA_MAX_AGE {
                reactor::sleep(QUEUE_POLL_INTERVAL).await;
                if self.phase.get() == Phase::Leaving {
                    return Ok(());
                }
            }
            match self.cluster.topic(&self.topic.name).await {
                Ok(topic) => {
                    failing_since = None;
                    // A broker that was cut off can report an earlier leader.
                    let mut leaders = self.leaders.borrow_mut();
                    for (known, reported) in leaders.iter_mut().zip(topic.partitions) {
                        if reported.leader_epoch >= known.leader_epoch {
                            *known = reported;
                        }
                    }
                }
                Err(error) => {
                    self.cluster.reset_connection();
                    self.back_off(error, &mut failing_since).await?;
                }
            }
        }
        Ok(())
    }
}
