//! Multiplexes replication streams over one socket, so that the sockets between two nodes do not grow with the number
//! of shard pairs that replicate to each other.
//!
//! A *trunk* is a connection between the shards with the same index on two nodes. A *tunnel* is an ordered byte stream
//! within a trunk, and its ends may be on any shards of those nodes. Only the node that dialed a trunk opens tunnels.
//!
//! Tunnels do not block each other. They take turns to send one chunk, and each sends only as much as its receiver has
//! granted. Closing a tunnel discards what it has not delivered. If a trunk fails, so do all of its tunnels.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender, WeakSender};
use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_security::transport::{DetachedTransport, Transport};
use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::sync::Notify;
use rkyv::{Archive, Deserialize, Serialize};

use super::frame;
use super::messages::ConnectionKind;
use super::peer_stream::{DetachedStream, InboundConnection};
use crate::limits::{
    PEER_FRAME_BYTES_MAX, TRUNK_ACKNOWLEDGEMENT_DELAY, TRUNK_CHUNKS_MAX, TUNNEL_CHUNK_BYTES,
    TUNNEL_WINDOW_BYTES,
};

/// A connection that carries tunnels. A shard must [run](Self::run) it.
#[derive(Debug)]
pub struct Trunk {
    socket: DetachedTransport,
    queues: Queues,
    /// `None` on the node that has dialed.
    acceptor: Option<Acceptor>,
}

/// Opens tunnels in a trunk. A trunk that this node has dialed closes once it has neither a handle nor a tunnel.
#[derive(Debug, Clone)]
pub(super) struct TrunkHandle {
    ordered: Sender<Command>,
    control: Sender<Item>,
}

/// A reference to a trunk that does not keep it open.
#[derive(Debug)]
pub(super) struct WeakTrunk {
    ordered: WeakSender<Command>,
    control: Sender<Item>,
}

/// One end of a tunnel.
#[derive(Debug)]
pub struct Tunnel {
    id: u64,
    trunk: TrunkHandle,
    chunks: Receiver<Bytes>,
    grants: Receiver<u32>,
    /// The unread part of the latest chunk.
    unread: RefCell<Bytes>,
    /// The bytes that were read since the last grant.
    ungranted_bytes: Cell<usize>,
    /// The bytes that this end may still send.
    credit_bytes: Cell<usize>,
}

/// One entry in the head of a trunk's frame, which is a list of them. An empty list only shows that the peer is alive.
#[derive(Debug, Archive, Serialize, Deserialize)]
struct Item {
    tunnel: u64,
    action: Action,
}

#[derive(Debug, Archive, Serialize, Deserialize)]
enum Action {
    /// Opens a tunnel between two shards.
    Open {
        from: u32,
        to: u32,
    },
    /// Delivers this many bytes of the frame's body.
    Data(u32),
    /// Allows the other end to send this many more bytes. Each end grants its window when it is created.
    Grant(u32),
    Close,
}

/// What a tunnel sends in order.
#[derive(Debug)]
enum Command {
    Open { tunnel: u64, from: ShardId, to: ShardId, inbox: Inbox },
    Data { tunnel: u64, parts: Vec<Bytes> },
}

/// The trunk's ends of a [`Tunnel`]'s channels. The tunnel's window bounds both.
#[derive(Debug)]
struct Inbox {
    chunks: Sender<Bytes>,
    grants: Sender<u32>,
}

/// The trunk's ends of a [`TrunkHandle`]'s channels.
#[derive(Debug)]
struct Queues {
    ordered: Receiver<Command>,
    /// Grants and closes, which never wait. Each tunnel has only a few in here.
    control: Receiver<Item>,
}

/// Passes new tunnels to their shards.
#[derive(Debug)]
struct Acceptor {
    peer: NodeId,
    shards: Arc<[Sender<InboundConnection>]>,
    handle: TrunkHandle,
}

