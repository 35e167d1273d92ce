//! The durable facts of a cluster, in the order in which they became true.
//!
//! A group of records is one decision: it is written, synced and applied as a whole or not at all. Its bytes are a
//! version byte, then the records as rkyv archives them, which are checked (bytecheck) before anything is read from
//! them. New kinds of records go to the end of the enum under the same version, if they take no more bytes than the largest one, which
//! decides how all are laid out. Anything else is a new version, and this module then reads both. Kept bytes of each version tell.
// rkyv's derive declares types of its own, without documentation.
#![allow(missing_docs)]

pub mod acl;
pub mod member;
pub mod seat;
pub mod user;
mod v1;

use std::fmt;

use rkyv::rancor;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

/// The version of the bytes that are written.
pub const FORMAT_VERSION: u8 = 2;

/// The id of a topic, as 16 bytes of a random UUID; never reused.
pub type TopicIdBytes = [u8; 16];

/// One fact.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Record {
    /// The cluster's id, made at the first start.
    Cluster {
        /// 22 characters of URL-safe base64.
        id: String,
    },
    /// A node, and what clients are told about it.
    Node {
        /// Its number.
        node: i32,
        /// Its rack or zone.
        rack: Option<String>,
        /// What each of its listeners tells clients.
        endpoints: Vec<EndpointRecord>,
    },
    /// How many shards a node has.
    Shards {
        /// The node.
        node: i32,
        /// At least 1.
        count: u32,
    },
    /// All log ids below this were given away.
    NextLogId {
        /// The next one.
        next: u64,
    },
    /// A topic, without partitions yet.
    Topic {
        /// Its id.
        topic: TopicIdBytes,
        /// Its name.
        name: String,
    },
    /// All of a partition: of the next one of its topic, for indexes come in order from 0, or of one that changes.
    Partition {
        /// The topic.
        topic: TopicIdBytes,
        /// The index in the topic.
        index: i32,
        /// Replicas and leadership.
        /// In a box: every record takes as much as the largest kind, also the deletions for which a full disk has a reserve.
        state: Box<PartitionRecord>,
    },
    /// A replica has another place. Only a start of its node writes it, which hands its logs over.
    Place {
        /// The topic.
        topic: TopicIdBytes,
        /// The index in the topic.
        index: i32,
        /// Of the replica; none in version 1, where there was one.
        node: Option<i32>,
        /// The new place.
        place: u64,
    },
    /// A topic is gone, with its partitions and settings.
    RemoveTopic {
        /// The topic.
        topic: TopicIdBytes,
    },
    /// A setting of a topic.
    TopicConfig {
        /// The topic.
        topic: TopicIdBytes,
        /// The setting.
        name: String,
        /// Its text; none takes the topic's own value away.
        value: Option<String>,
    },
    /// A running change of a broker setting.
    BrokerConfig {
        /// The broker; none is all of them.
        node: Option<i32>,
        /// The setting.
        name: String,
        /// Its text; none takes the change back.
        value: Option<String>,
    },
    /// All producer ids below this were given away, by a version that counted them.
    ProducerIds {
        /// The next one.
        next: i64,
    },
    /// A quota of clients.
    ClientQuota {
        /// Whom it is for: a client id; none is every one that has no quota of its own.
        client_id: Option<String>,
        /// The quota's name, as Kafka's `producer_byte_rate`.
        name: String,
        /// The bits of the float that it is; none takes the quota away.
        value_bits: Option<u64>,
    },
    /// A quota of users, or of their clients. In a box, as a partition is.
    UserQuota(Box<UserQuotaRecord>),
    /// A setting of a group, which need not exist.
    GroupConfig {
        /// Its id.
        group: String,
        /// The setting.
        name: String,
        /// Its text; none takes the group's own value away.
        value: Option<String>,
    },
    /// A process of a node begins to serve (it *registers*), or is taken for gone (it is *fenced*). Either closes all that the node
    /// leads, but for partitions with one replica: a leadership never outlives its process.
    Life {
        /// The node.
        node: i32,
        /// It serves from now on.
        is_live: bool,
    },
    /// Whoever leads a partition starts its log here at least: a replica that has answered an election did.
    LogStart {
        /// The topic.
        topic: TopicIdBytes,
        /// The index in the topic.
        index: i32,
        /// The offset; 0 takes that back, for a leader that may end below it.
        start: i64,
    },
    /// What a member of a cluster keeps for itself. No image takes it: its file has nothing else behind a snapshot.
    Member(Box<member::MemberRecord>),
    /// Of a node of a cluster. One that is new by this is fenced.
    Seat(Box<seat::Seat>),
    /// The disk of a fenced node is given up, and each of its replicas has another, empty log.
    LostDisk {
        /// The node.
        node: i32,
    },
    /// A node that has no replica is forgotten.
    RemoveNode {
        /// The node.
        node: i32,
    },
    /// A partition is on its way to other nodes.
    Move {
        /// The topic.
        topic: TopicIdBytes,
        /// The index in the topic.
        index: i32,
        /// Where it was.
        from: Vec<i32>,
        /// Where it is to be; empty when it is there.
        to: Vec<i32>,
    },
    /// All nodes know this [version](super::version), and records of it may follow.
    Version {
        /// It never goes back.
        version: u8,
    },
    /// Of a node of a cluster.
    Traits {
        /// The node.
        node: i32,
        /// All of them.
        traits: super::version::Traits,
    },
    /// The password of a user.
    User(Box<user::UserRecord>),
    /// A rule of access that was not there.
    Acl(Box<acl::Acl>),
    /// One that was is gone.
    RemoveAcl(Box<acl::Acl>),
}

