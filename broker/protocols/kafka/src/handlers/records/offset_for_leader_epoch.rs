//! `OffsetForLeaderEpoch`: returns the end offset of a leader epoch, so that consumers can detect log
//! truncation (KIP-320).

use std::rc::Rc;

use broker_metadata::session::Session;
use broker_metadata::view::{Access, Operation, PartitionAccess, TopicRef};
use broker_shard::partition::Partition;
use reactor::YieldBudget;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};

use super::partitions::{on_partition, query_partitions};
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits::{LEADERSHIP_CHECKS_PER_REQUEST, PARTITIONS_PER_YIELD};

/// The result for an epoch that is not in the log.
const UNDEFINED_EPOCH_END: (i32, i64) = (-1, -1);

/// Handles an `OffsetForLeaderEpoch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: OffsetForLeaderEpochRequest,
) -> Result<Response, RequestError> {
    // As in Kafka, `ClusterAction`, the permission that followers have, makes topic permissions unnecessary.
    let as_broker = context
        .shard
        .with_view(&request.session, |view| view.unaudited().authorize_cluster(Access::ClusterAction));
    let session = if as_broker.is_ok() { &Session::INTERNAL } else { &request.session };
    let resolve = |topic: &Str, requested: &OffsetForLeaderPartition| {
        let target =
            context.resolve(session, partition_lookup(topic, requested)).map_err(|error| error.code)?;
        Ok((target, (requested.current_leader_epoch, requested.leader_epoch)))
    };
    let requested = body
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |partition| resolve(&topic.topic, partition)));
    let epoch_end = |partition: &Partition, (current, epoch): (i32, i32)| {
        partition.check_epoch(current)?;
        let is_future_epoch = partition.log.is_replicated() && epoch > partition.leadership().epoch.0;
        Ok((!is_future_epoch).then(|| partition.epoch_end(epoch)))
    };
    let mut ends = query_partitions(context, requested, |_| false, epoch_end).await.into_iter();
    let mut topics = Vec::with_capacity(body.topics.len());
    let (mut checks_left, mut yield_budget) =
        (LEADERSHIP_CHECKS_PER_REQUEST, YieldBudget::every(PARTITIONS_PER_YIELD));
    for topic in &body.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (requested, end) in topic.partitions.iter().zip(&mut ends) {
            let end = match end.transpose() {
                Some(end) => end,
                None if checks_left == 0 => Err(ErrorCode::NotLeaderOrFollower),
                None => {
                    checks_left -= 1;
                    let lookup = partition_lookup(&topic.topic, requested);
                    Box::pin(on_partition(context, session, lookup, confirm_unknown_epoch)).await
                }
            };
            let (error, (leader_epoch, end_offset)) =
                (end.err().unwrap_or(ErrorCode::None), end.unwrap_or(UNDEFINED_EPOCH_END));
            partitions.push(EpochEndOffset {
                error_code: error.code(),
                partition: requested.partition,
                leader_epoch,
                end_offset,
            });
            yield_budget.step().await;
        }
        yield_budget.step().await;
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic.clone(), partitions });
    }
    respond_yielding(request, OffsetForLeaderEpochResponse { topics, ..Default::default() }).await
}

fn partition_lookup<'a>(topic: &'a str, requested: &OffsetForLeaderPartition) -> PartitionAccess<'a> {
    PartitionAccess {
        topic: TopicRef::Name(topic),
        index: requested.partition,
        operation: Operation::ListOffsets,
    }
}

/// Confirms leadership before reporting that an epoch is unknown. The epoch may belong to a newer leader, and
/// a consumer that gets an undefined result resets its position.
async fn confirm_unknown_epoch(partition: Rc<Partition>) -> Result<(i32, i64), ErrorCode> {
    let is_confirmed = partition.confirm_leadership(partition.leadership().epoch).await;
    is_confirmed.then_some(UNDEFINED_EPOCH_END).ok_or(ErrorCode::NotLeaderOrFollower)
}
