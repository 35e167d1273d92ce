//! The durable log of metadata records: `metadata/<base>.snapshot` and `metadata/<base>.log` in the data folder.
//!
//! Contract: [`MetadataLog::append`] returns when its groups are on disk, and a group is found again as a whole or
//! not at all. What it refuses is not found again: after a failed sync the file is cut to where it was, durably. When that fails
//! too nobody knows what is on disk ([`LogError::Unknown`]), and nobody may be told anything; opening the log again tells. What no
//! life returned from may be found again or not. A full disk is no fault: the file has disk space behind its last frame, so that
//! topics can be deleted then, whatever others do with the disk. So nothing here sets its length while it is in use, not to what it is
//! either, but to take back a frame whose sync failed: file systems give such space back then.
//!
//! Order on a crash. Append: one frame a sync, written in one piece, then fdatasync; then, not synced, a *seal*: an empty
//! frame. So only the last frame with content can be torn, and only when no seal is behind it; it becomes zeros when the log is
//! opened, which the next frames go over. A damaged frame with a whole one behind it was durable once: that is corruption, and is refused with its place. Snapshot:
//! the state goes to `<base>.snapshot.new` and the header of a new log to `<base>.log.new`, fsync of both, so that a disk that is full
//! leaves all as it was; then the one gets its name, then the other, each with an fsync of the folder, and only then the older
//! files are removed. So at each moment one snapshot is whole with the log of its
//! base, or without one when the crash came between the two; the highest base holds.

mod anew;
pub mod frame;
mod look;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use reactor::OpenOptions;
use reactor::blocking::{self, File};
use reactor::planted::{Planted, planted};
use tracing::warn;

use crate::control::limits::{
    FRAME_BYTES_MAX, LOG_BYTES_BEFORE_SNAPSHOT, RESERVE_BYTES, RESERVE_BYTES_A_PARTITION,
    SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_TEXT_BYTES,
};
use crate::metadata::records::{self, Record};
use frame::{FRAME_HEADER_BYTES, FileHeader, FileKind, HEADER_BYTES};

/// A group of records: one decision.
pub type Group = Vec<Record>;

/// The open log.
#[derive(Debug)]
pub struct MetadataLog {
    dir: PathBuf,
    header: FileHeader,
    file: File,
    log_bytes: u64,
    /// A log that is longer is worth the next snapshot.
    snapshot_bytes: u64,
    /// The number of the last frame.
    sequence: u64,
    /// The last frame is a seal that was not synced yet.
    is_seal_new: bool,
    /// Up to where the file has disk space, as far as is known.
    room_to: u64,
    /// That has been said.
    has_no_reserve: bool,
    /// How much it is to have behind its end.
    reserve_bytes: u64,
}

/// What was found when the log was opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The state of the snapshot, as groups that build it from nothing.
    pub snapshot: Vec<Group>,
    /// How many groups the snapshot stands for.
    pub snapshot_version: u64,
    /// The groups since then.
    pub groups: Vec<Group>,
    /// Bytes of a torn last frame that were cut.
    pub cut_bytes: u64,
}

/// Why the log cannot be opened or written.
#[derive(Debug)]
pub enum LogError {
    /// The operating system refused, and nothing is changed.
    Io(PathBuf, io::Error),
    /// It refused, and what the next start finds is not known. The log must not be used any more, nor what it was to say be believed
    /// or denied.
    Unknown(PathBuf, io::Error),
    /// A file is damaged in a place that a crash does not explain.
    Corrupt(PathBuf, String),
    /// One decision has more records than a frame holds.
    TooLarge(usize),
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) | Self::Unknown(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Corrupt(path, what) => {
                write!(
                    f,
                    "{} is corrupt, {what}; restore it from a copy, nothing was changed (in a cluster never: replace the disk of this node)",
                    path.display()
                )
            }
            Self::TooLarge(bytes) => write!(f, "{bytes} bytes of records do not fit in one frame"),
        }
    }
}

