//! Recovers a shard's state from its checkpoint, its commit log, the salvage files of failed logs, and the
//! [handover files](crate::handover) of recent moves.
//!
//! Nothing else is trusted. Whether the segment files match this state is checked afterwards (see
//! [`lost_segments`](crate::lost_segments)). The steps are:
//!
//! 1. Load the latest complete checkpoint, without the logs that the shard has released since.
//! 2. Scan every block of the commit log for commits (`scan`).
//! 3. Check that the checkpoint and the commit log belong together, then rewrite and sync the checkpoint. It
//!    may exist only in the page cache, and the following steps modify files that the previous checkpoint
//!    needs.
//! 4. Follow the chain of commits from the first one that the checkpoint needs.
//! 5. Replay their entries on top of the checkpoint's records (`replay`), spilling to segments if that takes
//!    too much memory (`spill`).
//! 6. Sync the ring files. After a kill, commits may be only in the drive's cache.
//! 7. Write the first commit of the new incarnation (`first_commit`).
//! 8. Write a full checkpoint with the new incarnation, so that stale commits after the end of the chain can
//!    never become valid.
//!
//! Appends are accepted only after that. Recovery time depends on the size of the commit log and the
//! checkpoint, not on the amount of data.
//!
//! Recovery fails, naming the affected path, if:
//!
//! * the checkpoint is missing, or is older than commit headers or compacted segments imply;
//! * the commit log belongs to another data directory, or is an older copy;
//! * commits are missing that a header, the checkpoint or the progress file (`progress_file`) records as
//!   durable;
//! * entries are inconsistent with the checkpoint's records;
//! * a log id was never issued by the metadata log.
//!
//! The [crate documentation](crate#terms) defines chain, incarnation, salvage file and the other terms.

mod first_commit;
pub(crate) mod offline;
mod probe;
pub(crate) mod progress_file;
pub(crate) mod replay;
mod scan;
mod spill;
mod stale_checkpoint;

pub(crate) use scan::missing_commit_log;

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reactor::SyncMethod;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;

use crate::checkpoint::log_record::{LogRecord, RecordScope};
use crate::checkpoint::{
    CheckpointSlots, RingSummary, Snapshot, load, load_with_bytes, rewrite_slot, write_full,
};
use crate::commit_log::format::EntryKind;
use crate::commit_log::ring::{self, Ring};
use crate::commit_log::{CommitLimits, CommitLog, InitialState, RetainedCommit};
use crate::commit_rate::CommitRate;
use crate::data_dir::age_clock::AgeClock;
use crate::data_dir::slot_files::slot_path;
use crate::data_dir::temp_files::remove_temp_files;
use crate::dir_listing::{DirListing, Orphans};
use crate::error::StorageError;
use crate::handover_file::FoundHandovers;
use crate::limits::{
    BLOCK, CHECKPOINT_FRAME_BYTES, CHECKPOINT_RESERVE_BYTES, COMMIT_BYTES_MAX, COMMITS_IN_FLIGHT_MAX,
    RING_FILE_BYTES_MIN, RING_FILES_MAX, RING_FILES_MIN,
};
use crate::log_state::LogCell;
use crate::log_state::index_budget::IndexBudget;
use crate::options::{Catalog, DirectIo, SegmentWrites, ShardPresence, StoreOptions};
use crate::producer_state::ProducerBudget;
use crate::shard_state::SyncProbe;
use crate::shard_state::handovers::Handovers;
use crate::shard_state::space::{Reserve, create_replacement_slot, with_reserves};
use crate::sweep;
use crate::types::{LogId, Lsn};
use crate::writeback::salvage;
use replay::{Replay, ReplayError};
use scan::{Chain, Scan};
use spill::Spill;

/// The state from which a store is assembled after recovery.
pub(crate) struct Recovered {
    pub(crate) options: StoreOptions,
    pub(crate) commit: CommitLog,
    pub(crate) pressure: Rc<Notify>,
    pub(crate) probe: SyncProbe,
    pub(crate) logs: BTreeMap<LogId, Rc<LogCell>>,
    /// The logs that have a directory, but appear in neither the checkpoint nor the commit log.
    pub(crate) orphans: Orphans,
    pub(crate) handovers: Handovers,
    /// The directories of deleted logs that remain to be removed.
    pub(crate) leftovers: Vec<String>,
    pub(crate) budget: Rc<ProducerBudget>,
    pub(crate) index_memory: Rc<IndexBudget>,
    pub(crate) slots: CheckpointSlots,
    pub(crate) summary: RingSummary,
    pub(crate) age_clock: AgeClock,
}

