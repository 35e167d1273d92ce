//! Groups: each request goes to the shard that owns the group's partition of
//! `__consumer_offsets`, and is decided there by the group's coordinator.

pub mod consumers;
pub mod find_coordinator;
pub mod lag;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;

use std::collections::VecDeque;
use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::rc::Rc;

use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use reactor::Pace;
use wire::kafka::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use wire::kafka::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use wire::kafka::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember};
use wire::kafka::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use wire::kafka::list_groups::{ListGroupsRequest, ListGroupsResponse};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use wire::kafka::{ErrorCode, Message, Str};

use super::records::fan_out;
use super::response::{Response, answer, answer_long, answer_paced};
use super::{Context, Incoming, Refusal, paced};
use crate::coordinator::group::consumer;
use crate::coordinator::host::{GroupHost, Token};
use crate::coordinator::{
    Caller, GroupCoordinator, GroupState, Now, Outputs, Reply, join_refusal, partition_of,
};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::image::Owner;
use crate::metadata::view::{Access, Resource};

/// Which partition of `__consumer_offsets` keeps a group, and its owner.
pub fn home(context: &Context, group: &str) -> Result<(ShardId, i32), ErrorCode> {
    let image = context.shard.image();
    let topic = image.offsets_topic().ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let index = partition_of(group, topic.partitions.len() as u32) as i32;
    let partition = topic.partition(index).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    match image.owner_of(partition) {
        Owner::Shard(shard) if !context.may_be_replaced(partition) => Ok((shard, index)),
        Owner::Shard(_) | Owner::Node(_) => Err(ErrorCode::NotCoordinator),
        Owner::Nobody => Err(ErrorCode::CoordinatorNotAvailable),
    }
}

/// Runs `work` with the host of the group's partition, on its owner.
pub async fn with_host<T, F, Fut>(context: &Rc<Context>, group: &str, work: F) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<GroupHost>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    at_home(context, group, move |_, host| work(host)).await
}

/// The same with the owner.
pub async fn at_home<T, F, Fut>(context: &Rc<Context>, group: &str, work: F) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<Context>, Rc<GroupHost>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let (shard, index) = home(context, group)?;
    if !context.answers_for(shard) {
        return Err(ErrorCode::NotCoordinator);
    }
    let answer = context.on_shard(shard, move |owner| async move {
        let host = owner.groups.get(index).ok_or(ErrorCode::NotCoordinator)?;
        work(owner, host).await
    });
    // What it has written would not be committed for as long as that lasts, and all behind it on the connection would wait.
    let cut_off = async {
        let Some(streams) = &context.streams else { return std::future::pending().await };
        loop {
            streams.cut_off_changes().await;
            if streams.is_cut_off() && home(context, group).is_err() {
                return;
            }
        }
    };
    match select(std::pin::pin!(answer), std::pin::pin!(cut_off)).await {
        Either::Left((Ok(answer), _)) => answer,
        _ => Err(ErrorCode::NotCoordinator),
    }
}

/// That of a group's home, if it is on this node.
fn shard_of(context: &Context, group: &Str) -> Option<ShardId> {
    home(context, group).ok().map(|(shard, _)| shard)
}

/// Asks about many groups or transactions, each on the shard of its home, by one call for each shard. For those who have a turn that others wait for: each
/// call may have to wait for a poll of every client there. The answers are in their order; `ask` waits for nothing but the core.
pub async fn at_homes<A, T, F, Fut>(
    context: &Rc<Context>,
    asked: Vec<A>,
    shard_of: fn(&Context, &A) -> Option<ShardId>,
    ask: F,
) -> Result<Vec<T>, Refusal>
where
    A: Send + 'static,
    T: Send + 'static,
    F: Fn(Rc<Context>, A) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let (mut by_shard, mut order) = (BTreeMap::<ShardId, Vec<A>>::new(), Vec::with_capacity(asked.len()));
    paced::each(asked, |one| {
        let home = shard_of(context, &one);
        // Whoever is not served by this broker is told so here.
        let shard = home.filter(|shard| context.answers_for(*shard)).unwrap_or(context.shard.index);
        by_shard.entry(shard).or_default().push(one);
        order.push(shard);
    })
    .await;
    let calls = by_shard.into_iter().map(|(shard, asked)| {
        let ask = ask.clone();
        let work = move |owner: Rc<Context>| async move {
            let mut answers = Vec::with_capacity(asked.len());
            for one in asked {
                answers.push(ask(owner.clone(), one).await);
                reactor::give_way().await;
            }
            answers
        };
        async move { context.on_shard(shard, work).await.map(|answers| (shard, answers.into_iter())) }
    });
    let answers: Result<BTreeMap<_, _>, _> = join_all(calls).await.into_iter().collect();
    let mut answers = answers.map_err(|_| Refusal::Stopping)?;
    Ok(paced::collect(order.into_iter().filter_map(|shard| answers.get_mut(&shard)?.next())).await)
}

