//! The host of a queue: its consumers, the order in which they are served, and its lifetime.
//!
//! A shard runs a host for every stored queue that it leads, whether or not it has clients, because messages expire
//! and are counted regardless. The host of a temporary queue starts as soon as the queue is declared.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod attention;
pub mod backlog;
pub(crate) mod browse;
mod changed;
mod dispatch;
mod gauges;
pub(crate) mod intents;
mod lifetime;
pub(crate) mod metrics;
pub mod moves;
mod queue;
mod recovery;
mod registry;
mod roster;
mod schedule;
mod session;
mod subscription;
mod suspension;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress};
use broker_metadata::messaging::arguments::SINGLE_ACTIVE;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_server::rpc;
use bytes::Bytes;
use futures_util::future::try_join_all;
use reactor::Instant;
use reactor::resource::ClientKey;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::single_batch;

pub use self::browse::Browser;
pub(crate) use self::changed::Visitor;
use self::gauges::HeadTimestamp;
use self::queue::Host;
pub use self::recovery::leave;
pub(crate) use self::registry::{Hosts, start};
pub(crate) use self::suspension::SuspendedHost;
use crate::Messaging;
use crate::consume::protocol::{Batch, Command};
use crate::consume::retry::{self, describe};
use crate::limits::HOST_WAIT_MAX;
use crate::store::{self, StoreError};
pub use crate::store::{Depth, PagedOut, StoreCounters, StoredMessage};
use crate::topology::{HostOf, QueuePart};

/// The state of a queue, or of one of its parts.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct QueueStatus {
    pub depth: Depth,
    /// The event counts since the leader last changed.
    pub counters: StoreCounters,
    /// The part of the messages that is on disk, for a temporary queue.
    pub paged_out: PagedOut,
    pub consumers: Vec<ConsumerStatus>,
}

/// The state of a loaded part on this shard.
pub(crate) struct Sample {
    pub(crate) queue: Arc<QueueDefinition>,
    pub(crate) status: QueueStatus,
    /// The part of the counters that an earlier host on this node has counted.
    pub(crate) inherited: StoreCounters,
}

/// The figures of a part that only the management API needs. See [`QueueReport`](crate::stats::report::QueueReport).
pub(crate) struct Details {
    pub(crate) consumer_capacity: f32,
    pub(crate) head_timestamp_s: Option<u64>,
    pub(crate) oldest_age_ms: Option<u64>,
}

/// A consumer, as its host sees it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct ConsumerStatus {
    /// The shard of its connection.
    pub gateway: ShardAddress,
    /// The ID of its connection on that shard.
    pub connection: u64,
    pub channel: u16,
    pub tag: String,
    pub no_ack: bool,
    pub is_exclusive: bool,
    /// Whether it receives messages. A standby for a single active consumer does not.
    pub is_active: bool,
    pub prefetch: u16,
    /// The encoded table of its arguments.
    pub arguments: Vec<u8>,
    /// The messages that it holds.
    pub unacknowledged: u64,
    /// The time since it last acknowledged a message at this host, or else since it subscribed if it holds any.
    pub since_acknowledgement_ms: Option<u64>,
}

impl ConsumerStatus {
    /// Returns whether the consumer has the argument [`SINGLE_ACTIVE`].
    pub fn is_single_active(&self) -> bool {
        let value = table::find(&self.arguments, SINGLE_ACTIVE);
        matches!(value, Some(ValueView::Scalar(wire::amqp::Value::Boolean(true))))
    }

    fn is_sole(&self, queue: &QueueDefinition) -> bool {
        crate::consume::arguments::is_sole(queue, self.is_exclusive, self.is_single_active())
    }
}

/// Returns the state of a queue on any node, summed over its parts. Retries through a failover. With `is_use`, this
/// also restarts the time of `x-expires`.
pub async fn status(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    is_use: bool,
) -> Result<QueueStatus, Exception> {
    let parts = messaging.topology().parts_of(queue);
    let queries = parts.map(|part| query(messaging, queue, part, Query::Status { is_use }));
    let mut total = QueueStatus::default();
    for response in try_join_all(queries).await? {
        if let Response::Status(status) = response {
            total.add_part(*status);
        }
    }
    Ok(total)
}

/// Removes the ready messages of a queue on any node, and returns their number.
pub async fn purge(messaging: &Rc<Messaging>, queue: &QueueDefinition) -> Result<u64, Exception> {
    let parts = messaging.topology().parts_of(queue);
    let responses = try_join_all(parts.map(|part| query(messaging, queue, part, Query::Purge))).await?;
    Ok(responses.iter().map(|response| if let Response::Purged(count) = response { *count } else { 0 }).sum())
}

/// Returns the next ready messages of a queue on any node, without delivering them.
pub async fn peek(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    count: u32,
) -> Result<Vec<StoredMessage>, Exception> {
    let mut messages = Vec::new();
    let parts = messaging.topology().parts_of(queue);
    for part in parts {
        let count = count.saturating_sub(messages.len() as u32);
        if count == 0 {
            break;
        }
        if let Response::Peeked(more) = query(messaging, queue, part, Query::Peek { count }).await? {
            messages.extend(more);
        }
    }
    Ok(messages)
}

