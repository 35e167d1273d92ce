//! Tests on a disk that another process keeps full by taking every block as soon as it is freed.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{MachineId, Options, Simulation};
use storage::types::Offset;
use storage::{DataDir, Log, LogSpec, StageError, Store, StoreOptions, Weight, begin_reshard, reshard};

use crate::support::*;

const DATA_DIR: &str = "/data";

fn large_options() -> StoreOptions {
    StoreOptions {
        commit_log_bytes: 32 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        dirty_bytes: 16 << 20,
        ..options(Path::new(DATA_DIR))
    }
}

/// Returns a machine with one shard that has reserved checkpoint space and has the given logs, each with a
/// batch.
fn machine_with(simulation: &Simulation, specs: &Rc<Vec<LogSpec>>) -> MachineId {
    let machine = simulation.machine(u64::MAX, None);
    let specs = specs.clone();
    run_on(simulation, machine, || async move {
        let (store, _) = open(large_options(), &specs).await;
        for spec in specs.iter() {
            let log = store.create_log(spec.clone()).unwrap();
            stage_admitted(&store, &log, &batch(&value(spec.id.0, 50))).await;
        }
        let last = store.create_log(specs[0].clone()).unwrap();
        append(&store, &last, &batch(&value(1, 50))).await;
    });
    machine
}

/// Repeatedly crashes, restarts, deletes a log and writes checkpoints.
fn crash_loop(simulation: &Simulation, machine: MachineId, specs: &Rc<Vec<LogSpec>>) {
    for incarnation in 0..8 {
        if incarnation % 3 == 2 {
            simulation.power_cut(machine);
        } else {
            simulation.kill(machine);
        }
        let specs = specs.clone();
        run_on(simulation, machine, || async move {
            let live = &specs[incarnation..];
            let (store, _) = open(large_options(), live).await;
            let log = store.create_log(live[live.len() - 1].clone()).unwrap();
            assert_eq!(read_all(&log, 20_000).await.len(), 1, "incarnation {incarnation}");
            store.delete_log(live[0].id).await.unwrap();
            // Writeback cannot create segments on the full disk, but the deletion still takes effect.
            let checkpoints = store.stats().checkpoints;
            for _ in 0..3 {
                let _ = store.checkpoint().await;
            }
            // The store also writes checkpoints of its own.
            assert!(store.stats().checkpoints >= checkpoints + 3, "incarnation {incarnation}");
        });
    }
}

#[test]
fn single_large_append_preallocates_little_space() {
    const LOGS: u64 = 8;
    const BYTES: usize = 2 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    run_on(&simulation, machine, || async {
        let (store, _) = open(large_options(), &[]).await;
        for id in 1..=LOGS {
            let config = storage::LogConfig::default();
            let log = store.create_log(spec_with(id, config)).unwrap();
            append(&store, &log, &batch(&value(id, BYTES))).await;
            store.checkpoint().await.unwrap();
        }
    });
    let overhead = large_options().commit_log_bytes + (8 << 20);
    let used = simulation.used(machine);
    assert!(used < overhead + LOGS * BYTES as u64 * 13 / 10, "{used}");
}

#[test]
fn shard_starts_and_checkpoints_on_full_disk() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = machine_with(&simulation, &specs);
        simulation.set_noisy_neighbor(machine, true);
        crash_loop(&simulation, machine, &specs);
    }
}

#[test]
fn growing_checkpoints_use_reserve_on_full_disk() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=7_000).map(spec).collect());
    let simulation = Simulation::new(Options::new(1));
    let machine = machine_with(&simulation, &specs);
    simulation.set_noisy_neighbor(machine, true);
    crash_loop(&simulation, machine, &specs);
    let files = simulation.files(machine);
    let slots: Vec<u64> =
        files.iter().filter(|(path, _)| path.contains("/checkpoint-")).map(|(_, bytes)| *bytes).collect();
    assert!(
        slots.len() == 2 && slots.iter().all(|bytes| *bytes > 1 << 20),
        "the checkpoint slots did not grow: {slots:?}"
    );
}

