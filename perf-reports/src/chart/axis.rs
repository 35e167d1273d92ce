//! Chart axes: maps values to positions between 0 and 1, and chooses the tick labels.

use crate::number::tick;

/// The scale of an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scale {
    /// A linear scale that always starts at zero.
    Linear,
    /// A logarithmic scale. Only positive values can be plotted.
    Log,
    /// A percentile scale on which each additional nine (90, 99, 99.9) takes the same distance.
    Nines,
}

/// An axis whose range covers all the values that it was built from.
#[derive(Clone, Debug)]
pub(crate) struct Axis {
    pub(crate) label: String,
    pub(super) scale: Scale,
    from: f64,
    to: f64,
    ticks: Vec<(f64, String)>,
}

/// Approximate number of ticks on an axis.
const TICKS: f64 = 5.0;

/// The fraction of a percentile axis beyond which a label would overlap the "max" label.
const LABELS_END: f64 = 0.89;

/// The distance between the last percentile and the maximum, in nines.
const MAXIMUM_GAP: f64 = 0.5;

impl Axis {
    /// Builds an axis that covers `values`, ignoring those that cannot be plotted on the scale.
    pub(crate) fn covering(
        label: impl Into<String>,
        scale: Scale,
        values: impl IntoIterator<Item = f64>,
    ) -> Self {
        let mut min = f64::INFINITY;
        let mut max = f64::NEG_INFINITY;
        for value in values {
            let value = if scale == Scale::Nines { nines(value) } else { value };
            if value.is_finite() && (scale != Scale::Log || value > 0.0) {
                min = min.min(value);
                max = max.max(value);
            }
        }
        let (from, to, ticks) = match scale {
            Scale::Linear => linear(max),
            Scale::Log => log(min, max),
            Scale::Nines => percentiles(max),
        };
        Self { label: label.into(), scale, from, to, ticks }
    }

    /// Returns the position of `value` from 0 to 1, or `None` if it cannot be plotted.
    pub(crate) fn position(&self, value: f64) -> Option<f64> {
        let (value, from, to) = match self.scale {
            Scale::Linear => (value, self.from, self.to),
            Scale::Log if value > 0.0 => (value.log10(), self.from.log10(), self.to.log10()),
            Scale::Log => return None,
            Scale::Nines => (nines(value), self.from, self.to),
        };
        // The 100th percentile has infinitely many nines, so it is clamped to the end of the axis.
        (!value.is_nan()).then(|| ((value - from) / (to - from)).clamp(0.0, 1.0))
    }

    /// Returns the position and label of each tick.
    pub(crate) fn ticks(&self) -> impl Iterator<Item = (f64, &str)> {
        self.ticks.iter().filter_map(|(value, text)| Some((self.position(*value)?, text.as_str())))
    }
}

fn nines(percent: f64) -> f64 {
    -(1.0 - percent / 100.0).max(0.0).log10()
}

/// Rounds up to the nearest 1, 2 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let decade = 10_f64.powf(value.log10().floor());
    let steps = [1.0, 2.0, 5.0, 10.0];
    let step = steps.iter().find(|step| **step * decade >= value * (1.0 - 1e-9));
    step.copied().unwrap_or(10.0) * decade
}

/// Rounds down to the nearest 1, 2 or 5 times a power of ten.
fn round_down(value: f64) -> f64 {
    let decade = 10_f64.powf((value.log10() + 1e-9).floor());
    let step = [5.0, 2.0, 1.0].into_iter().find(|step| step * decade <= value * (1.0 + 1e-9));
    step.unwrap_or(1.0) * decade
}

fn linear(max: f64) -> (f64, f64, Vec<(f64, String)>) {
    let max = if max.is_finite() && max > 0.0 { max } else { 1.0 };
    let step = round_up(max / TICKS);
    let count = (max / step - 1e-9).ceil().max(1.0) as usize;
    let ticks: Vec<(f64, String)> =
        (0..=count).map(|index| index as f64 * step).map(|value| (value, tick(value))).collect();
    (0.0, count as f64 * step, ticks)
}

