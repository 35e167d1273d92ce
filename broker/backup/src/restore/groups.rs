//! Gives a group the offsets that it had in a backup. This runs on the shard of the group's coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_coordinator::runtime::GroupRuntime;
use broker_coordinator::{Caller, PERMANENT, Reply};
use broker_features::queue::commands;
use broker_metadata::image::MetadataImage;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::queues::QueueCommand;
use reactor::resource::ClientKey;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::error::{Result, failed};
use crate::limits::PAGE_ITEMS;

broker_operations::operations! {
    "backup/offsets": SetOffsets => Option<String>;
    "backup/group": HasGroup => bool;
}

/// Asks whether a group exists.
#[derive(Serialize, Deserialize)]
pub(crate) struct HasGroup {
    pub(super) group: String,
    /// The group's partition of `__consumer_offsets`.
    pub(super) partition: i32,
}

/// Sets the offsets of a group. The response is the reason why the group keeps its own.
#[derive(Serialize, Deserialize)]
pub(crate) struct SetOffsets {
    pub(crate) token: u64,
    pub(super) group: String,
    /// The group's partition of `__consumer_offsets`.
    pub(super) partition: i32,
    /// Whether the user has asked for this group, on topics that are in use.
    pub(super) is_reset: bool,
    pub(super) positions: Positions,
}

/// The positions of one group in a backup.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Positions {
    pub(super) is_share_group: bool,
    /// Whether the offsets never expire.
    pub(super) is_permanent: bool,
    /// The partition index, offset and metadata of each position, by the name of the topic in this cluster.
    pub(super) topics: BTreeMap<String, Vec<(i32, i64, String)>>,
    /// The name in the backup of a topic that has got another.
    pub(super) original: Option<String>,
}

/// Serves [`HasGroup`].
pub(crate) async fn has_group(context: &Context, HasGroup { group, partition }: HasGroup) -> Result<bool> {
    let found = async {
        let runtime = context.groups.get(partition).ok_or(ErrorCode::NotCoordinator)?;
        runtime.confirm_leadership(reactor::now()).await?;
        runtime.with_coordinator(|groups, _| groups.has_group(&group))
    };
    found.await.map_err(|code| failed(format!("Looking up group '{group:.255}' failed with {code}.")))
}

/// Serves [`SetOffsets`].
pub(crate) async fn set_offsets(context: &Rc<Context>, request: SetOffsets) -> Result<Option<String>> {
    match apply(context, &request).await {
        Ok(reason) => Ok(reason),
        Err(ErrorCode::UnknownMemberId | ErrorCode::NonEmptyGroup) => Ok(Some("it has members".to_owned())),
        Err(ErrorCode::PolicyViolation) => Ok(Some("it is protected against skipping records".to_owned())),
        Err(ErrorCode::GroupIdNotFound) => Ok(Some("it is now another type of group".to_owned())),
        Err(code) if code.is_retriable() => {
            Err(failed(format!("Setting the offsets of group '{:.255}' failed with {code}.", request.group)))
        }
        Err(code) => Ok(Some(format!("its coordinator has responded with {code}"))),
    }
}