impl std::error::Error for LogError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(_, error) | Self::Unknown(_, error) => Some(error),
            Self::Corrupt(..) | Self::TooLarge(_) => None,
        }
    }
}

impl MetadataLog {
    /// Opens the log in a folder, which is made when it is missing, and reads all that is in it.
    ///
    /// # Errors
    /// What the operating system refuses, and corruption.
    pub fn open(dir: &Path) -> Result<(Self, Found), LogError> {
        blocking::create_dir_all(dir).map_err(at(dir))?;
        // The folder's own name comes first: what is durable in it would be lost with it.
        if let Some(above) = dir.parent().filter(|above| !above.as_os_str().is_empty()) {
            sync_dir(above)?;
        }
        let (snapshots, logs) = (bases(dir, "snapshot")?, bases(dir, "log")?);
        let base = snapshots.last().copied().unwrap_or(0);
        if let Some(stray) = logs.iter().find(|log| **log > base) {
            let path = path_of(dir, *stray, "log");
            return Err(LogError::Corrupt(path, "its snapshot is missing".to_owned()));
        }
        if logs.is_empty() && !snapshots.is_empty() {
            // The older log goes only when the newer one is there.
            let path = path_of(dir, base, "snapshot");
            return Err(LogError::Corrupt(path, "the log that follows it is missing".to_owned()));
        }
        let mut found = Found::default();
        let mut snapshot_bytes = 0;
        if !snapshots.is_empty() {
            snapshot_bytes = read_snapshot(&path_of(dir, base, "snapshot"), base, &mut found)?;
        }
        let path = path_of(dir, base, "log");
        let (mut log, unsealed) = if logs.contains(&base) {
            let (log, unsealed) = read_log(&path, base, &mut found)?;
            (Self { dir: dir.to_owned(), snapshot_bytes, ..log }, unsealed)
        } else {
            (Self::create(dir, base, snapshot_bytes)?, Unsealed::default())
        };
        log.finish_open(&unsealed)?;
        remove_older(dir, base)?;
        Ok((log, found))
    }

    /// Writes groups in one frame and syncs it. They are durable when this returns.
    ///
    /// # Errors
    /// A failed write or sync: nothing of the groups is left, unless it is [`LogError::Unknown`].
    pub fn append(&mut self, groups: &[Group]) -> Result<(), LogError> {
        let payload = encode_groups(groups)?;
        let mut bytes = Vec::new();
        self.header.put_frame(&mut bytes, self.sequence + 1, &payload);
        if let Err(error) = self.write(&bytes) {
            // What was taken back took the room behind it along.
            self.room_to = 0;
            self.keep_room(Ask::WhenPlenty);
            return Err(error);
        }
        self.count(&bytes);
        self.is_seal_new = self.seal();
        self.keep_room(Ask::WhenPlenty);
        Ok(())
    }

