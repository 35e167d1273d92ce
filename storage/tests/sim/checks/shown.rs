//! Nothing is shown before it is flushed: what a reader saw must survive whatever happens next ([`super::lost`] asks for it).

use crate::model::ModelLog;

/// A reader was shown offsets up to `next`, while the log said that `flushed` is.
pub(crate) fn note(log: &mut ModelLog, next: i64, flushed: i64) {
    assert!(next <= flushed, "log {}: {next} is shown, {flushed} is flushed", log.spec.id);
    log.shown = log.shown.max(next);
}

/// A consumer was shown offsets up to `next`: nothing that a cut may take.
pub(crate) fn check_committed(log: &ModelLog, next: i64) {
    let committed = log.replica.committed.max(log.start_max);
    let is_committed = !log.is_replicated() || next <= committed || log.retaining > 0;
    assert!(is_committed, "log {}: {next} is shown, {committed} is committed", log.spec.id);
}
