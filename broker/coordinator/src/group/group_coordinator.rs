//! The coordinator of one `__consumer_offsets` partition: routes requests, timers and append results to
//! groups.

use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::kafka::describe_groups::DescribedGroup;
use wire::kafka::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::kafka::join_group::JoinGroupRequest;
use wire::kafka::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse};
use wire::kafka::sync_group::SyncGroupRequest;
use wire::kafka::{ErrorCode, Str};

use super::appends::{AppendId, AppendResult, Completion, FinishedAppend};
use super::classic::{ClassicGroup, GroupState, JoiningMember, join_error_response, sync_error};
use super::consumer::{ConsumerGroups, GroupType};
use super::effects::{Caller, Effects, Now, Outputs, Reply, ReservationRequest, TimerKey};
use super::groups::Groups;
use super::member_ids::MemberIdGenerator;
use super::memory::GroupMemory;
use super::offsets::Offsets;
use super::policy::GroupPolicy;
use super::records::Record;
use super::snapshot::LogGrowth;
use super::sweep::{Sweep, TopicSource};
use super::txn_offsets::PendingTxnOffsets;
use crate::limits;
use crate::limits::OFFSETS_PER_YIELD;

/// The first `LeaveGroup` version with a list of members and a result for each (KIP-345).
const LEAVE_BATCH_MIN_VERSION: i16 = 3;
/// The first `SyncGroup` version that must include the protocol type and name (KIP-559).
const SYNC_PROTOCOL_MIN_VERSION: i16 = 5;

/// The groups and committed offsets of one `__consumer_offsets` partition.
///
/// `T` is the token that identifies a request until its reply is returned.
pub struct GroupCoordinator<T> {
    /// The source of topic metadata. Without one, deleted topics are not detected.
    pub(super) topics: Option<Rc<dyn TopicSource>>,
    pub(super) groups: Groups<T>,
    /// The consumer groups. Each also has an empty classic group in `groups`.
    pub(crate) consumer_groups: ConsumerGroups<T>,
    /// The groups that have [external](super::external) members. Each also has an empty classic group in `groups`.
    pub(super) external: BTreeMap<Str, DescribedGroup>,
    pub(super) offsets: Offsets,
    pub(super) sweep: Sweep,
    pub(super) txn_offsets: PendingTxnOffsets,
    pub(crate) growth: LogGrowth,
    pub(super) fx: Effects<T>,
}

/// Returns the `__consumer_offsets` partition, out of `count`, that stores a group. Uses Java's string hash,
/// as Kafka does.
pub fn partition_for(group_id: &str, count: u32) -> u32 {
    let hash =
        group_id.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Kafka takes the absolute value, and maps `i32::MIN` to 0.
    let magnitude = hash.checked_abs().unwrap_or(0).unsigned_abs();
    magnitude % count.max(1)
}

impl<T> GroupCoordinator<T> {
    /// Creates an empty coordinator that shares `memory` with the others on its shard.
    ///
    /// `seed` should be random, because member IDs are derived from it.
    pub fn new(policy: GroupPolicy, seed: [u64; 2], memory: &Rc<GroupMemory>) -> Self {
        Self {
            topics: None,
            groups: Groups::new(memory),
            consumer_groups: ConsumerGroups::new(),
            external: BTreeMap::new(),
            offsets: Offsets::new(memory),
            sweep: Sweep::default(),
            txn_offsets: PendingTxnOffsets::new(memory),
            growth: LogGrowth::default(),
            fx: Effects::new(policy, MemberIdGenerator::new(seed), memory),
        }
    }

    /// Sets the source of topic metadata, which is needed to assign partitions and to drop offsets of deleted
    /// topics.
    #[must_use]
    pub fn with_topics(mut self, topics: Rc<dyn TopicSource>) -> Self {
        self.topics = Some(topics);
        self
    }

    /// Applies new settings. Running timers keep their deadlines.
    pub fn set_policy(&mut self, policy: GroupPolicy) {
        self.fx.policy = policy;
    }

    // ---- load and unload ----

