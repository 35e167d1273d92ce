//! The performance model fitted to a profile. It predicts a workload's CPU cost, the resulting utilization,
//! and the latency at that utilization.
//!
//! CPU time is linear in the work done: it is the sum over nine *terms* (see [`term`]) of a quantity, such as
//! GB written, times its *cost* in CPU seconds. Fitting finds the costs.
//!
//! `perf-reports/PROFILE_FORMAT.md` specifies the model, and [`super`] defines point, series and saturation.
//! This module knows nothing about nodes or user requirements.

use std::collections::BTreeMap;

use serde_derive::Deserialize;

use super::curve::{Curves, Shape};
use super::fit::non_negative;
use super::profile::{Percentiles, Point};
use super::range::Range;
use crate::number::median;

/// The number of cost terms in the model.
pub(crate) const TERMS: usize = 9;

/// The index of each term in an array of quantities or costs. Each name is the unit of the quantity, and the
/// cost is in CPU seconds per that unit.
pub(crate) mod term {
    pub(crate) const GB_WRITTEN: usize = 0;
    pub(crate) const MILLION_RECORDS_WRITTEN: usize = 1;
    pub(crate) const MILLION_BATCHES_WRITTEN: usize = 2;
    pub(crate) const MILLION_PRODUCE_REQUESTS: usize = 3;
    pub(crate) const GB_READ: usize = 4;
    pub(crate) const MILLION_FETCH_REQUESTS: usize = 5;
    pub(crate) const ELAPSED_SECONDS: usize = 6;
    pub(crate) const THOUSAND_PARTITION_SECONDS: usize = 7;
    pub(crate) const MILLION_GROUP_COMMITS: usize = 8;
}

/// The name of each cost, indexed by [`term`]. These are also JSON keys.
pub(crate) const TERM_NAMES: [&str; TERMS] = [
    "s per GB written",
    "s per million records written",
    "s per million batches written",
    "s per million produce requests",
    "s per GB read",
    "s per million fetch requests",
    "s per second",
    "s per thousand partitions and second",
    "s per million commits that requests share",
];

/// The minimum number of calibration points. Fewer cannot constrain nine costs.
const POINTS_MIN: usize = 6;

/// The utilization from which a host's resource counts as exhausted.
pub(crate) const SATURATION_THRESHOLD: f64 = 0.7;

/// Batch sizes within this factor of each other are assumed to have the same write amplification.
const SIMILAR_BATCH_FACTOR: f64 = 1.5;

/// The traffic in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) bytes: f64,
    pub(crate) records: f64,
    pub(crate) batches: f64,
    pub(crate) requests: f64,
}

/// The work that a broker did, or must do, in a period of time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Work {
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) seconds: f64,
    pub(crate) partitions: f64,
    /// The broker's number of cores.
    pub(crate) cores: f64,
    /// CPU seconds that the cost terms do not cover, such as those of TLS. They grow with the traffic.
    pub(crate) extra_cpu_s: f64,
}

impl Traffic {
    fn scaled(self, factor: f64) -> Self {
        Self {
            bytes: self.bytes * factor,
            records: self.records * factor,
            batches: self.batches * factor,
            requests: self.requests * factor,
        }
    }
}

impl Work {
    /// Returns the quantity for each cost term, given that a commit takes `commit_s` seconds.
    fn terms(&self, commit_s: f64) -> [f64; TERMS] {
        let Self { written, read, seconds, partitions, .. } = self;
        let mut terms = [0.0; TERMS];
        terms[term::GB_WRITTEN] = written.bytes / 1e9;
        terms[term::MILLION_RECORDS_WRITTEN] = written.records / 1e6;
        terms[term::MILLION_BATCHES_WRITTEN] = written.batches / 1e6;
        terms[term::MILLION_PRODUCE_REQUESTS] = written.requests / 1e6;
        terms[term::GB_READ] = read.bytes / 1e9;
        terms[term::MILLION_FETCH_REQUESTS] = read.requests / 1e6;
        terms[term::ELAPSED_SECONDS] = *seconds;
        terms[term::THOUSAND_PARTITION_SECONDS] = partitions * seconds / 1e3;
        terms[term::MILLION_GROUP_COMMITS] = self.commits(commit_s) / 1e6;
        terms
    }

