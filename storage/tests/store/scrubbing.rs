//! Tests of the scrubber: what it finds, its rate, its progress across restarts, and its use of the page cache.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use storage::limits::VALIDATION_READ_BYTES;
use storage::types::{LogId, Offset};
use storage::{LogConfig, LogSpec, ScrubberConfig, Store, VerifyCursor, VerifyOutcome};
use wire::kafka::record_batch::HEADER_LEN;

use crate::first_reads::cached_pages;
use crate::handover::move_log;
use crate::support::*;

const BATCHES: u64 = 50;
const VALUE_BYTES: usize = 60_000;
const HOUR: Duration = Duration::from_secs(3600);

/// Returns two logs. The first has one segment, and the second has several.
fn specs() -> [LogSpec; 2] {
    [spec(1), spec_with(2, LogConfig { segment_bytes: 1 << 20, ..LogConfig::default() })]
}

fn batch_bytes() -> u64 {
    batch(&value(0, VALUE_BYTES)).len() as u64
}

/// Writes both logs, closes the store, and returns the first segment of each.
fn fill(dir: &Path) -> Vec<PathBuf> {
    let options = options(dir);
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let mut segments = Vec::new();
        for spec in specs() {
            let log = store.create_log(spec).unwrap();
            for number in 0..BATCHES {
                append(&store, &log, &batch(&value(number, VALUE_BYTES))).await;
            }
            segments.push(log.dir().join("00000000000000000000.log"));
        }
        store.close().await.unwrap();
        for segment in &segments {
            evict_from_page_cache(segment);
        }
        segments
    })
}

fn scrub(store: &Store, bytes_per_second: u64, interval: Duration) {
    let bytes_per_second = NonZeroU64::new(bytes_per_second).unwrap();
    store.set_scrubber(Some(ScrubberConfig { bytes_per_second, interval }));
}

async fn until(condition: impl Fn() -> bool) {
    let started = reactor::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out");
        reactor::sleep(Duration::from_millis(2)).await;
    }
}

#[test]
fn pass_reads_everything_once_within_its_rate_and_bypasses_the_page_cache() {
    const RATE: u64 = 8 << 20;
    let dir = temp_dir();
    let (segments, options) = (fill(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let started = reactor::now();
        scrub(&store, RATE, HOUR);
        until(|| store.stats().scrub_completed_us > 0).await;
        let (stats, stored) = (store.stats(), 2 * BATCHES * batch_bytes());
        assert!((stored..stored + 4096).contains(&stats.scrub_read_bytes), "{stats:?}");
        assert!(started.elapsed().as_secs_f64() >= stored as f64 / RATE as f64);
        assert_eq!(stats.scrub_corruptions, 0);
    });
    assert_eq!(cached_pages(&segments[0]).0, 0);
}

#[test]
fn pass_resumes_after_restarts_and_is_not_repeated_early() {
    let dir = temp_dir();
    fill(dir.path());
    let run_briefly = || {
        let options = options(dir.path());
        run(move || async move {
            let (store, _) = open(options, &specs()).await;
            // At this rate, the scrubber reads once and then pauses until the store is closed.
            scrub(&store, 1, HOUR);
            until(|| store.stats().scrub_read_bytes + store.stats().scrub_completed_us > 0).await;
            store.close().await.unwrap();
            store.stats().scrub_read_bytes
        })
    };
    let reads: Vec<u64> = std::iter::repeat_with(run_briefly).take(40).take_while(|read| *read > 0).collect();
    assert_eq!(reads.iter().sum::<u64>(), 2 * BATCHES * batch_bytes(), "{reads:?}");
    assert_eq!(run_briefly(), 0);
}

#[test]
fn corruption_is_reported_until_it_is_repaired_or_deleted() {
    let dir = temp_dir();
    let (segments, options) = (fill(dir.path()), options(dir.path()));
    let position = 7 * batch_bytes() + 1_000;
    for segment in &segments {
        flip_bit_on_disk(segment, position);
    }
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        scrub(&store, 1 << 30, Duration::from_millis(100));
        let logs = [1, 2].map(|id| store.log(LogId(id)).unwrap());
        for (log, segment) in logs.iter().zip(&segments) {
            assert_eq!(store.next_corrupt_log().await, (log.id(), Offset(8)));
            assert_eq!(log.corrupt_file().as_ref(), Some(segment));
        }
        assert_eq!(store.stats().corrupt_logs, 2);
        flip_bit_on_disk(&segments[0], position);
        until(|| logs[0].corrupt_file().is_none()).await;
        logs[1].delete_records(Offset(8)).await.unwrap();
        assert_eq!(store.stats().corrupt_logs, 0);
        // The deleted batch is still in its file, but later passes start after it.
        let before = store.stats();
        until(|| store.stats().scrub_read_bytes > before.scrub_read_bytes + 4 * BATCHES * batch_bytes())
            .await;
        assert_eq!(store.stats().corrupt_logs, 0);
    });
}

#[test]
fn verification_detects_a_flipped_bit_in_every_header_field() {
    let dir = temp_dir();
    let (segments, options) = (fill(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let log = store.log(LogId(1)).unwrap();
        for byte in 0..HEADER_LEN as u64 {
            flip_bit_on_disk(&segments[0], batch_bytes() + byte);
            let outcome = log.verify(&mut VerifyCursor::new(Offset(0)), VALIDATION_READ_BYTES).await;
            assert!(
                matches!(outcome, VerifyOutcome::Corrupt { below: Offset(2), .. }),
                "byte {byte}: {outcome:?}"
            );
            flip_bit_on_disk(&segments[0], batch_bytes() + byte);
        }
    });
}

#[test]
fn finding_moves_with_the_log() {
    let dir = temp_dir();
    let (segments, options) = (fill(dir.path()), options(dir.path()));
    flip_bit_on_disk(&segments[0], 1_000);
    run(move || async move {
        let (source, _) = open(options.clone(), &specs()).await;
        let (target, _) = open(storage::StoreOptions { shard: 1, ..options }, &specs()).await;
        scrub(&source, 1 << 30, HOUR);
        until(|| source.stats().scrub_completed_us > 0).await;
        let log = move_log(&source, &target).await;
        assert_eq!(log.corrupt_file().as_ref(), Some(&segments[0]));
        assert_eq!(target.next_corrupt_log().await, (LogId(1), Offset(1)));
    });
}
