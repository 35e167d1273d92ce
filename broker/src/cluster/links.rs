//! Connections to the other nodes, and from them.
//!
//! A node calls every entry of its list and the address of every seat, hears who is there, and sends him its messages on that connection; his come on the one that he has made.
//! So addresses may change, and a node that cannot be called is told from one that is silent. Streams of shards begin here too, and go to these.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;

use async_channel::{Receiver, Sender};
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::{Instant, Priority, Share, Shutdown, TcpListener};
use tracing::{info, warn};

use super::handshake::{Identity, MAGIC, Own, Purpose};
use super::messages::{Ask, Event, Line, Said};
use super::{Client, Followed, frame};
use crate::auth::certificates::Certificates;
use crate::config::cluster::with_port;
use crate::ids::{NodeId, ShardId};
use crate::limits::{
    DIAL_PAUSE, DIALS_QUICK_MAX, HANDSHAKE_WITHIN, HANDSHAKES_AN_ADDRESS_MAX, HANDSHAKES_MAX, LINK_BEAT,
    LINK_MESSAGES_MAX, NODE_SILENCE, PEER_FRAME_BYTES_MAX,
};
use crate::metadata::records::seat::Knock;
use crate::quorum::Member;
use crate::transport::{LooseTransport, Transport};

/// See the module.
pub(super) struct Links {
    own: Rc<Own>,
    /// None until the founding is durable.
    member: Cell<Option<Member>>,
    client: Client,
    followed: Vec<Sender<Followed>>,
    /// Those that are being called.
    entries: RefCell<BTreeSet<String>>,
    called: RefCell<BTreeMap<NodeId, Link>>,
    /// See [`Self::version_of`].
    versions: RefCell<BTreeMap<NodeId, (u8, Instant)>>,
    /// The newest connection of each.
    callers: RefCell<BTreeMap<Member, Rc<Transport>>>,
    /// Under way, by address, the oldest first. One ends when its sender is dropped.
    handshakes: RefCell<BTreeMap<IpAddr, VecDeque<oneshot::Sender<()>>>>,
}

/// A connection that this node has made.
struct Link {
    entry: String,
    disk: u64,
    /// Of the process there.
    life: u64,
    messages: Sender<(Said, Bytes)>,
    /// When the last came.
    beat: Rc<Cell<Instant>>,
}

impl Links {
    pub(super) fn new(own: Rc<Own>, client: Client, followed: Vec<Sender<Followed>>) -> Self {
        let (member, handshakes) = (Cell::new(None), RefCell::default());
        Self {
            own,
            member,
            client,
            followed,
            entries: RefCell::default(),
            called: RefCell::default(),
            versions: RefCell::default(),
            callers: RefCell::default(),
            handshakes,
        }
    }

    /// From now on this node is a member.
    pub(super) fn begin(&self, member: Member) {
        self.member.set(Some(member));
        self.versions.borrow_mut().insert(member.node, (self.own.config.version, reactor::now()));
    }

    /// Calls those that have seats, and ends the connections of those that have none any more.
    pub(super) fn follow_seats(self: &Rc<Self>) {
        let Some(seats) = self.own.seats() else { return };
        let addresses = seats.all.iter().filter(|seat| seat.disk.is_some()).map(|seat| &seat.address);
        for entry in self.own.config.list.iter().chain(addresses).filter(|entry| !entry.is_empty()) {
            if self.entries.borrow_mut().insert(entry.clone()) {
                reactor::spawn(Priority::Latency, "peer-link", Rc::clone(self).keep(entry.clone())).detach();
            }
        }
        self.versions.borrow_mut().retain(|node, _| {
            seats.all.iter().any(|seat| seat.node == *node)
                || self.member.get().is_some_and(|own| own.node == *node)
        });
        for (_, link) in self.called.borrow().iter().filter(|(_, link)| seats.of(link.disk).is_none()) {
            link.messages.close();
        }
        for (_, stream) in self.callers.borrow().iter().filter(|(member, _)| !seats.has(**member)) {
            let _ = stream.socket().shutdown(Shutdown::Both);
        }
    }

