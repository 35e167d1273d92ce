//! Describes groups of every type in one form, for the monitor of consumer lag.

use std::ops::Bound;

use broker_config::group::POP_METADATA_PREFIX;
use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::consumer_protocol::{self, Assignment, NamedPartitions};

use super::classic::GroupState;
use super::consumer::GroupType;
use super::departures::{ClientName, Departure};
use super::group_coordinator::GroupCoordinator;
use super::records::Record;
use crate::limits::DECODED_ASSIGNMENT_BYTES_MAX;

/// A snapshot of the members of a group.
#[derive(Default)]
pub struct Membership {
    /// Whether the group has RocketMQ members, or had them last.
    pub is_rocketmq: bool,
    /// The current members.
    pub members: Vec<Consumer>,
    /// The latest departures, oldest first.
    pub departures: Vec<Departure>,
    /// The index of a member for which a rebalance is waiting, and the generation or epoch that the member has.
    pub awaited: Option<(usize, i32)>,
}

/// A member of a group.
pub struct Consumer {
    /// The member's client.
    pub client: ClientName,
    /// The metadata of an external member, such as [`PUSH_MEMBER`](crate::PUSH_MEMBER). Empty for other members.
    pub mode: Bytes,
    /// Computes the member's partitions, which may be many and need not exist. An external member has only topics.
    pub assignment: Box<dyn Fn() -> Vec<NamedPartitions>>,
}

/// A durable offset of a group.
pub struct CommittedOffset {
    /// The topic name and the partition index.
    pub partition: (Str, i32),
    /// The offset, with its metadata and its time.
    pub value: OffsetCommitValue,
    /// Whether a Kafka member subscribes to the topic.
    pub is_subscribed: bool,
}

impl Consumer {
    /// Describes a member whose assignment is in the consumer protocol's encoding. Invalid bytes assign nothing.
    pub(crate) fn with_encoded_assignment(client: ClientName, mode: Bytes, assignment: Bytes) -> Self {
        let decode = move || {
            consumer_protocol::decode::<Assignment>(assignment.clone(), DECODED_ASSIGNMENT_BYTES_MAX)
                .unwrap_or_default()
                .topics
        };
        Self { client, mode, assignment: Box::new(decode) }
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the IDs of up to `count` groups that follow `last`.
    pub fn group_ids_after(&self, last: Option<&Str>, count: usize) -> Vec<Str> {
        let first = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.groups.range::<Str, _>((first, Bound::Unbounded)).take(count).map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether a group of any type exists.
    pub fn has_group(&self, id: &str) -> bool {
        self.groups.get(id).is_some_and(|group| group.state() != GroupState::Dead)
    }

    /// Returns the members of a group, unless it does not exist or is a share group.
    pub fn membership(&self, id: &Str) -> Option<Membership> {
        let classic = self.groups.get(id).filter(|group| group.state() != GroupState::Dead)?;
        if let Some(external) = self.external.get(id) {
            let members = external.members.iter().map(|member| {
                Consumer::with_encoded_assignment(
                    ClientName { id: member.client_id.clone(), host: member.client_host.clone() },
                    member.member_metadata.clone(),
                    member.member_assignment.clone(),
                )
            });
            return Some(Membership {
                is_rocketmq: true,
                members: members.collect(),
                ..classic.membership()
            });
        }
        let membership = match self.group_type(id) {
            Some(GroupType::Share) => return None,
            Some(_) => self.consumer_group_membership(id)?,
            None => classic.membership(),
        };
        let is_rocketmq = membership.members.is_empty() && self.has_only_permanent_offsets(id);
        Some(Membership { is_rocketmq, ..membership })
    }

    /// Returns each group that has offsets in a topic, with its durable offset in one partition if it has one.
    pub fn offsets_in<'a>(
        &'a self,
        topic: &'a Str,
        index: i32,
    ) -> impl Iterator<Item = (&'a Str, Option<&'a OffsetCommitValue>)> {
        let groups = self.offsets.groups_of(topic);
        groups.filter_map(move |group| Some((group, self.visible_offsets(group)?.get(topic, index))))
    }

    /// Returns whether a POP queue has registered with a group on any partition of a topic.
    pub fn pops_from(&self, id: &str, topic: &str) -> bool {
        self.visible_offsets(id).is_some_and(|offsets| {
            offsets.in_topic(topic).any(|value| value.metadata.starts_with(POP_METADATA_PREFIX))
        })
    }

    /// Returns up to `count` durable offsets of a group whose partitions follow `last`.
    pub fn committed_after(&self, id: &Str, last: Option<&(Str, i32)>, count: usize) -> Vec<CommittedOffset> {
        // The backlog of a group must not vanish whenever its only member restarts.
        let classic = self.groups.get(id).map(|group| (group, group.is_forming()));
        let is_subscribed = |topic: &str| match self.consumer_groups.get(id) {
            Some(group) => group.is_reading(topic),
            None => classic.is_some_and(|(group, is_forming)| is_forming || group.is_subscribed_to(topic)),
        };
        let records =
            self.visible_offsets(id).into_iter().flat_map(|offsets| offsets.records_after(id, last));
        let committed = records.filter_map(|record| {
            let Record::Offset(key, Some(value)) = record else { return None };
            let is_subscribed = is_subscribed(&key.topic);
            Some(CommittedOffset { partition: (key.topic, key.partition), value, is_subscribed })
        });
        committed.take(count).collect()
    }
}
