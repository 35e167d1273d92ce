//! Tests that a read reports whether it used the tail cache, the page cache or the disk.

use storage::limits::CACHE_FILL_FOLLOWERS_MIN;
use storage::types::Offset;
use storage::{Log, ReadPart, ReadSource, SegmentWrites, StoreOptions};

use crate::support::*;

const BATCH_BYTES: usize = 50_000;
const BATCHES: u64 = 80;

/// Runs `test` on a log of which only the last few batches are in the tail cache.
fn with_backlog(segment_writes: SegmentWrites, test: impl AsyncFnOnce(&Log) + 'static) {
    let dir = temp_dir();
    let options = StoreOptions { segment_writes, ..options(dir.path()) };
    run(move || async move {
        let (store, _) = open(options, &[]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, BATCH_BYTES))).await;
        }
        test(&log).await;
    });
}

/// Returns the source of all bytes of a read.
async fn source(log: &Log, from: u64, max_bytes: usize) -> ReadSource {
    let read = log.read(Offset(from as i64), max_bytes, Offset::MAX).await.unwrap();
    assert_eq!(read.origin.source_at(0), read.origin.source_at(read.bytes - 1));
    read.origin.source_at(0)
}

#[test]
fn written_batches_come_from_the_page_cache_until_they_are_evicted() {
    with_backlog(SegmentWrites::Buffered, async |log| {
        assert_eq!(source(log, BATCHES - 1, 1).await, ReadSource::Tail);
        assert_eq!(source(log, 0, 1 << 20).await, ReadSource::PageCache);
        evict_from_page_cache(&log.dir().join("00000000000000000000.log"));
        assert_eq!(source(log, 0, 1 << 20).await, ReadSource::Disk);
    });
}

#[test]
fn repeated_large_reads_fill_the_page_cache_only_for_several_followers() {
    with_backlog(SegmentWrites::Direct, async |log| {
        let first = log.read(Offset(0), 1 << 20, Offset::MAX).await.unwrap();
        assert!(matches!(first.parts[0], ReadPart::Memory(_)), "a first read uses read buffers");
        assert_eq!(first.origin.split(first.bytes)[0], (ReadSource::Disk, first.bytes));
        for _ in 0..CACHE_FILL_FOLLOWERS_MIN {
            assert_eq!(source(log, 0, 1 << 20).await, ReadSource::Disk);
        }
        // Those readers are now behind this one.
        assert_eq!(source(log, 20, 1 << 20).await, ReadSource::Disk);
        assert_eq!(source(log, 20, 1 << 20).await, ReadSource::PageCache);
    });
}

#[test]
fn read_that_continues_in_the_tail_cache_counts_both_sources() {
    with_backlog(SegmentWrites::Buffered, async |log| {
        let read = log.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap();
        let in_memory = read.parts.iter().filter(|part| matches!(part, ReadPart::Memory(_)));
        let tail_bytes: usize = in_memory.map(ReadPart::len).sum();
        assert!((1..read.bytes / 2).contains(&tail_bytes), "{tail_bytes} of {}", read.bytes);
        let expected = [(ReadSource::PageCache, read.bytes - tail_bytes), (ReadSource::Tail, tail_bytes)];
        assert_eq!(read.origin.split(read.bytes), expected);
    });
}
