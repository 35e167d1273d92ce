//! Fits the model, and measures its error on cases that the fit has not seen.
//!
//! A prediction gets only the description of a workload and, for CPU and disk, its rate.

use super::model::{Limit, Model};
use super::profile::{Case, Profile};
use super::workload::Protocol;
use crate::number::median;

/// The fraction of the predictions that a range covers.
const COVERAGE: f64 = 0.9;

/// The fewest cases from which the model's error can be estimated.
pub(super) const CASES_MIN: usize = 8;

/// The most cases that are left out of the fit in turn, each of which takes a fit of its own.
const LEFT_OUT_MAX: usize = 40;

/// The error that is assumed if it is unknown.
pub(super) const UNKNOWN_ERROR_FACTOR: f64 = 2.0;

/// Measurements, the model that was fitted to them, and its error.
#[derive(Debug)]
pub(crate) struct Calibration {
    pub(super) profile: Profile,
    pub(super) model: Model,
    pub(crate) validation: Validation,
}

impl Calibration {
    /// Fits the model and predicts the held-out cases. If there are none, it predicts each case from the others.
    pub(crate) fn new(profile: Profile) -> Self {
        let (held_out, fitted): (Vec<&Case>, Vec<&Case>) =
            profile.cases.iter().partition(|case| case.is_held_out);
        let model = Model::fit(&fitted, profile.disk);
        let mut predictions: Vec<Prediction> =
            held_out.iter().flat_map(|case| predict(&model, case)).collect();
        if held_out.is_empty() && fitted.len() >= CASES_MIN {
            for index in (0..fitted.len()).step_by(fitted.len().div_ceil(LEFT_OUT_MAX)) {
                let others = [&fitted[..index], &fitted[index + 1..]].concat();
                predictions.extend(predict(&Model::fit(&others, profile.disk), fitted[index]));
            }
        }
        let validation = Validation { predictions, warnings: profile.warnings.clone() };
        Self { profile, model, validation }
    }

    /// Lists the fitted parameters by name.
    pub(super) fn parameters(&self) -> Vec<(String, f64)> {
        let fitted = Protocol::ALL.map(|protocol| (protocol, self.profile.fitted(protocol)));
        let measured = fitted.iter().filter(|(_, cases)| !cases.is_empty());
        measured.flat_map(|(protocol, cases)| self.model.parameters(*protocol, cases)).collect()
    }

    /// Predicts the cases of other runs. Runs that repeat a case give its median and its noise.
    pub(crate) fn check(&self, runs: Vec<Profile>) -> Validation {
        let mut all = Profile::default();
        for run in runs {
            all.warnings.extend(run.warnings);
            run.cases.into_iter().for_each(|case| all.add(case));
        }
        let predictions = all.cases.iter().flat_map(|case| predict(&self.model, case)).collect();
        Validation { predictions, warnings: all.warnings }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    /// The broker's CPU time at a fixed rate.
    Cpu,
    /// The bytes written to disk at a fixed rate.
    Disk,
    /// The throughput of producers that send as fast as they can.
    Saturation,
}

impl Metric {
    pub(super) const ALL: [Self; 3] = [Self::Cpu, Self::Disk, Self::Saturation];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Disk => "disk bytes",
            Self::Saturation => "saturation",
        }
    }

    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Cpu => "cpu_cores",
            Self::Disk => "disk_mb_per_s",
            Self::Saturation => "saturation_mb_per_s",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Cpu => "cores",
            Self::Disk => "disk MB/s",
            Self::Saturation => "max MB/s",
        }
    }
}

/// A predicted value, and the median of its measurements.
#[derive(Clone, Debug)]
pub(super) struct Prediction {
    pub(super) name: String,
    protocol: Protocol,
    pub(super) metric: Metric,
    pub(super) predicted: f64,
    pub(super) measured: f64,
    /// The predicted cause of saturation.
    pub(super) limit: Option<Limit>,
    /// The relative difference between each sample and the median of the others.
    deviations: Vec<f64>,
}

