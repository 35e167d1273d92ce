//! The cluster version, which determines the record types that nodes may write (decision 0025).
//!
//! A node exits when it meets an unknown record type, so the version is raised only once all nodes support
//! the next one.
//!
//! | version | adds |
//! |---|---|
//! | 2 | node registrations and reassignments; implied if the metadata names no version |
//! | 3 | [`NodeRoles`]: vote-only nodes, `listen=direct`, manually chosen voters |
//! | 4 | SCRAM users; a standalone node adopts it with its first user |
//! | 5 | ACLs, transactions, consumer groups; a standalone node adopts it with its first ACL |
//! | 6 | `request_percentage` and `controller_mutation_rate`; a standalone node adopts it with the first |
//! | 7 | election reports and replication requests for unconfirmed replicas; the initial version; subnet ACLs, with which a standalone node adopts it |
//! | 8 | share groups, streams groups and their settings; a standalone node adopts it with its first queue or such setting |
//! | 9 | hidden records, views, filters, the key index and their settings; a standalone node adopts it with its first such setting |
//! | 10 | namespaces, AMQP definitions and messaging calls; a standalone node adopts it with its first definition |
//! | 11 | higher limits on topics, and the state of the disks of a node; a standalone node adopts it with its second disk |
//! | 12 | tiered storage, links, cluster backups and tenants; a standalone node adopts it when it first uses one |
//! | 13 | MQTT and memory topics; a standalone node adopts it when it first stores metadata for one |
//! | 14 | timed elections, loss reports and reports of write faults; PCRE's syntax in regular expressions, with which a standalone node adopts it |

use broker_config::broker_ids::{DIRECT_NODE_MAX, IDS_PER_NODE};
use broker_config::ids::NodeId;
pub use broker_config::node_roles::{NEWEST, NodeRoles, OLDEST};
use broker_filter::Filter;
use broker_filter::regex::NameRegex;
use wire::amqp::{Table, Value};

use crate::client_quotas::Quota;
use crate::image::{MetadataImage, Node};
use crate::messaging::arguments::FILTER;
use crate::records::Record;
use crate::records::link::LinkChange;
use crate::records::messaging::MessagingRecord;

/// The first version with consumer groups (KIP-848). An older coordinator would lose their members.
pub const WITH_CONSUMER_GROUPS: u8 = 5;
/// The first version with [`NodeRoles`].
pub const WITH_NODE_ROLES: u8 = 3;
/// The first version in which nodes ask each other for their health, settings and activity.
pub const WITH_NODE_REPORTS: u8 = 7;
/// The first version in which a follower reports corruption that does not stop it from following.
pub const WITH_CORRUPTION_REPORTS: u8 = 7;
/// The first version with SCRAM users.
pub const WITH_USERS: u8 = 4;
/// The first version with ACLs.
pub const WITH_ACLS: u8 = 5;
/// The feature name of the cluster version in `ApiVersions` and `UpdateFeatures` (KIP-584).
pub const FEATURE: &str = "corelane.version";
/// The first version with transactions. An older replica would expose aborted records.
pub const WITH_TRANSACTIONS: u8 = 5;
/// The first version with the quotas `request_percentage` and `controller_mutation_rate`.
pub const WITH_REQUEST_QUOTAS: u8 = 6;
/// The first version in which elections distinguish [unconfirmed](broker_consensus::isr::election) replicas.
pub const WITH_REPLICA_CONFIRMATION: u8 = 7;
/// The first version with ACLs for subnets. An older node would store them but never apply them.
pub const WITH_SUBNET_ACLS: u8 = 7;
/// The first version at which a new cluster records its version and gets the [`min_isr`](crate::min_isr)
/// default of 2.
pub const WITH_MIN_ISR_DEFAULT: u8 = 7;
/// The first version with share groups (KIP-932). An older node could neither run queues nor store their state.
pub const WITH_SHARE_GROUPS: u8 = 8;
/// The first version with streams groups (KIP-1071). An older coordinator would lose their members.
pub const WITH_STREAMS_GROUPS: u8 = 8;
/// The first version with delayed records, half messages and deduplication. An older replica would expose their
/// hidden records.
pub const WITH_HIDDEN_RECORDS: u8 = 9;
/// The first version with views, `share.filter` and the key index.
pub const WITH_FILTERS: u8 = 9;
/// The first version in which all nodes store topics compactly, so that higher limits apply (decision 0064).
pub const WITH_COMPACT_TOPICS: u8 = 11;
/// The first version with namespaces, AMQP definitions, and the calls between nodes that serve AMQP queues.
pub const WITH_MESSAGING: u8 = 10;
/// The first version that records the state of each of a node's disks.
pub const WITH_DISKS: u8 = 11;
/// The first version with tiered storage, links, cluster backups and tenants.
pub const WITH_REMOTE: u8 = 12;
/// The first version with MQTT sessions, subscriptions and retained messages.
pub const WITH_MQTT: u8 = 13;
/// The first version with memory topics. An older node cannot parse `durability=memory`.
pub const WITH_MEMORY_TOPICS: u8 = 13;
/// The first version with timed elections and [loss reports](crate::losses) (decision 0081).
pub const WITH_SELF_RECOVERY: u8 = 14;

