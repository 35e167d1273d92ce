//! Merges the tables of all nodes into the snapshot that shards read.
//!
//! Each queue in a table is a claim to its name. The claim of the lowest node ID wins, and the others are hidden with
//! their bindings until their nodes remove them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use broker_config::ids::NodeId;
use broker_metadata::change_log::ChangeLog;
use broker_metadata::messaging::bindings::Bindings;
use broker_metadata::messaging::queue::{QueueDefinition, QueueSettings};
use broker_metadata::messaging::vhost::Definitions;
use broker_metadata::records::access::Authority;
use rpds::RedBlackTreeMapSync;
use smallvec::SmallVec;
use wire::kafka::{Str, Uuid};

use super::item::{Content, Item, QueueId};
use super::table::Change;

/// An immutable snapshot of the temporary queues of all nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct TemporaryQueues {
    vhosts: RedBlackTreeMapSync<Str, VhostQueues>,
    by_id: RedBlackTreeMapSync<Uuid, Arc<QueueDefinition>>,
    pub(crate) changes: ChangeLog,
}

#[derive(Debug, Clone, Default)]
struct VhostQueues {
    queues: RedBlackTreeMapSync<Str, Arc<QueueDefinition>>,
    bindings: Bindings,
}

impl TemporaryQueues {
    pub(crate) fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueDefinition>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    pub(crate) fn queue_by_id(&self, id: &Uuid) -> Option<&Arc<QueueDefinition>> {
        self.by_id.get(id)
    }

    pub(crate) fn queues<'a>(
        &'a self,
        vhost: &str,
    ) -> impl Iterator<Item = &'a Arc<QueueDefinition>> + use<'a> {
        self.vhosts.get(vhost).into_iter().flat_map(|vhost| vhost.queues.values())
    }

    pub(crate) fn queues_in<'a>(
        &'a self,
        vhost: &str,
        names: (Bound<&'a str>, Bound<&'a str>),
    ) -> impl Iterator<Item = &'a Arc<QueueDefinition>> + use<'a> {
        let entries =
            self.vhosts.get(vhost).into_iter().flat_map(move |vhost| vhost.queues.range::<str, _>(names));
        entries.map(|(_, queue)| queue)
    }

    pub(crate) fn bindings(&self, vhost: &str) -> Option<&Bindings> {
        self.vhosts.get(vhost).map(|vhost| &vhost.bindings)
    }

    /// Returns the names of the virtual hosts that have temporary queues.
    pub(super) fn vhosts(&self) -> impl Iterator<Item = &Str> {
        self.vhosts.keys()
    }

    fn insert(&mut self, queue: &Arc<QueueDefinition>) {
        if !self.vhosts.contains_key(&queue.vhost) {
            self.vhosts.insert_mut(queue.vhost.clone(), VhostQueues::default());
        }
        if let Some(vhost) = self.vhosts.get_mut(&queue.vhost) {
            vhost.queues.insert_mut(queue.name.clone(), Arc::clone(queue));
        }
        self.by_id.insert_mut(queue.id, Arc::clone(queue));
        self.changes.record(queue.id);
    }

    fn remove(&mut self, queue: &QueueDefinition) {
        self.by_id.remove_mut(&queue.id);
        self.changes.record(queue.id);
        let Some(vhost) = self.vhosts.get_mut(&queue.vhost) else { return };
        vhost.queues.remove_mut(&queue.name);
        if vhost.queues.is_empty() {
            self.vhosts.remove_mut(&queue.vhost);
        }
    }

    fn set_binding(&mut self, queue: &QueueDefinition, item: &Item, is_added: bool) {
        let (Some(vhost), Some(item)) = (self.vhosts.get_mut(&queue.vhost), item.as_binding()) else {
            return;
        };
        let binding = item.to_binding(&queue.name);
        if is_added {
            vhost.bindings.insert(item.kind(), Arc::new(binding));
        } else {
            vhost.bindings.remove(&binding);
        }
    }
}

/// The claims of all nodes, and the snapshot of the winners.
#[derive(Default)]
pub(super) struct Merged {
    pub(super) queues: TemporaryQueues,
    /// The number of changes to `queues`.
    pub(super) revision: u64,
    claims: BTreeMap<QueueId, Claim>,
    /// The claims to each name in a virtual host, with the winner first.
    names: BTreeMap<(Str, Str), Rivals>,
}

