//! Finds the end of a corrupt range in a log, so that a reader can resume after it.

use crate::error::{ReadError, StorageError};
use crate::shard_state::handle::Log;
use crate::types::Offset;

/// See [`Log::next_readable`].
async fn next_readable(log: &Log, corrupt: Offset) -> Result<Offset, StorageError> {
    let end = log.flushed_offset();
    let is_readable = async |at| match log.read(at, 1, end).await {
        Err(ReadError::Storage(cause)) if cause.is_resource_exhausted() => Err(cause),
        read => Ok(!matches!(read, Err(ReadError::Storage(_)))),
    };
    first_readable(corrupt, end, is_readable).await
}

/// Returns the first readable offset after `corrupt`, or `end` if there is none. The number of probes is
/// logarithmic in the length of the corrupt range.
///
/// # Errors
/// Passes on errors from `is_readable`.
pub async fn first_readable<E>(
    corrupt: Offset,
    end: Offset,
    is_readable: impl AsyncFn(Offset) -> Result<bool, E>,
) -> Result<Offset, E> {
    let (mut bad, mut step) = (corrupt.0, 1);
    let mut good = loop {
        let next = bad + step;
        if next >= end.0 {
            break end.0;
        }
        if is_readable(Offset(next)).await? {
            break next;
        }
        (bad, step) = (next, 2 * step);
    };
    while good - bad > 1 {
        let middle = bad + (good - bad) / 2;
        if is_readable(Offset(middle)).await? {
            good = middle;
        } else {
            bad = middle;
        }
    }
    Ok(Offset(good))
}

impl Log {
    /// Returns the first readable offset after the unreadable offset `corrupt`, or the flushed offset if
    /// there is none.
    ///
    /// # Errors
    /// Fails if the process is [short of resources](StorageError::is_resource_exhausted), which says nothing
    /// about the files.
    pub async fn next_readable(&self, corrupt: Offset) -> Result<Offset, StorageError> {
        next_readable(self, corrupt).await
    }
}
