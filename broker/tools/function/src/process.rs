//! A running program and its pipes.
//!
//! One `poll` loop serves all three pipes, so the program may read and write in any order without a deadlock. The
//! program has its own process group, which keeps Ctrl-C from failing a batch and lets the runner end the whole
//! pipeline of a script.

use std::ffi::OsString;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use broker_client::error::CliError;
use broker_client::interrupt;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio, ioctl_fionread};
use rustix::pipe::fcntl_setpipe_size;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};

use crate::limits::{DETAIL_BYTES_MAX, OUTPUT_BYTES_MAX, STOP_GRACE_PERIOD};

/// The requested capacity of a pipe, and the most that one step reads from it.
const PIPE_BYTES: usize = 1 << 20;
/// The prefix of the error that jq prints when it skips an input. It still exits with 0 if the last input succeeds.
const JQ_ERROR: &[u8] = b"jq: error (at ";
/// How often the loop checks for its deadline and for an interrupt.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// A child process. Dropping it kills its process group.
pub(crate) struct Process {
    child: Child,
    /// Becomes readable when the process exits, without reaping it.
    pidfd: OwnedFd,
    has_exited: bool,
    /// The exit status, once the process has been reaped and its ID may be reused.
    status: Option<ExitStatus>,
    stdin: Option<PipeWriter>,
    /// The read end of the program's stdin pipe, kept to measure how much input the program has left unread.
    stdin_reader: PipeReader,
    stdout: Option<PipeReader>,
    stderr: Option<PipeReader>,
    stderr_tail: Vec<u8>,
    /// Whether jq has reported that it skipped an input, which makes the output incomplete.
    pub(crate) has_jq_error: bool,
}

/// The event that completes a call of [`Process::exchange`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    /// The program exits, after the end of its input.
    Exit,
    /// The program has printed this many lines. Its input stays open.
    Lines(usize),
}

/// The way in which a call of [`Process::exchange`] ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The program has printed the expected number of lines.
    Responded,
    Exited {
        status: ExitStatus,
        has_unread_input: bool,
    },
    TimedOut,
    /// The output exceeds [`OUTPUT_BYTES_MAX`].
    Overflowed,
}

impl Process {
    /// Starts `command`, which consists of a program and its arguments.
    pub(crate) fn spawn(command: &[OsString]) -> io::Result<Self> {
        let (stdin_reader, stdin) = io::pipe()?;
        let (stdout, stdout_writer) = io::pipe()?;
        let (stderr, stderr_writer) = io::pipe()?;
        ioctl_fionbio(&stdin, true)?;
        ioctl_fionbio(&stdout, true)?;
        ioctl_fionbio(&stderr, true)?;
        // Larger pipes only save context switches, so an error does not matter.
        let _ = fcntl_setpipe_size(&stdin, PIPE_BYTES);
        let _ = fcntl_setpipe_size(&stdout, PIPE_BYTES);
        let child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(stdin_reader.try_clone()?)
            .stdout(stdout_writer)
            .stderr(stderr_writer)
            .process_group(0)
            .spawn()?;
        Ok(Self {
            pidfd: pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?,
            child,
            has_exited: false,
            status: None,
            stdin: Some(stdin),
            stdin_reader,
            stdout: Some(stdout),
            stderr: Some(stderr),
            stderr_tail: Vec::new(),
            has_jq_error: false,
        })
    }

