//! The place of a partition on its nodes, from which its shard follows ([`Place::shard`]).
//!
//! Places are counted up for each leading node, so they are even over any number of cores. Numbers are left out where that keeps the
//! shards of today even: first over a topic, then over their whole load, which deletions change. Decision 0020.

use std::collections::{BTreeMap, BTreeSet};

use crate::control::limits::UNEVEN_ONE_IN;
use crate::ids::{NodeId, Place, ShardId};
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::records::Record;

/// Gives places to the new partitions of one topic.
pub struct Placer<'a> {
    image: &'a MetadataImage,
    topic: Option<&'a Topic>,
    by_leader: BTreeMap<NodeId, Vec<Load>>,
}

/// One shard of a leading node.
struct Load {
    of_topic: u32,
    total: u32,
    next: Place,
}

impl<'a> Placer<'a> {
    /// For a topic that has the partitions of `topic` already.
    pub fn new(image: &'a MetadataImage, topic: Option<&'a Topic>) -> Self {
        Self { image, topic, by_leader: BTreeMap::new() }
    }

    /// The place of one more partition that this node is to lead: on the shard that is `wanted`, or on the one that has least.
    pub fn next(&mut self, leader: NodeId, wanted: Option<ShardId>) -> Place {
        let loads = self.by_leader.entry(leader).or_insert_with(|| loads(self.image, self.topic, leader));
        let shards = loads.len();
        let least = || (0..shards).min_by_key(|&shard| (loads[shard].of_topic, loads[shard].total, shard));
        let shard = wanted.map(ShardId::index).or_else(least).unwrap_or(0);
        let load = &mut loads[shard];
        let place = load.next;
        *load =
            Load { of_topic: load.of_topic + 1, total: load.total + 1, next: Place(place.0 + shards as u64) };
        assert!(place.shard(shards as u32).index() == shard);
        place
    }
}

fn loads(image: &MetadataImage, topic: Option<&Topic>, node: NodeId) -> Vec<Load> {
    let shards = u64::from(image.node(node).map_or(1, |node| node.shards.max(1)));
    let from = image.next_place(node).0;
    let totals = if node == image.local_node() { image.shard_loads() } else { &[] };
    let load = |shard: u64| Load {
        of_topic: 0,
        total: totals.get(shard as usize).copied().unwrap_or(0),
        next: Place(from + (shard + shards - from % shards) % shards),
    };
    let mut loads: Vec<Load> = (0..shards).map(load).collect();
    for replica in topic.iter().flat_map(|topic| &topic.partitions).filter_map(|each| each.replica_on(node)) {
        loads[replica.place.shard(shards as u32).index()].of_topic += 1;
    }
    loads
}

/// The records with which this node gets another number of shards. That is one, unless its places are shared, as those of version 1,
/// which were shards, or would be uneven: deletions may leave any pattern. Then they are counted up anew.
pub fn for_shards(image: &MetadataImage, shards: u32) -> Vec<Record> {
    let local = image.local_node();
    let own = || {
        let all = image.topics().flat_map(|topic| topic.partitions.iter().map(move |each| (topic, each)));
        all.filter_map(|(topic, each)| Some((topic, each.index, each.replica_on(local)?.place)))
    };
    let (mut loads, mut places) = (vec![0_usize; shards.max(1) as usize], BTreeSet::new());
    for (_, _, place) in own() {
        loads[place.shard(shards).index()] += 1;
        places.insert(place);
    }
    let total: usize = loads.iter().sum();
    let even = total.div_ceil(loads.len());
    let mut records = vec![Record::Shards { node: local.0, count: shards }];
    if places.len() < total || loads.iter().any(|load| *load > even + even / UNEVEN_ONE_IN) {
        let moved = own().zip(0..).filter(|((_, _, was), place)| was.0 != *place);
        records.extend(moved.map(|((topic, index, _), place)| Record::Place {
            topic: topic.id.0,
            index,
            node: Some(local.0),
            place,
        }));
    }
    records
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Settings;
    use crate::metadata::image::Local;
    use crate::metadata::records::PartitionRecord;

    fn node_of(shards: u32) -> MetadataImage {
        let local = Local { node: NodeId(1), settings: Arc::new(Settings::default()) };
        let node = Record::Node { node: 1, rack: None, endpoints: Vec::new() };
        let records = [node, Record::Shards { node: 1, count: shards }];
        MetadataImage::empty(local).unwrap().apply(&records).unwrap().image
    }

    fn with_topic(image: &MetadataImage, number: u8, places: &[u64]) -> MetadataImage {
        let (topic, first) = ([number; 16], image.next_log().0);
        let mut records = vec![Record::Topic { topic, name: format!("t{number}") }];
        records.extend(places.iter().zip(0..).map(|(place, index)| {
            let state = PartitionRecord::new([(1, first + index as u64)], *place);
            Record::Partition { topic, index, state: Box::new(state) }
        }));
        image.apply(&records).unwrap().image
    }

    fn with_placed(image: &MetadataImage, number: u8, partitions: usize) -> MetadataImage {
        let mut placer = Placer::new(image, None);
        let places: Vec<u64> = (0..partitions).map(|_| placer.next(NodeId(1), None).0).collect();
        with_topic(image, number, &places)
    }

    fn without(image: &MetadataImage, number: u8) -> MetadataImage {
        image.apply(&[Record::RemoveTopic { topic: [number; 16] }]).unwrap().image
    }

    #[test]
    fn another_number_of_cores_needs_no_record_of_a_partition_also_after_topics_came_and_went() {
        let mut image = node_of(3);
        for number in 1..200 {
            image = with_placed(&image, number, 1 + usize::from(number) % 7);
            if number > 100 {
                image = without(&image, number - 100);
            }
        }
        for shards in 1..9 {
            assert_eq!(for_shards(&image, shards), [Record::Shards { node: 1, count: shards }]);
        }
    }

    #[test]
    fn topics_that_are_deleted_at_once_do_not_push_the_others_onto_one_shard() {
        let mut image = node_of(2);
        for number in 1..=20 {
            image = with_placed(&without(&with_placed(&image, 99, 1), 99), number, 1);
        }
        assert_eq!(image.shard_loads(), [10, 10]);
    }

    #[test]
    fn places_that_were_shards_are_counted_up_anew_once() {
        let old = with_topic(&node_of(2), 1, &[0, 1].repeat(12));
        let image = old.apply(&for_shards(&old, 4)).unwrap().image;
        assert_eq!(image.shard_loads(), [6; 4]);
        assert!((1..25).all(|shards| for_shards(&image, shards).len() == 1));
        // No shard would have much more than its part, and one would have nothing.
        let old = with_topic(&node_of(8), 1, &[0, 1, 2, 3, 4, 5, 6, 7].repeat(90));
        assert_eq!(old.apply(&for_shards(&old, 9)).unwrap().image.shard_loads(), [80; 9]);
    }
}
