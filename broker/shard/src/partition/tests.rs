//! Tests of a partition. The tests stand in for its followers by advancing the high watermark themselves.

use std::pin::pin;

use broker_config::Settings;
use broker_config::topic_config::{Layers, Overrides};
use futures_util::FutureExt as _;
use storage::types::LogId;
use storage::{Catalog, DirectIo, LogSpec, Replicas, StoreOptions};
use wire::kafka::Uuid;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

use super::*;

fn leader(epoch: i32) -> Leadership {
    Leadership { role: Role::Leader, epoch: LeaderEpoch(epoch) }
}

fn with_partition<Fut: Future<Output = ()> + 'static>(test: impl FnOnce(Partition) -> Fut + 'static) {
    with_log_config(LogConfig { replicas: Replicas::Several, ..LogConfig::default() }, test);
}

fn with_log_config<Fut: Future<Output = ()> + 'static>(
    config: LogConfig,
    test: impl FnOnce(Partition) -> Fut + 'static,
) {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { free_bytes_min: 0, direct: DirectIo::Off, ..StoreOptions::new(dir.path(), 0) };
    let run = move || async move {
        let (store, _) = Store::open(options, &Catalog::default()).await.unwrap();
        let log = store.create_log(LogSpec { id: LogId(1), name: "orders-0".to_owned(), config }).unwrap();
        let (none, started) = (Overrides::new(), Settings::default());
        let config =
            Layers { topic: &none, node: &none, cluster: &none, startup: &started }.resolve().unwrap();
        let id = PartitionId { topic: Uuid([1; 16]), index: 0 };
        test(Partition::new(id, store, log, Arc::new(config), leader(1))).await;
    };
    reactor::Builder::new("test").run(run).unwrap();
}

/// Appends one record and waits until it is durable locally.
async fn append(partition: &Partition, acks: Acks) -> Result<AppendHandle, AppendError> {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { value: Some(b"v"), ..NewRecord::default() });
    let bytes = batch.build().unwrap();
    let header = BatchHeader::parse(&bytes).unwrap();
    let options = AppendOptions::new(ClientKey::UNKNOWN, Weight::Light, acks, Purpose::Data);
    let appended = partition.append(&PreparedBatch::internal(bytes, header), options).await?;
    partition.log.wait_durable(appended.ticket).await.unwrap();
    Ok(appended)
}

async fn read(partition: &Partition, current_leader_epoch: i32) -> ReadOutcome {
    let (id, reader) = (partition.id, ClientKey::UNKNOWN);
    let spec = ReadSpec {
        includes_hidden: false,
        isolation: super::Isolation::Uncommitted,
        rack_replica: RackReplica::None,
        id,
        fetch_offset: 0,
        current_leader_epoch,
        last_fetched_epoch: -1,
        bytes_max: 1 << 20,
        reader,
    };
    partition.read(&spec, spec.bytes_max).await
}

#[test]
fn acks_all_and_reads_wait_for_high_watermark_but_acks_1_does_not() {
    with_partition(|partition| async move {
        let acks_1 = append(&partition, Acks::Leader).await.unwrap();
        assert!(partition.is_acknowledged(acks_1) && partition.wait_for_acks(acks_1).await.is_ok());
        let acks_all = append(&partition, Acks::All).await.unwrap();
        let mut waiting = pin!(partition.wait_for_acks(acks_all));
        let uncommitted = read(&partition, 1).await;
        assert_eq!(
            (uncommitted.error, uncommitted.high_watermark, uncommitted.bytes),
            (ErrorCode::None, 0, 0)
        );
        partition.advance_high_watermark(Offset(1));
        assert!((&mut waiting).now_or_never().is_none() && !partition.is_acknowledged(acks_all));
        let first = read(&partition, 1).await.bytes;
        partition.advance_high_watermark(Offset(2));
        waiting.await.unwrap();
        assert!(first > 0 && read(&partition, 1).await.bytes == 2 * first);
    });
}

