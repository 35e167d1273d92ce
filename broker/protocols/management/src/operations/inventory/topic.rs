//! The readers and writers of a topic, and the resources that depend on it.

use std::sync::Arc;

use broker_messaging::stats::gather;
use broker_metadata::messaging::queue::QueueStorage;
use broker_metadata::view::{Operation, TopicRef};
use broker_operations::inventory::{Dependent, DescribeUsage, ListDependents, TopicUsage};
use broker_server::operations::Reply;
use broker_server::yielding;
use futures_util::future::join;

use super::clients;
use super::graph::{Edge, Graph, Node};
use crate::operations::{Capped, item_limit};

pub(super) async fn usage(graph: &Graph<'_>, request: DescribeUsage) -> Reply<TopicUsage> {
    let (call, view) = (graph.call, graph.topology.image.view_for(&graph.call.caller.session));
    let topic = view.find(TopicRef::Name(&request.topic), Operation::Describe)?;
    let limit = item_limit(request.limit);
    let (mut readers, mut writers) = (Capped::new(limit), Capped::new(limit));
    let mut queues = Vec::new();
    match graph.of_topic(topic) {
        Node::Queue(owner) => queues.push(Arc::clone(owner)),
        Node::Topic(_) => {}
        owner => readers.push(|| owner.participant("delayed messages")),
    }
    yielding::for_each(graph.outgoing(Node::Topic(topic)), |edge| {
        match edge.filter(|it| graph.is_visible(it.to)) {
            Some(Edge { to: Node::Queue(queue), .. }) => queues.push(Arc::clone(queue)),
            Some(edge) => readers.push(|| edge.to.participant(&detail(&edge))),
            None => {}
        }
    })
    .await;
    yielding::for_each(graph.incoming(Node::Topic(topic)), |edge| {
        if let Some(edge) = edge.filter(|it| graph.is_visible(it.from)) {
            writers.push(|| edge.from.participant(&detail(&edge)));
        }
    })
    .await;
    queues.truncate(limit + 1);
    let (reports, clients) =
        join(gather::queues(&call.messaging, &queues), clients::of_topic(call, topic)).await;
    yielding::for_each(queues.iter().zip(reports.found), |(queue, report)| {
        let detail = report.map(|it| {
            format!("{}, {} ready", clients::pluralize(it.consumers.len(), "consumer"), it.ready.total)
        });
        readers.push(|| Node::Queue(queue).participant(detail.as_deref().unwrap_or("unavailable")));
    })
    .await;
    for (is_writer, client) in clients.participants() {
        if is_writer { &mut writers } else { &mut readers }.push(|| client);
    }
    let is_truncated = clients.is_partial || readers.is_truncated || writers.is_truncated;
    Ok(TopicUsage {
        complete: !is_truncated && clients.missing_nodes.is_empty(),
        missing_nodes: clients.missing_nodes.union(&reports.missing_nodes).copied().collect(),
        readers: readers.items,
        writers: writers.items,
        dependents: dependents(graph, ListDependents { topic: request.topic.clone(), limit: request.limit })
            .await?,
    })
}

pub(super) async fn dependents(graph: &Graph<'_>, request: ListDependents) -> Reply<Vec<Dependent>> {
    let (image, limit) = (&graph.topology.image, item_limit(request.limit));
    // The deletion itself reports and audits an unknown or forbidden topic.
    let Ok(topic) = graph.view().find(TopicRef::Name(&request.topic), Operation::Describe) else {
        return Ok(Vec::new());
    };
    let (mut rows, mut hidden) = (Vec::new(), 0);
    let blocks = ("must be deleted first", false);
    let queues = image.messaging().queues_of_topic(&topic.id).map(|queue| {
        let effect = match queue.storage {
            QueueStorage::Topic(_) => ("owns the topic, and must be deleted instead", false),
            _ if queue.rule.is_some() => blocks,
            _ => ("is deleted with its messages and bindings", true),
        };
        Some((graph.of_queue(queue), effect))
    });
    let views = image.views_of(&topic.name).map(|name| Some((Node::Topic(image.topic(name)?), blocks)));
    let writers = graph.incoming(Node::Topic(topic)).map(|edge| match edge?.from {
        group @ Node::ShareGroup(_) => Some((group, ("loses its dead-letter topic", true))),
        link @ Node::Link(_) => Some((link, ("copies the topic again", false))),
        _ => None,
    });
    yielding::for_each(queues.chain(views).chain(writers), |dependent| {
        let Some((node, (effect, needs_force))) = dependent else { return };
        if rows.len() < limit && graph.is_visible(node) {
            rows.push(Dependent::new(node.participant(""), effect, needs_force));
        } else {
            hidden += usize::from(needs_force);
        }
    })
    .await;
    if hidden > 0 {
        rows.push(Dependent {
            kind: "hidden".to_owned(),
            vhost: None,
            name: clients::pluralize(hidden, "unlisted queue"),
            protocol: None,
            detail: None,
            effect: "would lose messages or dead letters".to_owned(),
            needs_force: true,
        });
    }
    Ok(rows)
}

fn detail(edge: &Edge<'_>) -> String {
    match (edge.kind, &*edge.label) {
        ("dead-letter", _) => "dead letters".to_owned(),
        (kind, "") => kind.to_owned(),
        ("view", filter) => format!("filter {filter}"),
        ("rule", topic) => format!("MQTT topic {topic}"),
        (kind, key) => format!("{kind} {key}"),
    }
}