fn log(min: f64, max: f64) -> (f64, f64, Vec<(f64, String)>) {
    let (min, max) = if min.is_finite() { (min, max) } else { (1.0, 10.0) };
    let from = round_down(min);
    let mut to = round_up(max);
    if to <= from {
        to = round_up(from * 1.5);
    }
    let decades = (to / from).log10();
    let values: Vec<f64> = if decades < 1.7 {
        std::iter::successors(Some(from), |value| Some(round_up(value * 1.5)))
            .take_while(|value| *value <= to * 1.001)
            .collect()
    } else {
        let first = 10_f64.powf((from.log10() - 1e-9).ceil());
        let step = 10_f64.powf((decades / (TICKS + 1.0)).ceil());
        std::iter::successors(Some(first), |value| Some(value * step))
            .take_while(|value| *value <= to * 1.001)
            .collect()
    };
    (from, to, values.into_iter().map(|value| (value, tick(value))).collect())
}

fn percentiles(max: f64) -> (f64, f64, Vec<(f64, String)>) {
    let max = if max.is_finite() { max.max(2.0) } else { 2.0 };
    let standard = [0.0, 50.0, 90.0, 99.0, 99.9, 99.99, 99.999, 99.9999];
    let mut ticks: Vec<(f64, String)> = standard
        .into_iter()
        .filter(|percent| nines(*percent) <= (max + 1e-6).min((max + MAXIMUM_GAP) * LABELS_END))
        .map(|percent| (percent, format!("{percent}")))
        .collect();
    ticks.push((100.0, "max".to_owned()));
    (0.0, max + MAXIMUM_GAP, ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_near(found: Option<f64>, expected: f64) {
        let found = found.expect("the value must be plottable");
        assert!((found - expected).abs() < 1e-6, "{found} is not {expected}");
    }

    fn texts(axis: &Axis) -> Vec<&str> {
        axis.ticks().map(|(_, text)| text).collect()
    }

    #[test]
    fn linear_axis_starts_at_zero_and_covers_all_values() {
        let axis = Axis::covering("MB", Scale::Linear, [80.0, 93.0]);
        assert_eq!(texts(&axis), ["0", "20", "40", "60", "80", "100"]);
        assert_near(axis.position(0.0), 0.0);
        assert_near(axis.position(50.0), 0.5);
    }

    #[test]
    fn log_axis_spaces_decades_evenly() {
        let axis = Axis::covering("ms", Scale::Log, [0.1, 3.0, 1000.0]);
        assert_near(axis.position(0.1), 0.0);
        assert_near(axis.position(10.0), 0.5);
        assert_near(axis.position(1000.0), 1.0);
        assert_eq!(axis.position(0.0), None, "zero cannot be plotted");
        assert_eq!(texts(&axis), ["0.1", "1", "10", "100", "1000"]);
    }

    #[test]
    fn narrow_log_axis_has_ticks() {
        let axis = Axis::covering("ms", Scale::Log, [1.2, 8.0]);
        assert_eq!(texts(&axis), ["1", "2", "5", "10"]);
        let one_value = Axis::covering("ms", Scale::Log, [5.0, 5.0]);
        assert_near(one_value.position(5.0), 0.0);
        assert!(one_value.ticks().count() >= 2);
    }

    #[test]
    fn percentile_axis_spaces_nines_evenly_and_ends_at_max() {
        let axis = Axis::covering("percentile", Scale::Nines, [0.0, 90.0, 99.9, 100.0]);
        let step = axis.position(99.0).unwrap() - axis.position(90.0).unwrap();
        assert_near(axis.position(99.9), axis.position(99.0).unwrap() + step);
        assert_near(axis.position(100.0), 1.0);
        assert_eq!(texts(&axis).last(), Some(&"max"));
        assert!(!texts(&axis).contains(&"99.99"), "no tick beyond the data");
        let long = Axis::covering("percentile", Scale::Nines, [0.0, 99.999, 100.0]);
        assert_eq!(texts(&long)[4..], ["99.9", "99.99", "max"], "no tick may overlap the max label");
    }

    #[test]
    fn axis_without_finite_values_is_valid() {
        for scale in [Scale::Linear, Scale::Log, Scale::Nines] {
            let axis = Axis::covering("", scale, [f64::NAN, f64::INFINITY]);
            assert!(axis.ticks().all(|(position, _)| (0.0..=1.0).contains(&position)), "{scale:?}");
        }
    }
}
