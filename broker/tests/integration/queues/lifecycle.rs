//! Queues through restarts, failovers, resets and the deletion of records, topics and groups.

use testkit::admin::Admin;
use testkit::client::Client;
use testkit::records::TIMEOUT;
use testkit::share::*;
use testkit::{Broker, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::delete_groups::DeleteGroupsRequest;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};

use super::{attempt, shared_broker, start_cluster};

pub(super) fn log_start_offset(group: &ShareGroup) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp: -2, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: group.topic.as_str().into(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    Client::connect(&group.bootstrap).call(7, &request).topics[0].partitions[0].offset
}

#[test]
fn confirmed_acknowledgements_and_backoffs_survive_a_crash() {
    let mut broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[("share.redelivery.backoff.ms", "600000")]);
    group.produce(0, 6);
    let mut consumer = group.consumer("member").limited_to(5);
    consumer.poll();
    let batches = vec![batch(1..=3, &[ACCEPT, RELEASE, REJECT])];
    assert_eq!(consumer.acknowledge_batches(0, batches, false), ErrorCode::None);
    broker.kill();
    broker.restart_with_cores(3);
    consumer.client = Client::connect(broker.bootstrap());
    assert_eq!(code(consumer.fetch(TIMEOUT).error_code), ErrorCode::ShareSessionNotFound);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll_offsets(), [(0, 2), (4, 2), (5, 1)]);
    assert_eq!((group.stats().in_backoff, group.stats().dead), (1, 1));
}

#[test]
fn shutdown_ends_waiting_fetches_and_is_not_a_failed_delivery() {
    let mut broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 2, &[], &[("share.delivery.count.limit", "1")]);
    (0..2).for_each(|partition| group.produce(partition, 1));
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll().len(), 2);
    let parked = std::thread::spawn(move || consumer.fetch(TIMEOUT * 5));
    eventually("the fetch waits", || group.stats().waiting_consumers == 1);
    broker.stop();
    assert_eq!(parked.join().unwrap().error_code, 0);
    broker.restart();
    assert!((0..2).all(|partition| group.describe(partition).lag == 1));
}

#[test]
fn key_order_survives_a_crash() {
    let mut broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[("share.ordering", "key")]);
    group.produce_records(
        0,
        &[b"a", b"b", b"a", b"b", b"b"].map(|key| NewRecord { key: Some(key), ..new_record(b"job") }),
    );
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll_offsets(), attempt(0..=1, 1));
    assert_eq!(consumer.acknowledge(1..=1, ACCEPT), ErrorCode::None);
    broker.kill();
    broker.restart();
    assert_eq!(group.consumer("member").poll_offsets(), [(0, 2), (3, 1)]);
}

#[test]
fn many_scattered_locks_survive_a_restart() {
    // `QUEUE_RECORDS=2000000` tests a million.
    let count: i64 = std::env::var("QUEUE_RECORDS").map_or(20_000, |count| count.parse().unwrap());
    let mut broker = Broker::spawn(&[]);
    let settings =
        [("share.partition.max.record.locks", "2000000"), ("share.record.lock.duration.ms", "3600000")];
    let group = ShareGroup::create(&broker, 1, &[], &settings);
    let mut consumer = group.consumer("member").limited_to(10_000);
    for first in (0..count).step_by(10_000) {
        group.produce(0, 10_000);
        assert_eq!(consumer.poll().len(), 10_000);
        let even = (first..first + 10_000).step_by(2).map(|offset| batch(offset..=offset, &[ACCEPT]));
        assert_eq!(consumer.acknowledge_batches(0, even.collect(), false), ErrorCode::None);
    }
    broker.kill();
    broker.restart();
    let (mut consumer, mut redelivered) = (group.consumer("next").limited_to(10_000), Vec::new());
    // A debug build takes long to load a million ranges.
    redelivered.extend(
        delivered(&consumer.fetch(TIMEOUT * 5))
            .iter()
            .map(|first| (first.record.offset, first.delivery_count)),
    );
    while redelivered.len() < count as usize / 2 {
        redelivered.extend(consumer.poll_offsets());
    }
    assert!(redelivered.into_iter().eq((1..count).step_by(2).map(|offset| (offset, 2))));
    consumer.assert_idle();
}

#[test]
fn next_leader_continues_after_the_confirmed_acknowledgements() {
    let mut nodes = start_cluster(&[]);
    let mut group = ShareGroup::create(&nodes[0], 1, &[], &[]);
    group.produce(0, 4);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(1..=2, ACCEPT), ErrorCode::None);
    let old_leader = group.leader(0);
    let leader = nodes.iter().position(|node| node.bootstrap() == old_leader).unwrap();
    nodes[(leader + 1) % 3].bootstrap().clone_into(&mut group.bootstrap);
    let redirect = group.consumer_at(&group.bootstrap, "member").fetch(TIMEOUT).node_endpoints.remove(0);
    assert_eq!(format!("{}:{}", redirect.host, redirect.port), old_leader);
    nodes[leader].kill();
    eventually("another node leads", || group.leader(0) != old_leader);
    assert_eq!(group.consumer("member").poll_offsets(), [(0, 2), (3, 2)]);
}

#[test]
fn deleted_records_are_finished_even_if_they_are_held() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 6);
    let mut consumer = group.consumer("member").limited_to(4);
    consumer.poll();
    Admin::new(&broker).delete_records(&group.topic, 0, 3).unwrap();
    assert_eq!(group.describe(0).start_offset, 3);
    assert_eq!(consumer.acknowledge(0..=3, RELEASE), ErrorCode::None);
    assert_eq!(consumer.poll_offsets(), [(3, 2), (4, 1), (5, 1)]);
}

