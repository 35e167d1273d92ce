//! Checks that records become visible only after they are flushed. [`super::durability`] then requires every
//! record that a reader saw to survive.

use crate::model::ModelLog;

/// Records that a reader saw the offsets below `next`, and checks them against the flushed offset.
pub(crate) fn record_read(log: &mut ModelLog, next: i64, flushed: i64) {
    assert!(next <= flushed, "log {}: read up to {next}, beyond flushed offset {flushed}", log.spec.id);
    log.read_end = log.read_end.max(next);
}

/// Checks that a consumer that saw the offsets below `next` saw only committed records, which cannot be
/// truncated.
pub(crate) fn check_committed(log: &ModelLog, next: i64) {
    let committed = log.replica.committed.max(log.start_max);
    let is_committed = !log.is_replicated() || next <= committed || log.retention_passes > 0;
    assert!(
        is_committed,
        "log {}: consumer read up to {next}, beyond committed offset {committed}",
        log.spec.id
    );
}
