//! Command output: messages and tables for people, or the same data as JSON with one value per line.
//!
//! Tables are rendered from the objects that `--json` prints, so the two always agree. Column headings are
//! derived from the JSON keys, except where Kafka's tools have an established heading. A key's suffix
//! (`_bytes`, `_byte_rate`, `_ms`) selects the unit.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::io::{IsTerminal as _, Write as _, stdin, stdout};
use std::iter::repeat_n;

use serde_json::{Value, json};

use crate::args::ConfirmArgs;
use crate::error::CliError;
use crate::{client_settings, progress};

/// Minimum width to which a column is truncated.
const COLUMN_CHARACTERS_MIN: usize = 8;
const GAP: &str = "  ";

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    /// Human-readable text.
    Text,
    /// JSON, one value per line.
    Json,
}

thread_local! {
    static OUTPUT_FORMAT: Cell<OutputFormat> = const { Cell::new(OutputFormat::Text) };
    static CAPTURED: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
    static NOTES: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Sets the format of this thread's output.
pub fn set_format(format: OutputFormat) {
    OUTPUT_FORMAT.set(format);
}

/// Returns whether the output format is JSON.
pub fn is_json() -> bool {
    OUTPUT_FORMAT.get() == OutputFormat::Json
}

/// Runs a command and returns its JSON output instead of printing it.
pub fn capture<T>(command: impl FnOnce() -> T) -> (Vec<u8>, T) {
    let previous = OUTPUT_FORMAT.replace(OutputFormat::Json);
    CAPTURED.set(Some(Vec::new()));
    let outcome = command();
    OUTPUT_FORMAT.set(previous);
    (CAPTURED.take().unwrap_or_default(), outcome)
}

/// Runs a command and returns its [notes](note) instead of printing them.
pub fn capture_notes<T>(command: impl FnOnce() -> T) -> (Vec<String>, T) {
    NOTES.set(Some(Vec::new()));
    let outcome = command();
    (NOTES.take().unwrap_or_default(), outcome)
}

/// Writes to standard output. A closed pipe is ignored, so that the command still completes its work.
pub fn write(bytes: &[u8]) -> Result<(), CliError> {
    let _line = progress::clear();
    let written = CAPTURED.with_borrow_mut(|captured| match captured {
        Some(captured) => captured.write_all(bytes),
        None => stdout().write_all(bytes),
    });
    written.or_else(
        |error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error.into()) },
    )
}

/// Prints `value` as JSON or, in text mode, as rendered by `text`.
pub fn print(value: &Value, text: impl FnOnce(&Value) -> String) -> Result<(), CliError> {
    write(if is_json() { value.to_string() + "\n" } else { text(value) }.as_bytes())
}

/// Prints a one-line result message.
pub fn print_message(message: &str) -> Result<(), CliError> {
    print(&json!({ "message": message }), |_| format!("{message}\n"))
}

/// Prints rows as a table or a JSON array. An empty result is reported only on a terminal.
pub fn list(rows: Vec<Value>, columns: &[&str]) -> Result<(), CliError> {
    if rows.is_empty() && !is_json() && stdout().is_terminal() {
        note("no results");
    }
    print(&rows.into(), |rows| table(rows, columns))
}

/// Sorts by a column of numbers or of texts. Missing values are the lowest.
pub fn sort_rows(rows: &mut [Value], column: &str, is_reversed: bool) {
    let key = |row: &Value| {
        let value = &row[column];
        (value.as_f64().map(|number| (number * 1e3) as i128), value.as_str().map(str::to_owned))
    };
    if is_reversed {
        rows.sort_by_cached_key(|row| std::cmp::Reverse(key(row)));
    } else {
        rows.sort_by_cached_key(key);
    }
}

/// Prints a [`list`] page by page, so that its rows need not all be in memory.
#[derive(Default)]
pub struct PagedList {
    /// The columns of the last page that had rows.
    columns: Option<Vec<&'static str>>,
}

impl PagedList {
    /// Prints the next rows. In a table, the headings are repeated only if the columns change.
    pub fn add(&mut self, rows: Vec<Value>, columns: &[&'static str]) -> Result<(), CliError> {
        if rows.is_empty() {
            return Ok(());
        }
        let previous = self.columns.replace(columns.to_vec());
        let text: String = if is_json() {
            let rows: Vec<String> = rows.iter().map(Value::to_string).collect();
            format!("{}{}", if previous.is_some() { ',' } else { '[' }, rows.join(","))
        } else {
            let has_headings = previous.as_deref() == Some(columns);
            table(&rows.into(), columns).split_inclusive('\n').skip(has_headings.into()).collect()
        };
        write(text.as_bytes())
    }

    /// Ends the list after its last page.
    pub fn finish(self) -> Result<(), CliError> {
        match self.columns {
            None => list(Vec::new(), &[]),
            Some(_) if is_json() => write(b"]\n"),
            Some(_) => Ok(()),
        }
    }
}

/// Decides whether to apply a previewed change, prompting on a terminal. Returns `false` for a dry run and an
/// error if the change is not confirmed.
pub fn should_apply(flags: ConfirmArgs, question: &str) -> Result<bool, CliError> {
    if flags.yes || flags.dry_run {
        return Ok(flags.yes);
    }
    let mut input = String::new();
    if stdin().is_terminal() {
        let _line = progress::clear();
        write!(std::io::stderr(), "[{}] {question} [y/N] ", client_settings::server())
            .map_err(CliError::Io)?;
        stdin().read_line(&mut input)?;
    }
    let is_yes = ["y", "yes"].contains(&input.trim().to_lowercase().as_str());
    is_yes
        .then_some(true)
        .ok_or_else(|| CliError::Failed("no changes were made; pass --yes to apply them".to_owned()))
}

/// Asks an interactive user to confirm a deletion. Scripts are not prompted, because naming the resource is
/// taken as confirmation.
pub fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    should_apply(ConfirmArgs { dry_run: false, yes: yes || !is_interactive() }, question).map(drop)
}

