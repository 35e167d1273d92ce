//! Runs the load on other hosts, and merges their results.
//!
//! The *coordinator* starts a [`worker`] on each host through a [`remote`] shell, and talks to it over standard input
//! and output, so nothing listens on a port. A run takes these steps:
//!
//! 1. Each worker greets with its version, receives the parts with their [`files`], and looks up the topics.
//! 2. The coordinator measures the offset of each worker's [`clock`], and names the start on that clock.
//! 3. The workers send their statistics to the coordinator's recorder, and their [`crate::team`] counters to each other.
//! 4. The coordinator measures the clocks again, and [`merge`]s the reports.
//!
//! If a worker is lost, the others are stopped, because the load is no longer the requested one.

mod clock;
mod files;
mod merge;
mod protocol;
pub(crate) mod record;
mod remote;
mod worker;

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use reactor::Instant;

use self::clock::Offset;
use self::files::PackedArguments;
use self::protocol::{PackedPart, Request, Response, SILENCE_MAX, WorkerResults};
use self::record::WorkerRecord;
use self::remote::{Event, EventKind, Remote};
pub(crate) use self::worker::serve;
use crate::args::{Command, WorkerArgs};
use crate::client::ClientError;
use crate::host::Host;
use crate::limits::STOP_POLL_INTERVAL;
use crate::load::Timing;
use crate::part::Part;
use crate::payload::WallClock;
use crate::report::{Report, Value};
use crate::strain::StrainSeries;
use crate::tally::{Message, StopFlag};

/// How long a remote shell may take to start a worker.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum messages from all workers that wait for the coordinator.
const EVENTS_QUEUED_MAX: usize = 256;

/// The number of probes in one measurement of a clock.
const CLOCK_PROBES: u32 = 16;

/// The workers of one run. Dropping this ends them.
pub(crate) struct Coordinator<'a> {
    parts: &'a [Part],
    stop: &'a StopFlag,
    workers: Vec<Worker>,
    events: Receiver<Event>,
    /// Where statistics go while the load runs.
    recording: Option<Forwarding>,
    has_stopped_workers: bool,
}

struct Worker {
    name: String,
    remote: Remote,
    /// When the worker counts as lost unless it is heard from.
    deadline: Instant,
    has_greeted: bool,
    host: Option<Host>,
    probes_left: u32,
    /// The offset of the worker's clock from the current or last measurement, and from the one before the run.
    offset: Option<Offset>,
    first_offset: Option<Offset>,
    records: Vec<u64>,
    strain: StrainSeries,
    results: Option<Result<WorkerResults, String>>,
    lost: Option<String>,
}

struct Forwarding {
    timing: Timing,
    recorder: SyncSender<Message>,
    parts: Vec<PartProgress>,
}

/// A part starts with its first worker and ends with its last.
#[derive(Clone, Default)]
struct PartProgress {
    has_started: bool,
    ends: Vec<Instant>,
}

impl<'a> Coordinator<'a> {
    /// Starts the workers, and waits until they are ready and their clocks are known.
    pub(crate) fn connect(
        args: &WorkerArgs,
        parts: &'a [Part],
        stop: &'a StopFlag,
    ) -> Result<Self, ClientError> {
        let packed: Vec<PackedPart> = parts.iter().map(pack).collect::<Result<_, _>>()?;
        let (sender, events) = sync_channel(EVENTS_QUEUED_MAX);
        let spawn = |(index, name): (usize, &String)| {
            let argv = args.command_line(name);
            let remote = Remote::spawn(&argv, index, sender.clone());
            let context = format!("cannot run the remote shell {}", argv[0]);
            Ok(Worker::new(name, remote.map_err(|cause| ClientError::Local { context, cause })?, parts.len()))
        };
        let workers = args.hosts.iter().enumerate().map(spawn).collect::<Result<_, ClientError>>()?;
        let mut this = Self { parts, stop, workers, events, recording: None, has_stopped_workers: false };
        this.wait_in_setup(|worker| worker.has_greeted)?;
        let count = this.workers.len();
        for (index, worker) in this.workers.iter_mut().enumerate() {
            worker.send(&Request::Prepare { index, workers: count, parts: packed.clone() });
        }
        this.wait_in_setup(|worker| worker.host.is_some())?;
        this.workers.iter_mut().for_each(Worker::measure_clock);
        this.wait_in_setup(|worker| worker.probes_left == 0)?;
        Ok(this)
    }

    /// Runs the load until every worker has finished or is lost.
    pub(crate) fn run(&mut self, timing: Timing, recorder: SyncSender<Message>) {
        let parts = vec![PartProgress::default(); self.parts.len()];
        self.recording = Some(Forwarding { timing, recorder, parts });
        for worker in &mut self.workers {
            worker.first_offset = worker.offset;
            let at = Instant::from_ns(timing.clock.at.as_ns().wrapping_add_signed(worker.correction_ns()));
            worker.send(&Request::Start(Timing { clock: WallClock { at, ..timing.clock }, ..timing }));
        }
        self.wait_for_survivors(|worker| worker.results.is_some());
        self.recording = None;
    }

