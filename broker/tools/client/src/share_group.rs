//! Describes share groups and changes their offsets (KIP-932), for `corelane queue`, `group` and `redrive`.

use std::collections::BTreeSet;

use broker_command_line::CommandLine;
use serde_json::{Value, json};
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsResponsePartition as Partition, DescribeShareGroupOffsetsResponseTopic,
    DescribedQueue,
};
use wire::kafka::share_group_describe::{DescribedShareMember, ShareGroupDescribeRequest};
use wire::kafka::{ErrorCode, Str};

use crate::cluster::{Cluster, CoordinatorType};
use crate::connection::Connection;
use crate::consumer_group::{self, is_described};
use crate::dead_letter::Origin;
use crate::error::CliError;
use crate::offsets::Offsets;
use crate::output;
use crate::retry::with_retries;

/// The group type of share groups in `ListGroups`.
pub const GROUP_TYPE: &str = "share";

/// A share group with its members and the state of its queues.
pub struct ShareGroup {
    /// The group ID.
    pub id: Str,
    /// The state, such as `Stable` or `Empty`.
    pub state: Str,
    /// The current members.
    pub members: Vec<DescribedShareMember>,
    topics: Vec<DescribeShareGroupOffsetsResponseTopic>,
}

impl ShareGroup {
    /// Describes one share group. Returns `None` if the group does not exist or has another type.
    pub fn find(cluster: &mut Cluster, id: &str) -> Result<Option<Self>, CliError> {
        with_retries(|| {
            let broker = cluster.coordinator(CoordinatorType::Group, id)?;
            Ok(Self::fetch(cluster.connection_to(broker)?, &[id.into()])?.pop())
        })
    }

    /// Like [`Self::find`], but the group must exist.
    pub fn get(cluster: &mut Cluster, id: &str) -> Result<Self, CliError> {
        if let Some(group) = Self::find(cluster, id)? {
            return Ok(group);
        }
        if consumer_group::committed_offsets(cluster, id)?.is_none() {
            return Err(consumer_group::not_found(cluster, id, "see `corelane queue list`"));
        }
        Err(CliError::NotFound(format!(
            "share group {id} does not exist; {id} is a consumer group, see `{}`",
            CommandLine::new("corelane group describe").name(id)
        )))
    }

    /// Describes the given groups. Skips those that are not share groups or that the user may not describe.
    pub fn fetch(coordinator: &mut Connection, ids: &[Str]) -> Result<Vec<Self>, CliError> {
        let mut groups = Vec::new();
        if ids.is_empty() || !coordinator.supports::<ShareGroupDescribeRequest>() {
            return Ok(groups);
        }
        let request = ShareGroupDescribeRequest { group_ids: ids.to_vec(), ..Default::default() };
        for described in coordinator.call(&request)?.groups {
            if is_described(&described.group_id, described.error_code)? {
                let (id, state, members) = (described.group_id, described.group_state, described.members);
                groups.push(Self { id, state, members, topics: Vec::new() });
            }
        }
        if groups.is_empty() { Ok(groups) } else { Self::with_queues(coordinator, groups) }
    }

    /// Describes the queues of a consumer group's POP consumers.
    pub fn of_pop_consumers(cluster: &mut Cluster, id: &str) -> Result<Self, CliError> {
        with_retries(|| {
            let group =
                Self { id: id.into(), state: Str::default(), members: Vec::new(), topics: Vec::new() };
            Ok(Self::with_queues(consumer_group::coordinator(cluster, id)?, vec![group])?.remove(0))
        })
    }

    /// Describes the POP queues of the given consumer groups. Skips the groups that have none.
    pub fn fetch_pop(coordinator: &mut Connection, ids: &[Str]) -> Result<Vec<Self>, CliError> {
        if ids.is_empty() || !coordinator.supports::<DescribeShareGroupOffsetsRequest>() {
            return Ok(Vec::new());
        }
        let group = |id: &Str| Self {
            id: id.clone(),
            state: Str::default(),
            members: Vec::new(),
            topics: Vec::new(),
        };
        let mut groups = Self::with_queues(coordinator, ids.iter().map(group).collect())?;
        groups.retain(|group| group.partitions().next().is_some());
        Ok(groups)
    }

