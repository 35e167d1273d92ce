//! The overview, the cluster name, nodes and feature flags.

use broker_messaging::admin;
use broker_messaging::auth::Role;
use broker_messaging::stats::report::{ConnectionFilter, NodeReport, ResourceReport, Totals};
use broker_messaging::stats::sums::Sum;
use broker_messaging::stats::{gather, sums};
use broker_metadata::image::Node;
use serde_json::{Value, json};

use super::{CORELANE_VERSION, Call, RABBITMQ_VERSION, connections, exchanges, node_name, queues};
use crate::document::extend;
use crate::response::{Failure, Response, Result, complete};

const EXCHANGE_TYPES: [(&str, &str); 7] = [
    ("direct", "Routes by equal routing keys"),
    ("fanout", "Routes to every binding"),
    ("headers", "Routes by message headers"),
    ("topic", "Routes by patterns of routing keys"),
    ("x-consistent-hash", "Routes to one binding, by a hash of the routing key"),
    ("x-delayed-message", "Routes a message after the delay in its x-delay header"),
    ("x-jms-topic", "Routes by JMS selectors"),
];

/// RabbitMQ's feature flags for behaviour that Corelane always has.
const FEATURE_FLAGS: [(&str, &str); 6] = [
    ("detailed_queues_endpoint", "The endpoint /api/queues/detailed"),
    ("drop_unroutable_metric", "Counts of dropped unroutable messages"),
    ("empty_basic_get_metric", "Counts of basic.get on empty queues"),
    ("quorum_queue", "Queues of the type quorum"),
    ("stream_queue", "Queues of the type stream"),
    ("virtual_host_metadata", "Descriptions and tags of virtual hosts"),
];

/// The members of RabbitMQ's memory breakdown that are always 0. Clients with typed responses require them.
const MEMORY_CATEGORIES: &str = "allocated_unused atom binary code connection_channels connection_other \
    connection_readers connection_writers metadata_store metadata_store_ets metrics mgmt_db mnesia msg_index \
    other_ets other_proc plugins queue_procs quorum_ets quorum_queue_dlx_procs quorum_queue_procs \
    reserved_unallocated stream_queue_coordinator_procs stream_queue_procs stream_queue_replica_reader_procs";

pub(super) async fn overview(call: &Call<'_>) -> Result {
    let vhosts = call.monitored_vhosts(None)?;
    let queues = queues::of_vhosts(call, &vhosts).await;
    let (totals, nodes, by_vhost) = futures_util::future::join3(
        totals(call),
        gather::nodes(call.messaging),
        sums::by_vhost(call.messaging, &queues),
    )
    .await;
    let (totals, nodes) = (totals?, complete(nodes)?);
    let mut sum = Sum::default();
    complete(by_vhost)?.values().for_each(|of_vhost| sum.add(of_vhost));
    let exchange_count = exchanges::of_vhosts(call, &vhosts).await.len();
    let exchange_types = EXCHANGE_TYPES
        .map(|(name, description)| json!({ "name": name, "description": description, "enabled": true }));
    let is_monitor = call.has_role(Role::Monitoring);
    let listeners = nodes.iter().filter(|_| is_monitor).flat_map(|node| {
        node.listeners.iter().map(|listener| {
            json!({
                "node": node_name(node.id), "protocol": listener.protocol, "ip_address": listener.host,
                "port": listener.port, "tls": listener.has_tls,
            })
        })
    });
    let mut overview = json!({
        "management_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION,
        "corelane_version": CORELANE_VERSION, "product_name": "Corelane", "product_version": CORELANE_VERSION,
        "cluster_name": cluster_name(call), "node": node_name(call.messaging.context.address().node.0),
        "rates_mode": "basic", "disable_stats": false, "enable_queue_totals": false,
        "default_queue_type": call.messaging.context.config.amqp.default_queue_type.as_deref().unwrap_or("classic"),
        "exchange_types": exchange_types, "listeners": listeners.collect::<Value>(), "contexts": [],
        "message_stats": connections::message_stats(&totals.events), "queue_totals": queues::total_lengths(call, &sum),
        "object_totals": {
            "connections": totals.connections, "channels": totals.channels, "consumers": sum.consumers,
            "queues": queues.len(), "exchanges": exchange_count,
        },
    });
    // `rabbitmqadmin` 2 rejects an overview without these members. Of the churn, only connections are counted.
    let placeholders = json!({
        "erlang_version": "", "erlang_full_version": "", "statistics_db_event_queue": 0, "cluster_tags": {},
        "node_tags": {},
        "churn_rates": {
            "connection_created": totals.connections_opened,
            "connection_closed": totals.connections_opened.saturating_sub(totals.connections),
            "channel_created": 0, "channel_closed": 0, "queue_declared": 0, "queue_created": 0, "queue_deleted": 0,
        },
    });
    extend(&mut overview, placeholders);
    Ok(call.listing.one(overview))
}

pub(super) async fn name(call: &Call<'_>) -> Result {
    Ok(call.listing.one(json!({ "name": cluster_name(call) })))
}

