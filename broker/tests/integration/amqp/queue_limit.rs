//! The limit that a node's memory sets on stored queues.

use serde_json::json;
use wire::amqp::method::QueueDeclare;

use super::{GUEST, Node};

fn declare(name: &str) -> QueueDeclare {
    QueueDeclare { queue: name.to_owned().into(), durable: true, ..Default::default() }
}

/// Declares a queue on an existing topic, and returns the reason if it is rejected.
fn declare_on(node: &Node, name: &str, topic: &str) -> Result<(), String> {
    let queue = json!({"name": name, "vhost": "/", "durable": true, "arguments": {"x-source": topic}});
    match node.request(GUEST, "definitions", Some(&json!({"queues": [queue]}))) {
        (200..300, _) => Ok(()),
        (_, body) => Err(body.to_string()),
    }
}

#[test]
fn queues_beyond_the_memory_are_rejected_but_existing_ones_still_load() {
    let mut node = Node::start(&["cores=1", "queues.bytes=2097152"]);
    node.broker.cli().ok("topic create wide -p 300");
    node.guest().call(declare("first")).unwrap();
    node.guest().publish("", "first", b"kept").unwrap();
    declare_on(&node, "reader", "wide").unwrap();
    let reason = declare_on(&node, "second-reader", "wide").unwrap_err();
    assert!(reason.contains("the limit is 409") && reason.contains("queues.bytes"), "{reason}");
    let error = node.broker.cli().fails("topic add-partitions wide 200");
    assert!(error.contains("the limit is 409"), "{error}");

    node.broker.stop();
    node.broker.set("queues.bytes=1500000");
    node.broker.restart();
    assert_eq!(node.guest().call(declare("more")).err(), Some(406));
    node.guest().call(declare("first")).unwrap();
    node.guest().publish("", "first", b"accepted").unwrap();
    node.broker.cli().ok("topic create plain");
}
