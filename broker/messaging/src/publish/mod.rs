//! Routes messages, sends them to the hosts of their queues in batches, and reports when they are stored.
//!
//! | module | purpose |
//! |---|---|
//! | `validation` | checks the properties of a message from a client |
//! | `shoveled` | restores the exchange and routing key of a message from a shovel |
//! | `routing` | follows bindings from an exchange to queues |
//! | `delay_headers` | rejects the delays that a destination would not honor |
//! | `delivery_time` | holds messages back until their delivery time |
//! | `duplicates` | prepares queues for messages with a duplicate ID |
//! | `sender` | copies a message to its destinations, and applies backpressure |
//! | `batch`, `outbox` | gather the messages of all channels for one queue, and send them exactly once |
//! | `sends` | packs the messages of a transaction, and appends them after its commit |
//! | `namespace_rate` | applies the produce rate of a namespace |
//! | `confirms` | turns the results of batches into confirms in channel order |
//! | [`fences`] | rejects the messages of an MQTT connection that has been replaced |
//! | `receiver` | appends batches on the host, and reports full disks |
//! | `forwarder` | publishes dead letters and delayed messages, which have no client |
//! | `pace` | makes forwarders and rules wait for MQTT subscribers |
//! | [`copies`] | sends an MQTT will to each durable destination separately |
//! | [`rules`] | connects MQTT topics and Kafka topics |

mod batch;
mod confirms;
pub mod copies;
mod delay_headers;
mod delivery_time;
mod duplicates;
pub mod fences;
pub(crate) mod forwarder;
mod namespace_rate;
mod outbox;
mod pace;
mod pending_copy;
pub(crate) mod receiver;
pub mod route_test;
pub(crate) mod routing;
pub mod rules;
mod sender;
pub(crate) mod sends;
mod shoveled;
pub(crate) mod stamped;
mod validation;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_metadata::access::VhostAction;
use broker_metadata::client_quotas::{EffectiveQuota, Quota};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Permission;
use broker_metrics::discards::{self, Reason};
use broker_metrics::protocols::ClientProtocol;
use broker_server::throttle;
use reactor::Instant;
use tracing::warn;
use wire::amqp::properties::Properties;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Uuid;

pub use self::confirms::ConfirmSink;
use self::confirms::Origin;
use self::namespace_rate::NamespaceRate;
use self::outbox::Outboxes;
pub use self::pending_copy::{Fence, PendingCopy};
pub(crate) use self::receiver::disk_alarm;
pub(crate) use self::receiver::{Request, Response, serve};
pub use self::receiver::{blocked_reason_for, blocked_reason_in, may_block};
use self::routing::{Found, Router};
pub use self::sender::Routes;
use self::sender::{Destinations, Sender};
use crate::auth::{Client, Role};
use crate::limits::{DISK_PROBE_INTERVAL, QUOTA_STEP_BYTES};
use crate::message::MQTT_TOPIC_HEADER;
use crate::topology::QueuePart;
use crate::{Message, Messaging, Topology, mqtt};

/// The publishing state of one shard.
#[derive(Default)]
pub(crate) struct Publishing {
    outboxes: Outboxes,
    pub(crate) stamped: stamped::StampedAppends,
    /// See [`mqtt::fenced_messages`].
    pub(crate) fenced_messages: Cell<u64>,
    /// The hosts that have rejected a batch because their disk is full, and have not recovered since.
    full_hosts: RefCell<BTreeSet<ShardAddress>>,
    /// The parts on this shard that have rejected a batch because the disks of their followers are full.
    parts_with_full_followers: RefCell<BTreeSet<QueuePart>>,
}

/// Publishes the messages of one channel. Each queue receives them in order. Messages that were sent are still
/// stored after the publisher is dropped.
pub struct Publisher {
    sender: Sender,
    client: Rc<Client>,
    last_route: RefCell<LastRoute>,
    /// Whether a `producer_byte_rate` quota applied when a message was last routed.
    has_quota: Cell<bool>,
    uncharged_bytes: Cell<usize>,
    throttled_until: Cell<Option<Instant>>,
    namespace_rate: NamespaceRate,
    routes_through_pauses: bool,
    /// Whether routing leaves out the destinations that would refuse a message, instead of failing.
    skips_rejecting: Cell<bool>,
    /// Whether a message has had further routing keys, of which [`blocked_reason_for`] does not know.
    has_had_extra_keys: Cell<bool>,
}

