//! Tests of packed placement and of moves, on images to which the decisions of commands are applied.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::ids::ShardSlot;
use broker_metadata::image::LocalContext;
use broker_metadata::partition::Replica;
use broker_metadata::reassignment::PartitionChanges;
use broker_metadata::records::Record;
use broker_metadata::session::Session;
use broker_metadata::topic_name::OFFSETS_TOPIC;
use storage::types::{LeaderEpoch, LogId};

use super::*;
use crate::command::{Command, CommandContext};
use crate::commands::move_replicas::{MoveReplicas, SlotChange, SlotError, check_move};
use crate::placement::{
    direct_listener_records, disk_split_records, rebalance_records, rebalanced_slot_records, reshard_records,
};

struct Metadata {
    config: Arc<BrokerConfig>,
    image: MetadataImage,
}

impl Metadata {
    /// Returns the metadata of node 1 in a cluster whose nodes have these numbers of shards and disks.
    fn new(nodes: &[(u32, u32)], settings: &[(&str, &str)]) -> Self {
        let config = options(Path::new(""), 1, settings).config;
        let local = LocalContext { node: NodeId(1), settings: Arc::clone(&config.settings) };
        let mut metadata = Self { config, image: MetadataImage::empty(local).unwrap() };
        for (&(shards, disks), node) in nodes.iter().zip(1..) {
            metadata.apply(&[
                Record::Node { node, rack: None, endpoints: Vec::new() },
                Record::Shards { node, count: shards },
                Record::Disks { node, count: disks, offline: 0, lost: 0 },
            ]);
        }
        metadata
    }

    fn apply(&mut self, records: &[Record]) {
        self.image = self.image.apply(records).unwrap().image;
    }

    fn run<C: Command>(&mut self, command: C) -> C::Response {
        let session = Session::INTERNAL;
        let decision =
            command.decide(&mut CommandContext::new(&self.image, &self.config, &session, Mode::Apply));
        let decision = decision.unwrap();
        self.apply(&decision.records);
        decision.response
    }

    fn reshard(&mut self, shards: u32) {
        self.apply(&reshard_records(&self.image, shards));
    }

    /// Returns the number of a topic's replicas on each shard of a node that has some.
    fn shards(&self, topic: &str, node: i32) -> BTreeMap<u32, usize> {
        let mut counts = BTreeMap::new();
        let partitions = &self.image.topic(topic).unwrap().partitions;
        for replica in partitions.iter().filter_map(|partition| partition.replica_on(NodeId(node))) {
            *counts.entry(self.image.shard_of(replica).0).or_default() += 1;
        }
        counts
    }

    fn counts(&self, topic: &str, node: i32) -> Vec<usize> {
        self.shards(topic, node).into_values().collect()
    }

    /// Returns the number of shards of a node that have replicas of these topics.
    fn used_shards(&self, topics: &[&str], node: i32) -> usize {
        topics.iter().flat_map(|topic| self.shards(topic, node).into_keys()).collect::<BTreeSet<_>>().len()
    }

    fn replica(&self, topic: &str, index: usize) -> Replica {
        self.image.topic(topic).unwrap().partitions[index].replica_on(NodeId(1)).unwrap().clone()
    }

    fn change(&self, topic: &str, index: usize, to: u32) -> SlotChange {
        let Replica { log, slot, .. } = self.replica(topic, index);
        let leader_epoch = Some(self.image.partition_of(log).unwrap().1.leader_epoch);
        SlotChange { log, from: slot, leader_epoch, to: ShardId(to) }
    }

    fn reassign(&mut self, topic: &str, to: &[i32]) {
        let (topic, mut changes) = (self.image.topic(topic).unwrap(), PartitionChanges::new(&self.image));
        for partition in &topic.partitions {
            changes.update(
                topic.id,
                partition,
                partition.reassigned_to(to.iter().copied().map(NodeId).collect()),
            );
        }
        let records = changes.records;
        self.apply(&records);
    }
}

