//! Power cuts with `durability=async`, next to a durable topic.
//!
//! A plain producer may lose a suffix of its acknowledged records that fits into the window, and must be able to
//! continue. Consumed records, transactional records and the durable topic survive, and SIGTERM loses nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;
use storage::limits::{ASYNC_WINDOW_AGE_MAX, ASYNC_WINDOW_BYTES_MAX};
use testkit::records::{TIMEOUT, now_ms};
use testkit::{Broker, SetOnDrop, eventually};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::Batches;
use wire::kafka::{Records, Str, record};
use wire_client::Client;

use crate::volatile_disk::VolatileDisk;
use crate::{DISK_SETTINGS, env_or, new_disk};

const VALUE_BYTES: usize = 1 << 10;
/// The limit on the rounds, all of which share one disk.
const ROUNDS_MAX: usize = 48;
const ENDINGS: [Ending; 3] = [Ending::PowerCutAfterStall, Ending::PowerCut, Ending::Stop];

/// How a round ends.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Ending {
    PowerCut,
    /// The disk first hangs for much longer than the window.
    PowerCutAfterStall,
    /// The power fails after a clean stop.
    Stop,
}

/// An idempotent producer with a topic of its own, which outlives the broker's processes.
struct Stream {
    topic: &'static str,
    transactional_id: Option<Str>,
    producer: Producer,
    /// The records that were acknowledged and are not known to be lost, indexed by offset.
    acks: Vec<Ack>,
}

struct Ack {
    sequence: i32,
    sent_at: Instant,
    received_at: Instant,
}

#[test]
fn async_topic_loses_only_an_unconsumed_suffix_in_power_cuts() {
    let (seed, rounds) = (env_or("CRASH_SEED", now_ms() as u64), env_or("POWER_CUTS", 3).min(ROUNDS_MAX));
    println!("reproduce with CRASH_SEED={seed} POWER_CUTS={rounds}");
    let Some(mut disk) = new_disk() else { return };
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &DISK_SETTINGS);
    let mut streams =
        [("plain", "async", None), ("transactional", "async", Some("writer")), ("durable", "fsync", None)]
            .map(|(topic, durability, id)| {
                Stream::create(&mut connect(&broker), topic, durability, id.map(Str::from))
            });
    let (mut random, mut lost_in_total) = (Rng::with_seed(seed), 0);
    for ending in ENDINGS.into_iter().cycle().take(rounds) {
        let consumed = run_round(&mut broker, &disk, &mut streams, &mut random, ending);
        disk.remount();
        broker.restart();
        let [lost, transactional, durable] =
            streams.each_mut().map(|stream| stream.take_lost(&mut connect(&broker)));
        println!(
            "{ending:?}: {} records kept, {} consumed, {} lost",
            streams[0].acks.len(),
            consumed.len(),
            lost.len()
        );
        assert_eq!((transactional.len(), durable.len()), (0, 0), "lost transactional and durable records");
        assert!(read_all(&mut connect(&broker), "plain").starts_with(&consumed), "consumed records are lost");
        if let Some((first, last)) = lost.first().zip(lost.last()) {
            assert_ne!(ending, Ending::Stop, "a clean stop has lost records");
            let span = last.sent_at.saturating_duration_since(first.received_at);
            assert!(span <= 2 * ASYNC_WINDOW_AGE_MAX, "the lost records span {span:?}");
            assert!(lost.len() * VALUE_BYTES <= ASYNC_WINDOW_BYTES_MAX);
        }
        lost_in_total += lost.len();
    }
    assert!(lost_in_total > 0, "no record was acknowledged before its sync");
}

/// Applies load until the power is cut. Returns the sequences that a consumer of the plain topic has seen.
fn run_round(
    broker: &mut Broker,
    disk: &VolatileDisk,
    streams: &mut [Stream],
    random: &mut Rng,
    ending: Ending,
) -> Vec<i32> {
    // The broker outlives the power cut for a moment, so the clients ignore later responses.
    let is_cut = &AtomicBool::new(false);
    let mut client = connect(broker);
    let mut sequences = read_all(&mut client, "plain");
    std::thread::scope(|scope| {
        let cut = SetOnDrop(is_cut);
        for stream in streams {
            let mut client = connect(broker);
            eventually("the producer continues", || stream.produce(&mut client, is_cut));
            scope.spawn(move || while stream.produce(&mut client, is_cut) {});
        }
        let consumer = scope.spawn(move || {
            while let Some(more) = fetch(&mut client, "plain", sequences.len())
                && !is_cut.load(Ordering::SeqCst)
            {
                sequences.extend(more);
            }
            sequences
        });
        sleep(Duration::from_millis(random.u64(100..300)));
        if ending == Ending::Stop {
            broker.stop();
        }
        disk.cut_power_after(random, || {
            if ending == Ending::PowerCutAfterStall {
                sleep(5 * ASYNC_WINDOW_AGE_MAX);
            }
            drop(cut);
        });
        if ending != Ending::Stop {
            broker.kill();
        }
        consumer.join().unwrap()
    })
}

