//! The *handover file*, `handover-<random id>` in the data directory, which holds the logs of one
//! [release](crate::handover).
//!
//! ```text
//!  0 magic u64 | 8 crc u32 (of the entries) | 12 length of the entries u64 | 20 entries | zeros
//! entry: length u64 | one `Handover` (rkyv, validated before use)
//! ```
//!
//! The file is created and filled with zeros in advance, so that a small release only overwrites and syncs it. A
//! file that is not valid belongs to a release that never completed, and is ignored.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions, fs};
use rkyv::rancor::{Failure, Panic};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::checkpoint::Snapshot;
use crate::checkpoint::log_record::{LogRecord, SegmentName};
use crate::data_dir::read_large_file;
use crate::data_dir::temp_files::temp_path;
use crate::error::StorageError;
use crate::limits::{CHECKSUM_STEP_BYTES, HANDOVER_PREALLOCATED_BYTES, SEGMENT_WRITE_BYTES};
use crate::types::LogId;

const MAGIC: u64 = u64::from_le_bytes(*b"CLhandov");
const HEADER_BYTES: usize = 20;
const NAME_PREFIX: &str = "handover-";

/// All durable state of a released log, apart from the synced data in its files.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Handover {
    /// A full checkpoint record that precedes every LSN. Its move count includes this move.
    pub(crate) record: LogRecord,
    /// The bytes that are not synced to segments, in log order.
    pub(crate) tail: Vec<TailPiece>,
    /// The id of the source's commit log.
    pub(crate) source_ring_id: [u8; 16],
    /// The log's entries in the source's commits up to this sequence are obsolete. That commit is durable.
    pub(crate) source_sequence: u64,
}

/// The unsynced bytes of one segment.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct TailPiece {
    pub(crate) segment: SegmentName,
    pub(crate) position: u64,
    pub(crate) bytes: Vec<u8>,
}

/// A handover file whose directory entry is durable, and that holds no logs yet.
pub(crate) struct BlankFile {
    pub(crate) path: PathBuf,
    file: File,
}

impl BlankFile {
    /// Creates a new file in `data_dir`.
    pub(crate) async fn create(data_dir: &Path) -> Result<Self, StorageError> {
        let path = data_dir.join(format!("{NAME_PREFIX}{:016x}", reactor::random_u64()));
        let created = async {
            let file = write_synced(&path, vec![0; HANDOVER_PREALLOCATED_BYTES].into(), new_file()).await?;
            sync_parent(&path).await.map(|()| file)
        };
        match created.await {
            Ok(file) => Ok(Self { path, file }),
            Err(error) => {
                let _ = fs::remove_file(&path).await;
                Err(error)
            }
        }
    }

    /// Durably writes the logs. After an error, the file may or may not be valid.
    pub(crate) async fn fill(&self, handovers: impl Iterator<Item = &Handover>) -> Result<(), StorageError> {
        let mut out = vec![0; HEADER_BYTES];
        for handover in handovers {
            let Ok(entry) = rkyv::to_bytes::<Panic>(handover);
            out.extend_from_slice(&(entry.len() as u64).to_le_bytes());
            out.extend_from_slice(&entry);
            reactor::yield_if_needed().await;
        }
        let (crc, length) = (checksum(&out[HEADER_BYTES..]).await, (out.len() - HEADER_BYTES) as u64);
        let header = [&MAGIC.to_le_bytes()[..], &crc.to_le_bytes(), &length.to_le_bytes()].concat();
        out[..HEADER_BYTES].copy_from_slice(&header);
        write(&self.file, &self.path, out.into()).await?;
        if is_injected(InjectedBug::HandoverNotSynced) {
            return Ok(());
        }
        self.file.sync_data().await.map_err(StorageError::io("sync", &self.path))
    }

    /// Durably removes the file.
    pub(crate) async fn remove(self) -> Result<(), StorageError> {
        fs::remove_file(&self.path).await.map_err(StorageError::io("remove", &self.path))?;
        sync_parent(&self.path).await
    }
}

/// The content of all valid handover files of a data directory.
#[derive(Default)]
pub(crate) struct FoundHandovers {
    pub(crate) paths: Vec<PathBuf>,
    /// The latest handover of each log.
    pub(crate) latest: BTreeMap<LogId, Handover>,
    /// The log, the source's ring id and the source's sequence of every handover.
    sources: Vec<(LogId, [u8; 16], u64)>,
}

impl FoundHandovers {
    /// Reads the files. Other shards may be creating and removing files that this one does not need.
    pub(crate) async fn load(data_dir: &Path) -> Result<Self, StorageError> {
        let mut found = Self::default();
        for path in list(data_dir)? {
            let bytes = match read_large_file(&path).await {
                Err(StorageError::Io { cause, .. }) if cause.kind() == ErrorKind::NotFound => continue,
                read => read?,
            };
            let Some(handovers) = decode(bytes).await else { continue };
            for handover in handovers {
                let id = LogId(handover.record.id);
                found.sources.push((id, handover.source_ring_id, handover.source_sequence));
                if found.move_count(id) < handover.record.move_count() {
                    found.latest.insert(id, handover);
                }
            }
            found.paths.push(path);
        }
        Ok(found)
    }

