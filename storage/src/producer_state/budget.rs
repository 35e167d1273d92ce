//! The memory budget for producer state, which the shards of a node [pool](PooledUsage).
//!
//! Dropping a producer that may still retry would store its batch twice. Each client is therefore limited
//! relative to the memory that it leaves free (see [`ClientUsage`]). As the memory fills, idle producers expire
//! early (see [`super::expiry`]), and at the limit new producers are rejected. Both affect the clients that
//! hold the most first (see [`UsageClass`]).

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use reactor::Instant;
use reactor::resource::{ClientKey, ClientUsage, Fill, PooledUsage, Pooling};

use super::table::{ProducerTable, SLOT_BYTES};
use crate::limits::{PRODUCER_BYTES_MAX, PRODUCER_LOW_MEMORY_DIVISOR, PRODUCER_LOW_USAGE_DIVISOR};

/// How much of the memory a client holds, which determines how soon a shortage affects it.
///
/// An address may stand for one application or for a whole fleet behind NAT. A client id that holds much
/// therefore leaves some memory to the others at its address, and they leave some to other addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UsageClass {
    /// The client id holds much.
    HeavyClient,
    /// The client id holds little, but its address holds much.
    HeavyAddress,
    /// The address holds little, or the client is unknown.
    Light,
}

impl UsageClass {
    pub(super) fn of(usage: &ClientUsage, client: ClientKey) -> Self {
        let low_bytes = usage.limit() / PRODUCER_LOW_USAGE_DIVISOR;
        if client == ClientKey::UNKNOWN || usage.held_by_address(client) <= low_bytes {
            Self::Light
        } else if usage.held_by_client(client) <= low_bytes {
            Self::HeavyAddress
        } else {
            Self::HeavyClient
        }
    }

    /// Returns the total usage, in thousandths of the limit, over which the retention of idle producers shrinks
    /// to its minimum. It ends below [`Self::rejection_permille`], so that no client is rejected while producers
    /// of its class could expire.
    pub(super) fn early_expiry_permille(self) -> Range<usize> {
        match self {
            Self::HeavyClient => 500..750,
            Self::HeavyAddress => 750..875,
            Self::Light => 900..950,
        }
    }

    /// Returns the total usage, in thousandths of the limit, at which new producers are rejected.
    fn rejection_permille(self) -> usize {
        match self {
            Self::HeavyClient => 825,
            Self::HeavyAddress => 890,
            Self::Light => 1000,
        }
    }
}

/// The memory budget for producer state, shared by all partitions of a shard.
pub struct ProducerBudget {
    /// The memory that clients hold on this shard. Its limit is the shard's slice.
    pub(super) usage: ClientUsage,
    pooled: PooledUsage,
    rejected: LoggedCounter,
    expired_early: LoggedCounter,
    is_low: Cell<bool>,
    /// The producer tables of deleted partitions. They are released in steps so as not to block the shard.
    pending_release: RefCell<Vec<ProducerTable>>,
}

/// An event counter that is logged at a limited rate.
#[derive(Default)]
struct LoggedCounter {
    total: Cell<u64>,
    logged: Cell<u64>,
    logged_at: Cell<Option<Instant>>,
}

impl LoggedCounter {
    fn add(&self, count: u64) {
        self.total.set(self.total.get() + count);
    }

