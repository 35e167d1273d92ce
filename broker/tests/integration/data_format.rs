//! Checks that this build reads what every release has stored.
//!
//! A release has one fixture, `fixtures/<version>.tar.gz`, which is never recorded again. Nothing in it expires, because
//! it only gets older.
//!
//! | Path | Contents |
//! |---|---|
//! | `data/` | A killed two-core broker with records, groups, transactions, queues, timers and MQTT sessions |
//! | `definitions.json`, `backups/` | Its exported definitions, and a bucket with its cluster backup |
//! | `file-backup/` | A file backup from before it had any records |
//! | `cluster/` | A killed [`cluster`] and its bucket |

mod cluster;
mod handshake;
mod refusals;
mod upgrade;
mod version_28;

use std::fs;
use std::path::Path;
use std::process::Command;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::producer::Producer as _;
use rdkafka::{Offset, TopicPartitionList};
use testkit::disks::corelane;
use testkit::mqtt_client::Client;
use testkit::mqtt_packet::{PUBACK, Packet, QOS_1, SUBACK};
use testkit::records::{
    Record, TIMEOUT, assert_same, client_config, poll, producer, reader, send_all, send_with,
};
use testkit::{Broker, Cli, eventually, free_port, metrics};

/// The version and the CRC-32C of each fixture. To record one, add the version of this build and run:
/// `UPDATE_GOLDEN=1 cargo test --workspace --test integration recorded_`
const FIXTURES: [(&str, u32); 2] = [("0.1.0", 0x7e1a_e0b1), ("0.2.0", 0x8327_2746)];

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 2;
/// Number of records per codec and partition.
const RECORDS_PER_CODEC: i64 = 300;
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
const END_OFFSET: i64 = CODECS.len() as i64 * RECORDS_PER_CODEC;
/// Log start offset of partition 1.
const LOG_START_OFFSET: i64 = 40;
const GROUPS: [(&str, i32, i64); 2] = [("billing", 0, 1234), ("audit", 1, 77)];
/// Timestamp of the first record: 2024-01-01, in milliseconds since the Unix epoch.
const FIRST_TIMESTAMP_MS: i64 = 1_704_067_200_000;
/// Number of records written to the compacted topic, which fill more than one segment.
const TABLE_RECORDS: usize = 1_500;
const TRANSACTIONAL_ID: (&str, &str) = ("transactional.id", "shop");

const SETTINGS: [&str; 14] = [
    "authorizer.class.name=StandardAuthorizer",
    "super.users=User:ANONYMOUS",
    "unrestricted.access=loopback",
    "commit.log.bytes=8388608",
    "dirty.bytes=1048576",
    "log.cleaner.backoff.ms=20",
    "log.retention.ms=-1",
    "log.segment.bytes=1048576",
    "mqtt.session.partitions=2",
    "offsets.retention.minutes=2147483647",
    "offsets.topic.num.partitions=2",
    "share.coordinator.state.topic.num.partitions=2",
    "transaction.state.log.num.partitions=2",
    "transactional.id.expiration.ms=2147483647",
];

const DEFINITIONS: [&str; 29] = [
    "config set log.retention.bytes=123456789012",
    "topic create orders -p 2 -c index.keys=true",
    "topic create gone -p 3",
    "topic create empty -p 1",
    "topic create table -p 1 -c cleanup.policy=compact -c min.cleanable.dirty.ratio=0",
    "topic create payments -p 1",
    "topic create reminders -p 1 -c delay.enable=true -c delay.ms.max=10000d -c half.check.after.ms=9000d",
    "topic create jobs -p 1",
    "topic create paid -c view.source=jobs -c view.filter=paid",
    "queue create workers --topic jobs --delivery-limit 9",
    "user grant guest read,write --mqtt-topic # --force",
    "acl allow guest read --topic jobs",
    "quota set --user guest --consume 50MB/s",
    "quota set --client-id * --produce 90MB/s",
    "namespace create acme --partitions 2",
    "user grant guest --namespace acme --role write",
    "amqp exchange declare events --type topic",
    "amqp exchange declare later --type x-delayed-message --arg x-delayed-type=direct",
    "amqp policy set limits ^mail max-length=100",
    "queue create mail --type quorum",
    "queue create inbox --vhost acme",
    "amqp bind events mail --key mail.*",
    "queue create urgent --arg x-max-priority=5",
    "queue create history --type stream",
    "amqp bind events history --key mail.*",
    "topic create readings -p 1",
    "mqtt rule to-kafka up meters/# readings --key-level 2",
    "user grant guest read --topic pay*",
    "queue create jms --type jms",
];

