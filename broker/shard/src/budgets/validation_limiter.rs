//! Limits the CPU time and memory spent on validating and recompressing produced batches.
//!
//! A small batch can decompress to a huge size, and one request can carry hundreds of them. Only one large
//! validation runs at a time. A waiting request keeps its frame memory, which producers of small batches need
//! too. A request may therefore wait for long only while all such waiters hold at most half of that memory,
//! subject to a per-client limit ([`ClientUsage`]), and never longer than its client would wait for the response.
//! After that, its remaining batches are rejected with a retriable error. The same happens to a request that
//! has been validated for a long time while others wait for its memory.
//!
//! Decompressed data is not charged to any request. A validation that takes more than one step therefore
//! needs a [`ValidationPermit`]: one of a few medium permits, or the single large one. A waiter holds no
//! decompressed data, and restarts the validation once it has a permit. Clients are queued fairly by recent
//! usage ([`FairSemaphore`]), so a few batches do not wait for the whole backlog of a heavy producer.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use reactor::resource::{ClientKey, ClientUsage};
use reactor::resource::{FairPermit, FairSemaphore};

use crate::limits;

/// A shard's permits for expensive batch validation and recompression.
pub struct ValidationLimiter {
    large: Rc<FairSemaphore>,
    /// Permits for work of size [`WorkSize::Medium`].
    medium: Rc<FairSemaphore>,
    /// Byte budgets for the growth of recompressed batches that are not staged yet. Index 1 is for work of
    /// size [`WorkSize::Large`], index 0 for the rest.
    growth: [Rc<FairSemaphore>; 2],
    /// The frame bytes held by long-waiting requests, for small, medium and large frames.
    waiting: [ClientUsage; 3],
}

/// Counts a request's frame bytes as long-waiting until dropped.
struct WaitSlot<'a> {
    usage: &'a ClientUsage,
    client_key: ClientKey,
    bytes: usize,
}

impl Drop for WaitSlot<'_> {
    fn drop(&mut self) {
        self.usage.release(self.client_key, self.bytes);
    }
}

/// Tracks the validation time and the waits of one produce request.
pub struct ValidationBudget<'a> {
    limiter: &'a ValidationLimiter,
    frame_bytes: usize,
    arrived: Instant,
    client_key: ClientKey,
    gave_up: Cell<bool>,
    /// The time spent on batches that involve compression. `waited` is the part of it that was spent waiting
    /// for permits.
    spent: Cell<Duration>,
    waited: Cell<Duration>,
}

/// The size class of the work on one batch, by how much data it decompresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkSize {
    /// The work fits in a single step without yielding, and needs no permit.
    Small,
    /// The work takes several steps. A few such batches are processed concurrently.
    Medium,
    /// The work can be arbitrarily large. One such batch is processed at a time.
    Large,
}

/// Permission to perform work up to a given [`WorkSize`]. It is released on drop.
pub struct ValidationPermit {
    /// The largest work size that this permit covers.
    pub size: WorkSize,
    permit: Option<FairPermit>,
}

impl ValidationPermit {
    /// The permit for small work, which holds no resource.
    pub const SMALL: ValidationPermit = ValidationPermit { size: WorkSize::Small, permit: None };

    /// Returns whether the permit has been held longer than `after` while others wait. The holder should then
    /// release it, or they would wait for as long as one batch can take.
    pub fn should_release(&self, after: Duration) -> bool {
        self.permit.as_ref().is_some_and(|permit| permit.should_release(after))
    }
}

/// The error returned when a request has waited too long for validation. Its remaining batches are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overloaded;