/// Returns the state of a part, if this shard has loaded it. With a `visitor`, this counts as a visit of that pass.
pub(crate) fn local_sample(
    messaging: &Messaging,
    part: QueuePart,
    visitor: Option<Visitor>,
) -> Option<Sample> {
    let hosts = &messaging.hosts;
    let host = visitor.map_or_else(|| hosts.running(part), |visitor| hosts.visit(visitor, part))?;
    Some(Sample { status: host.status()?, queue: host.queue(), inherited: host.inherited_counters.get() })
}

/// Returns the state of a part that this shard hosts. Starts the host if necessary, and waits until it is loaded.
pub(crate) async fn local_status(
    messaging: &Rc<Messaging>,
    part: QueuePart,
) -> Result<QueueStatus, StoreError> {
    loaded_status(&*registry::host(messaging, part)?).await
}

/// Like [`local_status`], but waits only until `deadline`. The details that are not read by then are missing.
pub(crate) async fn local_details(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    deadline: Instant,
    reads_head: bool,
) -> Option<(QueueStatus, Details)> {
    let host = registry::host(messaging, part).ok()?;
    let (mut status, mut head_timestamp_s, mut oldest_age_ms) = (None, None, None);
    let read = async {
        status = Some(loaded_status(&host).await.ok()?);
        let store = host.store()?;
        oldest_age_ms = Some(attention::oldest_age_ms(&*store).await);
        if reads_head {
            head_timestamp_s = head_timestamp(&host, &*store).await;
        }
        Some(())
    };
    let _ = reactor::timeout(deadline.since(reactor::now()), read).await;
    let status = status?;
    let consumer_capacity =
        if status.consumers.is_empty() { 0.0 } else { host.capacity.get().at(reactor::now()) };
    Some((status, Details { consumer_capacity, head_timestamp_s, oldest_age_ms }))
}

async fn loaded_status(host: &Host) -> Result<QueueStatus, StoreError> {
    store::append::wait_confirmed_visible(&*host.loaded().await?).await?;
    host.status().ok_or(StoreError::Unavailable)
}

/// Returns the `timestamp` property of the first ready message, unless the queue is a stream. The message is read only
/// if the queue has changed since the last call.
async fn head_timestamp(host: &Host, store: &dyn store::Store) -> Option<u64> {
    let state = (store.depth(), store.counters());
    if state.0.ready == 0 || host.queue().kind == QueueType::Stream {
        return None;
    }
    if let Some(known) = host.head_timestamp.get().filter(|known| known.state == state) {
        return known.seconds;
    }
    let seconds = store.peek(1).await.ok()?.first()?.message.properties().timestamp;
    host.head_timestamp.set(Some(HeadTimestamp { state, seconds }));
    seconds
}

/// Returns the age of the oldest unfinished message of a part on this shard, or 0 if there is none.
pub(crate) async fn local_oldest_age_ms(messaging: &Rc<Messaging>, part: QueuePart) -> Option<u64> {
    let store = registry::host(messaging, part).ok()?.store()?;
    Some(attention::oldest_age_ms(&*store).await)
}

/// Appends a batch to a part that this shard hosts, like [`store::Store::append`]. Starts the host if necessary, and
/// waits until it is loaded only if the append needs its state.
pub(crate) async fn store_batch(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    batch: Bytes,
    client: ClientKey,
    may_ack_early: bool,
    reservation: Option<i64>,
) -> Result<(), StoreError> {
    let host = registry::host(messaging, part)?;
    messaging.hosts.mark_changed(part);
    if host.store().is_none() {
        Box::pin(messaging.wait_for_move(part)).await;
    }
    if host.store().is_none()
        && let Some(partition) = store::stateless_target(messaging, &host.queue(), part.partition)
    {
        let records = single_batch(&batch).map_err(|_| ErrorCode::CorruptMessage)?.header.record_count;
        let appended =
            store::append::append_to_partition(&messaging.context, &partition, batch, client, may_ack_early)
                .await?;
        // A stream counts every message that is committed after it has opened.
        let is_counted = host.store().is_some() && host.queue().kind == QueueType::Stream;
        if !appended.is_duplicate && !is_counted {
            host.published_while_loading.update(|count| count + records as u64);
        }
        return Ok(());
    }
    let store = host.loaded().await?;
    subscription::admit(messaging, &host, &batch)?;
    match reservation {
        Some(key) => store.append_reserved(key, batch).await,
        None => store.append(batch, client, may_ack_early).await,
    }
}

