//! Restricts what clients may do with the internal topics in which coordinators store their state. Every
//! lookup on behalf of a client ([`view`](crate::view)) applies these rules; the broker's own accesses do
//! not.
//!
//! Writing to such a topic would change other clients' committed offsets, and deleting its records, adding
//! partitions or deleting it would lose them. These operations are therefore forbidden for all principals.
//!
//! Kafka 4.x rejects writes and record deletion with the same error code, except for writes with client id
//! `__admin_client`. It does let clients add partitions to these topics and delete them, after which groups
//! have lost their committed offsets.
//!
//! `__half_checks` holds no state, so only writes are forbidden there: they would forge check-backs.

use broker_config::BrokerConfig;
use broker_config::topic_config::{self, Overrides};
use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::image::MetadataImage;
use crate::topic_name::{
    self, HALF_CHECKS_TOPIC, MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC, OFFSETS_TOPIC, SHARE_TOPIC,
    TRANSACTIONS_TOPIC,
};
use crate::view::Operation;

/// Checks whether clients may perform `operation` on `topic`.
///
/// # Errors
/// Returns a message for the client. The error code is always `INVALID_TOPIC_EXCEPTION`.
pub(crate) fn check(topic: &str, operation: Operation) -> Result<(), &'static str> {
    if topic == HALF_CHECKS_TOPIC && operation == Operation::Write {
        return Err("Cannot append to an internal topic: only the broker writes check-backs.");
    }
    if !topic_name::has_coordinator(topic) {
        return Ok(());
    }
    match operation {
        // The coordinator retains what it needs regardless of the topic's configuration, and works with any
        // partition count.
        Operation::Describe | Operation::DescribeConfigs | Operation::Read | Operation::AlterConfigs => {
            Ok(())
        }
        Operation::ListOffsets | Operation::Fetch | Operation::Create | Operation::AutoCreate => Ok(()),
        Operation::Write if is_injected(InjectedBug::ClientsWriteOffsets) => Ok(()),
        Operation::Write => {
            Err("Cannot append to an internal topic: its coordinator stores its state there.")
        }
        Operation::DeleteRecords => {
            Err("Cannot delete records of an internal topic: its coordinator needs them.")
        }
        Operation::CreatePartitions if is_injected(InjectedBug::ClientsGrowOffsets) => Ok(()),
        Operation::CreatePartitions => {
            Err("Cannot add partitions to an internal topic: its coordinator would no longer find its state.")
        }
        Operation::Delete => Err("Cannot delete an internal topic: its coordinator's state would be lost."),
    }
}

/// Checks that a topic's overrides cannot make `__half_checks` lose check-backs, and that an internal topic, to
/// which no client publishes, does not get `replication=async`.
///
/// # Errors
/// Returns a message for the client. The error code is `INVALID_CONFIG`.
pub fn check_overrides(topic: &str, overrides: &Overrides) -> Result<(), String> {
    if topic_name::is_internal(topic) && topic_config::has_async_replication(overrides) {
        return Err("An internal topic cannot have replication=async.".to_owned());
    }
    let is_compacted = overrides.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
    if topic == HALF_CHECKS_TOPIC && is_compacted {
        return Err(format!(
            "{topic} cannot be compacted, because all check-backs of a group have the same key."
        ));
    }
    Ok(())
}

/// Returns the configured partition count and replication factor of an internal topic, or `None` for
/// other topics.
pub fn configured_layout(topic: &str, config: &BrokerConfig, image: &MetadataImage) -> Option<(i32, i16)> {
    match topic {
        OFFSETS_TOPIC => {
            Some((config.group.offsets_topic_partitions, config.group.offsets_topic_replication_factor))
        }
        TRANSACTIONS_TOPIC => Some((config.transaction.partitions, config.transaction.replication_factor)),
        SHARE_TOPIC => Some((config.queue.state_partitions, config.queue.state_replication_factor)),
        MQTT_SESSIONS_TOPIC => {
            Some((mqtt_session_partitions(config, image), config.queue.state_replication_factor))
        }
        MQTT_RETAINED_TOPIC => Some((1, config.queue.state_replication_factor)),
        // A checker needs its committed offsets too, so further replicas would not make it more available.
        HALF_CHECKS_TOPIC => Some((1, config.group.offsets_topic_replication_factor)),
        _ => None,
    }
}

/// The lowest default partition count of `__mqtt_sessions`.
const MQTT_SESSION_PARTITIONS_MIN: i32 = 4;
/// The highest partition count of `__mqtt_sessions`. Routes have one bit for each partition.
const MQTT_SESSION_PARTITIONS_MAX: i32 = 64;

/// Returns the partition count for a new `__mqtt_sessions`, by default one for each shard of the cluster.
fn mqtt_session_partitions(config: &BrokerConfig, image: &MetadataImage) -> i32 {
    let shards: i32 = image.assignable_nodes().map(|node| node.shards as i32).sum();
    config
        .mqtt
        .session_partitions
        .unwrap_or(shards.clamp(MQTT_SESSION_PARTITIONS_MIN, MQTT_SESSION_PARTITIONS_MAX))
}

/// Kafka's default partition count for coordinator topics, which is allowed regardless of the configuration.
const DEFAULT_COORDINATOR_PARTITIONS: i32 = 50;

/// Checks that a coordinator's topic is not created with more partitions than `configured` or the default.
///
/// The choice cannot be undone, and each coordinator partition reserves several megabytes of disk.
///
/// # Errors
/// Returns a message for the client. The error code is `POLICY_VIOLATION`.
pub fn check_partitions(topic: &str, partitions: usize, configured: i32) -> Result<(), String> {
    let max_partitions = if topic == MQTT_SESSIONS_TOPIC {
        MQTT_SESSION_PARTITIONS_MAX
    } else {
        configured.max(DEFAULT_COORDINATOR_PARTITIONS)
    };
    if topic_name::has_coordinator(topic) && partitions > max_partitions as usize {
        let config_prefix = match topic {
            OFFSETS_TOPIC => "offsets.topic",
            TRANSACTIONS_TOPIC => "transaction.state.log",
            SHARE_TOPIC => "share.coordinator.state.topic",
            _ => return Err(format!("{topic} may have at most {max_partitions} partitions.")),
        };
        return Err(format!(
            "{topic} may have at most {max_partitions} partitions; see {config_prefix}.num.partitions."
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_offsets_topic_requires_configuration() {
        assert!(
            check_partitions(OFFSETS_TOPIC, 50, 3).is_ok() && check_partitions(OFFSETS_TOPIC, 51, 3).is_err()
        );
        assert!(
            check_partitions(OFFSETS_TOPIC, 200, 200).is_ok() && check_partitions("orders", 200, 3).is_ok()
        );
    }

    #[test]
    fn clients_can_read_but_not_modify_internal_topics() {
        use Operation::{
            AlterConfigs, AutoCreate, Create, CreatePartitions, Delete, DeleteRecords, Read, Write,
        };
        for topic in ["__consumer_offsets", "__transaction_state", "__share_group_state"] {
            assert!(
                [Read, AlterConfigs, Create, AutoCreate].iter().all(|allowed| check(topic, *allowed).is_ok())
            );
            assert!(
                [Write, DeleteRecords, CreatePartitions, Delete]
                    .iter()
                    .all(|rejected| check(topic, *rejected).is_err())
            );
        }
        assert!(
            [Write, DeleteRecords, CreatePartitions, Delete].iter().all(|any| check("orders", *any).is_ok())
        );
    }
}
