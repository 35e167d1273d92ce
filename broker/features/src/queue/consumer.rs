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

/// The outcome of one partition's acknowledgements on a shard.
enum Handling {
    Decided(Result<(), ErrorCode>),
    /// The shard does not lead the partition, and has applied none of them.
    Returned(PartitionId, Vec<Acknowledgement>),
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
    let (home, deadline) = (&features.context.shard, reactor::now() + timeout);
    let mut stamp = home.move_stamp();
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
    while !by_shard.is_empty() {
        let calls = std::mem::take(&mut by_shard).into_iter().map(|(shard, partitions)| {
            let consumer = Arc::clone(consumer);
            features
                .on_shard(shard, move |leader| acknowledge_locally(leader, consumer, partitions, deadline))
        });
        let handled = join_all(calls).await;
        let since = std::mem::replace(&mut stamp, home.move_stamp());
        for (index, handling) in handled.into_iter().flatten().flatten() {
            match handling {
                Handling::Decided(result) => results[index].1 = result,
                Handling::Returned(id, acknowledgements) => {
                    if let Some(shard) = Box::pin(home.owner_after_move(id, since)).await {
                        by_shard.entry(shard).or_default().push((index, id, acknowledgements));
                    }
                }
            }
        }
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
    let stamp = context.shard.move_stamp();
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
            let mut missing = Vec::new();
            for id in partitions {
                match loaded_queue(&leader, id, &consumer.group) {
                    Some(queue) => queue.remove_consumer(&consumer.name, departure),
                    None => missing.push(id),
                }
                reactor::yield_if_needed().await;
            }
            missing
        })
    });
    for id in join_all(calls).await.into_iter().flatten().flatten() {
        if context.shard.has_moved(id, stamp) {
            let remove = move |queue: &Queue, name: &str| queue.remove_consumer(name, departure);
            Box::pin(change_locks(context, consumer, id, remove)).await;
        }
    }
}

/// Calls `change` with a consumer's queue and name, on whichever shard of this node has that queue.
pub(super) async fn change_locks(
    context: &Rc<Context>,
    consumer: &Arc<Consumer>,
    id: PartitionId,
    change: impl FnOnce(&Queue, &str) + Clone + Send + 'static,
) {
    let consumer = Arc::clone(consumer);
    let work = move |owner: Rc<Context>| async move {
        let queue = Features::of(&owner).and_then(|features| loaded_queue(&features, id, &consumer.group));
        queue.map(|queue| change(&queue, &consumer.name)).ok_or(ErrorCode::NotLeaderOrFollower)
    };
    // Without the queue, there are no locks.
    let _ = context.on_owner(id, work).await;
}

/// Returns a queue if it is in memory. No other queue has locks.
fn loaded_queue(features: &Features, id: PartitionId, group: &str) -> Option<Rc<Queue>> {
    features.queues.owners.borrow().get(&id)?.queue(group)
}

async fn acknowledge_locally(
    features: Rc<Features>,
    consumer: Arc<Consumer>,
    partitions: Vec<(usize, PartitionId, Vec<Acknowledgement>)>,
    deadline: Instant,
) -> Vec<(usize, Handling)> {
    let (mut commits, mut results) = (Vec::with_capacity(partitions.len()), Vec::new());
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for (index, id, acknowledgements) in partitions {
        match apply(&features, &consumer, id, &acknowledgements) {
            Err(ErrorCode::NotLeaderOrFollower) => {
                results.push((index, Handling::Returned(id, acknowledgements)));
            }
            commit => commits.push((index, commit)),
        }
        yield_budget.step().await;
    }
    for (index, commit) in commits {
        let committed = reactor::timeout(deadline.since(reactor::now()), async { commit?.wait().await });
        results.push((index, Handling::Decided(committed.await.unwrap_or(Err(ErrorCode::RequestTimedOut)))));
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
    let owner = Owner::start(features, id)?;
    // If the queues are still loading, the locks were lost with their previous owner.
    let missing =
        if owner.is_loaded() { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::InvalidRecordState };
    let queue = owner.queue(&consumer.group).ok_or(missing)?;
    queue.refresh_config(&features.context);
    if !queue.config().allows_renewal && acknowledgements.iter().any(|ack| ack.outcome == Outcome::Renew) {
        return Err(ErrorCode::InvalidRecordState);
    }
    queue.acknowledge(&consumer.name, acknowledgements)
}
