//! Benchmarks the hot-path messages against the `kafka-protocol` crate: `cargo bench -p wire --bench
//! messages`.
//!
//! It prints the best of several rounds in nanoseconds per message. The two codecs alternate, so that machine
//! load affects both equally.

use std::hint::black_box;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable};
use wire::kafka::fetch::{FetchResponse, FetchableTopicResponse, PartitionData};
use wire::kafka::metadata::{MetadataResponse, MetadataResponsePartition, MetadataResponseTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::{Message, Reader, Records, Writer};

const ROUNDS: usize = 20;
const PARTITIONS: i32 = 6;
const RECORDS_BYTES: usize = 100_000;
const TOPICS: i32 = 500;
const PARTITIONS_PER_TOPIC: i32 = 10;

/// Times both implementations and prints the best round of each in nanoseconds per call.
fn compare(name: &str, calls: u32, mut ours: impl FnMut(), mut theirs: impl FnMut()) {
    let time = |run: &mut dyn FnMut()| {
        let start = Instant::now();
        for _ in 0..calls {
            run();
        }
        start.elapsed().as_nanos() / u128::from(calls)
    };
    let (mut our_best, mut their_best) = (u128::MAX, u128::MAX);
    for _ in 0..ROUNDS {
        our_best = our_best.min(time(&mut ours));
        their_best = their_best.min(time(&mut theirs));
    }
    println!("{name:<44} ours {our_best:>9} ns   kafka-protocol {their_best:>9} ns");
}

fn encoded(message: &impl Message, version: i16) -> Bytes {
    let mut w = Writer::new();
    message.encode(&mut w, version);
    w.finish().into_contiguous()
}

fn produce(version: i16) {
    let records = Bytes::from(vec![7; RECORDS_BYTES]);
    let partition = |index| PartitionProduceData { index, records: Some(records.clone()) };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: 30_000,
        topic_data: vec![TopicProduceData {
            name: if version < 13 { "orders".into() } else { "".into() },
            partition_data: (0..PARTITIONS).map(partition).collect(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let frame = encoded(&request, version);
    compare(
        &format!("decode Produce v{version}, 6 partitions x 100 kB"),
        20_000,
        || drop(black_box(ProduceRequest::decode(&mut Reader::new(frame.clone()), version))),
        || drop(black_box(theirs::ProduceRequest::decode(&mut frame.clone(), version))),
    );
}

fn fetch(version: i16) {
    let records = Bytes::from(vec![7; RECORDS_BYTES]);
    let response = FetchResponse {
        responses: vec![FetchableTopicResponse {
            topic: if version < 13 { "orders".into() } else { "".into() },
            partitions: (0..PARTITIONS)
                .map(|partition_index| PartitionData {
                    partition_index,
                    records: Records::Bytes(vec![records.clone()]),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let Ok(their_response) = theirs::FetchResponse::decode(&mut encoded(&response, version), version) else {
        return;
    };
    let mut buffer = BytesMut::with_capacity(1 << 20);
    compare(
        &format!("encode Fetch v{version}, 6 partitions x 100 kB"),
        5_000,
        || {
            let mut w = Writer::with_capacity(512);
            response.encode(&mut w, version);
            black_box(w.finish());
        },
        || {
            buffer.clear();
            drop(black_box(their_response.encode(&mut buffer, version)));
        },
    );
}

fn metadata(version: i16) {
    let partition = |partition_index| MetadataResponsePartition {
        partition_index,
        replica_nodes: vec![1, 2, 3],
        isr_nodes: vec![1, 2, 3],
        ..Default::default()
    };
    let topic = |number| MetadataResponseTopic {
        name: Some(format!("topic-{number}").into()),
        partitions: (0..PARTITIONS_PER_TOPIC).map(partition).collect(),
        ..Default::default()
    };
    let response = MetadataResponse { topics: (0..TOPICS).map(topic).collect(), ..Default::default() };
    let frame = encoded(&response, version);
    let Ok(their_response) = theirs::MetadataResponse::decode(&mut frame.clone(), version) else { return };
    let mut buffer = BytesMut::with_capacity(1 << 20);
    compare(
        &format!("encode Metadata v{version}, 500 topics x 10"),
        100,
        || {
            let mut w = Writer::with_capacity(1 << 18);
            response.encode(&mut w, version);
            black_box(w.finish());
        },
        || {
            buffer.clear();
            drop(black_box(their_response.encode(&mut buffer, version)));
        },
    );
    compare(
        &format!("decode Metadata v{version}, 500 topics x 10"),
        100,
        || drop(black_box(MetadataResponse::decode(&mut Reader::new(frame.clone()), version))),
        || drop(black_box(theirs::MetadataResponse::decode(&mut frame.clone(), version))),
    );
}

fn main() {
    for version in [3, 9, 13] {
        produce(version);
    }
    for version in [11, 12, 16] {
        fetch(version);
    }
    for version in [1, 9, 12] {
        metadata(version);
    }
}
