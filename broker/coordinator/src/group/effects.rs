//! The inputs and outputs of the group coordinator state machine.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatResponse;
use wire::kafka::consumer_offsets::GroupMetadataValue;
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::heartbeat::HeartbeatResponse;
use wire::kafka::join_group::JoinGroupResponse;
use wire::kafka::leave_group::LeaveGroupResponse;
use wire::kafka::offset_commit::OffsetCommitResponse;
use wire::kafka::sync_group::SyncGroupResponse;
use wire::kafka::{ErrorCode, Str};

use super::appends::{Append, AppendQueue, Completion};
use super::consumer::streams::StreamsHeartbeatReply;
use super::consumer::{GroupError, Job, Timer};
use super::member_ids::MemberIdGenerator;
use super::memory::{GroupMemory, MemoryCharge};
use super::policy::GroupPolicy;
use super::records::Record;
use crate::limits;
use crate::timers::Timers;

/// The current time on three clocks, as read by the runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic milliseconds from an arbitrary start. Used for session and rebalance timeouts.
    pub monotonic_ms: i64,
    /// Milliseconds since the Unix epoch ([`storage::AgeClock::stamp`]). Used for timestamps in records.
    pub wall_ms: i64,
    /// Milliseconds since the Unix epoch on a clock that ignores wall-clock jumps
    /// ([`storage::AgeClock::now`]).
    ///
    /// Used for expiration. Never later than `wall_ms`, and 0 while expiration is suspended.
    pub expiry_clock_ms: i64,
}

/// The sender of a request, taken from the request header and the connection.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The API version of the request.
    pub api_version: i16,
    /// The client ID from the header. Empty if it was null.
    pub client_id: Str,
    /// The peer address in Kafka's format, with a leading slash: `/127.0.0.1`.
    pub client_host: Str,
    /// The client that is charged for memory.
    pub client_key: ClientKey,
}

/// A response from the coordinator, ready to be encoded in the version of its request.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The response to `JoinGroup`.
    Join(JoinGroupResponse),
    /// The response to `SyncGroup`.
    Sync(SyncGroupResponse),
    /// The response to `Heartbeat`.
    Heartbeat(HeartbeatResponse),
    /// The response to `ConsumerGroupHeartbeat`.
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse),
    /// The response to `StreamsGroupHeartbeat`, and the topics to create.
    StreamsHeartbeat(Box<StreamsHeartbeatReply>),
    /// The response to `LeaveGroup`.
    Leave(LeaveGroupResponse),
    /// The response to `OffsetCommit`.
    OffsetCommit(OffsetCommitResponse),
    /// The result of making a committed transaction's offsets visible.
    TxnOffsetsApplied(Result<(), ErrorCode>),
    /// The result of `OffsetDelete`: an error code for each partition, or one error for the whole group.
    OffsetDelete(Result<Vec<ErrorCode>, ErrorCode>),
    /// This coordinator's part of the response to `DeleteGroups`.
    DeleteGroups(Vec<DeletableGroupResult>),
    /// The result of recording the intent to reset or delete queues of a share group.
    Queues(Result<(), GroupError>),
}

/// The actions that the runtime must perform after a step of the coordinator.
///
/// Every token passed to the coordinator is returned in exactly one reply, in this step or a later one.
/// Appends must be written in the order in which they are returned, and each must be reported with
/// `append_finished`.
#[derive(Debug, PartialEq)]
#[must_use]
pub struct Outputs<T> {
    /// Replies, each with the token of its request.
    pub replies: Vec<(T, Reply)>,
    /// Records to append to the log.
    pub appends: Vec<Append>,
    /// Log space to reserve for large records. Each must be reported with `on_space_reserved`.
    pub reservations: Vec<ReservationRequest>,
    /// Long-running work for consumer groups.
    pub jobs: Vec<Job>,
    /// Obsolete group records that are too large to drop in one step.
    pub garbage: Vec<Arc<GroupMetadataValue>>,
}

/// A request to reserve log space for a group's next record.
#[derive(Debug, PartialEq, Eq)]
pub struct ReservationRequest {
    /// The group ID.
    pub group: Str,
    /// The client on whose behalf the reservation is queued.
    pub client_key: ClientKey,
    /// The space to reserve, in KiB.
    pub kib: u64,
}

