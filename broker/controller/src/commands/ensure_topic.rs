//! Creates a topic automatically on first use, including the internal topics.

use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::internal_topic;
use broker_metadata::view::{Operation, TopicRef};
use wire::kafka::Str;

use super::create_topic::{CreateTopic, CreatedTopic, create};
use crate::command::{Command, CommandContext, Decision, DecisionResult};

/// Creates the topic with this name unless it exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnsureTopic(pub Str);

impl Command for EnsureTopic {
    type Response = CreatedTopic;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<CreatedTopic> {
        if let Ok(topic) = context.view().find(TopicRef::Name(&self.0), Operation::Describe) {
            return Ok(Decision { records: Vec::new(), response: existing(context.image, topic) });
        }
        context.view().authorize_topic(&self.0, Operation::AutoCreate)?;
        let topic = auto_create_spec(context.config, context.image, &self.0);
        let topic = super::namespaces::prepare_topic(context.image, &topic)?;
        create(context, &topic)
    }
}

/// Returns the specification of an auto-created topic: the broker defaults, or the configured layout of an
/// internal topic.
fn auto_create_spec(config: &BrokerConfig, image: &MetadataImage, name: &Str) -> CreateTopic {
    let (partitions, replication_factor) =
        internal_topic::configured_layout(name, config, image).unwrap_or((-1, -1));
    CreateTopic { name: name.detached(), partitions, replication_factor, ..CreateTopic::default() }
}

/// Returns the response for a topic that already exists.
fn existing(image: &MetadataImage, topic: &Topic) -> CreatedTopic {
    let partitions = &image.source_of(topic).partitions;
    CreatedTopic {
        id: topic.id,
        name: topic.name.clone(),
        partitions: partitions.len() as i32,
        replication_factor: partitions.first().map_or(0, |first| first.replicas.len()) as i16,
        overrides: Arc::clone(&topic.overrides),
    }
}
