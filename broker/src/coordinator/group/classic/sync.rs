//! `SyncGroup`: the leader brings the assignments, they are written down, then everybody gets their own.

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::Origin;
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str};

use super::member::Refusal;
use super::state::{ClassicGroup, GroupState, sync_error};
use super::writing::Change;
use crate::coordinator::group::appends::{AppendResult, client_error};
use crate::coordinator::group::effects::{Effects, Reply, TimerKey};
use crate::coordinator::limits;

impl<T> ClassicGroup<T> {
    /// Handles a `SyncGroup`.
    pub(crate) fn sync(&mut self, request: &SyncGroupRequest, token: T, fx: &mut Effects<T>) {
        if let Err(error) = self.check_sync(request) {
            return fx.reply(token, Reply::Sync(sync_error(error)));
        }
        let member_id = request.member_id.detached();
        match self.state {
            GroupState::CompletingRebalance => {
                // The same request again: only the last one is answered with the assignment.
                self.answer_sync(&member_id, ErrorCode::RebalanceInProgress, fx);
                if let Some(member) = self.members.get_mut(&member_id) {
                    member.awaiting_sync = Some(token);
                }
                self.has_synced(&member_id, fx);
                if self.is_leader(&member_id) && self.assigning != Some(self.generation) {
                    self.write_assignments(request, fx);
                }
            }
            GroupState::Stable => {
                self.has_synced(&member_id, fx);
                let response = self.assignment_of(&member_id);
                fx.reply(token, Reply::Sync(response));
            }
            GroupState::Empty | GroupState::PreparingRebalance | GroupState::Dead => {
                fx.reply(token, Reply::Sync(sync_error(ErrorCode::RebalanceInProgress)));
            }
        }
    }

    fn check_sync(&self, request: &SyncGroupRequest) -> Result<(), Refusal> {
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

    fn has_synced(&mut self, member_id: &str, fx: &mut Effects<T>) {
        if let Some(member) = self.members.get_mut(member_id)
            && std::mem::take(&mut member.owes_sync)
        {
            self.owing_sync -= 1;
        }
        if self.owing_sync == 0 {
            fx.timers.cancel(&TimerKey::Sync(self.id.clone()));
        }
    }

    fn write_assignments(&mut self, request: &SyncGroupRequest, fx: &mut Effects<T>) {
        let assigned = request.assignments.iter().map(|theirs| theirs.assignment.len());
        let protocol = self.protocol_name.as_deref().unwrap_or_default();
        let said = self.members.values().map(|member| member.metadata(protocol).len());
        if assigned.chain(said).sum::<usize>() > limits::GROUP_RECORD_BYTES_MAX {
            return self.answer_all_syncs(ErrorCode::GroupMaxSizeReached, fx);
        }
        let more = self.assign(&request.assignments);
        let origin =
            self.members.get(&request.member_id).map_or(Origin::UNKNOWN, |leader| leader.terms.origin);
        if !self.has_memory_to_assign(origin, more, fx) {
            self.assign(&[]);
            return self.answer_all_syncs(ErrorCode::GroupMaxSizeReached, fx);
        }
        // From now on, and not from when they are durable: who knows how many wait for the log.
        for member in self.members.values_mut() {
            let more = member.assigned.len().saturating_sub(member.assignment_room);
            if more > 0 && member.terms.origin == Origin::UNKNOWN {
                // It is from before a start and has not joined since. What is charged to nobody is in no share.
                self.charges.give_back(Origin::UNKNOWN, member.bytes(), &mut fx.members);
                self.charges.take(origin, member.bytes(), &mut fx.members);
                member.terms.origin = origin;
            }
            self.charges.take(member.terms.origin, more, &mut fx.members);
            member.assignment_room += more;
        }
        self.assigning = Some(self.generation);
        self.write(Change::Assignments, fx);
    }

    /// Whether the leader's client has room for so much more, and so has each other address whose members are charged for some of it.
    fn has_memory_to_assign(&self, leader: Origin, more: usize, fx: &Effects<T>) -> bool {
        let has_room = |origin, more: usize| {
            fx.members.memory().lets_grow(origin, more.saturating_sub(self.charges.spare_for(origin, more)))
        };
        let mut addresses = BTreeMap::new();
        for member in self.members.values() {
            let origin = member.terms.origin;
            let (_, bytes) = addresses.entry(origin.client().1).or_insert((origin, 0));
            *bytes += member.assigned.len().saturating_sub(member.assignment_room);
        }
        addresses.remove(&leader.client().1);
        // Each as if it were the last to get its part.
        let others_have_room =
            addresses.into_values().all(|(origin, bytes)| bytes == 0 || has_room(origin, more));
        has_room(leader, more) && others_have_room
    }

    /// Gives each member what is meant for it, to be in force when it is durable. How many bytes more than they have room for.
    ///
    /// Members are in the order of their ids. When the assignments are too, this goes along both once.
    fn assign(&mut self, assignments: &[SyncGroupRequestAssignment]) -> usize {
        let mut theirs: Vec<&SyncGroupRequestAssignment> = assignments.iter().collect();
        theirs.sort_by(|one, other| one.member_id.cmp(&other.member_id));
        let (mut theirs, mut more) = (theirs.into_iter().peekable(), 0);
        for member in self.members.values_mut() {
            member.assigned = Bytes::new();
            // Assignments of strangers are dropped, and of several for one member the last counts.
            while let Some(next) = theirs.next_if(|next| next.member_id <= member.id) {
                if next.member_id == member.id {
                    member.assigned = Bytes::copy_from_slice(&next.assignment);
                }
            }
            more += member.assigned.len().saturating_sub(member.assignment_room);
        }
        more
    }

    /// The assignments of `generation` are durable, or could not be written.
    pub(super) fn assignments_written(&mut self, generation: i32, result: AppendResult, fx: &mut Effects<T>) {
        if self.assigning == Some(generation) {
            self.assigning = None;
        }
        if self.state != GroupState::CompletingRebalance || self.generation != generation {
            // A rebalance began meanwhile; everybody was told.
            return;
        }
        match result {
            Ok(()) => {
                for member in self.members.values_mut() {
                    member.assignment = std::mem::take(&mut member.assigned);
                }
                self.enter(GroupState::Stable, fx.now.wall_ms);
                self.answer_all_syncs(ErrorCode::None, fx);
            }
            Err(error) => {
                self.reset_assignments(client_error(error), fx);
                self.prepare_rebalance("the assignments could not be written", fx);
            }
        }
    }
}
