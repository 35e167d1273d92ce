//! How much memory the partitions of a shard may take to remember idempotent producers.
//!
//! A producer that is forgotten while it may send something again would have that stored twice. So the memory of one client is
//! bounded by what it leaves to others ([`Shares`]): beyond that its idle producers are forgotten earlier ([`super::expiry`]), and
//! those that are new are refused. Client ids cost nothing, so the last of it is only for addresses that hold little.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use reactor::Instant;

use super::table::{SLOT_BYTES, Table};
use crate::limits::{
    PRODUCER_BYTES_KEPT_ONE_IN, PRODUCER_BYTES_LITTLE_ONE_IN, PRODUCER_BYTES_MAX, PRODUCER_BYTES_SHORT_ONE_IN,
};
use crate::shares::{Origin, Shares};

/// Memory of the producers that one shard's partitions remember. Shared by them as `Rc`.
pub struct ProducerBudget {
    pub(super) shares: Shares,
    refused: Unlogged,
    forgotten_early: Unlogged,
    is_short: Cell<bool>,
    /// Producers of partitions that are gone, which take longer to forget than others should wait.
    leaving: RefCell<Vec<Table>>,
}

/// What the log says now and then.
#[derive(Default)]
struct Unlogged {
    all: Cell<u64>,
    logged: Cell<u64>,
    logged_at: Cell<Option<Instant>>,
}

impl Unlogged {
    fn add(&self, count: u64) {
        self.all.set(self.all.get() + count);
    }

    /// How many came since this last gave some, which is as long ago as `every`.
    fn take(&self, every: Duration) -> Option<u64> {
        let new = self.all.get() - self.logged.get();
        if new == 0 || self.logged_at.get().is_some_and(|at| at.elapsed() < every) {
            return None;
        }
        self.logged.set(self.all.get());
        self.logged_at.set(Some(reactor::now()));
        Some(new)
    }
}

impl Default for ProducerBudget {
    fn default() -> Self {
        Self::new(PRODUCER_BYTES_MAX)
    }
}

impl ProducerBudget {
    /// Room for `limit_bytes` in the shard.
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            shares: Shares::new(limit_bytes),
            refused: Unlogged::default(),
            forgotten_early: Unlogged::default(),
            is_short: Cell::new(false),
            leaving: RefCell::default(),
        }
    }

    /// Bytes that may be used. What a recovery finds is taken in whatever this says.
    pub fn limit_bytes(&self) -> usize {
        self.shares.limit()
    }

    /// Bytes that are, in all partitions of the shard.
    pub fn used_bytes(&self) -> usize {
        self.shares.used()
    }

    /// Producers that were forgotten before they had been idle for `producer.id.expiration.ms`.
    pub(crate) fn forgotten_early(&self) -> u64 {
        self.forgotten_early.all.get()
    }

    /// Whether a partition may remember another producer of this client.
    pub(super) fn has_room(&self, origin: Origin) -> bool {
        let limit = self.limit_bytes();
        let holds_little = origin == Origin::UNKNOWN
            || self.shares.held_by_address(origin) <= limit / PRODUCER_BYTES_LITTLE_ONE_IN;
        let is_open = holds_little || self.used_bytes() < limit - limit / PRODUCER_BYTES_KEPT_ONE_IN;
        is_open && self.shares.allow(origin, SLOT_BYTES, limit)
    }

    /// Followers remember whom their leaders have taken, of no known client and whatever is left: one client of two leaders could fill them.
    /// So for an address that holds little, these do not count.
    pub(super) fn has_room_beside_followed(&self, origin: Origin) -> bool {
        let limit = self.limit_bytes();
        let has_room = origin != Origin::UNKNOWN
            && self.shares.held_by_address(origin) <= limit / PRODUCER_BYTES_LITTLE_ONE_IN
            && self.shares.allow(origin, SLOT_BYTES, limit + self.shares.held_by_address(Origin::UNKNOWN));
        self.refused.all.set(self.refused.all.get() - u64::from(has_room));
        has_room
    }

    /// A new producer is refused.
    pub(super) fn refuse(&self) {
        self.refused.add(1);
    }

    pub(super) fn note_forgotten_early(&self, count: u64) {
        self.forgotten_early.add(count);
    }

    /// So many producers more are remembered.
    pub(super) fn remember(&self, origin: Origin, count: usize) {
        self.shares.take(origin, count * SLOT_BYTES);
    }

    /// One is forgotten.
    pub(super) fn forget(&self, origin: Origin) {
        self.shares.give_back(origin, SLOT_BYTES);
    }

    /// What a partition takes beyond its producers was `before` and is `after`.
    pub(super) fn resize(&self, before: usize, after: usize) {
        self.shares.take(Origin::UNKNOWN, after);
        self.shares.give_back(Origin::UNKNOWN, before);
    }

    /// Forgets all producers of a partition, the last of very many by [`Self::forget_leaving`].
    pub(super) fn forget_all(&self, producers: Table) {
        self.leaving.borrow_mut().push(producers);
        self.forget_leaving();
    }

    /// One step of forgetting those of partitions that are gone; whether there are more.
    pub(crate) fn forget_leaving(&self) -> bool {
        let Some(mut producers) = self.leaving.borrow_mut().pop() else { return false };
        let before = producers.spare_bytes();
        let more = producers.retain_from(0, |_, producer| {
            self.forget(producer.origin);
            false
        });
        self.resize(before, if more.is_some() { producers.spare_bytes() } else { 0 });
        let mut leaving = self.leaving.borrow_mut();
        leaving.extend(more.map(|_| producers));
        !leaving.is_empty()
    }

    /// Whether most of the memory is in use since the last call, and was not before.
    pub(crate) fn has_become_short(&self) -> bool {
        let left = self.limit_bytes().saturating_sub(self.used_bytes());
        let is_short = left <= self.limit_bytes() / PRODUCER_BYTES_SHORT_ONE_IN;
        !self.is_short.replace(is_short) && is_short
    }

    /// Batches of new producers that were refused since this last gave some, which is as long ago as `every`.
    pub(crate) fn refused_to_log(&self, every: Duration) -> Option<u64> {
        self.refused.take(every)
    }

    /// The same of producers that were forgotten early.
    pub(crate) fn forgotten_early_to_log(&self, every: Duration) -> Option<u64> {
        self.forgotten_early.take(every)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followed_producers_leave_room_for_who_holds_little() {
        let (budget, client) = (ProducerBudget::new(1 << 20), Origin::new([2, 2, 2]));
        budget.shares.take(Origin::UNKNOWN, budget.limit_bytes());
        budget.refused.add(1);
        assert!(!budget.has_room(client) && !budget.has_room_beside_followed(Origin::UNKNOWN));
        assert!(budget.has_room_beside_followed(client));
        budget.shares.take(client, budget.limit_bytes() / PRODUCER_BYTES_LITTLE_ONE_IN + 1);
        assert!(!budget.has_room_beside_followed(client));
    }
}
