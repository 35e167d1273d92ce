//! `corelane consume --group`: a member of a classic consumer group.
//!
//! Offsets are committed only after the records before them have been printed, which gives at-least-once
//! output: if this process dies in between, the next member prints those records again. If the broker fails
//! in between, this member rejoins and resumes after the last printed record, unless the group's committed
//! offset has changed in the meantime.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::kafka::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str};

use super::assignment;
use super::connection::Connection;
use super::consume::{FETCH_WAIT, Fetcher};
use super::error::CliError;
use super::interrupt;
use super::offsets::{LATEST, offsets};
use super::position::Position;
use super::retry::RetryState;

const SESSION_TIMEOUT_MS: i32 = 10_000;
const REBALANCE_TIMEOUT_MS: i32 = 30_000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const COORDINATOR_BACKOFF: Duration = Duration::from_millis(200);
/// Maximum number of attempts to join the group.
const JOIN_ATTEMPTS_MAX: usize = 20;
const PROTOCOL_TYPE: &str = "consumer";
const ASSIGNOR: &str = "range";
/// The last `OffsetCommit` and `OffsetFetch` version that identifies topics by name.
const VERSION_WITH_NAMES: i16 = 9;

/// Consumes as a group member until the record count is reached or, with `exit`, until the end of the
/// partitions.
pub(super) fn run(mut fetcher: Fetcher, group: &str, from: Position, exit: bool) -> Result<(), CliError> {
    let topic = fetcher.printer.topic().to_owned();
    let coordinator = fetcher.cluster.open_coordinator(group)?;
    let (id, committed) = (Str::default(), BTreeMap::new());
    let mut member = Member {
        group: Str::from(group),
        topic,
        coordinator,
        needs_reconnect: false,
        id,
        generation: -1,
        committed,
    };
    let outcome = member.consume_with_retries(&mut fetcher, from, exit);
    member.close(&fetcher.positions);
    outcome
}

/// Whether the member's assignment is still valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Membership {
    Stable,
    /// The group is rebalancing, so the member must rejoin.
    Rebalance,
}

struct Member {
    group: Str,
    topic: String,
    coordinator: Connection,
    /// Whether the coordinator must be rediscovered and reconnected.
    needs_reconnect: bool,
    id: Str,
    generation: i32,
    /// The last known committed offset of each assigned partition, from the latest fetch or commit.
    committed: BTreeMap<i32, Option<i64>>,
}

impl Member {
    /// Consumes, reconnecting after transient errors such as broker restarts.
    fn consume_with_retries(
        &mut self,
        fetcher: &mut Fetcher,
        from: Position,
        exit: bool,
    ) -> Result<(), CliError> {
        let mut retry = RetryState::new(fetcher.retry_limit);
        loop {
            let connected = if self.needs_reconnect { self.reconnect(fetcher) } else { Ok(()) };
            match connected.and_then(|()| self.consume(fetcher, from, exit, &mut retry)) {
                Err(error) if error.is_transient() => {
                    self.needs_reconnect = true;
                    retry.back_off(error)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn reconnect(&mut self, fetcher: &mut Fetcher) -> Result<(), CliError> {
        fetcher.reconnect()?;
        self.coordinator = fetcher.cluster.open_coordinator(&self.group)?;
        self.needs_reconnect = false;
        Ok(())
    }

    fn consume(
        &mut self,
        fetcher: &mut Fetcher,
        from: Position,
        exit: bool,
        retry: &mut RetryState,
    ) -> Result<(), CliError> {
        loop {
            let assigned = self.join(fetcher)?;
            fetcher.positions = self.positions(fetcher, &assigned, from)?;
            let ends = if exit { Some(offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?) } else { None };
            let mut last_heartbeat = Instant::now();
            loop {
                if fetcher.positions.is_empty() {
                    std::thread::sleep(COORDINATOR_BACKOFF);
                } else {
                    fetcher.poll(FETCH_WAIT)?;
                }
                let commit_error = self.commit(&fetcher.positions)?;
                let is_committed = commit_error.is_none();
                let is_finished =
                    fetcher.printer.is_done() || ends.as_ref().is_some_and(|ends| fetcher.reached(ends));
                match commit_error {
                    None if is_finished => return Ok(()),
                    None => retry.reset(),
                    Some(error) => retry.back_off(error)?,
                }
                interrupt::check()?;
                if !is_committed || last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
                    last_heartbeat = Instant::now();
                    if self.heartbeat()? == Membership::Rebalance {
                        break;
                    }
                }
            }
        }
    }

    /// Joins the group and returns the assigned partitions.
    fn join(&mut self, fetcher: &Fetcher) -> Result<Vec<i32>, CliError> {
        let notice = format!("joining group {}; waiting a few seconds for other members", &*self.group);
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
                    let hint = (response.error_code == ErrorCode::InconsistentGroupProtocol.code()).then_some(
                        "it is a share group, which needs --share-group, or its members use incompatible protocols",
                    );
                    CliError::check(context, response.error_code, hint)?;
                }
            }
            self.id = response.member_id.detached();
            self.generation = response.generation_id;
            if let Some(assigned) = self.sync(&response, fetcher)? {
                return Ok(assigned);
            }
        }
        Err(CliError::Protocol(format!("group {} keeps rebalancing", &*self.group)))
    }