    /// Returns the merged report of each part and a record of each worker.
    ///
    /// # Errors
    /// Fails if an error aborted a worker's load, or if all workers were lost.
    pub(crate) fn finish(mut self) -> Result<(Vec<Report>, Vec<WorkerRecord>), ClientError> {
        self.workers.iter_mut().for_each(Worker::measure_clock);
        self.wait_for_survivors(|worker| worker.probes_left == 0);
        self.workers.iter_mut().for_each(|worker| worker.remote.close());
        let are_all_lost = self.workers.iter().all(|worker| worker.results.is_none());
        let is_fatal = |worker: &&Worker| are_all_lost || matches!(worker.results, Some(Err(_)));
        if let Some(error) = self.workers.iter().filter(is_fatal).find_map(Worker::error) {
            return Err(error);
        }
        let records: Vec<WorkerRecord> = self.workers.iter().map(Worker::record).collect();
        let merge_part = |(index, part): (usize, &Part)| {
            let results = self.workers.iter().filter_map(|worker| worker.results.as_ref()?.as_ref().ok());
            let mut report =
                merge::merge(results.filter_map(|each| each.reports.get(index)?.clone()).collect());
            if matches!(&part.command, Command::Consume(args) if args.end_to_end) {
                report.put(
                    "end_to_end_clock_error_ms",
                    clock_error_ms(&records).map_or(Value::None, Value::Number),
                );
            }
            report
        };
        Ok((self.parts.iter().enumerate().map(merge_part).collect(), records))
    }

    /// Waits until `is_done` holds for all workers. Before the load starts, any problem aborts the run.
    fn wait_in_setup(&mut self, is_done: fn(&Worker) -> bool) -> Result<(), ClientError> {
        while !self.workers.iter().all(is_done) {
            self.handle_events();
            if let Some(error) = self.workers.iter().find_map(Worker::error) {
                return Err(error);
            }
            if self.stop.is_set() {
                return Err(ClientError::Usage("interrupted while starting the workers".to_owned()));
            }
        }
        Ok(())
    }

    fn wait_for_survivors(&mut self, is_done: fn(&Worker) -> bool) {
        while !self.workers.iter().all(|worker| worker.lost.is_some() || is_done(worker)) {
            self.handle_events();
            let must_stop = self.stop.is_set() || self.workers.iter().any(|worker| worker.error().is_some());
            if must_stop && !std::mem::replace(&mut self.has_stopped_workers, true) {
                self.workers.iter_mut().for_each(|worker| worker.send(&Request::Stop));
            }
        }
    }

    /// Handles the next event, if one comes soon, and gives up on the workers that were silent until then.
    fn handle_events(&mut self) {
        let event = self.events.recv_timeout(STOP_POLL_INTERVAL).ok();
        let now = event.as_ref().map_or_else(reactor::now, |event| event.at);
        if let Some(event) = event {
            self.handle(event);
        }
        for worker in self.workers.iter_mut().filter(|worker| now > worker.deadline) {
            let limit = if worker.has_greeted { SILENCE_MAX } else { LOGIN_TIMEOUT };
            worker.lose(format!("it was silent for {} s", limit.as_secs()));
        }
    }

    fn handle(&mut self, Event { worker: index, at, kind }: Event) {
        let worker = &mut self.workers[index];
        if worker.lost.is_some() {
            return;
        }
        worker.deadline = at + SILENCE_MAX;
        match kind {
            EventKind::Greeting(line) if line == protocol::greeting() => worker.has_greeted = true,
            EventKind::Greeting(line) => {
                worker.lose(format!("it is {line:?}, but must be {:?}", protocol::greeting()));
            }
            EventKind::Closed(error) => worker.closed(&error),
            EventKind::Response(Response::Ready(host)) => worker.host = Some(host),
            EventKind::Response(Response::Clock { sent_ns: None, .. }) => {}
            EventKind::Response(Response::Clock { sent_ns: Some(sent_ns), now_ns }) => {
                worker.add_probe(Offset::of_probe(Instant::from_ns(sent_ns), Instant::from_ns(now_ns), at));
            }
            EventKind::Response(Response::Counters(counters)) => {
                let request = Request::Counters { worker: index, counters };
                let others = self.workers.iter_mut().enumerate().filter(|(other, _)| *other != index);
                others.for_each(|(_, other)| other.send(&request));
            }
            EventKind::Response(Response::Recorded(message)) => self.record(index, message),
            EventKind::Response(Response::Finished(results)) => worker.results = Some(Ok(results)),
            EventKind::Response(Response::Failed(error)) => worker.results = Some(Err(error)),
        }
    }

