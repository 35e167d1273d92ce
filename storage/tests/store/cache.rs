//! Tests that the cache of recent and reread batches follows the demand and the free memory.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Options, Simulation};
use storage::limits::CACHE_HOLD_MS;
use storage::types::{LeaderEpoch, Offset};
use storage::{Log, ReadError, ReadPart, Store, StoreOptions};

use crate::support::*;

const BATCH_BYTES: usize = 50_000;
const READ_BYTES: usize = 1 << 20;
/// The tail cache plus the dirty budget of [`options`].
const BASE_BYTES: usize = 768 << 10;
const CACHE_BYTES: usize = 4 << 20;

fn cached_options(dir: &std::path::Path) -> StoreOptions {
    StoreOptions { cache_bytes: CACHE_BYTES as u64, ..options(dir) }
}

fn simulate(test: impl AsyncFnOnce(&Store, &Log) + 'static) {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&CACHE_HOLD_MS, 60_000);
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(cached_options("/data".as_ref()), &[]).await;
        test(&store, &store.create_log(spec(1)).unwrap()).await;
    });
}

/// Runs `test` on a real disk, with a log of `batches` that are only in the segment file at the given path.
fn with_cold_log(batches: u64, test: impl AsyncFnOnce(&Store, &Log, &std::path::Path) + 'static) {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), cached_options(dir.path()));
    let path = dir.path().join("topics/topic-1-0000000000000001/00000000000000000000.log");
    run(move || async move {
        let (store, _) = open(first, &[]).await;
        produce(&store, &store.create_log(spec(1)).unwrap(), 0..batches).await;
        store.close().await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        test(&store, &store.create_log(spec(1)).unwrap(), &path).await;
    });
}

async fn produce(store: &Store, log: &Log, numbers: Range<u64>) {
    for number in numbers {
        append(store, log, &batch(&value(number, BATCH_BYTES))).await;
    }
}

#[test]
fn backlog_stays_in_memory_across_checkpoints_up_to_the_limit() {
    simulate(async |store, log| {
        // Start as a trickle.
        reactor::sleep(Duration::from_secs(20)).await;
        produce(store, log, 0..30).await;
        // These checkpoints first carry the idle log's partial block, and then write it.
        let other = store.create_log(spec(2)).unwrap();
        produce(store, &other, 0..50).await;
        assert!(store.stats().carried_blocks > 0);
        assert!((0..30).all(|offset| !log.is_in_files(Offset(offset))));
        let (_, replicated_to) = log.sealed_batches(Offset(0), usize::MAX, Offset::MAX).unwrap();
        assert_eq!(replicated_to, Offset(30));
        produce(store, &other, 50..80).await;
        assert!(log.is_in_files(Offset(0)) && store.stats().tail_bytes <= BASE_BYTES + CACHE_BYTES);
    });
}

#[test]
fn records_that_are_read_at_once_grow_the_cache_only_after_a_miss() {
    simulate(async |store, log| {
        for number in 0..80 {
            produce(store, log, number..number + 1).await;
            log.read(Offset(number as i64), READ_BYTES, Offset::MAX).await.unwrap();
            if number == 40 {
                assert!(store.stats().tail_bytes <= BASE_BYTES);
                log.read(Offset(0), READ_BYTES, Offset::MAX).await.unwrap();
            }
        }
        assert!(!log.is_in_files(Offset(40)));
    });
}

#[test]
fn cache_is_kept_for_a_lagging_reader_and_released_afterwards() {
    simulate(async |store, log| {
        produce(store, log, 0..80).await;
        for offset in 0..10 {
            reactor::sleep(Duration::from_secs(10)).await;
            log.read(Offset(offset), 1, Offset::MAX).await.unwrap();
        }
        assert!(!log.is_in_files(Offset(0)));
        reactor::sleep(Duration::from_secs(80)).await;
        assert!(store.stats().tail_bytes < 512 << 10, "{}", store.stats().tail_bytes);
        assert_eq!(read_all(log, READ_BYTES).await.len(), 80);
    });
}

#[test]
fn cache_yields_when_memory_runs_low() {
    simulate(async |store, log| {
        let spare_bytes = Rc::new(Cell::new(1 << 30));
        let probed = Rc::clone(&spare_bytes);
        store.limit_cache_by(move || Some(probed.get()));
        produce(store, log, 0..60).await;
        assert!(store.stats().tail_bytes > 60 * BATCH_BYTES);
        spare_bytes.set(-(1 << 30));
        reactor::sleep(Duration::from_secs(2)).await;
        produce(store, log, 60..90).await;
        assert!(store.stats().tail_bytes <= BASE_BYTES);
    });
}

#[test]
fn third_read_needs_no_disk_and_follows_a_truncation() {
    with_cold_log(60, async |store, log, path| {
        let expected = read_all(log, READ_BYTES).await;
        assert_eq!(store.stats().reread_bytes, 0, "a single scan caches nothing");
        assert!(read_all(log, READ_BYTES).await == expected);
        flip_bit_on_disk(path, 50 * BATCH_BYTES as u64 + 20_000);
        for read_bytes in [1, 130_000, 2 * READ_BYTES] {
            assert!(read_all(log, read_bytes).await == expected);
        }
        let at = log.read(Offset(50), 1, Offset::MAX).await.unwrap().at.unwrap();
        let rest = log.reread(at, 100, 40_000).await.unwrap();
        assert!(
            matches!(&rest.parts[..], [ReadPart::Memory(bytes)] if bytes[..] == expected[50].1[100..40_100])
        );

        log.truncate(Offset(30), LeaderEpoch(1)).await.unwrap();
        produce(store, log, 100..101).await;
        let batches = read_all(log, READ_BYTES).await;
        assert!(batches[..30] == expected[..30] && contains(&batches[30].1, &value(100, 100)));
    });
}

#[test]
fn second_read_is_verified_before_it_is_cached() {
    with_cold_log(30, async |store, log, path| {
        log.read(Offset(0), READ_BYTES, Offset::MAX).await.unwrap();
        flip_bit_on_disk(path, 20_000);
        let read = log.read(Offset(0), READ_BYTES, Offset::MAX).await;
        assert!(matches!(read, Err(ReadError::Storage(_))) && store.stats().reread_bytes == 0);
    });
}

#[test]
fn repeated_scans_evict_nothing_recent() {
    with_cold_log(120, async |store, old, _| {
        let recent = store.create_log(spec(2)).unwrap();
        produce(store, &recent, 0..40).await;
        for _ in 0..3 {
            assert_eq!(read_all(old, READ_BYTES).await.len(), 120);
        }
        let stats = store.stats();
        assert!(
            stats.reread_bytes > 0
                && stats.reread_bytes as usize + stats.tail_bytes <= BASE_BYTES + CACHE_BYTES
        );
        produce(store, &recent, 40..70).await;
        assert!(store.stats().reread_bytes < stats.reread_bytes && !recent.is_in_files(Offset(0)));
    });
}
