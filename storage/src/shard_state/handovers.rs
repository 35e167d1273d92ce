//! A shard's record of the logs that it has [released and adopted](crate::handover), and of the handover files
//! that its recovery would still need.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Semaphore};

use super::StoreInner;
use crate::handover_file::BlankFile;
use crate::log_state::tail::SALVAGED_SEQUENCE;
use crate::log_state::{Health, LogCell, Salvage};
use crate::types::LogId;

/// The handover state of one store.
pub(crate) struct Handovers {
    /// For each released log, the sequence up to which its commit log entries are obsolete. Every checkpoint
    /// records this, until those commits are reclaimed.
    pub(crate) released: RefCell<BTreeMap<u64, u64>>,
    /// The logs that are known to be on another shard or in a handover file. They must not be created here.
    pub(crate) elsewhere: RefCell<BTreeSet<LogId>>,
    /// The logs that were in handover files at startup.
    pub(crate) found_at_startup: Cell<Vec<LogId>>,
    /// The store's shares in handover files, oldest first.
    pub(crate) needs: RefCell<Vec<FileNeed>>,
    /// The logs that are being prepared for a release, and have yet to be written back.
    pub(crate) preparing: RefCell<BTreeMap<LogId, Rc<LogCell>>>,
    /// The file for the next release.
    pub(crate) blank: RefCell<Option<BlankFile>>,
    /// Held while `blank` is created.
    pub(crate) creating_blank: Semaphore,
    /// The number of [`ReleaseGuard`](crate::ReleaseGuard)s.
    pub(crate) guards: Cell<usize>,
    /// Notified when the last [`FileUse`] of a prepared log ends.
    pub(crate) files_idle: Notify,
}

impl Handovers {
    pub(crate) fn new(released: BTreeMap<u64, u64>, found: Vec<LogId>) -> Self {
        Self {
            released: RefCell::new(released),
            elsewhere: RefCell::new(found.iter().copied().collect()),
            found_at_startup: Cell::new(found),
            needs: RefCell::default(),
            preparing: RefCell::default(),
            blank: RefCell::default(),
            creating_blank: Semaphore::new(1),
            guards: Cell::new(0),
            files_idle: Notify::new(),
        }
    }

    /// Returns, for each of the first `count` needs, whether a checkpoint that is captured from now on ends it.
    pub(crate) fn covered_needs(&self, count: usize) -> Vec<bool> {
        self.needs.borrow()[..count].iter().map(|need| need.unwritten_log().is_none()).collect()
    }

    /// Ends the needs that [`Self::covered_needs`] has returned, and unlinks the files that no shard needs any
    /// more.
    pub(crate) async fn end_needs(&self, covered: Vec<bool>) {
        let mut covered = covered.into_iter();
        let ended: Vec<FileNeed> =
            self.needs.borrow_mut().extract_if(.., |_| covered.next().unwrap_or(false)).collect();
        for need in ended {
            need.share.give_up().await;
        }
    }
}

/// One of the claims that keep a handover file on disk. Dropping it leaves the file there until the next start.
#[derive(Debug)]
pub(crate) struct FileShare(Arc<(PathBuf, AtomicU32)>);

impl FileShare {
    /// Returns the first share in a file.
    pub(crate) fn new(path: &Path) -> Self {
        Self(Arc::new((path.to_path_buf(), AtomicU32::new(1))))
    }

    /// Returns another share in the same file.
    pub(crate) fn split(&self) -> Self {
        self.0.1.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(&self.0))
    }

    /// Unlinks the file if this is its last share. The file is harmless if it stays, or returns after a crash.
    async fn give_up(self) {
        let (path, shares) = &*self.0;
        if shares.fetch_sub(1, Ordering::AcqRel) == 1 || is_injected(InjectedBug::HandoverRemovedEarly) {
            let _ = reactor::fs::remove_file(path).await;
        }
    }
}

/// A share that a store keeps until its checkpoint reflects a release or an adoption.
pub(crate) struct FileNeed {
    pub(crate) share: FileShare,
    /// The adopted log, whose tail the file holds.
    pub(crate) adopted: Option<Rc<LogCell>>,
}

impl FileNeed {
    /// Returns the adopted log if the file has the only durable copy of some of its bytes.
    pub(crate) fn unwritten_log(&self) -> Option<&Rc<LogCell>> {
        self.adopted.as_ref().filter(|cell| {
            let core = cell.core.borrow();
            core.health != Health::Gone
                && core.salvage != Salvage::Written
                && core.tail.oldest_sequence_from(core.unsynced_from()) == Some(SALVAGED_SEQUENCE)
        })
    }
}

/// Keeps a log from being released while a task creates, writes or unlinks its files.
pub(crate) struct FileUse<'a> {
    inner: &'a StoreInner,
    cell: Rc<LogCell>,
}

impl Drop for FileUse<'_> {
    fn drop(&mut self) {
        let moves = &self.cell.moves;
        moves.file_users.update(|users| users - 1);
        if moves.file_users.get() == 0 && moves.is_prepared.get() {
            self.inner.handovers.files_idle.notify_all();
        }
    }
}

impl StoreInner {
    /// Allows the caller to modify a log's files. Returns `None` if they may belong to another shard.
    pub(crate) fn use_files(&self, cell: &Rc<LogCell>) -> Option<FileUse<'_>> {
        if matches!(cell.core.borrow().health, Health::Leaving | Health::Gone) {
            return None;
        }
        cell.moves.file_users.update(|users| users + 1);
        Some(FileUse { inner: self, cell: Rc::clone(cell) })
    }

    /// Records that a log's directory has changed, so that the next checkpoint or release syncs it.
    pub(crate) fn add_unsynced_dir(&self, cell: &LogCell, dir: &Path) {
        cell.moves.has_changed_dir.set(true);
        self.unsynced_dirs.borrow_mut().insert(dir.into());
    }
}
