//! A simulated network: connections whose bytes arrive late, in order within each, in any order across them; which can be cut.
//! What may happen to them between machines is in [`links`](super::links).

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use bytes::Bytes;

use super::links::{CONNECT_WAIT_MAX, Packet, Route};
use super::world::{self, Event, World};
use crate::executor;
use crate::limits::RECV_BUFFER_BYTES;
use crate::ring::net::{AcceptQueue, Socket};
use crate::ring::ops::{Keep, OpId};

/// Bytes on their way or unread in one direction of a connection, at most.
const WINDOW_BYTES: usize = 64 << 10;
const CONNECT_AGAIN_NS: u64 = 1_000_000_000;
const FIRST_PORT: u16 = 40_000;

/// Something of the network that happens at its time.
pub(crate) enum NetEvent {
    /// The wish for a connection reaches another machine; its answer has to get back.
    Call(Attempt),
    /// A connection reaches the listener.
    Connect(Attempt),
    /// A connect that is given up at this time calls, if it has had no answer.
    Try(Attempt, u64),
    /// What waits for a link may go on.
    LineDue { route: Route, at_ns: u64 },
    /// Bytes reach a socket.
    Arrive { route: Route, from: u64, to: u64, bytes: Bytes },
    /// A sender hears that so many of its bytes were taken.
    Taken { sender: u64, bytes: usize },
    /// The peer sends no more.
    ArriveEnd { to: u64 },
    /// The connection breaks.
    ArriveReset { to: u64 },
    /// A receive looks for bytes.
    Receive(u64),
    /// A send looks for room.
    Send(u64),
    /// A wait that neither receives nor sends looks whether it is over.
    Look(u64),
    /// A listener looks for connections that came before it accepted.
    Accept(u64),
}

/// A connect under way.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    reactor: u32,
    op: OpId,
    from: u64,
    to: SocketAddr,
    route: Route,
}

/// What is waited for without receiving or sending.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wish {
    /// Room for more to be sent.
    Room,
    /// Bytes to receive, or their end.
    Bytes,
    /// That the peer sends no more.
    End,
}

#[derive(Default)]
struct Connection {
    reactor: u32,
    /// From its machine to that of its peer, if it has one.
    route: Route,
    /// A connect that may wait for long, and so may be given up.
    connecting: Option<OpId>,
    local: Option<SocketAddr>,
    remote: Option<SocketAddr>,
    peer: Option<u64>,
    inbox: VecDeque<Bytes>,
    inbox_bytes: usize,
    /// Sent by us and not yet taken by the peer's program.
    outstanding: usize,
    ended: bool,
    reset: bool,
    sends_no_more: bool,
    receiving: Option<OpId>,
    sending: Option<OpId>,
    wishes: Vec<(OpId, Wish)>,
    /// When the last thing that was sent arrives: later ones do not overtake it.
    last_arrival_ns: u64,
    listening: Option<Listening>,
}

#[derive(Default)]
struct Listening {
    queue: Option<(OpId, Rc<AcceptQueue>)>,
    backlog: VecDeque<u64>,
}

impl Connection {
    /// Whether a send would wait.
    fn is_full(&self) -> bool {
        self.outstanding >= WINDOW_BYTES && !self.reset && !self.sends_no_more
    }
}

/// All sockets.
#[derive(Default)]
pub(crate) struct Net {
    sockets: BTreeMap<u64, Connection>,
    next: u64,
    ports: u16,
}

impl Net {
    fn make(&mut self, reactor: u32, route: Route) -> u64 {
        self.next += 1;
        self.sockets.insert(self.next, Connection { reactor, route, ..Connection::default() });
        self.next
    }

    fn port(&mut self) -> u16 {
        self.ports = self.ports.wrapping_add(1) % 20_000;
        FIRST_PORT + self.ports
    }

