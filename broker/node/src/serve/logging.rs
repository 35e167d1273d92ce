//! Sets up logging to standard error, in a format suited to the destination: a terminal, the systemd journal,
//! or a file.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;

use broker_config::operation::{LogFormat, OperationSettings};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::prelude::*;
use tracing_subscriber::registry::LookupSpan;

/// The number of bytes that a writable pipe accepts without blocking (`PIPE_BUF`).
const PIPE_BYTES: usize = 4096;

/// Where standard error goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// An interactive terminal.
    Terminal,
    /// The systemd journal, which adds its own timestamps and reads a priority prefix on each line
    /// (`sd-daemon(3)`).
    Journal,
    /// A file or a pipe.
    File,
}

impl Destination {
    fn detect() -> Self {
        if std::io::stderr().is_terminal() {
            return Self::Terminal;
        }
        let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
        match std::fs::metadata("/proc/self/fd/2") {
            Ok(stderr) if stream == format!("{}:{}", stderr.dev(), stderr.ino()) => Self::Journal,
            _ => Self::File,
        }
    }
}

/// How startup errors and warnings are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageStyle {
    /// As plain `corelane: <message>` lines, like a command-line tool.
    Plain,
    /// As regular log events, for collectors that filter by field or priority.
    Logged,
}

/// Initializes logging from the settings. Returns the style for startup messages.
pub(super) fn init(operation: Option<&OperationSettings>) -> MessageStyle {
    let filter = crate::log_level::startup_filter(operation.map_or("info", |operation| &operation.log_level));
    let format = operation.map_or(LogFormat::Text, |operation| operation.log_format);
    let destination = Destination::detect();
    // A line that cannot be written, because the disk is full or the pipe has no reader, is dropped.
    // Reporting that failure on standard error would terminate the process, and the writer must not block
    // either.
    let builder = tracing_subscriber::fmt::layer().log_internal_errors(false);
    let builder = builder.with_writer(stderr).fmt_fields(EscapedFields);
    let output = match (format, destination) {
        (LogFormat::Text, Destination::Terminal) => {
            let use_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            builder.event_format(TerminalFormat { use_color }).boxed()
        }
        (LogFormat::Text, Destination::Journal) => {
            builder.without_time().map_event_format(WithPriority).boxed()
        }
        (LogFormat::Text, Destination::File) => builder.boxed(),
        (LogFormat::Json, Destination::Journal) => {
            builder.json().flatten_event(true).map_event_format(WithPriority).boxed()
        }
        (LogFormat::Json, _) => builder.json().flatten_event(true).boxed(),
    };
    // Initialization fails only if a subscriber is already installed, as when a test starts a second broker
    // in one process.
    let _ = tracing_subscriber::registry().with(filter).with(output).try_init();
    let is_plain = format == LogFormat::Text && destination != Destination::Journal;
    if is_plain { MessageStyle::Plain } else { MessageStyle::Logged }
}

/// Returns a non-blocking writer for standard error, so that its lock is never held for long.
pub(super) fn stderr() -> impl Write {
    NonBlockingWriter(io::stderr().lock())
}

/// A writer that drops output instead of blocking, because reactor threads log too.
struct NonBlockingWriter<W>(W);

impl<W: Write + AsFd> Write for NonBlockingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A writable pipe has space for `PIPE_BYTES`, and the lock keeps other threads from writing in
        // between.
        for chunk in bytes.chunks(PIPE_BYTES) {
            if !reactor::process::is_ready_to_write(self.0.as_fd()) {
                break;
            }
            self.0.write_all(chunk)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Formats fields with control characters escaped, so that client-chosen names cannot forge log lines.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|char| {
            if char.is_control() {
                write!(writer, "{}", char.escape_default())
            } else {
                writer.write_char(char)
            }
        })
    }
}

/// The terminal format: time, level, message and fields. The module is shown only at debug and trace level.
struct TerminalFormat {
    use_color: bool,
}

impl<S, N> FormatEvent<S, N> for TerminalFormat
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let level = *event.metadata().level();
        SystemTime.format_time(&mut writer)?;
        match level_color(level).filter(|_| self.use_color) {
            Some(color) => write!(writer, " \x1b[{color}m{level:>5}\x1b[0m ")?,
            None => write!(writer, " {level:>5} ")?,
        }
        if level > Level::INFO {
            write!(writer, "{}: ", event.metadata().target())?;
        }
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// Returns the ANSI color code for a level.
fn level_color(level: Level) -> Option<u8> {
    match level {
        Level::ERROR => Some(31),
        Level::WARN => Some(33),
        _ => None,
    }
}

/// Prefixes each line with its syslog priority, as the journal expects.
struct WithPriority<F>(F);

impl<S, N, F> FormatEvent<S, N> for WithPriority<F>
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        write!(writer, "<{}>", priority(*event.metadata().level()))?;
        self.0.format_event(context, writer, event)
    }
}

/// Returns the syslog priority for a level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_reader_does_not_block_logging() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut log = NonBlockingWriter(writer);
        let line = [b'x'; 9000];
        for _ in 0..100 {
            log.write_all(&line).unwrap();
        }
        let mut read = vec![0; 1 << 20];
        let count = io::Read::read(&mut reader, &mut read).unwrap();
        assert!((line.len()..100 * line.len()).contains(&count), "{count} bytes were kept");
        log.write_all(b"heard again").unwrap();
        drop(log);
        io::Read::read_to_end(&mut reader, &mut read).unwrap();
        assert!(read.ends_with(b"heard again"));
    }
}
