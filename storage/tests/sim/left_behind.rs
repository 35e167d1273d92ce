//! Files that segments leave behind go by themselves: soon when there is no space, and also from a store that nobody uses.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{MachineId, Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::DOOMED_KEPT_MS_MAX;
use storage::types::LogId;
use storage::{LogConfig, Store};

use crate::growth::{append, open, open_with, stage};
use crate::model::Model;

/// Free bytes below which a store with its defaults takes no appends, and a little less.
const TOO_LITTLE: u64 = 60 << 20;
/// Beside the time for which such files may be kept: until the store looks, and for checkpoints on a disk that is slow at times.
const TO_REMOVE: Duration = Duration::from_secs(5);

/// Generations of compacted segments begin here.
const COMPACTED: u32 = 1_000_000_000;

/// How long such files may stay.
pub(crate) fn longest() -> Duration {
    Duration::from_millis(DOOMED_KEPT_MS_MAX.get()) + TO_REMOVE
}

/// Files of segments that no log has any more. `all_deleted`: every log without records has been asked to leave its last segment.
pub(crate) fn of_logs(files: &[(String, u64)], model: &Model, all_deleted: bool) -> Vec<String> {
    let mut logs: BTreeMap<(u64, &str), BTreeSet<(i64, u32)>> = BTreeMap::new();
    for (path, _) in files {
        let Some((folder, name)) = path.strip_prefix("/data/topics/").and_then(|rest| rest.split_once('/'))
        else {
            continue;
        };
        let id = folder.rsplit('-').next().and_then(|id| u64::from_str_radix(id, 16).ok());
        let stem = name.split('.').next().expect("a name");
        let (base, generation) = stem.split_once('-').unwrap_or((stem, "0"));
        let base = base.parse().ok().zip(generation.parse().ok());
        logs.entry((id.expect("a log's folder"), folder))
            .or_default()
            .insert(base.expect("a segment's file"));
    }
    let mut left = Vec::new();
    for ((id, folder), bases) in logs {
        let log = model.live.get(&id);
        if log.is_some_and(|log| log.offline || log.truncating.is_some()) {
            continue;
        }
        let next = bases.iter().skip(1).map(|(next, _)| Some(*next)).chain([None]);
        for ((base, generation), next) in bases.iter().zip(next) {
            let is_cut = log.is_some_and(|log| *base >= log.end())
                || bases.iter().any(|(other, newer)| {
                    // A compacted segment takes the place of those from its base on, a cut of all behind it.
                    newer > generation && (other == base || (other < base && *newer < COMPACTED))
                });
            let is_left = log.is_none_or(|log| match next {
                Some(next) => next <= log.start,
                None => all_deleted && *base < log.start && log.start == log.end(),
            });
            if is_left || is_cut {
                left.push(format!("{folder}/{base}"));
            }
        }
    }
    left
}

/// A machine with a store of one log with 3 MB in its segment, all of it deleted, and perhaps another record.
fn with_everything_deleted(simulation: &Simulation, another: bool) -> MachineId {
    let machine = simulation.machine(u64::MAX, None);
    let deleted = Rc::new(Cell::new(false));
    let done = deleted.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        for _ in 0..30 {
            append(&store, &log, 100_000).await;
        }
        store.checkpoint().await.expect("the disk is well");
        log.delete_records(log.end_offset()).await.expect("it serves");
        if another {
            append(&store, &log, 100).await;
        }
        done.set(true);
        sleep(Duration::from_secs(600)).await;
        drop(store);
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || deleted.get()));
    machine
}

fn has_segments(simulation: &Simulation, machine: MachineId) -> bool {
    let files = simulation.files(machine);
    files.iter().any(|(path, _)| crate::has_extension(path, "log") && path.contains("/topics/"))
}

fn goes_within(simulation: &Simulation, machine: MachineId, seconds: u64) -> bool {
    assert!(has_segments(simulation, machine));
    simulation.run_until(reactor::now() + Duration::from_secs(seconds), || false);
    !has_segments(simulation, machine)
}

#[test]
fn deleted_records_leave_the_disk_of_an_idle_store() {
    let simulation = Simulation::new(Options::new(1));
    let machine = with_everything_deleted(&simulation, false);
    assert!(goes_within(&simulation, machine, 15));
}

#[test]
fn deleted_records_leave_a_disk_without_space_at_once() {
    let simulation = Simulation::new(Options::new(1));
    let machine = with_everything_deleted(&simulation, false);
    simulation.set_capacity(machine, simulation.used(machine) + TOO_LITTLE);
    assert!(goes_within(&simulation, machine, 3));
}

#[test]
fn deleted_records_leave_the_disk_after_a_kill_whether_or_not_others_followed() {
    for another in [false, true] {
        let simulation = Simulation::new(Options::new(1));
        let machine = with_everything_deleted(&simulation, another);
        simulation.kill(machine);
        simulation.start(machine, || async {
            let _store: Store = open().await.0;
            sleep(Duration::from_secs(600)).await;
        });
        assert!(goes_within(&simulation, machine, 15), "another record: {another}");
    }
}

#[test]
fn the_files_of_a_deleted_log_do_not_wait_for_a_checkpoint() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let (begun, written) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (begins, ends) = (begun.clone(), written.clone());
    simulation.start(machine, move || async move {
        let (store, logs) = open_with(2, LogConfig { segment_bytes: 100, ..LogConfig::default() }).await;
        append(&store, &logs[1], 50).await;
        store.checkpoint().await.expect("the disk is well");
        for _ in 0..2_000 {
            stage(&store, &logs[0], 50).await;
        }
        append(&store, &logs[0], 50).await;
        let writes = store.clone();
        spawn(Priority::Latency, "checkpoint", async move {
            writes.checkpoint().await.expect("the disk is well");
            ends.set(true);
        })
        .detach();
        sleep(Duration::from_millis(50)).await;
        begins.set(true);
        store.delete_log(LogId(2)).await.expect("the disk is well");
    });
    let there = || simulation.files(machine).iter().any(|(path, _)| path.contains("0000000000000002/"));
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || begun.get()) && there());
    simulation.run_until(reactor::now() + Duration::from_millis(50), || false);
    assert!(!there() && !written.get());
}
