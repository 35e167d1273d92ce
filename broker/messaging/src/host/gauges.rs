//! The state behind two statistics of the management API: the consumer capacity, and the timestamp of the next message.

use reactor::Instant;

use crate::limits::CAPACITY_TIME_CONSTANT;
use crate::store::{Depth, StoreCounters};

/// A moving average of the share of time in which a queue can deliver at once.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    /// The average at `since`.
    average: f32,
    can_deliver: bool,
    since: Instant,
}

/// The timestamp of the first ready message, with the state of the store in which it was read.
#[derive(Clone, Copy)]
pub(super) struct HeadTimestamp {
    pub(super) state: (Depth, StoreCounters),
    pub(super) seconds: Option<u64>,
}

impl Capacity {
    pub(super) fn new(now: Instant) -> Self {
        Self { average: 1.0, can_deliver: true, since: now }
    }

    /// Returns the average after a possible change. The clock is read only if there is one.
    pub(super) fn with(self, can_deliver: bool, now: impl FnOnce() -> Instant) -> Self {
        if can_deliver == self.can_deliver {
            return self;
        }
        let now = now();
        Self { average: self.at(now), can_deliver, since: now }
    }

    /// Returns the average, from 0 to 1.
    pub(super) fn at(self, now: Instant) -> f32 {
        let current = f32::from(self.can_deliver);
        let weight = (-now.since(self.since).div_duration_f32(CAPACITY_TIME_CONSTANT)).exp();
        current + (self.average - current) * weight
    }
}
