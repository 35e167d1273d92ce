//! AMQP 0-9-1 publishers and consumers. The other messaging protocols share everything behind the gateway with them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;

use testkit::moves::move_to_next_shard;
use wire::amqp::method::{
    BasicAck, BasicConsume, BasicNack, BasicPublish, BasicQos, ChannelOpen, ConfirmSelect, Method,
    QueueDeclare, QueuePurge, TxCommit, TxSelect,
};
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::{Table, Value};
use wire_client::amqp::{Incoming, Options, Session};

use super::{Nodes, connect};

const MESSAGES_PER_STEP: u64 = 50;

/// A connection with one channel.
struct Channel {
    stream: TcpStream,
    session: Session,
}

impl Channel {
    fn open(port: u16) -> Self {
        let session = Session::new(Options {
            user: "guest".to_owned(),
            password: "guest".to_owned(),
            vhost: "/".to_owned(),
            name: "test".to_owned(),
            frame_bytes_max: 8 << 10,
            heartbeat_seconds: 0,
        });
        let mut channel = Self { stream: connect(port), session };
        assert!(matches!(channel.receive().method, Method::ConnectionOpenOk(_)));
        channel.call(ChannelOpen::default());
        channel
    }

    /// Opens a channel with publisher confirms, and declares durable queues with their arguments.
    fn publisher<const N: usize>(port: u16, queues: [(&str, Table); N]) -> Self {
        let mut channel = Self::open(port);
        for (name, arguments) in queues {
            channel.call(QueueDeclare { queue: name.into(), durable: true, arguments, ..Default::default() });
        }
        channel.call(ConfirmSelect::default());
        channel
    }

    /// Opens a channel with a consumer. With `is_transactional`, its settlements need a commit.
    fn consumer(port: u16, consume: BasicConsume, is_transactional: bool) -> Self {
        let mut channel = Self::open(port);
        channel.call(BasicQos { prefetch_count: 3 * MESSAGES_PER_STEP as u16, ..Default::default() });
        if is_transactional {
            channel.call(TxSelect {});
        }
        channel.call(consume);
        channel
    }

    fn send(&mut self, method: impl Into<Method>) {
        self.session.send(&method.into());
        self.flush();
    }

    #[track_caller]
    fn call(&mut self, method: impl Into<Method>) {
        let method = method.into();
        let (class, id) = method.id();
        self.send(method);
        let response = self.receive().method;
        assert_eq!(response.id(), (class, id + 1), "{response:?}");
    }

    /// Publishes a message for each number, and waits for their confirms. The numbers must continue the earlier ones.
    fn publish(&mut self, exchange: &str, key: &str, headers: &Table, numbers: Range<u64>) {
        let (mut properties, headers) = (Vec::new(), headers.to_bytes());
        Properties { headers: Some(&headers), delivery_mode: Some(PERSISTENT), ..Default::default() }
            .encode(&mut properties);
        for number in numbers.clone() {
            let method =
                BasicPublish { exchange: exchange.into(), routing_key: key.into(), ..Default::default() };
            self.session.publish(method, &properties, &number.to_be_bytes());
        }
        loop {
            match self.receive().method {
                Method::BasicAck(ack) if ack.delivery_tag == numbers.end => return,
                Method::BasicAck(_) => {}
                other => panic!("expected a confirm: {other:?}"),
            }
        }
    }

    /// Returns the numbers of the next `count` messages, which must be first deliveries.
    #[track_caller]
    fn deliveries(&mut self, count: u64) -> Vec<u64> {
        let next = |_| match self.receive() {
            Incoming { method: Method::BasicDeliver(deliver), body, .. } if !deliver.redelivered => {
                u64::from_be_bytes(body.try_into().unwrap())
            }
            other => panic!("expected a first delivery: {other:?}"),
        };
        (0..count).map(next).collect()
    }

    /// Returns the tag, the number and the header `x-delivery-count` of the next message.
    #[track_caller]
    fn counted_delivery(&mut self) -> (u64, u64, i64) {
        let incoming = self.receive();
        let Method::BasicDeliver(deliver) = &incoming.method else {
            panic!("expected a delivery: {incoming:?}")
        };
        let headers = Properties::parse(&incoming.properties).unwrap().headers;
        let headers = headers.map(|headers| Table::decode(headers).unwrap()).unwrap_or_default();
        let count = headers.get("x-delivery-count").and_then(Value::as_integer).unwrap_or(0);
        (deliver.delivery_tag, u64::from_be_bytes(incoming.body[..].try_into().unwrap()), count)
    }

