//! Quorum connections to and from the other nodes.
//!
//! A node dials every [candidate address](super::discovery) until it has a link to each member. It learns who
//! is there from the handshake, and sends its messages over that connection. It receives a peer's messages
//! over the connection that the peer opened. Addresses can therefore change, and an unreachable node can be
//! distinguished from a silent one.
//!
//! The [streams between shards](super::shard_streams) go to the address of the quorum link, so they need no name
//! resolution.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::cluster::normalize_address;
use broker_config::ids::NodeId;
use broker_config::listener::ListenerId;
use broker_consensus::quorum::Member;
use broker_metadata::records::registration::{NodeJoinRequest, NodeRegistration};
use broker_security::auth::certificates::Certificates;
use broker_security::transport::Transport;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::sync::Notify;
use reactor::{Instant, Priority, SchedulingGroup, Shutdown, TcpListener};
use tracing::{info, warn};

use super::discovery::{Announcement, DialTarget};
use super::handshake::{Identity, LocalNode, MAGIC, Purpose};
use super::messages::{ClusterEvent, ClusterRequest, Dial, PeerMessage};
use super::shard_streams::ShardStreams;
use super::{ClusterClient, DetachedStream, InboundConnection, frame};
use crate::limits::{
    DIAL_BACKOFF, DIAL_FAST_RETRIES_MAX, DISCOVERY_IDLE_INTERVAL, HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX,
    LINK_KEEPALIVE_INTERVAL, LINK_KEEPALIVE_TIMEOUT, LINK_MESSAGES_MAX, LINK_PADDING_BYTES,
    LINK_PADDING_INTERVAL, LOOKUP_INTERVAL, LOOKUP_INTERVAL_LINKED, PEER_FRAME_BYTES_MAX,
};

/// The set of quorum connections of this node.
pub(super) struct PeerLinks {
    local: Rc<LocalNode>,
    /// The local member identity. `None` until the cluster bootstrap is durable.
    member: Cell<Option<Member>>,
    client: ClusterClient,
    shard_streams: ShardStreams,
    /// The targets that are worth dialing. The set is empty while there is nothing left to discover.
    wanted: RefCell<BTreeSet<DialTarget>>,
    /// The targets for which a connection task is running, and those that lead to this node.
    dialed: RefCell<BTreeSet<DialTarget>>,
    /// Whether this node has found its own entry in the seed list.
    knows_own_entry: Cell<bool>,
    announcements: RefCell<BTreeMap<Member, Announcement>>,
    /// Notified when a link ends or the registrations change.
    changed: Notify,
    outgoing: RefCell<BTreeMap<NodeId, Link>>,
    /// See [`Self::version_of`].
    versions: RefCell<BTreeMap<NodeId, (u8, Instant)>>,
    /// The newest incoming connection from each member.
    incoming: RefCell<BTreeMap<Member, Rc<Transport>>>,
    /// The handshakes in progress by source address, oldest first. Dropping a sender aborts its handshake.
    handshakes: RefCell<BTreeMap<IpAddr, VecDeque<oneshot::Sender<()>>>>,
}

/// An outgoing connection.
struct Link {
    target: DialTarget,
    disk: u64,
    /// The incarnation of the peer's process.
    incarnation: u64,
    messages: Sender<(PeerMessage, Bytes)>,
    /// When the last heartbeat arrived.
    last_heartbeat: Rc<Cell<Instant>>,
}

impl PeerLinks {
    pub(super) fn new(
        local: Rc<LocalNode>,
        client: ClusterClient,
        inbound: Vec<Sender<InboundConnection>>,
    ) -> Self {
        let (member, handshakes) = (Cell::new(None), RefCell::default());
        Self {
            shard_streams: ShardStreams::new(Rc::clone(&local), inbound),
            local,
            member,
            client,
            wanted: RefCell::default(),
            dialed: RefCell::default(),
            knows_own_entry: Cell::new(false),
            announcements: RefCell::default(),
            changed: Notify::new(),
            outgoing: RefCell::default(),
            versions: RefCell::default(),
            incoming: RefCell::default(),
            handshakes,
        }
    }

