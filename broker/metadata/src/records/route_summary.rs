//! The stored form of the route summary of an MQTT session coordinator.

use rkyv::{Archive, Deserialize, Serialize};

use super::TopicIdBytes;

/// Patterns that cover all acknowledged subscriptions in one partition of `__mqtt_sessions`.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RouteSummary {
    /// The ID of the topic. The summary says nothing about a later topic with the same name.
    pub topic: TopicIdBytes,
    /// The patterns, one after another. Only the MQTT sessions crate interprets them, and it limits their number.
    pub words: Vec<u32>,
}
