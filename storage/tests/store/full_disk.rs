//! A disk that others keep full: whatever becomes free is theirs at once.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{MachineId, Options, Simulation};
use storage::types::Offset;
use storage::{DataDir, Log, LogSpec, StageError, Store, StoreOptions, Weight, begin_move, place_anew};

use crate::support::*;

const FOLDER: &str = "/data";

fn roomy() -> StoreOptions {
    StoreOptions {
        commit_log_bytes: 32 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        dirty_bytes: 16 << 20,
        ..options(Path::new(FOLDER))
    }
}

/// A machine of which a shard has these logs, each with a batch, and space for its checkpoints.
fn machine_with(simulation: &Simulation, specs: &Rc<Vec<LogSpec>>) -> MachineId {
    let machine = simulation.machine(u64::MAX, None);
    let specs = specs.clone();
    on(simulation, machine, || async move {
        let (store, _) = open(roomy(), &specs).await;
        for spec in specs.iter() {
            let log = store.create_log(spec.clone()).unwrap();
            stage_admitted(&store, &log, &batch(&value(spec.id.0, 50))).await;
        }
        let last = store.create_log(specs[0].clone()).unwrap();
        append(&store, &last, &batch(&value(1, 50))).await;
    });
    machine
}

/// A start, some deletions, checkpoints, and an end without warning, over and over.
fn live_on_a_full_disk(simulation: &Simulation, machine: MachineId, specs: &Rc<Vec<LogSpec>>) {
    for life in 0..8 {
        if life % 3 == 2 {
            simulation.power_cut(machine);
        } else {
            simulation.kill(machine);
        }
        let specs = specs.clone();
        on(simulation, machine, || async move {
            let live = &specs[life..];
            let (store, _) = open(roomy(), live).await;
            let log = store.create_log(live[live.len() - 1].clone()).unwrap();
            assert_eq!(read_all(&log, 20_000).await.len(), 1, "life {life}");
            store.delete_log(live[0].id).await.unwrap();
            // Logs that are not in segments cannot get there; what is deleted is gone all the same.
            let checkpoints = store.stats().checkpoints;
            for _ in 0..3 {
                let _ = store.checkpoint().await;
            }
            // The store writes some of its own.
            assert!(store.stats().checkpoints >= checkpoints + 3, "life {life}");
        });
    }
}

#[test]
fn logs_that_write_much_once_take_little_more_of_the_disk_than_their_records() {
    const LOGS: u64 = 8;
    const BYTES: usize = 2 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    on(&simulation, machine, || async {
        let (store, _) = open(roomy(), &[]).await;
        for id in 1..=LOGS {
            let config = storage::LogConfig::default();
            let log = store.create_log(spec_with(id, config)).unwrap();
            append(&store, &log, &batch(&value(id, BYTES))).await;
            store.checkpoint().await.unwrap();
        }
    });
    let others = roomy().commit_log_bytes + (8 << 20);
    let used = simulation.used(machine);
    assert!(used < others + LOGS * BYTES as u64 * 13 / 10, "{used}");
}

#[test]
fn a_shard_starts_and_writes_checkpoints_while_others_take_every_free_block() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = machine_with(&simulation, &specs);
        simulation.set_neighbour(machine, true);
        live_on_a_full_disk(&simulation, machine, &specs);
    }
}

#[test]
fn checkpoints_that_outgrow_their_slots_on_a_full_disk_take_the_reserves() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=7_000).map(spec).collect());
    let simulation = Simulation::new(Options::new(1));
    let machine = machine_with(&simulation, &specs);
    simulation.set_neighbour(machine, true);
    live_on_a_full_disk(&simulation, machine, &specs);
    let files = simulation.files(machine);
    let slots: Vec<u64> =
        files.iter().filter(|(path, _)| path.contains("/checkpoint-")).map(|(_, bytes)| *bytes).collect();
    assert!(slots.len() == 2 && slots.iter().all(|bytes| *bytes > 1 << 20), "they are no longer: {slots:?}");
}

