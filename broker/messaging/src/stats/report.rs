//! The reports that a shard gives about itself, and the requests for them.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_config::listener::{Listener, Service};
use broker_metrics::process;
use futures_util::{StreamExt as _, stream};
use reactor::BlockingThread;
use rkyv::{Archive, Deserialize, Serialize};

use super::rates::{QUEUE_VALUES, queue_values};
use super::sums::{self, ShardSum};
use super::{ChannelInfo, Count, EVENTS, RegisteredConnection, for_each_entry};
use crate::host::{self, ConsumerStatus, Details, PagedOut, QueueStatus};
use crate::topology::QueuePart;
use crate::{Messaging, limits, publish};

/// Selects the connections that meet all conditions that are set.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct ConnectionFilter {
    /// See [`ConnectionReport::name`].
    pub name: Option<String>,
    pub user: Option<String>,
    pub vhost: Option<String>,
}

/// A connection.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct ConnectionReport {
    pub gateway: ShardAddress,
    /// The ID of the connection on its shard.
    pub id: u64,
    /// The addresses of both ends, as in `127.0.0.1:40000 -> 127.0.0.1:5672`.
    pub name: String,
    /// The host and port of the client.
    pub peer: (String, u16),
    /// The host and port of the listener.
    pub local: (String, u16),
    pub has_tls: bool,
    pub user: String,
    pub vhost: String,
    pub mechanism: String,
    /// The encoded table of the client's properties.
    pub client_properties: Vec<u8>,
    /// See [`super::ConnectionInfo::tuning`].
    pub tuning: (u16, u32, u16),
    pub is_blocked: bool,
    /// In milliseconds since the Unix epoch.
    pub connected_at_ms: i64,
    /// The bytes received and sent.
    pub bytes: [Count; 2],
    pub channels: Vec<ChannelReport>,
}

/// A channel. See [`ChannelInfo`] for the fields.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct ChannelReport {
    pub number: u16,
    pub has_confirms: bool,
    pub is_transactional: bool,
    pub prefetch: (u16, u16),
    pub consumers: u32,
    pub unacknowledged: u64,
    pub unconfirmed: u64,
    /// Indexed by [`super::Event`].
    pub events: [Count; EVENTS],
}

/// The totals of one shard, or of several.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct Totals {
    pub connections: u64,
    /// The connections since the start, including the closed ones.
    pub connections_opened: u64,
    pub channels: u64,
    /// Indexed by [`super::Event`].
    pub events: [Count; EVENTS],
}

/// An exchange, as one shard has counted it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct ExchangeReport {
    pub(crate) vhost: String,
    pub(crate) name: String,
    pub(crate) counts: ExchangeCounts,
}

/// The messages that were published to an exchange.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default)]
pub struct ExchangeCounts {
    pub published: Count,
    /// The copies that the exchange has routed.
    pub routed: Count,
    /// The unroutable messages that were dropped.
    pub dropped: Count,
    /// The unroutable messages that were returned to their publishers.
    pub returned: Count,
}

/// A queue, or one of its parts. The event counts start again when its host changes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct QueueReport {
    pub ready: Count,
    pub unacknowledged: Count,
    pub published: Count,
    pub delivered: Count,
    pub redelivered: Count,
    pub acknowledged: Count,
    pub dead_lettered: Count,
    pub dropped: Count,
    /// The part of `ready` that waits for its redelivery.
    pub in_backoff: u64,
    pub dead_letters_waiting: u64,
    pub bytes: u64,
    pub paged_out: PagedOut,
    pub consumers: Vec<ConsumerStatus>,
    /// The recent share of time in which a consumer could take a message at once, or 0 without consumers.
    pub consumer_capacity: f32,
    /// The `timestamp` property of the first ready message, in seconds since the Unix epoch.
    pub head_timestamp_s: Option<u64>,
    /// The age of the oldest unfinished message, or 0 if there is none. In a stream, it is the oldest one that a consumer
    /// has yet to finish. `None` if it could not be read in time.
    pub oldest_age_ms: Option<u64>,
}

/// A node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct NodeReport {
    pub id: i32,
    pub uptime_ms: i64,
    pub process_id: u32,
    pub descriptors_max: u64,
    /// Why publishing is blocked, if it is.
    pub blocked_reason: Option<String>,
    pub listeners: Vec<ListenerReport>,
}

