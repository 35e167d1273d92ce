//! Tests that shutdown takes seconds, regardless of how much is unwritten or currently being written.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, Options, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::{COMMIT_EAGER_BYTES, IDLE_LOG_WRITES_MAX};
use storage::types::Offset;
use storage::{LogConfig, StorageError};

use crate::commit_log_growth::{open, open_with, stage};

const SEGMENTS: i64 = 8_000;
/// Maximum shutdown time. Writing all segments would take several times as long.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(1);

fn one_batch_per_segment() -> LogConfig {
    LogConfig { segment_bytes: 100, ..LogConfig::default() }
}

/// Closes and reopens a store whose commit log holds many unwritten segments. If `after` is given, a
/// checkpoint is started that long before the close.
fn stop_with_many_segments(after: Option<Duration>) {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&IDLE_LOG_WRITES_MAX, IDLE_LOG_WRITES_MAX.default_value());
    let machine = simulation.machine(u64::MAX, None);
    let took = Rc::new(Cell::new(None));
    let result_tx = took.clone();
    simulation.start(machine, move || async move {
        let (store, logs) = open_with(1, one_batch_per_segment()).await;
        let mut last = None;
        for _ in 0..SEGMENTS {
            last = Some(stage(&store, &logs[0], 50).await.ticket);
        }
        logs[0].wait_durable(last.expect("at least one batch")).await.expect("disk should be healthy");
        if let Some(after) = after {
            let store = store.clone();
            spawn(Priority::Latency, "checkpoint", async move {
                let written = store.checkpoint().await;
                assert!(matches!(written, Err(StorageError::Gone)), "{written:?}");
            })
            .detach();
            sleep(after).await;
        }
        let started = reactor::now();
        store.close().await.expect("disk should be healthy");
        result_tx.set(Some(started.elapsed()));
    });
    assert!(simulation.run_until(reactor::now() + Duration::from_secs(600), || took.get().is_some()));
    assert!(took.get().is_some_and(|took| took < SHUTDOWN_TIME_MAX), "{:?} after {after:?}", took.get());
    simulation.kill(machine);
    let found = Rc::new(Cell::new(None));
    let result_tx = found.clone();
    simulation.start(machine, move || async move {
        let (_store, logs) = open_with(1, one_batch_per_segment()).await;
        result_tx.set(Some((logs[0].end_offset(), logs[0].segment_count() as i64)));
    });
    simulation.run_until(reactor::now() + Duration::from_secs(60), || found.get().is_some());
    assert_eq!(found.get(), Some((Offset(SEGMENTS), SEGMENTS)));
}

/// Closes a store after one of several concurrent commits failed. Returns the bytes written to disk after the
/// close.
fn bytes_written_after_close(seed: u64) -> u64 {
    let simulation = Simulation::new(Options::new(seed));
    simulation.set_knob(&COMMIT_EAGER_BYTES, 4_096);
    simulation.slow_disks(20);
    let machine = simulation.machine(u64::MAX, None);
    let (opened, ended) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (ready, end) = (opened.clone(), ended.clone());
    simulation.start(machine, move || async move {
        let (store, log) = open().await;
        ready.set(true);
        sleep(Duration::from_millis(1)).await;
        for _ in 0..4 {
            stage(&store, &log, 5_000).await;
            reactor::yield_now().await;
        }
        store.close().await.expect_err("a commit should have failed");
        end.set(true);
        std::future::pending::<()>().await;
    });
    let deadline = reactor::now() + Duration::from_secs(600);
    assert!(simulation.run_until(deadline, || opened.get()));
    let path = "/ring-".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Write, path, errno: 5, after: 0, times: 1 });
    assert!(simulation.run_until(deadline, || ended.get()));
    let before = simulation.disk_stats(machine).written_bytes;
    simulation.run_until(reactor::now() + Duration::from_secs(1), || false);
    simulation.disk_stats(machine).written_bytes - before
}

#[test]
fn closed_store_writes_nothing() {
    for seed in 0..60 {
        assert_eq!(bytes_written_after_close(seed), 0, "seed {seed}");
    }
}

#[test]
fn shutdown_leaves_unwritten_segments_to_next_startup() {
    stop_with_many_segments(None);
}

#[test]
fn shutdown_does_not_wait_for_long_checkpoint() {
    stop_with_many_segments(Some(Duration::from_millis(200)));
}
