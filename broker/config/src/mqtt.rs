//! Settings for MQTT clients and their sessions.

use crate::definition::{Check, Scope, settings};

settings! {
    /// Settings for MQTT clients and their sessions.
    pub struct MqttSettings in MQTT {
        /// How long a session may stay offline before it is deleted with its queued messages. This also applies to
        /// existing sessions and to MQTT 3.1.1, and limits the Session Expiry Interval of MQTT 5. If not set, only
        /// that interval ends a session.
        "mqtt.session.expiry.max.seconds" => session_expiry_max_s: Option<u32> = None, check: Check::AtLeast(1),
            scope: Scope::ClusterWide;
        /// The number of partitions of the internal topic that stores MQTT sessions, and so the number of cores that
        /// can serve them. By default it is the number of shards in the cluster, but at least 4 and at most 64.
        /// Cannot be changed after the first MQTT client has connected.
        "mqtt.session.partitions" => session_partitions: Option<i32> = None, check: Check::Between(1, 64);
        /// The number of unacknowledged QoS 1 and 2 messages that one session may have; -1 or 0 means no limit. A
        /// session at this limit misses new messages, which its publishers and other sessions do not notice.
        "mqtt.session.queued.messages.max" => session_queued_messages_max: i64 = Some("-1"),
            check: Check::AtLeast(-1), scope: Scope::ClusterWide;
        /// The maximum size of one session's unacknowledged messages. A session at this limit misses new messages.
        /// Each message counts with its topic, its properties and about 300 more bytes. The free disk space and the
        /// storage quota also limit a session, unless this is -1 or 0.
        "mqtt.session.queued.bytes.max" => session_queued_bytes_max: Option<i64> = None,
            check: Check::AtLeast(-1), scope: Scope::ClusterWide;
        /// Whether an MQTT 3.1 or 3.1.1 client is disconnected when it publishes to a topic that its topic
        /// permissions deny. These versions cannot reject a message, so by default it is acknowledged and
        /// dropped. Most clients repeat the message after each reconnect, and then deliver no other.
        "mqtt.disconnect.on.denied.publish" => disconnect_on_denied_publish: bool = Some("false"),
            scope: Scope::ClusterWide;
    }
}

impl MqttSettings {
    /// Returns whether the free disk space and the storage quota bound the backlog of each session.
    pub fn applies_size_rule(&self) -> bool {
        self.session_queued_bytes_max.is_none_or(|bytes| bytes > 0)
    }
}