    /// Returns how many cores the partitions can keep busy. Each partition is served by one core.
    fn busy_cores(&self) -> f64 {
        self.cores.min(self.partitions)
    }

    /// Estimates the number of group commits on all cores. Each commit takes `commit_s`, and requests that
    /// arrive meanwhile share the next one. That commit starts immediately, or with the next request if none
    /// is waiting.
    ///
    /// With Poisson arrivals at `rate` per core, no request arrives during a commit with probability
    /// `exp(-rate * commit_s)`, and the core then waits `1 / rate` on average.
    fn commits(&self, commit_s: f64) -> f64 {
        let rate = self.written.requests / (self.seconds * self.busy_cores());
        if rate == 0.0 {
            return 0.0;
        }
        let idle_s = (-rate * commit_s).exp() / rate;
        self.seconds * self.busy_cores() / (commit_s + idle_s)
    }

    /// Returns this work with its traffic multiplied by `factor` over the same time.
    fn scaled(&self, factor: f64) -> Self {
        Self {
            written: self.written.scaled(factor),
            read: self.read.scaled(factor),
            extra_cpu_s: self.extra_cpu_s * factor,
            ..*self
        }
    }
}

/// A model fitted to calibration points.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    /// The broker's CPU seconds per unit of each term, indexed by [`term`].
    pub(crate) costs: [f64; TERMS],
    /// The duration of a group commit in seconds.
    pub(crate) commit_s: f64,
    /// The fraction of each core that the broker got at saturation, after any clients on the same host.
    pub(crate) usable: f64,
    /// The fraction of the host's cores that was busy at saturation, in any process. `None` if it was not
    /// measured.
    pub(crate) busy: Option<f64>,
    /// The CPU use of all other processes at saturation, expressed as costs per unit of the broker's work.
    other_costs: Option<[f64; TERMS]>,
    /// The maximum throughput of each series, in bytes written plus read per second.
    max_throughput: BTreeMap<String, f64>,
    /// The batch size and write amplification of each unthrottled point.
    amplifications: Vec<(f64, f64)>,
    /// The disk's write throughput: the measured limit, or the broker's observed rate if that is higher.
    pub(crate) disk_bytes_per_s: f64,
    /// The highest disk write rate of any point, in bytes per second.
    written_max: f64,
    /// Bytes of resident memory per unit of each of [`memory_terms`]. `None` if memory was not measured.
    memory_costs: Option<[f64; 3]>,
    host_cores: f64,
    curves: Curves,
}

/// The capacity of the profiled host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostCapacity {
    /// The number of cores that the broker used.
    pub(crate) cores: f64,
    /// The number of cores of the whole host.
    pub(crate) host_cores: f64,
    /// The raw append throughput of the disk.
    pub(crate) append_bytes_per_s: f64,
}

impl Model {
    /// Fits a model to the calibration points.
    pub(crate) fn fit(points: &[&Point], host: HostCapacity) -> Result<Self, String> {
        if points.len() < POINTS_MIN {
            return Err(format!(
                "too few calibration points: found {}, but the model needs {POINTS_MIN}",
                points.len()
            ));
        }
        let cores = host.cores;
        let (commit_s, costs) =
            fit_costs(points, cores).ok_or("the cost model cannot be fitted to its points")?;
        let mut model = Self {
            costs,
            commit_s,
            usable: 1.0,
            busy: None,
            other_costs: None,
            max_throughput: max_throughput(points),
            amplifications: amplifications(points),
            disk_bytes_per_s: written_max(points).max(host.append_bytes_per_s),
            written_max: written_max(points),
            memory_costs: fit_memory(points),
            host_cores: host.host_cores,
            curves: Curves::default(),
        };
        let saturated: Vec<&Point> =
            points.iter().copied().filter(|point| model.is_saturated(point, cores)).collect();
        let core_fractions: Vec<f64> = saturated
            .iter()
            .map(|point| {
                let work = point.work(cores);
                model.cpu_s(&work) / (point.seconds * work.busy_cores())
            })
            .collect();
        model.usable = median(&core_fractions)
            .ok_or("no calibration point is saturated, so the broker's capacity is unknown")?;
        // A point with fewer partitions than cores leaves cores idle, so it cannot show the host's limit.
        let busy: Vec<f64> = saturated
            .iter()
            .filter(|point| point.partitions >= cores)
            .filter_map(|point| Some((point.host_cpu_s? / (point.seconds * host.host_cores)).min(1.0)))
            .collect();
        model.busy = median(&busy);
        model.other_costs = fit_other_costs(&saturated, &model, cores);
        let open_loop: Vec<&Point> =
            points.iter().copied().filter(|point| point.latency_ms.is_some()).collect();
        model.curves = model.latency_curves(&open_loop, cores);
        Ok(model)
    }