impl Record {
    /// Bytes of the texts in it: what of its size has no other bound.
    pub fn text_bytes(&self) -> usize {
        let bytes = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        match self {
            Self::Cluster { id } => id.len(),
            Self::Node { rack, endpoints, .. } => {
                let endpoint = |each: &EndpointRecord| each.listener.len() + each.host.len();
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
            | Self::Place { .. }
            | Self::RemoveTopic { .. }
            | Self::Life { .. }
            | Self::LogStart { .. }
            | Self::LostDisk { .. }
            | Self::RemoveNode { .. }
            | Self::Move { .. }
            | Self::Version { .. }
            | Self::Traits { .. }
            | Self::ProducerIds { .. } => 0,
            Self::User(user) => user.bytes(),
            Self::Acl(acl) | Self::RemoveAcl(acl) => acl.text_bytes(),
            Self::Seat(seat) => seat.address.len(),
            Self::Member(record) => record.bytes(),
        }
    }
}

/// As [`Record::ClientQuota`], with a user.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UserQuotaRecord {
    pub user: QuotaName,
    /// None is all clients of the user together.
    pub client_id: Option<QuotaName>,
    pub name: String,
    pub value_bits: Option<u64>,
}

/// A user or a client id; none is every one that has no quota of its own.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct QuotaName(pub Option<String>);

/// See [`Partition`](super::partition::Partition), whose fields these are.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PartitionRecord {
    pub replicas: Vec<ReplicaRecord>,
    pub given_up: Vec<GivenUpRecord>,
    pub in_sync_version: u32,
    pub leader: Option<u64>,
    pub leader_epoch: i32,
    pub closed_at: u64,
    pub producer_id: Option<i64>,
}

impl PartitionRecord {
    /// A new partition with a log on each of these nodes, all at one place and in sync, of which the first leads.
    pub fn new(logs: impl IntoIterator<Item = (i32, u64)>, place: u64) -> Self {
        let replica = |(node, log)| ReplicaRecord {
            node,
            place,
            log,
            further: Vec::new(),
            in_sync: true,
            growing: false,
        };
        let replicas: Vec<ReplicaRecord> = logs.into_iter().map(replica).collect();
        Self {
            leader: replicas.first().map(|first| first.log),
            replicas,
            given_up: Vec::new(),
            in_sync_version: 0,
            leader_epoch: 0,
            closed_at: 0,
            producer_id: None,
        }
    }
}

/// See [`Replica`](super::partition::Replica).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicaRecord {
    pub node: i32,
    pub place: u64,
    pub log: u64,
    pub further: Vec<FurtherLogRecord>,
    pub in_sync: bool,
    pub growing: bool,
}

/// A log that a replica has beside the partition's own.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FurtherLogRecord {
    pub kind: LogKind,
    pub log: u64,
}

/// What a further log is for. Nothing makes such logs yet; their files stay as those of any live one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum LogKind {
    /// Acknowledgements of single records.
    Cursors,
    /// Records that are delivered later.
    Delays,
    /// When they are.
    DueTimes,
}

/// See [`GivenUp`](super::partition::GivenUp).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct GivenUpRecord {
    pub log: u64,
    pub in_sync: bool,
}

/// What clients of one listener are told.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The listener's name.
    pub listener: String,
    /// A host that clients can reach.
    pub host: String,
    /// The port; 0 means the one that was bound.
    pub port: u16,
}

/// Bytes that are no group of records of a known version.
#[derive(Debug)]
pub enum BadRecords {
    /// Written by a version that this one does not know.
    Version(u8),
    /// Not what the version says.
    Malformed(String),
}

impl fmt::Display for BadRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(found) => {
                write!(f, "metadata records of version {found}, this program knows {FORMAT_VERSION}")
            }
            Self::Malformed(reason) => write!(f, "malformed metadata records: {reason}"),
        }
    }
}

impl std::error::Error for BadRecords {}

/// The bytes of a group.
///
/// # Errors
/// None in practice: the archive of plain values does not fail.
pub fn encode(group: &[Record]) -> Result<Vec<u8>, BadRecords> {
    let archive = rkyv::to_bytes::<rancor::Error>(&group.to_vec()).map_err(malformed)?;
    let mut bytes = Vec::with_capacity(1 + archive.len());
    bytes.push(FORMAT_VERSION);
    bytes.extend_from_slice(&archive);
    Ok(bytes)
}

