//! The metadata image: the cluster state that results from all records up to one version.
//!
//! An image is immutable. Applying a batch of records produces the next image, which shares everything
//! unchanged through persistent maps, so changing one topic among 100,000 copies only that topic. It also
//! produces a [`TopicChange`] per changed topic, so shards need not compare images. Images are built on the
//! control thread and read on every shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_config::Settings;
use broker_config::authorizer::Authorizer;
use broker_config::broker_ids::BrokerIds;
use broker_config::definition::Setting as _;
use broker_config::ids::{NodeId, ShardAddress, ShardId, ShardSlot};
use broker_config::running::DynamicSettings;
use broker_config::server::ListenMode;
use broker_config::topic_config::{self, Layers, Overrides, TopicConfig};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use storage::types::LogId;
use wire::kafka::{Str, Uuid};

use crate::accounting::OVERRIDES_OVERHEAD_BYTES;
use crate::acls::Acls;
use crate::change_log::ChangeLog;
use crate::client_quotas::ClientQuotas;
use crate::creators::{Creator, CreatorCounts};
use crate::links::Links;
use crate::messaging::vhost::Definitions;
use crate::min_isr::REPLICATED_MIN_ISR;
use crate::override_sets::OverrideSets;
use crate::partition::{Partition, Replica};
use crate::persistent_map::PersistentMap;
use crate::records::backup::BackupState;
use crate::records::registration::{NodeRegistration, Registrations};
use crate::records::{EndpointRecord, TopicIdBytes};
use crate::topic_name;
use crate::topic_table::TopicTable;
use crate::users::Users;
use crate::users::grants::Grants;
use crate::version::NodeRoles;
use crate::view_topic::ViewIndex;

/// The metadata of a topic.
#[derive(Debug, Clone, PartialEq)]
pub struct Topic {
    /// The topic id. It is never reused, even for a new topic with the same name.
    pub id: Uuid,
    /// The topic name.
    pub name: Str,
    /// Whether this is an internal topic such as `__consumer_offsets`.
    pub internal: bool,
    /// The replication factor to which the partitions grow as nodes join, or 0. Only a topic whose factor was capped at
    /// the number of nodes has one.
    pub wanted_replicas: u16,
    /// The ordinary user who last added partitions, and to whose share all of them count.
    pub creator: Creator,
    /// The partitions, ordered by index. A [view](crate::view_topic) has none.
    pub partitions: Vec<Partition>,
    /// The settings that were set explicitly on the topic.
    pub overrides: Arc<Overrides>,
    /// The effective configuration, including broker defaults.
    pub config: Arc<TopicConfig>,
}

impl Topic {
    /// Returns the partition with this index, if it exists.
    pub fn partition(&self, index: i32) -> Option<&Partition> {
        usize::try_from(index).ok().and_then(|index| self.partitions.get(index))
    }

    /// Returns the creator, with the number of partitions that the topic adds to its share.
    pub(crate) fn charge(&self) -> (Creator, usize) {
        (self.creator, self.partitions.len())
    }

    /// Returns the `min.insync.replicas` that applies to one of the topic's partitions, capped at its number of
    /// replicas.
    pub fn min_isr(&self, partition: &Partition) -> usize {
        (self.config.min_insync_replicas.max(1) as usize).min(partition.effective_replica_count())
    }
}

/// The metadata of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node id.
    pub id: NodeId,
    /// The node's rack or availability zone.
    pub rack: Option<Str>,
    /// The advertised endpoint of each listener.
    pub endpoints: Vec<EndpointRecord>,
    /// The number of shards, or 0 until the node has reported it.
    pub shards: u32,
    /// Whether the node is considered down. A fenced node leads nothing and is not advertised to clients.
    pub is_fenced: bool,
    /// The node's registration in the cluster, or `None` for a standalone node.
    pub registration: Option<NodeRegistration>,
    /// The node's roles in the cluster.
    pub roles: NodeRoles,
    /// The state of the node's disks.
    pub disks: super::disks::NodeDisks,
}

impl Node {
    /// Returns whether the node may receive new replicas and keep its existing ones.
    pub fn accepts_replicas(&self) -> bool {
        !self.is_decommissioning() && !self.roles.is_voter_only
    }

    /// Returns whether the node is being decommissioned.
    pub fn is_decommissioning(&self) -> bool {
        self.registration.as_ref().is_some_and(|registration| registration.is_decommissioning)
    }
}

