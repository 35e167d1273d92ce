//! `JoinGroup`: who may enter, and when entering starts a rebalance.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::kafka::consumer_offsets::MemberMetadata;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::kafka::{ErrorCode, Str};

use super::member::{Member, ParkedJoin, Refusal, Terms, protocols_of};
use super::state::{ClassicGroup, GroupState, join_error, reply_join};
use super::writing::Change;
use crate::coordinator::group::appends::{AppendResult, client_error};
use crate::coordinator::group::effects::{Caller, Effects, TimerKey};
use crate::coordinator::group::member_ids::{beginning, id_bytes};
use crate::coordinator::group::memory::{ASSIGNMENT_BYTES, MEMBER_BYTES, PENDING_MEMBER_BYTES};
use crate::coordinator::limits;

/// The first version whose dynamic members must come back with the id they are given (KIP-394).
pub(crate) const MEMBER_ID_REQUIRED_FROM: i16 = 4;
/// The first version in which a static leader is told that its assignment still stands (KIP-814).
const SKIP_ASSIGNMENT_FROM: i16 = 9;

/// A `JoinGroup` request in memory of its own.
#[derive(Debug)]
pub(crate) struct Joiner<T> {
    /// Empty for a member that has no id yet.
    member_id: Str,
    instance_id: Option<Str>,
    client_id: Str,
    client_host: Str,
    protocol_type: Str,
    terms: Terms,
    parked: ParkedJoin<T>,
}

impl<T> Joiner<T> {
    pub(crate) fn new(caller: &Caller, request: &JoinGroupRequest, token: T) -> Self {
        let no_rebalance_timeout = caller.api_version < 1;
        let session_timeout_ms = request.session_timeout_ms;
        Self {
            member_id: request.member_id.detached(),
            instance_id: request.group_instance_id.as_ref().map(Str::detached),
            client_id: Str::from(beginning(&caller.client_id, limits::CLIENT_ID_BYTES_MAX)),
            client_host: caller.client_host.detached(),
            protocol_type: request.protocol_type.detached(),
            terms: Terms {
                rebalance_timeout_ms: if no_rebalance_timeout {
                    session_timeout_ms
                } else {
                    request.rebalance_timeout_ms
                },
                session_timeout_ms,
                protocols: protocols_of(&request.protocols),
                origin: caller.origin,
            },
            parked: ParkedJoin { token, api_version: caller.api_version },
        }
    }

    /// Answers without entering. `known` is the id the member may go on with.
    pub(crate) fn refuse(self, known: Str, error: Refusal, fx: &mut Effects<T>) {
        reply_join(self.parked, join_error(known, error), fx);
    }
}

impl<T> ClassicGroup<T> {
    /// Handles a `JoinGroup` whose group id and session timeout are in order.
    pub(crate) fn join(&mut self, mut joiner: Joiner<T>, fx: &mut Effects<T>) {
        let unknown = joiner.member_id.is_empty();
        if !self.has_room_for(&joiner, fx) {
            if self.state == GroupState::PreparingRebalance {
                let member_id = std::mem::take(&mut joiner.member_id);
                self.remove(&member_id, fx);
                self.complete_join_if_ready(fx);
            }
            return joiner.refuse(Str::default(), ErrorCode::GroupMaxSizeReached, fx);
        }
        if self.state == GroupState::Dead {
            let known = joiner.member_id.clone();
            return joiner.refuse(known, ErrorCode::CoordinatorNotAvailable, fx);
        }
        if !self.supports(&joiner.protocol_type, &joiner.terms.protocols) {
            let known = joiner.member_id.clone();
            return joiner.refuse(known, ErrorCode::InconsistentGroupProtocol, fx);
        }
        match (unknown, joiner.instance_id.clone()) {
            (true, Some(instance)) => self.join_new_static(&instance, joiner, fx),
            (true, None) => self.join_new_dynamic(joiner, fx),
            (false, _) if self.pending_join.contains_key(&joiner.member_id) => self.join_pending(joiner, fx),
            (false, _) => self.join_known(joiner, fx),
        }
    }

