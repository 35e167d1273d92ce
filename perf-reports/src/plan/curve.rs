//! Measured latency as a function of utilization. Each series has its own curve, and predictions blend the
//! curves by how similar their workloads are.

use std::collections::BTreeMap;

use super::profile::Percentiles;

/// The workload parameters that determine how similar the latencies of two series are.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Shape {
    pub(crate) record_bytes: f64,
    pub(crate) batch_bytes: f64,
    pub(crate) partitions: f64,
    /// Bytes read per byte written.
    pub(crate) fan_out: f64,
}

impl Shape {
    /// Returns the squared distance on a logarithmic scale on which a factor of four is one unit.
    fn distance(&self, other: &Self) -> f64 {
        let squared_distance = |one: f64, other: f64| ((one / other).ln() / 4.0_f64.ln()).powi(2);
        squared_distance(self.record_bytes, other.record_bytes)
            + squared_distance(self.batch_bytes, other.batch_bytes)
            + squared_distance(self.partitions, other.partitions)
            + squared_distance(1.0 + self.fan_out, 1.0 + other.fan_out)
    }
}

/// The latency curves of all series.
#[derive(Clone, Debug, Default)]
pub(crate) struct Curves {
    series: BTreeMap<String, Curve>,
}

/// Added to squared distances so that an exact match gets a dominant but finite weight.
const DISTANCE_EPSILON: f64 = 1e-6;

/// The latency curve of one series.
#[derive(Clone, Debug, Default)]
struct Curve {
    /// The shape of each point.
    shapes: Vec<Shape>,
    /// The utilization and latency of each point.
    points: Vec<(f64, Percentiles)>,
    /// The natural logarithm of the p99 latency as a function of utilization.
    p99: MonotoneLine,
    /// The same for p99.9.
    p999: MonotoneLine,
}

impl Curves {
    /// Adds a measurement to `series`. Call [`Self::finish`] after the last one.
    pub(crate) fn add(&mut self, series: &str, shape: Shape, utilization: f64, latency: Percentiles) {
        let curve = self.series.entry(series.to_owned()).or_default();
        curve.shapes.push(shape);
        curve.points.push((utilization, latency));
    }

    /// Fits the curves to the added points.
    pub(crate) fn finish(&mut self) {
        for curve in self.series.values_mut() {
            let fit = |select: fn(&Percentiles) -> f64| {
                MonotoneLine::fit(
                    curve.points.iter().map(|(load, latency)| (*load, select(latency).ln())).collect(),
                )
            };
            let (p99, p999) = (fit(|latency| latency.p99), fit(|latency| latency.p999));
            (curve.p99, curve.p999) = (p99, p999);
        }
    }

    /// Predicts the latency of a workload at `utilization`. Returns `None` if the nearest series was not
    /// measured at such a high load.
    ///
    /// The result is the geometric mean of all series, weighted by their inverse squared distance to `shape`.
    pub(crate) fn at(&self, shape: &Shape, utilization: f64) -> Option<Percentiles> {
        let nearest = self.nearest(shape)?;
        nearest.p99.at(utilization)?;
        let (mut weights, mut p99, mut p999) = (0.0, 0.0, 0.0);
        for curve in self.series.values() {
            let (Some(ln_p99), Some(ln_p999)) = (curve.p99.at(utilization), curve.p999.at(utilization))
            else {
                continue;
            };
            let weight = 1.0 / (curve.distance(shape) + DISTANCE_EPSILON);
            weights += weight;
            p99 += weight * ln_p99;
            p999 += weight * ln_p999;
        }
        let p99 = (p99 / weights).exp();
        Some(Percentiles { p99, p999: (p999 / weights).exp().max(p99) })
    }

    /// Returns the lowest and highest measured utilization of the nearest series.
    pub(crate) fn range(&self, shape: &Shape) -> Option<(f64, f64)> {
        let line = &self.nearest(shape)?.p99;
        Some((line.points.first()?.0, line.points.last()?.0))
    }

    /// Returns the most similar series. Series with several loads are preferred, because a single point does
    /// not show where a curve ends.
    fn nearest(&self, shape: &Shape) -> Option<&Curve> {
        let is_single_point = |curve: &Curve| curve.points.len() == 1;
        self.series.values().min_by(|one, other| {
            is_single_point(one)
                .cmp(&is_single_point(other))
                .then(one.distance(shape).total_cmp(&other.distance(shape)))
        })
    }
}

impl Curve {
    /// Returns the distance to the closest of the series' points, whose shapes differ because batches grow
    /// with load.
    fn distance(&self, shape: &Shape) -> f64 {
        self.shapes.iter().map(|measured| measured.distance(shape)).fold(f64::INFINITY, f64::min)
    }
}

/// A non-decreasing, piecewise linear function.
#[derive(Clone, Debug, Default)]
struct MonotoneLine {
    points: Vec<(f64, f64)>,
}

