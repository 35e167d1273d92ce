//! Tests of first reads of old batches: they populate the page cache unless commits are frequent, they are
//! repeated after an eviction, and they are scheduled fairly.

use std::cell::Cell;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use reactor::Priority;
use reactor::resource::ClientKey;
use storage::limits::{COLD_READ_BYTES_PER_PERMIT, COLD_READS_MAX, FREQUENT_COMMITS_WINDOW};
use storage::types::Offset;
use storage::{Log, LogSpec, ReadError, ReadPart, StoreOptions};
use wire::kafka::record_batch::Batches;

use crate::support::*;

const BATCHES: u64 = 40;
const BATCH_BYTES: usize = 60_000;

/// Samples pages of the file and returns how many are in the page cache and how many were sampled.
///
/// This uses `mincore`, because a non-blocking read still submits I/O and may find it already complete.
pub(crate) fn cached_pages(path: &Path) -> (usize, usize) {
    let file = std::fs::File::open(path).unwrap();
    let length = file.metadata().unwrap().len() as usize;
    // SAFETY: `sysconf` takes no pointers.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let mut pages = vec![0u8; length.div_ceil(page)];
    // SAFETY: this creates a new mapping, which is never dereferenced.
    let mapped = unsafe {
        libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0)
    };
    assert_ne!(mapped, libc::MAP_FAILED);
    // SAFETY: `pages` has one byte for each page of the mapping.
    assert_eq!(unsafe { libc::mincore(mapped, length, pages.as_mut_ptr()) }, 0);
    // SAFETY: `mapped` and `length` describe the mapping created above.
    assert_eq!(unsafe { libc::munmap(mapped, length) }, 0);
    let samples = (0..BATCHES as usize - 10).map(|number| pages[number * BATCH_BYTES / page] & 1 == 1);
    (samples.clone().filter(|is_cached| *is_cached).count(), samples.count())
}

/// Reads a whole log after a restart, with or without frequent concurrent commits. Returns the result of
/// [`cached_pages`] for its segment.
fn read_cold_log(frequent_commits: bool) -> (usize, usize) {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    let (first, second) = (options(&path), options(&path));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, BATCH_BYTES))).await;
        }
        store.close().await.unwrap();
        evict_from_page_cache(&log.dir().join("00000000000000000000.log"));
    });
    let segment = run(move || async move {
        let commit_times = Arc::clone(&second.commit_activity);
        let (store, _) = open(second, &[spec(1), spec(2)]).await;
        let (old, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        let (mut from, mut committed) = (Offset(0), 0);
        while from < old.flushed_offset() {
            // Commits count as frequent for one window after the last one, which is long enough for a short
            // read on any machine.
            while frequent_commits && !commit_times.is_frequent(reactor::now() + FREQUENT_COMMITS_WINDOW) {
                append(&store, &other, &batch(&value(committed, 100))).await;
                committed += 1;
            }
            let read = old.read(from, 5 * BATCH_BYTES, Offset::MAX).await.unwrap();
            for batch in Batches::new(read.into_bytes().await.unwrap()) {
                assert!(contains(&batch.unwrap().bytes, &value(from.0 as u64, BATCH_BYTES)));
                from = Offset(from.0 + 1);
            }
        }
        assert_eq!(from, Offset(BATCHES as i64));
        assert!(old.read(Offset(0), 1, Offset::MAX).await.unwrap().bytes > BATCH_BYTES);
        let log_dirs = std::fs::read_dir(path.join("topics")).unwrap().map(|entry| entry.unwrap().path());
        let old_log_dir = log_dirs.into_iter().find(|dir| dir.to_string_lossy().ends_with("0001")).unwrap();
        store.close().await.unwrap();
        old_log_dir.join("00000000000000000000.log")
    });
    let cached = cached_pages(&segment);
    drop(dir);
    cached
}

#[test]
fn first_reads_fill_page_cache_without_frequent_commits() {
    let (cached, sampled) = read_cold_log(false);
    assert_eq!(cached, sampled);
}

#[test]
fn first_reads_bypass_page_cache_with_frequent_commits() {
    let (cached, sampled) = read_cold_log(true);
    assert!(cached < sampled / 2, "{cached} of {sampled}");
}

/// A batch size that is a fraction of the bytes validated per time slice.
const LARGE_BATCH_BYTES: usize = 250_000;

/// Returns the number of large batches whose validation takes `slices` time slices.
fn batches_for(slices: usize) -> u64 {
    (slices * COLD_READ_BYTES_PER_PERMIT / LARGE_BATCH_BYTES) as u64
}

