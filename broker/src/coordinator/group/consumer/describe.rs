//! What operators are told of a consumer group.

use std::sync::Arc;

use wire::kafka::consumer_group_describe::{
    DescribedAssignment, DescribedConsumer, DescribedConsumerGroup, DescribedPartitions,
};
use wire::kafka::list_groups::ListedGroup;
use wire::kafka::message::Pace;
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::heartbeat::Refused;
use super::member::{Partition, by_topic, sorted};
use super::state::Members;
use super::step::ConsumerGroup;
use crate::coordinator::group::assignor::work;
use crate::coordinator::group::classic::{CONSUMER, GroupState};
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::group::member_ids::beginning;
use crate::coordinator::limits;

/// Kafka's names: no members; no targets for the epoch yet; not all members have theirs; all have.
pub const STATES: [&str; 4] = ["Empty", "Assigning", "Reconciling", "Stable"];

/// A group at one moment.
pub struct Description {
    /// Without members.
    head: DescribedConsumerGroup,
    members: Members,
    catalog: Arc<dyn Catalog>,
}

impl<T> ConsumerGroup<T> {
    pub(crate) fn listed(&self) -> ListedGroup {
        let ([empty, assigning, reconciling, stable], state) = (STATES, &self.state);
        let name = match (state.members.is_empty(), state.is_assigning(), state.is_stable()) {
            (true, ..) => empty,
            (_, true, _) => assigning,
            (.., false) => reconciling,
            (.., true) => stable,
        };
        let [protocol_type, group_type, group_state] = [CONSUMER, CONSUMER, name].map(Str::from_static);
        ListedGroup { group_id: self.id.clone(), protocol_type, group_state, group_type }
    }
}

impl<T> GroupCoordinator<T> {
    /// One group for `ConsumerGroupDescribe`. Upon the refusal clients ask for a classic one.
    pub fn describe_consumers(&self, id: &str) -> Result<Description, Refused> {
        let is_there = self.groups.get(id).is_some_and(|group| group.state() != GroupState::Dead);
        let Some(group) = self.consumers.get(id).filter(|_| is_there) else {
            let why = if is_there { "is not a consumer group" } else { "not found" };
            let id = beginning(id, limits::GROUP_ID_BYTES_MAX);
            return Err(Refused::new(ErrorCode::GroupIdNotFound, format!("Group {id} {why}.")));
        };
        let head = DescribedConsumerGroup {
            group_id: group.id.clone(),
            group_state: group.listed().group_state,
            group_epoch: group.state.group.epoch,
            assignment_epoch: group.state.target.epoch,
            assignor_name: Str::from_static(group.state.assignor(&self.fx.policy.consumer).name()),
            ..DescribedConsumerGroup::default()
        };
        Ok(Description { head, members: group.state.members.clone(), catalog: self.catalog() })
    }
}

impl Description {
    /// With all members. Authorised operations are the caller's to fill in.
    pub async fn tell(self, pace: &mut impl Pace) -> DescribedConsumerGroup {
        let mut members = Vec::with_capacity(self.members.size());
        for (id, member) in &self.members {
            let terms = &member.terms;
            work(pace, 4 + terms.topics.count()).await;
            let owned = sorted(
                member.current.partitions().chain(member.current.revoking.iter().map(|owned| owned.0)),
            );
            members.push(DescribedConsumer {
                member_id: id.clone(),
                instance_id: terms.instance_id.clone(),
                rack_id: terms.rack_id.clone(),
                member_epoch: member.current.epoch,
                client_id: terms.client_id.clone(),
                client_host: terms.client_host.clone(),
                subscribed_topic_names: terms.topics.to_list(),
                subscribed_topic_regex: Some(terms.expression.clone().unwrap_or_default()),
                assignment: self.named(owned.into_iter(), pace).await,
                target_assignment: self.named(member.target().iter().copied(), pace).await,
                member_type: i8::from(!member.is_classic()),
            });
        }
        DescribedConsumerGroup { members, ..self.head }
    }

    async fn named(&self, all: impl Iterator<Item = Partition>, pace: &mut impl Pace) -> DescribedAssignment {
        let mut topic_partitions = Vec::new();
        for (topic_id, partitions) in by_topic(all) {
            work(pace, partitions.len()).await;
            if let Some(name) = self.catalog.name_of(&topic_id) {
                topic_partitions.push(DescribedPartitions { topic_id, topic_name: name.clone(), partitions });
            }
        }
        DescribedAssignment { topic_partitions }
    }
}
