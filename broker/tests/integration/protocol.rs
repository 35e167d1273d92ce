//! Frame-level protocol tests over a socket. Responses to unusual and invalid requests must match those of
//! Kafka 4.3.

mod admin;
mod moves;
mod settings;
mod tailing;

use std::io::Write as _;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use testkit::Broker;
use wire::kafka::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::{Codec, Decompressor, compress};
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::kafka::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};
use wire::kafka::record_batch::{BatchHeader, Batches, HEADER_LEN, set_crc};
use wire::kafka::{Reader, Records, Request, Str, Uuid, frame};

/// Returns the broker that the tests in this file share, each with its own topic names. The broker stops when
/// the last reference is dropped.
fn shared_broker() -> Arc<Broker> {
    static BROKER: Mutex<Weak<Broker>> = Mutex::new(Weak::new());
    let mut shared = BROKER.lock().unwrap_or_else(PoisonError::into_inner);
    shared.upgrade().unwrap_or_else(|| {
        let broker = Arc::new(Broker::start());
        *shared = Arc::downgrade(&broker);
        broker
    })
}

struct Client {
    broker: Arc<Broker>,
    connection: wire_client::Client,
    client_id: &'static str,
}

impl Client {
    fn new() -> Client {
        Self::with_client_id("protocol-test")
    }

    fn with_client_id(client_id: &'static str) -> Client {
        Self::connect(shared_broker(), client_id)
    }

    /// Connects to a dedicated broker with the given settings.
    fn dedicated(settings: &[&str]) -> Client {
        Self::connect(Arc::new(Broker::spawn(settings)), "protocol-test")
    }

    /// Kills and restarts the dedicated broker, and reconnects.
    fn restarted(self) -> Client {
        let mut broker = Arc::into_inner(self.broker).expect("the broker should not be shared");
        broker.kill();
        broker.restart();
        Self::connect(Arc::new(broker), self.client_id)
    }

    fn connect(broker: Arc<Broker>, client_id: &'static str) -> Client {
        let connection = wire_client::Client::connect(broker.bootstrap(), client_id, Duration::from_secs(10));
        Client { broker, connection: connection.expect("failed to connect to the broker"), client_id }
    }

    fn send<R: Request>(&mut self, version: i16, body: &R) -> i32 {
        self.connection.send(version, body).expect("failed to send the request")
    }

    fn receive<R: Request>(&mut self, version: i16, id: i32) -> R::Response {
        let mut reader = Reader::new(self.read_frame().expect("the broker closed the connection"));
        let body = wire_client::decode_response::<R>(&mut reader, version, id).expect("invalid response");
        assert_eq!(reader.remaining(), 0, "trailing bytes after the response");
        body
    }

    fn call<R: Request>(&mut self, version: i16, body: &R) -> R::Response {
        let id = self.send(version, body);
        self.receive::<R>(version, id)
    }

    fn send_raw(&mut self, bytes: &[u8]) {
        self.connection.stream_mut().write_all(bytes).expect("failed to send");
    }

    /// Reads one frame. Returns `None` if the broker closed the connection.
    fn read_frame(&mut self) -> Option<Bytes> {
        // Peek first, so that a close in the middle of a frame is a failure.
        match self.connection.stream().peek(&mut [0]) {
            Err(error) if would_block(&error) => panic!("timed out waiting for a response or a close"),
            Ok(0) | Err(_) => None,
            Ok(_) => Some(wire_client::read_frame(self.connection.stream_mut()).expect("invalid frame")),
        }
    }

    fn is_closed(&mut self) -> bool {
        self.read_frame().is_none()
    }

    fn create(&mut self, name: &str, partitions: i32) {
        self.create_with(name, partitions, &[]);
    }

    fn create_with(&mut self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
            name: Str::from(*name),
            value: Some(Str::from(*value)),
        };
        let topic = CreatableTopic {
            name: Str::from(name),
            num_partitions: partitions,
            replication_factor: 1,
            configs: configs.iter().map(config).collect(),
            ..Default::default()
        };
        let response = self.call(7, &CreateTopicsRequest { topics: vec![topic], ..Default::default() });
        assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0].error_message);
    }

    fn produce(&mut self, topic: &str, acks: i16, batch: Option<Bytes>) -> PartitionProduceResponse {
        let response = self.call(9, &produce_request(topic, 0, acks, batch));
        response.responses[0].partition_responses[0].clone()
    }

    fn fetch(&mut self, topic: &str, offset: i64, wait_ms: i32) -> FetchResponse {
        self.call(12, &fetch_request(topic, offset, wait_ms))
    }
}

fn would_block(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
}

fn produce_request(topic: &str, index: i32, acks: i16, records: Option<Bytes>) -> ProduceRequest {
    let data = PartitionProduceData { index, records };
    let topic = TopicProduceData { name: Str::from(topic), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() }
}

fn fetch_request(topic: &str, fetch_offset: i64, max_wait_ms: i32) -> FetchRequest {
    let partition = FetchPartition {
        fetch_offset,
        partition_max_bytes: 1 << 20,
        current_leader_epoch: -1,
        ..Default::default()
    };
    let topic = FetchTopic { topic: Str::from(topic), partitions: vec![partition], ..Default::default() };
    FetchRequest {
        max_wait_ms,
        min_bytes: 1,
        max_bytes: 1 << 20,
        session_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    }
}

fn batch(values: &[&str]) -> Bytes {
    build(BatchBuilder::new(Codec::None), values)
}

fn build(mut builder: BatchBuilder, values: &[&str]) -> Bytes {
    for value in values {
        builder.push(&NewRecord { timestamp: 1_000, value: Some(value.as_bytes()), ..Default::default() });
    }
    builder.build().expect("failed to build the batch")
}

