//! Applies a batch of metadata records to an image, producing the next image and a list of topic changes.
//!
//! Topics that the batch touches are collected in a small map and written to the persistent maps once each,
//! so a topic with a thousand partitions is not copied a thousand times.
//!
//! Broker settings supply the defaults of every topic. Because there may be a million topics, changing a
//! broker setting does not update them at once. They catch up in steps through
//! [`MetadataImage::refresh_topic_configs`].

mod nodes;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use broker_config::definition::Definition;
use broker_config::group_config;
use broker_config::ids::{NodeId, ShardSlot};
use broker_config::running::DynamicSettings;
use broker_config::share_config::DEAD_LETTER_TOPIC;
use broker_config::topic_config::{self, Overrides, TopicConfig};
use storage::types::{LeaderEpoch, LogId, Offset};
use wire::kafka::{Str, Uuid};

use crate::client_quotas::{Quota, QuotaEntity};
use crate::creators::Creator;
use crate::image::{InconsistentMetadata, MetadataImage, ShardLoads, Topic, TopicChange};
use crate::min_isr::REPLICATED_MIN_ISR;
use crate::partition::{Partition, Replica};
use crate::records::access::ForwardId;
use crate::records::user::UserRecord;
use crate::records::{QuotaRecord, Record};
use crate::{accounting, topic_name};

/// The maximum number of shards per node, which is the upper bound of the `cores` setting.
const SHARDS_MAX: u32 = 1024;
/// The number of new topics after which a replay stores its working copies in the image.
const REPLAY_NEW_TOPICS_MAX: usize = 100;

/// The result of applying records: the next image and how it differs from the previous one.
#[derive(Debug, Clone)]
pub struct ImageDelta {
    /// The next image.
    pub image: MetadataImage,
    /// The topic changes, in order.
    pub changes: Vec<TopicChange>,
}

/// Applies batches to an image as they are read, so that they need not all be in memory. See
/// [`MetadataImage::replay`].
///
/// The image may be used only after [`Self::finish`] has succeeded.
pub struct Replay<'a>(ImageBuilder<'a>);

impl<'a> Replay<'a> {
    /// Starts a replay on top of `image`.
    pub fn new(image: &'a mut MetadataImage) -> Self {
        Self(ImageBuilder { track_changes: false, ..ImageBuilder::new(image) })
    }

    /// Applies the next batch.
    pub fn apply(&mut self, batch: &[Record]) -> Result<(), InconsistentMetadata> {
        self.0.apply_batch(batch)
    }

    /// Sets the image's version at the end of a snapshot. See [`MetadataImage::at_version`].
    pub fn set_version(&mut self, version: u64) {
        self.0.image.set_snapshot_version(version);
    }

    /// Completes the image.
    pub fn finish(self) -> Result<(), InconsistentMetadata> {
        self.0.finish().map(drop)
    }
}

impl MetadataImage {
    /// Applies one batch of records.
    ///
    /// # Errors
    /// Fails if the records are inconsistent with this image. `self` is never modified.
    pub fn apply(&self, batch: &[Record]) -> Result<ImageDelta, InconsistentMetadata> {
        self.apply_all(&[batch])
    }

    /// Like [`Self::apply`], but does not copy the parts that this image shares with no other.
    ///
    /// # Errors
    /// Fails if the records are inconsistent with this image, which must then be discarded.
    pub fn apply_in_place(&mut self, batch: &[Record]) -> Result<Vec<TopicChange>, InconsistentMetadata> {
        ImageBuilder::new(self).apply_batches(&[batch])
    }

