//! Memory topics: their limits, their offsets, and their interaction with other features.

use std::fs;

use testkit::backups::produce;
use testkit::client::Client;
use testkit::links::{Pair, QUICK, contents};
use testkit::{Bucket, Cli, Cluster, LONG_TIMEOUT, eventually_within, files_under};
use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_crc};

const CREATE: &str = "topic create t -c durability=memory";
const OFFSETS_PER_EPOCH: i64 = 1 << 32;

/// Returns a column of `topic describe` for a topic's first partition, or -1 if it is unknown.
fn described(cli: &Cli, topic: &str, column: &str) -> i64 {
    let text = cli.attempt(&format!("topic describe {topic} --json")).unwrap_or_default();
    let description: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    description["partitions"][0][column].as_i64().unwrap_or(-1)
}

#[test]
fn records_stay_off_the_disk_and_offsets_are_not_reused() {
    let mut cluster = Cluster::start(1, &QUICK);
    let cli = cluster.cli();
    cli.ok(CREATE);
    cli.ok_with_input("produce t", "volatile-a\nvolatile-b\n");
    cli.ok_with_input("produce durable", "persistent\n");
    assert_eq!(cli.ok("consume t --group g --count 1"), "volatile-a\n");
    cluster.nodes[0].stop();
    let files = files_under(&cluster.nodes[0].data_dir());
    let on_disk: String =
        files.iter().map(|file| String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned()).collect();
    assert!(on_disk.contains("persistent") && !on_disk.contains("volatile-a"));
    for epoch in 1..=2 {
        cluster.restart_all();
        assert_eq!(contents(&cli, "t"), "");
        cli.ok_with_input("produce t", "new\n");
        assert_eq!(contents(&cli, "t"), format!("{}:new", epoch * OFFSETS_PER_EPOCH));
        assert_eq!(cli.ok("consume t --group g --count 1"), "new\n");
        cluster.kill_all();
    }
}

#[test]
fn largest_partition_is_evicted_and_every_deletion_frees_memory() {
    let cluster = Cluster::start(1, &["memory.bytes=1GiB", "memory.topics.bytes=1MiB"]);
    let (cli, used_bytes) = (cluster.cli(), || cluster.metric("corelane_memory_topics_bytes") as u64);
    cli.ok(CREATE);
    cli.ok("topic create quiet -c durability=memory");
    cli.ok_with_input("produce quiet", "kept\n");
    let quiet_bytes = used_bytes();
    produce(&cluster, "t", 0..4000);
    assert!((500_000..=1 << 20).contains(&used_bytes()), "{}", used_bytes());
    assert!(cluster.metric("corelane_memory_topics_evicted_bytes_total") > 2e6);
    assert_eq!(contents(&cli, "quiet"), "0:kept");
    let start = described(&cli, "t", "start");
    let offsets = cli.ok("consume t --from 1h --exit --format %o\\n");
    assert!(offsets.lines().map(|line| line.parse::<i64>().unwrap()).eq(start..4000));

    cli.ok("topic alter t -c retention.bytes=300000");
    produce(&cluster, "t", 0..1000);
    assert!((1..=300_000).contains(&described(&cli, "t", "size_bytes")));
    cli.ok("topic trim t --before 4999 --yes");
    assert_eq!(cli.ok("consume t --exit --format %o"), "4999");
    cli.ok("topic alter t -c retention.ms=1");
    eventually_within(LONG_TIMEOUT, "the records expire", || used_bytes() == quiet_bytes);
    cli.ok("topic delete quiet --yes");
    assert_eq!(used_bytes(), 0);
}

#[test]
fn partition_gets_further_offsets_without_losing_records() {
    const RECORDS: i32 = 1 << 30;
    // Only header validation accepts a batch that claims to have this many records.
    let mut cluster = Cluster::start(
        1,
        &[
            "record.validation=header",
            "delay.headers.ignore=true",
            "message.max.bytes=20MB",
            "memory.topics.bytes=200MB",
            "commit.log.bytes=64MiB",
        ],
    );
    let cli = cluster.cli();
    cli.ok(CREATE);
    let mut builder = BatchBuilder::new(Codec::Gzip);
    builder.push(&NewRecord { timestamp: -1, ..NewRecord::default() });
    let mut batch = builder.build().unwrap().to_vec();
    batch.resize(HEADER_LEN + RECORDS as usize / wire::limits::RECORDS_PER_COMPRESSED_BYTE_MAX, 0);
    let header = BatchHeader {
        size: batch.len(),
        record_count: RECORDS,
        last_offset_delta: RECORDS - 1,
        ..BatchHeader::parse(&batch).unwrap()
    };
    batch[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    set_crc(&mut batch);
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.into()) }];
    let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..Default::default() };
    let (mut client, mut end) = (Client::connect(&cluster.bootstrap()), 0);
    eventually_within(LONG_TIMEOUT, "the offsets of two epochs are used", || {
        let response = client.call(9, &request).responses.remove(0).partition_responses.remove(0);
        if response.error_code != ErrorCode::NotLeaderOrFollower.code() {
            assert_eq!((response.error_code, response.base_offset), (0, end));
            end += i64::from(RECORDS);
        }
        end > 2 * OFFSETS_PER_EPOCH
    });
    assert_eq!(described(&cli, "t", "start"), 0);
    cluster.kill_all();
    cluster.restart_all();
    assert!(described(&cli, "t", "start") > end);
}

