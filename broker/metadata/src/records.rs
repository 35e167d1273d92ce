//! Metadata records and their encoding.
//!
//! A batch of records holds one decision, and is written, synced and applied atomically. It is encoded as a
//! format version byte followed by an rkyv archive, which is validated with bytecheck before it is read.
//!
//! A new record type can be appended to [`Record`] without changing the format version if it is no larger
//! than the largest existing variant, which determines the layout of all. Any other change needs a new format
//! version, and this module must then read both. The fixtures of each version enforce this.
// rkyv's derive macros generate undocumented types.
#![allow(missing_docs)]

pub mod access;
pub mod acl;
pub mod backup;
pub mod link;
pub mod local;
pub mod loss;
pub mod messaging;
pub mod registration;
pub mod remote;
pub mod route_summary;
pub mod rule;
pub mod user;
mod v1;

use rkyv::rancor;
use rkyv::util::AlignedVec;
use rkyv::with::{AsVec, With};
use rkyv::{Archive, Deserialize, Serialize};

/// The format version that this program writes.
pub const FORMAT_VERSION: u8 = 2;

/// A topic id: the 16 bytes of a random UUID. Ids are never reused.
pub type TopicIdBytes = [u8; 16];

/// One change to the cluster metadata.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Record {
    /// Sets the cluster id, which is generated at the first startup.
    Cluster {
        /// The id as 22 characters of URL-safe base64.
        id: String,
    },
    /// Sets the details of a node that are advertised to clients.
    Node {
        /// The node id.
        node: i32,
        /// The node's rack or availability zone.
        rack: Option<String>,
        /// The advertised endpoint of each listener.
        endpoints: Vec<EndpointRecord>,
    },
    /// Sets a node's shard count.
    Shards {
        /// The node id.
        node: i32,
        /// The number of shards, at least 1.
        count: u32,
    },
    /// Marks all log ids below `next` as allocated.
    NextLogId {
        /// The next log id to allocate.
        next: u64,
    },
    /// Creates a topic without partitions.
    Topic {
        /// The topic id.
        topic: TopicIdBytes,
        /// The topic name.
        name: String,
    },
    /// Sets the full state of a partition. It either replaces an existing partition or adds the topic's next
    /// one; indexes are added in order from 0.
    Partition {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The replicas and leadership.
        ///
        /// Boxed because every record takes as much space as the largest variant, including the deletions
        /// that must fit in the reserve on a full disk.
        state: Box<PartitionRecord>,
    },
    /// Moves a replica to another slot. A node writes this only at startup, when it hands its logs over
    /// between shards.
    Slot {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The replica's node. `None` in format version 1, which had only one replica.
        node: Option<i32>,
        /// The new slot.
        slot: u64,
    },
    /// Deletes a topic with its partitions and configuration.
    RemoveTopic {
        /// The topic id.
        topic: TopicIdBytes,
    },
    /// Sets or removes a topic configuration override.
    TopicConfig {
        /// The topic id.
        topic: TopicIdBytes,
        /// The configuration name.
        name: String,
        /// The value, or `None` to remove the override.
        value: Option<String>,
    },
    /// Sets or removes a dynamic broker setting.
    BrokerConfig {
        /// The node id, or `None` for the cluster-wide default.
        node: Option<i32>,
        /// The configuration name.
        name: String,
        /// The value, or `None` to remove the override.
        value: Option<String>,
    },
    /// Marks all producer ids below `next` as allocated. Used by older versions, which allocated ids
    /// sequentially.
    ProducerIds {
        /// The next producer id to allocate.
        next: i64,
    },
    /// Sets or removes a quota on a client id.
    ClientQuota {
        /// The client id, or `None` for the default that applies to ids without their own quota.
        client_id: Option<String>,
        /// Kafka's name for the quota, such as `producer_byte_rate`.
        name: String,
        /// The bits of the `f64` value, or `None` to remove the quota.
        value_bits: Option<u64>,
    },
    /// Sets or removes a quota on a user or a pair of user and client id. Boxed to keep records small.
    UserQuota(Box<UserQuotaRecord>),
    /// Sets or removes a configuration override of a group, which need not exist.
    GroupConfig {
        /// The group id.
        group: String,
        /// The configuration name.
        name: String,
        /// The value, or `None` to remove the override.
        value: Option<String>,
    },
    /// Unfences a node when a new process registers, or fences it when it is considered down.
    ///
    /// Either way, the leader epoch of every replicated partition that the node leads is bumped, so a
    /// leadership never outlives its process.
    Liveness {
        /// The node id.
        node: i32,
        /// Whether the node serves clients from now on.
        is_live: bool,
    },
    /// Sets a lower bound for the leader's log start offset, because a replica reported that offset in an
    /// election.
    LogStart {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The offset. 0 clears the bound, for a leader whose log may end below it.
        start: i64,
    },
    /// A node-local record of a cluster member. It is never applied to an image. After the snapshot, a
    /// member's metadata log contains only these.
    Local(Box<local::LocalRecord>),
    /// Creates or updates a node registration. A newly registered node starts out fenced.
    Registration(Box<registration::NodeRegistration>),
    /// Declares the disk of a fenced node lost. Each of its replicas is replaced by a new, empty log.
    LostDisk {
        /// The node id.
        node: i32,
    },
    /// Removes a node that has no replicas.
    RemoveNode {
        /// The node id.
        node: i32,
    },
    /// Starts, changes or ends a partition reassignment.
    Reassignment {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The original nodes.
        from: Vec<i32>,
        /// The target nodes, or empty if the reassignment has ended.
        to: Vec<i32>,
    },
    /// Raises the cluster [version](crate::version) once all nodes support it. Records of that version may
    /// follow.
    Version {
        /// The new version, which never decreases.
        version: u8,
    },
    /// Sets the roles of a cluster node.
    Roles {
        /// The node id.
        node: i32,
        /// The complete set of roles.
        roles: super::version::NodeRoles,
    },
    /// Sets or removes a user's SCRAM credential.
    User(Box<user::UserRecord>),
    /// Adds an ACL that does not exist yet.
    Acl(Box<acl::Acl>),
    /// Removes an existing ACL.
    RemoveAcl(Box<acl::Acl>),
    /// Records the cluster version at which the cluster was created, which determines its defaults. Clusters
    /// that were created before version 7 have no such record.
    InitialVersion {
        /// The version, which never changes.
        version: u8,
    },
    /// Changes a namespace, or one of the AMQP definitions.
    Messaging(Box<messaging::MessagingRecord>),
    /// Sets the state of a node's [disks](crate::disks), and ends the leaderships of the replicated partitions on
    /// offline ones.
    Disks {
        /// The node id.
        node: i32,
        /// The number of disks.
        count: u32,
        /// The disks that are offline, one bit each.
        offline: u64,
        /// The disks that were replaced, one bit each. Each of their replicas is replaced by a new, empty log. A node
        /// sets this only before its shards start.
        lost: u64,
    },
    /// Changes the state of tiered storage.
    Remote(Box<remote::RemoteRecord>),
    /// Replaces the state of cluster backups.
    Backup(Box<backup::BackupState>),
    /// Changes a link or one of its mirrors.
    Link(Box<link::LinkRecord>),
    /// Marks a partition's election as timed or unclean.
    UnprovenElection {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The leader epoch that the election starts.
        epoch: i32,
    },
    /// Adds or clears [loss reports](crate::losses).
    Loss(Box<loss::LossRecord>),
    /// Changes a grant, a disabled user or the owner of a forward.
    Access(Box<access::AccessRecord>),
}

