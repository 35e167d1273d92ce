//! Compaction, where chance does not lead: exact results, times, damage, a disk that is full, cuts into what was compacted.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use reactor::planted::Planted;
use reactor::sim::{MachineId, Options, Simulation};
use reactor::{File, OpenOptions, sleep};
use storage::limits::{ENDED_UNWRITTEN_MAX, SEGMENT_ENDED_FROM_BYTES, SEGMENT_OPEN_MS_MIN};
use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{
    CleanerConfig, Compaction, Log, LogConfig, LogSpec, Replicas, Store, StoreOptions, Verified, Weight,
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

fn table(id: u64, compaction: Compaction) -> LogSpec {
    let config = LogConfig {
        segment_bytes: 20_000,
        retention_ms: None,
        compaction: Some(compaction),
        ..LogConfig::default()
    };
    spec_with(id, config)
}

fn here() -> StoreOptions {
    options(Path::new("/data"))
}

/// Runs a test on machines of a few seeds, which draw the limits.
fn on_machines(test: impl Fn(&Simulation, MachineId)) {
    for seed in 0..4 {
        let simulation = Simulation::new(Options::new(seed));
        simulation.set_knob(&SEGMENT_OPEN_MS_MIN, 20);
        simulation.set_knob(&SEGMENT_ENDED_FROM_BYTES, 100_000);
        test(&simulation, simulation.machine(u64::MAX, None));
    }
}

/// Values of so many bytes, or tombstones.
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

/// Keys 0 to 99, so many times, in batches of ten.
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

/// The test's patience is that of [`on`].
async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(5)).await;
    }
}

async fn cleaned(log: &Log) {
    until(|| log.cleaned_up_to() == log.end_offset()).await;
}

#[test]
fn exactly_the_last_record_of_each_key_stays_also_with_more_keys_than_memory() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            for (id, buffer_bytes) in [(1, 1 << 20), (2, 700)] {
                let log = store.create_log(table(id, EAGER)).unwrap();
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
                cleaned(&log).await;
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
fn tombstones_stay_for_their_time_and_go_without_another_record_also_after_a_restart() {
    let spec = || table(1, Compaction { delete_retention_ms: 3_000, ..EAGER });
    on_machines(|simulation, machine| {
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            fill(&store, &log, 2).await;
            append(&store, &log, &keyed(1..100, None, Codec::Lz4)).await;
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(offsets(&log).await, [100].into_iter().chain(200..299).collect::<Vec<_>>());
            store.checkpoint().await.unwrap();
        });
        simulation.power_cut(machine);
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[spec()]).await;
            let log = store.create_log(spec()).unwrap();
            store.set_cleaner(Some(CLEANER));
            until(|| store.stats().compaction_passes > 0).await;
            // But for the log's last record.
            assert_eq!((offsets(&log).await, log.end_offset()), (vec![100, 298], Offset(299)));
            sleep(Duration::from_secs(1)).await;
            assert_eq!(store.stats().compaction_passes, 1, "nothing is left to do");
        });
    });
}

#[test]
fn young_records_and_logs_with_little_that_is_new_are_left_alone_and_so_are_segments_that_lose_nothing() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let young = store
                .create_log(table(1, Compaction { lag_ms_min: 5_000, lag_ms_max: 5_000, ..EAGER }))
                .unwrap();
            fill(&store, &young, 4).await;
            store.set_cleaner(Some(CLEANER));
            sleep(Duration::from_secs(3)).await;
            assert_eq!(offsets(&young).await.len(), 400);
            cleaned(&young).await;
            assert_eq!(offsets(&young).await.len(), 100);

            store.set_cleaner(None);
            let log = store.create_log(table(2, Compaction::default())).unwrap();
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
            assert_eq!(log.cleaned_up_to(), Offset(9), "half of it is new, and not more");
            add(19..20).await;
            until(|| log.cleaned_up_to() == Offset(19)).await;
            assert_eq!(store.stats().compaction_written_bytes, before.compaction_written_bytes);
        });
    });
}

