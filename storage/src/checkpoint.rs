//! The on-disk format of checkpoints: two files, called *slots*, each holding a full checkpoint followed by
//! deltas.
//!
//! A slot is a file of frames. A checkpoint consists of one or more frames with the same sequence, the last
//! of which is flagged, and is valid only if all of them are intact. The first checkpoint in a slot is full,
//! and later ones contain only the logs that changed. When the deltas outgrow the full checkpoint, a new full
//! checkpoint is written to the other slot, so the old one stays intact until the new one is durable. The
//! higher sequence wins on load.
//!
//! Slots are overwritten in place and never truncated, so they keep their space on a full disk (see
//! [`space`](crate::shard_state::space)). If there is space, recovery recreates both files, and a running
//! shard recreates a file after a failed sync. Each attempt at a full checkpoint picks a new *generation*, a
//! number in every frame header that is unrelated to segment generations. Leftover frames of an earlier or
//! interrupted checkpoint therefore do not match, and mark the end of the slot. On a full disk, a checkpoint
//! that does not fit its slot is written to a preallocated *reserve file*, which is renamed to the slot once
//! it is durable.
//!
//! A lost or corrupt checkpoint cannot cause a silent rollback: commit headers record the highest durable
//! checkpoint, and recovery refuses to start from a lower one. Bytes after the end of a slot are never
//! searched for frames, because clients control enough of them to forge one.
//!
//! ```text
//! frame:  0 magic u64 | 8 version u32 | 12 crc u32 (of the rest)
//!        16 generation u64 | 24 sequence u64 | 32 flags u32 | 36 part u32 | 40 length u64
//!        48 payload (rkyv, validated before use)
//! flags:  1 full, 2 last, 4 the ring has a commit of this incarnation or a later one
//! ```

pub(crate) mod log_record;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions};
use rkyv::rancor::{Failure, Panic};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::data_dir::read_large_file;
use crate::data_dir::slot_files::slot_path;
use crate::error::StorageError;
use crate::limits::{
    CHECKPOINT_DELTA_BYTES_MIN, CHECKPOINT_FRAME_BYTES, CHECKPOINT_FRAME_BYTES_MAX, CHECKPOINT_REWRITE_BYTES,
};
use log_record::LogRecord;

const MAGIC: u64 = u64::from_le_bytes(*b"CLcheckp");
const VERSION: u32 = 5;
const HEADER_BYTES: usize = 48;
const CRC_POSITION: usize = 12;
const FLAG_FULL: u32 = 1;
const FLAG_LAST: u32 = 2;
const FLAG_RING_STARTED: u32 = 4;

/// The state of the commit log as recorded in a checkpoint.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RingSummary {
    /// The random id of the commit log, which every commit header repeats.
    pub(crate) ring_id: [u8; 16],
    /// The commit log's incarnation, which increases with every recovery.
    pub(crate) incarnation: u64,
    /// The first sequence of this incarnation. A commit of an earlier incarnation at or above it is stale.
    pub(crate) incarnation_start: u64,
    /// Commits up to and including this sequence are no longer needed.
    pub(crate) reclaimed: u64,
}

/// The payload of a checkpoint frame.
#[derive(Archive, Serialize, Deserialize, Default, Debug)]
pub(crate) struct Frame {
    pub(crate) logs: Vec<LogRecord>,
    /// The ids of the logs that were deleted or released since the previous checkpoint.
    pub(crate) removed: Vec<u64>,
    /// Present only in the last frame of a checkpoint.
    pub(crate) summary: Option<RingSummary>,
    /// All of [`Snapshot::released`], in the frame with the summary.
    pub(crate) released: BTreeMap<u64, u64>,
}

/// The state loaded from a slot: its full checkpoint with all deltas applied.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) sequence: u64,
    pub(crate) summary: RingSummary,
    pub(crate) logs: BTreeMap<u64, LogRecord>,
    /// By id of a [released](crate::handover) log, the sequence up to which its commit log entries are obsolete.
    pub(crate) released: BTreeMap<u64, u64>,
    /// Whether the commit log has a commit of the summary's incarnation or a later one.
    pub(crate) ring_started: bool,
    generation: u64,
    pub(crate) slot: usize,
    /// The position in the slot at which the last complete checkpoint ends.
    pub(crate) end: usize,
}

