//! Checks that time-based retention never deletes recent records, even if the wall clock is wrong. A run
//! lasts seconds, and the retention time is days.

use crate::model::ModelLog;
use crate::plan::Timestamps;

/// Checks the log start offset `start` after a retention pass.
pub(crate) fn check(model_log: &ModelLog, timestamps: Timestamps, start: i64) {
    let has_only_recent_records = matches!(timestamps, Timestamps::Now | Timestamps::Absent)
        && model_log.spec.config.retention_bytes.is_none();
    let (id, requested) = (model_log.spec.id, model_log.start_max);
    assert!(
        !has_only_recent_records || start <= requested,
        "log {id}: recent records were deleted up to {start}, but deletion was only requested up to \
         {requested}"
    );
}
