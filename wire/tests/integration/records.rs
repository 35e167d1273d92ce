//! Tests record batches against the `kafka-protocol` crate in both directions, and tests the validation
//! rules.

use bytes::{Bytes, BytesMut};
use kafka_protocol::indexmap::IndexMap;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records as oracle;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::{Codec, compress};
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::*;
use wire::kafka::record_validation::*;
use wire::kafka::record_walk::*;

const LIMIT: usize = 16 << 20;

fn value(index: usize, len: usize) -> Vec<u8> {
    (0..len).map(|at| ((at / 3 + index * 7) % 251) as u8).collect()
}

/// Builds a batch of `count` varied records, including sizes near the block and chunk boundaries.
fn batch(codec: Codec, count: usize) -> Bytes {
    let mut builder = BatchBuilder::new(codec).producer(Producer { id: 7, epoch: 3, base_sequence: 5 });
    for index in 0..count {
        let len = [0, 1, 100, 1000, 16_384, 33_000, 70_000][index % 7];
        let bytes = value(index, len);
        let headers: &[(&str, Option<&[u8]>)] =
            if index % 3 == 0 { &[("a", Some(b"b")), ("c", None)] } else { &[] };
        builder.push(&NewRecord {
            timestamp: 1_700_000_000_000 + (index as i64 * 37) % 500,
            key: (index % 2 == 0).then_some(b"key"),
            value: (index % 5 != 4).then_some(&bytes),
            headers,
        });
    }
    builder.build().unwrap()
}

fn rules() -> ValidationRules {
    ValidationRules {
        now_ms: 1_700_000_000_000,
        timestamp_type: TimestampType::CreateTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: 3_600_000,
        keys: KeyPolicy::Optional,
        decompressed_bytes_max: LIMIT,
    }
}

fn validate_bytes(bytes: &Bytes, rules: &ValidationRules) -> Result<BatchSummary, ValidationError> {
    validate(&single_batch(bytes)?, rules)
}

#[test]
fn reference_codec_reads_our_batches() {
    for codec in Codec::ALL {
        let ours = batch(codec, 40);
        let theirs = oracle::RecordBatchDecoder::decode(&mut ours.clone()).unwrap().records;
        let our_records: Vec<Record> =
            Records::new(&single_batch(&ours).unwrap(), LIMIT).unwrap().collect::<Result<_, _>>().unwrap();
        assert_eq!(theirs.len(), 40);
        assert_eq!(our_records.len(), 40);
        for (theirs, our_record) in theirs.iter().zip(&our_records) {
            assert_eq!((theirs.offset, theirs.timestamp), (our_record.offset, our_record.timestamp));
            assert_eq!((&theirs.key, &theirs.value), (&our_record.key, &our_record.value));
            assert_eq!((theirs.producer_id, theirs.producer_epoch), (7, 3));
            let headers: Vec<_> =
                our_record.headers.iter().map(|header| (header.key, header.value)).collect();
            let expected: Vec<_> =
                theirs.headers.iter().map(|(k, v)| (k.clone().into_bytes(), v.clone())).collect();
            assert_eq!(headers, expected);
        }
    }
}

#[test]
fn we_read_reference_codec_batches() {
    for (codec, theirs) in [
        (Codec::None, oracle::Compression::None),
        (Codec::Gzip, oracle::Compression::Gzip),
        (Codec::Snappy, oracle::Compression::Snappy),
        (Codec::Lz4, oracle::Compression::Lz4),
        (Codec::Zstd, oracle::Compression::Zstd),
    ] {
        let records: Vec<_> = (0..50)
            .map(|index| oracle::Record {
                transactional: false,
                control: false,
                partition_leader_epoch: 0,
                producer_id: -1,
                producer_epoch: -1,
                timestamp_type: oracle::TimestampType::Creation,
                offset: index,
                sequence: index as i32,
                timestamp: 1_700_000_000_000 + index,
                key: (index % 2 == 1).then(|| Bytes::from_static(b"k")),
                value: (index % 7 != 0).then(|| Bytes::from(value(index as usize, 5000))),
                delete_horizon: false,
                headers: IndexMap::from([(StrBytes::from_static_str("h"), Some(Bytes::from_static(b"v")))]),
            })
            .collect();
        let mut bytes = BytesMut::new();
        let options = oracle::RecordEncodeOptions { version: 2, compression: theirs };
        oracle::RecordBatchEncoder::encode(&mut bytes, &records, &options).unwrap();
        let bytes = bytes.freeze();

        let batch = single_batch(&bytes).unwrap();
        assert_eq!(batch.header.codec(), Ok(codec));
        batch.header.verify_crc(&bytes).unwrap();
        let validated = validate_bytes(&bytes, &rules()).unwrap();
        assert_eq!((validated.record_count, validated.max_timestamp), (50, 1_700_000_000_049), "{codec}");
        let our_records: Vec<Record> =
            Records::new(&batch, LIMIT).unwrap().collect::<Result<_, _>>().unwrap();
        for (theirs, our_record) in records.iter().zip(&our_records) {
            assert_eq!((theirs.offset, theirs.timestamp), (our_record.offset, our_record.timestamp));
            assert_eq!((&theirs.key, &theirs.value), (&our_record.key, &our_record.value));
            assert_eq!(our_record.headers.len(), 1);
        }
    }
}

