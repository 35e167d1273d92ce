//! One member: its state, what it is told, and what it has to write.

use super::leader::Progress;
use super::log::{Base, Log, Stored, Vote, Write};
use super::message::{Entry, Index, Member, Message, Point, Said, Term, Voters};
use reactor::planted::{Planted, planted};

/// See [the module](super).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(super) own: Member,
    pub(super) vote: Vote,
    pub(super) log: Log,
    pub(super) commit: Index,
    /// As of the log's end.
    pub(super) voters: Voters,
    /// All that get the log, be they voters or not.
    pub(super) members: Vec<Member>,
    pub(super) role: Role,
    pub(super) disk: Disk,
    outbox: Vec<(Member, Message)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Role {
    /// Of this term's leader, if that is known, whose log it has up to `matches`.
    Follower {
        leader: Option<Member>,
        matches: Index,
    },
    /// With those who have said yes, in order.
    PreCandidate(Vec<Member>),
    Candidate(Vec<Member>),
    Leader(Vec<Progress>),
}

impl Role {
    pub(super) const WAITS: Role = Role::Follower { leader: None, matches: 0 };
}

/// How far vote and log have come: given to a write, and durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    written: (Vote, Index),
    synced: (Vote, Index),
    is_writing: bool,
    /// What is durable of the log when the write on its way is.
    writing_to: Index,
    has_new_base: bool,
}

impl Disk {
    pub(super) fn synced_index(&self) -> Index {
        self.synced.1
    }

    pub(super) fn has(&self, vote: Vote) -> bool {
        self.synced.0 == vote
    }

    /// What the disk has behind this entry is no longer the log's.
    pub(super) fn keep(&mut self, index: Index) {
        for known in [&mut self.written.1, &mut self.synced.1, &mut self.writing_to] {
            *known = index.min(*known);
        }
    }

    /// The next write begins the log anew.
    pub(super) fn begin_behind(&mut self, base: Index) {
        (self.written.1, self.has_new_base) = (base, true);
    }
}

/// Why a member does not do what it is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// It does not lead.
    NotLeader,
    /// Something before is not committed yet: the term's first entry, or a change of voters.
    TooEarly,
    /// Voters change by one at a time.
    NotOneChange,
}

impl Raft {
    /// A member at its start, with what is durable on its disk.
    pub fn new(own: Member, Stored { vote, log, commit }: Stored) -> Self {
        let (last, vote) =
            (log.last().index, Vote { of: vote.of.filter(|_| !planted(Planted::VoteForgotten)), ..vote });
        let disk = Disk {
            written: (vote, last),
            synced: (vote, last),
            is_writing: false,
            writing_to: last,
            has_new_base: false,
        };
        let voters = log.voters_at(last).clone();
        Self {
            own,
            vote,
            log,
            commit,
            voters,
            members: Vec::new(),
            role: Role::WAITS,
            disk,
            outbox: Vec::new(),
        }
    }

    /// Who it is.
    pub fn own(&self) -> Member {
        self.own
    }

    /// The newest that it knows.
    pub fn term(&self) -> Term {
        self.vote.term
    }

