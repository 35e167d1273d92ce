//! Applies a group of records to an image, which gives the next image and what changed.
//!
//! Topics that the group touches are gathered in a small map first and put into the persistent maps once each, so
//! that a topic of a thousand partitions is not copied a thousand times.
//!
//! Settings of the broker are the defaults of every topic. A change of them looks at no topic: these follow, some at a time
//! ([`MetadataImage::renew_topics`]), for there may be a million.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use storage::types::{LeaderEpoch, LogId};
use wire::kafka::{Str, Uuid};

use crate::config;
use crate::config::definition::Definition;
use crate::metadata::client_quotas::Quota;
use crate::metadata::ids::{NodeId, ShardId};
use crate::metadata::image::{Inconsistent, MetadataImage, Node, Partition, Topic, TopicChange};
use crate::metadata::records::Record;
use crate::metadata::topic_config::{self, Overrides, TopicConfig};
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
    fn count_load(&mut self, leader: NodeId, shard: ShardId, load: &Load) -> Result<(), Inconsistent> {
        if shard.0 >= SHARDS_MAX {
            return Err(wrong(&format!("shard {shard} is beyond the {SHARDS_MAX} that a node may have")));
        }
        if leader == self.local.node {
            if self.shard_loads.len() <= shard.index() {
                self.shard_loads.resize(shard.index() + 1, 0);
            }
            let count = &mut self.shard_loads[shard.index()];
            *count = match load {
                Load::More => *count + 1,
                Load::Less => count.saturating_sub(1),
            };
        }
        Ok(())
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
        self.image.version += groups.len() as u64;
        let mut defaults_changed = false;
        for record in groups.iter().flat_map(AsRef::as_ref) {
            defaults_changed |= matches!(record, Record::BrokerConfig { .. });
            self.record(record)?;
        }
        self.put_all()?;
        if defaults_changed {
            self.renew_defaults()?;
        }
        Ok(Applied { image: self.image, changes: self.changes })
    }

    fn record(&mut self, record: &Record) -> Result<(), Inconsistent> {
        match record {
            Record::Cluster { id } => self.image.cluster_id = Str::from(id.clone()),
            Record::Node { node, rack, endpoints } => {
                let shards = self.image.nodes.get(&NodeId(*node)).map_or(0, |known| known.shards);
                let rack = rack.clone().map(Str::from);
                let node = Node { id: NodeId(*node), rack, endpoints: endpoints.clone(), shards };
                self.image.nodes.insert(node.id, node);
            }
            Record::Shards { node, count } => {
                let node = self.image.nodes.get_mut(&NodeId(*node));
                node.ok_or_else(|| wrong("shards of a node that is not known"))?.shards = *count;
            }
            Record::NextLogId { next } => self.image.next_log = self.image.next_log.max(LogId(*next)),
            Record::Topic { topic, name } => self.topic(Uuid(*topic), name)?,
            Record::Partition { topic, index, log, shard, replicas, leader_epoch } => {
                let leader = NodeId(*replicas.first().ok_or_else(|| wrong("a partition without replicas"))?);
                let partition = Partition {
                    index: *index,
                    log: LogId(*log),
                    shard: ShardId(*shard),
                    leader,
                    leader_epoch: LeaderEpoch(*leader_epoch),
                    replicas: replicas.iter().map(|node| NodeId(*node)).collect(),
                };
                self.partition(Uuid(*topic), partition)?;
            }
            Record::Place { topic, index, shard } => self.place(Uuid(*topic), *index, ShardId(*shard))?,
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
                let quota = Quota::of_name(name).ok_or_else(|| wrong("a quota that is not known"))?;
                let (quotas, client_id) =
                    (Arc::make_mut(&mut self.image.client_quotas), client_id.as_deref());
                self.image.said_bytes -= said::of_quotas(client_id, quotas.entity(client_id));
                quotas.set(client_id, quota, value_bits.map(f64::from_bits));
                self.image.said_bytes += said::of_quotas(client_id, quotas.entity(client_id));
            }
        }
        Ok(())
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

    fn partition(&mut self, id: Uuid, partition: Partition) -> Result<(), Inconsistent> {
        let (log, index) = (partition.log, partition.index);
        if log.0 == 0 || log.0 == u64::MAX || self.image.live_logs.contains_key(&log) {
            return Err(wrong(&format!("log {log} is not free for a new partition")));
        }
        let topic = self.touch(id)?;
        if usize::try_from(index).ok() != Some(topic.partitions.len()) {
            return Err(wrong(&format!(
                "partition {index} of {} does not follow the last one",
                topic.name.as_str()
            )));
        }
        let (leader, shard) = (partition.leader, partition.shard);
        topic.partitions.push(partition);
        self.image.count_load(leader, shard, &Load::More)?;
        self.image.live_logs.insert_mut(log, (id, index));
        self.image.next_log = self.image.next_log.max(LogId(log.0 + 1));
        self.image.partition_count += 1;
        Ok(())
    }

    fn place(&mut self, id: Uuid, index: i32, shard: ShardId) -> Result<(), Inconsistent> {
        let topic = self.touch(id)?;
        let partition = usize::try_from(index).ok().and_then(|index| topic.partitions.get_mut(index));
        let partition = partition.ok_or_else(|| wrong("a place of a partition that is not known"))?;
        let (leader, before) = (partition.leader, std::mem::replace(&mut partition.shard, shard));
        self.image.count_load(leader, before, &Load::Less)?;
        self.image.count_load(leader, shard, &Load::More)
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
            self.image.live_logs.remove_mut(&partition.log);
            self.image.count_load(partition.leader, partition.shard, &Load::Less)?;
        }
        self.image.partition_count -= topic.partitions.len();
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
mod tests {
    use super::*;
    use crate::config::Settings;
    use crate::metadata::image::{Local, LogStatus};

