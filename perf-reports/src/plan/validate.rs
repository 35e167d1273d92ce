//! Measures the model's error by comparing predictions with measurements for points that were not used for
//! fitting.
//!
//! If the profile has held-out points, the model fitted to the other points predicts them. Otherwise,
//! leave-one-out cross-validation is used per case. Repeated points of one case are compared by their
//! medians.
//!
//! A point's CPU per GB and CPU per request have the same relative error, so each point counts toward only
//! one of them: per GB if its requests are at least [`LARGE_REQUEST_BYTES`], and per request otherwise.

use std::collections::BTreeMap;

use super::model::{HostCapacity, Model, SATURATION_THRESHOLD, shape};
use super::profile::{Point, Profile, Role};
use crate::document::Table;
use crate::number::{median, significant};

/// Points with requests of at least this size are evaluated per GB.
const LARGE_REQUEST_BYTES: f64 = 16_384.0;

/// Latency predictions are evaluated only below this fraction of saturation.
const LATENCY_LOAD_MAX: f64 = 0.7;

/// The error factor that is assumed for a metric that could not be validated.
const UNVALIDATED_FACTOR: f64 = 2.0;

/// A metric on which the model is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValidatedMetric {
    CpuPerGb,
    CpuPerRequest,
    Saturation,
    P99,
}

impl ValidatedMetric {
    pub(crate) const ALL: [Self; 4] = [Self::CpuPerGb, Self::CpuPerRequest, Self::Saturation, Self::P99];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::CpuPerGb => "CPU s/GB",
            Self::CpuPerRequest => "CPU µs/request",
            Self::Saturation => "saturation, MB/s",
            Self::P99 => "p99 below 70 % load, ms",
        }
    }

    /// Returns the metric's JSON key.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::CpuPerGb => "cpu_s_per_gb",
            Self::CpuPerRequest => "cpu_us_per_request",
            Self::Saturation => "saturation_mb_per_s",
            Self::P99 => "p99_ms",
        }
    }
}

/// The predicted and measured value of one metric for one case. For repeated measurements, both are medians.
#[derive(Clone, Debug)]
pub(crate) struct Prediction {
    pub(crate) case: String,
    pub(crate) metric: ValidatedMetric,
    pub(crate) predicted: f64,
    pub(crate) measured: f64,
}

impl Prediction {
    /// Returns the relative error. A positive value means that the prediction is too high.
    pub(crate) fn error(&self) -> f64 {
        self.predicted / self.measured - 1.0
    }
}

/// The errors of a model on points that it was not fitted to.
#[derive(Clone, Debug)]
pub(crate) struct Validation {
    /// Whether held-out points were used. If `false`, leave-one-out cross-validation was used.
    pub(crate) held_out: bool,
    pub(crate) predictions: Vec<Prediction>,
    /// The median relative difference between repeated measurements, which bounds the accuracy of any model
    /// on a single run.
    noise: Vec<(ValidatedMetric, f64)>,
    unthrottled_points: usize,
    /// The number of unthrottled points that left the host's CPU and disk idle.
    unsaturated_points: usize,
}

/// Fits the model to a profile and validates it.
pub(crate) fn fit_and_validate(profile: &Profile) -> Result<(Model, Validation), String> {
    let calibration = profile.points(Role::Calibration);
    let host = HostCapacity {
        cores: profile.broker.cores,
        host_cores: (profile.host.cores as f64).max(profile.broker.cores),
        append_bytes_per_s: profile.limits.append_bytes_per_s,
    };
    let model = Model::fit(&calibration, host)?;
    let held_out = profile.points(Role::HeldOut);
    let mut predictions = Vec::new();
    if held_out.is_empty() {
        for (case, repeats) in by_case(&calibration) {
            let others: Vec<&Point> =
                calibration.iter().copied().filter(|point| point.case() != case).collect();
            // Skip this case if the model cannot be fitted without it, as when it is the only saturated
            // point.
            if let Ok(model_without_case) = Model::fit(&others, host) {
                evaluate_case(&model_without_case, &repeats, host.cores, &mut predictions);
            }
        }
    } else {
        for repeats in by_case(&held_out).values() {
            evaluate_case(&model, repeats, host.cores, &mut predictions);
        }
    }
    let noise = noise(&model, &profile.points.iter().collect::<Vec<_>>(), host.cores);
    let unthrottled: Vec<&Point> = profile.points.iter().filter(|point| point.saturated).collect();
    let idle = unthrottled.iter().filter(|point| !model.is_saturated(point, host.cores)).count();
    Ok((
        model,
        Validation {
            held_out: !held_out.is_empty(),
            predictions,
            noise,
            unthrottled_points: unthrottled.len(),
            unsaturated_points: idle,
        },
    ))
}

