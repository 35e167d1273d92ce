//! The topics of a metadata image, indexed by id and by name.
//!
//! Topics are stored in one persistent vector, and the indexes map to positions in it. Replacing a topic, as
//! every leader or ISR change does, therefore leaves the indexes untouched. Positions mostly follow the order
//! of creation, as log ids do, so a batch of such changes copies few nodes of the vector.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::Arc;

use rpds::{StackSync, VectorSync};
use wire::kafka::{Str, Uuid};

use crate::change_log::ChangeLog;
use crate::image::Topic;
use crate::persistent_map::PersistentMap;
use crate::topic_name;

/// A persistent collection of topics. Cloning it takes constant time.
#[derive(Debug, Clone)]
pub(crate) struct TopicTable {
    topics: VectorSync<Option<Arc<Topic>>>,
    /// The positions of deleted topics, which new topics reuse.
    vacant: StackSync<u32>,
    by_id: PersistentMap<(u64, u64), u32>,
    /// The hash of each topic's normalized name, and its position. This finds both names and their collisions.
    by_name_hash: PersistentMap<(u32, u32), ()>,
    hasher: RandomState,
    ordered: PersistentMap<Str, u32>,
    pub(crate) changes: ChangeLog,
}

impl TopicTable {
    pub(crate) fn new() -> Self {
        Self {
            topics: VectorSync::new_sync(),
            vacant: StackSync::new_sync(),
            by_id: PersistentMap::new(),
            by_name_hash: PersistentMap::new(),
            hasher: RandomState::new(),
            ordered: PersistentMap::new(),
            changes: ChangeLog::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn by_id(&self, id: &Uuid) -> Option<&Arc<Topic>> {
        self.at(*self.by_id.get(&id_key(id))?)
    }

    pub(crate) fn by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.with_hash_of(name).find(|topic| topic.name.as_str() == name)
    }

    /// Returns a topic whose name differs from `name`, but only in '.' and '_'.
    pub(crate) fn colliding(&self, name: &str) -> Option<&Arc<Topic>> {
        self.with_hash_of(name).find(|topic| {
            topic.name.as_str() != name && topic_name::normalized(&topic.name) == topic_name::normalized(name)
        })
    }

    /// Returns the topics in name order, starting at `name` (inclusive).
    pub(crate) fn in_name_order(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        self.ordered.iter_from(name).filter_map(|(_, position)| self.at(*position))
    }

    /// Returns the topics in the order of their ids, starting at `first` (inclusive).
    pub(crate) fn in_id_order(&self, first: Uuid) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_id.iter_from(&id_key(&first)).filter_map(|(_, position)| self.at(*position))
    }

    /// Returns the topics in storage order, which is faster than name order but differs between nodes.
    pub(crate) fn unordered(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.iter().flatten()
    }

    /// Adds a topic, or replaces and returns the one that has the same id.
    pub(crate) fn insert(&mut self, topic: Arc<Topic>) -> Option<Arc<Topic>> {
        self.changes.record(topic.id);
        if let Some(&position) = self.by_id.get(&id_key(&topic.id)) {
            let before = self.at(position).cloned();
            assert!(before.as_ref().is_some_and(|before| before.name == topic.name), "a topic was renamed");
            self.topics.set_mut(position as usize, Some(topic));
            return before;
        }
        let position = self.vacant.peek().copied().unwrap_or(self.topics.len() as u32);
        self.by_id.insert(id_key(&topic.id), position);
        self.by_name_hash.insert((self.hash(&topic.name), position), ());
        self.ordered.insert(topic.name.clone(), position);
        if self.vacant.pop_mut() {
            self.topics.set_mut(position as usize, Some(topic));
        } else {
            self.topics.push_back_mut(Some(topic));
        }
        self.assert_consistent();
        None
    }

    /// Removes and returns the topic with this id.
    pub(crate) fn remove(&mut self, id: &Uuid) -> Option<Arc<Topic>> {
        let position = self.by_id.remove(&id_key(id))?;
        self.changes.record(*id);
        let topic = Arc::clone(self.at(position)?);
        self.by_name_hash.remove(&(self.hash(&topic.name), position));
        self.ordered.remove(&topic.name);
        self.topics.set_mut(position as usize, None);
        self.vacant.push_mut(position);
        self.assert_consistent();
        Some(topic)
    }

    fn at(&self, position: u32) -> Option<&Arc<Topic>> {
        self.topics.get(position as usize)?.as_ref()
    }

    /// Returns the topics whose normalized names have the same hash as that of `name`.
    fn with_hash_of(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        let hash = self.hash(name);
        let keys = self.by_name_hash.iter_from(&(hash, 0)).map(|(key, ())| *key);
        keys.take_while(move |(other, _)| *other == hash).filter_map(|(_, position)| self.at(position))
    }

    /// Hashes the [normalized](topic_name::normalized) form of a name without allocating it.
    fn hash(&self, name: &str) -> u32 {
        let (mut hasher, mut buffer) = (self.hasher.build_hasher(), [0; 64]);
        for chunk in name.as_bytes().chunks(buffer.len()) {
            for (normalized, byte) in buffer.iter_mut().zip(chunk) {
                *normalized = if *byte == b'.' { b'_' } else { *byte };
            }
            hasher.write(&buffer[..chunk.len()]);
        }
        hasher.finish() as u32
    }

    fn assert_consistent(&self) {
        let len = self.topics.len() - self.vacant.size();
        assert_eq!([self.by_id.len(), self.by_name_hash.len(), self.ordered.len()], [len; 3]);
    }
}

/// Converts an id to a key that sorts like its bytes but compares faster, and needs less padding than a `u128`.
fn id_key(id: &Uuid) -> (u64, u64) {
    let id = u128::from_be_bytes(id.0);
    ((id >> 64) as u64, id as u64)
}
