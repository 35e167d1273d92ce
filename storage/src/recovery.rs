//! Recovery: what the checkpoint and the ring say, with what was salvaged of logs that had failed, becomes the state of a shard, and
//! nothing else does. Whether segments have what this state promises is looked at afterwards ([`lost_segments`](crate::lost_segments)).
//!
//! * The newest whole checkpoint is read.
//! * Every block of the ring is scanned for commits (`scan`).
//! * If the two belong together, the checkpoint is written again and synced: it may lie in the page cache only, and from here on
//!   files are emptied, removed and written that the one before it needs.
//! * The chain of commits is followed from the first one that the checkpoint needs.
//! * Entries are replayed over the checkpoint's records (`replay`). When that holds too much, segments get it (`spill`).
//! * The ring's files are synced: after a kill, commits may sit only in the drive's cache.
//! * The ring gets the first commit of its new life (`first_commit`).
//! * A full checkpoint is written that raises the incarnation, so that what lies behind the end of the chain can never
//!   count again.
//! * Only then is anything accepted.
//!
//! The time is that of reading the ring and the checkpoint, whatever the size of the data. Refused, with the place
//! named: a missing or older checkpoint than headers in the ring name or compacted segments show, a ring that is not
//! the one of the checkpoint's life, commits missing that a header, the checkpoint or the note in the data folder (`reached`) calls durable,
//! entries that do not fit the records, logs that the metadata log has never issued.

mod first_commit;
mod probe;
pub(crate) mod reached;
mod replaced;
pub(crate) mod replay;
mod scan;
mod spill;

pub(crate) use scan::no_commit_log;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reactor::SyncMethod;
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;

use crate::checkpoint::log_record::{Extent, LogRecord};
use crate::checkpoint::{Slots, Snapshot, Summary, load_with_bytes, write_again, write_full};
use crate::commit_log::ring::{self, Ring};
use crate::commit_log::{Beginning, CommitLimits, CommitLog, Retained};
use crate::commit_rate::CommitRate;
use crate::data_dir::age_clock::AgeClock;
use crate::data_dir::beside::remove_unfinished;
use crate::data_dir::slot_files::slot_path;
use crate::error::StorageError;
use crate::limits::{
    BLOCK, CHECKPOINT_FRAME_BYTES, COMMIT_BYTES_MAX, COMMITS_IN_FLIGHT_MAX, RING_FILE_BYTES_MIN,
    RING_FILES_MAX, RING_FILES_MIN,
};
use crate::log_state::LogCell;
use crate::log_state::index_budget::IndexBudget;
use crate::options::{Catalog, Direct, Known, StoreOptions};
use crate::producer_state::ProducerBudget;
use crate::shard_state::SyncProbe;
use crate::shard_state::space::{Reserve, new_slot, with_reserves};
use crate::sweep;
use crate::types::{LogId, Lsn};
use crate::writeback::salvage;
use replay::{Replay, ReplayError};
use scan::{Chain, Scan};
use spill::Spill;

/// What recovery hands over.
pub(crate) struct Recovered {
    pub(crate) options: StoreOptions,
    pub(crate) commit: CommitLog,
    pub(crate) pressure: Rc<Notify>,
    pub(crate) probe: SyncProbe,
    pub(crate) logs: BTreeMap<LogId, Rc<LogCell>>,
    pub(crate) orphans: BTreeSet<LogId>,
    /// Folders of deleted logs.
    pub(crate) leftovers: Vec<String>,
    pub(crate) budget: Rc<ProducerBudget>,
    pub(crate) index_memory: Rc<IndexBudget>,
    pub(crate) slots: Slots,
    pub(crate) summary: Summary,
    pub(crate) ages: AgeClock,
}

