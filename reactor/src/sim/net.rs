//! The simulated network.
//!
//! Data is delivered with random delays, in order within a connection and in any order across connections,
//! and connections can be reset. See [`links`](super::links) for faults between machines.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use bytes::Bytes;

use super::links::{CONNECT_TIMEOUT, Packet, Route};
use super::world::{self, Event, World};
use crate::driver::net::{AcceptQueue, Socket};
use crate::driver::ops::{OpId, OpResources};
use crate::executor;
use crate::limits::RECV_BUFFER_BYTES;

/// The maximum bytes in transit or unread in one direction of a connection.
const WINDOW_BYTES: usize = 64 << 10;
const CONNECT_RETRY_NS: u64 = 1_000_000_000;
const FIRST_PORT: u16 = 40_000;

/// A scheduled network event.
pub(crate) enum NetEvent {
    /// A connection request reaches the other machine, whose reply still has to travel back.
    Syn(ConnectAttempt),
    /// The handshake completes and the connection is offered to a listener.
    Connect(ConnectAttempt),
    /// A connect that has had no reply is retried. The second field is its deadline.
    ConnectRetry(ConnectAttempt, u64),
    /// A link can send its next queued packet.
    LinkTimer { route: Route, at_ns: u64 },
    /// Data reaches a socket.
    Arrive { route: Route, from: u64, to: u64, bytes: Bytes },
    /// A sender learns that the peer has consumed `bytes` of its data.
    Ack { sender: u64, bytes: usize },
    /// The peer's end of stream reaches a socket.
    ArriveEnd { to: u64 },
    /// A reset reaches a socket.
    ArriveReset { to: u64 },
    /// A pending receive checks for data.
    Receive(u64),
    /// A pending send checks for window space.
    Send(u64),
    /// Pending polls check whether the socket is ready.
    Poll(u64),
    /// A listener checks for connections that arrived before the accept.
    Accept(u64),
}

/// A connect in progress.
#[derive(Clone, Copy)]
pub(crate) struct ConnectAttempt {
    reactor: u32,
    op: OpId,
    from: u64,
    to: SocketAddr,
    route: Route,
}

/// The readiness condition that a poll waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    /// The socket can accept more data.
    Writable,
    /// Data or end of stream is available.
    Readable,
    /// The peer has closed its sending side.
    PeerClosed,
}

#[derive(Default)]
struct Connection {
    reactor: u32,
    /// The route from this socket's machine to its peer's, once connected.
    route: Route,
    /// A pending connect that may time out or be canceled.
    connecting: Option<OpId>,
    local: Option<SocketAddr>,
    remote: Option<SocketAddr>,
    peer: Option<u64>,
    inbox: VecDeque<Bytes>,
    inbox_bytes: usize,
    /// Bytes sent that the peer's application has not consumed yet.
    outstanding: usize,
    read_closed: bool,
    reset: bool,
    write_closed: bool,
    receiving: Option<OpId>,
    sending: Option<OpId>,
    polls: Vec<(OpId, Interest)>,
    /// The arrival time of the last packet sent. Later packets must not overtake it.
    last_arrival_ns: u64,
    listening: Option<ListenerState>,
}

#[derive(Default)]
struct ListenerState {
    queue: Option<(OpId, Rc<AcceptQueue>)>,
    backlog: VecDeque<u64>,
}

impl Connection {
    /// Returns `true` if a send would block.
    fn is_full(&self) -> bool {
        self.outstanding >= WINDOW_BYTES && !self.reset && !self.write_closed
    }
}

/// The table of all simulated sockets.
#[derive(Default)]
pub(crate) struct Net {
    sockets: BTreeMap<u64, Connection>,
    next: u64,
    ports: u16,
}

impl Net {
    fn create_socket(&mut self, reactor: u32, route: Route) -> u64 {
        self.next += 1;
        self.sockets.insert(self.next, Connection { reactor, route, ..Connection::default() });
        self.next
    }

    fn allocate_port(&mut self) -> u16 {
        self.ports = self.ports.wrapping_add(1) % 20_000;
        FIRST_PORT + self.ports
    }

