//! Decides which idle producers expire.
//!
//! A producer expires after being idle for `producer.id.expiration.ms`. If its client uses more than half of
//! its memory limit, or the node's memory is filling up, the timeout shrinks as usage grows, down to
//! [`PRODUCER_RETENTION_MS_MIN`]. By then, clients have long stopped retrying. Broker downtime and clock jumps
//! do not count toward that minimum.

use std::ops::Range;

use reactor::resource::{ClientKey, ClientUsage, Fill};

use super::budget::{ProducerBudget, UsageClass};
use super::producer::Producer;
use crate::limits::PRODUCER_RETENTION_MS_MIN;
use crate::types::Timestamp;

/// The usage, in thousandths of a client's limit, over which the retention of its producers shrinks.
const EARLY_EXPIRY_UTILIZATION: Range<usize> = 500..1000;

/// One expiry pass over all producers of a shard. It uses a snapshot of client usage, so the result does not
/// depend on the order of visits.
pub struct ProducerExpiry {
    usage: ClientUsage,
    fill: Fill,
    now: Timestamp,
    steady_ms: u64,
    expiration_ms: u64,
}

impl ProducerExpiry {
    /// Starts a pass at `now`. `steady_ms` is how long the broker has been running without a clock jump.
    pub fn new(budget: &ProducerBudget, now: Timestamp, steady_ms: u64, expiration_ms: u64) -> Self {
        Self { usage: budget.usage.clone(), fill: budget.fill(), now, steady_ms, expiration_ms }
    }

    /// Returns whether the producer has been idle for `producer.id.expiration.ms`.
    pub(super) fn is_due(&self, producer: &Producer) -> bool {
        self.now.saturating_ms_since(producer.last_seen) >= self.expiration_ms
    }

    /// Returns whether the producer's state should be retained.
    pub(super) fn retains(&self, producer: &Producer) -> bool {
        let idle_ms = self.now.saturating_ms_since(producer.last_seen);
        let min_ms = PRODUCER_RETENTION_MS_MIN.min(self.expiration_ms);
        idle_ms < min_ms || self.steady_ms < min_ms || idle_ms < self.retention_ms(producer.client, min_ms)
    }

    /// Returns how long the idle producers of a client are retained.
    fn retention_ms(&self, client: ClientKey, min_ms: u64) -> u64 {
        let used_permille = self.fill.used * 1000 / self.fill.limit;
        let node_pressure =
            pressure(used_permille, UsageClass::of(&self.usage, client).early_expiry_permille());
        let utilization = self.usage.utilization(client, self.fill.limit.saturating_sub(self.fill.used));
        let client_pressure = pressure(utilization as usize, EARLY_EXPIRY_UTILIZATION);
        let earlier_ms = (self.expiration_ms - min_ms) / 1000 * node_pressure.max(client_pressure);
        let retention_ms = self.expiration_ms - earlier_ms;
        if self.steady_ms < retention_ms { self.expiration_ms } else { retention_ms }
    }
}

/// Returns how far `usage` is into `range`, in thousandths.
fn pressure(usage: usize, range: Range<usize>) -> u64 {
    ((usage.clamp(range.start, range.end) - range.start) * 1000 / range.len()) as u64
}