impl Record {
    /// Returns the total length of the record's strings, which is the only part of its size that has no fixed
    /// bound.
    pub fn text_bytes(&self) -> usize {
        let bytes = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        match self {
            Self::Cluster { id } => id.len(),
            Self::Node { rack, endpoints, .. } => {
                let endpoint = |record: &EndpointRecord| record.listener.len() + record.host.len();
                bytes(rack) + endpoints.iter().map(endpoint).sum::<usize>()
            }
            Self::Topic { name, .. } => name.len(),
            Self::TopicConfig { name, value, .. } | Self::BrokerConfig { name, value, .. } => {
                name.len() + bytes(value)
            }
            Self::ClientQuota { client_id, name, .. } => bytes(client_id) + name.len(),
            Self::UserQuota(quota) => {
                bytes(&quota.user.0)
                    + quota.client_id.as_ref().map_or(0, |id| bytes(&id.0))
                    + quota.name.len()
            }
            Self::GroupConfig { group, name, value } => group.len() + name.len() + bytes(value),
            Self::Shards { .. }
            | Self::NextLogId { .. }
            | Self::Partition { .. }
            | Self::Slot { .. }
            | Self::RemoveTopic { .. }
            | Self::Liveness { .. }
            | Self::LogStart { .. }
            | Self::UnprovenElection { .. }
            | Self::LostDisk { .. }
            | Self::Disks { .. }
            | Self::RemoveNode { .. }
            | Self::Reassignment { .. }
            | Self::Version { .. }
            | Self::InitialVersion { .. }
            | Self::Roles { .. }
            | Self::ProducerIds { .. } => 0,
            Self::Messaging(record) => record.bytes(),
            Self::Remote(record) => record.text_bytes(),
            Self::Backup(state) => state.bytes(),
            Self::Link(link) => link.bytes(),
            Self::Loss(record) => record.text_bytes(),
            Self::Access(record) => record.text_bytes(),
            Self::User(user) => user.bytes(),
            Self::Acl(acl) | Self::RemoveAcl(acl) => acl.text_bytes(),
            Self::Registration(registration) => registration.address.len(),
            Self::Local(record) => record.bytes(),
        }
    }
}

