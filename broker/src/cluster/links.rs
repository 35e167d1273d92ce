//! Connections to the other nodes, and from them.
//!
//! A node calls every entry of its list, hears who is there, and sends him its messages on that connection; his come on the one that he has made.
//! So addresses may change, and a node that cannot be called is told from one that is silent. Streams of shards begin here too, and go to these.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;

use async_channel::{Receiver, Sender};
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::select;
use reactor::{LooseStream, Priority, Shutdown, TcpListener, TcpStream};
use tracing::{info, warn};

use super::handshake::{Identity, MAGIC, Own, Purpose};
use super::messages::{Ask, Said};
use super::{Client, Followed, frame};
use crate::ids::{NodeId, ShardId};
use crate::limits::{
    DIAL_PAUSE, HANDSHAKE_WITHIN, HANDSHAKES_AN_ADDRESS_MAX, HANDSHAKES_MAX, LINK_BEAT, LINK_MESSAGES_MAX,
    PEER_FRAME_BYTES_MAX,
};
use crate::quorum::Member;

/// See the module.
pub(super) struct Links {
    own: Rc<Own>,
    /// None until the founding is durable.
    member: Cell<Option<Member>>,
    client: Client,
    followed: Vec<Sender<Followed>>,
    called: RefCell<BTreeMap<NodeId, Link>>,
    /// The newest connection of each.
    callers: RefCell<BTreeMap<NodeId, Rc<TcpStream>>>,
    /// Under way, by address.
    handshakes: RefCell<BTreeMap<IpAddr, usize>>,
}

/// A connection that this node has made.
struct Link {
    entry: String,
    /// Of the process there.
    life: u64,
    messages: Sender<(Said, Bytes)>,
}

impl Links {
    pub(super) fn new(own: Rc<Own>, client: Client, followed: Vec<Sender<Followed>>) -> Self {
        let (member, handshakes) = (Cell::new(None), RefCell::default());
        Self {
            own,
            member,
            client,
            followed,
            called: RefCell::default(),
            callers: RefCell::default(),
            handshakes,
        }
    }

    /// From now on this node is a member, and calls the others.
    pub(super) fn begin(self: &Rc<Self>, member: Member) {
        self.member.set(Some(member));
        for entry in &self.own.config.list {
            reactor::spawn(Priority::Latency, "peer-link", Rc::clone(self).keep(entry.clone())).detach();
        }
    }

    /// Whether it is on its way. It is not while there is no connection, or that does not keep up.
    pub(super) fn send(&self, to: NodeId, said: Said, body: Bytes) -> bool {
        self.called.borrow().get(&to).is_some_and(|link| link.messages.try_send((said, body)).is_ok())
    }

    /// Calls an entry again and again, unless that is this node.
    async fn keep(self: Rc<Self>, entry: String) {
        let mut known = None;
        loop {
            let called = self.own.call(&entry, Purpose::Quorum).await;
            match called.and_then(|(stream, other)| {
                Ok((stream, self.own.member(&other).map_err(frame::malformed)?, other.life))
            }) {
                Ok((_, member, life))
                    if Some(member) == self.member.get() && life == self.own.identity.borrow().life =>
                {
                    return;
                }
                Ok((stream, to, life))
                    if Some(to) != self.member.get() && !self.called.borrow().contains_key(&to.node) =>
                {
                    let ((messages, waiting), began) =
                        (async_channel::bounded(LINK_MESSAGES_MAX), reactor::now());
                    self.called.borrow_mut().insert(to.node, Link { entry: entry.clone(), life, messages });
                    known = Some(to);
                    self.client.ask(Ask::Link { to, is_refused: false });
                    select(pin!(send_all(&stream, &waiting)), pin!(hear_beats(&stream))).await;
                    self.called.borrow_mut().remove(&to.node);
                    // At once: if that is refused, its process is gone.
                    if began.elapsed() >= DIAL_PAUSE {
                        continue;
                    }
                }
                Ok((_, to, _)) => self.log_unreached(
                    &entry,
                    &format!("it says that it is node {}, which is elsewhere", to.node),
                ),
                Err(error) => {
                    if let Some(to) = known.filter(|_| error.kind() == io::ErrorKind::ConnectionRefused) {
                        self.client.ask(Ask::Link { to, is_refused: true });
                    }
                    // The port of a process that was killed resets for a moment before it refuses.
                    if error.kind() == io::ErrorKind::ConnectionReset {
                        reactor::sleep(DIAL_PAUSE / 10).await;
                        continue;
                    }
                    self.log_unreached(&entry, &error.to_string());
                }
            }
            reactor::sleep(DIAL_PAUSE).await;
        }
    }

    fn log_unreached(&self, entry: &str, reason: &str) {
        if self.own.may_log(entry) {
            info!(address = entry, reason, "a node is not reached");
        }
    }

    /// See [`Client::dial`].
    pub(super) fn dial(
        self: &Rc<Self>,
        from: ShardId,
        (node, to): (NodeId, ShardId),
        reply: oneshot::Sender<LooseStream>,
    ) {
        let Some(entry) = self.called.borrow().get(&node).map(|link| link.entry.clone()) else { return };
        let own = Rc::clone(&self.own);
        let calling = async move {
            if let Ok((stream, other)) = own.call(&entry, Purpose::Stream { from: from.0, to: to.0 }).await
                && own.member(&other).is_ok_and(|member| member.node == node)
                && let Ok(stream) = stream.give_away()
            {
                let _ = reply.send(stream);
            }
        };
        reactor::spawn(Priority::Latency, "peer-dial", calling).detach();
    }