/// Returns the lowest cluster version that supports a topic setting or a group setting. An older node would store
/// the setting, but neither apply nor describe it.
pub fn min_version_of_setting(name: &str) -> u8 {
    match name {
        "message.ttl.ms"
        | "retention.consumed"
        | "share.redelivery.backoff.ms"
        | "share.ordering"
        | "share.priority"
        | "share.dead.letters.per.minute.max" => WITH_SHARE_GROUPS,
        "delay.enable" | "delay.ms.max" | "dedup.window.ms" => WITH_HIDDEN_RECORDS,
        _ if name.starts_with("half.check.") => WITH_HIDDEN_RECORDS,
        "view.source" | "view.filter" | "share.filter" | "index.keys" => WITH_FILTERS,
        _ if name.starts_with("backup.") => WITH_REMOTE,
        _ if name.starts_with("errors.deadletterqueue.") => WITH_SHARE_GROUPS,
        _ => OLDEST,
    }
}

impl Quota {
    /// Returns the lowest cluster version that supports this quota type.
    pub fn min_cluster_version(self) -> u8 {
        match self {
            Self::ProducerByteRate | Self::ConsumerByteRate => OLDEST,
            Self::RequestPercentage | Self::ControllerMutationRate => WITH_REQUEST_QUOTAS,
        }
    }
}

impl Record {
    /// Returns whether the record has a regular expression that requires [`WITH_SELF_RECOVERY`]. An older node would
    /// exit when it applies the record, or ignore the filter. This compiles the expression.
    pub fn has_newer_regex(&self) -> bool {
        match self {
            Self::TopicConfig { name, value: Some(value), .. }
            | Self::GroupConfig { name, value: Some(value), .. } => {
                matches!(name.as_str(), "view.filter" | "share.filter") && Filter::needs_upgrade(value.trim())
            }
            Self::Link(link) => {
                let LinkChange::Define(link) = &link.change else { return false };
                [&link.topics, &link.groups].iter().any(|pattern| NameRegex::needs_upgrade(pattern))
            }
            Self::Messaging(record) => match &**record {
                MessagingRecord::Policy { pattern, .. } => NameRegex::needs_upgrade(pattern),
                MessagingRecord::Permissions { patterns, .. } => {
                    patterns.iter().any(|pattern| NameRegex::needs_upgrade(pattern))
                }
                MessagingRecord::Queue(queue) => Table::decode(&queue.arguments).is_ok_and(|arguments| {
                    arguments.get(FILTER).and_then(Value::as_str).is_some_and(Filter::needs_upgrade)
                }),
                _ => false,
            },
            _ => false,
        }
    }

