//! Creates a topic (`CreateTopics`).

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_config::topic_config::{self, Overrides};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::access::ForwardId;
use broker_metadata::view::Operation;
use broker_metadata::{internal_topic, topic_name};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::alter_configs::check_size;
use super::new_partitions::{
    Assignments, bounded_partition_work, check_limits, manual_assignment, partition_records,
    round_robin_assignment,
};
use super::{memory_topics, views, wanted_replicas};
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use crate::random;

/// The specification of a topic to create.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CreateTopic {
    /// The topic name.
    pub name: Str,
    /// The partition count, or -1 for the broker's default. Must be -1 if `assignments` is given.
    pub partitions: i32,
    /// The replication factor, or -1 for the broker's default. Must be -1 if `assignments` is given.
    pub replication_factor: i16,
    /// The manual replica assignment, or empty to let the controller choose.
    pub assignments: Vec<Assignment>,
    /// The configuration overrides. Null values are rejected.
    pub configs: Vec<(Str, Option<Str>)>,
    /// Whether the name may differ from another only in `.` and `_`. Kafka forbids that because of its metric names.
    /// Nothing here depends on the rule, so it does not apply to RocketMQ's topics or to copies of existing topics.
    pub allows_similar_name: bool,
}

/// The manual replica assignment of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The partition index.
    pub partition: i32,
    /// The broker ids, preferred leader first.
    pub brokers: Vec<i32>,
}

/// A topic that was created, or that would be if the request were not validate-only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The topic id, or zero for a validate-only request.
    pub id: Uuid,
    /// The topic name.
    pub name: Str,
    /// The partition count.
    pub partitions: i32,
    /// The replication factor.
    pub replication_factor: i16,
    /// The topic's configuration overrides.
    pub overrides: Arc<Overrides>,
}

impl Command for CreateTopic {
    type Response = CreatedTopic;

    fn key(&self) -> impl Hash + Eq {
        &self.name
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        Some(CommandError::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
    }

    fn estimated_work(&self, _: &MetadataImage, _: Mode) -> u64 {
        partition_work(self)
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<CreatedTopic> {
        context.charge_values(self.configs.iter().map(|(_, value)| value));
        context.view().authorize_topic(&self.name, Operation::Create)?;
        let topic = super::namespaces::prepare_topic(context.image, self)?;
        // Charge for the partitions even on failure: they may have been assigned before the topic was
        // rejected.
        create(context, &topic).inspect_err(|_| context.work += partition_work(self))
    }
}

/// Creates one topic. The caller has already authorized the request.
pub(super) fn create(context: &mut CommandContext<'_>, topic: &CreateTopic) -> DecisionResult<CreatedTopic> {
    create_near(context, topic, None)
}

/// Like [`create`], with a preference for the shard of the first partition.
pub(super) fn create_near(
    context: &mut CommandContext<'_>,
    topic: &CreateTopic,
    preferred_shard: Option<ShardAddress>,
) -> DecisionResult<CreatedTopic> {
    let name = topic.name.as_str();
    if name == "__cluster_metadata" {
        let text = format!("Creation of internal topic {name} is prohibited.");
        return Err(CommandError::new(ErrorCode::InvalidRequest, text));
    }
    topic_name::check(name).map_err(|text| CommandError::new(ErrorCode::InvalidTopicException, text))?;
    if context.image.has_topic(name) {
        let text = format!("Topic '{name}' already exists.");
        return Err(CommandError::new(ErrorCode::TopicAlreadyExists, text));
    }
    if let Some(other) = colliding(context.image, name).filter(|_| !topic.allows_similar_name) {
        let text = format!("Topic '{name}' collides with existing topic: {other}");
        return Err(CommandError::new(ErrorCode::InvalidTopicException, text));
    }
    let is_view = views::is_view(topic);
    let mut replicas = if is_view { Assignments::new() } else { assign_replicas(context, topic)? };
    if let Some((first, address)) = replicas.first_mut().zip(preferred_shard) {
        first.prefer(context.image, address);
    }
    internal_topic::check_partitions(
        name,
        replicas.len(),
        internal_topic::configured_layout(name, context.config, context.image).unwrap_or_default().0,
    )
    .map_err(|text| CommandError::new(ErrorCode::PolicyViolation, text))?;
    let overrides = new_overrides(context, topic)?;
    super::tiering::check_settings(context, name, None, &overrides)?;
    let (partitions, factor) = if is_view {
        views::check_new(context, topic, &overrides)?
    } else {
        (replicas.len(), replicas.first().map_or(0, |assignment| assignment.nodes.len()))
    };
    let id = fresh_id(context.image)?;
    context.partitions_left -= replicas.len();
    if !topic_name::is_internal(name) {
        context.mutated_partitions = replicas.len();
    }
    let mut records = vec![Record::Topic { topic: id.0, name: name.to_owned() }];
    records.extend(partition_records(
        context.image,
        id,
        name,
        None,
        memory_topics::is_requested(topic),
        replicas,
    ));
    // Internal topics follow their own settings instead.
    let has_default_factor = topic.replication_factor == -1 && topic.assignments.is_empty();
    if has_default_factor && !memory_topics::is_requested(topic) && !topic_name::is_internal(name) {
        let wanted = context.config.log.default_replication_factor;
        wanted_replicas::record_if_capped(context.image, &mut records, wanted);
    }
    records.extend(overrides.iter().map(|(name, value)| Record::TopicConfig {
        topic: id.0,
        name: name.clone(),
        value: Some(value.clone()),
    }));
    if is_view {
        super::forwards::claim(context, ForwardId::View(name.to_owned()), &mut records)?;
    }
    let response = CreatedTopic {
        id: if context.mode == Mode::Apply { id } else { Uuid::ZERO },
        name: topic.name.detached(),
        partitions: partitions as i32,
        replication_factor: factor as i16,
        overrides: Arc::new(overrides),
    };
    Ok(Decision { records, response })
}

/// Returns the topic that `name` collides with. Internal topics count even before they exist, and can
/// themselves always be created.
fn colliding<'a>(image: &'a MetadataImage, name: &str) -> Option<&'a str> {
    if topic_name::is_internal(name) {
        return None;
    }
    // A RocketMQ topic outside a namespace must not block a name inside it.
    let other = image.colliding(name).filter(|other| image.namespaces().have_same_owner(name, other));
    other.map(Str::as_str).or_else(|| topic_name::colliding_internal(name))
}

