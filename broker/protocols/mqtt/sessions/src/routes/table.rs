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
    root: Level<Level<Bucket>>,
    len: usize,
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

impl RouteTable {
    /// Returns those of `partitions` that may have subscribers of a topic.
    pub(crate) fn targets(&self, partitions: PartitionSet, vhost: &str, topic: &str) -> PartitionSet {
        (partitions - self.complete) | (partitions & self.matches(vhost, topic))
    }

    /// Returns the partitions, complete or not, that have a key which matches a topic.
    pub(crate) fn matches(&self, vhost: &str, topic: &str) -> PartitionSet {
        let mut targets = PartitionSet::EMPTY;
        if self.len > 0 {
            keys::search(
                vhost,
                topic,
                |branch| !self.get(branch).is_empty(),
                |leaf| targets |= self.get(leaf),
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
