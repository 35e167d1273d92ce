//! Makes a topic that is used before anybody has made it, the broker's own ones too.

use std::hash::Hash;
use std::sync::Arc;

use wire::kafka::Str;

use super::create_topic::{CreateTopic, CreatedTopic, create};
use crate::config::BrokerConfig;
use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::metadata::image::Topic;
use crate::metadata::internal_topic;
use crate::metadata::view::{Operation, TopicRef};

/// A topic of this name is to be there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnsureTopic(pub Str);

impl Command for EnsureTopic {
    type Answer = CreatedTopic;

    fn key(&self) -> impl Hash + Eq {
        &self.0
    }

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<CreatedTopic> {
        if let Ok(topic) = rules.view().find(TopicRef::Name(&self.0), Operation::Describe) {
            return Ok(Decision { records: Vec::new(), answer: existing(topic) });
        }
        rules.view().may(&self.0, Operation::CreateOnUse)?;
        create(rules, &automatic(rules.config, &self.0))
    }
}

/// Default settings, or those of the broker's own topics.
fn automatic(config: &BrokerConfig, name: &Str) -> CreateTopic {
    let (partitions, replication_factor) = internal_topic::shape(name, config).unwrap_or((-1, -1));
    CreateTopic { name: name.detached(), partitions, replication_factor, ..CreateTopic::default() }
}

/// The answer for a topic that is there already.
fn existing(topic: &Topic) -> CreatedTopic {
    CreatedTopic {
        id: topic.id,
        name: topic.name.clone(),
        partitions: topic.partitions.len() as i32,
        replication_factor: topic.partitions.first().map_or(0, |first| first.replicas.len()) as i16,
        overrides: Arc::clone(&topic.overrides),
    }
}
