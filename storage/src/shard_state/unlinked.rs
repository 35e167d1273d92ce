//! Files of segments that have lost their name and still have their space: [`freeing`](crate::freeing) gives it back.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use reactor::sync::Notify;
use reactor::{File, Instant};

/// See the module.
pub(crate) struct Unlinked {
    /// Whether there ever are any: the file system discards what is freed.
    pub(crate) are_held: bool,
    /// Oldest first, without the one that is being shortened.
    pub(crate) files: RefCell<VecDeque<Held>>,
    /// Tells its task of a file, and that the store is closed.
    pub(crate) news: Notify,
}

/// One of them.
pub(crate) struct Held {
    pub(crate) file: File,
    /// Where it had its name.
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) since: Instant,
}

impl Unlinked {
    pub(crate) fn new(topics_dir: &Path) -> Self {
        let are_held = reactor::fs::discards(topics_dir);
        Self { are_held, files: RefCell::default(), news: Notify::new() }
    }
}
