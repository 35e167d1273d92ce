//! Runs the `corelane disks` commands that work on the files of a stopped node.

use broker_cli::args::disks::LocalDisksCommand;
use broker_client::output::format_size;
use broker_node::serve::disks;

/// Returns the message to print.
pub(crate) fn run(command: LocalDisksCommand) -> Result<String, String> {
    let (LocalDisksCommand::Rebalance { node, .. } | LocalDisksCommand::Replace { node, .. }) = &command;
    let config = disks::prepare(&node.sources())?;
    match command {
        LocalDisksCommand::Rebalance { remove, allow_shared_file_system, .. } => {
            let dirs = config.server.data_dirs.join(",");
            let report = disks::rebalance(config, remove, allow_shared_file_system)?;
            let size = format_size(report.bytes as i64);
            Ok(format!("partitions moved: {} ({size}); start the node with log.dirs={dirs}", report.logs))
        }
        LocalDisksCommand::Replace { dir, allow_data_loss, allow_shared_file_system, .. } => {
            // The command line of the node may have `--cluster`, so the configuration is only a hint.
            let condition = match (allow_data_loss, &config.cluster) {
                (true, _) => "",
                (false, Some(_)) => ", if other nodes have all of their records",
                (false, None) => {
                    ", if other nodes have all of their records. A standalone node has the only copy, so \
                     repeat this command with --allow-data-loss there"
                }
            };
            disks::replace(config, dir.clone(), allow_data_loss, allow_shared_file_system)?;
            Ok(format!(
                "prepared {}; at the node's next start, its replicas start empty{condition}",
                dir.display()
            ))
        }
    }
}
