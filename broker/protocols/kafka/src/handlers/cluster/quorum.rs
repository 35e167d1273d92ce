//! `DescribeQuorum` (KIP-595) and `UnregisterBroker` (KIP-631).
//!
//! Metadata image versions are reported as log offsets. A standalone node reports itself as the only voter
//! and the permanent leader of epoch 1.

use std::rc::Rc;

use broker_config::ids::NodeId;
use broker_controller::cluster::messages::{NodeStatus, QuorumStatus};
use broker_controller::command::{self, Mode};
use broker_controller::commands::decommission_node::{DecommissionAction, DecommissionNode};
use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, QuorumPartition, QuorumPartitionResult,
    QuorumTopicResult, ReplicaState,
};
use wire::kafka::unregister_broker::{self, UnregisterBrokerRequest, UnregisterBrokerResponse};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The name of Kafka's metadata log topic, which has a single partition.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// Handles a `DescribeQuorum` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeQuorumRequest,
) -> Result<Response, RequestError> {
    if let [topic] = body.topics.as_slice()
        && topic.topic_name.as_str() == METADATA_TOPIC
        && let [QuorumPartition { partition_index: 0 }] = topic.partitions.as_slice()
    {
        let status = match &context.replica_manager {
            Some(replica_manager) => {
                replica_manager.cluster().status().await.ok_or(RequestError::Stopping)?
            }
            None => standalone_status(context),
        };
        return respond(request, &quorum_response(context, request, &status));
    }
    // Real clients only request the metadata partition, so report errors for just the first few entries.
    let (mut topics, mut messages) = (Vec::new(), ErrorMessages::default());
    for topic in body.topics.iter().take(limits::PARTITIONS_PER_YIELD as usize) {
        let unknown = |requested: &QuorumPartition| QuorumPartitionResult {
            partition_index: requested.partition_index,
            error_code: ErrorCode::UnknownTopicOrPartition.code(),
            error_message: messages.add(|| "This server does not host this topic-partition.".to_owned()),
            ..Default::default()
        };
        let partitions =
            topic.partitions.iter().take(limits::PARTITIONS_PER_YIELD as usize).map(unknown).collect();
        topics.push(QuorumTopicResult { topic_name: topic.topic_name.clone(), partitions });
    }
    yielding::for_each(body.topics, drop).await;
    let error_message = Some(Str::default());
    respond_yielding(request, DescribeQuorumResponse { error_message, topics, ..Default::default() }).await
}

fn standalone_status(context: &Context) -> QuorumStatus {
    let (node, version) = (context.shard.image().local_node(), context.shard.image().version());
    let nodes = vec![NodeStatus {
        id: node,
        is_voter: true,
        applied_version: version,
        supported_version: None,
        recently_heard: true,
        left_incarnation: None,
        is_down: false,
    }];
    QuorumStatus {
        controller: Some(node),
        is_stable: true,
        clock_skew_ms: 0,
        is_stalled: false,
        term: 1,
        version,
        nodes,
    }
}

fn quorum_response(
    context: &Context,
    request: &IncomingRequest,
    status: &QuorumStatus,
) -> DescribeQuorumResponse {
    let (image, listener) = (context.shard.image(), request.session.listener);
    let (id, now_ms) = (|node| image.first_broker(node), reactor::wall_clock_ms());
    let registration = |node: &NodeId| image.node(*node).and_then(|node| node.registration.as_ref());
    let state = |NodeStatus {
                     id: node, applied_version: version, supported_version: max_version, ..
                 }: &NodeStatus| ReplicaState {
        replica_directory_id: super::voters::directory_id(&image, *node),
        max_cluster_version: max_version.map_or(0, i16::from),
        is_voter_only: image.node(*node).is_some_and(|node| node.roles.is_voter_only),
        is_direct: context.replica_manager.is_some() && image.broker_ids(*node).is_per_shard(),
        is_leaving: registration(node).is_some_and(|registration| registration.is_decommissioning),
        is_disk_lost: registration(node).is_some_and(|registration| registration.disk.is_none()),
        address: registration(node)
            .map(|registration| Str::from(registration.address.as_str()))
            .unwrap_or_default(),
        replica_id: id(*node),
        log_end_offset: *version as i64,
        last_fetch_timestamp: if image.is_live(*node) { now_ms } else { -1 },
        last_caught_up_timestamp: if image.is_live(*node) && *version >= status.version {
            now_ms
        } else {
            -1
        },
    };
    let replica_states =
        |is_voter: bool| status.nodes.iter().filter(|node| node.is_voter == is_voter).map(state).collect();
    let log = QuorumPartitionResult {
        error_message: Some(Str::default()),
        leader_id: status.controller.map_or(-1, id),
        leader_epoch: i32::try_from(status.term).unwrap_or(i32::MAX),
        high_watermark: status.version as i64,
        current_voters: replica_states(true),
        observers: replica_states(false),
        cluster_version: if context.replica_manager.is_some() { image.cluster_version().into() } else { 0 },
        ..Default::default()
    };
    let name = Str::from(context.config.listeners[listener.0].name.as_str());
    let voters = request
        .brokers()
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

/// Handles an `UnregisterBroker` request, which permanently removes a broker.
pub async fn unregister(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: UnregisterBrokerRequest,
) -> Result<Response, RequestError> {
    let (id, reject) = (body.broker_id, |code, text: String| Err(command::CommandError::new(code, text)));
    let action = match body.decommission_mode {
        unregister_broker::REMOVE => Some(DecommissionAction::Remove),
        unregister_broker::KEEP => Some(DecommissionAction::Cancel),
        unregister_broker::REPLACE => Some(DecommissionAction::ReplaceDisk),
        unregister_broker::REPLACE_AND_LOSE => Some(DecommissionAction::ForceReplaceDisk),
        _ => None,
    };
    let outcome = match action {
        None => reject(ErrorCode::InvalidRequest, "Unknown decommission action".to_owned()),
        Some(action) if context.replica_manager.is_some() => {
            // The ID may be that of the node or of one of its shards.
            let node = context.shard.image().locate_broker(id).map_or(NodeId(id), |(node, _)| node);
            let outcomes =
                request.control(context).propose(vec![DecommissionNode(node, action)], Mode::Apply).await;
            outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(RequestError::Stopping)?
        }
        Some(_) if context.shard.image().locate_broker(id).is_some() => reject(
            ErrorCode::InvalidRequest,
            format!("Broker ID {id} belongs to a standalone node, which cannot be unregistered"),
        ),
        Some(_) => {
            reject(ErrorCode::BrokerIdNotRegistered, format!("Broker ID {id} is not currently registered"))
        }
    };
    let (error_code, error_message) =
        outcome.map_or_else(|error| (error.code.code(), Some(Str::from(error.message))), |()| (0, None));
    respond(request, &UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}
