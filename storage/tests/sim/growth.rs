//! The commit log of a fresh store grows at a pace that leaves the disk to commits, and at once for appends that wait.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{MachineId, Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, Catalog, Log, LogConfig, LogSpec, StageError, Staged, StorageError, Store, StoreOptions, Weight,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

/// Bytes of zeros that a shard may write in a second when nobody waits for them.
const ZEROS_A_SECOND: u64 = 32 << 20;

/// A store with its defaults and one log.
pub(crate) async fn open() -> (Store, Log) {
    let (store, mut logs) = open_with(1, LogConfig::default()).await;
    (store, logs.remove(0))
}

/// The same with several logs.
pub(crate) async fn open_with(logs: u64, config: LogConfig) -> (Store, Vec<Log>) {
    open_so(StoreOptions::new(Path::new("/data"), 0), logs, config).await
}

async fn open_so(options: StoreOptions, logs: u64, config: LogConfig) -> (Store, Vec<Log>) {
    try_open(options, logs, config).await.expect("it opens")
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
    log.durable(staged.ticket).await.expect("the disk is well");
}

pub(crate) async fn stage(store: &Store, log: &Log, length: usize) -> Staged {
    let bytes = batch(length);
    if let Err(error) = store.admit(bytes.len(), Weight::Heavy).await {
        panic!("there is room: {error:?}, {:?}", store.stats());
    }
    stage_now(log, &bytes).expect("it was let in")
}

pub(crate) fn batch(length: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&NewRecord { value: Some(&vec![7; length]), ..NewRecord::default() });
    builder.build().expect("a batch")
}

pub(crate) fn stage_now(log: &Log, bytes: &Bytes) -> Result<Staged, StageError> {
    let header = BatchHeader::parse(bytes).expect("a batch");
    let source = storage::Source::Leader { epoch: LeaderEpoch(0) };
    log.try_append(Append { weight: Weight::Heavy, ..Append::new(bytes, &header) }, source)
}

#[test]
fn a_fresh_store_with_5000_small_records_a_second_writes_few_zeros() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let ring = Rc::new(Cell::new(0));
    let seen = ring.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        let begun = reactor::now();
        while begun.elapsed() < Duration::from_secs(2) {
            let (store, log) = (store.clone(), log.clone());
            spawn(Priority::Latency, "append", async move { append(&store, &log, 1000).await }).detach();
            sleep(Duration::from_micros(200)).await;
        }
        seen.set(store.stats().ring_bytes);
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || ring.get() > 0));
    let options = StoreOptions::new(Path::new("/data"), 0);
    let most = options.ring_first_file_bytes + 2 * ZEROS_A_SECOND + options.ring_file_bytes;
    assert!(ring.get() > options.ring_first_file_bytes, "it grows");
    assert!(ring.get() <= most, "{} bytes after two seconds, at most {most}", ring.get());
}

#[test]
fn appends_that_wait_on_a_slow_disk_get_their_file() {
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
    let all = simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDERS);
    assert!(all, "{} of {APPENDERS} appends are durable", done.get());
}

/// A machine on whose disk there is room above the reserve for some segments, and for no second file of the commit log.
fn small_disk(simulation: &Simulation) -> MachineId {
    let options = StoreOptions::new(Path::new("/data"), 0);
    let room = options.ring_first_file_bytes + options.ring_file_bytes / 2;
    simulation.machine(options.free_bytes_min + room + (8 << 20), None)
}

/// Appends and deletes, several at a time; counts what is durable.
async fn fill(store: Store, log: Log, appends: u64, done: Rc<Cell<u64>>) {
    for _ in 0..4 {
        let (store, log, done) = (store.clone(), log.clone(), done.clone());
        spawn(Priority::Latency, "append", async move {
            for _ in 0..appends / 4 {
                append(&store, &log, 250_000).await;
                log.delete_records(log.flushed_offset()).await.expect("there is room for that");
                done.set(done.get() + 1);
            }
        })
        .detach();
    }
    std::future::pending::<()>().await;
}

#[test]
fn a_commit_log_that_cannot_grow_goes_on_with_the_file_it_has() {
    const APPENDS: u64 = 120;
    let simulation = Simulation::new(Options::new(1));
    let machine = small_disk(&simulation);
    let done = Rc::new(Cell::new(0));
    let count = done.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        let watched = store.clone();
        spawn(Priority::Latency, "watch", async move {
            loop {
                assert!(watched.stats().ring_bytes <= 8 << 20 && !watched.stats().no_space);
                sleep(Duration::from_millis(10)).await;
            }
        })
        .detach();
        fill(store, log, APPENDS, count).await;
    });
    let all = simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDS);
    assert!(all, "{} of {APPENDS} appends are durable", done.get());
}

