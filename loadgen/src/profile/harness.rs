//! Runs one workload against the broker and measures the resource usage of the broker, the clients and the
//! host.
//!
//! Workloads are ordinary loadgen commands that run concurrently. A write workload starts its tailing
//! consumers first and then the producer. A read workload consumes from the beginning repeatedly until the
//! time is up. CPU time is sampled when the producer starts and when its last record is acknowledged, so it
//! covers exactly the counted traffic.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use reactor::Instant;

use super::record::{BrokerUsage, Measurement, Percentiles, Traffic};
use crate::args::{Command, Invocation};
use crate::client::ClientError;
use crate::commands;
use crate::limits::{PROFILE_POLL_INTERVAL, WINDOWS_QUEUED_MAX};
use crate::part::Context;
use crate::process::{self, Usage};
use crate::report::Report;
use crate::tally::{Message, RecorderLink, StopFlag};

/// Time allowed for tailing consumers to send their first fetch before the producer starts.
const CONSUMER_STARTUP_DELAY: Duration = Duration::from_millis(100);

/// Runs workloads against the broker processes `pids` and measures them.
#[derive(Clone, Debug)]
pub(crate) struct Harness {
    pub(crate) pids: Vec<u32>,
    pub(crate) stop: StopFlag,
    /// Command-line arguments for TLS and SASL.
    pub(crate) security: Vec<String>,
}

/// The command lines of a workload, without the program name.
#[derive(Clone, Debug)]
pub(crate) enum WorkloadCommands {
    /// A producer, and tailing consumers that run until it finishes.
    Write { writer: String, readers: Vec<String> },
    /// A consumer that reads the whole topic repeatedly for `seconds`.
    Read { reader: String, seconds: f64 },
    /// A share group that consumes a backlog once. Producing the backlog is not measured.
    Drain { consumer: String },
}

/// The cumulative resource usage of the broker, the clients and the host at one instant.
#[derive(Clone, Copy, Debug)]
struct UsageSample {
    at: Instant,
    broker: Usage,
    client: Usage,
    host_cpu_s: Option<f64>,
}

/// A command that runs on its own thread.
struct Part {
    command: Command,
    stop: StopFlag,
}

/// The reports and resource usage of commands that ran concurrently.
struct RunResult {
    reports: Vec<Report>,
    before: UsageSample,
    after: UsageSample,
    resident_bytes_max: u64,
}

impl Harness {
    /// Runs and measures a workload. Returns `None` if interrupted, because a partial measurement is
    /// meaningless.
    pub(crate) fn measure(&self, workload: &WorkloadCommands) -> Result<Option<Measurement>, ClientError> {
        match workload {
            WorkloadCommands::Write { writer, readers } => self.write(writer, readers),
            WorkloadCommands::Read { reader, seconds } => self.read(reader, *seconds),
            WorkloadCommands::Drain { consumer } => self.read(consumer, 0.0),
        }
    }

    /// Parses a command line, with the security arguments appended.
    fn parse_command(&self, line: &str) -> Result<Command, ClientError> {
        let args = std::iter::once("loadgen").chain(line.split_whitespace()).map(str::to_owned);
        let argv: Vec<String> = args.chain(self.security.iter().cloned()).collect();
        let parsed = Invocation::parse(&argv);
        Ok(parsed.map_err(|error| ClientError::Usage(format!("{line}: {error}")))?.command)
    }

    fn write(&self, writer: &str, readers: &[String]) -> Result<Option<Measurement>, ClientError> {
        let mut parts = Vec::new();
        for line in std::iter::once(writer).chain(readers.iter().map(String::as_str)) {
            parts.push(Part { command: self.parse_command(line)?, stop: StopFlag::default() });
        }
        let result = self.run_concurrently(&parts)?;
        if self.stop.is_set() {
            return Ok(None);
        }
        let (writer, readers) = result.reports.split_first().ok_or_else(no_result)?;
        let mut read = Traffic::default();
        for report in readers {
            read.add(&traffic(report));
        }
        let is_open = writer.number("records_due").is_some();
        let latency_ms = percentiles(writer).filter(|_| is_open);
        Ok(Some(result.measured(traffic(writer), read, latency_ms)))
    }