/// A trunk on its shard.
struct Running {
    socket: Transport,
    queues: Queues,
    acceptor: Option<Acceptor>,
    inboxes: RefCell<BTreeMap<u64, Inbox>>,
    is_sending: Cell<bool>,
    /// Since when the dialing end has been waiting for a frame, or the accepting end has owed one.
    unanswered_since: Cell<Option<Instant>>,
    became_unanswered: Notify,
}

impl Trunk {
    /// Wraps a connection that this node has dialed.
    pub(super) fn dialed(socket: DetachedTransport) -> (Self, TrunkHandle) {
        let (ordered_tx, ordered) = async_channel::bounded(TRUNK_CHUNKS_MAX.count());
        let (control_tx, control) = async_channel::unbounded();
        let trunk = Self { socket, queues: Queues { ordered, control }, acceptor: None };
        (trunk, TrunkHandle { ordered: ordered_tx, control: control_tx })
    }

    /// Wraps a connection that `peer` has dialed. Its tunnels are passed to `shards`.
    pub(super) fn accepted(
        socket: DetachedTransport,
        peer: NodeId,
        shards: Arc<[Sender<InboundConnection>]>,
    ) -> (Self, WeakTrunk) {
        let (trunk, handle) = Self::dialed(socket);
        let weak = handle.downgrade();
        (Self { acceptor: Some(Acceptor { peer, shards, handle }), ..trunk }, weak)
    }

    /// Serves the tunnels until the trunk closes. The dialing end closes it if the peer is silent for `timeout`.
    pub async fn run(self, timeout: Duration) {
        let trunk = Running {
            socket: Transport::attach(self.socket),
            queues: self.queues,
            acceptor: self.acceptor,
            inboxes: RefCell::default(),
            is_sending: Cell::new(false),
            unanswered_since: Cell::new(None),
            became_unanswered: Notify::new(),
        };
        let ended = async {
            match &trunk.acceptor {
                Some(acceptor) => acceptor.handle.control.closed().await,
                None => trunk.wait_unanswered_for(timeout).await,
            }
        };
        select(select(pin!(trunk.receive_all()), pin!(trunk.send_all())), pin!(ended)).await;
    }
}

impl TrunkHandle {
    /// Opens a tunnel whose ID is new in this trunk. Returns `None` if the trunk has closed.
    pub(super) async fn open(&self, id: u64, from: ShardId, to: ShardId) -> Option<Tunnel> {
        let (tunnel, inbox) = Tunnel::new(id, self.clone());
        self.ordered.send(Command::Open { tunnel: id, from, to, inbox }).await.ok()?;
        Some(tunnel)
    }

    pub(super) fn downgrade(&self) -> WeakTrunk {
        WeakTrunk { ordered: self.ordered.downgrade(), control: self.control.clone() }
    }
}

impl WeakTrunk {
    /// Returns a handle, unless the trunk has closed.
    pub(super) fn upgrade(&self) -> Option<TrunkHandle> {
        Some(TrunkHandle { ordered: self.ordered.upgrade()?, control: self.control.clone() })
    }

    /// Closes the trunk and its tunnels.
    pub(super) fn close(&self) {
        self.control.close();
    }
}

impl Tunnel {
    fn new(id: u64, trunk: TrunkHandle) -> (Self, Inbox) {
        let (chunks_tx, chunks) = async_channel::unbounded();
        let (grants_tx, grants) = async_channel::unbounded();
        let tunnel = Self {
            id,
            trunk,
            chunks,
            grants,
            unread: RefCell::default(),
            ungranted_bytes: Cell::new(0),
            credit_bytes: Cell::new(0),
        };
        (tunnel, Inbox { chunks: chunks_tx, grants: grants_tx })
    }

