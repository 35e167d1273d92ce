//! What goes into the coordinator with a request, and what comes out of it.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use storage::Origin;
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatResponse;
use wire::kafka::consumer_offsets::GroupMetadataValue;
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::heartbeat::HeartbeatResponse;
use wire::kafka::join_group::JoinGroupResponse;
use wire::kafka::leave_group::LeaveGroupResponse;
use wire::kafka::offset_commit::OffsetCommitResponse;
use wire::kafka::sync_group::SyncGroupResponse;
use wire::kafka::{ErrorCode, Str};

use super::appends::{After, Append, Appends};
use super::consumer::{Job, Timer};
use super::member_ids::MemberIds;
use super::memory::{GroupMemory, Held};
use super::policy::GroupPolicy;
use super::records::Record;
use crate::coordinator::limits;
use crate::coordinator::timers::Timers;

/// The clocks, read by the shell. Sessions and rebalances run on the first, what is written down is dated by the second and gets old
/// by the third.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Milliseconds that never go back, from any start.
    pub monotonic_ms: i64,
    /// Milliseconds since 1970 ([`storage::AgeClock::to_date`]).
    pub wall_ms: i64,
    /// The same by the clock that wrong wall clocks do not move ([`storage::AgeClock::now`]). Never later; 0 while nothing may expire.
    pub believed_ms: i64,
}

/// Who asks, from the request's header and connection.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The request's version.
    pub api_version: i16,
    /// The header's client id; empty when null.
    pub client_id: Str,
    /// The peer's address as Kafka shows it, with a slash before it: `/127.0.0.1`.
    pub client_host: Str,
    /// Whose share of memory is used for it.
    pub origin: Origin,
}

/// An answer, ready to be encoded in the version of its request.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// To `JoinGroup`.
    Join(JoinGroupResponse),
    /// To `SyncGroup`.
    Sync(SyncGroupResponse),
    /// To `Heartbeat`.
    Heartbeat(HeartbeatResponse),
    /// To `ConsumerGroupHeartbeat`.
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse),
    /// To `LeaveGroup`.
    Leave(LeaveGroupResponse),
    /// To `OffsetCommit`.
    OffsetCommit(OffsetCommitResponse),
    /// Whether positions of a transaction count now.
    Settled(Result<(), ErrorCode>),
    /// To `OffsetDelete`: the outcome for each partition, or why the group refuses all.
    OffsetDelete(Result<Vec<ErrorCode>, ErrorCode>),
    /// To `DeleteGroups`: this coordinator's part of the answer.
    DeleteGroups(Vec<DeletableGroupResult>),
}

/// What one step asks of the shell: send the replies, append the records in order.
///
/// Every token given to the coordinator comes back in exactly one reply, in this step or a later one. Every append must
/// be answered with `append_finished`; order between appends is the order in which they are given out.
#[derive(Debug, PartialEq)]
#[must_use]
pub struct Outputs<T> {
    /// Answers, each to the token that its request came with.
    pub replies: Vec<(T, Reply)>,
    /// Records for the log.
    pub appends: Vec<Append>,
    /// Large records that wait for room in the log. Each must be answered with `room_given`.
    pub rooms: Vec<RoomWanted>,
    /// Long work of consumer groups.
    pub jobs: Vec<Job>,
    /// What nobody needs any more, and takes long to free.
    pub outdated: Vec<Arc<GroupMetadataValue>>,
}

/// Room in the log for the next record of a group.
#[derive(Debug, PartialEq, Eq)]
pub struct RoomWanted {
    /// Of which group.
    pub group: Str,
    /// In whose turns it is waited for.
    pub origin: Origin,
    /// How much.
    pub kib: u64,
}

impl<T> Default for Outputs<T> {
    fn default() -> Self {
        Self {
            replies: Vec::new(),
            appends: Vec::new(),
            rooms: Vec::new(),
            jobs: Vec::new(),
            outdated: Vec::new(),
        }
    }
}

/// What a timer is for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum TimerKey {
    /// The member, or the id it was given, is dead.
    Session(Str, Str),
    /// The rebalance goes on with those who joined.
    Join(Str),
    /// Members that did not sync are dropped.
    Sync(Str),
    /// The group has rested since its last record.
    Write(Str),
    /// One of this consumer group.
    Consumer(Str, Timer),
    /// Look for positions that may be forgotten.
    Sweep,
    /// More appends have their result than are carried out in one go.
    Finished,
    /// More members are told something than can be in one go.
    AnswerMembers,
}

/// A member that is told that its group goes on. Its session begins anew then.
#[derive(Debug)]
pub(super) struct Answered<T> {
    pub(super) member: Str,
    pub(super) session_timeout_ms: i32,
    /// None for a member that does not wait.
    pub(super) token: Option<T>,
    /// What it alone is told.
    pub(super) assignment: Bytes,
}

/// What all members of a group are told.
#[derive(Debug)]
pub(super) enum Answer {
    /// That they have joined.
    Generation {
        /// But for their ids.
        others: Box<JoinGroupResponse>,
        /// Until it is told.
        leader: Option<Box<JoinGroupResponse>>,
    },
    /// Their assignments, or that there are none.
    Assignment(Box<SyncGroupResponse>),
}

impl Answer {
    fn to(&mut self, member: &Str, assignment: Bytes) -> Reply {
        match self {
            Answer::Generation { others, leader } => {
                let own = leader.take_if(|leader| leader.member_id == *member);
                let own = own.map_or_else(|| (**others).clone(), |own| *own);
                Reply::Join(JoinGroupResponse { member_id: member.clone(), ..own })
            }
            Answer::Assignment(all) => Reply::Sync(SyncGroupResponse { assignment, ..(**all).clone() }),
        }
    }
}

