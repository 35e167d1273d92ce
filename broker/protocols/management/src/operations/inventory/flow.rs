//! The parts of the [graph](super::graph) from which `corelane flow` assembles its picture.
//!
//! A node is a reference with `topic`, the name of the topic that it is or owns. An edge has two such nodes in `from`
//! and `to`, and `kind`, `label` and `state`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_messaging::mqtt;
use broker_messaging::stats::gather;
use broker_metadata::access::ForwardId;
use broker_metadata::access::forwards::ForwardState;
use broker_metadata::messaging::exchange::is_reserved_name;
use broker_metadata::messaging::queue::QueueStorage;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_metadata::view::Access;
use broker_server::operations::{self, Reply};
use broker_server::yielding;
use futures_util::future::join;
use serde_json::{Map, Value, json};
use wire::kafka::Uuid;

use super::graph::{Edges, Graph, Node};
use super::queues::rate;
use crate::operations::forwards::gather_pauses;
use crate::operations::{Capped, reference};

/// The states of the forwards that were checked, because one policy can have many edges.
#[derive(Default)]
struct States {
    checked: BTreeMap<ForwardId, &'static str>,
    /// The forwards that their hosts have paused for single targets. They are gathered on first use.
    pauses: Option<Map<String, Value>>,
}

/// Returns `{nodes, edges, truncated}` for the cluster, or for the virtual host `vhost` and its topics.
pub(super) async fn overview(graph: &Graph<'_>) -> Reply {
    let (image, vhosts) = (&graph.topology.image, graph.vhosts()?);
    let prefix = if graph.call.request.body["vhost"].is_string() { vhosts[0].prefix.as_str() } else { "" };
    let has_mqtt = image.has_topic(MQTT_SESSIONS_TOPIC);
    let all = (vhosts.iter().flat_map(|vhost| graph.nodes_in(vhost)))
        .chain(image.links().all().filter(|_| prefix.is_empty()).map(Node::Link))
        .chain(image.configured_groups().map(|(id, _)| Node::ShareGroup(id)))
        .chain(
            image.topics_with_prefix(prefix).filter(|topic| !topic.internal).map(|topic| Node::Topic(topic)),
        );
    let (mut nodes, mut edges) = (Capped::new(graph.call.limit()), Capped::new(graph.call.limit()));
    let mut states = States::default();
    for node in all {
        reactor::yield_if_needed().await;
        let is_shown_alone = match node {
            _ if !graph.is_visible(node) => continue,
            Node::Topic(topic) if !matches!(graph.of_topic(topic), Node::Topic(_)) => continue,
            Node::ShareGroup(id) if !id.starts_with(prefix) => continue,
            Node::ShareGroup(_) => false,
            Node::Exchange(_, it) => !is_reserved_name(&it.name) || (has_mqtt && it.name == mqtt::EXCHANGE),
            _ => true,
        };
        if is_shown_alone {
            nodes.push(|| describe(graph, node));
        }
        add_edges(graph, graph.outgoing(node), &mut edges, &mut states).await;
        if edges.is_truncated {
            break;
        }
    }
    let mut reply = json!({ "truncated": nodes.is_truncated || edges.is_truncated });
    (reply["nodes"], reply["edges"]) = (nodes.items.into(), edges.items.into());
    Ok(reply)
}

/// Returns `{edges, truncated}`: the edges that start at the references `nodes`, or end there if `upstream` is set.
pub(super) async fn edges(graph: &Graph<'_>) -> Value {
    let is_upstream = graph.call.request.body["upstream"] == true;
    let (mut edges, mut states) = (Capped::new(graph.call.limit()), States::default());
    for node in requested(graph).await.into_iter().flatten() {
        add_edges(
            graph,
            if is_upstream { graph.incoming(node) } else { graph.outgoing(node) },
            &mut edges,
            &mut states,
        )
        .await;
    }
    let mut reply = json!({ "truncated": edges.is_truncated });
    reply["edges"] = edges.items.into();
    reply
}