    /// Until the listener is closed. Kafka's clients are too early, and are closed.
    pub(super) async fn accept(self: Rc<Self>, listener: Rc<TcpListener>) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.let_in(stream, false),
                Err(error) if error.kind() == io::ErrorKind::NotConnected => return,
                Err(_) => reactor::sleep(DIAL_PAUSE).await,
            }
            reactor::give_way().await;
        }
    }

    /// Somebody who has sent [`MAGIC`], or may yet.
    pub(super) fn let_in(self: &Rc<Self>, stream: TcpStream, has_magic: bool) {
        let Some(from) = stream
            .peer_addr()
            .ok()
            .map(|address| address.ip().to_canonical())
            .filter(|from| self.has_room_for(*from))
        else {
            return;
        };
        *self.handshakes.borrow_mut().entry(from).or_default() += 1;
        let links = Rc::clone(self);
        let serve = async move {
            let greeted = reactor::timeout(HANDSHAKE_WITHIN, links.greet(&stream, has_magic)).await;
            links.handshakes.borrow_mut().retain(|address, count| {
                *count -= usize::from(*address == from);
                *count > 0
            });
            match greeted {
                Ok(Ok(Some((from, Purpose::Quorum)))) => links.listen_to(from, Rc::new(stream)).await,
                Ok(Ok(Some((member, Purpose::Stream { from, to })))) => {
                    if let (Some(shard), Ok(stream)) = (links.followed.get(to as usize), stream.give_away()) {
                        let _ = shard.try_send(Followed { from: (member.node, ShardId(from)), stream });
                    }
                }
                Ok(Err(error))
                    if matches!(
                        error.kind(),
                        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData
                    ) && links.member.get().is_some()
                        && links.own.may_log(&from.to_string()) =>
                {
                    warn!(%from, reason = %error, "a peer is refused");
                }
                _ => {}
            }
        };
        reactor::spawn(Priority::Latency, "peer", serve).detach();
    }

    /// Strangers leave room for the nodes of the list.
    fn has_room_for(&self, from: IpAddr) -> bool {
        let all = self.handshakes.borrow();
        all.get(&from).is_none_or(|count| *count < HANDSHAKES_AN_ADDRESS_MAX)
            && (self.own.is_listed(from) || all.values().sum::<usize>() < HANDSHAKES_MAX)
    }

    /// Which member it is, and what he wants; none of who has only asked, or is no peer.
    async fn greet(&self, stream: &TcpStream, has_magic: bool) -> io::Result<Option<(Member, Purpose)>> {
        if !has_magic && frame::exactly(stream, size_of::<i32>()).await? != MAGIC.to_be_bytes()[..] {
            return Ok(None);
        }
        self.own.answer(stream, |other, purpose| self.judge(other, purpose)).await
    }

    fn judge(&self, other: &Identity, purpose: Purpose) -> Result<Option<(Member, Purpose)>, String> {
        if purpose == Purpose::Ask || other.life == self.own.identity.borrow().life {
            return Ok(None);
        }
        let (member, own) = (self.own.member(other)?, self.member.get().ok_or("it is starting")?);
        // A copy of a machine must not fight with its original. After a restart the connection to the process before soon ends.
        if member == own || self.called.borrow().get(&member.node).is_some_and(|link| link.life != other.life)
        {
            return Err(format!(
                "another process is node {} already: is this a copy of its data folder?",
                member.node
            ));
        }
        Ok(Some((member, purpose)))
    }

    async fn listen_to(&self, from: Member, stream: Rc<TcpStream>) {
        if let Some(before) = self.callers.borrow_mut().insert(from.node, Rc::clone(&stream)) {
            let _ = before.shutdown(Shutdown::Both);
        }
        let is_newest =
            || self.callers.borrow().get(&from.node).is_some_and(|newest| Rc::ptr_eq(newest, &stream));
        let listen = async {
            while let Ok((said, body)) = frame::receive::<Said>(&stream, PEER_FRAME_BYTES_MAX).await
                && is_newest()
            {
                self.client.ask(Ask::Heard { from, said, body });
                // It is taken in before the next is read.
                reactor::yield_now().await;
            }
        };
        let beat = async {
            while stream.send(vec![Bytes::from_static(b".")]).await.is_ok() {
                reactor::sleep(LINK_BEAT).await;
            }
        };
        select(pin!(listen), pin!(beat)).await;
        if is_newest() {
            self.callers.borrow_mut().remove(&from.node);
        }
    }
}

async fn send_all(stream: &TcpStream, waiting: &Receiver<(Said, Bytes)>) {
    while let Ok((said, body)) = waiting.recv().await {
        if frame::send(stream, &said, Vec::from_iter((!body.is_empty()).then_some(body))).await.is_err() {
            return;
        }
    }
}

/// Returns when there are none any more. TCP itself would wait for minutes.
async fn hear_beats(stream: &TcpStream) {
    while reactor::timeout(4 * LINK_BEAT, stream.recv())
        .await
        .is_ok_and(|beat| beat.is_ok_and(|beat| !beat.is_empty()))
    {}
}
