//! `corelane consume --group`: a member of a classic consumer group.
//!
//! Offsets are committed after what lies before them is printed: when this process dies in between, the next member
//! prints it again, so nothing is missed. When the broker dies in between, this member comes back and goes on behind what it
//! has printed, unless somebody else has moved the group meanwhile.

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
use super::consume::Fetcher;
use super::error::CliError;
use super::interrupt;
use super::offsets::{LATEST, offsets};
use super::patience::Patience;
use super::place::Place;

const SESSION_TIMEOUT_MS: i32 = 10_000;
const REBALANCE_TIMEOUT_MS: i32 = 30_000;
const HEARTBEAT_EVERY: Duration = Duration::from_secs(3);
const COORDINATOR_PAUSE: Duration = Duration::from_millis(200);
/// A member that finds no place in its group after so many tries gives up.
const JOINS_MAX: usize = 20;
const PROTOCOL_TYPE: &str = "consumer";
const ASSIGNOR: &str = "range";
/// The last version of `OffsetCommit` and `OffsetFetch` that names topics.
const VERSION_WITH_NAMES: i16 = 9;

/// Consumes as a member of a group until there were enough records, or the end if `exit`.
pub(super) fn run(mut fetcher: Fetcher, group: &str, from: Place, exit: bool) -> Result<(), CliError> {
    let topic = fetcher.printer.topic().to_owned();
    let coordinator = fetcher.cluster.open_coordinator(group)?;
    let (id, known) = (Str::default(), BTreeMap::new());
    let mut member =
        Member { group: Str::from(group), topic, coordinator, is_lost: false, id, generation: -1, known };
    let outcome = member.stay(&mut fetcher, from, exit);
    member.say_goodbye(&fetcher.positions);
    outcome
}

/// Whether the member keeps its part of the group's work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Membership {
    Kept,
    /// The group divides its work anew.
    Rebalance,
}

struct Member {
    group: Str,
    topic: String,
    coordinator: Connection,
    /// The coordinator is to be found and connected to anew.
    is_lost: bool,
    id: Str,
    generation: i32,
    /// What the group has committed of each partition that is ours, as it said or was told last.
    known: BTreeMap<i32, Option<i64>>,
}

