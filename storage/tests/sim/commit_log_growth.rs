//! Tests of commit log growth and reuse, and helpers shared with other modules. A new commit log is
//! preallocated slowly, to leave disk bandwidth for commits, but immediately if appends are waiting.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{MachineId, Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::RING_BYTES_PER_DIRTY_LOG;
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, Catalog, Log, LogConfig, LogSpec, StageError, StagedAppend, StorageError, Store, StoreOptions,
    Weight,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

/// Maximum preallocation rate of a shard while no append is waiting.
const PREALLOCATION_BYTES_PER_SECOND: u64 = 32 << 20;

/// Opens a store with default options and one log.
pub(crate) async fn open() -> (Store, Log) {
    let (store, mut logs) = open_with(1, LogConfig::default()).await;
    (store, logs.remove(0))
}

/// Opens a store with default options and `logs` logs.
pub(crate) async fn open_with(logs: u64, config: LogConfig) -> (Store, Vec<Log>) {
    open_with_options(StoreOptions::new(Path::new("/data"), 0), logs, config).await
}

async fn open_with_options(options: StoreOptions, logs: u64, config: LogConfig) -> (Store, Vec<Log>) {
    try_open(options, logs, config).await.expect("open store")
}

pub(crate) async fn try_open(
    options: StoreOptions,
    logs: u64,
    config: LogConfig,
) -> Result<(Store, Vec<Log>), StorageError> {
    let spec = |id| LogSpec { id: LogId(id), name: format!("topic-{id}"), config: config.clone() };
    let specs: Vec<LogSpec> = (1..=logs).map(spec).collect();
    let live = specs.iter().map(|spec| (spec.id, spec.clone())).collect();
    let catalog = Catalog { live, issued_max: LogId(logs) };
    let (store, _) = Store::open(options, &catalog).await?;
    let logs = specs.into_iter().map(|spec| store.create_log(spec)).collect::<Result<_, _>>()?;
    Ok((store, logs))
}

pub(crate) async fn append(store: &Store, log: &Log, length: usize) {
    let staged = stage(store, log, length).await;
    log.wait_durable(staged.ticket).await.expect("disk should be healthy");
}

pub(crate) async fn stage(store: &Store, log: &Log, length: usize) -> StagedAppend {
    let bytes = batch(length);
    if let Err(error) = store.admit(bytes.len(), Weight::Heavy).await {
        panic!("admission failed: {error:?}, {:?}", store.stats());
    }
    stage_now(log, &bytes).expect("stage an admitted batch")
}

pub(crate) fn batch(length: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&NewRecord { value: Some(&vec![7; length]), ..NewRecord::default() });
    builder.build().expect("valid batch")
}

pub(crate) fn stage_now(log: &Log, bytes: &Bytes) -> Result<StagedAppend, StageError> {
    let header = BatchHeader::parse(bytes).expect("valid batch");
    let source = storage::AppendSource::Leader { epoch: LeaderEpoch(0) };
    log.try_append(Append { weight: Weight::Heavy, ..Append::new(bytes, &header) }, source)
}

#[test]
fn light_load_limits_preallocation_rate() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let commit_log_bytes = Rc::new(Cell::new(0));
    let result_tx = commit_log_bytes.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        let started = reactor::now();
        while started.elapsed() < Duration::from_secs(2) {
            let (store, log) = (store.clone(), log.clone());
            spawn(Priority::Latency, "append", async move { append(&store, &log, 1000).await }).detach();
            sleep(Duration::from_micros(200)).await;
        }
        result_tx.set(store.stats().ring_bytes);
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || commit_log_bytes.get() > 0));
    let options = StoreOptions::new(Path::new("/data"), 0);
    let max_bytes =
        options.ring_first_file_bytes + 2 * PREALLOCATION_BYTES_PER_SECOND + options.ring_file_bytes;
    assert!(commit_log_bytes.get() > options.ring_first_file_bytes, "the commit log should have grown");
    assert!(
        commit_log_bytes.get() <= max_bytes,
        "commit log has {} bytes after two seconds, limit is {max_bytes}",
        commit_log_bytes.get()
    );
}

/// Runs `load` on a store with `logs` logs and default limits. Returns the final size of the commit log in MiB.
fn grown_mebibytes(logs: u64, load: impl AsyncFnOnce(&Store, &[Log]) + 'static) -> u64 {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&RING_BYTES_PER_DIRTY_LOG, RING_BYTES_PER_DIRTY_LOG.default_value());
    let machine = simulation.machine(u64::MAX, None);
    let result = Rc::new(Cell::new(None));
    let result_tx = result.clone();
    simulation.start(machine, move || async move {
        let options = StoreOptions { bypass_bytes_min: None, ..StoreOptions::new(Path::new("/data"), 0) };
        let (store, logs) = open_with_options(options, logs, LogConfig::default()).await;
        load(&store, &logs).await;
        result_tx.set(Some(store.stats().ring_bytes >> 20));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(120), || result.get().is_some()));
    result.get().expect("task should have finished")
}

