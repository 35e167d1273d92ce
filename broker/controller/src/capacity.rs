//! The limits on the number of partitions and stored queues, and on the size of the metadata.
//!
//! The node that receives a request checks it against its own configuration. The limits only reject changes, so
//! metadata that exceeds them still loads.

pub(crate) mod shares;

use broker_config::BrokerConfig;
use broker_ledger::{Budget, Plan};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use wire::kafka::{ErrorCode, Uuid};

use crate::command::CommandError;
use crate::limits::{
    ASSUMED_REPLICATION_FACTOR, CLUSTER_PARTITIONS_MAX, MEMORY_BYTES_PER_PARTITION, MEMORY_BYTES_PER_QUEUE,
    MEMORY_BYTES_PER_QUEUE_AND_SHARD, MEMORY_BYTES_PER_REPLICA, METADATA_BYTES_PER_TOPIC,
    SHARD_PARTITIONS_FALLBACK, STANDALONE_PARTITIONS_MAX, STATE_BYTES_PER_QUEUE,
};

/// The lowest of the limits on the total number of partitions.
pub(crate) struct PartitionLimit {
    pub(crate) partitions: u64,
    /// A sentence that tells a client what to do at the limit.
    pub(crate) remedy: &'static str,
}

/// The memory that partitions and stored queues share, in bytes.
struct HostMemory {
    total: u64,
    per_partition: u64,
    per_queue: u64,
}

impl HostMemory {
    /// Returns `None` if this node's memory sets no such limit.
    fn of(image: &MetadataImage, config: &BrokerConfig) -> Option<Self> {
        let memory_bytes =
            config.server.memory_bytes.filter(|_| config.store.shard_partitions_max.is_none())?;
        Some(Self {
            total: for_all_hosts(image, config, memory_bytes)?,
            per_partition: if config.cluster.is_some() {
                MEMORY_BYTES_PER_REPLICA
            } else {
                MEMORY_BYTES_PER_PARTITION
            },
            per_queue: MEMORY_BYTES_PER_QUEUE
                + MEMORY_BYTES_PER_QUEUE_AND_SHARD * u64::from(image.shards().max(1)),
        })
    }
}

/// Extends an amount of this node's memory to the cluster, in which a node may have to lead all of its replicas.
/// Returns `None` on a node without replicas.
fn for_all_hosts(image: &MetadataImage, config: &BrokerConfig, bytes: u64) -> Option<u64> {
    if config.cluster.as_ref().is_some_and(|cluster| cluster.traits.is_voter_only) {
        return None;
    }
    let hosts = image.nodes().filter(|node| !node.roles.is_voter_only).count() as u64;
    Some(bytes.saturating_mul(hosts.max(ASSUMED_REPLICATION_FACTOR)) / ASSUMED_REPLICATION_FACTOR)
}

/// Returns the number of stored queues, each counted once for each of its partitions.
fn queue_parts(image: &MetadataImage) -> u64 {
    let partitions = |id: &Uuid| image.topic_by_id(id).map_or(0, |topic| topic.partitions.len());
    image.messaging().queue_part_count(partitions) as u64
}

/// The counts of an image that show whether a change has added queues.
#[derive(Clone, Copy)]
pub(crate) struct Counts {
    queues: usize,
    partitions: usize,
}

impl Counts {
    pub(crate) fn of(image: &MetadataImage) -> Self {
        Self { queues: image.messaging().queue_count(), partitions: image.partition_count() }
    }
}

/// Rejects the `records` that led to `image` if they add a stored queue, or a partition of one, beyond the memory.
pub(crate) fn check_queues(
    image: &MetadataImage,
    config: &BrokerConfig,
    before: Counts,
    records: &[Record],
) -> Result<(), CommandError> {
    let has_queues = |record: &Record| {
        matches!(record, Record::Partition { topic, .. }
            if image.messaging().queues_of_topic(&Uuid(*topic)).next().is_some())
    };
    let after = Counts::of(image);
    if after.queues <= before.queues
        && !(after.partitions > before.partitions && records.iter().any(has_queues))
    {
        return Ok(());
    }
    check_queue_limit(image, config, 0)
}

/// Rejects a change if `added` further queues, each with a partition of its own, would not fit in the memory.
pub(crate) fn check_queue_limit(
    image: &MetadataImage,
    config: &BrokerConfig,
    added: u64,
) -> Result<(), CommandError> {
    let queues = queue_parts(image) + added;
    match queue_limit(image, config, image.partition_count() as u64 + added) {
        Some((limit, remedy)) if queues > limit => {
            let text = format!(
                "There would be {queues} stored queues, and the limit is {limit}. {remedy} A queue with x-source \
                 counts once per partition."
            );
            Err(CommandError::new(ErrorCode::PolicyViolation, text))
        }
        _ => Ok(()),
    }
}

/// Returns the limit on [`queue_parts`], and a sentence that tells a client what to do at that limit.
fn queue_limit(image: &MetadataImage, config: &BrokerConfig, partitions: u64) -> Option<(u64, &'static str)> {
    let state_bytes = config.queue.bytes_max.saturating_mul(image.shards().max(1).into());
    let by_state = for_all_hosts(image, config, state_bytes)
        .map(|bytes| (bytes / STATE_BYTES_PER_QUEUE, "Delete queues or raise queues.bytes."));
    let by_memory = HostMemory::of(image, config).map(|memory| {
        let free = memory.total.saturating_sub(partitions * memory.per_partition);
        (free / memory.per_queue, "Delete queues or topics, or raise the node's memory limit.")
    });
    by_state.into_iter().chain(by_memory).min()
}