/// What a recovery did, for the start line.
#[derive(Clone, Debug, Default)]
pub struct RecoveryReport {
    /// How long it took.
    pub duration: Duration,
    /// Commits read again.
    pub commits: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The most bytes of them that were in memory at a time.
    pub held_max: u64,
    /// How often segments were given them, because that was too much.
    pub relieved: u64,
    /// Logs with state.
    pub logs: usize,
    /// Deleted logs of which there was still something.
    pub deleted: usize,
    /// Which life of the ring begins; 1 is the first.
    pub incarnation: u64,
}

/// What the chain of commits gave.
struct Replayed {
    logs: BTreeMap<LogId, Rc<LogCell>>,
    deleted: usize,
    chain: Chain,
    retained: Vec<Retained>,
}

/// Recovers a shard. See the module.
pub(crate) async fn recover(
    options: StoreOptions,
    catalog: &Catalog,
) -> Result<(Recovered, RecoveryReport), StorageError> {
    let options = with_usable_ring(options);
    let started = reactor::now();
    let mut report = RecoveryReport::default();
    // Where no time is noted it goes by the dates of checkpoints, so before any shard writes one.
    let ages = AgeClock::of(&options.data_dir).await;
    prepare_dirs(&options).await?;
    let (shard_dir, ring_dir) = (options.shard_dir(), options.ring_dir());
    let (snapshot, checkpoint_bytes) = load_with_bytes(&shard_dir).await?.unzip();
    let summary = snapshot.as_ref().map(|snapshot| snapshot.summary);
    let mut scan = scan::scan(&ring_dir, options.direct, summary.as_ref()).await?;
    let options = with_room_for(options, &scan.files);
    check_checkpoint(&options, catalog, snapshot.as_ref(), &scan)?;
    if let (Some(believed), Some(bytes)) = (&snapshot, checkpoint_bytes) {
        replaced::refuse_older(&options, catalog, believed).await?;
        make_believed(&options, believed, &bytes).await?;
    }
    let (budget, index_memory) = budgets(&options);
    let replay = Replay::new(catalog, Rc::clone(&budget), Rc::clone(&index_memory), ages.moment());
    let mut replayed = replay_all(&options, replay, snapshot.as_ref(), &mut scan, &mut report).await?;
    scan.make_durable().await?;
    report.deleted = replayed.deleted;

    let incarnation_before = scan.incarnation;
    let mut ring = ring_of(&options, scan.files, &replayed.chain).await?;
    let old = summary.unwrap_or_else(|| Summary { ring_id: new_ring_id(), ..Summary::default() });
    let incarnation = old.incarnation.max(incarnation_before) + 1;
    let summary = Summary { incarnation, incarnation_from: replayed.chain.sequence + 1, ..old };
    let mut slots = Slots::new(&shard_dir, snapshot.as_ref());
    let chain = &mut replayed.chain;
    let begun = first_commit::write(&options, &mut ring, chain, &summary, slots.sequence()).await?;
    slots.set_begun(begun);
    let next = Lsn { sequence: replayed.chain.sequence + 1, entry: 0 };
    make_place(&options, &slots, snapshot.as_ref()).await?;
    write_checkpoint(&mut slots, &replayed.logs, next, summary, &shard_dir).await?;
    let probe = probe::probe(&options, &ring).await?;
    let folders = folders(&options)?;
    let leftovers = sweep::leftovers(&options, catalog, &folders);
    let orphans: BTreeSet<LogId> =
        folders.iter().map(|(_, id)| *id).filter(|id| !replayed.logs.contains_key(id)).collect();
    (report.incarnation, report.logs) = (summary.incarnation, replayed.logs.len());

    let pressure = Rc::new(Notify::new());
    let limits = limits_of(&ring, &options, probe.method);
    let beginning = Beginning {
        ring,
        ring_id: u128::from_le_bytes(summary.ring_id),
        incarnation: summary.incarnation,
        durable: replayed.chain.sequence,
        previous_crc: replayed.chain.crc,
        checkpoint: slots.sequence(),
        retained: replayed.retained,
        rate: CommitRate::new(Arc::clone(&options.commit_marks)),
    };
    let commit = CommitLog::start(beginning, limits, Rc::clone(&pressure));
    commit.recovered_dirty(replayed.logs.values().map(|cell| cell.core.borrow().unhandled).sum());
    report.duration = started.elapsed();
    let recovered = Recovered {
        options,
        commit,
        pressure,
        probe,
        logs: replayed.logs,
        orphans,
        leftovers,
        budget,
        index_memory,
        slots,
        summary,
        ages,
    };
    Ok((recovered, report))
}