    fn with_queues(coordinator: &mut Connection, mut groups: Vec<Self>) -> Result<Vec<Self>, CliError> {
        let requested = groups
            .iter()
            .map(|group| DescribeShareGroupOffsetsRequestGroup { group_id: group.id.clone(), topics: None });
        for described in
            coordinator.call(&DescribeShareGroupOffsetsRequest { groups: requested.collect() })?.groups
        {
            is_described(&described.group_id, described.error_code)?;
            let Some(group) = groups.iter_mut().find(|group| group.id == described.group_id) else {
                continue;
            };
            group.topics = described.topics;
            group.topics.sort_by(|a, b| a.topic_name.cmp(&b.topic_name));
            for topic in &mut group.topics {
                topic.partitions.retain(|partition| partition.start_offset >= 0 || partition.error_code != 0);
                topic.partitions.sort_by_key(|partition| partition.partition_index);
            }
        }
        Ok(groups)
    }

    /// Returns the partitions on which the group has a queue, each with the name of its topic.
    pub fn partitions(&self) -> impl Iterator<Item = (&Str, &Partition)> {
        self.topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|partition| (&topic.topic_name, partition)))
    }

    /// Adds up a figure of the queues that report it.
    pub fn total(&self, figure: fn(&DescribedQueue) -> i64) -> usize {
        let queues = self.partitions().filter_map(|(_, partition)| partition.queue.as_ref());
        queues.map(|queue| figure(queue).max(0) as usize).sum()
    }

    /// Returns the revivable records that the broker lists: the last of each partition, then the one before
    /// that, and so on.
    pub fn revivable_origins(&self) -> Vec<Origin> {
        let mut ranked = Vec::new();
        for (topic, partition) in self.partitions() {
            let offsets = partition.queue.iter().flat_map(|queue| &queue.revivable_offsets);
            let origin = |&offset: &i64| Origin {
                topic: topic.to_string(),
                partition: partition.partition_index,
                offset,
            };
            ranked.extend(offsets.map(origin).enumerate());
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, origin)| origin).collect()
    }

    /// Returns whether the group has state for any partition of `topic`.
    pub fn has_queue_on(&self, topic: &str) -> bool {
        self.partitions().any(|(name, _)| *name == topic)
    }

    /// Returns the topics on which the group has queues or to which a member subscribes.
    pub fn topic_names(&self) -> BTreeSet<&str> {
        let subscribed = self.members.iter().flat_map(|member| &member.subscribed_topic_names);
        self.partitions().map(|(topic, _)| topic).chain(subscribed).map(Str::as_str).collect()
    }

    /// Returns the start offsets of all queues, or an error if one of them is unavailable.
    pub fn start_offsets(&self) -> Result<Offsets, CliError> {
        let start = |(topic, partition): (&Str, &Partition)| {
            self.check(topic, partition)?;
            Ok(((topic.clone(), partition.partition_index), partition.start_offset))
        };
        self.partitions().map(start).collect()
    }

    /// Returns the error with which the description of a queue failed, if any.
    pub fn check(&self, topic: &str, partition: &Partition) -> Result<(), CliError> {
        let (id, index) = (output::sanitize(&self.id), partition.partition_index);
        let context = || format!("cannot describe group {id} on partition {index} of {topic}");
        CliError::check(context, partition.error_code, partition.error_message.as_deref())
    }

    /// Returns the group's row of `corelane group list`.
    pub fn summary(&self) -> Value {
        let partitions: Vec<_> = self.partitions().map(|(_, partition)| partition).collect();
        let figures = figures(&partitions);
        json!({
            "group": &*self.id,
            "state": &*self.state,
            "protocol": GROUP_TYPE,
            "members": self.members.len(),
            "lag": figures["lag"],
            "lag_seconds": figures["lag_seconds"],
            "topics": self.topic_names(),
        })
    }
}

/// Fails if a consumer group has the name of a share group that is about to be created.
pub fn check_name_is_free(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    if consumer_group::committed_offsets(cluster, id)?.is_some() {
        return Err(CliError::Failed(format!(
            "{id} is a consumer group; choose another name, or delete it with `{}`",
            CommandLine::new("corelane group delete").name(id)
        )));
    }
    Ok(())
}

