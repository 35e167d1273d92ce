//! Tests of log operations other than appends: rolling, retention, deletion, timestamp lookups, producer
//! state, epochs and truncation.

use storage::types::{LeaderEpoch, LogId, Offset, Timestamp};
use storage::{Append, LogConfig, ReadError, RetentionLimit};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

fn small_segments() -> LogConfig {
    LogConfig { segment_bytes: 20_000, index_interval_bytes: 1000, ..LogConfig::default() }
}

fn segment_files(dir: &std::path::Path, id: u64, extension: &str) -> Vec<String> {
    let dir = dir.join("topics").join(format!("topic-{id}-{id:016x}"));
    let Ok(names) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut names: Vec<String> =
        names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| name.ends_with(extension));
    names.sort();
    names
}

#[test]
fn log_rolls_by_size_and_reads_across_segments_after_restart() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let specs = [spec_with(1, small_segments())];
    let reopen_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..100 {
            append(&store, &log, &batch(&value(number, 1500))).await;
        }
        assert!(log.segment_count() >= 7, "{}", log.segment_count());
        store.checkpoint().await.unwrap();
        assert_eq!(read_all(&log, 3000).await.len(), 100);
    });
    let logs = segment_files(dir.path(), 1, ".log");
    assert!(logs.len() >= 7 && logs[0] == "00000000000000000000.log", "{logs:?}");
    assert!(segment_files(dir.path(), 1, ".index").len() + 1 >= logs.len());
    // The indexes of rolled segments can be rebuilt.
    let log_dir = dir.path().join("topics").join(format!("topic-1-{:016x}", 1));
    std::fs::write(log_dir.join("00000000000000000000.index"), b"junk").unwrap();
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        let all = read_all(&log, 3000).await;
        for (number, (_, bytes)) in all.iter().enumerate() {
            assert!(contains(bytes, &value(number as u64, 1500)));
        }
        assert_eq!(all.len(), 100);
        store.close().await.unwrap();
    });
}

#[test]
fn segment_fully_written_before_roll_gets_index_files() {
    let dir = temp_dir();
    let (path, options) = (dir.path().to_path_buf(), options(dir.path()));
    let specs = [spec_with(1, small_segments())];
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for (number, length) in [(0, 15_000), (1, 10_000)] {
            append(&store, &log, &batch(&value(number, length))).await;
            store.checkpoint().await.unwrap();
        }
        assert_eq!(segment_files(&path, 1, ".log").len(), 2);
        assert_eq!(segment_files(&path, 1, ".index").len(), 1);
        let first = path.join(format!("topics/topic-1-{:016x}/00000000000000000000.log", 1));
        assert_eq!(std::fs::metadata(first).unwrap().len(), batch(&value(0, 15_000)).len() as u64);
        let all = read_all(&log, 100_000).await;
        assert!(contains(&all[0].1, &value(0, 15_000)) && contains(&all[1].1, &value(1, 10_000)));
    });
}

#[test]
fn retention_by_time_and_size_deletes_whole_segments() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let config = LogConfig { retention_ms: Some(1000), ..small_segments() };
    let specs = [spec_with(1, config.clone())];
    let reopen_specs = specs.clone();
    let start = run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..60 {
            append(&store, &log, &batch_at(&value(number, 1500), 10_000 + number as i64 * 100)).await;
        }
        store.checkpoint().await.unwrap();
        let before = segment_files(&path, 1, ".log").len();
        let size = log.size_bytes();
        assert_eq!(store.stats().stored_bytes, size);
        let dropped = log.apply_retention(Timestamp(13_000)).await.unwrap();
        assert!(dropped.segments >= 1 && dropped.bytes > 0);
        assert_eq!((dropped.start, dropped.limit), (log.start_offset(), Some(RetentionLimit::Age)));
        assert_eq!(log.size_bytes(), size - dropped.bytes);
        let stats = store.stats();
        assert_eq!((stats.stored_bytes, stats.retention_deleted_bytes), (log.size_bytes(), dropped.bytes));
        assert!(matches!(
            log.read(Offset(0), 100, Offset::MAX).await,
            Err(ReadError::OffsetOutOfRange { .. })
        ));
        store.checkpoint().await.unwrap();
        assert_eq!(segment_files(&path, 1, ".log").len(), before - dropped.segments);
        log.set_config(LogConfig { retention_ms: None, retention_bytes: Some(30_000), ..config });
        assert_eq!(log.apply_retention(Timestamp(0)).await.unwrap().limit, Some(RetentionLimit::Size));
        assert!((30_000..50_000).contains(&log.size_bytes()), "{}", log.size_bytes());
        log.start_offset()
    });
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        assert_eq!((log.start_offset(), log.end_offset()), (start, Offset(60)));
        assert_eq!(read_all(&log, 3000).await.len() as i64, 60 - start.0);
        // When all records have expired, an empty segment remains and accepts appends.
        log.apply_retention(Timestamp(i64::MAX)).await.unwrap();
        assert_eq!((log.start_offset(), log.size_bytes()), (Offset(60), 0));
        append(&store, &log, &batch(b"after")).await;
        store.close().await.unwrap();
    });
}