/// A cache of the last routing result that depended only on the exchange, the routing key and the topology.
#[derive(Default)]
struct LastRoute {
    /// The reference is weak, so that an idle channel does not keep an old image alive.
    topology: Weak<Topology>,
    access_version: u64,
    exchange: Vec<u8>,
    routing_key: Vec<u8>,
    routes: Routes,
}

impl Publisher {
    /// Creates a publisher.
    pub fn new(messaging: &Rc<Messaging>, client: &Rc<Client>, sink: Rc<dyn ConfirmSink>) -> Self {
        Self {
            sender: Sender::new(messaging, &client.owner, Origin::Client, sink),
            client: Rc::clone(client),
            last_route: RefCell::default(),
            has_quota: Cell::new(false),
            uncharged_bytes: Cell::new(0),
            throttled_until: Cell::new(None),
            routes_through_pauses: false,
            skips_rejecting: Cell::new(false),
            has_had_extra_keys: Cell::new(false),
            namespace_rate: NamespaceRate::new(&messaging.context, &client.vhost, client.connection),
        }
    }

    /// Leaves out MQTT subscribers, for a caller that sends them its messages in their original form. The caller must
    /// authorize the MQTT topic of each message.
    ///
    /// A temporary queue cannot fail such a message. MQTT 3 reports a failure by closing the connection, so any reader
    /// could otherwise disconnect all devices with a length limit.
    #[must_use]
    pub fn without_mqtt(mut self) -> Self {
        self.sender.is_mqtt = true;
        self.sender.confirms.ignores_temporary_queues.set(true);
        self
    }

    /// Fails all unsent messages once one has failed, so that the caller can repeat them in order. A full queue does not
    /// dead-letter them, and a deleted queue rejects them.
    #[must_use]
    pub fn ordered(self) -> Self {
        self.sender.confirms.is_ordered.set(true);
        self
    }

    /// Creates a publisher [without MQTT](Self::without_mqtt) that also routes through paused forwards. The caller must pass
    /// all routes through [`copies::split`].
    pub fn for_copies(messaging: &Rc<Messaging>, client: &Rc<Client>) -> Self {
        let mut publisher = Self::new(messaging, client, Rc::new(copies::NoSink)).without_mqtt();
        publisher.routes_through_pauses = true;
        publisher
    }

    /// Sets the fencing token of an MQTT connection. Its unfinished messages fail at every queue that has a message
    /// of a successor. A stamp needs a publisher [without MQTT](Self::without_mqtt).
    pub fn set_stamp(&self, stamp: fences::Stamp) {
        self.sender.confirms.stamp.set(Some(stamp));
    }

    /// Sets whether queues with `durability=async` or `replication=async` may confirm the following messages before
    /// they are committed. By default they may not, which a caller needs if it deletes the original of a
    /// confirmed message.
    pub fn allow_early_confirms(&self, is_allowed: bool) {
        self.sender.confirms.allows_early_confirms.set(is_allowed);
    }

    /// Sets whether the following messages wait for a full disk or an unavailable queue for as long as the client stays
    /// connected. By default they fail after 30 seconds, which suits only a client that handles the failure.
    pub fn wait_for_queues(&self, waits: bool) {
        self.sender.confirms.waiting_connection.set(self.client.connection.filter(|_| waits));
    }

    /// Sets whether the following messages succeed even if a temporary queue does not store its copy, which is then
    /// counted as discarded. Otherwise any subscriber of a topic could fail its publishers with a length limit.
    pub fn ignore_temporary_queues(&self, ignores: bool) {
        self.sender.confirms.ignores_temporary_queues.set(ignores);
    }

    /// Like [`Self::route`], for a message whose publisher never learns of a failure. The destinations that are paused
    /// or that the client may not write to are left out, and counted as discards.
    pub fn route_to_accepting(&self, message: &mut Message) -> Result<Routes, Exception> {
        self.skips_rejecting.set(true);
        let routes = self.route(message);
        self.skips_rejecting.set(false);
        routes
    }

    /// Authorizes, validates (`user_id`, `expiration`, `CC`, `BCC`, delays) and routes a message, and removes its `BCC`.
    /// Unless it comes from MQTT or from a shovel, it also loses the header `x-mqtt-topic`.
    pub fn route(&self, message: &mut Message) -> Result<Routes, Exception> {
        let routes = self.validate_and_route(message)?;
        if message.duplicate_id.is_some() {
            duplicates::check(&routes, message)?;
        }
        Ok(routes)
    }

