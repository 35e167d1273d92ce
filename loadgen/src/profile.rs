//! `loadgen profile`: measures the capacity of a machine and a broker running on it, for capacity planning.
//!
//! The profile first benchmarks the machine without the broker ([`host_limits`]). It then measures points in
//! the order given by [`plan`]. Each point creates a topic, warms up, runs the measurement ([`harness`]) and
//! deletes the topic. Before the first point of a series, a search ([`clients`]) finds the client concurrency
//! that saturates the broker. Replication, TLS and share groups are optional, and have points of their own
//! ([`features`]).
//!
//! The profile file ([`record`]) is rewritten after each point, so an interrupted profile is valid and can be
//! resumed.

mod clients;
mod endpoint;
mod features;
mod harness;
mod host_limits;
mod plan;
mod record;
mod topic;

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use clients::{Concurrency, LoadParams, SaturationSearch, Target};
use endpoint::Endpoint;
use features::FeatureSetup;
use host_limits::BenchmarkSettings;
use plan::{Flow, Load, Step, Workload};
use record::{Broker, Extent, Measurement, Point, Profile, Series, Tool};

pub(crate) use plan::ProfileSize;

use crate::args::{OutputArgs, ProfileArgs};
use crate::client::ClientError;
use crate::host::Host;
use crate::limits::{PROFILE_POLL_INTERVAL, PROFILE_SPACE_WAIT_MAX};
use crate::metrics::Scrape;
use crate::process::{self, Usage};
use crate::progress::Progress;
use crate::report::Report;
use crate::run::Outcome;
use crate::run_file::{print_json, rfc_3339};
use crate::tally::StopFlag;

/// Warm-up time before each point, as a fraction of the measurement time.
const WARM_UP_FRACTION: f64 = 0.2;

/// Duration of each step of the saturation search, as a fraction of the measurement time.
const SEARCH_STEP_FRACTION: f64 = 0.2;

/// Multiple of the maximum closed-loop rate that is certain to overload an open loop.
const OVERLOAD_FACTOR: f64 = 1.2;

/// Maximum time spent filling a topic for a read workload, as a fraction of the measurement time.
const PREFILL_FRACTION: f64 = 0.6;

/// Warm-up time before the first point, as a multiple of the measurement time. Some brokers reach full speed
/// only after running under load.
const INITIAL_WARM_UP_FACTOR: f64 = 2.0;

/// Size of the disk benchmark's file, as a fraction of `--space`.
const BENCHMARK_FILE_FRACTION: f64 = 0.1;
const BENCHMARK_FILE_BYTES_MAX: u64 = 2 << 30;

/// Minimum CPU usage, in cores, of a broker under full load. Anything lower means that `--pid` names the
/// wrong process.
const LOADED_CORES_MIN: f64 = 0.01;

/// Creates a profile, or resumes one.
pub(crate) fn run_profile(
    args: &ProfileArgs,
    output: &OutputArgs,
    command_line: Vec<String>,
    stop: StopFlag,
) -> Result<Outcome, ClientError> {
    if (output.json.is_some() && !output.prints_json()) || output.hdr.is_some() {
        return Err(ClientError::Usage(
            "a profile is written to --out; --json FILE and --hdr are not supported".to_owned(),
        ));
    }
    let mut profiler = Profiler::new(args, output, command_line, stop)?;
    profiler.measure_host_limits()?;
    // Features come first, so that a problem with their brokers shows early.
    let limit = args.points.unwrap_or(usize::MAX);
    let measured = profiler
        .measure_features(limit)
        .and_then(|count| Ok(count + profiler.measure_points(limit - count)?));
    if let Some(progress) = &mut profiler.progress {
        progress.clear();
    }
    let measured = measured?;
    if output.prints_json() {
        print_json(&profiler.profile)?;
    }
    Ok(profiler.outcome(measured))
}

struct Profiler<'a> {
    args: &'a ProfileArgs,
    /// The listener of `--server`.
    main: Endpoint,
    features: Vec<FeatureSetup>,
    profile: Option<Profile>,
    /// The header fields of a new profile, kept until the host limits are measured.
    header: ProfileHeader,
    progress: Option<Progress>,
    prints_json: bool,
    topics_created: u64,
    /// Topic name prefix, unique to this profile.
    topic_prefix: String,
}

/// The fields of a profile that are known before any measurement.
struct ProfileHeader {
    command_line: Vec<String>,
    notes: Vec<(String, String)>,
    broker: Broker,
    extent: Extent,
}

