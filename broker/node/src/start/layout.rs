//! Translates the node's configuration and metadata into storage options, and assigns each log to a shard.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use broker_config::BrokerConfig;
use broker_config::ids::ShardId;
use broker_config::running::DynamicSettings;
use broker_config::server::ListenMode;
use broker_config::store::{SegmentWritesSetting, SyncMethodSetting};
use broker_controller::{ControlOptions, LoadedMetadata};
use broker_ledger::{Budget, Plan};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::topic_name;
use broker_metrics::health::Tally;
use storage::types::LogId;
use storage::{
    Catalog, CleanerConfig, Compaction, DirectIo, Disks, LiveLogs, LogConfig, LogSpec, Replicas, Retention,
    ScrubberConfig, SegmentWrites, ShardPresence, StorageError, StoreOptions, SyncMode,
};
use tracing::{info, warn};

use super::disk_watchdog::unless_hung;
use super::error::StartError;
use crate::limits;

/// Loads the metadata for the configured number of shards and, if that number changed, prepares the data
/// directory for redistributing the logs. If the disk cannot take the necessary writes, the node keeps its
/// previous shard count.
pub(super) async fn load(options: ControlOptions, disks: &mut Disks) -> Result<LoadedMetadata, StartError> {
    let loaded = LoadedMetadata::open(&options)?;
    if !loaded.is_resharding() {
        return Ok(loaded);
    }
    let catalog = catalog(loaded.image());
    let prepared = match loaded.reserve_space() {
        Ok(()) => begin_resharding(&options.config, disks, loaded.image(), &catalog).await,
        Err(_) => Err(StorageError::NoSpace),
    };
    let Err(error) = prepared else { return Ok(loaded) };
    let (shards, wanted) = (loaded.previous_shards(), options.shards);
    drop(loaded);
    // The previous count may predate a rebalance of the disks.
    if !shards.is_multiple_of(options.config.disk_count()) {
        return Err(error.into());
    }
    match error {
        StorageError::Offline(_)
        | StorageError::NoSpace
        | StorageError::Io { .. }
        | StorageError::Poisoned(_) => {}
        other => return Err(other.into()),
    }
    // With `listen=direct`, the per-shard ports are already bound for the new shard count, so there is no
    // falling back.
    if options.config.server.listen == ListenMode::Direct {
        return Err(StartError::Resharding { error, shards });
    }
    warn!(%error, shards, wanted, "failed to redistribute partitions; keeping the previous number of cores");
    Ok(LoadedMetadata::open(&ControlOptions { shards, ..options })?)
}

/// Prepares each online disk for the shard count of `image`. An offline disk is resharded when it returns.
async fn begin_resharding(
    config: &BrokerConfig,
    disks: &mut Disks,
    image: &MetadataImage,
    catalog: &Catalog,
) -> Result<(), StorageError> {
    let count = config.disk_count();
    for (disk, dir) in disks.online() {
        let options = store_options(config, dir.path(), ShardId(0));
        let shard_for = |log: LogId| shard_of_log(image, log) / count;
        let begin = storage::begin_reshard(dir, &options, catalog, image.shards() / count, shard_for);
        match unless_hung(config, disk, Box::pin(begin)).await {
            // These leave the disk usable with its previous shard count.
            Err(error) if error.is_no_space() || matches!(error, StorageError::Offline(_)) => {
                return Err(error);
            }
            result => result.or_else(|error| disk.fail_at_startup(error))?,
        }
    }
    Ok(())
}

/// Adopts each replacement disk whose replicas this start has declared lost, and takes any other one offline. `image`
/// must be durable and include this start's records.
pub(super) async fn adopt_replacements(disks: &mut Disks, image: &MetadataImage) -> Result<(), StorageError> {
    let recorded = image.disks_of(image.local_node());
    for (index, _) in disks.replacements() {
        let disk = Arc::clone(&disks.all()[index as usize]);
        if recorded.offline.contains(index) {
            let mut at_risk = Tally::default();
            for (topic, partition) in image.partitions_needing_disk(recorded, index) {
                at_risk.add(|| format!("{}-{}", topic.name, partition.index));
            }
            disk.fail(&format!(
                "the old disk may have the only copy of records of {at_risk}; put it back, or repeat \
                 `corelane disks replace` with --allow-data-loss"
            ));
        } else {
            disks.adopt_replacement(index).await?;
            info!(dir = %disk.path.display(), "replaced a lost disk; its replicas start empty");
        }
    }
    Ok(())
}

