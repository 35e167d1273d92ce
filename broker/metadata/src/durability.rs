//! Decides which topics and queues acknowledge records before they are synced (decision 0111).

use broker_config::topic_config::selects_async;
use wire::amqp::Table;

use crate::image::{MetadataImage, Topic};
use crate::messaging::policy::DURABILITY;
use crate::namespaces::DEFAULT_PREFIX;
use crate::records::Record;
use crate::records::messaging::MessagingRecord;

impl MetadataImage {
    /// Returns whether a topic, or the queue that it stores, has `durability=async`. A queue follows only its policy,
    /// and an internal topic is never asynchronous.
    pub fn is_async(&self, topic: &Topic) -> bool {
        match self.messaging().owner_of_topic(&topic.id) {
            Some(queue) => queue.settings.is_async,
            None => topic.config.is_async() && !topic.internal,
        }
    }
}

impl Record {
    /// Returns whether the record requires [`ASYNC_DURABILITY`](crate::version::ASYNC_DURABILITY).
    pub fn needs_async_durability(&self) -> bool {
        match self {
            Self::TopicConfig { name, value: Some(value), .. }
            | Self::BrokerConfig { name, value: Some(value), .. } => selects_async(name, value),
            Self::Messaging(record) => match &**record {
                MessagingRecord::Namespace { settings, .. } => settings.iter().any(|(name, value)| {
                    name.strip_prefix(DEFAULT_PREFIX).is_some_and(|name| selects_async(name, value))
                }),
                // An older node would ignore the whole policy, whatever the value is.
                MessagingRecord::Policy { definition, .. } => {
                    Table::decode(definition).is_ok_and(|definition| definition.get(DURABILITY).is_some())
                }
                _ => false,
            },
            _ => false,
        }
    }
}
