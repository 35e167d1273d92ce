//! Collects reports from the shards of all live nodes.
//!
//! A shard that does not respond within [`limits::REPORT_TIMEOUT`] is left out, and the result names its node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::version::QUEUE_SUMS;
use broker_server::join::join_all;
use broker_server::operations::Gathered;
use broker_server::{rpc, yielding};

use super::report::{
    ConnectionFilter, ConnectionReport, ExchangeCounts, NodeReport, QueueReport, ResourceReport, Totals,
};
use super::{Request, Response};
use crate::topology::QueuePart;
use crate::{Messaging, host, limits};

/// Returns the reports of the nodes.
pub async fn nodes(messaging: &Messaging) -> Gathered<Vec<NodeReport>> {
    let first_shards = rpc::live_nodes(&messaging.context).into_iter();
    let responses = call_each(messaging, first_shards.map(|address| (address, Request::Node))).await;
    let node = |response| if let Response::Node(node) = response { Some(*node) } else { None };
    responses.map(|responses| responses.into_iter().filter_map(node).collect())
}

/// Returns the resources of the nodes that respond, by node ID.
pub async fn resources(messaging: &Messaging) -> BTreeMap<i32, ResourceReport> {
    let first_shards = rpc::live_nodes(&messaging.context).into_iter();
    let responses = call_each(messaging, first_shards.map(|address| (address, Request::Resources))).await;
    let entry = |response| if let Response::Resources(it) = response { Some((it.node, *it)) } else { None };
    responses.found.into_iter().filter_map(entry).collect()
}

/// Returns the totals of the cluster.
pub async fn totals(messaging: &Messaging) -> Gathered<Totals> {
    let Gathered { found, missing_nodes } = call_all(messaging, Request::Totals).await;
    let mut sum = Totals::default();
    for response in found {
        let Response::Totals(totals) = response else { continue };
        sum.connections += totals.connections;
        sum.connections_opened += totals.connections_opened;
        sum.channels += totals.channels;
        sum.add_events(&totals.events);
    }
    Gathered { found: sum, missing_nodes }
}

/// Returns the connections that match a filter, with their channels.
pub async fn connections(messaging: &Messaging, filter: ConnectionFilter) -> Gathered<Vec<ConnectionReport>> {
    let Gathered { found, missing_nodes } = call_all(messaging, Request::Connections(Box::new(filter))).await;
    Gathered { found: yielding::collect(found.into_iter().flat_map(connections_in)).await, missing_nodes }
}

/// Returns the connections of the consumers of `queues`, by shard and ID.
pub async fn consumer_connections(
    messaging: &Messaging,
    queues: impl Iterator<Item = &QueueReport>,
) -> Gathered<BTreeMap<(ShardAddress, u64), ConnectionReport>> {
    let mut ids: BTreeMap<ShardAddress, BTreeSet<u64>> = BTreeMap::new();
    yielding::for_each(queues.flat_map(|queue| &queue.consumers), |consumer| {
        ids.entry(consumer.gateway).or_default().insert(consumer.connection);
    })
    .await;
    let requests = ids.into_iter().map(|(to, ids)| (to, Request::ConnectionsById(ids.into_iter().collect())));
    let mut found = BTreeMap::new();
    let Gathered { found: responses, missing_nodes } = call_each(messaging, requests).await;
    yielding::for_each(responses.into_iter().flat_map(connections_in), |connection| {
        found.insert((connection.gateway, connection.id), connection);
    })
    .await;
    Gathered { found, missing_nodes }
}

/// Returns the message counts of each exchange, by virtual host and name.
pub async fn exchanges(messaging: &Messaging) -> Gathered<BTreeMap<(String, String), ExchangeCounts>> {
    let mut sums: BTreeMap<_, ExchangeCounts> = BTreeMap::new();
    let Gathered { found, missing_nodes } = call_all(messaging, Request::Exchanges).await;
    for response in found {
        let Response::Exchanges(exchanges) = response else { continue };
        yielding::for_each(exchanges, |exchange| {
            sums.entry((exchange.vhost, exchange.name)).or_default().add(&exchange.counts);
        })
        .await;
    }
    Gathered { found: sums, missing_nodes }
}

/// Returns the current state of each queue, or `None` if the host of one of its parts is unavailable.
pub async fn queues(
    messaging: &Messaging,
    queues: &[Arc<QueueDefinition>],
) -> Gathered<Vec<Option<QueueReport>>> {
    reports(messaging, queues, false).await
}

/// Like [`queues`], but also reads the first message of each for [`QueueReport::head_timestamp_s`].
pub async fn queues_with_heads(
    messaging: &Messaging,
    queues: &[Arc<QueueDefinition>],
) -> Gathered<Vec<Option<QueueReport>>> {
    reports(messaging, queues, true).await
}

