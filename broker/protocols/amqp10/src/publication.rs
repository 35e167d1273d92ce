//! A message from a client, between its conversion and its outcome. Publishing links and commits share this path.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::message::group;
use broker_messaging::publish::{self, ConfirmSink, Publisher, Routes};
use broker_messaging::stats::Event;
use broker_messaging::{DuplicateId, Message, declare};
use broker_metadata::messaging::queue::{JMS_DEFAULT_PRIORITY, QueueDefinition};
use broker_metrics::discards::{Reason, Resource};
use broker_metrics::protocols::ClientProtocol;
use bytes::Bytes;
use tracing::info;
use wire::amqp::properties::{EXPIRATION_MS_MAX, Properties};
use wire_amqp10::{Outcome, Sections, Value, condition};

use crate::address::Address;
use crate::failure::{Failure, Result};
use crate::limits;
use crate::link::Link;
use crate::peer::Peer;

/// The annotations and application properties with which ActiveMQ Classic repeats a message.
const REPETITIONS: [&str; 4] =
    ["x-opt-delivery-repeat", "x-opt-delivery-cron", "AMQ_SCHEDULED_REPEAT", "AMQ_SCHEDULED_CRON"];

/// A converted message and its destination.
pub(crate) struct Publication {
    pub(crate) message: Message,
    pub(crate) address: Rc<Address>,
    /// See [`Address::is_temporary`].
    is_temporary: bool,
    /// The delivery time, in milliseconds since the Unix epoch.
    deliver_at_ms: Option<i64>,
    delay_queue: Option<Arc<QueueDefinition>>,
    routes: Routes,
}

/// The way in which the client learns the result of a message.
#[derive(Clone, Copy)]
pub(crate) enum Report {
    /// By the outcome of the delivery with this ID.
    Disposition(u32),
    /// The message is presettled, so only the end of its link can report a failure. A JMS producer is cached and never
    /// replaced, so there the message is counted as discarded instead.
    Presettled,
}

/// Sends the messages of one link to their queues, and reports the results.
pub(crate) struct Outlet {
    pub(crate) publisher: Publisher,
    confirms: Rc<Confirms>,
    destination: RefCell<Destination>,
}

/// The place in which the next message of a link needs space.
enum Destination {
    Unknown,
    /// An exchange and a routing key.
    Address(Bytes, Bytes),
    DelayQueue,
}

struct Confirms {
    link: Rc<Link>,
    /// The link's target, unless it is anonymous.
    target: OnceCell<Rc<Address>>,
    /// The number of messages that have a result.
    completed: Cell<u64>,
    /// The messages that follow them.
    pending: RefCell<VecDeque<Report>>,
}

impl Publication {
    /// Converts the `sections` of `payload`. The body remains a slice of `payload`.
    pub(crate) fn new(
        peer: &Peer,
        address: Rc<Address>,
        sections: &Sections<'_>,
        payload: &Bytes,
    ) -> Result<Self> {
        let (now_ms, mut properties) = (reactor::wall_clock_ms(), Vec::new());
        let priority = address.is_bare.then_some(JMS_DEFAULT_PRIORITY);
        let body = payload.slice(sections.to_stored(peer.origin, priority, now_ms, &mut properties));
        let bytes_max = peer.body_bytes_max(address.is_bare);
        if body.len() > bytes_max {
            let reason = format!("the body has {} bytes, and the maximum is {bytes_max}", body.len());
            return Err(Failure::link(condition::MESSAGE_SIZE_EXCEEDED, reason));
        }
        let mut message = Message {
            exchange: address.exchange.as_bytes().clone(),
            routing_key: address.key_for(sections.subject())?.as_bytes().clone(),
            properties: properties.into(),
            body,
            forwarded: None,
            duplicate_id: None,
        };
        if address.is_bare {
            message.duplicate_id = duplicate_id(sections, &message)?;
            if let Some(id) = group_id(sections) {
                message.join_group(id);
            }
        }
        let deliver_at_ms = delivery_time(sections, address.is_bare, now_ms)?.filter(|at_ms| *at_ms > now_ms);
        if let Some(due_ms) = deliver_at_ms
            && let Some(expiry_ms) = sections.absolute_expiry_time()
        {
            // A time to live starts when the message is due, but in JMS it includes the delay.
            let (ttl_ms, mut encoded) =
                ((expiry_ms - due_ms).clamp(0, EXPIRATION_MS_MAX).to_string(), Vec::new());
            Properties { expiration: Some(ttl_ms.as_bytes()), ..message.properties() }.encode(&mut encoded);
            message.properties = encoded.into();
        }
        let is_temporary = address.is_temporary(peer);
        Ok(Self {
            message,
            address,
            is_temporary,
            deliver_at_ms,
            delay_queue: None,
            routes: Routes::default(),
        })
    }

