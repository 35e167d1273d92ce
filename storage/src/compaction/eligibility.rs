//! Decides which logs are eligible for compaction, and up to where, using Kafka's rules (KIP-58, KIP-354).
//! This module does no I/O.

use super::sparse;
use crate::data_dir::age_clock::AgeClock;
use crate::log_state::cleaner_state::{Needed, NeededOffsets};
use crate::log_state::live_records::LiveRecords;
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCore};
use crate::options::Compaction;
use crate::shard_state::StoreInner;
use crate::types::{Generation, SegmentId, Timestamp};

/// A log is compacted by offset once less than this fraction of its records is needed.
const SPARSE_LOG_DIVISOR: i64 = 4;

/// A log's eligibility for compaction. Greater values are compacted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Eligibility {
    /// Whether a dirty record is older than `max.compaction.lag.ms`, or an earlier pass was left incomplete.
    is_overdue: bool,
    dirty_millionths: u32,
    /// The size of the cleanable segments that have not been compacted yet.
    pub(super) dirty_bytes: u64,
    /// The size of all cleanable segments.
    pub(super) bytes: u64,
    /// The number of cleanable segments, counted from the start of the log.
    pub(super) segments: usize,
}

/// Returns the log's eligibility, or `None` if it does not need compaction.
pub(super) fn evaluate(core: &LogCore, store: &StoreInner) -> Option<Eligibility> {
    // Compaction could remove a hidden record before its delivery, or the copy that records the delivery.
    let is_cleanable = core.flagged.is_none() && core.segments.len() > 1 && core.health == Health::Serving;
    if !is_cleanable || core.compaction_backoff().is_some() {
        return None;
    }
    let Some(config) = core.config.compaction else {
        return match &**core.needed()? {
            Needed::Offsets(needed) => evaluate_by_offset(core, needed),
            Needed::Live(live) => evaluate_sparse(core, live, store.no_space()),
        };
    };
    let ages = &store.age_clock;
    let (now, clean_below) = (ages.now_for_records(), core.cleaned_up_to().max(core.start));
    let mut due =
        Eligibility { is_overdue: false, dirty_millionths: 0, dirty_bytes: 0, bytes: 0, segments: 0 };
    for segment in core.segments.range(..core.segments.len() - 1) {
        let is_dirty = segment.next_offset > clean_below;
        if segment.next_offset > core.last_stable() || (is_dirty && is_within_min_lag(segment, &config, now))
        {
            break;
        }
        due.segments += 1;
        due.bytes += segment.bytes;
        if is_dirty {
            due.dirty_bytes += segment.bytes;
            // The remainder of an incomplete pass may be too small to reach the dirty ratio.
            due.is_overdue |=
                age_ms(segment, now) > config.lag_ms_max || segment.id.generation >= Generation::COMPACTED;
        }
    }
    let millionths = (u128::from(due.dirty_bytes) * 1_000_000).div_ceil(u128::from(due.bytes.max(1)));
    due.dirty_millionths = millionths as u32;
    let horizon = core.cleaner.as_ref().and_then(|cleaning| cleaning.delete_horizon);
    // Without this, expired tombstones would wait for new records that may never arrive.
    let has_old_tombstones = horizon.is_some_and(|horizon| horizon <= ages.now())
        && core.cleaned_on_all_replicas() == core.cleaned_up_to();
    let is_due = due.is_overdue || due.dirty_millionths > config.dirty_millionths || has_old_tombstones;
    (is_due && due.segments > 0).then_some(due)
}

/// Returns the eligibility of a log that is compacted by offset. A pass removes most of the records that it reads, so
/// that the total work is proportional to the appended records.
fn evaluate_by_offset(core: &LogCore, needed: &NeededOffsets) -> Option<Eligibility> {
    let thinned = core.cleaner.as_ref()?.thinned;
    let (first, limit) = (needed.ranges.first()?.start, needed.end.min(core.last_stable().0));
    let closed = core.segments.range(..core.segments.len() - 1);
    let cleanable = closed.take_while(|segment| segment.next_offset.0 <= limit);
    let end = cleanable.clone().last()?.next_offset.0;
    let records = thinned.records + end - first.max(thinned.end.0);
    let bytes = cleanable.clone().map(|segment| segment.bytes).sum();
    let is_due = first < end && needed.count_below(end) * SPARSE_LOG_DIVISOR < records;
    is_due.then(|| Eligibility {
        is_overdue: false,
        dirty_millionths: 1_000_000,
        dirty_bytes: bytes,
        bytes,
        segments: cleanable.count(),
    })
}

/// Returns the eligibility of a log with [sparse] segments.
fn evaluate_sparse(core: &LogCore, live: &LiveRecords, no_space: bool) -> Option<Eligibility> {
    let runs = sparse::runs(core, live, core.segments.len() - 1, no_space);
    let bytes =
        runs.iter().flat_map(|run| core.segments.range(run.segments.clone())).map(|old| old.bytes).sum();
    let segments = runs.last()?.segments.end;
    Some(Eligibility { is_overdue: false, dirty_millionths: 1_000_000, dirty_bytes: bytes, bytes, segments })
}

/// Returns the active segment if it should be rolled: its first record is older than `segment.ms` or
/// `max.compaction.lag.ms`, or disk space is low and compacting it may free some.
pub(super) fn old_active_segment(core: &LogCore, ages: &AgeClock, no_space: bool) -> Option<SegmentId> {
    let (config, active) = (core.config.compaction?, core.active());
    if active.bytes == 0 {
        return None;
    }
    let is_old = age_ms(active, ages.now_for_records()) > core.config.segment_ms.min(config.lag_ms_max);
    ((is_old || no_space) && active.may_roll_on_request(ages.now())).then_some(active.id)
}

/// Returns whether the segment may contain a record newer than `min.compaction.lag.ms`.
fn is_within_min_lag(segment: &Segment, config: &Compaction, now: Timestamp) -> bool {
    config.lag_ms_min > 0
        && segment
            .retention_timestamp()
            .is_none_or(|newest| now.saturating_ms_since(newest) < config.lag_ms_min)
}

/// Returns the time since the segment's first append, by the broker's clock if known. Going by record
/// timestamps, an import of old records would roll a segment on every check.
fn age_ms(segment: &Segment, now: Timestamp) -> u64 {
    let candidates = [segment.opened_at, segment.first_timestamp, segment.modified_at];
    candidates
        .into_iter()
        .find(|time| *time > Timestamp::NONE)
        .map_or(0, |first| now.saturating_ms_since(first))
}
