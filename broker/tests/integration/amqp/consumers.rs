//! The ways in which the broker ends a consumer, and the statistics about consumers.

use testkit::eventually;
use wire::amqp::Table;
use wire::amqp::method::{BasicConsume, BasicGet, BasicQos, ChannelCloseOk, ChannelOpen, Method};
use wire::amqp::properties::Properties;

use super::{GUEST, Node};

fn consume(queue: &str) -> BasicConsume {
    BasicConsume { queue: queue.into(), consumer_tag: "slow-worker".into(), ..Default::default() }
}

#[test]
fn consumer_timeout_closes_the_channel_and_logs_the_consumer() {
    let node = Node::start(&["amqp.consumer.timeout.ms=300"]);
    let mut channel = node.guest();
    channel.declare("jobs", Table::default()).unwrap();
    channel.publish("", "jobs", b"job").unwrap();
    channel.call(consume("jobs")).unwrap();
    assert_eq!(channel.receive().unwrap().body, b"job");
    assert_eq!(channel.receive().err(), Some(406));
    node.broker.await_log("slow-worker");

    // The connection stays open, and the timeout also applies to `basic.get`.
    channel.session.send(&ChannelCloseOk {}.into());
    channel.call(ChannelOpen::default()).unwrap();
    let again = channel.call(BasicGet { queue: "jobs".into(), ..Default::default() }).unwrap();
    assert!(matches!(again.method, Method::BasicGetOk(ok) if ok.redelivered));
    assert_eq!(channel.receive().err(), Some(406));
}

#[test]
fn queue_reports_its_head_timestamp_and_consumer_capacity() {
    let node = Node::start(&[]);
    let mut channel = node.guest();
    let field = |name: &str| node.request(GUEST, "queues/%2F/jobs", None).1[name].take();
    channel.declare("jobs", Table::default()).unwrap();
    assert!(field("head_message_timestamp").is_null());
    for timestamp in [100, 200] {
        let properties = Properties { timestamp: Some(timestamp), ..Default::default() };
        channel.publish_with("", "jobs", &properties, b"job").unwrap();
    }
    assert_eq!(field("head_message_timestamp"), 100);
    assert_eq!(field("consumer_utilisation"), 0.0);

    channel.call(BasicQos { prefetch_count: 1, ..Default::default() }).unwrap();
    channel.call(consume("jobs")).unwrap();
    channel.receive().unwrap();
    assert_eq!(field("head_message_timestamp"), 200);
    eventually("the stalled consumer lowers the capacity", || {
        field("consumer_capacity").as_f64().unwrap() < 0.8
    });
    let mut idle = node.guest();
    idle.call(consume("jobs")).unwrap();
    eventually("the idle consumer raises it", || field("consumer_capacity").as_f64().unwrap() > 0.8);
}
