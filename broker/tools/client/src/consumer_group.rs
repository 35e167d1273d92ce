//! Describes the members and committed offsets of classic, consumer, streams and RocketMQ groups.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::topic_name;
use broker_operations::groups::{DescribeLag, Lag};
use serde_json::{Value, json};
use wire::kafka::consumer_group_describe::{ConsumerGroupDescribeRequest, DescribedConsumerGroup};
use wire::kafka::describe_groups::{DescribeGroupsRequest, DescribedGroup};
use wire::kafka::list_groups::{ListGroupsRequest, ListedGroup};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::kafka::streams_group_describe::{DescribedStreamsGroup, StreamsGroupDescribeRequest};
use wire::kafka::{ErrorCode, Str};

use crate::assignment;
use crate::cluster::{Cluster, CoordinatorType};
use crate::connection::Connection;
use crate::error::CliError;
use crate::offsets::Offsets;
use crate::operation;
use crate::output::{self, note};
use crate::position;
use crate::retry::with_retries;
use crate::suggestion;

/// The last `OffsetCommit` and `OffsetFetch` version that identifies topics by name.
pub const VERSION_WITH_NAMES: i16 = 9;
/// The [protocol](Group::protocol) of a group while it has RocketMQ members.
pub const ROCKETMQ: &str = "rocketmq";
/// The first `OffsetFetch` version that accepts multiple groups (KIP-709).
const VERSION_WITH_GROUPS: i16 = 8;
/// The most groups, and the most bytes of their IDs, in a request for summaries.
const SUMMARIES_PER_REQUEST: usize = 500;
const SUMMARY_REQUEST_BYTES: usize = 16 << 10;

/// A group, as its coordinator describes it.
pub struct Group {
    /// The group ID.
    pub id: Str,
    /// The name of the group protocol.
    pub protocol: &'static str,
    /// The state, such as `Stable` or `Empty`.
    pub state: Str,
    /// The current members.
    pub members: Vec<Member>,
    /// The committed offsets.
    pub committed: Offsets,
    /// The metadata of the committed offsets that have any.
    pub metadata: BTreeMap<(Str, i32), Str>,
    /// The lag of each partition or topic. The caller fills this in.
    pub lags: Vec<Lag>,
}

impl Group {
    fn classic(described: DescribedGroup) -> Self {
        let is_rocketmq = *described.protocol_type == *ROCKETMQ;
        let members = described.members.into_iter().map(|member| {
            // The group leader writes these bytes, so they cannot be trusted.
            let assignment = assignment::decode_assignment(member.member_assignment).ok();
            let mut topics = assignment
                .filter(|_| is_rocketmq || *described.protocol_type == *"consumer")
                .unwrap_or_default()
                .topics;
            topics.retain(|entry| topic_name::check(&entry.topic).is_ok());
            Member {
                id: member.member_id,
                instance_id: member.group_instance_id,
                client_id: member.client_id,
                host: member.client_host,
                reported_assignment: topics
                    .into_iter()
                    .map(|entry| (entry.topic, entry.partitions))
                    .collect(),
                partitions: BTreeSet::new(),
            }
        });
        Self {
            id: described.group_id,
            protocol: if is_rocketmq { ROCKETMQ } else { "classic" },
            state: described.group_state,
            members: members.collect(),
            committed: Offsets::new(),
            metadata: BTreeMap::new(),
            lags: Vec::new(),
        }
    }

    fn consumer(described: DescribedConsumerGroup) -> Self {
        let members = described.members.into_iter().map(|member| {
            let topics = member.assignment.topic_partitions;
            Member {
                id: member.member_id,
                instance_id: member.instance_id,
                client_id: member.client_id,
                host: member.client_host,
                reported_assignment: topics
                    .into_iter()
                    .map(|entry| (entry.topic_name, entry.partitions))
                    .collect(),
                partitions: BTreeSet::new(),
            }
        });
        Self {
            id: described.group_id,
            protocol: "consumer",
            state: described.group_state,
            members: members.collect(),
            committed: Offsets::new(),
            metadata: BTreeMap::new(),
            lags: Vec::new(),
        }
    }

