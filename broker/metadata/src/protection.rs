//! Decides which topics, groups and queues are protected against deletion.
//!
//! `deletion.protection` is a setting of topics and of groups. An AMQP queue uses that of the topic that it owns or,
//! with `x-source`, that of its internal group. A protected group also protects the topics in which it has queues.

use broker_config::group::REDRIVE_GROUP_SUFFIX;
use broker_config::topic_config::DELETION_PROTECTION;
use wire::kafka::{Str, Uuid};

use crate::accounting::group_topics_bytes;
use crate::image::{MetadataImage, Topic};
use crate::messaging::queue::{GROUP_PREFIX, QueueDefinition, QueueStorage, QueueType};
use crate::records::TopicIdBytes;

impl MetadataImage {
    /// Returns whether a topic must not be deleted or trimmed, for its own sake or that of a queue that reads it.
    pub fn is_topic_protected(&self, topic: &Topic) -> bool {
        let mut queues = self.messaging().queues_of_topic(&topic.id);
        // A restore replaces internal topics, and deletes its other topics if it is canceled.
        !topic.internal
            && !topic.config.is_restoring()
            && (topic.config.is_protected
                || self.protected_reader(&topic.id).is_some()
                || queues.any(|queue| self.is_queue_protected(queue)))
    }

    /// Returns a protected share group or POP group that has queues in a topic.
    pub fn protected_reader(&self, topic: &Uuid) -> Option<&Str> {
        let (found, group) = self.protected_readers.range((topic.0, Str::default())..).next()?;
        (*found == topic.0).then_some(group)
    }

    /// Returns the groups whose coordinators keep [`Self::topics_of_group`] up to date: the protected ones, and those
    /// whose topics were recorded for a change to their settings.
    pub fn tracked_groups(&self) -> impl Iterator<Item = &Str> {
        self.group_topics.keys()
    }

    /// Returns whether a group is one of the [`Self::tracked_groups`].
    pub fn is_group_tracked(&self, group: &str) -> bool {
        self.group_topics.contains_key(group)
    }

    /// Returns the topics in which a tracked group has queues, in ascending order. Some may have been deleted.
    pub fn topics_of_group(&self, group: &str) -> &[TopicIdBytes] {
        self.group_topics.get(group).map(Vec::as_slice).unwrap_or_default()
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
                || (queue.storage == QueueStorage::Topic(topic.id)
                    && self.protected_reader(&topic.id).is_some())
                || (queue.kind != QueueType::Stream && self.protects_backlogs(&topic.id))
        })
    }

    /// Returns whether the queue or the offsets that a group has on a topic must not be purged or deleted.
    pub fn is_backlog_protected(&self, group: &str, topic: &Uuid) -> bool {
        // No topic waits for a redrive.
        self.is_group_protected(group)
            || (self.protects_backlogs(topic) && !group.ends_with(REDRIVE_GROUP_SUFFIX))
    }

    /// Returns whether a topic is protected and has `retention.consumed`, so that a reader which drops its backlog
    /// would trim it.
    pub fn protects_backlogs(&self, topic: &Uuid) -> bool {
        let config = self.topic_by_id(topic).map(|topic| &topic.config);
        config.is_some_and(|it| it.is_protected && it.retention_consumed && !it.is_mirror())
    }

    /// Replaces the topics of a group. It is also called when the group's protection has changed.
    pub(crate) fn set_group_topics(&mut self, group: &str, topics: Vec<TopicIdBytes>) {
        let id = Str::from(group);
        if let Some(old) = self.group_topics.get(group) {
            self.accounted_bytes -= group_topics_bytes(group, old.len());
            for topic in old {
                self.protected_readers.remove_mut(&(*topic, id.clone()));
            }
        }
        if self.is_group_protected(group) && !group.starts_with(GROUP_PREFIX) {
            for topic in &topics {
                self.protected_readers.insert_mut((*topic, id.clone()));
            }
        } else if topics.is_empty() {
            self.group_topics.remove_mut(group);
            return;
        }
        self.accounted_bytes += group_topics_bytes(group, topics.len());
        self.group_topics.insert_mut(id, topics);
    }
}