    fn empty() -> MetadataImage {
        let local = Local { node: NodeId(1), settings: Arc::new(Settings::default()) };
        MetadataImage::empty(local).unwrap()
    }

    fn topic(number: u8, name: &str, partitions: i32, log: u64) -> Vec<Record> {
        let topic = [number; 16];
        let mut group = vec![Record::Topic { topic, name: name.to_owned() }];
        group.extend((0..partitions).map(|index| Record::Partition {
            topic,
            index,
            log: log + index as u64,
            shard: 0,
            replicas: vec![1],
            leader_epoch: 0,
        }));
        group
    }

    #[test]
    fn a_topic_is_found_by_name_by_id_by_log_and_in_order() {
        let image = empty().apply(&topic(1, "b.x", 2, 1)).unwrap().image;
        let applied = image.apply(&topic(2, "a", 1, 3)).unwrap();
        let image = applied.image;
        assert!(matches!(&applied.changes[..], [TopicChange::Created(topic)] if &*topic.name == "a"));
        assert_eq!(image.topic("b.x").unwrap().partitions.len(), 2);
        assert_eq!(&*image.topic_by_id(&Uuid([2; 16])).unwrap().name, "a");
        assert_eq!(image.partition_of(LogId(2)).unwrap().1.index, 1);
        let names: Vec<_> = image.topics().map(|topic| topic.name.as_str()).collect();
        assert_eq!(names, ["a", "b.x"]);
        assert_eq!(image.topics_from("aa").count(), 1);
        assert_eq!(image.colliding("b_x").map(Str::as_str), Some("b.x"));
        assert_eq!(image.colliding("b.x"), None);
        assert_eq!((image.version(), image.topic_count(), image.partition_count()), (2, 2, 3));
    }

    /// A topic of so many partitions that gets another setting and one more partition in each round, while others come and go.
    fn changes(partitions: i32, rounds: i32) -> Vec<Vec<Record>> {
        let mut groups = vec![topic(1, "wide", partitions + rounds, 1)];
        let more = groups[0].split_off(1 + partitions as usize);
        for (round, partition) in more.into_iter().enumerate() {
            let (name, value) = ("retention.ms".to_owned(), Some(round.to_string()));
            groups.push(vec![Record::TopicConfig { topic: [1; 16], name, value: value.clone() }]);
            groups.push(vec![Record::BrokerConfig {
                node: None,
                name: "log.retention.bytes".to_owned(),
                value,
            }]);
            groups.extend([topic(2, "other", 1, 1_000_000 + round as u64), vec![partition]]);
            groups.push(vec![Record::RemoveTopic { topic: [2; 16] }]);
        }
        groups.push(topic(3, "other", 1, 2_000_000));
        groups
    }

    #[test]
    fn a_replay_gives_what_its_groups_did_one_by_one() {
        let groups = changes(3, 5);
        let one_by_one = groups.iter().fold(empty(), |image, group| image.apply(group).unwrap().image);
        let [replayed, one_by_one] = [empty().replay(&groups).unwrap(), one_by_one].map(|image| {
            let image = image.renew_topics(usize::MAX).image;
            let topics: Vec<Topic> = image.topics().map(|topic| Topic::clone(topic)).collect();
            (image.version(), image.state(), topics, image.said_bytes, image.partition_count())
        });
        assert_eq!(replayed, one_by_one);
    }

    #[test]
    fn a_replay_costs_what_is_in_it_however_wide_the_topics_are_that_it_changes() {
        let time = |partitions, rounds| {
            let (groups, before) = (changes(partitions, rounds), std::time::Instant::now());
            empty().replay(&groups).unwrap();
            before.elapsed()
        };
        let (apart, together) = (time(20_000, 1) + time(1, 2_000), time(20_000, 2_000));
        assert!(together < 10 * apart, "{together:?} against {apart:?}");
    }

    #[test]
    fn a_deleted_topics_logs_are_known_to_be_deleted() {
        let before = empty().apply(&topic(1, "a", 2, 1)).unwrap().image;
        let applied = before.apply(&[Record::RemoveTopic { topic: [1; 16] }]).unwrap();
        assert!(matches!(&applied.changes[..], [TopicChange::Removed(_)]));
        let after = applied.image;
        assert_eq!(after.log_status(LogId(2)), LogStatus::Deleted);
        assert_eq!(after.log_status(LogId(3)), LogStatus::NeverGiven);
        assert_eq!(before.log_status(LogId(2)), LogStatus::Live);
        assert_eq!((after.topic_count(), after.partition_count()), (0, 0));
        assert!(before.topic("a").is_some(), "an image never changes");
        after.apply(&topic(2, "a", 1, 3)).unwrap();
    }

