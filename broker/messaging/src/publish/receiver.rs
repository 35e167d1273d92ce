//! The calls from an outbox to the host of its queue, and the state of the hosts' disks.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_ledger::{Budget, Owner};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::namespaces::{self, Subject};
use broker_server::rpc;
use broker_shard::PartitionId;
use bytes::Bytes;
use reactor::Priority;
use reactor::resource::ClientKey;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::duplicates;
use super::fences::Stamp;
use super::routing::Router;
use crate::limits::{DISK_PROBE_INTERVAL, STALLED_OUTBOXES_DIVISOR};
use crate::store::StoreError;
use crate::topology::{HostOf, QueuePart};
use crate::{Message, Messaging, host};

/// The requests that this module serves.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    Append(Append),
    /// Fails with [`StoreError::DiskFull`] if the shard's disk is full, or if its followers still lack the space for a
    /// rejected batch.
    CheckDisk,
}

/// Appends a batch to a part.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Append {
    pub(crate) part: QueuePart,
    pub(crate) batch: Bytes,
    /// The bits of the [`ClientKey`] that is charged for the append.
    pub(crate) client: u32,
    /// The MQTT connections that sent the batch. If one has been replaced, the append fails with `FENCED_INSTANCE_ID`.
    pub(crate) stamps: Vec<Stamp>,
    /// Whether the append may succeed before the batch is committed. The host applies the settings of the queue.
    pub(crate) may_ack_early: bool,
    /// Whether any message has a duplicate ID. The host then makes sure that the queue deduplicates.
    pub(crate) has_ids: bool,
}

/// What a host is told about the senders of a batch.
pub(super) struct Senders {
    /// The client that is charged for the append.
    pub(super) client: ClientKey,
    pub(super) stamps: Vec<Stamp>,
    /// Whether any of them needs its message to be committed, even by an asynchronous queue.
    pub(super) needs_commit: bool,
    /// Whether any message has a duplicate ID.
    pub(super) has_ids: bool,
    /// The connections that wait for the batch without a time limit.
    pub(super) waiting: Vec<u64>,
}

/// The response to a [`Request`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Response(pub(crate) Result<(), StoreError>);

/// Returns why messages that must be stored may have to wait on this node.
fn blocked_reason(messaging: &Messaging) -> Option<Str> {
    // A shard that has handed over its leaderships needs no disk space to forward messages to their new hosts.
    let only_forwards = || {
        messaging.context.replica_manager.as_ref().is_some_and(|manager| !manager.has_leaders())
            && messaging.publishing.full_hosts.borrow().is_empty()
    };
    disk_alarm(messaging).filter(|_| !only_forwards())
}

/// Returns the text of the disk alarm if this node's disk is full, or that of a host to which it publishes.
pub(crate) fn disk_alarm(messaging: &Messaging) -> Option<Str> {
    // With several disks, the disk of a connection's shard is unrelated to the queues that it publishes to.
    let is_full = (messaging.context.config.disk_count() == 1 && is_disk_full(messaging))
        || !messaging.publishing.full_hosts.borrow().is_empty();
    is_full.then(|| Str::from_static("low on disk"))
}

/// Returns why messages of a virtual host that must be stored may have to wait: a disk or its namespace is full.
pub fn blocked_reason_in(messaging: &Messaging, vhost: &str) -> Option<Str> {
    let is_full = namespaces::is_full(&messaging.context, Subject::Vhost(vhost));
    blocked_reason(messaging).or(is_full.then(|| Str::from_static("the namespace exceeds its storage quota")))
}

/// Returns whether [`blocked_reason_for`] can have a reason for any message of a virtual host. This is much cheaper.
pub fn may_block(messaging: &Messaging, vhost: &str) -> bool {
    are_stalled_outboxes_full(messaging) || blocked_reason_in(messaging, vhost).is_some()
}

/// Returns why a message must wait before it is published: one of its queues lacks space or is unavailable.
/// Only its exchange and its routing key are used, because AMQP 0-9-1 must decide before the properties arrive.
pub fn blocked_reason_for(
    messaging: &Messaging,
    vhost: &str,
    exchange: &Bytes,
    routing_key: &Bytes,
) -> Option<Str> {
    let unavailable =
        || are_stalled_outboxes_full(messaging).then(|| Str::from_static("a queue is unavailable"));
    let reason = blocked_reason_in(messaging, vhost).or_else(unavailable)?;
    let topology = messaging.topology();
    let message =
        Message { exchange: exchange.clone(), routing_key: routing_key.clone(), ..Message::default() };
    let host = topology.vhost(vhost)?;
    let found = Router::new(&topology, host, &message).route(host.exchanges.get(&message.exchange())?);
    let mut queues = found.queues.values().chain(&found.rules);
    (found.depends_on_headers || queues.any(|queue| is_blocking(messaging, queue))).then_some(reason)
}

/// Returns whether a message for a queue must wait before it is published.
pub(super) fn is_blocking(messaging: &Messaging, queue: &QueueDefinition) -> bool {
    lacks_space(messaging, queue)
        || (are_stalled_outboxes_full(messaging) && messaging.publishing.outboxes.is_stalled(queue))
}

fn are_stalled_outboxes_full(messaging: &Messaging) -> bool {
    let bytes = messaging.publishing.outboxes.stalled_bytes.get();
    bytes > 0 && bytes > messaging.pool(Budget::MessagingUnconfirmed).limit() / STALLED_OUTBOXES_DIVISOR
}