    /// Returns the events since the last report, if there are any and `interval` has passed.
    fn take(&self, interval: Duration) -> Option<u64> {
        let new = self.total.get() - self.logged.get();
        if new == 0 || self.logged_at.get().is_some_and(|at| at.elapsed() < interval) {
            return None;
        }
        self.logged.set(self.total.get());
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
    /// Creates a budget of `limit_bytes` for a single shard.
    pub fn new(limit_bytes: usize) -> Self {
        Self::pooled(Pooling::default(), limit_bytes)
    }

    /// Creates the budget of a shard that contributes `slice_bytes` to that of its node.
    pub fn pooled(pooling: Pooling, slice_bytes: usize) -> Self {
        Self {
            usage: ClientUsage::new(slice_bytes),
            pooled: PooledUsage::new(pooling, slice_bytes),
            rejected: LoggedCounter::default(),
            expired_early: LoggedCounter::default(),
            is_low: Cell::new(false),
            pending_release: RefCell::default(),
        }
    }

    /// Returns this shard's [part](PooledUsage::reported_limit) of the limit. Recovered state is accepted beyond it.
    pub fn limit_bytes(&self) -> usize {
        self.pooled.reported_limit()
    }

    /// Returns how full the node's budget is.
    pub(super) fn fill(&self) -> Fill {
        self.pooled.fill()
    }

    /// Returns the bytes used by all partitions of the shard.
    pub fn used_bytes(&self) -> usize {
        self.usage.used()
    }

    /// Returns the number of producers that expired before `producer.id.expiration.ms`.
    pub(crate) fn expired_early(&self) -> u64 {
        self.expired_early.total.get()
    }

    /// Returns whether this client may add another producer.
    pub(super) fn has_capacity(&self, client: ClientKey) -> bool {
        self.fits(client, self.fill())
    }

    /// Like [`Self::has_capacity`], but ignores state without a known client unless this client is heavy. On
    /// success, it undoes the rejection that was just counted.
    ///
    /// Followers store every producer that their leaders accepted, with no known client and no limit. Without
    /// this rule, one client of two leaders could fill the budget of a follower.
    pub(super) fn has_capacity_excluding_replicated(&self, client: ClientKey) -> bool {
        // It is not known how much of the other shards' state is replicated, so this shard's slice also suffices.
        let slice = Fill { used: self.used_bytes(), limit: self.usage.limit() };
        let replicated_bytes = self.usage.held_by_address(ClientKey::UNKNOWN);
        let fits = |fill: Fill| self.fits(client, Fill { used: fill.used - replicated_bytes, ..fill });
        let has_capacity = client != ClientKey::UNKNOWN
            && UsageClass::of(&self.usage, client) != UsageClass::HeavyClient
            && (fits(self.fill()) || fits(slice));
        self.rejected.total.set(self.rejected.total.get() - u64::from(has_capacity));
        has_capacity
    }

    fn fits(&self, client: ClientKey, fill: Fill) -> bool {
        let threshold = fill.limit * UsageClass::of(&self.usage, client).rejection_permille() / 1000;
        fill.used < threshold
            && self.usage.allows(client, SLOT_BYTES, self.used_bytes() + (fill.limit - fill.used))
    }

    /// Counts the rejection of a new producer.
    pub(super) fn count_rejection(&self) {
        self.rejected.add(1);
    }

    pub(super) fn count_expired_early(&self, count: u64) {
        self.expired_early.add(count);
    }

    /// Charges `count` producers to a client.
    pub(super) fn charge(&self, client: ClientKey, count: usize) {
        self.charge_bytes(client, count * SLOT_BYTES);
    }

    /// Releases the charge for one producer.
    pub(super) fn release(&self, client: ClientKey) {
        self.release_bytes(client, SLOT_BYTES);
    }

    pub(super) fn charge_bytes(&self, client: ClientKey, bytes: usize) {
        self.usage.charge(client, bytes);
        self.pooled.set(self.usage.used());
    }

    pub(super) fn release_bytes(&self, client: ClientKey, bytes: usize) {
        self.usage.release(client, bytes);
        self.pooled.set(self.usage.used());
    }

    /// Updates the charge for a table's overhead from `before` to `after` bytes.
    pub(super) fn resize(&self, before: usize, after: usize) {
        self.usage.charge(ClientKey::UNKNOWN, after);
        self.release_bytes(ClientKey::UNKNOWN, before);
    }

    /// Releases all producers of a partition. For a large table, [`Self::release_step`] completes the work
    /// later.
    pub(super) fn release_all(&self, producers: ProducerTable) {
        self.pending_release.borrow_mut().push(producers);
        self.release_step();
    }

    /// Performs one step of releasing the tables of deleted partitions. Returns whether more work remains.
    pub(crate) fn release_step(&self) -> bool {
        let Some(mut producers) = self.pending_release.borrow_mut().pop() else { return false };
        let before = producers.spare_bytes();
        let more = producers.retain_from(0, |_, producer| {
            self.release(producer.client);
            false
        });
        self.resize(before, if more.is_some() { producers.spare_bytes() } else { 0 });
        let mut pending = self.pending_release.borrow_mut();
        pending.extend(more.map(|_| producers));
        !pending.is_empty()
    }

    /// Returns whether memory has become low since the last call.
    pub(crate) fn has_become_low(&self) -> bool {
        let free = self.limit_bytes().saturating_sub(self.used_bytes());
        let is_low = free <= self.limit_bytes() / PRODUCER_LOW_MEMORY_DIVISOR;
        !self.is_low.replace(is_low) && is_low
    }

    /// Returns the number of batches from new producers rejected since the last report, at most once per
    /// `interval`.
    pub(crate) fn take_rejection_report(&self, interval: Duration) -> Option<u64> {
        self.rejected.take(interval)
    }

    /// Returns the number of producers expired early since the last report, at most once per `interval`.
    pub(crate) fn take_early_expiry_report(&self, interval: Duration) -> Option<u64> {
        self.expired_early.take(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producers_of_all_shards_count_towards_one_limit() {
        let (pooling, client) = (Pooling { shards: 2, ..Pooling::default() }, ClientKey::new([2, 2, 2]));
        let [packed, other] = [(); 2].map(|()| ProducerBudget::pooled(pooling.clone(), 1 << 20));
        packed.charge_bytes(ClientKey::UNKNOWN, 3 << 19);
        assert!(packed.has_capacity(client) && other.has_capacity(client));
        packed.charge_bytes(ClientKey::UNKNOWN, 1 << 19);
        assert!(!packed.has_capacity(client) && !other.has_capacity(client));
        other.count_rejection();
        assert!(other.has_capacity_excluding_replicated(client));
    }

    #[test]
    fn replicated_producers_do_not_block_low_usage_clients() {
        let (budget, client) = (ProducerBudget::new(1 << 20), ClientKey::new([2, 2, 2]));
        budget.charge_bytes(ClientKey::UNKNOWN, budget.limit_bytes());
        budget.rejected.add(1);
        assert!(
            !budget.has_capacity(client) && !budget.has_capacity_excluding_replicated(ClientKey::UNKNOWN)
        );
        assert!(budget.has_capacity_excluding_replicated(client));
        budget.charge_bytes(client, budget.limit_bytes() / PRODUCER_LOW_USAGE_DIVISOR + 1);
        assert!(!budget.has_capacity_excluding_replicated(client));
    }
}
