//! The metadata records that b8b00ef0 wrote, and those of format 1, which it left in place until its next snapshot.
//!
//! The types that are not copied here have the same layout in format 7. `Authority` has gained `is_unowned` in a byte
//! of padding, which rkyv writes as zero, so every old forward keeps its owner.
#![allow(dead_code, reason = "format 7 has dropped some fields, which only determine the layout here")]

use broker_metadata::records::access::AccessRecord;
use broker_metadata::records::acl::Acl;
use broker_metadata::records::backup::BackupState;
use broker_metadata::records::link::LinkRecord;
use broker_metadata::records::local::LocalRecord;
use broker_metadata::records::loss::LossRecord;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::records::registration::NodeRegistration;
use broker_metadata::records::remote::RemoteRecord;
use broker_metadata::records::user::UserRecord;
use broker_metadata::records::{
    EndpointRecord, LostReplicaRecord, PartitionRecord, QuotaName, QuotaRecord, Record, ReplicaRecord,
    TopicIdBytes,
};
use broker_metadata::version::NodeRoles;
use rkyv::{Archive, Deserialize};

use crate::archive;

/// The cluster version of 0.1.0, which replaces all earlier ones. The nodes raise it further once they run.
const CLUSTER_VERSION: u8 = 27;
/// Takes the place of a record that is dropped, so that no batch becomes empty.
pub(super) const NO_OP: Record = Record::Version { version: CLUSTER_VERSION };

#[derive(Archive, Deserialize)]
pub(super) enum OldRecord {
    Cluster { id: String },
    Node { node: i32, rack: Option<String>, endpoints: Vec<EndpointRecord> },
    Shards { node: i32, count: u32 },
    NextLogId { next: u64 },
    Topic { topic: TopicIdBytes, name: String },
    Partition { topic: TopicIdBytes, index: i32, state: Box<OldPartition> },
    Slot { topic: TopicIdBytes, index: i32, node: Option<i32>, slot: u64 },
    RemoveTopic { topic: TopicIdBytes },
    TopicConfig { topic: TopicIdBytes, name: String, value: Option<String> },
    BrokerConfig { node: Option<i32>, name: String, value: Option<String> },
    ProducerIds { next: i64 },
    ClientQuota { client_id: Option<String>, name: String, value_bits: Option<u64> },
    UserQuota(Box<OldUserQuota>),
    GroupConfig { group: String, name: String, value: Option<String> },
    Liveness { node: i32, is_live: bool },
    LogStart { topic: TopicIdBytes, index: i32, start: i64 },
    Local(Box<LocalRecord>),
    Registration(Box<NodeRegistration>),
    LostDisk { node: i32 },
    RemoveNode { node: i32 },
    Reassignment { topic: TopicIdBytes, index: i32, from: Vec<i32>, to: Vec<i32> },
    Version { version: u8 },
    Roles { node: i32, roles: NodeRoles },
    User(Box<UserRecord>),
    Acl(Box<Acl>),
    RemoveAcl(Box<Acl>),
    InitialVersion { version: u8 },
    Messaging(Box<MessagingRecord>),
    Disks { node: i32, count: u32, offline: u64, lost: u64 },
    Remote(Box<RemoteRecord>),
    Backup(Box<BackupState>),
    Link(Box<LinkRecord>),
    UnprovenElection { topic: TopicIdBytes, index: i32, epoch: i32 },
    Loss(Box<LossRecord>),
    Access(Box<AccessRecord>),
}

#[derive(Archive, Deserialize, Default)]
pub(super) struct OldPartition {
    replicas: Vec<OldReplica>,
    lost_replicas: Vec<LostReplicaRecord>,
    isr_version: u32,
    leader: Option<u64>,
    leader_epoch: i32,
    epoch_bump_version: u64,
    reserved_producer_id: Option<i64>,
}

#[derive(Archive, Deserialize)]
struct OldReplica {
    node: i32,
    slot: u64,
    log: u64,
    reserved_logs: Vec<(u8, u64)>,
    in_sync: bool,
    is_adding: bool,
}

#[derive(Archive, Deserialize)]
pub(super) struct OldUserQuota {
    user: QuotaName,
    client_id: Option<QuotaName>,
    name: String,
    value_bits: Option<u64>,
}

