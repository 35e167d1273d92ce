//! The operations `shards/*`, which show a topic's shards and order moves between them.
//!
//! Any node accepts a request, and passes it to the nodes that hold the replicas.

mod layout;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::command::CommandError;
use broker_controller::commands::move_replicas::SlotError;
use broker_metadata::access::audit;
use broker_metadata::image::Topic;
use broker_metadata::view::{Access, Operation, TopicRef, View};
use broker_operations::shards::{
    Arrange, Arranged, Describe, Layout, ListMoves, Move, MoveReplica, Moves, ShardReplicas, TopicShards,
};
use broker_shard::PartitionId;
use reactor::YieldBudget;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::join::join_all;
use crate::limits::{ARRANGE_MOVES_MAX, ORDERED_MOVE_TIMEOUT, PARTITIONS_PER_YIELD};
use crate::moves::{DRIVER_SHARD, MoveError, MoveRecord, move_partitions};
use crate::operations::{self, Caller, Reply, gather_nodes, invalid};

/// The reason of the moves that an operator has ordered.
const REASON: &str = "operator";

broker_operations::operations! {
    "shards/node-moves": ListOnNode => Vec<Move>;
}

/// Lists the recent moves of one node.
#[derive(Serialize, Deserialize)]
struct ListOnNode {}

/// Registers the operations on a shard.
pub fn register(context: &Context) {
    context.operations.serve(None, describe);
    context.operations.serve(Some(Access::Alter), move_replica);
    context.operations.serve(Some(Access::Alter), arrange);
    context.operations.serve(Some(Access::Describe), list_moves);
    context.operations.serve_peers(move_on_node);
    context.operations.serve_peers(arrange_on_node);
    context.operations.serve_peers(list_on_node);
}

