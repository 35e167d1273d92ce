//! One end of a session: sends items in numbered batches, and recognizes repeated batches from the other end.
//!
//! One batch is in flight at a time, so the items that are added meanwhile form the next one. Between nodes, a batch
//! is repeated unchanged until it is accepted or the session times out. Within a node, calls are never lost, and a
//! response is read only when it is needed, which saves a wake-up.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::pin;

use broker_config::ids::ShardAddress;
use broker_server::rpc::{self, Request};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Permit};
use reactor::{Priority, SchedulingGroup, Task};

use super::protocol::Batch;
use super::retry::Backoff;
use crate::Messaging;
use crate::limits::{ITEM_OVERHEAD_BYTES, SESSION_BATCH_BYTES, SESSION_TIMEOUT};

/// One end of a session, which sends items of type `T`.
pub(crate) struct Endpoint<T> {
    /// The shard at the other end.
    pub(crate) peer: ShardAddress,
    /// Whether the peer is on another node.
    pub(crate) is_remote: bool,
    /// The items to send, each with the share of the session's window that it occupies until it has arrived.
    unsent: RefCell<VecDeque<(T, Option<Permit>)>>,
    changed: Notify,
    is_sending: Cell<bool>,
    /// Whether a task waits for the arrival of an item.
    is_awaited: Cell<bool>,
    received_batches: Cell<u64>,
    is_ended: Cell<bool>,
    has_timed_out: Cell<bool>,
}

impl<T: Clone> Endpoint<T> {
    pub(crate) fn new(peer: ShardAddress, local: ShardAddress) -> Self {
        Self {
            peer,
            is_remote: peer.node != local.node,
            unsent: RefCell::default(),
            changed: Notify::new(),
            is_sending: Cell::new(false),
            is_awaited: Cell::new(false),
            received_batches: Cell::new(0),
            is_ended: Cell::new(false),
            has_timed_out: Cell::new(false),
        }
    }

    /// Adds an item, unless the session has ended.
    pub(crate) fn send(&self, item: T) {
        self.send_with_permit(item, None);
    }

    /// Like [`Self::send`], and keeps `permit` until the item is known to have arrived.
    pub(crate) fn send_with_permit(&self, item: T, permit: Option<Permit>) {
        if !self.is_ended.get() {
            self.unsent.borrow_mut().push_back((item, permit));
            self.changed.notify_one_waiting();
        }
    }

    /// Like [`Self::send_with_permit`], but releases `permit` without any delay.
    pub(crate) fn send_awaited(&self, item: T, permit: Option<Permit>) {
        self.is_awaited.set(true);
        self.send_with_permit(item, permit);
    }

    /// Returns whether a batch from the peer is new, and if so counts it as received.
    pub(crate) fn accept(&self, sequence: u64) -> bool {
        let is_new = sequence == self.received_batches.get();
        self.received_batches.set(self.received_batches.get() + u64::from(is_new));
        is_new
    }

    /// Returns whether the peer has accepted every item.
    pub(crate) fn is_drained(&self) -> bool {
        !self.is_sending.get() && self.unsent.borrow().is_empty()
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.is_ended.get()
    }

