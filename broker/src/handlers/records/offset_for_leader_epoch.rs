//! `OffsetForLeaderEpoch`: where an epoch of leadership ended, so that a consumer finds a truncation (KIP-320).

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};

use super::partitions::known;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::metadata::view::{AskedPartition, Operation, TopicRef};
use crate::shard::partition::Partition;

/// Answers an `OffsetForLeaderEpoch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: OffsetForLeaderEpochRequest,
) -> Result<Response, Refusal> {
    let place = |topic: &Str, asked: &OffsetForLeaderPartition| {
        let (topic, index) = (TopicRef::Name(topic), asked.partition);
        let wanted = AskedPartition { topic, index, operation: Operation::Read };
        let target = context.resolve(&request.session, wanted).map_err(|elsewhere| elsewhere.code)?;
        Ok((target, (asked.current_leader_epoch, asked.leader_epoch)))
    };
    let asked = body
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |partition| place(&topic.topic, partition)));
    let look = |partition: &Partition, (current, wanted): (i32, i32)| {
        partition.check_epoch(current)?;
        Ok(partition.epoch_end(wanted))
    };
    let mut ends = known(context, asked, look).await.into_iter();
    let mut topics = Vec::with_capacity(body.topics.len());
    for topic in &body.topics {
        let partitions = topic.partitions.iter().zip(&mut ends).map(|(asked, end)| {
            let (error, (leader_epoch, end_offset)) = match end {
                Ok(end) => (ErrorCode::None, end),
                Err(code) => (code, (-1, -1)),
            };
            EpochEndOffset { error_code: error.code(), partition: asked.partition, leader_epoch, end_offset }
        });
        let partitions = paced::collect(partitions).await;
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic.clone(), partitions });
    }
    answer_paced(request, OffsetForLeaderEpochResponse { topics, ..Default::default() }).await
}
