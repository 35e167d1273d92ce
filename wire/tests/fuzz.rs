//! Seeded fuzzing of every Kafka message in every version, and of AMQP and RocketMQ frames, with truncated, mutated
//! and random input.
//!
//! Decoding must not panic or allocate out of proportion to its input, and every decoded message must survive
//! a round trip. This is a single test because the allocator counts for the whole process.

mod amqp_frames;
mod apis;
mod rocketmq_fuzz;

use std::alloc::System;
use std::fmt::Debug;
use std::future::poll_fn;
use std::mem::replace;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use wire::amqp::frame::{self, ContentHeader, FrameHeader};
use wire::amqp::method::Method;
use wire::amqp::properties::Properties;
use wire::amqp::{DecodeError, Table};
use wire::kafka::header::RequestHeader;
use wire::kafka::message::Pacer;
use wire::kafka::sample::{Sample, SampleRng};
use wire::kafka::{Message, Reader, Writer};

use apis::ReproGuard;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The total allocation allowed per input byte. A one-byte element may become a 32-byte string handle, at
/// each of at most four array levels.
const HEAP_PER_BYTE: usize = 128;
const HEAP_OVERHEAD: usize = 256;

const SAMPLES: u64 = 8;
const MUTATIONS: usize = 150;
const RANDOM_FRAMES: usize = 150;

/// A pacer that yields at every step.
struct EveryStep;

impl Pacer for EveryStep {
    fn is_due(&mut self, _: usize) -> bool {
        true
    }