/// Makes the checkpoint that the start goes on from durable: in a new file if there is space. That gets all the space that the old one
/// had before it takes its place, so that nobody else comes by that.
async fn make_believed(
    options: &StoreOptions,
    believed: &Snapshot,
    bytes: &Bytes,
) -> Result<(), StorageError> {
    let (shard_dir, slot) = (options.shard_dir(), slot_path(&options.shard_dir(), believed.slot));
    if let Some(anew) = new_slot(options, &slot, believed.end as u64).await? {
        match write_again(&shard_dir, believed, bytes, Some(&anew)).await {
            // What the old one has is enough.
            Err(error) if error.is_no_space() => remove_unfinished(&shard_dir).await?,
            written => return written,
        }
    }
    let again = async |_: Option<&Path>| write_again(&shard_dir, believed, bytes, None).await;
    with_reserves(&shard_dir, &Reserve::ALL, again).await
}

/// Gives the slot of the next checkpoint a new file if there is space for another: a sync of it may have failed in an earlier life, or it
/// is very long.
async fn make_place(
    options: &StoreOptions,
    slots: &Slots,
    snapshot: Option<&Snapshot>,
) -> Result<(), StorageError> {
    let slot = slots.next_slot();
    if let Some(anew) = new_slot(options, &slot, snapshot.map_or(0, |snapshot| snapshot.end as u64)).await? {
        reactor::fs::rename(&anew, &slot).await.map_err(StorageError::io("name", &anew))?;
        // Its name becomes durable with the checkpoint.
    }
    Ok(())
}

/// Whether there is a commit in a shard's ring that a start without a checkpoint refuses to lose.
pub(crate) async fn has_commits(options: &StoreOptions) -> Result<bool, StorageError> {
    let dir = options.ring_dir();
    if !reactor::fs::exists(&dir).await.map_err(StorageError::io("look for", &dir))? {
        return Ok(false);
    }
    Ok(scan::scan(&dir, options.direct, None).await?.has_commits)
}

/// Memory for idempotent producers, and for indexes.
fn budgets(options: &StoreOptions) -> (Rc<ProducerBudget>, Rc<IndexBudget>) {
    let indexes = options.index_bytes_max.map_or_else(IndexBudget::default, IndexBudget::new);
    (Rc::new(ProducerBudget::new(options.producer_bytes_max)), Rc::new(indexes))
}

/// The ring as it goes on behind the chain; a new one if there is none.
async fn ring_of(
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
        ring.add(ring::make_file(&options.ring_dir(), 0, bytes, options.direct, || true).await?);
    }
    if let Some((number, end)) = chain.end {
        ring.resume(number, end);
    }
    Ok(ring)
}

/// A ring of fewer than four files could not free one while it fills another: small rings have smaller files.
fn with_usable_ring(options: StoreOptions) -> StoreOptions {
    let bytes = options.commit_log_bytes.max(RING_FILES_MIN * RING_FILE_BYTES_MIN);
    let file_max = bytes / RING_FILES_MIN / BLOCK * BLOCK;
    let fit = |wanted: u64| wanted.next_multiple_of(BLOCK).clamp(RING_FILE_BYTES_MIN, file_max);
    StoreOptions {
        commit_log_bytes: bytes,
        ring_first_file_bytes: fit(options.ring_first_file_bytes),
        ring_file_bytes: fit(options.ring_file_bytes),
        ..options
    }
}

