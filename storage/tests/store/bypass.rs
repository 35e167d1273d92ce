//! Large batches that bypass the commit log: what is written, and what survives crashes and failures.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::types::{LeaderEpoch, Offset};
use storage::{Append, AppendSource, Log, LogConfig, Replicas, StageError, Store, StoreOptions};
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM};

use crate::support::{append, batch, open, read_all, run, run_on, spec, spec_with, stage, temp_dir, value};

const LARGE_BYTES: usize = 100_000;

fn options(dir: impl AsRef<Path>) -> StoreOptions {
    StoreOptions {
        bypass_bytes_min: Some(64 << 10),
        commit_log_bytes: 16 << 20,
        ring_first_file_bytes: 4 << 20,
        ring_file_bytes: 4 << 20,
        free_bytes_min: 0,
        ..StoreOptions::new(dir.as_ref(), 0)
    }
}

/// Appends a batch whose content follows from its offset and size.
async fn append_next(store: &Store, log: &Log, bytes: usize) {
    append(store, log, &batch(&value(log.end_offset().0 as u64, bytes))).await;
}

/// Appends large batches until one has bypassed the commit log.
async fn warm_up(store: &Store, log: &Log) {
    let before = store.stats().bypassed_bytes;
    for _ in 0..500 {
        append_next(store, log, LARGE_BYTES).await;
        if store.stats().bypassed_bytes > before {
            return;
        }
        reactor::sleep(Duration::from_millis(20)).await;
    }
    panic!("no batch bypassed the commit log");
}

async fn recover(options: StoreOptions) -> Vec<(i64, Bytes)> {
    let (store, report) = open(options, &[spec(1)]).await;
    assert!(report.references > 0);
    read_all(&store.create_log(spec(1)).unwrap(), 1 << 20).await
}

#[test]
fn large_batches_are_written_once_and_small_ones_use_the_commit_log() {
    let dir = temp_dir();
    let (first, second) = (options(&dir), options(&dir));
    let expected = run(|| async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        warm_up(&store, &log).await;
        let written = || store.stats().commits.bytes + store.stats().writeback_bytes;
        let before = written();
        // The last size spans two commits.
        let sizes = [LARGE_BYTES, 131_072, 500_001, 1_200_000];
        for bytes in sizes {
            append_next(&store, &log, bytes).await;
        }
        assert!(written() - before < sizes.iter().sum::<usize>() as u64 * 105 / 100);
        assert!(store.stats().dirty_bytes < 4096, "writeback has only the partial block left");
        let syncs = store.stats().bypass_syncs;
        append_next(&store, &log, 10_000).await;
        assert_eq!(store.stats().bypass_syncs, syncs);
        read_all(&log, 1 << 20).await
    });
    assert!(run(|| recover(second)) == expected);
}

#[test]
fn batches_below_the_threshold_bypass_only_when_they_queue_up() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let options = StoreOptions { bypass_bytes_min: Some(4 * LARGE_BYTES as u64), ..options("/data") };
        let (store, _) = open(options, &[spec(1)]).await;
        let (log, bytes) = (store.create_log(spec(1)).unwrap(), batch(&value(0, LARGE_BYTES)));
        for _ in 0..20 {
            append(&store, &log, &bytes).await;
        }
        assert_eq!(store.stats().bypass_syncs, 0);
        let mut in_flight = std::collections::VecDeque::new();
        for _ in 0..300 {
            in_flight.push_back(crate::support::stage_admitted(&store, &log, &bytes).await.ticket);
            if in_flight.len() == 6 {
                log.wait_durable(in_flight.pop_front().unwrap()).await.unwrap();
            }
        }
        let bypassed = store.stats().bypassed_bytes / LARGE_BYTES as u64;
        assert!(bypassed > 200, "only {bypassed} batches bypassed the commit log");
    });
}

#[test]
fn follower_bypasses_again_after_a_truncation() {
    let dir = temp_dir();
    let (first, second) = (options(&dir), options(&dir));
    let expected = run(|| async move {
        let spec = spec_with(1, LogConfig { replicas: Replicas::Several, ..LogConfig::default() });
        let (store, _) = open(first, std::slice::from_ref(&spec)).await;
        let (log, epoch) = (store.create_log(spec).unwrap(), LeaderEpoch(1));
        for round in 0..2 {
            let target = store.stats().bypassed_bytes + 2 * LARGE_BYTES as u64;
            while store.stats().bypassed_bytes < target {
                assert!(log.end_offset() < Offset(1000), "no batch bypassed the commit log");
                let bytes = batch(&value(round, LARGE_BYTES));
                let header = BatchHeader::parse(&bytes).unwrap();
                let source = AppendSource::Follower { base: log.end_offset(), epoch };
                let staged = log.append(Append::new(&bytes, &header), source).await.unwrap();
                log.wait_durable(staged.ticket).await.unwrap();
            }
            log.truncate(Offset(log.end_offset().0 - 1), epoch).await.unwrap();
        }
        read_all(&log.with_uncommitted(), 1 << 20).await
    });
    assert!(run(|| recover(second)) == expected);
}

