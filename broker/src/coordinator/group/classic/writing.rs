//! What the log is told of a group.
//!
//! A record says all of a group, and may be megabytes. So one of a group is on its way at a time, and what changes meanwhile is written
//! once, when that one is durable. And who has had much written waits before the next, by the group and by the address
//! ([`RecordPace`](crate::coordinator::group::record_pace::RecordPace)). So whoever makes groups change again and again, by requests of some
//! bytes, leaves the log to others, and all that is on its way is no more than what groups hold.
//!
//! A large record waits for its room in the log before it is decided on: afterwards the positions of all other groups would wait with it.

use std::collections::BTreeMap;
use std::sync::Arc;

use storage::Origin;
use tracing::warn;
use wire::kafka::Str;

use super::state::{Assignments, ClassicGroup, GroupState};
use crate::coordinator::group::appends::{After, AppendResult};
use crate::coordinator::group::effects::{Effects, RoomWanted, TimerKey};
use crate::coordinator::group::records::Record;
use crate::coordinator::limits;

/// What has changed since the last record. There is one change at a time: a rebalance makes it void.
#[derive(Debug)]
pub(super) enum Change {
    /// The leader's assignments, which the members have as [`Member::assigned`](super::member::Member::assigned).
    Assignments,
    /// Static members that are back: their new ids, each with the leader that it is told.
    Returns(BTreeMap<Str, Option<Str>>),
    /// New ids of static members that the rebalance under way is about to tell them.
    Ids,
    /// Nobody is left.
    Empty,
}

/// A change that is on its way to the log.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) group: Str,
    generation: i32,
    change: Change,
}

impl<T> ClassicGroup<T> {
    /// Has a change written as soon as no older record of the group is on its way.
    pub(super) fn write(&mut self, change: Change, fx: &mut Effects<T>) {
        self.unwritten = Some(change);
        self.write_next(fx);
    }

    /// Has written what waits for it, if it may be now. The record of very many members is made in a step of its own.
    pub(crate) fn write_next(&mut self, fx: &mut Effects<T>) {
        if !self.may_write() {
            return;
        }
        let rest_ms = self.rests_until_ms.saturating_sub(fx.now.monotonic_ms);
        if rest_ms > 0 || self.members.len() > limits::MEMBERS_A_STEP.count() {
            return fx.after(rest_ms, TimerKey::Write(self.id.clone()));
        }
        self.write_rested(fx);
    }

    /// Of a group that is being deleted nothing comes behind its tombstone.
    fn may_write(&self) -> bool {
        let is_busy = self.writing.is_some() || self.waits_for_room;
        !is_busy && self.state != GroupState::Dead && self.unwritten.is_some()
    }

    /// The group has rested since its last record.
    pub(crate) fn write_rested(&mut self, fx: &mut Effects<T>) {
        self.write_into(0, fx);
    }

    /// The log has room for so many KiB of the group, during this step.
    pub(crate) fn room_given(&mut self, kib: u64, fx: &mut Effects<T>) {
        if std::mem::take(&mut self.waits_for_room) {
            self.write_into(kib, fx);
        }
    }

    fn write_into(&mut self, room_kib: u64, fx: &mut Effects<T>) {
        if !self.may_write() {
            return;
        }
        let Some(change) = self.unwritten.take() else { return };
        let value = match &change {
            Change::Assignments => self.record(Assignments::Next),
            Change::Returns(_) | Change::Empty => self.record(Assignments::Present),
            Change::Ids => match self.last_record_with_new_ids() {
                Some(value) => value,
                // The record that was on its way has them, or who was to be told has left.
                None => return self.complete_join(fx),
            },
        };
        let value = Arc::new(value);
        let record = Record::Group(self.id.clone(), Some(value.clone()));
        let kib = record.kib();
        if self.waits((kib, room_kib), self.asker(&change), fx) {
            drop(record);
            fx.free(Some(value));
            self.unwritten = Some(change);
            return;
        }
        self.kib_allowed = 0;
        self.writing = Some(value);
        match change {
            Change::Ids => self.charges.repeat_record(),
            Change::Assignments | Change::Returns(_) | Change::Empty => self.charges.begin_record(),
        }
        let rest_ms = kib * 1000 / limits::GROUP_KIB_A_SECOND;
        self.rests_until_ms = fx.now.monotonic_ms.saturating_add_unsigned(rest_ms);
        let written = Written { group: self.id.clone(), generation: self.generation, change };
        fx.append(self.origin, vec![record], After::Group(Box::new(written)));
    }

    /// Whether a record of so many KiB has to wait, for its turn or for more room than there is. It is tried again then.
    fn waits(&mut self, (kib, room_kib): (u64, u64), origin: Origin, fx: &mut Effects<T>) -> bool {
        let more = kib.saturating_sub(self.kib_allowed);
        if more > 0 {
            self.kib_allowed += more;
            let rest_ms = fx.members.memory().records.rest_ms(origin, more, fx.now.monotonic_ms);
            if rest_ms > 0 {
                self.rests_until_ms = fx.now.monotonic_ms.saturating_add(rest_ms);
                fx.after(rest_ms, TimerKey::Write(self.id.clone()));
                return true;
            }
        }
        self.waits_for_room = kib >= room_kib + limits::LARGE_RECORD_KIB.get();
        if self.waits_for_room {
            fx.want_room(RoomWanted { group: self.id.clone(), origin, kib });
        }
        self.waits_for_room
    }

    /// Who has a change written: who made the group may be unknown since a start.
    fn asker(&self, change: &Change) -> Origin {
        let member = match change {
            Change::Assignments => self.leader.as_ref(),
            Change::Returns(returns) => returns.keys().next(),
            Change::Ids => self.unsaid_ids().next(),
            Change::Empty => None,
        };
        member.and_then(|id| self.members.get(id)).map_or(self.origin, |member| member.terms.origin)
    }

    /// A record is durable, or could not be written.
    pub(crate) fn written(&mut self, written: Written, result: AppendResult, fx: &mut Effects<T>) {
        let Written { generation, change, .. } = written;
        self.writing = None;
        match result {
            Ok(()) => self.charges.end_record(&fx.members),
            Err(_) => self.charges.doubt_record(),
        }
        match change {
            Change::Assignments => self.assignments_written(generation, result, fx),
            // Otherwise a rebalance began meanwhile and will answer them, or has done so.
            Change::Returns(returns) if self.state == GroupState::Stable && self.generation == generation => {
                self.returns_written(returns, result, fx);
            }
            Change::Ids if self.state == GroupState::PreparingRebalance && self.generation == generation => {
                self.ids_written(result, fx);
            }
            Change::Returns(_) | Change::Ids => {}
            Change::Empty => {
                if let Err(error) = result
                    && fx.may_log()
                {
                    // The generation before is what the log has; its members are gone and time out after a reload.
                    warn!(group = %self.id, ?error, "an empty group could not be written down");
                }
            }
        }
        self.write_next(fx);
    }
}