impl<'a> Profiler<'a> {
    /// Validates the options, the broker and the free disk space before anything is measured.
    fn new(
        args: &'a ProfileArgs,
        output: &OutputArgs,
        command_line: Vec<String>,
        stop: StopFlag,
    ) -> Result<Self, ClientError> {
        let usage_error = |message: String| Err(ClientError::Usage(message));
        let Some(pid) = output.pid else {
            return usage_error(
                "a profile needs --pid, the broker's process ID, to measure its CPU time".to_owned(),
            );
        };
        let existing = if args.resume { Some(Profile::read(&args.out)?) } else { None };
        if existing.is_none() && args.out.exists() {
            return usage_error(format!(
                "{} already exists; continue it with --resume or choose another --out",
                args.out.display()
            ));
        }
        if Usage::of_process(&pid.to_string()).is_err() {
            return usage_error(format!(
                "there is no process {pid} on this machine; --pid must be the broker's process ID"
            ));
        }
        if pid == std::process::id() {
            return usage_error(format!(
                "process {pid} is loadgen itself; --pid must be the broker's process ID"
            ));
        }
        let main = Endpoint::connect(args, &args.bootstrap, &[pid], &args.main_security(), stop)?;
        let features = features::setups(args, &main)?;
        let scrape = output.metrics.as_ref().map(crate::metrics::MetricsUrl::scrape).transpose()?;
        let steps = plan::steps(args.size(), args.rounds());
        let cores = args.broker_cores.map(f64::from);
        let cores = cores.or_else(|| process::allowed_cores(pid).map(|cores| cores as f64));
        let header = ProfileHeader {
            command_line,
            notes: output.notes.clone(),
            broker: Broker {
                name: args.broker_name.clone().unwrap_or_else(|| broker_name(scrape.as_ref(), pid)),
                cores: cores.unwrap_or(1.0),
                protocol: args.main_security().protocol().to_owned(),
            },
            extent: Extent {
                size: args.size().name().to_owned(),
                rounds: args.rounds(),
                seconds: args.seconds(),
                points: steps.len() + features::steps(&features, args.rounds()).len(),
                features: features.iter().map(|setup| setup.feature).collect(),
            },
        };
        let mut profiler = Self {
            args,
            main,
            features,
            profile: None,
            header,
            progress: Progress::to_terminal(),
            prints_json: output.prints_json(),
            topics_created: 0,
            topic_prefix: format!("loadgen-profile-{:08x}", reactor::wall_clock_ms() as u32),
        };
        if let Some(existing) = existing {
            let current = profiler.empty_profile(existing.limits.clone());
            existing.check_resumable(&current).map_err(|reason| {
                ClientError::Usage(format!("cannot resume {}: {reason}", args.out.display()))
            })?;
            profiler.profile = Some(existing);
        }
        profiler.check_space()?;
        Ok(profiler)
    }

    fn empty_profile(&self, limits: host_limits::Limits) -> Profile {
        let unix_ms = reactor::wall_clock_ms() as u64;
        Profile {
            kind: Profile::kind(),
            format: record::FORMAT,
            tool: Tool::current(),
            command_line: self.header.command_line.clone(),
            started_at: rfc_3339(unix_ms),
            started_unix_ms: unix_ms,
            notes: self.header.notes.iter().cloned().collect(),
            host: Host::read(),
            broker: self.header.broker.clone(),
            clients_on_host: true,
            extent: self.header.extent.clone(),
            limits,
            series: Vec::new(),
            points: Vec::new(),
            features: Vec::new(),
        }
    }

    /// Checks that there is enough free disk space, waiting if necessary for deleted topics to release
    /// theirs.
    fn check_space(&self) -> Result<(), ClientError> {
        let (dir, needed) = (&self.args.dir, self.args.space_bytes());
        let started = reactor::now();
        loop {
            let space_error = |cause| ClientError::Local {
                context: format!("cannot determine free space in {}", dir.display()),
                cause,
            };
            let free = reactor::fs::space(dir).map_err(space_error)?.free_bytes;
            if free >= needed || self.is_stopped() {
                return Ok(());
            }
            // Before the first topic is created, there are no pending deletions to wait for.
            if self.topics_created == 0 || started.elapsed() >= PROFILE_SPACE_WAIT_MAX {
                return Err(ClientError::Usage(format!(
                    "{} has {:.1} GB free, but a point may need {:.1} GB; free up space or lower --space",
                    dir.display(),
                    free as f64 / 1e9,
                    needed as f64 / 1e9
                )));
            }
            std::thread::sleep(PROFILE_POLL_INTERVAL);
        }
    }

