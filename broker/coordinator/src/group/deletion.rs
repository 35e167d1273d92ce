//! `DeleteGroups`.
//!
//! A large group is deleted in steps, each of which starts once the previous one is durable. Offsets go first
//! and the group record last. The group is `Dead` from the first step onward. If an append fails, the group
//! becomes `Empty` again and keeps its remaining offsets.

use std::collections::VecDeque;

use reactor::resource::ClientKey;
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::{ErrorCode, Str};

use super::appends::{AppendResult, Completion, client_error};
use super::classic::{ClassicGroup, GroupState};
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::records::Record;
use crate::limits::OFFSETS_PER_YIELD;

/// The progress of a `DeleteGroups` request.
#[derive(Debug)]
pub(super) struct Deletion<T> {
    token: T,
    client_key: ClientKey,
    results: Vec<DeletableGroupResult>,
    /// Groups whose final tombstone is in flight.
    in_flight: Vec<Str>,
    /// Groups that still need tombstones.
    remaining: VecDeque<Str>,
}

impl<T> GroupCoordinator<T> {
    /// Handles `DeleteGroups` for groups of this coordinator. Responds once the deletion is durable.
    pub fn delete_groups(&mut self, caller: &Caller, group_ids: &[Str], token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let mut results: Vec<DeletableGroupResult> = Vec::with_capacity(group_ids.len());
        let mut remaining = VecDeque::new();
        for group_id in group_ids {
            let outcome = self.check_deletable(caller, group_id);
            if outcome.is_ok()
                && let Some(group) = self.groups.get_mut(group_id)
            {
                group.transition_to(GroupState::Dead, now.wall_ms);
                remaining.push_back(group_id.detached());
            }
            let error_code = outcome.err().unwrap_or(ErrorCode::None).code();
            results.push(DeletableGroupResult { group_id: group_id.clone(), error_code });
        }
        self.continue_deletion(Deletion {
            token,
            client_key: caller.client_key,
            results,
            in_flight: Vec::new(),
            remaining,
        });
        self.fx.take_outputs()
    }

    fn check_deletable(&self, caller: &Caller, group_id: &str) -> Result<(), ErrorCode> {
        if self.external.contains_key(group_id) || self.txn_offsets.keys_for_group(group_id).next().is_some()
        {
            return Err(ErrorCode::NonEmptyGroup);
        }
        self.check_append_capacity(caller.client_key, 0)?;
        match self.groups.get(group_id).map(ClassicGroup::state) {
            Some(GroupState::Empty) if !self.consumer_groups.is_in_use(group_id) => Ok(()),
            None | Some(GroupState::Dead) => Err(ErrorCode::GroupIdNotFound),
            Some(_) => Err(ErrorCode::NonEmptyGroup),
        }
    }

    /// Appends the next tombstones, or sends the response if none remain.
    fn continue_deletion(&mut self, mut deletion: Deletion<T>) {
        let mut records = Vec::new();
        while let Some(id) = deletion.remaining.front()
            && records.len() < OFFSETS_PER_YIELD
        {
            if let Some(offsets) = self.offsets.group(id) {
                let capacity = OFFSETS_PER_YIELD - records.len();
                records.extend(offsets.tombstones(id).take(capacity));
                if offsets.count() > capacity {
                    break;
                }
            }
            records.extend(self.consumer_groups.tombstones(id));
            records.push(Record::Group(id.clone(), None));
            deletion.in_flight.extend(deletion.remaining.pop_front());
        }
        if records.is_empty() {
            self.fx.reply(deletion.token, Reply::DeleteGroups(deletion.results));
        } else {
            self.fx.append(deletion.client_key, records, Completion::DeleteGroups(Box::new(deletion)));
        }
    }

    /// Completes one step of a deletion.
    pub(super) fn on_deletion_written(&mut self, mut deletion: Deletion<T>, result: AppendResult) {
        let in_flight = std::mem::take(&mut deletion.in_flight);
        self.on_groups_deleted(&in_flight, result);
        match result {
            Ok(()) => self.continue_deletion(deletion),
            Err(error) => {
                let remaining = std::mem::take(&mut deletion.remaining);
                self.on_groups_deleted(&Vec::from(remaining), result);
                self.fail_deletion(deletion, client_error(error));
            }
        }
    }

    /// Sends the response, with `error` for each group that was not deleted.
    pub(super) fn fail_deletion(&mut self, deletion: Deletion<T>, error: ErrorCode) {
        let Deletion { token, mut results, .. } = deletion;
        for result in &mut results {
            if result.error_code == ErrorCode::None.code() && self.groups.contains_key(&result.group_id) {
                result.error_code = error.code();
            }
        }
        self.fx.reply(token, Reply::DeleteGroups(results));
    }

    /// Removes dead groups whose tombstones are durable. If the write failed, they become `Empty` again.
    pub(super) fn on_groups_deleted(&mut self, groups: &[Str], result: AppendResult) {
        for id in groups {
            assert!(!self.external.contains_key(id), "a group that is being deleted has no external members");
            let Some(group) = self.groups.get_mut(id) else { continue };
            if result.is_ok() {
                group.discard(&mut self.fx);
                self.groups.remove(id);
                self.consumer_groups.remove(id, &mut self.fx);
            } else {
                group.transition_to(GroupState::Empty, self.fx.now.wall_ms);
                group.write_next(&mut self.fx);
            }
        }
    }
}
