//! Moves logs between shards when the shard count changes.
//!
//! A log moves to another shard's commit log and checkpoint, while its segment files stay where they are.
//! Before anything is served, every shard is recovered and *drained*: all data in its commit log is written
//! to segments. Each log then consists only of its segment files and its checkpoint record, which holds the
//! rest of its state. Only those checkpoint records are moved.
//!
//! For crash safety, resharding proceeds in this order:
//!
//! 1. Drain every shard.
//! 2. Write 0 and the old count to the `shards` file to mark resharding as in progress.
//! 3. The caller makes the new assignment durable. This follows step 2 because after a crash the shard count
//!    may be the old one again while the assignment is not.
//! 4. Write checkpoints for the shards that gain logs, with both their old and their new logs.
//! 5. Write checkpoints for the shards that lose logs.
//! 6. Write the new count to the `shards` file.
//! 7. Remove the directories of shards that no longer exist.
//!
//! A crash can leave a record in two shards, but the copies are equal because nothing has been appended. The
//! next start sees that resharding is unfinished and repeats it, whatever its shard count. Shard directories
//! at or above the count in `shards` are leftovers: a start never reads them, and removes them first.
//!
//! [Handover files](crate::handover) do not depend on the layout. They stay, and a log that only such a file has
//! is claimed when the stores open.
//!
//! Every step that can run out of disk space comes before step 2, so that on failure the directory can still
//! be used with its current shard count. The checkpoint files are therefore preallocated up front.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::checkpoint::log_record::LogRecord;
use crate::checkpoint::{CheckpointSlots, Snapshot, load, write_full};
use crate::data_dir::shard_removal::shard_number;
use crate::data_dir::slot_files::slot_path;
use crate::data_dir::{DataDir, Layout};
use crate::error::StorageError;
use crate::handover_file;
use crate::limits::{CHECKPOINT_FRAME_BYTES, CHECKPOINT_HEADROOM_DIVISOR, CHECKPOINT_RESERVE_BYTES};
use crate::options::{Catalog, ShardPresence, StoreOptions};
use crate::recovery;
use crate::shard_state::space::{self, Reserve, with_reserves};
use crate::store::Store;
use crate::types::LogId;
use crate::writeback::salvage;

/// Prepares a data directory for `shards` shards: drains the existing shards, creates the new ones, and marks
/// resharding as in progress.
///
/// On error, the layout is unchanged, and an interrupted resharding can still be completed with its original
/// or its target shard count. Call this before making the new assignment durable, then call [`reshard`] with
/// the same `shard_of`.
///
/// # Errors
/// [`StorageError::Offline`] if a log has records that cannot be written to its segments, and any error of
/// recovery.
pub async fn begin_reshard(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    shard_of: impl Fn(LogId) -> u32,
) -> Result<(), StorageError> {
    handover_file::make_durable(dir.path()).await?;
    let layout = dir.layout().await?;
    let old_count = match layout {
        Layout::New => return Ok(()),
        Layout::Stable(count) => {
            // Remove leftovers first, because all shard directories are read from here on.
            dir.remove_shards_from(count).await?;
            count
        }
        // An earlier resharding was interrupted. Having had space for its shard count does not imply space
        // for this one.
        Layout::Resharding { before } => before,
    };
    let all = involved_shards(options, old_count, shards).await?;
    let snapshots = drain_all(dir, options, catalog, all, old_count).await?;
    preallocate_slots(options, &snapshots, shard_of).await?;
    if matches!(layout, Layout::Stable(_)) { dir.set_resharding(old_count).await } else { Ok(()) }
}

/// Returns the shards that may have logs or will get some.
///
/// Empty shards left by a start that ran out of space are excluded, because opening them takes space too.
/// They are removed when resharding completes.
async fn involved_shards(
    options: &StoreOptions,
    old_count: u32,
    shards: u32,
) -> Result<BTreeSet<u32>, StorageError> {
    let mut all: BTreeSet<u32> = (0..shards.max(old_count)).collect();
    for shard in existing_shards(options)?.range(shards.max(old_count)..) {
        let leftover = StoreOptions { shard: *shard, ..options.clone() };
        if !is_empty_shard(&leftover).await? {
            all.insert(*shard);
        }
    }
    Ok(all)
}

/// Returns whether a shard created during resharding has not gained any logs. A shard that has commits but
/// lost its checkpoints does not count as empty.
async fn is_empty_shard(options: &StoreOptions) -> Result<bool, StorageError> {
    match load(&options.shard_dir()).await? {
        Some(snapshot) => Ok(snapshot.logs.is_empty()),
        None => Ok(!recovery::has_commits(options).await?),
    }
}