    #[test]
    fn a_topics_settings_follow_its_own_and_the_brokers_changes() {
        let set = |name: &str, value: Option<&str>| Record::TopicConfig {
            topic: [1; 16],
            name: name.to_owned(),
            value: value.map(str::to_owned),
        };
        let broker = |node, value: &str| Record::BrokerConfig {
            node,
            name: "log.retention.ms".to_owned(),
            value: Some(value.to_owned()),
        };
        let mut group = topic(1, "a", 1, 1);
        group.push(set("segment.bytes", Some("2097152")));
        let image = empty().apply(&group).unwrap().image.apply(&topic(2, "b", 1, 2)).unwrap().image;
        assert_eq!(image.topic("a").unwrap().config.segment_bytes, 2_097_152);
        assert!(Arc::ptr_eq(&image.topic("b").unwrap().config, image.default_config()));
        let applied = image.apply(&[broker(None, "5"), broker(Some(2), "6")]).unwrap();
        assert!(applied.changes.is_empty() && applied.image.has_stale_topics());
        let applied = applied.image.renew_topics(9);
        assert!(!applied.image.has_stale_topics());
        assert_eq!(applied.changes.len(), 2);
        assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 5);
        assert_eq!(applied.image.topic("b").unwrap().config.retention_ms, 5);
        let applied = applied.image.apply(&[set("retention.ms", Some("9")), broker(Some(1), "7")]).unwrap();
        let applied = applied.image.renew_topics(9);
        assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 9);
        assert_eq!(applied.image.topic("b").unwrap().config.retention_ms, 7);
        let applied = applied.image.apply(&[set("retention.ms", None), set("segment.bytes", None)]).unwrap();
        assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 7);
    }

    #[test]
    fn topics_follow_the_brokers_settings_some_at_a_time() {
        let (count, step) = (25, 10);
        let named = |number: u8| topic(number, &format!("t{number:02}"), 1, u64::from(number));
        let image = (1..=count).fold(empty(), |image, number| image.apply(&named(number)).unwrap().image);
        let keep = |value: &str| Record::BrokerConfig {
            node: None,
            name: "log.retention.ms".to_owned(),
            value: Some(value.to_owned()),
        };
        let mut image = image.apply(&[keep("5")]).unwrap().image.renew_topics(step).image;
        let of = |image: &MetadataImage, name: &str| image.topic(name).unwrap().config.retention_ms;
        assert_eq!((of(&image, "t10"), of(&image, "t11") == 5), (5, false));
        // Another change meanwhile, and a topic that is new.
        image = image.apply(&[keep("6")]).unwrap().image.apply(&named(99)).unwrap().image;
        let mut changed = Vec::new();
        while image.has_stale_topics() {
            let applied = image.renew_topics(step);
            changed.push(applied.changes.len());
            image = applied.image;
        }
        assert_eq!(changed, [10, 10, 5]);
        assert!(image.topics().all(|topic| topic.config.retention_ms == 6));
    }

    #[test]
    fn records_that_do_not_fit_are_refused() {
        let image = empty().apply(&topic(1, "a", 1, 1)).unwrap().image;
        let bad = [
            topic(1, "b", 1, 2),
            topic(2, "a", 1, 2),
            topic(2, "b", 1, 1),
            topic(2, "b/", 1, 2),
            topic(3, "c", 1, 0),
            vec![Record::RemoveTopic { topic: [9; 16] }],
            vec![Record::Place { topic: [1; 16], index: 1, shard: 0 }],
            vec![Record::TopicConfig { topic: [9; 16], name: "x".into(), value: None }],
            vec![Record::Shards { node: 9, count: 1 }],
            vec![Record::TopicConfig {
                topic: [1; 16],
                name: "retention.ms".into(),
                value: Some("x".into()),
            }],
        ];
        for group in bad {
            assert!(image.apply(&group).is_err(), "{group:?}");
        }
    }

    #[test]
    fn one_topic_among_many_costs_one_topic() {
        let mut image = empty();
        let started = std::time::Instant::now();
        for number in 0..20_000_u64 {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&number.to_be_bytes());
            let group = [
                Record::Topic { topic: id, name: format!("topic-{number}") },
                Record::Partition {
                    topic: id,
                    index: 0,
                    log: number + 1,
                    shard: 0,
                    replicas: vec![1],
                    leader_epoch: 0,
                },
            ];
            image = image.apply(&group).unwrap().image;
        }
        // Copying maps of 20,000 for each of 20,000 topics would take minutes.
        assert!(started.elapsed().as_secs() < 20, "{:?}", started.elapsed());
        assert_eq!(image.topic_count(), 20_000);
    }
}
