//! Tests of segment files that are missing at startup, and of disk failures while logs are moved between
//! shards.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Simulation};
use reactor::{File, OpenOptions, sleep};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, Catalog, DataDir, Log, LogConfig, LogSpec, StageError, StorageError, Store, StoreOptions, Weight,
    reshard,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

const DATA: &str = "/data";
/// Records in each log before the fault.
const RECORDS: i64 = 40;

fn specs() -> Vec<LogSpec> {
    let spec = |id| LogSpec { id: LogId(id), name: format!("topic-{id}"), config: LogConfig::default() };
    (1..=2).map(spec).collect()
}

fn catalog() -> Catalog {
    let live = specs().into_iter().map(|spec| (spec.id, spec)).collect();
    Catalog { live, issued_max: LogId(2) }
}

/// Runs `main` to completion on a new reactor, then kills the machine. Stores that were not closed end as in
/// a crash.
fn run_incarnation<T, Fut>(
    simulation: &Simulation,
    machine: MachineId,
    main: impl FnOnce() -> Fut + 'static,
) -> T
where
    T: 'static,
    Fut: Future<Output = T> + 'static,
{
    let done = Rc::new(RefCell::new(None));
    let result = done.clone();
    simulation.start(machine, move || async move {
        let outcome = main().await;
        *result.borrow_mut() = Some(outcome);
    });
    let deadline = reactor::now() + Duration::from_secs(600);
    assert!(simulation.run_until(deadline, || done.borrow().is_some()), "timed out after ten minutes");
    simulation.kill(machine);
    done.take().expect("task should have finished")
}

async fn open(shard: u32) -> Store {
    let options = StoreOptions { shard, ..StoreOptions::new(Path::new(DATA), 0) };
    Store::open(options, &catalog()).await.expect("open store").0
}

fn log(store: &Store, number: usize) -> Log {
    store.create_log(specs().remove(number)).expect("store should be open")
}

async fn append(log: &Log) -> Result<(), StageError> {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&NewRecord { value: Some(&[7; 1000]), ..NewRecord::default() });
    let bytes = builder.build().expect("valid batch");
    let header = BatchHeader::parse(&bytes).expect("valid batch");
    let source = storage::AppendSource::Leader { epoch: LeaderEpoch(0) };
    let staged = log.try_append(Append { weight: Weight::Heavy, ..Append::new(&bytes, &header) }, source)?;
    log.wait_durable(staged.ticket).await.expect("commit should succeed");
    Ok(())
}

/// Reads every batch of the log.
async fn read_all(log: &Log) -> Result<(), storage::ReadError> {
    let mut offset = log.start_offset();
    while offset < log.end_offset() {
        let read = log.read(offset, 1, Offset::MAX).await?;
        assert!(read.into_bytes().await.expect("read segment file").len() > 1000);
        offset = Offset(offset.0 + 1);
    }
    Ok(())
}

/// How the previous incarnation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PreviousExit {
    Closed,
    /// Killed while some records were only in the commit log.
    Killed,
}

/// Creates a machine with both logs on one shard. Returns it and the path of the first log's segment.
fn populate(simulation: &Simulation, exit: PreviousExit) -> (MachineId, String) {
    let machine = simulation.machine(u64::MAX, None);
    run_incarnation(simulation, machine, move || async move {
        let store = open(0).await;
        for number in 0..RECORDS {
            append(&log(&store, 0)).await.expect("append should succeed");
            append(&log(&store, 1)).await.expect("append should succeed");
            if number == RECORDS / 2 {
                store.checkpoint().await.expect("disk should be healthy");
            }
        }
        if exit == PreviousExit::Closed {
            store.close().await.expect("disk should be healthy");
        }
    });
    let mut files = simulation.files(machine).into_iter().map(|(path, _)| path);
    let segment = files.find(|path| path.contains("/topic-1-") && crate::has_extension(path, "log"));
    (machine, segment.expect("the log should have a segment"))
}

async fn read_file(path: &str) -> BytesMut {
    let file = File::open(Path::new(path), &OpenOptions::new().read(true)).await.expect("file should exist");
    let length = file.size().await.expect("file should exist") as usize;
    let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
    assert_eq!(read.expect("file should exist"), length);
    bytes
}

async fn write_file(path: &str, bytes: BytesMut) {
    let options = OpenOptions::new().write(true).create(true);
    let file = File::open(Path::new(path), &options).await.expect("write file");
    file.write_at(bytes.freeze(), 0).await.expect("write file");
}

/// Deletes the file if `whole` is set, and otherwise truncates it.
async fn damage_file(path: &str, whole: bool) {
    if whole {
        return reactor::fs::remove_file(Path::new(path)).await.expect("file should exist");
    }
    let file = File::open(Path::new(path), &OpenOptions::new().write(true)).await.expect("file should exist");
    file.set_len(5000).await.expect("file should exist");
}

