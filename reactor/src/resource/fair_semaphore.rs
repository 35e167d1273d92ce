//! A semaphore that grants permits in [`FairQueue`] order.
//!
//! It limits either concurrency (a few permits) or memory (one permit per byte). A client is charged for the
//! time it held its permits, weighted by their fraction of the total.
//!
//! The holder of a concurrency permit blocks other tasks, so it is marked as [`PriorityBoost`] and is not scheduled
//! behind its own client's other tasks. This does not apply to memory permits, since every request may hold
//! some.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use super::client_usage::ClientKey;
use super::fair_queue::{FairQueue, HoldClass, QueueTicket};
use crate::sync::Notify;
use crate::{Instant, PriorityBoost};

/// A counting semaphore that shares its permits fairly between clients.
pub struct FairSemaphore {
    queue: RefCell<FairQueue<Rc<Waiter>>>,
    total: usize,
    available: Cell<usize>,
    /// The number of live waiters. Canceled waiters may still be in the queue, but are not counted.
    waiting: Cell<usize>,
}

/// A pending or completed acquisition.
struct Waiter {
    count: usize,
    /// Set when the permits are granted, and cleared when the waiter takes them.
    granted: Cell<Option<QueueTicket>>,
    wake: Notify,
    state: Cell<WaiterState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WaiterState {
    Queued,
    /// The waiter has been dequeued.
    Dequeued,
    Canceled,
}

/// One or more permits of a [`FairSemaphore`], released when dropped.
#[must_use = "dropping the permit releases it"]
pub struct FairPermit {
    semaphore: Rc<FairSemaphore>,
    ticket: QueueTicket,
    count: usize,
    since: Instant,
    /// Marks the holding task as one that others are waiting on.
    _awaited: Option<PriorityBoost>,
}

impl FairSemaphore {
    /// Creates a semaphore with `count` permits, which may stand for tasks or for bytes.
    pub fn new(count: usize) -> Rc<FairSemaphore> {
        Rc::new(FairSemaphore {
            queue: RefCell::default(),
            total: count,
            available: Cell::new(count),
            waiting: Cell::new(0),
        })
    }

    /// Returns the total number of permits.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the number of permits that are not held.
    pub fn available(&self) -> usize {
        self.available.get()
    }

    /// Acquires one permit if one is available and there are no waiters.
    pub fn try_acquire(self: &Rc<Self>, client: ClientKey) -> Option<FairPermit> {
        self.try_acquire_inner(client, 1, Some(crate::boost_priority()))
    }

    /// Waits for one permit.
    pub async fn acquire(self: &Rc<Self>, client: ClientKey) -> FairPermit {
        self.acquire_for(client, Duration::ZERO).await
    }

    /// Waits for one permit that will be held for about `expected`. Short requests do not queue behind all
    /// long requests from the same address.
    pub async fn acquire_for(self: &Rc<Self>, client: ClientKey, expected: Duration) -> FairPermit {
        self.acquire_holding(client, expected, HoldClass::default()).await
    }

    /// Like [`Self::acquire_for`], for a caller that holds other shared resources while it waits.
    pub async fn acquire_holding(
        self: &Rc<Self>,
        client: ClientKey,
        expected: Duration,
        hold: HoldClass,
    ) -> FairPermit {
        self.wait(client, 1, expected, hold, Some(crate::boost_priority())).await
    }

    /// Waits for one permit after having held permits for `held_so_far` in total, which serves as a lower
    /// bound on the expected time.
    pub async fn reacquire(self: &Rc<Self>, client: ClientKey, held_so_far: Duration) -> FairPermit {
        self.acquire_for(client, held_so_far).await
    }

    /// Acquires `count` permits, capped at the total, if they are available and there are no waiters.
    pub fn try_acquire_many(self: &Rc<Self>, client: ClientKey, count: usize) -> Option<FairPermit> {
        self.try_acquire_inner(client, count.min(self.total), None)
    }

    fn try_acquire_inner(
        self: &Rc<Self>,
        client: ClientKey,
        count: usize,
        awaited: Option<PriorityBoost>,
    ) -> Option<FairPermit> {
        if self.available.get() < count || self.waiting.get() > 0 {
            return None;
        }
        let ticket = self.queue.borrow_mut().bypass(client);
        self.available.set(self.available.get() - count);
        Some(self.new_permit(ticket, count, awaited))
    }

    /// Waits for `count` permits, capped at the total. Smaller requests do not overtake the head of the
    /// queue.
    pub async fn acquire_many(self: &Rc<Self>, client: ClientKey, count: usize) -> FairPermit {
        self.acquire_many_holding(client, count, HoldClass::default()).await
    }