/// Returns the combined figures of some queues as a JSON object. A figure is null unless all of them report it.
pub fn figures(partitions: &[&Partition]) -> Value {
    let lags = partitions
        .iter()
        .map(|partition| Some(partition.lag).filter(|lag| *lag >= 0 && partition.error_code == 0));
    let queues: Option<Vec<_>> = partitions.iter().map(|partition| partition.queue.as_ref()).collect();
    let queues = queues.filter(|queues| !queues.is_empty());
    let sum =
        |figure: fn(&_) -> i64| queues.as_ref().map(|queues| queues.iter().copied().map(figure).sum::<i64>());
    json!({
        "lag": lags.sum::<Option<i64>>().filter(|_| !partitions.is_empty()),
        "ready": sum(|queue| queue.ready),
        "in_flight": sum(|queue| queue.in_flight),
        "in_backoff": sum(|queue| queue.in_backoff),
        "blocked": sum(|queue| queue.blocked),
        "dead_letters_waiting": sum(|queue| queue.dead_letters_waiting),
        "dead": sum(|queue| queue.dead),
        "revivable": sum(|queue| queue.revivable),
        "expired_locks": sum(|queue| queue.expired_locks),
        "lag_seconds": queues.iter().flatten().map(|queue| queue.oldest_age_ms / 1000).max(),
        "oldest_age_ms": queues.iter().flatten().map(|queue| queue.oldest_age_ms).max(),
    })
}

/// Replaces queues of an empty group by ones that start at the given offsets, which must be sorted by topic.
/// Creates the group if it does not exist.
pub fn set_start_offsets(
    cluster: &mut Cluster,
    id: &str,
    offsets: &[((Str, i32), i64)],
) -> Result<(), CliError> {
    alter(cluster, id, offsets, AlterShareGroupOffsetsRequest::default()).map(drop)
}

/// Revives the records of one queue that died without a dead-letter topic, or only the one at `offset`. Returns their
/// number.
pub fn revive(
    cluster: &mut Cluster,
    id: &str,
    topic: &Str,
    index: i32,
    offset: Option<i64>,
) -> Result<i64, CliError> {
    let request = AlterShareGroupOffsetsRequest {
        revive_dead: offset.is_none(),
        revive_offset: offset.unwrap_or(-1),
        ..Default::default()
    };
    alter(cluster, id, &[((topic.clone(), index), -1)], request)
}

fn alter(
    cluster: &mut Cluster,
    id: &str,
    offsets: &[((Str, i32), i64)],
    request: AlterShareGroupOffsetsRequest,
) -> Result<i64, CliError> {
    let partition = |((_, index), offset): &((Str, i32), i64)| AlterShareGroupOffsetsRequestPartition {
        partition_index: *index,
        start_offset: *offset,
    };
    let topics = offsets.chunk_by(|((one, _), _), ((next, _), _)| one == next).map(|chunk| {
        let (topic_name, partitions) = (chunk[0].0.0.clone(), chunk.iter().map(partition).collect());
        AlterShareGroupOffsetsRequestTopic { topic_name, partitions }
    });
    let request = AlterShareGroupOffsetsRequest { group_id: id.into(), topics: topics.collect(), ..request };
    let broker = cluster.coordinator(CoordinatorType::Group, id)?;
    let response = cluster.connection_to(broker)?.call(&request)?;
    let is_revival = request.revive_dead || request.revive_offset >= 0;
    let action = if is_revival { "revive the dead records" } else { "set the start offsets" };
    let is_active = response.error_code == ErrorCode::NonEmptyGroup.code();
    let hint = is_active.then_some(if is_revival {
        "upgrade the brokers to revive a single record"
    } else {
        "the group has active members; stop its consumers first"
    });
    let message = hint.or(response.error_message.as_deref());
    CliError::check(|| format!("cannot {action} of group {id}"), response.error_code, message)?;
    let mut revived = 0;
    for topic in &response.responses {
        for result in &topic.partitions {
            let (name, index) = (&topic.topic_name, result.partition_index);
            let context = || format!("cannot {action} of group {id} in partition {index} of {name}");
            CliError::check(context, result.error_code, result.error_message.as_deref())?;
            revived += result.revived_records;
        }
    }
    Ok(revived)
}
