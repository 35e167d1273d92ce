//! The members of a group on its coordinator: the union of the latest reports of its gateways.

use std::collections::BTreeMap;

use broker_config::ids::ShardAddress;
use reactor::Instant;
use wire::kafka::consumer_protocol::{self, Assignment, NamedPartitions};
use wire::kafka::describe_groups::DescribedGroupMember;
use wire_rocketmq::names;

use crate::calls::{Member, Selector};
use crate::limits::{GATEWAY_TIMEOUT, GROUP_ENTRY_BYTES};

/// The latest report of each gateway, and its time. A gateway without members reports to learn of changes.
#[derive(Default)]
pub(super) struct Reports(BTreeMap<ShardAddress, (Vec<Member>, Instant)>);

impl Reports {
    pub(super) fn of(&self, gateway: ShardAddress) -> &[Member] {
        self.0.get(&gateway).map_or(&[], |(members, _)| members.as_slice())
    }

    pub(super) fn replace(&mut self, gateway: ShardAddress, members: Vec<Member>, now: Instant) {
        self.0.insert(gateway, (members, now));
    }

    /// Removes the gateways that have stopped reporting, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let count = self.0.len();
        self.0.retain(|_, (_, reported_at)| now < *reported_at + GATEWAY_TIMEOUT);
        self.0.len() < count
    }

    pub(super) fn gateways(&self) -> impl Iterator<Item = ShardAddress> {
        self.0.keys().copied()
    }

    /// Returns the members, ordered by client ID. A client with several connections appears once.
    pub(super) fn members(&self) -> Vec<&Member> {
        let mut members: Vec<_> = self.0.values().flat_map(|(members, _)| members).collect();
        members.sort_by(|left, right| left.client_id.cmp(&right.client_id));
        members.dedup_by(|left, right| left.client_id == right.client_id);
        members
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.values().map(|(members, _)| GROUP_ENTRY_BYTES + memory_bytes(members)).sum()
    }
}

/// Returns the approximate memory of `members`, including the copies of their IDs in listings.
pub(super) fn memory_bytes(members: &[Member]) -> usize {
    let subscription_bytes = |(topic, selector): &(String, Selector)| match selector {
        Selector::All => GROUP_ENTRY_BYTES + topic.len(),
        Selector::Tags(text) | Selector::Sql(text) => GROUP_ENTRY_BYTES + topic.len() + text.len(),
    };
    let member_bytes = |member: &Member| {
        4 * (GROUP_ENTRY_BYTES + member.client_id.len())
            + member.subscriptions.iter().map(subscription_bytes).sum::<usize>()
    };
    members.iter().map(member_bytes).sum()
}

/// Describes a member for Kafka's `DescribeGroups`. Only the clients know their queues, so the assignment has just the
/// subscribed topics.
pub(super) fn describe(member: &Member) -> DescribedGroupMember {
    let host = member.address.rsplit_once(':').map_or("", |(host, _)| host);
    let topics = member.subscriptions.iter().filter_map(|(topic, _)| names::stored_topic(topic).ok());
    let topics =
        topics.map(|topic| NamedPartitions { topic: (&*topic).into(), partitions: Vec::new() }).collect();
    DescribedGroupMember {
        member_assignment: consumer_protocol::encode(&Assignment { topics, user_data: None }, 0),
        member_id: member.client_id.as_str().into(),
        client_id: member.client_id.as_str().into(),
        client_host: format!("/{host}").into(),
        ..DescribedGroupMember::default()
    }
}
