//! Tests of append admission and backpressure, and of full disks and failed commits.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

use futures_util::FutureExt as _;
use reactor::resource::ClientKey;
use reactor::sim::{Options, Simulation};
use reactor::{File, OpenOptions, Priority};
use storage::types::Offset;
use storage::{StageError, StorageError, StoreOptions, Weight};

use crate::support::*;

#[test]
fn full_store_rejects_staging_and_admits_waiters_in_order() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(&value(1, 20_000));
        let mut count = 0;
        while stage(&log, &bytes).map_err(|error| assert_eq!(error, StageError::Full)).is_ok() {
            count += 1;
            assert!(count < 1000, "the store never became full");
        }
        let order = Rc::new(Cell::new(0));
        let tasks: Vec<_> = (0..20)
            .map(|number| {
                let (store, log, order, bytes) = (store.clone(), log.clone(), order.clone(), bytes.clone());
                reactor::spawn(reactor::Priority::Latency, "producer", async move {
                    stage_admitted(&store, &log, &bytes).await;
                    assert_eq!(order.replace(number + 1), number, "waiters should be admitted in FIFO order");
                })
            })
            .collect();
        for task in tasks {
            task.await;
        }
        let staged = stage_admitted(&store, &log, &bytes).await;
        log.wait_durable(staged.ticket).await.unwrap();
        assert_eq!(log.flushed_offset(), Offset(count + 21));
    });
}

#[test]
fn cancelled_waiter_does_not_block_queue() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(&value(1, 20_000));
        while stage(&log, &bytes).is_ok() {}
        let cancelled =
            reactor::timeout(std::time::Duration::ZERO, store.admit(380_000, Weight::Light)).await;
        assert!(cancelled.is_err());
        append(&store, &log, &bytes).await;
        assert!(matches!(store.admit(2 << 20, Weight::Light).await, Err(StageError::TooLarge { .. })));
    });
}

#[test]
fn max_append_size_is_computable_from_options() {
    let dir = temp_dir();
    let options =
        StoreOptions { commit_log_bytes: 8 << 20, free_bytes_min: 0, ..StoreOptions::new(dir.path(), 0) };
    run(move || async move {
        let (store, _) = open(options, &[]).await;
        assert_eq!(storage::append_bytes_max(8 << 20), store.append_bytes_max());
        assert_eq!([64, 256].map(|size| storage::append_bytes_max(size << 20) >> 20), [22, 99]);
    });
}

/// Returns options with a commit log that accepts 20 MiB batches.
fn large_commit_log(dir: &Path) -> StoreOptions {
    StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 32 << 20,
        ring_file_bytes: 32 << 20,
        ..options(dir)
    }
}

#[test]
fn light_append_overtakes_waiting_heavy_appends() {
    let dir = temp_dir();
    let options = StoreOptions { dirty_bytes: 32 << 20, ..large_commit_log(dir.path()) };
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let large = batch(&value(1, 300_000));
        let mut ahead = 0;
        while stage_as(&log, &large, Weight::Heavy).is_ok() {
            ahead += large.len();
            assert!(ahead <= 4 << 20, "{ahead} bytes are queued ahead of the next append");
        }
        let heavy =
            reactor::timeout(std::time::Duration::ZERO, store.admit(large.len(), Weight::Heavy)).await;
        assert!(heavy.is_err(), "the heavy append should wait");
        let light = stage(&log, &batch(b"light")).unwrap();
        log.wait_durable(light.ticket).await.unwrap();
        store.admit(large.len(), Weight::Heavy).await.unwrap();
    });
}

#[test]
fn light_and_heavy_appends_do_not_starve_each_other() {
    const LOGS: u64 = 600;
    for (flood, other_weight) in [(Weight::Light, Weight::Heavy), (Weight::Heavy, Weight::Light)] {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let options = StoreOptions { dirty_bytes: 1 << 20, ..large_commit_log(Path::new("/data")) };
        run_on(&simulation, machine, || async move {
            let (store, _) = open(options, &[]).await;
            let logs: Vec<_> = (1..=LOGS).map(|id| store.create_log(spec(id)).unwrap()).collect();
            let append = async |log: usize, bytes: &bytes::Bytes, weight| {
                while stage_as(&logs[log], bytes, weight).is_err() {
                    store.admit(bytes.len(), weight).await.unwrap();
                }
            };
            let (small, count) = (batch(&value(1, 4_200)), Cell::new(0));
            let flooder = async {
                while count.get() < 2_000 {
                    append(count.get() % logs.len(), &small, flood).await;
                    count.set(count.get() + 1);
                }
            };
            let other = async {
                while count.get() < 400 {
                    reactor::sleep(std::time::Duration::from_micros(100)).await;
                }
                append(0, &batch(&value(2, 200_000)), other_weight).await;
                assert!(count.get() < 700, "{} {flood:?} appends were admitted first", count.get());
                count.set(usize::MAX / 2);
            };
            futures_util::future::join(flooder, other).await;
        });
    }
}

