//! Offsets of partitions, asked of their leaders: one request to each, however many topics they are.

use std::collections::BTreeMap;

use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{ErrorCode, Str};

use super::cluster::Cluster;
use super::error::CliError;

/// The offset of the first record, as `ListOffsets` asks for it.
pub(super) const EARLIEST: i64 = -2;
/// The offset that the next record will get.
pub(super) const LATEST: i64 = -1;
/// Topics of one request.
pub(super) const TOPICS_A_REQUEST: usize = 2_000;

/// By topic and partition.
pub(super) type Offsets = BTreeMap<(Str, i32), i64>;

/// Where partitions begin and end, as far as their leaders say: who is on call needs the others most when some do not.
pub(super) struct Bounds {
    pub(super) starts: Offsets,
    pub(super) ends: Offsets,
}

impl Bounds {
    pub(super) fn of(cluster: &mut Cluster, topics: &[MetadataResponseTopic]) -> Self {
        let (starts, _) = ask(cluster, topics, EARLIEST);
        let (ends, outcome) = ask(cluster, topics, LATEST);
        if let Err(error) = outcome {
            super::note(&error.cause());
        }
        Self { starts, ends }
    }

    /// Offsets that a partition has from this one on.
    pub(super) fn behind(&self, partition: &(Str, i32), offset: i64) -> Option<i64> {
        Some((self.ends.get(partition)? - offset.max(*self.starts.get(partition)?)).max(0))
    }
}

/// One offset of each partition of a topic: [`EARLIEST`], [`LATEST`], or the first at a time in ms.
pub(super) fn offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    timestamp: i64,
) -> Result<Vec<(i32, i64)>, CliError> {
    let (found, outcome) = ask(cluster, std::slice::from_ref(topic), timestamp);
    outcome.map(|()| found.into_iter().map(|((_, index), offset)| (index, offset)).collect())
}

/// Those that were told, and why the first of the others was not.
fn ask(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
    timestamp: i64,
) -> (Offsets, Result<(), CliError>) {
    let check = |name: &Str, index, code| {
        CliError::check(|| format!("the offsets of partition {index} of {name}"), code, None)
    };
    let (mut by_leader, mut found, mut outcome) =
        (BTreeMap::<i32, Vec<ListOffsetsTopic>>::new(), Offsets::new(), Ok(()));
    for topic in topics {
        let name = topic.name.clone().unwrap_or_default();
        for each in &topic.partitions {
            let partition_index = each.partition_index;
            if each.leader_id < 0 {
                outcome = outcome
                    .and_then(|()| check(&name, partition_index, ErrorCode::LeaderNotAvailable.code()));
                continue;
            }
            let partition = ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
            let asked = by_leader.entry(each.leader_id).or_default();
            match asked.last_mut().filter(|last| last.name == name) {
                Some(last) => last.partitions.push(partition),
                None => asked.push(ListOffsetsTopic { name: name.clone(), partitions: vec![partition] }),
            }
        }
    }
    for (leader, topics) in by_leader {
        for topics in topics.chunks(TOPICS_A_REQUEST) {
            let request =
                ListOffsetsRequest { replica_id: -1, topics: topics.to_vec(), ..Default::default() };
            let answer = match cluster.node(leader).and_then(|leader| leader.call(&request)) {
                Ok(answer) => answer,
                Err(error) => {
                    outcome = outcome.and(Err(error));
                    break;
                }
            };
            for topic in answer.topics {
                for each in topic.partitions {
                    outcome =
                        outcome.and_then(|()| check(&topic.name, each.partition_index, each.error_code));
                    found.extend(
                        (each.error_code == 0)
                            .then(|| ((topic.name.clone(), each.partition_index), each.offset)),
                    );
                }
            }
        }
    }
    (found, outcome)
}
