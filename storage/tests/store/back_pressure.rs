//! What happens when there is no room, no disk, no sync.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

use futures_util::FutureExt as _;
use reactor::sim::{Options, Simulation};
use reactor::{File, OpenOptions, Priority};
use storage::types::Offset;
use storage::{Append, Origin, StageError, StorageError, StoreOptions, Weight};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

#[test]
fn a_full_store_says_so_and_admits_in_order_when_there_is_room() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(&value(1, 20_000));
        let mut count = 0;
        while stage(&log, &bytes).map_err(|error| assert_eq!(error, StageError::Full)).is_ok() {
            count += 1;
            assert!(count < 1000, "never full");
        }
        let order = Rc::new(Cell::new(0));
        let tasks: Vec<_> = (0..20)
            .map(|number| {
                let (store, log, order, bytes) = (store.clone(), log.clone(), order.clone(), bytes.clone());
                reactor::spawn(reactor::Priority::Latency, "producer", async move {
                    stage_admitted(&store, &log, &bytes).await;
                    assert_eq!(order.replace(number + 1), number, "first come first served");
                })
            })
            .collect();
        for task in tasks {
            task.await;
        }
        let staged = stage_admitted(&store, &log, &bytes).await;
        log.durable(staged.ticket).await.unwrap();
        assert_eq!(log.flushed_offset(), Offset(count + 21));
    });
}

#[test]
fn a_waiter_that_goes_away_does_not_block_those_behind() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(&value(1, 20_000));
        while stage(&log, &bytes).is_ok() {}
        let gone = reactor::timeout(std::time::Duration::ZERO, store.admit(380_000, Weight::Light)).await;
        assert!(gone.is_err());
        append(&store, &log, &bytes).await;
        assert!(matches!(store.admit(2 << 20, Weight::Light).await, Err(StageError::TooLarge { .. })));
    });
}

#[test]
fn the_largest_append_is_known_before_there_is_a_commit_log() {
    let dir = folder();
    let options =
        StoreOptions { commit_log_bytes: 8 << 20, free_bytes_min: 0, ..StoreOptions::new(dir.path(), 0) };
    run(move || async move {
        let (store, _) = open(options, &[]).await;
        assert_eq!(storage::append_bytes_max(8 << 20), store.append_bytes_max());
        assert_eq!([64, 256].map(|size| storage::append_bytes_max(size << 20) >> 20), [22, 99]);
    });
}

/// A ring that takes batches of 20 MiB.
fn large_ring(dir: &Path) -> StoreOptions {
    StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 32 << 20,
        ring_file_bytes: 32 << 20,
        ..options(dir)
    }
}

#[test]
fn a_light_append_passes_heavy_ones_that_wait_for_the_disk() {
    let dir = folder();
    let options = StoreOptions { dirty_bytes: 32 << 20, ..large_ring(dir.path()) };
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let large = batch(&value(1, 300_000));
        let mut ahead = 0;
        while stage_as(&log, &large, Weight::Heavy).is_ok() {
            ahead += large.len();
            assert!(ahead <= 4 << 20, "{ahead} bytes are ahead of whoever comes next");
        }
        let heavy =
            reactor::timeout(std::time::Duration::ZERO, store.admit(large.len(), Weight::Heavy)).await;
        assert!(heavy.is_err(), "it waits for its turn");
        let light = stage(&log, &batch(b"light")).unwrap();
        log.durable(light.ticket).await.unwrap();
        store.admit(large.len(), Weight::Heavy).await.unwrap();
    });
}

#[test]
fn neither_light_nor_heavy_appends_keep_all_of_the_others_waiting() {
    const LOGS: u64 = 600;
    for (flood, waits) in [(Weight::Light, Weight::Heavy), (Weight::Heavy, Weight::Light)] {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let options = StoreOptions { dirty_bytes: 1 << 20, ..large_ring(Path::new("/data")) };
        on(&simulation, machine, || async move {
            let (store, _) = open(options, &[]).await;
            let logs: Vec<_> = (1..=LOGS).map(|id| store.create_log(spec(id)).unwrap()).collect();
            let append = async |log: usize, bytes: &bytes::Bytes, weight| {
                while stage_as(&logs[log], bytes, weight).is_err() {
                    store.admit(bytes.len(), weight).await.unwrap();
                }
            };
            let (small, count) = (batch(&value(1, 4_200)), Cell::new(0));
            let floods = async {
                while count.get() < 2_000 {
                    append(count.get() % logs.len(), &small, flood).await;
                    count.set(count.get() + 1);
                }
            };
            let other = async {
                while count.get() < 400 {
                    reactor::sleep(std::time::Duration::from_micros(100)).await;
                }
                append(0, &batch(&value(2, 200_000)), waits).await;
                assert!(count.get() < 700, "{} {flood:?} appends came before it", count.get());
                count.set(usize::MAX / 2);
            };
            futures_util::future::join(floods, other).await;
        });
    }
}

