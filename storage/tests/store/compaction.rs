//! Compaction cases that random testing does not reach: exact results, timing, corruption, a full disk, and
//! truncation into compacted segments.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{MachineId, Options, Simulation};
use reactor::{File, OpenOptions, sleep};
use storage::limits::{ROLLED_UNWRITTEN_MAX, SEGMENT_OPEN_MS_MIN, SEGMENT_ROLL_BYTES_MIN};
use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{
    CleanerConfig, CleaningStatus, Compaction, LiveRecords, LiveWord, Log, LogConfig, LogSpec, NeededOffsets,
    Replicas, Store, StoreOptions, VerifyCursor, VerifyOutcome, Weight,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::single_batch;

use crate::support::*;

const CLEANER: CleanerConfig =
    CleanerConfig { buffer_bytes: 1 << 20, bytes_per_second: None, backoff: Duration::from_millis(20) };
const EAGER: Compaction =
    Compaction { dirty_millionths: 0, lag_ms_min: 0, lag_ms_max: 50, delete_retention_ms: 86_400_000 };

fn compacted_spec(id: u64, compaction: Compaction) -> LogSpec {
    let config = LogConfig {
        segment_bytes: 20_000,
        retention_ms: None,
        compaction: Some(compaction),
        ..LogConfig::default()
    };
    spec_with(id, config)
}

fn sim_options() -> StoreOptions {
    options(Path::new("/data"))
}

/// Runs `test` with several seeds, each of which picks different knob values.
fn for_each_seed(test: impl Fn(&Simulation, MachineId)) {
    for seed in 0..4 {
        let simulation = Simulation::new(Options::new(seed));
        simulation.set_knob(&SEGMENT_OPEN_MS_MIN, 20);
        simulation.set_knob(&SEGMENT_ROLL_BYTES_MIN, 100_000);
        test(&simulation, simulation.machine(u64::MAX, None));
    }
}

/// Builds a batch with one record per key. The values have `bytes` bytes, or are tombstones if it is `None`.
fn keyed(keys: impl IntoIterator<Item = u64>, bytes: Option<usize>, codec: Codec) -> Bytes {
    let mut builder = BatchBuilder::new(codec);
    for key in keys {
        let (timestamp, value) = (reactor::wall_clock_ms(), bytes.map(|bytes| value(key, bytes)));
        builder.push(&NewRecord {
            timestamp,
            key: Some(&key.to_le_bytes()),
            value: value.as_deref(),
            headers: &[],
        });
    }
    builder.build().unwrap()
}

/// Appends keys 0 to 99 `times` times, in batches of ten.
async fn fill(store: &Store, log: &Log, times: u64) {
    for number in 0..10 * times {
        append(store, log, &keyed((0..10).map(|key| number % 10 * 10 + key), Some(100), Codec::None)).await;
    }
}

async fn records(log: &Log) -> Vec<Record> {
    let batches = read_all(log, 10_000).await.into_iter().map(|(_, bytes)| single_batch(&bytes).unwrap());
    batches.flat_map(|batch| Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap)).collect()
}

async fn offsets(log: &Log) -> Vec<i64> {
    records(log).await.iter().map(|record| record.offset).collect()
}

/// Waits until `condition` holds. The timeout is enforced by [`run_on`].
async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(5)).await;
    }
}

async fn wait_until_compacted(log: &Log) {
    until(|| log.cleaned_up_to() == log.end_offset()).await;
}

#[test]
fn keeps_exactly_latest_record_per_key_even_if_key_map_overflows() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            for (id, buffer_bytes) in [(1, 1 << 20), (2, 700)] {
                let log = store.create_log(compacted_spec(id, EAGER)).unwrap();
                for number in 0..60 {
                    let keys = (0..=number % 50).map(|index| (number * 7 + index * index) % 90);
                    append(&store, &log, &keyed(keys, Some(40), Codec::ALL[number as usize % 5])).await;
                }
                let last: BTreeMap<_, _> =
                    records(&log).await.into_iter().map(|record| (record.key.clone(), record)).collect();
                let mut last: Vec<Record> = last.into_values().collect();
                last.sort_by_key(|record| record.offset);
                let passes = store.stats().compaction_passes;
                store.set_cleaner(Some(CleanerConfig { buffer_bytes, ..CLEANER }));
                wait_until_compacted(&log).await;
                store.set_cleaner(None);
                assert_eq!(records(&log).await, last);
                assert_eq!(store.stats().compaction_passes - passes > 5, id == 2);
                let first = log.offset_for_timestamp(Timestamp(0), Offset::MAX).await.unwrap().unwrap();
                let newest = log.max_timestamp(Offset::MAX).await.unwrap().unwrap();
                assert_eq!(
                    (first.offset.0, newest.timestamp.0),
                    (last[0].offset, last[last.len() - 1].timestamp)
                );
            }
        });
    });
}