    /// Converts a streams group. Each member is shown with the input partitions of its active tasks.
    fn streams(described: DescribedStreamsGroup) -> Self {
        let subtopologies =
            described.topology.and_then(|topology| topology.subtopologies).unwrap_or_default();
        let inputs = |id: &Str| {
            let subtopology = subtopologies.iter().find(|subtopology| subtopology.subtopology_id == *id);
            subtopology.into_iter().flat_map(|subtopology| {
                let repartition = subtopology.repartition_source_topics.iter().map(|topic| &topic.name);
                subtopology.source_topics.iter().chain(repartition)
            })
        };
        let members = described.members.into_iter().map(|member| Member {
            id: member.member_id,
            instance_id: member.instance_id,
            client_id: member.client_id,
            host: member.client_host,
            reported_assignment: (member.assignment.active_tasks.iter())
                .flat_map(|tasks| {
                    inputs(&tasks.subtopology_id).map(|topic| (topic.clone(), tasks.partitions.clone()))
                })
                .collect(),
            partitions: BTreeSet::new(),
        });
        Self {
            id: described.group_id,
            protocol: "streams",
            state: described.group_state,
            members: members.collect(),
            committed: Offsets::new(),
            metadata: BTreeMap::new(),
            lags: Vec::new(),
        }
    }

    /// Returns the partitions that have a committed offset or an assigned member, each with its member.
    pub fn partitions(&self) -> BTreeMap<&(Str, i32), Option<&Member>> {
        let mut partitions: BTreeMap<_, _> =
            self.committed.keys().map(|partition| (partition, None)).collect();
        partitions.extend(
            self.members
                .iter()
                .flat_map(|member| member.partitions.iter().map(move |partition| (partition, Some(member)))),
        );
        partitions
    }

    /// Returns the topics that are assigned to a member, or have a committed offset or a lag.
    pub fn topics(&self) -> BTreeSet<&str> {
        let assigned = self
            .members
            .iter()
            .flat_map(|member| &member.reported_assignment)
            .map(|(topic, _)| topic.as_str());
        let measured = self.lags.iter().map(|lag| lag.topic.as_str());
        self.partitions()
            .into_keys()
            .map(|(topic, _)| topic.as_str())
            .chain(assigned)
            .chain(measured)
            .collect()
    }

    /// Returns the summary, with the lists `partitions` and `members`.
    pub fn description(&self) -> Value {
        let mut description = self.summary();
        let owners: BTreeMap<(Str, i32), &str> = self
            .partitions()
            .into_iter()
            .filter_map(|(key, member)| Some((key.clone(), &*member?.id)))
            .collect();
        let partitions = self.lags.iter().filter_map(|lag| {
            let partition = (Str::from(lag.topic.as_str()), lag.partition?);
            Some(json!({
                "topic": lag.topic,
                "partition": partition.1,
                "position": self.committed.get(&partition),
                "metadata": self.metadata.get(&partition).map(Str::as_str),
                "end": lag.end,
                "lag": lag.messages,
                "lag_seconds": lag.seconds,
                "committed_at_ms": lag.committed_at_ms,
                "since_commit_ms": since_commit_ms(lag),
                "member": owners.get(&partition),
            }))
        });
        let members = self.members.iter().map(|member| {
            json!({
                "member": &*member.id,
                "instance_id": member.instance_id.as_deref(),
                "client_id": &*member.client_id,
                "host": member.host.trim_start_matches('/'),
                // RocketMQ clients divide the queues among themselves, and do not report the result.
                "partitions": (self.protocol != ROCKETMQ).then_some(member.partitions.len()),
            })
        });
        (description["partitions"], description["members"]) = (partitions.collect(), members.collect());
        description
    }

    /// Returns the group's row in `corelane group list`.
    pub fn summary(&self) -> Value {
        let total = Lag::sum(&self.lags).unwrap_or_default();
        json!({
            "group": &*self.id,
            "state": &*self.state,
            "protocol": self.protocol,
            "members": self.members.len(),
            "lag": total.messages,
            "lag_seconds": total.seconds,
            "committed_at_ms": total.committed_at_ms,
            "since_commit_ms": since_commit_ms(&total),
            "topics": self.topics(),
        })
    }
}

