//! Handlers for the group APIs.
//!
//! Each request is forwarded to the shard that owns the group's `__consumer_offsets` partition, where the
//! group coordinator handles it.

pub mod consumers;
pub mod find_coordinator;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;
pub mod share_groups;
pub mod share_offsets;
pub mod streams;

use std::collections::VecDeque;
use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_controller::command::Mode;
use broker_controller::commands::delete_share_settings::DeleteShareSettings;
use broker_coordinator::group::consumer;
use broker_coordinator::runtime::{GroupRuntime, Token};
use broker_coordinator::{
    Caller, GroupCoordinator, GroupState, Now, Outputs, Reply, join_error_response, partition_for,
};
use broker_metadata::image::Owner;
use broker_metadata::view::{Access, Resource};
use broker_server::join::join_all;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::YieldBudget;
use wire::kafka::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use wire::kafka::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use wire::kafka::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember};
use wire::kafka::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use wire::kafka::list_groups::{ListGroupsRequest, ListGroupsResponse};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use wire::kafka::{ErrorCode, Message, Str};

use super::records::fan_out;
use super::response::{Response, respond, respond_yielding};
use super::{Context, IncomingRequest, RequestError, yielding};
use crate::handlers::brokers::AsBroker as _;
use crate::limits;

/// Returns the owning shard and the index of the `__consumer_offsets` partition that stores a group.
pub fn locate_group(context: &Context, group: &str) -> Result<(ShardId, i32), ErrorCode> {
    let image = context.shard.image();
    let topic = image.offsets_topic().ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let index = partition_for(group, topic.partitions.len() as u32) as i32;
    let partition = topic.partition(index).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    match image.owner_of(partition) {
        Owner::Shard(shard) if !context.may_be_replaced(partition) => Ok((shard, index)),
        Owner::Shard(_) | Owner::Node(_) => Err(ErrorCode::NotCoordinator),
        Owner::Leaderless => Err(ErrorCode::CoordinatorNotAvailable),
    }
}

/// Runs `work` with the group's runtime, on the shard that owns it.
pub async fn with_runtime<T, F, Fut>(context: &Rc<Context>, group: &str, work: F) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<GroupRuntime>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    on_coordinator_shard(context, group, move |_, runtime| work(runtime)).await
}

/// Like [`with_runtime`], but also passes the owning shard's context.
pub async fn on_coordinator_shard<T, F, Fut>(
    context: &Rc<Context>,
    group: &str,
    work: F,
) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<Context>, Rc<GroupRuntime>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let (shard, index) = locate_group(context, group)?;
    if !context.can_serve(shard) {
        return Err(ErrorCode::NotCoordinator);
    }
    let response = context.on_shard(shard, move |owner| async move {
        let runtime = owner.groups.get(index).ok_or(ErrorCode::NotCoordinator)?;
        work(owner, runtime).await
    });
    // Abort if this node is partitioned: the write could not commit, and later requests on the connection
    // would be blocked.
    let partitioned = async {
        let Some(replica_manager) = &context.replica_manager else { return std::future::pending().await };
        loop {
            replica_manager.isolation_changed().await;
            if replica_manager.is_isolated() && locate_group(context, group).is_err() {
                return;
            }
        }
    };
    match select(std::pin::pin!(response), std::pin::pin!(partitioned)).await {
        Either::Left((Ok(response), _)) => response,
        _ => Err(ErrorCode::NotCoordinator),
    }
}

/// Returns the shard that coordinates a group, if it is on this node.
fn coordinator_shard(context: &Context, group: &Str) -> Option<ShardId> {
    locate_group(context, group).ok().map(|(shard, _)| shard)
}

