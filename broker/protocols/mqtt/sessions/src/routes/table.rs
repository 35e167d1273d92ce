//! A map from route keys to partitions that is cheap to copy after each change.
//!
//! Keys are uniformly distributed, so a trie of fixed depth over their top bits is balanced. Its buckets are sorted
//! vectors. A copy shares every bucket that has not changed since.

use std::sync::Arc;

use super::keys::{self, RouteKey};
use crate::partition_set::PartitionSet;

/// The number of key bits that each of the two levels of the trie uses.
const LEVEL_BITS: u32 = 7;
const FANOUT: usize = 1 << LEVEL_BITS;
/// The estimated memory of a key, including its part of the trie and of the allocator's rounding.
const KEY_BYTES: usize = 20;

type Entry = (RouteKey, PartitionSet);
type Bucket = Vec<Entry>;

/// The routes of a node.
#[derive(Clone, Default)]
pub(crate) struct RouteTable {
    /// The term for which `complete` holds.
    pub(crate) term: Option<Term>,
    /// The partitions for which the table has the keys of all acknowledged subscriptions.
    pub(crate) complete: PartitionSet,
    /// Whether a key has ever not fit. Copies and summaries then prove nothing, because they may not have that key yet.
    pub(crate) has_overflowed: bool,
    /// The partitions for which the table has all marks, although other keys did not fit.
    pub(super) marked: PartitionSet,
    root: Level<Level<Bucket>>,
    len: usize,
}

/// The partitions that may have subscriptions to a topic.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Targets {
    /// The partitions with ordinary subscriptions, each of which needs the publication.
    pub(crate) subscribers: PartitionSet,
    /// The partitions with shared subscriptions. If there are any, exactly one coordinator must assign the publication.
    pub(crate) members: PartitionSet,
}

/// A period in which a node is live without interruption, so that all coordinators advertise to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Term {
    /// The ID of the sessions topic.
    pub(crate) topic: [u8; 16],
    /// The node's term in its metadata image.
    pub(crate) number: u64,
}

#[derive(Clone)]
struct Level<T>([Option<Arc<T>>; FANOUT]);

impl<T> Default for Level<T> {
    fn default() -> Self {
        Self([const { None }; FANOUT])
    }
}

impl Targets {
    /// Adds partitions whose subscriptions are not known.
    pub(crate) fn with_unknown(self, partitions: PartitionSet) -> Self {
        Self { subscribers: self.subscribers | partitions, members: self.members | partitions }
    }

    /// Returns the coordinator that assigns the publication to groups. It is the `home` of the publisher's session if it
    /// has one, and otherwise that of a member, so the publication depends on no third partition.
    pub(crate) fn assigner(self, home: Option<i32>) -> Option<i32> {
        self.members.iter().next().map(|member| home.unwrap_or(member))
    }

    /// Returns all coordinators that need the publication. See [`Self::assigner`].
    pub(crate) fn receivers(self, home: Option<i32>) -> PartitionSet {
        self.subscribers | self.assigner(home).map_or(PartitionSet::EMPTY, PartitionSet::only)
    }
}

impl RouteTable {
    /// Returns the `partitions` that may have yet to announce a member of a shared subscription to `receiver`.
    pub(crate) fn unannounced_to(&self, partitions: PartitionSet, receiver: i32) -> PartitionSet {
        (partitions - self.complete - self.marked)
            | (partitions & self.get(RouteKey::unannounced_to(receiver)))
    }

    /// Returns those of `partitions` that may have subscribers of a topic.
    pub(crate) fn targets(&self, partitions: PartitionSet, vhost: &str, topic: &str) -> Targets {
        self.matches(partitions, vhost, topic).with_unknown(partitions - self.complete)
    }

    /// Returns the `partitions`, complete or not, that have a key which matches a topic.
    pub(crate) fn matches(&self, partitions: PartitionSet, vhost: &str, topic: &str) -> Targets {
        let mut targets = Targets::default();
        if self.len > 0 {
            keys::search(
                vhost,
                topic,
                |branch| !self.get(branch).is_empty(),
                |leaf| {
                    targets.subscribers |= partitions & self.get(leaf);
                    targets.members |= partitions & self.get(leaf.shared());
                },
            );
        }
        targets
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.len * KEY_BYTES
    }

    pub(super) fn get(&self, key: RouteKey) -> PartitionSet {
        let bucket = self.bucket(bucket_of(key));
        position_in(bucket, key).map_or(PartitionSet::EMPTY, |position| bucket[position].1)
    }

    /// Sets the partitions of a key, or removes the key if there are none.
    pub(super) fn set(&mut self, key: RouteKey, partitions: PartitionSet) {
        if self.get(key) == partitions {
            return;
        }
        let index = bucket_of(key);
        let level = Arc::make_mut(self.root.0[index / FANOUT].get_or_insert_default());
        let bucket = Arc::make_mut(level.0[index % FANOUT].get_or_insert_default());
        match position_in(bucket, key) {
            Ok(position) if partitions.is_empty() => {
                bucket.remove(position);
                bucket.shrink_to_fit();
                self.len -= 1;
            }
            Ok(position) => bucket[position].1 = partitions,
            Err(position) => {
                bucket.reserve_exact(1);
                bucket.insert(position, (key, partitions));
                self.len += 1;
            }
        }
    }

    /// Returns the entries from a key on, in ascending order.
    pub(super) fn entries_from(&self, from: RouteKey) -> impl Iterator<Item = Entry> {
        let first = bucket_of(from);
        let levels = (first / FANOUT..FANOUT).filter(|level| self.root.0[*level].is_some());
        let buckets = levels.flat_map(move |level| first.max(level * FANOUT)..(level + 1) * FANOUT);
        buckets.flat_map(|index| self.bucket(index)).copied().skip_while(move |(key, _)| *key < from)
    }

    fn bucket(&self, index: usize) -> &[Entry] {
        let level = self.root.0[index / FANOUT].as_deref();
        level.and_then(|level| level.0[index % FANOUT].as_deref()).map_or(&[], Vec::as_slice)
    }
}

fn bucket_of(key: RouteKey) -> usize {
    (key.0 >> (u64::BITS - 2 * LEVEL_BITS)) as usize
}

fn position_in(bucket: &[Entry], key: RouteKey) -> Result<usize, usize> {
    bucket.binary_search_by_key(&key, |entry| entry.0)
}
