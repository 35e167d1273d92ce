//! `OffsetDelete` (KIP-496).
//!
//! An offset is removed once its tombstone is durable. An in-flight commit also gets a tombstone, which
//! follows it in the log.

use wire::kafka::{ErrorCode, Str};

use super::appends::{AppendResult, Completion, client_error};
use super::classic::GroupState;
use super::consumer::GroupType;
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::records::{OffsetKey, Record};

impl<T> GroupCoordinator<T> {
    /// Deletes a group's offsets for the given partitions, except in subscribed topics. Responds once the
    /// deletion is durable.
    pub fn delete_offsets(
        &mut self,
        caller: &Caller,
        group: &Str,
        partitions: &[(Str, i32)],
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        match self.tombstones(caller, group, partitions) {
            Ok((codes, records)) if !records.is_empty() => {
                self.fx.append(caller.client_key, records, Completion::OffsetDelete { token, codes });
            }
            outcome => self.fx.reply(token, Reply::OffsetDelete(outcome.map(|(codes, _)| codes))),
        }
        self.fx.take_outputs()
    }

    /// Returns the error code for each partition and the tombstones to append.
    fn tombstones(
        &self,
        caller: &Caller,
        id: &Str,
        partitions: &[(Str, i32)],
    ) -> Result<(Vec<ErrorCode>, Vec<Record>), ErrorCode> {
        let group = self.groups.get(id).filter(|group| group.state() != GroupState::Dead);
        let group = group
            .filter(|_| self.group_type(id) != Some(GroupType::Share))
            .ok_or(ErrorCode::GroupIdNotFound)?;
        let has_members = group.state() != GroupState::Empty;
        // The subscriptions of members with another protocol type are unknown.
        if (has_members && !group.uses_consumer_protocol()) || self.external.contains_key(id) {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let mut records = Vec::new();
        let delete = |(topic, partition): &(Str, i32)| {
            let is_subscribed =
                self.consumer_groups.get(id).is_some_and(|group| group.is_subscribed_to(topic));
            if is_subscribed || (has_members && group.is_subscribed_to(topic)) {
                return ErrorCode::GroupSubscribedToTopic;
            }
            let key = OffsetKey { group: group.id().clone(), topic: topic.clone(), partition: *partition };
            if self.offsets.charge(&key).is_some() {
                records.push(Record::Offset(key, None));
            }
            ErrorCode::None
        };
        let codes = partitions.iter().map(delete).collect();
        self.check_append_capacity(caller.client_key, records.iter().map(Record::pending_bytes).sum())?;
        Ok((codes, records))
    }

    /// Sends the `OffsetDelete` response after the tombstones were written or failed.
    pub(super) fn on_offsets_deleted(&mut self, token: T, codes: Vec<ErrorCode>, result: AppendResult) {
        self.fx.reply(token, Reply::OffsetDelete(result.map(|()| codes).map_err(client_error)));
    }
}
