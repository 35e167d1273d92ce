//! Reads the start offsets of the source's share groups (KIP-932), and gives the groups queues on the mirrors.
//!
//! After a failover, a group without a queue would start at the end of its topic, or find that `retention.consumed`
//! has deleted its backlog behind another group. A group that has ever had members here keeps its own start offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_coordinator::Caller;
use broker_coordinator::runtime::GroupRuntime;
use broker_features::queue::commands;
use broker_metadata::image::Topic;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::queues::QueueCommand;
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
};
use wire::kafka::{ErrorCode, Str};

use crate::error::{LinkError, check};
use crate::selector::Selector;
use crate::source::Connection;

/// A start offset that creates a missing queue at the log start offset, and leaves an existing queue alone.
pub(super) const UNKNOWN_OFFSET: i64 = -1;

/// The partition index, offset and metadata of a group's positions in one topic.
pub(super) type Positions = Vec<(i32, i64, String)>;

/// Reads the start offsets of a group in the selected topics from its coordinator.
pub(super) async fn read(
    connection: &mut Connection,
    id: &Str,
    topics: &Selector,
) -> Result<BTreeMap<Str, Positions>, LinkError> {
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: id.clone(), topics: None }];
    let group = connection.call(&DescribeShareGroupOffsetsRequest { groups }, 0, 1).await?.groups.pop();
    let (group, mut offsets) = (group.unwrap_or_default(), BTreeMap::new());
    check(group.error_code, || format!("read the offsets of share group '{id}'"))?;
    for topic in group.topics.iter().filter(|topic| topics.matches(&topic.topic_name)) {
        let positions = topic.partitions.iter().map(|partition| {
            let offset = if partition.error_code == 0 { partition.start_offset } else { UNKNOWN_OFFSET };
            (partition.partition_index, offset, String::new())
        });
        offsets.insert(topic.topic_name.detached(), positions.collect());
    }
    Ok(offsets)
}

/// Creates the missing queues of a group on its coordinator, and moves its queues to the given offsets. If the group
/// is used locally, it moves nothing and returns whether the group is behind those offsets.
pub(super) async fn commit(
    context: &Rc<Context>,
    runtime: &Rc<GroupRuntime>,
    caller: &Caller,
    group: &Str,
    mirrors: Vec<(&Topic, Positions)>,
) -> Result<Option<bool>, ErrorCode> {
    let queues = runtime.with_coordinator(|groups, _| groups.group_queues(group))?.unwrap_or_default();
    let (mut changed, mut known) = (BTreeMap::<Str, BTreeSet<i32>>::new(), Vec::new());
    let mut note_change = |topic: &Topic| {
        changed.entry(topic.name.clone()).or_insert_with(|| (0..topic.partitions.len() as i32).collect());
    };
    for (topic, positions) in mirrors {
        for (index, offset, _) in
            positions.into_iter().filter(|(index, ..)| topic.partition(*index).is_some())
        {
            let id = PartitionId { topic: topic.id, index };
            if !queues.is_ready(&topic.name, id) {
                note_change(topic);
            }
            known.extend((offset >= 0).then_some((topic, id, offset)));
        }
    }
    let is_local = || runtime.with_coordinator(|groups, _| groups.has_had_members(group));
    let describe: Vec<_> = known.iter().map(|(_, id, _)| (*id, QueueCommand::Describe)).collect();
    let (mut moves, mut is_behind) = (Vec::new(), false);
    for ((topic, id, offset), stats) in
        known.into_iter().zip(commands::execute(context, group, &describe).await)
    {
        let current = stats?.map(|stats| stats.start_offset);
        is_behind |= current < Some(offset);
        if current != Some(offset) && !is_local()? {
            note_change(topic);
            moves.push((topic, id, offset));
        }
    }
    if changed.is_empty() {
        return Ok(is_local()?.then_some(is_behind));
    }
    let prepared = runtime.prepare_reset(caller, group, &changed).await;
    if is_local()? {
        return Ok(Some(is_behind));
    }
    let (stamp, queues) = prepared.map_err(|error| error.code)?;
    if !moves.iter().all(|(topic, id, _)| queues.is_ready(&topic.name, *id)) {
        return Err(ErrorCode::RequestTimedOut);
    }
    // A failover may have happened meanwhile.
    let image = context.shard.image();
    moves.retain(|(topic, ..)| image.topic_by_id(&topic.id).is_some_and(|topic| topic.config.is_mirror()));
    let resets: Vec<_> =
        moves.iter().map(|(_, id, offset)| (*id, QueueCommand::Reset(stamp, *offset))).collect();
    commands::execute(context, group, &resets).await.into_iter().find_map(Result::err).map_or(Ok(None), Err)
}