/// A member of a [`Group`].
pub struct Member {
    /// The member ID.
    pub id: Str,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<Str>,
    /// The member's `client.id`.
    pub client_id: Str,
    /// The address from which the member connected.
    pub host: Str,
    /// The assignment as the coordinator reported it, which may list millions of partitions.
    pub reported_assignment: Vec<(Str, Vec<i32>)>,
    /// The assigned partitions that actually exist. The caller fills this in when it fetches their offsets.
    pub partitions: BTreeSet<(Str, i32)>,
}

/// Returns the number of members and the committed offsets of a consumer group, if it exists.
pub fn committed_offsets(cluster: &mut Cluster, id: &str) -> Result<Option<(usize, Offsets)>, CliError> {
    Ok(find(cluster, id)?.map(|group| (group.members.len(), group.committed)))
}

/// Returns the groups that the user may describe. Brokers that do not respond are skipped.
pub fn list_visible(cluster: &mut Cluster) -> Vec<ListedGroup> {
    let brokers = cluster.brokers().unwrap_or_default().into_iter();
    let list = |broker| cluster.connection_to(broker).ok()?.call(&ListGroupsRequest::default()).ok();
    brokers.filter_map(list).flat_map(|listed| listed.groups).collect()
}

/// Returns the [summaries](Group::summary) of the listed groups whose lag tells everything else. Also returns the other
/// groups, which must be described.
pub fn summarize(coordinator: &mut Connection, listed: Vec<ListedGroup>) -> (Vec<Value>, Vec<ListedGroup>) {
    let protocol_of = |group: &ListedGroup| match &*group.group_type.to_ascii_lowercase() {
        "classic" if *group.protocol_type != *ROCKETMQ => Some("classic"),
        "consumer" => Some("consumer"),
        _ => None,
    };
    let (plain, mut others): (Vec<_>, Vec<_>) =
        listed.into_iter().partition(|group| protocol_of(group).is_some());
    let longest = plain.iter().map(|group| group.group_id.len()).max().unwrap_or(0);
    let (mut rows, mut is_served) = (Vec::new(), true);
    for chunk in plain.chunks((SUMMARY_REQUEST_BYTES / (longest + 1)).clamp(1, SUMMARIES_PER_REQUEST)) {
        let groups = chunk.iter().map(|group| group.group_id.to_string()).collect();
        let request = DescribeLag { groups, by_partition: false };
        let call =
            || operation::call_on_if_supported(coordinator, &request, "measure the lag").ok().flatten();
        let measured = is_served.then(call).flatten();
        is_served = measured.is_some();
        let mut lags: BTreeMap<_, _> =
            measured.into_iter().flatten().map(|it| (it.group, (it.parts, it.members))).collect();
        for group in chunk {
            let is_empty = *group.group_state == *"Empty";
            let found =
                lags.remove(group.group_id.as_str()).filter(|(_, members)| members.is_none() == is_empty);
            let Some(((lags, count), protocol)) = found.zip(protocol_of(group)) else {
                others.push(group.clone());
                continue;
            };
            let (id, state) = (group.group_id.clone(), group.group_state.clone());
            let (members, committed, metadata) = Default::default();
            let mut row = Group { id, protocol, state, members, committed, metadata, lags }.summary();
            if let Some(count) = count {
                row["members"] = count.into();
            }
            rows.push(row);
        }
    }
    (rows, others)
}

/// Returns the error for a group that does not exist, with the nearest ID or else the `advice`.
pub fn not_found(cluster: &mut Cluster, id: &str, advice: &str) -> CliError {
    let advice = suggestion::or_advice(suggest(cluster, id), advice);
    CliError::NotFound(output::sanitize(&format!("group {id} does not exist{advice}")))
}

/// Prints a note if the name of a group that is about to be created is close to that of another.
pub fn note_similar(cluster: &mut Cluster, id: &str) {
    let nearest = suggest(cluster, id);
    if !nearest.is_empty() {
        output::note(&output::sanitize(&format!("creating the new group {id}{nearest}")));
    }
}

fn suggest(cluster: &mut Cluster, id: &str) -> String {
    let groups = list_visible(cluster);
    broker_config::did_you_mean(id, groups.iter().map(|group| group.group_id.as_str()))
}

