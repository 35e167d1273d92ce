//! Stores the timers of a replica as of a committed offset, so that a restart replays only the rest of the log.
//!
//! The file `timers.snapshot` in the log's directory holds a [`Snapshot`] in rkyv's format, followed by its CRC-32C.
//! It is written under another name, synced and then renamed. It is only a cache: without a usable snapshot, the
//! whole log is replayed.

use std::io;
use std::path::Path;

use bytes::BytesMut;
use reactor::{File, OpenOptions};
use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::index::StoredIndex;
use super::replay::ReplayPosition;
use super::state::StoredState;

const FILE_NAME: &str = "timers.snapshot";
const TEMPORARY_NAME: &str = "timers.snapshot.new";
/// The initial value of the checksum. Changing it invalidates the snapshots of an earlier format.
const FORMAT: u32 = 1;

/// Everything that the replay has derived from the log.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) position: ReplayPosition,
    pub(super) state: StoredState,
    pub(super) index: StoredIndex,
}

impl Snapshot {
    /// Replaces the snapshot in a log's directory.
    pub(super) async fn write(self, dir: &Path) -> io::Result<()> {
        reactor::yield_if_needed().await;
        let mut bytes = rkyv::to_bytes::<Failure>(&self).map_err(|_| corrupt())?.into_vec();
        drop(self);
        reactor::yield_if_needed().await;
        bytes.extend(crc32c::crc32c_append(FORMAT, &bytes).to_le_bytes());
        let temporary = dir.join(TEMPORARY_NAME);
        let file =
            File::open(&temporary, &OpenOptions::new().write(true).create(true).truncate(true)).await?;
        file.write_at(bytes.into(), 0).await?;
        file.sync_data().await?;
        reactor::fs::rename(&temporary, &dir.join(FILE_NAME)).await?;
        reactor::fs::sync_dir(dir).await
    }

    /// Reads the snapshot in a log's directory. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails with `InvalidData` if it is corrupt or has another format, or with any other I/O error.
    pub(super) async fn read(dir: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(&dir.join(FILE_NAME), &OpenOptions::new().read(true)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let length = file.size().await? as usize;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
        read?;
        let (body, crc) = bytes.split_last_chunk().ok_or_else(corrupt)?;
        if crc32c::crc32c_append(FORMAT, body) != u32::from_le_bytes(*crc) {
            return Err(corrupt());
        }
        let mut aligned = AlignedVec::<16>::with_capacity(body.len());
        aligned.extend_from_slice(body);
        rkyv::from_bytes::<Self, Failure>(&aligned).map(Some).map_err(|_| corrupt())
    }

    /// Removes the snapshot from a log's directory, if there is one.
    pub(super) async fn remove(dir: &Path) -> io::Result<()> {
        match reactor::fs::remove_file(&dir.join(FILE_NAME)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

pub(super) fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is corrupt")
}
