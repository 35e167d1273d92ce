//! Tests of checkpoints that cover so many logs that they sync the whole file system instead of each file.

use std::path::Path;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::limits::{LOGS_PER_ROUND, SHARED_SYNC_FILES_MIN};
use storage::types::{LogId, Offset};
use storage::{DirectIo, LogSpec, SegmentWrites, StorageError, Store, StoreOptions};

use crate::support::*;

const MANY_LOGS: u64 = SHARED_SYNC_FILES_MIN as u64 + 20;

fn specs(count: u64) -> Vec<LogSpec> {
    (1..=count).map(spec).collect()
}

/// Appends one batch, slightly larger than a block, to each log.
async fn append_all(store: &Store, specs: &[LogSpec], round: u64) {
    for spec in specs {
        let log = store.create_log(spec.clone()).unwrap();
        stage_admitted(store, &log, &batch(&value(spec.id.0 + round, 5000))).await;
    }
    for spec in specs {
        let log = store.log(spec.id).unwrap();
        log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await.unwrap();
    }
}

async fn check_all(store: &Store, specs: &[LogSpec], rounds: u64) {
    for spec in specs {
        let log = store.create_log(spec.clone()).unwrap();
        let all = read_all(&log, 20_000).await;
        assert_eq!(all.len() as u64, rounds, "log {}", spec.id);
        for (round, (_, bytes)) in (0..rounds).zip(&all) {
            assert!(contains(bytes, &value(spec.id.0 + round, 5000)), "log {}, round {round}", spec.id);
        }
    }
}

/// Checkpoints `count` logs in two incarnations that end without closing. Returns the number of file system
/// syncs.
fn checkpoint_twice(options: &StoreOptions, count: u64) -> u64 {
    let mut synced = 0;
    for round in 0..2 {
        let options = options.clone();
        synced += run(move || async move {
            let specs = specs(count);
            let (store, _) = open(options, &specs).await;
            check_all(&store, &specs, round).await;
            append_all(&store, &specs, round).await;
            store.checkpoint().await.unwrap();
            check_all(&store, &specs, round + 1).await;
            store.stats().shared_syncs
        });
    }
    let options = options.clone();
    run(move || async move {
        let (store, report) = open(options, &specs(count)).await;
        // Housekeeping may have added an empty commit, which takes one block. A batch takes more.
        assert!(report.bytes <= report.commits * 4096, "no batch should be replayed: {report:?}");
        check_all(&store, &specs(count), 2).await;
    });
    synced
}

#[test]
fn checkpoint_of_many_logs_syncs_file_system() {
    let dir = temp_dir();
    let expected = u64::from(reactor::fs::can_sync_file_system(dir.path()).unwrap());
    let synced =
        checkpoint_twice(&StoreOptions { commit_log_bytes: 8 << 20, ..options(dir.path()) }, MANY_LOGS);
    assert!(synced >= 2 * expected, "{synced}");
}

#[test]
fn checkpoint_of_few_logs_syncs_each_file() {
    let dir = temp_dir();
    assert_eq!(checkpoint_twice(&options(dir.path()), 5), 0);
}

#[test]
fn logs_can_change_during_file_system_sync() {
    let dir = temp_dir();
    let first = StoreOptions { commit_log_bytes: 8 << 20, ..options(dir.path()) };
    let second = first.clone();
    run(move || async move {
        let specs = specs(MANY_LOGS);
        let (store, _) = open(first, &specs).await;
        for round in 0..3 {
            append_all(&store, &specs, round).await;
            let other = store.clone();
            let checkpoint = reactor::spawn(reactor::Priority::Latency, "checkpoint", async move {
                other.checkpoint().await.unwrap();
            });
            if round == 2 {
                let _ = store.detach_log(LogId(1));
                store.log(LogId(2)).unwrap().delete_records(Offset(1)).await.unwrap();
                store
                    .log(LogId(3))
                    .unwrap()
                    .truncate(Offset(1), storage::types::LeaderEpoch(1))
                    .await
                    .unwrap();
                append_all(&store, &specs[3..], 3).await;
            }
            checkpoint.await;
        }
    });
    run(move || async move {
        let specs = specs(MANY_LOGS);
        let (store, _) = open(second, &specs[1..]).await;
        let end = |id| store.log(LogId(id)).map(|log| (log.start_offset().0, log.end_offset().0));
        assert_eq!((end(1), end(2), end(3)), (None, Some((1, 3)), Some((0, 1))));
        check_all(&store, &specs[3..], 4).await;
    });
}

#[test]
fn files_of_many_new_logs_are_created_in_bulk() {
    let dir = temp_dir();
    if !reactor::fs::can_sync_file_system(dir.path()).unwrap() {
        return; // This file system does not support bulk writeback.
    }
    // These limits are large enough that no writeback happens before the checkpoint.
    let options = StoreOptions {
        commit_log_bytes: 8 << 20,
        ring_first_file_bytes: 8 << 20,
        dirty_bytes: 4 << 20,
        ..options(dir.path())
    };
    run(move || async move {
        let specs = specs(MANY_LOGS);
        let (store, _) = open(options, &specs).await;
        append_all(&store, &specs, 0).await;
        let before = reactor::stats().operations;
        store.checkpoint().await.unwrap();
        let operations = reactor::stats().operations - before;
        assert_eq!(store.stats().bulk_created_files, MANY_LOGS);
        // Expect one write and one write-out per log. Creating its directory and file individually would add two
        // operations.
        assert!(
            (2 * MANY_LOGS..3 * MANY_LOGS).contains(&operations),
            "{operations} operations for {MANY_LOGS} logs"
        );
        check_all(&store, &specs, 1).await;
    });
}