/// Returns the connection to a group's coordinator.
pub fn coordinator<'a>(cluster: &'a mut Cluster, id: &str) -> Result<&'a mut Connection, CliError> {
    let broker = cluster.coordinator(CoordinatorType::Group, id)?;
    cluster.connection_to(broker)
}

/// Describes a group. Returns `None` if it does not exist or the user may not describe it.
pub fn find(cluster: &mut Cluster, id: &str) -> Result<Option<Group>, CliError> {
    with_retries(|| Ok(describe_groups(coordinator(cluster, id)?, &[id.into()])?.pop()))
}

/// Fetches the members and committed offsets of the given groups. Skips groups that do not exist or that the
/// user may not describe.
pub fn describe_groups(coordinator: &mut Connection, ids: &[Str]) -> Result<Vec<Group>, CliError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let (mut groups, mut others) = (Vec::new(), Vec::new());
    for described in
        coordinator.call(&DescribeGroupsRequest { groups: ids.to_vec(), ..Default::default() })?.groups
    {
        if is_described(&described.group_id, described.error_code)? && *described.group_state != *"Dead" {
            groups.push(Group::classic(described));
        } else if described.error_code != ErrorCode::GroupAuthorizationFailed.code()
            && !described.group_id.is_empty()
        {
            others.push(described.group_id);
        }
    }
    if !others.is_empty() && coordinator.supports::<ConsumerGroupDescribeRequest>() {
        let request =
            ConsumerGroupDescribeRequest { group_ids: std::mem::take(&mut others), ..Default::default() };
        for described in coordinator.call(&request)?.groups {
            if is_described(&described.group_id, described.error_code)? {
                groups.push(Group::consumer(described));
            } else if described.error_code != ErrorCode::TopicAuthorizationFailed.code() {
                others.push(described.group_id);
            }
        }
    }
    if !others.is_empty() && coordinator.supports::<StreamsGroupDescribeRequest>() {
        let request = StreamsGroupDescribeRequest { group_ids: others, ..Default::default() };
        for described in coordinator.call(&request)?.groups {
            groups.extend(
                is_described(&described.group_id, described.error_code)?.then(|| Group::streams(described)),
            );
        }
    }
    if groups.is_empty() {
        return Ok(groups);
    }
    if coordinator.version::<OffsetFetchRequest>(VERSION_WITH_NAMES)? < VERSION_WITH_GROUPS {
        return Err(CliError::Failed("describing groups requires Kafka 3.0 or later".to_owned()));
    }
    let requested = groups.iter().map(|group| OffsetFetchRequestGroup {
        group_id: group.id.clone(),
        topics: None,
        ..Default::default()
    });
    let request = OffsetFetchRequest { groups: requested.collect(), ..Default::default() };
    for fetched in coordinator.call_with_max_version(&request, VERSION_WITH_NAMES)?.groups {
        is_described(&fetched.group_id, fetched.error_code)?;
        let Some(group) = groups.iter_mut().find(|group| group.id == fetched.group_id) else { continue };
        for topic in fetched.topics {
            for partition in topic.partitions.into_iter().filter(|partition| partition.committed_offset >= 0)
            {
                let key = (topic.name.clone(), partition.partition_index);
                group.metadata.extend(
                    partition.metadata.filter(|text| !text.is_empty()).map(|text| (key.clone(), text)),
                );
                group.committed.insert(key, partition.committed_offset);
            }
        }
    }
    Ok(groups)
}

fn since_commit_ms(lag: &Lag) -> Option<i64> {
    lag.committed_at_ms.map(|at_ms| (position::now_ms() - at_ms).max(0))
}

/// Interprets the error code of a group in the response to a describe request. Returns `false` if the group does
/// not exist, has another type, or may not be described by the user.
pub(crate) fn is_described(id: &str, code: i16) -> Result<bool, CliError> {
    match ErrorCode::from_code(code) {
        Some(ErrorCode::GroupIdNotFound | ErrorCode::UnsupportedVersion) => Ok(false),
        Some(ErrorCode::GroupAuthorizationFailed | ErrorCode::TopicAuthorizationFailed) => {
            note(&format!("not authorized to describe group {} or one of its topics", output::sanitize(id)));
            Ok(false)
        }
        _ => CliError::check(|| format!("group {}", output::sanitize(id)), code, None).map(|()| true),
    }
}
