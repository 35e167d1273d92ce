//! How much of the disk the log of a host takes.

use std::rc::Rc;
use std::time::Duration;

use reactor::Builder;
use storage::StoreOptions;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::host::{open, partitions_of};
use super::strays::append;
use crate::coordinator::group::records::batch_now;
use crate::coordinator::host::GroupHost;
use crate::coordinator::{Caller, OffsetKey, Record, Reply};
use crate::shard::partition::Partition;

const TEXT_BYTES: usize = 1_000;
/// What the manual allows a partition beside a multiple of what its groups have.
const BESIDE_BYTES: u64 = 5 << 20;

/// Of a hundred partitions from `first` on.
async fn commit_texts(host: &Rc<GroupHost>, first: i32) {
    let position = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some("x".repeat(TEXT_BYTES).into()),
        ..Default::default()
    };
    let partitions = (first..first + 100).map(position).collect();
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics,
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    let answer = host.ask(|groups, token, now| groups.commit(&caller, &request, token, now)).await;
    let Ok(Reply::OffsetCommit(answer)) = answer else { panic!("{answer:?}") };
    assert!(answer.topics[0].partitions.iter().all(|partition| partition.error_code == 0));
}

/// When no snapshot is being written.
async fn bytes_at_rest(host: &Rc<GroupHost>, partition: &Partition) -> u64 {
    while host.look(|groups, _| groups.growth.running).unwrap() {
        reactor::sleep(Duration::from_millis(1)).await;
    }
    partition.log.size_bytes()
}

fn with_partition(test: impl AsyncFnOnce(Rc<Partition>) + Send + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(dir.path(), 0);
    let run = move || async move { test(partitions_of(options, 1).await.remove(0)).await };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn the_same_positions_again_and_again_take_little_of_the_disk_however_large_segments_may_be() {
    with_partition(async |partition| {
        assert!(partition.log.config().segment_bytes > 10 * BESIDE_BYTES);
        let host = open(&partition).await;
        for round in 0..150 {
            commit_texts(&host, 0).await;
            let bytes = bytes_at_rest(&host, &partition).await;
            assert!(bytes < BESIDE_BYTES, "{bytes} bytes after {round} rounds");
        }
    });
}

#[test]
fn a_group_that_is_deleted_leaves_the_disk_though_nothing_is_committed_any_more() {
    with_partition(async |partition| {
        let host = open(&partition).await;
        for hundred in 0..80 {
            commit_texts(&host, 100 * hundred).await;
        }
        assert!(bytes_at_rest(&host, &partition).await > 8_000 * TEXT_BYTES as u64);
        host.ask(|groups, token, now| groups.delete_groups(&Caller::default(), &["g".into()], token, now))
            .await
            .unwrap();
        let bytes = bytes_at_rest(&host, &partition).await;
        assert!(bytes < BESIDE_BYTES, "{bytes} bytes");
    });
}

#[test]
fn a_log_that_an_earlier_version_has_left_long_is_shortened_unasked() {
    with_partition(async |partition| {
        let key = OffsetKey { group: "g".into(), topic: "t".into(), partition: 0 };
        let value = wire::kafka::consumer_offsets::OffsetCommitValue {
            metadata: "x".repeat(TEXT_BYTES).into(),
            commit_timestamp: reactor::wall_clock_ms(),
            ..Default::default()
        };
        let records = vec![Record::Offset(key, Some(value)); 100];
        for _ in 0..80 {
            append(&partition, batch_now(&mut &records[..], 0).unwrap()).await;
        }
        let host = open(&partition).await;
        assert!(bytes_at_rest(&host, &partition).await < 3 * TEXT_BYTES as u64);
        host.stop();
        assert_eq!(open(&partition).await.group_count(), 1);
    });
}
