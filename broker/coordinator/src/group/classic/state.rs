//! The state of a classic group and the basic operations on it.
//!
//! # Invariants
//!
//! - `protocol_counts` holds the number of members that support each protocol.
//! - `awaiting_join` is the number of members with a parked `JoinGroup`.
//! - `pending_syncs` is the number of members that have yet to send `SyncGroup` in this generation.
//! - If the group has members, the leader is one of them.
//! - The instance ID of every static member maps to that member.
//! - A parked request is completed when its member is removed, is replaced or repeats the request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata};
use wire::kafka::describe_groups::{DescribedGroup, DescribedGroupMember};
use wire::kafka::join_group::{JoinGroupResponse, JoinGroupResponseMember};
use wire::kafka::sync_group::SyncGroupResponse;
use wire::kafka::{ErrorCode, Str};

use super::charges::MemberCharges;
use super::member::{JoinParams, Member, MemberError, ParkedJoin, Protocol};
use super::persistence::GroupChange;
use super::subscription::{self, TopicSet};
use crate::group::consumer::UpgradeRejection;
use crate::group::departures::Departures;
use crate::group::effects::{Effects, Reply, TimerKey};
use crate::group::memory::PENDING_MEMBER_BYTES;
use crate::limits;

/// The first `JoinGroup` version whose response may have a null protocol name (KIP-559).
const JOIN_NULL_PROTOCOL_MIN_VERSION: i16 = 7;

/// The state of a classic group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GroupState {
    /// The group has no members, but may have committed offsets.
    Empty,
    /// The group is waiting for its members to rejoin.
    PreparingRebalance,
    /// The members have joined, and the group is waiting for the leader's assignment.
    CompletingRebalance,
    /// The assignment is durable and available to every member.
    Stable,
    /// The group is being deleted.
    Dead,
}

impl GroupState {
    /// All group states.
    pub const ALL: [Self; 5] =
        [Self::Empty, Self::PreparingRebalance, Self::CompletingRebalance, Self::Stable, Self::Dead];

    /// Returns Kafka's name for the state.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
            Self::Dead => "Dead",
        }
    }

    fn is_valid_after(self, previous: Self) -> bool {
        match self {
            Self::Empty => matches!(previous, Self::PreparingRebalance | Self::Dead),
            Self::PreparingRebalance => {
                matches!(previous, Self::Stable | Self::CompletingRebalance | Self::Empty)
            }
            Self::CompletingRebalance => previous == Self::PreparingRebalance,
            Self::Stable => previous == Self::CompletingRebalance,
            Self::Dead => true,
        }
    }
}

impl fmt::Display for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The delay of an empty group's first rebalance: the current timer duration and the remaining extension.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialDelay {
    pub(super) delay_ms: i64,
    pub(super) remaining_ms: i64,
}

/// Selects the assignments to put in a group metadata record.
#[derive(Clone, Copy, Debug)]
pub(super) enum Assignments {
    /// The assignments currently in effect.
    Current,
    /// The assignments that take effect once the record is durable.
    Pending,
}

/// A group that uses the classic protocol, or that only stores committed offsets.
#[derive(Debug)]
pub(crate) struct ClassicGroup<T> {
    pub(super) id: Str,
    pub(super) state: GroupState,
    pub(super) previous_state: GroupState,
    /// The wall-clock time of the last state change. `None` if loaded from an old record version.
    pub(super) state_since_ms: Option<i64>,
    pub(super) protocol_type: Option<Str>,
    pub(super) protocol_name: Option<Str>,
    pub(super) generation: i32,
    pub(super) leader: Option<Str>,
    pub(super) members: BTreeMap<Str, Member<T>>,
    /// Maps each instance ID to its member ID.
    pub(super) static_members: BTreeMap<Str, Str>,
    /// Member IDs returned with `MEMBER_ID_REQUIRED` and not yet used, with the client that received each.
    pub(super) pending_join: BTreeMap<Str, ClientKey>,
    pub(super) pending_syncs: usize,
    pub(super) awaiting_join: usize,
    protocol_counts: BTreeMap<Str, usize>,
    /// The subscribed topics. `None` if they cannot be determined from the members' metadata.
    pub(super) subscribed: Option<TopicSet>,
    pub(super) charges: MemberCharges,
    pub(super) departures: Departures,
    pub(super) initial_delay: Option<InitialDelay>,
    pub(super) new_member_added: bool,
    /// The generation whose assignments are being written or are queued for writing.
    pub(super) assigning_generation: Option<i32>,
    /// The generation whose `JoinGroup` response was resent to the leader. Another retry triggers a
    /// rebalance.
    pub(super) resent_generation: Option<i32>,
    /// The change that the next record will persist.
    pub(super) pending_change: Option<GroupChange>,
    /// The group record that is in flight to the log.
    pub(super) in_flight: Option<Arc<GroupMetadataValue>>,
    /// The earliest monotonic time at which the next record may be written.
    pub(super) throttled_until_ms: i64,
    /// KiB of the next record that are already charged to the per-address write throttle.
    pub(super) charged_kib: u64,
    /// Whether the next record is large and is waiting for a log space reservation.
    pub(super) awaiting_reservation: bool,
    /// The group's latest durable record.
    pub(crate) persisted: Option<Arc<GroupMetadataValue>>,
    /// The latest monotonic arrival time of any offset commit processed for the group.
    pub(crate) newest_commit_ns: u64,
    /// The cached reason why the last upgrade to the consumer protocol failed.
    pub(crate) upgrade_rejection: Option<Box<UpgradeRejection>>,
    /// The client that created the group and is charged for it.
    pub(crate) client_key: ClientKey,
}

