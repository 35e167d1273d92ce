//! The definition of a rule between MQTT topics and a Kafka topic.

use broker_metadata::messaging::rule::{Direction, Rule};
use serde_derive::{Deserialize, Serialize};

use super::StoredQueue;
use super::access::Owner;

/// The fields of a [`Rule`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RuleDefinition {
    pub(super) vhost: String,
    pub(super) name: String,
    #[serde(with = "DirectionDefinition")]
    direction: Direction,
    mqtt_topic: String,
    kafka_topic: String,
    owner: Owner,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stored: Option<StoredQueue>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Direction", rename_all = "snake_case", deny_unknown_fields)]
enum DirectionDefinition {
    ToKafka { key_level: Option<u16> },
    ToMqtt { partitions_from_end: u32 },
}

impl RuleDefinition {
    pub(super) fn new(rule: Rule, is_backup: bool) -> Self {
        let Rule { id, vhost, name, mut direction, mqtt_topic, kafka_topic, topic_id, owner } = rule;
        // A file has no position, and its import must not send old commands to devices again.
        if !is_backup && let Direction::ToMqtt { partitions_from_end } = &mut direction {
            *partitions_from_end = u32::MAX;
        }
        let stored = is_backup.then_some(StoredQueue { id, topic: topic_id, owns_topic: false });
        Self { vhost, name, direction, mqtt_topic, kafka_topic, owner: Owner(owner), stored }
    }

    /// Returns the rule. Its IDs are zero unless it comes from a backup.
    pub(super) fn to_rule(&self) -> Rule {
        let Self { vhost, name, direction, mqtt_topic, kafka_topic, owner: Owner(owner), stored } =
            self.clone();
        let (id, topic_id) = stored.map(|stored| (stored.id, stored.topic)).unwrap_or_default();
        Rule { id, vhost, name, direction, mqtt_topic, kafka_topic, topic_id, owner }
    }
}
