//! Membership in a classic consumer group that divides the partitions of one topic into ranges.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::kafka::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str};

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::error::CliError;
use crate::router::RESPONSE_TIMEOUT;
use crate::{assignment, interrupt};

const SESSION_TIMEOUT_MS: i32 = 10_000;
/// The interval of background heartbeats, which is also how long a rebalance can go unnoticed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How much longer than the rebalance timeout the coordinator may take to respond.
const JOIN_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);
const COORDINATOR_BACKOFF: Duration = Duration::from_millis(200);
/// Maximum number of attempts to join the group.
const JOIN_ATTEMPTS_MAX: usize = 20;
const PROTOCOL_TYPE: &str = "consumer";

/// The `JoinGroup` parameters of a member.
#[derive(Clone)]
pub struct Protocol {
    /// The name of the assignor, on which all members must agree.
    pub name: Str,
    /// How long the coordinator waits for this member to rejoin.
    pub rebalance_timeout: Duration,
    /// The explanation for the user if the group has a different protocol.
    pub mismatch_hint: &'static str,
}

/// Whether the member's assignment is still valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupStatus {
    /// The assignment remains valid.
    Stable,
    /// The group is rebalancing, so the member must rejoin.
    Rebalance,
}

/// A member's identity and its connection to the coordinator.
pub struct Membership {
    /// The group ID.
    pub group: Str,
    /// A dedicated connection to the group's coordinator.
    pub coordinator: Connection,
    /// The member ID, which is empty until the coordinator assigns one.
    pub id: Str,
    /// The generation that this member last joined.
    pub generation: i32,
    topic: String,
    protocol: Protocol,
}

/// A thread that sends the heartbeats of one generation, until this handle is dropped.
pub struct Heartbeats {
    has_failed: Arc<AtomicBool>,
    _stop: mpsc::Sender<()>,
}

impl Heartbeats {
    /// Returns whether all heartbeats have succeeded. Otherwise the member must rejoin.
    pub fn is_stable(&self) -> bool {
        !self.has_failed.load(Ordering::Relaxed)
    }
}

impl Membership {
    /// Connects to the coordinator of `group`, without joining it yet.
    pub fn connect(
        cluster: &mut Cluster,
        group: &str,
        topic: &str,
        protocol: Protocol,
    ) -> Result<Self, CliError> {
        let coordinator = cluster.open_coordinator(group)?;
        Ok(Self {
            group: group.into(),
            coordinator,
            id: Str::default(),
            generation: -1,
            topic: topic.to_owned(),
            protocol,
        })
    }

    /// Finds the coordinator again, and connects to it.
    pub fn reconnect(&mut self, cluster: &mut Cluster) -> Result<(), CliError> {
        self.coordinator = cluster.open_coordinator(&self.group)?;
        Ok(())
    }

    /// Replaces the connection, which may have a response outstanding, before the member leaves. Returns `false` if
    /// the member has not joined or the coordinator is unreachable.
    pub fn reopen(&mut self) -> bool {
        !self.id.is_empty()
            && Connection::open(self.coordinator.address()).map(|opened| self.coordinator = opened).is_ok()
    }

    /// Joins the group and returns the assigned partitions.
    pub fn join(&mut self, partition_count: usize) -> Result<Vec<i32>, CliError> {
        let notice = format!("joining group {}; waiting a few seconds for other members", &*self.group);
        self.coordinator.set_timeout(self.protocol.rebalance_timeout + JOIN_TIMEOUT_MARGIN);
        for _ in 0..JOIN_ATTEMPTS_MAX {
            let response = self.coordinator.call_with_notice(&self.join_request(), &notice)?;
            match ErrorCode::from_code(response.error_code) {
                Some(ErrorCode::None) => {}
                Some(ErrorCode::MemberIdRequired) => {
                    self.id = response.member_id.detached();
                    continue;
                }
                Some(ErrorCode::UnknownMemberId) => {
                    self.id = Str::default();
                    continue;
                }
                Some(ErrorCode::RebalanceInProgress) => {
                    interrupt::check()?;
                    std::thread::sleep(COORDINATOR_BACKOFF);
                    continue;
                }
                _ => {
                    let context = || format!("cannot join group {}", &*self.group);
                    let hint = (response.error_code == ErrorCode::InconsistentGroupProtocol.code())
                        .then_some(self.protocol.mismatch_hint);
                    CliError::check(context, response.error_code, hint)?;
                }
            }
            self.id = response.member_id.detached();
            self.generation = response.generation_id;
            if let Some(assigned) = self.sync(&response, partition_count)? {
                return Ok(assigned);
            }
        }
        Err(CliError::Protocol(format!("group {} keeps rebalancing", &*self.group)))
    }

