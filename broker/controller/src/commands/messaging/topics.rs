//! The topics of queues: their names and settings, and the Kafka requests that they reject.

use broker_config::ids::ShardAddress;
use broker_config::topic_config::{self, Overrides};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::arguments::{SOURCE, Subject};
use broker_metadata::messaging::declaration::QueueDeclaration;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType, StreamRetention};
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name;
use broker_metadata::view::{AccessError, Operation, TopicRef};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::command::{CommandContext, CommandError, DecisionResult};
use crate::commands::create_topic::{CreateTopic, CreatedTopic, create_near};
use crate::commands::wanted_replicas;
use crate::limits::{
    EXCHANGE_DELAY_MS_MAX, QUEUE_BATCH_BYTES_MAX, QUEUE_DEDUP_WINDOW_MS, QUEUE_REPLICAS_MIN,
    QUEUE_SEGMENT_BYTES, STREAM_SEGMENT_BYTES,
};

/// The lowest valid `segment.bytes`.
const SEGMENT_BYTES_MIN: i64 = 1 << 20;

/// The settings that Kafka clients cannot change on the topic of a queue, because the queue would lose or reject
/// messages.
const PROTECTED_SETTINGS: [&str; 12] = [
    "cleanup.policy",
    "compression.type",
    "delay.enable",
    "delay.ms.max",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.ttl.ms",
    "retention.bytes",
    "retention.consumed",
    "retention.ms",
    "unclean.leader.election.enable",
];

/// The settings that a queue takes from its policy, and that would have no effect on its topic.
const POLICY_SETTINGS: [&str; 2] = [topic_config::DURABILITY, topic_config::REPLICATION];

const DEDUP_WINDOW: &str = "dedup.window.ms";

