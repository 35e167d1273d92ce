//! A fair counting semaphore for limiting resources such as bytes of memory.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::waiters::{WaiterId, Waiters};

/// A counting semaphore that serves waiters in FIFO order. Clones share the same permits.
#[derive(Clone)]
pub struct Semaphore {
    state: Rc<State>,
}

struct State {
    free: Cell<u64>,
    waiters: RefCell<Waiters<u64>>,
}

impl State {
    /// Grants free permits to waiters in order. A large request is not overtaken by smaller ones behind it.
    fn grant(&self) {
        loop {
            let waker = {
                let mut waiters = self.waiters.borrow_mut();
                match waiters.first_value() {
                    Some(&mut count) if count <= self.free.get() => {
                        self.free.set(self.free.get() - count);
                        waiters.notify_first()
                    }
                    _ => return,
                }
            };
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl Semaphore {
    /// Creates a semaphore with `permits` permits.
    pub fn new(permits: u64) -> Self {
        Self { state: Rc::new(State { free: Cell::new(permits), waiters: RefCell::default() }) }
    }

    /// Returns the number of free permits.
    pub fn available(&self) -> u64 {
        self.state.free.get()
    }

    /// Acquires `count` permits once they are free and all earlier waiters have been served. A request for
    /// more than the total never completes.
    pub fn acquire(&self, count: u64) -> Acquire {
        Acquire { state: self.state.clone(), count, waiter: None }
    }

    /// Acquires `count` permits without waiting. Returns `None` if too few are free or other tasks are
    /// waiting.
    pub fn try_acquire(&self, count: u64) -> Option<Permit> {
        if !self.state.waiters.borrow().is_empty() || self.state.free.get() < count {
            return None;
        }
        self.state.free.set(self.state.free.get() - count);
        Some(Permit { state: self.state.clone(), count })
    }
}

/// The future returned by [`Semaphore::acquire`].
#[must_use = "futures do nothing unless awaited"]
pub struct Acquire {
    state: Rc<State>,
    count: u64,
    waiter: Option<WaiterId>,
}

impl Future for Acquire {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Permit> {
        let this = &mut *self;
        let mut waiters = this.state.waiters.borrow_mut();
        match this.waiter {
            None if waiters.is_empty() && this.state.free.get() >= this.count => {
                this.state.free.set(this.state.free.get() - this.count);
            }
            None => {
                this.waiter = Some(waiters.push(this.count, context.waker().clone()));
                return Poll::Pending;
            }
            Some(id) if waiters.is_notified(id) => {
                waiters.remove(id);
                this.waiter = None;
            }
            Some(id) => {
                waiters.set_waker(id, context.waker());
                return Poll::Pending;
            }
        }
        Poll::Ready(Permit { state: this.state.clone(), count: this.count })
    }
}

impl Drop for Acquire {
    fn drop(&mut self) {
        if let Some(id) = self.waiter {
            let (granted, _) = self.state.waiters.borrow_mut().remove(id);
            if granted {
                self.state.free.set(self.state.free.get() + self.count);
            }
            // Grant in either case, because this waiter may have blocked smaller requests behind it.
            self.state.grant();
        }
    }
}

/// Permits acquired from a [`Semaphore`], released on drop.
#[must_use = "dropping a permit releases it"]
pub struct Permit {
    state: Rc<State>,
    count: u64,
}

impl Permit {
    /// Returns the number of permits held.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Releases all but `keep` permits.
    pub fn reduce_to(&mut self, keep: u64) {
        let released = self.count.saturating_sub(keep);
        self.count -= released;
        self.state.free.set(self.state.free.get() + released);
        self.state.grant();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.reduce_to(0);
    }
}
