//! Measures what replication, TLS and share groups cost.
//!
//! Replication and TLS run the same load with and without the feature in direct succession, so that drift of the
//! machine cancels in the difference. A share group drains a backlog, and needs no such baseline.

use serde_derive::{Deserialize, Serialize};

use super::clients::{Concurrency, LoadParams};
use super::plan::{KIB, Workload};
use super::record::Measurement;
use super::{Endpoint, Profiler, WARM_UP_FRACTION};
use crate::args::{ProfileArgs, SecurityArgs};
use crate::client::ClientError;
use crate::limits::QUEUE_RECORDS_MAX;
use crate::run::fetch_cluster_info;

const REPLICAS: i16 = 3;
const PARTITIONS: u32 = 6;
const BATCH_BYTES: [usize; 3] = [KIB, 16 * KIB, 128 * KIB];
const IN_FLIGHT: usize = 20;

/// Records per second of the load that measures the latency of replication.
const LIGHT_RATE: f64 = 1000.0;

/// Time spent producing a share group's backlog, as a fraction of the measurement time. Draining takes longer.
const BACKLOG_FRACTION: f64 = 0.4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Feature {
    Replication,
    Tls,
    Queue,
}

/// One measurement of a feature, as stored in the profile.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FeaturePoint {
    pub(crate) name: String,
    feature: Feature,
    record_bytes: usize,
    batch_bytes: usize,
    replicas: i16,
    baseline: Option<Measurement>,
    measured: Measurement,
}

/// One planned measurement of a feature.
#[derive(Clone, Copy, Debug)]
pub(super) struct FeatureStep {
    feature: Feature,
    workload: Workload,
    /// Records per second, or `None` for maximum throughput.
    rate: Option<f64>,
    round: u32,
}

/// The endpoints on which a feature is measured.
#[derive(Clone, Debug)]
pub(super) struct FeatureSetup {
    pub(super) feature: Feature,
    baseline: Option<Endpoint>,
    measured: Endpoint,
}

/// Returns the features that the options ask for, after checking that their brokers are reachable.
pub(super) fn setups(args: &ProfileArgs, main: &Endpoint) -> Result<Vec<FeatureSetup>, ClientError> {
    let mut setups = Vec::new();
    let connect = |address: &str, pids: &[u32], security: &SecurityArgs| {
        Endpoint::connect(args, address, pids, security, main.harness.stop.clone())
    };
    if let Some(address) = &args.cluster_server {
        let baseline = connect(address, &args.cluster_pids, &args.main_security())?;
        let brokers = fetch_cluster_info(&baseline.topics.connect_config)?.brokers;
        if brokers < REPLICAS as usize || brokers != args.cluster_pids.len() {
            return Err(ClientError::Usage(format!(
                "--cluster-server needs at least {REPLICAS} brokers and the process ID of each, but {address} \
                 has {brokers} and --cluster-pids lists {}",
                args.cluster_pids.len()
            )));
        }
        let mut measured = baseline.clone();
        measured.topics.replication_factor = REPLICAS;
        setups.push(FeatureSetup { feature: Feature::Replication, baseline: Some(baseline), measured });
    }
    if let Some(address) = &args.tls_server {
        if !args.security.uses_tls() {
            return Err(ClientError::Usage("--tls-server needs --tls or --tls-ca".to_owned()));
        }
        let measured = connect(address, &main.harness.pids, &args.security)?;
        setups.push(FeatureSetup { feature: Feature::Tls, baseline: Some(main.clone()), measured });
    }
    if args.queues {
        setups.push(FeatureSetup { feature: Feature::Queue, baseline: None, measured: main.clone() });
    }
    Ok(setups)
}

/// Returns the steps for all features in measurement order.
pub(super) fn steps(setups: &[FeatureSetup], rounds: u32) -> Vec<(FeatureStep, &FeatureSetup)> {
    let mut steps = Vec::new();
    for round in 1..=rounds {
        for batch_bytes in BATCH_BYTES {
            for setup in setups {
                let feature = setup.feature;
                // The consumer makes the broker encrypt as well as decrypt.
                let workload =
                    Workload::writing(KIB, batch_bytes, PARTITIONS, u32::from(feature == Feature::Tls));
                let step = FeatureStep { feature, workload, rate: None, round };
                steps.push((step, setup));
                if feature == Feature::Replication && batch_bytes == KIB {
                    steps.push((FeatureStep { rate: Some(LIGHT_RATE), ..step }, setup));
                }
            }
        }
    }
    steps
}

