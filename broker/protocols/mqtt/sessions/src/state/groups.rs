//! Shared subscriptions (MQTT 5, section 4.8.2).
//!
//! A *group* is the set of sessions with the same shared subscription. Every coordinator knows all groups
//! (`membership.rs`), so the sender of a publication names one of them, the *assigner*. It relays the publication to
//! one member of each matching group, chosen round-robin.
//!
//! An assigner that has been unavailable may not know the latest groups. It then also passes an [`Offer`] through the
//! partitions that have yet to announce members to it. An offer names the groups that have the publication, and is at
//! one coordinator at a time, so no group gets it twice.

use std::sync::Arc;

use broker_metrics::discards::Reason;

use super::State;
use super::delivery::SubscriptionOptions;
use super::membership::Group;
use crate::limits::FULL_MEMBERS_MAX;
use crate::protocol::{
    Assignment, Assigns, GroupKey, Member, MemberStatus, Offer, OfferedTo, PartitionSet, Relay,
};
use crate::{Publication, Qos};

impl State {
    /// Returns the lanes that [`Self::assign`] would use.
    pub(super) fn lanes_to_assign(&self, publication: &Publication, assigns: Assigns) -> PartitionSet {
        let groups = self.groups_to_assign(publication, assigns);
        let members =
            groups.iter().filter_map(|group| self.groups.by_key[group].next_member(self.relays.stalled));
        let offer = self.next_to_offer(PartitionSet::EMPTY, publication).filter(|_| assigns.has_groups());
        members.map(|member| member.partition).chain(offer).collect()
    }

    /// Passes a publication to one member of each matching group that this coordinator `assigns`.
    pub(super) fn assign(&mut self, publication: &Arc<Publication>, assigns: Assigns) {
        let mut groups = self.groups_to_assign(publication, assigns);
        for group in &groups {
            if let Some(member) = self.take_turn(group) {
                self.relay_assignment(group, Assignment::first(member), publication);
            }
        }
        if assigns.has_groups() {
            groups.sort_unstable();
            self.offer(OfferedTo::AllExcept(groups), PartitionSet::EMPTY, publication);
        }
    }

    /// Assigns a publication to the groups that the previous coordinators did not know.
    pub(super) fn take_offer(&mut self, offer: &Offer, publication: &Arc<Publication>) {
        let mut served = match &offer.groups {
            OfferedTo::Only(group) => return self.reassign(group, offer.visited, publication),
            OfferedTo::AllExcept(served) => served.clone(),
        };
        for group in self.groups.matching(publication) {
            if let Err(position) = served.binary_search(&group)
                && let Some(member) = self.take_turn(&group)
            {
                if member.partition == self.partition {
                    // The assigner's next publication could overtake a relay.
                    self.deliver_assigned(self.partition, &group, &Assignment::first(member), publication);
                } else {
                    self.relay_assignment(&group, Assignment::first(member), publication);
                }
                served.insert(position, group);
            }
        }
        self.offer(OfferedTo::AllExcept(served), offer.visited, publication);
    }

    /// Returns a member's publication to its group. The member's own coordinator reassigns it.
    pub(super) fn give_back(&mut self, group: Arc<GroupKey>, publication: Arc<Publication>) {
        self.relay_to(PartitionSet::only(self.partition), Relay::Return(group, publication));
    }

    /// Passes on a publication that a member has returned, unless that was the last member. The coordinators in
    /// `visited` knew no other.
    pub(super) fn reassign(
        &mut self,
        group: &Arc<GroupKey>,
        visited: PartitionSet,
        publication: &Arc<Publication>,
    ) {
        match self.take_turn(group) {
            Some(member) => {
                let assignment = Assignment { member, full: Vec::new(), is_returned: true };
                self.relay_assignment(group, assignment, publication);
            }
            None if publication.qos == Qos::AtMostOnce => {}
            None if self.next_to_offer(visited, publication).is_some() => {
                self.offer(OfferedTo::Only(Arc::clone(group)), visited, publication);
            }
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
            let assignment = Assignment { member, full: full.to_vec(), is_returned: false };
            self.relay_assignment(group, assignment, publication);
        } else {
            self.counters.dropped_messages.add(1);
            self.backlog.discarded.push((Reason::BacklogLimit, Arc::clone(&publication.origin), 1));
        }
    }

    fn relay_assignment(
        &mut self,
        group: &Arc<GroupKey>,
        assignment: Assignment,
        publication: &Arc<Publication>,
    ) {
        let target = PartitionSet::only(assignment.member.partition);
        self.relay_to(target, Relay::Assign(Arc::clone(group), assignment, Arc::clone(publication)));
    }

    fn groups_to_assign(&self, publication: &Publication, assigns: Assigns) -> Vec<Arc<GroupKey>> {
        if assigns.has_groups() { self.groups.matching(publication) } else { Vec::new() }
    }

    /// Returns a partition that may have unannounced members for a publication. QoS 0 is not worth the write.
    fn next_to_offer(&self, visited: PartitionSet, publication: &Publication) -> Option<i32> {
        if publication.qos == Qos::AtMostOnce {
            return None;
        }
        let candidates = (self.find_unannounced)(publication) & (self.other_partitions() - visited);
        (candidates - self.relays.stalled).iter().chain(candidates.iter()).next()
    }

    fn offer(&mut self, groups: OfferedTo, visited: PartitionSet, publication: &Arc<Publication>) {
        if let Some(next) = self.next_to_offer(visited, publication) {
            let offer = Box::new(Offer { groups, visited: visited | PartitionSet::only(self.partition) });
            self.relay_to(PartitionSet::only(next), Relay::Offer(offer, Arc::clone(publication)));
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
        assigner: i32,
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
            if !is_limited || !self.misses(member.session, publication) {
                self.backlog.heirs.extend(assignment.is_returned.then_some(member.session));
                self.deliver(publication, Some(group), [(member.session, options)]);
            } else {
                let full = [&assignment.full[..], &[member]].concat();
                let overflow = Relay::Overflow(Arc::clone(group), full, Arc::clone(publication));
                self.relay_to(PartitionSet::only(self.partition), overflow);
            }
        } else {
            // The departure comes first, so that the member is not chosen again.
            if self.groups.has_member(group, member) {
                self.announce_member(Arc::clone(group), member, MemberStatus::Left);
            } else if assigner != self.partition {
                // This coordinator knows its own members. A relay to itself could remove one that has joined again.
                let departure = Relay::Member(Arc::clone(group), member, MemberStatus::Left);
                self.relay_to(PartitionSet::only(assigner), departure);
            }
            self.give_back(Arc::clone(group), Arc::clone(publication));
        }
    }
}
