//! The unfinished records of each key, for delivery in key order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maps between offsets and key hashes. Keys with equal hashes are ordered as if they were one key.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    by_offset: BTreeMap<i64, u64>,
    by_key: BTreeSet<(u64, i64)>,
}

impl Keys {
    pub(crate) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(crate) fn insert(&mut self, offset: i64, key: u64) {
        self.by_offset.insert(offset, key);
        self.by_key.insert((key, offset));
    }

    /// Forgets a record, and returns the record that is now the first of its key.
    pub(crate) fn remove(&mut self, offset: i64) -> Option<i64> {
        let key = self.by_offset.remove(&offset)?;
        self.by_key.remove(&(key, offset));
        self.first_of(key)
    }

    /// Returns the earlier record that the record at `offset` must wait for, if there is one.
    pub(crate) fn blocker_of(&self, offset: i64) -> Option<i64> {
        self.first_of(*self.by_offset.get(&offset)?).filter(|first| *first != offset)
    }

    /// Returns the offsets in `range` that have a key.
    pub(crate) fn within(&self, range: Range<i64>) -> impl DoubleEndedIterator<Item = i64> {
        self.by_offset.range(range).map(|(offset, _)| *offset)
    }

    fn first_of(&self, key: u64) -> Option<i64> {
        self.by_key.range((key, i64::MIN)..=(key, i64::MAX)).next().map(|(_, offset)| *offset)
    }
}
