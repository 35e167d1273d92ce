//! Checks that the node's directories can store data, and adapts the configuration to their file systems.
//! Nothing here disturbs a broker that is using them.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use broker_config::BrokerConfig;
use broker_config::store::SegmentWritesSetting;
use reactor::fs::{self, Features};
use reactor::{Builder, SlowPath};
use storage::{DiskStatus, StorageError};

use super::error::StartError;
use super::known_data::{Marker, check_mounted};
use crate::machine::shard_count;

/// Checks all of the node's directories as [`prepare`] does, that they have this build's format, and that
/// `log.dirs` lists its disks. Returns warnings.
pub(super) fn prepare_all(config: &mut BrokerConfig) -> Result<Vec<String>, StartError> {
    check_mounted(config)?;
    let mut warnings = Vec::new();
    if let Some(marker) = Marker::find(config) {
        warnings.extend(marker.check_not_emptied(config)?);
    }
    let (paths, commit_logs) = (config.data_dirs(), config.commit_log_dir().to_path_buf());
    let (data, logs) = (paths[0].clone(), commit_logs.clone());
    let check_formats = move || async move {
        storage::check_compatible(&data).await?;
        storage::check_compatible(&logs).await
    };
    Builder::new("check").run(check_formats).map_err(StartError::Reactor)??;
    warnings.extend(prepare(config, "log.dirs", &paths[0])?);
    if commit_logs != paths[0] {
        warnings.extend(prepare(config, "commit.log.dir", &commit_logs)?);
    }
    if config.store.allow_new_data_dir != Some(false) && !paths[0].join("format").exists() {
        check_space(config, &commit_logs)?;
    }
    if paths.len() == 1 {
        return Ok(warnings);
    }
    let (listed, timeout) = (paths.clone(), Duration::from_millis(config.store.disk_timeout_ms));
    let inspect = move || async move { storage::inspect_disks(&listed, timeout).await };
    let statuses = Builder::new("check").run(inspect).map_err(StartError::Reactor)??;
    let mut online = Vec::new();
    for (path, status) in paths.iter().zip(statuses) {
        let dir = path.display();
        if matches!(status, DiskStatus::Replacement { .. }) {
            warnings.push(format!("{dir} will replace a lost disk"));
        }
        match status {
            _ if *path == paths[0] => {}
            DiskStatus::Offline(cause) => {
                warnings.push(format!("{dir} will be offline: {cause}"));
                continue;
            }
            DiskStatus::New => warnings.extend(prepare(config, "log.dirs", path)?),
            DiskStatus::Ready | DiskStatus::Replacement { .. } => match probe_within(path, timeout) {
                Ok(features) => warnings.extend(adapt(config, path, features)?),
                Err(error) => {
                    warnings.push(format!("{dir} will be offline: {error}"));
                    continue;
                }
            },
        }
        warnings.extend(
            shared_file_system(path, &online)
                .map(|shared| format!("{dir} is on {shared}; check that all disks are mounted")),
        );
        online.push(path);
    }
    Ok(warnings)
}

