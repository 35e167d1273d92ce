//! Endpoint information, with which an application routes interactive queries to the owner of a partition.
//!
//! Members only compare the epoch of this information for equality. It is therefore a hash of the group's
//! state instead of a counter, which needs no record and is the same on the next coordinator.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use wire::kafka::streams_group_heartbeat::{Endpoint, EndpointToPartitions, TopicPartitions, Topology};

use super::tasks::{Role, Task, subtopology_index};
use super::topology::{ConfiguredTopology, input_topics};
use crate::group::consumer::member::{Member, by_topic};
use crate::group::consumer::state::State;

/// Returns a hash of the member's endpoint and tasks, or 0 if it has no endpoint.
pub(in crate::group::consumer) fn endpoint_hash(member: &Member) -> u64 {
    let Some(endpoint) = endpoint_of(member) else {
        return 0;
    };
    let mut hasher = DefaultHasher::new();
    (endpoint.host.as_str(), endpoint.port).hash(&mut hasher);
    member.current.partitions().for_each(|(id, partition)| (id.0, partition).hash(&mut hasher));
    hasher.finish()
}

/// Returns the epoch of the endpoint information, which is never negative.
pub(super) fn epoch(state: &State) -> i32 {
    (state.counts.endpoints >> 33) as i32
}

/// Returns the input partitions of the tasks at each endpoint.
///
/// Kafka returns one entry for each member instead, but clients before 4.4 keep only the last entry for an
/// endpoint, and so miss the partitions of an instance's other threads.
pub(super) fn partitions_by_endpoint(
    state: &State,
    topology: &Topology,
    configured: &ConfiguredTopology,
) -> Vec<EndpointToPartitions> {
    let mut by_endpoint = BTreeMap::<_, Vec<Task>>::new();
    for member in state.members.values() {
        if let Some(endpoint) = endpoint_of(member) {
            by_endpoint
                .entry((&endpoint.host, endpoint.port))
                .or_default()
                .extend(member.current.partitions());
        }
    }
    let partitions = |tasks: &[Task], role: Role| {
        let mut topics = Vec::new();
        for (id, tasks) in by_topic(tasks.iter().copied().filter(|task| role.matches(*task))) {
            for topic in topology.subtopologies.get(subtopology_index(id)).into_iter().flat_map(input_topics)
            {
                // A subtopology has as many tasks as its widest input has partitions.
                let existing =
                    tasks.partition_point(|partition| *partition < configured.partition_count(topic));
                if existing > 0 {
                    topics.push(TopicPartitions {
                        topic: topic.clone(),
                        partitions: tasks[..existing].to_vec(),
                    });
                }
            }
        }
        topics
    };
    let entries = by_endpoint.into_iter().map(|((host, port), mut tasks)| {
        tasks.sort_unstable();
        EndpointToPartitions {
            user_endpoint: Endpoint { host: host.clone(), port },
            active_partitions: partitions(&tasks, Role::Active),
            standby_partitions: partitions(&tasks, Role::Standby),
        }
    });
    entries.collect()
}

fn endpoint_of(member: &Member) -> Option<&Endpoint> {
    member.info.streams.as_ref()?.user_endpoint.as_ref()
}
