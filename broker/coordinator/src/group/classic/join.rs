//! `JoinGroup` for classic groups: admits members and starts rebalances.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::kafka::consumer_offsets::MemberMetadata;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::kafka::{ErrorCode, Str};

use super::member::{JoinParams, Member, MemberError, ParkedJoin, copy_protocols};
use super::persistence::GroupChange;
use super::state::{ClassicGroup, GroupState, join_error, reply_join};
use crate::group::appends::{AppendResult, client_error};
use crate::group::effects::{Caller, Effects, TimerKey};
use crate::group::member_ids::{member_id_len, truncate_str};
use crate::group::memory::{ASSIGNMENT_BYTES, MEMBER_BYTES, PENDING_MEMBER_BYTES};
use crate::limits;

/// The first `JoinGroup` version in which a dynamic member must rejoin with its assigned ID (KIP-394).
pub(crate) const MEMBER_ID_REQUIRED_MIN_VERSION: i16 = 4;
/// The first `JoinGroup` version that can tell a static leader to skip the assignment (KIP-814).
const SKIP_ASSIGNMENT_MIN_VERSION: i16 = 9;

/// A `JoinGroup` request, copied out of its request frame, and the token for its response.
#[derive(Debug)]
pub(crate) struct JoiningMember<T> {
    /// Empty if the member has no ID yet.
    member_id: Str,
    instance_id: Option<Str>,
    client_id: Str,
    client_host: Str,
    protocol_type: Str,
    params: JoinParams,
    parked: ParkedJoin<T>,
}

impl<T> JoiningMember<T> {
    pub(crate) fn new(caller: &Caller, request: &JoinGroupRequest, token: T) -> Self {
        let no_rebalance_timeout = caller.api_version < 1;
        let session_timeout_ms = request.session_timeout_ms;
        Self {
            member_id: request.member_id.detached(),
            instance_id: request.group_instance_id.as_ref().map(Str::detached),
            client_id: Str::from(truncate_str(&caller.client_id, limits::CLIENT_ID_BYTES_MAX)),
            client_host: caller.client_host.detached(),
            protocol_type: request.protocol_type.detached(),
            params: JoinParams {
                rebalance_timeout_ms: if no_rebalance_timeout {
                    session_timeout_ms
                } else {
                    request.rebalance_timeout_ms
                },
                session_timeout_ms,
                protocols: copy_protocols(&request.protocols),
                client_key: caller.client_key,
            },
            parked: ParkedJoin { token, api_version: caller.api_version },
        }
    }

    /// Responds with `error` without adding the member. `reply_id` is the member ID to put in the response.
    pub(crate) fn reject(self, reply_id: Str, error: MemberError, fx: &mut Effects<T>) {
        reply_join(self.parked, join_error(reply_id, error), fx);
    }
}

impl<T> ClassicGroup<T> {
    /// Handles a `JoinGroup` request whose group ID and session timeout have already been validated.
    pub(crate) fn join(&mut self, mut joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let is_new = joiner.member_id.is_empty();
        if !self.has_capacity_for(&joiner, fx) {
            if self.state == GroupState::PreparingRebalance {
                let member_id = std::mem::take(&mut joiner.member_id);
                self.remove(&member_id, fx);
                self.complete_join_if_ready(fx);
            }
            return joiner.reject(Str::default(), ErrorCode::GroupMaxSizeReached, fx);
        }
        if self.state == GroupState::Dead {
            let reply_id = joiner.member_id.clone();
            return joiner.reject(reply_id, ErrorCode::CoordinatorNotAvailable, fx);
        }
        if !self.supports(&joiner.protocol_type, &joiner.params.protocols) {
            let reply_id = joiner.member_id.clone();
            return joiner.reject(reply_id, ErrorCode::InconsistentGroupProtocol, fx);
        }
        match (is_new, joiner.instance_id.clone()) {
            (true, Some(instance)) => self.join_new_static(&instance, joiner, fx),
            (true, None) => self.join_new_dynamic(joiner, fx),
            (false, _) if self.pending_join.contains_key(&joiner.member_id) => self.join_pending(joiner, fx),
            (false, _) => self.join_known(joiner, fx),
        }
    }

