//! A connection's handle to its session.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use broker_ledger::{Budget, Charge};
use broker_messaging::auth::Client;
use broker_messaging::publish::Publisher;
use broker_messaging::publish::fences::Stamp;
use broker_metrics::discards::{Reason, Resource};
use futures_util::future::try_join_all;
use reactor::sync::Notify;

use super::channel::{Channel, Waiter};
use super::earlier_wills::EarlierWills;
use super::inbox::{Admission, Delivery, Event, Inbox, Reading, SharedPublication};
use super::pipeline::Pipeline;
use super::publishing::FailedTarget;
use crate::limits::{
    BATCH_BYTES, POLL_WAIT, READS_BEFORE_SUBACK_MAX, RETAINED_DELAY_MIN, TAKEOVER_DELAY_MIN,
    TAKEOVER_TIMEOUT, TICK_INTERVAL,
};
use crate::protocol::{
    Command, Connect, ConnectionId, DeliveryOptions, Operation, Owner, Recipient, Reply, Sequence,
    partition_for,
};
use crate::{ConnectOptions, Mqtt, Publication, Qos, SessionError, SessionKey, Subscription, retained};

/// A connection's handle to its session, which stays valid when the session's coordinator changes.
///
/// Dropping it without [`Self::disconnect`] ends the connection abnormally, so that its will is published. In either
/// case, its publications are finished first.
pub struct Session {
    pub(super) connection: Rc<Connection>,
    pub(super) client: Rc<Client>,
    /// Created by the first publication, because many connections only subscribe.
    pub(super) publisher: OnceCell<Box<Publisher>>,
}

/// The part of a [`Session`] that its channel and its unfinished publications refer to.
pub(super) struct Connection {
    this: Weak<Self>,
    pub(super) mqtt: Rc<Mqtt>,
    pub(super) channel: Rc<Channel>,
    pub(super) id: ConnectionId,
    pub(super) key: Arc<SessionKey>,
    pub(super) client: Weak<Client>,
    /// See [`Self::current_stamp`]. It is `None` until the coordinator has accepted the connection.
    pub(super) stamp: RefCell<Option<Arc<Stamp>>>,
    pub(super) earlier_wills: RefCell<Option<Box<EarlierWills>>>,
    pub(super) inbox: RefCell<Inbox>,
    pub(super) pipeline: RefCell<Pipeline>,
    /// The memory of the packets in `pipeline`.
    pub(super) pipeline_memory: RefCell<Charge>,
    /// Whether the predecessor of the connection was revoked, and some coordinators may not know that.
    pub(super) has_fence_to_spread: Cell<bool>,
    pub(super) failed_target: Cell<FailedTarget>,
    phase: Cell<Phase>,
    close_reason: Cell<Option<SessionError>>,
    is_superseded: Cell<bool>,
    /// Notified when the inbox stops being empty, or the session is closed.
    has_events: Notify,
    /// Notified when the inbox or the pipeline has room again, or the session is closed.
    pub(super) has_progressed: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The connection has ended, and notifies the coordinator once the pipeline is empty.
    Draining {
        publish_will: bool,
        expiry_s: Option<u32>,
    },
    Left,
}

/// Ends a read of retained messages when it is dropped.
struct RetainedRead<'a>(&'a Connection);