/// The location of a partition's leader, relative to the local node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The leader is this shard of the local node.
    Shard(ShardId),
    /// The leader is on another node.
    Node(NodeId),
    /// No leader is available.
    Leaderless,
}

/// A change to one topic between two images.
#[derive(Debug, Clone)]
pub enum TopicChange {
    /// The topic was created.
    Created(Arc<Topic>),
    /// The topic gained partitions, its configuration changed, or one of its partitions changed.
    Changed {
        /// The topic before the change.
        before: Arc<Topic>,
        /// The topic after the change.
        after: Arc<Topic>,
    },
    /// The topic was deleted.
    Removed(Arc<Topic>),
}

/// Whether a log id belongs to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStatus {
    /// A partition uses the log.
    Live,
    /// The log belonged to a partition or replica that was deleted, so its data may be removed.
    Deleted,
    /// The id was never allocated. Data under this id indicates an error and should be investigated.
    NeverAllocated,
}

/// The node-local inputs of an image, in addition to the records.
#[derive(Debug, Clone)]
pub struct LocalContext {
    /// The node that uses the image.
    pub node: NodeId,
    /// The node's static configuration.
    pub settings: Arc<Settings>,
}

/// The cluster metadata at one version.
#[derive(Debug, Clone)]
pub struct MetadataImage {
    pub(crate) version: u64,
    pub(crate) local: LocalContext,
    /// The local node's `listen` setting, which is needed for every replica that a response lists.
    listen_mode: Option<ListenMode>,
    pub(crate) cluster_id: Str,
    pub(crate) cluster_version: u8,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// See [`Self::term_of`].
    pub(crate) terms: BTreeMap<NodeId, u64>,
    pub(crate) topics: TopicTable,
    pub(crate) views: ViewIndex,
    pub(crate) override_sets: OverrideSets,
    /// Ordered, because logs are allocated, elected and reported in order of id.
    pub(crate) live_logs: PersistentMap<LogId, (Uuid, i32)>,
    pub(crate) cluster_overrides: Arc<Overrides>,
    pub(crate) node_overrides: BTreeMap<NodeId, Arc<Overrides>>,
    pub(crate) running: Arc<DynamicSettings>,
    /// Configuration overrides by group id. No entry is empty.
    pub(crate) group_overrides: RedBlackTreeMapSync<Str, Overrides>,
    /// The topics of each [tracked group](Self::tracked_groups).
    pub(crate) group_topics: RedBlackTreeMapSync<Str, Vec<TopicIdBytes>>,
    /// The protected groups among them, by topic.
    pub(crate) protected_readers: RedBlackTreeSetSync<(TopicIdBytes, Str)>,
    pub(crate) client_quotas: Arc<ClientQuotas>,
    pub(crate) users: Users,
    pub(crate) grants: Grants,
    pub(crate) links: Links,
    pub(crate) acls: Acls,
    pub(crate) backups: Arc<BackupState>,
    pub(crate) losses: Arc<super::losses::Losses>,
    pub(crate) messaging: Definitions,
    pub(crate) remote: super::remote::RemoteState,
    /// The configuration of topics without overrides.
    pub(crate) default_config: Arc<TopicConfig>,
    /// Like `default_config`, for topics whose replication factor raises their default `min.insync.replicas`.
    pub(crate) replicated_config: Arc<TopicConfig>,
    /// The first topic, in name order, that may not reflect the latest broker configuration change yet.
    pub(crate) stale_from: Option<Str>,
    pub(crate) next_log: LogId,
    pub(crate) partition_count: usize,
    pub(crate) creators: CreatorCounts,
    pub(crate) accounted_bytes: u64,
    pub(crate) shard_loads: BTreeMap<NodeId, ShardLoads>,
    /// For each preferred leader, a slot above those of all its partitions.
    pub(crate) next_slots: BTreeMap<NodeId, ShardSlot>,
}

/// The number of replicas on each shard of a node. Trailing shards without replicas may be omitted.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardLoads {
    pub(crate) replicas: Vec<u32>,
    /// The number of preferred leaders among the replicas.
    pub(crate) leaders: Vec<u32>,
}

/// Records that contradict the image, which indicates a bug or a corrupt file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("inconsistent metadata records: {0}")]
pub struct InconsistentMetadata(pub String);

