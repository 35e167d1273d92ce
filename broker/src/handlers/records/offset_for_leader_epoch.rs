//! `OffsetForLeaderEpoch`: where an epoch of leadership ended, so that a consumer finds a truncation (KIP-320).

use std::rc::Rc;

use reactor::Pace;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};

use super::partitions::{known, on_partition};
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal};
use crate::limits::{GAPS_SETTLED_MAX, PARTITIONS_STEP};
use crate::metadata::view::{Access, AskedPartition, Operation, TopicRef};
use crate::session::Session;
use crate::shard::partition::Partition;

/// Of an epoch that the log does not have.
const NO_END: (i32, i64) = (-1, -1);

/// Answers an `OffsetForLeaderEpoch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: OffsetForLeaderEpochRequest,
) -> Result<Response, Refusal> {
    // Who has the right of Kafka's followers needs none on topics.
    let as_broker =
        context.shard.with_view(&request.session, |view| view.quietly().may_cluster(Access::ClusterAction));
    let session = if as_broker.is_ok() { &Session::OWN } else { &request.session };
    let place = |topic: &Str, asked: &OffsetForLeaderPartition| {
        let target = context.resolve(session, wanted(topic, asked)).map_err(|elsewhere| elsewhere.code)?;
        Ok((target, (asked.current_leader_epoch, asked.leader_epoch)))
    };
    let asked = body
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |partition| place(&topic.topic, partition)));
    let look = |partition: &Partition, (current, wanted): (i32, i32)| {
        partition.check_epoch(current)?;
        let is_later = partition.log.is_replicated() && wanted > partition.leadership().epoch.0;
        Ok((!is_later).then(|| partition.epoch_end(wanted)))
    };
    let mut ends = known(context, asked, look).await.into_iter();
    let mut topics = Vec::with_capacity(body.topics.len());
    let (mut doubts_left, mut pace) = (GAPS_SETTLED_MAX, Pace::every(PARTITIONS_STEP));
    for topic in &body.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (asked, end) in topic.partitions.iter().zip(&mut ends) {
            let end = match end.transpose() {
                Some(end) => end,
                None if doubts_left == 0 => Err(ErrorCode::NotLeaderOrFollower),
                None => {
                    doubts_left -= 1;
                    let wanted = wanted(&topic.topic, asked);
                    Box::pin(on_partition(context, session, wanted, no_later_epoch)).await
                }
            };
            let (error, (leader_epoch, end_offset)) =
                (end.err().unwrap_or(ErrorCode::None), end.unwrap_or(NO_END));
            partitions.push(EpochEndOffset {
                error_code: error.code(),
                partition: asked.partition,
                leader_epoch,
                end_offset,
            });
            pace.step().await;
        }
        pace.step().await;
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic.clone(), partitions });
    }
    answer_paced(request, OffsetForLeaderEpochResponse { topics, ..Default::default() }).await
}

fn wanted<'a>(topic: &'a str, asked: &OffsetForLeaderPartition) -> AskedPartition<'a> {
    AskedPartition { topic: TopicRef::Name(topic), index: asked.partition, operation: Operation::Describe }
}

/// It may be that of a successor of whom this leader has not heard. Told that there is none, a consumer gives up its position.
async fn no_later_epoch(partition: Rc<Partition>) -> Result<(i32, i64), ErrorCode> {
    let is_sure = partition.still_leads(partition.leadership().epoch).await;
    is_sure.then_some(NO_END).ok_or(ErrorCode::NotLeaderOrFollower)
}
