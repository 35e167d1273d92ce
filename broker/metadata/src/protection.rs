//! Decides which topics, groups and queues are protected against deletion.
//!
//! `deletion.protection` is a setting of topics and of groups. An AMQP queue uses that of the topic that it owns or,
//! with `x-source`, that of its internal group.

use broker_config::group::REDRIVE_GROUP_SUFFIX;
use broker_config::topic_config::DELETION_PROTECTION;
use wire::kafka::Uuid;

use crate::image::{MetadataImage, Topic};
use crate::messaging::queue::{QueueDefinition, QueueStorage, QueueType};

impl MetadataImage {
    /// Returns whether a topic must not be deleted or trimmed, for its own sake or that of an AMQP queue that reads it.
    pub fn is_topic_protected(&self, topic: &Topic) -> bool {
        let mut queues = self.messaging().queues_of_topic(&topic.id);
        // A restore replaces internal topics, and deletes its other topics if it is canceled.
        !topic.internal
            && !topic.config.is_restoring()
            && (topic.config.is_protected || queues.any(|queue| self.is_queue_protected(queue)))
    }

    /// Returns whether a group and its offsets must not be deleted.
    pub fn is_group_protected(&self, group: &str) -> bool {
        let value = self.group_overrides(group).and_then(|overrides| overrides.get(DELETION_PROTECTION));
        value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    }

    /// Returns whether an AMQP queue itself is protected.
    pub fn is_queue_protected(&self, queue: &QueueDefinition) -> bool {
        match queue.storage {
            QueueStorage::Topic(id) => self.topic_by_id(&id).is_some_and(|topic| topic.config.is_protected),
            QueueStorage::Source(_) => self.is_group_protected(&queue.group()),
            QueueStorage::Temporary { .. } => false,
        }
    }

    /// Returns whether an AMQP queue must not be deleted or purged, for its own sake or that of its source.
    pub fn keeps_queue(&self, queue: &QueueDefinition) -> bool {
        let topic = queue.topic().and_then(|id| self.topic_by_id(&id));
        topic.filter(|topic| !topic.config.is_restoring()).is_some_and(|topic| {
            self.is_queue_protected(queue)
                || (queue.kind != QueueType::Stream && self.protects_backlogs(&topic.id))
        })
    }

    /// Returns whether the queue or the offsets that a group has on a topic must not be purged or deleted.
    pub fn is_backlog_protected(&self, group: &str, topic: &Uuid) -> bool {
        // No topic waits for a redrive.
        self.is_group_protected(group)
            || (self.protects_backlogs(topic) && !group.ends_with(REDRIVE_GROUP_SUFFIX))
    }

    /// With `retention.consumed`, dropping the backlog of a reader also trims the topic.
    fn protects_backlogs(&self, topic: &Uuid) -> bool {
        let config = self.topic_by_id(topic).map(|topic| &topic.config);
        config.is_some_and(|it| it.is_protected && it.retention_consumed && !it.is_mirror())
    }
}
