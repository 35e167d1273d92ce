//! Shares the capacity that is reserved for light appends between client addresses.
//!
//! The reserve must last until capacity is freed, and a checkpoint with many files takes seconds. A dozen
//! light connections could exhaust it in one second. An address may therefore use no more of the reserve than
//! remains free. Beyond that, its appends count as heavy and wait in the heavy queue.

use std::cell::RefCell;
use std::collections::BTreeMap;

use reactor::resource::ClientKey;

use super::{CommitLog, Inner};
use crate::limits::{BLOCK, LIGHT_RESERVE_DIVISOR, RING_RESERVE_DIVISOR};
use crate::types::Weight;

/// Tracks what light appends have used since heavy appends last had capacity.
#[derive(Default)]
pub(super) struct LightReserve {
    /// Usage by address bucket, of which there are about a thousand.
    usage: RefCell<BTreeMap<usize, Usage>>,
}

/// The bytes of the dirty budget and of the ring that one address has used.
#[derive(Clone, Copy, Default)]
struct Usage {
    dirty: u64,
    ring: u64,
}

/// The remaining bytes of the dirty budget and of the ring. A field is `None` while its reserve is untouched.
struct Remaining {
    dirty: Option<u64>,
    ring: Option<u64>,
}

impl CommitLog {
    /// Returns the weight for a client's next appends, given the `weight` implied by its send rate.
    pub(crate) fn effective_weight(&self, client: ClientKey, weight: Weight) -> Weight {
        let usage = self.inner.light_reserve.usage.borrow().get(&client.client_buckets().1).copied();
        let Some(usage) = usage.filter(|_| weight == Weight::Light) else { return weight };
        let Remaining { dirty, ring } = self.inner.remaining_reserve();
        let exceeds_share =
            dirty.is_some_and(|left| usage.dirty > left) || ring.is_some_and(|left| usage.ring > left);
        if exceeds_share { Weight::Heavy } else { Weight::Light }
    }
}

impl Inner {
    /// Charges an admitted append to its client's address.
    pub(super) fn charge_light_reserve(&self, client: ClientKey, bytes: usize, weight: Weight) {
        let mut by_address = self.light_reserve.usage.borrow_mut();
        let Remaining { dirty, ring } = self.remaining_reserve();
        if dirty.is_none() && ring.is_none() {
            by_address.clear();
        } else if weight == Weight::Light {
            let begins_commit = self.state.borrow().staged_bytes() == 0;
            let usage = by_address.entry(client.client_buckets().1).or_default();
            usage.dirty += bytes as u64;
            usage.ring += bytes as u64 + if begins_commit { BLOCK } else { 0 };
        }
    }

    fn remaining_reserve(&self) -> Remaining {
        let state = self.state.borrow();
        let (total, budget) = (state.ring.total(), self.limits.dirty_bytes);
        let claimed = (state.claimed_bytes(&self.limits) + self.limits.commit_bytes_max) as u64;
        let ring = state.ring.free().saturating_sub(total / RING_RESERVE_DIVISOR + claimed);
        let dirty = budget.max(self.raised_dirty_limit.get()).saturating_sub(self.dirty.get());
        let if_in_reserve =
            |left: u64, capacity: u64| (left < capacity / LIGHT_RESERVE_DIVISOR).then_some(left);
        Remaining { dirty: if_in_reserve(dirty, budget), ring: if_in_reserve(ring, total) }
    }
}
