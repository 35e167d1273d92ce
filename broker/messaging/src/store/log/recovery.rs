//! Brings the stored state up to date with the deliveries and settlements that the gateways remember.

use std::ops::Range;
use std::sync::Arc;

use broker_queue::{Horizon, Outcome, Queue, RangeSet};
use broker_server::rpc::Message as _;
use rkyv::{Archive, Deserialize, Serialize};
use storage::types::{LeaderEpoch, Offset};
use wire::amqp::Table;

use super::LogStore;
use super::reading::ReadHint;
use crate::host::SuspendedHost;
use crate::limits::RECORDS_PER_STEP;
use crate::store::{HolderId, Recoverable, Settlement, StoreError, StoreFuture, annotations};

/// The archives that a store keeps in its share-partition. Its layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(super) struct DriverState {
    roster: Vec<u8>,
    /// The checkpoint of the forwarder, or of a rule to MQTT.
    pub(super) forwarding: Vec<u8>,
}

impl Recoverable for LogStore {
    fn roster(&self) -> Vec<u8> {
        self.driver_state().roster
    }

    fn set_roster(&self, roster: Vec<u8>) {
        self.change_driver_state(|state| state.roster = roster);
    }

    fn committed_end(&self) -> i64 {
        self.share.partition().high_watermark()
    }

    fn epoch_end(&self, epoch: i32) -> i64 {
        let log = &self.share.partition().log;
        let end = log.epoch_end(LeaderEpoch(epoch)).end;
        if end == Offset::NONE { log.end_offset().0 } else { end.0.max(log.start_offset().0) }
    }

    fn replay(&self, settlements: Vec<(Range<i64>, Settlement)>) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let name = Arc::from("replay");
            for (offsets, settlement) in settlements {
                if offsets.is_empty() || !settlement.needs_commit() {
                    continue;
                }
                self.restore_lock(&name, offsets.clone()).await?;
                let outcome = match settlement {
                    Settlement::Acknowledge => Outcome::Accept,
                    Settlement::Reject => Outcome::Reject,
                    // A requeue must not apply twice, and another consumer may have received the message since.
                    _ => continue,
                };
                self.share.update(|machine, now_ms| machine.settle_held(&name, offsets, outcome, now_ms));
            }
            self.check_open()?;
            self.share.update(|machine, _| machine.unlock_all());
            Ok(())
        })
    }

    fn replay_annotations(&self, offset: i64, added: &[u8]) {
        self.share.update(|machine, _| {
            if let Ok(merged) = annotations::merge(machine.annotations().get(offset), added, true) {
                machine.set_annotations(offset, &merged);
            }
        });
    }

    fn restore_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
        held: &'a [Range<i64>],
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move {
            let name = self.register(holder, arguments);
            let mut is_complete = self.selections.add(holder, arguments).is_ok();
            for offsets in held {
                is_complete &= self.restore_lock(&name, offsets.clone()).await?;
            }
            Ok(is_complete)
        })
    }

    fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
        self.share.changed().notify_all();
    }

    fn suspend(&self, host: SuspendedHost) {
        self.leave_to_successor(host);
    }

    fn take_predecessor(&self) -> Option<Box<SuspendedHost>> {
        self.predecessor.take()
    }

    fn held_by(&self, holder: HolderId) -> RangeSet {
        let (machine, mut held) = (self.share.machine(), RangeSet::default());
        if let Some(name) = self.holders.borrow().get(&holder).filter(|name| machine.held_count(name) > 0) {
            machine.held_ranges(name, 0..i64::MAX).for_each(|(offsets, _)| held.insert(offsets, ()));
        }
        held
    }

    fn rename_holder(&self, old: HolderId, new: HolderId) {
        let mut holders = self.holders.borrow_mut();
        if let Some(name) = holders.remove(&old) {
            holders.insert(new, name);
            self.selections.rename(old, new);
        }
    }
}

impl LogStore {
    pub(super) fn driver_state(&self) -> DriverState {
        DriverState::from_archive(self.share.machine().driver_state()).unwrap_or_default()
    }

    pub(super) fn change_driver_state(&self, change: impl FnOnce(&mut DriverState)) {
        let mut state = self.driver_state();
        change(&mut state);
        let is_empty = state.roster.is_empty() && state.forwarding.is_empty();
        let archive = state.to_archive().filter(|_| !is_empty).unwrap_or_default();
        self.share.update(|machine, _| machine.set_driver_state(archive.to_vec()));
    }

    /// Scans the log up to the end of `offsets`, and locks their messages. Returns `false` if any is not available.
    async fn restore_lock(&self, name: &Arc<str>, offsets: Range<i64>) -> Result<bool, StoreError> {
        reactor::yield_if_needed().await;
        let end = offsets.end.min(self.share.horizon().visible_end);
        let scan = |machine: &Queue, horizon| {
            machine.next_step_ahead(Horizon { visible_end: end, admits_new: true, ..horizon }, u64::MAX)
        };
        self.find(ReadHint::BULK, scan).await?;
        // A priority queue keeps the level of an undelivered message only in its record.
        let mut next = offsets.start.max(self.share.machine().first_ready_offset());
        while next < end && self.share.machine().needs_records() {
            let chunk = self.chunk_at(next, ReadHint::own(end.abs_diff(next))).await?;
            let slots = chunk.slots_from(next);
            next = slots.get(RECORDS_PER_STEP).map_or(chunk.offsets.end, |slot| slot.offset).min(end);
            self.share.update(|machine, _| {
                for slot in slots.iter().take_while(|slot| slot.offset < next) {
                    machine.prepare_lock(slot.offset, slot.level);
                }
            });
            reactor::yield_if_needed().await;
        }
        self.check_open()?;
        Ok(self.share.update(|machine, now_ms| machine.restore_lock(name, offsets, now_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_state_keeps_its_format() {
        let state = DriverState { roster: vec![1], forwarding: vec![2] };
        golden::assert_bytes!("driver_state", [golden::archive(&state)]);
    }
}
