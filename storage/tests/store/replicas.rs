//! What a log does for a replica: cuts, a start anywhere, marks, a watermark that its owner moves, a follower's batches.

use bytes::Bytes;
use futures_util::future::{join, join_all, join3};
use storage::types::{LeaderEpoch, Offset};
use storage::{
    Append, Log, LogConfig, LogSpec, Replicas, Source, StageError, Staged, StorageError, StoreOptions,
};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

fn replica(id: u64) -> LogSpec {
    spec_with(id, LogConfig { replicas: Replicas::Several, ..LogConfig::default() })
}

fn stage_from(log: &Log, bytes: &Bytes, source: Source) -> Result<Staged, StageError> {
    log.try_append(Append::new(bytes, &BatchHeader::parse(bytes).unwrap()), source)
}

async fn offsets(log: &Log) -> Vec<i64> {
    read_all(&log.with_uncommitted(), 1 << 20).await.into_iter().map(|(offset, _)| offset).collect()
}

#[test]
fn the_cuts_of_many_logs_share_commits_and_wait_for_no_checkpoint() {
    const LOGS: u64 = 2_000;
    let dir = folder();
    let roomy = StoreOptions { free_bytes_min: 0, ..StoreOptions::new(dir.path(), 0) };
    let specs: Vec<LogSpec> = (1..=LOGS).map(replica).collect();
    let (options, all) = (roomy.clone(), specs.clone());
    run(move || async move {
        let (store, _) = open(options, &all).await;
        let logs: Vec<Log> = all.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        for log in &logs {
            stage_admitted(&store, log, &batch(b"kept")).await;
            stage_admitted(&store, log, &batch(b"cut")).await;
        }
        logs[logs.len() - 1].flushed_above(Offset(1)).await.unwrap();
        let (before, began) = (store.stats(), reactor::now());
        let ends = join_all(logs.iter().map(|log| log.truncate(Offset(1), LeaderEpoch(1)))).await;
        let (after, took) = (store.stats(), began.elapsed());
        assert!(ends.into_iter().all(|end| end.unwrap() == Offset(1)));
        let commits = after.commits.commits - before.commits.commits;
        eprintln!("{LOGS} cuts: {commits} commits, {took:?}");
        assert!(commits <= LOGS / 10, "{commits} commits");
    });
    run(move || async move {
        let (store, _) = open(roomy, &specs).await;
        for spec in specs {
            assert_eq!(store.create_log(spec).unwrap().end_offset(), Offset(1));
        }
    });
}

#[test]
fn a_log_that_is_being_cut_takes_nothing_and_then_goes_on_in_a_file_of_its_own() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica(1)]).await;
        let log = store.create_log(replica(1)).unwrap();
        append(&store, &log, &batch(b"kept")).await;
        append(&store, &log, &batch(b"cut")).await;
        let (end, meanwhile) =
            join(log.truncate(Offset(1), LeaderEpoch(1)), async { stage(&log, &batch(b"early")) }).await;
        assert_eq!((end.unwrap(), meanwhile.unwrap_err()), (Offset(1), StageError::Fenced));
        assert_eq!(append(&store, &log, &batch(b"anew")).await.base_offset, Offset(1));
        store.close().await.unwrap();
        let read = |name: &str| Bytes::from(std::fs::read(log.folder().join(name)).unwrap());
        let (first, second) = (read("00000000000000000000.log"), read("00000000000000000001-1.log"));
        assert!(contains(&first, b"kept") && !contains(&first, b"anew") && contains(&second, b"anew"));
    });
}

