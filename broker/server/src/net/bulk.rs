//! Limits the number of large socket sends and receives that a shard starts per event loop iteration.
//!
//! The kernel copies data on the calling thread when the socket is ready. Without a limit, many bulk clients
//! would stretch one iteration to the sum of all their copies, and clients with small requests would wait
//! that long.
//!
//! Clients are queued fairly by bytes transferred, regardless of how many connections they have
//! ([`FairQueue`]). A slot is valid for one iteration only, and every iteration starts with a full set. A
//! client therefore cannot hold on to a slot by leaving its socket unready, or by being so busy that its task
//! is not polled for a long time.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use broker_security::transport::Transport;
use broker_shard::budgets::requests::ConnectionBudget;
use bytes::Bytes;
use reactor::metrics::Gauge;
use reactor::resource::ClientKey;
use reactor::resource::FairQueue;
use reactor::sync::{Sender, oneshot};
use reactor::{PoolBuffer, Priority};

use crate::limits;

/// Limits large transfers in one direction (send or receive) on a shard.
#[derive(Default)]
pub struct BulkLimiter {
    /// The event loop iteration that `started` refers to.
    iteration: Cell<u64>,
    /// The number of transfers started in the current iteration. `started_prev` counts those of the previous
    /// one.
    started: Cell<usize>,
    started_prev: Cell<usize>,
    /// Tasks that are waiting for a slot in a later iteration.
    queue: RefCell<FairQueue<Waiter>>,
    /// The number of large receives in flight, which the kernel completes as soon as their clients send data.
    in_flight: Gauge,
}

struct Waiter {
    bytes: usize,
    wake: Sender<()>,
}

impl BulkLimiter {
    /// Returns the size of the next chunk of a large transfer. Chunks are smaller under contention, so that
    /// transfers interleave.
    pub(super) fn chunk_bytes(&self) -> usize {
        // One transfer in the previous iteration may have been the caller's own.
        let is_uncontended = self.started_this_iteration() == 0
            && self.started_prev.get() <= 1
            && self.queue.borrow().is_empty();
        if is_uncontended { limits::SEND_CHUNK_BYTES_UNCONTENDED } else { limits::SEND_CHUNK_BYTES }
    }

    /// Waits until the current task's client may start a transfer of up to `bytes` bytes. The caller should
    /// start it immediately afterwards.
    pub(super) async fn acquire(self: &Rc<Self>, bytes: usize) {
        if bytes < limits::BULK_BYTES || self.try_acquire() {
            return;
        }
        let (wake, woken) = oneshot();
        let is_first = self.queue.borrow().is_empty();
        self.queue.borrow_mut().push(ClientKey::current(), 0, Waiter { bytes, wake });
        if is_first {
            // Run in the broker's own scheduling group. In a busy client's group, the task would delay the
            // slots of other clients.
            let grant = self.clone().grant_slots();
            reactor::spawn_in_group(reactor::SchedulingGroup::SYSTEM, Priority::Latency, "bulk-slots", grant)
                .detach();
        }
        // An error means that the shard is shutting down.
        let _ = woken.await;
    }

    fn try_acquire(&self) -> bool {
        let started = self.started_this_iteration();
        let has_slot = started < limits::BULK_STARTS_PER_ITERATION && self.queue.borrow().is_empty();
        if has_slot {
            self.started.set(started + 1);
        }
        has_slot
    }

    /// Returns the number of transfers started in the current iteration, resetting the counters if a new
    /// iteration has begun.
    fn started_this_iteration(&self) -> usize {
        let (current, last) = (reactor::loop_iteration(), self.iteration.get());
        if current != last {
            self.iteration.set(current);
            let started = self.started.replace(0);
            self.started_prev.set(if current == last + 1 { started } else { 0 });
        }
        self.started.get()
    }

    /// Grants each iteration's slots to waiters until the queue is empty.
    async fn grant_slots(self: Rc<Self>) {
        while !self.queue.borrow().is_empty() {
            reactor::yield_now().await;
            while self.started_this_iteration() < limits::BULK_STARTS_PER_ITERATION && self.wake_next() {}
        }
    }

    /// Wakes the next waiter. Returns `false` if the queue is empty.
    fn wake_next(&self) -> bool {
        let mut queue = self.queue.borrow_mut();
        let Some((mut position, Waiter { bytes, wake })) = queue.pop() else { return false };
        // A canceled waiter does not consume a slot.
        if wake.send(()).is_ok() {
            queue.charge(&mut position, bytes as u64);
            self.started.set(self.started.get() + 1);
        }
        true
    }

