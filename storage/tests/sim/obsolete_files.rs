//! Tests that the files of deleted segments are removed in the background: promptly on a full disk, and even
//! if the store is idle.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{MachineId, Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::DELETE_DELAY_MS_MAX;
use storage::types::LogId;
use storage::{LogConfig, Store};

use crate::commit_log_growth::{append, open, open_with, stage};
use crate::model::Model;

/// An amount of free space just below the default minimum for accepting appends.
const LOW_FREE_BYTES: u64 = 60 << 20;
/// Extra time allowed for the store's next maintenance pass and for checkpoints on an occasionally slow disk.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

/// The first generation number of compacted segments.
const FIRST_COMPACTED_GENERATION: u32 = 1_000_000_000;

/// Returns how long an obsolete file may remain on disk.
pub(crate) fn max_lifetime() -> Duration {
    Duration::from_millis(DELETE_DELAY_MS_MAX.get()) + REMOVAL_GRACE
}

/// Returns the handover files, and the segment files that no longer belong to any log. `all_deleted` means that
/// every empty log has been asked to drop its last segment too.
pub(crate) fn find(files: &[(String, u64)], model: &Model, all_deleted: bool) -> Vec<String> {
    let mut logs: BTreeMap<(u64, &str), BTreeSet<(i64, u32)>> = BTreeMap::new();
    for (path, _) in files {
        let Some((dir, name)) = path.strip_prefix("/data/topics/").and_then(|rest| rest.split_once('/'))
        else {
            continue;
        };
        let id = dir.rsplit('-').next().and_then(|id| u64::from_str_radix(id, 16).ok());
        let stem = name.split('.').next().expect("file stem");
        let (base, generation) = stem.split_once('-').unwrap_or((stem, "0"));
        let base = base.parse().ok().zip(generation.parse().ok());
        logs.entry((id.expect("log directory name"), dir))
            .or_default()
            .insert(base.expect("segment file name"));
    }
    let handover_files = files.iter().map(|(path, _)| path).filter(|path| path.contains("/handover-"));
    let mut obsolete: Vec<String> = handover_files.cloned().collect();
    for ((id, dir), bases) in logs {
        let log = model.live.get(&id);
        if log.is_some_and(|log| log.offline || log.truncating.is_some()) {
            continue;
        }
        let next = bases.iter().skip(1).map(|(next, _)| Some(*next)).chain([None]);
        for ((base, generation), next) in bases.iter().zip(next) {
            let is_superseded = log.is_some_and(|log| *base >= log.end())
                || bases.iter().any(|(other, newer)| {
                    // A compacted segment replaces older ones with the same base offset. A truncation also
                    // replaces all later ones.
                    newer > generation
                        && (other == base || (other < base && *newer < FIRST_COMPACTED_GENERATION))
                });
            let is_deleted = log.is_none_or(|log| match next {
                Some(next) => next <= log.start,
                None => all_deleted && *base < log.start && log.start == log.end(),
            });
            if is_deleted || is_superseded {
                obsolete.push(format!("{dir}/{base}"));
            }
        }
    }
    obsolete
}

/// Returns a machine with one log whose 3 MB of records are all deleted. With `append_more`, one further
/// record follows.
fn with_everything_deleted(simulation: &Simulation, append_more: bool) -> MachineId {
    let machine = simulation.machine(u64::MAX, None);
    let deleted = Rc::new(Cell::new(false));
    let done = deleted.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        for _ in 0..30 {
            append(&store, &log, 100_000).await;
        }
        store.checkpoint().await.expect("disk should be healthy");
        log.delete_records(log.end_offset()).await.expect("log should be online");
        if append_more {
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

fn segments_removed_within(simulation: &Simulation, machine: MachineId, seconds: u64) -> bool {
    assert!(has_segments(simulation, machine));
    simulation.run_until(reactor::now() + Duration::from_secs(seconds), || false);
    !has_segments(simulation, machine)
}

#[test]
fn idle_store_removes_deleted_segments() {
    let simulation = Simulation::new(Options::new(1));
    let machine = with_everything_deleted(&simulation, false);
    assert!(segments_removed_within(&simulation, machine, 15));
}

#[test]
fn full_disk_removes_deleted_segments_promptly() {
    let simulation = Simulation::new(Options::new(1));
    let machine = with_everything_deleted(&simulation, false);
    simulation.set_capacity(machine, simulation.used(machine) + LOW_FREE_BYTES);
    assert!(segments_removed_within(&simulation, machine, 3));
}

#[test]
fn deleted_segments_are_removed_after_kill() {
    for append_more in [false, true] {
        let simulation = Simulation::new(Options::new(1));
        let machine = with_everything_deleted(&simulation, append_more);
        simulation.kill(machine);
        simulation.start(machine, || async {
            let _store: Store = open().await.0;
            sleep(Duration::from_secs(600)).await;
        });
        assert!(segments_removed_within(&simulation, machine, 15), "with a further record: {append_more}");
    }
}

#[test]
fn log_deletion_does_not_wait_for_checkpoint() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let (delete_started, checkpoint_done) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (delete_started_tx, checkpoint_done_tx) = (delete_started.clone(), checkpoint_done.clone());
    simulation.start(machine, move || async move {
        let (store, logs) = open_with(2, LogConfig { segment_bytes: 100, ..LogConfig::default() }).await;
        append(&store, &logs[1], 50).await;
        store.checkpoint().await.expect("disk should be healthy");
        for _ in 0..2_000 {
            stage(&store, &logs[0], 50).await;
        }
        append(&store, &logs[0], 50).await;
        let checkpointing_store = store.clone();
        spawn(Priority::Latency, "checkpoint", async move {
            checkpointing_store.checkpoint().await.expect("disk should be healthy");
            checkpoint_done_tx.set(true);
        })
        .detach();
        sleep(Duration::from_millis(50)).await;
        delete_started_tx.set(true);
        store.delete_log(LogId(2)).await.expect("disk should be healthy");
    });
    let files_exist = || simulation.files(machine).iter().any(|(path, _)| path.contains("0000000000000002/"));
    assert!(
        simulation.run_until(reactor::now() + Duration::from_secs(60), || delete_started.get())
            && files_exist()
    );
    simulation.run_until(reactor::now() + Duration::from_millis(50), || false);
    assert!(!files_exist() && !checkpoint_done.get());
}