    /// Sets the local member identity once the node has joined the cluster, and starts connecting.
    pub(super) fn activate(self: &Rc<Self>, member: Member) {
        self.member.set(Some(member));
        self.versions.borrow_mut().insert(member.node, (self.local.config.version, reactor::now()));
        reactor::spawn(Priority::Latency, "peer-discovery", Rc::clone(self).discover()).detach();
    }

    /// Connects to all registered nodes and closes connections with nodes that are no longer registered.
    pub(super) fn sync_with_registrations(&self) {
        let Some(registrations) = self.local.registrations() else { return };
        self.changed.notify_all();
        self.announcements.borrow_mut().retain(|member, _| registrations.contains(*member));
        let is_registered = |node| registrations.nodes.iter().any(|registration| registration.node == node);
        self.shard_streams.retain(is_registered);
        self.versions.borrow_mut().retain(|node, _| {
            is_registered(*node) || self.member.get().is_some_and(|local| local.node == *node)
        });
        for (_, link) in
            self.outgoing.borrow().iter().filter(|(_, link)| registrations.by_disk(link.disk).is_none())
        {
            link.messages.close();
        }
        for (_, stream) in
            self.incoming.borrow().iter().filter(|(member, _)| !registrations.contains(**member))
        {
            let _ = stream.socket().shutdown(Shutdown::Both);
        }
    }

    /// Queues a message. Returns `false` if there is no connection or its queue is full.
    pub(super) fn send(&self, to: NodeId, message: PeerMessage, body: Bytes) -> bool {
        self.outgoing.borrow().get(&to).is_some_and(|link| link.messages.try_send((message, body)).is_ok())
    }

    /// Keeps a connection task running for each target that is worth dialing.
    async fn discover(self: Rc<Self>) {
        loop {
            let is_complete = self.knows_own_entry.get() && self.unlinked_members().is_empty();
            // Resolve names even if there is nothing to dial. Without a secret, they decide who may connect.
            let targets = self.resolve_targets();
            self.wanted.replace(if is_complete { BTreeSet::new() } else { targets });
            for target in self.wanted.borrow().iter() {
                if self.dialed.borrow_mut().insert(target.clone()) {
                    let task = Rc::clone(&self).maintain_link(target.clone());
                    reactor::spawn(Priority::Latency, "peer-link", task).detach();
                }
            }
            let interval = if is_complete { DISCOVERY_IDLE_INTERVAL } else { DIAL_BACKOFF };
            let _ = reactor::timeout(interval, self.changed.notified()).await;
        }
    }

    /// Returns the other members to which there is no link, each with its registered address.
    fn unlinked_members(&self) -> Vec<(Member, String)> {
        let Some(registrations) = self.local.registrations() else { return Vec::new() };
        let is_unlinked = |member: &Member| {
            Some(*member) != self.member.get() && !self.outgoing.borrow().contains_key(&member.node)
        };
        let nodes = registrations.nodes.iter();
        nodes.filter_map(|node| Some((node.member().filter(is_unlinked)?, node.address.clone()))).collect()
    }

    /// Returns every known address at which a member might be, and starts the lookups that are due.
    fn resolve_targets(&self) -> BTreeSet<DialTarget> {
        let (config, resolver, mut targets) = (&self.local.config, &self.local.resolver, BTreeSet::new());
        let mut entries: BTreeSet<String> = config.nodes.iter().cloned().collect();
        if let Some(registrations) = self.local.registrations() {
            let has_address = |node: &&NodeRegistration| node.disk.is_some() && !node.address.is_empty();
            entries.extend(registrations.nodes.iter().filter(has_address).map(|node| node.address.clone()));
        }
        for (member, registered) in self.unlinked_members() {
            if let Some(announcement) = self.announcements.borrow().get(&member).filter(|it| it.is_due()) {
                entries.extend(announcement.seeds().cloned());
                targets
                    .extend(config.listeners().filter_map(|id| announcement.source_target(&registered, id)));
            }
        }
        resolver.retain(|entry| entries.contains(entry));
        for entry in entries {
            let age_max = if self.has_link_via(&entry) { LOOKUP_INTERVAL_LINKED } else { LOOKUP_INTERVAL };
            resolver.refresh(&entry, age_max);
            if let Some(error) =
                resolver.error(&entry).filter(|_| self.local.should_log(&format!("dns {entry}")))
            {
                info!(address = entry, reason = error, "cannot resolve the name of a node");
            }
            for listener in
                config.listeners().filter(|id| *id == config.listener || !config.nodes.contains(&entry))
            {
                let addresses = resolver.addresses(&entry).into_iter();
                targets.extend(addresses.map(|address| DialTarget {
                    entry: entry.clone(),
                    address,
                    listener,
                }));
            }
        }
        targets
    }

