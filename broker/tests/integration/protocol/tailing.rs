//! Tests of consecutive fetches that span several shards, and so reuse subscriptions.

use testkit::{eventually, metrics};

use super::*;

const TOPIC: &str = "tailed";
const PARTITIONS: usize = 6;

/// A producer and a consumer of a topic on three shards.
struct Tail {
    producer: Client,
    consumer: Client,
    ends: [i64; PARTITIONS],
    positions: [i64; PARTITIONS],
    max_bytes: i32,
    fetches: usize,
}

impl Tail {
    fn new() -> Self {
        let mut producer = Client::dedicated(&["cores=3"]);
        producer.create(TOPIC, PARTITIONS as i32);
        let consumer = Client::connect(producer.broker.clone(), "consumer");
        Self { producer, consumer, ends: [0; _], positions: [0; _], max_bytes: 1 << 20, fetches: 0 }
    }

    fn produce(&mut self, index: usize) {
        let request = produce_request(TOPIC, index as i32, -1, Some(batch(&[&format!("for-{index}")])));
        assert_eq!(self.producer.call(9, &request).responses[0].partition_responses[0].error_code, 0);
        self.ends[index] += 1;
    }

    /// Sends a fetch that waits for longer than the client does. Like librdkafka, it rotates the partitions.
    fn send_fetch(&mut self) -> i32 {
        let mut request = FetchRequest { max_bytes: self.max_bytes, ..fetch_request(TOPIC, 0, 60_000) };
        let partitions = &mut request.topics[0].partitions;
        let template = partitions.remove(0);
        for (partition, fetch_offset) in (0..).zip(self.positions) {
            partitions.push(FetchPartition { partition, fetch_offset, ..template.clone() });
        }
        self.fetches += 1;
        partitions.rotate_left(self.fetches % PARTITIONS);
        self.consumer.send(12, &request)
    }

    /// Checks the response to a fetch, and advances the positions.
    fn receive(&mut self, id: i32) {
        let before = self.positions;
        for partition in &self.consumer.receive::<FetchRequest>(12, id).responses[0].partitions {
            let index = partition.partition_index as usize;
            assert_eq!(partition.error_code, 0);
            if let Records::Bytes(parts) = &partition.records {
                for batch in Batches::new(Bytes::from(parts.concat())).map(Result::unwrap) {
                    assert_eq!(batch.header.base_offset, self.positions[index]);
                    assert!(batch.bytes.ends_with(format!("for-{index}\0").as_bytes()));
                    self.positions[index] += 1;
                }
            }
            assert!((self.positions[index]..=self.ends[index]).contains(&partition.high_watermark));
        }
        assert_ne!(self.positions, before, "a fetch should wait for records");
    }

    fn metric(&self, name: &str) -> f64 {
        metrics::sum(&self.producer.broker, name)
    }
}

#[test]
fn tailing_consumer_does_not_call_idle_shards() {
    const ROUNDS: u32 = 100;
    const CALLS: &str = "corelane_mesh_calls_total";
    let mut tail = Tail::new();
    let (before, started) = (tail.metric(CALLS), std::time::Instant::now());
    for _ in 0..ROUNDS {
        let id = tail.send_fetch();
        tail.produce(0);
        tail.receive(id);
    }
    // A produce takes up to one call. Without subscriptions, a fetch takes between two and four.
    let renewals = 2.0 * started.elapsed().div_duration_f64(Duration::from_secs(2));
    let calls = tail.metric(CALLS) - before;
    assert!(calls < f64::from(2 * ROUNDS) + renewals, "{calls} calls");
    eventually("the subscriptions of an idle connection are freed", || {
        let pools = metrics::samples(&tail.producer.broker, "corelane_memory_used_bytes");
        let parked: Vec<_> = pools.iter().filter(|(labels, _)| labels.contains("parked")).collect();
        !parked.is_empty() && parked.iter().all(|(_, bytes)| *bytes == 0.0)
    });
}

#[test]
fn tailing_consumer_of_one_partition_does_not_call_its_owner() {
    const ROUNDS: u32 = 20;
    let mut tail = Tail::new();
    let before = tail.metric("corelane_mesh_calls_total");
    for index in 0..PARTITIONS {
        for _ in 0..ROUNDS {
            let mut request = fetch_request(TOPIC, tail.positions[index], 60_000);
            request.topics[0].partitions[0].partition = index as i32;
            let id = tail.consumer.send(12, &request);
            tail.produce(index);
            tail.receive(id);
        }
    }
    let calls = tail.metric("corelane_mesh_calls_total") - before;
    // Four partitions are remote for each client. Without subscriptions, both call in every round.
    assert!(calls < f64::from(7 * ROUNDS), "{calls} calls");
}

#[test]
fn tailing_consumer_gets_every_record_despite_seeks_and_size_limits() {
    let seed = std::env::var("SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let (mut tail, mut random) = (Tail::new(), fastrand::Rng::with_seed(seed));
    for _ in 0..200 {
        tail.max_bytes = if random.bool() { 1 } else { 1 << 20 };
        if random.usize(..8) == 0 {
            let position = &mut tail.positions[random.usize(..PARTITIONS)];
            *position = (*position - 1).max(0);
        }
        let mut waiting = random.bool().then(|| tail.send_fetch());
        for _ in 0..random.usize(1..4) {
            tail.produce(random.usize(..PARTITIONS));
        }
        while tail.positions != tail.ends {
            let id = waiting.take().unwrap_or_else(|| tail.send_fetch());
            tail.receive(id);
        }
    }
}
