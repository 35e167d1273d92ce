//! Tests of clusters whose nodes differ in software version, listen mode, roles or settings.

use broker_metadata::version::{NEWEST, NEXT, NEXT_TOPIC};
use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use testkit::admin::Admin;
use testkit::programs::built_program;
use testkit::records::{TIMEOUT, assert_topic_contains, client_config};
use testkit::{Broker, eventually};

use crate::membership::{cluster_command_ok, create_and_fill_topic, produce};
use crate::mqtt_sessions::Fleet;
use crate::{PARTITIONS, TOPIC, cluster_command};

fn ready_with(settings: [&[&str]; 3]) -> [Broker; 3] {
    let nodes =
        Broker::launch_cluster(|node| settings[node].iter().map(|setting| (*setting).to_owned()).collect());
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}

/// Restarts a node as the next release, or else as the binary under test. Only the binary that Cargo builds for tests
/// has the next cluster version.
pub(crate) fn install(node: &mut Broker, is_next: bool) -> Result<(), String> {
    node.stop();
    node.unset("cluster.version.max");
    node.set_program(is_next.then(|| built_program().into()));
    if is_next {
        node.set(&format!("cluster.version.max={NEXT}"));
    }
    node.try_restart()
}

#[test]
fn rolling_upgrade_can_be_rolled_back_until_finalized() {
    let (mut nodes, create_gated) = (ready_with([&[]; 3]), format!("topic create {NEXT_TOPIC}"));
    let mut fleet = Fleet::configure(&mut nodes);
    for node in &mut nodes {
        install(node, false).unwrap();
        cluster_command_ok(node, &["wait"]);
    }
    let mut sent = create_and_fill_topic(&nodes[0]);
    fleet.create_sessions();
    for (step, (node, is_next)) in
        [(0, true), (1, true), (0, false), (2, true), (0, true)].into_iter().enumerate()
    {
        if step == 4 {
            let (code, output) = cluster_command(&nodes[1], &["upgrade"]);
            assert!(code == 1 && output.contains("Node 1 only supports versions up to"), "{output}");
            let error = nodes[1].cli().fails(&create_gated);
            assert!(error.contains("corelane cluster upgrade"), "{error}");
        }
        fleet.publish_during(|| {
            install(&mut nodes[node], is_next).unwrap();
            cluster_command_ok(&nodes[node], &["wait"]);
        });
        produce(&nodes[node], TOPIC, PARTITIONS, 12, &mut sent);
    }
    let status = cluster_command_ok(&nodes[0], &["status"]);
    assert!(
        status.contains(&format!("nodes, cluster version {NEWEST}"))
            && status.matches(&format!("supports cluster version {NEXT}")).count() == 3,
        "{status}"
    );
    fleet.publish_during(|| {
        assert!(cluster_command_ok(&nodes[2], &["upgrade"]).contains(&format!("cluster version {NEXT}")));
        assert!(cluster_command_ok(&nodes[0], &["upgrade"]).contains("nothing to upgrade"));
        nodes[0].cli().ok(&create_gated);
        for node in &mut nodes {
            node.kill();
            node.restart();
            cluster_command_ok(node, &["wait"]);
        }
    });
    fleet.verify();
    let error = install(&mut nodes[1], false).unwrap_err();
    assert!(error.contains("upgrade the node"), "{error}");
    let new_node = Broker::launch_joining(&[&nodes[0]], &[]);
    nodes[0].await_log("upgrade the node");
    new_node.await_log("upgrade the node");
    assert_topic_contains(nodes[0].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn witness_node_enables_failover_between_two_data_nodes() {
    let [mut first, second, witness] = ready_with([&[], &[], &["replicas=none"]]);
    let mut sent = create_and_fill_topic(&witness);
    assert!(cluster_command_ok(&first, &["status"]).contains("leader of 0, in ISR of 0; voter only"));
    assert!(cluster_command_ok(&first, &["balance", "--dry-run"]).contains("0 partitions"));
    assert!(Admin::new(&first).try_create(&NewTopic::new("three", 1, TopicReplication::Fixed(3))).is_err());

    assert!(cluster_command(&second, &["vote", "3", "--stop"]).1.contains("no failure"));
    cluster_command_ok(&second, &["vote", "1"]);
    first.kill();
    produce(&second, TOPIC, PARTITIONS, 60, &mut sent);
    assert_topic_contains(witness.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn direct_and_shared_listen_modes_can_be_mixed() {
    let direct = &["listen=direct", "cores=2"][..];
    let [mut first, mut second, third] = ready_with([direct, &[], direct]);
    let brokers = |node: &Broker| {
        let client: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
        let mut all: Vec<i32> = client
            .fetch_metadata(None, TIMEOUT)
            .unwrap()
            .brokers()
            .iter()
            .map(rdkafka::metadata::MetadataBroker::id)
            .collect();
        all.sort_unstable();
        all
    };
    let mut sent = create_and_fill_topic(&second);
    assert_eq!([brokers(&first), brokers(&second)], [[2, 1000, 1001, 3000, 3001]; 2]);
    assert_eq!(cluster_command_ok(&third, &["status"]).matches("leader of 2, in ISR of 6").count(), 3);
    first.kill();
    produce(&second, TOPIC, PARTITIONS, 60, &mut sent);
    first.unset("listen");
    first.restart();
    cluster_command_ok(&second, &["wait"]);
    second.stop();
    second.set("listen=direct");
    second.restart();
    cluster_command_ok(&second, &["wait"]);
    cluster_command_ok(&first, &["balance"]);
    assert_eq!(brokers(&third), [1, 2000, 3000, 3001]);
    produce(&first, TOPIC, PARTITIONS, 60, &mut sent);
    assert_topic_contains(third.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn follower_ignores_its_own_retention_setting() {
    let eager = &["log.retention.ms=1", "log.retention.check.interval.ms=50"][..];
    let [mut first, second, third] = ready_with([&[], &[], eager]);
    Admin::new(&first)
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 3, 2]])))
        .unwrap();
    Admin::new(&first).try_create(&NewTopic::new("own", 1, TopicReplication::Variable(&[&[3]]))).unwrap();
    let mut sent = Vec::new();
    produce(&first, TOPIC, 1, 10, &mut sent);
    produce(&first, "own", 1, 1, &mut Vec::new());
    eventually("retention runs on the partition that node 3 leads", || {
        third.log().contains("retention deleted segments")
    });
    cluster_command_ok(&first, &["wait"]);
    // Node 3 takes over, and node 2, the last in the replica list, follows it.
    first.stop();
    assert_topic_contains(second.bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn voters_can_be_chosen_manually_but_keep_fault_tolerance() {
    let nodes: [Broker; 4] = crate::start_cluster(&[]);
    let observers = || {
        let status = cluster_command(&nodes[1], &["status"]).1;
        status
            .lines()
            .filter(|line| line.contains("observer"))
            .map(|line| line.trim()[..1].to_owned())
            .collect::<String>()
    };
    cluster_command_ok(&nodes[1], &["vote", "4"]);
    cluster_command_ok(&nodes[1], &["vote", "1", "--stop"]);
    eventually("node 1 is an observer", || observers() == "1");
    assert!(cluster_command(&nodes[1], &["vote", "2", "--stop"]).1.contains("no failure"));
    cluster_command_ok(&nodes[1], &["remove", "3"]);
    eventually("node 1 is promoted to voter again", || observers().is_empty());
}

#[test]
fn node_that_cannot_serve_leads_no_partitions() {
    // With `listen=direct`, a shard of node 3 would have the broker ID 3001.
    let mut nodes = ready_with([&["node.id=1"], &["node.id=3001"], &["node.id=3"]]);
    let mut sent = create_and_fill_topic(&nodes[0]);
    nodes.iter_mut().for_each(Broker::kill);
    nodes[2].set("listen=direct");
    for node in &mut nodes {
        // All replicas restart, so the elections wait for the third one.
        node.set("leader.election.wait.ms=1000");
        node.relaunch(std::time::Duration::ZERO);
    }
    nodes[..2].iter().for_each(Broker::wait_ready);
    nodes[2].await_log("broker ids may conflict");
    produce(&nodes[0], TOPIC, PARTITIONS, 60, &mut sent);
    assert_topic_contains(nodes[0].bootstrap(), TOPIC, PARTITIONS, &sent);
}