fn assign_replicas(context: &CommandContext<'_>, topic: &CreateTopic) -> Result<Assignments, CommandError> {
    let is_in_memory = memory_topics::is_requested(topic);
    if is_in_memory {
        memory_topics::check_new(topic)?;
    }
    if !topic.assignments.is_empty() {
        check_limits(context, &topic.name, 0, topic.assignments.len())?;
        return manual_replicas(context.image, topic);
    }
    let log = &context.config.log;
    let defaults = internal_topic::configured_layout(&topic.name, context.config, context.image)
        .unwrap_or((log.num_partitions, log.default_replication_factor));
    let factor = match topic.replication_factor {
        -1 if is_in_memory => 1,
        -1 => defaults.1,
        factor if factor <= 0 => {
            let text = "Replication factor must be larger than 0, or -1 to use the default value.";
            return Err(CommandError::new(ErrorCode::InvalidReplicationFactor, text));
        }
        factor => factor,
    };
    let partitions = match topic.partitions {
        -1 => defaults.0,
        partitions if partitions <= 0 => {
            let text = "Number of partitions was set to an invalid non-positive value.";
            return Err(CommandError::new(ErrorCode::InvalidPartitions, text));
        }
        partitions => partitions,
    };
    let nodes = context.image.assignable_nodes().count();
    let mut factor = usize::try_from(factor).unwrap_or(1);
    // Kafka fails whenever the replication factor exceeds the number of brokers. Corelane fails only if the
    // client asked for that factor explicitly, or if no node is available. For the default factor and for
    // internal topics, it lowers the factor to the number of nodes, until further nodes join.
    if factor > nodes {
        if nodes == 0 || (!topic_name::is_internal(&topic.name) && topic.replication_factor != -1) {
            let shards = context.image.broker_ids(context.image.local_node()).is_per_shard();
            let what = if shards { "node(s) (each broker is a shard of one) are" } else { "broker(s) are" };
            let text = format!(
                "Unable to replicate the partition {factor} time(s): The target replication factor of {factor} \
                 cannot be reached because only {nodes} {what} registered."
            );
            return Err(CommandError::new(ErrorCode::InvalidReplicationFactor, text));
        }
        factor = nodes;
    }
    let partitions = usize::try_from(partitions).unwrap_or(1);
    check_limits(context, &topic.name, 0, partitions)?;
    Ok(round_robin_assignment(context.image, partitions, factor))
}