/// Returns the base offset and record count of each batch in the response's first partition.
fn fetched(response: &FetchResponse) -> Vec<(i64, i32)> {
    let Records::Bytes(parts) = &response.responses[0].partitions[0].records else { return Vec::new() };
    let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
    Batches::new(Bytes::from(bytes))
        .map(|batch| batch.expect("invalid batch").header)
        .map(|header| (header.base_offset, header.record_count))
        .collect()
}

#[test]
fn unsupported_api_versions_response_matches_kafka() {
    let mut client = Client::new();
    client.send_raw(&[0, 0, 0, 12, 0, 18, 0, 99, 0, 0, 0, 7, 0, 1, b'x', 0]);
    let response = client.read_frame().expect("the broker closed the connection");
    assert_eq!(&response[..], [0, 0, 0, 7, 0, 35, 0, 0, 0, 1, 0, 18, 0, 0, 0, 4]);
    let versions: ApiVersionsResponse = client.call(0, &ApiVersionsRequest::default());
    assert_eq!(versions.error_code, 0, "the connection should remain usable");
}

#[test]
fn api_versions_lists_only_supported_apis() {
    let request = ApiVersionsRequest {
        client_software_name: Str::from("test"),
        client_software_version: Str::from("1.0"),
    };
    let response = Client::new().call(4, &request);
    let produce =
        response.api_keys.iter().find(|entry| entry.api_key == 0).expect("Produce should be listed");
    assert_eq!((produce.min_version, produce.max_version), (0, 13));
    assert!(response.api_keys.iter().all(|entry| entry.min_version <= entry.max_version));
    for absent in [52, 83] {
        assert!(
            response.api_keys.iter().all(|entry| entry.api_key != absent),
            "API {absent} is not implemented"
        );
    }
}

#[test]
fn invalid_frame_closes_only_its_connection() {
    let mut healthy = Client::new();
    let invalid_frames: [&[u8]; 7] = [
        &[0, 0, 0, 0],
        &[0xff, 0xff, 0xff, 0xff],
        &[0x7f, 0xff, 0xff, 0xff],
        &[0, 0, 0, 3, 0, 18, 0],
        // Unknown API key 999, an unknown `Metadata` version, and `Produce` v2.
        &[0, 0, 0, 10, 0x03, 0xe7, 0, 0, 0, 0, 0, 1, 0xff, 0xff],
        &[0, 0, 0, 10, 0, 3, 0, 99, 0, 0, 0, 1, 0xff, 0xff],
        &[0, 0, 0, 10, 0, 0, 0, 2, 0, 0, 0, 1, 0xff, 0xff],
    ];
    for frame in invalid_frames {
        let mut client = Client::new();
        client.send_raw(frame);
        assert!(client.is_closed(), "{frame:?} should close the connection");
    }
    // A `Metadata` v1 request whose array count exceeds the frame size.
    let mut client = Client::new();
    client.send_raw(&[0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0xff, 0xff, 0x7f, 0, 0, 0]);
    assert!(client.is_closed());
    assert_eq!(healthy.call(0, &ApiVersionsRequest::default()).error_code, 0);
}

#[test]
fn metadata_by_topic_id_is_rejected_before_v12() {
    let by_id = MetadataRequestTopic { topic_id: Uuid([7; 16]), name: None };
    let by_name = MetadataRequestTopic { name: Some(Str::from("no-such")), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![by_id, by_name]), ..Default::default() };
    for version in [10, 11] {
        let topics = Client::new().call(version, &request).topics;
        let results: Vec<_> = topics.iter().map(|t| (t.error_code, t.name.as_deref(), t.topic_id)).collect();
        assert_eq!(results, [(42, Some(""), Uuid([7; 16])), (42, Some("no-such"), Uuid::ZERO)]);
    }
}

#[test]
fn fetched_batch_matches_produced_batch_except_offsets() {
    let mut client = Client::new();
    client.create("roundtrip", 1);
    let first = client.produce("roundtrip", -1, Some(batch(&["a", "b", "c"])));
    assert_eq!((first.error_code, first.base_offset, first.log_append_time_ms), (0, 0, -1));
    let second = client.produce("roundtrip", 1, Some(batch(&["d"])));
    assert_eq!((second.error_code, second.base_offset), (0, 3));
    let response = client.fetch("roundtrip", 0, 0);
    assert_eq!(response.responses[0].partitions[0].high_watermark, 4);
    assert_eq!(fetched(&response), [(0, 3), (3, 1)]);
    let Records::Bytes(parts) = &response.responses[0].partitions[0].records else {
        panic!("expected in-memory records")
    };
    let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
    let sent = batch(&["a", "b", "c"]);
    assert_eq!(bytes[17..sent.len()], sent[17..], "only the base offset and leader epoch may change");
    assert_eq!(
        fetched(&client.fetch("roundtrip", 1, 0)),
        [(0, 3), (3, 1)],
        "an offset inside a batch should return the whole batch"
    );
}

