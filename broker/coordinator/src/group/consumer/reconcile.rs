//! Reconciles a member's current assignment with its target assignment.
//!
//! A member receives a partition only when no other member owns it. It owns the partition until it
//! acknowledges the revocation or is removed. In a share group, a member instead receives a partition once its
//! queue is ready.

use std::sync::Arc;

use wire::kafka::Str;

use super::entry::EntryKind;
use super::group_type::GroupType;
use super::member::{
    CurrentAssignment, Member, OwnedPartition, ReconcileState, TopicIdPartition, find_epoch,
};
use super::step::Step;

/// The epoch and the owned partitions that a member reports.
#[derive(Clone, Copy)]
pub(super) struct MemberReport<'a> {
    pub(super) epoch: i32,
    /// The owned partitions, sorted. `None` means that the member may own everything it was assigned.
    pub(super) owned: Option<&'a [TopicIdPartition]>,
}

impl MemberReport<'_> {
    pub(super) fn may_own_any(self, partitions: &[OwnedPartition]) -> bool {
        partitions
            .iter()
            .any(|(partition, _)| self.owned.is_none_or(|owned| owned.binary_search(partition).is_ok()))
    }
}

impl<T> Step<'_, T> {
    /// Advances the member as far toward its target assignment as is currently possible.
    pub(super) fn reconcile(&mut self, id: &Str, report: MemberReport<'_>) {
        let member = self.group.state.member(id);
        let (current, state) = (&*member.current, &self.group.state);
        // If this step has produced records, the member may have unsubscribed from topics.
        let is_reconciled = current.progress == ReconcileState::Stable
            && current.epoch == state.target.epoch
            && self.records.is_empty();
        if is_reconciled || report.may_own_any(&current.revoking) {
            return;
        }
        let mut next = match state.group_type() {
            GroupType::Streams => state.next_tasks(id, &member, report),
            _ => self.next_assignment(&member, report),
        };
        if next == *current {
            return;
        }
        // Store the epoch that the member reported, which stays valid however many responses it misses.
        next.previous_epoch = report.epoch;
        self.cancel_rebalance_timeout(id);
        if next.progress == ReconcileState::Unrevoked {
            self.start_rebalance_timeout(id, &member.info);
        }
        next.assigned.shrink_to_fit();
        self.emit(EntryKind::Current(id.clone(), Some(Arc::new(next))));
    }

    /// Computes the member's next assignment. The member must have completed any earlier revocation.
    fn next_assignment(&self, member: &Member, report: MemberReport<'_>) -> CurrentAssignment {
        let (current, state, target) = (&*member.current, &self.group.state, self.effective_target(member));
        let (kept, revoking): (Vec<_>, Vec<_>) =
            current.assigned.iter().partition(|(partition, _)| target.binary_search(partition).is_ok());
        if report.may_own_any(&revoking) {
            return CurrentAssignment {
                progress: ReconcileState::Unrevoked,
                assigned: kept,
                revoking,
                ..*current
            };
        }
        let epoch = state.target.epoch;
        let available = target.iter().filter_map(|&partition| {
            let is_free = || {
                if state.group_type() == GroupType::Share {
                    return self.is_queue_ready(partition);
                }
                state.owner_count(partition) == i16::from(find_epoch(&current.revoking, partition).is_some())
            };
            Some((partition, find_epoch(&kept, partition).or_else(|| is_free().then_some(epoch))?))
        });
        let assigned: Vec<_> = available.collect();
        let progress =
            if assigned.len() == target.len() { ReconcileState::Stable } else { ReconcileState::Unreleased };
        CurrentAssignment { epoch, progress, assigned, revoking: Vec::new(), ..*current }
    }

    /// Returns the member's target without the topics that it has unsubscribed from since it was computed.
    fn effective_target(&self, member: &Member) -> Vec<TopicIdPartition> {
        let state = &self.group.state;
        let is_subscribed = |run: &&[TopicIdPartition]| {
            !state.is_assigning()
                || self.catalog.topic_name(&run[0].0).is_some_and(|name| state.subscribes(&member.info, name))
        };
        member.target().chunk_by(|a, b| a.0 == b.0).filter(is_subscribed).flatten().copied().collect()
    }
}
