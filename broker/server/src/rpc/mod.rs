//! Calls to a shard of this node or of another.
//!
//! A [`Request`] names its response type and the [`Service`] that handles it. Send it to one shard with [`call`], to
//! the leader of a partition with [`call_leader`], or to many shards with [`gather`].
//!
//! - The target serves a request once its metadata is as recent as the caller's. Otherwise a new topic would look
//!   deleted.
//! - Only calls between nodes are serialized. A call to the caller's own shard runs inline.
//! - `None` means that there was no response. The request may have been served nevertheless, even after its caller
//!   gave up, so it must be safe to repeat. Retries are up to the caller.
//! - Concurrent calls can be served in any order. The appends of clients need an order, and use the produce mesh.

mod core_service;
mod encoding;
mod fan_out;
mod lanes;
mod service;
mod unhurried;

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_shard::PartitionId;
use futures_util::future::{Either, select};

use crate::context::Context;
use crate::join::join_all;
use crate::limits::GATHER_RETRY_DELAY;
use crate::route::Leader;
pub use core_service::CoreService;
pub use encoding::Message;
pub(crate) use lanes::serve_peers;
pub use service::{Request, Service, Services, Serving};
pub use unhurried::unhurried;

/// Something that one shard leads at a time, such as a partition.
#[allow(async_fn_in_trait, reason = "the future never leaves its shard")]
pub trait HasLeader {
    /// Returns the live leader, as far as this shard knows.
    fn leader(&self, context: &Context) -> Option<Leader>;

    /// Waits until the leader may have changed.
    async fn changed(&self, context: &Context) {
        context.shard.routing_changed().await;
    }

    /// Waits while the leader is being handed over to another shard of this node.
    async fn settled(&self, _context: &Context) {}
}

impl HasLeader for PartitionId {
    fn leader(&self, context: &Context) -> Option<Leader> {
        let image = context.shard.image();
        Leader::located(&context.shard, &image, image.topic_by_id(&self.topic)?.partition(self.index)?)
    }

    async fn settled(&self, context: &Context) {
        context.shard.pass_gate(*self).await;
    }
}

/// The name of an internal topic, whose partitions never move between shards, and a partition index.
impl HasLeader for (&str, i32) {
    fn leader(&self, context: &Context) -> Option<Leader> {
        let image = context.shard.image();
        Leader::of(&image, image.topic(self.0)?.partition(self.1)?)
    }
}

/// Sends a request to a shard and waits for its response, without a time limit.
///
/// Returns `None` if the shard is unreachable, overloaded or stopped, or lacks this shard's metadata for too long.
pub async fn call<R: Request>(context: &Rc<Context>, to: ShardAddress, request: R) -> Option<R::Response> {
    R::extract(send::<R::Service>(context, to, request.wrap()).await?)
}

/// Like [`call`], but returns `None` as soon as `give_up` completes.
pub async fn call_until<R: Request>(
    context: &Rc<Context>,
    to: ShardAddress,
    request: R,
    give_up: impl Future<Output = ()>,
) -> Option<R::Response> {
    match select(pin!(call(context, to, request)), pin!(give_up)).await {
        Either::Left((response, _)) => response,
        Either::Right(_) => None,
    }
}

/// Makes one [`call`] to the leader of `target`. Also returns `None` if there is no leader, and as soon as the leader
/// or its epoch changes, because a paused leader never responds.
pub fn call_leader<R: Request>(
    context: &Rc<Context>,
    target: impl HasLeader,
    request: R,
) -> impl Future<Output = Option<R::Response>> {
    call_leader_while(context, target, request, |called, current| called == current)
}

/// Like [`call_leader`], but keeps waiting if the leader only moves to another shard of its node. This is for requests
/// whose repetition would have another result.
pub async fn call_leader_node<R: Request>(
    context: &Rc<Context>,
    target: impl HasLeader,
    request: R,
) -> Option<R::Response> {
    let is_same = |called: Leader, current: Leader| {
        called.address.node == current.address.node && called.epoch == current.epoch
    };
    call_leader_while(context, target, request, is_same).await
}

async fn call_leader_while<R: Request>(
    context: &Rc<Context>,
    target: impl HasLeader,
    request: R,
    is_same: fn(Leader, Leader) -> bool,
) -> Option<R::Response> {
    target.settled(context).await;
    let leader = target.leader(context)?;
    let replaced = async {
        while target.leader(context).is_some_and(|current| is_same(leader, current)) {
            target.changed(context).await;
        }
    };
    call_until(context, leader.address, request, replaced).await
}

