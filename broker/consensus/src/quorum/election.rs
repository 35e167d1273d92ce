//! Raft elections.
//!
//! A member runs a pre-vote round first, so that a partitioned member does not raise the term (Ongaro 2014,
//! section 9.6).

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::log::Vote;
use super::message::{LogPosition, Member, MessageBody, Term};
use super::raft::{Raft, Role};

impl Raft {
    /// Handles an election timeout. A voter starts a pre-vote round; an observer forgets its leader.
    pub fn on_election_timeout(&mut self) {
        if !self.is_leader() && self.can_campaign() {
            self.role = Role::PreCandidate(Vec::new());
            self.request_votes();
            self.handle_pre_vote_response(self.id, true);
        } else if let Role::Follower { leader, .. } = &mut self.role
            && !is_injected(InjectedBug::ObserverKeepsLeader)
        {
            *leader = None;
        }
    }

    /// Returns whether this member may be a candidate.
    ///
    /// That includes a voter whose removal may be uncommitted: the others may lack that entry and be unable
    /// to win against its longer log (Ongaro 2014, section 4.2.2).
    fn can_campaign(&self) -> bool {
        self.voters.contains(self.id) || self.was_voter()
    }

    /// Returns whether this member voted before the latest voter change, if that change is not known to be
    /// committed.
    fn was_voter(&self) -> bool {
        let mut earlier_voters =
            (self.commit..self.log.last().index).rev().map(|index| self.log.voters_at(index));
        earlier_voters.find(|voters| **voters != self.voters).is_some_and(|voters| voters.contains(self.id))
    }

    pub(super) fn campaign(&mut self) {
        if !self.is_leader() && self.can_campaign() {
            self.vote = Vote { term: self.vote.term + 1, voted_for: Some(self.id) };
            self.role = Role::Candidate(Vec::new());
        }
    }

    pub(super) fn request_votes(&mut self) {
        let last = self.log.last();
        let (supporters, request) = match &self.role {
            Role::PreCandidate(supporters) => (supporters, MessageBody::PreVoteRequest { last }),
            Role::Candidate(supporters) if self.disk.is_vote_durable(self.vote) => {
                (supporters, MessageBody::VoteRequest { last })
            }
            _ => return,
        };
        let is_outstanding = |voter: &&Member| **voter != self.id && !supporters.contains(voter);
        for voter in self.voters.members().iter().filter(is_outstanding).copied().collect::<Vec<_>>() {
            self.send(voter, request.clone());
        }
    }

    pub(super) fn handle_pre_vote_request(&mut self, from: Member, term: Term, last: LogPosition) {
        self.send(
            from,
            MessageBody::PreVoteResponse { granted: term >= self.vote.term && last >= self.log.last() },
        );
    }

    pub(super) fn handle_pre_vote_response(&mut self, from: Member, granted: bool) {
        let Role::PreCandidate(supporters) = &mut self.role else { return };
        if granted
            && insert_sorted(supporters, from)
            && self.voters.majority(|voter| supporters.contains(&voter))
        {
            self.campaign();
        }
    }

    pub(super) fn handle_vote_request(&mut self, from: Member, last: LogPosition) {
        if last < self.log.last() || self.vote.voted_for.is_some_and(|candidate| candidate != from) {
            return self.send(from, MessageBody::VoteResponse { granted: false });
        }
        self.vote.voted_for = Some(from);
        if matches!(self.role, Role::PreCandidate(_)) {
            self.role = Role::UNATTACHED;
        }
        if self.disk.is_vote_durable(self.vote) || is_injected(InjectedBug::VoteBeforeSync) {
            self.on_vote_durable();
        }
    }

    /// Announces the vote, which is safe only now that it is durable.
    pub(super) fn on_vote_durable(&mut self) {
        match self.vote.voted_for {
            Some(candidate) if candidate == self.id => {
                self.request_votes();
                self.handle_vote_response(candidate, true);
            }
            Some(other) => self.send(other, MessageBody::VoteResponse { granted: true }),
            None => {}
        }
    }

    pub(super) fn handle_vote_response(&mut self, from: Member, granted: bool) {
        let Role::Candidate(supporters) = &mut self.role else { return };
        if granted
            && insert_sorted(supporters, from)
            && self.voters.majority(|voter| supporters.contains(&voter))
        {
            self.become_leader();
        }
    }
}

/// Inserts `member` into the sorted list and returns whether it was new.
fn insert_sorted(supporters: &mut Vec<Member>, member: Member) -> bool {
    supporters.binary_search(&member).map_err(|index| supporters.insert(index, member)).is_err()
}
