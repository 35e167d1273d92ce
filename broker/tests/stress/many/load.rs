//! Workloads that cover all partitions, and a light producer that measures latency alongside them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use testkit::Broker;
use testkit::client::Client;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::{Str, Uuid};

use crate::Scale;

/// Maximum number of partitions created by one request.
const PARTITIONS_PER_CREATE: usize = 10_000;
/// Maximum number of partitions in one `Produce` request.
const PARTITIONS_PER_PRODUCE: usize = 1_000;
/// Number of partitions per topic that receive the heavy load.
const HOT_PARTITIONS: i32 = 12;

/// The topics under test, which all have the same number of partitions.
#[derive(Clone)]
pub(crate) struct Topics {
    names: Vec<String>,
    partitions: i32,
}

impl Topics {
    pub(crate) fn create(client: &mut Client, prefix: &str, scale: Scale) -> Topics {
        let names: Vec<String> = (0..scale.topics).map(|number| format!("{prefix}-{number:04}")).collect();
        create(client, &names, scale.partitions);
        Topics { names, partitions: scale.partitions }
    }

    fn half(&self) -> &[String] {
        &self.names[self.names.len() / 2..]
    }

    pub(crate) fn delete_half(&self, client: &mut Client) {
        let name =
            |name: &String| DeleteTopicState { name: Some(Str::from(name.as_str())), topic_id: Uuid::ZERO };
        let topics = self.half().iter().map(name).collect();
        let response =
            client.call(6, &DeleteTopicsRequest { topics, timeout_ms: 60_000, ..Default::default() });
        assert!(response.responses.iter().all(|topic| topic.error_code == 0));
    }

    pub(crate) fn create_half(&self, client: &mut Client, scale: Scale) {
        create(client, self.half(), scale.partitions);
    }

    pub(crate) fn metadata(&self, client: &mut Client) {
        let response = client.call(12, &MetadataRequest { topics: None, ..Default::default() });
        let found: usize = response
            .topics
            .iter()
            .filter(|topic| topic.name.as_ref().is_some_and(|name| name.starts_with("many-")))
            .map(|topic| topic.partitions.len())
            .sum();
        assert_eq!(found, self.names.len() * self.partitions as usize);
    }

    pub(crate) fn offsets(&self, client: &mut Client) {
        let partitions: Vec<_> = (0..self.partitions)
            .map(|partition_index| ListOffsetsPartition {
                partition_index,
                timestamp: -1,
                ..Default::default()
            })
            .collect();
        let topic = |name: &String| ListOffsetsTopic {
            name: Str::from(name.as_str()),
            partitions: partitions.clone(),
        };
        let request = ListOffsetsRequest {
            replica_id: -1,
            topics: self.names.iter().map(topic).collect(),
            ..Default::default()
        };
        let response = client.call(7, &request);
        assert!(
            response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .all(|partition| partition.error_code == 0)
        );
    }

    /// Sends one fetch for `count` partitions. With a nonzero `wait`, `min_bytes` is unreachable, so the
    /// fetch waits for the full time.
    pub(crate) fn fetch(&self, client: &mut Client, count: usize, wait: Duration) -> usize {
        let bytes_min = if wait.is_zero() { 0 } else { 1 << 30 };
        let response = client.call(12, &self.fetch_request(count, wait, bytes_min, 0));
        let found: usize = response.responses.iter().map(|topic| topic.partitions.len()).sum();
        assert_eq!((response.error_code, found), (0, count));
        found
    }

