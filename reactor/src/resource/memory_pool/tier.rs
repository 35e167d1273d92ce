//! The accounting and the wait queues for one size class of a [`MemoryPool`](super::MemoryPool).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::Holding;
use crate::resource::{ClientKey, ClientUsage, FairQueue, QueueTicket};
use crate::sync::Notify;

/// The memory of one size class.
pub(super) struct Tier {
    /// All reservations except the overdrawn one.
    usage: ClientUsage,
    /// The partial reservations among those.
    partial: ClientUsage,
    /// The size of the overdrawn reservation, if there is one.
    overdraft: Cell<Option<usize>>,
    /// Whether the next waiter lacks free bytes in the tier. No other reservation may then overtake it.
    is_full: Cell<bool>,
    waiting: RefCell<Waiting>,
}

/// Identifies a wait queue. Waiters that are blocked for different reasons have separate queues, so that they
/// do not block each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum QueueId {
    /// Complete reservations that already hold memory in this tier. They are served first, or the tier would
    /// fill up with reservations that cannot finish.
    Growing,
    /// Complete reservations that hold nothing in this tier.
    New,
    /// The partial reservations of one address bucket.
    Partial(usize),
    /// Reservations of more than half the tier, which never hold up others. They get the overdraft, or
    /// space that no other waiter can use.
    Oversized,
}

#[derive(Default)]
struct Waiting {
    /// The queues that have waiters.
    queues: BTreeMap<QueueId, Queue>,
    /// The same queues in service order, by [`Queue::position`].
    order: BTreeSet<(u64, QueueId)>,
    /// The highest position at which a queue has been served.
    virtual_time: u64,
    /// All waiters, keyed by an ID that increases with time.
    by_id: BTreeMap<u64, (QueueId, QueueTicket)>,
    /// The source of waiter IDs and of [`Queue::last_served`].
    clock: u64,
}

struct Queue {
    waiters: FairQueue<Rc<Waiter>>,
    /// The total bytes that the waiters still need.
    demand: usize,
    /// The virtual time of the queue's next turn. It advances by the bytes granted, so that queues share the
    /// tier by bytes rather than by requests. It is always 0 for [`QueueId::Growing`].
    position: u64,
    /// When the queue was created or last served. Queues get the overdraft round-robin.
    last_served: u64,
}

struct Waiter {
    id: u64,
    current: Holding,
    target: Holding,
    granted: Cell<Option<Holding>>,
    wake: Notify,
}

/// Ends a wait when dropped, whether it was granted or canceled.
struct WaitGuard<'a> {
    tier: &'a Tier,
    holding: &'a mut Holding,
    waiter: Rc<Waiter>,
}

