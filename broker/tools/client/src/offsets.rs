//! Fetches partition offsets from their leaders, batching topics into as few `ListOffsets` requests as
//! possible.

use std::collections::BTreeMap;

use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{ErrorCode, Str};

use crate::cluster::Cluster;
use crate::error::CliError;
use crate::output::note;

/// The `ListOffsets` timestamp that requests the log start offset.
pub const EARLIEST: i64 = -2;
/// The `ListOffsets` timestamp that requests the end offset.
pub const LATEST: i64 = -1;
/// The `ListOffsets` timestamp that requests the first offset on the leader's disk (KIP-405).
pub const EARLIEST_LOCAL: i64 = -4;
/// Maximum number of topics in one request.
pub const TOPICS_PER_REQUEST: usize = 2_000;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// Offsets by topic and partition.
pub type Offsets = BTreeMap<(Str, i32), i64>;

/// The start and end offsets of partitions. Partitions whose leaders did not respond are omitted, because
/// partial results matter most during an outage.
#[derive(Default)]
pub struct Bounds {
    /// The log start offsets.
    pub starts: Offsets,
    /// The end offsets.
    pub ends: Offsets,
}

impl Bounds {
    /// Fetches the bounds of all partitions of `topics`, omitting failed partitions.
    pub fn fetch(cluster: &mut Cluster, topics: &[MetadataResponseTopic]) -> Self {
        let (starts, _) = list_offsets(cluster, topics, EARLIEST, READ_UNCOMMITTED);
        let (ends, outcome) = list_offsets(cluster, topics, LATEST, READ_UNCOMMITTED);
        if let Err(error) = outcome {
            note(&error.cause());
        }
        Self { starts, ends }
    }

    /// Returns the number of offsets from `offset` to the end of the partition, or `None` if its bounds are
    /// unknown.
    pub fn lag(&self, partition: &(Str, i32), offset: i64) -> Option<i64> {
        Some((self.ends.get(partition)? - offset.max(*self.starts.get(partition)?)).max(0))
    }
}

/// Fetches one offset for each partition of a topic. `timestamp` is [`EARLIEST`], [`LATEST`] or a time in
/// milliseconds.
pub fn offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    timestamp: i64,
) -> Result<Vec<(i32, i64)>, CliError> {
    let (found, outcome) = list_offsets(cluster, std::slice::from_ref(topic), timestamp, READ_UNCOMMITTED);
    outcome.map(|()| found.into_iter().map(|((_, index), offset)| (index, offset)).collect())
}

/// Like [`offsets`] for several topics, omitting failed partitions.
pub fn available_offsets(cluster: &mut Cluster, topics: &[MetadataResponseTopic], timestamp: i64) -> Offsets {
    list_offsets(cluster, topics, timestamp, READ_UNCOMMITTED).0
}

/// Fetches the last stable offset of each partition of a topic. Below it, all transactions are complete.
pub fn last_stable_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<BTreeMap<i32, i64>, CliError> {
    let (found, outcome) = list_offsets(cluster, std::slice::from_ref(topic), LATEST, READ_COMMITTED);
    outcome.map(|()| found.into_iter().map(|((_, index), offset)| (index, offset)).collect())
}

/// Returns the offsets that could be fetched, and the first error for those that could not.
fn list_offsets(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
    timestamp: i64,
    isolation_level: i8,
) -> (Offsets, Result<(), CliError>) {
    let check = |name: &Str, index, code| {
        CliError::check(|| format!("cannot fetch the offsets of partition {index} of {name}"), code, None)
    };
    let (mut by_leader, mut found, mut outcome) =
        (BTreeMap::<i32, Vec<ListOffsetsTopic>>::new(), Offsets::new(), Ok(()));
    for topic in topics {
        let name = topic.name.clone().unwrap_or_default();
        for metadata in &topic.partitions {
            let partition_index = metadata.partition_index;
            let partition = ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
            if metadata.leader_id < 0 {
                outcome = outcome
                    .and_then(|()| check(&name, partition_index, ErrorCode::LeaderNotAvailable.code()));
                continue;
            }
            let requested = by_leader.entry(metadata.leader_id).or_default();
            match requested.last_mut().filter(|last| last.name == name) {
                Some(last) => last.partitions.push(partition),
                None => requested.push(ListOffsetsTopic { name: name.clone(), partitions: vec![partition] }),
            }
        }
    }
    for (leader, topics) in by_leader {
        for topics in topics.chunks(TOPICS_PER_REQUEST) {
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level,
                topics: topics.to_vec(),
                ..Default::default()
            };
            let response = match cluster.connection_to(leader).and_then(|leader| leader.call(&request)) {
                Ok(response) => response,
                Err(error) => {
                    outcome = outcome.and(Err(error));
                    break;
                }
            };
            for topic in response.topics {
                for partition in topic.partitions {
                    outcome = outcome
                        .and_then(|()| check(&topic.name, partition.partition_index, partition.error_code));
                    found.extend(
                        (partition.error_code == 0)
                            .then(|| ((topic.name.clone(), partition.partition_index), partition.offset)),
                    );
                }
            }
        }
    }
    (found, outcome)
}