/// Appends `count` batches of 200 kB to the logs in turn, at up to 10 MB/s.
async fn append_steadily(store: &Store, logs: &[Log], count: usize) {
    for log in logs.iter().cycle().take(count) {
        stage(store, log, 200_000).await;
        sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn commit_log_stays_small_while_checkpoints_keep_up() {
    let grown = grown_mebibytes(6, async |store, logs| {
        append_steadily(store, logs, 200).await;
        assert!(store.stats().commits.bytes > store.stats().ring_bytes);
    });
    assert_eq!(grown, 24);
}

#[test]
fn commit_log_grows_during_a_checkpoint_that_falls_behind() {
    let grown = grown_mebibytes(1, async |store, logs| {
        // This blocks the maintenance task, as a long checkpoint does.
        let _frozen = store.freeze().await.expect("disk should be healthy");
        let started = reactor::now();
        append_steadily(store, logs, 150).await;
        assert!(started.elapsed() < Duration::from_millis(150 * 20 + 100), "{:?}", started.elapsed());
    });
    assert_eq!(grown, 56);
}

#[test]
fn commit_log_grows_ahead_of_checkpoints_of_many_logs() {
    let grown = grown_mebibytes(200, async |store, logs| {
        for log in logs {
            stage(store, log, 10).await;
        }
        append_steadily(store, &logs[..1], 50).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(store.stats().checkpoints, 0);
    });
    assert_eq!(grown, 56);
}

#[test]
fn commit_log_grows_for_waiting_appends_on_slow_disk() {
    const APPENDERS: u32 = 40;
    let simulation = Simulation::new(Options::new(1));
    simulation.slow_disks(20);
    let machine = simulation.machine(u64::MAX, None);
    let done = Rc::new(Cell::new(0));
    let count = done.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        for _ in 0..APPENDERS {
            let (store, log, count) = (store.clone(), log.clone(), count.clone());
            spawn(Priority::Latency, "append", async move {
                append(&store, &log, 900_000).await;
                count.set(count.get() + 1);
            })
            .detach();
        }
        sleep(Duration::from_secs(600)).await;
        drop(store);
    });
    let all_done =
        simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDERS);
    assert!(all_done, "{} of {APPENDERS} appends are durable", done.get());
}

/// Returns a machine whose disk has space above the reserve for a few segments, but not for a second commit
/// log file.
fn small_disk(simulation: &Simulation) -> MachineId {
    let options = StoreOptions::new(Path::new("/data"), 0);
    let usable_bytes = options.ring_first_file_bytes + options.ring_file_bytes / 2;
    simulation.machine(options.free_bytes_min + usable_bytes + (8 << 20), None)
}

/// Appends and deletes records in four concurrent tasks, and counts the durable appends in `done`.
async fn fill(store: Store, log: Log, appends: u64, done: Rc<Cell<u64>>) {
    for _ in 0..4 {
        let (store, log, done) = (store.clone(), log.clone(), done.clone());
        spawn(Priority::Latency, "append", async move {
            for _ in 0..appends / 4 {
                append(&store, &log, 250_000).await;
                log.delete_records(log.flushed_offset()).await.expect("delete records");
                done.set(done.get() + 1);
            }
        })
        .detach();
    }
    std::future::pending::<()>().await;
}

#[test]
fn commit_log_reuses_its_only_file_if_it_cannot_grow() {
    const APPENDS: u64 = 120;
    let simulation = Simulation::new(Options::new(1));
    let machine = small_disk(&simulation);
    let done = Rc::new(Cell::new(0));
    let count = done.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        let monitored = store.clone();
        spawn(Priority::Latency, "watch", async move {
            loop {
                assert!(monitored.stats().ring_bytes <= 8 << 20 && !monitored.stats().no_space);
                sleep(Duration::from_millis(10)).await;
            }
        })
        .detach();
        fill(store, log, APPENDS, count).await;
    });
    let all_done = simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDS);
    assert!(all_done, "{} of {APPENDS} appends are durable", done.get());
}

