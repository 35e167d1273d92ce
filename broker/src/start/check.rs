//! Preflight checks that run before startup changes anything. They reject configurations that cannot work on
//! this machine and warn about those that would work badly.
//!
//! Startup begins with [`check_directories`] and [`warnings`]. `corelane serve --check` runs all checks,
//! without disturbing a broker that is using the same directories and addresses.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use broker_controller::ControlError;
use broker_controller::admin::AdminPort;
use broker_controller::metadata_log::MetadataLog;
use broker_model::config::BrokerConfig;
use broker_model::config::listener::Addresses;
use broker_model::ids::NodeId;
use broker_model::metadata::records::Record;
use broker_server::net::listener;
use reactor::fs;
use storage::{DiskStatus, StorageError};

use super::available_cores;
use super::error::{StartError, is_permanent};
use crate::limits;

/// Rejects directories that this user cannot write to or that are on a volatile file system.
pub(super) fn check_directories(config: &BrokerConfig) -> Result<(), StartError> {
    let directories = [("log.dirs", config.data_dir()), ("commit.log.dir", config.commit_log_dir())];
    directories.into_iter().try_for_each(|(setting, path)| check_directory(config, setting, path))
}

/// Like [`check_directories`], for one directory that `setting` names.
pub(super) fn check_directory(
    config: &BrokerConfig,
    setting: &'static str,
    path: &Path,
) -> Result<(), StartError> {
    if let Some(reason) = unusable_reason(path).or_else(|| unwritable_file(path)) {
        return Err(StartError::Directory { setting, path: path.to_path_buf(), reason });
    }
    if !config.store.volatile {
        storage::check_not_volatile(path)?;
    }
    Ok(())
}

/// Checks that `log.dirs` lists this node's disks, and returns warnings about them. Can run on any reactor.
pub(super) async fn check_disks(config: &BrokerConfig) -> Result<Vec<String>, StartError> {
    let (paths, mut warnings) = (config.data_dirs(), Vec::new());
    let statuses =
        storage::inspect_disks(&paths, Duration::from_millis(config.store.disk_timeout_ms)).await?;
    let mut online = Vec::new();
    for (path, status) in paths.iter().zip(statuses) {
        let dir = path.display();
        match status {
            DiskStatus::Offline(cause) => {
                warnings.push(format!("{dir} will be offline: {cause}"));
                continue;
            }
            DiskStatus::Replacement { .. } => warnings.push(format!("{dir} will replace a lost disk")),
            DiskStatus::New => check_directory(config, "log.dirs", path)?,
            DiskStatus::Ready if !config.store.volatile => storage::check_not_volatile(path)?,
            DiskStatus::Ready => {}
        }
        warnings.extend(
            shared_file_system(path, &online)
                .filter(|_| paths.len() > 1)
                .map(|shared| format!("{dir} is on {shared}; check that all disks are mounted")),
        );
        online.push(path);
    }
    Ok(warnings)
}

/// Describes the file system of `dir` if that is not a disk of its own, as for an empty mount point. `others` are the
/// node's other directories.
pub(super) fn shared_file_system(dir: &Path, others: &[&PathBuf]) -> Option<String> {
    let device_of =
        |path: &Path| Some(fs::nearest_existing_path(path).and_then(std::fs::metadata).ok()?.dev());
    let device = device_of(dir)?;
    if let Some(other) = others.iter().find(|other| device_of(other) == Some(device)) {
        return Some(format!("the same file system as {}", other.display()));
    }
    (device_of(Path::new("/")) == Some(device)).then(|| "the root file system".to_owned())
}

/// Returns the reason why files cannot be created in a directory or, if it does not exist, in its nearest
/// existing ancestor.
fn unusable_reason(path: &Path) -> Option<String> {
    let existing = fs::nearest_existing_path(path).ok()?;
    if !existing.is_dir() {
        return Some(format!("{} is not a directory", existing.display()));
    }
    match fs::probe_direct_io(&existing) {
        Err(error) if is_permanent(&error) => {
            Some(format!("the current user cannot write to {} ({error})", existing.display()))
        }
        // A pseudo file system such as /proc.
        Ok(None) if fs::space(&existing).is_ok_and(|space| space.total_bytes == 0) => {
            Some(format!("the file system of {} cannot store files", existing.display()))
        }
        _ => None,
    }
}

