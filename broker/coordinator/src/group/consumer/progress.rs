//! The members and departures of a consumer group or a streams group, for the monitor of consumer lag.

use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::consumer_protocol::NamedPartitions;
use wire::kafka::streams_group_heartbeat::Topology;

use super::catalog::Catalog;
use super::member::{Member, ReconcileState, by_topic, sorted};
use super::step::{ConsumerGroup, Step};
use super::streams;
use crate::group::departures::{ClientName, DepartureReason};
use crate::group::group_coordinator::GroupCoordinator;
use crate::group::progress::{Consumer, Membership};
use crate::group::subscribers::TopicSelection;

impl<T> GroupCoordinator<T> {
    pub(crate) fn consumer_group_membership(&self, id: &str) -> Option<Membership> {
        let (group, catalog) = (self.consumer_groups.get(id)?, self.catalog());
        let (members, topology) = (&group.state.members, &group.state.topology);
        let awaited =
            members.values().enumerate().find(|(_, it)| it.current.progress == ReconcileState::Unrevoked);
        Some(Membership {
            is_rocketmq: false,
            members: members
                .values()
                .map(|it| describe(it, topology.clone(), Arc::clone(&catalog)))
                .collect(),
            departures: group.departures.to_vec(),
            awaited: awaited.map(|(index, member)| (index, member.current.epoch)),
        })
    }
}

impl<T> ConsumerGroup<T> {
    /// Returns whether any member subscribes to `topic`.
    pub(crate) fn is_reading(&self, topic: &str) -> bool {
        self.state.is_subscribed_to(topic)
    }

    /// Returns the selected topics to which any member subscribes. A topic can appear several times.
    pub(crate) fn topics_among<'a>(&self, selection: &'a TopicSelection) -> Vec<&'a Str> {
        if self.state.members.is_empty() { Vec::new() } else { self.state.topics_among(selection) }
    }
}

impl<T> Step<'_, T> {
    /// Remembers why a member is about to be removed.
    pub(super) fn note_departure(&mut self, id: &Str, reason: DepartureReason) {
        if let Some(client) = self.group.state.members.get(id).map(client_of) {
            self.group.departures.add(client, reason, self.fx.now.wall_ms);
        }
    }

    /// Removes a member that has asked to leave.
    pub(super) fn remove_leaving(&mut self, id: &Str) {
        let reason = DepartureReason::of_leave(None, self.group.state.members.size());
        self.note_departure(id, reason);
        self.remove(id, "left the group");
    }
}

fn describe(member: &Member, topology: Option<Arc<Topology>>, catalog: Arc<dyn Catalog>) -> Consumer {
    let current = Arc::clone(&member.current);
    let assignment = move || -> Vec<NamedPartitions> {
        let owned = sorted(current.partitions().chain(current.revoking.iter().map(|owned| owned.0)));
        if let Some(topology) = &topology {
            return streams::input_partitions(topology, owned.into_iter());
        }
        let named = by_topic(owned.into_iter()).filter_map(|(id, partitions)| {
            Some(NamedPartitions { topic: catalog.topic_name(&id)?.clone(), partitions })
        });
        named.collect()
    };
    Consumer { client: client_of(member), mode: Bytes::new(), assignment: Box::new(assignment) }
}

fn client_of(member: &Member) -> ClientName {
    ClientName { id: member.info.client_id.clone(), host: member.info.client_host.clone() }
}
