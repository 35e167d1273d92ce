//! What b8b00ef0 has written to the fixture, and how the upgraded broker must return it.

use std::fs;
use std::path::Path;

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::producer::Producer as _;
use serde_json::json;
use testkit::mqtt_packet::{PUBACK, Packet, QOS_1, SUBACK, SUBSCRIBE};
use testkit::records::{TIMEOUT, producer};
use testkit::{eventually, metrics};
use wire::amqp::method::{BasicReject, Method};

use super::super::{
    CODECS, GROUPS, LOG_START_OFFSET, Node, TABLE_RECORDS, TOPIC, TRANSACTIONAL_ID, check_orders,
    offset_list, write_orders, write_table, write_transactions,
};
use super::clients::{Channel, JmsLink, Mqtt5, Ports, contains};

const DEFINITIONS: [&str; 27] = [
    "config set log.retention.bytes=123456789012",
    "topic create orders -p 2 -c index.keys=true",
    "topic create gone -p 1",
    "topic create table -p 1 -c cleanup.policy=compact -c min.cleanable.dirty.ratio=0",
    "topic create payments -p 1",
    "topic create reminders -p 1 -c delay.enable=true -c delay.ms.max=10000d -c half.check.after.ms=9000d",
    "topic create jobs -p 1",
    "topic create rocket -p 1",
    "topic create readings -p 1",
    "queue create workers --topic jobs --delivery-limit 9",
    "amqp permission set guest --all",
    "user grant guest read,write --topic rocket",
    "user grant guest read --group pullers",
    "user grant alice read --topic orders",
    "acl allow alice write --topic jobs",
    "acl deny alice read --topic payments",
    "quota set --user alice --consume 50MB/s",
    "quota set --client-id * --produce 90MB/s",
    "namespace create acme --partitions 2",
    "amqp queue declare mail --type quorum",
    "amqp queue declare dead",
    "amqp queue declare work --arg x-dead-letter-exchange=amq.fanout",
    "amqp bind amq.fanout dead",
    "amqp exchange declare later --type x-delayed-message --arg x-delayed-type=fanout",
    "amqp queue declare due",
    "amqp bind later due",
    "mqtt rule to-kafka up meters/# readings --key-level 2",
];

/// An AMQP 1.0 header that makes a message durable.
const DURABLE: &[u8] = b"\x00\x53\x70\xc0\x02\x01\x41";
/// The bare message: the application property `k` with the value `v`, and the value `jms`.
const JMS_MESSAGE: &[u8] = b"\x00\x53\x74\xc1\x07\x02\xa1\x01k\xa1\x01v\x00\x53\x77\xa1\x03jms";

// The request codes of RocketMQ.
const SEND_MESSAGE: i32 = 10;
const PULL_MESSAGE: i32 = 11;
const QUERY_CONSUMER_OFFSET: i32 = 14;
const UPDATE_CONSUMER_OFFSET: i32 = 15;

/// The MQTT 5 property of the subscription identifier 7, with the length of the properties.
const SUBSCRIPTION_ID: &[u8] = &[2, 0x0B, 7];
const BACKLOG_MESSAGES: usize = 4_000;
/// The message of the backlog that takes several records, both in the journal and as an item.
const LARGE_MESSAGE: usize = 100;

/// Writes the part that precedes a restart of the standalone broker, and the stop of the cluster's node 3.
pub(super) fn write_first(node: &Node, ports: Ports, scratch: &Path) {
    let (cli, password) = (&node.cli, scratch.join("password"));
    for user in ["guest", "alice"] {
        fs::write(&password, user).unwrap();
        cli.ok(&format!("user create {user} --password-file {}", password.display()));
    }
    fs::remove_file(password).unwrap();
    for line in DEFINITIONS {
        cli.ok(line);
    }
    (0..CODECS.len() - 1).for_each(|round| write_orders(node, round));
    write_table(node);
    cli.ok_with_input("produce gone", "deleted");
    cli.ok_with_input("produce reminders --delay 9000d", "delayed");
    cli.ok_with_input("produce reminders --half shop", "undecided");
    cli.ok_with_input("produce jobs", "a\nb\nc\nd\n");
    for (queue, body) in [("mail", "x"), ("mail", "y"), ("mail", "z"), ("work", "rejected")] {
        cli.ok(&format!("amqp publish --queue {queue} {body}"));
    }
    JmsLink::send(ports, "jms", &[DURABLE, JMS_MESSAGE].concat());
    let receipt =
        ports.stomp("SEND\ndestination:/queue/stomp\npersistent:true\ncolor:red\nreceipt:1\n\nstomped");
    assert!(receipt.contains("RECEIPT"), "{receipt}");
    let send = json!({
        "producerGroup": "shop", "topic": "rocket", "defaultTopic": "TBW102", "defaultTopicQueueNums": "1",
        "queueId": "0", "sysFlag": "0", "bornTimestamp": "1", "flag": "0", "properties": "TAGS\u{1}paid\u{2}",
    });
    for body in ["first", "second"] {
        ports.rocketmq(SEND_MESSAGE, &send, body.as_bytes()).unwrap();
    }

    node.connect("reader", false).call(&Packet::subscribe("meters/+"), SUBACK);
    node.connect("member", false).call(&Packet::subscribe("$share/team/tasks"), SUBACK);
    let mut client = Mqtt5::connect(ports, "five");
    client.send(&Packet::new(SUBSCRIBE, &[&[0, 1], SUBSCRIPTION_ID, b"\0\x08meters/1", &[1]]));
    assert_eq!(client.receive().first_byte, SUBACK);
    drop(client);
    let mut device = node.connect("device", false);
    device.retain("home/deleted", "old");
    device.retain("home/temperature", "21.5");
    device.call(&Packet::publish(QOS_1, 1, "meters/1", "early"), PUBACK);
}

