//! Samples the resource usage of a process once per interval.

use reactor::Instant;
use serde_derive::{Deserialize, Serialize};

use crate::process::Usage;
use crate::serde_forms::{Name, name};
use crate::usage_source::UsageSource;

/// A time series of one process's resource usage.
pub(crate) struct UsageSeries {
    source: &'static str,
    first: Option<(Instant, Usage)>,
    last: Option<(Instant, Usage)>,
    /// Whether the latest sample failed, so that the totals would lack the end of the run.
    is_gone: bool,
    resident_bytes_max: u64,
    intervals: Vec<UsageInterval>,
}

/// An element of `usage.*.intervals` in the run file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UsageInterval {
    start_s: f64,
    seconds: f64,
    cpu_s: f64,
    resident_bytes: u64,
    written_bytes: Option<u64>,
}

/// The `usage.client` or `usage.broker` object in the run file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UsageRecord {
    #[serde(deserialize_with = "name")]
    source: Name,
    cpu_s: f64,
    resident_bytes_max: u64,
    written_bytes: Option<u64>,
    read_bytes: Option<u64>,
    intervals: Vec<UsageInterval>,
}

impl UsageRecord {
    pub(crate) fn total(&self) -> Usage {
        let Self { cpu_s: cpu_seconds, resident_bytes_max, written_bytes, read_bytes, .. } = *self;
        Usage { cpu_seconds, resident_bytes_max, resident_bytes: 0, written_bytes, read_bytes }
    }

    /// Adds the usage of a process that was sampled at the same times.
    pub(crate) fn plus(mut self, other: Self) -> Self {
        let sum = |one: Option<u64>, other: Option<u64>| Some(one? + other?);
        self.cpu_s += other.cpu_s;
        self.resident_bytes_max += other.resident_bytes_max;
        self.written_bytes = sum(self.written_bytes, other.written_bytes);
        self.read_bytes = sum(self.read_bytes, other.read_bytes);
        let mut others = other.intervals.into_iter();
        for (interval, other) in self.intervals.iter_mut().zip(&mut others) {
            interval.seconds = interval.seconds.max(other.seconds);
            interval.cpu_s += other.cpu_s;
            interval.resident_bytes += other.resident_bytes;
            interval.written_bytes = sum(interval.written_bytes, other.written_bytes);
        }
        self.intervals.extend(others);
        self
    }
}

impl UsageSeries {
    /// Starts a series for loadgen itself.
    pub(crate) fn client(now: Instant) -> Self {
        let mut series = Self::new("proc");
        series.sample(now, now);
        series
    }

    fn new(source: &'static str) -> Self {
        Self { source, first: None, last: None, is_gone: false, resident_bytes_max: 0, intervals: Vec::new() }
    }

    /// Takes a sample of loadgen itself.
    pub(crate) fn sample(&mut self, started: Instant, now: Instant) {
        self.add(Usage::of_process("self").ok(), started, now);
    }

    /// Adds an interval since the previous sample. `usage` is `None` if the process is unavailable, for example
    /// during a restart.
    fn add(&mut self, usage: Option<Usage>, started: Instant, now: Instant) {
        self.is_gone = usage.is_none();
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

    /// Returns the totals and intervals, or `None` if the last sample failed.
    pub(crate) fn finish(self) -> Option<UsageRecord> {
        let ((_, first), (_, last)) = self.first.zip(self.last).filter(|_| !self.is_gone)?;
        Some(UsageRecord {
            source: self.source,
            cpu_s: last.cpu_seconds - first.cpu_seconds,
            resident_bytes_max: self.resident_bytes_max,
            written_bytes: difference(first.written_bytes, last.written_bytes),
            read_bytes: difference(first.read_bytes, last.read_bytes),
            intervals: self.intervals,
        })
    }
}

/// The series of each measured broker, and of their sum.
pub(crate) struct BrokerSeries {
    brokers: UsageSource,
    each: Vec<UsageSeries>,
    sum: UsageSeries,
}

impl BrokerSeries {
    pub(crate) fn new(brokers: UsageSource, now: Instant) -> Self {
        let each = brokers.0.iter().map(|_| UsageSeries::new(brokers.source())).collect();
        let mut series = Self { each, sum: UsageSeries::new(brokers.source()), brokers };
        series.sample(now, now);
        series
    }

    pub(crate) fn sample(&mut self, started: Instant, now: Instant) {
        let samples: Vec<_> = self.brokers.0.iter().map(|broker| broker.usage().ok().flatten()).collect();
        self.sum.add(Usage::sum(&samples), started, now);
        self.each.iter_mut().zip(samples).for_each(|(series, usage)| series.add(usage, started, now));
    }

    /// Returns the sum, and the record of each broker.
    pub(crate) fn finish(self) -> (Option<UsageRecord>, Vec<Option<UsageRecord>>) {
        (self.sum.finish(), self.each.into_iter().map(UsageSeries::finish).collect())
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
    fn sum_is_unknown_if_a_broker_is_missing() {
        let brokers = UsageSource::new(&[std::process::id(), 0], &[]).unwrap().unwrap();
        let (sum, each) = BrokerSeries::new(brokers, reactor::now()).finish();
        assert!(sum.is_none() && each[0].is_some() && each[1].is_none());
    }

    #[test]
    fn usage_is_unknown_if_the_process_is_gone_at_the_end() {
        let now = reactor::now();
        let mut series = UsageSeries::client(now);
        series.add(None, now, now);
        assert!(series.finish().is_none());
    }
}
