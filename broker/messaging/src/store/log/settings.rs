//! Applies the settings of a queue to its state machine.

use std::sync::Arc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueType, RedeliveryDelay};
use broker_queue::{DeliveryOrder, Policy};

use super::LogStore;
use crate::limits::POISON_DELAY;

impl LogStore {
    /// Applies the settings to a state machine that was just loaded or created.
    pub(super) fn apply_initial_settings(&self) {
        let queue = self.definition();
        self.share.update(|machine, _| {
            machine.set_policy(policy_for(&queue));
            machine.watch_backoffs();
            machine.set_level_count(usize::from(queue.settings.priority_max) + 1);
            if machine.ttl_ms_at(0).is_none() {
                machine.set_ttl(0, self.current_ttl_ms());
            }
        });
        // If the time to live has changed while the queue had no host, the messages in doubt get the longer one.
        let first_offset = if self.ttl_ms_at(i64::MAX) < self.current_ttl_ms() {
            self.share.machine().last_ttl_change()
        } else {
            self.share.partition().high_watermark()
        };
        self.record_ttl(first_offset);
    }

    /// Implements [`Store::set_definition`](crate::store::Store::set_definition).
    pub(super) fn change_settings(&self, queue: Arc<QueueDefinition>) {
        self.share.update(|machine, _| machine.set_policy(policy_for(&queue)));
        self.definition.replace(queue);
        self.record_ttl(self.share.partition().high_watermark());
    }

    /// Returns the time to live that the queue had when the record at `offset` arrived, or `i64::MAX` for none.
    pub(super) fn ttl_ms_at(&self, offset: i64) -> i64 {
        self.share.machine().ttl_ms_at(offset).unwrap_or_else(|| self.current_ttl_ms())
    }

    /// Returns the time to live of new messages, or `i64::MAX` for none.
    pub(super) fn current_ttl_ms(&self) -> i64 {
        self.definition.borrow().settings.message_ttl_ms.unwrap_or(i64::MAX)
    }

    fn record_ttl(&self, first_offset: i64) {
        let ttl_ms = self.current_ttl_ms();
        if self.ttl_ms_at(i64::MAX) != ttl_ms {
            self.share.update(|machine, _| machine.set_ttl(first_offset, ttl_ms));
            drop(self.share.commit());
        }
    }
}

fn policy_for(queue: &QueueDefinition) -> Policy {
    // The setting counts redeliveries, and the policy counts deliveries.
    let delivery_limit =
        queue.settings.delivery_limit.map(|limit| limit.min(Policy::NO_DELIVERY_LIMIT - 2) + 1);
    Policy {
        has_durable_locks: false,
        lock_duration_ms: Policy::NO_EXPIRY,
        delivery_limit: delivery_limit.unwrap_or(Policy::NO_DELIVERY_LIMIT),
        locks_max: u64::MAX,
        backoff_ms: delays_ms(queue.settings.redelivery_delay),
        // A negative delivery limit asks for RabbitMQ's unlimited redelivery.
        poison_backoff_ms: if queue.settings.requeues_to_back { Vec::new() } else { delays_ms(POISON_DELAY) },
        counts_only_failures: !queue.rules().counts_interruptions,
        order: match queue.kind {
            QueueType::Quorum => DeliveryOrder::Quorum,
            _ if queue.settings.priority_max > 0 => DeliveryOrder::Priority,
            _ => DeliveryOrder::Offset,
        },
        releases_to_back: queue.settings.requeues_to_back,
        has_dead_letter_target: queue.settings.dead_letter_exchange.is_some(),
        dead_letters_per_minute_max: u64::MAX,
        remembers_dead: false,
    }
}

/// Returns the delay after each failure, for as long as it grows.
fn delays_ms(delay: RedeliveryDelay) -> Vec<i64> {
    let mut delays_ms: Vec<_> = (1..=64).map(|failures| delay.after_ms(failures)).collect();
    delays_ms.dedup();
    delays_ms.shrink_to_fit();
    delays_ms
}
