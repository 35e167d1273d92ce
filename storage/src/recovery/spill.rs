//! Bounds the memory used by replay, however large the commit log is, by writing (*spilling*) replayed data
//! to segments whenever it exceeds the dirty budget plus the tail cache.
//!
//! Spilling does not affect correctness. The checkpoint that records the new file positions is written only
//! after replay. A crash before that leaves the files with data that the commit log also has, beyond the
//! synced position in the last checkpoint, and never changes bytes before that position. The order is: write
//! the data, sync the files or their file system, release the memory, and write the recovery checkpoint.
//!
//! Batches that bypassed the commit log are only in their segments, also beyond that position. The rest of the
//! chain is therefore searched for references first, and the bytes that they cover are left alone. A reference also
//! covers all earlier segments of its log, whose replayed bytes it discards.
//!
//! Spilling is best effort. A log whose file cannot be written stays in memory, and the next writeback
//! reports the error. If the disk is full, all logs stay in memory.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions, fs};

use super::replay::{Replay, SegmentRun, UnwrittenData};
use crate::commit_log::format::{Entry, EntryKind};
use crate::commit_log::reference::Reference;
use crate::error::StorageError;
use crate::limits::{BLOCK, SEGMENT_WRITE_BYTES};
use crate::log_state::tail::LogPosition;
use crate::options::{DirectIo, StoreOptions};
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::log_dir;
use crate::types::LogId;
use crate::writeback::file_length;

/// Tracks the commit buffers that replay has held since the last spill.
pub(super) struct Spill<'a> {
    options: &'a StoreOptions,
    /// The latest commit known to be durable. Data from later commits is not spilled, since a power failure
    /// could still lose them and leave a file that no log accounts for.
    durable: u64,
    /// The size of the commit buffers held since the last spill.
    held_bytes: u64,
    /// The logs that hold slices of those buffers.
    logs: Vec<LogId>,
    /// The position up to which each log is in its segments, according to the references after the first spill.
    referenced: BTreeMap<LogId, LogPosition>,
    /// The latest commit whose buffer has been released.
    released_sequence: u64,
    /// A handle for syncing the whole file system, if that is supported. It is opened before the first write.
    file_system: Option<File>,
    /// Whether opening `file_system` has been attempted.
    is_opened: bool,
    /// Whether spilling has stopped, because the disk is full or a sync failed for unknown files.
    is_disabled: bool,
    /// The peak memory held, in bytes.
    pub(super) peak_bytes: u64,
    /// The number of spills that wrote data.
    pub(super) spills: u64,
}

impl<'a> Spill<'a> {
    pub(super) fn new(options: &'a StoreOptions, durable: u64) -> Self {
        Self {
            options,
            durable,
            held_bytes: 0,
            logs: Vec::new(),
            referenced: BTreeMap::new(),
            released_sequence: 0,
            file_system: None,
            is_opened: false,
            is_disabled: false,
            peak_bytes: 0,
            spills: 0,
        }
    }

    /// Records that `logs` hold a commit of `bytes`. Returns whether it is time to spill.
    pub(super) fn add_commit(
        &mut self,
        replay: &Replay<'_>,
        sequence: u64,
        bytes: u64,
        logs: &[LogId],
    ) -> bool {
        if !logs.is_empty() {
            // An aligned buffer takes one extra block.
            self.held_bytes += bytes + BLOCK;
            self.logs.extend(logs);
        }
        self.peak_bytes = self.peak_bytes.max(self.held_bytes + replay.retained_bytes());
        self.held_bytes > self.options.dirty_bytes + self.options.tail_bytes && sequence <= self.durable
    }

    /// Takes note of an entry that has yet to be replayed. All of them must be passed, in order, before the first
    /// spill.
    pub(super) fn preview(&mut self, entry: &Entry, payload: Bytes) {
        let at = LogPosition { segment: entry.segment, position: entry.position.0 };
        match entry.kind {
            EntryKind::Reference if !is_injected(InjectedBug::SpillTruncatesBypassed) => {
                if let Some(reference) = Reference::decode(entry, payload) {
                    self.referenced.insert(entry.log, reference.synced_to);
                }
            }
            // An append may take the place of a batch whose last fragment was lost in a crash.
            EntryKind::Append | EntryKind::Truncate => {
                self.referenced.entry(entry.log).and_modify(|to| *to = at.min(*to));
            }
            _ => {}
        }
    }

    /// Spills, and releases the buffers of all commits up to `sequence`. Segment files lose any data beyond
    /// that point, so the caller must have checked that the commit log has all of it.
    pub(super) async fn spill(&mut self, replay: &mut Replay<'_>, sequence: u64) -> Result<(), StorageError> {
        let mut logs = std::mem::take(&mut self.logs);
        logs.sort_unstable();
        logs.dedup();
        if !self.is_disabled {
            self.write(replay, &logs).await?;
        }
        for log in logs {
            replay.release_buffers(log, self.released_sequence);
            reactor::yield_if_needed().await;
        }
        (self.held_bytes, self.released_sequence) = (0, sequence);
        Ok(())
    }

