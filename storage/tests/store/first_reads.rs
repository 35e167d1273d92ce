//! First reads of old batches leave them in the page cache, unless commits are frequent.

use std::cell::Cell;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use reactor::Priority;
use storage::limits::{CHECKED_A_TURN_BYTES, COLD_READS_MAX, FREQUENT_COMMITS_WINDOW};
use storage::types::Offset;
use storage::{Log, LogSpec, Origin, StoreOptions};
use wire::kafka::record_batch::Batches;

use crate::support::*;

const BATCHES: u64 = 40;
const BATCH: usize = 60_000;

/// How many blocks of a file lie in the page cache, of some of them. By `mincore`, for a read that does not wait asks the device
/// all the same, and may find it done.
fn cached(path: &Path) -> (usize, usize) {
    let file = std::fs::File::open(path).unwrap();
    let length = file.metadata().unwrap().len() as usize;
    // SAFETY: takes no memory.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let mut pages = vec![0u8; length.div_ceil(page)];
    // SAFETY: a new mapping, which nothing reads.
    let mapped = unsafe {
        libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0)
    };
    assert_ne!(mapped, libc::MAP_FAILED);
    // SAFETY: `pages` has a byte for each page of the mapping.
    assert_eq!(unsafe { libc::mincore(mapped, length, pages.as_mut_ptr()) }, 0);
    // SAFETY: it is the mapping that was made above.
    assert_eq!(unsafe { libc::munmap(mapped, length) }, 0);
    let asked = (0..BATCHES as usize - 10).map(|number| pages[number * BATCH / page] & 1 == 1);
    (asked.clone().filter(|is_cached| *is_cached).count(), asked.count())
}

/// Reads everything that a store has found written, while commits are frequent or not.
fn read_beside(frequent_commits: bool) -> (usize, usize) {
    let dir = folder();
    let path = dir.path().to_path_buf();
    let (first, second) = (options(&path), options(&path));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, BATCH))).await;
        }
        store.close().await.unwrap();
    });
    let segment = run(move || async move {
        let marks = Arc::clone(&second.commit_marks);
        let (store, _) = open(second, &[spec(1), spec(2)]).await;
        let (old, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        let (mut from, mut committed) = (Offset(0), 0);
        while from < old.flushed_offset() {
            // They stay frequent for a window after the last commit: time enough to read a little on any machine.
            while frequent_commits && !marks.are_frequent(reactor::now() + FREQUENT_COMMITS_WINDOW) {
                append(&store, &other, &batch(&value(committed, 100))).await;
                committed += 1;
            }
            let read = old.read(from, 5 * BATCH, Offset::MAX).await.unwrap();
            for batch in Batches::new(read.into_bytes().await.unwrap()) {
                assert!(contains(&batch.unwrap().bytes, &value(from.0 as u64, BATCH)));
                from = Offset(from.0 + 1);
            }
        }
        assert_eq!(from, Offset(BATCHES as i64));
        assert!(old.read(Offset(0), 1, Offset::MAX).await.unwrap().bytes > BATCH);
        let folder = std::fs::read_dir(path.join("topics")).unwrap().map(|entry| entry.unwrap().path());
        let of_old = folder.into_iter().find(|dir| dir.to_string_lossy().ends_with("0001")).unwrap();
        store.close().await.unwrap();
        of_old.join("00000000000000000000.log")
    });
    let cached = cached(&segment);
    drop(dir);
    cached
}

#[test]
fn without_frequent_commits_old_batches_are_in_the_page_cache_when_they_were_read_once() {
    let (cached, of) = read_beside(false);
    assert_eq!(cached, of);
}

#[test]
fn beside_frequent_commits_first_reads_go_past_the_page_cache() {
    let (cached, of) = read_beside(true);
    assert!(cached < of / 2, "{cached} of {of}");
}

/// Bytes of a batch that takes a part of a turn.
const LARGE: usize = 250_000;

