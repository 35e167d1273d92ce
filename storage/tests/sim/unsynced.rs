//! Tests startup from state that the previous process wrote but never synced, with a power cut at each step
//! of that startup.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Simulation};
use reactor::{Priority, spawn};
use storage::types::{LogId, Offset};
use storage::{Catalog, DirectIo, LogConfig, LogSpec, Store, StoreOptions, Weight};

use crate::commit_log_growth::{append, batch, open_with, stage_now, try_open};

/// Records appended before the fault.
const RECORDS: i64 = 5;
/// An upper bound on the number of syncs during startup.
const STARTUP_SYNCS_MAX: u64 = 24;
const SEEDS: u64 = 4;

/// Enough logs that a checkpoint spans several blocks.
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

/// Runs the simulation until `condition` holds.
fn until(simulation: &Simulation, condition: impl FnMut() -> bool) {
    assert!(
        simulation.run_until(reactor::now() + Duration::from_secs(60), condition),
        "timed out waiting for the condition"
    );
}

/// Runs an incarnation that is killed after the sync of its second checkpoint fails. That checkpoint remains
/// readable from the page cache.
fn leave_unsynced_checkpoint(simulation: &Simulation, machine: MachineId) {
    let (appended, resume) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (appended_tx, resume_rx) = (appended.clone(), resume.clone());
    simulation.start(machine, move || async move {
        let store = open().await.expect("open new store");
        let log = store.create_log(spec()).expect("store should be open");
        for _ in 0..RECORDS {
            append(&store, &log, 5_000).await;
        }
        for id in 2..=LOGS {
            let log = store.create_log(spec_of(id)).expect("store should be open");
            append(&store, &log, 100).await;
        }
        appended_tx.set(true);
        while !resume_rx.get() {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        spawn(Priority::Latency, "checkpoint", async move { store.checkpoint().await }).await.ok();
    });
    until(simulation, || appended.get());
    let path = "/checkpoint-".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Sync, path, errno: 5, after: 0, times: 1 });
    resume.set(true);
    until(simulation, || simulation.disk_stats(machine).failed > 0);
    simulation.kill(machine);
    simulation.heal(machine);
}

