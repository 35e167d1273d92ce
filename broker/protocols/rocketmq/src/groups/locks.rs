//! The queue locks of orderly consumers.
//!
//! A lock's owner is stored with the queue's committed offset, and only the time of its last renewal is in memory. The
//! previous coordinator cannot have granted a lock after the start of the new one, so the new one keeps each stored
//! owner for as long as a client relies on a grant.

use std::collections::BTreeMap;

use reactor::Instant;

use super::offsets::Stored;
use crate::calls::Queue;
use crate::limits::{INHERITED_LOCK_LEASE, LOCK_LEASE};

/// The renewal times of one group's locks.
pub(super) struct Leases {
    serving_since: Instant,
    renewed_at: BTreeMap<Queue, Instant>,
    /// Whether a client was denied a lock that its stored owner had not renewed.
    is_inheritance_awaited: bool,
}

/// The decision on a lock request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    /// The queues that the client holds once `changed` is stored.
    pub(super) held: Vec<Queue>,
    /// The queues for which the client must be stored as the owner or, in a release, removed.
    pub(super) changed: Vec<Queue>,
}

impl Leases {
    pub(super) fn new(serving_since: Instant) -> Self {
        Self { serving_since, renewed_at: BTreeMap::new(), is_inheritance_awaited: false }
    }

    /// Returns whether a queue has a stored owner whose lease has not expired.
    pub(super) fn is_locked(&self, state: &Stored, now: Instant) -> bool {
        state.owner.is_some() && now < self.expiry(state.queue)
    }

    /// Renews the locks that a client owns, and selects the locks it may take. No owner may change between the read of
    /// `states` and [`Self::on_owner_stored`].
    pub(super) fn lock(&mut self, states: &[Stored], client_id: &str, now: Instant) -> Decision {
        let mut decision = Decision::default();
        for state in states {
            if state.is_owned_by(client_id) {
                self.renew(state.queue, now);
            } else if self.is_locked(state, now) {
                self.is_inheritance_awaited |= !self.renewed_at.contains_key(&state.queue);
                continue;
            } else {
                decision.changed.push(state.queue);
            }
            decision.held.push(state.queue);
        }
        self.check_invariants(now);
        decision
    }

    /// Starts the leases of a new owner. Doing so before the write would, if that fails, extend the expired lease of the
    /// previous owner.
    pub(super) fn on_owner_stored(&mut self, queues: &[Queue], now: Instant) {
        for &queue in queues {
            self.renew(queue, now);
        }
    }

    /// Returns `true` once if a client was denied an inherited lock, and such locks have now expired.
    pub(super) fn take_expired_inheritance(&mut self, now: Instant) -> bool {
        now >= self.serving_since + INHERITED_LOCK_LEASE && std::mem::take(&mut self.is_inheritance_awaited)
    }

    /// Frees the memory of expired leases, and returns the number of remaining ones.
    pub(super) fn prune(&mut self, now: Instant) -> usize {
        self.check_invariants(now);
        self.renewed_at.retain(|_, renewed_at| now < *renewed_at + LOCK_LEASE);
        self.renewed_at.len()
    }

    fn expiry(&self, queue: Queue) -> Instant {
        self.renewed_at.get(&queue).map_or(self.serving_since + INHERITED_LOCK_LEASE, |at| *at + LOCK_LEASE)
    }

    fn renew(&mut self, queue: Queue, now: Instant) {
        let previous = self.renewed_at.insert(queue, now).unwrap_or(self.serving_since);
        assert!(previous <= now, "a renewal never shortens a lease");
    }

    /// Checks the renewal times, in debug builds. Pruning an earlier one than `serving_since` could revive its lease.
    fn check_invariants(&self, now: Instant) {
        if cfg!(debug_assertions) {
            let is_in_term = |renewed_at| (self.serving_since..=now).contains(renewed_at);
            assert!(self.renewed_at.values().all(is_in_term), "a lease was renewed by this coordinator");
        }
    }
}

/// Selects the locks that a client may release.
pub(super) fn unlock(states: &[Stored], client_id: &str) -> Decision {
    let owned = states.iter().filter(|state| state.is_owned_by(client_id));
    Decision { held: Vec::new(), changed: owned.map(|state| state.queue).collect() }
}

#[cfg(test)]
mod tests;
