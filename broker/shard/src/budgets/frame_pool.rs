//! A memory pool for request frames, which are charged from their first bytes until their response is ready.
//!
//! A frame declares its length up front, but it only reserves the bytes that have arrived plus the next
//! chunk. A client that declares a large frame and sends nothing therefore holds little memory. However,
//! partial frames could then fill the pool so that none can complete. To prevent that deadlock, chunks are
//! granted by the banker's algorithm (Dijkstra, EWD 108): a grant is made only if all partial frames could
//! still complete in some order, each using the memory that its predecessors release. The frame with the
//! fewest remaining bytes can always make progress.
//!
//! Partial frames have priority over new frames. New frames are queued fairly by client address. Frames that
//! need more than half of the pool are mutually exclusive and wait in a separate queue.
//!
//! A client that fills the pool and sends slowly could still block everyone else, so some memory is set aside
//! as [`headroom`]. In a pool without headroom, one short frame per address may bypass the partial frames and
//! reserve its full length at once. Memory that is released in the meantime is held back for that frame.

mod headroom;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::sync::{Notify, Semaphore};

use self::headroom::{Headroom, HeadroomGrant};
use super::network::network;
use crate::limits;

/// The accounting state of one frame: the bytes that it holds and the bytes that it still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FrameState {
    id: u64,
    remaining: u64,
    held: u64,
}

/// The state of the banker's algorithm: free memory and the holdings of all partial frames.
#[derive(Debug, PartialEq)]
struct Ledger {
    total: u64,
    free: u64,
    /// The bytes held by each partial frame, keyed by its remaining bytes and its ID.
    partial: BTreeMap<(u64, u64), u64>,
    /// The total bytes held by partial frames. `partial_remaining` is the total that they still need.
    partial_held: u64,
    partial_remaining: u64,
}

impl Ledger {
    /// Grants `bytes` more to `frame`. Returns `false` if the memory is not free or the grant could lead to a
    /// deadlock.
    fn try_grant(&mut self, frame: &mut FrameState, bytes: u64) -> bool {
        let after = FrameState { remaining: frame.remaining - bytes, held: frame.held + bytes, ..*frame };
        if bytes > self.free || !self.is_safe(after) {
            return false;
        }
        self.remove_partial(*frame);
        self.free -= bytes;
        *frame = after;
        if after.remaining > 0 {
            self.partial.insert((after.remaining, after.id), after.held);
            self.partial_held += after.held;
            self.partial_remaining += after.remaining;
        }
        true
    }

    fn release(&mut self, frame: FrameState) {
        self.remove_partial(frame);
        self.free += frame.held;
    }

    fn remove_partial(&mut self, frame: FrameState) {
        if frame.remaining > 0
            && let Some(held) = self.partial.remove(&(frame.remaining, frame.id))
        {
            self.partial_held -= held;
            self.partial_remaining -= frame.remaining;
        }
    }

    /// Returns whether all partial frames could still complete if one frame were in the state `after`.
    /// Complete frames do not count, because they release their memory without needing more.
    fn is_safe(&self, after: FrameState) -> bool {
        let max_remaining =
            self.partial.last_key_value().map_or(0, |((remaining, _), _)| *remaining).max(after.remaining);
        if after.remaining == 0 || self.partial_held + after.held + max_remaining <= self.total {
            return true;
        }
        // Walk the completion order backwards. Each frame must fit alongside the memory held by the frames
        // that complete after it.
        let mut held_by_later = 0;
        let mut fits = |remaining: u64, held: u64| {
            held_by_later += held;
            remaining + held_by_later <= self.total
        };
        let mut placed = false;
        for (&(remaining, id), &held) in self.partial.iter().rev().filter(|((_, id), _)| *id != after.id) {
            if !placed && (after.remaining, after.id) > (remaining, id) {
                placed = true;
                if !fits(after.remaining, after.held) {
                    return false;
                }
            }
            if !fits(remaining, held) {
                return false;
            }
        }
        placed || fits(after.remaining, after.held)
    }
}

/// One FIFO queue per client address, keyed by [`network`]. A queue exists only while it has members.
#[derive(Default)]
struct AddressQueues(RefCell<BTreeMap<u64, Rc<Semaphore>>>);

impl AddressQueues {
    fn join(self: &Rc<Self>, peer: SocketAddr) -> QueueEntry {
        let network = network(peer.ip());
        let semaphore =
            self.0.borrow_mut().entry(network).or_insert_with(|| Rc::new(Semaphore::new(1))).clone();
        QueueEntry { address_queues: self.clone(), network, semaphore }
    }
}