#[test]
fn a_damaged_log_stops_no_other_and_goes_on_when_it_starts_behind_the_damage() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let [bad, good] = [1, 2].map(|id| store.create_log(table(id, EAGER)).unwrap());
            fill(&store, &bad, 5).await;
            fill(&store, &good, 3).await;
            store.checkpoint().await.unwrap();
            let path = bad.folder().join(format!("{:020}.log", 0));
            let file = File::open(&path, &OpenOptions::new().write(true)).await.unwrap();
            file.write_at(Bytes::from_static(b"!"), 16).await.unwrap();
            file.sync_data().await.unwrap();
            let bytes = bad.size_bytes();
            store.set_cleaner(Some(CLEANER));
            cleaned(&good).await;
            until(|| store.stats().uncleanable_logs == 1).await;
            assert_eq!((bad.size_bytes(), bad.cleaned_up_to()), (bytes, Offset::ZERO));
            bad.delete_records(bad.next_readable(Offset::ZERO).await.unwrap()).await.unwrap();
            cleaned(&bad).await;
            assert_eq!(offsets(&bad).await, (400..500).collect::<Vec<_>>());
            until(|| store.stats().uncleanable_logs == 0).await;
        });
    });
}

#[test]
fn compaction_makes_room_on_a_disk_that_its_log_has_filled() {
    on_machines(|simulation, machine| {
        simulation.set_capacity(machine, 10 << 20);
        on(simulation, machine, || async {
            let (store, _) = open(StoreOptions { free_bytes_min: 1 << 20, ..here() }, &[]).await;
            let log = store.create_log(table(1, Compaction::default())).unwrap();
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
fn a_cut_into_a_segment_that_was_just_compacted_is_found_by_the_next_start() {
    let spec = || LogSpec {
        config: LogConfig { replicas: Replicas::Several, ..table(1, EAGER).config },
        ..table(1, EAGER)
    };
    on_machines(|simulation, machine| {
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            fill(&store, &log, 3).await;
            log.advance_high_watermark(Offset(300));
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            store.set_cleaner(None);
            assert_eq!(log.truncate(Offset(255), LeaderEpoch(1)).await.unwrap(), Offset(250));
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
        });
        simulation.power_cut(machine);
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[spec()]).await;
            let log = store.create_log(spec()).unwrap();
            log.advance_high_watermark(Offset(251));
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            assert_eq!(offsets(&log).await, (201..251).collect::<Vec<_>>());
        });
    });
}

#[test]
fn old_timestamps_end_no_segment_at_each_look_and_joined_segments_do_not_keep_retention_away() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            store.set_cleaner(Some(CLEANER));
            let brought_in = store
                .create_log(table(1, Compaction { dirty_millionths: 1_000_000, ..Compaction::default() }))
                .unwrap();
            let config = LogConfig { retention_ms: Some(800), segment_ms: 50, ..table(2, EAGER).config };
            let expires = store.create_log(spec_with(2, config)).unwrap();
            for key in 0..40 {
                append(&store, &brought_in, &batch_at(b"of 2001", 1_000_000_000_000)).await;
                append(&store, &expires, &keyed([key], Some(10), Codec::None)).await;
                sleep(Duration::from_millis(50)).await;
            }
            assert_eq!(brought_in.segment_count(), 1);
            expires.apply_retention(store.ages().now_for_records()).await.unwrap();
            assert!(expires.start_offset() >= Offset(15), "{}", expires.start_offset());
        });
    });
}