#[test]
fn a_follower_begins_anywhere_keeps_its_mark_and_takes_only_what_follows() {
    let dir = folder();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[replica(1), spec(2)]).await;
        let log = store.create_log(replica(1)).unwrap();
        assert_eq!(log.mark(LeaderEpoch(7)).await.unwrap(), Some(Offset::ZERO));
        assert_eq!(log.mark(LeaderEpoch(6)).await.unwrap(), None);
        log.begin_at(Offset(1 << 40), LeaderEpoch(1)).await.unwrap();
        let mut copied = batch(b"of the leader").to_vec();
        copied[12..16].copy_from_slice(&3_i32.to_be_bytes());
        let (copied, at) =
            (Bytes::from(copied), |base| Source::Follower { base: Offset(base), epoch: LeaderEpoch(8) });
        let refusal = stage_from(&log, &copied, at(5)).unwrap_err();
        assert_eq!(refusal, StageError::NotAtEnd { end: Offset(1 << 40) });
        log.durable(stage_from(&log, &copied, at(1 << 40)).unwrap().ticket).await.unwrap();
        let alone = store.create_log(spec(2)).unwrap();
        assert_eq!(stage_from(&alone, &copied, at(0)).unwrap_err(), StageError::Invalid);
    });
    run(move || async move {
        let (store, _) = open(second, &[replica(1), spec(2)]).await;
        let log = store.create_log(replica(1)).unwrap();
        assert_eq!(offsets(&log).await, [1 << 40]);
        assert_eq!(log.epoch_at(Offset(1 << 40)), Some(LeaderEpoch(3)));
        assert_eq!(log.newest_mark(), Some(LeaderEpoch(7)));
    });
}

#[test]
fn readers_see_up_to_the_watermark_and_a_cut_forgets_what_producers_wrote_above_it() {
    let dir = folder();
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
        let shown = log.read(Offset::ZERO, 1 << 20, Offset::MAX).await.unwrap();
        assert_eq!(shown.bytes, producer_batch(9, 0).len());
        assert!(stage(&log, &producer_batch(9, 2)).unwrap().repeated.is_some());
        assert_eq!(log.truncate(Offset(1), LeaderEpoch(1)).await.unwrap(), Offset(1));
        assert!(matches!(stage(&log, &producer_batch(9, 2)), Err(StageError::OutOfOrderSequence { .. })));
        assert!(stage(&log, &producer_batch(9, 0)).unwrap().repeated.is_some());
        assert!(append(&store, &log, &producer_batch(9, 1)).await.repeated.is_none());
        // The other replicas are given up: what is here is all that there is.
        log.set_config(LogConfig::default());
        assert_eq!(log.high_watermark(), Offset(2));
        assert!(stage(&log, &producer_batch(9, 1)).unwrap().repeated.is_some());
        log.set_config(replica(1).config);
        append(&store, &log, &producer_batch(9, 2)).await;
        assert_eq!((log.high_watermark(), log.flushed_offset()), (Offset(2), Offset(3)));
    });
}

#[test]
fn nothing_that_was_asked_under_a_leadership_changes_the_log_after_it() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica(1)]).await;
        let (log, old) = (store.create_log(replica(1)).unwrap(), LeaderEpoch(1));
        stage_admitted(&store, &log, &batch(b"kept")).await;
        // The first waits for that batch, the others for the first.
        let asked = join3(log.truncate(Offset::ZERO, old), log.begin_at(Offset(9), old), log.mark(old));
        let ((cut, begun, marked), ()) = join(asked, async { log.fence(LeaderEpoch(2)) }).await;
        for refusal in [cut.unwrap_err(), begun.unwrap_err(), marked.unwrap_err()] {
            assert!(matches!(refusal, StorageError::Fenced), "{refusal}");
        }
        for source in [LEADER, Source::Follower { base: Offset(1), epoch: old }] {
            assert_eq!(stage_from(&log, &batch(b"late"), source).unwrap_err(), StageError::Fenced);
        }
        assert_eq!((offsets(&log).await, log.newest_mark()), (vec![0], None));
    });
}

#[test]
fn a_finished_segment_whose_cut_is_replayed_gets_its_indexes_again() {
    let dir = folder();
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
        let index = std::fs::metadata(log.folder().join("00000000000000000000.index")).unwrap();
        assert!(index.len() >= 14 * 8, "{} bytes", index.len());
    });
}