    /// Returns whether [`Self::prepare`] must be called before the message is sent.
    pub(crate) fn needs_preparation(&self, peer: &Peer) -> bool {
        self.deliver_at_ms.is_some() || !self.address.exists(peer)
    }

    /// Finds or creates the destination and any delay queue. Fails with `not-found` if the destination is missing.
    pub(crate) async fn prepare(&mut self, peer: &Peer) -> Result {
        self.address.authorize_writing(peer)?;
        if !self.is_temporary {
            self.address.ensure(peer).await?;
        }
        if self.deliver_at_ms.is_some() {
            self.delay_queue = Some(declare::system_delay_queue(&peer.messaging, &peer.client.vhost).await?);
        }
        Ok(())
    }

    /// Authorizes, validates and routes the message. Returns `false` if it has no destination, unless it is for a topic
    /// or a temporary queue.
    pub(crate) fn route(&mut self, publisher: &Publisher) -> Result<bool> {
        self.routes = publisher.route(&mut self.message)?;
        if self.routes.drops_message() && !self.address.is_topic && !self.is_temporary {
            return Ok(false);
        }
        if let (Some(queue), Some(at_ms)) = (&self.delay_queue, self.deliver_at_ms) {
            self.routes = publisher.delay(&self.routes, &mut self.message, queue, at_ms)?;
        }
        self.routes.check_size(&self.message)?;
        Ok(true)
    }

    /// Returns the result of [`Self::route`].
    pub(crate) fn routed(&self) -> (&Routes, &Message) {
        (&self.routes, &self.message)
    }

    /// Like [`Self::route`], but fails with `not-found` instead of returning `false`.
    pub(crate) fn route_or_fail(&mut self, publisher: &Publisher) -> Result {
        if self.route(publisher)? {
            return Ok(());
        }
        let (exchange, key) = (self.message.exchange(), self.message.routing_key());
        Err(Failure::link(
            condition::NOT_FOUND,
            format!("exchange '{exchange}' has no route for key '{key}'"),
        ))
    }
}

impl Outlet {
    pub(crate) fn new(link: &Rc<Link>) -> Self {
        let confirms = Rc::new(Confirms {
            link: Rc::clone(link),
            target: OnceCell::new(),
            completed: Cell::new(0),
            pending: RefCell::default(),
        });
        Self {
            publisher: Publisher::new(&link.peer().messaging, &link.peer().client, confirms.clone()),
            confirms,
            destination: RefCell::new(Destination::Unknown),
        }
    }

    /// Sets the target of the link, and makes the outlet wait while its queues lack space.
    pub(crate) fn expect_address(&self, address: &Rc<Address>) {
        self.confirms.target.get_or_init(|| Rc::clone(address));
        self.destination.replace(Destination::Address(
            address.exchange.as_bytes().clone(),
            address.key.as_bytes().clone(),
        ));
    }

    /// Makes the outlet wait while there is no space for a message, and returns whether it must wait now.
    pub(crate) fn expect(&self, Publication { message, deliver_at_ms, .. }: &Publication) -> bool {
        if !self.confirms.link.peer().is_blocked() {
            return false;
        }
        self.destination.replace(match deliver_at_ms {
            Some(_) => Destination::DelayQueue,
            None => Destination::Address(message.exchange.clone(), message.routing_key.clone()),
        });
        self.is_blocked()
    }

    /// Returns whether another message may be sent. If not, the caller must wait for [`Self::ready`].
    pub(crate) fn is_ready(&self) -> bool {
        self.publisher.is_ready() && !self.is_blocked()
    }