/// A record of format 1, in which a partition was one log on one shard.
#[derive(Archive, Deserialize)]
enum FirstRecord {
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

/// Decodes a batch, whose first byte is its version.
pub(super) fn decode(batch: &[u8]) -> Option<Vec<OldRecord>> {
    match batch.split_first()? {
        (1, bytes) => {
            archive::decode::<Vec<FirstRecord>>(bytes)?.into_iter().map(FirstRecord::convert).collect()
        }
        (2, bytes) => archive::decode(bytes),
        _ => None,
    }
}

impl FirstRecord {
    fn convert(self) -> Option<OldRecord> {
        Some(match self {
            Self::Partition { topic, index, log, shard, replicas, leader_epoch } => {
                let (node, slot) = (*replicas.first()?, shard.into());
                let only = OldReplica {
                    node,
                    slot,
                    log,
                    reserved_logs: Vec::new(),
                    in_sync: true,
                    is_adding: false,
                };
                let state = OldPartition {
                    replicas: vec![only],
                    leader: Some(log),
                    leader_epoch,
                    ..OldPartition::default()
                };
                OldRecord::Partition { topic, index, state: Box::new(state) }
            }
            Self::Place { topic, index, shard } => {
                OldRecord::Slot { topic, index, node: None, slot: shard.into() }
            }
            Self::Cluster { id } => OldRecord::Cluster { id },
            Self::Node { node, rack, endpoints } => OldRecord::Node { node, rack, endpoints },
            Self::Shards { node, count } => OldRecord::Shards { node, count },
            Self::NextLogId { next } => OldRecord::NextLogId { next },
            Self::Topic { topic, name } => OldRecord::Topic { topic, name },
            Self::RemoveTopic { topic } => OldRecord::RemoveTopic { topic },
            Self::TopicConfig { topic, name, value } => OldRecord::TopicConfig { topic, name, value },
            Self::BrokerConfig { node, name, value } => OldRecord::BrokerConfig { node, name, value },
            Self::ProducerIds { next } => OldRecord::ProducerIds { next },
            Self::ClientQuota { client_id, name, value_bits } => {
                OldRecord::ClientQuota { client_id, name, value_bits }
            }
        })
    }
}

impl OldRecord {
    /// Converts the record. A slot of format 1 names no node, because there was only one, which is `last_node`.
    pub(super) fn convert(self, last_node: Option<i32>) -> Option<Record> {
        Some(match self {
            Self::Partition { topic, index, state } => {
                Record::Partition { topic, index, state: Box::new(state.convert()) }
            }
            Self::Slot { topic, index, node, slot } => {
                Record::Slot { topic, index, node: node.or(last_node)?, slot }
            }
            Self::ClientQuota { client_id, name, value_bits } => Record::Quota(Box::new(QuotaRecord {
                user: None,
                client_id: Some(QuotaName(client_id)),
                name,
                value_bits,
            })),
            Self::UserQuota(quota) => {
                let OldUserQuota { user, client_id, name, value_bits } = *quota;
                Record::Quota(Box::new(QuotaRecord { user: Some(user), client_id, name, value_bits }))
            }
            Self::Version { .. } => Record::Version { version: CLUSTER_VERSION },
            Self::ProducerIds { .. } | Self::InitialVersion { .. } => NO_OP,
            Self::Cluster { id } => Record::Cluster { id },
            Self::Node { node, rack, endpoints } => Record::Node { node, rack, endpoints },
            Self::Shards { node, count } => Record::Shards { node, count },
            Self::NextLogId { next } => Record::NextLogId { next },
            Self::Topic { topic, name } => Record::Topic { topic, name },
            Self::RemoveTopic { topic } => Record::RemoveTopic { topic },
            Self::TopicConfig { topic, name, value } => Record::TopicConfig { topic, name, value },
            Self::BrokerConfig { node, name, value } => Record::BrokerConfig { node, name, value },
            Self::GroupConfig { group, name, value } => Record::GroupConfig { group, name, value },
            Self::Liveness { node, is_live } => Record::Liveness { node, is_live },
            Self::LogStart { topic, index, start } => Record::LogStart { topic, index, start },
            Self::Local(record) => Record::Local(record),
            Self::Registration(record) => Record::Registration(record),
            Self::LostDisk { node } => Record::LostDisk { node },
            Self::RemoveNode { node } => Record::RemoveNode { node },
            Self::Reassignment { topic, index, from, to } => Record::Reassignment { topic, index, from, to },
            Self::Roles { node, roles } => Record::Roles { node, roles },
            Self::User(record) => Record::User(record),
            Self::Acl(record) => Record::Acl(record),
            Self::RemoveAcl(record) => Record::RemoveAcl(record),
            Self::Messaging(record) => Record::Messaging(record),
            Self::Disks { node, count, offline, lost } => Record::Disks { node, count, offline, lost },
            Self::Remote(record) => Record::Remote(record),
            Self::Backup(record) => Record::Backup(record),
            Self::Link(record) => Record::Link(record),
            Self::UnprovenElection { topic, index, epoch } => {
                Record::UnprovenElection { topic, index, epoch }
            }
            Self::Loss(record) => Record::Loss(record),
            Self::Access(record) => Record::Access(record),
        })
    }
}

impl OldPartition {
    fn convert(self) -> PartitionRecord {
        let Self { replicas, lost_replicas, isr_version, leader, leader_epoch, epoch_bump_version, .. } =
            self;
        let convert = |OldReplica { node, slot, log, in_sync, is_adding, .. }| ReplicaRecord {
            node,
            slot,
            log,
            in_sync,
            is_adding,
        };
        let replicas = replicas.into_iter().map(convert).collect();
        PartitionRecord { replicas, lost_replicas, isr_version, leader, leader_epoch, epoch_bump_version }
    }
}