#[test]
fn no_address_takes_more_of_the_room_for_light_appends_than_it_leaves() {
    const DIRTY_BYTES: u64 = 4 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let options = StoreOptions { dirty_bytes: DIRTY_BYTES, ..large_ring(Path::new("/data")) };
    on(&simulation, machine, || async move {
        let (store, _) = open(options, &[]).await;
        let (log, bytes) = (store.create_log(spec(1)).unwrap(), batch(&value(1, 1_000)));
        let header = BatchHeader::parse(&bytes).unwrap();
        // Nothing is written back meanwhile, as during a long checkpoint.
        let stage_while_light = |origin: Origin| {
            let mut staged_bytes = 0;
            while store.weigh(origin, Weight::Light) == Weight::Light {
                log.try_append(Append { origin, ..Append::new(&bytes, &header) }, LEADER).unwrap();
                staged_bytes += bytes.len() as u64;
            }
            staged_bytes
        };
        let [flood, second, third] = [1, 2, 3].map(|address| Origin::new([address; 3]));
        assert!(stage_while_light(flood) > DIRTY_BYTES - DIRTY_BYTES / 16);
        assert!(stage_while_light(second) > DIRTY_BYTES / 80 && stage_while_light(third) > DIRTY_BYTES / 160);
        store.admit(bytes.len(), Weight::Heavy).await.unwrap();
        assert_eq!(store.weigh(flood, Weight::Light), Weight::Light, "there is room again");
    });
}

#[test]
fn segments_end_for_their_age_no_faster_than_their_files_are_made() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    on(&simulation, machine, || async move {
        let (store, _) = open(large_ring(Path::new("/data")), &[]).await;
        let most = storage::limits::ENDED_UNWRITTEN_MAX.count();
        let config = storage::LogConfig { segment_ms: 1, ..storage::LogConfig::default() };
        let logs: Vec<_> = (1..=3 * most as u64)
            .map(|id| store.create_log(spec_with(id, config.clone())).unwrap())
            .collect();
        let mut ended = Vec::new();
        for (time, rest_seconds) in [(1_000, 11), (2_000, 0), (3_000, 15)] {
            for log in &logs {
                stage(log, &batch_at(b"x", time)).unwrap();
            }
            ended.push(logs.iter().map(|log| log.segment_count() - 1).sum::<usize>());
            if rest_seconds > 0 {
                reactor::sleep(std::time::Duration::from_secs(rest_seconds)).await;
            }
        }
        assert_eq!(ended, [0, most, most]);
        assert!(logs.iter().all(|log| log.segment_count() == 2), "the others have had their turns");
        let has_files =
            |log: &&storage::Log| reactor::fs::read_dir(&log.folder()).is_ok_and(|files| files.len() >= 3);
        assert!(logs.iter().filter(has_files).count() >= 2 * most, "without a checkpoint");
    });
}

#[test]
fn small_appends_come_between_the_pieces_of_a_large_one() {
    let dir = folder();
    let options = StoreOptions {
        // Less than the batch.
        dirty_bytes: 8 << 20,
        ..large_ring(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1), spec(2)]).await;
        let [log, other] = [1, 2].map(|id| store.create_log(spec(id)).unwrap());
        let large = batch(&value(1, 20 << 20));
        store.admit(large.len(), Weight::Heavy).await.unwrap();
        let staged = stage_as(&log, &large, Weight::Heavy).unwrap();
        for number in 0..2 {
            let small = stage(&other, &batch(&value(number, 100))).unwrap();
            other.durable(small.ticket).await.unwrap();
        }
        assert_eq!(log.flushed_offset(), Offset(0), "two commits waited for all of the large one");
        assert_eq!(stage(&log, &batch(b"next")).err(), Some(StageError::Full), "in the middle of a batch");
        let next = {
            let bytes = batch(b"next");
            store.admit_to(&log, bytes.len(), (Origin::UNKNOWN, Weight::Light)).await.unwrap();
            stage(&log, &bytes).unwrap()
        };
        assert_eq!(next.base_offset, Offset(1));
        log.durable(next.ticket).await.unwrap();
        log.durable(staged.ticket).await.unwrap();
        assert_eq!(log.flushed_offset(), Offset(2));
        let read = log.read(Offset(0), 1, Offset(2)).await.unwrap();
        assert_eq!(read.bytes, large.len());
    });
}