/// The use of a node's memory, file descriptors and disks.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct ResourceReport {
    pub node: i32,
    pub resident_bytes: u64,
    /// The effective `memory.bytes`.
    pub memory_bytes_max: u64,
    pub descriptors: u64,
    /// The free space of the fullest data directory.
    pub disk_free_bytes: u64,
    /// The value of `free.bytes.min`.
    pub disk_free_bytes_min: u64,
}

/// A listener for clients.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct ListenerReport {
    /// The protocol as RabbitMQ names it, such as `amqp/ssl` or `http`.
    pub protocol: String,
    pub host: String,
    pub port: u16,
    pub has_tls: bool,
}

/// The requests that this module serves.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Request {
    Node,
    Totals,
    Connections(Box<ConnectionFilter>),
    ConnectionsById(Vec<u64>),
    Exchanges,
    Queues(Vec<QueuePart>),
    /// Closes a connection with a reason. The name guards against an ID from before a restart.
    Close {
        id: u64,
        name: String,
        reason: String,
    },
    Resources,
    /// Asks whether a connection has claimed a virtual host's container ID.
    IsClaimed((String, String)),
    /// Asks for the sums of the shard's queues, and with `true` also for the queues that have consumers.
    QueueSums(bool),
    /// Like [`Self::Queues`], but without [`QueueReport::head_timestamp_s`], which takes a read.
    QueueFigures(Vec<QueuePart>),
}

/// The response to a [`Request`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    Node(Box<NodeReport>),
    Totals(Box<Totals>),
    Connections(Vec<ConnectionReport>),
    Exchanges(Vec<ExchangeReport>),
    /// Omits the parts that the shard does not host, or could not load in time.
    Queues(Vec<(QueuePart, QueueReport)>),
    Closed,
    Resources(Box<ResourceReport>),
    IsClaimed(bool),
    QueueSums(Vec<ShardSum>),
}

impl Totals {
    /// Adds event counts, which are indexed by [`super::Event`].
    pub fn add_events(&mut self, events: &[Count; EVENTS]) {
        self.events.iter_mut().zip(events).for_each(|(sum, count)| *sum += *count);
    }
}

impl ExchangeCounts {
    /// Adds the counts of another shard.
    pub(super) fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.routed += other.routed;
        self.dropped += other.dropped;
        self.returned += other.returned;
    }
}

impl QueueReport {
    /// Returns a report with only the counts of [`queue_values`].
    pub(super) fn of_counts(counts: [Count; QUEUE_VALUES]) -> Self {
        let [ready, unacknowledged, published, delivered, redelivered, acknowledged, dead_lettered, dropped] =
            counts;
        Self {
            ready,
            unacknowledged,
            published,
            delivered,
            redelivered,
            acknowledged,
            dead_lettered,
            dropped,
            ..Self::default()
        }
    }

    /// Returns [`Self::oldest_age_ms`] in whole seconds.
    pub fn lag_seconds(&self) -> Option<u64> {
        self.oldest_age_ms.map(|age_ms| age_ms / 1_000)
    }

    /// Adds the numbers of another part or queue, but not its consumers.
    pub fn add_counts(&mut self, other: &Self) {
        self.ready += other.ready;
        self.unacknowledged += other.unacknowledged;
        self.published += other.published;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.acknowledged += other.acknowledged;
        self.dead_lettered += other.dead_lettered;
        self.dropped += other.dropped;
        self.in_backoff += other.in_backoff;
        self.dead_letters_waiting += other.dead_letters_waiting;
        self.bytes += other.bytes;
        self.paged_out += other.paged_out;
    }
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    let registry = &messaging.stats;
    match request {
        Request::Node => Response::Node(Box::new(local_node(&messaging))),
        Request::Resources => Response::Resources(Box::new(local_resources(&messaging).await)),
        Request::IsClaimed(container) => Response::IsClaimed(registry.containers.is_claimed(&container)),
        Request::Totals => Response::Totals(Box::new(local_totals(&messaging).await)),
        Request::Connections(filter) => Response::Connections(connections(&messaging, &filter).await),
        Request::ConnectionsById(ids) => {
            let report = |id| local_connection(&messaging, id);
            Response::Connections(broker_server::yielding::collect(ids.into_iter().filter_map(report)).await)
        }
        Request::Exchanges => {
            let mut reports = Vec::new();
            for_each_entry(&registry.exchanges, |(vhost, name), exchange| {
                let [published, routed, dropped, returned] = exchange.meter.counts(exchange.totals());
                let counts = ExchangeCounts { published, routed, dropped, returned };
                reports.push(ExchangeReport { vhost: vhost.to_string(), name: name.to_string(), counts });
            })
            .await;
            Response::Exchanges(reports)
        }
        Request::Queues(parts) => Response::Queues(queues(&messaging, parts, true).await),
        Request::QueueFigures(parts) => Response::Queues(queues(&messaging, parts, false).await),
        Request::QueueSums(lists_consumed) => {
            Response::QueueSums(sums::local(&messaging, lists_consumed).await)
        }
        Request::Close { id, name, reason } => {
            let found = registry.connections.borrow().get(&id).cloned();
            if let Some(found) = found.filter(|found| connection_name(&messaging, found) == name) {
                found.info.request_close(&reason);
            }
            Response::Closed
        }
    }
}