    /// Sends all parts. Only one call may be in progress.
    pub(super) async fn send(&self, mut parts: Vec<Bytes>) -> io::Result<()> {
        parts.retain(|part| !part.is_empty());
        parts.reverse();
        while !parts.is_empty() {
            if self.credit_bytes.get() == 0 {
                let granted = self.grants.recv().await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                self.credit_bytes.set(granted as usize);
            }
            let chunk_bytes = self.credit_bytes.get().min(TUNNEL_CHUNK_BYTES.count());
            let (mut chunk, mut room) = (Vec::new(), chunk_bytes);
            while room > 0
                && let Some(next) = parts.last_mut()
            {
                let taken = next.split_to(room.min(next.len()));
                room -= taken.len();
                chunk.push(taken);
                parts.pop_if(|next| next.is_empty());
            }
            self.credit_bytes.update(|credit| credit - (chunk_bytes - room));
            let command = Command::Data { tunnel: self.id, parts: chunk };
            self.trunk.ordered.send(command).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(())
    }

    /// Appends exactly `count` bytes to `buffer`. Only one call may be in progress.
    pub(super) async fn receive(&self, mut buffer: BytesMut, mut count: usize) -> io::Result<BytesMut> {
        while count > 0 {
            let mut chunk = self.unread.take();
            if chunk.is_empty() {
                chunk = self.chunks.recv().await.map_err(|_| io::ErrorKind::UnexpectedEof)?;
            }
            let taken = chunk.split_to(count.min(chunk.len()));
            buffer.extend_from_slice(&taken);
            count -= taken.len();
            self.unread.replace(chunk);
            self.ungranted_bytes.update(|bytes| bytes + taken.len());
            if self.ungranted_bytes.get() * 4 >= TUNNEL_WINDOW_BYTES.count() {
                self.signal(Action::Grant(self.ungranted_bytes.take() as u32));
            }
        }
        Ok(buffer)
    }

    /// Makes both ends fail.
    pub(super) fn close(&self) {
        self.chunks.close();
        self.grants.close();
        self.signal(Action::Close);
    }

    fn signal(&self, action: Action) {
        // If the trunk has closed, so have this tunnel's channels.
        let _ = self.trunk.control.try_send(Item { tunnel: self.id, action });
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.close();
    }
}

impl Drop for Queues {
    /// Drops the inboxes of tunnels that were never opened, so that those fail too.
    fn drop(&mut self) {
        self.ordered.close();
        while self.ordered.try_recv().is_ok() {}
    }
}

impl Running {
    async fn send_all(&self) -> io::Result<()> {
        loop {
            let mut frame = OutgoingFrame::default();
            let (ordered, control) = (pin!(self.queues.ordered.recv()), pin!(self.queues.control.recv()));
            match select(select(control, ordered), pin!(self.wait_acknowledgement_due())).await {
                Either::Left((Either::Left((Ok(item), _)), _)) => self.add_control(&mut frame, item),
                Either::Left((Either::Right((Ok(command), _)), _)) => self.add_command(&mut frame, command),
                Either::Left(_) => return Ok(()),
                Either::Right(_) => {}
            }
            for _ in 0..self.queues.control.len() {
                let Ok(item) = self.queues.control.try_recv() else { break };
                self.add_control(&mut frame, item);
            }
            for _ in 0..self.queues.ordered.len() {
                let has_room = frame.body_bytes < TUNNEL_CHUNK_BYTES.count();
                let Some(Ok(command)) = has_room.then(|| self.queues.ordered.try_recv()) else { break };
                self.add_command(&mut frame, command);
            }
            self.mark_unanswered(self.acceptor.is_none());
            self.is_sending.set(true);
            frame::send(&self.socket, &frame.items, frame.body).await?;
            self.is_sending.set(false);
            reactor::yield_if_needed().await;
        }
    }

    fn add_control(&self, frame: &mut OutgoingFrame, item: Item) {
        if matches!(item.action, Action::Close) {
            self.inboxes.borrow_mut().remove(&item.tunnel);
        }
        frame.items.push(item);
    }

    fn add_command(&self, frame: &mut OutgoingFrame, command: Command) {
        match command {
            // The tunnel's close may have overtaken this command.
            Command::Open { inbox, .. } if inbox.chunks.is_closed() => {}
            Command::Open { tunnel, from, to, inbox } => {
                self.inboxes.borrow_mut().insert(tunnel, inbox);
                frame.items.push(Item { tunnel, action: Action::Open { from: from.0, to: to.0 } });
                frame.items.push(Item { tunnel, action: whole_window() });
            }
            Command::Data { tunnel, parts } => {
                let bytes: usize = parts.iter().map(Bytes::len).sum();
                frame.items.push(Item { tunnel, action: Action::Data(bytes as u32) });
                frame.body.extend(parts);
                frame.body_bytes += bytes;
            }
        }
    }

