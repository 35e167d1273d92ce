//! The sending side of a connection: it turns deliveries into `MESSAGE` frames and confirms into `RECEIPT` frames.
//!
//! Receipts are cumulative: a `RECEIPT` is sent only once all messages published before it are stored. If a message
//! cannot be stored, neither its frame nor any later frame gets a receipt.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::{Rc, Weak};

use broker_gateway::limits::SHARED_OUTPUT_BYTES_MIN;
use broker_gateway::{ByteStream, ForcedClose, OpenConnection, Output};
use broker_messaging::Messaging;
use broker_messaging::auth::Client;
use broker_messaging::consume::{self, ConsumerId, Delivery, DeliverySink, Inbox};
use broker_messaging::publish::ConfirmSink;
use broker_messaging::stats::{ChannelInfo, ConnectionInfo, Event};
use broker_metrics::protocols::ClientProtocol;
use futures_util::future::{Either, select};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{Str, Uuid};

use crate::failure::{Failure, Result};
use crate::frame::{FrameWriter, Version};
use crate::handshake::Negotiated;
use crate::message;

/// The `ack` header of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckMode {
    Auto,
    /// An `ACK` or `NACK` also covers the subscription's earlier messages.
    Client,
    ClientIndividual,
}

/// Identifies a delivery within its connection. The `message-id` header is `SESSION.CONSUMER.NUMBER`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeliveryId {
    consumer: ConsumerId,
    number: u64,
}

/// The sending side of a connection. The messaging layer passes it deliveries through [`DeliverySink`] and publisher
/// confirms through [`ConfirmSink`].
pub(crate) struct Outlet {
    pub(crate) messaging: Rc<Messaging>,
    pub(crate) client: Rc<Client>,
    pub(crate) info: Rc<ConnectionInfo>,
    pub(crate) channel: Rc<ChannelInfo>,
    pub(crate) output: Rc<Output>,
    pub(crate) version: Version,
    /// The inbox to resume when the connection has capacity again.
    pub(crate) inbox: RefCell<Weak<Inbox>>,
    session_id: String,
    /// The first failure that did not occur in the reader.
    failure: OnceCell<Failure>,
    /// The `subscription` header and the mode of each consumer.
    consumers: RefCell<BTreeMap<ConsumerId, (Str, AckMode)>>,
    deliveries: Cell<u64>,
    unsettled: RefCell<BTreeMap<DeliveryId, (consume::Receipt, AckMode)>>,
    /// The number of messages that were passed to the publisher.
    published: Cell<u64>,
    /// The number of published messages that have been confirmed, as either stored or failed.
    completed: Cell<u64>,
    /// The number of messages that were stored before the first failure.
    stored: Cell<u64>,
    /// The unsent receipts, each with the value of `stored` that it waits for.
    receipts: RefCell<VecDeque<(u64, Str)>>,
}

/// Returns an ID that is unique in the cluster.
pub(crate) fn unique_id() -> Uuid {
    Uuid((u128::from(reactor::random_u64()) << 64 | u128::from(reactor::random_u64())).to_be_bytes())
}

impl Outlet {
    /// Creates the outlet, and writes `CONNECTED`.
    pub(crate) fn open(messaging: &Rc<Messaging>, stream: &ByteStream, negotiated: Negotiated) -> Rc<Self> {
        let Negotiated { client, info, version, heartbeats } = negotiated;
        let session_id = format!("session-{}", unique_id());
        let output = Output::new(Rc::clone(messaging), Rc::clone(&client), Rc::clone(&info));
        output.use_text_messages(stream);
        output.put_response(|out| {
            let [broker_ms, client_ms] = [heartbeats.broker, heartbeats.client]
                .map(|interval| interval.unwrap_or_default().as_millis());
            let mut frame = FrameWriter::new(out, "CONNECTED", Version::V1_0);
            frame.header("version", version.name());
            frame.header("session", &session_id);
            frame.header("server", concat!("Corelane/", env!("CARGO_PKG_VERSION")));
            frame.header("heart-beat", format_args!("{broker_ms},{client_ms}"));
            frame.finish(&[]);
        });
        Rc::new(Self {
            messaging: Rc::clone(messaging),
            client,
            info,
            channel: Rc::default(),
            output,
            version,
            inbox: RefCell::default(),
            session_id,
            failure: OnceCell::new(),
            consumers: RefCell::default(),
            deliveries: Cell::new(0),
            unsettled: RefCell::default(),
            published: Cell::new(0),
            completed: Cell::new(0),
            stored: Cell::new(0),
            receipts: RefCell::default(),
        })
    }

