//! log start ≤ high watermark ≤ flushed ≤ end; what was promised is flushed; what was dropped stays dropped.

use storage::Log;

use crate::model::ModelLog;

pub(crate) fn check(model: &ModelLog, log: &Log) {
    let id = model.spec.id;
    let (start, flushed, end) = (log.start_offset().0, log.flushed_offset().0, log.end_offset().0);
    let committed = log.high_watermark().0;
    let all = [start, committed, flushed, end];
    assert!(all.is_sorted(), "log {id}: start, high watermark, flushed and end are {all:?}");
    let marked = log.newest_mark().map(|epoch| epoch.0);
    assert!(
        marked >= model.replica.marked,
        "log {id}: marked {marked:?}, but {:?} was answered",
        model.replica.marked
    );
    assert!(start >= model.start, "log {id}: starts at {start}, but {} was answered", model.start);
    let asked = start <= model.start_max || model.retaining > 0;
    assert!(asked, "log {id}: starts at {start}, but only {} was asked", model.start_max);
    if model.truncating.is_none() {
        let promised = model.promised_end();
        assert!(flushed >= promised, "log {id}: flushed {flushed}, promised {promised}");
    }
}
