//! Election and heartbeat timers for Raft.
//!
//! Safety does not depend on the timers. They only determine how soon a leader is elected, and keep a healthy
//! leader from being disrupted. The caller supplies time and randomness.

use std::time::Duration;

use reactor::Instant;

use super::message::{Member, Message, MessageBody};
use super::raft::Raft;
use crate::limits::{
    QUORUM_CANDIDACY_STAGGER, QUORUM_ELECTION_TIMEOUT, QUORUM_HEARTBEAT_INTERVAL, QUORUM_TIMER_LAG_MAX,
};

/// A [`Raft`] member with its timers.
#[derive(Debug)]
pub struct TimedRaft {
    /// The state machine. Pass incoming messages to [`Self::receive`] rather than to it directly.
    pub raft: Raft,
    /// When the election timer was last reset. It expires after `election_timeout`.
    timer_start: Instant,
    election_timeout: Duration,
    retransmit_at: Instant,
    /// When a message was last received from each member.
    last_heard: Vec<(Member, Instant)>,
    /// The term that this member leads, and when it began to lead or last resumed from a pause. The leader
    /// resigns if it does not hear from a majority, but no sooner than two election timeouts after that time.
    leader_since: Option<(u64, Instant)>,
}

impl TimedRaft {
    /// Starts the timers. A sole voter starts an election at once. `random` is any random number.
    pub fn new(mut raft: Raft, now: Instant, random: u64) -> Self {
        if raft.voters().members() == [raft.id()] {
            raft.on_election_timeout();
        }
        Self {
            raft,
            timer_start: now,
            election_timeout: random_election_timeout(random),
            retransmit_at: now + QUORUM_HEARTBEAT_INTERVAL,
            last_heard: Vec::new(),
            leader_since: None,
        }
    }

    /// Handles a message from another member of this cluster.
    pub fn receive(&mut self, now: Instant, from: Member, message: Message) {
        // Reject pre-votes while the leader is healthy, so that a briefly stalled member cannot depose it.
        if matches!(message.body, MessageBody::PreVoteRequest { .. }) && self.has_leader(now) {
            return self.raft.send(from, MessageBody::PreVoteResponse { granted: false });
        }
        let previous_vote = self.raft.vote;
        let is_from_leader = matches!(message.body, MessageBody::Append { .. } | MessageBody::Snapshot(_));
        // Pre-vote traffic is no sign of life: a leader that requests pre-votes has restarted.
        let is_sign_of_life =
            !matches!(message.body, MessageBody::PreVoteRequest { .. } | MessageBody::PreVoteResponse { .. });
        self.raft.receive(from, message);
        if is_sign_of_life {
            self.last_heard.retain(|(member, _)| member.node != from.node);
            self.last_heard.push((from, now));
        }
        // Restart the election timer on hearing from the leader or granting a vote.
        if (is_from_leader && self.raft.leader() == Some(from))
            || (self.raft.vote != previous_vote && self.raft.vote.voted_for.is_some())
        {
            self.timer_start = now;
            // Undo the short timeout that `on_member_down` may have set.
            self.election_timeout = self.election_timeout.max(QUORUM_ELECTION_TIMEOUT);
        }
    }

    /// Handles the death of a member's process, detected by a connection reset followed by a refused
    /// connection.
    ///
    /// If that member was the leader, the other voters start elections without waiting for the timeout,
    /// staggered by rank.
    pub fn on_member_down(&mut self, now: Instant, member: Member) {
        self.raft.on_disconnected(member);
        self.last_heard.retain(|(peer, _)| *peer != member);
        if self.raft.leader() == Some(member) {
            let voters = self.raft.voters().members().iter();
            let rank = voters.filter(|voter| **voter != member && **voter < self.raft.id()).count();
            self.timer_start = now;
            self.election_timeout = QUORUM_CANDIDACY_STAGGER * rank as u32;
        }
    }

    /// Returns when [`Self::tick`] is next due, or `None` for a leader without peers. Any other call may make
    /// it due earlier.
    pub fn next_tick(&self) -> Option<Instant> {
        if !self.raft.is_leader() {
            return Some(self.retransmit_at.min(self.timer_start + self.election_timeout));
        }
        let own_id = self.raft.id();
        let is_sole_voter = self.raft.voters().members() == [own_id];
        let has_other_members = self.raft.members.iter().any(|member| *member != own_id);
        (!is_sole_voter || has_other_members).then_some(self.retransmit_at)
    }

    /// Fires the timers that are due. The caller should first deliver the messages waiting in its sockets.
    pub fn tick(&mut self, now: Instant, random: u64) {
        // If this process was paused, the silence says nothing about the other members.
        if now.since(self.retransmit_at) >= QUORUM_TIMER_LAG_MAX {
            self.timer_start = now;
            self.leader_since = None;
        }
        if self.raft.is_leader() {
            let term = self.raft.term();
            let (_, since) = *self.leader_since.insert(
                self.leader_since.filter(|(leader_term, _)| *leader_term == term).unwrap_or((term, now)),
            );
            let is_reachable =
                |voter| voter == self.raft.id() || self.heard_within(voter, now, 2 * QUORUM_ELECTION_TIMEOUT);
            if now.since(since) >= 2 * QUORUM_ELECTION_TIMEOUT && !self.raft.voters().majority(is_reachable) {
                self.raft.resign();
            }
            self.timer_start = now;
            self.election_timeout = random_election_timeout(random);
        } else if now >= self.timer_start + self.election_timeout {
            self.timer_start = now;
            self.election_timeout = random_election_timeout(random);
            self.retransmit_at = now + QUORUM_HEARTBEAT_INTERVAL;
            self.raft.on_election_timeout();
        }
        if now >= self.retransmit_at {
            self.retransmit_at = now + QUORUM_HEARTBEAT_INTERVAL;
            self.raft.retransmit();
        }
    }

    fn has_leader(&self, now: Instant) -> bool {
        self.raft.is_leader()
            || (self
                .raft
                .leader()
                .is_some_and(|leader| self.heard_within(leader, now, QUORUM_ELECTION_TIMEOUT)))
    }

    fn heard_within(&self, member: Member, now: Instant, within: Duration) -> bool {
        self.last_heard.iter().any(|(peer, at)| *peer == member && now.since(*at) < within)
    }
}

fn random_election_timeout(random: u64) -> Duration {
    QUORUM_ELECTION_TIMEOUT + Duration::from_micros(random % QUORUM_ELECTION_TIMEOUT.as_micros() as u64)
}
