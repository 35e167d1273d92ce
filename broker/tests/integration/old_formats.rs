//! Checks that data directories in every past on-disk format can still be opened.
//!
//! Each `v*` archive in `broker/tests/fixtures` is the data directory of a killed two-core broker, with metadata,
//! rolled and active segments, commits to replay, and groups. `v1` was written by the first version that used
//! format 1, and `v1-last` by the last.
//!
//! To create a fixture, run `FIXTURE=v3 cargo test --workspace --test integration current_format`. An existing
//! one is never overwritten.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rdkafka::admin::{NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::records::{Record, TIMEOUT, assert_same, client_config, poll, reader, send_all};
use testkit::{Broker, eventually, free_port, program, run_to_exit, serve_command};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 2;
/// Number of records per codec and partition.
const RECORDS_PER_CODEC: i64 = 300;
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
/// Log start offset of partition 1.
const LOG_START_OFFSET: i64 = 40;
const GROUPS: [(&str, i32, i64); 2] = [("billing", 0, 1234), ("audit", 1, 77)];
const RETENTION_BYTES: &str = "123456789012";
/// Timestamp of the first record: 2024-01-01, in milliseconds since the Unix epoch.
const FIRST_TIMESTAMP_MS: i64 = 1_704_067_200_000;
/// Broker settings. Offset retention is effectively disabled, because the fixtures only get older.
const SETTINGS: [&str; 5] = [
    "commit.log.bytes=8388608",
    "dirty.bytes=1048576",
    "log.segment.bytes=1048576",
    "offsets.retention.minutes=2147483647",
    "offsets.topic.num.partitions=4",
];

fn archive(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/{name}.tar.gz"))
}

/// Returns the record for a partition and offset, from which all of its fields are derived.
fn record(partition: i32, offset: i64) -> Record {
    let text = format!("order {offset} of partition {partition}; ");
    let mut record = Record::new(partition, text.repeat(40 + offset as usize % 50).into_bytes());
    record.key = (offset % 3 != 0).then(|| format!("customer-{}", offset % 17).into_bytes());
    if offset % 10 == 0 {
        record.value = None;
    }
    if offset % 4 == 0 {
        record.headers = vec![("trace".to_owned(), Some(vec![offset as u8; 4])), ("none".to_owned(), None)];
    }
    record.timestamp_ms = FIRST_TIMESTAMP_MS + offset * 1000;
    record.offset = Some(offset);
    record
}

fn tar(arguments: &[&str]) {
    let status = Command::new("tar").args(arguments).status().expect("failed to run tar");
    assert!(status.success(), "tar {arguments:?}");
}

fn offset_list(partition: i32, offset: i64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, partition, Offset::Offset(offset)).unwrap();
    list
}

#[test]
fn current_format_data_dir_opens_with_all_data() {
    let mut broker = Broker::spawn(&SETTINGS);
    let admin = Admin::new(&broker);
    let topic = NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(1))
        .set("retention.ms", "-1")
        .set("retention.bytes", RETENTION_BYTES);
    admin.try_create(&topic).unwrap();
    eventually("all partitions have a leader", || admin.has_leaders(TOPIC, PARTITIONS));
    admin.create_named("gone", 3);
    admin.create_named("empty", 1);
    for (round, codec) in CODECS.into_iter().enumerate() {
        let from = round as i64 * RECORDS_PER_CODEC;
        let mut sent: Vec<Record> = (from..from + RECORDS_PER_CODEC)
            .flat_map(|offset| (0..PARTITIONS).map(move |partition| record(partition, offset)))
            .collect();
        let settings =
            [("enable.idempotence", "true"), ("compression.type", codec), ("batch.num.messages", "20")];
        send_all(broker.bootstrap(), TOPIC, &settings, &mut sent);
        send_all(broker.bootstrap(), "gone", &settings, &mut [Record::new(0, vec![1; 100])]);
    }
    admin.delete("gone").unwrap();
    admin.delete_records(TOPIC, 1, LOG_START_OFFSET).unwrap();
    for (group, partition, offset) in GROUPS {
        let consumer: BaseConsumer =
            client_config(broker.bootstrap(), &[("group.id", group)]).create().unwrap();
        consumer.commit(&offset_list(partition, offset), CommitMode::Sync).unwrap();
    }
    std::thread::sleep(Duration::from_millis(2500));
    broker.kill();
    if let Ok(name) = std::env::var("FIXTURE") {
        save_fixture(&broker, &archive(&name));
    }
    broker.restart();
    check(&broker);
}