    /// Passes a worker's message on to the recorder, with its times on the coordinator's clock.
    fn record(&mut self, index: usize, message: Message) {
        let count = self.workers.len();
        let worker = &mut self.workers[index];
        let (Message::Started { part, .. } | Message::Stats { part, .. } | Message::Ended { part, .. }) =
            message;
        let Some(Forwarding { timing, recorder, parts }) = &mut self.recording else { return };
        let Some(progress) = parts.get_mut(part) else { return };
        let (correction_ns, latest) = (worker.correction_ns(), reactor::now().max(timing.counted_from()));
        let local =
            |at: Instant| Instant::from_ns(at.as_ns().wrapping_add_signed(-correction_ns)).min(latest);
        let message = match message {
            Message::Started { at, goal, .. } => {
                let is_first = !std::mem::replace(&mut progress.has_started, true);
                is_first.then(|| Message::Started { part, at: local(at), goal })
            }
            Message::Stats { from, to, window, .. } => {
                let (from, to) = (local(from), local(to));
                let middle = (from + to.since(from) / 2).since(timing.counted_from());
                let interval = middle.div_duration_f64(timing.interval) as u64;
                worker.strain.add(interval, to.since(from).as_secs_f64(), window.strain);
                worker.records[part] += window.records;
                Some(Message::Stats { part, from, to, window })
            }
            Message::Ended { at, .. } => {
                progress.ends.push(local(at));
                let last = progress.ends.iter().max().filter(|_| progress.ends.len() == count);
                last.map(|&at| Message::Ended { part, at })
            }
        };
        // The recorder reports its own failure.
        let _ = message.map(|message| recorder.send(message));
    }
}

impl Worker {
    fn new(name: &str, remote: Remote, parts: usize) -> Self {
        Self {
            name: name.to_owned(),
            remote,
            deadline: reactor::now() + LOGIN_TIMEOUT,
            has_greeted: false,
            host: None,
            probes_left: 0,
            offset: None,
            first_offset: None,
            records: vec![0; parts],
            strain: StrainSeries::default(),
            results: None,
            lost: None,
        }
    }

    fn send(&mut self, request: &Request) {
        if let Err(error) = self.remote.send(request) {
            self.lose(error.to_string());
        }
    }

    fn lose(&mut self, reason: String) {
        self.lost.get_or_insert(reason);
        self.remote.close();
    }

    fn closed(&mut self, error: &io::Error) {
        let reason = match (error.kind(), self.has_greeted) {
            (io::ErrorKind::UnexpectedEof, true) => format!("its remote shell ended ({})", self.remote.end()),
            (io::ErrorKind::UnexpectedEof, false) => format!(
                "its remote shell ended ({}) without starting a worker; it must log in without a prompt, and find \
                 this version of loadgen on the PATH or at --remote-loadgen",
                self.remote.end()
            ),
            _ => format!("its output is invalid: {error}"),
        };
        self.lose(reason);
    }

    fn error(&self) -> Option<ClientError> {
        let failure = self.results.as_ref().and_then(|results| results.as_ref().err());
        failure
            .or(self.lost.as_ref())
            .map(|reason| ClientError::Usage(format!("worker {}: {reason}", self.name)))
    }

    fn measure_clock(&mut self) {
        (self.offset, self.probes_left) = (None, CLOCK_PROBES);
        self.send_probe();
    }

    fn send_probe(&mut self) {
        self.send(&Request::Probe { sent_ns: Some(reactor::now().as_ns()) });
    }

    fn add_probe(&mut self, probe: Offset) {
        self.offset = Some(self.offset.map_or(probe, |offset| offset.narrow(probe)));
        self.probes_left = self.probes_left.saturating_sub(1);
        if self.probes_left > 0 {
            self.send_probe();
        }
    }

    /// Returns the offset that is assumed for the whole run.
    fn correction_ns(&self) -> i64 {
        self.first_offset.map_or(0, Offset::estimate_ns)
    }

    fn record(&self) -> WorkerRecord {
        let results = self.results.as_ref().and_then(|results| results.as_ref().ok());
        WorkerRecord {
            name: self.name.clone(),
            host: self.host.clone(),
            records: self.records.clone(),
            usage: results.and_then(|results| results.usage.clone()),
            saturated_s: self.strain.saturated_s(),
            late_s: self.strain.late_s(),
            clock_offset_ms: self.correction_ns() as f64 / 1e6,
            clock_error_ms: self
                .first_offset
                .zip(self.offset)
                .map(|(first, last)| first.error_ns(last) as f64 / 1e6),
            lost: self.lost.clone().filter(|_| results.is_none()),
            warning: self.strain.saturation().or_else(|| self.strain.lateness()),
        }
    }
}

fn pack(part: &Part) -> Result<PackedPart, ClientError> {
    let Part { name, after, until, delay, .. } = part.clone();
    Ok(PackedPart { name, arguments: PackedArguments::pack(&part.argv)?, after, until, delay })
}

/// Returns the largest error of a time between two workers, or `None` if that of a clock is unknown.
fn clock_error_ms(workers: &[WorkerRecord]) -> Option<f64> {
    let mut errors: Vec<f64> = workers.iter().map(|worker| worker.clock_error_ms).collect::<Option<_>>()?;
    errors.sort_by(f64::total_cmp);
    Some(errors.last_chunk().map_or(0.0, |[second, largest]| second + largest))
}
