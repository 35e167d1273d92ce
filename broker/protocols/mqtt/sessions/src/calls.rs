//! Calls to the leaders of the internal topics, on this node or another.
//!
//! A call can be lost, or be served after its caller has given up, so every request is safe to repeat. Only calls
//! between nodes are serialized. The rkyv layout is part of cluster version 13.

use std::pin::pin;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_messaging::Messaging;
use broker_messaging::calls::{ShardAddress, aligned};
use broker_messaging::topology::HostLocation;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_server::service::Service;
use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use rkyv::rancor::Error;
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::{COORDINATOR_TIMEOUT, REQUEST_TIMEOUT, RETRY_DELAY};
use crate::{Mqtt, protocol, retained};

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A request to the session coordinator of the partition with this index.
    Sessions(i32, protocol::Request),
    Retained(retained::Request),
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Response {
    Sessions(protocol::Response),
    Retained(retained::Response),
}

impl Mqtt {
    /// Makes one attempt to call the leader of a partition. Returns `None` if there is no response, and as soon as
    /// that leader is replaced, because a paused node never responds.
    pub(crate) async fn call_leader(&self, topic: &str, index: i32, request: Request) -> Option<Response> {
        let (leader, shard) = (self.leader_of(topic, index)?, &self.messaging.context.shard);
        let replaced = async {
            while self.leader_of(topic, index) == Some(leader) {
                shard.wait_for_image(shard.image_version() + 1).await;
            }
        };
        match select(pin!(self.call(leader.address, request)), pin!(replaced)).await {
            Either::Left((response, _)) => response,
            Either::Right(_) => None,
        }
    }

    /// Calls a session coordinator, across failovers, until it responds or [`COORDINATOR_TIMEOUT`] has passed.
    pub(crate) async fn call_coordinator(
        &self,
        index: i32,
        mut request: impl FnMut() -> protocol::Request,
    ) -> Option<protocol::Response> {
        let started = reactor::now();
        loop {
            match self.call_leader(MQTT_SESSIONS_TOPIC, index, Request::Sessions(index, request())).await {
                Some(Response::Sessions(response)) => return Some(response),
                _ if started.elapsed() >= COORDINATOR_TIMEOUT => return None,
                _ => reactor::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns the number of session coordinators. It is 0 until their topic is created, and then never changes.
    pub(crate) fn partition_count(&self) -> i32 {
        let image = self.messaging.context.shard.image();
        let topic = image.topic(MQTT_SESSIONS_TOPIC);
        topic.map_or(0, |topic| topic.partitions.len() as i32)
    }

    pub(crate) fn leader_of(&self, topic: &str, index: i32) -> Option<HostLocation> {
        let image = self.messaging.context.shard.image();
        let partition = image.topic(topic)?.partition(index)?;
        let leader = image.live_leader(partition)?;
        let address = ShardAddress::new(leader.node, image.shard_of(leader));
        Some(HostLocation { address, epoch: partition.leader_epoch.0 })
    }

    async fn call(&self, to: ShardAddress, request: Request) -> Option<Response> {
        if to.node == self.messaging.address().node {
            let version = self.messaging.context.shard.image_version();
            let serve = move |target: Rc<Messaging>| async move {
                target.context.shard.wait_for_image(version).await;
                Self::of(&target)?.dispatch(request).await
            };
            return self.messaging.on_shard(ShardId(to.shard), serve).await?;
        }
        let request = Bytes::from_owner(rkyv::to_bytes::<Error>(&request).ok()?);
        let response = broker_messaging::mqtt::call(&self.messaging, to, request).await?;
        rkyv::from_bytes::<_, Error>(&aligned(&response)).ok()
    }

    fn dispatch(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Option<Response>> {
        match request {
            Request::Sessions(index, request) => Box::pin(async move {
                let coordinator = self.coordinators.current(index)?;
                let response = reactor::timeout(
                    self.messaging.context.shard.disk_timeout(REQUEST_TIMEOUT),
                    coordinator.serve(request),
                )
                .await;
                response.ok()?.map(Response::Sessions)
            }),
            Request::Retained(request) => {
                Box::pin(async move { Some(Response::Retained(retained::serve(self, request).await)) })
            }
        }
    }
}

impl Service for Mqtt {
    fn serve(self: Rc<Self>, request: Bytes) -> LocalBoxFuture<'static, Option<Bytes>> {
        Box::pin(async move {
            let request = rkyv::from_bytes::<_, Error>(&aligned(&request)).ok()?;
            rkyv::to_bytes::<Error>(&self.dispatch(request).await?).ok().map(Bytes::from_owner)
        })
    }
}