/// Whether a checkpoint contains all logs or only those that changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointKind {
    Full,
    Delta,
}

/// The write state of a shard's two checkpoint slots.
pub(crate) struct CheckpointSlots {
    dir: PathBuf,
    /// The current slot (0 or 1), which holds the latest checkpoint.
    slot: usize,
    file: Option<File>,
    generation: u64,
    /// The sequence of the latest durable checkpoint.
    sequence: u64,
    /// The position in the current slot at which the next delta is written.
    position: u64,
    /// The size of the last full checkpoint written since startup.
    full_bytes: u64,
    /// The value to record as [`Snapshot::ring_started`].
    ring_started: bool,
    /// Whether the last attempt failed. If so, the bytes after `position` are unknown, and so is how much of
    /// each index has been checkpointed.
    last_attempt_failed: bool,
    /// Whether a write or sync of the current slot's file has failed. The file is removed once the next
    /// checkpoint is durable in the other slot.
    pub(crate) file_failed: bool,
}

/// A checkpoint that is being written.
pub(crate) struct CheckpointWriter {
    file: File,
    kind: CheckpointKind,
    slot: usize,
    generation: u64,
    sequence: u64,
    position: u64,
    /// The index of the next frame within this checkpoint.
    part: u32,
    ring_started: bool,
    /// The reserve file being written and the slot path to rename it to, if a reserve is used.
    rename: Option<(PathBuf, PathBuf)>,
}

impl CheckpointSlots {
    /// Creates the state that continues after `loaded`, or that of a new shard.
    pub(crate) fn new(dir: &Path, loaded: Option<&Snapshot>) -> Self {
        Self {
            dir: dir.to_path_buf(),
            slot: loaded.map_or(1, |loaded| loaded.slot),
            file: None,
            generation: loaded.map_or(0, |loaded| loaded.generation),
            sequence: loaded.map_or(0, |loaded| loaded.sequence),
            position: 0,
            full_bytes: 0,
            ring_started: loaded.is_some_and(|loaded| loaded.ring_started),
            last_attempt_failed: false,
            file_failed: false,
        }
    }

    /// Sets whether future checkpoints record that the ring has a commit of their incarnation.
    pub(crate) fn set_ring_started(&mut self, ring_started: bool) {
        self.ring_started = ring_started;
    }

    /// Returns the sequence of the latest durable checkpoint.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the size of the last full checkpoint written since startup.
    pub(crate) fn full_bytes(&self) -> u64 {
        self.full_bytes
    }

    /// Returns whether the next checkpoint must be full or can be a delta.
    pub(crate) fn next_kind(&self) -> CheckpointKind {
        // The slot holds the full checkpoint, then the deltas. Start over once the deltas exceed the size of
        // the full checkpoint by `CHECKPOINT_DELTA_BYTES_MIN`.
        let outgrown = self.position > 2 * self.full_bytes + CHECKPOINT_DELTA_BYTES_MIN;
        if self.file.is_none() || self.last_attempt_failed || outgrown {
            CheckpointKind::Full
        } else {
            CheckpointKind::Delta
        }
    }

    /// Returns the path of the slot for the next full checkpoint. The latest checkpoint is in the other slot.
    pub(crate) fn next_slot(&self) -> PathBuf {
        slot_path(&self.dir, 1 - self.slot)
    }

    /// Returns the path and kind of the next checkpoint, and a writer if it is a delta. The attempt counts as
    /// failed until [`CheckpointSlots::complete`] is called.
    pub(crate) fn plan(
        &mut self,
        kind: CheckpointKind,
    ) -> (PathBuf, CheckpointKind, Option<CheckpointWriter>) {
        self.last_attempt_failed = true;
        let sequence = self.sequence + 1;
        let path = slot_path(&self.dir, self.slot);
        match (kind, &self.file) {
            (CheckpointKind::Delta, Some(file)) => {
                let writer = CheckpointWriter {
                    file: file.clone(),
                    kind,
                    slot: self.slot,
                    generation: self.generation,
                    sequence,
                    position: self.position,
                    part: 0,
                    ring_started: self.ring_started,
                    rename: None,
                };
                (path, kind, Some(writer))
            }
            _ => (slot_path(&self.dir, 1 - self.slot), CheckpointKind::Full, None),
        }
    }

