//! Who keeps the metadata: `DescribeQuorum` (KIP-595) and `UnregisterBroker` (KIP-631). Versions of the image stand for offsets. A node
//! that is alone is the one voter, which leads in the first epoch for ever.

use std::rc::Rc;

use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, QuorumPartition, QuorumPartitionResult,
    QuorumTopicResult, ReplicaState,
};
use wire::kafka::unregister_broker::{self, UnregisterBrokerRequest, UnregisterBrokerResponse};
use wire::kafka::{ErrorCode, Str};

use crate::cluster::messages::{NodeStatus, Status};
use crate::control::command::{self, Mode};
use crate::control::commands::retire_node::{RetireNode, Retirement};
use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::ids::NodeId;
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
        let status = match &context.streams {
            Some(streams) => streams.cluster().status().await.ok_or(Refusal::Stopping)?,
            None => alone(context),
        };
        return answer(request, &quorum(context, request, &status));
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

fn alone(context: &Context) -> Status {
    let (node, version) = (context.shard.image().local_node(), context.shard.image().version());
    let nodes = vec![NodeStatus { id: node, votes: true, uses: version, knows: None, is_heard: true }];
    Status {
        controller: Some(node),
        is_steady: true,
        far_ahead_ms: 0,
        is_stuck: false,
        term: 1,
        version,
        nodes,
    }
}

fn quorum(context: &Context, request: &Incoming, status: &Status) -> DescribeQuorumResponse {
    let (image, listener) = (context.shard.image(), request.session.listener);
    let (id, now_ms) = (|node| image.first_broker(node), reactor::wall_clock_ms());
    let seat = |node: &NodeId| image.node(*node).and_then(|node| node.seat.as_ref());
    let state = |NodeStatus { id: node, uses: version, knows, .. }: &NodeStatus| ReplicaState {
        replica_directory_id: super::voters::directory_id(&image, *node),
        knows: knows.map_or(0, i16::from),
        only_votes: image.node(*node).is_some_and(|node| node.traits.only_votes),
        is_direct: context.streams.is_some() && image.broker_ids(*node).are_shards(),
        is_leaving: seat(node).is_some_and(|seat| seat.is_leaving),
        lacks_disk: seat(node).is_some_and(|seat| seat.disk.is_none()),
        address: seat(node).map(|seat| Str::from(seat.address.as_str())).unwrap_or_default(),
        replica_id: id(*node),
        log_end_offset: *version as i64,
        last_fetch_timestamp: if image.is_live(*node) { now_ms } else { -1 },
        last_caught_up_timestamp: if image.is_live(*node) && *version >= status.version {
            now_ms
        } else {
            -1
        },
    };
    let those = |vote: bool| status.nodes.iter().filter(|node| node.votes == vote).map(state).collect();
    let log = QuorumPartitionResult {
        error_message: Some(Str::default()),
        leader_id: status.controller.map_or(-1, id),
        leader_epoch: i32::try_from(status.term).unwrap_or(i32::MAX),
        high_watermark: status.version as i64,
        current_voters: those(true),
        observers: those(false),
        cluster_version: if context.streams.is_some() { image.cluster_version().into() } else { 0 },
        ..Default::default()
    };
    let name = Str::from(context.config.listeners[listener.0].name.as_str());
    let voters = context
        .brokers(listener)
        .all(&image)
        .into_iter()
        .filter(|broker| log.current_voters.iter().any(|voter| voter.replica_id == broker.id));
    let nodes = voters.map(|broker| Node {
        node_id: broker.id,
        listeners: vec![Listener { name: name.clone(), host: broker.host, port: broker.port as u16 }],
    });
    let nodes = nodes.collect();
    DescribeQuorumResponse {
        error_code: 0,
        error_message: Some(Str::default()),
        topics: vec![QuorumTopicResult {
            topic_name: Str::from_static(METADATA_TOPIC),
            partitions: vec![log],
        }],
        nodes,
    }
}

/// Answers an `UnregisterBroker` request, which is for brokers that are gone for good.
pub async fn unregister(
    context: &Rc<Context>,
    request: &Incoming,
    body: UnregisterBrokerRequest,
) -> Result<Response, Refusal> {
    let (id, refused) = (body.broker_id, |code, text: String| Err(command::Refusal::new(code, text)));
    let retirement = match body.retirement {
        unregister_broker::REMOVE => Some(Retirement::Remove),
        unregister_broker::KEEP => Some(Retirement::Keep),
        unregister_broker::REPLACE => Some(Retirement::Replace),
        unregister_broker::REPLACE_AND_LOSE => Some(Retirement::ReplaceAndLose),
        _ => None,
    };
    let outcome = match retirement {
        None => refused(ErrorCode::InvalidRequest, "It is not known what is wanted of the broker".to_owned()),
        Some(retirement) if context.streams.is_some() => {
            // By its own number, or by that of one of its shards.
            let node = context.shard.image().place_of_broker(id).map_or(NodeId(id), |(node, _)| node);
            let outcomes =
                request.control(context).propose(vec![RetireNode(node, retirement)], Mode::Apply).await;
            outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(Refusal::Stopping)?
        }
        Some(_) if context.shard.image().place_of_broker(id).is_some() => refused(
            ErrorCode::InvalidRequest,
            format!("Broker ID {id} is of the only node, which cannot be unregistered"),
        ),
        Some(_) => {
            refused(ErrorCode::BrokerIdNotRegistered, format!("Broker ID {id} is not currently registered"))
        }
    };
    let (error_code, error_message) = outcome
        .map_or_else(|refusal| (refusal.code.code(), Some(Str::from(refusal.message))), |()| (0, None));
    answer(request, &UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}
