//! The members and departures of a classic group, for the monitor of consumer lag.

use bytes::Bytes;
use wire::kafka::Str;

use super::member::Member;
use super::state::{ClassicGroup, GroupState};
use super::subscription::parse_topics;
use crate::group::departures::{ClientName, DepartureReason};
use crate::group::effects::Effects;
use crate::group::progress::{Consumer, Membership};
use crate::group::subscribers::TopicSelection;
use crate::limits::SUBSCRIPTIONS_BYTES_MAX;

impl<T> ClassicGroup<T> {
    pub(crate) fn membership(&self) -> Membership {
        let is_consumer = self.uses_consumer_protocol();
        let members = self.members.values().map(|member| {
            let assignment = if is_consumer { member.assignment.clone() } else { Bytes::new() };
            Consumer::with_encoded_assignment(client_of(member), Bytes::new(), assignment)
        });
        let awaited = match self.state {
            GroupState::PreparingRebalance => self.members.values().position(|it| it.awaiting_join.is_none()),
            GroupState::CompletingRebalance => self.members.keys().position(|id| self.is_leader(id)),
            GroupState::Empty | GroupState::Stable | GroupState::Dead => None,
        };
        Membership {
            is_rocketmq: false,
            members: members.collect(),
            departures: self.departures.to_vec(),
            awaited: awaited.map(|index| (index, self.generation)),
        }
    }

    /// Returns whether the first members wait for their rebalance, so that their subscriptions are not known yet.
    pub(crate) fn is_forming(&self) -> bool {
        self.state == GroupState::PreparingRebalance
            && self.members.values().all(|it| it.assignment.is_empty())
    }

    /// Returns the selected topics to which the members subscribe, including the members that wait for a rebalance. Of a group
    /// whose subscriptions are too large to parse, only the first members count.
    pub(crate) fn topics_among<'a>(&self, selection: &'a TopicSelection) -> Vec<&'a Str> {
        if self.members.is_empty() || !self.uses_consumer_protocol() {
            return Vec::new();
        }
        if let Some(topics) =
            self.subscribed.as_ref().filter(|_| self.state != GroupState::PreparingRebalance)
        {
            return selection.within(topics);
        }
        let protocols = self.members.values().filter_map(|member| member.params.protocols.first());
        let subscriptions = protocols.scan(SUBSCRIPTIONS_BYTES_MAX, |remaining, protocol| {
            *remaining = remaining.checked_sub(protocol.metadata.len())?;
            Some(&protocol.metadata[..])
        });
        parse_topics(subscriptions).map(|topics| selection.within(&topics)).unwrap_or_default()
    }

    /// Remembers that a member of another protocol has left, while others remain.
    pub(crate) fn note_external_departure(&mut self, client: ClientName, at_ms: i64) {
        self.departures.add(client, DepartureReason::Left, at_ms);
    }

    /// Like [`Self::remove`], but also remembers the departure.
    pub(super) fn remove_because(&mut self, member_id: &str, reason: DepartureReason, fx: &mut Effects<T>) {
        if let Some(member) = self.members.get(member_id) {
            self.departures.add(client_of(member), reason, fx.now.wall_ms);
        }
        self.remove(member_id, fx);
    }
}

fn client_of<T>(member: &Member<T>) -> ClientName {
    ClientName { id: member.client_id.clone(), host: member.client_host.clone() }
}