    /// Returns whether the member already belongs to the group or fits within its size and memory limits.
    fn has_capacity_for(&self, joiner: &JoiningMember<T>, fx: &Effects<T>) -> bool {
        let members_max = fx.policy.members_max.min(limits::MEMBERS_PER_GROUP_MAX);
        let member = self.members.get(&joiner.member_id);
        let accepted = match self.state {
            GroupState::Empty | GroupState::Dead => true,
            // Count the members that have rejoined, not all members. If the group exceeds a lowered limit,
            // the last members to rejoin are removed.
            GroupState::PreparingRebalance => {
                member.is_some_and(|member| member.awaiting_join.is_some())
                    || self.awaiting_join < members_max
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                member.is_some() || self.members.len() < members_max
            }
        };
        let is_new_dynamic = joiner.member_id.is_empty() && joiner.instance_id.is_none();
        let pending_full = self.pending_join.len() >= limits::PENDING_MEMBERS_PER_GROUP_MAX;
        accepted && !(is_new_dynamic && pending_full) && self.has_memory_for(joiner, fx)
    }

    /// Returns whether the group memory limit allows this join.
    ///
    /// Every byte is checked. Unchecked bytes would be retained when the member leaves, and repeated joins
    /// could then grow the charge without bound.
    fn has_memory_for(&self, joiner: &JoiningMember<T>, fx: &Effects<T>) -> bool {
        let (memory, client_key, metadata_bytes) =
            (fx.member_memory.memory(), joiner.params.client_key, joiner.params.bytes());
        // A member that rejoins without growing is always admitted, whatever other clients use.
        let static_id = joiner.instance_id.as_ref().and_then(|instance| self.static_members.get(instance));
        if let Some(member) = self.members.get(&joiner.member_id).or_else(|| self.members.get(static_id?)) {
            let extra_bytes = metadata_bytes.saturating_sub(member.params.bytes());
            let owner = memory.next_owner(member.params.client_key, client_key, member.bytes() + extra_bytes);
            let extra_bytes = extra_bytes.saturating_sub(self.charges.retained_for(owner, extra_bytes));
            return extra_bytes == 0
                || (owner == client_key && memory.allows_growth(client_key, extra_bytes));
        }
        let instance = joiner.instance_id.as_ref();
        let names = joiner.client_id.len() + joiner.client_host.len() + instance.map_or(0, |id| id.len());
        let id_bytes = member_id_len(instance.unwrap_or(&joiner.client_id)).max(joiner.member_id.len());
        let mut wanted = MEMBER_BYTES + ASSIGNMENT_BYTES + names + id_bytes + metadata_bytes;
        if self
            .pending_join
            .get(&joiner.member_id)
            .is_some_and(|issued_to| !issued_to.is_different_client(client_key))
        {
            wanted -= PENDING_MEMBER_BYTES + joiner.member_id.len();
        }
        // Pending members have used little of the retained bytes so far, so set their part aside.
        let is_new_dynamic = joiner.member_id.is_empty() && instance.is_none();
        let reserved = if is_new_dynamic { self.pending_join.len() * MEMBER_BYTES } else { 0 };
        let extra_bytes =
            wanted.saturating_sub(self.charges.retained_for(client_key, wanted).saturating_sub(reserved));
        extra_bytes == 0 || memory.admits_entry(client_key, extra_bytes)
    }

    /// Generates a member ID that is unused in this group.
    ///
    /// Collisions are possible because members that joined under the consumer protocol chose their own IDs.
    /// The loop ends because each existing member can collide at most once.
    fn generate_member_id(&self, prefix: &str, fx: &mut Effects<T>) -> Str {
        loop {
            let id = fx.member_ids.next(prefix);
            if !self.members.contains_key(&id) {
                return id;
            }
        }
    }

