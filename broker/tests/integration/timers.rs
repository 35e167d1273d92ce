//! Tests delayed records and deduplication with raw `Produce` and `Fetch` requests.

mod dedup;
mod delivery;
mod ignored_headers;
mod moves;
mod recovery;
mod relocation;

use std::time::{Duration, Instant};

use bytes::Bytes;
use testkit::Broker;
use testkit::client::Client;
use testkit::records::TIMEOUT;
use testkit::share::{TOPIC_RESOURCE, code, create_topic, new_record, set_configs, unique_name};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, Batches};

const DELAY_ENABLED: (&str, &str) = ("delay.enable", "true");
/// A delay that does not end during a test.
const NEXT_HOUR: &str = "x-delay=3600000";

/// A topic with one partition on a standalone broker.
struct Topic {
    address: String,
    name: String,
}

/// A record as a consumer gets it.
struct Received {
    record: Record,
    value: String,
}

impl Topic {
    fn create(broker: &Broker, configs: &[(&str, &str)]) -> Self {
        let topic = Self { address: broker.bootstrap().to_owned(), name: unique_name("timers") };
        create_topic(&topic.address, &topic.name, 1, configs);
        topic
    }

    fn configure(&self, configs: &[(&str, &str)]) {
        set_configs(&self.address, TOPIC_RESOURCE, &self.name, configs);
    }

    /// Returns the base offset of the batch, or the error with its message.
    fn try_send(&self, batch: Bytes) -> Result<i64, (ErrorCode, String)> {
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch) }];
        let topic =
            TopicProduceData { name: self.name.as_str().into(), partition_data, ..Default::default() };
        let request =
            ProduceRequest { acks: -1, timeout_ms: 20_000, topic_data: vec![topic], ..Default::default() };
        let result = Client::connect(&self.address)
            .call(9, &request)
            .responses
            .remove(0)
            .partition_responses
            .remove(0);
        match code(result.error_code) {
            ErrorCode::None => Ok(result.base_offset),
            code => Err((code, result.error_message.unwrap_or_default().to_string())),
        }
    }

    /// Sends one batch of [`records`], and returns its base offset.
    #[track_caller]
    fn send(&self, specs: &[&str]) -> i64 {
        self.try_send(records(BatchBuilder::new(Codec::None), specs)).unwrap()
    }

    /// Sends a batch that cancels a timer. Returns `None` if that timer has already fired.
    #[track_caller]
    fn try_cancel(&self, specs: &[&str]) -> Option<i64> {
        match self.try_send(records(BatchBuilder::new(Codec::None), specs)) {
            Err((_, message)) if message.contains("already delivered") => None,
            sent => Some(sent.unwrap()),
        }
    }

    /// Sends a batch that must be rejected as invalid without being stored, and returns the error message.
    #[track_caller]
    fn rejection(&self, specs: &[&str]) -> String {
        let end = self.end_offset();
        let (code, message) = self.try_send(records(BatchBuilder::new(Codec::None), specs)).unwrap_err();
        assert_eq!((code, self.end_offset()), (ErrorCode::InvalidRecord, end), "{message}");
        message
    }

    fn fetch(&self, fetch_offset: i64, max_wait: Duration) -> PartitionData {
        let partition = FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
        let topic = FetchTopic {
            topic: self.name.as_str().into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: max_wait.as_millis() as i32,
            min_bytes: 1,
            max_bytes: 1 << 20,
            topics: vec![topic],
            ..Default::default()
        };
        Client::connect(&self.address).call(12, &request).responses.remove(0).partitions.remove(0)
    }

    fn end_offset(&self) -> i64 {
        use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
        let partitions = vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: self.name.as_str().into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        Client::connect(&self.address).call(7, &request).topics[0].partitions[0].offset
    }

    /// Reads from `offset` until it has at least `count` records and has reached the end of the log.
    #[track_caller]
    fn read(&self, mut offset: i64, count: usize) -> Vec<Received> {
        let (mut received, mut deadline) = (Vec::new(), Instant::now() + TIMEOUT * 3);
        loop {
            let wait_ms = if received.len() < count { 100 } else { 0 };
            let fetched = self.fetch(offset, Duration::from_millis(wait_ms));
            assert_eq!(code(fetched.error_code), ErrorCode::None);
            let earlier = received.len();
            for batch in batches(&fetched) {
                let records = Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap);
                let records =
                    records.filter(|record| record.offset >= offset && !batch.header.attributes.is_control());
                received.extend(records.map(Received::new));
                offset = batch.header.next_offset();
            }
            if received.len() >= count && offset == fetched.high_watermark {
                return received;
            }
            if earlier < received.len().min(count) {
                deadline = Instant::now() + TIMEOUT * 3;
            }
            assert!(Instant::now() < deadline, "only {} of {count} records arrived", received.len());
        }
    }

    /// Like [`Self::read`] from the start of the log, but returns only the values.
    #[track_caller]
    fn values(&self, count: usize) -> Vec<String> {
        self.read(0, count).into_iter().map(|received| received.value).collect()
    }
}

impl Received {
    fn new(record: Record) -> Self {
        Self {
            value: String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned(),
            record,
        }
    }

    fn header_names(&self) -> Vec<String> {
        self.record.headers.iter().map(|header| String::from_utf8_lossy(&header.key).into_owned()).collect()
    }

    fn number(&self, name: &str) -> i64 {
        let value = self.record.headers.iter().find(|header| header.key == name).unwrap().value.unwrap();
        std::str::from_utf8(&value).unwrap().parse().unwrap()
    }
}

/// Runs a setup that must finish before its timers are due, and passes it their delay in milliseconds.
///
/// The broker's clock cannot be stopped. A setup that was too slow returns `None`, and is repeated with a longer delay.
#[track_caller]
fn set_up_before_due<T>(delay_ms: i64, set_up: impl FnMut(i64) -> Option<T>) -> T {
    let delays_ms = [delay_ms, delay_ms * 4, delay_ms * 16];
    delays_ms.into_iter().find_map(set_up).expect("the setup never finished before its timers were due")
}

/// Builds a batch with a record for each spec, which is a value followed by `name=value` headers, separated by spaces.
fn records(mut builder: BatchBuilder, specs: &[&str]) -> Bytes {
    for spec in specs {
        let mut words = spec.split(' ');
        let value = words.next().unwrap();
        let headers = words.map(|header| header.split_once('=').unwrap());
        let headers: Vec<_> = headers.map(|(name, value)| (name, Some(value.as_bytes()))).collect();
        builder.push(&NewRecord { headers: &headers, ..new_record(value.as_bytes()) });
    }
    builder.build().unwrap()
}

/// Returns the batches of a response, after checking that they are what any consumer expects.
fn batches(partition: &PartitionData) -> Vec<Batch> {
    let wire::kafka::Records::Bytes(parts) = &partition.records else {
        panic!("the records must not be null")
    };
    let batches: Vec<_> = Batches::new(Bytes::from(parts.concat())).map(Result::unwrap).collect();
    for batch in &batches {
        batch.header.verify_crc(&batch.bytes).unwrap();
        assert!(!batch.header.attributes.is_flagged());
    }
    batches
}
