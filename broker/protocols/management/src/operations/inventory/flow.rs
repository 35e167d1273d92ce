//! The parts of the [graph](super::graph) from which `corelane flow` assembles its picture.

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
use broker_operations::Reference;
use broker_operations::flow::{
    self, DescribeNodes, GetOverview, ListEdges, ListSessionEdges, Overview, SessionEdge, SessionEdges,
};
use broker_operations::mqtt::ListVhostsOnShard;
use broker_server::operations::{Gathered, Reply, gather_shards};
use broker_server::yielding;
use futures_util::future::join;
use wire::kafka::Uuid;

use super::graph::{Edges, Graph, Node};
use super::queues::rate;
use crate::operations::{Capped, item_limit};
use crate::pauses::{self, Pauses};

/// The states of the forwards that were checked, because one policy can have many edges.
#[derive(Default)]
struct States {
    checked: BTreeMap<ForwardId, &'static str>,
    /// The forwards that their hosts have paused for single targets. They are gathered on first use.
    pauses: Option<Gathered<Pauses>>,
}

impl States {
    fn missing_nodes(&self) -> Vec<i32> {
        self.pauses.iter().flat_map(|pauses| &pauses.missing_nodes).copied().collect()
    }
}

pub(super) async fn overview(graph: &Graph<'_>, request: GetOverview) -> Reply<Overview> {
    let (image, vhosts) = (&graph.topology.image, graph.vhosts(request.vhost.as_deref())?);
    let prefix = if request.vhost.is_some() { vhosts[0].prefix.as_str() } else { "" };
    let has_mqtt = image.has_topic(MQTT_SESSIONS_TOPIC);
    let all = (vhosts.iter().flat_map(|vhost| graph.nodes_in(vhost)))
        .chain(image.links().all().filter(|_| prefix.is_empty()).map(Node::Link))
        .chain(image.configured_groups().map(|(id, _)| Node::ShareGroup(id)))
        .chain(
            image.topics_with_prefix(prefix).filter(|topic| !topic.internal).map(|topic| Node::Topic(topic)),
        );
    let limit = item_limit(request.limit);
    let (mut nodes, mut edges) = (Capped::new(limit), Capped::new(limit));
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
    let truncated = nodes.is_truncated || edges.is_truncated;
    Ok(Overview { nodes: nodes.items, edges: edges.items, truncated, missing_nodes: states.missing_nodes() })
}

pub(super) async fn edges(graph: &Graph<'_>, request: ListEdges) -> Reply<flow::Edges> {
    let (mut edges, mut states) = (Capped::new(item_limit(request.limit)), States::default());
    for node in find_all(graph, &request.nodes).await.into_iter().flatten() {
        let found = if request.upstream { graph.incoming(node) } else { graph.outgoing(node) };
        add_edges(graph, found, &mut edges, &mut states).await;
    }
    Ok(flow::Edges {
        edges: edges.items,
        truncated: edges.is_truncated,
        missing_nodes: states.missing_nodes(),
    })
}

pub(super) async fn nodes(graph: &Graph<'_>, request: DescribeNodes) -> Reply<Vec<Option<flow::Node>>> {
    let (messaging, nodes) = (&graph.call.messaging, find_all(graph, &request.nodes).await);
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
        if queues.len() + found.len() <= item_limit(request.limit) {
            readers.insert(topic.id, found.iter().map(|it| it.id).collect::<Vec<_>>());
            queues.extend(found.into_iter().map(|it| (it.id, it)));
        }
    }
    let queues: Vec<_> = queues.into_values().collect();
    let (of_queues, exchanges) = join(gather::queues(messaging, &queues), gather::exchanges(messaging)).await;
    let reports: BTreeMap<_, _> = queues
        .iter()
        .zip(&of_queues.found)
        .filter_map(|(queue, report)| Some((queue.id, report.as_ref()?)))
        .collect();
    let rows = nodes.iter().map(|node| {
        let node = (*node)?;
        let mut row = describe(graph, node);
        if let Node::Topic(topic) = node {
            let delivered = |id: &Uuid| Some(reports.get(id)?.delivered.rate);
            let total = readers.get(&topic.id).and_then(|ids| ids.iter().map(delivered).sum::<Option<f32>>());
            row.rate_out = total.map(f64::from);
            row.missing_nodes.extend(of_queues.missing_nodes.iter().filter(|_| total.is_none()));
        } else if let Some(report) = queue_of(node).and_then(|queue| reports.get(&queue.id)) {
            // The input of a queue with `x-source` is measured at its topic.
            if matches!(node, Node::Queue(queue) if !matches!(queue.storage, QueueStorage::Source(_))) {
                row.rate_in = Some(rate(report.published));
            }
            row.rate_out = Some(rate(report.delivered));
            row.backlog = Some(report.ready.total + report.unacknowledged.total);
        } else if queue_of(node).is_some() {
            row.missing_nodes.extend(&of_queues.missing_nodes);
        } else if let Node::Exchange(vhost, exchange) = node
            && graph.manages(&vhost.name)
        {
            let counts = exchanges.found.get(&(vhost.name.to_string(), exchange.name.to_string()));
            let counts = counts.map(|counts| [counts.published, counts.routed]).unwrap_or_default();
            [row.rate_in, row.rate_out] =
                counts.map(|count| exchanges.missing_nodes.is_empty().then(|| rate(count)));
            row.missing_nodes.extend(&exchanges.missing_nodes);
        }
        Some(row)
    });
    Ok(yielding::collect(rows).await)
}

