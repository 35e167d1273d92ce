//! `SyncGroup` for classic groups: persists the leader's assignment, then sends each member its part.

use std::collections::BTreeMap;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str};

use super::member::MemberError;
use super::persistence::GroupChange;
use super::state::{ClassicGroup, GroupState, sync_error};
use crate::group::appends::{AppendResult, client_error};
use crate::group::effects::{Effects, Reply, TimerKey};
use crate::limits;

impl<T> ClassicGroup<T> {
    /// Handles a `SyncGroup` request.
    pub(crate) fn sync(&mut self, request: &SyncGroupRequest, token: T, fx: &mut Effects<T>) {
        if let Err(error) = self.check_sync(request) {
            return fx.reply(token, Reply::Sync(sync_error(error)));
        }
        let member_id = request.member_id.detached();
        match self.state {
            GroupState::CompletingRebalance => {
                // If the member repeats the request, only the latest one receives the assignment.
                self.fail_sync(&member_id, ErrorCode::RebalanceInProgress, fx);
                if let Some(member) = self.members.get_mut(&member_id) {
                    member.awaiting_sync = Some(token);
                }
                self.mark_synced(&member_id, fx);
                if self.is_leader(&member_id) && self.assigning_generation != Some(self.generation) {
                    self.write_assignments(request, fx);
                }
            }
            GroupState::Stable => {
                self.mark_synced(&member_id, fx);
                let response = self.sync_response(&member_id);
                fx.reply(token, Reply::Sync(response));
            }
            GroupState::Empty | GroupState::PreparingRebalance | GroupState::Dead => {
                fx.reply(token, Reply::Sync(sync_error(ErrorCode::RebalanceInProgress)));
            }
        }
    }

