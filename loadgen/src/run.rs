//! Executes a run: starts its parts concurrently, records them, and writes the run file at the end.

use std::path::Path;
use std::time::{Duration, SystemTime};

use reactor::{Builder, Instant};

use crate::args::{Command, OutputArgs};
use crate::client::{ClientError, Cluster, ClusterInfo, ConnectConfig};
use crate::hdr_log::HdrLog;
use crate::host::Host;
use crate::load::{self, Load, Timing};
use crate::metrics::Scrape;
use crate::part::Part;
use crate::payload::WallClock;
use crate::process::Usage;
use crate::progress::Progress;
use crate::random::mix;
use crate::recorder::{PartRecord, Recorder, RecorderSettings, Recording};
use crate::report::Report;
use crate::run_file::{
    BrokerEntry, BrokerRecord, FORMAT, PartEntry, RunFile, ScenarioRecord, Tool, Totals, UsageEntry,
    print_json, rfc_3339, write_json,
};
use crate::settling::Settling;
use crate::tally::StopFlag;
use crate::team::{START_MARGIN, Team};
use crate::usage_series::UsageRecord;
use crate::usage_source::UsageSource;
use crate::workers::Coordinator;
use crate::workers::record::WorkerRecord;

/// The parts to run and the command line that requested them.
pub(crate) struct Run {
    pub(crate) command: String,
    pub(crate) command_line: Vec<String>,
    pub(crate) output: OutputArgs,
    pub(crate) parts: Vec<Part>,
    pub(crate) scenario: Option<ScenarioRecord>,
    pub(crate) stop: StopFlag,
}

/// The result of a run.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The name and report of each part, and after several parts the brokers' usage.
    pub(crate) reports: Vec<(String, Report)>,
    pub(crate) interrupted: bool,
    pub(crate) faults: Vec<String>,
    /// How loadgen itself limited the run.
    pub(crate) warnings: Vec<String>,
    pub(crate) settling: Settling,
    pub(crate) workers: Vec<WorkerRecord>,
}

impl Outcome {
    /// Returns the outcome of an invocation that ran nothing.
    pub(crate) fn empty() -> Self {
        Self::default()
    }
}

/// The end of the warm-up, on the monotonic clock and on the wall clock.
#[derive(Clone, Copy)]
struct StartTime {
    at: Instant,
    unix_ms: u64,
}