impl MetadataImage {
    /// Returns the image that precedes all records.
    ///
    /// # Errors
    /// Fails if a broker setting is not a valid topic default. The configuration tables rule this out.
    pub fn empty(local: LocalContext) -> Result<Self, InconsistentMetadata> {
        let no_overrides = Arc::new(Overrides::new());
        let layers = Layers {
            topic: &no_overrides,
            node: &no_overrides,
            cluster: &no_overrides,
            startup: &local.settings,
        };
        let default_config = layers.resolve().map_err(|invalid| InconsistentMetadata(invalid.to_string()))?;
        let running =
            DynamicSettings::resolve(layers).map_err(|invalid| InconsistentMetadata(invalid.to_string()))?;
        let authorizer =
            Authorizer::from_settings(&local.settings).map_err(|(_, reason)| InconsistentMetadata(reason))?;
        Ok(Self {
            version: 0,
            listen_mode: ListenMode::read(local.settings.text("listen")).ok(),
            local,
            cluster_id: Str::default(),
            cluster_version: 0,
            nodes: BTreeMap::new(),
            terms: BTreeMap::new(),
            topics: TopicTable::new(),
            views: ViewIndex::default(),
            override_sets: OverrideSets::default(),
            live_logs: PersistentMap::new(),
            cluster_overrides: no_overrides,
            node_overrides: BTreeMap::new(),
            running: Arc::new(running),
            group_overrides: RedBlackTreeMapSync::new_sync(),
            group_topics: RedBlackTreeMapSync::new_sync(),
            protected_readers: RedBlackTreeSetSync::new_sync(),
            client_quotas: Arc::default(),
            users: Users::default(),
            grants: Grants::default(),
            links: Links::default(),
            acls: Acls::new(authorizer),
            backups: Arc::default(),
            losses: Arc::default(),
            messaging: Definitions::default(),
            remote: super::remote::RemoteState::default(),
            replicated_config: default_config.with_min_isr(REPLICATED_MIN_ISR),
            default_config: Arc::new(default_config),
            stale_from: None,
            next_log: LogId(1),
            partition_count: 0,
            creators: CreatorCounts::default(),
            accounted_bytes: 0,
            shard_loads: BTreeMap::new(),
            next_slots: BTreeMap::new(),
        })
    }

    /// Returns the number of record batches that have been applied.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the cluster id, which is empty until the first startup completes.
    pub fn cluster_id(&self) -> &Str {
        &self.cluster_id
    }

    /// Returns the cluster [version](crate::version), which is 0 until the first startup completes.
    pub fn cluster_version(&self) -> u8 {
        self.cluster_version
    }

    /// Returns the id of the local node.
    pub fn local_node(&self) -> NodeId {
        self.local.node
    }

    /// Returns the local node's static configuration.
    pub fn settings(&self) -> &Arc<Settings> {
        &self.local.settings
    }

    /// Returns the scheme by which the broker ids of `node` are assigned.
    pub fn broker_ids(&self, node: NodeId) -> BrokerIds {
        let mode = if node == self.local.node {
            self.listen_mode
        } else {
            self.node(node).filter(|node| node.roles.is_direct).map(|_| ListenMode::Direct)
        };
        BrokerIds::new(mode.unwrap_or(ListenMode::Shared))
    }

    /// Returns the id of the broker that serves `slot` on `node`.
    pub fn broker_at(&self, node: NodeId, slot: ShardSlot) -> i32 {
        self.broker_ids(node).broker_id(node, slot.shard(self.node(node).map_or(0, |node| node.shards)))
    }

    /// Returns the id of the broker that hosts a partition's replica on `node`. The caller must already have
    /// authorized access to the partition.
    pub fn broker_of_replica(&self, topic: &Uuid, index: i32, node: NodeId) -> Option<i32> {
        let partition = self.source_of(self.topic_by_id(topic)?).partition(index)?;
        Some(self.broker_at(node, partition.replica_on(node)?.slot))
    }

    /// Returns the first broker id of a node, which represents the node in the quorum.
    pub fn first_broker(&self, node: NodeId) -> i32 {
        self.broker_ids(node).broker_id(node, ShardId(0))
    }