#[test]
fn recorded_data_and_backups_are_read() {
    for (version, expected_crc) in FIXTURES {
        let fixture = format!("{}/tests/fixtures/{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let is_due = version == env!("CARGO_PKG_VERSION") && !Path::new(&fixture).exists();
        if is_due && std::env::var_os("UPDATE_GOLDEN").is_some() {
            let source = tempfile::tempdir().unwrap();
            generate(source.path());
            cluster::generate(source.path());
            let options = ["--exclude=reserve", "--exclude=lock", "--owner=0", "--group=0", "--sort=name"];
            tar(source.path(), &[&options[..], &["-czf", &fixture, "."]].concat());
        }
        let crc = wire::checksum::crc32c(&fs::read(&fixture).unwrap());
        assert!(crc == expected_crc, "{fixture} has the checksum {crc:#x}; a fixture is recorded only once");
        let dir = tempfile::tempdir().unwrap();
        tar(dir.path(), &["-xzf", &fixture]);
        println!(
            "A failure below means that this build cannot read the data of {version}; see CONTRIBUTING.md."
        );
        check_backups(dir.path());
        let node = check(dir.path());
        if version == "0.1.0" {
            node.cli.ok_with_input("produce empty -H x-delay=5000", "ordinary");
        } else {
            version_28::check(&node.cli);
        }
        cluster::check(dir.path());
    }
}

#[test]
fn generated_data_dir_opens_with_all_data() {
    let dir = tempfile::tempdir().unwrap();
    generate(dir.path());
    version_28::check(&check(dir.path()).cli);
}

/// A broker with an MQTT listener, whose data and bucket are in one directory.
struct Node {
    broker: Broker,
    cli: Cli,
    mqtt_port: u16,
}

impl Node {
    fn start(dir: &Path, data: &str) -> Self {
        Self::start_with(dir, data, "")
    }

    fn start_with(dir: &Path, data: &str, more_listeners: &str) -> Self {
        let (port, mqtt_port) = (free_port(), free_port());
        let listeners =
            format!("listeners=PLAINTEXT://127.0.0.1:{port},MQTT://127.0.0.1:{mqtt_port}{more_listeners}");
        let bucket = format!("remote.log.storage.url=file://{}/backups", dir.display());
        let settings = [&[listeners.as_str(), &bucket], &SETTINGS[..]].concat();
        let broker = Broker::launch(port, Some(&dir.join(data)), &[], &settings);
        broker.wait_ready();
        Self { cli: broker.cli(), broker, mqtt_port }
    }

    #[track_caller]
    fn connect(&self, client_id: &str, expects_session: bool) -> Client {
        Client::try_connect(self.mqtt_port, client_id, expects_session).unwrap()
    }

    fn consumer(&self, group: &str) -> BaseConsumer {
        client_config(self.broker.bootstrap(), &[("group.id", group)]).create().unwrap()
    }

    fn take_mail(&self, count: usize) -> String {
        self.cli.ok(&format!("queue get mail -n {count} --raw")).replace('\n', "")
    }
}

/// Writes the contents of the fixture to `dir`. A clean restart in the middle puts some state in checkpoints and
/// segments, and leaves the rest in the commit logs.
fn generate(dir: &Path) {
    fs::create_dir(dir.join("backups")).unwrap();
    let stomp_port = free_port();
    let mut node = Node::start_with(dir, "data", &format!(",STOMP://127.0.0.1:{stomp_port}"));
    let (cli, password) = (node.cli.clone(), dir.join("password"));
    fs::write(&password, "guest").unwrap();
    cli.ok(&format!("user create guest --password-file {}", password.display()));
    for line in DEFINITIONS {
        cli.ok(line);
    }
    fs::remove_file(password).unwrap();
    corelane(&format!("backup create {0}/file-backup --data {0}/data", dir.display())).unwrap();
    (0..CODECS.len() - 1).for_each(|round| write_orders(&node, round));
    write_table(&node);
    write_transactions(&node);
    cli.ok_with_input("produce gone", "deleted");
    cli.ok_with_input("produce reminders --delay 9000d", "delayed");
    cli.ok_with_input("produce reminders --half shop", "undecided");
    cli.ok_with_input("produce jobs", "a\nb\nc\nd\n");
    for body in ["x", "y", "z"] {
        cli.ok(&format!("amqp publish --queue mail {body}"));
    }
    cli.ok("amqp publish --queue urgent -p priority=1 low");
    cli.ok("amqp publish --queue urgent -p priority=4 high");
    node.connect("reader", false).call(&Packet::subscribe("meters/+"), SUBACK);
    node.connect("device", false).retain("home/temperature", "21.5");
    node.broker.stop();
    node.broker.restart();

    write_orders(&node, CODECS.len() - 1);
    cli.ok("topic delete gone");
    cli.ok(&format!("topic trim {TOPIC} --partition 1 --before {LOG_START_OFFSET} -y"));
    for (group, partition, offset) in GROUPS {
        node.consumer(group).commit(&offset_list(partition, offset), CommitMode::Sync).unwrap();
    }
    assert_eq!(cli.ok("consume jobs --group readers --count 1"), "a\n");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "a\nb\n");
    assert_eq!(node.take_mail(1), "x");
    node.connect("device", true).call(&Packet::publish(QOS_1, 1, "meters/1", "queued"), PUBACK);
    version_28::write(&cli, stomp_port, dir);
    fs::write(dir.join("definitions.json"), cli.ok("backup export")).unwrap();
    cli.ok("backup create --cluster");
    node.broker.kill();
}