/// Checks that this user can durably write to the directory that `setting` names, which need not exist. Turns direct
/// I/O off if the file system lacks it and `storage.o_direct` is not set. Returns warnings about missing features.
pub(super) fn prepare(
    config: &mut BrokerConfig,
    setting: &'static str,
    path: &Path,
) -> Result<Vec<String>, StartError> {
    let features =
        probe(path).map_err(|error| StartError::Directory { setting, path: path.to_path_buf(), error })?;
    Ok(adapt(config, path, features)?)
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

fn adapt(config: &mut BrokerConfig, path: &Path, features: Features) -> Result<Vec<String>, StorageError> {
    if !config.store.volatile {
        storage::check_not_volatile(path)?;
    }
    let (dir, mut warnings) = (path.display(), Vec::new());
    let has_direct_segments = config.store.segment_writes == SegmentWritesSetting::Direct;
    match config.store.o_direct.or(has_direct_segments.then_some(true)) {
        Some(true) if !features.direct_io => return Err(StorageError::NoDirectIo(path.to_path_buf())),
        None if !features.direct_io => {
            config.store.o_direct = Some(false);
            warnings.push(SlowPath::NoDirectIo.record(format!(
                "{dir} is on a file system without O_DIRECT, so this node writes through the page cache and \
                 syncs one commit at a time; use ext4 or XFS for the best performance"
            )));
        }
        _ => {}
    }
    if !features.fallocate {
        warnings.push(SlowPath::NoFallocate.record(format!(
            "{dir} is on a file system without fallocate, so disk space is reserved by writing zeros; use ext4 \
             or XFS for the best performance"
        )));
    }
    if !features.page_cache_query {
        warnings.push(SlowPath::NoPageCacheQuery.record(format!(
            "neither cachestat nor mincore works in {dir}, so consumers behind the tail cache read from the disk \
             instead of the page cache; allow mincore in the system call filter"
        )));
    }
    Ok(warnings)
}

/// Checks that `dir` has space for the commit logs of a new node.
fn check_space(config: &BrokerConfig, dir: &Path) -> Result<(), StartError> {
    let shards = u64::from(shard_count(config) / config.disk_count());
    let needed = shards * storage::new_shard_bytes(config.store.commit_log_bytes)
        + broker_controller::limits::RESERVE_BYTES;
    match fs::nearest_existing_path(dir).and_then(|existing| fs::free_space(&existing)) {
        Ok(free) if free < needed => Err(StartError::NoSpace { dir: dir.to_path_buf(), free, needed }),
        _ => Ok(()),
    }
}

/// Returns the features that a directory and its subdirectories, which may be separate mounts, have in common. If it
/// does not exist, its nearest existing ancestor is probed.
fn probe(path: &Path) -> io::Result<Features> {
    if let Some(link) = path.ancestors().find(|link| link.is_symlink() && !link.exists()) {
        let reason = format!("{} is a broken symbolic link", link.display());
        return Err(io::Error::new(ErrorKind::NotFound, reason));
    }
    let existing = fs::nearest_existing_path(path)?;
    if !existing.is_dir() {
        return Err(io::Error::new(
            ErrorKind::NotADirectory,
            format!("{} is not a directory", existing.display()),
        ));
    }
    let mut common = fs::probe(&existing)?;
    if let Some(reason) = unwritable_file(path) {
        return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
    }
    // Startup syncs the directory's entry in its parent.
    if let Some(parent) = path.parent()
        && std::fs::File::open(parent).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    {
        let reason = format!("the current user cannot read {}", parent.display());
        return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
    }
    // Directories that agree in these attributes would give the same result.
    let attributes =
        |dir: &Path| dir.metadata().ok().map(|dir| (dir.dev(), dir.uid(), dir.mode() & fs::DIR_MODE));
    let mut probed = BTreeSet::from([attributes(&existing)]);
    for entry in fs::read_dir(path).unwrap_or_default() {
        let (name, dir) = (entry.name.to_string_lossy(), path.join(&entry.name));
        let holds_records = name == "topics" || name.starts_with("shard-");
        if (holds_records || name == "metadata") && dir.is_dir() && probed.insert(attributes(&dir)) {
            let features = fs::probe(&dir)?;
            common.direct_io &= features.direct_io;
            common.fallocate &= features.fallocate;
            common.page_cache_query &= features.page_cache_query;
        }
    }
    Ok(common)
}

/// Like [`probe`], for a disk that the node can do without if it hangs.
fn probe_within(path: &Path, timeout: Duration) -> io::Result<Features> {
    let (path, (sender, receiver)) = (path.to_path_buf(), std::sync::mpsc::channel());
    std::thread::Builder::new().name("probe".to_owned()).spawn(move || drop(sender.send(probe(&path))))?;
    receiver.recv_timeout(timeout).map_err(|_| io::Error::other("its disk does not respond"))?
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
    let denied = dirs.flat_map(|dir| files(&dir).chain([dir])).chain([dir.join("lock")]).find(is_denied)?;
    let owner = std::fs::metadata(&denied).ok()?.uid();
    Some(format!(
        "the current user cannot write {}, which is owned by uid {owner}; use chown -R to give the \
         whole directory to the broker's user",
        denied.display()
    ))
}