#[test]
fn base_offset_and_epoch_are_set_outside_the_crc() {
    let mut bytes = batch(Codec::Lz4, 3).to_vec();
    set_base_offset(&mut bytes, 1 << 40);
    set_leader_epoch(&mut bytes, 9);
    let header = BatchHeader::parse(&bytes).unwrap();
    header.verify_crc(&bytes).unwrap();
    assert_eq!((header.base_offset, header.partition_leader_epoch), (1 << 40, 9));
    assert_eq!((header.last_offset(), header.next_offset()), ((1 << 40) + 2, (1 << 40) + 3));
    assert_eq!(header.last_sequence(), 7);
}

#[test]
fn log_append_time_applies_to_every_record() {
    for codec in Codec::ALL {
        let mut bytes = batch(codec, 8).to_vec();
        set_timestamps(&mut bytes, TimestampType::LogAppendTime, 42);
        let header = BatchHeader::parse(&bytes).unwrap();
        header.verify_crc(&bytes).unwrap();
        assert_eq!(header.attributes.timestamp_type(), TimestampType::LogAppendTime);
        let mut seen = 0;
        walk(&bytes, &header, LIMIT, OffsetGaps::Forbidden, |record| {
            assert_eq!(record.timestamp, 42);
            seen += 1;
            Step::Next
        })
        .unwrap();
        assert_eq!(seen, 8);
        // Reverting the change restores the original bytes.
        set_timestamps(&mut bytes, TimestampType::CreateTime, 1_700_000_000_000 + 259);
        assert_eq!(bytes, batch(codec, 8));
    }
}

#[test]
fn iteration_stops_at_truncated_batch() {
    let one = batch(Codec::None, 3);
    let two = batch(Codec::Zstd, 2);
    let mut all = BytesMut::new();
    all.extend_from_slice(&one);
    all.extend_from_slice(&two);
    let whole = all.len();
    all.extend_from_slice(&one[..one.len() - 1]);
    let all = all.freeze();
    let mut batches = Batches::new(all.clone());
    assert_eq!(batches.next().unwrap().unwrap().bytes, one);
    let second = batches.next().unwrap().unwrap();
    assert_eq!(second.bytes, two);
    assert_eq!(second.bytes.as_ptr(), all[one.len()..].as_ptr(), "the batch must be a slice, not a copy");
    assert!(batches.next().is_none());
    assert_eq!(batches.rest(), &all.slice(whole..));
    assert!(matches!(single_batch(&all), Err(BatchError::MultipleBatches)));
    assert!(matches!(single_batch(&one.slice(..60)), Err(BatchError::Short { .. })));
    assert!(matches!(single_batch(&one.slice(..70)), Err(BatchError::Truncated { .. })));
}

#[test]
fn timestamp_search_finds_record_in_batch() {
    for codec in Codec::ALL {
        let mut builder = BatchBuilder::new(codec);
        for timestamp in [100, 300, 200, 300, 250] {
            builder.push(&NewRecord { timestamp, value: Some(&value(1, 30_000)), ..NewRecord::default() });
        }
        let mut bytes = builder.build().unwrap().to_vec();
        set_base_offset(&mut bytes, 50);
        let header = BatchHeader::parse(&bytes).unwrap();
        let find = |at| {
            find_timestamp(&bytes, &header, at, LIMIT).unwrap().map(|found| (found.offset, found.timestamp))
        };
        assert_eq!(find(0), Some((50, 100)));
        assert_eq!(find(101), Some((51, 300)));
        assert_eq!(find(300), Some((51, 300)));
        assert_eq!(find(301), None);
        let largest = find_max_timestamp(&bytes, &header, LIMIT).unwrap().unwrap();
        assert_eq!((largest.offset, largest.timestamp), (51, 300));
    }
}