#[test]
fn segments_without_timestamps_expire_by_modification_time() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let config = LogConfig { retention_ms: Some(3_600_000), ..small_segments() };
    let specs = [spec_with(1, config)];
    let reopen_specs = specs.clone();
    let now = Timestamp(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64);
    let later = Timestamp(now.0 + 2 * 3_600_000);
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..40 {
            append(&store, &log, &batch_at(&value(number, 1500), -1)).await;
        }
        assert_eq!(log.apply_retention(now).await.unwrap().limit, None, "new segments should not expire");
        store.close().await.unwrap();
    });
    // Backdate the modification time of the first two segments.
    let log_dir = dir.path().join("topics").join(format!("topic-1-{:016x}", 1));
    let names = segment_files(dir.path(), 1, ".log");
    let old = std::time::SystemTime::now() - std::time::Duration::from_secs(7_200);
    for name in &names[..2] {
        std::fs::File::open(log_dir.join(name)).unwrap().set_modified(old).unwrap();
    }
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        assert_eq!(log.apply_retention(now).await.unwrap().segments, 2);
        assert!(
            log.apply_retention(later).await.unwrap().segments > 0,
            "all segments should expire eventually"
        );
        assert_eq!((log.start_offset(), log.size_bytes()), (Offset(40), 0));
        store.close().await.unwrap();
    });
}

#[test]
fn unwritten_record_without_timestamp_ignores_old_modification_time() {
    let dir = temp_dir();
    let spec = spec_with(1, LogConfig { retention_ms: Some(3_600_000), ..LogConfig::default() });
    // Close once, then kill repeatedly. The second startup's checkpoint includes the record, which stays in
    // the commit log.
    for incarnation in 0..4 {
        let (options, spec) = (options(dir.path()), spec.clone());
        run(move || async move {
            let (store, _) = open(options, std::slice::from_ref(&spec)).await;
            let log = store.create_log(spec).unwrap();
            if incarnation < 2 {
                append(&store, &log, &batch_at(b"x", -1)).await;
            }
            log.apply_retention(store.age_clock().now_for_records()).await.unwrap();
            assert_eq!(log.start_offset(), Offset(0), "incarnation {incarnation}");
            if incarnation == 0 {
                store.close().await.unwrap();
            }
        });
        let file = dir
            .path()
            .join(format!("topics/topic-1-{:016x}", 1))
            .join(&segment_files(dir.path(), 1, ".log")[0]);
        let old = std::time::SystemTime::now() - std::time::Duration::from_secs(7_200);
        std::fs::File::open(file).unwrap().set_modified(old).unwrap();
    }
}

/// Writes the clock file of an earlier incarnation: its time, and how far file modification times may lag.
fn write_clock_file(dir: &std::path::Path, now_ms: i64, behind_ms: i64) {
    let numbers = format!("{now_ms} {now_ms} {behind_ms}");
    let text = format!("{numbers} {:08x}\n", wire::checksum::crc32c(numbers.as_bytes()));
    std::fs::write(dir.join("clock"), text).unwrap();
}

#[test]
fn records_without_timestamps_do_not_expire_when_clock_becomes_trusted() {
    const HOUR_MS: i64 = 3_600_000;
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let specs = [spec_with(1, LogConfig { retention_ms: Some(2 * HOUR_MS as u64), ..small_segments() })];
    let reopen_specs = specs.clone();
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let trusted_now = Timestamp(now_ms + HOUR_MS);
    write_clock_file(dir.path(), now_ms - 8 * 24 * HOUR_MS, 0);
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        assert!(store.age_clock().now() < Timestamp(now_ms - 7 * 24 * HOUR_MS));
        for number in 0..40 {
            append(&store, &log, &batch_at(&value(number, 1500), -1)).await;
        }
        assert_eq!(log.apply_retention(trusted_now).await.unwrap().segments, 0);
    });
    // Neither replayed records nor those dated by their file's modification time count as older.
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        assert!(store.age_clock().now() < Timestamp(now_ms - 7 * 24 * HOUR_MS));
        assert_eq!(log.apply_retention(trusted_now).await.unwrap().segments, 0);
        assert_eq!((log.start_offset(), log.end_offset()), (Offset(0), Offset(40)));
    });
}