/// Writes the rest. Returns a channel with an unacknowledged message, which must stay open until the broker stops.
pub(super) fn write_rest(node: &Node, ports: Ports) -> Channel {
    let cli = &node.cli;
    write_orders(node, CODECS.len() - 1);
    cli.ok("topic delete gone");
    cli.ok(&format!("topic trim {TOPIC} --partition 1 --before {LOG_START_OFFSET} -y"));
    for (group, partition, offset) in GROUPS {
        node.consumer(group).commit(&offset_list(partition, offset), CommitMode::Sync).unwrap();
    }
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "a\nb\n");
    let commit = json!({"consumerGroup": "pullers", "topic": "rocket", "queueId": "0", "commitOffset": "1"});
    ports.rocketmq(UPDATE_CONSUMER_OFFSET, &commit, &[]).unwrap();

    let mut device = node.connect("device", true);
    device.retain("home/deleted", "");
    device.call(&Packet::publish(QOS_1, 1, "meters/1", "late"), PUBACK);
    device.call(&Packet::publish(QOS_1, 1, "tasks", "shared"), PUBACK);

    let mut channel = Channel::open(ports);
    assert_eq!(channel.get("work", false).unwrap().body, b"rejected");
    channel.send(BasicReject { delivery_tag: 1, requeue: false });
    assert_eq!(channel.get("mail", true).unwrap().body, b"x");
    assert_eq!(channel.get("mail", false).unwrap().body, b"y");
    write_transactions(node);
    // These become due after the broker has stopped, so an upgraded broker delivers them at once.
    cli.ok("amqp publish --exchange later --header x-delay=90000 overdue");
    cli.ok_with_input("produce reminders --delay 90s", "overdue");
    channel
}

/// Queues more MQTT messages than a coordinator keeps in memory.
pub(super) fn write_backlog(node: &Node) {
    node.connect("away", false).call(&Packet::subscribe("backlog"), SUBACK);
    let mut publisher = node.connect("publisher", false);
    for first in (0..BACKLOG_MESSAGES).step_by(20) {
        for number in first..first + 20 {
            publisher.send(&Packet::publish(QOS_1, 1 + number as u16, "backlog", &backlog_message(number)));
        }
        (0..20).for_each(|_| assert_eq!(publisher.receive().first_byte, PUBACK));
    }
    eventually("the backlog is on disk", || {
        metrics::sum(&node.broker, "corelane_mqtt_paged_messages") > 1_000.0
    });
}

pub(super) fn check_backlog(node: &Node) {
    let mut client = node.connect("away", true);
    for number in 0..BACKLOG_MESSAGES {
        let packet = client.receive();
        assert!(packet.payload() == backlog_message(number), "message {number} differs");
        client.send(&Packet::acknowledgement(PUBACK, packet.packet_id()));
    }
}

pub(super) fn check(node: &Node, ports: Ports) {
    check_definitions(node);
    check_kafka(node);
    check_queues(ports);
    check_mqtt(node, ports);

    let queue = json!({"consumerGroup": "pullers", "topic": "rocket", "queueId": "0"});
    assert_eq!(ports.rocketmq(QUERY_CONSUMER_OFFSET, &queue, &[]).unwrap().0["offset"], "1");
    let pull = json!({
        "consumerGroup": "pullers", "topic": "rocket", "queueId": "0", "queueOffset": "1", "maxMsgNums": "9",
        "sysFlag": "4", "commitOffset": "0", "suspendTimeoutMillis": "0", "subscription": "paid", "subVersion": "0",
    });
    let (_, messages) = ports.rocketmq(PULL_MESSAGE, &pull, &[]).unwrap();
    assert!(
        contains(&messages, b"second")
            && contains(&messages, b"TAGS\x01paid")
            && !contains(&messages, b"first")
    );
}