    /// Builds the latency curves from open-loop points, using the median of repeated measurements.
    fn latency_curves(&self, open_loop: &[&Point], cores: f64) -> Curves {
        let mut cases: BTreeMap<&str, Vec<&Point>> = BTreeMap::new();
        for point in open_loop {
            cases.entry(point.case()).or_default().push(point);
        }
        let mut curves = Curves::default();
        for repeats in cases.values() {
            let median_of = |select: &dyn Fn(&Point) -> Option<f64>| {
                median(&repeats.iter().filter_map(|point| select(point)).collect::<Vec<_>>())
            };
            let p99 = median_of(&|point| Some(point.latency_ms?.p99));
            let p999 = median_of(&|point| Some(point.latency_ms?.p999));
            let load = median_of(&|point| Some(self.utilization(point, cores)));
            if let (Some(p99), Some(p999), Some(load)) = (p99, p999, load) {
                let latency = Percentiles { p99, p999 };
                curves.add(&repeats[0].series, shape(repeats[0]), load, latency);
            }
        }
        curves.finish();
        curves
    }

    /// Returns whether the broker was at its limit: the load was unthrottled and the host had little capacity
    /// left. If both CPU and disk were idle, something else limited the run, such as its clients or a
    /// temporary disk stall. A point with fewer partitions than cores cannot exhaust the host, so it only has
    /// to be unthrottled.
    pub(crate) fn is_saturated(&self, point: &Point, cores: f64) -> bool {
        let is_exhausted = |used: f64, limit: f64| used >= SATURATION_THRESHOLD * limit * point.seconds;
        let is_cpu_bound = point.host_cpu_s.is_none_or(|used| is_exhausted(used, self.host_cores));
        let is_disk_bound = point
            .broker
            .written_bytes
            .is_some_and(|bytes| bytes > 0.0 && is_exhausted(bytes, self.written_max));
        point.saturated && (is_cpu_bound || is_disk_bound || point.partitions < cores)
    }

    /// Returns the bytes written to disk per byte stored, from the points with the most similar batch size.
    pub(crate) fn write_amplification(&self, batch_bytes: f64) -> Option<Range> {
        let distance = |point: &(f64, f64)| (point.0 / batch_bytes).ln().abs();
        let limit = self.amplifications.iter().map(distance).reduce(f64::min)? + SIMILAR_BATCH_FACTOR.ln();
        let similar = self.amplifications.iter().filter(|point| distance(point) <= limit);
        Range::of(&similar.map(|point| point.1).collect::<Vec<_>>())
    }

    /// Returns the CPU seconds that `work` takes.
    pub(crate) fn cpu_s(&self, work: &Work) -> f64 {
        cost(&self.costs, &work.terms(self.commit_s)) + work.extra_cpu_s
    }

    /// Returns a point's load as a fraction of saturation, relative to the measured maximum throughput of its
    /// series if there is one. That is more accurate than scaling the point's own work, because an open loop
    /// produces smaller batches than a saturated broker receives.
    pub(crate) fn utilization(&self, point: &Point, cores: f64) -> f64 {
        match self.max_throughput.get(&point.series) {
            Some(max_throughput) => bytes_per_s(point) / max_throughput,
            None => 1.0 / self.saturation(&point.work(cores)),
        }
    }

    /// Returns the factor by which `work` could grow before the profiled broker, sharing its host with the
    /// clients, saturates.
    pub(crate) fn saturation(&self, work: &Work) -> f64 {
        let by_cpu = match self.other_costs.zip(self.busy) {
            Some((others, busy)) => max_factor(|factor| {
                let terms = work.scaled(factor).terms(self.commit_s);
                let broker_cpu = cost(&self.costs, &terms);
                broker_cpu > work.seconds * work.busy_cores()
                    || broker_cpu + cost(&others, &terms) > busy * self.host_cores * work.seconds
            }),
            None => self.saturation_within(work, self.usable),
        };
        let amplification = self.write_amplification(work.written.bytes / work.written.batches);
        let disk_rate = work.written.bytes * amplification.map_or(1.0, |range| range.expected) / work.seconds;
        if disk_rate > 0.0 { by_cpu.min(self.disk_bytes_per_s / disk_rate) } else { by_cpu }
    }

