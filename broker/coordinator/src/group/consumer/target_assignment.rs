//! Decides when to compute a target assignment, and applies the result.
//!
//! A heartbeat triggers the computation if the group epoch or the cluster metadata has changed. Small
//! assignments are computed within the step. If the work exceeds a budget, it is submitted as a job instead.
//!
//! The result applies to the epoch at which the computation started, even if the group has advanced since.
//! Otherwise a group that changes constantly would never get an assignment. Member targets are written in
//! chunks, and the assignment epoch last. Targets from two assignments may overlap, which is harmless because
//! targets do not determine ownership.

use futures_util::FutureExt as _;
use reactor::resource::ClientKey;
use tracing::info;
use wire::kafka::Str;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::message::Pacer;

use super::assignment_builder::{AssignmentBuilder, AssignmentResult, Outcome, TargetAssignment};
use super::entry::{EntryKind, TARGET_PARTITION_BYTES};
use super::groups::Timer;
use super::heartbeat::GroupError;
use super::state::next_epoch;
use super::step::{Job, JobKind, Step};
use crate::group::effects::{Now, Outputs};
use crate::group::group_coordinator::GroupCoordinator;
use crate::group::memory::MemoryCharge;
use crate::limits;

/// The progress of a group's next target assignment.
#[derive(Default)]
pub(super) struct AssignmentProgress {
    stage: Stage,
    /// The catalog version that was last checked.
    version: Option<u64>,
    /// The monotonic time at which the last computation finished.
    computed_at_ms: Option<i64>,
    /// Whether the last assignment was discarded for lack of memory.
    is_too_large: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Computing,
    /// Holds the targets still to be written, the client that is charged, and their memory charge.
    Writing(TargetAssignment, ClientKey, MemoryCharge),
}

/// A work budget that pauses forever once it is spent, so that `now_or_never` abandons the computation.
struct InlineBudget(usize);

impl Pacer for InlineBudget {
    fn is_due(&mut self, work: usize) -> bool {
        self.0 = self.0.saturating_sub(work);
        self.0 == 0
    }

    fn pause(&mut self) -> impl Future<Output = ()> {
        std::future::pending()
    }
}

impl AssignmentProgress {
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.stage, Stage::Idle)
    }

    /// Allows the next computation to start without waiting for the assignment interval.
    pub(super) fn reset_interval(&mut self) {
        (self.computed_at_ms, self.is_too_large) = (None, false);
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the builder for a [`JobKind::ComputeAssignment`] job that is about to run, or `None` if the
    /// job is obsolete.
    pub fn assignment_builder(&mut self, job: &Job) -> Option<AssignmentBuilder> {
        self.step_for_job(job).map(|step| step.assignment_builder())
    }

    /// Applies the result of a [`JobKind::ComputeAssignment`] job.
    pub fn on_assignment_computed(&mut self, job: &Job, result: AssignmentResult, now: Now) -> Outputs<T> {
        self.fx.now = now;
        if let Some(mut step) = self.step_for_job(job) {
            step.group.assignment.computed_at_ms = Some(now.monotonic_ms);
            step.apply_assignment(result);
        }
        self.fx.take_outputs()
    }
}

