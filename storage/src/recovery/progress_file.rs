//! Records the commit log's durable sequence next to the metadata, if the commit log is elsewhere: in
//! `commit.log.dir`, or on another disk of a standalone node.
//!
//! This lets recovery detect an older copy of the commit log, even one from the latest incarnation.
//!
//! ```text
//! shard-<n>/reached or reached-<ring id>:
//! 0 magic u64 | 8 version u32 | 12 crc u32 (of the rest) | 16 ring id u128 | 32 sequence u64
//! ```
//!
//! The file is overwritten every second in which there was a commit, and when the store is closed. It is
//! never synced, since no acknowledgement depends on it. Only durable sequences are recorded, so a power
//! failure leaves an older value or a torn one, which is ignored, but never one beyond the real commit log.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use reactor::{File, OpenOptions};

use crate::checkpoint::RingSummary;
use crate::error::StorageError;
use crate::limits::PROGRESS_FILE_INTERVAL;
use crate::options::StoreOptions;
use crate::shard_state::StoreInner;
use crate::writeback::scheduling::sleep_unless_closed;

const MAGIC: u64 = u64::from_le_bytes(*b"CLreachd");
const VERSION: u32 = 1;
const CRC_POSITION: usize = 12;
const FILE_BYTES: usize = 40;

/// Returns the path of the progress file for a commit log on another disk than the node's first.
///
/// It is named after the ring, which keeps its ID when the disks or shards are renumbered.
fn path_on_first_disk(options: &StoreOptions, ring_id: [u8; 16]) -> Option<PathBuf> {
    let first_dir = options.first_dir.as_ref().filter(|dir| **dir != options.data_dir)?;
    Some(first_dir.join(format!("reached-{:032x}", u128::from_le_bytes(ring_id))))
}

pub(crate) fn file_path(options: &StoreOptions, ring_id: [u8; 16]) -> PathBuf {
    path_on_first_disk(options, ring_id).unwrap_or_else(|| options.shard_dir().join("reached"))
}

/// Updates the progress file periodically until the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>) {
    let ring_id = inner.summary.get().ring_id;
    if inner.options.commit_log_dir.is_none() && path_on_first_disk(&inner.options, ring_id).is_none() {
        return;
    }
    let path = file_path(&inner.options, ring_id);
    let mut file = None;
    let mut recorded = 0;
    let mut has_warned = false;
    loop {
        let closed = inner.is_closed();
        let durable = inner.commit.durable_sequence();
        if durable > recorded {
            match write(&mut file, &path, &inner.summary.get(), durable).await {
                Ok(()) => recorded = durable,
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(%error, "failed to record commit log progress");
                }
                Err(_) => {}
            }
        }
        if closed {
            return;
        }
        sleep_unless_closed(&inner, reactor::until_tick(PROGRESS_FILE_INTERVAL)).await;
    }
}

async fn write(
    file: &mut Option<File>,
    path: &Path,
    summary: &RingSummary,
    sequence: u64,
) -> Result<(), StorageError> {
    let open = if let Some(open) = file {
        open
    } else {
        let options = OpenOptions::new().write(true).create(true);
        file.insert(File::open(path, &options).await.map_err(StorageError::io("open", path))?)
    };
    open.write_at(encode(summary.ring_id, sequence), 0).await.map_err(StorageError::io("write", path))
}

/// Returns the highest sequence recorded as durable for this ring. Returns 0 if the file is missing or
/// unreadable, since it is only an additional check.
pub(crate) async fn read(options: &StoreOptions, ring_id: [u8; 16]) -> u64 {
    let path = file_path(options, ring_id);
    let bytes = match read_bytes(&path).await {
        Ok(bytes) => bytes,
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "failed to read commit log progress");
            }
            return 0;
        }
    };
    decode(&bytes).filter(|(ring, _)| *ring == ring_id).map_or(0, |(_, sequence)| sequence)
}

async fn read_bytes(path: &Path) -> std::io::Result<BytesMut> {
    let file = File::open(path, &OpenOptions::new().read(true)).await?;
    let (read, bytes) = file.read_at(BytesMut::with_capacity(FILE_BYTES), FILE_BYTES, 0).await;
    read.map(|_| bytes)
}

fn encode(ring_id: [u8; 16], sequence: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(FILE_BYTES);
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&ring_id);
    out.extend_from_slice(&sequence.to_le_bytes());
    let crc = wire::checksum::crc32c(&out[CRC_POSITION + 4..]);
    out[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

fn decode(bytes: &[u8]) -> Option<([u8; 16], u64)> {
    let bytes: &[u8; FILE_BYTES] = bytes.try_into().ok()?;
    let (ring_id, sequence) =
        (*bytes[CRC_POSITION + 4..].first_chunk()?, u64::from_le_bytes(*bytes.last_chunk()?));
    (encode(ring_id, sequence)[..] == bytes[..]).then_some((ring_id, sequence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_or_truncated_file_is_ignored() {
        let bytes = encode([7; 16], 1 << 40);
        assert_eq!(decode(&bytes), Some(([7; 16], 1 << 40)));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert_eq!(decode(&bytes[..length]), None, "cut at {length}");
        }
        assert_eq!(decode(&[0; FILE_BYTES]), None);
    }

    #[test]
    fn unreadable_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(dir.path(), 0);
        std::fs::create_dir_all(file_path(&options, [7; 16])).unwrap();
        let read = move || async move { read(&options, [7; 16]).await };
        assert_eq!(reactor::Builder::new("test").run(read).unwrap(), 0);
    }
}