#[test]
fn heavy_appends_leave_capacity_for_light_appends() {
    const DIRTY_BYTES: u64 = 1 << 20;
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let options = StoreOptions { dirty_bytes: DIRTY_BYTES, ..large_commit_log(Path::new("/data")) };
    run_on(&simulation, machine, || async move {
        let (store, _) = open(options, &[]).await;
        let (log, bytes) = (store.create_log(spec(1)).unwrap(), batch(&value(1, 1_000)));
        // No writeback runs in the meantime, as during a long checkpoint.
        let stage_until_full = |weight| {
            std::iter::from_fn(|| stage_as(&log, &bytes, weight).ok()).count() as u64 * bytes.len() as u64
        };
        assert!(stage_until_full(Weight::Heavy) > 0);
        assert!(stage_until_full(Weight::Light) > DIRTY_BYTES / 20);
    });
}

#[test]
fn time_based_rolls_are_limited_by_file_creation_rate() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    run_on(&simulation, machine, || async move {
        let (store, _) = open(large_commit_log(Path::new("/data")), &[]).await;
        let max_unwritten = storage::limits::ROLLED_UNWRITTEN_MAX.count();
        let config = storage::LogConfig { segment_ms: 1, ..storage::LogConfig::default() };
        let logs: Vec<_> = (1..=3 * max_unwritten as u64)
            .map(|id| store.create_log(spec_with(id, config.clone())).unwrap())
            .collect();
        let mut rolled = Vec::new();
        for (time, sleep_seconds) in [(1_000, 11), (2_000, 0), (3_000, 15)] {
            for log in &logs {
                stage(log, &batch_at(b"x", time)).unwrap();
            }
            rolled.push(logs.iter().map(|log| log.segment_count() - 1).sum::<usize>());
            if sleep_seconds > 0 {
                reactor::sleep(std::time::Duration::from_secs(sleep_seconds)).await;
            }
        }
        assert_eq!(rolled, [0, max_unwritten, max_unwritten]);
        assert!(
            logs.iter().all(|log| log.segment_count() == 2),
            "the remaining logs should have rolled by now"
        );
        let has_files =
            |log: &&storage::Log| reactor::fs::read_dir(&log.dir()).is_ok_and(|files| files.len() >= 3);
        assert!(
            logs.iter().filter(has_files).count() >= 2 * max_unwritten,
            "files should be created without a checkpoint"
        );
    });
}

#[test]
fn small_appends_interleave_with_pieces_of_large_append() {
    let dir = temp_dir();
    let options = StoreOptions {
        // The limit is smaller than the batch.
        dirty_bytes: 8 << 20,
        ..large_commit_log(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1), spec(2)]).await;
        let [log, other] = [1, 2].map(|id| store.create_log(spec(id)).unwrap());
        let large = batch(&value(1, 20 << 20));
        store.admit(large.len(), Weight::Heavy).await.unwrap();
        let staged = stage_as(&log, &large, Weight::Heavy).unwrap();
        for number in 0..2 {
            let small = stage(&other, &batch(&value(number, 100))).unwrap();
            other.wait_durable(small.ticket).await.unwrap();
        }
        assert_eq!(log.flushed_offset(), Offset(0), "small commits waited for the whole large append");
        assert_eq!(
            stage(&log, &batch(b"next")).err(),
            Some(StageError::Full),
            "the log should accept nothing in the middle of a batch"
        );
        let next = {
            let bytes = batch(b"next");
            store.admit_to(&log, bytes.len(), ClientKey::UNKNOWN, Weight::Light).await.unwrap();
            stage(&log, &bytes).unwrap()
        };
        assert_eq!(next.base_offset, Offset(1));
        log.wait_durable(next.ticket).await.unwrap();
        log.wait_durable(staged.ticket).await.unwrap();
        assert_eq!(log.flushed_offset(), Offset(2));
        let read = log.read(Offset(0), 1, Offset(2)).await.unwrap();
        assert_eq!(read.bytes, large.len());
    });
}

#[test]
fn failure_during_large_append_fails_all_waiters() {
    let dir = temp_dir();
    let failing = StoreOptions { fail_commits_from: Some(6), ..large_commit_log(dir.path()) };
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
            reactor::spawn(Priority::Latency, "small", async move {
                store.admit_to(&log, 100, ClientKey::UNKNOWN, Weight::Light).await
            })
        };
        assert_eq!(small.await, Err(StageError::Poisoned));
        assert!(matches!(log.wait_durable(staged.ticket).await, Err(StorageError::Poisoned(_))));
        assert!(store.close().await.is_err());
        drop((log, store));

        let (store, _) = open(healthy, &[spec(1)]).await;
        let log = store.log(storage::types::LogId(1)).unwrap();
        assert_eq!(log.flushed_offset(), Offset(1), "a partial batch should not be recovered");
        append(&store, &log, &batch(b"second")).await;
        assert_eq!(read_all(&log, 1000).await.len(), 2);
    });
}

/// A client task that always uses its whole time slice. It counts its polls in `polls`.
async fn always_busy(polls: Rc<Cell<usize>>) {
    loop {
        polls.set(polls.get() + 1);
        while !reactor::should_yield() {}
        reactor::yield_now().await;
    }
}

