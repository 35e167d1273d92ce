//! The state of a channel, and the path of its deliveries and settlements.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge};
use broker_metadata::messaging::queue::QueueDefinition;
use futures_util::future::join_all;
use reactor::Task;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::Uuid;

use super::prefetch::Prefetch;
use super::protocol::{Command, Reply, SubscriptionId, weight};
use super::session::{PendingReply, Route};
use super::{ConsumeOptions, ConsumerId, Delivery, DeliverySink, Receipt};
use crate::Messaging;
use crate::auth::Client;
use crate::limits::CREDIT_BYTES_MAX;
use crate::store::{Settlement, StoredMessage};
use crate::topology::QueuePart;

/// The state behind an [`Inbox`](super::Inbox), which its tasks and sessions share.
pub(super) struct Channel {
    pub(super) messaging: Rc<Messaging>,
    pub(super) client: Rc<Client>,
    pub(super) number: u16,
    pub(super) sink: Rc<dyn DeliverySink>,
    pub(super) state: RefCell<State>,
    is_flush_scheduled: Cell<bool>,
    /// The bytes that were delivered since the sink ran out of capacity.
    overshoot: RefCell<Charge>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) prefetch: Prefetch,
    pub(super) consumers: BTreeMap<ConsumerId, Consumer>,
    pub(super) subscriptions: BTreeMap<SubscriptionId, Subscription>,
    /// The subscriptions that serve `basic.get`.
    pub(super) getters: BTreeMap<QueuePart, SubscriptionId>,
    /// The settlements since the last flush.
    settlements: Runs,
    /// The hosts that were sent settlements since the last synchronization.
    pub(super) unsynchronized: BTreeMap<QueuePart, Recipient>,
    /// The hosts that were sent settlements since the last commit.
    uncommitted: BTreeMap<QueuePart, Recipient>,
    /// Whether one of the client's settlements since the last commit may not have taken effect.
    has_lost_settlements: bool,
}

pub(super) struct Consumer {
    pub(super) queue: Arc<QueueDefinition>,
    pub(super) options: ConsumeOptions,
    pub(super) is_started: bool,
    /// The number of parts to which it has subscribed or is subscribing.
    pub(super) parts: usize,
    /// The subscriptions that are not lost, including the ones that their hosts have not confirmed yet.
    pub(super) subscriptions: BTreeSet<SubscriptionId>,
    /// For a stream, the offset from which it resumes in each partition.
    pub(super) positions: BTreeMap<i32, i64>,
    /// For a queue with `x-source`, the task that follows the topic's partitions and ACLs.
    pub(super) source_watcher: Option<Task<()>>,
    pub(super) _memory: Charge,
}

/// A subscription exists while its consumer uses it, a request is pending, or it has unsettled deliveries.
pub(super) struct Subscription {
    pub(super) route: Route,
    pub(super) consumer: Option<ConsumerId>,
    pub(super) unsettled: u32,
    /// The number of operations that are waiting for a reply about it.
    pub(super) pins: u32,
    /// Whether the host has confirmed it, and its consumer has not been canceled.
    pub(super) is_consuming: bool,
    /// Whether the host no longer has it.
    pub(super) is_lost: bool,
}

/// A host that was sent settlements.
pub(super) struct Recipient {
    pub(super) route: Route,
    /// Whether the client has made any of them. The loss of the others, as for `no_ack`, fails no transaction.
    has_explicit: bool,
}

/// Settlements in order, with consecutive offsets merged.
#[derive(Default)]
struct Runs(Vec<(SubscriptionId, Range<i64>, Settlement)>);

impl Runs {
    fn push(&mut self, Receipt { subscription, offset }: Receipt, settlement: Settlement) {
        match self.0.last_mut() {
            Some((id, run, kind)) if (*id, run.end, *kind) == (subscription, offset, settlement) => {
                run.end += 1;
            }
            _ => self.0.push((subscription, offset..offset + 1, settlement)),
        }
    }
}

impl Channel {
    pub(super) fn new(
        messaging: &Rc<Messaging>,
        client: &Rc<Client>,
        number: u16,
        sink: Rc<dyn DeliverySink>,
    ) -> Self {
        Self {
            messaging: Rc::clone(messaging),
            client: Rc::clone(client),
            number,
            sink,
            state: RefCell::default(),
            is_flush_scheduled: Cell::new(false),
            overshoot: RefCell::new(messaging.pool(Budget::AmqpOvershoot).empty_charge(&client.owner)),
        }
    }

