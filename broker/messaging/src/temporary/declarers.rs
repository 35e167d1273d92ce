//! Remembers who declared the temporary queues of this shard, because that user is charged for their messages.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_ledger::Owner;
use wire::kafka::Uuid;

use crate::Topology;

/// The declaring user of each queue. A definition cannot carry it, because an [`Owner`] is local to its shard.
#[derive(Default)]
pub(crate) struct Declarers {
    by_queue: BTreeMap<Uuid, Rc<Owner>>,
    /// The number of entries at which those of deleted queues are next removed.
    sweep_at: usize,
}

impl Declarers {
    /// Adds a queue that is being declared. The caller must keep the result until the topology has the queue.
    pub(crate) fn insert(&mut self, topology: &Topology, queue: Uuid, owner: &Owner) -> Rc<Owner> {
        if self.by_queue.len() > self.sweep_at {
            self.by_queue
                .retain(|id, owner| Rc::strong_count(owner) > 1 || topology.queue_by_id(id).is_some());
            self.sweep_at = 2 * self.by_queue.len();
        }
        Rc::clone(self.by_queue.entry(queue).or_insert_with(|| Rc::new(owner.clone())))
    }

    /// Returns the user who declared a queue. That may be forgotten once the queue is deleted.
    pub(crate) fn get(&self, queue: &Uuid) -> Owner {
        self.by_queue.get(queue).map_or(Owner::BROKER, |owner| Owner::clone(owner))
    }
}
