//! Takes a partition offline when its segment files fail, and saves the data that only the commit log holds
//! to a salvage file, so that the ring can be reclaimed and other partitions can continue.
//!
//! The file is `salvage-<log id>`, next to the ring. Recovery applies it between the checkpoint and the
//! commit log, so that the partition has all its records again. It is removed once a checkpoint finds that
//! data in segments.
//!
//! ```text
//!  0 magic u64 | 8 version u32 | 12 crc u32 (of the rest) | 16 log id u64 | 24 piece count u32
//! 28 name length u32 | 32 partition name | pieces
//! piece: segment base i64 | generation u32 | position u64 | length u64 | bytes
//! ```
//!
//! For crash safety, everything staged first becomes durable in the commit log. The file is then written
//! under a temporary name, synced and renamed, and its directory is synced. Only then do checkpoints release
//! the data in the ring. A crash before that leaves it in both places.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use bytes::{Buf as _, Bytes, BytesMut};
use reactor::blocking::BackupLink;
use reactor::{File, OpenOptions};

use crate::data_dir::read_large_file;
use crate::data_dir::temp_files::temp_path;
use crate::error::StorageError;
use crate::limits::{CHECKSUM_STEP_BYTES, SEGMENT_WRITE_BYTES};
use crate::log_state::tail::LogPosition;
use crate::log_state::{Health, LogCell, LogCore, Salvage};
use crate::options::StoreOptions;
use crate::shard_state::StoreInner;
use crate::types::{LogId, SegmentId};

const MAGIC: u64 = u64::from_le_bytes(*b"CLsalvag");
const VERSION: u32 = 2;
const CRC_POSITION: usize = 12;
const HEADER_BYTES: usize = 32;

/// A range of a segment that is not synced to its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) at: LogPosition,
    pub(crate) bytes: Bytes,
}

/// The content of a salvage file.
#[derive(Debug)]
pub(crate) struct SalvageFile {
    pub(crate) path: PathBuf,
    pub(crate) log: LogId,
    pub(crate) pieces: Vec<Piece>,
}

/// Takes a log whose files have failed offline, and salvages its data from the commit log.
pub(crate) async fn take_offline(
    inner: &Rc<StoreInner>,
    cell: &Rc<LogCell>,
    cause: &StorageError,
) -> Result<(), StorageError> {
    mark_offline(inner, cell, cause);
    salvage_pending(inner, cell).await
}

/// Takes a log whose files have failed offline. Its next writeback salvages its data.
pub(crate) fn mark_offline(inner: &StoreInner, cell: &Rc<LogCell>, cause: &StorageError) {
    inner.options.claims.file_errors.fetch_add(1, Ordering::Relaxed);
    {
        let mut core = cell.core.borrow_mut();
        if matches!(core.health, Health::Serving | Health::Leaving) {
            core.health = Health::Offline;
            inner.counters.offline_logs.set(inner.counters.offline_logs.get() + 1);
            tracing::error!(log = &*core.name, error = %cause, "partition is offline because its files have failed");
        }
    }
    inner.commit.notify([cell]);
}

