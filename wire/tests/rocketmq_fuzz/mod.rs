//! Fuzzes RocketMQ's frames, bodies and messages, and counts the allocations of a send and a delivery.

use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use bytes::Bytes;
use stats_alloc::Region;
use wire::kafka::Uuid;
use wire::kafka::batch_builder::BatchBuilder;
use wire::kafka::compression::{Codec, compress};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::{DELAY, DELIVER_AT, HALF, HALF_COMMIT};
use wire::kafka::sample::SampleRng;
use wire_rocketmq::body::{Heartbeat, LockRequest, Subscription};
use wire_rocketmq::{
    Command, Compression, DecodeError, Encoding, Message, Placement, Schedule, SendHeader, decode_stored,
    encode_stored,
};

use super::{ALLOCATOR, EveryStep, HEAP_OVERHEAD, HEAP_PER_BYTE, block_on, mutate};

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// The number of mutations of each sample.
const ROUNDS: usize = 3_000;
const HOST: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9876);
const PLACEMENT: Placement<'static> =
    Placement { topic: "t", topic_id: Uuid([7; 16]), queue: 1, store_host: HOST, cluster: "c" };

const SEND: &str = r#"{"code":310,"extFields":{"a":"g","b":"t","c":"TBW102","d":"4","e":"1","f":"0","g":"17","h":"0",
    "i":"KEYS\u0001k\u0002UNIQ_KEY\u0001AB\u0002WAIT\u0001true\u0002TAGS\u0001é\ud83d\ude00\u0002DELAY\u00013",
    "j":0,"k":false,"m":"false"},"flag":0,"language":"JAVA","opaque":7,"other":[{"a":null}],"version":409}"#;
const BATCH: &str = r#"{"code":320,"extFields":{"b":"t"}}"#;
const BATCH_ENTRY: &[u8] = b"\0\0\0\x3e\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\x02hi\
    \0\x26TRAN_MSG\x01true\x02PGROUP\x01g\x02x-half-commit\x011";
const BODIES: [&str; 3] = [
    r#"{"clientID":"c","producerDataSet":[{"groupName":"p"}],"consumerDataSet":[{"groupName":"g","messageModel":0,
        "subscriptionDataSet":[{"topic":"t","subString":"a||\"","tagsSet":["a"],"subVersion":"1"}]}]}"#,
    r#"{"clientId":"c","consumerGroup":"g","mqSet":[{"brokerName":"b","queueId":1,"topic":"t"}]}"#,
    r#"{"subscriptionData":{"topic":"t","expressionType":"SQL92","subString":"a \u003e 1"}}"#,
];

pub(crate) fn run(seed: u64) -> Outcome {
    let mut rng = SampleRng::new(seed);
    check_allocations()?;
    for (header, body) in [(SEND, b"body".to_vec()), (BATCH, BATCH_ENTRY.repeat(2))] {
        let json = json_frame(header.as_bytes(), &body);
        let binary = encode(&Command { encoding: Encoding::Binary, ..Command::decode(json)? });
        let mut messages = Vec::new();
        for _ in 0..ROUNDS {
            messages.extend(check_frame(json_frame(&mutate_json(&mut rng, header), &body)));
            messages.extend(check_frame(mutate(&mut rng, &binary)));
        }
        assert!(messages.len() > ROUNDS / 20, "only {} mutated messages were decoded", messages.len());
        for message in &messages {
            check_message(message, &mut rng)?;
        }
    }
    for body in BODIES {
        assert!(check_body(body.as_bytes()), "{body}");
        for _ in 0..ROUNDS {
            check_body(&mutate_json(&mut rng, body));
        }
    }
    fuzz_compression(&mut rng)
}

fn json_frame(header: &[u8], body: &[u8]) -> Bytes {
    [&(header.len() as u32).to_be_bytes()[..], header, body].concat().into()
}

/// Returns a frame without its length.
fn encode(command: &Command) -> Bytes {
    let mut head = Vec::new();
    command.encode_head(&mut head);
    [&head[4..], &command.body[..]].concat().into()
}

/// Mutates bytes, or inserts a piece of JSON syntax.
fn mutate_json(rng: &mut SampleRng, valid: &str) -> Bytes {
    const PIECES: [&str; 12] =
        ["\"", "\\", "\\u", "\\ud800", "\\u0001", "\\u0002", "\\é", "{", "[", "}", ",", "-"];
    if rng.below(2) == 0 {
        return mutate(rng, valid.as_bytes());
    }
    let (head, tail) = valid.as_bytes().split_at(rng.below(valid.len()));
    [head, PIECES[rng.below(PIECES.len())].as_bytes(), tail].concat().into()
}

/// Checks that `decode` allocates in proportion to `input`.
fn bounded<T>(input: &[u8], decode: impl FnOnce() -> T) -> T {
    let region = Region::new(ALLOCATOR);
    let decoded = decode();
    let heap = region.change().bytes_allocated;
    assert!(heap <= input.len() * HEAP_PER_BYTE + HEAP_OVERHEAD, "{heap} bytes allocated for {input:?}");
    decoded
}

