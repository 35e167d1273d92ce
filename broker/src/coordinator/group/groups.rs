//! The groups of one coordinator, by id, with the memory that they hold.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use storage::Origin;
use wire::kafka::Str;
use wire::kafka::consumer_offsets::GroupMetadataValue;

use super::classic::ClassicGroup;
use super::memory::{GROUP_BYTES, GroupMemory, Held};
use super::records::group_weight;

/// Groups in the order of their ids. To be looked at like a map.
#[derive(Debug)]
pub(super) struct Groups<T> {
    by_id: BTreeMap<Str, ClassicGroup<T>>,
    weight: u64,
    held: Held,
}

impl<T> Deref for Groups<T> {
    type Target = BTreeMap<Str, ClassicGroup<T>>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl<T> Groups<T> {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { by_id: BTreeMap::new(), weight: 0, held: Held::nothing(memory) }
    }

    /// What their durable records weigh. A group without one counts as if it had a short one.
    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    /// A record of a group is durable. Gives the one before.
    pub(super) fn persist(
        &mut self,
        id: &str,
        value: Option<Arc<GroupMetadataValue>>,
    ) -> Option<Arc<GroupMetadataValue>> {
        let group = self.by_id.get_mut(id)?;
        self.weight += group_weight(value.as_deref());
        let before = std::mem::replace(&mut group.persisted, value);
        self.weight -= group_weight(before.as_deref());
        before
    }

    pub(super) fn get_mut(&mut self, id: &str) -> Option<&mut ClassicGroup<T>> {
        self.by_id.get_mut(id)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ClassicGroup<T>> {
        self.by_id.values_mut()
    }

    /// The group of this id, made for `origin` if there is none.
    pub(super) fn get_or_make(&mut self, id: &Str, origin: Origin, wall_ms: i64) -> &mut ClassicGroup<T> {
        let (held, weight) = (&mut self.held, &mut self.weight);
        self.by_id.entry(id.clone()).or_insert_with(|| {
            held.take(origin, GROUP_BYTES + id.len());
            *weight += group_weight(None);
            ClassicGroup::new(id.clone(), origin, wall_ms)
        })
    }

    /// Takes a group; there is none of its id.
    pub(super) fn insert(&mut self, group: ClassicGroup<T>) {
        self.held.take(group.origin, GROUP_BYTES + group.id().len());
        self.weight += group_weight(group.persisted.as_deref());
        let before = self.by_id.insert(group.id().clone(), group);
        assert!(before.is_none(), "a group is made twice");
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<ClassicGroup<T>> {
        let removed = self.by_id.remove(id);
        if let Some(group) = &removed {
            self.held.give_back(group.origin, GROUP_BYTES + id.len());
            self.weight -= group_weight(group.persisted.as_deref());
        }
        removed
    }

    pub(super) fn clear(&mut self) {
        self.by_id.clear();
        self.weight = 0;
        self.held.give_all_back();
    }
}