/// Like [`should_apply`], for a change whose extent the broker can count. `effect` counts it, and returns a phrase
/// such as "delete topic t with 3 records", which a dry run prints.
///
/// If the count changes while the user decides, the user is asked once more.
pub fn should_apply_effect(
    flags: ConfirmArgs,
    mut effect: impl FnMut() -> Result<String, CliError>,
) -> Result<bool, CliError> {
    if flags.yes {
        return Ok(true);
    }
    let shown = sanitize(&effect()?);
    if !should_apply(flags, &format!("This will {shown}. Continue?"))? {
        return print_message(&format!("would {shown}")).map(|()| false);
    }
    let current = sanitize(&capture_notes(effect).1?);
    if current == shown {
        return Ok(true);
    }
    should_apply(flags, &format!("The count has changed, and may again. This will now {current}. Continue?"))
}

/// Like [`should_apply_effect`], but does not prompt scripts, as with [`confirm`].
pub fn confirm_effect(
    flags: ConfirmArgs,
    effect: impl FnMut() -> Result<String, CliError>,
) -> Result<bool, CliError> {
    let yes = flags.yes || !(flags.dry_run || is_interactive());
    should_apply_effect(ConfirmArgs { yes, ..flags }, effect)
}

fn is_interactive() -> bool {
    stdin().is_terminal() && stdout().is_terminal()
}

/// Renders an array of objects as a table that fits the terminal width. Piped output is never truncated.
pub fn table(rows: &Value, columns: &[&str]) -> String {
    let width = terminal_size::terminal_size_of(stdout()).map_or(usize::MAX, |(width, _)| width.0.into());
    rows.as_array()
        .filter(|rows| !rows.is_empty())
        .map_or_else(String::new, |rows| render_table(rows, columns, width))
}

/// Renders members of one object, each on a line after its heading.
pub fn fields(object: &Value, keys: &[&str]) -> String {
    let headings: Vec<_> = keys.iter().map(|key| heading(key)).collect();
    let width = headings.iter().map(String::len).max().unwrap_or(0);
    let lines = keys.iter().zip(headings);
    lines.map(|(key, heading)| format!("{heading:width$}{GAP}") + &*cell(key, &object[key]) + "\n").collect()
}

/// Joins the non-empty sections with blank lines.
pub fn sections<const COUNT: usize>(sections: [String; COUNT]) -> String {
    sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n")
}

