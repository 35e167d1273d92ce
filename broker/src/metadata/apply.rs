//! Applies a group of records to an image, which gives the next image and what changed.
//!
//! Topics that the group touches are gathered in a small map first and put into the persistent maps once each, so
//! that a topic of a thousand partitions is not copied a thousand times.
//!
//! Settings of the broker are the defaults of every topic. A change of them looks at no topic: these follow, some at a time
//! ([`MetadataImage::renew_topics`]), for there may be a million.

mod nodes;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use storage::types::{LogId, Offset};
use wire::kafka::{Str, Uuid};

use crate::config::definition::Definition;
use crate::config::running::RunningSettings;
use crate::config::topic_config::{self, Overrides, TopicConfig};
use crate::config::{self, group_config};
use crate::ids::{NodeId, Place};
use crate::metadata::client_quotas::{Entity, Part, Quota};
use crate::metadata::image::{Inconsistent, MetadataImage, Topic, TopicChange};
use crate::metadata::partition::{Partition, Replica};
use crate::metadata::records::Record;
use crate::metadata::{said, topic_name};

/// The most shards of one node, as the setting `cores` allows.
const SHARDS_MAX: u32 = 1024;

/// The next image, and how it differs from the one before.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The next image.
    pub image: MetadataImage,
    /// What happened to topics, in order.
    pub changes: Vec<TopicChange>,
}

impl MetadataImage {
    /// Applies one group of records.
    ///
    /// # Errors
    /// Records that do not fit this image. The image itself stays as it is.
    pub fn apply(&self, group: &[Record]) -> Result<Applied, Inconsistent> {
        Building::new(self).all(&[group])
    }

    /// The same of several groups.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn apply_all(&self, groups: &[impl AsRef<[Record]>]) -> Result<Applied, Inconsistent> {
        Building::new(self).all(groups)
    }

    /// The image that groups lead to, one after the other. A topic is copied once however many of them change it, for a change of some
    /// bytes may be of one with very many partitions.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn replay(&self, groups: &[impl AsRef<[Record]>]) -> Result<MetadataImage, Inconsistent> {
        Ok(Building { notes_changes: false, ..Building::new(self) }.all(groups)?.image)
    }

    /// Whether there are topics that do not follow the last change of the broker's settings yet.
    pub fn has_stale_topics(&self) -> bool {
        self.stale_from.is_some()
    }

    /// Looks at so many topics that may not follow the last change of the broker's settings yet; those that do not become new.
    #[must_use]
    pub fn renew_topics(&self, most: usize) -> Applied {
        let mut next = Building::new(self);
        if let Some(from) = next.image.stale_from.take() {
            let mut all = self.ordered.range(from..);
            for (_, topic) in all.by_ref().take(most) {
                // Both what the topic has and what the broker has were read when they were set: this does not fail.
                if let Ok(config) = next.resolve(&topic.overrides)
                    && config != topic.config
                {
                    next.put(Topic { config, ..topic.as_ref().clone() });
                }
            }
            next.image.stale_from = all.next().map(|(name, _)| name.clone());
        }
        Applied { image: next.image, changes: next.changes }
    }
}

/// Which way a shard's load goes.
enum Load {
    More,
    Less,
}

impl MetadataImage {
    /// Counts the replica that this node has of a partition.
    fn count_load(&mut self, partition: &Partition, load: &Load) {
        let Some(replica) = partition.replica_on(self.local.node) else { return };
        let shard = self.shard_of(replica).index();
        if self.shard_loads.len() <= shard {
            self.shard_loads.resize(shard + 1, 0);
        }
        match load {
            Load::More => self.shard_loads[shard] += 1,
            Load::Less => {
                assert!(self.shard_loads[shard] > 0, "a replica goes that was not counted");
                self.shard_loads[shard] -= 1;
            }
        }
    }