#[test]
fn first_appends_to_many_logs_leave_space_for_restart() {
    let long = |id: u64| LogSpec { name: format!("{id:0>249}-0"), ..spec(id) };
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=6_000).map(long).collect());
    let mut accepted = Vec::new();
    for free_mib in [2, 28] {
        let simulation = Simulation::new(Options::new(free_mib));
        let machine = machine_with(&simulation, &Rc::new(specs[..1].to_vec()));
        simulation.kill(machine);
        simulation.set_capacity(
            machine,
            simulation.used(machine) + large_options().free_bytes_min + (free_mib << 20),
        );
        let (all, count) = (specs.clone(), Rc::new(Cell::new(0)));
        let counted = count.clone();
        run_on(&simulation, machine, || async move {
            let (store, _) = open(large_options(), &all[..1]).await;
            let logs: Vec<Log> =
                all[1..].iter().map(|spec| store.create_log(spec.clone()).unwrap()).collect();
            let staged: Vec<_> = logs.iter().filter_map(|log| stage(log, &batch(b"x")).ok()).collect();
            for staged in &staged {
                logs[0].wait_durable(staged.ticket).await.unwrap();
            }
            counted.set(staged.len());
            // This is shorter than the housekeeping interval.
            reactor::sleep(Duration::from_millis(200)).await;
        });
        simulation.set_noisy_neighbor(machine, true);
        for _ in 0..2 {
            simulation.kill(machine);
            let (all, count) = (specs.clone(), count.get());
            run_on(&simulation, machine, || async move {
                assert_eq!(open(large_options(), &all).await.1.logs, 1 + count);
            });
        }
        accepted.push(count.get());
    }
    assert!(accepted[0] < specs.len() / 2 && accepted[1] == specs.len() - 1, "{accepted:?}");
}

/// Reshards the data directory and opens all shards. Returns `false` if the disk is too full.
async fn reshard_and_open(specs: &[LogSpec], shards: u32) -> bool {
    let data = DataDir::open(DATA_DIR).await.unwrap();
    let shard_of = |id: storage::types::LogId| (id.0 % u64::from(shards)) as u32;
    match reshard(&data, &large_options(), &catalog(specs), shards, shard_of).await {
        Err(error) if error.is_no_space() => return false,
        result => result.unwrap(),
    };
    for shard in 0..shards {
        let (store, _) = open(StoreOptions { shard, ..large_options() }, specs).await;
        for spec in specs.iter().filter(|spec| shard_of(spec.id) == shard) {
            let log = store.create_log(spec.clone()).unwrap();
            assert_eq!(read_all(&log, 20_000).await.len(), 1);
        }
    }
    true
}

