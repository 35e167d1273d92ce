//! Preflight checks that run before startup changes anything. They reject configurations that cannot work on
//! this machine and warn about those that would work badly.
//!
//! `corelane serve --check` runs all of them, without disturbing a broker that is using the same directories and
//! addresses.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker_admin::AdminPort;
use broker_config::BrokerConfig;
use broker_config::ids::ShardId;
use broker_config::listener::{Addresses, ListenerId};
use broker_controller::{ControlError, ControlOptions};
use broker_kafka::net::port_probe;
use broker_server::net::listener;
use reactor::{PortReservation, fs};
use storage::DiskStatus;

use super::error::StartError;
use super::{layout, shard_count, usable_cores};
use crate::limits;

/// Returns warnings about settings that exceed this machine's resources.
pub(super) fn warnings(config: &BrokerConfig, shards: u32) -> Vec<String> {
    let mut warnings = Vec::new();
    let (cores, disks) = (usable_cores(config), config.disk_count());
    if shards > cores && shards == disks {
        warnings.push(format!(
            "each of the {disks} log.dirs needs a shard, but this process can use only {cores} CPUs; more shards \
             than CPUs reduce performance"
        ));
    } else if shards > cores {
        warnings.push(format!(
            "cores={shards}, but this process can use only {cores}; more shards than cores reduce \
             performance and use more memory"
        ));
    }
    if let Some(wanted) = config.server.cores.filter(|wanted| wanted % disks != 0) {
        warnings
            .push(format!("cores={wanted} is not a multiple of the {disks} log.dirs; using {shards} shards"));
    }
    if !config.store.retention {
        warnings.push(
            "storage.retention=false: records are never deleted by time or size, regardless of topic \
             settings"
                .to_owned(),
        );
    }
    let space = |dir: &Path| fs::nearest_existing_path(dir).and_then(|existing| fs::space(&existing)).ok();
    let (dir, reserve) = (config.data_dir(), config.store.free_bytes_min);
    if let Some(space) = space(dir).filter(|space| space.free_bytes < reserve) {
        let (space_text, until_text) = if space.total_bytes <= reserve {
            (format!("has a capacity of only {} bytes", space.total_bytes), "")
        } else {
            (format!("has only {} bytes free", space.free_bytes), " until space is freed")
        };
        let dir = dir.display();
        warnings.push(format!(
            "free.bytes.min={reserve}, but the disk of {dir} {space_text}; all writes will be \
             rejected{until_text}"
        ));
    }
    let (dir, bytes) = (config.commit_log_dir(), config.store.commit_log_bytes);
    let shards = shards / disks;
    let required = bytes.min(config.commit_log_target_bytes).saturating_mul(shards.into());
    if let Some(space) = space(dir).filter(|space| (1..required).contains(&space.total_bytes)) {
        warnings.push(format!(
            "commit.log.bytes={bytes} for each of {shards} cores, but the disk of {} has a capacity \
             of only {} bytes; the commit logs will stay smaller but still take much of it. Lower \
             commit.log.bytes",
            dir.display(),
            space.total_bytes
        ));
    }
    let (configured, max_batch_bytes) = (config.log.message_max_bytes, storage::append_bytes_max(bytes));
    if usize::try_from(configured).is_ok_and(|configured| configured > max_batch_bytes) {
        warnings.push(format!(
            "message.max.bytes={configured}, but commit.log.bytes={bytes} limits record batches to \
             {max_batch_bytes} bytes"
        ));
    }
    warnings
}

/// Rejects a directory that holds Kafka's data, or that is empty although `storage.new=false`. Can run on any
/// reactor.
pub(super) async fn check_data_origin(config: &BrokerConfig) -> Result<(), StartError> {
    let has = async |dir: &Path, name| fs::exists(&dir.join(name)).await.unwrap_or(false);
    let (data, commit_logs) = (config.data_dir(), config.commit_log_dir());
    let is_new = !has(data, "format").await;
    if is_new && config.store.allow_new_data_dir == Some(false) {
        return Err(StartError::NoData(data.to_path_buf()));
    }
    // Kafka would fail to start on a directory that contains any of Corelane's files.
    for (dir, is_new) in [(data, is_new), (commit_logs, !has(commit_logs, "shard-0").await)] {
        if is_new && has(dir, "meta.properties").await {
            return Err(StartError::KafkaDataDir(dir.to_path_buf()));
        }
    }
    Ok(())
}