impl MonotoneLine {
    /// Fits the closest non-decreasing line to `points` by isotonic regression (pool adjacent violators).
    fn fit(mut points: Vec<(f64, f64)>) -> Self {
        points.sort_by(|one, other| one.0.total_cmp(&other.0));
        // Each pool holds its number of points and the sum of their values.
        let mut pools: Vec<(usize, f64)> = Vec::new();
        for (_, value) in &points {
            pools.push((1, *value));
            while let [.., before, last] = pools.as_slice() {
                if before.1 / before.0 as f64 <= last.1 / last.0 as f64 {
                    break;
                }
                let joined = (before.0 + last.0, before.1 + last.1);
                pools.truncate(pools.len() - 2);
                pools.push(joined);
            }
        }
        let levels = pools.iter().flat_map(|(count, sum)| std::iter::repeat_n(sum / *count as f64, *count));
        let points = points.iter().zip(levels).map(|(point, level)| (point.0, level)).collect();
        Self { points }
    }

    /// Interpolates the value at `x`. Returns the first point's value below the range, and `None` above it.
    fn at(&self, x: f64) -> Option<f64> {
        let after = self.points.iter().position(|point| point.0 >= x)?;
        let (right_x, right_y) = self.points[after];
        let Some((left_x, left_y)) = after.checked_sub(1).map(|before| self.points[before]) else {
            return Some(right_y);
        };
        Some(left_y + (right_y - left_y) * (x - left_x) / (right_x - left_x))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(record_bytes: f64) -> Shape {
        Shape { record_bytes, batch_bytes: 16_384.0, partitions: 6.0, fan_out: 0.0 }
    }

    /// A series name, its record size, and its `(load, p99)` points.
    type TestSeries<'a> = (&'a str, f64, &'a [(f64, f64)]);

    fn curves(series: &[TestSeries<'_>]) -> Curves {
        let mut curves = Curves::default();
        for (name, record_bytes, points) in series {
            for (load, p99) in *points {
                curves.add(name, shape(*record_bytes), *load, Percentiles { p99: *p99, p999: p99 * 2.0 });
            }
        }
        curves.finish();
        curves
    }

    fn p99(curves: &Curves, record_bytes: f64, load: f64) -> Option<f64> {
        curves.at(&shape(record_bytes), load).map(|latency| latency.p99)
    }

    fn assert_near(found: Option<f64>, expected: f64) {
        let found = found.expect("expected a latency");
        assert!((found / expected - 1.0).abs() < 0.01, "{found} is not {expected}");
    }

    #[test]
    fn interpolates_between_measured_points() {
        let curves = curves(&[("a", 1000.0, &[(0.2, 1.0), (0.6, 4.0)])]);
        assert_near(p99(&curves, 1000.0, 0.2), 1.0);
        assert_near(p99(&curves, 1000.0, 0.4), 2.0);
        assert_near(p99(&curves, 1000.0, 0.1), 1.0);
        assert_eq!(p99(&curves, 1000.0, 0.61), None, "there is no prediction above the measured range");
        assert_eq!(curves.range(&shape(1000.0)), Some((0.2, 0.6)));
    }

    #[test]
    fn outlier_does_not_make_curve_decrease() {
        let curves = curves(&[("a", 1000.0, &[(0.2, 1.0), (0.4, 8.0), (0.5, 2.0), (0.6, 16.0)])]);
        assert_near(p99(&curves, 1000.0, 0.4), 4.0);
        assert_near(p99(&curves, 1000.0, 0.5), 4.0);
        assert_near(p99(&curves, 1000.0, 0.6), 16.0);
    }

    #[test]
    fn nearer_series_has_more_weight() {
        let curves =
            curves(&[("a", 100.0, &[(0.1, 1.0), (0.9, 1.0)]), ("b", 10_000.0, &[(0.1, 16.0), (0.9, 16.0)])]);
        assert_near(p99(&curves, 100.0, 0.5), 1.0);
        assert_near(p99(&curves, 1000.0, 0.5), 4.0);
        let closer = p99(&curves, 300.0, 0.5).unwrap();
        assert!(closer > 1.0 && closer < 4.0, "{closer}");
    }

    #[test]
    fn empty_curves_predict_nothing() {
        assert_eq!(p99(&Curves::default(), 100.0, 0.5), None);
    }

    #[test]
    fn single_point_series_does_not_limit_the_range() {
        let curves = curves(&[("a", 1000.0, &[(0.1, 1.0)]), ("b", 2000.0, &[(0.2, 2.0), (0.6, 8.0)])]);
        assert_near(p99(&curves, 1000.0, 0.1), 1.0);
        assert_near(p99(&curves, 1000.0, 0.4), 4.0);
        assert_eq!(p99(&curves, 1000.0, 0.7), None);
    }
}
