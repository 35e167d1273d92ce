//! Another number of shards: logs change the ring and the checkpoint they belong to, their segments stay where they are.
//!
//! Before anything is served, every ring found is recovered and drained, so that a log is its checkpoint record and its
//! segment files and nothing else. Then records move.
//!
//! Crash order: every shard drained → `shards` says 0 (moving) → the new places are durable, by whoever decides on them: after a
//! crash the numbers of shards may be equal again, and the places not → checkpoints of shards that gain logs, with what they had and what they gain → checkpoints of those that lose → `shards` says the new number → folders of
//! shards that are no more are removed. A crash in between leaves records twice but equal, because nothing was appended, and
//! the next start, whatever its number of shards, sees that the move has not ended and does it again. Folders from the number
//! in `shards` on are leftovers, whole or not: no start reads them, each removes them first.
//!
//! What a disk may refuse comes before `shards` says anything: then the folder serves with the number of shards that it has. So
//! the files that checkpoints are written into get the space that they need then, and keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use reactor::planted::{Planted, planted};

use crate::checkpoint::log_record::LogRecord;
use crate::checkpoint::{Slots, Snapshot, load, write_full};
use crate::commit_log::ring;
use crate::data_dir::gone::{remove, shard_number};
use crate::data_dir::slot_files::slot_path;
use crate::data_dir::{DataDir, Layout};
use crate::error::StorageError;
use crate::limits::{CHECKPOINT_FRAME_BYTES, CHECKPOINT_GROWS_ONE_IN, CHECKPOINT_RESERVE_BYTES};
use crate::options::{Catalog, Known, StoreOptions};
use crate::recovery;
use crate::shard_state::space::{self, Reserve, with_reserves};
use crate::store::Store;
use crate::types::LogId;
use crate::writeback::salvage;

/// Gets a data folder ready to be laid out for `shards` shards: those that it has bring everything into segments, those that are
/// new are made, and then it says that logs move. On an error it is laid out as before; a move that was cut short can still end at
/// the number of shards that it began with or went to. To be called before the new places are durable; [`place_anew`] does the
/// rest, with the same `place`.
///
/// # Errors
/// [`StorageError::Offline`] when a log has records that its files do not take, and whatever a start can fail with.
pub async fn begin_move(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    place: impl Fn(LogId) -> u32,
) -> Result<(), StorageError> {
    let layout = dir.layout().await?;
    let before = match layout {
        Layout::New => return Ok(()),
        Layout::For(count) => {
            // From now on all folders of shards are read.
            dir.remove_shards_from(count).await?;
            count
        }
        // It was cut short. That there was room for its number of shards says nothing of this one.
        Layout::Moving { before } => {
            if before == 0 {
                finish_removals(options).await?;
            }
            before
        }
    };
    let all = with_logs(options, before, shards).await?;
    let snapshots = drain_all(dir, options, catalog, all, before).await?;
    keep_space(options, &snapshots, place).await?;
    if matches!(layout, Layout::For(_)) { dir.set_moving(before).await } else { Ok(()) }
}

/// Shards that may have logs, or are to have them. What a start has left of others that it found no room for is not opened, for
/// that takes room too; it goes when the move has ended.
async fn with_logs(options: &StoreOptions, before: u32, shards: u32) -> Result<BTreeSet<u32>, StorageError> {
    let mut all: BTreeSet<u32> = (0..shards.max(before)).collect();
    for shard in found(options)?.range(shards.max(before)..) {
        let left = StoreOptions { shard: *shard, ..options.clone() };
        // Where it is not known how many shards there were, the commit log of any may have records.
        if before == 0 || !is_without_logs(&left).await? {
            all.insert(*shard);
        }
    }
    Ok(all)
}

/// Whether a shard that came with a move has gained nothing. One that has lost its checkpoints is not called so.
async fn is_without_logs(options: &StoreOptions) -> Result<bool, StorageError> {
    match load(&options.shard_dir()).await? {
        Some(snapshot) => Ok(snapshot.logs.is_empty()),
        None => Ok(!recovery::has_commits(options).await?),
    }
}

/// Gives each shard's checkpoints the space for what it has and what it gains.
async fn keep_space(
    options: &StoreOptions,
    snapshots: &BTreeMap<u32, Snapshot>,
    place: impl Fn(LogId) -> u32,
) -> Result<(), StorageError> {
    let mut bytes: BTreeMap<u32, u64> = snapshots.keys().map(|shard| (*shard, 0)).collect();
    for (shard, snapshot) in snapshots {
        for record in snapshot.logs.values() {
            for holder in BTreeSet::from([*shard, place(LogId(record.id))]) {
                *bytes.entry(holder).or_default() += record.size_hint() as u64;
            }
            reactor::give_way().await;
        }
    }
    let slots: Vec<_> = bytes
        .into_iter()
        .flat_map(|(shard, bytes)| {
            let dir = StoreOptions { shard, ..options.clone() }.shard_dir();
            let wanted = CHECKPOINT_RESERVE_BYTES.max(bytes + bytes / CHECKPOINT_GROWS_ONE_IN);
            [0, 1].map(|slot| (slot_path(&dir, slot), wanted))
        })
        .collect();
    // A file system that lacks space for one may give it what there is, and say only then that it was too little.
    if !space::has_space_to_keep(options, &slots).await? {
        return Err(StorageError::NoSpace);
    }
    for (path, wanted) in slots {
        match space::keep(&path, wanted).await.map_err(StorageError::io("keep space for", &path)) {
            Err(error) if error.is_no_space() => return Err(error),
            // Others say only that this file system cannot promise it.
            _ => {}
        }
    }
    Ok(())
}

