//! Tests timestamp lookups against a model. A lookup must return the first matching record that is retained
//! and visible, whatever the order of timestamps.

use std::cell::Cell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use reactor::resource::ClientKey;
use reactor::sim::Random;
use storage::types::{Offset, Timestamp};
use storage::{Log, LogConfig, StoreOptions};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, TimestampType, set_crc, set_timestamps};

use crate::support::*;

const SEEDS: u64 = 16;
const MAX_TIMESTAMP: i64 = 500;

/// The timestamp of every record by offset, and the end offset of every batch.
#[derive(Default)]
struct Model {
    timestamps: Vec<i64>,
    batch_ends: Vec<usize>,
}

impl Model {
    fn retained(&self, start: i64, up_to: i64) -> impl Iterator<Item = (i64, i64)> {
        let retained = self.timestamps.iter().enumerate().take(up_to as usize).skip(start as usize);
        retained.map(|(offset, time)| (offset as i64, *time))
    }

    fn first_at_or_after(&self, start: i64, up_to: i64, target: i64) -> Option<(i64, i64)> {
        self.retained(start, up_to).find(|(_, time)| *time >= target)
    }

    fn max_timestamp(&self, start: i64, up_to: i64) -> Option<(i64, i64)> {
        let largest = self.retained(start, up_to).map(|(_, time)| time).max()?;
        self.first_at_or_after(start, up_to, largest)
    }
}

/// Returns a timestamp. Depending on `pattern`, timestamps ascend, jump, repeat or are missing.
fn timestamp_for(random: &Random, pattern: u64, number: usize) -> i64 {
    match pattern {
        0 => number as i64,
        1 => random.below(MAX_TIMESTAMP as u64) as i64,
        2 => number as i64 / 20 * 20,
        3 => random.below(6) as i64 - 1,
        _ if random.one_in(40) => MAX_TIMESTAMP - random.below(50) as i64,
        _ => number as i64 % 90,
    }
}

fn batch(random: &Random, pattern: u64, model: &mut Model) -> Bytes {
    let mut builder = BatchBuilder::new(*random.pick(&Codec::ALL));
    let mut timestamps = Vec::new();
    for _ in 0..random.range(1..8) {
        let timestamp = timestamp_for(random, pattern, model.timestamps.len() + timestamps.len());
        let value = value(random.next(), random.range(1..400) as usize);
        builder.push(&NewRecord { timestamp, value: Some(&value), ..NewRecord::default() });
        timestamps.push(timestamp);
    }
    let mut bytes = builder.build().unwrap();
    if random.one_in(5) {
        let now = timestamp_for(random, pattern, model.timestamps.len()).max(0);
        let mut stamped = BytesMut::from(&bytes[..]);
        set_timestamps(&mut stamped, TimestampType::LogAppendTime, now);
        bytes = stamped.freeze();
        timestamps.fill(now);
    }
    model.timestamps.extend(timestamps);
    model.batch_ends.push(model.timestamps.len());
    bytes
}

/// Builds a batch of two records, applies `change` and recomputes the CRC. It models a malformed batch that
/// was accepted without decoding its records.
fn malformed_batch(time: i64, change: impl Fn(&mut [u8])) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    for timestamp in [time, time - 5] {
        builder.push(&NewRecord { timestamp, value: Some(b"v"), ..NewRecord::default() });
    }
    let mut bytes = BytesMut::from(&builder.build().unwrap()[..]);
    change(&mut bytes);
    set_crc(&mut bytes);
    bytes.freeze()
}

#[test]
fn records_without_timestamps_do_not_expire_with_old_neighbor() {
    let dir = temp_dir();
    let options = options(dir.path());
    let config = storage::LogConfig { retention_ms: Some(86_400_000), ..storage::LogConfig::default() };
    let specs: Vec<_> = (1..=3).map(|id| spec_with(id, config.clone())).collect();
    run(move || async move {
        for incarnation in 0..2 {
            let (store, _) = open(options.clone(), &specs).await;
            for (spec, (timestamps, start)) in specs.iter().zip([([-1, 0], 0), ([0, -1], 0), ([0, 0], 2)]) {
                let log = store.create_log(spec.clone()).unwrap();
                for time in timestamps.into_iter().filter(|_| incarnation == 0) {
                    append(&store, &log, &batch_at(b"x", time)).await;
                }
                log.apply_retention(store.age_clock().now_for_records()).await.unwrap();
                assert_eq!(log.start_offset().0, start, "{timestamps:?} in incarnation {incarnation}");
            }
            store.close().await.unwrap();
        }
    });
}