    fn join_new_dynamic(&mut self, mut joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let id = self.generate_member_id(&joiner.client_id, fx);
        if joiner.parked.api_version >= MEMBER_ID_REQUIRED_MIN_VERSION {
            let session_ms = i64::from(joiner.params.session_timeout_ms);
            self.add_pending(id.clone(), joiner.params.client_key, fx);
            let session = TimerKey::Session(self.id.clone(), id.clone());
            fx.set_timer(session_ms.min(limits::PENDING_MEMBER_TIMEOUT_MS_MAX), session);
            return joiner.reject(id, ErrorCode::MemberIdRequired, fx);
        }
        joiner.member_id = id;
        self.add_member(joiner, fx);
    }

    fn join_new_static(&mut self, instance: &Str, mut joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let new_id = self.generate_member_id(instance, fx);
        joiner.member_id = new_id;
        match self.static_members.get(instance).cloned() {
            Some(old_id) => self.replace_static(&old_id, joiner, fx),
            None => self.add_member(joiner, fx),
        }
    }

    fn join_pending(&mut self, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        if joiner.instance_id.is_some() {
            // Pending member IDs are only issued to dynamic members.
            return joiner.reject(Str::default(), ErrorCode::UnknownServerError, fx);
        }
        self.add_member(joiner, fx);
    }

    fn join_known(&mut self, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let member_id = joiner.member_id.clone();
        if let Err(error) = self.check_member(&member_id, joiner.instance_id.as_ref()) {
            return joiner.reject(member_id, error, fx);
        }
        let unchanged =
            self.members.get(&member_id).is_some_and(|m| m.params.protocols == joiner.params.protocols);
        // A response to the leader lists all members, so it is repeated only once per generation.
        let is_leader = self.is_leader(&member_id);
        let is_repeated_retry = is_leader && self.resent_generation == Some(self.generation);
        match self.state {
            // The member may have missed its response. The generation is still valid, so resend it.
            GroupState::CompletingRebalance if unchanged && !is_repeated_retry => {
                if is_leader {
                    self.resent_generation = Some(self.generation);
                }
                self.reply_with_generation(joiner, fx);
            }
            // A rejoining leader always triggers a rebalance: topics may have changed, which member metadata
            // does not show.
            GroupState::Stable if unchanged && !is_leader => {
                self.reply_with_generation(joiner, fx);
            }
            GroupState::PreparingRebalance | GroupState::CompletingRebalance | GroupState::Stable => {
                self.rejoin(joiner, fx);
            }
            GroupState::Empty | GroupState::Dead => joiner.reject(member_id, ErrorCode::UnknownMemberId, fx),
        }
    }

    fn reply_with_generation(&mut self, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        reply_join(joiner.parked, self.join_response(&joiner.member_id), fx);
    }

    fn rejoin(&mut self, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        self.update(&joiner.member_id, joiner.params, joiner.parked, fx);
        self.start_or_continue_rebalance("member rejoined", fx);
    }

    fn add_member(&mut self, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let member_id = joiner.member_id.clone();
        if self.state == GroupState::PreparingRebalance && self.previous_state == GroupState::Empty {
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
            params: joiner.params,
            assignment: Bytes::new(),
            pending_assignment: Bytes::new(),
            assignment_capacity: ASSIGNMENT_BYTES,
            awaiting_join: Some(joiner.parked),
            awaiting_sync: None,
            sync_pending: false,
            is_new: true,
        };
        self.insert(member, fx);
        // The member cannot heartbeat until it receives its ID, and a disconnect is not reported here.
        let session = TimerKey::Session(self.id.clone(), member_id);
        fx.set_timer(limits::NEW_MEMBER_JOIN_TIMEOUT_MS, session);
        self.start_or_continue_rebalance("new member joined", fx);
    }

