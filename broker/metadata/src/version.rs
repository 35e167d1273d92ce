//! The cluster version, which determines the record types that nodes may write (decision 0025).
//!
//! A node exits when it meets an unknown record type, so the version is raised only once all nodes support
//! the next one.
//!
//! A node serves only at [`OLDEST`] or later (decision 0086). It replays metadata of any earlier version, and
//! raises the version before its shards start, so only the features of later versions need a check.
//!
//! | version | adds |
//! |---|---|
//! | 14 | timed elections, loss reports and reports of write faults; PCRE's syntax in regular expressions |
//! | 15 | consistent hash exchanges; global parameters; resource reports; TTL history and 256 priorities |
//! | 16 | MQTT backlogs on the log; MQTT routes, fencing and sessions per user |
//! | 17 | grants, disabled users and owners of forwards; a DENY covers all protocols; a dynamic `log.level` |
//! | 18 | `durability=async` for topics and queues; receipts from followers |
//! | 19 | the calls of the RocketMQ front end; the topic setting `rocketmq.group` |

use broker_config::broker_ids::{DIRECT_NODE_MAX, IDS_PER_NODE};
use broker_config::ids::NodeId;
pub use broker_config::node_roles::{NEWEST, NodeRoles, OLDEST};
use broker_config::topic_config::ROCKETMQ_GROUP;
use broker_filter::Filter;
use broker_filter::regex::NameRegex;
use wire::amqp::{Table, Value};

use crate::image::{MetadataImage, Node};
use crate::messaging::arguments::{FILTER, is_jms};
use crate::messaging::bindings::Binding;
use crate::messaging::exchange::{ExchangeKind, SYSTEM_DELAYS};
use crate::namespaces::DEFAULT_PREFIX;
use crate::records::Record;
use crate::records::link::LinkChange;
use crate::records::messaging::MessagingRecord;

/// The feature name of the cluster version in `ApiVersions` and `UpdateFeatures` (KIP-584).
pub const FEATURE: &str = "corelane.version";
/// The version of metadata that has no [`Record::Version`].
pub const IMPLIED: u8 = 2;
/// The first version with timed elections and [loss reports](crate::losses) (decision 0081).
pub const WITH_SELF_RECOVERY: u8 = 14;
/// The first version with the records and calls that keep queues from losing or repeating messages.
pub const WITH_QUEUE_GUARANTEES: u8 = 15;
/// The first version with MQTT backlogs on the log, routes, fencing and sessions per user (decisions 0099 to 0105).
pub const MQTT_ON_THE_LOG: u8 = 16;
/// The first version with grants, disabled users, owners of forwards and a DENY that covers all protocols (decision
/// 0106).
pub const UNIFIED_ACCESS: u8 = 17;
/// The first version with `durability=async` (decision 0111).
pub const ASYNC_DURABILITY: u8 = 18;
/// The first version that serves RocketMQ clients (decision 0114).
pub const ROCKETMQ: u8 = 19;
/// The first version that serves AMQP 1.0 clients and evaluates their selectors (decisions 0116 and 0117).
pub const AMQP_1_0: u8 = 20;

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

    /// Returns whether the record requires [`ROCKETMQ`].
    pub fn needs_rocketmq(&self) -> bool {
        match self {
            Self::TopicConfig { name, .. } => name == ROCKETMQ_GROUP,
            Self::Messaging(record) => {
                let MessagingRecord::Namespace { settings, .. } = &**record else { return false };
                settings.iter().any(|(name, _)| name.strip_prefix(DEFAULT_PREFIX) == Some(ROCKETMQ_GROUP))
            }
            _ => false,
        }
    }

    /// Returns whether writing the record requires [`AMQP_1_0`]. An older node would apply it, but would ignore the
    /// selector of a binding or the default priority of a queue, and drop the messages of [`SYSTEM_DELAYS`].
    pub fn needs_amqp_1_0(&self) -> bool {
        let Self::Messaging(record) = self else { return false };
        match &**record {
            MessagingRecord::Exchange(exchange) => exchange.name == SYSTEM_DELAYS,
            MessagingRecord::Queue(queue) => Table::decode(&queue.arguments).is_ok_and(|it| is_jms(&it)),
            MessagingRecord::Binding(binding) => {
                Binding::from_record(binding).is_ok_and(|it| it.is_selective())
            }
            _ => false,
        }
    }

    /// Returns the cluster version below which this record is invalid. Versions up to [`OLDEST`] are not
    /// distinguished.
    pub fn min_cluster_version(&self) -> u8 {
        match self {
            _ if self.needs_rocketmq() => ROCKETMQ,
            _ if self.needs_async_durability() => ASYNC_DURABILITY,
            Self::UnprovenElection { .. } | Self::Loss(_) => WITH_SELF_RECOVERY,
            Self::Access(_) => UNIFIED_ACCESS,
            Self::Messaging(record) => match &**record {
                MessagingRecord::GlobalParameter { .. } | MessagingRecord::RemoveGlobalParameter { .. } => {
                    WITH_QUEUE_GUARANTEES
                }
                MessagingRecord::Rule(_)
                | MessagingRecord::RemoveRule { .. }
                | MessagingRecord::RouteSummary { .. } => MQTT_ON_THE_LOG,
                MessagingRecord::Exchange(exchange)
                    if exchange.kind == ExchangeKind::ConsistentHash.name() =>
                {
                    WITH_QUEUE_GUARANTEES
                }
                _ => IMPLIED,
            },
            _ => IMPLIED,
        }
    }
}

impl MetadataImage {
    /// Returns the record that raises the cluster version to [`OLDEST`], if it is lower.
    pub fn version_floor_record(&self) -> Option<Record> {
        (self.cluster_version() < OLDEST).then_some(Record::Version { version: OLDEST })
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
    if newest < OLDEST {
        return format!(
            "the node supports only up to version {newest}, and cannot run next to nodes that require cluster \
             version {OLDEST}: upgrade the node and unset cluster.version.max"
        );
    }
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
        let newer = Record::UnprovenElection { topic: [1; 16], index: 0, epoch: 0 };
        let oldest = old.apply(old.version_floor_record().as_slice()).unwrap().image;
        assert_eq!((oldest.cluster_version(), oldest.version_floor_record()), (OLDEST, None));
        assert!(oldest.apply(&[newer]).is_err_and(|error| error.0.contains("newer cluster version")));
        assert!(
            old.snapshot_records()
                .iter()
                .all(|record| !matches!(record, Record::Version { .. } | Record::Roles { .. }))
        );
        let new = old.apply(&[Record::Version { version: NEWEST }, roles]).unwrap().image;
        assert!(
            [OLDEST, NEWEST + 1]
                .iter()
                .all(|version| new.apply(&[Record::Version { version: *version }]).is_err())
        );
        assert!(
            new.registration_error(NodeId(1), NodeRoles::default(), OLDEST)
                .unwrap()
                .contains("upgrade the node")
        );
        let built = cluster(&[]).apply(&new.snapshot_records()).unwrap().image;
        assert_eq!((built.cluster_version(), built.node(NodeId(2)).unwrap().roles), (NEWEST, DIRECT));
    }

    #[test]
    fn listen_modes_can_be_mixed_unless_broker_ids_conflict() {
        let records = [Record::Version { version: NEWEST }, Record::Roles { node: 2, roles: DIRECT }];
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
