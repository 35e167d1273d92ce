//! Tests that a directory lock is granted only after all writes of the previous holder have completed.
//!
//! These tests need their own process, because the rings of other tests would also hold the lock.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::fs::File as SystemFile;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use reactor::{Builder, File, OpenOptions, Priority, fs, spawn};

/// The environment variable that makes the child process write to the given directory until it is killed.
const CHILD_DIR_ENV: &str = "KILLED_IN";
const WRITE_BYTES: usize = 1 << 20;
const WRITES: u64 = 64;

/// Serializes the tests, because each ring holds the directory locks of all of them.
static TEST_LOCK: Mutex<()> = Mutex::new(());

fn is_unlocked(dir: &Path) -> bool {
    SystemFile::open(dir).unwrap().try_lock().is_ok()
}

fn block(byte: u8) -> Bytes {
    let mut block = reactor::aligned(WRITE_BYTES);
    block.resize(WRITE_BYTES, byte);
    block.freeze()
}

async fn open_data_file(dir: &Path) -> File {
    let direct = fs::supports_direct(dir).await.unwrap();
    let options = OpenOptions::new().read(true).write(true).create(true).direct(direct);
    File::open(&dir.join("data"), &options).await.unwrap()
}

/// Writes continuously until the process is killed.
async fn write_forever(dir: &Path) {
    let _lock = fs::lock(dir, "lock", "killed").unwrap();
    let file = open_data_file(dir).await;
    for index in 0..WRITES {
        let file = file.clone();
        let write = async move {
            loop {
                file.write_at(block(7), index * WRITE_BYTES as u64).await.unwrap();
                println!("written");
            }
        };
        spawn(Priority::Latency, "write", write).detach();
    }
    std::future::pending::<()>().await;
}

#[test]
fn killed_process_writes_finish_before_lock_is_granted() {
    if let Some(dir) = std::env::var_os(CHILD_DIR_ENV) {
        return Builder::new("killed").run(|| async move { write_forever(Path::new(&dir)).await }).unwrap();
    }
    let _serial = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for _ in 0..5 {
        let test = "killed_process_writes_finish_before_lock_is_granted";
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", test]).env(CHILD_DIR_ENV, dir.path()).stdout(Stdio::piped());
        let mut killed = command.spawn().unwrap();
        let mut lines = BufReader::new(killed.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap() == "written"));
        killed.kill().unwrap();
        killed.wait().unwrap();
        let path = dir.path().to_path_buf();
        let next = move || async move {
            let _lock = fs::lock(&path, "lock", "next").unwrap();
            let file = open_data_file(&path).await;
            for index in 0..WRITES {
                file.write_at(block(0), index * WRITE_BYTES as u64).await.unwrap();
            }
            file.sync_data().await.unwrap();
            for index in 0..WRITES {
                let buffer = reactor::aligned(WRITE_BYTES);
                let (read, bytes) = file.read_at(buffer, WRITE_BYTES, index * WRITE_BYTES as u64).await;
                assert_eq!(read.unwrap(), WRITE_BYTES);
                assert!(bytes.iter().all(|byte| *byte == 0), "a late write overwrote block {index}");
            }
        };
        Builder::new("next").run(next).unwrap();
    }
}

#[test]
fn every_live_ring_holds_the_dir_lock() {
    let _serial = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let first = move || async move {
        let lock = fs::lock(&path, "lock", "").unwrap();
        let (stop_tx, stop_rx) = async_channel::bounded::<()>(1);
        let later = Builder::new("later").spawn(move || async move { stop_rx.recv().await.is_ok() }).unwrap();
        drop(lock);
        assert!(!is_unlocked(&path), "both rings still hold the lock");
        let again = fs::lock(&path, "lock", "").unwrap();
        (again, stop_tx, later)
    };
    let (lock, stop_tx, later) = Builder::new("first").run(first).unwrap();
    drop(lock);
    assert!(!is_unlocked(dir.path()), "a ring created later still holds the lock");
    stop_tx.try_send(()).unwrap();
    assert!(later.join().unwrap());
    assert!(is_unlocked(dir.path()));
}
