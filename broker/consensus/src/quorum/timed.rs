//! Election and heartbeat timers for Raft.
//!
//! Safety does not depend on the timers. They only determine how soon a leader is elected, and keep a healthy
//! leader from being disrupted. The caller supplies time and randomness.
//!
//! An election takes two syncs and a round trip. If that exceeds the election timeout, each election is
//! superseded by the next, so the timeout doubles with every term that passes without a leader. Pre-vote
//! rounds do not count, because they also fail while a majority is merely unreachable.

use std::time::Duration;

use broker_config::cluster_timeouts::ClusterTimeouts;
use reactor::Instant;

use super::message::{Member, Message, MessageBody, Term};
use super::raft::Raft;
use crate::limits::{QUORUM_CANDIDACY_STAGGER, QUORUM_HEARTBEAT_INTERVAL, QUORUM_TIMER_LAG_MAX};

/// A [`Raft`] member with its timers.
#[derive(Debug)]
pub struct TimedRaft {
    /// The state machine. Pass incoming messages to [`Self::receive`] rather than to it directly.
    pub raft: Raft,
    /// The extra time that an election gets because the disks are slow.
    pub disk_allowance: Duration,
    timeouts: ClusterTimeouts,
    /// When the election timer was last reset. See [`Self::election_due`].
    timer_start: Instant,
    /// A random number that spreads the members' election timers.
    jitter: u64,
    /// Replaces the election timeout once the leader's process is known to have exited.
    candidacy_delay: Option<Duration>,
    /// The last term that this member has seen, and how many it has seen since it last knew a leader.
    leaderless_terms: (Term, u32),
    retransmit_at: Instant,
    /// When a message was last received from each member.
    last_heard: Vec<(Member, Instant)>,
    /// The term that this member leads, and when it began to lead or last resumed from a pause. The leader
    /// resigns if it does not hear from a majority, but no sooner than two fetch timeouts after that time.
    leader_since: Option<(u64, Instant)>,
}

impl TimedRaft {
    /// Starts the timers. A sole voter starts an election at once. `random` is any random number.
    pub fn new(mut raft: Raft, timeouts: ClusterTimeouts, now: Instant, random: u64) -> Self {
        if raft.voters().members() == [raft.id()] {
            raft.on_election_timeout();
        }
        Self {
            leaderless_terms: (raft.term(), 0),
            raft,
            disk_allowance: Duration::ZERO,
            timeouts,
            timer_start: now,
            jitter: random,
            candidacy_delay: None,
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
        self.count_terms();
        if is_sign_of_life {
            self.last_heard.retain(|(member, _)| member.node != from.node);
            self.last_heard.push((from, now));
        }
        // Restart the election timer on hearing from the leader or granting a vote.
        if (is_from_leader && self.raft.leader() == Some(from))
            || (self.raft.vote != previous_vote && self.raft.vote.voted_for.is_some())
        {
            self.timer_start = now;
            self.candidacy_delay = None;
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
            self.candidacy_delay = Some(QUORUM_CANDIDACY_STAGGER * rank as u32);
        }
    }

    /// Returns when [`Self::tick`] is next due, or `None` for a leader without peers. Any other call may make
    /// it due earlier.
    pub fn next_tick(&self) -> Option<Instant> {
        if !self.raft.is_leader() {
            return Some(self.retransmit_at.min(self.election_due()));
        }
        let own_id = self.raft.id();
        let is_sole_voter = self.raft.voters().members() == [own_id];
        let has_other_members = self.raft.members.iter().any(|member| *member != own_id);
        (!is_sole_voter || has_other_members).then_some(self.retransmit_at)
    }

    /// Fires the timers that are due. The caller should first deliver the messages waiting in its sockets.
    pub fn tick(&mut self, now: Instant, random: u64) {
        // If this process was paused, the silence says nothing about the other members.
        if now.since(self.retransmit_at) >= self.timeouts.scale(QUORUM_TIMER_LAG_MAX) {
            self.timer_start = now;
            self.leader_since = None;
        }
        if self.raft.is_leader() {
            let term = self.raft.term();
            let (_, since) = *self.leader_since.insert(
                self.leader_since.filter(|(leader_term, _)| *leader_term == term).unwrap_or((term, now)),
            );
            let is_reachable =
                |voter| voter == self.raft.id() || self.heard_within(voter, now, 2 * self.timeouts.fetch);
            if now.since(since) >= 2 * self.timeouts.fetch && !self.raft.voters().majority(is_reachable) {
                self.raft.resign();
            }
            (self.timer_start, self.jitter, self.candidacy_delay) = (now, random, None);
        } else if now >= self.election_due() {
            (self.timer_start, self.jitter, self.candidacy_delay) = (now, random, None);
            self.retransmit_at = now + QUORUM_HEARTBEAT_INTERVAL;
            self.raft.on_election_timeout();
            self.count_terms();
        }
        if now >= self.retransmit_at {
            self.retransmit_at = now + QUORUM_HEARTBEAT_INTERVAL;
            self.raft.retransmit();
        }
    }

    /// Returns when this member gives up on its leader or on the election in progress.
    fn election_due(&self) -> Instant {
        let (timeout, allowance) = match self.raft.leader() {
            // Heartbeats do not wait for a disk.
            Some(_) => (self.timeouts.fetch, Duration::ZERO),
            None => (self.timeouts.election_attempt(self.leaderless_terms.1), self.disk_allowance),
        };
        let jitter = Duration::from_micros(self.jitter % timeout.as_micros() as u64);
        self.timer_start + self.candidacy_delay.unwrap_or(timeout + allowance + jitter)
    }

    /// Updates `leaderless_terms`. A jump over several terms counts as one, because a member that was away
    /// does not know whether those terms had leaders.
    fn count_terms(&mut self) {
        let ((seen, count), term) = (self.leaderless_terms, self.raft.term());
        let count =
            if self.raft.leader().is_some() { 0 } else { count.saturating_add((term != seen).into()) };
        self.leaderless_terms = (term, count);
    }

    fn has_leader(&self, now: Instant) -> bool {
        self.raft.is_leader()
            || (self.raft.leader().is_some_and(|leader| self.heard_within(leader, now, self.timeouts.fetch)))
    }

    fn heard_within(&self, member: Member, now: Instant, within: Duration) -> bool {
        self.last_heard.iter().any(|(peer, at)| *peer == member && now.since(*at) < within)
    }
}
