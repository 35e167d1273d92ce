//! The offsets, sizes and rates of partitions, which `topic list` and `topic describe` show.

use std::collections::BTreeMap;

use broker_client::cluster::{Cluster, node_status};
use broker_client::error::CliError;
use broker_client::offsets::{Bounds, TOPICS_PER_REQUEST};
use broker_client::output::note;
use broker_metrics::activity::Rates;
use serde_json::Value;
use wire::kafka::Str;
use wire::kafka::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest,
};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::types::Float64;

/// The figures of some partitions, as far as the brokers report them to this user.
#[derive(Default)]
pub(crate) struct PartitionFigures {
    /// Whether the broker that sent the metadata has a controller. If not, the leaders and ISRs in the metadata
    /// may be stale, and there are no figures.
    pub(crate) is_current: bool,
    pub(crate) bounds: Bounds,
    usage: BTreeMap<(Str, i32), Usage>,
    /// Whether the brokers report rates, which Kafka does not.
    has_rates: bool,
}

/// The size of a partition's largest replica, and the rates of all its replicas together.
#[derive(Default)]
struct Usage {
    size_bytes: i64,
    rates: Rates,
}

impl PartitionFigures {
    pub(crate) fn fetch(cluster: &mut Cluster, topics: &[MetadataResponseTopic]) -> Result<Self, CliError> {
        if topics.is_empty() {
            return Ok(Self::default());
        }
        let status = node_status(cluster.bootstrap())?;
        if status.as_ref().is_some_and(|status| !status.has_controller) {
            note(
                "this broker has no controller, so leaders, ISRs and offsets are unknown; see `corelane status`",
            );
            return Ok(Self::default());
        }
        let requested = |topic: &MetadataResponseTopic| DescribableLogDirTopic {
            topic: topic.name.clone().unwrap_or_default(),
            partitions: topic.partitions.iter().map(|partition| partition.partition_index).collect(),
        };
        let (bounds, mut usage) = (Bounds::fetch(cluster, topics), BTreeMap::<_, Usage>::new());
        let mut silent = Vec::new();
        for broker in cluster.brokers()? {
            let responses = topics.chunks(TOPICS_PER_REQUEST).map_while(|topics| {
                let topics = Some(topics.iter().map(requested).collect());
                let request =
                    DescribeLogDirsRequest { topics, include_rates: status.is_some(), summarize: false };
                let response = cluster.connection_to(broker).and_then(|broker| broker.call(&request));
                response.inspect_err(|_| silent.push(broker)).ok()
            });
            for topic in responses.flat_map(|response| response.results).flat_map(|dir| dir.topics) {
                for replica in topic.partitions {
                    let total = usage.entry((topic.name.clone(), replica.partition_index)).or_default();
                    total.size_bytes = total.size_bytes.max(replica.partition_size);
                    total.rates += replica_rates(&replica);
                }
            }
        }
        // Followers know neither the rates nor how far they are behind.
        for topic in topics {
            for partition in topic.partitions.iter().filter(|partition| silent.contains(&partition.leader_id))
            {
                usage.remove(&(topic.name.clone().unwrap_or_default(), partition.partition_index));
            }
        }
        Ok(Self { is_current: true, bounds, usage, has_rates: status.is_some() })
    }

    /// Adds the total size and rates of `partitions` to a row. They are null if those of a partition are unknown.
    pub(crate) fn add_usage(&self, mut row: Value, partitions: impl Iterator<Item = (Str, i32)>) -> Value {
        let total = self.total(partitions);
        row["size_bytes"] = total.as_ref().map(|total| total.size_bytes).into();
        add_rates(&mut row, total.filter(|_| self.has_rates).map(|total| total.rates));
        row
    }

    /// Returns the rates of some partitions together, if they are known for all.
    pub(crate) fn total_rates(&self, partitions: impl Iterator<Item = (Str, i32)>) -> Option<Rates> {
        self.total(partitions).filter(|_| self.has_rates).map(|total| total.rates)
    }

    fn total(&self, mut partitions: impl Iterator<Item = (Str, i32)>) -> Option<Usage> {
        partitions.try_fold(Usage::default(), |mut total, partition| {
            let usage = self.usage.get(&partition)?;
            total.size_bytes += usage.size_bytes;
            total.rates += usage.rates;
            Some(total)
        })
    }
}

pub(crate) fn rates(bytes_in: Float64, records_in: Float64, bytes_out: Float64) -> Rates {
    Rates { bytes_in: bytes_in.0 as f32, records_in: records_in.0 as f32, bytes_out: bytes_out.0 as f32 }
}

pub(crate) fn replica_rates(replica: &DescribeLogDirsPartition) -> Rates {
    rates(replica.bytes_in_rate, replica.records_in_rate, replica.bytes_out_rate)
}

/// Adds rates to a JSON object, or nulls if they are unknown.
pub(crate) fn add_rates(row: &mut Value, rates: Option<Rates>) {
    row["in_byte_rate"] = rates.map(|rates| rates.bytes_in as i64).into();
    row["records_per_second"] = rates.map(|rates| (f64::from(rates.records_in) * 10.0).round() / 10.0).into();
    row["out_byte_rate"] = rates.map(|rates| rates.bytes_out as i64).into();
}
