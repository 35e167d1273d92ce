//! Seeded fuzzing of record batches in every codec.
//!
//! The input consists of truncated batches, batches with mutated headers and records (with the CRC
//! recomputed, so that the mutation is reached), and streams that declare false sizes. Nothing may panic or
//! allocate out of proportion to its input, and every batch that passes validation must be readable. This is
//! a single test because the allocator counts for the whole process.

#![allow(clippy::unwrap_used)] // also applies to test helpers

#[allow(dead_code)] // only the seed helpers are used
mod apis;

use std::alloc::System;

use bytes::Bytes;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::batch_rewriter::Rewriter;
use wire::kafka::compression::{Codec, decompress};
use wire::kafka::record::Records;
use wire::kafka::record_batch::{
    Batch, BatchError, BatchHeader, Batches, HEADER_LEN, TimestampType, single_batch,
};
use wire::kafka::record_validation::{KeyPolicy, ValidationRules, validate};
use wire::kafka::record_walk::{OffsetGaps, RecordSummary, Step, find_timestamp, walk};
use wire::kafka::sample::SampleRng;

use apis::ReproGuard;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The fixed allocation allowed for a codec's windows, tables and one output chunk.
const HEAP_OVERHEAD: usize = 192 * 1024;
/// The allocation allowed per input byte. LZ4 has the highest expansion ratio, 255.
const HEAP_PER_BYTE: usize = 256;
const OUTPUT_MAX: usize = 1 << 20;
const HORIZON: i64 = 1_800_000_000_000;
const SAMPLES: usize = 6;
const MUTATIONS: usize = 200;

fn rules() -> ValidationRules {
    ValidationRules {
        now_ms: 0,
        timestamp_type: TimestampType::CreateTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: i64::MAX,
        keys: KeyPolicy::Optional,
        decompressed_bytes_max: OUTPUT_MAX,
    }
}

/// Runs every parser on `bytes`. Returns `true` if validation accepts them.
fn check(bytes: &Bytes) -> bool {
    let region = Region::new(ALLOCATOR);
    let batch = single_batch(bytes);
    let accepted = batch.as_ref().is_ok_and(|batch| validate(batch, &rules()).is_ok());
    let heap = region.change().bytes_allocated;
    let allowed = bytes.len() * HEAP_PER_BYTE + HEAP_OVERHEAD;
    assert!(heap <= allowed, "{heap} bytes allocated for {} bytes", bytes.len());
    for batch in Batches::new(bytes.clone()).flatten() {
        let _ = find_timestamp(&batch.bytes, &batch.header, 5, OUTPUT_MAX);
        read(&batch, false);
        let _ = rewrite(&batch, None);
    }
    if let Ok(batch) = batch {
        assert_walk_matches_uncompressed(&batch);
        if accepted {
            read(&batch, true);
            assert_rewrite_preserves_records(&batch);
        }
    }
    accepted
}

/// Rewrites a batch in small steps, retaining every second record.
fn rewrite(batch: &Batch, horizon: Option<i64>) -> Result<Batch, BatchError> {
    let mut rewriter = Rewriter::new(&batch.bytes, &batch.header, OUTPUT_MAX, horizon)?;
    loop {
        if let Some((header, bytes)) = rewriter.advance(100, |delta| delta % 2 == 0)? {
            return Ok(Batch { header, bytes: bytes.into() });
        }
    }
}

fn assert_rewrite_preserves_records(batch: &Batch) {
    let records = |batch| Records::new(batch, OUTPUT_MAX).unwrap().map(Result::unwrap).collect::<Vec<_>>();
    let retained: Vec<_> = records(batch).into_iter().step_by(2).collect();
    let fits_horizon = retained.iter().all(|record| record.timestamp.checked_sub(HORIZON).is_some());
    let new = rewrite(batch, fits_horizon.then_some(HORIZON)).unwrap();
    assert_eq!((records(&new), new.header.next_offset()), (retained, batch.header.next_offset()));
}

/// Asserts that walking the compressed stream matches walking the same records uncompressed.
fn assert_walk_matches_uncompressed(batch: &Batch) {
    let Ok(codec) = batch.header.codec() else { return };
    let Ok(plain) = decompress(codec, &batch.bytes[HEADER_LEN..batch.header.size], OUTPUT_MAX) else {
        return;
    };
    let mut header = batch.header;
    header.size = HEADER_LEN + plain.len();
    header.attributes = header.attributes.with_codec(Codec::None);
    let bytes = [&header.to_bytes()[..], &plain].concat();
    assert_eq!(collect_records(&bytes, &header), collect_records(&batch.bytes, &batch.header));
}

/// Returns the records visited, and whether the walk succeeded.
fn collect_records(bytes: &[u8], header: &BatchHeader) -> (Vec<RecordSummary>, bool) {
    let mut seen = Vec::new();
    let result = walk(bytes, header, OUTPUT_MAX, OffsetGaps::Forbidden, |record| {
        seen.push(*record);
        Step::Next
    });
    (seen, result.is_ok())
}

fn read(batch: &Batch, must_succeed: bool) {
    match Records::new(batch, OUTPUT_MAX) {
        Ok(records) => {
            for record in records {
                match record {
                    Ok(record) => assert_eq!(record.headers.iter().count(), record.headers.len()),
                    Err(error) => assert!(!must_succeed, "validated batch is unreadable: {error}"),
                }
            }
        }
        Err(error) => assert!(!must_succeed, "validated batch is unreadable: {error}"),
    }
}

