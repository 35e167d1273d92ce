//! The state of the tasks that a connection has only while there is work for them. An idle connection pays one pointer
//! for each.

use std::cell::RefCell;
use std::collections::VecDeque;

use broker_mqtt_sessions::SessionError;
use futures_util::future::LocalBoxFuture;
use reactor::{Priority, Task};
use wire_mqtt::{RetainHandling, Subscription};

/// The pending result of `Session::subscribe` or `Session::unsubscribe`.
pub(crate) type Commit = LocalBoxFuture<'static, Result<bool, SessionError>>;

/// A SUBSCRIBE packet that was passed to the session.
pub(crate) struct PendingSubscribe {
    pub(crate) id: u16,
    /// A filter without a commit was denied.
    pub(crate) filters: Vec<(Subscription, RetainHandling, Option<Commit>)>,
}

/// An UNSUBSCRIBE packet that was passed to the session.
pub(crate) struct PendingUnsubscribe {
    pub(crate) id: u16,
    pub(crate) removals: Vec<Commit>,
}

/// The background work of one connection.
#[derive(Default)]
pub(crate) struct Background {
    pub(crate) subscribes: WorkQueue<PendingSubscribe>,
    pub(crate) unsubscribes: WorkQueue<PendingUnsubscribe>,
    /// The subscriptions that wait for their retained messages.
    pub(crate) retained: WorkQueue<Subscription>,
    /// The subscriptions to the broker's statistics. They stay in the queue for as long as they exist.
    pub(crate) statistics: WorkQueue<Subscription>,
}

/// Items, and the task that handles them.
pub(crate) struct WorkQueue<T>(RefCell<Option<Box<Active<T>>>>);

struct Active<T> {
    items: VecDeque<T>,
    bytes: usize,
    task: Task<()>,
}

impl Background {
    /// Stops all tasks, because the connection is closing.
    pub(crate) fn cancel(&self) {
        self.subscribes.cancel();
        self.unsubscribes.cancel();
        self.retained.cancel();
        self.statistics.cancel();
    }
}

impl<T> Default for WorkQueue<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl<T> WorkQueue<T> {
    /// Adds an item that holds `bytes` of memory. If the queue is idle, this spawns the result of `start`.
    pub(crate) fn push<F: Future<Output = ()> + 'static>(
        &self,
        item: T,
        bytes: usize,
        start: impl FnOnce() -> F,
    ) {
        let mut active = self.0.borrow_mut();
        let active = active.get_or_insert_with(|| {
            let task = reactor::spawn(Priority::Latency, "mqtt-subscriptions", start());
            Box::new(Active { items: VecDeque::new(), bytes: 0, task })
        });
        active.items.push_back(item);
        active.bytes += bytes;
    }

    /// Removes all items. If there are none, the queue becomes idle, and its task must return.
    pub(crate) fn take(&self) -> Option<VecDeque<T>> {
        let mut active = self.0.borrow_mut();
        active.take_if(|active| active.items.is_empty());
        let active = active.as_mut()?;
        active.bytes = 0;
        Some(std::mem::take(&mut active.items))
    }

    /// Returns copies of the items.
    pub(crate) fn items(&self) -> VecDeque<T>
    where
        T: Clone,
    {
        self.0.borrow().as_ref().map(|active| active.items.clone()).unwrap_or_default()
    }

    /// Removes the items for which `keep` is false, and stops the task if none is left.
    pub(crate) fn retain(&self, keep: impl Fn(&T) -> bool) {
        let is_empty = self.0.borrow_mut().as_mut().is_some_and(|active| {
            active.items.retain(keep);
            active.items.is_empty()
        });
        if is_empty {
            self.cancel();
        }
    }

    /// Returns the memory of the items that were added since the last [`Self::take`].
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.0.borrow().as_ref().map_or(0, |active| active.bytes)
    }

    /// Returns whether the task has finished every item.
    pub(crate) fn is_idle(&self) -> bool {
        self.0.borrow().is_none()
    }

    fn cancel(&self) {
        if let Some(active) = self.0.take() {
            active.task.cancel();
        }
    }
}