/// Like [`Record::ClientQuota`], but for an entity that includes a user.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UserQuotaRecord {
    pub user: QuotaName,
    /// The client id, or `None` if all clients of the user share the quota.
    pub client_id: Option<QuotaName>,
    pub name: String,
    pub value_bits: Option<u64>,
}

/// A user name or client id, or `None` for the default that applies to names without their own quota.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct QuotaName(pub Option<String>);

/// The stored form of a [`Partition`](crate::partition::Partition), which documents the fields.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PartitionRecord {
    pub replicas: Vec<ReplicaRecord>,
    pub lost_replicas: Vec<LostReplicaRecord>,
    pub isr_version: u32,
    pub leader: Option<u64>,
    pub leader_epoch: i32,
    pub epoch_bump_version: u64,
    /// Reserved by the disk format: written as `None` and ignored when read.
    pub reserved_producer_id: Option<i64>,
}

impl PartitionRecord {
    /// Creates a new partition from pairs of node id and log id. All replicas are in sync and use `slot`, and
    /// the first is the leader.
    pub fn new(logs: impl IntoIterator<Item = (i32, u64)>, slot: u64) -> Self {
        let replica = |(node, log)| ReplicaRecord {
            node,
            slot,
            log,
            reserved_logs: Vec::new(),
            in_sync: true,
            is_adding: false,
        };
        let replicas: Vec<ReplicaRecord> = logs.into_iter().map(replica).collect();
        Self {
            leader: replicas.first().map(|first| first.log),
            replicas,
            lost_replicas: Vec::new(),
            isr_version: 0,
            leader_epoch: 0,
            epoch_bump_version: 0,
            reserved_producer_id: None,
        }
    }
}

/// The stored form of a [`Replica`](crate::partition::Replica).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicaRecord {
    pub node: i32,
    pub slot: u64,
    pub log: u64,
    /// Reserved by the disk format: written empty and ignored when read.
    pub reserved_logs: Vec<ReservedLogRecord>,
    pub in_sync: bool,
    pub is_adding: bool,
}

/// The element type of [`ReplicaRecord::reserved_logs`]. It is part of the disk format but is never written.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReservedLogRecord {
    pub kind: ReservedLogKind,
    pub log: u64,
}

/// The kind of a [`ReservedLogRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ReservedLogKind {
    Cursors,
    Delays,
    DueTimes,
}

