//! Turns deliveries and the results of publishes into the frames of one channel, and assigns their tags.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::rc::{Rc, Weak};

use broker_messaging::Message;
use broker_messaging::consume::{ConsumerId, Delivery, DeliverySink, Inbox, Receipt};
use broker_messaging::publish::ConfirmSink;
use broker_messaging::stats::{ChannelInfo, Event};
use broker_metrics::discards::{Reason, Resource};
use broker_metrics::protocols::ClientProtocol;
use wire::amqp::method::{BasicAck, BasicCancel, BasicDeliver, BasicGetOk, BasicNack, BasicReturn, Method};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;

use crate::limits;
use crate::session::Session;

/// Starts to close the channel of an outlet because of an error that no frame has caused.
pub(super) type CloseChannel = Box<dyn FnOnce(Exception)>;

/// The sending side of a channel. The messaging layer may keep it after the channel is closed.
pub(super) struct Outlet {
    pub(super) number: u16,
    pub(super) info: Rc<ChannelInfo>,
    /// The inbox to resume when the connection has capacity again.
    pub(super) inbox: RefCell<Weak<Inbox>>,
    session: Rc<Session>,
    is_closed: Cell<bool>,
    /// Closes the channel with an error. It is taken by the first consumer that fails.
    close_channel: Cell<Option<CloseChannel>>,
    /// The tags of the consumers, and the same consumers by tag.
    consumers: RefCell<(BTreeMap<ConsumerId, Str>, BTreeMap<Str, ConsumerId>)>,
    /// While cancellations are deferred, the tags of the consumers that the broker has canceled.
    deferred_cancels: RefCell<Option<Vec<Str>>>,
    last_delivery_tag: Cell<u64>,
    /// The deliveries that the client has not settled, by delivery tag.
    unsettled: RefCell<BTreeMap<u64, Receipt>>,
    /// The number of messages that were passed to the publisher, and the number that have a result.
    published: Cell<u64>,
    completed: Cell<u64>,
    /// In confirm mode, the number of messages that were published before `confirm.select`.
    confirms_after: Cell<Option<u64>>,
}

impl Outlet {
    pub(super) fn new(session: &Rc<Session>, number: u16, close_channel: CloseChannel) -> Self {
        Self {
            number,
            info: Rc::default(),
            inbox: RefCell::default(),
            session: Rc::clone(session),
            is_closed: Cell::new(false),
            close_channel: Cell::new(Some(close_channel)),
            consumers: RefCell::default(),
            deferred_cancels: RefCell::default(),
            last_delivery_tag: Cell::new(0),
            unsettled: RefCell::default(),
            published: Cell::new(0),
            completed: Cell::new(0),
            confirms_after: Cell::new(None),
        }
    }

