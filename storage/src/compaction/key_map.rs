//! A fixed-size map from each key in a range of the log to its latest offset, like Kafka's `SkimpyOffsetMap`.
//!
//! Each slot holds 96 bits of the key's hash and the offset. If two keys collided, the older one would lose
//! its record. With 10 million keys, that happens once in 10¹⁵ passes. Clients cannot force a collision,
//! because the hash (SipHash-1-3) uses a random secret for each pass.
//!
//! For the first offsets of the range, a bitmap records whether a later record has the same key. Those
//! records need no second hash or lookup, and a batch in which all records are superseded is not even
//! decompressed.

use std::hint::black_box;
use std::ops::Range;

use siphasher::sip128::SipHasher13;

use super::keys::{KeyHash, RecordKey};
use crate::limits::{
    KEY_MAP_BITMAP_DIVISOR, KEY_MAP_CLEAR_STEP_BYTES, KEY_MAP_EMPTY_DIVISOR, KEY_MAP_SPARE_SLOTS,
};

/// A key hash whose low 32 bits hold the offset relative to the start of the range, plus 1. Zero means empty.
type Slot = u128;
const OFFSET_BITS: Slot = u32::MAX as Slot;
const SLOTS_PER_CACHE_LINE: usize = 64 / size_of::<Slot>();

/// Maps key hashes to their latest offset, using ordered linear probing.
pub(super) struct KeyMap {
    hasher: SipHasher13,
    /// Sorted by hash, so that a miss is as fast as a hit.
    slots: Vec<Slot>,
    /// The number of home slots. A key is stored at or after its home slot.
    homes: usize,
    /// The number of keys that can still be inserted.
    remaining_keys: usize,
    superseded: Vec<u64>,
    /// The offsets covered by the map, once it has been built.
    range: Range<i64>,
    has_tombstones: bool,
}

impl KeyMap {
    /// Creates an empty map for `range` that uses at most `bytes_max` bytes.
    pub(super) async fn new(range: Range<i64>, bytes_max: usize) -> Self {
        let offsets = (range.end - range.start).min(i64::from(u32::MAX) - 1) as usize;
        let words = offsets.div_ceil(64).min(bytes_max / KEY_MAP_BITMAP_DIVISOR / size_of::<u64>());
        let max_slots = (bytes_max - words * size_of::<u64>()) / size_of::<Slot>();
        let needed = offsets + offsets / (KEY_MAP_EMPTY_DIVISOR - 1) + 2;
        let spare = KEY_MAP_SPARE_SLOTS.min(needed).min(max_slots / 2).max(2);
        let homes = needed.min(max_slots.saturating_sub(spare)).max(2);
        Self {
            hasher: SipHasher13::new_with_keys(reactor::random_u64(), reactor::random_u64()),
            slots: zeros(homes + spare).await,
            homes,
            remaining_keys: homes - homes.div_ceil(KEY_MAP_EMPTY_DIVISOR),
            superseded: zeros(words).await,
            range: range.start..range.start + offsets as i64,
            has_tombstones: false,
        }
    }

    pub(super) fn hasher(&self) -> SipHasher13 {
        self.hasher
    }

    /// Returns the offsets covered by the map. The range ends early if the map fills up.
    pub(super) fn range(&self) -> Range<i64> {
        self.range.clone()
    }

    /// Inserts the records that are within the map's range. Records must be inserted in offset order.
    pub(super) fn insert(&mut self, records: &[RecordKey]) {
        self.prefetch(records);
        for record in records {
            let Some(hash) = record.hash.filter(|_| self.range.contains(&record.offset)) else { continue };
            let (slot_index, new) =
                (self.slot_index(hash), hash & !OFFSET_BITS | (record.offset - self.range.start + 1) as Slot);
            if let Some(before) = self.offset_at(slot_index, hash) {
                if let Some(word) = self.superseded.get_mut(before / 64) {
                    *word |= 1 << (before % 64);
                }
                self.slots[slot_index] = new;
            } else if self.remaining_keys == 0 || self.slots[self.slots.len() - 2] != 0 {
                self.range.end = record.offset;
                return;
            } else {
                self.remaining_keys -= 1;
                let mut pushed = new;
                for slot in &mut self.slots[slot_index..] {
                    pushed = std::mem::replace(slot, pushed);
                    if pushed == 0 {
                        break;
                    }
                }
            }
            self.has_tombstones |= record.is_tombstone;
        }
    }