    /// Like [`Self::acquire_many`], for a caller that holds other shared resources while it waits.
    pub async fn acquire_many_holding(
        self: &Rc<Self>,
        client: ClientKey,
        count: usize,
        hold: HoldClass,
    ) -> FairPermit {
        self.wait(client, count.min(self.total), Duration::ZERO, hold, None).await
    }

    /// Like [`Self::acquire_many`], but marks the task as [`PriorityBoost`]. Use this if requests are so large that
    /// there can be only a few holders.
    pub async fn acquire_many_awaited(self: &Rc<Self>, client: ClientKey, count: usize) -> FairPermit {
        self.wait(
            client,
            count.min(self.total),
            Duration::ZERO,
            HoldClass::default(),
            Some(crate::boost_priority()),
        )
        .await
    }

    async fn wait(
        self: &Rc<Self>,
        client: ClientKey,
        count: usize,
        expected: Duration,
        hold: HoldClass,
        awaited: Option<PriorityBoost>,
    ) -> FairPermit {
        let (granted, wake, state) = (Cell::new(None), Notify::new(), Cell::new(WaiterState::Queued));
        let waiter = Rc::new(Waiter { count, granted, wake, state });
        self.queue.borrow_mut().push_holding(client, expected.as_micros() as u64, hold, Rc::clone(&waiter));
        self.waiting.set(self.waiting.get() + 1);
        let guard = WaitGuard { semaphore: self, waiter };
        self.grant_waiters();
        loop {
            if let Some(ticket) = guard.waiter.granted.take() {
                return self.new_permit(ticket, count, awaited);
            }
            guard.waiter.wake.notified().await;
        }
    }

    fn new_permit(
        self: &Rc<Self>,
        ticket: QueueTicket,
        count: usize,
        awaited: Option<PriorityBoost>,
    ) -> FairPermit {
        FairPermit { semaphore: Rc::clone(self), ticket, count, since: crate::now(), _awaited: awaited }
    }

    fn grant_waiters(&self) {
        while let Some((ticket, next)) = self.next_that_fits() {
            if next.state.replace(WaiterState::Dequeued) == WaiterState::Queued {
                self.waiting.set(self.waiting.get() - 1);
                self.available.set(self.available.get() - next.count);
                next.granted.set(Some(ticket));
                next.wake.notify_all();
            }
        }
    }

    /// Dequeues the head of the queue if its permits are available or it was canceled.
    fn next_that_fits(&self) -> Option<(QueueTicket, Rc<Waiter>)> {
        let mut queue = self.queue.borrow_mut();
        let next = queue.peek()?;
        let fits = next.state.get() == WaiterState::Canceled || next.count <= self.available.get();
        if fits { queue.pop() } else { None }
    }

    fn release(&self, count: usize) {
        self.available.set(self.available.get() + count);
        self.grant_waiters();
    }
}

impl FairPermit {
    /// Returns whether the permit has been held for at least `time_slice` and other tasks are waiting.
    pub fn should_release(&self, time_slice: Duration) -> bool {
        self.semaphore.waiting.get() > 0 && self.held_for() >= time_slice
    }

