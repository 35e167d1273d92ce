//! Queues and their consumers.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_messaging::declare;
use broker_messaging::host::ConsumerStatus;
use broker_messaging::stats::report::{ConnectionReport, QueueReport};
use broker_messaging::stats::sums::{self, Sum};
use broker_messaging::stats::{client_name, gather};
use broker_metadata::access::{Action, VhostAction};
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType};
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::view::Access;
use broker_server::operations::Gathered;
use broker_server::yielding;
use serde_json::{Value, json};
use wire::amqp::method::{QueueDeclare, QueueDelete};
use wire::kafka::Uuid;

use super::{Call, add_missing_nodes, connections, counts, node_name};
use crate::document::{Object, extend, short_string};
use crate::pauses::{self, Pauses};
use crate::response::{Failure, Response, Result, complete};
use crate::tables;

pub(super) async fn list(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let all = of_vhosts(call, &call.vhosts(vhost)?).await;
    let (selected, selection) =
        call.listing.select(&all, |it| (Some(it.vhost.as_str()), Some(it.name.as_str()))).await?;
    let queues = yielding::collect(selected.into_iter().cloned()).await;
    let reports = reports(call, &queues).await;
    let pauses = pauses::gather_for(&call.messaging.context, &reports).await;
    let dead = count_dead_letters(call, &queues).await;
    let items = queues
        .iter()
        .zip(reports.found)
        .map(|(queue, report)| describe(call, queue, report.as_ref(), &pauses, &dead));
    call.listing.selected(items, selection).await
}

pub(super) async fn get(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    call.vhost(vhost)?;
    let decision = call.topology.image.authorize(call.user.actor(), describing(vhost, name));
    decision.map_err(|_| Failure::not_authorized("User not authorised to access queue"))?;
    let queue = find(call, vhost, name)?;
    let mut reports = reports(call, std::slice::from_ref(queue)).await;
    let pauses = pauses::gather_for(&call.messaging.context, &reports).await;
    let report = reports.found.pop().flatten();
    let dead = count_dead_letters(call, std::slice::from_ref(queue)).await;
    let mut item = describe(call, queue, report.as_ref(), &pauses, &dead);
    if let Some(report) = report.filter(|_| call.has_stats()) {
        let connections = gather::consumer_connections(call.messaging, [&report].into_iter()).await;
        // Autoscalers poll this path for the length, which is known even if the node of a consumer is silent.
        add_missing_nodes(&mut item, &connections.missing_nodes);
        if let Ok(connections) = connections.complete() {
            let reports = [Some(report)];
            let consumers =
                consumers(std::slice::from_ref(queue), &reports, &connections).map(|it| consumer(call, it));
            item["consumer_details"] = yielding::collect(consumers).await.into();
        }
    }
    Ok(call.listing.one(item))
}

pub(super) async fn put(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    let (client, request) = (call.client(vhost)?, parse(&call.body()?, name)?);
    let is_new = call.topology.queue(vhost, name).is_none();
    declare::declare_queue(call.messaging, &client, request).await?;
    Ok(Response::stored(is_new))
}

pub(super) async fn delete(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    let request = QueueDelete {
        queue: find(call, vhost, name)?.name.clone(),
        if_unused: call.request.flag("if-unused"),
        if_empty: call.request.flag("if-empty"),
        ..QueueDelete::default()
    };
    declare::delete_queue(call.messaging, &*call.client(vhost)?, request).await?;
    Ok(Response::no_content())
}

pub(super) async fn purge(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    find(call, vhost, name)?;
    let count = declare::purge_queue(call.messaging, &*call.client(vhost)?, name).await?;
    // RabbitMQ lacks this parameter.
    if call.request.flag("report") {
        return Ok(Response::json(&json!({ "message_count": count })));
    }
    Ok(Response::no_content())
}

/// Sets whether a queue is protected against deletion. RabbitMQ lacks this path.
pub(super) async fn protect(call: &Call<'_>, vhost: &str, name: &str, is_protected: bool) -> Result {
    find(call, vhost, name)?;
    declare::protect_queue(call.messaging, &*call.client(vhost)?, name, is_protected).await?;
    Ok(Response::no_content())
}

pub(super) async fn list_consumers(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let queues = sums::consumed(call.messaging, &of_vhosts(call, &call.monitored_vhosts(vhost)?).await).await;
    let reports = complete(gather::queues(call.messaging, &queues).await)?;
    let connections = complete(gather::consumer_connections(call.messaging, reports.iter().flatten()).await)?;
    let all = yielding::collect(consumers(&queues, &reports, &connections)).await;
    call.listing.described(&all, |_| (None, None), &|it| consumer(call, *it)).await
}

/// A consumer with its queue and its connection.
pub(super) type Consumer<'a> = (&'a QueueDefinition, &'a ConsumerStatus, &'a ConnectionReport);

