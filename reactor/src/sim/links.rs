//! What lies between machines that have addresses: a link for each direction, which may be silent, slow or thin.
//!
//! Programs see TCP, not packets. What meets a silent link, or a machine without power, is not lost: it is sent again until the link is
//! mended, and then arrives in order, after a pause as that of a retransmission. So a cut makes connections hang, it does not break them.
//! That the other end has taken bytes goes back over the other direction: when only that is cut, a sender gets one window through and
//! no more, and no connection is made. A connect tries once a second and gives up after [`CONNECT_WAIT_MAX`]; a connection never does.
//!
//! Machines without an address share one loopback, which has no links.

use std::collections::{BTreeMap, VecDeque};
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
    /// A connection stands still from when it sends more than so many bytes at once, as behind a black hole of the path MTU (RFC 2923).
    Narrow(usize),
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
    /// What has not left its machine yet, in order: the link is thin, or was silent.
    waiting: VecDeque<Packet>,
    /// When the next of these leaves. `None`: there is none, or the link is silent.
    next_ns: Option<u64>,
    /// When the last packet of each socket arrives, as long as it has not. A socket may be closed before.
    last_arrival_ns: BTreeMap<u64, u64>,
    /// What a narrow link has not let through, by socket.
    stuck: BTreeMap<u64, Vec<Packet>>,
}

impl Line {
    /// Whether it was another.
    fn change(&mut self, link: Link) -> bool {
        if std::mem::replace(&mut self.link, link) == link {
            return false;
        }
        for packet in std::mem::take(&mut self.stuck).into_values().flatten().rev() {
            self.waiting.push_front(packet);
        }
        true
    }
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

    /// Whether nothing gets through now, for the link's sake or for want of power at one end.
    pub(super) fn is_silent(&self, route: Route) -> bool {
        let is_cut = self.links.borrow().0.get(&route).is_some_and(|line| line.link == Link::Silent);
        is_cut || self.machine(route.from).is_off.get() || self.machine(route.to).is_off.get()
    }

    /// Sends something on its way.
    pub(super) fn transmit(&self, route: Route, packet: Packet) {
        if !self.is_linked(route) {
            let at_ns = self.in_order(packet.behind, World::now_ns() + self.delay());
            return self.at(at_ns, Event::Net(packet.event));
        }
        let is_idle = {
            let links = &mut self.links.borrow_mut().0;
            let line = links.entry(route).or_default();
            line.waiting.push_back(packet);
            line.next_ns.is_none()
        };
        if is_idle {
            self.send_waiting(route);
        }
    }

    /// The time has come that a line was waiting for, unless it was given another since.
    pub(super) fn line_is_due(&self, route: Route, at_ns: u64) {
        if self.links.borrow().0[&route].next_ns == Some(at_ns) {
            self.send_waiting(route);
        }
    }

    /// Sends all that waits, or over a thin link one packet of it.
    fn send_waiting(&self, route: Route) {
        let is_silent = self.is_silent(route);
        let links = &mut self.links.borrow_mut().0;
        let (line, now_ns) = (links.entry(route).or_default(), World::now_ns());
        line.next_ns = None;
        line.last_arrival_ns.retain(|_, at_ns| *at_ns >= now_ns);
        while !is_silent && line.next_ns.is_none() {
            let Some(mut packet) = line.waiting.pop_front() else { return };
            if let (Link::Narrow(most), Some(socket)) = (line.link, packet.behind)
                && (line.stuck.contains_key(&socket)
                    || matches!(&packet.event, NetEvent::Arrive { bytes, .. } if bytes.len() > most))
            {
                line.stuck.entry(socket).or_default().push(packet);
                continue;
            }
            let mut at_ns = now_ns;
            match (line.link, &mut packet.event) {
                (Link::Slow(more), _) => at_ns += more.as_nanos() as u64,
                (Link::Thin(a_second), NetEvent::Arrive { from, to, bytes, .. }) => {
                    if bytes.len() > PACKET_BYTES {
                        let bytes = bytes.split_off(PACKET_BYTES);
                        let event = NetEvent::Arrive { route, from: *from, to: *to, bytes };
                        line.waiting.push_front(Packet { behind: packet.behind, event });
                    }
                    at_ns += bytes.len() as u64 * 1_000_000_000 / a_second;
                    self.go_on_at(route, line, at_ns);
                }
                _ => {}
            }
            at_ns += self.delay();
            if let Some(socket) = packet.behind {
                let last_ns = line.last_arrival_ns.entry(socket).or_default();
                at_ns = at_ns.max(*last_ns + 1);
                *last_ns = at_ns;
            }
            self.at(at_ns, Event::Net(packet.event));
        }
    }

    fn go_on_at(&self, route: Route, line: &mut Line, at_ns: u64) {
        line.next_ns = Some(at_ns);
        self.at(at_ns, Event::Net(NetEvent::LineDue { route, at_ns }));
    }

    /// Changes one direction. What has left its machine arrives as it would have.
    pub(super) fn set_link(&self, route: Route, link: Link) {
        assert!(self.is_linked(route), "links are between two machines that have addresses");
        assert!(link != Link::Thin(0), "a link that takes nothing is silent");
        self.trace.note("link", u64::from(route.from), u64::from(route.to));
        let has_changed = self.links.borrow_mut().0.entry(route).or_default().change(link);
        if has_changed {
            self.send_again(|changed| changed == route);
        }
    }

    /// What waits on some routes is sent again soon.
    pub(super) fn send_again(&self, on: impl Fn(Route) -> bool) {
        let links = &mut self.links.borrow_mut().0;
        for (route, line) in links.iter_mut().filter(|(route, line)| on(**route) && !line.waiting.is_empty())
        {
            self.go_on_at(*route, line, World::now_ns() + self.net_random.range(SENT_AGAIN_US) * 1_000);
        }
    }

    /// A machine has lost its power, and with it all that had not left it.
    pub(super) fn forget_waiting(&self, machine: u32) {
        let links = &mut self.links.borrow_mut().0;
        links.iter_mut().filter(|(route, _)| route.from == machine).for_each(|(_, line)| {
            line.waiting.clear();
            line.stuck.clear();
        });
    }
}
