//! Searches by time against a model: the first kept and visible record that fits, whatever order the timestamps have.

use std::cell::Cell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use reactor::sim::Random;
use storage::types::{Offset, Timestamp};
use storage::{Log, LogConfig, Origin, StoreOptions};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, TimestampType, set_crc, set_timestamps};

use crate::support::*;

const SEEDS: u64 = 16;
const NEWEST: i64 = 500;

/// The timestamp of every record ever written, by offset, and where batches end.
#[derive(Default)]
struct Model {
    times: Vec<i64>,
    ends: Vec<usize>,
}

impl Model {
    fn kept(&self, start: i64, up_to: i64) -> impl Iterator<Item = (i64, i64)> {
        let kept = self.times.iter().enumerate().take(up_to as usize).skip(start as usize);
        kept.map(|(offset, time)| (offset as i64, *time))
    }

    fn first(&self, start: i64, up_to: i64, wanted: i64) -> Option<(i64, i64)> {
        self.kept(start, up_to).find(|(_, time)| *time >= wanted)
    }

    fn newest(&self, start: i64, up_to: i64) -> Option<(i64, i64)> {
        let largest = self.kept(start, up_to).map(|(_, time)| time).max()?;
        self.first(start, up_to, largest)
    }
}

/// Times that ascend, jump, repeat or lack, by the mood of the seed.
fn time(random: &Random, mood: u64, number: usize) -> i64 {
    match mood {
        0 => number as i64,
        1 => random.below(NEWEST as u64) as i64,
        2 => number as i64 / 20 * 20,
        3 => random.below(6) as i64 - 1,
        _ if random.one_in(40) => NEWEST - random.below(50) as i64,
        _ => number as i64 % 90,
    }
}

fn batch(random: &Random, mood: u64, model: &mut Model) -> Bytes {
    let mut builder = BatchBuilder::new(*random.pick(&Codec::ALL));
    let mut times = Vec::new();
    for _ in 0..random.range(1..8) {
        let timestamp = time(random, mood, model.times.len() + times.len());
        let value = value(random.next(), random.range(1..400) as usize);
        builder.push(&NewRecord { timestamp, value: Some(&value), ..NewRecord::default() });
        times.push(timestamp);
    }
    let mut bytes = builder.build().unwrap();
    if random.one_in(5) {
        let now = time(random, mood, model.times.len()).max(0);
        let mut stamped = BytesMut::from(&bytes[..]);
        set_timestamps(&mut stamped, TimestampType::LogAppendTime, now);
        bytes = stamped.freeze();
        times.fill(now);
    }
    model.times.extend(times);
    model.ends.push(model.times.len());
    bytes
}

/// A batch with two records of this time, whose bytes behind the header are somebody's business: the checksum is right.
fn taken_unread(time: i64, change: impl Fn(&mut [u8])) -> Bytes {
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
fn records_without_timestamps_do_not_go_with_an_old_one_beside_them() {
    let dir = folder();
    let options = options(dir.path());
    let config = storage::LogConfig { retention_ms: Some(86_400_000), ..storage::LogConfig::default() };
    let specs: Vec<_> = (1..=3).map(|id| spec_with(id, config.clone())).collect();
    run(move || async move {
        for life in 0..2 {
            let (store, _) = open(options.clone(), &specs).await;
            for (spec, (times, start)) in specs.iter().zip([([-1, 0], 0), ([0, -1], 0), ([0, 0], 2)]) {
                let log = store.create_log(spec.clone()).unwrap();
                for time in times.into_iter().filter(|_| life == 0) {
                    append(&store, &log, &batch_at(b"x", time)).await;
                }
                log.apply_retention(store.ages().now_for_records()).await.unwrap();
                assert_eq!(log.start_offset().0, start, "{times:?} in life {life}");
            }
            store.close().await.unwrap();
        }
    });
}

#[test]
fn records_that_nobody_can_read_are_no_damage_to_a_search() {
    const BASE_TIMESTAMP: std::ops::Range<usize> = 27..35;
    const CODEC: usize = 22;
    const FIRST_RECORD: usize = HEADER_LEN;
    let dir = folder();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        // Its second record is before all times, and those that follow are what is looked for.
        let before_time =
            taken_unread(200, |bytes| bytes[BASE_TIMESTAMP].copy_from_slice(&i64::MIN.to_be_bytes()));
        let no_stream = taken_unread(300, |bytes| bytes[CODEC] |= Codec::Zstd.id());
        let no_record = taken_unread(400, |bytes| bytes[FIRST_RECORD] = 0xff);
        for bytes in [batch_at(b"v", 100), before_time, batch_at(b"v", 250), no_stream, no_record] {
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
            // Once more from the files.
            store.checkpoint().await.unwrap();
        }
    });
}