/// Checks that a valid frame survives a round trip, and returns its messages.
fn check_frame(frame: Bytes) -> Vec<Message> {
    let Ok(command) = bounded(&frame, || Command::decode(frame.clone())) else { return Vec::new() };
    assert_eq!(Command::decode(encode(&command)).as_ref(), Ok(&command), "{frame:?}");
    let Ok(header) = SendHeader::parse(&command) else { return Vec::new() };
    bounded(&frame, || header.messages(command.body.clone(), HOST).flatten().collect())
}

/// Checks that a message keeps its schedule as a record, and that any mutation of that record can be delivered.
fn check_message(message: &Message, rng: &mut SampleRng) -> Outcome {
    let mut builder = BatchBuilder::new(Codec::None);
    let schedule = message.schedule(&[1_000]).unwrap_or(Schedule::Now);
    message.push_to(&mut builder, schedule, 1, true);
    let batch = builder.build()?;
    let header = BatchHeader::parse(&batch)?;
    let record = RecordView::parse(&header, &batch[HEADER_LEN..]).map_err(|_| "invalid record")?;
    assert!(record.encoded.len() <= message.record_bytes_max(), "{message:?}");
    let is_held = [DELAY, DELIVER_AT, HALF].iter().any(|name| record.header(name).is_some());
    assert_eq!(is_held, schedule != Schedule::Now, "{message:?}");
    assert_eq!(record.header(HALF_COMMIT), None, "{message:?}");
    let mutated = mutate(rng, record.encoded);
    for record in [Ok(record), RecordView::parse(&header, &mutated)].into_iter().flatten() {
        let mut stored = Vec::new();
        encode_stored(&record, &PLACEMENT, &mut stored);
        let _ = decode_stored(mutate(rng, &stored));
        let (delivered, copy) = (decode_stored(stored.into())?, Message::from_record(&record));
        // The system properties follow the stored ones.
        let count = copy.properties.iter().count();
        assert!(delivered.properties.iter().take(count).eq(copy.properties.iter()), "{delivered:?}");
        assert_eq!(delivered, Message { sender: None, properties: delivered.properties.clone(), ..copy });
    }
    Ok(())
}

/// Returns whether `body` is valid for any request.
fn check_body(body: &[u8]) -> bool {
    bounded(body, || {
        Heartbeat::decode(body).is_ok()
            || LockRequest::decode(body).is_ok()
            || Subscription::decode_check(body).is_ok()
    })
}

fn fuzz_compression(rng: &mut SampleRng) -> Outcome {
    let body = SEND.repeat(100).into_bytes();
    let (mut zlib, mut lz4, mut zstd) = (Vec::new(), Vec::new(), Vec::new());
    flate2::read::ZlibEncoder::new(&body[..], flate2::Compression::default()).read_to_end(&mut zlib)?;
    compress(Codec::Lz4, None, &body, &mut lz4)?;
    compress(Codec::Zstd, None, &body, &mut zstd)?;
    for (compression, valid) in
        [(Compression::Zlib, zlib), (Compression::Lz4, lz4), (Compression::Zstd, zstd)]
    {
        let decompress = |input: &[u8], limit| block_on(compression.decompress(input, limit, &mut EveryStep));
        assert_eq!(decompress(&valid, body.len())?, body, "{compression:?}");
        assert!(decompress(&valid[..valid.len() - 1], body.len()).is_err(), "{compression:?}");
        let limit = body.len() - 1;
        assert_eq!(decompress(&valid, limit), Err(DecodeError::TooLarge { limit }), "{compression:?}");
        for _ in 0..ROUNDS / 10 {
            assert!(decompress(&mutate(rng, &valid), limit).unwrap_or_default().len() <= limit);
        }
    }
    Ok(())
}

/// A send allocates twice for its fields and once for its properties. Encoding does not allocate.
fn check_allocations() -> Outcome {
    let (frame, mut out) = (json_frame(SEND.as_bytes(), b"body"), Vec::with_capacity(4_096));
    let mut builder = BatchBuilder::new_in(Vec::with_capacity(4_096), Codec::None);
    let region = Region::new(ALLOCATOR);
    let mut command = Command::decode(frame)?;
    let body = std::mem::take(&mut command.body);
    for message in SendHeader::parse(&command)?.messages(body, HOST) {
        message?.push_to(&mut builder, Schedule::Now, 1, false);
    }
    assert_eq!((region.change().allocations, region.change().reallocations), (3, 0));
    let batch = builder.build()?;
    let record = RecordView::parse(&BatchHeader::parse(&batch)?, &batch[HEADER_LEN..])
        .map_err(|_| "invalid record")?;
    let region = Region::new(ALLOCATOR);
    command.encode_head(&mut out);
    encode_stored(&record, &PLACEMENT, &mut out);
    assert_eq!(region.change().bytes_allocated, 0);
    Ok(())
}
