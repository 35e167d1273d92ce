//! The state of one record in the AMQP queues and MQTT rules that read its partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_controller::command::CommandError;
use broker_filter::Filter;
use broker_messaging::stats::gather;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metadata::view::{Access, Operation, PartitionAccess, TopicRef};
use broker_server::operations::{self, Reply, Request, invalid};
use broker_server::record_features::query;
use broker_server::yielding;
use broker_shard::PartitionId;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::describe_record::DeliveryState;

use super::graph::Graph;
use crate::limits::RECORD_STATE_TIMEOUT;
use crate::operations::Call;

/// The code of the [`DeliveryState`] and the delivery count, by the group of each queue.
type States = BTreeMap<String, (i8, i16)>;

/// Returns the rows of `corelane where` for the record at `topic`, `partition` and `offset`. The caller must be able to
/// read the topic and to describe the cluster, as for `DescribeRecord`.
pub(super) async fn describe(graph: &Graph<'_>) -> Reply {
    graph.call.require(Access::Describe)?;
    let (Call { messaging, request }, image) = (graph.call, &graph.topology.image);
    let (topic, partition) = image.view_for(&request.session).find_partition(requested(request)?)?;
    let mut queues = Vec::new();
    yielding::for_each(image.messaging().queues_of_topic(&topic.id), |queue| {
        if queue.rule.as_ref().is_none_or(|rule| !rule.is_to_kafka())
            && graph.is_visible(graph.of_queue(queue))
        {
            queues.push(Arc::clone(queue));
        }
    })
    .await;
    if queues.is_empty() {
        return Ok(json!([]));
    }
    // A queue has no state until its host has opened it, which a report does.
    gather::queues(messaging, &queues).await;
    let mut states = States::new();
    if let Some(leader) = image.leader_address(partition)
        && let Ok(reply) = operations::call(&request.context, leader, "inventory/record", &request.body).await
    {
        states = serde_json::from_value(reply).unwrap_or_default();
    }
    let rows = queues.iter().map(|queue| {
        let (code, deliveries) = states.get(queue.group().as_str()).copied().unwrap_or((-1, -1));
        let (state, detail) = explain(queue, DeliveryState::from_code(code));
        let (_, vhost, name) = graph.of_queue(queue).identity();
        json!({
            "group": name, "vhost": vhost, "type": if queue.rule.is_some() { "rule" } else { "amqp" },
            "topic": topic.name.as_str(), "state": state, "detail": detail,
            "deliveries": (deliveries >= 0).then_some(deliveries),
        })
    });
    Ok(Value::Array(yielding::collect(rows).await))
}

/// Returns the [`States`] of a record of a partition that this shard leads.
pub(super) async fn on_leader(Call { request, .. }: &Call) -> Reply {
    let (image, access) = (request.context.shard.image(), requested(request)?);
    let (topic, _) = image.operator_view().find_partition(access)?;
    let mut filters = Vec::new();
    yielding::for_each(image.messaging().queues_of_topic(&topic.id), |queue| {
        let filter = queue.settings.filter.as_deref().and_then(|filter| Filter::parse_stored(filter).ok());
        filters.extend(filter.map(|filter| (queue.group(), filter)));
    })
    .await;
    let id = PartitionId { topic: topic.id, index: access.index };
    let describing =
        query::describe(&request.context, id, request.body["offset"].as_i64().unwrap_or(-1), filters);
    let described = (reactor::timeout(RECORD_STATE_TIMEOUT, Box::pin(describing)).await)
        .unwrap_or(Err(ErrorCode::RequestTimedOut))
        .map_err(|code| CommandError::new(code, "The state of the record is unavailable."))?;
    let states =
        described.share_groups.iter().map(|it| (it.group_id.to_string(), (it.state, it.delivery_count)));
    let rejected = described.views.iter().filter(|filter| !filter.matches);
    let rejected = rejected.map(|filter| (filter.name.to_string(), (DeliveryState::FilteredOut.code(), -1)));
    let mut states: States = states.collect();
    states.extend(rejected);
    Ok(json!(states))
}

fn requested(request: &Request) -> Result<PartitionAccess<'_>, CommandError> {
    let index = request.body["partition"].as_i64().and_then(|index| i32::try_from(index).ok());
    let index = index.ok_or_else(|| invalid("The argument 'partition' must be a partition index."))?;
    Ok(PartitionAccess { topic: TopicRef::Name(request.text("topic")?), index, operation: Operation::Read })
}

/// Returns the name of a state, and its meaning for this queue.
fn explain(queue: &QueueDefinition, state: Option<DeliveryState>) -> (&'static str, String) {
    let target =
        match (queue.settings.dead_letter_exchange.as_deref(), &queue.settings.dead_letter_routing_key) {
            (Some(""), Some(name)) => format!("dead-lettered to queue '{name}'"),
            (Some(name), _) => format!("dead-lettered to exchange '{name}'"),
            (None, _) => "discarded".to_owned(),
        };
    let pick = |consumed: &str, forwarded: &str| {
        if queue.rule.is_some() || queue.is_delay_queue { forwarded } else { consumed }.to_owned()
    };
    match state {
        Some(DeliveryState::FilteredOut) => ("filtered-out", "does not match x-filter".to_owned()),
        _ if queue.kind == QueueType::Stream => {
            ("stored", "each consumer of a stream has its own offset".to_owned())
        }
        Some(DeliveryState::Ready | DeliveryState::InBackoff | DeliveryState::Blocked) => {
            ("ready", pick("waits for a consumer", "waits to be published"))
        }
        Some(DeliveryState::InFlight) => {
            ("in-flight", pick("delivered, but not acknowledged", "is being published"))
        }
        Some(DeliveryState::DeadLetterWaiting) => ("dead-letter-waiting", format!("waits to be {target}")),
        Some(DeliveryState::Finished | DeliveryState::Dead) => {
            ("finished", pick(&format!("acknowledged, purged or {target}"), "published or skipped"))
        }
        None => ("unknown", "the partition's leader did not report this queue".to_owned()),
    }
}