    /// Passes messages to the sink as far as the limits allow, and returns the others to their queue.
    pub(super) fn on_messages(self: &Rc<Self>, id: SubscriptionId, messages: Vec<StoredMessage>) {
        self.cancel_if_unauthorized(id);
        let state = &mut *self.state.borrow_mut();
        let Some(subscription) = state.subscriptions.get_mut(&id) else { return };
        let Some(consumer_id) = subscription.consumer else { return };
        let consumer = state.consumers.get_mut(&consumer_id);
        let no_ack = consumer.as_ref().is_some_and(|consumer| consumer.options.no_ack);
        let room = state.prefetch.room(id);
        let (mut count, mut bytes, mut next_offset, mut is_returning) = (0, 0, None, false);
        let mut runs = Runs::default();
        for StoredMessage { offset, is_redelivered, message } in messages {
            let (receipt, weight) = (Receipt { subscription: id, offset }, weight(&message));
            is_returning = is_returning || count == room || !self.sink_admits(weight);
            if is_returning {
                runs.push(receipt, Settlement::Undelivered);
                continue;
            }
            self.sink.deliver(
                consumer_id,
                Delivery { message, is_redelivered, receipt: (!no_ack).then_some(receipt) },
            );
            if no_ack {
                runs.push(receipt, Settlement::Acknowledge);
            }
            (count, bytes, next_offset) = (count + 1, bytes + weight, Some(offset + 1));
        }
        let partition = subscription.route.part.partition;
        if let Some(position) = consumer.and_then(|consumer| consumer.positions.get_mut(&partition)) {
            *position = next_offset.unwrap_or(*position);
        }
        subscription.unsettled += if no_ack { 0 } else { count };
        state.prefetch.delivered(id, count, bytes);
        // The pause goes first, so that the host does not send the returned messages here again.
        if is_returning && state.prefetch.returned(id) {
            subscription.route.send(Command::Pause(id));
        }
        for (_, offsets, settlement) in runs.0 {
            self.send_settlement(state, id, offsets, settlement);
        }
        self.schedule_flush();
    }

    pub(super) fn on_idle(self: &Rc<Self>, id: SubscriptionId) {
        self.state.borrow_mut().prefetch.idle(id);
        self.schedule_flush();
    }

    pub(super) fn on_paused(self: &Rc<Self>, id: SubscriptionId) {
        self.state.borrow_mut().prefetch.paused(id);
        self.schedule_flush();
    }

    pub(super) fn settle(self: &Rc<Self>, receipt: Receipt, settlement: Settlement) {
        self.state.borrow_mut().settlements.push(receipt, settlement);
        self.schedule_flush();
    }

    pub(super) fn set_prefetch(self: &Rc<Self>, id: ConsumerId, prefetch: u16) {
        let state = &mut *self.state.borrow_mut();
        let Some(consumer) = state.consumers.get_mut(&id) else { return };
        consumer.options.prefetch = prefetch;
        for id in &consumer.subscriptions {
            if let Some(subscription) = state.subscriptions.get(id) {
                subscription.route.send(Command::SetPrefetch(*id, prefetch));
            }
        }
        state.prefetch.set_limit(id, prefetch);
        self.schedule_flush();
    }

    pub(super) fn schedule_flush(self: &Rc<Self>) {
        if !self.is_flush_scheduled.replace(true) {
            self.messaging.consuming.unflushed.borrow_mut().push_back(Rc::downgrade(self));
            self.messaging.consuming.has_unflushed.notify_one_waiting();
        }
    }

    pub(super) fn flush_as_scheduled(&self) {
        self.is_flush_scheduled.set(false);
        self.flush();
        let state = &mut *self.state.borrow_mut();
        if state.prefetch.has_waiting() && self.sink.has_capacity() {
            while let Some((id, credit)) = state.prefetch.next_credit() {
                if let Some(subscription) = state.subscriptions.get(&id) {
                    subscription.route.send(Command::Credit(id, credit));
                }
            }
        }
    }

    /// Sends the pending settlements. This does not call the sink, so the sink's owner may be the caller.
    pub(super) fn flush(&self) {
        let state = &mut *self.state.borrow_mut();
        for (id, offsets, settlement) in std::mem::take(&mut state.settlements.0) {
            let Some(subscription) = state.subscriptions.get_mut(&id) else { continue };
            let count = subscription.unsettled.min((offsets.end - offsets.start) as u32);
            subscription.unsettled -= count;
            state.prefetch.settled(subscription.consumer, count);
            let part = subscription.route.part;
            if subscription.is_lost {
                // The host has requeued the messages, so only other settlements are lost.
                state.has_lost_settlements |= settlement != Settlement::Requeue && self.has_queue(part);
            } else {
                self.send_settlement(state, id, offsets, settlement);
                state.uncommitted.entry(part).and_modify(|recipient| recipient.has_explicit = true);
            }
            state.release_if_unused(id);
        }
    }

    pub(super) fn send_settlement(
        &self,
        state: &mut State,
        id: SubscriptionId,
        offsets: Range<i64>,
        settlement: Settlement,
    ) {
        let Some(Subscription { route, is_lost: false, .. }) = state.subscriptions.get(&id) else { return };
        route.send(Command::Settle { subscription: id, start: offsets.start, end: offsets.end, settlement });
        self.record_route(&mut state.unsynchronized, route);
        state.has_lost_settlements |= self.record_route(&mut state.uncommitted, route);
    }