/// Redistributes the logs if the shard count differs from the one that the data directory is laid out for.
/// Then pins the directories.
///
/// Runs before any shard starts. After a crash midway, the next start completes the work.
pub(super) async fn redistribute_logs(
    config: &BrokerConfig,
    disks: &mut Disks,
    image: &MetadataImage,
    catalog: &Catalog,
) -> Result<(), StartError> {
    let (shards, count, mut moved) = (image.shards(), config.disk_count(), 0);
    for (disk, dir) in disks.online() {
        let options = store_options(config, dir.path(), ShardId(0));
        let shard_for = |log: LogId| shard_of_log(image, log) / count;
        let lay_out = async {
            moved += storage::reshard(dir, &options, catalog, shards / count, shard_for).await?;
            dir.pin_dirs(shards / count).await
        };
        unless_hung(config, disk, Box::pin(lay_out)).await.or_else(|error| disk.fail_at_startup(error))?;
    }
    if moved > 0 {
        info!(logs = moved, shards, "redistributed partitions for the new number of shards");
    }
    Ok(())
}

/// Returns the shard that owns a log.
fn shard_of_log(image: &MetadataImage, log: LogId) -> u32 {
    let replica = image.partition_of(log).and_then(|(_, partition)| partition.replica_on(image.local_node()));
    replica.map_or(0, |replica| image.shard_of(replica).0)
}

/// Builds the catalog of all live logs, on any shard. Recovery deletes logs that are not in it.
pub(super) fn catalog(image: &MetadataImage) -> Catalog {
    let (image, issued_max) = (image.clone(), LogId(image.next_log().0.saturating_sub(1)));
    let look_up =
        move |log| image.partition_of(log).map(|(topic, partition)| log_spec(topic, partition, log));
    Catalog { live: LiveLogs::from_fn(look_up), issued_max }
}

/// Builds the storage specification of a partition's log.
pub(super) fn log_spec(topic: &Topic, partition: &Partition, id: LogId) -> LogSpec {
    LogSpec { id, name: format!("{}-{}", topic.name, partition.index), config: log_config(topic, partition) }
}

/// Builds the storage options of one shard.
pub(super) fn store_options(config: &BrokerConfig, data_dir: &Path, shard: ShardId) -> StoreOptions {
    let (scale, commit_log_target_bytes) = (config.memory_scale, config.commit_log_target_bytes);
    let shard_on_disk = shard.0 / config.disk_count();
    // In a cluster, an outdated replica gets its records back from the others.
    let first_dir = config.cluster.is_none().then(|| config.data_dir().to_path_buf());
    let (has_served, in_cluster, config) = (config.has_served, config.cluster.is_some(), &config.store);
    StoreOptions {
        is_clustered: in_cluster,
        commit_log_dir: config.commit_log_dir.as_ref().map(PathBuf::from),
        first_dir,
        commit_log_bytes: config.commit_log_bytes,
        commit_log_target_bytes,
        index_bytes_max: Some(Budget::Indexes.bytes_at(scale)),
        // A separate commit log device is there to keep the syncs of the data disk out of the produce latency.
        bypass_bytes_min: config
            .commit_bypass_min_bytes
            .or(config.commit_log_dir.is_none().then_some(storage::limits::BYPASS_BYTES_MIN))
            .filter(|bytes| *bytes > 0),
        dirty_bytes: config.dirty_bytes,
        tail_bytes: config.tail_bytes,
        free_bytes_min: config.free_bytes_min,
        producer_bytes_max: config.producer_state_bytes as usize,
        direct: if config.o_direct == Some(false) { DirectIo::Off } else { DirectIo::Required },
        segment_writes: match config.segment_writes {
            SegmentWritesSetting::Auto => SegmentWrites::Auto,
            SegmentWritesSetting::Buffered => SegmentWrites::Buffered,
            SegmentWritesSetting::Direct => SegmentWrites::Direct,
        },
        sync: match config.commit_sync_method {
            SyncMethodSetting::Auto => SyncMode::Auto,
            SyncMethodSetting::Fdatasync => SyncMode::Fdatasync,
            SyncMethodSetting::Dsync => SyncMode::Dsync,
        },
        // Logs are redistributed before any shard opens its store.
        presence: if has_served { ShardPresence::MustExist } else { ShardPresence::MayBeNew },
        ..StoreOptions::new(data_dir, shard_on_disk)
    }
}