#[test]
fn many_new_segments_leave_space_for_restart() {
    const SEGMENTS: i64 = 40_000;
    let config = storage::LogConfig { segment_bytes: 1, ..storage::LogConfig::default() };
    let specs = Rc::new(vec![spec_with(1, config)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = machine_with(&simulation, &specs);
    simulation.kill(machine);
    let all = specs.clone();
    run_on(&simulation, machine, || async move {
        let (store, _) = open(large_options(), &all).await;
        let (log, tiny) = (store.create_log(all[0].clone()).unwrap(), batch(b"x"));
        let last = (2..SEGMENTS).map(|_| stage(&log, &tiny).unwrap()).last().unwrap();
        log.wait_durable(last.ticket).await.unwrap();
        // This is shorter than the housekeeping interval.
        reactor::sleep(Duration::from_millis(200)).await;
    });
    simulation.set_noisy_neighbor(machine, true);
    for _ in 0..3 {
        simulation.kill(machine);
        let all = specs.clone();
        run_on(&simulation, machine, || async move {
            let (store, _) = open(large_options(), &all).await;
            assert_eq!(store.create_log(all[0].clone()).unwrap().end_offset(), Offset(SEGMENTS));
        });
    }
}

#[test]
fn failed_reshard_on_full_disk_keeps_previous_shard_count() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    let (mut moved, mut rejected) = (0, 0);
    for seed in 0..60 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        let start_with = |shards: u32| {
            let (specs, served) = (specs.clone(), Rc::new(Cell::new(false)));
            let result_tx = served.clone();
            run_on(&simulation, machine, || async move {
                result_tx.set(reshard_and_open(&specs, shards).await);
            });
            simulation.kill(machine);
            served.get()
        };
        let first = specs.clone();
        run_on(&simulation, machine, || async move {
            let data = DataDir::open(DATA_DIR).await.unwrap();
            reshard(&data, &large_options(), &catalog(&first), 1, |_| 0).await.unwrap();
            let (store, _) = open(large_options(), &first).await;
            for spec in first.iter() {
                let log = store.create_log(spec.clone()).unwrap();
                append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            }
        });
        simulation.kill(machine);
        // The free space may or may not suffice for another shard. The first attempt uses it up.
        simulation.set_capacity(machine, simulation.used(machine) + seed * (512 << 10));
        let is_moved = start_with(2);
        moved += u32::from(is_moved);
        rejected += u32::from(!is_moved);
        simulation.set_noisy_neighbor(machine, true);
        let mut shards = if is_moved { 2 } else { 1 };
        for _ in 0..3 {
            assert!(start_with(shards), "seed {seed}, {shards} shards, moved: {is_moved}");
            let other = 3 - shards;
            if start_with(other) {
                shards = other;
            }
        }
    }
    assert!(moved > 5 && rejected > 5, "{moved} reshards succeeded, {rejected} failed");
}

/// Starts resharding and stops there, as if killed. Returns `false` if the disk is too full.
async fn try_begin_reshard(specs: &[LogSpec], shards: u32) -> bool {
    let data = DataDir::open(DATA_DIR).await.unwrap();
    let shard_of = |id: storage::types::LogId| (id.0 % u64::from(shards)) as u32;
    match begin_reshard(&data, &large_options(), &catalog(specs), shards, shard_of).await {
        Err(error) if error.is_no_space() => false,
        result => {
            result.unwrap();
            true
        }
    }
}

#[test]
fn interrupted_reshard_resumes_with_any_shard_count_after_full_disk() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    let (mut moved, mut rejected) = (0, 0);
    for seed in 0..8 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        let start_with = |shards: u32, interrupt: bool| {
            let (specs, served) = (specs.clone(), Rc::new(Cell::new(false)));
            let result_tx = served.clone();
            run_on(&simulation, machine, || async move {
                let done = if interrupt {
                    try_begin_reshard(&specs, shards).await
                } else {
                    reshard_and_open(&specs, shards).await
                };
                result_tx.set(done);
            });
            simulation.kill(machine);
            served.get()
        };
        let first = specs.clone();
        run_on(&simulation, machine, || async move {
            let data = DataDir::open(DATA_DIR).await.unwrap();
            reshard(&data, &large_options(), &catalog(&first), 1, |_| 0).await.unwrap();
            let (store, _) = open(large_options(), &first).await;
            for spec in first.iter() {
                let log = store.create_log(spec.clone()).unwrap();
                append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            }
        });
        simulation.kill(machine);
        assert!(start_with(2, true));
        // Depending on the seed, there is space for zero, one or two more shards.
        simulation.set_capacity(machine, simulation.used(machine) + seed * (6 << 20));
        let is_moved = start_with(4, seed % 2 == 0);
        moved += u32::from(is_moved);
        rejected += u32::from(!is_moved);
        if seed % 3 == 0 {
            simulation.set_capacity(machine, u64::MAX);
            assert!(start_with(4, false), "seed {seed}");
        }
        assert!(start_with(1 + (seed % 2) as u32, false), "seed {seed}, moved: {is_moved}");
    }
    assert!(moved > 2 && rejected > 2, "{moved} reshards succeeded, {rejected} failed");
}

