//! The state of a channel, and the path of its deliveries and settlements.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_ledger::{Budget, Charge};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_queue::RangeSet;
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use reactor::{Instant, Task};
use wire::kafka::Uuid;

use super::attachment::Attachment;
use super::prefetch::Prefetch;
use super::protocol::{Command, Identity, SubscriptionId, weight};
use super::session::{PendingReply, Route};
use super::settlement_log::Round;
use super::{ConsumeOptions, ConsumerId, Delivery, DeliverySink, Receipt};
use crate::Messaging;
use crate::auth::Client;
use crate::limits::{CREDIT_BYTES_MAX, PROGRESS_REPORTS_PER_PERIOD, TOKEN_REFRESH_POLL_INTERVAL};
use crate::store::{Settlement, StoredMessage};
use crate::topology::QueuePart;

/// The state behind an [`Inbox`](super::Inbox), which its tasks and sessions share.
pub(super) struct Channel {
    pub(super) messaging: Rc<Messaging>,
    pub(super) client: Rc<Client>,
    pub(super) number: u16,
    /// Set by the first subscription.
    pub(super) identity: OnceCell<Identity>,
    pub(super) sink: Rc<dyn DeliverySink>,
    pub(super) state: RefCell<State>,
    /// Notified when a consumer has used the last of its link credit.
    pub(super) credit_used: Notify,
    /// The settlements since the last flush. The sink adds to them while `state` is borrowed.
    settlements: RefCell<Runs>,
    is_flush_scheduled: Cell<bool>,
    /// Whether a task waits to resume the deliveries, which have paused because the client's token has expired.
    awaits_token: Cell<bool>,
    /// Once the client is lost, the subscriptions that have counted that as a failed delivery.
    blamed: RefCell<Option<BTreeSet<SubscriptionId>>>,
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
    /// The hosts that were sent settlements since the last synchronization.
    pub(super) unsynchronized: BTreeMap<QueuePart, Rc<Attachment>>,
    /// The hosts that were sent settlements since the last commit.
    uncommitted: BTreeMap<QueuePart, Uncommitted>,
    /// Whether one of the client's settlements since the last commit may not have taken effect.
    has_lost_settlements: bool,
}

pub(super) struct Consumer {
    pub(super) queue: Arc<QueueDefinition>,
    pub(super) options: ConsumeOptions,
    pub(super) is_started: bool,
    /// The version of the image under which its permissions were last checked.
    pub(super) authorized_at: Cell<u64>,
    /// The number of parts to which it has subscribed or is subscribing.
    pub(super) parts: usize,
    /// The subscriptions that are not lost, including the ones that their hosts have not confirmed yet.
    pub(super) subscriptions: BTreeSet<SubscriptionId>,
    /// For a stream, the offset from which it resumes in each partition.
    pub(super) positions: BTreeMap<i32, i64>,
    /// The number of times that messages have returned to the queue instead of reaching the sink.
    pub(super) returns: u64,
    /// The earliest time for the next [`Command::Progress`].
    pub(super) next_progress: Cell<Instant>,
    /// For a queue with `x-source`, the task that follows the topic's partitions.
    pub(super) source_watcher: Option<Task<()>>,
    pub(super) _memory: Charge,
}

/// A subscription exists while its consumer uses it, a request is pending, or it has unsettled deliveries.
#[expect(clippy::struct_excessive_bools, reason = "the flags change independently")]
pub(super) struct Subscription {
    pub(super) attachment: Rc<Attachment>,
    /// The route to its last host.
    pub(super) route: Route,
    pub(super) consumer: Option<ConsumerId>,
    pub(super) unsettled: u32,
    /// The offsets of the unsettled deliveries, until the subscription is lost.
    pub(super) held: RangeSet,
    /// Whether its first host has accepted it.
    pub(super) is_confirmed: bool,
    /// Whether its consumer has received a message through it.
    pub(super) has_delivered: bool,
    /// The number of operations that are waiting for a reply about it.
    pub(super) pins: u32,
    /// Whether the host has confirmed it, and its consumer has not been canceled.
    pub(super) is_consuming: bool,
    /// Whether it has ended at its host, which requeues its messages.
    pub(super) is_lost: bool,
}

