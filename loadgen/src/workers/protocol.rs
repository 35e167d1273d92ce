//! The messages between the coordinator and a worker: one line of JSON each, after the worker's [`greeting`].

use std::io::{self, BufRead, Read as _};
use std::time::Duration;

use serde_derive::{Deserialize, Serialize};

use super::files::PackedArguments;
use crate::host::Host;
use crate::load::Timing;
use crate::report::Report;
use crate::run_file::Tool;
use crate::tally::Message;
use crate::team::Counters;
use crate::usage_series::UsageRecord;

/// The start of a worker's first line. Lines before it come from the remote shell's startup files.
pub(super) const GREETING_PREFIX: &str = "loadgen worker ";

/// How often the coordinator sends a probe as a sign of life.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long either side may be silent before the other gives up on it.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);

const LINE_BYTES_MAX: u64 = 256 << 20;

/// A message from the coordinator.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// The first request after any heartbeats. The worker responds with [`Response::Ready`].
    Prepare { index: usize, workers: usize, parts: Vec<PackedPart> },
    /// Asks for the worker's clock. `sent_ns` is `None` in a heartbeat.
    Probe { sent_ns: Option<u64> },
    /// Starts the load at a time on the worker's clock.
    Start(Timing),
    /// Another worker's counters.
    Counters { worker: usize, counters: Counters },
    /// Ends the load early. The worker still reports.
    Stop,
}

/// A [`crate::part::Part`] that does not depend on the coordinator's files.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PackedPart {
    pub(super) name: String,
    pub(super) arguments: PackedArguments,
    pub(super) after: Vec<usize>,
    pub(super) until: Vec<usize>,
    pub(super) delay: Duration,
}

/// A message from a worker. Its times are on the worker's clock.
#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Ready(Host),
    Clock { sent_ns: Option<u64>, now_ns: u64 },
    Counters(Counters),
    Recorded(Message),
    Finished(WorkerResults),
    Failed(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct WorkerResults {
    /// The report of each part, or `None` if the part ran on another worker.
    pub(super) reports: Vec<Option<Report>>,
    pub(super) usage: Option<UsageRecord>,
}

/// Returns the line with which a worker starts. The coordinator requires the same as its own.
pub(super) fn greeting() -> String {
    let Tool { version, build, .. } = Tool::current();
    format!("{GREETING_PREFIX}{version} ({build})")
}

pub(super) fn encode(message: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

/// Reads one complete line. The end of the input is an error.
pub(super) fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let length = input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    match line.pop() {
        Some(b'\n') => Ok(line),
        _ if length as u64 == LINE_BYTES_MAX => Err(io::Error::other("a message is too long")),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
