//! Moves the partitions behind AMQP queues, MQTT rules and RocketMQ queues between shards, on one node and on three.
//!
//! No client retries anything, so every error, duplicate, redelivery or reordering fails a test.

mod amqp;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use bytes::{Buf as _, Bytes};
use testkit::moves::move_to_next_shard;
use testkit::mqtt_packet::{PUBACK, Packet, QOS_1, SUBACK};
use testkit::records::TIMEOUT;
use testkit::{Broker, eventually, free_port, mqtt_client};
use wire_rocketmq::{Command, Encoding, Fields, decode_stored, request_code, response_code};

/// The number of times that each replica moves.
const MOVES: usize = 8;

/// One or three nodes with two shards each.
struct Nodes {
    brokers: Vec<Broker>,
    /// The port of each node's second listener.
    ports: Vec<u16>,
}

impl Nodes {
    fn start(count: usize, protocol: &str) -> Self {
        let kafka_ports: Vec<_> = (0..count).map(|_| free_port()).collect();
        let ports: Vec<_> = (0..count).map(|_| free_port()).collect();
        let addresses: Vec<_> = kafka_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let cluster = format!("cluster={}", addresses.join(","));
        let launch = |node: usize| {
            let listeners =
                format!("listeners=PLAINTEXT://{},{protocol}://127.0.0.1:{}", addresses[node], ports[node]);
            let mut settings = vec![
                listeners.as_str(),
                "commit.log.bytes=8388608",
                "share.coordinator.state.topic.num.partitions=2",
            ];
            settings.extend((count > 1).then_some(cluster.as_str()));
            Broker::launch(kafka_ports[node], None, &[], &settings)
        };
        let brokers: Vec<_> = (0..count).map(launch).collect();
        brokers.iter().for_each(Broker::wait_ready);
        let create = format!("topic create ready -p 1 --replication-factor {count}");
        eventually("all nodes have joined", || brokers[0].cli().attempt(&create).is_ok());
        Self { brokers, ports }
    }

    /// Returns the port for the client with this number, so that different clients use different nodes.
    fn port(&self, client: usize) -> u16 {
        self.ports[client % self.ports.len()]
    }

    /// Calls `step` with 0, 1, 2 and so on, until every replica of partition 0 of `topics` has moved [`MOVES`] times.
    /// Returns the number of calls.
    fn repeat_while_moving(&self, topics: &[&str], mut step: impl FnMut(u64)) -> u64 {
        step(0);
        std::thread::scope(|scope| {
            let mover = scope.spawn(|| {
                for topic in topics.iter().cycle().take(MOVES * topics.len()) {
                    for broker in &self.brokers {
                        move_to_next_shard(broker, topic, 0);
                    }
                }
            });
            let mut count = 1;
            while !mover.is_finished() {
                step(count);
                count += 1;
            }
            count
        })
    }
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_nodelay(true).and(stream.set_read_timeout(Some(TIMEOUT))).unwrap();
    stream
}

#[test]
fn mqtt_rules_repeat_no_message() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "MQTT");
        let cli = nodes.brokers[0].cli();
        cli.ok("topic create readings -p 1");
        cli.ok("mqtt rule to-kafka up meters/+ readings --key-level 2");
        cli.ok("mqtt rule from-kafka down readings echo/{key} --from-beginning");
        let connect = |client, id| mqtt_client::Client::try_connect(nodes.port(client), id, false).unwrap();
        let (mut meter, mut reader) = (connect(0, "meter"), connect(1, "reader"));
        reader.call(&Packet::subscribe("echo/+"), SUBACK);
        nodes.repeat_while_moving(&["readings"], |step| {
            let payloads: Vec<_> = (1..=5).map(|id| (id, format!("{step}.{id}"))).collect();
            for (id, payload) in &payloads {
                meter.send(&Packet::publish(QOS_1, *id, "meters/1", payload));
            }
            for (_, payload) in &payloads {
                assert_eq!(meter.receive().first_byte, PUBACK);
                let echo = reader.receive();
                assert_eq!(echo.payload(), payload);
                reader.send(&Packet::acknowledgement(PUBACK, echo.packet_id()));
            }
        });
    }
}

fn send_command(stream: &mut TcpStream, code: i32, opaque: i32, fields: Fields, body: String) {
    let fields = fields.with("topic", "orders").with("queueId", 0);
    let command = Command { opaque, fields, body: body.into(), ..Command::new(code, Encoding::Binary) };
    let mut frame = Vec::new();
    command.encode_head(&mut frame);
    frame.extend_from_slice(&command.body);
    stream.write_all(&frame).unwrap();
}

#[track_caller]
fn successful_response(stream: &mut TcpStream) -> Command {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).unwrap();
    let response = Command::decode(Bytes::from(frame)).unwrap();
    assert_eq!(response.code, response_code::SUCCESS, "{response:?}");
    response
}

#[test]
fn pipelined_rocketmq_sends_keep_their_order_and_wake_a_waiting_pull() {
    const SENDS_PER_STEP: i64 = 10;
    const SUSPENDS_AND_HAS_SUBSCRIPTION: i32 = 2 | 4;
    for count in [1, 3] {
        let nodes = Nodes::start(count, "ROCKETMQ");
        nodes.brokers[0].cli().ok("topic create orders -p 1");
        let (mut producer, mut consumer) = (connect(nodes.port(0)), connect(nodes.port(1)));
        let pull = |consumer: &mut TcpStream, offset: i64| {
            let fields = Fields::default()
                .with("consumerGroup", "consumers")
                .with("queueOffset", offset)
                .with("maxMsgNums", 32)
                .with("sysFlag", SUSPENDS_AND_HAS_SUBSCRIPTION)
                .with("suspendTimeoutMillis", 15_000)
                .with("subscription", "*");
            send_command(consumer, request_code::PULL_MESSAGE, 0, fields, String::new());
        };
        pull(&mut consumer, 0);
        nodes.repeat_while_moving(&["orders"], |step| {
            let mut offsets = step as i64 * SENDS_PER_STEP..(step as i64 + 1) * SENDS_PER_STEP;
            for offset in offsets.clone() {
                let fields = Fields::default().with("producerGroup", "producers").with("bornTimestamp", 0);
                let fields = fields.with("flag", 0).with("sysFlag", 0);
                send_command(
                    &mut producer,
                    request_code::SEND_MESSAGE,
                    offset as i32,
                    fields,
                    offset.to_string(),
                );
            }
            for _ in offsets.clone() {
                let sent = successful_response(&mut producer);
                assert_eq!(sent.fields.required::<i32>("queueOffset").unwrap(), sent.opaque);
            }
            while !offsets.is_empty() {
                let mut messages = successful_response(&mut consumer).body;
                while !messages.is_empty() {
                    let size = messages.clone().get_u32() as usize;
                    let body = decode_stored(messages.split_to(size)).unwrap().body;
                    assert_eq!(body, offsets.next().unwrap().to_string());
                }
                pull(&mut consumer, offsets.start);
            }
        });
    }
}
