//! The durable log of metadata records: `metadata/<base>.snapshot` and `metadata/<base>.log` in the data
//! directory.
//!
//! # Guarantees
//!
//! - [`MetadataLog::append`] returns once its batches are on disk. A batch is recovered entirely or not at
//!   all.
//! - A failed append is never recovered: after a failed sync, the file is durably truncated to its previous
//!   length. If that also fails, the state on disk is unknown ([`MetadataLogError::Indeterminate`]). No
//!   outcome may then be reported until the log is reopened.
//! - An append that was interrupted by a crash may or may not be recovered.
//! - Topics can be deleted on a full disk, because space is preallocated past the last frame. File systems
//!   release that space whenever the length is set, even to its current value, so an open log sets it only to
//!   roll back a failed sync.
//!
//! # Write order
//!
//! An append writes one frame in one piece and calls `fdatasync`. It then writes a *seal*, an empty frame,
//! without syncing. Only the last non-empty frame can therefore be torn, and only if no seal follows it.
//! Opening the log overwrites a torn frame with zeros, and later frames overwrite those. An invalid frame
//! that is followed by a valid one was durable once, so it is reported as corruption, with its position.
//!
//! A snapshot takes these steps:
//!
//! 1. Write the state to `<base>.snapshot.new` and a new log header to `<base>.log.new`, and sync both. A
//!    full disk at this point changes nothing.
//! 2. Rename the snapshot and then the log, syncing the directory after each.
//! 3. Remove the older files.
//!
//! At every moment there is thus a complete snapshot with its log, or without it if a crash came between the
//! renames. The highest base wins.

mod contents;
pub mod frame;
mod read_only;
mod reserve;
mod rewrite;

use std::io;
use std::path::{Path, PathBuf};

use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::records::{self, Record};
use reactor::OpenOptions;
use reactor::blocking::{self, File};
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::warn;

use crate::limits::{
    FRAME_BYTES_MAX, LOG_BYTES_BEFORE_SNAPSHOT, RESERVE_BYTES, RESERVE_BYTES_PER_PARTITION,
    SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_TEXT_BYTES,
};
pub use contents::{LogContents, LogItem};
use frame::{FRAME_HEADER_BYTES, FileHeader, FileKind, HEADER_BYTES};
use read_only::LatestSnapshot;

/// The records of one decision, which are written and applied atomically.
pub type MetadataBatch = Vec<Record>;

/// An open metadata log.
#[derive(Debug)]
pub struct MetadataLog {
    dir: PathBuf,
    header: FileHeader,
    file: File,
    log_bytes: u64,
    /// The log size above which the next snapshot is worthwhile.
    snapshot_bytes: u64,
    /// The sequence number of the last frame.
    sequence: u64,
    /// Whether the last frame is a seal that has not been synced.
    has_unsynced_seal: bool,
    /// The file position up to which disk space is known to be allocated.
    allocated_to: u64,
    /// Whether a failure to preallocate the reserve has already been logged.
    reserve_failure_logged: bool,
    /// The disk space to keep allocated past the end of the log.
    reserve_bytes: u64,
}

/// An error from opening or writing the metadata log.
#[derive(Debug, thiserror::Error)]
pub enum MetadataLogError {
    /// An I/O error occurred, and nothing was changed.
    #[error("{0}: {1}")]
    Io(PathBuf, #[source] io::Error),
    /// An I/O error occurred, and it is unknown what the next startup will find. The log must not be used
    /// further, and the write must be reported as neither successful nor failed.
    #[error("{0}: {1}")]
    Indeterminate(PathBuf, #[source] io::Error),
    /// A file is corrupt in a way that a crash cannot explain.
    #[error(
        "{0} is corrupt: {1}. Nothing was changed. On a standalone node, restore it from a backup; in a \
         cluster, never restore it, but replace this node's disk"
    )]
    Corrupt(PathBuf, String),
    /// The records, of this size in bytes, do not fit in one frame.
    #[error("{0} bytes of records do not fit in one frame")]
    TooLarge(usize),
}

impl MetadataLog {
    /// Opens the log in `dir`, creating the directory if necessary, and reads its contents.
    ///
    /// # Errors
    /// Fails on I/O errors and corruption.
    pub fn open(dir: &Path) -> Result<(Self, LogContents), MetadataLogError> {
        let mut contents = LogContents::default();
        let log = Self::open_with(dir, &mut |item| contents.add(item))?;
        Ok((log, contents))
    }

