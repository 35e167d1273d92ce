//! The Raft state machine of one member: its state, message dispatch and pending writes.

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::leader::Progress;
use super::log::{Log, PersistentState, RaftWrite, SnapshotMeta, Vote};
use super::message::{Entry, Index, LogPosition, Member, Message, MessageBody, Term, Voters};

/// The Raft state of one member. See [the module documentation](super) for how to drive it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(super) id: Member,
    pub(super) vote: Vote,
    pub(super) log: Log,
    pub(super) commit: Index,
    /// The voters as of the last log entry.
    pub(super) voters: Voters,
    /// All members that receive the log, whether or not they vote.
    pub(super) members: Vec<Member>,
    pub(super) role: Role,
    pub(super) disk: WriteProgress,
    /// See [`Self::conflicting_index`].
    pub(super) conflicting_index: Option<Index>,
    outbox: Vec<(Member, Message)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Role {
    /// Follows the current term's leader, if known. The local log matches the leader's up to `match_index`.
    Follower {
        leader: Option<Member>,
        match_index: Index,
    },
    /// Collects pre-votes. Holds the members that granted one, sorted.
    PreCandidate(Vec<Member>),
    Candidate(Vec<Member>),
    Leader(Vec<Progress>),
}

impl Role {
    pub(super) const UNATTACHED: Role = Role::Follower { leader: None, match_index: 0 };
}

/// Tracks which vote and log index have been handed to a write, and which are durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct WriteProgress {
    written: (Vote, Index),
    synced: (Vote, Index),
    is_writing: bool,
    /// The log index that will be durable when the write in flight completes.
    in_flight_index: Index,
    has_new_base: bool,
}

impl WriteProgress {
    pub(super) fn synced_index(&self) -> Index {
        self.synced.1
    }

    pub(super) fn is_vote_durable(&self, vote: Vote) -> bool {
        self.synced.0 == vote
    }

    /// Marks everything on disk after `index` as no longer part of the log.
    pub(super) fn truncate_after(&mut self, index: Index) {
        for tracked in [&mut self.written.1, &mut self.synced.1, &mut self.in_flight_index] {
            *tracked = index.min(*tracked);
        }
    }

    /// Makes the next write restart the log after the snapshot at index `base`.
    pub(super) fn restart_after(&mut self, base: Index) {
        (self.written.1, self.has_new_base) = (base, true);
    }
}

/// The reason why a proposal was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeError {
    /// This member is not the leader.
    NotLeader,
    /// The term's first entry or an earlier voter change is not committed yet.
    NotReady,
    /// The new voter set does not differ by exactly one voter.
    NotSingleChange,
}

impl Raft {
    /// Creates a member from the state recovered from its disk.
    pub fn new(id: Member, PersistentState { vote, log, commit }: PersistentState) -> Self {
        let (last, vote) = (
            log.last().index,
            Vote { voted_for: vote.voted_for.filter(|_| !is_injected(InjectedBug::VoteForgotten)), ..vote },
        );
        let disk = WriteProgress {
            written: (vote, last),
            synced: (vote, last),
            is_writing: false,
            in_flight_index: last,
            has_new_base: false,
        };
        let voters = log.voters_at(last).clone();
        Self {
            id,
            vote,
            log,
            commit,
            voters,
            members: Vec::new(),
            role: Role::UNATTACHED,
            disk,
            conflicting_index: None,
            outbox: Vec::new(),
        }
    }

    /// Returns this member's identity.
    pub fn id(&self) -> Member {
        self.id
    }

    /// Returns the latest known term.
    pub fn term(&self) -> Term {
        self.vote.term
    }

