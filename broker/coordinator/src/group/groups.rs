//! The classic groups of one coordinator, with their memory charge and log weight.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use reactor::resource::ClientKey;
use wire::kafka::Str;
use wire::kafka::consumer_offsets::GroupMetadataValue;

use super::classic::ClassicGroup;
use super::memory::{GROUP_BYTES, GroupMemory, MemoryCharge};
use super::records::group_weight;

/// Classic groups ordered by ID. Dereferences to the map for read access.
#[derive(Debug)]
pub(super) struct Groups<T> {
    by_id: BTreeMap<Str, ClassicGroup<T>>,
    weight: u64,
    charge: MemoryCharge,
}

impl<T> Deref for Groups<T> {
    type Target = BTreeMap<Str, ClassicGroup<T>>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl<T> Groups<T> {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { by_id: BTreeMap::new(), weight: 0, charge: MemoryCharge::new(memory) }
    }

    /// Returns the total weight of the groups' durable records. A group without one counts as a small record.
    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    /// Stores a group's newly durable record and returns the previous one.
    pub(super) fn set_persisted(
        &mut self,
        id: &str,
        value: Option<Arc<GroupMetadataValue>>,
    ) -> Option<Arc<GroupMetadataValue>> {
        let group = self.by_id.get_mut(id)?;
        self.weight += group_weight(value.as_deref());
        let previous = std::mem::replace(&mut group.persisted, value);
        self.weight -= group_weight(previous.as_deref());
        previous
    }

    pub(super) fn get_mut(&mut self, id: &str) -> Option<&mut ClassicGroup<T>> {
        self.by_id.get_mut(id)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ClassicGroup<T>> {
        self.by_id.values_mut()
    }

    /// Returns the group with this ID, creating it and charging the client if necessary.
    pub(super) fn get_or_create(
        &mut self,
        id: &Str,
        client_key: ClientKey,
        wall_ms: i64,
    ) -> &mut ClassicGroup<T> {
        let (charge, weight) = (&mut self.charge, &mut self.weight);
        self.by_id.entry(id.clone()).or_insert_with(|| {
            charge.add(client_key, GROUP_BYTES + id.len());
            *weight += group_weight(None);
            ClassicGroup::new(id.clone(), client_key, wall_ms)
        })
    }

    /// Inserts a group. No group with the same ID may exist.
    pub(super) fn insert(&mut self, group: ClassicGroup<T>) {
        self.charge.add(group.client_key, GROUP_BYTES + group.id().len());
        self.weight += group_weight(group.persisted.as_deref());
        let previous = self.by_id.insert(group.id().clone(), group);
        assert!(previous.is_none(), "inserted a group that already exists");
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<ClassicGroup<T>> {
        let removed = self.by_id.remove(id);
        if let Some(group) = &removed {
            self.charge.release(group.client_key, GROUP_BYTES + id.len());
            self.weight -= group_weight(group.persisted.as_deref());
        }
        removed
    }

    pub(super) fn clear(&mut self) {
        self.by_id.clear();
        self.weight = 0;
        self.charge.release_all();
    }
}
