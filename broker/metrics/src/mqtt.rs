//! The metrics of a shard's MQTT connections, sessions and retained messages.

use reactor::metrics::{Counter, Gauge};

/// The counts of the MQTT connections on one shard.
#[derive(Debug, Default)]
#[allow(missing_docs, reason = "the fields are named after their metrics")]
pub struct MqttTraffic {
    pub connections: Gauge,
    pub received: Counter,
    pub rejected: Counter,
    pub sent: Counter,
    pub withheld: Counter,
    pub denied: Counter,
}

/// The MQTT metrics of one shard. The metric declarations describe each number.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs, reason = "the fields are named after their metrics")]
pub struct MqttSnapshot {
    pub connections: u64,
    pub received: u64,
    pub rejected: u64,
    pub sent: u64,
    pub withheld: u64,
    pub denied: u64,
    pub sessions: u64,
    pub subscriptions: u64,
    pub queued_messages: u64,
    pub session_bytes: u64,
    pub dropped_messages: u64,
    pub expired_messages: u64,
    pub wills: u64,
    pub retained_messages: u64,
    pub retained_bytes: u64,
    pub retained_rejected: u64,
}
