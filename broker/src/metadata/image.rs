//! What all records up to one version add up to.
//!
//! An image never changes. Applying a group of records gives the next one, which shares all that did not change
//! (persistent maps behind `Arc`), so that one topic among 100,000 costs one topic, and a [`TopicChange`] for each
//! topic that did, so that a shard need not compare. Images are built on the control thread and read on every shard.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use storage::types::LogId;
use wire::kafka::{Str, Uuid};

use crate::config::Settings;
use crate::config::authorizer::Authorizer;
use crate::config::broker_ids::BrokerIds;
use crate::config::definition::Setting as _;
use crate::config::running::RunningSettings;
use crate::config::server::ListenMode;
use crate::config::topic_config::{Layers, Overrides, TopicConfig};
use crate::ids::{NodeId, Place, ShardId};
use crate::metadata::acls::Acls;
use crate::metadata::client_quotas::ClientQuotas;
use crate::metadata::partition::{Partition, Replica};
use crate::metadata::records::EndpointRecord;
use crate::metadata::records::seat::{Seat, Seats};
use crate::metadata::topic_name;
use crate::metadata::users::Users;
use crate::metadata::version::{self, Traits};

/// A topic as the image knows it.
#[derive(Debug, Clone, PartialEq)]
pub struct Topic {
    /// Never reused, also not for a topic of the same name.
    pub id: Uuid,
    /// The name.
    pub name: Str,
    /// Whether it is one of the broker's own.
    pub internal: bool,
    /// The partitions, by index.
    pub partitions: Vec<Partition>,
    /// The settings that were set on it.
    pub overrides: Arc<Overrides>,
    /// The settings that hold.
    pub config: Arc<TopicConfig>,
}

impl Topic {
    /// A partition by its index.
    pub fn partition(&self, index: i32) -> Option<&Partition> {
        usize::try_from(index).ok().and_then(|index| self.partitions.get(index))
    }
}

/// A node as the image knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// Its rack or zone.
    pub rack: Option<Str>,
    /// What clients of each of its listeners are told.
    pub endpoints: Vec<EndpointRecord>,
    /// How many shards it has; 0 until it said so.
    pub shards: u32,
    /// It is taken for gone: it leads nothing, and clients are not told of it.
    pub is_fenced: bool,
    /// Of a node of a cluster.
    pub seat: Option<Seat>,
    /// Of the same.
    pub traits: Traits,
}

impl Node {
    /// Whether it may get replicas, and keep those that it has.
    pub fn takes_replicas(&self) -> bool {
        !self.is_leaving() && !self.traits.only_votes
    }

    /// Whether it is being removed.
    pub fn is_leaving(&self) -> bool {
        self.seat.as_ref().is_some_and(|seat| seat.is_leaving)
    }
}

/// Where a partition is led, as seen from the node that an image is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// On this node: here, for that shard.
    Shard(ShardId),
    /// On another one.
    Node(NodeId),
    /// Nowhere, until there has been an election.
    Nobody,
}

/// What happened to one topic between two images.
#[derive(Debug, Clone)]
pub enum TopicChange {
    /// It is new.
    Created(Arc<Topic>),
    /// It has more partitions or other settings, or a partition has changed.
    Changed {
        /// As it was.
        before: Arc<Topic>,
        /// As it is.
        after: Arc<Topic>,
    },
    /// It is gone.
    Removed(Arc<Topic>),
}

/// Whether a log id stands for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStatus {
    /// A partition has it.
    Live,
    /// A partition had it and was deleted: its bytes may go.
    Deleted,
    /// No partition ever had it: its bytes are a mistake to look at.
    NeverGiven,
}

/// What the image is built from besides records: the node it is for, and how that was started.
#[derive(Debug, Clone)]
pub struct Local {
    /// The node that reads the image.
    pub node: NodeId,
    /// What it was started with.
    pub settings: Arc<Settings>,
}

