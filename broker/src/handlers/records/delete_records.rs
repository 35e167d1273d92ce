//! `DeleteRecords`: moves the start of logs (KIP-107). Answered when the new start is durable, which takes a commit for every hundred
//! partitions: others who ask for much do not wait for that. Where there is no room for it to wait, what is not begun soon is
//! answered `REQUEST_TIMED_OUT`.

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};
use wire::kafka::error_code::ErrorCode;

use tracing::info;

use super::fan_out;
use super::partitions::on_partition;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::metadata::view::{AskedPartition, Operation, Resource, TopicRef};

/// Answers a `DeleteRecords` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: DeleteRecordsRequest,
) -> Result<Response, Refusal> {
    if request.is_large() {
        paced::each(&mut body.topics, |topic| topic.name = topic.name.detached()).await;
    }
    let partitions: usize = body.topics.iter().map(|topic| topic.partitions.len()).sum();
    let named =
        body.topics.iter().flat_map(|topic| topic.partitions.iter().map(|asked| (&topic.name, asked)));
    let named = paced::collect(named).await;
    let parked = &request.park_for_disk(context, body.topics.len() + partitions);
    let request = &*request;
    let results = fan_out::each(context, request, named, |(topic, asked)| async move {
        let moved = if parked.is_over() {
            Err(ErrorCode::RequestTimedOut)
        } else {
            delete(context, request, topic, asked).await
        };
        DeleteRecordsPartitionResult {
            partition_index: asked.partition_index,
            low_watermark: moved.unwrap_or(-1),
            error_code: moved.err().unwrap_or(ErrorCode::None).code(),
        }
    });
    let mut results = results.await.into_iter();
    let topics = body.topics.iter().map(|topic| DeleteRecordsTopicResult {
        name: topic.name.clone(),
        partitions: results.by_ref().take(topic.partitions.len()).collect(),
    });
    let topics = paced::collect(topics).await;
    answer_paced(request, DeleteRecordsResponse { topics, ..Default::default() }).await
}

/// The new start of one log.
async fn delete(
    context: &Rc<Context>,
    request: &Incoming,
    topic: &Str,
    asked: &DeleteRecordsPartition,
) -> Result<i64, ErrorCode> {
    let (offset, index) = (asked.offset, asked.partition_index);
    let wanted = AskedPartition { topic: TopicRef::Name(topic), index, operation: Operation::Trim };
    let moved = on_partition(context, &request.session, wanted, move |partition| async move {
        partition.delete_records(offset).await
    });
    let log_start = moved.await?;
    context
        .shard
        .with_view(&request.session, |view| view.note_deletion("deleted records", (Resource::Topic, topic)));
    if context.shard.log_pace.allows() {
        let client = request.session.address;
        info!(%client, %topic, partition = index, log_start, "a client has deleted records");
    }
    Ok(log_start)
}