/// Runs a step of the group's coordinator, wherever that is, and waits for its answer.
pub async fn ask<F>(context: &Rc<Context>, group: &str, step: F) -> Result<Reply, ErrorCode>
where
    F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token> + Send + 'static,
{
    with_host(context, group, move |host| async move { host.ask(step).await }).await
}

/// As [`ask`], for a request that may wait for other members: once the coordinator has it, nothing of it is kept here, and when
/// its client leaves it is not waited for any more.
async fn ask_and_wait<F>(
    context: &Rc<Context>,
    request: &mut Incoming,
    group: &str,
    step: F,
) -> Result<Reply, ErrorCode>
where
    F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token> + Send + 'static,
{
    request.may_group(context, group, Access::Read)?;
    let (begun, has_begun) = oneshot::channel::<()>();
    let (_wanted, unwanted) = oneshot::channel::<()>();
    let asked = with_host(context, group, move |host| async move {
        let answer = host.begin(step)?;
        drop(begun);
        match select(answer, unwanted).await {
            Either::Left((answer, _)) => answer.map_err(|_| ErrorCode::NotCoordinator),
            Either::Right(_) => Err(ErrorCode::NotCoordinator),
        }
    });
    let mut asked = pin!(asked);
    if let Either::Left((answered, _)) = select(asked.as_mut(), has_begun).await {
        return answered;
    }
    // The coordinator has what it needs of it.
    request.header.client_id = None;
    let _held = request.park(context, limits::PARKED_LITTLE_BYTES);
    match select(asked, pin!(request.peer.presence.left())).await {
        // Its right may have gone meanwhile.
        Either::Left((answered, _)) => request.may_group(context, group, Access::Read).and(answered),
        Either::Right(_) => Err(ErrorCode::NotCoordinator),
    }
}

/// Who asks, for the coordinator's member lists.
pub fn caller(context: &Context, request: &Incoming) -> Caller {
    Caller {
        api_version: request.header.api_version,
        client_id: request.header.client_id.as_ref().map(Str::detached).unwrap_or_default(),
        client_host: Str::from(format!("/{}", request.session.address.ip())),
        origin: request.origin(context),
    }
}

/// Answers with so many bytes of what other members have said. Who asks for much of it again and again waits for its turn. Meanwhile the
/// group may have forgotten all that, so it is charged; without room the answer is `busy`, upon which clients join again.
async fn answer_member<M: Message>(
    context: &Context,
    request: &Incoming,
    (body, answer_bytes): (M, usize),
    busy: impl FnOnce(ErrorCode) -> M,
) -> Result<Response, Refusal> {
    if answer_bytes <= limits::ANSWER_SHORT_BYTES {
        return answer(request, &body);
    }
    let (shard, origin) = (&context.shard, request.origin(context));
    let held = shard.memory.parked.hold(origin, answer_bytes);
    let beyond = if held.is_none() { shard.long_answers.beyond(origin) } else { None };
    if held.is_none() && beyond.is_none() {
        return answer(request, &busy(ErrorCode::CoordinatorNotAvailable));
    }
    let _long = request.long_turn(context, answer_bytes / limits::ANSWER_MEMBER_BYTES).await?;
    drop((held, beyond));
    answer_long(context, request, body).await
}