impl<T> ClassicGroup<T> {
    /// Creates an empty group.
    pub(crate) fn new(id: Str, client_key: ClientKey, wall_ms: i64) -> Self {
        Self {
            id,
            state: GroupState::Empty,
            previous_state: GroupState::Dead,
            state_since_ms: Some(wall_ms),
            protocol_type: None,
            protocol_name: None,
            generation: 0,
            leader: None,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            pending_join: BTreeMap::new(),
            pending_syncs: 0,
            awaiting_join: 0,
            protocol_counts: BTreeMap::new(),
            subscribed: None,
            charges: MemberCharges::default(),
            departures: Departures::default(),
            initial_delay: None,
            new_member_added: false,
            assigning_generation: None,
            resent_generation: None,
            pending_change: None,
            in_flight: None,
            throttled_until_ms: i64::MIN,
            charged_kib: 0,
            awaiting_reservation: false,
            persisted: None,
            newest_commit_ns: 0,
            upgrade_rejection: None,
            client_key,
        }
    }

    /// Restores a group from its metadata record. The group is either `Stable` or `Empty`.
    pub(crate) fn from_value(
        id: Str,
        mut value: Arc<GroupMetadataValue>,
        client_key_of: impl Fn(&Str) -> ClientKey,
        fx: &mut Effects<T>,
    ) -> Self {
        drop_invalid_members(Arc::make_mut(&mut value));
        let mut group = Self::new(id, ClientKey::UNKNOWN, 0);
        group.state = if value.members.is_empty() { GroupState::Empty } else { GroupState::Stable };
        group.state_since_ms = Some(value.current_state_timestamp).filter(|at| *at != -1);
        group.protocol_type = Some(value.protocol_type.clone()).filter(|name| !name.is_empty());
        group.protocol_name.clone_from(&value.protocol);
        group.generation = value.generation;
        for member in &value.members {
            let mut member = Member::from_metadata(member, value.protocol.as_ref());
            member.params.client_key = client_key_of(&member.id);
            group.insert(member, fx);
        }
        // If the record names no leader that is a member, pick any member.
        let known = value.leader.clone().filter(|leader| group.members.contains_key(leader));
        group.leader = known.or_else(|| group.members.keys().next().cloned());
        group.update_subscriptions(fx);
        group.charges.begin_record();
        group.charges.end_record(&fx.member_memory);
        group.persisted = Some(value);
        group
    }

    pub(crate) fn id(&self) -> &Str {
        &self.id
    }

    pub(crate) fn state(&self) -> GroupState {
        self.state
    }

    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Member<T>> {
        self.members.values()
    }

    pub(crate) fn generation(&self) -> i32 {
        self.generation
    }

    /// Returns whether a record of the group is in flight to the log.
    pub(crate) fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(crate) fn has_pending_members(&self) -> bool {
        !self.pending_join.is_empty()
    }

    pub(super) fn is_leader(&self, member: &str) -> bool {
        self.leader.as_ref().is_some_and(|leader| *leader == *member)
    }