/// Returns a valid batch with a modified header and a recomputed CRC.
fn with_modified_header(codec: Codec, change: impl FnOnce(&mut BatchHeader)) -> Bytes {
    let mut bytes = batch(codec, 4).to_vec();
    let mut header = BatchHeader::parse(&bytes).unwrap();
    change(&mut header);
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    let crc = wire::checksum::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    Bytes::from(bytes)
}

#[test]
fn invalid_batches_yield_specific_errors() {
    for codec in Codec::ALL {
        let check = |change: fn(&mut BatchHeader)| {
            validate_bytes(&with_modified_header(codec, change), &rules()).unwrap_err()
        };
        assert_eq!(check(|h| h.base_offset = 1), ValidationError::Batch(BatchViolation::BaseOffset(1)));
        assert_eq!(check(|h| h.record_count = 0), ValidationError::Batch(BatchViolation::Empty));
        assert!(matches!(
            check(|h| h.record_count = 5),
            ValidationError::Batch(BatchViolation::OffsetRange { .. })
        ));
        assert!(matches!(
            check(|h| h.last_offset_delta = -1),
            ValidationError::Batch(BatchViolation::OffsetRange { .. })
        ));
        assert_eq!(
            check(|h| h.attributes = h.attributes.control()),
            ValidationError::Batch(BatchViolation::Control)
        );
        let horizon = check(|h| h.attributes = h.attributes.with_delete_horizon());
        assert_eq!(horizon, ValidationError::Batch(BatchViolation::DeleteHorizon));
        assert_eq!(check(|h| h.base_sequence = -1), ValidationError::Batch(BatchViolation::Sequence(-1)));
        assert_eq!(
            check(|h| (h.record_count, h.last_offset_delta) = (3, 2)),
            ValidationError::Malformed(BatchError::TrailingBytes)
        );
        assert_eq!(
            check(|h| (h.record_count, h.last_offset_delta) = (5, 4)),
            ValidationError::Malformed(BatchError::Record { index: 4, fault: RecordFault::Truncated })
        );
        assert_eq!(check(|h| h.attributes.0 |= 7), ValidationError::Malformed(BatchError::Codec(7)));
    }
    let bad = batch(Codec::None, 2);
    let mut bad = bad.to_vec();
    bad[80] ^= 1;
    assert!(matches!(
        validate_bytes(&Bytes::from(bad), &rules()),
        Err(ValidationError::Malformed(BatchError::Crc { .. }))
    ));
}

#[test]
fn header_validation_rejects_implausible_claims() {
    let check = |bytes: Bytes| validate_header(&single_batch(&bytes).unwrap(), &rules());
    for codec in Codec::ALL {
        let claims = |count: i32| {
            check(with_modified_header(codec, |h| (h.record_count, h.last_offset_delta) = (count, count - 1)))
        };
        let bytes = batch(codec, 4).len() - HEADER_LEN;
        let max_count = if codec == Codec::None { bytes / 7 } else { bytes * 64 } as i32;
        assert_eq!(check(batch(codec, 4)).unwrap().record_count, 4);
        assert_eq!(claims(max_count).unwrap().record_count, max_count as u32);
        for record_count in [max_count + 1, i32::MAX] {
            let error = claims(record_count).unwrap_err();
            assert_eq!(error, ValidationError::Batch(BatchViolation::TooManyRecords { record_count, bytes }));
        }
        let no_timestamp = check(with_modified_header(codec, |h| h.max_timestamp = NO_TIMESTAMP)).unwrap();
        assert_eq!(no_timestamp.max_timestamp, NO_TIMESTAMP);
    }
    let far_future = with_modified_header(Codec::None, |h| h.max_timestamp = i64::MAX);
    let strict = ValidationRules { timestamp_after_max_ms: 3_600_000, ..rules() };
    let error = validate_header(&single_batch(&far_future).unwrap(), &strict).unwrap_err();
    assert_eq!(error, ValidationError::Batch(BatchViolation::MaxTimestamp(i64::MAX)));
}

