//! A persistent ordered map for the indexes that have an entry for every topic or log.
//!
//! It is a copy-on-write B+ tree. Unlike the maps of `rpds`, which make two allocations for each entry, it stores
//! entries inline. A change copies only those nodes on its path that are shared with another clone of the map.
//!
//! Removal frees empty nodes but does not merge sparse ones, so the height never exceeds the logarithm of the
//! number of insertions.

use std::borrow::Borrow;
use std::slice;
use std::sync::Arc;

/// The number of entries or children at which a node is split.
const NODE_LEN_MAX: usize = 32;
/// The number of entries by which a node's allocation grows.
const GROWTH_STEP: usize = 8;

/// An ordered map that is cloned in constant time.
#[derive(Debug, Clone)]
pub(crate) struct PersistentMap<K, V> {
    root: Arc<Node<K, V>>,
    len: usize,
}

#[derive(Debug, Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    /// The children, of which there is at least one. The bound of the first is ignored.
    Branch(Vec<Child<K, V>>),
}

/// A lower bound for the keys of a subtree, which is above all keys of the preceding ones, and the subtree.
type Child<K, V> = (K, Arc<Node<K, V>>);

/// An iterator over the entries of a [`PersistentMap`], in order of key.
pub(crate) struct Entries<'a, K, V> {
    root: &'a Node<K, V>,
    leaf: slice::Iter<'a, (K, V)>,
    /// The lower bound of the next leaf.
    next_bound: Option<&'a K>,
}

impl<K: Ord + Clone, V: Clone> PersistentMap<K, V> {
    pub(crate) fn new() -> Self {
        Self { root: Arc::new(Node::Leaf(Vec::new())), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        // Nodes are scanned linearly. They are rarely cached, and a binary search waits for each cache miss in turn.
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    return entries.iter().find(|(found, _)| found == key).map(|(_, value)| value);
                }
                Node::Branch(children) => {
                    node = &children[children[1..].iter().take_while(|(bound, _)| bound <= key).count()].1;
                }
            }
        }
    }

    /// Returns the entries whose keys are at or above `key`.
    pub(crate) fn iter_from<Q: Ord + ?Sized>(&self, key: &Q) -> Entries<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.root.seek(key)
    }

    /// Adds an entry. Returns `false`, and keeps the existing value, if the key is already present.
    pub(crate) fn insert(&mut self, key: K, value: V) -> bool {
        let root = Arc::make_mut(&mut self.root);
        let is_new = root.insert(key, value);
        if let Some(right) = root.split_if_full() {
            let left = (right.0.clone(), Arc::clone(&self.root));
            self.root = Arc::new(Node::Branch(vec![left, right]));
        }
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes an entry and returns its value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let value = Arc::make_mut(&mut self.root).remove(key)?;
        self.len -= 1;
        while let Node::Branch(children) = &*self.root
            && let [(_, only)] = &children[..]
        {
            self.root = Arc::clone(only);
        }
        Some(value)
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn seek<Q: Ord + ?Sized>(&self, key: &Q) -> Entries<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (mut node, mut next_bound) = (self, None);
        loop {
            match node {
                Self::Leaf(entries) => {
                    let first = entries.partition_point(|(other, _)| other.borrow() < key);
                    return Entries { root: self, leaf: entries[first..].iter(), next_bound };
                }
                Self::Branch(children) => {
                    let index = child_index(children, key);
                    next_bound = children.get(index + 1).map(|(bound, _)| bound).or(next_bound);
                    node = &children[index].1;
                }
            }
        }
    }

    fn insert(&mut self, key: K, value: V) -> bool {
        match self {
            Self::Leaf(entries) => {
                let Err(index) = entries.binary_search_by(|(other, _)| other.cmp(&key)) else { return false };
                insert_at(entries, index, (key, value));
                true
            }
            Self::Branch(children) => {
                let index = child_index(children, &key);
                let child = Arc::make_mut(&mut children[index].1);
                let is_new = child.insert(key, value);
                if let Some(right) = child.split_if_full() {
                    insert_at(children, index + 1, right);
                }
                is_new
            }
        }
    }

    fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::Leaf(entries) => {
                let index = entries.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
                let (_, value) = entries.remove(index);
                entries.shrink_to(entries.len().next_multiple_of(GROWTH_STEP));
                Some(value)
            }
            Self::Branch(children) => {
                let index = child_index(children, key);
                let value = Arc::make_mut(&mut children[index].1).remove(key)?;
                if children[index].1.len() == 0 {
                    children.remove(index);
                }
                Some(value)
            }
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    /// Moves the upper half of a full node to a new one, and returns that.
    fn split_if_full(&mut self) -> Option<Child<K, V>> {
        (self.len() >= NODE_LEN_MAX).then(|| match self {
            Self::Leaf(entries) => split(entries, Self::Leaf),
            Self::Branch(children) => split(children, Self::Branch),
        })
    }
}

impl<'a, K: Ord + Clone, V: Clone> Iterator for Entries<'a, K, V> {
    type Item = &'a (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.leaf.len() == 0 {
            *self = self.root.seek(self.next_bound?);
        }
        self.leaf.next()
    }
}

/// Returns the index of the child in which `key` belongs.
fn child_index<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    children[1..].partition_point(|(bound, _)| bound.borrow() <= key)
}

fn insert_at<T>(items: &mut Vec<T>, index: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(GROWTH_STEP - items.len() % GROWTH_STEP);
    }
    items.insert(index, item);
}

fn split<K: Clone, V, T>(
    items: &mut Vec<(K, T)>,
    to_node: impl FnOnce(Vec<(K, T)>) -> Node<K, V>,
) -> Child<K, V> {
    let upper = items.split_off(items.len() / 2);
    items.shrink_to_fit();
    (upper[0].0.clone(), Arc::new(to_node(upper)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const KEYS: u32 = 5_000;

    #[test]
    fn behaves_like_btree_map_and_leaves_clones_unchanged() {
        let seed = std::env::var("SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
        println!("SEED={seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut map, mut model, mut clones) = (PersistentMap::new(), BTreeMap::new(), Vec::new());
        for round in 0..30 {
            for key in (0..2_000).map(|_| random.u32(..KEYS)) {
                assert_eq!(map.insert(key, round), !model.contains_key(&key));
                model.entry(key).or_insert(round);
            }
            // Removing a range empties whole subtrees, and sometimes the map.
            let start = random.u32(..KEYS);
            for key in if round % 10 == 9 { 0..KEYS } else { start.saturating_sub(1_500)..start } {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            clones.push((map.clone(), model.clone()));
        }
        for (map, model) in clones {
            assert_eq!(map.len(), model.len());
            assert!(map.iter_from(&0).copied().eq(model.clone()));
            for key in 0..KEYS {
                assert_eq!(map.get(&key), model.get(&key));
                let next = map.iter_from(&key).next().map(|(key, value)| (key, value));
                assert_eq!(next, model.range(key..).next());
            }
        }
    }
}
