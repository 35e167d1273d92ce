//! Connections, channels and message counts, for the management API and metrics.
//!
//! Each shard counts its own events in a [`Registry`], and derives rates from them every few seconds. The functions
//! in [`gather`] collect [`report`]s from all shards of the cluster on demand, so only the rates are sampled.

pub mod containers;
pub mod gather;
pub mod metrics;
mod rates;
pub mod report;
pub mod sums;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::MetadataImage;
use broker_metadata::version::UNKNOWN_FINDINGS;
use broker_metrics::attention::describe_client;
use broker_metrics::protocols::{ClientProtocol, ProtocolTraffic};
use broker_metrics::queues::QueueSeries;
use broker_server::peer::Peer;
use reactor::Priority;
use reactor::metrics::Counter;
use reactor::sync::Notify;
use wire::amqp::table::{self, ValueView};
use wire::kafka::Str;

pub use self::rates::Count;
use self::rates::Meter;
pub(crate) use self::report::{Request, Response, serve};
use crate::Messaging;
use crate::auth::Client;
use crate::consume::protocol::{ClientKind, Identity};
use crate::topology::QueuePart;

/// The number of variants of [`Event`].
pub const EVENTS: usize = Event::Acknowledge as usize + 1;
/// The client property `protocol` of an AMQP 1.0 connection, as RabbitMQ spells it.
pub const AMQP_1_0_PROTOCOL: &str = "AMQP 1-0";

/// The connections and message counts of one shard.
#[derive(Default)]
pub struct Registry {
    /// The share of STOMP clients in the connections and events.
    pub stomp: metrics::StompMetrics,
    /// The connections and links of AMQP 1.0 clients.
    pub amqp10: metrics::Amqp10Metrics,
    /// This shard's part of the node's container IDs.
    containers: containers::Claims,
    /// The size of the files to which temporary queues have overflowed.
    pub(crate) overflow_bytes: Cell<u64>,
    /// The number of times that a search of a stored queue has run out of memory.
    pub(crate) stalled_searches: Rc<Cell<u64>>,
    /// The durable subscriptions that are near the limit of their backlog.
    pub(crate) nearly_full: RefCell<BTreeSet<QueuePart>>,
    connections: RefCell<BTreeMap<u64, Rc<RegisteredConnection>>>,
    counters: metrics::Counters,
    connection_added: Notify,
    events: EventCounters,
    /// The exchanges that have had messages, by virtual host and name.
    exchanges: RefCell<BTreeMap<(Str, Str), Rc<RegisteredExchange>>>,
    /// The latest sample of each part that this shard hosts.
    queues: RefCell<BTreeMap<QueuePart, rates::QueueSample>>,
    started_ms: Cell<i64>,
    /// The sums over all connections at the latest sample.
    connection_gauges: Cell<metrics::ConnectionGauges>,
    /// The metrics of all queues on the node. Only one shard has them.
    queue_series: RefCell<Option<Arc<QueueSeries>>>,
}

/// An open connection. Its protocol keeps the fields up to date.
pub struct ConnectionInfo {
    /// The client.
    pub peer: Rc<Peer>,
    /// The user name.
    pub user: Str,
    /// The name of the virtual host.
    pub vhost: Str,
    /// The SASL mechanism.
    pub mechanism: Str,
    /// The properties that the client has sent.
    ///
    /// The table stays encoded, because its decoded form can be many times larger.
    pub client_properties: Vec<u8>,
    /// The negotiated `channel_max`, `frame_max` and heartbeat interval in seconds. Protocols other than AMQP have a
    /// `channel_max` of 0. All but AMQP 0-9-1 put their name in the client property `protocol`.
    pub tuning: (u16, u32, u16),
    /// Whether publishing is blocked.
    pub is_blocked: Cell<bool>,
    /// The bytes received and sent.
    pub bytes: (Cell<u64>, Cell<u64>),
    /// The open channels, by number.
    pub channels: RefCell<BTreeMap<u16, Rc<ChannelInfo>>>,
    /// Set by an administrator, or for a slow subscriber. The protocol then closes it with `CONNECTION_FORCED`.
    pub close_reason: RefCell<Option<String>>,
    /// Notified when `close_reason` is set.
    pub close_requested: Notify,
}

