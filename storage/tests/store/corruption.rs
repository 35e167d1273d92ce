//! Corrupts or removes a shard's files. The store must either return an error that names the location, or
//! return exactly the appended bytes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use storage::types::{LogId, Offset};
use storage::{Log, LogConfig, LogSpec, ReadError, ShardPresence, StorageError, StoreOptions};
use wire::kafka::record_batch::{Batches, HEADER_LEN};

use crate::support::{append, batch_at, open, options, run, spec_with, temp_dir, try_open, value};

/// The default number of bit flips. `DAMAGE_ROUNDS` overrides it, and `DAMAGE_SEED` sets the seed.
const ROUNDS: u64 = 60;
const LOGS: u64 = 2;

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn specs() -> Vec<LogSpec> {
    let config = LogConfig { segment_bytes: 20_000, index_interval_bytes: 1000, ..LogConfig::default() };
    (1..=LOGS).map(|id| spec_with(id, config.clone())).collect()
}

/// Returns options for a shard that is known to have existed, so that missing files are errors.
fn existing_shard_options(dir: &Path) -> StoreOptions {
    StoreOptions { presence: ShardPresence::MustExist, ..options(dir) }
}

/// Writes batches to rolled segments, to the active segment and to the commit log only, then idles and ends
/// without closing. Returns each log's batches.
fn fill(dir: &Path) -> Vec<Vec<(i64, Bytes)>> {
    let options = options(dir);
    let contents = run(move || async move {
        let specs = specs();
        let (store, _) = open(options, &specs).await;
        let logs: Vec<Log> = specs.into_iter().map(|spec| store.create_log(spec).unwrap()).collect();
        for number in 0..180 {
            if number == 90 || number == 140 {
                store.checkpoint().await.unwrap();
            }
            let log = &logs[number as usize % LOGS as usize];
            let length = 50 + (number as usize * 37) % 1500;
            append(&store, log, &batch_at(&value(number, length), 1_000_000 + number as i64)).await;
        }
        // Wait for two housekeeping intervals of one second, plus a margin. Housekeeping writes an empty
        // commit which records that the last commit is durable. Without it, recovery would take corruption of
        // that commit for a torn write, and drop it without an error.
        reactor::sleep(Duration::from_millis(2200)).await;
        let mut contents = Vec::new();
        for log in &logs {
            let (batches, error) = read_until_error(log).await;
            assert!(error.is_none());
            contents.push(batches);
        }
        contents
    });
    assert!(contents.iter().all(|batches| batches.len() == 90));
    contents
}

