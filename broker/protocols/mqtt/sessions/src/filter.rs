//! Matches topic names against topic filters (MQTT 5, section 4.7).

use std::collections::BTreeMap;
use std::rc::Rc;

use wire_mqtt::topic::matches;

use crate::routes::{Pattern, RouteKey, Summary, keys};

/// A leaf key, with a subscriber and its filter. Those are `None` only in the lower bound of a range.
type Leaf<K> = (RouteKey, Option<(K, Rc<str>)>);

/// An index of the filters of all virtual hosts, by their [route keys](keys). Each filter has a map from `K` to `V`.
pub(crate) struct FilterIndex<K, V> {
    leaves: BTreeMap<Leaf<K>, V>,
    /// The number of entries that need each branch key.
    branches: BTreeMap<RouteKey, u32>,
    pub(crate) changes: KeyChanges,
    pub(crate) summary: Summary,
    /// Converts the leaf key of a filter to the one that this index has for it.
    to_leaf: fn(RouteKey) -> RouteKey,
}

/// The route keys that have appeared in an index or disappeared from it.
#[derive(Default)]
pub(crate) struct KeyChanges {
    /// Whether changes are recorded, which they are not during a load.
    pub(crate) is_enabled: bool,
    /// The keys that have changed since the owner last took them.
    pub(crate) keys: Vec<RouteKey>,
    /// The number of times that a key has appeared.
    pub(crate) additions: u64,
}

impl<K, V> Default for FilterIndex<K, V> {
    fn default() -> Self {
        Self {
            leaves: BTreeMap::new(),
            branches: BTreeMap::new(),
            changes: KeyChanges::default(),
            summary: Summary::default(),
            to_leaf: std::convert::identity,
        }
    }
}

impl<K: Ord, V> FilterIndex<K, V> {
    /// Returns an index with the leaf keys of shared subscriptions.
    pub(crate) fn of_groups() -> Self {
        Self { to_leaf: RouteKey::shared, ..Self::default() }
    }

    /// Adds an entry, or replaces its value.
    pub(crate) fn insert(&mut self, vhost: &str, filter: Rc<str>, key: K, value: V) {
        let mut branches = Vec::new();
        let leaf = (self.to_leaf)(keys::of_filter(vhost, &filter, |branch| branches.push(branch)));
        if self.changes.is_enabled && self.first_leaf_from(leaf) != Some(leaf) {
            self.changes.record(leaf, true);
        }
        let pattern = Pattern::new(vhost, &filter);
        if self.leaves.insert((leaf, Some((key, filter))), value).is_some() {
            return;
        }
        self.summary.insert(pattern, self.changes.is_enabled);
        for branch in branches {
            let count = self.branches.entry(branch).or_default();
            *count += 1;
            if *count == 1 {
                self.changes.record(branch, true);
            }
        }
    }

    /// Removes an entry, if it exists.
    pub(crate) fn remove(&mut self, vhost: &str, filter: Rc<str>, key: K) {
        let mut branches = Vec::new();
        let leaf = (self.to_leaf)(keys::of_filter(vhost, &filter, |branch| branches.push(branch)));
        let pattern = Pattern::new(vhost, &filter);
        if self.leaves.remove(&(leaf, Some((key, filter)))).is_none() {
            return;
        }
        self.summary.remove(pattern, self.changes.is_enabled);
        if self.changes.is_enabled && self.first_leaf_from(leaf) != Some(leaf) {
            self.changes.record(leaf, false);
        }
        for branch in branches {
            let Some(count) = self.branches.get_mut(&branch) else { unreachable!("the entry was counted") };
            *count -= 1;
            if *count == 0 {
                self.branches.remove(&branch);
                self.changes.record(branch, false);
            }
        }
    }

    /// Calls `visit` with the entries of every filter that matches a topic name. The caller must check their virtual
    /// host, of which the index knows only a hash.
    pub(crate) fn for_each_match(&self, vhost: &str, topic: &str, mut visit: impl FnMut(&K, &V)) {
        if self.leaves.is_empty() {
            return;
        }
        let visit_leaf = |leaf: RouteKey| {
            let leaf = (self.to_leaf)(leaf);
            let mut matched = "";
            for ((_, entry), value) in
                self.leaves.range((leaf, None)..).take_while(|((found, _), _)| *found == leaf)
            {
                if let Some((key, filter)) = entry
                    && (**filter == *matched || matches(filter, topic))
                {
                    matched = filter;
                    visit(key, value);
                }
            }
        };
        keys::search(vhost, topic, |branch| self.branches.contains_key(&branch), visit_leaf);
    }

