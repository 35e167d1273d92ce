//! Validates a topology and matches it against the topics that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_metadata::topic_name;
use wire::kafka::streams_group_heartbeat::{Status, StatusCode, Subtopology, TopicInfo, Topology};
use wire::kafka::{ErrorCode, Str};

use crate::group::consumer::{Catalog, GroupError};
use crate::group::member_ids::truncate_str;
use crate::limits;

/// The number of topics that a status names before it only counts the rest.
const NAMED_IN_STATUS_MAX: usize = 3;

/// Partition counts by topic name.
type PartitionCounts = BTreeMap<Str, i32>;

/// A topology's partition counts, given one version of the cluster metadata.
#[derive(Debug, Default)]
pub(in crate::group::consumer) struct ConfiguredTopology {
    /// The partition count that each topic has or will be created with. Empty if a source topic is missing or
    /// a topic is incorrectly partitioned.
    pub(super) partition_counts: PartitionCounts,
    /// The internal topics that do not exist yet, with their partition counts.
    pub(super) missing_topics: Arc<[TopicInfo]>,
    /// Why no task can be assigned. `None` if the topology is ready.
    pub(super) problem: Option<Status>,
}

impl ConfiguredTopology {
    /// Configures `topology`, which must have passed [`validate`].
    pub(super) fn new(topology: &Topology, catalog: &dyn Catalog) -> Self {
        let existing = |name: &Str| Some((name.clone(), catalog.find_topic(name)?.1 as i32));
        let existing: PartitionCounts = topic_names(topology).filter_map(existing).collect();
        let partition_counts = match decide_partition_counts(topology, &existing) {
            Ok(counts) => counts,
            Err(problem) => return Self { problem: Some(problem), ..Self::default() },
        };
        let missing: BTreeMap<_, _> = (topology.subtopologies.iter().flat_map(internal_topics))
            .filter(|topic| !existing.contains_key(&topic.name))
            .map(|topic| {
                (&topic.name, TopicInfo { partitions: partition_counts[&topic.name], ..topic.clone() })
            })
            .collect();
        let problem = (!missing.is_empty()).then(|| {
            let names = summarize(missing.keys().copied());
            status(StatusCode::MissingInternalTopics, format!("Missing internal topics: {names}."))
        });
        Self { missing_topics: missing.into_values().collect(), partition_counts, problem }
    }

    /// Returns the partition count of a topic, or 0 if it is unknown.
    pub(super) fn partition_count(&self, topic: &Str) -> i32 {
        self.partition_counts.get(topic).copied().unwrap_or(0)
    }

    /// Returns the number of tasks of a subtopology, which is 0 unless the topology is ready.
    pub(super) fn task_count(&self, subtopology: &Subtopology) -> i32 {
        let count = max_input_partitions(subtopology, &self.partition_counts);
        count.filter(|_| self.problem.is_none()).unwrap_or(0)
    }
}

/// Returns the names of all topics that a topology reads or writes. A name may be repeated.
pub fn topic_names(topology: &Topology) -> impl Iterator<Item = &Str> {
    topology.subtopologies.iter().flat_map(|subtopology| {
        let internal = internal_topics(subtopology).map(|topic| &topic.name);
        subtopology.source_topics.iter().chain(&subtopology.repartition_sink_topics).chain(internal)
    })
}

/// Returns the topics that a subtopology consumes: its source topics and repartition source topics.
pub(super) fn input_topics(subtopology: &Subtopology) -> impl Iterator<Item = &Str> {
    let repartition = subtopology.repartition_source_topics.iter().map(|topic| &topic.name);
    subtopology.source_topics.iter().chain(repartition)
}

/// Returns the index of the subtopology that consumes `topic`.
pub(in crate::group::consumer) fn consumer_of(topology: &Topology, topic: &str) -> Option<usize> {
    topology.subtopologies.iter().position(|subtopology| input_topics(subtopology).any(|name| name == topic))
}