/// The stored form of a [`LostReplica`](crate::partition::LostReplica).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LostReplicaRecord {
    pub log: u64,
    pub in_sync: bool,
}

/// The advertised endpoint of one listener.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The listener name.
    pub listener: String,
    /// The advertised host.
    pub host: String,
    /// The advertised port, or 0 for the port that the listener is bound to.
    pub port: u16,
}

/// An error from encoding or decoding a batch of records.
#[derive(Debug, thiserror::Error)]
pub enum RecordCodecError {
    /// The batch has a format version that this program does not support.
    #[error("unsupported metadata record format version {0}; this program supports up to {FORMAT_VERSION}")]
    Version(u8),
    /// The bytes are not valid for their format version.
    #[error("malformed metadata records: {0}")]
    Malformed(String),
}

/// Encodes a batch of records.
///
/// # Errors
/// Does not fail in practice, because archiving plain values is infallible.
pub fn encode(batch: &[Record]) -> Result<Vec<u8>, RecordCodecError> {
    let archive = rkyv::to_bytes::<rancor::Error>(With::<_, AsVec>::cast(&batch)).map_err(malformed)?;
    let mut bytes = Vec::with_capacity(1 + archive.len());
    bytes.push(FORMAT_VERSION);
    bytes.extend_from_slice(&archive);
    Ok(bytes)
}

/// Decodes a batch of records. Allocations are bounded by the size of the input.
///
/// # Errors
/// Fails if the format version is unknown or the bytes do not pass validation.
pub fn decode(bytes: &[u8]) -> Result<Vec<Record>, RecordCodecError> {
    let (version, archive) =
        bytes.split_first().ok_or_else(|| RecordCodecError::Malformed("empty".to_owned()))?;
    let mut aligned = AlignedVec::<16>::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    match *version {
        1 => {
            let old = rkyv::from_bytes::<Vec<v1::RecordV1>, rancor::Error>(&aligned).map_err(malformed)?;
            let batch: Option<Vec<Record>> = old.into_iter().map(v1::RecordV1::into_record).collect();
            batch.ok_or_else(|| {
                RecordCodecError::Malformed(
                    "a version 1 partition does not have exactly one replica".to_owned(),
                )
            })
        }
        FORMAT_VERSION => rkyv::from_bytes::<Vec<Record>, rancor::Error>(&aligned).map_err(malformed),
        other => Err(RecordCodecError::Version(other)),
    }
}