#[test]
fn records_without_timestamps_expire_after_clock_was_far_behind() {
    const HOUR_MS: i64 = 3_600_000;
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let specs = [spec_with(1, LogConfig { retention_ms: Some(HOUR_MS as u64), ..small_segments() })];
    let reopen_specs = specs.clone();
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..40 {
            append(&store, &log, &batch_at(&value(number, 1500), -1)).await;
        }
        store.close().await.unwrap();
    });
    // Simulate an earlier startup with the clock set to 1970.
    write_clock_file(dir.path(), now_ms, now_ms);
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        assert_eq!(log.apply_retention(Timestamp(now_ms)).await.unwrap().segments, 0);
        assert!(log.apply_retention(Timestamp(now_ms + 2 * HOUR_MS)).await.unwrap().segments > 0);
        assert_eq!((log.start_offset(), log.size_bytes()), (Offset(40), 0));
        store.close().await.unwrap();
    });
}

#[test]
fn deleted_records_stay_deleted_after_kill() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..10 {
            append(&store, &log, &batch(&value(number, 100))).await;
        }
        assert_eq!(log.delete_records(Offset(4)).await.unwrap(), Offset(4));
        assert_eq!(log.delete_records(Offset(2)).await.unwrap(), Offset(4));
        assert!(log.delete_records(Offset(11)).await.is_err());
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        assert_eq!((log.start_offset(), log.end_offset()), (Offset(4), Offset(10)));
    });
}

#[test]
fn recreated_topic_starts_empty() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let mut new = spec(2);
    new.name = spec(1).name;
    let reopen_spec = new.clone();
    run(move || async move {
        let (store, _) = open(first, &[spec(1), new.clone()]).await;
        let old = store.create_log(spec(1)).unwrap();
        for number in 0..50 {
            append(&store, &old, &batch(&value(number, 3000))).await;
        }
        store.checkpoint().await.unwrap();
        assert_eq!(segment_files(&path, 1, ".log").len(), 1);
        store.delete_log(LogId(1)).await.unwrap();
        assert!(segment_files(&path, 1, ".log").is_empty());
        assert!(matches!(old.read(Offset(0), 1, Offset::MAX).await, Err(ReadError::Gone)));
        assert!(stage(&old, &batch(b"x")).is_err());
        let log = store.create_log(new).unwrap();
        assert_eq!(log.end_offset(), Offset(0));
        append(&store, &log, &batch(b"new")).await;
    });
    run(move || async move {
        let (store, _) = open(second, std::slice::from_ref(&reopen_spec)).await;
        let log = store.create_log(reopen_spec).unwrap();
        assert_eq!(read_all(&log, 100).await.len(), 1);
        assert!(store.log(LogId(1)).is_none());
    });
}

#[test]
fn longest_topic_name_fits_in_directory_name() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let mut long = spec(1);
        long.name = format!("{}-99999", "n".repeat(249));
        let (store, _) = open(options, std::slice::from_ref(&long)).await;
        let log = store.create_log(long).unwrap();
        append(&store, &log, &batch(&value(1, 9000))).await;
        store.checkpoint().await.unwrap();
        assert!(store.stats().writeback_bytes > 9000);
        store.delete_log(LogId(1)).await.unwrap();
    });
    assert_eq!(std::fs::read_dir(dir.path().join("topics")).unwrap().count(), 0);
}