type Setting = (&'static str, String);

/// Rejects a Kafka request if the topic belongs to a queue. `advice` ends the error message.
pub(in crate::commands) fn check_unowned(
    image: &MetadataImage,
    topic: &Topic,
    code: ErrorCode,
    advice: &str,
) -> Result<(), CommandError> {
    let Some(queue) = image.messaging().owner_of_topic(&topic.id) else { return Ok(()) };
    let owner = if queue.is_delay_queue { Subject::exchange } else { Subject::queue };
    let owner = owner(&queue.vhost, &queue.name);
    Err(CommandError::new(code, format!("Topic '{}' belongs to the AMQP {owner}. {advice}", topic.name)))
}

/// Checks that the overrides of any topic may become `updated`, as far as queues are concerned.
pub(in crate::commands) fn check_change(
    image: &MetadataImage,
    topic: &Topic,
    updated: &Overrides,
) -> Result<(), CommandError> {
    let is_changed = |name: &&str| updated.get(*name) != topic.overrides.get(*name);
    if let Some(name) = POLICY_SETTINGS.into_iter().find(is_changed) {
        let advice = format!("Set its {name} with a policy instead.");
        check_unowned(image, topic, ErrorCode::InvalidConfig, &advice)?;
    }
    // The messages of a delay queue are deduplicated in their destinations, and may pass through it more than once.
    let is_delay_queue =
        image.messaging().owner_of_topic(&topic.id).is_some_and(|queue| queue.is_delay_queue);
    match PROTECTED_SETTINGS.into_iter().chain(is_delay_queue.then_some(DEDUP_WINDOW)).find(is_changed) {
        Some(name) => {
            check_unowned(image, topic, ErrorCode::InvalidConfig, &format!("Its {name} cannot be changed."))
        }
        None => Ok(()),
    }
}

/// Returns the records that delete a queue, or the exchange of a delay queue, with the topic that it owns.
pub(in crate::commands) fn removal_records(queue: &QueueDefinition) -> impl Iterator<Item = Record> + use<> {
    let (vhost, name) = (queue.vhost.to_string(), queue.name.to_string());
    let definition = if queue.is_delay_queue {
        MessagingRecord::RemoveExchange { vhost, name }
    } else {
        MessagingRecord::RemoveQueue { vhost, name }
    };
    let topic = match queue.storage {
        QueueStorage::Topic(topic) => Some(Record::RemoveTopic { topic: topic.0 }),
        QueueStorage::Source(_) | QueueStorage::Temporary { .. } => None,
    };
    std::iter::once(definition.into()).chain(topic)
}

/// Creates the topic of a queue. It is named after the queue if that name is free and the user may create it.
pub(super) fn create_for_queue(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    id: Uuid,
    queue: &QueueDeclaration,
    kind: QueueType,
    retention: StreamRetention,
) -> DecisionResult<CreatedTopic> {
    let (image, preferred) = (context.image, format!("{}{}", vhost.prefix, queue.name));
    let is_available = topic_name::check(&preferred).is_ok()
        && !topic_name::normalized(&preferred).starts_with("__")
        && !image.has_topic(&preferred)
        && image.colliding(&preferred).is_none()
        && !image.messaging().is_in_other_namespace(vhost, &preferred)
        && context.view().unaudited().authorize_topic(&preferred, Operation::Create).is_ok();
    let name = if is_available { preferred } else { generated_name(vhost, id) };
    let settings =
        if kind == QueueType::Stream { stream_settings(retention).into() } else { queue_settings() };
    create_topic(context, name, settings, queue.preferred_shard)
}

/// Creates the topic in which the messages of a delayed exchange wait.
pub(super) fn create_for_delays(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    id: Uuid,
) -> DecisionResult<CreatedTopic> {
    let mut settings = queue_settings();
    settings
        .extend([("delay.enable", true.to_string()), ("delay.ms.max", EXCHANGE_DELAY_MS_MAX.to_string())]);
    create_topic(context, generated_name(vhost, id), settings, None)
}

/// Returns the ID of the topic that `x-source` names.
pub(super) fn find_source(
    context: &CommandContext<'_>,
    vhost: &Vhost,
    queue: &str,
    name: &str,
) -> Result<Uuid, Exception> {
    let queue = Subject::queue(&vhost.name, queue);
    // This comes first, so that the error does not reveal whether the topic exists.
    if !context.image.namespaces().have_same_owner(&vhost.prefix, name) {
        let reason = format!("topic '{name}' and {queue} are not in the same namespace");
        return Err(ReplyCode::AccessRefused.because(reason));
    }
    let topic = context.view().find(TopicRef::Name(name), Operation::Read).map_err(|error| {
        if error == AccessError::TOPIC {
            let user = context.session.principal.user().unwrap_or_default();
            ReplyCode::AccessRefused.because(format!("user '{user}' has no Kafka ACL to read topic '{name}'"))
        } else {
            ReplyCode::NotFound.because(format!("no topic '{name}' for {SOURCE} of {queue}"))
        }
    })?;
    let problem = if topic.internal {
        "is an internal topic"
    } else if topic.is_view() {
        "is a view; use its source with x-filter"
    } else if context.image.messaging().owner_of_topic(&topic.id).is_some() {
        "belongs to another queue"
    } else {
        return Ok(topic.id);
    };
    Err(queue.invalid_argument(SOURCE, format!("topic '{name}' {problem}")))
}

/// Returns the records that update the topic of a stream whose retention has changed.
pub(super) fn retention_records(stream: &QueueDefinition) -> impl Iterator<Item = Record> + use<> {
    let topic = stream.topic().unwrap_or_default().0;
    let record =
        move |(name, value): Setting| Record::TopicConfig { topic, name: name.into(), value: Some(value) };
    stream_settings(stream.settings.retention).into_iter().map(record)
}

/// Returns the record that gives the topic of a queue the default deduplication window, unless it has a window.
pub(super) fn deduplication_record(image: &MetadataImage, queue: Uuid) -> Option<Record> {
    let QueueStorage::Topic(topic) = image.messaging().queue_by_id(&queue)?.storage else { return None };
    let config = &image.operator_view().find(TopicRef::Id(topic), Operation::Read).ok()?.config;
    (config.dedup_window_ms == 0).then(|| Record::TopicConfig {
        topic: topic.0,
        name: DEDUP_WINDOW.into(),
        value: Some(QUEUE_DEDUP_WINDOW_MS.to_string()),
    })
}

fn generated_name(vhost: &Vhost, id: Uuid) -> String {
    format!("{}amqp-{id}", vhost.prefix)
}

fn queue_settings() -> Vec<Setting> {
    let unlimited =
        StreamRetention { segment_bytes: Some(QUEUE_SEGMENT_BYTES), ..StreamRetention::default() };
    stream_settings(unlimited).into_iter().chain([("retention.consumed", true.to_string())]).collect()
}

fn stream_settings(retention: StreamRetention) -> [Setting; 3] {
    let segment_bytes = retention.segment_bytes.unwrap_or(STREAM_SEGMENT_BYTES);
    [
        ("retention.ms", retention.age_ms.unwrap_or(-1)),
        ("retention.bytes", retention.bytes.unwrap_or(-1)),
        ("segment.bytes", segment_bytes.clamp(SEGMENT_BYTES_MIN, i32::MAX.into())),
    ]
    .map(|(name, value)| (name, value.to_string()))
}

/// Creates a topic with one partition. It overrides every broker default that could make a queue lose messages.
fn create_topic(
    context: &mut CommandContext<'_>,
    name: String,
    mut settings: Vec<Setting>,
    preferred_shard: Option<ShardAddress>,
) -> DecisionResult<CreatedTopic> {
    // This error is more helpful than that of the partition limit, which a new queue often reaches at the same time.
    crate::capacity::check_queue_limit(context.image, context.config, 1)?;
    settings.extend([
        ("cleanup.policy", "delete".to_owned()),
        ("compression.type", "producer".to_owned()),
        ("max.message.bytes", QUEUE_BATCH_BYTES_MAX.to_string()),
        ("unclean.leader.election.enable", false.to_string()),
    ]);
    let wanted = context.config.log.default_replication_factor.max(QUEUE_REPLICAS_MIN as i16);
    let factor = context.image.assignable_nodes().count().clamp(1, wanted.unsigned_abs().into());
    let topic = CreateTopic {
        name: name.into(),
        partitions: 1,
        replication_factor: factor as i16,
        assignments: Vec::new(),
        allows_similar_name: false,
        configs: settings
            .into_iter()
            .map(|(name, value)| (Str::from_static(name), Some(value.into())))
            .collect(),
    };
    context.charge_values(topic.configs.iter().map(|(_, value)| value));
    let mut created = create_near(context, &topic, preferred_shard)?;
    wanted_replicas::record_if_capped(context.image, &mut created.records, wanted);
    Ok(created)
}
