//! A shard's view of all exchanges, queues and bindings: the stored ones and the temporary ones.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

pub mod forwards;

use std::ops::Bound;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::bindings::Bindings;
use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use broker_metadata::messaging::vhost::Vhost;
use broker_server::context::Context;
use broker_server::route::Leader;
use broker_server::rpc::HasLeader;
use broker_shard::PartitionId;
use futures_util::future::select;
use rkyv::{Archive, Deserialize, Serialize};
use storage::types::LeaderEpoch;
use wire::kafka::Uuid;

use self::forwards::Decisions;
use crate::Messaging;
use crate::temporary::TemporaryQueues;

/// The unit that has one host: a queue, or one partition of a queue with `x-source`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePart {
    /// The ID of the queue.
    pub queue: [u8; 16],
    /// The partition index. It is 0 unless the queue has `x-source`.
    pub partition: i32,
}

/// The period during which one shard hosts a part. A leader change starts a new one, and so does a move between shards.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostTerm {
    /// The leader epoch of the part's partition.
    pub epoch: i32,
    /// The shard slot of its leader, which increases with every move.
    pub slot: u64,
}

/// The host of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostLocation {
    /// The shard that the metadata names. During a move, the partition may not have arrived there yet.
    pub address: ShardAddress,
    /// Distinguishes the host from the earlier and later ones.
    pub term: HostTerm,
}

/// Addresses an RPC to whichever shard hosts a part.
pub(crate) struct HostOf<'a>(pub(crate) &'a Messaging, pub(crate) QueuePart);

/// An immutable snapshot of the topology.
pub struct Topology {
    /// The cluster metadata.
    pub image: Arc<MetadataImage>,
    pub(crate) temporary: Arc<TemporaryQueues>,
    pub(crate) forwards: Decisions,
}

impl Messaging {
    /// Returns the current topology. The result is the same `Rc` until something changes, so callers can cache what
    /// they derive from it.
    pub fn topology(&self) -> Rc<Topology> {
        let mut cached = self.topology.borrow_mut();
        let is_current = |topology: &&Rc<Topology>| {
            topology.image.version() == self.context.shard.image_version()
                && Arc::ptr_eq(&topology.temporary, &self.temporary.queues.load())
        };
        if let Some(topology) = cached.as_ref().filter(is_current) {
            return Rc::clone(topology);
        }
        let temporary = self.temporary.queues.load_full();
        let forwards = Decisions::new(&self.context.config);
        Rc::clone(cached.insert(Rc::new(Topology { image: self.context.shard.image(), temporary, forwards })))
    }

    /// Frees the cached topology if it is outdated, so that an idle shard does not keep deleted queues in memory.
    pub(crate) fn drop_outdated_topology(&self) {
        let current = self.temporary.queues.load();
        self.topology.borrow_mut().take_if(|cached| !Arc::ptr_eq(&cached.temporary, &current));
    }

    /// Returns the topology that an uncommitted image would have, for a dry run.
    pub fn topology_with(&self, image: MetadataImage) -> Topology {
        let temporary = self.temporary.queues.load_full();
        Topology { image: Arc::new(image), temporary, forwards: Decisions::new(&self.context.config) }
    }

    /// Waits until the partition of a part is not moving between two shards, for a few seconds at most.
    pub(crate) async fn wait_for_move(&self, part: QueuePart) {
        let topic = self.topology().queue_by_id(&Uuid(part.queue)).and_then(|queue| queue.topic());
        if let Some(topic) = topic {
            self.context.shard.partition_after_move(PartitionId { topic, index: part.partition }).await;
        }
    }

    /// Waits for the next change to the topology. A change to a temporary queue of another shard can take a second.
    pub async fn topology_changed(&self) {
        let shard = &self.context.shard;
        select(
            pin!(shard.wait_for_image(shard.image_version() + 1)),
            pin!(self.temporary.changed.notified()),
        )
        .await;
    }
}

impl HasLeader for HostOf<'_> {
    fn leader(&self, _: &Context) -> Option<Leader> {
        let HostLocation { address, term } = self.0.topology().host_of(self.1)?;
        Some(Leader { address, epoch: LeaderEpoch(term.epoch) })
    }

    async fn changed(&self, _: &Context) {
        self.0.topology_changed().await;
    }
}

