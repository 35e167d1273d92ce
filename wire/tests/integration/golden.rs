//! Tests against frames captured from Kafka 4.3.1 and real clients (`golden/kafka-4.3.1`).
//!
//! Each frame must decode completely and re-encode to the same bytes. Its record batches must be valid and
//! readable in every codec.

#[allow(dead_code)] // only the API list is used
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;
use wire::kafka::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::kafka::compression::Codec;
use wire::kafka::fetch::FetchResponse;
use wire::kafka::header::{RequestHeader, ResponseHeader};
use wire::kafka::produce::ProduceRequest;
use wire::kafka::record::{ControlRecord, Records as BatchRecords};
use wire::kafka::record_batch::{Batches, TimestampType, single_batch};
use wire::kafka::record_validation::{KeyPolicy, ValidationRules, validate};
use wire::kafka::record_walk::{OffsetGaps, Step, walk};
use wire::kafka::{ApiKey, Message, Reader, Records, Request, Writer};

const LIMIT: usize = 1 << 20;
/// Versions to which Kafka responds by closing the connection.
const NOT_CAPTURED: [(&str, i16); 3] = [("produce", 0), ("produce", 1), ("produce", 2)];

/// A captured frame without its length prefix.
struct Frame {
    version: i16,
    is_request: bool,
    client: String,
    bytes: Bytes,
}

/// Loads the captured frames of one API.
fn load_frames(api: &str) -> Vec<Frame> {
    let path: PathBuf =
        [env!("CARGO_MANIFEST_DIR"), "tests/golden/kafka-4.3.1", &format!("{api}.txt")].iter().collect();
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.lines().map(parse_frame).collect()
}

fn parse_frame(line: &str) -> Frame {
    let words: Vec<&str> = line.split(' ').collect();
    let [version, direction, client, hex] = words[..] else { panic!("malformed golden line: {line}") };
    Frame {
        version: version.strip_prefix('v').unwrap().parse().unwrap(),
        is_request: direction == "request",
        client: client.to_owned(),
        bytes: (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect(),
    }
}

/// Decodes the body of a frame. Also returns the position at which it starts.
fn decode_body<M: Message>(key: ApiKey, frame: &Frame) -> (usize, M) {
    let mut r = Reader::new(frame.bytes.clone());
    if frame.is_request {
        let header = RequestHeader::decode(&mut r).unwrap();
        assert_eq!((header.api_key, header.api_version), (key as i16, frame.version));
    } else {
        ResponseHeader::decode(&mut r, key, frame.version).unwrap();
    }
    let start = frame.bytes.len() - r.remaining();
    let message = M::decode(&mut r, frame.version)
        .unwrap_or_else(|error| panic!("{key:?} v{} of {}: {error:?}", frame.version, frame.client));
    assert_eq!(r.remaining(), 0, "{key:?} v{} of {}: trailing bytes", frame.version, frame.client);
    (start, message)
}

fn round_trip<M: Message>(key: ApiKey, frame: &Frame) {
    let (_, message) = decode_body::<M>(key, frame);
    let mut w = Writer::new();
    if frame.is_request {
        RequestHeader::decode(&mut Reader::new(frame.bytes.clone())).unwrap().encode(&mut w);
    } else {
        ResponseHeader::decode(&mut Reader::new(frame.bytes.clone()), key, frame.version).unwrap().encode(
            &mut w,
            key,
            frame.version,
        );
    }
    message.encode(&mut w, frame.version);
    let again = w.finish().into_contiguous();
    assert!(
        again == frame.bytes,
        "{key:?} v{} {} of {}:\n captured {:02x?}\n  encoded {:02x?}",
        frame.version,
        if frame.is_request { "request" } else { "response" },
        frame.client,
        &frame.bytes[..],
        &again[..],
    );
}

#[test]
fn captured_frames_round_trip() {
    let mut count = 0;
    let mut missing = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {{
            use wire::kafka::$module::{$request, $response};
            let api = stringify!($module);
            let mut seen = BTreeSet::new();
            for frame in load_frames(api) {
                if !$request::VERSIONS.contains(&frame.version) {
                    continue; // covered by a separate test below
                }
                if frame.is_request {
                    round_trip::<$request>($request::API_KEY, &frame);
                } else {
                    round_trip::<$response>($request::API_KEY, &frame);
                    seen.insert(frame.version);
                }
                count += 1;
            }
            let absent = $request::VERSIONS.filter(|version| !seen.contains(version));
            missing
                .extend(absent.map(|version| (api, version)).filter(|absent| !NOT_CAPTURED.contains(absent)));
        }};
    }
    for_each_api!(each);
    assert!(missing.is_empty(), "no golden frames for {missing:?}");
    assert!(count > 500, "{count} frames");
}