#[test]
fn commit_log_file_reuse_survives_power_loss() {
    for seed in 0..24 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = small_disk(&simulation);
        let run_until = |condition: &dyn Fn(&Store, u64) -> bool| {
            let (done, opened) = (Rc::new(Cell::new(0)), Rc::new(RefCell::new(None)));
            let (count, result_tx) = (done.clone(), opened.clone());
            simulation.start(machine, move || async move {
                let (store, log) = open().await;
                result_tx.replace(Some(store.clone()));
                fill(store, log, 1000, count).await;
            });
            let has_ended = || opened.borrow().as_ref().is_some_and(|store| condition(store, done.get()));
            let ended = simulation.run_until(reactor::now() + Duration::from_secs(120), has_ended);
            assert!(ended, "seed {seed}: {} appends", done.get());
        };
        // Kill the store when the file is nearly full. The next incarnation soon wraps around and loses power
        // a few commits later.
        run_until(&|_, done| done >= 13 + seed % 4);
        simulation.kill(machine);
        let before = Cell::new(0);
        run_until(&|store, _| {
            before.replace(store.stats().ring_free_bytes) + (2 << 20) < store.stats().ring_free_bytes
        });
        simulation.run_until(reactor::now() + Duration::from_micros(seed * 40), || false);
        simulation.power_cut(machine);
        run_until(&|_, done| done >= 1);
    }
}

#[test]
fn active_file_is_reused_only_while_appends_are_blocked() {
    let simulation = Simulation::new(Options::new(1));
    let machine = small_disk(&simulation);
    let used = Rc::new(Cell::new(None));
    let result_tx = used.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        for _ in 0..6 {
            append(&store, &log, 250_000).await;
        }
        // By now the commit log knows that it cannot grow, but this checkpoint must not restart its file.
        // Concurrent appends would overwrite the headers that identify the newest commit log, with several
        // commits that a power loss could all discard.
        sleep(Duration::from_secs(2)).await;
        store.checkpoint().await.expect("write checkpoint");
        let stats = store.stats();
        result_tx.set(Some(stats.ring_bytes - stats.ring_free_bytes));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || used.get().is_some()));
    assert!(used.get() >= Some(6 * 250_000), "only {used:?} bytes of the file are in use");
}

#[test]
fn append_that_can_never_fit_is_rejected_without_blocking_others() {
    const FILE: u64 = 2 << 20;
    let simulation = Simulation::new(Options::new(1));
    let options = StoreOptions {
        commit_log_bytes: 40 << 20,
        ring_first_file_bytes: FILE,
        ring_file_bytes: 16 << 20,
        ..StoreOptions::new(Path::new("/data"), 0)
    };
    let machine = simulation.machine(options.free_bytes_min + FILE + (16 << 20), None);
    let (done, rejected) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let (count, count_rejected) = (done.clone(), rejected.clone());
    simulation.start(machine, move || async move {
        let (store, log) = open_with_options(options, 1, LogConfig::default()).await;
        let log = &log[0];
        append(&store, log, 200_000).await;
        sleep(Duration::from_secs(2)).await;
        // Another producer's small records are always first in line when the file wraps around.
        let (light_store, light_log) = (store.clone(), log.clone());
        spawn(Priority::Latency, "light", async move {
            loop {
                append(&light_store, &light_log, 1000).await;
            }
        })
        .detach();
        for length in (980_000..1_040_000).step_by(2_000) {
            match store.admit(length, Weight::Heavy).await {
                Ok(()) => {}
                Err(error) => {
                    assert_eq!(error, StageError::NoSpace);
                    count_rejected.set(count_rejected.get() + 1);
                }
            }
            append(&store, log, 100_000).await;
            count.set(count.get() + 1);
        }
    });
    let all_done = simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == 30);
    assert!(all_done, "only {} of 30 appends completed", done.get());
    assert!(rejected.get() > 0, "no append was large enough to be rejected");
}

#[test]
fn largest_append_succeeds_after_commit_log_is_resized() {
    const APPENDS: u64 = 6;
    for (seed, megabytes) in (0..).zip([[8, 32], [9, 35], [12, 17], [8, 63], [32, 8], [20, 40]]) {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        for (incarnation, megabytes) in megabytes.into_iter().enumerate() {
            let done = Rc::new(Cell::new(0));
            let count = done.clone();
            simulation.start(machine, move || async move {
                let options = StoreOptions {
                    commit_log_bytes: megabytes << 20,
                    ..StoreOptions::new(Path::new("/data"), 0)
                };
                let (store, logs) = open_with_options(options, 1, LogConfig::default()).await;
                for _ in 0..APPENDS {
                    // The first incarnation leaves the commit log small.
                    append(
                        &store,
                        &logs[0],
                        if incarnation == 0 { 100 } else { store.append_bytes_max() - 100 },
                    )
                    .await;
                    append(&store, &logs[0], 100_000).await;
                    logs[0].delete_records(logs[0].flushed_offset()).await.expect("delete records");
                    count.set(count.get() + 1);
                }
                std::future::pending::<()>().await;
            });
            let all_done =
                simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDS);
            assert!(
                all_done,
                "seed {seed}, {megabytes} MiB: {} of {APPENDS} appends are durable",
                done.get()
            );
            simulation.kill(machine);
        }
    }
}