/// The state of the cluster at one version.
#[derive(Debug, Clone)]
pub struct MetadataImage {
    pub(super) version: u64,
    pub(super) local: Local,
    pub(super) cluster_id: Str,
    pub(super) cluster_version: u8,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) by_name: HashTrieMapSync<Str, Arc<Topic>>,
    pub(super) by_id: HashTrieMapSync<Uuid, Arc<Topic>>,
    pub(super) ordered: RedBlackTreeMapSync<Str, Arc<Topic>>,
    /// Names with '.' or '_', by the form in which names that collide are equal.
    pub(super) unified: HashTrieMapSync<String, Str>,
    pub(super) live_logs: HashTrieMapSync<LogId, (Uuid, i32)>,
    pub(super) cluster_overrides: Arc<Overrides>,
    pub(super) node_overrides: BTreeMap<NodeId, Arc<Overrides>>,
    pub(super) running: Arc<RunningSettings>,
    /// None is empty.
    pub(super) group_overrides: RedBlackTreeMapSync<Str, Overrides>,
    pub(super) client_quotas: Arc<ClientQuotas>,
    pub(super) users: Users,
    pub(super) acls: Acls,
    /// The settings of a topic on which none were set.
    pub(super) default_config: Arc<TopicConfig>,
    /// The first of the topics that may not follow the last change of the broker's settings yet, by name.
    pub(super) stale_from: Option<Str>,
    pub(super) next_log: LogId,
    /// Where a version that counts producer ids goes on, should it be put back.
    pub(super) next_producer_id: i64,
    pub(super) partition_count: usize,
    pub(super) said_bytes: u64,
    /// How many replicas each shard of this node has.
    pub(super) shard_loads: Vec<u32>,
    /// By preferred leader: above the places of all its partitions.
    pub(super) next_places: BTreeMap<NodeId, Place>,
}

/// Records that do not fit what is known: a fault of the program, or of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inconsistent(pub String);

impl fmt::Display for Inconsistent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "metadata records do not fit together: {}", self.0)
    }
}

impl std::error::Error for Inconsistent {}

impl MetadataImage {
    /// Before any record.
    ///
    /// # Errors
    /// A broker setting that is no topic setting's value, which the tables exclude.
    pub fn empty(local: Local) -> Result<Self, Inconsistent> {
        let none = Arc::new(Overrides::new());
        let layers = Layers { topic: &none, node: &none, cluster: &none, started: &local.settings };
        let default_config = layers.resolve().map_err(|invalid| Inconsistent(invalid.to_string()))?;
        let running = RunningSettings::of(layers).map_err(|invalid| Inconsistent(invalid.to_string()))?;
        let authorizer = Authorizer::of(&local.settings).map_err(|(_, reason)| Inconsistent(reason))?;
        Ok(Self {
            version: 0,
            local,
            cluster_id: Str::default(),
            cluster_version: version::OLDEST,
            nodes: BTreeMap::new(),
            by_name: HashTrieMapSync::new_sync(),
            by_id: HashTrieMapSync::new_sync(),
            ordered: RedBlackTreeMapSync::new_sync(),
            unified: HashTrieMapSync::new_sync(),
            live_logs: HashTrieMapSync::new_sync(),
            cluster_overrides: none,
            node_overrides: BTreeMap::new(),
            running: Arc::new(running),
            group_overrides: RedBlackTreeMapSync::new_sync(),
            client_quotas: Arc::default(),
            users: Users::default(),
            acls: Acls::new(authorizer),
            default_config: Arc::new(default_config),
            stale_from: None,
            next_log: LogId(1),
            next_producer_id: 0,
            partition_count: 0,
            said_bytes: 0,
            shard_loads: Vec::new(),
            next_places: BTreeMap::new(),
        })
    }

    /// How many groups of records led here.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The cluster's id; empty before the first start is complete.
    pub fn cluster_id(&self) -> &Str {
        &self.cluster_id
    }

    /// See [`version`].
    pub fn cluster_version(&self) -> u8 {
        self.cluster_version
    }

    /// The node that this image is for.
    pub fn local_node(&self) -> NodeId {
        self.local.node
    }

    /// What this node was started with.
    pub fn settings(&self) -> &Arc<Settings> {
        &self.local.settings
    }

    /// How the brokers of a node are numbered.
    pub fn broker_ids(&self, node: NodeId) -> BrokerIds {
        let mode = if node == self.local.node {
            ListenMode::read(self.local.settings.text("listen")).ok()
        } else {
            self.node(node).filter(|node| node.traits.is_direct).map(|_| ListenMode::Direct)
        };
        BrokerIds::new(mode.unwrap_or(ListenMode::Shared))
    }

    /// The broker that answers for a place on a node.
    pub fn broker_at(&self, node: NodeId, place: Place) -> i32 {
        self.broker_ids(node).of(node, place.shard(self.node(node).map_or(0, |node| node.shards)))
    }

    /// The one that has the replica of a partition on a node; for who has looked the partition up.
    pub fn broker_of_replica(&self, (topic, index): (&Uuid, i32), node: NodeId) -> Option<i32> {
        Some(self.broker_at(node, self.topic_by_id(topic)?.partition(index)?.replica_on(node)?.place))
    }