    /// Checks that another message may wait in memory. A disk or namespace can stay full for any length of time, and
    /// its publishers still have credit, so they must leave half of the content pool to other clients.
    pub(crate) fn check_may_wait(&self) -> Result {
        let pool = &self.confirms.link.peer().gateway.content_pool;
        if pool.used() > pool.limit() / 2 && self.is_blocked() {
            let reason = "a disk or the namespace is full, and too many messages are waiting for space";
            return Err(Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, reason));
        }
        Ok(())
    }

    /// Waits for the publisher, and for a full disk or namespace until the link ends. This is cancel safe.
    pub(crate) async fn ready(&self) {
        if self.is_blocked() {
            let (link, info) = (&self.confirms.link, &self.confirms.link.peer().info);
            while self.is_blocked() && link.ending().is_none() {
                info.is_blocked.set(true);
                let _ = reactor::timeout(limits::BLOCKED_POLL_INTERVAL, link.ended()).await;
            }
            info.is_blocked.set(false);
        }
        if !self.publisher.is_ready() {
            Box::pin(self.publisher.ready()).await;
        }
    }

    /// Like [`Self::ready`], but stops waiting once the link ends. Returns whether a message may be sent.
    pub(crate) async fn ready_unless_ended(&self) -> bool {
        let link = &self.confirms.link;
        link.unless_ended(self.ready()).await;
        link.ending().is_none() || self.is_ready()
    }

    /// Counts a routed message. One without a destination is counted as discarded.
    pub(crate) fn count_sent(&self, Publication { message, routes, .. }: &Publication) {
        if routes.drops_message() {
            self.confirms.link.transport().record(Event::DropUnroutable, 1);
            self.publisher.count_if_dropped(ClientProtocol::Amqp, routes, message);
        }
        self.count(message);
    }

    /// Sends and counts a routed message.
    pub(crate) fn send(&self, publication: &Publication, report: Report) {
        let Publication { message, routes, address, .. } = publication;
        self.count_sent(publication);
        self.confirms.link.transport().info.unconfirmed.update(|count| count + 1);
        self.confirms.pending.borrow_mut().push_back(report);
        // Qpid JMS does not wait for the outcome of a non-persistent message.
        let is_asynchronous =
            || self.confirms.link.peer().is_qpid_jms && message.properties().delivery_mode != Some(2);
        self.publisher.wait_for_queues(match report {
            Report::Presettled => true,
            Report::Disposition(_) => is_asynchronous(),
        });
        self.publisher.ignore_temporary_queues(
            address.is_topic || (matches!(report, Report::Presettled) && !message.exchange.is_empty()),
        );
        self.publisher.send(routes, message);
    }

    /// Returns an unroutable message to the client, or discards it if it is presettled.
    pub(crate) fn release(&self, publication: &Publication, report: Report) {
        let Report::Disposition(id) = report else { return self.send(publication, report) };
        self.count(&publication.message);
        publication.routes.count_return();
        self.confirms.link.transport().record(Event::Return, 1);
        self.confirms.link.dispose(id, Outcome::Released.into());
    }

    /// Reports a message that cannot be sent.
    pub(crate) fn reject(&self, report: Report, failure: Failure) {
        self.confirms.reject(report, failure);
    }

    fn count(&self, message: &Message) {
        let link = &self.confirms.link;
        link.peer().messaging.traffic(ClientProtocol::Amqp).count_published(1, message.bytes());
        link.transport().record(Event::Publish, 1);
    }

    fn is_blocked(&self) -> bool {
        let peer = self.confirms.link.peer();
        match &*self.destination.borrow() {
            Destination::Unknown => false,
            Destination::Address(exchange, key) => {
                publish::blocked_reason_for(&peer.messaging, &peer.client.vhost, exchange, key).is_some()
            }
            Destination::DelayQueue => {
                publish::blocked_reason_in(&peer.messaging, &peer.client.vhost).is_some()
            }
        }
    }
}

impl Confirms {
    fn reject(&self, report: Report, failure: Failure) {
        self.link.transport().record(Event::PublishFailed, 1);
        match report {
            Report::Disposition(id) => self.link.dispose(id, Outcome::Rejected(Some(failure.error)).into()),
            Report::Presettled if self.is_jms() => self.count_discard(&failure),
            Report::Presettled => self.link.fail(failure),
        }
    }

    fn is_jms(&self) -> bool {
        self.link.peer().is_qpid_jms || self.target.get().is_some_and(|target| target.is_bare)
    }

    fn count_discard(&self, failure: &Failure) {
        let Peer { messaging, client, info: connection, .. } = &**self.link.peer();
        let resource = match self.target.get() {
            Some(target) if target.exchange.is_empty() => Resource::queue(&client.vhost, &target.key),
            Some(target) => Resource::exchange(&client.vhost, &target.exchange),
            None => Resource::exchange(&client.vhost, ""),
        };
        let shard = &messaging.context.shard;
        shard.discards.count(Reason::NotStored, resource, 1);
        if shard.log_limiter.allows() {
            let (peer, error) = (connection.peer.address(), failure.to_string());
            info!(%peer, error, "rejected a presettled AMQP message");
        }
    }
}