    /// Removes a pending operation. Returns `false` if it is not pending.
    pub(super) fn remove_pending(&mut self, reactor: u32, op: OpId) -> bool {
        for socket in self.sockets.values_mut().filter(|socket| socket.reactor == reactor) {
            if socket.connecting.take_if(|connecting| *connecting == op).is_some() {
                return true;
            }
            if socket.receiving == Some(op) {
                socket.receiving = None;
                return true;
            }
            if socket.sending == Some(op) {
                socket.sending = None;
                return true;
            }
            if let Some(index) = socket.polls.iter().position(|(waiting_op, _)| *waiting_op == op) {
                socket.polls.remove(index);
                return true;
            }
            if let Some(listening) = &mut socket.listening
                && listening.queue.as_ref().is_some_and(|(accept, _)| *accept == op)
            {
                listening.queue = None;
                return true;
            }
        }
        false
    }

    fn has_unread(&self, id: u64) -> bool {
        self.sockets.get(&id).is_some_and(|socket| !socket.inbox.is_empty())
    }

    /// Picks a random listener on `port` whose machine and bound address `fits` accepts.
    fn listener(&self, port: u16, fits: impl Fn(u32, IpAddr) -> bool, random_value: u64) -> Option<u64> {
        let listeners = self.sockets.iter().filter(|(_, socket)| {
            let is_at = |local: SocketAddr| local.port() == port && fits(socket.route.from, local.ip());
            socket.listening.is_some() && socket.local.is_some_and(is_at)
        });
        let all: Vec<u64> = listeners.map(|(id, _)| *id).collect();
        (!all.is_empty()).then(|| all[(random_value % all.len() as u64) as usize])
    }

    /// Returns the IDs of all connected sockets, which includes both ends of each connection.
    pub(super) fn established(&self) -> Vec<u64> {
        self.sockets.iter().filter(|(_, socket)| socket.peer.is_some()).map(|(id, _)| *id).collect()
    }
}

impl World {
    pub(super) fn delay(&self) -> u64 {
        let random = &self.net_random;
        let us = match random.below(100) {
            0 => random.range(1_000..30_000),
            1..=10 => random.range(100..1_000),
            _ => random.range(5..100),
        };
        us * 1_000 + random.below(1_000)
    }

    /// Sends an event to the peer of socket `from`, ordered after everything sent before.
    fn send_to_peer(&self, from: u64, make: impl FnOnce(Route, u64) -> NetEvent) {
        let found =
            self.net.borrow().sockets.get(&from).and_then(|socket| Some((socket.route, socket.peer?)));
        match found {
            Some((route, peer)) => {
                self.transmit(route, Packet { ordered_after: Some(from), event: make(route, peer) });
            }
            // Draw a delay anyway, so that saved seeds keep reproducing the same runs.
            None => drop(self.delay()),
        }
    }

    /// Returns the earliest arrival time, at or after `at_ns`, that does not overtake the socket's earlier
    /// packets.
    pub(super) fn ordered_arrival_ns(&self, ordered_after: Option<u64>, at_ns: u64) -> u64 {
        let net = &mut self.net.borrow_mut();
        let Some(socket) = ordered_after.and_then(|id| net.sockets.get_mut(&id)) else { return at_ns };
        socket.last_arrival_ns = at_ns.max(socket.last_arrival_ns + 1);
        socket.last_arrival_ns
    }