#[test]
fn an_answer_on_its_way_is_sent_although_its_segment_is_replaced_and_a_restart_puts_no_deadline_off() {
    let spec = || table(1, Compaction { lag_ms_max: 5_000, ..Compaction::default() });
    on_machines(|simulation, machine| {
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(spec()).unwrap();
            append(&store, &log, &keyed([0], Some(100), Codec::None)).await;
            sleep(Duration::from_secs(4)).await;
        });
        simulation.kill(machine);
        on(simulation, machine, || async move {
            let (store, _) = open(here(), &[spec()]).await;
            let (log, began) = (store.create_log(spec()).unwrap(), reactor::now());
            append(&store, &log, &keyed([0], Some(100), Codec::None)).await;
            let read = log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap();
            let (at, bytes) = (read.at.unwrap(), read.into_bytes().await.unwrap());
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            assert!(began.elapsed() < Duration::from_secs(3) && offsets(&log).await == [1]);
            store.checkpoint().await.unwrap();
            let again = log.read_again(at, 10, bytes.len() - 10).await.unwrap();
            assert_eq!(again.into_bytes().await.unwrap(), bytes[10..]);
        });
    });
}

#[test]
fn a_start_that_has_lost_the_checkpoint_behind_a_pass_is_refused_and_removes_nothing() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(table(1, EAGER)).unwrap();
            fill(&store, &log, 1).await;
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
            sleep(Duration::from_secs(3)).await;
            store.set_cleaner(Some(CleanerConfig { bytes_per_second: Some(20_000), ..CLEANER }));
            until(|| store.stats().compaction_read_bytes > 0).await;
            let slots = ["checkpoint-0", "checkpoint-1"].map(|name| here().shard_dir().join(name));
            let before = slots.clone().map(|slot| Bytes::from(reactor::blocking::read(&slot).unwrap()));
            cleaned(&log).await;
            store.close().await.unwrap();
            for (slot, bytes) in slots.iter().zip(before) {
                let file = File::open(slot, &OpenOptions::new().write(true).truncate(true)).await.unwrap();
                file.write_at(bytes, 0).await.unwrap();
            }
            // A stop leaves it, for no commit names its checkpoint; a shard whose ring has no room for one does not.
            reactor::fs::remove_file(&log.folder().join("00000000000000000000.log")).await.unwrap();
            let files = reactor::fs::read_dir(&log.folder()).unwrap().len();
            let refused = try_open(here(), &[table(1, EAGER)]).await.err().expect("it is refused");
            assert!(refused.to_string().contains("which compaction has replaced"), "{refused}");
            assert_eq!(reactor::fs::read_dir(&log.folder()).unwrap().len(), files);
        });
    });
}

#[test]
fn damage_to_a_checkpoint_before_later_passes_refuses_the_start() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(table(1, EAGER)).unwrap();
            fill(&store, &log, 1).await;
            append(&store, &log, &keyed([0], Some(1), Codec::None)).await;
            sleep(Duration::from_secs(3)).await;
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            sleep(Duration::from_secs(15)).await;
            store.close().await.unwrap();
            // Each frame by its sequence, slot and place.
            let slots = ["checkpoint-0", "checkpoint-1"].map(|name| here().shard_dir().join(name));
            let mut all = slots.clone().map(|slot| reactor::blocking::read(&slot).unwrap());
            let mut frames = Vec::new();
            for (slot, bytes) in all.iter().enumerate() {
                let heads = bytes.windows(32).enumerate().filter(|(_, head)| head.starts_with(b"CLcheckp"));
                frames.extend(
                    heads.map(|(at, head)| (u64::from_le_bytes(head[24..].try_into().unwrap()), slot, at)),
                );
            }
            // One sector may hold all that tell of the pass.
            let newest = frames.iter().max().unwrap().0;
            for (_, slot, at) in frames.into_iter().filter(|(sequence, ..)| *sequence >= newest - 2) {
                all[slot][at + 12] ^= 1;
            }
            for (slot, bytes) in slots.iter().zip(all) {
                let file = File::open(slot, &OpenOptions::new().write(true).truncate(true)).await.unwrap();
                file.write_at(Bytes::from(bytes), 0).await.unwrap();
            }
            match try_open(here(), &[table(1, EAGER)]).await {
                Err(refused) => {
                    assert!(refused.to_string().contains("is named in the commit log"), "{refused}");
                }
                Ok(_) => panic!("it starts"),
            }
        });
    });
}