/// Membership in the queue of one address. The last member to leave removes the queue.
struct QueueEntry {
    address_queues: Rc<AddressQueues>,
    network: u64,
    semaphore: Rc<Semaphore>,
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        // The map holds the other reference.
        if Rc::strong_count(&self.semaphore) == 2 {
            self.address_queues.0.borrow_mut().remove(&self.network);
        }
    }
}

/// New frames that are waiting for their first chunk. Only one frame per address competes for the head of the
/// queue.
struct StartQueue {
    head: Semaphore,
    changed: Notify,
    waiting: Cell<u32>,
    address_queues: Rc<AddressQueues>,
}

impl StartQueue {
    fn new() -> StartQueue {
        StartQueue {
            head: Semaphore::new(1),
            changed: Notify::new(),
            waiting: Cell::new(0),
            address_queues: Rc::default(),
        }
    }

    fn enter(&self) -> WaiterGuard<'_> {
        self.waiting.set(self.waiting.get() + 1);
        WaiterGuard(self)
    }
}

/// Counts one waiter in a [`StartQueue`] until dropped.
struct WaiterGuard<'a>(&'a StartQueue);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.set(self.0.waiting.get() - 1);
    }
}

/// The frame memory for one class and size range of requests.
pub struct FramePool {
    ledger: RefCell<Ledger>,
    next_id: Cell<u64>,
    /// Partial frames that are waiting for their next chunk, keyed by their remaining bytes and ID.
    grow_waiters: RefCell<BTreeMap<(u64, u64), Rc<Notify>>>,
    /// New frames that are waiting to start. Index 1 holds those that need more than half of the pool.
    start_queues: [StartQueue; 2],
    /// The total bytes that all waiters still need.
    demand: Cell<u64>,
    headroom: Rc<Headroom>,
    /// The bytes held by frames that bypassed the queue, keyed by [`network`].
    bypassed: RefCell<BTreeMap<u64, u64>>,
    /// The bytes needed by frames that will bypass the queue once enough memory is free.
    bypass_demand: Cell<u64>,
}

impl FramePool {
    /// Creates an empty pool of `total` bytes, plus `headroom` additional bytes.
    pub fn new(total: u64, headroom: u64) -> Rc<FramePool> {
        let ledger =
            Ledger { total, free: total, partial: BTreeMap::new(), partial_held: 0, partial_remaining: 0 };
        Rc::new(FramePool {
            ledger: RefCell::new(ledger),
            next_id: Cell::new(0),
            grow_waiters: RefCell::default(),
            start_queues: [StartQueue::new(), StartQueue::new()],
            demand: Cell::new(0),
            headroom: Headroom::new(headroom),
            bypassed: RefCell::default(),
            bypass_demand: Cell::new(0),
        })
    }

    /// Returns the pool's capacity in bytes, excluding headroom.
    pub fn total(&self) -> u64 {
        self.ledger.borrow().total
    }

    /// Returns the unreserved bytes, excluding headroom.
    pub fn free(&self) -> u64 {
        self.ledger.borrow().free
    }

    /// Returns the reserved bytes and the capacity, both including headroom.
    pub fn usage(&self) -> (u64, u64) {
        let (total, free) = (self.total() + self.headroom.total(), self.free() + self.headroom.free());
        (total - free, total)
    }

    /// Returns the bytes that waiters need in excess of the free memory.
    pub fn shortfall(&self) -> u64 {
        self.demand.get().saturating_sub(self.free())
    }

    /// Returns whether the free memory covers the remaining bytes of all partial frames.
    pub fn covers_partial_frames(&self) -> bool {
        let ledger = self.ledger.borrow();
        ledger.partial_remaining <= ledger.free
    }

    /// Returns how long a frame may stall while others wait. The timeout shrinks with the number of queued
    /// frames that need more than half of the pool, because each of them could stall for that long in turn.
    pub fn stall_timeout(&self) -> Duration {
        let exclusive = self.start_queues[1].waiting.get().max(1);
        (limits::FRAME_STALL_TIMEOUT / exclusive).max(limits::FRAME_STALL_TIMEOUT_MIN)
    }

    fn queue(&self, len: u64) -> &StartQueue {
        &self.start_queues[usize::from(len > self.total() / 2)]
    }