impl Topology {
    /// Returns a virtual host.
    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.image.messaging().vhost(name)
    }

    /// Returns an exchange.
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Arc<Exchange>> {
        self.vhost(vhost)?.exchanges.get(name)
    }

    /// Returns a queue. A stored queue hides a temporary one with its name.
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueDefinition>> {
        self.vhost(vhost)?.queues.get(name).or_else(|| self.temporary.queue(vhost, name))
    }

    /// Returns the queue with this ID.
    pub fn queue_by_id(&self, id: &Uuid) -> Option<&Arc<QueueDefinition>> {
        self.image.messaging().queue_by_id(id).or_else(|| self.temporary.queue_by_id(id))
    }

    /// Returns the stored queues of a virtual host, followed by its temporary queues.
    pub fn queues<'a>(&'a self, vhost: &'a Vhost) -> impl Iterator<Item = &'a Arc<QueueDefinition>> {
        vhost.queues.values().chain(self.temporary.queues(&vhost.name))
    }

    /// Returns the stored and the temporary queues of a virtual host whose names follow `after`, each in name order.
    pub fn queues_after<'a>(
        &'a self,
        vhost: &'a Vhost,
        after: Option<&'a str>,
    ) -> [Box<dyn Iterator<Item = &'a Arc<QueueDefinition>> + 'a>; 2] {
        let names = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let stored = vhost.queues.range::<str, _>(names).map(|(_, queue)| queue);
        [Box::new(stored), Box::new(self.temporary.queues_in(&vhost.name, names))]
    }

    /// Returns whether any virtual host has a queue, including that of a rule.
    pub(crate) fn has_queues(&self) -> bool {
        self.image
            .messaging()
            .vhosts()
            .any(|vhost| !vhost.rules.is_empty() || self.queues(vhost).next().is_some())
    }

    /// Returns the stored bindings of a virtual host, followed by those of its temporary queues.
    pub fn bindings<'a>(&'a self, vhost: &'a Vhost) -> impl Iterator<Item = &'a Bindings> {
        [&vhost.bindings].into_iter().chain(self.temporary.bindings(&vhost.name))
    }

    /// Returns whether a plain AMQP 1.0 address has subscriptions, which make it a topic.
    pub fn has_plain_subscribers(&self, vhost: &str, name: &str) -> bool {
        self.vhost(vhost)
            .is_some_and(|vhost| self.bindings(vhost).any(|it| it.has_plain(MQTT_EXCHANGE, name)))
    }

    /// Returns the topic that has the name of a stored queue, if the queue keeps its messages in a topic with a generated
    /// name instead. Kafka producers of that topic do not reach the queue.
    pub fn unrelated_topic(&self, queue: &QueueDefinition) -> Option<&Arc<Topic>> {
        let QueueStorage::Topic(own) = queue.storage else { return None };
        let name = format!("{}{}", self.vhost(&queue.vhost)?.prefix, queue.name);
        self.image.topic(&name).filter(|topic| topic.id != own)
    }

    /// Returns `fsync`, `async` or `memory`. A stored queue follows its policy or, with `x-source`, its topic.
    pub fn durability(&self, queue: &QueueDefinition) -> &'static str {
        match queue.topic().and_then(|id| self.image.topic_by_id(&id)) {
            _ if self.candidate_topic(queue).is_some_and(|topic| self.image.is_async(topic)) => "async",
            Some(topic) if !topic.config.is_in_memory() => "fsync",
            _ => "memory",
        }
    }

    /// Returns `async` if the queue confirms plain publishes without its followers, and otherwise `sync`.
    pub fn replication(&self, queue: &QueueDefinition) -> &'static str {
        let is_async = |topic| self.image.has_async_replication(topic) && queue.allows_early_confirms(topic);
        if self.candidate_topic(queue).is_some_and(is_async) { "async" } else { "sync" }
    }

    /// Returns whether a queue may confirm messages before they are synced, or before they are replicated.
    pub(crate) fn confirms_early(&self, queue: &QueueDefinition) -> bool {
        self.candidate_topic(queue).is_some_and(|topic| {
            (self.image.is_async(topic) || self.image.has_async_replication(topic))
                && queue.allows_early_confirms(topic)
        })
    }

    /// Returns the topic of a queue that may be asynchronous. Most queues need no lookup.
    fn candidate_topic(&self, queue: &QueueDefinition) -> Option<&Topic> {
        let has_policy = queue.settings.is_async || queue.settings.has_async_replication;
        let id = queue.topic().filter(|id| has_policy || queue.storage == QueueStorage::Source(*id))?;
        self.image.topic_by_id(&id).map(AsRef::as_ref)
    }

    /// Returns the parts of a queue. There are none if the topic of its `x-source` was deleted.
    pub fn parts_of(&self, queue: &QueueDefinition) -> impl ExactSizeIterator<Item = QueuePart> + use<> {
        let partitions =
            |id: Uuid| self.image.topic_by_id(&id).map_or(0, |topic| topic.partitions.len() as i32);
        let id = queue.id.0;
        (0..queue.topic().map_or(1, partitions)).map(move |partition| QueuePart { queue: id, partition })
    }

    /// Returns whether a part exists, and its next host takes over the deliveries of the previous one. A temporary queue
    /// has no next host, and the consumers of a stream only need their offsets.
    pub(crate) fn is_resumable(&self, part: QueuePart) -> bool {
        let queue = self.queue_by_id(&Uuid(part.queue)).filter(|queue| queue.kind != QueueType::Stream);
        queue.and_then(|queue| self.image.topic_by_id(&queue.topic()?)).is_some()
    }

    /// Returns the host of a part, or `None` if the queue does not exist or its partition has no live leader.
    ///
    /// A change of the address or of the term starts a new host. A temporary queue has the default term.
    pub fn host_of(&self, part: QueuePart) -> Option<HostLocation> {
        match self.queue_by_id(&Uuid(part.queue))?.storage {
            QueueStorage::Temporary { node, shard, .. } => {
                Some(HostLocation { address: ShardAddress::new(node, shard), term: HostTerm::default() })
            }
            QueueStorage::Topic(topic) | QueueStorage::Source(topic) => {
                let partition = self.image.topic_by_id(&topic)?.partition(part.partition)?;
                let leader = self.image.live_leader(partition)?;
                let term = HostTerm { epoch: partition.leader_epoch.0, slot: leader.slot.0 };
                Some(HostLocation { address: self.image.address_of(leader), term })
            }
        }
    }
}
