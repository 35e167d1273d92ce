//! Leading: proposals, what each member has, and what is committed.
//!
//! A member is sent entries only when it has synced all that it was sent before. So it has one message of them in memory at most, and
//! those that came meanwhile share the next.

use bytes::Bytes;
use reactor::planted::{Planted, planted};

use super::message::{Body, Entry, Index, Member, Said, Voters};
use super::raft::{Raft, Refused, Role};
use crate::limits::QUORUM_APPEND_BYTES;

/// What a leader knows of another member.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    member: Member,
    /// Up to here it has synced the leader's log,
    synced: Index,
    /// and up to here it was sent it, or is thought to have it.
    sent: Index,
    gets_snapshot: bool,
}

impl Raft {
    pub(super) fn begin_to_lead(&mut self) {
        assert!(self.disk.has(self.vote) && self.vote.of == Some(self.own));
        self.role = Role::Leader(Vec::new());
        self.meet_members();
        self.push(Entry { term: self.vote.term, body: Body::Begin });
        self.send_to_all();
    }

    /// Those that are to get the log beside the voters: every node of the cluster.
    pub fn set_members(&mut self, members: Vec<Member>) {
        self.members = members;
        self.meet_members();
    }

    fn meet_members(&mut self) {
        let Role::Leader(all) = &mut self.role else { return };
        let wanted =
            || self.voters.members().iter().chain(&self.members).filter(|member| **member != self.own);
        all.retain(|known| wanted().any(|member| *member == known.member));
        for member in wanted() {
            if let Err(place) = all.binary_search_by_key(member, |known| known.member) {
                all.insert(
                    place,
                    Progress {
                        member: *member,
                        synced: 0,
                        sent: self.log.last().index,
                        gets_snapshot: false,
                    },
                );
            }
        }
    }

    /// Whether it leads, and knows all that was ever committed.
    pub fn decides(&self) -> bool {
        self.leads() && self.log.point(self.commit).is_some_and(|last| last.term == self.vote.term)
    }

    /// Appends a group of records. It counts when an entry of this term is shown at the index that is answered; one of another term there
    /// means that it never will.
    pub fn propose(&mut self, group: Bytes) -> Result<Index, Refused> {
        self.check_decides()?;
        Ok(self.append(Body::Group(group)))
    }

    /// One voter more or one fewer; as [`Self::propose`]. Not before something of this term is committed: else two leaders' changes could
    /// have majorities that do not meet.
    pub fn change_voters(&mut self, voters: Voters) -> Result<Index, Refused> {
        if !(self.leads() && planted(Planted::VotersChangeAtOnce)) {
            self.check_decides()?;
        }
        if self.log.behind(self.commit).iter().any(|entry| matches!(entry.body, Body::Voters(_))) {
            return Err(Refused::TooEarly);
        }
        let only =
            |one: &Voters, other: &Voters| one.members().iter().filter(|member| !other.has(**member)).count();
        if only(&voters, &self.voters) + only(&self.voters, &voters) != 1 {
            return Err(Refused::NotOneChange);
        }
        Ok(self.append(Body::Voters(voters)))
    }

    fn check_decides(&self) -> Result<(), Refused> {
        if self.decides() {
            Ok(())
        } else {
            Err(if self.leads() { Refused::TooEarly } else { Refused::NotLeader })
        }
    }

    fn append(&mut self, body: Body) -> Index {
        self.push(Entry { term: self.vote.term, body });
        self.meet_members();
        for place in 0..self.progress().len() {
            self.send_to(place, false);
        }
        self.log.last().index
    }

    /// It leads no more. A voter that has all of its log is told to take over, if there is one.
    pub fn resign(&mut self) {
        let last = self.log.last().index;
        let successor =
            self.progress().iter().find(|other| other.synced == last && self.voters.has(other.member));
        if let Some(successor) = successor.map(|successor| successor.member) {
            self.send(successor, Said::TakeOver);
        }
        if self.leads() {
            self.role = Role::WAITS;
        }
    }

