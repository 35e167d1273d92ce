//! Runs `corelane upgrade`.

use broker_cli::args::disks::NodeArgs;
use broker_upgrade::{NodeDirs, Outcome};

/// Returns the message to print.
pub(crate) fn run(node: &NodeArgs, is_dry_run: bool) -> Result<String, String> {
    let config = node.sources().load().map_err(|error| error.to_string())?.config;
    if config.settings.source("log.dirs").is_none() {
        return Err(
            "the conversion cannot be undone, so name the directory with --data or in --config".to_owned()
        );
    }
    let commit_logs = Some(config.commit_log_dir()).filter(|dir| *dir != config.data_dir());
    let dirs = NodeDirs { data: config.data_dirs(), commit_logs: commit_logs.map(Into::into) };
    let outcome =
        if is_dry_run { broker_upgrade::check(&dirs) } else { broker_upgrade::upgrade(&dirs, &|| ()) };
    let names = config.server.data_dirs.join(",");
    Ok(match outcome.map_err(|error| error.to_string())? {
        Outcome::Current => format!("{names} needs no upgrade"),
        Outcome::Converted { warnings } => {
            let result =
                if is_dry_run { format!("{names} can be upgraded") } else { format!("upgraded {names}") };
            warnings.into_iter().chain([result]).collect::<Vec<_>>().join("\n")
        }
    })
}