#[test]
fn tombstones_expire_in_idle_log_after_restart() {
    let spec = || compacted_spec(1, Compaction { delete_retention_ms: 3_000, ..EAGER });
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            fill(&store, &log, 2).await;
            append(&store, &log, &keyed(1..100, None, Codec::Lz4)).await;
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(offsets(&log).await, [100].into_iter().chain(200..299).collect::<Vec<_>>());
            store.checkpoint().await.unwrap();
        });
        simulation.power_cut(machine);
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[spec()]).await;
            let log = store.create_log(spec()).unwrap();
            store.set_cleaner(Some(CLEANER));
            until(|| store.stats().compaction_passes > 0).await;
            // All tombstones are removed, except for the log's last record.
            assert_eq!((offsets(&log).await, log.end_offset()), (vec![100, 298], Offset(299)));
            sleep(Duration::from_secs(1)).await;
            assert_eq!(store.stats().compaction_passes, 1, "no further pass should run");
        });
    });
}

#[test]
fn respects_min_lag_and_dirty_ratio_and_skips_unchanged_segments() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let young = store
                .create_log(compacted_spec(1, Compaction { lag_ms_min: 5_000, lag_ms_max: 5_000, ..EAGER }))
                .unwrap();
            fill(&store, &young, 4).await;
            store.set_cleaner(Some(CLEANER));
            sleep(Duration::from_secs(3)).await;
            assert_eq!(offsets(&young).await.len(), 400);
            wait_until_compacted(&young).await;
            assert_eq!(offsets(&young).await.len(), 100);

            store.set_cleaner(None);
            let log = store.create_log(compacted_spec(2, Compaction::default())).unwrap();
            let add = async |batches: std::ops::Range<u64>| {
                for number in batches {
                    append(&store, &log, &keyed([number], Some(15_000), Codec::None)).await;
                }
            };
            add(0..10).await;
            let before = store.stats();
            store.set_cleaner(Some(CLEANER));
            until(|| log.cleaned_up_to() == Offset(9)).await;
            add(10..19).await;
            sleep(Duration::from_secs(1)).await;
            assert_eq!(
                log.cleaned_up_to(),
                Offset(9),
                "a dirty ratio of exactly one half should not trigger a pass"
            );
            add(19..20).await;
            until(|| log.cleaned_up_to() == Offset(19)).await;
            assert_eq!(store.stats().compaction_written_bytes, before.compaction_written_bytes);
        });
    });
}

#[test]
fn corrupt_log_is_skipped_until_corrupt_batch_is_deleted() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let [bad, good] = [1, 2].map(|id| store.create_log(compacted_spec(id, EAGER)).unwrap());
            fill(&store, &bad, 5).await;
            fill(&store, &good, 3).await;
            // Restart, so that compaction cannot read the batches from the cache.
            store.close().await.unwrap();
            let specs = [1, 2].map(|id| compacted_spec(id, EAGER));
            let (store, _) = open(sim_options(), &specs).await;
            let [bad, good] = specs.map(|spec| store.create_log(spec).unwrap());
            let path = bad.dir().join(format!("{:020}.log", 0));
            let file = File::open(&path, &OpenOptions::new().write(true)).await.unwrap();
            file.write_at(Bytes::from_static(b"!"), 16).await.unwrap();
            file.sync_data().await.unwrap();
            let bytes = bad.size_bytes();
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&good).await;
            until(|| store.stats().uncleanable_logs == 1).await;
            assert_eq!((bad.size_bytes(), bad.cleaned_up_to()), (bytes, Offset::ZERO));
            bad.delete_records(bad.next_readable(Offset::ZERO).await.unwrap()).await.unwrap();
            wait_until_compacted(&bad).await;
            assert_eq!(offsets(&bad).await, (400..500).collect::<Vec<_>>());
            until(|| store.stats().uncleanable_logs == 0).await;
        });
    });
}

