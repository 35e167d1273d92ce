//! The rules that connect MQTT topics and Kafka topics.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "mqtt-rule/list": List => Vec<Rule>;
    "mqtt-rule/to-kafka": CreateToKafka => Changed;
    "mqtt-rule/from-kafka": CreateFromKafka => Changed;
    "mqtt-rule/transfer": Transfer => Changed;
    "mqtt-rule/delete": Delete => Changed;
}

/// Lists the rules with their state.
#[derive(Debug, Serialize, Deserialize)]
pub struct List {
    /// The virtual host, or `None` for all.
    pub vhost: Option<String>,
}

/// Creates a rule that appends MQTT messages to a Kafka topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateToKafka {
    /// The virtual host.
    pub vhost: String,
    /// The name of the rule.
    pub name: String,
    /// The topic filter that selects the messages.
    pub mqtt_topic: String,
    /// The topic that receives the records.
    pub kafka_topic: String,
    /// The level of the MQTT topic that becomes the key, counted from 1, or `None` for the whole topic.
    pub key_level: Option<u16>,
    /// The user with whose permissions the rule runs, or `None` for the caller.
    pub owner: Option<String>,
}

/// Creates a rule that publishes the records of a Kafka topic to MQTT.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateFromKafka {
    /// The virtual host.
    pub vhost: String,
    /// The name of the rule.
    pub name: String,
    /// The template of the MQTT topic names.
    pub mqtt_topic: String,
    /// The topic whose records are published.
    pub kafka_topic: String,
    /// Whether the existing records are published too.
    #[serde(default)]
    pub from_beginning: bool,
    /// The user with whose permissions the rule runs, or `None` for the caller.
    pub owner: Option<String>,
}

/// Gives a rule another owner.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The virtual host.
    pub vhost: String,
    /// The name of the rule.
    pub name: String,
    /// The new owner, or `None` for the caller.
    pub owner: Option<String>,
}

/// Deletes a rule.
#[derive(Debug, Serialize, Deserialize)]
pub struct Delete {
    /// The virtual host.
    pub vhost: String,
    /// The name of the rule.
    pub name: String,
}

/// The result of a change.
#[derive(Debug, Serialize, Deserialize)]
pub struct Changed {
    /// For a creation, whether the rule did not exist before.
    pub created: bool,
}

/// A rule with its state.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rule {
    /// The virtual host.
    pub vhost: String,
    /// The name of the rule.
    pub name: String,
    /// Which way the messages go.
    pub direction: Direction,
    /// The topic filter, or the template of the topic names.
    pub mqtt_topic: String,
    /// The name of the Kafka topic.
    pub kafka_topic: String,
    /// The source of the record key in a rule to Kafka: `topic`, or a level such as `level 2`.
    pub key: Option<String>,
    /// The user with whose permissions the rule runs.
    pub owner: String,
    /// Whether the rule passes messages on.
    pub state: State,
    /// The number of records that a rule from Kafka has yet to publish, if all its partitions are available.
    pub lag: Option<u64>,
    /// Why the rule is not running.
    pub reason: Option<String>,
}

/// The direction of a rule.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// From MQTT to Kafka.
    ToKafka,
    /// From Kafka to MQTT.
    FromKafka,
}

/// The state of a rule.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The rule passes messages on.
    Running,
    /// The rule waits for an operator, for example because its owner lacks a permission.
    Paused,
    /// A partition or a session coordinator is unavailable or full.
    Stalled,
}