/// Salvages an offline log's unsynced data, unless that has already been done.
pub(crate) async fn salvage_pending(inner: &Rc<StoreInner>, cell: &Rc<LogCell>) -> Result<(), StorageError> {
    let needs_salvage = |core: &LogCore| {
        let has_any = core.salvage == Salvage::Restored
            || core.dirty_bytes > 0
            || core.unsynced_from() < core.end_position();
        core.health == Health::Offline && core.salvage != Salvage::Written && has_any
    };
    if !needs_salvage(&cell.core.borrow()) {
        return Ok(());
    }
    // Nothing more is staged for the log. What was staged is already ordered, and is acknowledged with its
    // commit.
    inner.commit.wait_all_durable().await?;
    // Keep data salvaged by an earlier process. It may be in segments by now, but no checkpoint records that
    // yet.
    let previous = previous_pieces(inner, cell).await?;
    let (name, mut pieces, dirty_bytes) = {
        let mut core = cell.core.borrow_mut();
        if !needs_salvage(&core) {
            return Ok(());
        }
        let dirty_bytes = std::mem::take(&mut core.dirty_bytes);
        (Rc::clone(&core.name), unsynced_pieces(&core), dirty_bytes)
    };
    inner.commit.release_dirty(dirty_bytes);
    pieces.extend(previous);
    let bytes: u64 = pieces.iter().map(|piece| piece.bytes.len() as u64).sum();
    let path = save(&inner.options, cell.id, &name, &pieces).await?;
    inner.counters.salvaged_bytes.add(bytes);
    let held = inner.counters.salvaged_bytes_in_memory.get() + bytes;
    let mut core = cell.core.borrow_mut();
    core.salvage = Salvage::Written;
    core.changed = true;
    if held <= inner.options.dirty_bytes + inner.options.tail_bytes {
        inner.counters.salvaged_bytes_in_memory.set(held);
    } else {
        // To bound memory, drop the data. Consumers can still read what the files hold.
        core.tail.clear();
    }
    tracing::error!(log = &*name, bytes, file = %path.display(), "saved an offline partition's unwritten records to a salvage file");
    Ok(())
}

/// Returns a log's pieces from the salvage files of earlier processes, if the last checkpoint may still need
/// them.
async fn previous_pieces(inner: &StoreInner, cell: &LogCell) -> Result<Vec<Piece>, StorageError> {
    if cell.core.borrow().salvage != Salvage::Restored {
        return Ok(Vec::new());
    }
    let mut pieces = Vec::new();
    for dir in dirs(&inner.options) {
        match load(file_path(&dir, cell.id), cell.id).await {
            Ok(salvaged) => pieces.extend(salvaged.pieces),
            Err(StorageError::Io { cause, .. }) if cause.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(pieces)
}

/// Returns a log's data from its first unsynced byte onwards. Later segments are included in full even if
/// partly synced, as recovery expects.
pub(crate) fn unsynced_pieces(core: &LogCore) -> Vec<Piece> {
    let first = core.unsynced_from();
    let segments = core.segments.iter().filter(|segment| segment.id >= first.segment);
    let pieces = segments.flat_map(|segment| {
        let mut at = if segment.id == first.segment { first.position } else { 0 };
        let parts = core.cached_bytes(segment.id, at, core.flushed_bytes(segment));
        let segment_id = segment.id;
        parts.into_iter().map(move |bytes| {
            let start = LogPosition { segment: segment_id, position: at };
            at += bytes.len() as u64;
            Piece { at: start, bytes }
        })
    });
    pieces.collect()
}

/// Writes the salvage file to the ring's directory, falling back to the checkpoint directory.
async fn save(
    options: &StoreOptions,
    log: LogId,
    name: &str,
    pieces: &[Piece],
) -> Result<PathBuf, StorageError> {
    let mut result = Err(StorageError::Gone);
    for dir in dirs(options) {
        result = write(&dir, log, name, pieces).await;
        match &result {
            Ok(_) => break,
            Err(error) => {
                tracing::error!(log = name, %error, "failed to write a salvage file in this directory");
            }
        }
    }
    result
}

async fn write(dir: &Path, log: LogId, name: &str, pieces: &[Piece]) -> Result<PathBuf, StorageError> {
    let path = file_path(dir, log);
    let temp = temp_path(&path);
    let failed = |operation| StorageError::io(operation, &temp);
    let options = OpenOptions::new().write(true).create(true).truncate(true);
    let file = File::open(&temp, &options).await.map_err(failed("create"))?;
    let (mut header, mut crc) = encode_header(log, name, pieces.len());
    // The header is written last, because it holds the checksum of the whole file.
    let mut position = header.len() as u64;
    let mut buffer = BytesMut::new();
    for bytes in pieces.iter().flat_map(|piece| [encode_piece_header(piece), piece.bytes.clone()]) {
        for chunk in bytes.chunks(CHECKSUM_STEP_BYTES) {
            crc = wire::checksum::crc32c_append(crc, chunk);
            buffer.extend_from_slice(chunk);
            if buffer.len() >= SEGMENT_WRITE_BYTES {
                let length = buffer.len() as u64;
                file.write_at(buffer.split().freeze(), position).await.map_err(failed("write"))?;
                position += length;
            }
            reactor::yield_if_needed().await;
        }
    }
    file.write_at(buffer.freeze(), position).await.map_err(failed("write"))?;
    header[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_le_bytes());
    file.write_at(header.freeze(), 0).await.map_err(failed("write"))?;
    file.sync_all().await.map_err(failed("sync"))?;
    let old = BackupLink::new(&path);
    reactor::fs::rename(&temp, &path).await.map_err(failed("rename"))?;
    reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
    old.release();
    Ok(path)
}

/// Returns the directories that may hold a shard's salvage files.
fn dirs(options: &StoreOptions) -> Vec<PathBuf> {
    let mut dirs = vec![options.ring_dir(), options.shard_dir()];
    dirs.dedup();
    dirs
}

fn file_path(dir: &Path, log: LogId) -> PathBuf {
    dir.join(format!("salvage-{:016x}", log.0))
}

/// Removes the salvage files of a log that no longer needs them.
pub(crate) async fn remove(options: &StoreOptions, log: LogId) -> Result<(), StorageError> {
    for dir in dirs(options) {
        let path = file_path(&dir, log);
        if reactor::fs::exists(&path).await.map_err(StorageError::io("remove", &path))? {
            remove_durably(&path).await?;
        }
    }
    Ok(())
}

async fn remove_durably(path: &Path) -> Result<(), StorageError> {
    let (old, dir) = (BackupLink::new(path), path.parent().unwrap_or(path));
    match reactor::fs::remove_file(path).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(StorageError::io("remove", path)(error))
        }
        _ => reactor::fs::sync_dir(dir).await.map(|()| old.release()).map_err(StorageError::io("sync", dir)),
    }
}