fn by_case<'a>(points: &[&'a Point]) -> BTreeMap<&'a str, Vec<&'a Point>> {
    let mut cases: BTreeMap<&str, Vec<&Point>> = BTreeMap::new();
    for point in points {
        cases.entry(point.case()).or_default().push(point);
    }
    cases
}

/// Returns `(metric, predicted, measured)` for each metric that applies to a point.
fn evaluate_point(model: &Model, point: &Point, cores: f64) -> Vec<(ValidatedMetric, f64, f64)> {
    let work = point.work(cores);
    let bytes = point.written.bytes + point.read.bytes;
    let requests = point.written.requests + point.read.requests;
    // CPU seconds per million requests equal microseconds per request.
    let (metric, quantity) = if bytes / requests >= LARGE_REQUEST_BYTES {
        (ValidatedMetric::CpuPerGb, bytes / 1e9)
    } else {
        (ValidatedMetric::CpuPerRequest, requests / 1e6)
    };
    let mut results = vec![(metric, model.cpu_s(&work) / quantity, point.broker.cpu_s / quantity)];
    if model.is_saturated(point, cores) {
        let rate = bytes / 1e6 / point.seconds;
        results.push((ValidatedMetric::Saturation, rate * model.saturation(&work), rate));
    }
    if let Some(measured) = point.latency_ms {
        let utilization = model.utilization(point, cores);
        let predicted = model.latency(&shape(point), utilization).filter(|_| utilization < LATENCY_LOAD_MAX);
        if let Some(predicted) = predicted {
            results.push((ValidatedMetric::P99, predicted.p99, measured.p99));
        }
    }
    results.retain(|(_, predicted, measured)| predicted.is_finite() && *measured > 0.0);
    results
}

/// Appends one prediction per metric for the case whose points are `repeats`.
fn evaluate_case(model: &Model, repeats: &[&Point], cores: f64, predictions: &mut Vec<Prediction>) {
    for metric in ValidatedMetric::ALL {
        let results = repeats.iter().flat_map(|point| evaluate_point(model, point, cores));
        let pairs: Vec<(f64, f64)> =
            results.filter(|result| result.0 == metric).map(|result| (result.1, result.2)).collect();
        let predicted = median(&pairs.iter().map(|pair| pair.0).collect::<Vec<_>>());
        let measured = median(&pairs.iter().map(|pair| pair.1).collect::<Vec<_>>());
        if let Some((predicted, measured)) = predicted.zip(measured) {
            predictions.push(Prediction { case: repeats[0].case().to_owned(), metric, predicted, measured });
        }
    }
}

/// Returns, for each metric, the median relative difference between a point and the median of the other
/// points of its case.
fn noise(model: &Model, points: &[&Point], cores: f64) -> Vec<(ValidatedMetric, f64)> {
    let mut differences: Vec<(ValidatedMetric, f64)> = Vec::new();
    for repeats in by_case(points).values() {
        for metric in ValidatedMetric::ALL {
            let results = repeats.iter().flat_map(|point| evaluate_point(model, point, cores));
            let measured: Vec<f64> =
                results.filter(|result| result.0 == metric).map(|result| result.2).collect();
            for (index, value) in measured.iter().enumerate() {
                let mut others = measured.clone();
                others.remove(index);
                if let Some(other) = median(&others) {
                    differences.push((metric, (value / other - 1.0).abs()));
                }
            }
        }
    }
    let median_difference = |metric| {
        let of_metric: Vec<f64> =
            differences.iter().filter(|entry| entry.0 == metric).map(|entry| entry.1).collect();
        Some((metric, median(&of_metric)?))
    };
    ValidatedMetric::ALL.into_iter().filter_map(median_difference).collect()
}