/// Returns the consumers of `queues` that belong to one of `connections`.
pub(super) fn consumers<'a>(
    queues: &'a [Arc<QueueDefinition>],
    reports: &'a [Option<QueueReport>],
    connections: &'a BTreeMap<(ShardAddress, u64), ConnectionReport>,
) -> impl Iterator<Item = Consumer<'a>> {
    queues.iter().zip(reports).flat_map(move |(queue, report)| {
        let consumers = report.iter().flat_map(|report| &report.consumers);
        consumers.filter_map(move |it| Some((&**queue, it, connections.get(&(it.gateway, it.connection))?)))
    })
}

pub(super) fn find<'a>(call: &'a Call<'_>, vhost: &str, name: &str) -> Result<&'a Arc<QueueDefinition>> {
    call.vhost(vhost)?;
    call.require_queue(vhost, name)?;
    call.topology.queue(vhost, name).ok_or_else(Failure::not_found)
}

/// Returns the queues of each virtual host in turn, except the ones that are hidden from the user.
pub(super) async fn of_vhosts(call: &Call<'_>, vhosts: &[&Arc<Vhost>]) -> Vec<Arc<QueueDefinition>> {
    let mut visible = Vec::new();
    yielding::for_each(vhosts.iter().flat_map(|vhost| call.topology.queues(vhost)), |queue| {
        if call.topology.image.allows(call.user.actor(), describing(&queue.vhost, &queue.name))
            && call.shows_queue(&queue.vhost, &queue.name)
        {
            visible.push(Arc::clone(queue));
        }
    })
    .await;
    visible
}

fn describing<'a>(vhost: &'a str, queue: &'a str) -> Action<'a> {
    Action::InVhost(vhost, VhostAction::Administer(Access::Describe, queue))
}

/// Returns the [`lengths`] of a sum, with the number of queues that they lack.
pub(super) fn total_lengths(call: &Call<'_>, sum: &Sum) -> Value {
    let mut lengths = lengths(&sum.counts);
    if sum.unavailable > 0 {
        lengths["unavailable_queues"] = sum.unavailable.into();
    }
    mark_if_stale(call, &mut lengths);
    lengths
}

/// Marks the figures of a node without a controller, whose queues may have other leaders by now.
fn mark_if_stale(call: &Call<'_>, item: &mut Value) {
    if !call.messaging.context.has_controller() {
        item["stale"] = true.into();
    }
}

fn lengths(report: &QueueReport) -> Value {
    let mut all = report.ready;
    all += report.unacknowledged;
    counts([
        ("messages", all),
        ("messages_ready", report.ready),
        ("messages_unacknowledged", report.unacknowledged),
    ])
}

pub(super) fn message_stats(report: &QueueReport) -> Value {
    counts([
        ("publish", report.published),
        ("deliver_get", report.delivered),
        ("redeliver", report.redelivered),
        ("ack", report.acknowledged),
        ("dead_letter", report.dead_lettered),
        ("drop", report.dropped),
    ])
}

pub(super) fn parse(object: &Object, name: &str) -> Result<QueueDeclare> {
    if name.is_empty() {
        return Err(Failure::bad_request("the name of a queue must not be empty"));
    }
    let mut arguments = object.table("arguments")?;
    if let Some(kind) =
        object.text("type")?.filter(|kind| !kind.is_empty() && arguments.get("x-queue-type").is_none())
    {
        arguments.set("x-queue-type", parse_type(kind)?.name());
    }
    Ok(QueueDeclare {
        queue: short_string(name)?,
        durable: object.flag("durable")?,
        auto_delete: object.flag("auto_delete")?,
        arguments,
        ..QueueDeclare::default()
    })
}

/// Parses a type, which some versions of RabbitMQ export as the name of its module, such as `rabbit_quorum_queue`.
pub(super) fn parse_type(name: &str) -> Result<QueueType> {
    let short = name.trim_start_matches("rabbit_").trim_end_matches("_queue");
    QueueType::from_name(short)
        .ok_or_else(|| Failure::bad_request(format!("unsupported queue type '{name}'")))
}

/// Returns a queue as definitions contain it.
pub(super) fn definition(queue: &QueueDefinition) -> Value {
    let mut arguments = tables::to_json(&queue.arguments);
    arguments["x-queue-type"] = queue.kind.name().into();
    json!({
        "name": queue.name.as_str(), "vhost": queue.vhost.as_str(), "durable": queue.is_durable,
        "auto_delete": queue.is_auto_delete, "arguments": arguments,
    })
}

fn needs_reports(call: &Call<'_>) -> bool {
    call.has_stats() || call.request.flag("enable_queue_totals")
}