    /// The connection to a member has ended: a snapshot that was on its way is not.
    pub fn disconnected(&mut self, member: Member) {
        if let Some((_, progress)) = self.progress_of(member) {
            progress.gets_snapshot = false;
        }
    }

    fn progress(&self) -> &[Progress] {
        if let Role::Leader(all) = &self.role { all } else { &[] }
    }

    fn progress_of(&mut self, member: Member) -> Option<(usize, &mut Progress)> {
        let Role::Leader(all) = &mut self.role else { return None };
        all.iter_mut().enumerate().find(|(_, progress)| progress.member == member)
    }

    pub(super) fn send_to_all(&mut self) {
        for place in 0..self.progress().len() {
            self.send_to(place, true);
        }
    }

    /// Sends a member what it may get now; if that is nothing, and it is to hear `anyway`, a heartbeat.
    fn send_to(&mut self, place: usize, anyway: bool) {
        let Role::Leader(all) = &mut self.role else { return };
        let (progress, base) = (&mut all[place], &self.log.base);
        let to = progress.member;
        let Some(before) = self.log.point(progress.sent) else {
            if !std::mem::replace(&mut progress.gets_snapshot, true) {
                self.send(to, Said::Snapshot(base.clone()));
            } else if anyway {
                self.send(to, Said::Append { before: base.last, entries: Vec::new(), commit: self.commit });
            }
            return;
        };
        let entries =
            if progress.synced == progress.sent { some_of(self.log.behind(progress.sent)) } else { &[] };
        progress.sent += entries.len() as u64;
        if anyway || !entries.is_empty() {
            self.send(to, Said::Append { before, entries: entries.to_vec(), commit: self.commit });
        }
    }

    pub(super) fn heard_appended(&mut self, from: Member, synced: Index) {
        let last = self.log.last().index;
        let Some((place, progress)) = self.progress_of(from).filter(|_| synced <= last) else { return };
        if synced > progress.synced {
            (progress.synced, progress.sent, progress.gets_snapshot) =
                (synced, progress.sent.max(synced), false);
        }
        self.send_to(place, false);
        self.advance_commit();
    }

    pub(super) fn heard_missing(&mut self, from: Member, index: Index, instead: Index) {
        let Some((place, progress)) = self.progress_of(from) else { return };
        // Else it answers an older question.
        if index == progress.sent && index > progress.synced {
            progress.sent = instead.clamp(progress.synced, index - 1);
            self.send_to(place, true);
        }
    }

    /// Only an entry of this term is committed by being counted (thesis, 3.6.2).
    pub(super) fn advance_commit(&mut self) {
        let synced = |voter: &Member| match self.progress().iter().find(|other| other.member == *voter) {
            Some(other) => other.synced,
            None => self.disk.synced_index(),
        };
        let mut all: Vec<Index> = self.voters.members().iter().map(synced).collect();
        all.sort_unstable();
        let of_most = all[(all.len() - 1) / 2];
        let is_own = |term| term == self.vote.term || planted(Planted::OldTermsCounted);
        if of_most <= self.commit || !self.log.point(of_most).is_some_and(|point| is_own(point.term)) {
            return;
        }
        self.commit = of_most;
        // Not with the next heartbeat: a failover waits for two commits.
        self.send_to_all();
        if !self.voters.has(self.own) && !self.log.voters_at(self.commit).has(self.own) {
            self.resign();
        }
    }
}

/// The first of these entries, and as many more as one message takes.
fn some_of(entries: &[Entry]) -> &[Entry] {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_full = bytes >= QUORUM_APPEND_BYTES.count();
        bytes += size_of::<Entry>() + if let Body::Group(group) = &entry.body { group.len() } else { 0 };
        !is_full
    };
    &entries[..entries.iter().take_while(fits).count()]
}
