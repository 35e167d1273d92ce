//! A quick check of replication. The `cluster` suite covers it in depth.

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::records::{Record, assert_topic_contains, random_bytes, send_all};
use testkit::{Broker, eventually};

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