/// Writes one log per element of `batches`, with that many large batches, and closes the store. The batches
/// are neither cached nor validated after the next startup.
fn write_logs(options: StoreOptions, batches: Vec<u64>) -> Vec<LogSpec> {
    let specs: Vec<_> = (1..=batches.len() as u64).map(spec).collect();
    let all_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(options, &all_specs).await;
        let mut segments = Vec::new();
        for (spec, batches) in all_specs.into_iter().zip(batches) {
            let log = store.create_log(spec).unwrap();
            for number in 0..batches {
                stage_admitted(&store, &log, &batch(&value(number, LARGE_BATCH_BYTES))).await;
            }
            segments.push(log.dir().join("00000000000000000000.log"));
        }
        store.close().await.unwrap();
        for segment in &segments {
            evict_from_page_cache(segment);
        }
    });
    specs
}

/// Spawns a task that reads the whole log and then increments `done`.
fn spawn_full_read(log: Log, done: &Rc<Cell<usize>>) {
    let done = done.clone();
    let read = async move {
        let read = log.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap();
        assert!(read.bytes > COLD_READ_BYTES_PER_PERMIT, "the read should return the whole log");
        done.set(done.get() + 1);
    };
    reactor::spawn(Priority::Latency, "reader", read).detach();
}

#[test]
fn small_and_validated_reads_do_not_wait_for_large_first_reads() {
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    // The first log gets validated up front, the second is small, and the others are large.
    let mut batches = vec![4, 4];
    batches.resize(COLD_READS_MAX + 3, batches_for(4));
    let specs = write_logs(options.clone(), batches);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let logs: Vec<_> = specs.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        assert_eq!(read_all(&logs[0], 1 << 20).await.len(), 4);
        let done = Rc::new(Cell::new(0));
        logs[2..].iter().for_each(|log| spawn_full_read(log.clone(), &done));
        reactor::yield_now().await;
        assert_eq!(read_all(&logs[0], 1 << 20).await.len(), 4);
        assert_eq!(done.get(), 0, "a read of validated batches should not wait");
        assert!(logs[1].read(Offset(0), 1, Offset::MAX).await.unwrap().bytes > LARGE_BATCH_BYTES);
        assert_eq!(done.get(), 0, "a small read should wait for at most one time slice of each large read");
        while done.get() < logs.len() - 2 {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn first_read_does_not_wait_for_all_readers_of_another_client() {
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    let many = 4 * COLD_READS_MAX;
    let specs = write_logs(options.clone(), vec![batches_for(2) + 1; many + 1]);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let mut logs: Vec<_> = specs.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        let other_client = logs.pop().unwrap().on_behalf_of(ClientKey::new([2, 2, 2]));
        let done = Rc::new(Cell::new(0));
        for (log, connection) in logs.iter().zip(1000..) {
            spawn_full_read(log.on_behalf_of(ClientKey::new([connection, 1, 1])), &done);
        }
        reactor::yield_now().await;
        assert!(
            other_client.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap().bytes
                > COLD_READ_BYTES_PER_PERMIT
        );
        assert!(done.get() < many / 2, "{} of {many} reads finished first", done.get());
        while done.get() < many {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn reread_remembers_validated_position() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, BATCH_BYTES))).await;
        }
        let read = log.read(Offset(0), 20 * BATCH_BYTES, Offset::MAX).await.unwrap();
        let first = read.at.unwrap();
        let mut position = first;
        let whole = read.into_bytes().await.unwrap();
        for skipped in (0..20 * BATCH_BYTES - 100_000).step_by(100_000) {
            let again = log.reread(position, skipped as u64, 100_000).await.unwrap();
            position = again.at.unwrap();
            assert_eq!(again.into_bytes().await.unwrap(), whole[skipped..skipped + 100_000]);
        }
        assert_ne!(position, first, "the position should have advanced");
    });
}

#[test]
fn data_is_validated_again_after_it_leaves_the_page_cache() {
    const BAD: usize = 12;
    // The corrupt batch is reached by a read that starts there or before it, or by a slow consumer's reread.
    for from in [Some(BAD), Some(0), None] {
        let dir = temp_dir();
        let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
        let specs = write_logs(options.clone(), vec![16]);
        run(move || async move {
            let (store, _) = open(options, &specs).await;
            let log = store.create_log(spec(1)).unwrap();
            // The first read may bypass the page cache, and large ones always would.
            read_all(&log, 1).await;
            let good = read_all(&log, 1).await;
            let cached = log.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap();
            assert!(matches!(cached.parts[..], [ReadPart::File { .. }]), "cached data should not be copied");
            let position = log.reread(cached.at.unwrap(), 0, 100).await.unwrap().at.unwrap();
            let bad_position = BAD * good[0].1.len();
            flip_bit_on_disk(&log.dir().join("00000000000000000000.log"), bad_position as u64 + 100_000);
            let Some(from) = from else {
                let reread = log.reread(position, bad_position as u64 + 90_000, 20_000).await;
                return assert!(matches!(reread, Err(ReadError::Storage(_))), "{reread:?}");
            };
            // Small reads let readahead load the corrupt page before a read asks for it.
            for offset in from..BAD {
                assert!(log.read(Offset(offset as i64), 1, Offset::MAX).await.is_ok());
            }
            let read = log.read(Offset(BAD as i64), 1, Offset::MAX).await;
            assert!(matches!(&read, Err(ReadError::Storage(cause)) if cause.is_corruption()), "{read:?}");
        });
    }
}