/// Describes the first file that startup must write but this user cannot. The usual cause is that the broker
/// was once run as root.
fn unwritable_file(dir: &Path) -> Option<String> {
    let entries =
        |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let has_prefix = |path: &Path, prefixes: &[&str]| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        prefixes.iter().any(|prefix| name.starts_with(prefix))
    };
    let is_denied = |path: &PathBuf| {
        let opened = if path.is_dir() {
            std::fs::read_dir(path).map(drop)
        } else {
            std::fs::File::options().read(true).write(true).open(path).map(drop)
        };
        opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    // Each subdirectory may be a separate mount that also contains unrelated files.
    let files = |dir: &Path| {
        entries(dir).filter(|file| has_prefix(file, &["ring-", "checkpoint-", "reserve", "000"]))
    };
    let dirs = entries(dir).filter(|path| path.ends_with("metadata") || has_prefix(path, &["shard-"]));
    let denied = dirs.flat_map(|dir| files(&dir).chain([dir])).find(is_denied)?;
    let owner = std::fs::metadata(&denied).ok()?.uid();
    Some(format!(
        "the current user cannot write {}, which is owned by uid {owner}; use chown -R to give the \
         whole directory to the broker's user",
        denied.display()
    ))
}

/// Returns warnings about settings that exceed this machine's resources.
pub(super) fn warnings(config: &BrokerConfig, shards: u32) -> Vec<String> {
    let mut warnings = Vec::new();
    let (cores, disks) = (available_cores(), config.disk_count());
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
    if let Some(space) = space(dir).filter(|space| space.total_bytes < required) {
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
    if is_new && !config.store.allow_new_data_dir {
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

/// Validates the contents of the directories. Returns a description of the process that currently has them
/// locked, if any. Can run on any reactor.
pub(super) async fn check_contents(config: &BrokerConfig) -> Result<Option<String>, StartError> {
    let (data, commit_logs) = (config.data_dir(), config.commit_log_dir());
    check_data_origin(config).await?;
    if config.store.o_direct {
        for dir in [data, commit_logs] {
            let supports_direct =
                fs::nearest_existing_path(dir).and_then(|existing| fs::probe_direct_io(&existing));
            if matches!(supports_direct, Ok(Some(false))) {
                return Err(StorageError::NoDirectIo(dir.to_path_buf()).into());
            }
        }
    }
    let holder = storage::check_dirs(data, commit_logs).await?;
    // Leave an unreadable metadata log to the real start, because a running broker may be replacing its
    // files.
    let metadata = MetadataLog::inspect(&data.join("metadata")).unwrap_or_default();
    broker_controller::membership::check_data_dir(config, &metadata)?;
    if config.cluster.is_some() {
        return Ok(holder);
    }
    let records = metadata.snapshot.iter().chain(&metadata.batches).flatten();
    let nodes: Vec<NodeId> = records
        .filter_map(|record| match record {
            Record::Node { node, .. } => Some(NodeId(*node)),
            _ => None,
        })
        .collect();
    let started = NodeId(config.server.node_id);
    match nodes.first() {
        Some(found) if !nodes.contains(&started) => {
            Err(ControlError::OtherNode { found: *found, started }.into())
        }
        _ => Ok(holder),
    }
}

/// Briefly binds each address, and returns those that are already in use.
pub(super) fn addresses_in_use(
    listeners: &[Addresses],
    admin: Option<SocketAddr>,
) -> Result<Vec<SocketAddr>, StartError> {
    let mut taken = Vec::new();
    for address in listeners.iter().flat_map(Addresses::all) {
        match listener::bind_exclusive(address) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::AddrInUse => taken.push(address),
            Err(error) => return Err(StartError::Listen { address, error }),
        }
    }
    if let Some(address) = admin {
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
