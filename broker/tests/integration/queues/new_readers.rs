//! Groups that read a topic, but have neither a queue nor an offset in one of its partitions yet.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use testkit::client::Client;
use testkit::records::{TIMEOUT, now_ms};
use testkit::share::*;
use testkit::{Broker, eventually, free_port};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire_rocketmq::{Command, Encoding, Fields, request_code, response_code};

use super::retention::{CHECK_OFTEN, EIGHT_DAYS_MS, await_retention, commit};
use super::start_cluster;

const CONSUMED: [(&str, &str); 1] = [("retention.consumed", "true")];
/// Consumed records, and the queue of a POP group that was reset, are each deleted within about a second.
const DELETION_TIME: Duration = Duration::from_secs(3);

fn log_start(group: &ShareGroup, partition_index: i32) -> i64 {
    let partitions = vec![ListOffsetsPartition { partition_index, timestamp: -2, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: group.topic.as_str().into(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    Client::connect(&group.leader(partition_index)).call(7, &request).topics[0].partitions[0].offset
}

/// Creates a topic, and returns a group on it that does not exist yet.
fn topic(broker: &Broker, name: &str, partitions: i32) -> ShareGroup {
    let (bootstrap, topic_id) =
        (broker.bootstrap().to_owned(), create_topic(broker.bootstrap(), name, partitions, &[]));
    ShareGroup { bootstrap, name: format!("{name}-workers"), topic: name.to_owned(), topic_id, partitions }
}

fn produce_expired(group: &ShareGroup, partition: i32) {
    let record = NewRecord { timestamp: now_ms() - EIGHT_DAYS_MS, ..new_record(b"job") };
    group.produce_records(partition, &[record]);
}

/// Accepts the first record of a partition, which must be the only available one of the topic.
fn accept_first(group: &ShareGroup, partition: i32) {
    let mut consumer = group.consumer_at(&group.leader(partition), "member");
    consumer.request.topics[0].partitions.retain(|it| it.partition_index == partition);
    assert_eq!(consumer.poll().len(), 1);
    assert_eq!(
        consumer.acknowledge_batches(partition, vec![batch(0..=0, &[ACCEPT])], false),
        ErrorCode::None
    );
}

/// Pops from one partition, and returns the response code.
fn pop(port: u16, partition: i32) -> i32 {
    let fields = Fields::default()
        .with("queueId", partition)
        .with("maxMsgNums", 1)
        .with("invisibleTime", 60_000)
        .with("pollTime", 1_000)
        .with("initMode", 0);
    call_rocketmq(port, request_code::POP_MESSAGE, fields)
}

/// Moves the POP group to an offset of partition 0.
fn reset(port: u16, offset: i64) {
    eventually("the offset is committed", || {
        let fields = Fields::default().with("queueId", 0).with("commitOffset", offset);
        call_rocketmq(port, request_code::UPDATE_CONSUMER_OFFSET, fields) == response_code::SUCCESS
    });
}

/// Sends a request about the topic `jobs` for the group `workers`, and returns the response code.
fn call_rocketmq(port: u16, code: i32, fields: Fields) -> i32 {
    let fields = fields.with("consumerGroup", "workers").with("topic", "jobs");
    let (mut frame, mut length) = (Vec::new(), [0; 4]);
    Command { fields, ..Command::new(code, Encoding::Json) }.encode_head(&mut frame);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&frame).unwrap();
    stream.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).unwrap();
    Command::decode(Bytes::from(frame)).unwrap().code
}

/// Starts a broker, and returns it with its RocketMQ port.
fn start_with_rocketmq() -> (Broker, u16) {
    let (kafka_port, port) = (free_port(), free_port());
    let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{kafka_port},ROCKETMQ://127.0.0.1:{port}");
    let broker = Broker::launch(kafka_port, None, &[], &[&listeners, CHECK_OFTEN]);
    broker.wait_ready();
    (broker, port)
}

#[test]
fn default_retention_waits_for_the_queue_of_an_added_partition() {
    let nodes = start_cluster(&[CHECK_OFTEN]);
    let (cli, jobs, plain) = (nodes[0].cli(), topic(&nodes[0], "jobs", 1), topic(&nodes[0], "events", 8));
    cli.ok(&format!("queue create {} --topic jobs", jobs.name));
    // A deletion delays the next sweep, which creates the queues of groups without members.
    cli.ok("topic create other");
    cli.ok("topic delete other --yes");
    cli.ok("topic add-partitions jobs 1");
    produce_expired(&jobs, 1);
    produce_expired(&plain, 5);
    eventually("a plain topic loses its records", || log_start(&plain, 5) == 1);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(log_start(&jobs, 1), 0);

    let jobs = ShareGroup { partitions: 2, ..jobs };
    jobs.initialize();
    accept_first(&jobs, 1);
    eventually("the finished record expires", || log_start(&jobs, 1) == 1);
}

#[test]
fn consumer_group_holds_back_the_partitions_in_which_it_has_no_offset() {
    let nodes = start_cluster(&[]);
    let workers = ShareGroup::create(&nodes[0], 2, &CONSUMED, &[]);
    commit(&workers, 1);
    for partition in [1, 0] {
        workers.produce(partition, 1);
        accept_first(&workers, partition);
    }
    eventually("the committed record is deleted", || log_start(&workers, 0) == 1);
    std::thread::sleep(DELETION_TIME);
    assert_eq!(log_start(&workers, 1), 0);
    nodes[0].cli().ok("group delete audit");
    eventually("the other record is deleted", || log_start(&workers, 1) == 1);
}

#[test]
fn subscribed_group_holds_back_deletion_before_its_first_commit() {
    let broker = Broker::spawn(&[]);
    let groups = [(); 3].map(|()| ShareGroup::create(&broker, 1, &CONSUMED, &[]));
    let [classic, modern, unread] = &groups;
    let call = |name: &str| ShareGroup { name: name.to_owned(), ..classic.clone() };

    let length = (classic.topic.len() as i16).to_be_bytes();
    let metadata = [b"\0\0\0\0\0\x01", &length[..], classic.topic.as_bytes(), b"\xff\xff\xff\xff"].concat();
    let join = JoinGroupRequest {
        group_id: "classic".into(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 60_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: metadata.into() }],
        ..Default::default()
    };
    eventually("the member has joined", || call("classic").call_coordinator(3, &join).error_code == 0);
    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: "modern".into(),
        member_id: "member".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec![modern.topic.as_str().into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    eventually("the member has joined", || call("modern").call_coordinator(1, &heartbeat).error_code == 0);

    for group in &groups {
        group.produce(0, 1);
        accept_first(group, 0);
    }
    eventually("a topic without subscribers loses its record", || log_start(unread, 0) == 1);
    std::thread::sleep(DELETION_TIME);
    assert_eq!((log_start(classic, 0), log_start(modern, 0)), (0, 0));
    let leave = ConsumerGroupHeartbeatRequest { member_epoch: -1, ..heartbeat };
    assert_eq!(call("modern").call_coordinator(1, &leave).error_code, 0);
    eventually("the record is deleted once the member has left", || log_start(modern, 0) == 1);
}

#[test]
fn default_retention_waits_for_a_pop_group_in_every_partition() {
    let (broker, port) = start_with_rocketmq();
    let jobs = topic(&broker, "jobs", 3);
    jobs.produce(1, 1);
    eventually("the group has popped", || pop(port, 1) == response_code::SUCCESS);
    await_retention(&broker);
    broker.cli().ok("topic add-partitions jobs 1");
    for partition in [0, 2, 3] {
        produce_expired(&jobs, partition);
    }
    await_retention(&broker);
    assert_eq!([0, 2, 3].map(|partition| log_start(&jobs, partition)), [0; 3]);
    assert_eq!(pop(port, 2), response_code::SUCCESS);
}

#[test]
fn default_retention_waits_for_a_pop_group_that_was_reset() {
    let (broker, port) = start_with_rocketmq();
    let jobs = topic(&broker, "jobs", 1);
    eventually("the group has a queue", || pop(port, 0) == response_code::POLLING_TIMEOUT);
    produce_expired(&jobs, 0);
    reset(port, 0);
    std::thread::sleep(DELETION_TIME);
    assert_eq!(log_start(&jobs, 0), 0);
    reset(port, 1);
    // Without a pop, an idle queue notices a reset only after a minute.
    assert_eq!(pop(port, 0), response_code::POLLING_TIMEOUT);
    eventually("the skipped record expires", || log_start(&jobs, 0) == 1);
}
