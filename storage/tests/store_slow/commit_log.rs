//! Tests that fill the commit log many times.

use std::time::Duration;

use storage::StoreOptions;

use crate::support::*;

#[test]
fn largest_append_is_admitted_at_any_commit_log_usage() {
    let dir = temp_dir();
    let file = 64 << 10;
    let options = StoreOptions {
        ring_first_file_bytes: file,
        ring_file_bytes: file,
        commit_log_bytes: 18 * file,
        direct: storage::DirectIo::Off,
        ..options(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let overhead = batch(b"").len() + 10;
        let largest = batch(&vec![7; store.append_bytes_max() - overhead]);
        // Use one more block of the commit log each time, from empty up to the checkpoint threshold and
        // around again.
        for used in 0..100 {
            for _ in 0..used {
                append(&store, &log, &batch(&[8; 100])).await;
            }
            let admitted = reactor::timeout(Duration::from_secs(20), append(&store, &log, &largest)).await;
            assert!(admitted.is_ok(), "timed out after {used} small appends: {:?}", store.stats());
        }
    });
}

#[test]
fn checkpoint_writes_some_idle_logs_and_carries_the_rest() {
    const IDLE_LOGS: u64 = 3 * storage::limits::IDLE_LOG_WRITES_MAX.default_value();
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    let large = StoreOptions {
        commit_log_bytes: 128 << 20,
        ring_first_file_bytes: 8 << 20,
        ring_file_bytes: 8 << 20,
        dirty_bytes: 32 << 20,
        ..options(dir.path())
    };
    let reopen_options = large.clone();
    let specs: Vec<_> = (1..=IDLE_LOGS + 1).map(spec).collect();
    let reopen_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(large, &specs).await;
        for spec in &specs[1..] {
            let log = store.create_log(spec.clone()).unwrap();
            stage_admitted(&store, &log, &batch(&value(spec.id.0, 20))).await;
        }
        let busy = store.create_log(spec(1)).unwrap();
        let mut number = 0;
        // Every idle log is carried once. Each later checkpoint carries the unwritten logs again.
        let carried = IDLE_LOGS + IDLE_LOGS - storage::limits::IDLE_LOG_WRITES_MAX.default_value();
        while store.stats().carried_blocks < carried {
            append(&store, &busy, &batch(&value(number, 200_000))).await;
            number += 1;
            assert!(number < 5_000, "{:?}", store.stats());
        }
        let written = std::fs::read_dir(path.join("topics")).unwrap().count() as u64;
        assert!(written > 1 && written < IDLE_LOGS, "{written} logs have a directory");
    });
    run(move || async move {
        let (store, _) = open(reopen_options, &reopen_specs).await;
        for spec in &reopen_specs[1..] {
            let log = store.create_log(spec.clone()).unwrap();
            let all = read_all(&log, 1000).await;
            assert!(all.len() == 1 && contains(&all[0].1, &value(spec.id.0, 20)), "{}", spec.id);
        }
    });
}
