//! A consumer group member that uses the classic protocol: it joins, syncs, heartbeats, rejoins on rebalances
//! and leaves.
//!
//! `groups` runs members that consume nothing, to measure coordination alone, and [`crate::consumer`] drives
//! members that consume. The group leader assigns partitions round-robin.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Instant;
use reactor::sync::Notify;
use wire::kafka::consumer_protocol::{self, Assignment, NamedPartitions, Subscription};
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse, JoinGroupResponseMember,
};
use wire::kafka::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use wire::kafka::{ErrorCode, Str};

use crate::client::{ClientError, Cluster, Connection};
use crate::limits::{RESPONSE_BYTES_MAX, RETRY_BACKOFF};
use crate::tally::Tally;

/// Name of the latency from the first member's join until all members of a new group have assignments. It is
/// reported separately from later rebalances because it includes `group.initial.rebalance.delay.ms`.
pub(crate) const FORM: &str = "form";
/// Name of the latency from a new member's first `JoinGroup` to an existing group until its first assignment.
pub(crate) const JOIN: &str = "join";
/// Name of the latency from a membership change until all members have assignments.
pub(crate) const REBALANCE: &str = "rebalance";

const PROTOCOL: &str = "range";
const PROTOCOL_TYPE: &str = "consumer";

/// Settings shared by all members.
#[derive(Clone, Debug)]
pub(crate) struct MemberSettings {
    pub(crate) topic: String,
    pub(crate) partitions: usize,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) session_timeout_ms: i32,
    pub(crate) timeout: Duration,
}

/// Group state shared by its members, which all run on one thread.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) name: String,
    /// The number of members that the group should currently have.
    pub(crate) expected_members: Cell<usize>,
    /// The latest generation, and the number of members that have an assignment for it.
    generation: Cell<(i32, usize)>,
    /// The start of the current rebalance, or `None` if the group is stable.
    rebalance_started: Cell<Option<Instant>>,
    pub(crate) rebalances: Cell<u64>,
}

impl Group {
    pub(crate) fn new(name: String) -> Rc<Self> {
        Rc::new(Self { name, generation: Cell::new((-1, 0)), ..Self::default() })
    }

    /// Sets the expected member count and starts the rebalance timer, unless it is already running.
    pub(crate) fn begin_rebalance(&self, expected_members: usize) {
        self.expected_members.set(expected_members);
        if self.rebalance_started.get().is_none() {
            self.rebalance_started.set(Some(reactor::now()));
        }
    }

    /// Returns whether all members have an assignment of the same generation.
    pub(crate) fn is_stable(&self) -> bool {
        self.rebalance_started.get().is_none()
    }

    /// Returns whether the group has completed its first rebalance.
    fn is_formed(&self) -> bool {
        self.rebalances.get() > 0
    }

    /// Records that a member received its assignment for `generation`. Only the leader passes `members`, the
    /// member count reported by the coordinator.
    fn on_assigned(&self, generation: i32, members: Option<usize>, tally: &Tally) {
        let (newest, count) = self.generation.get();
        if generation < newest {
            return;
        }
        let count = if generation > newest { 1 } else { count + 1 };
        self.generation.set((generation, count));
        // The coordinator's member count must match too: it may still include a member that left without
        // `LeaveGroup`.
        let count_matches = members.is_none_or(|members| members == self.expected_members.get());
        if count == self.expected_members.get()
            && count_matches
            && let Some(started) = self.rebalance_started.take()
        {
            let name = if self.is_formed() { REBALANCE } else { FORM };
            tally.record(name, started.elapsed(), 1);
            self.rebalances.set(self.rebalances.get() + 1);
        }
    }
}

/// Signals a member to leave its group.
#[derive(Default)]
pub(crate) struct LeaveSignal {
    requested: Cell<bool>,
    notify: Notify,
}

impl LeaveSignal {
    pub(crate) fn request(&self) {
        self.requested.set(true);
        self.notify.notify_all();
    }
}

