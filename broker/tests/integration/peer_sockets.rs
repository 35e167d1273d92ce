//! The sockets between nodes, which must not grow with the pairs of shards that talk to each other.

use std::collections::BTreeSet;
use std::fs;

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::records::{Record, assert_topic_contains, random_bytes, send_all};
use testkit::{Broker, eventually};

const TOPIC: &str = "orders";
/// The counts share no factor, so the replicas of a spread topic form many different pairs of shards.
const SHARDS: [usize; 3] = [7, 5, 1];
const PARTITIONS: i32 = 70;
const SOCKETS_PER_SHARD_AND_PEER_MAX: usize = 8;

/// Returns the local and the remote address of each established connection of a node.
fn connections(node: &Broker) -> BTreeSet<(String, String)> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let targets: BTreeSet<_> =
        descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok()).collect();
    let table = fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).unwrap();
    let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| {
        row[3] == "01" && targets.contains(std::path::Path::new(&format!("socket:[{}]", row[9])))
    })
    .map(|row| (row[1].to_owned(), row[2].to_owned()))
    .collect()
}

#[test]
fn nodes_of_different_sizes_replicate_and_answer_over_few_sockets() {
    let settings = |node: usize| vec![format!("cores={}", SHARDS[node]), "min.insync.replicas=3".to_owned()];
    let mut nodes: [Broker; 3] = Broker::launch_cluster(settings);
    nodes.iter().for_each(Broker::wait_ready);
    let admin = Admin::new(&nodes[1]);
    admin.try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(3))).unwrap();
    eventually("all partitions have a leader", || admin.has_leaders(TOPIC, PARTITIONS));
    let mut random = fastrand::Rng::with_seed(1);
    let mut sent: Vec<Record> = (0..2 * PARTITIONS)
        .map(|number| Record::new(number % PARTITIONS, random_bytes(&mut random, 70_000)))
        .collect();
    send_all(nodes[1].bootstrap(), TOPIC, &[("enable.idempotence", "true")], &mut sent);
    // Each command arrives at a random shard, and asks all others.
    for node in nodes.iter().cycle().take(30) {
        let output = node.cli().run(&["discards"], "");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }

    let open = nodes.each_ref().map(connections);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        let is_shared =
            |(local, remote): &&(String, String)| open[other].contains(&(remote.clone(), local.clone()));
        let count = open[one].iter().filter(is_shared).count();
        let limit = SOCKETS_PER_SHARD_AND_PEER_MAX * SHARDS[one].min(SHARDS[other]);
        assert!((1..=limit).contains(&count), "nodes {one} and {other} share {count} sockets");
    }
    nodes[0].kill();
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}