async fn reports(
    messaging: &Messaging,
    queues: &[Arc<QueueDefinition>],
    reads_heads: bool,
) -> Gathered<Vec<Option<QueueReport>>> {
    let topology = messaging.topology();
    let reads_heads = reads_heads || !QUEUE_SUMS.is_open(&topology.image);
    let mut wanted: Vec<_> =
        yielding::collect(queues.iter().flat_map(|queue| topology.parts_of(queue))).await;
    let (mut reports, mut missing_nodes, mut deadline) = (BTreeMap::new(), BTreeSet::new(), None);
    loop {
        let asked = messaging.topology();
        let mut by_host: BTreeMap<ShardAddress, Vec<_>> = BTreeMap::new();
        yielding::for_each(wanted.iter().copied(), |part| {
            if let Some(host) = asked.host_of(part) {
                by_host.entry(host.address).or_default().push(part);
            }
        })
        .await;
        missing_nodes.clear();
        let calls = by_host.iter().map(|(host, parts)| parts_on(messaging, *host, parts, reads_heads));
        for gathered in join_all(calls).await {
            missing_nodes.extend(gathered.missing_nodes);
            yielding::for_each(gathered.found, |(part, report)| drop(reports.insert(part, report))).await;
        }
        wanted = yielding::collect(wanted.into_iter().filter(|part| !reports.contains_key(part))).await;
        if wanted.is_empty()
            || reactor::now() >= *deadline.get_or_insert(reactor::now() + limits::REPORT_TIMEOUT)
        {
            break;
        }
        // The parts that have just moved are asked again. Their host may have learned of that first.
        let newer = messaging.context.shard.wait_for_image(asked.image.version() + 1);
        let _ = reactor::timeout(limits::MOVE_NOTICE_TIMEOUT, newer).await;
        let current = messaging.topology();
        let moved = wanted.into_iter().filter(|part| current.host_of(*part) != asked.host_of(*part));
        wanted = yielding::collect(moved).await;
        if wanted.is_empty() {
            break;
        }
    }
    let sum_parts = |queue: &Arc<QueueDefinition>| {
        let mut parts = topology.parts_of(queue).map(|part| reports.remove(&part));
        let first = parts.next()??;
        parts.try_fold(first, |sum, part| Some(merge(sum, part?)))
    };
    Gathered { found: yielding::collect(queues.iter().map(sum_parts)).await, missing_nodes }
}

/// Closes a connection of any node with `CONNECTION_FORCED`. Returns `false` if its shard does not respond.
pub async fn close_connection(messaging: &Messaging, connection: &ConnectionReport, reason: &str) -> bool {
    let request =
        Request::Close { id: connection.id, name: connection.name.clone(), reason: reason.to_owned() };
    let call = rpc::call(&messaging.context, connection.gateway, request);
    matches!(reactor::timeout(limits::REPORT_TIMEOUT, call).await, Ok(Some(_)))
}

/// Like [`close_connection`], for the connection with this ID on a shard.
pub(crate) async fn close_connection_by_id(
    messaging: &Messaging,
    gateway: ShardAddress,
    id: u64,
    reason: &str,
) {
    let request = std::iter::once((gateway, Request::ConnectionsById(vec![id])));
    for connection in call_each(messaging, request).await.found.into_iter().flat_map(connections_in) {
        close_connection(messaging, &connection, reason).await;
    }
}

/// Asks a shard for some parts, until it does not respond. Each batch has its own timeout, so that the number of parts
/// never makes a healthy one look unavailable.
async fn parts_on(
    messaging: &Messaging,
    host: ShardAddress,
    parts: &[QueuePart],
    reads_heads: bool,
) -> Gathered<Vec<(QueuePart, QueueReport)>> {
    let (mut found, request) =
        (Vec::new(), if reads_heads { Request::Queues } else { Request::QueueFigures });
    for parts in parts.chunks(limits::REPORT_PARTS_MAX) {
        let mut gathered = call_each(messaging, std::iter::once((host, request(parts.to_vec())))).await;
        let Some(Response::Queues(reports)) = gathered.found.pop() else { return gathered.map(|_| found) };
        found.extend(reports);
    }
    Gathered { found, missing_nodes: BTreeSet::new() }
}

/// Adds a part to a queue. A consumer is subscribed to every part, but is listed once.
fn merge(mut sum: QueueReport, part: QueueReport) -> QueueReport {
    sum.add_counts(&part);
    sum.consumer_capacity = sum.consumer_capacity.max(part.consumer_capacity);
    sum.head_timestamp_s = sum.head_timestamp_s.into_iter().chain(part.head_timestamp_s).min();
    sum.oldest_age_ms = sum.oldest_age_ms.max(part.oldest_age_ms);
    host::merge_consumers(&mut sum.consumers, part.consumers);
    sum
}

fn connections_in(response: Response) -> Vec<ConnectionReport> {
    if let Response::Connections(connections) = response { connections } else { Vec::new() }
}

pub(super) async fn call_all(messaging: &Messaging, request: Request) -> Gathered<Vec<Response>> {
    let shards = rpc::live_shards(&messaging.context).into_iter();
    call_each(messaging, shards.map(move |address| (address, request.clone()))).await
}

async fn call_each(
    messaging: &Messaging,
    requests: impl Iterator<Item = (ShardAddress, Request)>,
) -> Gathered<Vec<Response>> {
    let responses =
        rpc::gather_until_fenced(&messaging.context, requests.collect(), limits::REPORT_TIMEOUT).await;
    Gathered::of_responses(&messaging.context, responses)
}