/// A running group member.
pub(crate) struct Member {
    cluster: Rc<Cluster>,
    settings: Rc<MemberSettings>,
    group: Rc<Group>,
    tally: Rc<Tally>,
    id: RefCell<Str>,
}

/// The generation that a member has joined.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) generation: i32,
    pub(crate) member_id: Str,
    pub(crate) partitions: Vec<i32>,
}

impl Member {
    pub(crate) fn new(
        cluster: Rc<Cluster>,
        settings: Rc<MemberSettings>,
        group: Rc<Group>,
        tally: Rc<Tally>,
    ) -> Self {
        Self { cluster, settings, group, tally, id: RefCell::new(Str::from_static("")) }
    }

    pub(crate) fn group_name(&self) -> &str {
        &self.group.name
    }

    /// Continues a membership that another [`Member`] has obtained.
    pub(crate) fn take_over(&self, membership: &Membership) {
        self.id.replace(membership.member_id.clone());
    }

    /// Joins the group and heartbeats until the leave signal is set or the run ends, then leaves.
    pub(crate) async fn run(self, leave_signal: Rc<LeaveSignal>) -> Result<(), ClientError> {
        let mut connection = self.connect_to_coordinator().await?;
        let (started, is_new_group) = (reactor::now(), !self.group.is_formed());
        let mut joined = self.join(&mut connection).await?;
        if !is_new_group {
            self.tally.record(JOIN, started.elapsed(), 1);
        }
        while !leave_signal.requested.get() {
            let signaled = reactor::timeout(self.settings.heartbeat_interval, leave_signal.notify.notified());
            // Send a heartbeat only if the wait timed out. Otherwise the member must leave.
            if !matches!(self.tally.unless_stopped(signaled).await, Some(Err(_))) {
                break;
            }
            if !self.heartbeat(&connection, &joined).await? {
                joined = self.join(&mut connection).await?;
            }
        }
        self.leave(&connection).await
    }

    /// Finds the group coordinator and connects to it, retrying until the timeout expires.
    pub(crate) async fn connect_to_coordinator(&self) -> Result<Connection, ClientError> {
        let (started, name) = (reactor::now(), Str::from(self.group.name.as_str()));
        loop {
            let connected = self.cluster.connect_to_group_coordinator(&name).await;
            self.tally.count_request();
            match connected {
                Err(ClientError::Broker { code, .. }) => {
                    self.back_off("cannot find the coordinator of group", code, started).await?;
                }
                done => return done,
            }
        }
    }

    /// Runs `JoinGroup` and `SyncGroup`, and repeats them until a generation lasts long enough to complete
    /// both. Replaces `connection` if the coordinator has moved.
    pub(crate) async fn join(&self, connection: &mut Connection) -> Result<Membership, ClientError> {
        let started = reactor::now();
        loop {
            let response = self.send_join_group(connection).await?;
            let code = response.error_code;
            if !response.member_id.is_empty() {
                *self.id.borrow_mut() = response.member_id.clone();
            }
            if code == ErrorCode::MemberIdRequired.code() {
                continue;
            }
            if code == ErrorCode::UnknownMemberId.code() {
                *self.id.borrow_mut() = Str::default();
            }
            if code != 0 {
                self.back_off("cannot join group", code, started).await?;
                if code == ErrorCode::NotCoordinator.code() {
                    *connection = self.connect_to_coordinator().await?;
                }
                continue;
            }
            let is_leader = response.leader == *self.id.borrow();
            let members = is_leader.then_some(response.members.len());
            let SyncGroupResponse { error_code: code, assignment, .. } =
                self.sync(connection, &response, is_leader).await?;
            if code == 0 {
                self.group.on_assigned(response.generation_id, members, &self.tally);
                let (member_id, partitions) =
                    (self.id.borrow().clone(), self.assigned_partitions(assignment)?);
                return Ok(Membership { generation: response.generation_id, member_id, partitions });
            }
            if code != ErrorCode::RebalanceInProgress.code() {
                self.back_off("cannot sync group", code, started).await?;
            }
        }
    }

