//! Segments that are written through the page cache: which reads trust it, and how its failures are handled.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::limits::{FREQUENT_COMMITS_WINDOW, LAGGING_READS_DURATION_MIN, VALIDATION_TTL};
use storage::types::Offset;
use storage::{Log, LogRead, ReadError, ReadPart, SegmentWrites, Store, StoreOptions};

use crate::first_reads::cached_pages;
use crate::support::*;

const BATCHES: u64 = 40;
const BATCH_BYTES: usize = 60_000;

/// Appends more batches than the tail cache holds, and writes them all back.
async fn fill(store: &Store, id: u64) -> Log {
    let log = store.create_log(spec(id)).unwrap();
    for number in 0..BATCHES {
        append(store, &log, &batch(&value(number, BATCH_BYTES))).await;
    }
    store.checkpoint().await.unwrap();
    log
}

fn segment(log: &Log) -> PathBuf {
    log.dir().join("00000000000000000000.log")
}

async fn read_ten(log: &Log, from: i64) -> LogRead {
    log.read(Offset(from), 10 * BATCH_BYTES, Offset::MAX).await.unwrap()
}

/// A read that validates its batches returns the buffers in which it did so.
fn is_file_range(read: &LogRead) -> bool {
    matches!(read.parts[..], [ReadPart::File { .. }])
}

#[test]
fn first_read_of_recent_batches_is_a_file_range_unless_segment_writes_are_direct() {
    for segment_writes in [SegmentWrites::Buffered, SegmentWrites::Direct] {
        for bypass_bytes_min in [None, Some(32 << 10)] {
            let dir = temp_dir();
            let options = StoreOptions { segment_writes, bypass_bytes_min, ..options(dir.path()) };
            run(move || async move {
                let (store, _) = open(options, &[spec(1)]).await;
                let log = store.create_log(spec(1)).unwrap();
                let mut number = 0;
                while number < BATCHES || store.stats().writeback_bytes < 2 * BATCHES * BATCH_BYTES as u64 {
                    append(&store, &log, &batch(&value(number, BATCH_BYTES))).await;
                    number += 1;
                }
                let is_buffered = segment_writes == SegmentWrites::Buffered;
                let (cached, sampled) = cached_pages(&segment(&log));
                assert_eq!(cached, if is_buffered { sampled } else { 0 });
                assert_eq!(is_file_range(&read_ten(&log, 20).await), is_buffered);
            });
        }
    }
}

#[test]
fn extending_a_padded_block_keeps_the_earlier_writes_trusted() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(options(Path::new("/data")), &[]).await;
        let log = fill(&store, 1).await;
        append(&store, &log, &batch(b"next")).await;
        store.checkpoint().await.unwrap();
        assert!(is_file_range(&read_ten(&log, 0).await));
    });
}

#[test]
fn busy_shard_writes_directly_except_for_a_lagging_reader() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(options(Path::new("/data")), &[]).await;
        let direct_percent = async |log: &Log, rounds: u64, is_read: bool| {
            let before = store.stats();
            for _ in 0..rounds {
                if is_read {
                    log.read(Offset(0), 1, Offset::MAX).await.unwrap();
                }
                append(&store, log, &batch(&value(0, BATCH_BYTES))).await;
            }
            store.checkpoint().await.unwrap();
            let after = store.stats();
            100 * (after.writeback_direct_bytes - before.writeback_direct_bytes)
                / (after.writeback_bytes - before.writeback_bytes)
        };
        let (lagging, unread) = (fill(&store, 1).await, store.create_log(spec(2)).unwrap());
        assert_eq!(store.stats().writeback_direct_bytes, 0);
        read_ten(&lagging, 0).await;
        reactor::sleep(LAGGING_READS_DURATION_MIN).await;
        assert!(direct_percent(&unread, 400, false).await >= 50);
        assert_eq!(direct_percent(&lagging, 40, true).await, 0);
        assert_eq!(direct_percent(&unread, 40, false).await, 100);
        let lag = unread.expect_lag();
        assert_eq!(direct_percent(&unread, 40, false).await, 0);
        drop(lag);
        assert_eq!(direct_percent(&unread, 40, false).await, 100);
        assert!(is_file_range(&read_ten(&lagging, 50).await));
        reactor::sleep(Duration::from_secs(5)).await;
        assert_eq!(direct_percent(&unread, 20, false).await, 0);
    });
}

#[test]
fn recent_batches_are_validated_after_they_leave_the_page_cache() {
    const BAD: i64 = 12;
    // Small reads before the corrupt batch let readahead load it before a read asks for it.
    for from in [BAD, 0] {
        let dir = temp_dir();
        let options = options(dir.path());
        run(move || async move {
            let (store, _) = open(options, &[spec(1)]).await;
            let log = fill(&store, 1).await;
            flip_bit_on_disk(&segment(&log), BAD as u64 * BATCH_BYTES as u64 + 30_000);
            for offset in from..BAD {
                assert!(log.read(Offset(offset), 1, Offset::MAX).await.is_ok());
            }
            let read = log.read(Offset(BAD), 1, Offset::MAX).await;
            assert!(matches!(&read, Err(ReadError::Storage(cause)) if cause.is_corruption()), "{read:?}");
        });
    }
}

