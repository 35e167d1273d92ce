//! Executes a run: starts its parts concurrently, records them, and writes the run file at the end.

use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::SystemTime;

use reactor::{Builder, Instant};

use crate::args::OutputArgs;
use crate::client::{ClientError, Cluster, ClusterInfo, ConnectConfig};
use crate::commands;
use crate::hdr_log::HdrLog;
use crate::host::Host;
use crate::limits::STOP_POLL_INTERVAL;
use crate::metrics::{MetricsUrl, Scrape};
use crate::part::{Context, Part};
use crate::process;
use crate::progress::Progress;
use crate::random::mix;
use crate::recorder::{PartRecord, Recorder, RecorderSettings, Recording};
use crate::report::Report;
use crate::run_file::{
    BrokerRecord, FORMAT, MetricsEntry, PartEntry, RunFile, ScenarioRecord, Tool, UsageEntry, print_json,
    rfc_3339,
};
use crate::tally::{Message, RecorderLink, StopFlag};
use crate::usage_source::UsageSource;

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
pub(crate) struct Outcome {
    /// The name and report of each part.
    pub(crate) reports: Vec<(String, Report)>,
    pub(crate) interrupted: bool,
    pub(crate) faults: Vec<String>,
}

impl Outcome {
    /// Returns the outcome of an invocation that ran nothing.
    pub(crate) fn empty() -> Self {
        Self { reports: Vec::new(), interrupted: false, faults: Vec::new() }
    }
}

/// The start of a run, on the monotonic clock and on the wall clock.
#[derive(Clone, Copy)]
struct StartTime {
    at: Instant,
    unix_ms: u64,
}

impl Run {
    /// Runs all parts to completion and writes the requested output files.
    pub(crate) fn execute(self) -> Result<Outcome, ClientError> {
        let output = &self.output;
        let cluster = self.cluster_info()?;
        let first_scrape = output.metrics.as_ref().map(MetricsUrl::scrape).transpose()?;
        let start = StartTime { at: reactor::now(), unix_ms: reactor::wall_clock_ms() as u64 };
        let seed = output.seed.unwrap_or_else(|| mix(start.at.as_ns() ^ mix(start.unix_ms)) >> 11);
        let usage_source = UsageSource::new(output.pid, output.metrics.as_ref());
        let hdr = output.hdr.as_deref().map(|path| HdrLog::create(path, SystemTime::now())).transpose()?;
        let (recorder, sender) = Recorder::start(RecorderSettings {
            started: start.at,
            interval: output.interval,
            parts: self.parts.iter().map(|part| part.name.clone()).collect(),
            usage_source: usage_source.clone(),
            hdr,
            progress: Progress::to_terminal(),
        })?;
        let reports = self.run_parts(start, seed, usage_source.as_ref(), sender);
        let seconds = start.at.elapsed().as_secs_f64();
        let interrupted = self.stop.is_set();
        let recording = recorder.finish();
        let (reports, recording) = (reports?, recording?);
        let faults: Vec<String> = reports.iter().flat_map(|report| report.faults().to_owned()).collect();
        if let Some(path) = output.json.as_deref() {
            let metadata = RunMetadata { start, seed, seconds, interrupted, cluster, first_scrape };
            self.write(path, metadata, &reports, recording, &faults)?;
        }
        let names = self.parts.iter().map(|part| part.name.clone());
        Ok(Outcome { reports: names.zip(reports).collect(), interrupted, faults })
    }

    /// Fetches the cluster ID and broker count. This also detects an unreachable broker before any part
    /// starts.
    fn cluster_info(&self) -> Result<ClusterInfo, ClientError> {
        fetch_cluster_info(&self.parts[0].command.connect_config()?)
    }

    fn run_parts(
        &self,
        start: StartTime,
        seed: u64,
        usage_source: Option<&UsageSource>,
        sender: SyncSender<Message>,
    ) -> Result<Vec<Report>, ClientError> {
        let is_only_part = self.parts.len() == 1;
        let context = |part: usize| Context {
            link: RecorderLink {
                part,
                started: start.at,
                interval: self.output.interval,
                stop: self.stop.clone(),
                recorder: sender.clone(),
            },
            seed: mix(seed ^ mix(part as u64)),
            usage_source: usage_source.filter(|_| is_only_part).cloned(),
            is_only_part,
        };
        let finished = FinishedParts::new(self.parts.len());
        let results: Vec<Result<Report, ClientError>> = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (index, part) in self.parts.iter().enumerate() {
                let (context, finished) = (context(index), &finished);
                threads.push(scope.spawn(move || {
                    let result = run_part(part, &context, finished);
                    if result.is_err() {
                        context.link.stop.set();
                    }
                    finished.mark(index);
                    result
                }));
            }
            let failed = || Err(ClientError::Usage("a part of the run panicked".to_owned()));
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| failed())).collect()
        });
        results.into_iter().collect()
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
        let last_scrape = output.metrics.as_ref().and_then(|url| url.scrape().ok());
        let build = last_scrape.as_ref().or(metadata.first_scrape.as_ref()).and_then(Scrape::build_info);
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
            interrupted: metadata.interrupted,
            failed: !faults.is_empty(),
            faults: faults.to_owned(),
            notes: output.notes.iter().cloned().collect(),
            host: Host::read(),
            broker: BrokerRecord {
                bootstrap: self.parts[0].command.bootstrap().to_owned(),
                cluster_id: metadata.cluster.id,
                brokers: metadata.cluster.brokers,
                pid: output.pid,
                command_line: output.pid.and_then(process::command_line),
                build,
            },
            scenario: self.scenario.clone(),
            parts: self.parts.iter().zip(reports).zip(recording.parts).map(to_entry).collect(),
            usage: UsageEntry { client: recording.client, broker: recording.broker },
            metrics: output.metrics.clone().map(|url| MetricsEntry {
                url,
                first: metadata.first_scrape,
                last: last_scrape,
            }),
            hdr: output.hdr.as_ref().map(|path| path.display().to_string()),
        };
        if output.prints_json() { print_json(&file) } else { file.write(path) }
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
    first_scrape: Option<Scrape>,
}

fn run_part(part: &Part, context: &Context, finished: &FinishedParts) -> Result<Report, ClientError> {
    for dependency in &part.after {
        finished.wait_for(*dependency, &context.link.stop);
    }
    let start_at = reactor::now() + part.delay;
    while reactor::now() < start_at && !context.link.stop.is_set() {
        thread::sleep(start_at.since(reactor::now()).min(STOP_POLL_INTERVAL));
    }
    let result = commands::run(&part.command, context);
    context.link.end();
    result.map_err(|error| if context.is_only_part { error } else { error.in_part(&part.name) })
}

/// Tracks which parts have finished, so that others can wait for them.
struct FinishedParts {
    parts: Mutex<Vec<bool>>,
    changed: Condvar,
}

impl FinishedParts {
    fn new(parts: usize) -> Self {
        Self { parts: Mutex::new(vec![false; parts]), changed: Condvar::new() }
    }

    fn mark(&self, part: usize) {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)[part] = true;
        self.changed.notify_all();
    }

    /// Blocks until `part` has finished or the run is stopping.
    fn wait_for(&self, part: usize, stop: &StopFlag) {
        let mut parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        while !parts[part] && !stop.is_set() {
            parts = self
                .changed
                .wait_timeout(parts, STOP_POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }
}