#[test]
fn invalid_batches_get_kafka_error_codes() {
    let mut client = Client::new();
    client.create("refused", 1);
    let good = batch(&["a", "b"]);
    let corrupted = |at: usize, value: u8| {
        let mut bytes = good.to_vec();
        bytes[at] ^= value;
        Bytes::from(bytes)
    };
    let twice = Bytes::from([&good[..], &good[..]].concat());
    let cases: [(&str, Option<Bytes>, i16); 8] = [
        ("a flipped bit in the records", Some(corrupted(good.len() - 1, 1)), 2),
        ("magic 0", Some(corrupted(16, 2)), 87),
        ("magic 3", Some(corrupted(16, 1)), 2),
        ("two batches", Some(twice), 87),
        ("a truncated batch", Some(good.slice(..good.len() - 3)), 87),
        ("no bytes", Some(Bytes::new()), 87),
        ("null", None, 87),
        ("a control batch", Some(build(BatchBuilder::new(Codec::None).control(), &["a"])), 87),
    ];
    for (what, records, code) in cases {
        let response = client.produce("refused", -1, records);
        assert_eq!((response.error_code, response.base_offset), (code, -1), "{what}");
    }
    assert_eq!(client.produce("refused", 2, Some(good.clone())).error_code, 21, "acks=2");
    assert_eq!(
        client.produce("refused", -1, Some(good)).base_offset,
        0,
        "no invalid batch should have been appended"
    );
}

#[test]
fn wrong_max_timestamp_is_corrected_despite_crc_collision() {
    let mut client = Client::new();
    client.create("forged", 1);
    let valid = batch(&["one"]);
    let mut header = BatchHeader::parse(&valid).unwrap();
    let time = header.max_timestamp;
    // XOR with the CRC-32C polynomial, laid out over five bytes, which leaves the checksum unchanged.
    header.max_timestamp ^= 0xf1_76_ec_05_01;
    let forged = [&header.to_bytes()[..], &valid[HEADER_LEN..]].concat();
    assert_eq!(
        client.produce("forged", -1, Some(forged.into())).error_code,
        0,
        "the forged batch has a valid CRC"
    );
    assert_eq!(fetched_batches(&client.fetch("forged", 0, 0))[0].header.max_timestamp, time);
}

#[test]
fn leader_epoch_of_empty_partition_ends_at_zero() {
    let mut client = Client::new();
    client.create("unwritten", 1);
    let partitions =
        vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch: 0, leader_epoch: 0 }];
    let topics = vec![OffsetForLeaderTopic { topic: Str::from("unwritten"), partitions }];
    let response = client.call(4, &OffsetForLeaderEpochRequest { topics, ..Default::default() });
    let end = &response.topics[0].partitions[0];
    assert_eq!((end.error_code, end.leader_epoch, end.end_offset), (0, 0, 0));
}

#[test]
fn future_timestamp_is_rejected_with_record_index() {
    let mut client = Client::new();
    client.create("future", 1);
    let mut builder = BatchBuilder::new(Codec::Lz4);
    for timestamp in [1_000, i64::MAX / 2] {
        builder.push(&NewRecord { timestamp, value: Some(b"x"), ..Default::default() });
    }
    let response = client.produce("future", -1, Some(builder.build().expect("failed to build the batch")));
    assert_eq!(response.error_code, 32);
    assert_eq!(response.record_errors.iter().map(|error| error.batch_index).collect::<Vec<_>>(), [1]);
    assert!(response.error_message.is_some());
}

#[test]
fn record_errors_per_response_are_capped() {
    let mut client = Client::new();
    client.create("futures", 1);
    let mut builder = BatchBuilder::new(Codec::Gzip);
    for _ in 0..70 {
        builder.push(&NewRecord { timestamp: i64::MAX / 2, ..Default::default() });
    }
    let records = builder.build().expect("failed to build the batch");
    let data = PartitionProduceData { index: 0, records: Some(records) };
    let mut request = produce_request("futures", 0, -1, None);
    request.topic_data[0].partition_data = vec![data; 150];
    let response = client.call(9, &request);
    let results = &response.responses[0].partition_responses;
    assert!(results.len() == 150 && results.iter().all(|partition| partition.error_code == 32));
    let error_counts: Vec<_> =
        results.iter().map(|partition| partition.record_errors.len()).take(3).collect();
    assert_eq!(error_counts, [70, 30, 0]);
    assert!(results[0].record_errors[69].batch_index_error_message.is_some());
    assert_eq!(results.iter().filter(|partition| partition.error_message.is_some()).count(), 100);
}

#[test]
fn oversized_batch_is_rejected() {
    let mut client = Client::new();
    client.create("large", 1);
    let value = "x".repeat(1_100_000);
    assert_eq!(client.produce("large", -1, Some(batch(&[&value]))).error_code, 10);
    let value = "x".repeat(1_000_000);
    assert_eq!(client.produce("large", -1, Some(batch(&[&value]))).error_code, 0);
    assert_eq!(fetched(&client.fetch("large", 0, 0)), [(0, 1)]);
}

/// Returns the batches of the response's first partition.
fn fetched_batches(response: &FetchResponse) -> Vec<wire::kafka::record_batch::Batch> {
    let Records::Bytes(parts) = &response.responses[0].partitions[0].records else { return Vec::new() };
    let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
    Batches::new(Bytes::from(bytes)).map(|batch| batch.expect("invalid batch")).collect()
}

