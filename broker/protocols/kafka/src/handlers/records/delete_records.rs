//! `DeleteRecords` (KIP-107): advances log start offsets.
//!
//! The response is sent once the new offsets are durable, which takes one commit per hundred partitions. The
//! request is parked in the meantime, so that it does not block other large requests. If it cannot be parked,
//! partitions that are not started promptly fail with `REQUEST_TIMED_OUT`.

use std::rc::Rc;

use broker_metadata::view::{Operation, PartitionAccess, Resource, TopicRef};
use broker_metrics::discards::Reason;
use tracing::info;
use wire::kafka::Str;
use wire::kafka::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};
use wire::kafka::error_code::ErrorCode;

use super::fan_out;
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `DeleteRecords` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: DeleteRecordsRequest,
) -> Result<Response, RequestError> {
    if request.is_large() {
        yielding::for_each(&mut body.topics, |topic| topic.name = topic.name.detached()).await;
    }
    let partitions: usize = body.topics.iter().map(|topic| topic.partitions.len()).sum();
    let partitions_to_trim = body
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|requested| (&topic.name, requested)));
    let partitions_to_trim = yielding::collect(partitions_to_trim).await;
    let parked = &request.park_for_disk(context, body.topics.len() + partitions);
    let request = &*request;
    let results = fan_out::map(context, request, partitions_to_trim, |(topic, requested)| async move {
        let result = if parked.is_expired() {
            Err(ErrorCode::RequestTimedOut)
        } else {
            delete(context, request, topic, requested).await
        };
        DeleteRecordsPartitionResult {
            partition_index: requested.partition_index,
            low_watermark: result.unwrap_or(-1),
            error_code: result.err().unwrap_or(ErrorCode::None).code(),
        }
    });
    let mut results = results.await.into_iter();
    let topics = body.topics.iter().map(|topic| DeleteRecordsTopicResult {
        name: topic.name.clone(),
        partitions: results.by_ref().take(topic.partitions.len()).collect(),
    });
    let topics = yielding::collect(topics).await;
    respond_yielding(request, DeleteRecordsResponse { topics, ..Default::default() }).await
}

/// Deletes records from one partition and returns its new log start offset.
async fn delete(
    context: &Rc<Context>,
    request: &IncomingRequest,
    topic: &Str,
    requested: &DeleteRecordsPartition,
) -> Result<i64, ErrorCode> {
    let (offset, index) = (requested.offset, requested.partition_index);
    let target = PartitionAccess { topic: TopicRef::Name(topic), index, operation: Operation::DeleteRecords };
    let id = context.resolve(&request.session, target).map_err(|error| error.code)?.id;
    let result = context.on_owner(id, move |owner| async move {
        let partition = owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let deletion = broker_features::tiering::delete_records(&owner, &partition, offset);
        owner.shard.count_deletion(Reason::Trimmed, &partition, deletion).await
    });
    let log_start = result.await?;
    context
        .shard
        .with_view(&request.session, |view| view.audit_deletion("deleted records", Resource::Topic, topic));
    if context.shard.log_limiter.allows() {
        let client = request.session.address;
        info!(%client, %topic, partition = index, log_start, "deleted records at a client's request");
    }
    Ok(log_start)
}
