//! Tells every coordinator the members of all shared subscriptions.
//!
//! A session's coordinator relays its status to all others. A SUBACK does not wait for a stalled lane. Instead, a route
//! key marks each lane that holds a [`Relay::Join`], so **a coordinator either knows an acknowledged member, or finds
//! its partition in the routes**.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use wire_mqtt::topic::split_shared;

use super::State;
use super::records::{Presence, Record};
use crate::Publication;
use crate::filter::FilterIndex;
use crate::protocol::{GroupKey, Member, MemberStatus, PartitionSet, Relay, SessionId};

/// The shared subscriptions that a coordinator knows. A group exists while it has members.
pub(super) struct Groups {
    partition: i32,
    pub(super) by_key: BTreeMap<Arc<GroupKey>, Group>,
    known: FilterIndex<Arc<GroupKey>, ()>,
    /// The groups with members in this partition, which are the only ones that it advertises.
    pub(super) filters: FilterIndex<Arc<GroupKey>, ()>,
    /// See [`Record::MembersAnnounced`].
    pub(super) is_announced: bool,
}

#[derive(Default)]
pub(super) struct Group {
    pub(super) online: BTreeSet<Member>,
    offline: BTreeSet<Member>,
    pub(super) last_chosen: Member,
}

impl Groups {
    pub(super) fn new(partition: i32) -> Self {
        Self {
            partition,
            by_key: BTreeMap::new(),
            known: FilterIndex::default(),
            filters: FilterIndex::of_groups(),
            is_announced: false,
        }
    }

    pub(super) fn set_status(&mut self, key: &Arc<GroupKey>, member: Member, status: MemberStatus) {
        let Some((_, filter)) = split_shared(&key.filter) else { return };
        let first_local = Member { partition: self.partition, session: SessionId::default() };
        // The coordinators begin their turns at different members.
        let new = || Group { last_chosen: first_local, ..Group::default() };
        let group = self.by_key.entry(Arc::clone(key)).or_insert_with(new);
        group.online.remove(&member);
        group.offline.remove(&member);
        match status {
            MemberStatus::Online => _ = group.online.insert(member),
            MemberStatus::Offline => _ = group.offline.insert(member),
            MemberStatus::Left => {}
        }
        let exists = !group.online.is_empty() || !group.offline.is_empty();
        let is_local = [&group.online, &group.offline].into_iter().any(|members| {
            members.range(first_local..).next().is_some_and(|next| next.partition == first_local.partition)
        });
        if !exists {
            self.by_key.remove(key);
        }
        for (index, is_present) in [(&mut self.known, exists), (&mut self.filters, is_local)] {
            if is_present {
                index.insert(&key.vhost, filter.into(), Arc::clone(key), ());
            } else {
                index.remove(&key.vhost, filter.into(), Arc::clone(key));
            }
        }
    }

    pub(super) fn has_member(&self, key: &GroupKey, member: Member) -> bool {
        self.by_key
            .get(key)
            .is_some_and(|group| group.online.contains(&member) || group.offline.contains(&member))
    }

    pub(super) fn matching(&self, publication: &Publication) -> Vec<Arc<GroupKey>> {
        let (mut matching, vhost) = (Vec::new(), &publication.origin.vhost);
        self.known.for_each_match(vhost, &publication.topic, |key, ()| matching.push(Arc::clone(key)));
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
    pub(super) fn next_member(&self, stalled: PartitionSet) -> Option<Member> {
        let members = if self.online.is_empty() { &self.offline } else { &self.online };
        let mut turns =
            members.range((Excluded(self.last_chosen), Unbounded)).chain(members.range(..=self.last_chosen));
        turns.clone().find(|member| !stalled.contains(member.partition)).or_else(|| turns.next()).copied()
    }
}

impl State {
    /// Announces all members again, once after a restore. This must precede commands, relays and routes.
    pub(crate) fn announce_members(&mut self) {
        if self.groups.is_announced {
            return;
        }
        let mut members = Vec::new();
        for (&id, session) in &self.sessions {
            let status = match session.metadata.presence {
                Presence::Online { .. } => MemberStatus::Online,
                Presence::Offline { .. } => MemberStatus::Offline,
            };
            let groups = session.subscriptions.keys().filter_map(|filter| self.group_of(id, filter));
            members.extend(
                groups.map(|group| (group, Member { partition: self.partition, session: id }, status)),
            );
        }
        for (group, member, status) in members {
            self.record(Record::Member(Arc::clone(&group), member, status));
            self.relay_to(self.other_partitions(), Relay::Join(group, member, status));
        }
        self.record(Record::MembersAnnounced);
    }

    /// Announces the status of a session, if the filter is shared.
    pub(super) fn announce(&mut self, id: SessionId, filter: &str, status: MemberStatus) {
        if let Some(group) = self.group_of(id, filter) {
            self.announce_member(group, Member { partition: self.partition, session: id }, status);
        }
    }

    /// Announces the status of a session to all its groups.
    pub(super) fn announce_all(&mut self, id: SessionId, status: MemberStatus) {
        let shared = self.sessions[&id].subscriptions.keys().filter(|filter| split_shared(filter).is_some());
        for filter in shared.cloned().collect::<Vec<_>>() {
            self.announce(id, &filter, status);
        }
    }

    pub(super) fn announce_member(&mut self, group: Arc<GroupKey>, member: Member, status: MemberStatus) {
        let is_new = status != MemberStatus::Left && !self.groups.has_member(&group, member);
        self.record(Record::Member(Arc::clone(&group), member, status));
        let relay =
            if is_new { Relay::Join(group, member, status) } else { Relay::Member(group, member, status) };
        self.relay_to(self.other_partitions(), relay);
    }

    /// Returns whether a filter is shared, and stalled relays have left no memory for announcements.
    pub(super) fn lacks_room_to_announce(&self, filter: &str) -> bool {
        self.are_relays_overdrawn() && split_shared(filter).is_some() && !self.relays.stalled.is_empty()
    }

    pub(super) fn other_partitions(&self) -> PartitionSet {
        PartitionSet::all(self.partition_count) - PartitionSet::only(self.partition)
    }

    fn group_of(&self, id: SessionId, filter: &str) -> Option<Arc<GroupKey>> {
        split_shared(filter)?;
        let vhost = self.sessions[&id].metadata.key.vhost.clone();
        Some(Arc::new(GroupKey { vhost, filter: filter.to_owned() }))
    }
}