    async fn send_join_group(&self, connection: &Connection) -> Result<JoinGroupResponse, ClientError> {
        let request = JoinGroupRequest {
            group_id: Str::from(self.group.name.as_str()),
            session_timeout_ms: self.settings.session_timeout_ms,
            rebalance_timeout_ms: self.settings.session_timeout_ms,
            member_id: self.id.borrow().clone(),
            protocol_type: Str::from_static(PROTOCOL_TYPE),
            protocols: vec![JoinGroupRequestProtocol {
                name: Str::from_static(PROTOCOL),
                metadata: subscription(&self.settings.topic),
            }],
            ..JoinGroupRequest::default()
        };
        // The coordinator delays the response until the other members have joined.
        let timeout = self.settings.timeout + Duration::from_millis(self.settings.session_timeout_ms as u64);
        let response = connection.call_with_timeout(timeout, &request).await;
        self.tally.count_request();
        response
    }

    async fn sync(
        &self,
        connection: &Connection,
        joined: &JoinGroupResponse,
        is_leader: bool,
    ) -> Result<SyncGroupResponse, ClientError> {
        let members: &[JoinGroupResponseMember] = if is_leader { &joined.members } else { &[] };
        if !members.iter().all(|member| subscribes_only_to(&self.settings.topic, member.metadata.clone())) {
            // Leaving lets the others choose a new leader at once.
            self.leave(connection).await?;
            let message = format!("group {} also consumes other topics; use another group", self.group.name);
            return Err(ClientError::Usage(message));
        }
        let assignment = |(index, member): (usize, &JoinGroupResponseMember)| SyncGroupRequestAssignment {
            member_id: member.member_id.clone(),
            assignment: assignment(&self.settings.topic, self.settings.partitions, index, members.len()),
        };
        let request = SyncGroupRequest {
            group_id: Str::from(self.group.name.as_str()),
            generation_id: joined.generation_id,
            member_id: self.id.borrow().clone(),
            protocol_type: Some(Str::from_static(PROTOCOL_TYPE)),
            protocol_name: Some(Str::from_static(PROTOCOL)),
            assignments: members.iter().enumerate().map(assignment).collect(),
            ..SyncGroupRequest::default()
        };
        let timeout = self.settings.timeout + Duration::from_millis(self.settings.session_timeout_ms as u64);
        let response = connection.call_with_timeout(timeout, &request).await?;
        self.tally.count_request();
        Ok(response)
    }

    fn assigned_partitions(&self, assignment: Bytes) -> Result<Vec<i32>, ClientError> {
        if assignment.is_empty() {
            return Ok(Vec::new());
        }
        let assignment: Assignment =
            consumer_protocol::decode(assignment, RESPONSE_BYTES_MAX).map_err(|error| {
                ClientError::Corrupt(format!("assignment in group {}: {error}", self.group.name))
            })?;
        let mut partitions = Vec::new();
        for assigned in assignment.topics {
            if assigned.topic.as_str() != self.settings.topic {
                let message = format!(
                    "group {} also consumes topic {}; use another group",
                    self.group.name, assigned.topic
                );
                return Err(ClientError::Usage(message));
            }
            partitions.extend(assigned.partitions);
        }
        Ok(partitions)
    }

    /// Sends a heartbeat. Returns `false` if the member must rejoin.
    pub(crate) async fn heartbeat(
        &self,
        connection: &Connection,
        joined: &Membership,
    ) -> Result<bool, ClientError> {
        let request = HeartbeatRequest {
            group_id: Str::from(self.group.name.as_str()),
            generation_id: joined.generation,
            member_id: self.id.borrow().clone(),
            ..HeartbeatRequest::default()
        };
        let response = connection.call_with_timeout(self.settings.timeout, &request).await?;
        self.tally.count_request();
        match response.error_code {
            0 => Ok(true),
            code if requires_rejoin(code) => Ok(false),
            code => Err(ClientError::broker(
                format!("heartbeat failed for group {}", self.group.name),
                code,
                None,
            )),
        }
    }