/// What generates the load.
enum Generator<'a> {
    Local(Load<'a>),
    Remote(Coordinator<'a>),
}

impl Run {
    /// Runs all parts to completion and writes the requested output files.
    pub(crate) fn execute(self) -> Result<Outcome, ClientError> {
        let output = &self.output;
        let cluster = self.cluster_info()?;
        let usage_source = UsageSource::new(&output.pid, &output.metrics)?;
        // A broker that cannot be measured is an error only before the load.
        usage_source.as_ref().map(UsageSource::usage).transpose()?;
        let (mut generator, margin) = if output.workers.hosts.is_empty() {
            (Generator::Local(Load::prepare(&self.parts, Team::new(0, 1), &self.stop)?), Duration::ZERO)
        } else {
            load::prepare_topics(&self.parts, &self.stop)?;
            (Generator::Remote(Coordinator::connect(&output.workers, &self.parts, &self.stop)?), START_MARGIN)
        };
        let first_scrapes: Result<Vec<_>, _> =
            output.metrics.iter().map(|url| url.scrape().map(Some)).collect();
        let first_scrapes = first_scrapes?;
        let (clock, warmup) = (WallClock::now(), self.warmup());
        let clock = WallClock { at: clock.at + margin, unix_ns: clock.unix_ns_at(clock.at + margin) };
        let start =
            StartTime { at: clock.at + warmup, unix_ms: clock.unix_ns_at(clock.at + warmup) / 1_000_000 };
        let seed = output.seed.unwrap_or_else(|| mix(start.at.as_ns() ^ mix(start.unix_ms)) >> 11);
        let hdr = output
            .hdr
            .as_deref()
            .map(|path| HdrLog::create(path, SystemTime::now() + margin + warmup))
            .transpose()?;
        let (recorder, sender) = Recorder::start(RecorderSettings {
            started: start.at,
            interval: output.interval,
            parts: self.parts.iter().map(|part| part.name.clone()).collect(),
            usage_source: usage_source.clone(),
            hdr,
            progress: Progress::to_terminal(),
        })?;
        let timing = Timing { clock, warmup, interval: output.interval, seed };
        let local_reports = match &mut generator {
            Generator::Local(load) => load.run(timing, self.parts.len() == 1, usage_source.as_ref(), sender),
            Generator::Remote(coordinator) => {
                coordinator.run(timing, sender);
                Ok(Vec::new())
            }
        };
        let seconds = start.at.elapsed().as_secs_f64();
        let interrupted = self.stop.is_set();
        let recording = recorder.finish();
        let (mut reports, workers) = match generator {
            Generator::Local(_) => (local_reports?.into_iter().flatten().collect(), Vec::new()),
            Generator::Remote(coordinator) => coordinator.finish()?,
        };
        let mut recording = recording?;
        let warnings: Vec<String> = if workers.is_empty() {
            recording.strain.saturation().map(|warning| format!("the client {warning}")).into_iter().collect()
        } else {
            use_usage_of_workers(&workers, &mut recording, &mut reports);
            let named =
                |worker: &WorkerRecord| Some(format!("worker {} {}", worker.name, worker.warning.as_ref()?));
            workers.iter().filter_map(named).collect()
        };
        let mut faults: Vec<String> = reports.iter().flat_map(|report| report.faults().to_owned()).collect();
        faults.extend(workers.iter().filter_map(WorkerRecord::fault));
        let settling = Settling::judge(&self.parts, &recording.parts);
        self.parts.iter().zip(&reports).filter(|_| !interrupted).for_each(warn_if_starved);
        let usage = recording.broker.as_ref().filter(|_| self.parts.len() > 1).map(usage_of_all_parts);
        if let Some(path) = output.json.as_deref() {
            let settling = settling.clone();
            let metadata = RunMetadata {
                start,
                seed,
                seconds,
                interrupted,
                cluster,
                usage_source,
                first_scrapes,
                settling,
                workers: workers.clone(),
                warnings: warnings.clone(),
            };
            self.write(path, metadata, &reports, recording, &faults)?;
        }
        let names = self.parts.iter().map(|part| part.name.clone());
        Ok(Outcome {
            reports: names.zip(reports).chain(usage).collect(),
            interrupted,
            faults,
            warnings,
            settling,
            workers,
        })
    }

    /// Returns the warm-up from the command line, or else from the scenario.
    fn warmup(&self) -> Duration {
        let of_scenario = self.scenario.as_ref().map(|scenario| scenario.warmup_s);
        Duration::from_secs_f64(self.output.warmup.or(of_scenario).unwrap_or(0.0))
    }

    /// Fetches the cluster ID and broker count. This also detects an unreachable broker before any part
    /// starts.
    fn cluster_info(&self) -> Result<ClusterInfo, ClientError> {
        fetch_cluster_info(&self.parts[0].command.connect_config()?)
    }

    fn write(
        &self,
        path: &Path,
        metadata: RunMetadata,
        reports: &[Report],
        recording: Recording,
        faults: &[String],
    ) -> Result<(), ClientError> {
        let output = &self.output;
        let mut first_scrapes = recording.warm_scrapes.unwrap_or(metadata.first_scrapes).into_iter();
        let measured = metadata.usage_source.iter().flat_map(|source| &source.0).zip(recording.brokers);
        let brokers: Vec<BrokerEntry> = measured
            .map(|(broker, usage)| BrokerEntry::new(broker, usage, first_scrapes.next().flatten()))
            .collect();
        let first = brokers.first();
        let to_entry = |((part, report), record): ((&Part, &Report), PartRecord)| PartEntry {
            name: part.name.clone(),
            command: part.command.name(),
            start_s: record.start_s,
            seconds: record.seconds,
            settings: part.settings.clone(),
            results: report.rows().clone(),
            latencies: report.latencies().iter().map(Into::into).collect(),
            intervals: record.intervals,
        };
        let file = RunFile {
            format: FORMAT,
            tool: Tool::current(),
            run: format!(
                "{:016x}",
                mix(metadata.seed ^ mix(metadata.start.at.as_ns() ^ metadata.start.unix_ms << 20))
            ),
            command: self.command.clone(),
            command_line: self.command_line.clone(),
            seed: metadata.seed,
            started_at: rfc_3339(metadata.start.unix_ms),
            started_unix_ms: metadata.start.unix_ms,
            seconds: metadata.seconds,
            warmup_s: self.warmup().as_secs_f64(),
            settling: metadata.settling,
            interrupted: metadata.interrupted,
            failed: !faults.is_empty(),
            faults: faults.to_owned(),
            warnings: metadata.warnings,
            notes: output.notes.iter().cloned().collect(),
            host: Host::read(),
            workers: metadata.workers,
            broker: BrokerRecord {
                bootstrap: self.parts[0].command.bootstrap().to_owned(),
                cluster_id: metadata.cluster.id,
                brokers: metadata.cluster.brokers,
                pid: first.and_then(|broker| broker.pid),
                command_line: first.and_then(|broker| broker.command_line.clone()),
                build: first.and_then(|broker| broker.build.clone()),
            },
            scenario: self.scenario.clone(),
            parts: self.parts.iter().zip(reports).zip(recording.parts).map(to_entry).collect(),
            usage: UsageEntry { client: recording.client, broker: recording.broker },
            totals: Totals::new(&self.parts, reports),
            metrics: first.and_then(|broker| broker.metrics.clone()),
            brokers,
            hdr: output.hdr.as_ref().map(|path| path.display().to_string()),
        };
        if output.prints_json() { print_json(&file) } else { write_json(path, &file) }
    }
}

fn usage_of_all_parts(usage: &UsageRecord) -> (String, Report) {
    let mut report = Report::new();
    let before = Usage { written_bytes: Some(0), ..Usage::default() };
    report.put_usage("broker", before, usage.total(), report.work());
    ("all parts".to_owned(), report)
}

/// Warns if a consumer received records for much less than its `--seconds`.
fn warn_if_starved((part, report): (&Part, &Report)) {
    if let Command::Consume(args) = &part.command
        && let Some((asked, seconds)) = args.seconds.zip(report.number("seconds"))
        && part.until.is_empty()
        && args.records.is_none()
        && seconds < 0.8 * asked
    {
        eprintln!("loadgen: {} received records for only {seconds:.1} of its {asked} s", part.name);
    }
}

/// Connects to the cluster and fetches its ID and broker count.
pub(crate) fn fetch_cluster_info(connect_config: &ConnectConfig) -> Result<ClusterInfo, ClientError> {
    let connect_config = connect_config.clone();
    let fetch = || async move { Cluster::connect(&connect_config).await?.info().await };
    Builder::new("loadgen-setup").run(fetch).map_err(ClientError::reactor_failed)?
}

/// Information about a run other than its results.
struct RunMetadata {
    start: StartTime,
    seed: u64,
    seconds: f64,
    interrupted: bool,
    cluster: ClusterInfo,
    usage_source: Option<UsageSource>,
    first_scrapes: Vec<Option<Scrape>>,
    settling: Settling,
    workers: Vec<WorkerRecord>,
    warnings: Vec<String>,
}

/// Replaces the coordinator's resource usage by the workers', and adds the usage to the report of a single part.
fn use_usage_of_workers(workers: &[WorkerRecord], recording: &mut Recording, reports: &mut [Report]) {
    let each: Option<Vec<UsageRecord>> = workers.iter().map(|worker| worker.usage.clone()).collect();
    recording.client = each.and_then(|each| each.into_iter().reduce(UsageRecord::plus));
    if let [report] = reports {
        for (name, usage) in [("broker", &recording.broker), ("client", &recording.client)] {
            if let Some(usage) = usage {
                let before = Usage { written_bytes: Some(0), ..Usage::default() };
                report.put_usage(name, before, usage.total(), report.work());
            }
        }
    }
}