async fn compare(seed: u64, random: &Random, log: &Log, model: &Model) {
    let start = log.start_offset().0;
    let bounds = [model.times.len(), *random.pick(&model.ends), *random.pick(&model.ends)];
    for up_to in bounds.map(|end| end as i64) {
        let bound = Offset(up_to);
        for wanted in [0, random.below(NEWEST as u64) as i64, random.below(90) as i64, NEWEST] {
            let found = log.offset_for_timestamp(Timestamp(wanted), bound).await.unwrap();
            let found = found.map(|found| (found.offset.0, found.timestamp.0));
            let expected = model.first(start, up_to, wanted);
            assert_eq!(found, expected, "seed {seed}: time {wanted} of {start} to {up_to}");
        }
        let newest = log.max_timestamp(bound).await.unwrap();
        let newest = newest.map(|found| (found.offset.0, found.timestamp.0));
        assert_eq!(newest, model.newest(start, up_to), "seed {seed}: the newest of {start} to {up_to}");
    }
}

#[test]
fn the_first_kept_and_visible_record_is_found_whatever_the_times_are() {
    for seed in 0..SEEDS {
        let dir = folder();
        let random = Random::new(seed, "times");
        let config = LogConfig {
            segment_bytes: random.range(2_000..40_000),
            index_interval_bytes: random.range(100..4_000) as u32,
            ..LogConfig::default()
        };
        let (mood, mut model) = (random.below(5), Model::default());
        for _ in 0..3 {
            let index_bytes_max = random.one_in(2).then(|| random.range(200..2_000) as usize);
            let options = StoreOptions { index_bytes_max, ..options(dir.path()) };
            let spec = spec_with(1, config.clone());
            let life = Random::new(random.next(), "life");
            model = run(move || async move {
                let (store, _) = open(options, std::slice::from_ref(&spec)).await;
                let log = store.create_log(spec).unwrap();
                for _ in 0..4 {
                    let mut last = None;
                    for _ in 0..life.range(1..40) {
                        last = Some(stage_admitted(&store, &log, &batch(&life, mood, &mut model)).await);
                    }
                    log.durable(last.unwrap().ticket).await.unwrap();
                    compare(seed, &life, &log, &model).await;
                    match life.below(4) {
                        0 => {
                            let kept = (model.times.len() as i64 - log.start_offset().0) as u64;
                            let before = log.start_offset().0 + life.below(kept + 1) as i64;
                            log.delete_records(Offset(before)).await.unwrap();
                        }
                        1 => store.checkpoint().await.unwrap(),
                        _ => {}
                    }
                    compare(seed, &life, &log, &model).await;
                }
                model
            });
        }
    }
}

/// The most memory that this process has had.
fn peak_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