fn with_config(mut topic: CreateTopic, name: &'static str, value: &'static str) -> CreateTopic {
    topic.configs.push((Str::from(name), Some(Str::from(value))));
    topic
}

#[test]
fn each_topic_gets_its_own_shard_on_every_node() {
    let names = ["a", "b", "c", "d"];
    for partitions in [1, 2, 6, 64] {
        let mut metadata = Metadata::new(&[(4, 1), (8, 1), (16, 1)], &[]);
        for name in names {
            metadata.run(topic(name, partitions, 3));
        }
        for node in 1..=3 {
            assert!(names.iter().all(|name| metadata.counts(name, node) == [partitions as usize]));
            assert_eq!(metadata.used_shards(&names, node), 4, "{partitions} partitions on node {node}");
        }
    }
}

#[test]
fn topic_uses_every_online_disk_of_every_node() {
    let mut metadata = Metadata::new(&[(8, 1), (8, 2), (12, 4)], &[]);
    metadata.apply(&[Record::Disks { node: 3, count: 4, offline: 0b10, lost: 0 }]);
    metadata.run(topic("a", 12, 3));
    let disks =
        |node, count| metadata.shards("a", node).keys().map(|shard| shard % count).collect::<BTreeSet<_>>();
    assert_eq!([1, 2, 3].map(|node| metadata.counts("a", node)), [vec![12], vec![6, 6], vec![4, 4, 4]]);
    assert_eq!([disks(2, 2), disks(3, 4)], [[0, 1].into(), [0, 2, 3].into()]);
}

#[test]
fn followers_use_the_shard_of_their_leader_so_that_few_streams_are_needed() {
    let mut metadata = Metadata::new(&[(6, 2); 5], &[]);
    for number in 0..200 {
        metadata.run(topic(&format!("t{number}"), [1, 1, 1, 6, 700][number % 5], 3));
    }
    for (topic, partition) in metadata.image.partitions().filter(|(topic, _)| topic.partitions.len() != 6) {
        let shards: BTreeSet<_> =
            partition.replicas.iter().map(|replica| metadata.image.shard_of(replica)).collect();
        assert_eq!(shards.len(), 1, "{}-{}", topic.name.as_str(), partition.index);
    }
}

#[test]
fn leaders_of_single_partitions_use_all_shards() {
    let mut metadata = Metadata::new(&[(3, 1); 3], &[]);
    for number in 0..90 {
        metadata.run(topic(&format!("t{number}"), 1, 3));
    }
    let mut leaders = BTreeMap::<_, usize>::new();
    for (_, partition) in metadata.image.partitions() {
        *leaders.entry(metadata.image.address_of(&partition.replicas[0])).or_default() += 1;
    }
    assert!(leaders.len() == 9 && leaders.values().all(|count| *count <= 15), "{leaders:?}");
}

#[test]
fn large_topic_gets_more_shards_and_uses_added_cores() {
    let mut metadata = Metadata::new(&[(4, 1)], &[]);
    metadata.run(topic("medium", 66, 1));
    metadata.run(topic("large", 1_024, 1));
    assert_eq!([metadata.counts("medium", 1), metadata.counts("large", 1)], [vec![33; 2], vec![256; 4]]);
    metadata.reshard(16);
    assert_eq!([metadata.counts("medium", 1), metadata.counts("large", 1)], [vec![33; 2], vec![64; 16]]);
}

#[test]
fn added_partitions_and_reassigned_replicas_join_their_topic() {
    let mut metadata = Metadata::new(&[(4, 1), (4, 1), (4, 1)], &[]);
    let grow = |count| CreatePartitions { topic: Str::from("a"), count, assignments: None };
    metadata.run(topic("a", 3, 1));
    metadata.run(topic("b", 6, 1));
    metadata.run(grow(9));
    assert_eq!([1, 2, 3].map(|node| metadata.counts("a", node)), [[3]; 3]);
    let before = metadata.shards("a", 2);
    metadata.reassign("a", &[2]);
    assert_eq!(metadata.shards("a", 2), before.into_keys().map(|shard| (shard, 9)).collect());
}

