//! Samples the resource usage of a process once per interval.

use reactor::Instant;
use serde_derive::Serialize;

use crate::process::Usage;
use crate::usage_source::UsageSource;

/// The process being sampled.
enum Target {
    Client,
    Broker(UsageSource),
}

/// A time series of one process's resource usage.
pub(crate) struct UsageSeries {
    target: Target,
    first: Option<(Instant, Usage)>,
    last: Option<(Instant, Usage)>,
    resident_bytes_max: u64,
    intervals: Vec<UsageInterval>,
}

/// An element of `usage.*.intervals` in the run file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct UsageInterval {
    start_s: f64,
    seconds: f64,
    cpu_s: f64,
    resident_bytes: u64,
    written_bytes: Option<u64>,
}

/// The `usage.client` or `usage.broker` object in the run file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct UsageRecord {
    source: &'static str,
    cpu_s: f64,
    resident_bytes_max: u64,
    written_bytes: Option<u64>,
    read_bytes: Option<u64>,
    intervals: Vec<UsageInterval>,
}

impl UsageSeries {
    /// Starts a series for loadgen itself.
    pub(crate) fn client(now: Instant) -> Self {
        Self::new(Target::Client, now)
    }

    pub(crate) fn broker(usage_source: UsageSource, now: Instant) -> Self {
        Self::new(Target::Broker(usage_source), now)
    }

    fn new(target: Target, now: Instant) -> Self {
        let mut series =
            Self { target, first: None, last: None, resident_bytes_max: 0, intervals: Vec::new() };
        series.sample(now, now);
        series
    }

    /// Takes a sample and adds an interval since the previous one. The sample is skipped if the process is
    /// unavailable, for example during a restart.
    pub(crate) fn sample(&mut self, started: Instant, now: Instant) {
        let usage = match &self.target {
            Target::Client => Usage::of_process("self").ok(),
            Target::Broker(usage_source) => usage_source.usage().ok().flatten(),
        };
        let Some(usage) = usage else { return };
        self.resident_bytes_max = self.resident_bytes_max.max(usage.resident_bytes_max);
        if let Some((before, last)) = self.last
            && now > before
        {
            self.intervals.push(UsageInterval {
                start_s: before.since(started).as_secs_f64(),
                seconds: now.since(before).as_secs_f64(),
                cpu_s: usage.cpu_seconds - last.cpu_seconds,
                resident_bytes: usage.resident_bytes,
                written_bytes: difference(last.written_bytes, usage.written_bytes),
            });
        }
        self.first.get_or_insert((now, usage));
        self.last = Some((now, usage));
    }

    /// Returns the totals and intervals, or `None` if no sample succeeded.
    pub(crate) fn finish(self) -> Option<UsageRecord> {
        let ((_, first), (_, last)) = self.first.zip(self.last)?;
        Some(UsageRecord {
            source: match &self.target {
                Target::Client => "proc",
                Target::Broker(usage_source) => usage_source.source(),
            },
            cpu_s: last.cpu_seconds - first.cpu_seconds,
            resident_bytes_max: self.resident_bytes_max,
            written_bytes: difference(first.written_bytes, last.written_bytes),
            read_bytes: difference(first.read_bytes, last.read_bytes),
            intervals: self.intervals,
        })
    }
}

fn difference(before: Option<u64>, after: Option<u64>) -> Option<u64> {
    before.zip(after).map(|(before, after)| after.saturating_sub(before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_add_up_to_total() {
        let start = reactor::now();
        let mut series = UsageSeries::client(start);
        let mut number = 1_u64;
        for _ in 0..3 {
            while reactor::now().since(start).as_millis() % 40 != 39 {
                number = number.wrapping_mul(3);
            }
            series.sample(start, reactor::now());
        }
        assert_ne!(number, 0);
        let record = series.finish().unwrap();
        let sum: f64 = record.intervals.iter().map(|interval| interval.cpu_s).sum();
        assert!((sum - record.cpu_s).abs() < 1e-6 && record.resident_bytes_max > 0);
        assert_eq!(record.source, "proc");
    }

    #[test]
    fn missing_process_has_no_usage() {
        let now = reactor::now();
        assert!(UsageSeries::broker(UsageSource::Process(0), now).finish().is_none());
    }
}