/// Statistics about a recovery, for the startup log message.
#[derive(Clone, Debug, Default)]
pub struct RecoveryReport {
    /// How long recovery took.
    pub duration: Duration,
    /// The number of commits replayed.
    pub commits: u64,
    /// The total size of those commits.
    pub bytes: u64,
    /// The number of replayed appends that had bypassed the commit log.
    pub references: u64,
    /// The peak memory held by replayed commits, in bytes.
    pub peak_memory_bytes: u64,
    /// How many times replayed data was spilled to segments to limit memory.
    pub spills: u64,
    /// The number of logs recovered.
    pub logs: usize,
    /// The number of deleted logs that still appeared in the checkpoint or the commit log.
    pub deleted: usize,
    /// The new incarnation of the commit log, starting at 1.
    pub incarnation: u64,
}

/// The result of replaying the chain of commits.
struct Replayed {
    logs: BTreeMap<LogId, Rc<LogCell>>,
    deleted: usize,
    chain: Chain,
    retained: Vec<RetainedCommit>,
}

/// Recovers a shard and starts its commit log. The module documentation lists the steps.
pub(crate) async fn recover(
    options: StoreOptions,
    catalog: &Catalog,
) -> Result<(Recovered, RecoveryReport), StorageError> {
    let options = with_usable_ring(options);
    let started = reactor::now();
    let mut report = RecoveryReport::default();
    // Without a clock file, the clock starts from checkpoint modification times, so load it before any shard
    // writes a checkpoint.
    let age_clock = AgeClock::load(&options.data_dir).await;
    prepare_dirs(&options).await?;
    let shard_dir = options.shard_dir();
    let (mut snapshot, checkpoint_bytes) = load_with_bytes(&shard_dir).await?.unzip();
    let handovers = FoundHandovers::load(&options.data_dir).await?;
    if let Some(snapshot) = &mut snapshot {
        handovers.apply_to(snapshot);
    }
    let released = snapshot.as_ref().map(|snapshot| snapshot.released.clone()).unwrap_or_default();
    let summary = snapshot.as_ref().map(|snapshot| snapshot.summary);
    let mut scan = scan_and_check(&options, catalog, snapshot.as_ref()).await?;
    let options = fit_existing_files(options, &scan.files);
    if let (Some(loaded), Some(bytes)) = (&snapshot, checkpoint_bytes) {
        make_checkpoint_durable(&options, loaded, &bytes).await?;
    }
    let (budget, index_memory) = budgets(&options);
    let mut replay = Replay::new(catalog, Rc::clone(&budget), Rc::clone(&index_memory), age_clock.reading());
    restore_logs(&options, &mut replay, snapshot.as_ref(), &handovers).await?;
    let mut replayed = replay_all(&options, replay, snapshot.as_ref(), &mut scan, &mut report).await?;
    scan.make_durable().await?;
    report.deleted = replayed.deleted;

    let scanned_incarnation = scan.incarnation;
    let mut ring = build_ring(&options, scan.files, &replayed.chain).await?;
    let old = summary.unwrap_or_else(|| RingSummary { ring_id: new_ring_id(), ..RingSummary::default() });
    let incarnation = old.incarnation.max(scanned_incarnation) + 1;
    let summary = RingSummary { incarnation, incarnation_start: replayed.chain.sequence + 1, ..old };
    let mut slots = CheckpointSlots::new(&shard_dir, snapshot.as_ref());
    let chain = &mut replayed.chain;
    let ring_started = first_commit::write(&options, &mut ring, chain, &summary, slots.sequence()).await?;
    slots.set_ring_started(ring_started);
    let next_lsn = Lsn { sequence: replayed.chain.sequence + 1, entry: 0 };
    recreate_next_slot(&options, &slots, snapshot.as_ref()).await?;
    write_checkpoint(&mut slots, &replayed.logs, next_lsn, summary, &released, &shard_dir).await?;
    let probe = probe::probe(&options, &ring).await?;
    let dirs = partition_dirs(&options, catalog)?;
    let leftovers = sweep::leftovers(&options, catalog, &dirs.not_live);
    let orphans = Orphans::new(dirs, replayed.logs.keys().copied());
    (report.incarnation, report.logs) = (summary.incarnation, replayed.logs.len());

    let pressure = Rc::new(Notify::new());
    let limits = limits_for_ring(&ring, &options, probe.method);
    let initial = InitialState {
        ring,
        ring_id: u128::from_le_bytes(summary.ring_id),
        incarnation: summary.incarnation,
        durable: replayed.chain.sequence,
        previous_crc: replayed.chain.crc,
        checkpoint: slots.sequence(),
        retained: replayed.retained,
        rate: CommitRate::new(Arc::clone(&options.commit_activity)),
    };
    let commit = CommitLog::start(initial, limits, Rc::clone(&pressure));
    commit.add_recovered_dirty(replayed.logs.values().map(|cell| cell.core.borrow().dirty_bytes).sum());
    report.duration = started.elapsed();
    let recovered = Recovered {
        options,
        commit,
        pressure,
        probe,
        logs: replayed.logs,
        orphans,
        handovers: Handovers::new(released, handovers.latest.into_keys().collect()),
        leftovers,
        budget,
        index_memory,
        slots,
        summary,
        age_clock,
    };
    Ok((recovered, report))
}

