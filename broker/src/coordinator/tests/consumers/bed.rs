//! A coordinator whose topics, log, jobs and time are in the hands of a test.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use wire::kafka::consumer_group_describe::DescribedConsumerGroup;
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::kafka::message::Pace;
use wire::kafka::record_batch::single_batch;
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::coordinator::group::consumer::{Catalog, Job, Plan, Task, check_heartbeat, expression};
use crate::coordinator::group::records::{batches, decode_batch};
use crate::coordinator::{
    Append, Caller, GroupCoordinator, GroupMemory, GroupPolicy, Now, Outputs, Record, Reply, TopicsNow,
};
use crate::session::Session;

pub(super) struct NoPauses;

impl Pace for NoPauses {
    fn is_due(&mut self, _: usize) -> bool {
        false
    }

    async fn pause(&mut self) {}
}

#[derive(Clone, Default)]
pub(super) struct Topics {
    version: u64,
    pub(super) all: BTreeMap<Str, (Uuid, usize)>,
}

impl Catalog for Topics {
    fn version(&self) -> u64 {
        self.version
    }

    fn find(&self, name: &str) -> Option<(Uuid, usize)> {
        self.all.get(name).copied()
    }

    fn name_of(&self, id: &Uuid) -> Option<&Str> {
        self.all.iter().find(|(_, topic)| topic.0 == *id).map(|(name, _)| name)
    }

    fn setting(&self, _: &str, _: &str) -> Option<i32> {
        None
    }
}

impl TopicsNow for RefCell<Arc<Topics>> {
    fn has(&self, name: &str, _: &Uuid) -> bool {
        self.borrow().all.contains_key(name)
    }

    fn catalog(&self) -> Arc<dyn Catalog> {
        self.borrow().clone()
    }
}

pub(super) struct Bed {
    pub(super) groups: GroupCoordinator<u64>,
    pub(super) memory: Rc<GroupMemory>,
    pub(super) now: Now,
    /// Batches.
    pub(super) log: Vec<Bytes>,
    pub(super) appends: VecDeque<Append>,
    pub(super) jobs: VecDeque<(Job, Option<Plan>)>,
    pub(super) replies: BTreeMap<u64, Reply>,
    waiting: BTreeSet<u64>,
    topics: Rc<RefCell<Arc<Topics>>>,
    tokens: u64,
}

pub(super) fn caller() -> Caller {
    Caller { api_version: 9, client_id: "c".into(), ..Caller::default() }
}