    /// Returns the lowest cluster version that supports this record type.
    pub fn min_cluster_version(&self) -> u8 {
        let of_quota = |name: &str| Quota::from_name(name).map_or(OLDEST, Quota::min_cluster_version);
        match self {
            Self::ClientQuota { name, .. } => of_quota(name),
            Self::UserQuota(quota) => of_quota(&quota.name),
            Self::Roles { .. } => WITH_NODE_ROLES,
            Self::User(_) => WITH_USERS,
            Self::Acl(_) | Self::RemoveAcl(_) => WITH_ACLS,
            Self::InitialVersion { .. } => WITH_MIN_ISR_DEFAULT,
            Self::Messaging(record) if record.is_for_mqtt() => WITH_MQTT,
            Self::Messaging(_) => WITH_MESSAGING,
            Self::Disks { .. } => WITH_DISKS,
            Self::Remote(_) | Self::Backup(_) | Self::Link(_) => WITH_REMOTE,
            Self::UnprovenElection { .. } | Self::Loss(_) => WITH_SELF_RECOVERY,
            _ => OLDEST,
        }
    }
}

impl MetadataImage {
    /// Returns whether transactions are supported. They always are on a standalone node.
    pub fn supports_transactions(&self) -> bool {
        self.supports(WITH_TRANSACTIONS)
    }

    /// Returns whether share groups are supported. They always are on a standalone node.
    pub fn supports_share_groups(&self) -> bool {
        self.supports(WITH_SHARE_GROUPS)
    }

    /// Returns whether streams groups are supported. They always are on a standalone node.
    pub fn supports_streams_groups(&self) -> bool {
        self.supports(WITH_STREAMS_GROUPS)
    }

    /// Returns whether AMQP queues and exchanges are supported. They always are on a standalone node.
    pub fn supports_messaging(&self) -> bool {
        self.supports(WITH_MESSAGING)
    }

    /// Returns whether tiered storage, links, cluster backups and tenants are supported. They always are on a
    /// standalone node.
    pub fn supports_remote(&self) -> bool {
        self.supports(WITH_REMOTE)
    }

    /// Returns whether MQTT is supported. It always is on a standalone node.
    pub fn supports_mqtt(&self) -> bool {
        self.supports(WITH_MQTT)
    }

    /// Returns whether memory topics are supported. They always are on a standalone node.
    pub fn supports_memory_topics(&self) -> bool {
        self.supports(WITH_MEMORY_TOPICS)
    }

    fn supports(&self, version: u8) -> bool {
        self.cluster_version() >= version || self.nodes().all(|node| node.registration.is_none())
    }

    /// Returns the first node id at or above `node` that is not reserved as a broker id for another node's
    /// shards.
    pub fn next_unreserved_id(&self, mut node: NodeId) -> NodeId {
        let per_node = IDS_PER_NODE as i32;
        while self.node(NodeId(node.0 / per_node)).is_some_and(|other| other.roles.is_direct) {
            node = NodeId((node.0 / per_node + 1) * per_node);
        }
        node
    }

    /// Returns why `node` cannot register with these roles and with support for versions up to `newest`, or
    /// `None` if it can.
    pub fn registration_error(&self, node: NodeId, roles: NodeRoles, newest: u8) -> Option<String> {
        // The first node to register determines the cluster version.
        let version = if self.registrations().is_some() { self.cluster_version() } else { newest };
        if version > newest {
            return Some(unsupported_version_message(version, newest));
        }
        if roles != NodeRoles::default() && version < WITH_NODE_ROLES {
            return Some(format!(
                "replicas=none and listen=direct require cluster version {WITH_NODE_ROLES}, but the \
                 cluster is at version {version}: start the node without them until `corelane cluster \
                 upgrade` has succeeded"
            ));
        }
        if roles.is_direct && node.0 > DIRECT_NODE_MAX {
            return Some(format!("listen=direct requires a node id of at most {DIRECT_NODE_MAX}"));
        }
        // Skip the conflict check if nothing changes. Otherwise a node that never registered could lock out
        // one that has.
        let was_direct = |existing: &Node| existing.roles.is_direct && roles.is_direct;
        if self.node(node).is_some_and(was_direct) {
            return None;
        }
        let is_shard_of = |one: NodeId, direct: NodeId| one.0 / IDS_PER_NODE as i32 == direct.0;
        let clashes = |other: &&Node| match (roles.is_direct, other.roles.is_direct) {
            (true, false) => is_shard_of(other.id, node),
            (false, true) => is_shard_of(node, other.id),
            _ => false,
        };
        let other = self.nodes().filter(|other| other.id != node).find(clashes)?.id;
        Some(format!(
            "broker ids may conflict between nodes {node} and {other}, because one of them uses \
             listen=direct"
        ))
    }
}

