//! Tests that logs move between running stores with all their state, and survive a stop at every step.

use std::path::Path;
use std::time::Duration;

use reactor::resource::ClientKey;
use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{
    Append, DataDir, HandoverError, Log, LogConfig, LogExchange, LogSpec, ReadError, ReleasedLog, Replicas,
    StageError, StorageError, Store, StoreOptions, reshard,
};
use wire::kafka::record_batch::BatchHeader;

use crate::support::*;

const ID: LogId = LogId(1);

fn replica() -> LogSpec {
    spec_with(1, LogConfig { replicas: Replicas::Several, segment_bytes: 20_000, ..LogConfig::default() })
}

/// Starts `N` shards as a broker does, with the log on shard `owner`.
async fn start<const N: usize>(dir: &Path, owner: u32) -> [Store; N] {
    let (data, specs) = (DataDir::open(dir).await.unwrap(), [replica(), spec(2)]);
    let (catalog, exchange) = (catalog(&specs), LogExchange::new(N as u32));
    let shard_of = |id: LogId| Some(if id == ID { owner } else { 0 });
    reshard(&data, &options(dir), &catalog, N as u32, |id| shard_of(id).unwrap()).await.unwrap();
    let mut stores = Vec::new();
    for shard in 0..N as u32 {
        let (store, _) = open(StoreOptions { shard, ..options(dir) }, &specs).await;
        assert!(store.offer_logs(&exchange, &shard_of).await.is_empty());
        stores.push(store);
    }
    for (shard, store) in (0..).zip(&stores) {
        store.claim_logs(&exchange, &catalog, &shard_of).await.unwrap();
        assert!(shard == owner || store.log(ID).is_none(), "shard {shard} has the log of shard {owner}");
    }
    stores.try_into().unwrap_or_else(|_| unreachable!())
}

async fn release(source: &Store) -> ReleasedLog {
    let guard = source.prepare_release(ID).await.unwrap();
    source.release(vec![guard]).await.remove(0).unwrap()
}

/// Moves log 1.
pub(crate) async fn move_log(source: &Store, target: &Store) -> Log {
    target.adopt(release(source).await).await.unwrap()
}

/// Appends `count` batches whose content depends on their offsets, and commits them.
async fn fill(store: &Store, log: &Log, count: u64) {
    for _ in 0..count {
        append(store, log, &batch(&value(log.end_offset().0 as u64, 3_000))).await;
    }
    log.advance_high_watermark(log.end_offset());
}

async fn assert_filled(log: &Log, end: i64) {
    let all = read_all(&log.with_uncommitted(), 10_000).await;
    assert!(all.iter().map(|(offset, _)| *offset).eq(0..end), "{} of {end} batches", all.len());
    assert!(all.iter().all(|(offset, bytes)| contains(bytes, &value(*offset as u64, 3_000))));
}

fn handover_files(dir: &Path) -> usize {
    let entries = reactor::fs::read_dir(dir).unwrap();
    entries.iter().filter(|entry| entry.name.to_string_lossy().starts_with("handover-")).count()
}

#[test]
fn state_moves_with_the_log() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let [source, target] = start(&path, 0).await;
        let old = source.create_log(replica()).unwrap();
        old.fence(LeaderEpoch(1));
        old.write_epoch_marker(LeaderEpoch(1)).await.unwrap();
        fill(&source, &old, 20).await;
        old.delete_records(Offset(8)).await.unwrap();
        for bytes in [producer_batch(7, 0), flagged(&batch(b"hidden")), producer_batch(7, 1)] {
            append(&source, &old, &bytes).await;
        }
        old.advance_high_watermark(Offset(22));
        old.set_retention_limit(Offset(22));
        let state = |log: &Log| {
            let offsets = [log.start_offset(), log.high_watermark(), log.end_offset(), log.retention_limit()];
            (offsets, log.epochs(), log.latest_marked_epoch(), log.flagged_offsets(), log.size_bytes())
        };
        let (before, batches) = (state(&old), read_all(&old.with_uncommitted(), 10_000).await);
        let producer_bytes = source.stats().producer_bytes;

        let new = move_log(&source, &target).await;
        old.fence(LeaderEpoch(2));
        assert_eq!((state(&new), new.config()), (before, old.config()));
        assert_eq!(read_all(&new.with_uncommitted(), 10_000).await, batches);
        assert_eq!((source.stats().producer_bytes, target.stats().producer_bytes), (0, producer_bytes));
        for (sequence, offset, is_duplicate) in [(0, 20, true), (1, 22, true), (2, 23, false)] {
            let staged = append(&target, &new, &producer_batch(7, sequence)).await;
            assert_eq!((staged.base_offset.0, staged.duplicate_timestamp.is_some()), (offset, is_duplicate));
        }
    });
}

