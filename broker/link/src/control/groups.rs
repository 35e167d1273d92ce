//! Reads the committed offsets of the source's groups, and commits them in this cluster.
//!
//! A copied offset is stored with [`MIRRORED_LEADER_EPOCH`]. A group that has members here, or any other offset on the
//! mirrors, is *used locally*, and the link leaves it alone. [`share_groups`] has the rules for share groups.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_controller::command::{CommandError, Mode};
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_coordinator::{
    Caller, MIRRORED_LEADER_EPOCH, PERMANENT, ROCKETMQ_PROTOCOL_TYPE, Reply, partition_for,
};
use broker_metadata::topic_name::OFFSETS_TOPIC;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::operations;
use reactor::resource::ClientKey;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::describe_groups::DescribeGroupsRequest;
use wire::kafka::describe_share_group_offsets::DescribeShareGroupOffsetsRequest;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::OffsetFetchRequest;
use wire::kafka::{ErrorCode, Str, Uuid};

use super::share_groups::{self, Positions, UNKNOWN_OFFSET};
use crate::changes::find;
use crate::error::{LinkError, check};
use crate::limits::{
    GROUPS_IN_FLIGHT, ITEMS_PER_REQUEST, OFFSET_METADATA_BYTES_MAX, OFFSET_REFRESH_MS, OFFSETS_MAX,
    RESPONSE_TIMEOUT,
};
use crate::selector::Selection;
use crate::source::{Source, no_leader};

broker_operations::operations! {
    "link/commit": Commit => Option<bool>;
}

/// Commits copied offsets on the group's coordinator. If the group is used locally, it commits nothing and
/// returns whether the group is behind those offsets.
#[derive(Serialize, Deserialize)]
pub(crate) struct Commit {
    link: String,
    group: String,
    is_share_group: bool,
    is_permanent: bool,
    /// The group's partition of `__consumer_offsets`.
    partition: i32,
    /// The offsets by source topic.
    offsets: Vec<(String, Positions)>,
}

/// The groups of the source, by ID.
pub(super) type Groups = BTreeMap<Str, Group>;

/// A group of the source.
#[derive(Clone, Default)]
pub(super) struct Group {
    pub(super) has_members: bool,
    pub(super) is_share_group: bool,
    /// Whether the offsets never expire.
    pub(super) is_permanent: bool,
    /// The committed offsets, or the start offsets of a share group, by source topic.
    pub(super) offsets: BTreeMap<Str, Positions>,
}

/// The result of copying a group's offsets.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Synced,
    UsedLocally {
        /// Whether some offset here is missing, or lower than in the source.
        is_behind: bool,
    },
    Failed(String),
}