    /// Reserves the first `first` bytes of a frame of `len` bytes. Returns `None` if that would require
    /// waiting.
    pub fn try_reserve(self: &Rc<Self>, len: u64, first: u64) -> Option<FrameReservation> {
        if self.queue(len).waiting.get() > 0 {
            None
        } else {
            self.try_grant_first(self.new_frame(len), first)
        }
    }

    /// Waits until the first `first` bytes of a frame of `len` bytes can be reserved. Calls `evict_stalled`
    /// periodically while waiting.
    pub async fn reserve(
        self: &Rc<Self>,
        len: u64,
        first: u64,
        peer: SocketAddr,
        evict_stalled: impl Fn(),
    ) -> FrameReservation {
        assert!(len <= self.total(), "frame is larger than the pool and would wait forever");
        let _demand = DemandGuard::new(&self.demand, len);
        let frame = self.new_frame(len);
        let queued = pin!(self.reserve_queued(frame, first, peer, evict_stalled));
        match select(queued, pin!(self.headroom.acquire(frame.id, len, peer))).await {
            Either::Left((reservation, _)) => reservation,
            Either::Right((headroom_grant, _)) => {
                self.new_reservation(FrameState { remaining: 0, ..frame }, Some(headroom_grant))
            }
        }
    }

    async fn reserve_queued(
        self: &Rc<Self>,
        frame: FrameState,
        first: u64,
        peer: SocketAddr,
        evict_stalled: impl Fn(),
    ) -> FrameReservation {
        let queue = self.queue(frame.remaining);
        let _waiting = queue.enter();
        let entry = queue.address_queues.join(peer);
        let _permit = entry.semaphore.acquire(1).await;
        // From here on, other addresses wait for this task.
        let _awaited = reactor::boost_priority();
        let in_order = pin!(self.reserve_at_head(queue, frame, first, evict_stalled));
        select(in_order, pin!(self.bypass(frame, entry.network))).await.factor_first().0
    }

    /// Reserves the whole frame ahead of the waiting partial frames. Sleeps before each attempt so that those
    /// frames get a chance first.
    async fn bypass(self: &Rc<Self>, mut frame: FrameState, network: u64) -> FrameReservation {
        let (len, bypass_max) = (frame.remaining, self.total() / limits::FRAME_BYPASS_DIVISOR);
        if self.headroom.total() > 0 || len > bypass_max / 2 {
            return std::future::pending().await;
        }
        let mut held_back = None;
        loop {
            reactor::sleep(limits::FRAME_STALL_CHECK_INTERVAL).await;
            drop(held_back);
            let (mut bypassed, mut ledger) = (self.bypassed.borrow_mut(), self.ledger.borrow_mut());
            // A frame that needs nearly the whole pool would starve if others kept bypassing it.
            let needs_all =
                |key: &(u64, u64)| key.0 + ledger.partial.get(key).unwrap_or(&0) + bypass_max > ledger.total;
            let may_bypass = !self.grow_waiters.borrow().keys().next().is_some_and(needs_all);
            let has_capacity =
                !bypassed.contains_key(&network) && bypassed.values().sum::<u64>() + len <= bypass_max;
            if may_bypass && has_capacity && ledger.try_grant(&mut frame, len) {
                bypassed.insert(network, len);
                return FrameReservation {
                    pool: self.clone(),
                    frame,
                    headroom_grant: None,
                    bypass_network: Some(network),
                };
            }
            held_back = (may_bypass && has_capacity).then(|| DemandGuard::new(&self.bypass_demand, len));
        }
    }

    /// Grants `bytes` to `frame`, but leaves the memory that is held back for bypassing frames, as long as
    /// complete frames will release enough for both.
    fn try_grant(&self, frame: &mut FrameState, bytes: u64) -> bool {
        let mut ledger = self.ledger.borrow_mut();
        let both = bytes + self.bypass_demand.get().min(ledger.total / limits::FRAME_BYPASS_DIVISOR);
        (both <= ledger.free || both > ledger.total - ledger.partial_held) && ledger.try_grant(frame, bytes)
    }

    async fn reserve_at_head(
        self: &Rc<Self>,
        queue: &StartQueue,
        frame: FrameState,
        first: u64,
        evict_stalled: impl Fn(),
    ) -> FrameReservation {
        let _first = queue.head.acquire(1).await;
        loop {
            if let Some(reservation) = self.try_grant_first(frame, first) {
                return reservation;
            }
            evict_stalled();
            // Retry on a timer too, so that stalled frames are evicted even if nothing changes.
            let _ = reactor::timeout(limits::FRAME_STALL_CHECK_INTERVAL, queue.changed.notified()).await;
        }
    }

