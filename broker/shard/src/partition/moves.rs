//! Hands a partition over to another shard within one leadership.
//!
//! The source [drains](Partition::drain) and [releases](Shard::release_partition) the partition, and the target
//! [adopts](Shard::adopt_partition) it. The log travels separately. The source's `Partition` is then removed, but still
//! acknowledges the appends that were complete, because their requests may look at it much later.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::topic_config::TopicConfig;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::Offset;
use storage::{Log, StorageError};

use super::corruption::Findings;
use super::early_acks::EarlyAcks;
use super::verification::VerificationState;
use super::visibility::Visibility;
use super::{AppendHandle, Bounds, Leadership, Partition, Role};
use crate::rejected_batches::ReleasedRejections;
use crate::shard::Shard;
use crate::traffic::TrafficMeter;
use crate::{Acks, PartitionId};

/// The state of a partition, other than its log, between its release and its adoption.
pub struct ReleasedPartition {
    id: PartitionId,
    config: Arc<TopicConfig>,
    leadership: Leadership,
    leadership_changed_at: Option<Instant>,
    /// Without these, the target would accept sequence gaps as it does after a crash.
    early_acks: EarlyAcks,
    visibility: Visibility,
    verifications: BTreeMap<i64, VerificationState>,
    corruption: Findings,
    traffic: TrafficMeter,
    rejections: ReleasedRejections,
}

/// Keeps a [drained](Partition::drain) partition closed. Dropping it lets the partition accept appends again.
pub struct Drained(Rc<Partition>);

/// Counts an append from before its first wait until it is staged or has failed.
pub struct AppendInProgress<'a>(&'a Partition);

#[derive(Default)]
pub(super) struct MoveState {
    phase: Cell<Phase>,
    appends_in_progress: Cell<u32>,
    /// The leadership and the offsets at the release.
    released: OnceCell<Box<(Leadership, Bounds)>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Staying,
    /// Appends are accepted, but a move waits until none is in progress.
    Draining,
    /// Appends are rejected.
    Leaving,
}

impl Partition {
    /// Returns whether the partition rejects appends because it is being handed over, or has been.
    pub fn is_leaving(&self) -> bool {
        self.moves.phase.get() == Phase::Leaving
    }

    /// Keeps [`Self::drain`] from rejecting the append that the caller is about to make.
    #[inline]
    pub fn begin_append(&self) -> AppendInProgress<'_> {
        self.moves.appends_in_progress.update(|count| count + 1);
        AppendInProgress(self)
    }

    /// Waits until no append is in progress, rejects further ones, and waits until the log is flushed. Cancel safe.
    ///
    /// # Errors
    /// Fails if the log cannot be flushed.
    pub async fn drain(self: &Rc<Self>) -> Result<Drained, StorageError> {
        let drained = Drained(Rc::clone(self));
        self.moves.phase.set(Phase::Draining);
        while self.moves.appends_in_progress.get() > 0 {
            self.state_changed.notified().await;
        }
        self.moves.phase.set(Phase::Leaving);
        // A follower may truncate its log meanwhile, and has no producers that wait for it.
        if self.leadership().role == Role::Leader {
            self.log.wait_flushed_above(Offset(self.log.end_offset().0 - 1)).await?;
        }
        Ok(drained)
    }

    /// Returns whether the partition was released to another shard after an append had satisfied its `acks`.
    pub(super) fn was_acknowledged_at_release(&self, appended: AppendHandle) -> bool {
        self.moves.released.get().is_some_and(|released| {
            let (leadership, bounds) = **released;
            let reached = if appended.acks == Acks::All { bounds.high_watermark } else { bounds.flushed };
            leadership == (Leadership { role: Role::Leader, epoch: appended.epoch })
                && reached > appended.last_offset
                && !is_injected(InjectedBug::MoveFailsLateWaiter)
        })
    }
}

impl Shard {
    /// Removes a drained partition, and returns its state. Unlike [`Self::remove`], this does not fence the log.
    #[must_use]
    pub fn release_partition(&self, drained: Drained) -> ReleasedPartition {
        let partition = &drained.0;
        let leadership = partition.leadership();
        assert!(leadership.role != Role::Removed, "only a partition that the shard holds can be released");
        partition.moves.released.get_or_init(|| Box::new((leadership, partition.bounds())));
        partition.leadership.set(Leadership { role: Role::Removed, ..leadership });
        partition.leader_status.take();
        partition.state_changed.notify_all();
        partition.log.wake_watchers();
        self.unlist(partition.id);
        ReleasedPartition {
            id: partition.id,
            config: partition.config(),
            leadership,
            leadership_changed_at: partition.leadership_changed(),
            early_acks: partition.early_acks.get(),
            visibility: partition.visibility.for_other_shard(),
            verifications: partition.take_completed_verifications(),
            corruption: partition.corruption.take_findings(),
            traffic: partition.traffic.clone(),
            rejections: self.rejected_batches.release(partition.id),
        }
    }

    /// Adds a released partition on top of its adopted log, with the leadership and configuration of its release.
    pub fn adopt_partition(&self, released: ReleasedPartition, log: Log) -> Rc<Partition> {
        let partition = Rc::new(Partition {
            leadership_changed_at: Cell::new(released.leadership_changed_at),
            early_acks: Cell::new(released.early_acks),
            visibility: released.visibility,
            verifications: RefCell::new(released.verifications),
            corruption: released.corruption.into(),
            traffic: released.traffic,
            ..Partition::new(released.id, self.store.clone(), log, released.config, released.leadership)
        });
        self.rejected_batches.adopt(released.rejections);
        self.insert(Rc::clone(&partition));
        partition
    }
}

impl Drop for Drained {
    fn drop(&mut self) {
        if self.0.moves.released.get().is_none() {
            self.0.moves.phase.set(Phase::Staying);
        }
    }
}

impl Drop for AppendInProgress<'_> {
    #[inline]
    fn drop(&mut self) {
        let moves = &self.0.moves;
        moves.appends_in_progress.update(|count| count - 1);
        if moves.phase.get() == Phase::Draining {
            self.0.state_changed.notify_all();
        }
    }
}
