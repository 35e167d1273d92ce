//! Decisions about topics: request in, records or a refusal out. Pure: the image and the rules are given, time and
//! randomness too. Codes and sentences are those of Kafka's `ReplicationControlManager`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wire::kafka::{ErrorCode, Str, Uuid};

use crate::config::BrokerConfig;
use crate::config::definition::{Definition, Kind, elements};
use crate::control::commands::{
    Assignment, CreatedTopic, DeletedTopic, MorePartitions, NewTopic, Refusal, TopicKey,
};
use crate::control::limits::{
    CONFIG_VALUE_BYTES_MAX, LIST_ELEMENTS_MAX, PARTITIONS_MAX, PARTITIONS_PER_REQUEST_MAX,
    TOPIC_PARTITIONS_MAX,
};
use crate::control::placement::Placer;
use crate::metadata::ids::{NodeId, ShardId};
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::internal_topic::{self, Operation};
use crate::metadata::records::{PartitionRecord, Record};
use crate::metadata::topic_config::{self, Overrides};
use crate::metadata::topic_name;

/// What a decision looks at.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    /// The state that the decision starts from.
    pub image: &'a MetadataImage,
    /// The broker's settings.
    pub config: &'a BrokerConfig,
}

/// Records that make an answer true.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision<T> {
    /// Nothing when nothing changes.
    pub records: Vec<Record>,
    /// The answer once they are durable.
    pub answer: T,
}

type Decided<T> = Result<Decision<T>, Refusal>;

/// Where one partition shall be.
#[derive(Debug, Clone)]
struct Row {
    nodes: Vec<NodeId>,
    /// Named by who asked; else the placement chooses.
    shard: Option<ShardId>,
}

/// Where each partition shall be, by index.
type Replicas = Vec<Row>;

/// Makes one topic under the given id, with `partitions_max` partitions at most.
///
/// # Errors
/// What Kafka answers to `CreateTopics`.
pub fn create(rules: Rules<'_>, topic: &NewTopic, id: Uuid, partitions_max: usize) -> Decided<CreatedTopic> {
    let name = topic.name.as_str();
    if name == "__cluster_metadata" {
        let text = format!("Creation of internal topic {name} is prohibited.");
        return Err(Refusal::new(ErrorCode::InvalidRequest, text));
    }
    topic_name::check(name).map_err(|text| Refusal::new(ErrorCode::InvalidTopicException, text))?;
    if rules.image.topic(name).is_some() {
        let text = format!("Topic '{name}' already exists.");
        return Err(Refusal::new(ErrorCode::TopicAlreadyExists, text));
    }
    if let Some(other) = colliding(rules.image, name) {
        let text = format!("Topic '{name}' collides with existing topic: {other}");
        return Err(Refusal::new(ErrorCode::InvalidTopicException, text));
    }
    let replicas = replicas(rules, topic, partitions_max)?;
    internal_topic::check_partitions(name, replicas.len(), rules.config.group.offsets_topic_partitions)
        .map_err(|text| Refusal::new(ErrorCode::PolicyViolation, text))?;
    let overrides = new_overrides(rules, topic)?;
    let mut records = vec![Record::Topic { topic: id.0, name: name.to_owned() }];
    let (partitions, factor) =
        (replicas.len() as i32, replicas.first().map_or(0, |row| row.nodes.len()) as i16);
    records.extend(partition_records(rules.image, id, None, replicas));
    records.extend(overrides.iter().map(|(name, value)| Record::TopicConfig {
        topic: id.0,
        name: name.clone(),
        value: Some(value.clone()),
    }));
    let answer = CreatedTopic {
        id,
        name: topic.name.detached(),
        partitions,
        replication_factor: factor,
        overrides: Arc::new(overrides),
    };
    Ok(Decision { records, answer })
}

/// The topic for whose name this one may be taken. Those of the broker are made whoever was first, and count as if they were there.
fn colliding<'a>(image: &'a MetadataImage, name: &str) -> Option<&'a str> {
    if topic_name::is_internal(name) {
        return None;
    }
    image.colliding(name).map(Str::as_str).or_else(|| topic_name::colliding_internal(name))
}

