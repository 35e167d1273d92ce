//! Tests that acknowledged records survive a close, a kill or a torn write, and that corruption fails the
//! startup.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use storage::types::{LeaderEpoch, Offset};
use storage::{DataDir, LogConfig, StorageError, StoreOptions};

use crate::support::*;

/// Appends `count` values to log 1 and ends without closing the store.
fn append_and_kill(options: StoreOptions, first: u64, count: u64) {
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in first..first + count {
            let staged = append(&store, &log, &batch(&value(number, 300))).await;
            assert_eq!(staged.base_offset.0, number as i64);
        }
    });
}

fn check(options: StoreOptions, count: u64) {
    run(move || async move {
        let (store, report) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        assert_eq!(log.end_offset(), Offset(count as i64), "{report:?}");
        let all = read_all(&log, 5000).await;
        assert_eq!(all.len() as u64, count);
        for (number, (offset, bytes)) in all.iter().enumerate() {
            assert_eq!(*offset, number as i64);
            assert!(contains(bytes, &value(number as u64, 300)));
        }
        assert_eq!(log.epoch_end(LeaderEpoch(1)).end, log.end_offset());
    });
}

/// Returns the sorted paths of shard 0's commit log files.
fn commit_log_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let names = std::fs::read_dir(dir.join("shard-0")).unwrap();
    let mut files: Vec<_> = names
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("ring-"))
        .collect();
    files.sort();
    files
}

/// Returns the positions of the commits in a commit log file, found by their magic bytes.
fn commits(file: &Path) -> Vec<u64> {
    let bytes = std::fs::read(file).unwrap();
    bytes
        .chunks_exact(4096)
        .enumerate()
        .filter(|(_, block)| block.starts_with(b"CLcommit"))
        .map(|(index, _)| index as u64 * 4096)
        .collect()
}

#[test]
fn state_of_many_producers_survives_restarts() {
    // Enough producers that the checkpoint has several parts.
    const PRODUCERS: i64 = 12_000;
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 16 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
    for incarnation in 0..4 {
        let options = options.clone();
        run(move || async move {
            let (store, _) = open(options, &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            assert_eq!(log.producer_count() as i64, if incarnation == 0 { 0 } else { PRODUCERS });
            for id in 0..PRODUCERS {
                stage_admitted(&store, &log, &producer_batch(id * 7, incarnation)).await;
            }
            log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await.unwrap();
            if incarnation % 2 == 0 {
                store.checkpoint().await.unwrap();
                store.checkpoint().await.unwrap();
            }
        });
    }
}

#[test]
fn new_store_is_empty_and_creates_no_log_directory() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, report) = open(options, &[]).await;
        assert_eq!((report.commits, report.logs, report.incarnation), (0, 0, 1));
        let log = store.create_log(spec(7)).unwrap();
        assert_eq!(log.end_offset(), Offset(0));
        assert!(log.read(Offset(0), 1000, Offset::MAX).await.unwrap().is_empty());
        assert!(log.read(Offset(1), 1000, Offset::MAX).await.is_err());
        store.close().await.unwrap();
    });
    assert_eq!(std::fs::read_dir(dir.path().join("topics")).unwrap().count(), 0);
}

#[test]
fn acknowledged_records_survive_kill() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 40);
    check(options(dir.path()), 40);
    append_and_kill(options(dir.path()), 40, 10);
    check(options(dir.path()), 50);
}

#[test]
fn close_writes_limited_idle_logs_and_recovery_replays_the_rest() {
    let dir = temp_dir();
    let large = || StoreOptions {
        commit_log_bytes: 32 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        dirty_bytes: 16 << 20,
        ..options(dir.path())
    };
    let (first, second) = (large(), large());
    let logs = storage::limits::IDLE_LOG_WRITES_MAX.default_value() + 300;
    let specs = move || (1..=logs).map(spec).collect::<Vec<_>>();
    run(move || async move {
        let (store, _) = open(first, &specs()).await;
        for id in 1..=logs {
            let log = store.create_log(spec(id)).unwrap();
            stage_admitted(&store, &log, &batch(&value(id, 100))).await;
        }
        store.close().await.unwrap();
    });
    let written = std::fs::read_dir(dir.path().join("topics")).unwrap().count();
    assert_eq!(written as u64, storage::limits::IDLE_LOG_WRITES_MAX.default_value());
    run(move || async move {
        let (store, report) = open(second, &specs()).await;
        assert!(report.commits > 0, "{report:?}");
        for id in 1..=logs {
            let log = store.create_log(spec(id)).unwrap();
            let all = read_all(&log, 5000).await;
            assert_eq!(all.len(), 1, "log {id}");
            assert!(contains(&all[0].1, &value(id, 100)));
        }
    });
}

