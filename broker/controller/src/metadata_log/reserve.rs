//! Reserves disk space after the last frame of a log, also on file systems without `fallocate`.

use std::io;

use reactor::blocking::File;

use crate::limits::{RESERVE_BYTES, ZERO_FILLED_RESERVE_BYTES_MAX};

/// Reserves `length` bytes from `position` on. Without `fallocate`, it appends zeros to the file, which readers ignore.
///
/// The zeros are not synced here. The next append syncs them, and truncates them if that fails.
pub(super) fn allocate(file: &File, position: u64, length: u64) -> io::Result<()> {
    match file.reserve_space(position, length) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
        reserved => return reserved,
    }
    let (end, zeros) = (position + length, vec![0; RESERVE_BYTES as usize]);
    (file.size()?..end)
        .step_by(zeros.len())
        .try_for_each(|from| file.write_all_at(&zeros[..zeros.len().min((end - from) as usize)], from))
}

/// Returns how many of the `wanted` bytes to reserve in `file`.
pub(super) fn limit(file: &File, wanted: u64) -> u64 {
    let is_limited = wanted > ZERO_FILLED_RESERVE_BYTES_MAX
        && file.reserve_space(0, 1).is_err_and(|error| error.kind() == io::ErrorKind::Unsupported);
    if is_limited { ZERO_FILLED_RESERVE_BYTES_MAX } else { wanted }
}
