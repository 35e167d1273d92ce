//! Keeps the most recently read chunks of all stored queues of a shard.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use broker_ledger::{Charge, Owner, Pool};

use super::chunk::Chunk;

/// The ID of a store and the first offset of a chunk.
type Key = (u64, i64);

/// A cache of chunks that evicts the oldest first. It exceeds its limit only for a single chunk.
pub(crate) struct ReadCache {
    pool: Pool,
    last_store_id: Cell<u64>,
    entries: RefCell<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Each chunk with the number of its insertion. The chunks of a store do not overlap.
    by_key: BTreeMap<Key, (Rc<Chunk>, u64, Charge)>,
    by_age: BTreeMap<u64, Key>,
    insertions: u64,
}

impl ReadCache {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool, last_store_id: Cell::new(0), entries: RefCell::default() }
    }

    pub(super) fn new_store_id(&self) -> u64 {
        self.last_store_id.replace(self.last_store_id.get() + 1)
    }

    /// Returns the chunk of a store that covers `offset`.
    pub(super) fn get(&self, store: u64, offset: i64) -> Option<Rc<Chunk>> {
        let entries = self.entries.borrow();
        let (_, (chunk, ..)) = entries.by_key.range((store, i64::MIN)..=(store, offset)).next_back()?;
        (offset < chunk.offsets.end).then(|| Rc::clone(chunk))
    }

    /// Adds a chunk whose first offset no other chunk of its store covers.
    pub(super) fn insert(&self, store: u64, chunk: Rc<Chunk>) {
        let entries = &mut *self.entries.borrow_mut();
        entries.remove_while(store, chunk.offsets.clone(), |_| true);
        let memory = self.pool.force_charge(&Owner::BROKER, chunk.memory_bytes());
        while self.pool.used() > self.pool.limit()
            && let Some((_, &oldest)) = entries.by_age.first_key_value()
        {
            entries.remove(oldest);
        }
        let key = (store, chunk.offsets.start);
        entries.insertions += 1;
        entries.by_age.insert(entries.insertions, key);
        entries.by_key.insert(key, (chunk, entries.insertions, memory));
    }

    /// Removes the chunks of a store that end at or below `offset`.
    pub(super) fn remove_below(&self, store: u64, offset: i64) {
        self.entries.borrow_mut().remove_while(store, i64::MIN..offset, |chunk| chunk.offsets.end <= offset);
    }
}

impl Entries {
    /// Removes the chunks that start within `starts`, up to the first one that does not meet the condition.
    fn remove_while(&mut self, store: u64, starts: Range<i64>, condition: impl Fn(&Chunk) -> bool) {
        while let Some((&key, (chunk, ..))) =
            self.by_key.range((store, starts.start)..(store, starts.end)).next()
            && condition(chunk)
        {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: Key) {
        if let Some((_, insertion, _)) = self.by_key.remove(&key) {
            self.by_age.remove(&insertion);
        }
    }
}

#[cfg(test)]
mod tests {
    use broker_ledger::Budget;
    use reactor::resource::MemoryPool;

    use super::*;

    const CACHE_BYTES: usize = 32 << 20;

    fn insert(cache: &ReadCache, store: u64, offsets: Range<i64>, buffer_bytes: usize) {
        let mut chunk = Chunk::new(offsets);
        chunk.buffer_bytes = buffer_bytes;
        cache.insert(store, Rc::new(chunk));
    }

    #[test]
    fn oldest_chunk_of_any_store_is_evicted_at_the_limit() {
        let cache = ReadCache::new(Pool::new(Budget::MessagingReadCache, MemoryPool::new(CACHE_BYTES)));
        (0..3).for_each(|store| insert(&cache, store, 0..10, CACHE_BYTES * 2 / 5));
        assert_eq!([0, 1, 2].map(|store| cache.get(store, 5).is_some()), [false, true, true]);
        insert(&cache, 3, 0..10, 2 * CACHE_BYTES);
        assert_eq!([1, 2, 3].map(|store| cache.get(store, 5).is_some()), [false, false, true]);
    }

    #[test]
    fn new_chunk_replaces_the_chunks_that_it_overlaps() {
        let cache = ReadCache::new(Pool::new(Budget::MessagingReadCache, MemoryPool::new(CACHE_BYTES)));
        insert(&cache, 0, 50..60, 100);
        insert(&cache, 0, 0..100, 100);
        assert_eq!(cache.get(0, 70).unwrap().offsets, 0..100);
        assert!(cache.get(0, 100).is_none() && cache.get(1, 70).is_none());
        cache.remove_below(0, 99);
        assert!(cache.get(0, 99).is_some());
        cache.remove_below(0, 100);
        assert_eq!(cache.pool.used(), 0);
    }
}