impl Prediction {
    /// Returns `None` if nothing was measured.
    fn new(case: &Case, metric: Metric, predicted: f64, values: Vec<f64>) -> Option<Self> {
        let deviation = |index: usize| {
            let others = [&values[..index], &values[index + 1..]].concat();
            Some((values[index] / median(&others)? - 1.0).abs())
        };
        Some(Self {
            name: case.name.clone(),
            protocol: case.workload().protocol,
            metric,
            predicted,
            measured: median(&values).filter(|measured| *measured > 0.0)?,
            limit: None,
            deviations: (0..values.len()).filter_map(deviation).collect(),
        })
    }

    pub(super) fn error(&self) -> f64 {
        self.predicted / self.measured - 1.0
    }

    /// Returns the median difference between a sample and the others, if there are several.
    pub(super) fn noise(&self) -> Option<f64> {
        median(&self.deviations)
    }
}

/// Predictions for cases that were not fitted.
#[derive(Debug)]
pub(crate) struct Validation {
    pub(super) predictions: Vec<Prediction>,
    /// The reasons to trust the measurements of those cases less.
    pub(super) warnings: Vec<String>,
}

/// A summary of absolute relative errors.
pub(super) struct Errors {
    pub(super) count: usize,
    pub(super) median: Option<f64>,
    pub(super) max: Option<f64>,
    /// The median difference between a run and the other runs of its case.
    pub(super) noise: Option<f64>,
}

fn predict(model: &Model, case: &Case) -> Vec<Prediction> {
    if case.is_saturated {
        let saturation = model.saturation(case.workload(), &case.cluster);
        let mb = case.workload().record_bytes / 1e6;
        let measured = case.samples.iter().map(|sample| sample.records_per_s * mb).collect();
        let prediction = Prediction::new(case, Metric::Saturation, saturation.records_per_s * mb, measured);
        return Vec::from_iter(prediction.map(|found| Prediction { limit: Some(saturation.limit), ..found }));
    }
    // The achieved rate is the input, because random arrivals deviate from the nominal one.
    let usage = model.usage(&case.loads(), &case.cluster);
    let written = case.values(|sample| Some(sample.disk_bytes_per_s? / 1e6));
    let predictions = [
        Prediction::new(case, Metric::Cpu, usage.cpu_cores, case.values(|sample| Some(sample.cpu_cores))),
        Prediction::new(case, Metric::Disk, usage.disk_bytes_per_s / 1e6, written),
    ];
    predictions.into_iter().flatten().collect()
}

impl Validation {
    /// Summarizes the errors of a metric, for one protocol or for all.
    pub(super) fn errors(&self, metric: Metric, protocol: Option<Protocol>) -> Errors {
        let is_chosen =
            |each: &&Prediction| each.metric == metric && protocol.is_none_or(|only| each.protocol == only);
        let chosen = || self.predictions.iter().filter(is_chosen);
        let errors: Vec<f64> = chosen().map(|prediction| prediction.error().abs()).collect();
        let deviations: Vec<f64> = chosen().flat_map(|prediction| prediction.deviations.clone()).collect();
        Errors {
            count: errors.len(),
            median: median(&errors),
            max: errors.iter().copied().reduce(f64::max),
            noise: median(&deviations),
        }
    }

    /// Returns the factor within which nine of ten predictions of `metrics` agree with their measurements, or `None`
    /// if there are too few.
    pub(super) fn error_factor(&self, metrics: &[Metric]) -> Option<f64> {
        let chosen = self.predictions.iter().filter(|prediction| metrics.contains(&prediction.metric));
        let mut factors: Vec<f64> =
            chosen.map(|each| (each.predicted / each.measured).ln().abs().exp()).collect();
        factors.sort_by(f64::total_cmp);
        let rank = (factors.len() as f64 * COVERAGE).ceil() as usize;
        (factors.len() >= CASES_MIN).then(|| factors[rank - 1])
    }
}