impl Tier {
    pub(super) fn new(limit: usize) -> Tier {
        Tier {
            usage: ClientUsage::new(limit),
            partial: ClientUsage::new(limit),
            overdraft: Cell::new(None),
            is_full: Cell::new(false),
            waiting: RefCell::default(),
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.usage.limit()
    }

    pub(super) fn used(&self) -> usize {
        self.usage.used() + self.overdraft.get().unwrap_or(0)
    }

    pub(super) fn waiters(&self) -> usize {
        self.waiting.borrow().by_id.len()
    }

    pub(super) fn is_overdrawn(&self) -> bool {
        self.overdraft.get().is_some()
    }

    /// Returns whether `client` may hold `bytes` more under its per-client limit.
    pub(super) fn allows(&self, client: ClientKey, bytes: usize) -> bool {
        self.usage.allows(client, bytes, self.limit())
    }

    /// Returns whether a partial reservation may grow by a step of `bytes`.
    ///
    /// Such a reservation may have to wait later while it holds its steps. The two bounds ensure that the rest
    /// of the tier, and of the address's half, eventually becomes free for waiters.
    pub(super) fn allows_step(&self, client: ClientKey, bytes: usize) -> bool {
        self.partial.held_by_address(client) + bytes <= self.limit() / 4
            && self.partial.used() + bytes <= self.limit() / 2
    }

    pub(super) fn has_few_partial_bytes(&self) -> bool {
        self.partial.used() <= self.limit() / 8
    }

    /// Returns whether `bytes` are free and no waiter has a claim on them.
    pub(super) fn has_space_for(&self, bytes: usize) -> bool {
        !self.is_full.get() && self.fits(bytes)
    }

    /// Returns whether a reservation may grow from `current` to `target` without waiting.
    pub(super) fn may_skip_queue(&self, current: Holding, target: Holding) -> bool {
        let increase = target.bytes - current.bytes;
        let is_address_blocked = || {
            !self.fits_address(target, increase)
                || self.waiting.borrow().queues.contains_key(&QueueId::Partial(address(target)))
        };
        current.is_overdrawn || (self.has_space_for(increase) && !(target.is_partial && is_address_blocked()))
    }

    pub(super) fn demand_for(&self, holding: Holding) -> usize {
        let benefits = |id: QueueId| match id {
            _ if holding.is_overdrawn => true,
            QueueId::Oversized => false,
            _ => self.is_full.get() || (holding.is_partial && id == QueueId::Partial(address(holding))),
        };
        let waiting = self.waiting.borrow();
        waiting.queues.iter().filter(|(id, _)| benefits(**id)).map(|(_, queue)| queue.demand).sum()
    }

    /// Records that a reservation has changed, and serves the waiters that this may unblock.
    pub(super) fn replace(&self, previous: Holding, next: Holding) {
        self.account(previous, next);
        if self.waiters() > 0 {
            self.serve_waiters();
        }
    }

    /// Waits until `holding` has grown to `target`, possibly as the overdraft.
    pub(super) async fn acquire(&self, holding: &mut Holding, target: Holding) {
        let queue = match target {
            _ if target.bytes > self.limit() / 2 => QueueId::Oversized,
            Holding { is_partial: true, .. } => QueueId::Partial(address(target)),
            _ if holding.bytes > 0 => QueueId::Growing,
            _ => QueueId::New,
        };
        let waiter = self.waiting.borrow_mut().push(queue, *holding, target);
        let guard = WaitGuard { tier: self, holding, waiter };
        self.serve_waiters();
        while guard.waiter.granted.get().is_none() {
            guard.waiter.wake.notified().await;
        }
    }

    fn fits(&self, bytes: usize) -> bool {
        self.usage.used() + bytes <= self.limit()
    }

    fn fits_address(&self, target: Holding, increase: usize) -> bool {
        !target.is_partial || self.partial.held_by_address(target.client) + increase <= self.limit() / 2
    }

    fn account(&self, previous: Holding, next: Holding) {
        if previous.is_overdrawn {
            self.overdraft.set(None);
        } else {
            self.usage.release(previous.client, previous.bytes);
            if previous.is_partial {
                self.partial.release(previous.client, previous.bytes);
            }
        }
        if next.is_overdrawn {
            let other = self.overdraft.replace(Some(next.bytes));
            assert!(other.is_none(), "only one reservation per tier may overdraw");
        } else {
            self.usage.charge(next.client, next.bytes);
            if next.is_partial {
                self.partial.charge(next.client, next.bytes);
            }
        }
    }

    fn serve_waiters(&self) {
        let mut waiting = self.waiting.borrow_mut();
        loop {
            let next = waiting
                .next(|id, head| id != QueueId::Oversized && self.fits_address(head.target, head.increase()));
            self.is_full.set(next.is_some_and(|head| !self.fits(head.increase())));
            let (id, is_overdrawn) = match next.or_else(|| self.oversized_that_fits(&waiting)) {
                Some(head) if !self.is_full.get() => (head.id, false),
                _ if self.is_overdrawn() => return,
                _ => match self.next_to_overdraw(&waiting) {
                    Some(id) => (id, true),
                    None => return,
                },
            };
            let Some(waiter) = waiting.serve(id, is_overdrawn) else {
                unreachable!("the chosen waiter is queued")
            };
            let granted = Holding { is_overdrawn, ..waiter.target };
            self.account(waiter.current, granted);
            waiter.granted.set(Some(granted));
            waiter.wake.notify_one();
        }
    }

    /// Returns the next oversized waiter if the tier has space for it. A partial one never qualifies, because
    /// it would exceed its address's half.
    fn oversized_that_fits<'a>(&self, waiting: &'a Waiting) -> Option<&'a Waiter> {
        let head = waiting.head(QueueId::Oversized)?;
        (self.fits(head.increase()) && self.fits_address(head.target, head.increase())).then_some(head)
    }

    /// Returns the ID of the waiter that gets the overdraft.
    ///
    /// Waiters that might never fit otherwise go first. All others eventually fit (see [`Self::allows_step`]),
    /// so the overdraft can go to the newest of them. A client that arrives behind hundreds of stalled
    /// connections then waits for only one of them to be evicted.
    fn next_to_overdraw(&self, waiting: &Waiting) -> Option<u64> {
        let may_never_fit = |id, head: &Waiter| {
            matches!(id, QueueId::Growing | QueueId::Oversized) || head.target.bytes > self.limit() / 4
        };
        let head = waiting.least_recently_served(may_never_fit);
        head.map(|head| head.id).or_else(|| waiting.by_id.keys().next_back().copied())
    }
}

