//! Compares the configured directories with their labels, without changing them.
//!
//! A directory that holds the wrong data is a configuration error, which stops the node. One that holds no data or
//! cannot be read is a disk failure, which the node survives.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reactor::fs;

use crate::data_dir::label::{Label, LabelState};
use crate::data_dir::{FormatFile, LOCK_FILE, read_format};
use crate::error::StorageError;

/// The action that startup would take for a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskStatus {
    /// It is the expected directory, and is used.
    Ready,
    /// It is formatted, because the whole node is new.
    New,
    /// It takes the place of a lost disk, once the replicas of that disk are declared lost.
    Replacement {
        /// Whether that may happen even if they are the only copy of some records.
        allows_data_loss: bool,
    },
    /// It is left untouched for the given reason, and its replicas are offline.
    Offline(String),
}

/// Returns the status of each directory. Another process may be using them. Can run on any reactor.
///
/// # Errors
/// [`StorageError::ForeignDirectory`] if a directory belongs to another node, is at the wrong position or is listed
/// twice, if the first one is missing, or if their number has changed. [`StorageError::IncompatibleFormat`] if
/// any has another format version.
pub async fn inspect_disks(paths: &[PathBuf], timeout: Duration) -> Result<Vec<DiskStatus>, StorageError> {
    check_distinct(paths)?;
    let Some(FormatFile { label }) = read_format(&paths[0]).await? else {
        for path in &paths[1..] {
            if read_format(path).await?.is_some() {
                let reason = format!(
                    "it holds no data, but {} does; check that its disk is mounted and that log.dirs has its \
                     original order",
                    path.display()
                );
                return Err(StorageError::foreign_dir(&paths[0], reason));
            }
            check_empty(path)?;
        }
        return Ok(vec![DiskStatus::New; paths.len()]);
    };
    check_list(paths, label.as_ref())?;
    let mut statuses = vec![DiskStatus::Ready];
    let Some(list) = label else { return Ok(statuses) };
    let is_creating = list.state == LabelState::Creating;
    for (index, path) in paths.iter().enumerate().skip(1) {
        statuses.push(match within(timeout, path, read_format(path)).await {
            Ok(Some(format)) => status_of(paths, index, &list, format).await?,
            Ok(None) if is_creating => check_empty(path).map(|()| DiskStatus::New)?,
            Ok(None) => DiskStatus::Offline(
                "it holds no data; mount its disk, or run `corelane disks replace` if the disk is new"
                    .to_owned(),
            ),
            Err(error @ StorageError::IncompatibleFormat { .. }) => return Err(error),
            Err(error) if is_creating => return Err(error),
            Err(error) => DiskStatus::Offline(error.to_string()),
        });
    }
    Ok(statuses)
}

/// Returns the status of the formatted directory at `index`. `list` is the label of the first directory.
async fn status_of(
    paths: &[PathBuf],
    index: usize,
    list: &Label,
    format: FormatFile,
) -> Result<DiskStatus, StorageError> {
    let label = check_same_node(&paths[index], list, format)?;
    let reason = match (list.members.iter().position(|id| *id == label.disk), label.state) {
        (Some(position), _) if position == index => return Ok(DiskStatus::Ready),
        (Some(position), _) => format!(
            "it holds the disk that belongs at {}; the disks are swapped, or one is mounted twice",
            paths[position].display()
        ),
        (None, LabelState::Replacement { of, allows_data_loss }) if of == list.members[index] => {
            return Ok(if fs::exists(&paths[index].join("shards")).await.unwrap_or(false) {
                DiskStatus::Replacement { allows_data_loss }
            } else {
                DiskStatus::Offline("`corelane disks replace` was interrupted; run it again".to_owned())
            });
        }
        (None, _) => "it holds a disk that was replaced or removed; mount the current one".to_owned(),
    };
    Err(StorageError::foreign_dir(&paths[index], reason))
}

/// Returns the label of the directory at `path` if it has the node and the generation of `list`.
pub(super) fn check_same_node(path: &Path, list: &Label, format: FormatFile) -> Result<Label, StorageError> {
    // A rebalance updates the first directory last.
    let newest = list.generation + u64::from(list.state == LabelState::Rebalancing);
    let reason = match format.label.filter(|label| label.node == list.node) {
        Some(label) if (list.generation..=newest).contains(&label.generation) => return Ok(label),
        Some(_) => "it is from a different rebalance than the first directory, so one of them is outdated",
        None => "it holds the data of another node; mount the right disk",
    };
    Err(StorageError::foreign_dir(path, reason))
}

/// Checks that a node whose first directory has `label` can start on `paths`.
pub(super) fn check_list(paths: &[PathBuf], label: Option<&Label>) -> Result<(), StorageError> {
    check_is_first(&paths[0], label)?;
    let (count, configured) = (label.map_or(1, |label| label.members.len()), paths.len());
    let reason = if label.is_some_and(|label| label.state == LabelState::Rebalancing) {
        "`corelane disks rebalance` has not finished; run it again".to_owned()
    } else if count != configured {
        format!(
            "the number of directories in log.dirs has changed from {count} to {configured}; keep a failed disk in \
             the list, and use `corelane disks rebalance` to add or remove disks"
        )
    } else {
        return Ok(());
    };
    Err(StorageError::foreign_dir(&paths[0], reason))
}

pub(super) fn check_is_first(path: &Path, label: Option<&Label>) -> Result<(), StorageError> {
    if label.is_some_and(|label| label.members.is_empty()) {
        let reason = "it is not the first disk of its node; the disks are swapped, or log.dirs has changed";
        return Err(StorageError::foreign_dir(path, reason));
    }
    Ok(())
}

/// Fails if two paths lead to the same directory, or if one is inside another.
pub(super) fn check_distinct(paths: &[PathBuf]) -> Result<(), StorageError> {
    let resolve = |path: &PathBuf| {
        let absolute = std::path::absolute(path).ok()?;
        absolute
            .ancestors()
            .find_map(|base| Some(fs::canonical(base).ok()?.join(absolute.strip_prefix(base).ok()?)))
    };
    let resolved: Vec<PathBuf> =
        paths.iter().map(|path| resolve(path).unwrap_or_else(|| path.clone())).collect();
    for (index, dir) in resolved.iter().enumerate() {
        if let Some(other) =
            resolved[..index].iter().position(|other| dir.starts_with(other) || other.starts_with(dir))
        {
            let reason =
                format!("it is the same directory as {}, or one contains the other", paths[other].display());
            return Err(StorageError::foreign_dir(&paths[index], reason));
        }
    }
    Ok(())
}

/// Fails unless `dir` is missing, or has only what a new file system or an interrupted format leaves.
pub(super) fn check_empty(dir: &Path) -> Result<(), StorageError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(StorageError::io("read directory", dir))?,
    };
    match entries
        .iter()
        .filter(|entry| !fs::is_probe_leftover(&entry.name))
        .find(|entry| ["lost+found", LOCK_FILE, "format.new"].iter().all(|name| entry.name != *name))
    {
        Some(entry) => {
            let reason = format!("a new disk must be empty, but it contains {}", entry.name.display());
            Err(StorageError::foreign_dir(dir, reason))
        }
        None => Ok(()),
    }
}

/// Runs an operation on `dir`, and fails if it takes longer than `timeout`.
pub(super) async fn within<T>(
    timeout: Duration,
    dir: &Path,
    operation: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let timed_out = |_| StorageError::io("access", dir)(ErrorKind::TimedOut.into());
    reactor::timeout(timeout, operation).await.map_err(timed_out)?
}
