//! What all who write files behind the scenes share: one of them is at work at a time, over the logs that are listed, a few at once.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use reactor::Pace;
use reactor::sync::Permit;

use super::Extent;
use crate::error::StorageError;
use crate::limits::{LOGS_STEP, WRITEBACKS_MAX};
use crate::log_state::LogCell;
use crate::shard_state::StoreInner;

/// What a checkpoint is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Goal {
    /// Free ring files.
    Reclaim,
    /// Everything durable into segments; nothing is left to replay.
    Everything,
    /// The same, but of so many logs that a stop does not take long: writing the few bytes of a quiet log costs a file and a folder
    /// of its own. The others stay in the ring, where the next start finds them.
    Stop,
    /// Unlink what segments have left behind. Nothing is written back for it.
    Unlink,
}

impl Goal {
    pub(crate) fn extent(self) -> Extent {
        match self {
            Goal::Everything | Goal::Stop => Extent::Everything,
            Goal::Reclaim | Goal::Unlink => Extent::Blocks,
        }
    }
}

/// Waits for the turn of those that write files.
///
/// # Errors
/// [`StorageError::Gone`] when the store was closed meanwhile: its last checkpoint is written, and no other may follow,
/// which would lack the logs that are gone.
pub(crate) async fn turn(inner: &StoreInner) -> Result<Permit, StorageError> {
    let turn = inner.maintenance.acquire(1).await;
    if inner.is_closed() { Err(StorageError::Gone) } else { Ok(turn) }
}

/// The logs that a checkpoint looks at. Holds the store's maintenance turn: none leaves the list meanwhile.
pub(crate) async fn listed(inner: &StoreInner) -> Vec<Rc<LogCell>> {
    let mut cells = Vec::new();
    let mut pace = Pace::every(LOGS_STEP);
    loop {
        let next = inner.listed.borrow().get(cells.len()).cloned();
        let Some(cell) = next else { return cells };
        cells.push(cell);
        pace.step().await;
    }
}

/// Calls `f` for every item, a bounded number at a time, until it breaks off; the first error is returned when all that
/// were begun have ended.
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
                    reactor::give_way().await;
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

/// Waits, but no longer than until the store is closed.
pub(crate) async fn pause(inner: &StoreInner, duration: Duration) {
    if !inner.is_closed() {
        let _ = reactor::timeout(duration, inner.closing.notified()).await;
    }
}

/// Half of the dirty budget is used, or an append waits for room.
pub(crate) fn wants_writeback(inner: &StoreInner) -> bool {
    inner.commit.dirty() > inner.options.dirty_bytes / 2 || inner.commit.wants_room()
}