    fn has_link_via(&self, entry: &str) -> bool {
        self.outgoing.borrow().values().any(|link| link.target.entry == entry)
    }

    /// Keeps a connection to `target` open, reconnecting as needed. Returns if the target leads to this node
    /// or is no longer wanted.
    async fn maintain_link(self: Rc<Self>, target: DialTarget) {
        let (mut last_peer, mut resets) = (None, 0);
        let handshake_timeout = Cell::new(self.local.config.timeouts.connection_setup);
        loop {
            let connected = self.local.connect(&target, Purpose::Quorum, &handshake_timeout).await;
            if !connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                handshake_timeout.set(self.local.config.timeouts.connection_setup);
            }
            let connected = connected.and_then(|(stream, other)| {
                let member = self.local.resolve_member(&other).and_then(|member| {
                    member.ok_or_else(|| "the peer's disk is not registered in the cluster".to_owned())
                });
                Ok((
                    stream,
                    member.map_err(frame::malformed)?,
                    (other.incarnation, other.capabilities.version),
                ))
            });
            let is_reset =
                connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
            resets = if is_reset { resets + 1 } else { 0 };
            let incarnation_of = |node| self.outgoing.borrow().get(&node).map(|link| link.incarnation);
            match connected {
                Ok((_, _, (incarnation, _))) if incarnation == self.local.identity.borrow().incarnation => {
                    let DialTarget { entry, address, .. } = target;
                    if self.local.config.nodes.contains(&entry)
                        && self.local.resolver.addresses(&entry).contains(&address)
                    {
                        self.knows_own_entry.set(true);
                        self.client.request(ClusterRequest::Forward(ClusterEvent::LocalAddress(entry)));
                    }
                    return;
                }
                Ok((stream, to, (incarnation, version)))
                    if Some(to) != self.member.get() && incarnation_of(to.node).is_none() =>
                {
                    let started = reactor::now();
                    last_peer = Some(to);
                    self.run_link(&target, &stream, to, incarnation, version).await;
                    // Reconnect at once: a refused connection shows that the peer's process is gone.
                    if started.elapsed() >= DIAL_BACKOFF {
                        continue;
                    }
                }
                // This target is another address of a node that is already connected.
                Ok((stream, to, (incarnation, _))) if incarnation_of(to.node) == Some(incarnation) => {
                    drop(stream);
                    while incarnation_of(to.node) == Some(incarnation) {
                        self.changed.notified().await;
                    }
                }
                Ok((_, to, _)) => self.log_unreachable(
                    &target,
                    &format!("the peer claims to be node {}, which is at another address", to.node),
                ),
                Err(error) => {
                    // The node may have moved to another address.
                    last_peer.take_if(|to| {
                        incarnation_of(to.node).is_some()
                            || self
                                .local
                                .registrations()
                                .is_none_or(|registrations| !registrations.contains(*to))
                    });
                    if let Some(to) = last_peer.filter(|_| error.kind() == io::ErrorKind::ConnectionRefused) {
                        self.client.request(ClusterRequest::LinkChanged { to, is_rejected: true });
                    }
                    // The port of a killed process resets connections briefly before it refuses them.
                    if is_reset && resets <= DIAL_FAST_RETRIES_MAX {
                        reactor::sleep(DIAL_BACKOFF / 10).await;
                        continue;
                    }
                    self.log_unreachable(&target, &error.to_string());
                }
            }
            reactor::sleep(DIAL_BACKOFF).await;
            if !self.wanted.borrow().contains(&target) {
                self.dialed.borrow_mut().remove(&target);
                return;
            }
        }
    }

    /// Sends queued messages to a peer until the connection ends.
    async fn run_link(
        &self,
        target: &DialTarget,
        stream: &Transport,
        to: Member,
        incarnation: u64,
        version: u8,
    ) {
        let ((messages, queue), last_heartbeat) =
            (async_channel::bounded(LINK_MESSAGES_MAX), Rc::new(Cell::new(reactor::now())));
        self.outgoing.borrow_mut().insert(
            to.node,
            Link {
                target: target.clone(),
                disk: to.disk,
                incarnation,
                messages,
                last_heartbeat: Rc::clone(&last_heartbeat),
            },
        );
        self.versions.borrow_mut().retain(|node, (previous, _)| *node != to.node || *previous == version);
        self.versions.borrow_mut().entry(to.node).or_insert((version, reactor::now()));
        self.client.record_reconnect(to.node);
        self.client.request(ClusterRequest::LinkChanged { to, is_rejected: false });
        let timeout = self.local.config.timeouts.scale(LINK_KEEPALIVE_TIMEOUT);
        select(pin!(send_all(stream, &queue)), pin!(watch_heartbeats(stream, &last_heartbeat, timeout)))
            .await;
        self.client.record_disconnect(to.node);
        self.outgoing.borrow_mut().remove(&to.node);
        self.changed.notify_all();
    }

    /// Returns the highest cluster version that a node supports and since when, or `None` if the node is
    /// unreachable.
    pub(super) fn version_of(&self, node: NodeId) -> Option<(u8, Instant)> {
        let is_reachable = self
            .outgoing
            .borrow()
            .get(&node)
            .is_some_and(|link| link.last_heartbeat.get().elapsed() < self.local.config.timeouts.session)
            || self.member.get()?.node == node;
        self.versions.borrow().get(&node).copied().filter(|_| is_reachable)
    }

    fn log_unreachable(&self, DialTarget { entry, address, listener }: &DialTarget, reason: &str) {
        if !self.has_link_via(entry) && self.local.should_log(&format!("{address} {}", listener.0)) {
            info!(address = entry, ip = %address.ip(), reason, "cannot reach node");
        }
    }

    /// See [`ClusterClient::dial`]. The attempt ends with the quorum link, or when nobody waits for it.
    pub(super) fn dial(self: &Rc<Self>, dial: Dial, mut reply: oneshot::Sender<DetachedStream>) {
        let node = dial.to.node;
        let link = self.outgoing.borrow().get(&node).map(|link| (link.target.clone(), link.incarnation));
        let Some((target, incarnation)) = link else { return };
        let links = Rc::clone(self);
        let connecting = async move {
            let connect = pin!(links.shard_streams.dial(dial, &target, incarnation));
            let link_ended = pin!(async {
                while links.outgoing.borrow().get(&node).is_some_and(|link| link.incarnation == incarnation) {
                    links.changed.notified().await;
                }
            });
            let ended = select(link_ended, reply.cancellation());
            if let Either::Left((Some(stream), _)) = select(connect, ended).await {
                let _ = reply.send(stream);
            }
        };
        reactor::spawn(Priority::Latency, "peer-dial", connecting).detach();
    }

    /// Accepts connections until the listener is closed. Kafka clients that connect this early are reset.
    pub(super) async fn accept(self: Rc<Self>, id: ListenerId, listener: Rc<TcpListener>) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.admit(Transport::plain(stream.into()), id, false),
                Err(error) if error.kind() == io::ErrorKind::NotConnected => return,
                Err(_) => reactor::sleep(DIAL_BACKOFF).await,
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Starts the handshake on an incoming connection. `has_magic` says whether [`MAGIC`] was already read.
    pub(super) fn admit(self: &Rc<Self>, mut stream: Transport, listener: ListenerId, has_magic: bool) {
        let Some(from) = stream
            .socket()
            .peer_addr()
            .ok()
            .map(|address| address.ip().to_canonical())
            .filter(|from| self.has_capacity_for(*from))
        else {
            return;
        };
        let evicted = self.begin_handshake(from);
        let links = Rc::clone(self);
        let serve = async move {
            let timeout = links.local.config.timeouts.connection_setup_max;
            let handshake =
                reactor::timeout(timeout, links.handshake(&mut stream, from, listener, has_magic));
            let outcome = match select(pin!(handshake), evicted).await {
                Either::Left((outcome, _)) => outcome,
                Either::Right(_) => return,
            };
            links.handshakes.borrow_mut().retain(|_, pending| {
                pending.retain(|handshake| !handshake.is_canceled());
                !pending.is_empty()
            });
            match outcome {
                Ok(Ok(Some((from, Purpose::Quorum)))) => links.serve_incoming(from, Rc::new(stream)).await,
                Ok(Ok(Some((member, purpose)))) => {
                    if let Ok(socket) = stream.detach() {
                        links.shard_streams.accept(member.node, purpose, socket);
                    }
                }
                Ok(Err(error))
                    if matches!(
                        error.kind(),
                        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData
                    ) && links.member.get().is_some()
                        && links.local.should_log(&from.to_string()) =>
                {
                    warn!(%from, reason = %error, "rejected peer connection");
                }
                _ => {}
            }
        };
        // On the thread that signs TLS handshakes, all unlisted addresses share one scheduling group, so they
        // cannot crowd out the listed ones.
        let group = if has_magic || self.local.resolver.contains(from) {
            reactor::scheduling_group()
        } else {
            SchedulingGroup::for_client(1, 1)
        };
        reactor::spawn_in_group(group, Priority::Latency, "peer", serve).detach();
    }

    /// Returns whether another handshake may start. Only unlisted addresses are subject to the global limit.
    fn has_capacity_for(&self, from: IpAddr) -> bool {
        let handshakes = self.handshakes.borrow();
        self.local.resolver.contains(from)
            || handshakes.values().map(VecDeque::len).sum::<usize>() < HANDSHAKES_MAX
    }

    /// Registers a handshake and returns a receiver that fires if it is evicted.
    ///
    /// At the per-address limit the oldest handshake is evicted. A real node finishes quickly, and another
    /// process at its address must not be able to lock it out by stalling.
    fn begin_handshake(&self, from: IpAddr) -> oneshot::Receiver<()> {
        let ((keep_alive, evicted), mut handshakes) = (oneshot::channel(), self.handshakes.borrow_mut());
        let pending = handshakes.entry(from).or_default();
        if pending.len() == HANDSHAKES_PER_ADDRESS_MAX {
            pending.pop_front();
        }
        pending.push_back(keep_alive);
        evicted
    }

    /// Performs the handshake. Returns the member and its purpose, or `None` for a probe, a join request or a
    /// non-member.
    async fn handshake(
        &self,
        stream: &mut Transport,
        source: IpAddr,
        listener: ListenerId,
        has_magic: bool,
    ) -> io::Result<Option<(Member, Purpose)>> {
        if !has_magic {
            *stream = self
                .local
                .wrap_transport(stream.socket().clone(), listener, Certificates::server_connection)
                .await?;
            let first = frame::read_exact(stream, size_of::<i32>()).await?;
            if first != MAGIC.to_be_bytes()[..] {
                // Kafka clients take an orderly close for a misconfiguration. A client that starts with a
                // request length is configured correctly, so reset it.
                if first.starts_with(&[0]) {
                    stream.socket().reset()?;
                }
                return Ok(None);
            }
        }
        self.local.accept_handshake(stream, |other, purpose| self.authorize(other, source, purpose)).await
    }

    fn authorize(
        &self,
        other: &Identity,
        source: IpAddr,
        purpose: Purpose,
    ) -> Result<Option<(Member, Purpose)>, String> {
        if purpose == Purpose::Probe || other.incarnation == self.local.identity.borrow().incarnation {
            return Ok(None);
        }
        if let Purpose::Join { position, replaces_disk } = purpose {
            let address = other
                .seeds
                .get(position as usize)
                .and_then(|entry| normalize_address(entry, 0))
                .ok_or("the joining node has no valid address")?;
            if self.member.get().is_some() && other.node.is_none_or(|node| node.0 >= 0) {
                self.client.request(ClusterRequest::Forward(ClusterEvent::JoinRequest(NodeJoinRequest {
                    disk: other.disk.id,
                    node: other.node,
                    address,
                    replaces_disk,
                    is_vote_only: other.capabilities.is_vote_only,
                })));
            }
            return Ok(None);
        }
        let (member, local) =
            (self.local.resolve_member(other)?, self.member.get().ok_or("the node is still starting")?);
        // The registrations in the handshake response tell the peer that it was removed.
        let Some(member) = member else { return Ok(None) };
        // A cloned machine must not compete with its original. After a real restart, the connection to the
        // previous process soon ends.
        if member == local
            || self
                .outgoing
                .borrow()
                .get(&member.node)
                .is_some_and(|link| link.disk == member.disk && link.incarnation != other.incarnation)
        {
            return Err(format!(
                "another process is already running as node {}; is this a copy of its data directory?",
                member.node
            ));
        }
        if purpose == Purpose::Quorum {
            self.announcements.borrow_mut().insert(member, Announcement::new(&other.seeds, source));
        }
        Ok(Some((member, purpose)))
    }

    /// Receives a member's messages and sends it heartbeats until the connection ends or is replaced.
    async fn serve_incoming(&self, from: Member, stream: Rc<Transport>) {
        // Replace the previous connection only once this one is used: a peer that knows two addresses of this
        // node connects to both.
        let timeout = self.local.config.timeouts.connection_setup_max;
        let first =
            reactor::timeout(timeout, frame::receive::<PeerMessage>(&*stream, PEER_FRAME_BYTES_MAX)).await;
        if first.is_err() && self.local.should_log(&format!("mtu {}", from.node)) {
            warn!(node = %from.node, "a node connects, but its large packets do not arrive; check the MTU");
        }
        let Ok(Ok((message, body))) = first else { return };
        self.client.request(ClusterRequest::Received { from, message, body });
        if let Some(previous) = self.incoming.borrow_mut().insert(from, Rc::clone(&stream)) {
            let _ = previous.socket().shutdown(Shutdown::Both);
        }
        let is_newest =
            || self.incoming.borrow().get(&from).is_some_and(|newest| Rc::ptr_eq(newest, &stream));
        let received_at = Cell::new(reactor::now());
        let on_progress = || received_at.set(reactor::now());
        let listen = async {
            while let Ok((message, body)) =
                frame::receive_with_progress::<PeerMessage>(&*stream, PEER_FRAME_BYTES_MAX, on_progress).await
                && is_newest()
            {
                on_progress();
                self.client.request(ClusterRequest::Received { from, message, body });
                // Let the driver process the message before reading the next.
                reactor::yield_now().await;
            }
        };
        let heartbeat = async {
            // Close a stalled connection. Once the network is repaired, TCP could take minutes to retransmit.
            while received_at.get().elapsed() < timeout
                && stream.send(vec![Bytes::from_static(b".")]).await.is_ok()
            {
                reactor::sleep(LINK_KEEPALIVE_INTERVAL).await;
            }
        };
        select(pin!(listen), pin!(heartbeat)).await;
        if is_newest() {
            self.incoming.borrow_mut().remove(&from);
        }
    }
}