impl Session {
    /// Starts or resumes a session, and closes its previous connection on any node. Also returns whether the session
    /// was resumed. The sessions of other users with the same client identifier are not affected.
    ///
    /// # Errors
    /// Fails if the coordinator is unavailable or has no memory for the session.
    pub async fn connect(
        mqtt: &Rc<Mqtt>,
        client: &Rc<Client>,
        options: ConnectOptions,
    ) -> Result<(Self, bool), SessionError> {
        if !mqtt.gateway.has_topics.get() {
            Box::pin(mqtt.ensure_topics()).await?;
        }
        let ConnectOptions { key, clean_start, expiry_s, receive_maximum, will, stops_at_failure } = options;
        let (user, will) = (&client.user, will.map(Arc::new));
        let owner = Owner {
            name: user.name.to_string(),
            address: user.session.address,
            // A coordinator knows no scopes. The gateway checks them for the will, each subscription and each delivery.
            is_superuser: user.is_superuser || user.has_scopes(),
        };
        let mut connect = Box::new(Connect { key, owner, clean_start, expiry_s, will, is_forced: false });
        let (mut busy_since, mut delay) = (None, TAKEOVER_DELAY_MIN);
        loop {
            let session = Self::new(mqtt, client, &connect.key, receive_maximum);
            let connection = &session.connection;
            connection.pipeline.borrow_mut().is_resumable = expiry_s > 0;
            connection.pipeline.borrow_mut().fence = stops_at_failure.then(Rc::default);
            match connection.channel.request(Command::connect(connect.clone(), user.incarnation)).await? {
                Reply::Busy => drop(session),
                Reply::Resumed(reserved) => {
                    connection.pipeline.borrow_mut().reserved.extend(reserved);
                    return connection.begin().map(|()| (session, true));
                }
                _ => return connection.begin().map(|()| (session, false)),
            }
            connect.is_forced = busy_since.get_or_insert_with(reactor::now).elapsed() >= TAKEOVER_TIMEOUT;
            reactor::sleep(delay).await;
            delay = TICK_INTERVAL.min(2 * delay);
        }
    }

    /// Adds or replaces a subscription, in the order of the calls. The future returns whether it is new, once it is
    /// committed and receives the publications of all nodes.
    pub fn subscribe(
        &self,
        subscription: Subscription,
    ) -> impl Future<Output = Result<bool, SessionError>> + use<> {
        let (connection, filter) = (Rc::clone(&self.connection), subscription.filter.clone());
        let reply = self.connection.request(Operation::Subscribe(Box::new(subscription)));
        async move {
            let is_new = reply.await? != Reply::Existed;
            connection.await_routes(&filter).await.map(|()| is_new)
        }
    }

    /// Removes a subscription, in the order of the calls. The future returns whether it existed.
    pub fn unsubscribe(&self, filter: String) -> impl Future<Output = Result<bool, SessionError>> + use<> {
        let reply = self.connection.request(Operation::Unsubscribe(filter));
        async { Ok(reply.await? == Reply::Existed) }
    }

    /// Reads the retained messages of new subscriptions, calls `send_suback`, and then delivers them. A message that is
    /// published after the SUBACK thus arrives only once.
    ///
    /// Returns the subscriptions whose retained messages were not delivered, because reading them before the SUBACK
    /// would take too long or too much memory. The caller passes each of these subscriptions to
    /// [`Self::send_retained`].
    ///
    /// # Errors
    /// Fails if the retained store or the coordinator is unavailable.
    pub async fn finish_subscribe(
        &self,
        subscriptions: Vec<Subscription>,
        send_suback: impl FnOnce(),
    ) -> Result<Vec<Subscription>, SessionError> {
        let connection = &self.connection;
        if subscriptions.is_empty() || connection.inbox.borrow().is_congested() {
            send_suback();
            return Ok(subscriptions);
        }
        let _guard = RetainedRead(connection);
        connection.request(Operation::BeginRetained).await?;
        let (mut deliveries, mut remaining, mut read_bytes) = (Vec::new(), Vec::new(), 0);
        for (index, subscription) in subscriptions.into_iter().enumerate() {
            if index >= READS_BEFORE_SUBACK_MAX || read_bytes >= BATCH_BYTES {
                remaining.push(subscription);
                continue;
            }
            let read =
                Box::pin(retained::read(&connection.mqtt, &connection.key.vhost, &subscription.filter, None));
            let page = read.await.ok_or(SessionError::Unavailable)?;
            read_bytes += page.publications.iter().map(|publication| publication.bytes()).sum::<usize>();
            if page.next.is_some() {
                remaining.push(subscription);
            } else if !page.publications.is_empty() {
                deliveries.push(Operation::Retained(page.publications, Box::new(subscription)));
            }
        }
        send_suback();
        try_join_all(deliveries.into_iter().map(|delivery| connection.request(delivery))).await?;
        Ok(remaining)
    }

