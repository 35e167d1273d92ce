//! Attacks with corrupt batches, malformed records and decompression bombs.

use std::sync::LazyLock;
use std::time::Instant;

use broker_shard::limits;
use bytes::Bytes;
use testkit::records::now_ms;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::{Codec, compress};
use wire::kafka::header::ResponseHeader;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_crc};
use wire::kafka::sample::SampleRng;
use wire::kafka::{ApiKey, ErrorCode, Message as _, Reader, Str};

use super::attacker::{Attacker, Reply};

const VERSION: i16 = 9;
const PARTITIONS: usize = 4;

/// Builds a batch with one incompressible record. The record has the current timestamp, so that retention
/// does not delete it while attacks keep fetching it.
pub fn random_batch(bytes: usize, rng: &mut SampleRng) -> Bytes {
    let value: Vec<u8> = (0..=bytes / 8).flat_map(|_| rng.next_u64().to_be_bytes()).collect();
    let mut batch = BatchBuilder::new(Codec::None);
    let timestamp = now_ms();
    batch.push(&NewRecord { timestamp, value: Some(&value[..bytes]), ..Default::default() });
    batch.build().unwrap()
}

pub fn produce_request(topic: &Str, index: i32, batch: Bytes) -> ProduceRequest {
    let data = PartitionProduceData { index, records: Some(batch) };
    let topic = TopicProduceData { name: topic.clone(), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

/// Produces `batch` to a random partition and returns that partition's error code.
fn send(attacker: &mut Attacker, batch: Vec<u8>) -> i16 {
    let index = attacker.rng.below(PARTITIONS) as i32;
    let request = Attacker::request(VERSION, &produce_request(&attacker.topic(), index, batch.into()));
    let response = attacker.send_raw(&request, Reply::Required);
    assert!(!response.is_empty(), "a well-formed Produce request must get a response");
    let mut reader = Reader::new(Bytes::from(response).slice(4..));
    ResponseHeader::decode(&mut reader, ApiKey::Produce, VERSION).unwrap();
    let response = ProduceResponse::decode(&mut reader, VERSION).unwrap();
    response.responses[0].partition_responses[0].error_code
}

fn small_batch(rng: &mut SampleRng, codec: Codec) -> Vec<u8> {
    let mut batch = BatchBuilder::new(codec);
    for _ in 0..=rng.below(5) {
        let value = vec![b'v'; rng.below(500)];
        batch.push(&NewRecord {
            timestamp: 1,
            key: Some(b"key"),
            value: Some(&value),
            headers: &[("h", Some(b"1"))],
        });
    }
    batch.build().unwrap().to_vec()
}

/// Sends batches with a bad CRC, magic, length or record count. The broker must reject all of them, as Kafka
/// does.
pub fn corrupt(attacker: &mut Attacker) {
    while attacker.is_running() {
        let codec = Codec::ALL[attacker.rng.below(Codec::ALL.len())];
        let mut batch = small_batch(&mut attacker.rng, codec);
        let rng = &mut attacker.rng;
        let corruption = rng.below(6);
        match corruption {
            0 => {
                let at = 21 + rng.below(batch.len() - 21);
                batch[at] ^= 1 << rng.below(8);
            }
            1 => batch[16] = rng.next_u64() as u8 | 4,
            2 => batch[8..12].copy_from_slice(&(rng.next_u64() as i32).to_be_bytes()),
            3 => batch[57..61].copy_from_slice(&(6 + rng.below(1 << 30) as i32).to_be_bytes()),
            4 => batch[23..27].copy_from_slice(&(-1 - rng.below(1 << 30) as i32).to_be_bytes()),
            _ => batch.truncate(rng.below(batch.len())),
        }
        if [3, 4].contains(&corruption) {
            set_crc(&mut batch);
        }
        let code = send(attacker, batch);
        assert_ne!(code, 0, "batch with corruption {corruption} was accepted");
        if corruption == 0 {
            assert_eq!(code, ErrorCode::CorruptMessage as i16, "wrong error code for a CRC mismatch");
        }
    }
}

/// Sends batches that have a valid CRC, but whose records have bogus sizes and counts.
pub fn malformed_records(attacker: &mut Attacker) {
    const BAD_VARINTS: [&[u8]; 6] = [
        &[0xfe, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
        &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80],
        &[0x01],
        &[0xff, 0x7f],
    ];
    while attacker.is_running() {
        let codec = Codec::ALL[attacker.rng.below(Codec::ALL.len())];
        let plain = small_batch(&mut attacker.rng, Codec::None);
        let mut records = plain[HEADER_LEN..].to_vec();
        let varint = BAD_VARINTS[attacker.rng.below(BAD_VARINTS.len())];
        let at = attacker.rng.below(records.len());
        records.splice(at..(at + varint.len()).min(records.len()), varint.iter().copied());
        send(attacker, with_records(&plain, codec, &records));
    }
}

/// Builds a batch from the header of `template` and the given `records`, compressed and with a valid CRC.
fn with_records(template: &[u8], codec: Codec, records: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    compress(codec, None, records, &mut compressed).unwrap();
    with_compressed(template, codec, &compressed)
}

fn with_compressed(template: &[u8], codec: Codec, compressed: &[u8]) -> Vec<u8> {
    let mut header = BatchHeader::parse(template).unwrap();
    let mut bytes = vec![0; HEADER_LEN];
    bytes.extend_from_slice(compressed);
    header.size = bytes.len();
    header.attributes = header.attributes.with_codec(codec);
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    set_crc(&mut bytes);
    bytes
}

/// Builds a batch with one record whose value is `bytes` zeros.
fn zeros(codec: Codec, bytes: usize) -> Vec<u8> {
    let mut batch = BatchBuilder::new(codec);
    batch.push(&NewRecord { timestamp: 1, value: Some(&vec![0; bytes]), ..Default::default() });
    batch.build().unwrap().to_vec()
}

/// Builds a batch of zeros as a single raw Snappy block, the framing that librdkafka uses. The block consists
/// almost entirely of copy elements.
fn zeros_in_raw_snappy_block(bytes: usize) -> Vec<u8> {
    const LITERAL: usize = 32;
    const COPY: usize = 64;
    let plain = zeros(Codec::None, bytes);
    let records = &plain[HEADER_LEN..];
    let copies = (records.len() - LITERAL) / COPY;
    let mut block = Vec::new();
    let mut remaining = records.len();
    while remaining >= 0x80 {
        block.push(remaining as u8 | 0x80);
        remaining >>= 7;
    }
    block.push(remaining as u8);
    let literal = |block: &mut Vec<u8>, bytes: &[u8]| {
        block.push((bytes.len() as u8 - 1) << 2);
        block.extend_from_slice(bytes);
    };
    literal(&mut block, &records[..LITERAL]);
    // Each element copies 64 bytes from offset 1.
    block.extend([(COPY as u8 - 1) << 2 | 2, 1, 0].repeat(copies));
    for rest in records[LITERAL + copies * COPY..].chunks(60) {
        literal(&mut block, rest);
    }
    with_compressed(&plain, Codec::Snappy, &block)
}

/// Builds a batch of zeros as a zstd frame that declares the largest supported window and fills all of it.
fn zeros_in_max_zstd_window(bytes: usize) -> Vec<u8> {
    const BLOCK: usize = 128 << 10;
    let plain = zeros(Codec::None, bytes);
    let (head, rest) = plain[HEADER_LEN..].split_at(64);
    let mut stream = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 17 << 3];
    // A raw block holds the first bytes, and RLE blocks of zeros stand in for the rest, including the
    // record's trailer.
    let mut block = |kind: u32, bytes: usize, content: &[u8]| {
        stream.extend_from_slice(&((bytes as u32) << 3 | kind << 1).to_le_bytes()[..3]);
        stream.extend_from_slice(content);
    };
    block(0, head.len(), head);
    rest.chunks(BLOCK).for_each(|chunk| block(1, chunk.len(), &[0]));
    stream.extend([1, 0, 0]);
    with_compressed(&plain, Codec::Zstd, &stream)
}

/// Builds a batch of empty records that decompresses to about `bytes` bytes.
fn tiny_records(codec: Codec, bytes: usize) -> Vec<u8> {
    let mut batch = BatchBuilder::new(codec);
    for _ in 0..bytes / 9 {
        batch.push(&NewRecord { timestamp: 1, ..Default::default() });
    }
    batch.build().unwrap().to_vec()
}

/// Builds a gzip batch with one small record, followed by about 1 MB of input that decompresses to nothing.
fn empty_gzip_blocks() -> Vec<u8> {
    let plain = zeros(Codec::None, 10);
    let mut stream = Vec::new();
    compress(Codec::Gzip, None, &plain[HEADER_LEN..], &mut stream).unwrap();
    // Append a second gzip member that consists of empty blocks.
    stream.extend([0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3]);
    stream.extend([0, 0, 0, 0xff, 0xff].repeat(200_000));
    stream.extend([1, 0, 0, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0]);
    with_compressed(&plain, Codec::Gzip, &stream)
}

const CODECS: [Codec; 4] = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

/// Sends batches that exceed the decompressed size limit. They are built only once, because building them
/// takes longer than validating them.
pub fn bombs(attacker: &mut Attacker) {
    static BOMBS: LazyLock<Vec<(Codec, Vec<u8>)>> = LazyLock::new(|| {
        // Roughly what 1 MiB can expand to with each codec, so that the batch fits the default topic size
        // limit.
        let bytes = |codec| if codec == Codec::Snappy { 16 << 20 } else { 160 << 20 };
        let mut bombs: Vec<_> = CODECS.map(|codec| (codec, zeros(codec, bytes(codec)))).into();
        bombs.push((Codec::Zstd, zeros_in_max_zstd_window(160 << 20)));
        bombs
    });
    // Threads start at different bombs, so that they are covered even if validation takes seconds. Thread 0
    // starts with the maximum-window bomb.
    let mut next = CODECS.len() + attacker.index as usize;
    while attacker.is_running() {
        let (codec, bomb) = &BOMBS[next % BOMBS.len()];
        next += 1;
        let code = send(attacker, bomb.clone());
        assert!(code != 0 || *codec == Codec::Snappy, "{codec} bomb was accepted");
    }
}

/// Sends batches that decompress to nearly the limit, either as one record or as very many, and a large batch
/// that decompresses to almost nothing.
pub fn bombs_inside_limit(attacker: &mut Attacker) {
    static LARGE: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
        let one = CODECS.map(|codec| zeros(codec, if codec == Codec::Snappy { 16 << 20 } else { 100 << 20 }));
        let many = CODECS.map(|codec| tiny_records(codec, 4 << 20));
        [&one[..], &many[..], &[zeros_in_raw_snappy_block(20 << 20), empty_gzip_blocks()][..]].concat()
    });
    while attacker.is_running() {
        let index = attacker.rng.below(LARGE.len());
        let sent = Instant::now();
        let code = send(attacker, LARGE[index].clone());
        // Validation is queued. A batch that times out in the queue is not appended, and real clients retry
        // it.
        let timed_out = code == ErrorCode::RequestTimedOut as i16;
        assert!(
            !timed_out || sent.elapsed() >= limits::VALIDATION_WAIT_TIMEOUT_OVERLOADED,
            "request timed out before the validation queue timeout"
        );
        assert!(
            timed_out || [0, ErrorCode::MessageTooLarge as i16].contains(&code),
            "unexpected error code {code}"
        );
    }
}
