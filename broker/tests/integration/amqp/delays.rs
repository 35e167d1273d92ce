//! Delays over AMQP, MQTT and STOMP, which are either honored or rejected.

use testkit::eventually;
use testkit::mqtt_packet::{PUBACK, PUBLISH, QOS_1};
use wire::amqp::Value as Field;

use super::*;

const PRECONDITION_FAILED: u16 = 406;
const CONNECT_FRAME: &str = "CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0";

/// Starts a node whose delayed exchange `later` routes to the queue `jobs`.
fn start() -> Node {
    let node = Node::start(&[]);
    let cli = node.broker.cli();
    node.guest().declare("jobs", Table::default()).unwrap();
    cli.ok("amqp exchange declare later --type x-delayed-message --arg x-delayed-type=fanout");
    cli.ok("amqp bind later jobs");
    node
}

fn publish(node: &Node, delay: Field) -> Result<(), u16> {
    let headers = Table::default().with("x-delay", delay).to_bytes();
    let properties = Properties { headers: Some(&headers), ..Default::default() };
    node.guest().publish_with("later", "", &properties, b"job").map(drop)
}

#[test]
fn delayed_exchange_rejects_a_delay_that_it_cannot_honor() {
    let node = start();
    let invalid = [
        Field::Long(1 << 32),
        Field::Double(f64::INFINITY),
        Field::Double(f64::NAN),
        Field::String("5s".into()),
        Field::Boolean(true),
    ];
    for delay in invalid {
        assert_eq!(publish(&node, delay.clone()), Err(PRECONDITION_FAILED), "{delay:?}");
    }
    let send = "SEND\ndestination:/exchange/later/key\nx-delay:5s\nreceipt:1\n\njob\0";
    let response = node.stomp(&format!("{CONNECT_FRAME}{send}"), 2).remove(1);
    assert!(response.starts_with("ERROR") && response.contains("x-delay must be a number"), "{response}");

    publish(&node, Field::Long(u32::MAX.into())).unwrap();
    let mut channel = node.guest();
    assert!(channel.get("jobs").is_none());
    // A consumer may publish a message again with the negative delay that it has received.
    publish(&node, Field::Long(-700)).unwrap();
    eventually("the message is delivered", || channel.get("jobs").is_some());
}

#[test]
fn delivery_time_in_the_past_does_not_cancel_a_delay() {
    let node = start();
    let send = "SEND\ndestination:/amq/queue/jobs\nAMQ_SCHEDULED_DELAY:3600000\nAMQ_SCHEDULED_TIME:5\nreceipt:1\n\njob\0";
    let response = node.stomp(&format!("{CONNECT_FRAME}{send}"), 2).remove(1);
    assert!(response.starts_with("RECEIPT"), "{response}");
    assert!(node.guest().get("jobs").is_none());
}

fn mqtt_string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn connect_with_mqtt_5(node: &Node) -> Device {
    let mut device = Device { stream: connect(node.mqtt_port), input: BytesMut::new() };
    let guest = mqtt_string("guest");
    let parts: [&[u8]; 5] =
        [&mqtt_string("MQTT"), &[5, 0xC2, 0, 0, 0], &mqtt_string("meter"), &guest, &guest];
    assert_eq!(device.call(&Packet::new(CONNECT, &parts)).body[1], 0);
    device
}

/// Returns an MQTT 5 PUBLISH at QoS 0 or 1, whose payload and only user property are `NAME=VALUE`.
fn with_property(flags: u8, topic: &str, property: &str) -> Packet {
    let (name, value) = property.split_once('=').unwrap();
    let encoded = [vec![0x26], mqtt_string(name), mqtt_string(value)].concat();
    let id: &[u8] = if flags == QOS_1 { &[0, 1] } else { &[] };
    Packet::new(
        PUBLISH | flags,
        &[&mqtt_string(topic), id, &[encoded.len() as u8], &encoded, property.as_bytes()],
    )
}

/// Publishes at QoS 1, and returns whether the broker accepts the message.
fn accepts(device: &mut Device, topic: &str, property: &str) -> bool {
    let response = device.call(&with_property(QOS_1, topic, property));
    let reason_code = response.body.get(2).copied().unwrap_or(0);
    assert!(response.first_byte == PUBACK && [0, 0x10, 0x83].contains(&reason_code), "{response:?}");
    reason_code < 0x80
}

#[test]
fn mqtt_message_that_must_wait_reaches_no_topic_or_queue_early() {
    let node = start();
    let (cli, mut channel) = (node.broker.cli(), node.guest());
    cli.ok("topic create readings -p 1");
    cli.ok("mqtt rule to-kafka from-meters meters readings");
    channel.declare("reader", Table::default().with("x-source", "readings")).unwrap();
    cli.ok("amqp bind amq.topic jobs --key jobs");
    let mut device = connect_with_mqtt_5(&node);
    let early =
        ["x-delay=3600000", "x-delay=soon", "x-delay-level=18", "x-deliver-at=99999999999999", "x-half=g"];
    for (topic, queue) in [("meters", "reader"), ("jobs", "jobs")] {
        let mut next_body =
            || testkit::retry(testkit::LONG_TIMEOUT, || channel.get(queue).ok_or(())).unwrap();
        for property in early {
            assert!(!accepts(&mut device, topic, property), "{property} to {topic}");
            device.stream.write_all(&with_property(0, topic, property).encode()).unwrap();
        }
        for property in ["x-delay=0", "x-deliver-at=5"] {
            assert!(accepts(&mut device, topic, property), "{property} to {topic}");
            assert_eq!(next_body(), property.as_bytes());
        }
    }
    assert!(accepts(&mut device, "only/subscribers", early[0]));
    cli.ok("topic alter readings -c delay.headers.ignore=true");
    assert!(accepts(&mut device, "meters", early[0]));
    eventually("the message is delivered", || channel.get("reader").is_some());
}

#[test]
fn kafka_topic_rejects_the_delay_of_an_amqp_message_unless_an_exchange_holds_it() {
    let node = start();
    let cli = node.broker.cli();
    cli.ok("topic create readings -p 1");
    node.guest().declare("reader", Table::default().with("x-source", "readings")).unwrap();
    cli.ok("amqp bind later reader");
    let headers = Table::default().with("x-delay", Field::Long(50)).to_bytes();
    let properties = Properties { headers: Some(&headers), ..Default::default() };
    assert_eq!(node.guest().publish_with("", "reader", &properties, b"early"), Err(PRECONDITION_FAILED));
    // As in RabbitMQ, an ordinary queue ignores the header.
    node.guest().publish_with("", "jobs", &properties, b"now").unwrap();
    publish(&node, Field::Long(50)).unwrap();
    let mut channel = node.guest();
    let body = testkit::retry(testkit::LONG_TIMEOUT, || channel.get("reader").ok_or(())).unwrap();
    assert_eq!(body, b"job");
}
