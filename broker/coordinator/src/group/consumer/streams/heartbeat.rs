//! `StreamsGroupHeartbeat`: translated into a consumer heartbeat, whose response is then extended.

use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::session::Session;
use reactor::resource::ClientKey;
use wire::kafka::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, OwnedPartitions};
use wire::kafka::consumer_group_records::{GroupValue, StreamsMember};
use wire::kafka::consumer_offsets::{decode_value, encode_value};
use wire::kafka::streams_group_heartbeat::{
    Status, StatusCode, StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
    TaskIds, TopicInfo, Topology,
};
use wire::kafka::{ErrorCode, Message};

use super::tasks::{Role, find_subtopology, to_task_ids};
use super::topology::{self, ConfiguredTopology, status};
use super::{TransientState, endpoints};
use crate::group::classic::GroupState;
use crate::group::consumer::GroupType;
use crate::group::consumer::entry::{ENTRY_BYTES, Entry, EntryKind};
use crate::group::consumer::heartbeat::{self as consumer, GroupError, UNCHANGED_TIMEOUT};
use crate::group::consumer::member::{CurrentAssignment, JOIN_EPOCH, MemberInfo};
use crate::group::consumer::state::FIRST_EPOCH;
use crate::group::consumer::step::Step;
use crate::group::effects::{Caller, Effects, Now, Outputs, Reply};
use crate::group::group_coordinator::GroupCoordinator;
use crate::limits;

/// The coordinator's result for a `StreamsGroupHeartbeat`.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamsHeartbeatReply {
    /// The response for the member.
    pub response: Response,
    /// The internal topics that the caller should create on behalf of the member, if any are missing.
    pub missing_topics: Option<Arc<[TopicInfo]>>,
}

impl From<GroupError> for Response {
    fn from(error: GroupError) -> Self {
        Self {
            error_code: error.code.code(),
            error_message: error.message,
            status: Some(Vec::new()),
            ..Self::default()
        }
    }
}

impl From<Response> for Reply {
    fn from(response: Response) -> Self {
        Self::StreamsHeartbeat(Box::new(StreamsHeartbeatReply { response, missing_topics: None }))
    }
}

/// Validates the parts of a heartbeat that do not depend on group state, including its topology.
pub fn check_heartbeat(request: &Request) -> Result<(), GroupError> {
    let invalid = |reason: &str| Err(GroupError::new(ErrorCode::InvalidRequest, reason));
    let task_lists = [&request.active_tasks, &request.standby_tasks, &request.warmup_tasks];
    if task_lists.iter().any(|tasks| tasks.is_some() != request.active_tasks.is_some()) {
        return invalid("The lists of active, standby and warm-up tasks must be all null or all present.");
    }
    if request.member_epoch == JOIN_EPOCH {
        if request.rebalance_timeout_ms == UNCHANGED_TIMEOUT
            || request.topology.is_none()
            || request.process_id.is_none()
            || !task_lists.iter().all(|tasks| tasks.as_ref().is_some_and(Vec::is_empty))
        {
            return invalid(
                "A joining member must provide a rebalance timeout, a topology, a process ID and empty task lists.",
            );
        }
    } else if request.topology.is_some() {
        return invalid("Only a joining member may provide a topology.");
    }
    let tags = request.client_tags.as_deref().unwrap_or_default();
    let strings =
        request.process_id.iter().chain(request.user_endpoint.iter().map(|endpoint| &endpoint.host));
    if tags.len() > limits::CLIENT_TAGS_MAX
        || strings
            .chain(tags.iter().flat_map(|tag| [&tag.key, &tag.value]))
            .any(|string| string.len() > limits::INSTANCE_ID_BYTES_MAX)
    {
        return invalid(&format!(
            "A member may have at most {} client tags. Tags, process IDs and hosts may be up to {} bytes long.",
            limits::CLIENT_TAGS_MAX,
            limits::INSTANCE_ID_BYTES_MAX
        ));
    }
    let translated = to_consumer_heartbeat(request, Some(Vec::new()));
    consumer::check_heartbeat(consumer::CLIENT_GENERATED_ID_MIN_VERSION, &translated)?;
    request.topology.as_ref().map_or(Ok(()), topology::validate)
}

