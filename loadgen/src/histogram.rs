//! A latency histogram with three significant digits and a range of one microsecond to one hour.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hdrhistogram::serialization::{Deserializer as Decoder, Serializer as _, V2Serializer};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

/// A latency histogram. Each thread records into its own, and they are merged afterwards.
#[derive(Clone, Debug)]
pub(crate) struct Histogram {
    micros: hdrhistogram::Histogram<u64>,
}

/// The highest trackable latency. Higher values are clamped to it.
const MAX_LATENCY: Duration = Duration::from_secs(3600);

/// Precision of the histogram in significant decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The reported percentiles and their names.
pub(crate) const PERCENTILES: [(&str, f64); 5] =
    [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9), ("max", 100.0)];

impl Histogram {
    pub(crate) fn new() -> Self {
        let micros =
            hdrhistogram::Histogram::new_with_bounds(1, MAX_LATENCY.as_micros() as u64, SIGNIFICANT_DIGITS);
        // The bounds are valid constants, so this cannot fail.
        Self { micros: micros.unwrap_or_else(|error| unreachable!("histogram bounds: {error}")) }
    }

    /// Records `latency` `count` times, rounded up to whole microseconds.
    pub(crate) fn record(&mut self, latency: Duration, count: u64) {
        let micros = u64::try_from(latency.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX);
        self.micros.saturating_record_n(micros.max(1), count);
    }

    /// Merges `other` into this histogram.
    pub(crate) fn add(&mut self, other: &Self) {
        // Both histograms have the same bounds, so this cannot fail.
        let added = self.micros.add(&other.micros);
        assert!(added.is_ok());
    }

    /// Removes all recorded values.
    pub(crate) fn reset(&mut self) {
        self.micros.reset();
    }

    pub(crate) fn count(&self) -> u64 {
        self.micros.len()
    }

    /// Returns the latency at percentile `percent` in milliseconds, or 0 if the histogram is empty.
    pub(crate) fn percentile_ms(&self, percent: f64) -> f64 {
        if self.micros.is_empty() { 0.0 } else { self.micros.value_at_percentile(percent) as f64 / 1000.0 }
    }

    pub(crate) fn mean_ms(&self) -> f64 {
        self.micros.mean() / 1000.0
    }

    pub(crate) fn min_ms(&self) -> f64 {
        if self.micros.is_empty() { 0.0 } else { self.micros.min() as f64 / 1000.0 }
    }

    pub(crate) fn stdev_ms(&self) -> f64 {
        if self.micros.is_empty() { 0.0 } else { self.micros.stdev() / 1000.0 }
    }

    /// Returns `(percentile, milliseconds)` points for a percentile plot. The points approach 100 as closely
    /// as the sample count allows.
    pub(crate) fn spectrum(&self) -> Vec<(f64, f64)> {
        let mut percents = vec![0.0, 10.0, 20.0, 30.0, 40.0, 50.0, 60.0, 70.0, 80.0, 90.0];
        let mut tail_percent = 10.0;
        // Add three points per decade while the tail still contains more than one sample.
        while self.count() as f64 * tail_percent / 100.0 > 1.0 {
            percents.extend([0.5, 0.25, 0.1].map(|fraction| 100.0 - tail_percent * fraction));
            tail_percent /= 10.0;
        }
        percents.push(100.0);
        percents.into_iter().map(|percent| (percent, self.percentile_ms(percent))).collect()
    }

    /// Returns the underlying histogram, whose values are microseconds.
    pub(crate) fn as_micros(&self) -> &hdrhistogram::Histogram<u64> {
        &self.micros
    }
}

/// Uses the lossless standard encoding, in base64.
impl Serialize for Histogram {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut encoded = Vec::new();
        V2Serializer::new().serialize(&self.micros, &mut encoded).map_err(ser::Error::custom)?;
        serializer.serialize_str(&STANDARD.encode(encoded))
    }
}

impl<'de> Deserialize<'de> for Histogram {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let encoded = STANDARD.decode(String::deserialize(deserializer)?).map_err(de::Error::custom)?;
        let decoded = Decoder::new().deserialize(&mut encoded.as_slice()).map_err(de::Error::custom)?;
        let mut histogram = Self::new();
        histogram.micros.add(decoded).map_err(de::Error::custom)?;
        Ok(histogram)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram = Histogram::new();
        for ms in 1..=1000 {
            histogram.record(Duration::from_millis(ms), 1);
        }
        for (percent, expected) in [(50.0, 500.0), (99.0, 990.0), (100.0, 1000.0)] {
            let actual = histogram.percentile_ms(percent);
            assert!((actual - expected).abs() <= expected / 500.0, "{percent}: {actual}");
        }
    }

    #[test]
    fn histograms_merge() {
        let (mut one, mut two) = (Histogram::new(), Histogram::new());
        one.record(Duration::from_millis(1), 10);
        two.record(Duration::from_millis(9), 1);
        one.add(&two);
        assert_eq!(one.count(), 11);
        assert!(one.percentile_ms(100.0) > 8.9);
    }

    #[test]
    fn spectrum_ascends_to_max_with_resolution_of_sample_count() {
        let mut histogram = Histogram::new();
        for ms in 1..=1000 {
            histogram.record(Duration::from_millis(ms), 1);
        }
        let spectrum = histogram.spectrum();
        assert!(spectrum.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 <= pair[1].1));
        assert_eq!(spectrum.first().map(|(percent, _)| *percent), Some(0.0));
        assert!((spectrum.last().unwrap().1 - 1000.0).abs() < 2.0);
        let close = spectrum[spectrum.len() - 2].0;
        assert!((99.8..100.0).contains(&close), "{close}");
        assert_eq!(Histogram::new().spectrum().len(), 11, "spectrum of an empty histogram");
    }

    #[test]
    fn out_of_range_latencies_are_clamped() {
        let mut histogram = Histogram::new();
        histogram.record(Duration::ZERO, 1);
        histogram.record(Duration::MAX, 1);
        assert_eq!(histogram.count(), 2);
        assert!(histogram.percentile_ms(100.0) >= 3_600_000.0);
    }
}