/// A topic that is used before anyone made it: default settings, or those of the broker's own topics.
pub fn automatic(config: &BrokerConfig, name: &Str) -> NewTopic {
    let group = &config.group;
    if name.as_str() == topic_name::OFFSETS_TOPIC {
        let text = |value: String| Some(Str::from(value));
        return NewTopic {
            name: name.detached(),
            partitions: group.offsets_topic_partitions,
            replication_factor: group.offsets_topic_replication_factor,
            configs: vec![(Str::from("segment.bytes"), text(group.offsets_topic_segment_bytes.to_string()))],
            ..NewTopic::default()
        };
    }
    NewTopic { name: name.detached(), partitions: -1, replication_factor: -1, ..NewTopic::default() }
}

/// The answer for a topic that is there already.
pub fn existing(topic: &Topic) -> CreatedTopic {
    CreatedTopic {
        id: topic.id,
        name: topic.name.clone(),
        partitions: topic.partitions.len() as i32,
        replication_factor: topic.partitions.first().map_or(0, |first| first.replicas.len()) as i16,
        overrides: Arc::clone(&topic.overrides),
    }
}

/// Deletes one topic.
///
/// # Errors
/// What Kafka answers to `DeleteTopics`.
pub fn delete(rules: Rules<'_>, key: &TopicKey) -> Decided<DeletedTopic> {
    if !rules.config.log.delete_topics {
        return Err(Refusal::new(ErrorCode::TopicDeletionDisabled, "Topic deletion is disabled."));
    }
    let topic = match key {
        TopicKey::Name(name) => {
            rules.image.topic(name).ok_or_else(|| unknown_topic(ErrorCode::UnknownTopicOrPartition))
        }
        TopicKey::Id(id) => {
            rules.image.topic_by_id(id).ok_or_else(|| unknown_topic(ErrorCode::UnknownTopicId))
        }
    }?;
    check_internal(&topic.name, Operation::Delete)?;
    let records = vec![Record::RemoveTopic { topic: topic.id.0 }];
    Ok(Decision { records, answer: DeletedTopic { id: topic.id, name: topic.name.clone() } })
}

/// Adds partitions to one topic, `partitions_max` at most.
///
/// # Errors
/// What Kafka answers to `CreatePartitions`.
pub fn more_partitions(rules: Rules<'_>, more: &MorePartitions, partitions_max: usize) -> Decided<()> {
    let image = rules.image;
    let topic = image.topic(&more.topic).ok_or_else(|| unknown_topic(ErrorCode::UnknownTopicOrPartition))?;
    let (name, has) = (topic.name.as_str(), topic.partitions.len());
    check_internal(name, Operation::Grow)?;
    let invalid = |text| Err(Refusal::new(ErrorCode::InvalidPartitions, text));
    let wanted = usize::try_from(more.count).unwrap_or(0);
    if wanted == has {
        return invalid(format!("Topic already has {has} partition(s)."));
    }
    if wanted < has {
        let count = more.count;
        return invalid(format!(
            "The topic {name} currently has {has} partition(s); {count} would not be an increase."
        ));
    }
    let added = wanted - has;
    check_limits(rules, name, added, partitions_max)?;
    let factor = topic.partitions.first().map_or(1, |first| first.replicas.len());
    let replicas = match &more.assignments {
        Some(assignments) if assignments.len() != added => {
            let text = format!(
                "Attempted to add {added} additional partition(s), but only {} assignment(s) were specified.",
                assignments.len()
            );
            return Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, text));
        }
        Some(assignments) => {
            let checked = assignments.iter().map(|nodes| manual(image, nodes, Some(factor)));
            checked.collect::<Result<Replicas, _>>()?
        }
        None => spread(image, added, factor),
    };
    let records = partition_records(image, topic.id, Some(topic), replicas).collect();
    Ok(Decision { records, answer: () })
}

/// Refuses what clients may not do with the broker's own topics.
pub(super) fn check_internal(topic: &str, operation: Operation) -> Result<(), Refusal> {
    internal_topic::check(topic, operation)
        .map_err(|text| Refusal::new(ErrorCode::InvalidTopicException, text))
}

fn unknown_topic(code: ErrorCode) -> Refusal {
    let text = match code {
        ErrorCode::UnknownTopicId => "This server does not host this topic ID.",
        _ => "This server does not host this topic-partition.",
    };
    Refusal::new(code, text)
}