    /// Resolves a broker id to its node and, with `listen=direct`, its shard. Returns `None` if no such
    /// broker exists.
    pub fn locate_broker(&self, id: i32) -> Option<(NodeId, Option<ShardId>)> {
        [ListenMode::Shared, ListenMode::Direct].map(BrokerIds::new).into_iter().find_map(|ids| {
            let (node, shard) = ids.locate(id).filter(|(node, _)| self.broker_ids(*node) == ids)?;
            let shards = self.node(node)?.shards;
            shard.is_none_or(|shard| shard.0 < shards).then_some((node, shard))
        })
    }

    /// Returns all nodes in order of id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns the node with this id.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Returns whether the node exists and is not fenced.
    pub fn is_live(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| !node.is_fenced)
    }

    /// Returns a number that differs after each fencing, unfencing or restart of a node, even if the caller has
    /// skipped images. It also changes with a snapshot, so it cannot be stored or compared between processes.
    pub fn term_of(&self, id: NodeId) -> u64 {
        self.terms.get(&id).copied().unwrap_or_default()
    }

    /// Returns the incarnation id of the node's most recently registered process.
    pub fn incarnation_of(&self, id: NodeId) -> Option<u64> {
        Some(self.node(id)?.registration.as_ref()?.progress.incarnation)
    }

    /// Returns whether the node exists and its disk has not been declared lost.
    pub fn has_disk(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| {
            node.registration.as_ref().is_none_or(|registration| registration.disk.is_some())
        })
    }

    /// Returns the nodes that may receive replicas.
    pub fn assignable_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.accepts_replicas())
    }

    /// Returns the node registrations, or `None` on a standalone node and before a cluster's first
    /// registration.
    pub fn registrations(&self) -> Option<Registrations> {
        let all: Vec<NodeRegistration> = self.nodes().filter_map(|node| node.registration.clone()).collect();
        (!all.is_empty()).then_some(Registrations { version: self.version, nodes: all })
    }

    /// Returns the partitions of all topics, in order of topic name.
    pub fn partitions(&self) -> impl Iterator<Item = (&Arc<Topic>, &Partition)> {
        self.topics().flat_map(|topic| topic.partitions.iter().map(move |partition| (topic, partition)))
    }

    /// Returns the partition's leader if it is available.
    ///
    /// The sole replica of an unreplicated partition remains its leader while its node or disk is down, but
    /// is not returned here.
    pub fn live_leader<'a>(&self, partition: &'a Partition) -> Option<&'a Replica> {
        partition
            .leader_replica()
            .filter(|leader| leader.node == self.local.node || self.is_live(leader.node))
            .filter(|leader| self.is_disk_online(leader))
    }

    /// Computes the topic changes since `earlier` by comparison. Used when this image was not derived from
    /// `earlier` by applying records.
    pub fn changes_since(&self, earlier: &MetadataImage) -> Vec<TopicChange> {
        let removed =
            earlier.topics().filter(|topic| !self.has_topic_id(&topic.id)).cloned().map(TopicChange::Removed);
        let others = self.topics().filter_map(|after| match earlier.topic_by_id(&after.id) {
            None => Some(TopicChange::Created(Arc::clone(after))),
            Some(before) if Arc::ptr_eq(before, after) || before == after => None,
            Some(before) => {
                Some(TopicChange::Changed { before: Arc::clone(before), after: Arc::clone(after) })
            }
        });
        removed.chain(others).collect()
    }

    /// Returns the logs of the changes to the topics, and to the stored queues.
    pub fn change_logs(&self) -> [&ChangeLog; 2] {
        [&self.topics.changes, &self.messaging.queue_changes]
    }

    /// Returns the local node's shard count.
    pub fn shards(&self) -> u32 {
        self.node(self.local.node).map_or(0, |node| node.shards)
    }

    /// Returns the shard that hosts `replica` on its node.
    pub fn shard_of(&self, replica: &Replica) -> ShardId {
        replica.slot.shard(self.node(replica.node).map_or(0, |node| node.shards))
    }

    /// Returns the node and shard that host `replica`.
    pub fn address_of(&self, replica: &Replica) -> ShardAddress {
        ShardAddress::new(replica.node, self.shard_of(replica))
    }

    /// Returns the node and shard of the partition's leader, if it is live.
    pub fn leader_address(&self, partition: &Partition) -> Option<ShardAddress> {
        self.live_leader(partition).map(|leader| self.address_of(leader))
    }

    /// Returns the location of the partition's leader.
    pub fn owner_of(&self, partition: &Partition) -> Owner {
        match self.live_leader(partition) {
            Some(leader) if leader.node == self.local.node => Owner::Shard(self.shard_of(leader)),
            Some(leader) => Owner::Node(leader.node),
            None => Owner::Leaderless,
        }
    }

    /// Returns the partition's replica on this shard of the local node, if there is one.
    pub fn replica_at<'a>(&self, partition: &'a Partition, shard: ShardId) -> Option<&'a Replica> {
        partition.replica_on(self.local.node).filter(|replica| self.shard_of(replica) == shard)
    }

    /// Returns the first unused slot for new partitions whose preferred leader is `leader`.
    pub fn next_slot(&self, leader: NodeId) -> ShardSlot {
        self.next_slots.get(&leader).copied().unwrap_or_default()
    }

    /// Looks up a topic by name, without authorization.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        // Avoid hashing oversized names: a request may repeat a 32 KiB name for each of a million partitions.
        if name.len() > topic_name::TOPIC_NAME_BYTES_MAX { None } else { self.topics.by_name(name) }
    }

    /// Looks up a topic by id, without authorization.
    pub fn topic_by_id(&self, id: &Uuid) -> Option<&Arc<Topic>> {
        self.topics.by_id(id)
    }

    /// Returns whether the delay headers are ordinary ones for a topic without `delay.enable`. The change that opens the
    /// gate also stores the setting on the existing topics, so both must come from one image.
    pub fn ignores_delay_headers(&self, topic: &Uuid) -> bool {
        !crate::version::REJECTED_DELAYS.is_open(self)
            || self.topic_by_id(topic).is_some_and(|topic| topic.config.ignores_delay_headers)
    }

    /// Returns the id and partition count of each topic in the order of the ids' bytes, starting at `first`
    /// (inclusive). A view has the partitions of its source.
    pub fn topic_ids_from(&self, first: Uuid) -> impl Iterator<Item = (Uuid, usize)> {
        self.topics.in_id_order(first).map(|topic| (topic.id, self.source_of(topic).partitions.len()))
    }

    /// Returns whether a topic with this name exists, regardless of ACLs.
    pub fn has_topic(&self, name: &str) -> bool {
        self.topic(name).is_some()
    }

    /// Returns whether a topic with this id exists, regardless of ACLs.
    pub fn has_topic_id(&self, id: &Uuid) -> bool {
        self.topics.by_id(id).is_some()
    }

    /// Returns `__consumer_offsets` for the broker's internal use.
    pub fn offsets_topic(&self) -> Option<&Arc<Topic>> {
        self.topics.by_name(topic_name::OFFSETS_TOPIC)
    }

    /// Returns `__transaction_state` if it exists.
    pub fn transactions_topic(&self) -> Option<&Arc<Topic>> {
        self.topics.by_name(topic_name::TRANSACTIONS_TOPIC)
    }

    /// Returns `__share_group_state` if it exists.
    pub fn share_state_topic(&self) -> Option<&Arc<Topic>> {
        self.topics.by_name(topic_name::SHARE_TOPIC)
    }

    /// Returns all topics in name order.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.in_name_order("")
    }

    /// Returns the topics in name order, starting at `name` (inclusive).
    pub fn topics_from(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        self.topics.in_name_order(name)
    }

    /// Returns all topics in storage order, which is faster than name order but differs between nodes.
    pub fn topics_unordered(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.unordered()
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the number of partitions.
    pub fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Returns the number of partitions that are charged to a creator.
    pub fn partitions_of_creator(&self, creator: Creator) -> usize {
        self.creators.get(creator)
    }

    /// Returns the estimated memory, in bytes, used by topic names, configuration overrides, quotas and AMQP
    /// definitions.
    pub fn accounted_bytes(&self) -> u64 {
        self.accounted_bytes + self.messaging.bytes + self.messaging.owners.bytes
            - self.override_sets.saved_copies() as u64 * OVERRIDES_OVERHEAD_BYTES
    }

    /// Returns the number of replicas on each local shard. Trailing shards without replicas may be omitted.
    pub fn shard_loads(&self) -> &[u32] {
        self.shard_loads.get(&self.local.node).map_or(&[], |loads| &loads.replicas)
    }

    /// Overrides the partition count, for testing limits.
    #[doc(hidden)]
    #[must_use]
    pub fn with_partition_count(self, partition_count: usize) -> Self {
        Self { partition_count, ..self }
    }

    /// Overrides the version. Used after loading a snapshot, whose batches do not correspond to the batches
    /// that it replaces.
    #[must_use]
    pub fn at_version(mut self, version: u64) -> Self {
        self.set_snapshot_version(version);
        self
    }

    pub(crate) fn set_snapshot_version(&mut self, version: u64) {
        self.version = version;
        self.terms = self.nodes.keys().map(|id| (*id, version)).collect();
    }

    /// Returns the name of a different topic that collides with `name` because '.' and '_' are
    /// interchangeable.
    pub fn colliding(&self, name: &str) -> Option<&Str> {
        if !topic_name::may_collide(name) {
            return None;
        }
        self.topics.colliding(name).map(|topic| &topic.name)
    }

    /// Returns the topic and partition that a log belongs to.
    pub fn partition_of(&self, log: LogId) -> Option<(&Arc<Topic>, &Partition)> {
        let (id, index) = self.live_logs.get(&log)?;
        let topic = self.topics.by_id(id)?;
        Some((topic, topic.partition(*index)?))
    }

    /// Returns whether a log id is live, deleted or was never allocated.
    pub fn log_status(&self, log: LogId) -> LogStatus {
        if self.live_logs.get(&log).is_some() {
            LogStatus::Live
        } else if log < self.next_log && log.0 > 0 {
            LogStatus::Deleted
        } else {
            LogStatus::NeverAllocated
        }
    }

    /// Returns the next log id to allocate.
    pub fn next_log(&self) -> LogId {
        self.next_log
    }

    /// Returns the dynamic broker configuration of `node`, or the cluster-wide one for `None`.
    pub fn broker_overrides(&self, node: Option<NodeId>) -> Option<&Arc<Overrides>> {
        node.map_or(Some(&self.cluster_overrides), |node| self.node_overrides.get(&node))
    }

    /// Returns the local node's settings with the dynamic configuration applied.
    pub fn running(&self) -> &Arc<DynamicSettings> {
        &self.running
    }

    /// Returns the configuration overrides of a group, if it has any.
    pub fn group_overrides(&self, group: &str) -> Option<&Overrides> {
        self.group_overrides.get(group)
    }

    /// Returns the groups that have overrides, in order of group id.
    pub fn configured_groups(&self) -> impl ExactSizeIterator<Item = (&Str, &Overrides)> {
        self.group_overrides.iter()
    }

    /// Returns the links to other clusters.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the SCRAM users.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Returns the ACLs.
    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    /// Returns the virtual hosts with their exchanges, queues and bindings.
    pub fn messaging(&self) -> &Definitions {
        &self.messaging
    }

    /// Returns the state of cluster backups.
    pub fn backups(&self) -> &BackupState {
        &self.backups
    }

    /// Returns the client quotas.
    pub fn client_quotas(&self) -> &Arc<ClientQuotas> {
        &self.client_quotas
    }

    /// Returns the configuration of topics without overrides.
    pub fn default_config(&self) -> &Arc<TopicConfig> {
        &self.default_config
    }

    /// Like [`Layers::check_consistency`], but reuses the configuration of topics with the same overrides.
    ///
    /// # Errors
    /// Returns a message about the conflict.
    pub fn check_topic_overrides(&self, overrides: &Overrides) -> Result<(), String> {
        let shared = self.override_sets.configs(overrides).first().map(|(_, config)| config);
        match shared.or(overrides.is_empty().then_some(&self.default_config)) {
            Some(config) => topic_config::check_resolved(overrides, Some(config)),
            None => self.with_layers(overrides, |layers| layers.check_consistency()),
        }
    }

    /// Calls `f` with the configuration layers, in order of precedence, of a topic that has the overrides
    /// `topic`.
    pub fn with_layers<T>(&self, topic: &Overrides, f: impl FnOnce(Layers<'_>) -> T) -> T {
        let no_overrides = Overrides::new();
        let node =
            self.node_overrides.get(&self.local.node).map_or(&no_overrides, |overrides| overrides.as_ref());
        f(Layers { topic, node, cluster: &self.cluster_overrides, startup: &self.local.settings })
    }
}