#[test]
fn compaction_frees_space_on_full_disk() {
    for_each_seed(|simulation, machine| {
        simulation.set_capacity(machine, 10 << 20);
        run_on(simulation, machine, || async {
            let (store, _) = open(StoreOptions { free_bytes_min: 1 << 20, ..sim_options() }, &[]).await;
            let log = store.create_log(compacted_spec(1, Compaction::default())).unwrap();
            let mut last = 0;
            while store.admit(10_000, Weight::Light).await.is_ok() {
                last = append(&store, &log, &keyed(0..4, Some(2_000), Codec::None)).await.last_offset.0;
            }
            assert!(store.stats().no_space && last > 100);
            store.set_cleaner(Some(CLEANER));
            until(|| !store.stats().no_space && log.size_bytes() < 200_000).await;
            assert!(offsets(&log).await.ends_with(&[last - 3, last - 2, last - 1, last]));
        });
    });
}

#[test]
fn truncation_into_compacted_segment_survives_power_loss() {
    let spec = || LogSpec {
        config: LogConfig { replicas: Replicas::Several, ..compacted_spec(1, EAGER).config },
        ..compacted_spec(1, EAGER)
    };
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            fill(&store, &log, 3).await;
            log.advance_high_watermark(Offset(300));
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            store.set_cleaner(None);
            assert_eq!(log.truncate(Offset(255), LeaderEpoch(1)).await.unwrap(), Offset(250));
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
        });
        simulation.power_cut(machine);
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[spec()]).await;
            let log = store.create_log(spec()).unwrap();
            log.advance_high_watermark(Offset(251));
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            assert_eq!(offsets(&log).await, (201..251).collect::<Vec<_>>());
        });
    });
}

#[test]
fn old_timestamps_cause_no_rolls_and_merging_does_not_defeat_retention() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            store.set_cleaner(Some(CLEANER));
            let imported = store
                .create_log(compacted_spec(
                    1,
                    Compaction { dirty_millionths: 1_000_000, ..Compaction::default() },
                ))
                .unwrap();
            let config =
                LogConfig { retention_ms: Some(800), segment_ms: 50, ..compacted_spec(2, EAGER).config };
            let expiring = store.create_log(spec_with(2, config)).unwrap();
            for key in 0..40 {
                append(&store, &imported, &batch_at(b"of 2001", 1_000_000_000_000)).await;
                append(&store, &expiring, &keyed([key], Some(10), Codec::None)).await;
                sleep(Duration::from_millis(50)).await;
            }
            assert_eq!(imported.segment_count(), 1);
            expiring.apply_retention(store.age_clock().now_for_records()).await.unwrap();
            assert!(expiring.start_offset() >= Offset(15), "{}", expiring.start_offset());
        });
    });
}

#[test]
fn pending_read_survives_compaction_and_restart_keeps_max_lag() {
    let spec = || compacted_spec(1, Compaction { lag_ms_max: 5_000, ..Compaction::default() });
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            append(&store, &log, &keyed([0], Some(100), Codec::None)).await;
            sleep(Duration::from_secs(4)).await;
        });
        simulation.kill(machine);
        run_on(simulation, machine, || async move {
            let (store, _) = open(sim_options(), &[spec()]).await;
            let (log, started) = (store.create_log(spec()).unwrap(), reactor::now());
            append(&store, &log, &keyed([0], Some(100), Codec::None)).await;
            let read = log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap();
            let (position, bytes) = (read.at.unwrap(), read.into_bytes().await.unwrap());
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            assert!(started.elapsed() < Duration::from_secs(3) && offsets(&log).await == [1]);
            store.checkpoint().await.unwrap();
            let again = log.reread(position, 10, bytes.len() - 10).await.unwrap();
            assert_eq!(again.into_bytes().await.unwrap(), bytes[10..]);
        });
    });
}

#[test]
fn pending_read_of_a_replaced_segment_is_validated() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[]).await;
        let log = store.create_log(compacted_spec(1, Compaction { lag_ms_max: 1, ..EAGER })).unwrap();
        for _ in 0..2 {
            append(&store, &log, &keyed([0], Some(100), Codec::None)).await;
        }
        store.checkpoint().await.unwrap();
        let link = dir.path().join("link");
        std::fs::hard_link(log.dir().join("00000000000000000000.log"), &link).unwrap();
        let read = log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap();
        store.set_cleaner(Some(CLEANER));
        wait_until_compacted(&log).await;
        log.reread(read.at.unwrap(), 10, read.bytes - 10).await.unwrap();
        flip_bit_on_disk(&link, read.bytes as u64 - 5);
        let again = log.reread(read.at.unwrap(), 10, read.bytes - 10).await;
        assert!(
            matches!(&again, Err(storage::ReadError::Storage(cause)) if cause.is_corruption()),
            "{again:?}"
        );
    });
}