    /// Prefetches the slots of these records, so that the cache misses overlap instead of occurring one after
    /// another.
    pub(super) fn prefetch(&self, records: &[RecordKey]) {
        let homes = records.iter().filter_map(|record| record.hash).map(|hash| self.home(hash));
        let load = |slot_index: usize| self.slots.get(slot_index).map_or(0, |slot| *slot as u64);
        black_box(homes.fold(0, |all, home| all ^ load(home) ^ load(home + SLOTS_PER_CACHE_LINE)));
    }

    /// Returns whether [`Self::is_superseded`] needs the key hash of the record at this offset.
    pub(super) fn needs_hash(&self, offset: i64) -> bool {
        offset < self.range.end && !self.bitmap_range().contains(&offset)
    }

    /// Returns whether a later record has the same key.
    pub(super) fn is_superseded(&self, record: &RecordKey) -> bool {
        if self.bitmap_range().contains(&record.offset) {
            return self.bit(record.offset);
        }
        let last = record.hash.and_then(|hash| self.offset_at(self.slot_index(hash), hash));
        last.is_some_and(|last| record.offset < self.range.start + last as i64)
    }

    /// Classifies a short range of offsets using only the bitmap. Returns `Some(true)` if all records are
    /// superseded, `Some(false)` if none is superseded or a tombstone, and `None` if the records must be
    /// scanned.
    pub(super) fn are_all_superseded(&self, offsets: Range<i64>) -> Option<bool> {
        let covered = self.bitmap_range();
        if offsets.start < covered.start || offsets.end > covered.end {
            return None;
        }
        let first = self.bit(offsets.start);
        let is_uniform =
            (first || !self.has_tombstones) && offsets.into_iter().all(|offset| self.bit(offset) == first);
        is_uniform.then_some(first)
    }

    fn bitmap_range(&self) -> Range<i64> {
        self.range.start
            ..self.range.end.min(self.range.start.saturating_add(64 * self.superseded.len() as i64))
    }

    fn bit(&self, offset: i64) -> bool {
        let index = (offset - self.range.start) as usize;
        self.superseded[index / 64] >> (index % 64) & 1 == 1
    }

    fn home(&self, hash: KeyHash) -> usize {
        (((hash >> 64) * self.homes as u128) >> 64) as usize
    }

    /// Returns the index of the slot that holds the key, or at which it would be inserted. The last slot is
    /// always empty.
    fn slot_index(&self, hash: KeyHash) -> usize {
        let mut slot_index = self.home(hash);
        while self.slots[slot_index] != 0 && self.slots[slot_index] < hash & !OFFSET_BITS {
            slot_index += 1;
        }
        slot_index
    }

    /// Returns the offset in a slot, relative to the start of the range, if the slot holds this key.
    fn offset_at(&self, slot_index: usize, hash: KeyHash) -> Option<usize> {
        let slot = self.slots[slot_index];
        (slot != 0 && slot ^ hash <= OFFSET_BITS).then(|| (slot & OFFSET_BITS) as usize - 1)
    }
}

/// Allocates a zeroed vector in steps, because faulting in this much memory takes milliseconds.
async fn zeros<T: Clone + Default>(count: usize) -> Vec<T> {
    let mut values = Vec::with_capacity(count);
    reactor::prefer_huge_pages(&mut values);
    while values.len() < count {
        values.resize(count.min(values.len() + KEY_MAP_CLEAR_STEP_BYTES / size_of::<T>()), T::default());
        reactor::yield_if_needed().await;
    }
    values
}
