//! Taking a leader's entries.

use super::log::{Base, Log, rises};
use super::message::{Body, Entry, Index, Member, Point, Said};
use super::raft::{Raft, Role};

impl Raft {
    /// This term's leader has spoken; answers up to where its log is known to be here.
    fn follow(&mut self, from: Member) -> Index {
        assert!(self.leader().is_none_or(|known| known == from), "two leaders in term {}", self.vote.term);
        let known = if let Role::Follower { matches, .. } = self.role { matches } else { 0 };
        // Every leader has what is committed.
        let matches = known.max(self.commit);
        self.role = Role::Follower { leader: Some(from), matches };
        matches
    }

    pub(super) fn take_entries(&mut self, from: Member, before: Point, entries: Vec<Entry>, commit: Index) {
        let matches = self.follow(from);
        if before.index > matches && self.log.point(before.index) != Some(before) {
            let last = self.log.last().index;
            let instead = if before.index > last { last } else { matches };
            self.send(from, Said::Missing { index: before.index, instead });
            // The answer to a snapshot may have been lost, and the leader have a newer one by now.
            return self.tell_synced();
        }
        // No start would believe such a log.
        if entries
            .iter()
            .map(|entry| entry.term)
            .chain([self.vote.term])
            .try_fold(before.term, rises)
            .is_none()
        {
            return;
        }
        let end = before.index + entries.len() as u64;
        for (index, entry) in (before.index + 1..).zip(entries).filter(|(index, _)| *index > matches) {
            match self.log.point(index) {
                Some(own) if own.term == entry.term => continue,
                Some(_) => {
                    self.log.cut(index);
                    self.disk.keep(index - 1);
                    self.voters = self.log.voters_at(index - 1).clone();
                }
                None => {}
            }
            self.push(entry);
        }
        self.note_matches(matches.max(end), commit);
    }

    pub(super) fn take_snapshot(&mut self, from: Member, base: Base) {
        let (matches, index) = (self.follow(from), base.last.index);
        if base.last.term > self.vote.term {
            return;
        }
        if index > matches && self.log.point(index) != Some(base.last) {
            self.voters = base.voters.clone();
            self.log = Log { base, entries: Vec::new() };
            self.disk.keep(0);
            self.disk.begin_behind(index);
        }
        self.note_matches(matches.max(index), index);
    }

    pub(super) fn push(&mut self, entry: Entry) {
        if let Body::Voters(voters) = &entry.body {
            self.voters = voters.clone();
        }
        self.log.entries.push(entry);
    }

    fn note_matches(&mut self, matches: Index, commit: Index) {
        self.role = Role::Follower { leader: self.leader(), matches };
        self.commit = self.commit.max(commit.min(matches));
        self.tell_synced();
    }

    /// It need not wait until the term is durable: only an entry of that term counts, and the write that has one has the term.
    pub(super) fn tell_synced(&mut self) {
        if let Role::Follower { leader: Some(leader), matches } = self.role {
            self.send(leader, Said::Appended { synced: matches.min(self.disk.synced_index()) });
        }
    }
}
