//! Tests that changing the shard count loses nothing, and that appends continue on the new shards.

use storage::types::{LogId, Offset};
use storage::{DataDir, LogSpec, StoreOptions, reshard};

use crate::support::*;

/// Reshards, verifies each log and appends one batch to it, then ends without closing.
fn reshard_and_append(dir: &std::path::Path, shards: u32, specs: &[LogSpec], round: u64) {
    let (dir, specs) = (dir.to_path_buf(), specs.to_vec());
    run(move || async move {
        let data = DataDir::open(&dir).await.unwrap();
        let options = options(&dir);
        let shard_of = |id: LogId| (id.0 % u64::from(shards)) as u32;
        reshard(&data, &options, &catalog(&specs), shards, shard_of).await.unwrap();
        assert_eq!(data.shards().await.unwrap(), Some(shards));
        for shard in 0..shards {
            let options = StoreOptions { shard, ..options.clone() };
            let (store, _) = open(options, &specs).await;
            for spec in specs.iter().filter(|spec| shard_of(spec.id) == shard) {
                let log = store.create_log(spec.clone()).unwrap();
                assert_eq!(log.end_offset(), Offset(round as i64), "log {}", spec.id);
                let all = read_all(&log, 1000).await;
                for (offset, bytes) in all {
                    assert!(contains(&bytes, &value(offset as u64 * 100 + spec.id.0, 700)));
                }
                append(&store, &log, &batch(&value(round * 100 + spec.id.0, 700))).await;
            }
            assert!(store.log_ids().iter().all(|id| shard_of(*id) == shard), "{:?}", store.log_ids());
        }
    });
}

#[test]
fn logs_continue_on_new_shard_after_resharding() {
    let dir = temp_dir();
    let specs: Vec<LogSpec> = (1..=13).map(spec).collect();
    for (round, shards) in [3, 3, 2, 5, 1, 4].into_iter().enumerate() {
        reshard_and_append(dir.path(), shards, &specs, round as u64);
    }
    assert!(!dir.path().join("shard-4").exists());
}

#[test]
fn interrupted_reshard_is_repeated() {
    let dir = temp_dir();
    let specs: Vec<LogSpec> = (1..=6).map(spec).collect();
    reshard_and_append(dir.path(), 3, &specs, 0);
    std::fs::write(dir.path().join("shards"), "0 3\n").unwrap();
    reshard_and_append(dir.path(), 3, &specs, 1);
}

#[test]
fn reshard_keeps_idle_logs_that_shutdown_did_not_write() {
    let dir = temp_dir();
    let large = StoreOptions {
        commit_log_bytes: 32 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        dirty_bytes: 16 << 20,
        ..options(dir.path())
    };
    let logs = storage::limits::IDLE_LOG_WRITES_MAX.default_value() + 300;
    for shards in [1_u32, 2, 1] {
        let (path, options) = (dir.path().to_path_buf(), large.clone());
        run(move || async move {
            let specs: Vec<LogSpec> = (1..=logs).map(spec).collect();
            let data = DataDir::open(&path).await.unwrap();
            let shard_of = |id: LogId| (id.0 % u64::from(shards)) as u32;
            let is_first_start = data.shards().await.unwrap().is_none();
            reshard(&data, &options, &catalog(&specs), shards, shard_of).await.unwrap();
            for shard in 0..shards {
                let (store, _) = open(StoreOptions { shard, ..options.clone() }, &specs).await;
                for spec in specs.iter().filter(|spec| shard_of(spec.id) == shard) {
                    let log = store.create_log(spec.clone()).unwrap();
                    if is_first_start {
                        stage_admitted(&store, &log, &batch(&value(spec.id.0, 50))).await;
                    }
                    assert_eq!(log.end_offset(), Offset(1), "log {}, {shards} shards", spec.id);
                }
                store.close().await.unwrap();
            }
        });
    }
}