impl QueueStatus {
    /// Adds the state of another part of the same queue. A consumer subscribes to every part, and is counted once.
    pub(crate) fn add_part(&mut self, part: Self) {
        self.depth.ready += part.depth.ready;
        self.depth.unacknowledged += part.depth.unacknowledged;
        self.depth.in_backoff += part.depth.in_backoff;
        self.depth.dead_letters_waiting += part.depth.dead_letters_waiting;
        self.depth.bytes += part.depth.bytes;
        self.paged_out += part.paged_out;
        self.counters.published += part.counters.published;
        self.counters.delivered += part.counters.delivered;
        self.counters.redelivered += part.counters.redelivered;
        self.counters.acknowledged += part.counters.acknowledged;
        self.counters.dead_lettered += part.counters.dead_lettered;
        self.counters.dropped += part.counters.dropped;
        merge_consumers(&mut self.consumers, part.consumers);
    }
}

/// Adds the consumers of another part of the same queue. A consumer subscribes to every part, and is listed once.
pub(crate) fn merge_consumers(sum: &mut Vec<ConsumerStatus>, mut part: Vec<ConsumerStatus>) {
    if part.len() > sum.len() {
        std::mem::swap(sum, &mut part);
    }
    let others: BTreeMap<_, _> =
        part.iter().map(|it| ((it.gateway, it.connection, it.channel, it.tag.clone()), it)).collect();
    for it in sum {
        if let Some(other) = others.get(&(it.gateway, it.connection, it.channel, it.tag.clone())) {
            it.unacknowledged += other.unacknowledged;
            it.since_acknowledgement_ms =
                it.since_acknowledgement_ms.into_iter().chain(other.since_acknowledgement_ms).min();
        }
    }
}

/// The requests that this module serves.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    /// Opens a session for a gateway. A repetition opens another one, which times out unused.
    Open(ShardAddress),
    Commands(Batch<Command>),
    Query(QueuePart, Query),
    /// Reports that a node is shutting down.
    Leave(NodeId),
    Browse(Box<browse::PageRequest>),
}

/// An operation on a part that needs no session.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) enum Query {
    Status { is_use: bool },
    Purge,
    Peek { count: u32 },
}

/// The response to a [`Request`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    /// The ID of the new session.
    Opened(u64),
    Accepted,
    UnknownSession,
    Status(Box<QueueStatus>),
    Purged(u64),
    Peeked(Vec<StoredMessage>),
    Failed(StoreError),
    Browsed(Box<store::Page>),
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    match request {
        Request::Open(gateway) => Response::Opened(session::open(&messaging, gateway)),
        Request::Commands(batch) => session::receive(&messaging, batch),
        Request::Leave(node) => {
            Box::pin(recovery::serve_leave(&messaging, node)).await;
            Response::Accepted
        }
        Request::Browse(request) => {
            Box::pin(browse::serve(&messaging, *request)).await.unwrap_or_else(Response::Failed)
        }
        Request::Query(part, query) => {
            Box::pin(serve_query(&messaging, part, query)).await.unwrap_or_else(Response::Failed)
        }
    }
}

async fn serve_query(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    query: Query,
) -> Result<Response, StoreError> {
    let host = registry::host(messaging, part)?;
    let store = host.loaded().await?;
    let uncommitted = store::append::wait_confirmed_visible(&*store).await?;
    match query {
        Query::Status { is_use } => {
            if is_use {
                host.record_use()?;
            }
            let mut status = host.status().ok_or(StoreError::Unavailable)?;
            // A deletion with `if-empty` must not discard confirmed messages.
            status.depth.ready += uncommitted;
            Ok(Response::Status(Box::new(status)))
        }
        // The uncommitted messages would appear after the purge.
        Query::Purge if uncommitted > 0 => Err(StoreError::Unavailable),
        Query::Purge => store.purge().await.map(Response::Purged),
        Query::Peek { count } => {
            let mut messages = store.peek(count).await?;
            host.state.borrow().mark_uncertain(&mut messages);
            Ok(Response::Peeked(messages))
        }
    }
}

async fn query(
    messaging: &Messaging,
    queue: &QueueDefinition,
    part: QueuePart,
    query: Query,
) -> Result<Response, Exception> {
    match call(messaging, queue, part, &|| Request::Query(part, query)).await? {
        Response::Failed(error) => Err(store_failure(queue, error)),
        response => Ok(response),
    }
}

/// Sends a request to the host of a part, and retries through a failover.
async fn call(
    messaging: &Messaging,
    queue: &QueueDefinition,
    part: QueuePart,
    request: &dyn Fn() -> Request,
) -> Result<Response, Exception> {
    let attempt =
        async || match rpc::call_leader_node(&messaging.context, HostOf(messaging, part), request()).await {
            Some(Response::Failed(StoreError::Unavailable | StoreError::Deleted)) => Ok(None),
            response => Ok(response),
        };
    let result = reactor::timeout(HOST_WAIT_MAX, retry::until_available(messaging, queue, attempt)).await;
    result.unwrap_or_else(|_| Err(retry::timed_out(queue)))
}

fn store_failure(queue: &QueueDefinition, error: StoreError) -> Exception {
    ReplyCode::InternalError.because(format!("failed to perform operation on {}: {error}", describe(queue)))
}
