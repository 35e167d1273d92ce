//! A well-behaved, low-rate client that runs alongside the attacks.
//!
//! It sends small `Produce` requests at a fixed rate, measures latency from each request's scheduled time,
//! and finally reads all records back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use testkit::Broker;
use testkit::admin::Admin;
use testkit::records::{Record, assert_topic_contains, now_ms};
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire_client::Client;

/// Number of connections, enough to reach every shard. Each has its own thread, so that one slow response
/// does not delay other requests.
pub const CONNECTIONS: usize = 6;
const PARTITIONS: i32 = CONNECTIONS as i32;
/// Interval between requests on one connection, which gives 200 requests per second in total.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5 * CONNECTIONS as u64);
const VERSION: i16 = 9;
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub struct LightClient {
    topic: Str,
    producers: Vec<PartitionProducer>,
}

/// A connection that produces to one partition, and the records acknowledged on it.
struct PartitionProducer {
    client: Client,
    partition: i32,
    acknowledged: Vec<Record>,
}

/// Latency samples from one measurement period.
#[derive(Default)]
pub struct Samples {
    /// Time from each request's scheduled send until its response.
    latencies: Vec<Duration>,
    /// Time from each request's scheduled send until the sending thread was running.
    wakeup_delays: Vec<Duration>,
}

impl Samples {
    pub fn merge(mut self, other: Self) -> Self {
        self.latencies.extend(other.latencies);
        self.wakeup_delays.extend(other.wakeup_delays);
        self
    }

    pub fn p99(&mut self) -> Duration {
        p99(&mut self.latencies)
    }

    /// Returns the p99 of the wakeup delay, which is caused by the machine and not by the broker.
    pub fn wakeup_delay_p99(&mut self) -> Duration {
        p99(&mut self.wakeup_delays)
    }
}

fn p99(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[(times.len() * 99).div_ceil(100).saturating_sub(1)]
}

impl LightClient {
    pub fn new(broker: &Broker, admin: &Admin) -> Self {
        let producer = |partition| {
            let client = Client::connect(broker.bootstrap(), "light", READ_TIMEOUT).unwrap();
            PartitionProducer { client, partition, acknowledged: Vec::new() }
        };
        let topic = Str::from(admin.create("light", PARTITIONS));
        Self { topic, producers: (0..PARTITIONS).map(producer).collect() }
    }

    /// Produces until `duration` has elapsed or `keep_going` returns `false`.
    pub fn run(&mut self, duration: Duration, mut keep_going: impl FnMut() -> bool) -> Samples {
        let (start, stop, topic) = (Instant::now(), AtomicBool::new(false), &self.topic);
        std::thread::scope(|scope| {
            let (mut producers, stop) = (Vec::new(), &stop);
            for producer in &mut self.producers {
                // Name the thread so that it can be identified in scheduler traces.
                let thread = std::thread::Builder::new().name(format!("lane-{}", producer.partition));
                producers.push(thread.spawn_scoped(scope, move || producer.run(topic, stop)).unwrap());
            }
            while start.elapsed() < duration && keep_going() {
                std::thread::sleep(Duration::from_millis(10));
            }
            stop.store(true, Ordering::Relaxed);
            let joined =
                producers.into_iter().map(|producer| producer.join().expect("light client thread panicked"));
            joined.fold(Samples::default(), Samples::merge)
        })
    }

    /// Asserts that the topic contains exactly the acknowledged records, in order and at their acknowledged
    /// offsets.
    pub fn assert_no_records_lost(&self, broker: &Broker) {
        let all: Vec<Record> =
            self.producers.iter().flat_map(|producer| producer.acknowledged.clone()).collect();
        println!("{} records of the light client were acknowledged", all.len());
        assert_topic_contains(broker.bootstrap(), &self.topic, PARTITIONS, &all);
    }
}

impl PartitionProducer {
    /// Produces until `stop` is set. Latency is measured from each request's scheduled time.
    fn run(&mut self, topic: &Str, stop: &AtomicBool) -> Samples {
        let mut due = Instant::now() + REQUEST_INTERVAL * self.partition as u32 / CONNECTIONS as u32;
        let mut samples = Samples::default();
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            samples.wakeup_delays.push(due.elapsed());
            self.produce(topic);
            samples.latencies.push(due.elapsed());
            due += REQUEST_INTERVAL;
        }
        samples
    }

    fn produce(&mut self, topic: &Str) {
        let number = self.acknowledged.len();
        let mut record = Record::new(self.partition, format!("{number:0100}").into_bytes());
        record.timestamp_ms = now_ms();
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&NewRecord {
            timestamp: record.timestamp_ms,
            value: record.value.as_deref(),
            ..Default::default()
        });
        let data = PartitionProduceData { index: self.partition, records: Some(batch.build().unwrap()) };
        let topic =
            TopicProduceData { name: topic.clone(), partition_data: vec![data], ..Default::default() };
        let body =
            ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() };
        let response = self
            .client
            .call(VERSION, &body)
            .unwrap_or_else(|error| panic!("light client request {number} failed: {error}"));
        let response = &response.responses[0].partition_responses[0];
        assert_eq!(response.error_code, 0, "light client request {number} was rejected");
        record.offset = Some(response.base_offset);
        self.acknowledged.push(record);
    }
}
