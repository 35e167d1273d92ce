//! Coordination shared by the background tasks that write files: the maintenance lock, the dirty list, and
//! bounded concurrency.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use reactor::YieldBudget;
use reactor::sync::Permit;

use super::WritebackExtent;
use crate::error::StorageError;
use crate::limits::{LOGS_PER_STEP, WRITEBACKS_MAX};
use crate::log_state::LogCell;
use crate::shard_state::StoreInner;

/// The purpose of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointGoal {
    /// Reclaim ring files.
    Reclaim,
    /// Write all durable data to segments, so that nothing is left to replay.
    Everything,
    /// Like `Everything`, but limited to a number of files that keeps shutdown fast, since even a few bytes
    /// of an idle log cost a file and a directory. The other logs stay in the commit log for the next start.
    Shutdown,
    /// Unlink the segments pending deletion, without any writeback.
    Unlink,
}

impl CheckpointGoal {
    pub(crate) fn extent(self) -> WritebackExtent {
        match self {
            CheckpointGoal::Everything | CheckpointGoal::Shutdown => WritebackExtent::Everything,
            CheckpointGoal::Reclaim | CheckpointGoal::Unlink => WritebackExtent::Blocks,
        }
    }
}

/// Acquires the maintenance lock.
///
/// # Errors
/// [`StorageError::Gone`] if the store was closed in the meantime. Its final checkpoint has been written, and
/// a later one would omit the closed logs.
pub(crate) async fn lock_maintenance(inner: &StoreInner) -> Result<Permit, StorageError> {
    let permit = inner.maintenance.acquire(1).await;
    if inner.is_closed() { Err(StorageError::Gone) } else { Ok(permit) }
}

/// Returns the logs on the dirty list. The caller must hold the maintenance lock, so that none is removed
/// meanwhile.
pub(crate) async fn dirty_logs(inner: &StoreInner) -> Vec<Rc<LogCell>> {
    let mut cells = Vec::new();
    let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
    loop {
        let next = inner.dirty_logs.borrow().get(cells.len()).cloned();
        let Some(cell) = next else { return cells };
        cells.push(cell);
        yield_budget.step().await;
    }
}

/// Calls `f` for each item with bounded concurrency. A worker stops when `f` returns `Break`. Returns the
/// first error after all workers have finished.
pub(crate) async fn for_each<T, F, Fut>(
    items: impl Iterator<Item = T> + 'static,
    f: F,
) -> Result<(), StorageError>
where
    T: 'static,
    F: Fn(T) -> Fut + 'static,
    Fut: Future<Output = Result<ControlFlow<()>, StorageError>> + 'static,
{
    let (items, f) = (Rc::new(RefCell::new(items)), Rc::new(f));
    let tasks: Vec<_> = (0..WRITEBACKS_MAX)
        .map(|_| {
            let (items, f) = (Rc::clone(&items), Rc::clone(&f));
            reactor::spawn(reactor::Priority::Background, "writeback", async move {
                let mut result = Ok(());
                loop {
                    let item = items.borrow_mut().next();
                    let Some(item) = item else { return result };
                    match f(item).await {
                        Ok(ControlFlow::Continue(())) => {}
                        Ok(ControlFlow::Break(())) => return result,
                        Err(error) => result = result.and(Err(error)),
                    }
                    reactor::yield_if_needed().await;
                }
            })
        })
        .collect();
    let mut result = Ok(());
    for task in tasks {
        result = result.and(task.await);
    }
    result
}

/// Sleeps for `duration`, or until the store is closed.
pub(crate) async fn sleep_unless_closed(inner: &StoreInner, duration: Duration) {
    if !inner.is_closed() {
        let _ = reactor::timeout(duration, inner.closing.notified()).await;
    }
}

/// Returns whether more than half of the dirty budget is used, or an append is waiting for capacity.
pub(crate) fn needs_writeback(inner: &StoreInner) -> bool {
    inner.commit.dirty() > inner.options.dirty_bytes / 2 || inner.commit.needs_capacity()
}