/// Preallocates each shard's checkpoint slots for its current logs plus those it will gain.
async fn preallocate_slots(
    options: &StoreOptions,
    snapshots: &BTreeMap<u32, Snapshot>,
    shard_of: impl Fn(LogId) -> u32,
) -> Result<(), StorageError> {
    let mut bytes: BTreeMap<u32, u64> = snapshots.keys().map(|shard| (*shard, 0)).collect();
    for (shard, snapshot) in snapshots {
        for record in snapshot.logs.values() {
            for holder in BTreeSet::from([*shard, shard_of(LogId(record.id))]) {
                *bytes.entry(holder).or_default() += record.size_hint() as u64;
            }
            reactor::yield_if_needed().await;
        }
    }
    let slots: Vec<_> = bytes
        .into_iter()
        .flat_map(|(shard, bytes)| {
            let dir = StoreOptions { shard, ..options.clone() }.shard_dir();
            let wanted = CHECKPOINT_RESERVE_BYTES.max(bytes + bytes / CHECKPOINT_HEADROOM_DIVISOR);
            [0, 1].map(|slot| (slot_path(&dir, slot), wanted))
        })
        .collect();
    // Check first: a file system may allocate all remaining space to a file before it reports that this was
    // not enough.
    if !space::can_preallocate(options, &slots).await? {
        return Err(StorageError::NoSpace);
    }
    for (path, wanted) in slots {
        match space::preallocate(&path, wanted).await.map_err(StorageError::io("reserve space for", &path)) {
            Err(error) if error.is_no_space() => return Err(error),
            // If the disk is failing, writing the checkpoint reports that.
            _ => {}
        }
    }
    Ok(())
}

/// Lays out the data directory for `shards` shards if necessary, with each log on the shard given by
/// `shard_of`. Returns the number of logs moved.
///
/// Must run before any store of the directory is opened, and can run on any reactor. It takes about as long
/// as recovery. `options` may be those of any shard.
pub async fn reshard(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    shard_of: impl Fn(LogId) -> u32,
) -> Result<usize, StorageError> {
    handover_file::make_durable(dir.path()).await?;
    let Some(old_count) = prepare_reshard(dir, options, catalog, shards, &shard_of).await? else {
        return Ok(0);
    };
    let all = involved_shards(options, old_count, shards).await?;
    let mut snapshots = drain_all(dir, options, catalog, all.clone(), old_count).await?;
    let mut records: BTreeMap<u64, LogRecord> = BTreeMap::new();
    for record in snapshots.values().flat_map(|snapshot| snapshot.logs.values()) {
        let is_drained = record.is_in_segments() || is_injected(InjectedBug::IncompleteDrain);
        assert!(is_drained, "{} still has records that exist only in the commit log", record.name);
        // The target commit log has no entries for this log yet, so reset its LSN.
        let record = LogRecord { lsn_sequence: 0, lsn_entry: 0, ..record.clone() };
        records.insert(record.id, record);
    }
    let mut assignment: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for id in records.keys() {
        let shard = shard_of(LogId(*id));
        assert!(shard < shards, "a log was assigned to a shard that does not exist");
        assignment.entry(shard).or_default().push(*id);
    }
    let mut moved = 0;
    for (shard, snapshot) in &mut snapshots {
        let gained: Vec<u64> = assignment
            .get(shard)
            .into_iter()
            .flatten()
            .copied()
            .filter(|id| !snapshot.logs.contains_key(id))
            .collect();
        if !gained.is_empty() {
            moved += gained.len();
            let kept: Vec<u64> = snapshot.logs.keys().copied().collect();
            rewrite(options, *shard, snapshot, &records, [kept, gained].concat()).await?;
        }
    }
    for (shard, snapshot) in &mut snapshots {
        let kept = assignment.remove(shard).unwrap_or_default();
        if kept.len() != snapshot.logs.len() {
            rewrite(options, *shard, snapshot, &records, kept).await?;
        }
    }
    if is_injected(InjectedBug::RemovedInPlace) {
        remove_in_place(options, all.range(shards..)).await?;
    }
    dir.set_shards(shards).await?;
    remove_shards(dir, shards).await;
    Ok(moved)
}

/// Drains the given shards and returns their checkpoints. Shards below `old_count` must already exist.
async fn drain_all(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: BTreeSet<u32>,
    old_count: u32,
) -> Result<BTreeMap<u32, Snapshot>, StorageError> {
    let existing = existing_shards(options)?;
    let mut snapshots = BTreeMap::new();
    for shard in shards {
        let presence = if shard < old_count { options.presence } else { ShardPresence::MayBeNew };
        let options = StoreOptions { shard, presence, ..options.clone() };
        let snapshot = match drain_shard(options, catalog).await {
            Err(StorageError::Corrupt { .. }) if shard < old_count && !existing.contains(&shard) => {
                return Err(shard_count_mismatch(dir, old_count, shard));
            }
            drained => drained?,
        };
        snapshots.insert(shard, snapshot);
    }
    Ok(snapshots)
}