    /// Whether it is on its way. It is not while there is no connection, or that does not keep up.
    pub(super) fn send(&self, to: NodeId, said: Said, body: Bytes) -> bool {
        self.called.borrow().get(&to).is_some_and(|link| link.messages.try_send((said, body)).is_ok())
    }

    fn is_wanted(&self, entry: &String) -> bool {
        self.own.config.list.contains(entry)
            || self.own.seats().is_some_and(|seats| {
                seats.all.iter().any(|seat| seat.disk.is_some() && seat.address == *entry)
            })
    }

    /// Calls an entry again and again, unless that is this node.
    async fn keep(self: Rc<Self>, entry: String) {
        let (mut known, mut resets) = (None, 0);
        while self.is_wanted(&entry) {
            let called = self.own.call(&entry, Purpose::Quorum).await.and_then(|(stream, other)| {
                let member = self
                    .own
                    .member(&other)
                    .and_then(|member| member.ok_or_else(|| "its disk is of no node".to_owned()));
                Ok((stream, member.map_err(frame::malformed)?, (other.life, other.told.version)))
            });
            let is_reset = called.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
            resets = if is_reset { resets + 1 } else { 0 };
            let life_of = |node| self.called.borrow().get(&node).map(|link| link.life);
            match called {
                Ok((_, _, (life, _))) if life == self.own.identity.borrow().life => {
                    if self.own.config.list.contains(&entry) {
                        self.client.ask(Ask::Pass(Event::Address(entry)));
                    }
                    return;
                }
                Ok((stream, to, (life, version)))
                    if Some(to) != self.member.get() && life_of(to.node).is_none() =>
                {
                    let began = reactor::now();
                    known = Some(to);
                    self.speak(&entry, &stream, to, (life, version)).await;
                    // At once: if that is refused, its process is gone.
                    if began.elapsed() >= DIAL_PAUSE {
                        continue;
                    }
                }
                // Another name of a node that is called.
                Ok((stream, to, (life, _))) if life_of(to.node) == Some(life) => {
                    drop(stream);
                    while life_of(to.node) == Some(life) {
                        reactor::sleep(DIAL_PAUSE).await;
                    }
                }
                Ok((_, to, _)) => self.log_unreached(
                    &entry,
                    &format!("it says that it is node {}, which is elsewhere", to.node),
                ),
                Err(error) => {
                    // Its node may be elsewhere by now.
                    known.take_if(|to| {
                        life_of(to.node).is_some() || self.own.seats().is_none_or(|seats| !seats.has(*to))
                    });
                    if let Some(to) = known.filter(|_| error.kind() == io::ErrorKind::ConnectionRefused) {
                        self.client.ask(Ask::Link { to, is_refused: true });
                    }
                    // The port of a process that was killed resets for a moment before it refuses.
                    if is_reset && resets <= DIALS_QUICK_MAX {
                        reactor::sleep(DIAL_PAUSE / 10).await;
                        continue;
                    }
                    self.log_unreached(&entry, &error.to_string());
                }
            }
            reactor::sleep(DIAL_PAUSE).await;
        }
        self.own.forget(&entry);
        self.entries.borrow_mut().remove(&entry);
    }

    /// Until the connection ends.
    async fn speak(&self, entry: &str, stream: &Transport, to: Member, (life, version): (u64, u8)) {
        let ((messages, waiting), beat) =
            (async_channel::bounded(LINK_MESSAGES_MAX), Rc::new(Cell::new(reactor::now())));
        self.called.borrow_mut().insert(
            to.node,
            Link { entry: entry.to_owned(), disk: to.disk, life, messages, beat: Rc::clone(&beat) },
        );
        self.versions.borrow_mut().retain(|node, (known, _)| *node != to.node || *known == version);
        self.versions.borrow_mut().entry(to.node).or_insert((version, reactor::now()));
        self.client.note_found(to.node);
        self.client.ask(Ask::Link { to, is_refused: false });
        select(pin!(send_all(stream, &waiting)), pin!(hear_beats(stream, &beat))).await;
        self.client.note_lost(to.node);
        self.called.borrow_mut().remove(&to.node);
    }

