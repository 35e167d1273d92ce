//! A notification primitive for tasks on one reactor.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::waiters::{WaiterId, Waiters};

/// Wakes tasks that are waiting for an event.
#[derive(Default)]
pub struct Notify {
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// The value of a waiter is `true` if `notify_one` picked it. That notification must be preserved if the
    /// waiter is dropped.
    waiters: Waiters<bool>,
    permit: bool,
}

impl Notify {
    /// Creates a `Notify` with no waiters and no stored permit.
    pub fn new() -> Self {
        Self::default()
    }

    /// Waits for [`notify_all`](Self::notify_all) or [`notify_one`](Self::notify_one).
    ///
    /// The wait starts on the first poll. A condition checked right before `notified().await` cannot change
    /// in between, because no other task can run there.
    pub fn notified(&self) -> Notified<'_> {
        Notified { notify: self, waiter: None }
    }

    /// Wakes all current waiters.
    pub fn notify_all(&self) {
        // A waker only schedules its task, so no waiter is added meanwhile.
        while self.notify_one_waiting() {}
    }

    /// Wakes the oldest waiter. If there is none, stores a permit so that the next wait completes
    /// immediately.
    pub fn notify_one(&self) {
        let waker = {
            let mut state = self.state.borrow_mut();
            match state.waiters.first_value() {
                Some(keeps_permit) => *keeps_permit = true,
                None => state.permit = true,
            }
            state.waiters.notify_first()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes the oldest waiter without storing a permit. Returns `true` if there was a waiter.
    pub fn notify_one_waiting(&self) -> bool {
        let (waker, had_waiter) = {
            let mut state = self.state.borrow_mut();
            let had_waiter = !state.waiters.is_empty();
            (state.waiters.notify_first(), had_waiter)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        had_waiter
    }
}

/// The future returned by [`Notify::notified`].
#[must_use = "futures do nothing unless awaited"]
pub struct Notified<'a> {
    notify: &'a Notify,
    waiter: Option<WaiterId>,
}

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.notify.state.borrow_mut();
        match self.waiter {
            None if state.permit => state.permit = false,
            None => {
                let id = state.waiters.push(false, context.waker().clone());
                drop(state);
                self.waiter = Some(id);
                return Poll::Pending;
            }
            Some(id) if state.waiters.is_notified(id) => {
                state.waiters.remove(id);
                drop(state);
                self.waiter = None;
            }
            Some(id) => {
                state.waiters.set_waker(id, context.waker());
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.waiter {
            let (notified, keeps_permit) = self.notify.state.borrow_mut().waiters.remove(id);
            match (notified, keeps_permit) {
                (true, true) => self.notify.notify_one(),
                (true, false) => _ = self.notify.notify_one_waiting(),
                (false, _) => {}
            }
        }
    }
}