fn check_definitions(node: &Node) {
    let cli = &node.cli;
    assert!(!cli.ok("topic list").contains("gone"));
    assert!(cli.ok("namespace list").contains("acme"));
    let quotas = cli.ok("quota list --json");
    assert!(["alice", "50000000", "90000000"].iter().all(|text| quotas.contains(text)), "{quotas}");
    for (request, is_allowed) in [
        ("read --topic orders", true),
        ("write --topic jobs", true),
        ("write --topic orders", false),
        ("read --topic orders2", false),
        ("read --topic payments", false),
        ("read --queue mail", false),
    ] {
        let answer = cli.ok(&format!("user can alice {request}"));
        assert_eq!(answer.contains(": allowed"), is_allowed, "{request}: {answer}");
    }
    assert!(cli.ok("acl list").contains("payments"));
    let forwards = cli.ok("forward list --json");
    assert!(forwards.contains("running") && !forwards.contains("unowned"), "{forwards}");
}

fn check_kafka(node: &Node) {
    let cli = &node.cli;
    check_orders(node);
    assert!(cli.ok(&format!("search {TOPIC} --key customer-1 --json")).contains("customer-1"));
    let table = cli.ok("consume table --from beginning --exit --format %o,%k\\n");
    assert!(table.starts_with("0,once\n") && table.ends_with(&format!("{},often\n", TABLE_RECORDS - 1)));

    // Only a coordinator that knows the open transaction can abort it, which unblocks later records.
    producer(node.broker.bootstrap(), &[TRANSACTIONAL_ID]).init_transactions(TIMEOUT).unwrap();
    cli.ok_with_input("produce payments", "later");
    eventually("the open transaction is aborted", || {
        cli.ok("search payments --committed -f %v;") == "committed;later;"
    });

    assert_eq!(cli.ok("consume reminders --from beginning --count 1"), "overdue\n");
    cli.ok("half commit reminders-0-1");
    assert_eq!(cli.ok("consume reminders --from beginning --count 2"), "overdue\nundecided\n");
    cli.ok("timers cancel reminders-0-0");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "c\nd\n");
}

fn check_queues(ports: Ports) {
    let mut channel = Channel::open(ports);
    let held = channel.get("mail", true).unwrap();
    assert!(
        held.body == b"y" && matches!(&held.method, Method::BasicGetOk(get) if get.redelivered),
        "{:?}",
        held.method
    );
    assert_eq!(channel.drain("mail"), ["z"]);
    assert!(channel.drain("work").is_empty());
    assert_eq!(channel.drain("dead"), ["rejected"]);
    eventually("the delayed exchange delivers", || channel.drain("due") == ["overdue"]);
    assert!(contains(&JmsLink::receive(ports, "jms"), JMS_MESSAGE));
    let message = ports.stomp("SUBSCRIBE\nid:1\ndestination:/queue/stomp\n\n");
    assert!(message.contains("\ncolor:red\n") && message.ends_with("\n\nstomped"), "{message}");
}

fn check_mqtt(node: &Node, ports: Ports) {
    node.connect("device", true).call(&Packet::publish(QOS_1, 1, "meters/1", "new"), PUBACK);
    let (mut reader, mut five) = (node.connect("reader", true), Mqtt5::connect(ports, "five"));
    for payload in ["early", "late", "new"] {
        assert_eq!(reader.receive().payload(), payload);
        assert!(five.receive().body.ends_with(&[SUBSCRIPTION_ID, payload.as_bytes()].concat()));
    }
    assert_eq!(node.connect("member", true).receive().payload(), "shared");
    assert_eq!(node.cli.ok("consume readings --from beginning --count 3"), "early\nlate\nnew\n");

    let mut newcomer = node.connect("newcomer", false);
    newcomer.call(&Packet::subscribe("home/#"), SUBACK);
    assert_eq!(newcomer.receive().payload(), "21.5");
    assert_eq!(node.cli.json("mqtt retained list").as_array().unwrap().len(), 1);
}

fn backlog_message(number: usize) -> String {
    let padding = if number == LARGE_MESSAGE { 1_000_000 } else { 1_500 };
    format!("{number}{}", ".".repeat(padding))
}