    fn validate_and_route(&self, message: &mut Message) -> Result<Routes, Exception> {
        let topology = self.sender.messaging.topology();
        let properties = message.properties();
        if shoveled::is_shoveled(message, &properties) {
            return self.route_shoveled(&topology, message);
        }
        let has_extra_keys = validation::check(&topology, &self.client.user, &properties)?;
        if !self.sender.is_mqtt && properties.header(MQTT_TOPIC_HEADER).is_some() {
            message.edit_headers(|headers| headers.0.retain(|(name, _)| name != MQTT_TOPIC_HEADER));
        }
        let (mut last, access_version) =
            (self.last_route.borrow_mut(), self.client.access_version(&self.sender.messaging));
        if !has_extra_keys
            && std::ptr::eq(last.topology.as_ptr(), Rc::as_ptr(&topology))
            && last.access_version == access_version
            && last.exchange == message.exchange
            && last.routing_key == message.routing_key
        {
            return self.check_delay_headers(&topology, last.routes.clone(), message);
        }
        self.has_quota.set(self.quota().is_some());
        self.namespace_rate.refresh();
        self.has_had_extra_keys.update(|has_had| has_had || has_extra_keys);
        let (routes, is_specific) = self.find_routes(&topology, message)?;
        if !has_extra_keys && !is_specific {
            (last.topology, last.access_version) = (Rc::downgrade(&topology), access_version);
            message.exchange[..].clone_into(&mut last.exchange);
            message.routing_key[..].clone_into(&mut last.routing_key);
            last.routes = routes.clone();
        }
        self.check_delay_headers(&topology, routes, message)
    }

    /// Turns the result of [`Self::route`] into routes that hold the message back until `at_ms`, in milliseconds since
    /// the Unix epoch. `delay_queue` comes from [`system_delay_queue`](crate::declare::system_delay_queue).
    ///
    /// # Errors
    /// Fails if that time is more than 49 days away, or if a current destination would refuse the message.
    pub fn delay(
        &self,
        routes: &Routes,
        message: &mut Message,
        delay_queue: &Arc<QueueDefinition>,
        at_ms: i64,
    ) -> Result<Routes, Exception> {
        delivery_time::redirect(&self.sender, routes, message, delay_queue, at_ms)
    }

    /// Copies a message into the pending batch of each destination. An unroutable message counts as stored, and may
    /// be confirmed during this call. One that fails [`Routes::check_size`] is rejected, and reaches no destination.
    pub fn send(&self, routes: &Routes, message: &Message) {
        self.charge_quotas(message);
        match routes.check_size(message) {
            Ok(()) => self.sender.send(routes, message),
            Err(exception) => {
                if self.sender.messaging.context.shard.log_limiter.allows() {
                    let (vhost, user, cause) =
                        (&self.client.vhost, &self.client.user.name, &exception.reason);
                    warn!(?vhost, ?user, ?cause, "failed to store published messages");
                }
                self.sender.confirms.add_invalid();
            }
        }
    }

    /// Returns the client that publishes.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Counts a message as discarded if it has no destination. A message that is returned to its client is exempt.
    pub fn count_if_dropped(&self, protocol: ClientProtocol, routes: &Routes, message: &Message) {
        if routes.drops_message() {
            let name = std::str::from_utf8(&message.exchange).unwrap_or_default();
            let exchange = discards::Resource::exchange(&self.client.vhost, name);
            self.sender.messaging.context.shard.discards.count_for(protocol, Reason::Unroutable, exchange, 1);
            if let Some(counters) = routes.exchange_counters() {
                counters.dropped.update(|count| count + 1);
            }
        }
    }

