//! What a start goes on from although the process before has only written it, and a power cut at any step of that start.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::planted::Planted;
use reactor::sim::{Fault, MachineId, On, Options, Simulation};
use reactor::{Priority, spawn};
use storage::types::{LogId, Offset};
use storage::{Catalog, Direct, LogConfig, LogSpec, Store, StoreOptions, Weight};

use crate::growth::{append, batch, open_with, stage_now, try_open};

/// Records before anything goes wrong.
const RECORDS: i64 = 5;
/// Syncs of a start, and some more.
const STEPS: u64 = 24;
const SEEDS: u64 = 4;

/// So many that their records take several blocks of a checkpoint's file.
const LOGS: u64 = 60;

fn spec() -> LogSpec {
    spec_of(1)
}

fn spec_of(id: u64) -> LogSpec {
    LogSpec { id: LogId(id), name: format!("topic-{id}"), config: LogConfig::default() }
}

async fn open() -> Result<Store, storage::StorageError> {
    let live = (1..=LOGS).map(|id| (LogId(id), spec_of(id))).collect();
    let catalog = Catalog { live, issued_max: LogId(LOGS) };
    let small = 64 << 10;
    let options = StoreOptions {
        commit_log_bytes: 4 * small,
        ring_first_file_bytes: small,
        ring_file_bytes: small,
        ..StoreOptions::new(Path::new("/data"), 0)
    };
    Ok(Store::open(options, &catalog).await?.0)
}

/// Runs until something is so.
fn until(simulation: &Simulation, is_so: impl FnMut() -> bool) {
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), is_so), "it never is so");
}