/// Replaces control characters, so that client-chosen names cannot inject terminal escape sequences.
pub fn sanitize(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// Prints a message to standard error, keeping standard output clean for scripts.
pub fn note(message: &str) {
    if let Some(mut notes) = NOTES.take() {
        notes.push(message.to_owned());
        return NOTES.set(Some(notes));
    }
    let _line = progress::clear();
    // There is nowhere to report a failure to write to standard error.
    let _ = writeln!(std::io::stderr(), "corelane: {message}");
}

/// Formats a count with its noun, such as "1 partition" or "2 partitions".
pub fn pluralize(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Like [`pluralize`], for a count that may be unknown.
pub fn pluralize_if_known(count: Option<u64>, noun: &str) -> String {
    count.map_or_else(|| format!("an unknown number of {noun}s"), |count| pluralize(count as usize, noun))
}

/// Formats a byte count in the binary unit that leaves one to four integer digits.
pub fn format_size(bytes: i64) -> String {
    let units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
    let mut scaled = bytes.max(0) as f64;
    let mut unit = 0;
    while scaled >= 1024.0 && unit + 1 < units.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    match (unit, bytes) {
        (0, 1) => "1 byte".to_owned(),
        (0, _) => format!("{bytes} bytes"),
        _ => format!("{scaled:.1} {}", units[unit]),
    }
}

/// Formats a number of seconds in a unit that suits it, such as `45 s` or `3 h`.
pub fn format_duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

fn render_table(rows: &[Value], columns: &[&str], width: usize) -> String {
    // All cells share one buffer, and each row is visited once, because a list can have many thousands.
    let (mut texts, mut ends) = (String::new(), Vec::new());
    let (mut widths, mut has_numbers) = (vec![0; columns.len()], vec![false; columns.len()]);
    for row in std::iter::once(None).chain(rows.iter().map(Some)) {
        for (column, key) in columns.iter().enumerate() {
            let start = texts.len();
            if let Some(value) = row.map(|row| &row[key]) {
                has_numbers[column] |= value.is_number();
                texts += &cell(key, value);
            } else {
                texts += &heading(key);
            }
            widths[column] = widths[column].max(texts[start..].chars().count());
            ends.push(texts.len());
        }
    }
    while widths.iter().sum::<usize>() + GAP.len() * (columns.len() - 1) > width {
        // Never truncate numeric columns, because a truncated number would be misread.
        let shrinkable = (0..columns.len())
            .filter(|column| !has_numbers[*column] && widths[*column] > COLUMN_CHARACTERS_MIN);
        let Some(column) = shrinkable.max_by_key(|column| widths[*column]) else { break };
        widths[column] -= 1;
    }
    let (mut table, mut position) = (String::new(), 0);
    for ends in ends.chunks(columns.len().max(1)) {
        let start = table.len();
        for (column, end) in ends.iter().enumerate() {
            let text = &texts[std::mem::replace(&mut position, *end)..*end];
            if let Some(spare) = widths[column].checked_sub(text.chars().count()) {
                let before = if has_numbers[column] { spare } else { 0 };
                table.extend(repeat_n(' ', before));
                table += text;
                table.extend(repeat_n(' ', spare - before));
            } else {
                // Elide the middle, because IDs and addresses usually differ at the end.
                let (chars, end): (Vec<char>, _) = (text.chars().collect(), widths[column] / 2);
                table.extend(
                    chars[..widths[column] - end - 1].iter().chain(&['…']).chain(&chars[chars.len() - end..]),
                );
            }
            table += GAP;
        }
        table.truncate(start + table[start..].trim_end().len());
        table.push('\n');
    }
    table
}

/// Returns the column heading for a JSON key.
pub fn heading(key: &str) -> String {
    let name = match key {
        // Use the headings of Kafka's tools.
        "position" => "current_offset",
        "new_position" => "new_offset",
        "in_sync" => "isr",
        "lag_seconds" => "lag_time",
        "throttled_percent" => "throttled",
        _ => ["_bytes", "_byte_rate", "_ms"].iter().find_map(|unit| key.strip_suffix(unit)).unwrap_or(key),
    };
    name.replace("_per_second", "/s").replace('_', "-").to_uppercase()
}

fn cell<'a>(key: &str, value: &'a Value) -> Cow<'a, str> {
    let text = match (value, value.as_i64()) {
        (_, Some(bytes)) if key.ends_with("_bytes") => format_size(bytes),
        (_, Some(bytes)) if key.ends_with("_byte_rate") => format_size(bytes) + "/s",
        (_, Some(ms)) if key.ends_with("_ms") => format_duration(ms / 1000),
        (_, Some(seconds)) if key == "lag_seconds" => format_duration(seconds),
        (_, Some(percent)) if key == "throttled_percent" => format!("{percent}%"),
        (_, Some(number)) => number.to_string(),
        (Value::Null, _) => String::new(),
        (Value::String(text), _) if !text.is_empty() && !text.contains(char::is_control) => {
            return text.into();
        }
        (Value::Bool(flag), _) => if *flag { "yes" } else { "no" }.to_owned(),
        (Value::String(text), _) => sanitize(text),
        (Value::Array(items), _) => items.iter().map(|item| cell(key, item)).collect::<Vec<_>>().join(","),
        (Value::Object(members), _) => {
            let member = |(name, value): (&String, &Value)| {
                format!("{name}={}", value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            };
            sanitize(&members.iter().map(member).collect::<Vec<_>>().join(" "))
        }
        (other, _) => other.to_string(),
    };
    if text.is_empty() { "-".into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_truncates_widest_text_and_sanitizes_escapes() {
        let rows =
            [json!({ "name": "a-name-that-is-long-7", "size_bytes": 1536 }), json!({ "name": "\x1b[2J" })];
        let table = render_table(&rows, &["name", "size_bytes"], 20);
        assert_eq!(table, "NAME            SIZE\na-nam…ong-7  1.5 KiB\n\u{fffd}[2J               -\n");
    }

    #[test]
    fn offset_and_isr_columns_use_kafka_headings() {
        let headings = ["position", "new_position", "in_sync"].map(heading);
        assert_eq!(headings, ["CURRENT-OFFSET", "NEW-OFFSET", "ISR"]);
    }

    #[test]
    fn formats_sizes_in_binary_units() {
        assert_eq!(format_size(1), "1 byte");
        assert_eq!(format_size(0), "0 bytes");
        assert_eq!(format_size(1536), "1.5 KiB");
        assert_eq!(format_size(3 << 40), "3.0 TiB");
    }
}
