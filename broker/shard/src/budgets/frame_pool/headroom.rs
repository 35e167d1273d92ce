//! Spare memory for frames that would otherwise have to wait. One frame per client address at a time is
//! granted all of its remaining bytes, so it can always complete.
//!
//! Within an address, the newest frame is served first. The main pool serves frames in arrival order, so
//! older frames do not starve. A new frame that arrives behind hundreds of stalled frames, each of which
//! takes a second to evict, only has to wait for one of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use reactor::sync::{Notify, Permit, Semaphore};

use crate::budgets::network::network;
use crate::limits;

/// The spare memory of one frame pool.
pub(super) struct Headroom {
    total: u64,
    free: Semaphore,
    /// One queue per client address, keyed by [`network`]. A queue exists only while it has members.
    queues: RefCell<BTreeMap<u64, AddressQueue>>,
}

/// The frames of one address that use or wait for the headroom, by frame ID.
struct AddressQueue {
    /// The ID of the frame that is currently being served.
    served: u64,
    waiting: BTreeMap<u64, Rc<Notify>>,
}

/// Membership in an [`AddressQueue`], which ends on drop.
struct QueueEntry {
    headroom: Rc<Headroom>,
    network: u64,
    frame: u64,
}

/// Headroom memory that was granted to one frame. It is released on drop.
pub(super) struct HeadroomGrant {
    permit: Permit,
    _entry: QueueEntry,
}

impl Headroom {
    pub(super) fn new(total: u64) -> Rc<Headroom> {
        Rc::new(Headroom { total, free: Semaphore::new(total), queues: RefCell::default() })
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn free(&self) -> u64 {
        self.free.available()
    }

    /// Waits until `bytes`, the remainder of the frame with ID `frame`, can be granted. Never completes if
    /// `bytes` exceeds the headroom or `FRAME_LARGE_BYTES`: the remainder of a very large frame would leave
    /// nothing for others.
    pub(super) async fn acquire(self: &Rc<Self>, frame: u64, bytes: u64, peer: SocketAddr) -> HeadroomGrant {
        if bytes > self.total.min(limits::FRAME_LARGE_BYTES as u64) {
            std::future::pending::<()>().await;
        }
        let entry = QueueEntry { headroom: self.clone(), network: network(peer.ip()), frame };
        if let Some(wake) = entry.enter() {
            wake.notified().await;
        }
        HeadroomGrant { permit: self.free.acquire(bytes).await, _entry: entry }
    }
}

impl HeadroomGrant {
    pub(super) fn bytes(&self) -> u64 {
        self.permit.count()
    }
}

impl QueueEntry {
    /// Joins the address's queue. Returns the notifier to wait on, or `None` if the frame is already at the
    /// head.
    fn enter(&self) -> Option<Rc<Notify>> {
        let mut queues = self.headroom.queues.borrow_mut();
        let queue = queues
            .entry(self.network)
            .or_insert(AddressQueue { served: self.frame, waiting: BTreeMap::new() });
        (queue.served != self.frame).then(|| queue.waiting.entry(self.frame).or_default().clone())
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut queues = self.headroom.queues.borrow_mut();
        let Some(queue) = queues.get_mut(&self.network) else {
            unreachable!("the queue exists while it has an entry")
        };
        if queue.served != self.frame {
            queue.waiting.remove(&self.frame);
        } else if let Some((next, wake)) = queue.waiting.pop_last() {
            queue.served = next;
            wake.notify_one();
        } else {
            queues.remove(&self.network);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn newest_frame_of_an_address_is_served_first() {
        let headroom = Headroom::new(100);
        let acquire = |frame| Box::pin(headroom.acquire(frame, 10, SocketAddr::from(([10, 0, 0, 1], 9))));
        let first = acquire(0).now_or_never().unwrap();
        let mut waiting = [1, 4, 3, 2].map(acquire);
        assert!(waiting.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        let [mut oldest, newest, next, mut older] = waiting;
        // The newest frame is canceled just after it has been woken.
        drop((first, newest));
        assert!(oldest.as_mut().now_or_never().is_none() && older.as_mut().now_or_never().is_none());
        let next = next.now_or_never().unwrap();
        assert_eq!(headroom.free(), 90);
        drop((oldest, next, older));
        assert!(headroom.free() == 100 && headroom.queues.borrow().is_empty());
    }
}