    fn read(&self, reader: &str, seconds: f64) -> Result<Option<Measurement>, ClientError> {
        let (started, mut read, mut combined) = (reactor::now(), Traffic::default(), None::<RunResult>);
        while combined.is_none() || started.elapsed().as_secs_f64() < seconds {
            let part = Part { command: self.parse_command(reader)?, stop: StopFlag::default() };
            let mut pass = self.run_concurrently(std::slice::from_ref(&part))?;
            if self.stop.is_set() {
                return Ok(None);
            }
            for report in &pass.reports {
                read.add(&traffic(report));
            }
            if let Some(previous) = combined {
                pass.before = previous.before;
                pass.resident_bytes_max = pass.resident_bytes_max.max(previous.resident_bytes_max);
            }
            combined = Some(pass);
        }
        let combined = combined.ok_or_else(no_result)?;
        Ok(Some(combined.measured(Traffic::default(), read, None)))
    }

    /// Starts the other parts, runs the first part to completion, and then stops the others.
    fn run_concurrently(&self, parts: &[Part]) -> Result<RunResult, ClientError> {
        let started = reactor::now();
        let (sender, messages) = sync_channel(WINDOWS_QUEUED_MAX);
        let (results, samples) = thread::scope(|scope| {
            let spawn_part = |index: usize| {
                let (command, context) = (&parts[index].command, context(parts, index, started, &sender));
                scope.spawn(move || {
                    let report = commands::run(command, &context);
                    context.link.end();
                    report
                })
            };
            let readers: Vec<_> = (1..parts.len()).map(spawn_part).collect();
            let mut monitor = Monitor { harness: self, parts, samples: UsageSamples::default() };
            monitor.wait_for_readers(&messages, parts.len() - 1);
            let writer = spawn_part(0);
            let monitored = monitor.wait_for_writer(&messages);
            stop_all(parts);
            // Drain the channel so that no part blocks on a send.
            while readers.iter().chain([&writer]).any(|thread| !thread.is_finished()) {
                let _ = messages.recv_timeout(PROFILE_POLL_INTERVAL);
            }
            let join = |thread: thread::ScopedJoinHandle<'_, Result<Report, ClientError>>| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(ClientError::Usage("a profile worker panicked".to_owned())))
            };
            let results: Vec<_> = std::iter::once(writer).chain(readers).map(join).collect();
            (results, monitored.map(|()| monitor.samples))
        });
        let reports = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        if let Some(fault) = reports.iter().flat_map(Report::faults).next().filter(|_| !self.stop.is_set()) {
            return Err(ClientError::Usage(format!("a profile point failed: {fault}")));
        }
        let samples = samples?;
        let (before, after) = samples.before.zip(samples.after).ok_or_else(no_result)?;
        Ok(RunResult { reports, before, after, resident_bytes_max: samples.resident_bytes_max })
    }

    /// Returns the total usage of all broker processes.
    pub(crate) fn broker_usage(&self) -> Result<Usage, ClientError> {
        let all =
            self.pids.iter().map(|pid| Usage::of_process(&pid.to_string())).collect::<Result<Vec<_>, _>>()?;
        Ok(Usage {
            cpu_seconds: all.iter().map(|usage| usage.cpu_seconds).sum(),
            resident_bytes_max: all.iter().map(|usage| usage.resident_bytes_max).sum(),
            resident_bytes: all.iter().map(|usage| usage.resident_bytes).sum(),
            written_bytes: all.iter().map(|usage| usage.written_bytes).sum(),
            read_bytes: all.iter().map(|usage| usage.read_bytes).sum(),
        })
    }

    fn sample_usage(&self) -> Result<UsageSample, ClientError> {
        Ok(UsageSample {
            at: reactor::now(),
            broker: self.broker_usage()?,
            client: Usage::of_process("self")?,
            host_cpu_s: process::host_cpu_seconds(),
        })
    }
}

/// The usage samples collected during a run.
#[derive(Default)]
struct UsageSamples {
    before: Option<UsageSample>,
    after: Option<UsageSample>,
    resident_bytes_max: u64,
}

