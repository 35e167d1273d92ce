//! The consumers of a channel: their subscriptions at the hosts of their queues, their prefetch limits, and their
//! acknowledgements.
//!
//! A consumer has one *subscription* for each part of its queue, and a channel has one for each part on which it uses
//! `basic.get`. A subscription holds its unsettled messages at one host, and travels in the *session* between this
//! shard and the host's. If the host ends, the subscription continues at the next one with its unsettled messages. If
//! a host loses contact with this shard, the subscription is lost: its messages are requeued, and the consumer
//! subscribes again without its client noticing. An exclusive or single active consumer fails instead.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod annotating;
pub(crate) mod arguments;
pub(crate) mod attachment;
mod channel;
pub(crate) mod endpoint;
mod link_credit;
mod prefetch;
pub(crate) mod protocol;
pub(crate) mod retry;
mod session;
mod settlement_log;
mod sources;
mod subscribe;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};

use broker_config::ids::ShardAddress;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::join::join_all;
use reactor::sync::Notify;
use wire::amqp::{Exception, Table};
use wire::kafka::Str;

use self::attachment::Attachment;
use self::channel::Channel;
pub use self::protocol::Wanted;
use self::protocol::{Batch, Command, Event, ProcessId, SubscriptionId};
use self::session::Session;
use crate::auth::Client;
use crate::limits::{CLOSE_WAIT_MAX, CONSUMER_CHECK_INTERVAL, HOST_WAIT_MAX};
pub use crate::store::Settlement;
use crate::topology::QueuePart;
use crate::{Message, Messaging};

/// The consuming state of one shard.
#[derive(Default)]
pub(crate) struct Consuming {
    /// The sessions, by the shard of their hosts.
    sessions: RefCell<BTreeMap<ShardAddress, Weak<Session>>>,
    attachments: RefCell<BTreeMap<QueuePart, Weak<Attachment>>>,
    process: OnceCell<ProcessId>,
    /// The channels that may have settlements or credit to send.
    unflushed: RefCell<VecDeque<Weak<Channel>>>,
    has_unflushed: Notify,
    last_id: Cell<u64>,
}

impl Consuming {
    fn process(&self) -> ProcessId {
        *self.process.get_or_init(|| SubscriptionId(reactor::random_u64()).process())
    }

    fn next_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }
}

/// Identifies a consumer within its [`Inbox`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId(pub u64);

/// Identifies a delivery that has not been settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    subscription: SubscriptionId,
    offset: i64,
}

impl Receipt {
    /// Returns the offset of the message in its part of the queue.
    pub fn offset(self) -> i64 {
        self.offset
    }
}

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
    /// Whether [`Inbox::set_credit`] limits the deliveries, instead of `prefetch`. It has no effect with `no_ack`.
    pub uses_credit: bool,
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

/// Receives the deliveries of an [`Inbox`]. It must not call the inbox, except for [`Inbox::settle`].
pub trait DeliverySink {
    /// Returns whether the client is keeping up. After returning `false`, the sink must call [`Inbox::resume`] once
    /// it has capacity again. A bounded number of deliveries may still arrive.
    fn has_capacity(&self) -> bool;

    /// Delivers a message.
    fn deliver(&self, consumer: ConsumerId, delivery: Delivery);

    /// Reports that the broker has canceled a consumer because its queue, or the source of that queue, was deleted.
    fn canceled(&self, consumer: ConsumerId);

    /// Reports that the broker has ended a consumer whose queue still exists. Many clients ignore a cancellation, so the
    /// sink must report an error from which they recover. `consumer` is `None` if a delivery has timed out that came
    /// from [`Inbox::get`] or from a canceled consumer.
    ///
    /// The code is `PRECONDITION_FAILED` for a consumer timeout, `ACCESS_REFUSED` for a lost permission, and
    /// `CONNECTION_FORCED` for an exclusive or single active consumer that has lost contact with its queue.
    fn failed(&self, consumer: Option<ConsumerId>, exception: Exception);
}

/// The consumers of one channel, and its unsettled deliveries. Dropping it requeues those.
pub struct Inbox {
    channel: Rc<Channel>,
}

impl Inbox {
    /// Creates an inbox. `channel` identifies it in statistics.
    pub fn new(
        messaging: &Rc<Messaging>,
        client: &Rc<Client>,
        channel: u16,
        sink: Rc<dyn DeliverySink>,
    ) -> Self {
        Self { channel: Rc::new(Channel::new(messaging, client, channel, sink)) }
    }

