//! Deleting a log.
//!
//! Order: the metadata log knows durably that the id is gone (the caller's part); the log leaves memory and serves
//! nobody; its folder gets a name that no log has, and the files are removed while everything else goes on; once more between
//! two checkpoints, for writeback may have had the log at hand. What a crash leaves is proven deleted by the catalog, and the
//! next start removes it ([`sweep`](crate::sweep)).

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use reactor::limits::SMALL_DIRS_MAX;

use crate::error::StorageError;
use crate::limits::{NAMES_A_TIME, RENAMED_A_TURN, UNLINKS_A_TURN};
use crate::log_state::{Health, Listed};
use crate::shard_state::StoreInner;
use crate::types::LogId;

/// A log that serves nobody any more and whose files are still there. Dropped, they stay until the next start.
#[must_use = "the files stay until they are removed"]
pub struct Retired {
    inner: Rc<StoreInner>,
    id: LogId,
    name: Rc<str>,
}

/// See [`crate::Store::retire_log`].
pub(crate) fn retire(inner: &Rc<StoreInner>, id: LogId) -> Option<Retired> {
    let cell = inner.logs.borrow_mut().remove(&id)?;
    let (name, unhandled) = {
        let mut core = cell.core.borrow_mut();
        if core.listed != Listed::Never {
            inner.space.remove_log(&core.name);
        }
        if core.health == Health::Offline {
            inner.counters.offline_logs.set(inner.counters.offline_logs.get() - 1);
        }
        core.health = Health::Gone;
        if core.listed == Listed::Yes {
            inner.options.claims.remove_undrained();
        }
        core.tail.clear();
        core.producers.clear();
        // The newest commits keep the log for a while, and nobody would thin its indexes. Finished segments have none.
        let unfinished = core.first_unfinished();
        for segment in core.segments.range_mut(unfinished..) {
            segment.indexes = None;
        }
        core.bytes.leave();
        (Rc::clone(&core.name), std::mem::take(&mut core.unhandled))
    };
    inner.commit.notify([&cell]);
    inner.commit.handled(unhandled);
    inner.cold.forget_log(id);
    inner.cleaner.close_replaced(|known| known.log == id);
    Some(Retired { inner: Rc::clone(inner), id, name })
}

impl Retired {
    /// `<topic>-<partition>`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Removes the files of many logs. Readers that hold one may go on. A failure with one of them does not keep the others.
    ///
    /// # Errors
    /// The first of the system's; [`StorageError::Gone`] when the store was closed meanwhile: the next start removes them.
    pub async fn remove_files(all: Vec<Retired>) -> Result<(), StorageError> {
        for some in all.chunks(SMALL_DIRS_MAX) {
            let closed = some.iter().any(|retired| retired.inner.is_closed());
            let dirs = some.iter().filter(|_| !closed).map(|retired| (retired.folder(), retired.aside()));
            let removed = reactor::fs::remove_small_dirs(dirs.collect()).await.unwrap_or_default();
            let mut removed = removed.into_iter().map(|removed| removed.unwrap_or(false));
            for retired in some {
                // Checkpoints take long, and the space is wanted now. What fails is tried once more.
                if !removed.next().unwrap_or(false) && retired.remove_folder().await.is_err() {
                    retired.inner.remade.borrow_mut().insert(retired.id);
                }
                reactor::give_way().await;
            }
        }
        let mut result = Ok(());
        let mut all = all.into_iter().peekable();
        while let Some(next) = all.peek() {
            let inner = Rc::clone(&next.inner);
            let some: Vec<Retired> = all.by_ref().take(RENAMED_A_TURN.count()).collect();
            let mut again = Vec::new();
            {
                // Writeback had some of them at hand, and may have made their folders again.
                let _turn = crate::writeback::turns::turn(&inner).await?;
                for retired in &some {
                    if inner.remade.borrow_mut().remove(&retired.id) {
                        result = result.and(retired.set_aside().await);
                        again.push(retired.id);
                    }
                    inner.removed.borrow_mut().push(retired.id);
                }
            }
            for retired in some {
                if again.contains(&retired.id) {
                    result = result.and(retired.remove_folder().await);
                }
                result = result.and(crate::writeback::salvage::remove(&inner.options, retired.id).await);
                reactor::give_way().await;
            }
        }
        result
    }

    async fn remove_folder(&self) -> Result<(), StorageError> {
        if self.inner.is_closed() {
            return Err(StorageError::Gone);
        }
        self.set_aside().await?;
        remove_dir(&self.aside()).await
    }

    fn folder(&self) -> PathBuf {
        self.inner.log_dir(self.id, &self.name)
    }

    fn aside(&self) -> PathBuf {
        self.inner.options.topics_dir().join(format!("gone-{:016x}", self.id.0))
    }

    /// Gives the folder, if there is one, a name that is no log's.
    async fn set_aside(&self) -> Result<(), StorageError> {
        let folder = self.folder();
        match reactor::fs::rename(&folder, &self.aside()).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StorageError::io("rename", folder)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Removes a log's folder, a few files a turn. None is fine.
pub(crate) async fn remove_dir(dir: &Path) -> Result<(), StorageError> {
    loop {
        // There may be hundreds of thousands.
        let names = match reactor::fs::find_names(dir, NAMES_A_TIME.count(), |_, _| true).await {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(StorageError::io("read folder", dir)(error)),
        };
        if names.is_empty() {
            break;
        }
        for (count, name) in names.iter().enumerate() {
            if count % UNLINKS_A_TURN == UNLINKS_A_TURN - 1 {
                reactor::yield_now().await;
            }
            let path = dir.join(name);
            or_gone(reactor::fs::remove_file(&path).await).map_err(StorageError::io("remove", &path))?;
        }
    }
    or_gone(reactor::fs::remove_dir(dir).await).map_err(StorageError::io("remove folder", dir))
}

/// Somebody else may have removed it.
fn or_gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