    fn is_stopped(&self) -> bool {
        self.main.harness.stop.is_set()
    }

    /// Benchmarks the disk and the loopback interface, unless an existing profile is being resumed.
    fn measure_host_limits(&mut self) -> Result<(), ClientError> {
        if self.profile.is_some() || self.is_stopped() {
            return Ok(());
        }
        self.show_status("benchmarking disk and loopback");
        let file_bytes = (self.args.space_bytes() as f64 * BENCHMARK_FILE_FRACTION) as u64;
        let duration = Duration::from_secs_f64(self.args.seconds() / 2.0);
        let settings = BenchmarkSettings { file_bytes: file_bytes.min(BENCHMARK_FILE_BYTES_MAX), duration };
        let Some(limits) = host_limits::measure(&self.args.dir, settings, &self.main.harness.stop)? else {
            return Ok(());
        };
        self.print_line(&format!(
            "disk: sync p50 {:.3} ms, p99 {:.3} ms, {:.0} syncs/s; append {:.0} MB/s, read {:.0} \
             MB/s; loopback {:.0} MB/s",
            limits.sync_p50_ms,
            limits.sync_p99_ms,
            limits.syncs_per_s,
            limits.append_bytes_per_s / 1e6,
            limits.read_bytes_per_s / 1e6,
            limits.network_bytes_per_s / 1e6
        ));
        self.print_line(&format!(
            "{} points, using at most {:.1} GB of disk space; each topic is deleted after its point",
            self.header.extent.points,
            self.args.space_bytes() as f64 / 1e9
        ));
        self.profile = Some(self.empty_profile(limits));
        self.write()
    }

    /// Measures at most `limit` of the missing points, and returns how many were measured.
    fn measure_points(&mut self, limit: usize) -> Result<usize, ClientError> {
        let started = reactor::now();
        let Some(profile) = &self.profile else { return Ok(0) };
        let steps = plan::steps(self.args.size(), self.args.rounds());
        let mut missing: Vec<Step> =
            steps.into_iter().filter(|step| !profile.has_point(&step.name())).collect();
        let total = profile.point_count() + missing.len();
        let mut number = profile.point_count();
        missing.truncate(limit);
        let Some(first) = missing.first().filter(|_| !self.is_stopped()) else { return Ok(0) };
        self.show_status("warming up");
        self.warm_broker(&first.case.workload)?;
        for (index, step) in missing.iter().enumerate() {
            if self.is_stopped() {
                return Ok(index);
            }
            number += 1;
            let eta = match index {
                0 => String::new(),
                completed => {
                    let seconds_per_point = started.elapsed().as_secs_f64() / completed as f64;
                    format!(
                        ", about {:.0} min left",
                        (seconds_per_point * (missing.len() - completed) as f64 / 60.0).ceil()
                    )
                }
            };
            self.show_status(&format!("{number} of {total}: {}{eta}", step.name()));
            self.check_space()?;
            let Some(point) = self.measure_point(step)? else { return Ok(index) };
            self.print_line(&format!("{number:>4} of {total}  {}", format_point(&point)));
            if let Some(profile) = &mut self.profile {
                profile.points.push(point);
            }
            self.write()?;
        }
        Ok(missing.len())
    }

    fn write(&self) -> Result<(), ClientError> {
        self.profile.as_ref().map_or(Ok(()), |profile| profile.write(&self.args.out))
    }

    /// Prints a permanent line, to standard error if standard output is reserved for JSON.
    fn print_line(&self, line: &str) {
        if self.prints_json {
            eprintln!("{line}");
        } else {
            println!("{line}");
        }
    }

    fn show_status(&mut self, message: &str) {
        if let Some(progress) = &mut self.progress {
            progress.show_text(message.to_owned());
        }
    }

    /// Warms up the broker, and checks that `--pid` names the process that handles the load.
    fn warm_broker(&mut self, workload: &Workload) -> Result<(), ClientError> {
        let seconds = self.args.seconds() * INITIAL_WARM_UP_FACTOR;
        let clients = Concurrency { threads: 2.min(workload.partitions as usize), in_flight: 5 };
        let params = self.load_params(workload, clients, seconds);
        let measured = self.with_topic(workload, |profiler, target| {
            profiler.main.harness.measure(&workload.prefill_commands(target, &params))
        })?;
        match measured {
            Some(measured) if measured.broker.cpu_s < measured.seconds * LOADED_CORES_MIN => {
                Err(ClientError::Usage(format!(
                    "process {} used no CPU time while {} was under load; check that --pid is that broker",
                    self.main.harness.pids[0], self.args.bootstrap
                )))
            }
            _ => Ok(()),
        }
    }