/// Runs the steps of [`recover`] that only read: it follows the chain of commits, but does not replay their entries.
pub(crate) async fn check(options: &StoreOptions, catalog: &Catalog) -> Result<(), StorageError> {
    let mut loaded = load(&options.shard_dir()).await?;
    if let Some(snapshot) = &mut loaded {
        FoundHandovers::load(&options.data_dir).await?.apply_to(snapshot);
    }
    let snapshot = loaded.as_ref();
    let scan = scan_and_check(options, catalog, snapshot).await?;
    let mut records = snapshot.into_iter().flat_map(|snapshot| snapshot.logs.values());
    let mut unknown = records
        .find(|record| LogId(record.id) > catalog.issued_max)
        .map(|record| (LogId(record.id), record.name.as_str()));
    let start = Chain::new(snapshot.map_or(0, |snapshot| snapshot.summary.reclaimed));
    let end = scan.find_end(start, |_, entry, _| {
        unknown = unknown.or((entry.log > catalog.issued_max).then_some((entry.log, "unknown")));
    });
    let end = end.await?;
    // A cluster node catches up on the metadata before it recovers.
    if let Some((id, name)) = unknown.filter(|_| !options.is_clustered) {
        return Err(StorageError::UnknownLog { id, name: name.to_owned() });
    }
    check_chain_complete(options, snapshot, &scan, &end).await
}

/// Scans the commit log, and checks that `snapshot` is its latest checkpoint.
async fn scan_and_check(
    options: &StoreOptions,
    catalog: &Catalog,
    snapshot: Option<&Snapshot>,
) -> Result<Scan, StorageError> {
    let scan =
        scan::scan(&options.ring_dir(), options.direct, snapshot.map(|snapshot| &snapshot.summary)).await?;
    check_checkpoint(options, catalog, snapshot, &scan)?;
    if let Some(snapshot) = snapshot {
        stale_checkpoint::check_not_stale(options, catalog, snapshot).await?;
    }
    Ok(scan)
}

/// Makes the loaded checkpoint durable, in a new file if there is space. The new file is given as much space
/// as the old one before it replaces it, so that the space cannot be taken by anything else.
async fn make_checkpoint_durable(
    options: &StoreOptions,
    loaded: &Snapshot,
    bytes: &Bytes,
) -> Result<(), StorageError> {
    let (shard_dir, slot) = (options.shard_dir(), slot_path(&options.shard_dir(), loaded.slot));
    if let Some(replacement) = create_replacement_slot(options, &slot, loaded.end as u64).await? {
        match rewrite_slot(&shard_dir, loaded, bytes, Some(&replacement)).await {
            // Fall back to the old file, which already has enough space.
            Err(error) if error.is_no_space() => remove_temp_files(&shard_dir).await?,
            written => return written,
        }
    }
    let rewrite = async |_: Option<&Path>| rewrite_slot(&shard_dir, loaded, bytes, None).await;
    with_reserves(&shard_dir, &Reserve::ALL, rewrite).await
}