    pub(super) fn connect(&self, reactor: u32, machine: u32, op: OpId, from: u64, to: SocketAddr) {
        let attempt = ConnectAttempt { reactor, op, from, to, route: Route { from: machine, to: machine } };
        if self.machine(machine).address.get().is_none() {
            return self
                .transmit(attempt.route, Packet { ordered_after: None, event: NetEvent::Connect(attempt) });
        }
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&from) {
            socket.connecting = Some(op);
        }
        self.try_connect(attempt, World::now_ns() + CONNECT_TIMEOUT.as_nanos() as u64);
    }

    /// Sends a connection request and schedules its retry. Unlike data, the request and its reply are lost on
    /// an unreachable route.
    fn try_connect(&self, attempt: ConnectAttempt, deadline_ns: u64) {
        let ConnectAttempt { reactor, op, from, to, route } = attempt;
        if self.net.borrow().sockets.get(&from).is_none_or(|socket| socket.connecting != Some(op)) {
            return;
        }
        if World::now_ns() >= deadline_ns {
            self.end_attempt(attempt);
            return self.finish(reactor, op, -libc::ETIMEDOUT);
        }
        self.schedule_at(
            World::now_ns() + CONNECT_RETRY_NS,
            Event::Net(NetEvent::ConnectRetry(attempt, deadline_ns)),
        );
        let owner = if to.ip().is_loopback() { Some(route.from) } else { self.owner_of(to.ip()) };
        if let Some(route) =
            owner.map(|to| Route { to, ..route }).filter(|route| !self.is_unreachable(*route))
        {
            self.transmit(
                route,
                Packet { ordered_after: None, event: NetEvent::Syn(ConnectAttempt { route, ..attempt }) },
            );
        }
    }

    /// Makes senders with unacknowledged data probe a machine whose power has returned, so that they get a
    /// reset.
    pub(super) fn probe(&self, machine: u32) {
        let is_waiting =
            |socket: &Connection| socket.route.to == machine && socket.outstanding > 0 && !socket.reset;
        let senders: Vec<u64> = self
            .net
            .borrow()
            .sockets
            .iter()
            .filter(|(_, socket)| is_waiting(socket))
            .map(|(id, _)| *id)
            .collect();
        for from in senders {
            self.send_to_peer(from, |route, to| NetEvent::Arrive { route, from, to, bytes: Bytes::new() });
        }
    }

    /// Clears the pending connect of a machine with an address. Returns `true` if it was still pending.
    fn end_attempt(&self, attempt: ConnectAttempt) -> bool {
        let net = &mut self.net.borrow_mut();
        let socket = net.sockets.get_mut(&attempt.from);
        socket.is_some_and(|socket| socket.connecting.take_if(|op| *op == attempt.op).is_some())
    }

    pub(super) fn accept(&self, reactor: u32, op: OpId, listener: u64, queue: &Rc<AcceptQueue>) {
        let mut net = self.net.borrow_mut();
        if let Some(listening) = net.sockets.get_mut(&listener).and_then(|socket| socket.listening.as_mut()) {
            listening.queue = Some((op, queue.clone()));
        }
        drop(net);
        let _ = reactor;
        self.schedule_soon(Event::Net(NetEvent::Accept(listener)));
    }

    pub(super) fn receive(&self, _reactor: u32, op: OpId, socket: u64) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.receiving = Some(op);
        }
        self.schedule_soon(Event::Net(NetEvent::Receive(socket)));
    }

    pub(super) fn send(&self, _reactor: u32, op: OpId, socket: u64) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.sending = Some(op);
        }
        self.schedule_soon(Event::Net(NetEvent::Send(socket)));
    }

    /// Like [`send`](Self::send), but fails with `EAGAIN` if the window is full.
    pub(super) fn send_now(&self, reactor: u32, op: OpId, socket: u64) {
        let full = self.net.borrow().sockets.get(&socket).is_some_and(Connection::is_full);
        if full {
            self.schedule_soon(Event::Finish { reactor, op, result: -libc::EAGAIN });
        } else {
            self.send(reactor, op, socket);
        }
    }

    pub(super) fn wait_for(&self, op: OpId, socket: u64, interest: Interest) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.polls.push((op, interest));
        }
        self.schedule_soon(Event::Net(NetEvent::Poll(socket)));
    }

    /// Completes the polls of socket `id` whose condition now holds.
    fn complete_ready_polls(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let (key, writable, closed) = (socket.reactor, !socket.is_full(), socket.read_closed || socket.reset);
        let readable = closed || !socket.inbox.is_empty();
        let is_ready = |interest: Interest| match interest {
            Interest::Writable => writable,
            Interest::Readable => readable,
            Interest::PeerClosed => closed,
        };
        let all = std::mem::take(&mut socket.polls);
        let (done, pending): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(_, interest)| is_ready(*interest));
        socket.polls = pending;
        drop(net);
        for (op, _) in done {
            self.finish(key, op, 0);
        }
    }

    pub(super) fn net_event(&self, event: NetEvent) {
        match event {
            NetEvent::Syn(attempt) if self.is_unreachable(attempt.route.reversed()) => {}
            NetEvent::Syn(attempt) => {
                self.transmit(
                    attempt.route.reversed(),
                    Packet { ordered_after: None, event: NetEvent::Connect(attempt) },
                );
            }
            NetEvent::Connect(attempt) => self.connected(attempt),
            NetEvent::ConnectRetry(attempt, deadline_ns) => self.try_connect(attempt, deadline_ns),
            NetEvent::LinkTimer { route, at_ns } => self.on_link_timer(route, at_ns),
            NetEvent::Ack { sender, bytes } => self.on_ack(sender, bytes),
            NetEvent::Arrive { route, from, to, bytes } => {
                self.trace.note("arrive", to, bytes.len() as u64);
                let delivered = self.net.borrow_mut().sockets.get_mut(&to).is_some_and(|socket| {
                    socket.inbox_bytes += bytes.len();
                    socket.inbox.push_back(bytes);
                    true
                });
                if !delivered {
                    // The socket is gone, so reset the sender.
                    self.transmit(
                        route.reversed(),
                        Packet { ordered_after: None, event: NetEvent::ArriveReset { to: from } },
                    );
                }
                self.complete_ready_polls(to);
                self.try_receive(to);
            }
            NetEvent::ArriveEnd { to } => {
                if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&to) {
                    socket.read_closed = true;
                }
                self.complete_ready_polls(to);
                self.try_receive(to);
            }
            NetEvent::ArriveReset { to } => {
                self.trace.note("reset", to, 0);
                if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&to) {
                    socket.reset = true;
                    socket.inbox.clear();
                }
                self.complete_ready_polls(to);
                self.try_receive(to);
                self.try_send(to);
            }
            NetEvent::Receive(socket) => {
                self.complete_ready_polls(socket);
                self.try_receive(socket);
            }
            NetEvent::Send(socket) => {
                self.complete_ready_polls(socket);
                self.try_send(socket);
            }
            NetEvent::Poll(socket) => self.complete_ready_polls(socket),
            NetEvent::Accept(listener) => self.drain_backlog(listener),
        }
    }

    fn connected(&self, attempt: ConnectAttempt) {
        let ConnectAttempt { reactor, op, from, to, route } = attempt;
        let local_ip = self.machine(route.from).address.get();
        if local_ip.is_some() && (self.is_unreachable(route) || !self.end_attempt(attempt)) {
            return;
        }
        let fits = |machine: u32, bound: IpAddr| match local_ip {
            Some(_) => machine == route.to && (bound.is_unspecified() || bound == to.ip()),
            None => self.machine(machine).address.get().is_none(),
        };
        let random_value = self.net_random.next();
        let mut net = self.net.borrow_mut();
        let listener = net.listener(to.port(), fits, random_value);
        let Some(listener) = listener.filter(|_| net.sockets.contains_key(&from)) else {
            drop(net);
            self.finish(reactor, op, -libc::ECONNREFUSED);
            return;
        };
        let owner = net.sockets[&listener].reactor;
        let route = Route { to: net.sockets[&listener].route.from, ..route };
        let local_ip = local_ip.filter(|_| !to.ip().is_loopback()).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let address = SocketAddr::new(local_ip, net.allocate_port());
        let accepted = net.create_socket(owner, route.reversed());
        if let Some(socket) = net.sockets.get_mut(&accepted) {
            (socket.local, socket.remote, socket.peer) = (Some(to), Some(address), Some(from));
        }
        if let Some(socket) = net.sockets.get_mut(&from) {
            (socket.local, socket.remote, socket.peer) = (Some(address), Some(to), Some(accepted));
            socket.route = route;
        }
        if let Some(listening) = net.sockets.get_mut(&listener).and_then(|socket| socket.listening.as_mut()) {
            listening.backlog.push_back(accepted);
        }
        drop(net);
        self.trace.note("connect", from, accepted);
        self.finish(reactor, op, 0);
        self.drain_backlog(listener);
    }

    /// Moves the backlog of a listener into its accept queue.
    fn drain_backlog(&self, listener: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&listener) else { return };
        let owner = socket.reactor;
        let Some(listening) = &mut socket.listening else { return };
        let Some((_, queue)) = listening.queue.clone() else { return };
        let waiting = std::mem::take(&mut listening.backlog);
        drop(net);
        let reactor = self.reactors.borrow().get(&owner).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        executor::enter(&reactor, || {
            for id in waiting {
                queue.push_simulated(Socket::simulated(Endpoint { id, is_detached: Cell::new(false) }));
                queue.arrived.notify_one_waiting();
            }
        });
    }

    fn try_receive(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let Some(op) = socket.receiving else { return };
        let key = socket.reactor;
        let reactor = self.reactors.borrow().get(&key).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        if socket.reset || (socket.inbox.is_empty() && socket.read_closed) {
            socket.receiving = None;
            let result = if socket.reset { -libc::ECONNRESET } else { 0 };
            drop(net);
            self.finish(key, op, result);
            return;
        }
        let Some(mut bytes) = socket.inbox.pop_front() else { return };
        socket.receiving = None;
        let capacity = {
            let mut ops = reactor.driver().ops().borrow_mut();
            match ops.resources_of(op) {
                Some(OpResources::ReceiveInto(_, buffer)) => buffer.spare().len(),
                _ => RECV_BUFFER_BYTES,
            }
        };
        if bytes.len() > capacity {
            socket.inbox.push_front(bytes.split_off(capacity));
        }
        socket.inbox_bytes -= bytes.len();
        let (peer, route) = (socket.peer, socket.route);
        drop(net);
        let count = bytes.len() as i32;
        if let Some(resources) = reactor.driver().ops().borrow_mut().resources_of(op) {
            match resources {
                OpResources::ReceiveInto(_, buffer) => {
                    for (slot, byte) in buffer.spare().iter_mut().zip(&bytes) {
                        slot.write(*byte);
                    }
                }
                resources => *resources = OpResources::Received(bytes),
            }
        }
        world::finish(&reactor, op, count);
        let Some(sender) = peer else { return };
        if self.is_linked(route) {
            self.transmit(
                route,
                Packet { ordered_after: None, event: NetEvent::Ack { sender, bytes: count as usize } },
            );
        } else {
            self.on_ack(sender, count as usize);
        }
    }

    /// Opens the sender's window by `bytes`.
    fn on_ack(&self, sender: u64, bytes: usize) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&sender) {
            socket.outstanding = socket.outstanding.saturating_sub(bytes);
        }
        self.schedule_soon(Event::Net(NetEvent::Send(sender)));
    }

    fn try_send(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let Some(op) = socket.sending else { return };
        let key = socket.reactor;
        if socket.reset || socket.write_closed {
            socket.sending = None;
            let result = if socket.reset { -libc::ECONNRESET } else { -libc::EPIPE };
            drop(net);
            self.finish(key, op, result);
            return;
        }
        let window = WINDOW_BYTES.saturating_sub(socket.outstanding);
        if window == 0 {
            return;
        }
        let reactor = self.reactors.borrow().get(&key).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        let bytes = {
            let mut ops = reactor.driver().ops().borrow_mut();
            match ops.resources_of(op) {
                Some(OpResources::Send(_, data)) => data.slice(..data.len().min(window)),
                Some(OpResources::SendParts(_, parts)) => first_bytes(parts.parts.list(), window),
                _ => Bytes::new(),
            }
        };
        socket.sending = None;
        socket.outstanding += bytes.len();
        drop(net);
        let count = bytes.len() as i32;
        self.send_to_peer(id, |route, to| NetEvent::Arrive { route, from: id, to, bytes });
        world::finish(&reactor, op, count);
    }

    /// Resets both ends of a connection.
    pub(super) fn reset(&self, id: u64) {
        self.send_to_peer(id, |_, to| NetEvent::ArriveReset { to });
        self.schedule_soon(Event::Net(NetEvent::ArriveReset { to: id }));
    }

    /// Closes the sockets of the given reactors and resets their peers.
    pub(super) fn drop_connections(&self, reactors: &[u32]) {
        let closed_ids: Vec<u64> = {
            let net = self.net.borrow();
            let closed_ids = net.sockets.iter().filter(|(_, socket)| reactors.contains(&socket.reactor));
            closed_ids.map(|(id, _)| *id).collect()
        };
        for id in closed_ids {
            self.send_to_peer(id, |_, to| NetEvent::ArriveReset { to });
            let removed = self.net.borrow_mut().sockets.remove(&id);
            drop(removed);
        }
    }

    fn shut_down_socket(&self, id: u64, how: i32) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        if let Some(listening) = socket.listening.take() {
            drop(net);
            drop(listening);
            return;
        }
        if how != libc::SHUT_RD && !socket.write_closed {
            socket.write_closed = true;
            drop(net);
            self.send_to_peer(id, |_, to| NetEvent::ArriveEnd { to });
            net = self.net.borrow_mut();
        }
        if how != libc::SHUT_WR
            && let Some(socket) = net.sockets.get_mut(&id)
        {
            socket.read_closed = true;
        }
        drop(net);
        self.schedule_soon(Event::Net(NetEvent::Receive(id)));
    }
}

