//! The queues of RocketMQ's POP consumers.
//!
//! A POP lock belongs to a [`Receipt`] and not to a connection, and is committed before the consumer gets its message.
//! The RocketMQ front end creates and deletes the queues, following the committed offsets of their groups.

use std::cell::Cell;
use std::rc::Rc;

use broker_filter::Filter;
use broker_metadata::view::POP_QUEUE_PREFIX;
use broker_metrics::discards::Reason;
use broker_queue::{DeliveryOrder, Outcome, Policy, RecordStatus, Stamp, Tombstone};
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use reactor::Instant;
use wire::kafka::{ErrorCode, Str};

use super::commands::{check_memory, count_skipped};
use super::handle::Queue;
use super::journal::{Commit, now_ms};
use super::owner::Owner;
use super::stall;
use super::{AcquireLimits, Delivery};
use crate::Features;

/// The maximum number of invisible messages of one group on one partition, including pending retries.
const LOCKS_MAX: u64 = 100_000;
/// The number of invisible messages below which a queue delivers even if its group has no memory left.
const LOCKS_MIN: u64 = 32;
/// The driver state of a queue whose consumers are orderly.
const ORDERED: &[u8] = &[1];

/// The holder of the locks of one pop, or of one change of an invisible time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Receipt(pub u64);

/// The queue of one POP group on one partition, for one leader epoch.
///
/// Once the queue is deleted or its owner is gone, every call fails with `NOT_LEADER_OR_FOLLOWER`.
#[derive(Clone)]
pub struct PopQueue(Rc<Queue>);

/// When the front end last dealt with a queue. Both are `None` after a load.
#[derive(Default)]
pub struct Activity {
    /// The last request of a consumer.
    pub used_at: Cell<Option<Instant>>,
    /// The last time at which the group's coordinator confirmed the queue's registration.
    pub confirmed_at: Cell<Option<Instant>>,
}

/// The state that a POP queue has in addition to that of every queue.
#[derive(Default)]
pub(super) struct State {
    pub(super) activity: Activity,
}

impl Queue {
    /// Returns whether a POP queue must deliver nothing, not even the records that it has scanned, until locks end.
    pub(super) fn is_short_of_lock_memory(&self) -> bool {
        self.driver.rules().locks_by_receipt
            && !self.has_memory()
            && self.machine.borrow().depth(0).in_flight >= LOCKS_MIN
    }
}

/// Takes back the records of a receipt unless it is disarmed.
struct Undelivered<'a>(&'a PopQueue, Option<Receipt>);

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        self.1.inspect(|receipt| self.0.cancel(*receipt));
    }
}

impl Receipt {
    fn holder(self) -> String {
        format!("{:016x}", self.0)
    }
}

impl PopQueue {
    /// Returns the queue of a group on a partition that this shard leads, if it has one.
    ///
    /// This waits for as long as the share coordinator is unavailable. The call is cancel-safe.
    pub async fn find(
        features: &Rc<Features>,
        partition: PartitionId,
        group: &str,
    ) -> Result<Option<Self>, ErrorCode> {
        Ok(Owner::load(features, partition).await?.queue(&name_of(group)).map(Self))
    }

    /// Like [`Self::find`], but creates a missing queue at `offset`, with a non-negative registration ID.
    ///
    /// # Errors
    /// Fails with `COORDINATOR_NOT_AVAILABLE` if there is no memory for another queue.
    pub async fn create(
        features: &Rc<Features>,
        partition: PartitionId,
        group: &str,
        registration: i64,
        offset: i64,
    ) -> Result<Self, ErrorCode> {
        let (owner, name) = (Owner::load(features, partition).await?, name_of(group));
        if let Some(queue) = owner.queue(&name) {
            return Ok(Self(queue));
        }
        check_memory(features)?;
        let offset = offset.clamp(owner.partition.log_start_offset(), owner.partition.high_watermark());
        let machine = broker_queue::Queue::new(Stamp(0, registration), offset, Policy::default());
        Ok(Self(owner.insert(features, &name, machine)))
    }

    /// Returns the POP queues of this shard, and waits until there is one.
    pub async fn all(features: &Features) -> Vec<Self> {
        loop {
            let owners = features.queues.group_owners();
            let queues = owners.iter().flat_map(|owner| owner.queues());
            let found: Vec<_> = queues.filter(|queue| queue.driver.pop().is_some()).map(Self).collect();
            if !found.is_empty() {
                return found;
            }
            drop(owners);
            features.queues.pop_queue_added.notified().await;
        }
    }

    /// Deletes the queue with its locks. `next_offset` is where the group continues, if it does.
    pub fn delete(&self, features: &Features, next_offset: Option<i64>) {
        let owner = features.queues.owners.borrow().get(&self.0.partition.id).cloned();
        if let Some(owner) = owner.filter(|_| !self.is_closed()) {
            let reason = if next_offset.is_some() { Reason::Purged } else { Reason::Deleted };
            count_skipped(&self.0, reason, next_offset.unwrap_or(i64::MAX));
            let tombstone = Tombstone { stamp: Stamp::default(), deleted_at_ms: reactor::wall_clock_ms() };
            owner.remove(&self.0.name, tombstone);
            owner.journal.mark_changed();
        }
    }

    /// Returns the stored name of the group.
    pub fn group(&self) -> &Str {
        &self.0.group
    }

    /// Returns the partition.
    pub fn partition(&self) -> &Rc<Partition> {
        &self.0.partition
    }

    /// Returns the ID with which the queue was created.
    pub fn registration(&self) -> i64 {
        self.0.machine.borrow().stamp().1
    }

