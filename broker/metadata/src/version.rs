//! The cluster version, which determines what nodes may write and send to each other.
//!
//! A node exits when it meets an unknown record type, so the version is raised only once all nodes support the next
//! one. A cluster or a standalone node writes its first version when it is created.
//!
//! The version of 0.1.0 is frozen, and each later release adds at most one. Whatever the previous release
//! cannot handle gets a [`Gate`]. No other code may depend on the version, which the `tidy` test checks.
//!
//! See `design/formats.md` for the design and its reasons.

use broker_config::broker_ids::{DIRECT_NODE_MAX, IDS_PER_NODE};
use broker_config::ids::NodeId;
#[cfg(any(test, feature = "test-support"))]
pub use broker_config::node_roles::NEXT;
pub use broker_config::node_roles::{HIGHEST, NEWEST, NodeRoles, OLDEST};

use crate::image::{MetadataImage, Node};
use crate::records::Record;
use crate::records::access::AccessRecord;

/// The feature name of the cluster version in `ApiVersions` and `UpdateFeatures` (KIP-584).
pub const FEATURE: &str = "corelane.version";
/// The topic that only a cluster at version [`NEXT`] can create.
#[cfg(any(test, feature = "test-support"))]
pub const NEXT_TOPIC: &str = "needs-the-next-cluster-version";

/// A feature that a cluster may use only once it has reached a version.
#[derive(Debug)]
pub struct Gate {
    /// The first cluster version with the feature.
    pub version: u8,
    /// The name of the feature, which starts the sentence of an error message.
    pub feature: &'static str,
    /// Returns whether a record uses the feature.
    is_used_by: fn(&Record) -> bool,
}

/// The record of a user's deletion. Without one every [incarnation](crate::access::Incarnation) is the first, which MQTT
/// sessions neither store nor send.
pub const USER_INCARNATIONS: Gate = Gate {
    version: 28,
    feature: "Recording the deletion of a user",
    is_used_by: |record| matches!(record, Record::Access(it) if matches!(**it, AccessRecord::Deleted { .. })),
};

/// The messages that keep the traffic between two nodes linear in their shards: trunks, and calls that the receiving
/// node passes on to other shards.
pub const NODE_WIDE_CALLS: Gate =
    Gate { version: 28, feature: "Sharing connections between shards", is_used_by: |_| false };

/// The rejection of delays on topics that do not honor them. Opening it stores `delay.headers.ignore=true` on the
/// existing ones.
pub const REJECTED_DELAYS: Gate = Gate { version: 28, feature: "Rejecting delays", is_used_by: |_| false };

/// The record of a replication factor that was capped at the number of nodes. A topic without one keeps its factor.
pub const WANTED_REPLICAS: Gate = Gate {
    version: 28,
    feature: "Adding replicas as the cluster grows",
    is_used_by: |record| matches!(record, Record::WantedReplicas { .. }),
};

/// The record of the user who has created a topic. Until then, users and namespaces have no shares of the partitions.
pub const TOPIC_CREATORS: Gate = Gate {
    version: 28,
    feature: "Recording the creator of a topic",
    is_used_by: |record| matches!(record, Record::TopicCreator { .. }),
};

/// The symptom of a dead-letter route that leads nowhere, in the reports that nodes exchange.
pub const DEAD_END_FINDINGS: Gate =
    Gate { version: 28, feature: "Reporting dead-letter routes", is_used_by: |_| false };

/// The symptom of a consumer that may or may not be stuck, and the subscriptions that name Celery's client library.
pub const UNKNOWN_FINDINGS: Gate =
    Gate { version: 28, feature: "Reporting unknown progress", is_used_by: |_| false };

/// The calls that pass a Kafka producer's requests on to a partition's leader or a transaction's coordinator.
pub const FORWARDED_PRODUCE: Gate =
    Gate { version: 28, feature: "Forwarding a producer's batches", is_used_by: |_| false };

/// The queries with which the leader of a partition finds its queues and consumer groups before it deletes records.
pub const RETENTION_QUERIES: Gate =
    Gate { version: 28, feature: "Keeping consumed records for consumer groups", is_used_by: |_| false };

/// The intents of AMQP and STOMP transactions in the state of queues, and the calls that commit them.
pub const ATOMIC_COMMITS: Gate =
    Gate { version: 28, feature: "Committing atomically", is_used_by: |_| false };

/// The record of a password that stays valid after a change.
pub const OLD_PASSWORDS: Gate = Gate {
    version: 28,
    feature: "Keeping an old password",
    is_used_by: |record| matches!(record, Record::OldPassword(_)),
};

/// The setting `deletion.protection`, which an older node would not enforce, and the record of a group's topics.
pub const PROTECTION: Gate = Gate {
    version: 28,
    feature: "Deletion protection",
    is_used_by: |record| {
        matches!(record, Record::TopicConfig { name, value: Some(_), .. } | Record::GroupConfig { name, value: Some(_), .. }
            if name == broker_config::topic_config::DELETION_PROTECTION)
            || matches!(record, Record::GroupTopics { .. })
    },
};

