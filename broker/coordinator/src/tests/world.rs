//! A test harness for classic groups, with a manual clock and a log whose appends can be delayed or failed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::kafka::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::kafka::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponseGroup,
};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::group::consumer::Catalog;
use crate::{
    Append, Caller, GroupCoordinator, GroupMemory, GroupPolicy, Now, Outputs, Record, Reply,
    ReservationRequest, TopicSource,
};

pub(super) type Token = u64;

/// How the test log handles appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogMode {
    /// Appends become durable immediately.
    Immediate,
    /// Appends stay in flight until [`World::release`] or [`World::fail`].
    Held,
}

/// A topic source in which every topic exists except the listed ones.
#[derive(Default)]
struct DeletedTopics(RefCell<BTreeSet<(Str, Uuid)>>);

impl TopicSource for DeletedTopics {
    fn topic_exists(&self, name: &str, id: &Uuid) -> bool {
        !self.0.borrow().iter().any(|deleted| *deleted.0 == *name && (id.is_zero() || deleted.1 == *id))
    }

    fn catalog(&self) -> Arc<dyn Catalog> {
        Arc::new(())
    }
}

pub(super) struct World {
    pub(super) coordinator: GroupCoordinator<Token>,
    pub(super) memory: Rc<GroupMemory>,
    pub(super) now: Now,
    pub(super) mode: LogMode,
    pub(super) log: Vec<Record>,
    pub(super) held: VecDeque<Append>,
    pub(super) replies: BTreeMap<Token, Reply>,
    pub(super) waiting: BTreeSet<Token>,
    /// The number of large group records that were returned for incremental dropping.
    pub(super) garbage_count: usize,
    /// The client ID for subsequent requests.
    pub(super) client_id: Str,
    /// The client key for subsequent requests.
    pub(super) client_key: ClientKey,
    policy: GroupPolicy,
    deleted: Rc<DeletedTopics>,
    tokens: Token,
}

/// A builder for `JoinGroup` requests. Defaults to a consumer using version 9.
#[derive(Clone)]
pub(super) struct Join {
    pub(super) version: i16,
    pub(super) request: JoinGroupRequest,
}

impl Join {
    pub(super) fn new(member: &str) -> Self {
        let request = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 60_000,
            member_id: member.into(),
            protocol_type: "consumer".into(),
            ..JoinGroupRequest::default()
        };
        Self { version: 9, request }.with_protocols(&[("range", b"meta")])
    }

    pub(super) fn version(mut self, version: i16) -> Self {
        self.version = version;
        self
    }

    pub(super) fn instance(mut self, instance: &str) -> Self {
        self.request.group_instance_id = Some(instance.into());
        self
    }

    pub(super) fn with_protocols(mut self, protocols: &[(&str, &[u8])]) -> Self {
        let protocol = |(name, metadata): &(&str, &[u8])| JoinGroupRequestProtocol {
            name: Str::from(*name),
            metadata: Bytes::copy_from_slice(metadata),
        };
        self.request.protocols = protocols.iter().map(protocol).collect();
        self
    }
}

/// Returns the `OffsetFetch` result for one group.
pub(super) fn fetch<T>(
    coordinator: &GroupCoordinator<T>,
    request: &OffsetFetchRequestGroup,
) -> OffsetFetchResponseGroup {
    let group_id = &request.group_id;
    let topics = request.topics.clone().unwrap_or_else(|| coordinator.committed_partitions(group_id));
    let topics = topics.iter().map(|topic| coordinator.fetch_offsets(group_id, topic)).collect();
    OffsetFetchResponseGroup { group_id: group_id.clone(), topics, ..Default::default() }
}

/// Encodes a version 0 consumer subscription without user data.
pub(super) fn subscription(topics: &[&str]) -> Vec<u8> {
    let mut metadata = vec![0, 0];
    metadata.extend((topics.len() as i32).to_be_bytes());
    for topic in topics {
        metadata.extend((topic.len() as i16).to_be_bytes());
        metadata.extend(topic.as_bytes());
    }
    metadata.extend((-1_i32).to_be_bytes());
    metadata
}