/// Returns a shard's part of the compaction budget, with `rate_share` of the node's rate, or `None` if compaction is disabled.
pub(super) fn cleaner_config(
    DynamicSettings { log, store, .. }: &DynamicSettings,
    shards: u32,
    rate_share: f64,
    config: &BrokerConfig,
) -> Option<CleanerConfig> {
    let (buffer, rate) = (log.cleaner_buffer_bytes as u64, log.cleaner_bytes_per_second * rate_share);
    (log.cleaner_enable && store.retention).then(|| CleanerConfig {
        buffer_bytes: Plan::of(config, shards).part_of_shard(Budget::Compaction, buffer) as usize,
        bytes_per_second: Some(rate as u64).filter(|rate| *rate < u64::MAX),
        backoff: Duration::from_millis(log.cleaner_backoff_ms as u64)
            .clamp(limits::CLEANER_BACKOFF_MIN, limits::CLEANER_BACKOFF_MAX),
    })
}

/// Returns a shard's scrubber settings, with `rate_share` of the node's rate, or `None` if the scrubber is disabled.
pub(super) fn scrubber_config(
    DynamicSettings { store, .. }: &DynamicSettings,
    rate_share: f64,
) -> Option<ScrubberConfig> {
    Some(ScrubberConfig {
        bytes_per_second: NonZeroU64::new(
            (store.scrubber_bytes_per_second as f64 * rate_share).ceil() as u64
        )?,
        interval: Duration::from_millis(store.scrubber_interval_ms),
    })
}

/// Builds the storage configuration of a partition's log from its topic's settings.
pub(super) fn log_config(topic: &Topic, partition: &Partition) -> LogConfig {
    let config = &topic.config;
    // Time and size retention apply only with the `delete` policy. -1 means unlimited. A mirror follows the log
    // start offset of its source instead.
    let has_retention = config.has_delete_policy() && !config.is_mirror();
    let bound = |limit: i64| u64::try_from(limit).ok().filter(|_| has_retention);
    if config.is_in_memory() {
        return LogConfig {
            is_in_memory: true,
            segment_ms: config.segment_ms as u64,
            // Only searches by timestamp use the indexes.
            index_interval_bytes: limits::INDEX_INTERVAL_BYTES_MAX,
            retention_ms: bound(config.retention_ms),
            retention_bytes: bound(config.retention_bytes),
            ..LogConfig::default()
        };
    }
    // In its own topic, a coordinator deletes what a snapshot supersedes. Retention must not apply,
    // because the committed offsets of an idle group are old but still valid.
    let has_coordinator = topic_name::has_coordinator(&topic.name);
    // Such topics index every batch, so that batches after a corrupt one can still be found.
    let (index_interval, index_max) = if has_coordinator {
        (0, limits::OFFSETS_INDEX_BYTES)
    } else {
        let bounds = (limits::INDEX_INTERVAL_BYTES_MIN, limits::INDEX_INTERVAL_BYTES_MAX);
        ((config.index_interval_bytes as u32).clamp(bounds.0, bounds.1), i32::MAX)
    };
    let segment_bytes_max = if topic.name == topic_name::MQTT_SESSIONS_TOPIC {
        broker_mqtt_sessions::limits::SEGMENT_BYTES_MAX.get()
    } else {
        u64::MAX
    };
    // Snapshots are due by size, so a short `log.roll.ms` would leave thousands of tiny segments between two of them.
    let segment_ms_min = if has_coordinator { LogConfig::default().segment_ms } else { 0 };
    let untiered = LogConfig {
        is_in_memory: false,
        segment_bytes: (config.segment_bytes as u64).min(segment_bytes_max),
        segment_ms: (config.segment_ms as u64).max(segment_ms_min),
        index_interval_bytes: index_interval,
        segment_index_bytes: config.segment_index_bytes.min(index_max) as u32,
        retention_ms: bound(config.retention_ms),
        retention_bytes: bound(config.retention_bytes),
        retention: if has_coordinator { Retention::Keep } else { Retention::Delete },
        compaction: (config.is_compacted() && !has_coordinator && !config.is_restoring()).then(|| {
            Compaction {
                dirty_millionths: (config.min_cleanable_dirty_ratio * 1e6).round() as u32,
                lag_ms_min: config.min_compaction_lag_ms as u64,
                lag_ms_max: config.max_compaction_lag_ms as u64,
                delete_retention_ms: config.delete_retention_ms as u64,
            }
        }),
        // A restore appends like a follower.
        replicas: if partition.is_unreplicated() && !config.is_restoring() {
            Replicas::One
        } else {
            Replicas::Several
        },
    };
    if !config.remote_storage {
        return untiered;
    }
    let (retention_ms, retention_bytes) = config.local_retention();
    LogConfig { retention_ms, retention_bytes, retention: Retention::Tiered, compaction: None, ..untiered }
}