#[test]
fn first_records_of_very_many_logs_leave_room_for_a_start_however_little_is_free() {
    let long = |id: u64| LogSpec { name: format!("{id:0>249}-0"), ..spec(id) };
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=6_000).map(long).collect());
    let mut taken = Vec::new();
    for free_mib in [2, 28] {
        let simulation = Simulation::new(Options::new(free_mib));
        let machine = machine_with(&simulation, &Rc::new(specs[..1].to_vec()));
        simulation.kill(machine);
        simulation
            .set_capacity(machine, simulation.used(machine) + roomy().free_bytes_min + (free_mib << 20));
        let (all, count) = (specs.clone(), Rc::new(Cell::new(0)));
        let counted = count.clone();
        on(&simulation, machine, || async move {
            let (store, _) = open(roomy(), &all[..1]).await;
            let logs: Vec<Log> =
                all[1..].iter().map(|spec| store.create_log(spec.clone()).unwrap()).collect();
            let staged: Vec<_> = logs.iter().filter_map(|log| stage(log, &batch(b"x")).ok()).collect();
            for staged in &staged {
                logs[0].durable(staged.ticket).await.unwrap();
            }
            counted.set(staged.len());
            // Less than between two looks of housekeeping.
            reactor::sleep(Duration::from_millis(200)).await;
        });
        simulation.set_neighbour(machine, true);
        for _ in 0..2 {
            simulation.kill(machine);
            let (all, count) = (specs.clone(), count.get());
            on(&simulation, machine, || async move {
                assert_eq!(open(roomy(), &all).await.1.logs, 1 + count);
            });
        }
        taken.push(count.get());
    }
    assert!(taken[0] < specs.len() / 2 && taken[1] == specs.len() - 1, "{taken:?}");
}

/// Lays the folder out for so many shards, and opens them; false if the disk refused that.
async fn serve(specs: &[LogSpec], shards: u32) -> bool {
    let data = DataDir::open(FOLDER).await.unwrap();
    let place = |id: storage::types::LogId| (id.0 % u64::from(shards)) as u32;
    match place_anew(&data, &roomy(), &catalog(specs), shards, place).await {
        Err(error) if error.is_no_space() => return false,
        placed => placed.unwrap(),
    };
    for shard in 0..shards {
        let (store, _) = open(StoreOptions { shard, ..roomy() }, specs).await;
        for spec in specs.iter().filter(|spec| place(spec.id) == shard) {
            let log = store.create_log(spec.clone()).unwrap();
            assert_eq!(read_all(&log, 20_000).await.len(), 1);
        }
    }
    true
}

#[test]
fn very_many_new_segments_leave_room_for_a_start() {
    const SEGMENTS: i64 = 40_000;
    let config = storage::LogConfig { segment_bytes: 1, ..storage::LogConfig::default() };
    let specs = Rc::new(vec![spec_with(1, config)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = machine_with(&simulation, &specs);
    simulation.kill(machine);
    let all = specs.clone();
    on(&simulation, machine, || async move {
        let (store, _) = open(roomy(), &all).await;
        let (log, tiny) = (store.create_log(all[0].clone()).unwrap(), batch(b"x"));
        let last = (2..SEGMENTS).map(|_| stage(&log, &tiny).unwrap()).last().unwrap();
        log.durable(last.ticket).await.unwrap();
        // Less than between two looks of housekeeping.
        reactor::sleep(Duration::from_millis(200)).await;
    });
    simulation.set_neighbour(machine, true);
    for _ in 0..3 {
        simulation.kill(machine);
        let all = specs.clone();
        on(&simulation, machine, || async move {
            let (store, _) = open(roomy(), &all).await;
            assert_eq!(store.create_log(all[0].clone()).unwrap().end_offset(), Offset(SEGMENTS));
        });
    }
}

#[test]
fn a_number_of_shards_that_a_full_disk_refuses_leaves_the_one_before() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    let (mut moved, mut refused) = (0, 0);
    for seed in 0..60 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        let life = |shards: u32| {
            let (specs, served) = (specs.clone(), Rc::new(Cell::new(false)));
            let tell = served.clone();
            on(&simulation, machine, || async move { tell.set(serve(&specs, shards).await) });
            simulation.kill(machine);
            served.get()
        };
        let first = specs.clone();
        on(&simulation, machine, || async move {
            let data = DataDir::open(FOLDER).await.unwrap();
            place_anew(&data, &roomy(), &catalog(&first), 1, |_| 0).await.unwrap();
            let (store, _) = open(roomy(), &first).await;
            for spec in first.iter() {
                let log = store.create_log(spec.clone()).unwrap();
                append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            }
        });
        simulation.kill(machine);
        // As much room as may or may not do for another shard, which the first try takes.
        simulation.set_capacity(machine, simulation.used(machine) + seed * (512 << 10));
        let is_moved = life(2);
        moved += u32::from(is_moved);
        refused += u32::from(!is_moved);
        simulation.set_neighbour(machine, true);
        let mut shards = if is_moved { 2 } else { 1 };
        for _ in 0..3 {
            assert!(life(shards), "seed {seed}, {shards} shards, moved: {is_moved}");
            let other = 3 - shards;
            if life(other) {
                shards = other;
            }
        }
    }
    assert!(moved > 5 && refused > 5, "{moved} moved, {refused} refused");
}

