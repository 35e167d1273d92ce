//! Delays over AMQP and STOMP, which are either honored or rejected.

use testkit::eventually;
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