#[test]
fn missing_checkpoint_after_pass_fails_startup_and_deletes_nothing() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(compacted_spec(1, EAGER)).unwrap();
            fill(&store, &log, 1).await;
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
            sleep(Duration::from_secs(3)).await;
            store.set_cleaner(Some(CleanerConfig { bytes_per_second: Some(20_000), ..CLEANER }));
            until(|| store.stats().compaction_read_bytes > 0).await;
            let slots = ["checkpoint-0", "checkpoint-1"].map(|name| sim_options().shard_dir().join(name));
            let before = slots.clone().map(|slot| Bytes::from(reactor::blocking::read(&slot).unwrap()));
            wait_until_compacted(&log).await;
            store.close().await.unwrap();
            for (slot, bytes) in slots.iter().zip(before) {
                let file = File::open(slot, &OpenOptions::new().write(true).truncate(true)).await.unwrap();
                file.write_at(bytes, 0).await.unwrap();
            }
            // Shutdown keeps the old segment, because no commit refers to its checkpoint yet. A shard whose
            // commit log has no space for that commit deletes it.
            reactor::fs::remove_file(&log.dir().join("00000000000000000000.log")).await.unwrap();
            let files = reactor::fs::read_dir(&log.dir()).unwrap().len();
            let error = try_open(sim_options(), &[compacted_spec(1, EAGER)])
                .await
                .err()
                .expect("startup should fail");
            assert!(error.to_string().contains("which compaction has replaced"), "{error}");
            assert_eq!(reactor::fs::read_dir(&log.dir()).unwrap().len(), files);
        });
    });
}

#[test]
fn corrupt_checkpoints_after_pass_fail_startup() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(compacted_spec(1, EAGER)).unwrap();
            fill(&store, &log, 1).await;
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
            sleep(Duration::from_secs(3)).await;
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            sleep(Duration::from_secs(15)).await;
            store.close().await.unwrap();
            // Collect the sequence number, slot and position of each checkpoint frame.
            let slots = ["checkpoint-0", "checkpoint-1"].map(|name| sim_options().shard_dir().join(name));
            let mut contents = slots.clone().map(|slot| reactor::blocking::read(&slot).unwrap());
            let mut frames = Vec::new();
            for (slot, bytes) in contents.iter().enumerate() {
                let headers =
                    bytes.windows(32).enumerate().filter(|(_, header)| header.starts_with(b"CLcheckp"));
                frames.extend(headers.map(|(position, header)| {
                    (u64::from_le_bytes(header[24..].try_into().unwrap()), slot, position)
                }));
            }
            // A single bad sector may contain all frames that record the pass.
            let newest = frames.iter().max().unwrap().0;
            for (_, slot, position) in frames.into_iter().filter(|(sequence, ..)| *sequence >= newest - 2) {
                contents[slot][position + 12] ^= 1;
            }
            for (slot, bytes) in slots.iter().zip(contents) {
                let file = File::open(slot, &OpenOptions::new().write(true).truncate(true)).await.unwrap();
                file.write_at(Bytes::from(bytes), 0).await.unwrap();
            }
            match try_open(sim_options(), &[compacted_spec(1, EAGER)]).await {
                Err(error) => {
                    assert!(error.to_string().contains("the commit log refers to checkpoint"), "{error}");
                }
                Ok(_) => panic!("startup should fail"),
            }
        });
    });
}

#[test]
fn low_disk_space_compacts_more_logs_than_roll_limit() {
    for_each_seed(|simulation, machine| {
        simulation.set_knob(&ROLLED_UNWRITTEN_MAX, 4);
        let specs = || {
            (1..=12)
                .map(|id| compacted_spec(id, Compaction { lag_ms_max: u64::MAX, ..EAGER }))
                .collect::<Vec<_>>()
        };
        run_on(simulation, machine, move || async move {
            let (store, _) = open(sim_options(), &[]).await;
            for spec in specs() {
                append(&store, &store.create_log(spec).unwrap(), &keyed([1, 1], Some(10), Codec::None)).await;
            }
            store.close().await.unwrap();
        });
        simulation.set_capacity(machine, simulation.used(machine) + (60 << 20));
        run_on(simulation, machine, move || async move {
            let (store, _) = open(StoreOptions { free_bytes_min: 64 << 20, ..sim_options() }, &specs()).await;
            assert!(store.stats().no_space);
            store.set_cleaner(Some(CLEANER));
            for spec in specs() {
                let log = store.create_log(spec).unwrap();
                wait_until_compacted(&log).await;
                assert_eq!(offsets(&log).await, [1]);
            }
        });
    });
}