#[test]
fn append_is_not_acknowledged_by_high_watermark_of_later_epoch() {
    with_partition(|partition| async move {
        let truncated = append(&partition, Acks::All).await.unwrap();
        let mut waiting = pin!(partition.wait_for_acks(truncated));
        assert!((&mut waiting).now_or_never().is_none());
        partition.set_leadership(Leadership { role: Role::Follower, epoch: LeaderEpoch(2) });
        partition.log.truncate(Offset::ZERO, LeaderEpoch(2)).await.unwrap();
        partition.set_leadership(leader(3));
        assert_eq!(append(&partition, Acks::All).await.unwrap().base_offset, truncated.base_offset);
        partition.advance_high_watermark(Offset(1));
        assert!(matches!(waiting.await, Err(AppendError::NotLeader)));
        assert!(matches!(partition.wait_for_acks(truncated).await, Err(AppendError::NotLeader)));
    });
}

#[test]
fn append_to_memory_log_is_acknowledged_in_later_epoch_until_the_replica_is_removed() {
    with_log_config(LogConfig { is_in_memory: true, ..LogConfig::default() }, |partition| async move {
        let stored = append(&partition, Acks::All).await.unwrap();
        partition.set_leadership(leader(2));
        partition.wait_for_acks(stored).await.unwrap();
        let next = append(&partition, Acks::All).await.unwrap();
        assert_eq!(next.base_offset.0, stored.base_offset.0 + 1);
        partition.set_leadership(Leadership { role: Role::Removed, ..leader(2) });
        assert!(matches!(partition.wait_for_acks(next).await, Err(AppendError::NotLeader)));
    });
}

#[test]
fn follower_rejects_appends_and_reads() {
    with_partition(|partition| async move {
        partition.set_leadership(Leadership { role: Role::Follower, epoch: LeaderEpoch(2) });
        assert!(matches!(append(&partition, Acks::All).await, Err(AppendError::NotLeader)));
        assert_eq!(read(&partition, -1).await.error, ErrorCode::NotLeaderOrFollower);
        assert_eq!(read(&partition, 1).await.error, ErrorCode::FencedLeaderEpoch);
        assert_eq!(read(&partition, 3).await.error, ErrorCode::UnknownLeaderEpoch);
    });
}

#[test]
fn epoch_end_offset_is_not_capped_by_lagging_high_watermark() {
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
fn epoch_without_records_resolves_to_previous_epoch() {
    with_partition(|partition| async move {
        append(&partition, Acks::Leader).await.unwrap();
        partition.set_leadership(leader(3));
        assert_eq!(
            [-1, 2, 3, 4].map(|epoch| partition.epoch_end(epoch)),
            [(-1, -1), (1, 1), (3, 1), (-1, -1)]
        );
    });
}

#[test]
fn repeated_transfer_succeeds_only_once_its_original_is_committed() {
    with_partition(|partition| async move {
        let transfer = async |epoch, values: &[&[u8]]| {
            let mut batch =
                BatchBuilder::new(Codec::None).producer(Producer { id: 5, epoch, base_sequence: 0 });
            for value in values {
                batch.push(&NewRecord { value: Some(value), ..NewRecord::default() });
            }
            let bytes = batch.build().unwrap();
            let header = BatchHeader::parse(&bytes).unwrap();
            let batch = PreparedBatch::internal(bytes, header);
            let (client_key, weight) = (ClientKey::UNKNOWN, Weight::Light);
            let options = AppendOptions::new(client_key, weight, Acks::All, Purpose::Data);
            partition.append_once(&batch, options).await.unwrap().is_some()
        };
        // The original is followed by a rebuilt batch, a shorter one and one of an earlier epoch.
        let attempts: [(i16, &[&[u8]]); 4] =
            [(1, &[b"a", b"b"]), (1, &[b"c", b"d"]), (1, &[b"a"]), (0, &[b"e"])];
        let mut waiting = attempts.map(|(epoch, values)| Box::pin(transfer(epoch, values)));
        for attempt in &mut waiting {
            assert!(attempt.now_or_never().is_none());
            partition.log.wait_flushed_above(Offset(1)).await.unwrap();
            assert!(attempt.now_or_never().is_none());
        }
        partition.advance_high_watermark(Offset(2));
        assert_eq!(futures_util::future::join_all(waiting).await, [true, false, false, false]);
        assert_eq!(partition.log.end_offset(), Offset(2));
    });
}
