//! Tests of applying record batches to a metadata image.

use broker_config::Settings;
use broker_config::ids::ShardId;

use super::*;
use crate::image::{LocalContext, LogStatus, Owner};
use crate::records::PartitionRecord;
use crate::records::tests::replicated;

fn empty() -> MetadataImage {
    let local = LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) };
    MetadataImage::empty(local).unwrap()
}

fn topic(number: u8, name: &str, partitions: i32, log: u64) -> Vec<Record> {
    let topic = [number; 16];
    let mut batch = vec![Record::Topic { topic, name: name.to_owned() }];
    batch.extend((0..partitions).map(|index| Record::Partition {
        topic,
        index,
        state: Box::new(PartitionRecord::new([(1, log + index as u64)], 0)),
    }));
    batch
}

#[test]
fn topic_is_indexed_by_name_id_log_and_order() {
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

/// Returns batches that create a wide topic and, in each round, change its configuration and add a partition
/// while another topic is created and deleted.
fn churn_batches(partitions: i32, rounds: i32) -> Vec<Vec<Record>> {
    let mut batches = vec![topic(1, "wide", partitions + rounds, 1)];
    let more = batches[0].split_off(1 + partitions as usize);
    for (round, partition) in more.into_iter().enumerate() {
        let (name, value) = ("retention.ms".to_owned(), Some(round.to_string()));
        batches.push(vec![Record::TopicConfig { topic: [1; 16], name, value: value.clone() }]);
        batches.push(vec![Record::BrokerConfig {
            node: None,
            name: "log.retention.bytes".to_owned(),
            value,
        }]);
        batches.extend([topic(2, "other", 1, 1_000_000 + round as u64), vec![partition]]);
        batches.push(vec![Record::RemoveTopic { topic: [2; 16] }]);
    }
    batches.push(topic(3, "other", 1, 2_000_000));
    batches
}

#[test]
fn replay_equals_applying_batches_one_by_one() {
    let batches = churn_batches(3, 5);
    let one_by_one = batches.iter().fold(empty(), |image, batch| image.apply(batch).unwrap().image);
    let [replayed, one_by_one] = [empty().replay(&batches).unwrap(), one_by_one].map(|image| {
        let image = image.refresh_topic_configs(usize::MAX).image;
        let topics: Vec<Topic> = image.topics().map(|topic| Topic::clone(topic)).collect();
        (image.version(), image.snapshot_records(), topics, image.accounted_bytes, image.partition_count())
    });
    assert_eq!(replayed, one_by_one);
}

fn set_retention(number: u8, value: &str) -> Record {
    Record::TopicConfig {
        topic: [number; 16],
        name: "retention.ms".to_owned(),
        value: Some(value.to_owned()),
    }
}

/// Returns batches that create the topics `t1` to `t250`, all with the same setting.
fn equal_topics() -> Vec<Vec<Record>> {
    let create = |number| {
        [topic(number, &format!("t{number}"), 1, u64::from(number)), vec![set_retention(number, "5")]]
            .concat()
    };
    (1..=250).map(create).collect()
}

#[test]
fn equal_overrides_are_shared_and_charged_once() {
    let image = empty().apply_all(&equal_topics()).unwrap().image;
    let [one, other] = ["t2", "t250"].map(|name| image.topic(name).unwrap());
    assert!(Arc::ptr_eq(&one.overrides, &other.overrides) && Arc::ptr_eq(&one.config, &other.config));
    assert_eq!(image.accounted_bytes - image.accounted_bytes(), 249 * 1_200);

    let altered = image.apply(&[set_retention(2, "6"), set_retention(3, "5")]).unwrap().image;
    assert_eq!(["t2", "t3"].map(|name| altered.topic(name).unwrap().config.retention_ms), [6, 5]);
    assert_eq!(altered.accounted_bytes(), image.accounted_bytes() + 1_200);
    let removals: Vec<_> = (1..=250).map(|number| Record::RemoveTopic { topic: [number; 16] }).collect();
    assert_eq!(altered.apply(&removals).unwrap().image.accounted_bytes(), 0);
}

#[test]
fn shared_configs_follow_a_broker_setting_wherever_it_is_replayed() {
    for position in [0, 150, 250] {
        let (mut batches, name) = (equal_topics(), "log.retention.bytes".to_owned());
        batches
            .insert(position, vec![Record::BrokerConfig { node: None, name, value: Some("7".to_owned()) }]);
        let image = empty().replay(&batches).unwrap().refresh_topic_configs(usize::MAX).image;
        assert_eq!(image.topics().filter(|topic| topic.config.retention_bytes == 7).count(), 250);
    }
}

#[test]
fn replay_accepts_an_invalid_value_only_if_it_is_replaced_later() {
    let mut batches = equal_topics();
    batches[0].push(set_retention(1, "soon"));
    assert!(empty().replay(&batches).is_err());
    batches.push(vec![set_retention(1, "8")]);
    assert_eq!(empty().replay(&batches).unwrap().topic("t1").unwrap().config.retention_ms, 8);
}

#[test]
fn replay_time_is_independent_of_topic_width() {
    let time = |partitions, rounds| {
        let (batches, started) = (churn_batches(partitions, rounds), std::time::Instant::now());
        empty().replay(&batches).unwrap();
        started.elapsed()
    };
    let (separate, combined) = (time(20_000, 1) + time(1, 2_000), time(20_000, 2_000));
    assert!(combined < 10 * separate, "combined run took {combined:?}, separate runs took {separate:?}");
}

#[test]
fn logs_of_deleted_topic_have_status_deleted() {
    let before = empty().apply(&topic(1, "a", 2, 1)).unwrap().image;
    let applied = before.apply(&[Record::RemoveTopic { topic: [1; 16] }]).unwrap();
    assert!(matches!(&applied.changes[..], [TopicChange::Removed(_)]));
    let after = applied.image;
    assert_eq!(after.log_status(LogId(2)), LogStatus::Deleted);
    assert_eq!(after.log_status(LogId(3)), LogStatus::NeverAllocated);
    assert_eq!(before.log_status(LogId(2)), LogStatus::Live);
    assert_eq!((after.topic_count(), after.partition_count()), (0, 0));
    assert!(before.topic("a").is_some(), "images are immutable");
    after.apply(&topic(2, "a", 1, 3)).unwrap();
}

#[test]
fn topic_config_reflects_topic_and_broker_overrides() {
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
    let mut batch = topic(1, "a", 1, 1);
    batch.push(set("segment.bytes", Some("2097152")));
    let image = empty().apply(&batch).unwrap().image.apply(&topic(2, "b", 1, 2)).unwrap().image;
    assert_eq!(image.topic("a").unwrap().config.segment_bytes, 2_097_152);
    assert!(Arc::ptr_eq(&image.topic("b").unwrap().config, image.default_config()));
    let applied = image.apply(&[broker(None, "5"), broker(Some(2), "6")]).unwrap();
    assert!(applied.changes.is_empty() && applied.image.has_stale_topics());
    let applied = applied.image.refresh_topic_configs(9);
    assert!(!applied.image.has_stale_topics());
    assert_eq!(applied.changes.len(), 2);
    assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 5);
    assert_eq!(applied.image.topic("b").unwrap().config.retention_ms, 5);
    let applied = applied.image.apply(&[set("retention.ms", Some("9")), broker(Some(1), "7")]).unwrap();
    let applied = applied.image.refresh_topic_configs(9);
    assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 9);
    assert_eq!(applied.image.topic("b").unwrap().config.retention_ms, 7);
    let applied = applied.image.apply(&[set("retention.ms", None), set("segment.bytes", None)]).unwrap();
    assert_eq!(applied.image.topic("a").unwrap().config.retention_ms, 7);
}

