//! Tests when small commits start, what they cost in memory, and what `durability=async` needs from the store.

use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::{ASYNC_WINDOW_AGE_MAX, ASYNC_WINDOW_BYTES_MAX};
use storage::types::{Offset, ProducerId};
use storage::{Append, Log, StageError, StagedAppend, Store, StoreOptions, Watch, Weight};
use wire::kafka::record_batch::{BatchHeader, Batches};

use crate::support::{
    LEADER, append, batch, contains, open, producer_batch, read_all, run_on, spec, stage, value,
};

/// Calls `test` with a simulated store and one log. Disk operations take `disk_delay` longer.
fn with_log<Fut: Future<Output = ()> + 'static>(
    disk_delay: Duration,
    test: impl FnOnce(Store, Log) -> Fut + 'static,
) {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    simulation.delay_disk(machine, disk_delay);
    run_on(&simulation, machine, || async {
        let (store, _) = open(StoreOptions::new("/data", 0), &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        test(store.clone(), log).await;
    });
}

fn stage_deferrable(log: &Log) -> StagedAppend {
    let bytes = batch(b"deferrable");
    let header = BatchHeader::parse(&bytes).unwrap();
    log.try_append(Append { is_deferrable: true, ..Append::new(&bytes, &header) }, LEADER).unwrap()
}

fn stage_after_gap(log: &Log, bytes: &Bytes) -> Result<StagedAppend, StageError> {
    let header = BatchHeader::parse(bytes).unwrap();
    log.try_append(Append { allows_sequence_gap: true, ..Append::new(bytes, &header) }, LEADER)
}

/// Lets the committer run, and returns whether it has sealed all batches of the log.
async fn is_sealed_promptly(log: &Log) -> bool {
    sleep(Duration::from_micros(500)).await;
    log.sealed_offset() == log.end_offset()
}

#[test]
fn padding_takes_no_space_in_the_tail_cache() {
    with_log(Duration::ZERO, |store, log| async move {
        for number in 0..200 {
            append(&store, &log, &batch(&value(number, 50))).await;
        }
        assert!(store.stats().tail_bytes < 200 * 1000, "{}", store.stats().tail_bytes);
        assert!(!log.is_in_files(Offset::ZERO));
        let batches = read_all(&log, 1 << 20).await;
        assert!(batches.iter().all(|(offset, batch)| contains(batch, &value(*offset as u64, 50))));
    });
}

#[test]
fn async_window_closes_by_age_by_size_and_at_shutdown() {
    with_log(2 * ASYNC_WINDOW_AGE_MAX, |store, log| async move {
        stage(&log, &batch(b"old")).unwrap();
        assert!(store.is_within_async_window());
        sleep(ASYNC_WINDOW_AGE_MAX * 3 / 2).await;
        let staged = stage(&log, &batch(b"new")).unwrap();
        assert!(!store.is_within_async_window());
        log.wait_durable(staged.ticket).await.unwrap();
        assert!(store.is_within_async_window());
    });
    with_log(Duration::ZERO, |store, log| async move {
        let large = batch(&value(0, ASYNC_WINDOW_BYTES_MAX));
        let header = BatchHeader::parse(&large).unwrap();
        // A heavy batch of this size reaches the commits one fragment at a time.
        for weight in [Weight::Light, Weight::Heavy] {
            store.admit(large.len(), weight).await.unwrap();
            let staged = log.try_append(Append { weight, ..Append::new(&large, &header) }, LEADER).unwrap();
            assert!(!store.is_within_async_window(), "{weight:?}");
            log.wait_durable(staged.ticket).await.unwrap();
            assert!(store.is_within_async_window());
        }
        stage_deferrable(&log);
        store.close().await.unwrap();
        assert!(!log.is_within_async_window());
        assert_eq!(log.flushed_offset(), Offset(3));
    });
}

#[test]
fn open_batches_are_the_bytes_that_become_durable() {
    with_log(Duration::ZERO, |store, log| async move {
        let other = store.create_log(spec(2)).unwrap();
        for number in 0..3 {
            stage(&other, &batch(b"other")).unwrap();
            stage(&log, &batch(&value(number, 20_000))).unwrap();
            assert_eq!(log.open_batches(Offset::ZERO, usize::MAX).unwrap().1, log.end_offset());
        }
        assert_eq!(log.open_batches(Offset(1), 1).unwrap().1, Offset(2));
        assert_eq!(log.open_batches(Offset(3), usize::MAX), None);
        let (copy, _) = log.open_batches(Offset::ZERO, usize::MAX).unwrap();
        log.wait_flushed_above(Offset(2)).await.unwrap();
        let durable = read_all(&log, 1 << 20).await.into_iter().map(|(_, bytes)| bytes);
        assert!(Batches::new(copy).map(|batch| batch.unwrap().bytes).eq(durable));
        // Neither a sealed batch nor the last fragment of a batch is returned.
        stage(&log, &batch(&value(3, 1_100_000))).unwrap();
        assert!((0..4).all(|offset| log.open_batches(Offset(offset), usize::MAX).is_none()));
    });
}

#[test]
fn deferred_commit_starts_when_it_is_needed_or_due() {
    for cause in ["time", "append", "waiter", "watch", "expedite"] {
        with_log(Duration::ZERO, move |_store, log| async move {
            stage_deferrable(&log);
            let ticket = stage_deferrable(&log).ticket;
            assert!(!is_sealed_promptly(&log).await);
            match cause {
                "time" => sleep(ASYNC_WINDOW_AGE_MAX / 5).await,
                "append" => {
                    stage(&log, &batch(b"durable")).unwrap();
                    stage_deferrable(&log);
                }
                "waiter" => {
                    let log = log.clone();
                    spawn(Priority::Latency, "waiter", async move { log.wait_durable(ticket).await })
                        .detach();
                }
                "watch" => log.watch(&Watch::new(1), 0),
                _ => log.expedite_commit(),
            }
            assert!(is_sealed_promptly(&log).await, "{cause}");
        });
    }
}

#[test]
fn watched_log_is_not_deferred() {
    with_log(Duration::ZERO, |_store, log| async move {
        let watch = Watch::new(1);
        log.watch(&watch, 0);
        stage_deferrable(&log);
        assert!(is_sealed_promptly(&log).await);
    });
}

#[test]
fn permitted_sequence_gap_survives_replay_and_checkpoints() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    run_on(&simulation, machine, || async {
        let (store, _) = open(StoreOptions::new("/data", 0), &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        append(&store, &log, &producer_batch(7, i32::MAX - 1)).await;
        let ahead = producer_batch(7, 10);
        assert!(matches!(stage(&log, &ahead), Err(StageError::OutOfOrderSequence { .. })));
        log.wait_durable(stage_after_gap(&log, &ahead).unwrap().ticket).await.unwrap();
    });
    for _ in 0..2 {
        run_on(&simulation, machine, || async {
            let (store, _) = open(StoreOptions::new("/data", 0), &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            assert_eq!(log.last_offset_of(ProducerId(7)), Some(Offset(1)));
            assert!(stage_after_gap(&log, &producer_batch(7, 10)).unwrap().duplicate_timestamp.is_some());
            for behind in [9, i32::MAX] {
                let staged = stage_after_gap(&log, &producer_batch(7, behind));
                assert!(matches!(staged, Err(StageError::OutOfOrderSequence { .. })), "{staged:?}");
            }
            store.checkpoint().await.unwrap();
        });
    }
}
