//! `DeleteGroups`.
//!
//! Of a large group some positions are forgotten at a time, each step when the one before is durable; the group's own record is the last
//! to go. From its first step on a group is dead to everybody. When the log refuses a step, the group lives on with what it has left.

use std::collections::VecDeque;

use storage::Origin;
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::{ErrorCode, Str};

use super::appends::{After, AppendResult, client_error};
use super::classic::{ClassicGroup, GroupState};
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::records::Record;
use crate::limits::POSITIONS_STEP;

/// How far the deletion of some groups is.
#[derive(Debug)]
pub(super) struct Deletion<T> {
    token: T,
    origin: Origin,
    results: Vec<DeletableGroupResult>,
    /// Groups whose last record is on its way.
    going: Vec<Str>,
    /// Groups that have more than was said yet.
    left: VecDeque<Str>,
}

impl<T> GroupCoordinator<T> {
    /// `DeleteGroups`, for the groups that are kept here; answered when the deletion is durable.
    pub fn delete_groups(&mut self, caller: &Caller, names: &[Str], token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let mut results: Vec<DeletableGroupResult> = Vec::with_capacity(names.len());
        let mut left = VecDeque::new();
        for name in names {
            let outcome = self.check_deletable(caller, name);
            if outcome.is_ok()
                && let Some(group) = self.groups.get_mut(name)
            {
                group.enter(GroupState::Dead, now.wall_ms);
                left.push_back(name.detached());
            }
            let error_code = outcome.err().unwrap_or(ErrorCode::None).code();
            results.push(DeletableGroupResult { group_id: name.clone(), error_code });
        }
        self.delete_some(Deletion { token, origin: caller.origin, results, going: Vec::new(), left });
        self.fx.take_outputs()
    }

    fn check_deletable(&self, caller: &Caller, name: &str) -> Result<(), ErrorCode> {
        if self.unstable.of(name).next().is_some() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        self.check_appends(caller.origin, 0)?;
        match self.groups.get(name).map(ClassicGroup::state) {
            Some(GroupState::Empty) if !self.consumers.is_in_use(name) => Ok(()),
            None | Some(GroupState::Dead) => Err(ErrorCode::GroupIdNotFound),
            Some(_) => Err(ErrorCode::NonEmptyGroup),
        }
    }

    /// The next step; answers when there is none.
    fn delete_some(&mut self, mut deletion: Deletion<T>) {
        let mut records = Vec::new();
        while let Some(id) = deletion.left.front()
            && records.len() < POSITIONS_STEP
        {
            if let Some(offsets) = self.offsets.group(id) {
                let room = POSITIONS_STEP - records.len();
                records.extend(offsets.tombstones(id).take(room));
                if offsets.count() > room {
                    break;
                }
            }
            records.extend(self.consumers.tombstones(id));
            records.push(Record::Group(id.clone(), None));
            deletion.going.extend(deletion.left.pop_front());
        }
        if records.is_empty() {
            self.fx.reply(deletion.token, Reply::DeleteGroups(deletion.results));
        } else {
            self.fx.append(deletion.origin, records, After::DeleteGroups(Box::new(deletion)));
        }
    }

    /// A step is durable, or could not be written.
    pub(super) fn deletion_written(&mut self, mut deletion: Deletion<T>, result: AppendResult) {
        let going = std::mem::take(&mut deletion.going);
        self.groups_deleted(&going, result);
        match result {
            Ok(()) => self.delete_some(deletion),
            Err(error) => {
                let left = std::mem::take(&mut deletion.left);
                self.groups_deleted(&Vec::from(left), result);
                self.give_up_deletion(deletion, client_error(error));
            }
        }
    }

    /// Answers for the groups that are still there.
    pub(super) fn give_up_deletion(&mut self, deletion: Deletion<T>, error: ErrorCode) {
        let Deletion { token, mut results, .. } = deletion;
        for result in &mut results {
            if result.error_code == ErrorCode::None.code() && self.groups.contains_key(&result.group_id) {
                result.error_code = error.code();
            }
        }
        self.fx.reply(token, Reply::DeleteGroups(results));
    }

    /// The tombstones of dead groups are durable, or could not be written: then the groups live on.
    pub(super) fn groups_deleted(&mut self, groups: &[Str], result: AppendResult) {
        for id in groups {
            let Some(group) = self.groups.get_mut(id) else { continue };
            if result.is_ok() {
                group.discard(&mut self.fx);
                self.groups.remove(id);
                self.consumers.remove(id, &mut self.fx);
            } else {
                group.enter(GroupState::Empty, self.fx.now.wall_ms);
                group.write_next(&mut self.fx);
            }
        }
    }
}
