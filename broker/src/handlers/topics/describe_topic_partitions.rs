//! `DescribeTopicPartitions`: topics in pages of partitions, ordered by name (KIP-966).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use reactor::Pace;
use wire::kafka::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::{Str, Uuid};

use crate::handlers::brokers::Brokers;
use crate::handlers::response::{Response, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition::Partition;
use crate::metadata::view::{Denied, Operation, Resource, TopicRef, View};

/// Partitions in one page at most, as Kafka's `max.request.partition.size.limit`.
const PAGE_MAX: i32 = 2000;

/// Answers from the shard's image.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeTopicPartitionsRequest,
) -> Result<Response, Refusal> {
    if body.cursor.as_ref().is_some_and(|cursor| cursor.partition_index < 0) {
        let refused = body.topics.into_iter().map(|topic| failed(topic.name, ErrorCode::InvalidRequest));
        let topics = paced::collect(refused).await;
        return answer_paced(request, DescribeTopicPartitionsResponse { topics, ..Default::default() }).await;
    }
    let _long = request.long_turn(context, body.topics.len().max(PAGE_MAX as usize)).await?;
    let image = context.shard.image();
    let view = image.seen_by(&request.session);
    let names = names(view, &body).await;
    let mut left = body.response_partition_limit.clamp(1, PAGE_MAX) as usize;
    let mut topics = Vec::new();
    let mut next_cursor = None;
    for name in names {
        reactor::give_way().await;
        let from = match &body.cursor {
            Some(cursor) if cursor.topic_name == name => cursor.partition_index,
            _ => 0,
        };
        if left == 0 {
            next_cursor = Some(Cursor { topic_name: name, partition_index: from });
            break;
        }
        let topic = match view.find(TopicRef::Name(&name), Operation::Describe) {
            Ok(topic) => topic,
            Err(denied) => {
                topics.push(if denied == Denied::TOPIC { failed(name, denied.code) } else { unknown(name) });
                continue;
            }
        };
        let mut described = describe(context.brokers(request.session.listener), &image, topic, from, left);
        described.topic_authorized_operations = view.operations(Resource::Topic, &name);
        left -= described.partitions.len();
        let reached = from + described.partitions.len() as i32;
        topics.push(described);
        if (reached as usize) < topic.partitions.len() {
            next_cursor = Some(Cursor { topic_name: name, partition_index: reached });
            break;
        }
    }
    answer_long(
        context,
        request,
        DescribeTopicPartitionsResponse { topics, next_cursor, ..Default::default() },
    )
    .await
}

/// What is asked for, in order, from the cursor on.
async fn names(view: View<'_>, body: &DescribeTopicPartitionsRequest) -> Vec<Str> {
    let from = body.cursor.as_ref().map_or("", |cursor| cursor.topic_name.as_str());
    let mut names = BTreeSet::new();
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for topic in view.all_from(from).take_while(|_| body.topics.is_empty()) {
        names.extend(topic.map(|topic| topic.name.clone()));
        // No page holds more topics than partitions.
        if names.len() > PAGE_MAX as usize {
            break;
        }
        pace.step().await;
    }
    for topic in body.topics.iter().filter(|topic| topic.name.as_str() >= from) {
        names.insert(topic.name.clone());
        pace.step().await;
    }
    names.into_iter().collect()
}

fn unknown(name: Str) -> DescribeTopicPartitionsResponseTopic {
    let code = match crate::metadata::topic_name::check(&name) {
        Ok(()) => ErrorCode::UnknownTopicOrPartition,
        Err(_) => ErrorCode::InvalidTopicException,
    };
    failed(name, code)
}

fn failed(name: Str, code: ErrorCode) -> DescribeTopicPartitionsResponseTopic {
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
    from: i32,
    limit: usize,
) -> DescribeTopicPartitionsResponseTopic {
    let partitions = topic.partitions.iter().skip(from as usize).take(limit);
    DescribeTopicPartitionsResponseTopic {
        error_code: 0,
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: topic.internal,
        partitions: partitions.map(|each| partition(brokers, image, each)).collect(),
        ..Default::default()
    }
}

fn partition(
    brokers: &Brokers,
    image: &MetadataImage,
    partition: &Partition,
) -> DescribeTopicPartitionsResponsePartition {
    let (replica_nodes, isr_nodes) = brokers.replicas(image, partition);
    DescribeTopicPartitionsResponsePartition {
        error_code: 0,
        partition_index: partition.index,
        leader_id: brokers.leader(image, partition),
        leader_epoch: partition.told_epoch().0,
        replica_nodes,
        isr_nodes,
        eligible_leader_replicas: Some(brokers.offline(image, partition, true)),
        last_known_elr: Some(Vec::new()),
        offline_replicas: brokers.offline(image, partition, false),
    }
}