/// Loads all salvage files of a shard.
pub(crate) async fn load_all(options: &StoreOptions) -> Result<Vec<SalvageFile>, StorageError> {
    let mut all = Vec::new();
    for (path, log) in find_all(options)? {
        all.push(load(path, log).await?);
    }
    Ok(all)
}

/// Removes all salvage files of a shard. A durable checkpoint must show that every log is fully in segments.
pub(crate) async fn remove_all(options: &StoreOptions) -> Result<(), StorageError> {
    for (path, _) in find_all(options)? {
        remove_durably(&path).await?;
    }
    Ok(())
}

fn find_all(options: &StoreOptions) -> Result<Vec<(PathBuf, LogId)>, StorageError> {
    let mut all = Vec::new();
    for dir in dirs(options) {
        let entries = reactor::fs::read_dir(&dir).map_err(StorageError::io("read directory", &dir))?;
        let id = |name: &str| u64::from_str_radix(name.strip_prefix("salvage-")?, 16).ok().map(LogId);
        let found =
            entries.iter().filter_map(|entry| Some((dir.join(&entry.name), id(entry.name.to_str()?)?)));
        all.extend(found);
    }
    Ok(all)
}

async fn load(path: PathBuf, log: LogId) -> Result<SalvageFile, StorageError> {
    match decode(read_large_file(&path).await?).await {
        Some((file_log, pieces)) if file_log == log => Ok(SalvageFile { path, log, pieces }),
        _ => Err(StorageError::corrupt(path, "the salvage file has a wrong checksum or invalid content")),
    }
}

/// Encodes the header and name, and returns them with the running checksum so far.
fn encode_header(log: LogId, name: &str, pieces: usize) -> (BytesMut, u32) {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + name.len());
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&log.0.to_le_bytes());
    out.extend_from_slice(&(pieces as u32).to_le_bytes());
    out.extend_from_slice(&(name.len() as u32).to_le_bytes());
    out.extend_from_slice(name.as_bytes());
    let crc = wire::checksum::crc32c(&out[CRC_POSITION + 4..]);
    (out, crc)
}