    /// Returns how long the permit has been held.
    pub fn held_for(&self) -> Duration {
        self.since.elapsed()
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let took_us = self.held_for().as_micros() * self.count as u128 / self.semaphore.total.max(1) as u128;
        // Charge at least 1. Otherwise, a client with many very short requests would always be first.
        self.semaphore.queue.borrow_mut().charge(&mut self.ticket, took_us.max(1) as u64);
        self.semaphore.release(self.count);
    }
}

/// Cancels a pending acquisition when dropped.
struct WaitGuard<'a> {
    semaphore: &'a FairSemaphore,
    waiter: Rc<Waiter>,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if self.waiter.state.replace(WaiterState::Canceled) == WaiterState::Queued {
            self.semaphore.waiting.set(self.semaphore.waiting.get() - 1);
            // This waiter may have been blocking smaller requests.
            self.semaphore.grant_waiters();
        }
        if self.waiter.granted.take().is_some() {
            self.semaphore.release(self.waiter.count);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use crate::Priority;
    use futures_util::FutureExt as _;

    use super::*;

    fn client(number: u64) -> ClientKey {
        ClientKey::new([number, number, 1])
    }

    #[test]
    fn clients_alternate_regardless_of_queue_depth() {
        let semaphore = FairSemaphore::new(2);
        let held = [semaphore.try_acquire(client(1)).unwrap(), semaphore.try_acquire(client(1)).unwrap()];
        assert!(semaphore.try_acquire(client(2)).is_none());
        let mut many: Vec<_> = (0..5).map(|_| Box::pin(semaphore.acquire(client(1)))).collect();
        assert!(many.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        let mut other = pin!(semaphore.acquire(client(2)));
        assert!(other.as_mut().now_or_never().is_none());
        let [first, second] = held;
        assert!(first.should_release(Duration::ZERO));
        drop(first);
        assert!(many.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        assert!(
            other.now_or_never().is_some(),
            "client 2 must be served before the five waiters of client 1"
        );
        drop(second);
        assert_eq!(many.iter_mut().filter_map(|waiter| waiter.as_mut().now_or_never()).count(), 5);
        assert!(
            !semaphore.try_acquire(client(3)).unwrap().should_release(Duration::ZERO),
            "there are no waiters"
        );
    }

    /// A task that always uses its whole time slice, and counts how often it is polled.
    async fn always_busy(polls: Rc<Cell<usize>>) {
        loop {
            polls.set(polls.get() + 1);
            while !crate::should_yield() {}
            crate::yield_now().await;
        }
    }

    #[test]
    fn permit_holder_is_not_delayed_by_its_clients_other_tasks() {
        const BUSY: usize = 100;
        const STEPS: usize = 5;
        let run = || async {
            let (semaphore, polls) = (FairSemaphore::new(1), Rc::new(Cell::new(0)));
            let [busy, other] = [1, 2].map(|address| crate::SchedulingGroup::for_client(address, 1));
            let held = semaphore.try_acquire(ClientKey::UNKNOWN);
            for _ in 0..BUSY {
                let task = always_busy(Rc::clone(&polls));
                crate::spawn_in_group(busy, Priority::Latency, "busy", task).detach();
            }
            let shared = Rc::clone(&semaphore);
            let holder = async move {
                let _permit = shared.acquire(ClientKey::UNKNOWN).await;
                for _ in 0..STEPS {
                    crate::yield_now().await;
                }
            };
            crate::spawn_in_group(busy, Priority::Latency, "holder", holder).detach();
            while semaphore.waiting.get() == 0 {
                crate::yield_now().await;
            }
            let before = polls.get();
            let waiter = async move { drop(semaphore.acquire(ClientKey::UNKNOWN).await) };
            let waiter = crate::spawn_in_group(other, Priority::Latency, "waiter", waiter);
            drop(held);
            waiter.await;
            polls.get() - before
        };
        let polls = crate::Builder::new("test").run(run).unwrap();
        assert!(polls < BUSY, "{polls} for {STEPS} steps");
    }

    #[test]
    fn canceled_waiter_does_not_block_others() {
        let semaphore = FairSemaphore::new(1);
        let first = semaphore.try_acquire(client(1)).unwrap();
        let mut granted = Box::pin(semaphore.acquire(client(2)));
        let mut canceled = Box::pin(semaphore.acquire(client(3)));
        let mut last = pin!(semaphore.acquire(client(4)));
        assert!(
            granted.as_mut().now_or_never().is_none()
                && canceled.as_mut().now_or_never().is_none()
                && last.as_mut().now_or_never().is_none()
        );
        drop(canceled);
        assert!(first.should_release(Duration::ZERO));
        drop(first);
        drop(granted);
        let last = last.now_or_never().unwrap();
        assert!(semaphore.acquire(client(5)).now_or_never().is_none());
        assert!(!last.should_release(Duration::ZERO), "the only waiter was canceled");
    }

    #[test]
    fn large_request_is_not_overtaken() {
        let semaphore = FairSemaphore::new(100);
        let held = semaphore.try_acquire_many(client(1), 60);
        let mut large = Box::pin(semaphore.acquire_many(client(2), 1_000));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(
            semaphore.try_acquire_many(client(3), 1).is_none(),
            "a small request must not overtake the queue"
        );
        let mut small = Box::pin(semaphore.acquire_many(client(3), 1));
        assert!(small.as_mut().now_or_never().is_none());
        drop(held);
        let all = large.now_or_never().unwrap();
        assert!(semaphore.available() == 0 && small.as_mut().now_or_never().is_none());
        drop(all);
        assert!(small.now_or_never().is_some());
    }

    #[test]
    fn shortest_request_of_a_client_goes_first() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.try_acquire(client(1));
        let mut long = Box::pin(semaphore.reacquire(client(2), Duration::from_secs(1)));
        let mut short = pin!(semaphore.reacquire(client(2), Duration::from_millis(1)));
        assert!(long.as_mut().now_or_never().is_none() && short.as_mut().now_or_never().is_none());
        drop(held);
        assert!(long.as_mut().now_or_never().is_none() && short.now_or_never().is_some());
    }

    #[test]
    fn canceling_the_head_unblocks_smaller_requests() {
        let semaphore = FairSemaphore::new(100);
        let _held = semaphore.try_acquire_many(client(1), 60);
        let (mut large, mut small) =
            (Box::pin(semaphore.acquire_many(client(2), 50)), pin!(semaphore.acquire_many(client(3), 1)));
        assert!(large.as_mut().now_or_never().is_none() && small.as_mut().now_or_never().is_none());
        drop(large);
        assert!(small.now_or_never().is_some());
    }
}
