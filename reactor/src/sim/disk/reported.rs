//! Who hears of a writeback that failed, as Linux has it (`errseq_t`): each open file is told once of what has failed since it was opened,
//! and one that is opened later too, while nobody has been told. Files have this each, and the file system for all of them.

use std::io;

/// Failures of what lay in the page cache of one file, or of any.
#[derive(Clone, Default)]
pub(super) struct Failures {
    count: u64,
    errno: i32,
    is_reported: bool,
}

/// How many of them an open file knows of.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Reported(u64);

impl Failures {
    pub(super) fn add(&mut self, error: &io::Error) {
        self.count += 1;
        self.errno = error.raw_os_error().unwrap_or(libc::EIO);
        self.is_reported = false;
    }

    /// For a file that is opened now.
    pub(super) fn reported(&self) -> Reported {
        Reported(if self.is_reported { self.count } else { 0 })
    }

    /// Tells an open file what it does not know.
    pub(super) fn report(&mut self, reported: &mut Reported) -> io::Result<()> {
        if *reported == Reported(self.count) {
            return Ok(());
        }
        *reported = Reported(self.count);
        self.is_reported = true;
        Err(io::Error::from_raw_os_error(self.errno))
    }
}
