//! How far damage of a log reaches, for whoever wants to go on behind it.

use crate::error::{ReadError, StorageError};
use crate::shard_state::handle::Log;
use crate::types::Offset;

/// See [`Log::next_readable`].
async fn next_readable(log: &Log, damaged: Offset) -> Result<Offset, StorageError> {
    let end = log.flushed_offset();
    let is_readable = async |at| match log.read(at, 1, end).await {
        Err(ReadError::Storage(cause)) if cause.is_shortage() => Err(cause),
        read => Ok(!matches!(read, Err(ReadError::Storage(_)))),
    };
    first_readable(damaged, end, is_readable).await
}

/// The first offset behind `damaged` that can be read, or `end`. Takes as many looks as the damage is long in bits.
///
/// # Errors
/// That of a look.
pub async fn first_readable<E>(
    damaged: Offset,
    end: Offset,
    is_readable: impl AsyncFn(Offset) -> Result<bool, E>,
) -> Result<Offset, E> {
    let (mut bad, mut step) = (damaged.0, 1);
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
    /// The first offset behind `damaged`, which cannot be read, that can; or the end of what is flushed.
    ///
    /// # Errors
    /// A [shortage](StorageError::is_shortage), which says nothing of the files.
    pub async fn next_readable(&self, damaged: Offset) -> Result<Offset, StorageError> {
        next_readable(self, damaged).await
    }
}