/// Returns the limit on the total number of partitions.
pub(crate) fn partition_limit(image: &MetadataImage, config: &BrokerConfig) -> PartitionLimit {
    let hosts = image.nodes().filter(|node| !node.roles.is_voter_only);
    let shards = hosts.map(|node| u64::from(node.shards)).sum::<u64>().max(1);
    let mut limit = PartitionLimit {
        partitions: if config.cluster.is_some() { CLUSTER_PARTITIONS_MAX } else { STANDALONE_PARTITIONS_MAX },
        remedy: "This is a hard limit. Delete topics first.",
    };
    let mut lower_to = |partitions, remedy| {
        if partitions < limit.partitions {
            limit = PartitionLimit { partitions, remedy };
        }
    };
    if let (None, Some(memory_bytes)) = (config.store.shard_partitions_max, config.server.memory_bytes) {
        let remedy = "Delete topics, raise the node's memory limit, or set shard.partitions.max.";
        lower_to(memory_bytes / MEMORY_BYTES_PER_PARTITION, remedy);
        if let Some(memory) = HostMemory::of(image, config) {
            let queues = queue_parts(image);
            let with_queues = "Stored queues take the rest of the memory. Delete queues or topics, or raise the memory limit.";
            let free = memory.total.saturating_sub(queues * memory.per_queue);
            lower_to(free / memory.per_partition, if queues > 0 { with_queues } else { remedy });
        }
    } else {
        let per_shard = config.store.shard_partitions_max.unwrap_or(SHARD_PARTITIONS_FALLBACK);
        lower_to(per_shard.saturating_mul(shards), "Delete topics or raise shard.partitions.max.");
    }
    limit
}

/// Returns the limit on [`MetadataImage::accounted_bytes`].
pub(crate) fn metadata_bytes_limit(image: &MetadataImage, config: &BrokerConfig) -> u64 {
    // Views have no partitions, so the partition limit alone would not bound the number of topics.
    let topics = if config.cluster.is_some() { 0 } else { image.topic_count().min(image.partition_count()) };
    Plan::of(config, image.shards()).bytes(Budget::Metadata) + topics as u64 * METADATA_BYTES_PER_TOPIC
}

#[cfg(test)]
mod tests {
    use broker_config::Settings;
    use broker_metadata::records::{PartitionRecord, Record};

    use super::*;
    use crate::membership::local_context;

    /// Returns a cluster whose nodes have one shard each, and which has two topics with the same setting.
    fn cluster(nodes: i32, memory_gib: u64) -> (MetadataImage, BrokerConfig) {
        let mut settings = Settings::default();
        if nodes > 1 {
            settings.set("cluster", "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094", None).unwrap();
        }
        let mut config = BrokerConfig::new(settings).unwrap();
        config.server.memory_bytes = Some(memory_gib << 30);
        let mut records = Vec::new();
        for node in 1..=nodes {
            records.extend([
                Record::Node { node, rack: None, endpoints: Vec::new() },
                Record::Shards { node, count: 1 },
            ]);
        }
        for log in [1, 2] {
            let topic = [log as u8; 16];
            records.extend([
                Record::Topic { topic, name: log.to_string() },
                Record::Partition { topic, index: 0, state: Box::new(PartitionRecord::new([(1, log)], 0)) },
                Record::TopicConfig { topic, name: "retention.ms".to_owned(), value: Some("1".to_owned()) },
            ]);
        }
        (MetadataImage::empty(local_context(&config)).unwrap().replay(&[records]).unwrap(), config)
    }

    fn partitions((image, config): (MetadataImage, BrokerConfig)) -> u64 {
        partition_limit(&image, &config).partitions
    }

    #[test]
    fn default_partition_limit_follows_memory() {
        assert_eq!([1, 8, 64].map(|gib| partitions(cluster(1, gib))), [131_072, 1_048_576, 4_000_000]);
        assert_eq!([1, 8, 64].map(|gib| partitions(cluster(3, gib))), [65_536, 524_288, 1_000_000]);
        assert_eq!([5, 30].map(|nodes| partitions(cluster(nodes, 1))), [109_226, 131_072]);
    }

    #[test]
    fn queue_limit_follows_memory_and_the_budget_for_queues() {
        let limit = |(image, mut config): (MetadataImage, BrokerConfig)| {
            config.queue.bytes_max = 256 << 20;
            queue_limit(&image, &config, 2).unwrap().0
        };
        assert_eq!([cluster(1, 1), cluster(3, 1), cluster(6, 1)].map(limit), [13_107, 13_106, 26_214]);
        assert_eq!(limit(cluster(1, 64)), 52_428);
    }

    #[test]
    fn configured_partition_limit_replaces_the_default() {
        for (per_shard, expected) in [(5, 15), (200_000, 600_000), (500_000, 1_000_000)] {
            let (image, mut config) = cluster(3, 1);
            config.store.shard_partitions_max = Some(per_shard);
            assert_eq!(partitions((image, config)), expected);
        }
    }

    #[test]
    fn metadata_limit_grows_with_the_topics_of_a_standalone_node() {
        let [clustered, standalone] =
            [cluster(3, 64), cluster(1, 64)].map(|(image, config)| metadata_bytes_limit(&image, &config));
        assert_eq!([clustered, standalone], [256 << 20, (256 << 20) + 1_024]);
    }
}
