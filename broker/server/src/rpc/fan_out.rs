//! Sends the requests of a [`gather`](super::gather) to another node in one call, which that node distributes to its
//! shards.

use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_shard::rpc::{FanOutRequest, ShardRequest, ShardResponse};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use super::{CoreService, Message, lanes};
use crate::context::Context;
use crate::join::join_all;
use crate::limits::FAN_OUT_BYTES_MAX;

/// Returns the responses in the order of the requests, or `None` if the node has not responded within `timeout`.
#[inline(never)]
pub(super) fn call(
    context: &Rc<Context>,
    node: NodeId,
    requests: Vec<(ShardId, Option<ShardRequest>)>,
    timeout: Duration,
) -> LocalBoxFuture<'_, Option<Vec<ShardResponse>>> {
    Box::pin(async move {
        let mut calls: Vec<(Vec<u32>, Bytes)> = Vec::new();
        for (shard, request) in requests {
            // A request that is too large stays empty, and gets no response.
            let archive = request.and_then(|request| request.to_archive()).unwrap_or_default();
            match calls.last_mut() {
                Some((shards, previous)) if *previous == archive => shards.push(shard.0),
                _ => calls.push((vec![shard.0], archive)),
            }
            reactor::yield_if_needed().await;
        }
        // The node gives up a little earlier, so that one hung shard does not cost the responses of the others.
        let timeout_ms = u32::try_from((timeout / 8 * 7).as_millis()).unwrap_or(u32::MAX);
        let request = ShardRequest::FanOut(Box::new(FanOutRequest { timeout_ms, calls }));
        let to = ShardAddress::new(node, lanes::lane(context, node, context.shard.index));
        let call = lanes::call(context, to, context.shard.image_version(), request);
        let ShardResponse::FanOut(archives) = reactor::timeout(timeout, call).await.ok()? else {
            return None;
        };
        let mut responses = Vec::with_capacity(archives.len());
        for archive in archives {
            responses.push(ShardResponse::from_archive(&archive).unwrap_or(ShardResponse::Retry));
            reactor::yield_if_needed().await;
        }
        Some(responses)
    })
}

/// Serves the calls on their shards. The archive of a shard that has not responded is empty.
pub(super) async fn serve(
    context: Rc<Context>,
    FanOutRequest { timeout_ms, calls }: FanOutRequest,
) -> Vec<Bytes> {
    let (context, version) = (&context, context.shard.image_version());
    let call = |shard: u32, archive: Bytes| async move {
        if shard >= context.mesh.shards() {
            return None;
        }
        let served = context.on_shard_uncounted(ShardId(shard), move |target| async move {
            super::serve::<CoreService>(target, version, ShardRequest::from_archive(&archive)?)
                .await?
                .to_archive()
        });
        reactor::timeout(Duration::from_millis(timeout_ms.into()), served).await.ok()?.ok()?
    };
    let mut serving = Vec::new();
    for (shards, archive) in calls {
        serving.extend(shards.into_iter().map(|shard| call(shard, archive.clone())));
    }
    let mut room = FAN_OUT_BYTES_MAX;
    let admit = |archive: Option<Bytes>| {
        let archive = archive.filter(|archive| archive.len() <= room).unwrap_or_default();
        room -= archive.len();
        archive
    };
    join_all(serving).await.into_iter().map(admit).collect()
}