    /// Applies a record from the log. Call this in log order, before [`Self::finish_load`].
    pub fn replay(&mut self, record: Record) {
        self.txn_offsets.observe_rank(&record);
        self.growth.appended += record.weight();
        match record {
            Record::Group(id, Some(value)) => {
                self.drop_group(&id);
                self.consumer_groups.remove(&id, &mut self.fx);
                let group = ClassicGroup::from_value(id, value, |_| ClientKey::UNKNOWN, &mut self.fx);
                self.groups.insert(group);
            }
            Record::Group(id, None) => self.drop_group(&id),
            Record::Consumer(id, entry) => {
                // The last record determines the group's type, even if tombstones were lost.
                if !entry.is_tombstone() {
                    self.drop_group(&id);
                }
                self.replay_entry(&id, entry);
            }
            Record::Offset(key, value) => self.offsets.apply(&key, value),
        }
    }

    fn drop_group(&mut self, id: &str) {
        if let Some(mut group) = self.groups.remove(id) {
            group.discard(&mut self.fx);
        }
    }

    /// Completes a load and restarts all session timeouts. The coordinator can then serve requests.
    pub fn finish_load(&mut self, now: Now) -> Outputs<T> {
        self.fx.now = now;
        self.discount_loaded_weight();
        self.on_consumer_groups_loaded();
        let offset_only: Vec<Str> =
            self.offsets.group_ids().filter(|id| !self.groups.contains_key(*id)).cloned().collect();
        for id in offset_only {
            self.groups.get_or_create(&id, ClientKey::UNKNOWN, now.wall_ms);
        }
        let fx = &mut self.fx;
        for group in self.groups.values_mut() {
            group.restart_all_sessions(fx);
            if group.member_count() > fx.policy.members_max {
                group.prepare_rebalance("group exceeds the configured maximum size", fx);
            } else if group.member_count() > 0
                && group.persisted.as_ref().is_some_and(|value| value.leader.is_none())
            {
                group.prepare_rebalance("loaded group has no leader", fx);
            }
        }
        fx.set_timer(fx.policy.offsets_sweep_interval_ms, TimerKey::Sweep);
        fx.take_outputs()
    }

    /// Fails all parked requests with `error` and drops all state. Called on leadership loss and on shutdown.
    pub fn unload(&mut self, error: ErrorCode) -> Outputs<T> {
        for group in self.groups.values_mut() {
            group.unload(error, &mut self.fx);
        }
        self.consumer_groups.unload(error, &mut self.fx);
        self.fx.flush_broadcasts();
        for finished in self.fx.appends.fail_all(error) {
            match finished.completion {
                Completion::OffsetCommit { token, response } => {
                    self.on_offsets_written(&finished.records, token, response, Err(error));
                }
                Completion::TxnOffsets(token) => self.fx.reply(token, Reply::TxnOffsetsApplied(Err(error))),
                Completion::OffsetDelete { token, codes } => {
                    self.on_offsets_deleted(token, codes, Err(error));
                }
                Completion::DeleteGroups(deletion) => self.fail_deletion(*deletion, error),
                Completion::Group(_) | Completion::Consumer(_) | Completion::Sweep { .. } => {}
            }
        }
        let outputs = self.fx.take_outputs();
        self.groups.clear();
        self.external.clear();
        self.offsets = Offsets::new(self.fx.member_memory.memory());
        self.sweep = Sweep::default();
        self.txn_offsets = PendingTxnOffsets::new(self.fx.member_memory.memory());
        self.growth = LogGrowth::default();
        self.fx.reset();
        outputs
    }

    /// Returns the number of groups in this coordinator.
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    // ---- membership ----

    /// Handles `JoinGroup`. Responds immediately or when the join phase completes.
    pub fn join(&mut self, caller: &Caller, request: &JoinGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        // Validate the limits before copying anything out of the request.
        if let Err(error) = self.check_join(caller, request) {
            let response = join_error_response(caller.api_version, request.member_id.clone(), error);
            self.fx.reply(token, Reply::Join(response));
            return self.fx.take_outputs();
        }
        // An empty streams group turns into a classic group in the same way as an empty consumer group.
        if self.group_type(&request.group_id).is_some() {
            self.step(&request.group_id, caller.client_key).classic_join(caller, request, token);
            return self.fx.take_outputs();
        }
        let joiner = JoiningMember::new(caller, request, token);
        let id = request.group_id.detached();
        self.groups.get_or_create(&id, caller.client_key, now.wall_ms).join(joiner, &mut self.fx);
        self.drop_if_unused(&id);
        self.fx.take_outputs()
    }