fn write_orders(node: &Node, round: usize) {
    let from = round as i64 * RECORDS_PER_CODEC;
    let mut records: Vec<Record> = (from..from + RECORDS_PER_CODEC)
        .flat_map(|offset| (0..PARTITIONS).map(move |partition| record(partition, offset)))
        .collect();
    let settings =
        [("enable.idempotence", "true"), ("compression.type", CODECS[round]), ("batch.num.messages", "20")];
    send_all(node.broker.bootstrap(), TOPIC, &settings, &mut records);
}

/// Writes one key once and another many times, and waits for a compaction.
fn write_table(node: &Node) {
    let keyed = |index| Record {
        key: Some(if index == 0 { "once" } else { "often" }.into()),
        ..Record::new(0, vec![b'v'; 1_000])
    };
    let mut records: Vec<Record> = (0..TABLE_RECORDS).map(keyed).collect();
    send_all(node.broker.bootstrap(), "table", &[("batch.num.messages", "100")], &mut records);
    eventually("the table is compacted", || {
        metrics::sum(&node.broker, "corelane_compaction_removed_records_total") > 0.0
    });
}

fn write_transactions(node: &Node) {
    let producer = producer(node.broker.bootstrap(), &[TRANSACTIONAL_ID]);
    producer.init_transactions(TIMEOUT).unwrap();
    let begin = |value: &str| {
        producer.begin_transaction().unwrap();
        send_with(&producer, "payments", &mut [Record::new(0, value.into())]);
    };
    begin("aborted");
    producer.abort_transaction(TIMEOUT).unwrap();
    begin("committed");
    producer.commit_transaction(TIMEOUT).unwrap();
    begin("open");
}

