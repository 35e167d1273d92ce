//! Writes the metadata records of classic groups to the log.
//!
//! A record describes the whole group and can be megabytes long. Only one record per group is in flight at a
//! time, and changes made in the meantime are coalesced into the next one. Writes are also throttled per
//! group and per address ([`WriteThrottle`](crate::group::write_throttle::WriteThrottle)). A
//! client that changes groups repeatedly with small requests therefore cannot monopolize the log, and the
//! bytes in flight never exceed the memory that groups hold.
//!
//! A large record reserves log space before it is queued. If it waited for space in the queue, it would block
//! the offset commits of all other groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use reactor::resource::ClientKey;
use tracing::warn;
use wire::kafka::Str;

use super::state::{Assignments, ClassicGroup, GroupState};
use crate::group::appends::{AppendResult, Completion};
use crate::group::effects::{Effects, ReservationRequest, TimerKey};
use crate::group::records::Record;
use crate::limits;

/// The change that the next record persists. A group has at most one, and a new rebalance discards it.
#[derive(Debug)]
pub(super) enum GroupChange {
    /// The leader's assignment, held in
    /// [`Member::pending_assignment`](super::member::Member::pending_assignment).
    Assignments,
    /// Static members that rejoined a stable group. Maps each new member ID to the leader ID for its
    /// response.
    StaticRejoins(BTreeMap<Str, Option<Str>>),
    /// New static member IDs that the current rebalance is about to send.
    StaticIds,
    /// The last member has left.
    Empty,
}

/// A group change whose record is in flight to the log.
#[derive(Debug)]
pub(crate) struct GroupWrite {
    pub(crate) group: Str,
    generation: i32,
    change: GroupChange,
}

impl<T> ClassicGroup<T> {
    /// Persists `change` as soon as no earlier record of the group is in flight.
    pub(super) fn write(&mut self, change: GroupChange, fx: &mut Effects<T>) {
        self.pending_change = Some(change);
        self.write_next(fx);
    }

    /// Writes the pending change if possible. A throttled or very large group is deferred to a timer.
    pub(crate) fn write_next(&mut self, fx: &mut Effects<T>) {
        if !self.may_write() {
            return;
        }
        let delay_ms = self.throttled_until_ms.saturating_sub(fx.now.monotonic_ms);
        if delay_ms > 0 || self.members.len() > limits::MEMBERS_PER_STEP.count() {
            return fx.set_timer(delay_ms, TimerKey::Write(self.id.clone()));
        }
        self.write_now(fx);
    }

    /// Returns whether a record can be written now. A dead group never writes, so that nothing follows its
    /// tombstone.
    fn may_write(&self) -> bool {
        let is_busy = self.in_flight.is_some() || self.awaiting_reservation;
        !is_busy && self.state != GroupState::Dead && self.pending_change.is_some()
    }

    /// Writes the pending change once the throttle delay has passed.
    pub(crate) fn write_now(&mut self, fx: &mut Effects<T>) {
        self.try_write(0, fx);
    }

    /// Resumes a large write. `kib` KiB of log space are reserved for the duration of this step.
    pub(crate) fn on_space_reserved(&mut self, kib: u64, fx: &mut Effects<T>) {
        if std::mem::take(&mut self.awaiting_reservation) {
            self.try_write(kib, fx);
        }
    }

