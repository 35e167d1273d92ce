//! Reports the sizes and storage failures of a shard's replicas, for `DescribeLogDirs`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use broker_metrics::activity::Rates;
use reactor::YieldBudget;
use wire::kafka::Uuid;

use super::{Shard, can_open_on_demand};
use crate::partition::Partition;
use crate::{PartitionId, limits};

/// The topic ID under which [`LogSelection::Busiest`] reports the total size of all other replicas. The partition
/// index is their number.
pub const OTHER_LOGS: Uuid = Uuid::ZERO;

/// The replicas to report.
#[derive(Debug, Clone)]
pub enum LogSelection {
    /// All of them.
    All,
    /// Those of these partitions.
    Only(Arc<BTreeSet<PartitionId>>),
    /// The sizes of those with the most traffic, and the failures of all.
    Busiest,
}

/// A partition, the size of its log in bytes, and its recent rates.
pub type LogSize = (PartitionId, u64, Rates);

impl Shard {
    /// Returns the sizes of the selected replicas on this shard, without opening any.
    pub async fn log_sizes(&self, selection: &LogSelection) -> Vec<LogSize> {
        let (mut sizes, mut budget) = (Vec::new(), YieldBudget::every(limits::PARTITIONS_PER_YIELD));
        let if_open = |id| self.partition_if_open(id).map(|partition| log_size(&partition));
        let empty = |id| (id, 0, Rates::default());
        match selection {
            LogSelection::All => {
                let image = self.image();
                for topic in image.topics_unordered() {
                    for partition in &topic.partitions {
                        if let Some(replica) = self.held_replica(&image, partition) {
                            let id = PartitionId { topic: topic.id, index: partition.index };
                            let is_unopened =
                                || can_open_on_demand(topic, partition) && self.store.is_unused(replica.log);
                            sizes.extend(if_open(id).or_else(|| is_unopened().then(|| empty(id))));
                        }
                        budget.step().await;
                    }
                    budget.step().await;
                }
            }
            LogSelection::Only(ids) => {
                for id in ids.iter().copied() {
                    sizes.extend(if_open(id).or_else(|| self.topic_of_unopened(id).map(|_| empty(id))));
                    budget.step().await;
                }
            }
            LogSelection::Busiest => {
                let (mut busiest, mut other_bytes) = (BTreeMap::new(), 0);
                for (position, size) in
                    self.open_partitions().map(|partition| log_size(&partition)).enumerate()
                {
                    busiest.insert(((size.2.bytes_in + size.2.bytes_out).ceil() as u64, position), size);
                    if busiest.len() > limits::BUSIEST_LOGS_REPORTED_MAX {
                        other_bytes += busiest.pop_first().map_or(0, |(_, (_, bytes, _))| bytes);
                    }
                    budget.step().await;
                }
                sizes.extend(busiest.into_values());
                let assigned = self.image().shard_loads().get(self.index.index()).copied().unwrap_or(0);
                let index = assigned.saturating_sub(sizes.len() as u32) as i32;
                let others = (PartitionId { topic: OTHER_LOGS, index }, other_bytes, Rates::default());
                sizes.extend((index > 0).then_some(others));
            }
        }
        sizes
    }

    /// Returns the selected partitions with storage failures, each with the affected file or directory. The length
    /// of the list is capped.
    pub async fn failed_files(&self, selection: &LogSelection) -> Vec<(PartitionId, PathBuf)> {
        let partitions: Box<dyn Iterator<Item = Option<Rc<Partition>>>> = match selection {
            LogSelection::Only(ids) => Box::new(ids.iter().map(|id| self.partition_if_open(*id))),
            LogSelection::All | LogSelection::Busiest => Box::new(self.open_partitions().map(Some)),
        };
        let (mut failed, mut budget) = (Vec::new(), YieldBudget::every(limits::PARTITIONS_PER_YIELD));
        for partition in partitions {
            failed.extend(partition.and_then(|partition| Some((partition.id, partition.failed_file()?))));
            if failed.len() == limits::FAILED_FILES_REPORTED_MAX {
                break;
            }
            budget.step().await;
        }
        failed
    }

    fn open_partitions(&self) -> impl Iterator<Item = Rc<Partition>> {
        (0..).map_while(|index| self.partition_at(index))
    }
}

fn log_size(partition: &Partition) -> LogSize {
    (partition.id, partition.log.size_bytes(), partition.traffic.rates())
}
