//! A test harness that controls a coordinator's topics, log, jobs and clock.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::session::Session;
use bytes::Bytes;
use futures_util::FutureExt as _;
use wire::kafka::consumer_group_describe::DescribedConsumerGroup;
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::kafka::message::Pacer;
use wire::kafka::record_batch::single_batch;
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::group::consumer::{AssignmentResult, Catalog, Job, JobKind, check_heartbeat, subscription_regex};
use crate::group::records::{batches, decode_batch};
use crate::{
    Append, Caller, GroupCoordinator, GroupMemory, GroupPolicy, Now, Outputs, Record, Reply, TopicSource,
};

pub(super) struct NoYield;

impl Pacer for NoYield {
    fn is_due(&mut self, _: usize) -> bool {
        false
    }

    async fn pause(&mut self) {}
}

#[derive(Clone, Default)]
pub(super) struct TestCatalog {
    version: u64,
    pub(super) by_name: BTreeMap<Str, (Uuid, usize)>,
}

impl Catalog for TestCatalog {
    fn version(&self) -> u64 {
        self.version
    }

    fn find_topic(&self, name: &str) -> Option<(Uuid, usize)> {
        self.by_name.get(name).copied()
    }

    fn topic_name(&self, id: &Uuid) -> Option<&Str> {
        self.by_name.iter().find(|(_, topic)| topic.0 == *id).map(|(name, _)| name)
    }

    fn group_config(&self, _: &str, _: &str) -> Option<i32> {
        None
    }
}

impl TopicSource for RefCell<Arc<TestCatalog>> {
    fn topic_exists(&self, name: &str, _: &Uuid) -> bool {
        self.borrow().by_name.contains_key(name)
    }

    fn catalog(&self) -> Arc<dyn Catalog> {
        self.borrow().clone()
    }
}

pub(super) struct Harness {
    pub(super) coordinator: GroupCoordinator<u64>,
    pub(super) memory: Rc<GroupMemory>,
    pub(super) now: Now,
    /// The encoded batches of the log.
    pub(super) log: Vec<Bytes>,
    pub(super) appends: VecDeque<Append>,
    pub(super) jobs: VecDeque<(Job, Option<AssignmentResult>)>,
    /// The jobs that create or delete queues, which the tests of share groups run themselves.
    pub(super) queue_jobs: Vec<Job>,
    pub(super) replies: BTreeMap<u64, Reply>,
    waiting: BTreeSet<u64>,
    topics: Rc<RefCell<Arc<TestCatalog>>>,
    tokens: u64,
}

pub(super) fn caller() -> Caller {
    Caller { api_version: 9, client_id: "c".into(), ..Caller::default() }
}

