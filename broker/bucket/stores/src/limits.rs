//! The limits of requests to a store.

use std::time::Duration;

/// The unused block buffers that a bucket keeps.
pub(crate) const FREE_BUFFERS_MAX: usize = 8;
/// How often a failed HTTP request is repeated within one call.
pub(crate) const RETRIES_MAX: usize = 3;
/// The pause between two checks of a copy that the store has yet to finish.
pub(crate) const COPY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The length to which an error message is truncated.
pub(crate) const ERROR_CHARS_MAX: usize = 600;

/// The maximum size of a file with trusted certificates.
pub(crate) const CA_FILE_BYTES_MAX: u64 = 16 << 20;
