//! A data folder of each on-disk format must open for ever after. Those under `tests/fixtures` are folders of a killed broker of two
//! cores: metadata, rolled and active segments, commits to be replayed, groups. `v1` is of the first program that wrote format 1,
//! `v1-last` of the last.
//!
//! `FIXTURE=v3 cargo test -p broker --test fixture -- --ignored` makes another, and never overwrites one that is there.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rdkafka::admin::{NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use support::Broker;
use support::admin::{Admin, eventually};
use support::records::{PATIENCE, Record, assert_same, client_config, poll, reader, send_all};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 2;
/// Of each codec to each partition.
const RECORDS: i64 = 300;
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
/// Partition 1 begins here.
const START: i64 = 40;
const GROUPS: [(&str, i32, i64); 2] = [("billing", 0, 1234), ("audit", 1, 77)];
const RETENTION_BYTES: &str = "123456789012";
/// 2024-01-01, in milliseconds.
const FIRST_MS: i64 = 1_704_067_200_000;
/// The folder is older than any retention.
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

/// Everything of a record follows from its place.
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
    record.timestamp_ms = FIRST_MS + offset * 1000;
    record.offset = Some(offset);
    record
}

fn tar(arguments: &[&str]) {
    let status = Command::new("tar").args(arguments).status().expect("tar is there");
    assert!(status.success(), "tar {arguments:?}");
}

fn one(partition: i32, offset: i64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, partition, Offset::Offset(offset)).unwrap();
    list
}

#[test]
#[ignore = "makes the fixture of this version, once"]
fn generate() {
    let archive = archive(&std::env::var("FIXTURE").expect("FIXTURE is its name"));
    assert!(!archive.exists(), "{} is there and stays as it is", archive.display());
    let mut broker = Broker::spawn(&SETTINGS);
    let admin = Admin::new(&broker);
    let topic = NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(1))
        .set("retention.ms", "-1")
        .set("retention.bytes", RETENTION_BYTES);
    admin.try_create(&topic).unwrap();
    eventually("led", || admin.is_led(TOPIC, PARTITIONS));
    admin.create_named("gone", 3);
    admin.create_named("empty", 1);
    for (round, codec) in CODECS.into_iter().enumerate() {
        let from = round as i64 * RECORDS;
        let mut sent: Vec<Record> = (from..from + RECORDS)
            .flat_map(|offset| (0..PARTITIONS).map(move |partition| record(partition, offset)))
            .collect();
        let settings =
            [("enable.idempotence", "true"), ("compression.type", codec), ("batch.num.messages", "20")];
        send_all(broker.bootstrap(), TOPIC, &settings, &mut sent);
        send_all(broker.bootstrap(), "gone", &settings, &mut [Record::new(0, vec![1; 100])]);
    }
    admin.delete("gone").unwrap();
    admin.delete_records(TOPIC, 1, START).unwrap();
    for (group, partition, offset) in GROUPS {
        let consumer: BaseConsumer =
            client_config(broker.bootstrap(), &[("group.id", group)]).create().unwrap();
        consumer.commit(&one(partition, offset), CommitMode::Sync).unwrap();
    }
    std::thread::sleep(Duration::from_millis(2500));
    broker.kill();
    let data = broker.data_dir();
    let above = data.parent().unwrap();
    std::fs::create_dir_all(archive.parent().unwrap()).unwrap();
    tar(&[
        "--exclude=reserve",
        "--exclude=lock",
        "--owner=0",
        "--group=0",
        "-czf",
        archive.to_str().unwrap(),
        "-C",
        above.to_str().unwrap(),
        "data",
    ]);
}

#[test]
fn a_data_folder_of_version_1_opens_and_holds_everything() {
    opens("v1");
    opens("v1-last");
}

#[test]
fn a_data_folder_of_version_2_opens_and_holds_everything() {
    opens("v2");
}

