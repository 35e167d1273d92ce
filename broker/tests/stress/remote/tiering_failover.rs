//! Tiered partitions whose leader changes, cleanly or not.

use std::time::Duration;

use rdkafka::producer::Producer as _;
use testkit::client::Client;
use testkit::tiering::{
    FAST, TIERED, assert_records, let_tiering_run, lines, objects, produce, start_tiered, status, wait_for,
    wait_for_nodes,
};
use testkit::{Bucket, Cluster, LONG_TIMEOUT, eventually_within, records};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::elect_leaders::ElectLeadersRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

/// Returns the indexes of the leader and of the ISR members of a topic's first partition, as a node reports them.
fn leader_and_isr(cluster: &Cluster, node: usize, topic: &str) -> Option<(usize, Vec<usize>)> {
    let producer = records::producer(cluster.nodes[node].bootstrap(), &[]);
    let metadata = producer.client().fetch_metadata(Some(topic), Duration::from_secs(5)).ok()?;
    let (partition, index) =
        (metadata.topics().first()?.partitions().first()?, |id: &i32| usize::try_from(id - 1).ok());
    Some((index(&partition.leader())?, partition.isr().iter().filter_map(index).collect()))
}

/// Holds elections of the given type, where 1 is unclean, until `node` leads the topic.
fn elect(cluster: &Cluster, node: usize, topic: &str, election_type: i8) {
    eventually_within(LONG_TIMEOUT, "the node leads", || {
        let request = ElectLeadersRequest { election_type, topic_partitions: None, timeout_ms: 1000 };
        Client::connect(cluster.nodes[node].bootstrap()).call(2, &request);
        leader_and_isr(cluster, node, topic).is_some_and(|(leader, _)| leader == node)
    });
}

/// Sends the first batch of an idempotent producer to topic `t`, and returns its offset.
fn send_idempotent(cluster: &Cluster, node: usize, timestamp: i64) -> i64 {
    let mut builder = BatchBuilder::new(Codec::None).producer(Producer { id: 7, epoch: 0, base_sequence: 0 });
    builder.push(&NewRecord { timestamp, value: Some(b"30"), ..NewRecord::default() });
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(builder.build().unwrap()) }];
    let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 5000, topic_data, ..Default::default() };
    let mut offset = -1;
    eventually_within(LONG_TIMEOUT, "the batch is acknowledged", || {
        let response = Client::connect(cluster.nodes[node].bootstrap()).call(9, &request);
        offset = response.responses[0].partition_responses[0].base_offset;
        offset >= 0
    });
    offset
}

#[test]
fn replaced_node_gets_timers_message_ids_and_producers_without_the_remote_records() {
    let bucket = Bucket::new();
    let (mut cluster, cli) = start_tiered(3, &bucket);
    let (node, timestamp) = (leader_and_isr(&cluster, 0, "t").unwrap().0, records::now_ms());
    assert_eq!(send_idempotent(&cluster, node, timestamp), 30);
    wait_for(&cli, "t", "local_start", 31);
    cli.ok("topic alter t -c delay.enable=true -c dedup.window.ms=1h");
    for (offset, option) in [(31, "--msg-id once"), (32, "--half shop"), (33, "--delay 1h")] {
        cli.ok_with_input(&format!("produce t {option}"), &lines(offset..offset + 1));
        wait_for(&cli, "t", "claimed_end", offset + 1);
    }

    wait_for_nodes(&cli, 3, "ok");
    cluster.nodes[node].kill();
    produce(&cli, "t", 34..40);
    wait_for(&cli, "t", "claimed_end", 40);
    std::fs::remove_dir_all(cluster.nodes[node].data_dir()).unwrap();
    cli.ok(&format!("cluster replace {}", node + 1));
    cluster.nodes[node].restart();
    elect(&cluster, node, "t", 0);
    wait_for_nodes(&cli, 3, "ok");

    assert_eq!(send_idempotent(&cluster, node, timestamp), 30);
    cli.ok_with_input("produce t --msg-id once", "999");
    cli.ok("topic alter t -c dedup.window.ms=0");
    let_tiering_run();
    assert_eq!(status(&cli, "t")["local_start"], 31);
    cli.ok("half commit t-0-32");
    cli.ok("timers cancel t-0-33");
    wait_for(&cli, "t", "local_start", 44);
    assert_records(&cli, "t", (0..32).chain(34..40).chain([32]));
}

