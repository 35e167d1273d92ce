//! Tests of the disk usage of a group coordinator's log.

use std::rc::Rc;
use std::time::Duration;

use broker_shard::partition::Partition;
use reactor::Builder;
use storage::StoreOptions;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::runtime::append;
use crate::group::records::batch_now;
use crate::runtime::GroupRuntime;
use crate::test_support::{open, partitions_with};
use crate::{Caller, OffsetKey, Record, Reply};

const METADATA_BYTES: usize = 1_000;
/// The documented disk overhead of a partition, in addition to a multiple of its live data.
const OVERHEAD_BYTES: u64 = 5 << 20;

/// Commits offsets with large metadata for 100 partitions, starting at `first`.
async fn commit_with_metadata(runtime: &Rc<GroupRuntime>, first: i32) {
    let partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some("x".repeat(METADATA_BYTES).into()),
        ..Default::default()
    };
    let partitions = (first..first + 100).map(partition).collect();
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics,
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    let response =
        runtime.call(|coordinator, token, now| coordinator.commit(&caller, &request, token, now)).await;
    let Ok(Reply::OffsetCommit(response)) = response else { panic!("{response:?}") };
    assert!(response.topics[0].partitions.iter().all(|partition| partition.error_code == 0));
}

/// Waits until no snapshot is running and returns the size of the log.
async fn idle_log_bytes(runtime: &Rc<GroupRuntime>, partition: &Partition) -> u64 {
    while runtime.with_coordinator(|coordinator, _| coordinator.growth.running).unwrap() {
        reactor::sleep(Duration::from_millis(1)).await;
    }
    partition.log.size_bytes()
}

fn with_partition(test: impl AsyncFnOnce(Rc<Partition>) + Send + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move { test(partitions_with(options, 1).await.remove(0)).await };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn repeated_commits_use_little_disk_despite_large_segments() {
    with_partition(async |partition| {
        assert!(partition.log.config().segment_bytes > 10 * OVERHEAD_BYTES);
        let runtime = open(&partition).await;
        for round in 0..150 {
            commit_with_metadata(&runtime, 0).await;
            let bytes = idle_log_bytes(&runtime, &partition).await;
            assert!(bytes < OVERHEAD_BYTES, "{bytes} bytes after {round} rounds");
        }
    });
}

#[test]
fn deleted_group_frees_disk_without_further_commits() {
    with_partition(async |partition| {
        let runtime = open(&partition).await;
        for hundred in 0..80 {
            commit_with_metadata(&runtime, 100 * hundred).await;
        }
        assert!(idle_log_bytes(&runtime, &partition).await > 8_000 * METADATA_BYTES as u64);
        runtime
            .call(|coordinator, token, now| {
                coordinator.delete_groups(&Caller::default(), &["g".into()], token, now)
            })
            .await
            .unwrap();
        let bytes = idle_log_bytes(&runtime, &partition).await;
        assert!(bytes < OVERHEAD_BYTES, "{bytes} bytes");
    });
}

#[test]
fn oversized_log_is_trimmed_after_load() {
    with_partition(async |partition| {
        let key = OffsetKey { group: "g".into(), topic: "t".into(), partition: 0 };
        let value = wire::kafka::consumer_offsets::OffsetCommitValue {
            metadata: "x".repeat(METADATA_BYTES).into(),
            commit_timestamp: reactor::wall_clock_ms(),
            ..Default::default()
        };
        let records = vec![Record::Offset(key, Some(value)); 100];
        for _ in 0..80 {
            append(&partition, batch_now(&mut &records[..], 0).unwrap()).await;
        }
        let runtime = open(&partition).await;
        assert!(idle_log_bytes(&runtime, &partition).await < 3 * METADATA_BYTES as u64);
        runtime.stop();
        assert_eq!(open(&partition).await.group_count(), 1);
    });
}
