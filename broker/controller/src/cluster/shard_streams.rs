//! Connects the shards of this node with those of other nodes, and bounds the sockets for that.
//!
//! Two nodes have as many *lanes* as the smaller one has shards. For each lane, each of them dials at most one
//! connection for RPCs, one [trunk](super::trunk), and two connections for replication streams. Further streams are
//! tunnels in the trunks. One connection is left for the quorum, so both nodes have at most eight sockets per lane.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use async_channel::Sender;
use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_security::transport::DetachedTransport;
use reactor::sync::Semaphore;

use super::discovery::DialTarget;
use super::handshake::{LocalNode, Purpose};
use super::messages::{ConnectionKind, Dial};
use super::peer_stream::{DetachedStream, InboundConnection, SocketCount};
use super::trunk::{Trunk, TrunkHandle, WeakTrunk};
use crate::limits::{DIAL_BACKOFF, DIALS_PER_NODE_MAX, HANDSHAKE_ATTEMPTS_MAX};

/// The node's side of all connections between shards.
pub(super) struct ShardStreams {
    local: Rc<LocalNode>,
    shards: Arc<[Sender<InboundConnection>]>,
    peers: RefCell<BTreeMap<NodeId, Rc<Peer>>>,
    /// The newest trunk that each shard of another node has dialed.
    accepted_trunks: RefCell<BTreeMap<ShardAddress, WeakTrunk>>,
    last_tunnel_id: Cell<u64>,
}

/// The outgoing connections to one process of another node.
struct Peer {
    incarnation: u64,
    handshakes: Semaphore,
    stream_sockets: SocketCount,
    lanes: RefCell<BTreeMap<ShardId, Rc<Lane>>>,
}

struct Lane {
    /// Held while the trunk is dialed.
    lock: Semaphore,
    trunk: RefCell<Option<WeakTrunk>>,
}

impl ShardStreams {
    pub(super) fn new(local: Rc<LocalNode>, shards: Vec<Sender<InboundConnection>>) -> Self {
        Self {
            local,
            shards: shards.into(),
            peers: RefCell::default(),
            accepted_trunks: RefCell::default(),
            last_tunnel_id: Cell::new(0),
        }
    }

    /// Opens a stream to the process with `incarnation` at `target`.
    pub(super) async fn dial(
        &self,
        dial: Dial,
        target: &DialTarget,
        incarnation: u64,
    ) -> Option<DetachedStream> {
        let (node, from, to) = (dial.to.node, dial.from.0, dial.to.shard.0);
        let peer = self.peer(node, incarnation);
        let (purpose, claim) = match (dial.kind, dial.lanes) {
            (ConnectionKind::Rpc, _) => (Purpose::Rpc { from, to }, None),
            (ConnectionKind::Replication, lanes) => {
                let claim = peer.stream_sockets.claim(lanes);
                if let (None, Some(lanes)) = (&claim, lanes) {
                    // One end of the tunnel is then on the trunk's own shard.
                    let lane = ShardId(if from < lanes { from } else { to % lanes });
                    let trunk = self.trunk(&peer, ShardAddress::new(node, lane), target).await?;
                    self.last_tunnel_id.update(|id| id + 1);
                    let tunnel = trunk.open(self.last_tunnel_id.get(), dial.from, dial.to.shard).await?;
                    return Some(DetachedStream::Tunnel(tunnel));
                }
                (Purpose::Replication { from, to }, claim)
            }
        };
        Some(DetachedStream::Socket(self.connect(&peer, node, target, purpose).await?, claim))
    }