pub(super) async fn sessions(graph: &Graph<'_>, request: ListSessionEdges) -> Reply<SessionEdges> {
    let (call, mut vhosts, mut edges) = (graph.call, BTreeSet::new(), Capped::new(item_limit(request.limit)));
    let mut missing_nodes = Vec::new();
    if graph.topology.image.has_topic(MQTT_SESSIONS_TOPIC) {
        let replies = gather_shards(&call.caller.context, &ListVhostsOnShard {}).await;
        let gathered = Gathered::of_replies(&call.caller.context, replies);
        missing_nodes.extend(gathered.missing_nodes);
        for of_shard in gathered.found {
            vhosts.extend(of_shard);
            reactor::yield_if_needed().await;
        }
    }
    yielding::for_each(vhosts.iter(), |vhost| {
        if graph.manages(vhost) {
            edges.push(|| SessionEdge {
                from: Reference::new("exchange", Some(vhost), mqtt::EXCHANGE),
                to: Reference::new("mqtt-sessions", Some(vhost), "subscribers"),
                kind: "consume".to_owned(),
            });
        }
    })
    .await;
    let is_whole_cluster =
        call.has(Access::Describe) && edges.items.len() == vhosts.len() && missing_nodes.is_empty();
    Ok(SessionEdges { edges: edges.items, is_whole_cluster, missing_nodes })
}

async fn find_all<'a>(graph: &Graph<'a>, references: &'a [Reference]) -> Vec<Option<Node<'a>>> {
    yielding::collect(references.iter().map(|reference| graph.find(reference))).await
}

async fn add_edges<'a>(
    graph: &Graph<'a>,
    found: Edges<'a>,
    edges: &mut Capped<flow::Edge>,
    states: &mut States,
) {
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
                states.pauses = Some(pauses::gather(&graph.call.caller.context).await);
            }
            let is_paused = states.pauses.as_ref().is_some_and(|it| it.found.contains_key(&id.to_string()));
            let state = if is_paused { "paused" } else { state_of(graph, id).await.name() };
            states.checked.insert(id.clone(), state);
        }
        let state = edge.forward.as_ref().and_then(|id| states.checked.get(id));
        edges.push(|| flow::Edge {
            from: describe(graph, edge.from),
            to: describe(graph, edge.to),
            kind: edge.kind.to_owned(),
            label: edge.label.into_owned(),
            state: state.copied().map(str::to_owned),
        });
    }
}

async fn state_of(graph: &Graph<'_>, id: &ForwardId) -> ForwardState {
    let administrators = &graph.call.caller.context.config.administrators;
    let Some(checks) = graph.topology.image.forward_checks(administrators, id) else {
        return ForwardState::Unowned;
    };
    for check in checks {
        if let Err(denial) = check {
            return ForwardState::Paused(denial);
        }
        reactor::yield_if_needed().await;
    }
    ForwardState::passed(graph.topology.image.forward_owner(id))
}

fn describe<'a>(graph: &Graph<'a>, node: Node<'a>) -> flow::Node {
    flow::Node::new(node.reference(), graph.topic_of(node).map(|topic| topic.name.as_str()))
}
