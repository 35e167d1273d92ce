//! Stages a batch on the shard that leads its partition. Every append of a client passes through here.

use std::rc::Rc;

use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition};
use broker_shard::validate::PreparedBatch;
use storage::{Purpose, StageError};
use tracing::warn;

use super::reserved_headers::{competes_with_copies, needs_delay_check, needs_inspection, reject_delays};
use crate::context::Context;

/// Like [`Partition::append`], but acts on the reserved headers of the records.
pub(crate) async fn stage_batch(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
    batch: &PreparedBatch,
    options: AppendOptions,
) -> Result<AppendHandle, AppendError> {
    context.shard.store.refresh_scarce_space();
    if let Some(replicas) = &context.replica_manager
        && competes_with_copies(partition, batch)
        && options.purpose == Purpose::Data
        && replicas.lacks_writable_followers(partition.log.id())
    {
        return Err(AppendError::Stage(StageError::NoSpace));
    }
    if needs_delay_check(partition, batch) {
        // Boxed to keep the future of every connection small.
        let checked = Box::pin(reject_delays(context, partition, batch)).await;
        checked.inspect_err(|error| report_invalid_header(context, partition, error))?;
    }
    if needs_inspection(partition, batch) {
        // Half messages, commands and their like always wait for the sync.
        let options = AppendOptions { may_ack_early: false, ..options };
        let features = context.hooks.get().ok_or(AppendError::NotLeader)?;
        let appended = features.inspect_and_append(partition, batch, options).await;
        return appended.inspect_err(|error| report_invalid_header(context, partition, error));
    }
    let may_ack_early = options.may_ack_early && context.shard.early_ack_gate.try_pass();
    let appended = partition.append(batch, AppendOptions { may_ack_early, ..options }).await?;
    if appended.is_early {
        context.shard.metrics.async_batches.add(1);
    } else if may_ack_early && !appended.is_duplicate {
        context.shard.metrics.async_waited_batches.add(1);
    }
    Ok(appended)
}

/// Counts and logs `error` if it is about a reserved header.
fn report_invalid_header(context: &Context, partition: &Partition, error: &AppendError) {
    let AppendError::InvalidHeader(cause) = error else { return };
    context.shard.metrics.invalid_header_batches.add(1);
    // librdkafka does not show the message of the response to its application.
    if context.shard.log_limiter.allows() {
        warn!(partition = %partition.log.name(), %cause, "rejected a batch with an invalid reserved header");
    }
}
