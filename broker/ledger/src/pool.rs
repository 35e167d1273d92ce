//! The [`MemoryPool`] of a budget, and reservations in it that have an [`Owner`].

use std::rc::Rc;

use reactor::resource::{ClientKey, Fill, MemoryPool, PooledUsage, Pooling, Reservation, SizeClass};
use reactor::sync::Notify;

use crate::{Budget, Owner};

/// A handle to the memory of one budget on one shard.
///
/// A caller that knows a size in advance uses [`Self::try_charge`] or [`Self::charge`]. One that learns it only when the
/// message is already in memory checks [`Self::has_room`] first and then grows a [`Charge`], so one message can exceed
/// the limit.
#[derive(Clone)]
pub struct Pool(Rc<Shared>);

struct Shared {
    budget: Budget,
    memory: Rc<MemoryPool>,
    limit: usize,
    /// Set if the shards of the node pool this budget.
    pooled: Option<PooledUsage>,
    /// Notified when a full pool has room again.
    drained: Notify,
}

/// Bytes that an [`Owner`] holds in a [`Pool`]. They are released on drop. A charge does not allocate.
#[must_use = "dropping the charge releases it"]
pub struct Charge {
    pool: Pool,
    owner: Owner,
    reservation: Reservation,
}

impl Pool {
    /// Wraps `memory`. Outside tests, [`Ledger::pool`](crate::Ledger::pool) provides the pools.
    pub fn new(budget: Budget, memory: Rc<MemoryPool>) -> Self {
        Self::with_pooling(budget, memory, None)
    }

    pub(crate) fn with_pooling(budget: Budget, memory: Rc<MemoryPool>, pooling: Option<Pooling>) -> Self {
        let limit = memory.limit();
        let pooled = pooling.map(|pooling| PooledUsage::new(pooling, limit));
        Self(Rc::new(Shared { budget, limit, pooled, memory, drained: Notify::new() }))
    }

    /// Returns how full the node's budget is if the shards [pool](crate::Ledger::pool_with_node) it, and otherwise how
    /// full this shard's is. The other methods consider only this shard's slice.
    pub fn fill(&self) -> Fill {
        self.0.pooled.as_ref().map_or(Fill { used: self.used(), limit: self.limit() }, PooledUsage::fill)
    }

    pub(crate) fn reported_limit(&self) -> usize {
        self.0.pooled.as_ref().map_or(self.limit(), PooledUsage::reported_limit)
    }

    /// Returns the underlying pool, for Kafka requests. They can span namespaces, so their reservations name only a
    /// client. Those do not wake [`Self::wait_for_room`].
    pub fn memory(&self) -> Rc<MemoryPool> {
        Rc::clone(&self.0.memory)
    }

    /// Returns the size in bytes.
    #[inline]
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// Returns the charged bytes, which can exceed the limit.
    #[inline]
    pub fn used(&self) -> usize {
        self.0.memory.used()
    }

    /// Returns the bytes that remain below the limit.
    #[inline]
    pub fn free(&self) -> usize {
        self.limit().saturating_sub(self.used())
    }

    /// Returns whether any memory is free.
    #[inline]
    pub fn has_room(&self) -> bool {
        self.free() > 0
    }

    /// Waits until [`Self::has_room`]. This method is cancel safe.
    pub async fn wait_for_room(&self) {
        while !self.has_room() {
            self.0.drained.notified().await;
        }
    }

    /// Returns a charge of zero bytes.
    pub fn empty_charge(&self, owner: &Owner) -> Charge {
        self.assign(owner, self.0.memory.empty_reservation(owner.client, SizeClass::Small))
    }

    /// Charges `bytes` that are already in use, regardless of the limit.
    pub fn force_charge(&self, owner: &Owner, bytes: usize) -> Charge {
        let mut charge = self.empty_charge(owner);
        charge.resize(bytes);
        charge
    }

    /// Charges `bytes`, or returns `None` if that would exceed the limit of the pool or of the owner's connection.
    pub fn try_charge(&self, owner: &Owner, bytes: usize) -> Option<Charge> {
        Some(self.assign(owner, self.0.memory.try_reserve(owner.client, bytes)?))
    }

    /// Like [`Self::try_charge`], but one message at a time that needs more than a quarter of the pool may exceed
    /// those limits. It might otherwise never fit.
    pub fn try_charge_message(&self, owner: &Owner, bytes: usize) -> Option<Charge> {
        match self.try_charge(owner, bytes) {
            None if bytes > self.limit() / 4 => {
                Some(self.assign(owner, self.0.memory.try_overdraw(owner.client, bytes)?))
            }
            charge => charge,
        }
    }

    /// Waits until `bytes` are charged. One such charge at a time may exceed the limit. This method is cancel safe.
    pub async fn charge(&self, owner: &Owner, bytes: usize) -> Charge {
        self.assign(owner, self.0.memory.reserve(owner.client, bytes).await)
    }

    fn assign(&self, owner: &Owner, reservation: Reservation) -> Charge {
        self.record(owner, 0, reservation.bytes());
        Charge { pool: self.clone(), owner: owner.clone(), reservation }
    }

    /// Passes the change of a reservation on to its owner and to the node.
    #[inline]
    fn record(&self, owner: &Owner, old_bytes: usize, bytes: usize) {
        owner.record(self.0.budget, old_bytes, bytes);
        if let Some(pooled) = &self.0.pooled {
            pooled.set(self.used());
        }
    }
}

impl Charge {
    /// Returns the charged bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.reservation.bytes()
    }

    /// Returns the pool that is charged.
    #[inline]
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Adds `bytes`, regardless of the limit.
    #[inline]
    pub fn add(&mut self, bytes: usize) {
        self.resize(self.bytes() + bytes);
    }

    /// Releases `bytes`.
    ///
    /// # Panics
    /// Panics if the charge is smaller.
    #[inline]
    pub fn subtract(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes(), "releasing {bytes} bytes from {self:?}");
        self.resize(self.bytes() - bytes);
    }

    /// Changes the charge to `bytes`, regardless of the limit.
    pub fn resize(&mut self, bytes: usize) {
        let old_bytes = self.bytes();
        if bytes == old_bytes {
            return;
        }
        let may_unblock = bytes < old_bytes && !self.pool.has_room();
        self.reservation.force_resize(bytes);
        self.pool.record(&self.owner, old_bytes, bytes);
        if may_unblock && self.pool.has_room() {
            self.pool.0.drained.notify_all();
        }
    }

    /// Grows the charge to at least `bytes`. Returns `false`, and changes nothing, if that would exceed the limit of
    /// the pool or of the owner's connection.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let old_bytes = self.bytes();
        let is_allowed = bytes <= old_bytes || self.reservation.try_resize(bytes);
        self.pool.record(&self.owner, old_bytes, self.bytes());
        is_allowed
    }

    /// Grows the charge to `bytes` if `spare_bytes` of the pool then remain free. From now on, the charge does not count
    /// towards the limit of the owner's connection, which can therefore still use its share of the rest.
    pub fn try_grow_leaving(&mut self, bytes: usize, spare_bytes: usize) -> bool {
        if self.owner.client != ClientKey::UNKNOWN {
            let mut owner = self.owner.clone();
            owner.client = ClientKey::UNKNOWN;
            *self = self.pool.force_charge(&owner, self.bytes());
        }
        let is_allowed = self.try_grow_to(bytes + spare_bytes);
        if is_allowed {
            self.resize(bytes);
        }
        is_allowed
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl std::fmt::Debug for Charge {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} bytes of {}", self.bytes(), self.pool.0.budget.name())
    }
}
