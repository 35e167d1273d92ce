//! The settings that govern a queue.

/// The order in which a queue delivers new records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeliveryOrder {
    /// Lowest offset first. Any number of records may be in flight.
    #[default]
    Offset,
    /// Like `Offset`, but a record waits until the previous record with its key is finished.
    Key,
    /// Highest priority level first, and lowest offset first within a level.
    Priority,
    /// The order of RabbitMQ's quorum queues, for the levels 0 and 1. Requeued records go first, in the order of their
    /// return, and are never suspects. Level 1 goes next, but every third turn belongs to the oldest record. Without a
    /// delivery limit, a record moves to the back after [`POISON_REDELIVERIES`](crate::limits::POISON_REDELIVERIES).
    Quorum,
}

/// The settings of a queue. They may change at any time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct Policy {
    /// How long a consumer may hold a record without acknowledging or renewing it, or [`Self::NO_EXPIRY`].
    pub lock_duration_ms: i64,
    /// Whether locks are stored with their holder and deadline, so that they survive a failover.
    pub has_durable_locks: bool,
    /// The number of deliveries after which a record that is not accepted is dead, from 1 up to
    /// [`Self::NO_DELIVERY_LIMIT`].
    pub delivery_limit: u16,
    /// The maximum number of records that all consumers together may hold.
    pub locks_max: u64,
    /// The delay after each failed delivery. The last value repeats, and an empty list means no delay.
    pub backoff_ms: Vec<i64>,
    /// With [`DeliveryOrder::Quorum`], the delays of a poison record, in the form of `backoff_ms`.
    pub poison_backoff_ms: Vec<i64>,
    /// Whether a delivery counts only if it is released. A departing consumer or a failover then
    /// [returns](crate::Queue::return_uncounted) its records, and no record becomes a suspect.
    pub counts_only_failures: bool,
    /// The order of delivery.
    pub order: DeliveryOrder,
    /// With [`DeliveryOrder::Quorum`], whether every released record moves to the back.
    pub releases_to_back: bool,
    /// Whether dead records are transferred to a dead-letter topic before they are archived.
    pub has_dead_letter_target: bool,
    /// The number of records per minute that may die of the delivery limit. Further ones are retried in the
    /// next minute, because mass failure suggests an outage and not bad records.
    pub dead_letters_per_minute_max: u64,
    /// Whether records that are given up without a dead-letter topic can be revived.
    pub remembers_dead: bool,
}

impl Default for Policy {
    /// Returns Kafka's defaults.
    fn default() -> Self {
        Self {
            lock_duration_ms: 30_000,
            has_durable_locks: false,
            delivery_limit: 5,
            locks_max: 2_000,
            backoff_ms: Vec::new(),
            poison_backoff_ms: Vec::new(),
            counts_only_failures: false,
            order: DeliveryOrder::Offset,
            releases_to_back: false,
            has_dead_letter_target: false,
            dead_letters_per_minute_max: u64::MAX,
            remembers_dead: true,
        }
    }
}

impl Policy {
    /// The lock duration with which locks never expire.
    pub const NO_EXPIRY: i64 = i64::MAX;
    /// The delivery limit with which records are delivered any number of times, and never become suspects.
    pub const NO_DELIVERY_LIMIT: u16 = u16::MAX;

    /// Returns whether a record dies if the delivery with the given number fails.
    pub(crate) fn is_last_delivery(&self, deliveries: u16) -> bool {
        deliveries >= self.delivery_limit && self.delivery_limit != Self::NO_DELIVERY_LIMIT
    }

    /// Returns the delay after a record has failed its delivery with the given number, counted from 1.
    pub(crate) fn backoff_after(&self, deliveries: u16) -> i64 {
        nth_delay_ms(&self.backoff_ms, deliveries)
    }

    /// Returns the delay after a record has returned this often as a poison record, which is none for 0.
    pub(crate) fn poison_backoff_after(&self, returns: u16) -> i64 {
        if returns == 0 { 0 } else { nth_delay_ms(&self.poison_backoff_ms, returns) }
    }

    /// Returns whether a record has failed so often that it is delivered alone. Otherwise a record that
    /// crashes its consumer would take its neighbors to the delivery limit too (KAFKA-17541).
    pub(crate) fn is_suspect(&self, deliveries: u16) -> bool {
        deliveries >= self.delivery_limit.div_ceil(2).max(2)
            && self.delivery_limit != Self::NO_DELIVERY_LIMIT
            && self.order != DeliveryOrder::Quorum
            && !self.counts_only_failures
    }
}

/// Returns the delay with the given number, counted from 1. The last one repeats.
fn nth_delay_ms(delays_ms: &[i64], number: u16) -> i64 {
    delays_ms.get(usize::from(number.saturating_sub(1))).or(delays_ms.last()).copied().unwrap_or(0)
}