#[test]
fn features_that_need_a_disk_or_a_follower_are_rejected() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &["log.cleanup.policy=compact"]);
    let cli = cluster.cli();
    cli.ok(CREATE);
    cli.ok("topic create durable");
    let rejects = |line: &str| assert!(cli.fails(line).contains("durability"), "{line}");
    for setting in [
        "cleanup.policy=compact",
        "cleanup.policy=",
        "remote.storage.enable=true",
        "delay.enable=true",
        "dedup.window.ms=1000",
        "index.keys=true",
        "errors.deadletterqueue.group.enable=true",
        "min.insync.replicas=2",
    ] {
        rejects(&format!("topic create other -c durability=memory -c {setting}"));
        rejects(&format!("topic alter t -c {setting}"));
    }
    rejects("topic create other -c durability=memory --replicas 2");
    rejects("topic create __half_checks -c durability=memory");
    rejects("topic alter t -c durability=fsync");
    rejects("topic alter t --unset durability");
    rejects("topic alter durable -c durability=memory");
    rejects("config set durability=memory");
    rejects("namespace create acme --default durability=memory");
}

#[test]
fn backups_and_links_leave_the_records_out() {
    let bucket = Bucket::new();
    let [_, url] = bucket.settings();
    let pair = Pair::start(&[&url], &[&url]);
    pair.old.ok(CREATE);
    for topic in ["t", "durable"] {
        pair.old.ok_with_input(&format!("produce {topic}"), "old\n");
    }
    pair.old.ok("backup create --cluster");
    assert!(
        pair.new
            .fails("backup restore --cluster --config durability=memory")
            .contains("only retention limits")
    );
    pair.new.ok("backup restore --cluster");
    pair.new.ok_with_input("produce t", "new\n");
    assert_eq!(contents(&pair.new, "t"), format!("{OFFSETS_PER_EPOCH}:new"));
    pair.link("--prefix copy.");
    eventually_within(LONG_TIMEOUT, "the durable topic is mirrored", || {
        described(&pair.new, "copy.durable", "end") == 1
    });
    pair.new.fails("topic describe copy.t");
}

fn reassign(cluster: &Cluster, replicas: Vec<i32>) -> i16 {
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas) }];
    let topics = vec![ReassignableTopic { name: "t".into(), partitions }];
    let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
    Client::connect(cluster.nodes[0].bootstrap()).call(0, &request).responses[0].partitions[0].error_code
}

#[test]
fn partition_is_recreated_after_a_reassignment_a_failure_and_a_decommission() {
    let mut cluster = Cluster::start(3, &[]);
    let cli = cluster.cli();
    cli.ok(CREATE);
    let mut last_start = -1;
    // Waits until the partition is empty at a higher offset, writes to it, and returns its node.
    let mut await_recreation = || {
        eventually_within(LONG_TIMEOUT, "the partition is recreated", || {
            described(&cli, "t", "start") > last_start
        });
        last_start = described(&cli, "t", "start");
        cli.ok_with_input("produce t", "only\n");
        assert_eq!(contents(&cli, "t"), format!("{last_start}:only"));
        described(&cli, "t", "leader") as i32
    };
    let first = await_recreation();
    cli.ok(&format!("cluster may-stop {first}"));
    cli.ok("cluster balance --replicas 3");
    assert_eq!(reassign(&cluster, vec![1, 2]), ErrorCode::InvalidReplicaAssignment.code());
    let second = first % 3 + 1;
    assert_eq!((reassign(&cluster, vec![second]), await_recreation()), (0, second));
    cluster.nodes[second as usize - 1].kill();
    assert_ne!(await_recreation(), second);
    cluster.nodes[second as usize - 1].restart();
    cluster.kill_all();
    cluster.restart_all();
    let last = await_recreation();
    cli.ok(&format!("cluster remove {last}"));
    assert_ne!(await_recreation(), last);
}