/// Runs `query` for many groups or transactional IDs on their coordinator shards, and returns the results in
/// input order.
///
/// It makes one call per shard, because others wait for the caller's turn to end, and each call may queue
/// behind every client of that shard. `query` must not wait for anything but CPU time.
pub async fn query_coordinators<A, T, F, Fut>(
    context: &Rc<Context>,
    items: Vec<A>,
    shard_of: fn(&Context, &A) -> Option<ShardId>,
    query: F,
) -> Result<Vec<T>, RequestError>
where
    A: Send + 'static,
    T: Send + 'static,
    F: Fn(Rc<Context>, A) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let (mut by_shard, mut order) = (BTreeMap::<ShardId, Vec<A>>::new(), Vec::with_capacity(items.len()));
    yielding::for_each(items, |item| {
        let home = shard_of(context, &item);
        // Items that this broker does not coordinate get their error on the local shard.
        let shard = home.filter(|shard| context.can_serve(*shard)).unwrap_or(context.shard.index);
        by_shard.entry(shard).or_default().push(item);
        order.push(shard);
    })
    .await;
    let calls = by_shard.into_iter().map(|(shard, items)| {
        let query = query.clone();
        let work = move |owner: Rc<Context>| async move {
            let mut responses = Vec::with_capacity(items.len());
            for item in items {
                responses.push(query(owner.clone(), item).await);
                reactor::yield_if_needed().await;
            }
            responses
        };
        async move { context.on_shard(shard, work).await.map(|responses| (shard, responses.into_iter())) }
    });
    let responses: Result<BTreeMap<_, _>, _> = join_all(calls).await.into_iter().collect();
    let mut responses = responses.map_err(|_| RequestError::Stopping)?;
    Ok(yielding::collect(order.into_iter().filter_map(|shard| responses.get_mut(&shard)?.next())).await)
}

/// Runs an operation on the group's coordinator and waits for its reply.
pub async fn call_coordinator<F>(context: &Rc<Context>, group: &str, step: F) -> Result<Reply, ErrorCode>
where
    F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token> + Send + 'static,
{
    with_runtime(context, group, move |runtime| async move { runtime.call(step).await }).await
}

/// Like [`call_coordinator`], for a request that may wait for other members.
///
/// The request's memory is released once the coordinator has accepted it, and the wait ends if the client
/// disconnects.
async fn call_and_park<F>(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    group: &str,
    step: F,
) -> Result<Reply, ErrorCode>
where
    F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token> + Send + 'static,
{
    request.authorize_group(context, group, Access::Read)?;
    let (submitted, was_submitted) = oneshot::channel::<()>();
    let (_cancel, canceled) = oneshot::channel::<()>();
    let call = with_runtime(context, group, move |runtime| async move {
        let response = runtime.submit(step)?;
        drop(submitted);
        match select(response, canceled).await {
            Either::Left((response, _)) => response.map_err(|_| ErrorCode::NotCoordinator),
            Either::Right(_) => Err(ErrorCode::NotCoordinator),
        }
    });
    let mut call = pin!(call);
    if let Either::Left((result, _)) = select(call.as_mut(), was_submitted).await {
        return result;
    }
    // The coordinator has copied what it needs, so drop the last reference to the frame.
    request.header.client_id = None;
    request.park(context, 0);
    match select(call, pin!(request.peer.liveness.closed())).await {
        // The permission may have been revoked during the wait.
        Either::Left((result, _)) => request.authorize_group(context, group, Access::Read).and(result),
        Either::Right(_) => Err(ErrorCode::NotCoordinator),
    }
}

/// Returns the identity of the request's sender for the coordinator.
pub fn caller(context: &Context, request: &IncomingRequest) -> Caller {
    Caller {
        api_version: request.header.api_version,
        client_id: request.header.client_id.as_ref().map(Str::detached).unwrap_or_default(),
        client_host: Str::from(format!("/{}", request.session.address.ip())),
        client_key: request.client_key(context),
    }
}

/// Sends a response that contains `response_bytes` of group data.
///
/// A large response waits for its turn. Its memory is charged during the wait, because the group may drop its
/// own copy. If no memory is available, the `busy` response is sent instead, which makes clients rejoin.
async fn respond_to_member<M: Message>(
    context: &Context,
    request: &mut IncomingRequest,
    body: M,
    response_bytes: usize,
    busy: impl FnOnce(ErrorCode) -> M,
) -> Result<Response, RequestError> {
    if response_bytes <= limits::SMALL_RESPONSE_BYTES {
        return respond(request, &body);
    }
    let client_key = request.client_key(context);
    if !request.permit.park_or_overdraw(&context.shard.memory.parked, client_key, response_bytes) {
        return respond(request, &busy(ErrorCode::CoordinatorNotAvailable));
    }
    request.grow_for_large_response(context).await?;
    respond_yielding(request, body).await
}

/// Returns the memory taken by the member list in a leader's `JoinGroup` response.
fn member_list_bytes(response: &JoinGroupResponse) -> usize {
    let member_bytes = |member: &JoinGroupResponseMember| {
        let instance_len = member.group_instance_id.as_ref().map_or(0, |id| id.len());
        size_of_val(member) + member.member_id.len() + instance_len + member.metadata.len()
    };
    response.members.iter().map(member_bytes).sum()
}

