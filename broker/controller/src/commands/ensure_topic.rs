//! Creates a topic automatically on first use, including the internal topics.

use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_metadata::creators::Creator;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::session::Session;
use broker_metadata::view::{Operation, TopicRef};
use broker_metadata::{internal_topic, topic_name};
use reactor::resource::Share;
use wire::kafka::{ErrorCode, Str};

use super::create_topic::{CreateTopic, CreatedTopic, create};
use crate::capacity::{partition_limit, shares};
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};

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
        let decision = create(context, &topic)?;
        check_share(context, &decision.response).map(|()| decision)
    }
}

/// Like [`CreateTopic`], for a protocol that creates a topic with its own settings on first use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateOnFirstUse(pub CreateTopic);

impl Command for CreateOnFirstUse {
    type Response = CreatedTopic;

    fn estimated_work(&self, image: &MetadataImage, mode: Mode) -> u64 {
        self.0.estimated_work(image, mode)
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<CreatedTopic> {
        let decision = self.0.decide(context)?;
        check_share(context, &decision.response).map(|()| decision)
    }
}

/// Like [`CreateTopic`], for a topic that the broker creates with its own permissions because a client needs it. The topic
/// counts towards the share of that client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateForClient(pub CreateTopic, pub Session);

impl Command for CreateForClient {
    type Response = CreatedTopic;

    fn estimated_work(&self, image: &MetadataImage, mode: Mode) -> u64 {
        self.0.estimated_work(image, mode)
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<CreatedTopic> {
        let mut decision = self.0.decide(context)?;
        if let Some(creator) = shares::creator_of(context.image, context.config, &self.1) {
            shares::charge(context.image, creator, &mut decision.records);
        }
        Ok(decision)
    }
}

/// Checks automatic creation for a client without a [share](shares) of its own, so that ever new topic names cannot block
/// explicit creation. Topics do not record how they were created, so it is charged for all partitions without a creator.
fn check_share(context: &CommandContext<'_>, topic: &CreatedTopic) -> Result<(), CommandError> {
    let existing = context.image.partition_count();
    let limit = partition_limit(context.image, context.config).partitions as usize;
    let held = context.image.partitions_of_creator(Creator::NONE);
    if topic.partitions as usize <= Share::HALF.room(held, limit.saturating_sub(existing))
        || topic_name::is_internal(&topic.name)
        || shares::creator_of(context.image, context.config, context.session).is_some()
    {
        return Ok(());
    }
    let message = format!(
        "The cluster has {existing} of at most {limit} partitions, and automatic topic creation stops at half of \
         those that no user is charged for. Create the topic explicitly, or delete unused topics."
    );
    Err(CommandError::new(ErrorCode::PolicyViolation, message))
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