#[cfg(test)]
mod tests {
    use super::*;
    use broker_config::Settings;
    use broker_config::topic_config::{self, Layers, Overrides};

    fn log_config_of(name: &str, settings: &[(&str, &str)]) -> LogConfig {
        topic_config::check(settings.iter().copied()).unwrap();
        let overrides: Overrides =
            settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let (none, started) = (Overrides::new(), Settings::default());
        let layers = Layers { topic: &overrides, node: &none, cluster: &none, startup: &started };
        let config = Arc::new(layers.resolve().unwrap());
        let topic = Topic {
            id: wire::kafka::Uuid::default(),
            name: name.into(),
            internal: false,
            wanted_replicas: 0,
            creator: broker_metadata::creators::Creator::NONE,
            partitions: Vec::new(),
            overrides: Arc::new(overrides),
            config,
        };
        let partition =
            Partition::from_record(0, &broker_metadata::records::PartitionRecord::new([(1, 1)], 0)).unwrap();
        log_config(&topic, &partition)
    }

    /// Returns the time (ms) and size (bytes) retention limits that storage gets for a topic with these
    /// settings.
    fn retention_limits(settings: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        let config = log_config_of("t", settings);
        assert_eq!(
            config.retention,
            Retention::Delete,
            "a lost segment must be detected regardless of the cleanup policy"
        );
        (config.retention_ms, config.retention_bytes)
    }

    #[test]
    fn short_segment_age_does_not_fragment_coordinator_logs() {
        let segment_ms = |name| log_config_of(name, &[("segment.ms", "60000")]).segment_ms;
        assert_eq!(segment_ms("orders"), 60_000);
        for name in [topic_name::OFFSETS_TOPIC, topic_name::SHARE_TOPIC, topic_name::MQTT_SESSIONS_TOPIC] {
            assert_eq!(segment_ms(name), 7 * 86_400_000);
        }
    }

    #[test]
    fn empty_cleanup_policy_retains_records_forever() {
        let bounds = [("retention.ms", "1000"), ("retention.bytes", "7")];
        assert_eq!(retention_limits(&bounds), (Some(1000), Some(7)));
        assert_eq!(
            retention_limits(&[("cleanup.policy", "delete"), bounds[0], bounds[1]]),
            (Some(1000), Some(7))
        );
        assert_eq!(retention_limits(&[("cleanup.policy", ""), bounds[0], bounds[1]]), (None, None));
        assert_eq!(retention_limits(&[("retention.ms", "-1")]), (None, None));
    }
}