/// Batches that take so many turns.
fn batches_for(turns: usize) -> u64 {
    (turns * CHECKED_A_TURN_BYTES / LARGE) as u64
}

/// Logs with so many large batches, which nobody has read since the start.
fn written(options: StoreOptions, batches: Vec<u64>) -> Vec<LogSpec> {
    let specs: Vec<_> = (1..=batches.len() as u64).map(spec).collect();
    let of_all = specs.clone();
    run(move || async move {
        let (store, _) = open(options, &of_all).await;
        for (spec, batches) in of_all.into_iter().zip(batches) {
            let log = store.create_log(spec).unwrap();
            for number in 0..batches {
                stage_admitted(&store, &log, &batch(&value(number, LARGE))).await;
            }
        }
        store.close().await.unwrap();
    });
    specs
}

/// Reads all of a log, and counts that.
fn read_whole(log: Log, done: &Rc<Cell<usize>>) {
    let done = done.clone();
    let read = async move {
        let read = log.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap();
        assert!(read.bytes > CHECKED_A_TURN_BYTES, "all of it");
        done.set(done.get() + 1);
    };
    reactor::spawn(Priority::Latency, "reader", read).detach();
}

#[test]
fn who_reads_little_or_what_was_looked_at_does_not_wait_for_all_that_others_read() {
    let dir = folder();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    // The first is known, the second is little, the others are much.
    let mut batches = vec![4, 4];
    batches.resize(COLD_READS_MAX + 3, batches_for(4));
    let specs = written(options.clone(), batches);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let logs: Vec<_> = specs.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        assert_eq!(read_all(&logs[0], 1 << 20).await.len(), 4);
        let done = Rc::new(Cell::new(0));
        logs[2..].iter().for_each(|log| read_whole(log.clone(), &done));
        reactor::yield_now().await;
        assert_eq!(read_all(&logs[0], 1 << 20).await.len(), 4);
        assert_eq!(done.get(), 0, "it was known");
        assert!(logs[1].read(Offset(0), 1, Offset::MAX).await.unwrap().bytes > LARGE);
        assert_eq!(done.get(), 0, "they had their first turn");
        while done.get() < logs.len() - 2 {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn who_reads_as_much_as_others_does_not_wait_for_all_of_a_client_with_many_readers() {
    let dir = folder();
    let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    let many = 4 * COLD_READS_MAX;
    let specs = written(options.clone(), vec![batches_for(2) + 1; many + 1]);
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let mut logs: Vec<_> = specs.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        let one = logs.pop().unwrap().on_behalf_of(Origin::new([2, 2, 2]));
        let done = Rc::new(Cell::new(0));
        for (log, connection) in logs.iter().zip(1000..) {
            read_whole(log.on_behalf_of(Origin::new([connection, 1, 1])), &done);
        }
        reactor::yield_now().await;
        assert!(one.read(Offset(0), usize::MAX, Offset::MAX).await.unwrap().bytes > CHECKED_A_TURN_BYTES);
        assert!(done.get() < many / 2, "{} of {many} were done before", done.get());
        while done.get() < many {
            reactor::yield_now().await;
        }
    });
}

#[test]
fn an_answer_that_is_read_again_remembers_what_was_looked_at() {
    let dir = folder();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..BATCHES {
            append(&store, &log, &batch(&value(number, BATCH))).await;
        }
        let read = log.read(Offset(0), 20 * BATCH, Offset::MAX).await.unwrap();
        let first = read.at.unwrap();
        let mut at = first;
        let whole = read.into_bytes().await.unwrap();
        for skipped in (0..20 * BATCH - 100_000).step_by(100_000) {
            let again = log.read_again(at, skipped as u64, 100_000).await.unwrap();
            at = again.at.unwrap();
            assert_eq!(again.into_bytes().await.unwrap(), whole[skipped..skipped + 100_000]);
        }
        assert_ne!(at, first, "it goes on from where it was");
    });
}