    /// The newest that a node knows, and since when it does; none of one that is not reached.
    pub(super) fn version_of(&self, node: NodeId) -> Option<(u8, Instant)> {
        let is_reached =
            self.called.borrow().get(&node).is_some_and(|link| link.beat.get().elapsed() < NODE_SILENCE)
                || self.member.get()?.node == node;
        self.versions.borrow().get(&node).copied().filter(|_| is_reached)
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
        line: Line,
        reply: oneshot::Sender<LooseTransport>,
    ) {
        let Some(entry) = self.called.borrow().get(&node).map(|link| link.entry.clone()) else { return };
        let own = Rc::clone(&self.own);
        let (from, to) = (from.0, to.0);
        let purpose =
            if line == Line::Calls { Purpose::Calls { from, to } } else { Purpose::Stream { from, to } };
        let calling = async move {
            if let Ok((stream, other)) = own.call(&entry, purpose).await
                && own.member(&other).is_ok_and(|member| member.is_some_and(|member| member.node == node))
                && let Ok(stream) = stream.give_away()
            {
                let _ = reply.send(stream);
            }
        };
        reactor::spawn(Priority::Latency, "peer-dial", calling).detach();
    }

    /// Until the listener is closed. Kafka's clients are too early, and are reset.
    pub(super) async fn accept(self: Rc<Self>, listener: Rc<TcpListener>) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.let_in(Transport::plain(stream.into()), false),
                Err(error) if error.kind() == io::ErrorKind::NotConnected => return,
                Err(_) => reactor::sleep(DIAL_PAUSE).await,
            }
            reactor::give_way().await;
        }
    }

    /// Somebody who has sent [`MAGIC`], or may yet.
    pub(super) fn let_in(self: &Rc<Self>, mut stream: Transport, has_magic: bool) {
        let Some(from) = stream
            .socket()
            .peer_addr()
            .ok()
            .map(|address| address.ip().to_canonical())
            .filter(|from| self.has_room_for(*from))
        else {
            return;
        };
        let ousted = self.begin_handshake(from);
        let links = Rc::clone(self);
        let serve = async move {
            let greeting = reactor::timeout(HANDSHAKE_WITHIN, links.greet(&mut stream, has_magic));
            let greeted = match select(pin!(greeting), ousted).await {
                Either::Left((greeted, _)) => greeted,
                Either::Right(_) => return,
            };
            links.handshakes.borrow_mut().retain(|_, all| {
                all.retain(|each| !each.is_canceled());
                !all.is_empty()
            });
            match greeted {
                Ok(Ok(Some((from, Purpose::Quorum)))) => links.listen_to(from, Rc::new(stream)).await,
                Ok(Ok(Some((
                    member,
                    purpose @ (Purpose::Stream { from, to } | Purpose::Calls { from, to }),
                )))) => {
                    let line =
                        if matches!(purpose, Purpose::Calls { .. }) { Line::Calls } else { Line::Stream };
                    if let (Some(shard), Ok(stream)) = (links.followed.get(to as usize), stream.give_away()) {
                        let _ = shard.try_send(Followed { from: (member.node, ShardId(from)), stream, line });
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
        // At the thread that signs, all whom the list does not name take turns as one with those whom it does.
        let share =
            if has_magic || self.own.is_listed(from) { reactor::share() } else { Share::of_client(1, 1) };
        reactor::spawn_for(share, Priority::Latency, "peer", serve).detach();
    }

    /// Strangers leave room for the nodes of the list.
    fn has_room_for(&self, from: IpAddr) -> bool {
        let all = self.handshakes.borrow();
        self.own.is_listed(from) || all.values().map(VecDeque::len).sum::<usize>() < HANDSHAKES_MAX
    }

    /// The oldest gives way: a node is through in a moment, and whoever else has its address must not keep it out by waiting.
    fn begin_handshake(&self, from: IpAddr) -> oneshot::Receiver<()> {
        let ((goes_on, ousted), mut all) = (oneshot::channel(), self.handshakes.borrow_mut());
        let of_address = all.entry(from).or_default();
        if of_address.len() == HANDSHAKES_AN_ADDRESS_MAX {
            of_address.pop_front();
        }
        of_address.push_back(goes_on);
        ousted
    }

    /// Which member it is, and what he wants; none of who has only asked, or is no peer.
    async fn greet(&self, stream: &mut Transport, has_magic: bool) -> io::Result<Option<(Member, Purpose)>> {
        if !has_magic {
            *stream = self.own.secure(stream.socket().clone(), Certificates::answer).await?;
            let first = frame::exactly(stream, size_of::<i32>()).await?;
            if first != MAGIC.to_be_bytes()[..] {
                // An orderly end is taken for a wrong setting. Who begins with the length of a request has none.
                if first.starts_with(&[0]) {
                    stream.socket().reset()?;
                }
                return Ok(None);
            }
        }
        self.own.answer(stream, |other, purpose| self.judge(other, purpose)).await
    }

    fn judge(&self, other: &Identity, purpose: Purpose) -> Result<Option<(Member, Purpose)>, String> {
        if purpose == Purpose::Ask || other.life == self.own.identity.borrow().life {
            return Ok(None);
        }
        if let Purpose::Join { place, replaces } = purpose {
            let address = other
                .list
                .get(place as usize)
                .and_then(|entry| with_port(entry, 0))
                .ok_or("it has no address")?;
            if self.member.get().is_some() && other.node.is_none_or(|node| node.0 >= 0) {
                self.client.ask(Ask::Pass(Event::Knock(Knock {
                    disk: other.disk.id,
                    node: other.node,
                    address,
                    replaces,
                    only_votes: other.told.only_votes,
                })));
            }
            return Ok(None);
        }
        let (member, own) = (self.own.member(other)?, self.member.get().ok_or("it is starting")?);
        // The answer tells him.
        let Some(member) = member else { return Ok(None) };
        // A copy of a machine must not fight with its original. After a restart the connection to the process before soon ends.
        if member == own
            || self
                .called
                .borrow()
                .get(&member.node)
                .is_some_and(|link| link.disk == member.disk && link.life != other.life)
        {
            return Err(format!(
                "another process is node {} already: is this a copy of its data folder?",
                member.node
            ));
        }
        Ok(Some((member, purpose)))
    }

    async fn listen_to(&self, from: Member, stream: Rc<Transport>) {
        // It takes the place of the one before when it is used: a node that has two names for this one calls both.
        let first =
            reactor::timeout(HANDSHAKE_WITHIN, frame::receive::<Said>(&stream, PEER_FRAME_BYTES_MAX)).await;
        let Ok(Ok((said, body))) = first else { return };
        self.client.ask(Ask::Heard { from, said, body });
        if let Some(before) = self.callers.borrow_mut().insert(from, Rc::clone(&stream)) {
            let _ = before.socket().shutdown(Shutdown::Both);
        }
        let is_newest = || self.callers.borrow().get(&from).is_some_and(|newest| Rc::ptr_eq(newest, &stream));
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
            self.callers.borrow_mut().remove(&from);
        }
    }
}

async fn send_all(stream: &Transport, waiting: &Receiver<(Said, Bytes)>) {
    while let Ok((said, body)) = waiting.recv().await {
        if frame::send(stream, &said, Vec::from_iter((!body.is_empty()).then_some(body))).await.is_err() {
            return;
        }
    }
}

/// Returns when there are none any more. TCP itself would wait for minutes.
async fn hear_beats(stream: &Transport, last: &Cell<Instant>) {
    while reactor::timeout(4 * LINK_BEAT, stream.recv(|_| {}))
        .await
        .is_ok_and(|beat| beat.is_ok_and(|bytes| bytes > 0))
    {
        last.set(reactor::now());
    }
}
