//! The subcommands of `corelane backup` that a cluster performs.
//!
//! They start an operation and poll its status. The operation continues if the command is interrupted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_size, note};
use broker_client::position::format_time;
use broker_client::{client_settings, progress};
use broker_operations::backup::{
    Browse, Cancel, Check, Create, Delete, List, OperationStatus, Overview, Restore, Started, State, Status,
};
use broker_operations::{Operation, to_json};
use broker_transfer::definitions::export;
use serde_json::Value;

use crate::args::backup::{BackupCommand, RestoreArgs};
use crate::operation;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits while no broker responds, or while a restore keeps failing.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn run(command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Create { full, no_wait, .. } => perform("create", &Create { full: *full }, *no_wait),
        BackupCommand::Check(source) => {
            let (url, cluster) = (source.url().map(str::to_owned), source.source_cluster.clone());
            perform("check", &Check { url, cluster, id: source.id }, source.no_wait)
        }
        BackupCommand::Restore(args) => perform("restore", &restore_request(args)?, args.source.no_wait),
        BackupCommand::Delete { id, yes, no_wait } => {
            output::confirm(*yes, &format!("Delete backup {id}?"))?;
            perform("delete", &Delete { id: *id }, *no_wait)
        }
        BackupCommand::List { url } => list(url.as_deref()),
        BackupCommand::Status => status(),
        BackupCommand::Wait => match fetch_status(&mut None)?.operations.first() {
            Some(latest) => report(&wait(latest.number)?),
            None => Err(CliError::Failed("this cluster has not run any backup operation".to_owned())),
        },
        BackupCommand::Cancel { number } => {
            if let Some(number) = number
                && fetch_status(&mut None)?.operations.first().is_none_or(|latest| latest.number != *number)
            {
                return Err(CliError::Failed(format!(
                    "nothing was canceled: operation {number} is not running"
                )));
            }
            let canceled = wait(operation::call(&Cancel {}, "cancel")?.number)?;
            output::print(&operation_row(&canceled), |_| format!("canceled operation {}\n", canceled.number))
        }
        BackupCommand::Export { file, no_secrets } => export::export(file.as_deref(), !no_secrets),
        BackupCommand::Import { file } => export::import(file),
    }
}

fn restore_request(args: &RestoreArgs) -> Result<Restore, CliError> {
    let mut configs = BTreeMap::new();
    for setting in &args.config {
        let invalid =
            || CliError::Usage(format!("invalid value '{setting}' for --config: expected KEY=VALUE"));
        let (name, value) = setting.split_once('=').ok_or_else(invalid)?;
        configs.insert(name.to_owned(), value.to_owned());
    }
    Ok(Restore {
        url: args.source.url().map(str::to_owned),
        cluster: args.source.source_cluster.clone(),
        id: args.source.id,
        topics: args.topics.clone(),
        replication_factor: args.replication_factor,
        configs,
        queue: args.queue.clone().map(|name| (args.vhost.as_deref().unwrap_or("/").to_owned(), name)),
        new_name: args.new_name.clone(),
        offsets_of: args.offsets_of.clone(),
    })
}

fn perform(
    action: &str,
    request: &impl Operation<Response = Started>,
    no_wait: bool,
) -> Result<(), CliError> {
    let Started { number, .. } = operation::call(request, &format!("{action} the backup"))?;
    if no_wait {
        return output::print_message(&format!("started operation {number}; see `corelane backup status`"));
    }
    report(&wait(number)?)
}

/// Waits for the operation with this number to end, and returns its status.
fn wait(number: u64) -> Result<OperationStatus, CliError> {
    let (mut connection, mut advanced_at) = (None, Instant::now());
    loop {
        let found = fetch_status(&mut connection)
            .map(|status| status.operations.into_iter().find(|each| each.number == number));
        let obstacle = match found {
            Ok(Some(found)) => match found.state {
                State::Succeeded | State::Failed | State::Canceled => return Ok(found),
                State::Retrying => Some(found.error.unwrap_or_default()),
                State::Preparing | State::Running | State::Finishing => {
                    let [done, total] =
                        [found.done_bytes, found.total_bytes].map(|bytes| format_size(bytes as i64));
                    progress::set_status(format!("{}, {done} of {total}", found.state.name()));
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
fn fetch_status(kept: &mut Option<Connection>) -> Result<Overview, CliError> {
    let mut connection = kept.take().map_or_else(|| Connection::open(client_settings::server()), Ok)?;
    let status = operation::call_on(&mut connection, &Status {}, "get the status of backups")?;
    *kept = Some(connection);
    Ok(status)
}

fn report(finished: &OperationStatus) -> Result<(), CliError> {
    let (action, id) = (finished.operation.as_str(), finished.backup.unwrap_or(0));
    finished.notes.iter().for_each(|text| note(&output::sanitize(text)));
    if let Some(error) = &finished.error {
        return Err(CliError::Failed(format!("backup {action} failed: {}", output::sanitize(error))));
    }
    let size = format_size(finished.done_bytes as i64);
    output::print(&operation_row(finished), |_| match action {
        "create" => format!("created backup {id}: {size}\n"),
        "check" => format!("verified backup {id}: {size}\n"),
        "restore" if finished.done_bytes == 0 => format!("restored backup {id}\n"),
        "restore" => format!("restored backup {id}: {size} on all replicas together\n"),
        _ => format!("deleted backup {id}\n"),
    })
}

fn list(url: Option<&str>) -> Result<(), CliError> {
    let backups = match url {
        Some(url) => operation::call(&Browse { url: url.to_owned() }, "list backups")?,
        None => operation::call(&List {}, "list backups")?,
    };
    let mut columns =
        vec!["cluster", "own", "id", "created", "scheduled", "topics", "size_bytes", "added_bytes"];
    columns.extend(backups.iter().any(|backup| backup.error.is_some()).then_some("error"));
    output::list(backups.iter().map(|backup| format_times(to_json(backup), &["created"])).collect(), &columns)
}

fn status() -> Result<(), CliError> {
    let status = fetch_status(&mut None)?;
    let mut json = format_times(to_json(&status), &["last_backup", "next_backup"]);
    json["operations"] = status.operations.iter().map(operation_row).collect();
    output::print(&json, |json| {
        let columns = ["number", "operation", "backup", "state", "started", "done_bytes", "total_bytes"];
        // A table would cut these messages off.
        let errors = status.operations.iter().filter_map(|each| {
            Some(format!("operation {}: {}\n", each.number, output::sanitize(each.error.as_ref()?)))
        });
        output::sections([
            output::fields(json, &["url", "cluster", "interval_ms", "keep", "last_backup", "next_backup"]),
            output::table(&json["operations"], &columns),
            errors.collect(),
        ])
    })
}

fn operation_row(operation: &OperationStatus) -> Value {
    format_times(to_json(operation), &["started"])
}

/// Replaces the timestamps under `keys` by dates, for printing.
fn format_times(mut object: Value, keys: &[&str]) -> Value {
    for key in keys {
        if let Some(time) = object.get_mut(key) {
            *time = time.as_i64().and_then(format_time).into();
        }
    }
    object
}
