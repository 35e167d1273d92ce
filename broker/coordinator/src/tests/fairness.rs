//! Tests that light offset commits do not wait behind heavy writers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use broker_shard::partition::AppendOptions;
use futures_util::FutureExt as _;
use reactor::resource::ClientKey;
use reactor::resource::HoldClass;
use reactor::{Builder, Priority};
use storage::{StoreOptions, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;

use super::runtime::{WRITER, checked, commit, commit_many};
use super::world::{Join, World};
use crate::test_support::{open, partitions, partitions_with};
use crate::{Caller, Reply};

/// A record size that is large for the commit log. `HEAVY_APPENDS` of them far exceed what it admits from
/// heavy writers.
const RECORD_BYTES: usize = 300_000;
const HEAVY_APPENDS: usize = 60;

#[test]
fn light_commit_overtakes_heavy_producers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let options = StoreOptions {
            commit_log_bytes: 64 << 20,
            ring_first_file_bytes: 32 << 20,
            ring_file_bytes: 32 << 20,
            dirty_bytes: 32 << 20,
            ..StoreOptions::new(&path, 0)
        };
        let partitions = partitions_with(options, 2).await;
        let runtime = open(&partitions[0]).await;
        for round in 0..10 {
            commit_many(&runtime, 2_000, round).await;
        }
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&NewRecord { value: Some(&vec![7; RECORD_BYTES]), ..NewRecord::default() });
        let (batch, staged) = (Rc::new(checked(batch.build().unwrap())), Rc::new(Cell::new(0)));
        let append = |_| {
            let (partition, batch, staged) = (partitions[1].clone(), batch.clone(), staged.clone());
            reactor::spawn(Priority::Latency, "producer", async move {
                partition.append(&batch, AppendOptions { weight: Weight::Heavy, ..WRITER }).await.unwrap();
                staged.set(staged.get() + 1);
            })
        };
        let producers: Vec<_> = (0..HEAVY_APPENDS).map(append).collect();
        reactor::yield_now().await;
        assert!(staged.get() < HEAVY_APPENDS, "the producers should be waiting for the disk");
        commit(&runtime, &"light".into(), "t".into()).await;
        assert!(staged.get() < HEAVY_APPENDS, "the commit waited for all producers");
        for producer in producers {
            producer.await;
        }
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn only_heavy_commits_wait_for_permits() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let runtime = open(&partitions(&path, 1).await[0]).await;
        let first =
            runtime.acquire_commit_permit(Weight::Heavy, usize::MAX, HoldClass::default()).now_or_never();
        assert!(first.is_some());
        assert!(
            runtime.acquire_commit_permit(Weight::Heavy, 1, HoldClass::default()).now_or_never().is_none()
        );
        assert!(
            runtime
                .acquire_commit_permit(Weight::Light, usize::MAX, HoldClass::default())
                .now_or_never()
                .is_some()
        );
        commit(&runtime, &"light".into(), "t".into()).await;
        drop(first);
        assert!(
            runtime.acquire_commit_permit(Weight::Heavy, 1, HoldClass::default()).now_or_never().is_some()
        );
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn commits_do_not_wait_behind_large_group_record() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let options =
            StoreOptions { commit_log_bytes: 64 << 20, dirty_bytes: 8 << 20, ..StoreOptions::new(&path, 0) };
        let partition = partitions_with(options, 1).await.remove(0);
        let runtime = open(&partition).await;
        let caller = Caller { api_version: 3, ..Caller::default() };
        let join = Join::new("").version(3).request;
        let joined =
            runtime.call(|coordinator, token, now| coordinator.join(&caller, &join, token, now)).await;
        let Ok(Reply::Join(joined)) = joined else { panic!("{joined:?}") };
        let large = "a".repeat(2 << 20);
        let sync =
            World::sync_request(joined.generation_id, &joined.member_id, &[(&joined.member_id, &large)]);

        // Reserve nearly all space, as producers do when they outpace the disk.
        let reservation = partition.reserve_append(7 << 20, ClientKey::UNKNOWN).await.unwrap();
        let mut synced =
            runtime.submit(|coordinator, token, now| coordinator.sync(&caller, &sync, token, now)).unwrap();
        for _ in 0..3 {
            let committed =
                reactor::timeout(Duration::from_secs(20), commit(&runtime, &"light".into(), "t".into()))
                    .await;
            assert!(committed.is_ok(), "the commit waited behind the large record");
        }
        assert_eq!(synced.try_recv(), Ok(None), "the large record should be waiting for space");
        drop(reservation);
        let Ok(Reply::Sync(synced)) = synced.await else { panic!("no SyncGroup response for the leader") };
        assert_eq!((synced.error_code, synced.assignment.len()), (0, large.len()));
    };
    Builder::new("test").run(run).unwrap();
}