    /// Returns a writer for a full checkpoint into a file opened by [`open_full`].
    pub(crate) fn full_writer(&self, file: File, slot: &Path, reserve: Option<&Path>) -> CheckpointWriter {
        CheckpointWriter {
            file,
            kind: CheckpointKind::Full,
            slot: 1 - self.slot,
            generation: next_generation(self.generation),
            sequence: self.sequence + 1,
            position: 0,
            part: 0,
            ring_started: self.ring_started,
            rename: reserve.map(|reserve| (reserve.to_path_buf(), slot.to_path_buf())),
        }
    }

    /// Records that a checkpoint is durable, and returns its sequence.
    pub(crate) fn complete(&mut self, writer: CheckpointWriter) -> u64 {
        assert!(writer.sequence == self.sequence + 1 && writer.generation >= self.generation);
        self.sequence = writer.sequence;
        self.generation = writer.generation;
        self.slot = writer.slot;
        self.position = writer.position;
        if writer.kind == CheckpointKind::Full {
            self.full_bytes = writer.position;
        }
        self.file = Some(writer.file);
        self.last_attempt_failed = false;
        self.sequence
    }
}

/// Opens the file for a full checkpoint: the slot returned by [`CheckpointSlots::plan`], or a reserve file
/// that will replace it. The file is not truncated.
pub(crate) async fn open_full(slot: &Path, reserve: Option<&Path>) -> Result<File, StorageError> {
    let path = reserve.unwrap_or(slot);
    let options = OpenOptions::new().read(true).write(true).create(true);
    let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
    if file.size().await.is_ok_and(|bytes| bytes == 0) {
        // Allocate before writing the first byte. ext4 with `inline_data` (Linux 7.3) loses synced data if a
        // file was given space while its content was inline in the inode. If there is no space, the write
        // reports it.
        file.disable_copy_on_write();
        let _ = file.reserve_space(1).await;
    }
    let dir = path.parent().unwrap_or(path);
    reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
    Ok(file)
}

/// Returns a generation above `last`. Its low half is random so that it differs from any interrupted attempt,
/// whose frames may remain in the slot.
fn next_generation(last: u64) -> u64 {
    ((last >> 32) + 1) << 32 | reactor::random_u64() >> 32
}

