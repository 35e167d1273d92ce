//! RPCs between this shard and the shards of other nodes (see [`broker_shard::rpc`]).
//!
//! A shard connects to the shard with its own index on each other node, which passes on requests for other shards. The
//! connection opens on first use, and closes when it is idle. Many requests can be in flight, and responses
//! arrive in any order. A request may be lost, or be served after its caller has given up. The server sends
//! heartbeats while it receives a request or owes a response, and the caller drops the connection if they stop.
//!
//! Until the connection is reestablished, requests are relayed through a third node. If only the link between
//! two nodes fails, neither is fenced and both keep leading their partitions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress};
use broker_controller::cluster::messages::ConnectionKind;
use broker_controller::cluster::{PeerStream, frame};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_shard::rpc::{ShardRequest, ShardResponse};
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::Priority;
use reactor::sync::{Notify, Queue};

use crate::ReplicaManager;
use crate::limits::{PEER_FRAME_BYTES_MAX, STREAM_IDLE_TIMEOUT};

/// The limit on requests in flight per connection, and on requests that a shard serves concurrently. Further
/// requests fail without a result.
const RPCS_IN_FLIGHT_MAX: usize = 4_096;
/// The maximum number of requests or responses per frame. Each is typically 100 bytes, and below a megabyte
/// unless it carries a record batch.
const RPCS_PER_FRAME: usize = 16;
/// The size of record batches or encoded messages from which a frame takes no further request or response.
const FRAME_BATCH_BYTES: usize = 1 << 20;
/// The interval between heartbeats while a response is owed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a caller waits for a heartbeat or response before it drops the connection.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A request on the wire: its id, the caller's image version, the request and its relay target.
type RequestEnvelope = (u64, u64, ShardRequest, RelayTarget);
/// The node and shard that the receiver should relay the request to, if any.
type RelayTarget = Option<ShardAddress>;

/// The RPC state of one shard.
pub(crate) struct RpcState {
    outgoing: RefCell<BTreeMap<ShardAddress, Rc<OutgoingChannel>>>,
    /// The peers whose last connection failed or ended.
    unreachable: RefCell<BTreeSet<ShardAddress>>,
    incoming: Queue<IncomingRpc>,
    in_service: Rc<Cell<usize>>,
}

struct OutgoingChannel {
    unsent: Queue<RequestEnvelope>,
    in_flight: RefCell<BTreeMap<u64, oneshot::Sender<ShardResponse>>>,
    has_in_flight: Notify,
}

/// A request from another node, which must get a response.
pub struct IncomingRpc {
    /// The caller's image version.
    pub version: u64,
    /// The request.
    pub request: ShardRequest,
    /// The shard that must serve the request, if it is not the receiving one. It may be on a third node.
    pub target: Option<ShardAddress>,
    /// Sends the response.
    pub responder: Responder,
}

/// Why a caller has closed its connection.
#[derive(PartialEq, Eq)]
enum Closure {
    Idle,
    Failed,
}

/// Sends the response to one incoming request.
pub struct Responder {
    id: u64,
    queue: Rc<ResponseQueue>,
    in_service: Rc<Cell<usize>>,
}

#[derive(Default)]
struct ResponseQueue {
    unsent: RefCell<Vec<(u64, ShardResponse)>>,
    /// The number of responses that are owed, including those in `unsent`.
    outstanding: Cell<usize>,
    /// Whether a slow frame has made progress since the last heartbeat.
    is_receiving: Cell<bool>,
    changed: Notify,
}

impl Default for RpcState {
    fn default() -> Self {
        Self {
            outgoing: RefCell::default(),
            unreachable: RefCell::default(),
            incoming: Queue::new(RPCS_IN_FLIGHT_MAX),
            in_service: Rc::default(),
        }
    }
}

impl Responder {
    /// Queues the response. It is dropped if the connection has closed.
    pub fn respond(self, response: ShardResponse) {
        self.in_service.set(self.in_service.get() - 1);
        self.queue.unsent.borrow_mut().push((self.id, response));
        self.queue.changed.notify_all();
    }
}

impl ReplicaManager {
    /// Sends a request to a shard of another node, which serves it once it has the image with `version`. Call this on
    /// the shard whose lane serves `to`.
    pub async fn call(self: &Rc<Self>, to: ShardAddress, version: u64, call: ShardRequest) -> ShardResponse {
        let entry = self.entry_for(to);
        self.send_rpc(entry, version, call, (entry != to).then_some(to)).await
    }

