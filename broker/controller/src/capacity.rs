//! The limits on the number of partitions and on the size of the metadata.
//!
//! The node that receives a request checks it against its own configuration. The limits only reject changes, so
//! metadata that exceeds them still loads.

use broker_config::BrokerConfig;
use broker_ledger::{Budget, Plan};
use broker_metadata::image::MetadataImage;

use crate::limits::{
    ASSUMED_REPLICATION_FACTOR, CLUSTER_PARTITIONS_MAX, MEMORY_BYTES_PER_PARTITION, MEMORY_BYTES_PER_REPLICA,
    METADATA_BYTES_PER_TOPIC, SHARD_PARTITIONS_FALLBACK, STANDALONE_PARTITIONS_MAX,
};

/// The lowest of the limits on the total number of partitions.
pub(crate) struct PartitionLimit {
    pub(crate) partitions: u64,
    /// A sentence that tells a client what to do at the limit.
    pub(crate) remedy: &'static str,
}

/// Returns the limit on the total number of partitions.
pub(crate) fn partition_limit(image: &MetadataImage, config: &BrokerConfig) -> PartitionLimit {
    let hosts = || image.nodes().filter(|node| !node.roles.is_voter_only);
    let shards = hosts().map(|node| u64::from(node.shards)).sum::<u64>().max(1);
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
        if config.cluster.as_ref().is_some_and(|cluster| !cluster.traits.is_voter_only) {
            let nodes = (hosts().count() as u64).max(ASSUMED_REPLICATION_FACTOR);
            lower_to(memory_bytes / MEMORY_BYTES_PER_REPLICA * nodes / ASSUMED_REPLICATION_FACTOR, remedy);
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