impl Stream {
    fn create(
        client: &mut Client,
        topic: &'static str,
        durability: &'static str,
        transactional_id: Option<Str>,
    ) -> Self {
        let configs =
            vec![CreatableTopicConfig { name: "durability".into(), value: Some(durability.into()) }];
        let new = CreatableTopic {
            name: topic.into(),
            num_partitions: 1,
            replication_factor: 1,
            configs,
            ..Default::default()
        };
        let create = CreateTopicsRequest { topics: vec![new], timeout_ms: 30_000, ..Default::default() };
        assert_eq!(client.call(7, &create).unwrap().topics[0].error_code, 0);
        let find = FindCoordinatorRequest { key: "writer".into(), key_type: 1, ..Default::default() };
        let init =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms: 900_000, ..Default::default() };
        let mut producer = Producer { id: -1, epoch: -1, base_sequence: 0 };
        eventually("the producer has an ID", || {
            client.call(3, &find).unwrap();
            let assigned = client.call(4, &init).unwrap();
            (producer.id, producer.epoch) = (assigned.producer_id, assigned.producer_epoch);
            assigned.error_code == 0
        });
        Self { topic, transactional_id: init.transactional_id, producer, acks: Vec::new() }
    }

    /// Sends the oldest unacknowledged record, and returns whether it was acknowledged.
    fn produce(&mut self, client: &mut Client, is_cut: &AtomicBool) -> bool {
        let (sequence, sent_at) = (self.producer.base_sequence, Instant::now());
        let mut batch = BatchBuilder::new(Codec::None).producer(self.producer);
        if self.transactional_id.is_some() {
            batch = batch.transactional();
        }
        batch.push(&NewRecord { timestamp: now_ms(), value: Some(&value(sequence)), ..NewRecord::default() });
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.build().unwrap()) }];
        let topic_data =
            vec![TopicProduceData { name: self.topic.into(), partition_data, ..Default::default() }];
        let transactional_id = self.transactional_id.clone();
        let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: 30_000, topic_data };
        let Ok(response) = client.call(12, &request) else { return false };
        let result = &response.responses[0].partition_responses[0];
        if result.error_code != 0 || is_cut.load(Ordering::SeqCst) {
            return false;
        }
        assert_eq!(result.base_offset, self.acks.len() as i64, "{}: offset of record {sequence}", self.topic);
        self.acks.push(Ack { sequence, sent_at, received_at: Instant::now() });
        self.producer.base_sequence += 1;
        true
    }

    /// Verifies the log, and removes the acknowledgements beyond its end.
    fn take_lost(&mut self, client: &mut Client) -> Vec<Ack> {
        let stored = read_all(client, self.topic);
        let sent: Vec<i32> =
            self.acks.iter().map(|ack| ack.sequence).chain([self.producer.base_sequence]).collect();
        assert!(sent.starts_with(&stored), "{}: the log is not a prefix of the records sent", self.topic);
        self.acks.split_off(stored.len().min(self.acks.len()))
    }
}

fn connect(broker: &Broker) -> Client {
    Client::connect(broker.bootstrap(), "async", TIMEOUT).unwrap()
}

fn value(sequence: i32) -> Vec<u8> {
    sequence.to_be_bytes().repeat(VALUE_BYTES / 4)
}

/// Returns the sequences of a topic's records, up to the first fetch that finds none.
fn read_all(client: &mut Client, topic: &'static str) -> Vec<i32> {
    let mut sequences = Vec::new();
    while let more = fetch(client, topic, sequences.len()).expect("a fetch has failed")
        && !more.is_empty()
    {
        sequences.extend(more);
    }
    sequences
}

/// Returns the sequences of the records from `offset`, or `None` if the broker is down.
fn fetch(client: &mut Client, topic: &'static str, offset: usize) -> Option<Vec<i32>> {
    let partitions = vec![FetchPartition {
        fetch_offset: offset as i64,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    }];
    let topics = vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
    let request =
        FetchRequest { max_wait_ms: 20, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() };
    let data = client
        .call(12, &request)
        .ok()?
        .responses
        .pop()?
        .partitions
        .pop()
        .filter(|data| data.error_code == 0)?;
    let Records::Bytes(parts) = data.records else { return Some(Vec::new()) };
    let sequences = Batches::new(parts.concat().into()).map(Result::unwrap).map(|batch| {
        let stored =
            record::Records::new(&batch, usize::MAX).unwrap().next().unwrap().unwrap().value.unwrap();
        assert!(stored == value(batch.header.base_sequence), "{topic}: altered record in {:?}", batch.header);
        batch.header.base_sequence
    });
    Some(sequences.collect())
}
