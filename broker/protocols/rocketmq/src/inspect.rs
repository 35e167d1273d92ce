//! The leader's side of offset lookups.

use broker_features::Features;
use broker_server::context::Context;
use broker_shard::partition::{Isolation, LogBoundary, OffsetQuery, Partition};
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;

use crate::calls::{Inspect, Position, Seek};
use crate::limits::VISIBLE_SCAN_TIMEOUT;
use crate::request::Outcome;

/// Returns the readable range of a queue, and the result of the [`Seek`].
pub(crate) async fn serve(features: &Features, Inspect { queue, seek }: Inspect) -> Outcome<Position> {
    let context = &features.context;
    let (shard, key) = (&context.shard, ClientKey::current());
    let (partition, _) = shard.partition_or_source(queue.id()).ok_or(ErrorCode::NotLeaderOrFollower)?;
    partition.check_epoch(-1)?;
    let latest = OffsetQuery::Boundary(LogBoundary::Latest);
    let mut max = partition.lookup_offset(latest, Isolation::Committed, key).await?.offset;
    let min = partition.log_start_offset();
    let (offset, timestamp_ms) = match seek {
        Seek::Start => (min, 0),
        Seek::Time(time_ms) => {
            let query = OffsetQuery::AtOrAfter(time_ms.max(0));
            let found = partition.lookup_offset(query, Isolation::Committed, key).await?;
            (if found.offset < 0 { max } else { found.offset }, found.timestamp)
        }
        Seek::VisibleFrom(from) => {
            let (from, deadline) = (from.max(min).min(max), reactor::now() + VISIBLE_SCAN_TIMEOUT);
            let visible = shard.next_visible_offset(queue.id(), from, key, deadline).await;
            let visible = visible.unwrap_or(from).min(max);
            if let Some(timers) = features.timers.get(partition.id) {
                max -= timers.with_state(|state| state.undelivered_count_in(visible..max)) as i64;
            }
            (visible, timestamp_before(context, &partition, from).await)
        }
        Seek::Last => (max, timestamp_before(context, &partition, max).await),
    };
    let bytes = if partition.is_remote(min) { u64::MAX } else { partition.log.size_bytes() };
    Ok(Position { min, max, bytes, offset, timestamp_ms })
}

/// Returns the timestamp of the batch that contains `offset - 1`, or 0 if it cannot be read from the local disk.
async fn timestamp_before(context: &Context, partition: &Partition, offset: i64) -> i64 {
    if offset <= partition.log.start_offset().0 {
        return 0;
    }
    let _permit = context.shard.filtered_reads.acquire(ClientKey::current()).await;
    let batches = partition.read_raw(offset - 1, 1).await.unwrap_or_default();
    batches.first().map_or(0, |batch| batch.header.max_timestamp.max(0))
}