    /// Returns the factor by which `work` could grow if the broker can use the fraction `usable` of its cores
    /// and CPU is the only limit.
    pub(crate) fn saturation_within(&self, work: &Work, usable: f64) -> f64 {
        let capacity = work.seconds * usable * work.busy_cores();
        max_factor(|factor| self.cpu_s(&work.scaled(factor)) > capacity)
    }

    /// Predicts the latency of a workload at a fraction of saturation. Returns `None` above the measured
    /// range.
    pub(crate) fn latency(&self, shape: &Shape, utilization: f64) -> Option<Percentiles> {
        self.curves.at(shape, utilization)
    }

    /// Returns the lowest and highest utilization measured for the series nearest to `shape`.
    pub(crate) fn measured_loads(&self, shape: &Shape) -> Option<(f64, f64)> {
        self.curves.range(shape)
    }

    /// Predicts one broker's memory in bytes from its partition count and its combined inbound and outbound
    /// throughput.
    pub(crate) fn memory_bytes(&self, partitions: f64, bytes_per_s: f64) -> Option<f64> {
        let terms = memory_terms(partitions, bytes_per_s);
        Some(self.memory_costs?.iter().zip(terms).map(|(cost, amount)| cost * amount).sum())
    }
}

/// Returns the workload parameters of a point that determine its latency.
pub(crate) fn shape(point: &Point) -> Shape {
    Shape {
        record_bytes: point.record_bytes,
        batch_bytes: point.batch_bytes(),
        partitions: point.partitions,
        fan_out: point.fan_out().unwrap_or(0.0),
    }
}

/// The smallest commit duration tried. The search covers 10 µs to 5 ms in geometric steps.
pub(super) const COMMIT_S_MIN: f64 = 1e-5;
/// The ratio between consecutive commit durations in the search.
pub(super) const COMMIT_S_STEP: f64 = 1.15;
const COMMIT_S_STEPS: i32 = 45;

/// Returns the CPU seconds for the quantities in `terms`.
fn cost(costs: &[f64; TERMS], terms: &[f64; TERMS]) -> f64 {
    terms.iter().zip(costs).map(|(amount, cost)| amount * cost).sum()
}

/// Returns the commit duration and the costs that minimize the sum of squared relative errors.
///
/// The model is not linear in the commit duration, so the costs are fitted once for each candidate duration.
fn fit_costs(points: &[&Point], cores: f64) -> Option<(f64, [f64; TERMS])> {
    let targets: Vec<f64> = points.iter().map(|point| point.broker.cpu_s).collect();
    let durations = (0..COMMIT_S_STEPS).map(|step| COMMIT_S_MIN * COMMIT_S_STEP.powi(step));
    let candidates = durations.filter_map(|commit_s| {
        let (rows, costs) = fit_relative(points, &targets, commit_s, cores)?;
        let error = |(row, target): (&[f64; TERMS], &f64)| (cost(&costs, row) / target - 1.0).powi(2);
        Some((rows.iter().zip(&targets).map(error).sum::<f64>(), commit_s, costs))
    });
    // Prefer the first of equal candidates, so that rounding noise does not affect the choice.
    let (_, commit_s, costs) =
        candidates.reduce(|best, next| if next.0 < best.0 - ERROR_EPSILON { next } else { best })?;
    Some((commit_s, costs))
}

/// Sums of squared relative errors that differ by less than this count as equal.
const ERROR_EPSILON: f64 = 1e-9;

