//! Checks and shortens segment files.
//!
//! **Bytes that may have been sent must not be zeroed.** A socket refers to the page cache until its consumer has read,
//! even after the broker has exited. Shortening a file only drops the folios beyond the new end, but zeroes the rest of
//! the folio that contains it.

use std::ops::Range;
use std::path::Path;

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions};

use crate::error::StorageError;
use crate::limits::BLOCK;
use crate::options::DirectIo;

/// Returns the length of a file. Fails if it is shorter than `synced`, which means that records were lost.
pub(crate) async fn checked(file: &File, path: &Path, synced: u64) -> Result<u64, StorageError> {
    let length = file.size().await.map_err(StorageError::io("stat", path))?;
    if length < synced {
        return Err(StorageError::corrupt(
            path,
            format!("the file has {length} bytes, but {synced} were synced"),
        ));
    }
    Ok(length)
}

/// Cuts off the whole blocks of `unwritten`, the end of a file, before they are written through the page cache.
///
/// A sync of those blocks may have failed, in this process or an earlier one. In that case ext4 (Linux 6.18)
/// reports success for later syncs of them, but returns zeros after a power failure.
pub(crate) async fn discard_unwritten(
    file: &File,
    path: &Path,
    unwritten: Range<u64>,
    direct: DirectIo,
) -> Result<(), StorageError> {
    let end = unwritten.start.next_multiple_of(BLOCK);
    if end >= unwritten.end || is_injected(InjectedBug::FailedBlocksReused) {
        return Ok(());
    }
    // An earlier process may have sent these blocks. A direct write takes their folio out of the page cache, also if a
    // socket refers to it. A full disk must not prevent the truncation.
    if direct == DirectIo::Required
        && let Ok(file) = File::open(path, &OpenOptions::new().write(true).direct(true)).await
    {
        let mut zeros = reactor::aligned(BLOCK as usize);
        zeros.resize(BLOCK as usize, 0);
        let _ = file.write_at(zeros.freeze(), end).await;
    }
    set_length(file, path, end).await
}

/// Gives the file of a rolled segment of `bytes` its final length.
///
/// If the log was truncated there, responses that are still being sent may contain the removed batches. The file then
/// keeps them up to the end of its last folio.
pub(super) async fn finalize(
    file: &File,
    path: &Path,
    bytes: u64,
    was_truncated: bool,
) -> Result<(), StorageError> {
    let mut length = bytes;
    if was_truncated {
        let folio_end = bytes.next_multiple_of(reactor::fs::folio_bytes_max());
        length = folio_end.min(checked(file, path, bytes).await?);
    }
    set_length(file, path, length).await
}

async fn set_length(file: &File, path: &Path, length: u64) -> Result<(), StorageError> {
    file.set_len(length).await.map_err(StorageError::io("set the length of", path))
}
