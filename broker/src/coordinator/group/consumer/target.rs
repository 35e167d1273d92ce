//! When targets are made, and how they come into force.
//!
//! A heartbeat finds that the group's epoch has risen, or that the metadata are newer than those looked at last. A small plan is made
//! within that step; one that turns out larger is given out as a job. Its targets count for the epoch at which it was begun, even if the
//! group has gone on: else one that changes all the time would get none. They are written some at a time, and their epoch last. Targets
//! of two plans may overlap, and no harm is done: who has a partition is not decided by them.

use futures_util::FutureExt as _;
use storage::Origin;
use tracing::info;
use wire::kafka::Str;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::message::Pace;

use super::entry::{Fact, TARGET_PARTITION_BYTES};
use super::groups::Timer;
use super::heartbeat::Refused;
use super::plan::{Outcome, Plan, Planning, Targets};
use super::state::next_epoch;
use super::step::{Job, Step, Task};
use crate::coordinator::group::effects::{Now, Outputs};
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::group::memory::Held;
use crate::coordinator::limits;

/// How far a group is with its next targets.
#[derive(Default)]
pub(super) struct Targeting {
    stage: Stage,
    /// The version of the catalog that was looked at last.
    version: Option<u64>,
    /// When the last plan ended, by the monotonic clock.
    planned_ms: Option<i64>,
    /// There was no room for it.
    is_too_large: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    GivenOut,
    /// What is left of them, who is charged, and their memory.
    Writing(Targets, Origin, Held),
}

/// So much work, and then a pause that never ends.
struct Allowance(usize);

impl Pace for Allowance {
    fn is_due(&mut self, work: usize) -> bool {
        self.0 = self.0.saturating_sub(work);
        self.0 == 0
    }

    fn pause(&mut self) -> impl Future<Output = ()> {
        std::future::pending()
    }
}

impl Targeting {
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.stage, Stage::Idle)
    }

    /// The next plan need not wait.
    pub(super) fn hurry(&mut self) {
        (self.planned_ms, self.is_too_large) = (None, false);
    }
}

impl<T> GroupCoordinator<T> {
    /// What a [`Task::Plan`] needs, when its turn has come; `None` if it is not wanted any more.
    pub fn planning(&mut self, job: &Job) -> Option<Planning> {
        self.step_of(job).map(|step| step.planning())
    }

    /// Its result.
    pub fn planned(&mut self, job: &Job, plan: Plan, now: Now) -> Outputs<T> {
        self.fx.now = now;
        if let Some(mut step) = self.step_of(job) {
            step.group.targeting.planned_ms = Some(now.monotonic_ms);
            step.take_plan(plan);
        }
        self.fx.take_outputs()
    }
}