type Rivals = SmallVec<[(NodeId, QueueId); 1]>;

struct Claim {
    queue: Arc<QueueDefinition>,
    bindings: BTreeSet<Arc<Item>>,
}

impl Merged {
    /// Applies a change to the table of `node`. Returns the claims that lose to another one with the same name.
    pub(super) fn apply(
        &mut self,
        node: NodeId,
        Change { item, is_added }: Change,
        definitions: &Definitions,
    ) -> Vec<(NodeId, QueueId)> {
        self.revision += 1;
        let Content::Queue(queue) = &item.content else {
            self.apply_binding(item, is_added);
            return Vec::new();
        };
        let name = (Str::from(item.vhost.as_str()), Str::from(queue.name.as_str()));
        let mut rivals = self.names.remove(&name).unwrap_or_default();
        let previous = rivals.first().copied();
        if is_added {
            let mut queue = queue.definition(item.queue, &item.vhost, node);
            queue.settings = settings_of(&queue, definitions).unwrap_or_default();
            self.claims.insert(item.queue, Claim { queue: Arc::new(queue), bindings: BTreeSet::new() });
            rivals.push((node, item.queue));
            rivals.sort_unstable();
        } else {
            rivals.retain(|(_, id)| *id != item.queue);
        }
        if rivals.first() != previous.as_ref() {
            self.replace_winner(previous.map(|(_, id)| id), rivals.first().map(|(_, id)| *id));
        }
        if !is_added {
            self.claims.remove(&item.queue);
        }
        let losers = rivals.iter().skip(1).copied().collect();
        if !rivals.is_empty() {
            self.names.insert(name, rivals);
        }
        losers
    }

    /// Updates the settings of a queue after a change to the policies.
    pub(super) fn resolve_settings(&mut self, id: Uuid, definitions: &Definitions) {
        self.update(id, |queue| {
            let settings = settings_of(queue, definitions).filter(|settings| *settings != queue.settings)?;
            Some(QueueDefinition { settings, ..queue.clone() })
        });
    }

    /// Replaces the declarer of a queue in this node's snapshot. The tables keep the original one.
    pub(super) fn set_declarer(&mut self, id: Uuid, declarer: Authority) {
        self.update(id, |queue| {
            Some(QueueDefinition { declarer: Some(Arc::new(declarer)), ..queue.clone() })
        });
    }

    /// Replaces the definition of a queue by the result of `change`, if there is one.
    fn update(&mut self, id: Uuid, change: impl FnOnce(&QueueDefinition) -> Option<QueueDefinition>) {
        let Some(claim) = self.claims.get_mut(&id.0) else { return };
        let Some(queue) = change(&claim.queue) else { return };
        claim.queue = Arc::new(queue);
        if self.queues.by_id.contains_key(&id) {
            self.queues.insert(&claim.queue);
            self.revision += 1;
        }
    }

    fn apply_binding(&mut self, item: Arc<Item>, is_added: bool) {
        let Some(claim) = self.claims.get_mut(&item.queue) else { return };
        if self.queues.by_id.contains_key(&claim.queue.id) {
            self.queues.set_binding(&claim.queue, &item, is_added);
        }
        if is_added {
            claim.bindings.insert(item);
        } else {
            claim.bindings.remove(&item);
        }
    }

    fn replace_winner(&mut self, old: Option<QueueId>, new: Option<QueueId>) {
        if let Some(Claim { queue, bindings }) = old.and_then(|id| self.claims.get(&id)) {
            for item in bindings {
                self.queues.set_binding(queue, item, false);
            }
            self.queues.remove(queue);
        }
        if let Some(Claim { queue, bindings }) = new.and_then(|id| self.claims.get(&id)) {
            self.queues.insert(queue);
            for item in bindings {
                self.queues.set_binding(queue, item, true);
            }
        }
    }
}

fn settings_of(queue: &QueueDefinition, definitions: &Definitions) -> Option<QueueSettings> {
    Some(QueueSettings::of_valid(
        definitions.vhost(&queue.vhost)?,
        &queue.name,
        queue.kind,
        &queue.arguments,
        false,
    ))
}
