//! Reconciles the tasks of a streams group member with its target.
//!
//! An active task is handed over like a partition: only after its owner has revoked it. In addition:
//!
//! - A member gets no copy of a task while another member of its process has one, because they share the
//!   task's state directory.
//! - A task that stays with a member changes its role in one response, so that the member keeps the state
//!   open. A standby task that is to become active keeps running until the active task is free.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use super::tasks::{Role, Task};
use crate::group::consumer::member::{CurrentAssignment, Member, OwnedPartition, ReconcileState, find_epoch};
use crate::group::consumer::reconcile::MemberReport;
use crate::group::consumer::state::State;

impl State {
    /// Computes the next assignment of member `id`, which must have completed any earlier revocation.
    pub(in crate::group::consumer) fn next_tasks(
        &self,
        id: &str,
        member: &Member,
        report: MemberReport<'_>,
    ) -> CurrentAssignment {
        let (current, target) = (&*member.current, member.target());
        let is_target = |task: Task| target.binary_search(&task).is_ok();
        let (mut kept, revoking): (Vec<OwnedPartition>, Vec<OwnedPartition>) = current
            .assigned
            .iter()
            .partition(|(task, _)| is_target(*task) || is_target(Role::Active.with(*task)));
        if report.may_own_any(&revoking) {
            let demoted = revoking.iter().map(|(task, _)| (Role::Standby.with(*task), current.epoch));
            kept.extend(demoted.filter(|(task, _)| is_target(*task)));
            kept.sort_unstable();
            return CurrentAssignment {
                progress: ReconcileState::Unrevoked,
                assigned: kept,
                revoking,
                ..*current
            };
        }
        let epoch = self.target.epoch;
        let held_by_siblings = LazyCell::new(|| self.tasks_of_siblings(id, member));
        let is_free = |task: Task| {
            let has_other_owner =
                self.owner_count(task) > i16::from(find_epoch(&current.revoking, task).is_some());
            !(Role::Active.matches(task) && has_other_owner
                || held_by_siblings.contains(&Role::Active.with(task)))
        };
        let (mut assigned, mut progress) = (Vec::with_capacity(target.len()), ReconcileState::Stable);
        for &task in target {
            if let Some(since) = find_epoch(&kept, task).or_else(|| is_free(task).then_some(epoch)) {
                assigned.push((task, since));
            } else {
                let standby = Role::Standby.with(task);
                assigned.extend(find_epoch(&kept, standby).map(|since| (standby, since)));
                progress = ReconcileState::Unreleased;
            }
        }
        assigned.sort_unstable();
        CurrentAssignment { epoch, progress, assigned, revoking: Vec::new(), ..*current }
    }

    /// Returns the tasks that the other members of the same process own in any role, as active tasks.
    fn tasks_of_siblings(&self, id: &str, member: &Member) -> BTreeSet<Task> {
        fn process(member: &Member) -> Option<&str> {
            member.info.streams.as_ref().map(|info| info.process_id.as_str())
        }
        let siblings = self
            .members
            .iter()
            .filter(|(other_id, other)| process(other) == process(member) && *other_id != id);
        let owned =
            siblings.flat_map(|(_, other)| other.current.assigned.iter().chain(&other.current.revoking));
        owned.map(|(task, _)| Role::Active.with(*task)).collect()
    }
}