/// Cuts the power after `syncs` syncs of a startup, then starts again. Returns the error of that second
/// startup, if any.
fn power_cut_during_startup(simulation: &Simulation, machine: MachineId, syncs: u64) -> Option<String> {
    let before = simulation.disk_stats(machine).syncs;
    simulation.start(machine, || async {
        let store = open().await.expect("open from the page cache");
        std::future::pending::<()>().await;
        drop(store);
    });
    until(simulation, || simulation.disk_stats(machine).syncs >= before + syncs);
    simulation.power_cut(machine);
    let found = Rc::new(RefCell::new(None));
    let result_tx = found.clone();
    simulation.start(machine, move || async move {
        let opened =
            open().await.map(|store| store.create_log(spec()).expect("store should be open").end_offset());
        *result_tx.borrow_mut() = Some(opened);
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

/// Runs a startup in which a checkpoint sync fails after `after` successful ones. Returns `false` if the
/// startup succeeded because it needs fewer.
fn fail_startup(simulation: &Simulation, machine: MachineId, after: u64) -> bool {
    let path = "/checkpoint-".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Sync, path, errno: 5, after, times: 1 });
    let has_failed = Rc::new(Cell::new(None));
    let result_tx = has_failed.clone();
    simulation.start(machine, move || async move { result_tx.set(Some(open().await.is_err())) });
    until(simulation, || has_failed.get().is_some());
    simulation.kill(machine);
    simulation.heal(machine);
    has_failed.get() == Some(true)
}

/// Cuts the power during startups that follow a startup with a failed checkpoint sync. Returns the resulting
/// errors, and how many of the preceding startups actually failed.
fn errors_after_failed_startups(injected_bug: Option<InjectedBug>) -> (Vec<String>, u64) {
    let (mut errors, mut failed) = (Vec::new(), 0);
    for (after, syncs) in (0..3).flat_map(|after| (1..=STARTUP_SYNCS_MAX).map(move |syncs| (after, syncs))) {
        let simulation = Simulation::new(Options::new(after * STARTUP_SYNCS_MAX + syncs));
        if let Some(bug) = injected_bug {
            simulation.inject_bug(bug);
        }
        let machine = simulation.machine(u64::MAX, None);
        leave_unsynced_checkpoint(&simulation, machine);
        failed += u64::from(fail_startup(&simulation, machine, after));
        errors.extend(power_cut_during_startup(&simulation, machine, syncs));
    }
    (errors, failed)
}

/// After a failed sync, the kernel marks the pages as clean, so syncing again would falsely succeed. The data
/// has to be rewritten.
#[test]
fn startup_after_failed_checkpoint_sync_survives_power_loss() {
    let (errors, failed) = errors_after_failed_startups(None);
    assert_eq!(errors, Vec::<String>::new());
    assert!(failed >= 2 * STARTUP_SYNCS_MAX, "only {failed} startups failed");
    let (errors, _) = errors_after_failed_startups(Some(InjectedBug::CachedCheckpointTrusted));
    assert!(!errors.is_empty(), "the injected bug was not detected");
}

fn startup_errors(injected_bug: Option<InjectedBug>) -> Vec<String> {
    let mut errors = Vec::new();
    for (seed, syncs) in (0..SEEDS).flat_map(|seed| (1..=STARTUP_SYNCS_MAX).map(move |syncs| (seed, syncs))) {
        let simulation = Simulation::new(Options::new(seed * STARTUP_SYNCS_MAX + syncs));
        if let Some(bug) = injected_bug {
            simulation.inject_bug(bug);
        }
        let machine = simulation.machine(u64::MAX, None);
        leave_unsynced_checkpoint(&simulation, machine);
        errors.extend(power_cut_during_startup(&simulation, machine, syncs));
    }
    errors
}

#[test]
fn startup_from_unsynced_checkpoint_survives_power_loss() {
    assert_eq!(startup_errors(None), Vec::<String>::new());
    assert!(
        !startup_errors(Some(InjectedBug::CachedCheckpointTrusted)).is_empty(),
        "the injected bug was not detected"
    );
}

#[test]
fn checkpoint_file_is_not_reused_after_failed_sync() {
    for (seed, errno) in (0..8).flat_map(|seed| [(seed, 5), (seed, 28)]) {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        simulation.set_loses_new_blocks(machine, true);
        let step = Rc::new(Cell::new(0));
        let current_step = step.clone();
        simulation.start(machine, move || async move {
            let (store, logs) = open_with(LOGS, LogConfig::default()).await;
            for log in &logs {
                append(&store, log, 100).await;
            }
            current_step.set(1);
            while current_step.get() == 1 {
                reactor::sleep(Duration::from_millis(1)).await;
            }
            // The first checkpoint follows the startup checkpoint in its file. The second goes to the other
            // file, the third follows it, and the fourth replaces the first.
            for fails in [true, false, true, false] {
                // After `ENOSPC`, the checkpoint is retried immediately in the other file.
                assert_eq!(store.checkpoint().await.is_err(), fails && errno == 5);
            }
            // The following commit refers to the last checkpoint.
            while store.stats().no_space {
                reactor::sleep(Duration::from_millis(100)).await;
            }
            append(&store, &logs[0], 100).await;
            current_step.set(3);
            std::future::pending::<()>().await;
        });
        until(&simulation, || step.get() == 1);
        for after in [0, 1] {
            let path = "/checkpoint-".to_owned();
            simulation.fail(machine, Fault { on: FaultOp::Sync, path, errno, after, times: 1 });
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

/// Returns the number of records that were acknowledged before a commit log sync failed but are missing after
/// a power cut.
fn records_lost_after_failed_sync(seed: u64, injected_bug: Option<InjectedBug>) -> i64 {
    const LOGS: u64 = 8;
    let simulation = Simulation::new(Options::new(seed));
    if let Some(bug) = injected_bug {
        simulation.inject_bug(bug);
    }
    let machine = simulation.machine(u64::MAX, None);
    let options = || StoreOptions { direct: DirectIo::Off, ..StoreOptions::new(Path::new("/data"), 0) };
    let acknowledged = Rc::new(RefCell::new([0; LOGS as usize]));
    let (count, begun, failed) = (acknowledged.clone(), Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (begin, fail) = (begun.clone(), failed.clone());
    simulation.start(machine, move || async move {
        let (store, logs) = try_open(options(), LOGS, LogConfig::default()).await.expect("open new store");
        begin.set(true);
        for (index, log) in logs.into_iter().enumerate() {
            let (store, count, fail) = (store.clone(), count.clone(), fail.clone());
            spawn(Priority::Latency, "append", async move {
                let bytes = batch(300_000);
                while store.admit(bytes.len(), Weight::Heavy).await.is_ok() {
                    let Ok(staged) = stage_now(&log, &bytes) else { break };
                    if log.wait_durable(staged.ticket).await.is_err() {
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
    simulation.fail(machine, Fault { on: FaultOp::Sync, path, errno: 5, after: 10, times: 1 });
    until(&simulation, || failed.get());
    simulation.power_cut(machine);
    simulation.heal(machine);
    let found = Rc::new(Cell::new(None));
    let result_tx = found.clone();
    simulation.start(machine, move || async move {
        let acknowledged_ends = acknowledged.take();
        // Startup fails if it detects missing records, which counts as losing all of them.
        let lost = match try_open(options(), LOGS, LogConfig::default()).await {
            Ok((_, logs)) => logs
                .iter()
                .zip(acknowledged_ends)
                .map(|(log, acknowledged_end)| (acknowledged_end - log.end_offset().0).max(0))
                .sum(),
            Err(_) => acknowledged_ends.iter().sum(),
        };
        result_tx.set(Some(lost));
    });
    until(&simulation, || found.get().is_some());
    found.get().unwrap_or_default()
}

/// With buffered I/O, the kernel may report a write error to a different sync than the one that covered the
/// data.
#[test]
fn failed_sync_loses_no_acknowledged_commit() {
    let lost =
        |injected_bug| (0..40).map(|seed| records_lost_after_failed_sync(seed, injected_bug)).sum::<i64>();
    assert_eq!(lost(None), 0);
    assert!(lost(Some(InjectedBug::ConcurrentSyncsHideError)) > 0, "the injected bug was not detected");
}