/// Returns the approximate memory of the lists in a response, in bytes.
pub fn response_bytes(response: &Response) -> usize {
    let tasks = [&response.active_tasks, &response.standby_tasks].into_iter().flatten().flatten();
    let endpoints = response.partitions_by_user_endpoint.iter().flatten();
    let topics = endpoints
        .clone()
        .flat_map(|endpoint| endpoint.active_partitions.iter().chain(&endpoint.standby_partitions));
    tasks.map(|ids| size_of_val(ids) + size_of_val(&*ids.partitions)).sum::<usize>()
        + endpoints.map(|endpoint| size_of_val(endpoint) + endpoint.user_endpoint.host.len()).sum::<usize>()
        + topics
            .map(|topic| size_of_val(topic) + topic.topic.len() + size_of_val(&*topic.partitions))
            .sum::<usize>()
}

/// Returns an upper bound on both the encoded size and the memory of a member's streams metadata, in bytes.
pub(in crate::group::consumer) fn member_bytes(member: &StreamsMember) -> usize {
    let tags = member.client_tags.iter().map(|tag| size_of_val(tag) + tag.key.len() + tag.value.len());
    let host_bytes = member.user_endpoint.as_ref().map_or(0, |endpoint| endpoint.host.len());
    size_of_val(member) + member.process_id.len() + host_bytes + tags.sum::<usize>()
}

/// Returns a copy of `message` that does not borrow from a request frame or a log batch.
pub(in crate::group::consumer) fn detached<M: Message>(message: &M) -> M {
    decode_value(encode_value(message, 0))
        .unwrap_or_else(|error| unreachable!("cannot decode an encoded message: {error}"))
}

impl<T> GroupCoordinator<T> {
    /// Handles a `StreamsGroupHeartbeat`, which must have passed [`check_heartbeat`]. A response that reports a
    /// change is sent only once the change is durable.
    pub fn streams_heartbeat(
        &mut self,
        caller: &Caller,
        request: &Request,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        let topology = request.topology.as_ref().map(|topology| {
            let mut topology = detached(topology);
            topology.subtopologies.sort_by(|a, b| a.subtopology_id.cmp(&b.subtopology_id));
            Arc::new(topology)
        });
        if let Err(error) = self.ensure_streams_group(caller, request, topology.as_ref()) {
            self.fx.reply(token, Response::from(error).into());
        } else {
            let mut step = self.step(&request.group_id, caller.client_key);
            match step.streams_heartbeat(caller, request, topology) {
                Ok(reply) if reply.response.active_tasks.is_some() || !step.records.is_empty() => {
                    step.reply_when_durable(token, Reply::StreamsHeartbeat(Box::new(reply)));
                }
                Ok(reply) => step.fx.reply(token, Reply::StreamsHeartbeat(Box::new(reply))),
                Err(error) => step.fx.reply(token, Response::from(error).into()),
            }
        }
        self.fx.take_outputs()
    }

    /// Creates the group for a joining member, which has a `topology`. It may replace an empty classic group.
    fn ensure_streams_group(
        &mut self,
        caller: &Caller,
        request: &Request,
        topology: Option<&Arc<Topology>>,
    ) -> Result<(), GroupError> {
        let (id, classic) = (&request.group_id, self.groups.get(&request.group_id));
        self.check_no_external_members(id)?;
        if classic.is_some_and(|classic| classic.state() == GroupState::Dead) {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }
        if self.consumer_groups.contains(id) || classic.is_some_and(|classic| classic.member_count() > 0) {
            return self.check_group_type(id, GroupType::Streams);
        }
        // As in a consumer group, this error makes a member rejoin whose group has been deleted.
        let topology = topology.ok_or(ErrorCode::UnknownMemberId)?;
        check_topology_fits(topology, caller.client_key, &self.fx)?;
        let group = GroupValue { epoch: FIRST_EPOCH, metadata_hash: 0, group_type: GroupType::Streams as i8 };
        let entries = vec![EntryKind::Group(Some(group)), EntryKind::Topology(Some(topology.clone()))];
        self.create_consumer_group(caller, id, &request.member_id, &Arc::new(MemberInfo::default()), entries)
    }
}

