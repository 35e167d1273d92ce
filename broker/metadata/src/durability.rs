//! Decides which topics and queues acknowledge records before they are synced, and which before they are
//! replicated.

use crate::image::{MetadataImage, Topic};
use crate::messaging::queue::QueueDefinition;

impl QueueDefinition {
    /// Returns whether the queue, whose messages are in `topic`, can confirm them before they are committed. Length
    /// limits, a time to live of 0, delays and deduplication decide on committed messages.
    pub fn allows_early_confirms(&self, topic: &Topic) -> bool {
        let settings = &self.settings;
        !topic.config.hides_records()
            && settings.length_max.or(settings.bytes_max).is_none()
            && settings.message_ttl_ms != Some(0)
    }
}

impl MetadataImage {
    /// Returns whether a topic, or the queue that it stores, has `durability=async`. A queue follows only its policy,
    /// and an internal topic is never asynchronous.
    pub fn is_async(&self, topic: &Topic) -> bool {
        match self.messaging().owner_of_topic(&topic.id) {
            Some(queue) => queue.settings.is_async,
            None => topic.config.is_async() && !topic.internal,
        }
    }

    /// Returns whether `replication=async` is in effect for a topic. The topic of a queue follows only its policy.
    pub fn has_async_replication(&self, topic: &Topic) -> bool {
        match self.messaging().owner_of_topic(&topic.id) {
            Some(queue) => queue.settings.has_async_replication && queue.allows_early_confirms(topic),
            None => topic.config.has_async_replication(),
        }
    }
}