    /// Returns the reason why the connection must close, if the broker or an administrator has given one.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let forced = |reason: &String| ReplyCode::ConnectionForced.because(reason).into();
        self.failure.get().cloned().or_else(|| self.info.close_reason.borrow().as_ref().map(forced))
    }

    /// Awaits `work`, but drops it as soon as there is a [`Self::failure`].
    pub(crate) async fn unless_failed<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            let notified = pin!(self.info.close_requested.notified());
            if let Either::Left((done, _)) = select(work.as_mut(), notified).await {
                return Ok(done);
            }
        }
    }

    pub(crate) fn record(&self, event: Event, count: u64) {
        self.messaging.stats.record(&self.channel, event, count);
    }

    /// Counts a message that is about to be passed to the publisher.
    pub(crate) fn count_publish(&self, bytes: usize) {
        self.published.update(|count| count + 1);
        self.channel.unconfirmed.update(|count| count + 1);
        self.count_committed(bytes);
    }

    /// Counts a message that gets no confirm, because it was part of a transaction.
    pub(crate) fn count_committed(&self, bytes: usize) {
        self.messaging.traffic(ClientProtocol::Stomp).count_published(1, bytes);
        self.record(Event::Publish, 1);
        self.messaging.stats.stomp.published.add(1);
    }

    /// Returns whether every message so far is known to be stored.
    pub(crate) fn is_all_stored(&self) -> bool {
        self.stored.get() == self.published.get()
    }

    /// Sends a receipt once every message so far is stored.
    pub(crate) fn put_receipt(&self, id: &Str) {
        if self.is_all_stored() {
            self.write_receipt(id);
        } else {
            self.receipts.borrow_mut().push_back((self.published.get(), id.detached()));
        }
    }

    pub(crate) fn pending_receipts(&self) -> usize {
        self.receipts.borrow().len()
    }

    pub(crate) fn add_consumer(&self, consumer: ConsumerId, subscription: Str, mode: AckMode) {
        self.consumers.borrow_mut().insert(consumer, (subscription, mode));
        self.channel.consumers.update(|count| count + 1);
    }

    /// Removes a consumer and returns the ID of its subscription. Its deliveries can still be settled.
    pub(crate) fn remove_consumer(&self, consumer: ConsumerId) -> Option<Str> {
        let (subscription, _) = self.consumers.borrow_mut().remove(&consumer)?;
        self.channel.consumers.update(|count| count - 1);
        Some(subscription)
    }

    /// Returns the unsettled delivery that a `message-id` or `ack` header refers to.
    pub(crate) fn find_unsettled(&self, header: &str) -> Option<DeliveryId> {
        let (consumer, number) = header.strip_prefix(&self.session_id)?.strip_prefix('.')?.split_once('.')?;
        let id = DeliveryId { consumer: ConsumerId(consumer.parse().ok()?), number: number.parse().ok()? };
        self.is_unsettled(id).then_some(id)
    }

    pub(crate) fn is_unsettled(&self, id: DeliveryId) -> bool {
        self.unsettled.borrow().contains_key(&id)
    }

    /// Removes the oldest of the unsettled deliveries that an `ACK` or `NACK` of `id` covers.
    pub(crate) fn take_unsettled(&self, id: DeliveryId) -> Option<consume::Receipt> {
        let mut unsettled = self.unsettled.borrow_mut();
        let oldest = match unsettled.get(&id)? {
            (_, AckMode::Client) => *unsettled.range(DeliveryId { number: 0, ..id }..).next()?.0,
            _ => id,
        };
        self.channel.unacknowledged.update(|count| count - 1);
        unsettled.remove(&oldest).map(|(receipt, _)| receipt)
    }

    fn fail(&self, failure: Failure) {
        if self.failure.set(self.failure().unwrap_or(failure)).is_ok() {
            self.output.stop_deliveries();
            self.info.close_requested.notify_all();
        }
    }

    fn write_receipt(&self, id: &str) {
        self.output.put_response(|out| {
            let mut frame = FrameWriter::new(out, "RECEIPT", self.version);
            frame.header("receipt-id", id);
            frame.finish(&[]);
        });
    }
}

