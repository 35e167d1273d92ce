//! Network links between machines that have addresses. Each direction can be partitioned, delayed or
//! throttled independently.
//!
//! Programs see TCP, not packets. Data sent over a partitioned link or to a powered-off machine is not lost.
//! It arrives in order, after a retransmission delay, once the link heals. A partition therefore makes
//! connections hang rather than fail.
//!
//! Acknowledgments travel in the reverse direction. If only that direction is partitioned, a sender gets one
//! window of data through and no new connection can be established. A connect retries once per second and
//! times out after [`CONNECT_TIMEOUT`]; established connections never time out.
//!
//! Machines without an address share a single loopback interface, which has no links.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::net::NetEvent;
use super::world::{Event, World};

/// Matches Linux with six SYN retries.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
/// The bytes delivered at a time over a throttled link: the TCP payload of one Ethernet frame.
const PACKET_BYTES: usize = 1448;
/// The delay in microseconds between a link healing and the retransmission of its queued data.
const RETRANSMIT_DELAY_US: std::ops::Range<u64> = 1_000..200_000;

/// The state of one direction between two machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Link {
    /// Normal operation. The latency is tens of microseconds, and occasionally milliseconds.
    #[default]
    Healthy,
    /// Nothing is delivered, and neither side gets an error.
    Partitioned,
    /// Adds the given latency to every packet.
    Slow(Duration),
    /// Limits all connections together to the given bytes per second, which must not be 0.
    Throttled(u64),
    /// Stalls a connection once it sends more than the given bytes at a time, like a path MTU black hole (RFC
    /// 2923).
    MtuBlackHole(usize),
}

/// A directed pair of machines, which may be the same machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Route {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl Route {
    pub(super) fn reversed(self) -> Route {
        Route { from: self.to, to: self.from }
    }
}

/// A network event in transit.
pub(super) struct Packet {
    /// The socket whose earlier packets this one must not overtake, if any.
    pub(super) ordered_after: Option<u64>,
    pub(super) event: NetEvent,
}

#[derive(Default)]
struct LinkState {
    link: Link,
    /// Packets queued at the sender because the link is throttled or was partitioned.
    waiting: VecDeque<Packet>,
    /// When the next queued packet is sent. `None` if the queue is empty or the link is partitioned.
    next_ns: Option<u64>,
    /// The arrival time of each socket's last packet still in transit. The socket itself may already be
    /// closed.
    last_arrival_ns: BTreeMap<u64, u64>,
    /// The packets blocked by an MTU black hole, by socket.
    stuck: BTreeMap<u64, Vec<Packet>>,
}

impl LinkState {
    /// Changes the link and requeues blocked packets. Returns `false` if the link is unchanged.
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

/// The state of every route that has been used.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<Route, LinkState>);

impl World {
    /// Returns `true` if `route` connects two different machines that both have addresses.
    pub(super) fn is_linked(&self, route: Route) -> bool {
        let has_address = |machine| self.machine(machine).address.get().is_some();
        route.from != route.to && has_address(route.from) && has_address(route.to)
    }

    /// Returns `true` if the link is partitioned or either machine is powered off.
    pub(super) fn is_unreachable(&self, route: Route) -> bool {
        let is_partitioned =
            self.links.borrow().0.get(&route).is_some_and(|state| state.link == Link::Partitioned);
        is_partitioned || self.machine(route.from).is_off.get() || self.machine(route.to).is_off.get()
    }

    /// Sends a packet along `route`.
    pub(super) fn transmit(&self, route: Route, packet: Packet) {
        if !self.is_linked(route) {
            let at_ns = self.ordered_arrival_ns(packet.ordered_after, World::now_ns() + self.delay());
            return self.schedule_at(at_ns, Event::Net(packet.event));
        }
        let is_idle = {
            let links = &mut self.links.borrow_mut().0;
            let state = links.entry(route).or_default();
            state.waiting.push_back(packet);
            state.next_ns.is_none()
        };
        if is_idle {
            self.send_waiting(route);
        }
    }