#[test]
fn duplicate_is_detected_after_kill_and_after_close() {
    let dir = temp_dir();
    let send = |log: &storage::Log, sequence: i32| crate::support::stage(log, &producer_batch(77, sequence));
    for (round, close) in [(0, false), (1, true), (2, false)] {
        let options = options(dir.path());
        run(move || async move {
            let (store, _) = open(options, &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            if round > 0 {
                let retry = send(&log, round * 10 - 1).unwrap();
                assert!(
                    retry.duplicate_timestamp.is_some() && retry.base_offset.0 == i64::from(round) * 10 - 1
                );
                let gap = send(&log, round * 10 + 1);
                assert!(matches!(gap, Err(storage::StageError::OutOfOrderSequence { .. })));
            }
            for sequence in round * 10..round * 10 + 10 {
                assert_eq!(
                    append(&store, &log, &producer_batch(77, sequence)).await.duplicate_timestamp,
                    None
                );
                if sequence % 10 == 4 {
                    store.checkpoint().await.unwrap();
                }
            }
            if close {
                store.close().await.unwrap();
            }
        });
    }
}

#[test]
fn timestamp_lookup_works_in_memory_and_on_disk() {
    let dir = temp_dir();
    let options = options(dir.path());
    let specs = [spec_with(1, small_segments())];
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..60 {
            append(&store, &log, &batch_at(&value(number, 1500), 1000 + number as i64 * 10)).await;
        }
        for _ in 0..2 {
            for (target, offset) in [(0, 0), (1000, 0), (1001, 1), (1305, 31), (1590, 59)] {
                let found = log.offset_for_timestamp(Timestamp(target), Offset::MAX).await.unwrap();
                assert_eq!(found.map(|found| found.offset), Some(Offset(offset)), "time {target}");
            }
            assert_eq!(log.offset_for_timestamp(Timestamp(1591), Offset::MAX).await.unwrap(), None);
            assert_eq!(log.offset_for_timestamp(Timestamp(1590), Offset(59)).await.unwrap(), None);
            let newest = log.max_timestamp(Offset::MAX).await.unwrap().unwrap();
            assert_eq!((newest.offset, newest.epoch), (Offset(59), LeaderEpoch(1)));
            store.checkpoint().await.unwrap();
        }
    });
}

#[test]
fn epoch_end_offsets_survive_kill() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for epoch in [3, 3, 5, 9] {
            let bytes = batch(b"x");
            let header = BatchHeader::parse(&bytes).unwrap();
            let source = storage::AppendSource::Leader { epoch: LeaderEpoch(epoch) };
            let staged = log.append(Append::new(&bytes, &header), source).await.unwrap();
            log.wait_durable(staged.ticket).await.unwrap();
        }
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let end = |epoch| log.epoch_end(LeaderEpoch(epoch)).end;
        assert_eq!((end(3), end(5), end(9)), (Offset(2), Offset(3), Offset(4)));
    });
}

#[test]
fn appends_after_truncation_survive_kill() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let specs = [spec_with(1, small_segments())];
    let reopen_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let log = store.create_log(specs[0].clone()).unwrap();
        for number in 0..50 {
            append(&store, &log, &batch(&value(number, 1500))).await;
            if number == 25 {
                store.checkpoint().await.unwrap();
            }
        }
        assert_eq!(log.truncate(Offset(20), LeaderEpoch(1)).await.unwrap(), Offset(20));
        assert_eq!((log.end_offset(), log.flushed_offset()), (Offset(20), Offset(20)));
        for number in 100..130 {
            append(&store, &log, &batch(&value(number, 1400))).await;
        }
        assert_eq!(read_all(&log, 2000).await.len(), 50);
    });
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let log = store.create_log(reopen_specs[0].clone()).unwrap();
        let all = read_all(&log, 2000).await;
        assert_eq!(all.len(), 50);
        assert!(contains(&all[19].1, &value(19, 1500)) && contains(&all[20].1, &value(100, 1400)));
        store.close().await.unwrap();
    });
}

/// Deleting segments that never had files must not leave a reference to a directory that was never created.
#[test]
fn log_stays_online_after_deleting_unwritten_segments() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let config = LogConfig { segment_bytes: 16 << 10, ..LogConfig::default() };
        let specs: Vec<_> = (1..4).map(|id| spec_with(id, config.clone())).collect();
        let (store, _) = open(options, &specs).await;
        // Vary the number of checkpoints before the first writeback.
        for (checkpoints, spec) in specs.into_iter().enumerate() {
            let log = store.create_log(spec).unwrap();
            for number in 0..60 {
                append(&store, &log, &batch(&value(number, 1000))).await;
            }
            log.delete_records(log.end_offset()).await.unwrap();
            for _ in 0..checkpoints {
                store.checkpoint().await.unwrap();
            }
            for number in 60..90 {
                append(&store, &log, &batch(&value(number, 1000))).await;
            }
            store.checkpoint().await.unwrap();
            assert_eq!(store.stats().offline_logs, 0, "after {checkpoints} checkpoints");
        }
        store.close().await.unwrap();
    });
}
