//! What the log says of the ids of static members.
//!
//! Whoever uses another id than the one that belongs to its instance id is fenced, and clients end then. So a static member is told a
//! new id only when no restart can bring the old one back. A stable group is written with the new id before the answer. A rebalance has
//! nothing to write until the leader's assignments are there; it writes the last record again, with the new ids. After a restart their
//! members are known, though of another generation, and join again; whoever has an old id is fenced as before. Kafka writes nothing then.

use wire::kafka::Str;
use wire::kafka::consumer_offsets::GroupMetadataValue;

use super::state::{ClassicGroup, join_error};
use crate::coordinator::group::appends::{AppendResult, client_error};
use crate::coordinator::group::effects::{Effects, TimerKey};

impl<T> ClassicGroup<T> {
    /// Static members that wait to be told an id, while the log has another of their instance, or will when a record is durable that is
    /// on its way.
    pub(super) fn unsaid_ids(&self) -> impl Iterator<Item = &Str> {
        let records = self.persisted.iter().chain(&self.writing);
        records.flat_map(|value| &value.members).filter_map(|said| {
            let id = self.static_members.get(said.group_instance_id.as_ref()?)?;
            let awaits_answer = self.members.get(id)?.awaiting_join.is_some();
            (awaits_answer && *id != said.member_id).then_some(id)
        })
    }

    /// What the log says of the group, with the ids that its static members have now; `None` when it has these.
    pub(super) fn last_record_with_new_ids(&self) -> Option<GroupMetadataValue> {
        let mut value = self.persisted.as_deref()?.clone();
        let mut is_new = false;
        for said in &mut value.members {
            let instance = said.group_instance_id.as_ref();
            let Some(id) = instance.and_then(|instance| self.static_members.get(instance)) else { continue };
            if *id != said.member_id {
                let old_id = std::mem::replace(&mut said.member_id, id.clone());
                if value.leader.as_ref() == Some(&old_id) {
                    value.leader = Some(id.clone());
                }
                is_new = true;
            }
        }
        is_new.then_some(value)
    }

    /// The rebalance goes on, or those whose new ids the log refused are told to come back; the others wait for them.
    pub(super) fn ids_written(&mut self, result: AppendResult, fx: &mut Effects<T>) {
        let Err(error) = result else { return self.complete_join(fx) };
        let refused: Vec<Str> = self.unsaid_ids().cloned().collect();
        for member_id in &refused {
            self.answer_join(member_id, join_error(Str::default(), client_error(error)), fx);
            self.restart_session(member_id, fx);
        }
        fx.after(self.rebalance_timeout_ms(), TimerKey::Join(self.id.clone()));
    }
}
