//! Bounds the expired messages that default dead-letter queues keep, in time and in size.

use broker_metadata::messaging::jms::EXPIRED_LEVEL;
use broker_queue::{DeadReason, Horizon, Queue, Step};

use super::LogStore;
use super::chunk::Slot;
use super::reading::ReadHint;
use crate::Messaging;
use crate::host::backlog;
use crate::limits::{EXPIRED_BACKLOG_DIVISOR, EXPIRED_BYTES_MAX};
use crate::store::StoreError;

/// Returns the step that leads to the oldest expired message of a dead-letter queue, among the scanned ones.
pub(super) fn next_step(machine: &Queue, horizon: Horizon) -> Step {
    let first = machine.first_ready_from(EXPIRED_LEVEL, 0);
    first.filter(|offset| *offset < horizon.visible_end).map_or(Step::Done, Step::Deliver)
}

impl LogStore {
    /// Like [`Queue::give_up_waiting`], but discards a record that the default dead-letter queue must not take: one that
    /// exceeds a length limit, or an expired one while many dead letters are waiting.
    pub(super) fn give_up_in(&self, machine: &mut Queue, slot: &Slot, reason: DeadReason) -> bool {
        let settings = &self.definition.borrow().settings;
        let is_discarded = settings.uses_dead_letter_queue
            && match reason {
                DeadReason::Overflow => true,
                DeadReason::Expired => {
                    let waiting_bytes = machine.depth(0).archiving.saturating_mul(slot.record_bytes.into());
                    settings.expired_ttl_ms == 0 || waiting_bytes >= EXPIRED_BYTES_MAX
                }
                DeadReason::Rejected | DeadReason::DeliveryLimit => false,
            };
        if is_discarded {
            machine.discard_waiting(slot.offset, reason)
        } else {
            machine.give_up_waiting(slot.offset, reason)
        }
    }

    /// Discards the oldest expired messages of a dead-letter queue until the counted ones are within their bound.
    pub(super) async fn trim_expired(&self, messaging: &Messaging) -> Result<(), StoreError> {
        if !self.definition.borrow().is_dead_letter_queue() || self.tally.borrow().lowest_level_bytes == 0 {
            return Ok(());
        }
        let share = backlog::bounds(messaging, &self.definition().vhost).active / EXPIRED_BACKLOG_DIVISOR;
        while self.tally.borrow().lowest_level_bytes > share.min(EXPIRED_BYTES_MAX)
            && let Some((_, slot)) = self.find(ReadHint::BULK, next_step).await?
            && self.share.update(|machine, _| machine.discard_waiting(slot.offset, DeadReason::Expired))
        {
            self.tally.borrow_mut().remove(&slot);
            reactor::yield_if_needed().await;
        }
        Ok(())
    }
}