#[test]
fn client_append_time_is_overwritten() {
    let append = ValidationRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
    let now_ms = append.now_ms;
    for (max_timestamp, must_restamp) in [(i64::MAX, true), (now_ms - 1, true), (now_ms, false)] {
        let bytes = with_modified_header(Codec::None, |h| {
            h.attributes = h.attributes.with_timestamp_type(TimestampType::LogAppendTime);
            h.max_timestamp = max_timestamp;
        });
        let validated = validate_header(&single_batch(&bytes).unwrap(), &append).unwrap();
        assert_eq!((validated.max_timestamp, validated.must_restamp), (now_ms, must_restamp));
    }
}

#[test]
fn header_validation_accepts_densest_batch() {
    for codec in Codec::ALL {
        let mut builder = BatchBuilder::new(codec);
        for _ in 0..100_000 {
            builder.push(&NewRecord { timestamp: 1_700_000_000_000, ..NewRecord::default() });
        }
        let accepted = validate_header(&single_batch(&builder.build().unwrap()).unwrap(), &rules());
        assert_eq!(accepted.unwrap().record_count, 100_000);
    }
}

#[test]
fn invalid_records_are_reported_by_index() {
    for codec in Codec::ALL {
        let bytes = batch(codec, 6);
        let compacted = ValidationRules { keys: KeyPolicy::Required, ..rules() };
        let Err(ValidationError::Records(errors)) = validate_bytes(&bytes, &compacted) else {
            panic!("expected missing key errors")
        };
        assert_eq!(errors.iter().map(|r| r.index).collect::<Vec<_>>(), [1, 3, 5]);

        let early = ValidationRules { timestamp_after_max_ms: 100, ..rules() };
        let Err(ValidationError::Records(errors)) = validate_bytes(&bytes, &early) else {
            panic!("expected errors for future timestamps")
        };
        assert_eq!(errors.iter().map(|r| r.index).collect::<Vec<_>>(), [3, 4, 5]);
        let late = ValidationRules { now_ms: 1_700_000_000_500, timestamp_before_max_ms: 400, ..rules() };
        let Err(ValidationError::Records(errors)) = validate_bytes(&bytes, &late) else {
            panic!("expected errors for old timestamps")
        };
        assert_eq!(errors.iter().map(|r| r.index).collect::<Vec<_>>(), [0, 1, 2]);

        let append = ValidationRules {
            timestamp_type: TimestampType::LogAppendTime,
            timestamp_after_max_ms: 0,
            ..rules()
        };
        let validated = validate_bytes(&bytes, &append).unwrap();
        assert_eq!((validated.max_timestamp, validated.must_restamp), (1_700_000_000_000, true));
        let plain = validate_bytes(&bytes, &rules()).unwrap();
        assert_eq!((plain.max_timestamp, plain.must_restamp), (1_700_000_000_185, false));
    }
}

#[test]
fn client_append_time_does_not_bypass_timestamp_checks() {
    for codec in Codec::ALL {
        let stamped = |base_timestamp: i64| {
            let bytes = with_modified_header(codec, |h| {
                h.attributes = h.attributes.with_timestamp_type(TimestampType::LogAppendTime);
                (h.base_timestamp, h.max_timestamp) = (base_timestamp, rules().now_ms);
            });
            validate_bytes(&bytes, &rules())
        };
        let overflow = BatchError::Record { index: 1, fault: RecordFault::Timestamp };
        assert_eq!(stamped(i64::MAX), Err(ValidationError::Malformed(overflow)));
        let early = rules().now_ms + rules().timestamp_after_max_ms;
        let Err(ValidationError::Records(errors)) = stamped(early) else {
            panic!("expected errors for future timestamps")
        };
        assert_eq!(errors[0], RecordError { index: 1, rule: RecordViolation::TimestampRange(early + 37) });
        let validated = stamped(rules().now_ms).unwrap();
        assert_eq!((validated.max_timestamp, validated.must_restamp), (rules().now_ms + 111, true));
    }
}

#[test]
fn decompression_stops_at_its_limit() {
    for codec in Codec::ALL.into_iter().skip(1) {
        let mut builder = BatchBuilder::new(codec);
        builder.push(&NewRecord { value: Some(&vec![0; 4 << 20]), ..NewRecord::default() });
        let bytes = builder.build().unwrap();
        let small = ValidationRules { decompressed_bytes_max: 1 << 20, ..rules() };
        assert_eq!(
            validate_bytes(&bytes, &small),
            Err(ValidationError::Malformed(BatchError::TooLarge { limit: 1 << 20 }))
        );
        validate_bytes(&bytes, &rules()).unwrap();
    }
}