    /// Returns whether `id` is a consumer group that is not being deleted.
    fn is_consumer_group(&self, id: &str) -> bool {
        self.group_type(id) == Some(GroupType::Consumer)
    }

    fn check_join(&mut self, caller: &Caller, request: &JoinGroupRequest) -> Result<(), ErrorCode> {
        let policy = &self.fx.policy;
        if request.group_id.is_empty() {
            return Err(ErrorCode::InvalidGroupId);
        }
        if request.group_instance_id.as_ref().is_some_and(|id| id.len() > limits::INSTANCE_ID_BYTES_MAX) {
            return Err(ErrorCode::InvalidRequest);
        }
        let allowed = policy.session_timeout_ms_min..=policy.session_timeout_ms_max;
        if !allowed.contains(&request.session_timeout_ms) {
            return Err(ErrorCode::InvalidSessionTimeout);
        }
        let mut names = request.protocols.iter().map(|protocol| &protocol.name);
        if !self.accepts_classic_members(&request.group_id)
            || self.external.contains_key(&request.group_id)
            || request.protocols.len() > limits::PROTOCOLS_PER_MEMBER_MAX
            || request.protocol_type.len() > limits::PROTOCOL_NAME_BYTES_MAX
            || names.any(|name| name.len() > limits::PROTOCOL_NAME_BYTES_MAX)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let sizes = request.protocols.iter().map(|protocol| protocol.name.len() + protocol.metadata.len());
        if sizes.sum::<usize>() > limits::MEMBER_PROTOCOLS_BYTES_MAX {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        if !self.groups.contains_key(&request.group_id) {
            if !request.member_id.is_empty() {
                return Err(ErrorCode::UnknownMemberId);
            }
            self.check_new_group(caller, &request.group_id, ErrorCode::GroupMaxSizeReached)?;
        }
        Ok(())
    }

    /// Checks that a group with this ID may be created. Clients report these errors instead of retrying.
    pub(super) fn check_new_group(
        &mut self,
        caller: &Caller,
        id: &str,
        out_of_memory: ErrorCode,
    ) -> Result<(), ErrorCode> {
        if id.len() > self.fx.policy.group_id_bytes_max {
            return Err(ErrorCode::InvalidGroupId);
        }
        if self.groups.len() < limits::GROUPS_MAX
            && self.fx.member_memory.memory().admits_group(caller.client_key)
        {
            return Ok(());
        }
        self.fx.set_timer_if_earlier(limits::SWEEP_RETRY_MS, TimerKey::Sweep);
        Err(out_of_memory)
    }

    /// Checks that a client may have `bytes` more in flight to the log.
    pub(super) fn check_append_capacity(&self, client_key: ClientKey, bytes: usize) -> Result<(), ErrorCode> {
        if self.fx.appends.has_capacity(client_key, bytes) {
            Ok(())
        } else {
            Err(ErrorCode::CoordinatorNotAvailable)
        }
    }

    /// Handles `SyncGroup`. Responds immediately or when the leader's assignment is durable.
    pub fn sync(&mut self, caller: &Caller, request: &SyncGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        match check_sync(caller, request) {
            Err(error) => self.fx.reply(token, Reply::Sync(sync_error(error))),
            Ok(()) if self.is_consumer_group(&request.group_id) => {
                self.step(&request.group_id, caller.client_key).classic_sync(request, token);
            }
            Ok(()) => match self.groups.get_mut(&request.group_id) {
                Some(group) => group.sync(request, token, &mut self.fx),
                None => self.fx.reply(token, Reply::Sync(sync_error(ErrorCode::UnknownMemberId))),
            },
        }
        self.fx.take_outputs()
    }

    /// Handles `Heartbeat` and returns the response.
    pub fn heartbeat(&mut self, request: &HeartbeatRequest, now: Now) -> HeartbeatResponse {
        self.fx.now = now;
        let outcome = if request.group_id.is_empty() {
            Err(ErrorCode::InvalidGroupId)
        } else if self.is_consumer_group(&request.group_id) {
            self.step(&request.group_id, ClientKey::UNKNOWN).classic_heartbeat(request)
        } else if let Some(group) = self.groups.get_mut(&request.group_id) {
            group.heartbeat(request, &mut self.fx)
        } else {
            Err(ErrorCode::UnknownMemberId)
        };
        let error_code = outcome.err().unwrap_or(ErrorCode::None).code();
        HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
    }

    /// Handles `LeaveGroup`. This may also complete parked requests of other members.
    pub fn leave(&mut self, caller: &Caller, request: &LeaveGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let outcome = self.leave_outcome(caller, request);
        let has_left = outcome.iter().flatten().any(|member| member.error_code == 0);
        let mut response = leave_response(caller.api_version, outcome);
        if has_left && self.is_consumer_group(&request.group_id) {
            // The response may outlive the request, so it must not reference the request frame. The caller
            // fills in the IDs.
            for member in &mut response.members {
                (member.member_id, member.group_instance_id) = (Str::default(), None);
            }
            self.step(&request.group_id, caller.client_key).reply_when_durable(token, Reply::Leave(response));
        } else {
            self.fx.reply(token, Reply::Leave(response));
        }
        self.drop_if_unused(&request.group_id);
        self.fx.take_outputs()
    }

    fn leave_outcome(
        &mut self,
        caller: &Caller,
        request: &LeaveGroupRequest,
    ) -> Result<Vec<MemberResponse>, ErrorCode> {
        if request.group_id.is_empty() {
            return Err(ErrorCode::InvalidGroupId);
        }
        let single = [MemberIdentity { member_id: request.member_id.clone(), ..MemberIdentity::default() }];
        let leaving =
            if caller.api_version < LEAVE_BATCH_MIN_VERSION { &single[..] } else { &request.members };
        if self.is_consumer_group(&request.group_id) {
            return self.step(&request.group_id, caller.client_key).classic_leave(leaving);
        }
        match self.groups.get_mut(&request.group_id) {
            None => Ok(leaving.iter().map(unknown_member).collect()),
            Some(group) if group.state() == GroupState::Dead => Err(ErrorCode::CoordinatorNotAvailable),
            Some(group) => Ok(group.leave(leaving, &mut self.fx)),
        }
    }

    /// Removes a group that was created for a request but ended up with no members, offsets or records.
    pub(super) fn drop_if_unused(&mut self, id: &str) {
        let is_unused =
            self.groups.get(id).is_some_and(ClassicGroup::is_unused) && !self.consumer_groups.contains(id);
        if is_unused && !self.external.contains_key(id) && self.offsets.group(id).is_none() {
            self.groups.remove(id);
        }
    }

    // ---- appends and time ----

    /// Reports the result of an append. It takes effect once all earlier appends have a result.
    pub fn append_finished(&mut self, id: AppendId, result: AppendResult, now: Now) -> Outputs<T> {
        self.fx.now = now;
        self.fx.appends.set_result(id, result);
        self.complete_appends();
        self.fx.take_outputs()
    }

    /// Completes finished appends in order. If they exceed the budget of one step, a timer continues the
    /// work.
    fn complete_appends(&mut self) {
        let mut records = 0;
        while let Some(finished) = self.fx.appends.take_finished() {
            records += finished.records.len();
            if finished.result.is_ok() {
                self.apply(&finished.records);
            }
            self.complete_append(finished);
            if records >= OFFSETS_PER_YIELD {
                return self.fx.set_timer(0, TimerKey::CompleteAppends);
            }
        }
    }

    /// Applies durable records to the in-memory state, which makes their offsets visible.
    fn apply(&mut self, records: &[Record]) {
        self.growth.add(records.iter().map(Record::weight).sum());
        for record in records {
            match record {
                // The group's journal tracks these.
                Record::Consumer(..) => {}
                Record::Group(id, value) => {
                    let previous = self.groups.set_persisted(id, value.clone());
                    self.fx.dispose(previous);
                }
                Record::Offset(key, value) => {
                    self.offsets.apply(key, value.clone());
                    if let Some(value) = value {
                        self.recheck_deleted_topic(&key.topic, value);
                    }
                }
            }
        }
    }

    fn complete_append(&mut self, finished: FinishedAppend<T>) {
        let FinishedAppend { records, completion, result } = finished;
        match completion {
            Completion::Consumer(group) => self.on_journal_written(&group, result),
            Completion::Group(write) => {
                if let Some(group) = self.groups.get_mut(&write.group) {
                    group.on_written(*write, result, &mut self.fx);
                }
            }
            Completion::OffsetCommit { token, response } => {
                self.on_offsets_written(&records, token, response, result);
            }
            Completion::TxnOffsets(token) => self.fx.reply(token, Reply::TxnOffsetsApplied(result)),
            Completion::OffsetDelete { token, codes } => self.on_offsets_deleted(token, codes, result),
            Completion::DeleteGroups(deletion) => self.on_deletion_written(*deletion, result),
            Completion::Sweep { groups } => {
                self.on_groups_deleted(&groups, result);
                self.on_sweep_written(result);
            }
        }
    }

    /// Reports that a requested reservation is held for the appends of this step, or that waiting for it is
    /// pointless.
    pub fn on_space_reserved(&mut self, request: &ReservationRequest, now: Now) -> Outputs<T> {
        self.fx.now = now;
        if let Some(group) = self.groups.get_mut(&request.group) {
            group.on_space_reserved(request.kib, &mut self.fx);
        }
        self.fx.take_outputs()
    }

    /// Returns the monotonic time in milliseconds at which [`Self::tick`] next has work. It may be in the
    /// past.
    pub fn next_deadline(&self) -> Option<i64> {
        self.fx.timers.next()
    }

    /// Runs the timers that are due, up to [`limits::TIMERS_PER_TICK`] of them.
    pub fn tick(&mut self, now: Now) -> Outputs<T> {
        self.fx.now = now;
        for _ in 0..limits::TIMERS_PER_TICK {
            let Some(key) = self.fx.timers.take_due(now.monotonic_ms) else { break };
            match key {
                TimerKey::Session(group, member) => {
                    if let Some(state) = self.groups.get_mut(&group) {
                        state.on_session_timeout(&member, &mut self.fx);
                    }
                    self.drop_if_unused(&group);
                }
                TimerKey::Join(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.on_join_timeout(&mut self.fx);
                    }
                }
                TimerKey::Sync(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.on_sync_timeout(&mut self.fx);
                    }
                }
                TimerKey::Write(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.write_now(&mut self.fx);
                    }
                }
                TimerKey::Consumer(group, timer) => self.on_consumer_timer(&group, timer),
                TimerKey::Sweep => {
                    self.sweep_step();
                    break;
                }
                TimerKey::CompleteAppends => {
                    self.complete_appends();
                    break;
                }
                TimerKey::Broadcast => self.fx.continue_broadcasts(),
            }
            if self.fx.member_budget() == 0 {
                break;
            }
        }
        self.fx.take_outputs()
    }
}