impl DeliverySink for Outlet {
    fn has_capacity(&self) -> bool {
        let has_capacity = self.output.has_capacity();
        if !has_capacity {
            self.output.pause_inbox(0, self.inbox.borrow().clone());
        }
        has_capacity
    }

    fn deliver(&self, consumer: ConsumerId, Delivery { message, is_redelivered, receipt }: Delivery) {
        let consumers = self.consumers.borrow();
        // An inbox delivers only to consumers that are started and not canceled.
        let Some((subscription, mode)) = consumers.get(&consumer) else { return };
        let number = self.deliveries.replace(self.deliveries.get() + 1);
        if let Some(receipt) = receipt {
            self.unsettled.borrow_mut().insert(DeliveryId { consumer, number }, (receipt, *mode));
            self.channel.unacknowledged.update(|count| count + 1);
        }
        self.record(if receipt.is_some() { Event::Deliver } else { Event::DeliverNoAck }, 1);
        self.record(Event::Redeliver, is_redelivered.into());
        self.messaging.stats.stomp.delivered.add(1);
        self.messaging.traffic(ClientProtocol::Stomp).count_delivered(message.bytes());
        self.output.count_delivery(message.bytes());
        let put_headers = |frame: &mut FrameWriter<'_>| {
            let id = format_args!("{}.{}.{number}", self.session_id, consumer.0);
            frame.header("subscription", subscription);
            frame.header("message-id", id);
            if receipt.is_some() && self.version == Version::V1_2 {
                frame.header("ack", id);
            }
            frame.header("redelivered", is_redelivered);
            message::put_headers(frame, &message);
        };
        if message.body.len() < SHARED_OUTPUT_BYTES_MIN {
            self.output.put_delivery(|out| {
                let mut frame = FrameWriter::new(out, "MESSAGE", self.version);
                put_headers(&mut frame);
                frame.finish(&message.body);
            });
        } else {
            self.output.put_shared(&message.body, |buffer, body| {
                put_headers(&mut FrameWriter::new(&mut buffer.encoded, "MESSAGE", self.version));
                FrameWriter::finish_shared(buffer, body);
            });
        }
    }

    fn canceled(&self, consumer: ConsumerId) {
        let id = self.remove_consumer(consumer).unwrap_or_default();
        let detail = format!("the queue of subscription '{id}' was deleted or is no longer accessible");
        self.fail(Failure::forced("Server cancelled subscription", detail));
    }

    fn failed(&self, consumer: Option<ConsumerId>, exception: Exception) {
        let id = consumer.and_then(|consumer| self.remove_consumer(consumer)).unwrap_or_default();
        let detail = format!("subscription '{id}' has ended: {}", exception.reason);
        self.fail(Failure::forced("Server cancelled subscription", detail));
    }
}

impl ConfirmSink for Outlet {
    fn confirm(&self, last: u64, is_stored: bool) {
        let (previous, mut receipts) = (self.completed.replace(last), self.receipts.borrow_mut());
        self.channel.unconfirmed.set(self.published.get() - last);
        self.record(if is_stored { Event::Confirm } else { Event::PublishFailed }, last - previous);
        if !is_stored {
            self.fail(Failure::not_stored().with_receipt(receipts.front().map(|(_, id)| id)));
        } else if self.stored.get() == previous {
            self.stored.set(last);
            while let Some((_, id)) = receipts.pop_front_if(|(awaited, _)| *awaited <= last) {
                self.write_receipt(&id);
            }
            if receipts.is_empty() {
                receipts.shrink_to_fit();
            }
        }
    }
}

impl OpenConnection for Outlet {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_blocked(&self) -> bool {
        self.info.is_blocked.get()
    }

    fn force_close(&self, reason: ForcedClose) {
        self.fail(Exception::from(reason).into());
    }
}