/// In this case the last commit ends in a segment that compaction replaces, and no commit follows it.
#[test]
fn segment_rolled_before_flush_is_readable_after_compaction() {
    for inject_bug in [false, true] {
        for_each_seed(|simulation, machine| {
            if inject_bug {
                simulation.inject_bug(InjectedBug::FlushedByName);
            }
            run_on(simulation, machine, || async move {
                let (store, _) = open(sim_options(), &[]).await;
                let (log, batch) = (
                    store.create_log(compacted_spec(1, EAGER)).unwrap(),
                    keyed(0..10, Some(10), Codec::None),
                );
                append(&store, &log, &batch).await;
                sleep(Duration::from_secs(1)).await;
                stage_admitted(&store, &log, &batch).await;
                store.set_cleaner(Some(CLEANER));
                wait_until_compacted(&log).await;
                let read = log.read(Offset(10), 10_000, Offset::MAX).await.unwrap();
                assert_eq!(read.is_empty(), inject_bug);
            });
        });
    }
}

/// Tombstones can grow during compaction, because their timestamps become relative to the delete horizon.
#[test]
fn replicated_batch_never_grows_beyond_max_append_size() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let (max_append_bytes, config) = (store.append_bytes_max(), compacted_spec(1, EAGER).config);
            let [unreplicated, replica] =
                [(1, Replicas::One), (2, Replicas::Several)].map(|(id, replicas)| {
                    store.create_log(spec_with(id, LogConfig { replicas, ..config.clone() })).unwrap()
                });
            let batch = keyed(0..max_append_bytes as u64 * 2 / 35, None, Codec::None);
            append(&store, &unreplicated, &batch).await;
            append(&store, &replica, &batch).await;
            replica.advance_high_watermark(replica.end_offset());
            replica.set_cleaned_on_all_replicas(replica.end_offset());
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&unreplicated).await;
            until(|| store.stats().uncleanable_logs == 1).await;
            assert!(
                unreplicated.size_bytes() > max_append_bytes as u64
                    && replica.size_bytes() == batch.len() as u64
            );
        });
    });
}

#[test]
fn verification_completes_if_end_offset_is_in_empty_batch() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(compacted_spec(1, EAGER)).unwrap();
            fill(&store, &log, 3).await;
            store.set_cleaner(Some(CLEANER));
            wait_until_compacted(&log).await;
            let mut cursor = VerifyCursor::new(Offset(0));
            let verified = log.verify(&mut cursor, 1).await;
            assert!(
                matches!(verified, VerifyOutcome::Intact { .. }) && cursor.offset().0 > 1,
                "{verified:?}"
            );
        });
    });
}

#[test]
fn log_is_not_compacted_while_it_has_flagged_batches() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(compacted_spec(1, EAGER)).unwrap();
            append(&store, &log, &flagged(&keyed([0], Some(10), Codec::None))).await;
            fill(&store, &log, 3).await;
            store.set_cleaner(Some(CLEANER));
            sleep(Duration::from_secs(2)).await;
            assert_eq!(offsets(&log).await.len(), 301);
            log.delete_records(Offset(1)).await.unwrap();
            wait_until_compacted(&log).await;
            assert_eq!(offsets(&log).await.len(), 100);
        });
    });
}

#[test]
fn compaction_by_offset_retains_only_needed_records() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let config = LogConfig { segment_bytes: 20_000, retention_ms: None, ..LogConfig::default() };
            let log = store.create_log(spec_with(1, config)).unwrap();
            fill(&store, &log, 20).await;
            store.set_cleaner(Some(CLEANER));

            log.set_needed_offsets(NeededOffsets { ranges: vec![3..4, 100..900], end: 1_500 });
            sleep(Duration::from_secs(1)).await;
            assert_eq!(store.stats().compaction_passes, 0, "most records are needed");

            log.set_needed_offsets(NeededOffsets { ranges: vec![3..4, 515..522], end: 1_500 });
            until(|| store.stats().compaction_passes == 1).await;
            let end = log.cleaned_up_to().0;
            assert!((1_300..=1_500).contains(&end), "{end}");
            let expected: Vec<_> = (3..4).chain(515..522).chain(end..2_000).collect();
            assert_eq!(offsets(&log).await, expected);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(store.stats().compaction_passes, 1, "nothing has changed");

            log.set_needed_offsets(NeededOffsets { ranges: vec![3..4, 515..516], end: 2_000 });
            log.fence(LeaderEpoch(9));
            sleep(Duration::from_secs(1)).await;
            assert_eq!(offsets(&log).await, expected, "the offsets belong to an earlier leader epoch");
            store.close().await.unwrap();
        });
    });
}

