//! The subcommands of `corelane backup` that a cluster performs (decision 0069).
//!
//! They start an operation and poll its status. The operation continues if the command is interrupted.

use std::time::{Duration, Instant};

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_size, note};
use broker_client::{client_settings, progress};
use serde_json::{Map, Value, json};

use super::definitions_file;
use crate::args::backup::{BackupCommand, RestoreArgs, SourceArgs};
use crate::commands::query::found::format_time;
use crate::operation;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits while no broker responds, or while a restore keeps failing.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn run(command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Create { full, no_wait, .. } => perform("create", &json!({ "full": full }), *no_wait),
        BackupCommand::Check(source) => perform("check", &selection(source), source.no_wait),
        BackupCommand::Restore(args) => perform("restore", &restore_arguments(args)?, args.source.no_wait),
        BackupCommand::Delete { id, yes, no_wait } => {
            output::confirm(*yes, &format!("Delete backup {id}?"))?;
            perform("delete", &json!({ "id": id }), *no_wait)
        }
        BackupCommand::List { url } => list(url.as_deref()),
        BackupCommand::Status => status(),
        BackupCommand::Wait => report(&wait(&fetch_status(&mut None)?["operations"][0]["number"])?),
        BackupCommand::Cancel => {
            let canceled = wait(&operation::call("backup/cancel", &json!({}), "cancel")?["number"])?;
            output::print(&canceled, |_| format!("canceled operation {}\n", canceled["number"]))
        }
        BackupCommand::Export { file } => definitions_file::export(file.as_deref()),
        BackupCommand::Import { file } => definitions_file::import(file),
    }
}

fn selection(source: &SourceArgs) -> Value {
    json!({ "url": source.url(), "cluster": source.source_cluster, "id": source.id })
}

fn restore_arguments(args: &RestoreArgs) -> Result<Value, CliError> {
    let (mut body, mut configs) = (selection(&args.source), Map::new());
    for setting in &args.config {
        let invalid =
            || CliError::Usage(format!("invalid value '{setting}' for --config: expected KEY=VALUE"));
        let (name, value) = setting.split_once('=').ok_or_else(invalid)?;
        configs.insert(name.to_owned(), value.into());
    }
    body["configs"] = configs.into();
    body["topics"] = json!(args.topics);
    body["replication_factor"] = json!(args.replication_factor);
    Ok(body)
}

fn perform(action: &str, body: &Value, no_wait: bool) -> Result<(), CliError> {
    let started = operation::call(&format!("backup/{action}"), body, &format!("{action} the backup"))?;
    if started["topics_only"] == true {
        note("this cluster is not new, so only the records and settings of the topics are restored");
    }
    if no_wait {
        return output::print_message(&format!(
            "started operation {}; see `corelane backup status`",
            started["number"]
        ));
    }
    report(&wait(&started["number"])?)
}

/// Waits for the operation with this number to end, and returns its status.
fn wait(number: &Value) -> Result<Value, CliError> {
    if number.is_null() {
        return Err(CliError::Failed("this cluster has not run any backup operation".to_owned()));
    }
    let (mut connection, mut advanced_at) = (None, Instant::now());
    loop {
        let found = fetch_status(&mut connection).map(|status| {
            status["operations"]
                .as_array()
                .and_then(|all| all.iter().find(|each| each["number"] == *number).cloned())
        });
        let obstacle = match found {
            Ok(Some(found)) => match text(&found["state"]) {
                "succeeded" | "failed" | "canceled" => return Ok(found),
                "retrying" => Some(text(&found["error"]).to_owned()),
                state => {
                    progress::set_status(format!(
                        "{state}, {} of {}",
                        size(&found["done_bytes"]),
                        size(&found["total_bytes"])
                    ));
                    None
                }
            },
            Ok(None) => Some("the broker does not list it".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        match obstacle {
            None => advanced_at = Instant::now(),
            Some(obstacle) if advanced_at.elapsed() < STALL_TIMEOUT => progress::set_status(obstacle),
            Some(obstacle) => {
                return Err(CliError::Failed(format!(
                    "operation {number} has not finished: {obstacle}\nThe cluster keeps trying. Run `corelane backup wait` \
                     or `corelane backup cancel`."
                )));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Requests the status, and keeps the connection unless it has failed.
fn fetch_status(kept: &mut Option<Connection>) -> Result<Value, CliError> {
    let mut connection = kept.take().map_or_else(|| Connection::open(client_settings::server()), Ok)?;
    let mut status =
        operation::call_on(&mut connection, "backup/status", &json!({}), "get the status of backups")?;
    *kept = Some(connection);
    format_times(&mut status, &["last_backup", "next_backup"]);
    for operation in status["operations"].as_array_mut().into_iter().flatten() {
        format_times(operation, &["started"]);
    }
    Ok(status)
}

fn report(finished: &Value) -> Result<(), CliError> {
    let (action, id, size) =
        (text(&finished["operation"]), &finished["backup"], size(&finished["done_bytes"]));
    if let Some(error) = finished["error"].as_str() {
        return Err(CliError::Failed(format!("backup {action} failed: {}", output::sanitize(error))));
    }
    output::print(finished, |_| match action {
        "create" => format!("created backup {id}: {size}\n"),
        "check" => format!("verified backup {id}: {size}\n"),
        "restore" => format!("restored backup {id}: {size} on all replicas together\n"),
        _ => format!("deleted backup {id}\n"),
    })
}

fn list(url: Option<&str>) -> Result<(), CliError> {
    let name = if url.is_some() { "backup/browse" } else { "backup/list" };
    let mut rows = operation::call(name, &json!({ "url": url }), "list backups")?
        .as_array()
        .cloned()
        .unwrap_or_default();
    for row in &mut rows {
        format_times(row, &["created"]);
    }
    let mut columns = vec!["cluster", "own", "id", "created", "topics", "size_bytes", "added_bytes"];
    columns.extend(rows.iter().any(|row| row["error"].is_string()).then_some("error"));
    output::list(rows, &columns)
}

fn status() -> Result<(), CliError> {
    output::print(&fetch_status(&mut None)?, |status| {
        let columns = ["number", "operation", "backup", "state", "started", "done_bytes", "total_bytes"];
        // A table would cut these messages off.
        let errors = status["operations"].as_array().into_iter().flatten().filter_map(|each| {
            Some(format!("operation {}: {}\n", each["number"], output::sanitize(each["error"].as_str()?)))
        });
        output::sections([
            output::fields(status, &["url", "cluster", "interval_ms", "keep", "last_backup", "next_backup"]),
            output::table(&status["operations"], &columns),
            errors.collect(),
        ])
    })
}

fn format_times(object: &mut Value, keys: &[&str]) {
    for key in keys {
        if let Some(time) = object.get_mut(key) {
            *time = json!(time.as_i64().and_then(format_time));
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn size(bytes: &Value) -> String {
    format_size(bytes.as_i64().unwrap_or(0))
}
