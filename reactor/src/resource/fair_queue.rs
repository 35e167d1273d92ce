//! A hierarchical fair queue for slow shared resources, such as the control thread, large responses and the
//! disk.
//!
//! Service is shared between clients rather than between requests: first between addresses, then between the
//! client ids at an address, then between the requests of one client. Each flow tracks the work done for it,
//! and the flow with the least work is served next. A small request therefore waits for about one request of
//! each other client, however much those clients send.
//!
//! Client ids are free, so a client could get more service by changing its id. Within an address, requests
//! are therefore grouped by size class (a factor of four) before they are grouped by client id. A small
//! request waits for one turn of all large requests together, and large requests still make progress
//! alongside any number of small ones. A request that turns out to be larger than estimated moves to its true
//! size class.
//!
//! A waiter that holds shared memory must not queue behind thousands of waiters from its own address that
//! hold none, since others would wait just as long for that memory. Each [`HoldClass`] therefore has its own
//! set of size classes.
//!
//! An idle flow earns no credit: it restarts at the current virtual time, as in start-time fair queueing
//! (Goyal, Vin and Cheng, 1996). Ties are served in arrival order. Within one client, requests are ordered by
//! virtual finish time, so those known to be small go first.
//!
//! Clients are identified by their [`ClientKey`], which bounds the number of flows.

use std::collections::BTreeMap;

use super::client_usage::ClientKey;

/// Virtual time per unit of work when a client has a single request. With more requests, the client's clock
/// advances proportionally slower.
const TICKS_PER_WORK_UNIT: u64 = 1024;

/// A queue that serves waiters fairly by address, request size and client id, based on the work already done
/// for each.
pub struct FairQueue<T> {
    addresses: Flows<Sizes<T>>,
    count: usize,
    arrival: u64,
}

/// A caller-defined class for the shared resources that a waiter holds while it is queued. Each class is
/// queued separately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HoldClass(pub u8);

/// Identifies an item in a [`FairQueue`], for removing it, charging work to it or requeueing it.
#[derive(Debug, Clone, Copy)]
pub struct QueueTicket {
    client: Client,
    /// The [`size_class`], plus [`SIZE_CLASSES`] times the [`HoldClass`].
    size: usize,
    /// The work charged since the item was dequeued.
    done: u64,
    finish_time: u64,
    arrival: u64,
}

/// The client bucket and address bucket, from [`ClientKey::client_buckets`].
type Client = (usize, usize);

/// The flows of one address, by size class.
type Sizes<T> = Flows<Clients<T>>;

/// The flows of one size class, by client id.
type Clients<T> = Flows<Requests<T>>;

/// One level of the hierarchy: the flows of all addresses, of an address's size classes, or of a size class's
/// client ids.
struct Flows<M> {
    /// The scheduling key of each flow, by size class or [`ClientKey`] bucket.
    done: BTreeMap<usize, FlowKey>,
    /// The flows with queued items, in service order.
    waiting: BTreeMap<FlowKey, (usize, M)>,
    /// The virtual time: the work done for the most recently served flow, before it was served.
    clock: u64,
    changes: u64,
}

/// A flow's scheduling key: the work done for it, then its size class, then the order of its last update.
type FlowKey = (u64, usize, u64);

/// Returns the size class of `work`. Each class spans a factor of four.
fn size_class(work: u64) -> usize {
    (work.max(1).ilog2() / 2) as usize
}

/// The number of size classes.
const SIZE_CLASSES: usize = u64::BITS as usize / 2;

/// The queued requests of one client.
struct Requests<T> {
    /// Ordered by virtual finish time, then by arrival.
    waiting: BTreeMap<(u64, u64), T>,
    clock: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { addresses: Flows::default(), count: 0, arrival: 0 }
    }
}

impl<M> Default for Flows<M> {
    fn default() -> Self {
        Self { done: BTreeMap::new(), waiting: BTreeMap::new(), clock: 0, changes: 0 }
    }
}