/// Makes concurrent calls, and waits up to `timeout` for them. Returns the results in the order of the requests.
///
/// Each other node gets one message, however many of its shards are asked.
pub async fn gather<R: Request>(
    context: &Rc<Context>,
    requests: Vec<(ShardAddress, R)>,
    timeout: Duration,
) -> Vec<(ShardAddress, Option<R::Response>)> {
    let targets: Vec<ShardAddress> = requests.iter().map(|(to, _)| *to).collect();
    let mut by_node = BTreeMap::<NodeId, Vec<_>>::new();
    for (to, request) in requests {
        by_node.entry(to.node).or_default().push((to.shard, request.wrap()));
    }
    let calls = by_node.into_iter().map(|(node, requests)| async move {
        (node, gather_on_node::<R::Service>(context, node, requests, timeout).await.into_iter())
    });
    let mut responses = join_all(calls).await;
    let mut next_from = |node| responses.iter_mut().find(|(from, _)| *from == node)?.1.next()?;
    targets.into_iter().map(|to| (to, next_from(to.node).and_then(R::extract))).collect()
}

/// Like [`gather`], but asks the silent shards of other nodes again until their node is fenced or `timeout` has passed.
///
/// A stopping node closes its connections before this shard learns that it is fenced, so one attempt would miss it. The
/// result has no entries for the silent shards of a fenced node, which a later call would not ask.
pub async fn gather_until_fenced<R: Request + Clone>(
    context: &Rc<Context>,
    requests: Vec<(ShardAddress, R)>,
    timeout: Duration,
) -> Vec<(ShardAddress, Option<R::Response>)> {
    let deadline = reactor::now() + timeout;
    let mut responses = gather(context, requests.clone(), timeout).await;
    let is_awaited = |(from, response): &(ShardAddress, Option<R::Response>)| {
        response.is_none() && from.node != context.address().node && context.shard.image().is_live(from.node)
    };
    while responses.iter().any(is_awaited) && reactor::now() + GATHER_RETRY_DELAY < deadline {
        reactor::sleep(GATHER_RETRY_DELAY).await;
        let silent: Vec<usize> =
            (0..responses.len()).filter(|index| is_awaited(&responses[*index])).collect();
        let repeated = silent.iter().map(|index| requests[*index].clone()).collect();
        for (index, response) in silent.iter().zip(gather(context, repeated, deadline - reactor::now()).await)
        {
            responses[*index] = response;
        }
    }
    responses
        .retain(|entry| entry.1.is_some() || entry.0.node == context.address().node || is_awaited(entry));
    responses
}

/// Returns every shard of this node and of the other live nodes, in ascending order.
pub fn live_shards(context: &Context) -> Vec<ShardAddress> {
    let (image, local) = (context.shard.image(), context.address().node);
    let others = image.nodes().filter(|node| !node.is_fenced && node.id != local);
    let mut nodes: Vec<_> = others.map(|node| (node.id, node.shards)).collect();
    nodes.push((local, context.mesh.shards()));
    nodes.sort_unstable();
    let shards_of = |(node, shards)| (0..shards).map(move |shard| ShardAddress::new(node, ShardId(shard)));
    nodes.into_iter().flat_map(shards_of).collect()
}

/// Returns the first shard of this node and of the other live nodes, in ascending order.
pub fn live_nodes(context: &Context) -> Vec<ShardAddress> {
    live_shards(context).into_iter().filter(|address| address.shard == ShardId(0)).collect()
}

/// The part of [`gather`] that all requests of a service share. The requests go to one node.
async fn gather_on_node<S: Service>(
    context: &Rc<Context>,
    node: NodeId,
    requests: Vec<(ShardId, S::Request)>,
    timeout: Duration,
) -> Vec<Option<S::Response>> {
    let is_remote = node != context.address().node;
    if is_remote && requests.len() > 1 && context.shard.with_image(|image| NODE_WIDE_CALLS.is_open(image)) {
        let requests = requests.into_iter().map(|(shard, request)| (shard, S::encode(request))).collect();
        let responses = fan_out::call(context, node, requests, timeout).await;
        return responses.into_iter().flatten().map(S::decode).collect();
    }
    let calls = requests.into_iter().map(|(shard, request)| async move {
        reactor::timeout(timeout, send::<S>(context, ShardAddress::new(node, shard), request)).await.ok()?
    });
    join_all(calls).await
}

/// The part of [`call`] that all requests of a service share.
async fn send<S: Service>(
    context: &Rc<Context>,
    to: ShardAddress,
    request: S::Request,
) -> Option<S::Response> {
    let version = context.shard.image_version();
    if context.replica_manager.is_some() && to.node != context.address().node {
        return S::decode(lanes::call(context, to, version, S::encode(request)?).await);
    }
    context.on_shard_uncounted(to.shard, move |target| serve::<S>(target, version, request)).await.ok()?
}

/// Serves a request once this shard has the metadata image with `version`.
async fn serve<S: Service>(context: Rc<Context>, version: u64, request: S::Request) -> Option<S::Response> {
    match S::METADATA_TIMEOUT {
        Some(timeout) => reactor::timeout(timeout, context.shard.wait_for_image(version)).await.ok()?,
        None => context.shard.wait_for_image(version).await,
    }
    S::dispatch(context, request)?.await
}