    /// Updates a shard's checkpoint for the logs that the shard has released since it was written.
    pub(crate) fn apply_to(&self, snapshot: &mut Snapshot) {
        for (id, handover) in &self.latest {
            let is_stale = |record: &LogRecord| record.move_count() < handover.record.move_count();
            if snapshot.logs.get(&id.0).is_some_and(is_stale) {
                snapshot.logs.remove(&id.0);
            }
        }
        for (id, _, sequence) in self.sources.iter().filter(|source| source.1 == snapshot.summary.ring_id) {
            let obsolete_to = snapshot.released.entry(id.0).or_default();
            *obsolete_to = (*obsolete_to).max(*sequence);
        }
    }

    fn move_count(&self, id: LogId) -> u32 {
        self.latest.get(&id).map_or(0, |handover| handover.record.move_count())
    }
}

/// Makes the valid handover files durable and removes the others. No store of the directory may be open.
///
/// A readable file may exist only in the page cache, if the process was killed before its sync or that sync
/// failed. As for a [checkpoint](crate::checkpoint::rewrite_slot), the bytes are written again, to a new file if
/// there is space. Recovery syncs the directory before it reads them.
pub(crate) async fn make_durable(data_dir: &Path) -> Result<(), StorageError> {
    for path in list(data_dir)? {
        let bytes = read_large_file(&path).await?;
        if decode(bytes.clone()).await.is_none() {
            fs::remove_file(&path).await.map_err(StorageError::io("remove", &path))?;
            continue;
        }
        let temp = temp_path(&path);
        match write_synced(&temp, bytes.clone(), new_file()).await {
            Ok(_) => fs::rename(&temp, &path).await.map_err(StorageError::io("rename", &temp))?,
            Err(error) if error.is_no_space() => {
                let _ = fs::remove_file(&temp).await;
                write_synced(&path, bytes, OpenOptions::new()).await?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the paths of the handover files, valid or not, in ascending order.
pub(crate) fn list(data_dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let entries = fs::read_dir(data_dir).map_err(StorageError::io("read directory", data_dir))?;
    let is_id = |id: &str| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let names = entries.iter().filter_map(|entry| entry.name.to_str());
    let ours = names.filter(|name| name.strip_prefix(NAME_PREFIX).is_some_and(is_id));
    let mut paths: Vec<PathBuf> = ours.map(|name| data_dir.join(name)).collect();
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the logs of a file, or `None` if it is blank or torn.
async fn decode(mut bytes: Bytes) -> Option<Vec<Handover>> {
    let (magic, crc) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u32_le().ok()?);
    let mut entries = take_prefixed(&mut bytes)?;
    if magic != MAGIC || checksum(&entries).await != crc {
        return None;
    }
    let mut handovers = Vec::new();
    while !entries.is_empty() {
        let mut aligned = AlignedVec::<16>::new();
        aligned.extend_from_slice(&take_prefixed(&mut entries)?);
        handovers.push(rkyv::from_bytes::<Handover, Failure>(&aligned).ok()?);
        reactor::yield_if_needed().await;
    }
    Some(handovers)
}

/// Splits off a length and that many bytes.
fn take_prefixed(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(bytes.try_get_u64_le().ok()?).ok()?;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

async fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = 0;
    for step in bytes.chunks(CHECKSUM_STEP_BYTES) {
        crc = wire::checksum::crc32c_append(crc, step);
        reactor::yield_if_needed().await;
    }
    crc
}

async fn write(file: &File, path: &Path, bytes: Bytes) -> Result<(), StorageError> {
    for from in (0..bytes.len()).step_by(SEGMENT_WRITE_BYTES) {
        let step = bytes.slice(from..bytes.len().min(from + SEGMENT_WRITE_BYTES));
        file.write_at(step, from as u64).await.map_err(StorageError::io("write", path))?;
    }
    Ok(())
}

/// Returns the options for a new file. One that an earlier attempt has left is truncated, because ext4 can discard
/// writes to blocks whose first sync has failed.
fn new_file() -> OpenOptions {
    OpenOptions::new().create(true).truncate(true)
}

/// Writes and syncs a file.
async fn write_synced(path: &Path, bytes: Bytes, options: OpenOptions) -> Result<File, StorageError> {
    let file = File::open(path, &options.write(true)).await.map_err(StorageError::io("open", path))?;
    write(&file, path, bytes).await?;
    file.sync_all().await.map_err(StorageError::io("sync", path))?;
    Ok(file)
}

async fn sync_parent(path: &Path) -> Result<(), StorageError> {
    let dir = path.parent().unwrap_or(path);
    fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))
}