#[test]
fn consumed_records_are_deleted_once_every_group_has_finished_them() {
    let broker = shared_broker();
    let fast = ShareGroup::create(&broker, 1, &[("retention.consumed", "true")], &[]);
    let slow = fast.another(&[]);
    fast.produce(0, 6);
    let (mut first, mut second) = (fast.consumer("member"), slow.consumer("member"));
    assert_eq!((first.poll().len(), second.poll().len()), (6, 6));
    assert_eq!(first.acknowledge(0..=5, ACCEPT), ErrorCode::None);
    assert_eq!(
        second.acknowledge_batches(0, vec![batch(0..=1, &[ACCEPT]), batch(3..=5, &[ACCEPT])], false),
        ErrorCode::None
    );
    eventually("records are deleted", || log_start_offset(&fast) > 0);
    assert_eq!(log_start_offset(&fast), 2);
    assert_eq!(second.acknowledge(2..=2, ACCEPT), ErrorCode::None);
    eventually("all records are deleted", || log_start_offset(&fast) == 6);
}

#[test]
fn new_group_with_default_settings_gets_the_backlog_that_it_would_delete() {
    let broker = shared_broker();
    let topic = unique_name("queue");
    let topic_id = create_topic(broker.bootstrap(), &topic, 1, &[("retention.consumed", "true")]);
    let bootstrap = broker.bootstrap().to_owned();
    let group = ShareGroup { bootstrap, name: unique_name("workers"), topic, topic_id, partitions: 1 };
    group.produce(0, 3);
    group.initialize();
    assert_eq!(group.consumer("member").poll_offsets(), attempt(0..=2, 1));
}

#[test]
fn added_partition_keeps_its_records_for_a_group_without_members() {
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let idle = ShareGroup::create(&broker, 1, &[("retention.consumed", "true")], &[]);
    // A deletion delays the next sweep, which creates the queues of groups without members.
    admin.delete(&admin.create("other", 1)).unwrap();
    let topics =
        vec![CreatePartitionsTopic { name: idle.topic.as_str().into(), count: 2, assignments: None }];
    let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
    assert_eq!(Client::connect(broker.bootstrap()).call(3, &request).results[0].error_code, 0);
    let idle = ShareGroup { partitions: 2, ..idle };
    let fast = idle.another(&[]);
    fast.produce(1, 3);
    let mut consumer = fast.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge_batches(1, vec![batch(0..=2, &[ACCEPT])], false), ErrorCode::None);
    std::thread::sleep(std::time::Duration::from_millis(2_100));
    idle.initialize();
    assert_eq!(idle.consumer("member").poll_offsets(), attempt(0..=2, 1));
}

#[test]
fn retention_consumed_is_rejected_where_records_must_not_be_deleted() {
    let broker = shared_broker();
    let compacted = ShareGroup::create(&broker, 1, &[("cleanup.policy", "compact")], &[]);
    for topic in [compacted.topic.as_str(), "__consumer_offsets"] {
        let setting = [("retention.consumed", "true")];
        assert_eq!(
            try_set_configs(broker.bootstrap(), 2, topic, &setting),
            ErrorCode::InvalidConfig,
            "{topic}"
        );
    }
}

#[test]
fn reset_voids_the_locks_of_acquired_records() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 4);
    let mut consumer = group.consumer("member");
    consumer.poll();
    let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 2 }];
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: group.topic.as_str().into(), partitions }];
    let request =
        AlterShareGroupOffsetsRequest { group_id: group.name.as_str().into(), topics, ..Default::default() };
    assert_eq!(group.call_coordinator(0, &request).responses[0].partitions[0].error_code, 0);
    assert_eq!(consumer.acknowledge(2..=3, ACCEPT), ErrorCode::InvalidRecordState);
    assert_eq!(consumer.poll_offsets(), attempt(2..=3, 1));
}

#[test]
fn recreated_group_and_topic_start_afresh() {
    let broker = shared_broker();
    let mut group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 2);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::None);
    let request = DeleteGroupsRequest { groups_names: vec![group.name.as_str().into()] };
    assert_eq!(group.call_coordinator(2, &request).results[0].error_code, 0);
    assert_eq!(consumer.acknowledge(1..=1, ACCEPT), ErrorCode::UnknownTopicOrPartition);
    group.configure(&[("share.auto.offset.reset", "earliest")]);
    group.initialize();
    assert_eq!(consumer.poll_offsets(), attempt(0..=1, 1));

    let parked = std::thread::spawn(move || (consumer.fetch(TIMEOUT * 5), consumer));
    eventually("the fetch waits", || group.stats().waiting_consumers == 1);
    Admin::new(&broker).delete(&group.topic).unwrap();
    let (response, mut consumer) = parked.join().unwrap();
    assert!(code(response.responses[0].partitions[0].error_code).is_retriable());
    group.topic_id = create_topic(broker.bootstrap(), &group.topic, 1, &[]);
    group.initialize();
    group.produce(0, 1);
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::UnknownTopicId);
    assert_eq!(group.consumer("member").poll_offsets(), [(0, 1)]);
}

#[test]
fn acknowledgement_is_not_confirmed_without_a_majority() {
    let nodes = start_cluster(&[]);
    let group = ShareGroup::create(&nodes[0], 1, &[], &[]);
    group.produce(0, 1);
    let (leader, mut consumer) = (group.leader(0), group.consumer("member"));
    consumer.poll();
    nodes.iter().filter(|node| node.bootstrap() != leader).for_each(Broker::pause);
    let code = consumer.acknowledge(0..=0, ACCEPT);
    assert!(matches!(code, ErrorCode::RequestTimedOut | ErrorCode::NotLeaderOrFollower), "{code:?}");
}