    /// Discards all further frames, because the client may reuse the channel number.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
    }

    pub(super) fn put_method(&self, method: impl Into<Method>) {
        if !self.is_closed.get() {
            self.session.put_method(self.number, method);
        }
    }

    pub(super) fn record(&self, event: Event, count: u64) {
        self.session.messaging.stats.record(&self.info, event, count);
    }

    /// Confirms the messages that are published from now on. Repeating this changes nothing.
    pub(super) fn enable_confirms(&self) {
        self.confirms_after.update(|after| after.or(Some(self.published.get())));
        self.info.has_confirms.set(true);
    }

    /// Counts a message that is about to be passed to the publisher.
    pub(super) fn count_publish(&self, message: &Message) {
        self.published.update(|count| count + 1);
        self.info.unconfirmed.set(self.published.get() - self.completed.get());
        self.count_committed(message);
    }

    /// Counts a message that gets no confirm, because it was part of a transaction.
    pub(super) fn count_committed(&self, message: &Message) {
        self.session.messaging.traffic(ClientProtocol::Amqp).count_published(1, message.bytes());
        self.record(Event::Publish, 1);
    }

    /// Returns an unroutable message to the client.
    pub(super) fn put_return(&self, message: &Message) {
        let (code, exchange, routing_key) = (ReplyCode::NoRoute, message.exchange(), message.routing_key());
        let reply_text = Str::from_static(code.name());
        self.put_message(BasicReturn { reply_code: code as u16, reply_text, exchange, routing_key }, message);
        self.record(Event::Return, 1);
    }

    pub(super) fn consumer(&self, tag: &str) -> Option<ConsumerId> {
        self.consumers.borrow().1.get(tag).copied()
    }

    pub(super) fn consumers(&self) -> Vec<ConsumerId> {
        self.consumers.borrow().0.keys().copied().collect()
    }

    pub(super) fn add_consumer(&self, consumer: ConsumerId, tag: Str) {
        let (tags, by_tag) = &mut *self.consumers.borrow_mut();
        tags.insert(consumer, tag.clone());
        by_tag.insert(tag, consumer);
        self.info.consumers.set(tags.len() as u32);
    }

    /// Removes a consumer and returns its tag.
    pub(super) fn remove_consumer(&self, consumer: ConsumerId) -> Option<Str> {
        let (tags, by_tag) = &mut *self.consumers.borrow_mut();
        let tag = tags.remove(&consumer)?;
        by_tag.remove(&tag);
        self.info.consumers.set(tags.len() as u32);
        Some(tag)
    }

    /// Runs `operation`, and only afterwards notifies the client of the consumers that were canceled meanwhile.
    pub(super) async fn defer_cancels<T>(&self, operation: impl Future<Output = T>) -> T {
        self.deferred_cancels.replace(Some(Vec::new()));
        let result = operation.await;
        for consumer_tag in self.deferred_cancels.take().unwrap_or_default() {
            self.put_method(BasicCancel { consumer_tag, no_wait: true });
        }
        result
    }

    /// Sends the response to a `basic.get` that has found a message.
    pub(super) fn put_get_ok(&self, delivery: Delivery, message_count: u32) {
        let delivery_tag = self.register(&delivery, [Event::Get, Event::GetNoAck]);
        let Delivery { message, is_redelivered: redelivered, .. } = delivery;
        let (exchange, routing_key) = (message.exchange(), message.routing_key());
        self.put_message(
            BasicGetOk { delivery_tag, redelivered, exchange, routing_key, message_count },
            &message,
        );
    }

    /// Delivers a direct reply, or disconnects a client that is too far behind.
    pub(super) fn put_reply(&self, consumer_tag: Str, message: Message) {
        if self.session.output.unsent_bytes() < limits::UNSENT_REPLY_BYTES_MAX {
            self.put_delivery(consumer_tag, Delivery { message, is_redelivered: false, receipt: None });
        } else {
            let Session { messaging, client, .. } = &*self.session;
            messaging.context.shard.discards.count(
                Reason::SlowSubscriber,
                Resource::exchange(&client.vhost, ""),
                1,
            );
            let reason = "subscriber is too slow: it is not reading its direct replies";
            self.session.fail(ReplyCode::ConnectionForced.because(reason));
        }
    }

    /// Removes the delivery with this tag, or with `multiple` all up to it, and passes each to `settle`. With
    /// `multiple`, the tag 0 selects all deliveries.
    pub(super) fn take_unsettled(
        &self,
        tag: u64,
        multiple: bool,
        mut settle: impl FnMut(u64, Receipt),
    ) -> Result<(), Exception> {
        let is_all = multiple && tag == 0;
        if !is_all && !self.unsettled.borrow().contains_key(&tag) {
            return Err(ReplyCode::PreconditionFailed.because(format!("unknown delivery tag {tag}")));
        }
        // `settle` may cause new deliveries, which are not selected.
        let last = if is_all { self.last_delivery_tag.get() } else { tag };
        let take_next = || {
            let mut unsettled = self.unsettled.borrow_mut();
            if multiple {
                unsettled.first_entry().filter(|entry| *entry.key() <= last).map(OccupiedEntry::remove_entry)
            } else {
                unsettled.remove_entry(&tag)
            }
        };
        while let Some((tag, receipt)) = take_next() {
            self.info.unacknowledged.update(|count| count - 1);
            settle(tag, receipt);
        }
        Ok(())
    }

    /// Adds a delivery that the client must settle.
    pub(super) fn add_unsettled(&self, tag: u64, receipt: Receipt) {
        self.unsettled.borrow_mut().insert(tag, receipt);
        self.info.unacknowledged.update(|count| count + 1);
    }

    fn put_delivery(&self, consumer_tag: Str, delivery: Delivery) {
        let delivery_tag = self.register(&delivery, [Event::Deliver, Event::DeliverNoAck]);
        let Delivery { message, is_redelivered: redelivered, .. } = delivery;
        let (exchange, routing_key) = (message.exchange(), message.routing_key());
        self.put_message(
            BasicDeliver { consumer_tag, delivery_tag, redelivered, exchange, routing_key },
            &message,
        );
    }

    /// Counts a delivery as one of two events, depending on whether it needs an acknowledgement, and returns its tag.
    fn register(&self, delivery: &Delivery, [with_ack, without_ack]: [Event; 2]) -> u64 {
        let tag = self.last_delivery_tag.get() + 1;
        self.last_delivery_tag.set(tag);
        if let Some(receipt) = delivery.receipt {
            self.add_unsettled(tag, receipt);
        }
        self.record(if delivery.receipt.is_some() { with_ack } else { without_ack }, 1);
        if delivery.is_redelivered {
            self.record(Event::Redeliver, 1);
        }
        self.session.messaging.traffic(ClientProtocol::Amqp).count_delivered(delivery.message.bytes());
        self.session.output.count_delivery(delivery.message.bytes());
        tag
    }

    fn put_message(&self, method: impl Into<Method>, message: &Message) {
        if !self.is_closed.get() {
            self.session.put_message(self.number, method, message);
        }
    }
}

