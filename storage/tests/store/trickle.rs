//! Tests that a shard uses memory and commit log space in proportion to its traffic.

use std::time::Duration;

use reactor::sim::{Options, Simulation};
use storage::StoreOptions;
use storage::types::Offset;

use crate::support::{append, batch, contains, open, read_all, run_on, spec, value};

#[test]
fn trickle_keeps_tail_cache_and_replay_small() {
    const BATCHES: u64 = 1_000;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    run_on(&simulation, machine, || async {
        let (store, _) = open(StoreOptions::new("/data", 0), &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, 3_500))).await;
            reactor::sleep(Duration::from_millis(40)).await;
            assert!(store.stats().tail_bytes < 3 << 19, "{} after {number}", store.stats().tail_bytes);
        }
    });
    run_on(&simulation, machine, || async {
        let (store, report) = open(StoreOptions::new("/data", 0), &[spec(1)]).await;
        assert!(report.bytes < 3 << 19, "{report:?}");
        let batches = read_all(&store.create_log(spec(1)).unwrap(), 1 << 20).await;
        assert_eq!(batches.len() as u64, BATCHES);
        assert!(batches.iter().all(|(offset, batch)| contains(batch, &value(*offset as u64, 3_500))));
    });
}

#[test]
fn trickle_soon_after_load_keeps_the_tail_cache() {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::TAIL_HOLD_MS, 60_000);
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(StoreOptions::new("/data", 0), &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..30 {
            append(&store, &log, &batch(&value(number, 100_000))).await;
        }
        for number in 0..1_000 {
            append(&store, &log, &batch(&value(number, 10))).await;
            reactor::sleep(Duration::from_millis(40)).await;
        }
        let tail_bytes = store.stats().tail_bytes;
        assert!((3_000_000..5_000_000).contains(&tail_bytes), "{tail_bytes}");
    });
}

#[test]
fn tail_cache_is_released_after_a_load() {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::TAIL_HOLD_MS, 60_000);
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(StoreOptions::new("/data", 0), &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..80 {
            append(&store, &log, &batch(&value(number, 50_000))).await;
        }
        assert!(store.stats().tail_bytes > 4_000_000, "{}", store.stats().tail_bytes);
        reactor::sleep(Duration::from_secs(80)).await;
        assert!(store.stats().tail_bytes < 512 << 10, "{}", store.stats().tail_bytes);
        assert_eq!(read_all(&log, 1 << 20).await.len(), 80);
    });
}

#[test]
fn tail_cache_survives_checkpoints_but_does_not_grow_with_a_backlog() {
    const FULL_BYTES: usize = (4 << 20) + (512 << 10);
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::TAIL_HOLD_MS, 60_000);
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let small = crate::support::options("/data".as_ref());
        let (store, _) =
            open(StoreOptions { tail_bytes: 4 << 20, dirty_bytes: 512 << 10, ..small }, &[]).await;
        let (idle, busy) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        let produce = async |log, numbers: std::ops::Range<u64>| {
            for number in numbers {
                append(&store, log, &batch(&value(number, 50_000))).await;
            }
        };
        produce(&idle, 0..30).await;
        // These checkpoints first carry the idle log's partial block, and then write it.
        produce(&busy, 0..50).await;
        assert!(store.stats().carried_blocks > 0);
        let (_, replicated_to) = idle.sealed_batches(Offset(0), usize::MAX, Offset::MAX).unwrap();
        assert_eq!(replicated_to, Offset(30));
        produce(&busy, 50..80).await;
        assert!(idle.is_in_files(Offset(0)) && store.stats().tail_bytes <= FULL_BYTES);
    });
}

#[test]
fn commit_log_exceeds_its_target_only_for_a_batch_that_needs_it() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let small = crate::support::options("/data".as_ref());
        let options = StoreOptions { commit_log_bytes: 8 << 20, commit_log_target_bytes: 1 << 20, ..small };
        let (store, _) = open(options, &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..60 {
            append(&store, &log, &batch(&value(number, 100_000))).await;
        }
        assert_eq!(store.stats().ring_bytes, 1 << 20);
        append(&store, &log, &batch(&value(0, 2 << 20))).await;
        assert!(store.stats().ring_bytes > 2 << 20);
    });
}
