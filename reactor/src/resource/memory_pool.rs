//! A bounded amount of memory that a shard's clients share.
//!
//! A pool only counts bytes. Callers allocate as usual, and hold a [`Reservation`] for as long as the memory
//! is in use. A pool is used in one of two ways.
//!
//! **Without waiting.** [`MemoryPool::try_reserve`] fails if the pool is full or the client has reached its
//! [per-client limit](ClientUsage). This suits memory that a client can hold indefinitely.
//!
//! **With waiting.** [`MemoryPool::reserve`] queues clients fairly. Such a pool has a separate tier for each
//! [`SizeClass`], so small reservations never wait for larger ones.
//!
//! # Partial reservations
//!
//! A reservation is *partial* while a client is still sending the data, so the client decides how long it is
//! held. The partial reservations of one address get at most half of a tier. They grow in steps while the
//! tier is lightly used ([`Reservation::try_extend`]). After that, a reservation waits once for all of its
//! remaining bytes ([`Reservation::extend_to`]).
//!
//! # Deadlock freedom
//!
//! A task that waits while it holds memory could deadlock with others that do the same. One reservation per
//! tier may therefore *overdraw*: it leaves the tier, and then grows without waiting. This also admits
//! reservations that are larger than their tier. A tier thus holds at most its limit plus one reservation.
//! Reservations move only to larger size classes, so waits between tiers cannot form a cycle.

mod tier;

#[cfg(test)]
mod tests;

use std::rc::Rc;

use self::tier::Tier;
use super::client_usage::ClientKey;
#[cfg(doc)]
use super::client_usage::ClientUsage;

/// The size class of a reservation, which selects its tier in a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SizeClass {
    /// Up to [`Self::SMALL_BYTES_MAX`].
    Small,
    /// Up to [`Self::MEDIUM_BYTES_MAX`].
    Medium,
    /// Anything larger.
    Large,
}

impl SizeClass {
    /// The largest small reservation, in bytes.
    pub const SMALL_BYTES_MAX: usize = 16 << 10;
    /// The largest medium reservation, in bytes.
    pub const MEDIUM_BYTES_MAX: usize = 1 << 20;

    /// Returns the smallest class that covers `bytes`.
    pub fn of(bytes: usize) -> SizeClass {
        match bytes {
            0..=Self::SMALL_BYTES_MAX => SizeClass::Small,
            _ if bytes <= Self::MEDIUM_BYTES_MAX => SizeClass::Medium,
            _ => SizeClass::Large,
        }
    }
}

/// A bounded amount of memory on one reactor. Clients reserve it with or without waiting.
pub struct MemoryPool {
    /// One tier per size class, or a single tier for all of them.
    tiers: Vec<Tier>,
}

/// Memory that is reserved in a [`MemoryPool`]. It is released on drop.
#[must_use = "dropping the reservation releases it"]
pub struct Reservation {
    pool: Rc<MemoryPool>,
    holding: Holding,
}

/// A snapshot of what a [`Reservation`] holds.
#[derive(Debug, Clone, Copy)]
pub struct Holding {
    /// The size class, which selects the tier.
    pub size: SizeClass,
    /// The reserved bytes.
    pub bytes: usize,
    client: ClientKey,
    is_partial: bool,
    is_overdrawn: bool,
}

impl MemoryPool {
    /// Creates a pool of `limit` bytes in which all size classes share one tier.
    pub fn new(limit: usize) -> Rc<MemoryPool> {
        Rc::new(MemoryPool { tiers: vec![Tier::new(limit)] })
    }

    /// Creates a pool with separate limits, in bytes, for small, medium and large reservations.
    pub fn with_tiers(limits: [usize; 3]) -> Rc<MemoryPool> {
        Rc::new(MemoryPool { tiers: limits.map(Tier::new).into() })
    }

    /// Returns the sum of the tiers' limits in bytes, which excludes overdrafts.
    pub fn limit(&self) -> usize {
        self.tiers.iter().map(Tier::limit).sum()
    }

    /// Returns the reserved bytes, including overdrafts.
    pub fn used(&self) -> usize {
        self.tiers.iter().map(Tier::used).sum()
    }

    /// Returns the number of tasks that are waiting for memory.
    pub fn waiters(&self) -> usize {
        self.tiers.iter().map(Tier::waiters).sum()
    }

    /// Returns the bytes that are wanted by the waiters who could benefit if `holding` were released.
    pub fn demand_for(&self, holding: Holding) -> usize {
        self.tier(holding.size).demand_for(holding)
    }

    /// Returns a reservation of zero bytes, which stays in class `size` or above as it grows.
    pub fn empty_reservation(self: &Rc<Self>, client: ClientKey, size: SizeClass) -> Reservation {
        let holding = Holding { size, bytes: 0, client, is_partial: false, is_overdrawn: false };
        Reservation { pool: Rc::clone(self), holding }
    }

    /// Waits until `bytes` are reserved. This method is cancel safe.
    pub async fn reserve(self: &Rc<Self>, client: ClientKey, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation(client, SizeClass::of(bytes));
        reservation.grow_to(bytes).await;
        reservation
    }

    /// Reserves `bytes`, or returns `None` if that would exceed the limit of the pool or of the client.
    pub fn try_reserve(self: &Rc<Self>, client: ClientKey, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation(client, SizeClass::of(bytes));
        reservation.try_resize(bytes).then_some(reservation)
    }

