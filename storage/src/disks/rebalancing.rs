//! Moves logs between the disks of a stopped node, so that disks can be added and removed.
//!
//! As in [resharding](crate::resharding), a drained log consists of its checkpoint record and its files. Throughout
//! a rebalance, **every log has a record on some member disk, and a disk with its record has all of its files**:
//!
//! 1. Merge the shards of each disk into one, and drain it.
//! 2. Mark the list of disks as `rebalancing`, which keeps the node from starting, and format the new disks.
//! 3. Copy, sync and verify the files of the logs that move, and then add their records to their new disks.
//! 4. Make the new disks members. Until here, they can be abandoned.
//! 5. Remove the records from the old disks, and then the files.
//! 6. Write the new list. The next start divides each disk among its shards again.
//!
//! After a crash, the same steps lead to any list of disks, including the original one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use reactor::fs;

use super::copy::copy_dir;
use super::{first_shard, inspection};
use crate::checkpoint::Snapshot;
use crate::checkpoint::log_record::LogRecord;
use crate::data_dir::label::{Label, LabelState};
use crate::data_dir::{DataDir, read_format};
use crate::deletion::remove_dir;
use crate::error::StorageError;
use crate::handover::startup::absorb_files;
use crate::limits::{BLOCK, REBALANCE_CONCURRENCY};
use crate::options::{Catalog, ShardPresence, StoreOptions};
use crate::resharding::{drain_shard, reshard, rewrite};
use crate::shard_state::log_dir;
use crate::sweep::parse_log_id;
use crate::types::LogId;

/// The amount of data that a rebalance has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RebalanceReport {
    /// The number of logs.
    pub logs: usize,
    /// The size of their files.
    pub bytes: u64,
}

/// A locked disk with a single, drained shard.
struct DrainedDisk {
    id: u64,
    dir: DataDir,
    options: StoreOptions,
    snapshot: Snapshot,
}

/// The drained disks by position. Those that are being removed come last.
type DrainedDisks = BTreeMap<usize, DrainedDisk>;

/// A log that its new disk does not have yet.
struct Move {
    record: LogRecord,
    /// The directory of the log, or `None` if it has no files.
    source: Option<PathBuf>,
    bytes: u64,
    target: usize,
}

/// Lays a node out for the directories `paths`, with each log in the one at position `disk_of(log)`.
///
/// `first` is the locked `paths[0]`. `removed` are the node's directories that are not in `paths`. `disk_of` returns
/// `None` for a deleted log. `options` may be those of any shard. Can run on any reactor.
///
/// # Errors
/// Fails before any log has moved if a directory is missing, foreign or too small. After an I/O error, the node
/// may not start until a rebalance has succeeded.
pub async fn rebalance(
    first: DataDir,
    paths: &[PathBuf],
    removed: &[PathBuf],
    options: &StoreOptions,
    catalog: &Catalog,
    disk_of: impl Fn(LogId) -> Option<usize>,
) -> Result<RebalanceReport, StorageError> {
    inspection::check_is_first(first.path(), first.label())?;
    let mut list = first.label().cloned().unwrap_or_else(|| Label::new_node(1, LabelState::Ready));
    let others = lock_others(&list, paths, removed).await?;
    let mut disks = DrainedDisks::new();
    for (position, dir) in std::iter::once((0, first)).chain(others) {
        disks.insert(position, DrainedDisk::new(dir, &list, options, catalog).await?);
    }
    remove_unrecorded_dirs(&disks, &disk_of).await?;
    let moves = plan(&disks, &disk_of).await?;
    check_space(paths, &moves, options)?;

    let id_at = |position| disks.get(&position).map_or_else(reactor::random_u64, |disk| disk.id);
    let ids: Vec<u64> = (0..paths.len()).map(id_at).collect();
    list.adding = ids.iter().copied().filter(|id| !list.members.contains(id)).collect();
    list.state = LabelState::Rebalancing;
    write_list(&mut disks, Some(list.clone())).await?;
    let new: Vec<usize> = (0..paths.len()).filter(|position| !disks.contains_key(position)).collect();
    for position in new {
        let dir = DataDir::open_or_format(paths[position].clone(), Some(list.sibling(ids[position]))).await?;
        disks.insert(position, DrainedDisk::new(dir, &list, options, catalog).await?);
    }
    copy_logs(&mut disks, &moves).await?;
    list.members.append(&mut list.adding);
    write_list(&mut disks, Some(list.clone())).await?;

    for (position, disk) in &mut disks {
        let kept = disk.snapshot.logs.values().filter(|record| disk_of(LogId(record.id)) == Some(*position));
        let kept = kept.cloned().collect();
        disk.write_checkpoint(kept).await?;
    }
    remove_unrecorded_dirs(&disks, &disk_of).await?;
    let list = Label { generation: list.generation + 1, members: ids, state: LabelState::Ready, ..list };
    for (position, disk) in disks.range_mut(..paths.len()) {
        disk.dir.set_resharding(1).await?;
        if *position > 0 {
            disk.dir.set_label(Some(list.sibling(disk.id))).await?;
        }
    }
    write_list(&mut disks, (paths.len() > 1).then_some(list)).await?;
    Ok(RebalanceReport { logs: moves.len(), bytes: moves.iter().map(|log| log.bytes).sum() })
}

