//! The subscriptions of one session, in a sorted vector. Most sessions have a few, for which the smallest node of a
//! `BTreeMap` would be mostly empty.

use std::rc::Rc;

/// The number of entries up to which the vector has no spare capacity.
const EXACT_ENTRIES_MAX: usize = 16;

/// Values by topic filter. The methods mirror those of `BTreeMap`.
pub(super) struct FilterMap<V>(Vec<(Rc<str>, V)>);

impl<V> Default for FilterMap<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> FilterMap<V> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(Rc<str>, V)> {
        self.0.iter()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Rc<str>> {
        self.0.iter().map(|(filter, _)| filter)
    }

    pub(super) fn get(&self, filter: &str) -> Option<&V> {
        Some(&self.0[self.search(filter).ok()?].1)
    }

    pub(super) fn contains_key(&self, filter: &str) -> bool {
        self.search(filter).is_ok()
    }

    /// Returns the first entry whose filter sorts after this one.
    pub(super) fn first_after(&self, filter: &str) -> Option<&(Rc<str>, V)> {
        self.0.get(self.0.partition_point(|(known, _)| &**known <= filter))
    }

    pub(super) fn insert(&mut self, filter: Rc<str>, value: V) -> Option<V> {
        match self.search(&filter) {
            Ok(index) => Some(std::mem::replace(&mut self.0[index].1, value)),
            Err(index) => {
                if self.len() < EXACT_ENTRIES_MAX {
                    self.0.reserve_exact(1);
                }
                self.0.insert(index, (filter, value));
                None
            }
        }
    }

    pub(super) fn remove_entry(&mut self, filter: &str) -> Option<(Rc<str>, V)> {
        let entry = self.0.remove(self.search(filter).ok()?);
        self.0.shrink_to(2 * self.0.len());
        Some(entry)
    }

    fn search(&self, filter: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| (**known).cmp(filter))
    }
}