/// Returns the report of this node.
pub fn local_node(messaging: &Messaging) -> NodeReport {
    let listeners = messaging.context.config.listeners.iter().filter(|listener| !listener.is_peer_only);
    let listeners = listeners.map(|listener| ListenerReport {
        protocol: protocol_name(listener).to_owned(),
        host: listener.address.ip().to_string(),
        port: listener.address.port(),
        has_tls: listener.protocol.has_tls(),
    });
    NodeReport {
        id: messaging.context.address().node.0,
        uptime_ms: messaging.stats.uptime_ms(),
        process_id: std::process::id(),
        descriptors_max: reactor::process::descriptors_max(),
        blocked_reason: publish::disk_alarm(messaging).map(|reason| reason.to_string()),
        listeners: listeners.collect(),
    }
}

/// Measures this node's resources off the reactor thread. A value that cannot be read is 0.
pub async fn local_resources(messaging: &Messaging) -> ResourceReport {
    static THREAD: BlockingThread = BlockingThread::new("resources", limits::REPORT_LOADS_MAX);
    let config = &messaging.context.config;
    let dirs = config.data_dirs();
    let measure = move || {
        let free_bytes = dirs.iter().filter_map(|dir| Some(reactor::fs::space(dir).ok()?.free_bytes)).min();
        Ok((process::read(), free_bytes.unwrap_or(0)))
    };
    let (process, disk_free_bytes) = THREAD.call(measure).await.unwrap_or_default();
    ResourceReport {
        node: messaging.context.address().node.0,
        resident_bytes: process.resident_bytes,
        memory_bytes_max: config.server.memory_bytes.unwrap_or(0),
        descriptors: process.open_files,
        disk_free_bytes,
        disk_free_bytes_min: config.store.free_bytes_min,
    }
}

/// Returns the report of a connection, by its ID on this shard.
pub fn local_connection(messaging: &Messaging, id: u64) -> Option<ConnectionReport> {
    messaging.stats.connections.borrow().get(&id).map(|found| connection(messaging, found))
}

/// Returns the totals of this shard.
pub async fn local_totals(messaging: &Messaging) -> Totals {
    let registry = &messaging.stats;
    let mut totals = Totals { events: registry.events.counts(), ..Totals::default() };
    for_each_entry(&registry.connections, |_, connection| {
        totals.connections += 1;
        totals.channels += connection.info.channels.borrow().len() as u64;
    })
    .await;
    Totals { connections_opened: registry.counters.connections_opened.get(), ..totals }
}

async fn connections(messaging: &Messaging, filter: &ConnectionFilter) -> Vec<ConnectionReport> {
    let mut reports = Vec::new();
    for_each_entry(&messaging.stats.connections, |_, found| {
        if filter.user.as_deref().is_none_or(|user| found.info.user == user)
            && filter.vhost.as_deref().is_none_or(|vhost| found.info.vhost == vhost)
            && filter.name.as_deref().is_none_or(|name| connection_name(messaging, found) == name)
        {
            reports.push(connection(messaging, found));
        }
    })
    .await;
    reports
}