/// Enough producers that their state exceeds the default size of a checkpoint slot.
const MANY_PRODUCERS: i64 = 80_000;

/// Appends one batch from each of [`MANY_PRODUCERS`] producers.
async fn append_from_many_producers(store: &Store, log: &Log) {
    let mut last = None;
    for id in 0..MANY_PRODUCERS {
        // Widely spaced IDs take more space in a checkpoint.
        last = Some(stage_admitted(store, log, &producer_batch(id << 40, 0)).await);
    }
    log.wait_durable(last.unwrap().ticket).await.unwrap();
}

#[test]
fn checkpoints_succeed_on_full_disk_after_producer_surge() {
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let is_full = Rc::new(Cell::new(false));
    let (is_full_rx, appended) = (is_full.clone(), Rc::new(Cell::new(false)));
    let appended_tx = appended.clone();
    let ended = Rc::new(Cell::new(false));
    let end = ended.clone();
    simulation.start(machine, move || async move {
        let file = 64 << 20;
        let large =
            StoreOptions { commit_log_bytes: 4 * file, ring_first_file_bytes: file, ..large_options() };
        let (store, _) = open(large, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        append_from_many_producers(&store, &log).await;
        // Give the store time to reserve space.
        reactor::sleep(Duration::from_secs(3)).await;
        assert_eq!(store.stats().checkpoints, 0, "no checkpoint should contain the producers yet");
        appended_tx.set(true);
        while !is_full_rx.get() {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        for round in 1..12 {
            log.delete_records(Offset(round)).await.unwrap();
            let checkpoints = store.stats().checkpoints;
            let _ = store.checkpoint().await;
            assert!(store.stats().checkpoints > checkpoints, "round {round}");
        }
        end.set(true);
    });
    let until = |flag: &Cell<bool>| {
        let deadline = reactor::now() + Duration::from_secs(60);
        assert!(simulation.run_until(deadline, || flag.get()), "{}", simulation.last_events());
    };
    until(&appended);
    simulation.set_noisy_neighbor(machine, true);
    is_full.set(true);
    until(&ended);
}

#[test]
fn reshard_without_enough_space_allocates_little() {
    const FREE: u64 = 1 << 20;
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1), spec(2)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let all_specs = specs.clone();
    run_on(&simulation, machine, || async move {
        let data = DataDir::open(DATA_DIR).await.unwrap();
        reshard(&data, &large_options(), &catalog(&all_specs), 2, |id| (id.0 % 2) as u32).await.unwrap();
        for spec in all_specs.iter() {
            let shard = (spec.id.0 % 2) as u32;
            let (store, _) = open(StoreOptions { shard, ..large_options() }, &all_specs).await;
            let log = store.create_log(spec.clone()).unwrap();
            append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            if shard == 1 {
                append_from_many_producers(&store, &log).await;
            }
            reactor::sleep(Duration::from_secs(3)).await;
            store.close().await.unwrap();
        }
    });
    simulation.kill(machine);
    let used = simulation.used(machine);
    simulation.set_capacity(machine, used + FREE);
    let served = Rc::new(Cell::new(true));
    let (result_tx, all_specs) = (served.clone(), specs.clone());
    run_on(&simulation, machine, || async move { result_tx.set(reshard_and_open(&all_specs, 1).await) });
    assert!(!served.get(), "resharding should fail for lack of space");
    let taken = simulation.used(machine) - used;
    assert!(taken < FREE / 2, "{taken} of {FREE} free bytes were allocated");
}

#[test]
fn checkpoint_files_shrink_after_producers_are_deleted() {
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1), spec(2)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let largest_slot = || {
        let files = simulation.files(machine).into_iter();
        files.filter(|(path, _)| path.contains("/checkpoint-")).map(|(_, bytes)| bytes).max().unwrap()
    };
    let both = specs.clone();
    run_on(&simulation, machine, || async move {
        let (store, _) = open(large_options(), &both).await;
        let log = store.create_log(both[0].clone()).unwrap();
        append_from_many_producers(&store, &log).await;
        reactor::sleep(Duration::from_secs(3)).await;
        for round in 1..6 {
            log.delete_records(Offset(round)).await.unwrap();
            store.checkpoint().await.unwrap();
        }
        store.delete_log(both[0].id).await.unwrap();
        store.close().await.unwrap();
    });
    assert!(largest_slot() > 1 << 20);
    let used = simulation.used(machine);
    for _ in 0..3 {
        let all_specs = specs.clone();
        run_on(&simulation, machine, || async move {
            let (store, _) = open(large_options(), &all_specs[1..]).await;
            store.close().await.unwrap();
        });
    }
    assert!(largest_slot() < 64 << 10, "{} bytes", largest_slot());
    assert!(simulation.used(machine) + (24 << 20) < used, "the reserved space was not released");
}

