//! Hands the queues of a partition over to another shard, or prepares them for the next leader.
//!
//! In a move between shards, the state machines go with the partition, including all that is never stored: locks, keys,
//! the places of requeued records and the scanned backlog. A planned leader change releases the locks, so share consumers
//! get time to finish their records first.

use std::any::Any;
use std::rc::Rc;

use broker_queue::Tombstone;
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Partition};
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::Str;

use super::attention::Watch;
use super::owner::Owner;
use super::warnings::Warnings;
use super::{Queue, Queues};
use crate::Features;
use crate::limits::{QUEUE_DRAIN_TIMEOUT, QUEUE_MOVE_TIMEOUT, QUEUE_RELEASE_TIMEOUT};

/// Keeps the share groups of a partition from acquiring records until it is dropped.
pub struct PausedQueues(Vec<Rc<Queue>>);

/// The queues of a partition between two shards.
pub(crate) struct ReleasedQueues {
    leadership: Leadership,
    queues: Vec<ReleasedQueue>,
    tombstones: Vec<(Str, Tombstone)>,
}

struct ReleasedQueue {
    name: Str,
    machine: broker_queue::Queue,
    driver_state: Option<Box<dyn Any + Send>>,
    /// When a POP consumer last used the queue.
    used_at: Option<Instant>,
    watch: Watch,
    warnings: Warnings,
}

/// Continues the queues of a partition that has arrived on this shard. They serve consumers at once, while their owner
/// fences its predecessor at the share coordinator. Its first write is a snapshot, which has any uncommitted changes.
pub(crate) fn adopt(features: &Rc<Features>, partition: &Partition, released: ReleasedQueues) {
    if partition.leadership() != released.leadership || is_injected(InjectedBug::MoveReloadsQueues) {
        return;
    }
    let Ok(owner) = Owner::start(features, partition.id) else { return };
    for (group, tombstone) in released.tombstones {
        owner.remove(&group, tombstone);
    }
    for ReleasedQueue { name, machine, driver_state, used_at, watch, warnings } in released.queues {
        let queue = owner.insert(features, &name, machine);
        queue.live_driver_state.set(driver_state);
        if let Some(pop) = queue.driver.pop() {
            pop.activity.used_at.set(used_at);
        }
        queue.watch.swap(&watch);
        queue.warnings.swap(&warnings);
        // The source has reported the events so far.
        queue.take_new_events();
    }
    owner.mark_loaded();
    drop(owner.journal.commit());
}

impl Queues {
    /// Removes the queues of a partition that is leaving this shard. Returns them if they were loaded, once the
    /// acknowledgements so far are committed or [`QUEUE_MOVE_TIMEOUT`] has passed.
    pub(crate) async fn release(&self, partition: PartitionId) -> Option<ReleasedQueues> {
        let owner = self.owners.borrow_mut().remove(&partition)?;
        let settled = async {
            let queues = owner.queues();
            for queue in &queues {
                queue.close();
            }
            for queue in queues {
                // An acquisition that is reading the log takes its records back.
                drop(queue.reading.acquire(1).await);
            }
            owner.wait_until_opened().await;
            let _ = owner.journal.requested_commit().wait().await;
        };
        let _ = reactor::timeout(QUEUE_MOVE_TIMEOUT, settled).await;
        let released = (owner.is_loaded() && owner.is_current()).then(|| ReleasedQueues {
            leadership: owner.partition.leadership(),
            queues: owner.queues().iter().map(|queue| queue.release()).collect(),
            tombstones: owner.tombstones(),
        });
        owner.close();
        released
    }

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

impl Queue {
    fn release(&self) -> ReleasedQueue {
        let (watch, warnings) = (Watch::new(0), Warnings::default());
        self.watch.swap(&watch);
        self.warnings.swap(&warnings);
        ReleasedQueue {
            name: self.name.clone(),
            // Tasks that have yet to notice the closing still use the original.
            machine: self.machine.borrow().clone(),
            driver_state: self.live_driver_state.take(),
            used_at: self.driver.pop().and_then(|pop| pop.activity.used_at.get()),
            watch,
            warnings,
        }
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