/// Bytes of what a leader is told of all members, in memory.
fn answer_bytes(response: &JoinGroupResponse) -> usize {
    let of = |member: &JoinGroupResponseMember| {
        let instance_len = member.group_instance_id.as_ref().map_or(0, |id| id.len());
        size_of_val(member) + member.member_id.len() + instance_len + member.metadata.len()
    };
    response.members.iter().map(of).sum()
}

/// Answers a `JoinGroup` request.
pub async fn join(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: JoinGroupRequest,
) -> Result<Response, Refusal> {
    let (caller, group) = (caller(context, request), body.group_id.detached());
    let member_id = body.member_id.detached();
    let step =
        move |groups: &mut GroupCoordinator<Token>, token, now| groups.join(&caller, &body, token, now);
    match ask_and_wait(context, request, &group, step).await {
        Ok(Reply::Join(response)) => {
            let (told, member_id) = (answer_bytes(&response), response.member_id.clone());
            let busy = |code| join_refusal(request.header.api_version, member_id, code);
            answer_member(context, request, (response, told), busy).await
        }
        other => {
            let code = other.err().unwrap_or(ErrorCode::UnknownServerError);
            answer(request, &join_refusal(request.header.api_version, member_id, code))
        }
    }
}

/// What a leader assigns, in the order of members: the coordinator takes all of it in one go, which is short when it need not sort. Of
/// several for one member the last counts.
async fn in_order(assignments: Vec<SyncGroupRequestAssignment>) -> Vec<SyncGroupRequestAssignment> {
    let mut sorted = BTreeMap::new();
    paced::each(assignments, |theirs| drop(sorted.insert(theirs.member_id.clone(), theirs))).await;
    paced::collect(sorted.into_values()).await
}

/// Answers a `SyncGroup` request.
pub async fn sync(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: SyncGroupRequest,
) -> Result<Response, Refusal> {
    let (caller, group) = (caller(context, request), body.group_id.detached());
    if body.assignments.len() > 1 {
        body.assignments = Box::pin(in_order(body.assignments)).await;
    }
    let step =
        move |groups: &mut GroupCoordinator<Token>, token, now| groups.sync(&caller, &body, token, now);
    match ask_and_wait(context, request, &group, step).await {
        Ok(Reply::Sync(response)) => {
            let told = response.assignment.len();
            let busy = |code: ErrorCode| SyncGroupResponse { error_code: code.code(), ..Default::default() };
            answer_member(context, request, (response, told), busy).await
        }
        other => answer(request, &SyncGroupResponse { error_code: code_of(other), ..Default::default() }),
    }
}

/// Answers a `Heartbeat` request.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &Incoming,
    body: HeartbeatRequest,
) -> Result<Response, Refusal> {
    if let Err(code) = request.may_group(context, &body.group_id, Access::Read) {
        return answer(request, &HeartbeatResponse { error_code: code.code(), ..Default::default() });
    }
    let group = body.group_id.clone();
    let beat = with_host(context, &group, move |host| async move {
        host.look(|groups, now| groups.heartbeat(&body, now))
    });
    match beat.await {
        Ok(response) => answer(request, &response),
        // While the group's log is read nothing is known against the member, and Kafka says so.
        Err(ErrorCode::CoordinatorLoadInProgress) => answer(request, &HeartbeatResponse::default()),
        Err(code) => answer(request, &HeartbeatResponse { error_code: code.code(), ..Default::default() }),
    }
}