fn save_fixture(broker: &Broker, archive: &Path) {
    assert!(!archive.exists(), "{} already exists and must not be overwritten", archive.display());
    let data = broker.data_dir();
    let parent = data.parent().unwrap();
    std::fs::create_dir_all(archive.parent().unwrap()).unwrap();
    tar(&[
        "--exclude=reserve",
        "--exclude=lock",
        "--owner=0",
        "--group=0",
        "-czf",
        archive.to_str().unwrap(),
        "-C",
        parent.to_str().unwrap(),
        "data",
    ]);
}

#[test]
fn format_v1_data_dir_opens_with_all_data() {
    check_fixture("v1");
    check_fixture("v1-last");
}

/// The fixture has the directories of three killed one-core nodes of commit 93ae520b, which ran with [`SETTINGS`] and
/// `cluster.version.max=2`. `orders` has the values 0 to 99, of which the group `billing` has consumed 40.
#[test]
fn cluster_at_a_dropped_version_is_raised_by_a_full_restart_and_keeps_its_defaults() {
    let dir = tempfile::tempdir().unwrap();
    tar(&["-xzf", archive("cluster-version-2").to_str().unwrap(), "-C", dir.path().to_str().unwrap()]);
    let ports = [(); 3].map(|()| free_port());
    let list = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let acls = ["authorizer.class.name=StandardAuthorizer", "super.users=User:ANONYMOUS"];
    let settings = [&[list.as_str(), "cores=1"][..], &acls, &SETTINGS].concat();
    let nodes = [1, 2, 3].map(|node| {
        Broker::launch(ports[node - 1], Some(&dir.path().join(format!("node-{node}"))), &[], &settings)
    });
    nodes.iter().for_each(Broker::wait_ready);
    let cli = nodes[0].cli();
    cli.ok("cluster wait --timeout 60");
    assert_eq!(cli.json("cluster status")["version"], 13);

    cli.ok_with_input("produce orders", "100\n");
    let values = cli.ok("consume orders --from beginning --exit");
    assert!(values.lines().eq((0..=100).map(|value| value.to_string())), "{values}");
    assert_eq!(cli.json("group describe billing")["partitions"][0]["position"], 40);

    cli.ok("acl deny ann all --topic t --host 10.0.0.0/8");
    cli.ok("topic create jobs --config retention.consumed=true");
    let table = cli.ok("config get min.insync.replicas --topic jobs");
    assert_eq!(table.lines().last().unwrap().split_whitespace().nth(1), Some("1"), "{table}");

    let newer_regex = r"amqp policy set limits [\w-.] max-length=10";
    assert!(cli.fails(newer_regex).contains("requires cluster version 14"));
    eventually("the cluster is upgraded", || {
        cli.attempt("cluster upgrade").is_ok() && cli.attempt(newer_regex).is_ok()
    });
}

#[test]
fn format_v2_data_dir_opens_with_all_data() {
    check_fixture("v2");
}