/// Handles a `JoinGroup` request.
pub async fn join(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: JoinGroupRequest,
) -> Result<Response, RequestError> {
    let (caller, group) = (caller(context, request), body.group_id.detached());
    let member_id = body.member_id.detached();
    let step =
        move |groups: &mut GroupCoordinator<Token>, token, now| groups.join(&caller, &body, token, now);
    match call_and_park(context, request, &group, step).await {
        Ok(Reply::Join(response)) => {
            let (response_bytes, member_id) = (member_list_bytes(&response), response.member_id.clone());
            let version = request.header.api_version;
            let busy = |code| join_error_response(version, member_id, code);
            respond_to_member(context, request, response, response_bytes, busy).await
        }
        other => {
            let code = other.err().unwrap_or(ErrorCode::UnknownServerError);
            respond(request, &join_error_response(request.header.api_version, member_id, code))
        }
    }
}

/// Sorts the leader's assignments by member ID, keeping the last entry for each member.
///
/// The coordinator processes them in one step, which is fast if they are already sorted.
async fn sort_assignments(assignments: Vec<SyncGroupRequestAssignment>) -> Vec<SyncGroupRequestAssignment> {
    let mut sorted = BTreeMap::new();
    yielding::for_each(assignments, |entry| drop(sorted.insert(entry.member_id.clone(), entry))).await;
    yielding::collect(sorted.into_values()).await
}

/// Handles a `SyncGroup` request.
pub async fn sync(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: SyncGroupRequest,
) -> Result<Response, RequestError> {
    let (caller, group) = (caller(context, request), body.group_id.detached());
    if body.assignments.len() > 1 {
        body.assignments = Box::pin(sort_assignments(body.assignments)).await;
    }
    let step =
        move |groups: &mut GroupCoordinator<Token>, token, now| groups.sync(&caller, &body, token, now);
    match call_and_park(context, request, &group, step).await {
        Ok(Reply::Sync(response)) => {
            let response_bytes = response.assignment.len();
            let busy = |code: ErrorCode| SyncGroupResponse { error_code: code.code(), ..Default::default() };
            respond_to_member(context, request, response, response_bytes, busy).await
        }
        other => {
            respond(request, &SyncGroupResponse { error_code: error_code_of(other), ..Default::default() })
        }
    }
}

/// Handles a `Heartbeat` request.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: HeartbeatRequest,
) -> Result<Response, RequestError> {
    if let Err(code) = request.authorize_group(context, &body.group_id, Access::Read) {
        return respond(request, &HeartbeatResponse { error_code: code.code(), ..Default::default() });
    }
    let group = body.group_id.clone();
    let call = with_runtime(context, &group, move |runtime| async move {
        runtime.with_coordinator(|groups, now| groups.heartbeat(&body, now))
    });
    match call.await {
        Ok(response) => respond(request, &response),
        // Like Kafka, report success while the group is loading, so that the member stays in it.
        Err(ErrorCode::CoordinatorLoadInProgress) => respond(request, &HeartbeatResponse::default()),
        Err(code) => respond(request, &HeartbeatResponse { error_code: code.code(), ..Default::default() }),
    }
}

/// Handles a `LeaveGroup` request.
pub async fn leave(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: LeaveGroupRequest,
) -> Result<Response, RequestError> {
    if let Err(code) = request.authorize_group(context, &body.group_id, Access::Read) {
        yielding::for_each(body.members, drop).await;
        return respond(request, &LeaveGroupResponse { error_code: code.code(), ..Default::default() });
    }
    // A consumer group responds only once the change is durable, and the client's own load can delay that.
    let is_parked = request.park(context, request.frame_bytes + 2 * request.body.heap_bytes());
    let timeout = if is_parked {
        context.shard.disk_timeout(limits::OFFSET_COMMIT_TIMEOUT)
    } else {
        limits::PARK_FAILED_READ_TIMEOUT
    };
    let mut members = VecDeque::from(std::mem::take(&mut body.members));
    let mut results = Vec::with_capacity(members.len());
    loop {
        let part = LeaveGroupRequest {
            members: members.iter().take(limits::MEMBERS_PER_YIELD).cloned().collect(),
            ..body.clone()
        };
        let caller = caller(context, request);
        let step =
            move |groups: &mut GroupCoordinator<Token>, token, now| groups.leave(&caller, &part, token, now);
        let call = reactor::timeout(timeout, call_coordinator(context, &body.group_id, step)).await;
        let mut response = match call.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)) {
            Ok(Reply::Leave(response)) => response,
            other => LeaveGroupResponse { error_code: error_code_of(other), ..Default::default() },
        };
        let processed = response.members.len().min(members.len());
        for (result, identity) in response
            .members
            .iter_mut()
            .zip(members.drain(..processed))
            .filter(|(result, _)| result.member_id.is_empty())
        {
            (result.member_id, result.group_instance_id) = (identity.member_id, identity.group_instance_id);
        }
        results.append(&mut response.members);
        if members.is_empty() || processed == 0 || response.error_code != 0 {
            return respond_yielding(request, LeaveGroupResponse { members: results, ..response }).await;
        }
    }
}