#[test]
fn multi_stream_or_padded_batches_are_stored_as_single_stream() {
    let mut client = Client::new();
    client.create("streams", 1);
    let plain = batch(&["one", "two"]);
    let records = &plain[HEADER_LEN..];
    let stream = |codec, input: &[u8]| {
        let mut compressed = Vec::new();
        compress(codec, None, input, &mut compressed).unwrap();
        compressed
    };
    let halves = |codec| [stream(codec, &records[..9]), stream(codec, &records[9..])].concat();
    let padded = |codec| [stream(codec, records), vec![0, 0]].concat();
    let unusual = [Codec::Gzip, Codec::Snappy, Codec::Zstd].map(|codec| (codec, halves(codec)));
    let unusual = unusual
        .into_iter()
        .chain([Codec::Gzip, Codec::Snappy, Codec::Lz4].map(|codec| (codec, padded(codec))));
    for (codec, compressed) in unusual {
        let mut header = BatchHeader::parse(&plain).unwrap();
        (header.size, header.attributes) =
            (HEADER_LEN + compressed.len(), header.attributes.with_codec(codec));
        let mut sent = [&header.to_bytes()[..], &compressed].concat();
        set_crc(&mut sent);
        let response = client.produce("streams", -1, Some(sent.into()));
        assert_eq!(response.error_code, 0, "{codec}");
        let stored = fetched_batches(&client.fetch("streams", response.base_offset, 0)).remove(0);
        let (compressed, codec_stored) = (&stored.bytes[HEADER_LEN..], stored.header.codec().unwrap());
        assert_eq!(codec_stored, codec);
        let mut decompressor = Decompressor::new(codec, compressed, 1_000).unwrap();
        let mut found = Vec::new();
        while let count @ 1.. = decompressor.fill().unwrap().len() {
            found.extend_from_slice(decompressor.buffered());
            decompressor.consume(count);
        }
        assert!(found == records && decompressor.is_portable(), "{codec}");
    }
}

#[test]
fn topic_compression_type_recompresses_batches() {
    let mut client = Client::new();
    for (codec, name) in [(Codec::Zstd, "zstd"), (Codec::Gzip, "gzip"), (Codec::None, "uncompressed")] {
        let topic = format!("codec-{name}");
        client.create_with(&topic, 1, &[("compression.type", name)]);
        let sent = build(BatchBuilder::new(Codec::Lz4), &["one", "two", "three"]);
        assert_eq!(client.produce(&topic, -1, Some(sent)).error_code, 0);
        let batch = fetched_batches(&client.fetch(&topic, 0, 0)).swap_remove(0);
        assert_eq!(batch.header.codec(), Ok(codec));
        assert_eq!(batch.header.verify_crc(&batch.bytes), Ok(()));
        let records =
            wire::kafka::record::Records::new(&batch, 1 << 20).expect("failed to decompress the batch");
        let values: Vec<Bytes> = records
            .map(|record| record.expect("invalid record").value.expect("the value should not be null"))
            .collect();
        assert_eq!(values, ["one", "two", "three"]);
    }
}

#[test]
fn log_append_time_uses_broker_clock() {
    let mut client = Client::new();
    client.create_with("stamped", 1, &[("message.timestamp.type", "LogAppendTime")]);
    let before = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("the clock is before 1970")
        .as_millis();
    let response = client.produce("stamped", -1, Some(batch(&["a", "b"])));
    assert_eq!(response.error_code, 0);
    assert!(response.log_append_time_ms >= before as i64 - 1);
    let stored = fetched_batches(&client.fetch("stamped", 0, 0)).swap_remove(0);
    assert_eq!(stored.header.max_timestamp, response.log_append_time_ms);
    assert_eq!(stored.header.verify_crc(&stored.bytes), Ok(()));
}

#[test]
fn idempotent_retry_is_appended_once() {
    let mut client = Client::new();
    client.create("idempotent", 1);
    let sequenced = |base_sequence: i32, epoch: i16| {
        build(
            BatchBuilder::new(Codec::None).producer(Producer { id: 4242, epoch, base_sequence }),
            &["a", "b"],
        )
    };
    assert_eq!(client.produce("idempotent", -1, Some(sequenced(0, 0))).base_offset, 0);
    assert_eq!(client.produce("idempotent", -1, Some(sequenced(2, 0))).base_offset, 2);
    let retried = client.produce("idempotent", -1, Some(sequenced(0, 0)));
    assert_eq!((retried.error_code, retried.base_offset), (0, 0));
    assert_eq!(retried.log_append_time_ms, 1_000, "Kafka returns the batch's max timestamp for a duplicate");
    assert_eq!(client.produce("idempotent", -1, Some(sequenced(9, 0))).error_code, 45, "sequence gap");
    assert_eq!(
        client.produce("idempotent", -1, Some(sequenced(0, 1))).base_offset,
        4,
        "a new epoch starts at 0"
    );
    assert_eq!(client.produce("idempotent", -1, Some(sequenced(4, 0))).error_code, 47, "stale epoch");
    assert_eq!(client.fetch("idempotent", 0, 0).responses[0].partitions[0].high_watermark, 6);
}

#[test]
fn new_producer_batches_cannot_overtake_rejected_first_batch() {
    let mut client = Client::new();
    let sequenced = |base_sequence: i32| {
        let producer = Producer { id: 4243, epoch: 0, base_sequence };
        build(BatchBuilder::new(Codec::None).producer(producer), &["a"])
    };
    let corrupt = |base_sequence: i32| {
        let mut bytes = sequenced(base_sequence).to_vec();
        *bytes.last_mut().expect("the batch should not be empty") ^= 1;
        Bytes::from(bytes)
    };
    // The topic does not exist yet.
    assert_eq!(client.produce("overtaken", -1, Some(sequenced(0))).error_code, 3);
    client.create("overtaken", 2);
    assert_eq!(client.produce("overtaken", -1, Some(sequenced(1))).error_code, 45);
    assert_eq!(client.produce("overtaken", -1, Some(corrupt(0))).error_code, 2);
    assert_eq!(client.produce("overtaken", -1, Some(sequenced(1))).error_code, 45);
    assert_eq!(client.produce("overtaken", -1, Some(sequenced(0))).base_offset, 0);
    assert_eq!(client.produce("overtaken", -1, Some(sequenced(1))).base_offset, 1);
    // A producer whose state has expired can continue at any sequence.
    let expired = Producer { id: 4244, epoch: 0, base_sequence: 57 };
    let expired = build(BatchBuilder::new(Codec::None).producer(expired), &["a"]);
    assert_eq!(client.produce("overtaken", -1, Some(expired)).base_offset, 2);
}