    /// Measures one point. Returns `None` if interrupted.
    fn measure_point(&mut self, step: &Step) -> Result<Option<Point>, ClientError> {
        let workload = step.case.workload;
        let Some(series) = self.series(&workload)? else { return Ok(None) };
        let threads =
            if step.case.load == Load::MaxThroughput { series.threads } else { series.open_threads };
        let clients = Concurrency { threads, in_flight: series.in_flight };
        let load = match step.case.load {
            Load::MaxThroughput => None,
            Load::Percent(percent) => Some(f64::from(percent) / 100.0),
        };
        let rate = load.zip(series.open_records_per_s).map(|(load, max_rate)| load * max_rate);
        let mut params = LoadParams { rate, ..self.load_params(&workload, clients, self.args.seconds()) };
        let warm_up = LoadParams {
            seconds: params.seconds * WARM_UP_FRACTION,
            records_max: (params.records_max / 4).max(1),
            ..params
        };
        params.records_max = params.records_max.saturating_sub(warm_up.records_max).max(1);
        let started_unix_ms = self.profile.as_ref().map_or(0, |profile| profile.started_unix_ms);
        let mut start_s = 0.0;
        let measured = self.with_topic(&workload, |profiler, target| {
            if !profiler.prefill(&workload, target, clients)? {
                return Ok(None);
            }
            if profiler.main.harness.measure(&workload.commands(target, &warm_up))?.is_none() {
                return Ok(None);
            }
            start_s = (reactor::wall_clock_ms() as u64).saturating_sub(started_unix_ms) as f64 / 1e3;
            profiler.main.harness.measure(&workload.commands(target, &params))
        })?;
        let Some(measured) = measured else { return Ok(None) };
        Ok(Some(Point {
            name: step.name(),
            case: step.case.name(),
            series: series.name,
            role: step.case.role.name().to_owned(),
            load,
            start_s,
            measured,
            saturated: load.is_none() && series.saturates,
            record_bytes: workload.record_bytes,
            partitions: workload.partitions,
        }))
    }

    /// Returns closed-loop parameters whose record count is limited by `--space`.
    fn load_params(&self, workload: &Workload, clients: Concurrency, seconds: f64) -> LoadParams {
        let records_max = (self.args.space_bytes() / workload.record_bytes as u64).max(1);
        LoadParams { clients, rate: None, seconds, records_max }
    }

    /// Returns the series of `workload`, running the saturation search on first use. Returns `None` if
    /// interrupted.
    fn series(&mut self, workload: &Workload) -> Result<Option<Series>, ClientError> {
        if let Some(series) = self.profile.as_ref().and_then(|profile| profile.series(workload)) {
            return Ok(Some(series.clone()));
        }
        let seconds = self.args.seconds() * SEARCH_STEP_FRACTION;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let search = self.with_topic(workload, |profiler, target| {
            let mut search = SaturationSearch::new(workload, cores);
            if !profiler.prefill(workload, target, Concurrency { threads: 1, in_flight: 5 })? {
                return Ok(None);
            }
            while let Some(clients) = search.next() {
                let mut params = profiler.load_params(workload, clients, seconds);
                params.records_max = (params.records_max / 8).max(1);
                let commands = workload.commands(target, &params);
                let Some(measured) = profiler.main.harness.measure(&commands)? else { return Ok(None) };
                search.record(measured.records_per_s());
            }
            let Some(saturation) = search.saturation() else { return Ok(None) };
            if !workload.has_open_loop_points() {
                return Ok(Some((saturation, None)));
            }
            // Use no more threads than cores, because they would delay each other.
            let clients =
                Concurrency { threads: saturation.clients.threads.min(cores), ..saturation.clients };
            let params = profiler.load_params(workload, clients, seconds * 2.0);
            let rate = Some(saturation.records_per_s * OVERLOAD_FACTOR);
            let commands = workload
                .commands(target, &LoadParams { rate, records_max: params.records_max / 4, ..params });
            let overloaded = profiler.main.harness.measure(&commands)?;
            Ok(overloaded.map(|measured| (saturation, Some(measured.records_per_s()))))
        })?;
        let Some((saturation, open_records_per_s)) = search else { return Ok(None) };
        let series = Series {
            name: workload.name(),
            record_bytes: workload.record_bytes,
            batch_bytes: workload.batch_bytes,
            linger_ms: workload.linger_ms(),
            partitions: workload.partitions,
            readers: workload.readers(),
            threads: saturation.clients.threads,
            in_flight: saturation.clients.in_flight,
            saturates: saturation.saturates,
            flat_out_records_per_s: saturation.records_per_s,
            open_threads: saturation.clients.threads.min(cores),
            open_records_per_s,
        };
        if let Some(profile) = &mut self.profile {
            profile.series.push(series.clone());
        }
        Ok(Some(series))
    }