    pub(super) async fn commit(&self) -> bool {
        self.flush();
        let (routes, has_lost) = {
            let mut state = self.state.borrow_mut();
            (std::mem::take(&mut state.uncommitted), std::mem::take(&mut state.has_lost_settlements))
        };
        let commits = routes.into_values().map(async |Recipient { route, has_explicit }| {
            let (part, instance) = (route.part, route.instance);
            let commit = |request| Command::Commit { request, part, instance };
            let is_committed =
                route.is_current(&self.messaging) && matches!(route.request(commit).await, Reply::Done);
            is_committed || !has_explicit || !self.has_queue(part)
        });
        join_all(commits).await.into_iter().all(|is_committed| is_committed)
            && (!has_lost || is_injected(InjectedBug::CommitIgnoresLostAcks))
    }

    /// Ends all consumers and subscriptions, and returns the replies of their hosts.
    pub(super) fn close(&self) -> Vec<PendingReply> {
        self.flush();
        self.clear_overshoot();
        let state = &mut *self.state.borrow_mut();
        state.prefetch = Prefetch::default();
        state.getters.clear();
        let consumers = std::mem::take(&mut state.consumers);
        consumers.into_values().filter_map(|consumer| consumer.source_watcher).for_each(Task::cancel);
        let mut replies = Vec::new();
        for (id, Subscription { route, unsettled, is_lost, .. }) in std::mem::take(&mut state.subscriptions) {
            if !is_lost {
                route.unregister(id);
                replies.push(route.request(|request| {
                    if self.messaging.is_shutting_down() {
                        Command::Disconnect(request, id)
                    } else {
                        Command::Close(Some(request), id)
                    }
                }));
                if unsettled > 0 {
                    self.record_route(&mut state.uncommitted, &route);
                }
            }
        }
        replies
    }

    pub(super) fn clear_overshoot(&self) {
        self.overshoot.borrow_mut().resize(0);
    }

    /// Returns whether a message may go to the sink. Messages that were on their way when the sink filled up are
    /// admitted within limits, because a client that reads as fast as it can would otherwise cause many returns.
    fn sink_admits(&self, bytes: usize) -> bool {
        if self.sink.has_capacity() {
            return true;
        }
        let mut overshoot = self.overshoot.borrow_mut();
        let fits = overshoot.bytes() + bytes <= CREDIT_BYTES_MAX && bytes <= overshoot.pool().free();
        if fits {
            overshoot.add(bytes);
        }
        fits
    }

    /// Adds a route to a set. Returns whether it replaces one with explicit settlements.
    fn record_route(&self, routes: &mut BTreeMap<QueuePart, Recipient>, route: &Route) -> bool {
        if routes.get(&route.part).is_some_and(|known| known.route.is_same(route)) {
            return false;
        }
        // A channel that never commits must not collect deleted queues.
        if routes.len() >= 16 && routes.len().is_power_of_two() {
            routes.retain(|part, _| self.has_queue(*part));
        }
        let recipient = Recipient { route: route.clone(), has_explicit: false };
        routes.insert(route.part, recipient).is_some_and(|replaced| replaced.has_explicit)
    }

    fn has_queue(&self, part: QueuePart) -> bool {
        self.messaging.topology().queue_by_id(&Uuid(part.queue)).is_some()
    }
}

impl State {
    /// Closes a subscription if nothing needs it any more.
    pub(super) fn release_if_unused(&mut self, id: SubscriptionId) {
        let is_used = |entry: &Subscription| entry.is_consuming || entry.unsettled > 0 || entry.pins > 0;
        if self.subscriptions.get(&id).is_none_or(is_used) {
            return;
        }
        if let Some(subscription) = self.subscriptions.get(&id).filter(|subscription| !subscription.is_lost) {
            subscription.route.send(Command::Close(None, id));
            self.detach(id);
        }
        self.subscriptions.remove(&id);
    }

    /// Stops using a subscription that its host no longer has. It remains only to count settlements.
    pub(super) fn detach(&mut self, id: SubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        (subscription.is_lost, subscription.is_consuming) = (true, false);
        subscription.route.unregister(id);
        self.prefetch.close(id);
        if is_injected(InjectedBug::LostDeliveriesFreePrefetch) {
            self.prefetch.settled(subscription.consumer, std::mem::take(&mut subscription.unsettled));
        }
        if let Some(consumer) = subscription.consumer.and_then(|consumer| self.consumers.get_mut(&consumer)) {
            consumer.subscriptions.remove(&id);
        }
        if self.getters.get(&subscription.route.part) == Some(&id) {
            self.getters.remove(&subscription.route.part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_settlements_of_consecutive_offsets_merge() {
        use Settlement::{Acknowledge, Requeue};
        let mut runs = Runs::default();
        for (id, offset, settlement) in
            [(1, 5, Acknowledge), (1, 6, Acknowledge), (1, 7, Requeue), (2, 8, Requeue), (2, 10, Requeue)]
        {
            runs.push(Receipt { subscription: SubscriptionId(id), offset }, settlement);
        }
        let ranges: Vec<_> = runs.0.into_iter().map(|(_, range, _)| range).collect();
        assert_eq!(ranges, [5..7, 7..8, 8..9, 10..11]);
    }
}
