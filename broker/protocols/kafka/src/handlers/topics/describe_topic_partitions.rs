//! `DescribeTopicPartitions` (KIP-966): describes topics in name order, in pages of partitions.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::view::{AccessError, Operation, Resource, TopicRef, View};
use reactor::YieldBudget;
use wire::kafka::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::{Str, Uuid};

use crate::handlers::brokers::Brokers;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The maximum number of partitions per page, like Kafka's `max.request.partition.size.limit`.
const PAGE_PARTITIONS_MAX: i32 = 2000;

/// Handles a `DescribeTopicPartitions` request from the shard's metadata image.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeTopicPartitionsRequest,
) -> Result<Response, RequestError> {
    if body.cursor.as_ref().is_some_and(|cursor| cursor.partition_index < 0) {
        let rejected =
            body.topics.into_iter().map(|topic| topic_error(topic.name, ErrorCode::InvalidRequest));
        let topics = yielding::collect(rejected).await;
        return respond_yielding(request, DescribeTopicPartitionsResponse { topics, ..Default::default() })
            .await;
    }
    let image = context.shard.image();
    let view = image.view_for(&request.session);
    let names = requested_names(view, &body).await;
    let mut remaining = body.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX) as usize;
    let mut topics = Vec::new();
    let mut next_cursor = None;
    for name in names {
        reactor::yield_if_needed().await;
        let first_partition = match &body.cursor {
            Some(cursor) if cursor.topic_name == name => cursor.partition_index,
            _ => 0,
        };
        if remaining == 0 {
            next_cursor = Some(Cursor { topic_name: name, partition_index: first_partition });
            break;
        }
        let topic = match view.find(TopicRef::Name(&name), Operation::Describe) {
            Ok(topic) => topic,
            Err(denied) => {
                topics.push(if denied == AccessError::TOPIC {
                    topic_error(name, denied.code)
                } else {
                    unknown_topic(name)
                });
                continue;
            }
        };
        let mut described = describe(request.brokers(), &image, topic, first_partition, remaining);
        described.topic_authorized_operations = view.authorized_operations(Resource::Topic, &name);
        remaining -= described.partitions.len();
        let next_partition = first_partition + described.partitions.len() as i32;
        topics.push(described);
        if (next_partition as usize) < view.partitions_of(topic).len() {
            next_cursor = Some(Cursor { topic_name: name, partition_index: next_partition });
            break;
        }
    }
    respond_yielding(request, DescribeTopicPartitionsResponse { topics, next_cursor, ..Default::default() })
        .await
}

/// Returns the requested topic names in sorted order, starting at the cursor.
async fn requested_names(view: View<'_>, body: &DescribeTopicPartitionsRequest) -> Vec<Str> {
    let first_name = body.cursor.as_ref().map_or("", |cursor| cursor.topic_name.as_str());
    let mut names = BTreeSet::new();
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for topic in view.iter_from(first_name).take_while(|_| body.topics.is_empty()) {
        names.extend(topic.map(|topic| topic.name.clone()));
        // A page cannot have more topics than partitions.
        if names.len() > PAGE_PARTITIONS_MAX as usize {
            break;
        }
        yield_budget.step().await;
    }
    for topic in body.topics.iter().filter(|topic| topic.name.as_str() >= first_name) {
        names.insert(topic.name.clone());
        yield_budget.step().await;
    }
    names.into_iter().collect()
}

fn unknown_topic(name: Str) -> DescribeTopicPartitionsResponseTopic {
    let code = match broker_metadata::topic_name::check(&name) {
        Ok(()) => ErrorCode::UnknownTopicOrPartition,
        Err(_) => ErrorCode::InvalidTopicException,
    };
    topic_error(name, code)
}

fn topic_error(name: Str, code: ErrorCode) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        error_code: code.code(),
        name: Some(name),
        topic_id: Uuid::ZERO,
        ..Default::default()
    }
}

fn describe(
    brokers: &Brokers,
    image: &MetadataImage,
    topic: &Arc<Topic>,
    first_partition: i32,
    limit: usize,
) -> DescribeTopicPartitionsResponseTopic {
    let partitions = image.source_of(topic).partitions.iter().skip(first_partition as usize).take(limit);
    DescribeTopicPartitionsResponseTopic {
        error_code: 0,
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: topic.internal,
        partitions: partitions.map(|state| describe_partition(brokers, image, state)).collect(),
        ..Default::default()
    }
}

fn describe_partition(
    brokers: &Brokers,
    image: &MetadataImage,
    partition: &Partition,
) -> DescribeTopicPartitionsResponsePartition {
    let (replica_nodes, isr_nodes) = brokers.replicas_and_isr(image, partition);
    DescribeTopicPartitionsResponsePartition {
        error_code: 0,
        partition_index: partition.index,
        leader_id: brokers.leader_id(image, partition),
        leader_epoch: partition.advertised_epoch().0,
        replica_nodes,
        isr_nodes,
        eligible_leader_replicas: Some(brokers.offline_replicas(image, partition, true)),
        last_known_elr: Some(Vec::new()),
        offline_replicas: brokers.offline_replicas(image, partition, false),
    }
}
