//! Settings for MQTT clients and their sessions.

use crate::definition::{Check, Scope, settings};

settings! {
    /// Settings for MQTT clients and their sessions.
    pub struct MqttSettings in MQTT {
        /// The number of unacknowledged QoS 1 and 2 messages that one session may have; -1 means no limit. A
        /// session at this limit misses new messages, which its publishers and other sessions do not notice.
        "mqtt.session.queued.messages.max" => session_queued_messages_max: i64 = Some("100000"),
            check: Check::AtLeast(-1), scope: Scope::ClusterWide;
        /// The size of the unacknowledged messages of one session from which it misses new ones; -1 means no
        /// limit. Each message counts with its topic, its properties and about 300 more bytes.
        "mqtt.session.queued.bytes.max" => session_queued_bytes_max: i64 = Some("-1"),
            check: Check::AtLeast(-1), scope: Scope::ClusterWide;
    }
}