/// The restore of queues, of offsets and under another name into a cluster that is in use.
pub const RESTORED_READERS: Gate = Gate {
    version: 28,
    feature: "Restoring queues and offsets, or under another name,",
    is_used_by: |_| false,
};

/// The commands that take a batch or a chosen message from an AMQP queue, and that revive one record of a share group.
pub const SINGLE_REDRIVES: Gate =
    Gate { version: 28, feature: "Reviving a single record", is_used_by: |_| false };

/// The calls that ask a shard for the sums of its AMQP queues, and for reports that take no read.
pub const QUEUE_SUMS: Gate =
    Gate { version: 28, feature: "Summing queues on their shards", is_used_by: |_| false };

/// The features that are newer than [`OLDEST`].
const GATES: &[Gate] = &[
    USER_INCARNATIONS,
    NODE_WIDE_CALLS,
    RETENTION_QUERIES,
    ATOMIC_COMMITS,
    FORWARDED_PRODUCE,
    DEAD_END_FINDINGS,
    UNKNOWN_FINDINGS,
    WANTED_REPLICAS,
    TOPIC_CREATORS,
    OLD_PASSWORDS,
    REJECTED_DELAYS,
    PROTECTION,
    RESTORED_READERS,
    QUEUE_SUMS,
    SINGLE_REDRIVES,
    #[cfg(any(test, feature = "test-support"))]
    Gate {
        version: NEXT,
        feature: "This topic",
        is_used_by: |record| matches!(record, Record::Topic { name, .. } if name == NEXT_TOPIC),
    },
];

const _: () = {
    let mut gates = GATES;
    while let [gate, rest @ ..] = gates {
        assert!(OLDEST < gate.version && gate.version <= HIGHEST, "no supported version needs this gate");
        gates = rest;
    }
};

impl Gate {
    /// Returns whether the cluster may use the feature. The sender of a new message between nodes must check this.
    pub fn is_open(&self, image: &MetadataImage) -> bool {
        image.cluster_version >= self.version
    }
}

impl MetadataImage {
    /// Returns the gate of a feature that `record` uses, if the cluster has not reached its version.
    pub fn closed_gate(&self, record: &Record) -> Option<&'static Gate> {
        GATES.iter().find(|gate| !gate.is_open(self) && (gate.is_used_by)(record))
    }

    /// Returns the number of lanes between this node and `node`, which is the smaller of their shard counts.
    pub fn lanes_to(&self, node: NodeId) -> u32 {
        self.shards().min(self.node(node).map_or(1, |node| node.shards)).max(1)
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
            "a node with cluster version {newest} is a development build before 0.1.0, and cannot share a cluster with \
             a release; if it is b8b00ef0, stop all nodes and run `corelane upgrade` on each, or else move the data with a \
             link, `corelane backup export` and `import`, and `corelane amqp shovel`"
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
        let mut records = vec![Record::Version { version: NEWEST }];
        records.extend(nodes.iter().flat_map(node));
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        empty.apply(&records).unwrap().image
    }

    #[test]
    fn gated_record_is_invalid_until_the_version_is_raised() {
        let (old, gated) =
            (cluster(&[1, 2]), [Record::Topic { topic: [1; 16], name: NEXT_TOPIC.to_owned() }]);
        assert!(old.apply(&gated).is_err_and(|error| error.0.contains("newer cluster version")));
        let new = old.apply(&[Record::Version { version: NEXT }]).unwrap().image.apply(&gated).unwrap().image;
        let rebuilt = cluster(&[]).apply(&new.snapshot_records()).unwrap().image;
        assert!(rebuilt.cluster_version() == NEXT && rebuilt.has_topic(NEXT_TOPIC));
    }

    #[test]
    fn version_neither_decreases_nor_exceeds_that_of_the_binary() {
        let image = cluster(&[1]).apply(&[Record::Version { version: NEXT }]).unwrap().image;
        for version in [NEWEST, NEXT + 1] {
            assert!(image.apply(&[Record::Version { version }]).is_err(), "{version}");
        }
    }

    #[test]
    fn node_without_the_cluster_version_cannot_register() {
        let image = cluster(&[1]).apply(&[Record::Version { version: NEXT }]).unwrap().image;
        let error = |supported| image.registration_error(NodeId(1), NodeRoles::default(), supported);
        assert!(error(NEWEST).unwrap().contains("upgrade the node"));
        assert_eq!(error(NEXT), None);
    }

    #[test]
    fn listen_modes_can_be_mixed_unless_broker_ids_conflict() {
        let image = cluster(&[1, 2, 3001]).apply(&[Record::Roles { node: 2, roles: DIRECT }]).unwrap().image;
        let image = cluster(&[]).apply(&image.snapshot_records()).unwrap().image;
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