/// Returns an upper bound on both the encoded size and the memory of a topology, in bytes.
pub(in crate::group::consumer) fn topology_bytes(topology: &Topology) -> usize {
    let string_bytes = |string: &Str| size_of::<Str>() + string.len();
    let subtopology_bytes = |subtopology: &Subtopology| {
        let configs = internal_topics(subtopology).flat_map(|topic| &topic.topic_configs);
        let groups = subtopology.copartition_groups.iter().map(|group| {
            let lists = [&group.source_topics, &group.source_topic_regex, &group.repartition_source_topics];
            size_of_val(group) + lists.iter().map(|indexes| size_of_val(&***indexes)).sum::<usize>()
        });
        size_of_val(subtopology)
            + subtopology.subtopology_id.len()
            + internal_topics(subtopology).count() * size_of::<TopicInfo>()
            + configs.flat_map(|config| [&config.key, &config.value]).map(string_bytes).sum::<usize>()
            + groups.sum::<usize>()
    };
    topology.subtopologies.iter().map(subtopology_bytes).chain(topic_names(topology).map(string_bytes)).sum()
}

/// Checks everything about a topology that does not depend on the topics that exist.
pub(super) fn validate(topology: &Topology) -> Result<(), GroupError> {
    let subtopologies = &topology.subtopologies;
    if subtopologies.len() > limits::SUBTOPOLOGIES_MAX
        || topology_bytes(topology) > limits::TOPOLOGY_BYTES_MAX
    {
        return Err(invalid(format!(
            "A topology may have at most {} subtopologies and take at most {} bytes.",
            limits::SUBTOPOLOGIES_MAX,
            limits::TOPOLOGY_BYTES_MAX
        )));
    }
    if subtopologies.iter().any(|subtopology| !subtopology.source_topic_regex.is_empty()) {
        let reason = "Streams groups do not support source topic patterns. Use group.protocol=classic.";
        return Err(GroupError::new(ErrorCode::InvalidRequest, reason));
    }
    let is_unusable = |name: &&Str| topic_name::check(name).is_err() || topic_name::is_internal(name);
    if let Some(name) = topic_names(topology).find(is_unusable) {
        let name = truncate_str(name, limits::CLIENT_ID_BYTES_MAX);
        return Err(invalid(format!("The topic {name:?} has an invalid name or is internal to the broker.")));
    }
    let mut ids = BTreeSet::new();
    for subtopology in subtopologies {
        let id = &subtopology.subtopology_id;
        if id.is_empty() || id.len() > limits::PROTOCOL_NAME_BYTES_MAX || !ids.insert(id) {
            let max = limits::PROTOCOL_NAME_BYTES_MAX;
            return Err(invalid(format!("Each subtopology must have a unique ID of 1 to {max} bytes.")));
        }
        validate_subtopology(subtopology).map_err(|reason| invalid(format!("Subtopology {id} {reason}.")))?;
    }
    let sources = subtopologies.iter().flat_map(|subtopology| &subtopology.source_topics);
    let counts = derive_repartition_counts(topology, sources.map(|name| (name.clone(), 1)).collect());
    match subtopologies.iter().flat_map(input_topics).find(|name| !counts.contains_key(*name)) {
        Some(name) => Err(invalid(format!(
            "The partition count of repartition topic {name} cannot be derived from any source topic."
        ))),
        None => Ok(()),
    }
}

fn validate_subtopology(subtopology: &Subtopology) -> Result<(), &'static str> {
    let all_below = |indexes: &[i16], len: usize| {
        indexes.iter().all(|index| usize::try_from(*index).is_ok_and(|index| index < len))
    };
    let has_valid_indexes = subtopology.copartition_groups.iter().all(|group| {
        all_below(&group.source_topics, subtopology.source_topics.len())
            && all_below(&group.repartition_source_topics, subtopology.repartition_source_topics.len())
            && group.source_topic_regex.is_empty()
    });
    if input_topics(subtopology).next().is_none() {
        Err("has no source topic")
    } else if subtopology.state_changelog_topics.iter().any(|topic| topic.partitions != 0) {
        Err("sets the partition count of a changelog topic")
    } else if subtopology.repartition_source_topics.iter().any(|topic| topic.partitions < 0) {
        Err("has a repartition topic with a negative partition count")
    } else if !has_valid_indexes {
        Err("has a copartition group that refers to no topic")
    } else {
        Ok(())
    }
}

