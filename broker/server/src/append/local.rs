//! Appends a batch that the broker has built to a partition that this shard leads, with `acks=all`.

use std::rc::Rc;
use std::time::Duration;

use broker_config::log::{CompressionType, TimestampType};
use broker_shard::Acks;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition};
use broker_shard::validate::PreparedBatch;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::{Purpose, StageError, Weight};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::single_batch;

use super::reserved_headers::needs_inspection;
use super::{record_append_metrics, stage, transfer};
use crate::context::Context;

/// How long one attempt may take.
pub const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The size above which a batch waits behind the appends of light producers.
const LIGHT_BATCH_BYTES_MAX: usize = 64 << 10;

/// The reason why a batch is not known to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LocalAppendError {
    /// The disk has no room for the batch, which was not appended.
    #[error("the disk is full")]
    DiskFull,
    /// The error that a Kafka producer would get.
    #[error("the append failed with {0}")]
    Other(ErrorCode),
}

/// The parameters of [`append_and_wait`].
#[derive(Debug, Clone, Copy)]
pub struct LocalOptions {
    /// The client to which scheduling and memory are charged.
    pub client: ClientKey,
    /// The purpose of the append, which determines whether it is accepted on a full disk.
    pub purpose: Purpose,
    /// Whether the call can return before the commit, as for a producer with `durability=async`.
    pub may_ack_early: bool,
    /// Whether the call need not wait for the followers (`replication=async`). Hidden records always do.
    pub may_ack_unreplicated: bool,
    /// Whether to fail with `INVALID_RECORD` on a topic without `delay.enable`, which may ignore delays.
    pub needs_timers: bool,
}

/// Appends an uncompressed batch, and waits until it is committed or [`APPEND_TIMEOUT`] has passed.
///
/// The topic's settings apply, including delays and deduplication, but not its size limit. If the batch has a
/// producer ID, a repetition is recognized by its sequence numbers, and succeeds once its original is committed.
/// `on_staged` is called once the batch has its offsets, so that no later batch can overtake it.
pub async fn append_and_wait(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
    batch: Bytes,
    LocalOptions { client, purpose, may_ack_early, may_ack_unreplicated, needs_timers }: LocalOptions,
    on_staged: impl FnOnce(),
) -> Result<AppendHandle, LocalAppendError> {
    let attempt = async {
        let batch = prepare(context, partition, batch).await?;
        // Staging reads the setting before it first waits, so it sees the same value.
        if needs_timers && !partition.config().delay_enable {
            return Err(LocalAppendError::Other(ErrorCode::InvalidRecord));
        }
        let may_ack_unreplicated = may_ack_unreplicated && !needs_inspection(partition, &batch);
        let options = AppendOptions { purpose, may_ack_early, ..options(batch.bytes.len(), client) };
        let staged = match stage::stage_batch(context, partition, &batch, options).await {
            Ok(staged) => staged,
            Err(error) => return Err(partition.resolve_error(error, &mut 1).await.into()),
        };
        let staged =
            if may_ack_unreplicated { skip_followers(context, partition, &batch, staged) } else { staged };
        on_staged();
        record_append_metrics(context, partition, &batch, staged);
        if !is_injected(InjectedBug::PublishConfirmedBeforeCommit) {
            partition.wait_for_acks(staged).await?;
        }
        Ok(staged)
    };
    let timed_out = Err(LocalAppendError::Other(ErrorCode::RequestTimedOut));
    reactor::timeout(context.shard.disk_timeout(APPEND_TIMEOUT), attempt).await.unwrap_or(timed_out)
}

/// Returns the options for a batch of `batch_bytes` bytes that the broker has built.
pub fn options(batch_bytes: usize, client_key: ClientKey) -> AppendOptions {
    let weight = if batch_bytes <= LIGHT_BATCH_BYTES_MAX { Weight::Light } else { Weight::Heavy };
    AppendOptions::new(client_key, weight, Acks::All, Purpose::Data)
}

/// Returns the handle with which a batch waits only for the leader, or `staged` if it must wait for the followers.
fn skip_followers(
    context: &Context,
    partition: &Partition,
    batch: &PreparedBatch,
    staged: AppendHandle,
) -> AppendHandle {
    let unreplicated = partition.try_ack_unreplicated(staged, batch.bytes.len());
    if unreplicated.is_some() {
        context.shard.metrics.async_replication_batches.add(1);
    } else if partition.log.is_replicated() && !staged.is_duplicate {
        context.shard.metrics.async_replication_waited_batches.add(1);
    }
    unreplicated.unwrap_or(staged)
}

/// Validates a batch only if the topic has a setting that depends on its records, or that changes it.
async fn prepare(
    context: &Context,
    partition: &Partition,
    batch: Bytes,
) -> Result<PreparedBatch, LocalAppendError> {
    let config = partition.config();
    let is_stored_unchanged = !config.hides_records()
        && !config.is_compacted()
        && config.timestamp_type == TimestampType::CreateTime
        && matches!(config.compression_type, CompressionType::Producer | CompressionType::Uncompressed);
    if is_stored_unchanged {
        let batch = single_batch(&batch).map_err(|_| LocalAppendError::Other(ErrorCode::CorruptMessage))?;
        return Ok(PreparedBatch::internal(batch.bytes, batch.header));
    }
    let prepared = Box::pin(transfer::prepare(context, &config, batch)).await;
    prepared.map_err(|rejection| LocalAppendError::Other(rejection.code))
}

impl From<AppendError> for LocalAppendError {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::LowInodes | AppendError::Stage(StageError::NoSpace) => Self::DiskFull,
            error => Self::Other(error.code()),
        }
    }
}
