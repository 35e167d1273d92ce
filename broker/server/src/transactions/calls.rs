//! Internal calls to the leader of a partition, whether it is this shard, another local shard or another
//! node.

use std::rc::Rc;

use broker_config::ids::{NodeId, ShardId};
use broker_coordinator::transaction::limits::VERIFICATION_TIMEOUT;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_shard::transactions::{ShardRequest, ShardResponse};
use reactor::Priority;

use super::{lag, markers, verification};
use crate::context::Context;

/// Identifies a shard on any node.
pub(crate) type Leader = (NodeId, ShardId);

/// Serves calls from other nodes for the lifetime of the shard.
pub async fn serve_peers(context: Rc<Context>) {
    let Some(replica_manager) = &context.replica_manager else { return };
    while let Some((version, call, responder)) = replica_manager.next_rpc().await {
        let served = serve(Rc::clone(&context), version, call);
        reactor::spawn(Priority::Latency, "call", async move { responder.respond(served.await) }).detach();
        reactor::yield_if_needed().await;
    }
}

pub(crate) fn leader_of(image: &MetadataImage, partition: &Partition) -> Option<Leader> {
    image.live_leader(partition).map(|replica| (replica.node, image.shard_of(replica)))
}

pub(crate) async fn call(context: &Rc<Context>, to: Leader, call: ShardRequest) -> ShardResponse {
    let version = context.shard.image_version();
    match context.replica_manager.as_ref().filter(|_| to.0 != context.shard.image().local_node()) {
        Some(replica_manager) => replica_manager.call(to, call).await,
        None => context
            .on_shard_uncounted(to.1, move |owner| serve(owner, version, call))
            .await
            .unwrap_or(ShardResponse::Retry),
    }
}

/// Serves a call once the metadata is at least as new as the caller's. Otherwise a new topic would look
/// deleted.
async fn serve(context: Rc<Context>, version: u64, call: ShardRequest) -> ShardResponse {
    if reactor::timeout(VERIFICATION_TIMEOUT, context.shard.wait_for_image(version)).await.is_err() {
        return ShardResponse::Retry;
    }
    match call {
        ShardRequest::Verify(request) => ShardResponse::Verified(
            Box::pin(verification::handle_verification(&context, request)).await.map_err(i16::from),
        ),
        ShardRequest::WriteMarker(request) => {
            ShardResponse::MarkerResults(Box::pin(markers::write(&context, request)).await)
        }
        ShardRequest::Lag(offsets) => ShardResponse::Lag(Box::pin(lag::local_lags(&context, &offsets)).await),
        ShardRequest::Queue(request) => {
            ShardResponse::Queue(Box::new(Box::pin(crate::queue::serve(&context, *request)).await))
        }
        ShardRequest::Messaging(request) => {
            let response = context.messaging.serve(*request).await;
            response.map_or(ShardResponse::Retry, |response| ShardResponse::Messaging(Box::new(response)))
        }
        ShardRequest::Operation(request) => Box::pin(crate::operations::serve_peer(&context, &request)).await,
        ShardRequest::NodeReport => context
            .monitor
            .node_report()
            .map_or(ShardResponse::Retry, |report| ShardResponse::NodeReport(Box::new(report))),
    }
}