/// A batch of some hundred bytes: a record of `zeros` bytes at the time 1, and a small one at 2. Who unpacks it keeps all of it, for
/// that is the window that it asks for.
fn wide(zeros: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    for (timestamp, len) in [(1, zeros), (2, 1)] {
        builder.push(&NewRecord { timestamp, value: Some(&vec![0; len]), ..NewRecord::default() });
    }
    let plain = builder.build().unwrap();
    let records = &plain[HEADER_LEN..];
    let (first, rest) = records.split_at(64);
    let (middle, last) = rest.split_at(rest.len() - 64);
    assert!(middle.iter().all(|byte| *byte == 0));
    // zstd: a window of 128 MiB; blocks as they are, or of one byte many times.
    let mut stream = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 17 << 3];
    let mut block = |is_last: u32, kind: u32, size: usize, content: &[u8]| {
        stream.extend_from_slice(&((size as u32) << 3 | kind << 1 | is_last).to_le_bytes()[..3]);
        stream.extend_from_slice(content);
    };
    block(0, 0, first.len(), first);
    middle.chunks(128 << 10).for_each(|some| block(0, 1, some.len(), &[0]));
    block(1, 0, last.len(), last);
    let mut header = BatchHeader::parse(&plain).unwrap();
    header.size = HEADER_LEN + stream.len();
    header.attributes = header.attributes.with_codec(Codec::Zstd);
    let mut bytes = [&header.to_bytes()[..], &stream].concat();
    set_crc(&mut bytes);
    Bytes::from(bytes)
}

#[test]
fn who_waits_for_a_search_to_end_has_nothing_unpacked() {
    const ZEROS: usize = 24 << 20;
    let dir = folder();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        append(&store, &log, &wide(ZEROS)).await;
        let before = peak_bytes();
        let search = |_| {
            let log = log.clone();
            let search = async move { log.offset_for_timestamp(Timestamp(2), Offset(2)).await };
            reactor::spawn(reactor::Priority::Latency, "search", search)
        };
        for search in (0..16).map(search).collect::<Vec<_>>() {
            assert_eq!(search.await.unwrap().map(|found| found.offset), Some(Offset(1)));
        }
        let more = peak_bytes() - before;
        assert!(more < 6 * ZEROS, "{} MiB for 16 searches", more >> 20);
    });
}

#[test]
fn a_search_does_not_wait_for_all_of_a_client_with_very_many() {
    const MANY: u64 = 32;
    let dir = folder();
    let (options, spec) = (options(dir.path()), spec(1));
    run(move || async move {
        let (store, _) = open(options, std::slice::from_ref(&spec)).await;
        let log = store.create_log(spec).unwrap();
        append(&store, &log, &wide(24 << 20)).await;
        let done = Rc::new(Cell::new(0));
        for connection in 0..MANY {
            let (log, done) = (log.on_behalf_of(Origin::new([connection, 1, 1])), done.clone());
            let search = async move {
                log.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap();
                done.set(done.get() + 1);
            };
            reactor::spawn(reactor::Priority::Latency, "search", search).detach();
        }
        reactor::yield_now().await;
        // It wants as much as each of them, and came last.
        let other = log.on_behalf_of(Origin::new([2, 2, 2]));
        let found = other.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap();
        assert_eq!(found.map(|found| found.offset), Some(Offset(1)));
        assert!(done.get() < MANY / 4, "{} were through before", done.get());
        while done.get() < MANY {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn a_search_fills_no_window_beside_that_of_a_check_and_keeps_no_other_search_waiting() {
    let dir = folder();
    let (options, specs) = (options(dir.path()), [spec(1), spec(2)]);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let [large, small] = specs.map(|spec| store.create_log(spec).unwrap());
        append(&store, &large, &wide(3 << 20)).await;
        append(&store, &small, &wide(512 << 10)).await;
        let check = store.long_unpacking().take(Origin::UNKNOWN).await;
        let search = async move { large.offset_for_timestamp(Timestamp(2), Offset(2)).await };
        let search = reactor::spawn(reactor::Priority::Latency, "search", search);
        while !check.is_over(std::time::Duration::ZERO) {
            assert!(!search.is_finished(), "it has filled a second window");
            reactor::yield_now().await;
        }
        assert!(small.offset_for_timestamp(Timestamp(2), Offset(2)).await.unwrap().is_some());
        drop(check);
        assert_eq!(search.await.unwrap().map(|found| found.offset), Some(Offset(1)));
    });
}
