//! Tells the state machine the message groups of records, and follows its decisions about them.

use std::sync::Arc;

use broker_queue::{Claim, Queue};

use super::LogStore;
use super::chunk::Slot;
use super::reading::ReadHint;
use crate::limits::RECORDS_PER_STEP;
use crate::store::StoreError;

/// The value of [`LogStore::keys_restored_to`] once all keys are restored.
const ALL_RESTORED: i64 = i64::MAX;

impl LogStore {
    /// Reads the groups of the messages that earlier hosts have delivered. This must precede each delivery, and is
    /// cancel-safe.
    pub(super) async fn restore_groups(&self) -> Result<(), StoreError> {
        while self.keys_restored_to.get() != ALL_RESTORED {
            self.check_open()?;
            let Some(offsets) = self.share.machine().next_keys_to_restore(self.keys_restored_to.get()) else {
                self.keys_restored_to.set(ALL_RESTORED);
                break;
            };
            // The last stable offset can be below these records, and then no later one is delivered either.
            if offsets.start >= self.share.horizon().visible_end {
                break;
            }
            let hint = ReadHint::own(offsets.end.abs_diff(offsets.start));
            let chunk = Box::pin(self.chunk_at(offsets.start, hint)).await?;
            let slots = chunk.slots_from(offsets.start);
            let end =
                slots.get(RECORDS_PER_STEP).map_or(chunk.offsets.end, |slot| slot.offset).min(offsets.end);
            self.share.update(|machine, _| {
                let slots = slots.iter().take_while(|slot| slot.offset < end);
                for (offset, key) in slots.filter_map(|slot| Some((slot.offset, slot.group?))) {
                    machine.restore_key(offset, key);
                }
            });
            self.keys_restored_to.set(end);
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Lets a holder find the next message of a group that it owns.
    pub(super) fn take_offer(&self, name: &Arc<str>) {
        if self.share.machine().has_offer(name) {
            self.share.update(|machine, _| machine.take_offer(name));
        }
        self.follow_unblocked();
    }

    /// Makes the searches examine the messages that no longer wait for their group.
    pub(super) fn follow_unblocked(&self) {
        if self.share.machine().has_unblocked() {
            for (offset, level) in self.share.update(|machine, _| machine.take_unblocked()) {
                self.selections.note_returned(level, offset..offset + 1);
            }
        }
    }

    /// Decides whether the group of a ready record lets a holder acquire it.
    pub(super) fn claim(&self, machine: &mut Queue, name: &Arc<str>, slot: &Slot, may_block: bool) -> Claim {
        let claim = slot.group.map_or(Claim::Granted, |key| machine.claim(name, slot.offset, key, may_block));
        if claim != Claim::Granted {
            // The message waits although a consumer has credit, so it can expire.
            self.demand_from.set(self.demand_from.get().max(slot.offset + 1));
        }
        claim
    }
}
