//! Measures the model's error on the held-out workloads, which no fit uses.
//!
//! A prediction gets only the description of a workload and, for CPU and disk, its rate.

use super::model::{Limit, Model, Saturation};
use super::profile::{Case, Profile, Run};
use super::workload::Protocol;
use crate::number::median;

/// The fraction of the held-out predictions that a range covers.
const COVERAGE: f64 = 0.9;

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
    /// The relative difference between each run and the median of the others.
    deviations: Vec<f64>,
}

impl Prediction {
    fn new(case: &Case<'_>, metric: Metric, predicted: f64, measure: impl Fn(&Run) -> f64) -> Self {
        let values: Vec<f64> = case.runs.iter().map(|run| measure(run)).collect();
        let deviation = |index: usize| {
            let others = [&values[..index], &values[index + 1..]].concat();
            Some((values[index] / median(&others)? - 1.0).abs())
        };
        Self {
            name: case.name.to_owned(),
            protocol: case.workload.protocol,
            metric,
            predicted,
            measured: case.median(measure),
            limit: None,
            deviations: (0..values.len()).filter_map(deviation).collect(),
        }
    }

    pub(super) fn error(&self) -> f64 {
        self.predicted / self.measured - 1.0
    }
}

/// The predictions for the held-out workloads.
#[derive(Debug)]
pub(crate) struct Validation {
    pub(super) predictions: Vec<Prediction>,
}

/// A summary of absolute relative errors.
pub(super) struct Errors {
    pub(super) count: usize,
    pub(super) median: Option<f64>,
    pub(super) max: Option<f64>,
    /// The median difference between a run and the other runs of its case.
    pub(super) noise: Option<f64>,
}

/// Fits the model to the calibration workloads, and predicts the held-out ones.
///
/// # Errors
/// Fails if the profile lacks the runs for a part of the model.
pub(crate) fn fit_and_validate(profile: &Profile) -> Result<(Model, Validation), String> {
    let model = Model::fit(profile)?;
    let mut predictions = Vec::new();
    for case in profile.cases().filter(|case| case.is_held_out) {
        let (workload, cluster) = (&case.workload, case.cluster);
        if case.rate.is_some() {
            // The achieved rate is the input, because random arrivals deviate from the nominal one.
            let rate = case.records_per_s();
            let usage = model.usage(workload, cluster, rate);
            let cpu = |run: &Run| run.cpu_s / run.records * rate;
            predictions.push(Prediction::new(&case, Metric::Cpu, usage.cpu_cores, cpu));
            let disk = |run: &Run| run.disk_bytes / run.records * rate / 1e6;
            predictions.push(Prediction::new(&case, Metric::Disk, usage.disk_bytes_per_s / 1e6, disk));
        } else {
            let Saturation { records_per_s: rate, limit, .. } =
                model.saturation(workload, cluster, &model.host);
            let mb = workload.record_bytes / 1e6;
            let prediction =
                Prediction::new(&case, Metric::Saturation, rate * mb, |run| run.records / run.seconds * mb);
            predictions.push(Prediction { limit: Some(limit), ..prediction });
        }
    }
    Ok((model, Validation { predictions }))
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

    /// Returns the factor within which nine of ten predictions of `metrics` agree with their measurements.
    pub(super) fn error_factor(&self, metrics: &[Metric]) -> f64 {
        let chosen = self.predictions.iter().filter(|prediction| metrics.contains(&prediction.metric));
        let mut factors: Vec<f64> =
            chosen.map(|each| (each.predicted / each.measured).ln().abs().exp()).collect();
        factors.sort_by(f64::total_cmp);
        let rank = (factors.len() as f64 * COVERAGE).ceil() as usize;
        factors.get(rank.saturating_sub(1)).copied().unwrap_or(1.0)
    }
}