/// Returns the node for each reference in `nodes`, or null if it is unknown or hidden. Queues, exchanges and rules to
/// MQTT have `rate_in` and `rate_out` in messages per second, and queues have `backlog`. The `rate_out` of a topic
/// covers its queues and rules, unless they are too many.
pub(super) async fn nodes(graph: &Graph<'_>) -> Value {
    let (messaging, nodes) = (&graph.call.messaging, requested(graph).await);
    let queue_of = |node: Node<'_>| match node {
        Node::Queue(queue) => Some(Arc::clone(queue)),
        Node::Rule(rule) if !rule.is_to_kafka() => graph.topology.queue_by_id(&Uuid(rule.id)).cloned(),
        _ => None,
    };
    let mut queues: BTreeMap<_, _> =
        nodes.iter().filter_map(|node| queue_of((*node)?)).map(|it| (it.id, it)).collect();
    let mut readers = BTreeMap::new();
    for node in nodes.iter().flatten() {
        let Node::Topic(topic) = node else { continue };
        let mut found = Vec::new();
        yielding::for_each(graph.outgoing(*node), |edge| {
            found.extend(edge.filter(|it| graph.is_visible(it.to)).and_then(|it| queue_of(it.to)));
        })
        .await;
        if queues.len() + found.len() <= graph.call.limit() {
            readers.insert(topic.id, found.iter().map(|it| it.id).collect::<Vec<_>>());
            queues.extend(found.into_iter().map(|it| (it.id, it)));
        }
    }
    let queues: Vec<_> = queues.into_values().collect();
    let (reports, exchanges) = join(gather::queues(messaging, &queues), gather::exchanges(messaging)).await;
    let reports: BTreeMap<_, _> = queues
        .iter()
        .zip(&reports)
        .filter_map(|(queue, report)| Some((queue.id, report.as_ref()?)))
        .collect();
    let rows = nodes.iter().map(|node| {
        let Some(node) = *node else { return Value::Null };
        let mut row = describe(graph, node);
        if let Node::Topic(topic) = node {
            let delivered = |id: &Uuid| Some(reports.get(id)?.delivered.rate);
            row["rate_out"] =
                readers.get(&topic.id).and_then(|ids| ids.iter().map(delivered).sum::<Option<f32>>()).into();
        } else if let Some(report) = queue_of(node).and_then(|queue| reports.get(&queue.id)) {
            // The input of a queue with `x-source` is measured at its topic.
            if matches!(node, Node::Queue(queue) if !matches!(queue.storage, QueueStorage::Source(_))) {
                row["rate_in"] = rate(report.published);
            }
            row["rate_out"] = rate(report.delivered);
            row["backlog"] = report.ready.total.into();
        } else if let Node::Exchange(vhost, exchange) = node
            && graph.manages(&vhost.name)
        {
            let counts = exchanges.get(&(vhost.name.to_string(), exchange.name.to_string()));
            [row["rate_in"], row["rate_out"]] = counts.copied().unwrap_or_default().map(rate);
        }
        row
    });
    yielding::collect(rows).await.into()
}

/// Returns `edges` from `amq.topic` to the MQTT sessions of each virtual host that has any. `is_whole_cluster` says
/// that the caller may describe the cluster, and that no virtual host is omitted.
pub(super) async fn sessions(graph: &Graph<'_>) -> Value {
    let (call, mut vhosts, mut edges) = (graph.call, BTreeSet::new(), Capped::new(graph.call.limit()));
    if graph.topology.image.has_topic(MQTT_SESSIONS_TOPIC) {
        for (_, reply) in operations::gather_shards(&call.request.context, "mqtt/vhosts", &Value::Null).await
        {
            vhosts
                .extend(serde_json::from_value::<Vec<String>>(reply.unwrap_or_default()).unwrap_or_default());
            reactor::yield_if_needed().await;
        }
    }
    yielding::for_each(vhosts.iter(), |vhost| {
        if graph.manages(vhost) {
            let from = reference("exchange", Some(vhost), mqtt::EXCHANGE);
            let to = reference("mqtt-sessions", Some(vhost), "subscribers");
            edges.push(|| json!({ "from": from, "to": to, "kind": "consume" }));
        }
    })
    .await;
    json!({ "is_whole_cluster": call.has(Access::Describe) && edges.items.len() == vhosts.len(), "edges": edges.items })
}

async fn requested<'a>(graph: &Graph<'a>) -> Vec<Option<Node<'a>>> {
    let references = graph.call.request.body["nodes"].as_array().into_iter().flatten();
    yielding::collect(references.map(|reference| graph.find(reference))).await
}

async fn add_edges<'a>(graph: &Graph<'a>, found: Edges<'a>, edges: &mut Capped, states: &mut States) {
    for edge in found {
        reactor::yield_if_needed().await;
        if edges.is_truncated {
            return;
        }
        let Some(edge) = edge.filter(|edge| graph.is_visible(edge.from) && graph.is_visible(edge.to)) else {
            continue;
        };
        if let Some(id) = edge.forward.as_ref().filter(|id| !states.checked.contains_key(id)) {
            if states.pauses.is_none() {
                states.pauses = Some(gather_pauses(graph.call).await.0);
            }
            let is_paused = states.pauses.as_ref().is_some_and(|it| it.contains_key(&id.to_string()));
            let state = if is_paused { "paused" } else { state_of(graph, id).await.name() };
            states.checked.insert(id.clone(), state);
        }
        let state = edge.forward.as_ref().and_then(|id| states.checked.get(id));
        let [from, to] = [edge.from, edge.to].map(|node| describe(graph, node));
        edges.push(
            || json!({ "from": from, "to": to, "kind": edge.kind, "label": edge.label, "state": state }),
        );
    }
}

async fn state_of(graph: &Graph<'_>, id: &ForwardId) -> ForwardState {
    let administrators = &graph.call.request.context.config.administrators;
    let Some(checks) = graph.topology.image.forward_checks(administrators, id) else {
        return ForwardState::Unowned;
    };
    for check in checks {
        if let Err(denial) = check {
            return ForwardState::Paused(denial);
        }
        reactor::yield_if_needed().await;
    }
    ForwardState::Running
}

fn describe<'a>(graph: &Graph<'a>, node: Node<'a>) -> Value {
    let mut row = node.reference();
    row["topic"] = graph.topic_of(node).map(|topic| topic.name.as_str()).into();
    row
}