#[test]
fn incremental_walk_matches_one_shot_walk() {
    for codec in Codec::ALL {
        let bytes = batch(codec, 40);
        let header = BatchHeader::parse(&bytes).unwrap();
        let mut expected = Vec::new();
        let mut visit = |record: &RecordSummary| {
            expected.push(*record);
            Step::Next
        };
        let record_bytes = walk(&bytes, &header, LIMIT, OffsetGaps::Forbidden, &mut visit).unwrap();
        for step in [1, 1000, 20_000] {
            let (mut seen, mut pauses) = (Vec::new(), 0);
            let mut walk = RecordWalker::new(&bytes, &header, LIMIT, OffsetGaps::Forbidden).unwrap();
            let mut visit = |record: &RecordSummary| {
                seen.push(*record);
                Step::Next
            };
            let walked = loop {
                match walk.advance(step, &mut visit).unwrap() {
                    Some(bytes) => break bytes,
                    None => pauses += 1,
                }
            };
            assert_eq!((&seen, walked), (&expected, record_bytes), "{codec} by {step}");
            // A step exceeds its budget by at most one chunk or block.
            assert!(pauses >= record_bytes / (step + (64 << 10)), "{codec} by {step}: {pauses} pauses");
        }
    }
}

#[test]
fn walk_pauses_inside_highly_compressed_record() {
    let mut bomb = BatchBuilder::new(Codec::Zstd);
    bomb.push(&NewRecord { value: Some(&vec![0; LIMIT / 2]), ..Default::default() });
    let bytes = bomb.build().unwrap();
    assert!(bytes.len() < 10_000);
    let batch = single_batch(&bytes).unwrap();
    let mut validation = BatchValidator::new(&batch, &rules()).unwrap();
    let mut pauses = 0;
    while validation.advance(32 << 10).unwrap().is_none() {
        pauses += 1;
    }
    assert!(pauses >= LIMIT / 2 / (64 << 10), "{pauses} pauses");
}

#[test]
fn compressed_input_is_not_charged_twice() {
    let mut rng = fastrand::Rng::with_seed(1);
    let value: Vec<u8> = (0..1 << 20).map(|_| b"acgt"[rng.usize(..4)]).collect();
    for codec in [Codec::Gzip, Codec::Zstd] {
        let mut builder = BatchBuilder::new(codec);
        value
            .chunks(1000)
            .for_each(|value| builder.push(&NewRecord { value: Some(value), ..Default::default() }));
        let bytes = builder.build().unwrap();
        let batch = single_batch(&bytes).unwrap();
        let mut validation = BatchValidator::new(&batch, &rules()).unwrap();
        let mut pauses = 0;
        while validation.advance(32 << 10).unwrap().is_none() {
            pauses += 1;
        }
        let expected = value.len() / (32 << 10);
        println!("{codec}: {} bytes, {pauses} pauses, {expected} for the records alone", bytes.len());
        assert!(pauses <= expected * 3 / 2, "{codec}: {pauses} pauses");
    }
}

/// Returns streams that contain `before` and `after`, separated by a lot of input that produces no output.
fn padded_streams(codec: Codec, before: &[u8], after: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    const BYTES: usize = 1 << 20;
    let stream = |part: &[u8]| {
        let mut out = Vec::new();
        compress(codec, None, part, &mut out).unwrap();
        out
    };
    let (before, after) = (stream(before), stream(after));
    let between = |padding: &[u8]| [&before, padding, &after].concat();
    match codec {
        Codec::None => Vec::new(),
        Codec::Gzip => {
            let member_header = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3];
            let (blocks, last) = ([0, 0, 0, 0xff, 0xff].repeat(BYTES / 5), [1, 0, 0, 0xff, 0xff]);
            let member = |blocks: &[u8]| [&member_header, blocks, &last, &[0; 8]].concat();
            vec![
                ("blocks", between(&member(&blocks))),
                ("members", between(&member(&[]).repeat(BYTES / 23))),
                (
                    "a name",
                    between(
                        &[&[0x1f, 0x8b, 8, 8, 0, 0, 0, 0, 0, 3], &[b'n'; 60_000][..], &[0, 3, 0], &[0; 8]]
                            .concat(),
                    ),
                ),
            ]
        }
        Codec::Snappy => vec![
            ("blocks", between(&[0, 0, 0, 1, 0].repeat(BYTES / 5))),
            ("streams", between(&before[..16].repeat(BYTES / 16))),
        ],
        Codec::Lz4 => {
            let blocks = [1, 0, 0, 0, 0].repeat(BYTES / 5);
            vec![("blocks", [&before[..before.len() - 4], &blocks, &after[7..]].concat())]
        }
        Codec::Zstd => {
            let frame = |blocks: &[u8]| [&[0x28, 0xb5, 0x2f, 0xfd, 0, 0], blocks, &[1, 0, 0]].concat();
            vec![
                ("blocks", between(&frame(&vec![0; BYTES / 3 * 3]))),
                ("frames", between(&frame(&[]).repeat(BYTES / 9))),
            ]
        }
    }
}