/// Returns the error message for a node that supports versions only up to `newest` in a cluster at version
/// `cluster`.
pub fn unsupported_version_message(cluster: u8, newest: u8) -> String {
    format!(
        "the cluster is at version {cluster}, but the node supports only up to version {newest}: \
         upgrade the node and unset cluster.version.max"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use crate::records::registration::NodeRegistration;
    use broker_config::ids::ShardId;

    const DIRECT: NodeRoles = NodeRoles { is_voter_only: false, is_direct: true, voter_override: None };

    fn cluster(nodes: &[i32]) -> MetadataImage {
        let node = |node: &i32| {
            [
                Record::Registration(Box::new(NodeRegistration::new(NodeId(*node), *node as u64))),
                Record::Shards { node: *node, count: 2 },
            ]
        };
        let records: Vec<Record> = nodes.iter().flat_map(node).collect();
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        empty.apply(&records).unwrap().image
    }

    #[test]
    fn records_require_their_version_and_version_never_decreases() {
        let (old, roles) = (cluster(&[1, 2]), Record::Roles { node: 2, roles: DIRECT });
        assert!(old.apply(std::slice::from_ref(&roles)).is_err());
        assert!(
            old.snapshot_records()
                .iter()
                .all(|record| !matches!(record, Record::Version { .. } | Record::Roles { .. }))
        );
        assert!(old.registration_error(NodeId(2), DIRECT, NEWEST).unwrap().contains("upgrade"));
        let new = old.apply(&[Record::Version { version: 3 }, roles]).unwrap().image;
        assert!(
            [2, NEWEST + 1]
                .iter()
                .all(|version| new.apply(&[Record::Version { version: *version }]).is_err())
        );
        assert!(
            new.registration_error(NodeId(1), NodeRoles::default(), 2).unwrap().contains("upgrade the node")
        );
        let built = cluster(&[]).apply(&new.snapshot_records()).unwrap().image;
        assert_eq!((built.cluster_version(), built.node(NodeId(2)).unwrap().roles), (3, DIRECT));
    }

    #[test]
    fn listen_modes_can_be_mixed_unless_broker_ids_conflict() {
        let records = [Record::Version { version: 3 }, Record::Roles { node: 2, roles: DIRECT }];
        let image = cluster(&[1, 2, 3001]).apply(&records).unwrap().image;
        assert_eq!(
            [1, 2, 2001, 2002, 3001].map(|id| image.locate_broker(id)),
            [
                Some((NodeId(1), None)),
                None,
                Some((NodeId(2), Some(ShardId(1)))),
                None,
                Some((NodeId(3001), None))
            ]
        );
        assert_eq!([3, 2000, 2999].map(|from| image.next_unreserved_id(NodeId(from)).0), [3, 3000, 3000]);
        let is_rejected = |node, roles| image.registration_error(NodeId(node), roles, NEWEST).is_some();
        assert!(is_rejected(3, DIRECT) && is_rejected(0, DIRECT) && is_rejected(2005, NodeRoles::default()));
        assert!(
            !is_rejected(1, DIRECT) && !is_rejected(2, NodeRoles::default()) && !is_rejected(2005, DIRECT)
        );
    }
}
