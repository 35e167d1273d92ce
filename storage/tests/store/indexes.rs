//! Tests that the indexes of active segments stay within their memory limit and still resolve every offset.

use storage::types::{LogId, Offset};
use storage::{LogConfig, LogSpec, Store, StoreOptions};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

const LOGS: u64 = 12;
const BATCHES: u64 = 300;
const BATCH_BYTES: usize = 600;
const INDEX_BYTES: usize = 4 << 10;

fn specs() -> Vec<LogSpec> {
    let config = LogConfig { index_interval_bytes: 500, ..LogConfig::default() };
    (1..=LOGS).map(|id| spec_with(id, config.clone())).collect()
}

/// Appends `BATCHES` batches to each log round-robin, checking index memory against `bytes_max`.
async fn fill(store: &Store, bytes_max: Option<usize>) {
    for _ in 0..BATCHES {
        for id in 1..=LOGS {
            let log = store.log(LogId(id)).unwrap();
            let next = log.end_offset().0;
            stage_admitted(store, &log, &batch_at(&value(next as u64, BATCH_BYTES), next)).await;
            let used = store.stats().index_bytes as usize;
            assert!(bytes_max.is_none_or(|limit| used <= limit), "{used} bytes");
        }
        reactor::yield_now().await;
    }
}

/// Verifies reads from individual offsets and a full scan of each log.
async fn check_reads(store: &Store, batches: u64) {
    for id in 1..=LOGS {
        let log = store.log(LogId(id)).unwrap();
        for from in (0..batches as i64).step_by(37).map(Offset) {
            let read = log.read(from, 1, Offset::MAX).await.unwrap().into_bytes().await.unwrap();
            assert_eq!(BatchHeader::parse(&read).unwrap().base_offset, from.0);
            assert!(contains(&read, &value(from.0 as u64, BATCH_BYTES)));
        }
        assert_eq!(read_all(&log, 100_000).await.len() as u64, batches);
    }
}

#[test]
fn indexes_respect_memory_limit_and_resolve_every_offset() {
    let dir = temp_dir();
    let large = options(dir.path());
    let small = StoreOptions { index_bytes_max: Some(INDEX_BYTES), ..large.clone() };
    run(move || async move {
        let (store, _) = open(large, &specs()).await;
        for spec in specs() {
            store.create_log(spec).unwrap();
        }
        fill(&store, None).await;
        assert!(store.stats().index_bytes as usize > 10 * INDEX_BYTES, "indexes should grow without a limit");
        store.close().await.unwrap();
        for incarnation in 2..4 {
            let (store, _) = open(small.clone(), &specs()).await;
            assert!(
                store.stats().index_bytes as usize <= INDEX_BYTES,
                "recovered indexes should be downsampled"
            );
            check_reads(&store, (incarnation - 1) * BATCHES).await;
            fill(&store, Some(INDEX_BYTES)).await;
            store.checkpoint().await.unwrap();
            check_reads(&store, incarnation * BATCHES).await;
            store.close().await.unwrap();
        }
    });
}

#[test]
fn deleting_log_frees_its_index_memory() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        for spec in specs() {
            store.create_log(spec).unwrap();
        }
        fill(&store, None).await;
        assert!(store.stats().index_bytes > 0);
        // The logs' latest commits are still in memory.
        let retired: Vec<_> = (1..=LOGS).map(|id| store.detach_log(LogId(id)).unwrap()).collect();
        assert_eq!(store.stats().index_bytes, 0);
        drop(retired);
    });
}