#[test]
fn timestamp_lookup_tolerates_undecodable_records() {
    const BASE_TIMESTAMP: std::ops::Range<usize> = 27..35;
    const CODEC: usize = 22;
    const FIRST_RECORD: usize = HEADER_LEN;
    let dir = temp_dir();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        // The second record's timestamp underflows. The lookups must still find the batches that follow.
        let underflow =
            malformed_batch(200, |bytes| bytes[BASE_TIMESTAMP].copy_from_slice(&i64::MIN.to_be_bytes()));
        let bad_compression = malformed_batch(300, |bytes| bytes[CODEC] |= Codec::Zstd.id());
        let bad_record = malformed_batch(400, |bytes| bytes[FIRST_RECORD] = 0xff);
        for bytes in [batch_at(b"v", 100), underflow, batch_at(b"v", 250), bad_compression, bad_record] {
            append(&store, &log, &bytes).await;
        }
        for _ in 0..2 {
            let end = log.end_offset();
            for (time, offset) in [(90, Some(0)), (150, Some(3)), (260, Some(4)), (350, Some(6)), (401, None)]
            {
                let found = log.offset_for_timestamp(Timestamp(time), end).await.unwrap();
                assert_eq!(found.map(|found| found.offset.0), offset, "time {time}");
            }
            let newest = log.max_timestamp(end).await.unwrap().unwrap();
            assert_eq!((newest.offset, newest.timestamp), (Offset(6), Timestamp(400)));
            // Repeat the lookups against the segment files.
            store.checkpoint().await.unwrap();
        }
    });
}

async fn compare(seed: u64, random: &Random, log: &Log, model: &Model) {
    let start = log.start_offset().0;
    let bounds = [model.timestamps.len(), *random.pick(&model.batch_ends), *random.pick(&model.batch_ends)];
    for up_to in bounds.map(|end| end as i64) {
        let bound = Offset(up_to);
        for target in [0, random.below(MAX_TIMESTAMP as u64) as i64, random.below(90) as i64, MAX_TIMESTAMP] {
            let found = log.offset_for_timestamp(Timestamp(target), bound).await.unwrap();
            let found = found.map(|found| (found.offset.0, found.timestamp.0));
            let expected = model.first_at_or_after(start, up_to, target);
            assert_eq!(found, expected, "seed {seed}: timestamp {target} in offsets {start} to {up_to}");
        }
        let newest = log.max_timestamp(bound).await.unwrap();
        let newest = newest.map(|found| (found.offset.0, found.timestamp.0));
        assert_eq!(
            newest,
            model.max_timestamp(start, up_to),
            "seed {seed}: max timestamp in offsets {start} to {up_to}"
        );
    }
}

#[test]
fn timestamp_lookup_matches_model_for_any_timestamp_order() {
    for seed in 0..SEEDS {
        let dir = temp_dir();
        let random = Random::new(seed, "times");
        let config = LogConfig {
            segment_bytes: random.range(2_000..40_000),
            index_interval_bytes: random.range(100..4_000) as u32,
            ..LogConfig::default()
        };
        let (pattern, mut model) = (random.below(5), Model::default());
        for _ in 0..3 {
            let index_bytes_max = random.one_in(2).then(|| random.range(200..2_000) as usize);
            let options = StoreOptions { index_bytes_max, ..options(dir.path()) };
            let spec = spec_with(1, config.clone());
            let rng = Random::new(random.next(), "life");
            model = run(move || async move {
                let (store, _) = open(options, std::slice::from_ref(&spec)).await;
                let log = store.create_log(spec).unwrap();
                for _ in 0..4 {
                    let mut last = None;
                    for _ in 0..rng.range(1..40) {
                        last = Some(stage_admitted(&store, &log, &batch(&rng, pattern, &mut model)).await);
                    }
                    log.wait_durable(last.unwrap().ticket).await.unwrap();
                    compare(seed, &rng, &log, &model).await;
                    match rng.below(4) {
                        0 => {
                            let retained = (model.timestamps.len() as i64 - log.start_offset().0) as u64;
                            let before = log.start_offset().0 + rng.below(retained + 1) as i64;
                            log.delete_records(Offset(before)).await.unwrap();
                        }
                        1 => store.checkpoint().await.unwrap(),
                        _ => {}
                    }
                    compare(seed, &rng, &log, &model).await;
                }
                model
            });
        }
    }
}