/// The result of [`check_contents`].
pub(super) struct Contents {
    /// A description of the process that has locked the data directory, if any.
    pub(super) holder: Option<String>,
    pub(super) warnings: Vec<String>,
}

/// Reads the directories in the order of [`bring_up`](super::bring_up::bring_up), and applies its checks without
/// writing. It leaves out the files that a running broker keeps changing. Can run on any reactor.
pub(super) async fn check_contents(config: Arc<BrokerConfig>) -> Result<Contents, StartError> {
    let (data, paths, mut warnings) = (config.data_dir(), config.data_dirs(), Vec::new());
    check_data_origin(&config).await?;
    let statuses =
        storage::inspect_disks(&paths, Duration::from_millis(config.store.disk_timeout_ms)).await?;
    let holder = storage::check_dirs(data, config.commit_log_dir()).await?;
    let options = ControlOptions {
        config: Arc::clone(&config),
        dir: data.join("metadata"),
        shards: shard_count(&config),
    };
    let image = match broker_controller::check_metadata(&options) {
        Err(ControlError::Log(_)) if holder.is_some() => None,
        checked => checked?,
    };
    if holder.is_none() {
        let catalog = image.as_ref().map(layout::catalog).unwrap_or_default();
        for (path, _) in paths.iter().zip(statuses).filter(|(_, status)| matches!(status, DiskStatus::Ready))
        {
            match storage::check_shards(&layout::store_options(&config, path, ShardId(0)), &catalog).await {
                Err(error) if path != data => {
                    warnings.push(format!("{} will be offline: {error}", path.display()));
                }
                checked => checked?,
            }
        }
    }
    Ok(Contents { holder, warnings })
}

/// Reserves the addresses of all listeners, and replaces each with the one that was bound.
pub(super) fn reserve_addresses(
    config: &BrokerConfig,
    listeners: &mut [Addresses],
    timeout: Duration,
) -> Result<Vec<PortReservation>, StartError> {
    let mut reservations = Vec::new();
    for (index, Addresses { shared, per_shard }) in listeners.iter_mut().enumerate() {
        for address in std::iter::once(shared).chain(per_shard) {
            let requested = *address;
            let to_error = |error| StartError::listen(config, ListenerId(index), requested, error);
            let reservation = listener::reserve_with_retry(requested, timeout, port_probe::has_live_owner)
                .map_err(to_error)?;
            *address = reservation.local_addr().map_err(to_error)?;
            reservations.push(reservation);
        }
    }
    Ok(reservations)
}

/// Briefly binds each address, and returns the ones that are already in use.
pub(super) fn addresses_in_use(
    config: &BrokerConfig,
    listeners: &[Addresses],
) -> Result<Vec<SocketAddr>, StartError> {
    let mut taken = Vec::new();
    for (index, addresses) in listeners.iter().enumerate() {
        for address in addresses.all() {
            match listener::reserve(address) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::AddrInUse => taken.push(address),
                Err(error) => return Err(StartError::listen(config, ListenerId(index), address, error)),
            }
        }
    }
    if let Some(address) = config.admin_address {
        match bind_admin(address) {
            Ok(_) => {}
            Err(StartError::Admin { error, .. }) if error.kind() == ErrorKind::AddrInUse => {
                taken.push(address);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(taken)
}

/// Binds the admin port, retrying briefly, because a killed process releases its ports one at a time.
pub(super) fn wait_for_admin(address: SocketAddr, timeout: Duration) -> Result<AdminPort, StartError> {
    let deadline = reactor::now() + timeout.min(limits::ADMIN_PORT_WAIT_TIMEOUT);
    loop {
        match bind_admin(address) {
            Err(StartError::Admin { error, .. })
                if error.kind() == ErrorKind::AddrInUse && reactor::now() < deadline =>
            {
                std::thread::sleep(limits::BIND_RETRY_INTERVAL);
            }
            bound => return bound,
        }
    }
}

fn bind_admin(address: SocketAddr) -> Result<AdminPort, StartError> {
    let bound = AdminPort::bind(address).or_else(|error| match listener::ipv4_fallback(address, &error) {
        Some(address) => AdminPort::bind(address),
        None => Err(error),
    });
    bound.map_err(|error| StartError::Admin { address, error })
}
