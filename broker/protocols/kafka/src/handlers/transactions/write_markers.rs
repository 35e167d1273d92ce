//! Handler for `WriteTxnMarkers`: lets an operator abort a producer's open transaction in a partition
//! (KIP-664).
//!
//! The transaction coordinator is not notified. Commit markers are rejected: coordinators use internal calls,
//! and committing in a single partition would break atomicity.

use std::rc::Rc;

use broker_metadata::session::Session;
use broker_metadata::view::{Access, Operation, PartitionAccess, TopicRef};
use broker_server::transactions::markers;
use broker_shard::PartitionId;
use broker_shard::shard::ResolvedPartition;
use broker_shard::transactions::{Marker, MarkerRequest, MarkerResult, Stamp, TxnProducer};
use tracing::warn;
use wire::kafka::ErrorCode;
use wire::kafka::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits::OFFSET_COMMIT_TIMEOUT;

/// Handles a `WriteTxnMarkers` request, writing one marker at a time. Partitions not reached by the deadline
/// time out.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: WriteTxnMarkersRequest,
) -> Result<Response, RequestError> {
    let allowed = context.shard.with_view(&request.session, |view| {
        view.unaudited()
            .authorize_cluster(Access::ClusterAction)
            .or_else(|_| view.authorize_cluster(Access::Alter))
    });
    let (allowed, deadline) = (
        allowed.map_err(|denied| denied.code),
        reactor::now() + context.shard.disk_timeout(OFFSET_COMMIT_TIMEOUT),
    );
    let mut markers = Vec::with_capacity(body.markers.len());
    for requested in body.markers {
        let allowed =
            allowed.and(if requested.transaction_result { Err(ErrorCode::InvalidRequest) } else { Ok(()) });
        let writer = TxnProducer { id: requested.producer_id, epoch: requested.producer_epoch };
        let marker = Marker {
            producer: writer,
            is_commit: false,
            coordinator_epoch: requested.coordinator_epoch,
            stamp: Stamp::default(),
        };
        let mut topics = Vec::with_capacity(requested.topics.len());
        for topic in requested.topics {
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for index in topic.partition_indexes {
                let lookup = PartitionAccess {
                    topic: TopicRef::Name(&topic.name),
                    index,
                    operation: Operation::Describe,
                };
                let code = match allowed
                    .and_then(|()| context.resolve(&Session::INTERNAL, lookup).map_err(|error| error.code))
                {
                    Ok(ResolvedPartition { id, .. }) if reactor::now() < deadline => {
                        let aborted = Box::pin(context.on_owner(id, move |owner| abort(owner, id, marker)));
                        let aborted = reactor::timeout(deadline.since(reactor::now()), aborted).await;
                        aborted.ok().map(|result| result.err().unwrap_or(ErrorCode::None))
                    }
                    other => other.err(),
                };
                partitions.push(WritableTxnMarkerPartitionResult {
                    partition_index: index,
                    error_code: code.unwrap_or(ErrorCode::RequestTimedOut).code(),
                });
                reactor::yield_if_needed().await;
            }
            topics.push(WritableTxnMarkerTopicResult { name: topic.name, partitions });
            reactor::yield_if_needed().await;
        }
        markers.push(WritableTxnMarkerResult { producer_id: writer.id, topics });
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, WriteTxnMarkersResponse { markers }).await
}

/// Aborts the producer's open transaction in a partition. Writes nothing if there is none.
async fn abort(owner: Rc<Context>, id: PartitionId, marker: Marker) -> Result<(), ErrorCode> {
    let partition = owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    let seen = partition.transaction_state(marker.producer);
    let Some(offset) = seen.first_offset else { return Ok(()) };
    let mark = MarkerRequest { marker, partitions: vec![(id.topic.0, id.index, Some(seen))] };
    match markers::write(&owner, mark).await[0] {
        MarkerResult::Committed => {
            if owner.shard.log_limiter.allows() {
                warn!(partition = %partition.log.name(), producer_id = marker.producer.id, offset, "transaction aborted by WriteTxnMarkers request");
            }
            Ok(())
        }
        MarkerResult::Failed(code) => {
            Err(ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError))
        }
        MarkerResult::NeedsConfirmation(_) => Err(ErrorCode::ConcurrentTransactions),
    }
}