#[test]
fn producer_continues_its_sequence_in_recreated_topic() {
    let mut client = Client::new();
    client.create("made-again", 1);
    for (offset, base_sequence) in [(0, 7), (1, 8)] {
        let producer = Producer { id: 4246, epoch: 0, base_sequence };
        let records = build(BatchBuilder::new(Codec::None).producer(producer), &["a"]);
        let response = client.produce("made-again", -1, Some(records));
        assert_eq!((response.error_code, response.base_offset), (0, offset));
    }
}

/// Clients drop a record that is too large and continue with the next sequence. Batches that were rejected
/// after it are retried and must be appended in order, because a client treats a later success as a success
/// of all earlier batches.
#[test]
fn batches_after_oversized_batch_are_accepted_in_order() {
    let mut client = Client::new();
    let large = "x".repeat(2_000);
    let mut produce = |topic: &str, index: i32, (base_sequence, value): (i32, &str)| {
        let producer = Producer { id: 4248, epoch: 0, base_sequence };
        let records = build(BatchBuilder::new(Codec::None).producer(producer), &[value]);
        let response = client.call(9, &produce_request(topic, index, -1, Some(records)));
        response.responses[0].partition_responses[0].error_code
    };
    for index in 0..4 {
        let sent = [(0, &*large), (1, "second")];
        assert_eq!(sent.map(|batch| produce("given-up", index, batch)), [3, 3]);
    }
    Client::new().create_with("given-up", 4, &[("max.message.bytes", "1000")]);
    for index in 0..4 {
        let sent = [(0, &*large), (2, "third"), (1, "second"), (2, "third")];
        assert_eq!(sent.map(|batch| produce("given-up", index, batch)), [10, 45, 0, 0]);
    }
    Client::new().create_with("given-up-at-once", 4, &[("max.message.bytes", "1000")]);
    for index in 0..4 {
        let sent = [(0, &*large), (1, "second")];
        assert_eq!(sent.map(|batch| produce("given-up-at-once", index, batch)), [10, 0]);
    }
}

#[test]
fn batch_rejected_for_unknown_topic_is_expected_first_after_creation() {
    let mut client = Client::new();
    let request = |index: i32, base_sequence: i32| {
        let producer = Producer { id: 4247, epoch: 0, base_sequence };
        let records = build(BatchBuilder::new(Codec::None).producer(producer), &["a"]);
        produce_request("away", index, -1, Some(records))
    };
    let produce = |client: &mut Client, index, sequence| {
        client.call(9, &request(index, sequence)).responses[0].partition_responses[0].error_code
    };
    for index in 0..4 {
        assert_eq!(produce(&mut client, index, 7), 3);
    }
    client.create("away", 4);
    for index in 0..4 {
        let codes = [8, 7, 8].map(|sequence| produce(&mut client, index, sequence));
        assert_eq!(codes, [45, 0, 0]);
    }
}

#[test]
fn batch_split_by_java_client_is_not_overtaken() {
    let mut client = Client::new();
    let software = ApiVersionsRequest {
        client_software_name: Str::from("apache-kafka-java"),
        client_software_version: Str::from("4.3.1"),
    };
    assert_eq!(client.call(3, &software).error_code, 0);
    client.create_with("split", 4, &[("max.message.bytes", "1000")]);
    let value = "x".repeat(600);
    for index in 0..4 {
        let request = |base_sequence: i32, values: &[&str]| {
            let producer = Producer { id: 4245, epoch: 0, base_sequence };
            let records = build(BatchBuilder::new(Codec::None).producer(producer), values);
            produce_request("split", index, -1, Some(records))
        };
        let sent = [request(0, &[&value, &value]), request(2, &["next"])].map(|each| client.send(9, &each));
        let responses = sent.map(|id| client.receive::<ProduceRequest>(9, id));
        assert_eq!(
            responses.map(|response| response.responses[0].partition_responses[0].error_code),
            [10, 45]
        );
        for (sequence, value) in [(0, &*value), (1, &*value), (2, "next")] {
            let response = client.call(9, &request(sequence, &[value]));
            let response = &response.responses[0].partition_responses[0];
            assert_eq!((response.error_code, response.base_offset), (0, i64::from(sequence)));
        }
    }
}

#[test]
fn spoofed_producer_id_does_not_suppress_owners_records() {
    // The broker identifies clients by a 10-bit hash that is reseeded at each start, so collisions are
    // possible. Require two of three impostors to be detected.
    let detected = ["stranger", "visitor", "passer-by"].map(impostor_is_detected);
    assert!(detected.into_iter().filter(|detected| *detected).count() >= 2, "{detected:?}");
}

fn impostor_is_detected(name: &'static str) -> bool {
    let (mut client, mut impostor) = (Client::new(), Client::with_client_id(name));
    client.create(name, 1);
    let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
    let (previous, owned) = (client.call(4, &request).producer_id, client.call(4, &request).producer_id);
    assert!(previous.abs_diff(owned) > 1 << 20, "producer ID {owned} is predictable from {previous}");
    let records = |epoch: i16, value: &str| {
        let producer = Producer { id: owned, epoch, base_sequence: 0 };
        Some(build(BatchBuilder::new(Codec::None).producer(producer), &[value]))
    };
    assert_eq!(impostor.produce(name, -1, records(0, "from impostor")).error_code, 0);
    let result = client.produce(name, -1, records(0, "from owner"));
    if result.error_code == 0 {
        return false;
    }
    assert_eq!((result.error_code, result.base_offset, result.log_start_offset), (59, -1, 0));
    let retry = impostor.produce(name, -1, records(0, "from impostor"));
    assert_eq!((retry.error_code, retry.base_offset), (0, 0), "the impostor's retry should be deduplicated");
    // Clients recover from this error by bumping their epoch.
    assert_eq!(client.produce(name, -1, records(1, "from owner")).base_offset, 1);
    true
}

