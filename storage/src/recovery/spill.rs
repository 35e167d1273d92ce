//! What replay holds in memory is bounded, however large the ring: when that is more than the bytes which may wait for writeback and
//! those that are kept for readers, segments get what they lack.
//!
//! Nothing changes its meaning by that: a checkpoint that says how far the files are is written when all is replayed. Until then a
//! crash leaves in them what the ring has too, behind what the last checkpoint calls safe, and never other bytes before that.
//!
//! Crash order: data → sync of the files, or of their file system → memory gives them up → the checkpoint of the start.
//!
//! Best effort: a log whose file cannot be written stays in memory, and whoever writes it next meets what is wrong. So does every
//! log when there is no space.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use reactor::{File, OpenOptions, fs};

use super::replay::{Lacking, Replay, Run};
use crate::error::StorageError;
use crate::limits::{BLOCK, SEGMENT_WRITE_BYTES};
use crate::options::StoreOptions;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::log_dir;
use crate::types::LogId;
use crate::writeback::{cut_unsynced, length_with};

/// What replay has taken from the ring since memory was last relieved.
pub(super) struct Spill<'a> {
    options: &'a StoreOptions,
    /// The newest commit that is known to be durable. No file says anything of a later one: a power cut may take it yet, and then
    /// nobody would know whose the file is.
    durable: u64,
    held: u64,
    /// Logs with bytes of it.
    logs: Vec<LogId>,
    /// The newest commit of which no buffer is held.
    since: u64,
    /// Open since before the first write, where it can be synced as a whole.
    file_system: Option<File>,
    begun: bool,
    /// Files are written no more: there is no space, or nobody knows which of them have failed.
    gives_up: bool,
    /// The most that was held at a time.
    pub(super) held_max: u64,
    /// How often segments have got something.
    pub(super) relieved: u64,
}

impl<'a> Spill<'a> {
    pub(super) fn new(options: &'a StoreOptions, durable: u64) -> Self {
        Self {
            options,
            durable,
            held: 0,
            logs: Vec::new(),
            since: 0,
            file_system: None,
            begun: false,
            gives_up: false,
            held_max: 0,
            relieved: 0,
        }
    }

    /// Notes that these logs hold a commit of so many bytes; true when that is too much.
    pub(super) fn holds(&mut self, replay: &Replay<'_>, sequence: u64, bytes: u64, logs: &[LogId]) -> bool {
        if !logs.is_empty() {
            // Aligned memory has a block more.
            self.held += bytes + BLOCK;
            self.logs.extend(logs);
        }
        self.held_max = self.held_max.max(self.held + replay.kept_bytes());
        self.held > self.options.dirty_bytes + self.options.tail_bytes && sequence <= self.durable
    }

    /// Afterwards no buffer of this commit is held, or of those before. Segments lose what they have behind it: the caller knows that
    /// the ring has all of that.
    pub(super) async fn relieve(
        &mut self,
        replay: &mut Replay<'_>,
        sequence: u64,
    ) -> Result<(), StorageError> {
        let mut logs = std::mem::take(&mut self.logs);
        logs.sort_unstable();
        logs.dedup();
        if !self.gives_up {
            self.write(replay, &logs).await?;
        }
        for log in logs {
            replay.let_go(log, self.since);
            reactor::give_way().await;
        }
        (self.held, self.since) = (0, sequence);
        Ok(())
    }

    /// Writes what segments lack of these logs, of each a block at least: less stays in memory, as while the broker runs.
    async fn write(&mut self, replay: &mut Replay<'_>, logs: &[LogId]) -> Result<(), StorageError> {
        let topics = self.options.topics_dir();
        if !std::mem::replace(&mut self.begun, true) {
            self.file_system = crate::writeback::shared_sync::open(self.options).await?;
        }
        // The reserve is for those who must go on.
        let free = fs::free_space(&topics).map_err(StorageError::io("look at", &topics))?;
        if free < self.options.free_bytes_min + self.held {
            self.gives_up = true;
            return Ok(());
        }
        let mut due = Vec::new();
        for log in logs {
            let lacking = replay.lacking(*log).filter(|lacking| lacking.bytes() >= BLOCK);
            due.extend(lacking.map(|lacking| (*log, lacking)));
            reactor::give_way().await;
        }
        let files: usize = due.iter().map(|(_, lacking)| lacking.runs.len()).sum();
        let shared_sync = self.file_system.as_ref().filter(|_| files >= self.options.shared_sync_from.max(1));
        let (mut written, mut last) = (Vec::with_capacity(due.len()), None);
        for (log, lacking) in due {
            let dir = log_dir(self.options, log, &lacking.name);
            let to = lacking.to;
            match write_log(&dir, lacking, shared_sync.is_none()).await {
                Ok(file) => {
                    last = file.or(last);
                    written.push((log, to));
                }
                Err(error) if error.is_no_space() => {
                    self.gives_up = true;
                    break;
                }
                Err(_) => replay.keep(log),
            }
        }
        let synced = match (shared_sync, last) {
            // As in `shared_sync`: the second flushes the device. Nobody says whose writes have failed.
            (Some(all), Some(last)) => match fs::sync_file_system(all).await {
                Ok(()) => last.sync_data().await,
                failed => failed,
            },
            (None, Some(_)) => fs::sync_dir(&topics).await,
            (_, None) => Ok(()),
        };
        if synced.is_err() {
            self.gives_up = true;
            return Ok(());
        }
        self.relieved += u64::from(!written.is_empty());
        for (log, to) in written {
            replay.written(log, to);
        }
        Ok(())
    }
}

/// Writes the bytes of one log, durably if nobody else sees to that; answers the last file.
async fn write_log(dir: &Path, lacking: Lacking, sync: bool) -> Result<Option<File>, StorageError> {
    // A folder with files that is not there is elsewhere, as when a disk is not mounted: another one would hide what it lacks.
    if !lacking.has_files {
        fs::create_dir_all(dir).await.map_err(StorageError::io("make folder", dir))?;
    }
    let (mut last, named) = (None, lacking.runs.iter().any(|run| run.safe == 0));
    for run in lacking.runs {
        let path = segment_path(dir, run.segment, "log");
        let file = open(&path, &run).await?;
        write_run(&file, run).await.map_err(StorageError::io("write", &path))?;
        if sync {
            file.sync_data().await.map_err(StorageError::io("sync", &path))?;
        }
        last = Some(file);
    }
    if sync && named {
        fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
    }
    Ok(last)
}

/// Opens a segment's file, which is made only if nothing was ever synced into it: one that is missing or cut has lost records, and
/// must not look whole.
async fn open(path: &Path, run: &Run) -> Result<File, StorageError> {
    let options = OpenOptions::new().write(true).create(run.safe == 0);
    let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
    let length = length_with(&file, path, run.safe).await?;
    cut_unsynced(&file, path, run.safe.max(run.from)..length).await?;
    Ok(file)
}

/// Small batches are gathered into larger writes.
async fn write_run(file: &File, run: Run) -> std::io::Result<()> {
    let mut at = run.from;
    let mut gathered = BytesMut::new();
    for mut part in run.parts {
        // What was synced before stays as it is.
        let known = run.safe.saturating_sub(at + gathered.len() as u64).min(part.len() as u64);
        if known > 0 {
            at += known;
            part = part.slice(known as usize..);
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
    reactor::give_way().await;
    Ok(end)
}