    /// What there is room for: on a full disk half of what the file has behind its end is for deletions alone.
    pub fn room(&self) -> Room {
        if reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * RESERVE_BYTES) {
            return Room::ForAll;
        }
        let half = self.reserve_bytes / 2;
        // After a start it is not known what the file has. It is asked for what it has already, or else for what nobody has.
        let has_half =
            self.room_to >= self.log_bytes + half || self.file.keep_space(self.log_bytes, half).is_ok();
        if has_half { Room::ForChanges } else { Room::ForDeletions }
    }

    /// Of a node of a cluster, which has so many: their elections go on when the disk is full.
    pub fn keep_room_for(&mut self, partitions: usize) {
        let wanted = RESERVE_BYTES + partitions as u64 * RESERVE_BYTES_A_PARTITION;
        // No more than it can get.
        if wanted <= self.reserve_bytes
            || reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * wanted)
        {
            self.reserve_bytes = wanted;
            self.keep_room(Ask::WhenPlenty);
        }
    }

    /// Sees to it that an append of these groups finds room.
    ///
    /// # Errors
    /// There is none.
    pub fn make_room_for(&self, groups: &[Group]) -> Result<(), LogError> {
        let bytes = (encode_groups(groups)?.len() + 2 * FRAME_HEADER_BYTES) as u64;
        match self.file.keep_space(self.log_bytes, bytes) {
            Err(error) if is_no_space(&error) => {
                Err(LogError::Io(path_of(&self.dir, self.header.base, "log"), error))
            }
            // Others say only that this file system cannot promise it.
            _ => Ok(()),
        }
    }

    /// Writes behind the last frame, durably, or leaves no frame there, as durably.
    fn write(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        let path = path_of(&self.dir, self.header.base, "log");
        // What comes of a write that fails is not whole: the next frame goes over it, or a start clears it.
        self.file.write_all_at(bytes, self.log_bytes).map_err(at(&path))?;
        let Err(error) = self.file.sync_data() else { return Ok(()) };
        let is_gone = planted(Planted::RefusedStays) || self.take_back().is_ok();
        Err(if is_gone { LogError::Io(path, error) } else { LogError::Unknown(path, error) })
    }

    /// Cuts what is behind the last frame, durably. The kernel may have dropped bytes whose sync failed, and another sync would say
    /// nothing of them. The length is the file system's own: once it is on disk, no byte behind it counts.
    ///
    /// A seal that this sync was to write goes too, and is made again: it may have begun a block, which [keeps nothing](anew) now.
    fn take_back(&mut self) -> io::Result<()> {
        let with_seal = self.is_seal_new && !planted(Planted::FailedBlocksKept);
        if with_seal {
            self.sequence -= 1;
            self.log_bytes -= FRAME_HEADER_BYTES as u64;
        }
        self.file.set_len(self.log_bytes)?;
        self.file.sync_all()?;
        self.is_seal_new = with_seal && self.seal();
        Ok(())
    }

    /// Says behind a synced frame that it was whole. The log is as good without, and the next frame goes over what came of it.
    fn seal(&mut self) -> bool {
        let mut bytes = Vec::new();
        self.header.put_frame(&mut bytes, self.sequence + 1, &[]);
        let is_written = self.file.write_all_at(&bytes, self.log_bytes).is_ok();
        if is_written {
            self.count(&bytes);
        }
        is_written
    }

    /// Gives the file disk space behind its last frame, when some of it is used. Best effort.
    fn keep_room(&mut self, ask: Ask) {
        let is_plenty =
            || reactor::fs::free_space(&self.dir).is_ok_and(|free| free >= 2 * self.reserve_bytes);
        if self.room_to >= self.log_bytes + self.reserve_bytes - RESERVE_BYTES / 2
            || ask == Ask::WhenPlenty && !is_plenty()
        {
            return;
        }
        match self.file.keep_space(self.log_bytes, self.reserve_bytes) {
            // Somebody else was faster.
            Err(error) if is_no_space(&error) => return,
            // On a disk that fails every append is followed by this.
            Err(_) if self.has_no_reserve => {}
            Err(error) => {
                self.has_no_reserve = true;
                warn!(%error, "no reserve for the metadata log, to be tried again");
            }
            Ok(()) => self.has_no_reserve = false,
        }
        // If this file system refuses it, the next try comes when the log has grown.
        self.room_to = self.log_bytes + self.reserve_bytes;
    }

    /// Another frame is in the log.
    fn count(&mut self, bytes: &[u8]) {
        self.sequence += 1;
        self.log_bytes += bytes.len() as u64;
    }

    /// Whether the log has grown so long that a snapshot pays: longer than a floor and than the last snapshot.
    pub fn wants_snapshot(&self) -> bool {
        self.log_bytes > LOG_BYTES_BEFORE_SNAPSHOT.get().max(self.snapshot_bytes)
    }

    /// Replaces all groups so far by records that build the same state, and starts a new log.
    ///
    /// # Errors
    /// What the operating system refuses. Until the snapshot has its name the log goes on as it is, and the next try comes when it has
    /// grown. What fails later is [`LogError::Unknown`]: the next start may go on from the snapshot, and not see what came behind it.
    pub fn snapshot(&mut self, version: u64, state: &[Record]) -> Result<(), LogError> {
        // At least one frame lies between two snapshots, so that no name is used twice.
        let base = self.sequence.max(self.header.base + 1);
        // Once the snapshot has its name nothing is opened: there may be no descriptor then, and that is no fault of the disk.
        let named = open_dir(&self.dir).and_then(|folder| {
            let bytes = write_snapshot(&path_of(&self.dir, base, "snapshot.new"), base, version, state)?;
            let log = write_log(&self.dir, base, Ask::Always)?;
            rename(&self.dir, base, "snapshot").map(|()| (folder, bytes, log))
        });
        let (folder, bytes, log) = named.inspect_err(|_| {
            for ending in ["snapshot.new", "log.new"] {
                let _ = blocking::remove_file(&path_of(&self.dir, base, ending));
            }
            self.snapshot_bytes = self.log_bytes + LOG_BYTES_BEFORE_SNAPSHOT.get();
        })?;
        let next = folder
            .sync_all()
            .map_err(at(&self.dir))
            .and_then(|()| Self::begin((&self.dir, &folder), bytes, log));
        *self = next.map_err(|failure| match failure {
            LogError::Io(path, error) => LogError::Unknown(path, error),
            other => other,
        })?;
        // What is left of them the next snapshot removes, or the next start.
        let _ = remove_older(&self.dir, base);
        Ok(())
    }

    /// An empty log under its name, whole from the first moment on: that which a snapshot had made, if it came no further.
    fn create(dir: &Path, base: u64, snapshot_bytes: u64) -> Result<Self, LogError> {
        let log = match unnamed_log(dir, base) {
            Some(log) => log,
            None => write_log(dir, base, Ask::WhenPlenty)?,
        };
        Self::begin((dir, &open_dir(dir)?), snapshot_bytes, log)
    }

    /// Goes on with an empty log that [`write_log`] has written.
    fn begin(
        (dir, folder): (&Path, &File),
        snapshot_bytes: u64,
        (header, file): (FileHeader, File),
    ) -> Result<Self, LogError> {
        rename(dir, header.base, "log")?;
        folder.sync_all().map_err(at(dir))?;
        let (dir, log_bytes, sequence) = (dir.to_owned(), HEADER_BYTES as u64, header.base);
        Ok(Self {
            dir,
            header,
            file,
            log_bytes,
            snapshot_bytes,
            sequence,
            is_seal_new: false,
            room_to: 0,
            has_no_reserve: false,
            reserve_bytes: RESERVE_BYTES,
        })
    }

    /// Clears a torn end and makes what was read durable: a killed process may have left it in the page cache only. What
    /// no seal vouches for is written again, for its sync may have failed, and the next does not make that good. Nor does it the length:
    /// a seal behind it makes the file longer.
    fn finish_open(&mut self, unsealed: &Unsealed) -> Result<(), LogError> {
        let path = path_of(&self.dir, self.header.base, "log");
        let old = anew::copy_if_doubted(&self.dir, self.header.base, unsealed)?.map(|(copy, old)| {
            self.file = copy;
            old
        });
        self.keep_room(if remove_reserve(&self.dir) { Ask::Always } else { Ask::WhenPlenty });
        self.file.write_all_at(&unsealed.bytes, unsealed.position).map_err(at(&path))?;
        self.file.write_all_at(&vec![0; unsealed.torn_bytes], self.log_bytes).map_err(at(&path))?;
        self.file.sync_all().map_err(at(&path))?;
        if unsealed.is_last {
            if !self.seal() {
                self.file.set_len(self.log_bytes).map_err(at(&path))?;
            }
            self.file.sync_all().map_err(at(&path))?;
        }
        sync_dir(&self.dir).map(|()| old.into_iter().for_each(blocking::Kept::release))
    }
}

