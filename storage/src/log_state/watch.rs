//! Lets a task wait on many logs at a cost that does not depend on their number.
//!
//! Each log that a [`Watch`] is registered with ([`Log::watch`](crate::Log::watch)) marks it with that log's
//! token. The registration persists across notifications, so the waiter only has to visit the logs that have
//! grown. Dropping a watch is also cheap: a log removes it lazily, when it next grows or gets another
//! watcher.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use reactor::sync::Notify;

/// A waiter for growth on a set of logs.
pub struct Watch(Rc<State>);

struct State {
    marks: RefCell<Marks>,
    wake: Notify,
    dropped: Cell<bool>,
}

#[derive(Default)]
struct Marks {
    /// The tokens of the logs that have grown, without duplicates.
    grown: Vec<u32>,
    /// Whether each token is in `grown`.
    marked: Vec<bool>,
}

/// The registration of a [`Watch`] with one log.
pub(crate) struct Watcher {
    state: Rc<State>,
    token: u32,
}

impl Watch {
    /// Creates a watch for the tokens `0..logs`.
    pub fn new(logs: usize) -> Watch {
        let marks = RefCell::new(Marks { grown: Vec::new(), marked: vec![false; logs] });
        Watch(Rc::new(State { marks, wake: Notify::new(), dropped: Cell::new(false) }))
    }

    /// Marks a token as if its log had grown.
    pub fn mark(&self, token: u32) {
        self.0.mark(token);
    }

    /// Waits until at least one log has grown or been deleted since the last call, or since it was
    /// registered, and returns their tokens.
    pub async fn grown(&self) -> Vec<u32> {
        loop {
            {
                let marks = &mut *self.0.marks.borrow_mut();
                if !marks.grown.is_empty() {
                    for token in &marks.grown {
                        marks.marked[*token as usize] = false;
                    }
                    return std::mem::take(&mut marks.grown);
                }
            }
            self.0.wake.notified().await;
        }
    }

    pub(crate) fn watcher(&self, token: u32) -> Watcher {
        assert!((token as usize) < self.0.marks.borrow().marked.len());
        Watcher { state: Rc::clone(&self.0), token }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.dropped.set(true);
        self.0.marks.take();
    }
}

impl State {
    fn mark(&self, token: u32) {
        let first = {
            let marks = &mut *self.marks.borrow_mut();
            if std::mem::replace(&mut marks.marked[token as usize], true) {
                return;
            }
            marks.grown.push(token);
            marks.grown.len() == 1
        };
        if first {
            self.wake.notify_all();
        }
    }
}

impl Watcher {
    /// Marks the watch. Returns `false` if it has been dropped.
    pub(crate) fn notify(&self) -> bool {
        let is_live = self.is_live();
        if is_live {
            self.state.mark(self.token);
        }
        is_live
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.state.dropped.get()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    #[test]
    fn each_token_is_reported_once_per_growth() {
        let watch = Watch::new(3);
        assert_eq!(poll_once(watch.grown()), None);
        let watchers: Vec<Watcher> = (0..3).map(|token| watch.watcher(token)).collect();
        assert!(watchers[2].notify() && watchers[0].notify() && watchers[2].notify());
        assert_eq!(poll_once(watch.grown()), Some(vec![2, 0]));
        assert_eq!(poll_once(watch.grown()), None);
        watchers[2].notify();
        watch.mark(1);
        assert_eq!(poll_once(watch.grown()), Some(vec![2, 1]));
    }

    #[test]
    fn dropped_watch_is_not_live() {
        let watch = Watch::new(1);
        let watcher = watch.watcher(0);
        assert!(watcher.notify());
        drop(watch);
        assert!(!watcher.is_live() && !watcher.notify());
    }
}
