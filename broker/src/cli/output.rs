//! What a command prints: sentences and tables for people, or the same as JSON, one value a line.
//!
//! A table is made of the objects that `--json` prints, so the two say the same. The end of a key is its unit.

use std::cell::{Cell, RefCell};
use std::io::{IsTerminal as _, Write as _, stdin, stdout};

use serde_json::{Value, json};

use super::error::CliError;
use super::progress;
use super::status::size;
use crate::args::Consent;

/// No column is cut to less.
const COLUMN_CHARACTERS_MIN: usize = 8;
const GAP: &str = "  ";

/// For whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// People.
    Text,
    /// Programs.
    Json,
}

thread_local! {
    static FORM: Cell<Form> = const { Cell::new(Form::Text) };
    static CAPTURED: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

pub(super) fn set_form(form: Form) {
    FORM.set(form);
}

pub(super) fn is_json() -> bool {
    FORM.get() == Form::Json
}

/// The JSON of a command, in place of printing it.
pub(super) fn capture<T>(command: impl FnOnce() -> T) -> (Vec<u8>, T) {
    let before = FORM.replace(Form::Json);
    CAPTURED.set(Some(Vec::new()));
    let outcome = command();
    FORM.set(before);
    (CAPTURED.take().unwrap_or_default(), outcome)
}

/// A command does all its work, whether or not anybody still reads.
pub(super) fn write(bytes: &[u8]) -> Result<(), CliError> {
    let _line = progress::clear();
    let written = CAPTURED.with_borrow_mut(|captured| match captured {
        Some(captured) => captured.write_all(bytes),
        None => stdout().write_all(bytes),
    });
    written.or_else(
        |error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error.into()) },
    )
}

/// The value, or its lines of text.
pub(super) fn print(value: &Value, text: impl FnOnce(&Value) -> String) -> Result<(), CliError> {
    write(if is_json() { value.to_string() + "\n" } else { text(value) }.as_bytes())
}

/// One sentence of what was done or found.
pub(super) fn done(sentence: &str) -> Result<(), CliError> {
    print(&json!({ "message": sentence }), |_| format!("{sentence}\n"))
}

/// Of no rows only a person is told.
pub(super) fn list(rows: Vec<Value>, columns: &[&str]) -> Result<(), CliError> {
    if rows.is_empty() && !is_json() && stdout().is_terminal() {
        super::note("there are none");
    }
    print(&rows.into(), |rows| table(rows, columns))
}

/// Whether what was just shown is to be done.
pub(super) fn is_meant(consent: Consent, question: &str) -> Result<bool, CliError> {
    if consent.yes || consent.dry_run {
        return Ok(consent.yes);
    }
    let mut answer = String::new();
    if stdin().is_terminal() {
        let _line = progress::clear();
        write!(std::io::stderr(), "At {}: {question} [y/N] ", super::access::server())
            .map_err(CliError::Io)?;
        stdin().read_line(&mut answer)?;
    }
    let is_yes = ["y", "yes"].contains(&answer.trim().to_lowercase().as_str());
    is_yes.then_some(true).ok_or_else(|| CliError::Unwell("nothing is changed; --yes does it".to_owned()))
}

/// A person is asked before something goes as a whole; a script has said so by naming it.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    is_meant(
        Consent { dry_run: false, yes: yes || !stdin().is_terminal() || !stdout().is_terminal() },
        question,
    )
    .map(drop)
}

/// An array of objects, no wider than the terminal; into a pipe nothing is cut.
pub(super) fn table(rows: &Value, columns: &[&str]) -> String {
    let width = terminal_size::terminal_size_of(stdout()).map_or(usize::MAX, |(width, _)| width.0.into());
    rows.as_array()
        .filter(|rows| !rows.is_empty())
        .map_or_else(String::new, |rows| fitted(rows, columns, width))
}

/// With an empty line between those that say something.
pub(super) fn sections<const COUNT: usize>(all: [String; COUNT]) -> String {
    all.into_iter().filter(|each| !each.is_empty()).collect::<Vec<_>>().join("\n")
}

/// Names are chosen by clients, who must not steer the terminal.
pub(super) fn harmless(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

fn fitted(rows: &[Value], columns: &[&str], width: usize) -> String {
    let mut lines: Vec<Vec<String>> = vec![columns.iter().map(|key| heading(key)).collect()];
    lines.extend(rows.iter().map(|row| columns.iter().map(|key| cell(key, &row[key])).collect()));
    let widest = |at: usize| lines.iter().map(|line| line[at].chars().count()).max().unwrap_or(0);
    let mut widths: Vec<usize> = (0..columns.len()).map(widest).collect();
    let has_numbers: Vec<bool> =
        columns.iter().map(|key| rows.iter().any(|row| row[key].is_number())).collect();
    while widths.iter().sum::<usize>() + GAP.len() * (columns.len() - 1) > width {
        // A number that is cut is another one.
        let texts = (0..columns.len()).filter(|at| !has_numbers[*at] && widths[*at] > COLUMN_CHARACTERS_MIN);
        let Some(at) = texts.max_by_key(|at| widths[*at]) else { break };
        widths[at] -= 1;
    }
    let fit = |(at, text): (usize, &String)| match widths[at].checked_sub(text.chars().count()) {
        Some(spare) if has_numbers[at] => " ".repeat(spare) + text,
        Some(spare) => text.clone() + &" ".repeat(spare),
        // Ids and addresses differ at their ends.
        None => {
            let (all, end): (Vec<char>, _) = (text.chars().collect(), widths[at] / 2);
            all[..widths[at] - end - 1].iter().chain(&['…']).chain(&all[all.len() - end..]).collect()
        }
    };
    let line = |cells: &Vec<String>| cells.iter().enumerate().map(fit).collect::<Vec<_>>().join(GAP);
    lines.iter().map(|cells| line(cells).trim_end().to_owned() + "\n").collect()
}

fn heading(key: &str) -> String {
    let name = ["_bytes", "_byte_rate", "_ms"].iter().find_map(|unit| key.strip_suffix(unit));
    name.unwrap_or(key).replace('_', "-").to_uppercase()
}

fn cell(key: &str, value: &Value) -> String {
    let text = match (value, value.as_i64()) {
        (_, Some(bytes)) if key.ends_with("_bytes") => size(bytes),
        (_, Some(bytes)) if key.ends_with("_byte_rate") => size(bytes) + "/s",
        (_, Some(ms)) if key.ends_with("_ms") => match ms / 1000 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ 120..7200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3600),
        },
        (Value::Null, _) => String::new(),
        (Value::Bool(is), _) => if *is { "yes" } else { "no" }.to_owned(),
        (Value::String(text), _) => harmless(text),
        (Value::Array(all), _) => all.iter().map(|each| cell(key, each)).collect::<Vec<_>>().join(","),
        (other, _) => other.to_string(),
    };
    if text.is_empty() { "-".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_fits_by_its_longest_texts_and_passes_no_escape_on() {
        let rows =
            [json!({ "name": "a-name-that-is-long-7", "size_bytes": 1536 }), json!({ "name": "\x1b[2J" })];
        let table = fitted(&rows, &["name", "size_bytes"], 20);
        assert_eq!(table, "NAME            SIZE\na-nam…ong-7  1.5 KiB\n\u{fffd}[2J               -\n");
    }
}
