//! Tests of the commit log that need its private state.

use super::*;
use crate::options::{Catalog, DirectIo, LogConfig, LogSpec, StoreOptions};
use crate::store::Store;
use crate::types::LogId;

/// Calls `test` with the commit log of a new store and one log.
fn run<Fut: Future<Output = ()> + 'static>(test: impl FnOnce(CommitLog, Rc<LogCell>) -> Fut + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { direct: DirectIo::Off, free_bytes_min: 0, ..StoreOptions::new(dir.path(), 0) };
    let spec = LogSpec { id: LogId(1), name: "orders-0".to_owned(), config: LogConfig::default() };
    let catalog = Catalog { live: [(LogId(1), spec.clone())].into(), issued_max: LogId(1) };
    let main = move || async move {
        let (store, _) = Store::open(options, &catalog).await.unwrap();
        let log = store.create_log(spec).unwrap();
        test(log.store.commit.clone(), Rc::clone(&log.cell)).await;
    };
    reactor::Builder::new("test").run(main).unwrap();
}

fn stage_entry(commit: &CommitLog, cell: &Rc<LogCell>) -> u64 {
    let end = cell.core.borrow().end_position();
    commit.stage_internal(
        cell,
        &Entry::without_payload(format::EntryKind::LogStart, cell.id, end, Offset::ZERO),
        &[],
    )
}

#[test]
fn closing_log_stages_no_empty_commit() {
    run(|commit, cell| async move {
        commit.wait_durable(stage_entry(&commit, &cell)).await.unwrap();
        let next = commit.lsn();
        commit.reject_appends();
        commit.advertise_durable();
        assert_eq!(commit.lsn(), next, "staged a commit that shutdown would not wait for");
    });
}

#[test]
fn empty_commit_keeps_the_rest_of_the_buffer() {
    run(|commit, cell| async move {
        commit.wait_durable(stage_entry(&commit, &cell)).await.unwrap();
        let capacity = || commit.inner.state.borrow().buffer.capacity();
        let before = capacity();
        commit.inner.seal(&mut commit.inner.state.borrow_mut());
        assert_eq!(capacity(), before);
    });
}

#[test]
fn stop_waits_for_staged_commits() {
    run(|commit, cell| async move {
        let staged = stage_entry(&commit, &cell);
        commit.stop();
        commit.wait_stopped().await;
        assert_eq!(commit.durable_sequence(), staged);
    });
}
