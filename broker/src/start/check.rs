//! What can be known of a start before it changes anything: what this machine cannot give to a configuration, and what it gives
//! to no good.
//!
//! A start begins with [`folders`] and [`doubts`]; `corelane serve --check` asks all of it, of folders and addresses that another
//! broker may be using, which is left alone.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reactor::fs;
use storage::StorageError;

use super::available_cores;
use super::error::{StartError, never_passes};
use crate::config::BrokerConfig;
use crate::config::listener::Addresses;
use crate::control::ControlError;
use crate::control::admin::AdminPort;
use crate::control::metadata_log::MetadataLog;
use crate::ids::NodeId;
use crate::limits;
use crate::metadata::records::Record;
use crate::net::listener;

/// Refuses folders that this user cannot write to, or that forget.
pub(super) fn folders(config: &BrokerConfig) -> Result<(), StartError> {
    let all = [("log.dirs", config.data_dir()), ("commit.log.dir", config.commit_log_dir())];
    for (setting, path) in all {
        if let Some(what) = unusable(path).or_else(|| closed_file(path)) {
            return Err(StartError::Folder { setting, path: path.to_path_buf(), what });
        }
        if !config.store.volatile {
            storage::refuse_volatile(path)?;
        }
    }
    Ok(())
}

/// Why no files can be made in a folder, or none above it.
fn unusable(path: &Path) -> Option<String> {
    let there = fs::nearest(path).ok()?;
    if !there.is_dir() {
        return Some(format!("{} is no folder", there.display()));
    }
    match fs::takes_direct(&there) {
        Err(error) if never_passes(&error) => {
            Some(format!("the user that this runs as cannot write in {} ({error})", there.display()))
        }
        // As that of /proc.
        Ok(None) if fs::space(&there).is_ok_and(|space| space.total_bytes == 0) => {
            Some(format!("the file system of {} keeps no files", there.display()))
        }
        _ => None,
    }
}

/// Says which of the files that every start writes is not this user's to write: mostly root has run a broker there.
fn closed_file(folder: &Path) -> Option<String> {
    let entries =
        |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let begins = |path: &Path, starts: &[&str]| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        starts.iter().any(|start| name.starts_with(start))
    };
    let is_closed = |path: &PathBuf| {
        let opened = if path.is_dir() {
            std::fs::read_dir(path).map(drop)
        } else {
            std::fs::File::options().read(true).write(true).open(path).map(drop)
        };
        opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    // Each may be a disk of its own, with more in it than is ours.
    let files = |folder: &Path| {
        entries(folder).filter(|file| begins(file, &["ring-", "checkpoint-", "reserve", "000"]))
    };
    let folders = entries(folder).filter(|path| path.ends_with("metadata") || begins(path, &["shard-"]));
    let closed = folders.flat_map(|folder| files(&folder).chain([folder])).find(is_closed)?;
    let owner = std::fs::metadata(&closed).ok()?.uid();
    Some(format!(
        "the user that this runs as cannot write {}, which belongs to uid {owner}: give the whole folder to the broker's user (chown -R)",
        closed.display()
    ))
}

/// What somebody should hear who asks more than there is; one sentence each.
pub(super) fn doubts(config: &BrokerConfig, shards: u32) -> Vec<String> {
    let mut doubts = Vec::new();
    let cores = available_cores();
    if shards > cores {
        doubts.push(format!(
            "cores={shards}, but this process may run on {cores}: more shards than cores make it slower, and each takes memory"
        ));
    }
    if !config.store.retention {
        doubts.push(
            "storage.retention=false: no record is deleted for its age or size, whatever topics say"
                .to_owned(),
        );
    }
    let space = |folder: &Path| fs::nearest(folder).and_then(|there| fs::space(&there)).ok();
    let (folder, reserve) = (config.data_dir(), config.store.free_bytes_min);
    if let Some(space) = space(folder).filter(|space| space.free_bytes < reserve) {
        let (has, ever) = if space.total_bytes <= reserve {
            (format!("has {} bytes in all", space.total_bytes), "")
        } else {
            (format!("has {} bytes free", space.free_bytes), " until there are more")
        };
        let folder = folder.display();
        doubts.push(format!(
            "free.bytes.min={reserve}, but the disk of {folder} {has}: no record is taken{ever}"
        ));
    }
    let (folder, bytes) = (config.commit_log_dir(), config.store.commit_log_bytes);
    let wanted = bytes.saturating_mul(shards.into());
    if let Some(space) = space(folder).filter(|space| space.total_bytes < wanted) {
        doubts.push(format!(
            "commit.log.bytes={bytes} for each of {shards} cores, but the disk of {} has {} bytes in all: commit logs stay smaller, and still take much \
             of it. Set less",
            folder.display(),
            space.total_bytes
        ));
    }
    let (wanted, most) = (config.log.message_max_bytes, storage::append_bytes_max(bytes));
    if usize::try_from(wanted).is_ok_and(|wanted| wanted > most) {
        doubts.push(format!(
            "message.max.bytes={wanted}, but with commit.log.bytes={bytes} a record batch may have {most} bytes at most"
        ));
    }
    doubts
}