/// An open channel. Its protocol keeps the fields up to date.
#[derive(Debug, Default)]
pub struct ChannelInfo {
    /// Whether it is in confirm mode.
    pub has_confirms: Cell<bool>,
    /// Whether it is in transaction mode.
    pub is_transactional: Cell<bool>,
    /// The prefetch limit for each consumer, and for all together.
    pub prefetch: Cell<(u16, u16)>,
    /// The number of consumers.
    pub consumers: Cell<u32>,
    /// The deliveries that the client has not settled.
    pub unacknowledged: Cell<u64>,
    /// The published messages that have no result yet.
    pub unconfirmed: Cell<u64>,
    /// The events on the channel, which [`Registry::record`] counts.
    pub events: EventCounters,
}

/// The number of times that each [`Event`] has occurred.
#[derive(Debug, Default)]
pub struct EventCounters {
    totals: [Cell<u64>; EVENTS],
    meter: Meter<EVENTS>,
}

/// An event that affects messages on a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The client has published a message.
    Publish,
    /// The broker has confirmed a message.
    Confirm,
    /// The broker has nacked a message that it could not store.
    PublishFailed,
    /// The broker has returned a mandatory message.
    Return,
    /// The broker has dropped an unroutable message.
    DropUnroutable,
    /// A delivery to a consumer that acknowledges.
    Deliver,
    /// A delivery to a consumer with `no_ack`.
    DeliverNoAck,
    /// A delivery for a `basic.get` that is acknowledged.
    Get,
    /// A delivery for a `basic.get` with `no_ack`.
    GetNoAck,
    /// A `basic.get` that found no message.
    GetEmpty,
    /// A delivery, of any of the kinds above, that is marked as redelivered.
    Redeliver,
    /// The client has acknowledged a message.
    Acknowledge,
}

/// The counts of one exchange on one shard.
#[derive(Debug, Default)]
pub struct ExchangeCounters {
    /// The messages that clients have published to it.
    pub published_in: Cell<u64>,
    /// The copies of those messages that were routed to queues.
    pub published_out: Cell<u64>,
    /// The messages that were dropped because they had no destination.
    pub dropped: Cell<u64>,
    /// The mandatory messages that were returned because they had no destination.
    pub returned: Cell<u64>,
}

struct RegisteredConnection {
    info: Rc<ConnectionInfo>,
    connected_at_ms: i64,
    meter: Meter<2>,
}

#[derive(Default)]
struct RegisteredExchange {
    counters: Rc<ExchangeCounters>,
    meter: Meter<4>,
}

impl Messaging {
    /// Returns this shard's traffic counters for a protocol.
    #[inline]
    pub fn traffic(&self, protocol: ClientProtocol) -> &ProtocolTraffic<Counter> {
        self.context.shard.metrics.traffic(protocol)
    }
}

impl Registry {
    /// Adds a connection.
    pub fn add_connection(&self, info: Rc<ConnectionInfo>) {
        info.peer.vhost.get_or_init(|| info.vhost.clone());
        if let Some(name) = client_name(&info.client_properties) {
            info.peer.set_client_id(&name);
        }
        self.amqp10.connections.change(0, info.is_amqp10().into());
        let connection =
            RegisteredConnection { info, connected_at_ms: reactor::wall_clock_ms(), meter: Meter::default() };
        self.connections.borrow_mut().insert(connection.info.peer.connection, Rc::new(connection));
        self.counters.connections_opened.add(1);
        self.connection_added.notify_all();
    }

    /// Drops the sample of a part whose host has ended.
    pub(crate) fn forget_queue(&self, part: QueuePart) {
        self.queues.borrow_mut().remove(&part);
    }

    /// Describes a client of this shard for the hosts of its queues.
    pub(crate) fn identify(&self, client: &Client, image: &MetadataImage) -> Identity {
        let connections = self.connections.borrow();
        let info = client.connection.and_then(|id| connections.get(&id)).map(|found| &found.info);
        let name = info.and_then(|info| info.peer.client_id.get()).map_or("", |name| &**name);
        let address = client.user.session.address;
        let address = SocketAddr::new(address.ip().to_canonical(), address.port()).to_string();
        let property = |name| info.and_then(|info| table::find(&info.client_properties, name));
        let kind = match (property("protocol"), property("product")) {
            (Some(ValueView::String(text)), _) if String::from_utf8_lossy(text).contains("STOMP") => {
                ClientKind::Stomp
            }
            (_, Some(ValueView::String(b"py-amqp"))) if UNKNOWN_FINDINGS.is_open(image) => ClientKind::PyAmqp,
            _ => ClientKind::Amqp,
        };
        Identity { description: describe_client(name, &client.user.name, &address), kind }
    }