/// Reads all batches up to the log end or the first error.
async fn read_until_error(log: &Log) -> (Vec<(i64, Bytes)>, Option<ReadError>) {
    let mut out = Vec::new();
    let mut from = log.start_offset();
    while from < log.flushed_offset() {
        let bytes = match log.read(from, 5000, Offset::MAX).await {
            Ok(read) => read.into_bytes().await.unwrap(),
            Err(error) => return (out, Some(error)),
        };
        assert!(!bytes.is_empty(), "empty read at {from} without an error");
        // The last batch may be incomplete, as in the Kafka protocol.
        for batch in Batches::new(bytes).map_while(Result::ok) {
            from = Offset(batch.header.next_offset());
            out.push((batch.header.base_offset, batch.bytes));
        }
    }
    (out, None)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<PathBuf> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

/// Opens the store and reads all logs. Returns `None` if everything is intact, and otherwise an error
/// message.
fn open_and_verify(dir: &Path, contents: &[Vec<(i64, Bytes)>], context: &str) -> Option<String> {
    let (options, contents, context) = (existing_shard_options(dir), contents.to_vec(), context.to_owned());
    run(move || async move {
        let specs = specs();
        let store = match try_open(options, &specs).await {
            Ok((store, _)) => store,
            Err(error) => {
                assert!(matches!(error, StorageError::Corrupt { .. }), "{context}: {error}");
                return Some(error.to_string());
            }
        };
        let mut message = None;
        for (spec, expected) in specs.into_iter().zip(&contents) {
            let log = match store.create_log(spec) {
                Ok(log) => log,
                Err(error) => {
                    message = Some(error.to_string());
                    continue;
                }
            };
            let (actual, error) = read_until_error(&log).await;
            assert!(
                actual == expected[..actual.len()],
                "{context}: read returned different bytes than were appended"
            );
            assert!(
                error.is_some() || actual.len() == expected.len(),
                "{context}: batches are missing without an error"
            );
            message = error.map(|error| error.to_string()).or(message);
        }
        message
    })
}

/// Each round flips one bit of a random non-zero byte in a random file. Zero bytes are skipped, because most
/// of them are padding or unused preallocated space.
#[test]
fn any_flipped_bit_is_reported_or_harmless() {
    let (seed, rounds) = (env_or("DAMAGE_SEED", 1), env_or("DAMAGE_ROUNDS", ROUNDS));
    println!("repeat with DAMAGE_SEED={seed} DAMAGE_ROUNDS={rounds}");
    let dir = temp_dir();
    let contents = fill(dir.path());
    let good: Vec<(PathBuf, Vec<u8>)> =
        files(dir.path()).into_iter().map(|path| (path.clone(), std::fs::read(&path).unwrap())).collect();
    let mut random = Rng::with_seed(seed);
    let (mut harmless, mut reported) = (0, 0);
    for _ in 0..rounds {
        std::fs::remove_dir_all(dir.path().join("topics")).unwrap();
        std::fs::remove_dir_all(dir.path().join("shard-0")).unwrap();
        for (path, bytes) in &good {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        }
        let (path, bytes) = &good[random.usize(..good.len())];
        let positions: Vec<usize> = (0..bytes.len()).filter(|byte_index| bytes[*byte_index] != 0).collect();
        let Some(byte_index) = (!positions.is_empty()).then(|| positions[random.usize(..positions.len())])
        else {
            continue;
        };
        let mut bad = bytes.clone();
        bad[byte_index] ^= 1 << random.usize(..8);
        std::fs::write(path, bad).unwrap();
        let context = format!("byte {byte_index} of {}", path.display());
        match open_and_verify(dir.path(), &contents, &context) {
            None => harmless += 1,
            Some(message) => {
                let dir = path.parent().unwrap().to_string_lossy().into_owned();
                assert!(message.contains(&dir), "{context}: error does not name the directory: {message}");
                reported += 1;
            }
        }
    }
    println!("{reported} reported, {harmless} harmless");
    assert!(reported > rounds / 10 && harmless > 0);
}

/// Flips each bit of the last batch header in a segment, where no following batch can reveal a wrong length
/// or offset. A read must never succeed with no data, because a consumer would retry it forever.
///
/// Until the batch has been read successfully, the read must fail. After that the store does not validate the
/// batch again, so the read may instead return data, for the consumer to check.
#[test]
fn corrupt_last_header_never_stalls_reader_silently() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let log = store.create_log(specs().remove(0)).unwrap();
        // The first three batches are so small that the third has no index entry. The fourth does not fit in
        // the segment, which makes the third its last.
        for length in [50, 50, 50, 19_800] {
            append(&store, &log, &batch_at(&value(0, length), 1_000_000)).await;
        }
        store.close().await.unwrap();
    });
    let is_first_segment = |path: &PathBuf| {
        path.to_string_lossy().contains("topic-1-") && path.ends_with("00000000000000000000.log")
    };
    let path = files(dir.path()).into_iter().find(is_first_segment).unwrap();
    let options = existing_shard_options(dir.path());
    let good = std::fs::read(&path).unwrap();
    let headers: Vec<_> =
        Batches::new(good.clone().into()).map_while(Result::ok).map(|batch| batch.header).collect();
    let (last, before) = headers.split_last().unwrap();
    let offset = Offset(last.base_offset);
    let position = before.iter().map(|header| header.size).sum::<usize>();
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let log = store.create_log(specs().remove(0)).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        let read = async || log.read(offset, 5000, Offset::MAX).await.map(|read| read.parts.len());
        for was_read in [false, true] {
            for (byte_index, bit) in (0..8 * HEADER_LEN).map(|bit| (position + bit / 8, bit % 8)) {
                file.write_all_at(&[good[byte_index] ^ 1 << bit], byte_index as u64).unwrap();
                assert!(
                    read().await.ok().is_none_or(|parts| was_read && parts > 0),
                    "bit {bit} of byte {}",
                    byte_index - position
                );
                file.write_all_at(&[good[byte_index]], byte_index as u64).unwrap();
            }
            assert!(read().await.unwrap() > 0);
        }
    });
}

