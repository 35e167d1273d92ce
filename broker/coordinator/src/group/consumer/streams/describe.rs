//! `StreamsGroupDescribe`.

use std::sync::Arc;

use wire::kafka::message::Pacer;
use wire::kafka::streams_group_describe::{
    DescribedStreamsGroup, DescribedStreamsMember, DescribedSubtopology, DescribedTopology, TaskAssignment,
};
use wire::kafka::streams_group_heartbeat::{Subtopology, TopicInfo, Topology};

use super::task_offsets::TaskOffsetsByMember;
use super::tasks::{Role, Task, to_task_ids};
use super::topology::{ConfiguredTopology, topic_names};
use crate::group::assignor::consume_budget;
use crate::group::consumer::state::Members;
use crate::group::consumer::{Catalog, GroupError, GroupType};
use crate::group::group_coordinator::GroupCoordinator;

/// The state of a streams group that has members, but whose topics are missing or incorrectly partitioned.
pub const NOT_READY: &str = "NotReady";

/// A snapshot of a streams group, from which a response can be built incrementally.
pub struct StreamsGroupDescription {
    /// The group's topology. The client must be allowed to describe all of its topics.
    pub topology: Arc<Topology>,
    /// The group-level fields, without the topology and the members.
    summary: DescribedStreamsGroup,
    members: Members,
    task_offsets: TaskOffsetsByMember,
    catalog: Arc<dyn Catalog>,
}

impl<T> GroupCoordinator<T> {
    /// Takes a snapshot of one group for `StreamsGroupDescribe`.
    ///
    /// # Errors
    ///
    /// Returns `GROUP_ID_NOT_FOUND` if there is no such streams group.
    pub fn describe_streams_group(&self, id: &str) -> Result<StreamsGroupDescription, GroupError> {
        self.check_group_type(id, GroupType::Streams)?;
        let Some(group) = self.consumer_groups.get(id) else { unreachable!("{id} is not a streams group") };
        Ok(StreamsGroupDescription {
            topology: group.state.topology.clone().unwrap_or_default(),
            summary: DescribedStreamsGroup {
                group_id: group.id.clone(),
                group_state: group.to_listed_group().group_state,
                group_epoch: group.state.group.epoch,
                assignment_epoch: group.state.target.epoch,
                ..DescribedStreamsGroup::default()
            },
            members: group.state.members.clone(),
            task_offsets: group.streams.task_offsets.clone(),
            catalog: self.catalog(),
        })
    }
}

impl StreamsGroupDescription {
    /// Builds the full description, yielding as needed. The caller fills in the authorized operations.
    pub async fn into_response(self, budget: &mut impl Pacer) -> DescribedStreamsGroup {
        let mut members = Vec::with_capacity(self.members.size());
        for (id, member) in &self.members {
            let (info, streams) = (&member.info, member.info.streams.clone().unwrap_or_default());
            let (task_offsets, task_end_offsets) = self
                .task_offsets
                .get(id)
                .map(|report| (report.offsets.clone(), report.end_offsets.clone()))
                .unwrap_or_default();
            consume_budget(
                budget,
                4 + member.current.assigned.len() + member.target().len() + task_offsets.len(),
            )
            .await;
            members.push(DescribedStreamsMember {
                member_id: id.clone(),
                member_epoch: member.current.epoch,
                instance_id: info.instance_id.clone(),
                rack_id: info.rack_id.clone(),
                client_id: info.client_id.clone(),
                client_host: info.client_host.clone(),
                topology_epoch: streams.topology_epoch,
                process_id: streams.process_id.clone(),
                user_endpoint: streams.user_endpoint.clone(),
                client_tags: streams.client_tags.clone(),
                task_offsets,
                task_end_offsets,
                assignment: self.describe_tasks(&member.current.partitions().collect::<Vec<_>>()),
                target_assignment: self.describe_tasks(member.target()),
                is_classic: false,
            });
        }
        consume_budget(budget, 4 * topic_names(&self.topology).count()).await;
        DescribedStreamsGroup { topology: Some(self.describe_topology()), members, ..self.summary }
    }

    fn describe_tasks(&self, tasks: &[Task]) -> TaskAssignment {
        let [active_tasks, standby_tasks] = [Role::Active, Role::Standby]
            .map(|role| to_task_ids(&self.topology, role, tasks.iter().copied()));
        TaskAssignment { active_tasks, standby_tasks, warmup_tasks: Vec::new() }
    }

    fn describe_topology(&self) -> DescribedTopology {
        let configured = ConfiguredTopology::new(&self.topology, &*self.catalog);
        let with_counts = |topics: &[TopicInfo]| {
            let with_count = |topic: &TopicInfo| TopicInfo {
                partitions: configured.partition_count(&topic.name).max(topic.partitions),
                ..topic.clone()
            };
            topics.iter().map(with_count).collect()
        };
        let describe = |subtopology: &Subtopology| DescribedSubtopology {
            subtopology_id: subtopology.subtopology_id.clone(),
            source_topics: subtopology.source_topics.clone(),
            repartition_sink_topics: subtopology.repartition_sink_topics.clone(),
            state_changelog_topics: with_counts(&subtopology.state_changelog_topics),
            repartition_source_topics: with_counts(&subtopology.repartition_source_topics),
        };
        let subtopologies = self.topology.subtopologies.iter().map(describe).collect();
        DescribedTopology { epoch: self.topology.epoch, subtopologies: Some(subtopologies) }
    }
}