#[test]
fn a_file_that_is_begun_again_may_lose_the_power_at_any_time() {
    for seed in 0..24 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = small_disk(&simulation);
        let live = |end: &dyn Fn(&Store, u64) -> bool| {
            let (done, opened) = (Rc::new(Cell::new(0)), Rc::new(RefCell::new(None)));
            let (count, tell) = (done.clone(), opened.clone());
            simulation.start(machine, move || async move {
                let (store, log) = open().await;
                tell.replace(Some(store.clone()));
                fill(store, log, 1000, count).await;
            });
            let has_ended = || opened.borrow().as_ref().is_some_and(|store| end(store, done.get()));
            let ended = simulation.run_until(reactor::now() + Duration::from_secs(120), has_ended);
            assert!(ended, "seed {seed}: {} appends", done.get());
        };
        // Killed when the file is nearly full; the next life soon begins it again, and loses the power within some commits.
        live(&|_, done| done >= 13 + seed % 4);
        simulation.kill(machine);
        let before = Cell::new(0);
        live(&|store, _| {
            before.replace(store.stats().ring_free_bytes) + (2 << 20) < store.stats().ring_free_bytes
        });
        simulation.run_until(reactor::now() + Duration::from_micros(seed * 40), || false);
        simulation.power_cut(machine);
        live(&|_, done| done >= 1);
    }
}

#[test]
fn the_file_being_filled_is_begun_again_only_while_nobody_appends() {
    let simulation = Simulation::new(Options::new(1));
    let machine = small_disk(&simulation);
    let free = Rc::new(Cell::new(None));
    let tell = free.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        for _ in 0..6 {
            append(&store, &log, 250_000).await;
        }
        // By now the commit log knows that it cannot grow. Whoever appends beside this checkpoint would overwrite the headers by which
        // the next start knows the ring for the newest, with several commits at once, of which a power cut may leave none.
        sleep(Duration::from_secs(2)).await;
        store.checkpoint().await.expect("there is room for it");
        let stats = store.stats();
        tell.set(Some(stats.ring_bytes - stats.ring_free_bytes));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || free.get().is_some()));
    assert!(free.get() >= Some(6 * 250_000), "{free:?} bytes of the file are taken");
}

#[test]
fn what_a_commit_log_that_cannot_grow_never_takes_is_refused_and_holds_up_nobody() {
    const FILE: u64 = 2 << 20;
    let simulation = Simulation::new(Options::new(1));
    let options = StoreOptions {
        commit_log_bytes: 40 << 20,
        ring_first_file_bytes: FILE,
        ring_file_bytes: 16 << 20,
        ..StoreOptions::new(Path::new("/data"), 0)
    };
    let machine = simulation.machine(options.free_bytes_min + FILE + (16 << 20), None);
    let (done, refused) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let (count, count_refused) = (done.clone(), refused.clone());
    simulation.start(machine, move || async move {
        let (store, log) = open_so(options, 1, LogConfig::default()).await;
        let log = &log[0];
        append(&store, log, 200_000).await;
        sleep(Duration::from_secs(2)).await;
        // Somebody's small records come first whenever the file is begun again.
        let (often, of_them) = (store.clone(), log.clone());
        spawn(Priority::Latency, "light", async move {
            loop {
                append(&often, &of_them, 1000).await;
            }
        })
        .detach();
        for length in (980_000..1_040_000).step_by(2_000) {
            match store.admit(length, Weight::Heavy).await {
                Ok(()) => {}
                Err(error) => {
                    assert_eq!(error, StageError::NoSpace);
                    count_refused.set(count_refused.get() + 1);
                }
            }
            append(&store, log, 100_000).await;
            count.set(count.get() + 1);
        }
    });
    let all = simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == 30);
    assert!(all, "{} of 30 are answered", done.get());
    assert!(refused.get() > 0, "none is too long");
}

#[test]
fn the_largest_append_is_taken_whatever_sizes_the_commit_log_was_given_before() {
    const APPENDS: u64 = 6;
    for (seed, megabytes) in (0..).zip([[8, 32], [9, 35], [12, 17], [8, 63], [32, 8], [20, 40]]) {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        for (life, megabytes) in megabytes.into_iter().enumerate() {
            let done = Rc::new(Cell::new(0));
            let count = done.clone();
            simulation.start(machine, move || async move {
                let options = StoreOptions {
                    commit_log_bytes: megabytes << 20,
                    ..StoreOptions::new(Path::new("/data"), 0)
                };
                let (store, logs) = open_so(options, 1, LogConfig::default()).await;
                for _ in 0..APPENDS {
                    // The first life leaves the ring small.
                    append(&store, &logs[0], if life == 0 { 100 } else { store.append_bytes_max() - 100 })
                        .await;
                    append(&store, &logs[0], 100_000).await;
                    logs[0].delete_records(logs[0].flushed_offset()).await.expect("there is room for that");
                    count.set(count.get() + 1);
                }
                std::future::pending::<()>().await;
            });
            let all =
                simulation.run_until(reactor::now() + Duration::from_secs(120), || done.get() == APPENDS);
            assert!(all, "seed {seed}, {megabytes} MiB: {} of {APPENDS} appends are durable", done.get());
            simulation.kill(machine);
        }
    }
}