/// Returns the error code for a failed call or an unexpected reply.
pub fn error_code_of(reply: Result<Reply, ErrorCode>) -> i16 {
    match reply {
        Err(code) => code.code(),
        Ok(_) => ErrorCode::UnknownServerError.code(),
    }
}

/// Removes duplicate group IDs, keeping the first occurrence of each.
async fn dedup_ids(names: Vec<Str>) -> Vec<Str> {
    let (mut seen, mut unique) = (HashSet::with_capacity(names.len()), Vec::new());
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for name in names {
        if seen.insert(name.clone()) {
            unique.push(name);
        }
        budget.step().await;
    }
    yielding::for_each(seen, drop).await;
    unique
}

/// Splits `items` into those whose group the client may describe and those that are denied.
pub async fn split_by_describe_permission<A>(
    context: &Context,
    request: &IncomingRequest,
    items: Vec<A>,
    group: fn(&A) -> &str,
) -> (Vec<A>, Vec<A>) {
    let (mut allowed, mut denied) = (Vec::with_capacity(items.len()), Vec::new());
    yielding::for_each(items, |item| {
        match request.authorize_group(context, group(&item), Access::Describe) {
            Ok(()) => allowed.push(item),
            Err(_) => denied.push(item),
        }
    })
    .await;
    (allowed, denied)
}

/// Handles a `DescribeGroups` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeGroupsRequest,
) -> Result<Response, RequestError> {
    let version = request.header.api_version;
    let describe = move |context: Rc<Context>, group: Str| async move {
        let id = group.clone();
        let call = with_runtime(&context, &id, move |runtime| async move {
            runtime.with_coordinator(|groups, _| groups.describe(version, &group))
        });
        call.await.unwrap_or_else(|code| DescribedGroup {
            error_code: code.code(),
            group_id: id,
            ..Default::default()
        })
    };
    let (allowed, denied) =
        split_by_describe_permission(context, request, dedup_ids(body.groups).await, Str::as_str).await;
    let mut groups = query_coordinators(context, allowed, coordinator_shard, describe).await?;
    yielding::for_each(&mut groups, |group| {
        if body.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations = context.shard.with_view(&request.session, |view| {
                view.authorized_operations(Resource::Group, &group.group_id)
            });
        }
    })
    .await;
    let error_code = ErrorCode::GroupAuthorizationFailed.code();
    yielding::for_each(denied, |group_id| {
        groups.push(DescribedGroup { error_code, group_id, ..Default::default() });
    })
    .await;
    respond_yielding(request, DescribeGroupsResponse { groups, ..Default::default() }).await
}

/// Handles a `ListGroups` request by collecting the groups of every shard that belongs to this broker.
pub async fn list(
    context: &Rc<Context>,
    request: &IncomingRequest,
    mut body: ListGroupsRequest,
) -> Result<Response, RequestError> {
    body.states_filter = normalize_state_filter(body.states_filter).await;
    body.types_filter.truncate(limits::GROUP_TYPE_FILTERS_MAX);
    let lists = context.shards_of_broker().map(|shard| {
        let body = body.clone();
        context.on_shard(shard, move |owner| async move {
            let mut listed = Vec::new();
            for runtime in owner.groups.all() {
                listed.extend(runtime.with_coordinator(|groups, _| groups.list(&body))?);
                reactor::yield_if_needed().await;
            }
            Ok::<_, ErrorCode>(listed)
        })
    });
    let mut response = ListGroupsResponse::default();
    for listed in join_all(lists).await {
        match listed.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)) {
            Ok(groups) => response.groups.extend(groups),
            Err(code) => response.error_code = code.code(),
        }
    }
    if context
        .shard
        .with_view(&request.session, |view| view.unaudited().authorize_cluster(Access::Describe))
        .is_err()
    {
        let image = context.shard.image();
        let view = image.view_for(&request.session).unaudited();
        yielding::for_each(std::mem::take(&mut response.groups), |group| {
            response
                .groups
                .extend(view.authorize_group(&group.group_id, Access::Describe).is_ok().then_some(group));
        })
        .await;
    }
    respond_yielding(request, response).await
}

