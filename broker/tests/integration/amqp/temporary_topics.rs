//! The privacy of temporary JMS topics. Any client can make one, by binding a server-named queue's name on `amq.topic`.

use testkit::mqtt_packet::{PUBACK, Packet, QOS_1, RETAIN};
use wire::amqp::method::{Method, QueueBind, QueueDeclare};
use wire::amqp::{ReplyCode, Table};

use super::{Channel, Node};

/// Creates a temporary topic, and returns its key, which is also the name of its subscriber's queue.
fn create(requester: &mut Channel) -> String {
    let response = requester.call(QueueDeclare { exclusive: true, ..Default::default() }).unwrap().method;
    let Method::QueueDeclareOk(declared) = response else { panic!("{response:?}") };
    bind(requester, &declared.queue, &declared.queue).unwrap();
    declared.queue.to_string()
}

fn bind(channel: &mut Channel, queue: &str, key: &str) -> Result<(), u16> {
    let (queue, exchange, routing_key) = (queue.into(), "amq.topic".into(), key.into());
    channel.call(QueueBind { queue, exchange, routing_key, ..Default::default() }).map(drop)
}

#[test]
fn reply_reaches_no_wildcard_binding_subscription_or_rule() {
    let node = Node::start(&[]);
    let (cli, mut requester, mut other) = (node.broker.cli(), node.guest(), node.guest());
    other.declare("monitor", Table::default()).unwrap();
    for pattern in ["#", "amq.*", "*.*", "amq.#"] {
        bind(&mut other, "monitor", pattern).unwrap();
    }
    cli.ok("topic create archive -p 1");
    cli.ok("mqtt rule to-kafka archive # archive");
    let key = create(&mut requester);
    let topic = key.replace('.', "/");
    let [mut subscriber, mut responder] = [(); 2].map(|()| node.device(None).unwrap());
    assert!(["#", "$share/g/amq/+", &topic].iter().all(|filter| subscriber.subscribe(filter)));

    other.publish("amq.topic", &key, b"from AMQP").unwrap();
    assert_eq!(responder.call(&Packet::publish(QOS_1 | RETAIN, 1, &topic, "from MQTT")).first_byte, PUBACK);
    responder.call(&Packet::publish(QOS_1, 2, "news", "public"));
    for reply in ["from AMQP", "from MQTT"] {
        assert_eq!(requester.get(&key).unwrap(), reply.as_bytes());
    }
    assert_eq!([other.get("monitor"), other.get("monitor")], [Some(b"public".to_vec()), None]);
    assert_eq!(subscriber.receive().payload(), "public");
    assert_eq!(cli.ok("consume archive --from beginning --exit"), "public\n");
    assert!(!cli.ok("mqtt retained list").contains(&topic));
}

#[test]
fn late_reply_does_not_reach_an_alternate_exchange() {
    let node = Node::start(&[]);
    let (cli, mut channel) = (node.broker.cli(), node.guest());
    channel.declare("unroutable", Table::default()).unwrap();
    cli.ok("amqp bind amq.fanout unroutable");
    cli.ok("amqp policy set catch ^amq.topic$ alternate-exchange=amq.fanout");
    channel.publish("amq.topic", "amq.gen-gone", b"private").unwrap();
    channel.publish("amq.topic", "news", b"public").unwrap();
    assert_eq!(channel.get("unroutable").unwrap(), b"public");
    assert_eq!(bind(&mut channel, "unroutable", "amq.gen-gone"), Err(ReplyCode::NotFound as u16));
}

#[test]
fn only_its_creator_binds_the_key_of_a_temporary_topic() {
    let node = Node::start(&[]);
    let (mut requester, mut other) = (node.guest(), node.guest());
    let key = create(&mut requester);
    other.declare("monitor", Table::default()).unwrap();
    assert_eq!(bind(&mut other, "monitor", &key), Err(ReplyCode::ResourceLocked as u16));
    let frames = format!(
        "CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0\
         SUBSCRIBE\nid:1\ndestination:/topic/{key}\nreceipt:1\n\n\0"
    );
    let response = node.stomp(&frames, 2).remove(1);
    assert!(response.starts_with("ERROR") && response.contains("locked"), "{response}");
}

#[test]
fn pattern_that_starts_with_the_queue_name_matches_only_for_its_creator() {
    let node = Node::start(&[]);
    let (mut requester, mut other) = (node.guest(), node.guest());
    let queue = create(&mut requester);
    let pattern = format!("{queue}.#");
    bind(&mut requester, &queue, &pattern).unwrap();
    other.declare("monitor", Table::default()).unwrap();
    for wildcard in ["#", "amq.*.done", &format!("#.{pattern}")] {
        bind(&mut other, "monitor", wildcard).unwrap();
    }
    other.publish("amq.topic", &format!("{queue}.done"), b"reply").unwrap();
    assert_eq!([requester.get(&queue), other.get("monitor")], [Some(b"reply".to_vec()), None]);
    assert_eq!(bind(&mut other, "monitor", &pattern), Err(ReplyCode::ResourceLocked as u16));
}
