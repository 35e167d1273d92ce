//! What storage is told of the node: settings, partitions, and on which shard each log lies.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use storage::types::LogId;
use storage::{
    Catalog, CleanerConfig, Compaction, DataDir, Direct, Known, LogConfig, LogSpec, Replicas, Retention,
    StorageError, StoreOptions, SyncChoice,
};
use tracing::{info, warn};

use super::error::StartError;
use crate::config::BrokerConfig;
use crate::config::running::RunningSettings;
use crate::config::server::ListenMode;
use crate::config::store::SyncMethodSetting;
use crate::control::{ControlOptions, Loaded};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition::Partition;
use crate::metadata::records::LogKind;
use crate::metadata::topic_name::is_coordinated;

/// Loads the metadata for so many shards, and gets the data folder ready to be handed over to them. Where the disk does not take
/// what that needs, the node keeps the number of shards that it has.
pub(super) async fn load(options: ControlOptions, data_dir: &DataDir) -> Result<Loaded, StartError> {
    let loaded = Loaded::open(&options)?;
    if storage::has_older_format(data_dir.path()).await? {
        // A start that is refused for its settings leaves the way back open.
        storage::check_folders(data_dir.path(), options.config.commit_log_dir()).await?;
    }
    if data_dir.upgrade().await? {
        warn!(folder = %data_dir.path().display(), "the data folder has a newer format now: earlier versions refuse it");
    }
    if !loaded.places_anew() {
        return Ok(loaded);
    }
    let store = store_options(&options.config, data_dir.path(), ShardId(0));
    let catalog = catalog(loaded.image()).await;
    let begun = match loaded.make_room() {
        Ok(()) => {
            let place = |log: LogId| place(loaded.image(), log);
            storage::begin_move(data_dir, &store, &catalog, options.shards, place).await
        }
        Err(_) => Err(StorageError::NoSpace),
    };
    let Err(error) = begun else { return Ok(loaded) };
    let (shards, wanted) = (loaded.shards_before(), options.shards);
    drop(loaded);
    match error {
        StorageError::Offline(_)
        | StorageError::NoSpace
        | StorageError::Io { .. }
        | StorageError::Poisoned(_) => {}
        refused => return Err(refused.into()),
    }
    // Each shard has a port of its own then, and these are taken already.
    if options.config.server.listen == ListenMode::Direct {
        return Err(StartError::NotHandedOver { error, shards });
    }
    warn!(%error, shards, wanted, "partitions cannot be handed over, the number of cores stays");
    Ok(Loaded::open(&ControlOptions { shards, ..options })?)
}

/// Hands logs over when the node has another number of shards than the data folder is laid out for. Runs before any
/// shard; a crash in the middle is made good by the next start.
pub(super) async fn hand_over(
    config: &BrokerConfig,
    data_dir: &DataDir,
    image: &MetadataImage,
) -> Result<(), StartError> {
    let options = store_options(config, data_dir.path(), ShardId(0));
    let shards = image.shards();
    let place = |log: LogId| place(image, log);
    let moved = storage::place_anew(data_dir, &options, &catalog(image).await, shards, place).await?;
    if moved > 0 {
        info!(logs = moved, shards, "partitions handed over to another number of shards");
    }
    Ok(())
}

/// The shard that a log belongs to.
fn place(image: &MetadataImage, log: LogId) -> u32 {
    let replica = image.partition_of(log).and_then(|(_, partition)| partition.replica_on(image.local_node()));
    replica.map_or(0, |replica| image.shard_of(replica).0)
}

/// Every log that is live, on any shard: recovery drops what is not among them.
pub(super) async fn catalog(image: &MetadataImage) -> Catalog {
    let mut live: HashMap<LogId, LogSpec> = HashMap::with_capacity(image.partition_count());
    for topic in image.topics() {
        for partition in &topic.partitions {
            live.extend(partition.logs().map(|(kind, log)| (log, spec(topic, partition, (kind, log)))));
        }
        reactor::give_way().await;
    }
    Catalog { live, issued_max: LogId(image.next_log().0.saturating_sub(1)) }
}

/// What storage must know of a log of a partition: of its own, or of a further one of this kind.
pub(super) fn spec(topic: &Topic, partition: &Partition, (kind, id): (Option<LogKind>, LogId)) -> LogSpec {
    let kind = match kind {
        None => "",
        Some(LogKind::Cursors) => ".cursors",
        Some(LogKind::Delays) => ".delays",
        Some(LogKind::DueTimes) => ".due",
    };
    LogSpec {
        id,
        name: format!("{}-{}{kind}", topic.name, partition.index),
        config: log_config(topic, partition),
    }
}