impl FeatureStep {
    fn name(&self) -> String {
        let feature = match self.feature {
            Feature::Replication => "replication",
            Feature::Tls => "TLS",
            Feature::Queue => "queue",
        };
        let rate = self.rate.map_or(String::new(), |rate| format!(", {rate}/s"));
        format!("{feature}, {}{rate} ({})", self.workload.name(), self.round)
    }
}

impl FeaturePoint {
    fn describe(&self) -> String {
        let result = |measured: &Measurement| {
            let gb = (measured.written.bytes + measured.read.bytes) as f64 / 1e9;
            match measured.latency_ms {
                Some(latency) => format!("p50 {:.2} p99 {:.2} ms", latency.p50, latency.p99),
                None => format!("{:.2} s/GB", measured.broker.cpu_s / gb),
            }
        };
        let baseline =
            self.baseline.as_ref().map(|baseline| format!(", against {} without", result(baseline)));
        format!("{:<58} {}{}", self.name, result(&self.measured), baseline.unwrap_or_default())
    }
}

impl Profiler<'_> {
    /// Measures at most `limit` of the missing feature points, and returns how many were measured.
    pub(super) fn measure_features(&mut self, limit: usize) -> Result<usize, ClientError> {
        let Some(profile) = &self.profile else { return Ok(0) };
        let (setups, existing) = (self.features.clone(), profile.point_count());
        let mut missing = steps(&setups, self.args.rounds());
        missing.retain(|(step, _)| profile.features.iter().all(|point| point.name != step.name()));
        missing.truncate(limit);
        for (index, (step, setup)) in missing.iter().enumerate() {
            let position = format!("{:>4} of {}", existing + index + 1, self.header.extent.points);
            self.show_status(&format!("{position}: {}", step.name()));
            let Some(point) = self.measure_feature(step, setup)? else { return Ok(index) };
            self.print_line(&format!("{position}  {}", point.describe()));
            if let Some(profile) = &mut self.profile {
                profile.features.push(point);
            }
            self.write()?;
        }
        Ok(missing.len())
    }

    /// Measures one feature point. Returns `None` if interrupted.
    fn measure_feature(
        &mut self,
        step: &FeatureStep,
        setup: &FeatureSetup,
    ) -> Result<Option<FeaturePoint>, ClientError> {
        let (mut baseline, mut measured) = (None, None);
        let mut runs = [(setup.baseline.as_ref(), &mut baseline), (Some(&setup.measured), &mut measured)];
        if step.round.is_multiple_of(2) {
            runs.reverse();
        }
        for (endpoint, result) in runs {
            if let Some(endpoint) = endpoint.filter(|_| !self.is_stopped()) {
                *result = self.measure_on(endpoint, step)?;
            }
        }
        Ok(measured.filter(|_| !self.is_stopped()).map(|measured| FeaturePoint {
            name: step.name(),
            feature: step.feature,
            record_bytes: step.workload.record_bytes,
            batch_bytes: step.workload.batch_bytes,
            replicas: setup.measured.topics.replication_factor,
            baseline,
            measured,
        }))
    }

    /// Warms up and runs the load of `step` on a new topic of `endpoint`.
    fn measure_on(
        &mut self,
        endpoint: &Endpoint,
        step: &FeatureStep,
    ) -> Result<Option<Measurement>, ClientError> {
        self.check_space()?;
        let FeatureStep { workload, rate, .. } = *step;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let clients = Concurrency { threads: cores.min(PARTITIONS as usize), in_flight: IN_FLIGHT };
        let mut params = LoadParams { rate, ..self.load_params(&workload, clients, self.args.seconds()) };
        // Leave space for the replicas and the warm-up.
        params.records_max = (params.records_max / (REPLICAS as u64 + 1)).clamp(1, QUEUE_RECORDS_MAX);
        self.with_topic_on(endpoint, &workload, |_, target| {
            if step.feature == Feature::Queue {
                params.seconds *= BACKLOG_FRACTION;
                return endpoint.harness.measure(&workload.queue_commands(target, &params));
            }
            let (seconds, records_max) = (params.seconds * WARM_UP_FRACTION, params.records_max.div_ceil(4));
            endpoint
                .harness
                .measure(&workload.commands(target, &LoadParams { seconds, records_max, ..params }))?;
            endpoint.harness.measure(&workload.commands(target, &params))
        })
    }
}