/// Answers a `LeaveGroup` request.
pub async fn leave(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: LeaveGroupRequest,
) -> Result<Response, Refusal> {
    if let Err(code) = request.may_group(context, &body.group_id, Access::Read) {
        paced::each(body.members, drop).await;
        return answer(request, &LeaveGroupResponse { error_code: code.code(), ..Default::default() });
    }
    // A consumer group answers when that is durable, and its own client may make that take long.
    let parked = request.park(context, request.frame_bytes + 2 * request.body.heap_bytes());
    let patience = if parked.is_some() { limits::COMMIT_WAITS_MAX } else { limits::NOT_PARKED_READ_MAX };
    let mut members = VecDeque::from(std::mem::take(&mut body.members));
    let mut all = Vec::with_capacity(members.len());
    loop {
        let part = LeaveGroupRequest {
            members: members.iter().take(limits::MEMBERS_STEP).cloned().collect(),
            ..body.clone()
        };
        let caller = caller(context, request);
        let step =
            move |groups: &mut GroupCoordinator<Token>, token, now| groups.leave(&caller, &part, token, now);
        let asked = reactor::timeout(patience, ask(context, &body.group_id, step)).await;
        let mut response = match asked.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)) {
            Ok(Reply::Leave(response)) => response,
            other => LeaveGroupResponse { error_code: code_of(other), ..Default::default() },
        };
        let answered = response.members.len().min(members.len());
        for (told, asked) in response
            .members
            .iter_mut()
            .zip(members.drain(..answered))
            .filter(|(told, _)| told.member_id.is_empty())
        {
            (told.member_id, told.group_instance_id) = (asked.member_id, asked.group_instance_id);
        }
        all.append(&mut response.members);
        if members.is_empty() || answered == 0 || response.error_code != 0 {
            return answer_paced(request, LeaveGroupResponse { members: all, ..response }).await;
        }
    }
}

/// The code of a reply that is none of the expected ones.
pub fn code_of(reply: Result<Reply, ErrorCode>) -> i16 {
    match reply {
        Err(code) => code.code(),
        Ok(_) => ErrorCode::UnknownServerError.code(),
    }
}

/// A group is answered once, however often it is named.
async fn each_once(names: Vec<Str>) -> Vec<Str> {
    let (mut seen, mut once) = (HashSet::with_capacity(names.len()), Vec::new());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for name in names {
        if seen.insert(name.clone()) {
            once.push(name);
        }
        pace.step().await;
    }
    paced::each(seen, drop).await;
    once
}

/// What is asked of groups that the client may describe, and what of others.
pub async fn describable<A>(
    context: &Context,
    request: &Incoming,
    asked: Vec<A>,
    group: fn(&A) -> &str,
) -> (Vec<A>, Vec<A>) {
    let (mut allowed, mut denied) = (Vec::with_capacity(asked.len()), Vec::new());
    paced::each(asked, |one| match request.may_group(context, group(&one), Access::Describe) {
        Ok(()) => allowed.push(one),
        Err(_) => denied.push(one),
    })
    .await;
    (allowed, denied)
}

/// Answers a `DescribeGroups` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeGroupsRequest,
) -> Result<Response, Refusal> {
    let version = request.header.api_version;
    let _long = request.long_turn(context, body.groups.len()).await?;
    let describe = move |context: Rc<Context>, group: Str| async move {
        let id = group.clone();
        let asked = with_host(&context, &id, move |host| async move {
            host.look(|groups, _| groups.describe(version, &group))
        });
        asked.await.unwrap_or_else(|code| DescribedGroup {
            error_code: code.code(),
            group_id: id,
            ..Default::default()
        })
    };
    let (allowed, denied) = describable(context, request, each_once(body.groups).await, Str::as_str).await;
    let mut groups = at_homes(context, allowed, shard_of, describe).await?;
    paced::each(&mut groups, |group| {
        if body.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations = context
                .shard
                .with_view(&request.session, |view| view.operations(Resource::Group, &group.group_id));
        }
    })
    .await;
    let error_code = ErrorCode::GroupAuthorizationFailed.code();
    paced::each(denied, |group_id| {
        groups.push(DescribedGroup { error_code, group_id, ..Default::default() });
    })
    .await;
    answer_long(context, request, DescribeGroupsResponse { groups, ..Default::default() }).await
}