/// Which decisions there is room for in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Room {
    /// Only those that make room.
    ForDeletions,
    /// Also new settings: a shorter retention makes room, too.
    ForChanges,
    /// The disk is not full.
    ForAll,
}

impl Room {
    /// What these records of one decision need.
    pub fn needed_by(records: &[Record]) -> Room {
        let need = |record: &Record| match record {
            Record::RemoveTopic { .. } => Room::ForDeletions,
            Record::Topic { .. } => Room::ForAll,
            // A new one. Who leads and who is in sync must be said on a full disk too.
            Record::Partition { state, .. } if state.leader_epoch == 0 && state.in_sync_version == 0 => {
                Room::ForAll
            }
            _ => Room::ForChanges,
        };
        records.iter().map(need).max().unwrap_or(Room::ForDeletions)
    }
}

/// When to ask for disk space that may be needed later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ask {
    WhenPlenty,
    Always,
}

fn read_snapshot(path: &Path, base: u64, found: &mut Found) -> Result<u64, LogError> {
    let bytes = blocking::read(path).map_err(at(path))?;
    let corrupt = |what: String| LogError::Corrupt(path.to_owned(), what);
    let header = FileHeader::decode(&bytes).map_err(|bad| corrupt(bad.to_string()))?;
    if header.kind != FileKind::Snapshot || header.base != base {
        return Err(corrupt("its name and its header differ".to_owned()));
    }
    let mut position = HEADER_BYTES;
    loop {
        let frame = header.frame(&bytes[position..]);
        let frame = frame.ok_or_else(|| corrupt(format!("at byte {position}")))?;
        position += frame.size();
        // The last frame carries nothing; its number is the version.
        if frame.payload.is_empty() {
            found.snapshot_version = frame.sequence;
            break;
        }
        found.snapshot.extend(decode_groups(frame.payload).map_err(corrupt)?);
    }
    if position == bytes.len() { Ok(bytes.len() as u64) } else { Err(corrupt(format!("at byte {position}"))) }
}

