//! Who keeps the metadata: `DescribeQuorum` (KIP-595) and `UnregisterBroker` (KIP-631). That is this node alone: the one voter, which
//! leads in the first epoch for ever, and whose log has as many entries as its image has versions.

use std::rc::Rc;

use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, QuorumPartition, QuorumPartitionResult,
    QuorumTopicResult, ReplicaState,
};
use wire::kafka::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::ids::ShardId;
use crate::limits;

/// Kafka's name of the log of metadata, which has one partition.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// Answers a `DescribeQuorum` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeQuorumRequest,
) -> Result<Response, Refusal> {
    if let [topic] = body.topics.as_slice()
        && topic.topic_name.as_str() == METADATA_TOPIC
        && let [QuorumPartition { partition_index: 0 }] = topic.partitions.as_slice()
    {
        return answer(request, &quorum(context, request));
    }
    // No client asks so: only the first are told that they are not there.
    let (mut topics, mut sentences) = (Vec::new(), Sentences::default());
    for topic in body.topics.iter().take(limits::PARTITIONS_STEP as usize) {
        let unknown = |asked: &QuorumPartition| QuorumPartitionResult {
            partition_index: asked.partition_index,
            error_code: ErrorCode::UnknownTopicOrPartition.code(),
            error_message: sentences.say(|| "This server does not host this topic-partition.".to_owned()),
            ..Default::default()
        };
        let partitions =
            topic.partitions.iter().take(limits::PARTITIONS_STEP as usize).map(unknown).collect();
        topics.push(QuorumTopicResult { topic_name: topic.topic_name.clone(), partitions });
    }
    paced::each(body.topics, drop).await;
    let error_message = Some(Str::default());
    answer_paced(request, DescribeQuorumResponse { error_message, topics, ..Default::default() }).await
}

fn quorum(context: &Context, request: &Incoming) -> DescribeQuorumResponse {
    let (image, listener) = (context.shard.image(), request.session.listener);
    let controller = context.brokers(listener).of_shard(&image, ShardId(0));
    let (end, now_ms) = (image.version() as i64, reactor::wall_clock_ms());
    let voter = ReplicaState {
        replica_id: controller.id,
        log_end_offset: end,
        last_fetch_timestamp: now_ms,
        last_caught_up_timestamp: now_ms,
        ..Default::default()
    };
    let log = QuorumPartitionResult {
        error_message: Some(Str::default()),
        leader_id: controller.id,
        leader_epoch: 1,
        high_watermark: end,
        current_voters: vec![voter],
        ..Default::default()
    };
    let name = Str::from(context.config.listeners[listener.0].name.as_str());
    let listeners = vec![Listener { name, host: controller.host, port: controller.port as u16 }];
    DescribeQuorumResponse {
        error_code: 0,
        error_message: Some(Str::default()),
        topics: vec![QuorumTopicResult {
            topic_name: Str::from_static(METADATA_TOPIC),
            partitions: vec![log],
        }],
        nodes: vec![Node { node_id: controller.id, listeners }],
    }
}

/// Answers an `UnregisterBroker` request, which is for brokers that are gone for good.
pub async fn unregister(
    context: &Rc<Context>,
    request: &Incoming,
    body: UnregisterBrokerRequest,
) -> Result<Response, Refusal> {
    let id = body.broker_id;
    let (code, text) = if context.shard.image().place_of_broker(id).is_some() {
        (
            ErrorCode::InvalidRequest,
            format!("Broker ID {id} is of the only node, which cannot be unregistered"),
        )
    } else {
        (ErrorCode::BrokerIdNotRegistered, format!("Broker ID {id} is not currently registered"))
    };
    let error_message = Some(Str::from(text));
    answer(
        request,
        &UnregisterBrokerResponse { error_code: code.code(), error_message, ..Default::default() },
    )
}
