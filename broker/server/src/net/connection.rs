//! One client connection, from its admission until it is closed.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use broker_config::listener::ListenerId;
use broker_ledger::{Budget, Owner};
use broker_security::transport::Transport;
use bytes::Bytes;
use reactor::{Shutdown, TcpStream};

use crate::context::Context;
use crate::limits::BULK_BYTES;
use crate::net::connections::Activity;
use crate::net::outgoing::OutgoingFrame;
use crate::net::protocol::Protocol;
use crate::net::unread::UnreadResponses;
use crate::net::{handshake, send};
use crate::peer::{ForwardingState, Peer};
use crate::read::positions::FetchPositions;

/// A connection as its protocol sees it. A protocol that reads and writes on separate tasks gives each a
/// clone.
#[derive(Clone)]
pub struct Connection {
    /// The shard that accepted the connection.
    pub context: Rc<Context>,
    /// The socket, with TLS if the listener uses it.
    pub stream: Rc<Transport>,
    /// The protocol reports its requests here, so that a connection is neither closed as idle nor cut short
    /// by a shutdown while one is running.
    pub activity: Rc<Activity>,
    /// Limits the frames that the client does not read. A protocol that pushes messages replaces it with a larger one.
    pub unread: Rc<UnreadResponses>,
    /// The party that is charged for those frames, if the protocol's connections have a namespace.
    pub owner: Option<Owner>,
}

impl Connection {
    /// Returns the connection's client.
    pub fn peer(&self) -> &Rc<Peer> {
        self.activity.peer()
    }

    /// Returns the party that is charged for the frames that the client does not read.
    pub(super) fn unread_owner(&self) -> Owner {
        self.owner.clone().unwrap_or_else(|| {
            let (session, ledger) = (self.peer().session.borrow(), &self.context.shard.ledger);
            session.principal.user().map_or(Owner::BROKER, |user| ledger.owner_without_namespace(user))
        })
    }

    /// Records that the client has authenticated, or does not need to. Until then, the connection is among
    /// the first to be evicted.
    pub fn mark_authenticated(&self) {
        self.context.connections.mark_authenticated(&self.activity);
    }

    /// Returns whether the shard is shutting down, so that no new request may start.
    pub fn is_stopping(&self) -> bool {
        self.context.connections.is_stopping()
    }

    /// Sends `frames` in order and leaves the list empty. Only one send may be in progress at a time.
    ///
    /// While the client is not reading, `release_queued` is called periodically. It must release the memory
    /// of the requests queued behind these frames, and return the bytes that they still hold.
    pub async fn send(
        &self,
        frames: &mut Vec<OutgoingFrame>,
        release_queued: impl Fn() -> usize,
    ) -> io::Result<()> {
        if self.peer().forwarding.get() == ForwardingState::HalfClosed {
            frames.clear();
            return Ok(());
        }
        self.activity.set_sending(true);
        let sent = send::send_all(self, frames, release_queued).await;
        self.activity.set_sending(false);
        self.activity.half_close_if_due();
        self.count_sent(sent?);
        Ok(())
    }

    /// Sends as much of a small buffer as the socket accepts at once, and nothing of a large one. Returns the rest,
    /// which must be passed to [`Self::send`]. This future is a fraction of the size of that one.
    pub async fn try_send(&self, bytes: Bytes) -> io::Result<Vec<Bytes>> {
        if bytes.len() >= BULK_BYTES {
            return Ok(vec![bytes]);
        }
        let (sent, rest) = self.stream.send_now(vec![bytes]).await;
        self.count_sent(sent? as u64);
        Ok(rest)
    }

    /// Counts bytes that the protocol has received, for the shard and for the client.
    #[inline]
    pub fn count_received(&self, bytes: usize) {
        self.context.shard.metrics.received_bytes.add(bytes as u64);
        self.context.connections.count_traffic(&self.activity, bytes as u64, 0);
    }

    #[inline]
    fn count_sent(&self, bytes: u64) {
        self.context.shard.metrics.sent_bytes.add(bytes);
        self.context.connections.count_traffic(&self.activity, 0, bytes);
    }

    /// Closes the connection after the last send, which also wakes a task that is blocked in a receive. If
    /// `is_healthy`, a shutdown first waits until the client has received everything.
    pub async fn close(&self, is_healthy: bool) {
        self.stream.send_close_notify().await;
        if is_healthy && self.context.stopping.has_begun() {
            self.activity.wait_delivered().await;
        }
        let _ = self.stream.socket().shutdown(Shutdown::Both);
    }
}

/// Serves `socket` with `protocol` until either side closes it.
pub(super) async fn serve<P: Protocol>(
    context: &Rc<Context>,
    socket: Rc<TcpStream>,
    peer: SocketAddr,
    listener: ListenerId,
    protocol: &Rc<P>,
) {
    let connections = &context.connections;
    // The connection was accepted before shutdown began, but shutdown would not wait for it to authenticate.
    if connections.is_stopping() {
        let _ = socket.reset();
        return;
    }
    let _open = context.shard.request_budget.track_connection();
    let positions = FetchPositions::new(context.shard.ledger.pool(Budget::FetchOffsets).memory());
    let service = context.config.listeners[listener.0].protocol.service();
    let registered = connections.register(socket.clone(), peer, listener, service, positions);
    connections.mark_unauthenticated(registered.activity.peer());
    // The handshake is boxed, like authentication, to keep the future of every connection small.
    let handshake = Box::pin(handshake::open_transport(context, registered.activity.peer(), socket));
    let Some(stream) = registered.activity.unless_closed(handshake).await.flatten().map(Rc::new) else {
        return;
    };
    let connection = Connection {
        context: context.clone(),
        stream,
        activity: registered.activity.clone(),
        unread: context.unread.clone(),
        owner: None,
    };
    protocol.serve(&connection).await;
    let _ = connection.stream.socket().shutdown(Shutdown::Both);
}
