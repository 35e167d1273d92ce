//! Tests the placement of topics on shards, the commands that change it, and automatic moves.

use std::time::Duration;

use serde_json::Value;
use testkit::client::Client;
use testkit::disks::{SMALL_COMMIT_LOG, join};
use testkit::records::{Record, assert_topic_contains, now_ms, send_all};
use testkit::{Broker, Cli, Cluster, eventually, metrics};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

const AUTOMATIC: &str = "auto.shard.balance.enable=true";

/// Returns each shard of `node` that has replicas of the topic, with their number.
fn shards_on(cli: &Cli, topic: &str, node: u64) -> Vec<(u64, usize)> {
    let description = cli.json(&format!("topic shards {topic}"));
    let rows = description["shards"].as_array().unwrap().iter().filter(|row| row["node"] == node);
    rows.map(|row| (row["shard"].as_u64().unwrap(), row["partitions"].as_array().unwrap().len())).collect()
}

fn counts(cli: &Cli, topic: &str, node: u64) -> Vec<usize> {
    shards_on(cli, topic, node).into_iter().map(|(_, count)| count).collect()
}

fn moves(cli: &Cli, topic: &str) -> Vec<Value> {
    cli.json(&format!("topic moves {topic}")).as_array().unwrap().clone()
}

fn produce(bootstrap: &str, partitions: i32, sent: &mut Vec<Record>) {
    let value = sent.len().to_string().into_bytes();
    let mut records: Vec<_> =
        (0..partitions).map(|partition| Record::new(partition, value.clone())).collect();
    send_all(bootstrap, "orders", &[], &mut records);
    sent.extend(records);
}

#[track_caller]
fn rejects(cli: &Cli, line: &str, reason: &str) {
    let error = cli.fails(line);
    assert!(error.contains(reason), "{line}: {error}");
}

#[test]
fn topics_start_packed_and_stay_so_with_other_cores() {
    let mut broker = Broker::spawn(&[AUTOMATIC, "cores=2", SMALL_COMMIT_LOG]);
    let (cli, mut sent) = (broker.cli(), Vec::new());
    cli.ok("topic create orders payments -p 4");
    cli.ok("topic add-partitions orders 2");
    cli.ok("topic pin payments");
    produce(broker.bootstrap(), 6, &mut sent);
    for cores in [2, 3] {
        broker.kill();
        broker.restart_with_cores(cores);
        assert_eq!([shards_on(&cli, "orders", 1), shards_on(&cli, "payments", 1)], [[(0, 6)], [(1, 4)]]);
        assert_topic_contains(broker.bootstrap(), "orders", 6, &sent);
    }
    assert!(cli.ok("topic shards payments").contains("pinned"));
    cli.ok("topic unpin payments");
    assert_eq!(cli.json("topic shards payments")["pinned"], false);
    cli.ok("config set auto.shard.balance.enable=false");
    cli.ok("topic create spread -p 6");
    assert_eq!(counts(&cli, "spread", 1), [2, 2, 2]);
}

