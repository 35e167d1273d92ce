//! Appends a batch that the broker has built to a partition on any node: dead letters, check-backs or parked half
//! messages.
//!
//! If the batch has a producer ID, the target recognizes a repetition by its ordinary producer state. The batch
//! comes from no client, so its contents are not compared with those of the original.

use std::rc::Rc;

use broker_config::topic_config::TopicConfig;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use broker_shard::rpc::TransferRequest;
use broker_shard::validate::{self, PreparedBatch, Rejection, ValidationDepth};
use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;

use super::local::{self, APPEND_TIMEOUT};
use super::record_append_metrics;
use crate::context::Context;
use crate::rpc;

/// Makes one attempt, of a few seconds at most, to append `batch` with `acks=all`.
///
/// To be appended at most once, the batch must have base sequence 0, and a producer ID and epoch that identify it:
/// a repetition may have other contents. The call then succeeds once the target has committed a batch with that
/// producer ID and the same or a later epoch.
pub async fn append_once(context: &Rc<Context>, target: PartitionId, batch: Bytes) -> Result<(), ErrorCode> {
    let result = rpc::call_leader(context, target, TransferRequest { target: target.into(), batch }).await;
    let result = result.ok_or(ErrorCode::LeaderNotAvailable)?;
    result.map_err(|code| ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError))
}

/// Serves [`append_once`] on the shard that leads the target.
pub(crate) async fn serve(context: &Context, request: TransferRequest) -> Result<(), ErrorCode> {
    let partition = context.shard.partition_after_move(request.target.into()).await;
    let partition = partition.ok_or(ErrorCode::NotLeaderOrFollower)?;
    let appended = reactor::timeout(
        context.shard.disk_timeout(APPEND_TIMEOUT),
        append_unless_repeated(context, &partition, request.batch),
    )
    .await;
    appended.unwrap_or(Err(ErrorCode::RequestTimedOut))
}

async fn append_unless_repeated(
    context: &Context,
    partition: &Partition,
    batch: Bytes,
) -> Result<(), ErrorCode> {
    let mut options = local::options(batch.len(), ClientKey::UNKNOWN);
    if partition.config().accepts_dead_letters {
        options.purpose = partition.log.forwarding_purpose(batch.len());
    }
    let batch = prepare(context, &partition.config(), batch).await.map_err(|rejection| rejection.code)?;
    if let Some(appended) = partition.append_once(&batch, options).await.map_err(|error| error.code())? {
        record_append_metrics(context, partition, &batch, appended);
    }
    Ok(())
}

/// Applies the target's rules for keys, timestamps and compression, as for a client's batch.
pub async fn prepare(
    context: &Context,
    config: &TopicConfig,
    batch: Bytes,
) -> Result<PreparedBatch, Rejection> {
    // The sender has sized the batch. It cannot split it if the limit was lowered since.
    let config = TopicConfig { max_message_bytes: i32::MAX, ..config.clone() };
    let budget = context.shard.validation_limiter.budget_for(ClientKey::UNKNOWN, batch.len(), reactor::now());
    let clocks = context.shard.store.age_clock().bounds();
    let validated =
        validate::check(Some(batch), &config, clocks, i16::MAX, ValidationDepth::Records, &budget);
    validated.await?.prepare(&budget).await
}
