//! A quick check of replication. The `cluster` suite covers it in depth.

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::disks::{partitions_where, produce};
use testkit::faults::Faults;
use testkit::records::{Record, assert_topic_contains, random_bytes, send_all};
use testkit::{Broker, eventually};
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};

const TOPIC: &str = "orders";
/// With one partition per node, the killed node is the leader of one.
const PARTITIONS: i32 = 3;

#[test]
fn acknowledged_records_survive_kill_of_a_leader() {
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|_| vec!["min.insync.replicas=2".to_owned()]);
    nodes.iter().for_each(Broker::wait_ready);
    let admin = Admin::new(&nodes[1]);
    admin.try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(3))).unwrap();
    eventually("all partitions have a leader", || admin.has_leaders(TOPIC, PARTITIONS));
    let bootstrap = nodes[1].bootstrap().to_owned();
    let mut random = fastrand::Rng::with_seed(1);
    let mut produce = || {
        let mut records: Vec<Record> =
            (0..60).map(|number| Record::new(number % PARTITIONS, random_bytes(&mut random, 300))).collect();
        send_all(&bootstrap, TOPIC, &[("enable.idempotence", "true")], &mut records);
        records
    };

    let mut sent = produce();
    nodes[0].kill();
    sent.extend(produce());

    assert_topic_contains(&bootstrap, TOPIC, PARTITIONS, &sent);
}

#[test]
fn last_other_replica_outlasts_its_node_until_the_remaining_one_is_verified() {
    let faults = Faults::none();
    let [mut first, mut second, third] =
        Broker::launch_cluster_with(|port| (port, faults.env()), &["min.insync.replicas=1"]);
    [&first, &second, &third].into_iter().for_each(Broker::wait_ready);
    let layout = TopicReplication::Variable(&[&[1, 2], &[1, 2]]);
    Admin::new(&third).try_create(&NewTopic::new(TOPIC, 2, layout)).unwrap();
    let mut sent = produce(&first, TOPIC, 0..2);
    // The stop writes the records to segments, which the verification then has to open.
    first.stop();
    first.restart();
    eventually("the node has rejoined both ISRs", || {
        partitions_where(&first, TOPIC, |partition| partition.isr_nodes.len() == 2) == [0, 1]
    });
    sent.extend(produce(&first, TOPIC, 0..2));
    faults.set(&["open */topics/orders-0-*.log EMFILE"]);

    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![1]) }];
    let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
    let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
    let response = Client::connect(first.bootstrap()).call(0, &request);
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
    second.kill();
    // This succeeds once the failed node has left the ISR of the partition that is not being reassigned.
    sent.extend(produce(&first, TOPIC, [1]));
    let reduced = || partitions_where(&first, TOPIC, |partition| partition.replica_nodes == [1]);
    assert!(reduced().is_empty(), "a replica was deleted before the other was verified");

    faults.set(&[]);
    eventually("the reassignment is complete", || reduced() == [0]);
    assert_topic_contains(first.bootstrap(), TOPIC, 2, &sent);
}