/// Locks the formatted directories other than the first, and returns them with their positions. Fails unless they
/// include every member of `list`.
async fn lock_others(
    list: &Label,
    paths: &[PathBuf],
    removed: &[PathBuf],
) -> Result<Vec<(usize, DataDir)>, StorageError> {
    let all = [paths, removed].concat();
    inspection::check_distinct(&all)?;
    let (mut found, mut dirs) = (BTreeSet::from([list.disk]), Vec::new());
    for (position, path) in all.iter().enumerate().skip(1) {
        let format = read_format(path).await?;
        let label = format.as_ref().and_then(|format| format.label.as_ref());
        let is_member = label.is_some_and(|label| list.members.contains(&label.disk));
        if position >= paths.len() && !is_member {
            continue;
        }
        let Some(format) = format else {
            inspection::check_empty(path)?;
            continue;
        };
        let id = inspection::check_same_node(path, list, format)?.disk;
        if !(is_member || list.adding.contains(&id)) || !found.insert(id) {
            let reason =
                "it is a duplicate, or is not one of the node's current disks; a new disk must be empty";
            return Err(StorageError::foreign_dir(path, reason));
        }
        dirs.push((position, DataDir::open(path).await?));
    }
    if let Some(missing) = list.members.iter().position(|id| !found.contains(id)) {
        let reason = format!(
            "disk {missing} of its node (counting from 0) is missing; mount it, and list it in log.dirs or with --remove"
        );
        return Err(StorageError::foreign_dir(&paths[0], reason));
    }
    Ok(dirs)
}

impl DrainedDisk {
    async fn new(
        dir: DataDir,
        list: &Label,
        options: &StoreOptions,
        catalog: &Catalog,
    ) -> Result<Self, StorageError> {
        let id = dir.label().unwrap_or(list).disk;
        let presence = if list.members.contains(&id) { options.presence } else { ShardPresence::MayBeNew };
        let options = first_shard(options, dir.path(), presence);
        reshard(&dir, &options, catalog, 1, |_| 0).await?;
        absorb_files(&options, catalog).await?;
        let snapshot = drain_shard(options.clone(), catalog).await?;
        Ok(Self { id, dir, options, snapshot })
    }

    /// Durably replaces the logs of the shard. Its commit log has no entries for any of them.
    async fn write_checkpoint(&mut self, records: Vec<LogRecord>) -> Result<(), StorageError> {
        assert!(records.iter().all(LogRecord::is_in_segments), "a drained log must not need its commit log");
        let reset = |record: LogRecord| (record.id, LogRecord { lsn_sequence: 0, lsn_entry: 0, ..record });
        let records: BTreeMap<u64, LogRecord> = records.into_iter().map(reset).collect();
        rewrite(&self.options, 0, &mut self.snapshot, &records, records.keys().copied().collect()).await
    }
}

async fn write_list(disks: &mut DrainedDisks, list: Option<Label>) -> Result<(), StorageError> {
    let Some(first) = disks.get_mut(&0) else { unreachable!("the first disk is always locked") };
    first.dir.set_label(list).await
}

