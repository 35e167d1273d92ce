//! Routes the calls between nodes, so that their connections grow only linearly with the shards.
//!
//! Two nodes have as many *lanes* as the smaller one has shards, and a lane connects the shards with its index. A call
//! crosses the mesh to the lane of its target, which is the target's own index unless this node has fewer shards.

use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_replication::rpc::IncomingRpc;
use broker_shard::rpc::{ShardRequest, ShardResponse};
use futures_util::future::LocalBoxFuture;
use reactor::Priority;

use super::{CoreService, serve};
use crate::context::Context;

/// The nodes through which a request may travel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// A third node relays the request if its target is unreachable.
    Any,
    /// The request goes to its target's node. A relay uses this, so that no request circles.
    Direct,
}

/// Returns the lane to `node` that serves the shards with this index.
pub(super) fn lane(context: &Context, node: NodeId, shard: ShardId) -> ShardId {
    let lanes = context.shard.with_image(|image| image.lanes_to(node));
    ShardId(shard.0 % lanes.min(context.mesh.shards()))
}

/// Sends a request to a shard of another node, which serves it once it has the metadata image with `version`.
#[inline(never)]
pub(super) fn call(
    context: &Rc<Context>,
    to: ShardAddress,
    version: u64,
    request: ShardRequest,
) -> LocalBoxFuture<'_, ShardResponse> {
    Box::pin(send(context, to, version, request, Route::Any))
}

/// Serves calls from other nodes for the lifetime of the shard.
pub(crate) async fn serve_peers(context: Rc<Context>) {
    let Some(replica_manager) = &context.replica_manager else { return };
    while let Some(IncomingRpc { version, request, target, responder }) = replica_manager.next_rpc().await {
        let delivered = deliver(Rc::clone(&context), target.unwrap_or(context.address()), version, request);
        let respond = async move { responder.respond(delivered.await.unwrap_or(ShardResponse::Retry)) };
        reactor::spawn(Priority::Latency, "call", respond).detach();
        reactor::yield_if_needed().await;
    }
}

/// Serves a call from another node on its target, which may be on a third node.
async fn deliver(
    context: Rc<Context>,
    to: ShardAddress,
    version: u64,
    request: ShardRequest,
) -> Option<ShardResponse> {
    if to.node != context.address().node {
        return Some(send(&context, to, version, request, Route::Direct).await);
    }
    if to.shard.0 >= context.mesh.shards() {
        return None;
    }
    let served = move |target| serve::<CoreService>(target, version, request);
    context.on_shard_uncounted(to.shard, served).await.ok()?
}

async fn send(
    context: &Rc<Context>,
    to: ShardAddress,
    version: u64,
    request: ShardRequest,
    route: Route,
) -> ShardResponse {
    let sent = context.on_shard_uncounted(lane(context, to.node, to.shard), move |sender| async move {
        let manager = sender.replica_manager.as_ref()?;
        let Some(relay) = manager.choose_relay(to).filter(|_| route == Route::Any) else {
            return Some(manager.call(to, version, request).await);
        };
        let relayed = sender.on_shard_uncounted(lane(&sender, relay, to.shard), move |sender| async move {
            Some(sender.replica_manager.as_ref()?.call_through(relay, to, version, request).await)
        });
        relayed.await.ok()?
    });
    sent.await.ok().flatten().unwrap_or(ShardResponse::Retry)
}