    /// Returns this member's vote in the current term.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<Member> {
        match self.role {
            Role::Follower { leader, .. } => leader,
            Role::Leader(_) => Some(self.id),
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Returns whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns the voters as of the last log entry.
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Returns the highest index that is both committed and durable on this member. Entries up to it may be
    /// applied.
    ///
    /// Returns 0 while a received snapshot is not yet durable.
    pub fn durable_commit(&self) -> Index {
        if is_injected(InjectedBug::PublishedBeforeCommit) {
            self.disk.synced.1
        } else {
            self.commit.min(self.disk.synced.1)
        }
    }

    /// Returns the index of a local entry that a leader has contradicted although Raft rules that out. It
    /// means that a voter has lost writes, as when its disk is restored from a snapshot. The member must then
    /// stop, because it may have the only copy of committed entries.
    pub fn conflicting_index(&self) -> Option<Index> {
        self.conflicting_index
    }

    /// Returns whether every entry of the log is known to be committed.
    pub fn is_log_committed(&self) -> bool {
        self.commit == self.log.last().index
    }

    /// Returns the position of the last log entry.
    pub fn last(&self) -> LogPosition {
        self.log.last()
    }

    /// Returns the snapshot that precedes the log. A caller that has applied less must load the snapshot
    /// first.
    pub fn base(&self) -> &SnapshotMeta {
        &self.log.base
    }

    /// Returns the entries after `applied` up to [`Self::durable_commit`], or nothing if `applied` precedes
    /// the snapshot.
    pub fn committed_after(&self, applied: Index) -> &[Entry] {
        if !(self.log.base.last.index..self.durable_commit()).contains(&applied) {
            return &[];
        }
        &self.log.entries_after(applied)[..(self.durable_commit() - applied) as usize]
    }

    /// Drains the outgoing messages, each with its recipient.
    pub fn take_messages(&mut self) -> Vec<(Member, Message)> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns the next write to persist, or `None` if there is nothing to write or a write is in flight.
    pub fn take_write(&mut self) -> Option<RaftWrite> {
        let (disk, last) = (&mut self.disk, self.log.last().index);
        if disk.is_writing || (disk.written == (self.vote, last) && !disk.has_new_base) {
            return None;
        }
        let prev_written = std::mem::replace(&mut disk.written, (self.vote, last)).1;
        (disk.is_writing, disk.in_flight_index) = (true, last);
        let base = std::mem::take(&mut disk.has_new_base).then(|| self.log.base.clone());
        let entries = self.log.entries_after(prev_written).to_vec();
        Some(RaftWrite { vote: self.vote, base, first_index: prev_written + 1, entries, commit: self.commit })
    }

    /// Reports that the write from [`Self::take_write`] is durable. A member whose write fails must stop.
    pub fn on_synced(&mut self) {
        assert!(std::mem::take(&mut self.disk.is_writing), "no write is in flight");
        let had_vote = self.disk.is_vote_durable(self.vote);
        self.disk.synced = (self.disk.written.0, self.disk.in_flight_index);
        if !had_vote && self.disk.is_vote_durable(self.vote) {
            self.on_vote_durable();
        }
        match self.role {
            Role::Leader(_) => self.advance_commit(),
            Role::Follower { .. } => self.send_ack(),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Drops the entries up to `index`, which a snapshot covers. The next write restarts the log after it.
    ///
    /// `index` must not exceed [`Self::durable_commit`].
    pub fn compact_to(&mut self, index: Index) {
        assert!(index <= self.durable_commit());
        let Some(last) = self.log.position(index).filter(|_| index > self.log.base.last.index) else {
            return;
        };
        let base = SnapshotMeta { last, voters: self.log.voters_at(index).clone() };
        self.log = Log { entries: self.log.entries_after(index).to_vec(), base };
        self.disk.restart_after(index);
    }

    /// Handles a message from another member of this cluster.
    pub fn receive(&mut self, from: Member, Message { term, body }: Message) {
        // A pre-vote request must not depose a leader.
        if term > self.vote.term && !matches!(body, MessageBody::PreVoteRequest { .. }) {
            (self.vote, self.role) = (Vote { term, voted_for: None }, Role::UNATTACHED);
        }
        match body {
            MessageBody::PreVoteRequest { last } => self.handle_pre_vote_request(from, term, last),
            MessageBody::PreVoteResponse { granted } => self.handle_pre_vote_response(from, granted),
            // The response tells the sender about the newer term.
            MessageBody::VoteRequest { .. } if term < self.vote.term => {
                self.send(from, MessageBody::VoteResponse { granted: false });
            }
            MessageBody::Append { .. } | MessageBody::Snapshot(_) if term < self.vote.term => {
                self.send(from, MessageBody::AppendAck { synced: 0 });
            }
            _ if term < self.vote.term => {}
            MessageBody::VoteRequest { last } => self.handle_vote_request(from, last),
            MessageBody::VoteResponse { granted } => self.handle_vote_response(from, granted),
            MessageBody::Append { prev, entries, commit } => self.handle_append(from, prev, entries, commit),
            MessageBody::Snapshot(base) => self.handle_snapshot(from, base),
            MessageBody::AppendAck { synced } => self.handle_append_ack(from, synced),
            MessageBody::AppendRejected { index, retry_index } => {
                self.handle_append_rejected(from, index, retry_index);
            }
            MessageBody::TimeoutNow => self.campaign(),
        }
        assert!(self.log.base.last.index <= self.commit && self.commit <= self.log.last().index);
    }

    /// Resends what may have been lost. A leader sends heartbeats; a candidate repeats its outstanding vote
    /// requests.
    pub fn retransmit(&mut self) {
        if self.is_leader() { self.send_to_all() } else { self.request_votes() }
    }

    pub(super) fn send(&mut self, to: Member, body: MessageBody) {
        assert!(to != self.id);
        self.outbox.push((to, Message { term: self.vote.term, body }));
    }
}
