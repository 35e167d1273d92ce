//! Produces and consumes records through librdkafka, and compares them byte for byte.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fastrand::Rng;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext};
use rdkafka::util::Timeout;
use rdkafka::{ClientContext, Offset, TopicPartitionList};

/// How long to wait for the broker.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A record as it was sent or received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub partition: i32,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    pub timestamp_ms: i64,
    /// The assigned offset. `None` until the record is acknowledged, and always with `acks=0`.
    pub offset: Option<i64>,
}

impl Record {
    pub fn new(partition: i32, value: Vec<u8>) -> Self {
        Self {
            partition,
            key: None,
            value: Some(value),
            headers: Vec::new(),
            timestamp_ms: now_ms(),
            offset: None,
        }
    }

    pub fn from_message(message: &BorrowedMessage<'_>) -> Self {
        let headers = message.headers().map_or_else(Vec::new, |headers| {
            headers.iter().map(|h| (h.key.to_owned(), h.value.map(<[u8]>::to_vec))).collect()
        });
        Self {
            partition: message.partition(),
            key: message.key().map(<[u8]>::to_vec),
            value: message.payload().map(<[u8]>::to_vec),
            headers,
            timestamp_ms: message.timestamp().to_millis().unwrap_or(-1),
            offset: Some(message.offset()),
        }
    }

    fn owned_headers(&self) -> OwnedHeaders {
        self.headers.iter().fold(OwnedHeaders::new(), |headers, (key, value)| {
            headers.insert(Header { key, value: value.as_deref() })
        })
    }
}

/// Returns records of every shape: with and without keys, with null and empty values, and with headers that
/// have repeated keys and null values.
pub fn varied_records(partitions: i32, random: &mut Rng) -> Vec<Record> {
    let mut records = Vec::new();
    // Keep the timestamps recent, because retention is based on them.
    let start = now_ms() - 3_600_000;
    for i in 0..24 {
        let mut record = Record::new(i % partitions, random_bytes(random, 10 + i as usize * 40));
        record.timestamp_ms = start + i64::from(i);
        record.key = (i % 3 != 0).then(|| format!("key-{i}").into_bytes());
        match i % 6 {
            4 => record.value = None,
            5 => record.value = Some(Vec::new()),
            _ => {}
        }
        if i % 4 == 0 {
            record.headers = vec![
                ("trace".to_owned(), Some(random_bytes(random, 16))),
                ("twice".to_owned(), Some(vec![1])),
                ("twice".to_owned(), Some(vec![2])),
                ("none".to_owned(), None),
            ];
        }
        records.push(record);
    }
    records
}

/// The delivery result of one record: its partition and offset, or an error.
pub type DeliveryOutcome = Result<(i32, i64), RDKafkaErrorCode>;

/// Collects the delivery results of one [`send`] call, by record index.
#[derive(Default)]
pub struct DeliveryCollector(Mutex<BTreeMap<usize, DeliveryOutcome>>);

impl ClientContext for DeliveryCollector {}

impl ProducerContext for DeliveryCollector {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, index: usize) {
        let outcome = match result {
            Ok(message) => Ok((message.partition(), message.offset())),
            Err((error, _)) => Err(code(error)),
        };
        let before = self.0.lock().unwrap().insert(index, outcome);
        assert!(before.is_none(), "record {index} got two delivery reports");
    }
}

/// Returns the librdkafka error code of `error`.
pub fn code(error: &KafkaError) -> RDKafkaErrorCode {
    error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Unknown)
}

pub fn client_config(bootstrap: &str, settings: &[(&str, &str)]) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap).set("broker.address.family", "v4");
    for (key, value) in settings {
        config.set(*key, *value);
    }
    config
}

/// Sends each record to its partition and waits for all delivery reports. Fills in the offsets of the
/// acknowledged records.
pub fn send(
    bootstrap: &str,
    topic: &str,
    settings: &[(&str, &str)],
    records: &mut [Record],
) -> Vec<DeliveryOutcome> {
    send_with(&producer(bootstrap, settings), topic, records)
}

/// Creates a producer for [`send_with`].
pub fn producer(bootstrap: &str, settings: &[(&str, &str)]) -> BaseProducer<DeliveryCollector> {
    let mut config = client_config(bootstrap, settings);
    config.set("message.max.bytes", "8000000").set("message.timeout.ms", "20000");
    config.create_with_context(DeliveryCollector::default()).unwrap()
}

/// Like [`send`], but with an existing producer.
pub fn send_with(
    producer: &BaseProducer<DeliveryCollector>,
    topic: &str,
    records: &mut [Record],
) -> Vec<DeliveryOutcome> {
    send_polling(producer, topic, records, Duration::from_millis(100))
}