#[test]
fn a_large_append_that_fails_half_way_tells_all_who_wait() {
    let dir = folder();
    let failing = StoreOptions { fail_commits_from: Some(6), ..large_ring(dir.path()) };
    let healthy = StoreOptions { fail_commits_from: None, ..failing.clone() };
    run(move || async move {
        let (store, _) = open(failing, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        append(&store, &log, &batch(b"first")).await;
        let large = batch(&value(1, 16 << 20));
        store.admit(large.len(), Weight::Heavy).await.unwrap();
        let staged = stage_as(&log, &large, Weight::Heavy).unwrap();
        let small = {
            let (store, log) = (store.clone(), log.clone());
            let of = (Origin::UNKNOWN, Weight::Light);
            reactor::spawn(Priority::Latency, "small", async move { store.admit_to(&log, 100, of).await })
        };
        assert_eq!(small.await, Err(StageError::Poisoned));
        assert!(matches!(log.durable(staged.ticket).await, Err(StorageError::Poisoned(_))));
        assert!(store.close().await.is_err());
        drop((log, store));

        let (store, _) = open(healthy, &[spec(1)]).await;
        let log = store.log(storage::types::LogId(1)).unwrap();
        assert_eq!(log.flushed_offset(), Offset(1), "half a batch");
        append(&store, &log, &batch(b"second")).await;
        assert_eq!(read_all(&log, 1000).await.len(), 2);
    });
}

/// A client's task that always has something to do, for as long as it may; counts its polls.
async fn always_busy(polls: Rc<Cell<usize>>) {
    loop {
        polls.set(polls.get() + 1);
        while !reactor::should_yield() {}
        reactor::yield_now().await;
    }
}

#[test]
fn an_append_does_not_wait_for_all_that_the_clients_before_it_have_to_do() {
    const BUSY: usize = 100;
    const BEFORE: usize = 5;
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let large = batch(&value(1, 20_000));
        let mut last = None;
        while let Ok(staged) = stage_as(&log, &large, Weight::Heavy) {
            last = Some(staged);
        }
        // It waits at the head of the queue, and does not look when there is room.
        let mut first = Box::pin(store.admit(large.len(), Weight::Heavy));
        assert!(first.as_mut().now_or_never().is_none());
        log.durable(last.unwrap().ticket).await.unwrap();
        store.checkpoint().await.unwrap();

        let [busy, other] = [1, 2].map(|address| reactor::Share::of_client(address, 1));
        let appends = |share| {
            let (store, log) = (store.clone(), log.clone());
            let append = async move {
                let small = batch(b"small");
                store.admit(small.len(), Weight::Heavy).await.unwrap();
                stage_as(&log, &small, Weight::Heavy).unwrap();
            };
            reactor::spawn_for(share, reactor::Priority::Latency, "append", append)
        };
        let waiting = async |count| {
            while store.stats().appends_waiting < count {
                reactor::yield_now().await;
            }
        };
        let before: Vec<_> = (0..BEFORE).map(|_| appends(busy)).collect();
        waiting(1 + BEFORE).await;
        let behind = appends(other);
        waiting(2 + BEFORE).await;
        let polls = Rc::new(Cell::new(0));
        for _ in 0..BUSY {
            let task = always_busy(Rc::clone(&polls));
            reactor::spawn_for(busy, reactor::Priority::Latency, "busy", task).detach();
        }
        reactor::yield_now().await;
        drop(first);
        behind.await;
        assert!(before.iter().all(reactor::Task::is_finished));
        assert!(polls.get() < BUSY, "{} polls of others", polls.get());
    });
}