    /// Applies several batches of records in order.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn apply_all(&self, batches: &[impl AsRef<[Record]>]) -> Result<ImageDelta, InconsistentMetadata> {
        let mut image = self.clone();
        let changes = ImageBuilder::new(&mut image).apply_batches(batches)?;
        Ok(ImageDelta { image, changes })
    }

    /// Applies batches in order without reporting topic changes.
    ///
    /// A topic is not copied for each batch that changes it, because a tiny record can affect a
    /// topic with very many partitions.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn replay(&self, batches: &[impl AsRef<[Record]>]) -> Result<MetadataImage, InconsistentMetadata> {
        let mut image = self.clone();
        Replay::new(&mut image).0.apply_batches(batches)?;
        Ok(image)
    }

    /// Returns whether some topics may not reflect the latest broker configuration change yet.
    pub fn has_stale_topics(&self) -> bool {
        self.stale_from.is_some()
    }

    /// Re-resolves the configuration of up to `max_topics` possibly stale topics, and replaces those whose
    /// configuration changed.
    #[must_use]
    pub fn refresh_topic_configs(&self, max_topics: usize) -> ImageDelta {
        let mut image = self.clone();
        let mut builder = ImageBuilder::new(&mut image);
        if let Some(from) = builder.image.stale_from.take() {
            let mut remaining = self.topics_from(&from);
            for topic in remaining.by_ref().take(max_topics) {
                // This cannot fail: the topic and broker settings were validated when they were set.
                if let Ok(config) = builder.resolve(topic)
                    && config != topic.config
                {
                    builder.store_topic(Topic { config, ..topic.as_ref().clone() });
                }
            }
            builder.image.stale_from = remaining.next().map(|topic| topic.name.clone());
        }
        let changes = builder.changes;
        ImageDelta { image, changes }
    }
}

/// The direction in which a shard's replica count changes.
enum LoadChange {
    Increment,
    Decrement,
}

impl MetadataImage {
    /// Updates the shard loads for the replicas of `partition`, or only for the one on node `only`.
    fn update_shard_loads(&mut self, partition: &Partition, only: Option<NodeId>, change: &LoadChange) {
        for (position, replica) in partition.replicas.iter().enumerate() {
            if only.is_some_and(|node| node != replica.node) {
                continue;
            }
            let shard = self.shard_of(replica).index();
            let ShardLoads { replicas, leaders } = self.shard_loads.entry(replica.node).or_default();
            for (counts, amount) in [(replicas, 1), (leaders, u32::from(position == 0))] {
                if counts.len() <= shard {
                    counts.resize(shard + 1, 0);
                }
                match change {
                    LoadChange::Increment => counts[shard] += amount,
                    LoadChange::Decrement => {
                        assert!(
                            counts[shard] >= amount,
                            "removed a replica that was not counted in the shard load"
                        );
                        counts[shard] -= amount;
                    }
                }
            }
        }
    }

    /// Registers the logs and the slot of a partition.
    fn register_partition(&mut self, topic: Uuid, partition: &Partition) -> Result<(), InconsistentMetadata> {
        for log in partition.logs() {
            if log.0 == 0 || log.0 == u64::MAX || !self.live_logs.insert(log, (topic, partition.index)) {
                return Err(inconsistent(&format!("log id {log} is invalid or already in use")));
            }
            self.next_log = self.next_log.max(LogId(log.0 + 1));
        }
        let Replica { node, slot, .. } = partition.replicas[0];
        let next = self.next_slots.entry(node).or_default();
        *next = ShardSlot(slot.0 + 1).max(*next);
        self.update_shard_loads(partition, None, &LoadChange::Increment);
        self.partition_count += 1;
        Ok(())
    }

    /// Unregisters the logs of a partition.
    fn unregister_partition(&mut self, partition: &Partition) {
        for log in partition.logs() {
            let was_live = self.live_logs.remove(&log).is_some();
            assert!(was_live, "log {log} of a partition is not live");
        }
        self.update_shard_loads(partition, None, &LoadChange::Decrement);
        self.partition_count -= 1;
    }

    /// Asserts that the redundant indexes and counters agree.
    fn assert_consistent(&self) {
        let local_replicas: usize = self.shard_loads().iter().map(|load| *load as usize).sum();
        assert!(local_replicas <= self.partition_count && self.partition_count <= self.live_logs.len());
        assert!((self.live_logs.len() as u64) < self.next_log.0, "a log id was allocated twice");
    }
}