#[test]
fn unsupported_api_versions_request_gets_v0_response() {
    let frames = load_frames("api_versions");
    let unknown: Vec<_> =
        frames.iter().filter(|frame| !ApiVersionsRequest::VERSIONS.contains(&frame.version)).collect();
    assert!(unknown.iter().any(|frame| frame.client == "franz-go"), "franz-go tries version 5 first");
    for frame in unknown {
        if frame.is_request {
            let header = RequestHeader::decode(&mut Reader::new(frame.bytes.clone())).unwrap();
            assert_eq!((header.api_key, header.api_version), (18, frame.version));
            continue;
        }
        assert_eq!(frame.bytes.len(), 16);
        let in_version_0 =
            Frame { version: 0, is_request: false, client: frame.client.clone(), bytes: frame.bytes.clone() };
        round_trip::<ApiVersionsResponse>(ApiKey::ApiVersions, &in_version_0);
        let (_, response) = decode_body::<ApiVersionsResponse>(ApiKey::ApiVersions, &in_version_0);
        assert_eq!(response.error_code, 35);
        let keys: Vec<_> =
            response.api_keys.iter().map(|key| (key.api_key, key.min_version, key.max_version)).collect();
        assert_eq!(keys, [(18, 0, 4)]);
    }
}

fn rules() -> ValidationRules {
    ValidationRules {
        now_ms: 0,
        timestamp_type: TimestampType::CreateTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: i64::MAX,
        keys: KeyPolicy::Optional,
        decompressed_bytes_max: LIMIT,
    }
}

#[test]
fn batches_of_every_client_and_codec_are_valid() {
    let mut seen: BTreeMap<String, BTreeSet<&'static str>> = BTreeMap::new();
    for frame in load_frames("produce").iter().filter(|frame| frame.is_request) {
        let (_, request) = decode_body::<ProduceRequest>(ApiKey::Produce, frame);
        for partition in request.topic_data.iter().flat_map(|topic| &topic.partition_data) {
            let batch = single_batch(partition.records.as_ref().unwrap()).unwrap();
            let accepted = validate(&batch, &rules()).unwrap();
            let records: Vec<_> = BatchRecords::new(&batch, LIMIT).unwrap().map(Result::unwrap).collect();
            assert_eq!(records.len(), accepted.record_count as usize);
            assert!(
                records
                    .iter()
                    .all(|record| record.value.as_ref().is_some_and(|value| value.starts_with(b"v")))
            );
            assert!(
                !accepted.must_restamp || frame.client == "probe",
                "{}: wrong max timestamp",
                frame.client
            );
            seen.entry(frame.client.clone()).or_default().insert(batch.header.codec().unwrap().name());
        }
    }
    let all: BTreeSet<_> = Codec::ALL.into_iter().map(Codec::name).collect();
    for client in ["java", "kcat", "librdkafka", "kafka-python", "franz-go"] {
        assert_eq!(seen[client], all, "{client}");
    }
    assert_eq!(seen["kafkajs"], all.iter().copied().filter(|codec| *codec != "zstd").collect());
}

#[test]
fn batches_in_fetch_responses_are_valid() {
    let mut batches = 0;
    let mut markers = BTreeSet::new();
    let mut aborted = 0;
    for frame in load_frames("fetch").iter().filter(|frame| !frame.is_request) {
        let (_, response) = decode_body::<FetchResponse>(ApiKey::Fetch, frame);
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            aborted += partition.aborted_transactions.as_ref().map_or(0, Vec::len);
            let Records::Bytes(parts) = &partition.records else { continue };
            for batch in parts.iter().flat_map(|part| Batches::new(part.clone())) {
                let batch = batch.unwrap();
                batch.header.verify_crc(&batch.bytes).unwrap();
                assert_eq!(batch.header.partition_leader_epoch, 0);
                let mut count = 0;
                walk(&batch.bytes, &batch.header, LIMIT, OffsetGaps::Allowed, |_| {
                    count += 1;
                    Step::Next
                })
                .unwrap();
                assert_eq!(count, batch.header.record_count);
                batches += 1;
                if batch.header.attributes.is_control() {
                    assert!(batch.header.attributes.is_transactional());
                    let record = BatchRecords::new(&batch, LIMIT).unwrap().next().unwrap().unwrap();
                    markers
                        .insert(format!("{:?}", ControlRecord::parse(record.key.as_ref().unwrap()).unwrap()));
                }
            }
        }
    }
    assert!(batches > 40, "{batches} batches");
    assert_eq!(markers, BTreeSet::from(["Abort".to_owned(), "Commit".to_owned()]));
    assert!(aborted > 0, "a read_committed fetch must list an aborted transaction");
}
