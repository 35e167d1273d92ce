//! `OffsetDelete` (KIP-496): positions that a group has no use for any more.
//!
//! A position goes when its tombstone is durable. One that is on its way to the log gets a tombstone too, which stands behind it.

use wire::kafka::{ErrorCode, Str};

use super::appends::{After, AppendResult, client_error};
use super::classic::GroupState;
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::records::{OffsetKey, Record};

impl<T> GroupCoordinator<T> {
    /// Forgets the positions in these partitions, but in topics that members consume; answered when that is durable.
    pub fn delete_offsets(
        &mut self,
        caller: &Caller,
        (group, partitions): (&Str, &[(Str, i32)]),
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        match self.tombstones(caller, group, partitions) {
            Ok((codes, records)) if !records.is_empty() => {
                self.fx.append(caller.origin, records, After::OffsetDelete { token, codes });
            }
            outcome => self.fx.reply(token, Reply::OffsetDelete(outcome.map(|(codes, _)| codes))),
        }
        self.fx.take_outputs()
    }

    /// The outcome for each partition, and the records that make it true.
    fn tombstones(
        &self,
        caller: &Caller,
        id: &Str,
        partitions: &[(Str, i32)],
    ) -> Result<(Vec<ErrorCode>, Vec<Record>), ErrorCode> {
        let group = self.groups.get(id).filter(|group| group.state() != GroupState::Dead);
        let group = group.ok_or(ErrorCode::GroupIdNotFound)?;
        let has_members = group.state() != GroupState::Empty;
        // Nobody knows what members of another kind do with positions.
        if has_members && !group.uses_consumer_protocol() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let mut records = Vec::new();
        let forget = |(topic, partition): &(Str, i32)| {
            let is_wanted = self.consumers.get(id).is_some_and(|group| group.is_subscribed_to(topic));
            if is_wanted || (has_members && group.is_subscribed_to(topic)) {
                return ErrorCode::GroupSubscribedToTopic;
            }
            let key = OffsetKey { group: group.id().clone(), topic: topic.clone(), partition: *partition };
            if self.offsets.charge(&key).is_some() {
                records.push(Record::Offset(key, None));
            }
            ErrorCode::None
        };
        let codes = partitions.iter().map(forget).collect();
        self.check_appends(caller.origin, records.iter().map(Record::pending_bytes).sum())?;
        Ok((codes, records))
    }

    /// The tombstones are durable, or could not be written.
    pub(super) fn offsets_deleted(&mut self, token: T, codes: Vec<ErrorCode>, result: AppendResult) {
        self.fx.reply(token, Reply::OffsetDelete(result.map(|()| codes).map_err(client_error)));
    }
}