#[test]
fn append_is_not_delayed_by_busy_client_ahead_in_queue() {
    const BUSY_TASKS: usize = 100;
    const APPENDS_AHEAD: usize = 5;
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let large = batch(&value(1, 20_000));
        let mut last = None;
        while let Ok(staged) = stage_as(&log, &large, Weight::Heavy) {
            last = Some(staged);
        }
        // This future stays at the head of the queue, because it is not polled when capacity becomes free.
        let mut first = Box::pin(store.admit(large.len(), Weight::Heavy));
        assert!(first.as_mut().now_or_never().is_none());
        log.wait_durable(last.unwrap().ticket).await.unwrap();
        store.checkpoint().await.unwrap();

        let [busy, other] = [1, 2].map(|address| reactor::SchedulingGroup::for_client(address, 1));
        let spawn_append = |group| {
            let (store, log) = (store.clone(), log.clone());
            let append = async move {
                let small = batch(b"small");
                store.admit(small.len(), Weight::Heavy).await.unwrap();
                stage_as(&log, &small, Weight::Heavy).unwrap();
            };
            reactor::spawn_in_group(group, reactor::Priority::Latency, "append", append)
        };
        let wait_for_queue_length = async |count| {
            while store.stats().appends_waiting < count {
                reactor::yield_now().await;
            }
        };
        let ahead: Vec<_> = (0..APPENDS_AHEAD).map(|_| spawn_append(busy)).collect();
        wait_for_queue_length(1 + APPENDS_AHEAD).await;
        let behind = spawn_append(other);
        wait_for_queue_length(2 + APPENDS_AHEAD).await;
        let polls = Rc::new(Cell::new(0));
        for _ in 0..BUSY_TASKS {
            let task = always_busy(Rc::clone(&polls));
            reactor::spawn_in_group(busy, reactor::Priority::Latency, "busy", task).detach();
        }
        reactor::yield_now().await;
        drop(first);
        behind.await;
        assert!(ahead.iter().all(reactor::Task::is_finished));
        assert!(polls.get() < BUSY_TASKS, "the busy tasks were polled {} times first", polls.get());
    });
}

#[test]
fn waiting_clients_are_admitted_fairly() {
    let dir = temp_dir();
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
                let requester = ClientKey::new([client; 3]);
                store.admit_to(&log, large.len(), requester, Weight::Heavy).await.unwrap();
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
        let position = served.borrow().iter().position(|client| *client == 2);
        assert!(
            position.is_some_and(|position| position <= before + 1),
            "{before} were served before the second client arrived: {served:?}"
        );
    });
}

#[test]
fn failed_commit_poisons_store_but_reads_continue() {
    let dir = temp_dir();
    let failing = StoreOptions { fail_commits_from: Some(5), ..options(dir.path()) };
    let healthy = options(dir.path());
    run(move || async move {
        let (store, _) = open(failing, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..3 {
            append(&store, &log, &batch(&value(number, 100))).await;
        }
        let lost = stage(&log, &batch(&value(3, 100))).unwrap();
        assert!(matches!(log.wait_durable(lost.ticket).await, Err(StorageError::Poisoned(_))));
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
fn low_disk_space_rejects_appends_but_reads_continue() {
    let dir = temp_dir();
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

/// Allocates all free space of the simulated disk.
async fn fill_disk(dir: &Path, number: u32) {
    let path = dir.join(format!("unrelated-{number}"));
    let file = File::open(&path, &OpenOptions::new().write(true).create(true)).await.unwrap();
    let free = reactor::fs::free_space(dir).unwrap();
    if free > 0 {
        file.allocate(0, free).await.unwrap();
    }
    assert_eq!(reactor::fs::free_space(dir).unwrap(), 0);
}

#[test]
fn shard_restarts_after_kill_on_completely_full_disk() {
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(64 << 20, None);
        let dir = Path::new("/data");
        run_on(&simulation, machine, || async {
            let (store, _) = open(options(dir), &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            append(&store, &log, &batch(&value(1, 5000))).await;
            store.checkpoint().await.unwrap();
            // Simulate a checkpoint that released its reserve, which another process then took.
            reactor::fs::remove_file(&dir.join("shard-0/reserve")).await.unwrap();
            fill_disk(dir, 1).await;
        });
        for incarnation in 0..3 {
            run_on(&simulation, machine, move || async move {
                let (store, _) = open(options(dir), &[spec(1)]).await;
                let log = store.create_log(spec(1)).unwrap();
                assert_eq!(read_all(&log, 20_000).await.len(), 1);
                fill_disk(dir, 2 + incarnation).await;
            });
        }
    }
}

#[test]
fn reads_stop_at_flushed_offset() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let staged = stage(&log, &batch(b"x")).unwrap();
        assert_eq!((log.end_offset(), log.flushed_offset()), (Offset(1), Offset(0)));
        assert!(log.read(Offset(0), 100, Offset::MAX).await.unwrap().is_empty());
        log.wait_durable(staged.ticket).await.unwrap();
        assert!(!log.read(Offset(0), 100, Offset::MAX).await.unwrap().is_empty());
        assert!(log.read(Offset(0), 100, Offset(0)).await.unwrap().is_empty());
    });
}