/// The bytes of a log of which no seal says that they were synced.
#[derive(Default)]
struct Unsealed {
    position: u64,
    bytes: Vec<u8>,
    /// The last frame has content.
    is_last: bool,
    /// Behind it is something that is no frame.
    torn_bytes: usize,
    /// The length of the file, with them and with zeros.
    file_bytes: u64,
}

fn read_log(path: &Path, base: u64, found: &mut Found) -> Result<(MetadataLog, Unsealed), LogError> {
    let mut bytes = blocking::read(path).map_err(at(path))?;
    let corrupt = |what: String| LogError::Corrupt(path.to_owned(), what);
    let header = FileHeader::decode(&bytes).map_err(|bad| corrupt(bad.to_string()))?;
    if header.kind != FileKind::Log || header.base != base {
        return Err(corrupt("its name and its header differ".to_owned()));
    }
    let (mut position, mut sequence) = (HEADER_BYTES, base);
    let (mut unsealed, mut is_last, mut torn_bytes) = (HEADER_BYTES, false, 0);
    while position < bytes.len() {
        restore_seal(&header, &mut bytes[position..], sequence + 1);
        let Some(frame) = header.frame(&bytes[position..]) else {
            if header.find_frame(&bytes[position + 1..]).is_some() {
                return Err(corrupt(format!("at byte {position}, with whole records behind it")));
            }
            if bytes[position..].iter().any(|byte| *byte != 0) {
                torn_bytes = bytes.len() - position;
            }
            break;
        };
        if frame.sequence != sequence + 1 {
            let got = frame.sequence;
            return Err(corrupt(format!("at byte {position}, frame {got} follows frame {sequence}")));
        }
        sequence = frame.sequence;
        found.groups.extend(decode_groups(frame.payload).map_err(corrupt)?);
        is_last = !frame.payload.is_empty();
        if !is_last {
            unsealed = position;
        }
        position += frame.size();
    }
    found.cut_bytes = torn_bytes as u64;
    let file = File::open(path, &OpenOptions::new().write(true)).map_err(at(path))?;
    let (dir, log_bytes) = (PathBuf::new(), position as u64);
    let unread = bytes[unsealed..position].to_vec();
    let unsealed = Unsealed {
        position: unsealed as u64,
        bytes: unread,
        is_last,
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
            is_seal_new: false,
            room_to: 0,
            has_no_reserve: false,
            reserve_bytes: RESERVE_BYTES,
        },
        unsealed,
    ))
}

