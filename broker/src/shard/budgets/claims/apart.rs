//! Memory for frames that would have to wait: one frame of each address at a time is lent all that it lacks. It needs nothing more, so
//! it ends.
//!
//! Of an address the frame that came last is next. The rest of the memory serves them in the order in which they came, so none waits
//! for ever; and one who comes behind hundreds that stand still, each of which takes a second to be found out, waits for one of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use reactor::sync::{Notify, Permit, Semaphore};

use crate::limits;
use crate::shard::budgets::network::network;

/// See the module.
pub(super) struct Apart {
    total: u64,
    free: Semaphore,
    /// By [`network`], as long as somebody stands in it.
    lines: RefCell<BTreeMap<u64, Line>>,
}

/// The frames of one address, by their numbers.
struct Line {
    /// Whose turn it is.
    served: u64,
    waiting: BTreeMap<u64, Rc<Notify>>,
}

/// A place in a line, left when dropped.
struct Place {
    apart: Rc<Apart>,
    network: u64,
    frame: u64,
}

/// What a frame was lent, until it is dropped.
pub(super) struct Whole {
    lent: Permit,
    _place: Place,
}

impl Apart {
    pub(super) fn new(total: u64) -> Rc<Apart> {
        Rc::new(Apart { total, free: Semaphore::new(total), lines: RefCell::default() })
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn free(&self) -> u64 {
        self.free.available()
    }

    /// Waits for all that the frame of this number lacks: for ever if that is more than there is, or as much as only ends of the largest
    /// lack. They would leave nothing to others.
    pub(super) async fn lend(self: &Rc<Self>, frame: u64, bytes: u64, peer: SocketAddr) -> Whole {
        if bytes > self.total.min(limits::FRAME_LARGE_BYTES as u64) {
            std::future::pending::<()>().await;
        }
        let place = Place { apart: self.clone(), network: network(peer.ip()), frame };
        if let Some(called) = place.enter() {
            called.notified().await;
        }
        Whole { lent: self.free.acquire(bytes).await, _place: place }
    }
}

impl Whole {
    pub(super) fn bytes(&self) -> u64 {
        self.lent.count()
    }
}

impl Place {
    /// What tells it that it is its turn, unless it is now.
    fn enter(&self) -> Option<Rc<Notify>> {
        let mut lines = self.apart.lines.borrow_mut();
        let line = lines.entry(self.network).or_insert(Line { served: self.frame, waiting: BTreeMap::new() });
        (line.served != self.frame).then(|| line.waiting.entry(self.frame).or_default().clone())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut lines = self.apart.lines.borrow_mut();
        let Some(line) = lines.get_mut(&self.network) else { unreachable!("it stands in its line") };
        if line.served != self.frame {
            line.waiting.remove(&self.frame);
        } else if let Some((next, called)) = line.waiting.pop_last() {
            line.served = next;
            called.notify_one();
        } else {
            lines.remove(&self.network);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn of_one_address_the_frame_that_came_last_is_next() {
        let apart = Apart::new(100);
        let lend = |frame| Box::pin(apart.lend(frame, 10, SocketAddr::from(([10, 0, 0, 1], 9))));
        let first = lend(0).now_or_never().unwrap();
        let mut waiting = [1, 4, 3, 2].map(lend);
        assert!(waiting.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        let [mut oldest, newest, next, mut older] = waiting;
        // The newest leaves when it has just been called.
        drop((first, newest));
        assert!(oldest.as_mut().now_or_never().is_none() && older.as_mut().now_or_never().is_none());
        let next = next.now_or_never().unwrap();
        assert_eq!(apart.free(), 90);
        drop((oldest, next, older));
        assert!(apart.free() == 100 && apart.lines.borrow().is_empty());
    }
}
