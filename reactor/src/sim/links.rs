//! What lies between machines that have addresses: a link for each direction, which may be silent, slow or thin.
//!
//! Programs see TCP, not packets. What meets a silent link, or a machine without power, is not lost: it is sent again until the link is
//! mended, and then arrives in order, after a pause as that of a retransmission. So a cut makes connections hang, it does not break them.
//! That the other end has taken bytes goes back over the other direction: when only that is cut, a sender gets one window through and
//! no more, and no connection is made. A connect gives up after [`CONNECT_WAIT_MAX`]; a connection never does.
//!
//! Machines without an address share one loopback, which has no links.

use std::collections::BTreeMap;
use std::time::Duration;

use super::net::NetEvent;
use super::world::{Event, World};

/// As Linux with six retries of a SYN.
pub(super) const CONNECT_WAIT_MAX: Duration = Duration::from_secs(127);
/// Bytes that arrive at a time over a thin link: a packet of Ethernet.
const PACKET_BYTES: usize = 1448;
/// Within so many microseconds after a link is mended, what it held is sent again.
const SENT_AGAIN_US: std::ops::Range<u64> = 1_000..200_000;

/// One direction between two machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Link {
    /// Tens of microseconds, at times milliseconds.
    #[default]
    Open,
    /// Nothing gets through, and nobody is told.
    Silent,
    /// Everything takes so much longer.
    Slow(Duration),
    /// All connections together get so many bytes a second through; not 0.
    Thin(u64),
}

/// From one machine to another, or to itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Route {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl Route {
    pub(super) fn back(self) -> Route {
        Route { from: self.to, to: self.from }
    }
}

/// Something on its way.
pub(super) struct Packet {
    /// The socket behind whose earlier packets it stays, if any.
    pub(super) behind: Option<u64>,
    pub(super) event: NetEvent,
}

#[derive(Default)]
struct Line {
    link: Link,
    /// What is sent again until it gets through, in order.
    held: Vec<Packet>,
    /// Until when it is sending what it has.
    busy_until_ns: u64,
    /// When the last of all that it has sent arrives.
    last_arrival_ns: u64,
}

/// All directions that were ever used.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<Route, Line>);

impl World {
    /// Whether there is a link on a route.
    pub(super) fn is_linked(&self, route: Route) -> bool {
        let has_address = |machine| self.machine(machine).address.get().is_some();
        route.from != route.to && has_address(route.from) && has_address(route.to)
    }

    fn is_silent(&self, route: Route, link: Link) -> bool {
        link == Link::Silent || self.machine(route.from).is_off.get() || self.machine(route.to).is_off.get()
    }

    /// Sends something on its way.
    pub(super) fn transmit(&self, route: Route, packet: Packet) {
        let jitter_ns = self.delay();
        if !self.is_linked(route) {
            return self.arrive_at(World::now_ns() + jitter_ns, packet);
        }
        let links = &mut self.links.borrow_mut().0;
        let line = links.entry(route).or_default();
        if self.is_silent(route, line.link) {
            line.held.push(packet);
        } else {
            self.put_on(line, packet, jitter_ns);
        }
    }

    fn put_on(&self, line: &mut Line, Packet { behind, event }: Packet, jitter_ns: u64) {
        line.busy_until_ns = line.busy_until_ns.max(World::now_ns());
        let most = if matches!(line.link, Link::Thin(_)) { PACKET_BYTES } else { usize::MAX };
        let mut send = |event, bytes: usize| {
            let mut delay_ns = jitter_ns;
            match line.link {
                Link::Slow(more) => delay_ns += more.as_nanos() as u64,
                Link::Thin(a_second) => line.busy_until_ns += bytes as u64 * 1_000_000_000 / a_second,
                Link::Open | Link::Silent => {}
            }
            let at_ns = self.in_order(behind, line.busy_until_ns + delay_ns);
            line.last_arrival_ns = line.last_arrival_ns.max(at_ns);
            self.at(at_ns, Event::Net(event));
        };
        match event {
            NetEvent::Arrive { route, from, to, mut bytes } => {
                while !bytes.is_empty() {
                    let bytes = bytes.split_to(bytes.len().min(most));
                    let length = bytes.len();
                    send(NetEvent::Arrive { route, from, to, bytes }, length);
                }
            }
            event => send(event, 0),
        }
    }

    fn arrive_at(&self, at_ns: u64, Packet { behind, event }: Packet) {
        self.at(self.in_order(behind, at_ns), Event::Net(event));
    }

    /// Changes one direction. What is on its way arrives as it would have.
    pub(super) fn set_link(&self, route: Route, link: Link) {
        assert!(self.is_linked(route), "links are between two machines that have addresses");
        assert!(link != Link::Thin(0), "a link that takes nothing is silent");
        self.trace.note("link", u64::from(route.from), u64::from(route.to));
        self.links.borrow_mut().0.entry(route).or_default().link = link;
        self.send_again();
    }

    /// Sends what was held, wherever that can be now.
    pub(super) fn send_again(&self) {
        for (route, line) in &mut self.links.borrow_mut().0 {
            if line.held.is_empty() || self.is_silent(*route, line.link) {
                continue;
            }
            let again_ns = World::now_ns() + self.net_random.range(SENT_AGAIN_US) * 1_000;
            // Behind all that is on its way, and without jitter: a socket that is closed no longer keeps its packets in order.
            line.busy_until_ns = line.busy_until_ns.max(again_ns).max(line.last_arrival_ns + 1);
            for packet in std::mem::take(&mut line.held) {
                self.put_on(line, packet, 0);
            }
        }
    }

    /// A machine has lost its power, and with it all that it would have sent again.
    pub(super) fn forget_held(&self, machine: u32) {
        let links = &mut self.links.borrow_mut().0;
        links.iter_mut().filter(|(route, _)| route.from == machine).for_each(|(_, line)| line.held.clear());
    }
}
