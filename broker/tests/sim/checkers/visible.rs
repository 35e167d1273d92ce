//! Checks that a record that a consumer has seen never changes and survives every power failure, because
//! records become visible only after they are flushed.

use super::bytes::Stamp;
use super::{LogContents, Verdict};
use crate::history::Partition;

/// Records and checks that a consumer saw `stamp` at `offset`.
pub(crate) fn record_consumed(partition: &mut Partition, offset: i64, stamp: Stamp) -> Verdict {
    if let Some(before) = partition.consumed.insert(offset, stamp).filter(|before| *before != stamp) {
        return Err(format!("offset {offset} holds {stamp:?}, but previously held {before:?}"));
    }
    if let Some(acked) = partition.acked.get(&offset).filter(|acked| **acked != stamp) {
        return Err(format!("offset {offset} holds {stamp:?}, but {acked:?} was acknowledged there"));
    }
    Ok(())
}

/// Checks that every consumed record at or after the log start offset is still present.
pub(crate) fn check_present(partition: &Partition, content: &LogContents) -> Verdict {
    for (offset, stamp) in partition.consumed.range(content.start..) {
        if content.records.get(offset) != Some(stamp) {
            let found = content.records.get(offset);
            return Err(format!(
                "a consumer saw {stamp:?} at {offset}, which now holds {found:?}; the log ends at {}",
                content.end
            ));
        }
    }
    Ok(())
}

/// Checks that the log end offset is beyond the last offset consumed before the request. This detects a loss
/// immediately.
pub(crate) fn end(last_consumed: Option<i64>, end: i64) -> Verdict {
    match last_consumed {
        Some(last) if last >= end => {
            Err(format!("offset {last} was consumed, but the log now ends at {end}"))
        }
        _ => Ok(()),
    }
}