    /// Authorizes and registers a consumer. It receives nothing before [`Self::start`].
    pub async fn consume(&self, queue: &str, options: ConsumeOptions) -> Result<ConsumerId, Exception> {
        let queue = self.readable_queue(queue)?;
        arguments::check_consumer(&queue, &options)?;
        self.channel.consume(queue, options).await
    }

    /// Starts the deliveries to a consumer.
    pub fn start(&self, consumer: ConsumerId) {
        self.channel.start(consumer);
    }

    /// Ends a consumer. Its unsettled deliveries can still be settled. Returns once the host has removed it and, if
    /// that deletes an auto-delete queue, the queue is gone.
    pub async fn cancel(&self, consumer: ConsumerId) {
        let _ = reactor::timeout(CLOSE_WAIT_MAX, self.channel.cancel(consumer)).await;
    }

    /// Authorizes the client and takes one message, if there is one. Also returns the number of ready messages.
    pub async fn get(&self, queue: &str, no_ack: bool) -> Result<Option<(Delivery, u32)>, Exception> {
        let queue = self.readable_queue(queue)?;
        let (mut deliveries, ready) = self.channel.take(&queue, Wanted::Next(1), no_ack).await?;
        Ok(deliveries.pop().map(|delivery| (delivery, ready)))
    }

    /// Like [`Self::get`], for messages of one part of the queue, which must be settled. Below the cluster version of
    /// [`broker_metadata::version::SINGLE_REDRIVES`], this takes the next message, whatever is wanted.
    pub async fn take(&self, queue: &str, wanted: Wanted) -> Result<(Vec<Delivery>, u32), Exception> {
        let queue = self.readable_queue(queue)?;
        self.channel.take(&queue, wanted, false).await
    }

    /// Settles a delivery. Settlements are sent in batches. They are ignored if the subscription was lost.
    pub fn settle(&self, receipt: Receipt, settlement: Settlement) {
        self.channel.settle(receipt, settlement);
    }

    /// Records that the client has gone without closing. A JMS queue then counts one failed delivery for each consumer:
    /// the first that is requeued afterwards, or else its lowest unsettled offset. A message that crashes its consumer
    /// therefore reaches the delivery limit without the messages that were prefetched behind it.
    pub fn note_client_lost(&self) {
        self.channel.note_client_lost();
    }

    /// Adds annotations to the later deliveries and the dead letter of a message. Call this before [`Self::settle`]. If
    /// they are invalid or exceed a limit, [`DeliverySink::failed`] is called now or later, and must end the consumer.
    pub fn annotate(&self, receipt: Receipt, annotations: &wire_amqp10::Map) {
        self.channel.annotate(receipt, annotations);
    }

    /// Changes the prefetch limit of a running consumer.
    pub fn set_prefetch(&self, consumer: ConsumerId, prefetch: u16) {
        self.channel.set_prefetch(consumer, prefetch);
    }

    /// Sets the number of further messages that a consumer with `uses_credit` may receive. It starts at 0, and survives
    /// a failover.
    pub fn set_credit(&self, consumer: ConsumerId, messages: u32) {
        self.channel.set_credit(consumer, messages);
    }

    /// Waits until a consumer has used its credit, or has received every message that is ready for it. This continues
    /// through a failover, is cancel-safe, and leaves the unused credit in place.
    ///
    /// Returns `false` after [`HOST_WAIT_MAX`].
    pub async fn drain(&self, consumer: ConsumerId) -> bool {
        reactor::timeout(HOST_WAIT_MAX, self.channel.drain(consumer)).await.is_ok()
    }

    /// Waits until the hosts of a consumer have received a reduction of its credit. This has no time limit.
    pub async fn reach_hosts(&self, consumer: ConsumerId) {
        self.channel.reach_hosts(consumer).await;
    }

    /// Returns `false` if an unsettled delivery is known to be back in its queue, because its subscription was lost.
    pub fn is_held(&self, receipt: Receipt) -> bool {
        self.channel.is_held(receipt)
    }

    /// Limits the unsettled deliveries of all consumers together. 0 means no limit.
    pub fn set_shared_prefetch(&self, prefetch: u16) {
        self.channel.state.borrow_mut().prefetch.set_shared_limit(prefetch);
        self.channel.schedule_flush();
    }