#[test]
fn direct_read_does_not_vouch_for_the_next_read() {
    let dir = temp_dir();
    let options = options(dir.path());
    let specs = write_logs(options.clone(), vec![2]);
    run(move || async move {
        let activity = Arc::clone(&options.commit_activity);
        let (store, _) = open(options, &specs).await;
        let (log, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        while !activity.is_frequent(reactor::now() + FREQUENT_COMMITS_WINDOW) {
            append(&store, &other, &batch(b"busy")).await;
        }
        assert!(log.read(Offset(0), 1, Offset::MAX).await.is_ok());
        flip_bit_on_disk(&log.dir().join("00000000000000000000.log"), 100_000);
        assert!(log.read(Offset(0), 1, Offset::MAX).await.is_err());
    });
}

#[test]
fn scan_returns_to_direct_reads_after_rereading_a_range() {
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    let specs = write_logs(options.clone(), vec![4]);
    run(move || async move {
        let activity = Arc::clone(&options.commit_activity);
        let (store, _) = open(options, &specs).await;
        let (log, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        let read = async |offset| {
            while !activity.is_frequent(reactor::now() + FREQUENT_COMMITS_WINDOW) {
                append(&store, &other, &batch(b"busy")).await;
            }
            log.read(Offset(offset), 1, Offset::MAX).await.unwrap().parts
        };
        // The second read goes through the page cache. Load the rest too, as the kernel's readahead would.
        read(0).await;
        read(0).await;
        std::fs::read(log.dir().join("00000000000000000000.log")).unwrap();
        read(1).await;
        assert!(
            matches!(read(1).await[..], [ReadPart::Memory(_), ..]),
            "the first read should have been direct"
        );
    });
}

/// Returns the bytes that this thread has requested from the disk. On epoll, workers make the requests, so
/// this counts the whole process, including concurrent tests.
fn disk_read_bytes() -> usize {
    let path = match reactor::Backend::process_default() {
        reactor::Backend::IoUring => "/proc/thread-self/io",
        reactor::Backend::Epoll => "/proc/self/io",
    };
    let counters = std::fs::read_to_string(path).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

#[test]
fn large_sequential_first_reads_are_read_ahead_and_validated() {
    const BAD: usize = 22;
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    let specs = write_logs(options.clone(), vec![32]);
    run(move || async move {
        // A new instance knows nothing of the commits that wrote the log.
        let (store, _) = open(StoreOptions { commit_activity: Arc::default(), ..options }, &specs).await;
        let log = store.create_log(spec(1)).unwrap();
        let segment = log.dir().join("00000000000000000000.log");
        flip_bit_on_disk(&segment, (BAD * LARGE_BATCH_BYTES + 100_000) as u64);
        let (mut next, before, started) = (0, disk_read_bytes(), reactor::now());
        while next < BAD {
            let read = log.read(Offset(next as i64), 1 << 20, Offset::MAX).await.unwrap();
            for batch in Batches::new(read.into_bytes().await.unwrap()) {
                assert!(contains(&batch.unwrap().bytes, &value(next as u64, LARGE_BATCH_BYTES)));
                next += 1;
            }
            while next > 4 && disk_read_bytes() - before < (next + 3) * LARGE_BATCH_BYTES {
                assert!(started.elapsed().as_secs() < 30, "nothing was read ahead of batch {next}");
                reactor::sleep(std::time::Duration::from_millis(1)).await;
            }
        }
        assert_eq!(next, BAD);
        let read = log.read(Offset(BAD as i64), 1 << 20, Offset::MAX).await;
        assert!(matches!(&read, Err(ReadError::Storage(cause)) if cause.is_corruption()), "{read:?}");
        let (cached, sampled) = cached_pages(&segment);
        assert!(cached < sampled / 2, "{cached} of {sampled}");
    });
}