impl<T> Default for Outputs<T> {
    fn default() -> Self {
        Self {
            replies: Vec::new(),
            appends: Vec::new(),
            reservations: Vec::new(),
            jobs: Vec::new(),
            garbage: Vec::new(),
        }
    }
}

/// Identifies a timer. The first field, if any, is the group ID.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum TimerKey {
    /// The session timeout of a member or of a pending member ID.
    Session(Str, Str),
    /// The join phase ends with the members that have joined so far.
    Join(Str),
    /// Members that have not sent `SyncGroup` are removed.
    Sync(Str),
    /// The group's deferred record can be written.
    Write(Str),
    /// A timer of a consumer group.
    Consumer(Str, Timer),
    /// Runs the next step of the offset expiration sweep.
    Sweep,
    /// Continues completing finished appends that did not fit in one step.
    CompleteAppends,
    /// Continues a broadcast that did not fit in one step.
    Broadcast,
}

/// One recipient of a [`Broadcast`]. Its session timeout restarts when it is notified.
#[derive(Debug)]
pub(super) struct Recipient<T> {
    pub(super) member: Str,
    pub(super) session_timeout_ms: i32,
    /// The token of the member's parked request, if it has one.
    pub(super) token: Option<T>,
    /// The member's own assignment, for a `SyncGroup` response.
    pub(super) assignment: Bytes,
}

/// A response that is sent to all waiting members of a group.
#[derive(Debug)]
pub(super) enum Broadcast {
    /// The `JoinGroup` response for a new generation.
    Generation {
        /// The response for followers, without the member ID.
        followers: Box<JoinGroupResponse>,
        /// The response for the leader. Taken when it is sent.
        leader: Option<Box<JoinGroupResponse>>,
    },
    /// The `SyncGroup` response, which may be an error, without the member's assignment.
    Assignment(Box<SyncGroupResponse>),
}

impl Broadcast {
    fn reply_for(&mut self, member: &Str, assignment: Bytes) -> Reply {
        match self {
            Broadcast::Generation { followers: others, leader } => {
                let response = leader.take_if(|leader| leader.member_id == *member);
                let response = response.map_or_else(|| (**others).clone(), |response| *response);
                Reply::Join(JoinGroupResponse { member_id: member.clone(), ..response })
            }
            Broadcast::Assignment(template) => {
                Reply::Sync(SyncGroupResponse { assignment, ..(**template).clone() })
            }
        }
    }
}

/// A broadcast and the members that have not received it yet.
#[derive(Debug)]
struct PendingBroadcast<T> {
    group: Str,
    members: std::vec::IntoIter<Recipient<T>>,
    broadcast: Broadcast,
}

/// The environment of a group's state machine: configuration, time, timers, memory and outputs.
#[derive(Debug)]
pub(super) struct Effects<T> {
    pub(super) policy: GroupPolicy,
    pub(super) now: Now,
    pub(super) timers: Timers<TimerKey>,
    pub(super) appends: AppendQueue<T>,
    pub(super) member_ids: MemberIdGenerator,
    /// The memory charge for all members and pending member IDs.
    pub(super) member_memory: MemoryCharge,
    /// Unfinished broadcasts, each with at least one recipient. Group state already treats them as sent.
    broadcasts: VecDeque<PendingBroadcast<T>>,
    /// The number of unfinished broadcasts of each group.
    broadcasts_by_group: BTreeMap<Str, usize>,
    /// The number of members that this step may still notify or remove.
    member_budget: usize,
    out: Outputs<T>,
}

impl<T> Effects<T> {
    pub(super) fn new(policy: GroupPolicy, member_ids: MemberIdGenerator, memory: &Rc<GroupMemory>) -> Self {
        Self {
            policy,
            now: Now::default(),
            timers: Timers::default(),
            appends: AppendQueue::new(memory),
            member_ids,
            member_memory: MemoryCharge::new(memory),
            broadcasts: VecDeque::new(),
            broadcasts_by_group: BTreeMap::new(),
            member_budget: limits::MEMBERS_PER_STEP.count(),
            out: Outputs::default(),
        }
    }

    pub(super) fn reply(&mut self, token: T, reply: Reply) {
        self.out.replies.push((token, reply));
    }

