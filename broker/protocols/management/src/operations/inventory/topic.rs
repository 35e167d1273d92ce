//! The readers and writers of a topic, and the resources that depend on it.

use std::sync::Arc;

use broker_messaging::stats::gather;
use broker_metadata::messaging::queue::QueueStorage;
use broker_metadata::view::{Operation, TopicRef};
use broker_server::operations::Reply;
use broker_server::yielding;
use futures_util::future::join;
use serde_json::{Value, json};

use super::clients;
use super::graph::{Edge, Graph, Node};
use crate::operations::Capped;

/// Returns `{readers, writers, dependents, complete}` for the topic `topic`. Each list has [rows](Node::row).
pub(super) async fn usage(graph: &Graph<'_>) -> Reply {
    let (call, view) = (graph.call, graph.topology.image.view_for(&graph.call.request.session));
    let topic = view.find(TopicRef::Name(call.request.text("topic")?), Operation::Describe)?;
    let (mut readers, mut writers) = (Capped::new(call.limit()), Capped::new(call.limit()));
    let mut queues = Vec::new();
    match graph.of_topic(topic) {
        Node::Queue(owner) => queues.push(Arc::clone(owner)),
        Node::Topic(_) => {}
        owner => readers.push(|| owner.row("delayed messages")),
    }
    yielding::for_each(graph.outgoing(Node::Topic(topic)), |edge| {
        match edge.filter(|it| graph.is_visible(it.to)) {
            Some(Edge { to: Node::Queue(queue), .. }) => queues.push(Arc::clone(queue)),
            Some(edge) => readers.push(|| edge.to.row(&detail(&edge))),
            None => {}
        }
    })
    .await;
    yielding::for_each(graph.incoming(Node::Topic(topic)), |edge| {
        if let Some(edge) = edge.filter(|it| graph.is_visible(it.from)) {
            writers.push(|| edge.from.row(&detail(&edge)));
        }
    })
    .await;
    queues.truncate(call.limit() + 1);
    let (reports, clients) =
        join(gather::queues(&call.messaging, &queues), clients::of_topic(call, topic)).await;
    yielding::for_each(queues.iter().zip(reports), |(queue, report)| {
        let detail = report.map(|it| {
            format!("{}, {} ready", clients::pluralize(it.consumers.len(), "consumer"), it.ready.total)
        });
        readers.push(|| Node::Queue(queue).row(detail.as_deref().unwrap_or("unavailable")));
    })
    .await;
    for (is_writer, row) in clients.rows() {
        if is_writer { &mut writers } else { &mut readers }.push(|| row);
    }
    let mut reply =
        json!({ "complete": !(clients.is_partial || readers.is_truncated || writers.is_truncated) });
    (reply["readers"], reply["writers"]) = (readers.items.into(), writers.items.into());
    reply["dependents"] = dependents(graph).await?;
    Ok(reply)
}

/// Returns the resources that the deletion of `topic` would affect, as rows with `effect` and `needs_force`. The latter
/// is set if the broker would accept the deletion, and a queue would lose messages or stall.
///
/// One row of the kind `hidden` counts the remaining resources that need force.
pub(super) async fn dependents(graph: &Graph<'_>) -> Reply {
    let (image, name) = (&graph.topology.image, graph.call.request.text("topic")?);
    // The deletion itself reports and audits an unknown or forbidden topic.
    let Ok(topic) = graph.view().find(TopicRef::Name(name), Operation::Describe) else {
        return Ok(json!([]));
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
        if rows.len() < graph.call.limit() && graph.is_visible(node) {
            let mut row = node.row("");
            (row["effect"], row["needs_force"]) = (effect.into(), needs_force.into());
            rows.push(row);
        } else {
            hidden += usize::from(needs_force);
        }
    })
    .await;
    if hidden > 0 {
        let (name, effect) =
            (clients::pluralize(hidden, "unlisted queue"), "would lose messages or dead letters");
        rows.push(
            json!({ "kind": "hidden", "vhost": null, "name": name, "effect": effect, "needs_force": true }),
        );
    }
    Ok(Value::Array(rows))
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