    /// Forgets a waiting operation. False: there is none.
    pub(super) fn forget(&mut self, reactor: u32, op: OpId) -> bool {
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
            if let Some(place) = socket.wishes.iter().position(|(wishing, _)| *wishing == op) {
                socket.wishes.remove(place);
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

    /// One of the listeners at a port whose machine and address fit.
    fn listener(&self, port: u16, fits: impl Fn(u32, IpAddr) -> bool, chance: u64) -> Option<u64> {
        let listeners = self.sockets.iter().filter(|(_, socket)| {
            let is_at = |local: SocketAddr| local.port() == port && fits(socket.route.from, local.ip());
            socket.listening.is_some() && socket.local.is_some_and(is_at)
        });
        let all: Vec<u64> = listeners.map(|(id, _)| *id).collect();
        (!all.is_empty()).then(|| all[(chance % all.len() as u64) as usize])
    }

    /// How many connections there are, each counted at both its ends.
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

    /// Sends something to the other end of a connection, behind what was sent before.
    fn to_peer(&self, from: u64, make: impl FnOnce(Route, u64) -> NetEvent) {
        let found =
            self.net.borrow().sockets.get(&from).and_then(|socket| Some((socket.route, socket.peer?)));
        match found {
            Some((route, peer)) => {
                self.transmit(route, Packet { behind: Some(from), event: make(route, peer) });
            }
            // Drawn all the same: seeds that are kept stay what they were.
            None => drop(self.delay()),
        }
    }

    /// When something arrives that would at `at_ns`, and overtakes nothing that a socket has sent.
    pub(super) fn in_order(&self, behind: Option<u64>, at_ns: u64) -> u64 {
        let net = &mut self.net.borrow_mut();
        let Some(socket) = behind.and_then(|id| net.sockets.get_mut(&id)) else { return at_ns };
        socket.last_arrival_ns = at_ns.max(socket.last_arrival_ns + 1);
        socket.last_arrival_ns
    }

    pub(super) fn connect(&self, (reactor, machine): (u32, u32), op: OpId, from: u64, to: SocketAddr) {
        let attempt = Attempt { reactor, op, from, to, route: Route { from: machine, to: machine } };
        if self.machine(machine).address.get().is_none() {
            return self.transmit(attempt.route, Packet { behind: None, event: NetEvent::Connect(attempt) });
        }
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&from) {
            socket.connecting = Some(op);
        }
        self.try_connect(attempt, World::now_ns() + CONNECT_WAIT_MAX.as_nanos() as u64);
    }

    /// Unlike bytes, a call and its answer are lost where it is silent.
    fn try_connect(&self, attempt: Attempt, until_ns: u64) {
        let Attempt { reactor, op, from, to, route } = attempt;
        if self.net.borrow().sockets.get(&from).is_none_or(|socket| socket.connecting != Some(op)) {
            return;
        }
        if World::now_ns() >= until_ns {
            self.end_attempt(attempt);
            return self.finish(reactor, op, -libc::ETIMEDOUT);
        }
        self.at(World::now_ns() + CONNECT_AGAIN_NS, Event::Net(NetEvent::Try(attempt, until_ns)));
        let owner = if to.ip().is_loopback() { Some(route.from) } else { self.owner_of(to.ip()) };
        if let Some(route) = owner.map(|to| Route { to, ..route }).filter(|route| !self.is_silent(*route)) {
            self.transmit(
                route,
                Packet { behind: None, event: NetEvent::Call(Attempt { route, ..attempt }) },
            );
        }
    }

    /// A machine has power again. Whoever waits to hear that it has taken his bytes asks again, and is reset.
    pub(super) fn probe(&self, machine: u32) {
        let waits =
            |socket: &Connection| socket.route.to == machine && socket.outstanding > 0 && !socket.reset;
        let senders: Vec<u64> =
            self.net.borrow().sockets.iter().filter(|(_, socket)| waits(socket)).map(|(id, _)| *id).collect();
        for from in senders {
            self.to_peer(from, |route, to| NetEvent::Arrive { route, from, to, bytes: Bytes::new() });
        }
    }

    /// Whether a connect of a machine with an address was still waiting; now it is not.
    fn end_attempt(&self, attempt: Attempt) -> bool {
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
        self.soon(Event::Net(NetEvent::Accept(listener)));
    }

    pub(super) fn receive(&self, _reactor: u32, op: OpId, socket: u64) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.receiving = Some(op);
        }
        self.soon(Event::Net(NetEvent::Receive(socket)));
    }

    pub(super) fn send(&self, _reactor: u32, op: OpId, socket: u64) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.sending = Some(op);
        }
        self.soon(Event::Net(NetEvent::Send(socket)));
    }

    /// As [`send`](Self::send), unless there is no room now.
    pub(super) fn send_now(&self, reactor: u32, op: OpId, socket: u64) {
        let full = self.net.borrow().sockets.get(&socket).is_some_and(Connection::is_full);
        if full {
            self.soon(Event::Finish { reactor, op, result: -libc::EAGAIN });
        } else {
            self.send(reactor, op, socket);
        }
    }

    pub(super) fn wait_for(&self, op: OpId, socket: u64, wish: Wish) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&socket) {
            socket.wishes.push((op, wish));
        }
        self.soon(Event::Net(NetEvent::Look(socket)));
    }

    /// Ends the waits for what has come true.
    fn fulfil(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let (key, room, end) = (socket.reactor, !socket.is_full(), socket.ended || socket.reset);
        let bytes = end || !socket.inbox.is_empty();
        let fulfilled = |wish: Wish| match wish {
            Wish::Room => room,
            Wish::Bytes => bytes,
            Wish::End => end,
        };
        let all = std::mem::take(&mut socket.wishes);
        let (done, left): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, wish)| fulfilled(*wish));
        socket.wishes = left;
        drop(net);
        for (op, _) in done {
            self.finish(key, op, 0);
        }
    }

    pub(super) fn net_event(&self, event: NetEvent) {
        match event {
            NetEvent::Call(attempt) if self.is_silent(attempt.route.back()) => {}
            NetEvent::Call(attempt) => {
                self.transmit(
                    attempt.route.back(),
                    Packet { behind: None, event: NetEvent::Connect(attempt) },
                );
            }
            NetEvent::Connect(attempt) => self.connected(attempt),
            NetEvent::Try(attempt, until_ns) => self.try_connect(attempt, until_ns),
            NetEvent::LineDue { route, at_ns } => self.line_is_due(route, at_ns),
            NetEvent::Taken { sender, bytes } => self.taken(sender, bytes),
            NetEvent::Arrive { route, from, to, bytes } => {
                self.trace.note("arrive", to, bytes.len() as u64);
                let is_there = self.net.borrow_mut().sockets.get_mut(&to).is_some_and(|socket| {
                    socket.inbox_bytes += bytes.len();
                    socket.inbox.push_back(bytes);
                    true
                });
                if !is_there {
                    // Nobody is there to take it, and the sender is told.
                    self.transmit(
                        route.back(),
                        Packet { behind: None, event: NetEvent::ArriveReset { to: from } },
                    );
                }
                self.fulfil(to);
                self.try_receive(to);
            }
            NetEvent::ArriveEnd { to } => {
                if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&to) {
                    socket.ended = true;
                }
                self.fulfil(to);
                self.try_receive(to);
            }
            NetEvent::ArriveReset { to } => {
                self.trace.note("reset", to, 0);
                if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&to) {
                    socket.reset = true;
                    socket.inbox.clear();
                }
                self.fulfil(to);
                self.try_receive(to);
                self.try_send(to);
            }
            NetEvent::Receive(socket) => {
                self.fulfil(socket);
                self.try_receive(socket);
            }
            NetEvent::Send(socket) => {
                self.fulfil(socket);
                self.try_send(socket);
            }
            NetEvent::Look(socket) => self.fulfil(socket),
            NetEvent::Accept(listener) => self.hand_over(listener),
        }
    }

    fn connected(&self, attempt: Attempt) {
        let Attempt { reactor, op, from, to, route } = attempt;
        let own = self.machine(route.from).address.get();
        if own.is_some() && (self.is_silent(route) || !self.end_attempt(attempt)) {
            return;
        }
        let fits = |machine: u32, bound: IpAddr| match own {
            Some(_) => machine == route.to && (bound.is_unspecified() || bound == to.ip()),
            None => self.machine(machine).address.get().is_none(),
        };
        let chance = self.net_random.next();
        let mut net = self.net.borrow_mut();
        let listener = net.listener(to.port(), fits, chance);
        let Some(listener) = listener.filter(|_| net.sockets.contains_key(&from)) else {
            drop(net);
            self.finish(reactor, op, -libc::ECONNREFUSED);
            return;
        };
        let owner = net.sockets[&listener].reactor;
        let route = Route { to: net.sockets[&listener].route.from, ..route };
        let own = own.filter(|_| !to.ip().is_loopback()).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let address = SocketAddr::new(own, net.port());
        let accepted = net.make(owner, route.back());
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
        self.hand_over(listener);
    }

    /// Gives a listener the connections that wait for it.
    fn hand_over(&self, listener: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&listener) else { return };
        let owner = socket.reactor;
        let Some(listening) = &mut socket.listening else { return };
        let Some((_, queue)) = listening.queue.clone() else { return };
        let waiting = std::mem::take(&mut listening.backlog);
        drop(net);
        let reactor = self.nodes.borrow().get(&owner).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        executor::enter(&reactor, || {
            for id in waiting {
                queue.enter_simulated(Socket::simulated(Endpoint { id, is_given: Cell::new(false) }));
                queue.arrived.notify_one_waiting();
            }
        });
    }

    fn try_receive(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let Some(op) = socket.receiving else { return };
        let key = socket.reactor;
        let reactor = self.nodes.borrow().get(&key).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        if socket.reset || (socket.inbox.is_empty() && socket.ended) {
            socket.receiving = None;
            let result = if socket.reset { -libc::ECONNRESET } else { 0 };
            drop(net);
            self.finish(key, op, result);
            return;
        }
        let Some(mut bytes) = socket.inbox.pop_front() else { return };
        socket.receiving = None;
        let room = {
            let mut ops = reactor.driver().ops().borrow_mut();
            match ops.keep_of(op) {
                Some(Keep::ReceiveInto(_, buffer)) => buffer.spare().len(),
                _ => RECV_BUFFER_BYTES,
            }
        };
        if bytes.len() > room {
            socket.inbox.push_front(bytes.split_off(room));
        }
        socket.inbox_bytes -= bytes.len();
        let (peer, route) = (socket.peer, socket.route);
        drop(net);
        let count = bytes.len() as i32;
        if let Some(keep) = reactor.driver().ops().borrow_mut().keep_of(op) {
            match keep {
                Keep::ReceiveInto(_, buffer) => {
                    for (place, byte) in buffer.spare().iter_mut().zip(&bytes) {
                        place.write(*byte);
                    }
                }
                keep => *keep = Keep::Received(bytes),
            }
        }
        world::finish(&reactor, op, count);
        let Some(sender) = peer else { return };
        if self.is_linked(route) {
            self.transmit(
                route,
                Packet { behind: None, event: NetEvent::Taken { sender, bytes: count as usize } },
            );
        } else {
            self.taken(sender, count as usize);
        }
    }

    /// A sender has room for so many more bytes.
    fn taken(&self, sender: u64, bytes: usize) {
        if let Some(socket) = self.net.borrow_mut().sockets.get_mut(&sender) {
            socket.outstanding = socket.outstanding.saturating_sub(bytes);
        }
        self.soon(Event::Net(NetEvent::Send(sender)));
    }

    fn try_send(&self, id: u64) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        let Some(op) = socket.sending else { return };
        let key = socket.reactor;
        if socket.reset || socket.sends_no_more {
            socket.sending = None;
            let result = if socket.reset { -libc::ECONNRESET } else { -libc::EPIPE };
            drop(net);
            self.finish(key, op, result);
            return;
        }
        let room = WINDOW_BYTES.saturating_sub(socket.outstanding);
        if room == 0 {
            return;
        }
        let reactor = self.nodes.borrow().get(&key).map(|node| node.reactor.clone());
        let Some(reactor) = reactor else { return };
        let bytes = {
            let mut ops = reactor.driver().ops().borrow_mut();
            match ops.keep_of(op) {
                Some(Keep::Send(_, data)) => data.slice(..data.len().min(room)),
                Some(Keep::SendParts(_, parts)) => first_bytes(parts.parts.list(), room),
                _ => Bytes::new(),
            }
        };
        socket.sending = None;
        socket.outstanding += bytes.len();
        drop(net);
        let count = bytes.len() as i32;
        self.to_peer(id, |route, to| NetEvent::Arrive { route, from: id, to, bytes });
        world::finish(&reactor, op, count);
    }

    /// Breaks a connection, at both ends.
    pub(super) fn reset(&self, id: u64) {
        self.to_peer(id, |_, to| NetEvent::ArriveReset { to });
        self.soon(Event::Net(NetEvent::ArriveReset { to: id }));
    }

    /// The sockets of some reactors are gone; their peers will see it.
    pub(super) fn drop_connections(&self, reactors: &[u32]) {
        let gone: Vec<u64> = {
            let net = self.net.borrow();
            let gone = net.sockets.iter().filter(|(_, socket)| reactors.contains(&socket.reactor));
            gone.map(|(id, _)| *id).collect()
        };
        for id in gone {
            self.to_peer(id, |_, to| NetEvent::ArriveReset { to });
            let removed = self.net.borrow_mut().sockets.remove(&id);
            drop(removed);
        }
    }

    fn shut_down(&self, id: u64, how: i32) {
        let mut net = self.net.borrow_mut();
        let Some(socket) = net.sockets.get_mut(&id) else { return };
        if let Some(listening) = socket.listening.take() {
            drop(net);
            drop(listening);
            return;
        }
        if how != libc::SHUT_RD && !socket.sends_no_more {
            socket.sends_no_more = true;
            drop(net);
            self.to_peer(id, |_, to| NetEvent::ArriveEnd { to });
            net = self.net.borrow_mut();
        }
        if how != libc::SHUT_WR
            && let Some(socket) = net.sockets.get_mut(&id)
        {
            socket.ended = true;
        }
        drop(net);
        self.soon(Event::Net(NetEvent::Receive(id)));
    }
}

