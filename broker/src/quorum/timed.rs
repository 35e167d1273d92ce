//! When a member does what. No promise depends on it, only how soon there is a leader, and that a healthy one is left alone.
//!
//! Time and chance are the caller's.

use std::time::Duration;

use reactor::Instant;

use super::message::{Member, Message, Said};
use super::raft::Raft;
use crate::limits::{QUORUM_HEARTBEAT, QUORUM_LATE, QUORUM_RANK_APART, QUORUM_SILENCE};

/// A member with its timers.
#[derive(Debug)]
pub struct Timed {
    /// For all but messages that come.
    pub raft: Raft,
    /// Since when it waits for a leader, and for how long it will.
    waits_since: Instant,
    patience: Duration,
    repeat_at: Instant,
    /// When each member spoke last.
    heard: Vec<(Member, Instant)>,
    /// The term that it leads, and since when that counts.
    leads: Option<(u64, Instant)>,
}

impl Timed {
    /// At its start. The only voter stands at once. `chance` is any random number, here and below.
    pub fn new(mut raft: Raft, now: Instant, chance: u64) -> Self {
        if raft.voters().members() == [raft.own()] {
            raft.time_out();
        }
        Self {
            raft,
            waits_since: now,
            patience: patience(chance),
            repeat_at: now + QUORUM_HEARTBEAT,
            heard: Vec::new(),
            leads: None,
        }
    }

    /// A message has come from a member of this cluster.
    pub fn receive(&mut self, now: Instant, from: Member, message: Message) {
        // Else one who has a hiccup would take the office from a leader that is well.
        if matches!(message.said, Said::AskPreVote { .. }) && self.has_leader(now) {
            return self.raft.send(from, Said::PreVote { granted: false });
        }
        let (vote, is_of_leader) =
            (self.raft.vote, matches!(message.said, Said::Append { .. } | Said::Snapshot(_)));
        // A leader that asks for votes has started anew.
        let says_something = !matches!(message.said, Said::AskPreVote { .. } | Said::PreVote { .. });
        self.raft.receive(from, message);
        if says_something {
            self.heard.retain(|(member, _)| member.node != from.node);
            self.heard.push((from, now));
        }
        if (is_of_leader && self.raft.leader() == Some(from))
            || (self.raft.vote != vote && self.raft.vote.of.is_some())
        {
            (self.waits_since, self.patience) = (now, self.patience.max(QUORUM_SILENCE));
        }
    }

    /// The connection to a member was reset, and the next one refused: its process is gone. If it led, the others stand at once, one after
    /// the other.
    pub fn gone(&mut self, now: Instant, member: Member) {
        self.raft.disconnected(member);
        self.heard.retain(|(known, _)| *known != member);
        if self.raft.leader() == Some(member) {
            let voters = self.raft.voters().members().iter();
            let before = voters.filter(|voter| **voter != member && **voter < self.raft.own()).count();
            (self.waits_since, self.patience) = (now, QUORUM_RANK_APART * before as u32);
        }
    }

    /// When [`Self::tick`] is due; never for one who is alone and leads. It may be earlier after any other call.
    pub fn next_tick(&self) -> Option<Instant> {
        let own = [self.raft.own()];
        if !self.raft.leads() {
            return Some(self.repeat_at.min(self.waits_since + self.patience));
        }
        (self.raft.voters().members() != own || self.raft.members.iter().any(|member| *member != own[0]))
            .then_some(self.repeat_at)
    }

    /// Does what is due. What waits in the sockets is to be received before.
    pub fn tick(&mut self, now: Instant, chance: u64) {
        // Time in which this process did not run says nothing of the others.
        if now.since(self.repeat_at) >= QUORUM_LATE {
            (self.waits_since, self.leads) = (now, None);
        }
        if self.raft.leads() {
            let term = self.raft.term();
            let (_, since) =
                *self.leads.insert(self.leads.filter(|(led, _)| *led == term).unwrap_or((term, now)));
            let is_there = |voter| voter == self.raft.own() || self.has_heard(voter, now, 2 * QUORUM_SILENCE);
            if now.since(since) >= 2 * QUORUM_SILENCE && !self.raft.voters().most(is_there) {
                self.raft.resign();
            }
            (self.waits_since, self.patience) = (now, patience(chance));
        } else if now >= self.waits_since + self.patience {
            (self.waits_since, self.patience, self.repeat_at) =
                (now, patience(chance), now + QUORUM_HEARTBEAT);
            self.raft.time_out();
        }
        if now >= self.repeat_at {
            self.repeat_at = now + QUORUM_HEARTBEAT;
            self.raft.repeat();
        }
    }

    fn has_leader(&self, now: Instant) -> bool {
        self.raft.leads()
            || (self.raft.leader().is_some_and(|leader| self.has_heard(leader, now, QUORUM_SILENCE)))
    }

    fn has_heard(&self, member: Member, now: Instant, within: Duration) -> bool {
        self.heard.iter().any(|(known, at)| *known == member && now.since(*at) < within)
    }
}

fn patience(chance: u64) -> Duration {
    QUORUM_SILENCE + Duration::from_micros(chance % QUORUM_SILENCE.as_micros() as u64)
}
