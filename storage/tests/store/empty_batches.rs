//! Tests that consumers get no consecutive empty batches from a compacted log that spans leader epochs, and
//! that followers get all of them.

use bytes::Bytes;
use storage::types::{LeaderEpoch, Offset};
use storage::{Append, AppendSource, Log, LogConfig, LogSpec, Replicas};
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::record_batch::{BatchHeader, Batches};

use crate::support::*;

/// One character per offset: `r` is a batch with a record, and `-` is an empty batch.
const LAYOUT: &str = "---r-r--rr----r---r-----r";

fn replica() -> LogSpec {
    spec_with(1, LogConfig { replicas: Replicas::Several, ..LogConfig::default() })
}

/// Reads the whole log, and returns the offsets in each read.
async fn fetch_all(log: &Log, max_bytes: usize) -> Vec<Vec<usize>> {
    let (mut fetches, mut from) = (Vec::new(), 0);
    while from < LAYOUT.len() {
        let read = log.read(Offset(from as i64), max_bytes, Offset::MAX).await.unwrap();
        let (mut at, size) = (read.at.unwrap(), read.bytes);
        let bytes = read.into_bytes().await.unwrap();
        // A slow consumer must get the same bytes.
        let mut again = Vec::new();
        while again.len() < size {
            let part = log.reread(at, again.len() as u64, (size - again.len()).min(50)).await.unwrap();
            at = part.at.unwrap();
            again.extend(part.into_bytes().await.unwrap());
        }
        assert_eq!(again, bytes);
        let batches = Batches::new(bytes).map_while(Result::ok);
        let offsets: Vec<usize> = batches.map(|batch| batch.header.base_offset as usize).collect();
        from = offsets.last().unwrap() + 1;
        fetches.push(offsets);
    }
    fetches
}

async fn check_reads(log: &Log) {
    log.advance_high_watermark(log.end_offset());
    let is_empty = |offset: usize| LAYOUT.as_bytes()[offset] == b'-';
    assert_eq!(fetch_all(log, 1 << 20).await, [&[3, 4, 5, 6, 8, 9, 10][..], &[14, 15, 18, 19], &[24]]);
    for max_bytes in (1..1_000).step_by(37) {
        let fetches = fetch_all(log, max_bytes).await;
        for offsets in &fetches {
            let has_run = offsets.windows(2).any(|pair| is_empty(pair[0]) && is_empty(pair[1]));
            assert!(!is_empty(offsets[0]) && !has_run, "{offsets:?} with {max_bytes} bytes");
        }
        let records = fetches.concat().into_iter().filter(|offset| !is_empty(*offset));
        assert!(records.eq((0..LAYOUT.len()).filter(|offset| !is_empty(*offset))), "{fetches:?}");
    }
    let replicated = fetch_all(&log.with_uncommitted(), 1 << 20).await;
    assert!(replicated.concat().into_iter().eq(0..LAYOUT.len()), "{replicated:?}");
}

#[test]
fn consumers_get_no_consecutive_empty_batches_from_memory_or_files() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        for (offset, kind) in (0..).zip(LAYOUT.chars()) {
            let epoch = LeaderEpoch(offset as i32);
            let (bytes, source) = if kind == 'r' {
                (batch(b"value"), AppendSource::Leader { epoch })
            } else {
                let bytes = Bytes::copy_from_slice(&empty_batch(offset, 0, epoch.0));
                (bytes, AppendSource::Follower { base: Offset(offset), epoch })
            };
            let header = BatchHeader::peek(&bytes).unwrap();
            let staged = log.try_append(Append::new(&bytes, &header), source).unwrap();
            log.wait_durable(staged.ticket).await.unwrap();
        }
        check_reads(&log).await;
        store.close().await.unwrap();
    });
    run(move || async move {
        let (store, _) = open(second, &[replica()]).await;
        let log = store.create_log(replica()).unwrap();
        assert!(log.is_in_files(Offset(0)));
        // The second round uses the ranges that the first has validated.
        for _ in 0..2 {
            check_reads(&log).await;
        }
    });
}