    /// Like [`Self::call`], through a third node. Call this on a shard that has a lane to that node.
    pub async fn call_through(
        self: &Rc<Self>,
        relay: NodeId,
        to: ShardAddress,
        version: u64,
        call: ShardRequest,
    ) -> ShardResponse {
        self.send_rpc(ShardAddress::new(relay, self.shard.index), version, call, Some(to)).await
    }

    /// Returns the next request from another node.
    pub async fn next_rpc(&self) -> Option<IncomingRpc> {
        self.rpc.incoming.pop().await
    }

    /// If `to` is unreachable, tries to reconnect, and picks a relay for the meantime. The choice is random, because
    /// the relay may be partitioned too and the caller will retry.
    pub fn choose_relay(self: &Rc<Self>, to: ShardAddress) -> Option<NodeId> {
        let entry = self.entry_for(to);
        let image = self.rpc.unreachable.borrow().contains(&entry).then(|| self.shard.image())?;
        self.channel_to(entry);
        let others =
            image.nodes().filter(|node| !node.is_fenced && ![to.node, image.local_node()].contains(&node.id));
        others.map(|node| node.id).min_by_key(|_| reactor::random_u64())
    }

    /// Returns the shard to which this one connects for requests to `to`.
    fn entry_for(&self, to: ShardAddress) -> ShardAddress {
        let is_passed_on = self.shard.with_image(|image| NODE_WIDE_CALLS.is_open(image));
        if is_passed_on { ShardAddress::new(to.node, self.shard.index) } else { to }
    }

    async fn send_rpc(
        self: &Rc<Self>,
        to: ShardAddress,
        version: u64,
        call: ShardRequest,
        relay_to: RelayTarget,
    ) -> ShardResponse {
        let (id, (sender, receiver), channel) = (self.next_id(), oneshot::channel(), self.channel_to(to));
        if channel.in_flight.borrow().len() >= RPCS_IN_FLIGHT_MAX
            || channel.unsent.try_push((id, version, call, relay_to)).is_err()
        {
            return ShardResponse::Retry;
        }
        channel.in_flight.borrow_mut().insert(id, sender);
        channel.has_in_flight.notify_all();
        // Drop this reference, so that closing the channel drops the sender and ends the wait.
        drop(channel);
        receiver.await.unwrap_or(ShardResponse::Retry)
    }

    /// Returns the channel to `to`, and starts connecting if there is none.
    fn channel_to(self: &Rc<Self>, to: ShardAddress) -> Rc<OutgoingChannel> {
        Rc::clone(self.rpc.outgoing.borrow_mut().entry(to).or_insert_with(|| {
            let channel = Rc::new(OutgoingChannel {
                unsent: Queue::new(RPCS_IN_FLIGHT_MAX),
                in_flight: RefCell::default(),
                has_in_flight: Notify::new(),
            });
            // The connection serves all clients, so it is not charged to the one that happens to need it
            // first.
            reactor::spawn_in_group(
                reactor::SchedulingGroup::SYSTEM,
                Priority::Latency,
                "calls",
                Rc::clone(self).run_channel(to, Rc::clone(&channel)),
            )
            .detach();
            channel
        }))
    }

    /// Serves an incoming RPC connection until it ends.
    pub(crate) async fn serve_rpcs(self: Rc<Self>, connection: Rc<PeerStream>) {
        let (queue, RpcState { incoming, in_service, .. }) = (Rc::new(ResponseQueue::default()), &self.rpc);
        let on_progress = || {
            queue.is_receiving.set(true);
            queue.changed.notify_all();
        };
        let receive = async {
            while queue.outstanding.get() <= RPCS_IN_FLIGHT_MAX
                && let Ok((requests, _)) = frame::receive_with_progress::<Vec<RequestEnvelope>>(
                    &*connection,
                    PEER_FRAME_BYTES_MAX,
                    on_progress,
                )
                .await
            {
                for (id, version, request, target) in requests.into_iter().take(RPCS_PER_FRAME) {
                    queue.outstanding.set(queue.outstanding.get() + 1);
                    let responder =
                        Responder { id, queue: Rc::clone(&queue), in_service: Rc::clone(in_service) };
                    let next = IncomingRpc { version, request, target, responder };
                    let accepted = if in_service.replace(in_service.get() + 1) < RPCS_IN_FLIGHT_MAX {
                        incoming.try_push(next)
                    } else {
                        Err(next)
                    };
                    accepted.unwrap_or_else(|rejected| rejected.responder.respond(ShardResponse::Retry));
                }
                queue.changed.notify_all();
                reactor::yield_if_needed().await;
            }
        };
        select(pin!(receive), pin!(queue.send_all(&connection))).await;
    }

