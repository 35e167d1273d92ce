//! The entries of a node's table, in the form in which they are sent to other nodes.

use std::sync::Arc;

use broker_config::ids::{NodeId, ShardId};
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::exchange::ExchangeKind;
use broker_metadata::messaging::footprint;
use broker_metadata::messaging::queue::{QueueDefinition, QueueSettings, QueueStorage, QueueType};
use broker_metadata::records::access::Authority;
use broker_server::rpc::Message as _;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Table, Value};
use wire::kafka::{Str, Uuid};

/// The ID of a queue.
pub(super) type QueueId = [u8; 16];

/// The argument under which an item has the declarer of its queue, so that the layout of items stays the same. Clients
/// can neither set nor see it.
const DECLARER: &str = "x-corelane-declarer";

/// The kinds of exchanges, indexed by their number in a [`BindingItem`].
const EXCHANGE_KINDS: [ExchangeKind; 6] = [
    ExchangeKind::Direct,
    ExchangeKind::Fanout,
    ExchangeKind::Topic,
    ExchangeKind::Headers,
    ExchangeKind::JmsTopic,
    ExchangeKind::ConsistentHash,
];

/// A temporary queue or one of its bindings. In sorted order, each queue is followed by its bindings.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Item {
    pub(super) queue: QueueId,
    pub(super) vhost: String,
    pub(super) content: Content,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Content {
    Queue(QueueItem),
    Binding(BindingItem),
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueItem {
    pub(super) name: String,
    pub(super) shard: u32,
    pub(super) owner: Option<u64>,
    pub(super) is_durable: bool,
    pub(super) is_auto_delete: bool,
    pub(super) arguments: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BindingItem {
    pub(super) source: String,
    /// The kind of the source. The receiver's metadata may not have that exchange yet.
    pub(super) kind: u8,
    pub(super) routing_key: String,
    /// The result of [`Binding::canonical_arguments`].
    pub(super) arguments: Vec<u8>,
}

impl Item {
    /// Describes a queue that `shard` has declared.
    pub(super) fn queue(queue: &QueueDefinition, shard: ShardId, owner: Option<u64>) -> Arc<Self> {
        let content = Content::Queue(QueueItem {
            name: queue.name.to_string(),
            shard: shard.0,
            owner,
            is_durable: queue.is_durable,
            is_auto_delete: queue.is_auto_delete,
            arguments: encode_arguments(queue),
        });
        Arc::new(Self { queue: queue.id.0, vhost: queue.vhost.to_string(), content })
    }

    /// Describes a binding of an exchange of this `kind` to `queue`.
    pub(super) fn binding(queue: &QueueDefinition, binding: Binding, kind: ExchangeKind) -> Arc<Self> {
        let content = Content::Binding(BindingItem {
            source: binding.source.to_string(),
            kind: EXCHANGE_KINDS.iter().position(|known| *known == kind).unwrap_or_default() as u8,
            routing_key: binding.routing_key.to_string(),
            arguments: binding.canonical_arguments(),
        });
        Arc::new(Self { queue: queue.id.0, vhost: queue.vhost.to_string(), content })
    }

    /// Returns a value that is sorted before all items of a queue, and after those of lower IDs.
    pub(super) fn lower_bound(queue: QueueId) -> Self {
        Self { queue, vhost: String::new(), content: Content::Queue(QueueItem::default()) }
    }

    pub(super) fn as_binding(&self) -> Option<&BindingItem> {
        if let Content::Binding(binding) = &self.content { Some(binding) } else { None }
    }

    /// Returns the estimated memory of the item together with its decoded and indexed form.
    pub(super) fn memory_bytes(&self) -> usize {
        let decoded_bytes = match &self.content {
            Content::Queue(queue) => footprint::table_bytes(&queue.arguments),
            Content::Binding(binding) => footprint::binding_bytes(&binding.routing_key, &binding.arguments),
        };
        // The item, the definition and the key of its index each have the strings.
        footprint::DEFINITION_BYTES + 3 * self.bytes() + decoded_bytes
    }

    /// Returns the approximate size in a call to another node.
    pub(super) fn bytes(&self) -> usize {
        let content_bytes = match &self.content {
            Content::Queue(queue) => queue.name.len() + queue.arguments.len(),
            Content::Binding(it) => it.source.len() + it.routing_key.len() + it.arguments.len(),
        };
        size_of::<Self>() + self.vhost.len() + content_bytes
    }
}

impl QueueItem {
    /// Returns the definition of the queue, with default settings.
    pub(super) fn definition(&self, id: QueueId, vhost: &str, node: NodeId) -> QueueDefinition {
        let (arguments, declarer) = decode_arguments(&self.arguments);
        QueueDefinition {
            id: Uuid(id),
            vhost: vhost.into(),
            name: self.name.as_str().into(),
            kind: QueueType::Classic,
            is_durable: self.is_durable,
            is_auto_delete: self.is_auto_delete,
            is_delay_queue: false,
            rule: None,
            declarer,
            arguments,
            storage: QueueStorage::Temporary { node, shard: ShardId(self.shard), owner: self.owner },
            settings: QueueSettings::default(),
        }
    }
}

impl BindingItem {
    pub(super) fn kind(&self) -> ExchangeKind {
        EXCHANGE_KINDS.get(usize::from(self.kind)).copied().unwrap_or(ExchangeKind::Direct)
    }

    /// Returns the binding to the queue with this name.
    pub(super) fn to_binding(&self, queue: &Str) -> Binding {
        Binding {
            source: self.source.as_str().into(),
            destination: Destination::Queue(queue.clone()),
            routing_key: self.routing_key.as_str().into(),
            arguments: Table::decode(&self.arguments).unwrap_or_default(),
        }
    }
}

fn encode_arguments(queue: &QueueDefinition) -> Vec<u8> {
    let mut arguments = queue.arguments.clone();
    arguments.0.retain(|(name, _)| name != DECLARER);
    if let Some(archive) = queue.declarer.as_deref().and_then(Authority::to_archive) {
        arguments.0.push((DECLARER.into(), Value::Bytes(archive)));
    }
    arguments.to_bytes()
}

fn decode_arguments(encoded: &[u8]) -> (Table, Option<Arc<Authority>>) {
    let mut arguments = Table::decode(encoded).unwrap_or_default();
    let declarer = match arguments.0.pop_if(|entry| entry.0 == DECLARER) {
        Some((_, Value::Bytes(archive))) => Authority::from_archive(&archive).map(Arc::new),
        _ => None,
    };
    (arguments, declarer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exchange_kinds_keep_their_format() {
        use ExchangeKind::{ConsistentHash, Direct, Fanout, Headers, JmsTopic, Topic};
        assert_eq!(EXCHANGE_KINDS[..6], [Direct, Fanout, Topic, Headers, JmsTopic, ConsistentHash]);
    }
}