/// Returns the partition counts of all topics in the topology. Those of existing topics are kept.
fn decide_partition_counts(
    topology: &Topology,
    existing: &PartitionCounts,
) -> Result<PartitionCounts, Status> {
    let subtopologies = &topology.subtopologies;
    let sources = subtopologies.iter().flat_map(|subtopology| &subtopology.source_topics);
    let missing: BTreeSet<_> = sources.filter(|name| !existing.contains_key(*name)).collect();
    if !missing.is_empty() {
        let detail = format!("Missing source topics: {}.", summarize(missing.into_iter()));
        return Err(status(StatusCode::MissingSourceTopics, detail));
    }
    let mut counts = derive_repartition_counts(topology, existing.clone());
    for subtopology in subtopologies {
        enforce_copartitioning(subtopology, &mut counts)?;
    }
    for subtopology in subtopologies {
        let tasks = max_input_partitions(subtopology, &counts).unwrap_or(1);
        counts.extend(subtopology.state_changelog_topics.iter().map(|topic| (topic.name.clone(), tasks)));
    }
    match existing.iter().find(|(name, found)| counts[*name] != **found) {
        Some((name, found)) => Err(status(
            StatusCode::IncorrectlyPartitionedTopics,
            format!("Topic {name} has {found} partitions, but the topology requires {}.", counts[name]),
        )),
        None => Ok(counts),
    }
}

/// Adds the repartition topics to `counts`.
///
/// Unless the application fixes its count or it is already in `counts`, a repartition topic gets one
/// partition for each task that writes to it. Topologies may have cycles, such as in a foreign-key join, so a
/// subtopology is handled as soon as the count of any of its inputs is known.
fn derive_repartition_counts(topology: &Topology, mut counts: PartitionCounts) -> PartitionCounts {
    let topics = topology.subtopologies.iter().flat_map(|subtopology| &subtopology.repartition_source_topics);
    counts.extend(
        topics.filter(|topic| topic.partitions > 0).map(|topic| (topic.name.clone(), topic.partitions)),
    );
    let mut pending: Vec<_> = topology.subtopologies.iter().collect();
    loop {
        let pending_before = pending.len();
        pending.retain(|subtopology| {
            let Some(tasks) = max_input_partitions(subtopology, &counts) else { return true };
            for name in &subtopology.repartition_sink_topics {
                counts.entry(name.clone()).or_insert(tasks);
            }
            false
        });
        if pending.len() == pending_before {
            return counts;
        }
    }
}

/// Gives the topics of each copartition group the same partition count.
///
/// Source topics and repartition topics with a fixed count must already agree, and the others adopt their
/// count. If there are only others, they adopt the highest count among them.
fn enforce_copartitioning(subtopology: &Subtopology, counts: &mut PartitionCounts) -> Result<(), Status> {
    for group in &subtopology.copartition_groups {
        let sources = group.source_topics.iter().map(|index| &subtopology.source_topics[*index as usize]);
        let (fixed, flexible): (Vec<_>, Vec<_>) = (group.repartition_source_topics.iter())
            .map(|index| &subtopology.repartition_source_topics[*index as usize])
            .partition(|topic| topic.partitions > 0);
        let mut fixed = sources.chain(fixed.iter().map(|topic| &topic.name)).map(|name| (name, counts[name]));
        let required = match fixed.next() {
            Some((first, required)) => match fixed.find(|(_, count)| *count != required) {
                Some((other, count)) => {
                    let detail = format!(
                        "Topics {first} and {other} must be copartitioned, but have {required} and {count} \
                         partitions."
                    );
                    return Err(status(StatusCode::IncorrectlyPartitionedTopics, detail));
                }
                None => required,
            },
            None => flexible.iter().map(|topic| counts[&topic.name]).max().unwrap_or(1),
        };
        counts.extend(flexible.iter().map(|topic| (topic.name.clone(), required)));
    }
    Ok(())
}

fn max_input_partitions(subtopology: &Subtopology, counts: &PartitionCounts) -> Option<i32> {
    input_topics(subtopology).filter_map(|name| counts.get(name).copied()).max()
}

fn internal_topics(subtopology: &Subtopology) -> impl Iterator<Item = &TopicInfo> {
    subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics)
}

fn summarize<'a>(names: impl ExactSizeIterator<Item = &'a Str>) -> String {
    let unnamed = names.len().saturating_sub(NAMED_IN_STATUS_MAX);
    let named = names.take(NAMED_IN_STATUS_MAX).map(Str::as_str).collect::<Vec<_>>().join(", ");
    if unnamed == 0 { named } else { format!("{named} and {unnamed} more") }
}

pub(super) fn status(code: StatusCode, detail: impl Into<Str>) -> Status {
    Status { status_code: code as i8, status_detail: detail.into() }
}

fn invalid(reason: String) -> GroupError {
    GroupError::new(ErrorCode::StreamsInvalidTopology, reason)
}