#[test]
fn clients_whose_appends_wait_take_turns() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let large = batch(&value(1, 300_000));
        while stage_as(&log, &large, Weight::Heavy).is_ok() {}
        let served = Rc::new(RefCell::new(Vec::new()));
        let producer = |client: u64| {
            let (store, log, large, served) = (store.clone(), log.clone(), large.clone(), served.clone());
            reactor::spawn(Priority::Latency, "producer", async move {
                let of = (Origin::new([client; 3]), Weight::Heavy);
                store.admit_to(&log, large.len(), of).await.unwrap();
                stage_as(&log, &large, Weight::Heavy).unwrap();
                served.borrow_mut().push(client);
            })
        };
        let mut tasks: Vec<_> = (0..30).map(|_| producer(1)).collect();
        reactor::yield_now().await;
        tasks.push(producer(2));
        reactor::yield_now().await;
        let before = served.borrow().len();
        for task in tasks {
            task.await;
        }
        let place = served.borrow().iter().position(|client| *client == 2);
        assert!(place.is_some_and(|place| place <= before + 1), "{before} before, {served:?}");
    });
}

#[test]
fn a_failed_commit_poisons_the_store_for_good_and_reads_go_on() {
    let dir = folder();
    let failing = StoreOptions { fail_commits_from: Some(5), ..options(dir.path()) };
    let healthy = options(dir.path());
    run(move || async move {
        let (store, _) = open(failing, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..3 {
            append(&store, &log, &batch(&value(number, 100))).await;
        }
        let lost = stage(&log, &batch(&value(3, 100))).unwrap();
        assert!(matches!(log.durable(lost.ticket).await, Err(StorageError::Poisoned(_))));
        assert_eq!(stage(&log, &batch(b"x")).err(), Some(StageError::Poisoned));
        assert_eq!(store.admit(10, Weight::Light).await, Err(StageError::Poisoned));
        assert_eq!(log.flushed_offset(), Offset(3));
        assert_eq!(read_all(&log, 1000).await.len(), 3);
        assert!(store.stats().poisoned && store.poisoned().is_some());
        assert!(store.close().await.is_err());
    });
    run(move || async move {
        let (store, _) = open(healthy, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        assert_eq!(log.end_offset(), Offset(3));
        append(&store, &log, &batch(b"again")).await;
    });
}

#[test]
fn below_the_free_space_reserve_appends_are_refused_and_reads_go_on() {
    let dir = folder();
    let plain = options(dir.path());
    let full = StoreOptions { free_bytes_min: u64::MAX, ..options(dir.path()) };
    run(move || async move {
        let (store, _) = open(plain, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        append(&store, &log, &batch(b"there")).await;
        store.close().await.unwrap();
        drop((store, log));
        let (store, _) = open(full, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        assert_eq!(stage(&log, &batch(b"x")).err(), Some(StageError::NoSpace));
        assert_eq!(read_all(&log, 1000).await.len(), 1);
        assert!(store.stats().no_space);
    });
}

/// Takes all that is free in a simulated machine's data folder.
async fn take_the_rest(folder: &Path, number: u32) {
    let path = folder.join(format!("somebody-elses-{number}"));
    let file = File::open(&path, &OpenOptions::new().write(true).create(true)).await.unwrap();
    let free = reactor::fs::free_space(folder).unwrap();
    if free > 0 {
        file.allocate(0, free).await.unwrap();
    }
    assert_eq!(reactor::fs::free_space(folder).unwrap(), 0);
}

#[test]
fn a_shard_that_was_killed_on_a_disk_without_a_free_block_starts_again() {
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(64 << 20, None);
        let folder = Path::new("/data");
        on(&simulation, machine, || async {
            let (store, _) = open(options(folder), &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            append(&store, &log, &batch(&value(1, 5000))).await;
            store.checkpoint().await.unwrap();
            // A checkpoint gave its reserve up, and others were faster.
            reactor::fs::remove_file(&folder.join("shard-0/reserve")).await.unwrap();
            take_the_rest(folder, 1).await;
        });
        for life in 0..3 {
            on(&simulation, machine, move || async move {
                let (store, _) = open(options(folder), &[spec(1)]).await;
                let log = store.create_log(spec(1)).unwrap();
                assert_eq!(read_all(&log, 20_000).await.len(), 1);
                take_the_rest(folder, 2 + life).await;
            });
        }
    }
}

#[test]
fn nothing_above_the_flushed_offset_is_shown() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let staged = stage(&log, &batch(b"x")).unwrap();
        assert_eq!((log.end_offset(), log.flushed_offset()), (Offset(1), Offset(0)));
        assert!(log.read(Offset(0), 100, Offset::MAX).await.unwrap().is_empty());
        log.durable(staged.ticket).await.unwrap();
        assert!(!log.read(Offset(0), 100, Offset::MAX).await.unwrap().is_empty());
        assert!(log.read(Offset(0), 100, Offset(0)).await.unwrap().is_empty());
    });
}