    /// Takes in the logs and the place of a partition.
    fn add(&mut self, topic: Uuid, partition: &Partition) -> Result<(), Inconsistent> {
        for (_, log) in partition.logs() {
            if log.0 == 0 || log.0 == u64::MAX || self.live_logs.contains_key(&log) {
                return Err(wrong(&format!("log {log} is not free for a new partition")));
            }
            self.live_logs.insert_mut(log, (topic, partition.index));
            self.next_log = self.next_log.max(LogId(log.0 + 1));
        }
        let Replica { node, place, .. } = partition.replicas[0];
        let next = self.next_places.entry(node).or_default();
        *next = Place(place.0 + 1).max(*next);
        self.count_load(partition, &Load::More);
        self.partition_count += 1;
        Ok(())
    }

    /// Takes them out again.
    fn remove(&mut self, partition: &Partition) {
        for (_, log) in partition.logs() {
            let was_live = self.live_logs.remove_mut(&log);
            assert!(was_live, "log {log} of a partition is not live");
        }
        self.count_load(partition, &Load::Less);
        self.partition_count -= 1;
    }

    /// What counts the same thing agrees.
    fn assert_whole(&self) {
        assert!(self.by_id.size() == self.by_name.size() && self.by_id.size() == self.ordered.size());
        let here: usize = self.shard_loads.iter().map(|load| *load as usize).sum();
        assert!(here <= self.partition_count && self.partition_count <= self.live_logs.size());
        assert!((self.live_logs.size() as u64) < self.next_log.0, "a log id was given twice");
    }
}

struct Building {
    image: MetadataImage,
    /// Topics as they become in this group.
    touched: HashMap<Uuid, Topic>,
    /// Names of topics that are new in this group.
    new_names: HashSet<Str>,
    /// The touched topics in the order of their first record.
    order: Vec<Uuid>,
    changes: Vec<TopicChange>,
    /// Whether anybody hears of these.
    notes_changes: bool,
}

impl Building {
    fn new(image: &MetadataImage) -> Self {
        Self {
            image: image.clone(),
            touched: HashMap::new(),
            new_names: HashSet::new(),
            order: Vec::new(),
            changes: Vec::new(),
            notes_changes: true,
        }
    }

    fn all(mut self, groups: &[impl AsRef<[Record]>]) -> Result<Applied, Inconsistent> {
        let mut defaults_changed = false;
        for group in groups {
            self.image.version += 1;
            for record in group.as_ref() {
                defaults_changed |= matches!(record, Record::BrokerConfig { .. });
                self.record(record)?;
            }
        }
        self.put_all()?;
        if defaults_changed {
            self.renew_defaults()?;
        }
        assert!(self.touched.is_empty());
        self.image.assert_whole();
        Ok(Applied { image: self.image, changes: self.changes })
    }

