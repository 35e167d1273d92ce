//! A byte stream between shards of two nodes, which has either a socket of its own or a [`Tunnel`].

use std::io;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_security::transport::{DetachedTransport, Transport};
use bytes::{Bytes, BytesMut};
use reactor::Shutdown;

use super::frame::ByteStream;
use super::messages::ConnectionKind;
use super::trunk::{Trunk, Tunnel};
use crate::limits::STREAM_SOCKETS_PER_LANE;

/// An authenticated connection that a shard must serve.
#[derive(Debug)]
pub enum InboundConnection {
    /// A stream that a shard of another node has opened.
    Stream {
        /// The connecting node and shard.
        from: ShardAddress,
        /// The stream.
        stream: DetachedStream,
        /// The purpose of the stream.
        kind: ConnectionKind,
    },
    /// A trunk, which either node may have dialed.
    Trunk(Trunk),
}

/// A [`PeerStream`] in a form that can be moved to its shard.
#[derive(Debug)]
pub enum DetachedStream {
    /// A socket, with its claim on the limit if it counts towards one.
    Socket(DetachedTransport, Option<SocketClaim>),
    /// A tunnel.
    Tunnel(Tunnel),
}

/// A stream on the shard that uses it.
pub enum PeerStream {
    /// See [`DetachedStream::Socket`].
    Socket(Transport, Option<SocketClaim>),
    /// A tunnel.
    Tunnel(Tunnel),
}

/// Counts as one of a limited number of sockets until it is dropped, on any thread.
#[derive(Debug)]
pub struct SocketClaim(Arc<()>);

/// The number of [`SocketClaim`]s for the replication streams to one node.
#[derive(Debug, Default)]
pub(super) struct SocketCount(Arc<()>);

impl SocketCount {
    /// Returns a claim if the nodes' `lanes` allow another socket. Without `lanes`, they always do.
    pub(super) fn claim(&self, lanes: Option<u32>) -> Option<SocketClaim> {
        Some(SocketClaim(Arc::clone(&self.0)))
            .filter(|claim| !lanes.is_some_and(|lanes| claim.exceeds(lanes)))
    }
}

impl SocketClaim {
    fn exceeds(&self, lanes: u32) -> bool {
        // The count holds one reference, and one socket is left for the quorum.
        Arc::strong_count(&self.0) > lanes as usize * STREAM_SOCKETS_PER_LANE.count()
    }
}

impl PeerStream {
    /// Adopts a stream on the current reactor.
    pub fn attach(stream: DetachedStream) -> Self {
        match stream {
            DetachedStream::Socket(socket, claim) => Self::Socket(Transport::attach(socket), claim),
            DetachedStream::Tunnel(tunnel) => Self::Tunnel(tunnel),
        }
    }

    /// Returns whether this is one of more sockets than `lanes` allow, which were dialed before that limit applied.
    pub fn exceeds_limit(&self, lanes: u32) -> bool {
        matches!(self, Self::Socket(_, Some(claim)) if claim.exceeds(lanes))
    }

    /// Makes the sends and receives of both ends fail.
    pub fn close(&self) {
        match self {
            Self::Socket(transport, _) => drop(transport.socket().shutdown(Shutdown::Both)),
            Self::Tunnel(tunnel) => tunnel.close(),
        }
    }
}

impl ByteStream for PeerStream {
    async fn send_all(&self, parts: Vec<Bytes>) -> io::Result<()> {
        match self {
            Self::Socket(transport, _) => transport.send_all(parts).await,
            Self::Tunnel(tunnel) => tunnel.send(parts).await,
        }
    }

    async fn receive_at_least(&self, buffer: BytesMut, count: usize) -> io::Result<BytesMut> {
        match self {
            Self::Socket(transport, _) => transport.receive_at_least(buffer, count).await,
            Self::Tunnel(tunnel) => tunnel.receive(buffer, count).await,
        }
    }
}