fn replicas(rules: Rules<'_>, topic: &NewTopic, partitions_max: usize) -> Result<Replicas, Refusal> {
    if !topic.assignments.is_empty() {
        check_limits(rules, &topic.name, topic.assignments.len(), partitions_max)?;
        return manual_replicas(rules.image, topic);
    }
    let factor = match topic.replication_factor {
        -1 => rules.config.log.default_replication_factor,
        factor if factor <= 0 => {
            let text = "Replication factor must be larger than 0, or -1 to use the default value.";
            return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, text));
        }
        factor => factor,
    };
    let partitions = match topic.partitions {
        -1 => rules.config.log.num_partitions,
        partitions if partitions <= 0 => {
            let text = "Number of partitions was set to an invalid non-positive value.";
            return Err(Refusal::new(ErrorCode::InvalidPartitions, text));
        }
        partitions => partitions,
    };
    let nodes = rules.image.nodes().len();
    let mut factor = usize::try_from(factor).unwrap_or(1);
    if factor > nodes {
        if !topic_name::is_internal(&topic.name) {
            let shards = rules.image.broker_ids().are_shards();
            let what = if shards { "node(s), of which each broker is a shard, are" } else { "broker(s) are" };
            let text = format!(
                "Unable to replicate the partition {factor} time(s): The target replication factor of {factor} \
                 cannot be reached because only {nodes} {what} registered."
            );
            return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, text));
        }
        factor = nodes;
    }
    let partitions = usize::try_from(partitions).unwrap_or(1);
    check_limits(rules, &topic.name, partitions, partitions_max)?;
    Ok(spread(rules.image, partitions, factor))
}

/// Leaders one after another over the nodes, followers on those that come next.
fn spread(image: &MetadataImage, partitions: usize, factor: usize) -> Replicas {
    let nodes: Vec<_> = image.nodes().map(|node| node.id).collect();
    let from = image.next_log().0 as usize;
    let row = |at: usize| {
        let steps = 0..factor.min(nodes.len());
        Row { nodes: steps.map(|step| nodes[(from + at + step) % nodes.len()]).collect(), shard: None }
    };
    (0..partitions).map(row).collect()
}

fn manual_replicas(image: &MetadataImage, topic: &NewTopic) -> Result<Replicas, Refusal> {
    let contradiction = |what| {
        let text = format!("A manual partition assignment was specified, but {what} was not set to -1.");
        Err(Refusal::new(ErrorCode::InvalidRequest, text))
    };
    if topic.replication_factor != -1 {
        return contradiction("replication factor");
    }
    if topic.partitions != -1 {
        return contradiction("numPartitions");
    }
    let invalid = |text: String| Refusal::new(ErrorCode::InvalidReplicaAssignment, text);
    let mut rows = BTreeMap::new();
    let mut factor = None;
    for Assignment { partition, brokers } in &topic.assignments {
        if rows.contains_key(partition) {
            let text = format!("Found multiple manual partition assignments for partition {partition}");
            return Err(invalid(text));
        }
        let row = manual(image, brokers, factor)?;
        factor = Some(row.nodes.len());
        rows.insert(*partition, row);
    }
    if rows.keys().copied().ne(0..rows.len() as i32) {
        return Err(invalid("partitions should be a consecutive 0-based integer sequence".to_owned()));
    }
    Ok(rows.into_values().collect())
}

fn manual(image: &MetadataImage, brokers: &[i32], factor: Option<usize>) -> Result<Row, Refusal> {
    let invalid = |text: String| Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, text));
    if brokers.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    let mut seen = BTreeSet::new();
    let mut row = Row { nodes: Vec::new(), shard: None };
    for &broker in brokers {
        let Some((node, shard)) = image.place_of_broker(broker) else {
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, but no such broker is registered."
            ));
        };
        if !seen.insert(broker) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} more than once."
            ));
        }
        if row.nodes.contains(&node) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} and another shard of its node, which \
                 fail together."
            ));
        }
        row.nodes.push(node);
        row.shard = row.shard.or(shard);
    }
    match factor {
        Some(factor) if factor != brokers.len() => invalid(format!(
            "The manual partition assignment includes a partition with {} replica(s), but this is not consistent \
             with previous partitions, which have {factor} replica(s).",
            brokers.len()
        )),
        _ => Ok(row),
    }
}

