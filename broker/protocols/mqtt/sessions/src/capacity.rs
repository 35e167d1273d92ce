//! Divides a node's memory for MQTT among its session coordinators.

use broker_ledger::{Budget, Plan};
use broker_messaging::limits::LARGEST_MESSAGE_BYTES;
use broker_metadata::image::MetadataImage;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;

use crate::limits::Budgets;

/// The budgets that all shards of a node share, in bytes.
pub(crate) struct Capacity {
    sessions: usize,
    relays: usize,
    pub(crate) routes: usize,
}

impl Capacity {
    pub(crate) fn of(plan: &Plan<'_>) -> Self {
        let [sessions, relays, routes] = [Budget::MqttSessions, Budget::MqttRelays, Budget::MqttRoutes]
            .map(|budget| plan.bytes(budget) as usize);
        Self { sessions, relays, routes }
    }

    /// Returns the limits of each coordinator on this node.
    pub(crate) fn per_coordinator(&self, image: &MetadataImage) -> Budgets {
        let count = coordinators_max(image).max(1);
        // One large message in transit must not cause the rejection of others.
        Budgets { sessions: self.sessions / count, relays: self.relays / count + LARGEST_MESSAGE_BYTES }
    }
}

/// Returns the number of partitions that this node must be able to lead: its own part, and that of a failed node.
fn coordinators_max(image: &MetadataImage) -> usize {
    let Some(topic) = image.topic(MQTT_SESSIONS_TOPIC) else { return image.shards() as usize };
    let local =
        topic.partitions.iter().filter(|partition| partition.replica_on(image.local_node()).is_some());
    local.count().min(2 * topic.partitions.len().div_ceil(image.assignable_nodes().count().max(1)))
}