/// Returns the term rows of the points, and the costs that fit `targets` with the smallest relative error.
fn fit_relative(
    points: &[&Point],
    targets: &[f64],
    commit_s: f64,
    cores: f64,
) -> Option<(Vec<[f64; TERMS]>, [f64; TERMS])> {
    let rows: Vec<[f64; TERMS]> = points.iter().map(|point| point.work(cores).terms(commit_s)).collect();
    // Dividing each row by its target turns relative errors into absolute errors against a target of 1.
    let scaled_rows: Vec<[f64; TERMS]> =
        rows.iter().zip(targets).map(|(row, target)| row.map(|amount| amount / target)).collect();
    let costs = non_negative(&scaled_rows, &vec![1.0; scaled_rows.len()])?;
    Some((rows, costs))
}

/// Fits the CPU use of all other processes on the host as costs per unit of the broker's work.
fn fit_other_costs(points: &[&Point], model: &Model, cores: f64) -> Option<[f64; TERMS]> {
    let other_cpu_s =
        |point: &&Point| Some(point.host_cpu_s? - point.broker.cpu_s).filter(|seconds| *seconds > 0.0);
    let known: Vec<&Point> = points.iter().copied().filter(|point| other_cpu_s(point).is_some()).collect();
    let targets: Vec<f64> = known.iter().filter_map(other_cpu_s).collect();
    Some(fit_relative(&known, &targets, model.commit_s, cores)?.1)
}

/// Returns the throughput of a point, in bytes written plus read per second.
fn bytes_per_s(point: &Point) -> f64 {
    (point.written.bytes + point.read.bytes) / point.seconds
}

/// Returns the median throughput of each series' unthrottled points.
fn max_throughput(points: &[&Point]) -> BTreeMap<String, f64> {
    let mut rates: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for point in points.iter().filter(|point| point.saturated) {
        rates.entry(point.series.clone()).or_default().push(bytes_per_s(point));
    }
    rates.into_iter().filter_map(|(series, rates)| Some((series, median(&rates)?))).collect()
}

/// Finds the largest factor from 1e-6 to 1e6 for which `is_over` is false, by bisection on a logarithmic
/// scale.
fn max_factor(is_over: impl Fn(f64) -> bool) -> f64 {
    let (mut low, mut high) = (1e-6_f64, 1e6_f64);
    for _ in 0..60 {
        let middle = (low * high).sqrt();
        if is_over(middle) {
            high = middle;
        } else {
            low = middle;
        }
    }
    low
}

/// Returns the highest disk write rate of any point, in bytes per second.
fn written_max(points: &[&Point]) -> f64 {
    let rates = points.iter().filter_map(|point| Some(point.broker.written_bytes? / point.seconds));
    rates.fold(0.0, f64::max)
}

/// Returns the batch size and write amplification of the unthrottled points that have writes.
fn amplifications(points: &[&Point]) -> Vec<(f64, f64)> {
    let writing = points.iter().filter(|point| point.latency_ms.is_none() && point.written.bytes > 0.0);
    // A point can end before all of its bytes are written, but every byte is written at least once.
    writing
        .filter_map(|point| {
            Some((point.batch_bytes(), (point.broker.written_bytes? / point.written.bytes).max(1.0)))
        })
        .collect()
}

/// Returns the terms of the memory model: a constant, thousands of partitions, and GB per second.
fn memory_terms(partitions: f64, bytes_per_s: f64) -> [f64; 3] {
    [1.0, partitions / 1e3, bytes_per_s / 1e9]
}