/// Before anything is made for them. Consumers need the broker's own topics, whoever has used up what there is.
fn check_limits(
    Rules { image, config }: Rules<'_>,
    topic: &str,
    added: usize,
    partitions_max: usize,
) -> Result<(), Refusal> {
    let refuse = |text: String| Err(Refusal::new(ErrorCode::PolicyViolation, text));
    if added > partitions_max {
        return refuse(format!(
            "Excessively large number of partitions per request: it may create {PARTITIONS_PER_REQUEST_MAX} in all."
        ));
    }
    if image.topic(topic).map_or(0, |topic| topic.partitions.len()) + added > TOPIC_PARTITIONS_MAX {
        return refuse(format!(
            "A topic may have no more than {TOPIC_PARTITIONS_MAX} partitions: clients refuse more."
        ));
    }
    let has = image.partition_count();
    if topic_name::is_internal(topic) {
        return Ok(());
    }
    if has + added > PARTITIONS_MAX {
        return refuse(format!(
            "The cluster may have no more than {PARTITIONS_MAX} partitions, whatever the settings are, and has {has}: \
             topics must be deleted first."
        ));
    }
    let shards: u64 = image.nodes().map(|node| u64::from(node.shards)).sum();
    let most = config.store.shard_partitions_max.saturating_mul(shards.max(1));
    if (has + added) as u64 > most {
        return refuse(format!(
            "With its number of cores the cluster may have no more than {most} partitions, and has {has}: topics must be \
             deleted first, or shard.partitions.max raised."
        ));
    }
    Ok(())
}

fn new_overrides(rules: Rules<'_>, topic: &NewTopic) -> Result<Overrides, Refusal> {
    let mut overrides = Overrides::new();
    if topic_name::is_internal(&topic.name) {
        // Nothing but their coordinator deletes from the broker's own topics.
        for name in ["retention.ms", "retention.bytes"] {
            overrides.insert(name.to_owned(), "-1".to_owned());
        }
        let bytes = rules.config.group.offsets_topic_segment_bytes;
        overrides.insert("segment.bytes".to_owned(), bytes.to_string());
    }
    for (name, value) in &topic.configs {
        let Some(value) = value else {
            let text = format!("Null value not supported for topic configs: {}", name.as_str());
            return Err(Refusal::new(ErrorCode::InvalidConfig, text));
        };
        overrides.insert(name.as_str().to_owned(), checked_override(name, value)?);
    }
    Ok(overrides)
}

/// One setting of a topic, as it is kept.
fn checked_override(name: &str, value: &str) -> Result<String, Refusal> {
    let invalid = |text| Refusal::new(ErrorCode::InvalidConfig, text);
    let definition =
        topic_config::find(name).ok_or_else(|| invalid(format!("Unknown topic config name: {name}")))?;
    check_size(definition, value)?;
    definition.check(value).map_err(|refused| invalid(refused.to_string()))?;
    Ok(definition.canonical(value))
}

/// Refuses a value that is longer than what is kept, before anything is made of it.
pub(super) fn check_size(definition: &Definition, value: &str) -> Result<(), Refusal> {
    let text = if value.len() > CONFIG_VALUE_BYTES_MAX {
        format!(
            "The configuration value cannot be added because it exceeds the maximum value size of \
             {CONFIG_VALUE_BYTES_MAX} bytes."
        )
    } else if definition.kind == Kind::List && elements(value).nth(LIST_ELEMENTS_MAX).is_some() {
        format!("The list of {} may have no more than {LIST_ELEMENTS_MAX} elements.", definition.name)
    } else {
        return Ok(());
    };
    Err(Refusal::new(ErrorCode::InvalidConfig, text))
}

/// The records of new partitions, behind those that `topic` has. The logs of their preferred leaders are numbered without gaps.
fn partition_records<'a>(
    image: &'a MetadataImage,
    id: Uuid,
    topic: Option<&'a Topic>,
    rows: Replicas,
) -> impl Iterator<Item = Record> {
    let (first_index, first_log) = (topic.map_or(0, |topic| topic.partitions.len()), image.next_log().0);
    let (mut placer, count) = (Placer::new(image, topic), rows.len());
    rows.into_iter().enumerate().map(move |(at, row)| {
        let place = placer.next(row.nodes[0], row.shard);
        let logs = row.nodes.iter().map(|node| node.0).zip((first_log + at as u64..).step_by(count));
        Record::Partition {
            topic: id.0,
            index: (first_index + at) as i32,
            state: PartitionRecord::new(logs, place.0),
        }
    })
}