    /// Like [`Self::open`], but passes the contents to `visit` as they are decoded, instead of collecting them.
    ///
    /// # Errors
    /// Fails on I/O errors and corruption, possibly after some items were visited.
    pub fn open_with(dir: &Path, visit: &mut dyn FnMut(LogItem)) -> Result<Self, MetadataLogError> {
        blocking::create_dir_all(dir).map_err(io_error_at(dir))?;
        // Make the directory's own entry durable first. Otherwise its synced contents could be lost with it.
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_dir(parent)?;
        }
        let LatestSnapshot { base, snapshot_bytes, has_log } = read_only::read_latest_snapshot(dir, visit)?;
        let path = path_of(dir, base, "log");
        let (mut log, unsealed) = if has_log {
            let (log, unsealed) = read_log(&path, base, visit)?;
            (Self { dir: dir.to_owned(), snapshot_bytes, ..log }, unsealed)
        } else {
            (Self::create(dir, base, snapshot_bytes)?, UnsealedTail::default())
        };
        log.finish_open(&unsealed)?;
        remove_older(dir, base)?;
        Ok(log)
    }

    /// Writes batches in one frame and syncs it. They are durable when this returns.
    ///
    /// # Errors
    /// Fails if the write or sync fails. None of the batches is then stored, unless the error is
    /// [`MetadataLogError::Indeterminate`].
    pub fn append(&mut self, batches: &[MetadataBatch]) -> Result<(), MetadataLogError> {
        let payload = encode_batches(batches)?;
        let mut bytes = Vec::new();
        self.header.encode_frame(&mut bytes, self.sequence + 1, &payload);
        if let Err(error) = self.write(&bytes) {
            // The rollback has also released the preallocated space.
            self.allocated_to = 0;
            self.replenish_reserve();
            return Err(error);
        }
        self.advance(&bytes);
        self.has_unsynced_seal = self.seal();
        self.replenish_reserve();
        Ok(())
    }

    /// Returns which changes there is space for. On a full disk, half of the reserve is kept for deletions.
    pub fn capacity(&self) -> Capacity {
        if reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * RESERVE_BYTES) {
            return Capacity::Unrestricted;
        }
        let half = self.reserve_bytes / 2;
        // The allocation is unknown after a restart, so probe it. On a full disk, this succeeds only if the
        // space is already allocated.
        let has_half = self.allocated_to >= self.log_bytes + half
            || reserve::allocate(&self.file, self.log_bytes, half).is_ok();
        if has_half { Capacity::Changes } else { Capacity::DeletionsOnly }
    }

    /// Sizes the reserve for a cluster with this many partitions, so that elections continue on a full disk.
    pub fn resize_reserve(&mut self, partitions: usize) {
        let wanted =
            reserve::limit(&self.file, RESERVE_BYTES + partitions as u64 * RESERVE_BYTES_PER_PARTITION);
        // Grow the reserve only if the disk has enough free space.
        if wanted <= self.reserve_bytes
            || reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * wanted)
        {
            self.reserve_bytes = wanted;
            self.replenish_reserve();
        }
    }

    /// Preallocates space for appending `batches`.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn reserve_for(&self, batches: &[MetadataBatch]) -> Result<(), MetadataLogError> {
        let bytes = (encode_batches(batches)?.len() + 2 * FRAME_HEADER_BYTES) as u64;
        match reserve::allocate(&self.file, self.log_bytes, bytes) {
            Err(error) if is_no_space(&error) => {
                Err(MetadataLogError::Io(path_of(&self.dir, self.header.base, "log"), error))
            }
            // If the disk is failing, the append reports that.
            _ => Ok(()),
        }
    }

    /// Durably writes a frame at the end of the log, or durably leaves no frame there.
    fn write(&mut self, bytes: &[u8]) -> Result<(), MetadataLogError> {
        let path = path_of(&self.dir, self.header.base, "log");
        // A failed write leaves an incomplete frame, which the next frame overwrites or the next startup
        // clears.
        self.file.write_all_at(bytes, self.log_bytes).map_err(io_error_at(&path))?;
        let Err(error) = self.file.sync_data() else { return Ok(()) };
        let rolled_back = is_injected(InjectedBug::RejectedChangePersists) || self.roll_back().is_ok();
        Err(if rolled_back {
            MetadataLogError::Io(path, error)
        } else {
            MetadataLogError::Indeterminate(path, error)
        })
    }

    /// Durably truncates everything after the last good frame.
    ///
    /// The kernel may have dropped the pages whose sync failed, and a second sync would not report that. The
    /// length is file system metadata: once it is durable, no later byte counts.
    ///
    /// A seal that the failed sync should have persisted is also removed and rewritten, because it may have
    /// started a block that now [loses writes](rewrite).
    fn roll_back(&mut self) -> io::Result<()> {
        let with_seal = self.has_unsynced_seal && !is_injected(InjectedBug::FailedBlocksReused);
        if with_seal {
            self.sequence -= 1;
            self.log_bytes -= FRAME_HEADER_BYTES as u64;
        }
        self.file.set_len(self.log_bytes)?;
        self.file.sync_all()?;
        self.has_unsynced_seal = with_seal && self.seal();
        Ok(())
    }

    /// Writes a seal to mark the preceding frame as synced, and returns whether that succeeded. The log is
    /// valid without it, and the next frame overwrites a partial seal.
    fn seal(&mut self) -> bool {
        let mut bytes = Vec::new();
        self.header.encode_frame(&mut bytes, self.sequence + 1, &[]);
        let is_written = self.file.write_all_at(&bytes, self.log_bytes).is_ok();
        if is_written {
            self.advance(&bytes);
        }
        is_written
    }

    /// Tops up the preallocated reserve once part of it is used, if space is plentiful. Best effort.
    fn replenish_reserve(&mut self) {
        let is_plenty =
            || reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * self.reserve_bytes);
        if self.allocated_to >= self.log_bytes + self.reserve_bytes - RESERVE_BYTES / 2 || !is_plenty() {
            return;
        }
        match reserve::allocate(&self.file, self.log_bytes, self.reserve_bytes) {
            // Another writer took the free space first.
            Err(error) if is_no_space(&error) => return,
            // Warn only once: on a failing disk this happens after every append.
            Err(_) if self.reserve_failure_logged => {}
            Err(error) => {
                self.reserve_failure_logged = true;
                warn!(%error, "failed to preallocate space for the metadata log; will retry");
            }
            Ok(()) => self.reserve_failure_logged = false,
        }
        // If the file system rejected the request, retry only after the log has grown.
        self.allocated_to = self.log_bytes + self.reserve_bytes;
    }

    /// Accounts for a frame that was written.
    fn advance(&mut self, bytes: &[u8]) {
        self.sequence += 1;
        self.log_bytes += bytes.len() as u64;
    }

    /// Returns whether a snapshot is worthwhile: the log is larger than both a minimum size and the last
    /// snapshot.
    pub fn wants_snapshot(&self) -> bool {
        self.log_bytes > LOG_BYTES_BEFORE_SNAPSHOT.get().max(self.snapshot_bytes)
    }

    /// Replaces all batches so far with a snapshot of `state`, and starts a new log.
    ///
    /// # Errors
    /// After an I/O error before the snapshot is renamed, the current log stays in use, and the next attempt
    /// is due when it has grown. A later failure is [`MetadataLogError::Indeterminate`], because the next
    /// startup may load the snapshot and miss anything appended to the old log.
    pub fn snapshot(
        &mut self,
        version: u64,
        state: impl IntoIterator<Item = Record>,
    ) -> Result<(), MetadataLogError> {
        // The base always increases, so that no file name is reused.
        let base = self.sequence.max(self.header.base + 1);
        // Open everything before the rename. Running out of file descriptors afterward would be fatal,
        // although the disk is healthy.
        let renamed = open_dir(&self.dir).and_then(|dir_file| {
            let bytes = write_snapshot(&path_of(&self.dir, base, "snapshot.new"), base, version, state)?;
            let log = write_empty_log(&self.dir, base, ReservePolicy::Always)?;
            rename(&self.dir, base, "snapshot").map(|()| (dir_file, bytes, log))
        });
        let (dir_file, bytes, (header, log)) = renamed.inspect_err(|_| {
            for extension in ["snapshot.new", "log.new"] {
                let _ = blocking::remove_file(&path_of(&self.dir, base, extension));
            }
            self.snapshot_bytes = self.log_bytes + LOG_BYTES_BEFORE_SNAPSHOT.get();
        })?;
        let next = dir_file
            .sync_all()
            .map_err(io_error_at(&self.dir))
            .and_then(|()| Self::install(&self.dir, &dir_file, bytes, header, log));
        *self = next.map_err(|failure| match failure {
            MetadataLogError::Io(path, error) => MetadataLogError::Indeterminate(path, error),
            other => other,
        })?;
        // Leftovers are removed by the next snapshot or the next startup.
        let _ = remove_older(&self.dir, base);
        Ok(())
    }

    /// Creates an empty log atomically. If an interrupted snapshot has already prepared one, that is used.
    fn create(dir: &Path, base: u64, snapshot_bytes: u64) -> Result<Self, MetadataLogError> {
        let (header, log) = match open_prepared_log(dir, base) {
            Some(log) => log,
            None => write_empty_log(dir, base, ReservePolicy::IfSpaceIsPlentiful)?,
        };
        Self::install(dir, &open_dir(dir)?, snapshot_bytes, header, log)
    }

    /// Renames an empty log from [`write_empty_log`] into place and opens it.
    fn install(
        dir: &Path,
        dir_file: &File,
        snapshot_bytes: u64,
        header: FileHeader,
        file: File,
    ) -> Result<Self, MetadataLogError> {
        rename(dir, header.base, "log")?;
        dir_file.sync_all().map_err(io_error_at(dir))?;
        let (dir, log_bytes, sequence) = (dir.to_owned(), HEADER_BYTES as u64, header.base);
        Ok(Self {
            dir,
            header,
            file,
            log_bytes,
            snapshot_bytes,
            sequence,
            has_unsynced_seal: false,
            allocated_to: 0,
            reserve_failure_logged: false,
            reserve_bytes: RESERVE_BYTES,
        })
    }

    /// Clears a torn tail and makes what was read durable, because a killed process may have left it only in
    /// the page cache.
    ///
    /// Unsealed bytes are written again, because their sync may have failed and another sync alone would not
    /// persist them. The same applies to the file length, which appending a seal changes.
    fn finish_open(&mut self, unsealed: &UnsealedTail) -> Result<(), MetadataLogError> {
        let path = path_of(&self.dir, self.header.base, "log");
        let old = rewrite::copy_if_suspect(&self.dir, self.header.base, unsealed)?.map(|(copy, old)| {
            self.file = copy;
            old
        });
        self.replenish_reserve();
        self.file.write_all_at(&unsealed.bytes, unsealed.position).map_err(io_error_at(&path))?;
        self.file.write_all_at(&vec![0; unsealed.torn_bytes], self.log_bytes).map_err(io_error_at(&path))?;
        self.file.sync_all().map_err(io_error_at(&path))?;
        if unsealed.needs_seal {
            if !self.seal() {
                self.file.set_len(self.log_bytes).map_err(io_error_at(&path))?;
            }
            self.file.sync_all().map_err(io_error_at(&path))?;
        }
        sync_dir(&self.dir).map(|()| old.into_iter().for_each(blocking::BackupLink::release))
    }
}

