//! Tests of the log operations used by replication: truncation, resets, epoch start markers, the high
//! watermark and follower appends.

use bytes::Bytes;
use futures_util::future::{join, join_all, join3};
use storage::types::{LeaderEpoch, Offset};
use storage::{
    Append, AppendSource, Log, LogConfig, LogSpec, Replicas, StageError, StagedAppend, StorageError,
    StoreOptions,
};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

fn replica(id: u64) -> LogSpec {
    spec_with(id, LogConfig { replicas: Replicas::Several, ..LogConfig::default() })
}

fn stage_from(log: &Log, bytes: &Bytes, source: AppendSource) -> Result<StagedAppend, StageError> {
    log.try_append(Append::new(bytes, &BatchHeader::parse(bytes).unwrap()), source)
}

async fn offsets(log: &Log) -> Vec<i64> {
    read_all(&log.with_uncommitted(), 1 << 20).await.into_iter().map(|(offset, _)| offset).collect()
}

#[test]
fn concurrent_truncations_share_commits() {
    const LOGS: u64 = 2_000;
    let dir = temp_dir();
    let default_options = StoreOptions { free_bytes_min: 0, ..StoreOptions::new(dir.path(), 0) };
    let specs: Vec<LogSpec> = (1..=LOGS).map(replica).collect();
    let (options, all) = (default_options.clone(), specs.clone());
    run(move || async move {
        let (store, _) = open(options, &all).await;
        let logs: Vec<Log> = all.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        for log in &logs {
            stage_admitted(&store, log, &batch(b"kept")).await;
            stage_admitted(&store, log, &batch(b"cut")).await;
        }
        logs[logs.len() - 1].wait_flushed_above(Offset(1)).await.unwrap();
        let (before, started) = (store.stats(), reactor::now());
        let ends = join_all(logs.iter().map(|log| log.truncate(Offset(1), LeaderEpoch(1)))).await;
        let (after, took) = (store.stats(), started.elapsed());
        assert!(ends.into_iter().all(|end| end.unwrap() == Offset(1)));
        let commits = after.commits.commits - before.commits.commits;
        eprintln!("{LOGS} truncations: {commits} commits, {took:?}");
        assert!(commits <= LOGS / 10, "{commits} commits");
    });
    run(move || async move {
        let (store, _) = open(default_options, &specs).await;
        for spec in specs {
            assert_eq!(store.create_log(spec).unwrap().end_offset(), Offset(1));
        }
    });
}

#[test]
fn truncation_blocks_appends_then_starts_new_segment() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica(1)]).await;
        let log = store.create_log(replica(1)).unwrap();
        append(&store, &log, &batch(b"kept")).await;
        append(&store, &log, &batch(b"cut")).await;
        let (end, concurrent_append) =
            join(log.truncate(Offset(1), LeaderEpoch(1)), async { stage(&log, &batch(b"early")) }).await;
        assert_eq!((end.unwrap(), concurrent_append.unwrap_err()), (Offset(1), StageError::Fenced));
        assert_eq!(append(&store, &log, &batch(b"redo")).await.base_offset, Offset(1));
        store.close().await.unwrap();
        let read = |name: &str| Bytes::from(std::fs::read(log.dir().join(name)).unwrap());
        let (first, second) = (read("00000000000000000000.log"), read("00000000000000000001-1.log"));
        assert!(contains(&first, b"kept") && !contains(&first, b"redo") && contains(&second, b"redo"));
    });
}

#[test]
fn follower_reset_keeps_epoch_marker_and_accepts_only_contiguous_appends() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[replica(1), spec(2)]).await;
        let log = store.create_log(replica(1)).unwrap();
        assert_eq!(log.write_epoch_marker(LeaderEpoch(7)).await.unwrap(), Some(Offset::ZERO));
        assert_eq!(log.write_epoch_marker(LeaderEpoch(6)).await.unwrap(), None);
        log.truncate_fully_and_start_at(Offset(1 << 40), LeaderEpoch(1)).await.unwrap();
        let mut replicated = batch(b"of the leader").to_vec();
        replicated[12..16].copy_from_slice(&3_i32.to_be_bytes());
        let (replicated, follower_at) = (Bytes::from(replicated), |base| AppendSource::Follower {
            base: Offset(base),
            epoch: LeaderEpoch(8),
        });
        let error = stage_from(&log, &replicated, follower_at(5)).unwrap_err();
        assert_eq!(error, StageError::NotAtEnd { end: Offset(1 << 40) });
        log.wait_durable(stage_from(&log, &replicated, follower_at(1 << 40)).unwrap().ticket).await.unwrap();
        let unreplicated = store.create_log(spec(2)).unwrap();
        assert_eq!(stage_from(&unreplicated, &replicated, follower_at(0)).unwrap_err(), StageError::Invalid);
    });
    run(move || async move {
        let (store, _) = open(second, &[replica(1), spec(2)]).await;
        let log = store.create_log(replica(1)).unwrap();
        assert_eq!(offsets(&log).await, [1 << 40]);
        assert_eq!(log.epoch_at(Offset(1 << 40)), Some(LeaderEpoch(3)));
        assert_eq!(log.latest_marked_epoch(), Some(LeaderEpoch(7)));
    });
}

