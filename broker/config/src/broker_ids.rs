//! The broker IDs that clients see.
//!
//! With `listen=shared`, each node is one broker whose ID is the node ID. With `listen=direct`, each shard is
//! a broker, and its ID encodes both the node and the shard.

use crate::ids::{NodeId, ShardId};
use crate::server::ListenMode;

/// Number of broker IDs reserved for each node with `listen=direct`. For example, broker 1002 is shard 2 of
/// node 1.
pub const IDS_PER_NODE: u32 = 1000;
/// The largest node ID whose shards' broker IDs fit in an `i32`.
pub const DIRECT_NODE_MAX: i32 = i32::MAX / IDS_PER_NODE as i32 - 1;

/// Maps between broker IDs and the nodes and shards that they represent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrokerIds(ListenMode);

impl BrokerIds {
    /// Creates the mapping for a listen mode.
    pub fn new(mode: ListenMode) -> Self {
        Self(mode)
    }

    /// Returns whether each shard is exposed as a separate broker.
    pub fn is_per_shard(self) -> bool {
        self.0 == ListenMode::Direct
    }

    /// Returns the ID of the broker that represents the given shard.
    pub fn broker_id(self, node: NodeId, shard: ShardId) -> i32 {
        match self.0 {
            ListenMode::Shared => node.0,
            ListenMode::Direct => node.0 * IDS_PER_NODE as i32 + shard.0 as i32,
        }
    }

    /// Returns the node that a broker ID refers to and, with `listen=direct`, the shard. Returns `None` for a
    /// negative ID. Does not check that the node or shard exists.
    pub fn locate(self, id: i32) -> Option<(NodeId, Option<ShardId>)> {
        let per_node = IDS_PER_NODE as i32;
        match self.0 {
            _ if id < 0 => None,
            ListenMode::Shared => Some((NodeId(id), None)),
            ListenMode::Direct => Some((NodeId(id / per_node), Some(ShardId((id % per_node) as u32)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_id_maps_to_a_node_or_a_shard() {
        let shared = BrokerIds::new(ListenMode::Shared);
        assert_eq!(shared.broker_id(NodeId(7), ShardId(3)), 7);
        assert_eq!(shared.locate(7), Some((NodeId(7), None)));
        let direct = BrokerIds::new(ListenMode::Direct);
        for (node, shard, id) in [(0, 0, 0), (0, 999, 999), (1, 0, 1000), (7, 3, 7003)] {
            assert_eq!(direct.broker_id(NodeId(node), ShardId(shard)), id);
            assert_eq!(direct.locate(id), Some((NodeId(node), Some(ShardId(shard)))));
        }
        let last = direct.broker_id(NodeId(DIRECT_NODE_MAX), ShardId(IDS_PER_NODE - 1));
        assert_eq!(direct.locate(last), Some((NodeId(DIRECT_NODE_MAX), Some(ShardId(IDS_PER_NODE - 1)))));
        assert_eq!((shared.locate(-1), direct.locate(-1)), (None, None));
    }
}
