//! Copies the log to a new file if its tail may be in blocks that silently lose writes.
//!
//! On ext4 in Linux 6.18, a block whose first sync failed accepts later writes and reports their syncs as
//! successful, but reads as zeros after a power loss. At startup it is unknown whether a sync failed earlier,
//! and such blocks cannot be truncated, because their frame may have been acknowledged. The log is therefore
//! copied whenever its unsealed tail starts a new block, which is rare unless the reserve consists of zeros.
//!
//! Write order: write and sync `<base>.log.new`, rename it over the log, then sync the directory (done by the
//! caller). Both files have the same content.

use std::io;
use std::path::Path;

use reactor::OpenOptions;
use reactor::blocking::{self, BackupLink, File};
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::{
    MetadataLogError, RESERVE_BYTES, UnsealedTail, io_error_at, is_no_space, path_of, rename, reserve,
};

/// The smallest ext4 block size.
const BLOCK_BYTES_MIN: u64 = 1024;

/// Replaces the log with a copy, and returns the copy and a handle to the old file.
///
/// Returns `None` if no copy is needed, or if the disk is full, which must not prevent startup.
pub(super) fn copy_if_suspect(
    dir: &Path,
    base: u64,
    unsealed: &UnsealedTail,
) -> Result<Option<(File, BackupLink)>, MetadataLogError> {
    if unsealed.file_bytes <= unsealed.position.next_multiple_of(BLOCK_BYTES_MIN)
        || is_injected(InjectedBug::FailedBlocksReused)
    {
        return Ok(None);
    }
    let (path, new) = (path_of(dir, base, "log"), path_of(dir, base, "log.new"));
    let mut bytes = blocking::read(&path).map_err(io_error_at(&path))?;
    // Use the tail that recovery read: the page cache may have dropped it since.
    bytes.truncate(unsealed.position as usize);
    bytes.extend_from_slice(&unsealed.bytes);
    match write(&new, &bytes) {
        Ok(file) => {
            let old = BackupLink::new(&path);
            rename(dir, base, "log").map(|()| Some((file, old)))
        }
        Err(error) => {
            let _ = blocking::remove_file(&new);
            if is_no_space(&error) { Ok(None) } else { Err(MetadataLogError::Io(new, error)) }
        }
    }
}

/// Writes the copy, with the same reserve for deletions as the old file.
fn write(new: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = File::open(new, &OpenOptions::new().write(true).create(true).truncate(true))?;
    if let Some(full) =
        reserve::allocate(&file, 0, bytes.len() as u64 + RESERVE_BYTES).err().filter(is_no_space)
    {
        return Err(full);
    }
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    Ok(file)
}
