//! Checks that an idempotent producer's records appear exactly once and in sequence order, up to the last
//! acknowledged one.

use std::collections::BTreeMap;

use super::{LogContents, Verdict};
use crate::history::{Delivery, Partition};

pub(crate) fn check(partition: &Partition, content: &LogContents) -> Verdict {
    // The next expected sequence of each writer. Records before the log start offset have been deleted.
    let mut next: BTreeMap<u32, u32> = BTreeMap::new();
    for (offset, stamp) in &content.records {
        let Some(writer) = partition.writers.get(&stamp.writer) else { continue };
        if writer.delivery != Delivery::Idempotent {
            continue;
        }
        let expected = next.get(&stamp.writer).copied();
        let mut expected =
            writer.skip_abandoned(expected.unwrap_or(if content.start > 0 { stamp.sequence } else { 0 }));
        while let Some(count) = writer.in_doubt.get(&expected).filter(|_| expected < stamp.sequence) {
            expected += count;
        }
        if stamp.sequence != expected {
            return Err(format!("found {stamp:?} at {offset}, expected sequence {expected}"));
        }
        next.insert(stamp.writer, stamp.sequence + 1);
    }
    for (id, writer) in &partition.writers {
        let found = next.get(id).copied();
        let missing = match found {
            Some(found) => writer.skip_abandoned(found) < writer.acked,
            None => writer.acked > 0 && content.start == 0,
        };
        if writer.delivery == Delivery::Idempotent && missing {
            return Err(format!(
                "writer {id} has {found:?} records in the log, but {} were acknowledged",
                writer.acked
            ));
        }
    }
    Ok(())
}