#[test]
fn retry_is_deduplicated_after_topic_codec_change() {
    // The retry uses a different client ID, so the broker does not trust the sequence number alone.
    let (mut client, mut reconnected) = (Client::new(), Client::with_client_id("returned"));
    client.create_with("recoded", 1, &[("compression.type", "gzip")]);
    let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
    let producer = Producer { id: client.call(4, &request).producer_id, epoch: 0, base_sequence: 0 };
    let sent = build(BatchBuilder::new(Codec::None).producer(producer), &["a", "b"]);
    assert_eq!(client.produce("recoded", -1, Some(sent.clone())).error_code, 0);
    let codec = AlterableConfig {
        name: Str::from("compression.type"),
        config_operation: 0,
        value: Some(Str::from("zstd")),
    };
    let topic =
        AlterConfigsResource { resource_type: 2, resource_name: Str::from("recoded"), configs: vec![codec] };
    let altered =
        client.call(1, &IncrementalAlterConfigsRequest { resources: vec![topic], ..Default::default() });
    assert_eq!(altered.responses[0].error_code, 0);
    let retried = reconnected.produce("recoded", -1, Some(sent));
    assert_eq!((retried.error_code, retried.base_offset), (0, 0));
    assert_eq!(client.fetch("recoded", 0, 0).responses[0].partitions[0].high_watermark, 2);
}

#[test]
fn append_errors_include_log_start_offset() {
    let mut client = Client::new();
    // Put partitions on every shard, so that some of the results cross the mesh.
    client.create("start-named", 4);
    let sequenced = |base_sequence: i32, epoch: i16| {
        build(BatchBuilder::new(Codec::None).producer(Producer { id: 7, epoch, base_sequence }), &["a"])
    };
    let control = build(BatchBuilder::new(Codec::None).control(), &["a"]);
    let mut future = BatchBuilder::new(Codec::None);
    future.push(&NewRecord { timestamp: i64::MAX / 2, value: Some(b"x"), ..Default::default() });
    let future = future.build().expect("failed to build the batch");
    let mut broken = sequenced(1, 1).to_vec();
    *broken.last_mut().expect("the batch should not be empty") ^= 1;
    for index in 0..4 {
        let mut produce = |records: Bytes| {
            let response = client.call(9, &produce_request("start-named", index, -1, Some(records)));
            let response = response.responses[0].partition_responses[0].clone();
            (response.error_code, response.base_offset, response.log_start_offset)
        };
        assert_eq!(produce(sequenced(0, 1)), (0, 0, 0));
        assert_eq!(produce(sequenced(9, 1)), (45, -1, 0), "sequence gap");
        assert_eq!(produce(sequenced(1, 0)), (47, -1, 0), "stale epoch");
        assert_eq!(produce(control.clone()), (87, -1, 0), "control batch");
        assert_eq!(produce(future.clone()), (32, -1, 0), "future timestamp");
        assert_eq!(
            produce(Bytes::from(broken.clone())),
            (2, -1, -1),
            "a bad CRC is rejected before the log is consulted"
        );
        assert_eq!(
            produce(Bytes::new()),
            (87, -1, -1),
            "a missing batch is rejected before the log is consulted"
        );
    }
}

#[test]
fn describe_log_dirs_reports_disk_space() {
    let response = Client::new().call(5, &DescribeLogDirsRequest::default());
    let dir = &response.results[0];
    assert!(dir.usable_bytes > 0, "{dir:?}");
    assert!(dir.total_bytes >= dir.usable_bytes, "{dir:?}");
}

#[test]
fn acks_zero_gets_no_response_and_closes_on_error() {
    let mut client = Client::new();
    client.create("silent", 1);
    client.send(9, &produce_request("silent", 0, 0, Some(batch(&["a"]))));
    assert_eq!(
        client.produce("silent", 1, Some(batch(&["b"]))).base_offset,
        1,
        "the acks=0 request should get no response"
    );
    client.send(9, &produce_request("no-such-topic", 0, 0, Some(batch(&["a"]))));
    assert!(client.is_closed());
}

#[test]
fn parked_fetch_returns_when_record_arrives() {
    let mut client = Client::new();
    client.create("parked", 1);
    let mut consumer = Client::new();
    let id = consumer.send(12, &fetch_request("parked", 0, 9_000));
    std::thread::sleep(Duration::from_millis(200));
    client.produce("parked", -1, Some(batch(&["a"])));
    let started = std::time::Instant::now();
    let response = consumer.receive::<FetchRequest>(12, id);
    assert_eq!(fetched(&response), [(0, 1)]);
    assert!(started.elapsed() < Duration::from_secs(3), "the fetch should not wait for its deadline");
    let empty = consumer.fetch("parked", 1, 300);
    assert_eq!(fetched(&empty), []);
}

#[test]
fn offsets_outside_the_log_are_out_of_range() {
    let mut client = Client::new();
    client.create("range", 1);
    client.produce("range", -1, Some(batch(&["a"])));
    for offset in [2, -1, 1_000_000] {
        let partition = client.fetch("range", offset, 0).responses[0].partitions[0].clone();
        assert_eq!((partition.error_code, partition.high_watermark, partition.log_start_offset), (1, -1, -1));
    }
    assert_eq!(
        client.fetch("range", 1, 0).responses[0].partitions[0].error_code,
        0,
        "the log end offset is in range"
    );
}