    fn fetch_request(&self, count: usize, wait: Duration, min_bytes: i32, fetch_offset: i64) -> FetchRequest {
        let topics =
            self.names.iter().take(count.div_ceil(self.partitions as usize)).map(|name| FetchTopic {
                topic: Str::from(name.as_str()),
                partitions: (0..self.partitions)
                    .map(|partition| FetchPartition {
                        partition,
                        fetch_offset,
                        partition_max_bytes: 1 << 20,
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            });
        FetchRequest {
            replica_id: -1,
            max_wait_ms: wait.as_millis() as i32,
            min_bytes,
            max_bytes: 50 << 20,
            topics: topics.collect(),
            ..Default::default()
        }
    }

    /// Runs back-to-back long polls of `count` partitions in the background. The task returns the number of
    /// polls.
    pub(crate) fn spawn_long_polls(&self, broker: &Broker, count: usize) -> Background<usize> {
        let (topics, mut client) = (self.clone(), Client::connect(broker.bootstrap()));
        Background::spawn(move |stop| {
            let mut polls = 0;
            while !stop.load(Ordering::Relaxed) {
                topics.fetch(&mut client, count, Duration::from_millis(500));
                polls += 1;
            }
            polls
        })
    }

    /// Produces one small record to every partition.
    pub(crate) fn touch(&self, client: &mut Client) {
        let records = batch(Codec::None, 1, 100);
        for name in &self.names {
            for from in (0..self.partitions).step_by(PARTITIONS_PER_PRODUCE) {
                let indexes = from..self.partitions.min(from + PARTITIONS_PER_PRODUCE as i32);
                produce(client, name, indexes, &records);
            }
        }
    }

    /// Produces large batches to a few partitions, with a codec that depends on `round`, and small batches to
    /// up to 1,000 partitions.
    pub(crate) fn load(&self, client: &mut Client, round: usize) {
        const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
        let (codec, size) = (CODECS[round % 5], [40, 1_000][round % 2]);
        // A compressed batch can hold much more data than the batch size limit.
        let bytes = if codec == Codec::None { 900_000 } else { 8_000_000 };
        let records = batch(codec, bytes / (size + 15), size);
        let name = &self.names[round % 2];
        for index in 0..HOT_PARTITIONS.min(self.partitions) {
            produce(client, name, index..index + 1, &records);
        }
        let name = &self.names[round % self.names.len()];
        produce(
            client,
            name,
            0..self.partitions.min(PARTITIONS_PER_PRODUCE as i32),
            &batch(Codec::None, 1, 100),
        );
    }
}

pub(crate) fn create(client: &mut Client, names: &[String], partitions: i32) {
    for names in names.chunks((PARTITIONS_PER_CREATE / partitions as usize).max(1)) {
        let topic = |name: &String| CreatableTopic {
            name: Str::from(name.as_str()),
            num_partitions: partitions,
            replication_factor: 1,
            ..Default::default()
        };
        let topics = names.iter().map(topic).collect();
        let response = client.call(7, &CreateTopicsRequest { topics, ..Default::default() });
        assert!(response.topics.iter().all(|topic| topic.error_code == 0), "{:?}", response.topics.first());
    }
}

fn batch(codec: Codec, count: usize, size: usize) -> Bytes {
    let mut batch = BatchBuilder::new(codec);
    let value: Vec<u8> = (0..size).map(|at| (at * 7 % 61) as u8).collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    for _ in 0..count {
        batch.push(&NewRecord { timestamp: now, value: Some(&value), ..Default::default() });
    }
    batch.build().unwrap()
}

fn produce(client: &mut Client, topic: &str, indexes: std::ops::Range<i32>, records: &Bytes) {
    let data = |index| PartitionProduceData { index, records: Some(records.clone()) };
    let topic = TopicProduceData {
        name: Str::from(topic),
        partition_data: indexes.map(data).collect(),
        ..Default::default()
    };
    let request =
        ProduceRequest { acks: -1, timeout_ms: 60_000, topic_data: vec![topic], ..Default::default() };
    let response = client.call(9, &request);
    for partition in &response.responses[0].partition_responses {
        assert_eq!(partition.error_code, 0, "{:?}", partition.error_message);
    }
}

/// A background thread that runs until it is stopped.
pub(crate) struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<T>,
}

impl<T: Send + 'static> Background<T> {
    fn spawn(run: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Background<T> {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&stop);
        Background { stop, thread: thread::spawn(move || run(&stop_flag)) }
    }

    pub(crate) fn join(self) -> T {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("background thread panicked")
    }
}

/// A producer that sends one 100-byte record at a time and measures the latency of each.
pub(crate) struct LightProducer;

impl LightProducer {
    pub(crate) fn spawn(address: &str) -> Background<Latencies> {
        let mut client = Client::connect(address);
        create(&mut client, &["light".to_owned()], 2);
        let records = batch(Codec::None, 1, 100);
        Background::spawn(move |stop| {
            let mut latencies = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                let index = (latencies.len() % 2) as i32;
                produce(&mut client, "light", index..index + 1, &records);
                latencies.push(started.elapsed());
                thread::sleep(Duration::from_millis(1));
            }
            latencies.sort();
            Latencies(latencies)
        })
    }
}

/// Request latencies in ascending order.
pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    pub(crate) fn print(&self, what: &str) {
        assert!(!self.0.is_empty());
        let percentile_ms =
            |quantile: f64| self.0[((self.0.len() - 1) as f64 * quantile) as usize].as_secs_f64() * 1e3;
        println!(
            "{what}: {} records, p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms, max {:.2} ms",
            self.0.len(),
            percentile_ms(0.5),
            percentile_ms(0.99),
            percentile_ms(0.999),
            percentile_ms(1.0)
        );
    }
}