/// The ring that is there may have larger files than today's settings make: it too must free one while it fills another.
fn with_room_for(options: StoreOptions, files: &[ring::RingFile]) -> StoreOptions {
    let largest = files.iter().map(|file| file.bytes).max().unwrap_or(0);
    StoreOptions { commit_log_bytes: options.commit_log_bytes.max(RING_FILES_MIN * largest), ..options }
}

/// Bounds of the commit log; a commit must fit every file several times, whatever the options were when it was made.
fn limits(options: &StoreOptions, method: SyncMethod, smallest: u64) -> CommitLimits {
    let smallest = smallest.min(options.ring_file_bytes) as usize;
    let (first, file) = (options.ring_first_file_bytes, options.ring_file_bytes);
    // Of a write from the page cache that fails the kernel tells one sync of the file, which need not be that of the commit.
    let one_by_one = options.direct == Direct::Off && !planted(Planted::SyncsBesideOthers);
    CommitLimits {
        ring_bytes_max: first + (options.commit_log_bytes - first) / file * file,
        file_bytes_max: first.max(file),
        dirty_bytes: options.dirty_bytes,
        tail_bytes: options.tail_bytes,
        commit_bytes_max: (smallest / 4 / BLOCK as usize * BLOCK as usize).min(COMMIT_BYTES_MAX),
        in_flight_max: if one_by_one { 1 } else { COMMITS_IN_FLIGHT_MAX },
        method,
        fail_from: options.fail_commits_from,
    }
}

/// The same of a ring that is there: it may be larger, have larger files, or so many small ones that it cannot grow to its size.
fn limits_of(ring: &Ring, options: &StoreOptions, method: SyncMethod) -> CommitLimits {
    let limits = limits(options, method, ring.smallest());
    let may_get = (RING_FILES_MAX - ring.len()) as u64 * options.ring_file_bytes;
    CommitLimits {
        ring_bytes_max: limits.ring_bytes_max.clamp(ring.total(), ring.total() + may_get),
        file_bytes_max: limits.file_bytes_max.max(ring.largest()),
        ..limits
    }
}

/// Largest batch that commit logs of `commit_log_bytes` take, in bytes. One that has larger files from before may take more.
pub fn append_bytes_max(commit_log_bytes: u64) -> usize {
    let options = with_usable_ring(StoreOptions { commit_log_bytes, ..StoreOptions::new("", 0) });
    limits(&options, SyncMethod::WriteDsync, u64::MAX).append_max()
}

fn new_ring_id() -> [u8; 16] {
    let id = u128::from(reactor::random_u64()) << 64 | u128::from(reactor::random_u64());
    id.to_le_bytes()
}