#[test]
fn producer_keeps_its_client() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let [source, target] = start(&path, 0).await;
        let send = |log: &Log, crc, client| {
            let bytes = producer_batch(7, 0);
            let header = BatchHeader::parse(&bytes).unwrap();
            // Another CRC stands for other records.
            let client_header = &BatchHeader { crc, ..header };
            let client = ClientKey::new([client; 3]);
            log.try_append(Append { client, client_header, ..Append::new(&bytes, &header) }, LEADER)
        };
        send(&source.create_log(replica()).unwrap(), 1, 1).unwrap();
        let log = move_log(&source, &target).await;
        assert_eq!(send(&log, 2, 2).unwrap_err(), StageError::ConflictingRecords);
        assert!(send(&log, 2, 1).unwrap().duplicate_timestamp.is_some());
    });
}

#[test]
fn old_handle_rejects_changes_and_keeps_returned_parts() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let [source, target] = start(&path, 0).await;
        let old = source.create_log(replica()).unwrap();
        fill(&source, &old, 200).await;
        source.checkpoint().await.unwrap();
        let read = old.read(Offset(0), 10_000, Offset::MAX).await.unwrap();
        let unacknowledged = stage(&old, &batch(&value(200, 3_000))).unwrap();
        let new = move_log(&source, &target).await;

        old.wait_durable(unacknowledged.ticket).await.unwrap();
        assert!(old.is_gone() && old.flushed_offset() == Offset(201));
        assert_eq!(stage(&old, &batch(b"late")).unwrap_err(), StageError::Gone);
        assert!(matches!(old.delete_records(Offset(9)).await, Err(StorageError::Gone)));
        assert!(matches!(old.truncate(Offset(9), LeaderEpoch(1)).await, Err(StorageError::Gone)));
        assert!(matches!(old.write_epoch_marker(LeaderEpoch(2)).await, Err(StorageError::Gone)));
        assert!(matches!(old.read(Offset(0), 100, Offset::MAX).await, Err(ReadError::Gone)));
        assert!(!source.is_unused(ID) && source.create_log(replica()).is_err());
        let reread = new.reread(read.at.unwrap(), 0, read.bytes).await.unwrap();
        assert_eq!(read.into_bytes().await.unwrap(), reread.into_bytes().await.unwrap());
        assert_filled(&new, 201).await;
    });
}

#[test]
fn log_is_whole_after_power_cut_at_every_step() {
    for (steps, owner, restart_shards) in
        (0..6).flat_map(|steps| [(steps, 0, 2), (steps, 1, 2), (steps, 2, 3)])
    {
        let simulation = Simulation::new(Options::new(steps));
        let machine = simulation.machine(u64::MAX, None);
        run_on(&simulation, machine, move || async move {
            let [source, target] = start(Path::new("/data"), 0).await;
            let old = source.create_log(replica()).unwrap();
            fill(&source, &old, 10).await;
            let guard = source.prepare_release(ID).await.unwrap();
            fill(&source, &old, 10).await;
            if steps < 1 {
                return;
            }
            let released = source.release(vec![guard]).await.remove(0).unwrap();
            if steps < 2 {
                return;
            }
            let new = target.adopt(released).await.unwrap();
            if steps >= 3 {
                fill(&target, &new, 10).await;
            }
            match steps {
                4 => source.checkpoint().await.unwrap(),
                5 => target.checkpoint().await.unwrap(),
                _ => {}
            }
        });
        simulation.power_cut(machine);
        run_on(&simulation, machine, move || async move {
            let dir = Path::new("/data");
            let stores: Vec<Store> = if restart_shards == 2 {
                start::<2>(dir, owner).await.into()
            } else {
                start::<3>(dir, owner).await.into()
            };
            assert_filled(&stores[owner as usize].log(ID).unwrap(), if steps >= 3 { 30 } else { 20 }).await;
            reactor::sleep(Duration::from_secs(5)).await;
            assert_eq!(handover_files(dir), 0);
        });
    }
}

#[test]
fn entries_from_before_a_round_trip_are_not_replayed() {
    for is_checkpointed in [false, true] {
        let dir = temp_dir();
        let (path, restart_path) = (dir.path().to_path_buf(), dir.path().to_path_buf());
        run(move || async move {
            let [first, second] = start(&path, 0).await;
            // This log keeps the commits from being reclaimed.
            append(&first, &first.create_log(spec(2)).unwrap(), &batch(b"pin")).await;
            let log = first.create_log(replica()).unwrap();
            fill(&first, &log, 5).await;
            append(&first, &log, &batch(b"truncated later")).await;
            let log = move_log(&first, &second).await;
            log.truncate(Offset(5), LeaderEpoch(1)).await.unwrap();
            fill(&second, &log, 3).await;
            let log = move_log(&second, &first).await;
            fill(&first, &log, 2).await;
            while is_checkpointed && handover_files(&path) > 0 {
                reactor::sleep(Duration::from_millis(20)).await;
            }
        });
        run(move || async move {
            let [first, _second] = start(&restart_path, 0).await;
            assert_filled(&first.log(ID).unwrap(), 10).await;
        });
    }
}