fn first_bytes(parts: &[Bytes], limit: usize) -> Bytes {
    let mut prefix = Vec::new();
    for part in parts {
        let remaining = limit - prefix.len();
        prefix.extend_from_slice(&part[..part.len().min(remaining)]);
    }
    prefix.into()
}

/// A simulated listener or one end of a simulated connection. It closes on drop.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(super) id: u64,
    /// Whether ownership of the socket has moved to another `Endpoint`.
    is_detached: Cell<bool>,
}

impl Endpoint {
    /// Opens a socket, or returns `None` if the current reactor is not simulated.
    pub(crate) fn open() -> Option<Self> {
        executor::try_with(|reactor| {
            let driver = reactor?.driver().simulated()?;
            let id = driver
                .world
                .net
                .borrow_mut()
                .create_socket(driver.key, Route { from: driver.machine.id, to: driver.machine.id });
            Some(Self { id, is_detached: Cell::new(false) })
        })
    }

    pub(crate) fn detach(&self) -> Self {
        self.is_detached.set(true);
        Self { id: self.id, is_detached: Cell::new(false) }
    }

    /// Assigns the socket to the current reactor.
    pub(crate) fn attach(self) -> Self {
        let reactor = executor::try_with(|reactor| Some(reactor?.driver().simulated()?.key));
        let _ = self
            .with(|net, id| net.sockets.get_mut(&id).zip(reactor).map(|(socket, key)| socket.reactor = key));
        self
    }