fn sim_options() -> StoreOptions {
    StoreOptions { shared_sync_files_min: 2, commit_log_bytes: 8 << 20, ..options(Path::new("/data")) }
}

/// Returns a simulation in which all eight files are written in one round, as the fault counts below assume.
fn single_round_simulation(seed: u64) -> Simulation {
    let simulation = Simulation::new(Options::new(seed));
    simulation.set_knob(&LOGS_PER_ROUND, LOGS_PER_ROUND.default_value());
    simulation
}

fn failing_segments(errno: i32) -> Fault {
    Fault { on: FaultOp::Sync, path: "/topics/".into(), errno, after: 0, times: 1 }
}

/// Fails the sync of each of the eight files twice. The first file system sync is always retried, because it
/// may report an error from an earlier incarnation.
fn failing_twice(errno: i32) -> Fault {
    Fault { path: "0000.log".into(), times: 16, ..failing_segments(errno) }
}

#[test]
fn failed_file_system_sync_poisons_shard_without_data_loss() {
    // A write-out would meet the fault first, and take only its log offline.
    let sim_options = || StoreOptions { segment_writes: SegmentWrites::Direct, ..sim_options() };
    for seed in 0..20 {
        let simulation = single_round_simulation(seed);
        let machine = simulation.machine(u64::MAX, None);
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(sim_options(), &specs(8)).await;
            append_all(&store, &specs(8), 0).await;
        });
        simulation.fail(machine, failing_twice(5));
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(sim_options(), &specs(8)).await;
            append_all(&store, &specs(8), 1).await;
            store.checkpoint().await.unwrap_err();
            assert!(store.poisoned().unwrap().contains("failed to sync segment"));
            assert_eq!(store.stats().offline_logs, 0);
        });
        simulation.power_cut(machine);
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(sim_options(), &specs(8)).await;
            check_all(&store, &specs(8), 2).await;
        });
    }
}

#[test]
fn data_is_rewritten_after_enospc_in_file_system_sync() {
    for seed in 0..20 {
        let simulation = single_round_simulation(seed);
        let machine = simulation.machine(u64::MAX, None);
        simulation.fail(machine, failing_twice(28));
        run_on(&simulation, machine, || async {
            let (store, _) = open(sim_options(), &specs(8)).await;
            append_all(&store, &specs(8), 0).await;
            assert!(store.checkpoint().await.unwrap_err().is_no_space());
            let written = store.stats().writeback_bytes;
            assert!(store.poisoned().is_none());
            // Maintenance retries automatically, and appends resume once everything is written.
            while store.stats().no_space {
                reactor::sleep(Duration::from_millis(10)).await;
            }
            assert!(2 * store.stats().writeback_bytes >= 3 * written, "the data should have been rewritten");
            append_all(&store, &specs(8), 1).await;
            store.checkpoint().await.unwrap();
        });
        simulation.power_cut(machine);
        run_on(&simulation, machine, || async {
            let (store, _) = open(sim_options(), &specs(8)).await;
            check_all(&store, &specs(8), 2).await;
        });
    }
}

#[test]
fn data_is_rewritten_after_enospc_in_segment_sync() {
    let buffered_options =
        || StoreOptions { shared_sync_files_min: usize::MAX, direct: DirectIo::Off, ..sim_options() };
    for seed in 0..20 {
        let simulation = single_round_simulation(seed);
        let machine = simulation.machine(u64::MAX, None);
        simulation.fail(machine, failing_segments(28));
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(buffered_options(), &specs(1)).await;
            append_all(&store, &specs(1), 0).await;
            assert!(store.checkpoint().await.unwrap_err().is_no_space());
            store.checkpoint().await.unwrap();
        });
        simulation.power_cut(machine);
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(buffered_options(), &specs(1)).await;
            check_all(&store, &specs(1), 1).await;
        });
    }
}

/// Checkpoints eight new logs under `fault`, passes the result to `check`, and verifies all logs after a
/// power cut.
fn checkpoint_with_fault(seed: u64, fault: Fault, check: fn(&Store, Result<(), StorageError>)) {
    let simulation = single_round_simulation(seed);
    let machine = simulation.machine(u64::MAX, None);
    simulation.fail(machine, fault);
    run_on(&simulation, machine, move || async move {
        let (store, _) = open(sim_options(), &specs(8)).await;
        append_all(&store, &specs(8), 0).await;
        check(&store, store.checkpoint().await);
    });
    simulation.heal(machine);
    simulation.power_cut(machine);
    run_on(&simulation, machine, || async {
        let (store, _) = open(sim_options(), &specs(8)).await;
        check_all(&store, &specs(8), 1).await;
    });
}

#[test]
fn file_creation_failure_affects_only_its_log() {
    let fault = |errno, times| Fault { on: FaultOp::Open, path: "/topic-3-".into(), errno, after: 0, times };
    for seed in 0..20 {
        checkpoint_with_fault(seed, fault(5, 1), |store, result| {
            result.unwrap();
            assert_eq!(
                (store.stats().bulk_created_files, store.stats().offline_logs),
                (7, 0),
                "the failed file should be created on retry"
            );
        });
        checkpoint_with_fault(seed, fault(5, u64::MAX), |store, result| {
            result.unwrap();
            assert_eq!((store.stats().bulk_created_files, store.stats().offline_logs), (7, 1));
        });
        checkpoint_with_fault(seed, fault(24, u64::MAX), |store, result| {
            result.unwrap_err();
            assert_eq!((store.stats().bulk_created_files, store.stats().offline_logs), (0, 0));
            assert!(store.poisoned().is_none());
        });
    }
}
