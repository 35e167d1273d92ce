//! Shared subscriptions (MQTT 5, section 4.8.2).
//!
//! A *group* is the set of sessions with the same shared subscription. Its members can belong to different
//! coordinators, so the coordinator that the group hashes to assigns all its publications. That coordinator learns of
//! the members through relays, and relays each publication to one member, chosen round-robin.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use broker_metrics::discards::Reason;
use wire_mqtt::topic::split_shared;

use super::State;
use super::delivery::SubscriptionOptions;
use crate::filter::FilterIndex;
use crate::limits::FULL_MEMBERS_MAX;
use crate::protocol::{
    Assignment, GroupKey, Member, MemberStatus, PartitionSet, Relay, SessionId, partition_for,
};
use crate::{Publication, Qos};

/// The shared subscriptions whose publications this coordinator assigns. A group exists while it has members.
#[derive(Default)]
pub(super) struct Groups {
    pub(super) by_key: BTreeMap<Arc<GroupKey>, Group>,
    pub(super) filters: FilterIndex<Arc<GroupKey>, ()>,
}

#[derive(Default)]
pub(super) struct Group {
    online: BTreeSet<Member>,
    offline: BTreeSet<Member>,
    last_chosen: Member,
}

impl Groups {
    pub(super) fn set_status(&mut self, key: &Arc<GroupKey>, member: Member, status: MemberStatus) {
        let Some((_, filter)) = split_shared(&key.filter) else { return };
        let group = self.by_key.entry(Arc::clone(key)).or_default();
        group.online.remove(&member);
        group.offline.remove(&member);
        match status {
            MemberStatus::Online => _ = group.online.insert(member),
            MemberStatus::Offline => _ = group.offline.insert(member),
            MemberStatus::Left => {}
        }
        if group.online.is_empty() && group.offline.is_empty() {
            self.by_key.remove(key);
            self.filters.remove(&key.vhost, filter.into(), Arc::clone(key));
        } else {
            self.filters.insert(&key.vhost, filter.into(), Arc::clone(key), ());
        }
    }

    pub(super) fn matching(&self, publication: &Publication) -> Vec<Arc<GroupKey>> {
        let (mut matching, vhost) = (Vec::new(), &publication.origin.vhost);
        self.filters.for_each_match(vhost, &publication.topic, |key, ()| matching.push(Arc::clone(key)));
        matching.retain(|key| key.vhost == *vhost);
        matching
    }
}

impl Group {
    pub(super) fn members(&self) -> impl Iterator<Item = (Member, MemberStatus)> {
        let online = self.online.iter().map(|member| (*member, MemberStatus::Online));
        online.chain(self.offline.iter().map(|member| (*member, MemberStatus::Offline)))
    }

    /// Returns whose turn it is among the connected members, or among the offline members if none is connected. Members
    /// in `stalled` partitions are skipped if there are others.
    fn next_member(&self, stalled: PartitionSet) -> Option<Member> {
        let members = if self.online.is_empty() { &self.offline } else { &self.online };
        let mut turns =
            members.range((Excluded(self.last_chosen), Unbounded)).chain(members.range(..=self.last_chosen));
        turns.clone().find(|member| !stalled.contains(member.partition)).or_else(|| turns.next()).copied()
    }
}

impl State {
    /// Tells the coordinator of a group about the status of a session, if the filter is shared.
    pub(super) fn announce(&mut self, id: SessionId, filter: &str, status: MemberStatus) {
        if split_shared(filter).is_some() {
            let group =
                GroupKey { vhost: self.sessions[&id].metadata.key.vhost.clone(), filter: filter.to_owned() };
            self.relay(Relay::Member(
                Arc::new(group),
                Member { partition: self.partition, session: id },
                status,
            ));
        }
    }

    /// Returns whether a filter is shared, and the relays for the coordinator of its group have no memory left.
    pub(super) fn lacks_room_to_announce(&self, id: SessionId, filter: &str) -> bool {
        let group = || partition_for(&self.sessions[&id].metadata.key.vhost, filter, self.partition_count);
        self.are_relays_overdrawn() && split_shared(filter).is_some() && self.relays.stalled.contains(group())
    }

    /// Returns whether a group would assign a publication to a member whose lane is full.
    pub(super) fn lacks_room_to_assign(&self, publication: &Publication) -> bool {
        let full = self.full_lanes();
        !full.is_empty()
            && self.groups.matching(publication).iter().any(|group| {
                let member = self.groups.by_key[group].next_member(self.relays.stalled);
                member.is_some_and(|member| full.contains(member.partition))
            })
    }