impl ValidationLimiter {
    /// Creates an idle limiter. `request_bytes` holds the capacities of the three tiers of the `write`
    /// pool. The `large` semaphore is [shared with the store](storage::Store::large_decompression).
    pub fn new(large: Rc<FairSemaphore>, request_bytes: [u64; 3]) -> ValidationLimiter {
        ValidationLimiter {
            large,
            medium: FairSemaphore::new(limits::MEDIUM_VALIDATIONS_MAX),
            growth: [limits::RECOMPRESS_SMALL_GROWTH_BYTES_MAX, limits::RECOMPRESS_GROWTH_BYTES_MAX]
                .map(FairSemaphore::new),
            waiting: request_bytes.map(|bytes| ClientUsage::new(bytes as usize / 2)),
        }
    }

    /// Creates the validation budget for a request whose frame has `frame_bytes` bytes.
    pub fn budget_for(
        &self,
        client_key: ClientKey,
        frame_bytes: usize,
        arrived: Instant,
    ) -> ValidationBudget<'_> {
        let (gave_up, spent, waited) = Default::default();
        ValidationBudget { limiter: self, frame_bytes, arrived, client_key, gave_up, spent, waited }
    }

    /// Reserves a slot for a long wait. Returns `None` if the client has reached its limit.
    fn try_wait_slot(&self, client_key: ClientKey, frame_bytes: usize) -> Option<WaitSlot<'_>> {
        let thresholds = [limits::FRAME_SMALL_BYTES, limits::FRAME_LARGE_BYTES];
        let usage = &self.waiting[thresholds.iter().filter(|bytes| frame_bytes > **bytes).count()];
        let bytes = frame_bytes.min(usage.limit());
        if usage.used() > 0 && !usage.allows(client_key, bytes, usage.limit()) {
            return None;
        }
        usage.charge(client_key, bytes);
        Some(WaitSlot { usage, client_key, bytes })
    }
}