/// A life that ends when the sync of its second checkpoint has failed: there is one that can be read, from the page cache.
fn leave_unsynced_checkpoint(simulation: &Simulation, machine: MachineId) {
    let (appended, goes_on) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (tell, told) = (appended.clone(), goes_on.clone());
    simulation.start(machine, move || async move {
        let store = open().await.expect("it is new");
        let log = store.create_log(spec()).expect("the store is open");
        for _ in 0..RECORDS {
            append(&store, &log, 5_000).await;
        }
        for id in 2..=LOGS {
            let log = store.create_log(spec_of(id)).expect("the store is open");
            append(&store, &log, 100).await;
        }
        tell.set(true);
        while !told.get() {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        spawn(Priority::Latency, "checkpoint", async move { store.checkpoint().await }).await.ok();
    });
    until(simulation, || appended.get());
    let path = "/checkpoint-".to_owned();
    simulation.fail(machine, Fault { on: On::Sync, path, errno: 5, after: 0, times: 1 });
    goes_on.set(true);
    until(simulation, || simulation.disk_stats(machine).failed > 0);
    simulation.kill(machine);
    simulation.heal(machine);
}

/// A start that loses the power after so many syncs, and then another; what that one is refused for.
fn cut_next_start(simulation: &Simulation, machine: MachineId, syncs: u64) -> Option<String> {
    let before = simulation.disk_stats(machine).syncs;
    simulation.start(machine, || async {
        let store = open().await.expect("everything can be read");
        std::future::pending::<()>().await;
        drop(store);
    });
    until(simulation, || simulation.disk_stats(machine).syncs >= before + syncs);
    simulation.power_cut(machine);
    let found = Rc::new(RefCell::new(None));
    let tell = found.clone();
    simulation.start(machine, move || async move {
        let opened = open().await.map(|store| store.create_log(spec()).expect("it is open").end_offset());
        *tell.borrow_mut() = Some(opened);
    });
    until(simulation, || found.borrow().is_some());
    match found.take()? {
        Ok(end) => {
            assert_eq!(end, Offset(RECORDS));
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

/// A start whose sync of a checkpoint fails, after so many that succeed; false if it has fewer.
fn fail_start(simulation: &Simulation, machine: MachineId, after: u64) -> bool {
    let path = "/checkpoint-".to_owned();
    simulation.fail(machine, Fault { on: On::Sync, path, errno: 5, after, times: 1 });
    let refused = Rc::new(Cell::new(None));
    let tell = refused.clone();
    simulation.start(machine, move || async move { tell.set(Some(open().await.is_err())) });
    until(simulation, || refused.get().is_some());
    simulation.kill(machine);
    simulation.heal(machine);
    refused.get() == Some(true)
}

/// Of starts that follow one whose sync of a checkpoint has failed; how many of these there were, too.
fn refusals_after_failed_starts(planted: Option<Planted>) -> (Vec<String>, u64) {
    let (mut refusals, mut failed) = (Vec::new(), 0);
    for (after, syncs) in (0..3).flat_map(|after| (1..=STEPS).map(move |syncs| (after, syncs))) {
        let simulation = Simulation::new(Options::new(after * STEPS + syncs));
        if let Some(bug) = planted {
            simulation.plant(bug);
        }
        let machine = simulation.machine(u64::MAX, None);
        leave_unsynced_checkpoint(&simulation, machine);
        failed += u64::from(fail_start(&simulation, machine, after));
        refusals.extend(cut_next_start(&simulation, machine, syncs));
    }
    (refusals, failed)
}

/// The kernel takes what a failed sync covered for written, and another sync alone would lie. What is written over is written.
#[test]
fn a_start_after_one_whose_sync_of_a_checkpoint_failed_may_lose_the_power_at_any_step() {
    let (refusals, failed) = refusals_after_failed_starts(None);
    assert_eq!(refusals, Vec::<String>::new());
    assert!(failed >= 2 * STEPS, "{failed} starts failed");
    let (refusals, _) = refusals_after_failed_starts(Some(Planted::CheckpointOfTheCache));
    assert!(!refusals.is_empty(), "the test meets no such start");
}

fn refusals(planted: Option<Planted>) -> Vec<String> {
    let mut refusals = Vec::new();
    for (seed, syncs) in (0..SEEDS).flat_map(|seed| (1..=STEPS).map(move |syncs| (seed, syncs))) {
        let simulation = Simulation::new(Options::new(seed * STEPS + syncs));
        if let Some(bug) = planted {
            simulation.plant(bug);
        }
        let machine = simulation.machine(u64::MAX, None);
        leave_unsynced_checkpoint(&simulation, machine);
        refusals.extend(cut_next_start(&simulation, machine, syncs));
    }
    refusals
}

#[test]
fn a_start_on_a_checkpoint_that_was_never_synced_may_lose_the_power_at_any_step() {
    assert_eq!(refusals(None), Vec::<String>::new());
    assert!(!refusals(Some(Planted::CheckpointOfTheCache)).is_empty(), "the test meets no such start");
}

#[test]
fn after_a_failed_sync_no_checkpoint_is_written_into_that_file_again() {
    for (seed, errno) in (0..8).flat_map(|seed| [(seed, 5), (seed, 28)]) {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        simulation.set_loses_new_blocks(machine, true);
        let step = Rc::new(Cell::new(0));
        let now = step.clone();
        simulation.start(machine, move || async move {
            let (store, logs) = open_with(LOGS, LogConfig::default()).await;
            for log in &logs {
                append(&store, log, 100).await;
            }
            now.set(1);
            while now.get() == 1 {
                reactor::sleep(Duration::from_millis(1)).await;
            }
            // The first one behind that of the start, the second in the other file, the third behind it, the fourth where the
            // first was.
            for fails in [true, false, true, false] {
                // Without space it is tried again at once, in the other file.
                assert_eq!(store.checkpoint().await.is_err(), fails && errno == 5);
            }
            // This commit names it.
            while store.stats().no_space {
                reactor::sleep(Duration::from_millis(100)).await;
            }
            append(&store, &logs[0], 100).await;
            now.set(3);
            std::future::pending::<()>().await;
        });
        until(&simulation, || step.get() == 1);
        for after in [0, 1] {
            let path = "/checkpoint-".to_owned();
            simulation.fail(machine, Fault { on: On::Sync, path, errno, after, times: 1 });
        }
        step.set(2);
        until(&simulation, || step.get() == 3);
        simulation.power_cut(machine);
        let end = step.clone();
        simulation.start(machine, move || async move {
            let (_store, logs) = open_with(LOGS, LogConfig::default()).await;
            assert!(logs.iter().all(|log| log.end_offset() >= Offset(1)));
            end.set(4);
        });
        until(&simulation, || step.get() == 4);
    }
}

/// Records that were acknowledged before a sync of the commit log failed, and are not there after a power cut.
fn lost_beside_a_failed_sync(seed: u64, planted: Option<Planted>) -> i64 {
    const LOGS: u64 = 8;
    let simulation = Simulation::new(Options::new(seed));
    if let Some(bug) = planted {
        simulation.plant(bug);
    }
    let machine = simulation.machine(u64::MAX, None);
    let options = || StoreOptions { direct: Direct::Off, ..StoreOptions::new(Path::new("/data"), 0) };
    let acknowledged = Rc::new(RefCell::new([0; LOGS as usize]));
    let (count, begun, failed) = (acknowledged.clone(), Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (begin, fail) = (begun.clone(), failed.clone());
    simulation.start(machine, move || async move {
        let (store, logs) = try_open(options(), LOGS, LogConfig::default()).await.expect("it is new");
        begin.set(true);
        for (index, log) in logs.into_iter().enumerate() {
            let (store, count, fail) = (store.clone(), count.clone(), fail.clone());
            spawn(Priority::Latency, "append", async move {
                let bytes = batch(300_000);
                while store.admit(bytes.len(), Weight::Heavy).await.is_ok() {
                    let Ok(staged) = stage_now(&log, &bytes) else { break };
                    if log.durable(staged.ticket).await.is_err() {
                        break;
                    }
                    count.borrow_mut()[index] = staged.last_offset.0 + 1;
                }
                fail.set(true);
            })
            .detach();
        }
        std::future::pending::<()>().await;
    });
    until(&simulation, || begun.get());
    let path = "/ring-".to_owned();
    simulation.fail(machine, Fault { on: On::Sync, path, errno: 5, after: 10, times: 1 });
    until(&simulation, || failed.get());
    simulation.power_cut(machine);
    simulation.heal(machine);
    let found = Rc::new(Cell::new(None));
    let tell = found.clone();
    simulation.start(machine, move || async move {
        let all = acknowledged.take();
        // A start that finds them missing is refused.
        let lost = match try_open(options(), LOGS, LogConfig::default()).await {
            Ok((_, logs)) => logs.iter().zip(all).map(|(log, all)| (all - log.end_offset().0).max(0)).sum(),
            Err(_) => all.iter().sum(),
        };
        tell.set(Some(lost));
    });
    until(&simulation, || found.get().is_some());
    found.get().unwrap_or_default()
}

/// Through the page cache the kernel tells one sync of what another was to write.
#[test]
fn a_sync_that_fails_takes_no_commit_along_that_was_acknowledged() {
    let lost = |planted| (0..40).map(|seed| lost_beside_a_failed_sync(seed, planted)).sum::<i64>();
    assert_eq!(lost(None), 0);
    assert!(lost(Some(Planted::SyncsBesideOthers)) > 0, "the test meets no such sync");
}
