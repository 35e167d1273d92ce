//! Checks that the log start offset advances only through `DeleteRecords` or size-based retention, and that
//! an acknowledged deletion is never undone.

use super::{LogContents, Verdict};
use crate::history::{Partition, Topic};

/// Checks a log start offset that was returned to a client.
pub(crate) fn check_reported(has_retention: bool, partition: &mut Partition, start: i64) -> Verdict {
    if !has_retention && start > partition.requested_start {
        return Err(format!(
            "the log starts at {start}, but records were deleted only up to {}",
            partition.requested_start
        ));
    }
    Ok(())
}

/// Records and checks an acknowledged deletion of the records before offset `before`.
pub(crate) fn record_deletion(partition: &mut Partition, start: i64, before: i64) -> Verdict {
    if start < before {
        return Err(format!("records before {before} were deleted, but the log starts at {start}"));
    }
    partition.acked_start = partition.acked_start.max(start);
    Ok(())
}

/// Checks the log start offset of a fully read partition against the requested and acknowledged deletions.
pub(crate) fn check_contents(topic: &Topic, partition: &Partition, content: &LogContents) -> Verdict {
    if content.start < partition.acked_start {
        let acked = partition.acked_start;
        return Err(format!(
            "the log starts at {}, but start offset {acked} was acknowledged",
            content.start
        ));
    }
    if !topic.has_retention && content.start > partition.requested_start {
        let requested = partition.requested_start;
        return Err(format!(
            "the log starts at {}, but records were deleted only up to {requested}",
            content.start
        ));
    }
    Ok(())
}