impl<T> Step<'_, T> {
    fn streams_heartbeat(
        &mut self,
        caller: &Caller,
        request: &Request,
        topology: Option<Arc<Topology>>,
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        if let Some(topology) = topology {
            self.accept_topology(topology)?;
        }
        let topology = self.group.state.topology.clone().ok_or(ErrorCode::UnknownMemberId)?;
        let before = self.group.state.member(&request.member_id);
        let translated = to_consumer_heartbeat(request, reported_tasks(request, &topology, &before.current));
        let outcome = if request.member_epoch < JOIN_EPOCH {
            self.leave(&translated)?
        } else {
            let metadata = updated_metadata(request, before.info.streams.as_ref());
            self.heartbeat(caller, &Session::INTERNAL, &request.member_id, &translated, Some(metadata))?
        };
        let id = outcome.member_id.unwrap_or_default();
        if request.shutdown_application {
            self.group.streams.shutdown_requester.get_or_insert_with(|| id.clone());
        }
        let mut response = Response {
            member_id: id.clone(),
            member_epoch: outcome.member_epoch,
            heartbeat_interval_ms: outcome.heartbeat_interval_ms,
            status: Some(Vec::new()),
            ..Response::default()
        };
        if request.member_epoch < JOIN_EPOCH {
            return Ok(StreamsHeartbeatReply { response, missing_topics: None });
        }
        self.store_task_offsets(&id, &topology, request);
        let configured = self.configured_topology(&topology);
        let state = &self.group.state;
        // After an error or a lost response, the member reports its tasks and needs its assignment again.
        if outcome.assignment.is_some() || request.active_tasks.is_some() {
            let current = state.member(&id).current;
            let task_ids = |role| Some(to_task_ids(&topology, role, current.partitions()));
            (response.active_tasks, response.standby_tasks) =
                (task_ids(Role::Active), task_ids(Role::Standby));
            response.warmup_tasks = Some(Vec::new());
        }
        response.endpoint_information_epoch = endpoints::epoch(state);
        if response.endpoint_information_epoch != request.endpoint_information_epoch {
            response.partitions_by_user_endpoint =
                Some(endpoints::partitions_by_endpoint(state, &topology, &configured));
        }
        let (delay_ms, usual_ms) = (self.remaining_delay_ms(), self.effective_ms(self.policy().heartbeat));
        if configured.problem.is_some() {
            // The client gives up on a missing source topic after two heartbeat intervals.
            response.heartbeat_interval_ms = usual_ms;
        } else if delay_ms > 0 {
            response.heartbeat_interval_ms = delay_ms.min(usual_ms.into()) as i32;
        }
        response.task_offset_interval_ms = limits::TASK_OFFSET_INTERVAL_MS;
        response.status = Some(self.statuses(&id, &topology, &configured));
        let missing_topics = Some(configured.missing_topics.clone()).filter(|topics| !topics.is_empty());
        Ok(StreamsHeartbeatReply { response, missing_topics })
    }

    /// Checks the topology of a joining member against the group's. The first member replaces the latter.
    fn accept_topology(&mut self, topology: Arc<Topology>) -> Result<(), GroupError> {
        let (state, is_first) = (&self.group.state, self.group.state.members.is_empty());
        match &state.topology {
            Some(stored) if *stored == topology || (!is_first && topology.epoch < stored.epoch) => {}
            Some(_) if !is_first => {
                return Err(GroupError::new(
                    ErrorCode::InvalidRequest,
                    "The topology differs from that of the group's members. Stop all instances and wait until \
                     the group is empty before you deploy a new topology.",
                ));
            }
            _ => {
                self.check_writable()?;
                check_topology_fits(&topology, self.client_key, self.fx)?;
                self.emit(EntryKind::Topology(Some(topology)));
            }
        }
        if is_first {
            let delay_ms = self.effective_ms(self.fx.policy.streams.initial_delay);
            let delayed_until_ms = self.fx.now.monotonic_ms + i64::from(delay_ms);
            self.group.streams = TransientState { delayed_until_ms, ..TransientState::default() };
        }
        Ok(())
    }

    /// Returns the group's topology as configured for the current metadata.
    fn configured_topology(&mut self, topology: &Topology) -> Rc<ConfiguredTopology> {
        let (cached, version) = (&mut self.group.streams.configured, self.catalog.version());
        cached.take_if(|(cached_version, _)| *cached_version != version);
        cached
            .get_or_insert_with(|| (version, Rc::new(ConfiguredTopology::new(topology, &*self.catalog))))
            .1
            .clone()
    }

    /// Returns how much longer the first assignment waits for more members. It is not positive afterwards.
    pub(in crate::group::consumer) fn remaining_delay_ms(&self) -> i64 {
        self.group.streams.delayed_until_ms - self.fx.now.monotonic_ms
    }

    fn statuses(&self, id: &str, topology: &Topology, configured: &ConfiguredTopology) -> Vec<Status> {
        let mut statuses = Vec::new();
        let epoch = self.group.state.member(id).info.streams.as_ref().map_or(0, |info| info.topology_epoch);
        if epoch < topology.epoch {
            let detail = format!(
                "The member gets no tasks, because its topology epoch is {epoch} and the group's is {}.",
                topology.epoch
            );
            statuses.push(status(StatusCode::StaleTopology, detail));
        }
        if self.remaining_delay_ms() > 0 {
            let detail =
                "The first assignment waits for more members, for streams.initial.rebalance.delay.ms.";
            statuses.push(status(StatusCode::AssignmentDelayed, detail));
        }
        statuses.extend(configured.problem.clone());
        if let Some(requester) = &self.group.streams.shutdown_requester {
            let detail = format!("Member {requester} has asked the whole application to shut down.");
            statuses.push(status(StatusCode::ShutdownApplication, detail));
        }
        statuses
    }
}

