//! `corelane backup`: chooses between a copy of a standalone broker's files and a cluster backup.

mod cluster_backup;

use broker_client::error::CliError;
use broker_client::output::{self, format_size};
use broker_transfer::file_backup::{create, restore};

use crate::args::backup::{BackupCommand, RestoreArgs};

pub(crate) fn run(command: &BackupCommand) -> Result<(), CliError> {
    let Some(backup) = command.directory() else { return cluster_backup::run(command) };
    if command.has_cluster_argument() {
        return Err(CliError::Usage(format!(
            "for a cluster backup, pass --cluster in place of {}",
            backup.display()
        )));
    }
    let (entries, summary) = match command {
        BackupCommand::Create { data, .. } => (
            create(&data[0], backup)?,
            format!("created backup {} of {}", backup.display(), data[0].display()),
        ),
        BackupCommand::Restore(RestoreArgs { data, .. }) => {
            let dirs: Vec<_> = data.iter().map(|dir| dir.to_string_lossy()).collect();
            (restore(backup, data)?, format!("restored backup to {}", dirs.join(",")))
        }
        _ => (restore(backup, &[])?, format!("verified backup {}", backup.display())),
    };
    output::print_message(&format!(
        "{summary}: {} files, {}",
        entries.len(),
        format_size(entries.iter().map(|entry| entry.bytes as i64).sum())
    ))
}