    /// Its own, in that term.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// Of that term, as far as it knows.
    pub fn leader(&self) -> Option<Member> {
        match self.role {
            Role::Follower { leader, .. } => leader,
            Role::Leader(_) => Some(self.own),
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Whether that is this member.
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// As of its log's end.
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Up to here entries are committed, and durable on this member. While a snapshot that it was sent is not, 0.
    pub fn shown(&self) -> Index {
        if planted(Planted::ShownBeforeCommit) {
            self.disk.synced.1
        } else {
            self.commit.min(self.disk.synced.1)
        }
    }

    /// The end of its log.
    pub fn last(&self) -> Point {
        self.log.last()
    }

    /// Who has applied less than this takes the snapshot first.
    pub fn base(&self) -> &Base {
        &self.log.base
    }

    /// The entries that are shown behind this one; none if that is below the base.
    pub fn shown_behind(&self, applied: Index) -> &[Entry] {
        if !(self.log.base.last.index..self.shown()).contains(&applied) {
            return &[];
        }
        &self.log.behind(applied)[..(self.shown() - applied) as usize]
    }

    /// What is to be sent, and to whom.
    pub fn take_messages(&mut self) -> Vec<(Member, Message)> {
        std::mem::take(&mut self.outbox)
    }

    /// What is to become durable next; none while another write is on its way.
    pub fn take_write(&mut self) -> Option<Write> {
        let (disk, last) = (&mut self.disk, self.log.last().index);
        if disk.is_writing || (disk.written == (self.vote, last) && !disk.has_new_base) {
            return None;
        }
        let before = std::mem::replace(&mut disk.written, (self.vote, last)).1;
        (disk.is_writing, disk.writing_to) = (true, last);
        let base = std::mem::take(&mut disk.has_new_base).then(|| self.log.base.clone());
        let entries = self.log.behind(before).to_vec();
        Some(Write { vote: self.vote, base, first: before + 1, entries, commit: self.commit })
    }

    /// That write is durable. A member whose write fails must stop.
    pub fn synced(&mut self) {
        assert!(std::mem::take(&mut self.disk.is_writing), "nothing was being written");
        let had_vote = self.disk.has(self.vote);
        self.disk.synced = (self.disk.written.0, self.disk.writing_to);
        if !had_vote && self.disk.has(self.vote) {
            self.vote_is_durable();
        }
        match self.role {
            Role::Leader(_) => self.advance_commit(),
            Role::Follower { .. } => self.tell_synced(),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// A snapshot has the entries up to this one, which is shown: the next write begins the log anew behind it.
    pub fn forget_up_to(&mut self, index: Index) {
        assert!(index <= self.shown());
        let Some(last) = self.log.point(index).filter(|_| index > self.log.base.last.index) else { return };
        let base = Base { last, voters: self.log.voters_at(index).clone() };
        self.log = Log { entries: self.log.behind(index).to_vec(), base };
        self.disk.begin_behind(index);
    }

    /// A message has come from a member of this cluster.
    pub fn receive(&mut self, from: Member, Message { term, said }: Message) {
        // Who only asks whether he would win ends no leadership.
        if term > self.vote.term && !matches!(said, Said::AskPreVote { .. }) {
            (self.vote, self.role) = (Vote { term, of: None }, Role::WAITS);
        }
        match said {
            Said::AskPreVote { last } => self.asked_pre_vote(from, term, last),
            Said::PreVote { granted } => self.got_pre_vote(from, granted),
            // The answer tells him of the newer term.
            Said::AskVote { .. } if term < self.vote.term => self.send(from, Said::Vote { granted: false }),
            Said::Append { .. } | Said::Snapshot(_) if term < self.vote.term => {
                self.send(from, Said::Appended { synced: 0 });
            }
            _ if term < self.vote.term => {}
            Said::AskVote { last } => self.asked_vote(from, last),
            Said::Vote { granted } => self.got_vote(from, granted),
            Said::Append { before, entries, commit } => self.take_entries(from, before, entries, commit),
            Said::Snapshot(base) => self.take_snapshot(from, base),
            Said::Appended { synced } => self.heard_appended(from, synced),
            Said::Missing { index, instead } => self.heard_missing(from, index, instead),
            Said::TakeOver => self.campaign(),
        }
        assert!(self.log.base.last.index <= self.commit && self.commit <= self.log.last().index);
    }

    /// Says again what may have been lost: a leader sends heartbeats, a candidate asks those who have not said yes.
    pub fn repeat(&mut self) {
        if self.leads() { self.send_to_all() } else { self.ask() }
    }

    pub(super) fn send(&mut self, to: Member, said: Said) {
        assert!(to != self.own);
        self.outbox.push((to, Message { term: self.vote.term, said }));
    }
}