    async fn pause(&mut self) {
        let mut paused = false;
        poll_fn(|_| if replace(&mut paused, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

/// Polls `future` until it completes.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}

/// Decodes `bytes` and checks the invariants that hold for any input. Returns `true` if decoding succeeded.
fn check<M: Message + PartialEq + Debug>(bytes: &Bytes, version: i16) -> bool {
    let mut r = Reader::new(bytes.clone());
    let region = Region::new(ALLOCATOR);
    let decoded = M::decode(&mut r, version);
    let heap = region.change().bytes_allocated;
    let allowed = bytes.len() * HEAP_PER_BYTE + HEAP_OVERHEAD;
    assert!(heap <= allowed, "{heap} bytes allocated for {} bytes: {bytes:?}", bytes.len());
    let mut paced = Reader::new(bytes.clone());
    assert_eq!(block_on(M::decode_paced(&mut paced, version, &mut EveryStep)), decoded, "paced: {bytes:?}");
    let Ok(message) = decoded else { return false };
    assert_eq!(paced.remaining(), r.remaining(), "paced: {bytes:?}");
    let mut w = Writer::new();
    message.encode(&mut w, version);
    let (written, mut paced) = (w.finish().into_contiguous(), Writer::new());
    block_on(message.encode_paced(&mut paced, version, &mut EveryStep));
    assert_eq!(paced.finish().into_contiguous(), written, "paced: {bytes:?}");
    let again = M::decode(&mut Reader::new(written), version);
    assert_eq!(again.as_ref(), Ok(&message), "{bytes:?}");
    true
}

/// Mutates a few bytes, favoring boundary values for lengths and varints.
fn mutate(rng: &mut SampleRng, valid: &[u8]) -> Bytes {
    const EDGES: [u8; 8] = [0, 1, 2, 0x7f, 0x80, 0x81, 0xfe, 0xff];
    let mut bytes = valid.to_vec();
    for _ in 0..=rng.below(4) {
        let at = rng.below(bytes.len() + 1);
        match rng.below(5) {
            0 if at < bytes.len() => bytes[at] = rng.next_u64() as u8,
            1 if at < bytes.len() => bytes[at] = EDGES[rng.below(EDGES.len())],
            2 if at < bytes.len() => {
                let to = (at + 1 + rng.below(8)).min(bytes.len());
                bytes.drain(at..to);
            }
            3 => bytes.truncate(at),
            _ => bytes.insert(at, EDGES[rng.below(EDGES.len())]),
        }
    }
    bytes.into()
}

fn fuzz<M: Message + Sample + PartialEq + Debug>(version: i16, seed: u64) {
    for sample in 0..SAMPLES {
        let mut rng = SampleRng::new(seed ^ sample.wrapping_mul(0x1_0001) ^ ((version as u64) << 48));
        let mut w = Writer::new();
        M::sample(&mut rng, M::form(version)).encode(&mut w, version);
        let valid = w.finish().into_contiguous();
        assert!(check::<M>(&valid, version), "valid message was rejected: {valid:?}");
        for len in 0..valid.len() {
            // Debug builds are slow, so try every truncation length only near the ends of long messages.
            if len < 200 || valid.len() - len < 200 || len % 7 == 0 {
                assert!(
                    !check::<M>(&valid.slice(..len), version),
                    "message truncated to {len} bytes was accepted: {valid:?}"
                );
            }
        }
        for _ in 0..MUTATIONS {
            check::<M>(&mutate(&mut rng, &valid), version);
        }
    }
    let mut rng = SampleRng::new(seed ^ 0xf00d);
    for _ in 0..RANDOM_FRAMES {
        let len = rng.below(200);
        check::<M>(&(0..len).map(|_| rng.next_u64() as u8).collect(), version);
    }
}

/// Decodes `payload` both as an AMQP method and as a content header, and checks the invariants that hold for any
/// input. Encodings are compared instead of values, because a table may contain NaN.
fn check_amqp(payload: &Bytes) {
    let region = Region::new(ALLOCATOR);
    let method = Method::decode(payload);
    let header = ContentHeader::parse(payload);
    let properties = header.and_then(|header| Properties::parse_and_validate(header.properties));
    let headers = properties.ok().and_then(|properties| properties.headers).map(Table::decode);
    let heap = region.change().bytes_allocated;
    assert!(heap <= payload.len() * HEAP_PER_BYTE + HEAP_OVERHEAD, "{heap} bytes allocated for {payload:?}");
    let encode = |method: Method| {
        let mut encoded = Vec::new();
        method.encode(&mut encoded);
        Bytes::from(encoded)
    };
    if let Ok(encoded) = method.map(encode) {
        assert_eq!(Method::decode(&encoded).map(encode), Ok(encoded), "{payload:?}");
    }
    if let (Ok(header), Ok(properties)) = (header, properties) {
        let mut encoded = Vec::new();
        properties.encode(&mut encoded);
        assert_eq!(encoded, header.properties);
    }
    if let Some(headers) = headers {
        let encoded = headers.map(|table| table.to_bytes());
        let again = encoded.clone().and_then(|encoded| Table::decode(&encoded)).map(|table| table.to_bytes());
        assert!(encoded.is_ok() && again == encoded, "{payload:?}");
    }
}

fn fuzz_amqp(seed: u64) {
    let captured =
        amqp_frames::METHODS.iter().chain([&amqp_frames::ALL_PROPERTIES, &amqp_frames::ALL_FIELD_TYPES]);
    let mut frames: Vec<_> = captured.map(|hex| amqp_frames::frame_bytes(hex)).collect();
    // Add every method with zeros for its arguments.
    for (class, id) in (0..=90).flat_map(|class| (0..=120).map(move |id| (class, id))) {
        let mut decoded =
            (0..32).map(|zeros| Method::decode(&[vec![0, class, 0, id], vec![0; zeros]].concat().into()));
        if let Some(Ok(method)) = decoded.find(|result| *result != Err(DecodeError::Truncated)) {
            let mut encoded = Vec::new();
            frame::put_method(&mut encoded, 1, &method);
            frames.push(encoded);
        }
    }
    assert!(frames.len() > 70, "only {} frames were found", frames.len());
    let mut rng = SampleRng::new(seed);
    for valid in frames {
        let payload = &valid[frame::HEADER_BYTES..valid.len() - 1];
        check_amqp(&Bytes::copy_from_slice(payload));
        for _ in 0..MUTATIONS * payload.len() / 4 {
            check_amqp(&mutate(&mut rng, payload));
            let mutated = mutate(&mut rng, &valid);
            if let Ok(Some(header)) = FrameHeader::parse(&mutated, frame::FRAME_MAX_MIN)
                && let Ok(payload) = header.payload(&mutated)
            {
                check_amqp(&mutated.slice_ref(payload));
            }
        }
    }
}

#[test]
fn decoding_never_panics_or_over_allocates() {
    let mut repeat = ReproGuard { seed: apis::seed(), test: "fuzz", doing: String::new() };
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            for version in apis::versions::<wire::kafka::$module::$request>() {
                repeat.doing = format!("fuzzing {} version {version}", stringify!($request));
                fuzz::<wire::kafka::$module::$request>(version, repeat.seed);
                repeat.doing = format!("fuzzing {} version {version}", stringify!($response));
                fuzz::<wire::kafka::$module::$response>(version, repeat.seed);
            }
        };
    }
    for_each_api!(each);
    // The list omits these, because the reference codec of the other tests lacks them.
    each!(describe_record DescribeRecordRequest DescribeRecordResponse);
    each!(management ManagementRequest ManagementResponse);
    each!(query_records QueryRecordsRequest QueryRecordsResponse);
    each!(streams_group_describe StreamsGroupDescribeRequest StreamsGroupDescribeResponse);
    each!(streams_group_heartbeat StreamsGroupHeartbeatRequest StreamsGroupHeartbeatResponse);

    repeat.doing = "fuzzing values of __consumer_offsets".to_owned();
    for version in 0..=wire::kafka::consumer_offsets::VALUE_VERSION_MAX {
        fuzz::<wire::kafka::consumer_offsets::OffsetCommitValue>(version, repeat.seed);
        fuzz::<wire::kafka::consumer_offsets::GroupMetadataValue>(version, repeat.seed);
    }

    repeat.doing = "fuzzing AMQP frames".to_owned();
    fuzz_amqp(repeat.seed);

    repeat.doing = "fuzzing RocketMQ frames".to_owned();
    rocketmq_fuzz::run(repeat.seed).unwrap();

    repeat.doing = "fuzzing request headers".to_owned();
    let mut rng = SampleRng::new(repeat.seed);
    for _ in 0..20_000 {
        let frame = mutate(&mut rng, b"\0\x12\0\x03\0\0\0\x07\0\x04rust\x01\x05\x01zBODY");
        let region = Region::new(ALLOCATOR);
        let _ = RequestHeader::decode(&mut Reader::new(frame));
        // The first slice of a `Vec`-backed frame allocates its reference count. Nothing else may allocate.
        assert!(region.change().bytes_allocated <= 64, "decoding a header must not allocate");
    }
}
