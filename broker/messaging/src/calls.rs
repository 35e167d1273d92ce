//! Calls to other shards, on this node or another.
//!
//! A call to another node can be lost, or be served after its caller has given up. Every request must therefore be
//! safe to repeat. Between nodes, requests and responses are rkyv archives, so their layout is part of cluster
//! version 10.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::pin::pin;
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardId};
use broker_server::context::Context;
use broker_server::service::{self, Service};
use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use rkyv::rancor::Error;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::topology::QueuePart;
use crate::{Messaging, changes, consume, host, mqtt, publish, stats, temporary};

/// A shard on any node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardAddress {
    pub node: i32,
    pub shard: u32,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    Publish(publish::Request),
    Consume(consume::Request),
    Host(host::Request),
    Temporary(temporary::Request),
    Stats(stats::Request),
    Barrier(changes::Request),
    Mqtt(Bytes),
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    Publish(publish::Response),
    Consume(consume::Response),
    Host(host::Response),
    Temporary(temporary::Response),
    Stats(stats::Response),
    Barrier,
    Mqtt(Option<Bytes>),
}

impl ShardAddress {
    pub fn new(node: NodeId, shard: ShardId) -> Self {
        Self { node: node.0, shard: shard.0 }
    }
}

impl Messaging {
    /// Returns the address of this shard.
    pub fn address(&self) -> ShardAddress {
        ShardAddress::new(NodeId(self.context.config.server.node_id), self.context.shard.index)
    }

    /// Runs `work` on a shard of this node. Returns `None` if that shard has stopped.
    pub async fn on_shard<T, Fut>(
        &self,
        shard: ShardId,
        work: impl FnOnce(Rc<Self>) -> Fut + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let run = move |context: Rc<Context>| async move { Some(work(context.messaging.get()?).await) };
        self.context.on_shard_uncounted(shard, run).await.ok().flatten()
    }

    /// Sends a request to a shard, which serves it once its metadata is as recent as this shard's. Returns `None` if
    /// there is no response. The request may have been served nevertheless.
    pub(crate) async fn call(&self, to: ShardAddress, request: Request) -> Option<Response> {
        if to.node == self.address().node {
            let version = self.context.shard.image_version();
            let serve = move |target: Rc<Self>| async move {
                target.context.shard.wait_for_image(version).await;
                target.dispatch(request).await
            };
            return self.on_shard(ShardId(to.shard), serve).await;
        }
        let request = Bytes::from_owner(rkyv::to_bytes::<Error>(&request).ok()?);
        let response = service::call(&self.context, (NodeId(to.node), ShardId(to.shard)), request).await?;
        rkyv::from_bytes::<_, Error>(&aligned(&response)).ok()
    }

    /// Like [`Self::call`], for the current host of a queue. Also returns `None` if there is no host, and as soon as
    /// it is replaced, because a paused node never responds.
    pub(crate) async fn call_host(&self, queue: QueuePart, request: Request) -> Option<Response> {
        let host = self.topology().host_of(queue)?;
        let replaced = async {
            while self.topology().host_of(queue) == Some(host) {
                self.topology_changed().await;
            }
        };
        match select(pin!(self.call(host.address, request)), pin!(replaced)).await {
            Either::Left((response, _)) => response,
            Either::Right(_) => None,
        }
    }

    fn dispatch(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Response> {
        use futures_util::FutureExt as _;
        match request {
            Request::Publish(request) => publish::serve(self, request).map(Response::Publish).boxed_local(),
            Request::Consume(request) => consume::serve(self, request).map(Response::Consume).boxed_local(),
            Request::Host(request) => host::serve(self, request).map(Response::Host).boxed_local(),
            Request::Temporary(request) => {
                temporary::serve(self, request).map(Response::Temporary).boxed_local()
            }
            Request::Stats(request) => stats::serve(self, request).map(Response::Stats).boxed_local(),
            Request::Mqtt(request) => mqtt::serve(self, request).map(Response::Mqtt).boxed_local(),
            Request::Barrier(request) => {
                changes::serve(self, request).map(|()| Response::Barrier).boxed_local()
            }
        }
    }
}

impl Service for Messaging {
    fn serve(self: Rc<Self>, request: Bytes) -> LocalBoxFuture<'static, Option<Bytes>> {
        Box::pin(async move {
            let request = rkyv::from_bytes::<_, Error>(&aligned(&request)).ok()?;
            rkyv::to_bytes::<Error>(&self.dispatch(request).await).ok().map(Bytes::from_owner)
        })
    }
}

/// Copies an rkyv archive into a buffer with the alignment that reading it requires.
pub fn aligned(bytes: &[u8]) -> AlignedVec {
    let mut aligned = AlignedVec::with_capacity(bytes.len());
    aligned.extend_from_slice(bytes);
    aligned
}