    async fn receive_all(&self) -> io::Result<()> {
        loop {
            let (items, mut body) = frame::receive::<Vec<Item>>(&self.socket, PEER_FRAME_BYTES_MAX).await?;
            if self.acceptor.is_none() {
                // A frame that the socket has not taken yet still needs an answer.
                self.unanswered_since.set(self.is_sending.get().then(reactor::now));
            } else {
                self.mark_unanswered(true);
            }
            for item in items {
                self.deliver(item, &mut body)?;
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Applies a received item. One for a tunnel that this end has closed is dropped.
    fn deliver(&self, Item { tunnel, action }: Item, body: &mut Bytes) -> io::Result<()> {
        let mut inboxes = self.inboxes.borrow_mut();
        match action {
            Action::Open { from, to } => {
                let acceptor = self.acceptor.as_ref().ok_or_else(|| frame::malformed("unexpected tunnel"))?;
                inboxes.insert(tunnel, acceptor.accept(tunnel, ShardId(from), ShardId(to)));
            }
            Action::Data(bytes) if bytes as usize > body.len() => {
                return Err(frame::malformed("the frame body is shorter than its items declare"));
            }
            Action::Data(bytes) => {
                // A slice would keep the chunks of other tunnels in memory while this one is not read.
                let chunk = body.split_to(bytes as usize);
                let is_large = chunk.len() * 2 >= TUNNEL_CHUNK_BYTES.count();
                let chunk = if is_large { chunk } else { Bytes::copy_from_slice(&chunk) };
                let _ = inboxes.get(&tunnel).map(|inbox| inbox.chunks.try_send(chunk));
            }
            Action::Grant(bytes) => _ = inboxes.get(&tunnel).map(|inbox| inbox.grants.try_send(bytes)),
            Action::Close => drop(inboxes.remove(&tunnel)),
        }
        Ok(())
    }

    fn mark_unanswered(&self, is_unanswered: bool) {
        if !is_unanswered {
            self.unanswered_since.set(None);
        } else if self.unanswered_since.get().is_none() {
            self.unanswered_since.set(Some(reactor::now()));
            self.became_unanswered.notify_all();
        }
    }

    /// Waits until the accepting end must send a frame, even an empty one. The dialing end never must.
    async fn wait_acknowledgement_due(&self) {
        match self.acceptor {
            Some(_) => self.wait_unanswered_for(TRUNK_ACKNOWLEDGEMENT_DELAY).await,
            None => std::future::pending().await,
        }
    }

    async fn wait_unanswered_for(&self, duration: Duration) {
        loop {
            match self.unanswered_since.get() {
                None => self.became_unanswered.notified().await,
                Some(since) if since.elapsed() >= duration => return,
                Some(since) => reactor::sleep_until(since + duration).await,
            }
        }
    }
}

#[derive(Default)]
struct OutgoingFrame {
    items: Vec<Item>,
    body: Vec<Bytes>,
    body_bytes: usize,
}

impl Acceptor {
    /// Passes a new tunnel to shard `to`. If that shard cannot take it, the tunnel closes.
    fn accept(&self, id: u64, from: ShardId, to: ShardId) -> Inbox {
        let (tunnel, inbox) = Tunnel::new(id, self.handle.clone());
        tunnel.signal(whole_window());
        let connection = InboundConnection::Stream {
            from: ShardAddress::new(self.peer, from),
            stream: DetachedStream::Tunnel(tunnel),
            kind: ConnectionKind::Replication,
        };
        if let Some(shard) = self.shards.get(to.index()) {
            let _ = shard.try_send(connection);
        }
        inbox
    }
}

fn whole_window() -> Action {
    Action::Grant(TUNNEL_WINDOW_BYTES.get() as u32)
}

#[cfg(test)]
mod tests;