    /// Whether the group may have one more, or has this one already.
    fn has_room_for(&self, joiner: &Joiner<T>, fx: &Effects<T>) -> bool {
        let members_max = fx.policy.members_max.min(limits::MEMBERS_PER_GROUP_MAX);
        let member = self.members.get(&joiner.member_id);
        let accepted = match self.state {
            GroupState::Empty | GroupState::Dead => true,
            // Those who joined are counted, not those who are members: the group may be larger than it is now allowed
            // to be, and then the last to join again are the ones to go.
            GroupState::PreparingRebalance => {
                member.is_some_and(|member| member.awaiting_join.is_some())
                    || self.awaiting_join < members_max
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                member.is_some() || self.members.len() < members_max
            }
        };
        let is_dynamic_stranger = joiner.member_id.is_empty() && joiner.instance_id.is_none();
        let pending_full = self.pending_join.len() >= limits::PENDING_MEMBERS_PER_GROUP_MAX;
        accepted && !(is_dynamic_stranger && pending_full) && self.has_memory_for(joiner, fx)
    }

    /// Every byte counts: what is taken unasked would be spare when the member has left, and be taken again with as much more.
    fn has_memory_for(&self, joiner: &Joiner<T>, fx: &Effects<T>) -> bool {
        let (memory, origin, said) = (fx.members.memory(), joiner.terms.origin, joiner.terms.bytes());
        // Who is back with what it had before finds room, whatever others hold.
        let static_id = joiner.instance_id.as_ref().and_then(|instance| self.static_members.get(instance));
        if let Some(member) = self.members.get(&joiner.member_id).or_else(|| self.members.get(static_id?)) {
            let more = said.saturating_sub(member.terms.bytes());
            let holder = memory.next_holder(member.terms.origin, origin, member.bytes() + more);
            let more = more.saturating_sub(self.charges.spare_for(holder, more));
            return more == 0 || (holder == origin && memory.lets_grow(origin, more));
        }
        let instance = joiner.instance_id.as_ref();
        let names = joiner.client_id.len() + joiner.client_host.len() + instance.map_or(0, |id| id.len());
        let id_bytes = id_bytes(instance.unwrap_or(&joiner.client_id)).max(joiner.member_id.len());
        let mut wanted = MEMBER_BYTES + ASSIGNMENT_BYTES + names + id_bytes + said;
        if self.pending_join.get(&joiner.member_id).is_some_and(|given| !given.is_another_client(origin)) {
            wanted -= PENDING_MEMBER_BYTES + joiner.member_id.len();
        }
        // Who is only given an id takes little of what is spare yet.
        let is_stranger = joiner.member_id.is_empty() && instance.is_none();
        let promised = if is_stranger { self.pending_join.len() * MEMBER_BYTES } else { 0 };
        let more = wanted.saturating_sub(self.charges.spare_for(origin, wanted).saturating_sub(promised));
        more == 0 || memory.takes_more(origin, more)
    }

    /// Who has joined while this was a consumer group has chosen his own. Each member is met once at most.
    fn new_id(&self, prefix: &str, fx: &mut Effects<T>) -> Str {
        loop {
            let id = fx.member_ids.next(prefix);
            if !self.members.contains_key(&id) {
                return id;
            }
        }
    }

    fn join_new_dynamic(&mut self, mut joiner: Joiner<T>, fx: &mut Effects<T>) {
        let id = self.new_id(&joiner.client_id, fx);
        if joiner.parked.api_version >= MEMBER_ID_REQUIRED_FROM {
            let session_ms = i64::from(joiner.terms.session_timeout_ms);
            self.note_pending(id.clone(), joiner.terms.origin, fx);
            let session = TimerKey::Session(self.id.clone(), id.clone());
            fx.after(session_ms.min(limits::PENDING_MEMBER_MS_MAX), session);
            return joiner.refuse(id, ErrorCode::MemberIdRequired, fx);
        }
        joiner.member_id = id;
        self.enter_member(joiner, fx);
    }