#[test]
fn clean_close_keeps_records_and_needs_no_replay() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..33 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        store.close().await.unwrap();
        assert!(log.is_gone());
    });
    run(move || async move {
        let (store, report) = open(second, &[spec(1)]).await;
        assert_eq!((report.commits, report.logs), (0, 1));
        let log = store.create_log(spec(1)).unwrap();
        // Append after a segment end that is not block-aligned.
        for number in 33..50 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        store.checkpoint().await.unwrap();
        for number in 50..60 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
    });
    check(options(dir.path()), 60);
}

#[test]
fn recovery_truncates_torn_tail_permanently() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 20);
    let commit_log = commit_log_files(dir.path());
    let last = *commits(&commit_log[0]).last().unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&commit_log[0]).unwrap();
    // Tear the last commit so that its checksum fails. A torn commit can never have been acknowledged.
    file.write_all_at(b"torn", last + 200).unwrap();
    check(options(dir.path()), 19);
    append_and_kill(options(dir.path()), 19, 5);
    check(options(dir.path()), 24);
}

#[test]
fn corrupt_acknowledged_commit_fails_startup() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 20);
    let commit_log = commit_log_files(dir.path());
    let middle = commits(&commit_log[0])[16];
    let file = std::fs::OpenOptions::new().write(true).open(&commit_log[0]).unwrap();
    file.write_all_at(b"rot", middle + 300).unwrap();
    // Data written to this segment may now be the only copy, so recovery must not touch it.
    let segment = dir.path().join("topics/topic-1-0000000000000001/00000000000000000000.log");
    std::fs::create_dir_all(segment.parent().unwrap()).unwrap();
    std::fs::write(&segment, vec![7; 1 << 20]).unwrap();
    let low_memory = StoreOptions { dirty_bytes: 1, tail_bytes: 1, ..options(dir.path()) };
    for failing_options in [options(dir.path()), low_memory] {
        let error = run(move || async move { try_open(failing_options, &[spec(1)]).await.err().unwrap() });
        let text = error.to_string();
        assert!(matches!(error, StorageError::Corrupt { .. }) && text.contains("commits 17 to 20"), "{text}");
        assert!(std::fs::read(&segment).unwrap() == vec![7; 1 << 20], "a failed startup modified a segment");
    }
}

#[test]
fn missing_checkpoint_fails_startup() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 20);
    for slot in ["checkpoint-0", "checkpoint-1"] {
        let _ = std::fs::remove_file(dir.path().join("shard-0").join(slot));
    }
    let failing_options = options(dir.path());
    let error = run(move || async move { try_open(failing_options, &[spec(1)]).await.err().unwrap() });
    assert!(error.to_string().contains("checkpoint"), "{error}");
}

#[test]
fn torn_checkpoint_is_ignored() {
    let dir = temp_dir();
    let first = options(dir.path());
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..20 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        store.checkpoint().await.unwrap();
        for number in 20..25 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        store.checkpoint().await.unwrap();
    });
    let slot = |number: u32| dir.path().join("shard-0").join(format!("checkpoint-{number}"));
    let newest = if std::fs::metadata(slot(0)).map_or(0, |slot| slot.len())
        > std::fs::metadata(slot(1)).map_or(0, |slot| slot.len())
    {
        slot(0)
    } else {
        slot(1)
    };
    let file = std::fs::OpenOptions::new().write(true).open(&newest).unwrap();
    file.set_len(std::fs::metadata(&newest).unwrap().len() - 7).unwrap();
    check(options(dir.path()), 25);
    std::fs::write(slot(0).with_extension("unrelated"), b"x").unwrap();
    append_and_kill(options(dir.path()), 25, 5);
    check(options(dir.path()), 30);
}

