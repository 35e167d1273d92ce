//! The AMQP queues, as rows of `corelane queue list`.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_messaging::stats::report::QueueReport;
use broker_messaging::stats::{Count, gather};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::operations::Reply;
use broker_server::yielding;
use serde_json::{Value, json};

use super::graph::{Graph, Node};
use crate::operations::page;

/// Returns a page of the queues that the optional `text` and `vhost` select, ordered by virtual host and name.
/// `topics` selects the queues of the topics from `first` to `last` whose names contain its `text`.
/// The figures are omitted if `names_only` is set.
pub(super) async fn list(graph: &Graph<'_>) -> Reply {
    let (call, limit, mut first) = (graph.call, graph.call.limit(), BTreeMap::new());
    let text = call.request.body["text"].as_str().unwrap_or_default().to_lowercase();
    let after = call.after().and_then(|after| after.split_once('\0'));
    let topics = &call.request.body["topics"];
    let [from, to, part] = ["first", "last", "text"].map(|key| topics[key].as_str().unwrap_or_default());
    let is_listed = |name: &str| from <= name && name <= to && name.contains(part);
    let is_selected = |queue: &Arc<QueueDefinition>| {
        (topics.is_null() || visible_topic(graph, queue).is_some_and(is_listed))
            && queue.name.to_lowercase().contains(&text)
            && graph.is_visible(Node::Queue(queue))
    };
    let mut has_more = false;
    // Stored and temporary queues are ordered separately, so the page is selected from all of them.
    yielding::for_each(graph.vhosts()?.into_iter().flat_map(|vhost| graph.topology.queues(vhost)), |queue| {
        let key = (queue.vhost.as_str(), queue.name.as_str());
        let is_later = has_more && first.last_key_value().is_some_and(|(last, _)| key > *last);
        if Some(key) > after && !is_later && is_selected(queue) {
            first.entry(key).or_insert_with(|| Arc::clone(queue));
            has_more |= first.len() > limit && first.pop_last().is_some();
        }
    })
    .await;
    let queues: Vec<_> = first.into_values().collect();
    let rows = if call.request.body["names_only"] == true {
        yielding::collect(queues.iter().map(|queue| names(graph, queue))).await
    } else {
        let reports = gather::queues(&call.messaging, &queues).await;
        yielding::collect(
            queues.iter().zip(&reports).map(|(queue, report)| row(graph, queue, report.as_ref())),
        )
        .await
    };
    let next = queues.last().filter(|_| has_more).map(|last| format!("{}\0{}", last.vhost, last.name));
    Ok(page(rows, next.as_deref(), &[]))
}

/// Returns the rate of a count per second, rounded to one decimal.
pub(super) fn rate(count: Count) -> Value {
    ((f64::from(count.rate) * 10.0).round() / 10.0).into()
}

fn visible_topic<'a>(graph: &Graph<'a>, queue: &QueueDefinition) -> Option<&'a str> {
    let topic = graph.storage_of(queue)?;
    (graph.manages(&queue.vhost) || graph.is_visible(Node::Topic(topic))).then_some(topic.name.as_str())
}

fn names(graph: &Graph<'_>, queue: &Arc<QueueDefinition>) -> Value {
    let unrelated =
        graph.topology.unrelated_topic(queue).filter(|topic| graph.is_visible(Node::Topic(topic)));
    json!({
        "queue": queue.name.as_str(), "protocol": "amqp", "vhost": queue.vhost.as_str(), "type": queue.kind.name(),
        "topic": visible_topic(graph, queue), "owns_topic": graph.topic_of(Node::Queue(queue)).is_some(),
        "unrelated_topic": unrelated.map(|topic| topic.name.as_str()),
    })
}

fn row(graph: &Graph<'_>, queue: &Arc<QueueDefinition>, report: Option<&QueueReport>) -> Value {
    let mut row = names(graph, queue);
    row["state"] = if report.is_some() { "running" } else { "down" }.into();
    row["durability"] = graph.topology.durability(queue).into();
    row["consumers"] = report.map(|it| it.consumers.len()).into();
    row["lag"] = report.map(|it| it.ready.total + it.unacknowledged.total).into();
    row["ready"] = report.map(|it| it.ready.total).into();
    row["in_flight"] = report.map(|it| it.unacknowledged.total).into();
    row["dead"] = report.map(|it| it.dead_lettered.total).into();
    row["dead_letters_waiting"] = report.map(|it| it.dead_letters_waiting).into();
    row["publish_per_second"] = report.map(|it| rate(it.published)).into();
    row["deliver_per_second"] = report.map(|it| rate(it.delivered)).into();
    row
}