/// Begins to lay the folder out for so many shards, and ends there as by a kill; false if the disk refused that.
async fn begin(specs: &[LogSpec], shards: u32) -> bool {
    let data = DataDir::open(FOLDER).await.unwrap();
    let place = |id: storage::types::LogId| (id.0 % u64::from(shards)) as u32;
    match begin_move(&data, &roomy(), &catalog(specs), shards, place).await {
        Err(error) if error.is_no_space() => false,
        begun => {
            begun.unwrap();
            true
        }
    }
}

#[test]
fn a_move_that_was_cut_short_goes_on_to_any_number_of_shards_after_a_full_disk_refused_more() {
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=20).map(spec).collect());
    let (mut moved, mut refused) = (0, 0);
    for seed in 0..8 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        let life = |shards: u32, begins_only: bool| {
            let (specs, served) = (specs.clone(), Rc::new(Cell::new(false)));
            let tell = served.clone();
            on(&simulation, machine, || async move {
                let done =
                    if begins_only { begin(&specs, shards).await } else { serve(&specs, shards).await };
                tell.set(done);
            });
            simulation.kill(machine);
            served.get()
        };
        let first = specs.clone();
        on(&simulation, machine, || async move {
            let data = DataDir::open(FOLDER).await.unwrap();
            place_anew(&data, &roomy(), &catalog(&first), 1, |_| 0).await.unwrap();
            let (store, _) = open(roomy(), &first).await;
            for spec in first.iter() {
                let log = store.create_log(spec.clone()).unwrap();
                append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            }
        });
        simulation.kill(machine);
        assert!(life(2, true));
        // What there is room for: nothing, one shard more, or both.
        simulation.set_capacity(machine, simulation.used(machine) + seed * (6 << 20));
        let is_moved = life(4, seed % 2 == 0);
        moved += u32::from(is_moved);
        refused += u32::from(!is_moved);
        if seed % 3 == 0 {
            simulation.set_capacity(machine, u64::MAX);
            assert!(life(4, false), "seed {seed}");
        }
        assert!(life(1 + (seed % 2) as u32, false), "seed {seed}, moved: {is_moved}");
    }
    assert!(moved > 2 && refused > 2, "{moved} moved, {refused} refused");
}

/// Producers whose state takes more in a checkpoint than a slot has for few.
const CROWD: i64 = 80_000;

/// Has each of them write to a log.
async fn write_as_crowd(store: &Store, log: &Log) {
    let mut last = None;
    for id in 0..CROWD {
        // Ids that lie far apart take more.
        last = Some(stage_admitted(store, log, &producer_batch(id << 40, 0)).await);
    }
    log.durable(last.unwrap().ticket).await.unwrap();
}