    fn join_request(&self) -> JoinGroupRequest {
        let protocol = JoinGroupRequestProtocol {
            name: self.protocol.name.clone(),
            metadata: assignment::encode_subscription(&self.topic),
        };
        JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: self.protocol.rebalance_timeout.as_millis() as i32,
            member_id: self.id.clone(),
            protocol_type: Str::from(PROTOCOL_TYPE),
            protocols: vec![protocol],
            ..Default::default()
        }
    }

    /// Sends `SyncGroup`, computing the assignment first if this member is the leader. Returns the assigned
    /// partitions, or `None` if another rebalance has started.
    fn sync(
        &mut self,
        joined: &JoinGroupResponse,
        partition_count: usize,
    ) -> Result<Option<Vec<i32>>, CliError> {
        let mut assignments = Vec::new();
        if joined.leader == joined.member_id {
            let mut members = Vec::new();
            for member in &joined.members {
                if assignment::decode_topics(member.metadata.clone())?
                    .iter()
                    .any(|topic| **topic == *self.topic)
                {
                    members.push(member.member_id.to_string());
                }
            }
            for (member, partitions) in assignment::assign_ranges(partition_count as i32, members) {
                assignments.push(SyncGroupRequestAssignment {
                    member_id: Str::from(member),
                    assignment: assignment::encode_assignment(&self.topic, &partitions),
                });
            }
        }
        let request = SyncGroupRequest {
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            protocol_type: Some(Str::from(PROTOCOL_TYPE)),
            protocol_name: Some(self.protocol.name.clone()),
            assignments,
            ..Default::default()
        };
        let response = self.coordinator.call(&request)?;
        match self.interpret(response.error_code)? {
            GroupStatus::Stable => Ok(Some(assignment::decode_partitions(response.assignment, &self.topic)?)),
            GroupStatus::Rebalance => Ok(None),
        }
    }

    /// Sends a heartbeat, and returns whether the assignment remains valid.
    pub fn heartbeat(&mut self) -> Result<GroupStatus, CliError> {
        let response = self.coordinator.call(&self.heartbeat_request())?;
        self.interpret(response.error_code)
    }

    /// Keeps the current generation alive from another thread, for a member that may be busy for a long time.
    pub fn start_heartbeats(&self) -> Heartbeats {
        let (address, request) = (self.coordinator.address().to_owned(), self.heartbeat_request());
        let ((stop, stopped), has_failed) = (mpsc::channel(), Arc::new(AtomicBool::new(false)));
        let heartbeats = Heartbeats { has_failed: Arc::clone(&has_failed), _stop: stop };
        std::thread::spawn(move || {
            if let Ok(mut coordinator) = Connection::open_with_timeout(&address, RESPONSE_TIMEOUT) {
                // Heartbeats continue during a rebalance, so that the member can finish its work before it rejoins.
                while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout)
                    && let Ok(response) = coordinator.call(&request)
                {
                    has_failed.fetch_or(response.error_code != 0, Ordering::Relaxed);
                }
            }
            has_failed.store(true, Ordering::Relaxed);
        });
        heartbeats
    }

    fn heartbeat_request(&self) -> HeartbeatRequest {
        HeartbeatRequest {
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            ..Default::default()
        }
    }

    /// Interprets the error code of a request that this member has sent.
    pub fn interpret(&mut self, code: i16) -> Result<GroupStatus, CliError> {
        match ErrorCode::from_code(code) {
            Some(ErrorCode::None) => Ok(GroupStatus::Stable),
            Some(ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration) => Ok(GroupStatus::Rebalance),
            Some(ErrorCode::UnknownMemberId) => {
                self.id = Str::default();
                Ok(GroupStatus::Rebalance)
            }
            _ => {
                CliError::check(|| format!("group {}", &*self.group), code, None)?;
                Ok(GroupStatus::Stable)
            }
        }
    }

    /// Leaves the group, so that it rebalances without waiting for the session timeout.
    pub fn leave(&mut self) -> Result<(), CliError> {
        let mut request = LeaveGroupRequest { group_id: self.group.clone(), ..Default::default() };
        if self.coordinator.version::<LeaveGroupRequest>(i16::MAX)? >= 3 {
            request.members = vec![MemberIdentity { member_id: self.id.clone(), ..Default::default() }];
        } else {
            request.member_id = self.id.clone();
        }
        self.coordinator.call(&request).map(|_| ())
    }
}