/// Builds the next image from a sequence of records.
struct ImageBuilder<'a> {
    image: &'a mut MetadataImage,
    /// Working copies of the topics that the records modify.
    touched: HashMap<Uuid, Topic>,
    /// The names of the topics that the records create.
    new_names: HashSet<Str>,
    /// The ids of the touched topics, in order of their first record.
    order: Vec<Uuid>,
    changes: Vec<TopicChange>,
    /// Whether the caller wants the list of changes.
    track_changes: bool,
    /// Whether a broker setting has changed since the defaults were computed.
    defaults_changed: bool,
}

impl<'a> ImageBuilder<'a> {
    fn new(image: &'a mut MetadataImage) -> Self {
        Self {
            image,
            touched: HashMap::new(),
            new_names: HashSet::new(),
            order: Vec::new(),
            changes: Vec::new(),
            track_changes: true,
            defaults_changed: false,
        }
    }

    fn apply_batches(
        mut self,
        batches: &[impl AsRef<[Record]>],
    ) -> Result<Vec<TopicChange>, InconsistentMetadata> {
        batches.iter().try_for_each(|batch| self.apply_batch(batch.as_ref()))?;
        self.finish()
    }

    fn apply_batch(&mut self, batch: &[Record]) -> Result<(), InconsistentMetadata> {
        self.image.version += 1;
        batch.iter().try_for_each(|record| self.apply_record(record))
    }

    fn finish(mut self) -> Result<Vec<TopicChange>, InconsistentMetadata> {
        self.flush_touched()?;
        if self.defaults_changed {
            self.refresh_defaults()?;
        }
        assert!(self.touched.is_empty());
        self.image.assert_consistent();
        Ok(self.changes)
    }

    fn apply_record(&mut self, record: &Record) -> Result<(), InconsistentMetadata> {
        if self.image.closed_gate(record).is_some() {
            return Err(inconsistent("a record requires a newer cluster version"));
        }
        match record {
            Record::Cluster { id } => self.image.cluster_id = Str::from(id.clone()),
            Record::Node { node, rack, endpoints } => {
                let entry = self.node_or_insert(NodeId(*node), false);
                (entry.rack, entry.endpoints) = (rack.clone().map(Str::from), endpoints.clone());
            }
            Record::Shards { node, count } => self.set_shard_count(NodeId(*node), *count)?,
            Record::NextLogId { next } => self.image.next_log = self.image.next_log.max(LogId(*next)),
            Record::Topic { topic, name } => self.create_topic(Uuid(*topic), name)?,
            Record::Partition { topic, index, state } => {
                let partition = Partition::from_record(*index, state)
                    .map_err(|reason| inconsistent(&format!("invalid partition record: {reason}")))?;
                self.apply_partition(Uuid(*topic), partition)?;
            }
            Record::Slot { topic, index, node, slot } => {
                self.set_slot(Uuid(*topic), *index, NodeId(*node), ShardSlot(*slot))?;
            }
            Record::RemoveTopic { topic } => self.remove_topic(Uuid(*topic))?,
            Record::TopicConfig { topic, name, value } => {
                self.apply_topic_config(Uuid(*topic), name, value.as_deref())?;
            }
            Record::BrokerConfig { node, name, value } => {
                let overrides = match node {
                    Some(node) => self.image.node_overrides.entry(NodeId(*node)).or_default(),
                    None => &mut self.image.cluster_overrides,
                };
                set_override(Arc::make_mut(overrides), broker_config::find(name), name, value.as_deref());
                self.image.override_sets.invalidate_configs();
                self.defaults_changed = true;
            }
            Record::Quota(quota) => self.apply_quota(quota)?,
            Record::GroupConfig { group, name, value } => {
                self.apply_group_config(group, name, value.as_deref());
            }
            Record::GroupTopics { group, topics } => self.image.set_group_topics(group, topics.clone()),
            Record::Liveness { node, is_live } => self.set_liveness(NodeId(*node), *is_live)?,
            Record::LogStart { topic, index, start } => self.set_log_start(Uuid(*topic), *index, *start)?,
            Record::UnprovenElection { topic, index, epoch } => {
                self.partition_mut(Uuid(*topic), *index)?.unproven_epoch = LeaderEpoch(*epoch);
            }
            Record::WantedReplicas { topic, count } => self.touch(Uuid(*topic))?.wanted_replicas = *count,
            Record::TopicCreator { topic, user } => self.touch(Uuid(*topic))?.creator = Creator(*user),
            Record::Loss(record) => Arc::make_mut(&mut self.image.losses).apply(record),
            Record::Registration(registration) => {
                self.node_or_insert(registration.node, true).registration = Some((**registration).clone());
            }
            Record::LostDisk { node } => self.lose_disk(NodeId(*node))?,
            Record::Disks { node, count, offline, lost } => self.set_disks(*node, *count, *offline, *lost)?,
            Record::RemoveNode { node } => self.remove_node(NodeId(*node))?,
            Record::Reassignment { topic, index, from, to } => {
                self.set_reassignment(Uuid(*topic), *index, from, to)?;
            }
            Record::Version { version } => self.set_cluster_version(*version)?,
            Record::Roles { node, roles } => self.set_roles(NodeId(*node), *roles)?,
            Record::Link(link) => self.image.links.apply(link),
            Record::User(user) => self.apply_user(user)?,
            Record::OldPassword(user) => {
                self.image
                    .users
                    .apply_old(user)
                    .ok_or_else(|| inconsistent("old password without a current one"))?;
            }
            Record::Access(record) => self.image.apply_access(record).map_err(InconsistentMetadata)?,
            Record::Acl(acl) => self.image.acls.add(acl).map_err(inconsistent)?,
            Record::RemoveAcl(acl) => self.image.acls.remove(acl).map_err(inconsistent)?,
            Record::Messaging(record) => self.image.apply_messaging(record).map_err(InconsistentMetadata)?,
            Record::Remote(record) => self.image.remote.apply(record),
            Record::Backup(state) => self.image.backups = Arc::new((**state).clone()),
            Record::Local(_) => {
                return Err(inconsistent("a node-local record appears among the cluster's records"));
            }
        }
        Ok(())
    }

