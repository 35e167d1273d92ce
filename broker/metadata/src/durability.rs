//! Decides which topics and queues acknowledge records before they are synced (decision 0111).

use crate::image::{MetadataImage, Topic};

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