/// A seal is not synced by itself: the power may be cut when it is lost and the frame behind it is not. What it was follows
/// from its place.
fn restore_seal(header: &FileHeader, bytes: &mut [u8], sequence: u64) {
    let behind = bytes.get(FRAME_HEADER_BYTES..).and_then(|behind| header.frame(behind));
    if header.frame(bytes).is_none() && behind.is_some_and(|frame| frame.sequence == sequence + 1) {
        let mut seal = Vec::new();
        header.put_frame(&mut seal, sequence, &[]);
        bytes[..FRAME_HEADER_BYTES].copy_from_slice(&seal);
    }
}

/// An empty log that has no name yet, with disk space behind its header; if that must be, there is none without.
fn write_log(dir: &Path, base: u64, ask: Ask) -> Result<(FileHeader, File), LogError> {
    let new = path_of(dir, base, "log.new");
    let header = FileHeader { kind: FileKind::Log, base, id: blocking::random_bytes().map_err(at(&new))? };
    let _ = blocking::remove_file(&new);
    let options = OpenOptions::new().write(true).create_new(true);
    let file = File::open(&new, &options).map_err(at(&new))?;
    // Always before the first byte: ext4 with `inline_data` (Linux 7.3) loses what is synced into a file that got space while its content
    // lay in its inode.
    let kept = file.keep_space(0, if ask == Ask::Always { RESERVE_BYTES } else { HEADER_BYTES as u64 });
    kept.or_else(|error| if is_no_space(&error) { Err(error) } else { Ok(()) }).map_err(at(&new))?;
    file.write_all_at(&header.encode(), 0).and_then(|()| file.sync_all()).map_err(at(&new))?;
    Ok((header, file))
}

/// What [`write_log`] has written for a snapshot, which was durable before that got its name.
fn unnamed_log(dir: &Path, base: u64) -> Option<(FileHeader, File)> {
    let new = path_of(dir, base, "log.new");
    let bytes = blocking::read(&new).ok().filter(|bytes| bytes.len() == HEADER_BYTES)?;
    let header = FileHeader::decode(&bytes).ok()?;
    let is_its = header.kind == FileKind::Log && header.base == base;
    let file = File::open(&new, &OpenOptions::new().write(true)).ok().filter(|_| is_its)?;
    // A life that ended earlier may have left it in the page cache only.
    file.write_all_at(&bytes, 0).and_then(|()| file.sync_all()).ok()?;
    Some((header, file))
}

/// Gives a file that is durable its name, which is not durable yet.
fn rename(dir: &Path, base: u64, ending: &str) -> Result<(), LogError> {
    let path = path_of(dir, base, ending);
    blocking::rename(&path_of(dir, base, &format!("{ending}.new")), &path).map_err(at(&path))
}

/// Writes and syncs a snapshot under a name that does not count yet; how many bytes it has.
fn write_snapshot(new: &Path, base: u64, version: u64, state: &[Record]) -> Result<u64, LogError> {
    let header =
        FileHeader { kind: FileKind::Snapshot, base, id: blocking::random_bytes().map_err(at(new))? };
    let mut bytes = header.encode().to_vec();
    let options = OpenOptions::new().write(true).create(true).truncate(true);
    let file = File::open(new, &options).map_err(at(new))?;
    let mut size = 0;
    for (index, part) in frames(state).enumerate() {
        header.put_frame(&mut bytes, index as u64 + 1, &encode_groups(&[part.to_vec()])?);
        file.write_all_at(&bytes, size).map_err(at(new))?;
        size += bytes.len() as u64;
        bytes.clear();
    }
    header.put_frame(&mut bytes, version, &[]);
    file.write_all_at(&bytes, size).and_then(|()| file.sync_all()).map_err(at(new))?;
    Ok(size + bytes.len() as u64)
}