#[test]
fn incremental_fetch_returns_only_changed_partitions() {
    let mut client = Client::new();
    client.create("session", 2);
    let mut first = fetch_request("session", 0, 0);
    first.session_epoch = 0;
    let other = FetchPartition { partition: 1, ..first.topics[0].partitions[0].clone() };
    first.topics[0].partitions.push(other);
    let full = client.call(12, &first);
    assert_ne!(full.session_id, 0);
    assert_eq!(full.responses[0].partitions.len(), 2, "the first response should list all partitions");
    client.produce("session", -1, Some(batch(&["a"])));
    let next = FetchRequest {
        session_id: full.session_id,
        session_epoch: 1,
        max_bytes: 1 << 20,
        min_bytes: 1,
        max_wait_ms: 5_000,
        ..Default::default()
    };
    let response = client.call(12, &next);
    assert_eq!(response.responses.len(), 1);
    assert_eq!(fetched(&response), [(0, 1)]);
    assert_eq!(client.call(12, &next).error_code, 71, "a session epoch cannot be reused");
    let unknown = FetchRequest { session_id: full.session_id ^ 1, ..next };
    assert_eq!(client.call(12, &unknown).error_code, 70);
}

#[test]
fn list_offsets_resolves_special_and_real_timestamps() {
    let mut client = Client::new();
    client.create("times", 1);
    let mut builder = BatchBuilder::new(Codec::Gzip);
    for timestamp in [100, 300, 200] {
        builder.push(&NewRecord { timestamp, value: Some(b"x"), ..Default::default() });
    }
    client.produce("times", -1, Some(builder.build().expect("failed to build the batch")));
    let mut lookup = |timestamp: i64, version: i16| {
        let partition = ListOffsetsPartition { timestamp, current_leader_epoch: -1, ..Default::default() };
        let topic = ListOffsetsTopic { name: Str::from("times"), partitions: vec![partition] };
        let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
        let response = client.call(version, &request).topics[0].partitions[0].clone();
        (response.error_code, response.offset, response.timestamp)
    };
    assert_eq!(lookup(-1, 10), (0, 3, -1));
    assert_eq!(lookup(-2, 10), (0, 0, -1));
    assert_eq!(lookup(-3, 10), (0, 1, 300), "the largest timestamp is inside the batch");
    assert_eq!(lookup(-4, 10), (0, 0, -1));
    assert_eq!(lookup(-5, 10), (0, -1, -1));
    assert_eq!(lookup(150, 10), (0, 1, 300));
    assert_eq!(lookup(301, 10), (0, -1, -1));
    assert_eq!(lookup(-3, 6).0, 35, "MAX_TIMESTAMP is not supported in v6");
    let partition = ListOffsetsPartition { timestamp: 150, current_leader_epoch: -1, ..Default::default() };
    let topic = ListOffsetsTopic { name: Str::from("times"), partitions: vec![partition; 2] };
    let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
    let response = client.call(10, &request);
    let rejected = response.topics[0].partitions.iter().all(|partition| partition.error_code == 42);
    assert!(rejected, "a duplicate partition should be rejected");
}

#[test]
fn delete_records_advances_log_start_offset() {
    let mut client = Client::new();
    client.create("deleted", 1);
    for value in ["a", "b", "c"] {
        client.produce("deleted", -1, Some(batch(&[value])));
    }
    let mut delete = |offset: i64| {
        let partition = DeleteRecordsPartition { partition_index: 0, offset };
        let topic = DeleteRecordsTopic { name: Str::from("deleted"), partitions: vec![partition] };
        let request = DeleteRecordsRequest { topics: vec![topic], timeout_ms: 5_000 };
        let response = client.call(2, &request).topics[0].partitions[0].clone();
        (response.error_code, response.low_watermark)
    };
    assert_eq!(delete(4), (1, -1));
    assert_eq!(delete(2), (0, 2));
    assert_eq!(delete(1), (0, 2), "the log start offset never decreases");
    assert_eq!(client.fetch("deleted", 1, 0).responses[0].partitions[0].error_code, 1);
    assert_eq!(fetched(&client.fetch("deleted", 2, 0)), [(2, 1)]);
}

#[test]
fn metadata_resolves_topics_by_name_and_id() {
    let mut client = Client::new();
    client.create("named", 3);
    let request = |topic_id: Uuid, name: Option<&str>| MetadataRequest {
        topics: Some(vec![MetadataRequestTopic { topic_id, name: name.map(Str::from) }]),
        allow_auto_topic_creation: false,
        ..Default::default()
    };
    let by_name = client.call(12, &request(Uuid::ZERO, Some("named"))).topics[0].clone();
    assert_eq!((by_name.error_code, by_name.partitions.len()), (0, 3));
    let by_id = client.call(12, &request(by_name.topic_id, None)).topics[0].clone();
    assert_eq!(by_id.name, by_name.name);
    assert_eq!(client.call(12, &request(Uuid([7; 16]), None)).topics[0].error_code, 100);
    assert_eq!(client.call(12, &request(Uuid::ZERO, Some("absent"))).topics[0].error_code, 3);
    assert_eq!(client.call(12, &request(Uuid::ZERO, Some("a b"))).topics[0].error_code, 17);
}