    /// Reserves `bytes` as the overdraft, or returns `None` if another reservation is overdrawn.
    pub fn try_overdraw(self: &Rc<Self>, client: ClientKey, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation(client, SizeClass::of(bytes));
        if reservation.tier().is_overdrawn() {
            return None;
        }
        reservation.set(Holding { bytes, is_overdrawn: true, ..reservation.holding });
        Some(reservation)
    }

    /// Reserves `bytes` regardless of all limits, for memory that is already in use. The caller must enforce
    /// the limit in another way.
    pub fn force_reserve(self: &Rc<Self>, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation(ClientKey::UNKNOWN, SizeClass::of(bytes));
        reservation.force_resize(bytes);
        reservation
    }

    fn tier(&self, size: SizeClass) -> &Tier {
        &self.tiers[(size as usize).min(self.tiers.len() - 1)]
    }
}

impl Reservation {
    /// Returns the reserved bytes.
    pub fn bytes(&self) -> usize {
        self.holding.bytes
    }

    /// Returns a snapshot of the reservation.
    pub fn holding(&self) -> Holding {
        self.holding
    }

    /// Returns whether other tasks are waiting for memory that this reservation holds.
    pub fn is_contended(&self) -> bool {
        self.bytes() > 0 && self.pool.demand_for(self.holding) > 0
    }

    /// Returns whether partial reservations hold so little of the tier that this one can afford to reserve
    /// well ahead of its data.
    pub fn may_reserve_ahead(&self) -> bool {
        self.tier().has_few_partial_bytes()
    }

    /// Changes the reservation to `bytes`. Returns `false`, and changes nothing, if an increase would exceed
    /// the limit of the pool or of the client.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let increase = bytes.saturating_sub(self.bytes());
        let is_allowed = increase == 0 || self.tier().allows(self.holding.client, increase);
        if is_allowed {
            self.force_resize(bytes);
        }
        is_allowed
    }

    /// Changes the reservation to `bytes` regardless of all limits. Use this to shrink it.
    pub fn force_resize(&mut self, bytes: usize) {
        self.set(Holding { bytes, ..self.holding });
    }

    /// Grows the reservation to at least `bytes`. Returns `false` if that would require waiting.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        if SizeClass::of(bytes) <= self.holding.size {
            return bytes <= self.bytes() || self.try_acquire(Holding { bytes, ..self.holding });
        }
        let mut larger = self.pool.empty_reservation(self.holding.client, SizeClass::of(bytes));
        let is_granted = larger.try_grow_to(bytes);
        if is_granted {
            *self = larger;
        }
        is_granted
    }

    /// Waits until the reservation holds at least `bytes`, moving it to a larger size class if necessary.
    /// This method is cancel safe.
    pub async fn grow_to(&mut self, bytes: usize) {
        if self.try_grow_to(bytes) {
            return;
        }
        if SizeClass::of(bytes) <= self.holding.size {
            return self.acquire(Holding { bytes, ..self.holding }).await;
        }
        let mut larger = self.pool.empty_reservation(self.holding.client, SizeClass::of(bytes));
        larger.acquire(Holding { bytes, ..larger.holding }).await;
        *self = larger;
    }

    /// Adds `bytes` for the next part of data that is still arriving, and marks the reservation as partial.
    /// Returns `false` if the tier is too busy for that, in which case [`Self::extend_to`] must be used.
    pub fn try_extend(&mut self, bytes: usize) -> bool {
        let target = Holding { bytes: self.bytes() + bytes, is_partial: true, ..self.holding };
        self.tier().allows_step(self.holding.client, bytes) && self.try_acquire(target)
    }

    /// Like [`Self::extend_to`], but returns `false` instead of waiting.
    pub fn try_extend_to(&mut self, bytes: usize) -> bool {
        self.try_acquire(Holding { bytes, is_partial: true, ..self.holding })
    }

    /// Waits until the reservation holds `bytes`, the final size of data that is still arriving, and marks it
    /// as partial. The size class does not change. This method is cancel safe.
    pub async fn extend_to(&mut self, bytes: usize) {
        if !self.try_extend_to(bytes) {
            self.acquire(Holding { bytes, is_partial: true, ..self.holding }).await;
        }
    }

    /// Records that all data has arrived, so that the reservation is no longer partial.
    pub fn complete(&mut self) {
        if self.holding.is_partial {
            // If it now fits in the tier, the next waiter can overdraw.
            let is_overdrawn = self.holding.is_overdrawn && !self.tier().has_space_for(self.bytes());
            self.set(Holding { is_partial: false, is_overdrawn, ..self.holding });
        }
    }

    fn tier(&self) -> &Tier {
        self.pool.tier(self.holding.size)
    }

    fn set(&mut self, target: Holding) {
        let previous = std::mem::replace(&mut self.holding, target);
        self.tier().replace(previous, target);
    }

    fn try_acquire(&mut self, target: Holding) -> bool {
        let is_granted = self.tier().may_skip_queue(self.holding, target);
        if is_granted {
            self.set(target);
        }
        is_granted
    }

    async fn acquire(&mut self, target: Holding) {
        self.pool.tier(target.size).acquire(&mut self.holding, target).await;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(Holding { bytes: 0, is_partial: false, is_overdrawn: false, ..self.holding });
    }
}