/// Returns the peak resident memory of this process.
fn peak_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

/// Builds a zstd batch of a few hundred bytes with a record of `zeros` zero bytes at timestamp 1 and a small
/// record at timestamp 2. Its window is so large that decompression keeps all output in memory.
fn large_window_batch(zeros: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    for (timestamp, len) in [(1, zeros), (2, 1)] {
        builder.push(&NewRecord { timestamp, value: Some(&vec![0; len]), ..NewRecord::default() });
    }
    let plain = builder.build().unwrap();
    let records = &plain[HEADER_LEN..];
    let (first, rest) = records.split_at(64);
    let (middle, last) = rest.split_at(rest.len() - 64);
    assert!(middle.iter().all(|byte| *byte == 0));
    // A zstd frame with a 128 MiB window, made of raw and RLE blocks.
    let mut stream = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 17 << 3];
    let mut block = |is_last: u32, kind: u32, size: usize, content: &[u8]| {
        stream.extend_from_slice(&((size as u32) << 3 | kind << 1 | is_last).to_le_bytes()[..3]);
        stream.extend_from_slice(content);
    };
    block(0, 0, first.len(), first);
    middle.chunks(128 << 10).for_each(|chunk| block(0, 1, chunk.len(), &[0]));
    block(1, 0, last.len(), last);
    let mut header = BatchHeader::parse(&plain).unwrap();
    header.size = HEADER_LEN + stream.len();
    header.attributes = header.attributes.with_codec(Codec::Zstd);
    let mut bytes = [&header.to_bytes()[..], &stream].concat();
    set_crc(&mut bytes);
    Bytes::from(bytes)
}

#[test]
fn queued_lookups_hold_no_decompressed_data() {
    const ZEROS: usize = 24 << 20;
    let dir = temp_dir();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        append(&store, &log, &large_window_batch(ZEROS)).await;
        let before = peak_bytes();
        let search = |_| {
            let log = log.clone();
            let search = async move { log.offset_for_timestamp(Timestamp(2), Offset(2)).await };
            reactor::spawn(reactor::Priority::Latency, "search", search)
        };
        for search in (0..16).map(search).collect::<Vec<_>>() {
            assert_eq!(search.await.unwrap().map(|found| found.offset), Some(Offset(1)));
        }
        let growth = peak_bytes() - before;
        assert!(growth < 6 * ZEROS, "{} MiB for 16 searches", growth >> 20);
    });
}

#[test]
fn lookup_does_not_wait_for_all_lookups_of_another_client() {
    const MANY: u64 = 32;
    let dir = temp_dir();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        append(&store, &log, &large_window_batch(24 << 20)).await;
        let done = Rc::new(Cell::new(0));
        for connection in 0..MANY {
            let (log, done) = (log.on_behalf_of(ClientKey::new([connection, 1, 1])), done.clone());
            let search = async move {
                log.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap();
                done.set(done.get() + 1);
            };
            reactor::spawn(reactor::Priority::Latency, "search", search).detach();
        }
        reactor::yield_now().await;
        // This lookup arrives last and costs as much as each of the others.
        let other = log.on_behalf_of(ClientKey::new([2, 2, 2]));
        let found = other.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap();
        assert_eq!(found.map(|found| found.offset), Some(Offset(1)));
        assert!(done.get() < MANY / 4, "{} lookups finished first", done.get());
        while done.get() < MANY {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn large_lookup_waits_for_decompression_permit_without_blocking_small_one() {
    let dir = temp_dir();
    let (options, specs) = (options(dir.path()), [spec(1), spec(2)]);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let [large, small] = specs.map(|spec| store.create_log(spec).unwrap());
        append(&store, &large, &large_window_batch(3 << 20)).await;
        append(&store, &small, &large_window_batch(512 << 10)).await;
        let permit = store.large_decompression().acquire(ClientKey::UNKNOWN).await;
        let search = async move { large.offset_for_timestamp(Timestamp(2), Offset(2)).await };
        let search = reactor::spawn(reactor::Priority::Latency, "search", search);
        while !permit.should_release(std::time::Duration::ZERO) {
            assert!(!search.is_finished(), "the lookup decompressed without the permit");
            reactor::yield_now().await;
        }
        assert!(small.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap().is_some());
        drop(permit);
        assert_eq!(search.await.unwrap().map(|found| found.offset), Some(Offset(1)));
    });
}
