//! The coordinator of one partition of `__consumer_offsets`: finds the group, runs its step, carries out what follows.

use std::rc::Rc;

use storage::Origin;
use wire::kafka::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::kafka::join_group::JoinGroupRequest;
use wire::kafka::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse};
use wire::kafka::sync_group::SyncGroupRequest;
use wire::kafka::{ErrorCode, Str};

use super::appends::{After, AppendId, AppendResult, Finished};
use super::classic::{ClassicGroup, GroupState, Joiner, join_refusal, sync_error};
use super::consumer::ConsumerGroups;
use super::effects::{Caller, Effects, Now, Outputs, Reply, RoomWanted, TimerKey};
use super::groups::Groups;
use super::member_ids::MemberIds;
use super::memory::GroupMemory;
use super::offsets::Offsets;
use super::policy::GroupPolicy;
use super::records::Record;
use super::snapshot::Growth;
use super::sweep::{Sweep, TopicsNow};
use super::unstable::Unstable;
use crate::coordinator::limits;
use crate::limits::POSITIONS_STEP;

/// The first version of `LeaveGroup` with several members, and an answer for each (KIP-345).
const LEAVE_BATCH_FROM: i16 = 3;
/// The first version of `SyncGroup` that must name protocol type and protocol (KIP-559).
const SYNC_PROTOCOL_FROM: i16 = 5;

/// The groups and positions of one partition of `__consumer_offsets`. `T` names a request that is answered later.
pub struct GroupCoordinator<T> {
    /// Without them nobody knows which topics are gone.
    pub(super) topics: Option<Rc<dyn TopicsNow>>,
    pub(super) groups: Groups<T>,
    /// Each has an empty one in `groups` too.
    pub(crate) consumers: ConsumerGroups<T>,
    pub(super) offsets: Offsets,
    pub(super) sweep: Sweep,
    pub(super) unstable: Unstable,
    pub(crate) growth: Growth,
    pub(super) fx: Effects<T>,
}

/// The partition of `__consumer_offsets`, out of `count`, that keeps the group: Java's string hash, as Kafka takes it.
pub fn partition_of(group_id: &str, count: u32) -> u32 {
    let hash =
        group_id.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Kafka takes the magnitude, and 0 for the one number that has none.
    let magnitude = hash.checked_abs().unwrap_or(0).unsigned_abs();
    magnitude % count.max(1)
}

impl<T> GroupCoordinator<T> {
    /// An empty coordinator, with the memory that those of its shard share. `seed` should be random: member ids come from it.
    pub fn new(policy: GroupPolicy, seed: [u64; 2], memory: &Rc<GroupMemory>) -> Self {
        Self {
            topics: None,
            groups: Groups::new(memory),
            consumers: ConsumerGroups::new(),
            offsets: Offsets::new(memory),
            sweep: Sweep::default(),
            unstable: Unstable::new(memory),
            growth: Growth::default(),
            fx: Effects::new(policy, MemberIds::new(seed), memory),
        }
    }

    /// The same, which forgets positions of topics that are no more.
    #[must_use]
    pub fn for_topics(mut self, topics: Rc<dyn TopicsNow>) -> Self {
        self.topics = Some(topics);
        self
    }

    /// Takes over changed settings; timers that run keep theirs.
    pub fn set_policy(&mut self, policy: GroupPolicy) {
        self.fx.policy = policy;
    }

    // ---- load and unload ----