    /// Handles a link's send timer, unless the timer was rescheduled since.
    pub(super) fn on_link_timer(&self, route: Route, at_ns: u64) {
        if self.links.borrow().0[&route].next_ns == Some(at_ns) {
            self.send_waiting(route);
        }
    }

    /// Sends all queued packets, or a single one on a throttled link.
    fn send_waiting(&self, route: Route) {
        let is_unreachable = self.is_unreachable(route);
        let links = &mut self.links.borrow_mut().0;
        let (state, now_ns) = (links.entry(route).or_default(), World::now_ns());
        state.next_ns = None;
        state.last_arrival_ns.retain(|_, at_ns| *at_ns >= now_ns);
        while !is_unreachable && state.next_ns.is_none() {
            let Some(mut packet) = state.waiting.pop_front() else { return };
            if let (Link::MtuBlackHole(mtu), Some(socket)) = (state.link, packet.ordered_after)
                && (state.stuck.contains_key(&socket)
                    || matches!(&packet.event, NetEvent::Arrive { bytes, .. } if bytes.len() > mtu))
            {
                state.stuck.entry(socket).or_default().push(packet);
                continue;
            }
            let mut at_ns = now_ns;
            match (state.link, &mut packet.event) {
                (Link::Slow(latency), _) => at_ns += latency.as_nanos() as u64,
                (Link::Throttled(bytes_per_second), NetEvent::Arrive { from, to, bytes, .. }) => {
                    if bytes.len() > PACKET_BYTES {
                        let bytes = bytes.split_off(PACKET_BYTES);
                        let event = NetEvent::Arrive { route, from: *from, to: *to, bytes };
                        state.waiting.push_front(Packet { ordered_after: packet.ordered_after, event });
                    }
                    at_ns += bytes.len() as u64 * 1_000_000_000 / bytes_per_second;
                    self.schedule_send(route, state, at_ns);
                }
                _ => {}
            }
            at_ns += self.delay();
            if let Some(socket) = packet.ordered_after {
                let last_ns = state.last_arrival_ns.entry(socket).or_default();
                at_ns = at_ns.max(*last_ns + 1);
                *last_ns = at_ns;
            }
            self.schedule_at(at_ns, Event::Net(packet.event));
        }
    }

    fn schedule_send(&self, route: Route, state: &mut LinkState, at_ns: u64) {
        state.next_ns = Some(at_ns);
        self.schedule_at(at_ns, Event::Net(NetEvent::LinkTimer { route, at_ns }));
    }

    /// Changes one direction. Packets already in transit are unaffected.
    pub(super) fn set_link(&self, route: Route, link: Link) {
        assert!(self.is_linked(route), "a link requires two machines with addresses");
        assert!(
            link != Link::Throttled(0),
            "a throttled link needs a non-zero rate; use Link::Partitioned instead"
        );
        self.trace.note("link", u64::from(route.from), u64::from(route.to));
        let has_changed = self.links.borrow_mut().0.entry(route).or_default().change(link);
        if has_changed {
            self.retransmit(|changed| changed == route);
        }
    }

    /// Schedules a retransmission of the queued packets on the routes that `filter` accepts.
    pub(super) fn retransmit(&self, filter: impl Fn(Route) -> bool) {
        let links = &mut self.links.borrow_mut().0;
        for (route, state) in
            links.iter_mut().filter(|(route, state)| filter(**route) && !state.waiting.is_empty())
        {
            self.schedule_send(
                *route,
                state,
                World::now_ns() + self.net_random.range(RETRANSMIT_DELAY_US) * 1_000,
            );
        }
    }

    /// Discards the packets still queued on a machine that has lost power.
    pub(super) fn discard_queued(&self, machine: u32) {
        let links = &mut self.links.borrow_mut().0;
        links.iter_mut().filter(|(route, _)| route.from == machine).for_each(|(_, state)| {
            state.waiting.clear();
            state.stuck.clear();
        });
    }
}
