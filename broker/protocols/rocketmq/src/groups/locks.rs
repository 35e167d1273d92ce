//! The queue locks of orderly consumers.
//!
//! A lock's owner is stored with the queue's committed offset, and only the time of its last renewal is in memory. A
//! new coordinator counts its own start as a renewal, because the previous one cannot have granted a later one.

use std::collections::BTreeMap;

use reactor::Instant;

use crate::calls::Queue;
use crate::limits::LOCK_LEASE;

/// The renewal times of one group's locks.
pub(super) struct Leases {
    serving_since: Instant,
    renewed_at: BTreeMap<Queue, Instant>,
}

/// The decision on a request for one lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// The client is the stored owner.
    Renew,
    /// The client gets the lock once it is stored as the owner.
    Acquire,
    /// Another client holds the lock.
    Deny,
}

impl Leases {
    pub(super) fn new(serving_since: Instant) -> Self {
        Self { serving_since, renewed_at: BTreeMap::new() }
    }

    /// Returns whether the stored owner of `queue`, if it has one, still holds the lock.
    pub(super) fn is_valid(&self, queue: Queue, now: Instant) -> bool {
        now < self.renewed_at.get(&queue).copied().unwrap_or(self.serving_since) + LOCK_LEASE
    }

    pub(super) fn claim(&self, queue: Queue, owner: Option<&str>, client_id: &str, now: Instant) -> Claim {
        match owner {
            Some(owner) if owner == client_id => Claim::Renew,
            Some(_) if self.is_valid(queue, now) => Claim::Deny,
            _ => Claim::Acquire,
        }
    }

    pub(super) fn renew(&mut self, queue: Queue, now: Instant) {
        self.renewed_at.insert(queue, now);
    }

    /// Frees the memory of expired leases, and returns the number of remaining ones.
    pub(super) fn prune(&mut self, now: Instant) -> usize {
        self.renewed_at.retain(|_, renewed_at| now < *renewed_at + LOCK_LEASE);
        self.renewed_at.len()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const QUEUE: Queue = Queue { topic: [1; 16], index: 0 };
    /// How long the Java and Go clients keep consuming after a grant.
    const CLIENT_LEASE: Duration = Duration::from_secs(30);

    #[test]
    fn lock_has_one_holder_across_expiry_and_failovers() {
        let seed = fastrand::u64(..);
        let (mut random, mut now) = (fastrand::Rng::with_seed(seed), Instant::from_ns(0));
        let (mut leases, mut owner, mut consumes_until, mut takeovers) =
            (Leases::new(now), None, [now; 3], 0);
        for _ in 0..10_000 {
            now = now + Duration::from_secs(random.u64(..25));
            leases.prune(now);
            if random.u8(..10) == 0 {
                leases = Leases::new(now);
            }
            let client = random.usize(..3);
            let id = ["a", "b", "c"][client];
            let claim = leases.claim(QUEUE, owner, id, now);
            if claim == Claim::Deny {
                assert!(consumes_until[client] <= now, "the holder lost its lock; seed {seed}");
                continue;
            }
            takeovers += usize::from(claim == Claim::Acquire);
            (owner, consumes_until[client]) = (Some(id), now + CLIENT_LEASE);
            leases.renew(QUEUE, now);
            assert_eq!(consumes_until.iter().filter(|until| now < **until).count(), 1, "seed {seed}");
        }
        assert!(takeovers > 10, "locks do not expire; seed {seed}");
    }
}