/// Durably writes a full checkpoint of `records`, which are already split to frame size, to the other slot or
/// to a reserve file that replaces it.
pub(crate) async fn write_full(
    slots: &mut CheckpointSlots,
    reserve: Option<&Path>,
    records: impl Iterator<Item = LogRecord>,
    summary: RingSummary,
    released: &BTreeMap<u64, u64>,
) -> Result<(), StorageError> {
    let (path, ..) = slots.plan(CheckpointKind::Full);
    let file = open_full(&path, reserve).await?;
    let mut writer = slots.full_writer(file, &path, reserve);
    let failed = |error| StorageError::io("write", &path)(error);
    let mut frame = Frame::default();
    let mut bytes = 0;
    for record in records {
        bytes += record.size_hint();
        frame.logs.push(record);
        if bytes >= CHECKPOINT_FRAME_BYTES.count() {
            writer.write(&std::mem::take(&mut frame)).await.map_err(failed)?;
            bytes = 0;
        }
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    (frame.summary, frame.released) = (Some(summary), released.clone());
    writer.write(&frame).await.map_err(failed)?;
    writer.sync().await.map_err(failed)?;
    slots.complete(writer);
    Ok(())
}

impl CheckpointWriter {
    /// Writes one frame. The checkpoint is complete after the frame with the summary and a call to
    /// [`CheckpointWriter::sync`].
    pub(crate) async fn write(&mut self, frame: &Frame) -> std::io::Result<()> {
        let Ok(payload) = rkyv::to_bytes::<Panic>(frame);
        let full = if self.kind == CheckpointKind::Full { FLAG_FULL } else { 0 };
        let last = if frame.summary.is_some() { FLAG_LAST } else { 0 };
        let ring_started = if self.ring_started { FLAG_RING_STARTED } else { 0 };
        if payload.len() > CHECKPOINT_FRAME_BYTES_MAX {
            return Err(std::io::Error::other(
                "checkpoint frame exceeds the maximum size that recovery accepts",
            ));
        }
        let mut out = BytesMut::with_capacity(HEADER_BYTES + payload.len());
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.generation.to_le_bytes());
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out.extend_from_slice(&(full | last | ring_started).to_le_bytes());
        out.extend_from_slice(&self.part.to_le_bytes());
        out.extend_from_slice(&(payload.len() as u64).to_le_bytes());
        out.extend_from_slice(&payload);
        let crc = wire::checksum::crc32c(&out[CRC_POSITION + 4..]);
        out[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_le_bytes());
        let length = out.len() as u64;
        self.file.write_at(out.freeze(), self.position).await?;
        self.position += length;
        self.part += 1;
        Ok(())
    }

    /// Records in all following frames that the ring has a commit of this incarnation.
    pub(crate) fn set_ring_started(&mut self) {
        self.ring_started = true;
    }

    /// Syncs the file. A reserve file is then durably renamed to its slot.
    pub(crate) async fn sync(&self) -> std::io::Result<()> {
        self.file.sync_data().await?;
        if let Some((reserve, slot)) = &self.rename {
            reactor::fs::rename(reserve, slot).await?;
            reactor::fs::sync_dir(slot.parent().unwrap_or(slot)).await?;
        }
        Ok(())
    }
}

struct FrameHeader {
    generation: u64,
    sequence: u64,
    flags: u32,
    part: u32,
    length: usize,
}

/// Loads a shard's latest complete checkpoint. Returns `None` if there is none.
pub(crate) async fn load(dir: &Path) -> Result<Option<Snapshot>, StorageError> {
    Ok(load_with_bytes(dir).await?.map(|(snapshot, _)| snapshot))
}