/// Returns whether a queue must store its messages, and its namespace or the disk of one of its hosts is full.
fn lacks_space(messaging: &Messaging, queue: &QueueDefinition) -> bool {
    let (context, topology) = (&messaging.context, messaging.topology());
    let is_node_full = context.config.disk_count() == 1 && is_disk_full(messaging);
    let is_full = |host: ShardAddress| {
        (is_node_full && host.node == context.address().node)
            || messaging.publishing.full_hosts.borrow().contains(&host)
    };
    queue.topic().is_some()
        && (namespaces::is_full(context, Subject::Vhost(&queue.vhost))
            || topology
                .parts_of(queue)
                .filter_map(|part| topology.host_of(part))
                .any(|host| is_full(host.address)))
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    Response(match request {
        Request::Append(request) => admit(&messaging, request, None).await,
        Request::CheckDisk => check_disk(&messaging),
    })
}

/// Makes one attempt to append a batch on the current host of a part.
pub(super) async fn append_on_host(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    batch: Bytes,
    senders: &Senders,
) -> Result<(), StoreError> {
    let confirms_early = || {
        let topology = messaging.topology();
        topology.queue_by_id(&Uuid(part.queue)).is_some_and(|queue| topology.confirms_early(queue))
    };
    let request = Request::Append(Append {
        part,
        batch,
        client: senders.client.to_bits(),
        stamps: senders.stamps.clone(),
        may_ack_early: senders.stamps.is_empty()
            && !senders.needs_commit
            && !senders.has_ids
            && confirms_early(),
        has_ids: senders.has_ids,
    });
    let result = result_of(rpc::call_leader(&messaging.context, HostOf(messaging, part), request).await);
    if result == Err(StoreError::DiskFull) {
        note_full_host(messaging, part);
    }
    result
}

/// Makes the publishers to the host of a part wait until its disk has space again.
pub(crate) fn note_full_host(messaging: &Rc<Messaging>, part: QueuePart) {
    if let Some(host) = messaging.topology().host_of(part)
        && messaging.publishing.full_hosts.borrow_mut().insert(host.address)
    {
        reactor::spawn(Priority::Latency, "amqp-disk", watch_disk(Rc::clone(messaging), part, host.address))
            .detach();
    }
}

/// Checks the stamps of a batch and charges its memory, and then stores it. A `reservation` replaces the length limit.
pub(crate) async fn admit(
    messaging: &Rc<Messaging>,
    request: Append,
    reservation: Option<i64>,
) -> Result<(), StoreError> {
    let Append { part, batch, client, stamps, may_ack_early, has_ids } = request;
    // The admission is held until the batch has its result.
    let _admission = if stamps.is_empty() {
        None
    } else {
        // The fences of the previous shard arrive with the partition.
        Box::pin(messaging.wait_for_move(part)).await;
        let admission = messaging.publishing.stamped.admit(part, stamps, reactor::wall_clock_ms());
        let admission = admission.ok_or(StoreError::Failed(ErrorCode::FencedInstanceId.code()))?;
        admission.wait_for_predecessors().await;
        Some(admission)
    };
    let pool = messaging.pool(Budget::MessagingIncoming);
    if !pool.has_room() {
        return Err(StoreError::Unavailable);
    }
    // A batch mixes publishers, whose gateway charges each of them until this call returns.
    let _memory = pool.force_charge(&Owner::BROKER, batch.len());
    if has_ids {
        duplicates::prepare_queue(messaging, part).await?;
    }
    let client = ClientKey::from_bits(client);
    let result = host::store_batch(messaging, part, batch, client, may_ack_early, reservation).await;
    result.inspect_err(|error| note_rejection(messaging, part, *error))
}

/// Remembers a part that this shard hosts if the disks of its followers have caused an error.
pub(crate) fn note_rejection(messaging: &Messaging, part: QueuePart, error: StoreError) {
    if error == StoreError::DiskFull && has_full_followers(messaging, part) {
        messaging.publishing.parts_with_full_followers.borrow_mut().insert(part);
    }
}

fn check_disk(messaging: &Messaging) -> Result<(), StoreError> {
    let mut parts = messaging.publishing.parts_with_full_followers.borrow_mut();
    parts.retain(|part| has_full_followers(messaging, *part));
    if is_disk_full(messaging) || !parts.is_empty() { Err(StoreError::DiskFull) } else { Ok(()) }
}

/// Returns whether this shard leads a part, and too few of its followers can store new messages.
fn has_full_followers(messaging: &Messaging, part: QueuePart) -> bool {
    let Some(replicas) = &messaging.context.replica_manager else { return false };
    let topic = messaging.topology().queue_by_id(&Uuid(part.queue)).and_then(|queue| queue.topic());
    topic
        .and_then(|topic| messaging.context.shard.partition(PartitionId { topic, index: part.partition }))
        .is_some_and(|partition| replicas.lacks_writable_followers(partition.log.id()))
}

/// Blocks publishing until a host has free space again, stops responding, or no longer hosts `part`.
async fn watch_disk(messaging: Rc<Messaging>, part: QueuePart, host: ShardAddress) {
    loop {
        reactor::sleep(DISK_PROBE_INTERVAL).await;
        let response = rpc::call(&messaging.context, host, Request::CheckDisk).await;
        let has_moved = messaging.topology().host_of(part).is_none_or(|current| current.address != host);
        if has_moved || result_of(response) != Err(StoreError::DiskFull) {
            break;
        }
    }
    messaging.publishing.full_hosts.borrow_mut().remove(&host);
}

/// Returns whether this shard's disk is full. An offline disk does not count, because it would never unblock publishers.
fn is_disk_full(messaging: &Messaging) -> bool {
    messaging.context.shard.store.is_full() && !messaging.context.is_disk_offline()
}

fn result_of(response: Option<Response>) -> Result<(), StoreError> {
    response.map_or(Err(StoreError::Unavailable), |Response(result)| result)
}