    fn apply_user(&mut self, user: &UserRecord) -> Result<(), InconsistentMetadata> {
        self.image.renew_access();
        self.image.users.apply(user).ok_or_else(|| inconsistent("credential for an unknown SCRAM mechanism"))
    }

    fn set_log_start(&mut self, id: Uuid, index: i32, start: i64) -> Result<(), InconsistentMetadata> {
        let partition = self.partition_mut(id, index)?;
        partition.min_start_offset =
            if start == 0 { Offset::ZERO } else { partition.min_start_offset.max(Offset(start)) };
        Ok(())
    }

    fn apply_topic_config(
        &mut self,
        id: Uuid,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), InconsistentMetadata> {
        self.image.remote.on_topic_config(id.0, name, value);
        if name == topic_config::ROCKETMQ_GROUP && self.image.has_topic_id(&id) {
            self.image.renew_access();
        }
        let topic = self.touch(id)?;
        let overrides = Arc::make_mut(&mut topic.overrides);
        set_override(overrides, topic_config::find(name), name, value);
        Ok(())
    }

    fn apply_quota(&mut self, record: &QuotaRecord) -> Result<(), InconsistentMetadata> {
        if record.user.is_none() && record.client_id.is_none() {
            return Err(inconsistent("quota for neither a user nor a client id"));
        }
        let entity = QuotaEntity::from_record(record);
        let quota = Quota::from_name(&record.name).ok_or_else(|| inconsistent("unknown quota name"))?;
        let quotas = Arc::make_mut(&mut self.image.client_quotas);
        self.image.accounted_bytes -= accounting::quota_bytes(entity, quotas.entity(entity));
        quotas.set(entity, quota, record.value_bits.map(f64::from_bits));
        self.image.accounted_bytes += accounting::quota_bytes(entity, quotas.entity(entity));
        Ok(())
    }

