//! What the [timers](crate::record_features::timers) and the [key index](crate::record_features::key_index) have in common. Each is derived from the
//! committed records of a replica, and is cached in the log's directory.
//!
//! A cache consists of immutable *runs*, named `<cache>-<id>.run`, and of a snapshot, `<cache>.snapshot`, which lists
//! the runs and says how far the log has been replayed. The snapshot is in rkyv's format, followed by its CRC-32C.
//! It is written under another name, synced and then renamed. If any file is missing or corrupt, the cache is rebuilt
//! from the log.
//!
//! [`storage::is_cache_file_name`] must recognize these names.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use storage::Log;
use storage::types::Offset;

/// The number of runs that one cleanup considers.
const CLEANUP_FILES_MAX: usize = 65_536;
/// The code of `EIO` on Linux.
const IO_ERROR: i32 = 5;

/// How far a log has been replayed.
///
/// Committed records are truncated only after an unclean election. The position detects that by the log's leader
/// epochs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReplayPosition {
    /// The offset below which all records are applied.
    pub(crate) offset: i64,
    /// A committed offset at or above the last applied one, and its leader epoch. While the log has that offset in
    /// that epoch, it has the records that were applied.
    pub(crate) witness: Option<(i64, i32)>,
}

impl ReplayPosition {
    /// Returns the position after the last committed record. Its witness is valid for all records that are committed
    /// now.
    pub(crate) fn at_high_watermark(log: &Log) -> Self {
        let offset = log.high_watermark().0;
        Self { offset, witness: Some((offset - 1, epoch_at(log, offset - 1))) }
    }

    /// Returns whether the log still has the records that were applied, as far as they are not deleted.
    pub(crate) fn is_in(&self, log: &Log) -> bool {
        let is_intact = |(offset, epoch): (i64, i32)| {
            offset < log.start_offset().0 || (offset < log.end_offset().0 && epoch_at(log, offset) == epoch)
        };
        self.witness.is_none_or(is_intact) || is_injected(InjectedBug::OrphanFires)
    }
}

fn epoch_at(log: &Log, offset: i64) -> i32 {
    log.epoch_at(Offset(offset)).map_or(-1, |epoch| epoch.0)
}

/// The files of one kind of cache. Each method takes the directory of a log.
#[derive(Clone, Copy)]
pub(crate) struct CacheFiles {
    /// The start of the file names.
    pub(crate) name: &'static str,
    /// The initial value of the snapshot's checksum. Changing it invalidates the files of an earlier format.
    pub(crate) format: u32,
}

impl CacheFiles {
    pub(crate) fn run_path(self, dir: &Path, id: u64) -> PathBuf {
        dir.join(format!("{}-{id:016x}.run", self.name))
    }

    pub(crate) fn snapshot_path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.snapshot", self.name))
    }

    fn temporary_path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.snapshot.new", self.name))
    }

    /// Replaces the snapshot.
    pub(crate) async fn write_snapshot<T>(self, dir: &Path, snapshot: T) -> io::Result<()>
    where
        T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
    {
        reactor::yield_if_needed().await;
        let mut bytes = rkyv::to_bytes::<Failure>(&snapshot).map_err(|_| corrupt_snapshot())?.into_vec();
        drop(snapshot);
        reactor::yield_if_needed().await;
        bytes.extend(wire::checksum::crc32c_append(self.format, &bytes).to_le_bytes());
        let temporary = self.temporary_path(dir);
        let file =
            File::open(&temporary, &OpenOptions::new().write(true).create(true).truncate(true)).await?;
        file.write_at(bytes.into(), 0).await?;
        file.sync_data().await?;
        reactor::fs::rename(&temporary, &self.snapshot_path(dir)).await?;
        reactor::fs::sync_dir(dir).await
    }

    /// Reads the snapshot. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails with `InvalidData` if it is corrupt or has another format, or with any other I/O error.
    pub(crate) async fn read_snapshot<T>(self, dir: &Path) -> io::Result<Option<T>>
    where
        T: Archive,
        T::Archived:
            for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
    {
        let file = match File::open(&self.snapshot_path(dir), &OpenOptions::new().read(true)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let length = file.size().await? as usize;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
        read?;
        let (body, crc) = bytes.split_last_chunk().ok_or_else(corrupt_snapshot)?;
        if wire::checksum::crc32c_append(self.format, body) != u32::from_le_bytes(*crc) {
            return Err(corrupt_snapshot());
        }
        let mut aligned = AlignedVec::<16>::with_capacity(body.len());
        aligned.extend_from_slice(body);
        rkyv::from_bytes::<T, Failure>(&aligned).map(Some).map_err(|_| corrupt_snapshot())
    }

    /// Removes the snapshot, if there is one.
    pub(crate) async fn remove_snapshot(self, dir: &Path) -> io::Result<()> {
        remove_if_exists(&self.temporary_path(dir)).await?;
        remove_if_exists(&self.snapshot_path(dir)).await
    }

    /// Removes the runs for whose ID `is_used` returns `false`. It is called just before each removal.
    pub(crate) async fn remove_unused_runs(
        self,
        dir: &Path,
        is_used: impl Fn(u64) -> bool,
    ) -> io::Result<()> {
        let is_run = move |name: &OsStr, _: bool| self.run_id(name).is_some();
        for name in reactor::fs::find_entries(dir, CLEANUP_FILES_MAX, is_run).await? {
            if self.run_id(&name).is_some_and(|id| !is_used(id)) {
                remove_if_exists(&dir.join(name)).await?;
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    fn run_id(self, file_name: &OsStr) -> Option<u64> {
        let id = file_name.to_str()?.strip_prefix(self.name)?.strip_prefix('-')?.strip_suffix(".run")?;
        u64::from_str_radix(id, 16).ok()
    }
}

/// Creates the directory of a log that has committed records. Storage does so only with the first writeback, which may
/// be tens of megabytes later.
pub(crate) async fn create_dir(log: &Log) -> io::Result<()> {
    if log.is_gone() {
        return Err(io::ErrorKind::NotFound.into());
    }
    reactor::fs::create_dir_all(&log.dir()).await?;
    // The deletion of the log may have come too early to find the directory.
    if log.is_gone() { reactor::fs::remove_dir(&log.dir()).await } else { Ok(()) }
}

/// Returns the checksum of a page of the run `id`. It depends on the page's place, so that a misplaced page is
/// detected.
pub(crate) fn page_crc(id: u64, page: usize, bytes: &[u8]) -> u32 {
    wire::checksum::crc32c_append((id as u32).wrapping_add(page as u32), bytes)
}

/// Returns whether an error means that a file is missing or corrupt, so that a retry would fail too.
pub(crate) fn is_lost(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
        || error.raw_os_error() == Some(IO_ERROR)
}

pub(crate) fn corrupt_snapshot() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is corrupt")
}

async fn remove_if_exists(path: &Path) -> io::Result<()> {
    match reactor::fs::remove_file(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
