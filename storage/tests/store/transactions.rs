//! What a log knows of transactions, against a model that goes through all its batches.

use std::collections::{BTreeMap, BTreeSet};

use reactor::sim::Random;
use storage::types::{LeaderEpoch, Offset};
use storage::{Append, Log, LogConfig, LogSpec, Purpose, Replicas, Source, Verified};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::marker::Outcome;
use wire::kafka::record_batch::{BatchHeader, Batches};

use crate::support::*;

/// By offset: a record of a producer, or its marker.
type Model = Vec<(i64, Option<Outcome>)>;

fn replica() -> LogSpec {
    spec_with(1, LogConfig { replicas: Replicas::Several, ..LogConfig::default() })
}

async fn write(log: &Log, (id, marker): (i64, Option<Outcome>)) {
    let mut record =
        BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence: -1 }).transactional();
    record.push(&NewRecord::default());
    let bytes = marker.map_or_else(|| record.build(), |outcome| outcome.marker((id, 0), 0, 0)).unwrap();
    let header = BatchHeader::parse(&bytes).unwrap();
    let append = Append { purpose: Purpose::Coordination, ..Append::new(&bytes, &header) };
    log.append(append, Source::Leader { epoch: LeaderEpoch(0) }).await.unwrap();
}

/// Some thousand batches, of which the last few are cut away now and then. The first producer keeps its transactions open for long.
async fn grow(log: &Log, model: &mut Model, random: &Random) {
    for _ in 0..20 {
        for _ in 0..random.below(400) {
            let id = random.below(5) as i64;
            let outcome =
                random.one_in(if id == 0 { 400 } else { 2 }).then(|| Outcome::from_wire(random.one_in(4)));
            model.push((id, outcome));
            write(log, (id, outcome)).await;
        }
        let end = log.end_offset().0;
        log.flushed_above(Offset(end - 1)).await.unwrap();
        log.advance_high_watermark(Offset(end - random.below(40) as i64));
        let to = random.range(log.high_watermark().0 as u64..end as u64 + 1);
        log.truncate(Offset(to as i64), LeaderEpoch(0)).await.unwrap();
        model.truncate(to as usize);
        assert_eq!(log.last_stable_offset().0, expected(log, model).0);
    }
}

/// The last stable offset, and the committed records below it.
fn expected(log: &Log, model: &Model) -> (i64, Vec<i64>) {
    let (mut open, mut committed, start) =
        (BTreeMap::<i64, Vec<i64>>::new(), BTreeSet::new(), log.start_offset().0);
    for (offset, (id, marker)) in (0..log.high_watermark().0).zip(model) {
        match marker {
            None => open.entry(*id).or_default().push(offset),
            Some(Outcome::Commit) => committed.extend(open.remove(id).unwrap_or_default()),
            Some(Outcome::Abort) => _ = open.remove(id),
        }
    }
    let stable = open.values().map(|all| all[0].max(start)).min().unwrap_or(log.high_watermark().0);
    (stable, committed.range(start..stable).copied().collect())
}

/// The same as a consumer finds them.
async fn found(log: &Log, max_bytes: usize) -> (i64, Vec<i64>) {
    let (mut next, mut committed) = (log.start_offset().0, Vec::new());
    while next < log.last_stable_offset().0 {
        let ((read, mut listed), mut aborting) =
            (log.read_committed(Offset(next), max_bytes).await.unwrap(), BTreeSet::new());
        assert!(!read.is_empty() && listed.is_sorted_by_key(|one| one.first) && log.producer_count() == 0);
        for header in
            Batches::new(read.into_bytes().await.unwrap()).map_while(Result::ok).map(|batch| batch.header)
        {
            aborting.extend(listed.extract_if(.., |one| one.first <= next).map(|one| one.producer));
            if header.attributes.is_control() {
                aborting.remove(&header.producer_id);
            } else if !aborting.contains(&header.producer_id) {
                committed.push(next);
            }
            next = header.next_offset();
        }
    }
    (next, committed)
}

fn files(log: &Log) -> Vec<std::path::PathBuf> {
    let all = std::fs::read_dir(log.folder()).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|ending| ending == "txnindex")).collect()
}

#[test]
fn readers_get_what_is_committed_over_cuts_crashes_and_files_and_never_guess() {
    let (dir, mut model) = (folder(), Model::new());
    for life in 0..3 {
        let options = options(dir.path());
        model = run(move || async move {
            let ((store, _), random) = (open(options, &[replica()]).await, Random::new(life, "transactions"));
            let log = store.create_log(replica()).unwrap();
            grow(&log, &mut model, &random).await;
            store.checkpoint().await.unwrap();
            grow(&log, &mut model, &random).await;
            log.delete_records(Offset(log.high_watermark().0 / 3)).await.unwrap();
            // Only in the commit log.
            grow(&log, &mut model, &random).await;
            for max_bytes in [30_000, 1 << 20] {
                assert!(found(&log, max_bytes).await == expected(&log, &model), "life {life}");
            }
            model
        });
    }
    run(move || async move {
        let (store, _) = open(options(dir.path()), &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        assert!(found(&log, 1 << 20).await == expected(&log, &model) && files(&log).len() > 1);
        for file in files(&log) {
            std::fs::write(&file, vec![0; file.metadata().unwrap().len() as usize]).unwrap();
        }
        assert!(log.read_committed(log.start_offset(), 1 << 20).await.is_err());
        log.delete_records(log.high_watermark()).await.unwrap();
        store.checkpoint().await.unwrap();
        assert!(files(&log).is_empty());
    });
}

#[test]
fn a_cut_marker_ends_nothing_when_its_log_is_replayed_as_the_only_replica() {
    let dir = folder();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        for batch in [(1, None), (1, Some(Outcome::Abort)), (2, None)] {
            write(&log, batch).await;
        }
        log.truncate(Offset(1), LeaderEpoch(0)).await.unwrap();
        write(&log, (1, Some(Outcome::Abort))).await;
        log.flushed_above(Offset(1)).await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        assert_eq!(found(&store.create_log(spec(1)).unwrap(), 1 << 20).await, (2, Vec::new()));
    });
}

#[test]
fn a_verification_finds_what_rots_in_any_file_though_memory_has_it() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        grow(&log, &mut Model::new(), &Random::new(0, "transactions")).await;
        store.checkpoint().await.unwrap();
        let is_sound = async || {
            let mut at = log.start_offset();
            while let Verified::SoundBelow(next) = log.verify(at, 5_000, Offset::MAX).await {
                at = next;
            }
            !matches!(log.verify(at, 5_000, Offset::MAX).await, Verified::DamagedBelow(_))
        };
        for path in [files(&log).remove(0), log.folder().join("00000000000000000000.log")] {
            assert!(is_sound().await);
            let good = std::fs::read(&path).unwrap();
            std::fs::write(&path, [&good[..40], &[!good[40]], &good[41..]].concat()).unwrap();
            assert!(!is_sound().await, "{path:?}");
            std::fs::write(&path, &good).unwrap();
            std::fs::remove_file(&path).unwrap();
            assert!(!is_sound().await, "{path:?}");
            std::fs::write(&path, good).unwrap();
        }
    });
}
