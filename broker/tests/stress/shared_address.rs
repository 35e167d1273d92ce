//! Tests that many ordinary clients at one address, as behind NAT, are served.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

use std::time::Duration;

use testkit::admin::Admin;
use testkit::records::now_ms;
use testkit::{Broker, eventually};
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire_client::Client;

const TOPIC: &str = "events";
const PARTITIONS: i32 = 200;

fn connect(broker: &Broker, client_id: &str) -> Client {
    Client::connect(broker.bootstrap(), client_id, Duration::from_secs(120)).unwrap()
}

/// Writes one record to every partition as a new idempotent producer, and returns the error codes.
fn produce(client: &mut Client) -> Vec<i16> {
    let init =
        client.call(4, &InitProducerIdRequest { transactional_id: None, ..Default::default() }).unwrap();
    let producer = Producer { id: init.producer_id, epoch: init.producer_epoch, base_sequence: 0 };
    let mut batch = BatchBuilder::new(Codec::None).producer(producer);
    batch.push(&NewRecord { timestamp: now_ms(), value: Some(b"x"), ..NewRecord::default() });
    let batch = batch.build().unwrap();
    let partition_data =
        (0..PARTITIONS).map(|index| PartitionProduceData { index, records: Some(batch.clone()) }).collect();
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 60_000, topic_data, ..Default::default() };
    let response = client.call(9, &request).unwrap();
    response.responses[0].partition_responses.iter().map(|partition| partition.error_code).collect()
}

/// Commits an offset for every partition, and returns the error codes.
fn commit(client: &mut Client, group: &str) -> Vec<i16> {
    let offset = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    let partitions = (0..PARTITIONS).map(offset).collect();
    let topics = vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
    let request = OffsetCommitRequest { group_id: Str::from(group), topics, ..Default::default() };
    let response = client.call(8, &request).unwrap();
    response.topics[0].partitions.iter().map(|partition| partition.error_code).collect()
}

/// The fleet needs more than the fixed minimums of `producer.state.bytes` and `groups.bytes`, so this test needs
/// a machine with 2 GiB of memory.
#[test]
fn fleet_at_one_address_is_served_with_default_limits() {
    const THREADS: usize = 10;
    let broker = Broker::spawn(&["cores=1", "offsets.topic.num.partitions=1"]);
    Admin::new(&broker).create_named(TOPIC, PARTITIONS);
    let is_ok = |codes: Vec<i16>| codes.iter().all(|code| *code == 0);
    let mut first = connect(&broker, "first");
    first.call(0, &FindCoordinatorRequest { key: "first".into(), ..Default::default() }).unwrap();
    eventually("the coordinator is ready", || is_ok(commit(&mut first, "first")));
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let broker = &broker;
            scope.spawn(move || {
                for name in (thread..1_100).step_by(THREADS).map(|number| format!("pod-{number}")) {
                    let mut client = connect(broker, &name);
                    assert!(is_ok(produce(&mut client)) && is_ok(commit(&mut client, &name)), "{name}");
                }
            });
        }
    });
}

#[test]
fn client_that_exhausts_transaction_memory_does_not_block_its_address() {
    let broker =
        Broker::spawn(&["cores=1", "transactions.bytes=1048576", "transaction.state.log.num.partitions=1"]);
    let init = |client_id: &str, id: &str| {
        let mut client = connect(&broker, client_id);
        client
            .call(1, &FindCoordinatorRequest { key: Str::from(id), key_type: 1, ..Default::default() })
            .unwrap();
        let transactional_id = Some(Str::from(id));
        let request =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
        client.call(4, &request).unwrap().error_code == 0
    };
    eventually("the coordinator is ready", || init("first", "first"));
    let accepted = (0..1_000).take_while(|number| init("greedy", &format!("{number:03000}"))).count();
    assert!((100..1_000).contains(&accepted), "{accepted}");
    // One client ID in a thousand shares its accounting with another, so one of these may be rejected.
    let served =
        (0..10).filter(|number| init(&format!("pod-{number}"), &format!("pod-{number:03000}"))).count();
    assert!(served >= 9, "{served}");
}
