//! Tests memory use for small batches that are expensive to decompress, or to recompress with the topic's
//! codec.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use testkit::Broker;
use testkit::client::Client;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::{HEADER_LEN, set_crc};
use wire::kafka::{Str, frame};

use crate::stats::process_stats;

/// Maximum growth of the broker's peak RSS in MB, including the tail cache.
const MAX_GROWTH_MB: f64 = 300.0;

fn create(client: &mut Client, name: &str, settings: &[(&str, &str)]) {
    let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
        name: Str::from(*name),
        value: Some(Str::from(*value)),
    };
    let topic = CreatableTopic {
        name: Str::from(name),
        num_partitions: 8,
        replication_factor: 1,
        configs: settings.iter().map(config).collect(),
        ..Default::default()
    };
    let response = client.call(7, &CreateTopicsRequest { topics: vec![topic], ..Default::default() });
    assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0].error_message);
}

fn batch(codec: Codec, bytes: usize) -> Bytes {
    let mut batch = BatchBuilder::new(codec);
    batch.push(&NewRecord { timestamp: -1, value: Some(&vec![0; bytes]), ..Default::default() });
    batch.build().unwrap()
}

fn produce(topic: &str, index: i32, records: &Bytes) -> Bytes {
    let partition_data = vec![PartitionProduceData { index, records: Some(records.clone()) }];
    let topic = TopicProduceData { name: Str::from(topic), partition_data, ..Default::default() };
    let request =
        ProduceRequest { acks: -1, timeout_ms: 60_000, topic_data: vec![topic], ..Default::default() };
    frame::request(9, 7, Some(&Str::from("unpacked")), &request).into_contiguous()
}

/// Sends one batch on each of many connections at once, and waits for all responses.
fn produce_concurrently(broker: &Broker, connections: i32, topic: &str, records: &Bytes) {
    let connect = |_| TcpStream::connect(broker.bootstrap()).unwrap();
    let mut streams: Vec<TcpStream> = (0..connections).map(connect).collect();
    for (index, stream) in (0..).zip(&mut streams) {
        stream.write_all(&produce(topic, index % 8, records)).unwrap();
    }
    for stream in &mut streams {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
    }
}

#[test]
fn zstd_window_memory_is_released() {
    const BYTES: usize = 60 << 20;
    let broker = Broker::spawn(&["cores=1"]);
    let mut client = Client::connect(broker.bootstrap());
    create(&mut client, "wide", &[]);
    let mut records = batch(Codec::Zstd, BYTES).to_vec();
    // Set the zstd window descriptor, which follows the magic number and flags, to 128 MiB. The flags must
    // indicate that it is present.
    assert_eq!(records[HEADER_LEN + 4] & 0x20, 0);
    records[HEADER_LEN + 5] = 17 << 3;
    set_crc(&mut records);
    let fresh = process_stats(&broker).resident_mb();
    produce_concurrently(&broker, 1, "wide", &records.into());
    assert!(process_stats(&broker).peak_mb() - fresh > 50.0, "the window was not filled");
    let started = Instant::now();
    while process_stats(&broker).resident_mb() - fresh > 30.0 {
        assert!(started.elapsed() < Duration::from_secs(10), "the window was not released");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn concurrent_decompression_uses_bounded_memory() {
    let broker = Broker::spawn(&["cores=2", "dirty.bytes=16777216", "tail.bytes=33554432"]);
    let mut client = Client::connect(broker.bootstrap());
    create(&mut client, "highest", &[("compression.type", "zstd"), ("compression.zstd.level", "22")]);
    create(&mut client, "as-it-comes", &[]);
    create(&mut client, "unpacked", &[("compression.type", "uncompressed")]);
    let fresh = process_stats(&broker).peak_mb();
    for (topic, connections, records) in [
        ("highest", 24, batch(Codec::None, 100)),
        ("as-it-comes", 600, batch(Codec::Zstd, 1_040_000)),
        ("unpacked", 400, batch(Codec::Zstd, 1_000_000)),
    ] {
        produce_concurrently(&broker, connections, topic, &records);
        let grown = process_stats(&broker).peak_mb() - fresh;
        println!("{connections} batches of {} bytes to {topic}: {grown:.0} MB more", records.len());
        assert!(grown < MAX_GROWTH_MB, "{topic}");
    }
}