/// Durably removes the directories of live logs from the disks that do not have their records. They are partial
/// copies, or originals that have moved.
async fn remove_unrecorded_dirs(
    disks: &DrainedDisks,
    disk_of: impl Fn(LogId) -> Option<usize>,
) -> Result<(), StorageError> {
    for disk in disks.values() {
        let topics = disk.options.topics_dir();
        for entry in fs::read_dir(&topics).map_err(StorageError::io("read directory", &topics))? {
            let log = entry.name.to_str().and_then(parse_log_id).filter(|log| disk_of(*log).is_some());
            let Some(log) = log.filter(|log| !disk.snapshot.logs.contains_key(&log.0)) else { continue };
            let dir = topics.join(&entry.name);
            if !disks.values().any(|other| other.snapshot.logs.contains_key(&log.0)) {
                return Err(StorageError::corrupt(dir, "it has segments that no checkpoint knows"));
            }
            remove_dir(&dir).await?;
        }
        fs::sync_dir(&topics).await.map_err(StorageError::io("sync", &topics))?;
    }
    Ok(())
}

async fn plan(
    disks: &DrainedDisks,
    disk_of: impl Fn(LogId) -> Option<usize>,
) -> Result<Vec<Move>, StorageError> {
    let mut moves = BTreeMap::new();
    for disk in disks.values() {
        for record in disk.snapshot.logs.values() {
            let lacks_log = |target: &usize| {
                disks.get(target).is_none_or(|disk| !disk.snapshot.logs.contains_key(&record.id))
            };
            let Some(target) = disk_of(LogId(record.id)).filter(lacks_log) else { continue };
            let dir = log_dir(&disk.options, LogId(record.id), &record.name);
            let (mut source, mut bytes) = (None, 0);
            if fs::exists(&dir).await.map_err(StorageError::io("check for", &dir))? {
                let files = fs::read_dir(&dir).map_err(StorageError::io("read directory", &dir))?;
                (source, bytes) =
                    (Some(dir), files.iter().map(|file| file.len.next_multiple_of(BLOCK)).sum());
            }
            moves.insert(record.id, Move { record: record.clone(), source, bytes, target });
        }
    }
    Ok(moves.into_values().collect())
}

/// Fails if a disk cannot take its new logs while it still has its old ones.
fn check_space(paths: &[PathBuf], moves: &[Move], options: &StoreOptions) -> Result<(), StorageError> {
    for (position, path) in paths.iter().enumerate() {
        let needed: u64 = moves.iter().filter(|log| log.target == position).map(|log| log.bytes).sum();
        let free =
            path.join("topics").ancestors().chain([Path::new(".")]).find_map(|dir| fs::free_space(dir).ok());
        let available = free.unwrap_or(0).saturating_sub(options.free_bytes_min);
        if needed > available {
            let reason = format!(
                "it would receive {needed} bytes, but has only {available} above free.bytes.min; free \
                 some space, or grow to a multiple of the number of disks, which needs none on the old ones"
            );
            return Err(StorageError::foreign_dir(path, reason));
        }
    }
    Ok(())
}

/// Durably adds the files and then the records of the logs to their new disks.
async fn copy_logs(disks: &mut DrainedDisks, moves: &[Move]) -> Result<(), StorageError> {
    let copy = async |log: &Move| {
        let (Some(source), options) = (&log.source, &disks[&log.target].options) else { return Ok(()) };
        copy_dir(source, &log_dir(options, LogId(log.record.id), &log.record.name), options.direct).await?;
        tracing::info!(partition = %log.record.name, bytes = log.bytes, to = %options.data_dir.display(), "copied partition");
        Ok::<(), StorageError>(())
    };
    stream::iter(moves).map(copy).buffer_unordered(REBALANCE_CONCURRENCY).try_collect::<()>().await?;
    for (position, disk) in disks {
        let topics = disk.options.topics_dir();
        fs::sync_dir(&topics).await.map_err(StorageError::io("sync", &topics))?;
        let gained = moves.iter().filter(|log| log.target == *position).map(|log| &log.record);
        let records = disk.snapshot.logs.values().chain(gained).cloned().collect();
        disk.write_checkpoint(records).await?;
    }
    Ok(())
}