    fn receive(&mut self) -> Incoming {
        loop {
            if let Some(incoming) = self.session.receive().unwrap() {
                return incoming;
            }
            self.flush();
            let mut buffer = [0; 16 << 10];
            let bytes = self.stream.read(&mut buffer).unwrap();
            assert!(bytes > 0, "the broker has closed the connection");
            self.session.push(&buffer[..bytes]);
        }
    }

    fn flush(&mut self) {
        self.stream.write_all(&self.session.take_output()).unwrap();
    }
}

fn consume(queue: &str) -> BasicConsume {
    BasicConsume { queue: queue.into(), ..Default::default() }
}

fn numbers(step: u64) -> Range<u64> {
    step * MESSAGES_PER_STEP..(step + 1) * MESSAGES_PER_STEP
}

fn sorted(mut numbers: Vec<u64>) -> Vec<u64> {
    numbers.sort_unstable();
    numbers
}

#[test]
fn exclusive_consumer_keeps_its_unacknowledged_messages_and_its_transactions() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        let mut publisher = Channel::publisher(nodes.port(0), [("jobs", Table::default())]);
        let mut consumer =
            Channel::consumer(nodes.port(1), BasicConsume { exclusive: true, ..consume("jobs") }, true);
        nodes.repeat_while_moving(&["jobs"], |step| {
            publisher.publish("", "jobs", &Table::default(), numbers(step));
            assert!(consumer.deliveries(MESSAGES_PER_STEP).into_iter().eq(numbers(step)), "step {step}");
            // The messages of this step stay unacknowledged until the next one.
            if step > 0 {
                consumer.send(BasicAck { delivery_tag: numbers(step).start, multiple: true });
                consumer.call(TxCommit {});
            }
        });
    }
}

#[test]
fn limits_of_zero_discard_nothing_for_a_waiting_consumer() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        for limit in ["x-message-ttl", "x-max-length"] {
            let mut publisher =
                Channel::publisher(nodes.port(0), [(limit, Table::default().with(limit, 0_i64))]);
            let mut consumer = Channel::open(nodes.port(1));
            consumer.call(BasicConsume { no_ack: true, ..consume(limit) });
            // The credit of a consumer follows the response to its subscription.
            consumer.call(QueueDeclare { queue: limit.into(), passive: true, ..Default::default() });
            nodes.repeat_while_moving(&[limit], |step| {
                publisher.publish("", limit, &Table::default(), step..step + 1);
                assert_eq!(consumer.deliveries(1), [step], "{limit}");
            });
        }
    }
}

#[test]
fn each_requeue_counts_once_and_keeps_its_place() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        let quorum = Table::default().with("x-queue-type", "quorum");
        let mut publisher = Channel::publisher(nodes.port(0), [("jobs", quorum)]);
        let mut consumer = Channel::consumer(nodes.port(1), consume("jobs"), false);
        nodes.repeat_while_moving(&["jobs"], |step| {
            publisher.publish("", "jobs", &Table::default(), numbers(step));
            let (mut expected, mut last_tag): (Vec<_>, _) = (numbers(step).collect(), 0);
            for round in 0..4 {
                let received: Vec<_> = expected.iter().map(|_| consumer.counted_delivery()).collect();
                let counts: Vec<_> = received.iter().map(|(_, number, count)| (*number, *count)).collect();
                assert_eq!(counts, expected.iter().map(|number| (*number, round)).collect::<Vec<_>>());
                last_tag = received.last().unwrap().0;
                for (delivery_tag, ..) in received.into_iter().rev().filter(|_| round < 3) {
                    consumer.send(BasicNack { delivery_tag, multiple: false, requeue: true });
                }
                expected.reverse();
            }
            consumer.send(BasicAck { delivery_tag: last_tag, multiple: true });
        });
    }
}

