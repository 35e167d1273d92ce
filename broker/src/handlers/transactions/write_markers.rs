//! `WriteTxnMarkers`: an operator aborts what a producer has open in a partition (KIP-664). Its coordinator does not hear of that.
//!
//! Nobody commits this way: coordinators have their own, and a commit in one partition would be half a transaction.

use std::rc::Rc;

use tracing::warn;
use wire::kafka::ErrorCode;
use wire::kafka::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};

use super::markers;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal};
use crate::limits::COMMIT_WAITS_MAX;
use crate::metadata::view::{Access, AskedPartition, Operation, TopicRef};
use crate::session::Session;
use crate::shard::PartitionId;
use crate::shard::transactions::{Mark, Marked, Marker, Stamp, Writer};

/// Answers when the markers are committed, one after the other; what takes too long is left undone.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: WriteTxnMarkersRequest,
) -> Result<Response, Refusal> {
    let allowed = context.shard.with_view(&request.session, |view| {
        view.quietly().may_cluster(Access::ClusterAction).or_else(|_| view.may_cluster(Access::Alter))
    });
    let (allowed, until) = (allowed.map_err(|denied| denied.code), reactor::now() + COMMIT_WAITS_MAX);
    let mut markers = Vec::with_capacity(body.markers.len());
    for asked in body.markers {
        let allowed =
            allowed.and(if asked.transaction_result { Err(ErrorCode::InvalidRequest) } else { Ok(()) });
        let writer = Writer { id: asked.producer_id, epoch: asked.producer_epoch };
        let marker = Marker {
            writer,
            commits: false,
            coordinator_epoch: asked.coordinator_epoch,
            stamp: Stamp::default(),
        };
        let mut topics = Vec::with_capacity(asked.topics.len());
        for topic in asked.topics {
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for index in topic.partition_indexes {
                let wanted = AskedPartition {
                    topic: TopicRef::Name(&topic.name),
                    index,
                    operation: Operation::Describe,
                };
                let code = match allowed
                    .and_then(|()| context.resolve(&Session::OWN, wanted).map_err(|elsewhere| elsewhere.code))
                {
                    Ok(target) if reactor::now() < until => {
                        let aborted = Box::pin(
                            context.on_shard(target.shard, move |owner| abort(owner, target.id, marker)),
                        );
                        reactor::timeout(until.since(reactor::now()), aborted).await.ok().and_then(Result::ok)
                    }
                    other => other.err(),
                };
                partitions.push(WritableTxnMarkerPartitionResult {
                    partition_index: index,
                    error_code: code.unwrap_or(ErrorCode::RequestTimedOut).code(),
                });
                reactor::give_way().await;
            }
            topics.push(WritableTxnMarkerTopicResult { name: topic.name, partitions });
            reactor::give_way().await;
        }
        markers.push(WritableTxnMarkerResult { producer_id: writer.id, topics });
        reactor::give_way().await;
    }
    answer_paced(request, WriteTxnMarkersResponse { markers }).await
}

/// Nothing is written where nothing is open.
async fn abort(owner: Rc<Context>, id: PartitionId, marker: Marker) -> ErrorCode {
    let Some(partition) = owner.shard.partition(id) else { return ErrorCode::NotLeaderOrFollower };
    let seen = partition.seen(marker.writer);
    let Some(offset) = seen.first_offset else { return ErrorCode::None };
    let mark = Mark { marker, partitions: vec![(id.topic.0, id.index, Some(seen))] };
    match markers::write(&owner, mark).await[0] {
        Marked::Committed => {
            if owner.shard.log_pace.allows() {
                warn!(partition = %partition.log.name(), producer_id = marker.writer.id, offset, "a transaction is aborted by hand");
            }
            ErrorCode::None
        }
        Marked::Failed(code) => ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError),
        Marked::Unsure(_) => ErrorCode::ConcurrentTransactions,
    }
}