/// Returns the error for a `shards` file that does not match the shard directories.
fn shard_count_mismatch(dir: &DataDir, old_count: u32, missing: u32) -> StorageError {
    let reason = format!(
        "it records {old_count} shards, but directory shard-{missing} does not exist; if it never \
         did, write the actual number of shard directories to the file"
    );
    StorageError::corrupt(dir.path().join("shards"), reason)
}

/// Prepares for resharding and returns the old shard count, or `None` if no logs need to move.
async fn prepare_reshard(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    shard_of: impl Fn(LogId) -> u32,
) -> Result<Option<u32>, StorageError> {
    match dir.layout().await? {
        Layout::Stable(count) if count == shards => {
            remove_shards(dir, shards).await;
            Ok(None)
        }
        Layout::New => {
            check_no_shards(options)?;
            dir.set_shards(shards).await?;
            Ok(None)
        }
        Layout::Stable(count) => {
            begin_reshard(dir, options, catalog, shards, shard_of).await?;
            Ok(Some(count))
        }
        Layout::Resharding { before } => Ok(Some(before)),
    }
}

/// Checks that a data directory without a `shards` file has no shards.
pub(crate) fn check_no_shards(options: &StoreOptions) -> Result<(), StorageError> {
    let stray = existing_shards(options)?;
    if let Some(shard) = stray.first() {
        let reason = format!("the file is missing, but directory shard-{shard} exists");
        return Err(StorageError::corrupt(options.data_dir.join("shards"), reason));
    }
    Ok(())
}

/// Injected bug: removes shard directories without renaming them first.
async fn remove_in_place(
    options: &StoreOptions,
    shards: impl Iterator<Item = &u32>,
) -> Result<(), StorageError> {
    for shard in shards {
        let shard_options = StoreOptions { shard: *shard, ..options.clone() };
        for dir in BTreeSet::from([shard_options.ring_dir(), shard_options.shard_dir()]) {
            reactor::fs::remove_dir_all(&dir).await.map_err(StorageError::io("remove", &dir))?;
        }
    }
    Ok(())
}

/// Removes the directories of shards that no longer exist. Failure is harmless and is only logged.
async fn remove_shards(dir: &DataDir, count: u32) {
    if let Err(error) = dir.remove_shards_from(count).await {
        tracing::warn!(%error, "failed to remove the directory of an obsolete shard");
    }
}

/// Returns the shards that have a directory.
fn existing_shards(options: &StoreOptions) -> Result<BTreeSet<u32>, StorageError> {
    let dir = &options.data_dir;
    let entries = reactor::fs::read_dir(dir).map_err(StorageError::io("read directory", dir))?;
    Ok(entries.iter().filter_map(|entry| shard_number(entry.name.to_str()?)).collect())
}

/// Recovers and drains one shard, and returns its checkpoint.
pub(crate) async fn drain_shard(options: StoreOptions, catalog: &Catalog) -> Result<Snapshot, StorageError> {
    let (shard, dir) = (options.shard, options.shard_dir());
    let options = StoreOptions { keep_slot_space: true, ..options };
    let (store, report) = Store::open(options.clone(), catalog).await?;
    tracing::debug!(shard, commits = report.commits, logs = report.logs, "draining shard for resharding");
    store.drain().await?;
    let snapshot = load(&dir).await?;
    let snapshot = snapshot
        .ok_or_else(|| StorageError::corrupt(dir, "the checkpoint is missing right after it was written"))?;
    // Salvage files are stored next to the old commit log, so their data must be in segments before the log
    // can move.
    let is_stuck = |record: &&LogRecord| {
        !record.is_in_segments() && store.log(LogId(record.id)).is_some_and(|log| log.is_offline())
    };
    if let Some(failed) = snapshot.logs.values().find(is_stuck) {
        return Err(StorageError::Offline(LogId(failed.id)));
    }
    salvage::remove_all(&options).await?;
    Ok(snapshot)
}

/// Writes a full checkpoint for `shard` that contains exactly the logs in `ids`.
pub(crate) async fn rewrite(
    options: &StoreOptions,
    shard: u32,
    snapshot: &mut Snapshot,
    records: &BTreeMap<u64, LogRecord>,
    ids: Vec<u64>,
) -> Result<(), StorageError> {
    let dir = StoreOptions { shard, ..options.clone() }.shard_dir();
    let mut slots = CheckpointSlots::new(&dir, Some(snapshot));
    let chosen = || {
        let chosen = ids.iter().filter_map(|id| records.get(id).cloned());
        chosen.flat_map(|record| record.split(CHECKPOINT_FRAME_BYTES.count()))
    };
    let write = async |reserve: Option<&Path>| {
        write_full(&mut slots, reserve, chosen(), snapshot.summary, &snapshot.released).await
    };
    with_reserves(&dir, &Reserve::ALL, write).await?;
    let read = load(&dir).await?;
    *snapshot = read
        .ok_or_else(|| StorageError::corrupt(dir, "the checkpoint is missing right after it was written"))?;
    Ok(())
}