/// Reads a group back. What is allocated is bounded by the bytes.
///
/// # Errors
/// An unknown version, or bytes that do not pass the check.
pub fn decode(bytes: &[u8]) -> Result<Vec<Record>, BadRecords> {
    let (version, archive) = bytes.split_first().ok_or_else(|| BadRecords::Malformed("empty".to_owned()))?;
    let mut aligned = AlignedVec::<16>::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    match *version {
        1 => {
            let old = rkyv::from_bytes::<Vec<v1::RecordV1>, rancor::Error>(&aligned).map_err(malformed)?;
            let group: Option<Vec<Record>> = old.into_iter().map(v1::RecordV1::into_record).collect();
            group.ok_or_else(|| BadRecords::Malformed("a partition that has not one replica".to_owned()))
        }
        FORMAT_VERSION => rkyv::from_bytes::<Vec<Record>, rancor::Error>(&aligned).map_err(malformed),
        other => Err(BadRecords::Version(other)),
    }
}

#[allow(clippy::needless_pass_by_value)] // The shape that map_err asks for.
fn malformed(error: rancor::Error) -> BadRecords {
    BadRecords::Malformed(error.to_string())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// One record of each kind.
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
            Record::Place { topic, index: 0, node: None, place: 0 },
            Record::TopicConfig { topic, name: name.clone(), value: Some("1".to_owned()) },
            Record::BrokerConfig { node: None, name, value: None },
            Record::ProducerIds { next: 1000 },
            Record::RemoveTopic { topic },
        ]
    }

    /// A partition with something in every field.
    pub(crate) fn replicated() -> PartitionRecord {
        let mut record = PartitionRecord::new([(1, 20), (2, 23), (3, 24)], 1 << 40);
        let further = [(LogKind::Cursors, 21), (LogKind::DueTimes, 22)];
        record.replicas[0].further = further.map(|(kind, log)| FurtherLogRecord { kind, log }).to_vec();
        (record.replicas[2].in_sync, record.replicas[2].growing) = (false, true);
        PartitionRecord {
            given_up: vec![GivenUpRecord { log: 19, in_sync: true }],
            in_sync_version: 3,
            leader: Some(23),
            leader_epoch: 7,
            closed_at: 1234,
            producer_id: Some(1 << 61),
            ..record
        }
    }

    #[test]
    fn a_group_reads_back_as_it_was_written() {
        for group in [vec![], samples()] {
            assert_eq!(decode(&encode(&group).unwrap()).unwrap(), group);
        }
    }

    #[test]
    fn unknown_versions_and_damaged_bytes_are_errors() {
        let good = encode(&samples()).unwrap();
        assert!(matches!(decode(&[]), Err(BadRecords::Malformed(_))));
        assert!(matches!(decode(&[3, 0, 0]), Err(BadRecords::Version(3))));
        for cut in 1..good.len() {
            // The root lies at the end, so a cut group may by chance read as another, but never panics.
            let _ = decode(&good[..cut]);
        }
        let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
        for _ in 0..2000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let mut bad = good.clone();
            let at = 1 + (seed >> 33) as usize % (bad.len() - 1);
            bad[at] ^= (seed >> 24) as u8 | 1;
            let _ = decode(&bad);
        }
    }

    #[test]
    fn quotas_read_back_as_they_were_written() {
        let quota = |client_id: Option<&str>, value: Option<f64>| Record::ClientQuota {
            client_id: client_id.map(str::to_owned),
            name: "producer_byte_rate".to_owned(),
            value_bits: value.map(f64::to_bits),
        };
        let group = [quota(None, Some(1e6)), quota(Some("x"), Some(0.5)), quota(Some("x"), None)];
        assert_eq!(decode(&encode(&group).unwrap()).unwrap(), group);
    }

    #[test]
    fn the_bytes_of_version_1_stay_readable() {
        let bytes = include_bytes!("fixtures/records.v1");
        assert_eq!(decode(bytes).unwrap(), samples());
    }

    #[test]
    fn the_bytes_of_version_2_stay_readable() {
        let mut group = samples();
        group.push(Record::Partition { topic: [7; 16], index: 1, state: Box::new(replicated()) });
        group.push(Record::Place { topic: [7; 16], index: 1, node: Some(2), place: 9 });
        let kept = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/metadata/fixtures/records.v2");
        let Ok(bytes) = std::fs::read(&kept) else {
            std::fs::write(&kept, encode(&group).unwrap()).unwrap();
            panic!(
                "{} was missing, and is made: only a version that nobody has run may have another",
                kept.display()
            );
        };
        assert_eq!(decode(&bytes).unwrap(), group);
    }

    /// The kinds that came after the first bytes of version 2 were kept.
    pub(crate) fn of_users_and_groups() -> Vec<Record> {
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
    fn the_bytes_of_quotas_of_users_and_settings_of_groups_stay_readable() {
        assert_eq!(decode(include_bytes!("fixtures/users-and-groups.v2")).unwrap(), of_users_and_groups());
    }

    #[test]
    fn a_deletion_takes_no_more_of_the_reserve_than_in_version_1() {
        assert!(size_of::<ArchivedRecord>() <= size_of::<rkyv::Archived<v1::RecordV1>>());
    }
}
