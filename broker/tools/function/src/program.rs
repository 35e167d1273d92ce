//! The three ways in which a program exchanges records with its runner.
//!
//! | Mode | Input line | Output line | A batch ends with |
//! |---|---|---|---|
//! | Default | A value | A value | The program's exit |
//! | `--json` | A [JSON record](broker_client::json_record) | A JSON record | The program's exit |
//! | `--persistent` | A JSON record with an `id` | The same `id`, and `records` or `error` | The last response |

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use broker_client::error::CliError;
use broker_client::{json_record, output};
use serde_json::value::RawValue;
use wire::kafka::record::Record;

use crate::args::RunArgs;
use crate::limits::{DETAIL_BYTES_MAX, OUTPUT_BYTES_MAX};
use crate::process::{Ending, Process, Until};
use crate::sink::Sink;

/// How long a persistent program may take to exit after the end of its input.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The statuses with which a shell reports a command that is not executable or not found (POSIX).
const CANNOT_EXECUTE: [i32; 2] = [126, 127];

/// The reason why a record could not be processed.
pub(crate) struct Failure {
    /// A description that never quotes a record, because anyone who may describe the group can read it.
    pub(crate) reason: String,
    detail: String,
}

/// The result of passing a batch to the program.
pub(crate) enum Outcome {
    /// All records have succeeded, and their output is in the sink.
    Complete,
    /// The record at this index has failed. The sink has exactly the output of the records before it.
    FailedAt(usize, Failure),
    /// An unknown record has failed. The sink must be discarded.
    Failed(Failure),
}

/// The user's program.
pub(crate) struct Program<'a> {
    args: &'a RunArgs,
    /// The process of `--persistent`, between two batches.
    idle: Option<Process>,
    /// The `id` of the next input line of `--persistent`.
    next_id: u64,
    input: Vec<u8>,
    output: Vec<u8>,
}

/// A valid output line of a persistent program.
enum Response<'a> {
    Records(Vec<&'a RawValue>),
    Error(String),
}

impl Failure {
    pub(crate) fn new(reason: impl Into<String>, detail: impl AsRef<[u8]>) -> Self {
        let detail = detail.as_ref();
        let detail = String::from_utf8_lossy(&detail[..detail.len().min(DETAIL_BYTES_MAX)]);
        Self { reason: reason.into(), detail: output::sanitize(&detail) }
    }

    pub(crate) fn overflow() -> Self {
        Self::new(format!("the output exceeds {} MiB", OUTPUT_BYTES_MAX >> 20), "")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.detail.is_empty() { "" } else { ": " };
        write!(formatter, "{}{separator}{}", self.reason, self.detail)
    }
}

impl<'a> Program<'a> {
    pub(crate) fn new(args: &'a RunArgs) -> Self {
        Self { args, idle: None, next_id: 0, input: Vec::new(), output: Vec::new() }
    }

    /// Passes records of the source's `partition` to the program, and adds its output to `sink`.
    ///
    /// # Errors
    /// Fails for reasons that are not the fault of a record, such as a missing program or an interrupt.
    pub(crate) fn apply(
        &mut self,
        partition: i32,
        records: &[Record],
        sink: &mut Sink<'_>,
    ) -> Result<Outcome, CliError> {
        let first_id = self.next_id;
        self.input.clear();
        self.output.clear();
        let multiline = records.iter().position(|record| !self.push_input(partition, record));
        if self.args.persistent {
            return self.call_persistent(first_id, records.len(), sink);
        }
        let outcome = if self.input.is_empty() { Outcome::Complete } else { self.run_once(sink)? };
        Ok(match (outcome, multiline) {
            (Outcome::Complete, Some(index)) => {
                Outcome::FailedAt(index, Failure::new("the value has several lines, which needs --json", ""))
            }
            (outcome, _) => outcome,
        })
    }

    /// Closes the input of a persistent program, and gives it a moment to exit.
    pub(crate) fn close(&mut self) {
        if let Some(mut process) = self.idle.take() {
            // No record depends on the result.
            let _ = process.exchange(&[], &mut Vec::new(), Until::Exit, EXIT_TIMEOUT);
        }
    }

    /// Appends a record to the input. Returns `false` if it cannot be written as one line.
    fn push_input(&mut self, partition: i32, record: &Record) -> bool {
        if self.args.uses_json() {
            let mut extra = Vec::from_iter(json_record::amqp_member(record));
            if self.args.persistent {
                extra.push(("id", self.next_id.into()));
                self.next_id += 1;
            }
            json_record::write_line(&mut self.input, &self.args.from, partition, record, &extra);
        } else {
            let value = record.value.as_deref().unwrap_or_default();
            let line = value.strip_suffix(b"\n").unwrap_or(value);
            if memchr::memchr(b'\n', line).is_some() {
                return false;
            }
            self.input.extend_from_slice(line);
            self.input.push(b'\n');
        }
        true
    }