/// Like [`send_with`], but checks for the delivery reports at the given interval.
pub fn send_polling(
    producer: &BaseProducer<DeliveryCollector>,
    topic: &str,
    records: &mut [Record],
    interval: Duration,
) -> Vec<DeliveryOutcome> {
    for (index, record) in records.iter().enumerate() {
        let mut pending = BaseRecord::<[u8], [u8], usize>::with_opaque_to(topic, index)
            .partition(record.partition)
            .timestamp(record.timestamp_ms);
        if let Some(key) = &record.key {
            pending = pending.key(key);
        }
        if let Some(value) = &record.value {
            pending = pending.payload(value);
        }
        if !record.headers.is_empty() {
            pending = pending.headers(record.owned_headers());
        }
        while let Err((error, unsent)) = producer.send(pending) {
            assert_eq!(code(&error), RDKafkaErrorCode::QueueFull, "{error}");
            producer.poll(Duration::from_millis(10));
            pending = unsent;
        }
    }
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = producer.flush(Timeout::After(interval)) {
        assert!(Instant::now() < deadline, "{error}");
    }
    let outcomes = std::mem::take(&mut *producer.context().0.lock().unwrap());
    assert_eq!(outcomes.len(), records.len(), "every record should get exactly one delivery report");
    for (record, outcome) in records.iter_mut().zip(outcomes.values()) {
        record.offset = outcome.as_ref().ok().and_then(|(_, offset)| (*offset >= 0).then_some(*offset));
    }
    outcomes.values().copied().collect()
}

/// Like [`send`], but panics unless every record is accepted.
pub fn send_all(bootstrap: &str, topic: &str, settings: &[(&str, &str)], records: &mut [Record]) {
    for (index, outcome) in send(bootstrap, topic, settings, records).into_iter().enumerate() {
        let (partition, _) = outcome.unwrap_or_else(|error| panic!("record {index} of {topic}: {error}"));
        assert_eq!(partition, records[index].partition);
    }
}

/// Returns a consumer that is manually assigned to all partitions of `topic`, starting at the beginning.
pub fn reader(bootstrap: &str, topic: &str, partitions: i32) -> BaseConsumer {
    let settings = [("group.id", "unused"), ("enable.auto.commit", "false"), ("fetch.wait.max.ms", "50")];
    let consumer: BaseConsumer = client_config(bootstrap, &settings).create().unwrap();
    let mut list = TopicPartitionList::new();
    for partition in 0..partitions {
        list.add_partition_offset(topic, partition, Offset::Beginning).unwrap();
    }
    consumer.assign(&list).unwrap();
    consumer
}

/// Polls until `count` records have arrived. Panics on timeout.
pub fn poll(consumer: &BaseConsumer, count: usize) -> Vec<Record> {
    let deadline = Instant::now() + TIMEOUT;
    let mut records = Vec::new();
    while records.len() < count && Instant::now() < deadline {
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(message)) => records.push(Record::from_message(&message)),
            Some(Err(error)) => assert!(is_transient(&error), "{error}"),
            None => {}
        }
    }
    assert_eq!(records.len(), count, "timed out before consuming all records");
    records
}

/// Returns whether librdkafka recovers from `error` by itself.
pub fn is_transient(error: &KafkaError) -> bool {
    matches!(
        code(error),
        RDKafkaErrorCode::BrokerTransportFailure
            | RDKafkaErrorCode::AllBrokersDown
            | RDKafkaErrorCode::OperationTimedOut
            | RDKafkaErrorCode::CoordinatorLoadInProgress
            | RDKafkaErrorCode::UnknownTopicOrPartition
            | RDKafkaErrorCode::LeaderNotAvailable
    )
}

/// Asserts that the topic contains the `sent` records: in order within each partition, without gaps, and
/// equal in every field.
pub fn assert_topic_contains(bootstrap: &str, topic: &str, partitions: i32, sent: &[Record]) {
    let received = poll(&reader(bootstrap, topic, partitions), sent.len());
    assert_same(sent, &received);
}

pub fn assert_same(sent: &[Record], received: &[Record]) {
    let (sent, received) = (by_partition(sent), by_partition(received));
    assert_eq!(
        sent.keys().collect::<Vec<_>>(),
        received.keys().collect::<Vec<_>>(),
        "partitions with records"
    );
    for (partition, sent) in sent {
        let received = &received[&partition];
        assert_eq!(sent.len(), received.len(), "records of partition {partition}");
        let first = received[0].offset.unwrap();
        for (index, (sent, received)) in sent.iter().zip(received).enumerate() {
            let label = format!("record {index} of partition {partition}");
            assert_eq!(received.offset, Some(first + index as i64), "{label}: offset gap");
            let mut expected = (*sent).clone();
            expected.offset = expected.offset.or(received.offset);
            assert!(
                expected == **received,
                "{label}\n  sent {}\n   got {}",
                brief(&expected),
                brief(received)
            );
        }
    }
}

fn by_partition(records: &[Record]) -> BTreeMap<i32, Vec<&Record>> {
    let mut map: BTreeMap<i32, Vec<&Record>> = BTreeMap::new();
    for record in records {
        map.entry(record.partition).or_default().push(record);
    }
    map
}

fn brief(record: &Record) -> String {
    let mut text = format!("{record:?}");
    text.truncate(600);
    text
}

pub fn random_bytes(random: &mut Rng, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    random.fill(&mut bytes);
    bytes
}

pub fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
}