#[test]
fn walk_pauses_in_input_without_output() {
    let plain = batch(Codec::None, 2);
    let (header, records) = (BatchHeader::parse(&plain).unwrap(), &plain[HEADER_LEN..]);
    // Insert the padding inside a record, inside one of its fields, and after the last record.
    for at in [1, 5, records.len()] {
        for codec in Codec::ALL {
            for (padding, stream) in padded_streams(codec, &records[..at], &records[at..]) {
                let size = HEADER_LEN + stream.len();
                let header = BatchHeader { size, attributes: header.attributes.with_codec(codec), ..header };
                let bytes = [&header.to_bytes()[..], &stream].concat();
                let mut walk = RecordWalker::new(&bytes, &header, LIMIT, OffsetGaps::Forbidden).unwrap();
                let (mut seen, mut pauses) = (0, 0);
                let mut visit = |_: &RecordSummary| {
                    seen += 1;
                    Step::Next
                };
                while walk.advance(32 << 10, &mut visit).unwrap().is_none() {
                    pauses += 1;
                }
                assert!(pauses >= stream.len() / (32 << 10), "{codec}, {padding}, at {at}: {pauses} pauses");
                assert_eq!(seen, 2, "{codec}, {padding}, at {at}");
            }
        }
    }
}

#[test]
fn walk_pauses_in_record_with_many_headers() {
    const HEADERS: usize = 300_000;
    for codec in Codec::ALL {
        let mut builder = BatchBuilder::new(codec);
        for _ in 0..2 {
            builder.push(&NewRecord { headers: &vec![("", None); HEADERS], ..NewRecord::default() });
        }
        let bytes = builder.build().unwrap();
        let header = BatchHeader::parse(&bytes).unwrap();
        let mut walk = RecordWalker::new(&bytes, &header, LIMIT, OffsetGaps::Forbidden).unwrap();
        let (mut seen, mut pauses) = (Vec::new(), 0);
        let mut visit = |record: &RecordSummary| {
            seen.push(record.header_count as usize);
            Step::Next
        };
        while walk.advance(32 << 10, &mut visit).unwrap().is_none() {
            pauses += 1;
        }
        assert_eq!(seen, [HEADERS; 2], "{codec}");
        assert!(pauses > HEADERS / 1000, "{codec}: {pauses} pauses");
    }
}

#[test]
fn retain_keeps_the_chosen_records_in_a_valid_batch() {
    let parse = |bytes: Bytes| Batches::new(bytes).next().unwrap().unwrap();
    let records = |batch: &Batch| Records::new(batch, LIMIT).unwrap().map(Result::unwrap).collect::<Vec<_>>();
    let whole = parse(batch(Codec::None, 9));
    let bytes = wire::kafka::record::retain(&whole, |offset| [2, 3, 7].contains(&offset)).unwrap();
    // The reference codec checks the length, the CRC and the record count.
    assert_eq!(oracle::RecordBatchDecoder::decode(&mut bytes.clone()).unwrap().records.len(), 3);
    let trimmed = parse(bytes);
    assert_eq!(records(&trimmed), [2, 3, 7].map(|index| records(&whole)[index].clone()));
    assert_eq!(trimmed.header.next_offset(), 9);
    assert_eq!(wire::kafka::record::retain(&whole, |_| true), Some(whole.bytes));
    assert_eq!(wire::kafka::record::retain(&parse(batch(Codec::Lz4, 9)), |_| true), None);
}