/// Makes the folders, durably, and looks whether they can be written as asked.
async fn prepare_dirs(options: &StoreOptions) -> Result<(), StorageError> {
    let (shard, ring, topics) = (options.shard_dir(), options.ring_dir(), options.topics_dir());
    for dir in [&shard, &ring, &topics] {
        reactor::fs::create_dir_all(dir).await.map_err(StorageError::io("make folder", dir))?;
        // What a crash left takes room too. Among the partitions it leaves nothing.
        if *dir != topics {
            remove_unfinished(dir).await?;
        }
        // Its own names too: of a ring file that a killed process has just made, records would rely on it.
        for synced in dir.ancestors().take(3).filter(|synced| !synced.as_os_str().is_empty()) {
            reactor::fs::sync_dir(synced).await.map_err(StorageError::io("sync", synced))?;
        }
    }
    if options.direct == Direct::Required {
        for dir in [ring, topics] {
            match reactor::fs::supports_direct(&dir).await.map_err(StorageError::io("write in", &dir)) {
                Ok(true) => {}
                Ok(false) => return Err(StorageError::NoDirectIo(dir)),
                // A full disk cannot be asked; the files that are there can be opened, or the start ends with them.
                Err(error) if error.is_no_space() => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// A checkpoint that is missing, or older than one that the ring names, is damage whatever the options say: without
/// it nothing in the ring has a place.
fn check_checkpoint(
    options: &StoreOptions,
    catalog: &Catalog,
    snapshot: Option<&Snapshot>,
    scan: &Scan,
) -> Result<(), StorageError> {
    let dir = options.shard_dir();
    scan.check_files(snapshot.is_some())?;
    if let Some(snapshot) = snapshot
        && snapshot.begun
        && scan.incarnation < snapshot.summary.incarnation
        && !planted(Planted::EmptyRingBelieved)
    {
        let what = if scan.incarnation == 0 {
            "this is not the commit log that the data folder was used with: commit.log.dir or its disk is another one"
        } else {
            "this commit log is an older copy of the one that the data folder was used with last"
        };
        return Err(StorageError::corrupt(scan.dir(), what));
    }
    match snapshot {
        None if options.known == Known::Surely && catalog.issued_max > LogId(0) => {
            let what = "this shard was here before, but there is no readable checkpoint";
            Err(StorageError::corrupt(dir, what))
        }
        None if scan.has_commits => {
            let what = format!("{} has commits, but there is no readable checkpoint", scan.dir().display());
            Err(StorageError::corrupt(dir, what))
        }
        Some(snapshot) if snapshot.sequence < scan.named_checkpoint => {
            let (have, named) = (snapshot.sequence, scan.named_checkpoint);
            let what = format!(
                "checkpoint {named} is named in the commit log, but the newest readable one is {have}"
            );
            Err(StorageError::corrupt(dir, what))
        }
        _ => Ok(()),
    }
}

async fn replay_all(
    options: &StoreOptions,
    mut replay: Replay<'_>,
    snapshot: Option<&Snapshot>,
    scan: &mut Scan,
    report: &mut RecoveryReport,
) -> Result<Replayed, StorageError> {
    let dir = scan.dir().to_path_buf();
    let place = |error| match error {
        ReplayError::Damage(what) => StorageError::corrupt(&dir, what),
        ReplayError::Unknown { id, name } => StorageError::UnknownLog { id, name },
    };
    for record in snapshot.into_iter().flat_map(|snapshot| snapshot.logs.values()) {
        replay.record(record).map_err(place)?;
        for part in record.producer_parts() {
            replay.producers(record, part).map_err(place)?;
            reactor::give_way().await;
        }
        replay.above(record).map_err(place)?;
        reactor::give_way().await;
    }
    for salvaged in salvage::load_all(options).await? {
        let (log, path) = (salvaged.log, salvaged.path);
        if replay.salvaged(log, salvaged.pieces) {
            tracing::warn!(%log, file = %path.display(), "salvaged records are taken in again");
        } else {
            salvage::remove(options, log).await?;
        }
    }
    let mut chain = Chain::new(snapshot.map_or(0, |snapshot| snapshot.summary.reclaimed));
    let mut spill = Spill::new(options, scan.named_durable);
    let mut held: Vec<(u64, usize, Vec<LogId>)> = Vec::new();
    let mut is_whole = false;
    while let Some(found) = scan.next(&mut chain).await? {
        report.commits += 1;
        report.bytes += found.bytes;
        let mut ids = Vec::new();
        for (number, (entry, payload)) in found.entries.into_iter().enumerate() {
            let lsn = Lsn { sequence: found.sequence, entry: number as u32 };
            if replay.entry(lsn, &entry, payload).map_err(place)? {
                ids.push(entry.log);
            }
        }
        ids.sort_unstable();
        ids.dedup();
        if spill.holds(&replay, found.sequence, found.bytes, &ids) {
            if !std::mem::replace(&mut is_whole, true) {
                // What a damaged ring lacks may lie in segments: a start that is refused leaves them as they are.
                refuse_lost_end(options, snapshot, scan, &scan.end_of(chain.clone()).await?).await?;
            }
            spill.relieve(&mut replay, found.sequence).await?;
            held.clear();
        } else {
            held.push((found.sequence, found.bytes as usize, ids));
        }
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    refuse_lost_end(options, snapshot, scan, &chain).await?;
    (report.held_max, report.relieved) = (spill.held_max, spill.relieved);
    let deleted = replay.deleted.len();
    let logs = replay.finish().map_err(place)?;
    let logs: BTreeMap<LogId, Rc<LogCell>> =
        logs.into_iter().map(|(id, core)| (id, LogCell::new(id, core))).collect();
    let retained = held.into_iter().map(|(sequence, bytes, ids)| {
        let cells = ids.iter().filter_map(|id| logs.get(id).cloned()).collect();
        Retained { sequence, bytes, chunks: ids.len(), cells }
    });
    Ok(Replayed { retained: retained.collect(), logs, deleted, chain })
}

/// A chain that ends before a commit that is known to have been durable.
async fn refuse_lost_end(
    options: &StoreOptions,
    snapshot: Option<&Snapshot>,
    scan: &Scan,
    chain: &Chain,
) -> Result<(), StorageError> {
    refuse_older_copy(options, snapshot, chain).await?;
    let known = snapshot.map_or(0, |snapshot| snapshot.summary.incarnation_from.saturating_sub(1));
    let durable = scan.named_durable.max(if planted(Planted::EmptyRingBelieved) { 0 } else { known });
    if durable > chain.sequence {
        let (first, last) = (chain.sequence + 1, durable);
        let what = format!("commits {first} to {last} were acknowledged and are missing or damaged");
        return Err(StorageError::corrupt(scan.dir(), what));
    }
    Ok(())
}

/// A commit log that ends before what was noted of it: nothing in it says what is missing.
async fn refuse_older_copy(
    options: &StoreOptions,
    snapshot: Option<&Snapshot>,
    chain: &Chain,
) -> Result<(), StorageError> {
    let Some(snapshot) = snapshot.filter(|_| !planted(Planted::EmptyRingBelieved)) else { return Ok(()) };
    let reached = reached::read(options, snapshot.summary.ring_id).await;
    if reached <= chain.sequence {
        return Ok(());
    }
    let (first, note) = (chain.sequence + 1, reached::path_of(options));
    let way_on = if options.is_of_a_cluster {
        "remove no file, or the other nodes may lose these records too: start this one on empty folders, and run `corelane cluster replace`".to_owned()
    } else {
        format!("a start may go on without these records when {} is removed", note.display())
    };
    let what = format!(
        "commits {first} to {reached} were acknowledged and are missing: this commit log is an older copy of the one that the data \
         folder was used with last, or its disk has lost them. If they cannot be had back, {way_on}"
    );
    Err(StorageError::corrupt(options.ring_dir(), what))
}

/// The folders of segments, with the logs that they are of.
fn folders(options: &StoreOptions) -> Result<Vec<(String, LogId)>, StorageError> {
    let topics = options.topics_dir();
    let entries = reactor::fs::read_dir(&topics).map_err(StorageError::io("read folder", &topics))?;
    let of_log = |name: &str| sweep::log_of(name).map(|id| (name.to_owned(), id));
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| of_log(entry.name.to_str()?)).collect())
}

/// A full checkpoint of what was recovered.
async fn write_checkpoint(
    slots: &mut Slots,
    logs: &BTreeMap<LogId, Rc<LogCell>>,
    lsn: Lsn,
    summary: Summary,
    shard_dir: &Path,
) -> Result<(), StorageError> {
    let records = || {
        logs.values().flat_map(|cell| {
            let mut core = cell.core.borrow_mut();
            core.changed = false;
            LogRecord::pieces(cell.id, &mut core, lsn, Extent::Whole, CHECKPOINT_FRAME_BYTES.count())
        })
    };
    let write = async |reserve: Option<&Path>| write_full(slots, reserve, records(), summary).await;
    with_reserves(shard_dir, &Reserve::ALL, write).await
}