/// Lays the data folder out for `shards` shards if it is not, with each log on the shard that `place` says; answers how
/// many logs moved. Runs on any reactor, before any store of the folder is open; the time is that of recovery.
///
/// `options` are those of any shard; its number does not matter.
pub async fn place_anew(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    place: impl Fn(LogId) -> u32,
) -> Result<usize, StorageError> {
    let Some(before) = move_from(dir, options, catalog, shards, &place).await? else { return Ok(0) };
    let all = with_logs(options, before, shards).await?;
    let mut snapshots = drain_all(dir, options, catalog, all.clone(), before).await?;
    let mut records: BTreeMap<u64, LogRecord> = BTreeMap::new();
    for record in snapshots.values().flat_map(|snapshot| snapshot.logs.values()) {
        let whole = record.is_in_segments() || planted(Planted::DrainedLikeAStop);
        assert!(whole, "{} would leave records behind in the commit log", record.name);
        // In whatever ring it goes on, there are no entries of it yet.
        let record = LogRecord { lsn_sequence: 0, lsn_entry: 0, ..record.clone() };
        records.insert(record.id, record);
    }
    let mut wanted: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for id in records.keys() {
        let shard = place(LogId(*id));
        assert!(shard < shards, "a log is placed on a shard that is");
        wanted.entry(shard).or_default().push(*id);
    }
    let mut moved = 0;
    for (shard, snapshot) in &mut snapshots {
        let gained: Vec<u64> = wanted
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
        let kept = wanted.remove(shard).unwrap_or_default();
        if kept.len() != snapshot.logs.len() {
            rewrite(options, *shard, snapshot, &records, kept).await?;
        }
    }
    if planted(Planted::RemovedInPlace) {
        remove_in_place(options, all.range(shards..)).await?;
    }
    dir.set_shards(shards).await?;
    remove_shards(dir, shards).await;
    Ok(moved)
}

/// What these shards have when nothing of it is only in their rings. The first `before` of them were here.
async fn drain_all(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: BTreeSet<u32>,
    before: u32,
) -> Result<BTreeMap<u32, Snapshot>, StorageError> {
    let there = found(options)?;
    let mut snapshots = BTreeMap::new();
    for shard in shards {
        let known = if shard < before { options.known } else { Known::Perhaps };
        let options = StoreOptions { shard, known, ..options.clone() };
        let snapshot = match drained(options, catalog).await {
            Err(StorageError::Corrupt { .. }) if shard < before && !there.contains(&shard) => {
                return Err(miscounted(dir, before, shard));
            }
            drained => drained?,
        };
        snapshots.insert(shard, snapshot);
    }
    Ok(snapshots)
}

/// The number of shards that the folder was laid out for is not that of their folders.
fn miscounted(dir: &DataDir, before: u32, missing: u32) -> StorageError {
    let what = format!(
        "it says that there were {before} shards, but there is no folder shard-{missing}; if there never was one, write the \
         number of these folders into the file"
    );
    StorageError::corrupt(dir.path().join("shards"), what)
}

/// Gets ready to move logs; answers from how many shards, as far as is known (0). `None`: everything is in its place.
async fn move_from(
    dir: &DataDir,
    options: &StoreOptions,
    catalog: &Catalog,
    shards: u32,
    place: impl Fn(LogId) -> u32,
) -> Result<Option<u32>, StorageError> {
    match dir.layout().await? {
        Layout::For(count) if count == shards => {
            remove_shards(dir, shards).await;
            Ok(None)
        }
        Layout::New => {
            let stray = found(options)?;
            if let Some(shard) = stray.first() {
                let what = format!("the file is missing, but there is a folder shard-{shard}");
                return Err(StorageError::corrupt(options.data_dir.join("shards"), what));
            }
            dir.set_shards(shards).await?;
            Ok(None)
        }
        Layout::For(count) => {
            begin_move(dir, options, catalog, shards, place).await?;
            Ok(Some(count))
        }
        Layout::Moving { before } => {
            if before == 0 {
                finish_removals(options).await?;
            }
            Ok(Some(before))
        }
    }
}

/// A planted bug.
async fn remove_in_place(
    options: &StoreOptions,
    shards: impl Iterator<Item = &u32>,
) -> Result<(), StorageError> {
    for shard in shards {
        let gone = StoreOptions { shard: *shard, ..options.clone() };
        for folder in BTreeSet::from([gone.ring_dir(), gone.shard_dir()]) {
            reactor::fs::remove_dir_all(&folder).await.map_err(StorageError::io("remove", &folder))?;
        }
    }
    Ok(())
}

