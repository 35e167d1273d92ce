//! Makes a topic (`CreateTopics`).

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use wire::kafka::{ErrorCode, Str, Uuid};

use super::alter_configs::check_size;
use super::new_partitions::{Replicas, check_limits, manual, partition_records, partitions_bounded, spread};
use crate::config::topic_config::{self, Overrides};
use crate::control::command::{Command, Decided, Decision, Mode, Refusal, Rules};
use crate::control::random;
use crate::metadata::image::MetadataImage;
use crate::metadata::records::Record;
use crate::metadata::view::Operation;
use crate::metadata::{internal_topic, topic_name};

/// A topic to be made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CreateTopic {
    /// Its name.
    pub name: Str,
    /// How many partitions; −1 is the broker's default, and needed with `assignments`.
    pub partitions: i32,
    /// How many replicas; −1 is the broker's default, and needed with `assignments`.
    pub replication_factor: i16,
    /// Which brokers hold which partition, or nothing.
    pub assignments: Vec<Assignment>,
    /// Settings; a value that is null is refused.
    pub configs: Vec<(Str, Option<Str>)>,
}

/// The brokers of one partition, the leader first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The partition's index.
    pub partition: i32,
    /// The brokers.
    pub brokers: Vec<i32>,
}

/// A topic that was made, or would be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedTopic {
    /// Its id; zero when it was only validated.
    pub id: Uuid,
    /// Its name.
    pub name: Str,
    /// How many partitions.
    pub partitions: i32,
    /// How many replicas.
    pub replication_factor: i16,
    /// The settings that were set on it.
    pub overrides: Arc<Overrides>,
}

impl Command for CreateTopic {
    type Answer = CreatedTopic;

    fn key(&self) -> impl Hash + Eq {
        &self.name
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(Refusal::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
    }

    fn work(&self, _: &MetadataImage, _: Mode) -> u64 {
        partitions_asked(self)
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<CreatedTopic> {
        rules.count_texts(self.configs.iter().map(|(_, value)| value));
        rules.view().may(&self.name, Operation::Create)?;
        // Its partitions may have been laid out before something else of it was refused.
        create(rules, self).inspect_err(|_| rules.work += partitions_asked(self))
    }
}

/// Makes one topic, for whoever may.
pub(super) fn create(rules: &mut Rules<'_>, topic: &CreateTopic) -> Decided<CreatedTopic> {
    let name = topic.name.as_str();
    if name == "__cluster_metadata" {
        let text = format!("Creation of internal topic {name} is prohibited.");
        return Err(Refusal::new(ErrorCode::InvalidRequest, text));
    }
    topic_name::check(name).map_err(|text| Refusal::new(ErrorCode::InvalidTopicException, text))?;
    if rules.image.has_topic(name) {
        let text = format!("Topic '{name}' already exists.");
        return Err(Refusal::new(ErrorCode::TopicAlreadyExists, text));
    }
    if let Some(other) = colliding(rules.image, name) {
        let text = format!("Topic '{name}' collides with existing topic: {other}");
        return Err(Refusal::new(ErrorCode::InvalidTopicException, text));
    }
    let replicas = replicas(rules, topic)?;
    internal_topic::check_partitions(
        name,
        replicas.len(),
        internal_topic::shape(name, rules.config).unwrap_or_default().0,
    )
    .map_err(|text| Refusal::new(ErrorCode::PolicyViolation, text))?;
    let overrides = new_overrides(rules, topic)?;
    let id = fresh_id(rules.image)?;
    rules.partitions_left -= replicas.len();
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
        id: if rules.mode == Mode::Apply { id } else { Uuid::ZERO },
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

fn replicas(rules: &Rules<'_>, topic: &CreateTopic) -> Result<Replicas, Refusal> {
    if !topic.assignments.is_empty() {
        check_limits(rules, &topic.name, (0, topic.assignments.len()))?;
        return manual_replicas(rules.image, topic);
    }
    let log = &rules.config.log;
    let usual = internal_topic::shape(&topic.name, rules.config)
        .unwrap_or((log.num_partitions, log.default_replication_factor));
    let factor = match topic.replication_factor {
        -1 => usual.1,
        factor if factor <= 0 => {
            let text = "Replication factor must be larger than 0, or -1 to use the default value.";
            return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, text));
        }
        factor => factor,
    };
    let partitions = match topic.partitions {
        -1 => usual.0,
        partitions if partitions <= 0 => {
            let text = "Number of partitions was set to an invalid non-positive value.";
            return Err(Refusal::new(ErrorCode::InvalidPartitions, text));
        }
        partitions => partitions,
    };
    let nodes = rules.image.staying().count();
    let mut factor = usize::try_from(factor).unwrap_or(1);
    if factor > nodes {
        if nodes == 0 || (!topic_name::is_internal(&topic.name) && topic.replication_factor != -1) {
            let shards = rules.image.broker_ids(rules.image.local_node()).are_shards();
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
    check_limits(rules, &topic.name, (0, partitions))?;
    Ok(spread(rules.image, partitions, factor))
}

fn manual_replicas(image: &MetadataImage, topic: &CreateTopic) -> Result<Replicas, Refusal> {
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

fn new_overrides(rules: &Rules<'_>, topic: &CreateTopic) -> Result<Overrides, Refusal> {
    let mut overrides = Overrides::new();
    if topic_name::is_internal(&topic.name) {
        // As tools expect. Nothing but their coordinator deletes from the broker's own topics, whatever these say.
        for (name, value) in [("cleanup.policy", "compact"), ("compression.type", "producer")] {
            overrides.insert(name.to_owned(), value.to_owned());
        }
        if topic.name == topic_name::TRANSACTIONS_TOPIC {
            // A decision that is lost tears transactions in topics that have never allowed a loss.
            overrides.insert("unclean.leader.election.enable".to_owned(), "false".to_owned());
            let least = rules.config.transaction.min_isr;
            overrides.extend(least.map(|least| ("min.insync.replicas".to_owned(), least.to_string())));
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
    topic_config::check_together(&overrides).map_err(|text| Refusal::new(ErrorCode::InvalidConfig, text))?;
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

fn partitions_asked(topic: &CreateTopic) -> u64 {
    partitions_bounded(topic.partitions).max(topic.assignments.len() as u64)
}

/// A random id that no topic has.
fn fresh_id(image: &MetadataImage) -> Result<Uuid, Refusal> {
    let failed = |error: std::io::Error| {
        Refusal::new(ErrorCode::UnknownServerError, format!("The kernel gives no random bytes: {error}."))
    };
    loop {
        let id = random::uuid().map_err(failed)?;
        if !image.has_topic_id(&id) {
            return Ok(id);
        }
    }
}