impl World {
    pub(super) fn new() -> Self {
        Self::with(GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() })
    }

    pub(super) fn with(policy: GroupPolicy) -> Self {
        Self::with_memory(policy, 1 << 30)
    }

    pub(super) fn with_memory(policy: GroupPolicy, bytes_max: usize) -> Self {
        let (memory, deleted) = (GroupMemory::new(bytes_max), Rc::<DeletedTopics>::default());
        let mut world = Self {
            coordinator: GroupCoordinator::new(policy.clone(), [1, 2], &memory).with_topics(deleted.clone()),
            memory,
            now: Now { monotonic_ms: 1_000, wall_ms: 1_700_000_000_000, expiry_clock_ms: 1_700_000_000_000 },
            mode: LogMode::Immediate,
            log: Vec::new(),
            held: VecDeque::new(),
            replies: BTreeMap::new(),
            waiting: BTreeSet::new(),
            garbage_count: 0,
            client_id: "c".into(),
            client_key: ClientKey::UNKNOWN,
            policy,
            deleted,
            tokens: 0,
        };
        let outputs = world.coordinator.finish_load(world.now);
        world.process_outputs(outputs);
        world
    }

    // ---- runtime ----

    pub(super) fn token(&mut self) -> Token {
        self.tokens += 1;
        self.waiting.insert(self.tokens);
        self.tokens
    }

    pub(super) fn process_outputs(&mut self, outputs: Outputs<Token>) {
        for (token, reply) in outputs.replies {
            assert!(self.waiting.remove(&token), "token {token} is unknown or received two replies");
            self.replies.insert(token, reply);
        }
        self.held.extend(outputs.appends);
        self.garbage_count += outputs.garbage.len();
        self.grant_reservations(&outputs.reservations);
        if self.mode == LogMode::Immediate {
            self.release();
        }
        // Run due timers immediately, as the real runtime does.
        for _ in 0..1_000 {
            if self.coordinator.next_deadline().is_none_or(|at| at > self.now.monotonic_ms) {
                return;
            }
            let outputs = self.coordinator.tick(self.now);
            for (token, reply) in outputs.replies {
                assert!(self.waiting.remove(&token), "token {token} received two replies");
                self.replies.insert(token, reply);
            }
            self.held.extend(outputs.appends);
            self.garbage_count += outputs.garbage.len();
            self.grant_reservations(&outputs.reservations);
            if self.mode == LogMode::Immediate {
                self.release();
            }
        }
        panic!("timers are still due after 1,000 ticks");
    }

    fn grant_reservations(&mut self, requests: &[ReservationRequest]) {
        for request in requests {
            let outputs = self.coordinator.on_space_reserved(request, self.now);
            self.process_outputs(outputs);
        }
    }

    /// Makes all held appends durable.
    pub(super) fn release(&mut self) {
        while let Some(append) = self.held.pop_front() {
            self.log.extend(append.records.iter().cloned());
            let outputs = self.coordinator.append_finished(append.id, Ok(()), self.now);
            self.process_outputs(outputs);
        }
    }

    /// Makes the oldest held append durable.
    pub(super) fn release_one(&mut self) {
        let append = self.held.pop_front().expect("no append is held");
        self.log.extend(append.records.iter().cloned());
        let outputs = self.coordinator.append_finished(append.id, Ok(()), self.now);
        self.process_outputs(outputs);
    }

    /// Fails the oldest held append.
    pub(super) fn fail(&mut self, error: ErrorCode) {
        let append = self.held.pop_front().expect("no append is held");
        let outputs = self.coordinator.append_finished(append.id, Err(error), self.now);
        self.process_outputs(outputs);
    }

    /// Advances the clock by `ms`, firing each timer at its deadline.
    pub(super) fn advance_time(&mut self, ms: i64) {
        let until = self.now.monotonic_ms + ms;
        while let Some(at) = self.coordinator.next_deadline().filter(|at| *at <= until) {
            let step = (at - self.now.monotonic_ms).max(0);
            self.now.monotonic_ms += step;
            self.now.wall_ms += step;
            self.now.expiry_clock_ms += step;
            let outputs = self.coordinator.tick(self.now);
            self.process_outputs(outputs);
        }
        let step = until - self.now.monotonic_ms;
        self.now.monotonic_ms += step;
        self.now.wall_ms += step;
        self.now.expiry_clock_ms += step;
    }

    /// Simulates a crash and restart. Held appends and parked requests are lost.
    pub(super) fn reload(&mut self) {
        self.held.clear();
        self.waiting.clear();
        self.coordinator = GroupCoordinator::new(self.policy.clone(), [self.tokens, 7], &self.memory)
            .with_topics(self.deleted.clone());
        for record in self.log.clone() {
            let (key, value) = record.encode();
            let record = Record::decode(key, value)
                .expect("record should decode")
                .expect("record type should be supported");
            self.coordinator.replay(record);
        }
        let outputs = self.coordinator.finish_load(self.now);
        self.process_outputs(outputs);
    }

    /// Deletes a topic and notifies the coordinator.
    pub(super) fn delete_topic(&mut self, name: &str, id: Uuid) {
        self.deleted.0.borrow_mut().insert((name.into(), id));
        self.coordinator.on_topics_deleted(self.now);
    }

    // ---- requests ----

    pub(super) fn join(&mut self, join: &Join) -> Token {
        let token = self.token();
        let caller = Caller {
            api_version: join.version,
            client_id: self.client_id.clone(),
            client_host: "/127.0.0.1".into(),
            client_key: self.client_key,
        };
        let outputs = self.coordinator.join(&caller, &join.request, token, self.now);
        self.process_outputs(outputs);
        token
    }

    pub(super) fn join_response(&mut self, token: Token) -> JoinGroupResponse {
        match self.replies.remove(&token) {
            Some(Reply::Join(response)) => response,
            other => panic!("expected a JoinGroup response, got {other:?}"),
        }
    }

    /// Sends a `JoinGroup` that must complete immediately, and returns the response.
    pub(super) fn join_now(&mut self, join: &Join) -> JoinGroupResponse {
        let token = self.join(join);
        self.join_response(token)
    }

    /// Joins a new dynamic member with two requests (KIP-394). Returns its ID and the token of the second
    /// request.
    pub(super) fn join_new_member(&mut self, join: &Join) -> (Str, Token) {
        let first = self.join_now(join);
        assert_eq!(first.error_code, ErrorCode::MemberIdRequired.code());
        let mut again = join.clone();
        again.request.member_id = first.member_id.clone();
        (first.member_id, self.join(&again))
    }

    pub(super) fn sync_request(
        generation: i32,
        member: &str,
        assignments: &[(&str, &str)],
    ) -> SyncGroupRequest {
        let assignment = |(member, assignment): &(&str, &str)| SyncGroupRequestAssignment {
            member_id: Str::from(*member),
            assignment: Bytes::copy_from_slice(assignment.as_bytes()),
        };
        SyncGroupRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.into(),
            protocol_type: Some("consumer".into()),
            protocol_name: Some("range".into()),
            assignments: assignments.iter().map(assignment).collect(),
            ..SyncGroupRequest::default()
        }
    }

    pub(super) fn sync(&mut self, generation: i32, member: &str, assignments: &[(&str, &str)]) -> Token {
        let request = Self::sync_request(generation, member, assignments);
        self.sync_with(&request)
    }

    pub(super) fn sync_with(&mut self, request: &SyncGroupRequest) -> Token {
        let token = self.token();
        let caller = Caller { api_version: 5, ..Caller::default() };
        let outputs = self.coordinator.sync(&caller, request, token, self.now);
        self.process_outputs(outputs);
        token
    }

    pub(super) fn sync_response(&mut self, token: Token) -> SyncGroupResponse {
        match self.replies.remove(&token) {
            Some(Reply::Sync(response)) => response,
            other => panic!("expected a SyncGroup response, got {other:?}"),
        }
    }

    pub(super) fn heartbeat(&mut self, generation: i32, member: &str) -> ErrorCode {
        let request = HeartbeatRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.into(),
            group_instance_id: None,
        };
        let response = self.coordinator.heartbeat(&request, self.now);
        ErrorCode::from_code(response.error_code).expect("unknown error code")
    }

    pub(super) fn leave(&mut self, version: i16, members: &[(&str, Option<&str>)]) -> LeaveGroupResponse {
        let token = self.token();
        let identity = |(member, instance): &(&str, Option<&str>)| MemberIdentity {
            member_id: Str::from(*member),
            group_instance_id: instance.map(Str::from),
            reason: None,
        };
        let mut request = LeaveGroupRequest { group_id: "g".into(), ..LeaveGroupRequest::default() };
        if version < 3 {
            request.member_id = members[0].0.into();
        } else {
            request.members = members.iter().map(identity).collect();
        }
        let caller = Caller { api_version: version, ..Caller::default() };
        let outputs = self.coordinator.leave(&caller, &request, token, self.now);
        self.process_outputs(outputs);
        match self.replies.remove(&token) {
            Some(Reply::Leave(response)) => response,
            other => panic!("expected a LeaveGroup response, got {other:?}"),
        }
    }

    pub(super) fn commit_request(generation: i32, member: &str, offset: i64) -> OffsetCommitRequest {
        let partition = OffsetCommitRequestPartition {
            partition_index: 0,
            committed_offset: offset,
            committed_leader_epoch: 3,
            committed_metadata: Some("note".into()),
        };
        OffsetCommitRequest {
            group_id: "g".into(),
            generation_id_or_member_epoch: generation,
            member_id: member.into(),
            topics: vec![OffsetCommitRequestTopic {
                name: "t".into(),
                partitions: vec![partition],
                ..OffsetCommitRequestTopic::default()
            }],
            ..OffsetCommitRequest::default()
        }
    }

    pub(super) fn commit_with(&mut self, version: i16, request: &OffsetCommitRequest) -> Token {
        let token = self.token();
        let caller = Caller { api_version: version, client_key: self.client_key, ..Caller::default() };
        let outputs = self.coordinator.commit(&caller, request, token, self.now);
        self.process_outputs(outputs);
        token
    }

    pub(super) fn commit_response(&mut self, token: Token) -> OffsetCommitResponse {
        match self.replies.remove(&token) {
            Some(Reply::OffsetCommit(response)) => response,
            other => panic!("expected an OffsetCommit response, got {other:?}"),
        }
    }

    /// Commits offset 5 in the first `partitions` partitions of topic `t` for an empty group, and expects
    /// success.
    pub(super) fn commit_many(&mut self, group: &str, partitions: i32) {
        let mut request = Self::commit_request(-1, "", 5);
        request.group_id = group.into();
        let first = request.topics[0].partitions[0].clone();
        let partition = |partition_index| OffsetCommitRequestPartition { partition_index, ..first.clone() };
        request.topics[0].partitions = (0..partitions).map(partition).collect();
        let token = self.commit_with(9, &request);
        let response = self.commit_response(token);
        assert!(response.topics[0].partitions.iter().all(|partition| partition.error_code == 0));
    }

    /// Commits `offset` for partition 0 of topic `t`. The commit must complete immediately.
    pub(super) fn commit(&mut self, generation: i32, member: &str, offset: i64) -> ErrorCode {
        let token = self.commit_with(9, &Self::commit_request(generation, member, offset));
        let response = self.commit_response(token);
        ErrorCode::from_code(response.topics[0].partitions[0].error_code).expect("unknown error code")
    }

    /// Returns the committed offset of group `g` in partition 0 of topic `t`.
    pub(super) fn offset(&self) -> i64 {
        self.offset_in("g", 0)
    }

    /// Returns the committed offset of a group in a partition of topic `t`.
    pub(super) fn offset_in(&self, group: &str, partition: i32) -> i64 {
        let topic = OffsetFetchRequestTopics {
            name: "t".into(),
            partition_indexes: vec![partition],
            ..OffsetFetchRequestTopics::default()
        };
        let request = OffsetFetchRequestGroup {
            group_id: group.into(),
            topics: Some(vec![topic]),
            ..OffsetFetchRequestGroup::default()
        };
        fetch(&self.coordinator, &request).topics[0].partitions[0].committed_offset
    }

    pub(super) fn state(&self) -> String {
        self.coordinator.describe(5, &"g".into()).group_state.to_string()
    }

    /// Creates a stable group of `count` dynamic members. Returns their IDs, leader first, and the
    /// generation.
    pub(super) fn stable_group(&mut self, count: usize) -> (Vec<Str>, i32) {
        let joined: Vec<_> = (0..count).map(|_| self.join_new_member(&Join::new(""))).collect();
        // Without an initial delay, the first member forms its own generation, so it must rejoin.
        let mut ids: Vec<Str> = joined.iter().map(|(id, _)| id.clone()).collect();
        let mut tokens: Vec<Token> = joined.iter().map(|(_, token)| *token).collect();
        if count > 1 {
            tokens[0] = self.join(&Join::new(&ids[0]));
            for index in 1..count {
                if self.replies.contains_key(&tokens[index]) {
                    tokens[index] = self.join(&Join::new(&ids[index]));
                }
            }
        }
        let responses: Vec<_> = tokens.iter().map(|token| self.join_response(*token)).collect();
        let generation = responses[0].generation_id;
        assert!(
            responses.iter().all(|response| response.error_code == 0 && response.generation_id == generation)
        );
        let leader = responses[0].leader.clone();
        ids.sort_by_key(|id| *id != leader);
        let assignments: Vec<(&str, &str)> = ids.iter().map(|id| (id.as_str(), id.as_str())).collect();
        let mut syncs = Vec::new();
        for id in ids.iter().rev() {
            let assignments = if *id == leader { assignments.as_slice() } else { &[] };
            syncs.push(self.sync(generation, id, assignments));
        }
        for token in syncs {
            assert_eq!(self.sync_response(token).error_code, 0);
        }
        assert_eq!(self.state(), "Stable");
        self.replies.clear();
        (ids, generation)
    }
}
