//! Tests a log's transaction state against a model that scans all of its batches.

use std::collections::{BTreeMap, BTreeSet};

use reactor::sim::Random;
use storage::types::{LeaderEpoch, Offset};
use storage::{
    Append, AppendSource, Log, LogConfig, LogSpec, Purpose, Replicas, VerifyCursor, VerifyOutcome,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::{BatchHeader, Batches};

use crate::handover::move_log;
use crate::support::*;

/// The producer ID of each offset, with the outcome if that offset is a transaction marker.
type Model = Vec<(i64, Option<TransactionResult>)>;

fn replica() -> LogSpec {
    spec_with(1, LogConfig { replicas: Replicas::Several, ..LogConfig::default() })
}

async fn write(log: &Log, id: i64, marker: Option<TransactionResult>) {
    let mut record =
        BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence: -1 }).transactional();
    record.push(&NewRecord::default());
    let bytes = marker.map_or_else(|| record.build(), |outcome| outcome.to_marker(id, 0, 0, 0)).unwrap();
    let header = BatchHeader::parse(&bytes).unwrap();
    let append = Append { purpose: Purpose::Coordination, ..Append::new(&bytes, &header) };
    log.append(append, AppendSource::Leader { epoch: LeaderEpoch(0) }).await.unwrap();
}

/// Appends a few thousand batches, periodically truncating the last few. Producer 0 keeps its transactions
/// open for a long time.
async fn grow(log: &Log, model: &mut Model, random: &Random) {
    for _ in 0..20 {
        for _ in 0..random.below(400) {
            let id = random.below(5) as i64;
            let outcome = random
                .one_in(if id == 0 { 400 } else { 2 })
                .then(|| TransactionResult::from_wire(random.one_in(4)));
            model.push((id, outcome));
            write(log, id, outcome).await;
        }
        let end = log.end_offset().0;
        log.wait_flushed_above(Offset(end - 1)).await.unwrap();
        log.advance_high_watermark(Offset(end - random.below(40) as i64));
        let to = random.range(log.high_watermark().0 as u64..end as u64 + 1);
        log.truncate(Offset(to as i64), LeaderEpoch(0)).await.unwrap();
        model.truncate(to as usize);
        assert_eq!(log.last_stable_offset().0, expected(log, model).0);
    }
}

/// Returns the last stable offset and the offsets of the committed records below it, according to the model.
fn expected(log: &Log, model: &Model) -> (i64, Vec<i64>) {
    let (mut open, mut committed, start) =
        (BTreeMap::<i64, Vec<i64>>::new(), BTreeSet::new(), log.start_offset().0);
    for (offset, (id, marker)) in (0..log.high_watermark().0).zip(model) {
        match marker {
            None => open.entry(*id).or_default().push(offset),
            Some(TransactionResult::Commit) => committed.extend(open.remove(id).unwrap_or_default()),
            Some(TransactionResult::Abort) => _ = open.remove(id),
        }
    }
    let stable = open.values().map(|offsets| offsets[0].max(start)).min().unwrap_or(log.high_watermark().0);
    (stable, committed.range(start..stable).copied().collect())
}

/// Returns the last stable offset and the committed offsets as a `read_committed` consumer sees them.
async fn consume_committed(log: &Log, max_bytes: usize) -> (i64, Vec<i64>) {
    let (mut next, mut committed) = (log.start_offset().0, Vec::new());
    while next < log.last_stable_offset().0 {
        let ((read, mut aborted), mut aborted_producers) =
            (log.read_committed(Offset(next), max_bytes).await.unwrap(), BTreeSet::new());
        assert!(
            !read.is_empty()
                && aborted.is_sorted_by_key(|transaction| transaction.first_offset)
                && log.producer_count() == 0
        );
        for header in
            Batches::new(read.into_bytes().await.unwrap()).map_while(Result::ok).map(|batch| batch.header)
        {
            aborted_producers.extend(
                aborted
                    .extract_if(.., |transaction| transaction.first_offset <= next)
                    .map(|transaction| transaction.producer_id),
            );
            if header.attributes.is_control() {
                aborted_producers.remove(&header.producer_id);
            } else if !aborted_producers.contains(&header.producer_id) {
                committed.push(next);
            }
            next = header.next_offset();
        }
    }
    (next, committed)
}