    /// Counts the entries that match a topic name, up to `max`. A collision of hashes can only increase the result.
    pub(crate) fn count_matches(&self, vhost: &str, topic: &str, max: usize) -> usize {
        let mut count = 0;
        let visit_leaf = |leaf: RouteKey| {
            let leaf = (self.to_leaf)(leaf);
            let entries = self.leaves.range((leaf, None)..).take_while(|((found, _), _)| *found == leaf);
            count += entries.take(max - count).count();
        };
        keys::search(vhost, topic, |branch| self.branches.contains_key(&branch), visit_leaf);
        count
    }

    /// Returns the lowest route key that is not below `from`.
    pub(crate) fn first_key_from(&self, from: RouteKey) -> Option<RouteKey> {
        let branch = self.branches.range(from..).next().map(|(branch, _)| *branch);
        branch.into_iter().chain(self.first_leaf_from(from)).min()
    }

    fn first_leaf_from(&self, from: RouteKey) -> Option<RouteKey> {
        self.leaves.range((from, None)..).next().map(|((leaf, _), _)| *leaf)
    }
}

impl KeyChanges {
    pub(crate) fn record(&mut self, key: RouteKey, is_added: bool) {
        if self.is_enabled {
            self.keys.push(key);
            self.additions += u64::from(is_added);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const FILTERS: [&str; 9] = ["#", "$SYS/#", "+", "+/+", "/+", "a", "a/#", "a/+", "a/+/c"];

    #[test]
    fn filters_match_as_in_the_specification() {
        let mut index = FilterIndex::default();
        for filter in FILTERS {
            index.insert("/", filter.into(), filter, ());
        }
        for (topic, expected) in [
            ("a", &["#", "+", "a", "a/#"][..]),
            ("a/", &["#", "+/+", "a/#", "a/+"]),
            ("/a", &["#", "+/+", "/+"]),
            ("a/$b/c", &["#", "a/#", "a/+/c"]),
            ("$SYS/a", &["$SYS/#"]),
        ] {
            let mut found = Vec::new();
            index.for_each_match("/", topic, |filter, ()| found.push(*filter));
            index.for_each_match("other", topic, |filter, ()| found.push(*filter));
            found.sort_unstable();
            assert_eq!(found, expected, "{topic}");
        }
    }

    #[test]
    fn random_changes_keep_matches_and_route_keys_exact() {
        let seed = fastrand::u64(..);
        let mut random = fastrand::Rng::with_seed(seed);
        let mut pick =
            |levels: [&[&'static str]; 4]| levels.map(|level| level[random.usize(..level.len())]).concat();
        let (mut index, mut model, mut advertised) =
            (FilterIndex::default(), BTreeSet::new(), BTreeSet::new());
        index.changes.is_enabled = true;
        for round in 0..3_000 {
            let filter = pick([&["a", "+", "$a"], &["", "/", "/+"], &["", "/a", "/+"], &["", "/#"]]);
            let entry = (round % 2, filter.clone());
            if round % 5 == 0 {
                index.insert("/", filter.into(), entry.clone(), ());
                model.insert(entry);
            } else {
                model.remove(&entry);
                index.remove("/", filter.into(), entry);
            }
            let (topic, mut found) =
                (pick([&["a", "b", "$a"], &["", "/"], &["", "/a"], &["", "/b"]]), Vec::new());
            index.for_each_match("/", &topic, |entry, ()| found.push(entry.clone()));
            found.sort_unstable();
            assert!(model.iter().filter(|(_, filter)| matches(filter, &topic)).eq(&found), "seed {seed}");

            advertised = &advertised ^ &index.changes.keys.drain(..).collect::<BTreeSet<_>>();
            let mut needed = BTreeSet::new();
            for (_, filter) in &model {
                let leaf = keys::of_filter("/", filter, |branch| _ = needed.insert(branch));
                needed.insert(leaf);
            }
            let swept = std::iter::successors(index.first_key_from(RouteKey::MIN), |key| {
                index.first_key_from(key.next()?)
            });
            assert!(advertised == needed && swept.eq(needed), "seed {seed}");
        }
    }
}