    fn apply_group_config(&mut self, group: &str, name: &str, value: Option<&str>) {
        let mut overrides = self.image.group_overrides(group).cloned().unwrap_or_default();
        let before = accounting::group_bytes(group, &overrides);
        set_override(&mut overrides, group_config::find(name), name, value);
        if name == DEAD_LETTER_TOPIC && value.is_none_or(str::is_empty) {
            self.image.messaging.owners.remove(&ForwardId::Group(group.to_owned()));
        }
        let after = accounting::group_bytes(group, &overrides);
        self.image.accounted_bytes = self.image.accounted_bytes - before + after;
        self.image.messaging.namespaces.count(group, (0, before), (0, after));
        if overrides.is_empty() {
            self.image.group_overrides.remove_mut(group);
        } else {
            self.image.group_overrides.insert_mut(Str::from(group), overrides);
        }
        if name == broker_config::topic_config::DELETION_PROTECTION {
            let topics = self.image.topics_of_group(group).to_vec();
            self.image.set_group_topics(group, topics);
        }
    }

    fn create_topic(&mut self, id: Uuid, name: &str) -> Result<(), InconsistentMetadata> {
        if !self.track_changes && self.new_names.len() >= REPLAY_NEW_TOPICS_MAX {
            // A later record may replace a value that is invalid, so only `finish` reports these errors.
            if !self.defaults_changed || self.refresh_defaults().is_ok() {
                let _ = self.flush_touched();
            }
        }
        let name_taken = self.image.has_topic(name) || self.new_names.contains(name);
        if name_taken || self.image.has_topic_id(&id) || self.touched.contains_key(&id) {
            return Err(inconsistent(&format!("topic {name} already exists")));
        }
        topic_name::check(name).map_err(InconsistentMetadata)?;
        let topic = Topic {
            id,
            name: Str::from(name.to_owned()),
            internal: topic_name::is_internal(name),
            wanted_replicas: 0,
            creator: Creator::NONE,
            partitions: Vec::with_capacity(1),
            overrides: Arc::clone(&self.image.override_sets.empty),
            config: Arc::clone(&self.image.default_config),
        };
        self.new_names.insert(topic.name.clone());
        self.touched.insert(id, topic);
        self.order.push(id);
        Ok(())
    }

    fn set_shard_count(&mut self, node: NodeId, count: u32) -> Result<(), InconsistentMetadata> {
        if count > SHARDS_MAX {
            return Err(inconsistent(&format!(
                "shard count {count} exceeds the maximum of {SHARDS_MAX} per node"
            )));
        }
        let entry =
            self.image.nodes.get_mut(&node).ok_or_else(|| inconsistent("shard count for an unknown node"))?;
        if std::mem::replace(&mut entry.shards, count) == count {
            return Ok(());
        }
        // Leaders of this node's partitions have replication streams to its old shards.
        self.bump_epochs(|partition| partition.replica_on(node).is_some());
        // The node's slots now map to different shards.
        self.image.shard_loads.remove(&node);
        let before = self.image.topics.clone();
        let untouched =
            before.unordered().map(Arc::as_ref).filter(|topic| !self.touched.contains_key(&topic.id));
        for partition in untouched.chain(self.touched.values()).flat_map(|topic| &topic.partitions) {
            self.image.update_shard_loads(partition, Some(node), &LoadChange::Increment);
        }
        Ok(())
    }

    fn apply_partition(&mut self, id: Uuid, partition: Partition) -> Result<(), InconsistentMetadata> {
        let (index, next_log) = (partition.index, self.image.next_log);
        let topic = self.touch(id)?;
        let Some(before) = topic.partition(index) else {
            if usize::try_from(index).ok() != Some(topic.partitions.len()) {
                let name = topic.name.as_str();
                return Err(inconsistent(&format!("partition {index} of topic {name} is out of sequence")));
            }
            topic.partitions.push(partition.clone());
            return self.image.register_partition(id, &partition);
        };
        partition
            .check_transition(before)
            .map_err(|reason| inconsistent(&format!("invalid partition record: {reason}")))?;
        let is_new = |log: &LogId| before.logs().all(|old_log| old_log != *log);
        if let Some(log) = partition.logs().filter(is_new).find(|log| *log < next_log) {
            return Err(inconsistent(&format!("log id {log} was already allocated")));
        }
        let partition = Partition {
            min_start_offset: before.min_start_offset,
            unproven_epoch: before.unproven_epoch,
            reassignment: before.reassignment.clone(),
            ..partition
        };
        self.replace_partition(id, &partition)
    }

