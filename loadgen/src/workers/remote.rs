//! The coordinator's connection to one worker: a remote shell, with a thread for each direction.

use std::io::{self, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

use reactor::Instant;

use super::protocol::{self, GREETING_PREFIX, HEARTBEAT_INTERVAL, Request, Response};
use crate::team::COUNTER_POLL_INTERVAL;

/// Maximum requests that wait for a worker's input to accept them.
const REQUESTS_QUEUED_MAX: usize = 16_384;

/// How long a remote shell gets to exit after its input is closed.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// A message from a worker, or the end of its output, with the time of its arrival.
pub(super) struct Event {
    pub(super) worker: usize,
    pub(super) at: Instant,
    pub(super) kind: EventKind,
}

pub(super) enum EventKind {
    Greeting(String),
    Response(Response),
    /// Nothing more can be read.
    Closed(io::Error),
}

/// A running remote shell. Dropping it ends the worker.
pub(super) struct Remote {
    child: Child,
    requests: Option<SyncSender<Vec<u8>>>,
}

impl Remote {
    pub(super) fn spawn(argv: &[String], worker: usize, events: SyncSender<Event>) -> io::Result<Self> {
        let mut command = Command::new(&argv[0]);
        // In a process group of its own, the shell survives Ctrl-C and can still deliver the partial results.
        command.args(&argv[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn()?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let (requests, queued) = sync_channel(REQUESTS_QUEUED_MAX);
        // A failure to write also shows as a closed or silent output.
        thread::spawn(move || write_requests(input, &queued));
        thread::spawn(move || {
            let send = |kind| {
                events
                    .send(Event { worker, at: reactor::now(), kind })
                    .map_err(|_| io::ErrorKind::BrokenPipe.into())
            };
            read_responses(output, send).or_else(|error| send(EventKind::Closed(error)))
        });
        Ok(Self { child, requests: Some(requests) })
    }

    /// Queues a request without blocking. Does nothing after [`Remote::close`].
    pub(super) fn send(&self, request: &Request) -> io::Result<()> {
        let line = protocol::encode(request)?;
        match self.requests.as_ref().map(|requests| requests.try_send(line)) {
            Some(Err(TrySendError::Full(_))) => Err(io::Error::other("it accepts no requests")),
            _ => Ok(()),
        }
    }

    /// Closes the worker's input.
    pub(super) fn close(&mut self) {
        self.requests = None;
    }

    /// Closes the worker's input, and kills the shell unless it exits soon. Describes how it ended.
    pub(super) fn end(&mut self) -> String {
        self.close();
        let closed_at = reactor::now();
        while matches!(self.child.try_wait(), Ok(None)) && closed_at.elapsed() < EXIT_GRACE {
            thread::sleep(COUNTER_POLL_INTERVAL);
        }
        let status = self.child.kill().and_then(|()| self.child.wait());
        status.map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.end();
    }
}

fn write_requests(mut input: ChildStdin, queued: &Receiver<Vec<u8>>) -> io::Result<()> {
    let mut heartbeat_at = reactor::now() + HEARTBEAT_INTERVAL;
    loop {
        match queued.recv_timeout(heartbeat_at.since(reactor::now())) {
            Ok(line) => input.write_all(&line)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if reactor::now() >= heartbeat_at {
            heartbeat_at = reactor::now() + HEARTBEAT_INTERVAL;
            input.write_all(&protocol::encode(&Request::Probe { sent_ns: None })?)?;
        }
    }
}

fn read_responses(output: ChildStdout, send: impl Fn(EventKind) -> io::Result<()>) -> io::Result<()> {
    let mut output = BufReader::new(output);
    loop {
        let line = protocol::read_line(&mut output)?;
        if line.starts_with(GREETING_PREFIX.as_bytes()) {
            break send(EventKind::Greeting(String::from_utf8_lossy(&line).into_owned()))?;
        }
    }
    loop {
        send(EventKind::Response(serde_json::from_slice(&protocol::read_line(&mut output)?)?))?;
    }
}