    /// Makes a connection close itself with a reason for its client. Returns `false` if it is not registered.
    #[must_use]
    pub fn close_connection(&self, connection: u64, reason: &str) -> bool {
        let Some(found) = self.connections.borrow().get(&connection).cloned() else { return false };
        found.info.request_close(reason);
        true
    }

    /// Returns the time since the shard started.
    pub fn uptime_ms(&self) -> i64 {
        (reactor::wall_clock_ms() - self.started_ms.get()).max(0)
    }

    /// Removes a connection, by its ID on this shard.
    pub fn remove_connection(&self, connection: u64) {
        let removed = self.connections.borrow_mut().remove(&connection);
        self.amqp10.connections.change(removed.is_some_and(|it| it.info.is_amqp10()).into(), 0);
    }

    /// Returns whether the shard has connections, including ones that are still releasing their deliveries.
    pub fn has_connections(&self) -> bool {
        !self.connections.borrow().is_empty()
    }

    /// Counts an event for a channel and for the shard.
    #[inline]
    pub fn record(&self, channel: &ChannelInfo, event: Event, count: u64) {
        for counters in [&channel.events, &self.events] {
            let total = &counters.totals[event as usize];
            total.set(total.get() + count);
        }
    }

    /// Returns the counts of an exchange. The caller may keep them while the topology does not change.
    pub fn exchange(&self, vhost: &Str, name: &Str) -> Rc<ExchangeCounters> {
        let mut exchanges = self.exchanges.borrow_mut();
        if let Some(exchange) = exchanges.get(&(vhost.clone(), name.clone())) {
            return Rc::clone(&exchange.counters);
        }
        Rc::clone(&exchanges.entry((vhost.detached(), name.detached())).or_default().counters)
    }
}

impl ConnectionInfo {
    fn request_close(&self, reason: &str) {
        self.close_reason.borrow_mut().get_or_insert_with(|| reason.to_owned());
        self.close_requested.notify_all();
    }

    fn is_amqp10(&self) -> bool {
        let protocol = table::find(&self.client_properties, "protocol");
        matches!(protocol, Some(ValueView::String(name)) if name == AMQP_1_0_PROTOCOL.as_bytes())
    }
}

impl EventCounters {
    /// Returns the totals, indexed by [`Event`].
    pub fn totals(&self) -> [u64; EVENTS] {
        self.totals.each_ref().map(Cell::get)
    }

    fn counts(&self) -> [Count; EVENTS] {
        self.meter.counts(self.totals())
    }
}

impl RegisteredConnection {
    fn totals(&self) -> [u64; 2] {
        [self.info.bytes.0.get(), self.info.bytes.1.get()]
    }
}

impl RegisteredExchange {
    fn totals(&self) -> [u64; 4] {
        let ExchangeCounters { published_in, published_out, dropped, returned } = &*self.counters;
        [published_in, published_out, dropped, returned].map(Cell::get)
    }
}

/// Returns the name that an AMQP, MQTT or STOMP client has given itself, from its encoded client properties.
pub fn client_name(properties: &[u8]) -> Option<String> {
    let keys = ["client_id", "client-id", "connection_name", "container_id"];
    match keys.iter().find_map(|key| table::find(properties, key))? {
        ValueView::String(name) => Some(String::from_utf8_lossy(name).into_owned()),
        _ => None,
    }
}

/// Returns the name by which RabbitMQ's clients and tools know a node.
pub fn node_name(id: i32) -> String {
    format!("corelane@node{id}")
}

/// Starts the background tasks of this module.
pub(crate) fn start(messaging: &Rc<Messaging>) {
    messaging.stats.started_ms.set(reactor::wall_clock_ms());
    reactor::spawn(Priority::Background, "amqp-rates", rates::run(Rc::clone(messaging))).detach();
}

/// Visits the entries of a map that other tasks may change in the meantime, and yields periodically.
async fn for_each_entry<K: Ord + Clone, V>(map: &RefCell<BTreeMap<K, Rc<V>>>, mut visit: impl FnMut(&K, &V)) {
    let mut after = Bound::Unbounded;
    loop {
        let next =
            map.borrow().range((after, Bound::Unbounded)).next().map(|(k, v)| (k.clone(), Rc::clone(v)));
        let Some((key, value)) = next else { return };
        visit(&key, &value);
        after = Bound::Excluded(key);
        reactor::yield_if_needed().await;
    }
}