async fn reports(call: &Call<'_>, queues: &[Arc<QueueDefinition>]) -> Gathered<Vec<Option<QueueReport>>> {
    if needs_reports(call) {
        return gather::queues_with_heads(call.messaging, queues).await;
    }
    Gathered { found: vec![None; queues.len()], ..Gathered::default() }
}

/// Returns the length of each available default dead-letter queue, by the ID of its source among `queues`.
async fn count_dead_letters(call: &Call<'_>, queues: &[Arc<QueueDefinition>]) -> BTreeMap<Uuid, u64> {
    let (mut counts, mut sources, mut targets) = (BTreeMap::new(), Vec::new(), Vec::new());
    yielding::for_each(queues, |queue| {
        match queue.dead_letter_queue().map(|name| call.topology.queue(&queue.vhost, name)) {
            Some(Some(target)) => {
                sources.push(queue.id);
                targets.push(Arc::clone(target));
            }
            Some(None) => _ = counts.insert(queue.id, 0),
            None => {}
        }
    })
    .await;
    if !targets.is_empty() {
        for (source, report) in sources.into_iter().zip(reports(call, &targets).await.found) {
            counts.extend(report.map(|it| (source, it.ready.total + it.unacknowledged.total)));
        }
    }
    counts
}

/// Returns the treatment of failed messages in a JMS queue.
fn jms_settings(queue: &QueueDefinition, dead_letters: Option<u64>) -> Value {
    let settings = &queue.settings;
    json!({
        "jms": true,
        "redelivery_delay": { "initial_ms": settings.redelivery_delay.initial_ms, "max_ms": settings.redelivery_delay.max_ms },
        "dead_letter_queue": queue.dead_letter_queue().map(|name| &**name),
        "dead_letter_queue_messages": dead_letters,
        "expired_message_ttl": queue.dead_letter_queue().map(|_| settings.expired_ttl_ms),
    })
}

fn describe(
    call: &Call<'_>,
    queue: &QueueDefinition,
    report: Option<&QueueReport>,
    pauses: &Gathered<Pauses>,
    dead_letters: &BTreeMap<Uuid, u64>,
) -> Value {
    let topology = &call.topology;
    let policy =
        queue.settings.policy.as_ref().and_then(|name| topology.vhost(&queue.vhost)?.policies.get(name));
    let has_hosts = topology.parts_of(queue).len() > 0
        && topology.parts_of(queue).all(|part| topology.host_of(part).is_some());
    let is_available = if needs_reports(call) { report.is_some() } else { has_hosts };
    let state = match (is_available, pauses::is_paused(topology, queue, report, &pauses.found)) {
        (false, _) => "down",
        (true, true) => "paused",
        (true, false) => "running",
    };
    let mut item = definition(queue);
    let more = json!({
        "type": queue.kind.name(),
        "exclusive": matches!(queue.storage, QueueStorage::Temporary { owner: Some(_), .. }),
        "state": state,
        "policy": queue.settings.policy.as_deref(),
        "durability": topology.durability(queue),
        "replication": topology.replication(queue),
        "protected": topology.image.is_queue_protected(queue),
        "operator_policy": null,
        "internal": false,
        "effective_policy_definition": policy.map_or(json!({}), |policy| tables::to_json(&policy.definition)),
    });
    extend(&mut item, more);
    extend(&mut item, placement(call, queue));
    if report.is_none_or(pauses::has_waiting_messages) {
        add_missing_nodes(&mut item, &pauses.missing_nodes);
    }
    let ignored = topology.vhost(&queue.vhost).into_iter().flat_map(|vhost| vhost.ignored_policies(queue));
    let ignored: Vec<_> = ignored.map(|(policy, reason)| format!("{policy} ({reason})")).collect();
    if !ignored.is_empty() {
        item["ignored_policies"] = ignored.into();
    }
    if queue.is_jms() {
        let (stored, waiting) =
            (dead_letters.get(&queue.id).copied(), report.map_or(0, |it| it.dead_letters_waiting));
        extend(&mut item, jms_settings(queue, stored));
        // The dead letters that wait, for example because their queue cannot be created, are still in the source.
        item["dead_letters"] = if waiting > 0 { Some(stored.unwrap_or(0) + waiting) } else { stored }.into();
    }
    if queue.kind == QueueType::Quorum || queue.is_jms() {
        item["delivery_limit"] = queue.settings.delivery_limit.map_or(json!("unlimited"), Value::from);
    }
    if queue.topic().is_some() {
        mark_if_stale(call, &mut item);
    }
    let Some(report) = report else { return item };
    extend(&mut item, lengths(report));
    if call.has_stats() {
        let tag = |is_wanted: &dyn Fn(&ConsumerStatus) -> bool| {
            report.consumers.iter().find(|it| is_wanted(it)).map(|it| &it.tag)
        };
        let capacity = (f64::from(report.consumer_capacity) * 1000.0).round() / 1000.0;
        let stats = json!({
            "consumer_capacity": capacity,
            "consumer_utilisation": capacity,
            "head_message_timestamp": report.head_timestamp_s,
            "lag_seconds": report.lag_seconds(),
            "consumers": report.consumers.len(),
            "exclusive_consumer_tag": tag(&|it| it.is_exclusive),
            "single_active_consumer_tag": tag(&|it| it.is_active && (queue.settings.has_single_active_consumer || it.is_single_active())),
            "messages_awaiting_redelivery": report.in_backoff,
            "messages_dlx": report.dead_letters_waiting,
            "message_stats": message_stats(report),
        });
        extend(&mut item, stats);
        extend(&mut item, storage(queue, report));
    }
    item
}