    fn join_new_static(&mut self, instance: &Str, mut joiner: Joiner<T>, fx: &mut Effects<T>) {
        let new_id = self.new_id(instance, fx);
        joiner.member_id = new_id;
        match self.static_members.get(instance).cloned() {
            Some(old_id) => self.replace_static(&old_id, joiner, fx),
            None => self.enter_member(joiner, fx),
        }
    }

    fn join_pending(&mut self, joiner: Joiner<T>, fx: &mut Effects<T>) {
        if joiner.instance_id.is_some() {
            // Only dynamic members are ever given an id to come back with.
            return joiner.refuse(Str::default(), ErrorCode::UnknownServerError, fx);
        }
        self.enter_member(joiner, fx);
    }

    fn join_known(&mut self, joiner: Joiner<T>, fx: &mut Effects<T>) {
        let member_id = joiner.member_id.clone();
        if let Err(error) = self.check_member(&member_id, joiner.instance_id.as_ref()) {
            return joiner.refuse(member_id, error, fx);
        }
        let unchanged =
            self.members.get(&member_id).is_some_and(|m| m.terms.protocols == joiner.terms.protocols);
        // Each answer to a leader is a list of all members.
        let is_leader = self.is_leader(&member_id);
        let is_insistent = is_leader && self.answered_again == Some(self.generation);
        match self.state {
            // It may not have got its answer: the generation is still its own.
            GroupState::CompletingRebalance if unchanged && !is_insistent => {
                if is_leader {
                    self.answered_again = Some(self.generation);
                }
                self.answer_generation(joiner, fx);
            }
            // A leader that joins wants a rebalance: the topics may have changed, which metadata does not show.
            GroupState::Stable if unchanged && !is_leader => {
                self.answer_generation(joiner, fx);
            }
            GroupState::PreparingRebalance | GroupState::CompletingRebalance | GroupState::Stable => {
                self.rejoin(joiner, fx);
            }
            GroupState::Empty | GroupState::Dead => joiner.refuse(member_id, ErrorCode::UnknownMemberId, fx),
        }
    }

    fn answer_generation(&mut self, joiner: Joiner<T>, fx: &mut Effects<T>) {
        reply_join(joiner.parked, self.generation_for(&joiner.member_id), fx);
    }

    fn rejoin(&mut self, joiner: Joiner<T>, fx: &mut Effects<T>) {
        self.update(&joiner.member_id, joiner.terms, joiner.parked, fx);
        self.rebalance_or_go_on("a member joins again", fx);
    }

    fn enter_member(&mut self, joiner: Joiner<T>, fx: &mut Effects<T>) {
        let member_id = joiner.member_id.clone();
        if self.state == GroupState::PreparingRebalance && self.previous == GroupState::Empty {
            self.new_member_added = true;
        }
        if self.members.is_empty() {
            self.protocol_type = Some(joiner.protocol_type);
        }
        let member = Member {
            id: joiner.member_id,
            instance_id: joiner.instance_id,
            client_id: joiner.client_id,
            client_host: joiner.client_host,
            terms: joiner.terms,
            assignment: Bytes::new(),
            assigned: Bytes::new(),
            assignment_room: ASSIGNMENT_BYTES,
            awaiting_join: Some(joiner.parked),
            awaiting_sync: None,
            owes_sync: false,
            is_new: true,
        };
        self.insert(member, fx);
        // It cannot send heartbeats before it is answered, and nothing tells us that it hung up.
        let session = TimerKey::Session(self.id.clone(), member_id);
        fx.after(limits::NEW_MEMBER_JOIN_TIMEOUT_MS, session);
        self.rebalance_or_go_on("a member joins", fx);
    }