#[test]
fn inode_exhaustion_rejects_only_appends_that_need_new_files() {
    const LOGS: u64 = 1200;
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=LOGS).map(spec).collect());
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let step = Rc::new(Cell::new(0));
    let (reached, all) = (step.clone(), specs.clone());
    simulation.start(machine, move || async move {
        let (store, _) = open(large_options(), &all).await;
        let old = store.create_log(all[0].clone()).unwrap();
        append(&store, &old, &batch(&value(1, 9000))).await;
        store.checkpoint().await.unwrap();
        reached.set(1);
        while reached.get() == 1 {
            reactor::sleep(Duration::from_millis(10)).await;
        }
        let record = batch(&value(2, 50));
        // This log has no file yet, but an inode is reserved for it.
        let reserved = store.create_log(all[1].clone()).unwrap();
        append(&store, &reserved, &record).await;
        let mut accepted = 0;
        for spec in &all[2..] {
            let log = store.create_log(spec.clone()).unwrap();
            store.admit(record.len(), Weight::Light).await.unwrap();
            match stage(&log, &record) {
                Ok(_) => accepted += 1,
                Err(error) => assert_eq!(error, StageError::NoSpace),
            }
            // Logs that need no new file are unaffected, even though the commit log wraps more than once.
            append(&store, &old, &batch(&value(3, 100_000))).await;
            append(&store, &reserved, &record).await;
            assert!(!store.stats().no_space, "after {accepted} new logs");
        }
        assert!(accepted > 50, "only {accepted} new logs were accepted");
        store.checkpoint().await.expect("there should be inodes for all accepted logs");
        assert!(store.stats().low_inodes && !store.stats().no_space);
        // Deleting logs frees inodes immediately.
        for spec in &all[2..] {
            store.delete_log(spec.id).await.unwrap();
        }
        reactor::sleep(Duration::from_secs(2)).await;
        assert!(!store.stats().low_inodes);
        append(&store, &store.create_log(spec(5_000)).unwrap(), &record).await;
        reached.set(3);
        while reached.get() == 3 {
            reactor::sleep(Duration::from_millis(10)).await;
        }
        reactor::sleep(Duration::from_secs(2)).await;
        assert!(!store.stats().low_inodes);
        append(&store, &store.create_log(spec(5_001)).unwrap(), &record).await;
        reached.set(5);
    });
    let until = |target: i32| {
        let deadline = reactor::now() + Duration::from_secs(600);
        assert!(simulation.run_until(deadline, || step.get() == target), "{}", simulation.last_events());
    };
    until(1);
    simulation.set_files_max(machine, 1000);
    step.set(2);
    until(3);
    simulation.set_files_max(machine, 10_000);
    step.set(4);
    until(5);
}