/// Which decisions the log has space for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Capacity {
    /// Only deletions, which free space.
    DeletionsOnly,
    /// Also changes to existing topics, such as a shorter retention, which frees space too.
    Changes,
    /// Everything: the disk is not full.
    Unrestricted,
}

impl Capacity {
    /// Returns the capacity that the records of one decision require.
    pub fn needed_by(records: &[Record]) -> Capacity {
        let need = |record: &Record| match record {
            Record::RemoveTopic { .. } => Capacity::DeletionsOnly,
            Record::Messaging(record) if record.is_removal() => Capacity::DeletionsOnly,
            // MQTT works without summaries, so they must not use up the reserve.
            Record::Messaging(record) if matches!(**record, MessagingRecord::RouteSummary { .. }) => {
                Capacity::Unrestricted
            }
            Record::Topic { .. } => Capacity::Unrestricted,
            // This is a new partition. Leader and ISR changes of existing ones must be possible on a full
            // disk.
            Record::Partition { state, .. } if state.leader_epoch == 0 && state.isr_version == 0 => {
                Capacity::Unrestricted
            }
            _ => Capacity::Changes,
        };
        records.iter().map(need).max().unwrap_or(Capacity::DeletionsOnly)
    }
}

/// When to preallocate disk space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReservePolicy {
    IfSpaceIsPlentiful,
    Always,
}