impl<T> Default for Requests<T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), clock: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Enqueues an item with an estimate of its `work`. Returns a ticket for [`remove`](Self::remove).
    pub fn push(&mut self, key: ClientKey, work: u64, item: T) -> QueueTicket {
        self.push_holding(key, work, HoldClass::default(), item)
    }

    /// Like [`push`](Self::push), for a waiter that holds shared resources of class `hold`.
    pub fn push_holding(&mut self, key: ClientKey, work: u64, hold: HoldClass, item: T) -> QueueTicket {
        self.arrival += 1;
        let (client, size) = (key.client_buckets(), size_class(work) + SIZE_CLASSES * usize::from(hold.0));
        let finish_time = self.requests(client, size).clock + work * TICKS_PER_WORK_UNIT;
        let ticket = QueueTicket { client, size, done: 0, finish_time, arrival: self.arrival };
        self.insert(ticket, item);
        ticket
    }

    /// Returns a ticket for a request that is served immediately because the queue is empty, so that its work
    /// can still be charged.
    pub fn bypass(&mut self, key: ClientKey) -> QueueTicket {
        let (client, address) = key.client_buckets();
        let known = self.addresses.done.get(&address).map_or(0, |(done, ..)| *done);
        self.addresses.clock = self.addresses.clock.max(known);
        QueueTicket { client: (client, address), size: 0, done: 0, finish_time: 0, arrival: 0 }
    }

    /// Returns the next item without removing it.
    pub fn peek(&self) -> Option<&T> {
        let (_, (_, sizes)) = self.addresses.waiting.first_key_value()?;
        let (_, (_, clients)) = sizes.waiting.first_key_value()?;
        let (_, (_, requests)) = clients.waiting.first_key_value()?;
        requests.waiting.first_key_value().map(|(_, item)| item)
    }

    /// Removes and returns the next item.
    pub fn pop(&mut self) -> Option<(QueueTicket, T)> {
        let address = self.addresses.next()?;
        let sizes = self.addresses.member(address)?;
        let size = sizes.next()?;
        let clients = sizes.member(size)?;
        let client = clients.next()?;
        let (&(finish_time, arrival), _) = clients.member(client)?.waiting.first_key_value()?;
        let ticket = QueueTicket { client: (client, address), size, done: 0, finish_time, arrival };
        self.remove(ticket).map(|item| (ticket, item))
    }

    /// Removes an item that is no longer waiting. Returns `None` if it is not in the queue.
    pub fn remove(&mut self, ticket: QueueTicket) -> Option<T> {
        let (QueueTicket { size, finish_time, arrival, .. }, (client, address)) = (ticket, ticket.client);
        let sizes = self.addresses.member(address)?;
        let clients = sizes.member(size)?;
        let requests = clients.member(client)?;
        let item = requests.waiting.remove(&(finish_time, arrival))?;
        if requests.waiting.is_empty() {
            clients.deactivate(client);
        }
        if clients.waiting.is_empty() {
            sizes.deactivate(size);
        }
        if sizes.waiting.is_empty() {
            self.addresses.deactivate(address);
        }
        self.count -= 1;
        Some(item)
    }

    /// Charges `work` to the flows of a dequeued item.
    pub fn charge(&mut self, ticket: &mut QueueTicket, work: u64) {
        let (client, address) = ticket.client;
        self.addresses.charge(address, work);
        ticket.done += work;
        ticket.finish_time += work * TICKS_PER_WORK_UNIT;
        let Some(sizes) = self.addresses.member(address) else { return };
        sizes.charge(ticket.size, work);
        let Some(clients) = sizes.member(ticket.size) else { return };
        clients.charge(client, work);
        if let Some(requests) = clients.member(client) {
            requests.clock += work * TICKS_PER_WORK_UNIT / (requests.waiting.len() as u64 + 1);
        }
    }

    /// Requeues a dequeued item, moving it to a larger size class if the work charged to it requires that.
    pub fn requeue(&mut self, mut ticket: QueueTicket, item: T) {
        let is_larger = size_class(ticket.done) > ticket.size;
        ticket.size = ticket.size.max(size_class(ticket.done));
        let requests = self.requests(ticket.client, ticket.size);
        if is_larger {
            ticket.finish_time = requests.clock + ticket.done * TICKS_PER_WORK_UNIT;
        } else if requests.waiting.is_empty() {
            requests.clock = requests.clock.max(ticket.finish_time);
        }
        self.insert(ticket, item);
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over all queued items.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let sizes = self.addresses.waiting.values_mut().flat_map(|(_, sizes)| sizes.waiting.values_mut());
        let clients = sizes.flat_map(|(_, clients)| clients.waiting.values_mut());
        clients.flat_map(|(_, requests)| requests.waiting.values_mut())
    }

    fn insert(&mut self, ticket: QueueTicket, item: T) {
        let requests = self.requests(ticket.client, ticket.size);
        requests.waiting.insert((ticket.finish_time, ticket.arrival), item);
        self.count += 1;
    }

    fn requests(&mut self, (client, address): Client, size: usize) -> &mut Requests<T> {
        self.addresses.activate(address, 0).activate(size, size).activate(client, 0)
    }
}

