//! Who gets the room that heavy appends leave to light ones.
//!
//! It has to last for as long as nothing is freed, and a checkpoint with very many files takes seconds. A dozen light connections
//! would use it up in one. So no address takes more of it than it leaves: beyond that its appends count as heavy, and wait with those.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::{CommitLog, Inner};
use crate::limits::{BLOCK, KEPT_FOR_LIGHT_ONE_IN, RING_RESERVE_ONE_IN};
use crate::shares::Origin;
use crate::shares::Weight;

/// What light appends have taken since there last was room for heavy ones.
#[derive(Default)]
pub(super) struct KeptRoom {
    /// By the number of the address, of which there are a thousand.
    taken: RefCell<BTreeMap<usize, Taken>>,
}

/// Bytes that wait for writeback, and bytes of the ring.
#[derive(Clone, Copy, Default)]
struct Taken {
    dirty: u64,
    ring: u64,
}

/// What is left of both; none where there is more than is kept.
struct Left {
    dirty: Option<u64>,
    ring: Option<u64>,
}

impl CommitLog {
    /// What the next appends of a client count as, who by what he sends has this weight.
    pub(crate) fn weigh(&self, origin: Origin, weight: Weight) -> Weight {
        let taken = self.inner.kept_room.taken.borrow().get(&origin.client().1).copied();
        let Some(taken) = taken.filter(|_| weight == Weight::Light) else { return weight };
        let Left { dirty, ring } = self.inner.left();
        let is_too_much =
            dirty.is_some_and(|left| taken.dirty > left) || ring.is_some_and(|left| taken.ring > left);
        if is_too_much { Weight::Heavy } else { Weight::Light }
    }
}

impl Inner {
    /// An append is let in.
    pub(super) fn note_taken(&self, origin: Origin, bytes: usize, weight: Weight) {
        let mut all = self.kept_room.taken.borrow_mut();
        let Left { dirty, ring } = self.left();
        if dirty.is_none() && ring.is_none() {
            all.clear();
        } else if weight == Weight::Light {
            let begins_commit = self.state.borrow().staged_bytes() == 0;
            let taken = all.entry(origin.client().1).or_default();
            taken.dirty += bytes as u64;
            taken.ring += bytes as u64 + if begins_commit { BLOCK } else { 0 };
        }
    }

    fn left(&self) -> Left {
        let state = self.state.borrow();
        let (total, budget) = (state.ring.total(), self.limits.dirty_bytes);
        let claimed = (state.claimed_bytes(&self.limits) + self.limits.commit_bytes_max) as u64;
        let ring = state.ring.free().saturating_sub(total / RING_RESERVE_ONE_IN + claimed);
        let dirty = budget.max(self.dirty_beside_large.get()).saturating_sub(self.dirty.get());
        let if_kept = |left: u64, all: u64| (left < all / KEPT_FOR_LIGHT_ONE_IN).then_some(left);
        Left { dirty: if_kept(dirty, budget), ring: if_kept(ring, total) }
    }
}