#[test]
fn release_and_adoption_do_not_wait_for_maintenance() {
    let simulation = Simulation::new(Options::new(1));
    run_on(&simulation, simulation.machine(u64::MAX, None), || async {
        let [source, target] = start(Path::new("/data"), 0).await;
        let old = source.create_log(replica()).unwrap();
        let guard = source.prepare_release(ID).await.unwrap();
        // A frozen store holds the maintenance lock, like one that writes a long checkpoint.
        let _locks = (source.freeze().await.unwrap(), target.freeze().await.unwrap());
        fill(&source, &old, 1).await;
        let released = source.release(vec![guard]).await.remove(0).unwrap();
        let new = target.adopt(released).await.unwrap();
        fill(&target, &new, 1).await;
        assert_filled(&new, 2).await;
    });
}

#[test]
fn log_continues_on_source_if_handover_file_fails() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    // The first sync is that of the blank file.
    simulation
        .fail(machine, Fault { on: FaultOp::Sync, path: "handover-".into(), errno: 28, after: 1, times: 1 });
    run_on(&simulation, machine, || async {
        let [source, _target] = start(Path::new("/data"), 0).await;
        let log = source.create_log(replica()).unwrap();
        fill(&source, &log, 10).await;
        let guard = source.prepare_release(ID).await.unwrap();
        let failed = source.release(vec![guard]).await.remove(0);
        assert!(matches!(failed, Err(HandoverError::Storage(error)) if error.is_no_space()));
        fill(&source, &log, 10).await;
        source.checkpoint().await.unwrap();
    });
    simulation.kill(machine);
    run_on(&simulation, machine, || async {
        let [_source, target] = start(Path::new("/data"), 1).await;
        assert_filled(&target.log(ID).unwrap(), 20).await;
    });
}

#[test]
fn source_adopts_log_that_target_rejects() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let [source, target] = start(&path, 0).await;
        fill(&source, &source.create_log(replica()).unwrap(), 3).await;
        target.check_room().unwrap();
        target.poison("the disk has failed");
        assert!(target.check_room().is_err());
        let Err((released, error)) = target.adopt(release(&source).await).await else { panic!("adopted") };
        assert!(matches!(error, HandoverError::Storage(StorageError::Poisoned(_))));
        let log = source.adopt(released).await.unwrap();
        fill(&source, &log, 3).await;
        assert_filled(&log, 6).await;
    });
}

#[test]
fn memory_log_and_prepared_log_cannot_be_prepared() {
    let dir = temp_dir();
    let path = dir.path().to_path_buf();
    run(move || async move {
        let [store] = start(&path, 0).await;
        store.create_log(spec_with(2, LogConfig { is_in_memory: true, ..LogConfig::default() })).unwrap();
        assert!(matches!(store.prepare_release(LogId(2)).await, Err(HandoverError::InMemory)));
        store.create_log(replica()).unwrap();
        let guard = store.prepare_release(ID).await.unwrap();
        assert!(matches!(store.prepare_release(ID).await, Err(HandoverError::AlreadyMoving)));
        drop(guard);
        store.prepare_release(ID).await.unwrap();
    });
}

#[test]
fn frozen_stores_need_no_handover_file() {
    let dir = temp_dir();
    let (path, restart_path) = (dir.path().to_path_buf(), dir.path().to_path_buf());
    run(move || async move {
        let [source, target] = start(&path, 0).await;
        fill(&source, &source.create_log(replica()).unwrap(), 3).await;
        move_log(&source, &target).await;
        assert_eq!(handover_files(&path), 1);
        let _frozen = (source.freeze().await.unwrap(), target.freeze().await.unwrap());
        assert_eq!(handover_files(&path), 0);
    });
    run(move || async move {
        let [_source, target] = start(&restart_path, 1).await;
        assert_filled(&target.log(ID).unwrap(), 3).await;
    });
}

#[test]
fn rebalance_copies_log_that_no_shard_has_adopted() {
    let dir = temp_dir();
    let paths = [dir.path().join("first"), dir.path().join("second")];
    let first = paths[0].clone();
    run(move || async move {
        let [source, _target] = start(&first, 0).await;
        fill(&source, &source.create_log(replica()).unwrap(), 9).await;
        drop(release(&source).await);
    });
    run(move || async move {
        let (data, specs) = (DataDir::open(&paths[0]).await.unwrap(), [replica()]);
        storage::rebalance(data, &paths, &[], &options(&paths[0]), &catalog(&specs), |_| Some(1))
            .await
            .unwrap();
        assert_eq!(handover_files(&paths[0]), 0);
        let (store, _) = open(options(&paths[1]), &specs).await;
        assert_filled(&store.log(ID).unwrap(), 9).await;
    });
}
