//! No acknowledged record is lost, and the log ends where a batch ends.

use crate::model::ModelLog;

/// After recovery the log is from `start` to `end`. What was staged behind it was never promised and is forgotten.
pub(crate) fn settle(log: &mut ModelLog, start: i64, end: i64) {
    let id = log.spec.id;
    // Done, or not: answered it was not.
    match (log.truncating.take(), std::mem::take(&mut log.replica.begins)) {
        (Some(to), true) if (start, end) == (to, to) => log.begin_at(to),
        (Some(to), false) if end <= to => log.cut(to),
        _ => {}
    }
    let promised = log.promised_end();
    assert!(end >= promised, "log {id}: ends at {end} after recovery, but {promised} was promised");
    let whole = end == log.first || log.batches.iter().any(|batch| batch.next == end);
    assert!(whole, "log {id}: ends at {end} after recovery, where no batch ends");
    log.cut(end);
}