    fn try_grant_first(self: &Rc<Self>, mut frame: FrameState, first: u64) -> Option<FrameReservation> {
        let granted = self.grow_waiters.borrow().is_empty() && self.try_grant(&mut frame, first);
        granted.then(|| self.new_reservation(frame, None))
    }

    fn new_frame(&self, len: u64) -> FrameState {
        FrameState { id: self.next_id.replace(self.next_id.get() + 1), remaining: len, held: 0 }
    }

    fn new_reservation(
        self: &Rc<Self>,
        frame: FrameState,
        headroom_grant: Option<HeadroomGrant>,
    ) -> FrameReservation {
        FrameReservation { pool: self.clone(), frame, headroom_grant, bypass_network: None }
    }

    /// Wakes the waiters that may be able to proceed. Among partial frames, only the one with the fewest
    /// remaining bytes is woken: if it cannot proceed, none can.
    fn wake_waiters(&self) {
        if let Some((_, first)) = self.grow_waiters.borrow().first_key_value() {
            return first.notify_one();
        }
        for queue in self.start_queues.iter().filter(|queue| queue.waiting.get() > 0) {
            queue.changed.notify_one();
        }
    }
}

/// The memory reserved for one frame. It is released on drop.
pub struct FrameReservation {
    pool: Rc<FramePool>,
    frame: FrameState,
    /// Additional memory that was granted from the pool's headroom.
    headroom_grant: Option<HeadroomGrant>,
    /// The address whose bypass allowance this frame uses, if it bypassed the queue.
    bypass_network: Option<u64>,
}

impl FrameReservation {
    /// Returns whether other frames are waiting for memory from this pool.
    pub fn is_contended(&self) -> bool {
        self.pool.demand.get() > 0
    }

    /// Returns the bytes reserved so far, which is how much of the frame may be received.
    pub fn held(&self) -> u64 {
        self.frame.held + self.headroom_grant.as_ref().map_or(0, HeadroomGrant::bytes)
    }

    /// Returns the bytes of the frame that are not reserved yet.
    pub fn remaining(&self) -> u64 {
        self.frame.remaining
    }

    /// Reserves `bytes` more. Returns `false` if that would require waiting.
    pub fn try_grow(&mut self, bytes: u64) -> bool {
        let granted = self.is_first() && self.pool.try_grant(&mut self.frame, bytes);
        if granted {
            self.pool.wake_waiters();
        }
        granted
    }

    fn key(&self) -> (u64, u64) {
        (self.frame.remaining, self.frame.id)
    }

    /// Returns whether no waiting partial frame has fewer remaining bytes than this one.
    fn is_first(&self) -> bool {
        self.pool.grow_waiters.borrow().first_key_value().is_none_or(|(first, _)| self.key() <= *first)
    }

    /// Waits until `bytes` more are reserved, or until the rest of the frame is granted from the headroom.
    /// Calls `evict_stalled` periodically while waiting.
    pub async fn grow(&mut self, bytes: u64, peer: SocketAddr, evict_stalled: impl Fn()) {
        let pool = self.pool.clone();
        let _demand = DemandGuard::new(&pool.demand, self.frame.remaining);
        let headroom_grant = pin!(pool.headroom.acquire(self.frame.id, self.frame.remaining, peer));
        let Either::Right((headroom_grant, _)) =
            select(pin!(self.grow_queued(bytes, evict_stalled)), headroom_grant).await
        else {
            return;
        };
        self.headroom_grant = Some(headroom_grant);
        pool.ledger.borrow_mut().remove_partial(self.frame);
        self.frame.remaining = 0;
        pool.wake_waiters();
    }

    async fn grow_queued(&mut self, bytes: u64, evict_stalled: impl Fn()) {
        let pool = self.pool.clone();
        let (changed, key) = (Rc::new(Notify::new()), self.key());
        pool.grow_waiters.borrow_mut().insert(key, changed.clone());
        let _waiter = GrowWaiter { pool: &pool, key };
        while !self.try_grow(bytes) {
            if self.is_first() {
                evict_stalled();
                let _ = reactor::timeout(limits::FRAME_STALL_CHECK_INTERVAL, changed.notified()).await;
            } else {
                changed.notified().await;
            }
        }
    }
}

