use broker_metadata::messaging::queue::{QueueSettings, QueueStorage, QueueType};
use wire::kafka::Uuid;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{Batches, HEADER_LEN};

use super::*;

/// Returns a classic queue with default settings.
pub(crate) fn queue(name: &str) -> QueueDefinition {
    QueueDefinition {
        id: Uuid::ZERO,
        vhost: "/".into(),
        name: name.into(),
        kind: QueueType::Classic,
        is_durable: false,
        is_auto_delete: true,
        is_delay_queue: false,
        declarer: None,
        rule: None,
        arguments: Table::default(),
        storage: QueueStorage::Topic(Uuid::ZERO),
        settings: QueueSettings::default(),
    }
}

pub(crate) fn message(body: &str, properties: Properties<'_>) -> Message {
    let mut encoded = Vec::new();
    properties.encode(&mut encoded);
    let body = Bytes::copy_from_slice(body.as_bytes());
    Message {
        exchange: "events".into(),
        routing_key: "key".into(),
        properties: encoded.into(),
        body,
        forwarded: None,
        duplicate_id: None,
    }
}

/// The key and the headers of a record as text, and the message that it converts to.
struct Stored {
    key: Option<String>,
    headers: Vec<String>,
    message: Message,
}

fn store(queue: &QueueDefinition, push: impl FnOnce(&mut BatchBuilder)) -> Stored {
    let mut builder = BatchBuilder::new(Codec::None);
    push(&mut builder);
    let batch = Batches::new(builder.build().unwrap()).next().unwrap().unwrap();
    let record = RecordView::parse(&batch.header, &batch.bytes[HEADER_LEN..]).unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let headers =
        record.headers().map(|(name, value)| format!("{}={}", text(name), text(value.unwrap_or_default())));
    let message = Message::from_record(&record, &batch.bytes, queue);
    Stored { key: record.key.map(text), headers: headers.skip(3).collect(), message }
}

fn from_kafka(record: NewRecord<'_>) -> Message {
    store(&queue("orders"), |batch| batch.push(&record)).message
}

#[test]
fn record_keeps_the_message_and_copies_only_harmless_headers() {
    let mut headers = Table::default().with("x-message-group", 7).with("on", true).with("x-tag", "red");
    for name in ["amqp", "amqp.key", "x-delay", "x-half", "x-timer-cancel", "x-priority", "x-expiration"] {
        headers.set(name, 5);
    }
    let headers = headers.with("nested", Table::default()).with("large", &*"x".repeat(9_000)).to_bytes();
    let properties = Properties {
        headers: Some(&headers),
        priority: Some(9),
        expiration: Some(b"60"),
        ..Properties::default()
    };
    let (sent, mut queue) = (message("body", properties), queue("orders"));
    queue.settings.priority_max = 3;
    let stored = store(&queue, |batch| sent.push_to(batch, &queue, 0));
    assert_eq!(
        stored.headers,
        ["x-priority=3", "x-expiration=60", "x-message-group=7", "on=true", "x-tag=red"]
    );
    assert_eq!((stored.key.as_deref(), stored.message.detached()), (Some("7"), sent.clone()));

    queue.is_delay_queue = true;
    let stored = store(&queue, |batch| sent.push_to(batch, &queue, 0));
    assert_eq!(stored.headers, ["x-delay=5", "x-message-group=7", "on=true", "x-tag=red"]);
}

#[test]
fn kafka_record_becomes_a_persistent_message() {
    let (long_name, large) = ("n".repeat(256), vec![b'x'; CONVERTED_HEADERS_BYTES_MAX]);
    let headers: [(&str, Option<&[u8]>); 6] = [
        ("content-type", Some(b"text/plain")),
        ("large", Some(&large)),
        (&long_name, Some(b"")),
        ("text", Some(b"a")),
        ("binary", Some(&[0xff])),
        ("null", None),
    ];
    let message = from_kafka(NewRecord { timestamp: 5_999, key: Some(b"k"), value: None, headers: &headers });
    let expected = Table::default().with("x-message-group", "k").with("text", "a");
    let expected =
        expected.with("binary", Value::Bytes(vec![0xff].into())).with("null", Value::Void).to_bytes();
    let properties = Properties {
        content_type: Some(b"text/plain"),
        headers: Some(&expected),
        delivery_mode: Some(2),
        timestamp: Some(5),
        ..Properties::default()
    };
    assert_eq!(message.properties(), properties);
    assert_eq!([message.exchange, message.routing_key, message.body], ["", "orders", ""]);
}

#[test]
fn malformed_amqp_headers_are_ignored() {
    let mut bad_table = Vec::new();
    Properties { headers: Some(b"\x01a?"), ..Properties::default() }.encode(&mut bad_table);
    for forged in [&b""[..], b"\xff\xff", &bad_table] {
        let message = from_kafka(NewRecord { headers: &[("amqp", Some(forged))], ..NewRecord::default() });
        let properties = Properties::parse_and_validate(&message.properties).unwrap();
        assert_eq!((properties.headers, properties.delivery_mode), (None, Some(2)));
    }
    let headers: [(&str, Option<&[u8]>); 3] = [
        ("amqp", Some(properties::NONE)),
        ("amqp.exchange", Some(&[0xff])),
        ("amqp.key", Some(&[b'k'; 256])),
    ];
    let message = from_kafka(NewRecord { headers: &headers, ..NewRecord::default() });
    assert_eq!([message.exchange, message.routing_key], ["", "orders"]);
}

#[test]
fn stored_message_keeps_its_format() {
    let properties = Properties { priority: Some(2), expiration: Some(b"60"), ..Properties::default() };
    let (mut sent, mut queue) = (message("body", properties), queue("orders"));
    sent.join_group("group");
    (sent.forwarded, sent.duplicate_id) = (Some(3), DuplicateId::new(&sent, b"id"));
    queue.settings.priority_max = 3;
    let mut batch = BatchBuilder::new(Codec::None);
    sent.push_to(&mut batch, &queue, 5);
    golden::assert_bytes!("stored_message", [batch.build().unwrap()]);
}