/// Fixes the length and CRC, so that parsing reaches the rest of the batch.
fn fix_length_and_crc(mut bytes: Vec<u8>) -> Bytes {
    if bytes.len() >= HEADER_LEN {
        let length = (bytes.len() - 12) as i32;
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        let crc = wire::checksum::crc32c(&bytes[21..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    }
    Bytes::from(bytes)
}

fn mutate(rng: &mut SampleRng, valid: &[u8]) -> Bytes {
    const EDGES: [u8; 8] = [0, 1, 2, 0x7f, 0x80, 0x81, 0xfe, 0xff];
    let mut bytes = valid.to_vec();
    // Mostly mutate the records. The header has few fields, which are quickly covered.
    let from = if rng.below(4) == 0 { 0 } else { HEADER_LEN };
    for _ in 0..=rng.below(3) {
        let at = from.min(bytes.len()) + rng.below((bytes.len() + 1).saturating_sub(from).max(1));
        match rng.below(5) {
            0 if at < bytes.len() => bytes[at] = rng.next_u64() as u8,
            1 if at < bytes.len() => bytes[at] = EDGES[rng.below(EDGES.len())],
            2 if at < bytes.len() => {
                let to = (at + 1 + rng.below(8)).min(bytes.len());
                bytes.drain(at..to);
            }
            3 => bytes.truncate(at),
            _ => bytes.insert(at.min(bytes.len()), EDGES[rng.below(EDGES.len())]),
        }
    }
    if rng.below(10) == 0 { Bytes::from(bytes) } else { fix_length_and_crc(bytes) }
}

fn sample(rng: &mut SampleRng, codec: Codec) -> Bytes {
    let mut builder = BatchBuilder::new(codec);
    for _ in 0..=rng.below(6) {
        // A compressed value may be larger than an output chunk, so that the walk crosses chunks.
        let large = if codec == Codec::None { 200 } else { 40_000 };
        let len = [0, 3, 60, 900, large][rng.below(5)];
        let noise = if len == large { 4000 } else { 5 };
        let value: Vec<u8> =
            (0..len).map(|at| if at % noise == 0 { rng.next_u64() as u8 } else { b'x' }).collect();
        let headers: &[(&str, Option<&[u8]>)] =
            if rng.below(2) == 0 { &[("h", Some(b"v")), ("", None)] } else { &[] };
        builder.push(&NewRecord {
            timestamp: (rng.next_u64() % 1000) as i64,
            key: (rng.below(2) == 0).then_some(b"key"),
            value: (rng.below(6) > 0).then_some(&value),
            headers,
        });
    }
    builder.build().unwrap()
}

/// Returns short streams that declare huge sizes.
fn oversized_claims() -> Vec<(Codec, Vec<u8>)> {
    let lz4 = |descriptor: &[u8], blocks: &[u8]| [&[0x04, 0x22, 0x4d, 0x18], descriptor, blocks].concat();
    vec![
        // LZ4: a 4 MiB block size, and a block that declares 2 GiB.
        (Codec::Lz4, lz4(&[0x60, 0x70, 0x73], &[0xff, 0xff, 0xff, 0x7f, 1, 2, 3])),
        (Codec::Lz4, lz4(&[0x60, 0x70, 0x73], &[3, 0, 0, 0, 0x1f, b'a', 1])),
        // Snappy: a block that declares 4 GiB, both raw and framed.
        (Codec::Snappy, vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0, b'a']),
        (
            Codec::Snappy,
            [&b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01\0\0\0\x07"[..], &[0xff, 0xff, 0xff, 0xff, 0x0f, 0, b'a']]
                .concat(),
        ),
        // gzip: an unterminated file name. zstd: a 2 GiB window.
        (Codec::Gzip, [&[0x1f, 0x8b, 8, 8, 0, 0, 0, 0, 0, 3][..], &[b'n'; 500]].concat()),
        (Codec::Zstd, vec![0x28, 0xb5, 0x2f, 0xfd, 0x00, 0xa8, 1, 0, 0]),
    ]
}

#[test]
fn parsing_never_panics_or_over_allocates() {
    let seed = apis::seed();
    for codec in Codec::ALL {
        let mut repeat = ReproGuard { seed, test: "records_fuzz", doing: String::new() };
        let mut rng = SampleRng::new(seed ^ u64::from(codec.id()));
        let mut accepted = 0;
        for round in 0..SAMPLES {
            repeat.doing = format!("fuzzing {codec}, round {round}");
            let valid = sample(&mut rng, codec);
            assert!(check(&valid), "valid batch was rejected");
            // Debug builds are slow, so long batches are not truncated at every length.
            for len in (0..valid.len()).step_by(1 + valid.len() / 500) {
                assert!(!check(&valid.slice(..len)), "batch truncated to {len} bytes was accepted");
                if len > HEADER_LEN {
                    assert!(
                        !check(&fix_length_and_crc(valid[..len].to_vec())),
                        "batch truncated to {len} bytes with a fixed CRC was accepted"
                    );
                }
            }
            for _ in 0..MUTATIONS {
                accepted += usize::from(check(&mutate(&mut rng, &valid)));
            }
        }
        assert!(accepted > 0, "{codec}: harmless mutations must be accepted");
    }
    for (codec, stream) in oversized_claims() {
        let valid = sample(&mut SampleRng::new(seed), codec);
        let bytes = fix_length_and_crc([&valid[..HEADER_LEN], &stream].concat());
        assert_eq!(BatchHeader::parse(&bytes).unwrap().codec(), Ok(codec));
        assert!(!check(&bytes), "{codec}");
    }
}
