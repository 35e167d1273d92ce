//! `corelane disks rebalance` and `corelane disks replace`. They read the configuration as `corelane serve` does.
//!
//! Errors are messages for the operator.

use std::path::PathBuf;

use broker_config::{BrokerConfig, Sources};
use storage::RebalanceReport;

use super::logging;
use crate::start::error::StartError;
use crate::start::{disk_commands, io_backend};

/// Loads the configuration of a stopped node, and prepares this process to work on its files.
pub fn prepare(sources: &Sources) -> Result<BrokerConfig, String> {
    let mut config = sources.load().map_err(|error| error.to_string())?.config;
    logging::init(Some(&config.operation));
    // If this fails, the operation that runs out of descriptors reports it.
    let _ = reactor::process::raise_descriptor_limit();
    io_backend::select(&mut config).map_err(|error| error.to_string())?;
    Ok(config)
}

/// Spreads the partitions over the configured directories, and moves all of them out of `removed`.
pub fn rebalance(
    mut config: BrokerConfig,
    removed: Vec<PathBuf>,
    allows_shared_file_system: bool,
) -> Result<RebalanceReport, String> {
    on_reactor(async move {
        let existing = removed.iter().filter(|dir| dir.exists()).cloned();
        let used: Vec<_> = config.data_dirs().into_iter().chain(existing).collect();
        disk_commands::check_access(&mut config, &used).await?;
        if !allows_shared_file_system {
            disk_commands::check_mounted(&config, &config.data_dirs())?;
        }
        disk_commands::rebalance(&config, &removed).await
    })
}

/// Prepares `dir` to take the place of a failed disk.
pub fn replace(
    mut config: BrokerConfig,
    dir: PathBuf,
    allows_data_loss: bool,
    allows_shared_file_system: bool,
) -> Result<(), String> {
    on_reactor(async move {
        disk_commands::check_access(&mut config, std::slice::from_ref(&dir)).await?;
        if !allows_shared_file_system {
            disk_commands::check_mounted(&config, std::slice::from_ref(&dir))?;
        }
        disk_commands::replace(&config, &dir, allows_data_loss).await
    })
}

fn on_reactor<T: 'static>(work: impl Future<Output = Result<T, StartError>> + 'static) -> Result<T, String> {
    let result = reactor::Builder::new("disks").run(|| work).map_err(StartError::Reactor);
    result.flatten().map_err(|error| error.to_string())
}
