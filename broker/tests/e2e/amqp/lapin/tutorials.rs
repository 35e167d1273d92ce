//! The patterns of RabbitMQ's tutorials, against the broker at `AMQP_URL`.
#![cfg(test)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_lite::StreamExt;
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, Consumer, ExchangeKind,
    PublisherConfirm,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A connection with one channel.
struct Client {
    connection: Connection,
    channel: Channel,
}

impl Client {
    async fn connect() -> Self {
        let url = std::env::var("AMQP_URL").unwrap();
        let connection = Connection::connect(&url, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        Self { connection, channel }
    }

    async fn declare(&self, name: ShortString, options: QueueDeclareOptions) -> ShortString {
        self.channel.queue_declare(name, options, FieldTable::default()).await.unwrap().name().clone()
    }

    async fn declare_exclusive(&self) -> ShortString {
        self.declare("".into(), QueueDeclareOptions { exclusive: true, ..Default::default() }).await
    }

    async fn delete(&self, queue: ShortString) {
        self.channel.queue_delete(queue, Default::default()).await.unwrap();
    }

    /// Publishes a mandatory, persistent message through the default exchange.
    async fn send(&self, queue: &ShortString, body: &str, properties: BasicProperties) -> PublisherConfirm {
        let options = BasicPublishOptions { mandatory: true, ..Default::default() };
        let properties = properties.with_delivery_mode(2);
        self.channel
            .basic_publish("".into(), queue.clone(), options, body.as_bytes(), properties)
            .await
            .unwrap()
    }

    /// Starts a consumer with manual acknowledgements and a prefetch of one.
    async fn consume(&self, queue: &ShortString) -> Consumer {
        self.channel.basic_qos(1, Default::default()).await.unwrap();
        let options = BasicConsumeOptions::default();
        self.channel.basic_consume(queue.clone(), "".into(), options, FieldTable::default()).await.unwrap()
    }
}

fn unique(test: &str) -> ShortString {
    format!("lapin-{test}-{}", SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).into()
}

async fn next(consumer: &mut Consumer) -> Delivery {
    tokio::time::timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap().unwrap()
}

/// Asserts that the next message has this body, and acknowledges it.
async fn expect(consumer: &mut Consumer, body: &str) -> Delivery {
    let delivery = next(consumer).await;
    assert_eq!(String::from_utf8_lossy(&delivery.data), body);
    delivery.ack(Default::default()).await.unwrap();
    delivery
}

/// Publishes each key as its own body. `subscriptions` pairs binding keys with the keys that they receive.
async fn check_routing(kind: ExchangeKind, keys: &[&str], subscriptions: &[(&[&str], &[&str])]) {
    let publisher = Client::connect().await;
    let exchange = unique(&format!("{kind:?}"));
    let options = ExchangeDeclareOptions { auto_delete: true, ..Default::default() };
    publisher.channel.exchange_declare(exchange.clone(), kind, options, FieldTable::default()).await.unwrap();
    let mut subscribers = Vec::new();
    for (bindings, expected) in subscriptions {
        let client = Client::connect().await;
        let queue = client.declare_exclusive().await;
        for &binding in bindings.iter().chain(&["end"]) {
            let (queue, exchange, arguments) = (queue.clone(), exchange.clone(), FieldTable::default());
            client
                .channel
                .queue_bind(queue, exchange, binding.into(), Default::default(), arguments)
                .await
                .unwrap();
        }
        subscribers.push((client.consume(&queue).await, expected, client));
    }
    for &key in keys.iter().chain(&["end"]) {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        publisher
            .channel
            .basic_publish(exchange.clone(), key.into(), options, key.as_bytes(), properties)
            .await
            .unwrap();
    }
    for (consumer, expected, _) in &mut subscribers {
        for key in expected.iter().chain(&["end"]) {
            expect(consumer, key).await;
        }
    }
}

#[tokio::test]
async fn hello_world() {
    let (sender, receiver) = (Client::connect().await, Client::connect().await);
    let queue = sender.declare(unique("hello"), QueueDeclareOptions::default()).await;
    sender.send(&queue, "Hello World!", BasicProperties::default()).await;
    expect(&mut receiver.consume(&queue).await, "Hello World!").await;
    sender.delete(queue).await;
}

#[tokio::test]
async fn work_queue_skips_a_busy_worker_and_redelivers_its_task() {
    let (sender, busy, free) = (Client::connect().await, Client::connect().await, Client::connect().await);
    let queue = sender.declare(unique("work"), QueueDeclareOptions::durable()).await;
    for task in ["a", "b", "c"] {
        sender.send(&queue, task, BasicProperties::default()).await;
    }
    let mut stalled = busy.consume(&queue).await;
    assert_eq!(next(&mut stalled).await.data, b"a");
    let mut tasks = free.consume(&queue).await;
    for task in ["b", "c"] {
        assert!(!expect(&mut tasks, task).await.redelivered);
    }
    busy.connection.close(200, "OK".into()).await.unwrap();
    assert!(expect(&mut tasks, "a").await.redelivered);
    sender.delete(queue).await;
}

#[tokio::test]
async fn publish_subscribe() {
    let keys = ["a", "b"];
    check_routing(ExchangeKind::Fanout, &keys, &[(&[], &keys), (&[], &keys)]).await;
}

#[tokio::test]
async fn routing() {
    let (errors, both) = (["error"], ["info", "error"]);
    check_routing(ExchangeKind::Direct, &["info", "debug", "error"], &[(&errors, &errors), (&both, &both)])
        .await;
}

#[tokio::test]
async fn topics() {
    let keys = ["kern.critical", "kern.disk.info", "auth.critical", "kern", "auth.info"];
    let subscriptions: [(&[&str], &[&str]); 3] =
        [(&["kern.*"], &keys[..1]), (&["kern.#", "*.critical"], &keys[..4]), (&["#"], &keys)];
    check_routing(ExchangeKind::Topic, &keys, &subscriptions).await;
}

#[tokio::test]
async fn rpc() {
    let (client, server) = (Client::connect().await, Client::connect().await);
    let queue = server.declare(unique("rpc"), QueueDeclareOptions::durable()).await;
    let reply_queue = client.declare_exclusive().await;
    let (mut requests, mut replies) = (server.consume(&queue).await, client.consume(&reply_queue).await);
    for word in ["one", "two", "three"] {
        let call = unique(word);
        let properties = BasicProperties::default().with_reply_to(reply_queue.clone());
        client.send(&queue, word, properties.with_correlation_id(call.clone())).await;

        let request = expect(&mut requests, word).await.properties;
        let reply = BasicProperties::default().with_correlation_id(request.correlation_id().clone().unwrap());
        server.send(request.reply_to().as_ref().unwrap(), &word.to_uppercase(), reply).await;

        let reply = expect(&mut replies, &word.to_uppercase()).await;
        assert_eq!(reply.properties.correlation_id(), &Some(call));
    }
    server.delete(queue).await;
}

#[tokio::test]
async fn publisher_confirms() {
    let (sender, receiver) = (Client::connect().await, Client::connect().await);
    let queue = sender.declare(unique("confirms"), QueueDeclareOptions::durable()).await;
    sender.channel.confirm_select(Default::default()).await.unwrap();
    let mut confirms = Vec::new();
    for number in 0..100 {
        confirms.push(sender.send(&queue, &number.to_string(), BasicProperties::default()).await);
    }
    for confirm in confirms {
        assert_eq!(confirm.await.unwrap(), Confirmation::Ack(None));
    }
    let unroutable = sender.send(&unique("missing"), "lost", BasicProperties::default()).await;
    assert_eq!(unroutable.await.unwrap().take_message().unwrap().reply_code, 312);
    let mut consumer = receiver.consume(&queue).await;
    for number in 0..100 {
        expect(&mut consumer, &number.to_string()).await;
    }
    sender.delete(queue).await;
}
