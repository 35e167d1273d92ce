//! Files that are gone when a store opens, and disks that do not take what a hand-over to other shards has to write.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use reactor::sim::{Fault, MachineId, On, Options, Simulation};
use reactor::{File, OpenOptions, sleep};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, Catalog, DataDir, Log, LogConfig, LogSpec, StageError, StorageError, Store, StoreOptions, Weight,
    place_anew,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

const DATA: &str = "/data";
/// Records of each log before anything goes wrong.
const RECORDS: i64 = 40;

fn specs() -> Vec<LogSpec> {
    let spec = |id| LogSpec { id: LogId(id), name: format!("topic-{id}"), config: LogConfig::default() };
    (1..=2).map(spec).collect()
}

fn catalog() -> Catalog {
    let live = specs().into_iter().map(|spec| (spec.id, spec)).collect();
    Catalog { live, issued_max: LogId(2) }
}

/// Lets something come to its end on a reactor of its own; what it has not closed ends as by a kill.
fn live<T, Fut>(simulation: &Simulation, machine: MachineId, main: impl FnOnce() -> Fut + 'static) -> T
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
    let patience = reactor::now() + Duration::from_secs(600);
    assert!(simulation.run_until(patience, || done.borrow().is_some()), "no end after ten minutes");
    simulation.kill(machine);
    done.take().expect("it has ended")
}

async fn open(shard: u32) -> Store {
    let options = StoreOptions { shard, ..StoreOptions::new(Path::new(DATA), 0) };
    Store::open(options, &catalog()).await.expect("it opens").0
}

fn log(store: &Store, number: usize) -> Log {
    store.create_log(specs().remove(number)).expect("the store is open")
}

async fn append(log: &Log) -> Result<(), StageError> {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&NewRecord { value: Some(&[7; 1000]), ..NewRecord::default() });
    let bytes = builder.build().expect("a batch");
    let header = BatchHeader::parse(&bytes).expect("a batch");
    let source = storage::Source::Leader { epoch: LeaderEpoch(0) };
    let staged = log.try_append(Append { weight: Weight::Heavy, ..Append::new(&bytes, &header) }, source)?;
    log.durable(staged.ticket).await.expect("the commit log is well");
    Ok(())
}

/// Reads all there is.
async fn read(log: &Log) -> Result<(), storage::ReadError> {
    let mut at = log.start_offset();
    while at < log.end_offset() {
        let read = log.read(at, 1, Offset::MAX).await?;
        assert!(read.into_bytes().await.expect("the file has it").len() > 1000);
        at = Offset(at.0 + 1);
    }
    Ok(())
}

/// How the life before ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Before {
    Closed,
    /// With records that only the commit log has.
    Killed,
}

/// A machine with both logs on one shard, and the path of the first one's segment.
fn filled(simulation: &Simulation, before: Before) -> (MachineId, String) {
    let machine = simulation.machine(u64::MAX, None);
    live(simulation, machine, move || async move {
        let store = open(0).await;
        for number in 0..RECORDS {
            append(&log(&store, 0)).await.expect("it is taken");
            append(&log(&store, 1)).await.expect("it is taken");
            if number == RECORDS / 2 {
                store.checkpoint().await.expect("the disk is well");
            }
        }
        if before == Before::Closed {
            store.close().await.expect("the disk is well");
        }
    });
    let mut files = simulation.files(machine).into_iter().map(|(path, _)| path);
    let segment = files.find(|path| path.contains("/topic-1-") && crate::has_extension(path, "log"));
    (machine, segment.expect("it has a segment"))
}

async fn content(path: &str) -> BytesMut {
    let file = File::open(Path::new(path), &OpenOptions::new().read(true)).await.expect("it is there");
    let length = file.size().await.expect("it is there") as usize;
    let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
    assert_eq!(read.expect("it is there"), length);
    bytes
}

async fn write(path: &str, bytes: BytesMut) {
    let options = OpenOptions::new().write(true).create(true);
    let file = File::open(Path::new(path), &options).await.expect("there is room");
    file.write_at(bytes.freeze(), 0).await.expect("there is room");
}

async fn lose(path: &str, whole: bool) {
    if whole {
        return reactor::fs::remove_file(Path::new(path)).await.expect("it is there");
    }
    let file = File::open(Path::new(path), &OpenOptions::new().write(true)).await.expect("it is there");
    file.set_len(5000).await.expect("it is there");
}