    fn join_request(&self) -> JoinGroupRequest {
        let protocol = JoinGroupRequestProtocol {
            name: Str::from(ASSIGNOR),
            metadata: assignment::encode_subscription(&self.topic),
        };
        JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone(),
            protocol_type: Str::from(PROTOCOL_TYPE),
            protocols: vec![protocol],
            ..Default::default()
        }
    }

    /// Sends `SyncGroup`, computing the assignment first if this member is the leader. Returns the assigned
    /// partitions, or `None` if another rebalance has started.
    fn sync(&mut self, joined: &JoinGroupResponse, fetcher: &Fetcher) -> Result<Option<Vec<i32>>, CliError> {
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
            for (member, partitions) in
                assignment::assign_ranges(fetcher.topic.partitions.len() as i32, members)
            {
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
            protocol_name: Some(Str::from(ASSIGNOR)),
            assignments,
            ..Default::default()
        };
        let response = self.coordinator.call(&request)?;
        match self.membership(response.error_code)? {
            Membership::Stable => Ok(Some(assignment::decode_partitions(response.assignment, &self.topic)?)),
            Membership::Rebalance => Ok(None),
        }
    }

    /// Returns the starting offset of each assigned partition: the committed offset, or this member's own
    /// position if the committed offset is unchanged since it last saw it. Falls back to `from` if there is
    /// neither.
    fn positions(
        &mut self,
        fetcher: &mut Fetcher,
        assigned: &[i32],
        from: Position,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let mut positions = from.resolve(&mut fetcher.cluster, &fetcher.topic, assigned)?;
        let name = Str::from(self.topic.as_str());
        let mut request = OffsetFetchRequest::default();
        if self.coordinator.version::<OffsetFetchRequest>(VERSION_WITH_NAMES)? >= 8 {
            let topic =
                OffsetFetchRequestTopics { name, partition_indexes: assigned.to_vec(), ..Default::default() };
            let group = OffsetFetchRequestGroup {
                group_id: self.group.clone(),
                topics: Some(vec![topic]),
                ..Default::default()
            };
            request.groups = vec![group];
        } else {
            request.group_id = self.group.clone();
            request.topics =
                Some(vec![OffsetFetchRequestTopic { name, partition_indexes: assigned.to_vec() }]);
        }
        let response = self.coordinator.call_with_max_version(&request, VERSION_WITH_NAMES)?;
        let context = || format!("cannot fetch the offsets of group {}", &*self.group);
        let new = response.groups.iter().flat_map(|group| &group.topics);
        let new = new
            .flat_map(|topic| &topic.partitions)
            .map(|p| (p.partition_index, p.committed_offset, p.error_code));
        let old = response.topics.iter().flat_map(|topic| &topic.partitions);
        let old = old.map(|p| (p.partition_index, p.committed_offset, p.error_code));
        let group_error = response.groups.first().map_or(response.error_code, |group| group.error_code);
        CliError::check(context, group_error, None)?;
        let mut latest: BTreeMap<_, _> = assigned.iter().map(|partition| (*partition, None)).collect();
        for (partition, offset, code) in new.chain(old) {
            CliError::check(context, code, None)?;
            if offset >= 0 {
                latest.insert(partition, Some(offset));
            }
        }
        for (partition, committed) in &latest {
            let local = fetcher.positions.get(partition).copied();
            let printed = local.filter(|_| self.committed.get(partition) == Some(committed));
            positions.extend(printed.or(*committed).map(|offset| (*partition, offset)));
        }
        self.committed = latest;
        Ok(positions)
    }

    /// Commits the positions if any has changed. Returns `Ok(Some(error))` for a transient error, in which
    /// case the caller should retry.
    fn commit(&mut self, positions: &BTreeMap<i32, i64>) -> Result<Option<CliError>, CliError> {
        let is_committed =
            |(partition, offset): (&i32, &i64)| self.committed.get(partition) == Some(&Some(*offset));
        if positions.iter().all(is_committed) {
            return Ok(None);
        }
        let partition = |(partition, offset): (&i32, &i64)| OffsetCommitRequestPartition {
            partition_index: *partition,
            committed_offset: *offset,
            committed_metadata: Some(Str::default()),
            ..Default::default()
        };
        let topic = OffsetCommitRequestTopic {
            name: Str::from(self.topic.as_str()),
            partitions: positions.iter().map(partition).collect(),
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone(),
            topics: vec![topic],
            ..Default::default()
        };
        let response = self.coordinator.call_with_max_version(&request, VERSION_WITH_NAMES)?;
        let mut transient_error = None;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            let (index, code) = (partition.partition_index, partition.error_code);
            match self.membership(code) {
                Ok(Membership::Stable) => {
                    self.committed.insert(index, positions.get(&index).copied());
                }
                // If the partition moves to another member, that member prints these records again.
                Ok(Membership::Rebalance) => {
                    transient_error = CliError::check(|| format!("group {}", &*self.group), code, None).err();
                }
                Err(error) if error.is_transient() => transient_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        Ok(transient_error)
    }

    fn heartbeat(&mut self) -> Result<Membership, CliError> {
        let request = HeartbeatRequest {
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            ..Default::default()
        };
        let response = self.coordinator.call(&request)?;
        self.membership(response.error_code)
    }

    fn membership(&mut self, code: i16) -> Result<Membership, CliError> {
        match ErrorCode::from_code(code) {
            Some(ErrorCode::None) => Ok(Membership::Stable),
            Some(ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration) => Ok(Membership::Rebalance),
            Some(ErrorCode::UnknownMemberId) => {
                self.id = Str::default();
                Ok(Membership::Rebalance)
            }
            _ => {
                CliError::check(|| format!("group {}", &*self.group), code, None)?;
                Ok(Membership::Stable)
            }
        }
    }

    /// Commits the printed offsets and leaves the group, so that the partitions are released without waiting
    /// for the session timeout. Uses a new connection, because the existing one may still have a response
    /// outstanding.
    fn close(&mut self, printed: &BTreeMap<i32, i64>) {
        if self.id.is_empty() {
            return;
        }
        if let Ok(coordinator) = Connection::open(self.coordinator.address()) {
            self.coordinator = coordinator;
            // Errors are ignored: the command is exiting, and the session timeout has the same effect.
            let _ = self.commit(printed);
            let _ = self.leave();
        }
    }

    fn leave(&mut self) -> Result<(), CliError> {
        let mut request = LeaveGroupRequest { group_id: self.group.clone(), ..Default::default() };
        if self.coordinator.version::<LeaveGroupRequest>(i16::MAX)? >= 3 {
            request.members = vec![MemberIdentity { member_id: self.id.clone(), ..Default::default() }];
        } else {
            request.member_id = self.id.clone();
        }
        self.coordinator.call(&request).map(|_| ())
    }
}
