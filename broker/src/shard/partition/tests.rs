//! A partition with other replicas, of which these tests play the part.

use std::pin::pin;

use futures_util::FutureExt as _;
use storage::types::LogId;
use storage::{Catalog, Direct, LogSpec, Replicas, StoreOptions};
use wire::kafka::Uuid;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

use super::*;
use crate::config::Settings;
use crate::config::topic_config::{Layers, Overrides};

fn leader(epoch: i32) -> Leadership {
    Leadership { role: Role::Leader, epoch: LeaderEpoch(epoch) }
}

fn with_partition<Fut: Future<Output = ()> + 'static>(test: impl FnOnce(Partition) -> Fut + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { free_bytes_min: 0, direct: Direct::Off, ..StoreOptions::new(dir.path(), 0) };
    let run = move || async move {
        let (store, _) = Store::open(options, &Catalog::default()).await.unwrap();
        let config = LogConfig { replicas: Replicas::Several, ..LogConfig::default() };
        let log = store.create_log(LogSpec { id: LogId(1), name: "orders-0".to_owned(), config }).unwrap();
        let (none, started) = (Overrides::new(), Settings::default());
        let config =
            Layers { topic: &none, node: &none, cluster: &none, started: &started }.resolve().unwrap();
        let id = PartitionId { topic: Uuid([1; 16]), index: 0 };
        test(Partition::new(id, store, log, Arc::new(config), leader(1))).await;
    };
    reactor::Builder::new("test").run(run).unwrap();
}

/// Appends one record, and waits until it is on this disk.
async fn append(partition: &Partition, acks: Acks) -> Result<Appended, AppendError> {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { value: Some(b"v"), ..NewRecord::default() });
    let bytes = batch.build().unwrap();
    let header = BatchHeader::parse(&bytes).unwrap();
    let by = Appender { origin: Origin::UNKNOWN, weight: Weight::Light, acks, purpose: Purpose::Data };
    let appended = partition.append(&Checked { bytes, header, sent: header, append_time_ms: -1 }, by).await?;
    partition.log.durable(appended.ticket).await.unwrap();
    Ok(appended)
}

async fn read(partition: &Partition, current_leader_epoch: i32) -> ReadOutcome {
    let (id, reader) = (partition.id, Origin::UNKNOWN);
    let spec = ReadSpec {
        isolation: super::Isolation::Uncommitted,
        near: Near::None,
        id,
        from: 0,
        current_leader_epoch,
        last_fetched_epoch: -1,
        bytes_max: 1 << 20,
        reader,
    };
    partition.read(&spec, spec.bytes_max).await
}

#[test]
fn acks_all_and_consumers_wait_for_the_high_watermark_and_acks_1_for_the_disk() {
    with_partition(|partition| async move {
        let own = append(&partition, Acks::Leader).await.unwrap();
        assert!(partition.is_acknowledged(own) && partition.acknowledged(own).await.is_ok());
        let all = append(&partition, Acks::All).await.unwrap();
        let mut waiting = pin!(partition.acknowledged(all));
        let unseen = read(&partition, 1).await;
        assert_eq!((unseen.error, unseen.high_watermark, unseen.bytes), (ErrorCode::None, 0, 0));
        partition.advance_high_watermark(Offset(1));
        assert!((&mut waiting).now_or_never().is_none() && !partition.is_acknowledged(all));
        let first = read(&partition, 1).await.bytes;
        partition.advance_high_watermark(Offset(2));
        waiting.await.unwrap();
        assert!(first > 0 && read(&partition, 1).await.bytes == 2 * first);
    });
}

#[test]
fn who_waits_in_one_epoch_is_not_acknowledged_by_the_watermark_of_another() {
    with_partition(|partition| async move {
        let cut = append(&partition, Acks::All).await.unwrap();
        let mut waiting = pin!(partition.acknowledged(cut));
        assert!((&mut waiting).now_or_never().is_none());
        partition.set_leadership(Leadership { role: Role::Follower, epoch: LeaderEpoch(2) });
        partition.log.truncate(Offset::ZERO, LeaderEpoch(2)).await.unwrap();
        partition.set_leadership(leader(3));
        assert_eq!(append(&partition, Acks::All).await.unwrap().base_offset, cut.base_offset);
        partition.advance_high_watermark(Offset(1));
        assert!(matches!(waiting.await, Err(AppendError::NotLeader)));
        assert!(matches!(partition.acknowledged(cut).await, Err(AppendError::NotLeader)));
    });
}

#[test]
fn a_follower_serves_no_client() {
    with_partition(|partition| async move {
        partition.set_leadership(Leadership { role: Role::Follower, epoch: LeaderEpoch(2) });
        assert!(matches!(append(&partition, Acks::All).await, Err(AppendError::NotLeader)));
        assert_eq!(read(&partition, -1).await.error, ErrorCode::NotLeaderOrFollower);
        assert_eq!(read(&partition, 1).await.error, ErrorCode::FencedLeaderEpoch);
        assert_eq!(read(&partition, 3).await.error, ErrorCode::UnknownLeaderEpoch);
    });
}

#[test]
fn a_new_leader_whose_watermark_is_behind_tells_no_consumer_that_its_log_was_cut() {
    with_partition(|partition| async move {
        append(&partition, Acks::Leader).await.unwrap();
        partition.set_leadership(leader(2));
        append(&partition, Acks::Leader).await.unwrap();
        assert_eq!(
            (partition.high_watermark(), partition.epoch_end(1), partition.epoch_end(2)),
            (0, (1, 1), (2, 2))
        );
    });
}

#[test]
fn an_epoch_of_which_the_leader_has_nothing_ends_with_the_one_before() {
    with_partition(|partition| async move {
        append(&partition, Acks::Leader).await.unwrap();
        partition.set_leadership(leader(3));
        assert_eq!(
            [-1, 2, 3, 4].map(|epoch| partition.epoch_end(epoch)),
            [(-1, -1), (1, 1), (3, 1), (-1, -1)]
        );
    });
}