    /// Sends a response to several members of a group. Large groups take several steps.
    pub(super) fn start_broadcast(&mut self, group: &Str, members: Vec<Recipient<T>>, broadcast: Broadcast) {
        if !members.is_empty() {
            *self.broadcasts_by_group.entry(group.clone()).or_default() += 1;
            self.broadcasts.push_back(PendingBroadcast {
                group: group.clone(),
                members: members.into_iter(),
                broadcast,
            });
            self.continue_broadcasts();
        }
    }

    /// Returns whether the group has an unfinished broadcast.
    pub(super) fn is_broadcasting(&self, group: &str) -> bool {
        self.broadcasts_by_group.contains_key(group)
    }

    /// Notifies as many pending recipients as the budget of this step allows.
    pub(super) fn continue_broadcasts(&mut self) {
        while let Some(mut pending) = self.broadcasts.pop_front() {
            while self.member_budget > 0
                && let Some(Recipient { member, session_timeout_ms, token, assignment }) =
                    pending.members.next()
            {
                self.member_budget -= 1;
                if let Some(token) = token {
                    self.reply(token, pending.broadcast.reply_for(&member, assignment));
                }
                let session = TimerKey::Session(pending.group.clone(), member);
                self.set_timer(i64::from(session_timeout_ms), session);
            }
            if pending.members.len() > 0 {
                self.broadcasts.push_front(pending);
                return self.set_timer(0, TimerKey::Broadcast);
            }
            self.finish_broadcast(&pending.group);
        }
    }

    fn finish_broadcast(&mut self, group: &Str) {
        if let Some(remaining) = self.broadcasts_by_group.get_mut(group) {
            *remaining -= 1;
            if *remaining == 0 {
                self.broadcasts_by_group.remove(group);
            }
        }
    }

    /// Disposes of an obsolete group record. A large one is passed to the runtime to be dropped
    /// incrementally.
    pub(super) fn dispose(&mut self, record: Option<Arc<GroupMetadataValue>>) {
        self.out
            .garbage
            .extend(record.filter(|value| value.members.len() > limits::MEMBERS_PER_STEP.count()));
    }

    /// Returns the number of members that this step may still notify or remove.
    pub(super) fn member_budget(&self) -> usize {
        self.member_budget
    }

    /// Deducts `members` from the budget of this step.
    pub(super) fn spend_member_budget(&mut self, members: usize) {
        self.member_budget = self.member_budget.saturating_sub(members);
    }

    /// Completes all broadcasts, ignoring the step budget.
    pub(super) fn flush_broadcasts(&mut self) {
        while !self.broadcasts.is_empty() {
            self.member_budget = limits::MEMBERS_PER_STEP.count();
            self.continue_broadcasts();
        }
    }

    /// Requests an append. The client is charged for the records until they are durable.
    pub(super) fn append(&mut self, client_key: ClientKey, records: Vec<Record>, completion: Completion<T>) {
        let append = self.appends.push(client_key, records, completion);
        self.out.appends.push(append);
    }

    /// Asks the runtime to run a job.
    pub(super) fn submit_job(&mut self, job: Job) {
        self.out.jobs.push(job);
    }

    /// Asks the runtime to reserve log space.
    pub(super) fn request_reservation(&mut self, request: ReservationRequest) {
        self.out.reservations.push(request);
    }

    /// Returns whether the rate limit allows another log message. Clients can trigger these messages at will.
    pub(super) fn may_log(&self) -> bool {
        self.member_memory.memory().log_limiter.allows()
    }

    /// Sets a timer to fire in `delay_ms`, replacing any deadline it has.
    pub(super) fn set_timer(&mut self, delay_ms: i64, key: TimerKey) {
        self.timers.set(key, self.now.monotonic_ms.saturating_add(delay_ms.max(0)));
    }

    /// Sets a timer to fire in `delay_ms`, unless it is already due earlier.
    pub(super) fn set_timer_if_earlier(&mut self, delay_ms: i64, key: TimerKey) {
        self.timers.bring_forward(key, self.now.monotonic_ms.saturating_add(delay_ms));
    }

    /// Cancels all timers and releases the members' memory. Append IDs keep increasing.
    pub(super) fn reset(&mut self) {
        self.timers = Timers::default();
        self.member_memory.release_all();
    }

    pub(super) fn take_outputs(&mut self) -> Outputs<T> {
        self.member_budget = limits::MEMBERS_PER_STEP.count();
        std::mem::take(&mut self.out)
    }
}