/// The records of each frame of a snapshot.
pub(super) fn frames(state: &[Record]) -> impl Iterator<Item = &[Record]> {
    let mut left = state;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = left.iter().take(SNAPSHOT_FRAME_RECORDS).take_while(|record| {
            bytes += record.text_bytes();
            bytes <= SNAPSHOT_FRAME_TEXT_BYTES
        });
        let (frame, behind) = left.split_at(fitting.count().max(1).min(left.len()));
        left = behind;
        (!frame.is_empty()).then_some(frame)
    })
}

/// Groups one after another, each with its length in front.
pub(super) fn encode_groups(groups: &[Group]) -> Result<Vec<u8>, LogError> {
    let mut payload = Vec::new();
    for group in groups {
        let bytes =
            records::encode(group).map_err(|bad| LogError::Corrupt(PathBuf::new(), bad.to_string()))?;
        payload.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        payload.extend_from_slice(&bytes);
        if payload.len() > FRAME_BYTES_MAX {
            return Err(LogError::TooLarge(payload.len()));
        }
    }
    Ok(payload)
}

pub(super) fn decode_groups(mut payload: &[u8]) -> Result<Vec<Group>, String> {
    let mut groups = Vec::new();
    while !payload.is_empty() {
        let (length, rest) = payload.split_first_chunk::<4>().ok_or("a frame with a cut group")?;
        let length = u32::from_le_bytes(*length) as usize;
        let (group, rest) = rest.split_at_checked(length).ok_or("a frame with a cut group")?;
        groups.push(records::decode(group).map_err(|bad| bad.to_string())?);
        payload = rest;
    }
    Ok(groups)
}

/// The bases of the files with this ending, ascending.
fn bases(dir: &Path, ending: &str) -> Result<Vec<u64>, LogError> {
    let mut bases = Vec::new();
    for entry in reactor::fs::read_dir(dir).map_err(at(dir))? {
        let number =
            entry.name.to_str().and_then(|name| name.split_once('.')).filter(|(_, rest)| *rest == ending);
        bases.extend(number.and_then(|(number, _)| number.parse::<u64>().ok()));
    }
    bases.sort_unstable();
    Ok(bases)
}

/// Removes what a newer snapshot replaced, and unfinished snapshots.
fn remove_older(dir: &Path, base: u64) -> Result<(), LogError> {
    let mut old = Vec::new();
    for ending in ["log.new", "snapshot.new"] {
        old.extend(bases(dir, ending)?.into_iter().map(|each| path_of(dir, each, ending)));
    }
    for ending in ["log", "log.old", "snapshot"] {
        let bases = bases(dir, ending)?;
        old.extend(bases.into_iter().filter(|each| *each < base).map(|each| path_of(dir, each, ending)));
    }
    old.into_iter().try_for_each(|path| blocking::remove_file(&path).map_err(at(&path)))
}

fn path_of(dir: &Path, base: u64, ending: &str) -> PathBuf {
    dir.join(format!("{base:020}.{ending}"))
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Removes the file that versions before kept for a full disk; says whether there was one.
fn remove_reserve(dir: &Path) -> bool {
    blocking::remove_file(&dir.join("reserve")).is_ok() && blocking::sync_dir(dir).is_ok()
}

fn open_dir(dir: &Path) -> Result<File, LogError> {
    File::open(dir, &OpenOptions::new().read(true)).map_err(at(dir))
}

fn sync_dir(dir: &Path) -> Result<(), LogError> {
    blocking::sync_dir(dir).map_err(at(dir))
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_owned();
    move |error| LogError::Io(path, error)
}

#[cfg(test)]
mod tests;