impl Drop for FrameReservation {
    fn drop(&mut self) {
        self.pool.ledger.borrow_mut().release(self.frame);
        if let Some(network) = self.bypass_network {
            self.pool.bypassed.borrow_mut().remove(&network);
        }
        self.pool.wake_waiters();
    }
}

/// Removes a partial frame from the pool's waiters when dropped.
struct GrowWaiter<'a> {
    pool: &'a FramePool,
    key: (u64, u64),
}

impl Drop for GrowWaiter<'_> {
    fn drop(&mut self) {
        self.pool.grow_waiters.borrow_mut().remove(&self.key);
        self.pool.wake_waiters();
    }
}

/// Adds a waiter's remaining bytes to a demand counter until dropped.
struct DemandGuard<'a>(&'a Cell<u64>, u64);

impl<'a> DemandGuard<'a> {
    fn new(counter: &'a Cell<u64>, bytes: u64) -> Self {
        counter.set(counter.get() + bytes);
        DemandGuard(counter, bytes)
    }
}

impl Drop for DemandGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use reactor::Priority;

    use super::*;

    const TOTAL: u64 = 1_000;

    fn peer_at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 9))
    }

    /// Asserts that the partial frames can complete in order of remaining bytes, each releasing what it held.
    fn assert_no_deadlock(ledger: &Ledger) {
        let mut free = ledger.total - ledger.partial_held;
        for ((remaining, _), held) in &ledger.partial {
            assert!(*remaining <= free, "{ledger:?}");
            free += held;
        }
    }

    #[test]
    fn one_short_frame_per_address_bypasses_waiting_partial_frames() {
        let test = || async {
            let pool = FramePool::new(TOTAL, 0);
            let _slow = pool.try_reserve(450, 400).unwrap();
            let _next = pool.try_reserve(450, 400).unwrap();
            let mut last = pool.try_reserve(450, 100).unwrap();
            let mut growing = pin!(last.grow(100, peer_at(1), || {}));
            assert!(growing.as_mut().now_or_never().is_none() && pool.try_reserve(20, 5).is_none());
            let reserve = |host| {
                reactor::timeout(
                    4 * limits::FRAME_STALL_CHECK_INTERVAL,
                    pool.reserve(20, 5, peer_at(host), || {}),
                )
            };
            let first = reserve(2).await.unwrap();
            assert_eq!(first.remaining(), 0);
            assert!(reserve(2).await.is_err() && reserve(3).await.is_ok());
            drop(first);
            assert!(reserve(2).await.is_ok());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn released_memory_is_held_back_for_bypassing_frame() {
        let test = || async {
            let pool = FramePool::new(TOTAL, 0);
            let mut long = pool.try_reserve(450, 10).unwrap();
            let mut served: Vec<_> = std::iter::from_fn(|| pool.try_reserve(10, 10)).collect();
            let mut short = pin!(pool.reserve(20, 20, peer_at(2), || {}));
            assert!(reactor::timeout(2 * limits::FRAME_STALL_CHECK_INTERVAL, &mut short).await.is_err());
            assert_eq!(
                [(); 3].map(|()| served.pop().map(drop).is_some() && long.try_grow(10)),
                [false, false, true]
            );
            drop(short.await);
            assert!(long.try_grow(20));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn partial_frames_never_deadlock() {
        let mut rng = 1_u64;
        let mut roll = |sides: u64| {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (rng >> 33) % sides
        };
        let pool = FramePool::new(TOTAL, 0);
        let mut frames: Vec<FrameReservation> = Vec::new();
        let (mut completed, mut rejected) = (0, 0);
        for _ in 0..100_000 {
            if roll(4) == 0 {
                let len_max = [10, 100, TOTAL][roll(3) as usize];
                let len = 1 + roll(len_max);
                frames.extend(pool.try_reserve(len, len.min(1 + roll(20))));
            }
            if frames.is_empty() {
                continue;
            }
            let index = roll(frames.len() as u64) as usize;
            let remaining = frames[index].frame.remaining;
            if remaining == 0 {
                completed += 1;
                drop(frames.swap_remove(index));
            } else if !frames[index].try_grow(remaining.min(1 + roll(50))) {
                rejected += 1;
            }
            assert_no_deadlock(&pool.ledger.borrow());
        }
        assert!(completed > 1_000 && rejected > 1_000, "{completed} completed, {rejected} rejected");
        drop(frames);
        assert_eq!(*pool.ledger.borrow(), *FramePool::new(TOTAL, 0).ledger.borrow());
    }

    #[test]
    fn new_frames_are_queued_fairly_by_address() {
        let test = move || async move {
            let pool = FramePool::new(TOTAL, 0);
            let first = pool.try_reserve(TOTAL, 10);
            let served = Rc::new(RefCell::new(Vec::new()));
            let mut tasks = Vec::new();
            for (number, host) in (0..).zip([1, 1, 1, 2]) {
                // A client can choose the lower 64 bits of its IPv6 address, so they must not count.
                let peer = SocketAddr::from(([0x2001, 0xdb8, 0, host, 0, 0, 0, number], 9));
                let (pool, served) = (pool.clone(), served.clone());
                tasks.push(reactor::spawn(Priority::Latency, "client", async move {
                    let _reservation = pool.reserve(TOTAL, 10, peer, || {}).await;
                    served.borrow_mut().push(host);
                }));
            }
            reactor::yield_now().await;
            drop(first);
            for task in tasks {
                task.await;
            }
            assert_eq!(*served.borrow(), [1, 2, 1, 1]);
            assert!(pool.start_queues.iter().all(|queue| queue.address_queues.0.borrow().is_empty()));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn frame_with_fewest_remaining_bytes_grows_first_and_blocks_new_frames() {
        let test = move || async move {
            let pool = FramePool::new(TOTAL, 0);
            let order = Rc::new(RefCell::new(Vec::new()));
            let served = pool.try_reserve(500, 500);
            let mut tasks = Vec::new();
            for (name, remaining) in [("more", 150), ("less", 100)] {
                let mut reservation = pool.try_reserve(240 + remaining, 240).unwrap();
                let order = order.clone();
                tasks.push(reactor::spawn(Priority::Latency, name, async move {
                    reservation.grow(remaining, peer_at(1), || {}).await;
                    order.borrow_mut().push(name);
                }));
            }
            reactor::yield_now().await;
            assert!(pool.try_reserve(1, 1).is_none());
            drop(served);
            for task in tasks {
                task.await;
            }
            assert_eq!(*order.borrow(), ["less", "more"]);
            assert!(pool.try_reserve(1, 1).is_some());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn slow_sender_that_fills_pool_does_not_block_other_addresses() {
        let test = || async {
            let pool = FramePool::new(TOTAL, 200);
            let fill = |remaining: u64| pool.try_reserve(240 + remaining, 240).unwrap();
            let mut slow = [fill(100), fill(100), fill(100)];
            let other = pool.try_reserve(230, 200);
            let [first, others @ ..] = &mut slow;
            // The free memory is exactly what the first frame needs to complete, but its client is slow.
            assert!(first.try_grow(50) && pool.free() == 30);
            let mut others =
                others.each_mut().map(|reservation| Box::pin(reservation.grow(100, peer_at(1), || {})));
            assert!(
                others[0].as_mut().now_or_never().is_some(),
                "the headroom must cover the rest of the frame"
            );
            assert!(
                others[1].as_mut().now_or_never().is_none(),
                "only one frame per address may use the headroom"
            );
            let reserve = |host| pool.reserve(60, 10, peer_at(host), || {}).now_or_never();
            assert!(reserve(1).is_none());
            let reserved = reserve(2).unwrap();
            assert_eq!((reserved.held(), reserved.remaining()), (60, 0), "the whole frame must be reserved");
            assert!(reserve(2).is_none());
            assert_eq!(pool.usage(), (970 + 160, TOTAL + 200));
            drop(others);
            drop((slow, other, reserved));
            assert_eq!(*pool.ledger.borrow(), *FramePool::new(TOTAL, 0).ledger.borrow());
            assert_eq!(pool.usage(), (0, TOTAL + 200));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn pool_sized_frame_blocks_only_other_pool_sized_frames() {
        let pool = FramePool::new(TOTAL, 0);
        let silent = pool.try_reserve(TOTAL, 10).unwrap();
        assert!(pool.try_reserve(TOTAL, 10).is_none(), "the two frames would deadlock");
        let mut others: Vec<FrameReservation> =
            std::iter::from_fn(|| pool.try_reserve(400, 10)).take(20).collect();
        assert_eq!(others.len(), 20);
        assert!(others[0].try_grow(390), "a smaller frame must be able to complete");
        drop((silent, others));
        assert!(pool.try_reserve(TOTAL, 10).is_some());
    }
}