    /// Announces the status of a session to all its groups.
    pub(super) fn announce_all(&mut self, id: SessionId, status: MemberStatus) {
        let shared = self.sessions[&id].subscriptions.keys().filter(|filter| split_shared(filter).is_some());
        for filter in shared.cloned().collect::<Vec<_>>() {
            self.announce(id, &filter, status);
        }
    }

    /// Passes a publication to one member of a group of this coordinator.
    pub(super) fn assign(&mut self, group: &Arc<GroupKey>, publication: &Arc<Publication>) {
        if let Some(member) = self.take_turn(group) {
            self.relay(Relay::Assign(Arc::clone(group), member, Arc::clone(publication)));
        }
    }

    /// Passes on a publication that a member has returned, unless that was the last member.
    pub(super) fn reassign(&mut self, group: &Arc<GroupKey>, publication: &Arc<Publication>) {
        match self.take_turn(group) {
            Some(member) if self.is_upgraded => {
                let assignment = Box::new(Assignment { member, full: Vec::new(), is_returned: true });
                self.relay(Relay::Reassign(Arc::clone(group), assignment, Arc::clone(publication)));
            }
            Some(member) => self.relay(Relay::Assign(Arc::clone(group), member, Arc::clone(publication))),
            None if publication.qos == Qos::AtMostOnce => {}
            None => self.backlog.discarded.push((Reason::Deleted, Arc::clone(&publication.origin), 1)),
        }
    }

    /// Passes a publication to a connected member that is not known to be `full`, or else discards it.
    pub(super) fn divert(&mut self, group: &Arc<GroupKey>, full: &[Member], publication: &Arc<Publication>) {
        let members = self.groups.by_key.get(group).filter(|_| full.len() < FULL_MEMBERS_MAX);
        let candidate = members.and_then(|Group { online, last_chosen, .. }| {
            online.range(*last_chosen..).chain(online).find(|member| !full.contains(member)).copied()
        });
        if let Some(member) = candidate {
            let assignment = Box::new(Assignment { member, full: full.to_vec(), is_returned: false });
            self.relay(Relay::Reassign(Arc::clone(group), assignment, Arc::clone(publication)));
        } else {
            self.counters.dropped_messages.add(1);
            self.backlog.discarded.push((Reason::LengthLimit, Arc::clone(&publication.origin), 1));
        }
    }

    fn take_turn(&mut self, group: &GroupKey) -> Option<Member> {
        let members = self.groups.by_key.get_mut(group)?;
        members.last_chosen = members.next_member(self.relays.stalled)?;
        Some(members.last_chosen)
    }

    /// Delivers a publication to the chosen member, or returns it to the group if that member is at its limit, has left
    /// or may no longer read it. In the last case, it joins again with its next SUBSCRIBE or CONNECT.
    pub(super) fn deliver_assigned(
        &mut self,
        group: &Arc<GroupKey>,
        assignment: &Assignment,
        publication: &Arc<Publication>,
    ) {
        let member = assignment.member;
        let session = self
            .sessions
            .get(&member.session)
            .filter(|session| session.metadata.key.vhost == group.vhost)
            .filter(|session| self.access.may_read(&session.metadata, &publication.topic));
        if let Some(&subscribed) =
            session.and_then(|session| session.subscriptions.get(group.filter.as_str()))
        {
            let options = SubscriptionOptions::combine([subscribed], publication);
            let is_limited = options.qos > Qos::AtMostOnce && !assignment.is_returned;
            if !is_limited || !self.backlog.has_reached(&self.sessions[&member.session].queue, 100) {
                self.backlog.heirs.extend(assignment.is_returned.then_some(member.session));
                self.deliver(publication, Some(group), [(member.session, options)]);
            } else if self.is_upgraded {
                let full = [&assignment.full[..], &[member]].concat();
                self.relay(Relay::Overflow(Arc::clone(group), full, Arc::clone(publication)));
            } else {
                self.count_discards(member.session, Reason::LengthLimit, 1);
            }
        } else {
            // The departure comes first, so that the member is not chosen again.
            self.relay(Relay::Member(Arc::clone(group), member, MemberStatus::Left));
            self.relay(Relay::Return(Arc::clone(group), Arc::clone(publication)));
        }
    }
}