pub(super) async fn set_name(call: &Call<'_>) -> Result {
    admin::set_cluster_name(call.messaging, call.user, &call.body()?.name("name")?).await?;
    Ok(Response::no_content())
}

/// Responds with all nodes, or with the one that has `name`.
pub(super) async fn nodes(call: &Call<'_>, name: Option<&str>) -> Result {
    let (reports, resources) =
        futures_util::future::join(gather::nodes(call.messaging), gather::resources(call.messaging)).await;
    let mut nodes = call.topology.image.nodes().map(|it| {
        node(it, reports.found.iter().find(|report| report.id == it.id.0), resources.get(&it.id.0))
    });
    match name {
        None => call.listing.all(nodes).await,
        Some(name) => {
            Ok(call.listing.one(nodes.find(|node| node["name"] == name).ok_or_else(Failure::not_found)?))
        }
    }
}

/// Responds with the memory of a node. RabbitMQ's categories describe Erlang, so all of it is `other_system`.
pub(super) async fn node_memory(call: &Call<'_>, name: &str) -> Result {
    let node = call
        .topology
        .image
        .nodes()
        .find(|node| node_name(node.id.0) == name)
        .ok_or_else(Failure::not_found)?;
    let Some(bytes) = gather::resources(call.messaging).await.get(&node.id.0).map(|it| it.resident_bytes)
    else {
        return Ok(call.listing.one(json!({ "memory": "not_available" })));
    };
    let mut memory: Value = MEMORY_CATEGORIES.split(' ').map(|category| (category, 0)).collect();
    let total = json!({ "rss": bytes, "allocated": bytes, "erlang": bytes });
    extend(&mut memory, json!({ "other_system": bytes, "strategy": "rss", "total": total }));
    Ok(call.listing.one(json!({ "memory": memory })))
}

pub(super) async fn feature_flags(call: &Call<'_>) -> Result {
    let flag = |(name, description)| {
        json!({
            "name": name, "desc": description, "doc_url": "", "state": "enabled", "stability": "required",
            "provided_by": "corelane",
        })
    };
    call.listing.all(FEATURE_FLAGS.map(flag)).await
}

pub(super) async fn enable_feature_flag(name: &str) -> Result {
    let is_enabled = FEATURE_FLAGS.iter().any(|(flag, _)| *flag == name);
    is_enabled.then(Response::no_content).ok_or_else(|| Failure::bad_request("unsupported"))
}

pub(super) fn cluster_name(call: &Call<'_>) -> String {
    let image = &call.topology.image;
    image.messaging().cluster_name().unwrap_or(image.cluster_id()).to_string()
}

/// Returns the totals of the connections that the user may see.
async fn totals(call: &Call<'_>) -> Result<Totals> {
    if call.has_role(Role::Monitoring) {
        return complete(gather::totals(call.messaging).await);
    }
    let own = ConnectionFilter { user: Some(call.user.name.to_string()), ..ConnectionFilter::default() };
    let mut totals = Totals::default();
    for connection in complete(gather::connections(call.messaging, own).await)? {
        totals.connections += 1;
        totals.channels += connection.channels.len() as u64;
        connection.channels.iter().for_each(|channel| totals.add_events(&channel.events));
        reactor::yield_if_needed().await;
    }
    Ok(Totals { connections_opened: totals.connections, ..totals })
}

fn node(node: &Node, report: Option<&NodeReport>, resources: Option<&ResourceReport>) -> Value {
    // `rabbitmqadmin` 2 requires every member but `running`, `type` and `partitions`, even for a stopped node.
    let mut item = json!({
        "name": node_name(node.id.0), "type": "disc", "running": report.is_some(), "partitions": [],
        "being_drained": node.is_decommissioning(), "processors": node.shards,
        "uptime": report.map_or(0, |report| report.uptime_ms),
        "os_pid": report.map_or(0, |report| report.process_id).to_string(),
        "fd_total": report.map_or(0, |report| report.descriptors_max),
        "disk_free_alarm": report.is_some_and(|report| report.blocked_reason.is_some()), "mem_alarm": false,
        "rates_mode": "basic", "rabbitmq_version": RABBITMQ_VERSION,
        "enabled_plugins": ["rabbitmq_delayed_message_exchange", "rabbitmq_jms_topic_exchange", "rabbitmq_management"],
        "run_queue": 0, "proc_total": 0, "mem_limit": 0, "disk_free_limit": 0,
    });
    if let Some(resources) = resources {
        // RabbitMQ 4 does not count sockets either.
        let used = json!({
            "mem_used": resources.resident_bytes, "mem_limit": resources.memory_bytes_max,
            "mem_calculation_strategy": "rss", "fd_used": resources.descriptors,
            "disk_free": resources.disk_free_bytes, "disk_free_limit": resources.disk_free_bytes_min,
            "sockets_used": 0, "sockets_total": 0, "proc_used": 0,
        });
        extend(&mut item, used);
    }
    item
}
