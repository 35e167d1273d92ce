//! Tests of views on three nodes.

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::metrics::sum;
use testkit::records::{Record, client_config, poll, send_all};
use testkit::share::create_topic;
use testkit::{Broker, eventually};
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::metadata::{MetadataRequest, MetadataResponsePartition};

use crate::membership::cluster_command_ok;
use crate::{FAST_RETRY, TOPIC};

const VIEW: &str = "paid";

/// Starts three nodes in different racks, with a source of one partition on `replicas`, and its view.
fn start(replicas: &[i32]) -> [Broker; 3] {
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| vec![format!("broker.rack=rack-{node}")]);
    nodes.iter().for_each(Broker::wait_ready);
    Admin::new(&nodes[0])
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[replicas])))
        .unwrap();
    create_topic(nodes[0].bootstrap(), VIEW, -1, &[("view.source", TOPIC), ("view.filter", "tag = 'paid'")]);
    nodes
}

/// Produces 30 records, and returns those that the view shows.
fn produce(node: &Broker) -> Vec<Record> {
    let record = |number: usize| {
        let tag = ["new", "paid", "shipped"][number % 3];
        Record { headers: vec![("x-tag".to_owned(), Some(tag.into()))], ..Record::new(0, tag.into()) }
    };
    let mut records: Vec<_> = (0..30).map(record).collect();
    send_all(
        node.bootstrap(),
        TOPIC,
        &[&FAST_RETRY[..], &[("enable.idempotence", "true")]].concat(),
        &mut records,
    );
    records.retain(|record| record.value.as_deref() == Some(b"paid"));
    records
}

fn reader(node: &Broker, settings: &[(&str, &str)]) -> BaseConsumer {
    let settings =
        [&FAST_RETRY[..], &[("group.id", "readers"), ("enable.auto.commit", "false")], settings].concat();
    let consumer: BaseConsumer = client_config(node.bootstrap(), &settings).create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(VIEW, 0, Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    consumer
}

/// Returns the partition of the view, after checking that `node` reports the same for the source.
fn view_partition(node: &Broker) -> MetadataResponsePartition {
    let topics = Client::connect(node.bootstrap())
        .call(12, &MetadataRequest { topics: None, ..Default::default() })
        .topics;
    let [source, view] = [TOPIC, VIEW]
        .map(|name| &topics.iter().find(|topic| topic.name.as_deref() == Some(name)).unwrap().partitions);
    assert_eq!(view, source);
    view[0].clone()
}

#[test]
fn view_follows_its_source_through_reassignment_and_failover() {
    let mut nodes = start(&[1]);
    let status: serde_json::Value =
        serde_json::from_str(&cluster_command_ok(&nodes[0], &["status", "--json"])).unwrap();
    assert_eq!(status["partitions"].as_array().unwrap().len(), 1, "the view adds no partition");
    let consumer = reader(&nodes[0], &[]);
    let assert_consumed = |sent: Vec<Record>| assert_eq!(poll(&consumer, sent.len()), sent);
    assert_consumed(produce(&nodes[0]));

    for replicas in [vec![2], vec![2, 3, 1]] {
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.clone()) }];
        let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
        let response = Client::connect(nodes[0].bootstrap())
            .call(0, &AlterPartitionReassignmentsRequest { topics, ..Default::default() });
        assert_eq!(response.responses[0].partitions[0].error_code, 0);
        eventually("the view has moved", || {
            let partition = view_partition(&nodes[0]);
            (partition.leader_id, partition.isr_nodes.len()) == (2, replicas.len())
                && partition.replica_nodes == replicas
        });
        assert_consumed(produce(&nodes[0]));
    }

    nodes[1].kill();
    assert_consumed(produce(&nodes[0]));
    eventually("the view has a new leader", || [1, 3].contains(&view_partition(&nodes[0]).leader_id));
    nodes[1].restart();
    eventually("the restarted node is in sync", || view_partition(&nodes[1]).isr_nodes.len() == 3);
}

#[test]
fn follower_in_the_consumers_rack_serves_a_view() {
    let nodes = start(&[1, 2, 3]);
    let sent = produce(&nodes[0]);
    eventually("no shard is stale", || nodes.iter().all(|node| sum(node, "corelane_shards_stale") < 1.0));
    assert_eq!(poll(&reader(&nodes[0], &[("client.rack", "rack-1")]), sent.len()), sent);
    assert_eq!(
        nodes.each_ref().map(|node| sum(node, "corelane_fetch_read_bytes_total") > 0.0),
        [false, true, false]
    );
}
