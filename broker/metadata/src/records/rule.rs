//! The stored form of a [rule](crate::messaging::rule).

use rkyv::{Archive, Deserialize, Serialize};

use super::TopicIdBytes;
pub use super::access::Authority;

/// A rule between MQTT topics and a Kafka topic. Only its owner can change.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Rule {
    /// The ID of the rule's queue, under which its position is stored.
    pub id: [u8; 16],
    pub vhost: String,
    pub name: String,
    pub direction: Direction,
    /// The topic filter of a rule to Kafka, or the template of a rule to MQTT, such as `devices/{key}/set`.
    pub mqtt_topic: String,
    /// The name of the topic with `topic_id`.
    pub kafka_topic: String,
    pub topic_id: TopicIdBytes,
    pub owner: Authority,
}

/// The direction of a [`Rule`], with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Direction {
    /// Messages become records, whose key is this level of the MQTT topic, counted from 1, or else the whole topic.
    ToKafka { key_level: Option<u16> },
    /// Records become messages. The rule starts at the end of this many partitions, and at the start of later ones.
    ToMqtt { partitions_from_end: u32 },
}