/// Reads the offsets of the link's groups. With `require_stable`, a group whose offsets are part of an open
/// transaction counts as having members.
pub(super) async fn read(
    source: &mut Source,
    selection: &Selection,
    require_stable: bool,
) -> Result<Groups, LinkError> {
    let Selection { groups: selected, topics } = selection;
    // No broker would list the groups of a partition without a leader.
    let internal = source.metadata(Some(vec![OFFSETS_TOPIC.into()])).await?;
    if let Some(offline) =
        internal.values().flat_map(|topic| &topic.partitions).find(|partition| partition.leader_id < 0)
    {
        return Err(no_leader(&(OFFSETS_TOPIC.into(), offline.partition_index)));
    }
    let (mut groups, mut count, mut metadata_bytes) = (Groups::new(), 0, 0);
    for address in source.brokers.clone().addresses() {
        let mut connection = source.acquire(address).await?;
        let mut listed = connection.call(&ListGroupsRequest::default(), 0, 5).await?;
        check(listed.error_code, || "list the groups".to_owned())?;
        listed.groups.retain(|group| selected.matches(&group.group_id));
        let shared: Vec<_> = listed.groups.extract_if(.., |group| group.protocol_type == "share").collect();
        let can_read_shared = connection.version::<DescribeShareGroupOffsetsRequest>(0, 1).is_ok();
        for entry in shared.iter().filter(|_| can_read_shared) {
            let offsets = share_groups::read(&mut connection, &entry.group_id, topics).await?;
            count += offsets.values().map(Vec::len).sum::<usize>();
            if count > OFFSETS_MAX {
                return Err(LinkError::TooManyOffsets);
            }
            let has_members = has_members(&entry.group_state);
            let group = Group { has_members, is_share_group: true, is_permanent: false, offsets };
            groups.insert(entry.group_id.detached(), group);
        }
        // Before Kafka 2.6, the list has no states.
        for group in listed.groups.iter_mut().filter(|group| group.group_state.is_empty()) {
            let request =
                DescribeGroupsRequest { groups: vec![group.group_id.clone()], ..Default::default() };
            group.group_state =
                connection.call(&request, 0, 5).await?.groups.pop().unwrap_or_default().group_state;
        }
        let version = connection.version::<OffsetFetchRequest>(2, 7)?;
        for chunk in listed.groups.chunks(GROUPS_IN_FLIGHT) {
            for entry in chunk {
                let (group_id, require_stable) = (entry.group_id.clone(), require_stable && version >= 7);
                let request =
                    OffsetFetchRequest { group_id, topics: None, require_stable, ..Default::default() };
                connection.send(&request, version).await?;
            }
            for entry in chunk {
                let response = connection.receive::<OffsetFetchRequest>(version).await?;
                let action = || format!("read the offsets of group '{}'", entry.group_id);
                check(response.error_code, action)?;
                let mut group = Group {
                    has_members: has_members(&entry.group_state),
                    is_permanent: entry.protocol_type == ROCKETMQ_PROTOCOL_TYPE,
                    ..Group::default()
                };
                for topic in response.topics.iter().filter(|topic| topics.matches(&topic.name)) {
                    let offsets = group.offsets.entry(topic.name.detached()).or_default();
                    for partition in &topic.partitions {
                        if partition.error_code == ErrorCode::UnstableOffsetCommit.code() {
                            group.has_members = true;
                            continue;
                        }
                        check(partition.error_code, action)?;
                        let metadata = partition.metadata.as_deref().unwrap_or_default().to_owned();
                        (count, metadata_bytes) = (count + 1, metadata_bytes + metadata.len());
                        offsets.push((partition.partition_index, partition.committed_offset, metadata));
                    }
                }
                if count > OFFSETS_MAX || metadata_bytes > OFFSET_METADATA_BYTES_MAX {
                    return Err(LinkError::TooManyOffsets);
                }
                groups.insert(entry.group_id.detached(), group);
            }
        }
        source.release(address, connection);
    }
    Ok(groups)
}

/// Keeps only the offsets in some topics, and only the groups that have such offsets.
pub(super) fn retain_topics(groups: &mut Groups, is_kept: impl Fn(&str) -> bool) {
    groups.retain(|_, group| {
        group.offsets.retain(|topic, _| is_kept(topic));
        !group.offsets.is_empty()
    });
}

/// Creates the missing queues of the share groups. Unlike their offsets, this need not wait for any mirror.
pub(super) async fn create_queues(context: &Rc<Context>, link: &str, groups: &Groups) {
    let shared = groups.iter().filter(|(_, group)| group.is_share_group);
    let mut shared: Groups = shared.map(|(id, group)| (id.clone(), group.clone())).collect();
    for (_, offset, _) in shared.values_mut().flat_map(|group| group.offsets.values_mut().flatten()) {
        *offset = UNKNOWN_OFFSET;
    }
    // The commit of the offsets reports a lasting failure.
    commit(context, link, &shared).await;
}

/// Sends the offsets of each group to its coordinator in this cluster.
pub(super) async fn commit(context: &Rc<Context>, link: &str, groups: &Groups) -> BTreeMap<Str, Outcome> {
    if !groups.is_empty() && context.shard.image().offsets_topic().is_none() {
        // If this fails, every group reports that it has no coordinator.
        let _ = context.control.propose(vec![EnsureTopic(OFFSETS_TOPIC.into())], Mode::Apply).await;
    }
    let mut outcomes = BTreeMap::new();
    for chunk in groups.iter().collect::<Vec<_>>().chunks(GROUPS_IN_FLIGHT) {
        let sending = chunk.iter().map(|&(id, group)| async move {
            let outcome = match send(context, link, id, group).await {
                Ok(None) => Outcome::Synced,
                Ok(Some(is_behind)) => Outcome::UsedLocally { is_behind },
                Err(error) => Outcome::Failed(error.message),
            };
            (id.clone(), outcome)
        });
        outcomes.extend(join_all(sending).await);
    }
    outcomes
}