    /// Delivers the retained messages that match a subscription, as fast as the caller takes its events.
    ///
    /// # Errors
    /// Fails if the retained store or the coordinator is unavailable.
    pub async fn send_retained(&self, subscription: &Subscription) -> Result<(), SessionError> {
        let (connection, mut after, mut delay) = (&self.connection, None, Duration::ZERO);
        while connection.is_open() {
            if connection.inbox.borrow().is_congested() {
                connection.has_progressed.notified().await;
                continue;
            }
            let _guard = RetainedRead(connection);
            // A small window keeps the inbox short, while the session's queue would grow to its limit.
            if connection.request(Operation::BeginRetained).await? == Reply::Busy {
                delay = (2 * delay).clamp(RETAINED_DELAY_MIN, POLL_WAIT);
                reactor::sleep(delay).await;
                continue;
            }
            delay = Duration::ZERO;
            let read = Box::pin(retained::read(
                &connection.mqtt,
                &connection.key.vhost,
                &subscription.filter,
                after,
            ));
            let page = read.await.ok_or(SessionError::Unavailable)?;
            if !page.publications.is_empty() {
                connection
                    .request(Operation::Retained(page.publications, Box::new(subscription.clone())))
                    .await?;
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Delivers a message of the broker to this connection alone, at QoS 0 and without its coordinator.
    pub fn deliver_directly(&self, publication: Publication, subscription_id: Option<u32>) {
        let connection = &self.connection;
        let options = DeliveryOptions { qos: Qos::AtMostOnce, retain: publication.retain, subscription_id };
        let recipient = Recipient {
            connection: connection.id,
            sequence: Sequence::default(),
            is_duplicate: false,
            options,
        };
        let shared =
            SharedPublication::new(Arc::new(publication), &connection.mqtt.messaging.context.shard.ledger);
        connection.receive(|inbox| inbox.deliver(&shared, recipient));
    }

    /// Finishes a delivery: after PUBACK, PUBCOMP or a PUBREC with an error, or in place of sending it. An unknown
    /// identifier is ignored.
    pub fn acknowledge(&self, packet_id: u16) {
        self.connection
            .receive(|inbox| inbox.acknowledge(packet_id).map_or(Admission::Accepted, Admission::Finished));
    }

    /// Handles a PUBREC. An [`Event::Release`] follows, unless the identifier is unknown.
    pub fn received(&self, packet_id: u16) {
        if let Some(sequence) = self.connection.inbox.borrow_mut().received(packet_id) {
            self.connection.submit(Operation::Received(sequence));
        }
    }

    /// Removes the next packet to send. The caller should do so only while its output buffer has room.
    pub fn next_event(&self) -> Option<Event> {
        // A closed connection must send nothing more, because the coordinator treats its remaining deliveries as
        // unsent.
        while self.connection.is_open() {
            match self.pop_event()? {
                Event::Message(delivery) if delivery.is_expired(reactor::wall_clock_ms) => {
                    let Connection { mqtt, key, .. } = &*self.connection;
                    mqtt.counters.expired_messages.add(1);
                    mqtt.messaging.context.shard.discards.count(
                        Reason::Expired,
                        Resource::mqtt(&key.vhost),
                        1,
                    );
                    self.acknowledge(delivery.packet_id);
                }
                event => return Some(event),
            }
        }
        None
    }

    /// Reads a range of the bytes of an [evicted](Delivery::evicted_bytes) payload, across failovers of the coordinator.
    ///
    /// Returns `None`, and sets a [`Self::close_reason`], if they are unavailable. The message stays in the session.
    pub async fn read_payload(&self, delivery: &Delivery, range: Range<usize>) -> Option<Vec<u8>> {
        let part = self.connection.channel.read_payload(&self.connection, delivery, range).await;
        if part.is_none() {
            self.connection.close(SessionError::Unavailable);
        }
        part
    }

    /// Reports that the client is still reading a long payload, so that it is not closed as stalled.
    pub fn note_progress(&self) {
        self.connection.inbox.borrow_mut().note_progress();
    }

    fn pop_event(&self) -> Option<Event> {
        let mut inbox = self.connection.inbox.borrow_mut();
        let limits = |inbox: &Inbox| (inbox.is_congested(), inbox.has_room_for_responses());
        let (limits_before, event) = (limits(&inbox), inbox.pop());
        if limits(&inbox) != limits_before {
            self.connection.has_progressed.notify_all();
        }
        event
    }

    /// Waits until there is an event, or until the session is closed. This is cancel safe.
    pub async fn readable(&self) {
        while (self.connection.inbox.borrow().is_empty() || !self.connection.is_open())
            && self.close_reason().is_none()
        {
            self.connection.has_events.notified().await;
        }
    }

    /// Returns why the connection has lost its session, if it has. The caller must then close the connection.
    pub fn close_reason(&self) -> Option<SessionError> {
        self.connection.close_reason.get()
    }

    /// Waits for a [`Self::close_reason`]. This is cancel safe.
    pub async fn closed(&self) -> SessionError {
        loop {
            if let Some(reason) = self.close_reason() {
                return reason;
            }
            self.connection.has_progressed.notified().await;
        }
    }

    /// Returns whether another connection has asked for the session. The session stays usable for a few seconds, in
    /// which the caller must handle the packets that have already arrived, and disconnect.
    pub fn is_superseded(&self) -> bool {
        self.connection.is_superseded.get()
    }

    /// Waits until [`Self::close_reason`] or [`Self::is_superseded`] may have changed. This is cancel safe.
    pub fn changed(&self) -> impl Future<Output = ()> + Unpin {
        self.connection.has_progressed.notified()
    }

    /// Handles a DISCONNECT, which may replace the Session Expiry Interval.
    pub fn disconnect(&self, publish_will: bool, expiry_s: Option<u32>) {
        self.connection.leave(publish_will, expiry_s);
    }

    fn new(mqtt: &Rc<Mqtt>, client: &Rc<Client>, key: &Arc<SessionKey>, receive_maximum: u16) -> Self {
        let channel = mqtt.channel(partition_for(&key.vhost, &key.client_id, mqtt.partition_count()));
        let empty_charge = |budget| mqtt.messaging.pool(budget).empty_charge(&client.owner);
        let connection = Rc::new_cyclic(|connection| Connection {
            this: Weak::clone(connection),
            mqtt: Rc::clone(mqtt),
            channel: Rc::clone(channel),
            id: channel.register(Weak::clone(connection)),
            key: Arc::clone(key),
            client: Rc::downgrade(client),
            stamp: RefCell::new(None),
            earlier_wills: RefCell::new(None),
            inbox: RefCell::new(Inbox::new(receive_maximum, empty_charge(Budget::MqttInboxes))),
            pipeline: RefCell::default(),
            pipeline_memory: RefCell::new(empty_charge(Budget::MqttPublishing)),
            has_fence_to_spread: Cell::new(false),
            failed_target: Cell::default(),
            phase: Cell::new(Phase::Open),
            close_reason: Cell::new(None),
            is_superseded: Cell::new(false),
            has_events: Notify::new(),
            has_progressed: Notify::new(),
        });
        Self { connection, client: Rc::clone(client), publisher: OnceCell::new() }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connection.leave(true, None);
    }
}

impl Drop for RetainedRead<'_> {
    fn drop(&mut self) {
        self.0.submit(Operation::EndRetained);
    }
}

impl Connection {
    pub(super) fn is_open(&self) -> bool {
        self.phase.get() == Phase::Open
    }

    /// Returns the stamp for the next publication. It follows the generation of the coordinator for as long as the
    /// connection has its session.
    pub(super) fn current_stamp(&self) -> Arc<Stamp> {
        let mut stamp = self.stamp.borrow_mut();
        let Some(stamp) = stamp.as_mut() else {
            unreachable!("a connection publishes only after it has begun")
        };
        if let Some(generation) = self.channel.generation.get()
            && self.close_reason.get().is_none()
            && stamp.owned_at < generation
        {
            Arc::make_mut(stamp).owned_at = generation;
        }
        Arc::clone(stamp)
    }

    /// Prepares a connection for publishing, once its coordinator has accepted it. Fails if it has no stamp, because
    /// it has already lost its session.
    fn begin(&self) -> Result<(), SessionError> {
        let stamp = self.stamp.borrow();
        let stamp = stamp.as_ref().ok_or(self.close_reason.get().unwrap_or(SessionError::TakenOver))?;
        self.pipeline.borrow_mut().inherited = self.channel.busy_lanes();
        self.has_fence_to_spread.set(stamp.fence > stamp.floor);
        Ok(())
    }

    /// Changes the inbox of an open connection, and acts on the result.
    pub(super) fn receive(&self, add: impl FnOnce(&mut Inbox) -> Admission) {
        if !self.is_open() {
            return;
        }
        let mut inbox = self.inbox.borrow_mut();
        let (was_empty, admission) = (inbox.is_empty(), add(&mut inbox));
        if was_empty && !inbox.is_empty() {
            self.has_events.notify_all();
        }
        if inbox.reading == Reading::Unwatched && inbox.has_deliveries() {
            inbox.reading = Reading::Progressed;
            self.mqtt.gateway.readers.watch(Weak::clone(&self.this));
        }
        match admission {
            Admission::Accepted => {}
            Admission::Dropped => self.mqtt.counters.dropped_messages.add(1),
            Admission::Finished(sequence) => self.submit(Operation::Acknowledge(sequence)),
        }
    }

    pub(super) fn supersede(&self) {
        self.is_superseded.set(true);
        self.has_progressed.notify_all();
    }

    /// Detaches the connection from its session, without waiting for the task that owns the socket to close it.
    pub(super) fn close(&self, reason: SessionError) {
        self.close_reason.update(|first| first.or(Some(reason)));
        self.has_events.notify_all();
        self.has_progressed.notify_all();
        self.leave(true, None);
    }

    /// Sends `Operation::Disconnect` if the connection has ended and its pipeline is empty. An earlier disconnect
    /// could overtake the connection's publications.
    pub(super) fn leave_if_finished(&self) {
        if let Phase::Draining { publish_will, expiry_s } = self.phase.get()
            && self.pipeline.borrow().is_empty()
        {
            self.phase.set(Phase::Left);
            let revoke = self.pipeline.borrow().has_had_failure;
            let sent_below = self.inbox.borrow().sent_below;
            self.submit(Operation::Disconnect { sent_below, publish_will, expiry_s, revoke });
            self.channel.unregister(self.id);
        }
    }

    fn leave(&self, publish_will: bool, expiry_s: Option<u32>) {
        if self.is_open() {
            self.phase.set(Phase::Draining { publish_will, expiry_s });
            self.leave_if_finished();
        }
    }

    fn submit(&self, operation: Operation) {
        self.channel.submit(Command::Session(self.id, operation), Waiter::None);
    }

    fn request(&self, operation: Operation) -> impl Future<Output = Result<Reply, SessionError>> + use<> {
        self.channel.request(Command::Session(self.id, operation))
    }
}
