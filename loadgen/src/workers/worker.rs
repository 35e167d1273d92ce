//! `loadgen worker`: the process that a coordinator starts on another host.
//!
//! The main thread only watches the coordinator, and does no I/O that could block. The process therefore ends when
//! its input closes or goes silent, whatever its other threads are doing.

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;

use super::protocol::{self, PackedPart, Request, Response, SILENCE_MAX, WorkerResults};
use crate::args::Invocation;
use crate::client::ClientError;
use crate::host::Host;
use crate::limits::{STOP_POLL_INTERVAL, WINDOWS_QUEUED_MAX};
use crate::load::{Load, Timing};
use crate::part::Part;
use crate::tally::{Message, StopFlag};
use crate::team::{COUNTER_POLL_INTERVAL, Counters, Team};
use crate::usage_series::{UsageRecord, UsageSeries};

/// Serves one coordinator on standard input and output.
pub(crate) fn serve() -> Result<ExitCode, ClientError> {
    let signaled = crate::interrupt::install_handler()?;
    let (heard, requests) = sync_channel(1);
    let reader = thread::spawn(move || read_requests(&heard));
    let mut heard_at = reactor::now();
    while heard_at.elapsed() < SILENCE_MAX && !signaled.is_set() {
        match requests.recv_timeout(STOP_POLL_INTERVAL) {
            Ok(()) => heard_at = reactor::now(),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return match reader.join() {
                    Ok(Err(cause)) if cause.kind() == io::ErrorKind::InvalidData => {
                        Err(ClientError::Local { context: "invalid request to a worker".to_owned(), cause })
                    }
                    _ => Ok(ExitCode::SUCCESS),
                };
            }
        }
    }
    Ok(ExitCode::FAILURE)
}

/// Handles requests until the input or the output fails, and reports each one to `heard`.
fn read_requests(heard: &SyncSender<()>) -> io::Result<()> {
    writeln!(io::stdout(), "\n{}", protocol::greeting())?;
    let mut input = io::stdin().lock();
    let stop = StopFlag::default();
    let mut job: Option<(Team, SyncSender<Timing>)> = None;
    loop {
        let request = serde_json::from_slice(&protocol::read_line(&mut input)?)?;
        let _ = heard.try_send(());
        match (request, &job) {
            (Request::Probe { sent_ns }, _) => {
                respond(&Response::Clock { sent_ns, now_ns: reactor::now().as_ns() })?;
            }
            (Request::Prepare { index, workers, parts }, None) if index < workers => {
                let (team, stop) = (Team::new(index, workers), stop.clone());
                let (start, timing) = sync_channel(1);
                job = Some((team.clone(), start));
                let work = thread::spawn(move || run(parts, &team, &stop, &timing));
                thread::spawn(move || {
                    respond(&match work.join() {
                        Ok(Ok(results)) => Response::Finished(results),
                        Ok(Err(error)) => Response::Failed(error.to_string()),
                        Err(_) => Response::Failed("a thread panicked".to_owned()),
                    })
                });
            }
            (Request::Start(timing), Some((_, start))) => drop(start.try_send(timing)),
            (Request::Counters { worker, counters }, Some((team, _))) => team.replicate(worker, counters),
            (Request::Stop, _) => stop.set(),
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "it is out of order")),
        }
    }
}

fn respond(response: &Response) -> io::Result<()> {
    io::stdout().write_all(&protocol::encode(response)?)
}

fn run(
    parts: Vec<PackedPart>,
    team: &Team,
    stop: &StopFlag,
    timing: &Receiver<Timing>,
) -> Result<WorkerResults, ClientError> {
    let failed = |context: &str, cause| ClientError::Local { context: context.to_owned(), cause };
    let mut files = Vec::new();
    let unpack = |PackedPart { name, arguments, after, until, delay }| {
        let argv = arguments.unpack(&mut files).map_err(|cause| failed("cannot keep a file", cause))?;
        let Invocation { command, settings, .. } =
            Invocation::parse(&argv).map_err(|error| ClientError::Usage(error.to_string()))?;
        Ok(Part { name, command, settings, argv, after, delay, until })
    };
    let parts: Vec<Part> = parts.into_iter().map(unpack).collect::<Result<_, ClientError>>()?;
    let load = Load::prepare(&parts, team.clone(), stop)?;
    respond(&Response::Ready(Host::read())).map_err(|cause| failed("cannot respond", cause))?;
    let timing = timing.recv().map_err(|_| ClientError::Usage("the coordinator is gone".to_owned()))?;
    let (recorder, messages) = sync_channel(WINDOWS_QUEUED_MAX);
    let team = team.clone();
    let forwarder = thread::spawn(move || forward(&messages, &team, timing));
    thread::sleep(timing.clock.at.since(reactor::now()));
    let reports = load.run(timing, false, None, recorder);
    let usage = forwarder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    Ok(WorkerResults { reports: reports?, usage: usage.map_err(|cause| failed("cannot respond", cause))? })
}

/// Sends the statistics and the counters until the load ends. Returns this process's usage after the warm-up.
fn forward(messages: &Receiver<Message>, team: &Team, timing: Timing) -> io::Result<Option<UsageRecord>> {
    let mut sent = Counters::new();
    let mut usage: Option<UsageSeries> = None;
    let mut sample_at = timing.counted_from();
    loop {
        let message = messages.recv_timeout(COUNTER_POLL_INTERVAL);
        let has_ended = matches!(message, Err(RecvTimeoutError::Disconnected));
        if let Ok(message) = message {
            respond(&Response::Recorded(message))?;
        }
        let counters = team.own_counters();
        if counters != sent {
            sent.clone_from(&counters);
            respond(&Response::Counters(counters))?;
        }
        let now = reactor::now();
        if now >= sample_at || has_ended {
            sample_at = sample_at + timing.interval;
            match &mut usage {
                Some(usage) => usage.sample(timing.counted_from(), now),
                None => usage = Some(UsageSeries::client(now)),
            }
        }
        if has_ended {
            return Ok(usage.and_then(UsageSeries::finish));
        }
    }
}