    fn record(&mut self, record: &Record) -> Result<(), Inconsistent> {
        if record.version() > self.image.cluster_version {
            return Err(wrong("a record of a version that the cluster does not have"));
        }
        match record {
            Record::Cluster { id } => self.image.cluster_id = Str::from(id.clone()),
            Record::Node { node, rack, endpoints } => {
                let known = self.node(NodeId(*node), false);
                (known.rack, known.endpoints) = (rack.clone().map(Str::from), endpoints.clone());
            }
            Record::Shards { node, count } => self.shards(NodeId(*node), *count)?,
            Record::NextLogId { next } => self.image.next_log = self.image.next_log.max(LogId(*next)),
            Record::Topic { topic, name } => self.topic(Uuid(*topic), name)?,
            Record::Partition { topic, index, state } => {
                let partition = Partition::of(*index, state)
                    .map_err(|what| wrong(&format!("a partition with {what}")))?;
                self.partition(Uuid(*topic), partition)?;
            }
            Record::Place { topic, index, node, place } => {
                self.place(Uuid(*topic), (*index, node.map(NodeId)), Place(*place))?;
            }
            Record::RemoveTopic { topic } => self.remove(Uuid(*topic))?,
            Record::TopicConfig { topic, name, value } => {
                let topic = self.touch(Uuid(*topic))?;
                set(Arc::make_mut(&mut topic.overrides), topic_config::find(name), (name, value));
            }
            Record::BrokerConfig { node, name, value } => {
                let overrides = match node {
                    Some(node) => self.image.node_overrides.entry(NodeId(*node)).or_default(),
                    None => &mut self.image.cluster_overrides,
                };
                set(Arc::make_mut(overrides), config::find(name), (name, value));
            }
            Record::ProducerIds { next } => {
                self.image.next_producer_id = self.image.next_producer_id.max(*next);
            }
            Record::ClientQuota { client_id, name, value_bits } => {
                let entity = Entity { user: Part::Absent, client_id: Part::of(client_id.as_deref()) };
                self.quota(entity, name, *value_bits)?;
            }
            Record::UserQuota(quota) => {
                self.quota(Entity::of_record(quota), &quota.name, quota.value_bits)?;
            }
            Record::GroupConfig { group, name, value } => self.group_config(group, (name, value)),
            Record::Life { node, is_live } => self.life(NodeId(*node), *is_live)?,
            Record::LogStart { topic, index, start } => {
                let known = self.known(Uuid(*topic), *index)?;
                known.start_min =
                    if *start == 0 { Offset::ZERO } else { known.start_min.max(Offset(*start)) };
            }
            Record::Seat(seat) => self.node(seat.node, true).seat = Some((**seat).clone()),
            Record::LostDisk { node } => self.lose_disk(NodeId(*node))?,
            Record::RemoveNode { node } => self.remove_node(NodeId(*node))?,
            Record::Move { topic, index, from, to } => self.begin_move((Uuid(*topic), *index), from, to)?,
            Record::Version { version } => self.version(*version)?,
            Record::Traits { node, traits } => self.traits(NodeId(*node), *traits)?,
            Record::User(user) => {
                self.image.users.apply(user).ok_or_else(|| wrong("a password of no mechanism"))?;
            }
            Record::Acl(acl) => self.image.acls.add(acl).map_err(wrong)?,
            Record::RemoveAcl(acl) => self.image.acls.remove(acl).map_err(wrong)?,
            Record::Member(_) => return Err(wrong("a member's own record")),
        }
        Ok(())
    }

    fn quota(&mut self, entity: Entity<'_>, name: &str, value_bits: Option<u64>) -> Result<(), Inconsistent> {
        let quota = Quota::of_name(name).ok_or_else(|| wrong("a quota that is not known"))?;
        let quotas = Arc::make_mut(&mut self.image.client_quotas);
        self.image.said_bytes -= said::of_quotas(entity, quotas.entity(entity));
        quotas.set(entity, quota, value_bits.map(f64::from_bits));
        self.image.said_bytes += said::of_quotas(entity, quotas.entity(entity));
        Ok(())
    }

    fn group_config(&mut self, group: &str, setting: (&String, &Option<String>)) {
        let mut overrides = self.image.group_overrides(group).cloned().unwrap_or_default();
        self.image.said_bytes -= said::of_group(group, &overrides);
        set(&mut overrides, group_config::find(setting.0), setting);
        self.image.said_bytes += said::of_group(group, &overrides);
        if overrides.is_empty() {
            self.image.group_overrides.remove_mut(group);
        } else {
            self.image.group_overrides.insert_mut(Str::from(group), overrides);
        }
    }

    fn topic(&mut self, id: Uuid, name: &str) -> Result<(), Inconsistent> {
        let name_taken = self.image.by_name.contains_key(name) || self.new_names.contains(name);
        if name_taken || self.image.by_id.contains_key(&id) || self.touched.contains_key(&id) {
            return Err(wrong(&format!("the topic {name} is there already")));
        }
        topic_name::check(name).map_err(Inconsistent)?;
        let topic = Topic {
            id,
            name: Str::from(name.to_owned()),
            internal: topic_name::is_internal(name),
            partitions: Vec::new(),
            overrides: Arc::default(),
            config: Arc::clone(&self.image.default_config),
        };
        self.new_names.insert(topic.name.clone());
        self.touched.insert(id, topic);
        self.order.push(id);
        Ok(())
    }