impl Member {
    /// Consumes, also over restarts of the broker.
    fn stay(&mut self, fetcher: &mut Fetcher, from: Place, exit: bool) -> Result<(), CliError> {
        let mut patience = Patience::new(fetcher.patience_most);
        loop {
            let back = if self.is_lost { self.come_back(fetcher) } else { Ok(()) };
            match back.and_then(|()| self.consume(fetcher, from, exit, &mut patience)) {
                Err(error) if error.passes() => {
                    self.is_lost = true;
                    patience.wait(error)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn come_back(&mut self, fetcher: &mut Fetcher) -> Result<(), CliError> {
        fetcher.reconnect()?;
        self.coordinator = fetcher.cluster.open_coordinator(&self.group)?;
        self.is_lost = false;
        Ok(())
    }

    fn consume(
        &mut self,
        fetcher: &mut Fetcher,
        from: Place,
        exit: bool,
        patience: &mut Patience,
    ) -> Result<(), CliError> {
        loop {
            let assigned = self.join(fetcher)?;
            fetcher.positions = self.positions(fetcher, &assigned, from)?;
            let ends = if exit { Some(offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?) } else { None };
            let mut beat = Instant::now();
            loop {
                if fetcher.positions.is_empty() {
                    std::thread::sleep(COORDINATOR_PAUSE);
                } else {
                    fetcher.round()?;
                }
                let refused = self.commit(&fetcher.positions)?;
                let is_committed = refused.is_none();
                let is_over =
                    fetcher.printer.is_done() || ends.as_ref().is_some_and(|ends| fetcher.reached(ends));
                match refused {
                    None if is_over => return Ok(()),
                    None => patience.over(),
                    Some(error) => patience.wait(error)?,
                }
                interrupt::check()?;
                if !is_committed || beat.elapsed() >= HEARTBEAT_EVERY {
                    beat = Instant::now();
                    if self.heartbeat()? == Membership::Rebalance {
                        break;
                    }
                }
            }
        }
    }

    /// Becomes a member; the partitions that come with it.
    fn join(&mut self, fetcher: &Fetcher) -> Result<Vec<i32>, CliError> {
        let reason =
            format!("joining group {}, which waits some seconds for its other members", &*self.group);
        for _ in 0..JOINS_MAX {
            let response = self.coordinator.call_at_length(&self.join_request(), &reason)?;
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
                    std::thread::sleep(COORDINATOR_PAUSE);
                    continue;
                }
                _ => {
                    let what = || format!("joining group {}", &*self.group);
                    CliError::check(what, response.error_code, None)?;
                }
            }
            self.id = response.member_id.detached();
            self.generation = response.generation_id;
            if let Some(assigned) = self.sync(&response, fetcher)? {
                return Ok(assigned);
            }
        }
        Err(CliError::Protocol(format!("group {} finds no rest", &*self.group)))
    }

    fn join_request(&self) -> JoinGroupRequest {
        let protocol = JoinGroupRequestProtocol {
            name: Str::from(ASSIGNOR),
            metadata: assignment::subscription(&self.topic),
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

    /// Gives or gets the assignment; `None` when the group is already dividing its work anew.
    fn sync(&mut self, joined: &JoinGroupResponse, fetcher: &Fetcher) -> Result<Option<Vec<i32>>, CliError> {
        let mut assignments = Vec::new();
        if joined.leader == joined.member_id {
            let mut members = Vec::new();
            for member in &joined.members {
                if assignment::topics(member.metadata.clone())?.contains(&self.topic) {
                    members.push(member.member_id.to_string());
                }
            }
            for (member, partitions) in assignment::range(fetcher.topic.partitions.len() as i32, members) {
                assignments.push(SyncGroupRequestAssignment {
                    member_id: Str::from(member),
                    assignment: assignment::assignment(&self.topic, &partitions),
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
            Membership::Kept => Ok(Some(assignment::partitions(response.assignment, &self.topic)?)),
            Membership::Rebalance => Ok(None),
        }
    }

    /// Where the group is, or this member if it has printed more; where neither has been yet, where the command line says.
    fn positions(
        &mut self,
        fetcher: &mut Fetcher,
        assigned: &[i32],
        from: Place,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let mut positions = from.positions(&mut fetcher.cluster, &fetcher.topic, assigned)?;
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
        let response = self.coordinator.call_at_most(&request, VERSION_WITH_NAMES)?;
        let what = || format!("the offsets of group {}", &*self.group);
        let new = response.groups.iter().flat_map(|group| &group.topics);
        let new = new
            .flat_map(|topic| &topic.partitions)
            .map(|p| (p.partition_index, p.committed_offset, p.error_code));
        let old = response.topics.iter().flat_map(|topic| &topic.partitions);
        let old = old.map(|p| (p.partition_index, p.committed_offset, p.error_code));
        let top = response.groups.first().map_or(response.error_code, |group| group.error_code);
        CliError::check(what, top, None)?;
        let mut known: BTreeMap<_, _> = assigned.iter().map(|partition| (*partition, None)).collect();
        for (partition, offset, code) in new.chain(old) {
            CliError::check(what, code, None)?;
            if offset >= 0 {
                known.insert(partition, Some(offset));
            }
        }
        for (partition, committed) in &known {
            let own = fetcher.positions.get(partition).copied();
            let printed = own.filter(|_| self.known.get(partition) == Some(committed));
            positions.extend(printed.or(*committed).map(|offset| (*partition, offset)));
        }
        self.known = known;
        Ok(positions)
    }

    /// Commits what has moved. A refusal that passes is given back: the same is to be tried again.
    fn commit(&mut self, positions: &BTreeMap<i32, i64>) -> Result<Option<CliError>, CliError> {
        let is_known = |(partition, offset): (&i32, &i64)| self.known.get(partition) == Some(&Some(*offset));
        if positions.iter().all(is_known) {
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
        let response = self.coordinator.call_at_most(&request, VERSION_WITH_NAMES)?;
        let mut refused = None;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            let (index, code) = (partition.partition_index, partition.error_code);
            match self.membership(code) {
                Ok(Membership::Kept) => {
                    self.known.insert(index, positions.get(&index).copied());
                }
                // If another member gets the partition now, it prints these records again.
                Ok(Membership::Rebalance) => {
                    refused = CliError::check(|| format!("group {}", &*self.group), code, None).err();
                }
                Err(error) if error.passes() => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
        Ok(refused)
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
            Some(ErrorCode::None) => Ok(Membership::Kept),
            Some(ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration) => Ok(Membership::Rebalance),
            Some(ErrorCode::UnknownMemberId) => {
                self.id = Str::default();
                Ok(Membership::Rebalance)
            }
            _ => {
                CliError::check(|| format!("group {}", &*self.group), code, None)?;
                Ok(Membership::Kept)
            }
        }
    }

    /// Commits what is printed and leaves the group: a member that does not holds its partitions until its session ends. On a
    /// connection of its own, since the other one may still wait for the answer to something else.
    fn say_goodbye(&mut self, printed: &BTreeMap<i32, i64>) {
        if self.id.is_empty() {
            return;
        }
        if let Ok(coordinator) = Connection::open(self.coordinator.address()) {
            self.coordinator = coordinator;
            // Nobody is left to hear of a failure, and the session's end has the same effect.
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