impl ValidationBudget<'_> {
    /// Returns an error if validation of the request has been abandoned.
    pub fn ensure_active(&self) -> Result<(), Overloaded> {
        if self.gave_up.get() { Err(Overloaded) } else { Ok(()) }
    }

    /// Adds the time elapsed since `since` to the request's validation time. `None` stands for a batch
    /// without compression, which is not timed.
    pub fn record_time(&self, since: Option<Instant>) {
        if let Some(since) = since {
            self.spent.set(self.spent.get() + since.elapsed());
        }
    }

    /// Abandons validation if the request has used up its time and other requests are waiting for its memory.
    pub fn abandon_if_over_budget(&self, others_wait: impl FnOnce() -> bool) {
        if self.spent.get() > self.waited.get() + limits::VALIDATION_TIME_SLICE && others_wait() {
            self.gave_up.set(true);
        }
    }

    /// Returns whether the request can release its permit and queue again. Without a wait slot it would be
    /// rejected.
    pub fn may_wait(&self) -> bool {
        self.limiter.try_wait_slot(self.client_key, self.frame_bytes).is_some()
    }

    /// Returns a permit for work of the given size if one is available immediately.
    pub fn try_acquire(&self, size: WorkSize) -> Option<ValidationPermit> {
        let Some(semaphore) = self.semaphore(size) else { return Some(ValidationPermit::SMALL) };
        semaphore.try_acquire(self.client_key).map(|permit| ValidationPermit { size, permit: Some(permit) })
    }

    /// Waits for a permit for work of the given size. The caller must hold neither a permit nor decompressed
    /// data.
    pub async fn acquire(&self, size: WorkSize) -> Result<ValidationPermit, Overloaded> {
        if let Some(permit) = self.try_acquire(size) {
            return Ok(permit);
        }
        let Some(semaphore) = self.semaphore(size) else { return Ok(ValidationPermit::SMALL) };
        let permit = self.wait(size, semaphore.acquire(self.client_key)).await?;
        Ok(ValidationPermit { size, permit: Some(permit) })
    }

    /// Awaits `acquire` until the request's timeout. On timeout, abandons validation of the request.
    async fn wait(
        &self,
        size: WorkSize,
        acquire: impl Future<Output = FairPermit>,
    ) -> Result<FairPermit, Overloaded> {
        let slot = self.limiter.try_wait_slot(self.client_key, self.frame_bytes);
        let timeout = match slot {
            Some(_) => limits::VALIDATION_WAIT_TIMEOUT,
            // Legitimate batches rarely expand a hundredfold, and every client's small requests need this
            // memory.
            None if size == WorkSize::Large && self.frame_bytes <= limits::FRAME_SMALL_BYTES => {
                Duration::ZERO
            }
            None => limits::VALIDATION_WAIT_TIMEOUT_OVERLOADED,
        };
        let started = reactor::now();
        let timeout = timeout.saturating_sub(started.since(self.arrived));
        if !timeout.is_zero()
            && let Ok(permit) = reactor::timeout(timeout, acquire).await
        {
            self.waited.set(self.waited.get() + started.elapsed());
            return Ok(permit);
        }
        self.gave_up.set(true);
        Err(Overloaded)
    }

    fn semaphore(&self, size: WorkSize) -> Option<&Rc<FairSemaphore>> {
        match size {
            WorkSize::Small => None,
            WorkSize::Medium => Some(&self.limiter.medium),
            WorkSize::Large => Some(&self.limiter.large),
        }
    }

    /// Reserves `bytes` for the growth of a recompressed batch, if they are available immediately.
    pub fn try_reserve_growth(&self, bytes: usize, size: WorkSize) -> Option<FairPermit> {
        self.limiter.growth[usize::from(size == WorkSize::Large)].try_acquire_many(self.client_key, bytes)
    }

    /// Waits until `bytes` can be reserved for the growth of a recompressed batch. Holders of this budget go
    /// on to wait for a validation permit and for the disk. The caller must not hold any of it already.
    pub async fn reserve_growth(&self, bytes: usize, size: WorkSize) -> Result<FairPermit, Overloaded> {
        self.wait(
            WorkSize::Medium,
            self.limiter.growth[usize::from(size == WorkSize::Large)].acquire_many(self.client_key, bytes),
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Builds a client key from numeric IDs for the connection, the client and the address.
    fn client_key(connection: u64, client: u64, address: u64) -> ClientKey {
        ClientKey::new([connection, client, address])
    }

    #[test]
    fn validation_is_abandoned_after_wait_timeout() {
        let limiter = ValidationLimiter::new(FairSemaphore::new(1), [1 << 20; 3]);
        let new_budget = || limiter.budget_for(ClientKey::UNKNOWN, 100, Instant::from_ns(0));
        let (first, second) = (new_budget(), new_budget());
        let permit = first.acquire(WorkSize::Large).now_or_never().unwrap().ok();
        assert!(permit.is_some() && second.acquire(WorkSize::Large).now_or_never().unwrap().is_err());
        assert_eq!((first.ensure_active(), second.ensure_active()), (Ok(()), Err(Overloaded)));
        drop(permit);
        assert!(new_budget().acquire(WorkSize::Large).now_or_never().unwrap().is_ok());
    }

    #[test]
    fn long_validation_is_abandoned_when_others_wait_for_its_memory() {
        let limiter = ValidationLimiter::new(FairSemaphore::new(1), [1 << 20; 3]);
        let request = limiter.budget_for(ClientKey::UNKNOWN, 100, reactor::now());
        request.abandon_if_over_budget(|| true);
        request.record_time(Some(Instant::from_ns(0)));
        request.abandon_if_over_budget(|| false);
        assert_eq!(request.ensure_active(), Ok(()));
        request.abandon_if_over_budget(|| true);
        assert_eq!(request.ensure_active(), Err(Overloaded));
    }

    #[test]
    fn medium_permits_are_bounded_and_large_permit_is_exclusive() {
        let limiter = ValidationLimiter::new(FairSemaphore::new(1), [1 << 20; 3]);
        let request = limiter.budget_for(ClientKey::UNKNOWN, 100, Instant::from_ns(0));
        let medium_permits: Vec<_> = (0..limits::MEDIUM_VALIDATIONS_MAX)
            .map(|_| request.try_acquire(WorkSize::Medium).unwrap())
            .collect();
        assert!(
            request.try_acquire(WorkSize::Medium).is_none() && request.try_acquire(WorkSize::Small).is_some()
        );
        let large_permit = request.try_acquire(WorkSize::Large);
        assert!(large_permit.is_some() && request.try_acquire(WorkSize::Large).is_none());
        drop(medium_permits);
        assert!(request.try_acquire(WorkSize::Medium).is_some());
    }

    #[test]
    fn light_client_does_not_wait_for_backlog_of_heavy_client() {
        let run = || async {
            let limiter = ValidationLimiter::new(FairSemaphore::new(1), [4 << 20; 3]);
            let new_budget = |connection, address| {
                limiter.budget_for(client_key(connection, address, address), 12_000, reactor::now())
            };
            let heavy: Vec<_> = (0..600).map(|connection| new_budget(connection, 1)).collect();
            let held = heavy[0].try_acquire(WorkSize::Large).unwrap();
            let mut waiting: Vec<_> =
                heavy[1..].iter().map(|request| Box::pin(request.acquire(WorkSize::Large))).collect();
            let rejected = waiting.iter_mut().filter_map(|waiter| waiter.as_mut().now_or_never()).count();
            assert!(
                (waiting.len() - rejected) * 12_000 <= 2 << 20,
                "waiters must hold at most half of the memory ({rejected} rejected)"
            );
            let light = new_budget(1000, 2);
            let mut light = Box::pin(light.acquire(WorkSize::Large));
            assert!(light.as_mut().now_or_never().is_none(), "the light client must get a wait slot");
            drop(held);
            assert!(
                light.as_mut().now_or_never().is_some_and(|permit| permit.is_ok()),
                "the light client must be served next"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn growth_budget_is_shared_fairly_between_clients() {
        let run = || async {
            let limiter = ValidationLimiter::new(FairSemaphore::new(1), [4 << 20; 3]);
            let new_budget =
                |address| limiter.budget_for(client_key(address, address, address), 100, reactor::now());
            let (bombs, light) = (new_budget(1), new_budget(2));
            let held =
                bombs.try_reserve_growth(limits::RECOMPRESS_GROWTH_BYTES_MAX, WorkSize::Large).unwrap();
            let mut waiting: Vec<_> = (0..50)
                .map(|_| Box::pin(bombs.reserve_growth(limits::RECOMPRESS_GROWTH_BYTES_MAX, WorkSize::Large)))
                .collect();
            assert!(waiting.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
            assert!(
                light.try_reserve_growth(100, WorkSize::Medium).is_some(),
                "medium work has a separate growth budget"
            );
            let mut light = Box::pin(light.reserve_growth(100, WorkSize::Large));
            assert!(light.as_mut().now_or_never().is_none());
            drop(held);
            assert!(
                light.now_or_never().is_some_and(|permit| permit.is_ok()),
                "the light client must be served next"
            );
            let late = limiter.budget_for(ClientKey::UNKNOWN, 100, Instant::from_ns(0));
            let _held = waiting.swap_remove(0).await.ok();
            assert_eq!(
                late.reserve_growth(100, WorkSize::Large).await.err(),
                Some(Overloaded),
                "the request has already timed out"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn long_waiters_hold_at_most_half_of_the_memory() {
        let limiter = ValidationLimiter::new(FairSemaphore::new(1), [1000; 3]);
        let wait_slot =
            |connection, bytes| limiter.try_wait_slot(client_key(connection, connection, connection), bytes);
        let slots = (wait_slot(1, 250), wait_slot(2, 120));
        assert!(
            slots.0.is_some()
                && slots.1.is_some()
                && wait_slot(2, 100).is_none()
                && wait_slot(3, 60).is_some()
        );
        drop(slots);
        assert!(wait_slot(1, 900).is_some(), "a single oversized frame may take the whole limit");
    }
}