/// The first heartbeat of a member of group `g`.
pub(super) fn joining(member: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.into(),
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(topics.iter().map(|name| Str::from(*name)).collect()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

impl Bed {
    pub(super) fn new(policy: GroupPolicy, bytes_max: usize) -> Self {
        let (memory, topics) = (GroupMemory::new(bytes_max), Rc::<RefCell<Arc<Topics>>>::default());
        let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..policy };
        let mut bed = Self {
            groups: GroupCoordinator::new(policy, [1, 2], &memory).for_topics(topics.clone()),
            memory,
            now: Now { monotonic_ms: 1, wall_ms: 1, believed_ms: 1 },
            log: Vec::new(),
            appends: VecDeque::new(),
            jobs: VecDeque::new(),
            replies: BTreeMap::new(),
            waiting: BTreeSet::new(),
            topics,
            tokens: 0,
        };
        bed.reload();
        bed
    }

    pub(super) fn topics(&self) -> Arc<Topics> {
        self.topics.borrow().clone()
    }

    /// Makes the topic, or lets it grow; by 0 it is deleted.
    pub(super) fn grow(&mut self, name: &str, partitions: usize) {
        let mut topics = self.topics.borrow_mut();
        let Topics { version, all } = Arc::make_mut(&mut topics);
        *version += 1;
        all.entry(name.into()).or_insert((Uuid(u128::from(*version).to_be_bytes()), 0)).1 += partitions;
        all.retain(|each, _| partitions > 0 || each != name);
    }

    pub(super) fn send(
        &mut self,
        step: impl FnOnce(&mut GroupCoordinator<u64>, u64, Now) -> Outputs<u64>,
    ) -> u64 {
        self.tokens += 1;
        self.waiting.insert(self.tokens);
        let outputs = step(&mut self.groups, self.tokens, self.now);
        self.take(outputs);
        self.tokens
    }

    pub(super) fn send_beat(&mut self, request: &ConsumerGroupHeartbeatRequest) -> u64 {
        check_heartbeat(1, request).unwrap();
        self.send(|groups, token, now| {
            groups.consumer_heartbeat((&caller(), &Session::OWN), request, token, now)
        })
    }

    fn take(&mut self, outputs: Outputs<u64>) {
        for (token, reply) in outputs.replies {
            assert!(self.waiting.remove(&token), "{token} is answered twice");
            self.replies.insert(token, reply);
        }
        assert!(outputs.rooms.is_empty());
        self.appends.extend(outputs.appends);
        self.jobs.extend(outputs.jobs.into_iter().map(|job| (job, None)));
    }

    pub(super) fn write(&mut self, records: &[Record]) {
        self.log.extend(batches(records, 0).unwrap());
    }

    /// Ends the oldest append.
    pub(super) fn finish(&mut self, result: Result<(), ErrorCode>) {
        let Some(append) = self.appends.pop_front() else { return };
        if result.is_ok() {
            self.write(&append.records);
        }
        let outputs = self.groups.append_finished(append.id, result, self.now);
        self.take(outputs);
    }

    /// Takes the oldest job a step further: a plan is made by one call, and brought by the next.
    pub(super) fn work(&mut self) {
        let Some((job, plan)) = self.jobs.pop_front() else { return };
        let outputs = match (&job.task, plan) {
            (_, Some(plan)) => self.groups.planned(&job, plan, self.now),
            (Task::Plan, None) => {
                let planning = self.groups.planning(&job);
                return self
                    .jobs
                    .extend(planning.map(|planning| (job, planning.run(&mut NoPauses).now_or_never())));
            }
            (Task::Match(text, _), None) => {
                let topics = self.topics();
                let outcome =
                    expression::matching(text, topics.version, topics.all.keys().map(Str::as_str), || false);
                self.groups.matched(&job, outcome, self.now)
            }
        };
        self.take(outputs);
    }

    pub(super) fn pass(&mut self, ms: i64) {
        let now_ms = self.now.monotonic_ms + ms;
        self.now = Now { monotonic_ms: now_ms, wall_ms: now_ms, believed_ms: now_ms };
        while self.groups.next_deadline().is_some_and(|at| at <= now_ms) {
            let outputs = self.groups.tick(self.now);
            self.take(outputs);
        }
    }

    /// Time passes, and log and jobs do all that they are asked.
    pub(super) fn run(&mut self, ms: i64) {
        self.pass(ms);
        while !self.appends.is_empty() || !self.jobs.is_empty() {
            self.finish(Ok(()));
            self.work();
            self.pass(0);
        }
    }

    fn read(log: &[Bytes], groups: &mut GroupCoordinator<u64>) {
        for batch in log {
            let (records, passed_over) = decode_batch(&single_batch(batch).unwrap());
            assert_eq!(passed_over, None);
            for record in records {
                groups.replay(record);
            }
        }
    }

    /// Appends that have not ended are lost; jobs go on.
    pub(super) fn reload(&mut self) {
        let outputs = self.groups.unload(ErrorCode::NotCoordinator);
        self.take(outputs);
        assert!(self.waiting.is_empty(), "{:?} are never answered", self.waiting);
        assert!(self.memory.used() == 0 || !self.jobs.is_empty());
        self.appends.clear();
        Self::read(&self.log, &mut self.groups);
        let outputs = self.groups.loaded(self.now);
        self.take(outputs);
    }

    /// Whether the log adds up to the consumer groups that run; `None` while some of them is not written.
    pub(super) fn equals_log(&self) -> Option<bool> {
        let mut other = GroupCoordinator::new(GroupPolicy::default(), [0, 0], &GroupMemory::new(1 << 30));
        Self::read(&self.log, &mut other);
        self.groups.consumers.equals(&other.consumers)
    }

    /// `None` unless `g` is a consumer group.
    pub(super) fn described(&self) -> Option<DescribedConsumerGroup> {
        self.groups.describe_consumers("g").ok()?.tell(&mut NoPauses).now_or_never()
    }
}