    fn check_sync(&self, request: &SyncGroupRequest) -> Result<(), MemberError> {
        match self.state {
            GroupState::Empty => return Err(ErrorCode::UnknownMemberId),
            GroupState::Dead => return Err(ErrorCode::CoordinatorNotAvailable),
            GroupState::PreparingRebalance | GroupState::CompletingRebalance | GroupState::Stable => {}
        }
        self.check_member(&request.member_id, request.group_instance_id.as_ref())?;
        if request.generation_id != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        let differs = |theirs: &Option<Str>, ours: &Option<Str>| matches!((theirs, ours), (Some(theirs), Some(ours)) if theirs != ours);
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol_name)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        Ok(())
    }

    fn mark_synced(&mut self, member_id: &str, fx: &mut Effects<T>) {
        if let Some(member) = self.members.get_mut(member_id)
            && std::mem::take(&mut member.sync_pending)
        {
            self.pending_syncs -= 1;
        }
        if self.pending_syncs == 0 {
            fx.timers.cancel(&TimerKey::Sync(self.id.clone()));
        }
    }

    fn write_assignments(&mut self, request: &SyncGroupRequest, fx: &mut Effects<T>) {
        let assignment_sizes = request.assignments.iter().map(|entry| entry.assignment.len());
        let protocol = self.protocol_name.as_deref().unwrap_or_default();
        let metadata_sizes = self.members.values().map(|member| member.metadata(protocol).len());
        if assignment_sizes.chain(metadata_sizes).sum::<usize>() > limits::GROUP_RECORD_BYTES_MAX {
            return self.complete_all_syncs(ErrorCode::GroupMaxSizeReached, fx);
        }
        let extra_bytes = self.set_pending_assignments(&request.assignments);
        let client_key = self
            .members
            .get(&request.member_id)
            .map_or(ClientKey::UNKNOWN, |leader| leader.params.client_key);
        if !self.has_memory_to_assign(client_key, extra_bytes, fx) {
            self.set_pending_assignments(&[]);
            return self.complete_all_syncs(ErrorCode::GroupMaxSizeReached, fx);
        }
        // Charge now instead of when the record is durable, because any number of groups may be waiting for
        // the log.
        for member in self.members.values_mut() {
            let extra_bytes = member.pending_assignment.len().saturating_sub(member.assignment_capacity);
            if extra_bytes > 0 && member.params.client_key == ClientKey::UNKNOWN {
                // The member was loaded from the log and has not rejoined. Charge it to the leader's client,
                // because unattributed memory counts toward no client's limit.
                self.charges.release(ClientKey::UNKNOWN, member.bytes(), &mut fx.member_memory);
                self.charges.charge(client_key, member.bytes(), &mut fx.member_memory);
                member.params.client_key = client_key;
            }
            self.charges.charge(member.params.client_key, extra_bytes, &mut fx.member_memory);
            member.assignment_capacity += extra_bytes;
        }
        self.assigning_generation = Some(self.generation);
        self.write(GroupChange::Assignments, fx);
    }

    /// Returns whether `extra_bytes` fit within the limit of the leader's client, and of every other address
    /// whose members' assignments grow.
    fn has_memory_to_assign(&self, leader: ClientKey, extra_bytes: usize, fx: &Effects<T>) -> bool {
        let fits = |client_key, extra_bytes: usize| {
            fx.member_memory.memory().allows_growth(
                client_key,
                extra_bytes.saturating_sub(self.charges.retained_for(client_key, extra_bytes)),
            )
        };
        let mut addresses = BTreeMap::new();
        for member in self.members.values() {
            let client_key = member.params.client_key;
            let (_, bytes) = addresses.entry(client_key.client_buckets().1).or_insert((client_key, 0));
            *bytes += member.pending_assignment.len().saturating_sub(member.assignment_capacity);
        }
        addresses.remove(&leader.client_buckets().1);
        // Check each address against the full amount, as if it were charged last.
        let others_fit =
            addresses.into_values().all(|(client_key, bytes)| bytes == 0 || fits(client_key, extra_bytes));
        fits(leader, extra_bytes) && others_fit
    }

    /// Sets each member's pending assignment, and returns the total bytes by which they exceed the reserved
    /// capacity.
    ///
    /// Members are ordered by ID, so sorting the assignments allows a single merge pass.
    fn set_pending_assignments(&mut self, assignments: &[SyncGroupRequestAssignment]) -> usize {
        let mut sorted: Vec<&SyncGroupRequestAssignment> = assignments.iter().collect();
        sorted.sort_by(|one, other| one.member_id.cmp(&other.member_id));
        let (mut sorted, mut extra_bytes) = (sorted.into_iter().peekable(), 0);
        for member in self.members.values_mut() {
            member.pending_assignment = Bytes::new();
            // Assignments for unknown members are ignored. If a member appears more than once, the last one
            // wins.
            while let Some(next) = sorted.next_if(|next| next.member_id <= member.id) {
                if next.member_id == member.id {
                    member.pending_assignment = Bytes::copy_from_slice(&next.assignment);
                }
            }
            extra_bytes += member.pending_assignment.len().saturating_sub(member.assignment_capacity);
        }
        extra_bytes
    }

    /// Completes the write of the assignments for `generation`.
    pub(super) fn on_assignments_written(
        &mut self,
        generation: i32,
        result: AppendResult,
        fx: &mut Effects<T>,
    ) {
        if self.assigning_generation == Some(generation) {
            self.assigning_generation = None;
        }
        if self.state != GroupState::CompletingRebalance || self.generation != generation {
            // A new rebalance has started, and the parked requests have already been failed.
            return;
        }
        match result {
            Ok(()) => {
                for member in self.members.values_mut() {
                    member.assignment = std::mem::take(&mut member.pending_assignment);
                }
                self.transition_to(GroupState::Stable, fx.now.wall_ms);
                self.complete_all_syncs(ErrorCode::None, fx);
            }
            Err(error) => {
                self.reset_assignments(client_error(error), fx);
                self.prepare_rebalance("failed to persist the assignment", fx);
            }
        }
    }
}