/// Reduces a state filter to its distinct, valid state names, because it is evaluated for every group.
///
/// A filter without any valid name matches no group.
async fn normalize_state_filter(filter: Vec<Str>) -> Vec<Str> {
    let mut known = Vec::new();
    for wanted in &filter {
        let state = GroupState::ALL
            .iter()
            .map(|state| state.name())
            .chain(consumer::CONSUMER_GROUP_STATES)
            .chain([consumer::streams::NOT_READY])
            .find(|name| wanted.trim().eq_ignore_ascii_case(name));
        if let Some(name) = state.filter(|name| !known.contains(&Str::from(*name))) {
            known.push(Str::from(name));
        }
        reactor::yield_if_needed().await;
    }
    if known.is_empty() && !filter.is_empty() {
        known.push(Str::from_static("none"));
    }
    known
}

/// Audits that a request was rejected because the backlog of a group is protected.
fn audit_protected(request: &IncomingRequest, group: &str) {
    broker_metadata::access::audit::protected(&request.session, Resource::Group, group);
}

/// Handles a `DeleteGroups` request.
pub async fn delete(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: DeleteGroupsRequest,
) -> Result<Response, RequestError> {
    if request.is_large() {
        yielding::for_each(&mut body.groups_names, |name| *name = name.detached()).await;
    }
    let groups = dedup_ids(body.groups_names).await;
    let parked = &request.park_for_disk(context, groups.len());
    let request = &*request;
    let delete = |group: Str| async move {
        if let Err(code) = request.authorize_group(context, &group, Access::Delete) {
            return DeletableGroupResult { group_id: group, error_code: code.code() };
        }
        let (caller, id) = (caller(context, request), group.clone());
        let delete = move |runtime: Rc<GroupRuntime>| async move { runtime.delete_group(&caller, id).await };
        // Clients retry on this error.
        let busy = Err(ErrorCode::CoordinatorLoadInProgress);
        let reply = if parked.is_expired() { busy } else { with_runtime(context, &group, delete).await };
        let mut error_code = match reply {
            Ok(Reply::DeleteGroups(results)) => results.first().map_or(0, |result| result.error_code),
            // The offsets topic does not exist yet, so neither does the group.
            Err(ErrorCode::CoordinatorNotAvailable) if no_offsets_topic(context) => {
                ErrorCode::GroupIdNotFound.code()
            }
            other => error_code_of(other),
        };
        if error_code == ErrorCode::PolicyViolation.code() {
            audit_protected(request, &group);
        }
        // The settings go last, so that a group never runs without them. A retry then finds only the settings.
        if (error_code == 0 || error_code == ErrorCode::GroupIdNotFound.code())
            && let Some(command) =
                context.shard.with_image(|image| DeleteShareSettings::if_needed(image, &group))
        {
            let outcomes = Box::pin(request.control(context).propose(vec![command], Mode::Apply)).await;
            let is_done = outcomes.is_ok_and(|outcomes| outcomes.iter().all(Result::is_ok));
            error_code = if is_done { 0 } else { ErrorCode::CoordinatorNotAvailable.code() };
        }
        if error_code == 0 {
            context.shard.with_view(&request.session, |view| {
                view.audit_deletion("deleted", Resource::Group, &group);
            });
        }
        DeletableGroupResult { group_id: group, error_code }
    };
    let results = fan_out::map(context, request, groups, delete).await;
    respond_yielding(request, DeleteGroupsResponse { results, ..Default::default() }).await
}

fn no_offsets_topic(context: &Context) -> bool {
    context.shard.image().offsets_topic().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_list_bytes_counts_ids_and_metadata() {
        let member = JoinGroupResponseMember {
            member_id: "m".repeat(1_000).into(),
            group_instance_id: Some("i".repeat(10_000).into()),
            metadata: vec![7; 100].into(),
        };
        let response = JoinGroupResponse { members: vec![member; 10], ..Default::default() };
        assert_eq!(member_list_bytes(&response), 111_000 + 10 * size_of::<JoinGroupResponseMember>());
    }
}