#[allow(clippy::needless_pass_by_value)] // `map_err` passes the error by value.
fn malformed(error: rancor::Error) -> RecordCodecError {
    RecordCodecError::Malformed(error.to_string())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns one record of each original type.
    pub(crate) fn samples() -> Vec<Record> {
        let (topic, name) = ([7; 16], "retention.ms".to_owned());
        vec![
            Record::Cluster { id: "cluster".to_owned() },
            Record::Node {
                node: 1,
                rack: Some("a".to_owned()),
                endpoints: vec![EndpointRecord {
                    listener: "PLAINTEXT".to_owned(),
                    host: "127.0.0.1".to_owned(),
                    port: 9092,
                }],
            },
            Record::Shards { node: 1, count: 2 },
            Record::NextLogId { next: 5 },
            Record::Topic { topic, name: "orders".to_owned() },
            Record::Partition { topic, index: 0, state: Box::new(PartitionRecord::new([(1, 5)], 1)) },
            Record::Slot { topic, index: 0, node: None, slot: 0 },
            Record::TopicConfig { topic, name: name.clone(), value: Some("1".to_owned()) },
            Record::BrokerConfig { node: None, name, value: None },
            Record::ProducerIds { next: 1000 },
            Record::RemoveTopic { topic },
        ]
    }

    /// Returns a partition record with every field populated, except for the reserved ones.
    pub(crate) fn replicated() -> PartitionRecord {
        let mut record = PartitionRecord::new([(1, 20), (2, 23), (3, 24)], 1 << 40);
        (record.replicas[2].in_sync, record.replicas[2].is_adding) = (false, true);
        PartitionRecord {
            lost_replicas: vec![LostReplicaRecord { log: 19, in_sync: true }],
            isr_version: 3,
            leader: Some(23),
            leader_epoch: 7,
            epoch_bump_version: 1234,
            ..record
        }
    }

    #[test]
    fn batch_round_trips() {
        for batch in [vec![], samples()] {
            assert_eq!(decode(&encode(&batch).unwrap()).unwrap(), batch);
        }
    }

    #[test]
    fn unknown_version_and_corrupt_bytes_are_errors() {
        let good = encode(&samples()).unwrap();
        assert!(matches!(decode(&[]), Err(RecordCodecError::Malformed(_))));
        assert!(matches!(decode(&[3, 0, 0]), Err(RecordCodecError::Version(3))));
        for len in 1..good.len() {
            // The archive's root is at the end, so a truncated batch may happen to decode. It must never
            // panic.
            let _ = decode(&good[..len]);
        }
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let mut bad = good.clone();
            bad[rng.usize(1..good.len())] ^= rng.u8(1..);
            let _ = decode(&bad);
        }
    }

    #[test]
    fn quotas_round_trip() {
        let quota = |client_id: Option<&str>, value: Option<f64>| Record::ClientQuota {
            client_id: client_id.map(str::to_owned),
            name: "producer_byte_rate".to_owned(),
            value_bits: value.map(f64::to_bits),
        };
        let batch = [quota(None, Some(1e6)), quota(Some("x"), Some(0.5)), quota(Some("x"), None)];
        assert_eq!(decode(&encode(&batch).unwrap()).unwrap(), batch);
    }

    #[test]
    fn version_1_fixture_decodes() {
        let bytes = include_bytes!("fixtures/records.v1");
        assert_eq!(decode(bytes).unwrap(), samples());
    }

    #[test]
    fn version_2_fixture_decodes() {
        let mut batch = samples();
        // The fixture populates the reserved fields, which pins their layout.
        let mut state = PartitionRecord { reserved_producer_id: Some(1 << 61), ..replicated() };
        let logs = [(ReservedLogKind::Cursors, 21), (ReservedLogKind::DueTimes, 22)];
        state.replicas[0].reserved_logs = logs.map(|(kind, log)| ReservedLogRecord { kind, log }).to_vec();
        batch.push(Record::Partition { topic: [7; 16], index: 1, state: Box::new(state) });
        batch.push(Record::Slot { topic: [7; 16], index: 1, node: Some(2), slot: 9 });
        let fixture = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/fixtures/records.v2");
        let Ok(bytes) = std::fs::read(&fixture) else {
            std::fs::write(&fixture, encode(&batch).unwrap()).unwrap();
            panic!(
                "{} was missing and has been regenerated; only an unreleased format version may \
                 change its fixture",
                fixture.display()
            );
        };
        assert_eq!(decode(&bytes).unwrap(), batch);
    }

    /// Returns the record types that were added after the first version 2 fixture.
    pub(crate) fn user_and_group_samples() -> Vec<Record> {
        let named = |name: Option<&str>| QuotaName(name.map(str::to_owned));
        let quota = |user, client_id| {
            let (name, value_bits) = ("consumer_byte_rate".to_owned(), Some(2e6_f64.to_bits()));
            Record::UserQuota(Box::new(UserQuotaRecord { user: named(user), client_id, name, value_bits }))
        };
        let (name, value) = ("share.isolation.level".to_owned(), Some("read_committed".to_owned()));
        vec![
            quota(None, None),
            quota(Some("u"), Some(named(None))),
            quota(Some("u"), Some(named(Some("c")))),
            Record::GroupConfig { group: "g".to_owned(), name, value },
        ]
    }

    #[test]
    fn user_quota_and_group_config_fixture_decodes() {
        assert_eq!(decode(include_bytes!("fixtures/users-and-groups.v2")).unwrap(), user_and_group_samples());
    }

    #[test]
    fn archived_record_is_no_larger_than_in_version_1() {
        assert!(size_of::<ArchivedRecord>() <= size_of::<rkyv::Archived<v1::RecordV1>>());
    }
}