async fn apply(context: &Rc<Context>, request: &SetOffsets) -> Result<Option<String>, ErrorCode> {
    let runtime = context.groups.get(request.partition).ok_or(ErrorCode::NotCoordinator)?;
    runtime.confirm_leadership(reactor::now()).await?;
    let (image, group, positions) =
        (context.shard.image(), Str::from(request.group.as_str()), &request.positions);
    if !request.is_reset
        && let Some(original) = positions.original.as_deref().and_then(|name| image.topic(name))
        && reads_topic(&runtime, &group, original.id)?
    {
        return Ok(Some(format!("it reads topic '{}'", original.name)));
    }
    let caller = Caller {
        api_version: 9,
        client_id: Str::default(),
        client_host: Str::default(),
        client_key: ClientKey::UNKNOWN,
    };
    let offsets = positions.locate(&image)?;
    if !positions.is_share_group {
        return commit(&runtime, &caller, &group, positions.is_permanent, offsets).await.map(|()| None);
    }
    let indexes = |topic: &OffsetCommitRequestTopic| -> BTreeSet<i32> {
        topic.partitions.iter().map(|partition| partition.partition_index).collect()
    };
    let partitions: BTreeMap<_, _> =
        offsets.iter().map(|topic| (topic.name.clone(), indexes(topic))).collect();
    if !request.is_reset {
        // The group adopts the restored state of its queues once the topics open, so this must not wait for them.
        let step =
            runtime.call(|groups, token, now| groups.prepare_reset(&caller, &group, &partitions, token, now));
        let Reply::Queues(outcome) = step.await? else { return Err(ErrorCode::UnknownServerError) };
        return outcome.map(|()| None).map_err(|error| error.code);
    }
    let (stamp, queues) =
        runtime.prepare_reset(&caller, &group, &partitions).await.map_err(|error| error.code)?;
    let mut resets = Vec::new();
    for topic in &offsets {
        for partition in &topic.partitions {
            let id = PartitionId { topic: topic.topic_id, index: partition.partition_index };
            if !queues.is_ready(&topic.name, id) {
                return Err(ErrorCode::RequestTimedOut);
            }
            resets.push((id, QueueCommand::Reset(stamp, partition.committed_offset)));
        }
    }
    commands::execute(context, &group, &resets).await.into_iter().find_map(Result::err).map_or(Ok(None), Err)
}

impl Positions {
    /// Returns the positions with the ids of their topics.
    fn locate(&self, image: &MetadataImage) -> Result<Vec<OffsetCommitRequestTopic>, ErrorCode> {
        let mut topics = Vec::new();
        for (name, positions) in &self.topics {
            let topic = image.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
            let partitions = positions.iter().map(|(index, offset, metadata)| OffsetCommitRequestPartition {
                partition_index: *index,
                committed_offset: *offset,
                committed_leader_epoch: -1,
                committed_metadata: Some(metadata.as_str().into()),
            });
            let (name, partitions) = (topic.name.clone(), partitions.collect());
            topics.push(OffsetCommitRequestTopic { name, topic_id: topic.id, partitions });
        }
        Ok(topics)
    }
}

/// Returns whether a group has an offset or a queue on a topic.
fn reads_topic(runtime: &Rc<GroupRuntime>, group: &str, topic: Uuid) -> Result<bool, ErrorCode> {
    runtime.with_coordinator(|groups, _| {
        groups.committed_partitions(group).iter().any(|committed| committed.topic_id == topic)
            || groups.group_queues(group).unwrap_or_default().by_topic().any(|(_, id, _)| id == topic)
    })
}

/// Commits offsets without being a member, which the coordinator accepts only while the group has none.
async fn commit(
    runtime: &Rc<GroupRuntime>,
    caller: &Caller,
    group: &Str,
    is_permanent: bool,
    topics: Vec<OffsetCommitRequestTopic>,
) -> Result<(), ErrorCode> {
    if runtime
        .with_coordinator(|groups, _| groups.membership(group))?
        .is_some_and(|it| !it.members.is_empty())
    {
        return Err(ErrorCode::NonEmptyGroup);
    }
    for topic in topics {
        for page in topic.partitions.chunks(PAGE_ITEMS) {
            let (name, partitions) = (topic.name.clone(), page.to_vec());
            let topics = vec![OffsetCommitRequestTopic { name, topic_id: topic.topic_id, partitions }];
            let mut request = OffsetCommitRequest { group_id: group.clone(), topics, ..Default::default() };
            if is_permanent {
                request.retention_time_ms = PERMANENT;
            }
            let reply =
                runtime.call(|groups, token, now| groups.commit(caller, &request, token, now)).await?;
            let Reply::OffsetCommit(response) = reply else { return Err(ErrorCode::UnknownServerError) };
            let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
            if let Some(result) = results.find(|result| result.error_code != 0) {
                return Err(ErrorCode::from_code(result.error_code).unwrap_or(ErrorCode::UnknownServerError));
            }
        }
    }
    Ok(())
}
