//! Checks lookups by timestamp. A lookup must return the first retained, visible record at or after the
//! timestamp, or the first record with the maximum timestamp, however the timestamps are ordered.

use super::bytes::{Stamp, record_timestamp};
use super::{LogContents, Verdict};
use crate::history::Partition;

/// The `ListOffsets` timestamp that selects the record with the largest timestamp (KIP-734).
pub(crate) const MAX_TIMESTAMP: i64 = -3;

/// The result of a lookup by timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OffsetAndTimestamp {
    pub(crate) offset: i64,
    pub(crate) timestamp: i64,
}

/// Returns the correct lookup result for `records`, which must be in offset order.
fn lookup<'a>(
    records: impl Iterator<Item = (&'a i64, &'a Stamp)> + Clone,
    target: i64,
) -> Option<OffsetAndTimestamp> {
    let mut records = records
        .map(|(offset, stamp)| OffsetAndTimestamp { offset: *offset, timestamp: record_timestamp(*stamp) });
    let target =
        if target == MAX_TIMESTAMP { records.clone().map(|found| found.timestamp).max()? } else { target };
    records.find(|found| found.timestamp >= target)
}

/// Returns the lookup result among the acknowledged records whose deletion has not been requested.
pub(crate) fn lookup_acked(partition: &Partition, target: i64) -> Option<OffsetAndTimestamp> {
    lookup(partition.acked.range(partition.requested_start..), target)
}

/// Checks a lookup that ran concurrently with writes. The result must be at least as good as `known`, which
/// was computed before the request.
pub(crate) fn check_concurrent(
    partition: &Partition,
    target: i64,
    known: Option<OffsetAndTimestamp>,
    actual: Option<OffsetAndTimestamp>,
) -> Verdict {
    let Some(found) = actual else {
        return known
            .map_or(Ok(()), |known| Err(format!("lookup of {target} found nothing, but {known:?} exists")));
    };
    let stored = partition.acked.get(&found.offset).or(partition.consumed.get(&found.offset));
    if let Some(stamp) = stored.filter(|stamp| record_timestamp(**stamp) != found.timestamp) {
        return Err(format!("lookup of {target} returned {found:?}, but that offset holds {stamp:?}"));
    }
    if target != MAX_TIMESTAMP && found.timestamp < target {
        return Err(format!("lookup of {target} returned the older record {found:?}"));
    }
    let better = |known: &OffsetAndTimestamp| {
        if target == MAX_TIMESTAMP { known.timestamp > found.timestamp } else { known.offset < found.offset }
    };
    match known.filter(better) {
        Some(known) => Err(format!("lookup of {target} returned {found:?}, but {known:?} is a better match")),
        None => Ok(()),
    }
}

/// Checks a lookup without concurrent writes, on a log whose start offset is `start`.
pub(crate) fn check_exact(
    content: &LogContents,
    start: i64,
    target: i64,
    actual: Option<OffsetAndTimestamp>,
) -> Verdict {
    let expected = lookup(content.records.range(start..), target);
    if actual == expected {
        return Ok(());
    }
    Err(format!("lookup of {target} from offset {start} returned {actual:?}, expected {expected:?}"))
}
