//! Persists the member IDs of static members during a rebalance.
//!
//! A client whose member ID does not match its instance ID is fenced, which is fatal for the client. A static
//! member therefore receives a new ID only when a restart can no longer restore the old one.
//!
//! A stable group is written with the new ID before the response is sent. A rebalancing group has nothing new
//! to write until the leader sends the assignment, so it rewrites its last record with the new IDs. After a
//! restart those members are known, with a stale generation, and rejoin. Old IDs remain fenced. Kafka writes
//! nothing in this case.

use wire::kafka::Str;
use wire::kafka::consumer_offsets::GroupMetadataValue;

use super::state::{ClassicGroup, join_error};
use crate::group::appends::{AppendResult, client_error};
use crate::group::effects::{Effects, TimerKey};

impl<T> ClassicGroup<T> {
    /// Returns the IDs of static members that await a `JoinGroup` response while the durable or in-flight
    /// record holds a different ID for their instance.
    pub(super) fn unpersisted_static_ids(&self) -> impl Iterator<Item = &Str> {
        let records = self.persisted.iter().chain(&self.in_flight);
        records.flat_map(|value| &value.members).filter_map(|recorded| {
            let id = self.static_members.get(recorded.group_instance_id.as_ref()?)?;
            let is_parked = self.members.get(id)?.awaiting_join.is_some();
            (is_parked && *id != recorded.member_id).then_some(id)
        })
    }

    /// Returns the last durable record with the current static member IDs, or `None` if no ID has changed.
    pub(super) fn last_record_with_new_ids(&self) -> Option<GroupMetadataValue> {
        let mut value = self.persisted.as_deref()?.clone();
        let mut changed = false;
        for recorded in &mut value.members {
            let instance = recorded.group_instance_id.as_ref();
            let Some(id) = instance.and_then(|instance| self.static_members.get(instance)) else { continue };
            if *id != recorded.member_id {
                let old_id = std::mem::replace(&mut recorded.member_id, id.clone());
                if value.leader.as_ref() == Some(&old_id) {
                    value.leader = Some(id.clone());
                }
                changed = true;
            }
        }
        changed.then_some(value)
    }

    /// Resumes the rebalance after the new static member IDs were written.
    ///
    /// If the write failed, the affected members receive an error and the group waits for them to rejoin.
    pub(super) fn on_static_ids_written(&mut self, result: AppendResult, fx: &mut Effects<T>) {
        let Err(error) = result else { return self.complete_join(fx) };
        let failed: Vec<Str> = self.unpersisted_static_ids().cloned().collect();
        for member_id in &failed {
            self.respond_to_join(member_id, join_error(Str::default(), client_error(error)), fx);
            self.restart_session(member_id, fx);
        }
        fx.set_timer(self.rebalance_timeout_ms(), TimerKey::Join(self.id.clone()));
    }
}