/// Recreates the slot for the next checkpoint if there is space. The old file may have had a failed sync in
/// an earlier process, or may be oversized.
async fn recreate_next_slot(
    options: &StoreOptions,
    slots: &CheckpointSlots,
    snapshot: Option<&Snapshot>,
) -> Result<(), StorageError> {
    let slot = slots.next_slot();
    if let Some(replacement) =
        create_replacement_slot(options, &slot, snapshot.map_or(0, |snapshot| snapshot.end as u64)).await?
    {
        reactor::fs::rename(&replacement, &slot).await.map_err(StorageError::io("rename", &replacement))?;
        // The rename becomes durable when the checkpoint is written.
    }
    Ok(())
}

/// Returns whether a shard's commit log has commits that would make recovery fail without a checkpoint.
pub(crate) async fn has_commits(options: &StoreOptions) -> Result<bool, StorageError> {
    let dir = options.ring_dir();
    if !reactor::fs::exists(&dir).await.map_err(StorageError::io("check for", &dir))? {
        return Ok(false);
    }
    Ok(scan::scan(&dir, options.direct, None).await?.has_commits)
}

/// Creates the memory budgets for producer state and for indexes.
fn budgets(options: &StoreOptions) -> (Rc<ProducerBudget>, Rc<IndexBudget>) {
    let indexes = options.index_bytes_max.map_or_else(IndexBudget::default, IndexBudget::new);
    let producers = ProducerBudget::pooled(options.producer_pooling.clone(), options.producer_bytes_max);
    (Rc::new(producers), Rc::new(indexes))
}

/// Builds the ring, positioned after the last commit of `chain`. Creates the first ring file if there is
/// none.
async fn build_ring(
    options: &StoreOptions,
    files: Vec<ring::RingFile>,
    chain: &Chain,
) -> Result<Ring, StorageError> {
    let mut ring = Ring::default();
    for file in files {
        ring.add(file);
    }
    if ring.len() == 0 {
        let bytes = options.ring_first_file_bytes;
        ring.add(ring::create_file(&options.ring_dir(), 0, bytes, options.direct, || true).await?);
    }
    if let Some((number, end)) = chain.end {
        ring.resume(number, end);
    }
    Ok(ring)
}

/// Adjusts the file sizes so that the ring has at least four files, which it needs in order to reclaim one
/// while filling another.
fn with_usable_ring(options: StoreOptions) -> StoreOptions {
    let bytes = options.commit_log_bytes.max(RING_FILES_MIN * RING_FILE_BYTES_MIN);
    let file_max = bytes / RING_FILES_MIN / BLOCK * BLOCK;
    let fit = |configured: u64| configured.next_multiple_of(BLOCK).clamp(RING_FILE_BYTES_MIN, file_max);
    StoreOptions {
        commit_log_bytes: bytes,
        ring_first_file_bytes: fit(options.ring_first_file_bytes),
        ring_file_bytes: fit(options.ring_file_bytes),
        ..options
    }
}

/// Raises the ring size if existing files are larger than the current settings would create, so that the ring
/// still has at least four files.
fn fit_existing_files(options: StoreOptions, files: &[ring::RingFile]) -> StoreOptions {
    let largest = files.iter().map(|file| file.bytes).max().unwrap_or(0);
    StoreOptions { commit_log_bytes: options.commit_log_bytes.max(RING_FILES_MIN * largest), ..options }
}

/// Computes the commit log's limits. Several commits must fit in the `smallest` file, whatever the options
/// were when it was created.
fn limits(options: &StoreOptions, method: SyncMethod, smallest: u64) -> CommitLimits {
    let smallest = smallest.min(options.ring_file_bytes) as usize;
    let (first, file) = (options.ring_first_file_bytes, options.ring_file_bytes);
    // The kernel reports a failed buffered write to only one sync of the file, which might belong to a
    // different commit.
    let one_by_one = options.direct == DirectIo::Off && !is_injected(InjectedBug::ConcurrentSyncsHideError);
    CommitLimits {
        // The first file, plus as many whole files as fit in the configured size.
        ring_bytes_max: first + (options.commit_log_bytes - first) / file * file,
        file_bytes_max: first.max(file),
        dirty_bytes: options.dirty_bytes,
        tail_bytes: options.tail_bytes,
        segment_writes: match options.direct {
            DirectIo::Required => options.segment_writes,
            DirectIo::Off => SegmentWrites::Buffered,
        },
        // A quarter of the smallest file, rounded down to whole blocks.
        commit_bytes_max: (smallest / 4 / BLOCK as usize * BLOCK as usize).min(COMMIT_BYTES_MAX),
        in_flight_max: if one_by_one { 1 } else { COMMITS_IN_FLIGHT_MAX },
        bypass_bytes_min: options.bypass_bytes_min.filter(|_| options.direct == DirectIo::Required),
        method,
        fail_from: options.fail_commits_from,
    }
}

