//! The topics of a metadata image, indexed by id and by name.
//!
//! Topics are stored in one persistent vector, and the indexes map to positions in it. Replacing a topic, as
//! every leader or ISR change does, therefore leaves the indexes untouched. Positions mostly follow the order
//! of creation, as log ids do, so a batch of such changes copies few nodes of the vector.

use std::sync::Arc;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync, StackSync, VectorSync};
use wire::kafka::{Str, Uuid};

use crate::metadata::image::Topic;

/// A persistent collection of topics. Cloning it takes constant time.
#[derive(Debug, Clone)]
pub(super) struct TopicTable {
    topics: VectorSync<Option<Arc<Topic>>>,
    /// The positions of deleted topics, which new topics reuse.
    vacant: StackSync<usize>,
    by_id: HashTrieMapSync<Uuid, usize>,
    by_name: HashTrieMapSync<Str, usize>,
    ordered: RedBlackTreeMapSync<Str, usize>,
}

impl TopicTable {
    pub(super) fn new() -> Self {
        Self {
            topics: VectorSync::new_sync(),
            vacant: StackSync::new_sync(),
            by_id: HashTrieMapSync::new_sync(),
            by_name: HashTrieMapSync::new_sync(),
            ordered: RedBlackTreeMapSync::new_sync(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.size()
    }

    pub(super) fn by_id(&self, id: &Uuid) -> Option<&Arc<Topic>> {
        self.at(*self.by_id.get(id)?)
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.at(*self.by_name.get(name)?)
    }

    /// Returns the topics in name order, starting at `name` (inclusive).
    pub(super) fn in_name_order(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        self.ordered.range(Str::from(name)..).filter_map(|(_, position)| self.at(*position))
    }

    /// Returns the topics in storage order, which is faster than name order but differs between nodes.
    pub(super) fn unordered(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.iter().flatten()
    }

    /// Adds a topic, or replaces and returns the one that has the same id.
    pub(super) fn insert(&mut self, topic: Arc<Topic>) -> Option<Arc<Topic>> {
        if let Some(&position) = self.by_id.get(&topic.id) {
            let before = self.at(position).cloned();
            assert!(before.as_ref().is_some_and(|before| before.name == topic.name), "a topic was renamed");
            self.topics.set_mut(position, Some(topic));
            return before;
        }
        let position = self.vacant.peek().copied().unwrap_or(self.topics.len());
        self.by_id.insert_mut(topic.id, position);
        self.by_name.insert_mut(topic.name.clone(), position);
        self.ordered.insert_mut(topic.name.clone(), position);
        if self.vacant.pop_mut() {
            self.topics.set_mut(position, Some(topic));
        } else {
            self.topics.push_back_mut(Some(topic));
        }
        self.assert_consistent();
        None
    }

    /// Removes and returns the topic with this id.
    pub(super) fn remove(&mut self, id: &Uuid) -> Option<Arc<Topic>> {
        let position = *self.by_id.get(id)?;
        let topic = Arc::clone(self.at(position)?);
        self.by_id.remove_mut(id);
        self.by_name.remove_mut(topic.name.as_str());
        self.ordered.remove_mut(topic.name.as_str());
        self.topics.set_mut(position, None);
        self.vacant.push_mut(position);
        self.assert_consistent();
        Some(topic)
    }

    fn at(&self, position: usize) -> Option<&Arc<Topic>> {
        self.topics.get(position)?.as_ref()
    }

    fn assert_consistent(&self) {
        let len = self.topics.len() - self.vacant.size();
        assert_eq!([self.by_id.size(), self.by_name.size(), self.ordered.size()], [len; 3]);
    }
}