/// Fits the bytes per unit of each of [`memory_terms`] with the smallest relative error.
fn fit_memory(points: &[&Point]) -> Option<[f64; 3]> {
    let mut rows = Vec::new();
    for point in points {
        let Some(resident) = point.broker.resident_bytes_max.filter(|resident| *resident > 0.0) else {
            continue;
        };
        rows.push(memory_terms(point.partitions, bytes_per_s(point)).map(|amount| amount / resident));
    }
    non_negative(&rows, &vec![1.0; rows.len()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::profile::{Profile, Role};
    use crate::plan::samples::{GroundTruth, truth};

    const HOST: HostCapacity = HostCapacity { cores: 2.0, host_cores: 2.0, append_bytes_per_s: 1e12 };

    fn model(truth: &GroundTruth) -> (Model, Profile) {
        let profile = truth.profile();
        (Model::fit(&profile.points(Role::Calibration), HOST).unwrap(), profile)
    }

    #[test]
    fn recovers_the_costs_of_a_synthetic_profile() {
        let truth = truth();
        let (model, _) = model(&truth);
        for ((found, cost), name) in model.costs.iter().zip(truth.costs).zip(TERM_NAMES) {
            assert!((found - cost).abs() <= 1e-3 * cost + 1e-6, "{name}: {found} is not {cost}");
        }
        assert!((model.commit_s / truth.commit_s - 1.0).abs() < 0.1, "{}", model.commit_s);
        assert!((model.usable - truth.usable).abs() < 1e-3, "{}", model.usable);
        assert!((model.busy.unwrap() - 0.95).abs() < 1e-6);
        assert!((model.write_amplification(1024.0).unwrap().expected - 2.0).abs() < 1e-9);
    }

    #[test]
    fn fit_tolerates_measurement_noise() {
        let truth = GroundTruth { noise: 0.05, ..truth() };
        let (model, profile) = model(&truth);
        let clean = GroundTruth { noise: 0.0, ..truth.clone() }.profile();
        for (point, clean) in profile.points.iter().zip(&clean.points) {
            let error = model.cpu_s(&point.work(2.0)) / clean.broker.cpu_s - 1.0;
            assert!(error.abs() < 0.06, "{}: {error}", point.name);
        }
    }

    #[test]
    fn predicts_saturation_of_unmeasured_workload() {
        let truth = truth();
        let (model, _) = model(&truth);
        let point = truth.saturated("3k", 3000.0, 65_536.0, 12.0, 1.0);
        let ratio = model.saturation(&point.work(2.0));
        assert!((ratio - 1.0).abs() < 0.01, "{ratio}");
        let mut half = point.work(2.0);
        half.seconds *= 2.0;
        assert!(model.saturation(&half) > 1.9, "half the rate must have twice the headroom");
    }

    #[test]
    fn single_partition_point_calibrates_one_core() {
        let truth = truth();
        let mut profile = truth.profile();
        profile.points.retain(|point| !point.saturated);
        profile.points.push(truth.saturated("one", 1024.0, 131_072.0, 1.0, 0.0));
        let model = Model::fit(&profile.points(Role::Calibration), HOST).unwrap();
        assert!((model.usable - truth.usable).abs() < 1e-3, "{}", model.usable);
        assert!(model.busy.is_none(), "the second core had no partition, so host utilization is unknown");
        let six = truth.saturated("six", 1024.0, 131_072.0, 6.0, 0.0);
        assert!((model.saturation(&six.work(2.0)) - 1.0).abs() < 0.01);
    }

    #[test]
    fn unthrottled_point_on_idle_host_is_not_saturated() {
        let truth = truth();
        let mut profile = truth.profile();
        let mut stalled = truth.saturated("held up", 1024.0, 131_072.0, 6.0, 0.0);
        for traffic in [&mut stalled.written, &mut stalled.read] {
            *traffic = traffic.scaled(0.2);
        }
        stalled.host_cpu_s = Some(6.0);
        stalled.broker.cpu_s *= 0.3;
        stalled.broker.written_bytes = Some(stalled.written.bytes * 2.0);
        profile.points.push(stalled.clone());
        let model = Model::fit(&profile.points(Role::Calibration), HOST).unwrap();
        assert!(stalled.saturated && !model.is_saturated(&stalled, 2.0));
        assert!((model.busy.unwrap() - 0.95).abs() < 1e-6);
        stalled.broker.written_bytes = Some(model.written_max * stalled.seconds);
        assert!(model.is_saturated(&stalled, 2.0), "the disk was at its limit");
    }

    #[test]
    fn memory_prediction_scales_with_partitions() {
        let truth = truth();
        let (model, _) = model(&truth);
        let memory = model.memory_bytes(2000.0, 0.0).unwrap();
        assert!(
            (memory / (truth.base_memory_bytes + 2000.0 * truth.memory_bytes_per_partition) - 1.0).abs()
                < 0.01,
            "{memory}"
        );
    }

    #[test]
    fn fit_requires_enough_points_and_a_saturated_one() {
        let profile = truth().profile();
        let points = profile.points(Role::Calibration);
        assert!(Model::fit(&points[..3], HOST).unwrap_err().contains("too few"));
        let open: Vec<&Point> = points.into_iter().filter(|point| !point.saturated).collect();
        assert!(Model::fit(&open, HOST).unwrap_err().contains("saturated"));
    }
}
