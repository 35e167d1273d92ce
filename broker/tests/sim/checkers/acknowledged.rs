//! Checks that no acknowledged record is lost: each stays at its acknowledged offset for as long as the log
//! retains that offset.

use super::bytes::Stamp;
use super::{LogContents, Verdict};
use crate::history::{Delivery, Partition};

/// Records and checks the acknowledgment of a batch of `count` records at offset `base`. A `base` of -1 is a
/// duplicate whose offset the broker no longer knows.
pub(crate) fn record_ack(partition: &mut Partition, base: i64, first: Stamp, count: u32) -> Verdict {
    if let Some(writer) = partition.writers.get_mut(&first.writer) {
        writer.acked = writer.skip_abandoned(writer.acked);
        if writer.delivery == Delivery::Idempotent && writer.acked != first.sequence {
            return Err(format!("{first:?} was acknowledged out of order, after {} records", writer.acked));
        }
        writer.acked += count;
    }
    if base < 0 {
        return Ok(());
    }
    for index in 0..count {
        let (offset, stamp) = (base + i64::from(index), Stamp { sequence: first.sequence + index, ..first });
        if let Some(other) = partition.acked.insert(offset, stamp).filter(|other| *other != stamp) {
            return Err(format!("{stamp:?} and {other:?} were both acknowledged at {offset}"));
        }
        if let Some(other) = partition.consumed.get(&offset).filter(|other| **other != stamp) {
            return Err(format!("{stamp:?} was acknowledged at {offset}, where a consumer saw {other:?}"));
        }
    }
    Ok(())
}

/// Checks that every acknowledged record at or after the log start offset is still present.
pub(crate) fn check_present(partition: &Partition, content: &LogContents) -> Verdict {
    for (offset, stamp) in partition.acked.range(content.start..) {
        if content.records.get(offset) != Some(stamp) {
            let found = content.records.get(offset);
            return Err(format!(
                "{stamp:?} was acknowledged at {offset}, which now holds {found:?}; the log ends at {}",
                content.end
            ));
        }
    }
    Ok(())
}