    /// Returns the times that the front end keeps with the queue.
    pub fn activity(&self) -> &Activity {
        let Some(state) = self.0.driver.pop() else { unreachable!("the queue has the name of a POP queue") };
        &state.activity
    }

    /// Returns the oldest offset whose acknowledgement is not committed, or `None` before the owner's first write.
    pub fn committed_start_offset(&self) -> Option<i64> {
        self.0.machine.borrow().committed_start_offset()
    }

    /// Returns whether the queue was deleted, or its owner is gone.
    pub fn is_closed(&self) -> bool {
        self.0.check_open().is_err()
    }

    /// Sets the order and the filter of the following deliveries. Records that do not match are skipped for good.
    pub fn subscribe(&self, is_ordered: bool, filter: Option<Filter>) {
        if is_ordered != (self.0.machine.borrow().driver_state() == ORDERED) {
            self.0.update(|machine| {
                machine.set_driver_state(if is_ordered { ORDERED.to_vec() } else { Vec::new() });
                machine.set_policy(policy_for(machine));
            });
        }
        self.0.filter.replace(filter);
    }

    /// Locks the available records, which may be none, for `lock_ms`, and waits until that is committed. Any records that
    /// the receipt holds already are taken back first, so the call is safe to repeat. It is also cancel-safe.
    /// `client` describes the consumer to operators.
    ///
    /// # Errors
    /// Fails like a fetch if the log cannot be read.
    pub async fn acquire(
        &self,
        receipt: Receipt,
        client: &str,
        lock_ms: i64,
        limits: AcquireLimits,
    ) -> Result<Delivery, ErrorCode> {
        self.cancel(receipt);
        if self.0.is_short_of_lock_memory() {
            return self.0.check_open().map(|()| Delivery::default());
        }
        let delivery = self.0.acquire_for(&receipt.holder(), Some(lock_ms), limits).await?;
        if !delivery.acquired.is_empty() {
            let mut undelivered = Undelivered(self, Some(receipt));
            self.0.journal.commit().wait().await?;
            undelivered.1 = None;
            self.0.watch.note_receipt(receipt.holder(), client);
        }
        Ok(delivery)
    }

    /// Finishes the records that a receipt holds among `offsets`. This may be confirmed only after the returned commit.
    ///
    /// # Errors
    /// Fails with `INVALID_RECORD_STATE` if any of the other records is unfinished. The held ones are still finished.
    pub fn acknowledge(&self, receipt: Receipt, offsets: &[i64]) -> Result<Commit, ErrorCode> {
        self.0.check_open()?;
        let (holder, now_ms) = (receipt.holder(), now_ms());
        let are_finished = self.0.update(|machine| {
            offsets.iter().fold(true, |are_finished, &offset| {
                machine.settle_held(&holder, offset..offset.saturating_add(1), Outcome::Accept, now_ms);
                are_finished & (machine.status_of(offset, 0).0 == RecordStatus::Finished)
            })
        });
        let activity = stall::Activity { has_finished: are_finished, ..stall::Activity::default() };
        self.0.note_receipt_settled(&holder, activity);
        let commit = self.0.journal.commit_changes();
        if are_finished { Ok(commit) } else { Err(ErrorCode::InvalidRecordState) }
    }

    /// Passes the lock of a record to a new receipt, for `lock_ms` from now. Unless `counts`, the running delivery is
    /// not counted. The call is safe to repeat, and may be confirmed only after the returned commit.
    ///
    /// # Errors
    /// Fails with `INVALID_RECORD_STATE` if neither receipt holds the record.
    pub fn change_lock(
        &self,
        offset: i64,
        old: Receipt,
        new: Receipt,
        lock_ms: i64,
        counts: bool,
    ) -> Result<Commit, ErrorCode> {
        self.0.check_open()?;
        let (old, new) = (old.holder(), new.holder());
        self.0
            .update(|machine| machine.transfer_lock(offset, [&old, &new], lock_ms, counts, now_ms()))
            .map_err(|_| ErrorCode::InvalidRecordState)?;
        self.0.note_receipt_changed(&old, new);
        Ok(self.0.journal.commit_changes())
    }

    /// Takes back the records of a receipt, which never reached their consumer. Their delivery does not count.
    pub fn cancel(&self, receipt: Receipt) {
        self.0.update(|machine| machine.cancel_all(&receipt.holder()));
    }

    /// Returns whether [`Self::acquire`] may find records.
    pub fn is_ready(&self) -> bool {
        self.0.is_ready("")
    }

    /// Waits until [`Self::acquire`] may find records, or would fail. The call is cancel-safe.
    pub async fn ready(&self) {
        drop(self.0.ready("").await);
    }

    /// Returns the number of records that are neither locked nor blocked. Offsets that are not scanned yet count too.
    pub fn ready_records(&self) -> u64 {
        self.0.machine.borrow().depth(self.0.horizon().visible_end).ready
    }
}

/// Returns the settings of a POP queue. Its consumers choose each delay, and send the dead letters.
pub(super) fn policy_for(machine: &broker_queue::Queue) -> Policy {
    Policy {
        has_durable_locks: true,
        delivery_limit: Policy::NO_DELIVERY_LIMIT,
        locks_max: LOCKS_MAX,
        order: if machine.driver_state() == ORDERED { DeliveryOrder::Key } else { DeliveryOrder::Offset },
        remembers_dead: false,
        ..Policy::default()
    }
}

fn name_of(group: &str) -> Str {
    format!("{POP_QUEUE_PREFIX}{group}").into()
}
