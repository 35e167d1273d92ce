//! The AMQP queues, as rows of `corelane queue list`.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_messaging::stats::report::QueueReport;
use broker_messaging::stats::{Count, gather};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_operations::Page;
use broker_operations::inventory::{ListQueues, Queue, QueueFigures, TopicRange};
use broker_server::operations::Reply;
use broker_server::yielding;

use super::graph::{Graph, Node};
use crate::operations::item_limit;
use crate::pauses::{self, Pauses};

pub(super) async fn list(graph: &Graph<'_>, request: ListQueues) -> Reply<Page<Queue>> {
    let (call, limit, mut first) = (graph.call, item_limit(request.limit), BTreeMap::new());
    let (vhosts, text) = (graph.vhosts(request.vhost.as_deref())?, request.text.to_lowercase());
    let after = request.after.as_deref().and_then(|after| after.split_once('\0'));
    let is_selected = |queue: &Arc<QueueDefinition>| {
        request
            .topics
            .as_ref()
            .is_none_or(|range| visible_topic(graph, queue).is_some_and(|it| covers(range, it)))
            && (text.is_empty() || queue.name.to_lowercase().contains(&text))
            && graph.is_visible(Node::Queue(queue))
    };
    let mut has_more = false;
    // Stored and temporary queues are ordered separately, so the page is selected from the start of each list.
    for vhost in vhosts.into_iter().filter(|vhost| after.is_none_or(|after| after.0 <= vhost.name.as_str())) {
        let after = after.filter(|after| after.0 == vhost.name.as_str()).map(|after| after.1);
        for queues in graph.topology.queues_after(vhost, after) {
            for queue in queues {
                let key = (queue.vhost.as_str(), queue.name.as_str());
                if has_more && first.last_key_value().is_some_and(|(last, _)| key > *last) {
                    break;
                }
                if is_selected(queue) {
                    first.entry(key).or_insert_with(|| Arc::clone(queue));
                    has_more |= first.len() > limit && first.pop_last().is_some();
                }
                reactor::yield_if_needed().await;
            }
        }
    }
    let queues: Vec<_> = first.into_values().collect();
    let mut missing_nodes = Vec::new();
    let items = if request.names_only {
        yielding::collect(queues.iter().map(|queue| names(graph, queue))).await
    } else {
        let reports = gather::queues(&call.messaging, &queues).await;
        let has_controller = call.caller.context.has_controller();
        let pauses = pauses::gather_for(&call.caller.context, &reports).await;
        missing_nodes.extend(&pauses.missing_nodes);
        let rows = queues.iter().zip(&reports.found).map(|(queue, report)| Queue {
            figures: Some(if has_controller || queue.topic().is_none() {
                figures(graph, queue, report.as_ref(), &pauses.found)
            } else {
                QueueFigures { state: "unknown".to_owned(), ..figures(graph, queue, None, &pauses.found) }
            }),
            ..names(graph, queue)
        });
        yielding::collect(rows).await
    };
    let next = queues.last().filter(|_| has_more).map(|last| format!("{}\0{}", last.vhost, last.name));
    Ok(Page { items, next, missing_nodes })
}

/// Returns the rate of a count per second, rounded to one decimal.
pub(super) fn rate(count: Count) -> f64 {
    (f64::from(count.rate) * 10.0).round() / 10.0
}

fn covers(range: &TopicRange, topic: &str) -> bool {
    (range.first.as_str()..=range.last.as_str()).contains(&topic)
        && topic.to_ascii_lowercase().contains(&range.text.to_ascii_lowercase())
}

fn visible_topic<'a>(graph: &Graph<'a>, queue: &QueueDefinition) -> Option<&'a str> {
    let topic = graph.storage_of(queue)?;
    (graph.manages(&queue.vhost) || graph.is_visible(Node::Topic(topic))).then_some(topic.name.as_str())
}

fn names(graph: &Graph<'_>, queue: &Arc<QueueDefinition>) -> Queue {
    let unrelated =
        graph.topology.unrelated_topic(queue).filter(|topic| graph.is_visible(Node::Topic(topic)));
    Queue {
        queue: queue.name.to_string(),
        protocol: "amqp".to_owned(),
        vhost: queue.vhost.to_string(),
        kind: if queue.is_jms() { "jms" } else { queue.kind.name() }.to_owned(),
        topic: visible_topic(graph, queue).map(str::to_owned),
        owns_topic: graph.topic_of(Node::Queue(queue)).is_some(),
        unrelated_topic: unrelated.map(|topic| topic.name.to_string()),
        dead_letter_queue: queue.dead_letter_queue().map(ToString::to_string),
        figures: None,
    }
}

fn figures(
    graph: &Graph<'_>,
    queue: &QueueDefinition,
    report: Option<&QueueReport>,
    pauses: &Pauses,
) -> QueueFigures {
    let state = match report {
        None => "down",
        Some(_) if pauses::is_paused(graph.topology, queue, report, pauses) => "paused",
        Some(_) => "running",
    };
    QueueFigures {
        state: state.to_owned(),
        durability: graph.topology.durability(queue).to_owned(),
        replication: graph.topology.replication(queue).to_owned(),
        consumers: report.map(|it| it.consumers.len()),
        lag: report.map(|it| it.ready.total + it.unacknowledged.total),
        lag_seconds: report.and_then(QueueReport::lag_seconds),
        ready: report.map(|it| it.ready.total),
        in_flight: report.map(|it| it.unacknowledged.total),
        dead: report.map(|it| it.dead_lettered.total),
        dead_letters_waiting: report.map(|it| it.dead_letters_waiting),
        publish_per_second: report.map(|it| rate(it.published)),
        deliver_per_second: report.map(|it| rate(it.delivered)),
    }
}
