//! The consumers of a channel: their subscriptions at the hosts of their queues, their prefetch limits, and their
//! acknowledgements.

use std::rc::Rc;

use wire::amqp::{Exception, Table};
use wire::kafka::Str;

use crate::auth::Client;
pub use crate::store::Settlement;
use crate::{Message, Messaging};

/// The consuming state of one shard.
#[derive(Default)]
pub(crate) struct Consuming {}

/// Identifies a consumer within its [`Inbox`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId(pub u64);

/// Identifies a delivery that has not been settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {}

/// The parameters of a consumer.
#[derive(Debug, Clone, Default)]
pub struct ConsumeOptions {
    /// The consumer tag, for statistics.
    pub tag: Str,
    /// Whether messages are acknowledged as they are delivered.
    pub no_ack: bool,
    /// Whether the consumer must be the queue's only one.
    pub is_exclusive: bool,
    /// The maximum number of unsettled deliveries, or 0 for no limit.
    pub prefetch: u16,
    /// Arguments such as `x-priority` and `x-stream-offset`.
    pub arguments: Table,
}

/// A message for a consumer.
#[derive(Debug)]
pub struct Delivery {
    /// The message, including headers that the queue adds, such as `x-delivery-count`.
    pub message: Message,
    /// Whether the message may have been delivered before.
    pub is_redelivered: bool,
    /// The value to pass to [`Inbox::settle`], or `None` with `no_ack`.
    pub receipt: Option<Receipt>,
}

/// Receives the deliveries of an [`Inbox`]. Its methods must not call the inbox.
pub trait DeliverySink {
    /// Returns whether the client is keeping up. After returning `false`, the sink must call [`Inbox::resume`] once
    /// it has capacity again. A bounded number of deliveries may still arrive.
    fn has_capacity(&self) -> bool;

    /// Delivers a message.
    fn deliver(&self, consumer: ConsumerId, delivery: Delivery);

    /// Reports that the broker has canceled a consumer, for example because its queue was deleted.
    fn canceled(&self, consumer: ConsumerId);
}

/// The consumers of one channel, and its unsettled deliveries. Dropping it requeues those.
pub struct Inbox {}

impl Inbox {
    /// Creates an inbox. `channel` identifies it in statistics.
    pub fn new(
        _messaging: &Rc<Messaging>,
        _client: &Rc<Client>,
        _channel: u16,
        _sink: Rc<dyn DeliverySink>,
    ) -> Self {
        todo!()
    }

    /// Authorizes and registers a consumer. It receives nothing before [`Self::start`].
    pub async fn consume(&self, _queue: &str, _options: ConsumeOptions) -> Result<ConsumerId, Exception> {
        todo!()
    }

    /// Starts the deliveries to a consumer.
    pub fn start(&self, _consumer: ConsumerId) {
        todo!()
    }

    /// Ends a consumer. Its unsettled deliveries can still be settled. Returns once the host has removed it and, if
    /// that deletes an auto-delete queue, the queue is gone.
    pub async fn cancel(&self, _consumer: ConsumerId) {
        todo!()
    }

    /// Authorizes the client and takes one message, if there is one. Also returns the number of ready messages.
    pub async fn get(&self, _queue: &str, _no_ack: bool) -> Result<Option<(Delivery, u32)>, Exception> {
        todo!()
    }

    /// Settles a delivery. Settlements are sent in batches. One for a host that has since been replaced is ignored.
    pub fn settle(&self, _receipt: Receipt, _settlement: Settlement) {
        todo!()
    }

    /// Changes the prefetch limit of a running consumer.
    pub fn set_prefetch(&self, _consumer: ConsumerId, _prefetch: u16) {
        todo!()
    }

    /// Limits the unsettled deliveries of all consumers together. 0 means no limit.
    pub fn set_shared_prefetch(&self, _prefetch: u16) {
        todo!()
    }

    /// Continues deliveries after [`DeliverySink::has_capacity`] returned `false`.
    pub fn resume(&self) {
        todo!()
    }

    /// Waits until the hosts have applied all settlements so far, so that a later count or `basic.get` reflects
    /// them. This does not wait if there are none.
    pub async fn synchronize(&self) {
        todo!()
    }

    /// Waits until all settlements so far are committed. Returns `false` if any may have been lost in a failover.
    pub async fn commit(&self) -> bool {
        todo!()
    }

    /// Cancels all consumers, requeues the unsettled deliveries in order, and waits like [`Self::commit`].
    pub async fn close(&self) {
        todo!()
    }
}

/// The requests that this module serves.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Request {
    Placeholder,
}

/// The response to a [`Request`].
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Response {
    Placeholder,
}

pub(crate) async fn serve(_messaging: Rc<Messaging>, _request: Request) -> Response {
    todo!()
}