#[test]
fn reads_stop_at_high_watermark_and_truncation_rolls_back_producer_state() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica(1)]).await;
        let log = store.create_log(replica(1)).unwrap();
        for sequence in 0..3 {
            append(&store, &log, &producer_batch(9, sequence)).await;
        }
        assert!(log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap().is_empty());
        assert_eq!(offsets(&log).await, [0, 1, 2]);
        log.advance_high_watermark(Offset(1));
        let visible = log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap();
        assert_eq!(visible.bytes, producer_batch(9, 0).len());
        assert!(stage(&log, &producer_batch(9, 2)).unwrap().duplicate_timestamp.is_some());
        assert_eq!(log.truncate(Offset(1), LeaderEpoch(1)).await.unwrap(), Offset(1));
        assert!(matches!(stage(&log, &producer_batch(9, 2)), Err(StageError::OutOfOrderSequence { .. })));
        assert!(stage(&log, &producer_batch(9, 0)).unwrap().duplicate_timestamp.is_some());
        assert!(append(&store, &log, &producer_batch(9, 1)).await.duplicate_timestamp.is_none());
        // Once the log is the only replica, all of its records are committed.
        log.set_config(LogConfig::default());
        assert_eq!(log.high_watermark(), Offset(2));
        assert!(stage(&log, &producer_batch(9, 1)).unwrap().duplicate_timestamp.is_some());
        log.set_config(replica(1).config);
        append(&store, &log, &producer_batch(9, 2)).await;
        assert_eq!((log.high_watermark(), log.flushed_offset()), (Offset(2), Offset(3)));
    });
}

#[test]
fn operations_of_fenced_epoch_do_not_change_log() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica(1)]).await;
        let (log, old) = (store.create_log(replica(1)).unwrap(), LeaderEpoch(1));
        stage_admitted(&store, &log, &batch(b"kept")).await;
        // The truncation waits for the staged batch, and the other operations wait for the truncation.
        let operations = join3(
            log.truncate(Offset::ZERO, old),
            log.truncate_fully_and_start_at(Offset(9), old),
            log.write_epoch_marker(old),
        );
        let ((truncated, reset, marked), ()) = join(operations, async { log.fence(LeaderEpoch(2)) }).await;
        for error in [truncated.unwrap_err(), reset.unwrap_err(), marked.unwrap_err()] {
            assert!(matches!(error, StorageError::Fenced), "{error}");
        }
        for source in [LEADER, AppendSource::Follower { base: Offset(1), epoch: old }] {
            assert_eq!(stage_from(&log, &batch(b"late"), source).unwrap_err(), StageError::Fenced);
        }
        assert_eq!((offsets(&log).await, log.latest_marked_epoch()), (vec![0], None));
    });
}

#[test]
fn replayed_truncation_rebuilds_indexes_of_rolled_segment() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let small = || spec_with(1, LogConfig { segment_bytes: 200_000, ..replica(1).config });
    run(move || async move {
        let (store, _) = open(first, &[small()]).await;
        let log = store.create_log(small()).unwrap();
        for number in 0..30 {
            append(&store, &log, &batch(&value(number, 10_000))).await;
        }
        store.checkpoint().await.unwrap();
        log.truncate(Offset(15), LeaderEpoch(1)).await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[small()]).await;
        let log = store.create_log(small()).unwrap();
        store.checkpoint().await.unwrap();
        assert!(!log.with_uncommitted().read(Offset(14), 1, Offset::MAX).await.unwrap().is_empty());
        let index = std::fs::metadata(log.dir().join("00000000000000000000.index")).unwrap();
        assert!(index.len() >= 14 * 8, "{} bytes", index.len());
    });
}
