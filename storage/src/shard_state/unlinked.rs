//! Segment files that have been unlinked but still hold their space, until
//! [`incremental_free`](crate::incremental_free) releases it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use reactor::sync::Notify;
use reactor::{File, Instant};

/// The queue of unlinked files that are freed in steps.
pub(crate) struct UnlinkedFiles {
    /// Whether files are freed in steps, which is the case if the file system is mounted with `discard`.
    pub(crate) is_enabled: bool,
    /// The pending files, oldest first, excluding the one being shortened.
    pub(crate) files: RefCell<VecDeque<UnlinkedFile>>,
    /// Wakes the freeing task for a new file or for shutdown.
    pub(crate) wake: Notify,
}

/// An unlinked file that is held open.
pub(crate) struct UnlinkedFile {
    pub(crate) file: File,
    /// The directory from which the file was unlinked.
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) since: Instant,
}

impl UnlinkedFiles {
    pub(crate) fn new(topics_dir: &Path) -> Self {
        let is_enabled = reactor::fs::has_online_discard(topics_dir);
        Self { is_enabled, files: RefCell::default(), wake: Notify::new() }
    }
}