async fn send(
    context: &Rc<Context>,
    link: &str,
    id: &str,
    group: &Group,
) -> Result<Option<bool>, CommandError> {
    let image = context.shard.image();
    let unavailable = || failed(ErrorCode::CoordinatorNotAvailable);
    let topic = image.offsets_topic().ok_or_else(unavailable)?;
    let index = partition_for(id, topic.partitions.len() as u32) as i32;
    let leader =
        topic.partition(index).and_then(|partition| image.live_leader(partition)).ok_or_else(unavailable)?;
    let request = Commit {
        link: link.to_owned(),
        group: id.to_owned(),
        is_share_group: group.is_share_group,
        is_permanent: group.is_permanent,
        partition: index,
        offsets: group.offsets.iter().map(|(topic, offsets)| (topic.to_string(), offsets.clone())).collect(),
    };
    let call = operations::call(context, image.address_of(leader), &request);
    reactor::timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| unavailable())?
}

/// Serves [`Commit`].
pub(crate) async fn serve_commit(
    peer: operations::Caller,
    request: Commit,
) -> Result<Option<bool>, CommandError> {
    let (context, group) = (&peer.context, request.group.as_str());
    let runtime = context.groups.get(request.partition).ok_or_else(|| failed(ErrorCode::NotCoordinator))?;
    runtime.confirm_leadership(reactor::now()).await.map_err(failed)?;
    let (image, mut changed) = (context.shard.image(), Vec::new());
    let link = find(&image, &request.link)?;
    let caller = Caller {
        api_version: 9,
        client_id: Str::default(),
        client_host: Str::default(),
        client_key: ClientKey::UNKNOWN,
    };
    let mirrors = request.offsets.into_iter().filter_map(|(source, partitions)| {
        let topic = image.topic_by_id(&Uuid(link.mirrors.get(&source)?.topic))?;
        topic.config.is_mirror().then_some((&**topic, partitions))
    });
    if request.is_share_group {
        return share_groups::commit(context, &runtime, &caller, &group.into(), mirrors.collect())
            .await
            .map_err(failed);
    }
    let (mut is_local, mut is_behind) = (false, false);
    for (topic, partitions) in mirrors {
        for (partition_index, committed_offset, metadata) in partitions {
            let current = runtime
                .with_coordinator(|groups, _| groups.committed_offset(group, &topic.name, partition_index));
            let current = current.map_err(failed)?.filter(|current| current.topic_id == topic.id);
            is_behind |= current.as_ref().map_or(0, |current| current.offset) < committed_offset;
            match current {
                Some(current) if current.leader_epoch != MIRRORED_LEADER_EPOCH => is_local = true,
                Some(current)
                    if (current.offset, current.metadata.as_str())
                        == (committed_offset, metadata.as_str())
                        && reactor::wall_clock_ms() - current.commit_timestamp < OFFSET_REFRESH_MS => {}
                _ if committed_offset < 0 || topic.partition(partition_index).is_none() => {}
                _ => changed.push(OffsetCommitRequestTopic {
                    name: topic.name.clone(),
                    topic_id: topic.id,
                    partitions: vec![OffsetCommitRequestPartition {
                        partition_index,
                        committed_offset,
                        committed_leader_epoch: MIRRORED_LEADER_EPOCH,
                        committed_metadata: Some(metadata.into()),
                    }],
                }),
            }
        }
    }
    if is_local {
        return Ok(Some(is_behind));
    }
    for chunk in changed.chunks(ITEMS_PER_REQUEST) {
        let mut commit =
            OffsetCommitRequest { group_id: group.into(), topics: chunk.to_vec(), ..Default::default() };
        if request.is_permanent {
            commit.retention_time_ms = PERMANENT;
        }
        // A failover may have happened while the previous chunk was being written.
        let image = context.shard.image();
        commit
            .topics
            .retain(|entry| image.topic_by_id(&entry.topic_id).is_some_and(|topic| topic.config.is_mirror()));
        let reply = runtime.call(|groups, token, now| groups.commit(&caller, &commit, token, now)).await;
        let Reply::OffsetCommit(response) = reply.map_err(failed)? else {
            return Err(failed(ErrorCode::UnknownServerError));
        };
        let mut codes =
            response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
        match codes.find(|code| *code != 0).map(ErrorCode::from_code) {
            Some(Some(ErrorCode::UnknownMemberId)) => return Ok(Some(is_behind)),
            Some(code) => return Err(failed(code.unwrap_or(ErrorCode::UnknownServerError))),
            None => {}
        }
    }
    Ok(None)
}

fn has_members(state: &str) -> bool {
    !matches!(state, "Empty" | "Dead")
}

fn failed(code: ErrorCode) -> CommandError {
    CommandError::new(code, format!("committing its offsets failed with {code}"))
}