    /// Returns whether the caller may send another message. If not, it must first wait for [`Self::ready`].
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
            && self.uncharged_bytes.get() < QUOTA_STEP_BYTES
            && self.throttled_until.get().is_none()
            && self.namespace_rate.is_ready()
            && !self.may_exceed_space()
    }

    /// Returns whether the caller may route a message, which requires current metadata. If not, it must first wait
    /// for [`Self::ready`]. [`Self::is_ready`] implies this.
    pub fn may_route(&self) -> bool {
        self.sender.may_route()
    }

    /// Waits until the unconfirmed messages fit into their memory limits, the client's quota allows more, and the
    /// metadata is current. This is cancel safe.
    pub async fn ready(&self) {
        let bytes = self.uncharged_bytes.get();
        if bytes >= QUOTA_STEP_BYTES {
            self.uncharged_bytes.set(0);
            if let Some(limit) = self.quota() {
                let context = &self.sender.messaging.context;
                let delay = throttle::charge_to(context, Quota::ProducerByteRate, &limit, bytes).await;
                self.throttled_until.set((!delay.is_zero()).then(|| reactor::now() + delay));
                if let Some(id) = self.client.connection {
                    context.connections.count_throttle(id, delay);
                }
            }
        }
        if let Some(deadline) = self.throttled_until.get() {
            reactor::sleep_until(deadline).await;
            self.throttled_until.set(None);
        }
        while self.may_exceed_space() {
            reactor::sleep(DISK_PROBE_INTERVAL).await;
            let connections = &self.sender.messaging.context.connections;
            if let Some(id) = self.client.connection
                && !connections.is_connected(id).await
            {
                self.has_had_extra_keys.set(false);
            }
        }
        self.namespace_rate.ready().await;
        self.sender.ready().await;
    }

    fn charge_quotas(&self, message: &Message) {
        if self.has_quota.get() {
            self.uncharged_bytes.update(|bytes| bytes + message.bytes());
        }
        if self.namespace_rate.is_limited() {
            self.namespace_rate.count(message.bytes());
        }
    }

    fn may_exceed_space(&self) -> bool {
        self.has_had_extra_keys.get()
            && blocked_reason_in(&self.sender.messaging, &self.client.vhost).is_some()
    }

    /// Waits until every message sent so far has a result.
    pub async fn flush(&self) {
        self.namespace_rate.finish_turn();
        self.sender.confirms.flush().await;
    }

    /// Routes a message from a shovel, restores it, and makes this publisher ordered.
    fn route_shoveled(&self, topology: &Topology, message: &mut Message) -> Result<Routes, Exception> {
        // The message claims an exchange and a `user_id` that this broker cannot verify.
        let user = &self.client.user;
        if !user.has_role(&self.sender.messaging, Role::Administrator)
            && !user.authorize_role(&self.sender.messaging, Role::Impersonator)
        {
            let reason =
                format!("user '{}' needs the tag impersonator to publish shoveled messages", user.name);
            return Err(ReplyCode::AccessRefused.because(reason));
        }
        validation::check(topology, user, &Properties { user_id: None, ..message.properties() })?;
        self.has_quota.set(self.quota().is_some());
        self.namespace_rate.refresh();
        let (routes, _) = self.find_routes(topology, message)?;
        *message = shoveled::restore(message)?;
        if let Some(topic) = shoveled::mqtt_topic(message) {
            self.client.authorize(&self.sender.messaging, VhostAction::MqttPublish(&topic))?;
        }
        self.sender.confirms.is_ordered.set(true);
        Ok(routes)
    }

    /// Checks every destination of a message that was published to `exchange`. One denial refuses the whole message.
    fn authorize_destinations(&self, exchange: &str, found: &Found<'_>) -> Result<(), Exception> {
        found.queues.values().chain(&found.rules).try_for_each(|queue| {
            self.client.authorize(&self.sender.messaging, VhostAction::Enqueue { exchange, queue })
        })
    }

    /// Removes the destinations that would refuse a message of `exchange`, and counts them. Returns whether there were any.
    fn remove_rejecting(&self, exchange: &str, found: &mut Found<'_>) -> bool {
        let (messaging, count) = (&self.sender.messaging, found.queues.len() + found.rules.len());
        let accepts = |queue: &QueueDefinition| {
            let is_paused =
                queue.rule.as_ref().is_some_and(|rule| rules::check_running(messaging, rule).is_err());
            let accepts = !is_paused
                && self.client.authorize(messaging, VhostAction::Enqueue { exchange, queue }).is_ok();
            if !accepts {
                sender::count_not_stored(messaging, queue);
            }
            accepts
        };
        found.queues.retain(|_, queue| accepts(queue));
        found.rules.retain(|queue| accepts(queue));
        let was_paused = found.paused.take().is_some();
        if was_paused {
            let exchange = discards::Resource::exchange(&self.client.vhost, exchange);
            messaging.context.shard.discards.count(Reason::NotStored, exchange, 1);
        }
        was_paused || found.queues.len() + found.rules.len() < count
    }

    /// Lists the client's connection among the writers of the topics in which its message is stored.
    fn record_topics(&self, found: &Found<'_>) {
        let mut topics =
            found.queues.values().chain(&found.rules).filter_map(|queue| queue.topic()).peekable();
        let connections = &self.sender.messaging.context.connections;
        if let Some(peer) = topics.peek().and(self.client.connection).and_then(|id| connections.peer(id)) {
            topics.for_each(|topic| peer.written_topics.insert(topic));
        }
    }

    fn quota(&self) -> Option<EffectiveQuota<'_>> {
        let shard = &self.sender.messaging.context.shard;
        shard.client_quota(&self.client.user.session, "", Quota::ProducerByteRate)
    }

    /// Returns the routes of a message, and whether the next one with its routing key could have other routes.
    fn find_routes(&self, topology: &Topology, message: &mut Message) -> Result<(Routes, bool), Exception> {
        let (messaging, client, name) = (&self.sender.messaging, &self.client, message.exchange());
        client.authorize(messaging, VhostAction::Exchange(Permission::Write, &name))?;
        let describe = || format!("exchange '{name}' in vhost '{}'", client.vhost);
        let (vhost, exchange) = topology
            .vhost(&client.vhost)
            .and_then(|vhost| Some((vhost, vhost.exchanges.get(&name)?)))
            .ok_or_else(|| ReplyCode::NotFound.because(format!("no {}", describe())))?;
        if exchange.is_internal {
            return Err(
                ReplyCode::AccessRefused.because(format!("cannot publish to internal {}", describe()))
            );
        }

        let mut found = {
            let router = Router::new(topology, vhost, message);
            // An MQTT client has been authorized by the name of its topic.
            if !self.sender.is_mqtt && (name == mqtt::EXCHANGE || client.user.has_scopes()) {
                router.keys.iter().try_for_each(|key| client.authorize_routing_key(messaging, &name, key))?;
            }
            router.route(exchange)
        };
        if let Some(reason) = found.invalid_delay.take() {
            return Err(ReplyCode::PreconditionFailed.because(reason));
        }
        if found.reaches_mqtt {
            // The publishers of a topic must not fail because a plain address with its name has a queue.
            found.queues.retain(|_, queue| {
                !vhost.has_only_plain_binding(queue)
                    || client.allows(messaging, VhostAction::Enqueue { exchange: "", queue })
            });
        }
        let is_partial = self.skips_rejecting.get() && self.remove_rejecting(&name, &mut found);
        let mut behind_pause: BTreeSet<Uuid> = BTreeSet::new();
        if found.paused.is_some() {
            if !self.routes_through_pauses {
                let reason = format!("a binding or an alternate exchange behind {} is paused", describe());
                return Err(ReplyCode::PreconditionFailed.because(reason));
            }
            let all = Router::new(topology, vhost, message).without_pauses().route(exchange);
            behind_pause.extend(all.queues.keys().filter(|id| !found.queues.contains_key(*id)));
            found.queues = all.queues;
        }
        found.reaches_mqtt &= !self.sender.is_mqtt;
        self.authorize_destinations(&name, &found)?;
        for rule in found.rules.iter().filter_map(|queue| queue.rule.as_ref()) {
            if !self.routes_through_pauses {
                rules::check_running(messaging, rule)?;
            }
        }
        let mut is_routable = found.is_routable();
        if found.queues.values().any(|queue| queue.is_delay_queue) {
            let eventual =
                Router::new(topology, vhost, message).without_delay().without_pauses().route(exchange);
            is_routable = eventual.is_routable();
            self.authorize_destinations(&name, &eventual)?;
            for queue in eventual.queues.values().filter(|queue| !found.queues.contains_key(&queue.id)) {
                let mut delays = found.queues.values().filter(|queue| queue.is_delay_queue);
                delays.try_for_each(|delay| forwarder::authorize(topology, delay, queue))?;
            }
        }
        self.record_topics(&found);
        let counters = Some(messaging.stats.exchange(&client.vhost, &exchange.name));
        let destinations = Destinations::new(&self.sender, topology, vhost, &found, message);
        Ok((
            Destinations { is_routable, counters, behind_pause, ..destinations }.into(),
            found.depends_on_headers || is_partial,
        ))
    }
}
