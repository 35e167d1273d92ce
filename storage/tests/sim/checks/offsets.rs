//! Checks that log start ≤ high watermark ≤ flushed offset ≤ log end, that acknowledged records are flushed,
//! and that deleted records stay deleted.

use storage::Log;

use crate::model::ModelLog;

pub(crate) fn check(model: &ModelLog, log: &Log) {
    let id = model.spec.id;
    let (start, flushed, end) = (log.start_offset().0, log.flushed_offset().0, log.end_offset().0);
    let committed = log.high_watermark().0;
    let offsets = [start, committed, flushed, end];
    assert!(
        offsets.is_sorted(),
        "log {id}: log start, high watermark, flushed offset and log end are out of order: {offsets:?}"
    );
    let marker_epoch = log.latest_marked_epoch().map(|epoch| epoch.0);
    assert!(
        marker_epoch >= model.replica.marker_epoch,
        "log {id}: latest epoch marker is {marker_epoch:?}, but {:?} was acknowledged",
        model.replica.marker_epoch
    );
    assert!(
        start >= model.start,
        "log {id}: log start is {start}, but deletion up to {} was acknowledged",
        model.start
    );
    let was_requested = start <= model.start_max || model.retention_passes > 0;
    assert!(
        was_requested,
        "log {id}: log start is {start}, but deletion was only requested up to {}",
        model.start_max
    );
    if model.truncating.is_none() {
        let required_end = model.required_end();
        assert!(
            flushed >= required_end,
            "log {id}: flushed offset is {flushed}, expected at least {required_end}"
        );
    }
}