    /// Returns whether the peer has not responded within the session timeout.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.has_timed_out.get()
    }

    /// Discards the unsent items, and makes [`Self::run`] return. Returns `false` if the endpoint had ended before.
    pub(crate) fn end(&self) -> bool {
        self.unsent.take();
        self.changed.notify_one_waiting();
        !self.is_ended.replace(true)
    }

    /// Sends batches until the endpoint is ended, the peer has ended the session, or a batch times out.
    pub(crate) async fn run<R: Request>(
        &self,
        messaging: &Messaging,
        session: u64,
        wrap: impl Fn(Batch<T>) -> R,
        is_accepted: fn(R::Response) -> bool,
    ) {
        let mut permits = Vec::new();
        for sequence in 0.. {
            self.wait_for_work().await;
            if self.is_ended.get() {
                return;
            }
            let items = self.next_batch(&mut permits);
            let is_awaited = self.unsent.borrow().is_empty() && self.is_awaited.take();
            self.is_sending.set(true);
            let is_open = if self.is_remote && is_injected(InjectedBug::SessionBatchNotRetried) {
                let request = wrap(Batch { session, sequence, items });
                rpc::call(&messaging.context, self.peer, request).await.is_none_or(is_accepted)
            } else if self.is_remote {
                let request = || wrap(Batch { session, sequence, items: items.clone() });
                self.call_repeatedly(messaging, request).await.is_some_and(is_accepted)
            } else {
                let request = wrap(Batch { session, sequence, items });
                let call = pin!(rpc::call(&messaging.context, self.peer, request));
                let response = if messaging.context.is_sibling(self.peer) && !is_awaited {
                    rpc::unhurried(call, self.wait_for_work()).await
                } else {
                    call.await
                };
                response.is_some_and(is_accepted)
            };
            self.is_sending.set(false);
            permits.clear();
            if !is_open {
                return;
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Repeats a call until there is a response, the endpoint is ended, or the session timeout has passed.
    pub(crate) async fn call_repeatedly<R: Request>(
        &self,
        messaging: &Messaging,
        request: impl Fn() -> R,
    ) -> Option<R::Response> {
        let attempts = async {
            let mut backoff = Backoff::default();
            while !self.is_ended.get() {
                if let Some(response) = rpc::call(&messaging.context, self.peer, request()).await {
                    return Some(response);
                }
                backoff.wait().await;
            }
            None
        };
        reactor::timeout(SESSION_TIMEOUT, attempts)
            .await
            .inspect_err(|_| self.has_timed_out.set(true))
            .ok()
            .flatten()
    }

    /// Waits until there is an unsent item, or the endpoint is ended.
    async fn wait_for_work(&self) {
        while self.unsent.borrow().is_empty() && !self.is_ended.get() {
            self.changed.notified().await;
        }
    }

    fn next_batch(&self, permits: &mut Vec<Permit>) -> Vec<T> {
        let mut unsent = self.unsent.borrow_mut();
        let (mut items, mut bytes) = (Vec::new(), 0);
        while bytes < SESSION_BATCH_BYTES
            && let Some((item, permit)) = unsent.pop_front()
        {
            bytes += permit.as_ref().map_or(ITEM_OVERHEAD_BYTES, |permit| permit.count() as usize);
            items.push(item);
            permits.extend(permit);
        }
        items
    }
}

/// Spawns a task that serves many clients, and so must not run in the scheduling group of the one that caused it.
pub(crate) fn spawn(name: &'static str, task: impl Future<Output = ()> + 'static) -> Task<()> {
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, name, task)
}

#[cfg(test)]
mod tests {
    use broker_config::ids::{NodeId, ShardId};

    use super::*;

    fn endpoint() -> Endpoint<usize> {
        Endpoint::new(ShardAddress::new(NodeId(1), ShardId(0)), ShardAddress::new(NodeId(2), ShardId(0)))
    }

    #[test]
    fn repeated_and_late_batches_are_not_accepted_again() {
        let endpoint = endpoint();
        assert_eq!(
            [0, 0, 1, 0, 1, 2].map(|sequence| endpoint.accept(sequence)),
            [true, false, true, false, false, true]
        );
    }

    #[test]
    fn batches_are_bounded_and_keep_the_order() {
        let (endpoint, per_batch) = (endpoint(), SESSION_BATCH_BYTES / ITEM_OVERHEAD_BYTES);
        (0..=per_batch).for_each(|item| endpoint.send(item));
        assert!(endpoint.next_batch(&mut Vec::new()).into_iter().eq(0..per_batch));
        assert_eq!(endpoint.next_batch(&mut Vec::new()), [per_batch]);
    }

    #[test]
    fn ended_endpoint_sends_nothing() {
        let endpoint = endpoint();
        endpoint.send(1);
        assert!(endpoint.end());
        endpoint.send(2);
        assert!(endpoint.next_batch(&mut Vec::new()).is_empty());
    }
}