    /// Appends received data to `buffer` until `bytes` bytes have arrived or the client closes its side.
    /// Returns the number of bytes received.
    pub(super) async fn receive(
        self: &Rc<Self>,
        stream: &Transport,
        budget: &ConnectionBudget,
        buffer: PoolBuffer,
        bytes: usize,
    ) -> (io::Result<usize>, PoolBuffer) {
        if bytes >= limits::BULK_BYTES && self.in_flight.get() >= limits::BULK_RECEIVES_IN_FLIGHT_MAX.get() {
            return self.receive_when_readable(stream, budget, buffer, bytes).await;
        }
        let _in_flight = (bytes >= limits::BULK_BYTES).then(|| self.in_flight.enter());
        self.acquire(bytes).await;
        // Start the stall timer only now: time spent waiting for a slot is not the client's fault.
        budget.start_stall_timer();
        stream.recv_into(buffer, bytes).await
    }

    /// Like [`Self::receive`], but only reads data that has already arrived. The kernel completes all pending
    /// receives in the same iteration when data arrives, so their number must stay bounded.
    async fn receive_when_readable(
        self: &Rc<Self>,
        stream: &Transport,
        budget: &ConnectionBudget,
        mut buffer: PoolBuffer,
        bytes: usize,
    ) -> (io::Result<usize>, PoolBuffer) {
        let mut received = 0;
        budget.start_stall_timer();
        while received < bytes {
            if let Err(error) = stream.readable().await {
                return (Err(error), buffer);
            }
            let waited = budget.pause_stall_timer();
            self.acquire(bytes - received).await;
            budget.resume_stall_timer(waited);
            let (result, filled) = stream.recv_into(buffer, 1).await;
            buffer = filled;
            match result {
                Ok(0) => break,
                Ok(count) => received += count,
                Err(error) => return (Err(error), buffer),
            }
        }
        (Ok(received), buffer)
    }
}

/// Returns the cost of sending `parts`, in bytes. Each part adds a fixed overhead, because hundreds of tiny
/// parts take the kernel longer than their size suggests.
pub(super) fn send_cost(parts: &[Bytes]) -> usize {
    parts.iter().map(|part| part.len() + limits::SEND_PART_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use reactor::SchedulingGroup;

    use super::*;

    const BYTES: usize = limits::SEND_CHUNK_BYTES;

    #[test]
    fn slots_are_fair_regardless_of_connection_count() {
        let test = || async {
            let (limiter, served) = (Rc::new(BulkLimiter::default()), Rc::new(RefCell::new(Vec::new())));
            let connection = |share| {
                let (limiter, served) = (limiter.clone(), served.clone());
                reactor::spawn_in_group(share, Priority::Latency, "connection", async move {
                    limiter.acquire(BYTES).await;
                    served.borrow_mut().push((share, reactor::loop_iteration()));
                })
            };
            let [heavy, same_address, other_address] =
                [(1, 1), (1, 2), (2, 1)].map(|(address, name)| SchedulingGroup::for_client(address, name));
            let mut tasks: Vec<_> = (0..40).map(|_| connection(heavy)).collect();
            reactor::yield_now().await;
            tasks.extend([same_address, other_address].map(connection));
            for task in tasks {
                task.await;
            }
            let served = served.borrow();
            for light in [same_address, other_address] {
                let before = served.iter().position(|(share, _)| *share == light);
                assert!(before.is_some_and(|before| before < 10), "{served:?}");
            }
            let iterations = served[served.len() - 1].1 - served[0].1 + 1;
            assert!(
                iterations >= (served.len() / limits::BULK_STARTS_PER_ITERATION) as u64 - 1,
                "{served:?}"
            );
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn slot_expires_after_one_iteration() {
        let test = || async {
            let limiter = Rc::new(BulkLimiter::default());
            let uncontended_chunk = limiter.chunk_bytes();
            for _ in 0..limits::BULK_STARTS_PER_ITERATION {
                assert!(limiter.acquire(BYTES).now_or_never().is_some());
            }
            assert!(limiter.chunk_bytes() < uncontended_chunk);
            let mut third = Box::pin(limiter.acquire(BYTES));
            assert!(third.as_mut().now_or_never().is_none());
            assert!(
                limiter.acquire(limits::BULK_BYTES - 1).now_or_never().is_some(),
                "a small transfer needs no slot"
            );
            let iteration = reactor::loop_iteration();
            third.await;
            // Worst case, with one task per iteration: two iterations for the granting task and one for this
            // task.
            assert!(reactor::loop_iteration() <= iteration + 3);
            for _ in 0..2 {
                reactor::yield_now().await;
            }
            assert_eq!(limiter.chunk_bytes(), uncontended_chunk);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