    /// Passes a connection that `node` has dialed to its shard. It closes if that shard cannot take it.
    pub(super) fn accept(&self, node: NodeId, purpose: Purpose, socket: DetachedTransport) {
        let stream = |from, socket, kind| InboundConnection::Stream {
            from: ShardAddress::new(node, ShardId(from)),
            stream: DetachedStream::Socket(socket, None),
            kind,
        };
        let (to, connection) = match purpose {
            Purpose::Replication { from, to } => (to, stream(from, socket, ConnectionKind::Replication)),
            Purpose::Rpc { from, to } => (to, stream(from, socket, ConnectionKind::Rpc)),
            Purpose::Trunk { lane } => {
                let (trunk, weak) = Trunk::accepted(socket, node, Arc::clone(&self.shards));
                let mut trunks = self.accepted_trunks.borrow_mut();
                trunks.insert(ShardAddress::new(node, ShardId(lane)), weak).inspect(WeakTrunk::close);
                (lane, InboundConnection::Trunk(trunk))
            }
            Purpose::Probe | Purpose::Join { .. } | Purpose::Quorum => return,
        };
        if let Some(shard) = self.shards.get(to as usize) {
            let _ = shard.try_send(connection);
        }
    }

    /// Forgets the nodes that have left the cluster, and closes the trunks that they have dialed.
    pub(super) fn retain(&self, is_registered: impl Fn(NodeId) -> bool) {
        self.peers.borrow_mut().retain(|node, _| is_registered(*node));
        let mut trunks = self.accepted_trunks.borrow_mut();
        trunks.extract_if(.., |from, _| !is_registered(from.node)).for_each(|(_, trunk)| trunk.close());
    }

    fn peer(&self, node: NodeId, incarnation: u64) -> Rc<Peer> {
        let mut peers = self.peers.borrow_mut();
        peers.retain(|other, peer| *other != node || peer.incarnation == incarnation);
        Rc::clone(peers.entry(node).or_insert_with(|| {
            Rc::new(Peer {
                incarnation,
                handshakes: Semaphore::new(DIALS_PER_NODE_MAX),
                stream_sockets: SocketCount::default(),
                lanes: RefCell::default(),
            })
        }))
    }

    /// Returns the trunk to the shard `to`, and dials it if there is none.
    async fn trunk(&self, peer: &Peer, to: ShardAddress, target: &DialTarget) -> Option<TrunkHandle> {
        let new_lane = || Rc::new(Lane { lock: Semaphore::new(1), trunk: RefCell::default() });
        let lane = Rc::clone(peer.lanes.borrow_mut().entry(to.shard).or_insert_with(new_lane));
        let _guard = lane.lock.acquire(1).await;
        if let Some(handle) = lane.trunk.borrow().as_ref().and_then(WeakTrunk::upgrade) {
            return Some(handle);
        }
        let socket = self.connect(peer, to.node, target, Purpose::Trunk { lane: to.shard.0 }).await?;
        let (trunk, handle) = Trunk::dialed(socket);
        self.shards.get(to.shard.index())?.try_send(InboundConnection::Trunk(trunk)).ok()?;
        lane.trunk.replace(Some(handle.downgrade()));
        Some(handle)
    }

    /// Connects to `node`. The peer ends the oldest handshake if too many from this address are in progress, which
    /// nodes behind one address can cause together, so that is retried.
    async fn connect(
        &self,
        peer: &Peer,
        node: NodeId,
        target: &DialTarget,
        purpose: Purpose,
    ) -> Option<DetachedTransport> {
        let _permit = peer.handshakes.acquire(1).await;
        for _ in 0..HANDSHAKE_ATTEMPTS_MAX {
            // The quorum link shows that the peer is alive, so wait as long as allowed.
            let timeout = Cell::new(self.local.config.timeouts.connection_setup_max);
            match self.local.connect(target, purpose, &timeout).await {
                Ok((stream, other)) => {
                    self.local.resolve_member(&other).ok()?.filter(|member| member.node == node)?;
                    return stream.detach().ok();
                }
                Err(error) if is_closed_by_peer(&error) => reactor::sleep(DIAL_BACKOFF / 10).await,
                Err(_) => break,
            }
        }
        None
    }
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}