#[test]
fn internal_and_memory_topics_stay_spread() {
    let mut metadata = Metadata::new(&[(5, 1)], &[]);
    metadata.run(topic(OFFSETS_TOPIC, 50, 1));
    metadata.run(with_config(topic("quotes", 5, 1), "durability", "memory"));
    metadata.run(CreatePartitions { topic: Str::from("quotes"), count: 10, assignments: None });
    assert_eq!([metadata.counts(OFFSETS_TOPIC, 1), metadata.counts("quotes", 1)], [[10; 5], [2; 5]]);
    let error = |topic| check_move(&metadata.image, metadata.replica(topic, 0).log, ShardId(4)).unwrap_err();
    assert_eq!([OFFSETS_TOPIC, "quotes"].map(error), [SlotError::InternalTopic, SlotError::MemoryTopic]);
}

#[test]
fn topics_are_spread_with_direct_listeners_or_without_the_setting() {
    for setting in [("listen", "direct"), ("auto.shard.balance.enable", "false")] {
        let mut metadata = Metadata::new(&[(4, 1)], &[setting]);
        metadata.run(topic("a", 8, 1));
        assert_eq!(metadata.counts("a", 1), [2; 4]);
        let error = check_move(&metadata.image, metadata.replica("a", 0).log, ShardId(3)).err();
        assert_eq!(error, (setting.0 == "listen").then_some(SlotError::DirectListeners));
    }
}

#[test]
fn packed_topics_stay_packed_and_apart_with_any_number_of_cores() {
    let names = ["a", "b", "c", "d", "e", "f"];
    let mut metadata = Metadata::new(&[(1, 1)], &[]);
    for name in names {
        metadata.run(topic(name, 6, 1));
    }
    for shards in [2, 16, 3, 7, 1, 6] {
        metadata.reshard(shards);
        assert!(names.iter().all(|name| metadata.counts(name, 1) == [6]));
        assert_eq!(metadata.used_shards(&names, 1), names.len().min(shards as usize));
    }
}

#[test]
fn without_the_setting_new_cores_spread_all_topics_but_pinned_ones() {
    let mut metadata = Metadata::new(&[(2, 1)], &[]);
    metadata.run(topic("a", 40, 1));
    metadata.run(with_config(topic("pinned", 4, 1), "shard.pinned", "true"));
    let name = "auto.shard.balance.enable".to_owned();
    metadata.apply(&[Record::BrokerConfig { node: None, name, value: Some("false".to_owned()) }]);
    metadata.reshard(4);
    assert_eq!([metadata.counts("a", 1), metadata.counts("pinned", 1)], [vec![10; 4], vec![4]]);
}

#[test]
fn added_disks_each_get_a_part_of_a_packed_topic() {
    let mut metadata = Metadata::new(&[(8, 1)], &[]);
    metadata.run(topic("a", 8, 1));
    metadata.apply(&rebalance_records(&metadata.image, 4));
    assert_eq!(metadata.shards("a", 1), (0..4).map(|shard| (shard, 2)).collect());
}

#[test]
fn doubling_the_disks_moves_nothing_onto_the_old_ones() {
    let mut metadata = Metadata::new(&[(4, 2); 3], &[]);
    metadata.run(topic("a", 24, 3));
    let slots = |metadata: &Metadata| (0..24).map(|index| metadata.replica("a", index).slot.0).collect();
    let before: Vec<_> = slots(&metadata);
    metadata.apply(&disk_split_records(&metadata.image, 4));
    assert_eq!(metadata.counts("a", 1), [6; 4]);
    assert!(before.iter().zip(slots(&metadata)).all(|(old, new)| old % 2 == new % 2));
}