/// Members of one group that are yet to be told something.
#[derive(Debug)]
struct Unanswered<T> {
    group: Str,
    members: std::vec::IntoIter<Answered<T>>,
    answer: Answer,
}

/// All that a group's state machine may touch outside itself.
#[derive(Debug)]
pub(super) struct Effects<T> {
    pub(super) policy: GroupPolicy,
    pub(super) now: Now,
    pub(super) timers: Timers<TimerKey>,
    pub(super) appends: Appends<T>,
    pub(super) member_ids: MemberIds,
    /// Memory of all members, and of ids that were given to some.
    pub(super) members: Held,
    /// Members that are to be told something: their state is as if they had been. None of these is empty.
    unanswered: VecDeque<Unanswered<T>>,
    /// How many of those there are of each group.
    unanswered_of: BTreeMap<Str, usize>,
    /// Members that this step may still tell something, or drop.
    members_left: usize,
    out: Outputs<T>,
}

impl<T> Effects<T> {
    pub(super) fn new(policy: GroupPolicy, member_ids: MemberIds, memory: &Rc<GroupMemory>) -> Self {
        Self {
            policy,
            now: Now::default(),
            timers: Timers::default(),
            appends: Appends::new(memory),
            member_ids,
            members: Held::nothing(memory),
            unanswered: VecDeque::new(),
            unanswered_of: BTreeMap::new(),
            members_left: limits::MEMBERS_A_STEP.count(),
            out: Outputs::default(),
        }
    }

    pub(super) fn reply(&mut self, token: T, reply: Reply) {
        self.out.replies.push((token, reply));
    }

    /// Tells members of a group what they wait for: at once, or with rests when they are many.
    pub(super) fn answer_members(&mut self, group: &Str, members: Vec<Answered<T>>, answer: Answer) {
        if !members.is_empty() {
            *self.unanswered_of.entry(group.clone()).or_default() += 1;
            self.unanswered.push_back(Unanswered {
                group: group.clone(),
                members: members.into_iter(),
                answer,
            });
            self.answer_some_members();
        }
    }

    /// Whether members of the group are still to be told something.
    pub(super) fn is_answering(&self, group: &str) -> bool {
        self.unanswered_of.contains_key(group)
    }

    /// Tells the next members, as many as one step may in all.
    pub(super) fn answer_some_members(&mut self) {
        while let Some(mut unanswered) = self.unanswered.pop_front() {
            while self.members_left > 0
                && let Some(Answered { member, session_timeout_ms, token, assignment }) =
                    unanswered.members.next()
            {
                self.members_left -= 1;
                if let Some(token) = token {
                    self.reply(token, unanswered.answer.to(&member, assignment));
                }
                let session = TimerKey::Session(unanswered.group.clone(), member);
                self.after(i64::from(session_timeout_ms), session);
            }
            if unanswered.members.len() > 0 {
                self.unanswered.push_front(unanswered);
                return self.after(0, TimerKey::AnswerMembers);
            }
            self.has_answered(&unanswered.group);
        }
    }

    fn has_answered(&mut self, group: &Str) {
        if let Some(left) = self.unanswered_of.get_mut(group) {
            *left -= 1;
            if *left == 0 {
                self.unanswered_of.remove(group);
            }
        }
    }

    /// Has a generation freed that nobody needs any more.
    pub(super) fn free(&mut self, outdated: Option<Arc<GroupMetadataValue>>) {
        self.out
            .outdated
            .extend(outdated.filter(|value| value.members.len() > limits::MEMBERS_A_STEP.count()));
    }

    /// How many members this step may still drop.
    pub(super) fn members_left(&self) -> usize {
        self.members_left
    }

    /// So many were dropped.
    pub(super) fn dropped(&mut self, members: usize) {
        self.members_left = self.members_left.saturating_sub(members);
    }

    /// Tells all who are left.
    pub(super) fn answer_all_members(&mut self) {
        while !self.unanswered.is_empty() {
            self.members_left = limits::MEMBERS_A_STEP.count();
            self.answer_some_members();
        }
    }

    /// Has records written, for which `origin` is charged until they are durable.
    pub(super) fn append(&mut self, origin: Origin, records: Vec<Record>, after: After<T>) {
        let append = self.appends.push(origin, records, after);
        self.out.appends.push(append);
    }

    /// Has long work done.
    pub(super) fn give_out(&mut self, job: Job) {
        self.out.jobs.push(job);
    }

    /// Has room waited for.
    pub(super) fn want_room(&mut self, wanted: RoomWanted) {
        self.out.rooms.push(wanted);
    }

    /// Whether another line about a group may be written: clients cause them.
    pub(super) fn may_log(&self) -> bool {
        self.members.memory().lines.allows()
    }

    /// Sets a timer `delay_ms` from now.
    pub(super) fn after(&mut self, delay_ms: i64, key: TimerKey) {
        self.timers.set(key, self.now.monotonic_ms.saturating_add(delay_ms.max(0)));
    }

    /// Sets a timer `delay_ms` from now, unless it ends before.
    pub(super) fn within(&mut self, delay_ms: i64, key: TimerKey) {
        self.timers.bring_forward(key, self.now.monotonic_ms.saturating_add(delay_ms));
    }

    /// Forgets timers and budgets; the numbers of appends go on.
    pub(super) fn forget(&mut self) {
        self.timers = Timers::default();
        self.members.give_all_back();
    }

    pub(super) fn take_outputs(&mut self) -> Outputs<T> {
        self.members_left = limits::MEMBERS_A_STEP.count();
        std::mem::take(&mut self.out)
    }
}
