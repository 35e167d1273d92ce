//! Tests the cleanup of files and directories left by an earlier incarnation, such as those of deleted logs
//! and removed shards.

use std::fs;

use storage::types::LogId;
use storage::{DataDir, StorageError, StoreOptions, reshard};

use crate::support::*;

#[test]
fn startup_removes_only_directories_of_deleted_logs() {
    let dir = temp_dir();
    let topics = dir.path().join("topics");
    let create = |name: &str, file: &str| {
        fs::create_dir_all(topics.join(name)).unwrap();
        fs::write(topics.join(name).join(file), b"x").unwrap();
    };
    create("gone-7-0000000000000003", "00000000000000000000.log");
    create("gone-0000000000000004", "00000000000000000000.timeindex");
    create("transactional-0-0000000000000005", "aborted-12.txnindex");
    create("other-0-0000000000000006", "aborted-copy.txnindex");
    create("live-0-0000000000000001", "00000000000000000000.log");
    create("later-0-00000000000000ff", "00000000000000000000.log");
    create("mine-0000000000000002", "letter.txt");
    create("notes", "00000000000000000000.log");
    let options = options(dir.path());
    run(move || async move {
        let mut catalog = catalog(&[spec(1)]);
        catalog.issued_max = LogId(9);
        let (store, _) = storage::Store::open(options, &catalog).await.unwrap();
        while store.stats().leftovers > 0 {
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
    });
    let mut remaining: Vec<String> = fs::read_dir(&topics)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    remaining.sort();
    assert_eq!(
        remaining,
        [
            "later-0-00000000000000ff",
            "live-0-0000000000000001",
            "mine-0000000000000002",
            "notes",
            "other-0-0000000000000006"
        ]
    );
}

#[test]
fn startup_removes_only_its_own_temporary_files() {
    let (dir, commit_log_dir) = (temp_dir(), temp_dir());
    lay_out(dir.path(), commit_log_dir.path(), 1).unwrap();
    let paths = |parent: &std::path::Path, names: &[&str]| {
        names.iter().map(|name| parent.join(name)).collect::<Vec<_>>()
    };
    let files = [
        paths(dir.path(), &["format.new", "shards.new", "clock.new", "id.new"]),
        paths(&dir.path().join("shard-0"), &["salvage-0000000000000001.new"]),
        paths(commit_log_dir.path(), &["owner.new"]),
        paths(
            &commit_log_dir.path().join("shard-0"),
            &["salvage-0000000000000001.new", "ring-1-00000000000000ff.new"],
        ),
    ]
    .concat();
    let unrelated = [dir.path().join("notes.new"), commit_log_dir.path().join("shard-0/letter.new")];
    for file in files.iter().chain(&unrelated) {
        fs::write(file, b"half of it").unwrap();
    }
    lay_out(dir.path(), commit_log_dir.path(), 1).unwrap();
    let remaining: Vec<_> = files.iter().filter(|file| file.exists()).collect();
    assert!(remaining.is_empty(), "{remaining:?}");
    assert!(unrelated.iter().all(|file| file.exists()));
}

/// Lays out the data directory for `shards` shards and opens each of them once.
fn lay_out(dir: &std::path::Path, commit_logs: &std::path::Path, shards: u32) -> Result<(), StorageError> {
    let options = StoreOptions { commit_log_dir: Some(commit_logs.into()), ..options(dir) };
    let (dir, commit_logs) = (dir.to_path_buf(), commit_logs.to_path_buf());
    run(move || async move {
        let mut data = DataDir::open(dir).await?;
        assert!(data.claim_commit_log_dir(&commit_logs).await?);
        reshard(&data, &options, &catalog(&[]), shards, |_| 0).await?;
        for shard in 0..shards {
            storage::Store::open(StoreOptions { shard, ..options.clone() }, &catalog(&[])).await?;
        }
        Ok(())
    })
}

#[test]
fn remains_of_shard_directory_do_not_block_startup() {
    let (dir, commit_log_dir) = (temp_dir(), temp_dir());
    lay_out(dir.path(), commit_log_dir.path(), 3).unwrap();
    lay_out(dir.path(), commit_log_dir.path(), 2).unwrap();
    for parent in [&dir, &commit_log_dir] {
        assert!(!parent.path().join("shard-2").exists() && parent.path().join("shard-1").exists());
    }
    // Simulate an interrupted removal: one directory is renamed and half empty, and the other is untouched.
    fs::create_dir(dir.path().join("gone-shard-2")).unwrap();
    fs::write(dir.path().join("gone-shard-2/ring-1.log"), b"x").unwrap();
    fs::create_dir(commit_log_dir.path().join("shard-2")).unwrap();
    fs::write(commit_log_dir.path().join("shard-2/ring-1.log"), b"x").unwrap();
    lay_out(dir.path(), commit_log_dir.path(), 3).unwrap();
    assert!(!dir.path().join("gone-shard-2").exists());
    assert!(commit_log_dir.path().join("shard-2/ring-0.log").exists());
}

#[test]
fn failed_startup_does_not_claim_foreign_commit_log_directory() {
    let (first, second, commit_log_dir) = (temp_dir(), temp_dir(), temp_dir());
    for _ in 0..2 {
        lay_out(first.path(), commit_log_dir.path(), 1).unwrap();
    }
    // A full disk leaves no owner file.
    let owner = commit_log_dir.path().join("owner");
    fs::remove_file(&owner).unwrap();
    let error = lay_out(second.path(), commit_log_dir.path(), 1).unwrap_err();
    assert!(!owner.exists(), "{error}");
    lay_out(first.path(), commit_log_dir.path(), 1).unwrap();
    assert!(owner.exists());
}

#[test]
fn unknown_subdirectory_survives_shard_removal() {
    let (dir, commit_log_dir) = (temp_dir(), temp_dir());
    lay_out(dir.path(), commit_log_dir.path(), 2).unwrap();
    let unknown = commit_log_dir.path().join("shard-1/unrelated-entry");
    fs::create_dir(&unknown).unwrap();
    lay_out(dir.path(), commit_log_dir.path(), 1).unwrap();
    assert!(unknown.exists());
    let error = lay_out(dir.path(), commit_log_dir.path(), 2).unwrap_err();
    assert!(error.to_string().contains("unrelated-entry"), "{error}");
}