/// Checks that the group memory has room for a topology and for the member that provides it.
fn check_topology_fits<T>(
    topology: &Arc<Topology>,
    client_key: ClientKey,
    fx: &Effects<T>,
) -> Result<(), GroupError> {
    let bytes = Entry(EntryKind::Topology(Some(topology.clone()))).memory_bytes() + 6 * ENTRY_BYTES;
    if fx.member_memory.memory().admits_entry(client_key, bytes) {
        Ok(())
    } else {
        Err(GroupError::out_of_memory())
    }
}

fn to_consumer_heartbeat(
    request: &Request,
    owned: Option<Vec<OwnedPartitions>>,
) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: request.group_id.clone(),
        member_id: request.member_id.clone(),
        member_epoch: request.member_epoch,
        instance_id: request.instance_id.clone(),
        rack_id: request.rack_id.clone(),
        rebalance_timeout_ms: request.rebalance_timeout_ms,
        subscribed_topic_names: (request.member_epoch == JOIN_EPOCH).then(Vec::new),
        topic_partitions: owned,
        ..ConsumerGroupHeartbeatRequest::default()
    }
}

/// Returns the tasks that the member reports, as partitions. A list far longer than its assignment is ignored.
fn reported_tasks(
    request: &Request,
    topology: &Topology,
    current: &CurrentAssignment,
) -> Option<Vec<OwnedPartitions>> {
    let lists =
        [(Role::Active, request.active_tasks.as_ref()?), (Role::Standby, request.standby_tasks.as_ref()?)];
    let max_len = current.assigned.len() + current.revoking.len() + limits::EXTRA_OWNED_PARTITIONS_MAX;
    let all = || lists.into_iter().flat_map(|(role, list)| list.iter().map(move |ids| (role, ids)));
    if all().nth(max_len).is_some() || all().map(|(_, ids)| ids.partitions.len()).sum::<usize>() > max_len {
        return None;
    }
    let convert = |(role, ids): (Role, &TaskIds)| {
        let topic_id = role.of(find_subtopology(topology, &ids.subtopology_id)?);
        // A member that missed the promotion of a standby task still reports it, which must not fence it.
        let is_relevant =
            |index: &i32| role == Role::Active || current.assignment_epoch((topic_id, *index)).is_some();
        Some(OwnedPartitions {
            topic_id,
            partitions: ids.partitions.iter().copied().filter(is_relevant).collect(),
        })
    };
    Some(all().filter_map(convert).collect())
}

/// Merges a heartbeat into the member's metadata. Null fields are unchanged, except in a join.
fn updated_metadata(request: &Request, before: Option<&Arc<StreamsMember>>) -> Arc<StreamsMember> {
    let mut member = match (&request.topology, before) {
        (None, Some(before)) => StreamsMember::clone(before),
        (topology, _) => StreamsMember {
            topology_epoch: topology.as_ref().map_or(0, |topology| topology.epoch),
            ..Default::default()
        },
    };
    member.process_id = request.process_id.clone().unwrap_or(member.process_id);
    member.user_endpoint = request.user_endpoint.clone().or(member.user_endpoint);
    member.client_tags = request.client_tags.clone().unwrap_or(member.client_tags);
    before.filter(|before| ***before == member).cloned().unwrap_or_else(|| Arc::new(detached(&member)))
}
