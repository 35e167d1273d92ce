//! Lets share consumers finish their records before a planned leader change, which would release the locks.

use std::rc::Rc;

use broker_shard::PartitionId;

use super::{Queue, Queues};
use crate::limits::{QUEUE_DRAIN_TIMEOUT, QUEUE_RELEASE_TIMEOUT};

/// Keeps the share groups of a partition from acquiring records until it is dropped.
pub struct PausedQueues(Vec<Rc<Queue>>);

impl Queues {
    /// Pauses the share groups of a partition, or returns `None` if it has none. The future waits for a few seconds at
    /// most until the records in flight are acknowledged and that is committed. It is cancel-safe.
    pub(crate) fn prepare_handover(
        &self,
        partition: PartitionId,
    ) -> Option<impl Future<Output = PausedQueues> + use<>> {
        let owner = Rc::clone(self.owners.borrow().get(&partition)?);
        let paused = PausedQueues(
            owner.queues().into_iter().filter(|queue| queue.driver.rules().pauses_for_handover).collect(),
        );
        for queue in &paused.0 {
            queue.pauses.update(|pauses| pauses + 1);
        }
        (!paused.0.is_empty()).then_some(async move {
            let _ = reactor::timeout(QUEUE_DRAIN_TIMEOUT, paused.drain()).await;
            let _ = reactor::timeout(QUEUE_RELEASE_TIMEOUT, owner.journal.commit_changes().wait()).await;
            paused
        })
    }
}

impl PausedQueues {
    async fn drain(&self) {
        for queue in &self.0 {
            // An acquisition may be reading the log.
            drop(queue.reading.acquire(1).await);
            while queue.check_open().is_ok()
                && queue.machine.borrow().depth(queue.horizon().visible_end).in_flight > 0
            {
                queue.changed.notified().await;
            }
        }
    }
}

impl Drop for PausedQueues {
    fn drop(&mut self) {
        for queue in &self.0 {
            queue.pauses.update(|pauses| pauses - 1);
            queue.changed.notify_all();
        }
    }
}