async fn describe(caller: Caller, request: Describe) -> Reply<TopicShards> {
    let (topic, image) = (find_topic(&caller, &request.topic)?, caller.context.shard.image());
    let (mut shards, mut budget) = (BTreeMap::<_, Vec<i32>>::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
    for partition in &topic.partitions {
        for replica in partition.replicas.iter() {
            shards.entry((replica.node, image.shard_of(replica))).or_default().push(partition.index);
        }
        budget.step().await;
    }
    let shards = shards.into_iter().map(|((node, shard), partitions)| ShardReplicas {
        node: node.0,
        shard: shard.0,
        node_shards: image.node(node).map_or(1, |node| node.shards),
        disk: shard.0 % image.disks_of(node).count,
        partitions,
    });
    Ok(TopicShards { topic: request.topic, pinned: topic.config.is_pinned, shards: shards.collect() })
}

async fn move_replica(caller: Caller, request: MoveReplica) -> Reply<Move> {
    let node = replica_node(&*find_topic(&caller, &request.topic)?, &request)?;
    let moved = call_node(&caller.context, node, &MoveReplica { node: Some(node.0), ..request }).await?;
    let Move { topic, partition, target, .. } = &moved;
    audit::log_change(
        &caller.session,
        &format!("moved {topic}-{partition} to shard {target} on node {node}"),
    );
    Ok(moved)
}

async fn move_on_node(caller: Caller, request: MoveReplica) -> Reply<Move> {
    let topic = find_topic(&caller, &request.topic)?;
    let node = replica_node(&topic, &request)?;
    if node != caller.context.address().node {
        return Err(invalid(format!("The replica is on node {node}.")));
    }
    let moves = vec![(PartitionId { topic: topic.id, index: request.partition }, ShardId(request.shard))];
    let result = move_partitions(&caller.context, moves, REASON).await.pop();
    let moved = result
        .unwrap_or(Err(MoveError::Stopping))
        .map_err(|error| CommandError::new(error_code(&error), format!("On node {node}, {error}.")))?;
    Ok(Move {
        timestamp: reactor::wall_clock_ms(),
        topic: request.topic,
        partition: request.partition,
        node: node.0,
        source: moved.source.0,
        target: moved.target.0,
        reason: REASON.to_owned(),
        pause_ms: Some(milliseconds(moved.pause)),
        error: None,
    })
}

async fn arrange(caller: Caller, request: Arrange) -> Reply<Arranged> {
    let (context, topic) = (&caller.context, find_topic(&caller, &request.topic)?);
    let mut nodes = BTreeSet::new();
    let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for partition in &topic.partitions {
        nodes.extend(partition.replicas.iter().map(|replica| replica.node));
        budget.step().await;
    }
    if let Some(node) = request.node {
        nodes.retain(|other| other.0 == node);
        if nodes.is_empty() {
            return Err(invalid(format!("Node {node} has no replica of topic {}.", request.topic)));
        }
    }
    if topic.internal || topic.config.is_in_memory() {
        let cause = if topic.internal { SlotError::InternalTopic } else { SlotError::MemoryTopic };
        return Err(invalid(format!("Topic {} stays spread: {cause}.", request.topic)));
    }
    let mut total = Arranged::default();
    for reply in join_all(nodes.into_iter().map(|node| call_node(context, node, &request))).await {
        let of_node =
            reply.unwrap_or_else(|error| Arranged { failures: vec![error.message], ..Arranged::default() });
        total.moved += of_node.moved;
        total.remaining += of_node.remaining;
        total.failures.extend(of_node.failures);
    }
    if total.moved > 0 {
        let verb = if request.layout == Layout::Packed { "pack" } else { "spread" };
        let change = format!("moved {} replicas to {verb} topic {}", total.moved, request.topic);
        audit::log_change(&caller.session, &change);
    }
    Ok(total)
}

async fn arrange_on_node(caller: Caller, request: Arrange) -> Reply<Arranged> {
    let (topic, image) = (find_topic(&caller, &request.topic)?, caller.context.shard.image());
    let node = image.local_node();
    let mut held = vec![Vec::new(); image.shards() as usize];
    let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for partition in &topic.partitions {
        if let Some(replica) = partition.replica_on(node) {
            held[image.shard_of(replica).index()]
                .push(PartitionId { topic: topic.id, index: partition.index });
        }
        budget.step().await;
    }
    let mut moves =
        layout::plan(request.layout, &held, image.shard_loads(), image.disks_of(node).count as usize);
    let remaining = moves.len().saturating_sub(ARRANGE_MOVES_MAX);
    moves.truncate(ARRANGE_MOVES_MAX);
    let results = move_partitions(&caller.context, moves.clone(), REASON).await;
    let moved = results.iter().filter(|result| result.is_ok()).count();
    let failure = moves.iter().zip(&results).find_map(|((id, _), result)| {
        let (error, failed, all) = (result.as_ref().err()?, moves.len() - moved, moves.len());
        Some(format!(
            "On node {node}, {failed} of {all} replicas did not move. Partition {}: {error}.",
            id.index
        ))
    });
    Ok(Arranged { moved, remaining, failures: failure.into_iter().collect() })
}

async fn list_moves(caller: Caller, request: ListMoves) -> Reply<Moves> {
    if let Some(name) = &request.topic {
        find_topic(&caller, name)?;
    }
    let image = caller.context.shard.image();
    let mut missing_nodes: Vec<i32> =
        image.nodes().filter(|node| node.is_fenced).map(|node| node.id.0).collect();
    let mut moves = Vec::new();
    for (from, reply) in gather_nodes(&caller.context, &ListOnNode {}).await {
        match reply {
            Ok(of_node) => moves.extend(of_node),
            Err(_) => missing_nodes.push(from.node.0),
        }
    }
    let view = image.view_for(&caller.session).unaudited();
    moves.retain(|entry: &Move| {
        request.topic.as_ref().is_none_or(|name| *name == entry.topic)
            && view.authorize_topic(&entry.topic, Operation::Describe).is_ok()
    });
    moves.sort_by_key(|entry| entry.timestamp);
    Ok(Moves { moves, missing_nodes })
}

async fn list_on_node(Caller { context, .. }: Caller, _: ListOnNode) -> Reply<Vec<Move>> {
    let recent =
        context.on_shard_uncounted(DRIVER_SHARD, |driver| async move { driver.moves.recent() }).await;
    let recent =
        recent.map_err(|_| CommandError::new(ErrorCode::BrokerNotAvailable, "The node is shutting down."))?;
    let describe = |record: MoveRecord| Move {
        timestamp: record.at_ms,
        topic: record.topic,
        partition: record.partition,
        node: context.address().node.0,
        source: record.source.0,
        target: record.target.0,
        reason: record.reason.to_owned(),
        pause_ms: record.outcome.as_ref().ok().copied().map(milliseconds),
        error: record.outcome.err().map(|error| error.to_string()),
    };
    Ok(recent.into_iter().map(describe).collect())
}

/// Looks up a topic that the caller may describe, and that has partitions of its own.
fn find_topic(caller: &Caller, name: &str) -> Reply<Arc<Topic>> {
    let find = |view: View<'_>| view.find(TopicRef::Name(name), Operation::Describe).cloned();
    let topic = caller.context.shard.with_view(&caller.session, find).map_err(|error| match error.code {
        ErrorCode::UnknownTopicOrPartition => {
            CommandError::new(error.code, format!("Topic {name} does not exist."))
        }
        _ => error.into(),
    })?;
    match &topic.config.view_source {
        Some(source) => Err(invalid(format!("{name} is a view, which uses the shards of topic {source}."))),
        None => Ok(topic),
    }
}

/// Returns the node of the replica that a request names.
fn replica_node(topic: &Topic, request: &MoveReplica) -> Reply<NodeId> {
    let MoveReplica { topic: name, partition: index, .. } = request;
    let partition = topic.partition(*index).ok_or_else(|| {
        let message =
            format!("Topic {name} has partitions 0 to {}, but not {index}.", topic.partitions.len() - 1);
        CommandError::new(ErrorCode::UnknownTopicOrPartition, message)
    })?;
    let replica = match request.node {
        Some(node) => partition.replica_on(NodeId(node)).ok_or_else(|| {
            invalid(format!("Node {node} has no replica of partition {index} of topic {name}."))
        }),
        None => partition.leader_replica().ok_or_else(|| {
            CommandError::new(
                ErrorCode::LeaderNotAvailable,
                "The partition has no leader. Name a node instead.",
            )
        }),
    };
    Ok(replica?.node)
}

async fn call_node<O: broker_operations::Operation>(
    context: &Rc<Context>,
    node: NodeId,
    request: &O,
) -> Reply<O::Response> {
    if !context.shard.with_image(|image| image.is_live(node)) {
        return Err(CommandError::new(ErrorCode::BrokerNotAvailable, format!("Node {node} is down.")));
    }
    let call = operations::call(context, ShardAddress::new(node, DRIVER_SHARD), request);
    reactor::timeout(ORDERED_MOVE_TIMEOUT, call).await.unwrap_or_else(|_| {
        let message = format!("Node {node} did not finish in time. Its replicas may still move.");
        Err(CommandError::new(ErrorCode::RequestTimedOut, message))
    })
}

/// Returns `INVALID_REQUEST` for a move that can never succeed, and `OPERATION_NOT_ATTEMPTED` if a retry may.
fn error_code(error: &MoveError) -> ErrorCode {
    match error {
        MoveError::Slot(
            SlotError::InternalTopic
            | SlotError::MemoryTopic
            | SlotError::DirectListeners
            | SlotError::NoSuchShard { .. }
            | SlotError::SameShard(_)
            | SlotError::OtherDisk { .. },
        ) => ErrorCode::InvalidRequest,
        _ => ErrorCode::OperationNotAttempted,
    }
}

fn milliseconds(pause: Duration) -> f64 {
    pause.as_micros() as f64 / 1e3
}