    fn try_write(&mut self, reserved_kib: u64, fx: &mut Effects<T>) {
        if !self.may_write() {
            return;
        }
        let Some(change) = self.pending_change.take() else { return };
        let value = match &change {
            GroupChange::Assignments => self.to_record(Assignments::Pending),
            GroupChange::StaticRejoins(_) | GroupChange::Empty => self.to_record(Assignments::Current),
            GroupChange::StaticIds => match self.last_record_with_new_ids() {
                Some(value) => value,
                // The previous record already had the new IDs, or the affected members have left.
                None => return self.complete_join(fx),
            },
        };
        let value = Arc::new(value);
        let record = Record::Group(self.id.clone(), Some(value.clone()));
        let kib = record.kib();
        if self.defer_if_needed(kib, reserved_kib, self.requester(&change), fx) {
            drop(record);
            fx.dispose(Some(value));
            self.pending_change = Some(change);
            return;
        }
        self.charged_kib = 0;
        self.in_flight = Some(value);
        match change {
            GroupChange::StaticIds => self.charges.repeat_record(),
            GroupChange::Assignments | GroupChange::StaticRejoins(_) | GroupChange::Empty => {
                self.charges.begin_record();
            }
        }
        let delay_ms = kib * 1000 / limits::GROUP_WRITE_KIB_PER_SECOND;
        self.throttled_until_ms = fx.now.monotonic_ms.saturating_add_unsigned(delay_ms);
        let write = GroupWrite { group: self.id.clone(), generation: self.generation, change };
        fx.append(self.client_key, vec![record], Completion::Group(Box::new(write)));
    }

    /// Defers a record of `kib` KiB if it is throttled or needs a larger reservation than `reserved_kib`.
    ///
    /// Returns `true` if the write was deferred. It is retried when the wait ends.
    fn defer_if_needed(
        &mut self,
        kib: u64,
        reserved_kib: u64,
        client_key: ClientKey,
        fx: &mut Effects<T>,
    ) -> bool {
        let uncharged_kib = kib.saturating_sub(self.charged_kib);
        if uncharged_kib > 0 {
            self.charged_kib += uncharged_kib;
            let delay_ms = fx.member_memory.memory().write_throttle.throttle_ms(
                client_key,
                uncharged_kib,
                fx.now.monotonic_ms,
            );
            if delay_ms > 0 {
                self.throttled_until_ms = fx.now.monotonic_ms.saturating_add(delay_ms);
                fx.set_timer(delay_ms, TimerKey::Write(self.id.clone()));
                return true;
            }
        }
        self.awaiting_reservation = kib >= reserved_kib + limits::LARGE_RECORD_KIB.get();
        if self.awaiting_reservation {
            fx.request_reservation(ReservationRequest { group: self.id.clone(), client_key, kib });
        }
        self.awaiting_reservation
    }

    /// Returns the client that caused `change`. The group's creator is only a fallback, since it is unknown
    /// after a load.
    fn requester(&self, change: &GroupChange) -> ClientKey {
        let member = match change {
            GroupChange::Assignments => self.leader.as_ref(),
            GroupChange::StaticRejoins(rejoins) => rejoins.keys().next(),
            GroupChange::StaticIds => self.unpersisted_static_ids().next(),
            GroupChange::Empty => None,
        };
        member.and_then(|id| self.members.get(id)).map_or(self.client_key, |member| member.params.client_key)
    }

    /// Completes the write of a group record and starts the next one, if any.
    pub(crate) fn on_written(&mut self, write: GroupWrite, result: AppendResult, fx: &mut Effects<T>) {
        let GroupWrite { generation, change, .. } = write;
        self.in_flight = None;
        match result {
            Ok(()) => self.charges.end_record(&fx.member_memory),
            Err(_) => self.charges.fail_record(),
        }
        match change {
            GroupChange::Assignments => self.on_assignments_written(generation, result, fx),
            // Otherwise a rebalance has started, which responds to these members or already has.
            GroupChange::StaticRejoins(rejoins)
                if self.state == GroupState::Stable && self.generation == generation =>
            {
                self.on_static_rejoins_written(rejoins, result, fx);
            }
            GroupChange::StaticIds
                if self.state == GroupState::PreparingRebalance && self.generation == generation =>
            {
                self.on_static_ids_written(result, fx);
            }
            GroupChange::StaticRejoins(_) | GroupChange::StaticIds => {}
            GroupChange::Empty => {
                if let Err(error) = result
                    && fx.may_log()
                {
                    // The log still holds the previous generation. After a reload its members reappear and
                    // time out.
                    warn!(group = %self.id, ?error, "failed to persist empty group");
                }
            }
        }
        self.write_next(fx);
    }
}