fn manual_replicas(image: &MetadataImage, topic: &CreateTopic) -> Result<Assignments, CommandError> {
    let contradiction = |what| {
        let text = format!("A manual partition assignment was specified, but {what} was not set to -1.");
        Err(CommandError::new(ErrorCode::InvalidRequest, text))
    };
    if topic.replication_factor != -1 {
        return contradiction("replication factor");
    }
    if topic.partitions != -1 {
        return contradiction("numPartitions");
    }
    let invalid = |text: String| CommandError::new(ErrorCode::InvalidReplicaAssignment, text);
    let mut assignments = BTreeMap::new();
    let mut factor = None;
    for Assignment { partition, brokers } in &topic.assignments {
        if assignments.contains_key(partition) {
            let text = format!("Found multiple manual partition assignments for partition {partition}");
            return Err(invalid(text));
        }
        let assignment = manual_assignment(image, brokers, factor)?;
        factor = Some(assignment.nodes.len());
        assignments.insert(*partition, assignment);
    }
    if assignments.keys().copied().ne(0..assignments.len() as i32) {
        return Err(invalid("partitions should be a consecutive 0-based integer sequence".to_owned()));
    }
    Ok(assignments.into_values().collect())
}

fn new_overrides(context: &CommandContext<'_>, topic: &CreateTopic) -> Result<Overrides, CommandError> {
    let mut overrides = Overrides::new();
    if topic.name == topic_name::HALF_CHECKS_TOPIC {
        // Check-backs are kept for a day, and deleted in segments of an hour.
        for (name, value) in
            [("cleanup.policy", "delete"), ("retention.ms", "86400000"), ("segment.ms", "3600000")]
        {
            overrides.insert(name.to_owned(), value.to_owned());
        }
    }
    if topic_name::has_coordinator(&topic.name) {
        // Tools expect these values. Regardless of them, only the coordinator deletes records from an
        // internal topic.
        for (name, value) in [("cleanup.policy", "compact"), ("compression.type", "producer")] {
            overrides.insert(name.to_owned(), value.to_owned());
        }
        if topic.name == topic_name::TRANSACTIONS_TOPIC {
            // Losing a commit or abort decision would break atomicity, even in topics that never allowed data
            // loss.
            overrides.insert("unclean.leader.election.enable".to_owned(), "false".to_owned());
        }
        let min_isr = match topic.name.as_str() {
            topic_name::TRANSACTIONS_TOPIC => context.config.transaction.min_isr,
            topic_name::SHARE_TOPIC | topic_name::MQTT_SESSIONS_TOPIC | topic_name::MQTT_RETAINED_TOPIC => {
                context.config.queue.state_min_isr
            }
            _ => None,
        };
        overrides.extend(min_isr.map(|min_isr| ("min.insync.replicas".to_owned(), min_isr.to_string())));
        // Despite its name, `offsets.topic.segment.bytes` also applies to the other internal topics.
        let bytes = context.config.group.offsets_topic_segment_bytes;
        overrides.insert("segment.bytes".to_owned(), bytes.to_string());
    }
    if memory_topics::is_requested(topic) {
        // The broker's default may be compaction, now or later.
        overrides.insert("cleanup.policy".to_owned(), "delete".to_owned());
    }
    for (name, value) in &topic.configs {
        let Some(value) = value else {
            let text = format!("Null value not supported for topic configs: {}", name.as_str());
            return Err(CommandError::new(ErrorCode::InvalidConfig, text));
        };
        overrides.insert(name.as_str().to_owned(), checked_override(name, value)?);
    }
    context
        .image
        .check_topic_overrides(&overrides)
        .and_then(|()| internal_topic::check_overrides(&topic.name, &overrides))
        .map_err(|text| CommandError::new(ErrorCode::InvalidConfig, text))?;
    Ok(overrides)
}

/// Validates a topic override and returns its canonical form.
pub(super) fn checked_override(name: &str, value: &str) -> Result<String, CommandError> {
    let invalid = |text| CommandError::new(ErrorCode::InvalidConfig, text);
    let definition = topic_config::find(name)
        .ok_or_else(|| invalid(broker_config::unknown_config("topic", name, topic_config::TOPIC)))?;
    if name == topic_config::MIRROR_SOURCE {
        return Err(invalid(format!("Only a link can set {name}. See `corelane link create`.")));
    }
    check_size(definition, value)?;
    definition.check(value).map_err(|error| invalid(error.to_string()))?;
    Ok(definition.canonical(value))
}

fn partition_work(topic: &CreateTopic) -> u64 {
    bounded_partition_work(topic.partitions).max(topic.assignments.len() as u64)
}

/// Returns a random topic id that is not in use.
fn fresh_id(image: &MetadataImage) -> Result<Uuid, CommandError> {
    let failed = |error: std::io::Error| {
        CommandError::new(ErrorCode::UnknownServerError, format!("Failed to read random bytes: {error}."))
    };
    loop {
        let id = random::uuid().map_err(failed)?;
        if !image.has_topic_id(&id) {
            return Ok(id);
        }
    }
}