fn first_bytes(parts: &[Bytes], most: usize) -> Bytes {
    let mut taken = Vec::new();
    for part in parts {
        let room = most - taken.len();
        taken.extend_from_slice(&part[..part.len().min(room)]);
    }
    taken.into()
}

/// One end of a simulated connection, or a listener. Closes itself.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(super) id: u64,
    /// Another one stands for it now.
    is_given: Cell<bool>,
}

impl Endpoint {
    /// A new socket of the current reactor, if that is a simulated one.
    pub(crate) fn open() -> Option<Self> {
        executor::try_with(|reactor| {
            let driver = reactor?.driver().simulated()?;
            let id = driver
                .world
                .net
                .borrow_mut()
                .make(driver.key, Route { from: driver.machine.id, to: driver.machine.id });
            Some(Self { id, is_given: Cell::new(false) })
        })
    }

    pub(crate) fn give_away(&self) -> Self {
        self.is_given.set(true);
        Self { id: self.id, is_given: Cell::new(false) }
    }

    /// From now on it is of the current reactor.
    pub(crate) fn taken_over(self) -> Self {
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
        let own = executor::try_with(|reactor| reactor?.driver().simulated()?.machine.address.get());
        if own.is_some_and(|own| own != address.ip())
            && !address.ip().is_loopback()
            && !address.ip().is_unspecified()
        {
            return Err(io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        }
        self.with(|net, id| {
            let port = if address.port() == 0 { net.port() } else { address.port() };
            let socket = net.sockets.get_mut(&id)?;
            socket.local = Some(SocketAddr::new(address.ip(), port));
            socket.listening = Some(Listening::default());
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
            world.shut_down(self.id, how);
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let Some(world) = super::current().filter(|_| !self.is_given.get()) else { return };
        world.shut_down(self.id, libc::SHUT_RDWR);
        let unread = world.net.try_borrow().is_ok_and(|net| net.has_unread(self.id));
        if unread {
            // Closing a socket without having read everything breaks the connection.
            world.to_peer(self.id, |_, to| NetEvent::ArriveReset { to });
        }
        let removed = world.net.try_borrow_mut().ok().and_then(|mut net| net.sockets.remove(&self.id));
        drop(removed);
    }
}
