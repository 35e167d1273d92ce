//! The share coordinator and transfers: stored state without consumers, backups, and targets on other nodes.

use std::process::Command;
use std::time::{Duration, Instant};

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::share::*;
use testkit::{Broker, eventually, program, run_to_exit};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::record_batch::TimestampType;

use super::shared_broker;

const STATE_TOPIC: &str = "__share_group_state";
const COPY: (&str, &str) = ("errors.deadletterqueue.copy.record.enable", "true");
const ENABLE: (&str, &str) = ("errors.deadletterqueue.group.enable", "true");

/// Creates a dead-letter topic for `source` on the given node. Returns a group for it that has no queue yet.
fn create_target(broker: &Broker, source: &ShareGroup, node: i32, configs: &[(&str, &str)]) -> ShareGroup {
    let (topic, replicas) = (format!("dlq.{}", source.topic), [&[node][..]]);
    let new_topic = NewTopic::new(&topic, 1, TopicReplication::Variable(&replicas)).set(ENABLE.0, ENABLE.1);
    let new_topic = configs.iter().fold(new_topic, |new_topic, (name, value)| new_topic.set(name, value));
    Admin::new(broker).try_create(&new_topic).unwrap();
    source.configure(&[("errors.deadletterqueue.topic.name", &topic)]);
    ShareGroup { topic, ..source.clone() }
}

fn end_offset(group: &ShareGroup) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: group.topic.as_str().into(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    Client::connect(&group.leader(0)).call(7, &request).topics[0].partitions[0].offset
}

/// Creates a group on an existing topic with one partition.
fn join_topic(broker: &Broker, topic: &str, configs: &[(&str, &str)]) -> ShareGroup {
    let topics = Some(vec![MetadataRequestTopic { name: Some(topic.into()), ..Default::default() }]);
    let request = MetadataRequest { topics, ..Default::default() };
    let topic_id = Client::connect(broker.bootstrap()).call(12, &request).topics[0].topic_id;
    let (bootstrap, topic) = (broker.bootstrap().to_owned(), topic.to_owned());
    ShareGroup { bootstrap, name: String::new(), topic, topic_id, partitions: 1 }.another(configs)
}

#[test]
fn restarted_broker_runs_queues_that_no_client_asks_for() {
    let mut broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "1")], &[]);
    let target = create_target(&broker, &group, 1, &[]);
    broker.kill();
    broker.restart();
    group.produce(0, 3);
    eventually("the expired records are dead letters", || end_offset(&target) == 3);
}

#[test]
fn restored_backup_has_the_acknowledgements_from_before_it() {
    let mut broker = Broker::spawn(&["commit.log.bytes=8388608"]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 4);
    let (data, backup) = (broker.data_dir(), tempfile::tempdir().unwrap());
    let run_backup = |action: &str| {
        let mut command = Command::new(program());
        command.args(["backup", action]).arg(backup.path().join("backup")).arg("--data").arg(&data);
        let output = run_to_exit(&mut command);
        assert!(output.status.success(), "{output:?}");
    };
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(1..=2, ACCEPT), ErrorCode::None);
    run_backup("create");
    assert_eq!(consumer.acknowledge(3..=3, ACCEPT), ErrorCode::None);
    broker.kill();
    std::fs::remove_dir_all(&data).unwrap();
    run_backup("restore");
    broker.restart();
    assert_eq!(group.consumer("member").poll_offsets(), [(0, 2), (3, 2)]);
}

#[test]
fn compacted_target_takes_only_dead_letters_with_a_key() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let target = create_target(&broker, &group, 1, &[("cleanup.policy", "compact")]);
    group.produce_records(0, &[NewRecord { key: Some(b"key"), ..new_record(b"job") }]);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, REJECT), ErrorCode::None);
    eventually("the cause is reported", || group.stats().dead_letter_error.is_some());
    assert_eq!((group.stats().dead_letters_waiting, end_offset(&target)), (1, 0));
    group.configure(&[COPY]);
    eventually("the dead letter is written", || end_offset(&target) == 1);
}

#[test]
fn large_dead_letter_crosses_nodes_and_acknowledgements_outlive_a_paused_coordinator() {
    let nodes = Broker::launch_cluster::<3>(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    let large = ("max.message.bytes", "8000000");
    let (admin, source) = (Admin::new(&nodes[0]), unique_name("queue"));
    admin.try_create(&NewTopic::new(STATE_TOPIC, 1, TopicReplication::Variable(&[&[2, 3, 1]]))).unwrap();
    admin
        .try_create(&NewTopic::new(&source, 1, TopicReplication::Variable(&[&[1]])).set(large.0, large.1))
        .unwrap();
    let group = join_topic(&nodes[0], &source, &[COPY]);
    let target = create_target(&nodes[0], &group, 3, &[large, ("message.timestamp.type", "LogAppendTime")]);
    group.produce_records(0, &[new_record(&vec![7; 3 << 20]), new_record(b"job")]);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll().len(), 2);
    assert_eq!(consumer.acknowledge(0..=0, REJECT), ErrorCode::None);
    eventually("the dead letter is written", || group.stats().dead == 1);
    let mut reader = join_topic(&nodes[0], &target.topic, &[]).consumer("reader");
    let response = reader.fetch(Duration::from_secs(10));
    let header = batches(partitions(&response).next().unwrap())[0].header;
    assert!(header.size > 3 << 20 && header.attributes.timestamp_type() == TimestampType::LogAppendTime);

    nodes[1].pause();
    let started = Instant::now();
    assert_eq!(consumer.acknowledge(1..=1, ACCEPT), ErrorCode::None);
    println!("the acknowledgement took {:?}", started.elapsed());
    nodes[1].resume();
}