    fn with<T>(&self, f: impl FnOnce(&mut Net, u64) -> Option<T>) -> io::Result<T> {
        let world = super::current().ok_or(io::ErrorKind::NotConnected)?;
        let found = f(&mut world.net.borrow_mut(), self.id);
        found.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    pub(crate) fn listen(&self, address: SocketAddr) -> io::Result<()> {
        let machine_ip = executor::try_with(|reactor| reactor?.driver().simulated()?.machine.address.get());
        if machine_ip.is_some_and(|ip| ip != address.ip())
            && !address.ip().is_loopback()
            && !address.ip().is_unspecified()
        {
            return Err(io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        }
        self.with(|net, id| {
            let port = if address.port() == 0 { net.allocate_port() } else { address.port() };
            let socket = net.sockets.get_mut(&id)?;
            socket.local = Some(SocketAddr::new(address.ip(), port));
            socket.listening = Some(ListenerState::default());
            Some(())
        })
    }

    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        self.with(|net, id| net.sockets.get(&id)?.local)
    }

    pub(crate) fn peer_address(&self) -> io::Result<SocketAddr> {
        self.with(|net, id| net.sockets.get(&id)?.remote)
    }

    pub(crate) fn shut_down(&self, how: i32) {
        if let Some(world) = super::current() {
            world.shut_down_socket(self.id, how);
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let Some(world) = super::current().filter(|_| !self.is_detached.get()) else { return };
        world.shut_down_socket(self.id, libc::SHUT_RDWR);
        let unread = world.net.try_borrow().is_ok_and(|net| net.has_unread(self.id));
        if unread {
            // As in TCP, closing a socket with unread data resets the connection.
            world.send_to_peer(self.id, |_, to| NetEvent::ArriveReset { to });
        }
        let removed = world.net.try_borrow_mut().ok().and_then(|mut net| net.sockets.remove(&self.id));
        drop(removed);
    }
}
