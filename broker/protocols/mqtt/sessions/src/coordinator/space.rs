//! Decides when snapshots are due, and keeps a coordinator able to deliver its backlogs on a full disk.
//!
//! Delivery writes before it frees: acknowledgements go to the journal, and only a snapshot releases the journal. Each
//! replica therefore keeps space for that away from producers. Once the disk is full, publishers wait at their gateways,
//! and other commands wait here if they would outrun the snapshots.

use std::cell::Cell;

use super::SessionCoordinator;
use super::fragments::Starts;
use crate::limits::{
    FULL_DISK_INTAKE_DIVISOR, FULL_DISK_SNAPSHOT_BYTES_MAX, LOG_SIZE_FACTOR_MAX, PROMISE_STEP_BYTES,
    PROMISED_SNAPSHOTS, SEGMENT_BYTES_MAX, SNAPSHOT_FLOOR_EIGHTHS, SNAPSHOT_SLACK_BYTES,
};
use crate::protocol::Room;

/// A coordinator's use of the disk.
#[derive(Default)]
pub(super) struct Space {
    /// The size of the state that [`SessionCoordinator::account`] last reported to the log.
    accounted_bytes: Cell<usize>,
    /// The size of the publications that were stored since the disk became full.
    intake_bytes: Cell<u64>,
    /// Whether a snapshot is being written, or the journal before it is being released.
    pub(super) is_snapshotting: Cell<bool>,
}

impl SessionCoordinator {
    /// Returns whether the disks of this partition can take publications. At [`Room::Low`], they take only those that
    /// were already on their way.
    pub(super) fn disk_room(&self) -> Room {
        let (context, log) = (&self.mqtt.messaging.context, self.log.partition.log.id());
        // Followers append this topic from their reserve, so they cannot stop their leader themselves.
        let has_full_followers =
            context.replica_manager.as_ref().is_some_and(|replicas| replicas.lacks_writable_followers(log));
        if !self.log.shard.store.is_full() && !has_full_followers {
            self.space.intake_bytes.set(0);
            return Room::Free;
        }
        let intake: u64 = self.mqtt.coordinators.all().iter().map(|led| led.space.intake_bytes.get()).sum();
        let intake_max = self.reserve_bytes() / FULL_DISK_INTAKE_DIVISOR / u64::from(context.mesh.shards());
        if intake < intake_max { Room::Low } else { Room::Exhausted }
    }

    /// Counts the publications that were stored although there was no room, with their entries in all queues.
    pub(super) fn count_intake(&self) {
        let bytes = std::mem::take(&mut self.state.borrow_mut().backlog.intake_bytes);
        self.space.intake_bytes.update(|intake| intake + bytes as u64);
    }

    /// On a full disk, waits while the next snapshot is due before the last one has freed its space.
    pub(super) async fn wait_for_disk(&self) -> Option<()> {
        let is_outrun =
            || self.space.is_snapshotting.get() && self.log.appended_bytes() >= self.log.snapshot_threshold();
        self.wait_until(|_| !is_outrun() || self.disk_room() == Room::Free).await
    }

    /// Reports appended bytes and the size of the state, which decide when the next snapshot is due.
    pub(super) fn account(&self, appended_bytes: usize) {
        let slack_bytes = if self.disk_room() == Room::Free { SNAPSHOT_SLACK_BYTES.count() } else { 0 };
        let bytes = self.state.borrow().snapshot_bytes() + slack_bytes;
        self.log.account(appended_bytes, self.space.accounted_bytes.replace(bytes), bytes);
    }

    /// Makes a snapshot due if the journal is far larger than the state, as it is after a backlog has been delivered, or
    /// if a full disk still has two snapshots.
    pub(super) fn reclaim_disk(&self) {
        self.account(0);
        let threshold = self.log.snapshot_threshold();
        let Starts { replay_from, kept_from } = self.starts.get();
        let journal_bytes = self.log.partition.log.estimated_bytes_from(kept_from);
        let is_due = journal_bytes > LOG_SIZE_FACTOR_MAX * threshold as u64
            || (kept_from < replay_from && self.disk_room() != Room::Free);
        if is_due && !self.space.is_snapshotting.get() {
            self.account(threshold);
        }
    }

    /// Starts the work that frees disk space. It runs on every tick, because publishers may be waiting for it.
    pub(super) fn check_space(&self) {
        if self.disk_room() != Room::Free {
            self.reclaim_disk();
        }
        self.wake_reclaimer_if_due();
    }

    /// Returns whether a snapshot leaves the space that clients need to connect and to drain their backlogs. Another
    /// program may have taken what was promised to it.
    pub(super) fn has_space_for_snapshot(&self) -> bool {
        let bytes = self.state.borrow().snapshot_bytes();
        let free_bytes = || reactor::fs::free_space(&self.log.partition.log.dir()).unwrap_or(0);
        !self.log.shard.store.is_full()
            || bytes <= FULL_DISK_SNAPSHOT_BYTES_MAX
            || free_bytes() >= self.reserve_bytes() / 8 * SNAPSHOT_FLOOR_EIGHTHS + bytes as u64
    }

    /// Returns the disk space, beyond the reserve, that each replica needs so that the backlogs can be delivered.
    pub(super) fn needed_disk_bytes(&self) -> u64 {
        let state = self.state.borrow();
        let rewritten = if state.has_items() { SEGMENT_BYTES_MAX.get() } else { 0 };
        let bytes = PROMISED_SNAPSHOTS * state.snapshot_bytes() as u64
            + rewritten.saturating_sub(self.reserve_bytes() / 2);
        bytes - bytes % PROMISE_STEP_BYTES
    }

    fn reserve_bytes(&self) -> u64 {
        self.mqtt.messaging.context.config.store.free_bytes_min
    }
}