#[test]
fn log_start_and_producers_are_recovered_from_checkpoint_and_commit_log() {
    let temp = temp_dir();
    let (dir, path) = (temp.path().to_path_buf(), temp.path().to_path_buf());
    let options = StoreOptions { commit_log_bytes: 256 << 10, ..options(&dir) };
    let first_options = options.clone();
    run(move || async move {
        let data = DataDir::open(&dir).await.unwrap();
        data.set_shards(1).await.unwrap();
        let (store, _) = open(first_options, &[spec(1), spec(2)]).await;
        let (log, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        for number in 0..8 {
            append(&store, &log, &batch(&value(number, 300))).await;
            append(&store, &other, &producer_batch(9, number as i32)).await;
            if number == 4 {
                store.checkpoint().await.unwrap();
            }
        }
        log.delete_records(Offset(2)).await.unwrap();
    });
    run(move || async move {
        let data = DataDir::open(path).await.unwrap();
        assert_eq!(data.shards().await.unwrap(), Some(1));
        let (store, report) = open(options, &[spec(1), spec(2)]).await;
        assert!(report.commits > 0);
        let (log, other) = (store.create_log(spec(1)).unwrap(), store.create_log(spec(2)).unwrap());
        assert_eq!((log.start_offset(), log.end_offset()), (Offset(2), Offset(8)));
        assert_eq!((other.end_offset(), other.producer_count()), (Offset(8), 1));
        for (offset, bytes) in read_all(&log, 1000).await {
            assert!(contains(&bytes, &value(offset as u64, 300)));
        }
        store.close().await.unwrap();
    });
}

#[test]
fn checkpoint_older_than_commit_log_fails_startup() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 5);
    let shard = dir.path().join("shard-0");
    let old: Vec<Bytes> = ["checkpoint-0", "checkpoint-1"]
        .iter()
        .map(|slot| std::fs::read(shard.join(slot)).unwrap_or_default().into())
        .collect();
    append_and_kill(options(dir.path()), 5, 5);
    for (slot, content) in ["checkpoint-0", "checkpoint-1"].iter().zip(old) {
        std::fs::write(shard.join(slot), content).unwrap();
    }
    let failing_options = options(dir.path());
    let error = run(move || async move { try_open(failing_options, &[spec(1)]).await.err().unwrap() });
    assert!(error.to_string().contains("refers to checkpoint 2"), "{error}");
}

#[test]
fn unknown_log_fails_startup_and_deleted_log_is_dropped() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 5);
    let failing_options = options(dir.path());
    run(move || async move {
        let mut unknown = catalog(&[]);
        unknown.issued_max = storage::types::LogId(0);
        let error = storage::Store::open(failing_options.clone(), &unknown).await.err().unwrap();
        assert!(matches!(error, StorageError::UnknownLog { .. }), "{error}");
        let (store, report) = open(failing_options, &[]).await;
        assert_eq!((report.logs, report.deleted), (0, 1));
        assert!(store.log(storage::types::LogId(1)).is_none());
    });
}

#[test]
fn data_directory_is_locked_while_open() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let data = DataDir::open(&path).await.unwrap();
        assert!(matches!(DataDir::open(&path).await, Err(StorageError::Locked { .. })));
        drop(data);
    });
}

#[test]
fn stale_or_zeroed_commit_log_fails_startup() {
    let dir = temp_dir();
    append_and_kill(options(dir.path()), 0, 5);
    let commit_log = dir.path().join("shard-0/ring-0.log");
    let (old, length) = (std::fs::read(&commit_log).unwrap(), std::fs::metadata(&commit_log).unwrap().len());
    append_and_kill(options(dir.path()), 5, 5);
    let newest = std::fs::read(&commit_log).unwrap();
    let startup_error = || {
        let failing_options = options(dir.path());
        run(move || async move { try_open(failing_options, &[spec(1)]).await.err().unwrap() }).to_string()
    };
    std::fs::write(&commit_log, old).unwrap();
    assert!(startup_error().contains("an older copy of the one"), "{}", startup_error());
    std::fs::write(&commit_log, vec![0; length as usize]).unwrap();
    assert!(
        startup_error().contains("not the commit log that was used with the data directory"),
        "{}",
        startup_error()
    );
    std::fs::write(&commit_log, newest).unwrap();
    check(options(dir.path()), 10);
}

#[test]
fn stale_separate_commit_log_from_same_incarnation_fails_startup() {
    let dir = temp_dir();
    let separate_dir_options = || StoreOptions {
        commit_log_dir: Some(dir.path().join("fast")),
        ..options(&dir.path().join("data"))
    };
    let commit_log = dir.path().join("fast/shard-0/ring-0.log");
    let progress_file = dir.path().join("data/shard-0/reached");
    let (first, commit_log_path, progress_path) =
        (separate_dir_options(), commit_log.clone(), progress_file.clone());
    let old = run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..10 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        let old = std::fs::read(commit_log_path).unwrap();
        for number in 10..20 {
            append(&store, &log, &batch(&value(number, 300))).await;
        }
        // There is one commit per append, after the initial empty commit.
        let is_recorded =
            |contents: Vec<u8>| contents.last_chunk().is_some_and(|last| u64::from_le_bytes(*last) >= 21);
        while !std::fs::read(&progress_path).is_ok_and(is_recorded) {
            reactor::sleep(std::time::Duration::from_millis(5)).await;
        }
        old
    });
    let newest = std::fs::read(&commit_log).unwrap();
    std::fs::write(&commit_log, old).unwrap();
    let failing_options = separate_dir_options();
    let error = run(move || async move { try_open(failing_options, &[spec(1)]).await.err() });
    let text = error.expect("startup should fail because acknowledged records are missing").to_string();
    assert!(text.contains("commits 12 to ") && text.contains("an older copy"), "{text}");
    std::fs::write(&commit_log, newest).unwrap();
    check(separate_dir_options(), 20);

    // A torn progress file does not fail the startup, which also lets an operator continue without the lost
    // commits.
    std::fs::write(&progress_file, b"torn").unwrap();
    check(separate_dir_options(), 20);
}