/// Opens what [`generate`] has written to `dir`, and reads all of it back.
fn check(dir: &Path) -> Node {
    let mut node = Node::start(dir, "data");
    let cli = node.cli.clone();
    check_definitions(&cli, dir);
    check_orders(&node);
    // Resharding rewrites every checkpoint record.
    node.broker.stop();
    node.broker.restart_with_cores(3);
    check_orders(&node);
    let mut next = [record(0, END_OFFSET)];
    send_all(node.broker.bootstrap(), TOPIC, &[("enable.idempotence", "true")], &mut next);
    assert_eq!(next[0].offset, Some(END_OFFSET));
    assert!(cli.ok(&format!("search {TOPIC} --key customer-1 --json")).contains("customer-1"));

    let table = cli.ok("consume table --from beginning --exit --format %o,%k\\n");
    assert!(table.starts_with("0,once\n") && table.ends_with(&format!("{},often\n", TABLE_RECORDS - 1)));
    assert!(table.lines().count() < TABLE_RECORDS);

    // Only a coordinator that knows the open transaction can abort it, which unblocks later records.
    producer(node.broker.bootstrap(), &[TRANSACTIONAL_ID]).init_transactions(TIMEOUT).unwrap();
    cli.ok_with_input("produce payments", "later");
    eventually("the open transaction is aborted", || {
        cli.ok("search payments --committed -f %v;") == "committed;later;"
    });

    cli.ok("half commit reminders-0-1");
    assert_eq!(cli.ok("consume reminders --count 1"), "undecided\n");
    cli.ok("timers cancel reminders-0-0");
    assert_eq!(cli.ok("consume jobs --group readers --count 3"), "b\nc\nd\n");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "c\nd\n");
    cli.ok("amqp publish --exchange events --key mail.new routed");
    assert_eq!(node.take_mail(9), "yzrouted");
    assert_eq!(cli.ok("queue get urgent -n 2 --raw").replace('\n', ""), "highlow");
    assert_eq!(cli.ok("consume readings --exit --format %k,%v"), "1,queued");
    assert_eq!(node.connect("reader", true).receive().payload(), "queued");
    assert_eq!(cli.json("mqtt retained list")[0]["preview"], "21.5");
    node
}

/// Checks that a node has exactly the definitions that the release has exported.
fn check_definitions(cli: &Cli, dir: &Path) {
    let file = dir.join("definitions.json").display().to_string();
    let output = cli.run(&["apply", &file, "--prune", "--delete-messages", "--diff", "--json"], "");
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let mut changes: Vec<_> = lines.map(Result::unwrap).collect();
    let summary = changes.pop().unwrap_or_else(|| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    assert_eq!(summary["not_in_file"], 0);
    // The upgrade from 0.1.0 adds this setting to the topics.
    let added = serde_json::json!({ "configs.delay.headers.ignore": { "old": "true", "new": null } });
    assert!(changes.iter().all(|change| change["fields"] == added), "{changes:#?}");
    assert!(cli.ok(&format!("backup import {file}")).starts_with("created 0 "));
}

fn check_backups(dir: &Path) {
    corelane(&format!("backup restore {0}/file-backup --data {0}/from-files", dir.display())).unwrap();
    assert!(Node::start(dir, "from-files").cli.ok("topic list").contains("gone"));
    let node = Node::start(dir, "from-bucket");
    node.cli.ok("backup restore --cluster");
    node.cli.ok(&format!("apply {}/definitions.json --prune --diff", dir.display()));
    check_definitions(&node.cli, dir);
    check_orders(&node);
    assert_eq!(node.take_mail(9), "yz");
}

fn check_orders(node: &Node) {
    let starts = [(0, 0), (1, LOG_START_OFFSET)];
    let expected: Vec<Record> = starts
        .into_iter()
        .flat_map(|(partition, start)| (start..END_OFFSET).map(move |offset| record(partition, offset)))
        .collect();
    assert_same(&expected, &poll(&reader(node.broker.bootstrap(), TOPIC, PARTITIONS), expected.len()));
    let consumer = node.consumer("unused");
    for (partition, start) in starts {
        assert_eq!(consumer.fetch_watermarks(TOPIC, partition, TIMEOUT).unwrap(), (start, END_OFFSET));
        let time = offset_list(partition, FIRST_TIMESTAMP_MS + 700 * 1000 - 1);
        assert_eq!(
            consumer.offsets_for_times(time, TIMEOUT).unwrap().elements()[0].offset(),
            Offset::Offset(700)
        );
    }
    for (group, partition, offset) in GROUPS {
        let committed = node.consumer(group).committed_offsets(offset_list(partition, 0), TIMEOUT).unwrap();
        assert_eq!(committed.elements()[0].offset(), Offset::Offset(offset), "group {group}");
    }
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

fn offset_list(partition: i32, offset: i64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, partition, Offset::Offset(offset)).unwrap();
    list
}

fn tar(dir: &Path, arguments: &[&str]) {
    let status = Command::new("tar").args(arguments).current_dir(dir).status().expect("failed to run tar");
    assert!(status.success(), "tar {arguments:?}");
}
