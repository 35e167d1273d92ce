//! Bounds the memory of large responses that are built but neither sent nor counted as unread yet.
//!
//! A task that waits for this budget holds the large-response permit and so blocks others. It must therefore
//! never depend on another client's network. As soon as a task waits, responses that their clients do not
//! read immediately are moved to the unread account, which frees their budget.

use std::cell::Cell;

use reactor::sync::{Notify, Permit, Semaphore};

use crate::limits::RESPONSE_BUDGET_BYTES;

/// The memory budget for large responses that are waiting to be sent.
pub struct ResponseBudget {
    capacity: Semaphore,
    waiting: Cell<usize>,
    on_contention: Notify,
}

impl Default for ResponseBudget {
    fn default() -> ResponseBudget {
        let capacity = Semaphore::new(RESPONSE_BUDGET_BYTES);
        ResponseBudget { capacity, waiting: Cell::new(0), on_contention: Notify::new() }
    }
}

impl ResponseBudget {
    /// Waits until a response of `bytes` bytes fits. A response that exceeds the budget reserves all of it.
    pub async fn reserve(&self, bytes: usize) -> Permit {
        let bytes = (bytes as u64).min(RESPONSE_BUDGET_BYTES);
        if let Some(permit) = self.capacity.try_acquire(bytes) {
            return permit;
        }
        self.waiting.set(self.waiting.get() + 1);
        let _waiter = WaiterGuard(self);
        self.on_contention.notify_all();
        self.capacity.acquire(bytes).await
    }

    /// Completes when some task is waiting for the budget.
    pub async fn contended(&self) {
        let _awaited = reactor::boost_priority();
        while self.waiting.get() == 0 {
            self.on_contention.notified().await;
        }
    }
}

/// Counts one waiter until dropped.
struct WaiterGuard<'a>(&'a ResponseBudget);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.set(self.0.waiting.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn holder_is_notified_of_waiters() {
        let budget = ResponseBudget::default();
        let first = budget.reserve(usize::MAX).now_or_never().unwrap();
        let mut contended = pin!(budget.contended());
        assert!(contended.as_mut().now_or_never().is_none());
        let mut second = Box::pin(budget.reserve(1));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(contended.now_or_never().is_some() && budget.contended().now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert!(budget.contended().now_or_never().is_none(), "no waiter is left");
    }
}
