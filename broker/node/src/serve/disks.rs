//! `corelane disks rebalance` and `corelane disks replace`. They read the configuration as `corelane serve` does.

use std::io::Write as _;
use std::process::ExitCode;

use broker_cli::args::disks::LocalDisksCommand;
use serde_json::json;

use super::{StartupFailure, logging, print_stderr};
use crate::start::error::StartError;
use crate::start::{disk_commands, io_backend};

/// Runs the command, prints its outcome, and returns the exit code.
pub fn run(command: LocalDisksCommand, is_json: bool) -> ExitCode {
    match execute(command) {
        Ok(message) => {
            let text = if is_json { json!({ "message": message }).to_string() } else { message };
            let _ = writeln!(std::io::stdout(), "{text}");
            ExitCode::SUCCESS
        }
        Err(StartupFailure { reason, .. }) => {
            print_stderr(&reason);
            ExitCode::FAILURE
        }
    }
}

fn execute(command: LocalDisksCommand) -> Result<String, StartupFailure> {
    let (LocalDisksCommand::Rebalance { node, .. } | LocalDisksCommand::Replace { node, .. }) = &command;
    let mut config = node.sources().load()?.config;
    logging::init(Some(&config.operation)).1.map_err(StartupFailure::configuration)?;
    // If this fails, the operation that runs out of descriptors reports it.
    let _ = reactor::process::raise_descriptor_limit();
    io_backend::select(&mut config)?;
    let work = move || async move {
        Ok::<_, StartError>(match command {
            LocalDisksCommand::Rebalance { remove, allow_shared_file_system, .. } => {
                let existing = remove.iter().filter(|dir| dir.exists()).cloned();
                let used: Vec<_> = config.data_dirs().into_iter().chain(existing).collect();
                disk_commands::check_access(&mut config, &used)?;
                if !allow_shared_file_system {
                    disk_commands::check_mounted(&config, &config.data_dirs())?;
                }
                let report = disk_commands::rebalance(&config, &remove).await?;
                let dirs = config.server.data_dirs.join(",");
                format!(
                    "partitions moved: {} ({}); start the node with log.dirs={dirs}",
                    report.logs,
                    broker_client::output::format_size(report.bytes as i64)
                )
            }
            LocalDisksCommand::Replace { dir, allow_data_loss, allow_shared_file_system, .. } => {
                disk_commands::check_access(&mut config, std::slice::from_ref(&dir))?;
                if !allow_shared_file_system {
                    disk_commands::check_mounted(&config, std::slice::from_ref(&dir))?;
                }
                disk_commands::replace(&config, &dir, allow_data_loss).await?;
                // The command line of the node may have `--cluster`, so the configuration is only a hint.
                let condition = match (allow_data_loss, &config.cluster) {
                    (true, _) => "",
                    (false, Some(_)) => ", if other nodes have all of their records",
                    (false, None) => {
                        ", if other nodes have all of their records. A standalone node has the only copy, so \
                         repeat this command with --allow-data-loss there"
                    }
                };
                format!(
                    "prepared {}; at the node's next start, its replicas start empty{condition}",
                    dir.display()
                )
            }
        })
    };
    Ok(reactor::Builder::new("disks").run(work).map_err(StartError::Reactor)??)
}