    pub(crate) async fn leave(&self, connection: &Connection) -> Result<(), ClientError> {
        let is_v3_or_later = connection.version::<LeaveGroupRequest>()? >= 3;
        let id = self.id.borrow().clone();
        let member = || MemberIdentity { member_id: id.clone(), ..MemberIdentity::default() };
        let request = LeaveGroupRequest {
            group_id: Str::from(self.group.name.as_str()),
            member_id: if is_v3_or_later { Str::default() } else { id.clone() },
            members: if is_v3_or_later { vec![member()] } else { Vec::new() },
        };
        let response = connection.call_with_timeout(self.settings.timeout, &request).await?;
        self.tally.count_request();
        let member_error = response.members.iter().map(|member| member.error_code).find(|code| *code != 0);
        match member_error.unwrap_or(response.error_code) {
            0 => Ok(()),
            // The member was already removed.
            code if code == ErrorCode::UnknownMemberId.code() => Ok(()),
            code => Err(ClientError::broker(format!("cannot leave group {}", self.group.name), code, None)),
        }
    }

    /// Backs off after a retriable error. Returns the error if it is not retriable, the timeout has expired
    /// or the run is stopping.
    async fn back_off(&self, context: &str, code: i16, started: Instant) -> Result<(), ClientError> {
        self.tally.count_error();
        let error = ClientError::broker(format!("{context} {}", self.group.name), code, None);
        let is_retriable = error.is_retriable() || requires_rejoin(code);
        if !is_retriable || started.elapsed() >= self.settings.timeout || self.tally.is_stopping() {
            return Err(error);
        }
        reactor::sleep(RETRY_BACKOFF).await;
        Ok(())
    }
}

/// Returns whether an error code tells a member to join its group again.
pub(crate) fn requires_rejoin(code: i16) -> bool {
    let errors = [ErrorCode::RebalanceInProgress, ErrorCode::IllegalGeneration, ErrorCode::UnknownMemberId];
    errors.iter().any(|known| known.code() == code)
}

/// Encodes a subscription to `topic` (`ConsumerProtocolSubscription`, version 0).
fn subscription(topic: &str) -> Bytes {
    let subscription = Subscription { topics: vec![topic.into()], user_data: None, ..Default::default() };
    consumer_protocol::encode(&subscription, 0)
}

fn subscribes_only_to(topic: &str, metadata: Bytes) -> bool {
    consumer_protocol::decode::<Subscription>(metadata, RESPONSE_BYTES_MAX)
        .is_ok_and(|subscription| subscription.topics == [Str::from(topic)])
}

/// Encodes the round-robin assignment of one of `members` members (`ConsumerProtocolAssignment`, version 0).
fn assignment(topic: &str, partitions: usize, member_index: usize, members: usize) -> Bytes {
    let partitions = (member_index as i32..partitions as i32).step_by(members.max(1)).collect();
    let topics = vec![NamedPartitions { topic: topic.into(), partitions }];
    consumer_protocol::encode(&Assignment { topics, user_data: None }, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_cover_all_partitions() {
        assert_eq!(subscription("ab"), Bytes::from_static(b"\0\0\0\0\0\x01\0\x02ab\xff\xff\xff\xff"));
        let count = |member| {
            let bytes = assignment("ab", 7, member, 3);
            i32::from_be_bytes(bytes[10..14].try_into().unwrap())
        };
        assert_eq!((0..3).map(count).collect::<Vec<_>>(), [3, 2, 2]);
    }

    #[test]
    fn subscription_to_another_topic_is_noticed() {
        assert!(subscribes_only_to("a", subscription("a")) && !subscribes_only_to("a", subscription("b")));
    }
}