#[test]
fn a_log_without_its_segment_takes_nothing_until_the_file_is_back() {
    for (before, whole) in [Before::Closed, Before::Killed].into_iter().flat_map(|b| [(b, true), (b, false)])
    {
        let simulation = Simulation::new(Options::new(1));
        let (machine, path) = filled(&simulation, before);
        let segment = path.clone();
        let bytes = live(&simulation, machine, move || async move {
            let bytes = content(&segment).await;
            lose(&segment, whole).await;
            let store = open(0).await;
            assert_eq!(store.stats().offline_logs, 1, "{before:?}");
            assert_eq!(append(&log(&store, 0)).await, Err(StageError::Offline));
            append(&log(&store, 1)).await.expect("the other one serves");
            assert!(read(&log(&store, 0)).await.is_err());
            if before == Before::Closed {
                write(&segment, bytes.clone()).await;
                sleep(Duration::from_secs(20)).await;
                assert_eq!(store.stats().offline_logs, 0, "its file is back");
                append(&log(&store, 0)).await.expect("it serves again");
            } else {
                store.checkpoint().await.expect("the disk is well");
            }
            bytes
        });
        live(&simulation, machine, move || async move {
            if before == Before::Killed {
                write(&path, bytes).await;
            }
            let store = open(0).await;
            append(&log(&store, 0)).await.expect("it serves again");
            let more = if before == Before::Closed { 2 } else { 1 };
            assert_eq!(log(&store, 0).end_offset(), Offset(RECORDS + more));
            read(&log(&store, 0)).await.expect("everything is there");
        });
    }
}

#[test]
fn a_log_that_begins_behind_what_it_has_lost_serves_again() {
    for before in [Before::Closed, Before::Killed] {
        let simulation = Simulation::new(Options::new(1));
        let (machine, path) = filled(&simulation, before);
        live(&simulation, machine, move || async move {
            lose(&path, true).await;
            let store = open(0).await;
            let end = log(&store, 0).end_offset();
            log(&store, 0).delete_records(end).await.expect("they are given up");
            sleep(Duration::from_secs(20)).await;
        });
        live(&simulation, machine, || async {
            let store = open(0).await;
            append(&log(&store, 0)).await.expect("it serves again");
            assert_eq!(log(&store, 0).start_offset(), Offset(RECORDS));
            read(&log(&store, 0)).await.expect("the new one is there");
        });
    }
}

async fn lay_out(shards: u32) -> Result<usize, StorageError> {
    let dir = DataDir::open(DATA).await?;
    let place = |id: LogId| (id.0 % u64::from(shards)) as u32;
    place_anew(&dir, &StoreOptions::new(Path::new(DATA), 0), &catalog(), shards, place).await
}

/// Both logs, each on its shard, with what was acknowledged.
async fn logs(shards: u32) -> Vec<(Store, Log)> {
    let mut logs = Vec::new();
    for number in 0..2 {
        let store = open((number as u32 + 1) % shards).await;
        let log = log(&store, number);
        logs.push((store, log));
    }
    logs
}

/// The hand-over is refused, the number of shards before serves, and when the disk is well nothing is missing.
fn a_hand_over_that_the_disk_refuses(trouble: impl Fn(&Simulation, MachineId), taken: [bool; 2]) {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    live(&simulation, machine, || async {
        lay_out(2).await.expect("it is new");
        for (_store, log) in logs(2).await {
            for _ in 0..RECORDS {
                append(&log).await.expect("it is taken");
            }
        }
    });
    trouble(&simulation, machine);
    for _ in 0..2 {
        live(&simulation, machine, move || async move {
            assert!(lay_out(3).await.is_err(), "the disk does not take it");
            lay_out(2).await.expect("it is laid out as before");
            for ((_store, log), taken) in logs(2).await.into_iter().zip(taken) {
                read(&log).await.expect("all is shown");
                assert_eq!(append(&log).await.is_ok(), taken);
            }
        });
    }
    simulation.heal(machine);
    simulation.set_capacity(machine, u64::MAX);
    live(&simulation, machine, || async {
        lay_out(3).await.expect("the disk is well");
        for (_store, log) in logs(3).await {
            assert!(log.end_offset() >= Offset(RECORDS));
            read(&log).await.expect("all is shown");
            append(&log).await.expect("it serves");
        }
    });
}

#[test]
fn a_log_that_cannot_be_written_leaves_the_folder_laid_out_as_it_is() {
    let fails = |simulation: &Simulation, machine| {
        let path = "/topics/topic-1-".into();
        simulation.fail(machine, Fault { on: On::Write, path, errno: 5, after: 0, times: u64::MAX });
    };
    // Taken into the commit log, until its segment is to be written.
    a_hand_over_that_the_disk_refuses(fails, [true, true]);
}

#[test]
fn a_full_disk_leaves_the_folder_laid_out_as_it_is() {
    let is_full = |simulation: &Simulation, machine| {
        simulation.set_capacity(machine, simulation.used(machine));
    };
    a_hand_over_that_the_disk_refuses(is_full, [false, false]);
}
