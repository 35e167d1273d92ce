//! Executes a run: starts its parts concurrently, records them, and writes the run file at the end.

use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use reactor::{Builder, Instant};

use crate::args::OutputArgs;
use crate::client::{ClientError, Cluster, ClusterInfo, ConnectConfig};
use crate::commands;
use crate::hdr_log::HdrLog;
use crate::host::Host;
use crate::limits::STOP_POLL_INTERVAL;
use crate::metrics::Scrape;
use crate::part::{Context, Part};
use crate::payload::WallClock;
use crate::progress::Progress;
use crate::random::mix;
use crate::recorder::{PartRecord, Recorder, RecorderSettings, Recording};
use crate::report::Report;
use crate::run_file::{
    BrokerEntry, BrokerRecord, FORMAT, PartEntry, RunFile, ScenarioRecord, Tool, Totals, UsageEntry,
    print_json, rfc_3339,
};
use crate::settling::Settling;
use crate::tally::{Message, RecorderLink, StopFlag};
use crate::team::Team;
use crate::topic_set::TopicSet;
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
    pub(crate) settling: Settling,
}

impl Outcome {
    /// Returns the outcome of an invocation that ran nothing.
    pub(crate) fn empty() -> Self {
        Self { reports: Vec::new(), interrupted: false, faults: Vec::new(), settling: Settling::default() }
    }
}

/// The end of the warm-up, on the monotonic clock and on the wall clock.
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
        let usage_source = UsageSource::new(&output.pid, &output.metrics)?;
        let topics = self.prepare(1)?;
        let first_scrapes: Result<Vec<_>, _> =
            output.metrics.iter().map(|url| url.scrape().map(Some)).collect();
        let first_scrapes = first_scrapes?;
        let (clock, warmup) = (WallClock::now(), self.warmup());
        let start =
            StartTime { at: clock.at + warmup, unix_ms: clock.unix_ns_at(clock.at + warmup) / 1_000_000 };
        let seed = output.seed.unwrap_or_else(|| mix(start.at.as_ns() ^ mix(start.unix_ms)) >> 11);
        let hdr =
            output.hdr.as_deref().map(|path| HdrLog::create(path, SystemTime::now() + warmup)).transpose()?;
        let (recorder, sender) = Recorder::start(RecorderSettings {
            started: start.at,
            interval: output.interval,
            parts: self.parts.iter().map(|part| part.name.clone()).collect(),
            usage_source: usage_source.clone(),
            hdr,
            progress: Progress::to_terminal(),
        })?;
        let reports = self.run_parts(clock, &topics, seed, usage_source.as_ref(), sender);
        let seconds = start.at.elapsed().as_secs_f64();
        let interrupted = self.stop.is_set();
        let recording = recorder.finish();
        let (reports, recording) = (reports?, recording?);
        let faults: Vec<String> = reports.iter().flat_map(|report| report.faults().to_owned()).collect();
        let settling = Settling::judge(&self.parts, &recording.parts);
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
            };
            self.write(path, metadata, &reports, recording, &faults)?;
        }
        let names = self.parts.iter().map(|part| part.name.clone());
        Ok(Outcome { reports: names.zip(reports).collect(), interrupted, faults, settling })
    }

    /// Returns the warm-up from the command line, or else from the scenario.
    fn warmup(&self) -> Duration {
        let of_scenario = self.scenario.as_ref().map(|scenario| scenario.warmup_s);
        Duration::from_secs_f64(self.output.warmup.or(of_scenario).unwrap_or(0.0))
    }

    /// Checks that this process can run its share of the parts, and prepares the topics of those that start at
    /// once.
    fn prepare(&self, workers: usize) -> Result<Vec<Option<TopicSet>>, ClientError> {
        let descriptors = reactor::process::raise_descriptor_limit().unwrap_or(u64::MAX);
        let at_once = self.parts.iter().filter(|part| part.starts_at_once());
        let connections = at_once.map(|part| part.command.connections()).sum::<usize>() / workers;
        if connections as u64 > descriptors {
            return Err(ClientError::Usage(format!(
                "the clients need at least {connections} connections, but the limit on open files is {descriptors}; \
                 raise it, or use more workers"
            )));
        }
        let prepare = |part: &Part| {
            let topics =
                if part.starts_at_once() { TopicSet::prepare(&part.command, &self.stop) } else { Ok(None) };
            topics.map_err(|error| if self.parts.len() == 1 { error } else { error.in_part(&part.name) })
        };
        self.parts.iter().map(prepare).collect()
    }

    /// Fetches the cluster ID and broker count. This also detects an unreachable broker before any part
    /// starts.
    fn cluster_info(&self) -> Result<ClusterInfo, ClientError> {
        fetch_cluster_info(&self.parts[0].command.connect_config()?)
    }

    fn run_parts(
        &self,
        clock: WallClock,
        topics: &[Option<TopicSet>],
        seed: u64,
        usage_source: Option<&UsageSource>,
        sender: SyncSender<Message>,
    ) -> Result<Vec<Report>, ClientError> {
        let is_only_part = self.parts.len() == 1;
        let team = Team::new(0, 1);
        let stops: Vec<StopFlag> = self.parts.iter().map(|_| self.stop.child()).collect();
        let context = |part: usize| Context {
            link: RecorderLink {
                part,
                started: clock.at,
                counted_from: clock.at + self.warmup(),
                interval: self.output.interval,
                stop: stops[part].clone(),
                recorder: sender.clone(),
            },
            seed: mix(seed ^ mix(part as u64)),
            team: team.of_part(part),
            clock,
            topics: topics[part].clone(),
            usage_source: usage_source.filter(|_| is_only_part).cloned(),
            is_only_part,
        };
        let finished = FinishedParts::new(self.parts.len());
        let results: Vec<Result<Report, ClientError>> = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (index, part) in self.parts.iter().enumerate() {
                let (context, finished, stops) = (context(index), &finished, &stops);
                threads.push(scope.spawn(move || {
                    let result = run_part(part, &context, finished);
                    if result.is_err() {
                        self.stop.set();
                    }
                    finished.mark(index);
                    for (other, stop) in self.parts.iter().zip(stops) {
                        if other.until.contains(&index) && finished.contains_all(&other.until) {
                            stop.set();
                        }
                    }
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
            notes: output.notes.iter().cloned().collect(),
            host: Host::read(),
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
    usage_source: Option<UsageSource>,
    first_scrapes: Vec<Option<Scrape>>,
    settling: Settling,
}

fn run_part(part: &Part, context: &Context, finished: &FinishedParts) -> Result<Report, ClientError> {
    for dependency in &part.after {
        finished.wait_for(*dependency, &context.link.stop);
    }
    if !part.starts_at_once() {
        context.link.block_until(reactor::now().max(context.link.counted_from) + part.delay);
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

    fn contains_all(&self, wanted: &[usize]) -> bool {
        let parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.iter().all(|part| parts[*part])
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
