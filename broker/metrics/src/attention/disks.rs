//! Predicts when a disk will be full.

use std::collections::VecDeque;

use super::tracker::{TREND_MS_MIN, push_thinned, ranges_by_third};

/// A disk that lasts longer than this needs no attention yet.
const HORIZON_MS_MAX: i64 = 86_400_000;
/// A forecast reaches at most this many times as far as the trend that it extends, so that a short burst has none.
const EXTRAPOLATION_FACTOR: i64 = 60;
/// The lengths of the trends that are tried, as multiples of the shortest.
const TREND_FACTORS: [i64; 3] = [1, 4, 16];

/// The state of a disk at one time.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskSample {
    /// The time in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The space that is left before the broker rejects writes.
    pub usable_bytes: u64,
    /// The size of the broker's partitions.
    pub records_bytes: u64,
    /// The size of the commit logs on this disk. They grow on demand, up to a limit.
    pub commit_log_bytes: u64,
    /// How much the partitions can grow at their current rates before retention removes as much as is added.
    pub growth_limit_bytes: u64,
}

/// The recent samples of one disk.
#[derive(Debug, Default)]
pub struct DiskForecast {
    samples: VecDeque<DiskSample>,
    since_ms: Option<i64>,
}

/// The prediction for a disk that is filling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filling {
    /// The start of the trend, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    pub full_in_seconds: u64,
    pub bytes_per_second: u64,
    /// Whether partitions and commit logs account for less than half of the growth.
    pub is_external: bool,
}

impl DiskForecast {
    /// Records a sample, and returns a prediction if the disk will be full soon. `after_ms` is the setting
    /// `attention.after.ms`.
    pub fn observe(&mut self, sample: DiskSample, after_ms: i64) -> Option<Filling> {
        push_thinned(&mut self.samples, sample);
        let shortest_ms = (2 * after_ms).max(TREND_MS_MIN);
        // Growth that has ended must not be extended, however long it has lasted.
        let is_growing = self.fall(sample, shortest_ms).is_some();
        let trends = TREND_FACTORS.into_iter().filter(|_| is_growing);
        let filling = trends.filter_map(|factor| self.predict(sample, factor * shortest_ms)).next_back();
        self.since_ms = filling.map(|filling| self.since_ms.unwrap_or(filling.since_ms));
        Some(Filling { since_ms: self.since_ms?, ..filling? })
    }

    /// Returns the first sample of the last `trend_ms`, if the space has kept falling since then.
    fn fall(&self, latest: DiskSample, trend_ms: i64) -> Option<DiskSample> {
        let start_ms = latest.at_ms - trend_ms;
        let samples = self.samples.iter().rev().map(|sample| (sample.at_ms, sample.usable_bytes));
        let [first, second, last] = ranges_by_third(samples, start_ms, latest.at_ms)?;
        let is_falling = first.1 > second.1 && second.1 > last.1 && first.0 > last.1 && second.0 > last.0;
        self.samples.iter().copied().find(|sample| is_falling && sample.at_ms >= start_ms)
    }

    fn predict(&self, latest: DiskSample, trend_ms: i64) -> Option<Filling> {
        let first = self.fall(latest, trend_ms)?;
        let used_bytes = first.usable_bytes.checked_sub(latest.usable_bytes).filter(|bytes| *bytes > 0)?;
        let bytes_per_ms = used_bytes as f64 / (latest.at_ms - first.at_ms).max(1) as f64;
        let full_in_ms = (latest.usable_bytes as f64 / bytes_per_ms) as i64;
        let own_bytes = |sample: DiskSample| sample.records_bytes + sample.commit_log_bytes;
        let is_external = own_bytes(latest).saturating_sub(own_bytes(first)) < used_bytes / 2;
        let is_limited = !is_external && latest.growth_limit_bytes < latest.usable_bytes;
        (!is_limited && full_in_ms <= HORIZON_MS_MAX.min(EXTRAPOLATION_FACTOR * trend_ms)).then_some(
            Filling {
                since_ms: first.at_ms,
                full_in_seconds: full_in_ms as u64 / 1000,
                bytes_per_second: (bytes_per_ms * 1000.0) as u64,
                is_external,
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK_BYTES: u64 = 100_000_000_000;

    /// Samples a disk every five seconds, and returns the last prediction. `used` maps the seconds since the start to
    /// megabytes of records.
    fn forecast(seconds: u64, growth_limit_bytes: u64, used: impl Fn(u64) -> u64) -> Option<Filling> {
        let mut disk = DiskForecast::default();
        let sample = |at_s: u64| {
            let records_bytes = used(at_s) * 1_000_000;
            let usable_bytes = DISK_BYTES - records_bytes;
            let at_ms = at_s as i64 * 1000;
            let sample =
                DiskSample { at_ms, usable_bytes, records_bytes, commit_log_bytes: 0, growth_limit_bytes };
            disk.observe(sample, 60_000)
        };
        (0..=seconds).step_by(5).map(sample).collect::<Vec<_>>().pop()?
    }

    #[test]
    fn steady_growth_gives_the_time_until_the_disk_is_full() {
        let filling = forecast(200, u64::MAX, |s| 100 * s).unwrap();
        assert_eq!((filling.full_in_seconds, filling.bytes_per_second), (800, 100_000_000));
    }

    #[test]
    fn slow_growth_is_reported_only_once_it_has_lasted() {
        assert_eq!(forecast(150, u64::MAX, |s| 2 * s), None);
        assert_eq!(forecast(2_000, u64::MAX, |s| 2 * s).unwrap().full_in_seconds, 48_000);
    }

    #[test]
    fn growing_commit_log_is_not_another_program() {
        let is_external = |commit_log_rate: u64| {
            let mut disk = DiskForecast::default();
            let sample = |at_s: u64| DiskSample {
                at_ms: at_s as i64 * 1000,
                usable_bytes: DISK_BYTES - 100_000_000 * at_s,
                records_bytes: 40_000_000 * at_s,
                commit_log_bytes: commit_log_rate * at_s,
                growth_limit_bytes: DISK_BYTES / 10,
            };
            let filling = (0..=200).step_by(5).filter_map(|at_s| disk.observe(sample(at_s), 60_000));
            filling.map(|filling| filling.is_external).max()
        };
        assert_eq!(is_external(60_000_000), None, "retention will limit it");
        assert_eq!(is_external(0), Some(true));
    }

    #[test]
    fn growth_that_ends_is_no_symptom() {
        assert_eq!(forecast(200, DISK_BYTES / 10, |s| 100 * s), None, "retention will limit it");
        assert_eq!(forecast(700, u64::MAX, |s| 100 * s.min(600)), None, "the load has stopped");
        assert_eq!(forecast(595, u64::MAX, |s| 50_000 + s % 10 * 100), None, "retention limits it");
    }
}