#[test]
fn batches_around_corrupt_batch_are_readable() {
    const BAD: usize = 5;
    let dir = temp_dir();
    let expected = fill(dir.path()).remove(0);
    let all = files(dir.path());
    let path = all.iter().find(|path| {
        path.to_string_lossy().contains("topic-1-") && path.ends_with("00000000000000000000.log")
    });
    let path = path.unwrap();
    let mut bytes = std::fs::read(path).unwrap();
    let batch = &expected[BAD].1;
    let byte_index = bytes.windows(batch.len()).position(|window| window == &batch[..]).unwrap();
    bytes[byte_index + batch.len() - 1] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let options = existing_shard_options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let log = store.create_log(specs().remove(0)).unwrap();
        let (before, error) = read_until_error(&log).await;
        assert_eq!(before, expected[..BAD]);
        assert!(error.unwrap().to_string().contains("00000000000000000000.log is corrupt: at position"));
        let next = log.next_readable(Offset(BAD as i64)).await.unwrap();
        assert_eq!(next, Offset(BAD as i64 + 1));
        log.delete_records(next).await.unwrap();
        let (after, error) = read_until_error(&log).await;
        assert!(after == expected[BAD + 1..] && error.is_none());
    });
}

#[test]
fn missing_file_or_directory_is_reported() {
    let dir = temp_dir();
    let contents = fill(dir.path());
    let all = files(dir.path());
    let commit_log_files = all.iter().filter(|path| path.to_string_lossy().contains("ring-")).count();
    assert!(commit_log_files > 1, "the commit log should have several files");
    let find = |name: &str| all.iter().find(|path| path.ends_with(name)).cloned();
    for (path, needed) in [
        (find("shard-0/ring-0.log"), true),
        (find("00000000000000000000.log"), true),
        (find("00000000000000000000.index"), false),
        (Some(dir.path().join("shard-0")), true),
    ] {
        let path = path.unwrap();
        let moved_to = dir.path().join("moved-away");
        std::fs::rename(&path, &moved_to).unwrap();
        let message = open_and_verify(dir.path(), &contents, &format!("missing {}", path.display()));
        assert_eq!(message.is_some(), needed, "{}: {message:?}", path.display());
        if path.is_dir() {
            std::fs::remove_dir_all(&path).unwrap();
        }
        let _ = std::fs::remove_file(&path);
        std::fs::rename(&moved_to, &path).unwrap();
    }
}

#[test]
fn log_with_segments_unknown_to_checkpoint_fails_without_affecting_other_logs() {
    let dir = temp_dir();
    let contents = fill(dir.path());
    std::fs::remove_dir_all(dir.path().join("shard-0")).unwrap();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &specs()).await;
        let error = store.create_log(specs().remove(0)).err().unwrap();
        assert!(error.to_string().contains("topic-1-0000000000000001"), "{error}");
        assert!(store.create_log(spec_with(LogId(9).0, LogConfig::default())).is_ok());
    });
    assert_eq!(contents.len(), 2);
}
