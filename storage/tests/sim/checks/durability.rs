//! Checks that no acknowledged record is lost, and that the recovered log ends at a batch boundary.

use crate::model::ModelLog;

/// Checks a log that was recovered with offsets `start..end`, and drops the unacknowledged batches beyond
/// `end` from the model.
pub(crate) fn check_recovered(log: &mut ModelLog, start: i64, end: i64) {
    let id = log.spec.id;
    // An unacknowledged truncation or reset may or may not have taken effect.
    match (log.truncating.take(), std::mem::take(&mut log.replica.is_resetting)) {
        (Some(to), true) if (start, end) == (to, to) => log.reset(to),
        (Some(to), false) if end <= to => log.truncate(to),
        _ => {}
    }
    let required_end = log.required_end();
    assert!(end >= required_end, "log {id}: recovered log end is {end}, expected at least {required_end}");
    let is_batch_boundary = end == log.first || log.batches.iter().any(|batch| batch.next == end);
    assert!(is_batch_boundary, "log {id}: recovered log end {end} is not a batch boundary");
    log.truncate(end);
}
