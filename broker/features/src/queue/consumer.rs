//! Acknowledges and releases a consumer's records, from the shard of its connection.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_server::context::Context;
use broker_server::peer::Caller;
use broker_server::route::{self, Reach, RoutingError};
use broker_server::rpc::HasLeader as _;
use broker_shard::PartitionId;
use futures_util::future::join_all;
use reactor::{Instant, YieldBudget};
use wire::kafka::{ErrorCode, Str};

use super::owner::Owner;
use super::{Acknowledgement, Commit, Departure, Outcome, Queue};
use crate::Features;
use crate::limits::PARTITIONS_PER_YIELD;

/// A member of a group that consumes from queues.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Consumer {
    /// The name of the group.
    pub group: Str,
    /// A name that is unique in the group.
    pub name: Str,
}

/// Authorizes the client to consume from a partition, and returns the shard that leads it.
pub fn locate(
    context: &Context,
    caller: &Caller<'_>,
    reach: Reach,
    id: PartitionId,
) -> Result<ShardId, RoutingError> {
    let requested =
        PartitionAccess { topic: TopicRef::Id(id.topic), index: id.index, operation: Operation::Read };
    route::resolve(context, caller.session, requested, reach).map(|target| target.shard)
}

/// Authorizes and applies acknowledgements, and waits until they are committed. Returns one result per
/// partition, in order. The caller must have authorized access to the group.
///
/// A partition fails with:
/// - `INVALID_RECORD_STATE` if the consumer does not hold one of the records, or may not renew locks. None of
///   its acknowledgements is applied.
/// - `UNKNOWN_TOPIC_OR_PARTITION` if the group has no queue there.
/// - `REQUEST_TIMED_OUT` or `NOT_LEADER_OR_FOLLOWER` if the acknowledgements may or may not survive.
pub async fn acknowledge(
    features: &Rc<Features>,
    caller: &Caller<'_>,
    reach: Reach,
    consumer: &Arc<Consumer>,
    partitions: Vec<(PartitionId, Vec<Acknowledgement>)>,
    timeout: Duration,
) -> Vec<(PartitionId, Result<(), ErrorCode>)> {
    let deadline = reactor::now() + timeout;
    let (mut results, mut by_shard) = (Vec::with_capacity(partitions.len()), BTreeMap::<_, Vec<_>>::new());
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for (index, (id, acknowledgements)) in partitions.into_iter().enumerate() {
        let result = match locate(&features.context, caller, reach, id) {
            Ok(_) if acknowledgements.is_empty() => Ok(()),
            Ok(shard) => {
                by_shard.entry(shard).or_default().push((index, id, acknowledgements));
                // This remains the result if the shard has stopped.
                Err(ErrorCode::NotLeaderOrFollower)
            }
            Err(error) => Err(error.code),
        };
        results.push((id, result));
        yield_budget.step().await;
    }
    let calls = by_shard.into_iter().map(|(shard, partitions)| {
        let consumer = Arc::clone(consumer);
        features.on_shard(shard, move |leader| acknowledge_locally(leader, consumer, partitions, deadline))
    });
    for (index, result) in join_all(calls).await.into_iter().flatten().flatten() {
        results[index].1 = result;
    }
    results
}

/// Releases the records that a consumer holds in those of `partitions` that this node leads.
pub async fn release(
    features: &Rc<Features>,
    consumer: &Arc<Consumer>,
    partitions: &[PartitionId],
    departure: Departure,
) {
    let context = &features.context;
    let (image, mut by_shard) = (context.shard.image(), BTreeMap::<_, Vec<_>>::new());
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for id in partitions {
        let partition = image.topic_by_id(&id.topic).and_then(|topic| topic.partition(id.index));
        let leader = partition.and_then(|partition| context.shard.leader_address(&image, partition));
        if let Some(leader) = leader.filter(|leader| leader.node == context.address().node) {
            by_shard.entry(leader.shard).or_default().push(*id);
        }
        yield_budget.step().await;
    }
    let calls = by_shard.into_iter().map(|(shard, partitions)| {
        let consumer = Arc::clone(consumer);
        features.on_shard(shard, move |leader| async move {
            for id in partitions {
                if let Some(queue) = loaded_queue(&leader, id, &consumer.group) {
                    queue.remove_consumer(&consumer.name, departure);
                }
                reactor::yield_if_needed().await;
            }
        })
    });
    join_all(calls).await;
}

/// Returns a queue if it is in memory. No other queue has locks.
pub(super) fn loaded_queue(features: &Features, id: PartitionId, group: &str) -> Option<Rc<Queue>> {
    features.queues.owners.borrow().get(&id)?.queue(group)
}

async fn acknowledge_locally(
    features: Rc<Features>,
    consumer: Arc<Consumer>,
    partitions: Vec<(usize, PartitionId, Vec<Acknowledgement>)>,
    deadline: Instant,
) -> Vec<(usize, Result<(), ErrorCode>)> {
    let mut commits = Vec::with_capacity(partitions.len());
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for (index, id, acknowledgements) in partitions {
        // An acknowledgement during a handover could be neither confirmed nor rejected.
        features.context.shard.partition_after_move(id).await;
        commits.push((index, apply(&features, &consumer, id, &acknowledgements)));
        yield_budget.step().await;
    }
    let mut results = Vec::with_capacity(commits.len());
    for (index, commit) in commits {
        let committed = reactor::timeout(deadline.since(reactor::now()), async { commit?.wait().await });
        results.push((index, committed.await.unwrap_or(Err(ErrorCode::RequestTimedOut))));
        yield_budget.step().await;
    }
    results
}

fn apply(
    features: &Rc<Features>,
    consumer: &Consumer,
    id: PartitionId,
    acknowledgements: &[Acknowledgement],
) -> Result<Commit, ErrorCode> {
    let context = &features.context;
    // A move to another shard has released the locks.
    let here = context.address();
    let has_moved =
        || id.leader(context).is_some_and(|it| it.address.node == here.node && it.address != here);
    let owner = Owner::start(features, id)
        .map_err(|code| if has_moved() { ErrorCode::InvalidRecordState } else { code })?;
    // If the queues are still loading, the locks were lost with their previous owner.
    let missing =
        if owner.is_loaded() { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::InvalidRecordState };
    let queue = owner.queue(&consumer.group).ok_or(missing)?;
    queue.refresh_config(context);
    if !queue.config().allows_renewal && acknowledgements.iter().any(|ack| ack.outcome == Outcome::Renew) {
        return Err(ErrorCode::InvalidRecordState);
    }
    queue.acknowledge(&consumer.name, acknowledgements)
}