impl Waiting {
    fn push(&mut self, queue_id: QueueId, current: Holding, target: Holding) -> Rc<Waiter> {
        self.clock += 1;
        let id = self.clock;
        let waiter = Rc::new(Waiter { id, current, target, granted: Cell::new(None), wake: Notify::new() });
        let new_queue = || {
            // A new queue pays in advance. Otherwise queues that empty after each grant would starve the rest.
            let position =
                if queue_id == QueueId::Growing { 0 } else { self.virtual_time + waiter.increase() as u64 };
            self.order.insert((position, queue_id));
            Queue { waiters: FairQueue::default(), demand: 0, position, last_served: id }
        };
        let queue = self.queues.entry(queue_id).or_insert_with(new_queue);
        queue.demand += waiter.increase();
        let ticket = queue.waiters.push(target.client, target.bytes as u64, Rc::clone(&waiter));
        self.by_id.insert(id, (queue_id, ticket));
        waiter
    }

    fn head(&self, queue_id: QueueId) -> Option<&Waiter> {
        self.queues.get(&queue_id)?.waiters.peek().map(Rc::as_ref)
    }

    /// Returns the head of the queue that is to be served next, among those that `is_eligible` accepts.
    fn next(&self, is_eligible: impl Fn(QueueId, &Waiter) -> bool) -> Option<&Waiter> {
        self.order.iter().find_map(|&(_, id)| self.head(id).filter(|head| is_eligible(id, head)))
    }

    /// Like [`Self::next`], but in round-robin order. This scans all queues, once per grant of the overdraft.
    fn least_recently_served(&self, is_eligible: impl Fn(QueueId, &Waiter) -> bool) -> Option<&Waiter> {
        let heads = self.queues.iter().filter_map(|(id, queue)| Some((*id, queue, &**queue.waiters.peek()?)));
        heads
            .filter(|(id, _, head)| is_eligible(*id, head))
            .min_by_key(|(id, queue, _)| (*id != QueueId::Growing, queue.last_served))
            .map(|(.., head)| head)
    }

    /// Removes a waiter whose request is granted, and charges the bytes to its client.
    fn serve(&mut self, id: u64, is_overdrawn: bool) -> Option<Rc<Waiter>> {
        let (queue_id, mut ticket) = self.by_id.remove(&id)?;
        let queue = self.queues.get_mut(&queue_id)?;
        // Only `pop` advances the queue's virtual time.
        let waiter = if queue.waiters.peek()?.id == id {
            self.clock += 1;
            queue.last_served = self.clock;
            queue.waiters.pop()?.1
        } else {
            queue.waiters.remove(ticket)?
        };
        queue.waiters.charge(&mut ticket, waiter.increase() as u64);
        // Grants that are made out of order must not move the virtual time.
        if !is_overdrawn && matches!(queue_id, QueueId::New | QueueId::Partial(_)) {
            self.order.remove(&(queue.position, queue_id));
            self.virtual_time = self.virtual_time.max(queue.position);
            queue.position = self.virtual_time + waiter.increase() as u64;
            self.order.insert((queue.position, queue_id));
        }
        self.reduce_demand(queue_id, &waiter);
        Some(waiter)
    }

    fn cancel(&mut self, id: u64) -> Option<()> {
        let (queue_id, ticket) = self.by_id.remove(&id)?;
        let waiter = self.queues.get_mut(&queue_id)?.waiters.remove(ticket)?;
        self.reduce_demand(queue_id, &waiter);
        Some(())
    }

    fn reduce_demand(&mut self, queue_id: QueueId, removed: &Waiter) {
        let Some(queue) = self.queues.get_mut(&queue_id) else { return };
        queue.demand -= removed.increase();
        if queue.waiters.is_empty() {
            self.order.remove(&(queue.position, queue_id));
            self.queues.remove(&queue_id);
        }
    }
}

impl Waiter {
    fn increase(&self) -> usize {
        self.target.bytes - self.current.bytes
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if let Some(granted) = self.waiter.granted.get() {
            *self.holding = granted;
        } else {
            self.tier.waiting.borrow_mut().cancel(self.waiter.id);
            // This waiter may have been blocking others.
            self.tier.serve_waiters();
        }
    }
}

fn address(holding: Holding) -> usize {
    holding.client.client_buckets().1
}