    /// Moves the group to `state`.
    ///
    /// # Panics
    ///
    /// Panics if the transition is invalid.
    pub(crate) fn transition_to(&mut self, state: GroupState, wall_ms: i64) {
        assert!(
            state.is_valid_after(self.state),
            "invalid state transition of group {} from {} to {state}",
            self.id,
            self.state
        );
        self.previous_state = self.state;
        self.state = state;
        self.state_since_ms = Some(wall_ms);
    }

    // ---- members ----

    /// Adds a member. The caller must have checked the size and memory limits.
    pub(super) fn insert(&mut self, member: Member<T>, fx: &mut Effects<T>) {
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), member.id.clone());
        }
        if self.leader.is_none() {
            self.leader = Some(member.id.clone());
        }
        self.remove_pending(&member.id.clone(), fx);
        self.awaiting_join += usize::from(member.awaiting_join.is_some());
        self.count_protocols(&member.params.protocols);
        self.charges.charge(member.params.client_key, member.bytes(), &mut fx.member_memory);
        let previous = self.members.insert(member.id.clone(), member);
        assert!(previous.is_none(), "duplicate member ID in group {}", self.id);
    }

    /// Removes a member or a pending member ID. Its parked requests fail with `UNKNOWN_MEMBER_ID`.
    pub(super) fn remove(&mut self, member_id: &str, fx: &mut Effects<T>) {
        fx.timers.cancel(&TimerKey::Session(self.id.clone(), Str::from(member_id)));
        self.fail_join(member_id, ErrorCode::UnknownMemberId, fx);
        self.fail_sync(member_id, ErrorCode::UnknownMemberId, fx);
        if let Some(member) = self.members.remove(member_id) {
            self.uncount_protocols(&member.params.protocols);
            self.charges.release(member.params.client_key, member.bytes(), &mut fx.member_memory);
            self.pending_syncs -= usize::from(member.sync_pending);
            if let Some(instance) = &member.instance_id {
                self.static_members.remove(instance);
            }
        }
        if self.is_leader(member_id) {
            self.leader = self.members.keys().next().cloned();
        }
        self.remove_pending(member_id, fx);
    }

    /// Registers a member ID that was returned with `MEMBER_ID_REQUIRED`.
    pub(super) fn add_pending(&mut self, member_id: Str, client_key: ClientKey, fx: &mut Effects<T>) {
        self.charges.charge_pending(
            client_key,
            PENDING_MEMBER_BYTES + member_id.len(),
            &mut fx.member_memory,
        );
        let previous = self.pending_join.insert(member_id, client_key);
        assert!(previous.is_none(), "duplicate pending member ID in group {}", self.id);
    }

    fn remove_pending(&mut self, member_id: &str, fx: &mut Effects<T>) {
        if let Some(client_key) = self.pending_join.remove(member_id) {
            self.charges.release_pending(
                client_key,
                PENDING_MEMBER_BYTES + member_id.len(),
                &mut fx.member_memory,
            );
        }
    }

    /// Updates a rejoining member and parks its `JoinGroup`. An earlier parked one fails with
    /// `REBALANCE_IN_PROGRESS`.
    pub(super) fn update(
        &mut self,
        member_id: &str,
        params: JoinParams,
        parked: ParkedJoin<T>,
        fx: &mut Effects<T>,
    ) {
        self.fail_join(member_id, ErrorCode::RebalanceInProgress, fx);
        self.replace_params(member_id, params, fx);
        if let Some(member) = self.members.get_mut(member_id) {
            member.awaiting_join = Some(parked);
            self.awaiting_join += 1;
        }
    }

    /// Replaces a member's join parameters and returns the old ones.
    ///
    /// The charge for the member moves to the client that sent the new parameters, if that client has
    /// capacity.
    pub(super) fn replace_params(
        &mut self,
        member_id: &str,
        params: JoinParams,
        fx: &mut Effects<T>,
    ) -> Option<JoinParams> {
        let member = self.members.get_mut(member_id)?;
        let bytes_before = member.bytes();
        let old = std::mem::replace(&mut member.params, params);
        member.params.client_key =
            fx.member_memory.memory().next_owner(old.client_key, member.params.client_key, member.bytes());
        self.charges.release(old.client_key, bytes_before, &mut fx.member_memory);
        self.charges.charge(member.params.client_key, member.bytes(), &mut fx.member_memory);
        let new = member.params.protocols.clone();
        self.uncount_protocols(&old.protocols);
        self.count_protocols(&new);
        Some(old)
    }

    /// Changes a static member's ID. Requests parked under the old ID fail with `FENCED_INSTANCE_ID`.
    pub(super) fn rename_static(&mut self, old_id: &str, new_id: &Str, fx: &mut Effects<T>) {
        self.fail_join(old_id, ErrorCode::FencedInstanceId, fx);
        self.fail_sync(old_id, ErrorCode::FencedInstanceId, fx);
        let Some(mut member) = self.members.remove(old_id) else { return };
        fx.timers.cancel(&TimerKey::Session(self.id.clone(), member.id.clone()));
        self.charges.release(member.params.client_key, member.id.len(), &mut fx.member_memory);
        self.charges.charge(member.params.client_key, new_id.len(), &mut fx.member_memory);
        member.id = new_id.clone();
        member.is_new = false;
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), new_id.clone());
        }
        if self.is_leader(old_id) {
            self.leader = Some(new_id.clone());
        }
        self.members.insert(new_id.clone(), member);
    }

    /// Checks that `member_id` is a member and that it owns `instance_id`, if one is given.
    pub(super) fn check_member(&self, member_id: &str, instance_id: Option<&Str>) -> Result<(), MemberError> {
        if let Some(instance) = instance_id {
            match self.static_members.get(instance) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(owner) if *owner != *member_id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member_id) { Ok(()) } else { Err(ErrorCode::UnknownMemberId) }
    }

    /// Restarts the member's session timeout.
    pub(super) fn restart_session(&self, member_id: &str, fx: &mut Effects<T>) {
        if let Some(member) = self.members.get(member_id) {
            let key = TimerKey::Session(self.id.clone(), member.id.clone());
            fx.set_timer(i64::from(member.params.session_timeout_ms), key);
        }
    }

    pub(super) fn all_have_joined(&self) -> bool {
        self.members.len() == self.awaiting_join && self.pending_join.is_empty()
    }

    /// Returns the largest rebalance timeout of any member, but at least
    /// [`limits::REBALANCE_TIMEOUT_MS_MIN`].
    pub(super) fn rebalance_timeout_ms(&self) -> i64 {
        let longest = self.members.values().map(|member| member.params.rebalance_timeout_ms).max();
        i64::from(longest.unwrap_or(0)).max(limits::REBALANCE_TIMEOUT_MS_MIN)
    }

    /// Ensures that the leader is a member that has rejoined. Returns `false` if no member has.
    pub(super) fn elect_joined_leader(&mut self) -> bool {
        let joined = |member: &&Member<T>| member.awaiting_join.is_some();
        let Some(leader) = self.leader.as_ref().and_then(|leader| self.members.get(leader)) else {
            return false;
        };
        if joined(&leader) {
            return true;
        }
        let Some(next) = self.members.values().find(joined).map(|member| member.id.clone()) else {
            return false;
        };
        self.leader = Some(next);
        true
    }

    // ---- protocols ----

    /// Returns whether a member with this protocol type and these protocols is compatible with the group.
    pub(super) fn supports(&self, protocol_type: &str, protocols: &[Protocol]) -> bool {
        if self.state == GroupState::Empty {
            return !protocol_type.is_empty() && !protocols.is_empty();
        }
        let supported_by_all = |protocol: &Protocol| {
            self.protocol_counts.get(&protocol.name).copied().unwrap_or(0) == self.members.len()
        };
        self.protocol_type.as_ref().is_some_and(|own| *own == *protocol_type)
            && protocols.iter().any(supported_by_all)
    }

    /// Selects the protocol with the most votes among those that all members support. Ties are broken by
    /// name.
    ///
    /// Returns `None` if the group has no members.
    pub(super) fn select_protocol(&self) -> Option<Str> {
        let common =
            |protocol: &&Protocol| self.protocol_counts.get(&protocol.name) == Some(&self.members.len());
        let mut votes: BTreeMap<&Str, usize> = BTreeMap::new();
        for member in self.members.values() {
            if let Some(preferred) = member.params.protocols.iter().find(common) {
                *votes.entry(&preferred.name).or_default() += 1;
            }
        }
        let max_votes = votes.values().max().copied();
        votes.into_iter().find(|(_, count)| Some(*count) == max_votes).map(|(name, _)| name.clone())
    }

    /// Returns the total size of the members' metadata and assignments in a group record.
    pub(super) fn payload_bytes(&self) -> usize {
        let protocol = self.protocol_name.as_deref().unwrap_or_default();
        self.members.values().map(|member| member.metadata(protocol).len() + member.assignment.len()).sum()
    }

    fn count_protocols(&mut self, protocols: &[Protocol]) {
        for protocol in protocols {
            *self.protocol_counts.entry(protocol.name.clone()).or_default() += 1;
        }
    }

    fn uncount_protocols(&mut self, protocols: &[Protocol]) {
        for protocol in protocols {
            if let Some(count) = self.protocol_counts.get_mut(&protocol.name) {
                *count -= 1;
                if *count == 0 {
                    self.protocol_counts.remove(&protocol.name);
                }
            }
        }
    }

    pub(crate) fn uses_consumer_protocol(&self) -> bool {
        self.protocol_type.as_ref().is_some_and(|name| *name == *subscription::CONSUMER_PROTOCOL_TYPE)
    }

    /// Recomputes the subscribed topics from the members' metadata for the selected protocol.
    pub(super) fn update_subscriptions(&mut self, fx: &Effects<T>) {
        self.subscribed = self.read_subscriptions();
        self.charges
            .set_subscribed_bytes(self.subscribed.as_ref().map_or(0, TopicSet::bytes), &fx.member_memory);
    }

    fn read_subscriptions(&self) -> Option<TopicSet> {
        if !self.uses_consumer_protocol() {
            return None;
        }
        if self.members.is_empty() {
            return Some(TopicSet::default());
        }
        let protocol = self.protocol_name.as_ref()?;
        let bytes: usize = self.members.values().map(|member| member.metadata(protocol).len()).sum();
        if bytes > limits::SUBSCRIPTIONS_BYTES_MAX {
            return None;
        }
        subscription::parse_topics(self.members.values().map(|member| &member.metadata(protocol)[..]))
    }

    /// Returns whether any member subscribes to `topic`.
    ///
    /// If the members are consumers whose subscriptions are unknown, every topic counts as subscribed.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.subscribed
            .as_ref()
            .map_or_else(|| self.uses_consumer_protocol(), |topics| topics.contains(topic))
    }

    /// Returns whether the members' subscriptions could be parsed.
    pub(crate) fn knows_subscriptions(&self) -> bool {
        self.subscribed.is_some()
    }

    /// Returns the protocol type, or `None` for a group that only stores offsets.
    pub(crate) fn protocol_type(&self) -> Option<&Str> {
        self.protocol_type.as_ref()
    }

    /// Returns the wall-clock time of the last state change, if known.
    pub(crate) fn state_since_ms(&self) -> Option<i64> {
        self.state_since_ms
    }

    // ---- responses ----

    /// Responds to the member's parked `JoinGroup`, if there is one.
    pub(super) fn respond_to_join(
        &mut self,
        member_id: &str,
        response: JoinGroupResponse,
        fx: &mut Effects<T>,
    ) {
        let waiting = self.members.get_mut(member_id).and_then(|member| member.awaiting_join.take());
        if let Some(parked) = waiting {
            self.awaiting_join -= 1;
            reply_join(parked, response, fx);
        }
    }

    fn fail_join(&mut self, member_id: &str, error: ErrorCode, fx: &mut Effects<T>) {
        // A removed member must not reuse its ID. A member that is fenced or must retry keeps it.
        let reply_id = if error == ErrorCode::UnknownMemberId { "" } else { member_id };
        self.respond_to_join(member_id, join_error(reply_id.into(), error), fx);
    }

    /// Fails the member's parked `SyncGroup` with `error`, if there is one.
    pub(super) fn fail_sync(&mut self, member_id: &str, error: ErrorCode, fx: &mut Effects<T>) {
        let waiting = self.members.get_mut(member_id).and_then(|member| member.awaiting_sync.take());
        if let Some(token) = waiting {
            fx.reply(token, Reply::Sync(sync_error(error)));
        }
    }

    /// Builds a `SyncGroup` response with the member's assignment.
    pub(super) fn sync_response(&self, member_id: &str) -> SyncGroupResponse {
        SyncGroupResponse {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            assignment: self
                .members
                .get(member_id)
                .map_or_else(Bytes::new, |member| member.assignment.clone()),
            ..SyncGroupResponse::default()
        }
    }

    /// Builds a `JoinGroup` response for the current generation. The leader's response includes the member
    /// list.
    pub(super) fn join_response(&self, member_id: &Str) -> JoinGroupResponse {
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            leader: self.leader.clone().unwrap_or_default(),
            member_id: member_id.clone(),
            members: if self.is_leader(member_id) { self.members_for_leader() } else { Vec::new() },
            ..JoinGroupResponse::default()
        }
    }

    pub(super) fn members_for_leader(&self) -> Vec<JoinGroupResponseMember> {
        let protocol = self.protocol_name.clone().unwrap_or_default();
        let to_response = |member: &Member<T>| JoinGroupResponseMember {
            member_id: member.id.clone(),
            group_instance_id: member.instance_id.clone(),
            metadata: member.metadata(&protocol).clone(),
        };
        self.members.values().map(to_response).collect()
    }

    /// Describes the group for `DescribeGroups`. Member metadata is included only if the group is stable.
    pub(crate) fn describe(&self) -> DescribedGroup {
        let stable = self.protocol_name.as_ref().filter(|_| self.state == GroupState::Stable);
        let members = self.members.values().map(|member| DescribedGroupMember {
            member_metadata: stable.map_or_else(Bytes::new, |protocol| member.metadata(protocol).clone()),
            ..member.describe()
        });
        DescribedGroup {
            group_id: self.id.clone(),
            group_state: self.state.name().into(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            protocol_data: stable.cloned().unwrap_or_default(),
            members: members.collect(),
            ..DescribedGroup::default()
        }
    }

    // ---- records ----

    /// Builds the metadata record for the current generation with the selected assignments.
    pub(super) fn to_record(&self, assignments: Assignments) -> GroupMetadataValue {
        let protocol = self.protocol_name.clone().unwrap_or_default();
        let assigned = |member: &Member<T>| match assignments {
            Assignments::Pending => member.pending_assignment.clone(),
            Assignments::Current => member.assignment.clone(),
        };
        let members = self.members.values().map(|member| MemberMetadata {
            member_id: member.id.clone(),
            group_instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout: member.params.rebalance_timeout_ms,
            session_timeout: member.params.session_timeout_ms,
            subscription: member.metadata(&protocol).clone(),
            assignment: assigned(member),
        });
        GroupMetadataValue {
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            generation: self.generation,
            protocol: self.protocol_name.clone(),
            leader: self.leader.clone(),
            current_state_timestamp: self.state_since_ms.unwrap_or(-1),
            members: members.collect(),
        }
    }
}