fn check_sync(caller: &Caller, request: &SyncGroupRequest) -> Result<(), ErrorCode> {
    let named = request.protocol_type.is_some() && request.protocol_name.is_some();
    if caller.api_version >= SYNC_PROTOCOL_MIN_VERSION && !named {
        return Err(ErrorCode::InconsistentGroupProtocol);
    }
    if request.group_id.is_empty() { Err(ErrorCode::InvalidGroupId) } else { Ok(()) }
}

fn unknown_member(identity: &MemberIdentity) -> MemberResponse {
    MemberResponse {
        member_id: identity.member_id.clone(),
        group_instance_id: identity.group_instance_id.clone(),
        error_code: ErrorCode::UnknownMemberId.code(),
    }
}

/// Builds a `LeaveGroup` response. Before version 3, the single member's error is the top-level error.
fn leave_response(api_version: i16, outcome: Result<Vec<MemberResponse>, ErrorCode>) -> LeaveGroupResponse {
    match outcome {
        Err(error) => LeaveGroupResponse { error_code: error.code(), ..LeaveGroupResponse::default() },
        Ok(members) if api_version < LEAVE_BATCH_MIN_VERSION => {
            let error_code = members.first().map_or(0, |member| member.error_code);
            LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() }
        }
        Ok(members) => LeaveGroupResponse { members, ..LeaveGroupResponse::default() },
    }
}