#[test]
fn broker_config_change_reaches_topics_in_steps() {
    let (count, step) = (25, 10);
    let named = |number: u8| topic(number, &format!("t{number:02}"), 1, u64::from(number));
    let image = (1..=count).fold(empty(), |image, number| image.apply(&named(number)).unwrap().image);
    let set_retention = |value: &str| Record::BrokerConfig {
        node: None,
        name: "log.retention.ms".to_owned(),
        value: Some(value.to_owned()),
    };
    let mut image = image.apply(&[set_retention("5")]).unwrap().image.refresh_topic_configs(step).image;
    let retention_of = |image: &MetadataImage, name: &str| image.topic(name).unwrap().config.retention_ms;
    assert_eq!((retention_of(&image, "t10"), retention_of(&image, "t11") == 5), (5, false));
    // Change the setting again and create a topic while the refresh is in progress.
    image = image.apply(&[set_retention("6")]).unwrap().image.apply(&named(99)).unwrap().image;
    let mut changed = Vec::new();
    while image.has_stale_topics() {
        let applied = image.refresh_topic_configs(step);
        changed.push(applied.changes.len());
        image = applied.image;
    }
    assert_eq!(changed, [10, 10, 5]);
    assert!(image.topics().all(|topic| topic.config.retention_ms == 6));
}