/// The settlements of a channel for one part since its last commit.
struct Uncommitted {
    attachment: Rc<Attachment>,
    /// The round of the first one that the client has made. The loss of others, as for `no_ack`, fails no transaction.
    first_explicit: Option<Round>,
    last: Round,
}

impl Uncommitted {
    fn has_lost_explicit(&self) -> bool {
        self.first_explicit.is_some_and(|round| self.attachment.log.borrow().has_lost_since(round))
    }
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
            identity: OnceCell::new(),
            sink,
            state: RefCell::default(),
            credit_used: Notify::new(),
            settlements: RefCell::default(),
            is_flush_scheduled: Cell::new(false),
            awaits_token: Cell::new(false),
            blamed: RefCell::default(),
            overshoot: RefCell::new(messaging.pool(Budget::MessagingOvershoot).empty_charge(&client.owner)),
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
        let (mut runs, mut held) = (Runs::default(), 0..0);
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
            } else if held.end == offset {
                held.end += 1;
            } else {
                subscription.held.insert(std::mem::replace(&mut held, offset..offset + 1), ());
            }
            (count, bytes, next_offset) = (count + 1, bytes + weight, Some(offset + 1));
        }
        subscription.held.insert(held, ());
        subscription.has_delivered |= count > 0;
        subscription.attachment.delivery_epoch.set(subscription.route.epoch());
        let partition = subscription.attachment.part.partition;
        if let Some(consumer) = consumer {
            consumer.returns += u64::from(is_returning);
            if let Some(position) = consumer.positions.get_mut(&partition) {
                *position = next_offset.unwrap_or(*position);
            }
            if consumer.options.uses_credit && count == room {
                self.credit_used.notify_all();
            }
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
        let is_excused = settlement == Settlement::Requeue && !self.blame(receipt.subscription);
        self.settlements
            .borrow_mut()
            .push(receipt, if is_excused { Settlement::Interrupt } else { settlement });
        self.schedule_flush();
    }

    pub(super) fn note_client_lost(&self) {
        self.blamed.borrow_mut().get_or_insert_default();
    }

    /// Returns whether the next message that a subscription requeues has failed. None has during a shutdown, and only
    /// the first one has after the loss of the client.
    fn blame(&self, id: SubscriptionId) -> bool {
        !self.messaging.is_shutting_down()
            && self.blamed.borrow_mut().as_mut().is_none_or(|blamed| blamed.insert(id))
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

    pub(super) fn flush_as_scheduled(self: &Rc<Self>) {
        self.is_flush_scheduled.set(false);
        self.flush();
        if self.client.has_expired() {
            return self.flush_after_refresh();
        }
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
        for (id, offsets, settlement) in self.settlements.take().0 {
            let Some(subscription) = state.subscriptions.get_mut(&id) else { continue };
            let count = subscription.unsettled.min((offsets.end - offsets.start) as u32);
            subscription.unsettled -= count;
            state.prefetch.settled(subscription.consumer, count);
            subscription.held.remove(offsets.clone());
            let Attachment { part, is_stream, .. } = *subscription.attachment;
            if subscription.is_lost {
                // The host has requeued the messages, so only other settlements are lost.
                state.has_lost_settlements |= settlement.is_final() && !is_stream && self.has_queue(part);
            } else {
                self.send_settlement(state, id, offsets, settlement);
                state
                    .uncommitted
                    .entry(part)
                    .and_modify(|it| it.first_explicit = it.first_explicit.or(Some(it.last)));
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
        let Some(Subscription { attachment, route, consumer, is_lost: false, .. }) =
            state.subscriptions.get(&id)
        else {
            return;
        };
        route.send(Command::Settle { subscription: id, start: offsets.start, end: offsets.end, settlement });
        let consumer = consumer.and_then(|id| state.consumers.get(&id));
        if let Some(consumer) = consumer.filter(|it| it.parts > 1 && settlement.is_final()) {
            self.report_progress(state, consumer);
        }
        let attachment = Rc::clone(attachment);
        self.record_settlement(state, &attachment, offsets, settlement);
        self.insert_part(&mut state.unsynchronized, attachment.part, attachment);
    }

    pub(super) fn is_held(&self, receipt: Receipt) -> bool {
        self.state.borrow().subscriptions.get(&receipt.subscription).is_some_and(|subscription| {
            let Attachment { part, is_stream, .. } = *subscription.attachment;
            !subscription.is_lost || is_stream || !self.has_queue(part)
        })
    }

    pub(super) async fn commit(&self) -> bool {
        let (parts, has_lost) = self.take_uncommitted();
        self.commit_parts(parts, has_lost).await
    }

    pub(super) async fn settle_and_commit(self: &Rc<Self>, settlements: &[(Receipt, Settlement)]) -> bool {
        let are_held = settlements.iter().all(|(receipt, _)| self.is_held(*receipt));
        let earlier = self.take_uncommitted();
        for (receipt, settlement) in settlements {
            self.settle(*receipt, *settlement);
        }
        let (parts, has_lost) = self.take_uncommitted();
        {
            let state = &mut *self.state.borrow_mut();
            (state.uncommitted, state.has_lost_settlements) = earlier;
        }
        self.commit_parts(parts, has_lost || !are_held).await
    }

    /// Sends the pending settlements. Returns the parts that have any to commit, and whether one is already lost.
    fn take_uncommitted(&self) -> (BTreeMap<QueuePart, Uncommitted>, bool) {
        self.flush();
        let mut state = self.state.borrow_mut();
        (std::mem::take(&mut state.uncommitted), std::mem::take(&mut state.has_lost_settlements))
    }

    async fn commit_parts(&self, parts: BTreeMap<QueuePart, Uncommitted>, has_lost: bool) -> bool {
        let commits = parts.into_iter().map(async |(part, uncommitted)| {
            let Uncommitted { attachment, first_explicit, last } = &uncommitted;
            // Only the client's own settlements are worth waiting for the next host.
            if first_explicit.is_some() || attachment.current_route(&self.messaging).is_some() {
                attachment.commit(*last).await;
            }
            !uncommitted.has_lost_explicit() || !self.has_queue(part)
        });
        let is_committed = join_all(commits).await.into_iter().all(|is_committed| is_committed);
        (is_committed && !has_lost) || is_injected(InjectedBug::CommitIgnoresLostAcks)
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
        for (id, Subscription { attachment, route, held, is_lost, .. }) in
            std::mem::take(&mut state.subscriptions)
        {
            if !is_lost {
                let is_client_lost = self.blamed.borrow().is_some();
                if let Some(start) = held.first_offset()
                    && is_client_lost
                    && self.blames_oldest_delivery(attachment.part)
                    && self.blame(id)
                {
                    let settlement = Settlement::Requeue;
                    route.send(Command::Settle { subscription: id, start, end: start + 1, settlement });
                }
                route.unregister(id);
                attachment.remove(id);
                replies.push(route.request(|request| {
                    if self.messaging.is_shutting_down() {
                        Command::Disconnect(request, id)
                    } else {
                        Command::Close(Some(request), id)
                    }
                }));
                for offsets in ranges(&held) {
                    self.record_settlement(state, &attachment, offsets, Settlement::Requeue);
                }
            }
        }
        replies
    }

    pub(super) fn clear_overshoot(&self) {
        self.overshoot.borrow_mut().resize(0);
    }

    /// Schedules a flush, which grants the credit that is due, once the client has replaced its expired token.
    fn flush_after_refresh(self: &Rc<Self>) {
        if self.awaits_token.replace(true) {
            return;
        }
        let channel = Rc::downgrade(self);
        let resume = async move {
            while channel.upgrade().is_some_and(|channel| channel.client.has_expired()) {
                reactor::sleep(TOKEN_REFRESH_POLL_INTERVAL).await;
            }
            if let Some(channel) = channel.upgrade() {
                channel.awaits_token.set(false);
                channel.schedule_flush();
            }
        };
        reactor::spawn(reactor::Priority::Latency, "amqp-token", resume).detach();
    }

    /// Returns whether a message may go to the sink. Messages that were on their way when the sink filled up are
    /// admitted within limits, because a client that reads as fast as it can would otherwise cause many returns.
    fn sink_admits(&self, bytes: usize) -> bool {
        if self.client.has_expired() {
            return false;
        }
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

    /// Tells all hosts of a consumer from time to time that it finishes messages. It may work on one part for long, while
    /// it holds messages of the others.
    fn report_progress(&self, state: &State, consumer: &Consumer) {
        let now = reactor::now();
        if consumer.next_progress.get() > now {
            return;
        }
        let period = Duration::from_millis(self.messaging.context.attention_after_ms() as u64);
        consumer.next_progress.set(now + period / PROGRESS_REPORTS_PER_PERIOD);
        for id in &consumer.subscriptions {
            if let Some(subscription) = state.subscriptions.get(id) {
                subscription.route.send(Command::Progress(*id));
            }
        }
    }

    /// Keeps a settlement for the next host, and makes the channel's next commit wait for it.
    fn record_settlement(
        &self,
        state: &mut State,
        attachment: &Rc<Attachment>,
        offsets: Range<i64>,
        settlement: Settlement,
    ) {
        let Some(last) = attachment.record(offsets, settlement) else { return };
        match state.uncommitted.get_mut(&attachment.part) {
            Some(known) if Rc::ptr_eq(&known.attachment, attachment) => known.last = last,
            ended => {
                state.has_lost_settlements |= ended.is_some_and(|ended| ended.has_lost_explicit());
                let uncommitted =
                    Uncommitted { attachment: Rc::clone(attachment), first_explicit: None, last };
                self.insert_part(&mut state.uncommitted, attachment.part, uncommitted);
            }
        }
    }

    /// Sets the entry of a part. A channel that never commits must not collect deleted queues, so this removes those.
    fn insert_part<T>(&self, parts: &mut BTreeMap<QueuePart, T>, part: QueuePart, entry: T) {
        if parts.insert(part, entry).is_none() && parts.len() >= 16 && parts.len().is_power_of_two() {
            parts.retain(|part, _| self.has_queue(*part));
        }
    }

    fn blames_oldest_delivery(&self, part: QueuePart) -> bool {
        self.messaging
            .topology()
            .queue_by_id(&Uuid(part.queue))
            .is_some_and(|queue| queue.rules().blames_oldest_delivery)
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
        self.end_subscription(id);
        self.subscriptions.remove(&id);
    }

    /// Closes a subscription at its host, if that still has it. It remains only to count settlements.
    pub(super) fn end_subscription(&mut self, id: SubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&id).filter(|it| !it.is_lost) else { return };
        subscription.route.send(Command::Close(None, id));
        subscription.attachment.remove(id);
        for offsets in ranges(&std::mem::take(&mut subscription.held)) {
            subscription.attachment.record(offsets, Settlement::Requeue);
        }
        (subscription.is_lost, subscription.is_consuming) = (true, false);
        subscription.route.unregister(id);
        self.prefetch.close(id);
        if is_injected(InjectedBug::LostDeliveriesFreePrefetch) {
            self.prefetch.settled(subscription.consumer, std::mem::take(&mut subscription.unsettled));
        }
        if let Some(consumer) = subscription.consumer.and_then(|consumer| self.consumers.get_mut(&consumer)) {
            consumer.subscriptions.remove(&id);
        }
        if self.getters.get(&subscription.attachment.part) == Some(&id) {
            self.getters.remove(&subscription.attachment.part);
        }
    }
}

/// Returns the offsets of a set as ascending ranges.
pub(super) fn ranges(offsets: &RangeSet) -> impl Iterator<Item = Range<i64>> {
    offsets.within(i64::MIN..i64::MAX).map(|(range, ())| range)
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
