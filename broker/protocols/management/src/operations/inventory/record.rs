//! The state of one record in the AMQP queues and MQTT rules that read its partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_controller::command::CommandError;
use broker_features::Features;
use broker_features::record_features::query;
use broker_filter::Filter;
use broker_messaging::stats::gather;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_operations::inventory::{DescribeRecord, RecordState};
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_server::yielding;
use broker_shard::PartitionId;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::ErrorCode;
use wire::kafka::describe_record::DeliveryState;

use super::graph::Graph;
use crate::limits::RECORD_STATE_TIMEOUT;
use crate::operations::Call;

broker_operations::operations! {
    "inventory/record": DescribeOnLeader => States;
}

/// Asks the shard that leads the partition for the [`States`] of a record.
#[derive(Serialize, Deserialize)]
struct DescribeOnLeader(DescribeRecord);

/// The code of the [`DeliveryState`] and the delivery count, by the group of each queue.
type States = BTreeMap<String, (i8, i16)>;

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(describe_on_leader);
}

pub(super) async fn describe(graph: &Graph<'_>, request: DescribeRecord) -> Reply<Vec<RecordState>> {
    let (Call { messaging, caller }, image) = (graph.call, &graph.topology.image);
    let (topic, partition) = image.view_for(&caller.session).find_partition(read_access(&request))?;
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
        return Ok(Vec::new());
    }
    // A queue has no state until its host has opened it, which a report does.
    gather::queues(messaging, &queues).await;
    let mut states = States::new();
    if let Some(leader) = caller.context.shard.leader_address(image, partition) {
        states =
            operations::call(&caller.context, leader, &DescribeOnLeader(request)).await.unwrap_or_default();
    }
    let rows = queues.iter().map(|queue| {
        let (code, deliveries) = states.get(queue.group().as_str()).copied().unwrap_or((-1, -1));
        let (state, detail) = explain(queue, DeliveryState::from_code(code));
        let (_, vhost, name) = graph.of_queue(queue).identity();
        RecordState {
            group: name.to_owned(),
            vhost: vhost.map(str::to_owned),
            kind: if queue.rule.is_some() { "rule" } else { "amqp" }.to_owned(),
            topic: topic.name.to_string(),
            state: state.to_owned(),
            detail,
            deliveries: (deliveries >= 0).then_some(deliveries),
        }
    });
    Ok(yielding::collect(rows).await)
}

async fn describe_on_leader(caller: Caller, DescribeOnLeader(request): DescribeOnLeader) -> Reply<States> {
    let (image, access) = (caller.context.shard.image(), read_access(&request));
    let (topic, _) = image.operator_view().find_partition(access)?;
    let mut filters = Vec::new();
    yielding::for_each(image.messaging().queues_of_topic(&topic.id), |queue| {
        let filter = queue.settings.filter.as_deref().and_then(|filter| Filter::parse(filter).ok());
        filters.extend(filter.map(|filter| (queue.group(), filter)));
    })
    .await;
    let id = PartitionId { topic: topic.id, index: access.index };
    let offset = request.offset;
    let describing = caller.context.on_owner_cancelable(id, move |owner| async move {
        let features = Features::of(&owner).ok_or(ErrorCode::BrokerNotAvailable)?;
        query::describe(&features, id, offset, filters).await
    });
    let described = (reactor::timeout(RECORD_STATE_TIMEOUT, Box::pin(describing)).await)
        .unwrap_or(Err(ErrorCode::RequestTimedOut))
        .map_err(|code| CommandError::new(code, "The state of the record is unavailable."))?;
    let states =
        described.share_groups.iter().map(|it| (it.group_id.to_string(), (it.state, it.delivery_count)));
    let rejected = described.views.iter().filter(|filter| !filter.matches);
    let rejected = rejected.map(|filter| (filter.name.to_string(), (DeliveryState::FilteredOut.code(), -1)));
    let mut states: States = states.collect();
    states.extend(rejected);
    Ok(states)
}

fn read_access(request: &DescribeRecord) -> PartitionAccess<'_> {
    PartitionAccess {
        topic: TopicRef::Name(&request.topic),
        index: request.partition,
        operation: Operation::Read,
    }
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
        Some(DeliveryState::InBackoff) if queue.rule.is_none() && !queue.is_delay_queue => {
            ("in-backoff", "waits for its redelivery".to_owned())
        }
        Some(DeliveryState::Blocked) if queue.is_jms() => {
            ("blocked", "waits for its message group".to_owned())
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