#[test]
fn inconsistent_records_are_rejected() {
    let image = empty().apply(&topic(1, "a", 1, 1)).unwrap().image;
    let bad = [
        topic(1, "b", 1, 2),
        topic(2, "a", 1, 2),
        topic(2, "b", 1, 1),
        topic(2, "b/", 1, 2),
        topic(3, "c", 1, 0),
        vec![Record::RemoveTopic { topic: [9; 16] }],
        vec![Record::Slot { topic: [1; 16], index: 1, node: 1, slot: 0 }],
        vec![Record::TopicConfig { topic: [9; 16], name: "x".into(), value: None }],
        vec![Record::Shards { node: 9, count: 1 }],
        vec![Record::TopicConfig { topic: [1; 16], name: "retention.ms".into(), value: Some("x".into()) }],
    ];
    for batch in bad {
        assert!(image.apply(&batch).is_err(), "{batch:?}");
    }
}

#[test]
fn creating_a_topic_does_not_copy_the_others() {
    let mut image = empty();
    let started = std::time::Instant::now();
    for number in 0..20_000_u64 {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&number.to_be_bytes());
        let batch = [
            Record::Topic { topic: id, name: format!("topic-{number}") },
            Record::Partition {
                topic: id,
                index: 0,
                state: Box::new(PartitionRecord::new([(1, number + 1)], 0)),
            },
        ];
        image = image.apply(&batch).unwrap().image;
    }
    // Copying a 20,000-entry map for each of 20,000 topics would take minutes.
    assert!(started.elapsed().as_secs() < 20, "{:?}", started.elapsed());
    assert_eq!(image.topic_count(), 20_000);
}

/// Returns an image with node 1, which has three shards, and a topic without partitions.
fn three_shard_image() -> MetadataImage {
    let node = Record::Node { node: 1, rack: None, endpoints: Vec::new() };
    empty().replay(&[vec![node, Record::Shards { node: 1, count: 3 }], topic(1, "a", 0, 0)]).unwrap()
}

fn with_partition(
    image: &MetadataImage,
    state: PartitionRecord,
) -> Result<MetadataImage, InconsistentMetadata> {
    Ok(image.apply(&[Record::Partition { topic: [1; 16], index: 0, state: Box::new(state) }])?.image)
}

#[test]
fn owner_is_local_shard_remote_node_or_leaderless() {
    let owner = |image: &MetadataImage| image.owner_of(&image.topic("a").unwrap().partitions[0]);
    let unknown = with_partition(&three_shard_image(), replicated()).unwrap();
    assert_eq!(owner(&unknown), Owner::Leaderless, "the leader's node is not live");
    let followed =
        unknown.apply(&[Record::Node { node: 2, rack: None, endpoints: Vec::new() }]).unwrap().image;
    assert_eq!((owner(&followed), followed.shard_loads()), (Owner::Node(NodeId(2)), &[0, 1][..]));
    let bump = PartitionRecord { leader: None, leader_epoch: 8, ..replicated() };
    let bumped = with_partition(&followed, bump.clone()).unwrap();
    assert_eq!(owner(&bumped), Owner::Leaderless);
    let elected = with_partition(&bumped, PartitionRecord { leader: Some(20), ..bump }).unwrap();
    assert_eq!((owner(&elected), elected.partition_count()), (Owner::Shard(ShardId(1)), 1));
    let with_two = elected.apply(&[Record::Shards { node: 1, count: 2 }]).unwrap().image;
    assert_eq!(
        (owner(&with_two), with_two.shard_loads()),
        (Owner::Leaderless, &[1][..]),
        "a new shard count bumps the leader epoch"
    );
}

#[test]
fn logs_are_live_while_referenced_and_ids_are_never_reused() {
    let before = with_partition(&three_shard_image(), replicated()).unwrap();
    assert!([19, 20, 23, 24].into_iter().all(|log| before.log_status(LogId(log)) == LogStatus::Live));
    let mut fewer = replicated();
    fewer.replicas.remove(0);
    let after = with_partition(&before, fewer).unwrap();
    assert_eq!(after.log_status(LogId(20)), LogStatus::Deleted);
    assert_eq!(after.shard_loads(), [0, 0]);
    assert_eq!(with_partition(&after, replicated()).unwrap_err().0, "log id 20 was already allocated");
    let deleted = before.apply(&[Record::RemoveTopic { topic: [1; 16] }]).unwrap().image;
    assert!((19..25).all(|log| deleted.log_status(LogId(log)) == LogStatus::Deleted));
}
