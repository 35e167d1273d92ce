//! Who commits much, and who does not wait for it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use reactor::{Builder, Priority};
use storage::fair_line::Keeps;
use storage::{Origin, StoreOptions, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;

use super::host::{commit, commit_many, open, partitions, partitions_of};
use super::strays::{WRITER, checked};
use super::world::{Join, World};
use crate::coordinator::{Caller, Reply};
use crate::shard::partition::Appender;

/// Much in a commit log, and many times what it lets wait with a heavy append.
const RECORD_BYTES: usize = 300_000;
const HEAVY: usize = 60;

#[test]
fn a_small_commit_passes_heavy_producers_whatever_others_have_committed_to_its_partition() {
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
        let partitions = partitions_of(options, 2).await;
        let host = open(&partitions[0]).await;
        for round in 0..10 {
            commit_many(&host, 2_000, round).await;
        }
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&NewRecord { value: Some(&vec![7; RECORD_BYTES]), ..NewRecord::default() });
        let (batch, staged) = (Rc::new(checked(batch.build().unwrap())), Rc::new(Cell::new(0)));
        let append = |_| {
            let (partition, batch, staged) = (partitions[1].clone(), batch.clone(), staged.clone());
            reactor::spawn(Priority::Latency, "producer", async move {
                partition.append(&batch, Appender { weight: Weight::Heavy, ..WRITER }).await.unwrap();
                staged.set(staged.get() + 1);
            })
        };
        let producers: Vec<_> = (0..HEAVY).map(append).collect();
        reactor::yield_now().await;
        assert!(staged.get() < HEAVY, "they wait for the disk");
        commit(&host, &"light".into(), "t".into()).await;
        assert!(staged.get() < HEAVY, "it waited for all of them");
        for producer in producers {
            producer.await;
        }
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn who_commits_much_waits_for_others_who_do_and_nobody_else_does() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let host = open(&partitions(&path, 1).await[0]).await;
        let first = host.turn(Weight::Heavy, usize::MAX, Keeps::default()).now_or_never();
        assert!(first.is_some());
        assert!(host.turn(Weight::Heavy, 1, Keeps::default()).now_or_never().is_none());
        assert!(host.turn(Weight::Light, usize::MAX, Keeps::default()).now_or_never().is_some());
        commit(&host, &"light".into(), "t".into()).await;
        drop(first);
        assert!(host.turn(Weight::Heavy, 1, Keeps::default()).now_or_never().is_some());
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn positions_do_not_wait_with_the_large_record_of_another_group() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let options =
            StoreOptions { commit_log_bytes: 64 << 20, dirty_bytes: 8 << 20, ..StoreOptions::new(&path, 0) };
        let partition = partitions_of(options, 1).await.remove(0);
        let host = open(&partition).await;
        let caller = Caller { api_version: 3, ..Caller::default() };
        let join = Join::new("").version(3).request;
        let joined = host.ask(|groups, token, now| groups.join(&caller, &join, token, now)).await;
        let Ok(Reply::Join(joined)) = joined else { panic!("{joined:?}") };
        let much = "a".repeat(2 << 20);
        let sync =
            World::sync_request(joined.generation_id, &joined.member_id, &[(&joined.member_id, &much)]);

        // As producers do who bring more than the disk takes.
        let all_room = partition.promise(7 << 20, Origin::UNKNOWN).await.unwrap();
        let mut synced = host.begin(|groups, token, now| groups.sync(&caller, &sync, token, now)).unwrap();
        for _ in 0..3 {
            let committed =
                reactor::timeout(Duration::from_secs(20), commit(&host, &"light".into(), "t".into())).await;
            assert!(committed.is_ok(), "it waits behind the large record");
        }
        assert_eq!(synced.try_recv(), Ok(None), "the large record waits for room");
        drop(all_room);
        let Ok(Reply::Sync(synced)) = synced.await else { panic!("no answer to the leader") };
        assert_eq!((synced.error_code, synced.assignment.len()), (0, much.len()));
    };
    Builder::new("test").run(run).unwrap();
}
