//! The checks of a batch's reserved headers. They decide whether the features must read its records, and reject the
//! delays that its topic would not honor.

use broker_config::topic_config::TopicConfig;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::Partition;
use broker_shard::validate::PreparedBatch;
use reactor::YieldBudget;
use storage::StageError;
use wire::kafka::record_batch::{Batch, BatchError};
use wire::kafka::reserved_headers::{DELIVER_AT, HeaderError, ORIGIN_OFFSET, ReservedHeaders, parse_delay};

use crate::context::Context;

/// How far the due time of a delivered record may be ahead of the clock of a node to which it is forwarded.
const CLOCK_SKEW_MS: i64 = 1_000;
/// The reason why [`reject_delays`] rejects a header.
const NO_DELAYS: &str = "the topic does not delay records; set delay.enable=true on it, or \
                         delay.headers.ignore=true if the application uses this header for its own purposes";

/// Returns whether a batch must go through [`inspect_and_append`](crate::hooks::FeatureHooks::inspect_and_append),
/// which may wait for more than buffer space.
pub(crate) fn needs_inspection(partition: &Partition, batch: &PreparedBatch) -> bool {
    let headers = batch.reserved_headers;
    headers != ReservedHeaders::NONE && {
        let config = partition.config();
        headers.intersects(ReservedHeaders::HALF.union(ReservedHeaders::COMMAND))
            || (config.delay_enable && headers.intersects(ReservedHeaders::DELAYS))
            || deduplicates(&config, batch)
    }
}

/// Returns whether a batch competes for disk space with the copies of hidden records, and resolves none of them.
pub(crate) fn competes_with_copies(partition: &Partition, batch: &PreparedBatch) -> bool {
    let headers = batch.reserved_headers;
    (partition.config().delay_enable || headers.intersects(ReservedHeaders::HALF))
        && !headers.intersects(ReservedHeaders::COMMAND)
}

/// Returns whether the message IDs of a batch are checked for duplicates.
pub fn deduplicates(config: &TopicConfig, batch: &PreparedBatch) -> bool {
    config.dedup_window_ms > 0
        && batch.reserved_headers.intersects(ReservedHeaders::MESSAGE_ID)
        && !batch.header.attributes.is_transactional()
}

/// Returns whether a batch must pass [`reject_delays`], which may wait for more than buffer space.
pub(crate) fn needs_delay_check(partition: &Partition, batch: &PreparedBatch) -> bool {
    batch.reserved_headers.intersects(ReservedHeaders::DELAYS) && partition.config().rejects_delays()
}

/// Fails if a record has a delay that is malformed or has not ended. A delivered record keeps its due time in the past,
/// so it can be forwarded to any topic.
pub(crate) async fn reject_delays(
    context: &Context,
    partition: &Partition,
    batch: &PreparedBatch,
) -> Result<(), AppendError> {
    let is_exempt = context.shard.with_image(|image| image.ignores_delay_headers(&partition.id.topic));
    // A resent batch must succeed like its original.
    if is_exempt || partition.log.is_duplicate(&batch.header) {
        return Ok(());
    }
    let malformed = |_: BatchError| AppendError::Stage(StageError::Invalid);
    let decoded = partition.decode(&Batch { header: batch.header, bytes: batch.bytes.clone() }).await;
    let decoded = decoded.map_err(malformed)?;
    let (now_ms, mut budget) = (reactor::wall_clock_ms(), YieldBudget::every(RECORDS_PER_YIELD));
    for record in decoded.records() {
        let record = record.map_err(malformed)?;
        let is_copy = record.header(ORIGIN_OFFSET).is_some();
        for (name, value) in record.headers() {
            let slack_ms = if is_copy && name == DELIVER_AT.as_bytes() { CLOCK_SKEW_MS } else { 0 };
            if ReservedHeaders::of(name) == ReservedHeaders::DELAYS
                && !parse_delay(name, value.unwrap_or_default(), now_ms).is_ok_and(|ms| ms <= slack_ms)
            {
                return Err(AppendError::InvalidHeader(
                    HeaderError::new((name, value), NO_DELAYS).to_string().into(),
                ));
            }
        }
        budget.step().await;
    }
    Ok(())
}