impl<T> Step<'_, T> {
    pub(super) fn is_assignment_due(&self) -> bool {
        let (state, progress) = (&self.group.state, &self.group.assignment);
        let interval_elapsed = |computed_at_ms| {
            self.fx.now.monotonic_ms - computed_at_ms >= self.effective_ms(self.policy().assignment).into()
        };
        (state.is_assigning() || progress.version != Some(self.catalog.version()))
            && !progress.is_busy()
            && !state.members.is_empty()
            && self.remaining_delay_ms() <= 0
            && progress.computed_at_ms.is_none_or(interval_elapsed)
    }

    /// Computes a new target assignment if one is due, either inline or as a job.
    pub(super) fn refresh_assignment(&mut self) {
        if !self.is_assignment_due() {
            return;
        }
        if let Some(result) = self
            .assignment_builder()
            .build(&mut InlineBudget(limits::INLINE_ASSIGNMENT_WORK.count()))
            .now_or_never()
        {
            self.apply_assignment(result);
        } else {
            self.group.assignment.stage = Stage::Computing;
            self.submit_job(JobKind::ComputeAssignment);
        }
    }

    /// Fails for a member without a target if the last assignment did not fit in memory. Other members keep
    /// their old targets.
    pub(super) fn check_has_target(&mut self, id: &Str) -> Result<(), GroupError> {
        if self.group.assignment.is_too_large && self.group.state.member(id).target.is_none() {
            self.group.assignment.is_too_large = false;
            return Err(GroupError::out_of_memory());
        }
        Ok(())
    }

    fn assignment_builder(&self) -> AssignmentBuilder {
        let state = &self.group.state;
        AssignmentBuilder {
            group_type: state.group_type(),
            epoch: state.group.epoch,
            hash: (!state.is_assigning()).then_some(state.group.metadata_hash),
            members: state.members.clone(),
            resolved: state.resolved_regexes.clone(),
            assignor: state.assignor(&self.fx.policy.consumer),
            catalog: self.catalog.clone(),
            tasks: self.task_inputs(),
            partitions_max: state
                .counts
                .target_partitions
                .max(self.fx.member_memory.memory().limit() / TARGET_PARTITION_BYTES),
        }
    }

    fn apply_assignment(&mut self, AssignmentResult { version, outcome }: AssignmentResult) {
        let (state, progress, memory) =
            (&self.group.state, &mut self.group.assignment, self.fx.member_memory.memory());
        (progress.stage, progress.is_too_large) = (Stage::Idle, false);
        let journal = &mut self.group.journal;
        let mut targets = match outcome {
            // The group may be in the process of being deleted.
            _ if state.members.is_empty() => return,
            Outcome::Unchanged(bytes) => {
                // After a load, restore the reservation that the group had before.
                if progress.version.replace(version).is_none() {
                    journal.reserve(self.client_key, bytes);
                }
                return;
            }
            Outcome::Changed(targets)
                if memory.allows_background_growth(
                    self.client_key,
                    targets.bytes.saturating_sub(journal.reserved_bytes()),
                ) =>
            {
                targets
            }
            Outcome::Changed(_) | Outcome::TooLarge => {
                (progress.computed_at_ms, progress.is_too_large) = (Some(self.fx.now.monotonic_ms), true);
                if self.fx.may_log() {
                    info!(group = %self.group.id, "not enough group memory for the target assignment; consider raising groups.bytes");
                }
                return;
            }
        };
        (progress.version, progress.computed_at_ms) = (Some(version), Some(self.fx.now.monotonic_ms));
        journal.reserve(self.client_key, targets.bytes);
        let mut charge = MemoryCharge::new(memory);
        charge.add(
            self.client_key,
            targets.changed.iter().map(|(_, partitions)| partitions.len() * TARGET_PARTITION_BYTES).sum(),
        );
        let mut group = GroupValue { metadata_hash: targets.hash, ..state.group };
        if targets.epoch == state.target.epoch {
            // Only the topics have changed, so the epoch has not been bumped yet.
            (targets.epoch, group.epoch) = (next_epoch(targets.epoch), next_epoch(group.epoch));
        }
        progress.stage = Stage::Writing(targets, self.client_key, charge);
        if group != state.group {
            self.emit(EntryKind::Group(Some(group)));
        }
        self.write_targets();
    }

    /// Writes the next chunk of pending targets, and the assignment epoch after the last chunk.
    pub(super) fn write_targets(&mut self) {
        let (mut targets, client_key, mut charge) = match std::mem::take(&mut self.group.assignment.stage) {
            Stage::Writing(..) if self.group.state.members.is_empty() => return,
            Stage::Writing(targets, client_key, charge) => (targets, client_key, charge),
            other => return self.group.assignment.stage = other,
        };
        self.client_key = client_key;
        for _ in 0..limits::TARGETS_PER_STEP.count() {
            let Some((id, target)) = targets.changed.pop() else { break };
            charge.release(client_key, target.len() * TARGET_PARTITION_BYTES);
            if self.group.state.members.contains_key(&id) {
                self.emit(EntryKind::Target(id, Some(target)));
            }
        }
        if !targets.changed.is_empty() {
            self.group.assignment.stage = Stage::Writing(targets, client_key, charge);
            return self.fx.set_timer(0, self.timer(Timer::Targets));
        }
        self.emit(EntryKind::TargetEpoch(Some(TargetEpochValue {
            epoch: targets.epoch,
            timestamp: self.fx.now.wall_ms,
        })));
        if self.fx.may_log() {
            let members = self.group.state.members.size();
            info!(group = %self.group.id, epoch = targets.epoch, members, "computed new target assignment");
        }
    }
}