    fn set_slot(
        &mut self,
        id: Uuid,
        index: i32,
        node: NodeId,
        slot: ShardSlot,
    ) -> Result<(), InconsistentMetadata> {
        let before = self.touch(id)?.partition(index).filter(|_| slot <= ShardSlot::MAX);
        let before = before.ok_or_else(|| inconsistent("slot assignment for an unknown partition"))?;
        before.replica_on(node).ok_or_else(|| inconsistent("slot assignment for an unknown replica"))?;
        let with_slot = |replica: &Replica| Replica {
            slot: if replica.node == node { slot } else { replica.slot },
            ..replica.clone()
        };
        let replicas = before.replicas.iter().map(with_slot).collect();
        let partition = Partition { replicas, ..before.clone() };
        self.replace_partition(id, &partition)
    }

    /// Replaces an existing partition.
    fn replace_partition(&mut self, id: Uuid, partition: &Partition) -> Result<(), InconsistentMetadata> {
        let current = &mut self.touch(id)?.partitions[partition.index as usize];
        let before = std::mem::replace(current, partition.clone());
        // Leader and ISR changes, which come by the thousand, affect no index.
        let placement = |replica: &Replica| (replica.node, replica.slot);
        if before.logs().eq(partition.logs())
            && before.replicas.iter().map(placement).eq(partition.replicas.iter().map(placement))
        {
            return Ok(());
        }
        self.image.unregister_partition(&before);
        self.image.register_partition(id, partition)
    }

    /// Returns the working copy of a topic, creating it on first use.
    fn touch(&mut self, id: Uuid) -> Result<&mut Topic, InconsistentMetadata> {
        if !self.touched.contains_key(&id) {
            let current =
                self.image.topic_by_id(&id).ok_or_else(|| inconsistent("record for an unknown topic"))?;
            self.touched.insert(id, current.as_ref().clone());
            self.order.push(id);
        }
        self.touched.get_mut(&id).ok_or_else(|| inconsistent("record for an unknown topic"))
    }

    fn remove_topic(&mut self, id: Uuid) -> Result<(), InconsistentMetadata> {
        if self.track_changes {
            // Flush earlier changes to the topic first, so that shards see the changes in order.
            self.flush_touched()?;
        } else if let Some(topic) = self.touched.remove(&id) {
            self.new_names.remove(&topic.name);
            self.store_topic(topic);
        }
        let topic = self.image.topics.remove(&id);
        let topic = topic.ok_or_else(|| inconsistent("cannot remove an unknown topic"))?;
        self.image.override_sets.release(&topic.overrides);
        for partition in &topic.partitions {
            self.image.unregister_partition(partition);
        }
        self.image.views.remove(&topic);
        if topic.is_view() {
            self.image.messaging.owners.remove(&ForwardId::View(topic.name.to_string()));
        }
        self.image.messaging.namespaces.count_topic(Some(&topic), None);
        self.image.creators.replace(Some(topic.charge()), None);
        self.image.remote.retire(id.0);
        self.image.accounted_bytes -= accounting::topic_bytes(&topic);
        self.note_change(TopicChange::Removed(topic));
        Ok(())
    }

    /// Resolves the configuration of all touched topics and stores them in the image. A topic whose configuration
    /// is invalid remains touched.
    fn flush_touched(&mut self) -> Result<(), InconsistentMetadata> {
        let mut result = Ok(());
        self.new_names.clear();
        for id in std::mem::take(&mut self.order) {
            let Some(topic) = self.touched.remove(&id) else { continue };
            // Resolving overrides is slow, and most changes leave them as they are.
            let keeps_config = !topic.overrides.is_empty()
                && self.image.topic_by_id(&id).is_some_and(|before| {
                    Arc::ptr_eq(&before.overrides, &topic.overrides)
                        && self.image.derived_min_isr_of(before) == self.image.derived_min_isr_of(&topic)
                });
            if keeps_config {
                self.store_topic(topic);
                continue;
            }
            match self.resolve(&topic) {
                Ok(config) => self.store_topic(Topic { config, ..topic }),
                Err(invalid) => {
                    result = Err(invalid);
                    self.new_names.insert(topic.name.clone());
                    self.touched.insert(id, topic);
                    self.order.push(id);
                }
            }
        }
        result
    }