fn read_snapshot(path: &Path, base: u64, visit: &mut dyn FnMut(LogItem)) -> Result<u64, MetadataLogError> {
    let bytes = blocking::read(path).map_err(io_error_at(path))?;
    let corrupt = |reason: String| MetadataLogError::Corrupt(path.to_owned(), reason);
    let header = FileHeader::decode(&bytes).map_err(|bad| corrupt(bad.to_string()))?;
    if header.kind != FileKind::Snapshot || header.base != base {
        return Err(corrupt("the header does not match the file name".to_owned()));
    }
    let mut position = HEADER_BYTES;
    loop {
        let frame = header.decode_frame(&bytes[position..]);
        let frame = frame.ok_or_else(|| corrupt(format!("invalid frame at byte {position}")))?;
        position += frame.size();
        // The last frame is empty, and its sequence number is the image version.
        if frame.payload.is_empty() {
            visit(LogItem::SnapshotEnd(frame.sequence));
            break;
        }
        decode_batches(frame.payload)
            .map_err(corrupt)?
            .into_iter()
            .map(LogItem::Snapshot)
            .for_each(&mut *visit);
    }
    if position == bytes.len() {
        Ok(bytes.len() as u64)
    } else {
        Err(corrupt(format!("trailing data at byte {position}")))
    }
}

