//! Uncertain values.

/// An expected value with its lower and upper estimate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Range {
    pub(crate) low: f64,
    pub(crate) expected: f64,
    pub(crate) high: f64,
}

/// Selects one end of every cost, so that a plan can be computed for the best and the worst case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scenario {
    Optimistic,
    Expected,
    Pessimistic,
}

impl Range {
    pub(crate) const fn exact(value: f64) -> Self {
        Self { low: value, expected: value, high: value }
    }

    /// Returns the range from `value / factor` to `value * factor`.
    pub(crate) fn around(value: f64, factor: f64) -> Self {
        Self { low: value / factor, expected: value, high: value * factor }
    }

    /// Evaluates a cost in each scenario.
    pub(crate) fn from_fn(cost: impl Fn(Scenario) -> f64) -> Self {
        let expected = cost(Scenario::Expected);
        Self {
            low: cost(Scenario::Optimistic).min(expected),
            expected,
            high: cost(Scenario::Pessimistic).max(expected),
        }
    }

    pub(crate) fn at(self, scenario: Scenario) -> f64 {
        match scenario {
            Scenario::Optimistic => self.low,
            Scenario::Expected => self.expected,
            Scenario::Pessimistic => self.high,
        }
    }

    pub(crate) fn times(self, factor: f64) -> Self {
        Self::from_fn(|scenario| self.at(scenario) * factor)
    }

    /// Formats both ends, or one if they look the same.
    pub(crate) fn format(self, format: impl Fn(f64) -> String) -> String {
        let (low, high) = (format(self.low), format(self.high));
        if low == high { low } else { format!("{low} to {high}") }
    }
}