    /// Fills the topic if `workload` only reads. Returns `false` if interrupted.
    fn prefill(
        &mut self,
        workload: &Workload,
        target: &Target,
        clients: Concurrency,
    ) -> Result<bool, ClientError> {
        if workload.flow != Flow::Read {
            return Ok(true);
        }
        let mut params = self.load_params(workload, clients, self.args.seconds() * PREFILL_FRACTION);
        params.clients.in_flight = 20;
        params.records_max = (params.records_max / 2).max(1);
        let filled = self.main.harness.measure(&workload.prefill_commands(target, &params))?;
        self.main.wait_until_idle();
        Ok(filled.is_some())
    }

    fn with_topic<T>(
        &mut self,
        workload: &Workload,
        work: impl FnOnce(&mut Self, &Target) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.with_topic_on(&self.main.clone(), workload, work)
    }

    /// Creates a topic, runs `work` on it, and deletes it whether or not `work` succeeds.
    fn with_topic_on<T>(
        &mut self,
        endpoint: &Endpoint,
        workload: &Workload,
        work: impl FnOnce(&mut Self, &Target) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.topics_created += 1;
        let topic = format!("{}-{}", self.topic_prefix, self.topics_created);
        let target = Target {
            bootstrap: endpoint.topics.connect_config.bootstrap.clone(),
            timeout_ms: self.args.timeout().as_millis(),
            topic: topic.clone(),
        };
        let created = endpoint.topics.create(&topic, workload.partitions);
        let result = created.and_then(|()| work(self, &target));
        let deleted = endpoint.topics.delete(&topic);
        let result = result?;
        deleted?;
        endpoint.wait_until_idle();
        Ok(result)
    }

    fn outcome(&self, measured: usize) -> Outcome {
        let mut report = Report::new();
        report.put("points_made", measured);
        let in_file = self.profile.as_ref().map_or(0, Profile::point_count);
        report.put("points", in_file);
        report.put("points_missing", self.header.extent.points - in_file);
        if self.profile.is_some() {
            report.put("profile", display_path(&self.args.out));
        }
        Outcome {
            reports: vec![("profile".to_owned(), report)],
            interrupted: self.is_stopped(),
            faults: Vec::new(),
        }
    }
}

fn display_path(path: &Path) -> String {
    path.display().to_string()
}

/// Returns the broker's name and version from its metrics, or else the name of its executable.
fn broker_name(scrape: Option<&Scrape>, pid: u32) -> String {
    let from_metrics = scrape.and_then(|scrape| {
        let name = scrape.0.keys().find_map(|key| key.split('{').next()?.strip_suffix("_build_info"))?;
        let version = scrape.build_info()?.get("version")?.clone();
        Some(format!("{name} {version}"))
    });
    from_metrics.unwrap_or_else(|| {
        let argv = process::command_line(pid).unwrap_or_default();
        let program = argv.first().and_then(|program| Path::new(program).file_name()?.to_str());
        program.unwrap_or("unknown").to_owned()
    })
}

/// Formats a point as one line of text.
fn format_point(point: &Point) -> String {
    let Measurement { seconds, written, read, broker, latency_ms, .. } = &point.measured;
    let (bytes, requests) = (written.bytes + read.bytes, written.requests + read.requests);
    let cpu_per = |count: u64, unit: f64| if count == 0 { 0.0 } else { broker.cpu_s * unit / count as f64 };
    let mut text = format!(
        "{:<58} {:>7.1} MB/s {:>6.2} cores {:>7.2} s/GB {:>7.1} us/request",
        point.name,
        bytes as f64 / 1e6 / seconds,
        broker.cpu_s / seconds,
        cpu_per(bytes, 1e9),
        cpu_per(requests, 1e6)
    );
    if let Some(latency) = latency_ms {
        let _ = write!(text, "  p50 {:.2} p99 {:.2} ms", latency.p50, latency.p99);
    }
    if point.load.is_none() && !point.saturated {
        text.push_str("  (not saturated: throughput still rose with more clients)");
    }
    text
}