    /// Writes the unwritten data of each log that has at least one block of it. Smaller amounts stay in
    /// memory, as in normal operation.
    async fn write(&mut self, replay: &mut Replay<'_>, logs: &[LogId]) -> Result<(), StorageError> {
        let topics = self.options.topics_dir();
        if !std::mem::replace(&mut self.is_opened, true) {
            self.file_system = crate::writeback::shared_sync::open(self.options).await?;
        }
        // Leave the disk space reserve for essential writes.
        let free = fs::free_space(&topics).map_err(StorageError::io("stat", &topics))?;
        if free < self.options.free_bytes_min + self.held_bytes {
            self.is_disabled = true;
            return Ok(());
        }
        let mut due = Vec::new();
        for log in logs {
            let unwritten = replay.unwritten(*log).filter(|unwritten| unwritten.bytes() >= BLOCK);
            due.extend(unwritten.map(|unwritten| (*log, unwritten)));
            reactor::yield_if_needed().await;
        }
        let files: usize = due.iter().map(|(_, unwritten)| unwritten.runs.len()).sum();
        let shared_sync =
            self.file_system.as_ref().filter(|_| files >= self.options.shared_sync_files_min.max(1));
        let mut written = Vec::with_capacity(due.len());
        let mut last = None;
        for (log, mut unwritten) in due {
            let referenced = self.referenced.get(&log);
            if let Some(to) = referenced {
                unwritten.runs.retain(|run| run.segment >= to.segment);
                unwritten.has_files = true;
            }
            for run in &mut unwritten.runs {
                let referenced =
                    referenced.filter(|to| to.segment == run.segment).map_or(0, |to| to.position);
                run.synced = run.synced.max(run.from).max(referenced);
                unwritten.has_files |= run.synced > 0;
            }
            let dir = log_dir(self.options, log, &unwritten.name);
            let to = unwritten.to;
            match write_log(&dir, unwritten, shared_sync.is_none(), self.options.direct).await {
                Ok(file) => {
                    last = file.or(last);
                    written.push((log, to));
                }
                Err(error) if error.is_no_space() => {
                    self.is_disabled = true;
                    break;
                }
                Err(_) => replay.disable_spill(log),
            }
        }
        let synced = match (shared_sync, last) {
            // As in `shared_sync`, the second sync flushes the device. An error does not say which file
            // failed.
            (Some(file_system), Some(last)) => match fs::sync_file_system(file_system).await {
                Ok(()) => last.sync_data().await,
                failed => failed,
            },
            (None, Some(_)) => fs::sync_dir(&topics).await,
            (_, None) => Ok(()),
        };
        if synced.is_err() {
            self.is_disabled = true;
            return Ok(());
        }
        self.spills += u64::from(!written.is_empty());
        for (log, to) in written {
            replay.mark_spilled(log, to);
        }
        Ok(())
    }
}

/// Writes the data of one log, and syncs it if `sync` is set. Returns the last file written.
async fn write_log(
    dir: &Path,
    unwritten: UnwrittenData,
    sync: bool,
    direct: DirectIo,
) -> Result<Option<File>, StorageError> {
    // If a log that had files has no directory, its disk may not be mounted. Creating the directory would
    // hide that.
    if !unwritten.has_files {
        fs::create_dir_all(dir).await.map_err(StorageError::io("create directory", dir))?;
    }
    let has_new_files = unwritten.runs.iter().any(|run| run.synced == 0);
    let mut last = None;
    for run in unwritten.runs {
        let path = segment_path(dir, run.segment, "log");
        let file = open(&path, &run, direct).await?;
        write_run(&file, run).await.map_err(StorageError::io("write", &path))?;
        if sync {
            file.sync_data().await.map_err(StorageError::io("sync", &path))?;
        }
        last = Some(file);
    }
    if sync && has_new_files {
        fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
    }
    Ok(last)
}

/// Opens a segment's file, creating it only if it never had synced data. A missing or truncated file has lost
/// records, and must not be made to look intact.
async fn open(path: &Path, run: &SegmentRun, direct: DirectIo) -> Result<File, StorageError> {
    let options = OpenOptions::new().write(true).create(run.synced == 0);
    let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
    let length = file_length::checked(&file, path, run.synced).await?;
    file_length::discard_unwritten(&file, path, run.synced..length, direct).await?;
    Ok(file)
}

/// Writes a run, coalescing small batches into larger writes.
async fn write_run(file: &File, run: SegmentRun) -> std::io::Result<()> {
    let mut at = run.from;
    let mut gathered = BytesMut::new();
    for mut part in run.parts {
        // Skip the bytes that are already synced.
        let skip = run.synced.saturating_sub(at + gathered.len() as u64).min(part.len() as u64);
        if skip > 0 {
            at += skip;
            part = part.slice(skip as usize..);
        }
        if gathered.len() + part.len() > SEGMENT_WRITE_BYTES && !gathered.is_empty() {
            at = write(file, gathered.split().freeze(), at).await?;
        }
        if part.len() >= SEGMENT_WRITE_BYTES {
            at = write(file, part, at).await?;
        } else {
            gathered.extend_from_slice(&part);
        }
    }
    write(file, gathered.freeze(), at).await.map(drop)
}

async fn write(file: &File, bytes: Bytes, at: u64) -> std::io::Result<u64> {
    let end = at + bytes.len() as u64;
    if !bytes.is_empty() {
        file.write_at(bytes, at).await?;
    }
    reactor::yield_if_needed().await;
    Ok(end)
}