struct Monitor<'a> {
    harness: &'a Harness,
    parts: &'a [Part],
    samples: UsageSamples,
}

impl Monitor<'_> {
    /// Waits until `readers` consumers have started, or one of them has failed.
    fn wait_for_readers(&mut self, messages: &Receiver<Message>, readers: usize) {
        let mut begun = 0;
        while begun < readers && !self.harness.stop.is_set() {
            match messages.recv_timeout(PROFILE_POLL_INTERVAL) {
                Ok(Message::Started { .. }) => begun += 1,
                Ok(Message::Ended { .. }) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(Message::Stats { .. }) | Err(RecvTimeoutError::Timeout) => {}
            }
        }
        if readers > 0 {
            thread::sleep(CONSUMER_STARTUP_DELAY);
        }
    }

    /// Waits until the producer finishes, sampling usage when it starts and when it ends.
    fn wait_for_writer(&mut self, messages: &Receiver<Message>) -> Result<(), ClientError> {
        loop {
            if self.harness.stop.is_set() {
                stop_all(self.parts);
            }
            match messages.recv_timeout(PROFILE_POLL_INTERVAL) {
                Ok(Message::Started { part: 0, .. }) => {
                    self.samples.before = Some(self.harness.sample_usage()?);
                }
                Ok(Message::Ended { part: 0, .. }) => {
                    self.samples.after = Some(self.harness.sample_usage()?);
                    return Ok(());
                }
                // A consumer that ends early has failed. Its error is reported when its thread is joined.
                Ok(Message::Ended { .. }) => stop_all(self.parts),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(Message::Started { .. } | Message::Stats { .. }) | Err(RecvTimeoutError::Timeout) => {}
            }
            let resident = self.harness.broker_usage()?.resident_bytes;
            self.samples.resident_bytes_max = self.samples.resident_bytes_max.max(resident);
        }
    }
}

impl RunResult {
    fn measured(&self, written: Traffic, read: Traffic, latency_ms: Option<Percentiles>) -> Measurement {
        let (before, after) = (&self.before, &self.after);
        let delta = |before: Option<u64>, after: Option<u64>| Some(after?.saturating_sub(before?));
        Measurement {
            seconds: after.at.since(before.at).as_secs_f64(),
            written,
            read,
            broker: BrokerUsage {
                cpu_s: after.broker.cpu_seconds - before.broker.cpu_seconds,
                resident_bytes_max: self.resident_bytes_max.max(after.broker.resident_bytes),
                written_bytes: delta(before.broker.written_bytes, after.broker.written_bytes),
                read_bytes: delta(before.broker.read_bytes, after.broker.read_bytes),
            },
            clients_cpu_s: after.client.cpu_seconds - before.client.cpu_seconds,
            host_cpu_s: after.host_cpu_s.zip(before.host_cpu_s).map(|(after, before)| after - before),
            latency_ms,
        }
    }
}

impl Traffic {
    fn add(&mut self, other: &Self) {
        self.bytes += other.bytes;
        self.records += other.records;
        self.batches += other.batches;
        self.requests += other.requests;
    }
}

fn stop_all(parts: &[Part]) {
    for part in parts {
        part.stop.set();
    }
}

fn context(parts: &[Part], index: usize, started: Instant, sender: &SyncSender<Message>) -> Context {
    let link = RecorderLink {
        part: index,
        started,
        interval: PROFILE_POLL_INTERVAL,
        stop: parts[index].stop.clone(),
        recorder: sender.clone(),
    };
    Context { link, seed: index as u64, usage_source: None, is_only_part: false }
}

fn traffic(report: &Report) -> Traffic {
    let count = |name| report.number(name).unwrap_or(0.0) as u64;
    Traffic {
        bytes: count("batch_bytes"),
        records: count("records"),
        batches: count("batches"),
        requests: count("requests"),
    }
}

fn percentiles(report: &Report) -> Option<Percentiles> {
    Some(Percentiles {
        p50: report.number("latency_p50_ms")?,
        p99: report.number("latency_p99_ms")?,
        p999: report.number("latency_p99.9_ms")?,
    })
}

fn no_result() -> ClientError {
    ClientError::Usage("a profile point produced no result".to_owned())
}