#[test]
fn log_is_offline_until_missing_segment_is_restored() {
    for (exit, whole) in
        [PreviousExit::Closed, PreviousExit::Killed].into_iter().flat_map(|b| [(b, true), (b, false)])
    {
        let simulation = Simulation::new(Options::new(1));
        let (machine, path) = populate(&simulation, exit);
        let segment = path.clone();
        let bytes = run_incarnation(&simulation, machine, move || async move {
            let bytes = read_file(&segment).await;
            damage_file(&segment, whole).await;
            let store = open(0).await;
            assert_eq!(store.stats().offline_logs, 1, "{exit:?}");
            assert_eq!(append(&log(&store, 0)).await, Err(StageError::Offline));
            append(&log(&store, 1)).await.expect("the other log should stay online");
            assert!(read_all(&log(&store, 0)).await.is_err());
            if exit == PreviousExit::Closed {
                write_file(&segment, bytes.clone()).await;
                sleep(Duration::from_secs(20)).await;
                assert_eq!(
                    store.stats().offline_logs,
                    0,
                    "the log should be online once its file is restored"
                );
                append(&log(&store, 0)).await.expect("log should be back online");
            } else {
                store.checkpoint().await.expect("disk should be healthy");
            }
            bytes
        });
        run_incarnation(&simulation, machine, move || async move {
            if exit == PreviousExit::Killed {
                write_file(&path, bytes).await;
            }
            let store = open(0).await;
            append(&log(&store, 0)).await.expect("log should be back online");
            let appended = if exit == PreviousExit::Closed { 2 } else { 1 };
            assert_eq!(log(&store, 0).end_offset(), Offset(RECORDS + appended));
            read_all(&log(&store, 0)).await.expect("all records should be readable");
        });
    }
}

#[test]
fn deleting_lost_records_brings_log_online() {
    for exit in [PreviousExit::Closed, PreviousExit::Killed] {
        let simulation = Simulation::new(Options::new(1));
        let (machine, path) = populate(&simulation, exit);
        run_incarnation(&simulation, machine, move || async move {
            damage_file(&path, true).await;
            let store = open(0).await;
            let end = log(&store, 0).end_offset();
            log(&store, 0).delete_records(end).await.expect("delete the lost records");
            sleep(Duration::from_secs(20)).await;
        });
        run_incarnation(&simulation, machine, || async {
            let store = open(0).await;
            append(&log(&store, 0)).await.expect("log should be back online");
            assert_eq!(log(&store, 0).start_offset(), Offset(RECORDS));
            read_all(&log(&store, 0)).await.expect("read the new record");
        });
    }
}

async fn reshard_to(shards: u32) -> Result<usize, StorageError> {
    let dir = DataDir::open(DATA).await?;
    let shard_of = |id: LogId| (id.0 % u64::from(shards)) as u32;
    reshard(&dir, &StoreOptions::new(Path::new(DATA), 0), &catalog(), shards, shard_of).await
}

/// Opens both logs, each on its own shard's store.
async fn logs(shards: u32) -> Vec<(Store, Log)> {
    let mut logs = Vec::new();
    for number in 0..2 {
        let store = open((number as u32 + 1) % shards).await;
        let log = log(&store, number);
        logs.push((store, log));
    }
    logs
}

/// Checks that resharding fails under the fault, that the previous shard count still works, and that nothing
/// is missing after the disk recovers. `accepted` says whether each log accepts appends during the fault.
fn check_failed_reshard(inject_fault: impl Fn(&Simulation, MachineId), accepted: [bool; 2]) {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    run_incarnation(&simulation, machine, || async {
        reshard_to(2).await.expect("initial layout");
        for (_store, log) in logs(2).await {
            for _ in 0..RECORDS {
                append(&log).await.expect("append should succeed");
            }
        }
    });
    inject_fault(&simulation, machine);
    for _ in 0..2 {
        run_incarnation(&simulation, machine, move || async move {
            assert!(reshard_to(3).await.is_err(), "resharding should fail");
            reshard_to(2).await.expect("keep the previous layout");
            for ((_store, log), accepted) in logs(2).await.into_iter().zip(accepted) {
                read_all(&log).await.expect("all records should be readable");
                assert_eq!(append(&log).await.is_ok(), accepted);
            }
        });
    }
    simulation.heal(machine);
    simulation.set_capacity(machine, u64::MAX);
    run_incarnation(&simulation, machine, || async {
        reshard_to(3).await.expect("disk should be healthy");
        for (_store, log) in logs(3).await {
            assert!(log.end_offset() >= Offset(RECORDS));
            read_all(&log).await.expect("all records should be readable");
            append(&log).await.expect("log should be online");
        }
    });
}

#[test]
fn segment_write_failure_keeps_previous_shard_layout() {
    let fails = |simulation: &Simulation, machine| {
        let path = "/topics/topic-1-".into();
        simulation.fail(machine, Fault { on: FaultOp::Write, path, errno: 5, after: 0, times: u64::MAX });
    };
    // Appends still go into the commit log until the segment has to be written.
    check_failed_reshard(fails, [true, true]);
}

#[test]
fn full_disk_keeps_previous_shard_layout() {
    let is_full = |simulation: &Simulation, machine| {
        simulation.set_capacity(machine, simulation.used(machine));
    };
    check_failed_reshard(is_full, [false, false]);
}
