//! The status of each queue, and its output as progress and as a final table.

use std::fmt;
use std::io::{IsTerminal as _, stderr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use broker_client::error::CliError;
use broker_client::output::{self, format_size, pluralize, sanitize};
use broker_client::{interrupt, progress};
use serde_json::{Value, json};

use super::delivery_limit::DeliveryLimit;
use super::limits::REPORT_INTERVAL;

/// A queue of the source.
pub(super) struct Queue {
    pub(super) vhost: String,
    pub(super) name: String,
    pub(super) delivery_limit: DeliveryLimit,
    pub(super) status: Mutex<Status>,
}

/// The progress of one queue in this run.
pub(super) struct Status {
    pub(super) state: State,
    /// The number of messages that the target has confirmed, and the size of their bodies.
    pub(super) moved: u64,
    pub(super) moved_bytes: u64,
    /// An estimate of the messages at the source.
    pub(super) remaining: u64,
}

pub(super) enum State {
    Unfinished,
    Drained,
    Skipped(&'static str),
    Failed(String),
}

/// Prints the totals of all queues.
pub(super) struct Reporter<'a> {
    queues: &'a [Queue],
    /// When the last interval ended, and the number of messages moved until then.
    sampled_at: Instant,
    sampled_moved: u64,
    /// The rate during the last interval.
    moved_per_second: u64,
}

impl Queue {
    pub(super) fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn row(&self) -> Value {
        let status = self.status();
        let (state, reason) = match &status.state {
            State::Unfinished => ("interrupted", None),
            State::Drained => ("drained", None),
            State::Skipped(reason) => ("skipped", Some(*reason)),
            State::Failed(reason) => ("failed", Some(reason.as_str())),
        };
        json!({
            "vhost": self.vhost, "queue": self.name, "state": state, "reason": reason,
            "moved": status.moved, "size_bytes": status.moved_bytes, "remaining": status.remaining,
        })
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "queue '{}' in vhost '{}'", sanitize(&self.name), sanitize(&self.vhost))
    }
}

impl<'a> Reporter<'a> {
    /// Reports the skipped queues, and starts the first interval.
    pub(super) fn new(queues: &'a [Queue]) -> Self {
        for queue in queues {
            if let State::Skipped(reason) = queue.status().state {
                output::note(&format!("skipping {queue}: {reason}"));
            }
        }
        Self { queues, sampled_at: Instant::now(), sampled_moved: 0, moved_per_second: 0 }
    }

    pub(super) fn moved(&self) -> u64 {
        self.sum(|status| status.moved)
    }

    /// Updates the terminal's status line. Scripts get a line for each interval in which messages have moved.
    pub(super) fn update(&mut self) {
        let (moved, elapsed) = (self.moved(), self.sampled_at.elapsed());
        let has_news = elapsed >= REPORT_INTERVAL && moved > self.sampled_moved;
        if elapsed >= REPORT_INTERVAL {
            self.moved_per_second = ((moved - self.sampled_moved) as f64 / elapsed.as_secs_f64()) as u64;
            (self.sampled_at, self.sampled_moved) = (Instant::now(), moved);
        }
        let remaining = self.sum(|status| status.remaining);
        let line = format!("{}, {}/s, {remaining} remaining", self.summary(), self.moved_per_second);
        if has_news && output::is_json() {
            let mut totals = self.totals();
            totals["moved_per_second"] = self.moved_per_second.into();
            // The transfer continues without its output, and `finish` reports the error.
            let _ = output::print(&totals, |_| String::new());
        } else if has_news && !stderr().is_terminal() {
            output::note(&line);
        }
        progress::set_status(line);
    }

    /// Prints the result. Fails unless every queue is drained or skipped.
    pub(super) fn finish(self) -> Result<(), CliError> {
        let mut result = self.totals();
        result["queues"] = self.queues.iter().map(Queue::row).collect();
        let columns = ["vhost", "queue", "moved", "size_bytes", "remaining", "state"];
        output::print(&result, |result| output::table(&result["queues"], &columns) + &self.summary() + "\n")?;
        match self.sum(|status| matches!(status.state, State::Failed(_)).into()) {
            0 => interrupt::check(),
            failed => Err(CliError::Failed(format!(
                "{} failed; correct the cause, and run the command again to move the remaining messages",
                pluralize(failed as usize, "queue")
            ))),
        }
    }

    fn summary(&self) -> String {
        let size = format_size(self.sum(|status| status.moved_bytes) as i64);
        format!("moved {} ({size})", pluralize(self.moved() as usize, "message"))
    }

    fn totals(&self) -> Value {
        let (bytes, remaining) = (self.sum(|status| status.moved_bytes), self.sum(|status| status.remaining));
        json!({ "moved": self.moved(), "size_bytes": bytes, "remaining": remaining })
    }

    /// Adds up a value of the queues that are not skipped.
    fn sum(&self, value: fn(&Status) -> u64) -> u64 {
        let statuses = self.queues.iter().map(Queue::status);
        statuses
            .filter(|status| !matches!(status.state, State::Skipped(_)))
            .map(|status| value(&status))
            .sum()
    }
}
