//! Log lines on standard error, in the form that suits who reads them: a person at a terminal, systemd's journal, or a
//! file.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::config::operation::{LogFormat, OperationSettings};

/// What a pipe takes without waiting when it takes anything (`PIPE_BUF`).
const PIPE_BYTES: usize = 4096;

/// Who reads standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// A person.
    Terminal,
    /// systemd's journal, which keeps the time itself, and the priority where a line begins with it (`sd-daemon(3)`).
    Journal,
    /// Whoever looks at a file or a pipe.
    File,
}

impl Reader {
    fn of_stderr() -> Self {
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

/// Whether whoever starts the broker is told in sentences what is wrong, and not in log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Manner {
    /// As a command line tool: `corelane: ` and the sentence.
    Sentences,
    /// As everything else that is logged: for programs that sort lines by fields or priority.
    LogLines,
}

/// Begins to log, as configured. The manner in which a start is spoken of, and a complaint about `log.level`.
pub(super) fn begin(operation: Option<&OperationSettings>) -> (Manner, Result<(), String>) {
    let level = operation.map_or("info", |operation| operation.log_level.as_str());
    let (configured, outcome) = match filter(level) {
        Ok(filter) => (filter, Ok(())),
        Err(complaint) => (EnvFilter::new("info"), Err(complaint)),
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or(configured);
    let format = operation.map_or(LogFormat::Text, |operation| operation.log_format);
    let reader = Reader::of_stderr();
    // A line that cannot be written, on a full disk or to a pipe that nobody reads, is lost. It must not be complained
    // about on standard error: that ends the process. Nor may it be waited for.
    let lines = tracing_subscriber::fmt().log_internal_errors(false);
    let lines = lines.with_env_filter(filter).with_writer(stderr).fmt_fields(OneLine);
    // Only a second start in one process, as in a test, finds a subscriber in place.
    let _ = match (format, reader) {
        (LogFormat::Text, Reader::Terminal) => {
            let colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            lines.event_format(ForPeople { colours }).try_init()
        }
        (LogFormat::Text, Reader::Journal) => lines.without_time().map_event_format(WithPriority).try_init(),
        (LogFormat::Text, Reader::File) => lines.try_init(),
        (LogFormat::Json, Reader::Journal) => {
            lines.json().flatten_event(true).map_event_format(WithPriority).try_init()
        }
        (LogFormat::Json, _) => lines.json().flatten_event(true).try_init(),
    };
    let for_people = format == LogFormat::Text && reader != Reader::Journal;
    (if for_people { Manner::Sentences } else { Manner::LogLines }, outcome)
}

/// Standard error, of which nobody holds the lock for long.
pub(super) fn stderr() -> impl Write {
    Unwaiting(io::stderr().lock())
}

/// Loses what would have to wait until somebody reads: reactors write log lines too.
struct Unwaiting<W>(W);

impl<W: Write + AsFd> Write for Unwaiting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A pipe that is ready has room for as much, and nobody else of this process writes meanwhile.
        for part in bytes.chunks(PIPE_BYTES) {
            if !reactor::process::is_ready_to_write(self.0.as_fd()) {
                break;
            }
            self.0.write_all(part)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Which lines are written; a complaint if the text is none that says so.
pub(super) fn filter(level: &str) -> Result<EnvFilter, String> {
    // The filter takes any other word for a module, and a broker with a misspelt level would say nothing at all.
    let is_level = |word: &str| word.contains('=') || word.trim().parse::<LevelFilter>().is_ok();
    if let Some(word) = level.split(',').find(|word| !is_level(word)) {
        return Err(format!(
            "log.level={level}: {word} is none of error, warn, info, debug, trace and off; for a module write \
             broker::net=debug"
        ));
    }
    EnvFilter::try_new(level).map_err(|error| format!("log.level={level}: {error}"))
}

/// Fields with their control characters escaped: clients choose names that are logged, and must not be able to write a line.
struct OneLine;

impl<'writer> FormatFields<'writer> for OneLine {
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

/// Time, level, message and fields. Modules are of interest to those who look for a bug.
struct ForPeople {
    colours: bool,
}

impl<S, N> FormatEvent<S, N> for ForPeople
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
        match colour(level).filter(|_| self.colours) {
            Some(colour) => write!(writer, " \x1b[{colour}m{level:>5}\x1b[0m ")?,
            None => write!(writer, " {level:>5} ")?,
        }
        if level > Level::INFO {
            write!(writer, "{}: ", event.metadata().target())?;
        }
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// The terminal's number of a level's colour.
fn colour(level: Level) -> Option<u8> {
    match level {
        Level::ERROR => Some(31),
        Level::WARN => Some(33),
        _ => None,
    }
}

/// A line with its priority before it, as the journal wants it.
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

/// syslog's number of a level.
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
    fn a_reader_that_stands_still_holds_nobody_who_logs() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut lines = Unwaiting(writer);
        let line = [b'x'; 9000];
        for _ in 0..100 {
            lines.write_all(&line).unwrap();
        }
        let mut read = vec![0; 1 << 20];
        let count = io::Read::read(&mut reader, &mut read).unwrap();
        assert!((line.len()..100 * line.len()).contains(&count), "{count} bytes were kept");
        lines.write_all(b"heard again").unwrap();
        drop(lines);
        io::Read::read_to_end(&mut reader, &mut read).unwrap();
        assert!(read.ends_with(b"heard again"));
    }

    #[test]
    fn a_misspelt_level_is_not_taken_for_a_module() {
        for fine in ["info", "WARN", "info,broker::net=debug", "off"] {
            assert!(filter(fine).is_ok(), "{fine}");
        }
        for wrong in ["oops", "info,debgu", "a=b=c"] {
            assert!(filter(wrong).is_err(), "{wrong}");
        }
    }
}