#[test]
fn operator_moves_spreads_and_packs_a_topic() {
    let mut broker = Broker::spawn(&[AUTOMATIC, "cores=3", SMALL_COMMIT_LOG]);
    let (cli, mut sent) = (broker.cli(), Vec::new());
    cli.ok("topic create orders -p 6");
    let steps: [(&str, &str, &[usize]); 4] = [
        ("move orders -p 5 --shard 2", "from shard 0 to shard 2 on node 1", &[5, 1]),
        ("spread orders", "moved 3 replicas", &[2, 2, 2]),
        ("spread orders", "moved 0 replicas", &[2, 2, 2]),
        ("pack orders", "moved 4 replicas", &[6]),
    ];
    for (command, message, expected) in steps {
        produce(broker.bootstrap(), 6, &mut sent);
        let output = cli.ok(&format!("topic {command}"));
        assert!(output.contains(message), "{output}");
        assert_eq!(counts(&cli, "orders", 1), expected);
    }
    let listed = moves(&cli, "orders");
    assert_eq!(
        (listed.len(), &listed[0]["partition"], &listed[0]["reason"]),
        (8, &5.into(), &"operator".into())
    );
    let counted = metrics::samples(&broker, "corelane_partition_moves_total");
    assert!(
        matches!(&counted[..], [(labels, 8.0)] if labels.contains(r#"reason="operator",outcome="moved""#))
    );
    assert_eq!(metrics::sum(&broker, "corelane_partition_move_pause_seconds_count") as u64, 8);
    broker.kill();
    broker.restart();
    assert_eq!(counts(&cli, "orders", 1), [6]);
    assert_topic_contains(broker.bootstrap(), "orders", 6, &sent);
}

#[test]
fn large_topic_is_spread_in_several_requests() {
    let broker = Broker::spawn(&[AUTOMATIC, "cores=10", SMALL_COMMIT_LOG]);
    let cli = broker.cli();
    cli.ok("topic create orders -p 320");
    assert_eq!(cli.json("topic spread orders")["moved"], 160);
    assert_eq!(counts(&cli, "orders", 1), [32; 10]);
}

#[test]
fn invalid_orders_are_explained() {
    let root = tempfile::tempdir().unwrap();
    let dirs = join(&[root.path().join("a"), root.path().join("b")]);
    let broker = Broker::spawn_in(Some(dirs.as_ref()), &[], &[AUTOMATIC, "cores=4", SMALL_COMMIT_LOG]);
    let cli = broker.cli();
    cli.ok("topic create orders -p 4");
    cli.ok("topic create quotes -p 4 -c durability=memory");
    cli.ok("topic create paid --view-of orders --filter paid");
    assert_eq!(shards_on(&cli, "orders", 1), [(0, 2), (1, 2)]);
    for (line, reason) in [
        ("move orders -p 0 --shard 0", "already on shard 0"),
        ("move orders -p 0 --shard 1", "shard 1 does not belong to disk 0"),
        ("move orders -p 0 --shard 4", "the node has shards 0 to 3"),
        ("move orders -p 4 --shard 2", "has partitions 0 to 3, but not 4"),
        ("move orders -p 0 --shard 2 --node 2", "Node 2 has no replica"),
        ("move quotes -p 0 --shard 2", "memory topics cannot move"),
        ("pack quotes", "memory topics cannot move"),
        ("spread orders --node 2", "Node 2 has no replica"),
        ("spread paid", "uses the shards of topic orders"),
        ("shards missing", "topic missing: the topic does not exist"),
    ] {
        rejects(&cli, &format!("topic {line}"), reason);
    }
    cli.ok("topic spread orders");
    assert_eq!(counts(&cli, "orders", 1), [1; 4]);
}

#[test]
fn direct_listeners_keep_topics_spread() {
    let broker = Broker::spawn(&[AUTOMATIC, "listen=direct"]);
    let cli = broker.cli();
    cli.ok("topic create orders -p 4");
    rejects(&cli, "topic pack orders", "listen=direct");
    assert_eq!(counts(&cli, "orders", 1), [2, 2]);
}

#[test]
fn restart_with_direct_listeners_spreads_a_packed_topic() {
    let (mut broker, mut sent) = (Broker::spawn(&[AUTOMATIC, "cores=2"]), Vec::new());
    broker.cli().ok("topic create orders -p 4");
    produce(broker.bootstrap(), 4, &mut sent);
    broker.kill();
    broker.set("listen=direct");
    broker.restart();
    assert_eq!(counts(&broker.cli(), "orders", 1), [2, 2]);
    assert_topic_contains(broker.bootstrap(), "orders", 4, &sent);
}

#[test]
fn any_node_orders_moves_of_leaders_and_followers() {
    let cluster = Cluster::start(3, &[AUTOMATIC, "cores=2"]);
    let (cli, mut sent) = (cluster.nodes[0].cli(), Vec::new());
    let all_counts = || [1, 2, 3].map(|node| counts(&cli, "orders", node));
    cli.ok("topic create orders -p 4 -r 3");
    assert_eq!(all_counts(), [[4]; 3]);
    produce(&cluster.bootstrap(), 4, &mut sent);
    assert_eq!(cli.json("topic spread orders --node 3")["moved"], 2);
    eventually("node 1 knows of the moves", || all_counts() == [vec![4], vec![4], vec![2, 2]]);
    produce(&cluster.bootstrap(), 4, &mut sent);
    eventually("all nodes have spread the topic", || cli.attempt("topic spread orders").is_ok());
    eventually("node 1 knows of the moves", || all_counts() == [[2, 2]; 3]);
    produce(&cluster.bootstrap(), 4, &mut sent);
    assert_eq!(moves(&cli, "").iter().filter(|entry| entry["error"].is_null()).count(), 6);
    assert_topic_contains(&cluster.bootstrap(), "orders", 4, &sent);
}

#[test]
fn orders_need_the_cluster_permission_and_are_audited() {
    let cluster = Cluster::secure(1, &[AUTOMATIC, "cores=2"]);
    let [admin, alice] = ["admin", "alice"].map(|user| cluster.cli_as(user));
    admin.ok("topic create orders secret -p 2");
    admin.ok("topic spread secret");
    admin.ok("acl allow alice all --topic orders");
    assert_eq!(counts(&alice, "orders", 1), [2]);
    for line in ["shards secret", "move orders -p 0 --shard 1", "spread orders", "pack orders", "moves"] {
        rejects(&alice, &format!("topic {line}"), "uthoriz");
    }
    admin.ok("acl allow alice alter --cluster");
    alice.ok("topic move orders -p 0 --shard 1");
    assert_eq!([moves(&alice, "").len(), moves(&admin, "").len()], [1, 2]);
    let log = cluster.logs();
    assert!(
        log.lines().any(|line| ["alice", "moved orders-0 to shard 1 on node 1"]
            .iter()
            .all(|word| line.contains(word)))
    );
}

/// Fills most of one client's part of the budget for idempotent producers. Unlike CPU time, that does not depend on
/// what else the machine is doing.
#[test]
fn shard_near_a_memory_limit_spreads_all_but_pinned_topics() {
    let broker = Broker::spawn(&[AUTOMATIC, "producer.state.bytes=1048576"]);
    let cli = broker.cli();
    cli.ok("topic create orders -p 64 -c shard.pinned=true");
    let used = || {
        let samples = metrics::samples(&broker, "corelane_memory_used_bytes");
        samples
            .iter()
            .filter(|(labels, _)| labels.contains("\"producers\""))
            .map(|(_, bytes)| bytes)
            .sum::<f64>()
    };
    let mut client = Client::connect(broker.bootstrap());
    let mut producers = 0;
    while used() < 430e3 {
        (producers + 1..=producers + 4).for_each(|id| produce_as(&mut client, id, 0));
        producers += 4;
    }
    // An unpinned topic would have moved after three samples.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(moves(&cli, "orders").len(), 0);
    cli.ok("topic unpin orders");
    eventually("the topic is spread", || moves(&cli, "orders").len() >= 28);
    assert!(
        moves(&cli, "orders").iter().all(|entry| entry["reason"] == "memory" && entry["error"].is_null())
    );
    assert!(counts(&cli, "orders", 1).iter().all(|count| (28..=36).contains(count)));
    produce_as(&mut client, producers, 1);
}

/// Writes the record with this sequence number to each of 64 partitions.
fn produce_as(client: &mut Client, id: i64, base_sequence: i32) {
    let partition = |index| {
        let mut builder = BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence });
        builder.push(&NewRecord { timestamp: now_ms(), value: Some(b"x"), ..Default::default() });
        PartitionProduceData { index, records: Some(builder.build().unwrap()) }
    };
    let partition_data = (0..64).map(partition).collect();
    let topic_data = vec![TopicProduceData { name: "orders".into(), partition_data, ..Default::default() }];
    let response =
        client.call(9, &ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..Default::default() });
    assert!(response.responses[0].partition_responses.iter().all(|partition| partition.error_code == 0));
}