    /// Takes in a record of the log, in the log's order, before [`Self::loaded`].
    pub fn replay(&mut self, record: Record) {
        self.unstable.note_rank(&record);
        self.growth.appended += record.weight();
        match record {
            Record::Group(id, Some(value)) => {
                self.drop_group(&id);
                self.consumers.remove(&id, &mut self.fx);
                let group = ClassicGroup::from_value(id, value, |_| Origin::UNKNOWN, &mut self.fx);
                self.groups.insert(group);
            }
            Record::Group(id, None) => self.drop_group(&id),
            Record::Consumer(id, entry) => {
                // A group is of the kind of its last record, also where tombstones are lost.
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

    /// The log is read to its end: sessions begin anew, and the group can be served.
    pub fn loaded(&mut self, now: Now) -> Outputs<T> {
        self.fx.now = now;
        self.forget_usual_growth();
        self.consumers_loaded();
        let simple: Vec<Str> =
            self.offsets.group_ids().filter(|id| !self.groups.contains_key(*id)).cloned().collect();
        for id in simple {
            self.groups.get_or_make(&id, Origin::UNKNOWN, now.wall_ms);
        }
        let fx = &mut self.fx;
        for group in self.groups.values_mut() {
            group.restart_all_sessions(fx);
            if group.member_count() > fx.policy.members_max {
                group.prepare_rebalance("the group is larger than is allowed now", fx);
            } else if group.member_count() > 0
                && group.persisted.as_ref().is_some_and(|value| value.leader.is_none())
            {
                group.prepare_rebalance("no member knows that it leads", fx);
            }
        }
        fx.after(fx.policy.offsets_sweep_interval_ms, TimerKey::Sweep);
        fx.take_outputs()
    }

    /// The partition is moved away, or the broker stops: everyone who waits is told `error`, and all is forgotten.
    pub fn unload(&mut self, error: ErrorCode) -> Outputs<T> {
        for group in self.groups.values_mut() {
            group.unload(error, &mut self.fx);
        }
        self.consumers.unload(error, &mut self.fx);
        self.fx.answer_all_members();
        for finished in self.fx.appends.take_all(error) {
            match finished.after {
                After::OffsetCommit { token, response } => {
                    self.offsets_written(&finished.records, token, response, Err(error));
                }
                After::Settled(token) => self.fx.reply(token, Reply::Settled(Err(error))),
                After::OffsetDelete { token, codes } => self.offsets_deleted(token, codes, Err(error)),
                After::DeleteGroups(deletion) => self.give_up_deletion(*deletion, error),
                After::Group(_) | After::Consumer(_) | After::Sweep { .. } => {}
            }
        }
        let outputs = self.fx.take_outputs();
        self.groups.clear();
        self.offsets = Offsets::new(self.fx.members.memory());
        self.sweep = Sweep::default();
        self.unstable = Unstable::new(self.fx.members.memory());
        self.growth = Growth::default();
        self.fx.forget();
        outputs
    }

    /// Groups that are kept here.
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    // ---- membership ----

    /// `JoinGroup`. Answered at once, or when the rebalance ends.
    pub fn join(&mut self, caller: &Caller, request: &JoinGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        // Before anything of it is taken apart.
        if let Err(error) = self.check_join(caller, request) {
            let refusal = join_refusal(caller.api_version, request.member_id.clone(), error);
            self.fx.reply(token, Reply::Join(refusal));
            return self.fx.take_outputs();
        }
        if self.is_of_consumers(&request.group_id) {
            self.step(&request.group_id, caller.origin).classic_join(caller, request, token);
            return self.fx.take_outputs();
        }
        let joiner = Joiner::new(caller, request, token);
        let id = request.group_id.detached();
        self.groups.get_or_make(&id, caller.origin, now.wall_ms).join(joiner, &mut self.fx);
        self.drop_if_void(&id);
        self.fx.take_outputs()
    }

    /// Whether it is a consumer group, and is not being deleted.
    fn is_of_consumers(&self, id: &str) -> bool {
        self.consumers.has(id) && self.groups.get(id).is_some_and(|group| group.state() != GroupState::Dead)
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
        if request.protocols.len() > limits::PROTOCOLS_PER_MEMBER_MAX
            || request.protocol_type.len() > limits::PROTOCOL_NAME_BYTES_MAX
            || names.any(|name| name.len() > limits::PROTOCOL_NAME_BYTES_MAX)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let terms = request.protocols.iter().map(|protocol| protocol.name.len() + protocol.metadata.len());
        if terms.sum::<usize>() > limits::MEMBER_TERMS_BYTES_MAX {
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

    /// Whether there may be one more group, of this id. Clients show all of these errors and do not ask again.
    pub(super) fn check_new_group(
        &mut self,
        caller: &Caller,
        id: &str,
        no_memory: ErrorCode,
    ) -> Result<(), ErrorCode> {
        if id.len() > self.fx.policy.group_id_bytes_max {
            return Err(ErrorCode::InvalidGroupId);
        }
        if self.groups.len() < limits::GROUPS_MAX && self.fx.members.memory().takes_new(caller.origin) {
            return Ok(());
        }
        self.fx.within(limits::SWEEP_AGAIN_MS, TimerKey::Sweep);
        Err(no_memory)
    }

    /// Whether somebody may have so many bytes more on their way to the log.
    pub(super) fn check_appends(&self, origin: Origin, bytes: usize) -> Result<(), ErrorCode> {
        if self.fx.appends.allow(origin, bytes) { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) }
    }

    /// `SyncGroup`. Answered at once, or when the leader's assignments are durable.
    pub fn sync(&mut self, caller: &Caller, request: &SyncGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        match check_sync(caller, request) {
            Err(error) => self.fx.reply(token, Reply::Sync(sync_error(error))),
            Ok(()) if self.is_of_consumers(&request.group_id) => {
                self.step(&request.group_id, caller.origin).classic_sync(request, token);
            }
            Ok(()) => match self.groups.get_mut(&request.group_id) {
                Some(group) => group.sync(request, token, &mut self.fx),
                None => self.fx.reply(token, Reply::Sync(sync_error(ErrorCode::UnknownMemberId))),
            },
        }
        self.fx.take_outputs()
    }

    /// `Heartbeat`, answered at once.
    pub fn heartbeat(&mut self, request: &HeartbeatRequest, now: Now) -> HeartbeatResponse {
        self.fx.now = now;
        let outcome = if request.group_id.is_empty() {
            Err(ErrorCode::InvalidGroupId)
        } else if self.is_of_consumers(&request.group_id) {
            self.step(&request.group_id, Origin::UNKNOWN).classic_heartbeat(request)
        } else if let Some(group) = self.groups.get_mut(&request.group_id) {
            group.heartbeat(request, &mut self.fx)
        } else {
            Err(ErrorCode::UnknownMemberId)
        };
        let error_code = outcome.err().unwrap_or(ErrorCode::None).code();
        HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
    }

    /// `LeaveGroup`, answered at once; others may be answered by it.
    pub fn leave(&mut self, caller: &Caller, request: &LeaveGroupRequest, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let outcome = self.leave_outcome(caller, request);
        let has_left = outcome.iter().flatten().any(|member| member.error_code == 0);
        let mut response = leave_response(caller.api_version, outcome);
        if has_left && self.is_of_consumers(&request.group_id) {
            // It may wait for longer than its request, of whose frame it must keep nothing: who has asked knows the ids.
            for member in &mut response.members {
                (member.member_id, member.group_instance_id) = (Str::default(), None);
            }
            self.step(&request.group_id, caller.origin).answer(token, Reply::Leave(response));
        } else {
            self.fx.reply(token, Reply::Leave(response));
        }
        self.drop_if_void(&request.group_id);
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
        let alone = [MemberIdentity { member_id: request.member_id.clone(), ..MemberIdentity::default() }];
        let leaving = if caller.api_version < LEAVE_BATCH_FROM { &alone[..] } else { &request.members };
        if self.is_of_consumers(&request.group_id) {
            return self.step(&request.group_id, caller.origin).classic_leave(leaving);
        }
        match self.groups.get_mut(&request.group_id) {
            None => Ok(leaving.iter().map(unknown_member).collect()),
            Some(group) if group.state() == GroupState::Dead => Err(ErrorCode::CoordinatorNotAvailable),
            Some(group) => Ok(group.leave(leaving, &mut self.fx)),
        }
    }

    /// A group that was made for a request that then did not enter leaves no trace.
    pub(super) fn drop_if_void(&mut self, id: &str) {
        let is_void = self.groups.get(id).is_some_and(ClassicGroup::is_void) && !self.consumers.has(id);
        if is_void && self.offsets.group(id).is_none() {
            self.groups.remove(id);
        }
    }

    // ---- appends and time ----

    /// The outcome of an append. Takes effect when those before it have theirs.
    pub fn append_finished(&mut self, id: AppendId, result: AppendResult, now: Now) -> Outputs<T> {
        self.fx.now = now;
        self.fx.appends.note(id, result);
        self.carry_out_some();
        self.fx.take_outputs()
    }

    /// Carries out what has its result and its turn; when that is very much, the timer goes on with the rest.
    fn carry_out_some(&mut self) {
        let mut records = 0;
        while let Some(finished) = self.fx.appends.take_finished() {
            records += finished.records.len();
            if finished.result.is_ok() {
                self.apply(&finished.records);
            }
            self.carry_out(finished);
            if records >= POSITIONS_STEP {
                return self.fx.after(0, TimerKey::Finished);
            }
        }
    }

    /// Records are durable: positions become visible.
    fn apply(&mut self, records: &[Record]) {
        self.growth.add(records.iter().map(Record::weight).sum());
        for record in records {
            match record {
                // Its journal knows.
                Record::Consumer(..) => {}
                Record::Group(id, value) => {
                    let before = self.groups.persist(id, value.clone());
                    self.fx.free(before);
                }
                Record::Offset(key, value) => {
                    self.offsets.apply(key, value.clone());
                    if let Some(value) = value {
                        self.note_late_position(&key.topic, value);
                    }
                }
            }
        }
    }

    fn carry_out(&mut self, finished: Finished<T>) {
        let Finished { records, after, result } = finished;
        match after {
            After::Consumer(group) => self.entries_written(&group, result),
            After::Group(written) => {
                if let Some(group) = self.groups.get_mut(&written.group) {
                    group.written(*written, result, &mut self.fx);
                }
            }
            After::OffsetCommit { token, response } => {
                self.offsets_written(&records, token, response, result);
            }
            After::Settled(token) => self.fx.reply(token, Reply::Settled(result)),
            After::OffsetDelete { token, codes } => self.offsets_deleted(token, codes, result),
            After::DeleteGroups(deletion) => self.deletion_written(*deletion, result),
            After::Sweep { groups } => {
                self.groups_deleted(&groups, result);
                self.sweep_written(result);
            }
        }
    }

    /// The room that a group wanted is kept for what this step appends, or there is no use in waiting for it.
    pub fn room_given(&mut self, wanted: &RoomWanted, now: Now) -> Outputs<T> {
        self.fx.now = now;
        if let Some(group) = self.groups.get_mut(&wanted.group) {
            group.room_given(wanted.kib, &mut self.fx);
        }
        self.fx.take_outputs()
    }

    /// The next time at which [`Self::tick`] has something to do, in monotonic milliseconds; it may have passed already.
    pub fn next_deadline(&self) -> Option<i64> {
        self.fx.timers.next()
    }

    /// Time has passed: runs the timers that are due, at most [`limits::TIMERS_PER_TICK`] of them.
    pub fn tick(&mut self, now: Now) -> Outputs<T> {
        self.fx.now = now;
        for _ in 0..limits::TIMERS_PER_TICK {
            let Some(key) = self.fx.timers.take_due(now.monotonic_ms) else { break };
            match key {
                TimerKey::Session(group, member) => {
                    if let Some(state) = self.groups.get_mut(&group) {
                        state.session_ended(&member, &mut self.fx);
                    }
                    self.drop_if_void(&group);
                }
                TimerKey::Join(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.join_timed_out(&mut self.fx);
                    }
                }
                TimerKey::Sync(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.sync_timed_out(&mut self.fx);
                    }
                }
                TimerKey::Write(group) => {
                    if let Some(group) = self.groups.get_mut(&group) {
                        group.write_rested(&mut self.fx);
                    }
                }
                TimerKey::Consumer(group, timer) => self.consumer_timer_ended(&group, timer),
                TimerKey::Sweep => {
                    self.sweep_step();
                    break;
                }
                TimerKey::Finished => {
                    self.carry_out_some();
                    break;
                }
                TimerKey::AnswerMembers => self.fx.answer_some_members(),
            }
            if self.fx.members_left() == 0 {
                break;
            }
        }
        self.fx.take_outputs()
    }
}

fn check_sync(caller: &Caller, request: &SyncGroupRequest) -> Result<(), ErrorCode> {
    let named = request.protocol_type.is_some() && request.protocol_name.is_some();
    if caller.api_version >= SYNC_PROTOCOL_FROM && !named {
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

/// Before version 3 the one member's outcome is the answer.
fn leave_response(api_version: i16, outcome: Result<Vec<MemberResponse>, ErrorCode>) -> LeaveGroupResponse {
    match outcome {
        Err(error) => LeaveGroupResponse { error_code: error.code(), ..LeaveGroupResponse::default() },
        Ok(members) if api_version < LEAVE_BATCH_FROM => {
            let error_code = members.first().map_or(0, |member| member.error_code);
            LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() }
        }
        Ok(members) => LeaveGroupResponse { members, ..LeaveGroupResponse::default() },
    }
}