/// The tail of a log that no seal confirms as synced.
#[derive(Default)]
struct UnsealedTail {
    position: u64,
    bytes: Vec<u8>,
    /// Whether the last frame has a payload, and so lacks its seal.
    needs_seal: bool,
    /// The number of bytes after the last frame that do not form a frame.
    torn_bytes: usize,
    /// The file length, including torn bytes and zeros.
    file_bytes: u64,
}

fn read_log(
    path: &Path,
    base: u64,
    visit: &mut dyn FnMut(LogItem),
) -> Result<(MetadataLog, UnsealedTail), MetadataLogError> {
    let mut bytes = blocking::read(path).map_err(io_error_at(path))?;
    let corrupt = |reason: String| MetadataLogError::Corrupt(path.to_owned(), reason);
    let header = FileHeader::decode(&bytes).map_err(|bad| corrupt(bad.to_string()))?;
    if header.kind != FileKind::Log || header.base != base {
        return Err(corrupt("the header does not match the file name".to_owned()));
    }
    let (mut position, mut sequence) = (HEADER_BYTES, base);
    let (mut unsealed, mut needs_seal, mut torn_bytes) = (HEADER_BYTES, false, 0);
    while position < bytes.len() {
        restore_seal(&header, &mut bytes[position..], sequence + 1);
        let Some(frame) = header.decode_frame(&bytes[position..]) else {
            if header.find_frame(&bytes[position + 1..]).is_some() {
                return Err(corrupt(format!("invalid frame at byte {position}, followed by valid frames")));
            }
            if bytes[position..].iter().any(|byte| *byte != 0) {
                torn_bytes = bytes.len() - position;
                visit(LogItem::TornTail(torn_bytes as u64));
            }
            break;
        };
        if frame.sequence != sequence + 1 {
            let actual = frame.sequence;
            return Err(corrupt(format!("at byte {position}, frame {actual} follows frame {sequence}")));
        }
        sequence = frame.sequence;
        decode_batches(frame.payload).map_err(corrupt)?.into_iter().map(LogItem::Batch).for_each(&mut *visit);
        needs_seal = !frame.payload.is_empty();
        if !needs_seal {
            unsealed = position;
        }
        position += frame.size();
    }
    let file = File::open(path, &OpenOptions::new().write(true)).map_err(io_error_at(path))?;
    let (dir, log_bytes) = (PathBuf::new(), position as u64);
    let unsealed_bytes = bytes[unsealed..position].to_vec();
    let unsealed = UnsealedTail {
        position: unsealed as u64,
        bytes: unsealed_bytes,
        needs_seal,
        torn_bytes,
        file_bytes: bytes.len() as u64,
    };
    Ok((
        MetadataLog {
            dir,
            header,
            file,
            log_bytes,
            snapshot_bytes: 0,
            sequence,
            has_unsynced_seal: false,
            allocated_to: 0,
            reserve_failure_logged: false,
            reserve_bytes: RESERVE_BYTES,
        },
        unsealed,
    ))
}