fn txn_index_files(log: &Log) -> Vec<std::path::PathBuf> {
    let all = std::fs::read_dir(log.dir()).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|extension| extension == "txnindex")).collect()
}

#[test]
fn read_committed_matches_model_and_fails_on_corrupt_index() {
    let (dir, mut model) = (temp_dir(), Model::new());
    for incarnation in 0..3 {
        let options = options(dir.path());
        model = run(move || async move {
            let ((store, _), random) =
                (open(options, &[replica()]).await, Random::new(incarnation, "transactions"));
            let log = store.create_log(replica()).unwrap();
            grow(&log, &mut model, &random).await;
            store.checkpoint().await.unwrap();
            grow(&log, &mut model, &random).await;
            log.delete_records(Offset(log.high_watermark().0 / 3)).await.unwrap();
            // These batches exist only in the commit log.
            grow(&log, &mut model, &random).await;
            for max_bytes in [30_000, 1 << 20] {
                assert!(
                    consume_committed(&log, max_bytes).await == expected(&log, &model),
                    "incarnation {incarnation}"
                );
            }
            model
        });
    }
    run(move || async move {
        let (store, _) = open(options(dir.path()), &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        assert!(
            consume_committed(&log, 1 << 20).await == expected(&log, &model)
                && txn_index_files(&log).len() > 1
        );
        for file in txn_index_files(&log) {
            std::fs::write(&file, vec![0; file.metadata().unwrap().len() as usize]).unwrap();
        }
        assert!(log.read_committed(log.start_offset(), 1 << 20).await.is_err());
        log.delete_records(log.high_watermark()).await.unwrap();
        store.checkpoint().await.unwrap();
        assert!(txn_index_files(&log).is_empty());
    });
}

#[test]
fn open_and_aborted_transactions_move_with_the_log() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (source, _) = open(options.clone(), &[replica()]).await;
        let (target, _) = open(storage::StoreOptions { shard: 1, ..options }, &[replica()]).await;
        let (mut model, random) = (Model::new(), Random::new(0, "transactions"));
        let log = source.create_log(replica()).unwrap();
        grow(&log, &mut model, &random).await;
        source.checkpoint().await.unwrap();
        grow(&log, &mut model, &random).await;
        let log = move_log(&source, &target).await;
        assert!(!txn_index_files(&log).is_empty() && log.last_stable_offset() < log.high_watermark());
        assert!(consume_committed(&log, 30_000).await == expected(&log, &model));
        grow(&log, &mut model, &random).await;
        assert!(consume_committed(&log, 30_000).await == expected(&log, &model));
    });
}

#[test]
fn truncated_marker_has_no_effect_when_replayed_as_only_replica() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        for (id, marker) in [(1, None), (1, Some(TransactionResult::Abort)), (2, None)] {
            write(&log, id, marker).await;
        }
        log.truncate(Offset(1), LeaderEpoch(0)).await.unwrap();
        write(&log, 1, Some(TransactionResult::Abort)).await;
        log.wait_flushed_above(Offset(1)).await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        assert_eq!(consume_committed(&store.create_log(spec(1)).unwrap(), 1 << 20).await, (2, Vec::new()));
    });
}

#[test]
fn verification_detects_corrupt_files_despite_cached_data() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        grow(&log, &mut Model::new(), &Random::new(0, "transactions")).await;
        store.checkpoint().await.unwrap();
        let is_healthy = async || {
            let mut cursor = VerifyCursor::new(log.start_offset());
            while cursor.offset() < log.flushed_offset() {
                match log.verify(&mut cursor, 5_000).await {
                    VerifyOutcome::Intact { .. } => {}
                    VerifyOutcome::Corrupt { .. } => return false,
                    VerifyOutcome::Inconclusive(cause) => panic!("{cause}"),
                }
            }
            true
        };
        for path in [txn_index_files(&log).remove(0), log.dir().join("00000000000000000000.log")] {
            assert!(is_healthy().await);
            let good = std::fs::read(&path).unwrap();
            std::fs::write(&path, [&good[..40], &[!good[40]], &good[41..]].concat()).unwrap();
            assert!(!is_healthy().await, "{path:?}");
            std::fs::write(&path, &good).unwrap();
            std::fs::remove_file(&path).unwrap();
            assert!(!is_healthy().await, "{path:?}");
            std::fs::write(&path, good).unwrap();
        }
    });
}
