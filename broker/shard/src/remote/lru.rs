//! An ordered map that evicts its least recently used entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use reactor::Instant;

/// A map in which each entry has a size, and a time from which it may be evicted.
pub(super) struct Lru<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    by_time: BTreeSet<(Instant, K)>,
    bytes: usize,
}

struct Entry<V> {
    value: V,
    bytes: usize,
    evictable_at: Instant,
}

impl<K, V> Default for Lru<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), by_time: BTreeSet::new(), bytes: 0 }
    }
}

impl<K: Ord + Clone, V> Lru<K, V> {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of the entries that may not be evicted yet.
    pub(super) fn protected_bytes(&self, now: Instant) -> usize {
        let protected = self.by_time.iter().rev().take_while(|(evictable_at, _)| *evictable_at > now);
        protected.map(|(_, key)| self.entries[key].bytes).sum()
    }

    /// Returns the first entry whose key is greater than `key`. This does not count as a use.
    pub(super) fn after(&self, key: &K) -> Option<(&K, &V)> {
        let (key, entry) = self.entries.range((Bound::Excluded(key), Bound::Unbounded)).next()?;
        Some((key, &entry.value))
    }

    /// Returns an entry and records its use, which also ends its protection.
    pub(super) fn touch(&mut self, key: &K, now: Instant) -> Option<&V> {
        let entry = self.entries.get_mut(key)?;
        self.by_time.remove(&(std::mem::replace(&mut entry.evictable_at, now), key.clone()));
        self.by_time.insert((now, key.clone()));
        Some(&entry.value)
    }

    pub(super) fn insert(&mut self, key: K, value: V, bytes: usize, evictable_at: Instant) {
        self.remove(key.clone());
        self.by_time.insert((evictable_at, key.clone()));
        self.entries.insert(key, Entry { value, bytes, evictable_at });
        self.bytes += bytes;
    }

    /// Evicts entries until at most `bytes_max` bytes remain. Returns `false` if too many are protected.
    pub(super) fn shrink_to(&mut self, bytes_max: usize, now: Instant) -> bool {
        while self.bytes > bytes_max {
            let Some((_, key)) = self.by_time.first().filter(|(at, _)| *at <= now) else { return false };
            self.remove(key.clone());
        }
        true
    }

    fn remove(&mut self, key: K) {
        if let Some(entry) = self.entries.remove(&key) {
            self.by_time.remove(&(entry.evictable_at, key));
            self.bytes -= entry.bytes;
        }
    }
}