/// Reconstructs a missing seal at the start of `bytes`.
///
/// Seals are not synced on their own, so a power loss can drop one and keep the following frame. A seal's
/// content follows from its position.
fn restore_seal(header: &FileHeader, bytes: &mut [u8], sequence: u64) {
    let following = bytes.get(FRAME_HEADER_BYTES..).and_then(|following| header.decode_frame(following));
    if header.decode_frame(bytes).is_none() && following.is_some_and(|frame| frame.sequence == sequence + 1) {
        let mut seal = Vec::new();
        header.encode_frame(&mut seal, sequence, &[]);
        bytes[..FRAME_HEADER_BYTES].copy_from_slice(&seal);
    }
}

/// Writes an empty log under its temporary name. With [`ReservePolicy::Always`], it fails unless the full
/// reserve can be preallocated.
fn write_empty_log(
    dir: &Path,
    base: u64,
    policy: ReservePolicy,
) -> Result<(FileHeader, File), MetadataLogError> {
    let new = path_of(dir, base, "log.new");
    let header =
        FileHeader { kind: FileKind::Log, base, id: blocking::random_bytes().map_err(io_error_at(&new))? };
    let _ = blocking::remove_file(&new);
    let options = OpenOptions::new().write(true).create_new(true);
    let file = File::open(&new, &options).map_err(io_error_at(&new))?;
    // Always preallocate before the first write: ext4 with `inline_data` (Linux 7.3) loses synced data in a
    // file that was preallocated while its content was stored in the inode.
    let preallocated = reserve::allocate(
        &file,
        0,
        if policy == ReservePolicy::Always { RESERVE_BYTES } else { HEADER_BYTES as u64 },
    );
    preallocated
        .or_else(|error| if is_no_space(&error) { Err(error) } else { Ok(()) })
        .map_err(io_error_at(&new))?;
    file.write_all_at(&header.encode(), 0).and_then(|()| file.sync_all()).map_err(io_error_at(&new))?;
    Ok((header, file))
}

/// Opens the temporary log that [`write_empty_log`] prepared for a snapshot. It was durable before the
/// snapshot was renamed.
fn open_prepared_log(dir: &Path, base: u64) -> Option<(FileHeader, File)> {
    let new = path_of(dir, base, "log.new");
    let bytes =
        blocking::read(&new).ok().filter(|bytes| bytes.iter().skip(HEADER_BYTES).all(|byte| *byte == 0))?;
    let header = FileHeader::decode(&bytes).ok()?;
    let matches_base = header.kind == FileKind::Log && header.base == base;
    let file = File::open(&new, &OpenOptions::new().write(true)).ok().filter(|_| matches_base)?;
    // An earlier process may have left it only in the page cache.
    file.write_all_at(&bytes, 0).and_then(|()| file.sync_all()).ok()?;
    Some((header, file))
}

/// Renames a synced temporary file to its final name. The caller must sync the directory.
fn rename(dir: &Path, base: u64, extension: &str) -> Result<(), MetadataLogError> {
    let path = path_of(dir, base, extension);
    blocking::rename(&path_of(dir, base, &format!("{extension}.new")), &path).map_err(io_error_at(&path))
}

/// Writes and syncs a snapshot under its temporary name. Returns its size in bytes.
fn write_snapshot(
    new: &Path,
    base: u64,
    version: u64,
    state: impl IntoIterator<Item = Record>,
) -> Result<u64, MetadataLogError> {
    let header = FileHeader {
        kind: FileKind::Snapshot,
        base,
        id: blocking::random_bytes().map_err(io_error_at(new))?,
    };
    let mut bytes = header.encode().to_vec();
    let options = OpenOptions::new().write(true).create(true).truncate(true);
    let file = File::open(new, &options).map_err(io_error_at(new))?;
    let mut size = 0;
    for (index, part) in split_into_frames(state).enumerate() {
        header.encode_frame(&mut bytes, index as u64 + 1, &encode_batches(&[part])?);
        file.write_all_at(&bytes, size).map_err(io_error_at(new))?;
        size += bytes.len() as u64;
        bytes.clear();
    }
    header.encode_frame(&mut bytes, version, &[]);
    file.write_all_at(&bytes, size).and_then(|()| file.sync_all()).map_err(io_error_at(new))?;
    Ok(size + bytes.len() as u64)
}