    /// The first broker of a node, which stands for it in the quorum.
    pub fn first_broker(&self, node: NodeId) -> i32 {
        self.broker_ids(node).of(node, ShardId(0))
    }

    /// The node, and the shard if that is a broker of its own, of a broker that exists.
    pub fn place_of_broker(&self, id: i32) -> Option<(NodeId, Option<ShardId>)> {
        [ListenMode::Shared, ListenMode::Direct].map(BrokerIds::new).into_iter().find_map(|ids| {
            let (node, shard) = ids.place(id).filter(|(node, _)| self.broker_ids(*node) == ids)?;
            let shards = self.node(node)?.shards;
            shard.is_none_or(|shard| shard.0 < shards).then_some((node, shard))
        })
    }

    /// All nodes, by number.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    /// One node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Whether a node is there and not fenced.
    pub fn is_live(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| !node.is_fenced)
    }

    /// What the process of a node that has registered last drew at its start.
    pub fn life_of(&self, id: NodeId) -> Option<u64> {
        Some(self.node(id)?.seat.as_ref()?.reached.life)
    }

    /// Whether a node is there, and its disk was not given up.
    pub fn has_disk(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.seat.as_ref().is_none_or(|seat| seat.disk.is_some()))
    }

    /// The nodes that may get replicas.
    pub fn staying(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.takes_replicas())
    }

    /// None of a lone node, and before a cluster's first registration.
    pub fn seats(&self) -> Option<Seats> {
        let all: Vec<Seat> = self.nodes().filter_map(|node| node.seat.clone()).collect();
        (!all.is_empty()).then_some(Seats { version: self.version, all })
    }

    /// Of all topics, by name.
    pub fn partitions(&self) -> impl Iterator<Item = (&Arc<Topic>, &Partition)> {
        self.topics().flat_map(|topic| topic.partitions.iter().map(move |partition| (topic, partition)))
    }

    /// The replica that serves a partition. The only one of a partition stays its leader while its node is gone, and serves nobody.
    pub fn serving<'a>(&self, partition: &'a Partition) -> Option<&'a Replica> {
        partition.leading().filter(|leader| leader.node == self.local.node || self.is_live(leader.node))
    }

    /// What has happened to topics since an earlier image: for one that is not made from that by records.
    pub fn changes_since(&self, earlier: &MetadataImage) -> Vec<TopicChange> {
        let removed =
            earlier.topics().filter(|topic| !self.has_topic_id(&topic.id)).cloned().map(TopicChange::Removed);
        let others = self.topics().filter_map(|after| match earlier.topic_by_id(&after.id) {
            None => Some(TopicChange::Created(Arc::clone(after))),
            Some(before) if before == after => None,
            Some(before) => {
                Some(TopicChange::Changed { before: Arc::clone(before), after: Arc::clone(after) })
            }
        });
        removed.chain(others).collect()
    }

    /// How many shards this node's partitions are placed on.
    pub fn shards(&self) -> u32 {
        self.node(self.local.node).map_or(0, |node| node.shards)
    }

    /// The shard of its node that has a replica.
    pub fn shard_of(&self, replica: &Replica) -> ShardId {
        replica.place.shard(self.node(replica.node).map_or(0, |node| node.shards))
    }

    /// Where a partition is led.
    pub fn owner_of(&self, partition: &Partition) -> Owner {
        match self.serving(partition) {
            Some(leader) if leader.node == self.local.node => Owner::Shard(self.shard_of(leader)),
            Some(leader) => Owner::Node(leader.node),
            None => Owner::Nobody,
        }
    }

    /// The replica of a partition that a shard of this node has.
    pub fn replica_at<'a>(&self, partition: &'a Partition, shard: ShardId) -> Option<&'a Replica> {
        partition.replica_on(self.local.node).filter(|replica| self.shard_of(replica) == shard)
    }

    /// From where the places of partitions are counted on that a node is to lead.
    pub fn next_place(&self, leader: NodeId) -> Place {
        self.next_places.get(&leader).copied().unwrap_or_default()
    }

    /// A topic by its name.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        // Whoever asks may name one of 32 KiB once for each of a million partitions.
        if name.len() > topic_name::TOPIC_NAME_BYTES_MAX { None } else { self.by_name.get(name) }
    }

    /// A topic by its id.
    pub fn topic_by_id(&self, id: &Uuid) -> Option<&Arc<Topic>> {
        self.by_id.get(id)
    }

    /// Whether this name is taken, whoever may see by what.
    pub fn has_topic(&self, name: &str) -> bool {
        self.topic(name).is_some()
    }

    /// The same of an id.
    pub fn has_topic_id(&self, id: &Uuid) -> bool {
        self.by_id.contains_key(id)
    }

    /// `__consumer_offsets`, for the broker's own use.
    pub fn offsets_topic(&self) -> Option<&Arc<Topic>> {
        self.by_name.get(topic_name::OFFSETS_TOPIC)
    }

    /// `__transaction_state`, when it is made and all nodes know what a transaction is.
    pub fn transactions_topic(&self) -> Option<&Arc<Topic>> {
        self.by_name.get(topic_name::TRANSACTIONS_TOPIC).filter(|_| self.has_transactions())
    }

    /// All topics, by name.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.ordered.values()
    }

    /// The topics from a name on, that one included, by name.
    pub fn topics_from(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> + use<'_> {
        self.ordered.range(Str::from(name)..).map(|(_, topic)| topic)
    }

    /// How many topics there are.
    pub fn topic_count(&self) -> usize {
        self.by_id.size()
    }

    /// How many partitions there are.
    pub fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Bytes that names, settings and quotas may take, by size and kind.
    pub fn said_bytes(&self) -> u64 {
        self.said_bytes
    }

    /// How many replicas each shard of this node has; shards without any may be left out at the end.
    pub fn shard_loads(&self) -> &[u32] {
        &self.shard_loads
    }

    /// The same state as if there were so many partitions.
    #[cfg(test)]
    #[must_use]
    pub fn with_partition_count(self, partition_count: usize) -> Self {
        Self { partition_count, ..self }
    }

    /// The same state under another version: a snapshot is read in parts and stands for many groups.
    #[must_use]
    pub fn at_version(self, version: u64) -> Self {
        Self { version, ..self }
    }

    /// The topic whose name collides with this one without being equal.
    pub fn colliding(&self, name: &str) -> Option<&Str> {
        if !topic_name::may_collide(name) {
            return None;
        }
        self.unified.get(&topic_name::unified(name)).filter(|known| known.as_str() != name)
    }

    /// The topic and index of the partition that a log holds.
    pub fn partition_of(&self, log: LogId) -> Option<(&Arc<Topic>, &Partition)> {
        let (id, index) = self.live_logs.get(&log)?;
        let topic = self.by_id.get(id)?;
        Some((topic, topic.partition(*index)?))
    }

    /// Whether a log id stands for a partition.
    pub fn log_status(&self, log: LogId) -> LogStatus {
        if self.live_logs.contains_key(&log) {
            LogStatus::Live
        } else if log < self.next_log && log.0 > 0 {
            LogStatus::Deleted
        } else {
            LogStatus::NeverGiven
        }
    }

    /// The id that the next partition's log gets.
    pub fn next_log(&self) -> LogId {
        self.next_log
    }

    /// Running changes of broker settings: of one broker, or of all.
    pub fn broker_overrides(&self, node: Option<NodeId>) -> Option<&Arc<Overrides>> {
        node.map_or(Some(&self.cluster_overrides), |node| self.node_overrides.get(&node))
    }

    /// The settings of this node, with those changes.
    pub fn running(&self) -> &Arc<RunningSettings> {
        &self.running
    }

    /// The settings that were set on a group, if any.
    pub fn group_overrides(&self, group: &str) -> Option<&Overrides> {
        self.group_overrides.get(group)
    }

    /// The groups that have some, by id.
    pub fn configured_groups(&self) -> impl ExactSizeIterator<Item = (&Str, &Overrides)> {
        self.group_overrides.iter()
    }

    /// Who may log in with a password.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Who may do what.
    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    /// Quotas of clients.
    pub fn client_quotas(&self) -> &Arc<ClientQuotas> {
        &self.client_quotas
    }

    /// The settings of a topic on which none were set.
    pub fn default_config(&self) -> &Arc<TopicConfig> {
        &self.default_config
    }

    /// Where the values of a topic with these own settings are looked for; `with` sees them, strongest first.
    pub fn with_layers<T>(&self, topic: &Overrides, with: impl FnOnce(Layers<'_>) -> T) -> T {
        let none = Overrides::new();
        let node = self.node_overrides.get(&self.local.node).map_or(&none, |overrides| overrides.as_ref());
        with(Layers { topic, node, cluster: &self.cluster_overrides, started: &self.local.settings })
    }
}