    /// Writes `input` to the program and appends its standard output to `output`. Its standard error is copied to
    /// that of the runner.
    ///
    /// # Errors
    /// Fails if a pipe fails, or if the program is still busy [`STOP_GRACE_PERIOD`] after an interrupt.
    pub(crate) fn exchange(
        &mut self,
        mut input: &[u8],
        output: &mut Vec<u8>,
        until: Until,
        timeout: Duration,
    ) -> Result<Ending, CliError> {
        let (started, mut interrupted_at, mut lines) = (Instant::now(), None, 0);
        self.stderr_tail.clear();
        loop {
            self.write(&mut input)?;
            if input.is_empty() && until == Until::Exit {
                self.stdin = None;
            }
            self.wait_for_event(!input.is_empty(), &POLL_INTERVAL)?;
            let known_bytes = output.len();
            read_available(&mut self.stdout, output)?;
            self.forward_stderr()?;
            if output.len() > OUTPUT_BYTES_MAX {
                return Ok(Ending::Overflowed);
            }
            if let Until::Lines(expected) = until {
                lines += memchr::memchr_iter(b'\n', &output[known_bytes..]).count();
                if lines >= expected {
                    return Ok(Ending::Responded);
                }
            }
            if self.has_exited && self.stdout.is_none() {
                let has_unread_input = !input.is_empty() || self.unread_bytes()? > 0;
                return Ok(Ending::Exited { status: self.reap()?, has_unread_input });
            }
            if started.elapsed() >= timeout {
                return Ok(Ending::TimedOut);
            }
            if interrupt::is_interrupted()
                && interrupted_at.get_or_insert_with(Instant::now).elapsed() >= STOP_GRACE_PERIOD
            {
                return Err(CliError::Interrupted);
            }
        }
    }

    /// Returns whether the program is still running.
    pub(crate) fn is_running(&mut self) -> bool {
        self.wait_for_event(false, &Timespec::default()).is_ok() && !self.has_exited
    }

    /// Returns the last line that the program wrote to standard error during the latest exchange.
    pub(crate) fn last_error_line(&self) -> &[u8] {
        self.stderr_tail.trim_ascii().rsplit(|byte| *byte == b'\n').next().unwrap_or_default()
    }

    fn unread_bytes(&self) -> io::Result<u64> {
        Ok(ioctl_fionread(&self.stdin_reader)?)
    }

    /// Writes as much as the pipe accepts, and removes that from `input`.
    fn write(&mut self, input: &mut &[u8]) -> io::Result<()> {
        let Some(stdin) = self.stdin.as_mut().filter(|_| !input.is_empty()) else { return Ok(()) };
        match stdin.write(input) {
            Ok(count) => *input = &input[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn wait_for_event(&mut self, has_input: bool, timeout: &Timespec) -> io::Result<()> {
        let exit = (!self.has_exited).then(|| PollFd::new(&self.pidfd, PollFlags::IN));
        let input = self.stdin.iter().filter(|_| has_input).map(|pipe| PollFd::new(pipe, PollFlags::OUT));
        let outputs = self.stdout.iter().chain(&self.stderr).map(|pipe| PollFd::new(pipe, PollFlags::IN));
        let mut events: Vec<_> = exit.into_iter().chain(input).chain(outputs).collect();
        match poll(&mut events, Some(timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        self.has_exited = self.has_exited || !events[0].revents().is_empty();
        Ok(())
    }

    fn forward_stderr(&mut self) -> io::Result<()> {
        let known_bytes = self.stderr_tail.len();
        read_available(&mut self.stderr, &mut self.stderr_tail)?;
        // There is nowhere to report a failure to write to standard error.
        let _ = io::stderr().write_all(&self.stderr_tail[known_bytes..]);
        self.has_jq_error |= memchr::memmem::find(&self.stderr_tail, JQ_ERROR).is_some();
        self.stderr_tail.drain(..self.stderr_tail.len().saturating_sub(DETAIL_BYTES_MAX));
        Ok(())
    }

    /// Kills the remaining processes of the group, and returns the program's exit status.
    fn reap(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.status {
            return Ok(status);
        }
        // The kill fails only if the runner may not signal any process in the group. Their pipes are still closed.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        (self.stdin, self.stdout, self.stderr) = (None, None, None);
        Ok(*self.status.insert(self.child.wait()?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.reap();
    }
}

/// Appends the bytes that can be read without blocking, and closes the pipe at its end.
fn read_available(pipe: &mut Option<PipeReader>, buffer: &mut Vec<u8>) -> io::Result<()> {
    let Some(reader) = pipe else { return Ok(()) };
    match reader.take(PIPE_BYTES as u64).read_to_end(buffer) {
        Ok(count) if count < PIPE_BYTES => *pipe = None,
        Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
        _ => {}
    }
    Ok(())
}