#[test]
fn recovery_memory_is_bounded_like_running_store() {
    const COUNT: u64 = 140;
    let dir = temp_dir();
    // No commit log file fills up, so no checkpoint is triggered.
    let large = || StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        ..options(dir.path())
    };
    let short = LogConfig { segment_bytes: 2 << 20, ..LogConfig::default() };
    let specs = || vec![spec(1), spec_with(2, short.clone()), spec(3)];
    // Log 1 has large batches in one segment, log 2 in several, and log 3 has occasional small batches that
    // never fill a block.
    let length = |id: u64| if id == 3 { 20 } else { 50_000 };
    let has_batch = move |id: u64, number: u64| id != 3 || number.is_multiple_of(20);
    for incarnation in 0..3 {
        let (options, specs) = (large(), specs());
        let memory_limit =
            options.dirty_bytes + options.tail_bytes + 2 * storage::limits::COMMIT_BYTES_MAX as u64;
        run(move || async move {
            let (store, report) = open(options, &specs).await;
            if incarnation == 1 {
                assert!(report.bytes > 10 << 20, "{report:?}");
                assert!(
                    report.peak_memory_bytes <= memory_limit,
                    "recovery held more than {memory_limit} bytes: {report:?}"
                );
            }
            for spec in specs {
                let (id, log) = (spec.id.0, store.create_log(spec).unwrap());
                let expected: Vec<u64> =
                    (0..COUNT + incarnation.max(1) - 1).filter(|number| has_batch(id, *number)).collect();
                let all = if incarnation == 0 { Vec::new() } else { read_all(&log, 200_000).await };
                assert!(incarnation == 0 || all.len() == expected.len(), "log {id}: {} batches", all.len());
                for ((_, bytes), number) in all.iter().zip(expected) {
                    assert!(contains(bytes, &value(number, length(id))), "log {id}, batch {number}");
                }
                let next =
                    if incarnation == 0 { 0..COUNT } else { COUNT + incarnation - 1..COUNT + incarnation };
                for number in next.filter(|number| has_batch(id, *number)) {
                    append(&store, &log, &batch(&value(number, length(id)))).await;
                }
            }
        });
    }
}

#[test]
fn commit_log_works_after_file_size_is_reduced() {
    let dir = temp_dir();
    let large = StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 8 << 20,
        ring_file_bytes: 8 << 20,
        ..options(dir.path())
    };
    append_and_kill(large, 0, 20);
    let small = StoreOptions {
        commit_log_bytes: 8 << 20,
        ring_first_file_bytes: 2 << 20,
        ring_file_bytes: 2 << 20,
        ..options(dir.path())
    };
    // Each commit takes at least 4 KiB, so this fills more than three of the old files.
    append_and_kill(small, 20, 7000);
}

#[test]
fn startup_without_clock_file_uses_checkpoint_modification_times() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        store.close().await.unwrap();
    });
    let clock = dir.path().join("clock");
    let _ = std::fs::remove_file(&clock);
    // A directory in its place also prevents writing a new clock file.
    std::fs::create_dir(&clock).unwrap();
    let yesterday = std::time::SystemTime::now() - DAY;
    for entry in std::fs::read_dir(dir.path().join("shard-0")).unwrap() {
        let file = std::fs::File::open(entry.unwrap().path()).unwrap();
        file.set_modified(yesterday).unwrap();
    }
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        // In this order, time that passes between the two readings can only increase the difference.
        let store_now_ms = store.age_clock().now().0;
        let behind_ms = reactor::wall_clock_ms() - store_now_ms;
        // Elapsed time is the difference of two readings that are each rounded to milliseconds.
        let rounding_ms = 1;
        assert!(behind_ms + rounding_ms >= DAY.as_millis() as i64, "{behind_ms}");
    });
}
