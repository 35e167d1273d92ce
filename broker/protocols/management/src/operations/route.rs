//! The operation `route/test`, which routes a message without sending it.

use std::collections::BTreeMap;

use broker_messaging::Message;
use broker_messaging::publish::route_test;
use broker_metadata::messaging::queue::{QueueStorage, QueueType};
use broker_metadata::view::Access;
use broker_operations::Reference;
use broker_operations::route::{Route, Test};
use broker_server::operations::{Reply, invalid};
use broker_server::yielding;
use bytes::Bytes;
use wire::amqp::properties::Properties;

use super::inventory::graph::{Graph, Node};
use super::{Capped, item_limit, not_found, to_strings};
use crate::tables;

pub(super) async fn test(graph: &Graph<'_>, request: Test) -> Reply<Route> {
    let (call, topology) = (graph.call, graph.topology);
    let (vhost, name) = (request.vhost.as_str(), request.exchange.as_str());
    let start = Reference::new("exchange", Some(vhost), name);
    let Some(Node::Exchange(vhost, exchange)) = graph.find(&start) else {
        return Err(not_found(format!(
            "The exchange '{name}' in vhost '{vhost}' does not exist, or you may not access it."
        )));
    };
    let routing_key = match (&request.mqtt_topic, &request.key) {
        (Some(topic), _) => route_test::routing_key_of(topic).ok_or_else(|| {
            invalid("A client cannot publish to this MQTT topic: it is empty, has a wildcard, or is in $SYS.")
        })?,
        (None, Some(key)) if key.len() > usize::from(u8::MAX) => {
            return Err(invalid("A routing key has at most 255 bytes."));
        }
        (None, Some(key)) => Bytes::copy_from_slice(key.as_bytes()),
        (None, None) => return Err(invalid("The message needs a routing key or an MQTT topic.")),
    };
    let headers = tables::from_json(&request.headers);
    let (headers, mut properties) =
        (headers.map_err(|failure| invalid(failure.reason))?.to_bytes(), Vec::new());
    Properties { headers: Some(&headers), ..Properties::default() }.encode(&mut properties);
    let message = Message { routing_key, properties: properties.into(), ..Message::default() };
    let route = route_test::route(&call.messaging, topology, vhost, exchange, &message);

    let limit = item_limit(request.limit);
    let (mut queues, mut topics) = (Capped::new(limit), Capped::new(limit));
    let (mut sources, mut notes) = (BTreeMap::new(), route.notes);
    yielding::for_each(route.queues.values().copied(), |queue| {
        let is_visible = graph.is_visible(graph.of_queue(queue));
        if is_visible && queue.rule.is_none() {
            queues.push(|| {
                Node::Queue(queue).participant(if queue.kind == QueueType::Stream { "stream" } else { "" })
            });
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
            topics.push(|| Node::Topic(topic).participant(&detail));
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
                queues.push(|| {
                    Node::Queue(queue).participant(&format!("reads topic {}{condition}", topic.name))
                });
            }
        })
        .await;
    }
    if !graph.manages(&vhost.name) {
        notes.push("Only the destinations that you may access are shown.");
    }
    Ok(Route {
        truncated: queues.is_truncated || topics.is_truncated,
        queues: queues.items,
        topics: topics.items,
        mqtt_topic: route.mqtt_topic,
        may_list_sessions: call.has(Access::Describe),
        notes: to_strings(&notes),
    })
}
