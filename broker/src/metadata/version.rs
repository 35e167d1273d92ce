//! The version of a cluster: which kinds of records its nodes may write. A program ends at a kind that it does not know, so the version rises
//! only when all nodes know the next. Decision 0025.
//!
//! | | new in it |
//! |---|---|
//! | 2 | seats and moves. A cluster whose metadata name no version has it |
//! | 3 | [`Traits`]: nodes that only vote, or whose shards are brokers; voters by hand |
//! | 4 | users with passwords. A lone node takes it with its first user |
//! | 5 | ACLs, transactions, consumer groups. A lone node takes it with its first ACL |

use super::image::{MetadataImage, Node};
use super::records::Record;
use crate::config::broker_ids::{DIRECT_NODE_MAX, IDS_PER_NODE};
pub use crate::config::traits::{NEWEST, OLDEST, Traits};
use crate::ids::NodeId;

/// The first with consumer groups (KIP-848): an older coordinator would forget their members.
pub const WITH_CONSUMER_GROUPS: u8 = 5;
/// The first with [`Traits`].
pub const WITH_TRAITS: u8 = 3;
/// The first with users.
pub const WITH_USERS: u8 = 4;
/// The first with ACLs.
pub const WITH_ACLS: u8 = 5;
/// Its name in `ApiVersions` and `UpdateFeatures` (KIP-584).
pub const FEATURE: &str = "corelane.version";
/// The first with transactions: a replica that knew none would show aborted records.
pub const WITH_TRANSACTIONS: u8 = 5;

impl Record {
    /// The oldest version of a cluster that has its kind.
    pub fn version(&self) -> u8 {
        match self {
            Self::Traits { .. } => WITH_TRAITS,
            Self::User(_) => WITH_USERS,
            Self::Acl(_) | Self::RemoveAcl(_) => WITH_ACLS,
            _ => OLDEST,
        }
    }
}

impl MetadataImage {
    /// Whether there may be transactions.
    pub fn has_transactions(&self) -> bool {
        self.cluster_version() >= WITH_TRANSACTIONS || self.nodes().all(|node| node.seat.is_none())
    }

    /// The first number from this one on that is not kept for the shards of a node.
    pub fn free_number_from(&self, mut node: NodeId) -> NodeId {
        let per_node = IDS_PER_NODE as i32;
        while self.node(NodeId(node.0 / per_node)).is_some_and(|other| other.traits.is_direct) {
            node = NodeId((node.0 / per_node + 1) * per_node);
        }
        node
    }

    /// Why a node cannot register that is started with these traits, and knows versions up to `newest`.
    pub fn hindrance(&self, node: NodeId, (traits, newest): (Traits, u8)) -> Option<String> {
        // The first to register says which version it is.
        let version = if self.seats().is_some() { self.cluster_version() } else { newest };
        if version > newest {
            return Some(too_old(version, newest));
        }
        if traits != Traits::default() && version < WITH_TRAITS {
            return Some(format!(
                "replicas=none and listen=direct need version {WITH_TRAITS} of the cluster, which has {version}: start it without them until `corelane cluster upgrade` has succeeded"
            ));
        }
        if traits.is_direct && node.0 > DIRECT_NODE_MAX {
            return Some(format!("listen=direct numbers the shards of nodes up to {DIRECT_NODE_MAX}"));
        }
        // Else one that has never registered would keep out one that has.
        let is_as_before = |own: &Node| own.traits.is_direct && traits.is_direct;
        if self.node(node).is_some_and(is_as_before) {
            return None;
        }
        let is_shard_of = |one: NodeId, direct: NodeId| one.0 / IDS_PER_NODE as i32 == direct.0;
        let clashes = |other: &&Node| match (traits.is_direct, other.traits.is_direct) {
            (true, false) => is_shard_of(other.id, node),
            (false, true) => is_shard_of(node, other.id),
            _ => false,
        };
        let other = self.nodes().filter(|other| other.id != node).find(clashes)?.id;
        Some(format!(
            "with listen=direct on one of nodes {node} and {other}, two brokers may have one number"
        ))
    }
}

/// What is said of a node that does not know the version of its cluster.
pub fn too_old(cluster: u8, newest: u8) -> String {
    format!(
        "the cluster has version {cluster}, and the node knows none above {newest}: it needs a newer program, without cluster.version.max"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::ids::ShardId;
    use crate::metadata::image::Local;
    use crate::metadata::records::seat::Seat;

    const DIRECT: Traits = Traits { only_votes: false, is_direct: true, votes: None };

    fn cluster(nodes: &[i32]) -> MetadataImage {
        let node = |node: &i32| {
            [
                Record::Seat(Box::new(Seat::new(NodeId(*node), *node as u64))),
                Record::Shards { node: *node, count: 2 },
            ]
        };
        let records: Vec<Record> = nodes.iter().flat_map(node).collect();
        let empty = MetadataImage::empty(Local { node: NodeId(1), settings: Arc::default() }).unwrap();
        empty.apply(&records).unwrap().image
    }

    #[test]
    fn no_record_comes_before_its_version_and_no_version_goes_back() {
        let (old, traits) = (cluster(&[1, 2]), Record::Traits { node: 2, traits: DIRECT });
        assert!(old.apply(std::slice::from_ref(&traits)).is_err());
        assert!(
            old.state()
                .iter()
                .all(|record| !matches!(record, Record::Version { .. } | Record::Traits { .. }))
        );
        assert!(old.hindrance(NodeId(2), (DIRECT, NEWEST)).unwrap().contains("upgrade"));
        let new = old.apply(&[Record::Version { version: 3 }, traits]).unwrap().image;
        assert!(
            [2, NEWEST + 1]
                .iter()
                .all(|version| new.apply(&[Record::Version { version: *version }]).is_err())
        );
        assert!(new.hindrance(NodeId(1), (Traits::default(), 2)).unwrap().contains("newer program"));
        let built = cluster(&[]).apply(&new.state()).unwrap().image;
        assert_eq!((built.cluster_version(), built.node(NodeId(2)).unwrap().traits), (3, DIRECT));
    }

    #[test]
    fn nodes_listen_in_both_ways_while_no_number_means_two_brokers() {
        let records = [Record::Version { version: 3 }, Record::Traits { node: 2, traits: DIRECT }];
        let image = cluster(&[1, 2, 3001]).apply(&records).unwrap().image;
        assert_eq!(
            [1, 2, 2001, 2002, 3001].map(|id| image.place_of_broker(id)),
            [
                Some((NodeId(1), None)),
                None,
                Some((NodeId(2), Some(ShardId(1)))),
                None,
                Some((NodeId(3001), None))
            ]
        );
        assert_eq!([3, 2000, 2999].map(|from| image.free_number_from(NodeId(from)).0), [3, 3000, 3000]);
        let hindered = |node, traits| image.hindrance(NodeId(node), (traits, NEWEST)).is_some();
        assert!(hindered(3, DIRECT) && hindered(0, DIRECT) && hindered(2005, Traits::default()));
        assert!(!hindered(1, DIRECT) && !hindered(2, Traits::default()) && !hindered(2005, DIRECT));
    }
}