fn uncompacted_spec(segment_bytes: u64) -> LogSpec {
    spec_with(1, LogConfig { segment_bytes, retention_ms: None, ..LogConfig::default() })
}

/// Declares the live records of a window, each of `bytes`, and returns the status once the cleaner has stopped.
async fn clean(log: &Log, window: Range<i64>, bytes: u32, is_live: impl Fn(&i64) -> bool) -> CleaningStatus {
    let mut words = BTreeMap::new();
    for offset in window.clone().filter(is_live) {
        let first = offset - offset % LiveWord::OFFSETS;
        let word = words.entry(first).or_insert(LiveWord { first, mask: 0, bytes: 0 });
        (word.mask, word.bytes) = (word.mask | 1 << (offset - first), word.bytes + bytes);
    }
    log.set_live_records(LiveRecords { window, words: words.into_values().collect() });
    loop {
        match log.poll_cleaning() {
            CleaningStatus::InProgress => sleep(Duration::from_millis(5)).await,
            status => return status,
        }
    }
}

#[test]
fn live_records_clean_only_the_sparse_segments_of_their_window() {
    for_each_seed(|simulation, machine| {
        run_on(simulation, machine, || async {
            let (store, _) = open(sim_options(), &[]).await;
            let log = store.create_log(uncompacted_spec(20_000)).unwrap();
            fill(&store, &log, 20).await;
            let [start, middle, end] = [500, 1_000, 1_500].map(|offset| log.segment_base(Offset(offset)).0);
            // A tenth of the records is live in the first half of the window, and nine tenths in the second.
            let is_live = |offset: &i64| (offset % 10 == 3) == (*offset < middle);
            assert_eq!(clean(&log, start..end, 120, is_live).await, CleaningStatus::Postponed);
            store.set_cleaner(Some(CLEANER));
            assert_eq!(clean(&log, start..end, 120, is_live).await, CleaningStatus::Done);
            let mut expected: Vec<_> =
                (0..start).chain((start..middle).filter(is_live)).chain(middle..2_000).collect();
            assert_eq!(offsets(&log).await, expected);

            let passes = store.stats().compaction_passes;
            assert_eq!(clean(&log, start..middle, 1, is_live).await, CleaningStatus::Done);
            assert_eq!(store.stats().compaction_passes, passes, "only the estimate has fallen");

            assert_eq!(clean(&log, 0..start, 120, |offset| *offset == 7).await, CleaningStatus::Done);
            expected.retain(|offset| *offset == 7 || *offset >= start);
            assert_eq!(offsets(&log).await, expected);
            assert_eq!(log.cleaned_up_to(), Offset(middle), "an earlier window does not lower it");
            store.close().await.unwrap();
        });
    });
}

#[test]
fn full_disk_recovers_once_a_third_of_interleaved_records_is_released() {
    for_each_seed(|simulation, machine| {
        simulation.set_capacity(machine, 12 << 20);
        run_on(simulation, machine, || async {
            let (store, _) = open(StoreOptions { free_bytes_min: 1 << 20, ..sim_options() }, &[]).await;
            // The outputs exceed the quarter of the reserve that compaction by key may use.
            let log = store.create_log(uncompacted_spec(500_000)).unwrap();
            while store.admit(13_000, Weight::Light).await.is_ok() {
                append(&store, &log, &keyed(0..3, Some(4_000), Codec::None)).await;
            }
            assert!(store.is_full());
            store.set_cleaner(Some(CLEANER));
            let (window, is_live) = (0..log.end_offset().0, |offset: &i64| offset % 3 > 0);
            assert_eq!(clean(&log, window.clone(), 4_020, is_live).await, CleaningStatus::Done);
            until(|| !store.is_full()).await;
            assert!(offsets(&log).await.into_iter().filter(is_live).eq(window.filter(is_live)));
        });
    });
}
