//! The setting `amqp.max.message.bytes`.

use serde_json::json;
use testkit::eventually;
use wire::amqp::Table;
use wire::amqp::method::QueueDeclare;

use super::{GUEST, Node, expiring_into};

#[test]
fn lowered_message_size_applies_to_amqp_stomp_and_the_management_api() {
    let node = Node::start(&["amqp.max.message.bytes=1000"]);
    let mut channel = node.guest();
    assert_eq!([1000, 1001].map(|bytes| channel.publish("", "none", &vec![0; bytes])), [Ok(()), Err(406)]);
    let frames = node.stomp("CONNECT\n\n\0SEND\ndestination:/topic/a\ncontent-length:1001\n\n", 2);
    assert!(frames[1].contains("larger than 1000 bytes"), "{frames:?}");
    let status = |bytes| {
        let payload = "x".repeat(bytes);
        let body = json!({"routing_key": "none", "properties": {}, "payload": payload, "payload_encoding": "string"});
        node.request(GUEST, "exchanges/%2F/amq.direct/publish", Some(&body)).0
    };
    assert_eq!([1000, 1001].map(status), [200, 400]);
}

#[test]
fn message_of_64_mib_passes_a_temporary_queue_a_stored_queue_and_a_dead_letter_exchange() {
    let node = Node::start(&["amqp.max.message.bytes=67108864", "commit.log.bytes=268435456"]);
    let (mut channel, body) = (node.guest(), vec![7; 64 << 20]);
    channel.call(QueueDeclare { queue: "replies".into(), exclusive: true, ..Default::default() }).unwrap();
    channel.declare("jobs", Table::default()).unwrap();
    channel.declare("retries", expiring_into("jobs")).unwrap();
    for (entrance, exit) in [("replies", "replies"), ("retries", "jobs")] {
        channel.publish("", entrance, &body).unwrap();
        eventually("the message arrives", || channel.get(exit).is_some_and(|received| received == body));
    }
}