fn connection(messaging: &Messaging, connection: &RegisteredConnection) -> ConnectionReport {
    let (info, peer) = (&connection.info, connection.info.peer.address());
    let listener = listener_of(messaging, connection);
    ConnectionReport {
        gateway: messaging.context.address(),
        id: info.peer.connection,
        name: connection_name(messaging, connection),
        peer: (peer.ip().to_canonical().to_string(), peer.port()),
        local: (listener.local_host(), listener.address.port()),
        has_tls: listener.protocol.has_tls(),
        user: info.user.to_string(),
        vhost: info.vhost.to_string(),
        mechanism: info.mechanism.to_string(),
        client_properties: info.client_properties.clone(),
        tuning: info.tuning,
        is_blocked: info.is_blocked.get(),
        connected_at_ms: connection.connected_at_ms,
        bytes: connection.meter.counts(connection.totals()),
        channels: info.channels.borrow().iter().map(|(number, info)| channel(*number, info)).collect(),
    }
}

fn connection_name(messaging: &Messaging, connection: &RegisteredConnection) -> String {
    listener_of(messaging, connection).connection_name(connection.info.peer.address())
}

fn listener_of<'a>(messaging: &'a Messaging, connection: &RegisteredConnection) -> &'a Listener {
    &messaging.context.config.listeners[connection.info.peer.session.borrow().listener.0]
}

fn protocol_name(listener: &Listener) -> &'static str {
    match (listener.protocol.service(), listener.protocol.has_tls()) {
        (Service::Kafka, false) => "kafka",
        (Service::Kafka, true) => "kafka/ssl",
        (Service::Amqp, false) => "amqp",
        (Service::Amqp, true) => "amqp/ssl",
        (Service::Mqtt, false) => "mqtt",
        (Service::Mqtt, true) => "mqtt/ssl",
        (Service::Stomp, false) => "stomp",
        (Service::Stomp, true) => "stomp/ssl",
        (Service::RocketMq, false) => "rocketmq",
        (Service::RocketMq, true) => "rocketmq/ssl",
        (Service::Management, false) => "http",
        (Service::Management, true) => "https",
    }
}

fn channel(number: u16, info: &ChannelInfo) -> ChannelReport {
    ChannelReport {
        number,
        has_confirms: info.has_confirms.get(),
        is_transactional: info.is_transactional.get(),
        prefetch: info.prefetch.get(),
        consumers: info.consumers.get(),
        unacknowledged: info.unacknowledged.get(),
        unconfirmed: info.unconfirmed.get(),
        events: info.events.counts(),
    }
}

async fn queues(
    messaging: &Rc<Messaging>,
    parts: Vec<QueuePart>,
    reads_heads: bool,
) -> Vec<(QueuePart, QueueReport)> {
    // The other half of the caller's timeout is left for the response.
    let deadline = reactor::now() + limits::REPORT_TIMEOUT / 2;
    let load = |part| async move {
        let (status, details) = host::local_details(messaging, part, deadline, reads_heads).await?;
        Some((part, queue(messaging, part, status, details)))
    };
    let mut loads = stream::iter(parts).map(load).buffer_unordered(limits::REPORT_LOADS_MAX);
    let mut reports = Vec::new();
    while let Some(report) = loads.next().await {
        reports.extend(report);
        reactor::yield_if_needed().await;
    }
    reports
}

/// Returns the counts of a part, with their sampled rates.
pub(super) fn queue_counts(messaging: &Messaging, part: QueuePart, status: &QueueStatus) -> QueueReport {
    let (values, samples) = (queue_values(status), messaging.stats.queues.borrow());
    let without_rates = values.map(|total| Count { total, rate: 0.0 });
    QueueReport::of_counts(samples.get(&part).map_or(without_rates, |sample| sample.meter.counts(values)))
}

fn queue(messaging: &Messaging, part: QueuePart, status: QueueStatus, details: Details) -> QueueReport {
    let counts = queue_counts(messaging, part, &status);
    QueueReport {
        in_backoff: status.depth.in_backoff,
        dead_letters_waiting: status.depth.dead_letters_waiting,
        bytes: status.depth.bytes,
        paged_out: status.paged_out,
        consumer_capacity: details.consumer_capacity,
        head_timestamp_s: details.head_timestamp_s,
        oldest_age_ms: details.oldest_age_ms,
        consumers: status.consumers,
        ..counts
    }
}
