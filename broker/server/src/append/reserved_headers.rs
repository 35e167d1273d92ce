//! The cheap checks of a batch's reserved headers, which decide whether the features must read its records.

use std::cell::RefCell;
use std::collections::BTreeSet;

use broker_config::topic_config::TopicConfig;
use broker_shard::partition::Partition;
use broker_shard::validate::PreparedBatch;
use tracing::warn;
use wire::kafka::Uuid;
use wire::kafka::reserved_headers::ReservedHeaders;

use crate::context::Context;

/// The number of topics for which an ignored delay is logged.
const WARNED_TOPICS_MAX: usize = 10_000;

/// The headers that delay a record.
pub(crate) const DELAYS: ReservedHeaders = ReservedHeaders::RELATIVE_DELAY.union(ReservedHeaders::DELIVER_AT);

/// The topics for which a shard has logged an ignored delay header.
#[derive(Default)]
pub struct IgnoredDelays(RefCell<BTreeSet<Uuid>>);

/// Returns whether a batch must go through [`inspect_and_append`](crate::hooks::FeatureHooks::inspect_and_append),
/// which may wait for more than buffer space.
pub(crate) fn needs_inspection(partition: &Partition, batch: &PreparedBatch) -> bool {
    let headers = batch.reserved_headers;
    headers != ReservedHeaders::NONE && {
        let config = partition.config();
        headers.intersects(ReservedHeaders::HALF.union(ReservedHeaders::COMMAND))
            || (config.delay_enable && headers.intersects(DELAYS))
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

/// Reports a delay on a topic without `delay.enable`, whose sender probably expects the record to be delayed.
pub(crate) fn report_ignored_delay(context: &Context, partition: &Partition, headers: ReservedHeaders) {
    // A delivered record keeps its due time when it is mirrored or forwarded.
    if !headers.intersects(ReservedHeaders::RELATIVE_DELAY)
        && headers.intersects(ReservedHeaders::ORIGIN_OFFSET)
    {
        return;
    }
    context.shard.metrics.ignored_delay_batches.add(1);
    let mut warned = context.ignored_delays.0.borrow_mut();
    if warned.len() < WARNED_TOPICS_MAX && warned.insert(partition.id.topic) {
        let partition = partition.log.name();
        warn!(%partition, "a record has a delay header but is delivered at once, because delay.enable is false");
    }
}
