//! Checks a workload against the broker's limits, which `docs/reference/limits.md` lists.

use super::demand::Demand;
use super::traffic::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES};
use super::workload::{Protocol, Workload};
use crate::number::compact;

pub(super) const MIB: f64 = 1_048_576.0;

const TOPIC_PARTITIONS_MAX: f64 = 100_000.0;
const STANDALONE_PARTITIONS_MAX: f64 = 4_000_000.0;
const CLUSTER_PARTITIONS_MAX: f64 = 1_000_000.0;

/// Checks that some configuration of the broker accepts the records.
pub(super) fn check_record(workload: &Workload) -> Result<(), String> {
    let (protocol, mib_max) = match workload.protocol {
        Protocol::Kafka => ("a Kafka batch", 128.0),
        Protocol::Amqp => ("an AMQP message", 96.0),
        Protocol::Mqtt => ("an MQTT message", 16.0),
    };
    if message_bytes(workload) > mib_max * MIB {
        return Err(format!("the requirements cannot be met: {protocol} is limited to {mib_max} MiB"));
    }
    Ok(())
}

/// Checks that a cluster of `nodes` can hold the partitions or queues.
pub(super) fn check_partitions(demand: &Demand, nodes: u32) -> Result<(), String> {
    let (owner, max) = if nodes > 1 {
        ("cluster", CLUSTER_PARTITIONS_MAX)
    } else {
        ("standalone node", STANDALONE_PARTITIONS_MAX)
    };
    if demand.partitions() > max {
        let (max, unit) = (compact(max), demand.workload().protocol.partitions_name());
        return Err(format!("the requirements cannot be met: a {owner} holds at most {max} {unit}"));
    }
    Ok(())
}

/// Returns the memory that each of `nodes` needs to admit the partitions or queues (`docs/operate/sizing.md`).
pub(super) fn admission_bytes(demand: &Demand, nodes: f64, shards: f64) -> f64 {
    let queue_kib = if demand.workload().protocol == Protocol::Amqp { 64.0 + 16.0 * shards } else { 0.0 };
    let kib =
        if nodes > 1.0 { ((16.0 + queue_kib) * 3.0 / nodes.max(3.0)).max(8.0) } else { 8.0 + queue_kib };
    demand.partitions() * kib * 1024.0
}

/// Describes what the user must change before the broker accepts the workload.
pub(super) fn settings(workload: &Workload) -> Vec<String> {
    let mut settings = Vec::new();
    let exceeded = match workload.protocol {
        Protocol::Kafka if message_bytes(workload) > MIB + 12.0 => Some("message.max.bytes"),
        Protocol::Amqp if message_bytes(workload) > 16.0 * MIB => Some("amqp.max.message.bytes"),
        _ => None,
    };
    settings.extend(exceeded.map(|setting| {
        format!("Raise {setting}, whose default rejects this size; see docs/develop/large-messages.md.")
    }));
    if workload.protocol == Protocol::Kafka && workload.partitions > TOPIC_PARTITIONS_MAX {
        settings.push(format!(
            "A topic has at most {} partitions, so divide them among at least {} topics.",
            compact(TOPIC_PARTITIONS_MAX),
            (workload.partitions / TOPIC_PARTITIONS_MAX).ceil()
        ));
    }
    settings
}

/// Returns the size of the largest message or Kafka batch.
fn message_bytes(workload: &Workload) -> f64 {
    match workload.protocol {
        Protocol::Kafka => {
            workload.batch_bytes.max(workload.record_bytes + RECORD_HEADER_BYTES + BATCH_HEADER_BYTES)
        }
        Protocol::Amqp | Protocol::Mqtt => workload.record_bytes,
    }
}
