//! Finds the gateways that may have a requester or a producer, so that replies and check-backs wake no others.
//!
//! Gateways list their reply addresses and producer groups in their node's [`broker_server::directory`].

use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_server::context::Context;
use broker_server::rpc;

use crate::calls::Locate;

/// Returns the gateways of a node that may have a client with any of the names, or none if that node does
/// not respond. Until the cluster version allows the query, these are all gateways of another node.
pub(crate) async fn locate(context: &Rc<Context>, node: NodeId, names: Vec<String>) -> Vec<ShardAddress> {
    let local = context.address();
    let asked = if node == local.node {
        local
    } else {
        let image = context.shard.image();
        let shards = image.node(node).map_or(0, |node| node.shards);
        if !NODE_WIDE_CALLS.is_open(&image) {
            return (0..shards).map(|shard| ShardAddress::new(node, ShardId(shard))).collect();
        }
        // Any shard can respond, so the callers spread over all.
        ShardAddress::new(node, ShardId(local.shard.0 % shards.max(1)))
    };
    let shards = rpc::call(context, asked, Locate(names)).await.and_then(Result::ok).unwrap_or_default();
    shards.into_iter().map(|shard| ShardAddress::new(node, ShardId(shard))).collect()
}