/// Like [`limits`], adjusted for an existing ring. It may be larger than configured, have larger files, or
/// have too many small files to grow to the configured size.
fn limits_for_ring(ring: &Ring, options: &StoreOptions, method: SyncMethod) -> CommitLimits {
    let limits = limits(options, method, ring.smallest());
    let growth_max = (RING_FILES_MAX - ring.len()) as u64 * options.ring_file_bytes;
    CommitLimits {
        ring_bytes_max: limits.ring_bytes_max.clamp(ring.total(), ring.total() + growth_max),
        file_bytes_max: limits.file_bytes_max.max(ring.largest()),
        ..limits
    }
}

/// Returns the size of the largest batch that a commit log of `commit_log_bytes` accepts. A ring with larger
/// files from earlier settings may accept more.
pub fn append_bytes_max(commit_log_bytes: u64) -> usize {
    let options = with_usable_ring(StoreOptions { commit_log_bytes, ..StoreOptions::new("", 0) });
    limits(&options, SyncMethod::WriteDsync, u64::MAX).append_max()
}

/// Returns the disk space that a new shard needs in order to start: that of its first ring file and its checkpoint.
pub fn new_shard_bytes(commit_log_bytes: u64) -> u64 {
    let options = with_usable_ring(StoreOptions { commit_log_bytes, ..StoreOptions::new("", 0) });
    options.ring_first_file_bytes + CHECKPOINT_RESERVE_BYTES
}

fn new_ring_id() -> [u8; 16] {
    let id = u128::from(reactor::random_u64()) << 64 | u128::from(reactor::random_u64());
    id.to_le_bytes()
}