    async fn run_channel(self: Rc<Self>, to: ShardAddress, channel: Rc<OutgoingChannel>) {
        let timeout = self.timeouts.configured.scale(HEARTBEAT_TIMEOUT);
        let mut dial = pin!(self.dial(to, ConnectionKind::Rpc));
        // Let the callers retry through a relay, but do not abandon a slow dial: the next would be no faster.
        let stream = loop {
            if let Ok(stream) = reactor::timeout(timeout, dial.as_mut()).await {
                break stream;
            }
            self.rpc.unreachable.borrow_mut().insert(to);
            channel.fail_requests();
        };
        let mut closure = Closure::Failed;
        if let Some(connection) = stream {
            self.rpc.unreachable.borrow_mut().remove(&to);
            let heard = Cell::new(false);
            let receive = async {
                let on_progress = || heard.set(true);
                while let Ok((responses, _)) = frame::receive_with_progress::<Vec<(u64, ShardResponse)>>(
                    &connection,
                    PEER_FRAME_BYTES_MAX,
                    on_progress,
                )
                .await
                {
                    heard.set(true);
                    for (id, response) in responses {
                        let _ =
                            channel.in_flight.borrow_mut().remove(&id).map(|caller| caller.send(response));
                    }
                    reactor::yield_if_needed().await;
                }
            };
            let (receive, send) = (pin!(receive), pin!(channel.send_all(&connection)));
            let watch = pin!(channel.watch(&heard, timeout));
            if let Either::Right((reason, _)) = select(select(receive, send), watch).await {
                closure = reason;
            }
        }
        self.rpc.outgoing.borrow_mut().remove(&to);
        if closure == Closure::Failed {
            self.rpc.unreachable.borrow_mut().insert(to);
        }
    }
}

impl OutgoingChannel {
    /// Drops all requests, so that their callers get [`ShardResponse::Retry`].
    fn fail_requests(&self) {
        while self.unsent.try_pop().is_some() {}
        self.in_flight.take();
    }

    async fn send_all(&self, connection: &PeerStream) -> io::Result<()> {
        while let Some(first) = self.unsent.pop().await {
            let (mut batch_bytes, mut requests) = (first.2.batch_bytes(), vec![first]);
            while requests.len() < RPCS_PER_FRAME
                && batch_bytes < FRAME_BATCH_BYTES
                && let Some(next) = self.unsent.try_pop()
            {
                batch_bytes += next.2.batch_bytes();
                requests.push(next);
            }
            frame::send(connection, &requests, Vec::new()).await?;
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Returns once a response has been outstanding for `timeout` without `heard` being set, or no request for
    /// [`STREAM_IDLE_TIMEOUT`].
    async fn watch(&self, heard: &Cell<bool>, timeout: Duration) -> Closure {
        loop {
            while self.in_flight.borrow().is_empty() {
                let is_idle =
                    reactor::timeout(STREAM_IDLE_TIMEOUT, self.has_in_flight.notified()).await.is_err();
                if is_idle && self.in_flight.borrow().is_empty() {
                    return Closure::Idle;
                }
            }
            heard.set(false);
            reactor::sleep(timeout).await;
            if !heard.get() {
                return Closure::Failed;
            }
        }
    }
}

impl ResponseQueue {
    async fn send_all(&self, connection: &PeerStream) -> io::Result<()> {
        loop {
            while !self.is_receiving.take() && self.outstanding.get() == 0 {
                self.changed.notified().await;
            }
            let has_unsent = async {
                while self.unsent.borrow().is_empty() {
                    self.changed.notified().await;
                }
            };
            let _ = reactor::timeout(HEARTBEAT_INTERVAL, has_unsent).await;
            let mut bytes = 0;
            let has_room = |(_, response): &&(u64, ShardResponse)| {
                let before = bytes;
                bytes += response.encoded_bytes();
                before < FRAME_BATCH_BYTES
            };
            let count = self.unsent.borrow().iter().take(RPCS_PER_FRAME).take_while(has_room).count();
            let responses: Vec<_> = self.unsent.borrow_mut().drain(..count).collect();
            self.outstanding.set(self.outstanding.get() - count);
            frame::send(connection, &responses, Vec::new()).await?;
            reactor::yield_if_needed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_envelope_keeps_its_format() {
        let target = ShardAddress::new(NodeId(3), broker_config::ids::ShardId(4));
        let request = ShardRequest::NodeReport(broker_shard::rpc::NodeReportRequest);
        let requests: Vec<RequestEnvelope> = vec![(1, 2, request, Some(target))];
        golden::assert_bytes!("rpc_envelope", [golden::archive(&requests)]);
    }
}
