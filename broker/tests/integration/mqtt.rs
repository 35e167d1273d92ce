//! MQTT on one node, with `corelane mqtt`. The suite in `broker/tests/e2e/mqtt` covers the protocol with real clients.

use std::time::Duration;

use testkit::mqtt_client::Client;
use testkit::mqtt_packet::{DUP, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, QOS_1, QOS_2, RETAIN, SUBACK};
use testkit::{Broker, Bucket, Cli, LONG_TIMEOUT, eventually_within, free_port};

struct Node {
    broker: Broker,
    mqtt_port: u16,
    cli: Cli,
}

impl Node {
    fn start(settings: &[&str]) -> Self {
        let (port, mqtt_port) = (free_port(), free_port());
        let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{port},MQTT://127.0.0.1:{mqtt_port}");
        let broker = Broker::launch(
            port,
            None,
            &[],
            &[&[listeners.as_str(), "commit.log.bytes=8388608"], settings].concat(),
        );
        broker.wait_ready();
        Self { cli: Cli::new(broker.bootstrap()), broker, mqtt_port }
    }

    fn crash_and_restart(&mut self) {
        self.broker.kill();
        self.broker.relaunch(Duration::ZERO);
        self.broker.wait_ready();
    }

    #[track_caller]
    fn connect(&self, client_id: &str, expects_session: bool) -> Client {
        Client::try_connect(self.mqtt_port, client_id, expects_session).unwrap()
    }
}

#[test]
fn qos_2_message_that_is_repeated_after_a_crash_is_delivered_once() {
    let mut node = Node::start(&[]);
    node.connect("reader", false).call(&Packet::subscribe("meters/+"), SUBACK);
    node.connect("meter", false).call(&Packet::publish(QOS_2, 7, "meters/1", "first"), PUBREC);
    node.crash_and_restart();

    let mut meter = node.connect("meter", true);
    meter.call(&Packet::publish(QOS_2 | DUP, 7, "meters/1", "first"), PUBREC);
    meter.call(&Packet::acknowledgement(PUBREL, 7), PUBCOMP);
    meter.call(&Packet::publish(QOS_2, 7, "meters/1", "second"), PUBREC);
    let mut reader = node.connect("reader", true);
    assert_eq!([reader.receive().payload(), reader.receive().payload()], ["first", "second"]);

    assert_eq!(node.cli.json("mqtt session describe reader")["queued"], 2);
    node.cli.ok("mqtt session delete reader --yes");
    node.connect("reader", false);
}

#[test]
fn retained_messages_survive_the_trimming_of_their_log_and_a_crash() {
    let mut node = Node::start(&[]);
    assert_eq!(node.cli.ok("mqtt retained list --json").trim(), "[]");
    let mut device = node.connect("device", false);
    device.retain("home/cleared", "old");
    device.retain("home/kept", "21.5");
    let large = "x".repeat(1 << 20);
    eventually_within(LONG_TIMEOUT, "the log is trimmed", || {
        (0..4).for_each(|_| device.retain("camera", &large));
        node.cli.json("topic describe __mqtt_retained")["partitions"][0]["start"].as_i64().unwrap() > 2
    });
    assert_eq!(node.cli.ok("mqtt retained clear +/cleared --yes"), "cleared 1 retained message\n");
    node.crash_and_restart();

    let mut reader = node.connect("reader", false);
    reader.call(&Packet::subscribe("home/#"), SUBACK);
    let message = reader.receive();
    assert_eq!(message, Packet::publish(QOS_1 | RETAIN, message.packet_id(), "home/kept", "21.5"));
    assert_eq!(node.cli.json("mqtt retained list").as_array().unwrap().len(), 2);
}

#[test]
fn device_that_retains_ever_new_topics_leaves_room_for_the_others() {
    let mut node = Node::start(&["cores=1", "memory.bytes=512MiB"]);
    let mut stored = 0;
    for (round, bytes) in [256 << 10, 8 << 10, 128].into_iter().enumerate() {
        let (mut faulty, payload) = (node.connect("faulty", round > 0), "x".repeat(bytes));
        let status = |number: u32| Packet::publish(QOS_1 | RETAIN, 1, &format!("faulty/{number}"), &payload);
        while faulty.try_call(&status(stored), PUBACK).is_ok() {
            stored += 1;
        }
    }
    let status = "x".repeat(64 << 10);
    node.connect("healthy", false).retain("healthy/1", &status);
    node.crash_and_restart();
    let more = Packet::publish(QOS_1 | RETAIN, 1, "faulty/more", &status);
    assert!(node.connect("faulty", true).try_call(&more, PUBACK).is_err());
    node.connect("faulty", true).retain("faulty/0", &status);
    node.connect("healthy", true).retain("healthy/2", &status);
}

#[test]
fn restore_recovers_sessions_and_retained_messages_but_never_replaces_them() {
    let bucket = Bucket::new();
    let [original, mut empty, used] = [(); 3].map(|()| Node::start(&[&bucket.settings()[1], "cores=1"]));
    original.connect("reader", false).call(&Packet::subscribe("home/#"), SUBACK);
    original.connect("device", false).retain("home/kept", "21.5");
    original.connect("billing", false).call(&Packet::subscribe("meter"), SUBACK);
    original.connect("meter", false).call(&Packet::publish(QOS_2, 7, "meter", "old"), PUBREC);
    original.cli.ok("backup create --cluster");

    used.connect("device", false);
    assert!(used.cli.fails("backup restore --cluster").contains("__mqtt_sessions"));
    empty.cli.ok("backup restore --cluster");
    assert_eq!(empty.connect("reader", true).receive().payload(), "21.5");
    assert_eq!(empty.cli.json("mqtt retained list")[0]["preview"], "21.5");

    // The meter has released its packet ID since the backup. Only the restore releases it here, not the restart.
    empty.connect("meter", true).call(&Packet::publish(QOS_2, 7, "meter", "new"), PUBREC);
    empty.crash_and_restart();
    empty.connect("meter", true).call(&Packet::publish(QOS_2 | DUP, 7, "meter", "new"), PUBREC);
    assert_eq!(empty.cli.json("mqtt session describe billing")["queued"], 2);
}