#[test]
fn a_heavy_producer_goes_on_while_a_checkpoint_writes_very_many_files() {
    const LOGS: u64 = 1_200;
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::LOGS_A_ROUND, 40);
    let machine = simulation.machine(u64::MAX, None);
    let seen = Rc::new(Cell::new(None));
    let tell = seen.clone();
    simulation.start(machine, move || async move {
        let options = StoreOptions {
            commit_log_bytes: 128 << 20,
            ring_first_file_bytes: 32 << 20,
            dirty_bytes: 1 << 20,
            shared_sync_from: 2,
            ..StoreOptions::new(Path::new("/data"), 0)
        };
        let (store, logs) = open_so(options, LOGS, LogConfig::default()).await;
        for log in &logs {
            append(&store, log, 10).await;
        }
        let (begun, other) = (reactor::now(), store.clone());
        let checkpoint = spawn(Priority::Latency, "checkpoint", async move { other.checkpoint().await });
        let mut longest = Duration::ZERO;
        while !checkpoint.is_finished() {
            let asked = reactor::now();
            append(&store, &logs[0], 200_000).await;
            longest = longest.max(asked.elapsed());
        }
        tell.set(Some((longest, begun.elapsed())));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(120), || seen.get().is_some()));
    let (longest, all) = seen.get().expect("it has ended");
    assert!(longest < all / 4, "it has waited for {longest:?} of {all:?}");
}

#[test]
fn a_commit_log_that_has_grown_is_the_same_after_a_start() {
    const BYTES: u64 = 64 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let seen = Rc::new(RefCell::new(Vec::new()));
    for life in 1..=2 {
        let tell = seen.clone();
        simulation.start(machine, move || async move {
            let options =
                StoreOptions { commit_log_bytes: BYTES, ..StoreOptions::new(Path::new("/data"), 0) };
            let (store, logs) = open_so(options, 1, LogConfig::default()).await;
            append(&store, &logs[0], store.append_bytes_max() - 100).await;
            sleep(Duration::from_secs(10)).await;
            tell.borrow_mut().push((store.append_bytes_max(), store.stats().ring_bytes));
        });
        assert!(
            simulation.run_until(reactor::now() + Duration::from_secs(120), || seen.borrow().len() == life)
        );
        simulation.kill(machine);
    }
    assert_eq!(*seen.borrow(), [(storage::append_bytes_max(BYTES), 56 << 20); 2]);
}

#[test]
fn a_heavy_producer_goes_on_while_very_many_segments_are_unlinked() {
    const LOGS: u64 = 1_500;
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&storage::limits::DOOMED_UNLINKED_MAX, 50);
    let machine = simulation.machine(u64::MAX, None);
    let seen = Rc::new(Cell::new(None));
    let tell = seen.clone();
    simulation.start(machine, move || async move {
        let options = StoreOptions { dirty_bytes: 1 << 20, ..StoreOptions::new(Path::new("/data"), 0) };
        let (store, logs) = open_so(options, LOGS, LogConfig::default()).await;
        for log in &logs {
            append(&store, log, 10).await;
        }
        store.checkpoint().await.expect("the disk is well");
        sleep(Duration::from_secs(11)).await;
        for log in &logs[1..] {
            log.delete_records(log.flushed_offset()).await.expect("there is room for that");
        }
        let before = store.stats().checkpoints;
        while store.stats().checkpoints == before {
            sleep(Duration::from_millis(1)).await;
        }
        let mut most = 0;
        for _ in 0..30 {
            let before = store.stats().checkpoints;
            append(&store, &logs[0], 200_000).await;
            most = most.max(store.stats().checkpoints - before);
        }
        tell.set(Some(most));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(300), || seen.get().is_some()));
    assert!(seen.get() <= Some(3), "an append has waited for {:?} checkpoints", seen.get());
}

#[test]
fn a_log_is_not_truncated_to_where_its_segments_are_gone() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let seen = Rc::new(Cell::new(None));
    let tell = seen.clone();
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        append(&store, &log, 2 << 20).await;
        log.end_segment().await;
        append(&store, &log, 10).await;
        log.delete_records(Offset(1)).await.expect("there is room for that");
        let is_refused = matches!(
            log.truncate(Offset(0), LeaderEpoch(1)).await,
            Err(StorageError::OffsetOutOfRange { .. })
        );
        tell.set(Some((is_refused, log.segment_count(), log.end_offset())));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(60), || seen.get().is_some()));
    assert_eq!(seen.get(), Some((true, 1, Offset(2))));
}