#[test]
fn backup_is_consistent_while_batches_bypass_a_frozen_store() {
    let (dir, backup) = (temp_dir(), temp_dir());
    let (from, to) = (dir.path().to_owned(), backup.path().to_owned());
    let expected = run(|| async move {
        let (store, _) = open(options(&from), &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        warm_up(&store, &log).await;
        let frozen = store.freeze().await.unwrap();
        append_next(&store, &log, LARGE_BYTES).await;
        let (rings, expected) = (frozen.snapshot_ring().await.unwrap(), read_all(&log, 1 << 20).await);
        warm_up(&store, &log).await;
        let put = |path: &Path, bytes: Vec<u8>| {
            let target = to.join(path.strip_prefix(&from).unwrap());
            std::fs::create_dir_all(target.parent().unwrap()).unwrap();
            std::fs::write(target, bytes).unwrap();
        };
        for ring in rings {
            let mut bytes = std::fs::read(&ring.path).unwrap();
            bytes[ring.used_bytes as usize..].fill(0);
            put(&ring.path, bytes);
        }
        for path in [from.join("shard-0/checkpoint-0"), from.join("shard-0/checkpoint-1"), segment(&from)] {
            put(&path, std::fs::read(&path).unwrap());
        }
        expected
    });
    assert!(run(|| recover(options(&backup))) == expected);
}

/// Returns the path of the only segment in a data directory.
fn segment(dir: &Path) -> std::path::PathBuf {
    let only_entry = |dir: &Path| dir.read_dir().unwrap().next().unwrap().unwrap().path();
    only_entry(&only_entry(&dir.join("topics")))
}

#[test]
fn log_is_offline_if_its_segment_lacks_referenced_bytes() {
    let dir = temp_dir();
    let (first, second) = (options(&dir), options(&dir));
    let bytes = run(|| async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        warm_up(&store, &log).await;
        log.size_bytes()
    });
    let file = std::fs::File::options().write(true).open(segment(dir.path())).unwrap();
    file.set_len(bytes - LARGE_BYTES as u64).unwrap();
    run(|| async move {
        let (store, _) = open(second, &[spec(1)]).await;
        assert_eq!(stage(&store.create_log(spec(1)).unwrap(), &batch(b"v")).err(), Some(StageError::Offline));
    });
}

#[test]
fn batch_falls_back_to_the_commit_log_if_its_segment_fails() {
    let faults = [FaultOp::Write, FaultOp::Sync].map(|on| [(on, libc::EIO), (on, libc::ENOSPC)]);
    for (seed, (on, errno)) in (1..).zip(faults.concat()) {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        // The segment is prepared within the first few operations.
        simulation.fail(machine, Fault { on, path: "0000.log".into(), errno, after: 10, times: 1000 });
        let acknowledged = std::rc::Rc::new(std::cell::Cell::new(0));
        let count = acknowledged.clone();
        run_on(&simulation, machine, || async move {
            let (store, _) = open(options("/data"), &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            warm_up(&store, &log).await;
            let mut bypassed = 0;
            while store.stats().bypassed_bytes > bypassed {
                bypassed = store.stats().bypassed_bytes;
                append_next(&store, &log, LARGE_BYTES).await;
            }
            let expected = if errno == libc::EIO { StageError::Offline } else { StageError::NoSpace };
            assert_eq!(stage(&log, &batch(b"v")).err(), Some(expected));
            assert!(!store.is_poisoned());
            count.set(log.flushed_offset().0 as usize);
        });
        simulation.power_cut(machine);
        simulation.heal(machine);
        run_on(&simulation, machine, || async move {
            let batches = recover(options("/data")).await;
            assert_eq!(batches.len(), acknowledged.get());
            for (offset, bytes) in batches {
                assert!(bytes.ends_with(&batch(&value(offset as u64, LARGE_BYTES))[CRC_COVERS_FROM..]));
            }
        });
    }
}

#[test]
fn spilling_recovery_keeps_batches_that_are_only_in_the_segment() {
    let dir = temp_dir();
    let first = options(&dir);
    let second = StoreOptions { dirty_bytes: 64 << 10, tail_bytes: 64 << 10, ..options(&dir) };
    let expected = run(|| async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for _ in 0..2 {
            for _ in 0..8 {
                append_next(&store, &log, 30_000).await;
            }
            warm_up(&store, &log).await;
        }
        read_all(&log, 1 << 20).await
    });
    run(|| async move {
        let (store, report) = open(second, &[spec(1)]).await;
        assert!(report.spills > 0 && report.references > 0, "{report:?}");
        assert!(read_all(&store.create_log(spec(1)).unwrap(), 1 << 20).await == expected);
    });
}

#[test]
fn spilling_recovery_keeps_the_segments_before_a_bypassed_batch() {
    let dir = temp_dir();
    let first = options(&dir);
    // The first spill happens in the middle of the first segment.
    let second = StoreOptions { dirty_bytes: 512 << 10, tail_bytes: 512 << 10, ..options(&dir) };
    let spec = || spec_with(1, LogConfig { segment_bytes: 1 << 20, ..LogConfig::default() });
    let expected = run(move || async move {
        let (store, _) = open(first, &[spec()]).await;
        let log = store.create_log(spec()).unwrap();
        while log.segment_count() < 2 {
            append_next(&store, &log, 30_000).await;
        }
        warm_up(&store, &log).await;
        read_all(&log, 1 << 20).await
    });
    run(move || async move {
        let (store, report) = open(second, &[spec()]).await;
        assert!(report.spills > 0 && report.references > 0, "{report:?}");
        assert!(read_all(&store.create_log(spec()).unwrap(), 1 << 20).await == expected);
    });
}