/// Builds the heartbeat with which a member joins group `g`.
pub(super) fn join_heartbeat(member: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.into(),
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(topics.iter().map(|name| Str::from(*name)).collect()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

impl Harness {
    pub(super) fn new(policy: GroupPolicy, bytes_max: usize) -> Self {
        let (memory, topics) = (GroupMemory::new(bytes_max), Rc::<RefCell<Arc<TestCatalog>>>::default());
        let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..policy };
        let mut harness = Self {
            coordinator: GroupCoordinator::new(policy, [1, 2], &memory).with_topics(topics.clone()),
            memory,
            now: Now { monotonic_ms: 1, wall_ms: 1, expiry_clock_ms: 1 },
            log: Vec::new(),
            appends: VecDeque::new(),
            jobs: VecDeque::new(),
            queue_jobs: Vec::new(),
            replies: BTreeMap::new(),
            waiting: BTreeSet::new(),
            topics,
            tokens: 0,
        };
        harness.reload();
        harness
    }

    pub(super) fn topics(&self) -> Arc<TestCatalog> {
        self.topics.borrow().clone()
    }

    /// Creates a topic or adds partitions to it. A count of 0 deletes the topic.
    pub(super) fn add_partitions(&mut self, name: &str, partitions: usize) {
        let mut topics = self.topics.borrow_mut();
        let TestCatalog { version, by_name } = Arc::make_mut(&mut topics);
        *version += 1;
        by_name.entry(name.into()).or_insert((Uuid(u128::from(*version).to_be_bytes()), 0)).1 += partitions;
        by_name.retain(|topic, _| partitions > 0 || topic != name);
    }

    pub(super) fn send(
        &mut self,
        step: impl FnOnce(&mut GroupCoordinator<u64>, u64, Now) -> Outputs<u64>,
    ) -> u64 {
        self.tokens += 1;
        self.waiting.insert(self.tokens);
        let outputs = step(&mut self.coordinator, self.tokens, self.now);
        self.process_outputs(outputs);
        self.tokens
    }

    pub(super) fn send_heartbeat(&mut self, request: &ConsumerGroupHeartbeatRequest) -> u64 {
        check_heartbeat(1, request).unwrap();
        self.send(|coordinator, token, now| {
            coordinator.consumer_heartbeat(&caller(), &Session::INTERNAL, request, token, now)
        })
    }

    pub(super) fn process_outputs(&mut self, outputs: Outputs<u64>) {
        for (token, reply) in outputs.replies {
            assert!(self.waiting.remove(&token), "token {token} received two replies");
            self.replies.insert(token, reply);
        }
        assert!(outputs.reservations.is_empty());
        self.appends.extend(outputs.appends);
        self.jobs.extend(outputs.jobs.into_iter().map(|job| (job, None)));
    }

    pub(super) fn write(&mut self, records: &[Record]) {
        self.log.extend(batches(records, 0).unwrap());
    }

    /// Completes the oldest append with `result`.
    pub(super) fn finish_append(&mut self, result: Result<(), ErrorCode>) {
        let Some(append) = self.appends.pop_front() else { return };
        if result.is_ok() {
            self.write(&append.records);
        }
        let outputs = self.coordinator.append_finished(append.id, result, self.now);
        self.process_outputs(outputs);
    }

    /// Advances the oldest job. An assignment is computed by one call and reported by the next.
    pub(super) fn advance_job(&mut self) {
        let Some((job, plan)) = self.jobs.pop_front() else { return };
        let outputs = match (&job.kind, plan) {
            (_, Some(plan)) => self.coordinator.on_assignment_computed(&job, plan, self.now),
            (JobKind::ComputeAssignment, None) => {
                let builder = self.coordinator.assignment_builder(&job);
                return self
                    .jobs
                    .extend(builder.map(|builder| (job, builder.build(&mut NoYield).now_or_never())));
            }
            (JobKind::UpdateQueues(_), None) => return self.queue_jobs.push(job),
            (JobKind::ResolveRegex(regex, _), None) => {
                let topics = self.topics();
                let outcome = subscription_regex::resolve(
                    regex,
                    topics.version,
                    topics.by_name.keys().map(Str::as_str),
                    || false,
                );
                self.coordinator.on_regex_resolved(&job, outcome, self.now)
            }
        };
        self.process_outputs(outputs);
    }

    pub(super) fn advance_time(&mut self, ms: i64) {
        let now_ms = self.now.monotonic_ms + ms;
        self.now = Now { monotonic_ms: now_ms, wall_ms: now_ms, expiry_clock_ms: now_ms };
        while self.coordinator.next_deadline().is_some_and(|at| at <= now_ms) {
            let outputs = self.coordinator.tick(self.now);
            self.process_outputs(outputs);
        }
    }

    /// Advances time, then completes all appends and jobs.
    pub(super) fn run(&mut self, ms: i64) {
        self.advance_time(ms);
        while !self.appends.is_empty() || !self.jobs.is_empty() {
            self.finish_append(Ok(()));
            self.advance_job();
            self.advance_time(0);
        }
    }

    fn replay(log: &[Bytes], coordinator: &mut GroupCoordinator<u64>) {
        for batch in log {
            let (records, skipped) = decode_batch(&single_batch(batch).unwrap());
            assert_eq!(skipped, None);
            for record in records {
                coordinator.replay(record);
            }
        }
    }

    /// Reloads the coordinator from the log. Unfinished appends are lost, and jobs keep running.
    pub(super) fn reload(&mut self) {
        let outputs = self.coordinator.unload(ErrorCode::NotCoordinator);
        self.process_outputs(outputs);
        assert!(self.waiting.is_empty(), "tokens {:?} received no reply", self.waiting);
        assert!(self.memory.used() == 0 || !self.jobs.is_empty() || !self.queue_jobs.is_empty());
        self.appends.clear();
        Self::replay(&self.log, &mut self.coordinator);
        let outputs = self.coordinator.finish_load(self.now);
        self.process_outputs(outputs);
    }

    /// Returns whether a replay of the log equals the live consumer groups, or `None` if changes are
    /// unwritten.
    pub(super) fn matches_log(&self) -> Option<bool> {
        let mut other = GroupCoordinator::new(GroupPolicy::default(), [0, 0], &GroupMemory::new(1 << 30));
        Self::replay(&self.log, &mut other);
        self.coordinator.consumer_groups.equals(&other.consumer_groups)
    }

    /// Describes group `g`, or returns `None` if it is not a consumer group.
    pub(super) fn describe(&self) -> Option<DescribedConsumerGroup> {
        self.coordinator.describe_consumer_group("g").ok()?.into_response(&mut NoYield).now_or_never()
    }
}
