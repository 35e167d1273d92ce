//! Fixtures that run a group runtime on a real log, shared with the tests of other crates.
#![allow(clippy::unwrap_used, reason = "test fixtures should panic on unexpected errors")]

use std::rc::Rc;
use std::sync::Arc;

use broker_config::Settings;
use broker_config::ids::{NodeId, ShardId};
use broker_config::memory::MemoryScale;
use broker_config::topic_config::{Layers, Overrides};
use broker_metadata::image::{LocalContext, MetadataImage};
use broker_metadata::records;
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Partition, Role};
use broker_shard::shard::Shard;
use storage::types::{LeaderEpoch, LogId};
use storage::{Catalog, DirectIo, LogConfig, LogSpec, Store, StoreOptions};
use wire::kafka::Uuid;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use crate::GroupPolicy;
use crate::runtime::GroupRuntime;
use crate::runtimes::Shared;

/// Creates partitions whose maximum batch size is two fifths of their commit log: 475,136 bytes.
pub async fn partitions(dir: &std::path::Path, count: i32) -> Vec<Rc<Partition>> {
    partitions_with(small_commit_log(dir), count).await
}

/// Opens and closes the store, so that all data in the commit log is written back to segments.
pub async fn write_back(dir: &std::path::Path, count: i32) {
    let (store, _) = open_store(small_commit_log(dir), count).await;
    store.close().await.unwrap();
}

fn small_commit_log(dir: &std::path::Path) -> StoreOptions {
    StoreOptions {
        commit_log_bytes: (72 << 10) + 17 * (64 << 10),
        ring_first_file_bytes: 72 << 10,
        ring_file_bytes: 64 << 10,
        ..StoreOptions::new(dir, 0)
    }
}

async fn open_store(options: StoreOptions, count: i32) -> (Store, Vec<LogSpec>) {
    let spec = |index: i32| {
        let name = format!("__consumer_offsets-{index}");
        LogSpec { id: LogId(index as u64 + 1), name, config: LogConfig::default() }
    };
    let specs: Vec<LogSpec> = (0..count).map(spec).collect();
    let live = specs.iter().map(|spec| (spec.id, spec.clone())).collect();
    let catalog = Catalog { live, issued_max: LogId(count as u64) };
    let options = StoreOptions { free_bytes_min: 0, direct: DirectIo::Off, ..options };
    let (store, _) = Store::open(options, &catalog).await.unwrap();
    (store, specs)
}

/// Creates partitions in a new store with the given options.
pub async fn partitions_with(options: StoreOptions, count: i32) -> Vec<Rc<Partition>> {
    let (store, specs) = open_store(options, count).await;
    let none = Overrides::new();
    let started = Settings::default();
    // Use the same cleanup policy as `__consumer_offsets`.
    let overrides = Overrides::from([("cleanup.policy".to_owned(), "compact".to_owned())]);
    let config =
        Layers { topic: &overrides, node: &none, cluster: &none, startup: &started }.resolve().unwrap();
    let config = Arc::new(config);
    let partition = |(index, spec): (usize, LogSpec)| {
        let id = PartitionId { topic: Uuid([1; 16]), index: index as i32 };
        let log = store.create_log(spec).unwrap();
        Rc::new(Partition::new(
            id,
            store.clone(),
            log,
            config.clone(),
            Leadership { role: Role::Leader, epoch: LeaderEpoch(0) },
        ))
    };
    specs.into_iter().enumerate().map(partition).collect()
}

/// Starts a group runtime on `partition` and waits until it has loaded.
pub async fn open(partition: &Rc<Partition>) -> Rc<GroupRuntime> {
    open_on(partition, None, None).await
}

/// Like [`open`], on the given shard. The load drops the offsets of topics that `topics` lacks.
pub async fn open_on(
    partition: &Rc<Partition>,
    topics: Option<Arc<MetadataImage>>,
    shard: Option<Rc<Shard>>,
) -> Rc<GroupRuntime> {
    let policy = GroupPolicy { group_id_bytes_max: usize::MAX, ..GroupPolicy::default() };
    let shared = Shared::new(policy, 1 << 30, shard);
    shared.on_listening();
    let runtime = GroupRuntime::start(partition.clone(), shared, topics);
    wait_until_serving(&runtime).await;
    runtime
}

/// Waits until `runtime` has loaded its log.
pub async fn wait_until_serving(runtime: &Rc<GroupRuntime>) {
    while runtime.with_coordinator(|_, _| ()).is_err() {
        reactor::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// Creates a shard with its own store and no partitions.
pub async fn shard_with(dir: &std::path::Path, image: Arc<MetadataImage>) -> Shard {
    let options = StoreOptions { free_bytes_min: 0, direct: DirectIo::Off, ..StoreOptions::new(dir, 1) };
    let catalog = Catalog { live: [].into(), issued_max: LogId(0) };
    let (store, _) = Store::open(options, &catalog).await.unwrap();
    Shard::new(ShardId(0), store, image, 1 << 20, MemoryScale::STANDARD)
}

/// Builds a metadata image with the given topic names and IDs.
pub fn image(topics: &[(&str, u8)]) -> Arc<MetadataImage> {
    let local = LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) };
    let topic =
        |(name, id): &(&str, u8)| records::Record::Topic { topic: [*id; 16], name: (*name).to_owned() };
    let records: Vec<_> = topics.iter().map(topic).collect();
    Arc::new(MetadataImage::empty(local).unwrap().apply(&records).unwrap().image)
}

/// Returns a request that commits `offset` for one partition.
pub fn commit_request(topic: u8, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic {
        name: "t".into(),
        topic_id: Uuid([topic; 16]),
        partitions: vec![partition],
    };
    OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    }
}
