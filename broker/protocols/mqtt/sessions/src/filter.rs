//! Matches topic names against topic filters (MQTT 5, section 4.7).

use std::collections::BTreeMap;
use std::iter::once;
use std::str::Split;

/// An index of the filters of all virtual hosts. Each filter has a map from `K` to `V`.
///
/// The operations recurse once per level, so the number of levels must have been limited.
pub(crate) struct FilterTree<K, V> {
    children: Children<Self>,
    values: BTreeMap<K, V>,
}

/// The next levels by name. Most levels have only one, for which a map would allocate more than a level is charged.
enum Children<T> {
    One(Box<str>, Box<T>),
    /// None, or at least two.
    Map(BTreeMap<Box<str>, Box<T>>),
}

impl<K, V> Default for FilterTree<K, V> {
    fn default() -> Self {
        Self { children: Children::NONE, values: BTreeMap::new() }
    }
}

impl<K: Ord, V> FilterTree<K, V> {
    pub(crate) fn insert(&mut self, vhost: &str, filter: &str, key: K, value: V) {
        let mut node = self;
        for level in once(vhost).chain(filter.split('/')) {
            node = node.children.get_or_insert(level);
        }
        node.values.insert(key, value);
    }

    pub(crate) fn remove(&mut self, vhost: &str, filter: &str, key: &K) {
        self.remove_at(once(vhost).chain(filter.split('/')), key);
    }

    /// Calls `visit` with the entries of every filter that matches a topic name.
    pub(crate) fn for_each_match(&self, vhost: &str, topic: &str, mut visit: impl FnMut(&K, &V)) {
        if let Some(root) = self.children.get(vhost) {
            root.walk(topic.split('/'), !topic.starts_with('$'), &mut visit);
        }
    }

    fn remove_at<'a>(&mut self, mut levels: impl Iterator<Item = &'a str>, key: &K) {
        let Some(level) = levels.next() else {
            self.values.remove(key);
            return;
        };
        let Some(child) = self.children.get_mut(level) else { return };
        child.remove_at(levels, key);
        if child.children.is_empty() && child.values.is_empty() {
            self.children.remove(level);
        }
    }

    fn walk(&self, mut levels: Split<'_, char>, allows_wildcards: bool, visit: &mut impl FnMut(&K, &V)) {
        let wildcard = |name| self.children.get(name).filter(|_| allows_wildcards);
        if let Some(rest) = wildcard("#") {
            rest.values.iter().for_each(|(key, value)| visit(key, value));
        }
        let Some(level) = levels.next() else {
            return self.values.iter().for_each(|(key, value)| visit(key, value));
        };
        for child in wildcard("+").into_iter().chain(self.children.get(level)) {
            child.walk(levels.clone(), true, visit);
        }
    }
}

impl<T: Default> Children<T> {
    const NONE: Self = Self::Map(BTreeMap::new());

    fn is_empty(&self) -> bool {
        matches!(self, Self::Map(map) if map.is_empty())
    }

    fn get(&self, level: &str) -> Option<&T> {
        match self {
            Self::One(name, child) => (**name == *level).then_some(&**child),
            Self::Map(map) => map.get(level).map(Box::as_ref),
        }
    }

    fn get_mut(&mut self, level: &str) -> Option<&mut T> {
        match self {
            Self::One(name, child) => (**name == *level).then_some(&mut **child),
            Self::Map(map) => map.get_mut(level).map(Box::as_mut),
        }
    }

    fn get_or_insert(&mut self, level: &str) -> &mut T {
        *self = match std::mem::replace(self, Self::NONE) {
            Self::Map(map) if map.is_empty() => Self::One(level.into(), Box::default()),
            Self::One(name, child) if *name != *level => Self::Map(BTreeMap::from([(name, child)])),
            unchanged => unchanged,
        };
        match self {
            Self::One(_, child) => child,
            Self::Map(map) => map.entry(level.into()).or_default(),
        }
    }

    /// Removes a level that exists.
    fn remove(&mut self, level: &str) {
        let Self::Map(map) = self else {
            *self = Self::NONE;
            return;
        };
        map.remove(level);
        if map.len() == 1
            && let Some((name, child)) = map.pop_first()
        {
            *self = Self::One(name, child);
        }
    }
}

#[cfg(test)]
mod tests {
    use wire_mqtt::topic::matches;

    use super::*;

    const FILTERS: [&str; 9] = ["#", "$SYS/#", "+", "+/+", "/+", "a", "a/#", "a/+", "a/+/c"];

    #[test]
    fn filters_match_as_in_the_specification() {
        let mut tree = FilterTree::default();
        for filter in FILTERS {
            tree.insert("/", filter, filter, ());
        }
        for (topic, expected) in [
            ("a", &["#", "+", "a", "a/#"][..]),
            ("a/", &["#", "+/+", "a/#", "a/+"]),
            ("/a", &["#", "+/+", "/+"]),
            ("a/$b/c", &["#", "a/#", "a/+/c"]),
            ("$SYS/a", &["$SYS/#"]),
        ] {
            let mut found = Vec::new();
            tree.for_each_match("/", topic, |filter, ()| found.push(*filter));
            tree.for_each_match("other", topic, |filter, ()| found.push(*filter));
            found.sort_unstable();
            assert_eq!(found, expected, "{topic}");
            assert!(FILTERS.iter().filter(|filter| matches(filter, topic)).eq(expected), "{topic}");
        }
        for (index, filter) in FILTERS.into_iter().enumerate() {
            let mut found = 0;
            tree.for_each_match("/", "a/b/c", |_, ()| found += 1);
            assert_eq!(found, FILTERS[index..].iter().filter(|filter| matches(filter, "a/b/c")).count());
            tree.remove("/", filter, &filter);
        }
        assert!(tree.children.is_empty());
    }
}
