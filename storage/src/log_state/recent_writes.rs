//! Tracks the end of a segment that this process has recently written through the page cache.
//!
//! Those pages are copies of batches that were validated when they were appended, so a read need not validate them
//! again while they stay cached. Like all [validation](crate::shard_state::validation), this ends after
//! [`VALIDATION_TTL`]: time is divided into periods of half that length, and only the writes of the current and the
//! previous period count.

use reactor::Instant;

use crate::limits::VALIDATION_TTL;

/// The positions from which a segment was written in the last two periods. They need not be batch boundaries, and
/// never decrease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentWrites {
    /// The period of the latest write, or 0 if there was none.
    period: u32,
    current_from: u32,
    previous_from: u32,
}

impl RecentWrites {
    /// Records a buffered write that starts at `position`.
    pub(crate) fn record(&mut self, position: u64, now: Instant) {
        let elapsed = period(now).saturating_sub(self.period);
        if elapsed > 0 {
            let from = self.current_from.max(narrow(position));
            self.previous_from = if elapsed == 1 { self.current_from } else { from };
            (self.period, self.current_from) = (period(now), from);
        }
    }

    /// Excludes the bytes below `position`, even if they have yet to be written.
    pub(crate) fn forget_below(&mut self, position: u64) {
        self.current_from = self.current_from.max(narrow(position));
        self.previous_from = self.previous_from.max(narrow(position));
    }

    /// Returns the position from which every byte of the segment was either written recently or is only in memory.
    pub(crate) fn start(self, now: Instant) -> Option<u64> {
        match period(now).saturating_sub(self.period) {
            0 => Some(self.previous_from.into()),
            1 => Some(self.current_from.into()),
            _ => None,
        }
    }

    /// Returns a time that precedes all writes from [`Self::start`] on.
    pub(crate) fn earliest(self, now: Instant) -> Instant {
        let has_previous = period(now) == self.period && self.previous_from < self.current_from;
        let period = u64::from(self.period.saturating_sub(2 + u32::from(has_previous)));
        Instant::from_ns(period * (VALIDATION_TTL / 2).as_nanos() as u64)
    }
}

/// Returns the number of the period at `now`. The first is 2, so that period 0 is never recent.
fn period(now: Instant) -> u32 {
    2 + (now.since(Instant::from_ns(0)).as_secs() / (VALIDATION_TTL.as_secs() / 2)) as u32
}

/// Converts a position. No batch starts at or beyond `u32::MAX`, because the offset index could not hold it.
fn narrow(position: u64) -> u32 {
    u32::try_from(position).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scales the time as if the validation lasted for a minute.
    fn at(seconds: u64) -> Instant {
        Instant::from_ns(seconds * VALIDATION_TTL.as_nanos() as u64 / 60)
    }

    #[test]
    fn writes_count_for_at_least_half_of_the_ttl_and_less_than_all_of_it() {
        let mut writes = RecentWrites::default();
        assert_eq!(writes.start(at(0)), None);
        for second in 100..300 {
            writes.record(second, at(second));
            let oldest = writes.start(at(second)).unwrap();
            assert!(second - oldest < 60 && oldest <= 100.max(second - 30), "{oldest} at {second}");
        }
        assert_eq!([300, 329, 330].map(|second| writes.start(at(second))), [Some(270), Some(270), None]);
        assert_eq!([299, 300].map(|second| writes.earliest(at(second))), [at(240), at(270)]);
        writes.record(300, at(331));
        assert_eq!(writes.start(at(331)), Some(300));
    }

    #[test]
    fn forgotten_bytes_stay_excluded_when_they_are_written() {
        let mut writes = RecentWrites::default();
        writes.forget_below(500);
        for second in [0, 1, 30, 200] {
            writes.record(second, at(second));
            assert_eq!(writes.start(at(second)), Some(500));
        }
    }
}
