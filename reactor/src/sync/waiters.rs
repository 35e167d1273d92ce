//! A FIFO queue of waiting tasks with constant-time removal from any position.

use std::task::Waker;

const NONE: u32 = u32::MAX;

/// A handle to a waiter in a [`Waiters`] queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WaiterId(u32);

struct Node<T> {
    previous: u32,
    next: u32,
    /// Whether the waiter has been dequeued, but its future has not observed that yet.
    notified: bool,
    waker: Option<Waker>,
    value: T,
}

enum Slot<T> {
    Used(Node<T>),
    /// Holds the index of the next free slot.
    Free(u32),
}

/// Waiting tasks in arrival order, each with a value such as the number of permits requested.
pub(crate) struct Waiters<T> {
    nodes: Vec<Slot<T>>,
    first_free: u32,
    first: u32,
    last: u32,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self { nodes: Vec::new(), first_free: NONE, first: NONE, last: NONE }
    }
}

impl<T> Waiters<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.first == NONE
    }

    fn node(&mut self, index: u32) -> &mut Node<T> {
        match self.nodes.get_mut(index as usize) {
            Some(Slot::Used(node)) => node,
            _ => panic!("waiter {index} is not in this queue"),
        }
    }

    /// Adds a waiter at the back of the queue.
    pub(crate) fn push(&mut self, value: T, waker: Waker) -> WaiterId {
        let node = Node { previous: self.last, next: NONE, notified: false, waker: Some(waker), value };
        let mut index = self.first_free;
        if let Some(&Slot::Free(next)) = self.nodes.get(index as usize) {
            self.first_free = next;
            self.nodes[index as usize] = Slot::Used(node);
        } else {
            // Each connection has several queues that never hold more than one or two waiters.
            if self.nodes.len() < 2 {
                self.nodes.reserve_exact(1);
            }
            index = self.nodes.len() as u32;
            self.nodes.push(Slot::Used(node));
        }
        match self.last {
            NONE => self.first = index,
            last => self.node(last).next = index,
        }
        self.last = index;
        WaiterId(index)
    }

    /// Returns the value of the first waiter.
    pub(crate) fn first_value(&mut self) -> Option<&mut T> {
        match self.first {
            NONE => None,
            first => Some(&mut self.node(first).value),
        }
    }

    /// Dequeues the first waiter and marks it as notified. The caller must wake the returned waker while
    /// nothing is borrowed.
    pub(crate) fn notify_first(&mut self) -> Option<Waker> {
        if self.first == NONE {
            return None;
        }
        let index = self.first;
        self.unlink(index);
        let node = self.node(index);
        node.notified = true;
        node.waker.take()
    }

    fn unlink(&mut self, index: u32) {
        let (previous, next) = {
            let node = self.node(index);
            (node.previous, node.next)
        };
        match previous {
            NONE => self.first = next,
            previous => self.node(previous).next = next,
        }
        match next {
            NONE => self.last = previous,
            next => self.node(next).previous = previous,
        }
    }

    /// Returns `true` if the waiter has been notified.
    pub(crate) fn is_notified(&mut self, id: WaiterId) -> bool {
        self.node(id.0).notified
    }

    pub(crate) fn set_waker(&mut self, id: WaiterId, waker: &Waker) {
        let stored = &mut self.node(id.0).waker;
        if !stored.as_ref().is_some_and(|old| old.will_wake(waker)) {
            *stored = Some(waker.clone());
        }
    }

    /// Removes a waiter. Returns whether it had been notified, and its value.
    pub(crate) fn remove(&mut self, id: WaiterId) -> (bool, T) {
        if !self.node(id.0).notified {
            self.unlink(id.0);
        }
        let slot = std::mem::replace(&mut self.nodes[id.0 as usize], Slot::Free(self.first_free));
        let Slot::Used(node) = slot else { unreachable!("node was checked above") };
        self.first_free = id.0;
        (node.notified, node.value)
    }
}