/// Returns the sizes of a queue. A store knows only their total, so it is divided by the numbers of messages.
///
/// The messages of a temporary queue are in memory or paged out, the oldest first. All others count as persistent.
fn storage(queue: &QueueDefinition, report: &QueueReport) -> Value {
    let paged_out = report.paged_out;
    let (ready, unacknowledged, bytes) = (report.ready.total, report.unacknowledged.total, report.bytes);
    let messages = ready + unacknowledged;
    let bytes_of = |count: u64| (u128::from(bytes) * u128::from(count) / u128::from(messages.max(1))) as u64;
    let temporary =
        |value: u64| if matches!(queue.storage, QueueStorage::Temporary { .. }) { value } else { 0 };
    let ram_bytes = temporary(bytes).saturating_sub(paged_out.bytes);
    let ram_messages = temporary(messages).saturating_sub(paged_out.messages);
    json!({
        "message_bytes": bytes, "memory": ram_bytes,
        "message_bytes_paged_out": paged_out.bytes, "messages_paged_out": paged_out.messages,
        "message_bytes_ready": bytes_of(ready), "message_bytes_unacknowledged": bytes_of(unacknowledged),
        "message_bytes_ram": ram_bytes, "message_bytes_persistent": bytes - temporary(bytes),
        "messages_ram": ram_messages, "messages_persistent": messages - temporary(messages),
        "messages_ready_ram": ram_messages.min(ready), "messages_unacknowledged_ram": ram_messages.saturating_sub(ready),
    })
}

/// Returns the topic and the nodes of a queue. Those of a queue with several parts are those of its first.
fn placement(call: &Call<'_>, queue: &QueueDefinition) -> Value {
    let image = &call.topology.image;
    if let QueueStorage::Temporary { node, .. } = queue.storage {
        return json!({ "topic": null, "node": node_name(node.0) });
    }
    let topic = queue.topic().and_then(|id| image.topic_by_id(&id));
    let Some((topic, partition)) = topic.and_then(|topic| Some((topic, topic.partition(0)?))) else {
        return json!({ "topic": null });
    };
    let members = || partition.replicas.iter().map(|replica| replica.node);
    let leader = image.live_leader(partition).map(|leader| leader.node);
    json!({
        "topic": topic.name.as_str(),
        "node": leader.or(members().next()).map(|node| node_name(node.0)),
        "leader": leader.map(|node| node_name(node.0)),
        "members": members().map(|node| node_name(node.0)).collect::<Value>(),
        "online": members().filter(|node| image.is_live(*node)).map(|node| node_name(node.0)).collect::<Value>(),
    })
}

pub(super) fn consumer(call: &Call<'_>, (queue, consumer, connection): Consumer<'_>) -> Value {
    let default_timeout_ms = call.messaging.context.config.amqp.consumer_timeout_ms;
    let is_single = queue.settings.has_single_active_consumer || consumer.is_single_active();
    let activity = match (is_single, consumer.is_active) {
        (false, true) => "up",
        (true, true) => "single_active",
        (_, false) => "waiting",
    };
    let (host, port) = &connection.peer;
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    json!({
        "queue": { "name": queue.name.as_str(), "vhost": queue.vhost.as_str() },
        "channel_details": connections::channel_details(connection, consumer.channel),
        "consumer_tag": consumer.tag, "ack_required": !consumer.no_ack, "exclusive": consumer.is_exclusive,
        "active": consumer.is_active, "activity_status": activity, "prefetch_count": consumer.prefetch,
        "consumer_timeout": queue.settings.consumer_timeout_ms.or(default_timeout_ms).unwrap_or(0),
        "arguments": tables::encoded_to_json(&consumer.arguments),
        "client_name": client_name(&connection.client_properties), "client_address": address,
        "messages_unacknowledged": consumer.unacknowledged,
        "seconds_since_ack": consumer.since_acknowledgement_ms.map(|elapsed_ms| elapsed_ms / 1_000),
    })
}