/// Like [`load`], but also returns the raw content of the slot.
pub(crate) async fn load_with_bytes(dir: &Path) -> Result<Option<(Snapshot, Bytes)>, StorageError> {
    // A checkpoint whose write failed may still turn out to be intact in the other slot. It has the same
    // sequence and a lower generation.
    let recency = |snapshot: &Snapshot| (snapshot.sequence, snapshot.generation);
    let mut newest: Option<(Snapshot, Bytes)> = None;
    for slot in 0..2 {
        let path = slot_path(dir, slot);
        let bytes = match read_large_file(&path).await {
            Ok(bytes) => bytes,
            Err(StorageError::Io { cause, .. }) if cause.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let snapshot = replay(bytes.clone(), slot).await;
        if let Some(snapshot) = snapshot
            && newest.as_ref().is_none_or(|(newest, _)| recency(newest) < recency(&snapshot))
        {
            newest = Some((snapshot, bytes));
        }
    }
    Ok(newest)
}

/// Durably rewrites the slot that recovery has loaded, before anything relies on it.
///
/// A readable slot is not necessarily durable. If the process was killed before the sync, or the sync failed,
/// the slot may exist only in the page cache, and a power failure would lose it at a time when the other slot
/// may be empty. The rewrite is safe even if torn, because the bytes are identical.
///
/// `bytes` must be the content from which `loaded` was decoded. Reading the file again could return something
/// else: after a failed sync the kernel marks the pages clean and may drop them at any time.
///
/// If `replacement` is given, that new file is written and renamed to the slot. After a failed sync, the old
/// file may silently lose buffered writes even if later syncs succeed.
pub(crate) async fn rewrite_slot(
    dir: &Path,
    loaded: &Snapshot,
    bytes: &Bytes,
    replacement: Option<&Path>,
) -> Result<(), StorageError> {
    if is_injected(InjectedBug::CachedCheckpointTrusted) {
        return Ok(());
    }
    let slot = slot_path(dir, loaded.slot);
    let path = replacement.unwrap_or(&slot);
    let options = OpenOptions::new().read(true).write(true);
    let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
    // Bytes after `end` are left over from earlier checkpoints.
    for from in (0..loaded.end).step_by(CHECKPOINT_REWRITE_BYTES) {
        let chunk = bytes.slice(from..loaded.end.min(from + CHECKPOINT_REWRITE_BYTES));
        file.write_at(chunk, from as u64).await.map_err(StorageError::io("write", path))?;
    }
    file.sync_data().await.map_err(StorageError::io("sync", path))?;
    if replacement.is_some() {
        let old = reactor::blocking::BackupLink::new(&slot);
        reactor::fs::rename(path, &slot).await.map_err(StorageError::io("rename", path))?;
        reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
        old.release();
    }
    Ok(())
}

/// Applies the frames of a slot up to its last complete checkpoint. Returns `None` if not even the first
/// checkpoint is complete.
async fn replay(mut bytes: Bytes, slot: usize) -> Option<Snapshot> {
    let length = bytes.len();
    let mut snapshot: Option<Snapshot> = None;
    let mut pending: Vec<Frame> = Vec::new();
    // The generation and sequence of the checkpoint that the pending frames belong to.
    let mut pending_id = (0, 0);
    while let Some((header, frame)) = next_frame(&mut bytes) {
        let full = header.flags & FLAG_FULL != 0;
        let is_next_checkpoint = match &snapshot {
            None => full,
            Some(current) => {
                !full && header.generation == current.generation && header.sequence == current.sequence + 1
            }
        };
        let frame_id = (header.generation, header.sequence);
        let continues = pending.is_empty() || pending_id == frame_id;
        if !is_next_checkpoint || !continues || header.part as usize != pending.len() {
            break;
        }
        pending_id = frame_id;
        pending.push(frame);
        reactor::yield_if_needed().await;
        if header.flags & FLAG_LAST == 0 {
            continue;
        }
        let current = snapshot.get_or_insert_with(|| Snapshot { slot, ..Snapshot::default() });
        (current.generation, current.sequence) = (header.generation, header.sequence);
        current.ring_started = header.flags & FLAG_RING_STARTED != 0;
        current.end = length - bytes.len();
        for frame in pending.drain(..) {
            if !apply(current, frame) {
                // Intact frames that are inconsistent with each other cannot have been written by this
                // program.
                return None;
            }
            reactor::yield_if_needed().await;
        }
    }
    for log in snapshot.iter_mut().flat_map(|snapshot| snapshot.logs.values_mut()) {
        log.prune_deleted();
    }
    snapshot
}

/// Applies one frame. Returns `false` if a log's checkpoint record does not match its previous one.
fn apply(snapshot: &mut Snapshot, frame: Frame) -> bool {
    for id in frame.removed {
        snapshot.logs.remove(&id);
    }
    for mut log in frame.logs {
        if !log.merge_previous(snapshot.logs.remove(&log.id)) {
            return false;
        }
        snapshot.logs.insert(log.id, log);
    }
    if let Some(summary) = frame.summary {
        (snapshot.summary, snapshot.released) = (summary, frame.released);
    }
    true
}

/// Splits off and decodes the next frame. Returns `None` if it is torn or invalid.
fn next_frame(bytes: &mut Bytes) -> Option<(FrameHeader, Frame)> {
    let head: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
    let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    let header = FrameHeader {
        generation: u64_at(16),
        sequence: u64_at(24),
        flags: u32_at(32),
        part: u32_at(36),
        length: usize::try_from(u64_at(40)).ok()?,
    };
    if u64_at(0) != MAGIC
        || u32_at(8) != VERSION
        || header.length > CHECKPOINT_FRAME_BYTES_MAX
        || header.length > bytes.len() - HEADER_BYTES
    {
        return None;
    }
    let crc = u32_at(CRC_POSITION);
    let whole = bytes.split_to(HEADER_BYTES + header.length);
    if wire::checksum::crc32c(&whole[CRC_POSITION + 4..]) != crc {
        return None;
    }
    let mut aligned = AlignedVec::<16>::with_capacity(header.length);
    aligned.extend_from_slice(&whole[HEADER_BYTES..]);
    Some((header, rkyv::from_bytes::<Frame, Failure>(&aligned).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::temp_files::temp_path;

    #[test]
    fn rewrite_slot_uses_loaded_bytes_not_disk_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = || async move {
            let mut slots = CheckpointSlots::new(&path, None);
            for reclaimed in 1..=2 {
                let summary = RingSummary { reclaimed, ..RingSummary::default() };
                write_full(&mut slots, None, std::iter::empty(), summary, &BTreeMap::new()).await.unwrap();
            }
            let (loaded, bytes) = load_with_bytes(&path).await.unwrap().unwrap();
            assert_eq!(loaded.summary.reclaimed, 2);
            // Simulate a checkpoint that existed only in the page cache and was dropped by the kernel.
            std::fs::write(slot_path(&path, loaded.slot), vec![0; bytes.len()]).unwrap();
            assert_eq!(load(&path).await.unwrap().unwrap().summary.reclaimed, 1);
            let replacement = temp_path(&slot_path(&path, loaded.slot));
            std::fs::write(&replacement, []).unwrap();
            rewrite_slot(&path, &loaded, &bytes, Some(&replacement)).await.unwrap();
            assert_eq!(load(&path).await.unwrap().unwrap().summary.reclaimed, 2);
            // Leftover bytes of a longer, earlier checkpoint are not rewritten.
            let slot = slot_path(&path, loaded.slot);
            std::fs::write(&slot, [&bytes, &[1; 99][..]].concat()).unwrap();
            let (loaded, longer) = load_with_bytes(&path).await.unwrap().unwrap();
            std::fs::write(&slot, vec![0; longer.len()]).unwrap();
            rewrite_slot(&path, &loaded, &longer, None).await.unwrap();
            assert_eq!(std::fs::read(&slot).unwrap(), [&bytes, &[0; 99][..]].concat());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    /// Writes a full checkpoint of `parts` frames, with `reclaimed` in its summary. Also returns the position
    /// of the second frame.
    async fn write_parts(
        slots: &mut CheckpointSlots,
        parts: u32,
        reclaimed: u64,
    ) -> (CheckpointWriter, usize) {
        let (path, ..) = slots.plan(CheckpointKind::Full);
        let mut writer = slots.full_writer(open_full(&path, None).await.unwrap(), &path, None);
        let mut second = 0;
        for part in 1..=parts {
            let summary = (part == parts).then(|| RingSummary { reclaimed, ..RingSummary::default() });
            let frame = Frame { removed: vec![reclaimed], summary, ..Frame::default() };
            writer.write(&frame).await.unwrap();
            second = if part == 1 { writer.position as usize } else { second };
        }
        (writer, second)
    }

    #[test]
    fn leftover_frames_do_not_complete_later_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = || async move {
            let mut slots = CheckpointSlots::new(&path, None);
            let (first, _) = write_parts(&mut slots, 3, 1).await;
            slots.complete(first);
            // The process writes this checkpoint completely, but is killed before recording its completion.
            write_parts(&mut slots, 3, 2).await;
            assert_eq!(load(&path).await.unwrap().unwrap().summary.reclaimed, 2);
            // The next recovery continues from the first checkpoint, as if the second were lost, and is
            // killed in the middle of its own.
            let slot = slot_path(&path, 1 - slots.slot);
            let earlier = std::fs::read(&slot).unwrap();
            let (_, second) = write_parts(&mut slots, 3, 3).await;
            let later = std::fs::read(&slot).unwrap();
            for cut in 1..3 {
                let at = second * cut;
                std::fs::write(&slot, [&later[..at], &earlier[at..]].concat()).unwrap();
                assert_eq!(
                    load(&path).await.unwrap().unwrap().summary.reclaimed,
                    1,
                    "{cut} of 3 frames are new"
                );
            }
            // A shorter checkpoint ends before the leftovers of the longer one.
            let (last, _) = write_parts(&mut slots, 1, 4).await;
            assert!(std::fs::read(&slot).unwrap().len() > last.position as usize);
            assert_eq!(load(&path).await.unwrap().unwrap().summary.reclaimed, 4);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
