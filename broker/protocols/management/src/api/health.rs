//! The health checks. A failed check has the status 503.

use broker_messaging::stats::gather;
use broker_messaging::stats::report::{self, NodeReport};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::operations::{Gathered, require_all};
use broker_server::yielding;
use serde_json::{Value, json};

use super::{Call, add_missing_nodes, node_name, queues};
use crate::document::extend;
use crate::response::{Failure, Response, Result};

pub(super) async fn check(call: &Call<'_>, check: &[&str]) -> Result {
    let (context, node) = (&call.messaging.context, report::local_node(call.messaging));
    Ok(match check {
        ["alarms"] => alarms(&gather::nodes(call.messaging).await),
        ["local-alarms"] => alarms(&Gathered { found: vec![node], ..Gathered::default() }),
        ["port-listener", port] => {
            let port: u16 = port.parse().map_err(|_| Failure::bad_request("Invalid port"))?;
            let ports: Vec<u16> = node.listeners.iter().map(|listener| listener.port).collect();
            let is_ok = ports.contains(&port);
            let details =
                if is_ok { json!({ "port": port }) } else { json!({ "missing": port, "ports": ports }) };
            verdict(is_ok, "No active listener", details)
        }
        ["protocol-listener", protocols] => protocol_listeners(&node, protocols),
        ["certificate-expiration", within, unit] => certificates(call, within, unit)?,
        ["node-is-quorum-critical"] => quorum_critical(call).await?,
        // Virtual hosts have no processes of their own. They work wherever the metadata is current.
        ["virtual-hosts" | "is-in-service" | "ready-to-serve-clients"]
        | ["metadata-store", "initialized"]
        | ["metadata-store", "initialized", "with-data"] => {
            let is_ok = !context.stopping.has_begun() && !context.is_isolated();
            verdict(is_ok, "the node is shutting down or has lost contact with the cluster", json!({}))
        }
        ["below-node-connection-limit"] => {
            let mut connections = 0;
            for shard in (0..context.mesh.shards()).map(broker_config::ids::ShardId) {
                connections += context
                    .on_shard_uncounted(shard, |it| async move { it.connections.count() })
                    .await
                    .map_err(|_| Failure::unavailable("the node is shutting down"))?;
            }
            let limit = context.config.network.max_connections;
            verdict(connections < limit as usize, "the node has reached max.connections", json!({}))
        }
        _ => return Err(Failure::not_found()),
    })
}

fn verdict(is_ok: bool, reason: &str, mut details: Value) -> Response {
    extend(
        &mut details,
        if is_ok { json!({ "status": "ok" }) } else { json!({ "status": "failed", "reason": reason }) },
    );
    Response::new(if is_ok { 200 } else { 503 }, details.to_string())
}

fn alarms(nodes: &Gathered<Vec<NodeReport>>) -> Response {
    let blocked = nodes.found.iter().filter(|node| node.blocked_reason.is_some());
    let alarms: Vec<Value> =
        blocked.map(|node| json!({ "node": node_name(node.id), "resource": "disk" })).collect();
    let mut details = if alarms.is_empty() { json!({}) } else { json!({ "alarms": alarms }) };
    add_missing_nodes(&mut details, &nodes.missing_nodes);
    match require_all(&nodes.missing_nodes) {
        Err(error) if alarms.is_empty() => verdict(false, &error.message, details),
        _ => verdict(alarms.is_empty(), "resource alarms are in effect", details),
    }
}

fn protocol_listeners(node: &NodeReport, wanted: &str) -> Response {
    let active: Vec<&str> = node.listeners.iter().map(|listener| listener.protocol.as_str()).collect();
    let wanted = wanted.to_ascii_lowercase();
    let names = wanted.split(',').map(|name| match name {
        "amqp091" | "amqp0-9-1" | "amqp0_9_1" | "amqp10" | "amqp1.0" | "amqp1_0" => "amqp",
        "amqps" => "amqp/ssl",
        "management" | "http_api" => "http",
        other => other,
    });
    let missing: Vec<&str> = names.filter(|name| !active.contains(name)).collect();
    let details = if missing.is_empty() {
        json!({ "protocols": active })
    } else {
        json!({ "protocols": active, "missing": missing })
    };
    verdict(missing.is_empty(), "No active listener", details)
}

fn certificates(call: &Call<'_>, within: &str, unit: &str) -> Result {
    let days = match unit {
        "days" => 1,
        "weeks" => 7,
        "months" => 30,
        "years" => 365,
        _ => return Err(Failure::bad_request("the unit must be days, weeks, months or years")),
    };
    let within: u32 =
        within.parse().map_err(|_| Failure::bad_request("the period must be a whole number"))?;
    let context = &call.messaging.context;
    let expiring = context.config.listeners.iter().zip(&context.listener_security).filter(|(_, security)| {
        security
            .certificates
            .as_ref()
            .is_some_and(|it| it.seconds_until_expiry() <= u64::from(within) * days * 86_400)
    });
    let node = node_name(call.messaging.context.address().node.0);
    let expired: Vec<Value> =
        expiring.map(|(listener, _)| json!({ "node": node, "port": listener.address.port() })).collect();
    let details = if expired.is_empty() { json!({}) } else { json!({ "expired": expired }) };
    Ok(verdict(expired.is_empty(), "Certificates expiring", details))
}

/// Fails if a replicated queue would have too few in-sync replicas for writes without this node.
async fn quorum_critical(call: &Call<'_>) -> Result {
    let image = &call.topology.image;
    let is_critical = |queue: &QueueDefinition| {
        let Some(topic) = queue.topic().and_then(|id| image.topic_by_id(&id)) else { return false };
        topic.partitions.iter().filter(|partition| partition.replicas.len() > 1).any(|partition| {
            let online = || {
                partition.replicas.iter().filter(|replica| replica.in_sync && image.is_replica_live(replica))
            };
            online().any(|replica| replica.node == image.local_node())
                && online().count() <= topic.min_isr(partition)
        })
    };
    let (mut is_ok, mut visible) = (true, Vec::new());
    let vhosts: Vec<_> = image.messaging().vhosts().collect();
    yielding::for_each(queues::of_vhosts(call, &vhosts).await, |queue| {
        if is_critical(&queue) {
            is_ok = false;
            if visible.len() < crate::limits::PAGE_SIZE_MAX
                && call.monitored_vhosts(Some(&queue.vhost)).is_ok()
            {
                let (name, vhost) = (queue.name.as_str(), queue.vhost.as_str());
                visible.push(json!({
                    "name": name, "virtual_host": vhost, "type": queue.kind.name(),
                    "readable_name": format!("queue '{name}' in vhost '{vhost}'"),
                }));
            }
        }
    })
    .await;
    let details = if is_ok { json!({}) } else { json!({ "queues": visible }) };
    Ok(verdict(is_ok, "some queues would reject writes if this node stopped", details))
}