impl Validation {
    /// Returns the median absolute relative error for `metric`, and the number of predictions.
    pub(crate) fn median_error(&self, metric: ValidatedMetric) -> Option<(f64, usize)> {
        let errors: Vec<f64> = self
            .predictions
            .iter()
            .filter(|prediction| prediction.metric == metric)
            .map(|prediction| prediction.error().abs())
            .collect();
        Some((median(&errors)?, errors.len()))
    }

    /// Returns the factor within which nine of ten predictions of `metrics` matched their measurement, or the
    /// variation between repeated measurements if that is larger.
    pub(crate) fn error_factor(&self, metrics: &[ValidatedMetric]) -> f64 {
        let relevant = self.predictions.iter().filter(|prediction| metrics.contains(&prediction.metric));
        let ratios = relevant.map(|prediction| prediction.predicted / prediction.measured);
        let mut factors: Vec<f64> = ratios.map(|ratio| ratio.max(ratio.recip())).collect();
        factors.sort_by(f64::total_cmp);
        let error = factors.get(factors.len() * 9 / 10).copied().unwrap_or(UNVALIDATED_FACTOR);
        metrics.iter().filter_map(|metric| Some(1.0 + self.noise_of(*metric)?)).fold(error, f64::max)
    }

    /// Summarizes the model's errors for inclusion in every plan.
    pub(crate) fn summary(&self) -> String {
        let errors: Vec<String> = ValidatedMetric::ALL
            .into_iter()
            .map(|metric| match self.median_error(metric) {
                Some((error, count)) => format!("{} {:.0} % ({count} points)", metric.label(), error * 100.0),
                None => format!("{} unknown (no points)", metric.label()),
            })
            .collect();
        let how = if self.held_out {
            "of points held out of the fit"
        } else {
            "under leave-one-out cross-validation"
        };
        format!("Median error {how}: {}.{}{}", errors.join("; "), self.noise_note(), self.unsaturated_note())
    }

    /// Describes the unthrottled points that were not treated as saturated.
    fn unsaturated_note(&self) -> String {
        match (self.unsaturated_points, self.unthrottled_points) {
            (0, _) => String::new(),
            (idle, total) => format!(
                " {idle} of {total} unthrottled points left more than {:.0} % of CPU and disk unused; \
                 something else limited them, so they are not treated as saturated.",
                (1.0 - SATURATION_THRESHOLD) * 100.0
            ),
        }
    }

    /// Describes the run-to-run variation, which bounds the accuracy of any prediction.
    fn noise_note(&self) -> String {
        if self.noise.is_empty() {
            return String::new();
        }
        let parts =
            self.noise.iter().map(|(metric, share)| format!("{} {:.0} %", metric.label(), share * 100.0));
        format!(" Median variation between repeated measurements: {}.", parts.collect::<Vec<_>>().join("; "))
    }

    /// Returns the run-to-run variation of one metric.
    pub(crate) fn noise_of(&self, metric: ValidatedMetric) -> Option<f64> {
        self.noise.iter().find(|known| known.0 == metric).map(|known| known.1)
    }