impl<M: Default> Flows<M> {
    /// Returns the next flow to serve, and advances the virtual time to it.
    fn next(&mut self) -> Option<usize> {
        let ((done, ..), (member, _)) = self.waiting.first_key_value()?;
        self.clock = *done;
        Some(*member)
    }

    /// Returns the queue of an active flow.
    fn member(&mut self, member: usize) -> Option<&mut M> {
        self.waiting.get_mut(self.done.get(&member)?).map(|(_, member)| member)
    }

    /// Activates a flow if necessary, and returns its queue. `size` breaks ties, and is 0 at levels without
    /// size classes.
    fn activate(&mut self, member: usize, size: usize) -> &mut M {
        let known = self.done.get(&member).copied();
        let flow_key = known.filter(|flow_key| self.waiting.contains_key(flow_key)).unwrap_or_else(|| {
            self.changes += 1;
            (known.map_or(0, |(done, ..)| done).max(self.clock), size, self.changes)
        });
        self.done.insert(member, flow_key);
        &mut self.waiting.entry(flow_key).or_insert_with(|| (member, M::default())).1
    }

    /// Deactivates a flow that has no queued items.
    fn deactivate(&mut self, member: usize) {
        if let Some(flow_key) = self.done.get(&member) {
            self.waiting.remove(flow_key);
        }
    }

