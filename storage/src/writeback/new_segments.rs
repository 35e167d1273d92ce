//! Creates new segment files and their directories in bulk. Creating each one separately takes two trips to
//! kernel workers and two wakeups of the shard.
//!
//! This is only an optimization. Nothing relies on a file until writeback takes it and records its directory
//! as unsynced, as for any new file. If a file could not be created, writeback creates it and handles the
//! error. A file that is never taken because its segment was deleted is unlinked with that segment.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::fs::NewFile;
use reactor::limits::CREATE_FILES_BATCH_MAX;
use reactor::{File, YieldBudget};

use crate::error::StorageError;
use crate::limits::LOGS_PER_STEP;
use crate::log_state::LogCell;
use crate::shard_state::StoreInner;
use crate::types::{LogId, SegmentId};
use crate::writeback::{SyncPolicy, WritebackExtent, new_segment};

/// Identifies a segment within the shard.
type Key = (LogId, SegmentId);

/// The files that were created in advance and have not been taken yet.
#[derive(Default)]
pub(crate) struct NewSegments {
    files: RefCell<BTreeMap<Key, File>>,
}

impl NewSegments {
    /// Removes and returns a segment's file, if it was created in advance.
    pub(crate) fn take(&self, log: LogId, segment_id: SegmentId) -> Option<File> {
        self.files.borrow_mut().remove(&(log, segment_id))
    }

    /// Takes logs from `logs` until they need [`CREATE_FILES_BATCH_MAX`] new files, creates those files, and returns
    /// the logs. Only the first new file of each log is created.
    ///
    /// The caller must hold the maintenance lock, so that the directory of a deleted log cannot reappear.
    pub(crate) async fn prepare(
        &self,
        inner: &StoreInner,
        logs: &mut impl Iterator<Item = Rc<LogCell>>,
        extent: WritebackExtent,
        sync: SyncPolicy<'_>,
    ) -> Vec<Rc<LogCell>> {
        let (mut taken, mut keys, mut files) = (Vec::new(), Vec::new(), Vec::new());
        let mut in_use = Vec::new();
        let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
        while files.len() < CREATE_FILES_BATCH_MAX {
            let Some(cell) = logs.next() else { break };
            if let Some((segment_id, file)) = new_segment(inner, &cell, extent, sync) {
                keys.push((cell.id, segment_id));
                files.push(file);
                in_use.extend(inner.use_files(&cell));
            }
            taken.push(cell);
            yield_budget.step().await;
        }
        if !files.is_empty() {
            self.create_files(inner, &keys, files).await;
        }
        taken
    }

    async fn create_files(&self, inner: &StoreInner, keys: &[Key], files: Vec<NewFile>) {
        let topics = inner.options.topics_dir();
        let created = match reactor::fs::create_files(files).await {
            Ok(created) => created,
            Err(error) => {
                return tracing::debug!(%error, "bulk file creation failed; creating files individually");
            }
        };
        for (log, _) in keys {
            inner.on_dir_created(*log);
        }
        let created =
            created.into_iter().map(|created| created.map_err(StorageError::io("create a file in", &topics)));
        let created: Vec<_> = created.collect();
        // File descriptors are scarce, so do not hold any for later.
        if created.iter().any(|created| created.as_ref().is_err_and(StorageError::is_resource_exhausted)) {
            return;
        }
        let created = keys.iter().zip(created).filter_map(|(key, created)| Some((*key, created.ok()?)));
        let mut files_by_key = self.files.borrow_mut();
        let before = files_by_key.len();
        files_by_key.extend(created);
        let counter = &inner.counters.bulk_created_files;
        counter.add((files_by_key.len() - before) as u64);
    }
}