    /// Gives a static member that rejoined without a member ID a new one, and fences the old ID.
    fn replace_static(&mut self, old_id: &Str, joiner: JoiningMember<T>, fx: &mut Effects<T>) {
        let Some(old) = self.members.get(old_id) else { return };
        let extra_bytes = joiner.params.bytes().saturating_sub(old.params.bytes());
        let is_stable = self.state == GroupState::Stable;
        if is_stable && extra_bytes > 0 && self.payload_bytes() + extra_bytes > limits::GROUP_RECORD_BYTES_MAX
        {
            return joiner.reject(Str::default(), ErrorCode::GroupMaxSizeReached, fx);
        }
        let JoiningMember { member_id: new_id, params, parked, .. } = joiner;
        let old_leader = self.leader.clone();
        self.rename_static(old_id, &new_id, fx);
        self.update(&new_id, params, parked, fx);
        self.restart_session(&new_id, fx);
        match self.state {
            GroupState::Stable if self.select_protocol() == self.protocol_name => {
                let mut rejoins = match self.pending_change.take() {
                    Some(GroupChange::StaticRejoins(rejoins)) => rejoins,
                    _ => BTreeMap::new(),
                };
                let leader = rejoins.remove(old_id).unwrap_or(old_leader);
                rejoins.insert(new_id, leader);
                self.write(GroupChange::StaticRejoins(rejoins), fx);
            }
            GroupState::Stable => {
                self.start_or_continue_rebalance("static member changed the group protocol", fx);
            }
            // The leader may have received the old ID and would assign partitions to it.
            GroupState::CompletingRebalance => self.prepare_rebalance("static member rejoined", fx),
            GroupState::PreparingRebalance => self.complete_join_if_ready(fx),
            GroupState::Empty | GroupState::Dead => {
                unreachable!("an empty or dead group has no static members")
            }
        }
    }

    /// Completes the write of new static member IDs. On failure, restores the IDs that the log holds.
    ///
    /// A member that rejoined again in the meantime gets its response after the next write.
    pub(super) fn on_static_rejoins_written(
        &mut self,
        rejoins: BTreeMap<Str, Option<Str>>,
        result: AppendResult,
        fx: &mut Effects<T>,
    ) {
        let durable = if result.is_err() { self.durable_static_members() } else { BTreeMap::new() };
        for (member_id, old_leader) in rejoins {
            let Some(member) = self.members.get(&member_id) else { continue };
            let Some(api_version) = member.awaiting_join.as_ref().map(|parked| parked.api_version) else {
                continue;
            };
            match result {
                Ok(()) => self.complete_static_rejoin(&member_id, old_leader, api_version, fx),
                Err(error) => {
                    let previous = member.instance_id.as_ref().and_then(|instance| durable.get(instance));
                    let error = JoinGroupResponse {
                        error_code: client_error(error).code(),
                        leader: old_leader.unwrap_or_default(),
                        ..self.join_response(&Str::default())
                    };
                    self.respond_to_join(&member_id, error, fx);
                    if let Some(previous) = previous {
                        self.revert_static_rejoin(&member_id, previous, fx);
                    }
                }
            }
        }
    }

    fn complete_static_rejoin(
        &mut self,
        member_id: &Str,
        old_leader: Option<Str>,
        api_version: i16,
        fx: &mut Effects<T>,
    ) {
        let response = if api_version >= SKIP_ASSIGNMENT_MIN_VERSION {
            JoinGroupResponse { skip_assignment: self.is_leader(member_id), ..self.join_response(member_id) }
        } else {
            // The member must not see itself as the leader, or it would compute an assignment that no member
            // is waiting for.
            let leader = old_leader.unwrap_or_default();
            JoinGroupResponse { leader, members: Vec::new(), ..self.join_response(member_id) }
        };
        self.respond_to_join(member_id, response, fx);
        self.restart_session(member_id, fx);
    }

    /// Returns the static members in the group's durable record, by instance ID.
    fn durable_static_members(&self) -> BTreeMap<Str, MemberMetadata> {
        let members = self.persisted.iter().flat_map(|value| &value.members);
        members.filter_map(|member| Some((member.group_instance_id.clone()?, member.clone()))).collect()
    }

    /// Restores a static member to its state before it rejoined.
    fn revert_static_rejoin(&mut self, member_id: &Str, previous: &MemberMetadata, fx: &mut Effects<T>) {
        let Some(client_key) = self.members.get(member_id).map(|member| member.params.client_key) else {
            return;
        };
        let params = Member::<T>::from_metadata(previous, self.protocol_name.as_ref()).params;
        self.replace_params(member_id, JoinParams { client_key, ..params }, fx);
        self.rename_static(member_id, &previous.member_id, fx);
        self.restart_session(&previous.member_id, fx);
    }
}