    fn charge(&mut self, member: usize, work: u64) {
        let known = self.done.get(&member).copied().unwrap_or_default();
        let active = self.waiting.remove(&known);
        self.changes += 1;
        let flow_key = (known.0.max(self.clock) + work, known.1, self.changes);
        self.done.insert(member, flow_key);
        if let Some(active) = active {
            self.waiting.insert(flow_key, active);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a key from a connection, client and address number.
    fn key(connection: u64, client: u64, address: u64) -> ClientKey {
        ClientKey::new([connection, client, address])
    }

    /// Serves the queue until the item "light" is dequeued, and returns how many items were served before it.
    fn turns_before_light(
        queue: &mut FairQueue<&'static str>,
        mut after_each: impl FnMut(&mut FairQueue<&'static str>),
    ) -> usize {
        for turns in 0..10_000 {
            let next = *queue.peek().unwrap();
            let (mut ticket, name) = queue.pop().unwrap();
            assert_eq!(name, next);
            queue.charge(&mut ticket, if name == "light" { 1 } else { 100_000 });
            if name == "light" {
                return turns;
            }
            after_each(queue);
        }
        panic!("the light request was never served")
    }

    #[test]
    fn small_request_waits_one_turn_per_other_client() {
        let mut queue = FairQueue::default();
        for connection in 0..500 {
            for client in 0..3 {
                queue.push(key(1000 * client + connection, client, 1), 0, "heavy");
            }
        }
        queue.push(key(9, 9, 1), 0, "light");
        assert_eq!(turns_before_light(&mut queue, |_| ()), 3);
        // This holds for every request, whatever the others enqueue, and also from another address.
        for (client, address, before) in [(9, 1, 3), (9, 2, 1)] {
            queue.push(key(9, client, address), 0, "light");
            let mut connection = 10_000;
            let turns = turns_before_light(&mut queue, |queue| {
                connection += 1;
                queue.push(key(connection, connection % 3, 1), 0, "heavy");
            });
            assert!(turns <= before, "{turns}");
        }
    }

    #[test]
    fn holder_does_not_queue_behind_non_holders_at_same_address() {
        for names in [1, 500] {
            let mut queue = FairQueue::default();
            for connection in 0..2000 {
                queue.push(key(connection, connection % names, 1), 20_000, "heavy");
            }
            queue.push_holding(key(9, 0, 1), 20_000, HoldClass(1), "light");
            assert_eq!(turns_before_light(&mut queue, |_| ()), 1, "{names} names");
        }
    }

    #[test]
    fn rotating_client_ids_do_not_starve_others() {
        let mut queue = FairQueue::default();
        let mut number = 100;
        let mut push_new_client = |queue: &mut FairQueue<&'static str>| {
            number += 1;
            queue.push(key(number, number, 1), 0, "new client");
        };
        (0..50).for_each(|_| push_new_client(&mut queue));
        queue.push(key(1, 1, 1), 0, "light");
        assert!(turns_before_light(&mut queue, &mut push_new_client) <= 50);
        queue.push(key(1, 1, 2), 0, "light");
        assert!(turns_before_light(&mut queue, push_new_client) <= 1, "from another address");
    }

    #[test]
    fn large_requests_share_one_flow_regardless_of_client_id() {
        let (mut queue, mut number) = (FairQueue::default(), 0);
        for _ in 0..200 {
            number += 1;
            queue.push(key(number, number, 1), 10_000, "heavy");
        }
        // This holds for every request, whether or not the others change their client ids.
        for call in 0..2_000 {
            queue.push(key(1_000, 1_000, 1), 1, "light");
            let turns = turns_before_light(&mut queue, |queue| {
                number += 1;
                let name = if call % 2 == 0 { number % 200 } else { number };
                queue.push(key(number, name, 1), 10_000, "heavy");
            });
            assert!(turns <= 1, "{turns}");
        }
        assert_eq!(queue.len(), 200);
        // An endless stream of small requests does not starve the large ones either.
        let mut light_turn = || {
            number += 1;
            queue.push(key(number, number, 1), 1, "light");
            turns_before_light(&mut queue, |_| ())
        };
        assert!((0..200_000).any(|_| light_turn() > 0));
    }

    #[test]
    fn underestimated_request_moves_to_larger_size_class() {
        let mut queue = FairQueue::default();
        for number in 0..200 {
            queue.push(key(number, number, 1), 0, "seemed light");
        }
        // The first requests are served twice before the last ones are served once.
        for _ in 0..500 {
            let (mut ticket, name) = queue.pop().unwrap();
            queue.charge(&mut ticket, 10_000);
            queue.requeue(ticket, name);
        }
        queue.push(key(1_000, 1_000, 1), 1, "light");
        assert!(turns_before_light(&mut queue, |_| ()) <= 1);
    }

    #[test]
    fn removed_item_is_not_served() {
        let mut queue = FairQueue::default();
        let [first, second] = ["first", "second"].map(|name| queue.push(key(1, 1, 1), 0, name));
        queue.push(key(2, 2, 2), 0, "third");
        assert_eq!((queue.remove(first), queue.remove(first), queue.len()), (Some("first"), None, 2));
        assert_eq!(queue.pop().unwrap().1, "second");
        assert_eq!((queue.remove(second), queue.pop().unwrap().1), (None, "third"));
        assert!(queue.is_empty());
    }

    #[test]
    fn bypassed_request_is_charged() {
        let (mut queue, heavy, light) = (FairQueue::default(), key(1, 1, 1), key(2, 2, 2));
        let mut ticket = queue.bypass(heavy);
        queue.charge(&mut ticket, 100);
        queue.push(heavy, 0, "heavy");
        queue.push(light, 0, "light");
        assert_eq!(queue.pop().unwrap().1, "light");
    }

    #[test]
    fn old_usage_is_not_penalized() {
        let mut queue = FairQueue::default();
        let (early, late) = (key(1, 1, 1), key(2, 2, 1));
        for client in [early, late] {
            queue.push(client, 0, "heavy");
            for _ in 0..1000 {
                let (mut ticket, name) = queue.pop().unwrap();
                queue.charge(&mut ticket, 100_000);
                queue.requeue(ticket, name);
            }
            if client == early {
                queue.pop().unwrap();
                assert!(queue.is_empty());
            }
        }
        queue.push(early, 0, "light");
        assert!(turns_before_light(&mut queue, |queue| _ = queue.push(late, 0, "heavy")) <= 2);
    }
}