    fn run_once(&mut self, sink: &mut Sink<'_>) -> Result<Outcome, CliError> {
        let mut process = self.spawn()?;
        let ending = process.exchange(&self.input, &mut self.output, Until::Exit, self.args.timeout)?;
        if !matches!(ending, Ending::Exited { status, has_unread_input: false } if self.is_success(status.code()))
        {
            return self.explain(ending, &process).map(Outcome::Failed);
        }
        if process.has_jq_error {
            return Ok(Outcome::Failed(Failure::new("jq reported an error", process.last_error_line())));
        }
        if self.output.last().is_some_and(|byte| *byte != b'\n') {
            self.output.push(b'\n');
        }
        let mut lines = complete_lines(&self.output);
        let added = if self.args.json {
            lines.filter(|line| !line.trim_ascii().is_empty()).try_for_each(|line| sink.push_json(line))
        } else {
            lines.try_for_each(|line| sink.push_value(line))
        };
        Ok(added.map_or_else(Outcome::Failed, |()| Outcome::Complete))
    }

    /// Exchanges `count` records with the persistent process, starting it if necessary. A process that violates the
    /// line protocol is killed, and the next call starts a new one.
    fn call_persistent(
        &mut self,
        first_id: u64,
        count: usize,
        sink: &mut Sink<'_>,
    ) -> Result<Outcome, CliError> {
        let mut process = self.idle.take_if(Process::is_running).map_or_else(|| self.spawn(), Ok)?;
        let ending =
            process.exchange(&self.input, &mut self.output, Until::Lines(count), self.args.timeout)?;
        let (mut lines, mut first_failure) = (complete_lines(&self.output), None);
        for index in 0..count {
            let response = match lines.next() {
                Some(line) => parse_response(line, first_id + index as u64),
                None => Err(self.explain(ending, &process)?),
            };
            match response {
                Err(violation) => return Ok(first_failure.unwrap_or(Outcome::FailedAt(index, violation))),
                // The later responses only show whether the process can be used again.
                Ok(_) if first_failure.is_some() => {}
                Ok(Response::Error(message)) => {
                    let failure = Failure::new("the program reported an error", message);
                    first_failure = Some(Outcome::FailedAt(index, failure));
                }
                Ok(Response::Records(records)) => {
                    let added = records.iter().try_for_each(|record| sink.push_json(record.get().as_bytes()));
                    first_failure = added.err().map(Outcome::Failed);
                }
            }
        }
        if ending == Ending::Responded && lines.next().is_none() {
            self.idle = Some(process);
        }
        Ok(first_failure.unwrap_or(Outcome::Complete))
    }

    fn spawn(&self) -> Result<Process, CliError> {
        Process::spawn(&self.args.program).map_err(|error| self.cannot_run(&error))
    }

    fn cannot_run(&self, cause: &dyn fmt::Display) -> CliError {
        CliError::Failed(format!("cannot run {}: {cause}", self.args.program[0].display()))
    }

    fn is_success(&self, code: Option<i32>) -> bool {
        code.is_some_and(|code| code == 0 || self.args.ok_exit.contains(&(code as u8)))
    }

    /// Describes an exchange that has ended without a complete result.
    fn explain(&self, ending: Ending, process: &Process) -> Result<Failure, CliError> {
        let timeout = self.args.timeout;
        let reason = match ending {
            Ending::Overflowed => return Ok(Failure::overflow()),
            Ending::Exited { status, .. } => match status.code() {
                Some(0) if self.args.persistent => "exited without a response".to_owned(),
                code if self.is_success(code) => "exited without reading all of its input".to_owned(),
                Some(code) if CANNOT_EXECUTE.contains(&code) => {
                    let cause = format!("status {code} means that a command is missing or not executable");
                    return Err(self.cannot_run(&cause));
                }
                Some(code) => format!("exited with status {code}"),
                None => format!("was killed ({status})"),
            },
            _ if self.args.persistent => format!("did not print and flush a response within {timeout:?}"),
            _ => format!("did not finish within {timeout:?}, or a child kept its output open"),
        };
        Ok(Failure::new(format!("the program {reason}"), process.last_error_line()))
    }
}

/// Parses the response to input line `id`. The echoed ID keeps a stray line from shifting the later responses.
fn parse_response(line: &[u8], id: u64) -> Result<Response<'_>, Failure> {
    let invalid = |problem: &str| Failure::new(format!("the program's response {problem}"), line);
    let fields: BTreeMap<&str, &RawValue> =
        serde_json::from_slice(line).map_err(|_| invalid("is not a JSON object on one line"))?;
    let field = |name: &str| fields.get(name).copied().map(RawValue::get).filter(|text| *text != "null");
    if field("id").and_then(|text| text.parse().ok()) != Some(id) {
        return Err(invalid("does not have the id of its input"));
    }
    if let Some(error) = field("error") {
        return Ok(Response::Error(serde_json::from_str(error).unwrap_or_else(|_| error.to_owned())));
    }
    let records = field("records").and_then(|text| serde_json::from_str(text).ok());
    records.map(Response::Records).ok_or_else(|| invalid("has neither a records array nor an error"))
}

/// Returns the newline-terminated lines of `text`, without their newlines.
fn complete_lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', text).map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}
