//! The output of `corelane search`, which does not depend on how the records were found.
//!
//! Records are printed as they are found, so the columns have fixed widths.

use std::io::Write as _;

use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::position::format_time;
use broker_client::progress;
use serde_json::json;
use wire::kafka::record::Record;

use super::found::FoundRecord;
use super::{Method, Summary, select};
use crate::args::SearchArgs;
use crate::format::Format;

/// The width of the partition and the offset in a record ID.
const POSITION_WIDTH: usize = 10;
/// The number of offsets from which a search by key suggests an index.
const INDEX_HINT_OFFSETS_MIN: i64 = 1_000_000;

/// Searches for records, and prints them and the summary.
pub fn run(args: &SearchArgs) -> Result<(), CliError> {
    let format = args.format.as_deref().map(|text| Format::parse(text, "")).transpose()?;
    let id_width = args.topic.len() + POSITION_WIDTH;
    let line = |[id, time, state, key, value]: [&str; 5]| {
        format!("{id:id_width$}  {time:24}  {state:11}  {key:12}  {value}\n")
    };
    let render = |found: &FoundRecord, shown: &Record| {
        let mut text = Vec::new();
        if output::is_json() {
            writeln!(text, "{}", found.to_json())?;
        } else if let Some(format) = &format {
            format.print(&mut text, &args.topic, found.id.partition, shown, None)?;
        } else {
            let [key, value] = match found.marker() {
                Some(outcome) => [None, Some(outcome.as_bytes())],
                None => [shown.key.as_deref(), shown.value.as_deref()],
            }
            .map(cell);
            let time = format_time(shown.timestamp).unwrap_or_else(|| "-".to_owned());
            text = line([&found.id.to_string(), &time, found.state_name(), &key, &value]).into_bytes();
        }
        Ok(text)
    };
    let is_table = format.is_none() && !output::is_json();
    let mut headings = is_table.then(|| line(["ID", "TIME", "STATE", "KEY", "VALUE"]));
    let summary = select(args, &render, &mut |text| {
        let _line = progress::clear();
        if let Some(headings) = headings.take() {
            std::io::stdout().write_all(headings.as_bytes())?;
        }
        std::io::stdout().write_all(text)?;
        Ok(text.len())
    })?;
    summary.print(args)
}

impl Summary {
    /// Prints how many records were found, how, and how to continue.
    pub fn print(&self, args: &SearchArgs) -> Result<(), CliError> {
        let Self { method, matched, total, remaining, unsearched, cursor, warnings } = self;
        let scanned = total - remaining;
        let (name, phrase) = match method {
            Method::Id => ("id", "by ID"),
            Method::KeyIndex => ("key-index", "with the key index"),
            Method::BrokerScan => ("broker-scan", "with a scan on the brokers"),
            Method::TimeIndex => ("time-index", "with the time index and a scan"),
            Method::Scan => ("scan", "with a scan"),
        };
        if output::is_json() {
            let summary = json!({
                "method": name,
                "matched": matched,
                "scanned": scanned,
                "remaining": remaining,
                "unsearched": unsearched,
                "cursor": cursor,
                "warnings": warnings,
            });
            return output::print(&json!({ "search": summary }), |_| String::new());
        }
        let hint = cursor.as_ref().map(|cursor| format!("; to continue, add --cursor {cursor}"));
        let records = pluralize(*total as usize, "record");
        note(&format!("found {matched} in {scanned} of {records} {phrase}{}", hint.unwrap_or_default()));
        for warning in warnings {
            note(warning);
        }
        note_unsearched(*unsearched);
        let is_lookup = matches!(method, Method::Id | Method::KeyIndex | Method::BrokerScan);
        if is_lookup && *matched == 0 && cursor.is_none() && !args.hidden {
            note("add --hidden to include delayed records, half messages and duplicates");
        }
        if *method == Method::BrokerScan && args.is_newest_first() && scanned >= INDEX_HINT_OFFSETS_MIN {
            note("index.keys=true on the topic makes this search fast");
        }
        Ok(())
    }
}

/// Says that a time range may be incomplete, if `count` later records were left out.
pub(crate) fn note_unsearched(count: i64) {
    if count > 0 {
        note(&format!(
            "the result may be incomplete: {} may be in the time range if timestamps are out of order; to search \
             them too, add --include-late",
            pluralize(count as usize, "later record")
        ));
    }
}

/// Returns a key or value as one line of text.
fn cell(bytes: Option<&[u8]>) -> String {
    match bytes.map(str::from_utf8) {
        None => "-".to_owned(),
        Some(Ok(text)) => output::sanitize(&text.replace(['\n', '\r', '\t'], " ")),
        Some(Err(_)) => "(binary)".to_owned(),
    }
}
