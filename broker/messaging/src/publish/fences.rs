//! Fencing tokens, which keep a replaced MQTT connection from overtaking its successor.
//!
//! The coordinator of a session, its *home*, starts a new [`Generation`] whenever a connection loses its session while
//! it may have publications in flight. Every publication carries a [`Stamp`]. A receiver learns of the revocation from
//! the stamp of the successor, and from then on rejects the stamps of the predecessor.
//!
//! The rkyv layouts are disk and peer formats.
// The rkyv derive macro generates undocumented public types.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::{Archive, Deserialize, Serialize};

/// The minimum time before the fence of a client is merged into the floor of its home. By then, every connection that
/// still has its session has learned of a later generation. Safety does not depend on this time.
const FENCE_LIFETIME_MS: u64 = 300_000;
/// The estimated memory of a fence.
const FENCE_BYTES: usize = 64;

/// A point in the history of one home.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    /// The leader epoch of the home.
    pub epoch: i32,
    /// A number that increases with each revocation in that epoch.
    pub count: u64,
}

/// The claim of a connection to its session.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// The index of the session's partition.
    pub home: i32,
    /// A hash of the virtual host, the user and the client identifier.
    pub client: u64,
    /// A generation in which the connection still had its session.
    pub owned_at: Generation,
    /// The generation that revoked the latest predecessor of the connection, or zero.
    pub fence: Generation,
    /// The floor of the home, which stands for the fences that it has forgotten.
    pub floor: Generation,
}

/// A change of [`Fences`]. It never lowers a value, so changes can be repeated and reordered.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceChange {
    /// Rejects earlier stamps with this home and client.
    Client(i32, u64, Generation),
    /// Rejects all earlier stamps with this home.
    Floor(i32, Generation),
}

/// The revocations that one receiver knows of.
#[derive(Debug, Default)]
pub struct Fences {
    homes: BTreeMap<i32, Home>,
    /// The fences above the floor of their home.
    by_client: BTreeMap<(i32, u64), Generation>,
    /// When [`Home::next_floor`] was set.
    marked_at_ms: i64,
}

#[derive(Debug, Default)]
struct Home {
    floor: Generation,
    next_floor: Generation,
    latest: Generation,
}

impl Fences {
    /// Returns whether a publication with this stamp may take effect.
    pub fn admits(&self, stamp: &Stamp) -> bool {
        stamp.owned_at >= self.floor(stamp.home).max(self.fence(stamp.home, stamp.client))
            || is_injected(InjectedBug::MqttAdmitsReplacedConnection)
    }

    /// Returns the changes that a receiver must apply before a publication with this stamp takes effect.
    pub fn news(&self, stamp: &Stamp) -> impl Iterator<Item = FenceChange> + use<> {
        let Stamp { home, client, fence, floor, .. } = *stamp;
        let known_floor = self.floor(home);
        let has_new_fence = fence > known_floor.max(floor) && fence > self.fence(home, client);
        let floor = (floor > known_floor).then_some(FenceChange::Floor(home, floor));
        floor.into_iter().chain(has_new_fence.then_some(FenceChange::Client(home, client, fence)))
    }

    /// Applies a change. A floor removes the fences that it covers.
    pub fn apply(&mut self, change: &FenceChange) {
        let (FenceChange::Client(index, _, generation) | FenceChange::Floor(index, generation)) = *change;
        let home = self.homes.entry(index).or_default();
        if generation <= home.floor {
            return;
        }
        home.latest = home.latest.max(generation);
        if let FenceChange::Client(_, client, _) = *change {
            let fence = self.by_client.entry((index, client)).or_default();
            *fence = generation.max(*fence);
        } else {
            home.floor = generation;
            let clients = (index, 0)..=(index, u64::MAX);
            self.by_client.extract_if(clients, |_, fence| *fence <= generation).for_each(drop);
        }
    }

    /// Returns the floors that replace the fences which are at least five minutes old, for the caller to apply.
    /// `now_ms` is the wall clock time. It is cheap enough to call for every batch.
    pub fn expired(&mut self, now_ms: i64) -> Vec<FenceChange> {
        let mut floors = Vec::new();
        if now_ms.abs_diff(self.marked_at_ms) >= FENCE_LIFETIME_MS {
            self.marked_at_ms = now_ms;
            for (index, home) in &mut self.homes {
                let floor = std::mem::replace(&mut home.next_floor, home.latest);
                floors.extend((floor > home.floor).then_some(FenceChange::Floor(*index, floor)));
            }
        }
        floors
    }

    /// Returns the stamp that `home` issues to a client in the generation `owned_at`.
    pub fn stamp(&self, home: i32, client: u64, owned_at: Generation) -> Stamp {
        Stamp { home, client, owned_at, fence: self.fence(home, client), floor: self.floor(home) }
    }

    /// Returns the generation of the latest known revocation by `home`, or zero.
    pub fn latest(&self, home: i32) -> Generation {
        self.homes.get(&home).map(|home| home.latest).unwrap_or_default()
    }

    /// Returns the item of a snapshot that follows `previous`, or the first one. Floors come last, so that they cover
    /// the fences that expire during the snapshot.
    pub fn next_after(&self, previous: Option<FenceChange>) -> Option<FenceChange> {
        use std::ops::Bound::{Excluded, Unbounded};
        let floor = |after| {
            let next = self.homes.range::<i32, _>((after, Unbounded)).next();
            next.map(|(index, home)| FenceChange::Floor(*index, home.floor))
        };
        let after = match previous {
            None => Unbounded,
            Some(FenceChange::Client(home, client, _)) => Excluded((home, client)),
            Some(FenceChange::Floor(home, _)) => return floor(Excluded(home)),
        };
        let next = self.by_client.range((after, Unbounded)).next();
        next.map(|(&(home, client), fence)| FenceChange::Client(home, client, *fence))
            .or_else(|| floor(Unbounded))
    }

    /// Returns the estimated memory in bytes.
    pub fn bytes(&self) -> usize {
        FENCE_BYTES * self.by_client.len()
    }

    fn floor(&self, home: i32) -> Generation {
        self.homes.get(&home).map(|home| home.floor).unwrap_or_default()
    }

    fn fence(&self, home: i32, client: u64) -> Generation {
        self.by_client.get(&(home, client)).copied().unwrap_or_default()
    }
}
