//! The operation `route/test`, which routes a message without sending it.

use std::collections::BTreeMap;

use broker_messaging::Message;
use broker_messaging::publish::route_test;
use broker_metadata::messaging::queue::{QueueStorage, QueueType};
use broker_metadata::view::Access;
use broker_server::operations::{Reply, invalid};
use broker_server::yielding;
use bytes::Bytes;
use serde_json::{Map, json};
use wire::amqp::properties::Properties;

use super::inventory::graph::{Graph, Node};
use super::{Call, Capped, not_found, reference};
use crate::tables;

/// Routes a message with `headers` and either the routing key `key` or the topic `mqtt_topic` through `exchange` in
/// `vhost`.
///
/// Returns the visible `queues` and `topics`, `notes`, `truncated`, and the `mqtt_topic` under which the message goes
/// to MQTT subscribers, if it does. The operation `mqtt/find-sessions` lists those, if `may_list_sessions` is set.
pub(super) async fn serve(call: Call) -> Reply {
    let (request, topology) = (&call.request, call.messaging.topology());
    if request.action != "test" {
        return Err(request.unknown_action());
    }
    let (vhost, name) = (request.text("vhost")?, request.text("exchange")?);
    let start = reference("exchange", Some(vhost), name);
    let graph = Graph::new(&call, &topology)?;
    let Some(Node::Exchange(vhost, exchange)) = graph.find(&start) else {
        return Err(not_found(format!(
            "The exchange '{name}' in vhost '{vhost}' does not exist, or you may not access it."
        )));
    };
    let routing_key = match request.body["mqtt_topic"].as_str() {
        Some(topic) => route_test::routing_key_of(topic).ok_or_else(|| {
            invalid("A client cannot publish to this MQTT topic: it is empty, has a wildcard, or is in $SYS.")
        })?,
        None if request.text("key")?.len() > usize::from(u8::MAX) => {
            return Err(invalid("A routing key has at most 255 bytes."));
        }
        None => Bytes::copy_from_slice(request.text("key")?.as_bytes()),
    };
    let headers = tables::from_json(request.body["headers"].as_object().unwrap_or(&Map::new()));
    let (headers, mut properties) =
        (headers.map_err(|failure| invalid(failure.reason))?.to_bytes(), Vec::new());
    Properties { headers: Some(&headers), ..Properties::default() }.encode(&mut properties);
    let message = Message { routing_key, properties: properties.into(), ..Message::default() };
    let route = route_test::route(&call.messaging, &topology, vhost, exchange, &message);

    let (mut queues, mut topics) = (Capped::new(call.limit()), Capped::new(call.limit()));
    let (mut sources, mut notes) = (BTreeMap::new(), route.notes);
    yielding::for_each(route.queues.values().copied(), |queue| {
        let is_visible = graph.is_visible(graph.of_queue(queue));
        if is_visible && queue.rule.is_none() {
            queues
                .push(|| Node::Queue(queue).row(if queue.kind == QueueType::Stream { "stream" } else { "" }));
        }
        let Some(topic) = graph.storage_of(queue).filter(|topic| graph.is_visible(Node::Topic(topic))) else {
            return;
        };
        let detail = match &queue.rule {
            _ if !is_visible => String::new(),
            Some(rule) => format!("through rule '{}'", rule.name),
            None => format!("through queue '{}'", queue.name),
        };
        if matches!(queue.storage, QueueStorage::Source(_)) && sources.insert(topic.id, topic).is_none() {
            topics.push(|| Node::Topic(topic).row(&detail));
        }
    })
    .await;
    for topic in sources.values() {
        yielding::for_each(topology.image.messaging().queues_of_topic(&topic.id), |queue| {
            if queue.rule.is_none()
                && !route.queues.contains_key(&queue.id)
                && graph.is_visible(Node::Queue(queue))
            {
                let condition = if queue.settings.filter.is_some() { ", if x-filter matches" } else { "" };
                queues.push(|| Node::Queue(queue).row(&format!("reads topic {}{condition}", topic.name)));
            }
        })
        .await;
    }
    if !graph.manages(&vhost.name) {
        notes.push("Only the destinations that you may access are shown.");
    }
    let truncated = queues.is_truncated || topics.is_truncated;
    let mut reply = json!({ "mqtt_topic": route.mqtt_topic, "notes": notes, "truncated": truncated, "may_list_sessions": call.has(Access::Describe) });
    (reply["queues"], reply["topics"]) = (queues.items.into(), topics.items.into());
    Ok(reply)
}
