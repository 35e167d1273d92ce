//! The owners of forwards, except those of MQTT rules, which are part of their rule.

use std::borrow::Cow;

use rpds::RedBlackTreeMapSync;

use super::bindings::Binding;
use super::queue::QueueDefinition;
use super::topic_permissions::MQTT_EXCHANGE;
use crate::records::access::{AccessRecord, Authority, ForwardId};
use crate::records::messaging::BindingRecord;

/// The owner of each forward that has one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Owners {
    by_forward: RedBlackTreeMapSync<ForwardId, Authority>,
    /// The sum of [`AccessRecord::bytes`].
    pub(crate) bytes: u64,
}

impl Owners {
    pub(crate) fn get(&self, forward: &ForwardId) -> Option<&Authority> {
        self.by_forward.get(&*canonical(forward))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ForwardId, &Authority)> {
        self.by_forward.iter()
    }

    /// Returns the owned bindings from `amq.topic` to a queue.
    pub(crate) fn bindings_to<'a>(
        &'a self,
        queue: &'a QueueDefinition,
    ) -> impl Iterator<Item = (&'a ForwardId, &'a Authority)> {
        let first = ForwardId::Binding(Box::new(BindingRecord {
            vhost: queue.vhost.to_string(),
            source: MQTT_EXCHANGE.to_owned(),
            destination: queue.name.to_string(),
            is_to_queue: true,
            routing_key: String::new(),
            arguments: Vec::new(),
        }));
        self.by_forward.range(first..).take_while(move |(forward, _)| {
            matches!(forward, ForwardId::Binding(it)
                if it.vhost == queue.vhost.as_str() && it.destination == queue.name.as_str())
        })
    }

    pub(crate) fn insert(&mut self, forward: &ForwardId, owner: &Authority) {
        self.remove(forward);
        let forward = canonical(forward).into_owned();
        self.bytes += record(&forward, owner).bytes() as u64;
        self.by_forward.insert_mut(forward, owner.clone());
    }

    pub(crate) fn remove(&mut self, forward: &ForwardId) {
        let forward = canonical(forward);
        if let Some(owner) = self.by_forward.get(&*forward) {
            self.bytes -= record(&forward, owner).bytes() as u64;
            self.by_forward.remove_mut(&*forward);
        }
    }

    pub(super) fn remove_vhost(&mut self, name: &str) {
        let is_inside = |forward: &&ForwardId| match forward {
            ForwardId::View(_) | ForwardId::Group(_) => false,
            ForwardId::Binding(binding) => binding.vhost == name,
            ForwardId::Queue { vhost, .. }
            | ForwardId::Exchange { vhost, .. }
            | ForwardId::Policy { vhost, .. }
            | ForwardId::Rule { vhost, .. } => vhost == name,
        };
        let before = self.by_forward.clone();
        before.keys().filter(is_inside).for_each(|forward| self.remove(forward));
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = AccessRecord> {
        self.iter().map(|(forward, owner)| record(forward, owner))
    }
}

fn record(forward: &ForwardId, owner: &Authority) -> AccessRecord {
    AccessRecord::Owner { forward: forward.clone(), owner: owner.clone() }
}

/// Returns the same ID for all encodings of a binding's arguments.
fn canonical(forward: &ForwardId) -> Cow<'_, ForwardId> {
    if let ForwardId::Binding(record) = forward
        && !record.arguments.is_empty()
        && let Ok(binding) = Binding::from_record(record)
    {
        let record = BindingRecord { arguments: binding.canonical_arguments(), ..(**record).clone() };
        return Cow::Owned(ForwardId::Binding(Box::new(record)));
    }
    Cow::Borrowed(forward)
}
