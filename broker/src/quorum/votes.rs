//! Elections. A member first asks whether it would win, so that one who was cut off raises no term (thesis, 9.6).

use reactor::planted::{Planted, planted};

use super::log::Vote;
use super::message::{Member, Point, Said, Term};
use super::raft::{Raft, Role};

impl Raft {
    /// It has heard of no leader for long.
    pub fn time_out(&mut self) {
        if !self.leads() && self.may_stand() {
            self.role = Role::PreCandidate(Vec::new());
            self.ask();
            self.got_pre_vote(self.own, true);
        } else if let Role::Follower { leader, .. } = &mut self.role
            && !planted(Planted::ObserverKeepsLeader)
        {
            *leader = None;
        }
    }

    /// Also one whose removal may not be committed: the others may lack it, and be unable to win against it (thesis, 4.2.2).
    fn may_stand(&self) -> bool {
        self.voters.has(self.own) || self.was_voter()
    }

    /// Before the newest change of voters, if that is not known to be committed.
    fn was_voter(&self) -> bool {
        let mut before = (self.commit..self.log.last().index).rev().map(|index| self.log.voters_at(index));
        before.find(|voters| **voters != self.voters).is_some_and(|voters| voters.has(self.own))
    }

    pub(super) fn campaign(&mut self) {
        if !self.leads() && self.may_stand() {
            self.vote = Vote { term: self.vote.term + 1, of: Some(self.own) };
            self.role = Role::Candidate(Vec::new());
        }
    }

    pub(super) fn ask(&mut self) {
        let last = self.log.last();
        let (agreed, question) = match &self.role {
            Role::PreCandidate(agreed) => (agreed, Said::AskPreVote { last }),
            Role::Candidate(agreed) if self.disk.has(self.vote) => (agreed, Said::AskVote { last }),
            _ => return,
        };
        let is_open = |voter: &&Member| **voter != self.own && !agreed.contains(voter);
        for voter in self.voters.members().iter().filter(is_open).copied().collect::<Vec<_>>() {
            self.send(voter, question.clone());
        }
    }

    pub(super) fn asked_pre_vote(&mut self, from: Member, term: Term, last: Point) {
        self.send(from, Said::PreVote { granted: term >= self.vote.term && last >= self.log.last() });
    }

    pub(super) fn got_pre_vote(&mut self, from: Member, granted: bool) {
        let Role::PreCandidate(agreed) = &mut self.role else { return };
        if granted && note(agreed, from) && self.voters.most(|voter| agreed.contains(&voter)) {
            self.campaign();
        }
    }

    pub(super) fn asked_vote(&mut self, from: Member, last: Point) {
        if last < self.log.last() || self.vote.of.is_some_and(|of| of != from) {
            return self.send(from, Said::Vote { granted: false });
        }
        self.vote.of = Some(from);
        if matches!(self.role, Role::PreCandidate(_)) {
            self.role = Role::WAITS;
        }
        if self.disk.has(self.vote) || planted(Planted::VoteBeforeSync) {
            self.vote_is_durable();
        }
    }

    /// Now it may be told.
    pub(super) fn vote_is_durable(&mut self) {
        match self.vote.of {
            Some(own) if own == self.own => {
                self.ask();
                self.got_vote(own, true);
            }
            Some(other) => self.send(other, Said::Vote { granted: true }),
            None => {}
        }
    }

    pub(super) fn got_vote(&mut self, from: Member, granted: bool) {
        let Role::Candidate(agreed) = &mut self.role else { return };
        if granted && note(agreed, from) && self.voters.most(|voter| agreed.contains(&voter)) {
            self.begin_to_lead();
        }
    }
}

/// Whether it is new among these.
fn note(agreed: &mut Vec<Member>, member: Member) -> bool {
    agreed.binary_search(&member).map_err(|place| agreed.insert(place, member)).is_err()
}