#[test]
fn metadata_deduplicates_requested_topics() {
    let mut client = Client::new();
    client.create("once", 3);
    let by_name = MetadataRequestTopic { name: Some("once".into()), ..Default::default() };
    let mut describe =
        |topics| client.call(12, &MetadataRequest { topics: Some(topics), ..Default::default() }).topics;
    let id = describe(vec![by_name.clone()])[0].topic_id;
    let aliases = |topic_id| {
        (0..100).map(move |n| MetadataRequestTopic { topic_id, name: Some(format!("n{n}").into()) })
    };
    let topics = describe(aliases(id).chain([by_name]).chain(aliases(Uuid([7; 16]))).collect());
    let results: Vec<_> = topics.iter().map(|topic| (topic.error_code, topic.partitions.len())).collect();
    assert_eq!(results, [(0, 3), (100, 0)]);
}

#[test]
fn pipelined_requests_across_shards_get_ordered_responses() {
    let mut client = Client::new();
    client.create("pipelined", 8);
    let rounds = 50;
    let ids: Vec<i32> = (0..rounds)
        .map(|round| client.send(9, &produce_request("pipelined", round % 8, -1, Some(batch(&["a"])))))
        .collect();
    for id in ids {
        let response: ProduceResponse = client.receive::<ProduceRequest>(9, id);
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
}

/// Encodes `Produce` requests of many sizes, interleaved with `ApiVersions` requests. Returns the bytes and
/// each request's record count, which is 0 for `ApiVersions`.
fn frames_of_many_sizes(topic: &str, random: &mut impl FnMut(usize) -> usize) -> (Vec<u8>, Vec<usize>) {
    const SIZES: [usize; 9] = [1, 5_000, 16_200, 16_400, 100_000, 130_000, 500_000, 1_048_500, 1_500_000];
    let name = Str::from("protocol-test");
    let (mut bytes, mut records) = (Vec::new(), Vec::new());
    for id in 1..=120 {
        let frame = if random(6) == 0 {
            records.push(0);
            frame::request(3, id, Some(&name), &ApiVersionsRequest::default())
        } else {
            let size_count = if random(4) == 0 { SIZES.len() } else { 6 };
            let size = SIZES[random(size_count)];
            let values = ["x".repeat(size), "y".repeat(random(50))];
            records.push(values.len());
            let batch = batch(&values.each_ref().map(String::as_str));
            frame::request(9, id, Some(&name), &produce_request(topic, 0, -1, Some(batch)))
        };
        bytes.extend_from_slice(&frame.into_contiguous());
    }
    (bytes, records)
}

#[test]
fn pipelined_requests_of_any_size_get_ordered_responses() {
    for seed in 1..4u64 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut random = move |below: usize| rng.usize(..below);
        let mut client = Client::new();
        let topic = format!("pipelined-{seed}");
        client.create_with(&topic, 1, &[("max.message.bytes", "2000000")]);
        let (bytes, records) = frames_of_many_sizes(&topic, &mut random);
        let mut stream = client.connection.stream().try_clone().expect("failed to clone the stream");
        let sending = std::thread::spawn(move || {
            let mut remaining = &bytes[..];
            while !remaining.is_empty() {
                let max_chunk = [3, 1_000, 20_000, 300_000, 3_000_000][random(5)];
                let (chunk, rest) = remaining.split_at((1 + random(max_chunk)).min(remaining.len()));
                stream.write_all(chunk).expect("failed to send");
                remaining = rest;
                if random(10) == 0 {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        });
        let mut offset = 0;
        for (id, records) in (1..).zip(records) {
            if records == 0 {
                client.receive::<ApiVersionsRequest>(3, id);
                continue;
            }
            let response = client.receive::<ProduceRequest>(9, id);
            let partition = &response.responses[0].partition_responses[0];
            assert_eq!(
                (partition.error_code, partition.base_offset),
                (0, offset),
                "request {id}, seed {seed}"
            );
            offset += records as i64;
        }
        sending.join().expect("the sending thread panicked");
    }
}

#[test]
fn batched_describe_configs_matches_individual_requests() {
    let mut client = Client::new();
    let names: Vec<String> = (0..60).map(|number| format!("settings-{number}")).collect();
    for name in &names {
        client.create(name, 1);
    }
    let resource = |name: &String| DescribeConfigsResource {
        resource_type: 2,
        resource_name: Str::from(name.as_str()),
        configuration_keys: None,
    };
    let request = |names: &[String]| DescribeConfigsRequest {
        resources: names.iter().map(resource).collect(),
        include_synonyms: true,
        ..Default::default()
    };
    for version in [1, 4] {
        let all = client.call(version, &request(&names)).results;
        assert_eq!(all.len(), names.len());
        for (name, result) in names.chunks(1).zip(&all) {
            assert!(result.error_code == 0 && !result.configs.is_empty());
            assert_eq!(client.call(version, &request(name)).results, std::slice::from_ref(result));
        }
    }
}

/// Without the error, a client would see no committed offset, reset to the end, and skip records that its
/// group has not read.
#[test]
fn offset_fetch_reports_coordinator_error_in_every_version() {
    let mut client = Client::new();
    client.create("positions-unknown", 2);
    let topic =
        OffsetFetchRequestTopic { name: Str::from("positions-unknown"), partition_indexes: vec![0, 1] };
    let request = OffsetFetchRequest {
        group_id: Str::from("never-joined"),
        topics: Some(vec![topic]),
        ..Default::default()
    };
    // No client has sent `FindCoordinator` yet, so there is no coordinator.
    let group_error = client.call(2, &request).error_code;
    assert_ne!(group_error, 0);
    let topics = client.call(1, &request).topics;
    let partition_errors: Vec<_> = topics[0]
        .partitions
        .iter()
        .map(|partition| (partition.partition_index, partition.error_code))
        .collect();
    assert_eq!(partition_errors, [(0, group_error), (1, group_error)]);
}