/// Answers a `ListGroups` request: every shard lists what it hosts, if it is not a broker of its own.
pub async fn list(
    context: &Rc<Context>,
    request: &Incoming,
    mut body: ListGroupsRequest,
) -> Result<Response, Refusal> {
    // As many as fit into the memory for groups. Shards have about as many each.
    let groups = context.groups.group_count() * context.shards_of_broker().count();
    let _long = request.long_turn(context, groups.min(limits::ANSWER_THINGS_MIDDLE)).await?;
    body.states_filter = known_states(body.states_filter).await;
    body.types_filter.truncate(limits::GROUP_TYPES_ASKED_MAX);
    let lists = context.shards_of_broker().map(|shard| {
        let body = body.clone();
        context.on_shard(shard, move |owner| async move {
            let mut listed = Vec::new();
            for host in owner.groups.all() {
                listed.extend(host.look(|groups, _| groups.list(&body))?);
                reactor::give_way().await;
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
    if context.shard.with_view(&request.session, |view| view.quietly().may_cluster(Access::Describe)).is_err()
    {
        let image = context.shard.image();
        let view = image.seen_by(&request.session).quietly();
        paced::each(std::mem::take(&mut response.groups), |group| {
            response
                .groups
                .extend(view.may_group(&group.group_id, Access::Describe).is_ok().then_some(group));
        })
        .await;
    }
    answer_long(context, request, response).await
}

/// A filter of states as the names in it that mean something, each once: it is looked at for each group. One in which none does lets
/// none through.
async fn known_states(filter: Vec<Str>) -> Vec<Str> {
    let mut known = Vec::new();
    for wanted in &filter {
        let state = GroupState::ALL
            .iter()
            .map(|state| state.name())
            .chain(consumer::STATES)
            .find(|name| wanted.trim().eq_ignore_ascii_case(name));
        if let Some(name) = state.filter(|name| !known.contains(&Str::from(*name))) {
            known.push(Str::from(name));
        }
        reactor::give_way().await;
    }
    if known.is_empty() && !filter.is_empty() {
        known.push(Str::from_static("none"));
    }
    known
}

/// Answers a `DeleteGroups` request.
pub async fn delete(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: DeleteGroupsRequest,
) -> Result<Response, Refusal> {
    if request.is_large() {
        paced::each(&mut body.groups_names, |name| *name = name.detached()).await;
    }
    let groups = each_once(body.groups_names).await;
    let parked = &request.park_for_disk(context, groups.len());
    let request = &*request;
    let delete = |group: Str| async move {
        if let Err(code) = request.may_group(context, &group, Access::Delete) {
            return vec![DeletableGroupResult { group_id: group, error_code: code.code() }];
        }
        let (caller, names) = (caller(context, request), vec![group.clone()]);
        let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
            groups.delete_groups(&caller, &names, token, now)
        };
        // Upon this one clients ask again.
        let busy = Err(ErrorCode::CoordinatorLoadInProgress);
        match if parked.is_over() { busy } else { ask(context, &group, step).await } {
            Ok(Reply::DeleteGroups(results)) => {
                if results.iter().all(|result| result.error_code == 0) {
                    context.shard.with_view(&request.session, |view| {
                        view.note_deletion("deleted", (Resource::Group, &group));
                    });
                }
                results
            }
            // Nobody has committed yet, so there is no such group.
            Err(ErrorCode::CoordinatorNotAvailable) if no_offsets_topic(context) => {
                vec![DeletableGroupResult { group_id: group, error_code: ErrorCode::GroupIdNotFound.code() }]
            }
            other => vec![DeletableGroupResult { group_id: group, error_code: code_of(other) }],
        }
    };
    let deleted = fan_out::each(context, request, groups, delete).await;
    let results = paced::collect(deleted.into_iter().flatten()).await;
    answer_paced(request, DeleteGroupsResponse { results, ..Default::default() }).await
}

fn no_offsets_topic(context: &Context) -> bool {
    context.shard.image().offsets_topic().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_leader_is_told_is_as_long_as_its_answer() {
        let member = JoinGroupResponseMember {
            member_id: "m".repeat(1_000).into(),
            group_instance_id: Some("i".repeat(10_000).into()),
            metadata: vec![7; 100].into(),
        };
        let response = JoinGroupResponse { members: vec![member; 10], ..Default::default() };
        assert_eq!(answer_bytes(&response), 111_000 + 10 * size_of::<JoinGroupResponseMember>());
    }
}