#[test]
fn cluster_node_commits_the_slots_by_which_its_logs_were_placed() {
    let mut metadata = Metadata::new(&[(2, 1); 3], &[]);
    metadata.run(topic("a", 6, 3));
    let rebalanced = metadata.image.apply(&disk_split_records(&metadata.image, 2)).unwrap().image;
    // The node has not stored these changes.
    metadata.run(MoveReplicas(vec![metadata.change("a", 0, 1)]));
    metadata.run(topic("b", 6, 3));
    metadata.apply(&rebalanced_slot_records(&metadata.image, &rebalanced));
    assert_eq!([metadata.counts("a", 1), metadata.counts("b", 1)], [vec![3, 3], vec![6]]);
}

#[test]
fn direct_listeners_spread_packed_topics_and_their_leaders_once() {
    let mut metadata = Metadata::new(&[(3, 1); 3], &[]);
    metadata.run(topic("a", 9, 3));
    let direct = options(Path::new(""), 3, &[("listen", "direct")]).config;
    metadata.apply(&direct_listener_records(&metadata.image, &direct));
    assert_eq!(metadata.image.placement_loads(NodeId(1)), [4; 3]);
    assert_eq!(direct_listener_records(&metadata.image, &direct), []);
}

#[test]
fn moves_get_higher_slots_in_the_same_epoch_and_leave_other_nodes_alone() {
    let mut metadata = Metadata::new(&[(4, 1), (4, 1)], &[]);
    metadata.run(topic("a", 3, 2));
    let (before, followers) = (metadata.change("a", 0, 0), metadata.shards("a", 2));
    let changes = [(0, 3), (1, 3), (2, 1)].map(|(index, to)| metadata.change("a", index, to));
    assert_eq!(metadata.run(MoveReplicas(changes.into())), [3, 3, 1].map(|slot| Ok(ShardSlot(slot))));
    let back = [0, 2].map(|index| metadata.change("a", index, 0));
    assert_eq!(metadata.run(MoveReplicas(back.into())), [Ok(ShardSlot(4)); 2]);
    assert_eq!(metadata.change("a", 0, 0), SlotChange { from: ShardSlot(4), ..before });
    assert_eq!((metadata.image.shard_loads(), metadata.shards("a", 2)), (&[2, 0, 0, 1][..], followers));
}

#[test]
fn invalid_or_stale_move_is_rejected_without_affecting_the_others() {
    let mut metadata = Metadata::new(&[(4, 2), (4, 2)], &[]);
    metadata.run(topic("a", 1, 2));
    metadata.run(topic("b", 1, 2));
    let valid = metadata.change("a", 0, 2);
    let other = metadata.change("b", 0, (metadata.image.shard_of(&metadata.replica("b", 0)).0 + 2) % 4);
    let to = |shard| SlotChange { to: ShardId(shard), ..valid };
    for (change, error) in [
        (SlotChange { log: LogId(99), ..valid }, SlotError::NoReplica),
        (SlotChange { from: ShardSlot(4), ..valid }, SlotError::SlotChanged),
        (SlotChange { leader_epoch: Some(LeaderEpoch(7)), ..valid }, SlotError::EpochChanged),
        (to(0), SlotError::SameShard(ShardId(0))),
        (to(1), SlotError::OtherDisk { shard: ShardId(1), disk: 0 }),
        (to(4), SlotError::NoSuchShard { shard: ShardId(4), shards: 4 }),
        (other, SlotError::Duplicate),
    ] {
        let image = metadata.image.clone();
        let results = metadata.run(MoveReplicas(vec![other, change]));
        assert_eq!((results[0].is_ok(), results[1]), (true, Err(error)));
        assert_eq!(metadata.change("a", 0, 2), valid);
        metadata.image = image;
    }
}

#[test]
fn only_the_way_back_is_allowed_during_a_reassignment() {
    let mut metadata = Metadata::new(&[(2, 1), (2, 1)], &[]);
    metadata.run(topic("a", 1, 1));
    metadata.reassign("a", &[2]);
    let change = metadata.change("a", 0, 1);
    assert_eq!(metadata.run(MoveReplicas(vec![change])), [Err(SlotError::Reassigning)]);
    assert_eq!(
        metadata.run(MoveReplicas(vec![SlotChange { leader_epoch: None, ..change }])),
        [Ok(ShardSlot(1))]
    );
}
