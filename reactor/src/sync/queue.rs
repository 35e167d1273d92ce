//! A bounded queue between tasks of one reactor.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::Notify;

/// A bounded FIFO queue. Clones share the same queue.
pub struct Queue<T> {
    state: Rc<State<T>>,
}

struct State<T> {
    items: RefCell<VecDeque<T>>,
    capacity: usize,
    closed: Cell<bool>,
    not_empty: Notify,
    not_full: Notify,
}

/// The error returned when pushing to a closed queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("queue is closed")]
pub struct QueueClosed;

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone() }
    }
}

impl<T> Queue<T> {
    /// Creates an empty queue that holds at most `capacity` items.
    ///
    /// # Panics
    /// Panics if `capacity` is zero.
    pub fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "queue capacity must be positive");
        let state = State {
            items: RefCell::default(),
            capacity,
            closed: Cell::new(false),
            not_empty: Notify::new(),
            not_full: Notify::new(),
        };
        Self { state: Rc::new(state) }
    }

    /// Adds an item, waiting while the queue is full.
    pub async fn push(&self, item: T) -> Result<(), QueueClosed> {
        let mut item = item;
        loop {
            match self.try_push(item) {
                Ok(()) => return Ok(()),
                Err(_) if self.state.closed.get() => return Err(QueueClosed),
                Err(returned) => item = returned,
            }
            self.state.not_full.notified().await;
        }
    }

    /// Adds an item, or returns it as the error if the queue is full or closed.
    pub fn try_push(&self, item: T) -> Result<(), T> {
        let mut items = self.state.items.borrow_mut();
        if self.state.closed.get() || items.len() >= self.state.capacity {
            return Err(item);
        }
        items.push_back(item);
        drop(items);
        self.state.not_empty.notify_one_waiting();
        Ok(())
    }

    /// Removes the oldest item, waiting while the queue is empty. Returns `None` once the queue is closed and
    /// empty.
    pub async fn pop(&self) -> Option<T> {
        loop {
            if let Some(item) = self.try_pop() {
                return Some(item);
            }
            if self.state.closed.get() {
                return None;
            }
            self.state.not_empty.notified().await;
        }
    }

    /// Removes the oldest item, if there is one.
    pub fn try_pop(&self) -> Option<T> {
        let item = self.state.items.borrow_mut().pop_front()?;
        self.state.not_full.notify_one_waiting();
        Some(item)
    }

    /// Closes the queue. Pushes fail from now on, but the remaining items can still be popped.
    pub fn close(&self) {
        self.state.closed.set(true);
        self.state.not_empty.notify_all();
        self.state.not_full.notify_all();
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.state.items.borrow().len()
    }

    /// Returns `true` if the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
