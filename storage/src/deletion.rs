//! Deletes logs and their files.
//!
//! A deletion proceeds in this order:
//!
//! 1. The caller makes the deletion durable in the metadata log.
//! 2. The log is removed from memory and stops serving.
//! 3. Its directory is renamed and its files are removed in the background.
//! 4. Under the maintenance lock, the directory is removed again if concurrent writeback has recreated it.
//!
//! After a crash, the catalog proves that the remaining files belong to a deleted log, and the next start
//! removes them (see [`sweep`](crate::sweep)).

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use reactor::limits::SMALL_DIRS_MAX;

use crate::error::StorageError;
use crate::limits::{DELETED_LOGS_PER_STEP, DIR_ENTRIES_PER_STEP, UNLINKS_PER_STEP};
use crate::log_state::{DirtyListState, Health};
use crate::shard_state::StoreInner;
use crate::types::LogId;

/// A deleted log whose files have not been removed yet. If this is dropped, they remain until the next start.
#[must_use = "the files remain until `remove_files` is called"]
pub struct DetachedLog {
    inner: Rc<StoreInner>,
    id: LogId,
    name: Rc<str>,
}

/// See [`crate::Store::detach_log`].
pub(crate) fn detach(inner: &Rc<StoreInner>, id: LogId) -> Option<DetachedLog> {
    let cell = inner.logs.borrow_mut().remove(&id)?;
    let (name, dirty_bytes) = {
        let mut core = cell.core.borrow_mut();
        if core.dirty_list_state != DirtyListState::NeverListed {
            inner.space.remove_log(&core.name);
        }
        if core.health == Health::Offline {
            inner.counters.offline_logs.set(inner.counters.offline_logs.get() - 1);
        }
        core.health = Health::Gone;
        if core.dirty_list_state == DirtyListState::Listed {
            inner.options.claims.remove_dirty_log();
        }
        if core.is_in_memory {
            inner.memory_logs.release(id, &core);
        }
        core.tail.clear();
        core.producers.clear();
        // Recent commits keep the log alive for a while, and its indexes would no longer be thinned, so drop
        // them now. Finalized segments have none.
        let first_unfinalized = core.first_unfinalized();
        for segment in core.segments.range_mut(first_unfinalized..) {
            segment.indexes = None;
        }
        core.bytes.detach();
        (Rc::clone(&core.name), std::mem::take(&mut core.dirty_bytes))
    };
    inner.commit.notify([&cell]);
    inner.commit.release_dirty(dirty_bytes);
    inner.cold.evict_log(id);
    inner.cleaner.close_replaced(|replaced| replaced.log == id);
    Some(DetachedLog { inner: Rc::clone(inner), id, name })
}

impl DetachedLog {
    /// Returns the partition name, `<topic>-<partition>`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Removes the files of several logs. Readers that have a file open are unaffected. A failure for one log
    /// does not stop the others.
    ///
    /// # Errors
    /// Returns the first I/O error, or [`StorageError::Gone`] if the store was closed in the meantime. The
    /// next start removes the remaining files.
    pub async fn remove_files(logs: Vec<DetachedLog>) -> Result<(), StorageError> {
        for chunk in logs.chunks(SMALL_DIRS_MAX) {
            let closed = chunk.iter().any(|log| log.inner.is_closed());
            let dirs = chunk.iter().filter(|_| !closed).map(|log| (log.dir(), log.trash_dir()));
            let removed = reactor::fs::remove_small_dirs(dirs.collect()).await.unwrap_or_default();
            let mut removed = removed.into_iter().map(|removed| removed.unwrap_or(false));
            for log in chunk {
                // Free the space now instead of waiting for a slow checkpoint. Failures are retried below.
                if !removed.next().unwrap_or(false) && log.remove_log_dir().await.is_err() {
                    log.inner.recreated_dirs.borrow_mut().insert(log.id);
                }
                reactor::yield_if_needed().await;
            }
        }
        let mut result = Ok(());
        let mut logs = logs.into_iter().peekable();
        while let Some(next) = logs.peek() {
            let inner = Rc::clone(&next.inner);
            let chunk: Vec<DetachedLog> = logs.by_ref().take(DELETED_LOGS_PER_STEP.count()).collect();
            let mut recreated = Vec::new();
            {
                // Writeback that was already in progress may have recreated some of the directories.
                let _lock = crate::writeback::scheduling::lock_maintenance(&inner).await?;
                for log in &chunk {
                    if inner.recreated_dirs.borrow_mut().remove(&log.id) {
                        result = result.and(log.move_to_trash().await);
                        recreated.push(log.id);
                    }
                    inner.removed.borrow_mut().push(log.id);
                }
            }
            for log in chunk {
                if recreated.contains(&log.id) {
                    result = result.and(log.remove_log_dir().await);
                }
                result = result.and(crate::writeback::salvage::remove(&inner.options, log.id).await);
                reactor::yield_if_needed().await;
            }
        }
        result
    }

    async fn remove_log_dir(&self) -> Result<(), StorageError> {
        if self.inner.is_closed() {
            return Err(StorageError::Gone);
        }
        self.move_to_trash().await?;
        remove_dir(&self.trash_dir()).await
    }

    fn dir(&self) -> PathBuf {
        self.inner.log_dir(self.id, &self.name)
    }

    fn trash_dir(&self) -> PathBuf {
        self.inner.options.topics_dir().join(format!("gone-{:016x}", self.id.0))
    }

    /// Renames the log's directory, if it exists, to a name that no log uses.
    async fn move_to_trash(&self) -> Result<(), StorageError> {
        let dir = self.dir();
        match reactor::fs::rename(&dir, &self.trash_dir()).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StorageError::io("rename", dir)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Removes a log's directory, yielding every few files. Succeeds if the directory does not exist.
pub(crate) async fn remove_dir(dir: &Path) -> Result<(), StorageError> {
    loop {
        // List in chunks, since there may be hundreds of thousands of files.
        let names = match reactor::fs::find_entries(dir, DIR_ENTRIES_PER_STEP.count(), |_, _| true).await {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(StorageError::io("read directory", dir)(error)),
        };
        if names.is_empty() {
            break;
        }
        for (count, name) in names.iter().enumerate() {
            if count % UNLINKS_PER_STEP == UNLINKS_PER_STEP - 1 {
                reactor::yield_now().await;
            }
            let path = dir.join(name);
            ignore_not_found(reactor::fs::remove_file(&path).await)
                .map_err(StorageError::io("remove", &path))?;
        }
    }
    ignore_not_found(reactor::fs::remove_dir(dir).await).map_err(StorageError::io("remove directory", dir))
}

/// Treats `NotFound` as success, since another task may have removed the file.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