impl ConfirmSink for Confirms {
    fn confirm(&self, last: u64, is_stored: bool) {
        let (count, transport) = (last - self.completed.replace(last), self.link.transport());
        transport.info.unconfirmed.update(|unconfirmed| unconfirmed - count);
        let mut pending = self.pending.borrow_mut();
        for report in pending.drain(..count as usize) {
            if !is_stored {
                let reason = "a queue is full or unavailable, and has not confirmed the message";
                self.reject(report, Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, reason));
            } else if let Report::Disposition(id) = report {
                transport.record(Event::Confirm, 1);
                self.link.dispose(id, Outcome::Accepted.into());
            }
        }
        if pending.is_empty() {
            pending.shrink_to(limits::IDLE_MESSAGE_SLOTS);
        }
    }
}

/// Gives an ID to the other JMS messages of a transaction in which any has one. As in ActiveMQ Artemis, one ID thus
/// protects the whole transaction.
pub(crate) async fn share_duplicate_id(publications: &mut [Publication]) {
    let Some(shared) = publications.iter().find_map(|it| it.message.duplicate_id) else { return };
    for (position, Publication { message, address, .. }) in (0..).zip(publications) {
        if address.is_bare && message.duplicate_id.is_none() {
            message.duplicate_id = Some(shared.within_transaction(position, message));
        }
        reactor::yield_if_needed().await;
    }
}

fn duplicate_id(sections: &Sections<'_>, message: &Message) -> Result<Option<DuplicateId>> {
    match sections.application_property(DuplicateId::PROPERTY) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Binary(id)) => Ok(DuplicateId::new(message, id)),
        Some(Value::String(id) | Value::Symbol(id)) => Ok(DuplicateId::new(message, id.as_bytes())),
        Some(_) => {
            let reason = format!("{} must be a string or binary", DuplicateId::PROPERTY);
            Err(Failure::link(condition::INVALID_FIELD, reason))
        }
    }
}

/// Returns the ID of the message group, for which ActiveMQ also accepts application properties.
fn group_id<'a>(sections: &Sections<'a>) -> Option<&'a str> {
    sections.group_id().or_else(|| {
        let is_id = |key: &Value<'_>| key.as_str().is_some_and(|name| group::ID_HEADERS.contains(&name));
        sections.application_properties.pairs().find(|(key, _)| is_id(key))?.1.as_str()
    })
}

/// Returns the delivery time that Qpid JMS sets, or the end of the delay that ActiveMQ also accepts. For a JMS
/// destination, ActiveMQ's application properties count too. Of several, the latest applies.
fn delivery_time(sections: &Sections<'_>, is_jms: bool, now_ms: i64) -> Result<Option<i64>> {
    let mut at_ms = None;
    let properties = sections.application_properties.pairs().take_while(|_| is_jms);
    for (key, value) in properties.chain(sections.annotations.pairs()) {
        let name = key.as_str().unwrap_or_default();
        let milliseconds = || {
            let invalid = || {
                Failure::link(condition::INVALID_FIELD, format!("{name} must be a number of milliseconds"))
            };
            number(value).ok_or_else(invalid)
        };
        match name {
            _ if matches!(value, Value::Null | Value::String("")) => {}
            "x-opt-delivery-time" | "_AMQ_SCHED_DELIVERY" => at_ms = at_ms.max(Some(milliseconds()?)),
            "x-opt-delivery-delay" | "AMQ_SCHEDULED_DELAY" => {
                at_ms = at_ms.max(Some(now_ms.saturating_add(milliseconds()?)));
            }
            _ if REPETITIONS.contains(&name) && number(value) != Some(0) => {
                let reason = format!("{name} is not supported; a message can be delayed, but not repeated");
                return Err(Failure::link(condition::NOT_IMPLEMENTED, reason));
            }
            _ => {}
        }
    }
    Ok(at_ms)
}

fn number(value: Value<'_>) -> Option<i64> {
    match value {
        Value::Timestamp(time_ms) => Some(time_ms),
        // JavaScript has no other type for numbers.
        Value::Double(number) => (!number.is_nan()).then_some(number as i64),
        Value::String(text) => text.parse().ok(),
        other => other.as_integer(),
    }
}
