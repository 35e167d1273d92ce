//! The list "Needs attention" of `corelane status`, and the history of backlogs.

use std::io::Write;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_duration, sanitize};
use broker_client::{client_settings, operation, position};
use broker_command_line::CommandLine;
use broker_metrics::health::Verdict;
use broker_operations::attention::{Attention, Entry, History, List};
use broker_operations::{Reference, to_json};
use serde_json::Value;
use wire::kafka::ErrorCode;

use super::cluster::state::ClusterState;
use super::cluster::survey::Survey;

/// The number of backlogs that the text lists.
const BACKLOGS_MAX: usize = 5;
/// The number of rows in the text of a history.
const HISTORY_ROWS_MAX: usize = 12;
const BACKLOG_COLUMNS: [&str; 6] = ["name", "kind", "protocol", "consumers", "messages", "lag_seconds"];

/// Runs `corelane status --attention`.
pub(crate) fn run(with_history: bool) -> Result<(), CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    let attention = list(&mut connection)?;
    let (mut json, mut text) = (to_json(&attention), Vec::new());
    if with_history {
        json["history"] = total_history(&mut connection, &mut text)?;
    }
    write_text(&attention, usize::MAX, &mut text)?;
    if output::is_json() {
        return output::print(&json, |_| String::new());
    }
    // An empty list must not suggest that the cluster is healthy.
    let survey = Survey::of(ClusterState::fetch_for_status(client_settings::server())?);
    let is_empty = attention.attention.is_empty() && attention.omitted == 0;
    if is_empty && attention.missing_nodes.is_empty() && survey.verdict == Verdict::Healthy {
        writeln!(text, "nothing needs attention")?;
    }
    note_unavailable(survey.verdict, &mut text)?;
    survey.finish(json, &text)
}

/// Marks the lists as incomplete if some partitions cannot be measured.
pub(crate) fn note_unavailable(verdict: Verdict, out: &mut impl Write) -> Result<(), CliError> {
    if verdict == Verdict::Unavailable {
        writeln!(out, "the backlogs in unavailable partitions are missing or old")?;
    }
    Ok(())
}

pub(crate) fn list(connection: &mut Connection) -> Result<Attention, CliError> {
    operation::call_on(connection, &List {}, "list what needs attention")
}

/// Returns the recent backlog of a `group`, `share-group`, `queue` or `mqtt-session`, as an array of objects with the
/// fields `at_ms`, `messages` and `lag_seconds`.
pub(crate) fn history(kind: &str, vhost: Option<&str>, name: &str) -> Result<Value, CliError> {
    let request = History { of: Some(Reference::new(kind, vhost, name)) };
    Ok(to_json(&operation::call(&request, "read the history of the backlog")?))
}

/// Like [`history`] for the sum of all backlogs, which it also prints. Returns null if the caller may not read that.
pub(crate) fn total_history(connection: &mut Connection, out: &mut impl Write) -> Result<Value, CliError> {
    let points =
        match operation::call_on(connection, &History { of: None }, "read the history of all backlogs") {
            Ok(points) => to_json(&points),
            Err(CliError::Rejected { code, .. }) if code == ErrorCode::ClusterAuthorizationFailed.code() => {
                writeln!(out, "the history of all backlogs needs the permission to describe the cluster")?;
                return Ok(Value::Null);
            }
            Err(error) => return Err(error),
        };
    write_section("history of all backlogs", &history_table(&points), out)?;
    Ok(points)
}

/// Returns a table with some evenly chosen points of a [`history`], including the latest.
pub(crate) fn history_table(history: &Value) -> String {
    let points = history.as_array().map_or(&[][..], Vec::as_slice);
    let now_ms = position::now_ms();
    let row = |point: &Value| {
        let mut row = point.clone();
        row["ago_ms"] = point["at_ms"].as_i64().map(|at_ms| (now_ms - at_ms).max(0)).into();
        row
    };
    let step = points.len().div_ceil(HISTORY_ROWS_MAX).max(1);
    output::table(
        &points.iter().rev().step_by(step).rev().map(row).collect(),
        &["ago_ms", "messages", "lag_seconds"],
    )
}

/// Prints the largest backlogs and up to `entries_max` symptoms, if there are any.
pub(crate) fn write_text(
    attention: &Attention,
    entries_max: usize,
    out: &mut impl Write,
) -> Result<(), CliError> {
    let rows = attention.backlogs.iter().take(BACKLOGS_MAX).map(|backlog| {
        let mut row = to_json(backlog);
        row["name"] = qualified_name(&backlog.subject).into();
        row
    });
    write_section("largest backlogs", &output::table(&rows.collect(), &BACKLOG_COLUMNS), out)?;
    let now_ms = position::now_ms();
    let mut lines: Vec<_> =
        attention.attention.iter().take(entries_max).map(|it| describe(it, now_ms)).collect();
    let unlisted = attention.attention.len() - lines.len();
    lines.extend((unlisted > 0).then(|| format!("and {unlisted} more; see `corelane status --attention`\n")));
    let omitted = attention.omitted;
    lines.extend((omitted > 0).then(|| format!("the cluster has {omitted} more entries than it can list\n")));
    write_section("needs attention", &lines.concat(), out)?;
    for node in &attention.missing_nodes {
        writeln!(out, "node {node} has not reported its backlogs")?;
    }
    Ok(())
}

fn write_section(title: &str, text: &str, out: &mut impl Write) -> Result<(), CliError> {
    if !text.is_empty() {
        writeln!(out, "{title}:")?;
    }
    Ok(text.lines().try_for_each(|line| writeln!(out, "  {line}"))?)
}

fn describe(entry: &Entry, now_ms: i64) -> String {
    let Entry { subject, protocol, summary, since_ms, .. } = entry;
    let protocol = protocol.as_ref().map(|protocol| format!(" ({protocol})")).unwrap_or_default();
    let since = jiff::Timestamp::from_millisecond(*since_ms).unwrap_or_default();
    let client_label = if entry.symptom == "no-consumers" { "last client" } else { "client" };
    let lines = [
        Some(format!("{} {}{protocol}: {summary}", subject.kind, qualified_name(subject))),
        entry.detail.as_ref().map(|detail| format!("  {detail}")),
        entry.client.as_ref().map(|client| format!("  {client_label}: {client}")),
        Some(format!("  since: {since:.0}, {} ago", format_duration((now_ms - since_ms).max(0) / 1000))),
        entry
            .record
            .as_ref()
            .map(|id| format!("  record: {}", CommandLine::new("corelane search").option("--id", id))),
        entry.remedy.as_ref().map(|remedy| format!("  remedy: {remedy}")),
        Some(format!("  next: {}", entry.command)),
    ];
    lines.into_iter().flatten().map(|line| sanitize(&line) + "\n").collect()
}

fn qualified_name(Reference { vhost, name, .. }: &Reference) -> String {
    match vhost.as_deref() {
        None | Some("/") => name.clone(),
        Some(vhost) => format!("{name} in {vhost}"),
    }
}
