//! Decides which segment writes go through the page cache. These are pure state machines.
//!
//! The copy into the page cache is about half of a producer's CPU time, and a consumer at the tail never reads it. With
//! [`SegmentWrites::Auto`], a log is therefore written directly if its shard is [busy](WriteLoad) and it has no
//! [lagging reader](LaggingReads).

use reactor::Instant;

use crate::limits::{
    BUSY_BACKLOG_BYTES, BUSY_BYTES_PER_SECOND, LAGGING_READS_DURATION_MIN, LAGGING_READS_HOLD,
    SEGMENT_WRITES_INVERSION_US,
};
use crate::options::SegmentWrites;

impl SegmentWrites {
    /// Returns whether the next write of a log goes through the page cache.
    pub(crate) fn is_buffered(self, load: WriteLoad, reads: LaggingReads, now: Instant) -> bool {
        match self {
            Self::Buffered => true,
            Self::Direct => false,
            Self::Auto => {
                (!load.is_busy(now) || reads.has_reader(now)) != SEGMENT_WRITES_INVERSION_US.inverts(now)
            }
        }
    }
}

/// Whether a shard writes much: a leaky bucket that drains at [`BUSY_BYTES_PER_SECOND`].
///
/// The shard is busy from when the bucket holds the start of [`BUSY_BACKLOG_BYTES`] until it is empty.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteLoad {
    empty_at: Instant,
    has_filled: bool,
}

impl WriteLoad {
    /// Returns the load after a commit of `bytes`.
    pub(crate) fn with_commit(self, bytes: u64, now: Instant) -> Self {
        let drained_at = |from: Instant, bytes: u64| {
            Instant::from_ns(from.as_ns() + bytes * 1_000_000_000 / BUSY_BYTES_PER_SECOND)
        };
        let empty_at = drained_at(self.empty_at.max(now), bytes).min(drained_at(now, BUSY_BACKLOG_BYTES.end));
        Self {
            empty_at,
            has_filled: self.is_busy(now) || empty_at >= drained_at(now, BUSY_BACKLOG_BYTES.start),
        }
    }

    /// Returns whether the shard writes much.
    pub(crate) fn is_busy(self, now: Instant) -> bool {
        self.has_filled && now < self.empty_at
    }
}

/// The latest run of a log's reads from behind the tail cache.
///
/// A run counts once it has lasted [`LAGGING_READS_DURATION_MIN`], so a lookup or a short hiccup of a consumer changes
/// nothing. It ends after [`LAGGING_READS_HOLD`] without such a read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LaggingReads {
    first_at: Instant,
    ends_at: Instant,
    /// The number of readers that count as lagging whether or not they read.
    expected_readers: u32,
}

impl LaggingReads {
    /// Returns the run after a read from a segment file.
    pub(crate) fn with_read(self, now: Instant) -> Self {
        Self {
            first_at: if now < self.ends_at { self.first_at } else { now },
            ends_at: now + LAGGING_READS_HOLD,
            ..self
        }
    }

    /// Returns the state after `change` more readers are expected.
    pub(crate) fn with_expected(self, change: i32) -> Self {
        Self { expected_readers: self.expected_readers.saturating_add_signed(change), ..self }
    }

    fn has_reader(self, now: Instant) -> bool {
        self.expected_readers > 0
            || now < self.ends_at
                && self.ends_at.since(self.first_at) >= LAGGING_READS_HOLD + LAGGING_READS_DURATION_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_ns(ms * 1_000_000)
    }

    /// Commits every 10 ms at the rate, in percent of the threshold, that `percent` returns for that time. Returns the
    /// times at which the mode changes.
    fn switches(duration_ms: u64, percent: impl Fn(u64) -> u64) -> Vec<u64> {
        let (mut load, mut was_buffered, mut times) = (WriteLoad::default(), true, Vec::new());
        for ms in (0..duration_ms).step_by(10) {
            load = load.with_commit(BUSY_BYTES_PER_SECOND * percent(ms) / 10_000, at(ms));
            let is_buffered = SegmentWrites::Auto.is_buffered(load, LaggingReads::default(), at(ms));
            if std::mem::replace(&mut was_buffered, is_buffered) != is_buffered {
                times.push(ms);
            }
        }
        times
    }

    #[test]
    fn low_rate_and_small_bursts_stay_buffered() {
        assert_eq!(switches(60_000, |_| 90).len(), 0);
        assert_eq!(switches(60_000, |ms| if ms % 1000 < 20 { 1000 } else { 0 }).len(), 0);
    }

    #[test]
    fn high_rate_is_direct_at_once_and_until_shortly_after_its_end() {
        let [start, end] = switches(20_000, |ms| if ms < 10_000 { 2000 } else { 1 })[..] else { panic!() };
        assert!(start <= 30 && (11_000..15_000).contains(&end), "{start} {end}");
    }

    #[test]
    fn rate_that_wavers_around_the_threshold_switches_once() {
        assert_eq!(switches(60_000, |ms| if ms % 1000 < 500 { 170 } else { 50 }).len(), 1);
    }

    #[test]
    fn only_continued_lagging_reads_keep_a_busy_log_buffered() {
        let is_buffered = |read_times: &[u64], ms| {
            let load = WriteLoad::default().with_commit(BUSY_BACKLOG_BYTES.end, at(ms));
            let reads = read_times.iter().fold(LaggingReads::default(), |reads, ms| reads.with_read(at(*ms)));
            SegmentWrites::Auto.is_buffered(load, reads, at(ms))
        };
        assert!(!is_buffered(&[], 0));
        assert!(!is_buffered(&[0, 100, 900], 5_000));
        assert!(is_buffered(&[0, 1_000], 1_000) && is_buffered(&[0, 20_000, 40_000], 65_000));
        assert!(!is_buffered(&[0, 1_000], 31_000));
        assert!(!is_buffered(&[0, 1_000, 60_000], 60_000));
    }
}