/// What a shard's storage is told.
pub(super) fn store_options(config: &BrokerConfig, data_dir: &Path, shard: ShardId) -> StoreOptions {
    let (has_served, is_of_a_cluster, config) = (config.has_served, config.cluster.is_some(), &config.store);
    StoreOptions {
        is_of_a_cluster,
        commit_log_dir: config.commit_log_dir.as_ref().map(PathBuf::from),
        commit_log_bytes: config.commit_log_bytes,
        dirty_bytes: config.dirty_bytes,
        tail_bytes: config.tail_bytes,
        free_bytes_min: config.free_bytes_min,
        producer_bytes_max: config.producer_state_bytes as usize,
        direct: if config.o_direct { Direct::Required } else { Direct::Off },
        sync: match config.commit_sync_method {
            SyncMethodSetting::Auto => SyncChoice::Auto,
            SyncMethodSetting::Fdatasync => SyncChoice::Fdatasync,
            SyncMethodSetting::Dsync => SyncChoice::Dsync,
        },
        // Partitions are handed over before any shard opens its store.
        known: if has_served { Known::Surely } else { Known::Perhaps },
        ..StoreOptions::new(data_dir, shard.0)
    }
}

/// What each of so many shards may spend on compaction; nothing where records are to stay as they are.
pub(super) fn cleaner_config(
    RunningSettings { log, store, .. }: &RunningSettings,
    shards: u32,
) -> Option<CleanerConfig> {
    let (buffer, rate) =
        (log.cleaner_buffer_bytes as usize, log.cleaner_bytes_per_second / f64::from(shards));
    (log.cleaner_enable && store.retention).then(|| CleanerConfig {
        buffer_bytes: (buffer / shards as usize).max(buffer.min(limits::CLEANER_BUFFER_BYTES_MIN)),
        bytes_per_second: Some(rate as u64).filter(|rate| *rate < u64::MAX),
        backoff: Duration::from_millis(log.cleaner_backoff_ms as u64)
            .clamp(limits::CLEANER_BACKOFF_MIN, limits::CLEANER_BACKOFF_MAX),
    })
}

/// What storage reads of a topic's configuration, and of one of its partitions.
pub(super) fn log_config(topic: &Topic, partition: &Partition) -> LogConfig {
    let config = &topic.config;
    // Without "delete" in the policy nothing goes for its age or size. -1 is "without bound".
    let bound = |most: i64| u64::try_from(most).ok().filter(|_| config.deletes());
    // The coordinator deletes what a snapshot replaces; positions of a quiet group are old and hold all the same.
    let keeps = is_coordinated(&topic.name);
    // Of positions each batch is found by itself, also behind one that is damaged.
    let (index_interval, index_max) = if keeps {
        (0, limits::OFFSETS_INDEX_BYTES)
    } else {
        let bounds = (limits::INDEX_INTERVAL_BYTES_MIN, limits::INDEX_INTERVAL_BYTES_MAX);
        ((config.index_interval_bytes as u32).clamp(bounds.0, bounds.1), i32::MAX)
    };
    LogConfig {
        segment_bytes: config.segment_bytes as u64,
        segment_ms: config.segment_ms as u64,
        index_interval_bytes: index_interval,
        segment_index_bytes: config.segment_index_bytes.min(index_max) as u32,
        retention_ms: bound(config.retention_ms),
        retention_bytes: bound(config.retention_bytes),
        retention: if keeps { Retention::Keep } else { Retention::Delete },
        compaction: (config.is_compacted() && !keeps).then(|| Compaction {
            dirty_millionths: (config.min_cleanable_dirty_ratio * 1e6).round() as u32,
            lag_ms_min: config.min_compaction_lag_ms as u64,
            lag_ms_max: config.max_compaction_lag_ms as u64,
            delete_retention_ms: config.delete_retention_ms as u64,
        }),
        replicas: if partition.is_alone() { Replicas::One } else { Replicas::Several },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Settings;
    use crate::config::topic_config::{self, Layers, Overrides};

    /// What storage is told to keep of a topic with these settings: milliseconds and bytes.
    fn kept(settings: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        topic_config::check(settings.iter().copied()).unwrap();
        let own: Overrides =
            settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let (none, started) = (Overrides::new(), Settings::default());
        let layers = Layers { topic: &own, node: &none, cluster: &none, started: &started };
        let config = Arc::new(layers.resolve().unwrap());
        let topic = Topic {
            id: wire::kafka::Uuid::default(),
            name: "t".into(),
            internal: false,
            partitions: Vec::new(),
            overrides: Arc::new(own),
            config,
        };
        let partition =
            Partition::of(0, &crate::metadata::records::PartitionRecord::new([(1, 1)], 0)).unwrap();
        let config = log_config(&topic, &partition);
        assert_eq!(config.retention, Retention::Delete, "a lost segment is missed whatever the policy is");
        (config.retention_ms, config.retention_bytes)
    }

    #[test]
    fn an_empty_policy_keeps_records_for_ever() {
        let bounds = [("retention.ms", "1000"), ("retention.bytes", "7")];
        assert_eq!(kept(&bounds), (Some(1000), Some(7)));
        assert_eq!(kept(&[("cleanup.policy", "delete"), bounds[0], bounds[1]]), (Some(1000), Some(7)));
        assert_eq!(kept(&[("cleanup.policy", ""), bounds[0], bounds[1]]), (None, None));
        assert_eq!(kept(&[("retention.ms", "-1")]), (None, None));
    }
}
