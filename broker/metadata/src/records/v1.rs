//! Format version 1 of the metadata records, in which a partition was a single log on one shard. It is only
//! read, never written.

use rkyv::{Archive, Deserialize};

use super::{EndpointRecord, PartitionRecord, Record, TopicIdBytes};

/// The record types of format version 1, in their original order.
#[derive(Archive, Deserialize)]
pub(super) enum RecordV1 {
    Cluster { id: String },
    Node { node: i32, rack: Option<String>, endpoints: Vec<EndpointRecord> },
    Shards { node: i32, count: u32 },
    NextLogId { next: u64 },
    Topic { topic: TopicIdBytes, name: String },
    Partition { topic: TopicIdBytes, index: i32, log: u64, shard: u32, replicas: Vec<i32>, leader_epoch: i32 },
    Place { topic: TopicIdBytes, index: i32, shard: u32 },
    RemoveTopic { topic: TopicIdBytes },
    TopicConfig { topic: TopicIdBytes, name: String, value: Option<String> },
    BrokerConfig { node: Option<i32>, name: String, value: Option<String> },
    ProducerIds { next: i64 },
    ClientQuota { client_id: Option<String>, name: String, value_bits: Option<u64> },
}

impl RecordV1 {
    /// Converts to the current format, in which the shard number becomes the slot.
    ///
    /// Returns `None` for a partition without exactly one replica, which version 1 never wrote.
    pub(super) fn into_record(self) -> Option<Record> {
        Some(match self {
            Self::Cluster { id } => Record::Cluster { id },
            Self::Node { node, rack, endpoints } => Record::Node { node, rack, endpoints },
            Self::Shards { node, count } => Record::Shards { node, count },
            Self::NextLogId { next } => Record::NextLogId { next },
            Self::Topic { topic, name } => Record::Topic { topic, name },
            Self::Partition { topic, index, log, shard, replicas, leader_epoch } => {
                let [node] = replicas[..] else { return None };
                let state =
                    PartitionRecord { leader_epoch, ..PartitionRecord::new([(node, log)], shard.into()) };
                Record::Partition { topic, index, state: Box::new(state) }
            }
            Self::Place { topic, index, shard } => {
                Record::Slot { topic, index, node: None, slot: shard.into() }
            }
            Self::RemoveTopic { topic } => Record::RemoveTopic { topic },
            Self::TopicConfig { topic, name, value } => Record::TopicConfig { topic, name, value },
            Self::BrokerConfig { node, name, value } => Record::BrokerConfig { node, name, value },
            Self::ProducerIds { next } => Record::ProducerIds { next },
            Self::ClientQuota { client_id, name, value_bits } => {
                Record::ClientQuota { client_id, name, value_bits }
            }
        })
    }
}