fn opens(name: &str) {
    let dir = tempfile::Builder::new().prefix("fixture-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    tar(&["-xzf", archive(name).to_str().unwrap(), "-C", dir.path().to_str().unwrap()]);
    let format = || std::fs::read_to_string(dir.path().join("data/format")).unwrap();
    let before = format();
    let mut checked = Command::new(env!("CARGO_BIN_EXE_corelane"));
    let checked = checked.args(["serve", "--check", "--data"]).arg(dir.path().join("data")).output().unwrap();
    let said = String::from_utf8([checked.stdout, checked.stderr].concat()).unwrap();
    assert_eq!(said.contains("make a backup first"), name.starts_with("v1"), "{said}");
    let mut mistyped = Command::new("timeout");
    mistyped
        .args([
            "60",
            env!("CARGO_BIN_EXE_corelane"),
            "--cores",
            "2",
            "--listen",
            "127.0.0.1:0",
            "--set",
            "admin.listener=none",
            "--data",
        ])
        .arg(dir.path().join("data"));
    let said = mistyped
        .arg("--set")
        .arg(format!("commit.log.dir={}/mistyped", dir.path().display()))
        .output()
        .unwrap()
        .stderr;
    assert!(
        String::from_utf8_lossy(&said).contains("the commit log is missing"),
        "{}",
        String::from_utf8_lossy(&said)
    );
    assert_eq!(format(), before, "neither has served");
    let mut broker = Broker::spawn_in(Some(&dir.path().join("data")), &[], &SETTINGS);
    check(&broker);
    assert_eq!(format(), "corelane 2\n");
    // Its ring has commits of two versions now.
    send_all(broker.bootstrap(), "empty", &[], &mut [Record::new(0, b"newer".to_vec())]);
    broker.kill();
    broker.restart_with_cores(2);
    check(&broker);
    assert_eq!(poll(&reader(broker.bootstrap(), "empty", 1), 1)[0].value.as_deref(), Some(&b"newer"[..]));
    // Once more as this program leaves it, with another number of cores.
    broker.stop();
    broker.restart_with_cores(3);
    check(&broker);
    let mut more = vec![record(0, CODECS.len() as i64 * RECORDS)];
    send_all(broker.bootstrap(), TOPIC, &[("enable.idempotence", "true")], &mut more);
    assert_eq!(more[0].offset, Some(CODECS.len() as i64 * RECORDS), "appended behind what was there");
}

fn check(broker: &Broker) {
    let end = CODECS.len() as i64 * RECORDS;
    let expected: Vec<Record> = (0..PARTITIONS)
        .flat_map(|partition| {
            (if partition == 1 { START } else { 0 }..end).map(move |offset| record(partition, offset))
        })
        .collect();
    assert_same(&expected, &poll(&reader(broker.bootstrap(), TOPIC, PARTITIONS), expected.len()));

    let consumer: BaseConsumer =
        client_config(broker.bootstrap(), &[("group.id", "nobody")]).create().unwrap();
    for (partition, start) in [(0, 0), (1, START)] {
        assert_eq!(consumer.fetch_watermarks(TOPIC, partition, PATIENCE).unwrap(), (start, end));
        let by_time =
            consumer.offsets_for_times(one(partition, FIRST_MS + 700 * 1000 - 1), PATIENCE).unwrap();
        assert_eq!(by_time.elements()[0].offset(), Offset::Offset(700));
    }
    for (group, partition, offset) in GROUPS {
        let consumer: BaseConsumer =
            client_config(broker.bootstrap(), &[("group.id", group)]).create().unwrap();
        let committed = consumer.committed_offsets(one(partition, 0), PATIENCE).unwrap();
        assert_eq!(committed.elements()[0].offset(), Offset::Offset(offset), "group {group}");
    }
    let admin = Admin::new(broker);
    let names: Vec<String> = admin
        .client
        .inner()
        .fetch_metadata(None, PATIENCE)
        .unwrap()
        .topics()
        .iter()
        .map(|topic| topic.name().to_owned())
        .collect();
    for (name, there) in [(TOPIC, true), ("empty", true), ("gone", false)] {
        assert_eq!(names.iter().any(|known| known == name), there, "topic {name}");
    }
    let resource = ResourceSpecifier::Topic(TOPIC);
    let configs = admin.wait(admin.client.describe_configs([&resource], &admin.options)).unwrap();
    let config = configs.into_iter().next().unwrap().unwrap();
    let value = |name: &str| config.entry_map().get(name).and_then(|entry| entry.value.clone());
    assert_eq!(value("retention.bytes").as_deref(), Some(RETENTION_BYTES));
    assert_eq!(value("retention.ms").as_deref(), Some("-1"));
}