/// Creates topic `t` with two replicas and ten uploaded records, and kills its follower. Returns the leader and
/// the follower.
fn lose_follower(cluster: &mut Cluster) -> (usize, usize) {
    let cli = cluster.cli();
    cli.ok(&format!("topic create t --replicas 2 {TIERED} -c delay.enable=true"));
    produce(&cli, "t", 0..10);
    wait_for(&cli, "t", "local_start", 10);
    wait_for_nodes(&cli, 3, "ok");
    let (leader, isr) = leader_and_isr(cluster, 0, "t").unwrap();
    let follower = isr.into_iter().find(|node| *node != leader).unwrap();
    cluster.nodes[follower].kill();
    (leader, follower)
}

fn fail_over_uncleanly(cluster: &mut Cluster, from: usize, to: usize) {
    cluster.nodes[from].kill();
    cluster.nodes[to].restart();
    elect(cluster, to, "t", 1);
}

#[test]
fn unclean_leader_continues_after_the_bucket_with_its_pending_records() {
    let bucket = Bucket::new();
    let mut cluster = Cluster::with_bucket(3, &bucket, &FAST);
    let ((first, second), cli) = (lose_follower(&mut cluster), cluster.cli());
    produce(&cli, "t", 10..20);
    cli.ok_with_input("produce t --half shop", "30");
    wait_for(&cli, "t", "claimed_end", 21);
    fail_over_uncleanly(&mut cluster, first, second);
    produce(&cli, "t", 20..30);
    cli.ok("half commit t-0-20");
    wait_for(&cli, "t", "local_start", 33);
    cluster.nodes[first].restart();
    elect(&cluster, first, "t", 0);
    assert_records(&cli, "t", 0..31);
}

/// Elects a leader that has acknowledged `own` at offset 10, where the bucket has the records 10 to 29.
fn elect_diverged_leader(bucket: &Bucket, own: std::ops::Range<i64>) -> Cluster {
    let mut cluster = Cluster::with_bucket(3, bucket, &FAST);
    let ((first, second), cli) = (lose_follower(&mut cluster), cluster.cli());
    bucket.disconnect();
    produce(&cli, "t", own);
    fail_over_uncleanly(&mut cluster, first, second);
    bucket.reconnect();
    produce(&cli, "t", 10..30);
    wait_for(&cli, "t", "local_start", 30);
    fail_over_uncleanly(&mut cluster, second, first);
    produce(&cli, "t", 200..210);
    cluster
}

#[test]
fn diverged_leader_that_reaches_the_buckets_end_keeps_its_records() {
    let bucket = Bucket::new();
    let cluster = elect_diverged_leader(&bucket, 100..130);
    wait_for(&cluster.cli(), "t", "local_start", 50);
    assert_records(&cluster.cli(), "t", (0..10).chain(100..130).chain(200..210));
    assert!(cluster.logs().contains("replacing records in the bucket"));
}

#[test]
fn diverged_leader_behind_the_bucket_saves_its_records() {
    let bucket = Bucket::new();
    let cluster = elect_diverged_leader(&bucket, 100..105);
    assert_records(&cluster.cli(), "t", (0..30).chain(200..210));
    assert!(String::from_utf8_lossy(&std::fs::read(&objects(&bucket, "log")[0]).unwrap()).contains("104..."));
    assert!(cluster.logs().contains("saved local records"));
}