/// Encodes a piece's position and length, which precede its bytes.
fn encode_piece_header(piece: &Piece) -> Bytes {
    let LogPosition { segment, position } = piece.at;
    let (base, generation) = (segment.base.0.to_le_bytes(), segment.generation.0.to_le_bytes());
    [&base[..], &generation, &position.to_le_bytes(), &(piece.bytes.len() as u64).to_le_bytes()]
        .concat()
        .into()
}

/// Returns whether the file's checksum matches its content.
async fn has_valid_crc(bytes: &Bytes) -> bool {
    let Some(crc) = bytes.get(CRC_POSITION..).and_then(<[u8]>::first_chunk) else { return false };
    let mut actual = 0;
    for chunk in bytes[CRC_POSITION + 4..].chunks(CHECKSUM_STEP_BYTES) {
        actual = wire::checksum::crc32c_append(actual, chunk);
        reactor::yield_if_needed().await;
    }
    u32::from_le_bytes(*crc) == actual
}

async fn decode(mut bytes: Bytes) -> Option<(LogId, Vec<Piece>)> {
    if bytes.len() < HEADER_BYTES || !has_valid_crc(&bytes).await {
        return None;
    }
    let (magic, version, _crc) = (bytes.get_u64_le(), bytes.get_u32_le(), bytes.get_u32_le());
    if magic != MAGIC || version != VERSION {
        return None;
    }
    let log = LogId(bytes.get_u64_le());
    let (count, name) = (bytes.get_u32_le(), bytes.get_u32_le() as usize);
    if name > bytes.len() {
        return None;
    }
    bytes.advance(name);
    let mut pieces = Vec::new();
    for _ in 0..count {
        let base = bytes.try_get_i64_le().ok()?;
        let generation = bytes.try_get_u32_le().ok()?;
        let at =
            LogPosition { segment: SegmentId::new(base, generation), position: bytes.try_get_u64_le().ok()? };
        let length =
            usize::try_from(bytes.try_get_u64_le().ok()?).ok().filter(|length| *length <= bytes.len())?;
        pieces.push(Piece { at, bytes: bytes.split_to(length) });
    }
    bytes.is_empty().then_some((log, pieces))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::FILE_READ_BYTES;

    const LOG: LogId = LogId(7);

    fn piece(segment_id: i64, position: u64, bytes: impl Into<Bytes>) -> Piece {
        Piece { at: LogPosition { segment: SegmentId::new(segment_id, 0), position }, bytes: bytes.into() }
    }

    fn sample() -> Vec<Piece> {
        vec![piece(0, 4096, &b"the end of a segment"[..]), piece(17, 0, &b"and the next one"[..])]
    }

    #[test]
    fn salvage_file_round_trips_at_any_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let main = || async move {
            let long = vec![7; 2 * SEGMENT_WRITE_BYTES.max(FILE_READ_BYTES) + 5];
            for pieces in [sample(), vec![piece(0, 0, long)], Vec::new()] {
                let file = write(&path, LOG, "orders-3", &pieces).await.unwrap();
                assert_eq!(load(file, LOG).await.unwrap().pieces, pieces);
            }
        };
        reactor::Builder::new("test").run(main).unwrap();
    }

    #[test]
    fn salvage_file_keeps_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let main = || async move { write(&path, LOG, "orders-3", &sample()).await.unwrap() };
        let file = reactor::Builder::new("test").run(main).unwrap();
        let name = file.file_name().unwrap().as_encoded_bytes();
        golden::assert_bytes!("salvage", [name, &std::fs::read(&file).unwrap()]);
    }

    #[test]
    fn bit_flip_or_truncation_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let main = || async move {
            let file = write(&path, LOG, "orders-3", &sample()).await.unwrap();
            let bytes = Bytes::from(std::fs::read(file).unwrap());
            assert_eq!(decode(bytes.clone()).await, Some((LOG, sample())));
            for bit in 0..bytes.len() * 8 {
                let mut bad = bytes.to_vec();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(decode(bad.into()).await, None, "bit {bit}");
            }
            for length in 0..bytes.len() {
                assert_eq!(decode(bytes.slice(..length)).await, None, "cut at {length}");
            }
        };
        reactor::Builder::new("test").run(main).unwrap();
    }
}