/// Removes members that no coordinator would write: those without a protocol, or with an empty or duplicate
/// ID.
fn drop_invalid_members(value: &mut GroupMetadataValue) {
    if value.protocol.is_none() || value.protocol_type.is_empty() {
        value.members.clear();
    }
    let (mut ids, mut instances) = (BTreeSet::new(), BTreeSet::new());
    value.members.retain(|member| {
        let is_first = member.group_instance_id.as_ref().is_none_or(|id| instances.insert(id.clone()));
        is_first && !member.member_id.is_empty() && ids.insert(member.member_id.clone())
    });
}

/// Sends the response to a parked `JoinGroup`.
pub(super) fn reply_join<T>(parked: ParkedJoin<T>, response: JoinGroupResponse, fx: &mut Effects<T>) {
    let ParkedJoin { token, api_version } = parked;
    fx.reply(token, Reply::Join(for_version(api_version, response)));
}

/// Builds a `JoinGroup` error response that is valid for `api_version`.
pub fn join_error_response(api_version: i16, member_id: Str, error: ErrorCode) -> JoinGroupResponse {
    for_version(api_version, join_error(member_id, error))
}

/// Replaces a null protocol name with an empty one for versions before 7.
fn for_version(api_version: i16, mut response: JoinGroupResponse) -> JoinGroupResponse {
    if api_version < JOIN_NULL_PROTOCOL_MIN_VERSION && response.protocol_name.is_none() {
        response.protocol_name = Some(Str::default());
    }
    response
}

pub(super) fn join_error(member_id: Str, error: ErrorCode) -> JoinGroupResponse {
    JoinGroupResponse { error_code: error.code(), member_id, ..JoinGroupResponse::default() }
}

pub(crate) fn sync_error(error: ErrorCode) -> SyncGroupResponse {
    SyncGroupResponse { error_code: error.code(), ..SyncGroupResponse::default() }
}