    pub(crate) fn table(&self) -> Table {
        let mut table = Table::new(["point", "metric", "predicted", "measured", "error"]);
        for prediction in &self.predictions {
            table.row([
                prediction.case.clone(),
                prediction.metric.label().to_owned(),
                significant(prediction.predicted),
                significant(prediction.measured),
                format!("{:+.0} %", prediction.error() * 100.0),
            ]);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::samples::{GroundTruth, truth};

    fn errors(truth: &GroundTruth, held_out: bool) -> Validation {
        let mut profile = truth.profile();
        if !held_out {
            profile.points.retain(|point| point.role == Role::Calibration);
        }
        let validation = fit_and_validate(&profile).unwrap().1;
        assert_eq!(validation.held_out, held_out);
        validation
    }

    #[test]
    fn noise_free_model_predicts_held_out_points() {
        for held_out in [true, false] {
            let validation = errors(&truth(), held_out);
            for (metric, max_error) in [
                (ValidatedMetric::CpuPerGb, 0.001),
                (ValidatedMetric::CpuPerRequest, 0.001),
                (ValidatedMetric::Saturation, 0.01),
                (ValidatedMetric::P99, 0.1),
            ] {
                let (error, count) = validation.median_error(metric).unwrap();
                assert!(error < max_error, "{metric:?} {error} of {count}, held out: {held_out}");
                assert!(count >= 2, "{metric:?}: {count}");
            }
        }
    }

    #[test]
    fn measurement_noise_shows_up_as_error() {
        let validation = errors(&GroundTruth { noise: 0.2, ..truth() }, true);
        let (error, _) = validation.median_error(ValidatedMetric::CpuPerGb).unwrap();
        assert!(error > 0.01, "20% noise must be visible: {error}");
        let mut profile = truth().profile();
        for point in profile.points.iter_mut().filter(|point| point.role == Role::HeldOut) {
            point.broker.cpu_s *= 2.0;
        }
        let (error, _) =
            fit_and_validate(&profile).unwrap().1.median_error(ValidatedMetric::CpuPerGb).unwrap();
        assert!((error - 0.5).abs() < 0.01, "the prediction must be half of the measurement: {error}");
    }

    #[test]
    fn repeated_points_use_their_median_and_report_noise() {
        let mut profile = truth().profile();
        let once = fit_and_validate(&profile).unwrap().1;
        assert!(once.noise.is_empty(), "no point was repeated");
        for factor in [1.1, 5.0] {
            let again = profile.points.clone().into_iter().filter(|point| point.case.is_none());
            let again: Vec<Point> = again
                .map(|mut point| {
                    point.case = Some(point.name.clone());
                    point.broker.cpu_s *= if point.role == Role::HeldOut { factor } else { 1.0 };
                    point
                })
                .collect();
            profile.points.extend(again);
        }
        let validation = fit_and_validate(&profile).unwrap().1;
        assert_eq!(validation.predictions.len(), once.predictions.len());
        let (error, _) = validation.median_error(ValidatedMetric::CpuPerGb).unwrap();
        assert!((error - (1.0 - 1.0 / 1.1)).abs() < 0.001, "the median of 1, 1.1 and 5 is 1.1: {error}");
        assert!(validation.noise_of(ValidatedMetric::Saturation).unwrap() < 0.001);
        assert!(
            validation.summary().contains("variation between repeated measurements"),
            "{}",
            validation.summary()
        );
    }

    #[test]
    fn held_out_points_do_not_affect_the_fit() {
        let mut profile = truth().profile();
        let before = fit_and_validate(&profile).unwrap().0.costs;
        for point in profile.points.iter_mut().filter(|point| point.role == Role::HeldOut) {
            point.broker.cpu_s *= 100.0;
        }
        let after = fit_and_validate(&profile).unwrap().0.costs;
        assert!(before.iter().zip(after).all(|(before, after)| (before - after).abs() < 1e-12));
    }

    #[test]
    fn summary_lists_unknown_metrics_too() {
        let mut profile = truth().profile();
        for point in &mut profile.points {
            point.latency_ms = None;
        }
        let summary = fit_and_validate(&profile).unwrap().1.summary();
        assert!(
            summary.contains("p99 below 70 % load, ms unknown") && summary.contains("CPU s/GB 0 %"),
            "{summary}"
        );
    }
}