    fn shards(&mut self, node: NodeId, count: u32) -> Result<(), Inconsistent> {
        if count > SHARDS_MAX {
            return Err(wrong(&format!("{count} shards are beyond the {SHARDS_MAX} that a node may have")));
        }
        let known =
            self.image.nodes.get_mut(&node).ok_or_else(|| wrong("shards of a node that is not known"))?;
        if std::mem::replace(&mut known.shards, count) == count {
            return Ok(());
        }
        // Their leaders have streams to the shards before.
        self.close(|partition| partition.replica_on(node).is_some())?;
        if node != self.image.local.node {
            return Ok(());
        }
        // Its places are other shards now.
        self.image.shard_loads.clear();
        let before = self.image.by_id.clone();
        let untouched =
            before.values().map(Arc::as_ref).filter(|topic| !self.touched.contains_key(&topic.id));
        for partition in untouched.chain(self.touched.values()).flat_map(|topic| &topic.partitions) {
            self.image.count_load(partition, &Load::More);
        }
        Ok(())
    }

    fn partition(&mut self, id: Uuid, partition: Partition) -> Result<(), Inconsistent> {
        let (index, next_log) = (partition.index, self.image.next_log);
        let topic = self.touch(id)?;
        let Some(before) = topic.partition(index) else {
            if usize::try_from(index).ok() != Some(topic.partitions.len()) {
                let name = topic.name.as_str();
                return Err(wrong(&format!("partition {index} of {name} does not follow the last one")));
            }
            topic.partitions.push(partition.clone());
            return self.image.add(id, &partition);
        };
        partition.check_follows(before).map_err(|what| wrong(&format!("a partition with {what}")))?;
        let is_new = |log: &LogId| before.logs().all(|(_, known)| known != *log);
        if let Some(log) = partition.logs().map(|(_, log)| log).filter(is_new).find(|log| *log < next_log) {
            return Err(wrong(&format!("log {log} was given before")));
        }
        let partition = Partition { start_min: before.start_min, moving: before.moving.clone(), ..partition };
        self.replace(id, &partition)
    }

    fn place(
        &mut self,
        id: Uuid,
        (index, node): (i32, Option<NodeId>),
        place: Place,
    ) -> Result<(), Inconsistent> {
        let before = self.touch(id)?.partition(index).filter(|_| place <= Place::MAX);
        let before = before.ok_or_else(|| wrong("a place of a partition that is not known"))?;
        let node = node.unwrap_or(before.replicas[0].node);
        before.replica_on(node).ok_or_else(|| wrong("a place of a replica that is not known"))?;
        let placed = |was: &Replica| Replica {
            place: if was.node == node { place } else { was.place },
            ..was.clone()
        };
        let replicas = before.replicas.iter().map(placed).collect();
        let partition = Partition { replicas, ..before.clone() };
        self.replace(id, &partition)
    }

    /// Of a partition that is there.
    fn replace(&mut self, id: Uuid, partition: &Partition) -> Result<(), Inconsistent> {
        let known = &mut self.touch(id)?.partitions[partition.index as usize];
        let before = std::mem::replace(known, partition.clone());
        self.image.remove(&before);
        self.image.add(id, partition)
    }

    /// The topic as it becomes in this group.
    fn touch(&mut self, id: Uuid) -> Result<&mut Topic, Inconsistent> {
        if !self.touched.contains_key(&id) {
            let known =
                self.image.by_id.get(&id).ok_or_else(|| wrong("a record of a topic that is not known"))?;
            self.touched.insert(id, known.as_ref().clone());
            self.order.push(id);
        }
        self.touched.get_mut(&id).ok_or_else(|| wrong("a record of a topic that is not known"))
    }

