//! The routing of a message that is not sent.

use serde_derive::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::inventory::Participant;

crate::operations! {
    "route/test": Test => Route;
}

/// Finds the destinations of a message that has either `key` or `mqtt_topic`.
#[derive(Serialize, Deserialize)]
pub struct Test {
    /// The virtual host of the exchange.
    pub vhost: String,
    /// The exchange to which the message is published. The default exchange is `amq.default`.
    pub exchange: String,
    /// The routing key.
    pub key: Option<String>,
    /// The MQTT topic, which takes precedence over `key`.
    pub mqtt_topic: Option<String>,
    /// The headers of the message.
    #[serde(default)]
    pub headers: Map<String, Value>,
    /// The maximum number of queues, and of topics. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The destinations of a message that the caller may see.
#[derive(Serialize, Deserialize)]
pub struct Route {
    /// The queues that would get the message.
    pub queues: Vec<Participant>,
    /// The topics to which the message would be appended, except for the topics of queues.
    pub topics: Vec<Participant>,
    /// Whether there are more queues or topics.
    pub truncated: bool,
    /// The topic under which the message would go to MQTT subscribers, if it does.
    pub mqtt_topic: Option<String>,
    /// Whether the caller may list those subscribers with `mqtt/find-sessions`.
    pub may_list_sessions: bool,
    /// Sentences about delays and obstacles.
    pub notes: Vec<String>,
}