fn check_fixture(name: &str) {
    let dir = tempfile::Builder::new().prefix("fixture-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    tar(&["-xzf", archive(name).to_str().unwrap(), "-C", dir.path().to_str().unwrap()]);
    let format = || std::fs::read_to_string(dir.path().join("data/format")).unwrap();
    let before = format();
    let mut checked = Command::new(program());
    let checked = checked.args(["serve", "--check", "--data"]).arg(dir.path().join("data")).output().unwrap();
    let output = String::from_utf8([checked.stdout, checked.stderr].concat()).unwrap();
    assert_eq!(output.contains("make a backup first"), name.starts_with("v1"), "{output}");
    let mistyped = format!("commit.log.dir={}/mistyped", dir.path().display());
    let output = run_to_exit(&mut serve_command(&dir.path().join("data"), &["cores=2", &mistyped])).stderr;
    assert!(
        String::from_utf8_lossy(&output).contains("a commit log that is missing"),
        "{}",
        String::from_utf8_lossy(&output)
    );
    assert_eq!(format(), before, "neither --check nor a failed start may upgrade the format");
    let mut broker = Broker::spawn_in(Some(&dir.path().join("data")), &[], &SETTINGS);
    check(&broker);
    assert_eq!(format(), "corelane 2\n");
    // The commit log now contains commits in both format versions.
    send_all(broker.bootstrap(), "empty", &[], &mut [Record::new(0, b"newer".to_vec())]);
    broker.kill();
    broker.restart_with_cores(2);
    check(&broker);
    assert_eq!(poll(&reader(broker.bootstrap(), "empty", 1), 1)[0].value.as_deref(), Some(&b"newer"[..]));
    // Reopen the directory as the current version leaves it, with a different core count.
    broker.stop();
    broker.restart_with_cores(3);
    check(&broker);
    let mut more = vec![record(0, CODECS.len() as i64 * RECORDS_PER_CODEC)];
    send_all(broker.bootstrap(), TOPIC, &[("enable.idempotence", "true")], &mut more);
    assert_eq!(
        more[0].offset,
        Some(CODECS.len() as i64 * RECORDS_PER_CODEC),
        "new records should follow the existing ones"
    );
}

fn check(broker: &Broker) {
    let end = CODECS.len() as i64 * RECORDS_PER_CODEC;
    let expected: Vec<Record> = (0..PARTITIONS)
        .flat_map(|partition| {
            (if partition == 1 { LOG_START_OFFSET } else { 0 }..end)
                .map(move |offset| record(partition, offset))
        })
        .collect();
    assert_same(&expected, &poll(&reader(broker.bootstrap(), TOPIC, PARTITIONS), expected.len()));

    let consumer: BaseConsumer =
        client_config(broker.bootstrap(), &[("group.id", "unused")]).create().unwrap();
    for (partition, start) in [(0, 0), (1, LOG_START_OFFSET)] {
        assert_eq!(consumer.fetch_watermarks(TOPIC, partition, TIMEOUT).unwrap(), (start, end));
        let by_time = consumer
            .offsets_for_times(offset_list(partition, FIRST_TIMESTAMP_MS + 700 * 1000 - 1), TIMEOUT)
            .unwrap();
        assert_eq!(by_time.elements()[0].offset(), Offset::Offset(700));
    }
    for (group, partition, offset) in GROUPS {
        let consumer: BaseConsumer =
            client_config(broker.bootstrap(), &[("group.id", group)]).create().unwrap();
        let committed = consumer.committed_offsets(offset_list(partition, 0), TIMEOUT).unwrap();
        assert_eq!(committed.elements()[0].offset(), Offset::Offset(offset), "group {group}");
    }
    let admin = Admin::new(broker);
    let names: Vec<String> = admin
        .client
        .inner()
        .fetch_metadata(None, TIMEOUT)
        .unwrap()
        .topics()
        .iter()
        .map(|topic| topic.name().to_owned())
        .collect();
    for (name, exists) in [(TOPIC, true), ("empty", true), ("gone", false)] {
        assert_eq!(names.iter().any(|known| known == name), exists, "topic {name}");
    }
    let resource = ResourceSpecifier::Topic(TOPIC);
    let configs = admin.wait(admin.client.describe_configs([&resource], &admin.options)).unwrap();
    let config = configs.into_iter().next().unwrap().unwrap();
    let value = |name: &str| config.entry_map().get(name).and_then(|entry| entry.value.clone());
    assert_eq!(value("retention.bytes").as_deref(), Some(RETENTION_BYTES));
    assert_eq!(value("retention.ms").as_deref(), Some("-1"));
}