#[test]
fn checkpoint_of_many_files_does_not_stall_heavy_producer() {
    const LOGS: u64 = 1_200;
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::LOGS_PER_ROUND, 40);
    let machine = simulation.machine(u64::MAX, None);
    let result = Rc::new(Cell::new(None));
    let result_tx = result.clone();
    simulation.start(machine, move || async move {
        let options = StoreOptions {
            commit_log_bytes: 128 << 20,
            ring_first_file_bytes: 32 << 20,
            dirty_bytes: 1 << 20,
            shared_sync_files_min: 2,
            ..StoreOptions::new(Path::new("/data"), 0)
        };
        let (store, logs) = open_with_options(options, LOGS, LogConfig::default()).await;
        for log in &logs {
            append(&store, log, 10).await;
        }
        let (started, other) = (reactor::now(), store.clone());
        let checkpoint = spawn(Priority::Latency, "checkpoint", async move { other.checkpoint().await });
        let mut longest = Duration::ZERO;
        while !checkpoint.is_finished() {
            let append_started = reactor::now();
            append(&store, &logs[0], 200_000).await;
            longest = longest.max(append_started.elapsed());
        }
        result_tx.set(Some((longest, started.elapsed())));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(120), || result.get().is_some()));
    let (longest, total) = result.get().expect("task should have finished");
    assert!(longest < total / 4, "an append waited {longest:?} during a checkpoint of {total:?}");
}

#[test]
fn grown_commit_log_keeps_its_size_after_restart() {
    const BYTES: u64 = 64 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let result = Rc::new(RefCell::new(Vec::new()));
    for incarnation in 1..=2 {
        let result_tx = result.clone();
        simulation.start(machine, move || async move {
            let options =
                StoreOptions { commit_log_bytes: BYTES, ..StoreOptions::new(Path::new("/data"), 0) };
            let (store, logs) = open_with_options(options, 1, LogConfig::default()).await;
            append(&store, &logs[0], store.append_bytes_max() - 100).await;
            sleep(Duration::from_secs(10)).await;
            result_tx.borrow_mut().push((store.append_bytes_max(), store.stats().ring_bytes));
        });
        assert!(
            simulation.run_until(reactor::now() + Duration::from_secs(120), || result.borrow().len()
                == incarnation)
        );
        simulation.kill(machine);
    }
    assert_eq!(*result.borrow(), [(storage::append_bytes_max(BYTES), 56 << 20); 2]);
}

#[test]
fn deleting_many_segments_does_not_stall_heavy_producer() {
    const LOGS: u64 = 1_500;
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::UNLINKS_PER_CHECKPOINT_MAX, 50);
    let machine = simulation.machine(u64::MAX, None);
    let result = Rc::new(Cell::new(None));
    let result_tx = result.clone();
    simulation.start(machine, move || async move {
        let options = StoreOptions { dirty_bytes: 1 << 20, ..StoreOptions::new(Path::new("/data"), 0) };
        let (store, logs) = open_with_options(options, LOGS, LogConfig::default()).await;
        for log in &logs {
            append(&store, log, 10).await;
        }
        store.checkpoint().await.expect("disk should be healthy");
        sleep(Duration::from_secs(11)).await;
        for log in &logs[1..] {
            log.delete_records(log.flushed_offset()).await.expect("delete records");
        }
        let before = store.stats().checkpoints;
        while store.stats().checkpoints == before {
            sleep(Duration::from_millis(1)).await;
        }
        let mut max_checkpoints = 0;
        for _ in 0..30 {
            let before = store.stats().checkpoints;
            append(&store, &logs[0], 200_000).await;
            max_checkpoints = max_checkpoints.max(store.stats().checkpoints - before);
        }
        result_tx.set(Some(max_checkpoints));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(300), || result.get().is_some()));
    assert!(result.get() <= Some(3), "an append waited for {:?} checkpoints", result.get());
}

#[test]
fn truncation_into_deleted_segment_is_rejected() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let result = Rc::new(Cell::new(None));
    let result_tx = result.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        append(&store, &log, 2 << 20).await;
        log.roll_segment().await;
        append(&store, &log, 10).await;
        log.delete_records(Offset(1)).await.expect("delete records");
        let is_rejected = matches!(
            log.truncate(Offset(0), LeaderEpoch(1)).await,
            Err(StorageError::OffsetOutOfRange { .. })
        );
        result_tx.set(Some((is_rejected, log.segment_count(), log.end_offset())));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || result.get().is_some()));
    assert_eq!(result.get(), Some((true, 1, Offset(2))));
}
