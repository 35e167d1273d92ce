//! Accounts for the buffers of all requests. A request that finds no room fails instead of waiting, so requests that
//! already hold memory cannot deadlock.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::error::HttpError;
use crate::limits::{BUFFERED_BYTES_MAX, SMALL_BUFFER_BYTES};

static BUFFERED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A share of [`BUFFERED_BYTES_MAX`], which is released when it is dropped.
#[derive(Default)]
pub(crate) struct Reservation {
    bytes: usize,
}

struct ReservedBuffer {
    buffer: Vec<u8>,
    _reservation: Reservation,
}

/// Returns the total size of all reservations.
pub(crate) fn buffered_bytes() -> usize {
    BUFFERED_BYTES.load(Ordering::Relaxed)
}

impl Reservation {
    /// Changes the size of the reservation, or fails with a transient error if there is no room.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), HttpError> {
        if bytes > self.bytes.max(SMALL_BUFFER_BYTES)
            && buffered_bytes() + bytes - self.bytes > BUFFERED_BYTES_MAX
        {
            let error = HttpError::unavailable("the proxy's buffers are full; retry later");
            return Err(HttpError { is_overload: true, ..error });
        }
        self.set(bytes);
        Ok(())
    }

    /// Resizes the reservation to fit `buffer`, and keeps it until the last reference to the result is dropped.
    pub(crate) fn attach(mut self, mut buffer: Vec<u8>) -> Bytes {
        buffer.shrink_to_fit();
        self.set(buffer.len());
        Bytes::from_owner(ReservedBuffer { buffer, _reservation: self })
    }

    fn set(&mut self, bytes: usize) {
        BUFFERED_BYTES.fetch_add(bytes, Ordering::Relaxed);
        BUFFERED_BYTES.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Ordering::Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl AsRef<[u8]> for ReservedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}