/// Removes the folders of shards that are no more. They harm nobody if they stay.
async fn remove_shards(dir: &DataDir, count: u32) {
    if let Err(error) = dir.remove_shards_from(count).await {
        tracing::warn!(%error, "the folder of a shard that is no more stays");
    }
}

/// Finishes what a version before left when it was cut short: it removed the folders of shards that were no more in place, after all
/// their logs had moved and before `shards` said so.
async fn finish_removals(options: &StoreOptions) -> Result<(), StorageError> {
    // The first shard is never removed: without its commit log this is another `commit.log.dir`, and nobody's is missing.
    let first = ring::file_path(&StoreOptions { shard: 0, ..options.clone() }.ring_dir(), 0);
    if !reactor::fs::exists(&first).await.map_err(StorageError::io("look for", &first))? {
        return Ok(());
    }
    for shard in found(options)? {
        let gone = StoreOptions { shard, ..options.clone() };
        if shard == 0 || !is_half_removed(&gone).await? {
            continue;
        }
        tracing::info!(shard, "the removal of a shard's folder is finished");
        for folder in BTreeSet::from([gone.ring_dir(), gone.shard_dir()]) {
            let above = folder.parent().unwrap_or(&options.data_dir);
            if reactor::fs::exists(&folder).await.map_err(StorageError::io("look for", &folder))? {
                remove(above, &format!("shard-{shard}")).await?;
            }
        }
    }
    Ok(())
}

/// Whether a shard has lost its checkpoints, which went first, or its commit log, which went first if it was elsewhere: then the
/// checkpoint is that of a shard without logs.
async fn is_half_removed(options: &StoreOptions) -> Result<bool, StorageError> {
    let names = |dir: &Path| match reactor::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.map_err(StorageError::io("read folder", dir)),
    };
    let has = |entries: &[reactor::fs::DirEntry], start: &str| {
        entries.iter().any(|entry| entry.name.to_str().is_some_and(|name| name.starts_with(start)))
    };
    let (shard, ring) = (names(&options.shard_dir())?, names(&options.ring_dir())?);
    if !has(&shard, "checkpoint-") {
        return Ok(true);
    }
    // Files of a ring go in the order of their names.
    Ok(!has(&ring, "ring-0.log")
        && load(&options.shard_dir()).await?.is_some_and(|left| left.logs.is_empty()))
}

/// Shards that have a folder.
fn found(options: &StoreOptions) -> Result<BTreeSet<u32>, StorageError> {
    let dir = &options.data_dir;
    let entries = reactor::fs::read_dir(dir).map_err(StorageError::io("read folder", dir))?;
    Ok(entries.iter().filter_map(|entry| shard_number(entry.name.to_str()?)).collect())
}

/// A shard's state when nothing of it is only in the ring.
async fn drained(options: StoreOptions, catalog: &Catalog) -> Result<Snapshot, StorageError> {
    let (shard, dir) = (options.shard, options.shard_dir());
    let options = StoreOptions { keeps_slots: true, ..options };
    let (store, report) = Store::open(options.clone(), catalog).await?;
    tracing::info!(shard, commits = report.commits, logs = report.logs, "drained to place its logs anew");
    store.drain().await?;
    let snapshot = load(&dir).await?;
    let snapshot =
        snapshot.ok_or_else(|| StorageError::corrupt(dir, "the checkpoint just written is not there"))?;
    // What was salvaged of a log lies beside the ring that it had: it must be in segments before the log may move.
    let is_stuck = |record: &&LogRecord| {
        !record.is_in_segments() && store.log(LogId(record.id)).is_some_and(|log| log.is_offline())
    };
    if let Some(failed) = snapshot.logs.values().find(is_stuck) {
        return Err(StorageError::Offline(LogId(failed.id)));
    }
    salvage::remove_all(&options).await?;
    Ok(snapshot)
}

/// A full checkpoint of exactly the logs `ids`.
async fn rewrite(
    options: &StoreOptions,
    shard: u32,
    snapshot: &mut Snapshot,
    records: &BTreeMap<u64, LogRecord>,
    ids: Vec<u64>,
) -> Result<(), StorageError> {
    let dir = StoreOptions { shard, ..options.clone() }.shard_dir();
    let mut slots = Slots::new(&dir, Some(snapshot));
    let chosen = || {
        let chosen = ids.iter().filter_map(|id| records.get(id).cloned());
        chosen.flat_map(|record| record.split(CHECKPOINT_FRAME_BYTES.count()))
    };
    let write =
        async |reserve: Option<&Path>| write_full(&mut slots, reserve, chosen(), snapshot.summary).await;
    with_reserves(&dir, &Reserve::ALL, write).await?;
    let read = load(&dir).await?;
    *snapshot = read.ok_or_else(|| StorageError::corrupt(dir, "the checkpoint just written is not there"))?;
    Ok(())
}