#[test]
fn eviction_costs_one_validation_of_the_evicted_part() {
    let simulation = Rc::new(Simulation::new(Options::new(1)));
    let (machine, evicting) = (simulation.machine(u64::MAX, None), Rc::clone(&simulation));
    run_on(&simulation, machine, move || async move {
        let (store, _) = open(options(Path::new("/data")), &[spec(1)]).await;
        let log = fill(&store, 1).await;
        let (path, position) = (segment(&log), 15 * BATCH_BYTES);
        evicting.evict(machine, path.to_str().unwrap(), position..position + 10_000);
        for expected in [[true, false, true], [true; 3]] {
            for (from, is_zero_copy) in [0, 10, 20].into_iter().zip(expected) {
                assert_eq!(is_file_range(&read_ten(&log, from).await), is_zero_copy, "from {from}");
            }
        }
        evicting.corrupt(machine, path.to_str().unwrap(), position + 5_000);
        evicting.evict(machine, path.to_str().unwrap(), position..position + 10_000);
        assert_eq!(read_ten(&log, 10).await.bytes / BATCH_BYTES, 5);
        assert!(log.read(Offset(15), 1, Offset::MAX).await.is_err());
    });
}

#[test]
fn rewriting_a_partial_block_does_not_vouch_for_bytes_from_the_disk() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        append(&store, &log, &batch(&value(1, 1000))).await;
        store.close().await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        flip_bit_on_disk(&segment(&log), 500);
        let log = fill(&store, 1).await;
        let read = log.read(Offset(0), 1, Offset::MAX).await;
        assert!(matches!(&read, Err(ReadError::Storage(cause)) if cause.is_corruption()), "{read:?}");
        assert!(is_file_range(&read_ten(&log, 1).await));
    });
}

#[test]
fn recent_batches_are_validated_once_their_validation_has_expired() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let (store, _) = open(options(Path::new("/data")), &[spec(1)]).await;
        let log = fill(&store, 1).await;
        assert!(is_file_range(&read_ten(&log, 0).await));
        reactor::sleep(VALIDATION_TTL).await;
        assert!(!is_file_range(&read_ten(&log, 0).await));
    });
}

#[test]
fn cached_batches_are_not_read_from_the_disk_while_commits_are_frequent() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        fill(&store, 1).await;
        store.close().await.unwrap();
    });
    run(move || async move {
        let activity = Arc::clone(&second.commit_activity);
        let (store, _) = open(second, &[spec(1)]).await;
        let (log, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        while !activity.is_frequent(reactor::now() + FREQUENT_COMMITS_WINDOW) {
            append(&store, &other, &batch(b"busy")).await;
        }
        // Only a read through the page cache validates it for the next reader.
        assert!(!is_file_range(&read_ten(&log, 0).await));
        assert!(is_file_range(&read_ten(&log, 0).await));
    });
}

#[test]
fn tail_cache_leaves_large_synced_batches_to_the_page_cache() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let options =
            StoreOptions { commit_log_bytes: 64 << 20, dirty_bytes: 16 << 20, ..options(Path::new("/data")) };
        let (store, _) = open(options, &[spec(1)]).await;
        let log = fill(&store, 1).await;
        append(&store, &log, &batch(b"next")).await;
        reactor::sleep(Duration::from_millis(10)).await;
        assert!(is_file_range(&read_ten(&log, 0).await));
        let last = log.read(Offset(BATCHES as i64 - 1), usize::MAX, Offset::MAX).await.unwrap();
        assert!(last.parts.iter().all(|part| matches!(part, ReadPart::Memory(_))));
    });
}

#[test]
fn failed_write_out_takes_only_its_log_offline_and_loses_nothing() {
    for seed in 0..20 {
        let simulation = Rc::new(Simulation::new(Options::new(seed)));
        let machine = simulation.machine(u64::MAX, None);
        let specs = || (1..=4).map(spec).collect::<Vec<_>>();
        let options = || StoreOptions { shared_sync_files_min: 1, ..options(Path::new("/data")) };
        let append_all = async move |store: &Store, number| {
            for spec in specs() {
                append(store, &store.create_log(spec).unwrap(), &batch(&value(number, 10_000))).await;
            }
        };
        let failing = Rc::clone(&simulation);
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(options(), &specs()).await;
            append_all(&store, 0).await;
            store.checkpoint().await.unwrap();
            append_all(&store, 1).await;
            let fault =
                Fault { on: FaultOp::Sync, path: "/topic-3-".into(), errno: libc::EIO, after: 0, times: 1 };
            failing.fail(machine, fault);
            store.checkpoint().await.unwrap();
            assert_eq!((store.stats().offline_logs, store.poisoned()), (1, None));
        });
        simulation.power_cut(machine);
        run_on(&simulation, machine, move || async move {
            let (store, _) = open(options(), &specs()).await;
            for spec in specs() {
                let batches = read_all(&store.create_log(spec).unwrap(), 1 << 20).await;
                assert_eq!(batches.len(), 2, "seed {seed}");
            }
        });
    }
}