impl<T> Step<'_, T> {
    pub(super) fn is_target_due(&self) -> bool {
        let (state, targeting) = (&self.group.state, &self.group.targeting);
        let has_rested = |planned_ms| {
            self.fx.now.monotonic_ms - planned_ms >= self.timing(self.fx.policy.consumer.assignment).into()
        };
        (state.is_assigning() || targeting.version != Some(self.catalog.version()))
            && !targeting.is_busy()
            && !state.members.is_empty()
            && targeting.planned_ms.is_none_or(has_rested)
    }

    /// Makes a plan or has one made, if one is due.
    pub(super) fn renew_target(&mut self) {
        if !self.is_target_due() {
            return;
        }
        if let Some(plan) =
            self.planning().run(&mut Allowance(limits::PLAN_AT_ONCE_WORK.count())).now_or_never()
        {
            self.take_plan(plan);
        } else {
            self.group.targeting.stage = Stage::GivenOut;
            self.give_out(Task::Plan);
        }
    }

    /// When there is no room for new targets the old ones stay, and who has none is told.
    pub(super) fn check_served(&mut self, id: &Str) -> Result<(), Refused> {
        if self.group.targeting.is_too_large && self.group.state.member(id).target.is_none() {
            self.group.targeting.is_too_large = false;
            return Err(Refused::no_memory());
        }
        Ok(())
    }

    fn planning(&self) -> Planning {
        let state = &self.group.state;
        Planning {
            epoch: state.group.epoch,
            hash: (!state.is_assigning()).then_some(state.group.metadata_hash),
            members: state.members.clone(),
            matched: state.matched.clone(),
            assignor: state.assignor(&self.fx.policy.consumer),
            catalog: self.catalog.clone(),
            partitions_max: state
                .counts
                .targeted
                .max(self.fx.members.memory().limit() / TARGET_PARTITION_BYTES),
        }
    }

    fn take_plan(&mut self, Plan { version, outcome }: Plan) {
        let (state, targeting, memory) =
            (&self.group.state, &mut self.group.targeting, self.fx.members.memory());
        (targeting.stage, targeting.is_too_large) = (Stage::Idle, false);
        let journal = &mut self.group.journal;
        let mut targets = match outcome {
            // It may be on its way out of the log.
            _ if state.members.is_empty() => return,
            Outcome::Same(bytes) => {
                // After a load: so much it had before.
                if targeting.version.replace(version).is_none() {
                    journal.reserve(self.origin, bytes);
                }
                return;
            }
            Outcome::Targets(targets)
                if memory.lets_anybody_grow(
                    self.origin,
                    targets.bytes.saturating_sub(journal.reserved_bytes()),
                ) =>
            {
                targets
            }
            Outcome::Targets(_) | Outcome::TooLarge => {
                (targeting.planned_ms, targeting.is_too_large) = (Some(self.fx.now.monotonic_ms), true);
                if self.fx.may_log() {
                    info!(group = %self.group.id, "no room for the partitions of a group: see groups.bytes");
                }
                return;
            }
        };
        (targeting.version, targeting.planned_ms) = (Some(version), Some(self.fx.now.monotonic_ms));
        journal.reserve(self.origin, targets.bytes);
        let mut held = Held::nothing(memory);
        held.take(
            self.origin,
            targets.changed.iter().map(|(_, all)| all.len() * TARGET_PARTITION_BYTES).sum(),
        );
        let mut group = GroupValue { epoch: state.group.epoch, metadata_hash: targets.hash };
        if targets.epoch == state.target.epoch {
            // Topics have changed, which has had no epoch yet.
            (targets.epoch, group.epoch) = (next_epoch(targets.epoch), next_epoch(group.epoch));
        }
        targeting.stage = Stage::Writing(targets, self.origin, held);
        if group != state.group {
            self.say(Fact::Group(Some(group)));
        }
        self.write_targets();
    }

    /// The next few, if some wait.
    pub(super) fn write_targets(&mut self) {
        let (mut targets, origin, mut held) = match std::mem::take(&mut self.group.targeting.stage) {
            Stage::Writing(..) if self.group.state.members.is_empty() => return,
            Stage::Writing(targets, origin, held) => (targets, origin, held),
            other => return self.group.targeting.stage = other,
        };
        self.origin = origin;
        for _ in 0..limits::TARGETS_A_STEP.count() {
            let Some((id, target)) = targets.changed.pop() else { break };
            held.give_back(origin, target.len() * TARGET_PARTITION_BYTES);
            if self.group.state.members.contains_key(&id) {
                self.say(Fact::Target(id, Some(target)));
            }
        }
        if !targets.changed.is_empty() {
            self.group.targeting.stage = Stage::Writing(targets, origin, held);
            return self.fx.after(0, self.timer(Timer::Targets));
        }
        self.say(Fact::TargetEpoch(Some(TargetEpochValue {
            epoch: targets.epoch,
            timestamp: self.fx.now.wall_ms,
        })));
        if self.fx.may_log() {
            let members = self.group.state.members.size();
            info!(group = %self.group.id, epoch = targets.epoch, members, "partitions assigned");
        }
    }
}