#[test]
fn checkpoints_go_on_when_a_crowd_of_producers_has_come_since_the_last_one() {
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let is_full = Rc::new(Cell::new(false));
    let (tell, has_come) = (is_full.clone(), Rc::new(Cell::new(false)));
    let told = has_come.clone();
    let ended = Rc::new(Cell::new(false));
    let end = ended.clone();
    simulation.start(machine, move || async move {
        let file = 64 << 20;
        let ring = StoreOptions { commit_log_bytes: 4 * file, ring_first_file_bytes: file, ..roomy() };
        let (store, _) = open(ring, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        write_as_crowd(&store, &log).await;
        // There is time to keep space.
        reactor::sleep(Duration::from_secs(3)).await;
        assert_eq!(store.stats().checkpoints, 0, "nothing is written of them yet");
        told.set(true);
        while !tell.get() {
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
    let until = |is_so: &Cell<bool>| {
        let patience = reactor::now() + Duration::from_secs(60);
        assert!(simulation.run_until(patience, || is_so.get()), "{}", simulation.last_events());
    };
    until(&has_come);
    simulation.set_neighbour(machine, true);
    is_full.set(true);
    until(&ended);
}

#[test]
fn a_hand_over_that_finds_too_little_space_takes_none() {
    const FREE: u64 = 1 << 20;
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1), spec(2)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let two = specs.clone();
    on(&simulation, machine, || async move {
        let data = DataDir::open(FOLDER).await.unwrap();
        place_anew(&data, &roomy(), &catalog(&two), 2, |id| (id.0 % 2) as u32).await.unwrap();
        for spec in two.iter() {
            let shard = (spec.id.0 % 2) as u32;
            let (store, _) = open(StoreOptions { shard, ..roomy() }, &two).await;
            let log = store.create_log(spec.clone()).unwrap();
            append(&store, &log, &batch(&value(spec.id.0, 50))).await;
            if shard == 1 {
                write_as_crowd(&store, &log).await;
            }
            reactor::sleep(Duration::from_secs(3)).await;
            store.close().await.unwrap();
        }
    });
    simulation.kill(machine);
    let used = simulation.used(machine);
    simulation.set_capacity(machine, used + FREE);
    let served = Rc::new(Cell::new(true));
    let (tell, one) = (served.clone(), specs.clone());
    on(&simulation, machine, || async move { tell.set(serve(&one, 1).await) });
    assert!(!served.get(), "there is room for the crowd");
    let taken = simulation.used(machine) - used;
    assert!(taken < FREE / 2, "{taken} bytes of {FREE} are taken");
}

#[test]
fn checkpoints_take_little_again_some_starts_after_a_crowd_of_producers_has_gone() {
    let specs: Rc<Vec<LogSpec>> = Rc::new(vec![spec(1), spec(2)]);
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let longest = || {
        let files = simulation.files(machine).into_iter();
        files.filter(|(path, _)| path.contains("/checkpoint-")).map(|(_, bytes)| bytes).max().unwrap()
    };
    let both = specs.clone();
    on(&simulation, machine, || async move {
        let (store, _) = open(roomy(), &both).await;
        let log = store.create_log(both[0].clone()).unwrap();
        write_as_crowd(&store, &log).await;
        reactor::sleep(Duration::from_secs(3)).await;
        for round in 1..6 {
            log.delete_records(Offset(round)).await.unwrap();
            store.checkpoint().await.unwrap();
        }
        store.delete_log(both[0].id).await.unwrap();
        store.close().await.unwrap();
    });
    assert!(longest() > 1 << 20);
    let used = simulation.used(machine);
    for _ in 0..3 {
        let left = specs.clone();
        on(&simulation, machine, || async move {
            let (store, _) = open(roomy(), &left[1..]).await;
            store.close().await.unwrap();
        });
    }
    assert!(longest() < 64 << 10, "{} bytes", longest());
    assert!(simulation.used(machine) + (24 << 20) < used, "their space is still taken");
}

#[test]
fn without_inodes_only_records_that_need_a_new_file_are_refused() {
    const LOGS: u64 = 1200;
    let specs: Rc<Vec<LogSpec>> = Rc::new((1..=LOGS).map(spec).collect());
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let step = Rc::new(Cell::new(0));
    let (reached, all) = (step.clone(), specs.clone());
    simulation.start(machine, move || async move {
        let (store, _) = open(roomy(), &all).await;
        let old = store.create_log(all[0].clone()).unwrap();
        append(&store, &old, &batch(&value(1, 9000))).await;
        store.checkpoint().await.unwrap();
        reached.set(1);
        while reached.get() == 1 {
            reactor::sleep(Duration::from_millis(10)).await;
        }
        let record = batch(&value(2, 50));
        // It has no file yet; one is kept for it.
        let known = store.create_log(all[1].clone()).unwrap();
        append(&store, &known, &record).await;
        let mut taken = 0;
        for spec in &all[2..] {
            let log = store.create_log(spec.clone()).unwrap();
            store.admit(record.len(), Weight::Light).await.unwrap();
            match stage(&log, &record) {
                Ok(_) => taken += 1,
                Err(error) => assert_eq!(error, StageError::NoSpace),
            }
            // Whoever needs no new file notices nothing, though the commit log is gone through more than once.
            append(&store, &old, &batch(&value(3, 100_000))).await;
            append(&store, &known, &record).await;
            assert!(!store.stats().no_space, "after {taken}");
        }
        assert!(taken > 50, "{taken} new ones were taken");
        store.checkpoint().await.expect("there are inodes for all that was taken");
        assert!(store.stats().few_inodes && !store.stats().no_space);
        // Who deletes makes room at once.
        for spec in &all[2..] {
            store.delete_log(spec.id).await.unwrap();
        }
        reactor::sleep(Duration::from_secs(2)).await;
        assert!(!store.stats().few_inodes);
        append(&store, &store.create_log(spec(5_000)).unwrap(), &record).await;
        reached.set(3);
        while reached.get() == 3 {
            reactor::sleep(Duration::from_millis(10)).await;
        }
        reactor::sleep(Duration::from_secs(2)).await;
        assert!(!store.stats().few_inodes);
        append(&store, &store.create_log(spec(5_001)).unwrap(), &record).await;
        reached.set(5);
    });
    let until = |wanted: i32| {
        let patience = reactor::now() + Duration::from_secs(600);
        assert!(simulation.run_until(patience, || step.get() == wanted), "{}", simulation.last_events());
    };
    until(1);
    simulation.set_files_max(machine, 1000);
    step.set(2);
    until(3);
    simulation.set_files_max(machine, 10_000);
    step.set(4);
    until(5);
}
