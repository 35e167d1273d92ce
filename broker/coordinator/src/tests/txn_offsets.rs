//! Tests of pending transactional offsets and of applying them on commit.

use std::pin::pin;

use broker_shard::transactions::{Marker, MarkerResult, Stamp, TxnProducer};
use futures_util::FutureExt;
use futures_util::future::join_all;
use reactor::Builder;
use storage::StoreOptions;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use crate::limits::HEAVY_COMMIT_BYTES_MAX;
use crate::runtime::GroupRuntime;
use crate::runtimes::Shared;
use crate::test_support::{open, partitions_with, wait_until_serving};
use crate::{Caller, GroupPolicy};

const WRITERS: i64 = 40;

fn commit_request(writer: i64) -> OffsetCommitRequest {
    let partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some("x".repeat(4_000).into()),
        ..Default::default()
    };
    let topics = vec![OffsetCommitRequestTopic {
        name: "t".into(),
        partitions: (0..50).map(partition).collect(),
        ..Default::default()
    }];
    OffsetCommitRequest {
        group_id: writer.to_string().into(),
        generation_id_or_member_epoch: -1,
        topics,
        ..Default::default()
    }
}

#[test]
fn repeated_txn_offsets_keep_newest_in_any_replay_order() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move {
        let runtime = open(&partitions_with(options, 1).await.remove(0)).await;
        let result = runtime.with_coordinator(|coordinator, now| {
            let [old, new, rejected] = [(); 3].map(|()| {
                coordinator.prepare_txn_offsets(1, &Caller::default(), &commit_request(1), now).unwrap().1
            });
            coordinator.supersede_txn_offsets(1, &old);
            coordinator.supersede_txn_offsets(1, &new);
            coordinator.release_txn_offsets(1, rejected.len());
            for replayed in [&old, &new, &old, &new] {
                coordinator.restore_txn_offsets(2, replayed);
            }
            for producer in [1, 2] {
                let mut ranks = 0..i64::MAX;
                let all: Vec<_> =
                    (0..200).flat_map(|_| coordinator.next_txn_offsets(producer, &mut ranks)).collect();
                assert!(all == new, "{}", all.len());
            }
        });
        result.unwrap();
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn concurrent_txn_commits_keep_append_queue_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move {
        let shared = Shared::new(GroupPolicy::default(), 1 << 30, None);
        shared.on_listening();
        let runtime = GroupRuntime::start(partitions_with(options, 1).await.remove(0), shared.clone(), None);
        wait_until_serving(&runtime).await;
        let end = |id| {
            runtime
                .with_coordinator(|coordinator, now| {
                    coordinator.prepare_txn_offsets(id, &Caller::default(), &commit_request(id), now)
                })
                .unwrap()
                .unwrap();
            runtime.write_marker(
                Marker {
                    producer: TxnProducer { id, epoch: 0 },
                    is_commit: true,
                    coordinator_epoch: 0,
                    stamp: Stamp(1),
                },
                None,
            )
        };
        let (mut commits, mut peak) = (pin!(join_all((0..WRITERS).map(end))), 0);
        let marked = loop {
            peak = peak.max(shared.memory.pending.used());
            match commits.as_mut().now_or_never() {
                Some(marked) => break marked,
                None => reactor::yield_now().await,
            }
        };
        assert_eq!(marked, [MarkerResult::Committed; WRITERS as usize]);
        assert!((1..=HEAVY_COMMIT_BYTES_MAX).contains(&peak), "{peak}");
    };
    Builder::new("test").run(run).unwrap();
}