#[test]
fn below_the_reserve_more_logs_are_compacted_than_segments_may_end_at_a_time() {
    on_machines(|simulation, machine| {
        simulation.set_knob(&ENDED_UNWRITTEN_MAX, 4);
        let specs =
            || (1..=12).map(|id| table(id, Compaction { lag_ms_max: u64::MAX, ..EAGER })).collect::<Vec<_>>();
        on(simulation, machine, move || async move {
            let (store, _) = open(here(), &[]).await;
            for spec in specs() {
                append(&store, &store.create_log(spec).unwrap(), &keyed([1, 1], Some(10), Codec::None)).await;
            }
            store.close().await.unwrap();
        });
        simulation.set_capacity(machine, simulation.used(machine) + (60 << 20));
        on(simulation, machine, move || async move {
            let (store, _) = open(StoreOptions { free_bytes_min: 64 << 20, ..here() }, &specs()).await;
            assert!(store.stats().no_space);
            store.set_cleaner(Some(CLEANER));
            for spec in specs() {
                let log = store.create_log(spec).unwrap();
                cleaned(&log).await;
                assert_eq!(offsets(&log).await, [1]);
            }
        });
    });
}

/// The last commit then ends in a segment that compaction replaces, and none follows.
#[test]
fn a_segment_that_has_ended_before_its_last_batch_was_flushed_is_read_when_it_is_compacted() {
    for is_planted in [false, true] {
        on_machines(|simulation, machine| {
            if is_planted {
                simulation.plant(Planted::FlushedByName);
            }
            on(simulation, machine, || async move {
                let (store, _) = open(here(), &[]).await;
                let (log, batch) =
                    (store.create_log(table(1, EAGER)).unwrap(), keyed(0..10, Some(10), Codec::None));
                append(&store, &log, &batch).await;
                sleep(Duration::from_secs(1)).await;
                stage_admitted(&store, &log, &batch).await;
                store.set_cleaner(Some(CLEANER));
                cleaned(&log).await;
                let read = log.read(Offset(10), 10_000, Offset::MAX).await.unwrap();
                assert_eq!(read.is_empty(), is_planted);
            });
        });
    }
}

/// Tombstones grow when their timestamps count from a horizon.
#[test]
fn a_replica_lets_no_batch_grow_beyond_what_a_follower_takes() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let (most, config) = (store.append_bytes_max(), table(1, EAGER).config);
            let [alone, replica] = [(1, Replicas::One), (2, Replicas::Several)].map(|(id, replicas)| {
                store.create_log(spec_with(id, LogConfig { replicas, ..config.clone() })).unwrap()
            });
            let batch = keyed(0..most as u64 * 2 / 35, None, Codec::None);
            append(&store, &alone, &batch).await;
            append(&store, &replica, &batch).await;
            replica.advance_high_watermark(replica.end_offset());
            replica.set_cleaned_everywhere(replica.end_offset());
            store.set_cleaner(Some(CLEANER));
            cleaned(&alone).await;
            until(|| store.stats().uncleanable_logs == 1).await;
            assert!(alone.size_bytes() > most as u64 && replica.size_bytes() == batch.len() as u64);
        });
    });
}

#[test]
fn a_verification_comes_to_an_end_that_lies_in_a_hole_by_then() {
    on_machines(|simulation, machine| {
        on(simulation, machine, || async {
            let (store, _) = open(here(), &[]).await;
            let log = store.create_log(table(1, EAGER)).unwrap();
            fill(&store, &log, 3).await;
            store.set_cleaner(Some(CLEANER));
            cleaned(&log).await;
            let verified = log.verify(Offset(0), 1, Offset(1)).await;
            assert!(matches!(verified, Verified::SoundBelow(Offset(2..))), "{verified:?}");
        });
    });
}