#[test]
fn competing_consumers_keep_their_turns() {
    let nodes = Nodes::start(1, "AMQP");
    let mut publisher = Channel::publisher(nodes.port(0), [("jobs", Table::default())]);
    let mut consumers = [0, 1, 2].map(|_| Channel::consumer(nodes.port(0), consume("jobs"), false));
    consumers[2].call(QueueDeclare { queue: "jobs".into(), passive: true, ..Default::default() });
    for number in 0..6 {
        publisher.publish("", "jobs", &Table::default(), number..number + 1);
        assert_eq!(consumers[number as usize % 3].deliveries(1), [number]);
        move_to_next_shard(&nodes.brokers[0], "jobs", 0);
    }
}

#[test]
fn lengths_and_purges_are_exact() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        let mut channel = Channel::publisher(nodes.port(0), [("jobs", Table::default())]);
        nodes.repeat_while_moving(&["jobs"], |step| {
            channel.publish("", "jobs", &Table::default(), numbers(step));
            channel.send(QueueDeclare { queue: "jobs".into(), passive: true, ..Default::default() });
            let Method::QueueDeclareOk(declared) = channel.receive().method else { panic!("no declare-ok") };
            channel.send(QueuePurge { queue: "jobs".into(), ..Default::default() });
            let Method::QueuePurgeOk(purged) = channel.receive().method else { panic!("no purge-ok") };
            assert_eq!([declared.message_count, purged.message_count], [MESSAGES_PER_STEP as u32; 2]);
        });
    }
}

#[test]
fn stream_consumer_continues_at_its_offset() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        let stream = Table::default().with("x-queue-type", "stream");
        let mut publisher = Channel::publisher(nodes.port(0), [("events", stream)]);
        let mut consumer = Channel::consumer(nodes.port(1), consume("events"), false);
        nodes.repeat_while_moving(&["events"], |step| {
            publisher.publish("", "events", &Table::default(), numbers(step));
            assert!(consumer.deliveries(MESSAGES_PER_STEP).into_iter().eq(numbers(step)), "step {step}");
            consumer.send(BasicAck { delivery_tag: numbers(step).end, multiple: true });
        });
    }
}

#[test]
fn dead_letters_are_forwarded_once() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "AMQP");
        let forward =
            Table::default().with("x-dead-letter-exchange", "").with("x-dead-letter-routing-key", "dead");
        let mut publisher =
            Channel::publisher(nodes.port(0), [("dead", Table::default()), ("jobs", forward)]);
        let mut consumer = Channel::consumer(nodes.port(1), consume("jobs"), false);
        let mut letters = Channel::consumer(nodes.port(2), consume("dead"), false);
        nodes.repeat_while_moving(&["jobs", "jobs", "dead"], |step| {
            let delivery_tag = numbers(step).end;
            publisher.publish("", "jobs", &Table::default(), numbers(step));
            assert!(consumer.deliveries(MESSAGES_PER_STEP).into_iter().eq(numbers(step)), "step {step}");
            consumer.send(BasicNack { delivery_tag, multiple: true, requeue: false });
            assert_eq!(sorted(letters.deliveries(MESSAGES_PER_STEP)), numbers(step).collect::<Vec<_>>());
            letters.send(BasicAck { delivery_tag, multiple: true });
        });
    }
}

#[test]
fn delayed_messages_are_forwarded_once() {
    let nodes = Nodes::start(1, "AMQP");
    let cli = nodes.brokers[0].cli();
    let mut publisher = Channel::publisher(nodes.port(0), [("reminders", Table::default())]);
    cli.ok("amqp exchange declare later --type x-delayed-message --arg x-delayed-type=fanout");
    cli.ok("amqp bind later reminders");
    let topic = cli.ok("topic list amqp- --internal");
    let mut consumer = Channel::consumer(nodes.port(0), consume("reminders"), false);
    nodes.repeat_while_moving(&[topic.trim()], |step| {
        publisher.publish("later", "", &Table::default().with("x-delay", 2_i64), numbers(step));
        assert_eq!(sorted(consumer.deliveries(MESSAGES_PER_STEP)), numbers(step).collect::<Vec<_>>());
        consumer.send(BasicAck { delivery_tag: numbers(step).end, multiple: true });
    });
}
