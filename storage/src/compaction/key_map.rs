//! The last offset of each key in a range of a log, in a fixed memory.
//!
//! A slot has 96 bits of the key's hash and its offset. Two keys with one hash would be one key, and the older would lose its record: among
//! 10 million that happens once in 10¹⁵ passes. Nobody can make it happen, for the hash (SipHash-1-3) has a secret that each pass draws.
//!
//! Of the first offsets a bit says whether a later record has the same key. These records need no second hash and no look-up, and a batch of
//! which none stays is not even unpacked.

use std::hint::black_box;
use std::ops::Range;

use siphasher::sip128::SipHasher13;

use super::keys::{KeyHash, Keyed};
use crate::limits::{KEY_MAP_BITS_ONE_IN, KEY_MAP_CLEARED_BYTES, KEY_MAP_EMPTY_ONE_IN, KEY_MAP_SPARE_SLOTS};

/// A hash, and in its lowest bits the offset, counted from 1 at the map's first; 0 is empty.
type Slot = u128;
const OFFSET_BITS: Slot = u32::MAX as Slot;
const SLOTS_A_CACHE_LINE: usize = 64 / size_of::<Slot>();

/// See the module.
pub(super) struct KeyMap {
    hasher: SipHasher13,
    /// In the order of their hashes, so that a key that is not there is known as soon as one that is.
    slots: Vec<Slot>,
    /// So many of them are some key's own: it lies there, or behind.
    homes: usize,
    /// Keys that may still come.
    room: usize,
    replaced: Vec<u64>,
    /// Every record of these offsets is in it, once it is filled.
    range: Range<i64>,
    has_tombstones: bool,
}

impl KeyMap {
    /// An empty one for these offsets, of so many bytes at most.
    pub(super) async fn new(range: Range<i64>, bytes_max: usize) -> Self {
        let offsets = (range.end - range.start).min(i64::from(u32::MAX) - 1) as usize;
        let words = offsets.div_ceil(64).min(bytes_max / KEY_MAP_BITS_ONE_IN / size_of::<u64>());
        let most = (bytes_max - words * size_of::<u64>()) / size_of::<Slot>();
        let needed = offsets + offsets / (KEY_MAP_EMPTY_ONE_IN - 1) + 2;
        let spare = KEY_MAP_SPARE_SLOTS.min(needed).min(most / 2).max(2);
        let homes = needed.min(most.saturating_sub(spare)).max(2);
        Self {
            hasher: SipHasher13::new_with_keys(reactor::random_u64(), reactor::random_u64()),
            slots: zeros(homes + spare).await,
            homes,
            room: homes - homes.div_ceil(KEY_MAP_EMPTY_ONE_IN),
            replaced: zeros(words).await,
            range: range.start..range.start + offsets as i64,
            has_tombstones: false,
        }
    }

    pub(super) fn hasher(&self) -> SipHasher13 {
        self.hasher
    }

    /// The offsets that it is for. They end earlier when it gets full.
    pub(super) fn range(&self) -> Range<i64> {
        self.range.clone()
    }

    /// Takes the records of its range among these, which follow those before.
    pub(super) fn insert(&mut self, records: &[Keyed]) {
        self.touch(records);
        for record in records {
            let Some(hash) = record.hash.filter(|_| self.range.contains(&record.offset)) else { continue };
            let (place, new) =
                (self.place(hash), hash & !OFFSET_BITS | (record.offset - self.range.start + 1) as Slot);
            if let Some(before) = self.offset_at(place, hash) {
                if let Some(word) = self.replaced.get_mut(before / 64) {
                    *word |= 1 << (before % 64);
                }
                self.slots[place] = new;
            } else if self.room == 0 || self.slots[self.slots.len() - 2] != 0 {
                self.range.end = record.offset;
                return;
            } else {
                self.room -= 1;
                let mut pushed = new;
                for slot in &mut self.slots[place..] {
                    pushed = std::mem::replace(slot, pushed);
                    if pushed == 0 {
                        break;
                    }
                }
            }
            self.has_tombstones |= record.is_tombstone;
        }
    }

    /// Brings the slots of these records into the cache: so the processor waits for all of them at once, and not for one after the other.
    pub(super) fn touch(&self, records: &[Keyed]) {
        let homes = records.iter().filter_map(|record| record.hash).map(|hash| self.home(hash));
        let line = |place: usize| self.slots.get(place).map_or(0, |slot| *slot as u64);
        black_box(homes.fold(0, |all, home| all ^ line(home) ^ line(home + SLOTS_A_CACHE_LINE)));
    }

    /// Whether [`Self::is_replaced`] needs the hash of the record at this offset.
    pub(super) fn needs_hash(&self, offset: i64) -> bool {
        offset < self.range.end && !self.with_bits().contains(&offset)
    }

    /// Whether a later record has the same key.
    pub(super) fn is_replaced(&self, record: &Keyed) -> bool {
        if self.with_bits().contains(&record.offset) {
            return self.bit(record.offset);
        }
        let last = record.hash.and_then(|hash| self.offset_at(self.place(hash), hash));
        last.is_some_and(|last| record.offset < self.range.start + last as i64)
    }

    /// Whether each of these few offsets has a record that is replaced; or, `false`, none has, and none a tombstone. `None` if only
    /// a look at the records tells.
    pub(super) fn are_all_replaced(&self, offsets: Range<i64>) -> Option<bool> {
        let known = self.with_bits();
        if offsets.start < known.start || offsets.end > known.end {
            return None;
        }
        let first = self.bit(offsets.start);
        let are_alike =
            (first || !self.has_tombstones) && offsets.into_iter().all(|offset| self.bit(offset) == first);
        are_alike.then_some(first)
    }

    fn with_bits(&self) -> Range<i64> {
        self.range.start..self.range.end.min(self.range.start.saturating_add(64 * self.replaced.len() as i64))
    }

    fn bit(&self, offset: i64) -> bool {
        let index = (offset - self.range.start) as usize;
        self.replaced[index / 64] >> (index % 64) & 1 == 1
    }

    fn home(&self, hash: KeyHash) -> usize {
        (((hash >> 64) * self.homes as u128) >> 64) as usize
    }

    /// The slot of a key, or the one that it would get. The very last one is always empty.
    fn place(&self, hash: KeyHash) -> usize {
        let mut place = self.home(hash);
        while self.slots[place] != 0 && self.slots[place] < hash & !OFFSET_BITS {
            place += 1;
        }
        place
    }

    /// What a slot says of this key, counted from the map's first offset.
    fn offset_at(&self, place: usize, hash: KeyHash) -> Option<usize> {
        let slot = self.slots[place];
        (slot != 0 && slot ^ hash <= OFFSET_BITS).then(|| (slot & OFFSET_BITS) as usize - 1)
    }
}

/// Made in steps: the kernel takes milliseconds to give so much.
async fn zeros<T: Clone + Default>(count: usize) -> Vec<T> {
    let mut all = Vec::with_capacity(count);
    reactor::prefer_huge_pages(&mut all);
    while all.len() < count {
        all.resize(count.min(all.len() + KEY_MAP_CLEARED_BYTES / size_of::<T>()), T::default());
        reactor::give_way().await;
    }
    all
}
