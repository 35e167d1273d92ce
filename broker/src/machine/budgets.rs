//! Fits the budgets of all shards into `memory.bytes`. See docs/reference/memory.md.

use broker_config::BrokerConfig;
use broker_config::listener::Service;
use broker_config::memory::MemoryScale;
use broker_server::limits::{MESSAGE_ID_BYTES, MESSAGE_IDS_PER_SHARD_MAX};
use broker_shard::limits::{Budgets, PINNED_RECORDS_BYTES_MAX};
use storage::limits::{COLD_INDEX_BYTES_MAX, OPEN_INDEX_BYTES_MAX};

use crate::limits::{
    CLEANER_BUFFER_BYTES_MIN, COMMIT_LOG_DISK_DIVISOR, COMMIT_LOG_TARGET_BYTES_MIN, COMMIT_LOGS_BYTES_MIN,
    SHARD_BUFFERS_BYTES, UNBUDGETED_MEMORY_DIVISOR,
};

/// Returns `config` with the largest budgets that fit in `memory_bytes`, or `None` if even the smallest do not.
pub(super) fn fit(config: &BrokerConfig, memory_bytes: u64, shards: u32) -> Option<BrokerConfig> {
    let fits = |config: &BrokerConfig| {
        shard_bytes(config, shards)
            <= (memory_bytes - memory_bytes / UNBUDGETED_MEMORY_DIVISOR) / u64::from(shards)
    };
    MemoryScale::descending().map(|scale| scaled(config, memory_bytes, shards, scale)).find(fits)
}

/// Returns `config` with its budgets at `scale`.
pub(super) fn scaled(
    config: &BrokerConfig,
    memory_bytes: u64,
    shards: u32,
    scale: MemoryScale,
) -> BrokerConfig {
    let mut config = config.clone();
    config.memory_scale = scale;
    config.scale_to_memory(memory_bytes, shards);
    config
}

/// Returns the least memory in MiB for which [`fit`] succeeds.
pub(super) fn required_mib(config: &BrokerConfig, shards: u32) -> u64 {
    let (mut too_little, mut enough) = (0, u64::MAX >> 20);
    while too_little + 1 < enough {
        let mib = u64::midpoint(too_little, enough);
        if fit(config, mib << 20, shards).is_some() { enough = mib } else { too_little = mib }
    }
    enough
}

/// Returns the memory of a shard whose budgets are all exhausted.
pub(super) fn shard_bytes(config: &BrokerConfig, shards: u32) -> u64 {
    let scale = config.memory_scale;
    let has_amqp = config.listeners.len() > config.kafka_listeners().len();
    let amqp = broker_messaging::budgets::Budgets::scaled(scale).total_bytes()
        + broker_gateway::limits::content_pool_bytes(scale);
    let has_mqtt = config.listeners.iter().any(|listener| listener.protocol.service() == Service::Mqtt);
    let budgets = [
        SHARD_BUFFERS_BYTES,
        (COLD_INDEX_BYTES_MAX + broker_coordinator::limits::PENDING_BYTES_MAX) as u64,
        Budgets::scaled(scale).bytes_without_overdrafts(),
        scale.of(PINNED_RECORDS_BYTES_MAX.get()),
        scale.of(OPEN_INDEX_BYTES_MAX.get()),
        scale.of((MESSAGE_IDS_PER_SHARD_MAX * MESSAGE_ID_BYTES) as u64),
        cleaner_buffer_bytes(config.log.cleaner_buffer_bytes as usize, shards, scale) as u64,
        config.store.tail_bytes,
        config.store.dirty_bytes,
        config.store.producer_state_bytes,
        config.group.bytes_max,
        config.transaction.bytes_max,
        config.queue.bytes_max,
        // The default comes out of the unbudgeted memory, so that it costs nothing without memory topics.
        config.memory_topics_bytes().saturating_sub(config.default_memory_topics_bytes()) / u64::from(shards),
        config.remote_storage.url().map_or(0, |_| config.remote_storage.cache_bytes / u64::from(shards)),
        if config.remote_storage.enable { scale.of(broker_server::limits::UPLOAD_BYTES_MAX) } else { 0 },
        if has_amqp { amqp as u64 } else { 0 },
        if has_mqtt { broker_mqtt_sessions::limits::shard_bytes(scale, shards) as u64 } else { 0 },
    ];
    budgets.into_iter().fold(0, u64::saturating_add)
}

/// Returns a shard's part of `log.cleaner.dedupe.buffer.size`, which is `total_bytes`.
pub(crate) fn cleaner_buffer_bytes(total_bytes: usize, shards: u32, scale: MemoryScale) -> usize {
    (total_bytes / shards as usize).max(total_bytes.min(scale.of_usize(CLEANER_BUFFER_BYTES_MIN)))
}

/// Returns the target size of each commit log, if `shards` of them share a disk of `disk_bytes`.
pub(super) fn commit_log_target_bytes(disk_bytes: u64, shards: u32) -> u64 {
    let total = (disk_bytes / COMMIT_LOG_DISK_DIVISOR).max(COMMIT_LOGS_BYTES_MIN);
    (total / u64::from(shards)).max(COMMIT_LOG_TARGET_BYTES_MIN)
}