    fn store_topic(&mut self, mut topic: Topic) {
        let previous = self.image.topics.by_id(&topic.id).map(|before| &before.overrides);
        if previous.is_none_or(|previous| !Arc::ptr_eq(previous, &topic.overrides)) {
            topic.overrides = self.image.override_sets.acquire(&topic.overrides);
            previous.inspect(|previous| self.image.override_sets.release(previous));
        }
        topic.partitions.shrink_to_fit();
        let after = Arc::new(topic);
        let before = self.image.topics.insert(Arc::clone(&after));
        self.image.accounted_bytes -= before.as_deref().map_or(0, accounting::topic_bytes);
        self.image.accounted_bytes += accounting::topic_bytes(&after);
        self.image.views.insert(&after);
        self.image.messaging.namespaces.count_topic(before.as_deref(), Some(&after));
        self.image.creators.replace(before.as_deref().map(Topic::charge), Some(after.charge()));
        self.note_change(match before {
            Some(before) => TopicChange::Changed { before, after },
            None => TopicChange::Created(after),
        });
    }

    fn note_change(&mut self, change: TopicChange) {
        if self.track_changes {
            self.changes.push(change);
        }
    }

    /// Resolves a topic's effective configuration. Topics with equal overrides share their instances.
    fn resolve(&mut self, topic: &Topic) -> Result<Arc<TopicConfig>, InconsistentMetadata> {
        let min_isr = self.image.derived_min_isr_of(topic);
        match min_isr {
            None if topic.overrides.is_empty() => Ok(Arc::clone(&self.image.default_config)),
            Some(REPLICATED_MIN_ISR) if topic.overrides.is_empty() => {
                Ok(Arc::clone(&self.image.replicated_config))
            }
            _ => {
                let shared = self.image.override_sets.configs(&topic.overrides);
                if let Some((_, config)) = shared.iter().find(|(derived, _)| *derived == min_isr) {
                    return Ok(Arc::clone(config));
                }
                let resolved = self.image.with_layers(&topic.overrides, |layers| layers.resolve());
                let mut config = resolved.map_err(|invalid| InconsistentMetadata(invalid.to_string()))?;
                config.min_insync_replicas = min_isr.unwrap_or(config.min_insync_replicas);
                let config = Arc::new(config);
                self.image.override_sets.add_config(&topic.overrides, min_isr, &config);
                Ok(config)
            }
        }
    }

    /// Recomputes the defaults after a broker configuration change and marks all topics as stale.
    fn refresh_defaults(&mut self) -> Result<(), InconsistentMetadata> {
        let fresh = self.image.with_layers(&Overrides::new(), |layers| layers.resolve());
        self.image.default_config =
            Arc::new(fresh.map_err(|invalid| InconsistentMetadata(invalid.to_string()))?);
        self.image.replicated_config = self.image.default_config.with_min_isr(REPLICATED_MIN_ISR);
        let running = self.image.with_layers(&Overrides::new(), DynamicSettings::resolve);
        self.image.running = Arc::new(running.map_err(|invalid| InconsistentMetadata(invalid.to_string()))?);
        let first = self.image.topics().next().map(|topic| topic.name.clone());
        self.image.stale_from = first;
        self.defaults_changed = false;
        Ok(())
    }
}

/// Sets or removes an override. Values are stored in canonical form, so that equal ones can be shared.
fn set_override(overrides: &mut Overrides, definition: Option<&Definition>, name: &str, value: Option<&str>) {
    match value {
        Some(value) => {
            let canonical =
                definition.map_or_else(|| value.to_owned(), |definition| definition.canonical(value));
            overrides.insert(name.to_owned(), canonical);
        }
        None => drop(overrides.remove(name)),
    }
}

fn inconsistent(reason: &str) -> InconsistentMetadata {
    InconsistentMetadata(reason.to_owned())
}

#[cfg(test)]
mod tests;
