//! Which logs are due, and how much of them may be compacted: Kafka's rules (KIP-58, KIP-354). No I/O.

use crate::data_dir::age_clock::AgeClock;
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCore};
use crate::options::Compaction;
use crate::types::{Generation, SegmentId, Timestamp};

/// Why a log is due. The greater goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Due {
    /// It has a record above `max.compaction.lag.ms`, or half a pass.
    is_late: bool,
    dirty_millionths: u32,
    /// Of segments that were not compacted yet, and of all that may be.
    pub(super) dirty_bytes: u64,
    pub(super) bytes: u64,
    /// How many these are, from the first on.
    pub(super) segments: usize,
}

/// None when the log is not.
pub(super) fn of(core: &LogCore, ages: &AgeClock) -> Option<Due> {
    let config = core.config.compaction?;
    if core.segments.len() == 1 || core.health != Health::Serving || core.put_off().is_some() {
        return None;
    }
    let (now, clean_below) = (ages.now_for_records(), core.cleaned_up_to().max(core.start));
    let mut due = Due { is_late: false, dirty_millionths: 0, dirty_bytes: 0, bytes: 0, segments: 0 };
    for segment in core.segments.range(..core.segments.len() - 1) {
        let is_dirty = segment.next_offset > clean_below;
        if segment.next_offset > core.last_stable() || (is_dirty && is_young(segment, &config, now)) {
            break;
        }
        due.segments += 1;
        due.bytes += segment.bytes;
        if is_dirty {
            due.dirty_bytes += segment.bytes;
            // What a pass has left that did not come to its end may be too little for another.
            due.is_late |=
                age_ms(segment, now) > config.lag_ms_max || segment.id.generation >= Generation::COMPACTED;
        }
    }
    let millionths = (u128::from(due.dirty_bytes) * 1_000_000).div_ceil(u128::from(due.bytes.max(1)));
    due.dirty_millionths = millionths as u32;
    let horizon = core.cleaning.as_ref().and_then(|cleaning| cleaning.horizon);
    // Else they would wait for other records, which may never come.
    let has_old_tombstones = horizon.is_some_and(|horizon| horizon <= ages.now())
        && core.cleaned_everywhere() == core.cleaned_up_to();
    let is_due = due.is_late || due.dirty_millionths > config.dirty_millionths || has_old_tombstones;
    (is_due && due.segments > 0).then_some(due)
}

/// The active segment, if its first record is older than `segment.ms` or `max.compaction.lag.ms`; or if the disk has no space, which
/// compaction of it may make.
pub(super) fn old_active_segment(core: &LogCore, ages: &AgeClock, no_space: bool) -> Option<SegmentId> {
    let (config, active) = (core.config.compaction?, core.active());
    if active.bytes == 0 {
        return None;
    }
    let is_old = age_ms(active, ages.now_for_records()) > core.config.segment_ms.min(config.lag_ms_max);
    ((is_old || no_space) && active.may_end(ages.now())).then_some(active.id)
}

/// Whether it has a record below `min.compaction.lag.ms`, or may have.
fn is_young(segment: &Segment, config: &Compaction, now: Timestamp) -> bool {
    config.lag_ms_min > 0
        && segment.newest().is_none_or(|newest| now.saturating_ms_since(newest) < config.lag_ms_min)
}

/// Since its first record came, as far as the broker knows: by their timestamps, old records that are brought in would end a segment at each look.
fn age_ms(segment: &Segment, now: Timestamp) -> u64 {
    let known = [segment.opened, segment.first_timestamp, segment.touched];
    known.into_iter().find(|time| *time > Timestamp::NONE).map_or(0, |first| now.saturating_ms_since(first))
}