/// Refuses folders in which there is somebody else's data, or none where there must be some. Runs on any reactor.
pub(super) async fn belongings(config: &BrokerConfig) -> Result<(), StartError> {
    let has = async |folder: &Path, name| fs::exists(&folder.join(name)).await.unwrap_or(false);
    let (data, commit_logs) = (config.data_dir(), config.commit_log_dir());
    let is_new = !has(data, "format").await;
    if is_new && !config.store.new_folder {
        return Err(StartError::NoData(data.to_path_buf()));
    }
    // Kafka does not start on a folder in which there is anything of ours.
    for (folder, is_new) in [(data, is_new), (commit_logs, !has(commit_logs, "shard-0").await)] {
        if is_new && has(folder, "meta.properties").await {
            return Err(StartError::OfKafka(folder.to_path_buf()));
        }
    }
    Ok(())
}

/// Looks at what is in the folders; who uses them now. Runs on any reactor.
pub(super) async fn contents(config: &BrokerConfig) -> Result<Option<String>, StartError> {
    let (data, commit_logs) = (config.data_dir(), config.commit_log_dir());
    belongings(config).await?;
    if config.store.o_direct {
        for folder in [data, commit_logs] {
            let takes = fs::nearest(folder).and_then(|there| fs::takes_direct(&there));
            if matches!(takes, Ok(Some(false))) {
                return Err(StorageError::NoDirectIo(folder.to_path_buf()).into());
            }
        }
    }
    let holder = storage::check_folders(data, commit_logs).await?;
    // One that cannot be read now is for the start to judge: whoever uses it may be replacing its files.
    let metadata = MetadataLog::look(&data.join("metadata")).unwrap_or_default();
    crate::control::membership::check_folder(config, &metadata)?;
    if config.cluster.is_some() {
        return Ok(holder);
    }
    let records = metadata.snapshot.iter().chain(&metadata.groups).flatten();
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

/// Binds each address for a moment; those that somebody has now.
pub(super) fn addresses(
    listeners: &[Addresses],
    admin: Option<SocketAddr>,
) -> Result<Vec<SocketAddr>, StartError> {
    let mut taken = Vec::new();
    for address in listeners.iter().flat_map(Addresses::all) {
        match listener::bind_alone(address) {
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

/// A process that was killed gives up its ports one after the other.
pub(super) fn wait_for_admin(address: SocketAddr, patience: Duration) -> Result<AdminPort, StartError> {
    let until = reactor::now() + patience.min(limits::ADMIN_PORT_WAITED_FOR);
    loop {
        match bind_admin(address) {
            Err(StartError::Admin { error, .. })
                if error.kind() == ErrorKind::AddrInUse && reactor::now() < until =>
            {
                std::thread::sleep(limits::BOUND_AGAIN_AFTER);
            }
            bound => return bound,
        }
    }
}

fn bind_admin(address: SocketAddr) -> Result<AdminPort, StartError> {
    let bound = AdminPort::bind(address).or_else(|error| match listener::without_ipv6(address, &error) {
        Some(address) => AdminPort::bind(address),
        None => Err(error),
    });
    bound.map_err(|error| StartError::Admin { address, error })
}
