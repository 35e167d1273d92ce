//! The progress line that is shown on a terminal during a run.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use crate::tally::{Goal, Window};

/// The current progress of one part.
#[derive(Clone, Debug)]
pub(crate) struct PartProgress {
    pub(crate) name: String,
    pub(crate) elapsed_s: f64,
    pub(crate) goal: Goal,
    pub(crate) records: u64,
    pub(crate) errors: u64,
    /// The most recent complete interval and its length in seconds.
    pub(crate) latest: Option<(Window, f64)>,
}

/// Writes a progress line to standard error, overwriting the previous one.
#[derive(Debug)]
pub(crate) struct Progress {
    columns: usize,
}

impl Progress {
    /// Returns `None` if standard error is not a terminal.
    pub(crate) fn to_terminal() -> Option<Self> {
        let columns = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
        let columns = columns.unwrap_or(120);
        std::io::stderr().is_terminal().then_some(Self { columns })
    }

    pub(crate) fn show(&mut self, elapsed: Duration, parts: &[PartProgress]) {
        self.show_text(format_line(elapsed, parts));
    }

    /// Shows `text`, truncated to the terminal width.
    pub(crate) fn show_text(&mut self, mut text: String) {
        if let Some((end, _)) = text.char_indices().nth(self.columns.saturating_sub(1)) {
            text.truncate(end);
        }
        self.write(&format!("\r\x1b[K{text}"));
    }

    /// Erases the line.
    pub(crate) fn clear(&mut self) {
        self.write("\r\x1b[K");
    }

    #[allow(clippy::unused_self, reason = "owning a `Progress` proves that standard error is a terminal")]
    fn write(&self, text: &str) {
        // A closed terminal must not end the run.
        let _ = std::io::stderr().lock().write_all(text.as_bytes());
    }
}

/// Formats the progress line. Part names are included if there are several parts.
fn format_line(elapsed: Duration, parts: &[PartProgress]) -> String {
    let mut text = format!("{} s", elapsed.as_secs());
    for part in parts {
        if parts.len() > 1 {
            let _ = write!(text, " | {}", part.name);
        }
        let Some((window, seconds)) = &part.latest else { continue };
        let per_second = |count: u64| if *seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let _ = write!(
            text,
            "  {:.0} rec/s {:.1} MB/s",
            per_second(window.records),
            per_second(window.bytes) / 1e6
        );
        if let Some((_, latency)) = window.latencies.iter().find(|(_, latency)| latency.count() > 0) {
            let (median, p99) = (latency.percentile_ms(50.0), latency.percentile_ms(99.0));
            let _ = write!(text, "  p50 {median:.2} p99 {p99:.2} ms");
        }
        let _ = write!(text, "  lag {}  errors {}", window.lag, part.errors);
        if let Some(left) = seconds_left(part) {
            let _ = write!(text, "  {left:.0} s left");
        }
    }
    text
}

/// Estimates the remaining seconds from the average rate so far. If there is both a time limit and a record
/// limit, the earlier one applies.
fn seconds_left(part: &PartProgress) -> Option<f64> {
    let by_time = part.goal.seconds.map(|seconds| (seconds - part.elapsed_s).max(0.0));
    let by_records =
        part.goal.records.filter(|_| part.records > 0).map(|records| {
            records.saturating_sub(part.records) as f64 * part.elapsed_s / part.records as f64
        });
    match (by_time, by_records) {
        (Some(time), Some(records)) => Some(time.min(records)),
        (time, records) => time.or(records),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part_progress(goal: Goal) -> PartProgress {
        let mut window = Window { records: 500, bytes: 1_000_000, lag: 7, ..Window::default() };
        window.latencies.record("latency", Duration::from_millis(3), 500);
        PartProgress {
            name: "writer".to_owned(),
            elapsed_s: 10.0,
            goal,
            records: 4000,
            errors: 2,
            latest: Some((window, 0.5)),
        }
    }

    #[test]
    fn line_shows_rate_latency_lag_errors_and_time_left() {
        let one = part_progress(Goal { records: Some(6000), seconds: None });
        let text = format_line(Duration::from_secs(12), std::slice::from_ref(&one));
        assert_eq!(text, "12 s  1000 rec/s 2.0 MB/s  p50 3.00 p99 3.00 ms  lag 7  errors 2  5 s left");
        assert!(format_line(Duration::ZERO, &[one.clone(), one]).contains(" | writer"));
    }

    #[test]
    fn time_left_uses_earlier_limit() {
        let left = |records, seconds| seconds_left(&part_progress(Goal { records, seconds }));
        assert_eq!(left(None, None), None);
        assert_eq!(left(None, Some(15.0)), Some(5.0));
        assert_eq!(left(Some(8000), Some(15.0)), Some(5.0));
        assert_eq!(left(Some(4400), Some(15.0)), Some(1.0));
    }
}
