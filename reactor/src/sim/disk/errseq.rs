//! Models how Linux reports writeback errors (`errseq_t`).
//!
//! Each open file reports an error once if it occurred after the file was opened. A file opened later also
//! reports it, as long as no other has. Errors are tracked per file and for the whole file system.

use std::io;

/// The writeback errors of one file or of the whole file system.
#[derive(Clone, Default)]
pub(super) struct WritebackErrors {
    count: u64,
    errno: i32,
    is_reported: bool,
}

/// The number of writeback errors that an open file has already seen.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ErrorCursor(u64);

impl WritebackErrors {
    pub(super) fn add(&mut self, error: &io::Error) {
        self.count += 1;
        self.errno = error.raw_os_error().unwrap_or(libc::EIO);
        self.is_reported = false;
    }

    /// Returns the cursor for a file that is opened now.
    pub(super) fn sample(&self) -> ErrorCursor {
        ErrorCursor(if self.is_reported { self.count } else { 0 })
    }

    /// Returns the latest error if `cursor` has not seen it, and advances the cursor.
    pub(super) fn report(&mut self, cursor: &mut ErrorCursor) -> io::Result<()> {
        if *cursor == ErrorCursor(self.count) {
            return Ok(());
        }
        *cursor = ErrorCursor(self.count);
        self.is_reported = true;
        Err(io::Error::from_raw_os_error(self.errno))
    }
}
