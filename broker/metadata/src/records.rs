//! Metadata records and their encoding.
//!
//! A batch of records holds one decision, and is written, synced and applied atomically. It is encoded as a
//! format version byte followed by an rkyv archive, which is validated with bytecheck before it is read.
//!
//! A new record type can be appended to [`Record`], behind a [gate](crate::version::Gate), if it is no larger than the
//! largest existing variant, which determines the layout of all. Any other change needs a new format version. The
//! golden files enforce this.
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

use rkyv::rancor;
use rkyv::util::AlignedVec;
use rkyv::with::{AsVec, With};
use rkyv::{Archive, Deserialize, Serialize};

/// The format version that this program reads and writes.
pub const FORMAT_VERSION: u8 = 3;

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
    /// Moves a replica to another slot. A running node then hands the replica over to the slot's shard, which
    /// must be on the same disk.
    Slot {
        /// The topic id.
        topic: TopicIdBytes,
        /// The partition index.
        index: i32,
        /// The replica's node.
        node: i32,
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
    /// Sets or removes a quota.
    Quota(Box<QuotaRecord>),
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
    /// Sets the cluster [version](crate::version) of a new cluster, or raises it once all nodes support the next one.
    /// Records of that version may follow.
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
    /// Sets [`Topic::wanted_replicas`](crate::image::Topic::wanted_replicas).
    WantedReplicas {
        /// The topic id.
        topic: TopicIdBytes,
        /// The replication factor, or 0 to keep the current replicas.
        count: u16,
    },
    /// Sets [`Topic::creator`](crate::image::Topic::creator).
    TopicCreator {
        /// The topic id.
        topic: TopicIdBytes,
        /// The hash of the user's name.
        user: u32,
    },
    /// Sets or removes the [old credential](crate::users::Passwords::old) of a user.
    OldPassword(Box<user::UserRecord>),
    /// Sets the [topics in which a group has queues](crate::image::MetadataImage::topics_of_group).
    GroupTopics {
        /// The group id.
        group: String,
        /// The topic ids, in ascending order.
        topics: Vec<TopicIdBytes>,
    },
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
            Self::Quota(quota) => {
                let names = quota.user.iter().chain(&quota.client_id);
                names.map(|name| bytes(&name.0)).sum::<usize>() + quota.name.len()
            }
            Self::GroupConfig { group, name, value } => group.len() + name.len() + bytes(value),
            Self::GroupTopics { group, topics } => group.len() + size_of_val(topics.as_slice()),
            Self::Shards { .. }
            | Self::NextLogId { .. }
            | Self::Partition { .. }
            | Self::Slot { .. }
            | Self::RemoveTopic { .. }
            | Self::Liveness { .. }
            | Self::LogStart { .. }
            | Self::UnprovenElection { .. }
            | Self::WantedReplicas { .. }
            | Self::TopicCreator { .. }
            | Self::LostDisk { .. }
            | Self::Disks { .. }
            | Self::RemoveNode { .. }
            | Self::Reassignment { .. }
            | Self::Version { .. }
            | Self::Roles { .. } => 0,
            Self::Messaging(record) => record.bytes(),
            Self::Remote(record) => record.text_bytes(),
            Self::Backup(state) => state.bytes(),
            Self::Link(link) => link.bytes(),
            Self::Loss(record) => record.text_bytes(),
            Self::Access(record) => record.text_bytes(),
            Self::User(user) | Self::OldPassword(user) => user.bytes(),
            Self::Acl(acl) | Self::RemoveAcl(acl) => acl.text_bytes(),
            Self::Registration(registration) => registration.address.len(),
            Self::Local(record) => record.bytes(),
        }
    }
}

/// A quota on a user, a client id or a pair of both.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct QuotaRecord {
    /// The user, or `None` if all users of the client id share the quota.
    pub user: Option<QuotaName>,
    /// The client id, or `None` if all clients of the user share the quota.
    pub client_id: Option<QuotaName>,
    /// Kafka's name for the quota, such as `producer_byte_rate`.
    pub name: String,
    /// The bits of the `f64` value, or `None` to remove the quota.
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
}

impl PartitionRecord {
    /// Creates a new partition from pairs of node id and log id. All replicas are in sync and use `slot`, and
    /// the first is the leader.
    pub fn new(logs: impl IntoIterator<Item = (i32, u64)>, slot: u64) -> Self {
        let replica = |(node, log)| ReplicaRecord { node, slot, log, in_sync: true, is_adding: false };
        let replicas: Vec<ReplicaRecord> = logs.into_iter().map(replica).collect();
        Self {
            leader: replicas.first().map(|first| first.log),
            replicas,
            lost_replicas: Vec::new(),
            isr_version: 0,
            leader_epoch: 0,
            epoch_bump_version: 0,
        }
    }
}

/// The stored form of a [`Replica`](crate::partition::Replica).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicaRecord {
    pub node: i32,
    pub slot: u64,
    pub log: u64,
    pub in_sync: bool,
    pub is_adding: bool,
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
    #[error("unsupported metadata record format version {0}; this program supports {FORMAT_VERSION}")]
    Version(u8),
    /// The bytes are not valid for their format version, or contain a record type of a newer release.
    #[error("malformed metadata records ({0}); if a newer release wrote them, upgrade the node")]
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
    if *version != FORMAT_VERSION {
        return Err(RecordCodecError::Version(*version));
    }
    let mut aligned = AlignedVec::<16>::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    rkyv::from_bytes::<Vec<Record>, rancor::Error>(&aligned).map_err(malformed)
}

#[allow(clippy::needless_pass_by_value)] // `map_err` passes the error by value.
fn malformed(error: rancor::Error) -> RecordCodecError {
    RecordCodecError::Malformed(error.to_string())
}

#[cfg(test)]
pub(crate) mod tests;