    fn remove(&mut self, id: Uuid) -> Result<(), Inconsistent> {
        if self.notes_changes {
            // What was decided about it earlier in this group comes first, so that shards see one story.
            self.put_all()?;
        } else if let Some(topic) = self.touched.remove(&id) {
            self.new_names.remove(&topic.name);
            self.put(topic);
        }
        let topic = self.image.by_id.get(&id).cloned();
        let topic = topic.ok_or_else(|| wrong("the removal of a topic that is not known"))?;
        self.image.by_id.remove_mut(&id);
        self.image.by_name.remove_mut(topic.name.as_str());
        self.image.ordered.remove_mut(topic.name.as_str());
        let unified = topic_name::unified(&topic.name);
        if self.image.unified.get(&unified) == Some(&topic.name) {
            self.image.unified.remove_mut(&unified);
        }
        for partition in &topic.partitions {
            self.image.remove(partition);
        }
        self.image.said_bytes -= said::of_topic(&topic);
        self.note_change(TopicChange::Removed(topic));
        Ok(())
    }

    fn put_all(&mut self) -> Result<(), Inconsistent> {
        self.new_names.clear();
        for id in std::mem::take(&mut self.order) {
            if let Some(mut topic) = self.touched.remove(&id) {
                topic.config = self.resolve(&topic.overrides)?;
                self.put(topic);
            }
        }
        Ok(())
    }

    fn put(&mut self, topic: Topic) {
        let after = Arc::new(topic);
        let before = self.image.by_id.get(&after.id).cloned();
        self.image.said_bytes -= before.as_deref().map_or(0, said::of_topic);
        self.image.said_bytes += said::of_topic(&after);
        self.image.by_id.insert_mut(after.id, Arc::clone(&after));
        self.image.by_name.insert_mut(after.name.clone(), Arc::clone(&after));
        self.image.ordered.insert_mut(after.name.clone(), Arc::clone(&after));
        if topic_name::may_collide(&after.name) {
            self.image.unified.insert_mut(topic_name::unified(&after.name), after.name.clone());
        }
        self.note_change(match before {
            Some(before) => TopicChange::Changed { before, after },
            None => TopicChange::Created(after),
        });
    }

    fn note_change(&mut self, change: TopicChange) {
        if self.notes_changes {
            self.changes.push(change);
        }
    }

    /// Topics without settings of their own share one resolved configuration.
    fn resolve(&self, overrides: &Overrides) -> Result<Arc<TopicConfig>, Inconsistent> {
        if overrides.is_empty() {
            return Ok(Arc::clone(&self.image.default_config));
        }
        let resolved = self.image.with_layers(overrides, |layers| layers.resolve());
        resolved.map(Arc::new).map_err(|invalid| Inconsistent(invalid.to_string()))
    }

    /// A default changed, and every topic may have to follow.
    fn renew_defaults(&mut self) -> Result<(), Inconsistent> {
        let fresh = self.image.with_layers(&Overrides::new(), |layers| layers.resolve());
        self.image.default_config = Arc::new(fresh.map_err(|invalid| Inconsistent(invalid.to_string()))?);
        let running = self.image.with_layers(&Overrides::new(), RunningSettings::of);
        self.image.running = Arc::new(running.map_err(|invalid| Inconsistent(invalid.to_string()))?);
        self.image.stale_from = self.image.ordered.keys().next().cloned();
        Ok(())
    }
}

/// Older versions wrote long texts for short values: what is kept is the short one.
fn set(
    overrides: &mut Overrides,
    definition: Option<&Definition>,
    (name, value): (&String, &Option<String>),
) {
    match value {
        Some(value) => {
            let kept = definition.map_or_else(|| value.clone(), |definition| definition.canonical(value));
            overrides.insert(name.clone(), kept);
        }
        None => drop(overrides.remove(name)),
    }
}

fn wrong(reason: &str) -> Inconsistent {
    Inconsistent(reason.to_owned())
}

#[cfg(test)]
mod tests;