/// Durably creates the shard's directories, and checks for direct I/O support if it is required.
async fn prepare_dirs(options: &StoreOptions) -> Result<(), StorageError> {
    let (shard, ring, topics) = (options.shard_dir(), options.ring_dir(), options.topics_dir());
    for dir in [&shard, &ring, &topics] {
        reactor::fs::create_dir_all(dir).await.map_err(StorageError::io("create directory", dir))?;
        // Free the space of temporary files left by a crash. There are none in the topics directory.
        if *dir != topics {
            remove_temp_files(dir).await?;
        }
        // Sync the directory and the two above it, which may have just been created. The directory itself
        // needs it because a killed process may have created a ring file that records will depend on.
        for synced in dir.ancestors().take(3).filter(|synced| !synced.as_os_str().is_empty()) {
            reactor::fs::sync_dir(synced).await.map_err(StorageError::io("sync", synced))?;
        }
    }
    if options.direct == DirectIo::Required {
        for dir in [ring, topics] {
            match reactor::fs::supports_direct(&dir).await.map_err(StorageError::io("write to", &dir)) {
                Ok(true) => {}
                Ok(false) => return Err(StorageError::NoDirectIo(dir)),
                // The probe cannot run on a full disk. If direct I/O is unsupported, opening the existing
                // files fails later.
                Err(error) if error.is_no_space() => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// Checks that the checkpoint matches the commit log. A missing checkpoint, or one older than the commit
/// headers advertise, is always corruption, because the entries cannot be applied without it.
fn check_checkpoint(
    options: &StoreOptions,
    catalog: &Catalog,
    snapshot: Option<&Snapshot>,
    scan: &Scan,
) -> Result<(), StorageError> {
    let dir = options.shard_dir();
    scan.check_files(snapshot.is_some())?;
    if let Some(snapshot) = snapshot
        && snapshot.ring_started
        && scan.incarnation < snapshot.summary.incarnation
        && !is_injected(InjectedBug::EmptyCommitLogTrusted)
    {
        let reason = if scan.incarnation == 0 {
            "this is not the commit log that was used with the data directory; commit.log.dir or its \
             disk has changed"
        } else {
            "this commit log is an older copy of the one last used with the data directory"
        };
        return Err(StorageError::corrupt(scan.dir(), reason));
    }
    match snapshot {
        None if options.presence == ShardPresence::MustExist && catalog.issued_max > LogId(0) => {
            let reason = "this shard existed before, but has no readable checkpoint";
            Err(StorageError::corrupt(dir, reason))
        }
        None if scan.has_commits => {
            let reason = format!("{} has commits, but there is no readable checkpoint", scan.dir().display());
            Err(StorageError::corrupt(dir, reason))
        }
        Some(snapshot) if snapshot.sequence < scan.advertised_checkpoint => {
            let (latest, advertised) = (snapshot.sequence, scan.advertised_checkpoint);
            let reason = format!(
                "the commit log refers to checkpoint {advertised}, but the latest readable checkpoint \
                 is {latest}"
            );
            Err(StorageError::corrupt(dir, reason))
        }
        _ => Ok(()),
    }
}

/// Restores the logs from the checkpoint, the handover files and the salvage files.
async fn restore_logs(
    options: &StoreOptions,
    replay: &mut Replay<'_>,
    snapshot: Option<&Snapshot>,
    handovers: &FoundHandovers,
) -> Result<(), StorageError> {
    for record in snapshot.into_iter().flat_map(|snapshot| snapshot.logs.values()) {
        replay.restore_record(record).await.map_err(|error| error.at(&options.ring_dir()))?;
        reactor::yield_if_needed().await;
    }
    // A salvage file applies only to a log with a checkpoint record, so handover files add their logs afterwards.
    for salvaged in salvage::load_all(options).await? {
        let (log, path) = (salvaged.log, salvaged.path);
        if replay.restore_salvaged(log, salvaged.pieces) {
            tracing::warn!(%log, file = %path.display(), "restoring salvaged records");
        } else {
            salvage::remove(options, log).await?;
        }
    }
    for handover in handovers.latest.values() {
        replay.restore_handover(handover).await.map_err(|error| error.at(&options.data_dir))?;
    }
    Ok(())
}

/// Replays the chain of commits on top of the restored logs.
async fn replay_all(
    options: &StoreOptions,
    mut replay: Replay<'_>,
    snapshot: Option<&Snapshot>,
    scan: &mut Scan,
    report: &mut RecoveryReport,
) -> Result<Replayed, StorageError> {
    let dir = scan.dir().to_path_buf();
    let to_storage_error = |error: ReplayError| error.at(&dir);
    let is_obsolete = |sequence: u64, log: LogId| {
        let obsolete_to = snapshot.and_then(|snapshot| snapshot.released.get(&log.0));
        obsolete_to.is_some_and(|to| sequence <= *to) && !is_injected(InjectedBug::ReleasedEntriesReplayed)
    };
    let mut chain = Chain::new(snapshot.map_or(0, |snapshot| snapshot.summary.reclaimed));
    let mut spill = Spill::new(options, scan.advertised_durable);
    // The commits whose buffers are still in memory: sequence, size, and the logs that hold slices of them.
    let mut held: Vec<(u64, usize, Vec<LogId>)> = Vec::new();
    let mut is_chain_checked = false;
    while let Some(found) = scan.next(&mut chain).await? {
        report.commits += 1;
        report.bytes += found.bytes;
        let mut ids = Vec::new();
        for (number, (entry, payload)) in found.entries.into_iter().enumerate() {
            let lsn = Lsn { sequence: found.sequence, entry: number as u32 };
            report.references += u64::from(entry.kind == EntryKind::Reference);
            if !is_obsolete(found.sequence, entry.log)
                && replay.entry(lsn, &entry, payload).map_err(to_storage_error)?
            {
                ids.push(entry.log);
            }
        }
        ids.sort_unstable();
        ids.dedup();
        if spill.add_commit(&replay, found.sequence, found.bytes, &ids) {
            if !std::mem::replace(&mut is_chain_checked, true) {
                // Check the whole chain before the first spill. Segments may hold data that a corrupt commit
                // log lacks, and a failed recovery must leave them untouched.
                let end = scan.find_end(chain.clone(), |sequence, entry, payload| {
                    if !is_obsolete(sequence, entry.log) {
                        spill.preview(entry, payload);
                    }
                });
                let end = end.await?;
                check_chain_complete(options, snapshot, scan, &end).await?;
            }
            spill.spill(&mut replay, found.sequence).await?;
            held.clear();
        } else {
            held.push((found.sequence, found.bytes as usize, ids));
        }
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    check_chain_complete(options, snapshot, scan, &chain).await?;
    (report.peak_memory_bytes, report.spills) = (spill.peak_bytes, spill.spills);
    let deleted = replay.deleted.len();
    let logs = replay.finish().map_err(to_storage_error)?;
    let logs: BTreeMap<LogId, Rc<LogCell>> =
        logs.into_iter().map(|(id, core)| (id, LogCell::new(id, core))).collect();
    let retained = held.into_iter().map(|(sequence, bytes, ids)| {
        let cells = ids.iter().filter_map(|id| logs.get(id).cloned()).collect();
        RetainedCommit { sequence, bytes, chunks: ids.len(), cells }
    });
    Ok(Replayed { retained: retained.collect(), logs, deleted, chain })
}

/// Fails if `chain` ends before a commit that is known to have been durable.
async fn check_chain_complete(
    options: &StoreOptions,
    snapshot: Option<&Snapshot>,
    scan: &Scan,
    chain: &Chain,
) -> Result<(), StorageError> {
    check_not_older_copy(options, snapshot, chain).await?;
    // The previous recovery synced every commit before the start of its incarnation.
    let known = snapshot.map_or(0, |snapshot| snapshot.summary.incarnation_start.saturating_sub(1));
    let durable =
        scan.advertised_durable.max(if is_injected(InjectedBug::EmptyCommitLogTrusted) { 0 } else { known });
    if durable > chain.sequence {
        let (first, last) = (chain.sequence + 1, durable);
        let reason = format!("commits {first} to {last} were acknowledged but are missing or corrupt");
        return Err(StorageError::corrupt(scan.dir(), reason));
    }
    Ok(())
}

/// Fails if the commit log ends before the sequence in the progress file. An older copy of the commit log is
/// self-consistent, so only that file reveals it.
async fn check_not_older_copy(
    options: &StoreOptions,
    snapshot: Option<&Snapshot>,
    chain: &Chain,
) -> Result<(), StorageError> {
    let Some(snapshot) = snapshot.filter(|_| !is_injected(InjectedBug::EmptyCommitLogTrusted)) else {
        return Ok(());
    };
    let reached = progress_file::read(options, snapshot.summary.ring_id).await;
    if reached <= chain.sequence {
        return Ok(());
    }
    let first = chain.sequence + 1;
    let progress_path = progress_file::file_path(options, snapshot.summary.ring_id);
    let remedy = if options.is_clustered {
        "do not remove any file, or the other nodes may lose these records too; start this node with \
         empty directories and run `corelane cluster replace`"
            .to_owned()
    } else {
        format!("remove {} to start without these records", progress_path.display())
    };
    let reason = format!(
        "commits {first} to {reached} were acknowledged but are missing: this commit log is an older \
         copy of the one last used with the data directory, or its disk has lost them. If they cannot \
         be restored, {remedy}"
    );
    Err(StorageError::corrupt(options.ring_dir(), reason))
}

/// Lists the partition directories, unless another shard has done so.
fn partition_dirs(options: &StoreOptions, catalog: &Catalog) -> Result<Arc<DirListing>, StorageError> {
    let topics = options.topics_dir();
    let list = || {
        let mut listing = DirListing { path: topics.clone(), ..DirListing::default() };
        for entry in reactor::fs::read_dir(&topics).map_err(StorageError::io("read directory", &topics))? {
            let Some(name) = entry.name.to_str().filter(|_| entry.is_dir) else { continue };
            let Some(id) = sweep::parse_log_id(name) else { continue };
            listing.logs.push(id);
            if !catalog.live.contains(id) {
                listing.not_live.push((name.to_owned(), id));
            }
        }
        listing.logs.sort_unstable();
        Ok(Arc::new(listing))
    };
    options.dir_listing.as_ref().map_or_else(list, |shared| shared.get_or_list(&topics, list))
}

/// Writes a full checkpoint of the recovered logs.
async fn write_checkpoint(
    slots: &mut CheckpointSlots,
    logs: &BTreeMap<LogId, Rc<LogCell>>,
    lsn: Lsn,
    summary: RingSummary,
    released: &BTreeMap<u64, u64>,
    shard_dir: &Path,
) -> Result<(), StorageError> {
    let records = || {
        logs.values().flat_map(|cell| {
            let mut core = cell.core.borrow_mut();
            core.changed = false;
            LogRecord::capture_split(
                cell.id,
                &mut core,
                lsn,
                RecordScope::Full,
                CHECKPOINT_FRAME_BYTES.count(),
            )
        })
    };
    let write = async |reserve: Option<&Path>| write_full(slots, reserve, records(), summary, released).await;
    with_reserves(shard_dir, &Reserve::ALL, write).await
}