impl DeliverySink for Outlet {
    fn has_capacity(&self) -> bool {
        let has_capacity = self.session.output.has_capacity();
        if !has_capacity && !self.is_closed.get() {
            self.session.output.pause_inbox(self.number.into(), self.inbox.borrow().clone());
        }
        has_capacity
    }

    fn deliver(&self, consumer: ConsumerId, delivery: Delivery) {
        let tag = self.consumers.borrow().0.get(&consumer).cloned();
        // An inbox delivers only to consumers that are started and not canceled.
        if let Some(tag) = tag {
            self.put_delivery(tag, delivery);
        }
    }

    fn canceled(&self, consumer: ConsumerId) {
        if let Some(consumer_tag) = self.remove_consumer(consumer)
            && self.session.has_capability("consumer_cancel_notify")
            && !self.session.close_if_isolated()
        {
            match self.deferred_cancels.borrow_mut().as_mut() {
                Some(tags) => tags.push(consumer_tag),
                None => self.put_method(BasicCancel { consumer_tag, no_wait: true }),
            }
        }
    }

    fn failed(&self, consumer: Option<ConsumerId>, exception: Exception) {
        if let Some(consumer) = consumer {
            self.remove_consumer(consumer);
        }
        if exception.code.closes_connection() {
            self.session.fail(exception);
        } else if let Some(close_channel) = self.close_channel.take() {
            close_channel(exception);
        }
    }
}

impl ConfirmSink for Outlet {
    fn confirm(&self, last: u64, is_stored: bool) {
        let previous = self.completed.replace(last);
        self.info.unconfirmed.set(self.published.get() - last);
        if !is_stored {
            self.record(Event::PublishFailed, last - previous);
        }
        let Some(after) = self.confirms_after.get().filter(|after| last > previous.max(*after)) else {
            return;
        };
        let (delivery_tag, count) = (last - after, last - previous.max(after));
        if is_stored {
            self.put_method(BasicAck { delivery_tag, multiple: count > 1 });
            self.record(Event::Confirm, count);
        } else {
            self.put_method(BasicNack { delivery_tag, multiple: count > 1, requeue: false });
        }
    }
}