/// Sends the queued messages, and pads the first one and then one per [`LINK_PADDING_INTERVAL`].
///
/// A network that drops large packets delivers heartbeats but no records. The padding stalls the connection
/// on such a network, so that the fault is handled like any network partition.
async fn send_all(stream: &Transport, queue: &Receiver<(PeerMessage, Bytes)>) {
    static PADDING: [u8; LINK_PADDING_BYTES] = [0; LINK_PADDING_BYTES];
    let mut pad_at = reactor::now();
    while let Ok((message, body)) = queue.recv().await {
        // Receivers ignore a body that they do not expect.
        let may_pad = body.is_empty();
        let mut parts = Vec::from_iter((!body.is_empty()).then_some(body));
        if may_pad && reactor::now() >= pad_at {
            pad_at = reactor::now() + LINK_PADDING_INTERVAL;
            parts.push(Bytes::from_static(&PADDING));
        }
        if frame::send(stream, &message, parts).await.is_err() {
            return;
        }
    }
}

/// Returns when heartbeats stop arriving. TCP alone would take minutes to notice.
async fn watch_heartbeats(stream: &Transport, last: &Cell<Instant>, timeout: Duration) {
    while reactor::timeout(timeout, stream.recv(|_| {}))
        .await
        .is_ok_and(|received| received.is_ok_and(|bytes| bytes > 0))
    {
        last.set(reactor::now());
    }
}
