//! The follower side of Raft log replication.

use super::log::{Log, SnapshotMeta, non_decreasing};
use super::message::{Entry, EntryBody, Index, LogPosition, Member, MessageBody};
use super::raft::{Raft, Role};

impl Raft {
    /// Accepts `from` as the leader of the current term. Returns the index up to which the local log is known
    /// to match the leader's.
    fn accept_leader(&mut self, from: Member) -> Index {
        assert!(self.leader().is_none_or(|known| known == from), "two leaders in term {}", self.vote.term);
        let known = if let Role::Follower { match_index, .. } = self.role { match_index } else { 0 };
        // Every leader should have all committed entries, but that is checked for those still in the log.
        let match_index = known.max(self.log.base.last.index);
        self.role = Role::Follower { leader: Some(from), match_index };
        match_index
    }

    pub(super) fn handle_append(
        &mut self,
        from: Member,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        let match_index = self.accept_leader(from);
        if prev.index > match_index && self.log.position(prev.index) != Some(prev) {
            if prev.index <= self.commit {
                self.conflicting_index = Some(prev.index);
                return;
            }
            let last = self.log.last().index;
            let retry_index = if prev.index > last { last } else { match_index.max(self.commit) };
            self.send(from, MessageBody::AppendRejected { index: prev.index, retry_index });
            // The acknowledgment of a snapshot may have been lost, and the leader may have a newer snapshot
            // by now.
            return self.send_ack();
        }
        // Ignore entries whose terms decrease: recovery would reject such a log.
        if entries
            .iter()
            .map(|entry| entry.term)
            .chain([self.vote.term])
            .try_fold(prev.term, non_decreasing)
            .is_none()
        {
            return;
        }
        let end = prev.index + entries.len() as u64;
        for (index, entry) in (prev.index + 1..).zip(entries).filter(|(index, _)| *index > match_index) {
            match self.log.entries_after(index - 1).first() {
                Some(existing) if *existing == entry => continue,
                Some(existing) if existing.term == entry.term || index <= self.commit => {
                    self.conflicting_index = Some(index);
                    return;
                }
                Some(_) => {
                    self.log.truncate_from(index);
                    self.disk.truncate_after(index - 1);
                    self.voters = self.log.voters_at(index - 1).clone();
                }
                None => {}
            }
            self.push(entry);
        }
        self.update_match_index(match_index.max(end), commit);
    }

    pub(super) fn handle_snapshot(&mut self, from: Member, base: SnapshotMeta) {
        let (match_index, index) = (self.accept_leader(from), base.last.index);
        if base.last.term > self.vote.term {
            return;
        }
        if index > match_index && self.log.position(index) != Some(base.last) {
            if index <= self.commit {
                self.conflicting_index = Some(index);
                return;
            }
            self.voters = base.voters.clone();
            self.log = Log { base, entries: Vec::new() };
            self.disk.truncate_after(0);
            self.disk.restart_after(index);
        }
        self.update_match_index(match_index.max(index), index);
    }

    pub(super) fn push(&mut self, entry: Entry) {
        if let EntryBody::Voters(voters) = &entry.body {
            self.voters = voters.clone();
        }
        self.log.entries.push(entry);
    }

    fn update_match_index(&mut self, match_index: Index, commit: Index) {
        self.role = Role::Follower { leader: self.leader(), match_index };
        self.commit = self.commit.max(commit.min(match_index));
        self.send_ack();
    }

    /// Tells the leader how much of its log is durable here.
    ///
    /// The term need not be durable first: only entries of the current term count toward a commit, and the
    /// write that contains such an entry also contains the term.
    pub(super) fn send_ack(&mut self) {
        if let Role::Follower { leader: Some(leader), match_index } = self.role {
            self.send(leader, MessageBody::AppendAck { synced: match_index.min(self.disk.synced_index()) });
        }
    }
}