    /// A static member is back without an id: it gets a new one, and whoever still uses the old one is fenced.
    fn replace_static(&mut self, old_id: &Str, joiner: Joiner<T>, fx: &mut Effects<T>) {
        let Some(old) = self.members.get(old_id) else { return };
        let more = joiner.terms.bytes().saturating_sub(old.terms.bytes());
        let is_stable = self.state == GroupState::Stable;
        if is_stable && more > 0 && self.said_bytes() + more > limits::GROUP_RECORD_BYTES_MAX {
            return joiner.refuse(Str::default(), ErrorCode::GroupMaxSizeReached, fx);
        }
        let Joiner { member_id: new_id, terms, parked, .. } = joiner;
        let old_leader = self.leader.clone();
        self.rename_static(old_id, &new_id, fx);
        self.update(&new_id, terms, parked, fx);
        self.restart_session(&new_id, fx);
        match self.state {
            GroupState::Stable if self.select_protocol() == self.protocol_name => {
                let mut returns = match self.unwritten.take() {
                    Some(Change::Returns(returns)) => returns,
                    _ => BTreeMap::new(),
                };
                let leader = returns.remove(old_id).unwrap_or(old_leader);
                returns.insert(new_id, leader);
                self.write(Change::Returns(returns), fx);
            }
            GroupState::Stable => self.rebalance_or_go_on("a static member changes the protocol", fx),
            // The leader may have been told the old id and would assign to it.
            GroupState::CompletingRebalance => self.prepare_rebalance("a static member is back", fx),
            GroupState::PreparingRebalance => self.complete_join_if_ready(fx),
            GroupState::Empty | GroupState::Dead => {
                unreachable!("a group that is empty or dead has no static members")
            }
        }
    }

    /// The new ids of static members are durable, or could not be written: then those are in force that the log says. Whoever came
    /// back once more meanwhile is answered by the next record.
    pub(super) fn returns_written(
        &mut self,
        returns: BTreeMap<Str, Option<Str>>,
        result: AppendResult,
        fx: &mut Effects<T>,
    ) {
        let durable = if result.is_err() { self.durable_static_members() } else { BTreeMap::new() };
        for (member_id, old_leader) in returns {
            let Some(member) = self.members.get(&member_id) else { continue };
            let Some(api_version) = member.awaiting_join.as_ref().map(|parked| parked.api_version) else {
                continue;
            };
            match result {
                Ok(()) => self.answer_return(&member_id, old_leader, api_version, fx),
                Err(error) => {
                    let before = member.instance_id.as_ref().and_then(|instance| durable.get(instance));
                    let refusal = JoinGroupResponse {
                        error_code: client_error(error).code(),
                        leader: old_leader.unwrap_or_default(),
                        ..self.generation_for(&Str::default())
                    };
                    self.answer_join(&member_id, refusal, fx);
                    if let Some(before) = before {
                        self.take_back(&member_id, before, fx);
                    }
                }
            }
        }
    }

    fn answer_return(
        &mut self,
        member_id: &Str,
        old_leader: Option<Str>,
        api_version: i16,
        fx: &mut Effects<T>,
    ) {
        let response = if api_version >= SKIP_ASSIGNMENT_FROM {
            JoinGroupResponse { skip_assignment: self.is_leader(member_id), ..self.generation_for(member_id) }
        } else {
            // It must not take itself for the leader, or it would assign to members that are not waiting.
            let leader = old_leader.unwrap_or_default();
            JoinGroupResponse { leader, members: Vec::new(), ..self.generation_for(member_id) }
        };
        self.answer_join(member_id, response, fx);
        self.restart_session(member_id, fx);
    }

    /// What the log says of static members, by instance id.
    fn durable_static_members(&self) -> BTreeMap<Str, MemberMetadata> {
        let members = self.persisted.iter().flat_map(|value| &value.members);
        members.filter_map(|member| Some((member.group_instance_id.clone()?, member.clone()))).collect()
    }

    /// A static member is again what it was before it came back.
    fn take_back(&mut self, member_id: &Str, before: &MemberMetadata, fx: &mut Effects<T>) {
        let Some(origin) = self.members.get(member_id).map(|member| member.terms.origin) else { return };
        let terms = Member::<T>::from_metadata(before, self.protocol_name.as_ref()).terms;
        self.replace_terms(member_id, Terms { origin, ..terms }, fx);
        self.rename_static(member_id, &before.member_id, fx);
        self.restart_session(&before.member_id, fx);
    }
}
