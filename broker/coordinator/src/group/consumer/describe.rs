//! `ConsumerGroupDescribe` and `ListGroups` for consumer groups.

use std::sync::Arc;

use wire::kafka::Str;
use wire::kafka::consumer_group_describe::{
    DescribedAssignment, DescribedConsumer, DescribedConsumerGroup, DescribedPartitions,
};
use wire::kafka::list_groups::ListedGroup;
use wire::kafka::message::Pacer;

use super::catalog::Catalog;
use super::group_type::GroupType;
use super::heartbeat::GroupError;
use super::member::{TopicIdPartition, by_topic, sorted};
use super::share;
use super::state::Members;
use super::step::ConsumerGroup;
use super::streams;
use crate::group::assignor::consume_budget;
use crate::group::group_coordinator::GroupCoordinator;

/// Kafka's names for the consumer group states.
///
/// In order: no members, no target assignment for the group epoch, some members still reconciling, and all
/// members at their target.
pub const CONSUMER_GROUP_STATES: [&str; 4] = ["Empty", "Assigning", "Reconciling", "Stable"];

/// A snapshot of a consumer group, from which a response can be built incrementally.
pub struct GroupDescription {
    /// The group-level fields, without members.
    summary: DescribedConsumerGroup,
    members: Members,
    catalog: Arc<dyn Catalog>,
}

impl<T> ConsumerGroup<T> {
    pub(crate) fn to_listed_group(&self) -> ListedGroup {
        let ([empty, assigning, reconciling, stable], state) = (CONSUMER_GROUP_STATES, &self.state);
        let name = match (state.members.is_empty(), state.is_assigning(), state.is_stable()) {
            (true, ..) => empty,
            _ if state.group_type() == GroupType::Share => stable,
            _ if self.streams.is_not_ready() => streams::NOT_READY,
            (_, true, _) => assigning,
            (.., false) => reconciling,
            (.., true) => stable,
        };
        let [protocol_type, group_type, group_state] =
            [state.group_type().name(), state.group_type().name(), name].map(Str::from_static);
        ListedGroup { group_id: self.id.clone(), protocol_type, group_state, group_type }
    }
}

impl<T> GroupCoordinator<T> {
    /// Takes a snapshot of one group for `ConsumerGroupDescribe`.
    ///
    /// # Errors
    ///
    /// Returns `GROUP_ID_NOT_FOUND` if there is no such consumer group. Clients then fall back to
    /// `DescribeGroups`.
    pub fn describe_consumer_group(&self, id: &str) -> Result<GroupDescription, GroupError> {
        self.describe_as(GroupType::Consumer, id)
    }

    /// Like [`Self::describe_consumer_group`], for a group of any type.
    pub fn describe_as(&self, group_type: GroupType, id: &str) -> Result<GroupDescription, GroupError> {
        self.check_group_type(id, group_type)?;
        let Some(group) = self.consumer_groups.get(id) else { unreachable!("{id} is not a consumer group") };
        let assignor = match group_type {
            GroupType::Consumer => group.state.assignor(&self.fx.policy.consumer).name(),
            GroupType::Share => share::assignor::NAME,
            GroupType::Streams => streams::assignor::NAME,
        };
        let summary = DescribedConsumerGroup {
            group_id: group.id.clone(),
            group_state: group.to_listed_group().group_state,
            group_epoch: group.state.group.epoch,
            assignment_epoch: group.state.target.epoch,
            assignor_name: Str::from_static(assignor),
            ..DescribedConsumerGroup::default()
        };
        Ok(GroupDescription { summary, members: group.state.members.clone(), catalog: self.catalog() })
    }
}

impl GroupDescription {
    /// Builds the full description, yielding as needed. The caller fills in the authorized operations.
    pub async fn into_response(self, budget: &mut impl Pacer) -> DescribedConsumerGroup {
        let mut members = Vec::with_capacity(self.members.size());
        for (id, member) in &self.members {
            let info = &member.info;
            consume_budget(budget, 4 + info.topics.count()).await;
            let owned = sorted(
                member.current.partitions().chain(member.current.revoking.iter().map(|owned| owned.0)),
            );
            members.push(DescribedConsumer {
                member_id: id.clone(),
                instance_id: info.instance_id.clone(),
                rack_id: info.rack_id.clone(),
                member_epoch: member.current.epoch,
                client_id: info.client_id.clone(),
                client_host: info.client_host.clone(),
                subscribed_topic_names: info.topics.to_list(),
                subscribed_topic_regex: Some(info.regex.clone().unwrap_or_default()),
                assignment: self.describe_assignment(owned.into_iter(), budget).await,
                target_assignment: self.describe_assignment(member.target().iter().copied(), budget).await,
                member_type: i8::from(!member.is_classic()),
            });
        }
        DescribedConsumerGroup { members, ..self.summary }
    }

    async fn describe_assignment(
        &self,
        assigned: impl Iterator<Item = TopicIdPartition>,
        budget: &mut impl Pacer,
    ) -> DescribedAssignment {
        let mut topic_partitions = Vec::new();
        for (topic_id, partitions) in by_topic(assigned) {
            consume_budget(budget, partitions.len()).await;
            if let Some(name) = self.catalog.topic_name(&topic_id) {
                topic_partitions.push(DescribedPartitions { topic_id, topic_name: name.clone(), partitions });
            }
        }
        DescribedAssignment { topic_partitions }
    }
}
