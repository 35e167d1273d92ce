//! Copies a partition's directory to another disk, and verifies the copy.

use std::path::Path;

use bytes::BytesMut;
use reactor::{File, OpenOptions, fs};

use crate::error::StorageError;
use crate::limits::{BLOCK, REBALANCE_CHUNK_BYTES};
use crate::options::DirectIo;

/// Durably copies the files of `from` into the new directory `to`. The caller syncs the parent of `to`.
pub(super) async fn copy_dir(from: &Path, to: &Path, direct: DirectIo) -> Result<(), StorageError> {
    fs::create_dir_all(to).await.map_err(StorageError::io("create directory", to))?;
    for entry in fs::read_dir(from).map_err(StorageError::io("read directory", from))? {
        let (source, target) = (from.join(&entry.name), to.join(&entry.name));
        let options = OpenOptions::new().write(true).create_new(true);
        let copy = File::open(&target, &options).await.map_err(StorageError::io("create", &target))?;
        let write = async |chunk: BytesMut, position| {
            copy.write_at(chunk.freeze(), position).await.map_err(StorageError::io("write", &target))
        };
        let written = read_chunks(&source, direct, write).await?;
        copy.sync_all().await.map_err(StorageError::io("sync", &target))?;
        // With direct I/O, this reads the disk rather than the page cache.
        if read_chunks(&target, direct, async |_, _| Ok(())).await? != written {
            return Err(StorageError::corrupt(
                &target,
                "the copy differs from the original; check this disk",
            ));
        }
    }
    fs::sync_dir(to).await.map_err(StorageError::io("sync", to))
}

/// Passes each chunk of a file to `consume` with its position. Returns the file's length and CRC-32C.
async fn read_chunks(
    path: &Path,
    direct: DirectIo,
    consume: impl AsyncFn(BytesMut, u64) -> Result<(), StorageError>,
) -> Result<(u64, u32), StorageError> {
    let options = OpenOptions::new().read(true).direct(direct == DirectIo::Required);
    let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
    let length = file.size().await.map_err(StorageError::io("stat", path))?;
    let mut crc = 0;
    for position in (0..length).step_by(REBALANCE_CHUNK_BYTES) {
        let expected = REBALANCE_CHUNK_BYTES.min((length - position) as usize);
        let padded = expected.next_multiple_of(BLOCK as usize);
        let (read, chunk) = file.read_at(reactor::aligned(padded), padded, position).await;
        if read.map_err(StorageError::io("read", path))? != expected {
            return Err(StorageError::corrupt(path, "its length changed while it was being read"));
        }
        crc = wire::checksum::crc32c_append(crc, &chunk);
        consume(chunk, position).await?;
    }
    Ok((length, crc))
}
