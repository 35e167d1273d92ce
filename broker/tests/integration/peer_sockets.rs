//! The sockets between nodes, which must not grow with the pairs of shards that talk to each other.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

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

/// Returns the first pair of nodes that has no socket or too many, with their number.
fn excess(nodes: &[Broker; 3]) -> Option<(usize, usize, usize)> {
    let open = nodes.each_ref().map(connections);
    [(0, 1), (0, 2), (1, 2)].into_iter().find_map(|(one, other)| {
        let is_shared =
            |(local, remote): &&(String, String)| open[other].contains(&(remote.clone(), local.clone()));
        let count = open[one].iter().filter(is_shared).count();
        let limit = SOCKETS_PER_SHARD_AND_PEER_MAX * SHARDS[one].min(SHARDS[other]);
        (!(1..=limit).contains(&count)).then_some((one, other, count))
    })
}

fn start_cluster(setting: &str) -> [Broker; 3] {
    let nodes = Broker::launch_cluster(|node| vec![format!("cores={}", SHARDS[node]), setting.to_owned()]);
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}

/// Creates the topic, and sends two records of `bytes` to each partition.
fn fill_topic(node: &Broker, bytes: usize) -> Vec<Record> {
    let admin = Admin::new(node);
    admin.try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(3))).unwrap();
    eventually("all partitions have a leader", || admin.has_leaders(TOPIC, PARTITIONS));
    let mut random = fastrand::Rng::with_seed(1);
    let mut sent: Vec<Record> = (0..2 * PARTITIONS)
        .map(|number| Record::new(number % PARTITIONS, random_bytes(&mut random, bytes)))
        .collect();
    send_all(node.bootstrap(), TOPIC, &[("enable.idempotence", "true")], &mut sent);
    sent
}

#[test]
fn nodes_of_different_sizes_replicate_and_answer_over_few_sockets() {
    let mut nodes = start_cluster("min.insync.replicas=3");
    let sent = fill_topic(&nodes[1], 70_000);
    // Each command arrives at a random shard, and asks all others.
    for node in nodes.iter().cycle().take(30) {
        let output = node.cli().run(&["discards"], "");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    assert_eq!(excess(&nodes), None);
    nodes[0].kill();
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn raising_the_cluster_version_closes_the_excess_sockets() {
    let mut nodes = start_cluster("cluster.version.max=27");
    let sent = fill_topic(&nodes[1], 100);
    for node in &mut nodes {
        node.kill();
        node.unset("cluster.version.max");
        node.relaunch(Duration::ZERO);
    }
    nodes.iter().for_each(Broker::wait_ready);
    eventually("a socket for each stream", || excess(&nodes).is_some_and(|(.., count)| count > 0));
    eventually("the upgrade", || nodes[1].cli().attempt("cluster upgrade").is_ok());
    eventually("few sockets", || excess(&nodes).is_none());
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}