/// Splits a snapshot's records into frames.
pub(super) fn split_into_frames(
    state: impl IntoIterator<Item = Record>,
) -> impl Iterator<Item = MetadataBatch> {
    let mut remaining = state.into_iter().peekable();
    std::iter::from_fn(move || {
        let (mut frame, mut bytes) = (Vec::new(), 0);
        while frame.len() < SNAPSHOT_FRAME_RECORDS
            && let Some(record) = remaining.next_if(|record| {
                frame.is_empty() || bytes + record.text_bytes() <= SNAPSHOT_FRAME_TEXT_BYTES
            })
        {
            bytes += record.text_bytes();
            frame.push(record);
        }
        (!frame.is_empty()).then_some(frame)
    })
}

/// Encodes batches back to back, each with a length prefix.
pub(super) fn encode_batches(batches: &[impl AsRef<[Record]>]) -> Result<Vec<u8>, MetadataLogError> {
    let mut payload = Vec::new();
    for batch in batches {
        let bytes = records::encode(batch.as_ref())
            .map_err(|bad| MetadataLogError::Corrupt(PathBuf::new(), bad.to_string()))?;
        payload.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        payload.extend_from_slice(&bytes);
        if payload.len() > FRAME_BYTES_MAX {
            return Err(MetadataLogError::TooLarge(payload.len()));
        }
    }
    Ok(payload)
}

pub(super) fn decode_batches(mut payload: &[u8]) -> Result<Vec<MetadataBatch>, String> {
    let mut batches = Vec::new();
    while !payload.is_empty() {
        let (length, rest) = payload.split_first_chunk::<4>().ok_or("a frame contains a truncated batch")?;
        let length = u32::from_le_bytes(*length) as usize;
        let (batch, rest) = rest.split_at_checked(length).ok_or("a frame contains a truncated batch")?;
        batches.push(records::decode(batch).map_err(|bad| bad.to_string())?);
        payload = rest;
    }
    Ok(batches)
}

/// Returns the bases of the files with this extension, in ascending order.
fn list_bases(dir: &Path, extension: &str) -> Result<Vec<u64>, MetadataLogError> {
    let mut bases = Vec::new();
    for entry in reactor::fs::read_dir(dir).map_err(io_error_at(dir))? {
        let number =
            entry.name.to_str().and_then(|name| name.split_once('.')).filter(|(_, rest)| *rest == extension);
        bases.extend(number.and_then(|(number, _)| number.parse::<u64>().ok()));
    }
    bases.sort_unstable();
    Ok(bases)
}

/// Removes the files that the snapshot at `base` replaces, and all temporary files.
fn remove_older(dir: &Path, base: u64) -> Result<(), MetadataLogError> {
    let mut old = Vec::new();
    for extension in ["log.new", "snapshot.new"] {
        old.extend(
            list_bases(dir, extension)?.into_iter().map(|file_base| path_of(dir, file_base, extension)),
        );
    }
    for extension in ["log", "log.old", "snapshot"] {
        let bases = list_bases(dir, extension)?;
        old.extend(
            bases
                .into_iter()
                .filter(|file_base| *file_base < base)
                .map(|file_base| path_of(dir, file_base, extension)),
        );
    }
    old.into_iter().try_for_each(|path| blocking::remove_file(&path).map_err(io_error_at(&path)))
}

fn path_of(dir: &Path, base: u64, extension: &str) -> PathBuf {
    dir.join(format!("{base:020}.{extension}"))
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn open_dir(dir: &Path) -> Result<File, MetadataLogError> {
    File::open(dir, &OpenOptions::new().read(true)).map_err(io_error_at(dir))
}

fn sync_dir(dir: &Path) -> Result<(), MetadataLogError> {
    blocking::sync_dir(dir).map_err(io_error_at(dir))
}

fn io_error_at(path: &Path) -> impl FnOnce(io::Error) -> MetadataLogError {
    let path = path.to_owned();
    move |error| MetadataLogError::Io(path, error)
}

#[cfg(test)]
mod tests;