    /// Continues deliveries after [`DeliverySink::has_capacity`] returned `false`.
    pub fn resume(&self) {
        self.channel.clear_overshoot();
        self.channel.schedule_flush();
    }

    /// Waits until the hosts have applied all settlements so far, so that a later count or `basic.get` reflects
    /// them. This does not wait if there are none.
    pub async fn synchronize(&self) {
        self.channel.flush();
        let hosts = std::mem::take(&mut self.channel.state.borrow_mut().unsynchronized);
        if !hosts.is_empty() {
            // A new host applies the settlements before it serves any request.
            let routes =
                hosts.values().filter_map(|attachment| attachment.current_route(&self.channel.messaging));
            let replies = routes.map(|route| route.request(Command::Synchronize));
            let _ = reactor::timeout(HOST_WAIT_MAX, join_all(replies)).await;
        }
    }

    /// Waits until all settlements so far are committed. Returns `false` if any may not have taken effect.
    pub async fn commit(&self) -> bool {
        reactor::timeout(HOST_WAIT_MAX, self.channel.commit()).await.unwrap_or(false)
    }

    /// Settles deliveries, and waits like [`Self::commit`] for only these settlements. Calls may overlap.
    pub async fn settle_and_commit(&self, settlements: &[(Receipt, Settlement)]) -> bool {
        reactor::timeout(HOST_WAIT_MAX, self.channel.settle_and_commit(settlements)).await.unwrap_or(false)
    }

    /// Cancels all consumers, requeues the unsettled deliveries in order, and waits like [`Self::commit`].
    pub async fn close(&self) {
        let replies = self.channel.close();
        let closed = async {
            join_all(replies).await;
            self.channel.commit().await
        };
        let _ = reactor::timeout(CLOSE_WAIT_MAX, closed).await;
    }

    fn readable_queue(&self, name: &str) -> Result<std::sync::Arc<QueueDefinition>, Exception> {
        self.channel.client.readable_queue(&self.channel.messaging, name)
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.channel.close();
    }
}

/// The events of a session, from the shard of its hosts.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) struct Request {
    pub(crate) from: ShardAddress,
    pub(crate) batch: Batch<Event>,
}

/// The response to a [`Request`].
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Response {
    Accepted,
    UnknownSession,
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    let session = messaging.consuming.sessions.borrow().get(&request.from).and_then(Weak::upgrade);
    if session.is_some_and(|session| session.receive(request.batch)) {
        Response::Accepted
    } else {
        Response::UnknownSession
    }
}

/// Starts the task that flushes channels. It runs after the task of a connection has handled all the frames that it
/// has read, so their settlements travel together. Also starts [`enforce_access`].
pub(crate) fn start(messaging: &Rc<Messaging>) {
    endpoint::spawn("consume-access", enforce_access(Rc::clone(messaging))).detach();
    let messaging = Rc::clone(messaging);
    endpoint::spawn("consume-flush", async move {
        let consuming = &messaging.consuming;
        loop {
            let next = consuming.unflushed.borrow_mut().pop_front();
            match next.map(|channel| channel.upgrade()) {
                Some(Some(channel)) => channel.flush_as_scheduled(),
                Some(None) => {}
                None => consuming.has_unflushed.notified().await,
            }
            reactor::yield_if_needed().await;
        }
    })
    .detach();
}

/// Cancels the consumers that a metadata change has left without permission. Each delivery is checked too, but an idle
/// consumer would otherwise keep its place as the exclusive or single active one.
async fn enforce_access(messaging: Rc<Messaging>) {
    let shard = &messaging.context.shard;
    loop {
        let version = shard.image_version();
        let attachments: Vec<_> = messaging.consuming.attachments.borrow().values().cloned().collect();
        for (id, channel) in attachments.iter().filter_map(Weak::upgrade).flat_map(|it| it.subscribers()) {
            // The gateway closes the whole connection of a revoked client, with a more precise reason.
            if let Some(channel) = channel.upgrade().filter(|it| !it.client.is_revoked(&messaging)) {
                channel.cancel_if_unauthorized(id);
            }
            reactor::yield_if_needed().await;
        }
        drop(attachments);
        reactor::sleep(CONSUMER_CHECK_INTERVAL).await;
        shard.wait_for_image(version + 1).await;
    }
}
