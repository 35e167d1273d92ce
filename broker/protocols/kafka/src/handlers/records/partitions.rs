//! Helpers for APIs that query many partitions. Each query is routed to the owning shard, and the results are
//! returned in request order.
//!
//! A query of a view runs on its source, without the filter. It must therefore not return records.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_metadata::session::Session;
use broker_metadata::view::PartitionAccess;
use broker_server::join::join_all;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use broker_shard::shard::ResolvedPartition;
use reactor::YieldBudget;
use wire::kafka::Uuid;
use wire::kafka::error_code::ErrorCode;

use crate::handlers::Context;
use crate::handlers::brokers::AsBroker as _;
use crate::limits;

/// Authorizes the operation and runs `work` on the shard that owns the partition, again if that changes meanwhile.
/// Dropping the future cancels `work`.
pub async fn on_partition<T, F, Fut>(
    context: &Rc<Context>,
    session: &Session,
    requested: PartitionAccess<'_>,
    work: F,
) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<Partition>) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let id = context.resolve(session, requested).map_err(|error| error.code)?.id;
    context
        .on_owner_cancelable(id, move |owner| async move {
            let (partition, _) = owner.shard.partition_or_source(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
            work(partition).await
        })
        .await
}

/// Runs the non-blocking `query` on many partitions, with one call per owning shard. Returns the results in
/// the order of `requested`.
///
/// If `reads_end` is true for its argument, a query first waits until acknowledged records are visible, unless
/// commits have stalled.
pub async fn query_partitions<A, T>(
    context: &Rc<Context>,
    requested: impl Iterator<Item = Result<(ResolvedPartition, A), ErrorCode>>,
    reads_end: fn(&A) -> bool,
    query: fn(&Partition, A) -> Result<T, ErrorCode>,
) -> Vec<Result<T, ErrorCode>>
where
    A: Copy + Send + 'static,
    T: Send + 'static,
{
    let mut results = Vec::with_capacity(requested.size_hint().0);
    let mut by_owner: BTreeMap<ShardId, Vec<Query<A>>> = BTreeMap::new();
    let (mut stamp, mut yield_budget) =
        (context.shard.move_stamp(), YieldBudget::every(limits::PARTITIONS_PER_YIELD));
    for item in requested {
        let index = results.len();
        results.push(Err(match item {
            Ok((target, argument)) => {
                by_owner.entry(target.shard).or_default().push((index, target.id, argument));
                ErrorCode::NotLeaderOrFollower
            }
            Err(code) => code,
        }));
        yield_budget.step().await;
    }
    while !by_owner.is_empty() {
        let calls = std::mem::take(&mut by_owner).into_iter().map(|(shard, requested)| {
            context.on_shard(shard, move |owner| query_locally(owner, requested, reads_end, query))
        });
        let found = join_all(calls).await;
        let since = std::mem::replace(&mut stamp, context.shard.move_stamp());
        // Partitions on a stopped shard keep their `NOT_LEADER_OR_FOLLOWER` placeholder.
        for (request @ (index, id, _), result) in found.into_iter().flatten().flatten() {
            if matches!(result, Err(ErrorCode::NotLeaderOrFollower))
                && let Some(owner) = context.shard.owner_after_move(id, since).await
            {
                by_owner.entry(owner).or_default().push(request);
            }
            results[index] = result;
            yield_budget.step().await;
        }
    }
    results
}

/// A query's index in its request, its partition and its argument.
type Query<A> = (usize, PartitionId, A);

/// The owner's part of [`query_partitions`].
async fn query_locally<A: Copy, T>(
    owner: Rc<Context>,
    requested: Vec<Query<A>>,
    reads_end: fn(&A) -> bool,
    query: fn(&Partition, A) -> Result<T, ErrorCode>,
) -> Vec<(Query<A>, Result<T, ErrorCode>)> {
    let (mut found, mut postponed) = (Vec::with_capacity(requested.len()), Vec::new());
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for request @ (_, id, argument) in requested {
        let result = owner.shard.query_partition(id, |partition| {
            match partition.invisible_acks().filter(|_| reads_end(&argument)) {
                Some(acks) => Err(acks),
                None => Ok(query(partition, argument)),
            }
        });
        match result.unwrap_or(Ok(Err(ErrorCode::NotLeaderOrFollower))) {
            Ok(result) => found.push((request, result)),
            // Under load, each partition would wait for a sync of its own if it waited here.
            Err(acks) => postponed.push((request, acks)),
        }
        yield_budget.step().await;
    }
    for (request @ (_, id, argument), acks) in postponed {
        let mut result = Err(ErrorCode::NotLeaderOrFollower);
        if let Some((partition, _)) = owner.shard.partition_or_source(id) {
            partition.wait_visible(acks).await;
            result = query(&partition, argument);
        }
        found.push((request, result));
        yield_budget.step().await;
    }
    found
}

/// Detects duplicate partitions in a request.
///
/// Topics are mapped to numeric keys, so that a long name is hashed only once for all of its partitions. The
/// tables are preallocated, because rehashing a large table would stall the shard.
pub struct SeenPartitions<'a> {
    topics: HashMap<(&'a str, Uuid), u32>,
    partitions: HashMap<(u32, i32), usize>,
}

impl<'a> SeenPartitions<'a> {
    /// Creates an empty set with capacity for the given numbers of topics and partitions.
    pub fn new(topics: usize, partitions: usize) -> SeenPartitions<'a> {
        SeenPartitions {
            topics: HashMap::with_capacity(topics),
            partitions: HashMap::with_capacity(partitions),
        }
    }

    /// Returns the numeric key of a topic, assigning one if the topic is new.
    pub fn topic_key(&mut self, name: &'a str, id: Uuid) -> u32 {
        let next = self.topics.len() as u32;
        *self.topics.entry((name, id)).or_insert(next)
    }

    /// Records a partition, given as topic key and partition index, at `position`. Returns its earlier
    /// position if it is a duplicate.
    pub fn insert(&mut self, partition: (u32, i32), position: usize) -> Option<usize> {
        match self.partitions.entry(partition) {
            Entry::Occupied(entry) => Some(*entry.get()),
            Entry::Vacant(entry) => {
                entry.insert(position);
                None
            }
        }
    }
}
